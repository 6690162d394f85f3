//! Prints memberships and messages in the words that released programs get.

use std::fmt::{Display, Formatter, Result};

use super::types::{LogId, Membership, SnapshotMeta, StoredMembership};
use super::wire::{
    AppendEntriesRequest, AppendEntriesResponse, StreamAppendError, TransferLeaderError,
    TransferLeaderRequest, VoteRequest, VoteResponse,
};

fn or_none(id: Option<LogId>) -> String {
    id.map_or_else(|| "None".into(), |id| id.to_string())
}

fn list(items: impl IntoIterator<Item = impl Display>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(",")
}

impl Display for Membership {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        let member = |id: u64| format!("{id}:{:?}", self.nodes[&id]);
        let sets =
            self.configs.iter().map(|voters| format!("{{{}}}", list(voters.iter().copied().map(member))));
        write!(f, "{{voters:[{}], learners:[{}]}}", list(sets), list(self.learner_ids().map(member)))
    }
}

impl Display for StoredMembership {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "{{log_id:{}, {}}}", or_none(*self.log_id()), self.membership())
    }
}

impl Display for SnapshotMeta {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "{{last_log:{}, last_membership: {}}}", or_none(self.last_log_id), self.last_membership)
    }
}

impl Display for AppendEntriesRequest {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        let (before, commit) = (or_none(self.prev_log_id), or_none(self.leader_commit));
        let entries = match &self.entries[..] {
            [head @ .., last] if head.len() > 4 => format!("{},..,{last}", list(&head[..4])),
            few => list(few),
        };
        write!(f, "vote={}, prev_log_id={before}, leader_commit={commit}, entries=[{entries}]", self.vote)
    }
}

impl Display for AppendEntriesResponse {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            Self::Success | Self::Conflict => write!(f, "{self:?}"),
            Self::PartialSuccess(accepted) => write!(f, "PartialSuccess({})", or_none(*accepted)),
            Self::HigherVote(vote) => write!(f, "Higher vote, {vote}"),
        }
    }
}

impl Display for StreamAppendError {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            Self::Conflict(id) => write!(f, "Conflict({id})"),
            Self::HigherVote(vote) => write!(f, "HigherVote({vote})"),
        }
    }
}

impl Display for VoteRequest {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        let (last, transfer) = (or_none(self.last_log_id), self.leadership_transfer);
        write!(f, "{{vote:{}, last_log:{last}, leadership_transfer:{transfer}}}", self.vote)
    }
}

impl Display for VoteResponse {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "{{{}, last_log:{:?}}}", self.vote, self.last_log_id.map(|id| id.to_string()))
    }
}

impl Display for TransferLeaderRequest {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        let last = or_none(self.last_log_id().copied());
        write!(f, "(from_leader={}, to={}, last_log_id={last})", self.from_leader(), self.to_node_id())
    }
}

impl Display for TransferLeaderError {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        let why = match self {
            Self::VoteChanged { expected, actual } => {
                format!("vote changed; expected: {expected:?}, actual: {actual:?}")
            }
            Self::LogNotFlushed { expected, actual } => {
                format!("log is not flushed; expected: {expected:?}, actual: {actual:?}")
            }
        };
        write!(f, "transfer leader rejected because {why}")
    }
}
