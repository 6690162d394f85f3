//! Moves work away from a node whose disk stands still (rules R52 and R53).
//!
//! The shard says so on all its streams. Its leaders then take it out of their ISRs, and its followers take its leads.
//! They make the proposals, because the node's metadata log is on the same disk. Each acts only where its own replica has
//! flushed more, so nothing moves while all disks are as bad.

use std::time::Duration;

use litemap::LiteMap;

use super::core::ReplicationCore;
use super::leading::Leading;
use super::log_lines::LogLineKind;
use super::timer::ReplicationTimer;
use crate::ids::{ConnId, NodeId};
use crate::log::Slot;
use crate::repair::Handover;
use crate::shard::replicas::{ReplicaCore, Replicas};
use crate::stream::{Handle, RepairMessage};
use crate::time::Instant;

/// A journal flush is overdue after this time.
const FLUSH_OVERDUE: Duration = Duration::from_millis(700);
/// The interval between checks while a disk is overdue or stands still.
const CHECK_EVERY: Duration = Duration::from_millis(100);
/// How long a node's word that its disk stands still holds.
const STALL_REPORT_TTL: Duration = Duration::from_millis(500);
/// How long that holds for a leader that gives up its lead. Its stream may close before its successor leads.
const RESIGNATION_TTL: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct DiskStalls {
    /// Whether [`ReplicationTimer::Disk`] is set.
    is_watching: bool,
    /// When the flush that was overdue at the last check had begun.
    overdue: Option<Instant>,
    /// Since when this shard's disk stands still.
    since: Option<Instant>,
    /// The other nodes whose disks stand still, each with the time until which that is believed.
    peers: LiteMap<NodeId, Instant>,
}

impl DiskStalls {
    pub fn is_stalled(&self, now: Instant, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|&until| now < until)
    }

    pub fn has_stalled_disk(&self) -> bool {
        self.since.is_some()
    }

    /// Whether `node` should leave ISRs for its stalled disk, which is pointless while this shard's is no better.
    pub fn should_evict(&self, now: Instant, node: NodeId) -> bool {
        self.since.is_none() && self.is_stalled(now, node)
    }

    /// Starts to watch the flushes in progress, unless they are watched already.
    #[inline]
    pub fn watch_disk(&mut self, core: &mut ReplicationCore, replicas: &Replicas) {
        if !self.is_watching
            && !core.streams.is_empty()
            && let Some(since) = replicas.flushes.oldest()
            && core.peers.any_reports_stalls()
        {
            assert!(self.since.is_none(), "a disk that stands still is watched");
            self.is_watching = true;
            core.timers.set(ReplicationTimer::Disk, since + FLUSH_OVERDUE);
        }
    }

    pub fn check_disk(&mut self, core: &mut ReplicationCore, leading: &Leading, replicas: &mut Replicas) {
        assert!(self.is_watching, "only a watch sets the timer");
        let overdue = replicas.flushes.oldest().filter(|&since| since + FLUSH_OVERDUE <= core.now);
        // A process that was paused sees its timers before its completions, so one look is not enough.
        let stalled = std::mem::replace(&mut self.overdue, overdue).filter(|_| overdue.is_some());
        self.is_watching = overdue.is_some();
        if overdue.is_some() {
            core.timers.set(ReplicationTimer::Disk, core.now + CHECK_EVERY);
        }
        let shard = replicas.shard;
        match (self.since, stalled) {
            (None, None) => return,
            (None, Some(since)) => {
                self.since = Some(since);
                tracing::warn!(
                    %shard,
                    "a journal flush has not ended for {} ms: replicas on other nodes take over; check this node's disk",
                    (core.now - since).as_millis()
                );
            }
            (Some(since), None) => {
                self.since = None;
                tracing::info!(%shard, "the disk works again after {} ms", (core.now - since).as_millis());
            }
            (Some(_), Some(_)) => {}
        }
        for conn in core.streams.conns() {
            if stalled.is_some()
                && core.peer_supports(conn, |peer| peer.reports_stalls)
                && let Some(encoder) = core.streams.encoder_for(conn)
            {
                encoder.repair(Handle(0), RepairMessage::Stalled);
            }
        }
        for slot in replicas.partitions.taken() {
            self.resign_if_stalled(core, leading, replicas, slot);
        }
    }

    /// Asks a follower that has flushed more to take the lead, and sends the producers away. The leader takes records
    /// again only when its disk works, because until then it may not hear that it was replaced.
    fn resign_if_stalled(
        &self,
        core: &mut ReplicationCore,
        leading: &Leading,
        replicas: &mut ReplicaCore,
        slot: Slot,
    ) {
        if self.since.is_none() {
            replicas.partitions[slot].set_resigning(false);
            return;
        }
        let Some(in_sync) = replicas.partitions[slot].in_sync() else { return };
        let successor = in_sync.flushed_past_leader().find_map(|node| {
            let (follower, log) = leading.log_infos(slot).find(|(follower, _)| follower.node == node)?;
            let is_fit =
                core.peers.may_be_successor(node) && !self.is_stalled(core.now, node) && log.is_whole();
            Some(follower).filter(|_| is_fit && core.peer_supports(follower.conn, |peer| peer.reports_stalls))
        });
        let Some(successor) = successor else { return };
        let has_changed = replicas.partitions[slot].set_resigning(true);
        if let Some(encoder) = core.streams.encoder_for(successor.conn) {
            encoder.repair(successor.handle, RepairMessage::OfferLeadership);
        }
        if has_changed {
            replicas.refuse_waiters(slot);
            let (name, node) = (replicas.named(replicas.partitions[slot].id), successor.node);
            core.log_event(
                LogLineKind::Resigned,
                format_args!(
                    "{name}: passing the lead to node {node}, because this node's disk stands still"
                ),
            );
        }
    }

    /// Notes that the disk at the other end of a stream stands still.
    pub fn on_stalled(&mut self, core: &mut ReplicationCore, conn: ConnId) {
        self.mark_peer_stalled(core, conn, STALL_REPORT_TTL);
    }

    fn mark_peer_stalled(&mut self, core: &mut ReplicationCore, conn: ConnId, time: Duration) {
        let Some(stream) = core.streams.peer(conn) else { return };
        let until = self.peers.entry(stream.node).or_insert(core.now);
        *until = (core.now + time).max(*until);
        if !core.timers.is_set(ReplicationTimer::StalledPeers) {
            core.timers.set(ReplicationTimer::StalledPeers, core.now);
        }
    }

    /// Forgets the reports of stalled disks that were not repeated.
    pub fn expire_reports(&mut self, core: &mut ReplicationCore) {
        self.peers.retain(|_, until| core.now < *until);
        if !self.peers.is_empty() {
            core.timers.set(ReplicationTimer::StalledPeers, core.now + CHECK_EVERY);
        }
    }

    /// Asks the controller for the lead, which the leader on `conn` has offered.
    pub fn request_offered_leadership(
        &mut self,
        core: &mut ReplicationCore,
        replicas: &ReplicaCore,
        slot: Slot,
        conn: ConnId,
    ) {
        self.mark_peer_stalled(core, conn, RESIGNATION_TTL);
        let partition = &replicas.partitions[slot];
        // The request holds for one partition epoch, so this replica is in the ISR if it is granted.
        if let Some(follower) = partition.follower().filter(|follower| follower.in_sync)
            && let Some(own) = core.peers.status(partition.node())
        {
            let epochs = (follower.epoch, partition.partition_epoch());
            core.request_handover(Handover::new(partition.id, epochs, (partition.node(), own.epoch)));
        }
    }
}
