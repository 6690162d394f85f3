//! Answers the calls that other nodes make to the Raft group.
//!
//! This code runs on the control core. It refuses a message that names a sender other than the calling node. It also
//! refuses messages that violate the protocol, so that openraft never sees them. The caller need not be a known member,
//! because a node that lags may not know the current membership.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use highwater_base::task::spawn_local;
use highwater_shards::ids::NodeId;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::storage::Snapshot;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::RaftGroup;
use super::cold_start::VoteGate;
use super::contact::Contacts;
use super::diverged;
use super::heartbeat::HeartbeatGate;
use super::host::blocking;
use super::lease;
use super::log::LogReader;
use super::metrics::RaftCounters;
use super::snapshot::{IncomingSnapshot, SNAPSHOT_BYTES_MAX};
use super::state::RaftShared;
use super::stop::STOPPING;
use super::types::{Payload, TypeConfig, Vote, node_id, raft_id};
use super::wire::{
    self, AppendEntriesRequest, AppendEntriesResponse, Body, Chunk, ChunkAnswer, OlderCopy, PositionRequest,
    Propose, ProposeAnswer, TransferLeaderRequest, VoteRequest,
};
use highwater_net::Incoming;
use highwater_net::auth::PeerIdentity;

/// Maximum number of calls in progress. Further calls are refused, and their callers retry.
const CALLS_MAX: usize = 1024;
/// Number of consecutive AppendEntries conflicts that a follower answers without delay. Further conflict responses wait
/// for [`CONFLICT_PAUSE`], so that a faulty leader cannot retry in a tight loop. A correct leader finds the last common
/// entry before this limit, however long the log is.
const CONFLICTS_MAX: u32 = 100;
const CONFLICT_PAUSE: Duration = Duration::from_millis(50);
/// Maximum number of log entries by which a node may lag and still make proposals. A node further behind might catch up
/// through a snapshot, which would not tell it the proposal's outcome. By default, logs retain far more entries than
/// this.
const PROPOSER_LAG_MAX: u64 = 1000;

pub(super) struct RaftServer {
    pub group: RaftGroup,
    pub log: LogReader,
    pub shared: Rc<RaftShared>,
    pub counters: RaftCounters,
    pub gate: Rc<VoteGate>,
    pub contacts: Rc<Contacts>,
    pub calls: Cell<usize>,
    /// Number of appends in a row that conflicted with this node's log.
    pub conflicts: Cell<u32>,
    pub heartbeats: HeartbeatGate,
    pub heard: Rc<Cell<LeaderContact>>,
    /// The last sender that was accepted as the leader, and when.
    pub followed: Cell<Option<(PeerIdentity, Instant)>>,
    pub receiving: Mutex<SnapshotTransfers>,
    /// The sender and transfer id of the latest snapshot chunk. While that chunk is being processed, this tells a retry
    /// apart from a competing transfer.
    pub chunk_in_progress: Cell<Option<(NodeId, u64)>>,
}

/// Tracks incoming snapshots: the transfer in progress (at most one), and the last finished transfer.
#[derive(Default)]
pub(super) struct SnapshotTransfers {
    current: Option<(NodeId, u64, IncomingSnapshot)>,
    /// The last accepted snapshot, as `(sender, transfer id, sender's vote)`. It is kept so that the response can be
    /// repeated if it was lost.
    done: Option<(NodeId, u64, Vote)>,
}

impl SnapshotTransfers {
    /// Records a finished snapshot transfer, so that a resent last chunk does not install the snapshot twice.
    fn finish(&mut self, from: NodeId, transfer: u64, vote: Vote, mine: Vote) {
        // Different votes mean that openraft refused the snapshot. A refused transfer is not recorded, because the
        // sender may be re-elected and send the same snapshot again.
        self.done = (mine == vote).then_some((from, transfer, vote));
    }

    /// Whether the arguments match the last accepted snapshot transfer: its sender, its id, and the sender's Raft vote.
    fn is_done(&self, from: NodeId, transfer: u64, vote: Vote) -> bool {
        self.done == Some((from, transfer, vote))
    }
}

/// The leader that last sent a message to this node, and the time of that message.
/// Before the first message there is no leader, and the time is when the group started.
#[derive(Clone, Copy)]
pub(super) struct LeaderContact {
    pub leader: Option<NodeId>,
    pub at: Instant,
}

impl LeaderContact {
    pub fn now(leader: Option<NodeId>) -> Self {
        Self { leader, at: Instant::now() }
    }
}

