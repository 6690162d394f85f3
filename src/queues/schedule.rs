//! Keeps the waiting records of a queue on disk, as a priority queue of sorted runs in the ledger.
//!
//! Records are *parked* in a new run when a portion of them waits in memory, and *recalled* shortly before their time,
//! which takes one read of a page. A record has a slot or is in a run, and one write to the ledger stores both sides of
//! each move. Pages mean nothing until a stored run names them.

use std::collections::BTreeMap;
use std::time::Duration;

use highwater_shards::mail::{Answer, Op, PartitionError, ReadError};
use highwater_shards::time::Instant;

use crate::budget::SLOTS_MIN;
use crate::merge::{MergeStep, RunMerge};
use crate::run::{LedgerPosition, PageLost, ParkedRecord, RunWriter, SortedRun};
use crate::slot::RecordSlot;
use crate::window::DeliveryWindow;
use crate::wire::ExpiredRecords;
use crate::{BACKOFF, QueueContext, QueueLimits, QueueOpPurpose, QueueSpec, ledger, reader};

/// So long a queue waits for memory for a whole run, before it writes runs of its own share.
const PARKING_WAIT_MAX: Duration = Duration::from_millis(250);

/// Whose pages go with the write under way.
#[derive(Clone, Copy, Debug)]
enum PageSource {
    Parking,
    Merge,
}

#[derive(Debug, Default)]
pub(crate) struct DelaySchedule {
    /// The run of the window's `parking` records.
    parking: Option<RunWriter>,
    /// A merge of small runs interrupts one of larger runs. The step belongs to the last one.
    merges: Vec<RunMerge>,
    step: Option<MergeStep>,
    /// The next page of each of the step's sources.
    pages: BTreeMap<u64, Vec<u8>>,
    /// The run and the page of the reads under way.
    recall_read: Option<(u64, u64)>,
    merge_read: Option<(u64, u64)>,
    writing: Option<PageSource>,
    /// Runs from before this many bytes of the ledger keep too much of it from being trimmed.
    pub stale_bytes: u64,
    /// The newest run, the log's start and `stale_bytes` when there was nothing to merge.
    settled: Option<(u64, u64, u64)>,
    /// The run whose page is lost.
    pub lost: Option<u64>,
    pub backoff_until: Instant,
    /// Whether it waits for other queues to write their pages, or to end their retries.
    pub lacks_memory: bool,
    /// Since when it lacks the memory for a whole run.
    short_since: Option<Instant>,
    pub problem: Option<String>,
}

/// Returns how many records of a run may be recalled: those that are due, and those that are about to be.
fn room(cx: QueueContext, window: &DeliveryWindow, run: &SortedRun) -> (usize, usize) {
    let portion = cx.grant.portion((run.bytes / run.count.max(1)).min(1 << 20) as usize);
    if run.awaits_dead_letters {
        return (if window.dying.is_empty() { portion / 2 } else { 0 }, 0);
    }
    // Those that go on waiting have to leave for a new run first.
    if run.outdated_until().is_some() && window.parkable() >= window.portion(cx) {
        return (0, 0);
    }
    // New records never take the last slots, so they cannot keep a due one out.
    let free = (cx.grant.slots + cx.grant.slots / 8).saturating_sub(window.state.slots().len());
    let free = free.max((SLOTS_MIN / 4).saturating_sub(window.held() + window.recalled()));
    let up_to = |count: usize| count.saturating_sub(window.recalled()).min(free);
    (up_to(portion), up_to(portion / 2).min(free / 2))
}

impl DelaySchedule {
    pub fn merge_bytes(&self, limits: &QueueLimits) -> usize {
        let of_step =
            self.step.as_ref().map_or(0, |step| step.writer.bytes() + self.pages.len() * limits.page_bytes);
        let reserved = self.step.as_ref().map_or(0, |_| limits.step_bytes);
        of_step.max(reserved)
    }

    pub fn parking_bytes(&self) -> usize {
        self.parking.as_ref().map_or(0, RunWriter::bytes)
    }

    /// Whether a page is being read.
    pub fn waits_for_ledger(&self) -> bool {
        self.recall_read.is_some() || self.merge_read.is_some()
    }

    /// Frees the pages that were to be written. Their records stay where they were.
    pub fn drop_pages(&mut self, cx: QueueContext, window: &mut DeliveryWindow) {
        (self.parking, self.step, self.pages, self.writing) = Default::default();
        window.cancel_parking(cx);
    }

    pub fn read_bytes(&self, limits: &QueueLimits) -> usize {
        self.recall_read.map_or(0, |_| limits.page_bytes)
    }

    /// Gives up the answers to the reads under way.
    pub fn forget(&mut self) {
        (self.recall_read, self.merge_read) = (None, None);
    }

    /// Whether enough records wait in memory for a new run. `letters_wait` says that dead letters cannot be written.
    pub fn wants_to_park(cx: QueueContext, window: &DeliveryWindow, letters_wait: bool) -> bool {
        let dying = if letters_wait { window.dying.len() } else { 0 };
        let waiting = window.parkable().max(dying.saturating_sub(window.state.outbox.offsets.len()));
        waiting > 0 && waiting >= window.portion(cx)
    }

