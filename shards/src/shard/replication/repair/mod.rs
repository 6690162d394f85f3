//! Repairs the replicas of a shard, one segment at a time (rule R42).
//!
//! The storage finds the holes and writes the segments. This module chooses when, and gets the batches (`fetching.rs`):
//! a follower from its leader, and a leader from each follower in turn. Other replicas' requests are served in
//! `supplying.rs`. A *pass* tries each hole of a log once. If holes are left, the next pass follows after a delay, or
//! when something has changed that may help.

mod aside;
mod fetching;
mod report;
mod supplying;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use self::fetching::Asking;
use super::bursts::Kind;
use super::candidacy::RESIGN_AFTER;
use super::{Replication, Timer};
use crate::batch;
use crate::ids::Offset;
use crate::log::Slot;
use crate::log::storage::{ReadFault, RepairEvent};
use crate::repair::{Directive, RepairStats};
use crate::shard::replicas::{RepairRead, Replicas};
use crate::time::Instant;

/// The delay while a log's files are busy.
const BUSY_WAIT: Duration = Duration::from_millis(20);
/// The delay after the first pass that leaves holes. It doubles with each further one.
const PASS_WAIT_MIN: Duration = Duration::from_millis(100);
const PASS_WAIT_MAX: Duration = Duration::from_secs(60);
/// How much of a repaired log is read at a time, and the pause between such reads.
const DERIVE_BYTES: usize = 256 * 1024;
const DERIVE_PAUSE: Duration = Duration::from_millis(1);

#[derive(Debug, Default)]
pub(super) struct Repairs {
    /// The replicas that have holes, or that must be read again.
    all: BTreeMap<Slot, Repair>,
    /// The segment that the storage is writing.
    job: Option<Job>,
    /// The replicas that wait for that to end.
    queue: BTreeSet<Slot>,
    /// For each replica, the committed offsets that were set aside last.
    set_aside: BTreeMap<Slot, Range<Offset>>,
    counts: RepairStats,
}

#[derive(Debug, Default)]
struct Repair {
    /// This pass has tried the holes before this offset.
    from: Offset,
    /// The number of passes in a row that have left holes.
    passes: u32,
    /// No pass begins before this time, so that passes in vain take a small share of the disk.
    rests_until: Instant,
    /// Whether every other replica has said in this pass that it lacks a range too.
    is_hopeless: bool,
    accepts_loss: bool,
    is_deriving: bool,
    /// The number of missing offsets when that was last logged.
    logged: u64,
}

#[derive(Debug)]
struct Job {
    slot: Slot,
    began: Instant,
    /// Whether committed records are set aside, instead of a hole repaired.
    is_aside: bool,
    /// Whether nobody supplied what the segment lacks.
    is_given_up: bool,
    asking: Option<Asking>,
}

