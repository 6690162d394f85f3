//! Copies the last segments out of adopted files that are mostly dead.
//!
//! An adopted file stays until its last name is gone, so one log that outlives the others would keep many times its
//! bytes on the disk. A *survey* adds up what this shard's logs use of each file. If two surveys in a row find less than
//! `1 / LIVE_SHARE_MIN`, and the file's other names do not make up for that, its segments are written anew as ordinary
//! ones. The second survey spares a file whose segments all expire at about the same time.

use std::time::Duration;

use super::backlog::Backlog;
use super::core::StorageCore;
use super::disk_queue::StorageOp;
use super::log::PartitionLog;
use crate::ids::Map;
use crate::log::Slot;
use crate::log::checkpoint::Damage;
use crate::log::disk::{DiskEvent, DiskOp, SegmentName};
use crate::time::Instant;

const LIVE_SHARE_MIN: u64 = 3;
const SURVEY_EVERY: Duration = Duration::from_secs(10);
/// The next survey comes this much later for each file that other shards or a backup still use, up to the maximum.
const DELAY_PER_SHARED_FILE: Duration = Duration::from_secs(1);
const DELAY_MAX: Duration = Duration::from_secs(3600);
/// The number of logs and segments that a survey visits between two pauses.
const VISITS_PER_STEP: usize = 4096;
const STEP_PAUSE: Duration = Duration::from_millis(1);
const BUSY_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct Evacuator {
    /// When to go on. `None` while the logs have no small share of any file.
    next_at: Option<Instant>,
    survey: Option<Survey>,
    /// The files that the last survey found mostly dead, by the generation of their segments.
    sparse: Map<u32, ()>,
    /// Those that the survey before it did too. The last one is next.
    queue: Vec<FileUse>,
    is_counting_links: bool,
    /// What is left of the file that is being evacuated.
    leaving: Vec<(Slot, SegmentName)>,
    delay: Duration,
    is_survey_wanted: bool,
    /// A segment from before the start, whose file is yet to be measured. Files may have been larger then.
    sample: Option<SegmentName>,
    sampled_bytes: Option<u64>,
}

#[derive(Debug, Default)]
struct Survey {
    /// The slot of the next log, and the index of its next segment.
    next: (u32, usize),
    files: Map<u32, FileUse>,
}

#[derive(Debug, Default)]
struct FileUse {
    bytes: u64,
    /// Listed only for a file that was mostly dead before.
    segments: Vec<(Slot, SegmentName)>,
}

fn is_sparse(live_bytes: u64, file_bytes: u64) -> bool {
    live_bytes < file_bytes / LIVE_SHARE_MIN
}

/// Whether the segment may be written anew. Compaction would replace it anyway, and a repair needs it as it is.
fn may_leave(core: &StorageCore, damage: Option<&Damage>, slot: Slot, name: SegmentName) -> bool {
    let Some(log) = core.logs.live(slot).filter(|_| core.logs.has_segment(slot, name)) else { return false };
    let end = log.segments[log.segments.partition_point(|segment| segment.base < name.base)].end;
    let is_damaged = damage.is_some_and(|damage| {
        damage.is_tail_suspect || damage.holes.iter().any(|hole| hole.start < end && hole.end >= name.base)
    });
    !is_damaged && !log.config.compact && !log.has_unconfirmed_epochs && !core.logs.is_leaving(slot)
}

impl Evacuator {
    fn file_bytes(&self, core: &StorageCore) -> u64 {
        core.config.journal.file_bytes.max(self.sampled_bytes.unwrap_or(0))
    }

    /// Has the files surveyed from now on, if `bytes` are a small share of one.
    pub fn on_share(&mut self, core: &StorageCore, bytes: u64) {
        if is_sparse(bytes, self.file_bytes(core)) {
            self.next_at.get_or_insert(core.now + SURVEY_EVERY);
            self.is_survey_wanted = true;
        }
    }

    /// Has the files surveyed if a log that was recovered, or has come from another shard, has adopted any.
    pub fn on_log(&mut self, core: &StorageCore, slot: Slot) {
        let oldest = |log: &PartitionLog| Some(log.name(log.segments.iter().find(|it| it.is_adopted())?));
        if let Some(name) = core.logs.live(slot).and_then(oldest) {
            self.sample = self.sample.or(self.sampled_bytes.is_none().then_some(name));
            self.on_share(core, 0);
        }
    }

