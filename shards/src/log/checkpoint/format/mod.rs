//! This module defines the on-disk format of a checkpoint file. It does no I/O.
//!
//! The file consists of a header, one record for each log in any order, and a trailer. Numbers of
//! fixed length are big-endian.
//!
//! Header:
//!
//! | at | bytes | field |
//! |---:|---:|---|
//! | 0 | 4 | magic `HWCP` |
//! | 4 | 4 | CRC-32C of the header with this field zero |
//! | 8 | 4 | version of the format of header, records and trailer |
//! | 12 | 4 | shard |
//! | 16 | 8 | journal id |
//! | 24 | 8 | incarnation of the journal that wrote the checkpoint |
//!
//! Record:
//!
//! | at | bytes | field |
//! |---:|---:|---|
//! | 0 | 4 | chained CRC-32C of the record (see below) |
//! | 4 | 4 | length of the rest of the record, in bytes |
//! | 8 | 16 | topic id |
//! | 24 | | the other fields of [`LogState`] as varints, in their order |
//!
//! Trailer:
//!
//! | at | bytes | field |
//! |---:|---:|---|
//! | 0 | 4 | chained CRC-32C of the trailer (see below) |
//! | 4 | 4 | number of records |
//! | 8 | 4 | kind of [`ReplayStart`]: 1 for `From`, 2 for `Clean` |
//! | 12 | 8 | file number |
//! | 20 | 8 | position in the file; 0 for kind 1 |
//! | 28 | 8 | sequence number of the journal chunk at which recovery starts |
//!
//! To compute a chained CRC, first fill its field with the previous CRC in the file. The trailer's CRC thus covers all
//! records, their count and their order. A file that is truncated, or spliced from two checkpoints, is rejected.
//!
//! Varints are LEB128, and signed numbers are zigzag-coded. Ascending numbers are delta-encoded. A list is a count
//! followed by that many items. A record holds these varints, in order:
//! - the partition index;
//! - `moved`, the last journal position that the segments reflect: chunk number, entry index;
//! - `noted`, the last journal position that the other state reflects: chunk number (delta from `moved`), entry index;
//! - the offsets `start`, `end - start`, `high_watermark` and `cleaned` (the end of the compacted part);
//! - the list of segments: base offset (delta), end offset minus base offset, generation, size in bytes, max timestamp
//!   (signed), time of the first append (signed);
//! - the list of leader epochs: epoch (delta), start offset (delta);
//! - the list of producers: id, epoch, and a list of batches (first sequence, last sequence, base offset);
//! - the list of producer undo records (`superseded`): base offset of a batch (delta), the producer's state before that
//!   batch. The state is encoded as above. An unknown producer has epoch 0 and no batches;
//! - the transaction state (`ledger`), only if the log has transactions; see `format/ledger.rs`.
//!
//! A deleted log has the record of an empty one. So has a log that went to another shard, with `cleaned` at 2^63 - 1.
//!
//! A log that lacks something has a second record; see `format/damage.rs`.

mod damage;
mod ledger;

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};

use super::{Checkpoint, Damage, LogState, ProducedBatch, ProducerState, ReplayStart, Superseded};
use crate::ids::{
    LeaderEpoch, Offset, PartitionId, PartitionIndex, ProducerEpoch, ProducerId, Sequence, ShardId, TopicId,
};
use crate::log::Lsn;
use crate::log::disk::FileNo;
use crate::log::journal::LogPosition;
use crate::log::segment::SegmentMeta;

