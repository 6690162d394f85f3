//! Encodes Produce requests of versions 3 to 8, which have the same layout.
//!
//! A record's content follows from its number, so a retry encodes its request again, and no sent bytes are kept.

use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;

use super::audit::RunAudit;
use super::batch::{BatchOrigin, BatchWriter};
use super::client::LeaderDirectory;
use super::stamp::{RecordStamp, STAMP_BYTES};
use super::values::{KeySpace, ValuePool};
use super::{ErrorAction, ResponseCursor, judge, whole_frame};
use crate::load::{
    BatchArrival, DueRecords, LoadWire, LoadWireError, ParsedReply, ReplyStatus, RequestBuffer, RequestTicket,
};

pub const API_KEY: i16 = 0;
/// Lowest and highest version of Produce requests that this module encodes.
pub const VERSIONS: (i16, i16) = (3, 8);

/// The version of requests for several partitions. In its answers, [`AFTER_OFFSET_BYTES`] follow each base offset.
pub const SPANNING_VERSION: i16 = 7;

const AFTER_OFFSET_BYTES: usize = 16;
const OUT_OF_ORDER_SEQUENCE_NUMBER: i16 = 45;

/// The fields of a request that do not depend on its records.
#[derive(Clone, Debug)]
pub struct ProduceSpec {
    pub version: i16,
    pub client_id: String,
    pub topic: String,
    pub acks: i16,
    pub timeout_ms: i32,
}

impl ProduceSpec {
    /// Appends a request for `count` partitions. `partitions` appends each with [`put_partition`].
    fn put_request(
        &self,
        out: &mut Vec<u8>,
        correlation: i32,
        count: usize,
        partitions: impl FnOnce(&mut Vec<u8>),
    ) {
        put_sized(out, |out| {
            out.extend_from_slice(&API_KEY.to_be_bytes());
            out.extend_from_slice(&self.version.to_be_bytes());
            out.extend_from_slice(&correlation.to_be_bytes());
            put_string(out, &self.client_id);
            out.extend_from_slice(&(-1i16).to_be_bytes());
            out.extend_from_slice(&self.acks.to_be_bytes());
            out.extend_from_slice(&self.timeout_ms.to_be_bytes());
            out.extend_from_slice(&1i32.to_be_bytes());
            put_string(out, &self.topic);
            out.extend_from_slice(&(count as i32).to_be_bytes());
            partitions(out);
        });
    }

    /// Encodes one whole request with the correlation id 0.
    pub fn request(&self, partition: i32, batch: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        self.put_request(&mut out, 0, 1, |out| {
            put_partition(out, partition, |out| out.extend_from_slice(batch))
        });
        out
    }
}

fn put_partition(out: &mut Vec<u8>, partition: i32, batch: impl FnOnce(&mut Vec<u8>)) {
    out.extend_from_slice(&partition.to_be_bytes());
    put_sized(out, batch);
}

fn put_sized(out: &mut Vec<u8>, content: impl FnOnce(&mut Vec<u8>)) {
    let at = out.len();
    out.extend_from_slice(&0i32.to_be_bytes());
    content(out);
    let length = (out.len() - at - 4) as i32;
    out[at..at + 4].copy_from_slice(&length.to_be_bytes());
}

fn put_string(out: &mut Vec<u8>, text: &str) {
    out.extend_from_slice(&(text.len() as i16).to_be_bytes());
    out.extend_from_slice(text.as_bytes());
}

/// What the producers of a run send.
#[derive(Clone)]
pub struct RecordSource {
    pub values: Arc<ValuePool>,
    pub keys: Option<KeySpace>,
    /// The records of a batch, unless its ticket says how many were gathered.
    pub batch: usize,
    /// The Unix time of the run's start.
    pub started_ms: i64,
    /// In an end-to-end run, each value begins with a stamp.
    pub audit: Option<Arc<RunAudit>>,
}

impl RecordSource {
    /// Returns the mean size of a value, with its stamp.
    pub fn record_bytes(&self) -> usize {
        self.values.mean_bytes + self.audit.as_ref().map_or(0, |_| STAMP_BYTES)
    }
}

#[derive(Clone, Copy)]
pub struct ProducerIdentity {
    /// The connection's index in the run.
    pub index: u16,
    /// The id and the epoch of an idempotent producer.
    pub granted: Option<(i64, i16)>,
}

/// The records of one producer for one partition. They are numbered from 0.
struct RecordStream {
    partition: i32,
    pool_start: u64,
    next_number: u64,
    /// The number after the highest acknowledged one: `acknowledged_end <= next_number`.
    acknowledged_end: u64,
}

/// One connection that produces to the partitions of one leader, in turn.
pub struct ProduceWire {
    directory: LeaderDirectory,
    spec: ProduceSpec,
    source: RecordSource,
    identity: ProducerIdentity,
    streams: Vec<RecordStream>,
    next_stream: usize,
    next_correlation: i32,
    batches_per_request: usize,
}

