//! A client-side codec for the Kafka protocol, used to test shards through their real Kafka request handling.
//!
//! The codec shares no code with the codec under test. It supports one version of each request: Produce 7, Fetch 11,
//! ListOffsets 7 and InitProducerId 0. ListOffsets 7 is the first version that can search for the largest timestamp,
//! and it has the protocol's "flexible" encoding. Source: the protocol guide of Apache Kafka.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use highwater_shards::ids::{Offset, PartitionId, ProducerEpoch, ProducerId, TopicId};
use highwater_shards::mail::{Acks, Locate, PartitionError};

use crate::wire::{WireAnswer, WireCall, WireReadAnswer, WireResponse};

const PRODUCE: (i16, i16) = (0, 7);
const FETCH: (i16, i16) = (1, 11);
const LIST_OFFSETS: (i16, i16) = (2, 7);
const INIT_PRODUCER_ID: (i16, i16) = (22, 0);

/// Encodes a call as one frame, without the length prefix.
pub fn encode(call: &WireCall, correlation: u32) -> Bytes {
    let mut out = BytesMut::with_capacity(128);
    match call {
        WireCall::Append { partition, acks, timeout, records } => {
            header(&mut out, PRODUCE, correlation);
            out.put_i16(-1);
            out.put_i16(match acks {
                Acks::None => 0,
                Acks::Leader => 1,
                Acks::All => -1,
            });
            out.put_i32(millis(*timeout));
            one_partition(&mut out, *partition);
            out.put_i32(length(records.len()));
            out.put_slice(records);
        }
        WireCall::Read(read) => {
            header(&mut out, FETCH, correlation);
            out.put_i32(-1);
            out.put_i32(millis(read.wait));
            out.put_u32(read.bytes_min);
            out.put_i32(i32::MAX);
            out.put_i8(0);
            out.put_i32(0);
            out.put_i32(-1);
            one_partition(&mut out, read.partition);
            out.put_i32(-1);
            out.put_i64(read.offset.wire());
            out.put_i64(-1);
            out.put_u32(read.bytes_max);
            out.put_i32(0);
            // Followers serve only a consumer that names a rack.
            string(&mut out, if read.from_follower { "elsewhere" } else { "" });
        }
        WireCall::Locate { partition, at } => {
            header(&mut out, LIST_OFFSETS, correlation);
            out.put_u8(0);
            out.put_i32(-1);
            out.put_i8(0);
            out.put_u8(2);
            let name = name(partition.topic);
            out.put_u8(u8::try_from(name.len() + 1).expect("names are short"));
            out.put_slice(name.as_bytes());
            out.put_u8(2);
            out.put_u32(partition.index.0);
            out.put_i32(-1);
            out.put_i64(match at {
                Locate::Latest => -1,
                Locate::Earliest => -2,
                Locate::LargestTimestamp => -3,
                Locate::Timestamp(t) => *t,
            });
            out.put_slice(&[0, 0, 0]);
        }
        WireCall::NewProducer => {
            header(&mut out, INIT_PRODUCER_ID, correlation);
            out.put_i16(-1);
            out.put_i32(60_000);
        }
    }
    out.freeze()
}

/// Decodes the answer to `call` from one frame, without the length prefix.
pub fn decode(call: &WireCall, mut frame: Bytes) -> Result<WireResponse, String> {
    let short = |_| format!("a short answer to {call:?}");
    let b = &mut frame;
    let correlation = b.try_get_u32().map_err(short)?;
    let said = match call {
        WireCall::Append { .. } => produced(b),
        WireCall::Read(_) => fetched(b),
        WireCall::Locate { .. } => located(b),
        WireCall::NewProducer => new_producer(b),
    };
    let said = said.map_err(short)??;
    if !frame.is_empty() {
        return Err(format!("{} bytes behind the answer to {call:?}", frame.len()));
    }
    Ok(WireResponse { correlation, revision: None, said })
}

/// A decoded answer. The outer error means that the frame is too short, the inner one that its content is unexpected.
type DecodedAnswer = Result<Result<WireAnswer, String>, bytes::TryGetError>;

fn produced(b: &mut Bytes) -> DecodedAnswer {
    expect_one_partition(b)?;
    let error = b.try_get_i16()?;
    let base = b.try_get_i64()?;
    let (_append_time, _log_start, _throttle) = (b.try_get_i64()?, b.try_get_i64()?, b.try_get_i32()?);
    Ok(refused(error).map(|e| WireAnswer::Appended(e.map_or_else(|| offset(base), Err))))
}