/// The first bytes of a checkpoint file.
pub const CHECKPOINT_MAGIC: [u8; 4] = *b"HWCP";
const VERSION: u32 = 2;
/// Format version of a checkpoint that references an adopted segment (a hard-linked journal file). This version adds no
/// field. Its only purpose is to stop older releases from starting: they would delete an adopted segment as an unknown
/// file.
const VERSION_ADOPTED: u32 = 3;
/// The format version that a checkpoint needs if any of its logs has transactions.
const VERSION_TRANSACTIONS: u32 = 4;
/// The format version that a checkpoint needs while any of its logs is damaged.
const VERSION_DAMAGE: u32 = 5;
/// The version of a checkpoint with a [departure](LogState::departure). Earlier releases would take that for a deletion.
const VERSION_DEPARTURE: u32 = 6;
/// The version of a checkpoint with a [`Damage::removed`].
const VERSION_REMOVED: u32 = 7;
const HEADER_BYTES: usize = 32;
/// Size in bytes of a record's fixed-length fields, which precede the varints.
const RECORD_HEADER_BYTES: usize = 24;
/// Size of the CRC and length fields that begin a record. The length field does not count these bytes.
const RECORD_PREFIX_BYTES: usize = 8;
const TRAILER_BYTES: usize = 36;
const FROM: u32 = 1;
const CLEAN: u32 = 2;
/// The encoder returns the file in buffers of about this many bytes, so that no single buffer has to keep growing.
const PART_BYTES: usize = 256 * 1024;

/// Encodes a checkpoint one log at a time, so that the shard can do other work in between.
#[derive(Debug)]
pub struct Encoder {
    full: Vec<Bytes>,
    part: BytesMut,
    bytes: usize,
    crc: u32,
    records: u32,
    version: u32,
}

impl Encoder {
    /// Begins a checkpoint. The arguments are the fields of [`Checkpoint`] with the same names.
    pub fn new(shard: ShardId, journal: u64, incarnation: u64) -> Self {
        let mut header = [0; HEADER_BYTES];
        header[..4].copy_from_slice(&CHECKPOINT_MAGIC);
        header[8..12].copy_from_slice(&VERSION.to_be_bytes());
        header[12..16].copy_from_slice(&u32::from(shard.0).to_be_bytes());
        header[16..24].copy_from_slice(&journal.to_be_bytes());
        header[24..].copy_from_slice(&incarnation.to_be_bytes());
        let crc = seal(&mut header, 4, 0);
        let part = BytesMut::from(&header[..]);
        Self { full: Vec::new(), part, bytes: HEADER_BYTES, crc, records: 0, version: VERSION }
    }

    /// Adds the state of one log. Each log is added once, in any order.
    pub fn log(&mut self, log: &LogState) {
        self.record(version_for(log), |out| put_log(out, log));
    }

    /// Adds what a log is known to lack.
    pub fn damage(&mut self, partition: PartitionId, damage: &Damage) {
        self.record(version_for_damage(damage), |out| damage::put(out, partition, damage));
    }

    fn record(&mut self, version: u32, put: impl FnOnce(&mut BytesMut)) {
        if version > self.version {
            self.raise_version(version);
        }
        let start = self.part.len();
        self.part.put_bytes(0, RECORD_PREFIX_BYTES);
        put(&mut self.part);
        let record = &mut self.part[start..];
        let len = u32::try_from(record.len() - RECORD_PREFIX_BYTES).expect("the state of one log is small");
        record[4..8].copy_from_slice(&len.to_be_bytes());
        self.crc = seal(record, 0, self.crc);
        self.bytes += record.len();
        self.records += 1;
        if self.part.len() >= PART_BYTES {
            self.full.push(self.part.split().freeze());
        }
    }

    /// Writes `version` into the encoded header, then recomputes the CRCs of the header and of all records so far.
    fn raise_version(&mut self, version: u32) {
        self.version = version;
        self.full.push(self.part.split().freeze());
        let mut all = std::mem::take(&mut self.full).concat();
        let (header, mut left) = all.split_at_mut(HEADER_BYTES);
        header[8..12].copy_from_slice(&version.to_be_bytes());
        self.crc = seal(header, 4, 0);
        while !left.is_empty() {
            let (record, rest) = left.split_at_mut(RECORD_PREFIX_BYTES + u32_at(left, 4) as usize);
            self.crc = seal(record, 0, self.crc);
            left = rest;
        }
        self.full.push(all.into());
    }

