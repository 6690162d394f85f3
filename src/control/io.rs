//! Inputs and outputs of [`super::Control`]: the contract with its driver.

use std::sync::Arc;
use std::time::Duration;

use highwater_shards::handoff::HandoffNote;
use highwater_shards::ids::{NodeId, PartitionId, RegistrationEpoch, Revision, ShardId};
use highwater_shards::mail::{FromControl, ToControl};
use highwater_shards::time::Instant;

use super::lease::{ControllerRaftState, LeaseRequest};
use super::liveness::{Hint, LastContactReport};
use highwater_metadata::command::Entry;
use highwater_metadata::image::{Image, Incarnation};
use highwater_metadata::request::{Reply, Request};
use highwater_metadata::transactions::{TxnRequest, TxnResult};

/// Identifies a proposal within this incarnation of this node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ProposalId(pub u64);

/// Identifies an [`Output::Keep`], a durable write of the partition-to-shard mapping.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct KeepId(pub u64);

/// Identifies a request that reaches the control core from within this process, not through a shard. The sender chooses
/// the id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct LocalId(pub u64);

/// Pairs another node's lease request (`Input::LeaseAsked`) with its reply. The code that submits the input chooses the
/// id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct LeaseId(pub u64);

/// Identifies an [`Output::CallTxn`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct TxnCallId(pub u64);

/// Changes to the partition-to-shard mapping. Each pair holds a partition and its new shard, or `None` if this node no
/// longer has the partition.
pub type Placements = Vec<(PartitionId, Option<ShardId>)>;

/// Changes to the notes of handoffs. `None` removes a partition's note.
pub type Arrivals = Vec<(PartitionId, Option<HandoffNote>)>;

/// An event that the driver passes to the control core.
#[derive(Debug)]
pub enum Input {
    /// The time that `poll_timeout` returned has come.
    Timeout,
    /// A message arrived from one of this node's shards.
    FromShard {
        /// The shard that sent the message.
        shard: ShardId,
        /// The shard's report, or a client request that the shard forwards.
        message: ToControl<Request>,
    },
    /// The next committed entry of the metadata log, whichever node proposed it. Each entry comes once, in order.
    Committed {
        /// The revision of the metadata once the entry is applied.
        revision: Revision,
        /// The id under which this node proposed the committed entry. `None` if another node did, or this node did
        /// before its last restart.
        proposal: Option<ProposalId>,
        /// The commands to apply to the metadata.
        entry: Entry,
    },
    /// A proposal to the metadata log failed. Normally this means that the entry will never be committed.
    ///
    /// However, the outcome is unknown if a Raft snapshot ([`Input::Image`]) was installed while the proposal was in
    /// flight. The snapshot may include the entry.
    ProposalFailed {
        /// The id from the [`Output::Propose`] that failed.
        proposal: ProposalId,
        /// Why the proposal failed, as human-readable text.
        reason: String,
    },
    /// Raft installed a snapshot in place of entries that this node never received.
    ///
    /// The value is the snapshot's full metadata, never older than the node's current copy. Snapshots omit this node's
    /// partition-to-shard mapping, so the control core keeps its existing mapping.
    ///
    /// The snapshot may hide whether a pending proposal was committed. Such a proposal is reported as
    /// [`Input::ProposalFailed`], even though it may have succeeded.
    Image(Box<Image>),
    /// The Raft leader or term of the metadata log has changed, as far as this node knows.
    Leadership {
        /// The current Raft term, as far as this node knows.
        term: u64,
        /// The current Raft leader; `None` if this node knows of none.
        leader: Option<NodeId>,
    },
    /// Extends this node's partition leadership lease directly, without asking the Raft leader.
    ///
    /// This input is for callers that manage leases themselves, such as a simulation. A real cluster node sends
    /// [`Input::RenewLease`] instead, and the control core then obtains the lease.
    Lease {
        /// When the lease expires.
        until: Instant,
    },
    /// It is time to renew the partition leadership lease (see [`super::lease`]); sent regularly.
    RenewLease {
        /// This node's Raft term and the time since its last contact with a quorum. `None` unless this node is the Raft
        /// leader and a majority has responded to it.
        standing: Option<ControllerRaftState>,
    },
    /// Another node requests a lease from this node, the Raft leader. The reply is an [`Output::AnswerLease`].
    LeaseAsked {
        /// The id to pass back in [`Output::AnswerLease`].
        id: LeaseId,
        /// The requesting node and its registration epoch.
        asking: LeaseRequest,
        /// What this node needs to decide on the lease request: its Raft term, and how recently it heard from a quorum
        /// and from the requesting node.
        standing: ControllerRaftState,
    },
    /// The leader of the metadata log granted the lease that [`Output::AskForLease`] requested.
    Leased {
        /// When this node requested the lease; the lease period starts at this time.
        asked: Instant,
    },
    /// The id of the cluster that this node formed or joined; sent once, before any entry is committed.
    ClusterId(Arc<str>),
    /// A gossip report about a node's liveness. It is only a hint: the control core never acts on gossip alone.
    Hint(Hint),
    /// Time since the Raft leader's last contact with each node. Only the leader's driver sends this input:
    /// periodically, and soon after gossip reports a node dead.
    Heard(LastContactReport),
    /// A write of the partition-to-shard mapping is now durable. [`Output::Keep`] requested the write.
    Kept {
        /// The id of the completed write, as given in the [`Output::Keep`] that requested it.
        id: KeepId,
    },
    /// The write requested by an [`Output::Keep`] failed. The control core retries after a delay.
    KeepFailed {
        /// The id of the failed disk write, as given in the [`Output::Keep`] that requested it.
        id: KeepId,
        /// Why the write failed, as human-readable text.
        reason: String,
    },
    /// A request to the control core that comes from within this process, not through a shard.
    Local {
        /// The id to pass back in [`Output::LocalReply`].
        id: LocalId,
        /// The operation that the control core is asked to perform.
        request: Request,
    },
    /// An [`Output::CallTxn`] was answered, or has failed.
    TxnCalled {
        /// The id of the call.
        id: TxnCallId,
        /// The other node's reply, or `NotAvailable` if no reply arrived.
        result: TxnResult,
    },
    /// Moves this node's replica of a partition to another shard. The reply is an [`Output::Moved`].
    #[doc(hidden)]
    Move { id: LocalId, partition: PartitionId, to: ShardId },
    /// The node has to stop: it hands leadership over to other nodes, then stops all shards.
    /// [`Output::Stopped`] reports completion.
    Stop {
        /// How long the shards may take to stop once they receive the stop request.
        deadline: Duration,
    },
}

