//! Carries out the repairs of a shard's replicas, one segment at a time (rule R42).
//!
//! The storage finds the holes and writes the segments, and `partition/repair.rs` chooses the steps. This module gets the
//! batches (`fetching.rs`): a follower from its leader, and a leader from each follower in turn. Other replicas' requests
//! are served in `../supplying.rs`.

mod fetching;
mod report;
mod set_aside;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

pub(super) use self::fetching::MissingRange;
use self::fetching::RepairFetch;
pub(super) use self::report::on_unrepairable;
use super::candidacy::{Candidacies, RESIGN_AFTER};
use super::core::ReplicationCore;
use super::leading::Leading;
use super::log_lines::LogLineKind;
use super::timer::ReplicationTimer;
use crate::batch;
use crate::ids::{ConnId, Map, Offset};
use crate::log::Slot;

use crate::marks::{self, RareBranch};
use crate::partition::repair::{
    LogCondition, PASS_WAIT_MIN, RepairSource, RepairStep, Repairability, ReplicaRepair, RewriteOutcome,
};
use crate::repair::RepairStats;
use crate::shard::replicas::{RepairRead, ReplicaCore, Replicas};
use crate::stream::Handle;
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
    set_aside: Map<Slot, Range<Offset>>,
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
    /// The segment's holes from this offset on stay, since no replica has what one of them lacks.
    lost_from: Option<Offset>,
    fetch: Option<RepairFetch>,
}

/// Those who may supply what one replica lacks.
#[derive(Clone, Copy)]
pub(super) struct Suppliers<'a> {
    /// A follower's subscription to its leader.
    pub leader: Option<(ConnId, Handle)>,
    /// A leader's followers.
    pub leading: &'a Leading,
    /// The replicas that have answered a candidate.
    pub candidacies: &'a Candidacies,
}

/// A step of a repair that concerns other jobs too.
#[must_use]
pub(super) enum RepairProgress {
    /// The log lacks nothing any more.
    Whole,
    /// Each hole has been tried once.
    PassEnded,
    /// A stale follower has recopied its log, and may take records again.
    Recopied,
}

impl Suppliers<'_> {
    fn contains(self, slot: Slot, source: (ConnId, Handle)) -> bool {
        self.leader == Some(source)
            || self.leading.log_infos(slot).any(|(of, _)| (of.conn, of.handle) == source)
            || self.candidacies.answers(slot).iter().any(|answer| answer.id() == source)
    }

    /// Returns the end of the longest follower of a compacted log, if each ends in a hole or is stale like the leader. No
    /// pass may show that loss: a stale leader fills no hole, and these followers get no further markers (rule R42a).
    pub fn stuck_followers_end(self, replicas: &ReplicaCore, slot: Slot) -> Option<Offset> {
        let end = self.leading.log_infos(slot).map(|(_, log)| log.log_end).max()?;
        let is_stale = replicas.has_lost_tombstones(slot, Offset::ZERO);
        let is_stuck = (is_stale || replicas.partitions[slot].config().log.compact)
            && self.leading.log_infos(slot).count() == self.candidacies.others(slot).count()
            && self
                .leading
                .log_infos(slot)
                .all(|(_, log)| (is_stale && log.is_stale) || replicas.is_in_hole(slot, log.log_end));
        is_stuck.then_some(end)
    }
}

impl RepairJob {
    fn new(slot: Slot, began: Instant, is_aside: bool) -> Self {
        Self { slot, began, is_aside, is_for_damage: false, is_given_up: false, lost_from: None, fetch: None }
    }
}

fn facts(replicas: &ReplicaCore, slot: Slot, source: RepairSource) -> LogCondition<'_> {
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

impl Repairs {
    /// Returns the replicas that have holes, or that must be read again.
    pub fn slots(&self) -> Vec<Slot> {
        self.all.keys().copied().collect()
    }

    pub fn is_damaged(&self, slot: Slot) -> bool {
        self.all.contains_key(&slot)
    }

    /// Has a replica read its producers and transactions again, from `from` on.
    pub fn on_underived(&mut self, replicas: &mut ReplicaCore, slot: Slot, from: Offset) {
        replicas.recovering(slot).into_iter().for_each(|p| p.stop_deriving(from));
        self.all.entry(slot).or_default();
    }

    /// Lets an elected replica give up what no other has.
    pub fn accept_loss(&mut self, core: &mut ReplicationCore, replicas: &ReplicaCore, slot: Slot) {
        if let Some(repair) = self.all.get_mut(&slot) {
            repair.accept_loss(core.now);
            self.wake(core, replicas, slot);
        }
    }

