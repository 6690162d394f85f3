use highwater_shards::ids::{Offset, ProducerId};

use super::*;

const LEADER: LeaderEpoch = LeaderEpoch(1);

/// A queue at a time, whose batches have one record each unless they have to wait.
struct Rig {
    queue: PartitionSendQueue,
    now: Instant,
    leader: LeaderEpoch,
}

impl Rig {
    fn new(options: SendOptions) -> Self {
        let mut queue = PartitionSendQueue::new(&"t".into(), 3, options, &Arc::default());
        queue.set_limit(1000);
        queue.on_identity((ProducerId(7), ProducerEpoch(0)));
        Self { queue, now: Instant::ZERO, leader: LEADER }
    }

    /// Its leader has acknowledged sequence number 0, in attempt 1.
    fn known() -> Self {
        let mut rig = Self::new(SendOptions::default());
        rig.send();
        rig.ack(1, 0);
        rig
    }

    fn push(&mut self) -> Delivery {
        push(&mut self.queue, &Record::new("x"), self.now).0
    }

    fn send(&mut self) -> Delivery {
        let delivery = self.push();
        assert_eq!(self.sent().len(), 1);
        delivery
    }

    /// Returns the epoch, base sequence and record count of the batches that go now.
    fn sent(&mut self) -> Vec<(u16, u32, u32)> {
        let headers = std::iter::from_fn(|| {
            loop {
                let sent = self.queue.poll_send(self.now, self.leader);
                let Some(rework) = self.queue.rework.take() else { return sent };
                self.queue.on_reworked(rework.run());
            }
        });
        let headers = headers.map(|(_, bytes)| batch::parse_header(&bytes).unwrap());
        headers
            .map(|of| (of.producer.unwrap().epoch.0, of.producer.unwrap().base_sequence.0, of.records))
            .collect()
    }

    fn ack(&mut self, attempt: u32, base: u64) {
        self.throttle(attempt, base, Duration::ZERO);
    }

    fn throttle(&mut self, attempt: u32, base: u64, throttle: Duration) {
        self.answer(attempt, base, throttle);
        // Most tests let no time pass, and are about batches that follow each other.
        self.queue.commits_quickly = false;
    }

    fn answer(&mut self, attempt: u32, base: u64, throttle: Duration) {
        let appended =
            Appended { base_offset: Offset(base), log_start: Offset::ZERO, throttle, log_append_ms: None };
        self.queue.on_answer(self.now, attempt, Ok(appended));
    }

    fn refuse(&mut self, attempt: u32, error: PartitionError) {
        self.queue.on_answer(self.now, attempt, Err(error));
    }

    fn pass(&mut self, time: Duration) {
        self.now = self.now + time;
        self.queue.on_timeout(self.now, "nobody answers");
    }
}

fn push(queue: &mut PartitionSendQueue, record: &Record<'_>, now: Instant) -> (Delivery, bool) {
    let (ticket, is_new) = queue.push(&PublishCall::new(record, now, 5), &mut Spares::default());
    (ticket.into_delivery(), is_new)
}

fn outcome(mut delivery: Delivery) -> Option<Result<u64, Outcome>> {
    Some(delivery.wait_for(Duration::ZERO)?.map(|placed| placed.offset).map_err(|error| error.outcome()))
}

#[test]
fn one_batch_is_in_flight_until_this_leader_knows_the_producer_and_then_five() {
    let mut rig = Rig::new(SendOptions::default());
    rig.send();
    let second = [rig.push(), rig.push()];
    assert_eq!(rig.sent(), []);
    rig.ack(1, 40);
    assert_eq!(rig.sent(), [(0, 1, 2)]);
    (0..4).for_each(|_| drop(rig.send()));
    rig.push();
    rig.ack(3, 43);
    assert_eq!(rig.sent(), [], "the log remembers only five batches from the oldest unanswered one on");
    rig.ack(2, 41);
    assert_eq!(second.map(outcome), [Some(Ok(41)), Some(Ok(42))]);
    rig.leader = LeaderEpoch(2);
    assert_eq!(rig.sent(), []);
}

