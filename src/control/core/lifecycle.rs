//! The phases of a node from its start to its stop.
//!
//! A node starts by registering, giving the shards their partitions, and unfencing itself. It stops in four steps:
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

use highwater_metadata::command::Command;
use highwater_metadata::image::Image;
use highwater_shards::ids::{NodeId, PartitionId, Revision, ShardId};
use highwater_shards::mail::FromControl;

use super::draft::InternalCommand;
use super::outbox::{ControlTimer, Outbox};
use super::registration::OwnRegistration;
use super::succession::has_successor;
use crate::io::{ControlFatal, Output};
use crate::limits::{
    FENCE_SELF_TIMEOUT, LEADERSHIP_TRANSFER_TIMEOUT, SHUTDOWN_LINGER, STOP_GRACE, STOP_STEP,
};

#[derive(Debug)]
pub(super) struct Lifecycle {
    /// Only moves forward, in the order of the variants.
    phase: ControlPhase,
    shards: Vec<ShardState>,
    /// Shutdown timeout of the shards; `None` until a stop is requested.
    stop: Option<Duration>,
    /// Time that the shards will have left to stop when [`ControlTimer::Stop`] next fires.
    stop_wait: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ControlPhase {
    /// The node waits until it is registered and every shard has recovered.
    Starting,
    /// Startup: the node waits until every shard has applied its first partition assignments. `revision` is the
    /// metadata version that the assignments come from.
    Assigning {
        revision: Revision,
    },
    /// The node waits for the metadata change that unfences it, and then for every shard to apply that change.
    Joining {
        unfenced: Option<Revision>,
    },
    Serving,
    /// Shutdown: the node hands partition leadership over to other nodes. It waits until the change is committed, and
    /// then until every shard has applied it.
    TransferringLeadership {
        left: Option<Revision>,
    },
    /// The node stays up a moment longer, so that clients can ask it for the new leaders.
    Lingering,
    /// Shutdown: the node waits until every shard has stopped.
    ///
    /// `assigned` is false if the shutdown began before the shards got their first partition assignments. The shards
    /// then get none, because the local metadata may be left over from the node's previous run.
    StoppingShards {
        assigned: bool,
    },
    /// Last step of shutdown: the node fences itself, so that other nodes need not detect its absence. It waits for
    /// that metadata change to commit.
    FencingSelf,
    /// The control core has stopped or failed, and ignores further inputs.
    Terminated,
}

#[derive(Debug, Default)]
struct ShardState {
    /// Partitions that the shard found in its journal at startup. `None` until the shard finishes recovery. Reset to
    /// `None` when the node first assigns partitions to shards.
    recovered: Option<Vec<PartitionId>>,
    stopped: bool,
}

impl Lifecycle {
    pub fn new(shards: u16) -> Self {
        let shards = (0..shards).map(|_| ShardState::default()).collect();
        Self { phase: ControlPhase::Starting, shards, stop: None, stop_wait: Duration::ZERO }
    }

    pub fn is_starting(&self) -> bool {
        self.phase == ControlPhase::Starting
    }

    pub fn is_serving(&self) -> bool {
        self.phase == ControlPhase::Serving
    }

    /// Whether a stop was requested.
    pub fn is_stopping(&self) -> bool {
        self.stop.is_some()
    }

    pub fn is_fencing_self(&self) -> bool {
        self.phase == ControlPhase::FencingSelf
    }

    pub fn is_terminated(&self) -> bool {
        self.phase == ControlPhase::Terminated
    }

    /// Whether the shards have yet to apply their first assignments. No reply is sent until they have.
    pub fn awaits_shards(&self) -> bool {
        matches!(self.phase, ControlPhase::Starting | ControlPhase::Assigning { .. })
    }

    /// Whether the shards have applied their first assignments, and the node is not on its way out.
    pub fn may_unfence(&self) -> bool {
        matches!(self.phase, ControlPhase::Joining { .. } | ControlPhase::Serving)
    }

    pub fn may_propose(&self) -> bool {
        !matches!(self.phase, ControlPhase::StoppingShards { .. } | ControlPhase::Terminated)
    }

    /// Whether the node coordinates the groups and transactions that the metadata gives it.
    pub fn coordinates(&self) -> bool {
        matches!(
            self.phase,
            ControlPhase::Assigning { .. }
                | ControlPhase::Joining { .. }
                | ControlPhase::Serving
                | ControlPhase::TransferringLeadership { .. }
        )
    }

    /// Whether the shards get the lease. They get it first with their assignments, and no longer once they are stopping.
    pub fn shards_may_lead(&self) -> bool {
        self.coordinates() || self.phase == ControlPhase::Lingering
    }

    /// Whether the shards get changes of the metadata: they have had their first assignments, and have not stopped.
    pub fn publishes(&self) -> bool {
        self.shards_may_lead() || self.phase == ControlPhase::StoppingShards { assigned: true }
    }

