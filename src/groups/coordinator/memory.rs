//! Keeps groups, offsets and members within their shares of the node's memory. This module is pure.
//!
//! Only growth is refused: what is stored is always loaded, and a group can always commit in the partitions in which it
//! has offsets. Members have a share of their own, so that abandoned groups cannot keep them out of the live ones.

use highwater_metadata::groups::request::{CommitOffsets, GroupError};
use highwater_shards::time::LogLimit;

use super::Coordinator;
use crate::group_entry::GroupEntry;
use crate::offsets::OffsetTable;

/// The memory that the metadata takes for a group without members. Every node holds the groups of all coordinators.
const STORED_GROUP_BYTES: usize = 384;

/// A part of the node's memory, and how much of it the coordinator uses.
#[derive(Debug)]
pub(super) struct MemoryShare {
    pub bytes: usize,
    bytes_max: usize,
    warning: LogLimit,
}

impl Default for MemoryShare {
    fn default() -> Self {
        Self { bytes: 0, bytes_max: usize::MAX, warning: LogLimit::default() }
    }
}

/// Returns the memory that the coordinator takes for a group without members and offsets.
pub(super) fn group_bytes(name: &str) -> usize {
    size_of::<GroupEntry>() + 256 + 3 * name.len()
}

impl Coordinator {
    /// Limits the memory for groups with their committed offsets, in bytes.
    #[doc(hidden)]
    pub fn limit_groups(&mut self, bytes_max: usize) {
        self.group_memory.bytes_max = bytes_max;
    }

    /// Limits the memory for the members of all groups, in bytes.
    #[doc(hidden)]
    pub fn limit_members(&mut self, bytes_max: usize) {
        self.member_memory.bytes_max = bytes_max;
    }

    /// Checks that there is room for a group's new member, and for the group if it is new.
    pub(super) fn admit_member(&mut self, group: &str) -> Result<(), GroupError> {
        if !self.has_room(group, 0) {
            return Err(GroupError::GroupFull);
        }
        let MemoryShare { bytes, bytes_max, warning } = &mut self.member_memory;
        if *bytes + self.image.member_bytes() < *bytes_max {
            return Ok(());
        }
        if warning.is_due(self.now) {
            tracing::warn!(
                "refusing a new member of group {group:?}: the {} KiB for the members of all groups are used up; run fewer \
                 consumers, or allow the node more memory (`memory_bytes`)",
                *bytes_max / 1024
            );
        }
        Err(GroupError::GroupFull)
    }

    /// Checks that there is room for the offsets that a commit adds.
    pub(super) fn admit_commit(&mut self, commit: &CommitOffsets) -> Result<(), GroupError> {
        let none = OffsetTable::default();
        let offsets = self.groups.get(&commit.caller.group).map_or(&none, |known| &known.offsets);
        let growth = commit.topics.iter().map(|(topic, partitions)| offsets.growth(topic, partitions)).sum();
        if self.has_room(&commit.caller.group, growth) { Ok(()) } else { Err(GroupError::CommitTooLarge) }
    }

    /// Whether a group, which may be new, can take `growth` more bytes. Logs a refusal.
    fn has_room(&mut self, group: &str, mut growth: usize) -> bool {
        let MemoryShare { bytes, bytes_max, warning } = &mut self.group_memory;
        if !self.groups.contains_key(group) {
            // The last eighth is for the groups that exist.
            growth += group_bytes(group) + *bytes_max / 8;
        }
        let fits =
            growth == 0 || *bytes + self.image.group_count() * STORED_GROUP_BYTES + growth <= *bytes_max;
        if !fits && warning.is_due(self.now) {
            tracing::warn!(
                "refusing group {group:?} more memory: the {} KiB for groups and their offsets are used up; delete unused \
                 groups (`highwater group delete`), or allow the node more memory (`memory_bytes`)",
                *bytes_max / 1024
            );
        }
        fits
    }
}
