//! The messages between managers.
//!
//! A fetch names the follower's last entry, which acknowledges all up to there, and shows the leader whether the two logs
//! have diverged (KIP-595). A session carries the fetches of all partitions that one node follows on another. Each
//! fetch is sent once, waits at the leader, and is answered once, so an idle partition is in no message.

use std::time::Duration;

use highwater_net::body::Schema;
use serde::{Deserialize, Serialize};

use crate::log::{Entry, encoded_len};

/// The kind of the calls between managers.
pub const KIND: u16 = 0x03f0;
/// A call with one fetch. Releases up to 0.1.7 know no other.
pub(crate) const SINGLE: Schema = Schema { name: "replication fetch", kind: KIND, schema: 1 };
pub(crate) const SESSION: Schema = Schema { schema: 2, ..SINGLE };
/// The largest payload, and about the size of a response.
pub(crate) const BYTES_MAX: usize = 4 << 20;
/// How long the leader holds a call for which it has nothing.
pub(crate) const CALL_WAIT_MAX: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct EntriesRequest {
    pub partition: u64,
    pub epoch: u32,
    pub end: u64,
    pub last_epoch: Option<u32>,
    pub high_watermark: u64,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum EntriesResponse {
    Entries {
        entries: Vec<Entry>,
        high_watermark: u64,
    },
    /// The leader's entries of this epoch and earlier ones end at this offset. Without an epoch it has none such, and
    /// begins there.
    Diverged(Option<u32>, u64),
    /// The leader has deleted what the follower needs, and begins at this offset.
    Behind(u64),
}

#[derive(Serialize, Deserialize)]
pub(crate) enum SessionRequest {
    /// Replaces the caller's session with an empty one, and is answered with its number. The leader chooses that, so
    /// that a late call of the follower's earlier process is never taken for one of the present session.
    Open,
    /// Adds fetches to a session, each with a ticket that grows, and asks for the answers that are ready.
    Poll {
        number: u64,
        /// How many polls came before, if all of those have returned. After a restart of both nodes a stray poll may
        /// have the same number and take answers, and then the leader has counted otherwise.
        earlier: Option<u64>,
        fetches: Vec<(u64, EntriesRequest)>,
    },
}

/// The response to a poll. It is `None` if the leader has no such session.
pub(crate) type SessionResponse = Option<Vec<FetchAnswer>>;

#[derive(Serialize, Deserialize)]
pub(crate) struct FetchAnswer {
    pub partition: u64,
    pub ticket: u64,
    pub outcome: Result<EntriesResponse, String>,
}

impl FetchAnswer {
    /// Returns about its size in a message.
    pub fn encoded_len(&self) -> usize {
        48 + match &self.outcome {
            Ok(EntriesResponse::Entries { entries, .. }) => entries.iter().map(encoded_len).sum(),
            Ok(_) => 0,
            Err(why) => why.len(),
        }
    }
}