#[test]
fn behind_a_quick_commit_only_a_full_batch_leaves_before_the_answer() {
    let mut rig = Rig::known();
    rig.send();
    rig.answer(2, 1, Duration::ZERO);
    rig.send();
    let _waiting = [rig.push(), rig.push()];
    assert_eq!(rig.sent(), []);
    rig.answer(3, 2, Duration::ZERO);
    assert_eq!(rig.sent(), [(0, 3, 2)]);
    rig.push();
    push(&mut rig.queue, &Record::new(&[0; 920]), rig.now);
    assert_eq!(rig.sent(), [(0, 5, 1)]);
    rig.pass(COMMIT_LATENCY_MIN);
    rig.answer(4, 3, Duration::ZERO);
    assert_eq!(rig.sent(), [(0, 6, 1)], "after a slow commit, batches follow each other again");
}

#[test]
fn a_batch_that_waits_behind_a_refused_one_leaves_after_it() {
    let mut rig = Rig::known();
    rig.send();
    rig.answer(2, 1, Duration::ZERO);
    let deliveries = [rig.send(), rig.push()];
    rig.refuse(3, PartitionError::NotLeader);
    rig.pass(RETRY);
    assert_eq!(rig.sent(), [(0, 2, 1)]);
    rig.answer(4, 2, Duration::ZERO);
    assert_eq!(rig.sent(), [(0, 3, 1)]);
    rig.answer(5, 3, Duration::ZERO);
    assert_eq!(deliveries.map(outcome), [Some(Ok(2)), Some(Ok(3))]);
}

#[test]
fn from_its_call_to_its_outcome_a_record_allocates_nothing() {
    let (mut rig, mut spares) = (Rig::known(), Spares::new(1 << 20));
    let mut offset = 1;
    let mut round = |records: u64| {
        let (record, mut last) = (Record::new(&[7; 100]).key("key"), None);
        for _ in 0..records {
            last =
                Some(rig.queue.push(&PublishCall::new(&record, rig.now, 5), &mut spares).0.into_published());
        }
        let (mut last, attempt) = (last.unwrap(), rig.queue.poll_send(rig.now, LEADER).unwrap().0);
        assert!(last.wait_for(Duration::from_nanos(1)).is_none());
        rig.ack(attempt, offset);
        let mut woken = Woken::default();
        woken.append(&mut rig.queue.ended.woken);
        rig.queue.ended.spent.drain(..).for_each(|(ticket, bytes)| spares.keep(ticket, bytes));
        woken.wake();
        offset += records;
        assert_eq!(last.wait().unwrap().offset, offset - 1);
    };
    let mut rounds = || [1, 1, 1, 6, 6, 1, 3].into_iter().cycle().take(70).for_each(&mut round);
    rounds();
    assert_eq!(allocation_counter::measure(rounds).count_total, 0);
}

#[test]
fn a_caller_refills_its_window_in_one_batch_while_others_are_in_flight() {
    let mut rig = Rig::known();
    let [mut first, mut second] = [rig.send(), rig.send()];
    assert!(first.wait_for(Duration::ZERO).is_none());
    rig.pass(Duration::from_micros(200));
    rig.ack(2, 1);
    for _ in 0..3 {
        rig.push();
        assert!(rig.queue.holds(rig.now));
    }
    assert_eq!(rig.queue.poll_timeout(rig.now), Some(rig.now + Duration::from_micros(200)));
    assert!(second.wait_for(Duration::ZERO).is_none());
    assert!(!rig.queue.waiters.is_holding.load(Ordering::SeqCst));
    assert!(!rig.queue.holds(rig.now));
    assert_eq!(rig.sent(), [(0, 3, 3)]);
}

