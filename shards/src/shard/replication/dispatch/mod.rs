//! Joins the jobs of replication. It passes the shard's inputs and timers to them, and has no state besides them.

mod confirming;
mod handoff;
mod messages;
mod repairing;
mod roles;

use bytes::Bytes;

pub(in crate::shard) use self::handoff::ReplicationRole;
use super::candidacy::Candidacies;
use super::core::ReplicationCore;
use super::drain::Drains;
use super::floor_reports::FloorReports;
use super::follower_health::FollowerHealth;
use super::following::Following;
use super::history::HistoryWaits;
use super::in_sync::{self, IsrProposals};
use super::inbound::InboundStreams;
use super::leading::Leading;
use super::repair::Repairs;
use super::stalls::DiskStalls;
use super::timer::ReplicationTimer;
use crate::front::{CloseReason, Throttles};
use crate::ids::{PartitionEpoch, PartitionId};
use crate::log::Slot;
use crate::log::storage::ReadFault;
use crate::log::storage::budgets::SharedRateLimiter;
use crate::mail::{IsrRefusal, PeerNode};
use crate::observation;
use crate::repair::ShardCommand;
use crate::shard::ReplicationConfig;
use crate::shard::io::ReplicationOutput;
use crate::shard::replicas::{ReplicaCore, Replicas, StreamRead};
use crate::stats::{FollowerStats, ReplicationStats};
use crate::time::Instant;

/// The replication of one shard.
#[derive(Debug)]
pub(in crate::shard) struct ShardReplication {
    core: ReplicationCore,
    leading: Leading,
    following: Following,
    inbound: InboundStreams,
    isr_proposals: IsrProposals,
    stalls: DiskStalls,
    floor_reports: FloorReports,
    drains: Drains,
    candidacies: Candidacies,
    history_waits: HistoryWaits,
    repairs: Repairs,
}

impl ShardReplication {
    pub fn new(config: ReplicationConfig) -> Self {
        Self {
            core: ReplicationCore::new(config),
            leading: Leading::new(config.catch_up_bytes_per_second),
            following: Following::new(config.seed),
            inbound: InboundStreams::default(),
            isr_proposals: IsrProposals::default(),
            stalls: DiskStalls::default(),
            floor_reports: FloorReports::default(),
            drains: Drains::default(),
            candidacies: Candidacies::default(),
            history_waits: HistoryWaits::default(),
            repairs: Repairs::default(),
        }
    }

    #[inline]
    pub fn set_now(&mut self, now: Instant) {
        self.core.now = now;
    }

    pub fn share_catch_up_pacer(&mut self, pacer: SharedRateLimiter) {
        self.leading.share_catch_up_pacer(pacer);
    }

    pub fn set_catch_up_limit(&mut self, bytes_per_second: Option<u64>) {
        self.leading.set_catch_up_limit(&mut self.core, bytes_per_second);
    }

    pub fn set_throttles(&mut self, throttles: Throttles) {
        self.leading.set_throttles(&mut self.core, throttles);
    }

    pub fn is_empty(&self) -> bool {
        self.core.streams.is_empty()
    }

    /// Sends the collected messages and ISR proposals.
    pub fn work(&mut self, replicas: &mut Replicas) {
        self.stalls.watch_disk(&mut self.core, replicas);
        self.floor_reports.report_change(&mut self.core, replicas);
        let health = FollowerHealth::new(&self.leading, &self.stalls);
        while let Some(slot) = replicas.full_followers.pop_to_hand_over() {
            self.drains.begin_for_full_disk(&mut self.core, health, replicas, slot);
        }
        self.drains.step_changed(&mut self.core, health, replicas);
        while let Some(slot) = replicas.full_followers.pop_to_shrink() {
            self.maybe_expand_isr(replicas, slot);
        }
        let is_quiet = replicas.changed.is_empty()
            && replicas.progressed.is_empty()
            && self.core.is_quiet()
            && self.isr_proposals.is_quiet()
            && self.following.is_quiet();
        if is_quiet {
            return;
        }
        self.isr_proposals.send(&mut self.core);
        self.core.send_handovers();
        self.leading.schedule_changed(&mut self.core, replicas);
        for slot in replicas.progressed.drain(..) {
            self.following.schedule_ack(slot);
        }
        while let Some(unused) = self.following.service_links(&mut self.core, &self.repairs, replicas) {
            self.close_stream(unused, CloseReason::Superseded);
        }
        self.following.send_acks(&mut self.core, replicas);
        while let Some(conn) = self.core.streams.pop_active() {
            self.leading.pump(&mut self.core, replicas, conn);
            self.core.streams.flush(&mut self.core.outputs, conn);
        }
    }