    /// Returns the number of bytes encoded so far.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Completes the file and returns it as consecutive parts.
    pub fn finish(mut self, resume: ReplayStart) -> Vec<Bytes> {
        let (kind, file, position, sequence) = match resume {
            ReplayStart::From { file, sequence } => (FROM, file, 0, sequence),
            ReplayStart::Clean { end, sequence } => (CLEAN, end.file, end.position, sequence),
        };
        let mut t = [0; TRAILER_BYTES];
        t[4..8].copy_from_slice(&self.records.to_be_bytes());
        t[8..12].copy_from_slice(&kind.to_be_bytes());
        t[12..20].copy_from_slice(&file.0.to_be_bytes());
        t[20..28].copy_from_slice(&position.to_be_bytes());
        t[28..].copy_from_slice(&sequence.to_be_bytes());
        seal(&mut t, 0, self.crc);
        self.part.put_slice(&t);
        self.full.push(self.part.freeze());
        self.full
    }
}

/// Returns the oldest format version that can hold `log`.
fn version_for(log: &LogState) -> u32 {
    if log.is_departure() {
        VERSION_DEPARTURE
    } else if log.ledger.is_some() {
        VERSION_TRANSACTIONS
    } else if log.segments.iter().any(SegmentMeta::is_adopted) {
        VERSION_ADOPTED
    } else {
        VERSION
    }
}

fn version_for_damage(damage: &Damage) -> u32 {
    if damage.removed > Offset::ZERO || damage.relinquished_end.is_some() {
        VERSION_REMOVED
    } else {
        VERSION_DAMAGE
    }
}

/// Computes the CRC of `bytes`, stores it at index `at` and returns it. `before` is the previous CRC in the chain; see
/// [`check`].
fn seal(bytes: &mut [u8], at: usize, before: u32) -> u32 {
    bytes[at..at + 4].copy_from_slice(&before.to_be_bytes());
    let crc = crc_fast::crc32_iscsi(bytes);
    bytes[at..at + 4].copy_from_slice(&crc.to_be_bytes());
    crc
}

fn put_log(out: &mut BytesMut, log: &LogState) {
    assert!(log.moved <= log.noted, "what is noted is as of a later entry than what was moved");
    assert!(log.start <= log.end, "a log ends where it starts, or behind");
    out.put_slice(&log.partition.topic.to_bytes());
    put_varint(out, log.partition.index.0.into());
    put_varint(out, log.moved.chunk);
    put_varint(out, log.moved.entry.into());
    put_varint(out, log.noted.chunk - log.moved.chunk);
    put_varint(out, log.noted.entry.into());
    put_varint(out, log.start.0);
    put_varint(out, log.end.0 - log.start.0);
    put_varint(out, log.high_watermark.0);
    put_varint(out, log.cleaned.0);
    put_varint(out, log.segments.len() as u64);
    let mut before = Offset::ZERO;
    for segment in &log.segments {
        assert!(before <= segment.base && segment.base <= segment.end, "segments ascend");
        put_varint(out, segment.base.0 - before.0);
        put_varint(out, segment.end.0 - segment.base.0);
        put_varint(out, segment.generation.into());
        put_varint(out, segment.bytes);
        put_signed(out, segment.max_timestamp_ms);
        put_signed(out, segment.begun_ms);
        before = segment.base;
    }
    put_varint(out, log.epochs.len() as u64);
    let (mut epoch_before, mut before) = (LeaderEpoch(0), Offset::ZERO);
    for &(epoch, start) in &log.epochs {
        assert!(epoch_before <= epoch && before <= start, "epochs ascend");
        put_varint(out, (epoch.0 - epoch_before.0).into());
        put_varint(out, start.0 - before.0);
        (epoch_before, before) = (epoch, start);
    }
    put_varint(out, log.producers.len() as u64);
    for producer in &log.producers {
        put_producer(out, producer.id, producer.epoch, &producer.batches);
    }
    put_varint(out, log.superseded.len() as u64);
    let mut before = Offset::ZERO;
    for superseded in &log.superseded {
        assert!(before <= superseded.by, "what is superseded ascends");
        put_varint(out, superseded.by.0 - before.0);
        let (epoch, batches) =
            superseded.before.as_ref().map_or((ProducerEpoch(0), &[][..]), |p| (p.epoch, &p.batches));
        put_producer(out, superseded.id, epoch, batches);
        before = superseded.by;
    }
    if let Some(transactions) = &log.ledger {
        ledger::put(out, transactions);
    }
}

