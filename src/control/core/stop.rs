//! Stops a node in four steps:
//!
//! 1. It hands leadership over to other nodes.
//! 2. It stays up a moment so that clients can learn the new leaders.
//! 3. It stops its shards, which flush their writes.
//! 4. It fences itself, so that the other nodes need not detect its absence.
//!
//! Step 2 avoids a stall in librdkafka 2. Without this step, the client would get its metadata from another node, which
//! no longer lists the stopped node. librdkafka would then forget the stopped node and the partitions that it led, and
//! wait a second before looking up their new leaders.
//!
//! This module runs on the control core and does no I/O. Each step has a timeout. If the handover or the fencing is not
//! committed to the metadata log in time, the other nodes fence this node once it stops responding.

use std::time::Duration;

use highwater_shards::ids::{PartitionId, RegistrationEpoch};
use highwater_shards::mail::FromControl;

use super::{Control, ControlPhase, ControlTimer};
use crate::io::Output;
use crate::limits::{
    FENCE_SELF_TIMEOUT, LEADERSHIP_TRANSFER_TIMEOUT, SHUTDOWN_LINGER, STOP_GRACE, STOP_STEP,
};

impl Control {
    pub(super) fn on_stop(&mut self, deadline: Duration) {
        if self.stop.is_some() {
            return;
        }
        self.stop = Some(deadline);
        self.stop_handoffs();
        if self.phase == ControlPhase::Serving && self.has_other_nodes() {
            self.phase = ControlPhase::TransferringLeadership { left: None };
            self.timers.set(ControlTimer::Leave, self.now + LEADERSHIP_TRANSFER_TIMEOUT);
            // The log may already say that this node is stopping.
            self.advance_leadership_transfer();
        } else {
            self.stop_shards();
        }
    }

    /// Whether the cluster has other nodes that could take over from this node.
    fn has_other_nodes(&self) -> bool {
        self.is_registered && self.image.nodes.keys().any(|node| *node != self.node())
    }

    /// Advances the leadership handover. The handover first waits for a committed entry that marks this node as
    /// stopping, then for its leaders to drain, and then for every shard to apply the result.
    pub(super) fn advance_leadership_transfer(&mut self) {
        if self.phase == (ControlPhase::TransferringLeadership { left: None })
            && self.own_registration().is_none_or(|info| info.stopping)
            && !self.has_successor()
        {
            self.phase = ControlPhase::TransferringLeadership { left: Some(self.image.revision) };
        }
        if let ControlPhase::TransferringLeadership { left: Some(revision) } = self.phase
            && self.applied_by_all_shards() >= revision
        {
            self.warn_of_sole_copies();
            self.phase = ControlPhase::Lingering;
            self.timers.set(ControlTimer::Leave, self.now + SHUTDOWN_LINGER);
        }
    }

    /// Warns if a replica that has left the ISR could be elected without the records that this node has taken since.
    fn warn_of_sole_copies(&self) {
        let is_exposed = |id: &PartitionId| {
            let state = self.image.partition(*id).filter(|state| state.leader == Some(self.node()));
            state.is_some_and(|state| !state.elr.is_empty()) && self.image.quorum(*id).is_none()
        };
        let count = self.image.local_shards().map(|(id, _)| id).filter(is_exposed).count();
        if count > 0 {
            tracing::warn!(
                "{count} partitions have no other replica in sync. Start this node again before the others, or records \
                 that were written with acks=1 since they left may be lost"
            );
        }
    }

    pub(super) fn stop_shards(&mut self) {
        self.timers.cancel(ControlTimer::Leave);
        self.phase = ControlPhase::StoppingShards { assigned: self.phase != ControlPhase::Starting };
        let deadline = self.stop.expect("a node stops when it is told to");
        for shard in self.shard_ids() {
            self.outputs.push_back(Output::ToShard { shard, message: FromControl::Stop { deadline } });
        }
        self.stop_wait = deadline + STOP_GRACE;
        self.wait_for_shards();
    }

    /// Checks on the stopping shards. If all have stopped or the timeout has expired, moves on to the next shutdown
    /// step. Otherwise sets a timer to check again.
    pub(super) fn wait_for_shards(&mut self) {
        if self.stop_wait.is_zero() || self.shards.iter().all(|s| s.stopped) {
            return self.on_all_stopped();
        }
        // Count down in short steps. If the process is suspended, it then loses one step, not the whole timeout.
        let step = self.stop_wait.min(STOP_STEP);
        self.stop_wait -= step;
        self.timers.set(ControlTimer::Stop, self.now + step);
    }

    pub(super) fn on_all_stopped(&mut self) {
        self.timers.cancel(ControlTimer::Stop);
        if self.has_other_nodes() && self.own_registration().is_some_and(|info| !info.fenced) {
            self.phase = ControlPhase::FencingSelf;
            self.timers.set(ControlTimer::FenceSelf, self.now + FENCE_SELF_TIMEOUT);
        } else {
            self.end();
        }
    }

    /// Stops the control core and reports which shards missed the shutdown deadline.
    pub(super) fn end(&mut self) {
        let late: Vec<_> = self.shard_ids().filter(|id| !self.shards[usize::from(id.0)].stopped).collect();
        // If another incarnation has registered, this one must not report a clean stop.
        let own = self.own_registration().filter(|info| info.incarnation == self.config.register.incarnation);
        let clean: Option<RegistrationEpoch> = own.filter(|_| late.is_empty()).map(|info| info.epoch);
        self.outputs.push_back(Output::Stopped { late, clean });
        self.phase = ControlPhase::Terminated;
    }
}
