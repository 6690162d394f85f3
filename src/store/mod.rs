//! The node's local database. It stores the node's identity and the partition-to-shard mapping. Cluster metadata is
//! stored separately, in the Raft log.
//!
//! A dedicated thread writes and flushes, so that no flush blocks the control core. One
//! flush covers all pending writes.
//!
//! The table below lists the on-disk formats in the data directory. For the partition logs, see
//! [`highwater_shards::log`] instead. The last column gives the first commit that wrote each format. A release can open
//! files written by that commit or any later one. A new version needs a new line in this table and a migration.
//!
//! | file | version | written from commit |
//! |---|---|---|
//! | data directory as a whole | 1 | 4281d30 |
//! | `metadata.redb` | 2 | 4281d30 |
//! | `raft/log.redb` | 2 | 4281d30 |
//! | entries of the metadata log | 2 | 4281d30 |
//! | entries with `LoseDisk` or `ChangeGroups`, once all nodes support them | 2 | e062b81, a8888ef |
//! | `*-ahead`, `raft/log.journal`, `gossip-keys` | 1 | 4281d30 |
//! | `raft/log.mark`, which may be missing | 1 | 3b82dd9 |
//! | `residents/*`, and the folder of a Raft store | 1 | 17d335f |
//! | snapshot of the metadata | 3 | 4281d30 |
//! | snapshot with consumer groups, from [`FeatureLevel::GROUPS`] on | 4 | a822569 |
//! | snapshot and entries with the key-value space, from feature level 4 on | snapshot 5, entries 2 | 9c36dd8 |
//! | snapshot and entries with listeners, users, ACLs, quotas and drains, from level 5 on | snapshot 6, entries 2 | b4a94f8 to 102a49e |
//!
//! [`FeatureLevel::GROUPS`]: crate::metadata::image::FeatureLevel::GROUPS

pub(crate) mod ahead;
mod db;
pub(crate) mod direct;
pub(crate) mod error;
pub(crate) mod folder;
mod identity;
pub(crate) mod record;
mod thread;

#[cfg(test)]
pub(crate) mod crash_disk;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

pub use self::error::StoreError;
pub use self::identity::Identity;
pub use self::thread::{Found, Store, StoreEvent, open};
use crate::metadata::image::Incarnation;
use highwater_shards::ids::{NodeId, PartitionId, ShardId};

/// Name of the store's file in the data directory.
pub const FILE_NAME: &str = "metadata.redb";

/// Settings to open the store or to create a new one.
#[derive(Clone, Debug)]
pub struct StoreConfig {
    /// The node's data directory, which holds the store's file.
    pub data_dir: PathBuf,
    /// The configured node id. A store that belongs to another node is refused.
    pub node: NodeId,
    /// The configured cluster id. If it is `None`, an existing store keeps the id it has. A store that still has no id
    /// gets a random id, unless `forms` is true.
    pub cluster_id: Option<String>,
    /// Random bytes from which a standalone node generates its cluster id.
    pub entropy: [u8; 16],
    /// True if the node will bootstrap or join a multi-node cluster. Such a node has no cluster id until it has done
    /// so.
    pub forms: bool,
    /// The incarnation number that a new store starts with. The cluster tells a node's runs apart by this number. So if
    /// a node has lost its store, this number must be higher than any that the node used before.
    pub first_life: Incarnation,
}

impl StoreConfig {
    /// Returns the path of the store's file in the data directory.
    pub fn file(&self) -> PathBuf {
        file_in(&self.data_dir)
    }
}

/// Begins a write transaction with two-phase commit, which flushes the data before the commit takes effect. Without
/// two-phase commit, redb would silently roll back a transaction whose data is later found damaged.
pub(crate) fn begin_write(
    database: &redb::Database,
) -> Result<redb::WriteTransaction, redb::TransactionError> {
    let mut txn = database.begin_write()?;
    txn.set_two_phase_commit(true);
    Ok(txn)
}

fn file_in(data_dir: &Path) -> PathBuf {
    data_dir.join(FILE_NAME)
}

/// An opened store, and the state that was recovered from it.
#[derive(Debug)]
pub struct Opened {
    /// The node's identity, with a new incarnation number for this run.
    pub identity: Identity,
    /// The shard on which each partition of the node is placed.
    pub placements: Vec<(PartitionId, ShardId)>,
    /// The handle for further writes.
    pub store: Store,
}
