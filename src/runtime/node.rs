//! What the control core is told and tells, and why a node ends.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use highwater_shards::ids::ShardId;
use highwater_shards::reactor::boot::StartError;
use highwater_shards::shard::FatalReason;
use highwater_shards::stats::ShardStats;
use tokio::sync::{mpsc, oneshot};

use crate::control::membership::change::{Change, Changed};
use crate::control::{ControlFatal, ControlStats};
use crate::error::{ExitStatus, Failure};
use crate::groups::GroupOffset;
use crate::metadata::image::Image;
use crate::metadata::request::{Reply, Request};
use crate::net::stats::NetStats;
use crate::raft::{RaftError, RaftStats, Status};
use crate::store::StoreError;

use super::cluster::{GossipView, KeyChange};
use super::data_dir::DataDirError;
use super::loop_stats::LoopStats;

/// Maximum number of commands that wait for the control core. When there are this many, senders wait.
pub const COMMANDS_MAX: usize = 64;

/// A command to the control core from another part of the process.
#[derive(Debug)]
pub enum Command {
    Request {
        request: Request,
        reply: oneshot::Sender<Reply>,
    },
    Snapshot {
        reply: oneshot::Sender<Snapshot>,
    },
    /// An operator's request about the members of the cluster.
    Cluster {
        change: Change,
        reply: oneshot::Sender<Changed>,
    },
    /// Changes the gossip keys of this node. The reply is a message for the operator.
    Keys {
        change: KeyChange,
        reply: oneshot::Sender<Result<String, String>>,
    },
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
    pub ready: bool,
    /// What the node waits for, while it is not ready.
    pub waits_for: Option<String>,
    pub image: Arc<Image>,
    pub control: ControlStats,
    /// The first committed offsets of the groups that this node coordinates, up to 10,000.
    pub group_offsets: Vec<GroupOffset>,
    /// How late the control core's timers run, and how long shards take to apply committed entries.
    pub control_loop: LoopStats,
    /// State and counters of the Raft group. `None` while the node is in no cluster.
    pub raft: Option<(Status, RaftStats)>,
    /// What the node waits for, while it is in no cluster.
    pub forming: Option<String>,
    /// Counters of the connections to other nodes. `None` for a standalone node.
    pub net: Option<NetStats>,
    /// The members as this node's gossip sees them. `None` for a standalone node, and while the node is in no cluster.
    pub gossip: Option<GossipView>,
    /// Counters of each shard. `None` for a shard that did not answer in time.
    pub shards: Vec<(ShardId, Option<ShardStats>)>,
}

/// Why a node did not start, or ended without a command to stop.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NodeError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Raft(#[from] RaftError),
    #[error(transparent)]
    Shards(#[from] StartError),
    #[error("cannot serve metrics and health on {address}: {reason}; choose another `admin.addr`, or `none`")]
    Admin { address: SocketAddr, reason: String },
    #[error("cannot listen for other nodes on {address}: {reason}; choose another `cluster.cluster_addr`")]
    Peers { address: SocketAddr, reason: String },
    #[error(
        "cannot listen for gossip on UDP {address}: {reason}; choose another `cluster.swim.port`, the same \
         on all nodes, or another `cluster.cluster_addr`"
    )]
    Gossip { address: SocketAddr, reason: String },
    #[error("cannot use the cluster secret: {0}")]
    Secret(String),
    #[error(transparent)]
    Forming(crate::control::forming::Fatal),
    #[error(
        "this node shares cluster {cluster} with {others} other nodes: start it with `cluster.mode: cluster`, or remove the \
         others first (`highwater cluster remove`)"
    )]
    NotAlone { cluster: String, others: usize },
    #[error("{0}")]
    Memory(String),
    #[error("the operating system did not provide a resource that the node needs: {0}")]
    Resources(String),
    #[error("shard {shard}: {reason}")]
    Shard { shard: ShardId, reason: FatalReason },
    #[error("shard {shard} panicked, which is a bug; please report it with the log")]
    ShardPanicked { shard: ShardId },
    #[error(transparent)]
    Control(ControlFatal),
    #[error("these shards did not stop in time, so records that they had not flushed may be lost: {0:?}")]
    Late(Vec<ShardId>),
    #[error(
        "cannot redistribute the partition logs over the new number of shards: {0}. Nothing is lost: start \
         with as many shards as before, or correct the cause and start again"
    )]
    Reshard(String),
    #[error(
        "{}: there are partition logs, but no metadata that describes them: restore {} from the copy that \
         the logs belong to, or move the logs away", path.display(), crate::store::FILE_NAME
    )]
    LogsWithoutMetadata { path: PathBuf },
    #[error("{0}")]
    OlderCopy(String),
    #[error("the control core panicked, which is a bug; please report it with the log")]
    ControlPanicked,
}

impl NodeError {
    pub fn exit_status(&self) -> ExitStatus {
        match self {
            Self::DataDir(_)
            | Self::Shards(_)
            | Self::Admin { .. }
            | Self::Peers { .. }
            | Self::Gossip { .. }
            | Self::Memory(_)
            | Self::Resources(_) => ExitStatus::Environment,
            Self::Store(
                StoreError::OtherNode { .. } | StoreError::OtherCluster { .. } | StoreError::OtherLog { .. },
            )
            | Self::Control(ControlFatal::RegistrationRefused(_))
            | Self::Control(ControlFatal::Removed)
            | Self::Secret(_)
            | Self::Forming(_)
            | Self::Raft(RaftError::OlderCopy { .. })
            | Self::OlderCopy(_)
            | Self::NotAlone { .. }
            | Self::LogsWithoutMetadata { .. } => ExitStatus::Refused,
            Self::Store(_)
            | Self::Raft(_)
            | Self::Reshard(_)
            | Self::Shard { .. }
            | Self::Control(_)
            | Self::Late(_) => ExitStatus::Storage,
            Self::ShardPanicked { .. } | Self::ControlPanicked => ExitStatus::Storage,
        }
    }
}

impl From<NodeError> for Failure {
    fn from(error: NodeError) -> Self {
        Self::new(error.exit_status(), error.to_string())
    }
}

impl From<NodeError> for crate::handle::Error {
    fn from(error: NodeError) -> Self {
        Failure::from(error).into()
    }
}
