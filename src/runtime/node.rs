//! The types for talking to a running node's control core: commands, status reports and fatal errors.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use highwater_shards::ids::{NodeId, ShardId};
use highwater_shards::reactor::boot::{ShardExit, StartError};
use highwater_shards::shard::FatalReason;
use highwater_shards::stats::ShardStats;
use tokio::sync::{mpsc, oneshot};

use crate::client::KafkaRoute;
use crate::config::{Config, Security};
use crate::control::membership::change::{Change, MembershipChangeResult};
use crate::control::{ControlFatal, ControlStats};
use crate::error::{ExitStatus, Failure};
use crate::groups::GroupOffset;
use crate::metadata::image::Image;
use crate::metadata::placement::Placement;
use crate::metadata::request::{Reply, Request};
use crate::net::stats::NetStats;
use crate::raft::{RaftError, RaftStats, Status};
use crate::store::StoreError;

use super::certificates::CertificateStats;
use super::cluster::{GossipView, KeyChange, Order};
use super::data_dir::DataDirError;
use super::loop_stats::LoopStats;

/// Capacity of the control core's command queue. Senders wait while it is full.
pub const COMMANDS_MAX: usize = 64;

/// A command to the control core from another part of the process.
#[derive(Debug)]
pub enum Command {
    /// Submits a request to the control core, as a client's session does.
    Request {
        /// The request to carry out.
        request: Request,
        /// Receives the outcome of the request.
        reply: oneshot::Sender<Reply>,
    },
    /// Requests the node's current state and counters.
    Snapshot {
        /// Receives the snapshot once every shard has reported or timed out.
        reply: oneshot::Sender<Snapshot>,
    },
    /// An operator's request about the members of the cluster.
    Cluster {
        /// The requested change.
        change: Change,
        /// Receives the outcome of the change.
        reply: oneshot::Sender<MembershipChangeResult>,
    },
    /// Opens an internal Kafka connection to a node, which may be this one.
    Connect {
        /// The node to connect to.
        node: NodeId,
        /// Receives the connection, or the reason why there is none.
        reply: oneshot::Sender<KafkaRoute>,
    },
    /// Changes the gossip keys of this node. The reply is a message for the operator.
    Keys {
        /// What to do with a gossip key: install it, start using it, or remove it.
        change: KeyChange,
        /// Receives a confirmation, or the reason why the change failed.
        reply: oneshot::Sender<Result<String, String>>,
    },
    /// Requests the committed metadata and the placement rules, without waiting for any shard.
    Metadata {
        /// Receives the metadata and the placement rules.
        reply: oneshot::Sender<(Arc<Image>, Placement)>,
    },
    /// Applies the replica catch-up rate limit and the balancer's settings from a new configuration.
    SetLimits {
        /// The new configuration.
        config: Box<Config>,
        /// Signals that the new rate limit has been queued for the shards.
        reply: oneshot::Sender<()>,
    },
    /// Passes an operator's repair commands to every shard.
    #[doc(hidden)]
    Repair {
        /// What the shards are to do.
        directives: Vec<highwater_shards::repair::ShardCommand>,
        /// Receives `false` if the node is not ready, and did nothing. Otherwise each later snapshot shows the effect.
        reply: oneshot::Sender<bool>,
    },
    /// Moves this node's replica of a partition to another shard.
    #[doc(hidden)]
    Move {
        partition: highwater_shards::ids::PartitionId,
        to: ShardId,
        /// Receives the reason if the replica has stayed.
        reply: oneshot::Sender<Result<(), String>>,
    },
    /// Asks for the latest moves between shards, oldest first, each with its time in ms since 1970.
    #[doc(hidden)]
    Handoffs { reply: oneshot::Sender<Vec<(i64, highwater_shards::handoff::Handoff)>> },
    /// Asks for all offsets of the groups that this node coordinates.
    #[doc(hidden)]
    GroupOffsets { reply: oneshot::Sender<Vec<GroupOffset>> },
    /// Asks the controller what its balancer does. There is no reply if it does not answer.
    #[doc(hidden)]
    BalancerStatus { reply: oneshot::Sender<crate::control::balancing::BalancerStatus> },
    /// Asks the controller for the sizes and rates of all partitions. There is no reply if it does not answer.
    #[doc(hidden)]
    Loads { reply: oneshot::Sender<crate::control::balancing::ClusterLoads> },
    /// Asks for the other clusters and the copies that this node has met lately.
    #[doc(hidden)]
    Identity { reply: oneshot::Sender<super::cluster::IdentityReport> },
    /// Asks for the round trips to the other nodes.
    #[doc(hidden)]
    Distances { reply: oneshot::Sender<super::cluster::DistanceReport> },
    /// Lets a cluster that was founded by mistake take records again.
    #[doc(hidden)]
    KeepCluster { reply: oneshot::Sender<crate::control::membership::change::MembershipChangeResult> },
    /// Reads the cluster's secrets again, and uses them from now on.
    ReloadSecrets {
        /// The settings that say where to read the secrets from.
        security: Box<Security>,
        /// Receives `true` if the secrets changed. After an error, the old secrets stay in use.
        reply: oneshot::Sender<Result<bool, String>>,
    },
    /// Forwards an operator request, such as reload or restart, to the program that runs the target node.
    Order {
        /// The target node; `None` means this node.
        node: Option<NodeId>,
        /// The operator request, with the channel for its reply.
        order: Order,
    },
    /// Sets the channel that passes operator requests, such as reload or restart, to the program that runs this node.
    SendOrdersTo(mpsc::Sender<Order>),
    /// Stops the node cleanly: it accepts nothing new, flushes everything, and closes its connections.
    Stop,
}

