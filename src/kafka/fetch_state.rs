//! The data structures of incremental fetch sessions (KIP-227). This module does no I/O.

use std::collections::BTreeMap;

use highwater_shards::ids::{ConnId, LeaderEpoch, Map, PartitionId, Revision, ShardId};
use highwater_shards::mail::Token;

use crate::route::TopicKey;

pub(crate) type FetchSessionKey = (TopicKey, i32);

/// The fetch sessions of one shard.
#[derive(Debug, Default)]
pub(crate) struct FetchSessionCache {
    pub(crate) by_conn: Map<ConnId, FetchSession>,
    pub(crate) partitions: usize,
    pub(crate) last_id: i32,
}

/// One fetch session. Between requests, each of its partitions is either in `due` (to be read) or in `parked` (idle
/// until new records arrive).
#[derive(Debug, Default)]
pub(crate) struct FetchSession {
    pub(crate) id: i32,
    pub(crate) next_epoch: i32,
    pub(crate) version: i16,
    pub(crate) read_committed: bool,
    pub(crate) rack: String,
    /// The metadata revision that the session last saw. A new revision may change leaders or ACLs, so all of the
    /// session's partitions are then read again.
    pub(crate) revision: Revision,
    pub(crate) entries: BTreeMap<FetchSessionKey, CachedPartition>,
    /// The partitions to read next, in order.
    pub(crate) due: Vec<FetchSessionKey>,
    pub(crate) parked: BTreeMap<Token, (FetchSessionKey, (ShardId, PartitionId))>,
}

#[derive(Debug, Default)]
pub(crate) struct CachedPartition {
    pub(crate) offset: i64,
    pub(crate) current_epoch: Option<LeaderEpoch>,
    pub(crate) bytes_max: usize,
    /// The high watermark, last stable offset and log start offset that were last sent to the client.
    pub(crate) sent_offsets: Option<[i64; 3]>,
    /// The token of the partition's latest watch (a subscription to new records). The watch may already have ended.
    pub(crate) watch: Option<Token>,
}
