//! Checks Raft's election safety: each term has at most one leader.

use std::collections::BTreeMap;

use highwater::raft::types::Vote;
use highwater_shards::ids::NodeId;

use crate::checkers::{CheckResult, broken};

#[derive(Debug, Default)]
pub struct ElectionSafetyChecker(BTreeMap<u64, u64>);

impl ElectionSafetyChecker {
    /// Records that a node acted as leader by sending entries or a snapshot. Fails if that term has another leader.
    ///
    /// `vote` is the message's header field that names the term and its leader.
    pub fn acts(&mut self, vote: &Vote) -> CheckResult {
        self.leads(vote.leader_id.term, vote.leader_id.voted_for)
    }

    /// Checks a node's report that `leader` leads in a term: no other node may lead in that term.
    pub fn told(&mut self, term: u64, leader: NodeId) -> CheckResult {
        self.leads(term, u64::from(leader.0))
    }

    fn leads(&mut self, term: u64, node: u64) -> CheckResult {
        let first = *self.0.entry(term).or_insert(node);
        match first == node {
            true => Ok(()),
            false => Err(broken("leaders", format!("nodes {first} and {node} both lead in term {term}"))),
        }
    }

    /// Returns the number of terms that had a leader.
    pub fn terms(&self) -> u64 {
        self.0.len() as u64
    }
}
