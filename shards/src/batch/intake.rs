//! Applies the topic settings that make the leader inspect or rewrite produced batches:
//! - `compression.type`
//! - `message.timestamp.type`
//! - `message.timestamp.before.max.ms`
//!
//! Batches for a topic with the default settings skip this step. This module does no I/O.

use super::excess::UNPACKED_PER_BYTE_MAX;
use super::{
    Attributes, BatchHeader, Batches, Compression, DecompressionExcess, HEADER_BYTES, RebuiltBatch,
    UNPACKED_BYTES_MAX, codec, plain_records, put_rebuilt, record,
};
use crate::error::PartitionError;

/// Number of decompressed bytes that one append is always allowed, however small its batches are.
const UNPACKED_BYTES_MIN: usize = 2 << 20;
const HAS_CODECS: bool = cfg!(feature = "compression");

/// What the leader does with produced batches before it appends them. The default does nothing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Intake {
    /// The codec with which batches are stored (`compression.type`); `None` keeps the producer's.
    pub compression: Option<Compression>,
    /// Whether the leader's clock replaces the timestamps of records (`message.timestamp.type=LogAppendTime`).
    pub log_append_time: bool,
    /// How far timestamps may be behind the leader's clock (`message.timestamp.before.max.ms`); `None` sets no limit.
    pub behind_ms_max: Option<i64>,
}

impl Intake {
    /// Checks the age of the records in `batches`, and applies the topic's codec and timestamp type. The resulting
    /// batches are stored in `out`. `wall_ms` is the leader's wall-clock time.
    ///
    /// A build without the `compression` feature never changes the codec, and skips the age check for compressed
    /// batches.
    ///
    /// # Errors
    /// Fails if records are too old or cannot be decompressed, or a rewritten batch is larger than `batch_bytes_max`.
    pub(crate) fn apply<'a>(
        self,
        batches: &Batches<'_>,
        wall_ms: i64,
        batch_bytes_max: u32,
        excess: &mut DecompressionExcess,
        out: &'a mut Vec<u8>,
    ) -> Result<Batches<'a>, PartitionError> {
        out.clear();
        let oldest_ms =
            self.behind_ms_max.filter(|_| !self.log_append_time).map(|ms| wall_ms.saturating_sub(ms));
        let (mut unpacked, mut packed, mut headers) = (Vec::new(), Vec::new(), Vec::new());
        let mut unpacked_bytes_max = batches
            .bytes()
            .saturating_mul(UNPACKED_PER_BYTE_MAX)
            .clamp(UNPACKED_BYTES_MIN, UNPACKED_BYTES_MAX);
        for (header, batch) in batches.iter() {
            let BatchHeader { mut attributes, base_timestamp_ms, mut max_timestamp_ms, records, .. } =
                *header;
            let mut body = &batch[HEADER_BYTES..];
            let other_codec = self.compression.filter(|&codec| attributes.compression() != Some(codec));
            let other_codec = other_codec.filter(|_| HAS_CODECS);
            let is_readable = HAS_CODECS || attributes.compression() == Some(Compression::None);
            if other_codec.is_some() || (oldest_ms.is_some() && is_readable) {
                let plain = match plain_records(header, batch, unpacked_bytes_max, &mut unpacked) {
                    Ok(plain) => plain,
                    Err(error) => {
                        excess.add(batch, &unpacked);
                        return Err(refusal(error));
                    }
                };
                excess.add(batch, plain);
                unpacked_bytes_max = unpacked_bytes_max.saturating_sub(plain.len());
                record::check_all(plain, records, false)?;
                if let Some(oldest_ms) = oldest_ms
                    && record::timestamps(plain, header).any(|(_, ms)| ms != -1 && ms < oldest_ms)
                {
                    return Err(PartitionError::TimestampTooOld);
                }
                if let Some(codec) = other_codec {
                    packed.clear();
                    codec::compress(codec, plain, &mut packed).map_err(refusal)?;
                    attributes.0 = (attributes.0 & !Attributes::CODEC) | codec as u16;
                    body = &packed;
                }
            }
            if self.log_append_time {
                attributes.0 |= Attributes::LOG_APPEND_TIME;
                max_timestamp_ms = wall_ms;
            }
            let len = u32::try_from(HEADER_BYTES + body.len()).ok().filter(|&len| len <= batch_bytes_max);
            let len = len.ok_or(PartitionError::BatchTooLarge)?;
            put_rebuilt(
                out,
                batch,
                RebuiltBatch { attributes, base_timestamp_ms, max_timestamp_ms, records, body },
            );
            headers.push(BatchHeader { len, attributes, max_timestamp_ms, ..*header });
        }
        let rewritten = Batches { records: out, first: headers.remove(0), rest: headers };
        assert_eq!(rewritten.offsets(), batches.offsets(), "a rewrite keeps every record");
        Ok(rewritten)
    }
}

fn refusal(error: codec::CodecError) -> PartitionError {
    match error {
        codec::CodecError::TooLarge { .. } => PartitionError::BatchTooLarge,
        _ => PartitionError::InvalidBatch,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::{BatchBuilder, Limits, validate_produced};

    #[test]
    fn a_named_codec_is_used_if_the_build_has_it_and_refuses_nothing_otherwise() {
        let records = BatchBuilder::new().record(1, None, Some(b"value")).build();
        let batches =
            validate_produced(&records, Limits { batch_bytes_max: 999, keys_required: false }).unwrap();
        let (intake, mut out) =
            (Intake { compression: Some(Compression::Lz4), ..Intake::default() }, Vec::new());
        let stored = intake.apply(&batches, 1, 999, &mut DecompressionExcess::default(), &mut out).unwrap();
        let expected = if HAS_CODECS { Compression::Lz4 } else { Compression::None };
        assert_eq!(stored.first().attributes.compression(), Some(expected));
    }
}