    /// Whether no further segment waits to be written anew.
    pub fn is_done(&self) -> bool {
        self.leaving.is_empty() && self.queue.is_empty()
    }

    /// Leaves the rewriter to a repair for a while.
    pub fn give_way(&mut self, now: Instant) {
        self.next_at = self.next_at.map(|at| at.max(now + SURVEY_EVERY));
    }

    /// Returns when to call [`Self::step`], provided that no segment is being rewritten.
    pub fn due(&self, core: &StorageCore) -> Option<Instant> {
        self.next_at.filter(|_| core.is_serving() && !core.is_disk_full() && !self.is_counting_links)
    }

    /// Returns a segment that is to be written anew now. One that cannot be is found again by a later survey.
    pub fn step<'a>(
        &mut self,
        core: &mut StorageCore,
        backlog: &Backlog,
        damage_of: impl Fn(Slot) -> Option<&'a Damage>,
    ) -> Option<(Slot, SegmentName)> {
        self.due(core).filter(|&at| at <= core.now)?;
        self.next_at = Some(core.now + STEP_PAUSE);
        let is_free = |&(slot, name): &(Slot, SegmentName)| may_leave(core, damage_of(slot), slot, name);
        if !self.leaving.is_empty() && !backlog.has_slack(core) {
            self.next_at = Some(core.now + BUSY_PAUSE);
        } else if let Some(segment) = self.leaving.pop() {
            return Some(segment).filter(is_free);
        } else if self.queue.last().is_some_and(|file| !file.segments.iter().all(is_free)) {
            self.queue.pop();
        } else if let Some(segment) = self.queue.last().map(|file| file.segments[0].1).or(self.sample) {
            self.is_counting_links = true;
            core.issue(StorageOp::CountLinks, |op| DiskOp::CountLinks { op, segment });
        } else if !self.delay.is_zero() {
            let delay = std::mem::take(&mut self.delay).min(DELAY_MAX);
            self.next_at = self.is_survey_wanted.then_some(core.now + delay);
        } else {
            self.continue_survey(core);
        }
        None
    }

    fn continue_survey(&mut self, core: &StorageCore) {
        let file_bytes = self.file_bytes(core);
        self.is_survey_wanted &= self.survey.is_some();
        let Survey { next: (slot, at), files } = self.survey.get_or_insert_default();
        for _ in 0..VISITS_PER_STEP {
            let Some((log, segment)) =
                core.logs.live(Slot(*slot)).and_then(|log| Some((log, log.segments.get(*at)?)))
            else {
                (*slot, *at) = (*slot + 1, 0);
                if *slot as usize >= core.logs.slots_used() {
                    return self.end_survey(file_bytes);
                }
                continue;
            };
            *at += 1;
            if segment.is_adopted() {
                self.is_survey_wanted |= is_sparse(segment.bytes, file_bytes);
                let file = files.entry(segment.generation).or_default();
                file.bytes += segment.bytes;
                if self.sparse.contains_key(&segment.generation) {
                    file.segments.push((Slot(*slot), log.name(segment)));
                }
            }
        }
    }

    fn end_survey(&mut self, file_bytes: u64) {
        let mut files = self.survey.take().expect("a survey is under way").files;
        files.retain(|_, file| is_sparse(file.bytes, file_bytes));
        self.sparse = files.keys().map(|&generation| (generation, ())).collect();
        self.queue = files.into_values().filter(|file| !file.segments.is_empty()).collect();
        self.delay = SURVEY_EVERY;
    }

    pub fn handle(&mut self, event: DiskEvent) {
        assert!(std::mem::take(&mut self.is_counting_links), "links are counted for one file at a time");
        let DiskEvent::LinksCounted { result, .. } = event else { unreachable!("{event:?} counts no links") };
        let Some(file) = self.queue.pop() else {
            (self.sample, self.sampled_bytes) = (None, Some(result.map_or(0, |(_, bytes)| bytes)));
            return;
        };
        // The names that this shard does not know are taken to have shares like its own.
        let mean_bytes = file.bytes / file.segments.len() as u64;
        match result {
            Ok((links, file_bytes)) if is_sparse(mean_bytes.saturating_mul(links), file_bytes) => {
                self.leaving = file.segments;
            }
            _ => self.delay += DELAY_PER_SHARED_FILE,
        }
    }
}