impl Replication {
    pub fn on_directive(&mut self, replicas: &mut Replicas, directive: Directive) {
        match directive {
            Directive::Peers(peers) => {
                self.peers = peers.iter().map(|peer| (peer.node, *peer)).collect();
                self.decide_all(replicas);
            }
            Directive::Elected(all) => {
                self.candidacies.elected =
                    all.into_iter().map(|elected| (elected.partition, elected)).collect();
            }
            Directive::Quorums(all) => self.candidacies.quorums = all.into_iter().collect(),
            Directive::Verify => {
                replicas.storage.verify();
                for slot in self.repairs.all.keys().copied().collect::<Vec<_>>() {
                    self.wake_repair(replicas, slot);
                }
            }
            Directive::AcceptLoss(partition) => {
                let Some(slot) = replicas.slot(partition) else { return };
                let is_elected =
                    replicas.partitions[slot].is_leader() || self.candidacies.all.contains_key(&slot);
                if let Some(repair) = self.repairs.all.get_mut(&slot).filter(|_| is_elected) {
                    (repair.accepts_loss, repair.from, repair.rests_until) = (true, Offset::ZERO, self.now);
                    self.wake_repair(replicas, slot);
                }
                self.end_patience(replicas, slot);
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
            RepairEvent::Changed => self.on_replica_changed(replicas, slot),
            RepairEvent::Wanted(range) => self.on_wanted(replicas, slot, range),
            RepairEvent::Ended { range, is_done } => self.on_rewritten(replicas, slot, range, is_done),
        }
    }

    /// Acts on a change of what the replica lacks, or of how far it has compacted.
    fn on_replica_changed(&mut self, replicas: &mut Replicas, slot: Slot) {
        let cleaned = replicas.storage.cleaned(slot);
        let Some(partition) = replicas.recovering(slot) else { return };
        if !partition.compares {
            partition.removal.removed = partition.removal.removed.max(cleaned);
        }
        let (id, is_blind) = (partition.id, partition.derived_end().is_some());
        let was_damaged = self.repairs.all.contains_key(&slot);
        if is_blind || replicas.storage.damage(slot).is_some_and(|damage| !damage.holes.is_empty()) {
            self.repairs.all.entry(slot).or_default();
            self.wake_repair(replicas, slot);
        } else if was_damaged {
            self.forget_repair(slot);
            replicas.unrepairable.remove(&slot);
            replicas.beyond_repair.remove(&slot);
            self.log_event(Kind::Repaired, format_args!("{}: the log is whole again", replicas.named(id)));
        }
        match self.subscription(slot) {
            Some(subscription) => self.tell_standing(replicas, slot, subscription),
            None => self.agree_on_removal(replicas, slot),
        }
        if was_damaged {
            // Followers that lack the same range try again.
            self.tell_all_terms(replicas, slot);
            self.resume_held(replicas, slot);
            self.decide(replicas, slot);
        }
    }

    /// Lets a damaged replica try again soon. Call this when something has changed that may help it.
    pub(super) fn wake_repair(&mut self, replicas: &Replicas, slot: Slot) {
        let Some(repair) = self.repairs.all.get(&slot) else { return };
        self.timers.set_at_latest(Timer::Repair(slot), repair.rests_until.max(self.now));
        if replicas.partitions[slot].is_leader() {
            self.timers.set_at_latest(Timer::Resign(slot), self.now + RESIGN_AFTER);
        }
    }

    pub(super) fn is_in_repair(&self, slot: Slot) -> bool {
        self.repairs.all.contains_key(&slot) || self.repairs.job.as_ref().is_some_and(|job| job.slot == slot)
    }

    pub fn forget_repair(&mut self, slot: Slot) {
        self.repairs.all.remove(&slot);
        self.repairs.queue.remove(&slot);
        self.repairs.set_aside.remove(&slot);
        self.timers.cancel(Timer::Repair(slot));
        self.timers.cancel(Timer::Resign(slot));
    }

    pub(super) fn step_repair(&mut self, replicas: &mut Replicas, slot: Slot) {
        // In recovery the log end is not known yet. The replica's first assignment wakes the repair.
        let may_run = replicas.storage.is_running() && !replicas.is_stopping;
        let Some(partition) = replicas.partitions.get(slot).filter(|_| may_run) else { return };
        // Only a log that agrees with its leader's, or that is the best, may be completed from others.
        let subscription = self.subscription(slot);
        let is_settled = partition.is_leader()
            || subscription.is_some()
            || self.candidacies.all.get(&slot).is_some_and(|candidate| candidate.is_best);
        let (derived_end, log_end, owed) =
            (partition.derived_end(), partition.log_end(), partition.removal.owed);
        self.log_damage(replicas, slot);
        let Some(repair) = self.repairs.all.get_mut(&slot) else { return };
        let holes = replicas.storage.damage(slot).map_or(&[][..], |damage| &damage.holes);
        let has_untried = holes.iter().any(|hole| hole.end > repair.from || hole.start >= repair.from);
        let has_holes = !holes.is_empty();
        match derived_end {
            Some(from) if !repair.is_deriving && !holes.iter().any(|hole| hole.contains(&from)) => {
                repair.is_deriving = true;
                let why = RepairRead::Derive(from, replicas.storage.last_cut(slot));
                replicas.read_for_repair(slot, from..log_end, DERIVE_BYTES, why);
            }
            None if !has_holes => return self.on_replica_changed(replicas, slot),
            _ => {}
        }
        if !has_holes || !is_settled {
            return;
        }
        // No other log can fill such a hole. A leader passes the lead on, and starts anew as a follower (rule R40).
        let is_stale = !repair.accepts_loss && replicas.has_lost_tombstones(slot, owed);
        if self.repairs.job.is_some() {
            self.repairs.queue.insert(slot);
        } else if is_stale && let Some(subscription) = subscription {
            if !self.is_of_level_7(subscription.0) {
                return self.empty_stale(replicas, slot, subscription, owed);
            }
            // The leader answers when it is this follower's turn.
            self.tell_standing(replicas, slot, subscription);
            self.end_pass(replicas, slot);
        } else if !has_untried || is_stale {
            self.end_pass(replicas, slot);
        } else if replicas.storage.begin_repair(slot, repair.from) {
            self.repairs.job =
                Some(Job { slot, began: self.now, is_aside: false, is_given_up: false, asking: None });
        } else {
            self.timers.set(Timer::Repair(slot), self.now + BUSY_WAIT);
        }
    }

    fn end_pass(&mut self, replicas: &mut Replicas, slot: Slot) {
        let repair = self.repairs.all.get_mut(&slot).expect("the caller found it");
        let wait = PASS_WAIT_MIN.saturating_mul(1 << repair.passes.min(20)).min(PASS_WAIT_MAX);
        (repair.from, repair.passes, repair.accepts_loss) = (Offset::ZERO, repair.passes + 1, false);
        repair.rests_until = repair.rests_until.max(self.now + PASS_WAIT_MIN);
        let (is_hopeless, due) =
            (std::mem::take(&mut repair.is_hopeless), repair.rests_until.max(self.now + wait));
        if !self.gives_way(replicas, slot, is_hopeless) && is_hopeless {
            self.on_unrepairable(replicas, slot);
        }
        // Without other replicas, only an operator can change anything.
        if !is_hopeless || self.candidacies.others(slot).next().is_some() {
            self.timers.set(Timer::Repair(slot), due);
        }
    }

    fn on_rewritten(&mut self, replicas: &mut Replicas, slot: Slot, range: Range<Offset>, is_done: bool) {
        let job = self.repairs.job.take().expect("the storage writes only what it is told to");
        self.timers.cancel(Timer::Want);
        if job.is_aside {
            self.on_set_aside(replicas, slot, range, is_done);
        } else {
            self.repairs.counts.repairs += u64::from(is_done);
            if let Some(repair) = self.repairs.all.get_mut(&slot) {
                if job.is_given_up {
                    repair.from = range.end;
                }
                // A repair that was cancelled or that the disk failed is tried again.
                let rest = if is_done { Duration::ZERO } else { (self.now - job.began) * 4 };
                let again = if is_done || job.is_given_up { Duration::ZERO } else { rest.max(PASS_WAIT_MIN) };
                repair.rests_until = self.now + if repair.accepts_loss { again } else { rest.max(again) };
                self.timers.set(Timer::Repair(slot), self.now + again);
            }
        }
        self.repairs.queue.remove(&slot);
        while self.repairs.job.is_none()
            && let Some(next) = self.repairs.queue.pop_first()
        {
            self.step_repair(replicas, next);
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
            RepairRead::Supply(conn, handle, want) => {
                self.on_supply_read(replicas, slot, (conn, handle), want, result)
            }
            RepairRead::Aside(from) => self.on_aside_read(replicas, slot, from, result),
            RepairRead::Derive(from, cut) => {
                let holds = replicas.partitions[slot].derived_end() == Some(from)
                    && replicas.storage.last_cut(slot) == cut;
                self.derive(replicas, slot, result.ok().filter(|_| holds).unwrap_or_default());
            }
        }
    }

    /// Derives producers and transactions from the next batches of a repaired log.
    fn derive(&mut self, replicas: &mut Replicas, slot: Slot, batches: Vec<Bytes>) {
        let Some(repair) = self.repairs.all.get_mut(&slot) else { return };
        repair.is_deriving = false;
        let pause = if batches.is_empty() { PASS_WAIT_MIN } else { DERIVE_PAUSE };
        self.timers.set(Timer::Repair(slot), self.now + pause);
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
            replicas.storage.on_replica_changed(slot);
            self.on_replica_changed(replicas, slot);
        }
    }
}
