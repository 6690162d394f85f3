//! Tests how the nodes of a cluster spread their partitions over their shards.

use kafka_protocol::messages::ElectLeadersRequest;

use crate::cluster::{Fleet, wait_for_leader};
use crate::harness::load::{create, leader_of};
use crate::node::{Home, Node, http_get, wait_for};
use crate::records::{Producer, batch};
use crate::wire::{Conn, NONE};

const WIDE: usize = 45;
const NARROW: usize = 18;

/// Returns a gauge's value for each shard of a node.
pub fn by_shard(home: &Home, gauge: &str) -> Vec<usize> {
    let (_, metrics) = http_get(home.admin, "/metrics").unwrap();
    let prefix = format!("highwater_{gauge}{{shard=");
    let samples = metrics.lines().filter(|line| line.starts_with(&prefix));
    samples.map(|line| line.rsplit_once(' ').unwrap().1.parse().unwrap()).collect()
}

/// Waits until each node leads a third of the partitions. Asserts that its shards share them evenly.
fn check_leaders(homes: &[Home], counts: [usize; 3]) {
    let all = ElectLeadersRequest::default().with_topic_partitions(None).with_timeout_ms(60_000);
    let leaders = wait_for("the preferred replicas to lead", || {
        Conn::open(homes[0].client).ok()?.call(1, &all).ok()?;
        let leaders: Vec<Vec<usize>> = homes.iter().map(|home| by_shard(home, "partitions_led")).collect();
        let is_settled = |(led, count): (&Vec<usize>, usize)| {
            led.len() == count && led.iter().sum::<usize>() == (WIDE + NARROW) / 3
        };
        leaders.iter().zip(counts).all(is_settled).then_some(leaders)
    });
    for led in &leaders {
        assert!(led.iter().max().unwrap() - led.iter().min().unwrap() <= 2, "leaders by shard: {leaders:?}");
    }
}

fn write_to(home: &Home, partition: i32) {
    let bytes = batch(-1, Producer::NOBODY, &[(None, Some(b"a record"))]);
    wait_for("an append", || {
        let mut conn = Conn::open(leader_of(&[home.client], "wide", partition)?).ok()?;
        (conn.produce("wide", partition, &bytes).ok()?.0 == NONE).then_some(())
    });
}

#[test]
fn leaders_are_spread_over_3_4_and_15_shards_also_after_restarts() {
    let mut fleet = Fleet::new("leaders", 3);
    let small = |home: Home| {
        home.set("storage.journal_file_bytes", "1MiB").set("cluster.topic_defaults.batch_bytes_max", "64KiB")
    };
    fleet.homes = fleet.homes.drain(..).map(small).collect();
    // The second start finds the same shards, and the third has to redistribute the logs.
    for (start, counts) in [[3, 4, 15], [3, 4, 15], [15, 3, 4]].into_iter().enumerate() {
        for (home, count) in fleet.homes.iter_mut().zip(counts) {
            home.change("cores.shard_count", &count.to_string());
        }
        let nodes: Vec<_> = fleet.homes.iter().map(Home::spawn).collect();
        wait_for_leader(&Vec::from_iter(&fleet.homes));
        if start == 0 {
            create(fleet.homes[0].client, "wide", WIDE as i32);
            (0..NARROW).for_each(|n| create(fleet.homes[0].client, &format!("narrow-{n}"), 1));
            // A partition has a log only once it has a record. Both kinds must be redistributed.
            (0..WIDE as i32).for_each(|partition| write_to(&fleet.homes[0], partition));
        }
        check_leaders(&fleet.homes, counts);
        nodes.into_iter().for_each(Node::kill);
    }
}

#[test]
fn more_shards_than_cores_work_with_a_warning() {
    let home = Home::new("crowded").set("profile", "dev").several_shards(1);
    let cores = rustix::thread::sched_getaffinity(None).unwrap();
    let core = (0..rustix::thread::CpuSet::MAX_CPU).find(|core| cores.is_set(*core)).unwrap();
    let node = home.start_through(&["taskset", "-c", &core.to_string()]);
    Conn::open(home.client).unwrap().create_topic("t", 3, &[]);
    assert_eq!(by_shard(&home, "partitions_led"), [1, 1, 1]);
    assert!(node.log_text().contains("there are more shards than cores"), "{}", node.log_text());
}
