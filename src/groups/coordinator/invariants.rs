//! What holds of the coordinator between any two inputs.

use highwater_metadata::slots::slot_of;

use super::memory::group_bytes;
use super::{Coordinator, GroupTimer};

impl Coordinator {
    /// Panics if the coordinator's state contradicts itself. It visits every group.
    #[doc(hidden)]
    pub fn check_invariants(&self) {
        let (mut bytes, mut member_bytes) = (0, self.shares.values().map(|of| of.bytes()).sum::<usize>());
        for (name, known) in &self.groups {
            assert!(self.slots.contains_key(&slot_of(name, self.slot_count)), "only a leader keeps a group");
            assert_eq!(self.names.get(&known.no), Some(name), "a timer finds its group");
            let has_timer = self.timers.is_set(GroupTimer::Group(known.no));
            assert!(has_timer || known.group.due().is_none(), "a deadline has a timer");
            let is_proposed = self.storing.iter().any(|(group, _)| group == name);
            assert!(is_proposed || !known.is_storing, "a group waits only for a proposal in flight");
            let has_write = known.is_storing || known.is_being_removed || self.to_store.contains(name);
            assert!(has_write || known.after_store.is_empty(), "a reply waits only for a write that comes");
            assert!(has_write || !known.group.has_pending_update(), "a changed group is stored");
            bytes += group_bytes(name) + known.offsets.bytes();
            member_bytes += known.group.member_bytes();
        }
        assert_eq!(self.names.len(), self.groups.len(), "a name goes with its group");
        assert_eq!(self.group_memory.bytes, bytes, "groups and offsets are counted");
        assert_eq!(self.member_memory.bytes, member_bytes, "members are counted");
        assert!(self.fetches.iter().all(|of| self.slots.contains_key(&of.index)), "fetches wait at a leader");
    }
}