impl ProduceWire {
    pub fn new(
        directory: LeaderDirectory,
        spec: ProduceSpec,
        source: RecordSource,
        identity: ProducerIdentity,
        partitions: &[i32],
    ) -> ProduceWire {
        assert!(!partitions.is_empty());
        // The time keeps the steps of one command from sending the same values.
        let first_sender = source.started_ms as u64 + u64::from(identity.index) * partitions.len() as u64;
        let stream = |(sender, &partition)| RecordStream {
            partition,
            pool_start: source.values.start_of(sender),
            next_number: 0,
            acknowledged_end: 0,
        };
        let streams = (first_sender..).zip(partitions).map(stream).collect();
        ProduceWire {
            directory,
            spec,
            source,
            identity,
            streams,
            next_stream: 0,
            next_correlation: 0,
            batches_per_request: 1,
        }
    }

    /// Makes each request carry a batch for every partition of the connection.
    pub fn spanning(self) -> ProduceWire {
        assert!(!self.is_idempotent() && self.source.audit.is_none(), "only the first batch is tracked");
        assert_eq!(self.spec.version, SPANNING_VERSION);
        ProduceWire { batches_per_request: self.streams.len(), ..self }
    }

    fn is_idempotent(&self) -> bool {
        self.identity.granted.is_some()
    }

    fn records_of(&self, ticket: &RequestTicket) -> DueRecords {
        ticket.gathered.unwrap_or(DueRecords::at_once(self.source.batch as u64, ticket.due_ns))
    }

    fn numbers_of(&self, ticket: &RequestTicket) -> Range<u64> {
        ticket.first_number..ticket.first_number + self.records_of(ticket).count
    }

    fn put_batch(&self, out: &mut Vec<u8>, stream: &RecordStream, ticket: &RequestTicket) {
        let RecordSource { values, keys, started_ms, audit, .. } = &self.source;
        let mut origin = BatchOrigin::plain(started_ms + (ticket.due_ns / 1_000_000) as i64);
        if let Some((producer_id, producer_epoch)) = self.identity.granted {
            // Sequences wrap from the largest i32 to zero.
            let sequence = (ticket.first_number % (1 << 31)) as i32;
            origin = BatchOrigin { producer_id, producer_epoch, sequence, ..origin };
        }
        let stamper = audit.as_ref().map(|audit| audit.of(stream.partition).stamper);
        let mut values = values.values_from(stream.pool_start + ticket.first_number);
        let mut writer = BatchWriter::begin(out, origin);
        for (number, due_ns) in (ticket.first_number..).zip(self.records_of(ticket).times()) {
            let (value, crc) = values.next().expect("the pool has no end");
            let key = keys.map(|keys| keys.key(stream.partition, stream.pool_start + number));
            let stamp = RecordStamp { producer: self.identity.index, number: number as u32, due_ns };
            match stamper {
                Some(stamper) => writer.push(key, &stamper.write(stamp, key, crc), value),
                None => writer.push(key, &[], value),
            }
        }
        writer.finish();
    }

    fn on_acknowledged(&mut self, ticket: &RequestTicket, base_offset: i64) {
        let numbers = self.numbers_of(ticket);
        let stream = &mut self.streams[ticket.slot as usize];
        stream.acknowledged_end = stream.acknowledged_end.max(numbers.end);
        if let Some(audit) = &self.source.audit {
            audit.of(stream.partition).on_acknowledged(self.identity.index, numbers, base_offset);
        }
    }
}

/// Returns the error code of a complete answer, which must be for exactly one partition.
pub fn error_code(expected: i32, frame: &[u8]) -> Result<i16, LoadWireError> {
    Ok(outcome(expected, frame, 1)?.0)
}

/// Returns the error code and the base offset of the first partition that has failed, or else of the last one.
fn outcome(expected: i32, frame: &[u8], partitions: usize) -> Result<(i16, i64), LoadWireError> {
    let mut cursor = ResponseCursor::new(&frame[4..]);
    let cut = || LoadWireError::Malformed("a produce answer is too short");
    let correlation = cursor.i32().ok_or_else(cut)?;
    if correlation != expected {
        return Err(LoadWireError::Correlation { expected, got: correlation });
    }
    let mut read = || {
        cursor.array(1).filter(|topics| *topics == 1)?;
        cursor.string()?;
        let mut left = cursor.array(1).filter(|count| *count == partitions)?;
        loop {
            cursor.i32()?;
            let (code, base_offset) = (cursor.i16()?, cursor.i64()?);
            left -= 1;
            if code != 0 || left == 0 {
                return Some((code, base_offset));
            }
            cursor.take(AFTER_OFFSET_BYTES)?;
        }
    };
    read().ok_or(LoadWireError::Malformed("a produce answer is not for the partitions of its request"))
}

