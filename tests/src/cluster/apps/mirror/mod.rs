//! Runs the real tasks of a mirror on the cluster's logs, against a model of its source, and promotes the copies.

mod brokers;
mod copies;
mod source;
mod world;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::{join_all, join5};
use highwater::metadata::groups::request::{Committed, FetchOffsets, GroupReply, GroupRequest};
use highwater::metadata::mirrors::{CopyState, MirrorSpec};
use highwater::metadata::request::{Reply, Request};
use highwater::metadata::slots::OFFSETS_TOPIC;
use highwater_mirror::{NodeMirrors, Order, Progress, Result, Settings};
use highwater_shards::batch::{Attributes, BatchProducer, BatchWriter};
use highwater_shards::ids::{Offset, PartitionId, ProducerEpoch, ProducerId, Sequence};
use highwater_shards::mail::{Answer, Op};
use tokio::sync::oneshot;

use self::copies::{CopiedLog, table};
pub use self::source::TOPICS;
use self::source::{EVENTS, RISKY, SourceLog, SourceModel, TABLE};
use self::world::MirrorWorld;
use super::env::{MS, TaskEnv};
use super::topics::{TopicWriter, append, delete_before};
use crate::checkers::batches::offsets;
use crate::net::{index_of, node_id};

const MIRROR: &str = "old";
/// Longer than any run.
const LONG_MS: i64 = 86_400_000;
/// A group that reads at the source, one that has moved early, and one whose offset lies beyond the end.
const GROUPS: [&str; 3] = ["stays", "moved", "beyond"];

pub struct MirrorLoad {
    env: Rc<TaskEnv>,
    source: Rc<RefCell<SourceModel>>,
    nodes: RefCell<BTreeMap<usize, Rc<NodeMirrors<MirrorWorld>>>>,
    /// Whether the second group's local commit is acknowledged.
    has_moved: Cell<bool>,
}

impl MirrorLoad {
    pub fn new(env: &Rc<TaskEnv>) -> Self {
        let (source, (nodes, has_moved)) = (Rc::new(SourceModel::new(env).into()), Default::default());
        Self { env: Rc::clone(env), source, nodes, has_moved }
    }

    pub fn start(&self, node: usize) {
        let env = Rc::clone(&self.env);
        let (memory_bytes, batch_bytes_max) = (env.pick(&[1000, 8000, 30_000]), env.config.batch_bytes_max);
        let settings = Settings { node: node_id(node), memory_bytes, batch_bytes_max, interval: 400 * MS };
        let mirrors = NodeMirrors::new(MirrorWorld { env, source: Rc::clone(&self.source), node }, settings);
        self.env.spawn(Some(node), Rc::clone(&mirrors).run());
        self.nodes.borrow_mut().insert(node, mirrors);
    }

    /// An order dies with the node that carries it out.
    async fn order(&self, order: Order) -> Result<()> {
        let (node, (reply, progress)) = (self.env.any_node(), oneshot::channel());
        let mirrors = self
            .nodes
            .borrow()
            .get(&node)
            .filter(|_| self.env.is_up(node))
            .cloned()
            .ok_or("a node is down")?;
        self.env.tell(|| format!("an operator gives node {} the order {order:?}", node_id(node)));
        self.env.spawn(Some(node), async move { _ = reply.send(mirrors.carry_out(order, 1500 * MS).await) });
        match progress.await.map_err(|_| "a node has died")?? {
            Progress::Done(_) => Ok(()),
            Progress::Waiting(why) => Err(format!("{why}: {}", self.reports())),
        }
    }

    fn reports(&self) -> String {
        let nodes = self.nodes.borrow();
        format!(
            "{:?}",
            Vec::from_iter(
                nodes.iter().filter(|(node, _)| self.env.is_up(**node)).map(|(_, of)| of.report())
            )
        )
    }

    fn state(&self, topic: &str) -> CopyState {
        self.env.image().mirrors.topics[&self.env.partitions(topic)[0].topic].state.clone()
    }

    pub async fn create(&self) {
        let env = &self.env;
        if env.image().offsets_topic().is_none() {
            env.create(OFFSETS_TOPIC, 2, &[]).await;
        }
        (0..env.pick(&[0, 150])).for_each(|_| self.source.borrow_mut().step(env));
        let (all, bytes_per_second) = (|| vec!["*".to_owned()], env.chance(200).then_some(30_000));
        let spec = MirrorSpec {
            name: MIRROR.into(),
            topics: all(),
            groups: all(),
            bytes_per_second,
            ..Default::default()
        };
        env.eventually(async || self.order(Order::Create(spec.clone())).await).await;
        for topic in TOPICS {
            env.eventually(async || env.image().topic(topic).map(drop).ok_or_else(|| self.reports())).await;
        }
    }

    pub async fn run(&self) {
        let env = &self.env;
        let early = TOPICS.map(async |topic| {
            env.sleep(env.pace(2)).await;
            if env.strikes(500) {
                self.promote(topic).await;
            }
        });
        join5(self.write(), self.go_away(), self.intrude(), self.watch(), join_all(early)).await;
        for topic in TOPICS {
            env.eventually(async || self.check_level(topic).await).await;
        }
    }

