//! A group, its committed offsets, and the progress of storing its state in the metadata log.
//!
//! This module is pure.

use super::AskId;
use super::group::LiveGroup;
use super::offsets::{OffsetTable, StoredOffset};
use highwater_metadata::groups::GroupUpdate;
use highwater_metadata::groups::request::{GroupError, GroupReply};
use highwater_metadata::image::Image;

#[derive(Debug, Default)]
pub struct GroupEntry {
    /// The number by which the coordinator's timers refer to the group.
    pub no: u64,
    pub group: LiveGroup,
    pub offsets: OffsetTable,
    /// The bytes that the coordinator has counted for the group's members.
    pub member_bytes: usize,
    /// Whether a metadata log proposal with this group's state is in flight.
    pub is_storing: bool,
    /// Whether the group switched between the classic and KIP-848 protocols during the current write to the metadata
    /// log.
    was_converted: bool,
    /// Replies to send after the group's next write to the metadata log commits. That write has not started yet.
    pub after_store: Vec<(AskId, GroupReply)>,
    /// Replies to send after the write that is in flight commits.
    replies_after_current_write: Vec<(AskId, GroupReply)>,
    /// Whether the group is being removed: first its offsets, then its state in the metadata log.
    pub is_being_removed: bool,
    /// Whether the first step of deleting the group is done: its offsets are gone. The second step removes the group
    /// from the metadata log.
    pub are_offsets_deleted: bool,
    /// The pending DeleteGroups requests for this group, as `(request id, position of this group in the request)`.
    pub delete_requests: Vec<(AskId, usize)>,
}

impl GroupEntry {
    pub fn new(no: u64, group: LiveGroup, offsets: OffsetTable) -> Self {
        Self { no, member_bytes: group.member_bytes(), group, offsets, ..Self::default() }
    }

    /// Returns the next change to this consumer group that must be written to the metadata log, if any.
    pub fn pending_update(&self) -> Option<GroupUpdate> {
        if self.is_being_removed {
            self.are_offsets_deleted.then_some(GroupUpdate::Remove)
        } else {
            self.group.to_store()
        }
    }

    /// Marks the group's pending state change as proposed to the metadata log.
    pub fn on_write_proposed(&mut self) {
        self.is_storing = true;
        if !self.is_being_removed {
            self.group.on_write_proposed();
            self.replies_after_current_write.append(&mut self.after_store);
        }
    }

    /// Records that the group has changed protocol.
    pub fn on_converted(&mut self) {
        self.was_converted |= self.is_storing;
    }

    /// Handles the result of writing the group's state to the metadata log. Replies that waited for the write are moved
    /// to `replies`.
    ///
    /// Returns `true` if the caller must pass the result on to `self.group`. The only exception is a group that
    /// switched between the classic and KIP-848 protocols during the write.
    pub fn on_stored(
        &mut self,
        result: Result<(), GroupError>,
        replies: &mut Vec<(AskId, GroupReply)>,
    ) -> bool {
        self.is_storing = false;
        for (ask, reply) in self.replies_after_current_write.drain(..) {
            let reply = match result {
                Ok(()) => reply,
                Err(error) => reply.refuse(error),
            };
            replies.push((ask, reply));
        }
        !std::mem::take(&mut self.was_converted)
    }

    /// Handles a write to the metadata log that stored nothing. The caller must retry the write.
    pub fn on_store_failed(&mut self) {
        self.is_storing = false;
        if !std::mem::take(&mut self.was_converted) {
            self.group.on_store_failed();
        }
        let since =
            std::mem::replace(&mut self.after_store, std::mem::take(&mut self.replies_after_current_write));
        self.after_store.extend(since);
    }

    /// Fails all requests whose replies are held until the group's state is stored.
    pub fn refuse_waiting(&mut self, error: GroupError, replies: &mut Vec<(AskId, GroupReply)>) {
        let waiting = self.replies_after_current_write.drain(..).chain(self.after_store.drain(..));
        replies.extend(waiting.map(|(ask, reply)| (ask, reply.refuse(error))));
    }

    /// Returns the partitions whose committed offsets have expired or belong to a deleted topic. Only offsets
    /// committed before the wall-clock time `oldest_ms` can expire.
    pub fn expired_offsets(&self, image: &Image, oldest_ms: i64) -> Vec<(String, i32)> {
        let (is_empty, empty_since_ms) = (self.group.is_empty(), self.group.empty_since_ms());
        let subscribed = self.group.subscribed(image);
        let is_old = |topic: &String, stored_offset: &StoredOffset| match (is_empty, empty_since_ms) {
            (true, 1..) => empty_since_ms < oldest_ms && stored_offset.at_ms < oldest_ms,
            // The group never had members.
            (true, _) => stored_offset.at_ms < oldest_ms,
            // A subscription that cannot be read may be to any topic.
            (false, _) => {
                subscribed.as_ref().is_some_and(|all| !all.contains(topic)) && stored_offset.at_ms < oldest_ms
            }
        };
        let all = self.offsets.topics().flat_map(|(topic, all)| all.iter().map(move |(p, k)| (topic, *p, k)));
        all.filter(|(topic, _, stored_offset)| {
            (is_old(topic, stored_offset) && !stored_offset.is_mirrored(image))
                || !stored_offset.is_current(image, topic)
        })
        .map(|(topic, p, _)| (topic.clone(), p))
        .collect()
    }
}
