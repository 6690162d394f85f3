//! Uses the Raft types as a program of any release can, and holds the bytes that all releases store and exchange.
//!
//! The releases took these types from openraft 0.10.0-alpha.37, so `names.py` does not list their fields and methods.

use std::collections::BTreeMap;

use bytes::Bytes;
use highwater::raft::types::{
    DiskId, EntryPayload, LogEntry, LogId, Member, Payload, SnapshotMeta, StoredMembership, Tag, TypeConfig,
    Vote,
};
use highwater::raft::wire::{
    self, AppendEntriesRequest, AppendEntriesResponse, Chunk, ChunkAnswer, OlderCopy, Propose, ProposeAnswer,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use highwater::shards::ids::NodeId;
use serde::Serialize;
use serde::de::DeserializeOwned;

const VOTE: &[u8] = &[7, 1, 2, 1];
const ID: &[u8] = &[6, 0xac, 2];
const SOME: &[u8] = &[1];

fn vote() -> Vote {
    Vote::new_committed(7, 2)
}

fn id() -> LogId {
    LogId::new_term_index(6, 300)
}

/// Decodes the bytes, and checks that they are encoded the same way again.
#[track_caller]
fn decoded<T: Serialize + DeserializeOwned>(parts: &[&[u8]]) -> T {
    let value: T = postcard::from_bytes(&parts.concat()).expect("the bytes are valid");
    assert_eq!(postcard::to_stdvec(&value).expect("the value can be encoded"), parts.concat());
    value
}

#[track_caller]
fn is<T: Serialize + DeserializeOwned>(value: T, parts: &[&[u8]]) {
    assert_eq!(postcard::to_stdvec(&value).expect("the value can be encoded"), parts.concat());
    decoded::<T>(parts);
}

#[test]
fn votes_and_log_ids_keep_their_bytes_and_methods() {
    is(vote(), &[VOTE]);
    is(Vote::new(8, 3), &[&[8, 1, 3, 0]]);
    is(id(), &[ID]);
    assert!(postcard::from_bytes::<Vote>(&[7, 0, 1]).is_err());
    let Vote { leader_id, committed } = vote();
    assert_eq!((leader_id.term, vote().leader_id().voted_for, committed), (7, 2, vote().is_committed()));
    assert_eq!((id().leader_id.term, **id().committed_leader_id(), id().index()), (6, 6, 300));
    assert_eq!(LogId::new(6u64.into(), 300), LogId { index: 300, ..id() });
    assert!(LogId::new_term_index(7, 0) > id() && vote() > Vote::new(7, 3));
    assert_eq!(format!("{} {}", vote(), id()), "<T7-N2:Q> 6.300");
}

#[test]
fn entries_keep_their_bytes() {
    let entry = |payload: EntryPayload<Payload, u64, Member>| LogEntry { log_id: id(), payload };
    let (tag, body) = (Tag { node: NodeId(3), incarnation: 4, sequence: 5 }, Bytes::from_static(b"x"));
    let change = |tag| EntryPayload::Normal(Payload::Entry { tag, body: body.clone() });
    is(entry(EntryPayload::Blank), &[ID, &[0]]);
    is(entry(change(Some(tag))), &[ID, &[1, 0, 1, 3, 4, 5, 1, b'x']]);
    is(entry(change(None)), &[ID, &[1, 0, 0, 1, b'x']]);
    is(entry(EntryPayload::Normal(Payload::Probe(body.clone()))), &[ID, &[1, 1, 1, b'x']]);
    let founders = BTreeMap::from([(1, Member { disk: DiskId(9), cluster_addr: "a".into() })]);
    is(entry(EntryPayload::Membership(founders.into())), &[ID, &[2, 1, 1, 1, 1, 1, 9, 1, b'a']]);
    assert_eq!(
        (change(None).type_str(), &*entry(EntryPayload::Blank).to_string()),
        ("Normal", "6.300:blank")
    );
}

#[test]
fn memberships_keep_their_bytes_and_methods() {
    let joint: &[u8] = &[2, 1, 1, 2, 1, 2, 3, 1, 7, 1, b'a', 2, 8, 1, b'b', 3, 9, 1, b'c'];
    let stored: StoredMembership = decoded(&[SOME, ID, joint]);
    assert_eq!(stored, StoredMembership::new(*stored.log_id(), stored.membership().clone()));
    assert_eq!(*stored.get_joint_config(), [[1].into(), [1, 2].into()]);
    assert!(stored.voter_ids().eq([1, 2]) && stored.membership().learner_ids().eq([3]));
    assert_eq!((stored.nodes().count(), stored.get_node(&2).unwrap().disk), (3, DiskId(8)));
    is(SnapshotMeta { last_log_id: Some(id()), last_membership: stored }, &[SOME, ID, SOME, ID, joint, &[0]]);
    is(SnapshotMeta::default(), &[&[0; 5]]);
}

#[test]
fn appends_keep_their_bytes() {
    type Answer = AppendEntriesResponse<TypeConfig>;
    let entries = vec![LogEntry { log_id: id(), payload: EntryPayload::Blank }];
    let rpc = AppendEntriesRequest::<TypeConfig> {
        vote: vote(),
        prev_log_id: None,
        entries,
        leader_commit: Some(id()),
    };
    let sealed = wire::encode(wire::APPEND, &rpc);
    assert_eq!(wire::decode::<AppendEntriesRequest<_>>(wire::APPEND, &sealed).unwrap().vote, vote());
    is(rpc, &[VOTE, &[0, 1], ID, &[0], SOME, ID]);
    is(Answer::Success, &[&[0]]);
    is(Answer::PartialSuccess(Some(id())), &[&[1], SOME, ID]);
    is(Answer::Conflict, &[&[2]]);
    is(Answer::HigherVote(vote()), &[&[3], VOTE]);
    assert!(Answer::Success.is_success() && Answer::Conflict.is_conflict());
}

#[test]
fn elections_keep_their_bytes() {
    type Transferred = TransferLeaderResponse<TypeConfig>;
    let rpc = VoteRequest::<TypeConfig>::new(vote(), Some(id()));
    is(VoteRequest { leadership_transfer: true, ..rpc.clone() }, &[VOTE, SOME, ID, &[1]]);
    is(rpc, &[VOTE, SOME, ID, &[0]]);
    is(
        VoteResponse::<TypeConfig> { vote: vote(), vote_granted: false, last_log_id: Some(id()) },
        &[VOTE, &[0], SOME, ID],
    );
    assert!(VoteResponse::<TypeConfig>::new(&vote(), None, true).is_granted_to(&vote()));
    let rpc = TransferLeaderRequest::<TypeConfig>::new(vote(), 3, Some(id()));
    assert_eq!((rpc.from_leader(), rpc.to_node_id(), rpc.last_log_id()), (&vote(), &3, Some(&id())));
    is(rpc, &[VOTE, &[3], SOME, ID]);
    is::<Transferred>(Ok(()), &[&[0]]);
    let refusal = |parts: &[&[u8]]| format!("{:?}", decoded::<Transferred>(parts).unwrap_err());
    let (expected, actual) = (vote(), Vote::new(8, 3));
    assert_eq!(
        refusal(&[&[1, 0], VOTE, &[8, 1, 3, 0]]),
        format!("VoteChanged {{ expected: {expected:?}, actual: {actual:?} }}")
    );
    assert_eq!(
        refusal(&[&[1, 1], SOME, ID, &[0]]),
        format!("LogNotFlushed {{ expected: Some({:?}), actual: None }}", id())
    );
}

#[test]
fn snapshots_notices_and_proposals_keep_their_bytes() {
    let bytes = Bytes::from_static(b"x");
    is(Propose(Payload::Probe(bytes.clone())), &[&[1, 1, b'x']]);
    is(ProposeAnswer::Applied, &[&[0]]);
    is(ProposeAnswer::NotLeader(Some(NodeId(3))), &[&[1, 1, 3]]);
    is(ProposeAnswer::NotTaken("x".into()), &[&[2, 1, b'x']]);
    is(ProposeAnswer::Unknown, &[&[3]]);
    is(
        Chunk { vote: vote(), transfer: 3, len: 4, crc: 5, offset: 6, bytes },
        &[VOTE, &[3, 4, 5, 6, 1, b'x']],
    );
    is(ChunkAnswer::Next(9), &[&[0, 9]]);
    is(ChunkAnswer::Done(vote()), &[&[1], VOTE]);
    is(ChunkAnswer::HigherVote(vote()), &[&[2], VOTE]);
    is(ChunkAnswer::Busy, &[&[3]]);
    is(ChunkAnswer::Failed("x".into()), &[&[4, 1, b'x']]);
    is(ChunkAnswer::Working, &[&[5]]);
    is(OlderCopy { vote: vote(), acknowledged: id() }, &[VOTE, ID]);
}

#[test]
fn results_and_signatures_keep_their_methods() {
    type Answer = AppendEntriesResponse<TypeConfig>;
    let result = |answer: Answer| answer.into_stream_result(Some(id()), None);
    assert_eq!(
        (result(Answer::Success), result(Answer::PartialSuccess(Some(id())))),
        (Ok(None), Ok(Some(id())))
    );
    for (answer, text) in
        [(Answer::Conflict, "Conflict(6.300)"), (Answer::HigherVote(vote()), "HigherVote(<T7-N2:Q>)")]
    {
        assert_eq!(result(answer.clone()).unwrap_err().to_string(), text);
        assert_eq!(Answer::from(result(answer.clone())), answer);
    }
    is(result(Answer::Conflict).unwrap_err(), &[&[0], ID]);
    let meta: SnapshotMeta = decoded(&[SOME, ID, SOME, &[1, 2, 0, 0, 0]]);
    assert_eq!((meta.last_log_id(), meta.signature().last_log_id), (Some(&id()), Some(id())));
    assert_eq!(meta.signature().last_membership_log_id, Some(Box::new(LogId::new_term_index(1, 2))));
    is(meta.signature(), &[SOME, ID, SOME, &[1, 2, 0]]);
}

#[test]
fn ids_and_entries_keep_their_operators() {
    let (candidate, mut written) = (vote().leader_id, id().leader_id);
    assert!(candidate > written);
    *written += 1;
    assert_eq!([candidate < written, written > candidate], [true; 2]);
    assert_eq!([candidate == written, written == candidate], [false; 2]);
    let entry = LogEntry { log_id: id(), payload: EntryPayload::Blank };
    assert_eq!(entry.as_ref().log_id, id());
    let text = EntryPayload::<u8, u64, Member>::Normal(1);
    assert_eq!((text.type_str(), &*text.to_string()), ("Normal", "normal:1"));
}

#[test]
fn memberships_and_messages_keep_their_text() {
    let meta: SnapshotMeta = decoded(&[&[0], SOME, ID, &[1, 1, 1, 2, 1, 0, 0, 2, 0, 0, 0]]);
    let members = format!("{{voters:[{{1:{0:?}}}], learners:[2:{0:?}]}}", Member::default());
    assert_eq!(meta.to_string(), format!("{{last_log:None, last_membership: {{log_id:6.300, {members}}}}}"));
    let blank = |index| LogEntry { log_id: LogId::new_term_index(1, index), payload: EntryPayload::Blank };
    let entries = (0..6).map(blank).collect();
    let append =
        AppendEntriesRequest::<TypeConfig> { vote: vote(), prev_log_id: None, entries, leader_commit: None };
    let refusal = decoded::<TransferLeaderResponse<TypeConfig>>(&[&[1, 1, 0, 0]]).unwrap_err();
    let texts = [
        append.to_string(),
        AppendEntriesResponse::<TypeConfig>::HigherVote(vote()).to_string(),
        VoteRequest::<TypeConfig>::new(vote(), Some(id())).to_string(),
        VoteResponse::<TypeConfig>::new(vote(), None, true).to_string(),
        TransferLeaderRequest::<TypeConfig>::new(vote(), 3, None).to_string(),
        Box::<dyn std::error::Error + Send + Sync>::from(refusal).to_string(),
    ];
    let released = [
        "vote=<T7-N2:Q>, prev_log_id=None, leader_commit=None, \
         entries=[1.0:blank,1.1:blank,1.2:blank,1.3:blank,..,1.5:blank]",
        "Higher vote, <T7-N2:Q>",
        "{vote:<T7-N2:Q>, last_log:6.300, leadership_transfer:false}",
        "{<T7-N2:Q>, last_log:None}",
        "(from_leader=<T7-N2:Q>, to=3, last_log_id=None)",
        "transfer leader rejected because log is not flushed; expected: None, actual: None",
    ];
    assert_eq!(texts, released);
}
