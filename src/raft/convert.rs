//! Converts between the types that nodes store and exchange, and those of openraft.

use highwater_metadata::collect::Collect as _;
use openraft::raft::{self, AppendError, AppendResult};
use openraft::vote::leader_id_std::{CommittedLeaderId, LeaderId};

use super::types::{
    EntryPayload, LogEntry, LogId, Member, Membership, Payload, SnapshotMeta, StoredMembership, TypeConfig,
    Vote,
};
use super::wire::{
    AppendEntriesRequest, AppendEntriesResponse, TransferLeaderError, TransferLeaderRequest, VoteRequest,
    VoteResponse,
};

type Term = CommittedLeaderId<u64>;
type OpenVote = openraft::Vote<LeaderId<u64, u64>>;
type OpenMembership = openraft::Membership<u64, Member>;
type OpenEntry = openraft::Entry<Term, openraft::EntryPayload<Payload, OpenMembership>>;

impl From<LogId> for openraft::LogId<Term> {
    fn from(id: LogId) -> Self {
        Self::new(Term::new(id.leader_id.term), id.index)
    }
}

impl From<openraft::LogId<Term>> for LogId {
    fn from(id: openraft::LogId<Term>) -> Self {
        Self::new_term_index(id.leader_id.term, id.index)
    }
}

impl From<Vote> for OpenVote {
    fn from(Vote { leader_id, committed }: Vote) -> Self {
        Self { committed, ..Self::new(leader_id.term, leader_id.voted_for) }
    }
}

impl From<OpenVote> for Vote {
    fn from(OpenVote { leader_id, committed }: OpenVote) -> Self {
        Self { committed, ..Self::new(leader_id.term, leader_id.voted_for) }
    }
}

impl From<Membership> for OpenMembership {
    fn from(Membership { configs, nodes }: Membership) -> Self {
        Self::new(configs, nodes).expect("every voter is one of the nodes")
    }
}

impl From<OpenMembership> for Membership {
    fn from(membership: OpenMembership) -> Self {
        let nodes = membership.nodes().map(|(id, member)| (*id, member.clone())).collect_tree();
        Self { configs: membership.get_joint_config().clone(), nodes }
    }
}

impl From<StoredMembership> for openraft::StoredMembership<Term, OpenMembership> {
    fn from(stored: StoredMembership) -> Self {
        Self::new(stored.log_id().map(Into::into), stored.membership().clone().into())
    }
}

impl From<SnapshotMeta> for openraft::SnapshotMeta<Term, OpenMembership> {
    fn from(meta: SnapshotMeta) -> Self {
        Self { last_log_id: meta.last_log_id.map(Into::into), last_membership: meta.last_membership.into() }
    }
}

impl From<LogEntry> for OpenEntry {
    fn from(entry: LogEntry) -> Self {
        let payload = match entry.payload {
            EntryPayload::Blank => openraft::EntryPayload::Blank,
            EntryPayload::Normal(payload) => openraft::EntryPayload::Normal(payload),
            EntryPayload::Membership(membership) => openraft::EntryPayload::Membership(membership.into()),
        };
        Self { log_id: entry.log_id.into(), payload }
    }
}

impl From<OpenEntry> for LogEntry {
    fn from(entry: OpenEntry) -> Self {
        let payload = match entry.payload {
            openraft::EntryPayload::Blank => EntryPayload::Blank,
            openraft::EntryPayload::Normal(payload) => EntryPayload::Normal(payload),
            openraft::EntryPayload::Membership(membership) => EntryPayload::Membership(membership.into()),
        };
        Self { log_id: entry.log_id.into(), payload }
    }
}

impl From<AppendEntriesRequest> for raft::AppendEntriesRequest<TypeConfig> {
    fn from(rpc: AppendEntriesRequest) -> Self {
        Self {
            vote: rpc.vote.into(),
            prev_log_id: rpc.prev_log_id.map(Into::into),
            entries: rpc.entries.into_iter().map(Into::into).collect(),
            leader_commit: rpc.leader_commit.map(Into::into),
        }
    }
}

impl From<raft::AppendEntriesRequest<TypeConfig>> for AppendEntriesRequest {
    fn from(rpc: raft::AppendEntriesRequest<TypeConfig>) -> Self {
        Self {
            vote: rpc.vote.into(),
            prev_log_id: rpc.prev_log_id.map(Into::into),
            entries: rpc.entries.into_iter().map(Into::into).collect(),
            leader_commit: rpc.leader_commit.map(Into::into),
        }
    }
}

