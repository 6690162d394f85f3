//! A batch that has no sequence numbers yet, and the heavy work on it, which a helper thread does without the lock.

use std::sync::Arc;

use bytes::Bytes;
use highwater_shards::batch::{self, Attributes, BatchWriter, Compression};
use highwater_shards::mail::PartitionError;
use highwater_shards::time::Instant;

use crate::producer::delivery::{BatchTicket, Runs};
use crate::producer::spares::Spares;
use crate::record::Record;

/// What a batch has at each stage.
#[derive(Clone, Debug)]
pub(super) struct Batch {
    pub ticket: Arc<BatchTicket>,
    /// How much of the producer's buffer its records take.
    pub buffered_bytes: usize,
    /// When its records fail, if no quota has held the partition back.
    pub deadline: Instant,
    pub records: u32,
    /// Whether it is a part of a batch with a bad record.
    pub is_suspect: bool,
}

impl Batch {
    pub fn new(ticket: Arc<BatchTicket>, deadline: Instant) -> Self {
        Self { ticket, buffered_bytes: 0, deadline, records: 0, is_suspect: false }
    }
}

#[derive(Debug)]
pub(super) struct OpenBatch {
    pub batch: Batch,
    pub body: Body,
}

#[derive(Debug)]
pub(super) enum Body {
    Filling(Filling),
    /// It takes no more records, and still has to be compressed, if the producer compresses.
    Closed(BatchWriter),
    Compressed(BatchWriter, Attributes),
    /// It was sealed and has to be written anew. The error is what the leader has found in one of its records.
    Reopened(Bytes, Option<PartitionError>),
    WithHelper,
}

#[derive(Debug)]
pub(super) struct Filling {
    pub writer: BatchWriter,
    /// Later records begin another batch, so that the first one's timeout is not put off for long.
    pub takes_until: Instant,
    /// The size of the buffer, with the part that a claim may have.
    capacity: usize,
    /// Whether a record has come during a claim. That costs a copy of the batch, so it lends no memory again.
    pub is_contended: bool,
}

impl Filling {
    pub fn new(mut writer: BatchWriter, takes_until: Instant) -> Self {
        Self { capacity: writer.buffer().capacity(), writer, takes_until, is_contended: false }
    }

    #[inline]
    pub fn make_room(&mut self, bytes: usize, spares: &mut Spares) {
        let needed = self.writer.bytes() + bytes;
        if needed > self.writer.buffer().capacity() {
            self.grow(needed, spares);
        }
    }

    #[cold]
    fn grow(&mut self, needed: usize, spares: &mut Spares) {
        let buffer = self.writer.buffer();
        if needed <= self.capacity {
            // This succeeds if the claim was abandoned.
            if buffer.try_reclaim(self.capacity - buffer.len()) {
                return;
            }
            self.is_contended = true;
        }
        // Large steps save copies, and pages that are not written cost nothing.
        let mut larger = spares.buffer((4 * needed).min(super::BATCH_BYTES_MAX).max(needed));
        larger.extend_from_slice(buffer);
        self.capacity = larger.capacity();
        spares.keep_buffer(std::mem::replace(buffer, larger).freeze());
    }
}

/// A batch on its way to the helper.
#[derive(Debug)]
pub(in crate::producer) struct Rework {
    pub(super) open: OpenBatch,
    pub(super) codec: Compression,
    pub(super) batch_bytes_max: usize,
}

/// What comes back, with the batch's ticket.
pub(in crate::producer) struct Reworked(pub(super) Arc<BatchTicket>, pub(super) Change);

pub(super) enum Change {
    Compressed(Body),
    Split { parts: Vec<OpenBatch>, keyless: Batch, runs: Runs },
}

impl Rework {
    pub fn run(self) -> Reworked {
        let OpenBatch { batch, body } = self.open;
        let change = match body {
            Body::Filling(Filling { mut writer, .. }) | Body::Closed(mut writer) => {
                let attributes = writer.compress(self.codec);
                Change::Compressed(Body::Compressed(writer, attributes))
            }
            Body::Reopened(bytes, flaw) => split(&batch, &bytes, flaw, self.batch_bytes_max),
            Body::Compressed(..) | Body::WithHelper => unreachable!("such a batch needs no work"),
        };
        Reworked(batch.ticket, change)
    }
}

/// Writes the records of a batch into as many as the size limit needs, and halves it if it has a `flaw`. Missing keys
/// need no search, which would take round trips for each, so those records are set apart.
fn split(whole: &Batch, bytes: &Bytes, flaw: Option<PartitionError>, batch_bytes_max: usize) -> Change {
    let (header, mut unpacked) = (batch::parse_header(bytes).expect("it was written here"), Vec::new());
    let plain = batch::plain_records(&header, bytes, usize::MAX, &mut unpacked).expect("it was written here");
    let (mut parts, mut runs) = (Vec::<(Batch, BatchWriter)>::new(), Runs::new());
    let records_max = flaw.map_or(u32::MAX, |_| whole.records.div_ceil(2));
    let new_part =
        || Batch { is_suspect: flaw.is_some(), ..Batch::new(whole.ticket.for_part(), whole.deadline) };
    let mut keyless = new_part();
    for (index, record) in (0..).zip(batch::Records::new(&header, plain)) {
        let record = record.expect("it was written here");
        let (key, value, timestamp_ms) =
            (record.key, record.value, Some(header.timestamp_ms(record.timestamp_delta_ms)));
        let record =
            Record { key, value, headers: record.headers().collect(), partition: None, timestamp_ms };
        let is_full = |(_, last): &(Batch, BatchWriter)| {
            last.records() == records_max || last.bytes() + record.bytes() > batch_bytes_max
        };
        let batch = if key.is_none() && flaw == Some(PartitionError::KeyMissing) {
            &mut keyless
        } else {
            if parts.last().is_none_or(is_full) {
                parts.push((new_part(), BatchWriter::default()));
            }
            let (batch, writer) = parts.last_mut().expect("there is one now");
            record.write(writer, 0);
            batch
        };
        if runs.last().is_none_or(|(_, run)| !Arc::ptr_eq(&run.batch, &batch.ticket)) {
            runs.push((index, batch.ticket.at(batch.records)));
        }
        batch.buffered_bytes += record.bytes();
        batch.records += 1;
    }
    let records: u32 = parts.iter().map(|(_, writer)| writer.records()).sum();
    assert_eq!(records + keyless.records, whole.records, "a split keeps or fails every record");
    let parts =
        parts.into_iter().map(|(batch, writer)| OpenBatch { batch, body: Body::Closed(writer) }).collect();
    Change::Split { parts, keyless, runs }
}
