//! The node's local database. It stores the node's identity and the partition-to-shard mapping. Cluster metadata is
//! stored separately, in the Raft log.
//!
//! A dedicated thread writes and flushes, so that no flush blocks the control core. One flush covers all pending
//! writes.
//!
//! The table lists the on-disk formats in the data directory, except for the partition logs
//! ([`highwater_shards::log`]). The last column gives the Git commit that introduced the format. Releases can read
//! files written by that commit or any later one. A new format version needs a new row and a migration.
//!
//! | data | format version | since Git commit |
//! |---|---|---|
//! | data directory as a whole | 1 | 4281d30 |
//! | `metadata.redb` | 2 | 4281d30 |
//! | notes of handoffs in `metadata.redb`, which may be missing | 1 | c56f91f |
//! | `raft/log.redb` | 2 | 4281d30 |
//! | write-ahead files (`*-ahead`), `raft/log.journal`, `gossip-keys` | 1 | 4281d30 |
//! | `raft/log.mark`, which may be missing | 1 | 3b82dd9 |
//! | `owner` and `restored`, which may be missing | 1 | 27e0fc0, ac2ceb5 |
//! | `from-kafka`, an empty file that may be missing | 1 | bd18c05 |
//! | `from-kafka` with the text `2`, which older releases take for the empty file | 2 | a72201e |
//! | `drill`, `founded-by-mistake`, `mounts` and `*/mounted`, which may be missing | 1 | 73acfd7 |
//! | `mounts` and `*/mounted` with a label, which older releases ignore | 2 | df23807 |
//! | `founder`, which may be missing | 1 | de23769 |
//! | snapshots of an embedding application's state (`residents/*`) | 1 | 17d335f |
//! | directory of an application's own Raft state machine (`raft::Store`) | 1 | 17d335f |
//! | the file `coordinator` there, and the state and commands of a `replication::Coordinator` | 1 | 7e2bf89 |
//! | entries and snapshots of services, as records of their topics | 1 | 6df5d52 |
//! | such entries from `TypedCalls` on, from feature level 12 on | 1 | bfb4333 |
//! | such snapshots after one of these entries, or after an emit that is not plain | 2 | bfb4333 |
//! | ledgers of queues, as records of their topics | 1 | ace6202 |
//! | ledgers with trailers, which format 1 ignores, and from feature level 12 on with pages | 2 | 2f12eef |
//! | objects in the bucket (`src/tier/format.rs`) | 1 | 08dcbed |
//! | labels in these objects, patches, heartbeats, and generations of manifests and offsets | 1 | bc547d3 |
//! | metadata log entries | 2 | 4281d30 |
//! | log entries with `LoseDisk` or `ChangeGroups`, once all nodes support them | 2 | e062b81, a8888ef |
//! | log entries for the key-value store, from feature level 4 on | 2 | 9c36dd8 |
//! | log entries for the features of level 5 | 2 | b4a94f8 to 102a49e |
//! | log entries with `HandOver`, from feature level 6 on | 2 | 202bc83 |
//! | log entries with `Queue`, from feature level 8 on | 2 | ace6202 |
//! | log entries with `Tier`, from feature level 9 on | 2 | 08dcbed |
//! | log entries with `RaiseVeto` or `UpholdVeto`, from feature level 10 on | 2 | 34bbfa5 |
//! | log entries with `Balance` or `Place`, from feature level 11 on | 2 | 8a01679 |
//! | log entries with `Declare`, `PassLead` or `FenceInOutage`, from feature level 13 on | 2 | 3c59d99 |
//! | log entries with `Mirror`, and groups' offsets with a mirror's leader epoch, from feature level 14 on | 2 | 7d5373b |
//! | log entries with `Recopy`, from feature level 15 on, and a copy's audit as a negative time | 2 | 2be7788 |
//! | log entries with a mirror's `Grow` or `Configure`, from feature level 16 on | 2 | ff70383 |
//! | metadata snapshot | 3 | 4281d30 |
//! | snapshot with consumer groups, from [`FeatureLevel::GROUPS`] on | 4 | a822569 |
//! | snapshot with the key-value store, from feature level 4 on | 5 | 9c36dd8 |
//! | snapshot with the features of level 5 | 6 | b4a94f8 to 102a49e |
//! | snapshot with the copies that a quorum assures, from feature level 7 on | 7 | eb2dc03 |
//! | snapshot with share groups and the settings of groups, from feature level 8 on | 8 | ace6202 |
//! | snapshot with what is in the bucket, from feature level 9 on | 9 | 08dcbed |
//! | snapshot with vetoes, from feature level 10 on | 10 | 34bbfa5 |
//! | snapshot with pins and the planner's moves, from feature level 11 on | 11 | 8a01679 |
//! | snapshot with declarations and preferred elections, from feature level 13 on | 12 | 3c59d99 |
//! | snapshot with mirrors, from feature level 14 on | 13 | 7d5373b |
//!
//! Feature level 5 adds listeners, users, ACLs, quotas and node draining. Its rows give a range of Git commits, because
//! these features were added one by one.
//!
//! [`FeatureLevel::GROUPS`]: highwater_metadata::image::FeatureLevel::GROUPS

