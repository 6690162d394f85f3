//! Replication streams between this shard and shards of other nodes.
//!
//! This shard is the follower on streams that it dialed (`following/`), and the leader on streams that peers dialed
//! (`leading.rs`). The shard buffers outgoing messages while it handles inputs. When its outputs are polled, it sends
//! them as one frame per stream. They are sent before any disk operation is issued, so that replication overlaps the
//! journal write.
//!
//! [`ReplicationConfig`] limits a stream's unsent bytes, and the follower's flow-control credit limits the record bytes
//! in flight. Beyond these limits, a slow follower costs no memory, because only its position in the log is kept. A new
//! stream replaces an older stream between the same shards in the same direction.

mod candidacy;
mod drain;
mod epoch_boundaries;
mod fill;
mod following;
mod handoff;
mod in_sync;
mod leader_offsets;
mod leading;
mod log_lines;
mod relinquish;
mod repair;
mod roles;
mod stalls;
mod tail_copy;
mod urgency;
mod veto;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use super::io::ReplicationOutput;
use super::replicas::Replicas;
use super::{PeerInput, ReplicationConfig};
use crate::front::CloseReason;
use crate::front::Throttles;
use crate::ids::{ConnId, Map, NodeId, RegistrationEpoch, ShardId};
use crate::log::Slot;
use crate::log::journal::Marker;
use crate::log::storage::budgets::SharedRateLimiter;
use crate::mail::{IsrChange, PeerNode};
use crate::partition::isr::NodeStatus;
use crate::repair::{Handover, PeerCapabilities};
use crate::stats::{FollowerStats, Latencies, ReplicationStats};
use crate::stream::{Encoder, FRAME_BYTES_WANTED, Hello, StreamError, VERSION};
use crate::time::{Instant, TimerTable};

use candidacy::Candidacies;
use drain::Drains;
use following::{FollowerSide, InboundStream};
pub(super) use handoff::ReplicationRole;
use leading::{OutboundStream, Subscriber};
use log_lines::LogLineLimiter;
use repair::Repairs;
use stalls::DiskStalls;

/// Followers outside the ISR are sent records only while less than `1 / CATCH_UP_SHARE` of the connection's
/// flow-control window is in use. Records sent to in-sync followers also count as use.
///
/// The fraction rises to one half in two cases:
/// - The follower's lag does not shrink.
/// - No follower outside the ISR has been served on this connection for a while. This prevents starvation.
const CATCH_UP_SHARE: u32 = 8;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
enum ReplicationTimer {
    /// Reconnects to the given remote shard. If already connected, retries the requests to replicate partitions from
    /// it.
    Link(NodeId, ShardId),
    /// Retries appending replicated records that the log could not accept.
    Stalled,
    /// Sends the high watermark updates that could not piggyback on records in time.
    Watermarks,
    /// Resumes sending records to followers outside the ISR.
    CatchUp,
    /// Resumes sending records to throttled followers.
    Throttle,
    /// Checks the ISRs for followers that lag.
    Lag,
    /// Logs the number of events that got no line of their own.
    Summary,
    /// Ends an elected replica's wait for answers, or repeats its request to pass the lead on.
    Candidate(Slot),
    /// Tries again to begin a log where its history ends.
    Continue(Slot),
    /// Passes on the lead of a replica whose hole was not repaired at once.
    Resign(Slot),
    /// Takes the next step of a leader's drain.
    Drain(Slot),
    /// Takes the next step of a replica's repair.
    Repair(Slot),
    /// Gives up waiting for the batches that a repair asked for.
    RangeRequest,
    /// Tries again to note that a replica has joined its leader epoch, for which the disk had no room.
    Join(Slot),
    /// Checks whether the disk stands still.
    Disk,
    /// Checks the ISRs for followers whose disks stand still.
    StalledPeers,
}

