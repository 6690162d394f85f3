//! Accounts for every record of an end-to-end run: which were acknowledged, and which each reader received.

#![expect(clippy::disallowed_types, reason = "each lock is taken once for an answer, and seldom contended")]

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard};

use super::batch::FetchedBatch;
use super::stamp::Stamper;
use crate::load::BatchArrival;
use crate::results::RecordFaults;

const BEHIND: &str = "a reader has not reached the end of its log in time, so not all records were checked: lower the \
    rate, lift the consumers' quota, or raise --drain";
const COMPRESSED: &str = "the topic compresses its records, so the readers cannot check them: use a topic without `compression.type`";

/// Record numbers, as sorted ranges that do not touch. Without faults there is only one.
#[derive(Default)]
struct NumberSet(Vec<Range<u64>>);

impl NumberSet {
    fn end(&self) -> u64 {
        self.0.last().map_or(0, |last| last.end)
    }

    fn touching(&self, numbers: &Range<u64>) -> Range<usize> {
        self.0.partition_point(|it| it.end < numbers.start)
            ..self.0.partition_point(|it| it.start <= numbers.end)
    }

    fn count_of(&self, numbers: &Range<u64>) -> u64 {
        self.0[self.touching(numbers)]
            .iter()
            .map(|it| it.end.min(numbers.end) - it.start.max(numbers.start))
            .sum()
    }

    fn insert(&mut self, numbers: Range<u64>) {
        let touching = self.touching(&numbers);
        let merged = self.0[touching.clone()]
            .iter()
            .fold(numbers, |all, it| all.start.min(it.start)..all.end.max(it.end));
        self.0.splice(touching, [merged]);
    }
}

#[derive(Default)]
struct Acknowledged {
    by_producer: BTreeMap<u16, NumberSet>,
    /// The offset after the last acknowledged record, unless `lacks_offsets`.
    end_offset: i64,
    lacks_offsets: bool,
}

#[derive(Default)]
struct Received {
    by_producer: BTreeMap<u16, NumberSet>,
    next_offset: i64,
    latest_due_ns: u64,
    /// How far records were acknowledged when the last answer came, if that reached the end of the log.
    at_end_since: Option<i64>,
    has_met_compression: bool,
    /// `lost` stays 0 here.
    faults: RecordFaults,
}

/// Records of one producer whose numbers follow each other.
struct NumberRun {
    producer: u16,
    first: u32,
    count: u32,
}

impl Received {
    fn add(&mut self, run: NumberRun) {
        let seen = self.by_producer.entry(run.producer).or_default();
        let end = seen.end();
        // A stamp has the low bits of a number, and the number is near the latest one.
        let first = end.saturating_add_signed(i64::from(run.first.wrapping_sub(end as u32) as i32));
        let numbers = first..first + u64::from(run.count);
        let repeated = seen.count_of(&numbers);
        self.faults.repeated += repeated;
        self.faults.reordered += numbers.end.min(end).saturating_sub(first) - repeated;
        seen.insert(numbers);
    }

    /// A damaged record has arrived, although nobody can tell its number.
    fn missing(&self, acknowledged: &Acknowledged) -> u64 {
        let each = acknowledged.by_producer.iter().flat_map(|(producer, numbers)| {
            let seen = self.by_producer.get(producer);
            numbers.0.iter().map(move |it| it.end - it.start - seen.map_or(0, |seen| seen.count_of(it)))
        });
        each.sum::<u64>().saturating_sub(self.faults.damaged)
    }

    fn is_complete(&self, acknowledged: &Acknowledged) -> bool {
        match acknowledged.lacks_offsets {
            true => self.missing(acknowledged) == 0,
            false => self.next_offset >= acknowledged.end_offset,
        }
    }
}

pub struct PartitionAudit {
    pub stamper: Stamper,
    acknowledged: Mutex<Acknowledged>,
    readers: Vec<Mutex<Received>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no holder panics")
}

impl PartitionAudit {
    /// `base_offset` is negative if the broker has not told it.
    pub fn on_acknowledged(&self, producer: u16, numbers: Range<u64>, base_offset: i64) {
        let mut all = lock(&self.acknowledged);
        all.lacks_offsets |= base_offset < 0;
        all.end_offset = all.end_offset.max(base_offset.saturating_add_unsigned(numbers.end - numbers.start));
        all.by_producer.entry(producer).or_default().insert(numbers);
    }

