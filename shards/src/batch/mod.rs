//! Parses and checks record batches of Kafka's format version 2 in place.
//!
//! On the way from a producer to its consumers, the bytes of a batch are copied once, by [`put_patched`] into the
//! journal's write buffer. Compressed records are decompressed only for these purposes:
//!
//! - to find records without a key in a compacted topic
//! - to search for a timestamp
//! - to enforce a topic's codec or its maximum record age ([`Intake`])
//! - to compact a log, which rewrites batches ([`Records`], [`codec`], [`put_rebuilt`])
//! - to compute [`max_timestamp_ms`] if the producer has left that field out
//!
//! | at | bytes | field | |
//! |---:|---:|---|---|
//! | 0 | 8 | base offset | set by the leader: outside the CRC |
//! | 8 | 4 | length of what follows | |
//! | 12 | 4 | partition leader epoch | set by the leader: outside the CRC |
//! | 16 | 1 | magic, 2 | |
//! | 17 | 4 | CRC-32C of all that follows | |
//! | 21 | 2 | [`Attributes`] | |
//! | 23 | 4 | last offset delta | |
//! | 27 | 8 | base timestamp, ms | timestamp of the original first record, or the delete horizon (attribute bit 6) |
//! | 35 | 8 | max timestamp, ms | |
//! | 43 | 8 | producer id, -1 for none | |
//! | 51 | 2 | producer epoch | |
//! | 53 | 4 | base sequence | |
//! | 57 | 4 | number of records | |
//! | 61 | | records, either all compressed together or not compressed | see `record.rs` |
//!
//! All numbers are big-endian. Source: Apache Kafka, `DefaultRecordBatch`, and KIP-98.

mod builder;
#[cfg_attr(not(internals), doc(hidden))]
pub mod codec;
mod excess;
mod filler;
mod intake;
mod rebuild;
mod record;
#[cfg(test)]
mod tests;
mod timestamp_search;
mod writer;

use bytes::BytesMut;

pub use builder::BatchBuilder;
use codec::CodecError;
pub(crate) use excess::DecompressionExcess;
#[cfg_attr(not(internals), doc(hidden))]
pub use filler::{FILLER_OFFSETS_MAX, filler};
#[cfg_attr(not(internals), doc(hidden))]
pub use intake::Intake;
pub(crate) use rebuild::put_header_only;
#[cfg_attr(not(internals), doc(hidden))]
pub use rebuild::{RebuiltBatch, put_rebuilt};
pub use record::{Record, Records};
#[cfg_attr(not(internals), doc(hidden))]
pub use timestamp_search::{TimestampMatch, first_at_or_after, largest_timestamp, max_timestamp_ms};
pub use writer::BatchWriter;

use crate::error::PartitionError;
use crate::ids::{LeaderEpoch, Offset, Producer, ProducerEpoch, ProducerId, Sequence};

// The names that released versions have for these types.
#[doc(hidden)]
pub use self::{RebuiltBatch as Rebuilt, TimestampMatch as Found};

/// Size of a batch's header, in bytes. The records follow it.
#[cfg_attr(not(internals), doc(hidden))]
pub const HEADER_BYTES: usize = 61;
/// Size of the first two fields of a batch, in bytes: base offset and length. The length field does not count them.
#[cfg_attr(not(internals), doc(hidden))]
pub const PREFIX_BYTES: usize = 12;
/// Size in bytes of the leading fields that the CRC does not cover: base offset, length, leader epoch,
/// magic and the CRC itself.
#[cfg_attr(not(internals), doc(hidden))]
pub const OUTSIDE_CRC_BYTES: usize = 21;
/// Size in bytes of the leading fields that [`put_patched`] rewrites: base offset, length and leader epoch.
#[cfg_attr(not(internals), doc(hidden))]
pub const PATCHED_PREFIX_BYTES: usize = 16;
/// Largest number of batches that a produce request may have for one partition. Real clients send one.
#[cfg_attr(not(internals), doc(hidden))]
pub const RECORD_SET_BATCHES_MAX: usize = 1024;
/// Limit on the decompressed size of records, in bytes. Compaction and timestamp searches apply the limit to each
/// batch. In a produce request to a compacted topic, the limit applies to the total of all batches for one partition.
#[cfg_attr(not(internals), doc(hidden))]
pub const UNPACKED_BYTES_MAX: usize = 32 * 1024 * 1024;
/// The largest batch that replicas copy from each other, whatever their settings. It fits one frame of a replication
/// stream, with the header of its message and the fillers before it.
pub(crate) const COPIED_BYTES_MAX: u32 = (128 << 20) - (64 << 10);

