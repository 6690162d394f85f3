//! A model of a mirror's source: logs that are compacted, trimmed within batches, cut and made again.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use highwater_shards::batch::{
    Attributes, BatchProducer, BatchWriter, RebuiltBatch, put_patched, put_rebuilt,
};
use highwater_shards::ids::{LeaderEpoch, Offset, Producer, ProducerEpoch, ProducerId, Sequence, TopicId};
use highwater_shards::transaction::Outcome;
use highwater_shards::transaction::marker::TxnMarker;

use crate::checkers::batches::{header, offsets, records};
use crate::cluster::apps::env::TaskEnv;

/// It has transactions and the groups' offsets, grows, and is trimmed.
pub const EVENTS: &str = "m.events";
pub const TABLE: &str = "m.table";
/// It may lose its tail, or be made again.
pub const RISKY: &str = "m.risky";
pub const TOPICS: [&str; 3] = [EVENTS, TABLE, RISKY];
pub const BROKERS: u64 = 2;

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

    fn write(&mut self, env: &TaskEnv, transaction: Option<ProducerId>) {
        let mut batch = BatchWriter::default();
        for _ in 0..=env.below(3) {
            let value = env.executor.number().to_be_bytes().repeat(1 + env.below(20) as usize);
            batch.push(env.wall_ms(), Some(&[env.below(24) as u8]), env.chance(750).then_some(&value), &[]);
        }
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

    pub fn end_transaction(&mut self, env: &TaskEnv, id: ProducerId) {
        let marker = TxnMarker {
            outcome: env.pick(&[Outcome::Abort, Outcome::Commit]),
            coordinator_epoch: LeaderEpoch(7),
        };
        self.open.remove(&id);
        self.append(&marker.batch(Producer { id, epoch: ProducerEpoch(0) }, env.wall_ms()));
    }

    fn trim(&mut self, before: Offset) {
        self.start = self.start.max(before);
        self.batches.retain(|batch| offsets(batch).end > before);
    }

    /// Leaves the last batch alone, as Kafka does its active segment.
    fn compact(&mut self, tombstones_before_ms: i64) {
        let mut newest = BTreeMap::new();
        for (at, batch) in self.batches.iter().enumerate() {
            newest.extend(records(batch).map(|record| (record.key, (at, record.offset_delta))));
        }
        let thinned = self.batches.iter().enumerate().filter_map(|(at, batch)| {
            let (old, is_last) = (header(batch), at + 1 == self.batches.len());
            let kept = Vec::from_iter(records(batch).filter_map(|record| {
                let is_live = record.value.is_some() || old.max_timestamp_ms >= tombstones_before_ms;
                (is_last || (is_live && newest[&record.key] == (at, record.offset_delta)))
                    .then_some(record.bytes)
            }));
            let (attributes, base_timestamp_ms, max_timestamp_ms) =
                (old.attributes, old.base_timestamp_ms, old.max_timestamp_ms);
            let (mut new, records, body) = (Vec::new(), kept.len() as u32, &kept.concat());
            put_rebuilt(
                &mut new,
                batch,
                RebuiltBatch { attributes, base_timestamp_ms, max_timestamp_ms, records, body },
            );
            (records > 0).then(|| new.into())
        });
        self.batches = thinned.collect();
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
}

pub struct SourceModel {
    pub topics: BTreeMap<&'static str, SourceTopic>,
    /// The offsets of groups in the first partition of [`EVENTS`].
    pub groups: BTreeMap<&'static str, i64>,
    pub tombstone_ms: i64,
    /// Whether it has neither topic ids nor OffsetFetch for several groups.
    pub is_old: bool,
    pub is_away: bool,
    loses: bool,
}

impl SourceModel {
    pub fn new(env: &TaskEnv) -> Self {
        let is_old = env.chance(250);
        let topic = |name| {
            let id = TopicId(if is_old { 0 } else { env.executor.number().into() });
            (name, SourceTopic { id, logs: vec![SourceLog::new(env)], is_still: false })
        };
        Self {
            topics: TOPICS.map(topic).into(),
            groups: BTreeMap::new(),
            tombstone_ms: env.pick(&[400, 1500, super::LONG_MS]),
            is_old,
            is_away: false,
            loses: env.chance(600),
        }
    }

    pub fn topic(&mut self, name: &str) -> &mut SourceTopic {
        self.topics.get_mut(name).expect("it is one of the topics")
    }

    /// Lets one thing happen to one partition.
    pub fn step(&mut self, env: &TaskEnv) {
        let (name, oldest_ms, loses, has_ids) =
            (env.pick(&TOPICS), env.wall_ms() - self.tombstone_ms, self.loses, !self.is_old);
        let SourceTopic { id, logs, is_still } = self.topic(name);
        let (count, producer) = (logs.len(), ProducerId((1 << 30) + env.below(3)));
        let log = &mut logs[env.below(count as u64) as usize];
        match (name, env.below(100)) {
            (_, 0..3) => log.elect(env),
            _ if *is_still => {}
            (EVENTS, 3..6) => log.trim(Offset(log.end().0.saturating_sub(env.pick(&[0, 1, 5, 30])))),
            (EVENTS, 6) if count < 3 => logs.push(SourceLog::new(env)),
            (EVENTS, 7..30) => log.end_transaction(env, producer),
            (EVENTS, 30..70) => log.write(env, Some(producer)),
            (TABLE, 3..25) => log.compact(oldest_ms),
            (RISKY, 3..5) if loses => {
                if has_ids && env.chance(400) {
                    log.lose(usize::MAX);
                    *id = TopicId(env.executor.number().into());
                } else {
                    log.lose(1 + env.below(8) as usize);
                    log.elect(env);
                }
                // It often grows past the copy's end before anybody looks.
                (0..env.pick(&[0, 12])).for_each(|_| log.write(env, None));
            }
            _ => log.write(env, None),
        }
    }
}