    /// Checks the records of a batch but for the first `skipped`. Returns how many belong to this run.
    pub fn on_batch(
        &self,
        reader: usize,
        batch: &FetchedBatch<'_>,
        skipped: u64,
        arrivals: &mut Vec<BatchArrival>,
    ) -> u64 {
        let mut received = lock(&self.readers[reader]);
        received.next_offset = batch.last_offset.saturating_add(1);
        // The count itself may be damaged.
        let offsets = batch.last_offset.abs_diff(batch.base_offset).saturating_add(1);
        let fresh = batch.records.min(offsets).saturating_sub(skipped);
        if !batch.has_its_checksum() {
            received.faults.damaged += fresh;
            return fresh;
        }
        received.has_met_compression |= batch.is_compressed();
        let near_ns = received.latest_due_ns;
        let mut intact = 0;
        let mut open: Option<NumberRun> = None;
        let records = batch.records().take(batch.records as usize).skip(skipped as usize);
        for stamp in records.filter_map(|record| self.stamper.read(record, near_ns)) {
            match arrivals.last_mut().filter(|last| intact > 0 && last.due_ns == stamp.due_ns) {
                Some(last) => last.records += 1,
                None => arrivals.push(BatchArrival { due_ns: stamp.due_ns, records: 1, is_foreign: false }),
            }
            intact += 1;
            received.latest_due_ns = stamp.due_ns;
            match &mut open {
                Some(run)
                    if (run.producer, run.first.wrapping_add(run.count))
                        == (stamp.producer, stamp.number) =>
                {
                    run.count += 1;
                }
                _ => {
                    let next = NumberRun { producer: stamp.producer, first: stamp.number, count: 1 };
                    open.replace(next).into_iter().for_each(|run| received.add(run));
                }
            }
        }
        let Some(run) = open else {
            arrivals.push(BatchArrival { due_ns: 0, records: fresh, is_foreign: true });
            return 0;
        };
        received.add(run);
        received.faults.damaged += fresh - intact;
        fresh
    }

    /// Notes whether the answer that a reader has just taken in has brought it to the end of the log.
    pub fn on_answer(&self, reader: usize, is_at_end: bool) {
        lock(&self.readers[reader]).at_end_since = is_at_end.then(|| lock(&self.acknowledged).end_offset);
    }

    fn why_unchecked(&self) -> Option<&'static str> {
        self.readers.iter().find_map(|reader| {
            let (received, acknowledged) = (lock(reader), lock(&self.acknowledged));
            if received.has_met_compression && received.missing(&acknowledged) > 0 {
                return Some(COMPRESSED);
            }
            let is_behind = received.at_end_since != Some(acknowledged.end_offset);
            (is_behind && !received.is_complete(&acknowledged)).then_some(BEHIND)
        })
    }

    /// Returns whether a reader has passed all that is acknowledged so far.
    pub fn is_read_by(&self, reader: usize) -> bool {
        lock(&self.readers[reader]).is_complete(&lock(&self.acknowledged))
    }

    /// Returns the highest count of each kind that a reader has seen.
    fn faults(&self, has_waited: bool) -> RecordFaults {
        let each = self.readers.iter().map(|reader| {
            let (received, acknowledged) = (lock(reader), lock(&self.acknowledged));
            let is_final =
                has_waited || (received.is_complete(&acknowledged) && !received.has_met_compression);
            RecordFaults {
                lost: if is_final { received.missing(&acknowledged) } else { 0 },
                ..received.faults
            }
        });
        each.fold(RecordFaults::default(), |all, one| all.combine(one, u64::max))
    }
}

pub struct RunAudit(BTreeMap<i32, PartitionAudit>);

impl RunAudit {
    pub fn new(run_id: u64, partitions: impl IntoIterator<Item = i32>, readers: usize) -> RunAudit {
        let audit = |partition| PartitionAudit {
            stamper: Stamper::new(run_id, partition),
            acknowledged: Mutex::default(),
            readers: (0..readers).map(|_| Mutex::default()).collect(),
        };
        RunAudit(partitions.into_iter().map(|partition| (partition, audit(partition))).collect())
    }

    pub fn of(&self, partition: i32) -> &PartitionAudit {
        &self.0[&partition]
    }

    /// Says why records that a reader lacks may be in the log all the same.
    pub fn why_unchecked(&self) -> Option<&'static str> {
        self.0.values().find_map(PartitionAudit::why_unchecked)
    }

    /// Unless the run `has_waited` for its readers, what they have not reached does not count as lost.
    pub fn faults(&self, has_waited: bool) -> RecordFaults {
        let each = self.0.values().map(|partition| partition.faults(has_waited));
        each.fold(RecordFaults::default(), RecordFaults::plus)
    }
}