/// This shard's replication streams, and the known status of the peer nodes.
#[derive(Debug)]
pub(super) struct ShardReplication {
    config: ReplicationConfig,
    /// The current time, as given to the shard with its latest input.
    pub now: Instant,
    nodes: BTreeMap<NodeId, NodeStatus>,
    /// What each node can do. Empty if this shard takes no part in comparisons and repairs.
    peers: BTreeMap<NodeId, PeerCapabilities>,
    candidacies: Candidacies,
    drains: Drains,
    /// Requests to pass a lead on that have not been sent to the control core yet.
    handovers: Vec<Handover>,
    repairs: Repairs,
    stalls: DiskStalls,
    /// Replicas that go on once the journal is flushed to a position, because it holds a note or a mark of theirs.
    after_flush: BTreeSet<(Marker, Slot)>,
    streams: Map<ConnId, ReplicationStream>,
    following: FollowerSide,
    /// The subscriptions to each partition that this shard leads.
    subscribers: Map<Slot, Vec<Subscriber>>,
    /// Streams that may have something to send.
    active: BTreeSet<ConnId>,
    /// The connections whose followers are owed a new high watermark or log start offset. `ReplicationTimer::Watermarks` sends any
    /// update that is still owed when it fires.
    watermarks_owed: BTreeSet<ConnId>,
    /// ISR proposals that have not been sent to the control core yet.
    isr_proposals: Vec<IsrChange>,
    /// Followers outside the ISR are sent no records before this time.
    catch_up_from: Instant,
    /// Holds all shards of the node to the rate for those followers.
    pub catch_up_pacer: SharedRateLimiter,
    /// The replica that is about to leave the shard, and takes no new subscriptions.
    frozen: Option<Slot>,
    throttles: Throttles,
    /// For each throttled follower node, the time at which sending may resume. The key `None` stands for the throttle
    /// that all followers share.
    throttled_until: BTreeMap<Option<NodeId>, Instant>,
    /// The subscriptions that a throttle has paused, see `throttled_until`.
    throttled: Vec<(ConnId, crate::stream::Handle)>,
    random: u64,
    counters: ReplicationStats,
    log_lines: LogLineLimiter,
    /// The acknowledgement latencies of in-sync followers, by node.
    acks: BTreeMap<NodeId, Latencies>,
    /// The assignments of elected replicas that wait for [`ReplicationTimer::Continue`].
    awaiting_history: BTreeMap<Slot, crate::mail::Assignment>,
    timers: TimerTable<ReplicationTimer>,
    pub outputs: VecDeque<ReplicationOutput>,
}

/// One connection to a shard of another node.
#[derive(Debug)]
struct ReplicationStream {
    node: NodeId,
    shard: ShardId,
    epoch: RegistrationEpoch,
    /// Whether the other side has sent its [`Hello`].
    hello_received: bool,
    closing: bool,
    receiving: bool,
    unsent_bytes: usize,
    encoder: Encoder,
    side: StreamSide,
}

#[derive(Debug)]
enum StreamSide {
    /// The local shard leads, and the remote shard follows.
    Out(OutboundStream),
    /// The local shard follows, and the remote shard leads.
    In(InboundStream),
}

impl ShardReplication {
    pub fn new(config: ReplicationConfig) -> Self {
        Self {
            config,
            now: Instant::ZERO,
            nodes: BTreeMap::new(),
            peers: BTreeMap::new(),
            candidacies: Candidacies::default(),
            drains: Drains::default(),
            handovers: Vec::new(),
            repairs: Repairs::default(),
            stalls: DiskStalls::default(),
            after_flush: BTreeSet::new(),
            streams: Map::default(),
            following: FollowerSide::default(),
            subscribers: Map::default(),
            active: BTreeSet::new(),
            watermarks_owed: BTreeSet::new(),
            isr_proposals: Vec::new(),
            catch_up_from: Instant::ZERO,
            catch_up_pacer: SharedRateLimiter::default(),
            frozen: None,
            throttles: Throttles::new(),
            throttled_until: BTreeMap::new(),
            throttled: Vec::new(),
            random: config.seed,
            counters: ReplicationStats::default(),
            log_lines: LogLineLimiter::default(),
            acks: BTreeMap::new(),
            awaiting_history: BTreeMap::new(),
            timers: TimerTable::default(),
            outputs: VecDeque::new(),
        }
    }

