//! Reads and writes the ledger of a partition: a log of the changes of its queues, with one writer at a time.
//!
//! A writer begins with a claim, and then reads what lies before it. The claim's offset names its *reign*, and a reader
//! ignores entries of a reign behind a later claim. The log needs no knowledge of this: a writer whose entry gets another
//! offset than it expects reads what lies between, and so finds out whether it still reigns.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use highwater_shards::batch::{self, Attributes, BatchWriter};
use highwater_shards::ids::{NodeId, Offset};
use highwater_shards::mail::{Acks, Answer, Op, PartitionError, ReadOut};
use highwater_shards::time::Instant;
use serde::{Deserialize, Serialize};

use crate::state::{Change, State};
use crate::{BACKOFF, Conditions, OPERATION_MAX, reader};

/// A writer may deliver records for so long after it sent an entry that turned out valid. Its successor waits as long.
pub(crate) const LEASE: Duration = Duration::from_millis(250);

/// The value of a record of the ledger. A later format is a further variant.
#[derive(Serialize, Deserialize)]
enum Entry<'a> {
    /// The stray marker of a transaction reads as one too, for the writer as for all readers.
    Claim,
    /// A part of a [`Write`], which counts only with all of its parts.
    Piece { reign: u64, number: u64, node: NodeId, is_first: bool, is_last: bool, bytes: &'a [u8] },
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Write {
    /// Whether it holds all groups whole.
    pub is_snapshot: bool,
    /// `None` drops the group.
    pub groups: Vec<(String, Option<Change>)>,
}

#[derive(Default)]
struct Replay {
    /// The reign and number of the last valid entry. A repeated entry can arrive late.
    last: (u64, u64),
    pieces: Option<Vec<u8>>,
    writer: Option<NodeId>,
    states: BTreeMap<String, State>,
}

impl Replay {
    fn apply(&mut self, offset: u64, entry: Entry<'_>) -> Option<()> {
        let Entry::Piece { reign, number, node, is_first, is_last, bytes } = entry else {
            (self.last, self.pieces) = ((offset, 0), None);
            return Some(());
        };
        if (reign, number) <= self.last {
            return Some(());
        }
        (self.last, self.writer) = ((reign, number), Some(node));
        if is_first {
            self.pieces = Some(Vec::new());
        }
        self.pieces.iter_mut().for_each(|pieces| pieces.extend(bytes));
        let Some(pieces) = self.pieces.take_if(|_| is_last) else { return Some(()) };
        let write: Write = postcard::from_bytes(&pieces).ok()?;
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

enum Step {
    Claim,
    /// Reads from `expected` up to the claim.
    Load(Box<Replay>),
    /// Waits for the lease of the writer before.
    Wait(Box<Replay>),
    Idle,
    Append,
    /// Reads from `expected` up to the writer's own entry at this offset.
    Check(u64),
}

pub(crate) enum Event {
    Loaded(BTreeMap<String, State>),
    /// The write is stored. After a snapshot, the log can be trimmed to this offset.
    Stored(Option<u64>),
    /// All that is in memory is void. The journal claims the log again.
    Superseded,
}

pub(crate) struct Journal {
    node: NodeId,
    step: Step,
    is_busy: bool,
    rests_until: Instant,
    reign: u64,
    number: u64,
    /// The offset behind the last entry that this writer knows of.
    expected: u64,
    /// The batches of the write under way. One is sent at a time, until it is stored.
    pieces: VecDeque<Bytes>,
    /// When the first of them was sent last, and where the write begins if it is a snapshot.
    sent: Instant,
    snapshot: Option<Option<u64>>,
    logged_bytes: usize,
    snapshot_bytes: usize,
    lease_until: Instant,
    /// Why the last operation has failed.
    pub problem: Option<String>,
}

impl Journal {
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            step: Step::Claim,
            is_busy: false,
            rests_until: Instant::ZERO,
            reign: 0,
            number: 0,
            expected: 0,
            pieces: VecDeque::new(),
            sent: Instant::ZERO,
            snapshot: None,
            logged_bytes: 0,
            snapshot_bytes: 0,
            lease_until: Instant::ZERO,
            problem: None,
        }
    }

    pub fn is_idle(&self) -> bool {
        matches!(self.step, Step::Idle)
    }

    pub fn wants_snapshot(&self, cx: Conditions) -> bool {
        self.logged_bytes > cx.limits.ledger_bytes.max(4 * self.snapshot_bytes)
    }

    pub fn lease_left(&self, now: Instant) -> Duration {
        self.lease_until.since(now)
    }

    /// Gives up the answer to the operation under way, which is then repeated.
    pub fn forget(&mut self) {
        self.is_busy = false;
    }

    pub fn write(&mut self, cx: Conditions, write: &Write) {
        assert!(self.is_idle(), "one write is under way at a time");
        let bytes = postcard::to_stdvec(write).expect("a vector takes everything");
        let count = bytes.len().div_ceil(cx.limits.piece_bytes);
        for (at, bytes) in bytes.chunks(cx.limits.piece_bytes).enumerate() {
            self.number += 1;
            let (reign, number, node) = (self.reign, self.number, self.node);
            let entry =
                Entry::Piece { reign, number, node, is_first: at == 0, is_last: at + 1 == count, bytes };
            self.pieces.push_back(batch_of(cx, &entry));
        }
        let size = self.pieces.iter().map(Bytes::len).sum();
        if write.is_snapshot {
            (self.logged_bytes, self.snapshot_bytes) = (0, size);
        }
        self.logged_bytes += size;
        (self.step, self.snapshot) = (Step::Append, write.is_snapshot.then_some(None));
    }

    /// Returns when [`Self::poll_op`] or [`Self::poll_loaded`] has something that it lacks now.
    pub fn due(&self) -> Option<Instant> {
        (!self.is_busy && !self.is_idle()).then_some(self.rests_until)
    }

    pub fn poll_op(&mut self, cx: Conditions) -> Option<Op> {
        self.due().filter(|due| *due <= cx.now)?;
        let append = |records| Op::Append { acks: Acks::All, deadline: cx.now + OPERATION_MAX, records };
        let op = match &self.step {
            // A node that is cut off must not depose its successor.
            Step::Claim if !cx.may_lead => {
                self.rests_until = cx.now + BACKOFF;
                return None;
            }
            Step::Claim => append(batch_of(cx, &Entry::Claim)),
            Step::Load(_) | Step::Check(_) => reader::read(cx, self.expected, false),
            Step::Append => {
                self.sent = cx.now;
                append(self.pieces[0].clone())
            }
            Step::Wait(_) | Step::Idle => return None,
        };
        self.is_busy = true;
        Some(op)
    }

    pub fn poll_loaded(&mut self, now: Instant) -> Option<Event> {
        let Step::Wait(replay) = &mut self.step else { return None };
        let states = (self.rests_until <= now).then(|| std::mem::take(&mut replay.states))?;
        self.step = Step::Idle;
        Some(Event::Loaded(states))
    }

    pub fn on_answer(&mut self, now: Instant, answer: Answer) -> Option<Event> {
        let result = match (answer, &self.step) {
            (Answer::Appended(Ok(at)), Step::Claim) => {
                (self.reign, self.number, self.expected) = (at.base_offset.0, 0, at.log_start.0);
                (self.step, self.sent) = (Step::Load(Box::default()), now);
                Ok(self.on_progress(now))
            }
            // Only an unclean election takes a log back.
            (Answer::Appended(Ok(at)), Step::Append) if at.base_offset.0 < self.expected => {
                Ok(self.abdicate(now))
            }
            (Answer::Appended(Ok(at)), Step::Append) => {
                self.step = Step::Check(at.base_offset.0);
                Ok(self.on_progress(now))
            }
            (Answer::Read(Ok(read)), Step::Load(_) | Step::Check(_)) => self.on_read(now, &read),
            (Answer::Read(Err(read)), _) if read.error == PartitionError::OffsetOutOfRange => {
                Ok(self.abdicate(now))
            }
            (Answer::Read(Err(read)), _) => Err(read.error.to_string()),
            (Answer::Appended(Err(error)), _) => Err(error.to_string()),
            // Another node follows an empty read with `Readable`.
            _ => return None,
        };
        (self.is_busy, self.problem) = (false, None);
        result.unwrap_or_else(|why| {
            (self.rests_until, self.problem) = (now + BACKOFF, Some(format!("its ledger fails: {why}")));
            None
        })
    }

    fn on_read(&mut self, now: Instant, read: &ReadOut) -> Result<Option<Event>, String> {
        let end = if let Step::Check(own) = self.step { own } else { self.reign };
        let before = self.expected;
        for bytes in &read.records {
            let header = batch::parse_header(bytes).map_err(|error| error.to_string())?;
            let offset = header.base().unwrap_or(Offset(0)).0;
            if !(self.expected..end).contains(&offset) {
                continue;
            }
            let unreadable = || format!("this release cannot read the entry at offset {offset}");
            // A range that was given up as lost is a batch without records.
            if let Some(record) = batch::Records::new(&header, &bytes[batch::HEADER_BYTES..]).next() {
                let entry = record.ok().and_then(|record| postcard::from_bytes(record.value?).ok());
                match (&mut self.step, entry.ok_or_else(unreadable)?) {
                    (Step::Load(replay), entry) => replay.apply(offset, entry).ok_or_else(unreadable)?,
                    (_, Entry::Claim) => return Ok(self.abdicate(now)),
                    _ => {}
                }
            }
            (self.expected, self.logged_bytes) = (offset + header.offsets(), self.logged_bytes + bytes.len());
        }
        if self.expected == before {
            // A new leader may not know yet how much is committed. If it knows better, it has lost this writer's entry.
            let is_lost = !read.records.is_empty() || read.high_watermark.0 > end;
            return if is_lost {
                Ok(self.abdicate(now))
            } else {
                Err("it has no records to read yet".into())
            };
        }
        Ok(self.on_progress(now))
    }

    /// Goes on if the log is known up to the writer's own entry.
    fn on_progress(&mut self, now: Instant) -> Option<Event> {
        match &mut self.step {
            Step::Load(replay) if self.expected >= self.reign => {
                let is_other = replay.writer.is_some_and(|writer| writer != self.node);
                self.rests_until = if is_other { self.sent + LEASE } else { now };
                (self.step, self.expected) = (Step::Wait(std::mem::take(replay)), self.reign + 1);
                None
            }
            &mut Step::Check(own) if self.expected >= own => {
                self.pieces.pop_front();
                self.snapshot.iter_mut().for_each(|first| _ = first.get_or_insert(own));
                (self.step, self.expected, self.lease_until) = (Step::Append, own + 1, self.sent + LEASE);
                self.pieces.is_empty().then(|| {
                    self.step = Step::Idle;
                    Event::Stored(self.snapshot.take().flatten())
                })
            }
            _ => None,
        }
    }

    fn abdicate(&mut self, now: Instant) -> Option<Event> {
        // The other writer may be the rightful one, and this node may hear of that meanwhile.
        *self = Self { rests_until: now + 4 * BACKOFF, ..Self::new(self.node) };
        Some(Event::Superseded)
    }
}

fn batch_of(cx: Conditions, entry: &Entry<'_>) -> Bytes {
    let (mut batch, value) =
        (BatchWriter::default(), postcard::to_stdvec(entry).expect("a vector takes everything"));
    batch.push(cx.wall_ms, None, Some(&value), &[]);
    batch.finish(Attributes::default(), None)
}
