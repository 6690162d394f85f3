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

/// A node counts as cut off this long after its leadership lease has expired. Most controller elections finish within
/// this time.
pub(crate) const GRACE: Duration = Duration::from_secs(1);
/// How long a cut-off node keeps answering a connection's lookups (Metadata and FindCoordinator requests), counted from
/// the first lookup. Answering only the first would not be enough: librdkafka sends two requests for a single query.
pub(crate) const BURST: Duration = Duration::from_millis(250);

/// Tracks whether this node is cut off.
#[derive(Debug, Default)]
pub(crate) struct CutOff {
    /// The node counts as cut off from this time on, unless its lease is renewed. `None` before the first lease.
    from: Option<Instant>,
    log: LogLimit,
}

impl CutOff {
    pub fn on_lease(&mut self, until: Instant) {
        self.from = Some(until + GRACE);
    }

    /// Whether to close the connection to `peer` instead of answering its request.
    ///
    /// `first_lookup` is the time of the connection's first Metadata or FindCoordinator request since the node lost
    /// contact with the controller. The caller stores this time, and this method updates it.
    pub fn sends_away(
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