    pub fn set_catch_up_limit(&mut self, bytes_per_second: Option<u64>) {
        if std::mem::replace(&mut self.config.catch_up_bytes_per_second, bytes_per_second) != bytes_per_second
        {
            // The pause that the old limit caused may be long.
            self.catch_up_from = self.now;
            self.catch_up_pacer.reset();
            self.go_on_catching_up();
        }
    }

    pub fn is_empty(&self) -> bool {
        self.streams.is_empty()
    }

    fn out(&mut self, conn: ConnId) -> Option<&mut OutboundStream> {
        match self.streams.get_mut(&conn).map(|stream| &mut stream.side) {
            Some(StreamSide::Out(out)) => Some(out),
            _ => None,
        }
    }

    /// Returns a stream's encoder, so that the caller can add a message to the next outgoing frame. Returns `None` if
    /// the stream is closing or gone.
    fn encoder_for(&mut self, conn: ConnId) -> Option<&mut Encoder> {
        let stream = self.streams.get_mut(&conn).filter(|stream| !stream.closing)?;
        self.active.insert(conn);
        Some(&mut stream.encoder)
    }

    /// Whether the node at the other end of a stream is one of which `can` is true.
    fn peer_supports(&self, conn: ConnId, can: impl FnOnce(&PeerCapabilities) -> bool) -> bool {
        // The node may have been downgraded since the registration that this shard knows.
        self.streams.get(&conn).is_some_and(|stream| {
            self.nodes.get(&stream.node).is_some_and(|known| known.epoch == stream.epoch)
                && self.peers.get(&stream.node).is_some_and(can)
        })
    }

