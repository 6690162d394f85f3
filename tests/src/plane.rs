//! The interface through which the simulation, [`crate::world`], drives each node's control plane.

use std::collections::BTreeMap;

use bytes::Bytes;
use highwater_shards::front::{CloseReason, Front};
use highwater_shards::handoff::ShardPlacements;
use highwater_shards::ids::{ConnId, NodeId, PartitionId, RegistrationEpoch, ShardId};
use highwater_shards::mail::{Answer, Assignment, FromControl, ToControl, Token};
use highwater_shards::marks::RareBranch;
use highwater_shards::shard::BoxedHost;
use highwater_shards::time::Instant;

use crate::checkers::CheckResult;
use crate::config::Config;
use crate::judge::Judge;
use crate::net::{ProcessState, SimNet};
use crate::rng::Rng;
use crate::wire::WireProtocol;
use crate::world::{ControlFault, Counts, Intervention};

/// A message from a control plane to a shard.
pub type ToShard<W> =
    FromControl<<<W as WireProtocol>::Front as Front>::View, <<W as WireProtocol>::Front as Front>::Reply>;
/// A message from a shard to its control plane.
pub type FromShard<W> = ToControl<<<W as WireProtocol>::Front as Front>::Request>;

#[derive(Debug)]
pub enum KafkaOutput {
    Send(Vec<Bytes>),
    /// Whether the shard takes further frames.
    Receive(bool),
    Close(CloseReason),
}

/// The committed assignments, whether or not any node has applied them.
pub type CommittedAssignments = BTreeMap<PartitionId, Assignment>;

/// The context for a call to a control plane: the simulation's state, and queues for outgoing messages and timers.
pub struct PlaneCx<'a, W: WireProtocol, P: Plane<W>> {
    pub now: Instant,
    pub config: &'a Config,
    pub net: &'a SimNet,
    pub judge: &'a mut P::Judge,
    pub rng: &'a mut Rng,
    /// Messages to shards, each with the index of the node and the id of the shard.
    pub out: &'a mut Vec<(usize, ShardId, ToShard<W>)>,
    pub later: &'a mut Vec<(Instant, P::Event)>,
    /// The marks that control planes have reached, each with the index of the node.
    pub marks: &'a mut Vec<(usize, RareBranch)>,
    pub interventions: &'a mut Vec<Intervention>,
}

/// The control planes of all nodes.
pub trait Plane<W: WireProtocol>: Sized + 'static {
    /// An event that the control planes schedule for themselves. The simulation delivers the event when it is due.
    type Event;
    /// The invariant checkers for the nodes.
    type Judge: Judge;

    fn new(config: &Config) -> Self;

    fn begin(&mut self, cx: &mut PlaneCx<'_, W, Self>) -> CheckResult;

    /// Starts the control plane of a node that has just booted.
    ///
    /// The control plane need not poll the node's shards: each shard reports when it has finished recovery.
    fn start(&mut self, node: usize, cx: &mut PlaneCx<'_, W, Self>) -> CheckResult;

    /// Returns what the node's database says of its partitions, if they can change shards.
    fn homes(&self, _: usize) -> Option<ShardPlacements>;

    /// Ends the control plane of a node that went down.
    fn down(&mut self, node: usize);

    /// Empties the database of a node that is down.
    fn replace_disk(&mut self, node: usize);

    /// Returns the host of each shard of a node that starts, or none.
    fn hosts(&mut self, node: usize, _: ProcessState) -> Vec<BoxedHost<W::Front>>;

    /// Takes a shard's answer to an [`Intervention::Op`].
    fn on_answer(&mut self, node: usize, _: ShardId, _: (ConnId, Token), _: Answer);

    /// Takes what a shard does with a connection that [`Intervention::Kafka`] has opened.
    fn on_kafka_output(&mut self, _: ConnId, _: KafkaOutput);

    /// Whether [`Self::work`] is due, because a shard has left something for another thread.
    fn has_work(&self) -> bool;

    fn work(&mut self, _: &mut PlaneCx<'_, W, Self>) -> CheckResult;

    fn on_shard_message(
        &mut self,
        node: usize,
        from: ShardId,
        said: FromShard<W>,
        cx: &mut PlaneCx<'_, W, Self>,
    ) -> CheckResult;

    fn on_event(&mut self, event: Self::Event, cx: &mut PlaneCx<'_, W, Self>) -> CheckResult;

    /// Injects a control-plane disruption, such as a controller failover or a replica move.
    fn inflict(&mut self, control_fault: ControlFault, cx: &mut PlaneCx<'_, W, Self>) -> CheckResult;

    /// Ends the faults that [`Self::inflict`] began.
    fn heal(&mut self, _: &mut PlaneCx<'_, W, Self>);

    /// Stops the node cleanly, if that is possible now.
    fn stop(&mut self, node: usize, cx: &mut PlaneCx<'_, W, Self>) -> CheckResult;

    /// Whether the node was told to stop.
    fn is_stopping(&self, node: usize) -> bool;

    fn has_stopped(&self, node: usize) -> bool;

    /// Whether clients may connect to the shard.
    fn is_ready(&self, node: usize, shard: ShardId) -> bool;

    /// Returns the partitions to which clients produce.
    fn partitions(&self, config: &Config) -> impl Iterator<Item = PartitionId>;

    /// Returns each partition's committed assignment, which names its leader and replicas.
    fn committed_assignments(&self) -> Option<&CommittedAssignments>;

    /// Returns the members of a partition's ISR and ELR.
    fn holders(&self, _: PartitionId) -> impl Iterator<Item = NodeId>;

    /// Whether [`Self::partitions`] or [`Self::committed_assignments`] may have changed since the last call.
    fn take_changed(&mut self) -> bool;

    /// Whether all nodes serve and all replicas are in sync.
    fn is_whole(&self) -> bool;

    /// Describes why the nodes have not fully recovered yet, for an error message. Returns `None` if they have.
    fn why_unrecovered(&self) -> Option<String>;

    /// Returns the registration epoch of the node's current incarnation, if the node knows it.
    fn registration(&self, _: usize) -> Option<RegistrationEpoch>;

    /// Transfers the leadership of each listed partition to the node listed with it, if that node is in sync.
    fn hand_over(&mut self, _: &[(PartitionId, NodeId)], _: &mut PlaneCx<'_, W, Self>);

    /// Begins to move a partition to `replicas`.
    fn reassign(&mut self, _: PartitionId, replicas: Vec<NodeId>, _: &mut PlaneCx<'_, W, Self>);

    fn count(&self, _: &mut Counts);
}
