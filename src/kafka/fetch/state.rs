//! The data structures of incremental fetch sessions (KIP-227). This module does no I/O.

use std::collections::BTreeMap;

use highwater_shards::ids::{ConnId, LeaderEpoch, PartitionId, Revision, ShardId};
use highwater_shards::mail::Token;

use crate::route::TopicKey;

pub(super) type Key = (TopicKey, i32);

/// The fetch sessions of one shard.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    pub(super) by_conn: BTreeMap<ConnId, Session>,
    pub(super) partitions: usize,
    pub(super) last_id: i32,
}

/// One fetch session. Between requests, each of its partitions is either in `due` (to be read) or in `parked` (idle
/// until new records arrive).
#[derive(Debug, Default)]
pub(super) struct Session {
    pub(super) id: i32,
    pub(super) next_epoch: i32,
    pub(super) version: i16,
    pub(super) read_committed: bool,
    pub(super) rack: String,
    /// The metadata revision that the session last saw. A new revision may change leaders or ACLs, so all of the
    /// session's partitions are then read again.
    pub(super) revision: Revision,
    pub(super) entries: BTreeMap<Key, Entry>,
    /// The partitions to read next, in order.
    pub(super) due: Vec<Key>,
    pub(super) parked: BTreeMap<Token, (Key, (ShardId, PartitionId))>,
}

#[derive(Debug, Default)]
pub(super) struct Entry {
    pub(super) offset: i64,
    pub(super) current_epoch: Option<LeaderEpoch>,
    pub(super) bytes_max: usize,
    /// The high watermark, last stable offset and log start offset that were last sent to the client.
    pub(super) told: Option<[i64; 3]>,
    /// The token of the partition's latest watch (a subscription to new records). The watch may already have ended.
    pub(super) watch: Option<Token>,
}
