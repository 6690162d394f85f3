//! Encodes Produce requests of versions 3 to 8, which have the same layout.
//!
//! Each request has two parts:
//! - The small *head* is encoded once per partition. Each send patches the correlation id, base sequence number,
//!   scheduled send time and checksum in place.
//! - The *tail* holds the remaining record bytes, which are the same for all requests and partitions.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use super::batch::{
    self, ATTRIBUTES_AT, BatchTemplateSpec, CRC_AT, HEADER_BYTES, SEQUENCE_AT, STAMP_BYTES, TailChecksum,
};
use super::client::LeaderDirectory;
use super::{ErrorAction, ResponseCursor, judge, whole_frame};
use crate::load::{
    BatchArrival, LoadWire, LoadWireError, ParsedReply, ReplyStatus, RequestBuffer, RequestTicket,
};

pub const API_KEY: i16 = 0;
/// Lowest and highest version of Produce requests that this module encodes.
pub const VERSIONS: (i16, i16) = (3, 8);

/// The version of requests for several partitions. In its answers, [`AFTER_CODE_BYTES`] follow each error code.
pub const SPANNING_VERSION: i16 = 7;

const AFTER_CODE_BYTES: usize = 24;
const CORRELATION_AT: usize = 8;

/// What one connection produces.
#[derive(Clone, Debug)]
pub struct ProduceSpec {
    pub version: i16,
    pub client_id: String,
    pub topic: String,
    pub acks: i16,
    pub timeout_ms: i32,
    pub batch: BatchTemplateSpec,
    /// The id of this benchmark run, if the run measures end-to-end latency. Each batch then carries this id and the
    /// batch's scheduled send time.
    pub stamp_run_id: Option<u64>,
}

/// The encoded batch of a [`ProduceSpec`], built once for all connections.
#[derive(Clone)]
pub struct ProducePayload {
    batch_head: Arc<[u8]>,
    tail: Arc<[u8]>,
    checksum: TailChecksum,
    stamp_at: Option<usize>,
}

impl ProducePayload {
    pub fn new(spec: &ProduceSpec) -> ProducePayload {
        let built = batch::build(&spec.batch);
        let mut bytes = built.bytes;
        let mut head_bytes = HEADER_BYTES;
        let mut stamp_at = None;
        if let Some(run_id) = spec.stamp_run_id {
            assert!(spec.batch.value_bytes >= STAMP_BYTES, "the value has no room for a stamp");
            bytes[built.first_value_at..built.first_value_at + 8].copy_from_slice(&run_id.to_be_bytes());
            stamp_at = Some(built.first_value_at + 8);
            head_bytes = built.first_value_at + STAMP_BYTES;
        }
        let tail = bytes.split_off(head_bytes);
        ProducePayload {
            batch_head: bytes.into(),
            checksum: TailChecksum::new(&tail),
            tail: tail.into(),
            stamp_at,
        }
    }
}

/// The first part of an encoded Produce request to one partition, up to and including the batch fields that vary
/// between requests. The remaining bytes never change, and are shared through [`ProducePayload`].
struct ProduceHead {
    partition: i32,
    head: Vec<u8>,
    /// Where the batch begins in `head`.
    batch_at: usize,
    next_sequence: i32,
}

