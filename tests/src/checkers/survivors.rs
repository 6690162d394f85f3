//! Checks that what a replica knew as committed stays on the partition, or is set aside on that replica's disk
//! (invariant I15). This must hold even after a bug has let a replica lead that lacks committed records.
//!
//! A record is identified by its offset and leader epoch. What a replica with a damaged disk knew does not count.
//!
//! A log whose epochs were rebuilt from compacted segments may give an offset without a record no epoch, or an earlier
//! one. So an epoch counts only at offsets that its leader has written.

use std::collections::BTreeMap;
use std::ops::Range;

use highwater_shards::ids::{LeaderEpoch, NodeId, Offset, PartitionId};
use highwater_shards::shard::ReplicaOffsets;

use super::{CheckResult, broken};

pub const NAME: &str = "I15 survivors";

#[derive(Debug, Default)]
pub struct SurvivorChecker {
    replicas: BTreeMap<(PartitionId, NodeId), KnownCommitted>,
    /// The offsets that the leader of each epoch has written.
    written: BTreeMap<(PartitionId, LeaderEpoch), Range<u64>>,
    /// Whether a replica knows less once a crash has lowered its high watermark (rule R58).
    follows_watermarks: bool,
}

#[derive(Debug, Default)]
struct KnownCommitted {
    /// The offsets of each leader epoch that the replica has had on its disk and below its high watermark.
    committed: BTreeMap<LeaderEpoch, Range<u64>>,
    /// The replica's current log is in `committed` up to here.
    noted: u64,
}

/// A file in a partition's folder for records that were set aside.
#[derive(Debug)]
pub struct AsideFile {
    /// From the offset in the file's name to the end of its last batch.
    pub offsets: Range<u64>,
    /// The batches that have records.
    pub batches: Vec<(Range<u64>, LeaderEpoch)>,
}

/// What is left of a partition at the end of a run.
pub struct FinalPartitionState<'a> {
    /// The records before this offset were deleted on purpose.
    pub deleted: u64,
    /// Whether compaction or damage may have taken batches from a replica before it set its log aside.
    pub has_gaps: bool,
    /// The offsets of the leader's log.
    pub offsets: Range<u64>,
    /// Returns the leader epoch of the leader's record at an offset.
    pub on_leader: &'a dyn Fn(Offset) -> Option<LeaderEpoch>,
    pub set_aside: &'a dyn Fn(NodeId) -> Vec<AsideFile>,
}

impl SurvivorChecker {
    pub fn new(follows_watermarks: bool) -> Self {
        Self { follows_watermarks, ..Self::default() }
    }

    /// Notes that the leader of `epoch` has a log that ends at `end`.
    pub fn on_leader(
        &mut self,
        partition: PartitionId,
        epoch: LeaderEpoch,
        end: Offset,
        epoch_of: &dyn Fn(Offset) -> Option<LeaderEpoch>,
    ) {
        let written = self.written.entry((partition, epoch)).or_insert_with(|| {
            let own = (0..end.0).rev().take_while(|&at| epoch_of(Offset(at)) == Some(epoch));
            own.last().unwrap_or(end.0)..end.0
        });
        written.end = written.end.max(end.0);
    }

    pub fn on_look(
        &mut self,
        partition: PartitionId,
        node: NodeId,
        look: &ReplicaOffsets,
        epoch_of: &dyn Fn(Offset) -> Option<LeaderEpoch>,
    ) {
        let known = self.replicas.entry((partition, node)).or_default();
        let end = look.high_watermark.min(look.flushed_end).0;
        for at in known.noted.max(look.log_start.0)..end {
            let Some(epoch) = epoch_of(Offset(at)) else { continue };
            let range = known.committed.entry(epoch).or_insert(at..at);
            *range = range.start.min(at)..range.end.max(at + 1);
        }
        if self.follows_watermarks {
            for at in end..known.noted.min(look.log_end.0) {
                let range = epoch_of(Offset(at)).and_then(|epoch| known.committed.get_mut(&epoch));
                range.into_iter().for_each(|range| range.end = range.end.min(at));
            }
        }
        known.noted = end;
    }

