//! Moves work away from a node whose disk stands still (rules R52 and R53).
//!
//! The shard says so on all its streams. Its leaders then take it out of their ISRs, and its followers take its leads.
//! They make the proposals, because the node's metadata log is on the same disk. Each acts only where its own replica has
//! flushed more, so nothing moves while all disks are as bad.

use std::collections::BTreeMap;
use std::time::Duration;

use super::log_lines::LogLineKind;
use super::{ReplicationTimer, ShardReplication};
use crate::ids::{ConnId, NodeId};
use crate::log::Slot;
use crate::repair::Handover;
use crate::shard::replicas::Replicas;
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
    peers: BTreeMap<NodeId, Instant>,
}

impl ShardReplication {
    pub(super) fn is_stalled(&self, node: NodeId) -> bool {
        self.stalls.peers.get(&node).is_some_and(|&until| self.now < until)
    }

    pub(super) fn has_stalled_disk(&self) -> bool {
        self.stalls.since.is_some()
    }

    /// Whether `node` should leave ISRs for its stalled disk, which is pointless while this shard's is no better.
    pub(super) fn should_evict_for_stall(&self, node: NodeId) -> bool {
        self.stalls.since.is_none() && self.is_stalled(node)
    }

    /// Starts to watch the flushes in progress, unless they are watched already.
    #[inline]
    pub(super) fn watch_disk(&mut self, replicas: &Replicas) {
        if !self.stalls.is_watching
            && !self.streams.is_empty()
            && let Some(since) = replicas.flushing_since()
            && self.peers.values().any(|peer| peer.reports_stalls)
        {
            self.stalls.is_watching = true;
            self.timers.set(ReplicationTimer::Disk, since + FLUSH_OVERDUE);
        }
    }

    pub(super) fn check_disk(&mut self, replicas: &mut Replicas) {
        let overdue = replicas.flushing_since().filter(|&since| since + FLUSH_OVERDUE <= self.now);
        // A process that was paused sees its timers before its completions, so one look is not enough.
        let stalled = std::mem::replace(&mut self.stalls.overdue, overdue).filter(|_| overdue.is_some());
        self.stalls.is_watching = overdue.is_some();
        if overdue.is_some() {
            self.timers.set(ReplicationTimer::Disk, self.now + CHECK_EVERY);
        }
        let shard = replicas.shard;
        match (self.stalls.since, stalled) {
            (None, None) => return,
            (None, Some(since)) => {
                self.stalls.since = Some(since);
                tracing::warn!(
                    %shard,
                    "a journal flush has not ended for {} ms: replicas on other nodes take over; check this node's disk",
                    (self.now - since).as_millis()
                );
            }
            (Some(since), None) => {
                self.stalls.since = None;
                tracing::info!(%shard, "the disk works again after {} ms", (self.now - since).as_millis());
            }
            (Some(_), Some(_)) => {}
        }
        for conn in self.conns() {
            if stalled.is_some()
                && self.is_of_level_7(conn)
                && let Some(encoder) = self.encoder_for(conn)
            {
                encoder.repair(Handle(0), RepairMessage::Stalled);
            }
        }
        for slot in replicas.partitions.taken() {
            self.resign_if_stalled(replicas, slot);
        }
    }

    /// Whether the other end of a stream knows the messages that came with feature level 7.
    pub(super) fn is_of_level_7(&self, conn: ConnId) -> bool {
        self.peer_supports(conn, |peer| peer.reports_stalls)
    }

    /// Asks a follower that has flushed more to take the lead, and sends the producers away. The leader takes records
    /// again only when its disk works, because until then it may not hear that it was replaced.
    fn resign_if_stalled(&mut self, replicas: &mut Replicas, slot: Slot) {
        if self.stalls.since.is_none() {
            replicas.partitions[slot].set_resigning(false);
            return;
        }
        let Some(in_sync) = replicas.partitions[slot].in_sync() else { return };
        let successor = in_sync.flushed_past_leader().find_map(|node| {
            let (follower, log) = self.log_infos(slot).find(|(follower, _)| follower.node == node)?;
            let is_fit = self.may_be_successor(node) && !self.is_stalled(node) && log.is_whole();
            Some(follower).filter(|_| is_fit && self.is_of_level_7(follower.conn))
        });
        let Some(successor) = successor else { return };
        let has_changed = replicas.partitions[slot].set_resigning(true);
        if let Some(encoder) = self.encoder_for(successor.conn) {
            encoder.repair(successor.handle, RepairMessage::OfferLeadership);
        }
        if has_changed {
            replicas.refuse_waiters(slot);
            let (name, node) = (replicas.named(replicas.partitions[slot].id), successor.node);
            self.log_event(
                LogLineKind::Resigned,
                format_args!(
                    "{name}: passing the lead to node {node}, because this node's disk stands still"
                ),
            );
        }
    }

    /// Notes that the disk at the other end of a stream stands still.
    pub(super) fn on_stalled(&mut self, conn: ConnId) {
        self.mark_peer_stalled(conn, STALL_REPORT_TTL);
    }

    fn mark_peer_stalled(&mut self, conn: ConnId, time: Duration) {
        let Some(stream) = self.streams.get(&conn) else { return };
        let until = self.stalls.peers.entry(stream.node).or_insert(self.now);
        *until = (self.now + time).max(*until);
        if !self.timers.is_set(ReplicationTimer::StalledPeers) {
            self.timers.set(ReplicationTimer::StalledPeers, self.now);
        }
    }

    /// Proposes ISRs without the followers whose disks stand still, and with those whose disks work again.
    pub(super) fn check_stalled_peers(&mut self, replicas: &mut Replicas) {
        self.stalls.peers.retain(|_, until| self.now < *until);
        if !self.stalls.peers.is_empty() {
            self.timers.set(ReplicationTimer::StalledPeers, self.now + CHECK_EVERY);
        }
        for slot in replicas.partitions.taken() {
            self.maybe_expand_isr(replicas, slot);
        }
    }

    /// Asks the controller for the lead, which the leader on `conn` has offered.
    pub(super) fn request_offered_leadership(&mut self, replicas: &Replicas, slot: Slot, conn: ConnId) {
        self.mark_peer_stalled(conn, RESIGNATION_TTL);
        let partition = &replicas.partitions[slot];
        // The request holds for one partition epoch, so this replica is in the ISR if it is granted.
        if let Some(follower) = partition.follower().filter(|follower| follower.in_sync)
            && let Some(own) = self.nodes.get(&partition.node())
        {
            let epochs = (follower.epoch, partition.partition_epoch());
            self.handovers.push(Handover::new(partition.id, epochs, (partition.node(), own.epoch)));
        }
    }
}