    pub fn on_recovered(&mut self, shard: ShardId, partitions: Vec<PartitionId>) {
        self.shards[usize::from(shard.0)].recovered = Some(partitions);
    }

    /// Whether every shard has recovered, and waits for its first assignments.
    pub fn is_recovered(&self) -> bool {
        self.is_starting() && self.shards.iter().all(|s| s.recovered.is_some())
    }

    /// Returns the partitions that each shard has recovered, for the first assignments from `revision`.
    pub fn begin_assigning(&mut self, revision: Revision) -> Vec<Vec<PartitionId>> {
        assert!(self.is_recovered(), "partitions are assigned once, after recovery");
        self.phase = ControlPhase::Assigning { revision };
        self.shards.iter_mut().filter_map(|shard| shard.recovered.take()).collect()
    }

    /// Advances the start, now that every shard has `applied` that revision. Returns whether the node became ready.
    pub fn advance_start(
        &mut self,
        applied: Revision,
        own: &OwnRegistration,
        image: &Image,
        out: &mut Outbox,
    ) -> bool {
        if let ControlPhase::Assigning { revision } = self.phase
            && applied >= revision
        {
            self.phase = ControlPhase::Joining { unfenced: None };
        }
        if let ControlPhase::Joining { unfenced: None } = self.phase
            && own.is_registered()
            && own.committed(image).is_some_and(|info| !info.fenced)
        {
            self.phase = ControlPhase::Joining { unfenced: Some(image.revision) };
        }
        if let ControlPhase::Joining { unfenced: Some(revision) } = self.phase
            && applied >= revision
        {
            self.phase = ControlPhase::Serving;
            out.push(Output::Ready);
            return true;
        }
        false
    }

    /// Begins the stop. [`Self::advance_leadership_transfer`] continues it.
    pub fn stop(&mut self, deadline: Duration, own: &OwnRegistration, image: &Image, out: &mut Outbox) {
        assert!(!self.is_stopping(), "a node stops once");
        self.stop = Some(deadline);
        if self.is_serving() && own.has_other_nodes(image) {
            self.phase = ControlPhase::TransferringLeadership { left: None };
            out.set_timer(ControlTimer::Leave, LEADERSHIP_TRANSFER_TIMEOUT + 4 * out.slack);
        } else {
            self.stop_shards(own, image, out);
        }
    }

    /// Returns the command for which the stop waits, if there is one.
    pub fn stop_command(&self, own: &OwnRegistration, image: &Image) -> Option<(InternalCommand, Command)> {
        let (node, epoch) = (own.node(), own.of_this_incarnation(image)?.epoch);
        match self.phase {
            ControlPhase::TransferringLeadership { left: None } => {
                Some((InternalCommand::Stop, Command::StopNode { node, epoch }))
            }
            ControlPhase::FencingSelf => {
                Some((InternalCommand::FenceSelf, Command::FenceNode { node, epoch }))
            }
            _ => None,
        }
    }

    /// Advances the leadership handover. The handover first waits for a committed entry that marks this node as
    /// stopping, then for its leaders to drain, and then for every shard to apply the result.
    pub fn advance_leadership_transfer(
        &mut self,
        applied: Revision,
        own: &OwnRegistration,
        image: &Image,
        out: &mut Outbox,
    ) {
        if self.phase == (ControlPhase::TransferringLeadership { left: None })
            && own.committed(image).is_none_or(|info| info.stopping)
            && !has_successor(image, own.node())
        {
            self.phase = ControlPhase::TransferringLeadership { left: Some(image.revision) };
        }
        if let ControlPhase::TransferringLeadership { left: Some(revision) } = self.phase
            && applied >= revision
        {
            warn_of_sole_copies(image, own.node());
            self.phase = ControlPhase::Lingering;
            out.set_timer(ControlTimer::Leave, SHUTDOWN_LINGER + out.slack);
        }
    }

    pub fn stop_shards(&mut self, own: &OwnRegistration, image: &Image, out: &mut Outbox) {
        assert!(self.is_starting() || self.shards_may_lead(), "the shards are stopped once");
        out.cancel_timer(ControlTimer::Leave);
        self.phase = ControlPhase::StoppingShards { assigned: !self.is_starting() };
        let deadline = self.stop.expect("a node stops when it is told to");
        out.broadcast(|| FromControl::Stop { deadline });
        self.stop_wait = deadline + STOP_GRACE;
        self.wait_for_shards(own, image, out);
    }