    /// Begins a new run.
    pub fn park(&mut self, cx: QueueContext, window: &mut DeliveryWindow, spec: &QueueSpec) {
        let is_behind = window.state.runs().len() >= 8 * cx.limits.fan_in && !self.merges.is_empty();
        self.short_since = (!cx.grant.may_park).then(|| self.short_since.unwrap_or(cx.now));
        let run_bytes = match self.short_since {
            None => cx.limits.step_bytes,
            Some(since) if cx.now >= since + PARKING_WAIT_MAX => cx.grant.own_run_bytes,
            Some(_) => 0,
        };
        self.lacks_memory |= run_bytes == 0;
        if self.parking.is_some() || is_behind || run_bytes == 0 {
            return;
        }
        let (mut writer, mut copy, mut encoded) = (RunWriter::default(), Vec::new(), Vec::new());
        for offset in window.parking_candidates(cx) {
            if writer.bytes() >= run_bytes {
                break;
            }
            let slot = window.begin_parking(offset);
            let slot =
                RecordSlot { due_ms: if slot.dead_letter_cause.is_some() { 0 } else { slot.due_ms }, ..slot };
            copy.clear();
            encoded.clear();
            if !spec.is_compacted {
                window.cache.put_copy(&mut copy, offset, cx.limits.copy_bytes().min(run_bytes / 2));
            }
            let record = ParkedRecord { offset, slot, copy: &copy };
            encoded = postcard::to_extend(&record, encoded).expect("a vector takes everything");
            writer.push(cx.limits.page_bytes, record, &encoded);
        }
        self.parking = Some(writer).filter(|writer| writer.bytes() > 0);
    }

    /// Returns the run to read next, and from when on.
    pub fn next_recall(
        &self,
        cx: QueueContext,
        window: &DeliveryWindow,
        has_workers: bool,
    ) -> Option<(i64, u64)> {
        if self.recall_read.is_some() || window.state.runs().is_empty() {
            return None;
        }
        let is_free = |id: u64| !self.step.as_ref().is_some_and(|step| step.uses(id));
        let is_wanted =
            |run: &SortedRun| if run.awaits_dead_letters { window.dying.is_empty() } else { has_workers };
        let runs = window.state.runs().iter().filter(|(id, run)| is_wanted(run) && is_free(**id));
        let (id, run) = runs.min_by_key(|(_, run)| run.due_ms)?;
        let (due, ahead) = room(cx, window, run);
        // A read is worth it for a fair part of what is in memory.
        let is_worth =
            |count: usize| count > 0 && (run.awaits_dead_letters || count >= (window.recalled() / 4).min(64));
        let lead_ms = if is_worth(ahead) { cx.limits.due_soon_ms / 2 } else { 0 };
        is_worth(due).then_some((run.due_ms.saturating_sub(lead_ms), *id))
    }

    pub fn begin_recall(&mut self, window: &DeliveryWindow, id: u64) -> Op {
        let at = window.state.runs()[&id].next_page().expect("a run that is used up is removed");
        self.recall_read = Some((id, at));
        reader::read(at, 1, false)
    }

    fn recall(
        cx: QueueContext,
        window: &mut DeliveryWindow,
        run: &mut SortedRun,
        page: &[u8],
    ) -> Result<(), PageLost> {
        let ((due, ahead), mut count) = (room(cx, window, run), 0);
        let outdated_until = run.outdated_until();
        while let Some((record, encoded)) = run.peek(page)? {
            let is_outdated = outdated_until.is_some_and(|until_ms| record.slot.due_ms <= until_ms);
            let wait_ms = if is_outdated { 0 } else { record.slot.due_ms.saturating_sub(cx.wall_ms) };
            match record.offset {
                offset if !run.offsets.contains(&offset) => {}
                offset if offset < window.state.log_start && !run.awaits_dead_letters => {
                    window.count_expired(ExpiredRecords::of(offset))
                }
                _ if wait_ms > cx.limits.due_soon_ms || count >= if wait_ms > 0 { ahead } else { due } => {
                    break;
                }
                _ => {
                    window.recall(cx, record);
                    count += 1;
                }
            }
            if !run.pop(page, encoded) {
                break;
            }
        }
        outdated_until.into_iter().for_each(|until_ms| run.outdate(until_ms));
        Ok(())
    }

    /// Goes on merging, and returns the read that this needs.
    pub fn poll_merge(&mut self, cx: QueueContext, window: &mut DeliveryWindow) -> Option<Op> {
        while self.merge_read.is_none() && cx.now >= self.backoff_until {
            if self.step.is_none() {
                self.step = self.next_step(cx, window);
            }
            let (step, merge) = self.step.as_mut().filter(|step| !step.is_full).zip(self.merges.last())?;
            let filled = step.fill(cx.limits, (merge, &window.state), &self.pages);
            self.pages.retain(|at, _| step.needs(*at));
            match filled {
                Ok(Some((id, at))) => {
                    self.merge_read = Some((id, at));
                    return Some(reader::read(at, 1, false));
                }
                Ok(None) if step.writer.pages.is_empty() => {
                    self.commit_step(window, LedgerPosition::default())
                }
                Ok(None) => {}
                Err(id) => self.on_lost(cx, QueueOpPurpose::Merge, id),
            }
        }
        None
    }

