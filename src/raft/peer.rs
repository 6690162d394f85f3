//! Sends openraft's messages to other nodes, over the network.
//!
//! This code runs on the control core. openraft does not validate responses, so this module turns any response that
//! violates the protocol into an error.

use std::future::Future;
use std::rc::Rc;
use std::time::Duration;

use futures_util::stream::{self, FuturesUnordered, Stream, StreamExt as _};
use highwater_base::task::spawn_local;
use highwater_shards::ids::NodeId;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::raft::{AppendError, AppendResult};
use tokio::time::Instant;

use super::cold_start::VoteGate;
use super::contact::Contacts;
use super::host::{Workers, blocking};
use super::metrics::RaftCounters;
use super::older_copy::MemberAcks;
use super::snapshot::SnapshotFile;
use super::stop::{STOPPING, StopFlag};
use super::types::{DiskId, Member, TypeConfig, Vote, node_id};
use super::wire::{
    self, AppendEntriesRequest, AppendEntriesResponse, Body, Chunk, ChunkAnswer, OlderCopy, VoteRequest,
    VoteResponse,
};
use crate::network::AnyNetwork;
use highwater_control::membership::VACANT;
use highwater_net::{CallError, Class};

/// Maximum number of appends in flight to one node.
const APPENDS_IN_FLIGHT: usize = 4;
/// Timeout of an append request. The follower responds once the entries are durable.
const APPEND_TIMEOUT: Duration = Duration::from_secs(1);
/// An answer to a heartbeat is awaited for so many intervals, which bounds the heartbeats in flight to one node.
const HEARTBEATS_IN_FLIGHT: u32 = 64;
/// A vote may need a new connection to a node whose distance is not known yet. openraft takes a late answer for as long
/// as its election lasts.
const VOTE_TIMEOUT_MIN: Duration = Duration::from_secs(3);
/// Timeout after which a snapshot chunk is resent. It is short, because the receiver gets no log entries while the
/// transfer is stalled.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(5);
/// After this many failed attempts to send a chunk, the whole snapshot
/// transfer starts anew. The attempts are [`CHUNK_PAUSE`] apart.
const CHUNK_TRIES: u32 = 10;
/// Maximum number of times a snapshot chunk is resent while the receiver is still processing it. The pauses total two
/// minutes, because installing a snapshot may take that long.
const CHUNK_BUSY_RETRIES: u32 = 600;
const CHUNK_PAUSE: Duration = Duration::from_millis(200);

pub(super) type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

/// Creates the clients for calls to other nodes.
pub(super) struct RaftClientFactory {
    pub net: AnyNetwork,
    pub counters: RaftCounters,
    pub workers: Rc<dyn Workers>,
    pub acknowledged: Rc<MemberAcks>,
    pub stop: Rc<StopFlag>,
    pub gate: Rc<VoteGate>,
    pub contacts: Rc<Contacts>,
}

/// A client for calls to one node.
#[derive(Clone)]
pub(super) struct RaftClient {
    net: AnyNetwork,
    counters: RaftCounters,
    workers: Rc<dyn Workers>,
    /// The node to call, or `None` if its openraft id is not a valid node id.
    to: Option<NodeId>,
    disk: DiskId,
    class: Class,
    acknowledged: Rc<MemberAcks>,
    stop: Rc<StopFlag>,
    gate: Rc<VoteGate>,
    contacts: Rc<Contacts>,
}

impl RaftClientFactory {
    pub fn peer(&self, to: u64, member: &Member, class: Class) -> RaftClient {
        // The disk that fills a vacancy may answer before the membership names it, so an earlier one has the same key.
        if let Some(node) = node_id(to).filter(|_| member.disk == VACANT) {
            self.acknowledged.forget((node, VACANT));
        }
        if let Some(node) = node_id(to).filter(|_| class == Class::Urgent) {
            self.contacts.forget(node);
        }
        let (net, counters, workers) = (self.net.clone(), self.counters.clone(), Rc::clone(&self.workers));
        let (acknowledged, stop) = (Rc::clone(&self.acknowledged), Rc::clone(&self.stop));
        let gate = Rc::clone(&self.gate);
        RaftClient {
            net,
            counters,
            workers,
            to: node_id(to),
            disk: member.disk,
            class,
            acknowledged,
            stop,
            gate,
            contacts: Rc::clone(&self.contacts),
        }
    }
}

fn protocol_error(what: &str) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::from_string(what))
}

