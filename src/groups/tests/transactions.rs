//! Tests of the transaction coordinator, using the simulated partition log of a [`World`].

use highwater_metadata::slots::TRANSACTIONS_TOPIC;
use highwater_metadata::transactions::{TxnError, TxnFilter, TxnReply, TxnResult, TxnState, TxnStep};
use highwater_shards::ids::{PartitionIndex, ProducerEpoch, ProducerId};
use highwater_shards::transaction::Outcome::{self, Abort, Commit};
use highwater_shards::transaction::Producer;

use super::*;
use crate::transactions::{Markers, TxnCoordinator};

const PARTITION: PartitionId = PartitionId { topic: ORDERS, index: PartitionIndex(0) };

struct Rig {
    world: World,
    txns: TxnCoordinator,
    ids: std::ops::RangeFrom<u64>,
}

fn init(running: Option<Producer>) -> TxnStep {
    TxnStep::Init { timeout_ms: 10_000, running }
}

fn end(producer: Producer, outcome: Outcome, bumps_epoch: bool) -> TxnStep {
    TxnStep::End { producer, outcome, bumps_epoch }
}

fn bumped(producer: Producer) -> Producer {
    Producer { epoch: ProducerEpoch(producer.epoch.0 + 1), ..producer }
}

impl Rig {
    /// Sets up a test with one open transaction. Returns the test rig and the transaction's producer.
    fn ongoing() -> (Self, Producer) {
        let mut rig = Self { world: World::new(), txns: TxnCoordinator::default(), ids: 0.. };
        rig.elect(1, Some(1));
        let producer = rig.producer(init(None));
        rig.add(producer).unwrap().unwrap();
        (rig, producer)
    }

    /// Sets two leader epochs: `coordinator` for the `__transaction_state` partition, and `partition` for the data
    /// partition. If `partition` is `None`, the data topic is deleted.
    fn elect(&mut self, coordinator: u32, partition: Option<u32>) {
        let led = |epoch| PartitionState {
            leader: Some(ME),
            leader_epoch: LeaderEpoch(epoch),
            ..Default::default()
        };
        let mut image = Image::default();
        image.feature_level = FeatureLevel::TRANSACTIONS;
        put_topic(&mut image, TopicId(8), TRANSACTIONS_TOPIC, [led(coordinator)].into_iter());
        if let Some(epoch) = partition {
            put_topic(&mut image, ORDERS, "orders", [led(epoch), led(0)].into_iter());
        }
        self.txns.on_image(ME, &image);
        self.pass(0);
    }

    fn pass(&mut self, seconds: u32) {
        self.world.now = self.world.now + SECOND * seconds;
        self.world.wall_ms += 1000 * i64::from(seconds);
        self.txns.set_time(self.world.now, self.world.wall_ms);
        self.txns.refill_ids(self.ids.by_ref().map(ProducerId));
        self.txns.on_timeout();
        while let Some((number, _, op)) = self.txns.poll_op() {
            self.txns.on_answer(number, self.world.answer(op));
        }
    }

    fn reply(&mut self) -> Option<TxnResult> {
        self.pass(0);
        self.txns.poll_reply().map(|(_, result)| result)
    }

    fn ask(&mut self, step: TxnStep) -> Option<TxnResult> {
        self.txns.handle(AskId(0), "app".into(), step);
        self.reply()
    }

    fn add(&mut self, producer: Producer) -> Option<TxnResult> {
        self.ask(TxnStep::Add(producer, vec![PARTITION]))
    }

    fn producer(&mut self, step: TxnStep) -> Producer {
        match self.ask(step) {
            Some(Ok(TxnReply::Producer(producer))) => producer,
            other => panic!("{other:?}"),
        }
    }

    fn confirm(&mut self, markers: &Markers) {
        self.txns.on_marked(markers, &Ok(TxnReply::Marked(vec![Ok(())])));
    }

    /// Reports the next transaction marker as written, and returns its producer and outcome.
    fn mark(&mut self) -> (Producer, Outcome) {
        let markers = self.txns.poll_markers().unwrap();
        self.confirm(&markers);
        let EndTransactionRequest::Decided(producer, outcome, _) = markers.ending else {
            panic!("{markers:?}")
        };
        (producer, outcome)
    }

    fn state(&self) -> Result<TxnState, TxnError> {
        self.txns.describe("app").map(|txn| txn.state)
    }
}

