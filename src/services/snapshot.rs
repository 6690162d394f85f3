//! Snapshots as records of a second topic, whose partitions match the service's.
//!
//! A snapshot is a series of pieces, one in a batch. Pieces may be repeated, and those of other attempts may lie between
//! them. These functions block on `log`, so a node runs them on threads of their own.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{Buf as _, Bytes};
use crc_fast::{CrcAlgorithm, Digest};
use highwater_shards::batch::{Attributes, BatchWriter, parse_header};
use highwater_shards::ids::Offset;
use highwater_shards::mail::ReadOut;
use serde::{Deserialize, Serialize};

use crate::service::ServiceProgram;
use crate::state::ServiceState;
use crate::wire::{SnapshotReport, put, records};

// The names that released versions have for these types.
#[doc(hidden)]
pub use self::{SnapshotLoad as Load, SnapshotPartition as Shelf, SnapshotSave as Save};

/// A piece delays the other records of its disk and network by no more than it takes to write.
const PIECE_BYTES: usize = 128 << 10;

/// One partition of the topic of snapshots. Both methods wait for the leader, and repeat what fails for a while.
pub trait SnapshotPartition {
    /// Returns the batch's offset once it is committed.
    fn append(&mut self, batch: Bytes) -> io::Result<u64>;
    /// Reads from `offset` on, or from the oldest record if that is later.
    fn read(&mut self, offset: Offset) -> io::Result<ReadOut>;
}

/// The key of a piece.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct SnapshotPieceKey {
    mark: u64,
    /// Attempts with the same mark and digest have the same pieces.
    digest: u64,
    index: u64,
    is_last: bool,
}

/// A state that its replica has lent out to be saved.
pub struct SnapshotSave {
    pub(crate) state: Box<ServiceState>,
    /// Whether the snapshot is to be stored. Otherwise only its digest is wanted.
    pub is_stored: bool,
    /// Set when the replica needs its state back at once.
    pub(crate) is_cancelled: Arc<AtomicBool>,
}

struct DigestWriter<'a> {
    out: &'a mut dyn Write,
    digest: Digest,
    is_cancelled: &'a AtomicBool,
}

impl Write for DigestWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.is_cancelled.load(Ordering::Relaxed) {
            return Err(io::Error::other("this replica has become the leader"));
        }
        let written = self.out.write(&bytes[..bytes.len().min(PIECE_BYTES)])?;
        self.digest.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

impl SnapshotSave {
    /// Writes the snapshot to `out`, and gives the state back.
    pub fn write(self, out: &mut dyn Write) -> (Box<ServiceState>, io::Result<SnapshotReport>) {
        let Self { state, is_cancelled, .. } = self;
        let mut out =
            DigestWriter { out, digest: Digest::new(CrcAlgorithm::Crc64Nvme), is_cancelled: &is_cancelled };
        let mut buffered = io::BufWriter::with_capacity(PIECE_BYTES, &mut out);
        let written = state.save(&mut buffered).and_then(|()| buffered.flush());
        drop(buffered);
        let (mark, time_ms) = (state.own.next, state.own.effects.time_ms);
        let saved = SnapshotReport {
            mark,
            time_ms,
            digest: out.digest.finalize(),
            bytes: out.digest.get_amount(),
            first: None,
        };
        (state, written.map(|()| saved))
    }
}

/// Appends the snapshot that [`SnapshotSave::write`] has written, and returns `saved` with its place.
pub fn store(
    mut saved: SnapshotReport,
    written: &mut dyn Read,
    partition: &mut dyn SnapshotPartition,
) -> io::Result<SnapshotReport> {
    let (count, mut buffer) = (saved.bytes.div_ceil(PIECE_BYTES as u64), vec![0; PIECE_BYTES]);
    let mut digest = Digest::new(CrcAlgorithm::Crc64Nvme);
    for index in 0..count {
        let bytes = &mut buffer[..(saved.bytes - digest.get_amount()).min(PIECE_BYTES as u64) as usize];
        written.read_exact(bytes)?;
        digest.update(bytes);
        let piece =
            SnapshotPieceKey { mark: saved.mark, digest: saved.digest, index, is_last: index + 1 == count };
        if piece.is_last && digest.finalize() != saved.digest {
            return Err(io::Error::other("its temporary file was damaged"));
        }
        let mut batch = BatchWriter::with_capacity(bytes.len() + 64);
        batch.push(-1, Some(&put(Vec::new(), &piece)), Some(bytes), &[]);
        saved.first.get_or_insert(partition.append(batch.finish(Attributes::default(), None))?);
    }
    Ok(saved)
}

/// A request to load a snapshot.
pub struct SnapshotLoad {
    pub(crate) program: Arc<ServiceProgram>,
    /// The log has no entries before this offset.
    pub(crate) mark_min: u64,
}

impl SnapshotLoad {
    /// Returns the state of the first whole snapshot from which the log leads on.
    pub fn read(&self, partition: &mut dyn SnapshotPartition) -> io::Result<Box<ServiceState>> {
        let mut pieces = SnapshotPieces { partition, next: Offset::ZERO, batches: Vec::new() };
        let mut failure = None;
        while let Some((piece, left)) =
            pieces.find(|piece| piece.index == 0 && piece.mark >= self.mark_min)?
        {
            let after = pieces.next;
            let mut reader = SnapshotPieceReader { pieces: &mut pieces, piece, left };
            let loaded = ServiceState::load(&self.program, &mut reader);
            match loaded.and_then(|state| io::copy(&mut reader, &mut io::sink()).map(|_| state)) {
                Ok(state) => return Ok(Box::new(state)),
                Err(error) => failure = Some(error),
            }
            (pieces.next, pieces.batches) = (after, Vec::new());
        }
        Err(failure.unwrap_or_else(|| io::Error::other(format!("none reaches offset {}", self.mark_min))))
    }
}

struct SnapshotPieces<'a> {
    partition: &'a mut dyn SnapshotPartition,
    next: Offset,
    /// The batches from `next` on that are read, the last one first.
    batches: Vec<Bytes>,
}

impl SnapshotPieces<'_> {
    fn find(
        &mut self,
        is_wanted: impl Fn(&SnapshotPieceKey) -> bool,
    ) -> io::Result<Option<(SnapshotPieceKey, Bytes)>> {
        loop {
            if self.batches.is_empty() {
                self.batches = self.partition.read(self.next)?.records;
                self.batches.reverse();
            }
            let Some(batch) = self.batches.pop() else { return Ok(None) };
            let header = parse_header(&batch).map_err(io::Error::other)?;
            self.next = header.base().unwrap_or_default().plus(header.offsets());
            if let Some((key, value)) =
                records(&header, &batch).next().and_then(|record| record.key.zip(record.value))
                && let Some(piece) = postcard::from_bytes(key).ok().filter(&is_wanted)
            {
                return Ok(Some((piece, batch.slice_ref(value))));
            }
        }
    }
}

struct SnapshotPieceReader<'a, 'b> {
    pieces: &'a mut SnapshotPieces<'b>,
    piece: SnapshotPieceKey,
    left: Bytes,
}

impl Read for SnapshotPieceReader<'_, '_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.left.is_empty() && !self.piece.is_last {
            let SnapshotPieceKey { mark, digest, index, .. } = self.piece;
            let next = self
                .pieces
                .find(|piece| (piece.mark, piece.digest, piece.index) == (mark, digest, index + 1))?;
            (self.piece, self.left) = next.ok_or_else(|| io::Error::other("it is not complete"))?;
        }
        let len = out.len().min(self.left.len());
        self.left.copy_to_slice(&mut out[..len]);
        Ok(len)
    }
}