#[test]
fn a_wait_for_a_record_of_another_partition_ends_the_hold() {
    let mut rig = Rig::known();
    let [mut first, _second] = [rig.send(), rig.send()];
    assert!(first.wait_for(Duration::ZERO).is_none());
    rig.pass(Duration::from_micros(200));
    rig.ack(2, 1);
    rig.push();
    assert!(rig.queue.holds(rig.now));
    let mut other = PartitionSendQueue::new(&"t".into(), 4, SendOptions::default(), &rig.queue.waiters);
    assert!(push(&mut other, &Record::new("x"), rig.now).0.wait_for(Duration::ZERO).is_none());
    assert!(!rig.queue.waiters.is_holding.load(Ordering::SeqCst));
}

#[test]
fn batches_are_repeated_in_order_with_their_sequence_numbers() {
    let mut rig = Rig::known();
    (0..3).for_each(|_| drop(rig.send()));
    rig.refuse(2, PartitionError::NotLeader);
    rig.refuse(3, PartitionError::OutOfOrderSequence);
    rig.pass(RETRY);
    assert_eq!(rig.sent(), []);
    rig.refuse(4, PartitionError::TimedOut);
    rig.pass(RETRY);
    assert_eq!(rig.sent(), [(0, 1, 1)]);
    rig.ack(5, 1);
    assert_eq!(rig.sent(), [(0, 2, 1), (0, 3, 1)]);
}

#[test]
fn a_refused_first_batch_is_stored_before_the_second_is_sent() {
    let mut rig = Rig::new(SendOptions::default());
    let deliveries = [rig.send(), rig.push()];
    assert_eq!(rig.sent(), []);
    rig.refuse(1, PartitionError::NotEnoughReplicas);
    rig.pass(RETRY);
    assert_eq!(rig.sent(), [(0, 0, 1)]);
    rig.ack(2, 0);
    assert_eq!(rig.sent(), [(0, 1, 1)]);
    rig.ack(3, 1);
    assert_eq!(deliveries.map(outcome), [Some(Ok(0)), Some(Ok(1))]);
}

#[test]
fn an_acknowledgement_does_not_cover_an_earlier_batch() {
    let mut rig = Rig::known();
    let deliveries = [rig.send(), rig.send()];
    rig.refuse(2, PartitionError::NotEnoughReplicas);
    rig.ack(3, 1);
    rig.pass(RETRY);
    assert_eq!(rig.sent(), [(0, 1, 1)]);
    rig.refuse(4, PartitionError::OutOfOrderSequence);
    assert_eq!(deliveries.map(outcome), [Some(Err(Outcome::NotWritten)), Some(Ok(1))]);
}

#[test]
fn after_an_election_that_lost_records_batches_go_again_in_a_new_epoch() {
    let mut rig = Rig::known();
    let deliveries = [rig.send(), rig.send()];
    [2, 3].into_iter().for_each(|attempt| rig.refuse(attempt, PartitionError::OutOfOrderSequence));
    assert_eq!(rig.sent(), [(1, 0, 1)]);
    rig.ack(4, 7);
    assert_eq!(rig.sent(), [(1, 1, 1)]);
    rig.ack(5, 8);
    assert_eq!(deliveries.map(outcome), [Some(Ok(7)), Some(Ok(8))]);
}

#[test]
fn a_timeout_counts_from_the_call_and_a_new_epoch_fences_the_late_batch() {
    let mut rig = Rig::new(SendOptions::default());
    let deliveries = [rig.send(), rig.push()];
    assert_eq!(rig.queue.poll_timeout(rig.now), Some(rig.now + SendOptions::default().timeout));
    rig.pass(SendOptions::default().timeout);
    assert_eq!(deliveries.map(outcome), [Some(Err(Outcome::Unknown)), Some(Err(Outcome::NotWritten))]);
    rig.ack(1, 0);
    rig.push();
    assert_eq!(rig.sent(), [(1, 0, 1)]);
}

