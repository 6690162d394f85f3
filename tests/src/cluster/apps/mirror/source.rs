//! A model of a mirror's source: logs that are compacted, trimmed within batches, cut and made again.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use highwater_shards::batch::{Attributes, BatchProducer, BatchWriter, put_patched};
use highwater_shards::ids::{LeaderEpoch, Offset, Producer, ProducerEpoch, ProducerId, Sequence, TopicId};
use highwater_shards::transaction::marker::TxnMarker;
use highwater_shards::transaction::{Aborted, Outcome};

use super::cleaner::{Cleaner, CleanerRules};
use crate::checkers::batches::{header, offsets};
use crate::cluster::apps::env::TaskEnv;

/// It has transactions and the groups' offsets, grows, and is trimmed.
pub const EVENTS: &str = "m.events";
/// It has transactions too, and is compacted.
pub const TABLE: &str = "m.table";
/// It may lose its tail, or be made again.
pub const RISKY: &str = "m.risky";
pub const TOPICS: [&str; 3] = [EVENTS, TABLE, RISKY];
pub const BROKERS: u64 = 2;
/// The last one is longer than any run.
pub const TOMBSTONE_MS: [i64; 3] = [400, 1500, 86_400_000];

#[derive(Default)]
pub struct SourceLog {
    pub leader: u64,
    /// Each leader epoch's first offset.
    pub epochs: Vec<Offset>,
    pub start: Offset,
    /// What is served.
    pub batches: Vec<Bytes>,
    /// All batches as they were written, and the same of each history that was lost.
    pub written: Vec<Bytes>,
    pub lost: Vec<Vec<Bytes>>,
    /// Where the open transactions begin.
    pub open: BTreeMap<ProducerId, Offset>,
    /// By the offset of their marker.
    pub aborted: BTreeMap<Offset, Aborted>,
    pub cleaner: Cleaner,
}

impl SourceLog {
    fn new(env: &TaskEnv) -> Self {
        Self {
            leader: env.below(BROKERS),
            epochs: vec![Offset::ZERO; 1 + env.below(3) as usize],
            ..Self::default()
        }
    }

    pub fn epoch(&self) -> LeaderEpoch {
        LeaderEpoch(self.epochs.len() as u32 - 1)
    }

    pub fn end(&self) -> Offset {
        self.written.last().map_or(Offset::ZERO, |last| offsets(last).end)
    }

    pub fn append(&mut self, batch: &[u8]) {
        let mut stored = BytesMut::new();
        put_patched(&mut stored, batch, self.end(), self.epoch());
        self.written.push(stored.clone().freeze());
        self.batches.push(stored.freeze());
    }

    fn elect(&mut self, env: &TaskEnv) {
        self.leader = env.below(BROKERS);
        self.epochs.push(self.end());
    }

    fn write(&mut self, env: &TaskEnv, transaction: Option<ProducerId>, now_ms: i64) {
        let mut batch = BatchWriter::default();
        for _ in 0..=env.below(3) {
            let value = env.executor.number().to_be_bytes().repeat(1 + env.below(20) as usize);
            // Keys go out of use, so that no later record hides one that should be deleted.
            let key = (self.end().0 / 8 + env.below(8)) as u8;
            batch.push(now_ms, Some(&[key]), env.chance(750).then_some(&value), &[]);
        }
        self.append_in(batch, transaction);
    }

    fn append_in(&mut self, batch: BatchWriter, transaction: Option<ProducerId>) {
        let base = self.end();
        transaction.inspect(|id| _ = self.open.entry(*id).or_insert(base));
        let producer = transaction.map(|id| BatchProducer {
            id,
            epoch: ProducerEpoch(0),
            base_sequence: Sequence(base.0 as u32),
        });
        self.append(
            &batch
                .finish(transaction.map_or(Attributes::default(), |_| Attributes::OF_TRANSACTION), producer),
        );
    }

    fn delete_old_key(&mut self, env: &TaskEnv, now_ms: i64) {
        let mut batch = BatchWriter::default();
        batch.push(now_ms, Some(&[env.below(1 + self.end().0 / 8) as u8]), None, &[]);
        self.append(&batch.finish(Attributes::default(), None));
    }

    fn end_transaction(&mut self, env: &TaskEnv, id: ProducerId, now_ms: i64) {
        let marker = TxnMarker {
            outcome: env.pick(&[Outcome::Abort, Outcome::Commit]),
            coordinator_epoch: LeaderEpoch(7),
        };
        if let Some(first) = self.open.remove(&id).filter(|_| marker.outcome == Outcome::Abort) {
            self.aborted.insert(self.end(), Aborted { first, producer: id });
        }
        self.append(&marker.batch(Producer { id, epoch: ProducerEpoch(0) }, now_ms));
    }

    fn trim(&mut self, before: Offset) {
        self.start = self.start.max(before);
        self.batches.retain(|batch| offsets(batch).end > before);
    }

    pub fn stable(&self) -> Offset {
        self.open.values().min().map_or(self.end(), |first| self.start.max(*first))
    }

    fn compact(&mut self, rules: CleanerRules) {
        let stable = self.stable();
        self.cleaner.clean(&mut self.batches, stable, rules);
        let has_marker = |at: &Offset| {
            self.batches.iter().any(|batch| offsets(batch).start == *at && header(batch).records > 0)
        };
        self.aborted.retain(|marker, _| has_marker(marker));
    }

