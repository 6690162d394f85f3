//! Reads and writes the ledger of a partition: a log of the changes of its queues, with one writer at a time.
//!
//! A writer begins with a claim, and then reads what lies before it. The claim's offset is its *writer epoch*, and a reader
//! ignores entries of an epoch behind a later claim. The log needs no knowledge of this: a writer whose entry gets another
//! offset than it expects reads what lies between, and so finds out whether it is still the writer.
//!
//! Pages keep the log from being trimmed, so each entry names the last snapshot, and a new writer reads only from there.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use highwater_shards::batch::{self, Attributes, BatchHeader, BatchWriter};
use highwater_shards::ids::{NodeId, Offset};
use highwater_shards::mail::{Acks, Answer, Op, PartitionError, ReadOut};
use highwater_shards::time::Instant;
use serde::{Deserialize, Serialize};

use crate::run::LedgerPosition;
use crate::state::{QueueDelta, QueueDeltaExtension, QueueState};
use crate::{BACKOFF, OPERATION_TIMEOUT, QueueContext, reader};

/// A writer may deliver records for so long after it sent an entry that turned out valid. Its successor waits as long.
pub(crate) const LEASE: Duration = Duration::from_millis(250);

/// The value of a record of the ledger. A later format is a further variant.
#[derive(Serialize, Deserialize)]
enum LedgerEntry<'a> {
    /// The stray marker of a transaction reads as one too, for the writer as for all readers.
    Claim,
    /// A part of a [`LedgerWrite`], which counts only with all of its parts.
    Piece {
        writer_epoch: u64,
        number: u64,
        node: NodeId,
        is_first: bool,
        is_last: bool,
        #[serde(serialize_with = "crate::serialize_bytes")]
        bytes: &'a [u8],
    },
    /// A page of a run. Only a read of its own offset looks at it.
    Page(#[serde(serialize_with = "crate::serialize_bytes")] &'a [u8]),
}

/// It follows an encoded [`LedgerEntry::Piece`], where older releases do not look.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct PieceTrailer {
    /// Where the last snapshot begins that the writer knows to be valid.
    snapshot_at: u64,
    /// See [`LedgerPosition::bytes`].
    total_bytes: u64,
}

/// Returns the value of a batch's record. A range that was given up as lost is a batch without records.
fn value_of<'a>(header: &BatchHeader, batch: &'a [u8]) -> Option<&'a [u8]> {
    let record = batch::Records::new(header, &batch[batch::HEADER_BYTES..]).next()?;
    Some(record.ok().and_then(|record| record.value).unwrap_or_default())
}

/// Returns the page in a batch, if it is the one at `offset`.
pub(crate) fn page_in(batch: &[u8], offset: u64) -> Option<&[u8]> {
    let header = batch::parse_header(batch).ok().filter(|header| header.base() == Some(Offset(offset)))?;
    let LedgerEntry::Page(page) = postcard::from_bytes(value_of(&header, batch)?).ok()? else { return None };
    Some(page)
}

#[derive(Serialize, Deserialize)]
pub(crate) struct LedgerWrite {
    /// Whether it holds all groups whole.
    pub is_snapshot: bool,
    /// `None` drops the group.
    pub groups: Vec<(String, Option<QueueDelta>)>,
}

impl LedgerWrite {
    fn encode(&self) -> Vec<u8> {
        let extensions = self.groups.iter().filter_map(|(_, change)| Some(&change.as_ref()?.extension));
        let bytes = match extensions.clone().all(|extension| *extension == QueueDeltaExtension::default()) {
            true => postcard::to_stdvec(self),
            false => postcard::to_stdvec(&(self, Vec::from_iter(extensions))),
        };
        bytes.expect("a vector takes everything")
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (mut write, rest) = postcard::take_from_bytes::<Self>(bytes).ok()?;
        let extensions: Vec<QueueDeltaExtension> =
            if rest.is_empty() { Vec::new() } else { postcard::from_bytes(rest).ok()? };
        let changes = write.groups.iter_mut().filter_map(|(_, change)| change.as_mut());
        changes.zip(extensions).for_each(|(change, extension)| change.extension = extension);
        Some(write)
    }
}