    /// Forgets a replica that an operator has removed.
    pub fn on_left(&mut self, partition: PartitionId, node: NodeId) {
        self.replicas.remove(&(partition, node));
    }

    fn has_written(&self, partition: PartitionId, epoch: LeaderEpoch, at: u64) -> bool {
        self.written.get(&(partition, epoch)).is_some_and(|written| written.contains(&at))
    }

    pub fn audit(&self, partition: PartitionId, remains: &FinalPartitionState<'_>) -> CheckResult {
        for (&(_, node), known) in self.replicas.iter().filter(|((id, _), _)| *id == partition) {
            let files = (remains.set_aside)(node);
            for (&epoch, range) in &known.committed {
                let is_kept = |&at: &u64| {
                    let is_replaced = (remains.on_leader)(Offset(at))
                        .is_some_and(|other| other != epoch && self.has_written(partition, other, at));
                    !self.has_written(partition, epoch, at)
                        || (remains.offsets.contains(&at) && !is_replaced)
                        || files.iter().any(|file| file.holds(at, epoch, remains.has_gaps))
                };
                if let Some(at) = (range.start.max(remains.deleted)..range.end).find(|at| !is_kept(at)) {
                    let what = format!(
                        "{partition}: node {node} knew {range:?} of epoch {epoch} as committed, and {at} is neither on \
                         the leader nor set aside"
                    );
                    return Err(broken(NAME, what));
                }
            }
        }
        Ok(())
    }
}

impl AsideFile {
    fn holds(&self, at: u64, epoch: LeaderEpoch, has_gaps: bool) -> bool {
        match self.batches.iter().find(|(offsets, _)| offsets.contains(&at)) {
            Some(&(_, found)) => found == epoch,
            None => has_gaps && self.offsets.contains(&at),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Audits a replica that knew 0..6 of epoch 1, beside a leader that has the first `kept` of those.
    fn audit(kept: u64, deleted: u64, aside: &[(Range<u64>, u32)], has_gaps: bool) -> bool {
        let (partition, mut survivors) = (PartitionId::default(), SurvivorChecker::default());
        let (log_start, high_watermark, log_end) = (Offset(0), Offset(6), Offset(9));
        let look = ReplicaOffsets { leads: None, log_start, high_watermark, log_end, flushed_end: log_end };
        let on_leader = |at: Offset| Some(LeaderEpoch(if at.0 < kept { 1 } else { 2 }));
        survivors.on_leader(partition, LeaderEpoch(1), log_end, &|_| Some(LeaderEpoch(1)));
        survivors.on_leader(partition, LeaderEpoch(2), log_end, &on_leader);
        survivors.on_look(partition, NodeId(1), &look, &|_| Some(LeaderEpoch(1)));
        let batches =
            || aside.iter().map(|(offsets, epoch)| (offsets.clone(), LeaderEpoch(*epoch))).collect();
        let remains = FinalPartitionState {
            deleted,
            has_gaps,
            offsets: deleted..log_end.0,
            on_leader: &on_leader,
            set_aside: &|_| vec![AsideFile { offsets: 2..6, batches: batches() }],
        };
        survivors.audit(partition, &remains).is_ok()
    }

    #[test]
    fn each_committed_record_is_on_the_leader_or_set_aside_or_deleted() {
        assert!(audit(6, 0, &[], false));
        assert!(!audit(5, 0, &[], false));
        assert!(audit(2, 0, &[(2..6, 1)], false));
        assert!(!audit(1, 0, &[(2..6, 1)], true));
        assert!(audit(0, 2, &[(2..6, 1)], false));
        assert!(!audit(2, 0, &[(2..6, 2)], true));
        assert!(!audit(2, 0, &[(2..3, 1), (4..6, 1)], false));
        assert!(audit(2, 0, &[(2..3, 1), (4..6, 1)], true));
    }
}
