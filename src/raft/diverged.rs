//! Detects that the leader lacks entries which this member knows as committed (rule R66 in `shards/README.md`).
//!
//! That happens only if the others stopped waiting for this member while one of them ran from an older copy of its
//! disk. openraft takes all committed entries to match, so it would append the leader's history to this member's.
//!
//! This module is pure.

use super::applied_state::AppliedState;
use super::types::LogId;

/// Whether no log can hold both entries: terms never fall along a log, and an index has one entry.
pub(super) fn contradicts(committed: LogId, leaders: LogId) -> bool {
    let term = |id: LogId| id.leader_id.term;
    (leaders.index <= committed.index && term(leaders) > term(committed))
        || (leaders.index >= committed.index && term(leaders) < term(committed))
}

/// Whether the leader's snapshot lacks something that this member has applied. A snapshot does not name the entries
/// that it replaces, so `false` proves nothing.
pub(super) fn is_missing_in(snapshot: &AppliedState, own: &AppliedState) -> bool {
    let (Some(leaders), Some(applied)) = (snapshot.applied, own.applied) else { return false };
    let lacks_proposal = || {
        own.sessions.iter().any(|(node, last)| snapshot.sessions.get(node).is_none_or(|theirs| theirs < last))
    };
    contradicts(applied, leaders) || (leaders.index > applied.index && lacks_proposal())
}

#[cfg(test)]
mod tests {
    use highwater_shards::ids::NodeId;

    use super::super::applied_state::LastProposal;
    use super::*;

    #[test]
    fn entries_contradict_each_other_only_if_no_log_has_both() {
        let id = LogId::new_term_index;
        for (term, index) in [(3, 10), (3, 9), (2, 9), (3, 11), (4, 11)] {
            assert!(!contradicts(id(3, 10), id(term, index)), "{term} {index}");
        }
        for (term, index) in [(4, 10), (4, 2), (2, 10), (2, 11)] {
            assert!(contradicts(id(3, 10), id(term, index)), "{term} {index}");
        }
    }

    #[test]
    fn a_later_snapshot_must_have_each_applied_proposal() {
        let machine = |index, sequence| AppliedState {
            applied: Some(LogId::new_term_index(3, index)),
            sessions: [(NodeId(2), LastProposal { incarnation: 1, sequence })].into(),
            ..AppliedState::default()
        };
        assert!(is_missing_in(&machine(90, 6), &machine(10, 7)));
        assert!(!is_missing_in(&machine(90, 7), &machine(10, 7)));
        assert!(!is_missing_in(&machine(9, 6), &machine(10, 7)), "an earlier snapshot is merely not needed");
    }
}