/// An action that the control core asks its driver to perform, or a notice that the control core's state has changed.
#[derive(Debug)]
pub enum Output {
    /// Append the entry to the metadata log. The driver answers with [`Input::Committed`] or [`Input::ProposalFailed`].
    Propose {
        /// The id to pass back with the outcome.
        proposal: ProposalId,
        /// The commands to replicate.
        entry: Entry,
    },
    /// Send a message to one of this node's shards.
    ToShard {
        /// The shard that receives the message.
        shard: ShardId,
        /// The message to deliver. A shard must receive its messages in the order in which the control core emits them.
        message: FromControl<Arc<Image>, Reply>,
    },
    /// Store these changes to the partition-to-shard mapping, durably and atomically. The driver answers with
    /// [`Input::Kept`] or [`Input::KeepFailed`].
    Keep {
        /// The id to pass back with the outcome.
        id: KeepId,
        /// Pairs of a partition and its new shard. The shard is `None` if this node no longer has the partition.
        changes: Vec<(PartitionId, Option<ShardId>)>,
    },
    /// Like [`Output::Keep`], and stores the `arrivals` in the same write.
    #[doc(hidden)]
    KeepWithArrivals { id: KeepId, changes: Placements, arrivals: Arrivals },
    /// Answers an [`Input::Move`]. An error says why the replica has stayed.
    #[doc(hidden)]
    Moved { id: LocalId, result: Result<(), String> },
    /// Request a lease from the Raft leader. If the lease is granted, the driver answers with [`Input::Leased`].
    /// Otherwise there is no answer.
    AskForLease {
        /// The leader of the metadata log, which receives the request.
        leader: NodeId,
        /// This node's id and registration epoch.
        asking: LeaseRequest,
        /// The time of the request, to pass back in [`Input::Leased`].
        asked: Instant,
    },
    /// Answer another node's request for a lease.
    AnswerLease {
        /// The id of the lease request, copied from [`Input::LeaseAsked`].
        id: LeaseId,
        /// Whether the lease is granted.
        granted: bool,
    },
    /// Send a transaction request to another node, which receives it as [`Input::Local`]. The driver answers with one
    /// [`Input::TxnCalled`].
    CallTxn {
        /// The id to pass back with the result.
        id: TxnCallId,
        /// The node to call.
        node: NodeId,
        /// The request: verify that partitions are part of a transaction, or append transaction markers.
        request: TxnRequest,
    },
    /// Deliver the reply to a request that the driver submitted directly.
    LocalReply {
        /// The id that the request carried in [`Input::Local`].
        id: LocalId,
        /// The outcome of the request.
        reply: Reply,
    },
    /// Clients can be served: this node is unfenced, and every shard has its partitions. Sent once.
    Ready,
    /// All shards have stopped, except those in `late`. This output is sent once.
    ///
    /// If all writes were flushed, `clean` holds this incarnation's registration epoch, which the driver must store.
    /// The next incarnation registers with that epoch to show that the shutdown was clean.
    Stopped {
        /// The shards that did not stop within the deadline.
        late: Vec<ShardId>,
        /// Proof of a clean shutdown: the node's registration epoch, like Kafka's broker epoch. `None` after an unclean
        /// shutdown.
        clean: Option<RegistrationEpoch>,
    },
    /// The node must stop because of a fatal error.
    Fatal(ControlFatal),
}

/// A fatal error of the control core, which stops the node.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ControlFatal {
    /// The cluster refused to register this node, for the given reason.
    #[error("the cluster refused the registration of this node: {0}")]
    RegistrationRefused(String),
    /// This node was removed from the cluster while it was running.
    #[error("this node was removed from the cluster")]
    Removed,
    /// A later incarnation registered under this node's id, so another process runs as this node.
    #[error(
        "this node's id was registered again, as incarnation {}: another process runs as this node, or its data \
         directory was copied", incarnation.0
    )]
    Superseded {
        /// The incarnation number of the newer process that registered with this node's id.
        incarnation: Incarnation,
    },
    /// Two shards recovered records of the same partition. Only one shard may own a partition, so the files in the data
    /// directory are inconsistent.
    #[error(
        "shard {first} and shard {second} both hold records of partition {partition}: the files of the data \
         directory do not belong together. Restore all of them from one copy"
    )]
    HeldTwice {
        /// The partition that was found on two shards, although only one may hold it.
        partition: PartitionId,
        /// One of the two shards that conflict over the partition.
        first: ShardId,
        /// The other of the two shards that conflict over the partition.
        second: ShardId,
    },
}