#[derive(Default)]
struct LedgerReplay {
    /// The writer epoch and number of the last valid entry. A repeated entry can arrive late.
    last: (u64, u64),
    pieces: Option<Vec<u8>>,
    writer: Option<NodeId>,
    /// The writer's clock at the last entry.
    wall_ms: i64,
    states: BTreeMap<String, QueueState>,
}

impl LedgerReplay {
    fn apply(&mut self, offset: u64, entry: LedgerEntry<'_>) -> Option<()> {
        let LedgerEntry::Piece { writer_epoch, number, node, is_first, is_last, bytes } = entry else {
            (self.last, self.pieces) = ((offset, 0), None);
            return Some(());
        };
        if (writer_epoch, number) <= self.last {
            return Some(());
        }
        (self.last, self.writer) = ((writer_epoch, number), Some(node));
        if is_first {
            self.pieces = Some(Vec::new());
        }
        self.pieces.iter_mut().for_each(|pieces| pieces.extend(bytes));
        let Some(pieces) = self.pieces.take_if(|_| is_last) else { return Some(()) };
        let write = LedgerWrite::decode(&pieces)?;
        if write.is_snapshot {
            self.states.clear();
        }
        for (group, change) in write.groups {
            match change {
                Some(change) => self.states.entry(group).or_default().apply(change)?,
                None => _ = self.states.remove(&group),
            }
        }
        Some(())
    }
}

enum LedgerStep {
    Claim,
    /// Looks for the last snapshot in the entries so far before the claim.
    Seek(u64),
    /// Reads from `expected` up to the claim.
    Load(Box<LedgerReplay>),
    /// Waits for the lease of the writer before.
    Wait(Box<LedgerReplay>),
    Idle,
    Append,
    /// Reads from `expected` up to the writer's own entry at this offset.
    Check(u64),
}

pub(crate) enum LedgerEvent {
    Loaded(BTreeMap<String, QueueState>),
    /// The write is stored from here on, beginning with its pages.
    Stored(LedgerPosition),
    /// An operation has failed, and is repeated. The write under way goes on without its pages.
    Failed,
    /// All that is in memory is void. The ledger writer claims the log again.
    Superseded,
}

pub(crate) struct LedgerWriter {
    node: NodeId,
    step: LedgerStep,
    /// When the operation under way began.
    busy_since: Option<Instant>,
    backoff_until: Instant,
    writer_epoch: u64,
    number: u64,
    /// The offset behind the last entry that this writer knows of.
    expected: u64,
    /// The batches of the write under way. One is sent at a time, until it is stored.
    pieces: VecDeque<Bytes>,
    /// So many pages precede the first of them, in the same append.
    pages: u64,
    page_bytes: usize,
    /// When the first of them was sent last.
    sent: Instant,
    /// Where the write under way begins, once that is known.
    first: Option<u64>,
    is_snapshot: bool,
    trailer: PieceTrailer,
    logged_bytes: usize,
    snapshot_bytes: usize,
    lease_until: Instant,
    /// Whether the log began before its last snapshot when it was claimed.
    pub was_untrimmed: bool,
    /// Why the last operation has failed.
    pub problem: Option<String>,
}

