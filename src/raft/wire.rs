//! The bodies of the calls between nodes of the Raft group.
//!
//! This code does no I/O. The types are wire formats, so a new field needs a new schema number. The module is public so
//! that the simulator's checkers can inspect the messages.
//!
//! Bodies are encoded with postcard, in an envelope with a checksum. The choice of encoding hardly affects speed,
//! because an append consists mostly of opaque entry bytes.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use highwater_shards::ids::NodeId;
pub use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::types::{LogId, Payload, TypeConfig, Vote};
use highwater_metadata::envelope::{self, EnvelopeError, Schema};

/// Call kind of AppendEntries, from a leader to a follower.
#[cfg_attr(not(internals), doc(hidden))]
pub const APPEND: u16 = 0x0101;
/// Call kind of a candidate's vote request.
#[cfg_attr(not(internals), doc(hidden))]
pub const VOTE: u16 = 0x0102;
/// Call kind of a pre-vote request, which a node sends before it increases its term.
#[cfg_attr(not(internals), doc(hidden))]
pub const PRE_VOTE: u16 = 0x0103;
/// The RPC type code for sending a snapshot [`Chunk`] from the leader to a member.
#[cfg_attr(not(internals), doc(hidden))]
pub const SNAPSHOT_CHUNK: u16 = 0x0104;
/// Call kind of a leadership transfer to another voter.
#[cfg_attr(not(internals), doc(hidden))]
pub const TRANSFER_LEADER: u16 = 0x0105;
/// RPC type of the leader's notice "your data directory is an older copy: it lacks entries that you acknowledged".
pub const OLDER_COPY: u16 = 0x0106;
/// Call kind of the question for a [`MemberPosition`], which a member asks when it has started.
pub(super) const POSITION: u16 = 0x0107;
/// Call kind of a proposal forwarded to the leader.
#[cfg_attr(not(internals), doc(hidden))]
pub const PROPOSE: u16 = 0x0301;

/// This bit marks an answer: the kind of an answer is the kind of its call, with this bit set.
const ANSWER: u16 = 0x0080;

/// The body of a call. Each implementation also defines the call's name and the type of its answer.
pub trait Body: Serialize + DeserializeOwned {
    /// The name of the call in error messages.
    const NAME: &'static str;
    /// The body of the answer to the call.
    type Answer: Serialize + DeserializeOwned;
}

impl Body for AppendEntriesRequest<TypeConfig> {
    const NAME: &'static str = "append";
    type Answer = AppendEntriesResponse<TypeConfig>;
}

impl Body for VoteRequest<TypeConfig> {
    const NAME: &'static str = "vote";
    type Answer = VoteResponse<TypeConfig>;
}

impl Body for TransferLeaderRequest<TypeConfig> {
    const NAME: &'static str = "leader transfer";
    type Answer = TransferLeaderResponse<TypeConfig>;
}

impl Body for Chunk {
    const NAME: &'static str = "snapshot chunk";
    type Answer = ChunkAnswer;
}

/// Tells a member that its data directory is outdated: entries that it once acknowledged are missing. The leader sends
/// this notice. Nodes of release 0.1.1 refuse it.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct OlderCopy {
    /// The caller's Raft vote, which names its term and shows that it was elected leader.
    pub vote: Vote,
    /// The last entry that the member acknowledged.
    pub acknowledged: LogId,
}

impl Body for OlderCopy {
    const NAME: &'static str = "older copy";
    type Answer = ();
}

/// Asks a member for its [`MemberPosition`]. Nodes up to release 0.1.3 refuse it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct PositionRequest;

impl Body for PositionRequest {
    const NAME: &'static str = "position";
    type Answer = MemberPosition;
}

/// How far a member has come, and what it knows of the others.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct MemberPosition {
    pub vote: Vote,
    pub last_log: Option<LogId>,
    /// On a leader, how long ago it sent the newest message that a majority has acknowledged.
    pub quorum_age: Option<Duration>,
    /// The nodes that are neither fenced nor stopping. `None` until the member has applied its own registration, before
    /// which its metadata may be of any age.
    pub active: Option<BTreeSet<NodeId>>,
    /// The voters that the member has just stopped waiting for, or whose disks an operator has declared lost.
    pub given_up: BTreeSet<NodeId>,
}

impl MemberPosition {
    pub fn new(vote: Vote, last_log: Option<LogId>) -> Self {
        Self { vote, last_log, quorum_age: None, active: None, given_up: BTreeSet::new() }
    }
}

impl Body for Propose {
    const NAME: &'static str = "proposal";
    type Answer = ProposeAnswer;
}

