//! Copies the last segments out of adopted files, so that a shard's dead bytes stay below a quarter of its live ones.
//!
//! An adopted file stays until its last name is gone, so one log that outlives the others would keep many times its
//! bytes on the disk. The work goes in rounds:
//!
//! 1. A *survey* adds up what this shard's logs use of each file, and counts the names of the files that have changed.
//! 2. The emptiest files are written anew as ordinary segments. A file that has changed since the last survey, or is
//!    about to expire, will soon need less copying or none, and waits.
//! 3. A checkpoint frees them. At most one journal file's worth is copied before it, so little room is enough.
//!
//! While the disk is below the node's goal of free space, nearly all dead bytes are too many.

use std::cmp::Reverse;
use std::time::Duration;

use super::backlog::Backlog;
use super::core::StorageCore;
use super::disk_queue::StorageOp;
use super::obsolete::ObsoleteSegments;
use crate::ids::Map;
use crate::log::checkpoint::Damage;
use crate::log::disk::{DiskEvent, DiskOp, SegmentName};
use crate::log::{Slot, adopted};
use crate::time::Instant;

/// The live bytes that justify one dead byte.
pub(super) const LIVE_PER_DEAD: u64 = 4;
/// The same while the disk is below its goal.
const LIVE_PER_DEAD_BELOW_GOAL: u64 = 32;
const SURVEY_EVERY: Duration = Duration::from_secs(10);
const TIGHT_SURVEY_EVERY: Duration = Duration::from_secs(1);
/// The next survey comes this much later for each file whose names it has to count again.
const DELAY_PER_FOREIGN_FILE: Duration = Duration::from_millis(10);
/// A file whose last segment expires within this time is left to retention.
const EXPIRES_SOON_MS: u64 = 60_000;
/// The number of logs and segments that a survey visits between two pauses.
const VISITS_PER_STEP: usize = 4096;
/// An idle journal keeps adopted files across restarts. A survey recognizes those of this many incarnations.
const INCARNATIONS_RECOGNIZED: u64 = 32;
const WARN_EVERY: Duration = Duration::from_secs(60);
const STEP_PAUSE: Duration = Duration::from_millis(1);
const BUSY_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct Evacuator {
    /// The adopted files at the last survey, by the generation of their segments.
    files: Map<u32, AdoptedFile>,
    /// The sum of their dead bytes.
    dead_bytes: u64,
    /// The further dead bytes in the parts that the journal's names stand for. No copy frees them, but they count.
    journal_dead_bytes: u64,
    round: Option<Box<EvacuationRound>>,
    /// When the round goes on, or when the last one has ended.
    at: Instant,
    /// Whether a round is due although the shard's segments are as the last one saw them.
    is_round_wanted: bool,
    /// The number and size of those segments.
    surveyed: (u64, u64),
    delay: Duration,
    next_warning_at: Instant,
}

#[derive(Debug, Default)]
struct EvacuationRound {
    survey: Option<Survey>,
    /// The files whose names are yet to be counted. The last one is next.
    uncounted: Vec<u32>,
    is_counting: bool,
    /// The files that may be evacuated. The last one is next.
    queue: Vec<u32>,
    /// What is left of the file that is being evacuated.
    leaving: Vec<(Slot, SegmentName)>,
    /// What was copied out of files that still exist.
    unfreed_bytes: u64,
}

#[derive(Debug, Default)]
struct Survey {
    /// The slot of the next log, and the index of its next segment.
    next: (u32, usize),
    files: Map<u32, AdoptedFile>,
}

#[derive(Debug, Default)]
struct AdoptedFile {
    /// The number and size of this shard's segments in the file.
    names: u64,
    live_bytes: u64,
    /// All names of the file, and its size. Both are 0 until they are counted.
    links: u64,
    file_bytes: u64,
    /// Those of `names` whose logs were dropped since the survey.
    dropped_names: u64,
    /// When retention by age removes the last of these segments.
    expires_ms: i64,
    /// Whether the survey before saw the same segments.
    is_settled: bool,
    /// All segments if the file was sparse before, and else the first one.
    segments: Vec<(Slot, SegmentName)>,
}

