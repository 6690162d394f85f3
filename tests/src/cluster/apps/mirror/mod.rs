//! Runs the real tasks of a mirror on the cluster's logs, against a model of its source, and promotes the copies.

mod brokers;
mod cleaner;
mod copies;
mod promotion;
mod source;
mod world;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::{join, join_all, join5};
use highwater::metadata::groups::request::Committed;
use highwater::metadata::image::FeatureLevel;
use highwater::metadata::mirrors::{CopyState, MirrorSpec};
use highwater::metadata::slots::OFFSETS_TOPIC;
use highwater_mirror::{NodeMirrors, Order, Progress, Result, Settings};
use highwater_shards::batch::{Attributes, BatchProducer, BatchWriter};
use highwater_shards::ids::{Offset, PartitionId, ProducerEpoch, ProducerId, Sequence};
use highwater_shards::mail::{Answer, Op};
use tokio::sync::oneshot;

use self::copies::{CopiedLog, table};
pub use self::source::TOPICS;
use self::source::{EVENTS, RISKY, SourceLog, SourceModel, TABLE, TOMBSTONE_MS};
use self::world::MirrorWorld;
use super::env::{MS, TaskEnv};
use super::topics::{TopicWriter, append, delete_before};
use crate::checkers::batches::offsets;
use crate::net::{index_of, node_id};

