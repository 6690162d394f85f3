//! Decides the steps of one replica's repair (rules R40, R42 and R57). This module is pure.
//!
//! A *pass* tries each hole once. If holes are left, the next pass follows after a delay, or when something has changed
//! that may help.
//!
//! A log is *stale* if it may hold records whose tombstones it can no longer get: they were in a hole, or behind its
//! end, and the other logs have removed them. A stale follower *recopies* its segments from the leader, oldest first. Each
//! new segment is written beside the old one and then takes its place, so the replica never has fewer records than before.

use std::ops::Range;
use std::time::Duration;

use super::tombstone_removal::TombstoneRemoval;
use crate::ids::Offset;
use crate::marks::{self, RareBranch};
use crate::time::Instant;

/// The delay after the first pass that leaves holes. It doubles with each further one.
pub(crate) const PASS_WAIT_MIN: Duration = Duration::from_millis(100);
const PASS_WAIT_MAX: Duration = Duration::from_secs(60);

/// As a lost range, says that no repair can fill any hole.
pub(crate) const ALL_OFFSETS: Range<Offset> = Offset::ZERO..Offset(u64::MAX);

/// What has come of a replica's attempts to get the records that it lacks.
#[derive(Debug, Default)]
pub(crate) struct Repairability {
    /// The ranges in which only an operator can close a hole. Holes elsewhere may still be filled.
    pub lost: Vec<Range<Offset>>,
    /// See [`ReplicaLogInfo::is_beyond_repair`](crate::stream::ReplicaLogInfo::is_beyond_repair).
    pub is_beyond_repair: bool,
}

impl Repairability {
    pub fn is_unrepairable(&self) -> bool {
        !self.lost.is_empty()
    }

    /// Returns the parts of `hole` that are lost.
    pub fn lost_in(&self, hole: Range<Offset>) -> impl Iterator<Item = Range<Offset>> {
        let parts = self.lost.iter().map(move |lost| lost.start.max(hole.start)..lost.end.min(hole.end));
        parts.filter(|part| !part.is_empty())
    }
}

/// The replicas from which a log may be completed. Only a log that agrees with its leader's, or that is the best, has any.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RepairSource {
    None,
    Leader,
    Followers,
}

/// The log, as it is when a step is chosen.
#[derive(Clone, Debug)]
pub(crate) struct LogCondition<'a> {
    pub offsets: Range<Offset>,
    pub holes: &'a [Range<Offset>],
    pub derived_end: Option<Offset>,
    pub cleaned: Offset,
    pub removal: TombstoneRemoval,
    pub source: RepairSource,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RepairStep {
    /// Nothing can be done until something changes.
    Wait,
    /// Writes the segment with the first hole from this offset on anew, and fetches only what it lacks.
    Fill(Offset),
    /// Fetches the whole segment with this offset.
    Recopy(Offset),
    /// The log that ended before removed tombstones is recopied, and may take what follows.
    Resume,
    EndPass,
    Whole,
}

/// How the writing of a segment has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RewriteOutcome {
    Done,
    /// Nobody supplied what the segment lacks.
    NotSupplied,
    /// The log has changed meanwhile, or the disk failed.
    Cancelled,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum RepairPhase {
    #[default]
    Idle,
    /// Once the segment is written, all its records before `fetched_to` and all earlier ones are from another log.
    Rewriting { fetched_to: Offset },
}

const RECOPYING: RepairPhase = RepairPhase::Rewriting { fetched_to: Offset(u64::MAX) };

#[derive(Debug, Default)]
pub(crate) struct ReplicaRepair {
    phase: RepairPhase,
    /// This pass has tried the holes before this offset.
    from: Offset,
    /// The number of passes in a row that have left holes.
    passes: u32,
    /// No pass begins before this time, so that passes in vain take a small share of the disk.
    backoff_until: Instant,
    /// What this pass has found for [`Repairability::lost`].
    lost: Vec<Range<Offset>>,
    accepts_loss: bool,
    is_deriving: bool,
    /// Whether the log ends before tombstones that its leader may have removed.
    pub misses_tombstones: bool,
    /// The number of missing offsets when that was last logged.
    pub logged: u64,
}

impl ReplicaRepair {
    /// Notes a change that may help, and returns when the next pass may begin.
    pub fn wake(&mut self) -> Instant {
        // The pass under way may have missed the change, so the next one follows soon.
        if self.phase != RepairPhase::Idle || self.from > Offset::ZERO {
            self.passes = 0;
        }
        self.backoff_until
    }

    pub fn accepts_loss(&self) -> bool {
        self.accepts_loss
    }

    /// Begins a pass that gives up what no replica has.
    pub fn accept_loss(&mut self, now: Instant) {
        (self.accepts_loss, self.from, self.backoff_until) = (true, Offset::ZERO, now);
    }

