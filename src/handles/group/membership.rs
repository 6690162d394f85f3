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
        Some(AssignmentStep::Assign(new))
    }

    /// Undoes an `AssignmentStep::Assign`, so that [`Self::next`] offers the partitions again.
    pub fn defer_assignment(&mut self, partitions: &[u32]) {
        self.owned.retain(|partition| !partitions.contains(partition));
    }

    /// Records that the program has released the revoked partitions.
    pub fn on_released(&mut self) {
        for partition in self.revoking.drain(..) {
            self.owned.remove(&partition);
        }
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
        assert_eq!(member.next(), Some(AssignmentStep::Assign(vec![0, 1, 2])));
        assert_eq!(member.next(), None);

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
}
