//! A node votes for at most one candidate in a term, even if it restarts in between.
//!
//! A forgotten vote seldom meets a second candidate, so a node that starts must also know the term of its last vote.

use std::collections::BTreeMap;

use highwater::raft::types::Vote;
use highwater_shards::ids::NodeId;

use crate::checkers::{CheckResult, broken};

#[derive(Debug, Default)]
pub struct VoteChecker {
    candidates: BTreeMap<(NodeId, u64), u64>,
    /// The last term in which each node had voted when it started.
    terms_at_start: BTreeMap<NodeId, u64>,
}

impl VoteChecker {
    pub fn granted(&mut self, voter: NodeId, vote: &Vote) -> CheckResult {
        let (term, candidate) = (vote.leader_id.term, vote.leader_id.voted_for);
        let first = *self.candidates.entry((voter, term)).or_insert(candidate);
        match first == candidate {
            true => Ok(()),
            false => {
                let what =
                    format!("node {voter} votes for node {first} and for node {candidate} in term {term}");
                Err(broken("votes", what))
            }
        }
    }

    /// Notes that a node starts on a disk that must hold all its votes, or else `may_have_forgotten` some.
    pub fn started(&mut self, node: NodeId, may_have_forgotten: bool) {
        let last = self.candidates.range((node, 0)..=(node, u64::MAX)).next_back();
        let term = last.filter(|_| !may_have_forgotten).map_or(0, |((_, term), _)| *term);
        self.terms_at_start.insert(node, term);
    }

    /// Checks the term that a node says it is in. It may say 0 until openraft has begun to run.
    pub fn in_term(&self, node: NodeId, term: u64) -> CheckResult {
        match self.terms_at_start.get(&node) {
            Some(&voted) if (1..voted).contains(&term) => {
                Err(broken("votes", format!("node {node} voted in term {voted}, and starts in term {term}")))
            }
            _ => Ok(()),
        }
    }

    pub fn count(&self) -> u64 {
        self.candidates.len() as u64
    }
}