    fn is_stale(&self, log: &LogCondition<'_>) -> bool {
        self.misses_tombstones
            || (!self.accepts_loss
                && log.removal.has_lost_tombstones(log.offsets.start, log.cleaned, log.holes))
    }

    /// Whether the segment under way would hide tombstones that were found to be lost since it was begun.
    pub fn fills_stale_log(&self, log: &LogCondition<'_>) -> bool {
        ![RepairPhase::Idle, RECOPYING].contains(&self.phase) && self.is_stale(log)
    }

    /// Returns the offset from which the log is to be read now, for its producers and transactions. Call
    /// [`Self::on_derived`] when that read has ended.
    pub fn poll_derive(&mut self, log: &LogCondition<'_>) -> Option<Offset> {
        let is_recopying =
            self.phase == RECOPYING || (self.is_stale(log) && log.source == RepairSource::Leader);
        let from = log.derived_end.filter(|from| !log.holes.iter().any(|hole| hole.contains(from)))?;
        (!is_recopying && !std::mem::replace(&mut self.is_deriving, true)).then_some(from)
    }

    pub fn on_derived(&mut self) {
        self.is_deriving = false;
    }

    pub fn next(&self, log: &LogCondition<'_>) -> RepairStep {
        if log.holes.is_empty() && !self.misses_tombstones {
            return if log.derived_end.is_none() { RepairStep::Whole } else { RepairStep::Wait };
        }
        if log.source == RepairSource::None || self.phase != RepairPhase::Idle {
            return RepairStep::Wait;
        }
        if !self.is_stale(log) {
            let has_untried = log.holes.iter().any(|hole| hole.end > self.from || hole.start >= self.from);
            return if has_untried { RepairStep::Fill(self.from) } else { RepairStep::EndPass };
        }
        let from = log.removal.recopied.max(log.offsets.start);
        match log.source {
            RepairSource::Leader if from >= log.offsets.end => RepairStep::Resume,
            RepairSource::Leader if self.from <= from => RepairStep::Recopy(from),
            // A leader passes the lead on, and recopies as a follower.
            _ => RepairStep::EndPass,
        }
    }

    /// Notes that the storage has begun `step`, which [`Self::next`] has just returned for `log`.
    pub fn on_begun(&mut self, step: RepairStep, log: &LogCondition<'_>) {
        assert_eq!(self.phase, RepairPhase::Idle, "one segment is written at a time");
        assert_ne!(log.source, RepairSource::None, "records come only from a log that agrees");
        self.phase = match step {
            RepairStep::Recopy(_) => {
                assert_eq!(
                    log.source,
                    RepairSource::Leader,
                    "only a leader is sure to have applied the tombstones"
                );
                marks::reach(RareBranch::RecopyBegins);
                RECOPYING
            }
            RepairStep::Fill(from) => {
                assert!(!self.is_stale(log), "a filled hole would hide the lost tombstones");
                marks::reach(RareBranch::RepairBegins);
                let own_from = log.removal.recopied.max(log.offsets.start);
                let first = log.holes.first().filter(|hole| from <= hole.start && hole.start <= own_from);
                RepairPhase::Rewriting { fetched_to: first.map_or(Offset::ZERO, |hole| hole.end) }
            }
            other => unreachable!("{other:?} writes no segment"),
        };
    }