impl RaftClient {
    pub async fn ask<B: Body>(
        &self,
        class: Class,
        kind: u16,
        body: &B,
        deadline: Duration,
    ) -> RpcResult<B::Answer> {
        let Some(to) = self.to else { return Err(protocol_error("a member has an invalid node id")) };
        let answer =
            self.stop.or(self.net.request(to, class, kind, wire::encode(kind, body), deadline)).await;
        let answer = answer.ok_or_else(|| RPCError::Unreachable(Unreachable::from_string(STOPPING)))?;
        let bytes = answer.map_err(|error| match &error {
            CallError::Unreachable(..) | CallError::Rejected { .. } => {
                RPCError::Unreachable(Unreachable::new(&error))
            }
            _ => RPCError::Network(NetworkError::new(&error)),
        })?;
        wire::decode_answer::<B>(kind, &bytes).map_err(|error| RPCError::Network(NetworkError::new(&error)))
    }

    /// A candidate counts its own vote, so it asks for others only if it could vote for its own log.
    pub async fn ask_for_vote(
        &self,
        kind: u16,
        rpc: &VoteRequest,
        deadline: Duration,
    ) -> RpcResult<VoteResponse> {
        let admitted = self.stop.or(self.gate.admit_vote(None, rpc.last_log_id)).await;
        let admitted = admitted.unwrap_or_else(|| Err(STOPPING.into()));
        admitted.map_err(|why| RPCError::Unreachable(Unreachable::from_string(why)))?;
        self.ask(Class::Urgent, kind, rpc, deadline.max(VOTE_TIMEOUT_MIN)).await
    }

    /// Pipelines appends. Returns their responses in order, up to the first failure.
    pub fn stream_appends(
        self,
        input: impl Stream<Item = AppendEntriesRequest> + Unpin,
        heartbeat: Duration,
    ) -> impl Stream<Item = RpcResult<AppendResult<TypeConfig>>> {
        let answers = input.map(move |rpc| {
            let peer = self.clone();
            async move { peer.append(rpc, heartbeat).await }
        });
        let answers = answers.buffered(APPENDS_IN_FLIGHT);
        stream::unfold(Some((answers, None)), async |state| {
            let (mut answers, taken) = state?;
            let answer = match answers.next().await? {
                // This append overtook the one before it, so the conflict
                // says nothing about the follower's current log.
                Ok(Err(AppendError::Conflict { log_id, .. })) if taken >= Some(log_id) => {
                    Err(protocol_error(
                        "the follower lost entries that it had accepted, or appends arrived out of order",
                    ))
                }
                answer => answer,
            };
            let goes_on = match &answer {
                Ok(Ok(last)) => Some((answers, taken.max(*last))),
                _ => None,
            };
            Some((answer, goes_on))
        })
    }

    /// `heartbeat` is the interval between two heartbeats.
    pub async fn append(
        &self,
        rpc: AppendEntriesRequest,
        heartbeat: Duration,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        match self.class {
            Class::Urgent => self.heartbeat(rpc, heartbeat).await,
            _ => self.append_once(&rpc, APPEND_TIMEOUT).await,
        }
    }

    /// Repeats a heartbeat in each `interval` until one is answered, because openraft sends none while one is in flight.
    /// It takes that answer as of the first heartbeat, and has no use for one after the lease.
    async fn heartbeat(
        &self,
        rpc: AppendEntriesRequest,
        interval: Duration,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        let (rpc, until) = (Rc::new(rpc), Instant::now() + self.contacts.lease);
        let mut answers = FuturesUnordered::new();
        while Instant::now() < until {
            let (peer, rpc, sent) = (self.clone(), Rc::clone(&rpc), Instant::now());
            answers.push(spawn_local(async move {
                let answer = peer.append_once(&rpc, interval * HEARTBEATS_IN_FLIGHT).await;
                if let (Ok(Ok(_) | Err(AppendError::Conflict { .. })), Some(to)) = (&answer, peer.to) {
                    peer.contacts.on_answer(to, rpc.vote, sent);
                }
                answer
            }));
            if let Ok(Some(answer)) = tokio::time::timeout(interval, answers.next()).await {
                return answer.unwrap_or_else(|_| Err(protocol_error(STOPPING)));
            }
        }
        Err(protocol_error("the member does not answer a heartbeat in time"))
    }