    #[inline]
    pub fn poll_output(&mut self) -> Option<ReplicationOutput> {
        self.core.outputs.pop_front()
    }

    pub fn poll_timeout(&self) -> Option<Instant> {
        self.core.timers.next()
    }

    pub fn on_timeout(&mut self, replicas: &mut Replicas) {
        while let Some(timer) = self.core.timers.pop_due(self.core.now) {
            let core = &mut self.core;
            let health = FollowerHealth::new(&self.leading, &self.stalls);
            match timer {
                ReplicationTimer::Link(node, shard) => self.following.on_link_due(core, (node, shard)),
                ReplicationTimer::Stalled => self.retry_stalled(replicas),
                ReplicationTimer::Watermarks => self.leading.send_watermarks(core, replicas),
                ReplicationTimer::CatchUp => core.streams.activate_all(),
                ReplicationTimer::Throttle => self.leading.release_throttled(core),
                ReplicationTimer::Lag => self.isr_proposals.check_lag(core, health, replicas),
                ReplicationTimer::Summary => core.log_summary(replicas.shard),
                ReplicationTimer::Candidate(slot) => self.decide(replicas, slot),
                ReplicationTimer::Epochs(slot) => self.ask_leader_again(replicas, slot),
                ReplicationTimer::Resign(slot) => {
                    self.candidacies.resign_if_damaged(core, &self.leading, replicas, slot)
                }
                ReplicationTimer::Drain(slot) => self.drains.on_timer(core, health, replicas, slot),
                ReplicationTimer::Repair(slot) => self.step_repair(replicas, slot),
                ReplicationTimer::Continue(slot) => self.retry_continue_history(replicas, slot),
                ReplicationTimer::RangeRequest => self.on_range_timeout(replicas),
                ReplicationTimer::Join(slot) => self.retry_join(replicas, slot),
                ReplicationTimer::Disk => self.stalls.check_disk(core, &self.leading, replicas),
                ReplicationTimer::Floor => self.floor_reports.on_timer(core, replicas),
                // Followers whose disks stand still leave the ISRs, and those whose disks work again return.
                ReplicationTimer::StalledPeers => {
                    self.stalls.expire_reports(core);
                    replicas.partitions.taken().for_each(|slot| self.maybe_expand_isr(replicas, slot));
                }
            }
        }
    }

    /// Handles a change of the cluster's nodes. If a node has a new broker epoch, its old replication connections are
    /// closed. The progress that the node had acknowledged as a follower is discarded.
    pub fn on_nodes(&mut self, replicas: &mut Replicas, nodes: &[PeerNode]) {
        self.core.peers.set_nodes(nodes);
        self.leading.forget_removed_nodes(&self.core.peers);
        for conn in self.core.streams.conns() {
            let peer = self.core.streams.peer(conn);
            if peer.is_some_and(|peer| self.core.peers.has_restarted(peer.node, peer.epoch)) {
                self.close_stream(conn, CloseReason::StalePeer);
            }
        }
        let health = FollowerHealth::new(&self.leading, &self.stalls);
        self.isr_proposals.maybe_expand_all_isrs(&mut self.core, health, replicas);
        self.decide_all(replicas);
    }