    async fn write(&self) {
        while self.env.is_loading() {
            self.source.borrow_mut().step(&self.env);
            self.env.sleep(self.env.pace(400)).await;
        }
    }

    async fn go_away(&self) {
        while self.env.strikes(600) {
            self.env.sleep(self.env.pace(3)).await;
            self.source.borrow_mut().is_away = true;
            self.env.rest(0..1500).await;
            self.source.borrow_mut().is_away = false;
        }
    }

    /// Clients that have come too early.
    async fn intrude(&self) {
        let (env, mut writer) = (&self.env, TopicWriter::new(&self.env));
        while env.is_loading() {
            let (topic, offset) = (env.pick(&TOPICS), Committed { leader_epoch: -1, ..Default::default() });
            let id = env.pick(&env.partitions(topic));
            match (env.below(4), self.coordinator(GROUPS[1])) {
                (0, _) => writer.abort_in(id).await,
                (1, Ok(node)) if !self.has_moved.get() => {
                    self.has_moved.set(world::commit(env, node, GROUPS[1], offset).await.is_ok())
                }
                _ => {
                    let answer = env
                        .ask_leader(id, env.pick(&[append(self.batch(None)), delete_before(Offset::ZERO)]))
                        .await;
                    let is_taken = matches!(answer, Answer::Appended(Ok(_)) | Answer::Deleted(Ok(_)));
                    env.check(!(is_taken && env.image().mirrors.is_read_only(id.topic)), "read-only", || {
                        format!("{topic} answers {answer:?}")
                    });
                }
            }
            env.sleep(env.pace(15)).await;
        }
    }

    fn batch(&self, producer: Option<ProducerId>) -> Bytes {
        let mut batch = BatchWriter::default();
        batch.push(self.env.wall_ms(), Some(b"another key"), Some(b""), &[]);
        batch.finish(
            Attributes::default(),
            producer.map(|id| BatchProducer { id, epoch: ProducerEpoch(0), base_sequence: Sequence(0) }),
        )
    }

    async fn watch(&self) {
        while self.env.is_loading() {
            if !self.source.borrow().topics[EVENTS].is_still {
                self.consume();
            }
            let topic = self.env.pick(&TOPICS);
            // Faults may keep either from being read.
            _ = self.read(topic, self.env.pick(&self.env.partitions(topic)), false).await;
            _ = self.offset(self.env.pick(&GROUPS)).await;
            self.env.sleep(self.env.pace(20)).await;
        }
    }

    /// Lets the source's groups commit, and returns the offset.
    fn consume(&self) -> i64 {
        let mut source = self.source.borrow_mut();
        let end = source.topics[EVENTS].logs[0].end().wire();
        source.groups.extend(GROUPS.into_iter().zip([end, end, end + 1000]));
        end
    }

    fn coordinator(&self, group: &str) -> Result<usize> {
        Ok(index_of(
            self.env
                .image()
                .slot_of_group(group)
                .and_then(|slot| slot.coordinator)
                .ok_or("a group has no coordinator")?,
        ))
    }

    /// Returns a group's checked offset, or -1.
    async fn offset(&self, group: &str) -> Result<i64> {
        let (env, is_local) = (&self.env, self.has_moved.get() && group == GROUPS[1]);
        let request = Request::Group(GroupRequest::FetchOffsets(FetchOffsets {
            group: group.into(),
            ..Default::default()
        }));
        let slot = || env.image().slot_of_group(group).map(|slot| slot.epoch);
        let (before, reply) = (slot(), env.request(self.coordinator(group)?, request).await);
        let Some(Reply::Group(GroupReply::FetchOffsets(Ok(topics)))) = reply.filter(|_| slot() == before)
        else {
            return Err(format!("the offset of {group} cannot be fetched"));
        };
        let Some(found) = topics.first().and_then(|(_, partitions)| partitions[0].1.clone()) else {
            return Ok(-1);
        };
        let (end, is_copied) =
            (env.high_watermark(env.partitions(EVENTS)[0]).await?, found.metadata == brokers::METADATA);
        let holds = found.offset <= end.wire()
            && found.leader_epoch == -1
            && if is_copied { !is_local } else { group == GROUPS[1] };
        env.check(holds, "copied offsets", || format!("{group} has {found:?}, and the copy ends at {end}"));
        Ok(found.offset)
    }

    fn with_log<T>(&self, topic: &str, id: PartitionId, look: impl FnOnce(&SourceLog) -> T) -> T {
        look(&self.source.borrow().topics[topic].logs[id.index.0 as usize])
    }

