//! A group with its committed offsets, and how far the metadata log has its state.
//!
//! Pure.

use super::AskId;
use super::group::Group;
use super::offsets::{Kept, Offsets};
use highwater_metadata::groups::GroupUpdate;
use highwater_metadata::groups::request::{GroupError, GroupReply};
use highwater_metadata::image::Image;

#[derive(Debug, Default)]
pub struct Known {
    /// Names the group in timers.
    pub no: u64,
    pub group: Group,
    pub offsets: Offsets,
    /// Whether a state of the group is in a proposal to the metadata log.
    pub is_storing: bool,
    /// Whether that state is of before the group was converted to the other protocol.
    was_converted: bool,
    /// Replies that wait until the present state is stored, and those that wait for the state in the proposal.
    pub after_store: Vec<(AskId, GroupReply)>,
    after_storing: Vec<(AskId, GroupReply)>,
    /// Whether the group is being removed: first its offsets, then its state in the metadata log.
    pub is_going: bool,
    /// Whether the offsets of a group that is being removed are gone.
    pub is_emptied: bool,
    /// The requests that remove the group, each with the group's index in it.
    pub removed_by: Vec<(AskId, usize)>,
}

impl Known {
    pub fn new(no: u64, group: Group, offsets: Offsets) -> Self {
        Self { no, group, offsets, ..Self::default() }
    }

    /// Returns what the metadata log should store next.
    pub fn update(&self) -> Option<GroupUpdate> {
        if self.is_going { self.is_emptied.then_some(GroupUpdate::Remove) } else { self.group.to_store() }
    }

    /// Notes that [`Self::update`] is in a proposal.
    pub fn on_storing(&mut self) {
        self.is_storing = true;
        if !self.is_going {
            self.group.on_storing();
            self.after_storing.append(&mut self.after_store);
        }
    }

    /// Notes that the group has the other protocol now.
    pub fn on_converted(&mut self) {
        self.was_converted |= self.is_storing;
    }

    /// Ends the proposal and releases the replies that waited for it. Returns whether the group still has to hear of it.
    pub fn on_stored(
        &mut self,
        result: Result<(), GroupError>,
        replies: &mut Vec<(AskId, GroupReply)>,
    ) -> bool {
        self.is_storing = false;
        for (ask, reply) in self.after_storing.drain(..) {
            let reply = match result {
                Ok(()) => reply,
                Err(error) => reply.refuse(error),
            };
            replies.push((ask, reply));
        }
        !std::mem::take(&mut self.was_converted)
    }

    /// Ends a proposal of which nothing is stored, so that the state has to be proposed again.
    pub fn on_store_failed(&mut self) {
        self.is_storing = false;
        if !std::mem::take(&mut self.was_converted) {
            self.group.on_store_failed();
        }
        let since = std::mem::replace(&mut self.after_store, std::mem::take(&mut self.after_storing));
        self.after_store.extend(since);
    }

    /// Refuses all requests whose replies wait to be stored.
    pub fn refuse_waiting(&mut self, error: GroupError, replies: &mut Vec<(AskId, GroupReply)>) {
        let waiting = self.after_storing.drain(..).chain(self.after_store.drain(..));
        replies.extend(waiting.map(|(ask, reply)| (ask, reply.refuse(error))));
    }

    /// Returns the partitions whose offsets nobody has needed since `oldest_ms`.
    pub fn old_offsets(&self, image: &Image, oldest_ms: i64) -> Vec<(String, i32)> {
        let (is_empty, since_ms) = (self.group.is_empty(), self.group.since_ms());
        let subscribed = self.group.subscribed(image);
        let is_old = |topic: &String, kept: &Kept| match (is_empty, since_ms) {
            (true, 1..) => since_ms < oldest_ms && kept.at_ms < oldest_ms,
            // The group never had members.
            (true, _) => kept.at_ms < oldest_ms,
            // A subscription that cannot be read may be to any topic.
            (false, _) => {
                subscribed.as_ref().is_some_and(|all| !all.contains(topic)) && kept.at_ms < oldest_ms
            }
        };
        let all = self.offsets.topics().flat_map(|(topic, all)| all.iter().map(move |(p, k)| (topic, *p, k)));
        all.filter(|(topic, _, kept)| is_old(topic, kept)).map(|(topic, p, _)| (topic.clone(), p)).collect()
    }
}
