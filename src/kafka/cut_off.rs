//! Sends clients away from a node that has lost contact with the controller. This module is pure.
//!
//! Such a node still names itself as leader and coordinator, and then refuses the work. Clients ask the same node
//! again, because they prefer the connection that they used last or that is least busy. They only try another node once
//! that connection breaks. So the node closes a connection that repeats a Metadata or FindCoordinator request. It
//! answers the first request, so that tools still show what the node knows.

use std::net::SocketAddr;
use std::time::Duration;

use highwater_shards::time::{Instant, LogLimit};

use super::api::ApiKey;

/// How long after the expiry of its leadership lease a node counts as cut off. Most controller elections end sooner.
pub(crate) const GRACE: Duration = Duration::from_secs(1);

/// Tracks whether this node is cut off.
#[derive(Debug, Default)]
pub(crate) struct CutOff {
    /// The node counts as cut off from this time on, unless its lease is renewed. `None` on a node that needs no lease.
    from: Option<Instant>,
    log: LogLimit,
}

impl CutOff {
    pub fn on_lease(&mut self, now: Instant, until: Instant) {
        self.from = Some(until.max(now) + GRACE);
    }

    /// Whether to close the connection of the client at `peer` instead of answering its request. `last_lookup` is the
    /// time of the connection's last Metadata or FindCoordinator request, and is updated.
    pub fn sends_away(
        &mut self,
        now: Instant,
        peer: SocketAddr,
        api: ApiKey,
        last_lookup: &mut Instant,
    ) -> bool {
        if !matches!(api, ApiKey::Metadata | ApiKey::FindCoordinator) {
            return false;
        }
        let before = std::mem::replace(last_lookup, now);
        let is_repeated = self.from.is_some_and(|from| from <= before);
        if is_repeated && self.log.is_due(now) {
            tracing::warn!(
                "no contact with the controller, so this node's metadata may be stale; closing the connections of \
                 clients that keep asking for it, such as {peer}, so that they try another node"
            );
        }
        is_repeated
    }
}
