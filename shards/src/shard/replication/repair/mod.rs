//! Carries out the repairs of a shard's replicas, one segment at a time (rule R42).
//!
//! The storage finds the holes and writes the segments, and `partition/repair.rs` chooses the steps. This module gets the
//! batches (`fetching.rs`): a follower from its leader, and a leader from each follower in turn. Other replicas' requests
//! are served in `supplying.rs`.

mod fetching;
mod report;
mod set_aside;
mod supplying;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use self::fetching::RepairFetch;
use super::candidacy::RESIGN_AFTER;
use super::log_lines::LogLineKind;
use super::{ReplicationTimer, ShardReplication};
use crate::batch;
use crate::ids::Offset;
use crate::log::Slot;
use crate::log::storage::{ReadFault, RepairEvent};
use crate::marks::{self, RareBranch};
use crate::partition::repair::{
    LogCondition, PASS_WAIT_MIN, RepairSource, RepairStep, Repairability, ReplicaRepair, RewriteOutcome,
};
use crate::repair::{RepairStats, ShardCommand};
use crate::shard::replicas::{RepairRead, Replicas};
use crate::time::Instant;

/// The delay while a log's files are busy.
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(20);
/// How much of a repaired log is read at a time, and the pause between such reads.
const DERIVE_BYTES: usize = 256 * 1024;
const DERIVE_PAUSE: Duration = Duration::from_millis(1);

#[derive(Debug, Default)]
pub(super) struct Repairs {
    /// The replicas that have holes, or that must be read again.
    all: BTreeMap<Slot, ReplicaRepair>,
    /// The segment that the storage is writing.
    job: Option<RepairJob>,
    /// The replicas that wait for that to end.
    queue: BTreeSet<Slot>,
    /// For each replica, the committed offsets that were set aside last.
    set_aside: BTreeMap<Slot, Range<Offset>>,
    counts: RepairStats,
}

#[derive(Debug)]
struct RepairJob {
    slot: Slot,
    began: Instant,
    /// Whether committed records are set aside, instead of a hole repaired.
    is_aside: bool,
    /// Whether damage is the reason. A log that is recopied because it was away says nothing about its disk.
    is_for_damage: bool,
    /// Whether nobody supplied what the segment lacks.
    is_given_up: bool,
    fetch: Option<RepairFetch>,
}

impl RepairJob {
    fn new(slot: Slot, began: Instant, is_aside: bool) -> Self {
        Self { slot, began, is_aside, is_for_damage: false, is_given_up: false, fetch: None }
    }
}

fn facts(replicas: &Replicas, slot: Slot, source: RepairSource) -> LogCondition<'_> {
    let partition = &replicas.partitions[slot];
    LogCondition {
        offsets: partition.log_start()..partition.log_end(),
        holes: replicas.holes(slot),
        derived_end: partition.derived_end(),
        cleaned: replicas.storage.cleaned(slot),
        removal: partition.removal,
        source,
    }
}

impl ShardReplication {
    pub fn on_shard_command(&mut self, replicas: &mut Replicas, directive: ShardCommand) {
        match directive {
            ShardCommand::Peers(peers) => {
                self.peers = peers.iter().map(|peer| (peer.node, *peer)).collect();
                replicas.storage.store_removed(self.all_support_veto());
                self.decide_all(replicas);
            }
            ShardCommand::Elected(all) => {
                self.candidacies.elected =
                    all.into_iter().map(|elected| (elected.partition, elected)).collect();
            }
            ShardCommand::Quorums(all) => self.candidacies.quorums = all.into_iter().collect(),
            ShardCommand::Vetoes(all) => self.candidacies.vetoes = all.into_iter().collect(),
            ShardCommand::Successions(all) => self.drains.announced = all.into_iter().collect(),
            ShardCommand::Verify => {
                replicas.storage.verify();
                for slot in self.repairs.all.keys().copied().collect::<Vec<_>>() {
                    self.wake_repair(replicas, slot);
                }
            }
            ShardCommand::AcceptLoss(partition) => {
                let Some(slot) = replicas.slot(partition) else { return };
                let is_elected =
                    replicas.partitions[slot].is_leader() || self.candidacies.all.contains_key(&slot);
                if let Some(repair) = self.repairs.all.get_mut(&slot).filter(|_| is_elected) {
                    repair.accept_loss(self.now);
                    self.wake_repair(replicas, slot);
                }
                self.end_candidate_wait(replicas, slot);
            }
        }
    }