fn put_producer(out: &mut BytesMut, id: ProducerId, epoch: ProducerEpoch, batches: &[ProducedBatch]) {
    put_varint(out, id.0);
    put_varint(out, epoch.0.into());
    put_varint(out, batches.len() as u64);
    for batch in batches {
        put_varint(out, batch.first.0.into());
        put_varint(out, batch.last.0.into());
        put_varint(out, batch.base.0);
    }
}

fn put_varint(out: &mut BytesMut, value: u64) {
    let mut left = value;
    while left >= 0x80 {
        out.put_u8(left as u8 | 0x80);
        left >>= 7;
    }
    out.put_u8(left as u8);
}

fn put_signed(out: &mut BytesMut, value: i64) {
    put_varint(out, ((value << 1) ^ (value >> 63)).cast_unsigned());
}

/// Why a file could not be parsed as a checkpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BadCheckpoint {
    /// The file is too short to hold a header and a trailer.
    #[error("the file is too short to be a checkpoint")]
    Short,
    /// The file does not begin with `CHECKPOINT_MAGIC`.
    #[error("the file does not begin with the magic number of a checkpoint")]
    Magic,
    /// The file has the given format version, which this release cannot read.
    #[error(
        "written in format {0}, which this release does not read; use the release that wrote it or a newer one"
    )]
    Version(u32),
    /// The header, record or trailer at the given byte position is incomplete or fails its CRC.
    #[error("damaged or cut short at byte {0}: a CRC is wrong")]
    Crc(u64),
    /// A field has an invalid value although its CRC is correct.
    #[error("invalid value at byte {position}: {what}")]
    Value {
        /// Byte position in the file at which the error was detected.
        position: u64,
        /// A description of the invalid value.
        what: &'static str,
    },
}

impl Checkpoint {
    /// Encodes the whole file as consecutive parts.
    pub fn encode(&self) -> Vec<Bytes> {
        let mut encoder = Encoder::new(self.shard, self.journal, self.incarnation);
        for log in &self.logs {
            encoder.log(log);
        }
        encoder.finish(self.resume)
    }

    /// Parses a whole checkpoint file and sorts its logs by partition. Allocates at most a small
    /// multiple of the file's length.
    pub fn parse(bytes: &[u8]) -> Result<Self, BadCheckpoint> {
        Self::parse_with_damage(bytes).map(|(checkpoint, _)| checkpoint)
    }