pub(crate) const MAGIC_AT: usize = 16;
const CRC_AT: usize = 17;
pub(crate) const MAGIC: u8 = 2;

/// How the records of a batch are compressed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Compression {
    /// Codec 0: the records are not compressed.
    None,
    /// Codec 1: gzip.
    Gzip,
    /// Codec 2: Snappy, as a bare block or with xerial framing.
    Snappy,
    /// Codec 3: the LZ4 frame format.
    Lz4,
    /// Codec 4: Zstandard.
    Zstd,
}

/// The attribute bits of a batch: codec, timestamp type, and the transactional, control and delete horizon flags.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Attributes(pub u16);

impl Attributes {
    /// The attributes of an uncompressed batch within a transaction.
    pub const OF_TRANSACTION: Self = Self(Self::TRANSACTIONAL);
    /// The attributes of a transaction marker.
    pub const OF_MARKER: Self = Self(Self::TRANSACTIONAL | Self::CONTROL);

    const CODEC: u16 = 0x07;
    const LOG_APPEND_TIME: u16 = 0x08;
    const TRANSACTIONAL: u16 = 0x10;
    const CONTROL: u16 = 0x20;
    const DELETE_HORIZON: u16 = 0x40;
    /// Attribute bits that a producer may not set: the delete horizon flag and all undefined bits.
    const NOT_FOR_PRODUCERS: u16 = 0xffc0;

    /// Returns how the records are compressed, or `None` if the format does not define this codec.
    pub fn compression(self) -> Option<Compression> {
        Some(match self.0 & Self::CODEC {
            0 => Compression::None,
            1 => Compression::Gzip,
            2 => Compression::Snappy,
            3 => Compression::Lz4,
            4 => Compression::Zstd,
            _ => return None,
        })
    }

    /// Returns who set the timestamps: the producer or the broker (bit 3).
    pub fn timestamp_type(self) -> TimestampType {
        if self.0 & Self::LOG_APPEND_TIME == 0 { TimestampType::Create } else { TimestampType::LogAppend }
    }

    /// Whether the batch is part of a transaction (bit 4).
    pub fn is_transactional(self) -> bool {
        self.0 & Self::TRANSACTIONAL != 0
    }

    /// Whether the batch holds control records, such as transaction markers (bit 5).
    pub fn is_control(self) -> bool {
        self.0 & Self::CONTROL != 0
    }

    /// Whether the base timestamp is the batch's delete horizon (KIP-534).
    pub fn has_delete_horizon(self) -> bool {
        self.0 & Self::DELETE_HORIZON != 0
    }

    /// Returns the attributes with bit 6 set, which marks the base timestamp as the delete horizon.
    #[must_use]
    pub fn with_delete_horizon(self) -> Self {
        Self(self.0 | Self::DELETE_HORIZON)
    }

    /// Returns these attributes with the codec and the delete horizon flag cleared, for a batch that has lost all its
    /// records.
    #[must_use]
    pub fn without_records(self) -> Self {
        Self(self.0 & !(Self::CODEC | Self::DELETE_HORIZON))
    }
}

