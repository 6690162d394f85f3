//! What all jobs of replication borrow: the time, the peers and their streams, the timers, and the outputs.
//!
//! It holds no job's state, and calls no job.

use std::collections::{BTreeSet, VecDeque};
use std::fmt::Arguments;
use std::time::Duration;

use super::log_lines::{LogLineKind, LogLineLimiter};
use super::peers::Peers;
use super::streams::Streams;
use super::timer::ReplicationTimer;
use crate::ids::{ConnId, ShardId};
use crate::log::Slot;
use crate::log::journal::Marker;
use crate::partition::isr::PROPOSAL_BACKOFF;
use crate::repair::{Handover, PeerCapabilities};
use crate::shard::ReplicationConfig;
use crate::shard::io::ReplicationOutput;
use crate::shard::replicas::ReplicaCore;
use crate::stats::ReplicationStats;
use crate::stream::{FromLeader, Handle, Refusal, RepairMessage};
use crate::time::{Instant, TimerTable};

#[derive(Debug)]
pub(super) struct ReplicationCore {
    pub config: ReplicationConfig,
    /// The current time, as given to the shard with its latest input.
    pub now: Instant,
    /// The time to add to a wait for one answer of the farthest node.
    pub slack: Duration,
    pub peers: Peers,
    pub streams: Streams,
    pub timers: TimerTable<ReplicationTimer>,
    /// Replicas that go on once the journal is flushed to a position, because it holds a note or a mark of theirs.
    pub after_flush: BTreeSet<(Marker, Slot)>,
    pub counters: ReplicationStats,
    pub outputs: VecDeque<ReplicationOutput>,
    /// Requests to pass a lead on that have not been sent to the control core yet.
    handovers: Vec<Handover>,
    log_lines: LogLineLimiter,
}

impl ReplicationCore {
    pub fn new(config: ReplicationConfig) -> Self {
        Self {
            config,
            now: Instant::ZERO,
            slack: Duration::ZERO,
            peers: Peers::default(),
            streams: Streams::default(),
            timers: TimerTable::default(),
            after_flush: BTreeSet::new(),
            counters: ReplicationStats::default(),
            outputs: VecDeque::new(),
            handovers: Vec::new(),
            log_lines: LogLineLimiter::default(),
        }
    }

    /// Whether no message and no handover waits to be sent.
    pub fn is_quiet(&self) -> bool {
        !self.streams.has_active() && self.handovers.is_empty()
    }

    /// Whether the node at the other end of a stream is one of which `can` is true.
    pub fn peer_supports(&self, conn: ConnId, can: fn(&PeerCapabilities) -> bool) -> bool {
        self.streams
            .peer(conn)
            .and_then(|peer| self.peers.capabilities(peer.node, peer.epoch))
            .is_some_and(can)
    }

    pub fn flush_when_full(&mut self, conn: ConnId) {
        self.streams.flush_when_full(&mut self.outputs, conn);
    }

    pub fn refuse(&mut self, conn: ConnId, handle: Handle, reason: Refusal) {
        self.counters.subscriptions_refused += 1;
        if let Some(encoder) = self.streams.encoder_for(conn) {
            encoder.from_leader(FromLeader::Refused { handle, reason });
        }
    }

    pub fn send_repair(&mut self, (conn, handle): (ConnId, Handle), message: RepairMessage) {
        if let Some(encoder) = self.streams.encoder_for(conn) {
            encoder.repair(handle, message);
        }
    }

    /// Has a follower subscribe again whose subscription was replaced by one on the stream `by`. If the follower has
    /// changed shards, the older of the two may have arrived last.
    pub fn displace(&mut self, replicas: &ReplicaCore, (conn, handle): (ConnId, Handle), by: ConnId) {
        if conn != by {
            self.refuse(conn, handle, Refusal::Moved { shard: replicas.shard });
        }
    }

    /// Brings the next check of all ISRs forward, because commits wait for it.
    pub fn check_isrs_soon(&mut self) {
        self.timers.set_at_latest(ReplicationTimer::Lag, self.now + PROPOSAL_BACKOFF);
    }

    pub fn request_handover(&mut self, handover: Handover) {
        self.handovers.push(handover);
    }

    pub fn send_handovers(&mut self) {
        if !self.handovers.is_empty() {
            self.outputs.push_back(ReplicationOutput::HandOver(std::mem::take(&mut self.handovers)));
        }
    }

    /// Logs an event of one partition.
    pub fn log_event(&mut self, kind: LogLineKind, line: Arguments<'_>) {
        if let Some(due) = self.log_lines.log(self.now, kind, line) {
            self.timers.set(ReplicationTimer::Summary, due);
        }
    }

    pub fn log_summary(&mut self, shard: ShardId) {
        self.log_lines.log_summary(shard);
    }
}