    /// Like [`Self::parse`], but also returns what the logs are known to lack.
    pub fn parse_with_damage(bytes: &[u8]) -> Result<(Self, BTreeMap<PartitionId, Damage>), BadCheckpoint> {
        if bytes.len() < CHECKPOINT_MAGIC.len() {
            return Err(BadCheckpoint::Short);
        }
        if !bytes.starts_with(&CHECKPOINT_MAGIC) {
            return Err(BadCheckpoint::Magic);
        }
        let trailer_at = bytes.len().checked_sub(TRAILER_BYTES).filter(|at| *at >= HEADER_BYTES);
        let (before, trailer) = bytes.split_at(trailer_at.ok_or(BadCheckpoint::Short)?);
        let (header, mut left) = before.split_at(HEADER_BYTES);
        let mut crc = check(header, 4, 0).ok_or(BadCheckpoint::Crc(0))?;
        let version = u32_at(header, 8);
        if !(VERSION..=VERSION_REMOVED).contains(&version) {
            return Err(BadCheckpoint::Version(version));
        }
        let (mut logs, mut damaged) = (Vec::new(), BTreeMap::new());
        while !left.is_empty() {
            let position = (before.len() - left.len()) as u64;
            let bad = BadCheckpoint::Crc(position);
            let prefix = left.get(..RECORD_PREFIX_BYTES).ok_or(bad)?;
            let len = RECORD_PREFIX_BYTES + u32_at(prefix, 4) as usize;
            let (record, after) = left.split_at_checked(len).ok_or(bad)?;
            crc = check(record, 0, crc).ok_or(bad)?;
            let value = |what| BadCheckpoint::Value { position, what };
            match damage::parse(record).map_err(value)? {
                Some((partition, damage)) => drop(damaged.insert(partition, damage)),
                None => logs.push(parse_log(record, version).map_err(value)?),
            }
            left = after;
        }
        let position = before.len() as u64;
        check(trailer, 0, crc).ok_or(BadCheckpoint::Crc(position))?;
        let value = |what| BadCheckpoint::Value { position, what };
        if u32_at(trailer, 4) as usize != logs.len() + damaged.len() {
            return Err(value("the number of logs does not match the count at the end of the file"));
        }
        if logs
            .iter()
            .map(version_for)
            .chain(damaged.values().map(version_for_damage))
            .max()
            .unwrap_or(VERSION)
            != version
        {
            return Err(value("the version does not match the content of the logs"));
        }
        logs.sort_unstable_by_key(|log| log.partition);
        if logs.windows(2).any(|pair| pair[0].partition == pair[1].partition) {
            return Err(value("a partition occurs twice"));
        }
        let (file, at, sequence) = (FileNo(u64_at(trailer, 12)), u64_at(trailer, 20), u64_at(trailer, 28));
        let resume = match (u32_at(trailer, 8), at) {
            (FROM, 0) => ReplayStart::From { file, sequence },
            (CLEAN, position) => ReplayStart::Clean { end: LogPosition { file, position }, sequence },
            _ => return Err(value("the journal position to resume from is invalid")),
        };
        let shard = u16::try_from(u32_at(header, 12))
            .map_err(|_| BadCheckpoint::Value { position: 0, what: "the shard number is too large" })?;
        let (journal, incarnation) = (u64_at(header, 16), u64_at(header, 24));
        Ok((Self { shard: ShardId(shard), journal, incarnation, resume, logs }, damaged))
    }
}

/// Verifies the CRC at `bytes[at..at + 4]`. Returns the CRC, or `None` if it is wrong.
///
/// CRCs are chained: the checksum is computed as if these four bytes held `before`, the file's previous CRC.
fn check(bytes: &[u8], at: usize, before: u32) -> Option<u32> {
    let digest_of = |parts: [&[u8]; 3]| {
        let mut digest = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc32Iscsi);
        for part in parts {
            digest.update(part);
        }
        u32::try_from(digest.finalize()).expect("a CRC of 32 bits")
    };
    let crc = digest_of([&bytes[..at], &before.to_be_bytes(), &bytes[at + 4..]]);
    (crc == u32_at(bytes, at)).then_some(crc)
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_be_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_be_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

/// Parses one log's record and validates its values. The caller has already verified the CRC.
fn parse_log(record: &[u8], version: u32) -> Result<LogState, &'static str> {
    let Some(topic) = record[RECORD_PREFIX_BYTES..].first_chunk() else {
        return Err("the record is shorter than a topic id");
    };
    let mut r = VarintReader { left: &record[RECORD_HEADER_BYTES..] };
    let topic = TopicId::from_bytes(*topic);
    let partition = PartitionId { topic, index: PartitionIndex(r.small()?) };
    let moved = Lsn { chunk: r.varint()?, entry: r.small()? };
    let noted = Lsn { chunk: r.ascending(moved.chunk)?, entry: r.small()? };
    if noted < moved {
        return Err("the log's metadata is older than its segments");
    }
    let start = r.offset(Offset::ZERO)?;
    let end = r.offset(start)?;
    let high_watermark = r.offset(Offset::ZERO)?;
    let cleaned = r.offset(Offset::ZERO)?;
    let segments = r.segments()?;
    let epochs = r.epochs()?;
    let producers = r.list(3, VarintReader::producer)?;
    let superseded = r.superseded()?;
    let has_ledger = version >= VERSION_TRANSACTIONS && !r.left.is_empty();
    let ledger = if has_ledger { Some(Box::new(r.ledger()?)) } else { None };
    if !r.left.is_empty() {
        return Err("the record has bytes left after its last field");
    }
    Ok(LogState {
        partition,
        moved,
        noted,
        start,
        end,
        high_watermark,
        cleaned,
        segments,
        epochs,
        producers,
        superseded,
        ledger,
    })
}

