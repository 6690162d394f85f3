//! Gets past the leader's lease, during which a member grants no vote.
//!
//! The lease only keeps a working leader from being disturbed: no read relies on it.

use openraft::errors::RaftError;
use openraft::raft::{TransferLeaderRequest, VoteResponse};

use super::RaftGroup;
use super::types::{TypeConfig, Vote};
use super::wire::VoteRequest;

/// Ends the lease of another node, the leader with `vote`, for the rest of its term.
pub(super) async fn end(group: &RaftGroup, vote: Vote) {
    // A transfer to another node ends the lease and starts no election. An error means that the group has ended.
    let transfer = TransferLeaderRequest::new(vote.into(), vote.leader_id.voted_for, None);
    let _ = group.handle_transfer_leader(transfer).await;
}

/// Passes a request for a vote to openraft.
///
/// openraft overrides only the lease of the leader that has asked for a transfer, but the message does not name that
/// leader. The one that this member follows stands in. A request from an earlier term still fails by its term.
pub(super) async fn vote(
    group: &RaftGroup,
    rpc: VoteRequest,
) -> Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>> {
    let leadership_transfer_from = match rpc.leadership_transfer {
        true => Some(group.with_raft_state(|state| *state.vote_ref()).await?),
        false => None,
    };
    group.vote(openraft::raft::VoteRequest { leadership_transfer_from, ..rpc.into() }).await
}
