//! Issues reads to the log under test: reads at random offsets, and full scans that compare a log with the model.

use bytes::Bytes;
use highwater_shards::ids::Offset;
use highwater_shards::log::Slot;
use highwater_shards::log::reader::ReadFault;
use highwater_shards::log::storage::{FoundBatch, ReadLookup, ReadRequest};

use super::batches;
use super::checkers::content::{self, IssuedRead};
use super::world::{LIVENESS, LogWorld, LogWorldPhase};
use crate::checkers::{CheckResult, Violation, broken};

/// A read that waits for the disk.
#[derive(Clone, Debug)]
pub enum OpenLogRead {
    Batches {
        partition: usize,
        asked: IssuedRead,
    },
    Timestamp {
        partition: usize,
        timestamp_ms: i64,
        asked: IssuedRead,
    },
    /// A read that is part of a full scan after recovery, which checks a log against its expected content.
    /// `answer` is `None` until the result arrives.
    Whole {
        answer: Option<Result<Vec<Bytes>, ReadFault>>,
    },
}

impl LogWorld {
    fn ticket(&mut self) -> u64 {
        self.tickets += 1;
        self.tickets
    }

    /// Reads from a random offset of a log.
    pub fn read(&mut self, i: usize) -> CheckResult {
        let Some(slot) = self.partitions[i].slot else { return Ok(()) };
        let p = &mut self.partitions[i];
        let now = &p.history.now;
        if p.is_start_behind || now.start > now.end {
            return Ok(());
        }
        let r = &mut self.rngs.read;
        let is_sequential = r.chance(400);
        let from = match r.below(4) {
            _ if is_sequential && (now.start..=now.end).contains(&p.cursor) => p.cursor,
            0 => now.start,
            1 => now.end.saturating_sub(r.below(4)).max(now.start),
            _ => r.range(now.start..now.end + 1),
        };
        let below = match r.below(4) {
            0 => now.boundary(r.range(now.start..now.end + 1)),
            1 => p.high_watermark.max(now.start),
            2 => r.range(now.start..now.end + 1),
            _ => now.end,
        };
        let bytes_max = *r.pick(&[1, 400, 4000, 100_000]);
        let asked = IssuedRead { from, below, bytes_max, first_whole: r.chance(700), changes: p.changes };
        let wanted = ReadRequest {
            from: Offset(from),
            below: Offset(below),
            bytes_max,
            first_whole: asked.first_whole,
            is_urgent: r.chance(200),
        };
        let ticket = self.ticket();
        self.counts.reads += 1;
        self.tell(|| format!("** read {ticket} of {i}: {asked:?}"));
        let now = self.now;
        match self.storage.as_mut().expect("alive").read(now, slot, wanted, ticket) {
            ReadLookup::Memory(read) => self.on_batches(i, &asked, &read),
            ReadLookup::Nothing => self.on_batches(i, &asked, &[]),
            ReadLookup::Later => {
                self.counts.later_reads += 1;
                self.readings.insert(ticket, OpenLogRead::Batches { partition: i, asked });
                Ok(())
            }
        }
    }

    fn on_batches(&mut self, i: usize, asked: &IssuedRead, read: &[Bytes]) -> CheckResult {
        let wall_ms = self.wall_ms();
        let p = &mut self.partitions[i];
        self.counts.compacted_reads += u64::from(p.rules.compacted);
        content::check(p, asked, read, wall_ms)?;
        if let Some(last) = read.last() {
            p.cursor = batches::parse(last).map_or(0, |h| h.end);
        }
        Ok(())
    }

    /// Searches a log for a random timestamp, and checks the result.
    pub fn find(&mut self, i: usize) -> CheckResult {
        let Some(slot) = self.partitions[i].slot else { return Ok(()) };
        let p = &self.partitions[i];
        let now = &p.history.now;
        if p.is_start_behind || now.batches.is_empty() {
            return Ok(());
        }
        let r = &mut self.rngs.read;
        let near = now.batches[r.index(now.batches.len())].max_ms;
        let timestamp_ms = near + *r.pick(&[-1, 0, 0, 1]);
        let below = if r.flip() { now.end } else { now.boundary(r.range(now.start..now.end + 1)) };
        let asked =
            IssuedRead { from: now.start, below, bytes_max: 0, first_whole: true, changes: p.changes };
        let largest = now.batches.iter().filter(|b| b.end <= below).map(|b| b.max_ms).max();
        let ticket = self.ticket();
        self.tell(|| format!("** find {ticket} in {i}: {timestamp_ms} ms, {asked:?}"));
        let time = self.now;
        let storage = self.storage.as_mut().expect("alive");
        let said = storage.largest_timestamp(slot, Offset(below));
        if largest > said && !self.partitions[i].rules.compacted {
            let id = self.partitions[i].id;
            return Err(broken(
                content::NAME,
                format!("{id}: the largest timestamp below {below} is {largest:?}, not {said:?}"),
            ));
        }
        match storage.find_timestamp(time, slot, timestamp_ms, Offset(below), ticket) {
            FoundBatch::Memory(found) => {
                content::check_found(&self.partitions[i], timestamp_ms, &asked, Some(&found))
            }
            FoundBatch::Nothing => content::check_found(&self.partitions[i], timestamp_ms, &asked, None),
            FoundBatch::Later => {
                self.readings.insert(ticket, OpenLogRead::Timestamp { partition: i, timestamp_ms, asked });
                Ok(())
            }
        }
    }