    pub fn on_shard_command(&mut self, replicas: &mut Replicas, directive: ShardCommand) {
        match directive {
            ShardCommand::Peers(peers) => {
                self.core.peers.set_capabilities(&peers);
                replicas.peers_take_any_batch = peers.iter().all(|peer| peer.supports_space);
                replicas.storage.store_removed(self.core.peers.all_support_veto());
                self.decide_all(replicas);
            }
            ShardCommand::Elected(all) => self.candidacies.announce_elections(all),
            ShardCommand::Quorums(all) => self.candidacies.announce_quorums(all),
            ShardCommand::Vetoes(all) => self.candidacies.announce_vetoes(all),
            ShardCommand::Added(all) => self.candidacies.announce_added(all),
            ShardCommand::Successions(all) => self.drains.announce(all),
            ShardCommand::Slack(slack) => self.core.slack = slack,
            ShardCommand::Verify => {
                replicas.storage.verify();
                for slot in self.repairs.slots() {
                    self.repairs.wake(&mut self.core, replicas, slot);
                }
            }
            ShardCommand::AcceptLoss(partition) => self.accept_loss(replicas, partition),
        }
    }

    fn maybe_expand_isr(&mut self, replicas: &mut Replicas, slot: Slot) {
        let health = FollowerHealth::new(&self.leading, &self.stalls);
        self.isr_proposals.maybe_expand_isr(&mut self.core, health, replicas, slot);
    }

    pub fn on_isr_refused(
        &mut self,
        replicas: &mut Replicas,
        id: PartitionId,
        partition_epoch: PartitionEpoch,
        refusal: IsrRefusal,
    ) {
        in_sync::on_isr_refused(&mut self.core, replicas, id, partition_epoch, refusal);
    }

    pub fn on_stream_read(
        &mut self,
        replicas: &mut ReplicaCore,
        read: StreamRead,
        result: Result<Vec<Bytes>, ReadFault>,
    ) {
        if let Some(damaged) = self.leading.on_stream_read(&mut self.core, replicas, read, result) {
            self.repairs.wake(&mut self.core, replicas, damaged);
        }
    }

    pub fn release_acks(&mut self) {
        self.following.release_acks(&self.core);
    }

    /// Closes every stream to a leader, so that no more records are received.
    pub fn stop_following(&mut self) {
        for conn in self.core.streams.conns() {
            if self.core.streams.peer(conn).is_some_and(|peer| peer.leads) {
                self.close_stream(conn, CloseReason::Stopping);
            }
        }
    }

    pub fn close_all(&mut self) {
        for conn in self.core.streams.conns() {
            self.close_stream(conn, CloseReason::Stopping);
        }
    }

    /// Returns the current state of replication, and its counters.
    pub fn stats(&self, replicas: &ReplicaCore) -> ReplicationStats {
        let mut stats = self.core.counters;
        for partition in replicas.partitions.iter() {
            let Some(in_sync) = partition.in_sync() else {
                let is_following = partition.follower().is_some();
                stats.following += u64::from(is_following);
                stats.offline += u64::from(!is_following);
                continue;
            };
            let (records, time) = in_sync.lag(self.core.now, partition.log_end());
            stats.leading += 1;
            stats.under_replicated += u64::from(in_sync.len() < in_sync.replicas());
            stats.under_min_isr += u64::from(partition.is_under_min());
            stats.lag_records_max = stats.lag_records_max.max(records);
            stats.lag_max = stats.lag_max.max(time);
        }
        stats.streams_out = self.core.streams.peers().filter(|peer| !peer.leads).count() as u64;
        stats.streams_in = self.core.streams.peers().filter(|peer| peer.leads).count() as u64;
        stats
    }

    pub fn follower_stats(&self, replicas: &ReplicaCore) -> Vec<FollowerStats> {
        self.leading.follower_stats(self.core.now, replicas)
    }

    pub fn silent_streams(&self, now: Instant) -> Vec<(crate::ids::NodeId, std::time::Duration)> {
        self.leading.silent_streams(now, self.core.slack)
    }

    pub fn observe(&self, now: Instant, replicas: &ReplicaCore) -> Vec<observation::Stream> {
        self.leading.observe(now, replicas)
    }
}