/// Who set the timestamps of a batch: the producer or the broker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(not(internals), doc(hidden))]
pub enum TimestampType {
    /// The timestamps come from the producer (Kafka's `CreateTime`).
    Create,
    /// The timestamps are the time at which the broker appended the batch (Kafka's `LogAppendTime`).
    LogAppend,
}

/// The fields that an idempotent producer sets in a batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BatchProducer {
    /// The id that the producer received from InitProducerId.
    pub id: ProducerId,
    /// The producer epoch, which fences batches of the producer's older epochs.
    pub epoch: ProducerEpoch,
    /// Sequence number of the batch's first record.
    pub base_sequence: Sequence,
}

/// The base sequence -1 ("none"), used by transaction markers and transactional offset commits.
const NO_SEQUENCE: Sequence = Sequence(u32::MAX);

impl BatchProducer {
    /// Creates a `BatchProducer` with the id and epoch of `producer` and the base sequence -1 ("none"). A node uses
    /// this when it writes a transactional batch on the producer's behalf.
    pub fn without_sequence(producer: Producer) -> Self {
        Self { id: producer.id, epoch: producer.epoch, base_sequence: NO_SEQUENCE }
    }
}

/// The fields of a batch's header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BatchHeader {
    /// The base offset field. It is 0 in a batch from a producer, and the real base offset in a stored batch.
    pub base_offset: i64,
    /// Size of the whole batch in bytes, including base offset and length. It is at least [`HEADER_BYTES`].
    pub len: u32,
    /// The leader epoch field. It is -1 in a batch from a producer, and the real leader epoch in a stored batch.
    pub leader_epoch: i32,
    /// The batch's codec, timestamp type and flags.
    pub attributes: Attributes,
    /// The batch's last offset minus its base offset. Compaction does not change it.
    pub last_offset_delta: u32,
    /// The base timestamp field, in ms since the Unix epoch; -1 means that there is no timestamp.
    pub base_timestamp_ms: i64,
    /// The largest timestamp of the records, in ms since the Unix epoch. It is -1 if there is no timestamp, or if the
    /// producer left the field out; see [`max_timestamp_ms`].
    pub max_timestamp_ms: i64,
    /// Producer id, epoch and base sequence; `None` if the producer is not idempotent.
    pub producer: Option<BatchProducer>,
    /// Number of records in the batch, which may be 0 after compaction.
    pub records: u32,
}

impl BatchHeader {
    /// Returns the producer if the batch is transactional. Transaction markers count as transactional.
    #[inline]
    pub fn transactional(&self) -> Option<Producer> {
        let producer = self.producer.filter(|_| self.attributes.is_transactional())?;
        Some(Producer { id: producer.id, epoch: producer.epoch })
    }

    /// Returns the number of offsets that the batch spans. After compaction, the record count may be smaller.
    pub fn offsets(&self) -> u64 {
        u64::from(self.last_offset_delta) + 1
    }

    /// Returns the base offset, or `None` if the field is negative, which is invalid in a stored batch.
    pub fn base(&self) -> Option<Offset> {
        Offset::from_wire(self.base_offset)
    }

    /// Returns the time after which compaction may remove this batch's tombstones (KIP-534), in ms since the Unix
    /// epoch. `None` means that no such time is set yet.
    pub fn delete_horizon_ms(&self) -> Option<i64> {
        self.attributes.has_delete_horizon().then_some(self.base_timestamp_ms)
    }

    /// Converts a record's timestamp delta to its timestamp, in ms since the Unix epoch.
    pub fn timestamp_ms(&self, delta_ms: i64) -> i64 {
        match self.attributes.timestamp_type() {
            TimestampType::Create => self.base_timestamp_ms.wrapping_add(delta_ms),
            TimestampType::LogAppend => self.max_timestamp_ms,
        }
    }

    /// Whether the batch has lost no records to compaction and has no delete horizon. If so, the base timestamp is the
    /// first record's timestamp.
    fn is_as_produced(&self) -> bool {
        !self.attributes.has_delete_horizon() && u64::from(self.records) == self.offsets()
    }