/// Whether a file of `file_bytes` keeps too many dead bytes for its `live_bytes`.
pub(super) fn is_sparse(live_bytes: u64, file_bytes: u64) -> bool {
    file_bytes.saturating_sub(live_bytes) > live_bytes / LIVE_PER_DEAD
}

impl AdoptedFile {
    /// Returns the number of names that the journal, other shards or a backup have.
    fn foreign_names(&self) -> u64 {
        self.links.saturating_sub(self.names)
    }

    /// Returns this shard's part of the file. Each name stands for an equal one, so the shards' parts add up.
    fn held_bytes(&self) -> u64 {
        self.file_bytes * self.names / self.links.max(self.names)
    }

    fn dead_bytes(&self) -> u64 {
        if self.dropped_names >= self.names { 0 } else { self.held_bytes().saturating_sub(self.live_bytes) }
    }

    /// Returns what the journal's name adds to [`Self::dead_bytes`], if the journal has the file.
    fn journal_dead_bytes(&self) -> u64 {
        let held_bytes = self.file_bytes * (self.names + 1) / self.links.max(self.names + 1);
        held_bytes.saturating_sub(self.live_bytes) - self.dead_bytes()
    }

    fn is_sparse(&self, core: &StorageCore) -> bool {
        let live_per_dead = if core.space.is_below_goal() { LIVE_PER_DEAD_BELOW_GOAL } else { LIVE_PER_DEAD };
        self.dead_bytes() > self.live_bytes / live_per_dead
    }
}

/// Whether the segment may be written anew. Compaction would replace it anyway, and a repair needs it as it is.
fn may_leave(core: &StorageCore, damage: Option<&Damage>, slot: Slot, name: SegmentName) -> bool {
    let Some(log) = core.logs.live(slot).filter(|_| core.logs.has_segment(slot, name)) else { return false };
    let end = log.segments[log.segments.partition_point(|segment| segment.base < name.base)].end;
    let is_damaged = damage.is_some_and(|damage| {
        // A suspect log may soon be truncated, so a copy could be wasted. But it cannot catch up until the disk has room.
        let may_be_truncated = damage.is_tail_suspect && !core.space.is_tight();
        may_be_truncated || damage.holes.iter().any(|hole| hole.start < end && hole.end >= name.base)
    });
    !is_damaged && !log.config.compact && !log.is_rebuilt && !core.logs.is_leaving(slot)
}

/// Returns the generations that segments have if they are links to a file of the shard's journal.
fn generations_in_journal(core: &StorageCore) -> impl Iterator<Item = u32> {
    let journal = core.journal.as_ref().expect("a running log has a journal");
    let (id, last) = (journal.journal_id(), journal.incarnation());
    journal.file_numbers().flat_map(move |file| {
        (last.saturating_sub(INCARNATIONS_RECOGNIZED - 1)..=last)
            .map(move |incarnation| adopted::generation(id, incarnation, file))
    })
}

fn segments_of(core: &StorageCore) -> (u64, u64) {
    (core.counts.segments, core.counts.segment_bytes)
}

impl Evacuator {
    /// Has the files surveyed, because a log has adopted one.
    pub fn on_adopted(&mut self, now: Instant) {
        if !std::mem::replace(&mut self.is_round_wanted, true)
            && self.files.is_empty()
            && self.round.is_none()
        {
            self.at = now;
        }
    }

    /// Has the files surveyed if a log that was recovered, or has come from another shard, has adopted any.
    pub fn on_log(&mut self, core: &StorageCore, slot: Slot) {
        if core.logs.live(slot).is_some_and(|log| log.segments.iter().any(|segment| segment.is_adopted())) {
            self.on_adopted(core.now);
        }
    }