    pub fn on_repair_event(&mut self, replicas: &mut Replicas, slot: Slot, event: RepairEvent) {
        match event {
            RepairEvent::Replayed(mark) => replicas.replay_mark(slot, mark),
            RepairEvent::Rewound(end) => replicas.recovering(slot).into_iter().for_each(|p| p.rewind(end)),
            RepairEvent::Underived(from) => {
                replicas.recovering(slot).into_iter().for_each(|p| p.stop_deriving(from));
                self.repairs.all.entry(slot).or_default();
            }
            RepairEvent::Removed(removed) => {
                if let Some(partition) = replicas.recovering(slot) {
                    partition.removal.on_removed(removed);
                    partition.removal.on_applied(removed);
                }
            }
            RepairEvent::Changed => self.on_replica_changed(replicas, slot),
            RepairEvent::Wanted(range) => self.on_range_needed(replicas, slot, range),
            RepairEvent::Ended { range, is_done } => self.on_rewritten(replicas, slot, range, is_done),
        }
    }

    /// Acts on a change of what the replica lacks, or of how far it has compacted.
    fn on_replica_changed(&mut self, replicas: &mut Replicas, slot: Slot) {
        let cleaned = replicas.storage.cleaned(slot);
        let Some(partition) = replicas.recovering(slot) else { return };
        if !partition.compares {
            partition.removal.on_removed(cleaned);
        }
        let (id, lacks_producer_state) = (partition.id, partition.derived_end().is_some());
        let was_damaged = self.repairs.all.contains_key(&slot);
        replicas.distrust_if_tail_suspect(slot);
        if lacks_producer_state || self.misses_tombstones(slot) || !replicas.holes(slot).is_empty() {
            self.repairs.all.entry(slot).or_default();
            self.wake_repair(replicas, slot);
        } else if was_damaged {
            self.forget_repair(slot);
            let partition = &mut replicas.partitions[slot];
            (partition.repairability, partition.removal.recopied) = (Repairability::default(), Offset::ZERO);
            self.log_event(
                LogLineKind::Repaired,
                format_args!("{}: the log is whole again", replicas.named(id)),
            );
        }
        self.schedule_log_info(replicas, slot);
        self.advance_tombstone_removal(replicas, slot);
        if was_damaged {
            // Followers that lack the same range try again.
            self.broadcast_leader_offsets(replicas, slot);
            self.resume_held(replicas, slot);
            self.decide(replicas, slot);
        }
    }

    /// Lets a damaged replica try again soon. Call this when something has changed that may help it.
    pub(super) fn wake_repair(&mut self, replicas: &Replicas, slot: Slot) {
        let Some(repair) = self.repairs.all.get(&slot) else { return };
        self.timers.set_at_latest(ReplicationTimer::Repair(slot), repair.backoff_until().max(self.now));
        if replicas.partitions[slot].is_leader() {
            self.timers.set_at_latest(ReplicationTimer::Resign(slot), self.now + RESIGN_AFTER);
        }
    }

    pub(super) fn is_in_repair(&self, slot: Slot) -> bool {
        self.repairs.all.contains_key(&slot) || self.repairs.job.as_ref().is_some_and(|job| job.slot == slot)
    }

    pub(super) fn misses_tombstones(&self, slot: Slot) -> bool {
        self.repairs.all.get(&slot).is_some_and(|repair| repair.misses_tombstones)
    }

    /// Sets whether a follower's log ends before tombstones that its leader may have removed. Returns whether that changed.
    pub(super) fn set_misses_tombstones(&mut self, slot: Slot, misses_tombstones: bool) -> bool {
        let has_changed = self.misses_tombstones(slot) != misses_tombstones;
        if has_changed {
            self.repairs.all.entry(slot).or_default().misses_tombstones = misses_tombstones;
            self.timers.set_at_latest(ReplicationTimer::Repair(slot), self.now);
        }
        has_changed
    }