/// Reads varints from the front of a slice.
struct VarintReader<'a> {
    left: &'a [u8],
}

impl VarintReader<'_> {
    fn varint(&mut self) -> Result<u64, &'static str> {
        let mut value = 0_u64;
        for shift in (0..64).step_by(7) {
            let (&byte, rest) = self.left.split_first().ok_or("a number is cut short")?;
            self.left = rest;
            let bits = u64::from(byte & 0x7f);
            if shift == 63 && bits > 1 {
                break;
            }
            value |= bits << shift;
            if byte & 0x80 == 0 {
                // Each value has exactly one encoding, so encoding a parsed record gives the same bytes.
                return if byte == 0 && shift > 0 { Err("a number is padded") } else { Ok(value) };
            }
        }
        Err("a number is too long")
    }

    fn signed(&mut self) -> Result<i64, &'static str> {
        let value = self.varint()?;
        Ok((value >> 1).cast_signed() ^ -(value & 1).cast_signed())
    }

    fn small<T: TryFrom<u64>>(&mut self) -> Result<T, &'static str> {
        T::try_from(self.varint()?).map_err(|_| "a number is too large")
    }

    fn ascending(&mut self, before: u64) -> Result<u64, &'static str> {
        before.checked_add(self.varint()?).ok_or("a number is too large")
    }

    fn offset(&mut self, before: Offset) -> Result<Offset, &'static str> {
        let offset = self.ascending(before.0)?;
        if i64::try_from(offset).is_ok() { Ok(Offset(offset)) } else { Err("an offset is too large") }
    }

    /// Reads a count, then that many items. Each item takes at least `bytes_min` bytes, which bounds the allocation.
    fn list<T>(
        &mut self,
        bytes_min: usize,
        mut item: impl FnMut(&mut Self) -> Result<T, &'static str>,
    ) -> Result<Vec<T>, &'static str> {
        let count: usize = self.small()?;
        if count > self.left.len() / bytes_min {
            return Err("a list is longer than its record");
        }
        let mut items = Vec::with_capacity(count);
        for _ in 0..count {
            items.push(item(self)?);
        }
        Ok(items)
    }

    fn segments(&mut self) -> Result<Vec<SegmentMeta>, &'static str> {
        let mut before = Offset::ZERO;
        self.list(6, |r| {
            let base = r.offset(before)?;
            before = base;
            Ok(SegmentMeta {
                base,
                end: r.offset(base)?,
                generation: r.small()?,
                bytes: r.varint()?,
                max_timestamp_ms: r.signed()?,
                begun_ms: r.signed()?,
            })
        })
    }

    fn epochs(&mut self) -> Result<Vec<(LeaderEpoch, Offset)>, &'static str> {
        let mut last = (0, Offset::ZERO);
        self.list(2, |r| {
            let epoch = r.ascending(last.0)?;
            last = (epoch, r.offset(last.1)?);
            let wire = i32::try_from(epoch).map_err(|_| "an epoch is too large")?;
            Ok((LeaderEpoch(wire.cast_unsigned()), last.1))
        })
    }

    fn producer(&mut self) -> Result<ProducerState, &'static str> {
        let (id, epoch) = (ProducerId(self.varint()?), ProducerEpoch(self.small()?));
        let batches = self.list(3, |r| {
            Ok(ProducedBatch {
                first: Sequence(r.small()?),
                last: Sequence(r.small()?),
                base: r.offset(Offset::ZERO)?,
            })
        })?;
        Ok(ProducerState { id, epoch, batches })
    }

    fn superseded(&mut self) -> Result<Vec<Superseded>, &'static str> {
        let mut last = Offset::ZERO;
        self.list(4, |r| {
            let by = r.offset(last)?;
            last = by;
            let before = r.producer()?;
            let id = before.id;
            if before.batches.is_empty() && before.epoch != ProducerEpoch(0) {
                return Err("a producer without batches has an epoch");
            }
            Ok(Superseded { id, by, before: Some(before).filter(|before| !before.batches.is_empty()) })
        })
    }
}
