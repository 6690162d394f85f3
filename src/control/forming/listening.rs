//! What a node that is in no cluster learns from the members that call it.
//!
//! This module is pure. An empty disk looks like a first start, so only a call tells a seed that its cluster exists.

use std::cmp::Reverse;
use std::time::Duration;

use highwater_metadata::image::Endpoint;
use highwater_shards::ids::NodeId;
use highwater_shards::sort;
use highwater_shards::time::Instant;
use litemap::LiteMap;

use super::{ClusterId, show};

/// How long a seed listens before it founds a cluster: four times [`CALL_INTERVAL`](super::CALL_INTERVAL).
#[doc(hidden)]
pub const LISTEN_TIME: Duration = Duration::from_secs(1);
/// It listens so long while a connection is open, since a far member needs several round trips until its call arrives.
const LISTEN_TIME_MAX: Duration = Duration::from_secs(4);
/// The most that the time between two inputs counts. A process that was stalled has not taken its calls.
const STEP_MAX: Duration = Duration::from_millis(250);
/// Maximum number of callers that one round asks.
const ASKED_MAX: usize = 3;

#[derive(Debug)]
struct Caller {
    cluster: ClusterId,
    /// `None` if the caller has refused this node's disk, or runs a release that sends no address.
    at: Option<Endpoint>,
    called: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Listening {
    pub listened: Duration,
    pub has_connections: bool,
    last_input: Option<Instant>,
    /// Needs no size limit, because only nodes that know the cluster's secret can call.
    callers: LiteMap<NodeId, Caller>,
}

impl Listening {
    pub fn advance(&mut self, now: Instant) {
        let last = self.last_input.replace(now).unwrap_or(now);
        self.listened += now.since(last).min(STEP_MAX);
    }

    pub fn is_over(&self) -> bool {
        self.listened >= if self.has_connections { LISTEN_TIME_MAX } else { LISTEN_TIME }
    }

    pub fn on_call(&mut self, now: Instant, node: NodeId, cluster: ClusterId, at: Option<Endpoint>) {
        let at = at.or_else(|| self.callers.remove(&node)?.at);
        self.callers.insert(node, Caller { cluster, at, called: now });
    }

    /// Forgets a caller that has lost its own disk since. Silence never does that: the caller may be cut off.
    pub fn forget(&mut self, node: NodeId) {
        self.callers.remove(&node);
    }

    /// Returns the addresses of the latest callers.
    pub fn addresses(&self) -> impl Iterator<Item = &Endpoint> {
        let mut callers = Vec::from_iter(self.callers.values());
        sort::by_key(&mut callers, |caller| Reverse(caller.called));
        callers.into_iter().filter_map(|caller| caller.at.as_ref()).take(ASKED_MAX)
    }

    /// Explains why node `me` must not found the cluster `new`, if a member of another one has called.
    pub fn objection(&self, me: NodeId, new: ClusterId) -> Option<String> {
        let others = self.callers.iter().filter(|(_, caller)| caller.cluster != new);
        let (node, Caller { cluster, at, .. }) = others.min_by_key(|(_, caller)| caller.at.is_none())?;
        let remedy = match at {
            Some(at) => format!("It joins as soon as that node answers at {}", show(at)),
            None => format!(
                "Put its old data directory back; or, if that is lost, run `highwater cluster replace {me}` on a \
                 running node. If it still does not join then, add node {node} to its `cluster.seeds`"
            ),
        };
        Some(format!(
            "node {node} of cluster {cluster} has called this node, which therefore founds no cluster. {remedy}. To \
             begin a new cluster instead, stop all nodes of the old one, and restart this node"
        ))
    }
}