    pub fn forget_repair(&mut self, slot: Slot) {
        self.repairs.all.remove(&slot);
        self.repairs.queue.remove(&slot);
        self.repairs.set_aside.remove(&slot);
        self.timers.cancel(ReplicationTimer::Repair(slot));
        self.timers.cancel(ReplicationTimer::Resign(slot));
    }

    pub(super) fn step_repair(&mut self, replicas: &mut Replicas, slot: Slot) {
        // In recovery the log end is not known yet. The replica's first assignment wakes the repair.
        let may_run = replicas.storage.is_running() && !replicas.is_stopping;
        let Some(partition) = replicas.partitions.get(slot).filter(|_| may_run) else { return };
        let is_best = self.candidacies.all.get(&slot).is_some_and(|candidate| candidate.is_best);
        let source = match self.subscription(slot) {
            _ if replicas.storage.has_unconfirmed_epochs(slot) => RepairSource::None,
            Some(_) => RepairSource::Leader,
            None if partition.is_leader() || is_best => RepairSource::Followers,
            None => RepairSource::None,
        };
        self.log_damage(replicas, slot);
        let Some(repair) = self.repairs.all.get_mut(&slot) else { return };
        let log = facts(replicas, slot, source);
        let (step, end) = (repair.next(&log), log.offsets.end);
        if let Some(from) = repair.poll_derive(&log) {
            let why = RepairRead::Derive(from, replicas.storage.last_truncation(slot));
            replicas.read_for_repair(slot, from..end, DERIVE_BYTES, why);
        }
        let is_done = match step {
            RepairStep::Wait => true,
            RepairStep::Whole => return self.on_replica_changed(replicas, slot),
            RepairStep::EndPass => return self.end_pass(replicas, slot),
            RepairStep::Resume => self.resume_recopied(replicas, slot),
            RepairStep::Fill(_) | RepairStep::Recopy(_) if self.repairs.job.is_some() => {
                self.repairs.queue.insert(slot);
                true
            }
            RepairStep::Fill(_) | RepairStep::Recopy(_) => self.begin_job(replicas, slot, step, source),
        };
        if !is_done {
            self.timers.set(ReplicationTimer::Repair(slot), self.now + BUSY_RETRY_DELAY);
        }
    }

    /// Has the storage begin the segment of `step`. Returns `false` if the log's files are busy.
    fn begin_job(
        &mut self,
        replicas: &mut Replicas,
        slot: Slot,
        step: RepairStep,
        source: RepairSource,
    ) -> bool {
        let has_begun = match step {
            RepairStep::Recopy(at) => {
                // A transaction whose marker is lost with the tombstones would stay open. This also halts compaction,
                // which would keep the files busy.
                let partition = &mut replicas.partitions[slot];
                if self.misses_tombstones(slot) || partition.derived_end().is_some() {
                    partition.stop_deriving(partition.log_start());
                }
                replicas.storage.begin_recopy(slot, at)
            }
            RepairStep::Fill(from) => replicas.storage.begin_repair(slot, from),
            other => unreachable!("{other:?} writes no segment"),
        };
        if !has_begun {
            return false;
        }
        self.repairs.job = Some(RepairJob {
            is_for_damage: !self.misses_tombstones(slot),
            ..RepairJob::new(slot, self.now, false)
        });
        let repair = self.repairs.all.get_mut(&slot).expect("the caller found it");
        repair.on_begun(step, &facts(replicas, slot, source));
        // The new segment lowers `cleaned`, since its supplier may have compacted less (rule R58).
        let (cleaned, partition) = (replicas.storage.cleaned(slot), &mut replicas.partitions[slot]);
        partition.removal.on_applied(cleaned);
        true
    }

    fn end_pass(&mut self, replicas: &mut Replicas, slot: Slot) {
        let (has_no_source, due) =
            self.repairs.all.get_mut(&slot).expect("the caller found it").end_pass(self.now);
        let has_no_source = match self.stuck_followers_end(replicas, slot) {
            Some(end) => !self.truncate_uncommitted(replicas, slot, end),
            None => has_no_source,
        };
        if !self.try_yield_leadership(replicas, slot, has_no_source) && has_no_source {
            self.on_unrepairable(replicas, slot);
        }
        // Without other replicas, only an operator can change anything.
        if !has_no_source || self.candidacies.others(slot).next().is_some() {
            self.timers.set(ReplicationTimer::Repair(slot), due);
        }
    }