    /// Whether `node` is neither fenced nor stopping.
    fn is_running(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|status| status.eligible)
    }

    /// Returns all streams in a fixed order, so that a simulation can be repeated exactly.
    fn conns(&self) -> Vec<ConnId> {
        let mut conns: Vec<ConnId> = self.streams.keys().copied().collect();
        conns.sort_unstable();
        conns
    }

    /// Returns the next pseudo-random number (SplitMix64).
    fn random(&mut self) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.random;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub fn on_timeout(&mut self, replicas: &mut Replicas) {
        while let Some(timer) = self.timers.pop_due(self.now) {
            match timer {
                ReplicationTimer::Link(node, shard) => self.on_link_due((node, shard)),
                ReplicationTimer::Stalled => self.retry_stalled(replicas),
                ReplicationTimer::Watermarks => self.send_watermarks(replicas),
                ReplicationTimer::CatchUp => self.go_on_catching_up(),
                ReplicationTimer::Throttle => self.release_throttled(),
                ReplicationTimer::Lag => self.check_lag(replicas),
                ReplicationTimer::Summary => self.log_summary(replicas.shard),
                ReplicationTimer::Candidate(slot) => self.decide(replicas, slot),
                ReplicationTimer::Resign(slot) => self.resign_if_damaged(replicas, slot),
                ReplicationTimer::Drain(slot) => self.on_drain_timer(replicas, slot),
                ReplicationTimer::Repair(slot) => self.step_repair(replicas, slot),
                ReplicationTimer::Continue(slot) => self.retry_continue_history(replicas, slot),
                ReplicationTimer::RangeRequest => self.on_range_timeout(replicas),
                ReplicationTimer::Join(slot) => self.retry_join(replicas, slot),
                ReplicationTimer::Disk => self.check_disk(replicas),
                ReplicationTimer::StalledPeers => self.check_stalled_peers(replicas),
            }
        }
    }

    pub fn poll_timeout(&self) -> Option<Instant> {
        self.timers.next()
    }

    pub fn on_peer(&mut self, replicas: &mut Replicas, input: PeerInput) {
        match input {
            PeerInput::Opened { conn, node, remote_shard, epoch, dialed } => {
                self.on_stream(replicas, conn, node, remote_shard, epoch, dialed);
            }
            PeerInput::Frame { conn, frame } => self.on_peer_frame(replicas, conn, frame),
            PeerInput::Sent { conn, bytes } => {
                if let Some(stream) = self.streams.get_mut(&conn) {
                    assert!(bytes <= stream.unsent_bytes, "no more can have been sent than was given");
                    stream.unsent_bytes -= bytes;
                    if let StreamSide::In(inbox) = &mut stream.side {
                        self.following.acks.append(&mut inbox.deferred_acks);
                    }
                    self.active.insert(conn);
                }
            }
            PeerInput::Closed { conn, .. } => {
                self.on_stream_closed(conn);
                // A candidate may wait for a fenced node that has answered. No metadata says that it is gone again.
                self.decide_all(replicas);
            }
            PeerInput::DialFailed { node, shard } => self.on_dial_failed((node, shard)),
        }
    }

    fn on_stream(
        &mut self,
        replicas: &mut Replicas,
        conn: ConnId,
        node: NodeId,
        shard: ShardId,
        epoch: RegistrationEpoch,
        dialed: bool,
    ) {
        let side = if dialed {
            StreamSide::In(InboundStream::default())
        } else {
            StreamSide::Out(OutboundStream::default())
        };
        let stream = ReplicationStream {
            node,
            shard,
            epoch,
            hello_received: false,
            closing: false,
            receiving: true,
            unsent_bytes: 0,
            encoder: Encoder::default(),
            side,
        };
        let is_stale = self.nodes.get(&node).is_some_and(|known| known.epoch > epoch);
        let same = |other: &ReplicationStream| {
            (other.node, other.shard, matches!(other.side, StreamSide::In(_))) == (node, shard, dialed)
                && !other.closing
        };
        let older: Vec<ConnId> = self.conns().into_iter().filter(|conn| same(&self.streams[conn])).collect();
        let is_newest = older.iter().all(|conn| self.streams[conn].epoch <= epoch);
        let before = self.streams.insert(conn, stream);
        assert!(before.is_none(), "a connection id is never used twice");
        if replicas.is_stopping {
            return self.close_stream(conn, CloseReason::Stopping);
        }
        if is_stale || !is_newest {
            self.close_stream(conn, CloseReason::StalePeer);
            return if dialed {
                self.on_dial_failed((node, shard))
            };
        }
        for older in older {
            self.close_stream(older, CloseReason::Superseded);
        }
        let hello = Hello { version: VERSION, batch_bytes_max: replicas.batch_bytes_max };
        if dialed {
            self.on_link_open((node, shard), conn, hello);
        } else if let Some(encoder) = self.encoder_for(conn) {
            encoder.from_leader(crate::stream::FromLeader::Hello(hello));
        }
    }

    fn on_peer_frame(&mut self, replicas: &mut Replicas, conn: ConnId, frame: Bytes) {
        let Some(stream) = self.streams.get_mut(&conn).filter(|stream| !stream.closing) else { return };
        let result = match &mut stream.side {
            StreamSide::Out(_) => self.on_follower_frame(replicas, conn, &frame),
            StreamSide::In(inbox) => {
                inbox.frames.push_back((frame, 0));
                self.on_leader_frames(replicas, conn)
            }
        };
        if let Err(error) = result {
            self.on_bad_peer(conn, error);
        }
    }

    fn on_bad_peer(&mut self, conn: ConnId, error: StreamError) {
        let Some(stream) = self.streams.get(&conn) else { return };
        tracing::error!(
            node = %stream.node, shard = %stream.shard, %error,
            "closing the replication stream of a peer after a protocol error"
        );
        self.close_stream(conn, CloseReason::Malformed);
    }

    /// Handles the other side's [`Hello`]. Both nodes must have the same limit on the size of a batch.
    fn on_hello(&mut self, replicas: &mut Replicas, conn: ConnId, hello: Hello) -> Result<(), StreamError> {
        let batch_bytes_max = replicas.batch_bytes_max;
        let Some(stream) = self.streams.get_mut(&conn) else { return Ok(()) };
        if hello.batch_bytes_max != batch_bytes_max {
            tracing::error!(
                node = %stream.node, ours = batch_bytes_max, theirs = hello.batch_bytes_max,
                "the nodes differ in their largest batch size; give all nodes the same storage settings"
            );
            return Err(StreamError::Impossible("a largest batch size that differs from this node's"));
        }
        stream.hello_received = true;
        Ok(())
    }

    /// Whether the other side has sent its [`Hello`], which must come first.
    fn has_received_hello(&self, conn: ConnId) -> bool {
        self.streams.get(&conn).is_some_and(|stream| stream.hello_received)
    }

    /// Closes a stream and ends its subscriptions. The offsets that the follower has acknowledged remain valid. To
    /// continue, the follower must resubscribe on a new stream.
    fn close_stream(&mut self, conn: ConnId, reason: CloseReason) {
        let Some(stream) = self.streams.get_mut(&conn).filter(|stream| !stream.closing) else { return };
        stream.closing = true;
        self.outputs.push_back(ReplicationOutput::Close { conn, reason });
        self.leave_stream(conn);
    }

    /// Ends the subscriptions of a stream that is no longer used.
    fn leave_stream(&mut self, conn: ConnId) {
        self.active.remove(&conn);
        self.watermarks_owed.remove(&conn);
        let Some(stream) = self.streams.get_mut(&conn) else { return };
        let link = (stream.node, stream.shard);
        match &mut stream.side {
            StreamSide::Out(out) => {
                let slots = out.leave();
                for slot in slots {
                    self.remove_subscribers(slot, |subscriber| subscriber.conn == conn);
                }
            }
            StreamSide::In(inbox) => {
                *inbox = InboundStream::default();
                self.on_link_lost(link, conn);
            }
        }
    }

    fn on_stream_closed(&mut self, conn: ConnId) {
        let Some(stream) = self.streams.get(&conn) else { return };
        if !stream.closing {
            if matches!(stream.side, StreamSide::In(_)) {
                self.counters.streams_broken += 1;
            }
            self.leave_stream(conn);
        }
        self.streams.remove(&conn);
    }

    /// Closes every stream to a leader, so that no more records are received.
    pub fn stop_following(&mut self) {
        for conn in self.conns() {
            if matches!(self.streams[&conn].side, StreamSide::In(_)) {
                self.close_stream(conn, CloseReason::Stopping);
            }
        }
    }

    pub fn close_all(&mut self) {
        for conn in self.conns() {
            self.close_stream(conn, CloseReason::Stopping);
        }
    }

    /// Handles a change of the cluster's nodes. If a node has a new broker epoch, its old replication connections are
    /// closed. The progress that the node had acknowledged as a follower is discarded.
    pub fn on_nodes(&mut self, replicas: &mut Replicas, nodes: &[PeerNode]) {
        let log_info = |n: &PeerNode| (n.node, NodeStatus { epoch: n.epoch, eligible: n.eligible });
        self.nodes = nodes.iter().map(log_info).collect();
        let Self { nodes, acks, .. } = self;
        acks.retain(|node, _| nodes.contains_key(node));
        for conn in self.conns() {
            let stream = &self.streams[&conn];
            if self.nodes.get(&stream.node).is_some_and(|known| known.epoch > stream.epoch) {
                self.close_stream(conn, CloseReason::StalePeer);
            }
        }
        self.maybe_expand_all_isrs(replicas);
        self.decide_all(replicas);
    }

    /// Sends the collected messages and ISR proposals.
    pub fn work(&mut self, replicas: &mut Replicas) {
        self.watch_disk(replicas);
        self.step_changed_drains(replicas);
        let is_quiet = replicas.changed.is_empty()
            && replicas.progressed.is_empty()
            && self.active.is_empty()
            && self.isr_proposals.is_empty()
            && self.handovers.is_empty()
            && self.following.is_quiet();
        if is_quiet {
            return;
        }
        if !self.isr_proposals.is_empty() {
            let changes = std::mem::take(&mut self.isr_proposals);
            self.outputs.push_back(ReplicationOutput::AlterIsr(changes));
        }
        if !self.handovers.is_empty() {
            self.outputs.push_back(ReplicationOutput::HandOver(std::mem::take(&mut self.handovers)));
        }
        self.schedule_changed(replicas);
        for slot in std::mem::take(&mut replicas.progressed) {
            self.schedule_ack(slot);
        }
        self.service_links(replicas);
        self.send_acks(replicas);
        while let Some(conn) = self.active.pop_first() {
            self.pump(replicas, conn);
            self.flush_stream(conn);
        }
    }

    /// Sends the messages in the stream's encoder as one frame.
    fn flush_stream(&mut self, conn: ConnId) {
        let Some(stream) = self.streams.get_mut(&conn).filter(|stream| !stream.closing) else { return };
        if let Some(parts) = stream.encoder.take() {
            stream.unsent_bytes += parts.iter().map(Bytes::len).sum::<usize>();
            self.outputs.push_back(ReplicationOutput::Send { conn, parts });
        }
    }

    /// Sends the stream's buffered messages once they reach the target frame size.
    fn flush_when_full(&mut self, conn: ConnId) {
        if self.streams.get(&conn).is_some_and(|stream| stream.encoder.len() >= FRAME_BYTES_WANTED) {
            self.flush_stream(conn);
        }
    }

    /// Returns the current state of replication, and its counters.
    pub fn stats(&self, replicas: &Replicas) -> ReplicationStats {
        let mut stats = self.counters;
        for partition in replicas.partitions.iter() {
            let Some(in_sync) = partition.in_sync() else {
                let is_following = partition.follower().is_some();
                stats.following += u64::from(is_following);
                stats.offline += u64::from(!is_following);
                continue;
            };
            let (records, time) = in_sync.lag(self.now, partition.log_end());
            stats.leading += 1;
            stats.under_replicated += u64::from(in_sync.len() < in_sync.replicas());
            stats.under_min_isr += u64::from(partition.is_under_min());
            stats.lag_records_max = stats.lag_records_max.max(records);
            stats.lag_max = stats.lag_max.max(time);
        }
        let outs = self.streams.values().filter(|s| matches!(s.side, StreamSide::Out(_))).count();
        stats.streams_out = outs as u64;
        stats.streams_in = (self.streams.len() - outs) as u64;
        stats
    }

    /// Returns the lag and acknowledgement latencies of each node that follows a partition led by this shard.
    pub fn follower_stats(&self, replicas: &Replicas) -> Vec<FollowerStats> {
        let mut followers: BTreeMap<NodeId, FollowerStats> = BTreeMap::new();
        for partition in replicas.partitions.iter() {
            let Some(in_sync) = partition.in_sync() else { continue };
            for lag in in_sync.followers(self.now, partition.log_end()) {
                let of_node = followers.entry(lag.node).or_default();
                of_node.out_of_sync += u64::from(!lag.in_sync);
                of_node.lag_records_max = of_node.lag_records_max.max(lag.records);
                of_node.lag_max = of_node.lag_max.max(lag.time.unwrap_or_default());
            }
        }
        let acks = |node| self.acks.get(&node).copied().unwrap_or_default();
        followers.into_iter().map(|(node, stats)| FollowerStats { node, acks: acks(node), ..stats }).collect()
    }
}

/// Received frames that are not handled yet, each with the position of its next message.
type UnhandledFrames = VecDeque<(Bytes, usize)>;
