//! Adds bugs to the Raft group, to test that the checkers find them.

use highwater::metadata::command::{Command, Entry};
use highwater::raft::types::{EntryPayload, Payload};
use highwater::raft::wire::{self, AppendEntriesRequest, AppendEntriesResponse, VoteRequest};
use highwater::raft::{APPEND, VOTE};
use highwater_shards::ids::NodeId;

use super::net::{CallInTransit, RaftCallResult, ReplyInTransit};
use crate::rng::Rng;

/// A silent bug that is injected into the Raft group, to test that the checkers detect it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RaftSabotage {
    /// A vote is answered before it is durable.
    VoteBeforeSync,
    /// Appended entries are acknowledged before they are durable.
    AppendBeforeSync,
    /// Syncs of the Raft data directory do nothing, so a power loss can undo the creation or renaming of files.
    NoFolderSync,
    /// Some appends are answered with success, though the follower never gets them.
    AppendNeverTaken,
    /// Leaders tell followers a commit index that is too high.
    CommitTooFar,
    /// A vote that was refused arrives as granted.
    VoteForged,
    /// Snapshots diverge from the log: each snapshot includes a metadata change that no log entry made.
    SnapshotSkips,
    /// The content of an entry changes in transit.
    EntryAltered,
    /// The control loop applies some entries twice.
    AppliedTwice,
    /// A node keeps the same incarnation number across restarts. Its new proposals can then be mistaken for duplicates
    /// of earlier proposals. The node can also be mistaken for its own earlier process.
    IncarnationReused,
    /// One of the initial members bootstraps a cluster of its own.
    FoundedTwice,
    /// The link between two nodes stays cut when all other faults end.
    NeverHealed,
}

impl RaftSabotage {
    pub const ALL: [Self; 12] = [
        Self::VoteBeforeSync,
        Self::AppendBeforeSync,
        Self::NoFolderSync,
        Self::AppendNeverTaken,
        Self::CommitTooFar,
        Self::VoteForged,
        Self::SnapshotSkips,
        Self::EntryAltered,
        Self::AppliedTwice,
        Self::IncarnationReused,
        Self::FoundedTwice,
        Self::NeverHealed,
    ];

    /// Returns the names of the checkers that may detect this bug.
    ///
    /// The checker named `"lives"` fires when a node stops with an error, such as a corrupt log or
    /// an error in openraft.
    pub fn caught_by(self) -> &'static [&'static str] {
        match self {
            Self::VoteBeforeSync => &["votes", "leaders", "lives"],
            Self::AppendBeforeSync | Self::AppendNeverTaken | Self::CommitTooFar => {
                &["committed", "proposals", "images", "lives"]
            }
            Self::NoFolderSync => &["committed", "proposals", "votes", "leaders", "lives"],
            Self::VoteForged => &["leaders"],
            Self::SnapshotSkips | Self::AppliedTwice => &["images", "lives", "I11 convergence"],
            Self::EntryAltered => &["log matching"],
            Self::IncarnationReused => &["proposals", "lives", "I11 convergence"],
            Self::FoundedTwice => &["founding"],
            Self::NeverHealed => &["I11 convergence"],
        }
    }
}

/// Tampers with an incoming Raft RPC. May return a forged response, in which case the node never sees the RPC.
pub fn on_call(
    sabotage: Option<RaftSabotage>,
    rng: &mut Rng,
    call: &mut CallInTransit,
) -> Option<RaftCallResult> {
    use RaftSabotage;
    let sabotage = sabotage.filter(|s| {
        matches!(s, RaftSabotage::CommitTooFar | RaftSabotage::EntryAltered | RaftSabotage::AppendNeverTaken)
    })?;
    if call.kind != APPEND {
        return None;
    }
    let mut rpc: AppendEntriesRequest<_> = wire::decode(APPEND, &call.body).ok()?;
    let last = rpc.entries.last()?.log_id;
    match sabotage {
        RaftSabotage::CommitTooFar => rpc.leader_commit = Some(last),
        RaftSabotage::AppendNeverTaken if rng.chance(50) => {
            let answer = AppendEntriesResponse::Success;
            return Some(Ok(wire::encode_answer::<AppendEntriesRequest<_>>(APPEND, &answer)));
        }
        RaftSabotage::EntryAltered if rng.chance(20) => {
            for entry in &mut rpc.entries {
                if let EntryPayload::Normal(Payload::Entry { body, .. }) = &mut entry.payload {
                    let other = Command::ReserveProducerIds { node: NodeId(1), count: 1 };
                    *body = Entry { commands: vec![other] }.encode().into();
                }
            }
        }
        _ => return None,
    }
    call.body = wire::encode(APPEND, &rpc);
    None
}

/// Tampers with a Raft RPC response before the requesting node receives it.
pub fn on_reply(sabotage: Option<RaftSabotage>, reply: &mut ReplyInTransit) {
    let (Some(RaftSabotage::VoteForged), VOTE, Ok(bytes)) = (sabotage, reply.call.kind, &reply.answer) else {
        return;
    };
    let asked = wire::decode::<VoteRequest<_>>(VOTE, &reply.call.body);
    let answer = wire::decode_answer::<VoteRequest<_>>(VOTE, bytes);
    if let (Ok(asked), Ok(mut answer)) = (asked, answer) {
        answer.vote_granted = true;
        answer.vote = asked.vote;
        reply.answer = Ok(wire::encode_answer::<VoteRequest<_>>(VOTE, &answer));
    }
}
