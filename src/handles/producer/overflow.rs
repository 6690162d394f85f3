//! Copies of records whose thread must not wait, and has found the producer locked by a thread that has lost its core.
//! They go to the next holder of the lock as notices. This module does no I/O, and takes no lock.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::{Buf as _, BufMut as _};
use highwater_shards::reactor::passing::SpillQueue;

use super::delivery::{BatchTicket, RecordTicket, Runs, Waiters, Woken};
use crate::record::Record;

/// A producer asks for a reserve at this `try_` call, so that one which is hardly used has none.
const CALLS_BEFORE_RESERVE: u64 = 64;
/// That is room for about what a thread adds during another's time slice.
pub(super) const RESERVED_RECORDS: usize = 256;
const RESERVED_BYTES: usize = 32 << 10;

/// The side that threads use without the producer's lock.
#[derive(Default)]
pub(super) struct Overflow {
    /// The size of the copies that are in no batch yet.
    bytes: AtomicUsize,
    /// How much any record could add to the buffer when the lock was last free.
    room_bytes: AtomicUsize,
    blanks: OnceLock<Box<SpillQueue<Box<CopiedRecord>>>>,
    /// The size of the blanks that are asked for and not made yet, or 0.
    wanted_bytes: AtomicUsize,
}

pub(super) struct CopiedRecord {
    /// Its fate says which batch has taken the record.
    ticket: Arc<BatchTicket>,
    partition: Option<u32>,
    timestamp_ms: Option<i64>,
    /// The key, the value, and the name and value of each header. Each follows its length, which is -1 for null.
    fields: Vec<u8>,
    /// The capacity that `fields` keeps for the next record, or 0 if this copy is not a part of the reserve.
    reserved_bytes: usize,
}

impl CopiedRecord {
    fn blank(reserved_bytes: usize, waiters: &Arc<Waiters>) -> Box<Self> {
        let fields = Vec::with_capacity(reserved_bytes);
        let ticket = BatchTicket::new(0, waiters);
        Box::new(Self { ticket, partition: None, timestamp_ms: None, fields, reserved_bytes })
    }

    fn fill(&mut self, record: &Record<'_>) {
        self.fields.reserve(record.bytes());
        self.partition = record.partition;
        self.timestamp_ms = record.timestamp_ms;
        let headers = record.headers.iter().flat_map(|(name, value)| [Some(*name), *value]);
        for field in [record.key, record.value].into_iter().chain(headers) {
            self.fields.put_i64(field.map_or(-1, |field| field.len() as i64));
            self.fields.put_slice(field.unwrap_or_default());
        }
    }

    pub fn record(&self) -> Record<'_> {
        let mut rest = self.fields.as_slice();
        let mut fields = std::iter::from_fn(|| {
            let len = usize::try_from(rest.try_get_i64().ok()?).ok();
            Some(len.and_then(|len| rest.split_off(..len)))
        });
        let key = fields.next().flatten();
        let value = fields.next().flatten();
        let headers = std::iter::from_fn(|| Some((fields.next()??, fields.next()?))).collect();
        Record { key, value, headers, partition: self.partition, timestamp_ms: self.timestamp_ms }
    }

    /// Leads those who wait for the record to its place in a batch.
    pub fn forward(&self, to: RecordTicket, woken: &mut Woken) {
        self.ticket.split(Runs::from_iter([(0, to)]), woken);
    }
}

impl Overflow {
    /// Makes the reserve, if it is asked for. The engine's threads do this, because a `try_` call must not allocate.
    #[inline]
    pub fn supply(&self, waiters: &Arc<Waiters>) {
        if self.wanted_bytes.load(Ordering::Relaxed) == 0 {
            return;
        }
        let bytes = self.wanted_bytes.swap(0, Ordering::Relaxed);
        if let Some(count) = (2 * RESERVED_BYTES).checked_div(bytes).map(|count| count.min(RESERVED_RECORDS))
        {
            let blanks = SpillQueue::new(count);
            (0..count).for_each(|_| blanks.push(CopiedRecord::blank(bytes, waiters)));
            assert!(self.blanks.set(blanks.into()).is_ok(), "a reserve is asked for once");
        }
    }

    /// Whether the buffer can take one more record, which may exceed it.
    pub fn has_room(&self) -> bool {
        self.bytes.load(Ordering::Acquire) < self.room_bytes.load(Ordering::Relaxed)
    }

    #[inline]
    pub fn set_room(&self, bytes: usize) {
        self.room_bytes.store(bytes, Ordering::Relaxed);
    }

    pub fn copy(&self, record: &Record<'_>, waiters: &Arc<Waiters>) -> (RecordTicket, Box<CopiedRecord>) {
        let blank = self.blanks.get().and_then(|blanks| blanks.pop());
        let mut copy = blank.unwrap_or_else(|| CopiedRecord::blank(0, waiters));
        copy.fill(record);
        self.bytes.fetch_add(record.bytes(), Ordering::Relaxed);
        (copy.ticket.at(0), copy)
    }

    /// Notes that the buffer has taken `bytes` over, which leaves `room_bytes` there.
    pub fn on_moved(&self, bytes: usize, room_bytes: usize) {
        self.set_room(room_bytes);
        self.bytes.fetch_sub(bytes, Ordering::Release);
    }
}

/// Keeps an [`Overflow`] in blank copies, so that it need not allocate. The producer's lock guards this.
#[derive(Default)]
pub(super) struct OverflowReserve {
    calls: u64,
    /// The copies for whose tickets the program may still have a `Delivery`.
    used: VecDeque<Box<CopiedRecord>>,
}

impl OverflowReserve {
    /// Notes a `try_` call for a record of `bytes`. Returns whether the reserve waits for [`Overflow::supply`].
    #[inline]
    pub fn on_call(&mut self, overflow: &Overflow, bytes: usize) -> bool {
        self.calls += 1;
        if self.calls == CALLS_BEFORE_RESERVE {
            self.used.reserve(RESERVED_RECORDS);
            overflow.wanted_bytes.store((2 * bytes).min(RESERVED_BYTES), Ordering::Relaxed);
        } else if !self.used.is_empty() {
            self.renew_oldest(overflow);
        }
        overflow.wanted_bytes.load(Ordering::Relaxed) > 0
    }

    #[cold]
    fn renew_oldest(&mut self, overflow: &Overflow) {
        let mut copy = self.used.pop_front().expect("there is one");
        let Some(ticket) = Arc::get_mut(&mut copy.ticket) else { return self.used.push_back(copy) };
        ticket.renew(0);
        overflow.blanks.get().expect("the copy is from there").push(copy);
    }

    pub fn keep(&mut self, mut copy: Box<CopiedRecord>) {
        if copy.reserved_bytes > 0 {
            copy.fields.clear();
            copy.fields.shrink_to(copy.reserved_bytes);
            self.used.push_back(copy);
        }
    }
}