    /// Returns the sequence number of the batch's last record, or `None` if the
    /// batch has no sequence numbers. Sequence numbers wrap to 0 after `i32::MAX`.
    pub fn last_sequence(&self) -> Option<Sequence> {
        let producer = self.producer.filter(|producer| producer.base_sequence != NO_SEQUENCE)?;
        Some(Sequence(producer.base_sequence.0.wrapping_add(self.last_offset_delta) & i32::MAX as u32))
    }
}

/// Why a batch failed parsing or validation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BatchError {
    /// The batch is incomplete, or its length, magic byte or CRC is wrong.
    #[error("the batch is incomplete, or its length or CRC is wrong")]
    Corrupt,
    /// The batch uses the given legacy message format, 0 or 1.
    #[error("record format {0} is not accepted, only format 2")]
    UnsupportedFormat(u8),
    /// The batch exceeds the topic's size limit.
    #[error("the batch has {len} bytes, more than the {limit} that the topic allows")]
    TooLarge {
        /// Size of the whole batch, in bytes.
        len: u32,
        /// Largest batch size that the topic allows, in bytes.
        limit: u32,
    },
    /// A header field or a record is invalid; the string gives the reason.
    #[error("invalid batch: {0}")]
    Invalid(&'static str),
    /// A record produced to a compacted topic has no key.
    #[error("a record has no key, but the topic is compacted and requires one")]
    KeyMissing,
}

impl From<BatchError> for PartitionError {
    fn from(error: BatchError) -> Self {
        match error {
            BatchError::Corrupt => Self::CorruptBatch,
            BatchError::UnsupportedFormat(_) => Self::UnsupportedFormat,
            BatchError::TooLarge { .. } => Self::BatchTooLarge,
            BatchError::Invalid(_) => Self::InvalidBatch,
            BatchError::KeyMissing => Self::KeyMissing,
        }
    }
}

fn field<const N: usize>(bytes: &[u8; HEADER_BYTES], at: usize) -> [u8; N] {
    bytes[at..at + N].try_into().expect("the fields lie within the header")
}

/// Reads the header of the batch at the start of `bytes`. The caller must
/// check that the rest of the batch is there, and that its CRC is right.
#[cfg_attr(not(internals), doc(hidden))]
pub fn parse_header(bytes: &[u8]) -> Result<BatchHeader, BatchError> {
    // In formats 0 and 1, which have shorter headers, the magic byte is in the same place.
    let magic = *bytes.get(MAGIC_AT).ok_or(BatchError::Corrupt)?;
    if magic < MAGIC {
        return Err(BatchError::UnsupportedFormat(magic));
    }
    if magic > MAGIC {
        return Err(BatchError::Corrupt);
    }
    let h: &[u8; HEADER_BYTES] = bytes.first_chunk().ok_or(BatchError::Corrupt)?;
    let after_prefix = u32::from_be_bytes(field(h, 8));
    if after_prefix < (HEADER_BYTES - PREFIX_BYTES) as u32 || after_prefix > i32::MAX as u32 {
        return Err(BatchError::Corrupt);
    }
    let not_negative = |value: i32, what| u32::try_from(value).map_err(|_| BatchError::Invalid(what));
    let producer = match i64::from_be_bytes(field(h, 43)) {
        -1 => None,
        id => Some(BatchProducer {
            id: ProducerId(u64::try_from(id).map_err(|_| BatchError::Invalid("negative producer id"))?),
            epoch: ProducerEpoch(
                u16::try_from(i16::from_be_bytes(field(h, 51)))
                    .map_err(|_| BatchError::Invalid("negative producer epoch"))?,
            ),
            base_sequence: match i32::from_be_bytes(field(h, 53)) {
                -1 if is_transactional(h) => NO_SEQUENCE,
                sequence => Sequence(not_negative(sequence, "negative base sequence")?),
            },
        }),
    };
    Ok(BatchHeader {
        base_offset: i64::from_be_bytes(field(h, 0)),
        len: after_prefix + PREFIX_BYTES as u32,
        leader_epoch: i32::from_be_bytes(field(h, 12)),
        attributes: Attributes(u16::from_be_bytes(field(h, 21))),
        last_offset_delta: not_negative(i32::from_be_bytes(field(h, 23)), "negative last offset delta")?,
        base_timestamp_ms: i64::from_be_bytes(field(h, 27)),
        max_timestamp_ms: i64::from_be_bytes(field(h, 35)),
        producer,
        records: not_negative(i32::from_be_bytes(field(h, 57)), "negative number of records")?,
    })
}