impl LoadWire for ProduceWire {
    fn encode(&mut self, ticket: &mut RequestTicket, out: &mut RequestBuffer) {
        if ticket.attempts == 0 {
            ticket.slot = self.next_stream as u32;
            ticket.first_number = self.streams[self.next_stream].next_number;
            self.streams[self.next_stream].next_number = self.numbers_of(ticket).end;
            self.next_stream = (self.next_stream + self.batches_per_request) % self.streams.len();
            if !self.is_answered() {
                self.on_acknowledged(ticket, -1);
            }
        }
        ticket.correlation = self.next_correlation;
        self.next_correlation = self.next_correlation.wrapping_add(1);
        let streams = &self.streams[ticket.slot as usize..][..self.batches_per_request];
        self.spec.put_request(out.bytes(), ticket.correlation, streams.len(), |out| {
            for stream in streams {
                put_partition(out, stream.partition, |out| self.put_batch(out, stream, ticket));
            }
        });
    }

    fn decode(
        &mut self,
        ticket: &RequestTicket,
        bytes: &[u8],
        _: &mut Vec<BatchArrival>,
    ) -> Result<Option<ParsedReply>, LoadWireError> {
        let Some(total) = whole_frame(bytes)? else { return Ok(None) };
        let (code, base_offset) = outcome(ticket.correlation, &bytes[..total], self.batches_per_request)?;
        let is_next = ticket.first_number == self.streams[ticket.slot as usize].acknowledged_end;
        let answer = match judge(code, self.is_idempotent()) {
            ErrorAction::Success => ReplyStatus::Done,
            // The broker lacks a batch that it has acknowledged, and no retry fills that gap.
            _ if code == OUT_OF_ORDER_SEQUENCE_NUMBER && is_next => ReplyStatus::Refused { code },
            ErrorAction::Retry => ReplyStatus::Retry { code, moved: false },
            ErrorAction::Moved => ReplyStatus::Retry { code, moved: true },
            ErrorAction::Refuse => ReplyStatus::Refused { code },
        };
        let mut records = 0;
        if answer == ReplyStatus::Done {
            self.on_acknowledged(ticket, base_offset);
            records = self.batches_per_request as u64 * self.records_of(ticket).count;
        }
        let bytes = records * self.source.record_bytes() as u64;
        Ok(Some(ParsedReply { consumed: total, records, bytes, answer }))
    }

    fn throttle_ms(&self, answer: &[u8]) -> i32 {
        answer.last_chunk().map_or(0, |last| i32::from_be_bytes(*last))
    }

    fn locate(&mut self) -> io::Result<SocketAddr> {
        self.directory.leader_address(self.streams[0].partition)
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
        run_id: Option<u64>,
        batch: usize,
        value_bytes: usize,
    ) -> ProduceWire {
        let spec = ProduceSpec {
            version,
            client_id: "test".into(),
            topic: "orders".into(),
            acks: -1,
            timeout_ms: 1000,
        };
        let source = RecordSource {
            values: Arc::new(ValuePool::random(value_bytes, 100)),
            keys: run_id.map(|_| KeySpace::new(50, 10).unwrap()),
            batch,
            started_ms: 5,
            audit: run_id.map(|id| Arc::new(RunAudit::new(id, [4, 9], 1))),
        };
        let identity = ProducerIdentity { index: 0, granted: (producer_id >= 0).then_some((producer_id, 3)) };
        ProduceWire::new(LeaderDirectory::for_tests(), spec, source, identity, &[4, 9])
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
                [(-1, None, 1, 100), (-1, Some(7), 10, 1024), (55, None, 10, 5000), (55, Some(7), 2, 0)]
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
                    let key = set.records[0].key.clone().map(|mut key| key.get_u64() % 10);
                    assert_eq!(key, stamp.map(|_| data.index as u64));
                    assert_eq!(set.records[0].value.as_ref().unwrap().len(), wire.source.record_bytes());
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
        assert_eq!(outcome(0, &frame, 2).unwrap().0, 19);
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
        assert_eq!((first.slot, first.first_number), (before.slot, before.first_number));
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
                let response =
                    ProduceResponse::default().with_responses(vec![topic]).with_throttle_time_ms(7);
                let mut body = BytesMut::new();
                ResponseHeader::default().encode(&mut body, 0).unwrap();
                response.encode(&mut body, version).unwrap();
                let mut bytes = (body.len() as i32).to_be_bytes().to_vec();
                bytes.extend_from_slice(&body);
                for cut in 0..bytes.len() {
                    assert_eq!(wire.decode(&ticket, &bytes[..cut], &mut Vec::new()).unwrap(), None);
                }
                assert_eq!(wire.throttle_ms(&bytes), 7);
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