#[test]
fn a_later_record_of_a_batch_puts_its_timeout_off_only_by_what_it_lacks() {
    let ms = Duration::from_millis;
    // When the second record comes, and when the batch fails. The linger ends at 1,000 ms.
    for (called, fails) in [(0, 4200), (999, 4200), (1060, 4260), (1100, 4300), (1101, 4200)] {
        let mut rig = Rig::new(SendOptions { linger: ms(1000), timeout: ms(3200), ..SendOptions::default() });
        let first = rig.push();
        rig.pass(ms(called));
        let second = rig.push();
        rig.pass(ms(fails - called - 1));
        assert_eq!([first.clone(), second].map(outcome), [None, None], "{called}");
        rig.pass(ms(1));
        assert_eq!(outcome(first), Some(Err(Outcome::NotWritten)), "{called}");
    }
}

#[test]
fn a_batch_that_may_follow_a_late_one_into_the_log_gets_no_new_number() {
    let mut rig = Rig::known();
    rig.send();
    rig.pass(KNOWN_FOR / 2);
    let second = rig.send();
    rig.pass(SendOptions::default().timeout - KNOWN_FOR / 2);
    rig.refuse(3, PartitionError::TimedOut);
    rig.pass(RETRY);
    assert_eq!(rig.sent(), [(0, 2, 1)]);
    rig.refuse(4, PartitionError::OutOfOrderSequence);
    assert_eq!(outcome(second), Some(Err(Outcome::Unknown)));
}

#[test]
fn a_refused_batch_does_not_take_the_next_one_with_it() {
    let mut rig = Rig::known();
    let deliveries = [rig.send(), rig.send()];
    rig.refuse(2, PartitionError::KeyMissing);
    rig.refuse(3, PartitionError::OutOfOrderSequence);
    assert_eq!(rig.sent(), [(0, 2, 1)]);
    rig.refuse(4, PartitionError::OutOfOrderSequence);
    assert_eq!(rig.sent(), [(1, 0, 1)]);
    rig.ack(5, 1);
    assert_eq!(deliveries.map(outcome), [Some(Err(Outcome::NotWritten)), Some(Ok(1))]);
}

#[test]
fn a_batch_that_the_leader_finds_too_large_is_split() {
    let mut rig = Rig::new(SendOptions::default());
    let deliveries = Vec::from_iter((0..4).map(|_| push(&mut rig.queue, &Record::new(&[7; 200]), rig.now).0));
    assert_eq!(rig.sent(), [(0, 0, 4)]);
    rig.refuse(1, PartitionError::BatchTooLarge);
    let mut attempt = 2;
    while let [_, ..] = rig.sent()[..] {
        while attempt <= rig.queue.attempts {
            rig.ack(attempt, u64::from(attempt) * 10);
            attempt += 1;
        }
    }
    assert_eq!(
        Vec::from_iter(deliveries.into_iter().map(outcome)),
        [20, 30, 40, 50].map(|offset| Some(Ok(offset)))
    );
    assert_eq!(rig.queue.ended.freed_bytes, 4 * Record::new(&[7; 200]).bytes());
}

#[test]
fn the_time_of_a_quota_counts_against_no_timeout() {
    let (mut rig, timeout) = (Rig::known(), SendOptions::default().timeout);
    let deliveries = [rig.send(), rig.send()];
    rig.throttle(2, 1, 2 * timeout);
    rig.pass(2 * timeout);
    assert_eq!(deliveries.clone().map(outcome), [Some(Ok(1)), None]);
    rig.pass(timeout);
    assert_eq!(deliveries.map(outcome)[1], Some(Err(Outcome::Unknown)));
}

#[test]
fn the_timeout_of_a_record_that_comes_during_a_pause_begins_after_it() {
    let (mut rig, timeout) = (Rig::known(), SendOptions::default().timeout);
    rig.send();
    rig.throttle(2, 1, 3 * timeout);
    rig.pass(timeout);
    let delivery = rig.send();
    rig.pass(3 * timeout - RETRY);
    assert_eq!(outcome(delivery.clone()), None);
    rig.pass(RETRY);
    assert_eq!(outcome(delivery), Some(Err(Outcome::Unknown)));
}

