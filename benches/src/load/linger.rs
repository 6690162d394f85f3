//! Gathers an open loop's records into batches, as a producer with `linger.ms` does.
//!
//! A connection's batch is ready when it is full, or when its first record has lingered. Until the connection can send
//! the batch, further records join it.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::schedule::{LingerRules, OpenLoopSchedule};
use super::{DueRecords, DueRequest};

/// The unsent records of one worker. They go to its connections in turn.
pub struct Accumulators {
    schedule: OpenLoopSchedule,
    rules: LingerRules,
    /// No record is due at or after this time.
    stop_ns: u64,
    /// For each connection, how many records it has taken.
    taken: Vec<u64>,
    /// When each connection's next batch is ready.
    timers: BinaryHeap<Reverse<(u64, usize)>>,
}

impl Accumulators {
    pub fn new(schedule: OpenLoopSchedule, rules: LingerRules, stop_ns: u64, conns: usize) -> Accumulators {
        assert!(rules.batch_max > 0);
        let mut all =
            Accumulators { schedule, rules, stop_ns, taken: vec![0; conns], timers: BinaryHeap::new() };
        (0..conns).for_each(|conn| all.set_timer(conn));
        all
    }

    /// Returns when a connection's unsent record is due, counting from 0.
    fn due_ns(&self, conn: usize, nth: u64) -> u64 {
        self.schedule.due_ns((self.taken[conn] + nth) * self.taken.len() as u64 + conn as u64)
    }

    fn ready_ns(&self, conn: usize) -> Option<u64> {
        let first_ns = Some(self.due_ns(conn, 0)).filter(|due_ns| *due_ns < self.stop_ns)?;
        let full_ns = self.due_ns(conn, self.rules.batch_max - 1);
        Some(full_ns.min(first_ns + self.rules.linger_ns).min(self.stop_ns))
    }

    fn set_timer(&mut self, conn: usize) {
        if let Some(ready_ns) = self.ready_ns(conn) {
            self.timers.push(Reverse((ready_ns, conn)));
        }
    }

    pub fn next_ready_ns(&self) -> Option<u64> {
        self.timers.peek().map(|Reverse((ready_ns, _))| *ready_ns)
    }

    /// Returns a connection whose batch has become ready.
    pub fn release(&mut self, now_ns: u64) -> Option<usize> {
        self.next_ready_ns().filter(|ready_ns| *ready_ns <= now_ns)?;
        self.timers.pop().map(|Reverse((_, conn))| conn)
    }

    pub fn take(&mut self, conn: usize, now_ns: u64) -> Option<DueRequest> {
        let ready_ns = self.ready_ns(conn).filter(|ready_ns| *ready_ns <= now_ns)?;
        let due_of_all = self.schedule.count_until(now_ns.min(self.stop_ns - 1));
        let due = (due_of_all - conn as u64).div_ceil(self.taken.len() as u64);
        let count = (due - self.taken[conn]).min(self.rules.batch_max);
        let records = match self.rules.counts_from_batch {
            true => DueRecords::at_once(count, ready_ns),
            false => DueRecords::between(count, self.due_ns(conn, 0), self.due_ns(conn, count - 1)),
        };
        self.taken[conn] += count;
        self.set_timer(conn);
        Some(DueRequest { due_ns: ready_ns, gathered: Some(records) })
    }

    /// Returns how many connections have records left to send.
    pub fn unfinished(&self) -> u64 {
        (0..self.taken.len()).filter(|conn| self.ready_ns(*conn).is_some()).count() as u64
    }

    pub fn stop(&mut self, now_ns: u64) {
        self.stop_ns = self.stop_ns.min(now_ns);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// Each of two connections gets a record every 2 ms, until 100 ms.
    fn accumulators(batch_max: u64, counts_from_batch: bool) -> Accumulators {
        let rules = LingerRules { batch_max, linger_ns: 5 * MS, counts_from_batch };
        Accumulators::new(OpenLoopSchedule::new(1000.0, 1, 1, 0), rules, 100 * MS, 2)
    }

    fn due_ms(request: Option<DueRequest>) -> Vec<u64> {
        request.into_iter().flat_map(|it| it.gathered.unwrap().times()).map(|ns| ns / MS).collect()
    }

    #[test]
    fn a_batch_leaves_when_it_has_lingered_or_is_full_and_each_record_keeps_its_time() {
        let mut all = accumulators(10, false);
        assert_eq!((all.release(5 * MS - 1), due_ms(all.take(0, 5 * MS - 1))), (None, vec![]));
        assert_eq!((all.release(5 * MS), due_ms(all.take(0, 5 * MS))), (Some(0), vec![0, 2, 4]));
        assert_eq!(all.next_ready_ns(), Some(6 * MS));
        assert_eq!(due_ms(accumulators(2, false).take(1, 3 * MS)), [1, 3]);
        assert_eq!(due_ms(accumulators(10, true).take(0, 5 * MS)), [5, 5, 5]);
    }

    #[test]
    fn a_batch_grows_up_to_its_limit_while_the_connection_is_busy() {
        let mut all = accumulators(5, false);
        assert_eq!(due_ms(all.take(1, 15 * MS)), [1, 3, 5, 7, 9]);
        assert_eq!(due_ms(all.take(1, 17 * MS)), [11, 13, 15, 17]);
    }

    #[test]
    fn every_record_before_the_end_is_taken_once() {
        let (mut all, mut taken) = (accumulators(7, false), Vec::new());
        while let Some(now_ns) = all.next_ready_ns() {
            let conn = all.release(now_ns).unwrap();
            taken.extend(due_ms(all.take(conn, now_ns)));
        }
        taken.sort_unstable();
        assert_eq!((taken, all.unfinished()), (Vec::from_iter(0..100), 0));
    }
}