impl RaftServer {
    /// Handles a call in its own task.
    pub fn on_call(self: &Rc<Self>, call: Incoming) {
        if self.calls.get() >= CALLS_MAX {
            return self.refuse(call, "too many calls at once");
        }
        self.calls.set(self.calls.get() + 1);
        let server = Rc::clone(self);
        spawn_local(async move {
            match server.shared.stop.or(server.answer_to(&call)).await {
                Some(Ok(answer)) => call.answer(answer),
                Some(Err(why)) => server.refuse(call, &why),
                None => server.refuse(call, STOPPING),
            }
            server.calls.set(server.calls.get() - 1);
        });
    }

    fn refuse(&self, call: Incoming, why: &str) {
        self.counters.count(|stats| stats.calls_refused += 1);
        call.refuse(why);
    }

    async fn answer_to(&self, call: &Incoming) -> Result<Bytes, String> {
        match call.kind {
            wire::APPEND => {
                let rpc: AppendEntriesRequest = decode(call)?;
                of(call.from, &rpc.vote, true)?;
                check_append(&rpc)?;
                self.on_leader(call, &rpc.vote);
                self.gate.admit(Some(call.from)).await?;
                self.check_history(call.from, &rpc).await?;
                let is_heartbeat = rpc.entries.is_empty();
                let answer = self.group.append_entries(rpc.into()).await;
                let answer = AppendEntriesResponse::from(answer.map_err(|error| error.to_string())?);
                if is_heartbeat && answer.is_success() {
                    self.heartbeats.admit(&self.log)?;
                }
                self.slow_conflicts_down(&answer).await;
                Ok(wire::encode_answer::<AppendEntriesRequest>(call.kind, &answer))
            }
            wire::VOTE | wire::PRE_VOTE => {
                let rpc: VoteRequest = decode(call)?;
                of(call.from, &rpc.vote, false)?;
                self.gate.admit_vote(Some(call.from), rpc.last_log_id).await?;
                let answer = match call.kind {
                    wire::VOTE => lease::vote(&self.group, rpc).await,
                    _ => self.group.pre_vote(rpc.into()).await,
                };
                let mut answer = answer.map_err(|error| error.to_string())?;
                answer.vote_granted &= call.kind == wire::VOTE || !self.keeps_lease(call.from);
                Ok(wire::encode_answer::<VoteRequest>(call.kind, &answer.into()))
            }
            wire::TRANSFER_LEADER => {
                let rpc: TransferLeaderRequest = decode(call)?;
                of(call.from, rpc.from_leader(), true)?;
                let answer =
                    self.group.handle_transfer_leader(rpc.into()).await.map_err(|error| error.to_string())?;
                Ok(wire::encode_answer::<TransferLeaderRequest>(call.kind, &answer.map_err(Into::into)))
            }
            wire::SNAPSHOT_CHUNK => {
                let chunk: Chunk = decode(call)?;
                of(call.from, &chunk.vote, true)?;
                self.on_leader(call, &chunk.vote);
                self.gate.admit(Some(call.from)).await?;
                let answer = self.on_chunk(call.from, chunk).await;
                Ok(wire::encode_answer::<Chunk>(call.kind, &answer))
            }
            wire::OLDER_COPY => {
                let notice: OlderCopy = decode(call)?;
                of(call.from, &notice.vote, true)?;
                self.on_older_copy(notice).await;
                Ok(wire::encode_answer::<OlderCopy>(call.kind, &()))
            }
            wire::POSITION => {
                let PositionRequest = decode(call)?;
                let applied = self.shared.machine.borrow().applied;
                let position = self.gate.position(&self.group, &self.log, applied).await?;
                Ok(wire::encode_answer::<PositionRequest>(call.kind, &position))
            }
            wire::PROPOSE => {
                let Propose(payload) = decode(call)?;
                match &payload {
                    Payload::Entry { tag: Some(tag), .. } if tag.node == call.from => {}
                    _ => return Err(format!("node {} proposes for another node", call.from)),
                }
                let answer = self.on_propose(call.from, payload).await;
                Ok(wire::encode_answer::<Propose>(call.kind, &answer))
            }
            kind => Err(format!("no such call: {kind:#06x}")),
        }
    }

    fn keeps_lease(&self, candidate: NodeId) -> bool {
        let leader =
            self.log.vote().filter(|vote| vote.committed && vote.leader_id.voted_for != raft_id(candidate));
        self.contacts.keeps_lease(leader.map(|vote| (vote, self.heard.get().at.elapsed())))
    }

    fn on_leader(&self, call: &Incoming, vote: &Vote) {
        self.heard.set(LeaderContact::now(Some(call.from)));
        if !self.log.vote().is_some_and(|mine| mine > *vote) {
            self.followed.set(call.peer().map(|peer| (*peer, Instant::now())));
        }
    }

