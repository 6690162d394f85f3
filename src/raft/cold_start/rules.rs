//! Decides when a member that has started may vote and follow a leader (rule R65 in `shards/README.md`).
//!
//! A member cannot see by itself that its disk is an older copy, which lacks votes and entries that it once
//! acknowledged. Each of those that counted is on another voter too. So it first asks the others where they are, as in
//! the recovery protocol of Viewstamped Replication.
//!
//! This module is pure. Times count from the member's start.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use highwater_metadata::collect::Collect as _;
use highwater_shards::ids::NodeId;

use crate::types::{LogId, raft_id};
use crate::wire::MemberPosition;

/// What a member has to respect from the end of its wait on.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct ColdStartOutcome {
    /// The member may have voted in any term up to this one.
    pub term: u64,
    /// The voters that were waited for in vain. They alone may have committed entries.
    pub overdue: BTreeSet<NodeId>,
}

#[derive(Debug)]
pub(super) struct ColdStart {
    me: NodeId,
    /// The voters by this member's own log: one set, or two during joint consensus.
    configs: Vec<BTreeSet<NodeId>>,
    wait: Duration,
    /// When the wait began. Until a majority is there or somebody asks for this member, it holds up nothing.
    wait_started_at: Option<Duration>,
    answers: BTreeMap<NodeId, MemberPosition>,
    /// The members that were asked in vain at least once.
    silent: BTreeSet<NodeId>,
    /// The voters that an operator or another member has given up.
    given_up: BTreeSet<NodeId>,
    /// Whether a majority has acknowledged some leader since this member started.
    has_confirmed_leader: bool,
}

impl ColdStart {
    pub fn new(me: NodeId, configs: Vec<BTreeSet<NodeId>>, wait: Duration) -> Self {
        let (answers, silent, given_up) = Default::default();
        Self {
            me,
            configs,
            wait,
            wait_started_at: None,
            answers,
            silent,
            given_up,
            has_confirmed_leader: false,
        }
    }

    /// Takes the answer to a question that was sent at `asked`.
    pub fn handle_answer(&mut self, asked: Duration, from: NodeId, position: MemberPosition) {
        assert_ne!(from, self.me, "a member cannot vouch for itself");
        self.has_confirmed_leader |=
            position.leads(from) && position.quorum_age.is_some_and(|age| age < asked);
        self.handle_given_up(&position.given_up);
        self.answers.insert(from, position);
        if self.is_majority(|voter| voter == self.me || self.answers.contains_key(&voter)) {
            self.wait_started_at.get_or_insert(asked);
        }
    }

    pub fn handle_silence(&mut self, from: NodeId) {
        self.silent.insert(from);
    }

    /// Notes that a leader or a candidate has called.
    pub fn handle_call(&mut self, now: Duration) {
        self.wait_started_at.get_or_insert(now);
    }

    pub fn handle_given_up(&mut self, nodes: &BTreeSet<NodeId>) {
        self.given_up.extend(nodes);
    }

    /// Returns the other voters that have not answered.
    pub fn missing(&self) -> BTreeSet<NodeId> {
        let voters = self.configs.iter().flatten().copied();
        voters.filter(|voter| *voter != self.me && !self.answers.contains_key(voter)).collect_tree()
    }

    /// Returns when the wait ends at the latest, once it has begun.
    pub fn deadline(&self) -> Option<Duration> {
        self.wait_started_at.map(|at| at + self.wait)
    }

    /// Returns `None` while the member has to wait.
    pub fn verdict(&self, now: Duration) -> Option<ColdStartOutcome> {
        let mut overdue = self.missing();
        overdue.retain(|voter| {
            !self.has_confirmed_leader && !self.has_leader_with_majority() && !self.is_fenced(*voter)
        });
        let is_late = self.deadline().is_some_and(|deadline| deadline <= now);
        let is_given_up = |voter| self.silent.contains(voter) && (is_late || self.given_up.contains(voter));
        overdue.iter().all(is_given_up).then(|| ColdStartOutcome {
            term: self.answers.values().map(|position| position.vote.leader_id.term).max().unwrap_or(0),
            overdue,
        })
    }

