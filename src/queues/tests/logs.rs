//! Models of the three logs that a desk uses. What they answer is committed.

use std::collections::BTreeMap;

use bytes::Bytes;
use highwater_metadata::group_config::DELIVER_AT_HEADER;
use highwater_shards::batch::{self, Attributes, BatchProducer, BatchWriter};
use highwater_shards::ids::{Offset, ProducerEpoch, ProducerId, Sequence};
use highwater_shards::mail::{
    Answer, Appended, Locate, Located, Op, PartitionError, ReadEnds, ReadError, ReadOut,
};
use highwater_shards::transaction::Aborted;

use crate::Place;
use crate::shelf::Batch;

#[derive(Clone, Copy)]
pub struct Record {
    pub key: Option<u8>,
    pub due_ms: Option<i64>,
    pub is_aborted: bool,
    /// Whether retention or compaction has removed it.
    pub is_gone: bool,
}

#[derive(Default)]
pub struct Logs {
    pub records: BTreeMap<u64, Bytes>,
    start: u64,
    pub end: u64,
    pub all: BTreeMap<u64, Record>,
    aborted: Vec<Aborted>,
    ledger: BTreeMap<u64, Bytes>,
    ledger_start: u64,
    pub claims: u64,
    /// The offsets that dead letters name, and each producer's next sequence.
    pub letters: Vec<u64>,
    sequences: BTreeMap<u64, u32>,
}

fn at(offset: u64, batch: &[u8]) -> Bytes {
    [&offset.to_be_bytes(), &batch[8..]].concat().into()
}

fn appended(base: u64, log_start: u64) -> Answer {
    let (base_offset, log_start) = (Offset(base), Offset(log_start));
    Answer::Appended(Ok(Appended {
        base_offset,
        log_start,
        throttle: Default::default(),
        log_append_ms: None,
    }))
}

pub fn unpack(bytes: &[u8]) -> Batch {
    assert!(batch::check_crc(bytes));
    Batch::unpack(batch::parse_header(bytes).unwrap(), bytes).unwrap()
}

fn read(log: &BTreeMap<u64, Bytes>, (start, end): (u64, u64), op: &Op) -> Result<ReadOut, ReadError> {
    let Op::Read { offset: Offset(offset), bytes_max, watch_below_bytes, .. } = *op else { panic!("{op:?}") };
    let start = start.min(end);
    let (log_start, high_watermark) = (Offset(start), Offset(end));
    if !(start..=end).contains(&offset) {
        return Err(ReadError {
            error: PartitionError::OffsetOutOfRange,
            ends: Some(ReadEnds { high_watermark, log_start }),
        });
    }
    let first =
        log.range(..=offset).next_back().filter(|(_, bytes)| unpack(bytes).offsets().contains(&offset));
    let (mut records, mut bytes) = (Vec::new(), 0);
    for batch in log.range(first.map_or(offset, |(base, _)| *base)..end).map(|(_, batch)| batch) {
        bytes += batch.len();
        if bytes > bytes_max as usize && !records.is_empty() {
            break;
        }
        records.push(batch.clone());
    }
    Ok(ReadOut {
        watching: records.is_empty() && watch_below_bytes > 0,
        records,
        log_start,
        high_watermark,
        ..ReadOut::default()
    })
}

impl Logs {
    /// Appends one batch of records with these keys and times.
    pub fn produce(
        &mut self,
        records: impl IntoIterator<Item = (Option<u8>, Option<i64>)>,
        is_aborted: bool,
    ) {
        let (mut batch, base) = (BatchWriter::default(), self.end);
        for (key, due_ms) in records {
            let due = due_ms.map(|ms| ms.to_string());
            let headers =
                Vec::from_iter(due.iter().map(|due| (DELIVER_AT_HEADER.as_bytes(), Some(due.as_bytes()))));
            batch.push(0, key.as_ref().map(std::slice::from_ref), Some(&self.end.to_be_bytes()), &headers);
            self.all.insert(self.end, Record { key, due_ms, is_aborted, is_gone: false });
            self.end += 1;
        }
        if self.end == base {
            return;
        }
        let id = ProducerId(base);
        let producer =
            is_aborted.then_some(BatchProducer { id, epoch: ProducerEpoch(0), base_sequence: Sequence(0) });
        let attributes = if is_aborted { Attributes::OF_TRANSACTION } else { Attributes::default() };
        self.records.insert(base, at(base, &batch.finish(attributes, producer)));
        if is_aborted {
            let mut marker = BatchWriter::default();
            marker.push(0, Some(&[0; 4]), Some(&[0; 6]), &[]);
            self.records.insert(self.end, at(self.end, &marker.finish(Attributes::OF_MARKER, producer)));
            self.aborted.push(Aborted { first: Offset(base), producer: id });
            self.end += 1;
        }
    }