/// Whether a stored batch belongs to another history than its log, in which `epoch_of` gives an offset's leader epoch
/// (rule R62). A batch without records never does: it stands for committed records, and its epoch may be a guess.
#[inline]
pub(crate) fn is_foreign(batch: &[u8], epoch_of: impl FnOnce(Offset) -> Option<LeaderEpoch>) -> bool {
    let h: &[u8; HEADER_BYTES] = batch.first_chunk().expect("a stored batch was checked");
    // The log start may lie within the batch.
    let last = Offset(u64::from_be_bytes(field(h, 0))).plus(u32::from_be_bytes(field(h, 23)).into());
    let epoch = LeaderEpoch(u32::from_be_bytes(field(h, 12)));
    epoch_of(last).is_some_and(|known| known != epoch) && field(h, 57) != [0; 4]
}

/// Whether `bytes` begin with a batch of format 2 that has the transactional attribute. Nothing else is checked.
#[inline]
#[cfg_attr(not(internals), doc(hidden))]
pub fn is_transactional(bytes: &[u8]) -> bool {
    bytes.first_chunk().is_some_and(|h| {
        Attributes(u16::from_be_bytes(field(h, 21))).is_transactional() && h[MAGIC_AT] == MAGIC
    })
}

/// Whether the CRC is right. `bytes` must be exactly one whole batch.
#[cfg_attr(not(internals), doc(hidden))]
pub fn check_crc(bytes: &[u8]) -> bool {
    let (Some(stored), Some(covered)) =
        (bytes.get(CRC_AT..OUTSIDE_CRC_BYTES), bytes.get(OUTSIDE_CRC_BYTES..))
    else {
        return false;
    };
    stored == crc_fast::crc32_iscsi(covered).to_be_bytes()
}

/// Limits that a topic sets for produced batches.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(not(internals), doc(hidden))]
pub struct Limits {
    /// Largest size of one batch as it was sent, in bytes, including its header.
    pub batch_bytes_max: u32,
    /// Whether every record must have a key, as in a compacted topic. Compressed batches are decompressed to check it.
    pub keys_required: bool,
}

/// The validated batches that a produce request carries for one partition. There is always at least one. A single batch
/// needs no allocation.
#[derive(Clone, Debug)]
pub struct Batches<'a> {
    records: &'a [u8],
    first: BatchHeader,
    rest: Vec<BatchHeader>,
}

impl<'a> Batches<'a> {
    /// Returns the header and the bytes of each batch, in order.
    pub fn iter(&self) -> impl Iterator<Item = (&BatchHeader, &'a [u8])> {
        let mut left = self.records;
        std::iter::once(&self.first).chain(&self.rest).map(move |header| {
            let (batch, after) = left.split_at(header.len as usize);
            left = after;
            (header, batch)
        })
    }

    /// Returns the header of the first batch.
    pub fn first(&self) -> &BatchHeader {
        &self.first
    }

    /// Returns the number of batches, which is never 0.
    #[expect(clippy::len_without_is_empty, reason = "never empty")]
    pub fn len(&self) -> usize {
        1 + self.rest.len()
    }

    /// Returns the size of all batches together, in bytes.
    pub fn bytes(&self) -> usize {
        self.records.len()
    }

