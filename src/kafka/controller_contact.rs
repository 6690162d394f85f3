//! Makes clients switch to another node when this node is "cut off": it has lost contact with the controller.
//!
//! A cut-off node has stale metadata. It still reports itself as leader and coordinator, but refuses requests in both
//! roles. Clients then repeat their lookups (Metadata or FindCoordinator requests) on the same node, because they
//! prefer their most recent or least busy connection. They try another node only once that connection breaks.
//!
//! The node therefore closes a connection that keeps sending lookups. It still answers each connection's first burst of
//! lookups, so that tools can show what the node knows. This module is pure.

use std::net::SocketAddr;
use std::time::Duration;

use highwater_shards::time::{Instant, LogLimit};

use super::api::ApiKey;

/// Grace period after the expiry of a node's partition leadership lease. When the period ends, the node considers
/// itself cut off from the controller. Most controller elections finish within this time.
pub(crate) const GRACE: Duration = Duration::from_secs(1);
/// How long a node that has lost the controller keeps answering a connection's Metadata and FindCoordinator requests.
/// The time starts at the first such request. After this time, another such request closes the connection, so that the
/// client tries another node.
///
/// Answering only the first request would not be enough: librdkafka sends two requests for a single query.
pub(crate) const BURST: Duration = Duration::from_millis(250);

/// Tracks whether this node has lost contact with the controller.
#[derive(Debug, Default)]
pub(crate) struct ControllerContact {
    /// The time from which the controller counts as unreachable, unless the node's leadership lease is renewed first.
    /// `None` before the first lease.
    from: Option<Instant>,
    log: LogLimit,
}

impl ControllerContact {
    pub fn on_lease(&mut self, until: Instant) {
        self.from = Some(until + GRACE);
    }

    /// Whether to close a client's connection, so that the client gets fresher metadata from another node.
    ///
    /// This happens if the controller is unreachable and the client keeps sending Metadata or FindCoordinator requests.
    /// `first_lookup` is per-connection state, in which this method notes when those requests began.
    pub fn should_disconnect(
        &mut self,
        now: Instant,
        peer: SocketAddr,
        api: ApiKey,
        first_lookup: &mut Instant,
    ) -> bool {
        let is_lookup = matches!(api, ApiKey::Metadata | ApiKey::FindCoordinator);
        let Some(from) = self.from.filter(|from| is_lookup && *from <= now) else { return false };
        if *first_lookup < from {
            *first_lookup = now;
        }
        let is_repeated = *first_lookup + BURST <= now;
        if is_repeated && self.log.is_due(now) {
            tracing::warn!(
                "no contact with the controller, so this node's metadata may be stale; closing the connections of \
                 clients that keep asking for it, such as {peer}, so that they try another node"
            );
        }
        is_repeated
    }
}