const MIRROR: &str = "old";
/// A group that reads at the source, one that has moved early, and one whose offset lies beyond the end.
const GROUPS: [&str; 3] = ["stays", "moved", "beyond"];
/// These differ, or a write after a promotion would let compaction remove the copied record that is still to be checked.
const SOURCE_KEY: &[u8] = b"written far";
const LOCAL_KEY: &[u8] = b"another key";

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
        let (checked, mut run) = (Rc::clone(&mirrors), Box::pin(Rc::clone(&mirrors).run()));
        let ticks = std::future::poll_fn(move |cx| {
            checked.check_invariants();
            run.as_mut().poll(cx)
        });
        self.env.spawn(Some(node), ticks);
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
        self.env.spawn(Some(node), async move {
            loop {
                match mirrors.carry_out(order.clone(), 1500 * MS).await {
                    Ok(Progress::Comparing { .. }) => {}
                    outcome => return drop(reply.send(outcome)),
                }
            }
        });
        match progress.await.map_err(|_| "a node has died")?? {
            Progress::Done(_) => Ok(()),
            other => Err(format!("{other:?}: {}", self.reports())),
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
        let is_cleaner_late = self.source.borrow().is_cleaner_late;
        let backlog = if is_cleaner_late { 400 } else { env.pick(&[0, 150]) };
        for left in (1..=backlog).rev() {
            self.source.borrow_mut().step(env, env.pick(&TOPICS), 50 * left);
        }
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
        if is_cleaner_late {
            self.sync_table().await;
        }
    }

    pub async fn run(&self) {
        let env = &self.env;
        let early = TOPICS.map(async |topic| {
            if topic == TABLE && env.chance(300) {
                self.fall_behind().await;
            }
            env.sleep(env.pace(2)).await;
            if env.strikes(500) {
                self.promote(topic).await;
            }
        });
        join5(
            self.write(),
            self.go_away(),
            self.intrude(),
            join(self.watch(), self.audit_early()),
            join_all(early),
        )
        .await;
        self.sync_table().await;
        // Without faults, no other doubt makes up for one that is missed.
        if self.source.borrow().is_tuned && self.state(TABLE) == CopyState::Copying {
            self.source.borrow_mut().tombstone_ms = TOMBSTONE_MS[0];
            self.fall_behind().await;
            self.sync_table().await;
        }
        self.source.borrow_mut().cleans = false;
        for topic in TOPICS {
            env.eventually(async || self.check_level(topic).await).await;
            if self.has_failed(topic)
                && env.image().supported_level() >= FeatureLevel::RECOPIES
                && env.chance(500)
            {
                self.recopy(topic).await;
            }
            if self.state(topic) == CopyState::Copying {
                env.eventually(
                    async || if self.has_failed(topic) { Ok(()) } else { self.verify(topic).await },
                )
                .await;
                env.counts().copies_verified += 1;
            }
        }
    }

    async fn sync_table(&self) {
        let env = &self.env;
        // An open transaction would keep the last comparison from its end.
        self.source.borrow_mut().topic(TABLE).logs[0].end_transactions(env, env.wall_ms());
        let sync = Order::Sync { mirror: MIRROR.into(), topics: vec![TABLE.into()] };
        let is_copying = || self.state(TABLE) == CopyState::Copying;
        env.eventually(async || if is_copying() { self.order(sync.clone()).await } else { Ok(()) }).await;
        if is_copying() {
            self.check_table().await;
        }
    }

    async fn verify(&self, topic: &str) -> Result<()> {
        self.order(Order::Verify {
            mirror: MIRROR.into(),
            topics: vec![topic.into()],
            run: self.env.executor.number(),
        })
        .await
    }

    /// A difference that is none makes a topic fail without a cause.
    async fn audit_early(&self) {
        while self.env.strikes(700) {
            self.env.sleep(self.env.pace(4)).await;
            _ = self.verify(self.env.pick(&TOPICS)).await;
        }
    }

    async fn recopy(&self, topic: &str) {
        let (env, mut accepts_loss) = (&self.env, false);
        let id = env.partitions(topic)[0];
        let copy = env.eventually(async || self.read(topic, id, false).await).await;
        let has_more = !self.with_log(topic, id, |log| copy.is_of(&log.written, topic == TABLE));
        env.eventually(async || {
            if self.state(topic) == CopyState::Copying {
                return Ok(());
            }
            let outcome = self
                .order(Order::Recopy { mirror: MIRROR.into(), topics: vec![topic.into()], accepts_loss })
                .await;
            accepts_loss |=
                topic == RISKY && outcome.as_ref().is_err_and(|why| why.contains("--accept-loss"));
            outcome
        })
        .await;
        env.check(accepts_loss || !has_more, "recopy", || {
            format!("{topic} has lost the only copy of records")
        });
        env.eventually(async || self.check_level(topic).await).await;
        env.check(!self.has_failed(topic), "recopy", || {
            format!("{topic} fails again, though its source is still")
        });
        env.counts().copies_made_again += 1;
    }

    async fn write(&self) {
        while self.env.is_loading() {
            self.source.borrow_mut().step(&self.env, self.env.pick(&TOPICS), 0);
            self.env.sleep(self.env.pace(400)).await;
        }
    }

    /// The compacted copy stands still amid a transaction, for about as long as tombstones and markers last.
    async fn fall_behind(&self) {
        let env = &self.env;
        env.rest(500..1500).await;
        let (end, id) = (self.source.borrow_mut().begin_transaction(env), env.partitions(TABLE)[0]);
        env.within(1000 * MS, async {
            while !env.high_watermark(id).await.is_ok_and(|copied| copied >= end) {
                env.sleep(20 * MS).await;
            }
        })
        .await;
        self.source.borrow_mut().is_stalled = true;
        for turn in 0..60 {
            self.source.borrow_mut().step(env, TABLE, 0);
            if turn == 30 {
                self.source.borrow_mut().raise_retention();
            }
            env.rest(20..40).await;
        }
        self.source.borrow_mut().is_stalled = false;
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
                        .ask_leader(
                            id,
                            env.pick(&[append(self.batch(LOCAL_KEY, None)), delete_before(Offset::ZERO)]),
                        )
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

    fn batch(&self, key: &[u8], producer: Option<ProducerId>) -> Bytes {
        let mut batch = BatchWriter::default();
        batch.push(self.env.wall_ms(), Some(key), Some(b""), &[]);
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
        let slot = || env.image().slot_of_group(group).map(|slot| slot.epoch);
        let (before, found) = (slot(), world::fetch_offset(env, self.coordinator(group)?, group).await?);
        if slot() != before {
            return Err(format!("the coordinator of {group} has changed"));
        }
        let Some(found) = found else { return Ok(-1) };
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
            || (topic == TABLE
                && (source.topics[topic].logs[0].cleaner.has_dropped
                    || why.contains("may have removed the marker")));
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

    /// Checks the compacted copy after a command has called it equal. One read may be unlucky.
    async fn check_table(&self) {
        let (env, mut is_equal) = (&self.env, false);
        let id = env.partitions(TABLE)[0];
        for _ in 0..3 {
            let copy = env.eventually(async || self.read(TABLE, id, false).await).await;
            is_equal = is_equal || self.check_content(TABLE, id, &copy).is_ok();
        }
        env.check(is_equal, "equal table", || "the copy has other keys or values than the source".into());
    }

    /// This may fail for a moment: a tombstone can go while the copy is read, and a lost history takes time to notice.
    fn check_content(&self, topic: &str, id: PartitionId, copy: &CopiedLog) -> Result<()> {
        self.with_log(topic, id, |log| {
            let written =
                &log.written[..log.written.partition_point(|batch| offsets(batch).end <= copy.range.end)];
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
}