    /// Has the files of the recovered logs surveyed. Without any, the shard needs no room to evacuate one.
    pub fn on_recovered(&mut self, core: &StorageCore) {
        core.logs.slots().for_each(|slot| self.on_log(core, slot));
        if !self.is_round_wanted {
            core.space.set_largest_file(core.config.journal.shard, 0);
        }
    }

    /// Takes the files that go with a dropped log out of the dead bytes. Until the next survey they would count twice
    /// for the balancer, as dead and as free.
    pub fn on_dropped(&mut self, core: &mut StorageCore, slot: Slot) {
        let log = core.logs.get(slot).expect("it is being dropped");
        for segment in log.segments.iter().filter(|segment| segment.is_adopted()) {
            let Some(file) = self.files.get_mut(&segment.generation) else { continue };
            let before = file.dead_bytes();
            file.dropped_names += 1;
            // A file that is being evacuated was subtracted already.
            self.dead_bytes = self.dead_bytes.saturating_sub(before - file.dead_bytes());
        }
        core.space.set_dead_bytes(self.all_dead_bytes());
    }

    /// Has the files surveyed, because the disk has fallen below its goal.
    pub fn on_below_goal(&mut self) {
        self.is_round_wanted |= !self.files.is_empty();
    }

    /// Leaves the rewriter to a repair for a while, unless the repair waits for room.
    pub fn give_way(&mut self, core: &StorageCore) {
        if self.round.is_some() && !core.space.is_tight() {
            self.at = core.now + SURVEY_EVERY;
        }
    }

    /// Ends the round and asks for the reserve, because a copy has found no room.
    pub fn on_no_room(&mut self, core: &StorageCore) {
        core.space.want_reserve(0);
        if let Some(round) = &mut self.round {
            round.leaving.clear();
            round.queue.clear();
        }
    }

    /// Returns when to call [`Self::step`], provided that no segment is being rewritten.
    pub fn due(&self, core: &StorageCore) -> Option<Instant> {
        let due = match &self.round {
            Some(round) => (!round.is_counting).then_some(self.at),
            None if self.is_round_wanted
                || (!self.files.is_empty() && self.surveyed != segments_of(core)) =>
            {
                Some(
                    self.at
                        + self.delay
                        + if core.space.is_tight() { TIGHT_SURVEY_EVERY } else { SURVEY_EVERY },
                )
            }
            None => None,
        };
        due.filter(|_| core.is_serving())
    }

    fn all_dead_bytes(&self) -> u64 {
        self.dead_bytes + self.journal_dead_bytes
    }

    /// Whether the shard has too many dead bytes, or needs all that it can get.
    fn has_cause(&self, core: &StorageCore) -> bool {
        core.space.is_tight()
            || core.space.is_below_goal()
            || self.all_dead_bytes() > core.counts.segment_bytes / LIVE_PER_DEAD
    }

