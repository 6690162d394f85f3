//! Copies of records whose thread must not wait, and has found the producer locked by a thread that has lost its core.
//! The next holder of the lock moves them into their batches. This module does no I/O.

use std::ops::Range;
use std::sync::Arc;

use super::delivery::{BatchTicket, Hold, RecordTicket};
use crate::record::Record;

/// A shard may have to move the records, so there are not more than it copies in a usual turn.
const BYTES_MAX: usize = 256 << 10;
/// [`Overflow::reserve`] makes room for about what a thread adds during another's time slice.
const RESERVED_RECORDS: usize = 256;
const RESERVED_BYTES: usize = 32 << 10;

#[derive(Default)]
pub(super) struct Overflow {
    /// Its fate will say where the records have gone.
    pub ticket: Option<Arc<BatchTicket>>,
    records: Vec<CopiedRecord>,
    /// Where the key, the value, and the name and value of each header are in `bytes`.
    fields: Vec<Option<Range<usize>>>,
    bytes: Vec<u8>,
    buffered_bytes: usize,
}

struct CopiedRecord {
    partition: Option<u32>,
    timestamp_ms: Option<i64>,
    headers: usize,
}

impl Overflow {
    pub fn reserve(&mut self, hold: &Arc<Hold>) {
        self.ticket.get_or_insert_with(|| BatchTicket::new(0, hold));
        self.records.reserve(RESERVED_RECORDS);
        self.fields.reserve(2 * RESERVED_RECORDS);
        self.bytes.reserve(RESERVED_BYTES);
    }

    /// Copies a record, if all of them together fit into `room_bytes`.
    pub fn push(&mut self, record: &Record<'_>, room_bytes: usize, hold: &Arc<Hold>) -> Option<RecordTicket> {
        self.buffered_bytes =
            Some(self.buffered_bytes + record.bytes()).filter(|sum| *sum <= room_bytes.min(BYTES_MAX))?;
        let headers = record.headers.iter().flat_map(|(name, value)| [Some(*name), *value]);
        for field in [record.key, record.value].into_iter().chain(headers) {
            let start = self.bytes.len();
            self.bytes.extend_from_slice(field.unwrap_or_default());
            self.fields.push(field.map(|_| start..self.bytes.len()));
        }
        let Record { partition, timestamp_ms, .. } = *record;
        self.records.push(CopiedRecord { partition, timestamp_ms, headers: record.headers.len() });
        Some(self.ticket.get_or_insert_with(|| BatchTicket::new(0, hold)).at(self.records.len() as u32 - 1))
    }

    /// Passes each record to `take` with its index, and forgets it.
    pub fn drain(&mut self, mut take: impl FnMut(u32, &Record<'_>)) {
        let mut fields = self.fields.drain(..);
        let mut next = || fields.next().expect("each field has an entry").map(|range| &self.bytes[range]);
        for (index, CopiedRecord { partition, timestamp_ms, headers }) in (0..).zip(self.records.drain(..)) {
            let (key, value) = (next(), next());
            let headers = (0..headers).map(|_| (next().unwrap_or_default(), next())).collect();
            take(index, &Record { key, value, headers, partition, timestamp_ms });
        }
        self.bytes.clear();
        self.buffered_bytes = 0;
    }
}