#[test]
fn a_pause_does_not_restart_the_timeout_of_a_record_that_has_waited() {
    let (mut rig, timeout) = (Rig::known(), SendOptions::default().timeout);
    rig.send();
    rig.pass(timeout / 2);
    rig.throttle(2, 1, RETRY);
    let (record, since) = (Record::new("x"), Instant::ZERO + RETRY);
    let call = PublishCall { waits_since: Some(since), ..PublishCall::new(&record, since, 5) };
    rig.queue.push(&call, &mut Spares::default());
    assert_eq!(rig.queue.deadline(), Some(since + timeout));
}

#[test]
fn a_batch_lingers_until_its_own_time_or_until_it_is_full() {
    let ms = Duration::from_millis;
    let mut rig = Rig::new(SendOptions { linger: ms(5), ..SendOptions::default() });
    rig.push();
    rig.pass(ms(3));
    rig.push();
    assert_eq!(rig.sent(), []);
    assert!(push(&mut rig.queue, &Record::new(&[0; 900]), rig.now).1, "the first batch is full");
    assert_eq!(rig.sent(), [(0, 0, 2)]);
    rig.ack(1, 0);
    assert_eq!((rig.sent(), rig.queue.poll_timeout(rig.now)), (vec![], Some(Instant::ZERO + ms(8))));
    rig.pass(ms(5));
    assert_eq!(rig.sent(), [(0, 2, 1)]);
}

#[cfg(feature = "compression")]
#[test]
fn a_compressed_batch_keeps_its_records_when_it_is_numbered_anew() {
    for codec in [Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd] {
        let mut rig = Rig::new(SendOptions { codec, ..SendOptions::default() });
        let deliveries = [(); 2].map(|()| push(&mut rig.queue, &Record::new(&[7; 200]), rig.now).0);
        assert_eq!(rig.sent(), [(0, 0, 2)]);
        rig.refuse(1, PartitionError::OutOfOrderSequence);
        rig.pass(RETRY);
        assert_eq!(rig.sent(), [(1, 0, 2)], "{codec:?}");
        rig.ack(2, 5);
        assert_eq!(deliveries.map(outcome), [Some(Ok(5)), Some(Ok(6))]);
    }
}

#[test]
fn a_flush_waits_for_every_part_of_a_split_batch() {
    use futures_util::FutureExt as _;
    let mut rig = Rig::new(SendOptions::default());
    (0..3).for_each(|_| drop(push(&mut rig.queue, &Record::new(&[7; 200]), rig.now)));
    assert_eq!(rig.sent(), [(0, 0, 3)]);
    let mut flush = futures_util::future::join_all(rig.queue.last().map(Delivery::whole_batch));
    rig.refuse(1, PartitionError::BatchTooLarge);
    assert_eq!(rig.sent(), [(1, 0, 1)]);
    rig.ack(2, 0);
    assert_eq!(rig.sent(), [(1, 1, 1), (1, 2, 1)]);
    rig.ack(4, 2);
    assert_eq!((&mut flush).now_or_never(), None);
    rig.pass(SendOptions::default().timeout);
    assert!(flush.now_or_never().unwrap()[0].is_err());
}

#[test]
fn a_refused_batch_that_may_be_stored_is_not_split_and_blames_no_record() {
    for refusal in [PartitionError::KeyMissing, PartitionError::BatchTooLarge] {
        let mut rig = Rig::new(SendOptions::default());
        let deliveries = [rig.push(), rig.push()];
        for (attempt, error) in [(1, PartitionError::TimedOut), (2, refusal)] {
            assert_eq!(rig.sent(), [(0, 0, 2)]);
            rig.refuse(attempt, error);
            rig.pass(RETRY);
        }
        let errors = deliveries.map(|delivery| delivery.look().unwrap().unwrap_err());
        assert_eq!(errors.map(|error| (error.reason(), error.outcome())), [(None, Outcome::Unknown); 2]);
    }
}

