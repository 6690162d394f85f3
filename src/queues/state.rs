//! What is stored of one group in one partition, and its changes as the ledger holds them.
//!
//! Only unfinished records are listed, so a record that is stuck costs one entry, however far the others have got.
//! These types are format 1 of the ledger, which [`QueueDeltaExtension`] extends to format 2.

use std::collections::{BTreeMap, BTreeSet};

use highwater_metadata::collect::Collect as _;
use highwater_shards::ids::PartitionId;
use serde::{Deserialize, Serialize};

use crate::run::SortedRun;
use crate::slot::RecordSlot;
use crate::wire::ExpiredRecords;

/// A range of offsets whose records with a time after `horizon_ms` have no slots yet. It is read again when the first
/// of them is due. New ones are made only while a node of the cluster cannot read pages.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct DeferredRange {
    pub end: u64,
    pub horizon_ms: i64,
    pub earliest_ms: i64,
    pub count: u64,
}

/// The dead letters that are being sent, as one batch of an idempotent producer.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct DeadLetterOutbox {
    /// The producer's id, and the only partition that it writes to.
    pub producer: Option<(u64, PartitionId)>,
    pub sequence: u32,
    pub offsets: Vec<u64>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct QueueState {
    /// The revision of its origin.
    pub origin: u64,
    /// The first offset that was not read. All slots and ranges lie below it.
    pub next: u64,
    /// The highest epoch of a leader that has stored it.
    pub leader_epoch: u32,
    slots: BTreeMap<u64, RecordSlot>,
    deferred: BTreeMap<u64, DeferredRange>,
    /// By the offset of the first page that each has had.
    runs: BTreeMap<u64, SortedRun>,
    run_bytes: usize,
    pub outbox: DeadLetterOutbox,
    pub expired: ExpiredRecords,
    /// The start of the log, as far as this leader has seen it. It is not stored.
    pub log_start: u64,
    /// The latest reading of a leader's clock: this one's, or that in the ledger's last entry.
    pub wall_ms: i64,
    /// `next` as of the last change that was taken. `None` if the next one has to hold everything.
    taken: Option<u64>,
    /// The offsets below `taken` that have changed since.
    changed_slots: Vec<u64>,
    changed_ranges: Vec<u64>,
    changed_runs: BTreeSet<u64>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct QueueDelta {
    origin: u64,
    is_whole: bool,
    next: u64,
    /// Runs of equal slots: the distance from the end of the run before, the length, and the slot. `None` is finished.
    slots: Vec<(u64, u64, Option<RecordSlot>)>,
    deferred: Vec<(u64, Option<DeferredRange>)>,
    outbox: DeadLetterOutbox,
    leader_epoch: u32,
    #[serde(skip)]
    pub extension: QueueDeltaExtension,
}

/// It follows the encoded write, where older releases do not look. It has runs only once there are no such nodes.
#[derive(PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct QueueDeltaExtension {
    expired: ExpiredRecords,
    runs: Vec<(u64, Option<SortedRun>)>,
}

impl QueueState {
    pub fn new(origin: u64, next: u64) -> Self {
        Self { origin, next, ..Self::default() }
    }

    pub fn slots(&self) -> &BTreeMap<u64, RecordSlot> {
        &self.slots
    }

    pub fn deferred(&self) -> &BTreeMap<u64, DeferredRange> {
        &self.deferred
    }

    pub fn runs(&self) -> &BTreeMap<u64, SortedRun> {
        &self.runs
    }

    /// Returns the memory that describes the runs.
    pub fn run_bytes(&self) -> usize {
        self.run_bytes
    }

    /// Returns how many records in runs wait for their dead letters, or else for their times.
    pub fn parked(&self, awaits_dead_letters: bool) -> u64 {
        self.runs
            .values()
            .filter(|run| run.awaits_dead_letters == awaits_dead_letters)
            .map(|run| run.count)
            .sum()
    }

    /// Returns an offset below which all is finished. Without runs and ranges, it is the first that is not.
    pub fn start(&self) -> u64 {
        let listed = self.slots.keys().take(1).chain(self.deferred.keys().take(1)).copied();
        let first =
            |run: &SortedRun| run.offsets.start.max(if run.awaits_dead_letters { 0 } else { self.log_start });
        listed.chain(self.runs.values().map(first)).min().unwrap_or(self.next)
    }