/// A part of a snapshot that is being sent.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Chunk {
    /// The sender's Raft vote, which names its term and shows that it was elected leader.
    pub vote: Vote,
    /// Id of the snapshot transfer. The sender derives it from the snapshot's checksum and length.
    pub transfer: u64,
    /// Size of the whole snapshot in bytes.
    pub len: u64,
    /// CRC-32C of the whole snapshot.
    pub crc: u32,
    /// Position of this chunk in the snapshot, in bytes.
    pub offset: u64,
    /// The part of the snapshot that begins at `offset`.
    pub bytes: Bytes,
}

/// The receiver's answer to a [`Chunk`].
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum ChunkAnswer {
    /// The receiver wants another chunk. The field is the offset at which that chunk must begin.
    Next(u64),
    /// The snapshot is complete, and was installed or not needed. The field is the receiver's vote.
    Done(Vote),
    /// The receiver rejects the snapshot chunk because the sender's leadership is stale, for example from an earlier
    /// term. The field is the receiver's Raft vote.
    HigherVote(Vote),
    /// The receiver is busy with another snapshot.
    Busy,
    /// The chunk or the snapshot is damaged or cannot be stored. The field gives the reason.
    Failed(String),
    /// The receiver is still storing a chunk of this transfer or installing the snapshot. The sender should retry.
    Working,
}

/// A proposal that a node sends to the leader. The payload must have a [`super::types::Tag`], the unique id that keeps
/// a retried proposal from being applied twice.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Propose(pub Payload);

/// The receiver's answer to a [`Propose`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ProposeAnswer {
    /// The proposal is in the log, and the leader has applied it.
    Applied,
    /// The receiver is not the leader, so this call did not add the proposal to the log. The field names the leader
    /// that the receiver knows.
    NotLeader(Option<NodeId>),
    /// This call did not add the proposal to the log. The field gives the reason. The caller may try again later.
    NotTaken(String),
    /// It is unknown whether the proposal is in the log.
    Unknown,
}

fn schema<B: Body>(kind: u16) -> Schema {
    Schema { name: B::NAME, kind, schema: 1 }
}

/// Encodes the body of a call of this `kind`, in an envelope with a checksum.
pub fn encode<B: Body>(kind: u16, body: &B) -> Bytes {
    envelope::seal(schema::<B>(kind), body).into()
}

/// Decodes the body of a call of this `kind`. Fails if the body is damaged, or has another kind or schema.
pub fn decode<B: Body>(kind: u16, bytes: &[u8]) -> Result<B, EnvelopeError> {
    envelope::open(schema::<B>(kind), bytes)
}

/// Encodes the answer to a call; `kind` is the kind of the call.
pub fn encode_answer<B: Body>(kind: u16, answer: &B::Answer) -> Bytes {
    envelope::seal(schema::<B>(kind | ANSWER), answer).into()
}

/// Decodes the answer to a call of this `kind`. Fails if the answer is damaged, or has another kind or schema.
pub fn decode_answer<B: Body>(kind: u16, bytes: &[u8]) -> Result<B::Answer, EnvelopeError> {
    envelope::open(schema::<B>(kind | ANSWER), bytes)
}

#[cfg(test)]
mod tests {
    use super::super::types::{EntryPayload, LogEntry};
    use super::*;

    #[track_caller]
    fn is<T: Serialize + DeserializeOwned>(value: T, bytes: &[u8]) {
        assert_eq!(postcard::to_stdvec(&value).unwrap(), bytes);
        assert_eq!(postcard::to_stdvec(&postcard::from_bytes::<T>(bytes).unwrap()).unwrap(), bytes);
    }

    /// Released nodes send and expect these bytes, whichever version of openraft defines the types.
    #[test]
    fn the_messages_of_openraft_keep_their_bytes() {
        type Appended = AppendEntriesResponse<TypeConfig>;
        let (vote, id) = (Vote::new_committed(7, 2), LogId::new_term_index(6, 9));
        let entries = vec![LogEntry { log_id: id, payload: EntryPayload::Blank }];
        is(
            AppendEntriesRequest::<TypeConfig> { vote, prev_log_id: None, entries, leader_commit: Some(id) },
            &[7, 1, 2, 1, 0, 1, 6, 9, 0, 1, 6, 9],
        );
        is(Appended::Success, &[0]);
        is(Appended::Conflict, &[2]);
        is(Appended::HigherVote(vote), &[3, 7, 1, 2, 1]);
        is(
            VoteRequest::<TypeConfig> {
                vote: Vote::new(8, 3),
                last_log_id: Some(id),
                leadership_transfer: true,
            },
            &[8, 1, 3, 0, 1, 6, 9, 1],
        );
        is(VoteResponse::<TypeConfig>::new(vote, Some(id), false), &[7, 1, 2, 1, 0, 1, 6, 9]);
        is(TransferLeaderRequest::<TypeConfig>::new(vote, 3, Some(id)), &[7, 1, 2, 1, 3, 1, 6, 9]);
        is::<TransferLeaderResponse<TypeConfig>>(Ok(()), &[0]);
    }
}
