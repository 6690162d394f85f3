//! An operator promotes the copies, and checks what clients find then.

use highwater::metadata::mirrors::CopyState;
use highwater::metadata::request::{Reply, Request};
use highwater_mirror::Order;
use highwater_mirror::leftovers::Concern;
use highwater_shards::ids::{Offset, ProducerId};
use highwater_shards::mail::Answer;

use super::source::{EVENTS, SourceLog, TABLE, TOPICS};
use super::{GROUPS, LOCAL_KEY, MIRROR, MirrorLoad, SOURCE_KEY};
use crate::cluster::apps::topics::append;

impl MirrorLoad {
    /// Promotes a topic, by plan or as after the source's loss, and checks what clients find then.
    pub(super) async fn promote(&self, topic: &str) {
        let (env, mut accepts_loss) = (&self.env, self.env.chance(300));
        let producer =
            env.eventually(async || match env.request(env.any_node(), Request::NewProducerId).await {
                Some(Reply::NewProducerId(Ok((id, _)))) => Ok(id),
                other => Err(format!("there is no producer id: {other:?}")),
            });
        let producer = producer.await;
        let ends = {
            let mut source = self.source.borrow_mut();
            let theirs = source.topic(topic);
            theirs.is_still = !accepts_loss;
            // Kafka hands out ids from 0 on, as the metadata does.
            theirs.logs[0].append(&self.batch(SOURCE_KEY, Some(ProducerId(producer.0 % (1 << 40)))));
            Vec::from_iter(theirs.logs.iter().map(SourceLog::end))
        };
        let offset = (topic == EVENTS).then(|| self.consume());
        let mut accepted = Vec::new();
        env.eventually(async || {
            accepts_loss |= self.has_failed(topic);
            let outcome = self
                .order(Order::Promote {
                    mirror: MIRROR.into(),
                    topics: vec![topic.into()],
                    accepts_loss,
                    accepted: accepted.clone(),
                })
                .await;
            let is_named = |concern: &Concern| {
                outcome.as_ref().is_err_and(|why| why.contains(&format!("--accept {}`", concern.name())))
            };
            accepted.extend(Concern::ALL.into_iter().filter(is_named));
            let is_promoted = !matches!(self.state(topic), CopyState::Copying | CopyState::Failed(_));
            for log in self.source.borrow_mut().topic(topic).logs.iter_mut().filter(|_| !accepts_loss) {
                let is_cut = is_promoted && !log.open.is_empty() && log.start < log.end();
                env.check(!is_cut, "promotion", || format!("{topic} is promoted amid a transaction"));
                log.end_transactions(env, env.wall_ms());
            }
            outcome
        })
        .await;

        let is_silent =
            self.source.borrow().topics[topic].has_gap && !accepts_loss && !accepted.contains(&Concern::Gaps);
        env.check(!is_silent, "gaps", || format!("{topic} is promoted without a word of its gap"));
        let ids = env.partitions(topic);
        for &id in &ids {
            let copy = env.eventually(async || self.read(topic, id, true).await).await;
            let misjudged = match topic {
                TABLE => self.with_log(topic, id, |log| copy.wrongly_committed(&log.written)),
                _ => copy.misjudged(),
            };
            env.check(misjudged.is_none(), "promotion", || {
                format!("{topic}: the transaction at {misjudged:?} ends otherwise")
            });
            if !accepts_loss {
                let is_whole = ids.len() == ends.len() && copy.range.end >= ends[id.index.0 as usize];
                env.check(is_whole, "promotion", || {
                    format!("{topic}/{} has {:?}, and the source had {ends:?}", id.index, copy.range)
                });
                if topic == TABLE {
                    self.check_table().await;
                }
                env.eventually(async || self.check_content(topic, id, &self.read(topic, id, false).await?))
                    .await;
            }
        }
        if let Some(offset) = offset.filter(|_| !accepts_loss) {
            let found = env.eventually(async || self.offset(GROUPS[0]).await).await;
            env.check(found == offset, "promotion", || {
                format!("a group goes on at {found}, and was at {offset}")
            });
        }
        let (batch, end) = (self.batch(LOCAL_KEY, Some(producer)), env.image().mirrors.partition(ids[0]).end);
        let written = env.eventually(async || match env.ask_leader(ids[0], append(batch.clone())).await {
            Answer::Appended(Ok(at)) => Ok(at.base_offset),
            other => Err(format!("the promoted {topic} answers {other:?}")),
        });
        env.check(Some(written.await) >= end, "promotion", || {
            format!("a new batch of {topic} counts as a repeat of a copied one")
        });
        env.counts().copies_promoted += 1;
    }

    pub async fn audit(&self) {
        let env = &self.env;
        for topic in TOPICS {
            let first = env.partitions(topic)[0];
            if env.image().mirrors.is_read_only(first.topic) {
                self.promote(topic).await;
            }
            env.counts().copies_restarted +=
                u64::from(env.image().mirrors.partition(first).floor > Offset::ZERO);
        }
        self.source.borrow_mut().topic(EVENTS).logs[0].append(&self.batch(SOURCE_KEY, None));
        let is_stranded = || matches!(self.state(EVENTS), CopyState::Stranded(_));
        env.eventually(async || {
            is_stranded()
                .then_some(())
                .ok_or_else(|| format!("a forgotten producer is not noticed: {}", self.reports()))
        })
        .await;
        let delete = async || self.order(Order::Delete { mirror: MIRROR.into() }).await;
        env.eventually(async || if env.image().mirrors.specs.is_empty() { Ok(()) } else { delete().await })
            .await;
        for topic in TOPICS {
            for id in env.partitions(topic) {
                env.eventually(async || self.read(topic, id, true).await).await;
            }
        }
    }
}