    /// Reads a copy, and checks what holds at any time.
    async fn read(&self, topic: &str, id: PartitionId, is_committed: bool) -> Result<CopiedLog> {
        let (env, copy) = (&self.env, CopiedLog::read(&self.env, id, is_committed).await?);
        let (epoch, range) = (self.with_log(topic, id, SourceLog::epoch), &copy.range);
        let is_equal = self.with_log(topic, id, |log| {
            range.start <= log.start
                && log.lost.iter().chain([&log.written]).any(|history| copy.is_of(history, topic == TABLE))
        });
        env.check(is_equal, "equal copy", || {
            format!("{topic}/{} at {range:?} is no history of its source", id.index)
        });
        env.counts().copied_batches_read += copy.batches.len() as u64;
        let current_epoch = env.image().partition(id).map(|state| state.leader_epoch);
        if let Answer::EpochEnd(Ok(found)) = env.ask_leader(id, Op::EpochEnd { current_epoch, epoch }).await {
            let goes_on = found.is_some_and(|found| found.end >= range.end) && current_epoch > Some(epoch);
            env.check(goes_on, "source epochs", || {
                format!("a consumer of {topic} with epoch {epoch} at {} is told {found:?}", range.end)
            });
        }
        Ok(copy)
    }

    /// Whether the topic has failed, which needs a cause.
    fn has_failed(&self, topic: &str) -> bool {
        let (CopyState::Failed(why), source) = (self.state(topic), self.source.borrow()) else {
            return false;
        };
        let has_cause = !source.topics[topic].logs[0].lost.is_empty()
            || (topic == TABLE && source.tombstone_ms < LONG_MS && why.contains("delete.retention.ms"));
        self.env.check(has_cause, "causes", || format!("{topic} has failed: {why}"));
        self.env.counts().copies_failed += 1;
        true
    }

    /// Fails until a topic that is `copying` has all that its source has, and nothing else.
    async fn check_level(&self, topic: &str) -> Result<()> {
        if self.has_failed(topic) || self.state(topic) != CopyState::Copying {
            return Ok(());
        }
        let (ids, count) = (self.env.partitions(topic), self.source.borrow().topics[topic].logs.len());
        for &id in &ids {
            let (copy, theirs) =
                (self.read(topic, id, false).await?, self.with_log(topic, id, |log| log.start..log.end()));
            if copy.range != theirs || ids.len() != count {
                return Err(format!(
                    "{topic}/{} has {:?}, and its source {theirs:?}: {}",
                    id.index,
                    copy.range,
                    self.reports()
                ));
            }
            self.check_content(topic, id, &copy)?;
        }
        Ok(())
    }

    /// This may fail for a moment: a tombstone can go while the copy is read, and a lost history takes time to notice.
    fn check_content(&self, topic: &str, id: PartitionId, copy: &CopiedLog) -> Result<()> {
        self.with_log(topic, id, |log| {
            let written = log.written.iter().filter(|batch| offsets(batch).end <= copy.range.end);
            match topic {
                TABLE if table(&copy.batches) != table(written) => {
                    Err("the copy has other keys or values than the source".into())
                }
                RISKY if !copy.is_of(&log.written, false) => {
                    Err("the copy has a history that the source has lost".into())
                }
                _ => Ok(()),
            }
        })
    }

    /// Promotes a topic, by plan or as after the source's loss, and checks what clients find then.
    async fn promote(&self, topic: &str) {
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
            theirs.logs[0].append(&self.batch(Some(ProducerId(producer.0 % (1 << 40)))));
            Vec::from_iter(theirs.logs.iter().map(SourceLog::end))
        };
        let offset = (topic == EVENTS).then(|| self.consume());
        env.eventually(async || {
            accepts_loss |= self.has_failed(topic);
            let outcome = self
                .order(Order::Promote { mirror: MIRROR.into(), topics: vec![topic.into()], accepts_loss })
                .await;
            let is_promoted = !matches!(self.state(topic), CopyState::Copying | CopyState::Failed(_));
            for log in self.source.borrow_mut().topic(topic).logs.iter_mut().filter(|_| !accepts_loss) {
                let is_cut = is_promoted && !log.open.is_empty() && log.start < log.end();
                env.check(!is_cut, "promotion", || format!("{topic} is promoted amid a transaction"));
                log.open.clone().into_keys().for_each(|id| log.end_transaction(env, id));
            }
            outcome
        })
        .await;

        let ids = env.partitions(topic);
        for &id in &ids {
            let copy = env.eventually(async || self.read(topic, id, true).await).await;
            env.check(copy.misjudged().is_none(), "promotion", || {
                format!("{topic}: the transaction at {:?} ends otherwise", copy.misjudged())
            });
            if !accepts_loss {
                let is_whole = ids.len() == ends.len() && copy.range.end >= ends[id.index.0 as usize];
                env.check(is_whole, "promotion", || {
                    format!("{topic}/{} has {:?}, and the source had {ends:?}", id.index, copy.range)
                });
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
        let (batch, end) = (self.batch(Some(producer)), env.image().mirrors.partition(ids[0]).end);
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
        self.source.borrow_mut().topic(EVENTS).logs[0].append(&self.batch(None));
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