    /// Removes the first record at or behind `offset`, as compaction does. The last batch stays.
    pub fn compact(&mut self, offset: u64) {
        let Some((&base, bytes)) = self.records.range(..=offset).next_back() else { return };
        let batch = unpack(bytes);
        let found = batch.records_from(offset).next().filter(|_| batch.offsets().end < self.end);
        let Some((gone, record)) = found.and_then(|(at, offset)| Some((at, self.all.get_mut(&offset)?)))
        else {
            return;
        };
        let (kept, mut rest) =
            (Vec::from_iter(batch.records_from(0).map(|(at, _)| at).filter(|at| *at != gone)), Vec::new());
        record.is_gone = true;
        batch.put(&mut rest, &kept);
        if kept.is_empty() {
            self.records.remove(&base)
        } else {
            self.records.insert(base, rest.into())
        };
    }

    pub fn delete_before(&mut self, offset: u64) {
        self.start = self.start.max(offset);
        self.all.range_mut(..offset).for_each(|(_, record)| record.is_gone = true);
    }

    pub fn append_to_ledger(&mut self, value: &[u8]) -> u64 {
        let (mut batch, offset) = (BatchWriter::default(), self.ledger_end());
        batch.push(0, None, Some(value), &[]);
        self.ledger.insert(offset, at(offset, &batch.finish(Attributes::default(), None)));
        self.claims += u64::from(value == [0]);
        offset
    }

    fn ledger_end(&self) -> u64 {
        self.ledger.last_key_value().map_or(0, |(offset, _)| offset + 1)
    }

    pub fn run(&mut self, place: Place, op: &Op) -> Answer {
        match (place, op) {
            (Place::Records, Op::Committed(op)) => match self.run(place, op) {
                Answer::Read(Ok(read)) => Answer::Read(Ok(ReadOut { aborted: self.aborted.clone(), ..read })),
                other => other,
            },
            (Place::Records, Op::Locate { at, .. }) => {
                let offset = Offset(if *at == Locate::Earliest { self.start } else { self.end });
                Answer::Located(Ok(Some(Located { offset, timestamp_ms: None, leader_epoch: None })))
            }
            (Place::Records, op) => Answer::Read(read(&self.records, (self.start, self.end), op)),
            (Place::Ledger, Op::Append { records, .. }) => appended(
                self.append_to_ledger(unpack(&at(0, records)).record(0).value.unwrap()),
                self.ledger_start,
            ),
            (Place::Ledger, Op::DeleteRecords { before, .. }) => {
                self.ledger_start = self.ledger_start.max(before.unwrap().0);
                Answer::Deleted(Ok(Offset(self.ledger_start)))
            }
            (Place::Ledger, op) => {
                Answer::Read(read(&self.ledger, (self.ledger_start, self.ledger_end()), op))
            }
            (Place::Letters(_), Op::Append { records, .. }) => self.append_letters(&unpack(records)),
            (_, op) => panic!("{op:?}"),
        }
    }

    fn append_letters(&mut self, batch: &Batch) -> Answer {
        let producer = batch.header.producer.unwrap();
        let next = self.sequences.entry(producer.id.0).or_default();
        assert!(producer.base_sequence.0 <= *next, "a gap in the sequence of dead letters");
        if producer.base_sequence.0 == *next {
            *next += batch.header.records;
            for record in batch.records_from(0).map(|(at, _)| batch.record(at)) {
                let (_, offset) = record.headers().find(|(name, _)| *name == b"__dlq.errors.offset").unwrap();
                let offset: u64 = str::from_utf8(offset.unwrap()).unwrap().parse().unwrap();
                assert!(record.value.is_none_or(|value| value == offset.to_be_bytes()));
                self.letters.push(offset);
            }
        }
        appended(0, 0)
    }
}
