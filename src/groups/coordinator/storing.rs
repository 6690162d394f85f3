//! Stores the members and assignments of groups in the metadata log, one proposal at a time. This module is pure.

use highwater_metadata::groups::GroupChange;
use highwater_metadata::groups::request::GroupError;
use highwater_metadata::slots::slot_of;

use super::Coordinator;
use crate::MemberIdEntropy;
use crate::group::LiveGroup;

/// Maximum size of one update to a group's stored state, in bytes. The update must fit in a metadata log entry, which
/// is limited to 1 MiB.
const CHANGE_BYTES_MAX: usize = 960 * 1024;

impl Coordinator {
    /// Whether any group has state to store in the metadata log.
    pub fn wants_to_store(&self) -> bool {
        !self.to_store.is_empty()
    }

    /// Returns up to `bytes_max` bytes of changes for the next metadata log entry. With `may_exceed`, the first change
    /// is returned even if it alone exceeds the limit.
    pub fn changes(
        &mut self,
        draw: &mut dyn MemberIdEntropy,
        bytes_max: usize,
        may_exceed: bool,
    ) -> Vec<GroupChange> {
        assert!(self.storing.is_empty(), "one proposal is under way at a time");
        let (mut changes, mut bytes) = (Vec::new(), 0);
        while let Some(name) = self.to_store.pop_first() {
            let Some(known) = self.groups.get_mut(&name) else { continue };
            let Some(slot) = self.slots.get(&slot_of(&name, self.slot_count)) else { continue };
            let Some(update) = known.pending_update() else { continue };
            let change = GroupChange { group: name.clone(), leader_epoch: slot.epoch, update };
            let weight = change.weight();
            if weight > CHANGE_BYTES_MAX {
                self.roll_back(draw, &name);
                continue;
            }
            bytes += weight;
            if bytes > bytes_max && !(changes.is_empty() && may_exceed) {
                self.to_store.insert(name);
                break;
            }
            known.on_write_proposed();
            self.storing.push((name, known.is_being_removed));
            changes.push(change);
        }
        changes
    }

    /// Handles the outcome of the proposed group changes; `results` has one result for each change.
    pub fn on_stored(&mut self, draw: &mut dyn MemberIdEntropy, results: Vec<Result<(), GroupError>>) {
        let storing = std::mem::take(&mut self.storing);
        assert_eq!(storing.len(), results.len(), "one result for each change");
        for ((name, is_removal), result) in storing.into_iter().zip(results) {
            // A group that was restored after an election has not made this proposal.
            let Some(known) = self.groups.get_mut(&name).filter(|known| known.is_storing) else { continue };
            let concerns_group = known.on_stored(result, &mut self.replies);
            if known.is_being_removed && !is_removal {
                self.to_store.insert(name);
            } else if is_removal {
                self.end_removal(&name, result);
            } else {
                self.with_group(draw, &name, |group, cx| {
                    if concerns_group {
                        group.on_stored(cx, result);
                    }
                });
            }
        }
    }

    /// Requeues the group changes of a metadata log proposal that failed.
    pub fn on_store_failed(&mut self) {
        for (name, _) in std::mem::take(&mut self.storing) {
            if let Some(known) = self.groups.get_mut(&name).filter(|known| known.is_storing) {
                known.on_store_failed();
                self.to_store.insert(name);
            }
        }
    }

    /// Rolls a group back to its stored state, because its new state is too large for the metadata log.
    fn roll_back(&mut self, draw: &mut dyn MemberIdEntropy, name: &str) {
        tracing::warn!(
            "group {name}: its members and assignments exceed {CHANGE_BYTES_MAX} bytes; split the group"
        );
        self.refuse_waiting(draw, name, GroupError::GroupFull);
        let stored = self.image.groups().find(|(stored, _)| ***stored == *name);
        let group = stored
            .map(|(_, stored)| LiveGroup::restored(self.now, self.consumer_session, stored))
            .unwrap_or_default();
        self.replace_group(name, group);
    }
}