    /// Returns the best log among the latest answers, and who has it. This member may have acknowledged any of its
    /// entries, so a candidate needs them too.
    pub fn best_log(&self) -> Option<(LogId, NodeId)> {
        self.answers.iter().filter_map(|(node, position)| Some((position.last_log?, *node))).max()
    }

    /// Whether a leader and its followers are a majority without this member. Releases that do not tell when they last
    /// heard from a majority show it this way. A leader that restarts gives up its lead.
    fn has_leader_with_majority(&self) -> bool {
        self.answers.iter().filter(|(node, position)| position.leads(**node)).any(|(_, leader)| {
            self.is_majority(|voter| self.answers.get(&voter).is_some_and(|it| it.vote == leader.vote))
        })
    }

    fn is_majority(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        let count = |voters: &BTreeSet<NodeId>| voters.iter().filter(|voter| counts(**voter)).count();
        self.configs.iter().all(|voters| 2 * count(voters) > voters.len())
    }

    /// Whether a member that has not restarted knows that the cluster went on without `voter`.
    fn is_fenced(&self, voter: NodeId) -> bool {
        self.answers.values().any(|it| it.active.as_ref().is_some_and(|active| !active.contains(&voter)))
    }
}

impl MemberPosition {
    fn leads(&self, node: NodeId) -> bool {
        self.vote.committed && self.vote.leader_id.voted_for == raft_id(node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Vote;

    const WAIT: Duration = Duration::from_secs(30);
    const SOON: Duration = Duration::from_secs(1);
    const NEVER: Duration = Duration::from_secs(1_000_000);

    fn nodes(ids: &[u32]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    /// Node 1 of these voters, which has asked all others in vain so far.
    fn among(voters: &[u32]) -> ColdStart {
        let mut start = ColdStart::new(NodeId(1), vec![nodes(voters)], WAIT);
        start.missing().into_iter().for_each(|voter| start.handle_silence(voter));
        start
    }

    fn restarted(term: u64, index: u64) -> MemberPosition {
        MemberPosition::new(Vote::new(term, 9), Some(LogId::new_term_index(term, index)))
    }

    fn following(leader: u64) -> MemberPosition {
        MemberPosition { vote: Vote::new_committed(4, leader), ..restarted(4, 20) }
    }

    fn overdue(start: &ColdStart, now: Duration) -> Option<BTreeSet<NodeId>> {
        start.verdict(now).map(|verdict| verdict.overdue)
    }

    #[test]
    fn a_new_member_and_a_sole_voter_do_not_wait() {
        for voters in [&[][..], &[1]] {
            assert_eq!(among(voters).verdict(Duration::ZERO), Some(ColdStartOutcome::default()));
        }
    }

    #[test]
    fn once_all_voters_answer_a_candidate_needs_the_best_of_their_logs() {
        let mut start = among(&[1, 2, 3]);
        start.handle_answer(SOON, NodeId(3), MemberPosition { vote: Vote::new(7, 3), ..restarted(2, 90) });
        assert_eq!((start.verdict(SOON), start.missing()), (None, nodes(&[2])));
        start.handle_answer(SOON, NodeId(2), restarted(3, 40));
        assert_eq!(start.verdict(SOON), Some(ColdStartOutcome { term: 7, overdue: nodes(&[]) }));
        assert_eq!(start.best_log(), Some((LogId::new_term_index(3, 40), NodeId(2))));
        start.handle_answer(SOON, NodeId(2), restarted(2, 80));
        assert_eq!(start.best_log(), Some((LogId::new_term_index(2, 90), NodeId(3))), "node 2 lost its tail");
    }

    #[test]
    fn the_wait_begins_when_a_majority_is_there() {
        let mut start = among(&[1, 2, 3, 4, 5]);
        start.handle_answer(SOON, NodeId(4), restarted(2, 9));
        assert_eq!(start.verdict(NEVER), None);
        start.handle_answer(NEVER, NodeId(3), restarted(2, 9));
        start.handle_call(NEVER + SOON);
        assert_eq!(start.verdict(NEVER + WAIT - SOON), None);
        assert_eq!(overdue(&start, NEVER + WAIT), Some(nodes(&[2, 5])));
    }

    #[test]
    fn a_member_that_only_gets_calls_does_not_wait_for_ever() {
        let mut start = among(&[1, 2, 3]);
        start.handle_call(SOON);
        assert_eq!(overdue(&start, SOON + WAIT), Some(nodes(&[2, 3])));
    }

    #[test]
    fn no_voter_is_overdue_before_it_was_asked() {
        let mut start = ColdStart::new(NodeId(1), vec![nodes(&[1, 2, 3])], Duration::ZERO);
        start.handle_answer(SOON, NodeId(3), restarted(2, 9));
        assert_eq!(start.verdict(SOON), None);
        start.handle_silence(NodeId(2));
        assert_eq!(overdue(&start, SOON), Some(nodes(&[2])));
    }

    #[test]
    fn a_fenced_voter_is_not_waited_for() {
        let knows = |active| MemberPosition { active: Some(nodes(active)), ..following(1) };
        let mut start = among(&[1, 2, 3]);
        start.handle_answer(SOON, NodeId(3), knows(&[1, 2, 3]));
        assert_eq!(start.verdict(SOON), None);
        start.handle_answer(SOON, NodeId(3), knows(&[1, 3]));
        assert_eq!(overdue(&start, SOON), Some(nodes(&[])));
    }

    #[test]
    fn a_leader_counts_only_if_a_majority_has_acknowledged_it_since_the_start() {
        let leader = |age| MemberPosition { quorum_age: Some(age), ..following(3) };
        let mut start = among(&[1, 2, 3]);
        start.handle_answer(SOON, NodeId(3), leader(2 * SOON));
        assert_eq!(start.verdict(SOON), None, "this member may have elected another since");
        start.handle_answer(3 * SOON, NodeId(3), leader(2 * SOON));
        assert_eq!(overdue(&start, 3 * SOON), Some(nodes(&[])));
    }

    #[test]
    fn a_leader_of_an_older_release_counts_with_a_majority_of_followers() {
        let mut start = among(&[1, 2, 3, 4, 5]);
        for node in [2, 3, 4] {
            start.handle_answer(SOON, NodeId(node), following(5));
        }
        assert_eq!(start.verdict(SOON), None, "the leader may count an entry that none of them has yet");
        for node in [2, 3, 4] {
            assert_eq!(start.verdict(SOON), None);
            start.handle_answer(SOON, NodeId(node), following(2));
        }
        assert_eq!(overdue(&start, SOON), Some(nodes(&[])));
    }

    #[test]
    fn during_joint_consensus_the_voters_of_both_sets_are_waited_for() {
        let mut start = ColdStart::new(NodeId(1), vec![nodes(&[1, 2, 3]), nodes(&[1, 4, 5])], WAIT);
        for node in [2, 3] {
            start.handle_answer(SOON, NodeId(node), following(2));
        }
        assert_eq!((start.verdict(SOON), start.missing()), (None, nodes(&[4, 5])));
    }

    #[test]
    fn a_voter_that_is_given_up_at_one_member_is_given_up_at_all() {
        let mut start = among(&[1, 2, 3]);
        start.handle_given_up(&nodes(&[2]));
        assert_eq!(start.verdict(SOON), None, "node 3 is not given up");
        start.handle_answer(SOON, NodeId(3), restarted(2, 9));
        assert_eq!(overdue(&start, SOON), Some(nodes(&[2])));

        let mut other = among(&[1, 2, 3]);
        other.handle_answer(SOON, NodeId(3), MemberPosition { given_up: nodes(&[2]), ..restarted(2, 9) });
        assert_eq!(overdue(&other, SOON), Some(nodes(&[2])));
    }
}
