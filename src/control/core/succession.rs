//! Tells this node's leaders what to drain for, and holds back the replies that should show the result.
//!
//! This module runs on the control core and is pure.

use std::time::Duration;

use highwater_metadata::image::Image;
use highwater_metadata::request::{Reply, Request};
use highwater_shards::ids::{NodeId, PartitionId, PartitionIndex};
use highwater_shards::repair::Succession;
use litemap::LiteMap;

use super::outbox::{ControlTimer, Outbox, RequestNo};

/// How long a reply waits for leaders to drain. A change that takes longer was put off, and follows by itself.
const REPLY_WAIT_MAX: Duration = Duration::from_secs(2);

/// Returns the planned change of a partition that `node` leads.
pub(super) fn own_succession(view: &Image, node: NodeId, id: PartitionId) -> Option<Succession> {
    view.partition(id).filter(|state| state.leader == Some(node)).and_then(|_| view.succession(id))
}

/// Returns the partitions that `node` leads and whose planned change differs from that in `old`.
pub(super) fn replanned(old: &Image, image: &Image, node: NodeId) -> Vec<PartitionId> {
    let differs = |id: &PartitionId| own_succession(image, node, *id) != own_succession(old, node, *id);
    match image.has_successions() {
        true => image.local_shards().map(|(id, _)| id).filter(differs).collect(),
        false => Vec::new(),
    }
}

/// Whether `node` has yet to pass a lead on.
pub(super) fn has_successor(image: &Image, node: NodeId) -> bool {
    let successor = |id| own_succession(image, node, id)?.to;
    image.local_shards().any(|(id, _)| successor(id).is_some_and(|to| to != node))
}

/// Returns the partitions for which `request` has planned a change, in the entry that led from `old` to `image`.
pub(super) fn planned_by(request: &Request, old: &Image, image: &Image) -> Vec<PartitionId> {
    let may_plan = matches!(
        request,
        Request::ElectLeaders { .. } | Request::Reassign { .. } | Request::ChangeNode { .. }
    );
    if !may_plan || !image.has_successions() {
        return Vec::new();
    }
    image
        .topics()
        .flat_map(|topic| {
            (0..).map(PartitionIndex).take(topic.partitions.len()).map(|at| topic.partition_id(at))
        })
        .filter(|id| image.succession(*id).is_some() && old.succession(*id).is_none())
        .collect()
}

/// The replies that wait for leaders to drain. Each has a timer.
#[derive(Debug, Default)]
pub(super) struct DrainingReplies(LiteMap<RequestNo, DrainingReply>);

/// A reply, and the partitions whose planned changes it waits for.
#[derive(Debug)]
struct DrainingReply {
    reply: Reply,
    partitions: Vec<PartitionId>,
}

impl DrainingReplies {
    pub fn hold(&mut self, no: RequestNo, reply: Reply, partitions: Vec<PartitionId>, out: &mut Outbox) {
        assert!(!partitions.is_empty(), "a reply waits only for a change that is planned");
        out.set_timer(ControlTimer::Drained(no), REPLY_WAIT_MAX + 2 * out.slack);
        let earlier = self.0.insert(no, DrainingReply { reply, partitions });
        assert!(earlier.is_none(), "a request has one reply");
    }

    /// Takes the replies whose changes are made.
    pub fn take_drained(&mut self, image: &Image, out: &mut Outbox) -> Vec<(RequestNo, Reply)> {
        let mut done = Vec::new();
        for (no, waiting) in self.0.iter_mut() {
            waiting.partitions.retain(|id| image.succession(*id).is_some());
            done.extend(waiting.partitions.is_empty().then_some(*no));
        }
        done.into_iter().filter_map(|no| Some((no, self.take(no, out)?))).collect()
    }

    /// Takes the reply to a request out of its wait.
    pub fn take(&mut self, no: RequestNo, out: &mut Outbox) -> Option<Reply> {
        out.cancel_timer(ControlTimer::Drained(no));
        self.0.remove(&no).map(|waiting| waiting.reply)
    }
}