impl ProduceHead {
    fn new(spec: &ProduceSpec, payload: &ProducePayload, partition: i32) -> ProduceHead {
        let batch_bytes = payload.batch_head.len() + payload.tail.len();
        let mut head = Vec::with_capacity(128 + payload.batch_head.len());
        head.extend_from_slice(&0i32.to_be_bytes());
        head.extend_from_slice(&API_KEY.to_be_bytes());
        head.extend_from_slice(&spec.version.to_be_bytes());
        head.extend_from_slice(&0i32.to_be_bytes());
        put_string(&mut head, &spec.client_id);
        head.extend_from_slice(&(-1i16).to_be_bytes());
        head.extend_from_slice(&spec.acks.to_be_bytes());
        head.extend_from_slice(&spec.timeout_ms.to_be_bytes());
        head.extend_from_slice(&1i32.to_be_bytes());
        put_string(&mut head, &spec.topic);
        head.extend_from_slice(&1i32.to_be_bytes());
        head.extend_from_slice(&partition.to_be_bytes());
        head.extend_from_slice(&(batch_bytes as i32).to_be_bytes());
        let batch_at = head.len();
        head.extend_from_slice(&payload.batch_head);
        let length = (head.len() + payload.tail.len() - 4) as i32;
        head[..4].copy_from_slice(&length.to_be_bytes());
        ProduceHead { partition, head, batch_at, next_sequence: 0 }
    }
}

fn put_string(out: &mut Vec<u8>, text: &str) {
    out.extend_from_slice(&(text.len() as i16).to_be_bytes());
    out.extend_from_slice(text.as_bytes());
}

/// One connection that produces to the partitions of one leader, in turn.
pub struct ProduceWire {
    directory: LeaderDirectory,
    spec: ProduceSpec,
    payload: ProducePayload,
    frames: Vec<ProduceHead>,
    next_frame: usize,
    next_correlation: i32,
    batch_bytes: u64,
    batches_per_request: usize,
}

impl ProduceWire {
    pub fn new(
        directory: LeaderDirectory,
        spec: ProduceSpec,
        mut payload: ProducePayload,
        partitions: &[i32],
    ) -> ProduceWire {
        assert!(!partitions.is_empty());
        // Every connection is a producer with its own id, which goes into a copy of the shared head.
        let mut batch_head = payload.batch_head.to_vec();
        batch_head[43..51].copy_from_slice(&spec.batch.producer_id.to_be_bytes());
        batch_head[51..53].copy_from_slice(&spec.batch.producer_epoch.to_be_bytes());
        let sequence: i32 = if spec.batch.producer_id < 0 { -1 } else { 0 };
        batch_head[SEQUENCE_AT..SEQUENCE_AT + 4].copy_from_slice(&sequence.to_be_bytes());
        let crc = payload.checksum.with_head(&batch_head[ATTRIBUTES_AT..]);
        batch_head[CRC_AT..CRC_AT + 4].copy_from_slice(&crc.to_be_bytes());
        payload.batch_head = batch_head.into();
        let frames =
            partitions.iter().map(|partition| ProduceHead::new(&spec, &payload, *partition)).collect();
        let batch_bytes = (spec.batch.records * spec.batch.value_bytes) as u64;
        ProduceWire {
            directory,
            spec,
            payload,
            frames,
            next_frame: 0,
            next_correlation: 0,
            batch_bytes,
            batches_per_request: 1,
        }
    }

    /// Makes each request carry a batch for every partition of the connection.
    pub fn spanning(mut self) -> ProduceWire {
        assert!(!self.is_idempotent() && self.payload.stamp_at.is_none(), "only the first batch can vary");
        assert_eq!(self.spec.version, SPANNING_VERSION);
        self.batches_per_request = self.frames.len();
        let mut tail = self.payload.tail.to_vec();
        // Before a batch stand the number of partitions, the partition's index and the batch's length, in 4 bytes each.
        for other in self.frames.drain(1..) {
            tail.extend_from_slice(&other.head[other.batch_at - 8..]);
            tail.extend_from_slice(&self.payload.tail);
        }
        let ProduceHead { head, batch_at, .. } = &mut self.frames[0];
        let length = (head.len() + tail.len() - 4) as i32;
        head[..4].copy_from_slice(&length.to_be_bytes());
        head[*batch_at - 12..][..4].copy_from_slice(&(self.batches_per_request as i32).to_be_bytes());
        self.payload.tail = tail.into();
        self
    }

    fn is_idempotent(&self) -> bool {
        self.spec.batch.producer_id >= 0
    }
}