    /// Returns a segment that is to be written anew now. One that cannot be is found again by a later survey.
    pub fn step<'a>(
        &mut self,
        core: &mut StorageCore,
        obsolete: &mut ObsoleteSegments,
        backlog: &Backlog,
        damage_of: impl Fn(Slot) -> Option<&'a Damage>,
    ) -> Option<(Slot, SegmentName)> {
        self.due(core).filter(|&at| at <= core.now)?;
        if self.round.is_some() && core.space.is_in_trial() {
            self.at = core.now + BUSY_PAUSE / 2;
            return None;
        }
        self.at = core.now + STEP_PAUSE;
        let mut round = self.round.take().unwrap_or_else(|| {
            (self.is_round_wanted, self.surveyed) = (false, segments_of(core));
            core.space.measure_soon();
            Box::new(EvacuationRound { survey: Some(Survey::default()), ..EvacuationRound::default() })
        });
        let is_free = |core: &StorageCore, &(slot, name): &(Slot, SegmentName)| {
            may_leave(core, damage_of(slot), slot, name)
        };
        let mut segment = None;
        if round.survey.is_some() {
            self.continue_survey(core, &mut round);
        } else if let Some(generation) = round.uncounted.last() {
            let segment = self.files[generation].segments[0].1;
            round.is_counting = true;
            core.issue(StorageOp::CountLinks, |op| DiskOp::CountLinks { op, segment });
        } else if !round.leaving.is_empty() {
            if backlog.has_slack(core) || core.space.is_tight() || core.is_disk_full() {
                segment = round.leaving.pop().filter(|segment| is_free(core, segment));
            } else {
                self.at = core.now + BUSY_PAUSE;
            }
        } else if !self.take_next_file(core, &mut round, is_free) {
            if round.unfreed_bytes == 0 {
                self.end_round(core);
                return None;
            }
            self.free_copied_files(core, obsolete, &mut round);
        }
        self.round = Some(round);
        segment
    }

    fn continue_survey(&mut self, core: &mut StorageCore, round: &mut EvacuationRound) {
        let Survey { next: (slot, at), files } = round.survey.as_mut().expect("the caller saw it");
        for _ in 0..VISITS_PER_STEP {
            let Some((log, segment)) =
                core.logs.live(Slot(*slot)).and_then(|log| Some((log, log.segments.get(*at)?)))
            else {
                (*slot, *at) = (*slot + 1, 0);
                if *slot as usize >= core.logs.slots_used() {
                    return self.end_survey(core, round);
                }
                continue;
            };
            *at += 1;
            if segment.is_adopted() {
                let file = files.entry(segment.generation).or_default();
                let retention_ms = log.config.retention_ms.filter(|_| log.config.delete);
                let expires_ms =
                    retention_ms.map_or(i64::MAX, |ms| segment.max_timestamp_ms.saturating_add(ms));
                file.expires_ms = file.expires_ms.max(expires_ms);
                file.live_bytes += segment.bytes;
                file.names += 1;
                if file.names == 1
                    || self.files.get(&segment.generation).is_some_and(|old| old.is_sparse(core))
                {
                    file.segments.push((Slot(*slot), log.name(segment)));
                }
            }
        }
    }

    fn end_survey(&mut self, core: &mut StorageCore, round: &mut EvacuationRound) {
        let mut files = round.survey.take().expect("a survey is under way").files;
        let has_cause = self.has_cause(core);
        for (generation, file) in &mut files {
            let same = |old: &&AdoptedFile| (old.names, old.live_bytes) == (file.names, file.live_bytes);
            if let Some(old) = self.files.get(generation).filter(same) {
                (file.links, file.file_bytes, file.is_settled) = (old.links, old.file_bytes, true);
            }
            // A backup may have linked a file that is about to be copied.
            if file.links != file.names || (has_cause && file.is_sparse(core)) {
                round.uncounted.push(*generation);
            }
        }
        self.files = files;
        self.queue_if_counted(core, round);
    }

    pub fn handle(&mut self, core: &mut StorageCore, event: DiskEvent) {
        let mut round = self.round.take().expect("links are counted in a round");
        assert!(std::mem::take(&mut round.is_counting), "links are counted for one file at a time");
        let DiskEvent::LinksCounted { result, .. } = event else { unreachable!("{event:?} counts no links") };
        let generation = round.uncounted.pop().expect("it stays until it is counted");
        let file = self.files.get_mut(&generation).expect("the survey has found it");
        // Segments may have been removed since the survey. The next one sees that.
        (file.links, file.file_bytes) =
            result.map_or((0, 0), |(links, bytes)| (links.max(file.names), bytes));
        self.queue_if_counted(core, &mut round);
        self.round = Some(round);
    }

    fn queue_if_counted(&mut self, core: &mut StorageCore, round: &mut EvacuationRound) {
        if !round.uncounted.is_empty() {
            return;
        }
        self.dead_bytes = self.files.values().map(AdoptedFile::dead_bytes).sum();
        let in_journal = generations_in_journal(core).filter_map(|generation| self.files.get(&generation));
        self.journal_dead_bytes = in_journal.map(AdoptedFile::journal_dead_bytes).sum();
        core.space.set_dead_bytes(self.all_dead_bytes());
        let largest_bytes = self.files.values().map(|file| file.file_bytes).max().unwrap_or(0);
        core.space.set_largest_file(core.config.journal.shard, largest_bytes);
        let is_ready = |file: &AdoptedFile| {
            // If retention is long overdue, it goes by another time or is held back.
            let expires_soon = file.expires_ms.abs_diff(core.wall_ms()) < EXPIRES_SOON_MS;
            file.is_settled
                && file.is_sparse(core)
                && file.segments.len() as u64 == file.names
                && !expires_soon
        };
        round.queue =
            self.files.iter().filter(|(_, file)| is_ready(file)).map(|(&generation, _)| generation).collect();
        // Files with other names come last, in an order that is the same on all shards.
        round.queue.sort_unstable_by_key(|generation| {
            let file = &self.files[generation];
            let live_share =
                if file.foreign_names() > 0 { u64::MAX } else { file.live_bytes * 1024 / file.file_bytes };
            Reverse((live_share, *generation))
        });
    }

    /// Begins to evacuate the next file, passes over it, or waits for the shard's turn. Returns `false` if there is
    /// none to take before the copied ones are freed.
    fn take_next_file(
        &mut self,
        core: &mut StorageCore,
        round: &mut EvacuationRound,
        is_free: impl Fn(&StorageCore, &(Slot, SegmentName)) -> bool,
    ) -> bool {
        let Some(generation) = round.queue.last().copied().filter(|_| self.has_cause(core)) else {
            return false;
        };
        let file = &self.files[&generation];
        let missing_bytes =
            core.space.bytes_missing_to_evacuate(file.live_bytes, file.foreign_names(), file.links);
        let is_in_budget = round.unfreed_bytes + file.live_bytes <= core.config.journal.file_bytes;
        if round.unfreed_bytes > 0 && (missing_bytes > 0 || !is_in_budget) {
            return false;
        }
        if !file.segments.iter().all(|segment| is_free(core, segment)) {
            round.queue.pop();
        } else if missing_bytes > 0 {
            core.space.want_reserve(missing_bytes);
            if core.now >= self.next_warning_at {
                self.next_warning_at = core.now + WARN_EVERY;
                tracing::warn!(
                    shard = %core.config.journal.shard, missing_bytes,
                    "disk full: no room to free deleted records; if this repeats, free or add the missing bytes"
                );
            }
            round.queue.clear();
        } else if core.space.try_begin_evacuation() {
            round.queue.pop();
            round.leaving.clone_from(&file.segments);
            round.unfreed_bytes += file.live_bytes;
            self.dead_bytes = self.dead_bytes.saturating_sub(file.dead_bytes());
        } else {
            self.at = core.now + BUSY_PAUSE / 2;
        }
        true
    }

    fn free_copied_files(
        &mut self,
        core: &mut StorageCore,
        obsolete: &mut ObsoleteSegments,
        round: &mut EvacuationRound,
    ) {
        // Meanwhile the disk is measured, and another shard can take its turn.
        self.at = core.now + BUSY_PAUSE;
        if obsolete.has_adopted() || core.io.is_removing_obsolete(None) {
            return obsolete.hurry(core.now);
        }
        round.unfreed_bytes = 0;
        core.space.end_evacuation();
        core.space.measure_soon();
        core.space.set_dead_bytes(self.all_dead_bytes());
    }

    fn end_round(&mut self, core: &StorageCore) {
        let foreign = self.files.values().filter(|file| file.links != file.names).count();
        self.is_round_wanted |= foreign > 0 || self.files.values().any(|file| file.is_sparse(core));
        self.delay = DELAY_PER_FOREIGN_FILE * u32::try_from(foreign).unwrap_or(u32::MAX);
        self.at = core.now;
    }
}