    pub fn end_transactions(&mut self, env: &TaskEnv, now_ms: i64) {
        self.open.clone().into_keys().for_each(|id| self.end_transaction(env, id, now_ms));
    }

    fn lose(&mut self, batches: usize) {
        self.lost.push(self.written.clone());
        self.written.truncate(self.written.len().saturating_sub(batches));
        self.batches.clone_from(&self.written);
        let end = self.end();
        self.epochs.iter_mut().for_each(|first| *first = end.min(*first));
    }
}

pub struct SourceTopic {
    pub id: TopicId,
    pub logs: Vec<SourceLog>,
    /// Whether its producers have stopped.
    pub is_still: bool,
    /// Whether it has deleted records that a copy with earlier ones never got.
    pub has_gap: bool,
}

pub struct SourceModel {
    pub topics: BTreeMap<&'static str, SourceTopic>,
    /// The offsets of groups in the first partition of [`EVENTS`].
    pub groups: BTreeMap<&'static str, i64>,
    pub tombstone_ms: i64,
    /// Whether it has neither topic ids, delete horizons, states of groups, nor OffsetFetch for several groups.
    pub is_old: bool,
    pub is_away: bool,
    /// Whether it answers all but fetches.
    pub is_stalled: bool,
    /// Whether the cleaner runs.
    pub cleans: bool,
    /// Whether the cleaner starts only when the copy has begun, and so finds old tombstones.
    pub is_cleaner_late: bool,
    loses: bool,
    /// Whether an operator changes `tombstone_ms` now and then.
    pub is_tuned: bool,
}

impl SourceModel {
    pub fn new(env: &TaskEnv) -> Self {
        let is_old = env.chance(350);
        let topic = |name| {
            let id = TopicId(if is_old { 0 } else { env.executor.number().into() });
            (name, SourceTopic { id, logs: vec![SourceLog::new(env)], is_still: false, has_gap: false })
        };
        Self {
            topics: TOPICS.map(topic).into(),
            groups: BTreeMap::new(),
            tombstone_ms: if is_old && env.chance(600) { TOMBSTONE_MS[1] } else { env.pick(&TOMBSTONE_MS) },
            is_old,
            is_away: false,
            is_stalled: false,
            cleans: true,
            is_cleaner_late: is_old && env.chance(700),
            loses: env.chance(600),
            is_tuned: env.chance(if is_old { 200 } else { 600 }),
        }
    }

    pub fn topic(&mut self, name: &str) -> &mut SourceTopic {
        self.topics.get_mut(name).expect("it is one of the topics")
    }

    /// Writes a record of a transaction whose key nothing replaces, and returns the end.
    pub fn begin_transaction(&mut self, env: &TaskEnv) -> Offset {
        let (log, mut batch) = (&mut self.topic(TABLE).logs[0], BatchWriter::default());
        batch.push(env.wall_ms(), Some(b"once"), Some(b""), &[]);
        log.append_in(batch, Some(ProducerId(1 << 30)));
        log.end()
    }

    /// The operator does what the manual advises for a copy that is behind.
    pub fn raise_retention(&mut self) {
        if self.is_tuned {
            self.tombstone_ms = TOMBSTONE_MS[2];
        }
    }

    pub fn clean(&mut self, env: &TaskEnv, now_ms: i64) {
        let rules = CleanerRules { now_ms, tombstone_ms: self.tombstone_ms, has_horizons: !self.is_old };
        for _ in 0..env.pick(&[1, 2, 2]) * u8::from(self.cleans && !self.is_cleaner_late) {
            self.topic(TABLE).logs[0].compact(rules);
        }
    }

    /// Lets one thing happen to one partition of the topic `name`, `ago_ms` before now.
    pub fn step(&mut self, env: &TaskEnv, name: &str, ago_ms: i64) {
        if self.is_tuned && !self.is_stalled && env.chance(15) {
            self.tombstone_ms = env.pick(&TOMBSTONE_MS);
        }
        let (now_ms, loses, has_ids) = (env.wall_ms() - ago_ms, self.loses, !self.is_old);
        let SourceTopic { id, logs, is_still, .. } = self.topic(name);
        let (count, producer) = (logs.len(), ProducerId((1 << 30) + env.below(3)));
        let log = &mut logs[env.below(count as u64) as usize];
        match (name, env.below(100)) {
            (_, 0..3) => log.elect(env),
            _ if *is_still => {}
            (EVENTS, 3..6) => log.trim(Offset(log.end().0.saturating_sub(env.pick(&[0, 1, 5, 30])))),
            (EVENTS, 6) if count < 3 => logs.push(SourceLog::new(env)),
            (EVENTS, 7..30) => log.end_transaction(env, producer, now_ms),
            (EVENTS, 30..70) => log.write(env, Some(producer), now_ms),
            (TABLE, 3..25) => self.clean(env, now_ms),
            (TABLE, 25..40) => log.end_transactions(env, now_ms),
            (TABLE, 40..70) => log.write(env, Some(producer), now_ms),
            (TABLE, 70..85) => log.delete_old_key(env, now_ms),
            (RISKY, 3..5) if loses => {
                if has_ids && env.chance(400) {
                    log.lose(usize::MAX);
                    *id = TopicId(env.executor.number().into());
                } else {
                    log.lose(1 + env.below(8) as usize);
                    log.elect(env);
                }
                // It often grows past the copy's end before anybody looks.
                (0..env.pick(&[0, 12])).for_each(|_| log.write(env, None, now_ms));
            }
            _ => log.write(env, None, now_ms),
        }
    }
}