/// Returns the error code of a complete answer, which must be for exactly one partition.
pub fn error_code(expected: i32, frame: &[u8]) -> Result<i16, LoadWireError> {
    first_error_code(expected, frame, 1)
}

fn first_error_code(expected: i32, frame: &[u8], partitions: usize) -> Result<i16, LoadWireError> {
    let mut cursor = ResponseCursor::new(&frame[4..]);
    let cut = || LoadWireError::Malformed("a produce answer is too short");
    let correlation = cursor.i32().ok_or_else(cut)?;
    if correlation != expected {
        return Err(LoadWireError::Correlation { expected, got: correlation });
    }
    let mut partition_error = || {
        cursor.array(1).filter(|topics| *topics == 1)?;
        cursor.string()?;
        cursor.array(1).filter(|count| *count == partitions)?;
        for at in 0..partitions {
            cursor.take(if at == 0 { 0 } else { AFTER_CODE_BYTES })?;
            cursor.i32()?;
            match cursor.i16()? {
                0 => {}
                code => return Some(code),
            }
        }
        Some(0)
    };
    partition_error()
        .ok_or(LoadWireError::Malformed("a produce answer is not for the partitions of its request"))
}

/// Encodes one whole request with the correlation id 0.
pub fn request(spec: &ProduceSpec, partition: i32) -> Vec<u8> {
    let payload = ProducePayload::new(spec);
    [&ProduceHead::new(spec, &payload, partition).head, &payload.tail[..]].concat()
}

impl LoadWire for ProduceWire {
    fn encode(&mut self, ticket: &mut RequestTicket, out: &mut RequestBuffer) {
        let is_idempotent = self.is_idempotent();
        if ticket.attempts == 0 {
            ticket.slot = self.next_frame as u32;
            self.next_frame = (self.next_frame + 1) % self.frames.len();
            if is_idempotent {
                let frame = &mut self.frames[ticket.slot as usize];
                ticket.sequence = frame.next_sequence;
                // Sequences wrap from the largest i32 to zero.
                let next = i64::from(frame.next_sequence) + self.spec.batch.records as i64;
                frame.next_sequence = (next % (1 << 31)) as i32;
            }
        }
        let frame = &mut self.frames[ticket.slot as usize];
        ticket.correlation = self.next_correlation;
        self.next_correlation = self.next_correlation.wrapping_add(1);
        frame.head[CORRELATION_AT..CORRELATION_AT + 4].copy_from_slice(&ticket.correlation.to_be_bytes());
        if is_idempotent || self.payload.stamp_at.is_some() {
            let batch = &mut frame.head[frame.batch_at..];
            if is_idempotent {
                batch[SEQUENCE_AT..SEQUENCE_AT + 4].copy_from_slice(&ticket.sequence.to_be_bytes());
            }
            if let Some(at) = self.payload.stamp_at {
                batch[at..at + 8].copy_from_slice(&ticket.due_ns.to_be_bytes());
            }
            let crc = self.payload.checksum.with_head(&batch[ATTRIBUTES_AT..]);
            batch[CRC_AT..CRC_AT + 4].copy_from_slice(&crc.to_be_bytes());
        }
        out.push(&frame.head, &self.payload.tail);
    }

    fn decode(
        &mut self,
        ticket: &RequestTicket,
        bytes: &[u8],
        _: &mut Vec<BatchArrival>,
    ) -> Result<Option<ParsedReply>, LoadWireError> {
        let Some(total) = whole_frame(bytes)? else { return Ok(None) };
        let code = first_error_code(ticket.correlation, &bytes[..total], self.batches_per_request)?;
        let answer = match judge(code, self.is_idempotent()) {
            ErrorAction::Success => ReplyStatus::Done,
            ErrorAction::Retry => ReplyStatus::Retry { code, moved: false },
            ErrorAction::Moved => ReplyStatus::Retry { code, moved: true },
            ErrorAction::Refuse => ReplyStatus::Refused { code },
        };
        let batches = if answer == ReplyStatus::Done { self.batches_per_request as u64 } else { 0 };
        let (records, bytes) = (batches * self.spec.batch.records as u64, batches * self.batch_bytes);
        Ok(Some(ParsedReply { consumed: total, records, bytes, answer }))
    }