    /// Checks on the stopping shards. If all have stopped or the timeout has expired, moves on to the next shutdown
    /// step. Otherwise sets a timer to check again.
    pub fn wait_for_shards(&mut self, own: &OwnRegistration, image: &Image, out: &mut Outbox) {
        assert!(self.is_stopping_shards(), "the next phase cancels the timer");
        if self.stop_wait.is_zero() || self.shards.iter().all(|s| s.stopped) {
            return self.on_all_stopped(own, image, out);
        }
        // Count down in short steps. If the process is suspended, it then loses one step, not the whole timeout.
        let step = self.stop_wait.min(STOP_STEP);
        self.stop_wait -= step;
        out.set_timer(ControlTimer::Stop, step);
    }

    pub fn on_shard_stopped(
        &mut self,
        shard: ShardId,
        own: &OwnRegistration,
        image: &Image,
        out: &mut Outbox,
    ) {
        self.shards[usize::from(shard.0)].stopped = true;
        if self.is_stopping_shards() && self.shards.iter().all(|s| s.stopped) {
            self.on_all_stopped(own, image, out);
        }
    }

    fn is_stopping_shards(&self) -> bool {
        matches!(self.phase, ControlPhase::StoppingShards { .. })
    }

    fn on_all_stopped(&mut self, own: &OwnRegistration, image: &Image, out: &mut Outbox) {
        out.cancel_timer(ControlTimer::Stop);
        if own.has_other_nodes(image) && own.committed(image).is_some_and(|info| !info.fenced) {
            self.phase = ControlPhase::FencingSelf;
            out.set_timer(ControlTimer::FenceSelf, FENCE_SELF_TIMEOUT + out.slack);
        } else {
            self.end(own, image, out);
        }
    }

    /// Stops the control core and reports which shards missed the shutdown deadline.
    pub fn end(&mut self, own: &OwnRegistration, image: &Image, out: &mut Outbox) {
        assert!(self.is_stopping_shards() || self.is_fencing_self(), "a node ends once, after its shards");
        let late: Vec<_> = self.shards_where(|shard| !shard.stopped).collect();
        // If another incarnation has registered, this one must not report a clean stop.
        let clean = own.of_this_incarnation(image).filter(|_| late.is_empty()).map(|info| info.epoch);
        out.push(Output::Stopped { late, clean });
        self.phase = ControlPhase::Terminated;
    }

    pub fn fail(&mut self, reason: ControlFatal, out: &mut Outbox) {
        out.push(Output::Fatal(reason));
        self.phase = ControlPhase::Terminated;
    }

    fn shards_where(&self, is_chosen: fn(&ShardState) -> bool) -> impl Iterator<Item = ShardId> {
        (0..).zip(&self.shards).filter(move |(_, shard)| is_chosen(shard)).map(|(id, _)| ShardId(id))
    }

    /// Explains to operators what keeps this node from serving clients. `leader` leads the metadata log.
    pub fn waits_for(&self, leader: Option<NodeId>) -> Option<String> {
        let what = match self.phase {
            ControlPhase::Serving => return None,
            ControlPhase::Starting => {
                let recovering = self.shards_where(|shard| shard.recovered.is_none());
                let recovering: Vec<String> = recovering.map(|id| id.to_string()).collect();
                match (recovering.is_empty(), leader) {
                    (false, _) => {
                        format!("waiting for the logs of shards {} to be recovered", recovering.join(", "))
                    }
                    (true, None) => {
                        "waiting for a leader of the metadata log, which needs a majority of the voters"
                            .into()
                    }
                    (true, Some(leader)) => {
                        format!(
                            "waiting for node {leader}, the leader of the metadata log, to register this node"
                        )
                    }
                }
            }
            ControlPhase::Assigning { .. } => "waiting for the shards to take over their partitions".into(),
            ControlPhase::Joining { .. } if leader.is_none() => {
                "waiting for a leader of the metadata log, which will unfence this node".into()
            }
            ControlPhase::Joining { .. } => "waiting for this node to be unfenced".into(),
            ControlPhase::TransferringLeadership { .. } | ControlPhase::Lingering => {
                "stopping: handing partition leadership over to other nodes".into()
            }
            ControlPhase::StoppingShards { .. } | ControlPhase::FencingSelf | ControlPhase::Terminated => {
                "stopping".into()
            }
        };
        Some(what)
    }
}

/// Warns if a replica that has left the ISR could be elected without the records that this node has taken since.
fn warn_of_sole_copies(image: &Image, node: NodeId) {
    let is_exposed = |id: &PartitionId| {
        let state = image.partition(*id).filter(|state| state.leader == Some(node));
        state.is_some_and(|state| !state.elr.is_empty()) && image.quorum(*id).is_none()
    };
    let count = image.local_shards().map(|(id, _)| id).filter(is_exposed).count();
    if count > 0 {
        tracing::warn!(
            "{count} partitions have no other replica in sync. Start this node again before the others, or records \
             that were written with acks=1 since they left may be lost"
        );
    }
}