/// Sends a command to the control core and waits for the reply. Returns `None` if the node has ended.
pub async fn ask<T>(
    commands: &mpsc::Sender<Command>,
    command: impl FnOnce(oneshot::Sender<T>) -> Command,
) -> Option<T> {
    let (reply, answer) = oneshot::channel();
    commands.send(command(reply)).await.ok()?;
    answer.await.ok()
}

/// The state of the node at one moment.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// Whether the node can serve clients.
    pub ready: bool,
    /// The reason why the node is not ready yet.
    pub waits_for: Option<String>,
    /// The latest committed metadata that the node has applied.
    pub image: Arc<Image>,
    /// Counters of the control core's state machine.
    pub control: ControlStats,
    /// Committed offsets of the groups that this node coordinates. The list has at most 10,000 entries.
    pub group_offsets: Vec<GroupOffset>,
    /// How late the control core's timers run, and how long shards take to apply committed entries.
    pub control_loop: LoopStats,
    /// State and counters of the Raft group. `None` while the node is in no cluster.
    pub raft: Option<(Status, RaftStats)>,
    /// The reason why the node has not formed or joined a cluster yet.
    pub forming: Option<String>,
    /// Counters of the connections to other nodes. `None` for a standalone node.
    pub net: Option<NetStats>,
    /// The members as this node's gossip sees them. `None` for a standalone node, and while the node is in no cluster.
    pub gossip: Option<GossipView>,
    /// The certificate of each listener with TLS.
    pub certificates: Vec<CertificateStats>,
    /// Counters of each shard. `None` for a shard that did not answer in time.
    pub shards: Vec<(ShardId, Option<ShardStats>)>,
}

/// Why a node failed to start, or ended without being told to stop.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NodeError {
    /// The data directory is locked by another process, or cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The metadata store failed, or does not belong to this node or cluster.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// This node's Raft instance for the metadata log could not start or continue.
    #[error(transparent)]
    Raft(#[from] RaftError),
    /// The shards could not be started.
    #[error(transparent)]
    Shards(#[from] StartError),
    /// The admin HTTP endpoint could not be opened.
    #[error("cannot serve metrics and health on {address}: {reason}; choose another `admin.addr`, or `none`")]
    Admin {
        /// The address on which the node tried to listen.
        address: SocketAddr,
        /// The text of the underlying error.
        reason: String,
    },
    /// The TCP listener for other nodes could not be opened.
    #[error("cannot listen for other nodes on {address}: {reason}; choose another `cluster.cluster_addr`")]
    Peers {
        /// The address on which the node tried to listen.
        address: SocketAddr,
        /// The text of the underlying error.
        reason: String,
    },
    /// The UDP socket for gossip could not be opened.
    #[error(
        "cannot listen for gossip on UDP {address}: {reason}; choose another `cluster.swim.port`, the same \
         on all nodes, or another `cluster.cluster_addr`"
    )]
    Gossip {
        /// The address on which the node tried to listen.
        address: SocketAddr,
        /// The text of the underlying error.
        reason: String,
    },
    /// The cluster secret is missing or unusable, or the gossip key file cannot be used.
    #[error("cannot use the cluster secret: {0}")]
    Secret(String),
    /// The settings for client logins cannot be used: either the initial user's file or the OAuth setup is at fault.
    #[error("{0}")]
    Logins(String),
    /// The bucket's address or credentials cannot be used.
    #[error("{0}")]
    Bucket(String),
    /// A certificate or its key cannot be used.
    #[error("cannot serve TLS on {0}")]
    Tls(String),
    /// The node cannot form or join a cluster.
    #[error(transparent)]
    Forming(crate::control::forming::Fatal),
    /// The node was started as standalone, but its metadata lists other nodes.
    #[error(
        "this node shares cluster {cluster} with {others} other nodes: start it with `cluster.mode: cluster`, or remove the \
         others first (`highwater cluster remove`)"
    )]
    NotAlone {
        /// The id of the cluster to which the node belongs.
        cluster: String,
        /// The number of other nodes in the cluster.
        others: usize,
    },
    /// `cores.reserved` does not fit the node's shards.
    #[error("{0}")]
    Reserved(String),
    /// The memory limit is too low for the configuration.
    #[error("{0}")]
    Memory(String),
    /// A resource such as a thread or a file is not available, or the embedding program registered more than
    /// `PROTOCOLS_MAX` protocols of its own.
    #[error("the operating system did not provide a resource that the node needs: {0}")]
    Resources(String),
    /// A shard ended with a fatal error, such as a failed flush.
    #[error("shard {shard}: {reason}")]
    Shard {
        /// The shard that failed.
        shard: ShardId,
        /// Why the shard could not continue.
        reason: FatalReason,
    },
    /// A shard's thread panicked, which is a bug of Highwater or of the program's `Resident` or `Front`.
    #[error(
        "shard {shard} panicked, which is a bug; unless the panic's message names your own code, please report it \
         with the log"
    )]
    ShardPanicked {
        /// The shard that panicked.
        shard: ShardId,
    },
    /// The control core cannot continue, for example because the node was removed from its cluster.
    #[error(transparent)]
    Control(ControlFatal),
    /// The listed shards missed the shutdown deadline, so their unflushed records may be lost.
    #[error("these shards did not stop in time, so records that they had not flushed may be lost: {0:?}")]
    Late(Vec<ShardId>),
    /// The partition logs could not be redistributed over a new number of shards. No data is lost.
    #[error(
        "cannot redistribute the partition logs over the new number of shards: {0}. Nothing is lost: start \
         with as many shards as before, or correct the cause and start again"
    )]
    Reshard(String),
    /// The data directory has partition logs, but no metadata that describes them.
    #[error("{}: there are partition logs, but no metadata that describes them", path.display())]
    LogsWithoutMetadata {
        /// The data directory.
        path: PathBuf,
    },
    /// The node's own metadata is damaged, missing or an older copy.
    #[error("{message}")]
    #[non_exhaustive]
    MetadataDamaged {
        /// What is wrong, and what to do about it.
        message: String,
        /// The status with which the process exits.
        status: ExitStatus,
    },
    /// An earlier run of this node detected that the data directory is an outdated copy. The field is that run's error
    /// message.
    #[error("{0}")]
    OlderCopy(String),
    /// The control core's thread panicked, which is a bug.
    #[error("the control core panicked, which is a bug; please report it with the log")]
    ControlPanicked,
    /// An engine's stop could not finish the work of the program's handles, could not wait on the calling thread, or
    /// repeats the error of an earlier stop. [`Error::reason`](crate::handle::Error::reason) tells these apart.
    #[error(transparent)]
    Handles(crate::handle::Error),
}