    fn next_step(&mut self, cx: QueueContext, window: &mut DeliveryWindow) -> Option<MergeStep> {
        let (state, pages, before) = (&window.state, std::mem::take(&mut self.pages), self.merges.len());
        self.merges.retain_mut(|merge| {
            merge.sources.retain(|id| state.runs().get(id).is_some_and(|run| run.outdated_until().is_none()));
            !merge.sources.is_empty()
        });
        if self.merges.len() < before {
            (self.settled, window.wants_write) = (None, true);
        }
        let basis = (*state.runs().last_key_value()?.0, state.log_start, self.stale_bytes);
        if self.settled.replace(basis) != Some(basis) {
            self.merges.extend(RunMerge::choose(cx.limits, state, &self.merges, self.stale_bytes));
        }
        let merge = self.merges.last()?;
        if !cx.grant.may_merge || (self.problem.is_some() && !cx.grant.may_retry) {
            self.lacks_memory = true;
            return None;
        }
        self.pages = pages;
        Some(MergeStep::new(merge, state))
    }

    fn commit_step(&mut self, window: &mut DeliveryWindow, first: LedgerPosition) {
        let (step, merge) = self.step.take().zip(self.merges.last_mut()).expect("a step is under way");
        step.commit(merge, window, first);
    }

    pub fn has_pages(&self) -> bool {
        self.writing.is_none()
            && (self.parking.is_some() || self.step.as_ref().is_some_and(|step| step.is_full))
    }

    /// Returns the pages that go with the next write. A merge comes first, since due records may wait for its step.
    pub fn take_pages(&mut self) -> Vec<Vec<u8>> {
        let (of, writer) = match (&mut self.step, &mut self.parking) {
            (Some(step), _) if step.is_full => (PageSource::Merge, &mut step.writer),
            (_, Some(writer)) => (PageSource::Parking, writer),
            _ => return Vec::new(),
        };
        self.writing = Some(of);
        std::mem::take(&mut writer.pages)
    }

    /// Handles a stored write, which begins at `first`.
    pub fn on_stored(&mut self, cx: QueueContext, window: &mut DeliveryWindow, first: LedgerPosition) {
        match self.writing.take() {
            Some(PageSource::Merge) => self.commit_step(window, first),
            Some(PageSource::Parking) => {
                window.end_parking(cx, self.parking.take().expect("it was written").finish(first))
            }
            None => {}
        }
    }

    pub fn on_read(
        &mut self,
        cx: QueueContext,
        window: &mut DeliveryWindow,
        task: QueueOpPurpose,
        answer: Answer,
    ) {
        // Another node follows an empty read with `Readable`.
        let Answer::Read(read) = answer else { return };
        let under_way =
            if task == QueueOpPurpose::Merge { &mut self.merge_read } else { &mut self.recall_read };
        let Some((id, at)) = under_way.take() else { return };
        // A step that has begun meanwhile moves these records to its target, from which they are recalled.
        let is_free = !self.step.as_ref().is_some_and(|step| step.uses(id));
        let run = window.state.runs().get(&id).filter(|run| is_free && run.next_page() == Some(at)).cloned();
        if task == QueueOpPurpose::Recall && run.is_none() {
            return;
        }
        let page = match &read {
            Ok(read) if read.records.is_empty() => {
                return self.fail(cx, task, "it has no records to read yet");
            }
            Ok(read) => ledger::page_in(&read.records[0], at),
            Err(ReadError { error: PartitionError::OffsetOutOfRange, ends }) => {
                // The next write shows whether the ledger has lost its end, or has another writer.
                window.wants_write = true;
                if ends.is_some_and(|ends| ends.log_start.0 <= at) {
                    return self.fail(cx, task, "it has lost its end");
                }
                None
            }
            Err(read) => return self.fail(cx, task, &read.error.to_string()),
        };
        self.problem = None;
        let Some(page) = page else { return self.on_lost(cx, task, id) };
        let Some(mut run) = run else {
            self.pages.insert(at, page.to_vec());
            return;
        };
        match Self::recall(cx, window, &mut run, page) {
            Ok(()) => window.state.put_run(id, Some(run)),
            Err(PageLost) => self.on_lost(cx, task, id),
        }
    }

    fn on_lost(&mut self, cx: QueueContext, task: QueueOpPurpose, run: u64) {
        self.step.take_if(|_| task == QueueOpPurpose::Merge);
        (self.lost, self.backoff_until) = (Some(run), cx.now + BACKOFF);
    }

    fn fail(&mut self, cx: QueueContext, task: QueueOpPurpose, why: &str) {
        if task == QueueOpPurpose::Merge {
            (self.step, self.pages) = Default::default();
        }
        (self.backoff_until, self.problem) = (cx.now + BACKOFF, Some(format!("its ledger fails: {why}")));
    }
}