    /// Begins or ends a replica's repair, by what it lacks now. Returns `false` if the replica is gone.
    pub fn update(&mut self, core: &mut ReplicationCore, replicas: &mut ReplicaCore, slot: Slot) -> bool {
        let cleaned = replicas.storage.cleaned(slot);
        let Some(partition) = replicas.recovering(slot) else { return false };
        if !partition.compares {
            partition.removal.on_removed(cleaned);
        }
        let (id, lacks_producer_state) = (partition.id, partition.derived_end().is_some());
        let was_damaged = self.all.contains_key(&slot);
        replicas.distrust_if_tail_suspect(slot);
        if lacks_producer_state || self.misses_tombstones(slot) || !replicas.holes(slot).is_empty() {
            self.all.entry(slot).or_default();
            self.wake(core, replicas, slot);
        } else if was_damaged {
            self.forget(core, slot);
            let partition = &mut replicas.partitions[slot];
            (partition.repairability, partition.removal.recopied) = (Repairability::default(), Offset::ZERO);
            core.log_event(
                LogLineKind::Repaired,
                format_args!("{}: the log is whole again", replicas.named(id)),
            );
        }
        true
    }

    /// Lets a damaged replica try again soon. Call this when something has changed that may help it.
    pub fn wake(&mut self, core: &mut ReplicationCore, replicas: &ReplicaCore, slot: Slot) {
        let Some(repair) = self.all.get_mut(&slot) else { return };
        core.timers.set_at_latest(ReplicationTimer::Repair(slot), repair.wake().max(core.now));
        if replicas.partitions[slot].is_leader() {
            core.timers.set_at_latest(ReplicationTimer::Resign(slot), core.now + RESIGN_AFTER);
        }
    }

    pub fn is_in_repair(&self, slot: Slot) -> bool {
        self.all.contains_key(&slot) || self.job.as_ref().is_some_and(|job| job.slot == slot)
    }

    pub fn misses_tombstones(&self, slot: Slot) -> bool {
        self.all.get(&slot).is_some_and(|repair| repair.misses_tombstones)
    }

    /// Sets whether a follower's log ends before tombstones that its leader may have removed. Returns whether that changed.
    pub fn set_misses_tombstones(
        &mut self,
        core: &mut ReplicationCore,
        slot: Slot,
        misses_tombstones: bool,
    ) -> bool {
        let has_changed = self.misses_tombstones(slot) != misses_tombstones;
        if has_changed {
            self.all.entry(slot).or_default().misses_tombstones = misses_tombstones;
            core.timers.set_at_latest(ReplicationTimer::Repair(slot), core.now);
        }
        has_changed
    }

    pub fn forget(&mut self, core: &mut ReplicationCore, slot: Slot) {
        self.all.remove(&slot);
        self.queue.remove(&slot);
        self.set_aside.remove(&slot);
        core.timers.cancel(ReplicationTimer::Repair(slot));
        core.timers.cancel(ReplicationTimer::Resign(slot));
    }

    /// Takes the next step of a replica's repair.
    pub fn step(
        &mut self,
        core: &mut ReplicationCore,
        replicas: &mut Replicas,
        slot: Slot,
        suppliers: Suppliers<'_>,
    ) -> Option<RepairProgress> {
        // In recovery the log end is not known yet, and before the first assignment no read is checked against the epochs
        // (rule R62). That assignment wakes the repair.
        let may_run = replicas.storage.is_running() && replicas.topics.is_some() && !replicas.is_stopping;
        let partition = replicas.partitions.get(slot).filter(|_| may_run)?;
        let is_best = suppliers.candidacies.is_best(slot);
        let source = match suppliers.leader {
            Some(_) if partition.trust.is_rebuilt() => RepairSource::None,
            Some(_) => RepairSource::Leader,
            None if partition.is_leader() || is_best => RepairSource::Followers,
            None => RepairSource::None,
        };
        self.log_damage(replicas, slot);
        let repair = self.all.get_mut(&slot)?;
        let log = facts(replicas, slot, source);
        let (step, end) = (repair.next(&log), log.offsets.end);
        if let Some(from) = repair.poll_derive(&log) {
            let why = RepairRead::Derive(from, replicas.storage.last_truncation(slot));
            replicas.read_for_repair(slot, from..end, DERIVE_BYTES, why);
        }
        match step {
            RepairStep::Wait => {}
            RepairStep::Whole => return Some(RepairProgress::Whole),
            RepairStep::EndPass => return Some(RepairProgress::PassEnded),
            RepairStep::Resume => return Some(RepairProgress::Recopied),
            RepairStep::Fill(_) | RepairStep::Recopy(_) if self.job.is_some() => {
                self.queue.insert(slot);
            }
            RepairStep::Fill(_) | RepairStep::Recopy(_) => {
                if !self.begin_job(core, replicas, slot, step, source) {
                    retry_soon(core, slot);
                }
            }
        }
        None
    }