#[test]
fn no_reply_and_no_marker_leaves_before_the_decision_is_stored() {
    let (mut rig, producer) = Rig::ongoing();
    rig.world.refuse_append = Some(PartitionError::TimedOut);
    assert_eq!(rig.ask(end(producer, Commit, false)), None);
    rig.pass(5);
    assert_eq!(rig.reply(), Some(Err(TxnError::NotAvailable)));
    assert!(rig.txns.poll_markers().is_none());
    rig.world.refuse_append = None;
    rig.pass(1);
    assert_eq!(rig.mark(), (producer, Commit));
    assert_eq!(rig.producer(end(producer, Commit, false)), producer);
    assert_eq!(rig.ask(end(producer, Abort, false)), Some(Err(TxnError::InvalidState)));
    rig.world.refuse_append = Some(PartitionError::NotLeader);
    assert_eq!(rig.ask(end(producer, Commit, false)), None, "a deposed coordinator confirms no retry");
}

#[test]
fn a_new_coordinator_finishes_the_commit_and_recognises_the_retry() {
    let (mut rig, producer) = Rig::ongoing();
    assert_eq!(rig.producer(end(producer, Commit, true)), bumped(producer));
    rig.txns.poll_markers().unwrap();
    rig.elect(2, Some(1));
    assert_eq!(rig.producer(end(producer, Commit, true)), bumped(producer));
    assert_eq!(rig.add(producer), Some(Err(TxnError::Fenced)), "a late batch begins nothing");
    assert_eq!(rig.add(bumped(producer)), None, "the next transaction waits for the markers");
    assert_eq!(rig.mark(), (bumped(producer), Commit));
    assert!(matches!(rig.reply(), Some(Ok(TxnReply::Verified(_)))));
    assert_eq!(
        rig.ask(end(producer, Commit, true)),
        Some(Err(TxnError::Fenced)),
        "a late retry ends nothing"
    );
}

#[test]
fn only_added_partitions_of_an_ongoing_transaction_are_verified() {
    let (mut rig, producer) = Rig::ongoing();
    let verify = |producer, index| {
        TxnStep::Verify(producer, vec![PartitionId { index: PartitionIndex(index), ..PARTITION }])
    };
    assert!(matches!(rig.ask(verify(producer, 0)), Some(Ok(_))));
    assert_eq!(rig.ask(verify(producer, 1)), Some(Err(TxnError::InvalidState)));
    assert_eq!(
        rig.ask(verify(Producer { id: ProducerId(99), ..producer }, 0)),
        Some(Err(TxnError::WrongProducerId))
    );
    rig.producer(end(producer, Abort, false));
    assert_eq!(rig.ask(verify(producer, 0)), Some(Err(TxnError::InvalidState)));
}

#[test]
fn a_new_producer_aborts_the_transaction_and_fences_the_old_one_for_good() {
    let (mut rig, old) = Rig::ongoing();
    assert_eq!(rig.ask(init(None)), None);
    assert_eq!(rig.ask(end(old, Abort, true)), Some(Err(TxnError::Fenced)));
    assert_eq!(rig.mark(), (bumped(old), Abort));
    assert_eq!(rig.reply(), Some(Ok(TxnReply::Producer(bumped(bumped(old))))));
    assert_eq!(rig.ask(init(Some(old))), Some(Err(TxnError::Fenced)));
}

#[test]
fn a_transaction_times_out_across_a_takeover_and_its_producer_recovers() {
    let (mut rig, producer) = Rig::ongoing();
    rig.pass(6);
    rig.add(producer).unwrap().unwrap();
    rig.elect(2, Some(1));
    rig.pass(3);
    assert_eq!(rig.state(), Ok(TxnState::Ongoing));
    rig.pass(1);
    assert_eq!(rig.mark(), (bumped(producer), Abort));
    for bumps_epoch in [false, true] {
        assert_eq!(rig.ask(end(producer, Commit, bumps_epoch)), Some(Err(TxnError::Fenced)));
    }
    assert_eq!([(); 2].map(|()| rig.producer(init(Some(producer)))), [bumped(producer); 2]);
}

