//! A stand-in for the shard that owns the log.
//! The stand-in supplies replication state for checkpoints, and records the state that recovery restores.

use std::cell::RefCell;
use std::collections::BTreeSet;

use highwater_shards::batch::BatchHeader;
use highwater_shards::ids::{LeaderEpoch, Offset, ProducerEpoch, ProducerId, Sequence};
use highwater_shards::log::checkpoint::{LogState, ProducedBatch, ProducerState};
use highwater_shards::log::storage::ReplicationStateSource;
use highwater_shards::log::{Lsn, Note, Slot};
use xxhash_rust::xxh3::xxh3_64;

use super::model::{LogFingerprint, ModelProducers};
use super::world::LogWorldPartition;
use crate::checkers::{CheckResult, broken};

const NAME: &str = "noted";

/// The id of a fake producer whose state carries test data through checkpoints.
///
/// The test data is the fingerprint of the log's history ([`LogFingerprint`]). Recovery restores it like any producer's state.
const COUNTER: u64 = 1 << 60;

/// The state of one log as the shard rebuilds it during recovery, from the checkpoint and the replayed journal entries.
#[derive(Clone, Debug, Default)]
pub struct ReplayedLogState {
    pub is_restored: bool,
    pub is_replayed: bool,
    pub is_truncated: bool,
    /// Whether the last replayed entry deleted the log.
    pub is_dropped: bool,
    pub known: LogFingerprint,
    pub epochs: Vec<(u32, u64)>,
    pub producers: ModelProducers,
    pub high_watermark: u64,
}

/// Fingerprints of all log states that were written to checkpoints. Each tuple holds, in this order:
/// - the index of the partition
/// - the hash of the log's history of appends and truncations
/// - the hash of the high watermark, the leader epochs and the producer states
pub type Digests = BTreeSet<(usize, FingerprintHash, u64)>;
type FingerprintHash = u64;

/// Gives the storage each log's high watermark, leader epochs and producer state, by implementing [`ReplicationStateSource`].
pub struct ShardStub<'a> {
    pub partitions: &'a [LogWorldPartition],
    pub is_recovered: bool,
    pub digests: &'a RefCell<Digests>,
}

impl ShardStub<'_> {
    fn find(&self, slot: Slot) -> Option<(usize, &LogWorldPartition)> {
        self.partitions.iter().enumerate().find(|(_, p)| p.slot == Some(slot))
    }
}

impl ReplicationStateSource for ShardStub<'_> {
    fn noted(&self, slot: Slot, state: &mut LogState) {
        let Some((i, p)) = self.find(slot) else { return };
        let (known, epochs, producers) = if self.is_recovered {
            (p.history.now.known, p.history.now.epochs.clone(), p.history.now.producers())
        } else {
            (p.heard.known, p.heard.epochs.clone(), p.heard.producers.clone())
        };
        state.high_watermark = Offset(p.high_watermark.max(p.heard.high_watermark));
        state.epochs = epochs.iter().map(|e| (LeaderEpoch(e.0), Offset(e.1))).collect();
        state.producers = producers
            .into_iter()
            .map(|(id, (epoch, batches))| ProducerState {
                id: ProducerId(id),
                epoch: ProducerEpoch(epoch),
                batches: batches
                    .into_iter()
                    .map(|b| ProducedBatch { first: Sequence(b.0), last: Sequence(b.1), base: Offset(b.2) })
                    .collect(),
            })
            .collect();
        let count = Sequence(known.count);
        state.producers.push(ProducerState {
            id: ProducerId(COUNTER),
            epoch: ProducerEpoch(0),
            batches: vec![ProducedBatch { first: count, last: count, base: Offset(known.hash) }],
        });
        self.digests.borrow_mut().insert((i, known.hash, digest(state)));
    }

    fn high_watermark(&self, slot: Slot) -> Offset {
        Offset(self.find(slot).map_or(0, |(_, p)| p.high_watermark))
    }
}

fn digest(state: &LogState) -> u64 {
    xxh3_64(format!("{:?}{:?}{:?}", state.high_watermark, state.epochs, state.producers).as_bytes())
}

