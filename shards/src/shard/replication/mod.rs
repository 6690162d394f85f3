//! Replication streams between this shard and shards of other nodes.
//!
//! This shard is the follower on streams that it dialed (`following/`), and the leader on streams that peers dialed
//! (`leading/`). The shard buffers outgoing messages while it handles inputs. When its outputs are polled, it sends
//! them as one frame per stream. They are sent before any disk operation is issued, so that replication overlaps the
//! journal write.
//!
//! [`super::ReplicationConfig`] limits a stream's unsent bytes, and the follower's flow-control credit limits the record
//! bytes in flight. Beyond these limits, a slow follower costs no memory, because only its position in the log is kept.
//! A new stream replaces an older stream between the same shards in the same direction.
//!
//! Each job is a module that keeps its state to itself. It borrows the core (`core.rs`), and takes the jobs that it needs
//! as arguments. Only `dispatch/` sees them all: it passes each input to its job, and that job's result to the next.

mod append;
mod candidacy;
mod core;
mod dispatch;
mod drain;
mod fill;
mod floor_reports;
mod follower_health;
mod following;
mod held_subscription;
mod history;
mod in_sync;
mod inbound;
mod joining;
mod leading;
mod log_lines;
mod peers;
mod relinquish;
mod repair;
mod stalls;
mod streams;
mod supplying;
mod tail_copy;
mod timer;
mod veto;

use std::time::Duration;

pub(super) use dispatch::{ReplicationRole, ShardReplication};

/// Followers outside the ISR are sent records only while less than `1 / CATCH_UP_SHARE` of the connection's
/// flow-control window is in use. Records sent to in-sync followers also count as use.
///
/// The fraction rises to one half in two cases:
/// - The follower's lag does not shrink.
/// - No follower outside the ISR has been served on this connection for a while. This prevents starvation.
const CATCH_UP_SHARE: u32 = 8;

/// The delay before a replica tries again what its full journal has refused.
const JOURNAL_RETRY: Duration = Duration::from_millis(200);
