//! The model of one partition's log: all entries that the log accepted, in order, and which of them a crash may undo.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::batches::KeyedBatchHeader;
use crate::records::ProducerStamp;

/// A batch that was appended.
#[derive(Debug)]
pub struct ModelBatch {
    pub base: u64,
    pub end: u64,
    pub epoch: u32,
    /// The bytes that a read must return.
    pub bytes: Bytes,
    pub max_ms: i64,
    /// The wall clock when the batch was appended, in ms since the epoch.
    pub wall_ms: i64,
    pub stamp: Option<ProducerStamp>,
}

/// What one entry of the journal did to the log.
#[derive(Clone, Debug)]
pub enum ModelChange {
    Batch(Rc<ModelBatch>),
    Truncated { end: u64 },
    Started { start: u64 },
    Dropped,
}

#[derive(Clone, Debug)]
struct ModelEntry {
    /// The entry's position in the journal (a chunk sequence number).
    /// The exact position of a log deletion is unknown, so a deletion uses the position of the preceding entry.
    marker: u64,
    /// Upper bound for the entry's position in the journal. `None` if not yet known.
    marker_max: Option<u64>,
    what: ModelChange,
}

/// A fingerprint of all appends and truncations since a log was created.
/// The fingerprint ignores the log start offset, which retention can move without the test's involvement.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LogFingerprint {
    pub count: u32,
    pub hash: u64,
}

impl LogFingerprint {
    pub fn batch(&mut self, base: u64, len: usize, epoch: u32, records: u32, base_ms: i64) {
        self.mix([1, base, len as u64, u64::from(epoch), u64::from(records), base_ms.cast_unsigned()]);
    }

    pub fn stored(&mut self, batch: &ModelBatch) {
        let h = super::batches::parse(&batch.bytes).expect("the world makes good batches");
        let KeyedBatchHeader { base, len, epoch, records, base_ms, .. } = h;
        self.batch(base, len, epoch, records, base_ms);
    }

    pub fn truncated(&mut self, end: u64) {
        if end == 0 {
            // The log is now like a new one, which a checkpoint may leave out.
            *self = Self::default();
        } else {
            self.mix([2, end, 0, 0, 0, 0]);
        }
    }

    fn mix(&mut self, words: [u64; 6]) {
        let mut bytes = [0; 48];
        for (to, word) in bytes.chunks_mut(8).zip(words) {
            to.copy_from_slice(&word.to_le_bytes());
        }
        self.count += 1;
        // A checkpoint keeps the hash as an offset, which has 63 bits.
        self.hash = xxh3_64_with_seed(&bytes, self.hash) >> 2;
    }
}

/// The epoch and the last batches of each producer, by producer id. A batch
/// is given by its first sequence number, its last one and its base offset.
pub type ModelProducers = BTreeMap<u64, (u16, Vec<(u32, u32, u64)>)>;

/// The state of a partition's log at one moment.
#[derive(Clone, Debug, Default)]
pub struct ModelState {
    /// Whether anything was written to the log since it was created.
    pub exists: bool,
    /// The log start offset; `start <= end`.
    pub start: u64,
    pub end: u64,
    /// The batches of the log, in offset order. The first batch contains the log start offset.
    pub batches: VecDeque<Rc<ModelBatch>>,
    pub known: LogFingerprint,
    /// How many times the partition's log has been deleted. Each deletion is followed by a new, empty log.
    pub drops: u32,
    /// Each leader epoch with the offset at which it began.
    pub epochs: Vec<(u32, u64)>,
}

impl ModelState {
    fn apply(&mut self, what: &ModelChange) {
        match what {
            ModelChange::Batch(batch) => {
                self.exists = true;
                if self.epochs.last().is_none_or(|e| e.0 < batch.epoch) {
                    self.epochs.push((batch.epoch, batch.base));
                }
                self.known.stored(batch);
                self.end = batch.end;
                self.batches.push_back(Rc::clone(batch));
            }
            ModelChange::Truncated { end } => {
                self.exists = true;
                self.known.truncated(*end);
                self.end = self.end.min(*end);
                self.epochs.retain(|e| e.1 < *end);
                while self.batches.back().is_some_and(|b| b.base >= *end) {
                    self.batches.pop_back();
                }
            }
            ModelChange::Started { start } => {
                self.exists = true;
                self.begin_at(*start);
            }
            ModelChange::Dropped => *self = Self { drops: self.drops + 1, ..Self::default() },
        }
    }