    /// Stops this node if the leader lacks an entry that it knows as committed. A deposed leader may well lack one.
    async fn check_history(&self, from: NodeId, rpc: &AppendEntriesRequest) -> Result<(), String> {
        let Some(committed) = self.log.committed().filter(|_| self.log.vote() <= Some(rpc.vote)) else {
            return Ok(());
        };
        let entries = rpc.entries.iter().map(|entry| entry.log_id);
        let mut ids = entries.chain(rpc.prev_log_id).chain(rpc.leader_commit);
        match ids.any(|id| diverged::contradicts(committed, id)) {
            true => Err(self.refuse_history(from).await),
            false => Ok(()),
        }
    }

    async fn refuse_history(&self, leader: NodeId) -> String {
        let error = super::RaftError::Diverged { node: self.shared.incarnation.node, leader };
        self.shared.refuse(error).await.to_string()
    }

    /// Delays the answer after many log conflicts in a row, so that a leader cannot retry in a tight loop. A leader
    /// normally finds the last common entry in a few steps. But a leader of release 0.1.1 retries
    /// forever if this node's log has lost entries.
    async fn slow_conflicts_down(&self, answer: &AppendEntriesResponse) {
        match answer {
            AppendEntriesResponse::Conflict => self.conflicts.set(self.conflicts.get().saturating_add(1)),
            _ => self.conflicts.set(0),
        }
        if self.conflicts.get() > CONFLICTS_MAX {
            tokio::time::sleep(CONFLICT_PAUSE).await;
        }
    }

    /// Handles a leader's report that this node once acknowledged an entry, but no longer has it. Stops this node if
    /// the entry is indeed missing. Ignores reports from a deposed leader, because they may be wrong.
    async fn on_older_copy(&self, notice: OlderCopy) {
        let last = self.group.metrics().borrow_watched().last_log_index;
        if self.log.vote().is_some_and(|mine| mine > notice.vote) || last >= Some(notice.acknowledged.index) {
            return;
        }
        let (has, had) = (last.map_or(0, |last| last + 1), notice.acknowledged.index + 1);
        let evidence = format!("it has {has} entries of the metadata log, but had acknowledged {had}");
        self.shared.refuse(self.shared.incarnation.older(&evidence)).await;
    }

    async fn on_chunk(&self, from: NodeId, chunk: Chunk) -> ChunkAnswer {
        if let Some(mine) = self.log.vote()
            && mine > chunk.vote
        {
            return ChunkAnswer::HigherVote(mine);
        }
        if chunk.len > SNAPSHOT_BYTES_MAX {
            return ChunkAnswer::Failed(format!("a snapshot of {} bytes is too large", chunk.len));
        }
        let transfer = Some((from, chunk.transfer));
        let Ok(mut slot) = self.receiving.try_lock() else {
            return if self.chunk_in_progress.get() == transfer {
                ChunkAnswer::Working
            } else {
                ChunkAnswer::Busy
            };
        };
        self.chunk_in_progress.set(transfer);
        let end = chunk.offset + chunk.bytes.len() as u64;
        if end == chunk.len && slot.is_done(from, chunk.transfer, chunk.vote) {
            return ChunkAnswer::Done(chunk.vote);
        }
        let current =
            slot.current.take_if(|(node, transfer, _)| (*node, *transfer) == (from, chunk.transfer));
        let mut receiving = match current {
            Some((_, _, receiving)) if chunk.offset == receiving.received => receiving,
            Some((_, _, receiving)) if chunk.offset > 0 => {
                let next = receiving.received;
                slot.current = Some((from, chunk.transfer, receiving));
                return ChunkAnswer::Next(next);
            }
            _ if chunk.offset > 0 => return ChunkAnswer::Next(0),
            _ => {
                let (folder, len, crc) = (Arc::clone(&self.shared.folder), chunk.len, chunk.crc);
                let begin = move || IncomingSnapshot::begin(&*folder, len, crc);
                match blocking(&self.shared.workers, begin).await {
                    Ok(receiving) => receiving,
                    Err(error) => return ChunkAnswer::Failed(error.to_string()),
                }
            }
        };
        let add = move || receiving.add(&chunk.bytes).map(|()| receiving);
        let stored = blocking(&self.shared.workers, add).await;
        let receiving = match stored {
            Ok(receiving) if receiving.is_whole() => receiving,
            Ok(receiving) => {
                let next = receiving.received;
                slot.current = Some((from, chunk.transfer, receiving));
                return ChunkAnswer::Next(next);
            }
            Err(error) => return ChunkAnswer::Failed(error.to_string()),
        };
        let file = match blocking(&self.shared.workers, move || receiving.finish()).await {
            Ok(file) => file,
            Err(error) => return ChunkAnswer::Failed(error.to_string()),
        };
        let content = file.content.as_ref().expect("what was received was read");
        let is_deposed = self.log.vote() > Some(chunk.vote);
        if !is_deposed && diverged::is_missing_in(&content.machine, &self.shared.machine.borrow()) {
            return ChunkAnswer::Failed(self.refuse_history(from).await);
        }
        let snapshot = Snapshot { meta: content.machine.meta().into(), snapshot: file.clone() };
        // The slot stays locked, so no other snapshot is received until
        // openraft has installed this one or found it unnecessary.
        match self.group.install_full_snapshot(chunk.vote.into(), snapshot).await {
            Ok(answer) => {
                slot.finish(from, chunk.transfer, chunk.vote, answer.vote.into());
                ChunkAnswer::Done(answer.vote.into())
            }
            Err(error) => ChunkAnswer::Failed(error.to_string()),
        }
    }