impl ReplayedLogState {
    /// Loads the recovered state of partition `i`, and checks that the test supplied this state for a checkpoint.
    ///
    /// - `digests`: hashes of all states that the test has supplied
    /// - `fresh`: the history hash to start from if the state has none; a new log keeps an empty history instead
    pub fn restored(&mut self, i: usize, state: &LogState, fresh: u64, digests: &Digests) -> CheckResult {
        if self.is_restored || self.is_replayed {
            return Err(broken(NAME, format!("{}: restored twice, or after an entry", state.partition)));
        }
        self.is_restored = true;
        self.high_watermark = state.high_watermark.0;
        self.epochs = state.epochs.iter().map(|e| (e.0.0, e.1.0)).collect();
        for p in state.producers.iter().filter(|p| p.id.0 != COUNTER) {
            let batches = p.batches.iter().map(|b| (b.first.0, b.last.0, b.base.0)).collect();
            self.producers.insert(p.id.0, (p.epoch.0, batches));
        }
        match state.producers.iter().find(|p| p.id.0 == COUNTER) {
            Some(p) => {
                let b = p.batches[0];
                self.known = LogFingerprint { count: b.first.0, hash: b.base.0 };
                if !digests.contains(&(i, self.known.hash, digest(state))) {
                    return Err(broken(NAME, format!("{}: {state:?} was never noted", state.partition)));
                }
            }
            None if state.noted == Lsn::ZERO && state.end == Offset::ZERO => {}
            None => self.known = LogFingerprint { count: 1, hash: fresh },
        }
        Ok(())
    }

    pub fn replayed_batch(&mut self, header: &BatchHeader, base: Offset, is_noted: bool) {
        self.is_replayed = true;
        self.is_dropped = false;
        if is_noted {
            return;
        }
        let epoch = header.leader_epoch.cast_unsigned();
        self.known.batch(base.0, header.len as usize, epoch, header.records, header.base_timestamp_ms);
        if self.epochs.last().is_none_or(|e| e.0 < epoch) {
            self.epochs.push((epoch, base.0));
        }
        if let (Some(p), Some(last)) = (header.producer, header.last_sequence()) {
            let known = self.producers.entry(p.id.0).or_default();
            if known.0 != p.epoch.0 {
                *known = (p.epoch.0, Vec::new());
            }
            known.1.push((p.base_sequence.0, last.0, base.0));
            if known.1.len() > 5 {
                known.1.remove(0);
            }
        }
    }

    pub fn replayed_note(&mut self, note: Note, is_noted: bool) {
        self.is_replayed = true;
        match note {
            Note::Dropped => *self = Self { is_dropped: true, ..Self::default() },
            Note::Truncated { end } if !is_noted => {
                self.is_truncated = true;
                self.known.truncated(end.0);
                self.epochs.retain(|e| e.1 < end.0);
                for (_, batches) in self.producers.values_mut() {
                    batches.retain(|b| b.2 < end.0);
                }
            }
            _ => {}
        }
    }
}

/// Checks the state of a log that was rebuilt by a scan of its segments:
/// the leader epochs and producers must match the log's batches.
pub fn check_rebuilt(p: &LogWorldPartition) -> CheckResult {
    if p.rules.compacted {
        return Ok(());
    }
    for b in &p.history.now.batches {
        let after = p.heard.epochs.partition_point(|e| e.1 <= b.base);
        let epoch = after.checked_sub(1).map(|i| p.heard.epochs[i].0);
        if epoch != Some(b.epoch) {
            let all = &p.heard.epochs;
            return Err(broken(
                NAME,
                format!("{}: the batch at {} is of epoch {}: {all:?}", p.id, b.base, b.epoch),
            ));
        }
    }
    if p.heard.is_truncated {
        // Only the last few batches of a producer are known, and all of them may have been truncated.
        return Ok(());
    }
    for (id, (epoch, batches)) in p.history.now.producers() {
        let heard = p.heard.producers.get(&id);
        if heard.is_none_or(|h| h.0 != epoch || h.1.last() != batches.last()) {
            return Err(broken(NAME, format!("{}: producer {id} last sent {batches:?}: {heard:?}", p.id)));
        }
    }
    Ok(())
}
