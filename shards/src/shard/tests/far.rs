//! Tests of a follower whose acknowledgements take long, while producers never pause.

use std::collections::VecDeque;

use super::cluster::*;
use super::*;

const STEP: Duration = Duration::from_millis(10);

/// A cluster in which A leads, B is near, and what C sends to A takes a round trip.
struct Far {
    cluster: Cluster,
    round_trip: Duration,
    under_way: VecDeque<(Instant, ConnId, Bytes)>,
    /// The steps in which nothing was committed.
    steps_held: u32,
}

impl Far {
    /// C is fenced unless it is in `isr`.
    fn new(replication: ReplicationConfig, isr: &[NodeId], round_trip_ms: u64) -> Self {
        let mut cluster = Cluster::with(replication, u64::MAX);
        if !isr.contains(&C) {
            cluster.fence(C);
        }
        cluster.assign(0, A, 1, isr, PartitionConfig { isr_min: 2, ..PartitionConfig::default() });
        cluster.settle();
        cluster.held = [(C, A)].into();
        Self {
            cluster,
            round_trip: Duration::from_millis(round_trip_ms),
            under_way: VecDeque::new(),
            steps_held: 0,
        }
    }

    fn unfence(&mut self) {
        self.cluster.fenced.clear();
        self.cluster.tell_nodes();
    }

    fn append(&mut self, records: u32) {
        for _ in 0..records {
            self.cluster.rig(A).append(0, Acks::Leader, batch(&"x".repeat(1000)));
            self.cluster.run();
        }
    }

    fn step(&mut self, records: u32) {
        let committed = self.cluster.ends(A, 0).1;
        self.append(records);
        let cluster = &mut self.cluster;
        let due = cluster.now() + self.round_trip;
        for (&conn, wire) in cluster.wires.iter_mut().filter(|(_, wire)| wire.dialer.0 == C) {
            self.under_way.extend(wire.queues[1].drain(..).map(|frame| (due, conn, frame)));
        }
        cluster.at(cluster.now() + STEP);
        while self.under_way.front().is_some_and(|(due, ..)| *due <= cluster.now()) {
            let (_, conn, frame) = self.under_way.pop_front().unwrap();
            cluster.rig(A).handle(Input::Peer(PeerInput::Frame { conn, frame }));
        }
        cluster.run();
        self.steps_held += u32::from(cluster.ends(A, 0).1 == committed);
    }

    /// Appends `records` in each step until `is_done`, and returns whether that was within `seconds`.
    fn produce(&mut self, records: u32, seconds: u32, is_done: impl Fn(&Cluster) -> bool) -> bool {
        (0..seconds * 100).any(|_| {
            self.step(records);
            is_done(&self.cluster)
        })
    }
}

fn has_proposal(cluster: &Cluster) -> bool {
    !cluster.isr_proposals.is_empty()
}

#[test]
fn r5_a_far_follower_stays_in_sync_until_it_lags_for_too_long() {
    let config = ReplicationConfig { lag_max: Duration::from_secs(2), ..Default::default() };
    let mut far = Far::new(config, &[A, B, C], 100);
    assert!(!far.produce(1, 5, has_proposal), "C is only a round trip behind");
    far.round_trip = Duration::from_secs(60);
    assert!(far.produce(1, 3, has_proposal));
    assert_eq!(far.cluster.proposed(), [A, B]);
}

#[test]
fn r77_a_far_follower_enters_and_commits_wait_one_round_trip_for_that() {
    let mut far = Far::new(ReplicationConfig::default(), &[A, B], 100);
    assert!(!far.produce(1, 2, has_proposal));
    assert_eq!(far.steps_held, 0, "C is fenced");
    far.unfence();
    assert!(far.produce(1, 2, has_proposal), "C has {:?}", far.cluster.ends(C, 0));
    assert_eq!(far.cluster.proposed(), [A, B, C]);
    assert!((1..=10).contains(&far.steps_held), "{} steps", far.steps_held);
    far.steps_held = 0;
    far.produce(1, 1, |_| false);
    assert!(far.steps_held <= 1, "{} steps", far.steps_held);
}

#[test]
fn r77_a_hold_for_a_follower_that_falls_silent_ends_without_further_records() {
    let mut far = Far::new(ReplicationConfig::default(), &[A, B], 100);
    far.append(1);
    far.unfence();
    assert!(far.produce(1, 2, |cluster| cluster.ends(A, 0).1 < cluster.ends(A, 0).2));
    far.under_way.clear();
    far.round_trip = Duration::from_millis(1500);
    assert!(far.produce(0, 2, |cluster| cluster.ends(A, 0).1 == cluster.ends(A, 0).2));
    far.steps_held = 0;
    assert!(!far.produce(1, 12, has_proposal));
    assert_eq!(far.steps_held, 0, "no hold is long enough for C");
    far.round_trip = Duration::from_millis(100);
    assert!(far.produce(1, 3, has_proposal));
}

#[test]
fn r77_a_far_follower_enters_while_all_that_is_committed_is_deleted_at_once() {
    let mut far = Far::new(ReplicationConfig::default(), &[A, B], 100);
    far.append(1);
    far.unfence();
    let has_entered = (0..200).any(|_| {
        let deadline = far.cluster.now() + Duration::from_secs(10);
        far.cluster.rig(A).op(0, Op::DeleteRecords { before: None, deadline });
        far.step(1);
        has_proposal(&far.cluster)
    });
    assert!(has_entered, "C has {:?}", far.cluster.ends(C, 0));
}

#[test]
fn a_far_follower_catches_up_with_producers_that_outrun_its_occasional_turns() {
    let config = ReplicationConfig { catch_up_in_flight_max: 8000, turn_bytes: 8000, ..Default::default() };
    let mut far = Far::new(config, &[A, B], 200);
    far.append(200);
    far.unfence();
    // That is 200 kB/s, while a turn each 50 ms brings 160 kB/s at most.
    assert!(far.produce(2, 15, has_proposal), "C has {:?}", far.cluster.ends(C, 0));
    assert!(
        far.steps_held <= 20,
        "commits waited for {} steps, not only for the last round trip",
        far.steps_held
    );
}