    async fn on_propose(&self, from: NodeId, payload: Payload) -> ProposeAnswer {
        self.shared.wait_for_transfer().await;
        if self.log.is_full() {
            return ProposeAnswer::NotTaken("the leader's disk is full".into());
        }
        {
            let metrics = self.group.metrics();
            let metrics = metrics.borrow_watched();
            if let Some(replication) = &metrics.replication {
                let Some(matched) = replication.get(&raft_id(from)) else {
                    return ProposeAnswer::NotTaken(
                        "the proposing node is not a member of the cluster".into(),
                    );
                };
                let matched = matched.map_or(0, |id| id.index);
                if metrics.last_log_index.unwrap_or(0) > matched + PROPOSER_LAG_MAX {
                    return ProposeAnswer::NotTaken(
                        "the proposing node lags behind in the metadata log and has to catch up first".into(),
                    );
                }
            }
        }
        self.counters.count(|stats| stats.forwarded += 1);
        match self.group.client_write(payload).await {
            Ok(_) => ProposeAnswer::Applied,
            Err(error) => answer_of(error),
        }
    }
}

/// Converts openraft's error from writing a proposal into the answer for the proposer.
pub(super) fn answer_of(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> ProposeAnswer {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(leader)) => {
            ProposeAnswer::NotLeader(leader.leader_id.and_then(node_id))
        }
        // Even if this node truncates the entry, other nodes may still commit it.
        _ => ProposeAnswer::Unknown,
    }
}

fn decode<B: Body>(call: &Incoming) -> Result<B, String> {
    wire::decode(call.kind, &call.body).map_err(|error| error.to_string())
}

/// Validates the Raft vote in a request from node `from`. The vote must be for the sender itself.
///
/// `committed` says whether the vote must have been granted by a quorum. It is true for a leader's requests, and false
/// for a candidate's requests.
fn of(from: NodeId, vote: &Vote, committed: bool) -> Result<(), String> {
    if vote.leader_id.voted_for != raft_id(from) {
        return Err(format!("node {from} sent a vote of node {}", vote.leader_id.voted_for));
    }
    match vote.committed == committed {
        true => Ok(()),
        false => Err("the vote must be committed but is not, or the reverse".into()),
    }
}

fn check_append(rpc: &AppendEntriesRequest) -> Result<(), String> {
    let mut before = rpc.prev_log_id;
    for entry in &rpc.entries {
        let follows = before.is_none_or(|before| {
            entry.log_id.index == before.index + 1 && entry.log_id.leader_id >= before.leader_id
        });
        let first = before.is_some() || entry.log_id.index == 0;
        if !follows || !first || entry.log_id.leader_id.term > rpc.vote.leader_id.term {
            return Err(format!("entry {} cannot follow the entry before it", entry.log_id));
        }
        before = Some(entry.log_id);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_that_was_refused_is_not_taken_for_installed_when_it_comes_again() {
        let (leader, vote) = (NodeId(3), |term| Vote::new_committed(term, 3));
        let mut slot = SnapshotTransfers::default();
        slot.finish(leader, 7, vote(9), Vote::new(10, 1));
        assert!(!slot.is_done(leader, 7, vote(9)) && !slot.is_done(leader, 7, vote(11)));
        slot.finish(leader, 7, vote(11), vote(11));
        assert!(slot.is_done(leader, 7, vote(11)), "the answer is repeated");
        assert!(!slot.is_done(leader, 8, vote(11)) && !slot.is_done(leader, 7, vote(12)));
    }
}