    pub fn begin_at(&mut self, start: u64) {
        self.start = self.start.max(start);
        while self.batches.front().is_some_and(|b| b.end <= self.start) {
            self.batches.pop_front();
        }
    }

    /// Returns the index of the batch that holds an offset, or of the first batch after it.
    pub fn find(&self, offset: u64) -> usize {
        self.batches.partition_point(|b| b.end <= offset)
    }

    /// Returns the last batch boundary at or before `offset`.
    /// For batches 0..5 and 5..9, offset 7 gives 5. Within the first batch, the result is the log start offset.
    pub fn boundary(&self, offset: u64) -> u64 {
        let i = self.batches.partition_point(|b| b.end <= offset);
        if i == 0 { self.start } else { self.batches[i - 1].end }
    }

    /// Returns the last five batches of each producer.
    pub fn producers(&self) -> ModelProducers {
        let mut all: ModelProducers = BTreeMap::new();
        for batch in &self.batches {
            if let Some(s) = batch.stamp {
                let last = s.sequence + u32::try_from(batch.end - batch.base - 1).expect("small");
                let known = all.entry(s.producer).or_default();
                if known.0 != s.epoch {
                    *known = (s.epoch, Vec::new());
                }
                known.1.push((s.sequence, last, batch.base));
                if known.1.len() > 5 {
                    known.1.remove(0);
                }
            }
        }
        all
    }
}

/// The state of a partition's log after a crash, without its batches.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ModelOutline {
    pub exists: bool,
    pub start: u64,
    pub end: u64,
    pub known: LogFingerprint,
    pub drops: u32,
}

/// A new log start offset, set by retention or by the first step of a deletion on a full disk.
///
/// The test is not told the change's position in the journal.
/// `marker` is an upper bound: the position of the next entry that the log accepts.
#[derive(Clone, Copy, Debug)]
struct RetentionStart {
    start: u64,
    marker: Option<u64>,
    /// The generation of the log to which this start offset belongs. Each deletion of the log starts a new generation.
    drops: u32,
}

#[derive(Debug, Default)]
pub struct LogModel {
    /// The durable state of the log, which survives any crash.
    settled: ModelState,
    /// Entries that are not durable yet, oldest first. A crash may undo any number of them, beginning with the last.
    pending: VecDeque<ModelEntry>,
    retained: VecDeque<RetentionStart>,
    /// The state after all entries.
    pub now: ModelState,
}

impl LogModel {
    /// Adds an entry that the log accepted.
    /// `marker` is the entry's position in the journal, and never decreases between calls.
    pub fn push(&mut self, marker: u64, what: ModelChange) {
        self.now.apply(&what);
        self.pending.push_back(ModelEntry { marker, marker_max: Some(marker), what });
    }

    /// Records the deletion of the log.
    ///
    /// The deletion's exact position in the journal is unknown. `after` is an inclusive lower bound.
    /// The next entry of any log supplies the upper bound.
    pub fn drop_after(&mut self, after: u64) {
        self.now.apply(&ModelChange::Dropped);
        self.pending.push_back(ModelEntry { marker: after, marker_max: None, what: ModelChange::Dropped });
    }

    /// Adds a new log start that retention has set.
    pub fn retained(&mut self, start: u64) {
        self.now.exists = true;
        self.now.begin_at(start);
        self.retained.push_back(RetentionStart { start, marker: None, drops: self.now.drops });
    }

    /// Lets a crash leave the log start at the end of any batch before `start`, until the next entry is durable.
    pub fn may_stop_before(&mut self, start: u64) {
        let (ends, drops) = (self.now.batches.iter().map(|b| b.end), self.now.drops);
        let before = ends.take_while(|end| *end < start);
        self.retained.extend(before.map(|start| RetentionStart { start, marker: None, drops }));
    }

    /// Notes that the journal, which all logs share, has accepted an entry at position `marker`.
    /// Earlier log deletions and retention changes have no exact position, so they take `marker` as their upper bound.
    pub fn bound(&mut self, marker: u64) {
        for entry in self.pending.iter_mut().rev() {
            if entry.marker_max.is_some() {
                break;
            }
            entry.marker_max = Some(marker);
        }
        for r in self.retained.iter_mut().rev() {
            if r.marker.is_some() {
                break;
            }
            r.marker = Some(marker);
        }
    }