    pub fn put_run(&mut self, id: u64, run: Option<SortedRun>) {
        let run = run.filter(|run| run.next_page().is_some() && !run.offsets.is_empty());
        self.changed_runs.insert(id);
        self.run_bytes += run.as_ref().map_or(0, SortedRun::memory_bytes);
        self.run_bytes -= set(&mut self.runs, id, run).map_or(0, |old| old.memory_bytes());
    }

    pub fn put(&mut self, offset: u64, slot: Option<RecordSlot>) -> Option<RecordSlot> {
        if self.taken.is_some_and(|taken| offset < taken) {
            self.changed_slots.push(offset);
        }
        set(&mut self.slots, offset, slot)
    }

    pub fn defer(&mut self, first: u64, range: Option<DeferredRange>) -> Option<DeferredRange> {
        self.changed_ranges.push(first);
        set(&mut self.deferred, first, range)
    }

    /// Moves `next` back, after the records from there on were finished.
    pub fn rewind(&mut self, next: u64) {
        (self.next, self.taken) = (next, None);
    }

    /// Returns what has changed since the last call, or everything.
    pub fn take_change(&mut self, is_whole: bool) -> QueueDelta {
        let from = self.taken.replace(self.next).filter(|_| !is_whole);
        let [mut changed, mut ranges] =
            [&mut self.changed_slots, &mut self.changed_ranges].map(std::mem::take);
        if from.is_none() {
            (changed, ranges) = (Vec::new(), self.deferred.keys().copied().collect());
            self.changed_runs = self.runs.keys().copied().collect_tree();
        }
        let runs = std::mem::take(&mut self.changed_runs).into_iter();
        let runs = runs.map(|id| (id, self.runs.get(&id).cloned())).collect();
        for offsets in [&mut changed, &mut ranges] {
            offsets.sort_unstable();
            offsets.dedup();
        }
        let old = changed.into_iter().map(|offset| (offset, self.slots.get(&offset).copied()));
        let new = self.slots.range(from.unwrap_or(0)..).map(|(offset, slot)| (*offset, Some(*slot)));
        let (mut slots, mut end) = (Vec::<(u64, u64, Option<RecordSlot>)>::new(), 0);
        for (offset, slot) in old.chain(new) {
            match slots.last_mut() {
                Some((_, len, same)) if offset == end && *same == slot => *len += 1,
                _ => slots.push((offset - end, 1, slot)),
            }
            end = offset + 1;
        }
        let deferred = ranges.into_iter().map(|first| (first, self.deferred.get(&first).copied())).collect();
        let (origin, next, outbox) = (self.origin, self.next, self.outbox.clone());
        QueueDelta {
            origin,
            is_whole: from.is_none(),
            next,
            slots,
            deferred,
            outbox,
            leader_epoch: self.leader_epoch,
            extension: QueueDeltaExtension { expired: self.expired, runs },
        }
    }

    /// Returns `None` if no writer can have made the change.
    pub fn apply(&mut self, change: QueueDelta) -> Option<()> {
        if change.is_whole {
            *self = Self::default();
        }
        (self.origin, self.next, self.outbox) = (change.origin, change.next, change.outbox);
        (self.taken, self.leader_epoch) = (Some(self.next), change.leader_epoch);
        let mut end = 0;
        for (gap, len, slot) in change.slots {
            let first = gap.checked_add(end)?;
            end = first.checked_add(len).filter(|end| *end <= self.next)?;
            (first..end).for_each(|offset| _ = set(&mut self.slots, offset, slot));
        }
        change.deferred.into_iter().for_each(|(first, range)| _ = set(&mut self.deferred, first, range));
        for (id, run) in change.extension.runs {
            let is_sound =
                |run: &SortedRun| run.offsets.end <= self.next && run.count.max(run.bytes) < 1 << 56;
            run.as_ref().is_none_or(is_sound).then(|| self.put_run(id, run))?;
        }
        self.changed_runs.clear();
        self.expired = change.extension.expired;
        Some(())
    }
}

fn set<T>(map: &mut BTreeMap<u64, T>, key: u64, value: Option<T>) -> Option<T> {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    }
}