#[cfg(test)]
mod tests {
    use crc_fast::crc32_iscsi;

    use super::*;
    use crate::kafka::batch::{self, BatchOrigin, BatchWriter};
    use crate::kafka::stamp::RecordStamp;

    /// In a log, this stands for a record that was changed before its batch's checksum was computed.
    const CHANGED: u32 = 99;

    /// Returns the lost, repeated, reordered and damaged ones of six acknowledged records, if a reader gets `log`.
    fn faults(log: &[&[u32]], spoil: fn(&mut [u8]), has_waited: bool) -> [u64; 4] {
        let audit = RunAudit::new(1, [0], 1);
        audit.of(0).on_acknowledged(3, 0..6, 0);
        let mut offset = 0i64;
        for numbers in log {
            let mut bytes = Vec::new();
            let mut writer = BatchWriter::begin(&mut bytes, BatchOrigin::plain(0));
            for &number in *numbers {
                let stamp = RecordStamp { producer: 3, number, due_ns: 0 };
                let stamp = audit.of(0).stamper.write(stamp, None, crc32_iscsi(b"sent"));
                writer.push(None, &stamp, if number == CHANGED { b"bent" } else { b"sent" });
            }
            writer.finish();
            bytes[..8].copy_from_slice(&offset.to_be_bytes());
            offset += numbers.len() as i64;
            spoil(&mut bytes);
            audit.of(0).on_batch(0, &batch::walk(&bytes).next().unwrap(), 0, &mut Vec::new());
        }
        let RecordFaults { lost, repeated, reordered, damaged } = audit.faults(has_waited);
        [lost, repeated, reordered, damaged]
    }

    #[test]
    fn each_kind_of_fault_is_counted_apart() {
        let of = |log: &[&[u32]]| faults(log, |_| (), true);
        assert_eq!(of(&[&[0, 1], &[2, 3, 4, 5]]), [0, 0, 0, 0]);
        assert_eq!(of(&[&[0, 1], &[4, 5]]), [2, 0, 0, 0]);
        assert_eq!(of(&[&[0, 1], &[0, 1], &[4, 5]]), [2, 2, 0, 0]);
        assert_eq!(of(&[&[0, 1], &[4, 5], &[2, 3]]), [0, 0, 2, 0]);
        assert_eq!(of(&[&[0, 2, 1, 3], &[3, 4, 5]]), [0, 1, 1, 0]);
        assert_eq!(of(&[&[0, CHANGED, 2, 3, 4, 5]]), [0, 0, 0, 1]);
        assert_eq!(faults(&[&[0, 1, 2, 3, 4, 5]], |bytes| bytes[30] ^= 1, true), [0, 0, 0, 6]);
    }

    #[test]
    fn a_record_that_was_not_acknowledged_hides_no_loss() {
        assert_eq!(faults(&[&[0, 1, 2, 4, 5, 6]], |_| (), true), [1, 0, 0, 0]);
    }

    #[test]
    fn a_reader_that_was_stopped_early_proves_no_loss() {
        assert_eq!(faults(&[&[0, 1]], |_| (), false), [0; 4]);
        assert_eq!(faults(&[&[0, 1, 1, 3, 4, 5]], |_| (), false), [1, 1, 0, 0]);
    }

    #[test]
    fn only_a_reader_at_the_end_of_its_log_proves_a_loss() {
        let audit = RunAudit::new(1, [0], 1);
        audit.of(0).on_answer(0, true);
        audit.of(0).on_acknowledged(3, 0..6, 0);
        assert_eq!(audit.why_unchecked(), Some(BEHIND));
        audit.of(0).on_answer(0, true);
        assert_eq!((audit.why_unchecked(), audit.faults(true).lost), (None, 6));
    }

    #[test]
    fn a_damaged_count_of_records_is_not_believed() {
        assert_eq!(faults(&[&[0, 1, 2, 3, 4, 5]], |bytes| bytes[57] = 0x7f, true), [0, 0, 0, 6]);
    }

    #[test]
    fn numbers_go_on_beyond_what_a_stamp_holds() {
        let mut received = Received::default();
        received.by_producer.entry(0).or_default().insert(0..(1 << 32) - 1);
        received.add(NumberRun { producer: 0, first: u32::MAX, count: 2 });
        received.add(NumberRun { producer: 0, first: 1, count: 1 });
        assert_eq!((received.faults.total(), received.by_producer[&0].end()), (0, (1 << 32) + 2));
    }
}
