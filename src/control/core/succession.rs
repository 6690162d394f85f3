//! Tells this node's leaders what to drain for, and holds back the replies that should show the result.
//!
//! This module runs on the control core and is pure.

use std::time::Duration;

use highwater_metadata::image::Image;
use highwater_metadata::request::{Reply, Request};
use highwater_shards::ids::{PartitionId, PartitionIndex, ShardId};
use highwater_shards::mail::Assignment;
use highwater_shards::repair::{ShardCommand, Succession};

use super::{Control, ControlTimer, RequestNo};

/// How long a reply waits for leaders to drain. A change that takes longer was put off, and follows by itself.
const REPLY_WAIT_MAX: Duration = Duration::from_secs(2);

/// A reply, and the partitions whose planned changes it waits for.
#[derive(Debug)]
pub(super) struct DrainingReply {
    reply: Reply,
    partitions: Vec<PartitionId>,
}

impl Control {
    fn own_succession(&self, view: &Image, id: PartitionId) -> Option<Succession> {
        view.partition(id).filter(|state| state.leader == Some(self.node())).and_then(|_| view.succession(id))
    }

    /// Sends the planned changes that concern `assignments`.
    pub(super) fn send_successions(&mut self, shard: ShardId, view: &Image, assignments: &[Assignment]) {
        let all: Vec<_> = assignments
            .iter()
            .filter_map(|a| Some((a.partition, self.own_succession(view, a.partition)?)))
            .collect();
        if !all.is_empty() {
            self.send_repair_command(shard, ShardCommand::Successions(all));
        }
    }

    /// Returns the partitions that this node leads and whose planned change differs from that in `old`.
    pub(super) fn replanned(&self, old: &Image) -> Vec<PartitionId> {
        let differs =
            |id: &PartitionId| self.own_succession(&self.image, *id) != self.own_succession(old, *id);
        match self.image.has_successions() {
            true => self.image.local_shards().map(|(id, _)| id).filter(differs).collect(),
            false => Vec::new(),
        }
    }

    /// Whether this node has yet to pass a lead on.
    pub(super) fn has_successor(&self) -> bool {
        let successor = |id| self.own_succession(&self.image, id)?.to;
        self.image.local_shards().any(|(id, _)| successor(id).is_some_and(|to| to != self.node()))
    }

    /// Answers a request whose entry has just been applied to `old`, once the changes that it has planned are made.
    pub(super) fn answer_once_drained(&mut self, old: &Image, no: RequestNo, reply: Reply) {
        let may_plan = self.requests.get(&no).is_some_and(|asked| {
            matches!(
                asked.request,
                Request::ElectLeaders { .. } | Request::Reassign { .. } | Request::ChangeNode { .. }
            )
        });
        let topics = self.image.topics().filter(|_| may_plan && self.image.has_successions());
        let partitions: Vec<PartitionId> = topics
            .flat_map(|topic| {
                (0..).map(PartitionIndex).take(topic.partitions.len()).map(|at| topic.partition_id(at))
            })
            .filter(|id| self.image.succession(*id).is_some() && old.succession(*id).is_none())
            .collect();
        if partitions.is_empty() {
            return self.answer_once_applied(self.image.revision, no, reply);
        }
        self.timers.set(ControlTimer::Drained(no), self.now + REPLY_WAIT_MAX);
        self.draining_replies.insert(no, DrainingReply { reply, partitions });
    }

    /// Sends the replies whose changes are made.
    pub(super) fn answer_drained(&mut self) {
        let mut done = Vec::new();
        for (no, waiting) in &mut self.draining_replies {
            waiting.partitions.retain(|id| self.image.succession(*id).is_some());
            done.extend(waiting.partitions.is_empty().then_some(*no));
        }
        done.into_iter().for_each(|no| self.end_drain_wait(no));
    }

    /// Takes the reply to a request out of its wait.
    pub(super) fn take_draining_reply(&mut self, no: RequestNo) -> Option<Reply> {
        self.timers.cancel(ControlTimer::Drained(no));
        self.draining_replies.remove(&no).map(|waiting| waiting.reply)
    }

    pub(super) fn end_drain_wait(&mut self, no: RequestNo) {
        if let Some(reply) = self.take_draining_reply(no) {
            self.answer_once_applied(self.image.revision, no, reply);
        }
    }
}
