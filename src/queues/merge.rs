//! Merges runs, so that they stay few and the ledger can be trimmed.
//!
//! A step moves the earliest records of the sources to the end of the target. All are whole runs between steps, from
//! which due records are taken. So nothing about a merge is stored, and a new leader simply chooses again.

use std::collections::BTreeMap;

use litemap::LiteMap;

use crate::QueueLimits;
use crate::run::{LedgerPosition, PageLink, PageLost, RunWriter, SortedRun};
use crate::state::QueueState;
use crate::window::DeliveryWindow;
use crate::wire::ExpiredRecords;

#[derive(Debug)]
pub(crate) struct RunMerge {
    tier: u32,
    pub sources: Vec<u64>,
    /// The target's id, and the end of its offsets. A target that was truncated since must not grow.
    target: Option<(u64, u64)>,
}

impl RunMerge {
    /// Chooses runs of a similar size, if those are smaller than the ones `under_way`. With nothing else to do, it chooses
    /// those that were written before `stale_bytes`, or that have lost half of their offsets.
    pub fn choose(
        limits: &QueueLimits,
        state: &QueueState,
        under_way: &[Self],
        stale_bytes: u64,
    ) -> Option<Self> {
        let is_used = |id: u64| {
            under_way
                .iter()
                .any(|merge| merge.sources.contains(&id) || merge.target.is_some_and(|(of, _)| of == id))
        };
        let mut tiers = LiteMap::<_, Vec<u64>>::new();
        for (id, run) in
            state.runs().iter().filter(|(id, run)| !is_used(**id) && run.outdated_until().is_none())
        {
            tiers
                .entry((run.count.max(1).ilog(limits.fan_in as u64), run.awaits_dead_letters))
                .or_default()
                .push(*id);
        }
        let is_stale = |id: &u64| {
            let run = &state.runs()[id];
            let middle = run.offsets.start.midpoint(run.offsets.end);
            run.oldest.bytes < stale_bytes || (!run.awaits_dead_letters && middle < state.log_start)
        };
        let full = tiers.iter().find(|(_, ids)| ids.len() >= limits.fan_in);
        let stale = || tiers.iter().find(|(_, ids)| under_way.is_empty() && ids.iter().any(is_stale));
        let (&(tier, _), ids) = full.or_else(stale)?;
        let sources =
            ids.iter().copied().filter(|id| full.is_some() || is_stale(id)).take(limits.fan_in).collect();
        under_way.last().is_none_or(|last| tier < last.tier).then_some(Self { tier, sources, target: None })
    }

    fn target<'s>(&self, state: &'s QueueState) -> Option<(u64, &'s SortedRun)> {
        let (id, end) = self.target?;
        Some((id, state.runs().get(&id).filter(|run| run.offsets.end == end)?))
    }
}

#[derive(Debug)]
struct MergeSource {
    id: u64,
    before: SortedRun,
    after: SortedRun,
}

/// One step. It changes nothing until its pages are stored.
#[derive(Debug, Default)]
pub(crate) struct MergeStep {
    sources: Vec<MergeSource>,
    pub writer: RunWriter,
    moved_bytes: usize,
    expired: ExpiredRecords,
    /// The target's links that the last page replaces.
    indexed: Option<Vec<PageLink>>,
    pub is_full: bool,
}

impl MergeStep {
    pub fn new(merge: &RunMerge, state: &QueueState) -> Self {
        let source = |&id: &u64| MergeSource {
            id,
            before: state.runs()[&id].clone(),
            after: state.runs()[&id].clone(),
        };
        Self { sources: merge.sources.iter().map(source).collect(), ..Self::default() }
    }

    pub fn uses(&self, run: u64) -> bool {
        self.sources.iter().any(|source| source.id == run)
    }

    pub fn needs(&self, page: u64) -> bool {
        self.sources.iter().any(|source| source.after.next_page() == Some(page))
    }

    /// Moves records until it is full, or returns the run and the page that it lacks. The error names a damaged run.
    pub fn fill(
        &mut self,
        limits: &QueueLimits,
        (merge, state): (&RunMerge, &QueueState),
        pages: &BTreeMap<u64, Vec<u8>>,
    ) -> Result<Option<(u64, u64)>, u64> {
        while self.moved_bytes < limits.step_bytes {
            let unfinished =
                self.sources.iter_mut().filter_map(|source| Some((source.after.next_page()?, source)));
            let Some((at, source)) = unfinished.min_by_key(|(_, source)| source.after.due_ms) else { break };
            let (id, run) = (source.id, &mut source.after);
            let Some(page) = pages.get(&at) else { return Ok(Some((id, at))) };
            let earliest_ms = run.due_ms;
            // Until a page is read, the time of its run is only a lower bound.
            let first = run.peek(page).map_err(|PageLost| id)?;
            let Some((record, encoded)) = first.filter(|_| run.due_ms == earliest_ms) else { continue };
            if run.pop(page, encoded) {
                run.peek(page).map_err(|PageLost| id)?;
            }
            self.moved_bytes += encoded.len();
            match record.offset {
                offset if !run.offsets.contains(&offset) => {}
                offset if offset < state.log_start && !run.awaits_dead_letters => {
                    self.expired.add(ExpiredRecords::of(offset))
                }
                _ => self.writer.push(limits.page_bytes, record, encoded),
            }
        }
        if let Some((links, page)) = merge.target(state).and_then(|(_, run)| run.index(2 * limits.fan_in)) {
            self.indexed = Some(links);
            self.writer.pages.push(page);
        }
        self.is_full = true;
        Ok(None)
    }

    /// Takes effect, unless a source has expired or was truncated meanwhile. The pages are stored from `first` on.
    pub fn commit(self, merge: &mut RunMerge, window: &mut DeliveryWindow, first: LedgerPosition) {
        let state = &mut window.state;
        if self.sources.iter().any(|source| state.runs().get(&source.id) != Some(&source.before)) {
            return;
        }
        self.sources.into_iter().for_each(|source| state.put_run(source.id, Some(source.after)));
        let (index_at, moved) = (first.offset + self.writer.page_count(), self.writer.finish(first));
        if moved.count > 0 {
            let (id, mut target) = match merge.target(state).map(|(id, run)| (id, run.clone())) {
                Some((id, mut target)) => {
                    target.append(moved);
                    (id, target)
                }
                None => (first.offset, moved),
            };
            self.indexed.iter().for_each(|links| target.on_indexed(links, index_at));
            merge.target = Some((id, target.offsets.end));
            state.put_run(id, Some(target));
        }
        window.count_expired(self.expired);
    }
}
