//! Tests of reads of adopted segments, of which each disk read returns one small extent.

use super::*;
use crate::log::disk::ADOPTED;
use crate::log::segment::format::FRAME_HEADER_BYTES;

const MIB: usize = 1024 * 1024;

/// A log of four adopted segments, each of which has 12 extents with one batch of 68 kB.
struct AdoptedLog {
    rig: Rig,
    log: Log,
    /// Whether the extents mostly hold batches of other logs.
    is_shared: bool,
}

impl AdoptedLog {
    fn new(config: ReaderConfig) -> Self {
        let (mut files, mut log) = (Files::new(), Log::new(1));
        for file in 0..4 {
            let name = log.begin_segment(&mut files, ADOPTED | file);
            for _ in 0..12 {
                log.append(&mut files, 0, 1, 1, 68_000);
            }
            log.put_index(&mut files, name);
        }
        Self { rig: Rig::new(config, files), log, is_shared: false }
    }

    /// Begins a new turn, and completes the oldest disk read, if there is one.
    fn turn(&mut self) {
        let rig = &mut self.rig;
        rig.now = rig.now + Duration::from_micros(1);
        rig.poll();
        let (op, name, position) = match rig.in_flight.first() {
            Some(&DiskOp::Read { op, file: FileName::Segment(name), position, .. }) => (op, name, position),
            Some(_) => return rig.complete(0),
            None => return,
        };
        rig.in_flight.remove(0);
        let batch =
            &self.log.batches.iter().find(|b| (b.segment, b.position) == (name, position)).unwrap().bytes;
        let content = if self.is_shared {
            let rest = &rig.files[&FileName::Segment(name)][position as usize..];
            WindowContent::of_frames(Bytes::copy_from_slice(&rest[..FRAME_HEADER_BYTES + batch.len()]))
        } else {
            WindowContent::of_batches(batch.clone(), std::iter::once(0..batch.len()))
        };
        rig.reader.handle_checked(rig.now, op, content);
        rig.poll();
    }

    /// Returns the number of batches in the answer to a read.
    fn read(&mut self, from: u64, bytes_max: usize) -> usize {
        let ticket = self.rig.begin(&self.log, ask(from, bytes_max));
        for _ in 0..100 {
            if let Some(result) = self.rig.done.remove(&ticket) {
                let output = result.unwrap();
                check_answer(&self.log, ask(from, bytes_max), &output);
                return output.batches.len();
            }
            self.turn();
        }
        panic!("the read at {from} does not end");
    }
}

#[test]
fn a_sequential_reader_of_small_extents_gets_full_answers_and_no_extent_is_read_twice() {
    let mut adopted = AdoptedLog::new(ReaderConfig::default());
    // Nothing shows yet that the first read is sequential.
    assert_eq!([0, 1, 16, 31, 46].map(|from| adopted.read(from, MIB)), [1, 15, 15, 15, 2]);
    let total: u64 = adopted.log.segments.iter().map(|segment| segment.bytes).sum();
    let stats = adopted.rig.reader.stats();
    assert!(stats.disk_bytes < total + 4096, "{total}: {stats:?}");
    assert!(stats.index_loads > 0, "only an index lets several extents be read at once");
}

#[test]
fn a_read_waits_for_no_more_than_one_full_disk_read_holds() {
    let mut adopted = AdoptedLog::new(ReaderConfig::default());
    adopted.read(0, MIB);
    // The answer also takes the extents that were prefetched.
    let batches = adopted.read(1, 50 * MIB);
    assert!((15..=19).contains(&batches), "{batches}");
}

#[test]
fn a_read_waits_for_no_more_shared_extents_than_stay_cached_for_the_other_logs() {
    let mut adopted = AdoptedLog { is_shared: true, ..AdoptedLog::new(ReaderConfig::default()) };
    adopted.read(0, MIB);
    let batches = adopted.read(1, MIB);
    assert!((8..=12).contains(&batches), "{batches}");
}

#[test]
fn a_failed_disk_read_does_not_hide_the_batches_before_it() {
    let mut adopted = AdoptedLog::new(ReaderConfig::default());
    adopted.read(0, MIB);
    let ticket = adopted.rig.begin(&adopted.log, ask(1, MIB));
    adopted.turn();
    let AdoptedLog { mut rig, log, .. } = adopted;
    assert!(!rig.done.contains_key(&ticket));
    rig.broken = Some(DiskError::Missing);
    rig.found.clear();
    rig.run();
    assert_eq!(rig.done[&ticket].as_ref().unwrap().next, Offset(2));
    assert_eq!(rig.read(&log, ask(2, MIB)), Err(ReadFault::Gone));
}

#[test]
fn a_read_that_would_have_to_queue_returns_what_is_cached() {
    let mut adopted = AdoptedLog::new(ReaderConfig { reads_in_flight_max: 1, ..ReaderConfig::default() });
    assert_eq!([0, 1].map(|from| adopted.read(from, MIB)), [1, 15]);
    for _ in 0..20 {
        adopted.turn();
    }
    let AdoptedLog { mut rig, log, .. } = adopted;
    let [other, ticket] = [40, 16].map(|from| rig.begin(&log, ask(from, MIB)));
    assert!(!rig.done.contains_key(&other));
    assert!(!rig.done[&ticket].as_ref().unwrap().batches.is_empty());
}