/// The answer has no room for a conflict's hint, so the leader finds the last common entry by bisection.
impl From<Result<Option<openraft::LogId<Term>>, AppendError<TypeConfig>>> for AppendEntriesResponse {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote.into()),
        }
    }
}

/// The result respects the leader's lease; see `lease::vote`.
impl From<VoteRequest> for raft::VoteRequest<TypeConfig> {
    fn from(rpc: VoteRequest) -> Self {
        Self::new(rpc.vote.into(), rpc.last_log_id.map(Into::into))
    }
}

impl From<raft::VoteRequest<TypeConfig>> for VoteRequest {
    fn from(rpc: raft::VoteRequest<TypeConfig>) -> Self {
        Self {
            vote: rpc.vote.into(),
            last_log_id: rpc.last_log_id.map(Into::into),
            leadership_transfer: rpc.leadership_transfer_from.is_some(),
        }
    }
}

impl From<VoteResponse> for raft::VoteResponse<TypeConfig> {
    fn from(answer: VoteResponse) -> Self {
        Self::new(OpenVote::from(answer.vote), answer.last_log_id.map(Into::into), answer.vote_granted)
    }
}

impl From<raft::VoteResponse<TypeConfig>> for VoteResponse {
    fn from(answer: raft::VoteResponse<TypeConfig>) -> Self {
        Self::new(Vote::from(answer.vote), answer.last_log_id.map(Into::into), answer.vote_granted)
    }
}

impl From<TransferLeaderRequest> for raft::TransferLeaderRequest<TypeConfig> {
    fn from(rpc: TransferLeaderRequest) -> Self {
        Self::new((*rpc.from_leader()).into(), *rpc.to_node_id(), rpc.last_log_id().copied().map(Into::into))
    }
}

impl From<raft::TransferLeaderRequest<TypeConfig>> for TransferLeaderRequest {
    fn from(rpc: raft::TransferLeaderRequest<TypeConfig>) -> Self {
        Self::new((*rpc.from_leader()).into(), *rpc.to_node_id(), rpc.last_log_id().copied().map(Into::into))
    }
}

impl From<TransferLeaderError> for raft::TransferLeaderError<TypeConfig> {
    fn from(error: TransferLeaderError) -> Self {
        match error {
            TransferLeaderError::VoteChanged { expected, actual } => {
                Self::VoteChanged { expected: expected.into(), actual: actual.into() }
            }
            TransferLeaderError::LogNotFlushed { expected, actual } => {
                Self::LogNotFlushed { expected: expected.map(Into::into), actual: actual.map(Into::into) }
            }
        }
    }
}

impl From<raft::TransferLeaderError<TypeConfig>> for TransferLeaderError {
    fn from(error: raft::TransferLeaderError<TypeConfig>) -> Self {
        match error {
            raft::TransferLeaderError::VoteChanged { expected, actual } => {
                Self::VoteChanged { expected: expected.into(), actual: actual.into() }
            }
            raft::TransferLeaderError::LogNotFlushed { expected, actual } => {
                Self::LogNotFlushed { expected: expected.map(Into::into), actual: actual.map(Into::into) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn votes_have_the_order_that_openraft_gives_them() {
        let votes = || (0..8).map(|n| Vote { committed: n & 1 == 1, ..Vote::new(n >> 2, n & 2) });
        for (a, b) in votes().flat_map(|a| votes().map(move |b| (a, b))) {
            let (open_a, open_b) = (OpenVote::from(a), OpenVote::from(b));
            assert_eq!(a.partial_cmp(&b), open_a.partial_cmp(&open_b), "{a} {b}");
            assert_eq!(
                a.leader_id.partial_cmp(&b.leader_id),
                open_a.leader_id.partial_cmp(&open_b.leader_id)
            );
            assert_eq!((Vote::from(open_a), a.to_string()), (a, open_a.to_string()));
        }
    }

    #[test]
    fn a_membership_that_openraft_would_refuse_is_not_decoded() {
        let with_voter = |voter| postcard::from_bytes::<Membership>(&[1, 1, voter, 1, 2, 0, 0]);
        assert_eq!(OpenMembership::from(with_voter(2).unwrap()).voter_ids().collect::<Vec<_>>(), [2]);
        assert!(with_voter(3).is_err());
    }
}
