//! Holds the appends to a partition while its leader drains (rule R67).
//!
//! Refused at once, they would send their clients looking for a leader that is not elected yet. So they wait until the
//! answer can name it, or run in their order if the change is put off.

use std::collections::BTreeMap;

use super::core::ReplicaCore;
use crate::ids::{LeaderEpoch, PartitionId};
use crate::mail::{Op, PartitionError, ReplyTo};

/// Memory limit for the appends that wait on one shard. Further ones are refused with `Overloaded`.
const BYTES_MAX: usize = 64 << 20;

#[derive(Debug, Default)]
pub struct PausedAppends {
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

    /// Holds the appends to a partition that this node leads in `epoch`.
    pub fn pause(&mut self, core: &mut ReplicaCore, id: PartitionId, epoch: LeaderEpoch) {
        self.ended.retain(|ended| *ended != id);
        if self.partitions.get(&id).is_some_and(|pause| pause.epoch != epoch) {
            self.refuse(core, id, PartitionError::NotLeader, |_| true);
        }
        self.partitions.entry(id).or_insert(Pause { epoch, appends: Vec::new() }).epoch = epoch;
    }

    pub fn resume(&mut self, id: PartitionId) {
        if self.has(id) {
            self.ended.push(id);
        }
    }

    /// Returns the append if it can run now.
    #[inline]
    pub fn hold_if_paused(
        &mut self,
        core: &mut ReplicaCore,
        to: ReplyTo,
        id: PartitionId,
        append: Op,
    ) -> Option<Op> {
        let Some(pause) = self.partitions.get_mut(&id) else { return Some(append) };
        if self.bytes >= BYTES_MAX {
            core.refuse_as_overloaded(to);
        } else {
            self.bytes += bytes_of(&append);
            pause.appends.push((to, append));
        }
        None
    }

    /// Ends a pause that is over. Returns its appends if they may still run, and refuses them otherwise.
    pub fn next_resumed(&mut self, core: &mut ReplicaCore) -> Option<(PartitionId, Vec<(ReplyTo, Op)>)> {
        let id = self.ended.pop()?;
        let epoch = self.partitions.get(&id).map(|pause| pause.epoch);
        if epoch != core.leading_epoch(id) {
            self.refuse(core, id, PartitionError::NotLeader, |_| true);
        }
        let appends = self.partitions.remove(&id).map_or_else(Vec::new, |pause| pause.appends);
        self.bytes -= appends.iter().map(|(_, op)| bytes_of(op)).sum::<usize>();
        assert!(self.bytes == 0 || !self.partitions.is_empty(), "only appends that wait are counted");
        Some((id, appends))
    }

    /// Refuses the appends to a partition that have waited until their deadline.
    pub fn expire(&mut self, core: &mut ReplicaCore, id: PartitionId) {
        let now = core.now;
        self.refuse(
            core,
            id,
            PartitionError::TimedOut,
            |op| matches!(op, Op::Append { deadline, .. } if *deadline <= now),
        );
    }

    /// Refuses all appends that wait, because this node leads no longer.
    pub fn refuse_all(&mut self, core: &mut ReplicaCore) {
        for id in self.partitions.keys().copied().collect::<Vec<_>>() {
            self.refuse(core, id, PartitionError::NotLeader, |_| true);
        }
    }

    fn refuse(
        &mut self,
        core: &mut ReplicaCore,
        id: PartitionId,
        error: PartitionError,
        is_due: impl Fn(&Op) -> bool,
    ) {
        let Some(pause) = self.partitions.get_mut(&id) else { return };
        for (to, op) in pause.appends.extract_if(.., |(_, op)| is_due(op)).collect::<Vec<_>>() {
            self.bytes -= bytes_of(&op);
            core.refuse_append(to, error);
        }
    }
}
