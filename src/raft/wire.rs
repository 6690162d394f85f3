//! The bodies of the calls between nodes of the Raft group.
//!
//! This code does no I/O. The types are wire formats, so a new field needs a new schema number. The module is public so
//! that the simulator's checkers can inspect the messages.
//!
//! Bodies are encoded with postcard, in an envelope with a checksum. The choice of encoding hardly affects speed,
//! because an append consists mostly of opaque entry bytes.

use std::borrow::Borrow;
use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use highwater_shards::ids::NodeId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::types::{LogEntry, LogId, Payload, TypeConfig, Vote};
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

/// Gives some messages the type parameter with which released programs name them. It is always [`TypeConfig`].
#[doc(hidden)]
pub trait MessageTypes {
    type Vote;
}

impl MessageTypes for TypeConfig {
    type Vote = Vote;
}

/// A leader's entries for a member. A request without entries is a heartbeat.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AppendEntriesRequest<C: MessageTypes = TypeConfig> {
    /// The sender's Raft vote, which names its term and shows that it was elected leader.
    pub vote: C::Vote,
    /// The entry before `entries`, which the member must have. It is `None` at the start of the log.
    pub prev_log_id: Option<LogId>,
    /// Consecutive entries.
    pub entries: Vec<LogEntry>,
    /// The last entry that the leader knows to be committed.
    pub leader_commit: Option<LogId>,
}

impl AppendEntriesRequest {
    /// Returns the entry up to which a member that accepts the request has the leader's log.
    pub(super) fn last_log_id(&self) -> Option<LogId> {
        self.entries.last().map(|entry| entry.log_id).or(self.prev_log_id)
    }
}

impl Body for AppendEntriesRequest {
    const NAME: &'static str = "append";
    type Answer = AppendEntriesResponse;
}

/// A member's answer to an [`AppendEntriesRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AppendEntriesResponse<C: MessageTypes = TypeConfig> {
    /// The entries are durable.
    Success,
    /// Only the entries up to this one were accepted. No node sends this answer.
    PartialSuccess(Option<LogId>),
    /// The member lacks the entry before the sent ones.
    Conflict,
    /// The sender's leadership is stale. The field is the member's vote.
    HigherVote(C::Vote),
}

impl AppendEntriesResponse {
    /// Whether the entries are durable.
    pub fn is_success(&self) -> bool {
        matches!(self, Self::Success)
    }

    /// Whether the member lacks the entry before the sent ones.
    pub fn is_conflict(&self) -> bool {
        matches!(self, Self::Conflict)
    }

    /// Returns the entry up to which the member has the leader's log, for a request with the entries after `before`
    /// and up to `last`. A conflict without `before` is one at the log's first entry.
    pub fn into_stream_result(
        self,
        before: Option<LogId>,
        last: Option<LogId>,
    ) -> Result<Option<LogId>, StreamAppendError> {
        match self {
            Self::Success => Ok(last),
            Self::PartialSuccess(accepted) => Ok(accepted),
            Self::Conflict => Err(StreamAppendError::Conflict(before.unwrap_or(LogId::new_term_index(0, 0)))),
            Self::HigherVote(vote) => Err(StreamAppendError::HigherVote(vote)),
        }
    }
}

/// Why a member has not accepted an [`AppendEntriesRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum StreamAppendError {
    /// The member lacks this entry.
    Conflict(LogId),
    /// The sender's leadership is stale. The field is the member's vote.
    HigherVote(Vote),
}

impl From<Result<Option<LogId>, StreamAppendError>> for AppendEntriesResponse {
    fn from(result: Result<Option<LogId>, StreamAppendError>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(StreamAppendError::Conflict(_)) => Self::Conflict,
            Err(StreamAppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

/// A candidate's request for a vote or a pre-vote.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VoteRequest<C: MessageTypes = TypeConfig> {
    /// The vote that the candidate asks for.
    pub vote: C::Vote,
    /// The last entry of the candidate's log.
    pub last_log_id: Option<LogId>,
    /// Whether the leader has asked for this election, so that its lease does not prevent it.
    #[serde(default)]
    pub leadership_transfer: bool,
}

impl VoteRequest {
    /// Returns a request that respects the leader's lease.
    pub fn new(vote: Vote, last_log_id: Option<LogId>) -> Self {
        Self { vote, last_log_id, leadership_transfer: false }
    }
}

impl Body for VoteRequest {
    const NAME: &'static str = "vote";
    type Answer = VoteResponse;
}

/// A voter's answer to a [`VoteRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VoteResponse<C: MessageTypes = TypeConfig> {
    /// The voter's vote after it has handled the request.
    pub vote: C::Vote,
    /// Whether the voter grants the request.
    pub vote_granted: bool,
    /// The last entry of the voter's log.
    pub last_log_id: Option<LogId>,
}

impl VoteResponse {
    /// Returns the answer of a voter that has this vote and this last entry.
    pub fn new(vote: impl Borrow<Vote>, last_log_id: Option<LogId>, vote_granted: bool) -> Self {
        Self { vote: *vote.borrow(), vote_granted, last_log_id }
    }

    /// Whether the voter's vote is the one that a candidate has asked for.
    pub fn is_granted_to(&self, candidate: &Vote) -> bool {
        self.vote == *candidate
    }
}

/// A leader's request that a voter starts an election at once.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TransferLeaderRequest<C: MessageTypes = TypeConfig> {
    from_leader: C::Vote,
    to_node_id: u64,
    last_log_id: Option<LogId>,
}

impl TransferLeaderRequest {
    /// Returns the request of the leader with the vote `from_leader`.
    pub fn new(from_leader: Vote, to_node_id: u64, last_log_id: Option<LogId>) -> Self {
        Self { from_leader, to_node_id, last_log_id }
    }

    /// Returns the leader's vote.
    pub fn from_leader(&self) -> &Vote {
        &self.from_leader
    }

    /// Returns the voter that is to lead.
    pub fn to_node_id(&self) -> &u64 {
        &self.to_node_id
    }

    /// Returns the entry that must be durable on that voter first.
    pub fn last_log_id(&self) -> Option<&LogId> {
        self.last_log_id.as_ref()
    }
}

impl Body for TransferLeaderRequest {
    const NAME: &'static str = "leader transfer";
    type Answer = TransferLeaderResponse;
}

/// A voter's answer to a [`TransferLeaderRequest`].
pub type TransferLeaderResponse<C = TypeConfig> = Result<(), TransferLeaderError<C>>;

/// Why a voter refuses a [`TransferLeaderRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TransferLeaderError<C: MessageTypes = TypeConfig> {
    /// The voter does not follow the sender.
    VoteChanged {
        /// The vote in the request.
        expected: C::Vote,
        /// The voter's vote.
        actual: Vote,
    },
    /// The voter lacks entries.
    LogNotFlushed {
        /// The entry in the request.
        expected: Option<LogId>,
        /// The voter's last durable entry.
        actual: Option<LogId>,
    },
}

impl std::error::Error for TransferLeaderError {}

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
    use super::*;

    /// `tests/released/raft.rs` has the bytes of the public messages.
    #[test]
    fn a_position_keeps_its_bytes() {
        let position = MemberPosition {
            quorum_age: Some(Duration::new(4, 5)),
            active: Some([NodeId(1)].into()),
            given_up: [NodeId(3)].into(),
            ..MemberPosition::new(Vote::new_committed(7, 2), Some(LogId::new_term_index(6, 9)))
        };
        assert_eq!(postcard::to_stdvec(&position).unwrap(), [7, 1, 2, 1, 1, 6, 9, 1, 4, 5, 1, 1, 1, 1, 3]);
    }
}
