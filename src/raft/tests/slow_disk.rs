//! Tests of nodes whose log takes seconds to flush.

use std::time::Duration;

use highwater_shards::ids::NodeId;
use tokio::time::sleep;

use super::world::{World, register, run, take_one};

/// Returns the greatest age, within `time`, of the answers on which `leader` bases the lease of `node`.
async fn longest_silence(world: &World, leader: NodeId, node: NodeId, time: Duration) -> Duration {
    let (step, mut longest) = (Duration::from_millis(20), Duration::ZERO);
    for _ in 0..time.as_millis() / step.as_millis() {
        sleep(step).await;
        let status = world.raft(leader).status();
        let age = status.silent.get(&node).zip(status.quorum_age).map(|(node, quorum)| quorum.max(*node));
        longest = longest.max(age.unwrap_or(Duration::MAX));
    }
    longest
}

#[test]
fn one_slow_write_costs_no_node_its_lease_and_is_not_acknowledged_early() {
    run(async || {
        let mut world = World::of_three(19).await;
        let leader = world.leader().await;
        world.commit(leader, &register()).await;
        let follower = world.follower(leader);
        for (round, slow) in (0..).zip([follower, follower, leader]) {
            world.same(round).await;
            sleep(Duration::from_secs(1)).await;
            let before = world.raft(leader).status().progress[&slow];
            world.stall(slow, true);
            world.give(leader, &take_one());
            let silence = longest_silence(&world, leader, follower, Duration::from_secs(4)).await;
            let during = world.raft(leader).status().progress.get(&slow).copied();
            world.stall(slow, false);
            assert!(silence <= world.config.election_min, "round {round}: {silence:?}");
            assert_eq!(during, Some(before), "the entry is not durable there");
        }
        world.same(3).await;
        world.end().await;
    });
}

#[test]
fn a_follower_whose_disk_hangs_falls_silent_so_that_it_is_fenced() {
    run(async || {
        let mut world = World::of_three(20).await;
        let leader = world.leader().await;
        world.commit(leader, &register()).await;
        let hung = world.follower(leader);
        world.stall(hung, true);
        world.give(leader, &take_one());
        let silence = longest_silence(&world, leader, hung, Duration::from_secs(12)).await;
        world.stall(hung, false);
        assert!(silence > highwater_control::liveness::SILENCE_MAX, "{silence:?}");
        world.count(hung).await;
        world.end().await;
    });
}