    /// Returns the total number of offsets that the batches span.
    pub fn offsets(&self) -> u64 {
        self.first.offsets() + self.rest.iter().map(BatchHeader::offsets).sum::<u64>()
    }

    /// Returns the largest timestamp of all records, in ms since the Unix epoch, or -1 if they have none.
    pub fn max_timestamp_ms(&self) -> i64 {
        self.rest
            .iter()
            .fold(self.first.max_timestamp_ms, |max_ms, header| max_ms.max(header.max_timestamp_ms))
    }

    /// Returns the first batch's header if an idempotent producer sent it, otherwise `None`. Such a producer may send
    /// only one batch per partition and request ([`validate_produced`]).
    pub fn idempotent(&self) -> Option<&BatchHeader> {
        self.first.producer.is_some().then_some(&self.first)
    }
}

/// Validates one partition's batches from a produce request. Each batch must be complete and of format 2, with a
/// correct CRC and legal attributes. It must be within `limits`, and its records must be numbered from 0 to n-1.
///
/// Compressed records are checked only if the topic requires keys. In that case, the total decompressed size of all
/// batches must not exceed [`UNPACKED_BYTES_MAX`].
///
/// If the producer left out a batch's max timestamp, the returned header holds the value computed from the records.
///
/// Control batches are refused. An idempotent producer must send exactly one batch, with base offset 0.
#[cfg_attr(not(internals), doc(hidden))]
pub fn validate_produced(records: &[u8], limits: Limits) -> Result<Batches<'_>, BatchError> {
    validate_counted(records, limits, &mut DecompressionExcess::default())
}

/// Works like [`validate_produced`], and also updates `excess`, the counter that detects decompression bombs.
pub(crate) fn validate_counted<'a>(
    records: &'a [u8],
    limits: Limits,
    excess: &mut DecompressionExcess,
) -> Result<Batches<'a>, BatchError> {
    if records.is_empty() {
        return Err(BatchError::Invalid("the record set is empty"));
    }
    let (mut unpacked_bytes_max, earlier) = (UNPACKED_BYTES_MAX, *excess);
    let first = validate_one(records, limits, &mut unpacked_bytes_max, excess)?;
    let mut left = &records[first.len as usize..];
    let mut batches = Batches { records, first, rest: Vec::new() };
    while !left.is_empty() {
        if batches.len() == RECORD_SET_BATCHES_MAX {
            return Err(BatchError::Invalid("too many batches in one record set"));
        }
        if excess.is_too_large(earlier) {
            return Err(BatchError::Invalid("the batches of one record set unpack to too many bytes"));
        }
        let header = validate_one(left, limits, &mut unpacked_bytes_max, excess)?;
        if header.producer.is_some() || batches.first.producer.is_some() {
            return Err(BatchError::Invalid("an idempotent producer may send only one batch per record set"));
        }
        left = &left[header.len as usize..];
        batches.rest.push(header);
    }
    Ok(batches)
}