    async fn append_once(
        &self,
        rpc: &AppendEntriesRequest,
        deadline: Duration,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        if !self.contacts.admit(rpc.vote) {
            let why = "this leader pauses, because no majority answers";
            return Err(RPCError::Unreachable(Unreachable::from_string(why)));
        }
        let (vote, before, last) = (rpc.vote, rpc.prev_log_id, rpc.last_log_id());
        // Looks only at acknowledgements from before this call. Appends can overtake each other, so a later
        // acknowledgement may be for entries that the node did not have yet when it handled this append.
        let member = self.to.map(|to| (to, self.disk));
        let stored =
            member.zip(before).and_then(|(member, before)| self.acknowledged.covering(member, vote, before));
        let answer = self.ask(self.class, wire::APPEND, rpc, deadline).await?;
        if let (AppendEntriesResponse::Success, Some(member), Some(last)) = (&answer, member, last) {
            self.acknowledged.note(member, vote, last);
        }
        match (answer, before, stored) {
            (AppendEntriesResponse::Success, ..) => Ok(Ok(last.map(Into::into))),
            (AppendEntriesResponse::HigherVote(vote), ..) => Ok(Err(AppendError::HigherVote(vote.into()))),
            (AppendEntriesResponse::Conflict, None, _) => Err(protocol_error(
                "the follower reports a conflict for an append that begins at the start of the log",
            )),
            (AppendEntriesResponse::Conflict, _, Some(acknowledged)) => {
                self.send_older_copy_notice(OlderCopy { vote, acknowledged });
                // openraft waits between its attempts to reach an unreachable node,
                // up to one second. So the error says that the member is unreachable.
                let why = "the member lacks entries that it had acknowledged";
                Err(RPCError::Unreachable(Unreachable::from_string(why)))
            }
            (AppendEntriesResponse::Conflict, Some(before), None) => {
                Ok(Err(AppendError::Conflict { log_id: before.into(), hint: None }))
            }
            (AppendEntriesResponse::PartialSuccess(_), ..) => {
                Err(protocol_error("the follower accepted only a part of an append"))
            }
        }
    }

    /// Tells the follower that its log has lost entries that it once acknowledged, and logs a warning. The follower may
    /// be running from a restored backup without knowing it.
    fn send_older_copy_notice(&self, notice: OlderCopy) {
        let Some(to) = self.to.filter(|to| self.acknowledged.is_notice_due((*to, self.disk))) else { return };
        highwater_base::warn!(
            "node {to} lacks entries of the metadata log that it had acknowledged, so its data directory is \
             an older copy: it gets no new entries. Run `highwater cluster replace {to}`, then start it again"
        );
        let peer = self.clone();
        spawn_local(async move {
            // An older release does not know this call, so an error is ignored: the warning above must suffice.
            let _ = peer.ask(Class::Urgent, wire::OLDER_COPY, &notice, APPEND_TIMEOUT).await;
        });
    }

    /// Sends a whole snapshot and returns the receiver's vote. Finishes when the receiver has installed the snapshot,
    /// or has refused it because its own vote is higher than `vote`.
    async fn send(&self, vote: Vote, file: &SnapshotFile) -> Result<Vote, StreamingError<TypeConfig>> {
        let transfer = u64::from(file.crc) << 32 | (file.len & 0xffff_ffff);
        let (mut offset, mut tries, mut waits) = (0, 0, 0);
        loop {
            if !self.contacts.admit(vote) {
                tokio::time::sleep(CHUNK_PAUSE).await;
                continue;
            }
            let read = file.clone();
            let bytes = blocking(&self.workers, move || read.chunk(offset)).await;
            let bytes = bytes.map_err(|error| NetworkError::new(&error))?;
            let end = offset + bytes.len() as u64;
            let chunk = Chunk { vote, transfer, len: file.len, crc: file.crc, offset, bytes };
            let failed = match self.ask(Class::Bulk, wire::SNAPSHOT_CHUNK, &chunk, CHUNK_TIMEOUT).await {
                Ok(ChunkAnswer::Next(next)) if next <= file.len && next < end + 1 && next != offset => {
                    (offset, tries, waits) = (next, if next == end { 0 } else { tries + 1 }, 0);
                    if tries < CHUNK_TRIES {
                        continue;
                    }
                    protocol_error("the receiver requests the same snapshot chunks again and again")
                }
                Ok(ChunkAnswer::Done(vote) | ChunkAnswer::HigherVote(vote)) => return Ok(vote),
                Ok(ChunkAnswer::Failed(why)) => return Err(NetworkError::from_string(why).into()),
                Ok(ChunkAnswer::Working) if waits < CHUNK_BUSY_RETRIES => {
                    (tries, waits) = (0, waits + 1);
                    tokio::time::sleep(CHUNK_PAUSE).await;
                    continue;
                }
                Ok(ChunkAnswer::Working) => protocol_error("the receiver does not finish a snapshot chunk"),
                Ok(ChunkAnswer::Busy) => protocol_error("the receiver is busy with another snapshot"),
                Ok(ChunkAnswer::Next(_)) => {
                    protocol_error("the receiver requests an invalid offset of the snapshot")
                }
                Err(error) => error,
            };
            tries += 1;
            if tries >= CHUNK_TRIES {
                return Err(failed.into());
            }
            tokio::time::sleep(CHUNK_PAUSE).await;
        }
    }