impl LedgerWriter {
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            step: LedgerStep::Claim,
            busy_since: None,
            backoff_until: Instant::ZERO,
            writer_epoch: 0,
            number: 0,
            expected: 0,
            pieces: VecDeque::new(),
            sent: Instant::ZERO,
            pages: 0,
            page_bytes: 0,
            first: None,
            is_snapshot: false,
            trailer: PieceTrailer::default(),
            logged_bytes: 0,
            snapshot_bytes: 0,
            lease_until: Instant::ZERO,
            was_untrimmed: false,
            problem: None,
        }
    }

    pub fn is_idle(&self) -> bool {
        matches!(self.step, LedgerStep::Idle)
    }

    pub fn wants_snapshot(&self, cx: QueueContext) -> bool {
        self.logged_bytes > cx.limits.ledger_bytes.max(4 * self.snapshot_bytes)
    }

    pub fn total_bytes(&self) -> u64 {
        self.trailer.total_bytes
    }

    pub fn lease_left(&self, now: Instant) -> Duration {
        self.lease_until.since(now)
    }

    /// Gives up the answer to the operation under way, which is then repeated.
    pub fn forget(&mut self) {
        self.busy_since = None;
    }

    /// Returns [`Self::problem`], or that an answer is overdue.
    pub fn trouble(&self, now: Instant) -> Option<String> {
        let overdue = self.busy_since.map(|since| now.since(since)).filter(|time| *time > OPERATION_TIMEOUT);
        let silence = overdue.map(|time| format!("its ledger has not answered for {} s", time.as_secs()));
        silence.or_else(|| self.problem.clone())
    }

    pub fn write(&mut self, cx: QueueContext, write: &LedgerWrite, pages: Vec<Vec<u8>>) {
        assert!(self.is_idle(), "one write is under way at a time");
        let bytes = write.encode();
        let page_bytes: usize = pages.iter().map(Vec::len).sum();
        let total = page_bytes + bytes.len() + (pages.len() + 1) * batch::HEADER_BYTES;
        self.trailer.total_bytes = self.trailer.total_bytes.saturating_add(total as u64);
        let count = bytes.len().div_ceil(cx.limits.piece_bytes);
        for (at, bytes) in bytes.chunks(cx.limits.piece_bytes).enumerate() {
            self.number += 1;
            let (writer_epoch, number, node) = (self.writer_epoch, self.number, self.node);
            let entry = LedgerEntry::Piece {
                writer_epoch,
                number,
                node,
                is_first: at == 0,
                is_last: at + 1 == count,
                bytes,
            };
            self.pieces.push_back(batch_of(cx, &(entry, self.trailer)));
        }
        let size = self.pieces.iter().map(Bytes::len).sum();
        if write.is_snapshot {
            (self.logged_bytes, self.snapshot_bytes) = (0, size);
        }
        // A replay passes over pages quickly.
        self.logged_bytes += size + page_bytes / 8;
        (self.step, self.is_snapshot, self.pages) =
            (LedgerStep::Append, write.is_snapshot, pages.len() as u64);
        if !pages.is_empty() {
            let mut batches =
                Vec::from_iter(pages.into_iter().map(|page| batch_of(cx, &LedgerEntry::Page(&page))));
            self.page_bytes = batches.iter().map(Bytes::len).sum();
            batches.push(self.pieces[0].clone());
            self.pieces[0] = batches.concat().into();
        }
    }

    /// Nothing names the pages yet, and other queues may need their memory for as long as this ledger fails.
    fn drop_pages(&mut self) {
        if self.page_bytes > 0 {
            self.pieces[0] = Bytes::copy_from_slice(&self.pieces[0][std::mem::take(&mut self.page_bytes)..]);
        }
        // Those of an append that has succeeded are in the log, and have their offsets.
        if matches!(self.step, LedgerStep::Append) {
            self.pages = 0;
        }
    }

    /// Returns when [`Self::poll_op`] or [`Self::poll_loaded`] has something that it lacks now.
    pub fn due(&self) -> Option<Instant> {
        (self.busy_since.is_none() && !self.is_idle()).then_some(self.backoff_until)
    }

    pub fn poll_op(&mut self, cx: QueueContext) -> Option<Op> {
        self.due().filter(|due| *due <= cx.now)?;
        let append = |records| Op::Append { acks: Acks::All, deadline: cx.now + OPERATION_TIMEOUT, records };
        let op = match &self.step {
            // A node that is cut off must not depose its successor.
            LedgerStep::Claim if !cx.may_lead => {
                self.backoff_until = cx.now + BACKOFF;
                self.problem = Some("its node has lost touch with the controller".into());
                return None;
            }
            LedgerStep::Claim => append(batch_of(cx, &LedgerEntry::Claim)),
            LedgerStep::Seek(back) => reader::read(self.writer_epoch - back, cx.limits.read_bytes, false),
            LedgerStep::Load(_) | LedgerStep::Check(_) => {
                reader::read(self.expected, cx.limits.read_bytes, false)
            }
            LedgerStep::Append => {
                self.sent = cx.now;
                append(self.pieces[0].clone())
            }
            LedgerStep::Wait(_) | LedgerStep::Idle => return None,
        };
        self.busy_since = Some(cx.now);
        Some(op)
    }

    pub fn poll_loaded(&mut self, now: Instant) -> Option<LedgerEvent> {
        let LedgerStep::Wait(replay) = &mut self.step else { return None };
        let mut states = (self.backoff_until <= now).then(|| std::mem::take(&mut replay.states))?;
        states.values_mut().for_each(|state| state.wall_ms = replay.wall_ms);
        self.step = LedgerStep::Idle;
        Some(LedgerEvent::Loaded(states))
    }

    pub fn on_answer(&mut self, now: Instant, answer: Answer) -> Option<LedgerEvent> {
        let result = match (answer, &self.step) {
            (Answer::Appended(Ok(at)), LedgerStep::Claim) => {
                (self.writer_epoch, self.number, self.expected) = (at.base_offset.0, 0, at.log_start.0);
                self.sent = now;
                Ok(self.seek(now, 1))
            }
            (Answer::Read(Ok(read)), &LedgerStep::Seek(back)) => self.on_seek_read(now, back, &read),
            // Only an unclean election takes a log back.
            (Answer::Appended(Ok(at)), LedgerStep::Append) if at.base_offset.0 < self.expected => {
                Ok(self.step_down(now))
            }
            (Answer::Appended(Ok(at)), LedgerStep::Append) => {
                self.step = LedgerStep::Check(at.base_offset.0);
                Ok(self.on_progress(now))
            }
            (Answer::Read(Ok(read)), LedgerStep::Load(_) | LedgerStep::Check(_)) => self.on_read(now, &read),
            (Answer::Read(Err(read)), _) if read.error == PartitionError::OffsetOutOfRange => {
                Ok(self.step_down(now))
            }
            (Answer::Read(Err(read)), _) => Err(read.error.to_string()),
            (Answer::Appended(Err(error)), _) => Err(error.to_string()),
            // Another node follows an empty read with `Readable`.
            _ => return None,
        };
        (self.busy_since, self.problem) = (None, None);
        result.unwrap_or_else(|why| {
            (self.backoff_until, self.problem) = (now + BACKOFF, Some(format!("its ledger fails: {why}")));
            self.drop_pages();
            Some(LedgerEvent::Failed)
        })
    }

    fn seek(&mut self, now: Instant, back: u64) -> Option<LedgerEvent> {
        let is_within = back <= self.writer_epoch.saturating_sub(self.expected);
        self.step = if is_within { LedgerStep::Seek(back) } else { LedgerStep::Load(Box::default()) };
        self.on_progress(now)
    }

    /// Any entry will do, even a deposed writer's: an older snapshot only makes the replay longer.
    fn on_seek_read(
        &mut self,
        now: Instant,
        back: u64,
        read: &ReadOut,
    ) -> Result<Option<LedgerEvent>, String> {
        if read.records.is_empty() {
            return Err("it has no records to read yet".into());
        }
        let trailer_of = |batch: &Bytes| {
            let header = batch::parse_header(batch)
                .ok()
                .filter(|header| header.base() < Some(Offset(self.writer_epoch)))?;
            let (entry, rest) = postcard::take_from_bytes(value_of(&header, batch)?).ok()?;
            matches!(entry, LedgerEntry::Piece { .. })
                .then(|| postcard::from_bytes::<PieceTrailer>(rest).unwrap_or_default())
        };
        let Some(trailer) = read.records.iter().rev().find_map(trailer_of) else {
            return Ok(self.seek(now, 2 * back));
        };
        if trailer.snapshot_at < self.writer_epoch {
            self.was_untrimmed = self.expected < trailer.snapshot_at;
            (self.trailer, self.expected) = (trailer, self.expected.max(trailer.snapshot_at));
        }
        self.step = LedgerStep::Load(Box::default());
        Ok(self.on_progress(now))
    }

    fn on_read(&mut self, now: Instant, read: &ReadOut) -> Result<Option<LedgerEvent>, String> {
        let end = if let LedgerStep::Check(own) = self.step { own } else { self.writer_epoch };
        let before = self.expected;
        for bytes in &read.records {
            let header = batch::parse_header(bytes).map_err(|error| error.to_string())?;
            let offset = header.base().unwrap_or(Offset(0)).0;
            if !(self.expected..end).contains(&offset) {
                continue;
            }
            let unreadable = || format!("this release cannot read the entry at offset {offset}");
            if let Some(value) = value_of(&header, bytes) {
                match (&mut self.step, postcard::from_bytes(value).map_err(|_| unreadable())?) {
                    (_, LedgerEntry::Page(_)) => {}
                    (LedgerStep::Load(replay), entry) => {
                        if matches!(entry, LedgerEntry::Piece { .. }) {
                            replay.wall_ms = header.max_timestamp_ms;
                        }
                        replay.apply(offset, entry).ok_or_else(unreadable)?
                    }
                    (_, LedgerEntry::Claim) => return Ok(self.step_down(now)),
                    _ => {}
                }
            }
            (self.expected, self.logged_bytes) = (offset + header.offsets(), self.logged_bytes + bytes.len());
        }
        if self.expected == before {
            // A new leader may not know yet how much is committed. If it knows better, it has lost this writer's entry.
            let is_lost = !read.records.is_empty() || read.high_watermark.0 > end;
            return if is_lost {
                Ok(self.step_down(now))
            } else {
                Err("it has no records to read yet".into())
            };
        }
        Ok(self.on_progress(now))
    }

    /// Goes on if the log is known up to the writer's own entry.
    fn on_progress(&mut self, now: Instant) -> Option<LedgerEvent> {
        match &mut self.step {
            LedgerStep::Load(replay) if self.expected >= self.writer_epoch => {
                let is_other = replay.writer.is_some_and(|writer| writer != self.node);
                self.backoff_until = if is_other { self.sent + LEASE } else { now };
                (self.step, self.expected) =
                    (LedgerStep::Wait(std::mem::take(replay)), self.writer_epoch + 1);
                None
            }
            &mut LedgerStep::Check(own) if self.expected >= own => {
                self.pieces.pop_front();
                self.page_bytes = 0;
                let first = *self.first.get_or_insert(own);
                self.expected = own + std::mem::take(&mut self.pages) + 1;
                (self.step, self.lease_until) = (LedgerStep::Append, self.sent + LEASE);
                self.pieces.is_empty().then(|| {
                    (self.step, self.first) = (LedgerStep::Idle, None);
                    if self.is_snapshot {
                        self.trailer.snapshot_at = first;
                    }
                    LedgerEvent::Stored(LedgerPosition { offset: first, bytes: self.trailer.total_bytes })
                })
            }
            _ => None,
        }
    }

    fn step_down(&mut self, now: Instant) -> Option<LedgerEvent> {
        // The other writer may be the rightful one, and this node may hear of that meanwhile.
        *self = Self { backoff_until: now + 4 * BACKOFF, ..Self::new(self.node) };
        Some(LedgerEvent::Superseded)
    }
}

fn batch_of(cx: QueueContext, entry: &impl Serialize) -> Bytes {
    let (mut batch, value) =
        (BatchWriter::default(), postcard::to_stdvec(entry).expect("a vector takes everything"));
    batch.push(cx.wall_ms, None, Some(&value), &[]);
    batch.finish(Attributes::default(), None)
}