impl NodeError {
    #[doc(hidden)]
    pub fn metadata_damaged(message: String, status: ExitStatus) -> Self {
        Self::MetadataDamaged { message, status }
    }

    /// Returns the status with which the process exits after this error.
    pub fn exit_status(&self) -> ExitStatus {
        match self {
            Self::MetadataDamaged { status, .. } => *status,
            Self::Handles(error) if error.reason() == Some(crate::handle::Reason::Unfinished) => {
                ExitStatus::Unreachable
            }
            Self::DataDir(_)
            | Self::Shards(_)
            | Self::Admin { .. }
            | Self::Peers { .. }
            | Self::Gossip { .. }
            | Self::Memory(_)
            | Self::Reserved(_)
            | Self::Resources(_) => ExitStatus::Environment,
            Self::Store(
                StoreError::OtherNode { .. } | StoreError::OtherCluster { .. } | StoreError::OtherLog { .. },
            )
            | Self::Control(ControlFatal::RegistrationRefused(_))
            | Self::Control(ControlFatal::Removed)
            | Self::Secret(_)
            | Self::Logins(_)
            | Self::Bucket(_)
            | Self::Tls(_)
            | Self::Forming(_)
            | Self::Raft(RaftError::OlderCopy { .. } | RaftError::Diverged { .. })
            | Self::OlderCopy(_)
            | Self::NotAlone { .. }
            | Self::LogsWithoutMetadata { .. } => ExitStatus::Refused,
            Self::Store(_)
            | Self::Raft(_)
            | Self::Reshard(_)
            | Self::Shard { .. }
            | Self::Control(_)
            | Self::Late(_) => ExitStatus::Storage,
            Self::ShardPanicked { .. } | Self::ControlPanicked | Self::Handles(_) => ExitStatus::Storage,
        }
    }

    #[doc(hidden)]
    pub fn to_handle_error(&self) -> crate::handle::Error {
        let error = crate::handle::Error::from(Failure::new(self.exit_status(), self.to_string()));
        match self {
            Self::Handles(error) => error.clone(),
            Self::ShardPanicked { .. } | Self::ControlPanicked => {
                error.because(crate::handle::Reason::Panicked)
            }
            _ => error,
        }
    }
}

/// Returns an error unless the shard stopped cleanly.
pub fn check_exit(shard: ShardId, exit: ShardExit) -> Result<(), NodeError> {
    match exit {
        ShardExit::Stopped => Ok(()),
        ShardExit::Fatal(reason) => Err(NodeError::Shard { shard, reason }),
        ShardExit::Panicked => Err(NodeError::ShardPanicked { shard }),
    }
}

impl From<NodeError> for Failure {
    fn from(error: NodeError) -> Self {
        Self::new(error.exit_status(), error.to_string())
    }
}

impl From<NodeError> for crate::handle::Error {
    fn from(error: NodeError) -> Self {
        error.to_handle_error()
    }
}