    /// Sends a snapshot like [`Self::send`], unless `cancel` ends first.
    pub async fn send_snapshot(
        &self,
        vote: Vote,
        file: &SnapshotFile,
        cancel: impl Future<Output = ReplicationClosed>,
    ) -> Result<Vote, StreamingError<TypeConfig>> {
        let vote = tokio::select! {
            biased;
            closed = cancel => return Err(closed.into()),
            sent = self.send(vote, file) => sent?,
        };
        self.counters.count(|stats| stats.snapshots_sent += 1);
        Ok(vote)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::collections::VecDeque;

    use bytes::Bytes;
    use highwater_net::Network;

    use super::super::host::ThreadWorkers;
    use super::super::types::{EntryPayload, LogEntry, LogId};
    use super::*;

    /// A mock network that returns scripted responses in order.
    #[derive(Clone)]
    struct Answers(Rc<RefCell<VecDeque<AppendEntriesResponse>>>);

    impl Network for Answers {
        async fn call(
            &self,
            _to: NodeId,
            _class: Class,
            kind: u16,
            _body: Bytes,
            _deadline: Duration,
        ) -> Result<Bytes, CallError> {
            let answer = self.0.borrow_mut().pop_front().expect("no more is asked");
            // Lets the next append be sent before this one is answered.
            tokio::task::yield_now().await;
            Ok(wire::encode_answer::<AppendEntriesRequest>(kind, &answer))
        }
    }

    fn append(index: u64) -> AppendEntriesRequest {
        let id = |index| LogId::new_term_index(3, index);
        AppendEntriesRequest {
            vote: Vote::new_committed(3, 1),
            prev_log_id: Some(id(index - 1)),
            entries: vec![LogEntry { log_id: id(index), payload: EntryPayload::Blank }],
            leader_commit: None,
        }
    }

    #[test]
    fn an_append_that_overtook_another_does_not_take_back_what_was_taken() {
        use AppendEntriesResponse::{Conflict, Success};
        let answers = Answers(Rc::new(RefCell::new([Success, Conflict].into())));
        let peers = RaftClientFactory {
            net: Rc::new(answers),
            counters: RaftCounters::default(),
            workers: Rc::new(ThreadWorkers),
            acknowledged: Rc::default(),
            stop: Rc::default(),
            gate: Rc::new(VoteGate::closed(Duration::ZERO)),
            contacts: Rc::new(Contacts::new(&crate::RaftConfig::new(NodeId(1), Default::default()))),
        };
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let peer = peers.peer(2, &Member::default(), Class::Append);
            let input = stream::iter([append(8), append(9)]);
            let answers = peer.stream_appends(input, APPEND_TIMEOUT);
            let answers: Vec<_> = answers.collect().await;
            assert!(matches!(answers[0], Ok(Ok(Some(id))) if id.index == 8), "{:?}", answers[0]);
            assert!(answers[1].is_err() && answers.len() == 2, "{answers:?}");
            let answers = Answers(Rc::new(RefCell::new([Conflict].into())));
            let peers = RaftClientFactory { net: Rc::new(answers), acknowledged: Rc::default(), ..peers };
            let peer = peers.peer(2, &Member::default(), Class::Append);
            let answers = peer.stream_appends(stream::iter([append(9)]), APPEND_TIMEOUT);
            let answers: Vec<_> = answers.collect().await;
            assert!(
                matches!(answers[..], [Ok(Err(AppendError::Conflict { log_id, .. }))] if log_id.index == 8)
            );
        });
    }
}