    /// Returns the end of the longest follower of a stale leader, if that lies in a hole. Such a leader fills no hole, so
    /// no follower would ever enter the ISR and take the lead.
    fn stuck_followers_end(&self, replicas: &Replicas, slot: Slot) -> Option<Offset> {
        let end = self.log_infos(slot).map(|(_, log)| log.log_end).max()?;
        let is_stuck = replicas.has_lost_tombstones(slot, Offset::ZERO)
            && self.candidacies.leads.get(&slot)?.isr.len() == 1
            && self.log_infos(slot).count() == self.candidacies.others(slot).count()
            && replicas.holes(slot).iter().any(|hole| hole.contains(&end));
        is_stuck.then_some(end)
    }

    fn on_rewritten(&mut self, replicas: &mut Replicas, slot: Slot, range: Range<Offset>, is_done: bool) {
        let job = self.repairs.job.take().expect("the storage writes only what it is told to");
        self.timers.cancel(ReplicationTimer::RangeRequest);
        if job.is_aside {
            self.on_set_aside(replicas, slot, range, is_done);
        } else {
            self.repairs.counts.repairs += u64::from(is_done && job.is_for_damage);
            let outcome = match is_done {
                true => RewriteOutcome::Done,
                false if job.is_given_up => RewriteOutcome::NotSupplied,
                false => RewriteOutcome::Cancelled,
            };
            self.on_segment_repaired(replicas, &job, outcome, range.end);
        }
        self.repairs.queue.remove(&slot);
        while self.repairs.job.is_none()
            && let Some(next) = self.repairs.queue.pop_first()
        {
            self.step_repair(replicas, next);
        }
    }

    fn on_segment_repaired(
        &mut self,
        replicas: &mut Replicas,
        job: &RepairJob,
        outcome: RewriteOutcome,
        end: Offset,
    ) {
        let Some(partition) = replicas.partitions.get_mut(job.slot) else { return };
        let Some(repair) = self.repairs.all.get_mut(&job.slot) else { return };
        let (recopied, next) = repair.on_rewritten(self.now, outcome, end, self.now - job.began);
        self.timers.set(ReplicationTimer::Repair(job.slot), next);
        if recopied > partition.removal.recopied {
            partition.removal.recopied = recopied;
            // The checkpoint also frees the room of the old segment.
            partition.removal.on_applied(recopied);
            replicas.storage.checkpoint_soon();
        }
    }

    pub fn on_repair_read(
        &mut self,
        replicas: &mut Replicas,
        slot: Slot,
        why: RepairRead,
        result: Result<Vec<Bytes>, ReadFault>,
    ) {
        match why {
            _ if replicas.partitions.get(slot).is_none() => {}
            RepairRead::RangeResponse(conn, handle, want) => {
                self.on_supply_read(replicas, slot, (conn, handle), want, result)
            }
            RepairRead::Aside(from) => self.on_aside_read(replicas, slot, from, result),
            RepairRead::Derive(from, cut) => {
                let holds = replicas.partitions[slot].derived_end() == Some(from)
                    && replicas.storage.last_truncation(slot) == cut;
                self.derive(replicas, slot, result.ok().filter(|_| holds).unwrap_or_default());
            }
        }
    }

    /// Derives producers and transactions from the next batches of a repaired log.
    fn derive(&mut self, replicas: &mut Replicas, slot: Slot, batches: Vec<Bytes>) {
        let Some(repair) = self.repairs.all.get_mut(&slot) else { return };
        repair.on_derived();
        let pause = if batches.is_empty() { PASS_WAIT_MIN } else { DERIVE_PAUSE };
        self.timers.set(ReplicationTimer::Repair(slot), self.now + pause);
        for batch in &batches {
            let header = batch::parse_header(batch).expect("a read checks its batches");
            let base = header.base().expect("a stored batch has an offset");
            replicas.partitions[slot].derive(self.now, &header, base, batch);
            if header.producer.is_some() {
                replicas.arm_producers(slot);
                replicas.count_producers(slot);
            }
        }
        if replicas.partitions[slot].derived_end().is_none() {
            marks::reach(RareBranch::LogReread);
            replicas.storage.on_replica_changed(slot);
            self.on_replica_changed(replicas, slot);
        }
    }
}