#[test]
fn markers_follow_the_leader_and_end_with_the_topic() {
    let (mut rig, producer) = Rig::ongoing();
    rig.producer(end(producer, Commit, false));
    let first = rig.txns.poll_markers().unwrap();
    rig.elect(1, Some(2));
    rig.pass(1);
    assert_eq!(rig.txns.poll_markers().unwrap().partitions, [(PARTITION, LeaderEpoch(2))]);
    rig.confirm(&first);
    assert_eq!(rig.state(), Ok(TxnState::Prepare(Commit)));
    rig.elect(1, None);
    rig.pass(1);
    assert_eq!(rig.state(), Ok(TxnState::Complete(Commit)));
}

#[test]
fn the_last_epoch_goes_to_the_marker_and_the_producer_gets_a_new_id() {
    let (mut rig, mut producer) = Rig::ongoing();
    producer = rig.producer(end(producer, Abort, true));
    rig.mark();
    while producer.epoch.0 < 32_766 {
        rig.txns.handle(AskId(0), "app".into(), init(Some(producer)));
        producer = bumped(producer);
    }
    while rig.reply().is_some() {}
    rig.add(producer).unwrap().unwrap();
    let next = rig.producer(end(producer, Commit, true));
    assert!(next.id != producer.id && next.epoch.0 == 0);
    rig.txns.poll_markers().unwrap();
    rig.elect(2, Some(1));
    assert_eq!(rig.mark(), (bumped(producer), Commit));
    assert_eq!(rig.producer(end(producer, Commit, true)), next);
    rig.add(next).unwrap().unwrap();
}

#[test]
fn the_expiry_of_an_idle_id_is_a_setting() {
    let (mut rig, producer) = Rig::ongoing();
    rig.txns.expiry = Some(std::time::Duration::from_secs(3600));
    rig.producer(end(producer, Commit, false));
    rig.mark();
    rig.pass(3599);
    assert_eq!(rig.txns.stats().ids, 1);
    rig.pass(1);
    rig.elect(2, Some(1));
    assert_eq!((rig.state(), rig.txns.stats().ids), (Err(TxnError::NotFound), 0));
}

#[test]
fn an_idle_id_is_listed_until_it_expires() {
    let (mut rig, producer) = Rig::ongoing();
    rig.producer(end(producer, Commit, false));
    rig.mark();
    rig.pass(7 * 24 * 3600 - 1);
    let list =
        |pattern: &str| rig.txns.list(&TxnFilter { pattern: Some(pattern.into()), ..TxnFilter::default() });
    assert_eq!(
        list("a.*"),
        Ok(TxnReply::Listed(vec![("app".into(), producer.id, TxnState::Complete(Commit))]))
    );
    assert_eq!((list("a"), list("(")), (Ok(TxnReply::Listed(Vec::new())), Err(TxnError::InvalidPattern)));
    rig.pass(1);
    rig.elect(2, Some(1));
    assert_eq!(rig.add(producer), Some(Err(TxnError::WrongProducerId)));
    assert_eq!((rig.state(), rig.txns.stats().ids), (Err(TxnError::NotFound), 0));
}

#[test]
fn at_the_memory_limit_the_longest_idle_ids_expire_and_never_one_with_a_transaction() {
    let mut rig = Rig { world: World::new(), txns: TxnCoordinator::default(), ids: 0.. };
    rig.elect(1, Some(1));
    rig.txns.limit_ids(32 << 10);
    let producer = rig.producer(TxnStep::Init { timeout_ms: 900_000, running: None });
    rig.add(producer).unwrap().unwrap();
    let begin = |rig: &mut Rig, n: u32| {
        rig.txns.handle(AskId(0), format!("id-{n}").into(), init(None));
        rig.reply().unwrap()
    };
    let refused = (0..100).find(|&n| begin(&mut rig, n).is_err()).expect("the ids are limited");
    assert_eq!(begin(&mut rig, refused), Err(TxnError::Loading), "no id is idle yet");
    assert!(begin(&mut rig, 0).is_ok(), "known ids go on");
    rig.pass(61);
    assert_eq!(begin(&mut rig, refused), Err(TxnError::Loading), "the expiry is not yet written");
    assert!(begin(&mut rig, refused).is_ok());
    assert_eq!(rig.txns.describe("id-1").err(), Some(TxnError::NotFound));
    assert!(rig.txns.describe(&format!("id-{}", refused - 1)).is_ok());
    assert_eq!(rig.state(), Ok(TxnState::Ongoing));
}
