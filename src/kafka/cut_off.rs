//! Sends clients away from a node that has lost contact with the controller. This module is pure.
//!
//! Such a node still names itself as leader and coordinator, and then refuses the work. Clients ask the same node
//! again, because they prefer the connection that they used last or that is least busy. They only try another node once
//! that connection breaks. So the node closes a connection that keeps sending lookups: Metadata or FindCoordinator
//! requests. It answers a connection's first burst of lookups, so that tools still show what the node knows.

use std::net::SocketAddr;
use std::time::Duration;

use highwater_shards::time::{Instant, LogLimit};

use super::api::ApiKey;

/// How long after the expiry of its leadership lease a node counts as cut off. Most controller elections end sooner.
pub(crate) const GRACE: Duration = Duration::from_secs(1);
/// How long a node that is cut off answers the lookups of one connection. librdkafka sends two for one question.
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

    /// Whether to close the connection of the client at `peer` instead of answering its request. `first_lookup` is the
    /// connection's state: the time of its first lookup since the node was cut off.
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