/// Checks the first batch in `bytes`. `unpacked_bytes_max` is the remaining decompression budget. Decompressing records
/// to check their keys uses up that budget.
fn validate_one(
    bytes: &[u8],
    limits: Limits,
    unpacked_bytes_max: &mut usize,
    excess: &mut DecompressionExcess,
) -> Result<BatchHeader, BatchError> {
    let header = parse_header(bytes)?;
    let batch = bytes.get(..header.len as usize).ok_or(BatchError::Corrupt)?;
    if header.len > limits.batch_bytes_max {
        return Err(BatchError::TooLarge { len: header.len, limit: limits.batch_bytes_max });
    }
    // The CRC is checked first, because the other fields of a damaged batch mean nothing.
    if !check_crc(batch) {
        return Err(BatchError::Corrupt);
    }
    let invalid = |what| Err(BatchError::Invalid(what));
    let attributes = header.attributes;
    if attributes.0 & Attributes::NOT_FOR_PRODUCERS != 0 {
        return invalid("reserved attribute bits are set");
    }
    let Some(compression) = attributes.compression() else {
        return invalid("unknown compression codec");
    };
    if attributes.is_control() {
        return invalid("clients may not send control batches");
    }
    if attributes.is_transactional() && header.last_sequence().is_none() {
        return invalid("a transactional batch needs a producer id and a sequence number");
    }
    if attributes.timestamp_type() == TimestampType::LogAppend {
        return invalid("clients may not set the timestamp type to log append time");
    }
    if u64::from(header.records) != header.offsets() {
        return invalid("number of records is not last offset delta + 1");
    }
    if header.base_timestamp_ms < -1 || header.max_timestamp_ms < -1 {
        return invalid("negative timestamp");
    }
    if header.producer.is_some() && header.base_offset != 0 {
        return invalid("base offset of a produced batch is not 0");
    }
    let records = &batch[HEADER_BYTES..];
    if compression == Compression::None {
        record::check_all(records, header.records, limits.keys_required)?;
    } else if limits.keys_required {
        // Compaction has to compress the records that it keeps.
        if cfg!(not(feature = "compression")) {
            return invalid("this node was built without compression, which a compacted topic needs");
        }
        let mut unpacked = Vec::new();
        let result = codec::decompress(compression, records, *unpacked_bytes_max, &mut unpacked);
        excess.add(batch, &unpacked);
        match result {
            Ok(()) => {}
            Err(CodecError::TooLarge { .. }) => {
                return invalid("the decompressed records are larger than a compacted topic accepts");
            }
            Err(CodecError::Malformed | CodecError::Pack | CodecError::Missing) => {
                return invalid("the records cannot be decompressed");
            }
        }
        *unpacked_bytes_max -= unpacked.len();
        record::check_all(&unpacked, header.records, true)?;
    }
    Ok(BatchHeader {
        max_timestamp_ms: timestamp_search::max_timestamp_counted(&header, batch, excess),
        ..header
    })
}

/// Appends `batch` to `out`, with `base` as its base offset and `epoch` as
/// its leader epoch. The CRC stays valid, because it covers neither field.
///
/// # Panics
/// If `batch` is shorter than a header. The caller must pass exactly one whole batch.
#[cfg_attr(not(internals), doc(hidden))]
pub fn put_patched(out: &mut BytesMut, batch: &[u8], base: Offset, epoch: LeaderEpoch) {
    assert!(batch.len() >= HEADER_BYTES, "a batch is at least its header");
    let mut prefix = [0; PATCHED_PREFIX_BYTES];
    prefix[..8].copy_from_slice(&base.wire().to_be_bytes());
    prefix[8..12].copy_from_slice(&batch[8..12]);
    prefix[12..].copy_from_slice(&epoch.wire().to_be_bytes());
    out.extend_from_slice(&prefix);
    out.extend_from_slice(&batch[PATCHED_PREFIX_BYTES..]);
}

/// Returns the decompressed records of a stored `batch`. Uncompressed records are borrowed from `batch`. Compressed
/// records are decompressed into `unpacked`, overwriting its content.
///
/// Fails if the decompressed records are larger than
/// `unpacked_bytes_max`. In this case `unpacked` holds a part of them.
///
/// # Panics
/// If `batch` is shorter than its header.
#[cfg_attr(not(internals), doc(hidden))]
pub fn plain_records<'a>(
    header: &BatchHeader,
    batch: &'a [u8],
    unpacked_bytes_max: usize,
    unpacked: &'a mut Vec<u8>,
) -> Result<&'a [u8], CodecError> {
    unpacked.clear();
    let records = &batch[HEADER_BYTES..];
    match header.attributes.compression().ok_or(CodecError::Malformed)? {
        Compression::None => Ok(records),
        codec => {
            codec::decompress(codec, records, unpacked_bytes_max, unpacked)?;
            Ok(unpacked)
        }
    }
}