    /// Notes that the holes in `range` stay, because every other replica lacks records there too.
    pub fn on_no_source(&mut self, range: Range<Offset>) {
        match self.lost.last_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            _ => self.lost.push(range),
        }
    }

    /// Takes the end of the segment that ends at `end` and kept the disk busy for `took`. Returns the offset before which
    /// all records are now from another log, and the time of the next step.
    pub fn on_rewritten(
        &mut self,
        now: Instant,
        outcome: RewriteOutcome,
        end: Offset,
        took: Duration,
    ) -> (Offset, Instant) {
        // The segment was begun by an earlier repair if the log was whole for a moment.
        let fetched_to = match std::mem::take(&mut self.phase) {
            RepairPhase::Rewriting { fetched_to } if outcome == RewriteOutcome::Done => fetched_to.min(end),
            _ => Offset::ZERO,
        };
        let (rest, again) = match outcome {
            RewriteOutcome::Done => (Duration::ZERO, Duration::ZERO),
            RewriteOutcome::NotSupplied => {
                self.from = end;
                (took * 4, Duration::ZERO)
            }
            RewriteOutcome::Cancelled => (took * 4, (took * 4).max(PASS_WAIT_MIN)),
        };
        marks::reach(if outcome == RewriteOutcome::Done {
            RareBranch::RepairDone
        } else {
            RareBranch::RepairFails
        });
        self.backoff_until = now + if self.accepts_loss { again } else { rest.max(again) };
        (fetched_to, now + again)
    }

    /// Returns the ranges that this pass has found to be lost, and the time of the next pass.
    pub fn end_pass(&mut self, now: Instant) -> (Vec<Range<Offset>>, Instant) {
        assert_eq!(self.phase, RepairPhase::Idle, "a pass ends between segments");
        let wait = PASS_WAIT_MIN.saturating_mul(1 << self.passes.min(20)).min(PASS_WAIT_MAX);
        (self.from, self.passes, self.accepts_loss) = (Offset::ZERO, self.passes + 1, false);
        self.backoff_until = self.backoff_until.max(now + PASS_WAIT_MIN);
        (std::mem::take(&mut self.lost), self.backoff_until.max(now + wait))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOLES: [Range<Offset>; 2] = [Offset(12)..Offset(13), Offset(31)..Offset(32)];

    /// Returns a follower's log of 50 records, whose leader has removed tombstones up to 40.
    fn log(cleaned: u64) -> LogCondition<'static> {
        LogCondition {
            offsets: Offset(0)..Offset(50),
            holes: &HOLES,
            derived_end: None,
            cleaned: Offset(cleaned),
            removal: TombstoneRemoval { removed: Offset(40), ..TombstoneRemoval::default() },
            source: RepairSource::Leader,
        }
    }

    /// Carries out the next step, on a segment that ends at `end`.
    fn rewrite(
        repair: &mut ReplicaRepair,
        log: &mut LogCondition<'_>,
        outcome: RewriteOutcome,
        end: u64,
    ) -> RepairStep {
        let step = repair.next(log);
        repair.on_begun(step, log);
        assert_eq!(repair.next(log), RepairStep::Wait);
        let (recopied, _) = repair.on_rewritten(Instant::ZERO, outcome, Offset(end), Duration::ZERO);
        log.removal.recopied = log.removal.recopied.max(recopied);
        step
    }

    #[test]
    fn a_pass_tries_each_hole_once() {
        let (mut repair, mut log) = (ReplicaRepair::default(), log(40));
        assert_eq!(
            rewrite(&mut repair, &mut log, RewriteOutcome::NotSupplied, 20),
            RepairStep::Fill(Offset(0))
        );
        assert_eq!(
            rewrite(&mut repair, &mut log, RewriteOutcome::NotSupplied, 40),
            RepairStep::Fill(Offset(20))
        );
        assert_eq!(repair.next(&log), RepairStep::EndPass);
        repair.end_pass(Instant::ZERO);
        assert_eq!(repair.next(&log), RepairStep::Fill(Offset(0)));
    }

    #[test]
    fn a_change_during_a_pass_ends_the_long_delay_of_the_next() {
        let (mut repair, log) = (ReplicaRepair { passes: 10, ..ReplicaRepair::default() }, log(40));
        for (is_woken, wait) in [(false, PASS_WAIT_MAX), (true, PASS_WAIT_MIN)] {
            repair.wake();
            repair.on_begun(repair.next(&log), &log);
            if is_woken {
                repair.wake();
            }
            repair.on_rewritten(Instant::ZERO, RewriteOutcome::NotSupplied, Offset(40), Duration::ZERO);
            assert_eq!(repair.end_pass(Instant::ZERO).1, Instant::ZERO + wait);
        }
    }

    #[test]
    fn a_hole_with_lost_tombstones_is_filled_only_after_all_before_it_is_recopied() {
        let (mut repair, mut log) = (ReplicaRepair::default(), log(20));
        assert_eq!(
            repair.next(&LogCondition { source: RepairSource::Followers, ..log.clone() }),
            RepairStep::EndPass
        );
        for from in [0, 10, 20, 30] {
            assert_eq!(
                rewrite(&mut repair, &mut log, RewriteOutcome::Done, from + 10),
                RepairStep::Recopy(Offset(from))
            );
        }
        assert_eq!(repair.next(&LogCondition { holes: &[], ..log }), RepairStep::Whole);
    }

    #[test]
    fn a_log_that_ends_before_removed_tombstones_resumes_once_it_is_recopied() {
        let mut repair = ReplicaRepair { misses_tombstones: true, ..ReplicaRepair::default() };
        let mut log = LogCondition {
            offsets: Offset(5)..Offset(10),
            holes: &[],
            derived_end: Some(Offset(5)),
            ..log(0)
        };
        assert_eq!(repair.poll_derive(&log), None);
        assert_eq!(
            rewrite(&mut repair, &mut log, RewriteOutcome::Cancelled, 10),
            RepairStep::Recopy(Offset(5))
        );
        assert_eq!(rewrite(&mut repair, &mut log, RewriteOutcome::Done, 10), RepairStep::Recopy(Offset(5)));
        assert_eq!(repair.next(&log), RepairStep::Resume);
    }
}
