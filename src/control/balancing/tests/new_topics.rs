//! Tests of topics that are made after the controller has begun to measure.

use highwater_shards::ids::{PartitionId, PartitionIndex};

use super::even;
use super::rig::Rig;

/// Returns a cluster that has been measured for an hour, and the first partition of a busy topic that has just been made.
fn with_new_topic() -> (Rig, PartitionId) {
    let mut rig = even(5, 0);
    rig.run(3600);
    let topic = rig.create(40, 3, 1.0);
    for id in (0..40).map(|index| PartitionId { topic, index: PartitionIndex(index) }) {
        let factor = rig.factor(30.0);
        rig.weights.get_mut(&id).unwrap()[1] *= factor;
    }
    (rig, PartitionId { topic, index: PartitionIndex(0) })
}

fn measured(rig: &Rig, id: PartitionId) -> f64 {
    rig.balancer.loads().partitions[&id].bytes_per_second
}

#[test]
fn a_steady_load_on_a_new_topic_is_evened_out_within_minutes_and_then_moves_nothing() {
    let (mut rig, first) = with_new_topic();
    rig.run(400);
    rig.settle();
    let (moves, share) = (std::mem::take(&mut rig.moves), measured(&rig, first) / rig.weights[&first][1]);
    rig.run(3 * 3600);
    assert_eq!(rig.moves, []);
    assert!(!moves.is_empty() && (0.95..1.05).contains(&share), "{share} after {moves:?}");
}

#[test]
fn the_first_burst_of_a_new_topic_weighs_little() {
    let (mut rig, first) = with_new_topic();
    let burst = rig.weights[&first][1];
    rig.run(50);
    rig.weights.get_mut(&first).unwrap()[1] = 0.0;
    for _ in 0..60 {
        rig.run(10);
        assert!(measured(&rig, first) < burst / 50.0);
    }
}
