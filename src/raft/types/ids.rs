//! Votes, and the ids of log entries.

use std::cmp::Ordering;
use std::fmt;
use std::ops::{Deref, DerefMut};

use serde::{Deserialize, Serialize};

/// The term in which an entry was written. It stands for that term's leader.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct CommittedLeaderId {
    /// The Raft term.
    pub term: u64,
}

impl From<u64> for CommittedLeaderId {
    fn from(term: u64) -> Self {
        Self { term }
    }
}

impl Deref for CommittedLeaderId {
    type Target = u64;

    fn deref(&self) -> &u64 {
        &self.term
    }
}

impl DerefMut for CommittedLeaderId {
    fn deref_mut(&mut self) -> &mut u64 {
        &mut self.term
    }
}

impl fmt::Display for CommittedLeaderId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.term.fmt(f)
    }
}

/// The term and index that identify a log entry. Ids are ordered by their terms first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct LogId {
    /// The term in which the entry was written.
    pub leader_id: CommittedLeaderId,
    /// The entry's position in the log, from 0.
    pub index: u64,
}

impl LogId {
    /// Returns the id of the entry that `leader_id` wrote at `index`.
    pub fn new(leader_id: CommittedLeaderId, index: u64) -> Self {
        Self { leader_id, index }
    }

    /// Returns the id of the entry that was written in `term` at `index`.
    pub fn new_term_index(term: u64, index: u64) -> Self {
        Self::new(term.into(), index)
    }

    /// Returns the term in which the entry was written.
    pub fn committed_leader_id(&self) -> &CommittedLeaderId {
        &self.leader_id
    }

    #[doc(hidden)]
    pub fn leader_id(&self) -> &CommittedLeaderId {
        &self.leader_id
    }

    /// Returns the entry's position in the log.
    pub fn index(&self) -> u64 {
        self.index
    }
}

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.leader_id, self.index)
    }
}

/// A candidate in a term. Two candidates of the same term have no order.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LeaderId {
    /// The Raft term.
    pub term: u64,
    /// The candidate's node id.
    #[serde(with = "always_some")]
    pub voted_for: u64,
}

/// Encodes a value as an `Option` that is never `None`.
mod always_some {
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(value: &u64, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_some(value)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
        Option::<u64>::deserialize(deserializer)?.ok_or_else(|| D::Error::custom("a vote names no candidate"))
    }
}

impl PartialOrd for LeaderId {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.term.cmp(&other.term)).filter(|order| order.is_ne() || self == other)
    }
}

impl PartialEq<CommittedLeaderId> for LeaderId {
    fn eq(&self, _: &CommittedLeaderId) -> bool {
        false
    }
}

impl PartialEq<LeaderId> for CommittedLeaderId {
    fn eq(&self, _: &LeaderId) -> bool {
        false
    }
}

/// A term's candidates come before its leader.
impl PartialOrd<CommittedLeaderId> for LeaderId {
    fn partial_cmp(&self, leader: &CommittedLeaderId) -> Option<Ordering> {
        Some(self.term.cmp(&leader.term).then(Ordering::Less))
    }
}

impl PartialOrd<LeaderId> for CommittedLeaderId {
    fn partial_cmp(&self, candidate: &LeaderId) -> Option<Ordering> {
        candidate.partial_cmp(self).map(Ordering::reverse)
    }
}

impl fmt::Display for LeaderId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "T{}-N{}", self.term, self.voted_for)
    }
}

/// A term, the candidate voted for in that term, and whether a majority granted the vote.
///
/// Within a term, a committed vote is greater than any other, and votes for different candidates have no order.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Vote {
    /// The term and the candidate.
    pub leader_id: LeaderId,
    /// Whether a majority granted the vote, so that the candidate is the term's leader.
    pub committed: bool,
}

impl Vote {
    /// Returns a vote for a candidate.
    pub fn new(term: u64, voted_for: u64) -> Self {
        Self { leader_id: LeaderId { term, voted_for }, committed: false }
    }

    /// Returns the vote of an elected leader.
    pub fn new_committed(term: u64, voted_for: u64) -> Self {
        Self { committed: true, ..Self::new(term, voted_for) }
    }

    #[doc(hidden)]
    pub fn commit(&mut self) {
        self.committed = true;
    }

    /// Whether a majority granted the vote.
    pub fn is_committed(&self) -> bool {
        self.committed
    }

    /// Returns the term and the candidate.
    pub fn leader_id(&self) -> &LeaderId {
        &self.leader_id
    }
}

impl PartialOrd for Vote {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        let rank = |vote: &Self| (vote.leader_id.term, vote.committed);
        Some(rank(self).cmp(&rank(other))).filter(|order| order.is_ne() || self == other)
    }
}

impl fmt::Display for Vote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "<{}:{}>", self.leader_id, if self.committed { "Q" } else { "-" })
    }
}