    pub fn on_read(&mut self, ticket: u64, result: Result<Vec<Bytes>, ReadFault>) -> CheckResult {
        match self.readings.remove(&ticket) {
            Some(OpenLogRead::Whole { .. }) => {
                self.readings.insert(ticket, OpenLogRead::Whole { answer: Some(result) });
                Ok(())
            }
            Some(OpenLogRead::Batches { partition, asked }) => match result {
                Ok(read) => self.on_batches(partition, &asked, &read),
                Err(fault) => self.on_fault(partition, &asked, &fault),
            },
            other => Err(broken(content::NAME, format!("read {ticket} is answered: {other:?}"))),
        }
    }

    pub fn on_found(&mut self, ticket: u64, result: Result<Option<Bytes>, ReadFault>) -> CheckResult {
        let Some(OpenLogRead::Timestamp { partition, timestamp_ms, asked }) = self.readings.remove(&ticket)
        else {
            return Err(broken(content::NAME, format!("search {ticket} is answered")));
        };
        self.counts.found += 1;
        match result {
            Ok(found) => {
                content::check_found(&self.partitions[partition], timestamp_ms, &asked, found.as_ref())
            }
            Err(fault) => self.on_fault(partition, &asked, &fault),
        }
    }

    /// Checks that a failed read has a valid reason, such as an injected fault.
    fn on_fault(&mut self, i: usize, asked: &IssuedRead, fault: &ReadFault) -> CheckResult {
        let p = &self.partitions[i];
        let is_explained = match fault {
            ReadFault::Gone => {
                self.counts.gone += 1;
                p.changes != asked.changes || p.rules.compacted
            }
            ReadFault::Overloaded => {
                self.counts.overloaded += 1;
                self.readings.len() >= self.storage_config.reader.waiting_max
            }
            ReadFault::Damaged { .. } | ReadFault::Failed { .. } => {
                self.counts.damaged_reads += 1;
                self.may_fail_reads
            }
            _ => false,
        };
        if is_explained {
            Ok(())
        } else {
            Err(broken(content::NAME, format!("{}: {asked:?}: {fault}", p.id)))
        }
    }

    /// Issues one read of the offsets `from..end` with a random byte limit, and waits for the batches.
    ///
    /// Returns `None` if the simulated process crashes during the read, or if the read fails after an injected fault.
    pub fn read_once(&mut self, slot: Slot, from: u64, end: u64) -> Result<Option<Vec<Bytes>>, Violation> {
        let bytes_max = *self.rngs.read.pick(&[1, 3000, 30_000, 1_000_000]);
        let wanted = ReadRequest {
            from: Offset(from),
            below: Offset(end),
            bytes_max,
            first_whole: true,
            is_urgent: false,
        };
        let ticket = self.ticket();
        let now = self.now;
        let Some(storage) = &mut self.storage else { return Ok(None) };
        match storage.read(now, slot, wanted, ticket) {
            ReadLookup::Memory(read) => return Ok(Some(read)),
            ReadLookup::Nothing => return Ok(Some(Vec::new())),
            ReadLookup::Later => {}
        }
        self.readings.insert(ticket, OpenLogRead::Whole { answer: None });
        self.drain()?;
        let patience = self.now + std::time::Duration::from_secs(60);
        loop {
            match self.readings.get_mut(&ticket) {
                Some(OpenLogRead::Whole { answer }) => {
                    if let Some(answer) = answer.take() {
                        self.readings.remove(&ticket);
                        return match answer {
                            Ok(read) => Ok(Some(read)),
                            Err(_) if self.may_fail_reads => {
                                self.counts.damaged_reads += 1;
                                Ok(None)
                            }
                            Err(fault) => Err(broken(content::NAME, format!("a read at {from}: {fault}"))),
                        };
                    }
                }
                _ => return Ok(None),
            }
            if !self.pump_once(patience)? && self.is_alive() {
                return Err(broken(LIVENESS, format!("a read at {from} is not answered")));
            }
        }
    }

    /// Reads all batches in the offset range `from..end`.
    ///
    /// Returns `None` if the simulated process crashes meanwhile, or if a read fails after an injected fault.
    pub fn read_all(&mut self, slot: Slot, from: u64, end: u64) -> Result<Option<Vec<Bytes>>, Violation> {
        assert_eq!(self.phase, LogWorldPhase::Comparing, "nothing else reads now");
        let mut all = Vec::new();
        let mut next = from;
        while next < end {
            let Some(read) = self.read_once(slot, next, end)? else { return Ok(None) };
            if read.is_empty() {
                break;
            }
            for bytes in &read {
                let header = batches::parse(bytes)
                    .map_err(|what| broken(content::NAME, format!("a read at {next}: {what}")))?;
                if header.end <= next {
                    return Err(broken(
                        content::NAME,
                        format!("a read at {next} gave {}", content::describe(bytes)),
                    ));
                }
                next = header.end;
            }
            all.extend(read);
        }
        Ok(Some(all))
    }
}
