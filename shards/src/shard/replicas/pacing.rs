//! Decides which writers are slowed down, from their recent rates and from what waits for the disk.

use super::backlog_pacer::BacklogPacer;
use super::bulk_pacer::BulkPacer;
use super::core::{ReplicaCore, ReplicasTimer};
use super::fairness::{Fairness, FlowRates, WriterFlow};
use crate::log::Slot;
use crate::log::disk::DISK_WINDOW_BYTES;
use crate::log::journal::Marker;
use crate::mail::{Acks, Durability};
use crate::time::Instant;

/// Small durable appends make the shard urgent up to this multiple of a modest rate. A faster flow is bulk in small pieces.
const URGENT_RATE_FACTOR: u64 = 16;

#[derive(Debug)]
pub struct Pacing {
    flow_rates: FlowRates,
    bulk_pacer: BulkPacer,
    backlog_pacer: BacklogPacer,
}

impl Pacing {
    pub fn new(backlog_bytes_max: u64) -> Self {
        Self {
            flow_rates: FlowRates::default(),
            bulk_pacer: BulkPacer::new(DISK_WINDOW_BYTES),
            backlog_pacer: BacklogPacer::new(backlog_bytes_max),
        }
    }

    pub fn fairness(&self) -> &Fairness {
        &self.flow_rates.fairness
    }

    pub fn set_fairness(&mut self, fairness: Fairness) {
        self.flow_rates.fairness = fairness;
        fairness.disk_window_bytes.into_iter().for_each(|bytes| self.set_disk_window(bytes));
    }

    pub fn set_disk_window(&mut self, bytes: usize) {
        self.bulk_pacer.window_bytes = bytes;
    }

    pub fn set_slow_flushes(&mut self, are_slow: bool) {
        self.bulk_pacer.are_flushes_slow = are_slow;
    }

    pub fn urgent_until(&self) -> Instant {
        self.bulk_pacer.urgent_until
    }

    /// Counts an append for its flow, and returns whether that is modest.
    pub fn charge(
        &mut self,
        core: &ReplicaCore,
        flow: WriterFlow,
        slot: Slot,
        len: usize,
        acks: Acks,
    ) -> bool {
        let (recent, fairness) = (self.flow_rates.charge(core.now, flow, len), self.flow_rates.fairness);
        let is_durable = acks == Acks::All && core.partitions[slot].durability() == Durability::Fsync;
        if is_durable && len <= fairness.small_bytes && recent <= URGENT_RATE_FACTOR * fairness.modest_bytes {
            self.bulk_pacer.mark_urgent(core.now);
        }
        self.flow_rates.is_modest(core.now, recent)
    }

    /// Counts a batch that a follower has appended. Small durable ones make the shard urgent as a client's do.
    pub fn on_replicated(&mut self, core: &mut ReplicaCore, slot: Slot, len: usize) {
        let flow = WriterFlow::Replicated(core.partitions[slot].id);
        self.charge(core, flow, slot, len, Acks::All);
        core.usage.charge(core.now, Some(core.partitions[slot].id), len);
        self.on_appended(core, flow, slot, len);
    }

    /// Notes which journal write holds an append, for the pace of bulk.
    pub fn on_appended(&mut self, core: &mut ReplicaCore, flow: WriterFlow, slot: Slot, len: usize) {
        if self.flow_rates.fairness.paces_backlog
            && let Some(until) = self.backlog_pacer.on_appended(core.now, len)
        {
            core.timers.set(ReplicasTimer::Pause, until);
        }
        if core.now >= self.bulk_pacer.urgent_until {
            return;
        }
        let marker = core.storage.last_marker();
        if self.is_modest(core, flow) {
            if core.partitions[slot].durability() == Durability::Fsync {
                self.bulk_pacer.on_small(marker);
            }
        // Another leader's bulk is paced there. Counted here, it could shut out this shard's own for good.
        } else if !matches!(flow, WriterFlow::Replicated(_)) {
            self.bulk_pacer.on_bulk(core.now, marker, len);
            if len <= self.fairness().small_bytes && self.bulk_pacer.wants_early_flush(len) {
                core.storage.flush_soon();
            }
        }
    }

    pub fn is_modest(&self, core: &ReplicaCore, flow: WriterFlow) -> bool {
        self.flow_rates.is_modest(core.now, self.flow_rates.recent(core.now, flow))
    }

    /// Whether a follower delays its acknowledgement to slow the partition's producers down. Otherwise they would fill
    /// its log, and the stream would stall for all its partitions.
    pub fn must_throttle_leader(&self, core: &ReplicaCore, slot: Slot) -> bool {
        let recent = || self.flow_rates.recent_replicated(core.now, core.partitions[slot].id);
        if core.storage.over_backlog() {
            return !self.flow_rates.is_modest(core.now, recent());
        }
        self.backlog_pacer.holds() && self.flow_rates.is_heavy(core.now, recent())
    }

    /// Whether the answers to `flow` wait for the disk. A flow that `is_held` still gets them in order once it is modest.
    pub fn must_throttle(&self, core: &ReplicaCore, flow: WriterFlow, is_held: impl Fn() -> bool) -> bool {
        if core.storage.over_backlog() {
            return !self.is_modest(core, flow) || is_held() || core.storage.lacks_space();
        }
        // A pause gives each flow one turn, so a flow with little in flight would get little of the disk.
        self.backlog_pacer.holds()
            && (is_held() || self.flow_rates.is_heavy(core.now, self.flow_rates.recent(core.now, flow)))
    }

    /// Whether `len` bytes of bulk must wait for the next flush.
    pub fn holds_bulk(&self, now: Instant, len: usize) -> bool {
        self.bulk_pacer.holds(now, len, len <= self.fairness().small_bytes)
    }

    pub fn on_flushed(&mut self, core: &mut ReplicaCore, upto: Marker) {
        self.bulk_pacer.on_flushed(upto);
        if self.backlog_pacer.on_flushed(core.now, core.storage.unflushed_bytes()) {
            core.timers.set(ReplicasTimer::Pause, core.now);
        }
    }

    pub fn end_pause(&mut self) {
        assert!(self.backlog_pacer.holds(), "only a pause sets the timer");
        self.backlog_pacer.end_pause();
    }
}