fn fetched(b: &mut Bytes) -> DecodedAnswer {
    let (_throttle, whole, _session) = (b.try_get_i32()?, b.try_get_i16()?, b.try_get_i32()?);
    if whole != 0 {
        return Ok(Err(format!("a fetch was refused as a whole: {whole}")));
    }
    expect_one_partition(b)?;
    let error = b.try_get_i16()?;
    let (high_watermark, stable, log_start) = (b.try_get_i64()?, b.try_get_i64()?, b.try_get_i64()?);
    let (_aborted, _replica, len) = (b.try_get_i32()?, b.try_get_i32()?, b.try_get_i32()?);
    let records = b.split_to(usize::try_from(len).unwrap_or(0).min(b.len()));
    let error = match refused(error) {
        Ok(error) => error,
        Err(e) => return Ok(Err(e)),
    };
    if let Some(error) = error {
        return Ok(Ok(WireAnswer::Read(Err(error))));
    }
    if stable != high_watermark {
        return Ok(Err(format!(
            "the last stable offset is {stable} and the high watermark {high_watermark}"
        )));
    }
    let ends = offset(high_watermark).and_then(|h| offset(log_start).map(|l| (h, l)));
    Ok(Ok(WireAnswer::Read(ends.map(|(high_watermark, log_start)| WireReadAnswer {
        high_watermark,
        log_start,
        records,
    }))))
}

fn located(b: &mut Bytes) -> DecodedAnswer {
    let (_tags, _throttle, _topics) = (b.try_get_u8()?, b.try_get_i32()?, b.try_get_u8()?);
    let name = usize::from(b.try_get_u8()?).saturating_sub(1).min(b.len());
    b.advance(name);
    let (_partitions, _index) = (b.try_get_u8()?, b.try_get_i32()?);
    let error = b.try_get_i16()?;
    let (_timestamp, at, _epoch) = (b.try_get_i64()?, b.try_get_i64()?, b.try_get_i32()?);
    let (_, _, _) = (b.try_get_u8()?, b.try_get_u8()?, b.try_get_u8()?);
    let found = Offset::from_wire(at);
    Ok(refused(error).map(|e| WireAnswer::Located(e.map_or(Ok(found), Err))))
}

fn new_producer(b: &mut Bytes) -> DecodedAnswer {
    let (_throttle, error) = (b.try_get_i32()?, b.try_get_i16()?);
    let (id, epoch) = (b.try_get_u64()?, b.try_get_u16()?);
    if error != 0 {
        return Ok(Err(format!("no producer id: {error}")));
    }
    Ok(Ok(WireAnswer::Producer(ProducerId(id), ProducerEpoch(epoch))))
}

/// Advances `b` to the partition's result in a response that has one topic and one partition.
fn expect_one_partition(b: &mut Bytes) -> Result<(), bytes::TryGetError> {
    let _topics = b.try_get_i32()?;
    let name = usize::try_from(b.try_get_i16()?).unwrap_or(0).min(b.len());
    b.advance(name);
    let (_partitions, _index) = (b.try_get_i32()?, b.try_get_i32()?);
    Ok(())
}

fn offset(wire: i64) -> Result<Offset, PartitionError> {
    // A success without an offset counts as a failure.
    Offset::from_wire(wire).ok_or(PartitionError::StorageFailed)
}

/// Converts a Kafka error code to a `PartitionError`, or to `None` for code 0.
/// If several errors share a code, picks the error that promises the client the least.
fn refused(code: i16) -> Result<Option<PartitionError>, String> {
    use PartitionError as E;
    Ok(Some(match code {
        0 => return Ok(None),
        1 => E::OffsetOutOfRange,
        2 => E::CorruptBatch,
        3 => E::NotOwned,
        6 => E::NotLeader,
        7 => E::TimedOut,
        10 => E::BatchTooLarge,
        19 => E::NotEnoughReplicas,
        20 => E::NotEnoughReplicasAfterAppend,
        43 => E::UnsupportedFormat,
        45 => E::OutOfOrderSequence,
        47 => E::InvalidProducerEpoch,
        56 => E::StorageFailed,
        74 => E::FencedLeaderEpoch,
        75 => E::UnknownLeaderEpoch,
        78 => E::OffsetNotAvailable,
        87 => E::InvalidBatch,
        other => return Err(format!("error {other}")),
    }))
}

fn name(topic: TopicId) -> String {
    format!("t{}", topic.0)
}

fn header(out: &mut BytesMut, (key, version): (i16, i16), correlation: u32) {
    out.put_i16(key);
    out.put_i16(version);
    out.put_u32(correlation);
    string(out, "simulated");
}

fn one_partition(out: &mut BytesMut, partition: PartitionId) {
    out.put_i32(1);
    string(out, &name(partition.topic));
    out.put_i32(1);
    out.put_u32(partition.index.0);
}

fn string(out: &mut BytesMut, s: &str) {
    out.put_i16(i16::try_from(s.len()).expect("names are short"));
    out.put_slice(s.as_bytes());
}

fn length(n: usize) -> i32 {
    i32::try_from(n).expect("simulated records are small")
}

fn millis(d: Duration) -> i32 {
    i32::try_from(d.as_millis()).expect("simulated waits are short")
}
