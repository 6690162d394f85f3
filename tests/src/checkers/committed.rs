//! Checks that a cluster never loses, moves or duplicates a committed batch (invariants I1, I4 and I10).
//!
//! A batch is committed once it is acknowledged with `acks=all`, or once any replica returns it to a consumer. The
//! batch must then stay at its offset for ever, on every later leader and on every replica. So replicas never return
//! different records for one offset, and no record that a consumer saw vanishes.

use std::collections::BTreeMap;
use std::ops::Range;

use highwater_shards::ids::{NodeId, PartitionId};

use super::{CheckResult, broken};
use crate::records::Uid;

pub const NAME: &str = "I1 acked";
pub const AGREEMENT: &str = "I4 agreement";
pub const VANISHED: &str = "I10 visible";

#[derive(Debug, Default)]
pub struct CommittedChecker {
    logs: BTreeMap<PartitionId, BTreeMap<u64, CommittedBatch>>,
    bases: BTreeMap<Uid, u64>,
}

#[derive(Clone, Copy, Debug)]
struct CommittedBatch {
    uid: Uid,
    records: u64,
    /// Leader epoch in the batch's header; `None` until a consumer has read the batch.
    epoch: Option<i32>,
    acked: bool,
    shown: bool,
}

/// The position of a batch in the log, as a node reported it to a producer or a consumer.
#[derive(Clone, Copy, Debug)]
pub struct ReportedCommit {
    pub partition: PartitionId,
    pub base: u64,
    pub uid: Uid,
    pub records: u64,
    /// The batch's leader epoch, if this report comes from a read response. `None` for a produce acknowledgement.
    pub shown: Option<i32>,
}

impl CommittedChecker {
    pub fn learn(&mut self, told: &ReportedCommit) -> CheckResult {
        let log = self.logs.entry(told.partition).or_default();
        let end = told.base + told.records;
        let before = log.range(..told.base).next_back().filter(|(b, p)| **b + p.records > told.base);
        let there = before.or_else(|| log.range(told.base..end).next()).map(|(&base, &place)| (base, place));
        if let Some((base, place)) = there
            && (base, place.uid) != (told.base, told.uid)
        {
            let name = match (place.acked, place.shown && told.shown.is_some()) {
                (_, true) => AGREEMENT,
                (true, _) => NAME,
                (false, _) => VANISHED,
            };
            let what = format!(
                "{}: {:?} at {} speaks against {:?} at {base}, which {}",
                told.partition,
                told.uid,
                told.base,
                place.uid,
                place.promise()
            );
            return Err(broken(name, what));
        }
        if let Some(&base) = self.bases.get(&told.uid)
            && base != told.base
        {
            let what = format!("{}: {:?} stands at {base} and at {}", told.partition, told.uid, told.base);
            return Err(broken(NAME, what));
        }
        let place = log.entry(told.base).or_insert(CommittedBatch {
            uid: told.uid,
            records: told.records,
            epoch: None,
            acked: false,
            shown: false,
        });
        self.bases.insert(told.uid, told.base);
        match told.shown {
            None => place.acked = true,
            Some(epoch) => {
                place.shown = true;
                if *place.epoch.get_or_insert(epoch) != epoch {
                    let what = format!(
                        "{}: {:?} at {} is of leader epoch {epoch} here and of {:?} elsewhere",
                        told.partition, told.uid, told.base, place.epoch
                    );
                    return Err(broken(AGREEMENT, what));
                }
            }
        }
        Ok(())
    }

    /// Whether any client was told that the batch is in the log.
    pub fn is_known(&self, uid: Uid) -> bool {
        self.bases.contains_key(&uid)
    }

    /// Returns the end of the batches that follow `from` without a gap and that were all acknowledged.
    pub fn acked_end(&self, partition: PartitionId, from: u64) -> u64 {
        let mut end = from;
        while let Some(place) = self.logs.get(&partition).and_then(|log| log.get(&end)).filter(|p| p.acked) {
            end += place.records;
        }
        end
    }

    /// Checks that the replica on `node` has every committed batch that was not deleted.
    ///
    /// `seen` lists all of the replica's batches in `offsets`. Each of these batches must already have been passed to
    /// [`CommittedChecker::learn`].
    pub fn audit(
        &self,
        partition: PartitionId,
        node: NodeId,
        seen: &[(u64, Uid)],
        offsets: Range<u64>,
    ) -> CheckResult {
        let Some(log) = self.logs.get(&partition) else { return Ok(()) };
        let (mut seen, end) = (seen.iter().peekable(), offsets.end);
        for (&base, place) in log.range(offsets) {
            while seen.next_if(|&&(b, _)| b < base).is_some() {}
            if seen.peek().is_none_or(|&&(b, uid)| b != base || uid != place.uid) {
                let what = format!(
                    "{partition}: {:?} at {base}, which {}, is not on node {node}, whose log ends at {end}",
                    place.uid,
                    place.promise()
                );
                return Err(broken(if place.acked { NAME } else { VANISHED }, what));
            }
        }
        if let Some((base, place)) = log.range(end..).next() {
            let what = format!(
                "{partition}: {:?} at {base}, which {}, is beyond the end {end} on node {node}",
                place.uid,
                place.promise()
            );
            return Err(broken(if place.acked { NAME } else { VANISHED }, what));
        }
        Ok(())
    }
}

impl CommittedBatch {
    fn promise(&self) -> &'static str {
        if self.acked { "was acknowledged" } else { "a consumer had seen" }
    }
}