    fn locate(&mut self) -> io::Result<SocketAddr> {
        self.directory.leader_address(self.frames[0].partition)
    }

    fn is_answered(&self) -> bool {
        self.spec.acks != 0
    }

    fn must_not_fail(&self) -> bool {
        self.is_idempotent()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::{Buf, Bytes, BytesMut};
    use kafka_protocol::messages::produce_response::{PartitionProduceResponse, TopicProduceResponse};
    use kafka_protocol::messages::{
        ProduceRequest, ProduceResponse, RequestHeader, ResponseHeader, TopicName,
    };
    use kafka_protocol::protocol::{Decodable, Encodable, StrBytes};
    use kafka_protocol::records::RecordBatchDecoder;

    fn wire(
        version: i16,
        producer_id: i64,
        stamp: Option<u64>,
        records: usize,
        value_bytes: usize,
    ) -> ProduceWire {
        let spec = ProduceSpec {
            version,
            client_id: "test".into(),
            topic: "orders".into(),
            acks: -1,
            timeout_ms: 1000,
            batch: BatchTemplateSpec {
                records,
                value_bytes,
                timestamp_ms: 5,
                producer_id: -1,
                producer_epoch: -1,
            },
            stamp_run_id: stamp,
        };
        let payload = ProducePayload::new(&spec);
        let mut own = spec.clone();
        own.batch.producer_id = producer_id;
        own.batch.producer_epoch = if producer_id < 0 { -1 } else { 3 };
        ProduceWire::new(LeaderDirectory::for_tests(), own, payload, &[4, 9])
    }

    fn sent(out: &mut RequestBuffer) -> Bytes {
        let mut bytes = Vec::new();
        out.write_to(&mut bytes).unwrap();
        bytes.into()
    }

    #[test]
    fn the_generated_codec_reads_our_requests_in_every_version() {
        for version in VERSIONS.0..=VERSIONS.1 {
            for (producer_id, stamp, records, value_bytes) in
                [(-1, None, 1, 100), (-1, Some(7), 10, 1024), (55, None, 10, 5000), (55, Some(7), 2, 16)]
            {
                let mut wire = wire(version, producer_id, stamp, records, value_bytes);
                for nth in 0..5i32 {
                    let mut ticket = RequestTicket::new(1, 1000 + nth as u64, 0);
                    let mut out = RequestBuffer::default();
                    wire.encode(&mut ticket, &mut out);
                    let mut bytes = sent(&mut out);
                    assert_eq!(bytes.get_i32() as usize, bytes.len());
                    let header = RequestHeader::decode(&mut bytes, 1).unwrap();
                    assert_eq!((header.request_api_version, header.correlation_id), (version, nth));
                    let request = ProduceRequest::decode(&mut bytes, version).unwrap();
                    assert!(bytes.is_empty(), "nothing is left over");
                    let data = &request.topic_data[0].partition_data[0];
                    assert_eq!(data.index, [4, 9][nth as usize % 2]);
                    let mut log = data.records.clone().unwrap();
                    // The decoder checks the CRC.
                    let set = RecordBatchDecoder::decode(&mut log).unwrap();
                    assert_eq!(set.records.len(), records);
                    assert_eq!(set.records[0].producer_id, producer_id);
                    let sequence = if producer_id < 0 { -1 } else { nth / 2 * records as i32 };
                    assert_eq!(set.records[0].sequence, sequence);
                    if stamp.is_some() {
                        let value = set.records[0].value.as_ref().unwrap();
                        assert_eq!(value[..8], 7u64.to_be_bytes());
                        assert_eq!(value[8..16], (1000 + nth as u64).to_be_bytes());
                    }
                }
            }
        }
    }

    #[test]
    fn a_spanning_request_has_a_batch_for_each_partition_and_fails_with_any() {
        let (mut wire, mut out) =
            (wire(SPANNING_VERSION, -1, None, 3, 100).spanning(), RequestBuffer::default());
        wire.encode(&mut RequestTicket::new(1, 0, 0), &mut out);
        let mut bytes = sent(&mut out);
        assert_eq!(bytes.get_i32() as usize, bytes.len());
        RequestHeader::decode(&mut bytes, 1).unwrap();
        let topic = ProduceRequest::decode(&mut bytes, SPANNING_VERSION).unwrap().topic_data.remove(0);
        let count = |log: Option<Bytes>| RecordBatchDecoder::decode(&mut log.unwrap()).unwrap().records.len();
        let batches = topic.partition_data.into_iter().map(|data| (data.index, count(data.records)));
        assert_eq!(Vec::from_iter(batches), [(4, 3), (9, 3)]);

        let partitions = [0, 19].map(|code| PartitionProduceResponse::default().with_error_code(code));
        let topic = TopicProduceResponse::default().with_partition_responses(partitions.into());
        let mut frame = BytesMut::zeroed(8);
        ProduceResponse::default().with_responses(vec![topic]).encode(&mut frame, SPANNING_VERSION).unwrap();
        assert_eq!(first_error_code(0, &frame, 2).unwrap(), 19);
    }

    #[test]
    fn a_retry_keeps_partition_and_sequence_and_gets_a_new_correlation_id() {
        let mut wire = wire(7, 55, None, 10, 100);
        let mut out = RequestBuffer::default();
        let mut first = RequestTicket::new(1, 0, 0);
        wire.encode(&mut first, &mut out);
        let before = first.clone();
        wire.encode(&mut RequestTicket::new(2, 0, 0), &mut out);
        first.attempts = 1;
        wire.encode(&mut first, &mut out);
        assert_eq!((first.slot, first.sequence), (before.slot, before.sequence));
        assert_ne!(first.correlation, before.correlation);
    }

    #[test]
    fn answers_of_the_generated_codec_are_understood() {
        for version in VERSIONS.0..=VERSIONS.1 {
            for (code, expected) in [
                (0, ReplyStatus::Done),
                (6, ReplyStatus::Retry { code: 6, moved: true }),
                (19, ReplyStatus::Retry { code: 19, moved: false }),
                (87, ReplyStatus::Refused { code: 87 }),
            ] {
                let mut wire = wire(version, -1, None, 1, 100);
                let mut ticket = RequestTicket::new(1, 0, 0);
                wire.encode(&mut ticket, &mut RequestBuffer::default());
                let partition = PartitionProduceResponse::default().with_index(4).with_error_code(code);
                let topic = TopicProduceResponse::default()
                    .with_name(TopicName(StrBytes::from_static_str("orders")))
                    .with_partition_responses(vec![partition]);
                let response = ProduceResponse::default().with_responses(vec![topic]);
                let mut body = BytesMut::new();
                ResponseHeader::default().encode(&mut body, 0).unwrap();
                response.encode(&mut body, version).unwrap();
                let mut bytes = (body.len() as i32).to_be_bytes().to_vec();
                bytes.extend_from_slice(&body);
                for cut in 0..bytes.len() {
                    assert_eq!(wire.decode(&ticket, &bytes[..cut], &mut Vec::new()).unwrap(), None);
                }
                bytes.push(0xff);
                let reply = wire.decode(&ticket, &bytes, &mut Vec::new()).unwrap().unwrap();
                assert_eq!((reply.consumed, reply.answer), (bytes.len() - 1, expected));
                assert_eq!((reply.records, reply.bytes), if code == 0 { (1, 100) } else { (0, 0) });
                ticket.correlation += 1;
                assert!(wire.decode(&ticket, &bytes, &mut Vec::new()).is_err(), "another request's answer");
            }
        }
    }
}
