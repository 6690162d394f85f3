//! Holds the appends to a partition while its leader drains (rule R67).
//!
//! Refused at once, they would send their clients looking for a leader that is not elected yet. So they wait until the
//! answer can name it, or run in their order if the change is put off.

use std::collections::BTreeMap;

use super::Replicas;
use crate::ids::{LeaderEpoch, PartitionId};
use crate::mail::{Answer, Op, PartitionError, ReplyTo};

/// Memory limit for the appends that wait on one shard. Further ones are refused with `Overloaded`.
const BYTES_MAX: usize = 64 << 20;

#[derive(Debug, Default)]
pub(super) struct PausedAppends {
    partitions: BTreeMap<PartitionId, Pause>,
    /// The partitions whose pause has ended. New appends still wait behind theirs until those have run.
    ended: Vec<PartitionId>,
    bytes: usize,
}

#[derive(Debug)]
struct Pause {
    epoch: LeaderEpoch,
    appends: Vec<(ReplyTo, Op)>,
}

fn bytes_of(op: &Op) -> usize {
    size_of::<(ReplyTo, Op)>() + if let Op::Append { records, .. } = op { records.len() } else { 0 }
}

impl PausedAppends {
    pub fn has(&self, id: PartitionId) -> bool {
        self.partitions.contains_key(&id)
    }
}

impl Replicas {
    /// Holds the appends to a partition that this node leads in `epoch`.
    pub fn pause_appends(&mut self, id: PartitionId, epoch: LeaderEpoch) {
        self.paused.ended.retain(|ended| *ended != id);
        if self.paused.partitions.get(&id).is_some_and(|pause| pause.epoch != epoch) {
            self.refuse_paused(id, PartitionError::NotLeader, |_| true);
        }
        self.paused.partitions.entry(id).or_insert(Pause { epoch, appends: Vec::new() }).epoch = epoch;
    }

    pub fn resume_appends(&mut self, id: PartitionId) {
        if self.paused.has(id) {
            self.paused.ended.push(id);
        }
    }

    /// Returns the append if it can run now.
    #[inline]
    pub(super) fn hold_if_paused(&mut self, to: ReplyTo, id: PartitionId, append: Op) -> Option<Op> {
        let Some(pause) = self.paused.partitions.get_mut(&id) else { return Some(append) };
        if self.paused.bytes >= BYTES_MAX {
            self.refuse_as_overloaded(to);
        } else {
            self.paused.bytes += bytes_of(&append);
            pause.appends.push((to, append));
        }
        None
    }

    /// Ends a pause that is over. Returns its appends if they may still run, and refuses them otherwise.
    pub fn next_resumed(&mut self) -> Option<(PartitionId, Vec<(ReplyTo, Op)>)> {
        let id = self.paused.ended.pop()?;
        let epoch = self.paused.partitions.get(&id).map(|pause| pause.epoch);
        if epoch != self.leading_epoch(id) {
            self.refuse_paused(id, PartitionError::NotLeader, |_| true);
        }
        let appends = self.paused.partitions.remove(&id).map_or_else(Vec::new, |pause| pause.appends);
        self.paused.bytes -= appends.iter().map(|(_, op)| bytes_of(op)).sum::<usize>();
        Some((id, appends))
    }

    /// Refuses the appends to a partition that have waited until their deadline.
    pub fn expire_paused(&mut self, id: PartitionId) {
        let now = self.now;
        self.refuse_paused(
            id,
            PartitionError::TimedOut,
            |op| matches!(op, Op::Append { deadline, .. } if *deadline <= now),
        );
    }

    /// Refuses all appends that wait, because this node leads no longer.
    pub(super) fn refuse_all_paused(&mut self) {
        for id in self.paused.partitions.keys().copied().collect::<Vec<_>>() {
            self.refuse_paused(id, PartitionError::NotLeader, |_| true);
        }
    }

    fn refuse_paused(&mut self, id: PartitionId, error: PartitionError, is_due: impl Fn(&Op) -> bool) {
        let Some(pause) = self.paused.partitions.get_mut(&id) else { return };
        for (to, op) in pause.appends.extract_if(.., |(_, op)| is_due(op)).collect::<Vec<_>>() {
            self.paused.bytes -= bytes_of(&op);
            self.stats.appends_refused += 1;
            self.answer(to, Answer::Appended(Err(error)));
        }
    }
}
