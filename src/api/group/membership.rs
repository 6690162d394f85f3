//! The member's side of partition assignment and revocation (KIP-848). This module does no I/O.
//!
//! The coordinator sends the member a target assignment. If the member owns partitions that are not in the target, it
//! asks the program to release them, waits, and then acknowledges the revocation. Only then does the coordinator give
//! those partitions to other members.

use std::collections::BTreeSet;

/// The next assignment change to report to the program.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum AssignmentStep {
    /// The program must release these partitions; [`AssignmentReconciler::on_released`] confirms the release.
    Revoke(Vec<u32>),
    Assign(Vec<u32>),
}

#[derive(Debug, Default)]
pub(super) struct AssignmentReconciler {
    /// The member epoch last received from the coordinator; 0 while the member is not in the group.
    pub epoch: i32,
    owned: BTreeSet<u32>,
    target: BTreeSet<u32>,
    /// The partitions pending revocation.
    revoking: Vec<u32>,
    /// Whether the owned partitions still have to be reported to the coordinator.
    pub needs_report: bool,
}

impl AssignmentReconciler {
    pub fn owned(&self) -> impl Iterator<Item = u32> {
        self.owned.iter().copied()
    }

    /// Applies a heartbeat response. `target` is `None` if the assignment is unchanged.
    pub fn on_answer(&mut self, epoch: i32, target: Option<BTreeSet<u32>>) {
        self.epoch = epoch;
        self.target = target.unwrap_or_else(|| std::mem::take(&mut self.target));
    }

    /// Returns the partitions that the application must release or take over next, if any. Releases come first.
    pub fn next(&mut self) -> Option<AssignmentStep> {
        if !self.revoking.is_empty() {
            return None;
        }
        self.revoking = self.owned.difference(&self.target).copied().collect();
        if !self.revoking.is_empty() {
            return Some(AssignmentStep::Revoke(self.revoking.clone()));
        }
        let new: Vec<u32> = self.target.difference(&self.owned).copied().collect();
        if new.is_empty() {
            return None;
        }
        self.owned.extend(&new);
        self.needs_report = true;
        Some(AssignmentStep::Assign(new))
    }

    /// Undoes an `AssignmentStep::Assign`, so that [`Self::next`] offers the partitions again.
    ///
    /// Call this only right after a heartbeat. Otherwise an earlier ownership change might never be reported to the
    /// coordinator, because this method cancels the pending report.
    pub fn defer_assignment(&mut self, partitions: &[u32]) {
        self.owned.retain(|partition| !partitions.contains(partition));
        self.needs_report = false;
    }

    /// Records that the program has released the revoked partitions.
    pub fn on_released(&mut self) {
        for partition in self.revoking.drain(..) {
            self.owned.remove(&partition);
            self.needs_report = true;
        }
    }

    /// Resets the member so that it rejoins the group, and returns the partitions that it owned. Call this when the
    /// coordinator has removed the member from the group.
    pub fn lose_all(&mut self) -> Vec<u32> {
        let lost = std::mem::take(self).owned;
        lost.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assign(member: &mut AssignmentReconciler, epoch: i32, target: &[u32]) {
        member.on_answer(epoch, Some(target.iter().copied().collect()));
    }

    #[test]
    fn partitions_are_given_up_before_others_are_taken() {
        let mut member = AssignmentReconciler::default();
        assign(&mut member, 1, &[0, 1, 2]);
        assert_eq!(member.next(), Some(AssignmentStep::Assign(vec![0, 1, 2])));
        member.defer_assignment(&[0, 1, 2]);
        assert!(!member.needs_report);
        assert_eq!(member.next(), Some(AssignmentStep::Assign(vec![0, 1, 2])));
        assert_eq!((member.next(), member.needs_report), (None, true));

        assign(&mut member, 2, &[2, 3]);
        assert_eq!(member.next(), Some(AssignmentStep::Revoke(vec![0, 1])));
        assert_eq!(member.next(), None, "the program is not done with them");
        assert_eq!(member.owned().collect::<Vec<_>>(), [0, 1, 2], "so nobody else may have them");
        // Meanwhile the coordinator changes its mind.
        assign(&mut member, 3, &[1, 2, 4]);
        member.on_released();
        assert_eq!(member.owned().collect::<Vec<_>>(), [2]);
        assert_eq!(member.next(), Some(AssignmentStep::Assign(vec![1, 4])));
        member.on_answer(4, None);
        assert_eq!((member.next(), member.epoch), (None, 4));
    }

    #[test]
    fn a_member_that_was_taken_for_dead_loses_all_and_joins_anew() {
        let mut member = AssignmentReconciler::default();
        assign(&mut member, 7, &[0, 1]);
        member.next();
        assert_eq!(member.lose_all(), [0, 1]);
        assert_eq!((member.epoch, member.owned().count(), member.next()), (0, 0, None));
    }
}