mod db;
#[doc(hidden)]
pub mod direct;
#[doc(hidden)]
pub mod error;
#[doc(hidden)]
pub mod folder;
mod identity;
#[doc(hidden)]
pub mod record;
mod thread;
#[doc(hidden)]
pub mod write_ahead;

#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
pub mod crash_disk;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

pub use self::error::StoreError;
pub use self::identity::Identity;
pub use self::thread::{Store, StoreEvent, UnstartedStore, open};
use highwater_metadata::image::Incarnation;
use highwater_shards::ids::{NodeId, PartitionId, ShardId};

// The name that released versions have for this type.
#[doc(hidden)]
pub use self::UnstartedStore as Found;

// The name that released versions have for this type.
#[doc(hidden)]
pub use self::OpenedStore as Opened;

/// Name of the store's file in the data directory.
pub const FILE_NAME: &str = "metadata.redb";

/// Settings to open the store or to create a new one.
#[derive(Clone, Debug)]
pub struct StoreConfig {
    /// The node's data directory, which holds the store's file.
    pub data_dir: PathBuf,
    /// The configured node id. A store that belongs to another node is refused.
    pub node: NodeId,
    /// The configured cluster id. If this is `None`, the id is chosen as follows:
    /// - A store that already has an id keeps that id.
    /// - A standalone node generates a random id.
    /// - A node of a multi-node cluster gets its id later, when it forms or joins the cluster.
    pub cluster_id: Option<String>,
    /// Random bytes from which a standalone node generates its cluster id.
    pub entropy: [u8; 16],
    /// True if the node will bootstrap or join a multi-node cluster. The store then generates no cluster id itself.
    pub forms: bool,
    /// The initial value of the node's incarnation number (its start counter) in a new store. The cluster uses this
    /// number to distinguish successive runs of a node. After the loss of a store, the value must exceed every
    /// incarnation number that the node used before.
    pub first_life: Incarnation,
}

impl StoreConfig {
    /// Returns the path of the store's file in the data directory.
    pub fn file(&self) -> PathBuf {
        file_in(&self.data_dir)
    }
}

/// Begins a write transaction with redb's two-phase commit enabled.
///
/// Otherwise redb would mistake damaged data for an interrupted commit, and silently roll the commit back.
#[doc(hidden)]
pub fn begin_write(database: &redb::Database) -> Result<redb::WriteTransaction, redb::TransactionError> {
    let mut txn = database.begin_write()?;
    txn.set_two_phase_commit(true);
    Ok(txn)
}

fn file_in(data_dir: &Path) -> PathBuf {
    data_dir.join(FILE_NAME)
}

/// An opened store, and the state that was recovered from it.
#[derive(Debug)]
pub struct OpenedStore {
    /// The node's identity, with a new incarnation number for this run.
    pub identity: Identity,
    /// The shard on which each partition of the node is placed.
    pub placements: Vec<(PartitionId, ShardId)>,
    /// The notes of the partitions that have changed shards.
    #[doc(hidden)]
    pub arrivals: Vec<(PartitionId, highwater_shards::handoff::HandoffNote)>,
    /// The handle for further writes.
    pub store: Store,
}