    /// Records that the journal is durable up to `marker`.
    pub fn flushed(&mut self, marker: u64) {
        while self.pending.front().is_some_and(|e| e.marker_max.unwrap_or(u64::MAX) <= marker) {
            let entry = self.pending.pop_front().expect("one is there");
            self.settled.apply(&entry.what);
        }
        while self.retained.front().is_some_and(|r| r.marker.is_some_and(|m| m <= marker)) {
            let r = self.retained.pop_front().expect("one is there");
            if r.drops == self.settled.drops {
                self.settled.exists = true;
                self.settled.begin_at(r.start);
            }
        }
    }

    /// Returns the base offset of the first batch that a crash may undo, or the end of the log if there is none.
    pub fn flushed_end(&self) -> u64 {
        let first = self.pending.iter().find_map(|e| match &e.what {
            ModelChange::Batch(b) if self.is_live(b) => Some(b.base),
            _ => None,
        });
        first.unwrap_or(self.now.end)
    }

    fn is_live(&self, batch: &Rc<ModelBatch>) -> bool {
        let i = self.now.batches.partition_point(|b| b.base < batch.base);
        self.now.batches.get(i).is_some_and(|b| Rc::ptr_eq(b, batch))
    }

    /// Returns the journal positions of the entries that are not durable yet.
    pub fn markers(&self) -> impl Iterator<Item = u64> {
        self.pending.iter().flat_map(|e| e.marker_max.into_iter().chain([e.marker]))
    }

    /// Returns the pending entries that survive if a crash cuts the journal after position `cut`.
    ///
    /// A log deletion has no exact position, so it may lie on either side of the cut.
    /// Such a deletion survives if `with_drop` is true.
    fn kept(&self, cut: u64, with_drop: bool) -> impl Iterator<Item = &ModelEntry> {
        self.pending
            .iter()
            .take_while(move |e| e.marker_max.is_some_and(|m| m <= cut) || with_drop && e.marker <= cut)
    }

    /// Returns a summary of the log's state if a crash cuts the journal after position `cut`.
    ///
    /// The test only knows a range for the position of a log deletion.
    /// If the range spans the cut, the deletion survives if `with_drop` is true.
    pub fn outline(&self, cut: u64, with_drop: bool) -> ModelOutline {
        let s = &self.settled;
        let mut o =
            ModelOutline { exists: s.exists, start: s.start, end: s.end, known: s.known, drops: s.drops };
        for entry in self.kept(cut, with_drop) {
            o.exists = true;
            match &entry.what {
                ModelChange::Batch(b) => {
                    o.end = b.end;
                    o.known.stored(b);
                }
                ModelChange::Truncated { end } => {
                    o.end = o.end.min(*end);
                    o.known.truncated(*end);
                }
                ModelChange::Started { start } => o.start = o.start.max(*start),
                ModelChange::Dropped => {
                    let drops = o.drops + 1;
                    o = ModelOutline {
                        exists: false,
                        start: 0,
                        end: 0,
                        known: LogFingerprint::default(),
                        drops,
                    };
                }
            }
        }
        o
    }

    /// Returns the start offsets that retention has set but that are not durable yet.
    ///
    /// `drops` selects the log's generation, which grows with each deletion of the log; see [`ModelState::drops`].
    pub fn open_starts(&self, drops: u32) -> impl Iterator<Item = u64> {
        self.retained.iter().filter(move |r| r.drops == drops).map(|r| r.start)
    }

    pub fn state_at(&self, cut: u64, with_drop: bool) -> ModelState {
        let mut state = self.settled.clone();
        for entry in self.kept(cut, with_drop) {
            state.apply(&entry.what);
        }
        state
    }

    /// Handles a crash right after a log deletion, when the checkpoint has the deletion but the journal might not.
    /// `cut` is the last journal position that survived.
    ///
    /// The log counts as deleted. The deletion stays pending, because losing the checkpoint would bring the log back.
    ///
    /// Returns `false`, and changes nothing, if this case does not apply.
    pub fn settle_dropped(&mut self, cut: u64) -> bool {
        let told = self.kept(cut, false).count();
        let open: VecDeque<ModelEntry> = self.kept(cut, true).skip(told).cloned().collect();
        // If a later entry was accepted, the journal has the deletion.
        if open.is_empty() || open.iter().any(|e| e.marker_max.is_some()) {
            return false;
        }
        let (before, now) = (self.state_at(cut, false), self.state_at(cut, true));
        self.settle(before);
        self.now = now;
        self.pending = open.into_iter().map(|e| ModelEntry { marker: cut, marker_max: None, ..e }).collect();
        true
    }

    /// Replaces the history by the state that a crash left.
    pub fn settle(&mut self, state: ModelState) {
        self.now = state.clone();
        self.settled = state;
        self.pending.clear();
        self.retained.clear();
    }
}