#[test]
fn all_records_without_a_key_fail_after_one_refusal() {
    let mut rig = Rig::new(SendOptions::default());
    let pairs = [(); 3].map(|()| (rig.push(), push(&mut rig.queue, &Record::new("x").key("k"), rig.now).0));
    assert_eq!(rig.sent(), [(0, 0, 6)]);
    rig.refuse(1, PartitionError::KeyMissing);
    assert_eq!((rig.sent(), rig.queue.ended.failed), (vec![(1, 0, 3)], 3));
    rig.ack(2, 10);
    for (offset, (bad, good)) in (10..).zip(pairs) {
        assert_eq!([bad, good].map(outcome), [Some(Err(Outcome::NotWritten)), Some(Ok(offset))]);
    }
}

#[test]
fn deliveries_follow_their_records_through_a_split_and_a_denial() {
    use futures_util::FutureExt as _;
    let (mut rig, mut all) = (Rig::new(SendOptions::default()), crate::Deliveries::new());
    (0..2).for_each(|tag| all.push(rig.push(), tag));
    let mut next = || all.next().now_or_never().map(|(tag, of)| (tag, of.err().map(|error| error.kind())));
    assert_eq!((rig.sent(), next()), (vec![(0, 0, 2)], None));
    let answers = [
        (Some(PartitionError::InvalidTimestamp), None),
        (None, Some((0, None))),
        (Some(PartitionError::Denied), Some((1, Some(ErrorKind::Denied)))),
    ];
    for (attempt, (refusal, reported)) in (1..).zip(answers) {
        match refusal {
            Some(error) => rig.refuse(attempt, error),
            None => rig.ack(attempt, 0),
        }
        rig.sent();
        std::mem::take(&mut rig.queue.ended.woken).wake();
        assert_eq!(next(), reported);
    }
}

#[test]
fn a_batch_grows_only_while_its_caller_keeps_enqueuing() {
    let us = Duration::from_micros;
    for (may_hold, gap, pause, is_held) in
        [(true, 1, 0, true), (false, 1, 0, false), (true, 5, 0, false), (true, 1, 101, false)]
    {
        let mut rig = Rig::new(SendOptions { may_hold, ..SendOptions::default() });
        for _ in 0..100 {
            rig.push();
            rig.pass(us(gap));
        }
        assert_eq!(rig.sent(), [(0, 0, 100)]);
        rig.ack(1, 0);
        rig.pass(us(pause));
        let next = rig.push();
        assert_eq!((rig.queue.holds(rig.now), rig.queue.holds(rig.now + GROWTH_MAX)), (is_held, false));
        assert!(next.try_recv().is_none() && !rig.queue.holds(rig.now));
    }
}

#[test]
fn a_refused_batch_is_split_by_the_helper_and_may_time_out_there() {
    let mut rig = Rig::new(SendOptions::default());
    let deliveries = [rig.push(), rig.push()];
    rig.sent();
    rig.refuse(1, PartitionError::InvalidTimestamp);
    assert!(rig.queue.poll_send(rig.now, LEADER).is_none());
    let rework = rig.queue.rework.take().unwrap();
    rig.pass(SendOptions::default().timeout);
    rig.push();
    rig.queue.on_reworked(rework.run());
    assert_eq!(deliveries.map(outcome), [Some(Err(Outcome::NotWritten)); 2]);
    assert_eq!(rig.sent(), [(1, 0, 1)]);
}

#[test]
fn a_claimed_value_is_sent_from_where_it_was_written() {
    let (mut rig, mut spares, record) = (Rig::known(), Spares::new(1 << 20), Record::new("x"));
    let call = PublishCall::new(&record, rig.now, 5);
    let places = [(); 3].map(|()| {
        drop(rig.queue.lend(&call, &mut spares));
        let mut draft = rig.queue.lend(&call, &mut spares);
        let value = draft.writer().push_blank(5, None, 1, &[]);
        let place = draft.writer().buffer()[value].as_ptr();
        assert!(rig.queue.adopt(&call, draft, &mut spares).is_ok());
        place
    });
    let (_, sent) = rig.queue.poll_send(rig.now, LEADER).unwrap();
    let records = batch::Records::new(&batch::parse_header(&sent).unwrap(), &sent[batch::HEADER_BYTES..]);
    assert_eq!(Vec::from_iter(records.map(|record| record.unwrap().value.unwrap().as_ptr())), places);
}