    fn set_job(&mut self, job: RepairJob) {
        assert!(self.job.is_none(), "the storage writes one segment at a time");
        self.job = Some(job);
    }

    /// Has the storage begin the segment of `step`. Returns `false` if the log's files are busy.
    fn begin_job(
        &mut self,
        core: &ReplicationCore,
        replicas: &mut ReplicaCore,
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
                    partition.forget_derived(partition.log_start());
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
        self.set_job(RepairJob {
            is_for_damage: !self.misses_tombstones(slot),
            ..RepairJob::new(slot, core.now, false)
        });
        let repair = self.all.get_mut(&slot).expect("the caller found it");
        repair.on_begun(step, &facts(replicas, slot, source));
        // The new segment lowers `cleaned`, since its supplier may have compacted less (rule R58).
        let (cleaned, partition) = (replicas.storage.cleaned(slot), &mut replicas.partitions[slot]);
        partition.removal.on_applied(cleaned);
        true
    }

    /// Follows [`RepairProgress::PassEnded`]. Returns the ranges that are lost, and when to try again.
    pub fn end_pass(&mut self, now: Instant, slot: Slot) -> (Vec<Range<Offset>>, Instant) {
        self.all.get_mut(&slot).expect("it has just taken a step").end_pass(now)
    }

    pub fn on_rewritten(
        &mut self,
        core: &mut ReplicationCore,
        replicas: &mut ReplicaCore,
        slot: Slot,
        range: Range<Offset>,
        is_done: bool,
    ) {
        let job = self.job.take().expect("the storage writes only what it is told to");
        core.timers.cancel(ReplicationTimer::RangeRequest);
        if job.is_aside {
            self.on_set_aside(replicas, slot, range, is_done);
        } else {
            self.counts.repairs += u64::from(is_done && job.is_for_damage);
            let outcome = match is_done {
                true => RewriteOutcome::Done,
                false if job.is_given_up => RewriteOutcome::NotSupplied,
                false => RewriteOutcome::Cancelled,
            };
            if let Some((from, repair)) = job.lost_from.zip(self.all.get_mut(&slot)) {
                repair.on_no_source(from.max(range.start)..range.end);
            }
            self.on_segment_repaired(core, replicas, &job, outcome, range.end);
        }
        self.queue.remove(&slot);
    }

    /// Returns a replica that has waited for its turn, while the storage is writing no segment.
    pub fn pop_queued(&mut self) -> Option<Slot> {
        if self.job.is_some() { None } else { self.queue.pop_first() }
    }

    fn on_segment_repaired(
        &mut self,
        core: &mut ReplicationCore,
        replicas: &mut ReplicaCore,
        job: &RepairJob,
        outcome: RewriteOutcome,
        end: Offset,
    ) {
        let Some(partition) = replicas.partitions.get_mut(job.slot) else { return };
        let Some(repair) = self.all.get_mut(&job.slot) else { return };
        let (recopied, next) = repair.on_rewritten(core.now, outcome, end, core.now - job.began);
        core.timers.set(ReplicationTimer::Repair(job.slot), next);
        if recopied > partition.removal.recopied {
            partition.removal.recopied = recopied;
            // The checkpoint also frees the room of the old segment.
            partition.removal.on_applied(recopied);
            replicas.storage.checkpoint_soon();
        }
    }

    /// Derives producers and transactions from the next batches of a repaired log. Returns whether these were the last.
    pub fn derive(
        &mut self,
        core: &mut ReplicationCore,
        replicas: &mut Replicas,
        slot: Slot,
        batches: Vec<Bytes>,
    ) -> bool {
        let Some(repair) = self.all.get_mut(&slot) else { return false };
        repair.on_derived();
        let pause = if batches.is_empty() { PASS_WAIT_MIN } else { DERIVE_PAUSE };
        core.timers.set(ReplicationTimer::Repair(slot), core.now + pause);
        for batch in &batches {
            let header = batch::parse_header(batch).expect("a read checks its batches");
            let base = header.base().expect("a stored batch has an offset");
            replicas.partitions[slot].derive(core.now, &header, base, batch);
            if header.producer.is_some() {
                replicas.arm_producers(slot);
                replicas.count_producers(slot);
            }
        }
        let is_done = replicas.partitions[slot].derived_end().is_none();
        if is_done {
            marks::reach(RareBranch::LogReread);
            replicas.storage.on_replica_changed(slot);
        }
        is_done
    }
}

/// Repeats a step for which the replica's files or its disk were not ready.
pub(super) fn retry_soon(core: &mut ReplicationCore, slot: Slot) {
    core.timers.set(ReplicationTimer::Repair(slot), core.now + BUSY_RETRY_DELAY);
}
