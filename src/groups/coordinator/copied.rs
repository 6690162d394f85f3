//! Decides which of a mirror's offsets a group takes. This module is pure.
//!
//! A mirror commits as a tool does, with a leader epoch that marks the offset as copied. Such a commit replaces no
//! local one and concerns no topic that members consume, so it needs no right of its own.

use highwater_metadata::groups::request::{CommitOffsets, Committed, GroupError};
use highwater_metadata::mirrors::is_copied_offset;
use highwater_shards::mail::copy::CopyPhase;

use super::Coordinator;
use crate::offsets::StoredOffset;

pub(super) fn is_copied(commit: &CommitOffsets) -> bool {
    let mut all = commit.topics.iter().flat_map(|(_, partitions)| partitions).peekable();
    all.peek().is_some() && all.all(|(_, new)| is_copied_offset(new.leader_epoch))
}

impl Coordinator {
    /// Drops the offsets that must not or need not be written.
    pub(super) fn sift_copied(&self, commit: &mut CommitOffsets) -> Result<(), GroupError> {
        let (group, image) = (&commit.caller.group, &self.image);
        let known = self.groups.get(group);
        if known.is_some_and(|known| known.is_being_removed) {
            return Err(GroupError::NotAvailable);
        }
        let members =
            known.filter(|known| !known.group.is_empty()).map(|known| known.group.subscribed(image));
        commit.topics.retain_mut(|(topic, partitions)| {
            // A group may move topic by topic. A subscription that cannot be read may be to any.
            let is_consumed =
                members.as_ref().is_some_and(|all| all.as_ref().is_none_or(|all| all.contains(topic)));
            partitions
                .retain(|(partition, new)| !is_consumed && self.takes_copied(group, topic, *partition, new));
            !partitions.is_empty()
        });
        Ok(())
    }

    fn takes_copied(&self, group: &str, topic: &str, partition: i32, new: &Committed) -> bool {
        let (known, image) = (self.groups.get(group), &self.image);
        let is_copying =
            image.topic(topic).and_then(|topic| image.mirrors.phase(topic.id)) == Some(CopyPhase::Copying);
        let is_in_use = self.is_share_group(group)
            || self.uncommitted.partitions(group).any(|(of, index)| *index == partition && of == topic);
        if !is_copying || is_in_use {
            return false;
        }
        // A local commit wins for good, and a later round wins over an earlier one.
        let yields = |old: &StoredOffset| {
            is_copied_offset(old.committed.leader_epoch) && old.committed.leader_epoch <= new.leader_epoch
        };
        let stored = known.and_then(|known| known.offsets.get(topic, partition));
        let stored = stored.filter(|stored| stored.is_current(image, topic));
        let mut pending = self
            .pending(group)
            .filter(|change| change.partition == partition && change.topic == topic)
            .peekable();
        // An unchanged offset is written again now and then, or it would expire as soon as the mirror is deleted.
        let is_fresh = |old: &StoredOffset| {
            u128::from(self.wall_ms.abs_diff(old.at_ms)) < self.offsets_retention.as_millis() / 8
        };
        let is_stored =
            pending.peek().is_none() && stored.is_some_and(|old| old.committed == *new && is_fresh(old));
        !is_stored && pending.filter_map(|change| change.new.as_ref()).chain(stored).all(yields)
    }
}
