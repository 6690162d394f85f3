//! Tests commit by quorum on three nodes with several shards each, while producers and consumers go on.

use rustix::process::Signal;

use crate::cluster::highwater;
use crate::harness::load::{Cluster, TOPIC, leader_of, under_load, wait_in_sync};
use crate::node::wait_for;
use crate::records::{Producer, batch};
use crate::wire::{Conn, NONE};

#[test]
fn records_that_one_follower_missed_survive_the_leader() {
    let mut cluster = Cluster::start("quorum", None, &[]);
    let client = cluster.homes[0].client;
    let (is_done, said) =
        highwater(&["topic", "alter", TOPIC, "--set", "highwater.commit=quorum", "-b", &client.to_string()]);
    assert!(is_done, "{said}");
    let mut conn = Conn::open(client).unwrap();
    conn.create_on("missed", &[[1, 2, 3]], &[("min.insync.replicas", "2"), ("highwater.commit", "quorum")]);
    wait_in_sync(client, "missed", 1);
    under_load(&mut cluster, |cluster| {
        // Node 2 is next in line. The records are more than what its socket takes while it is paused.
        let bytes = batch(1_700_000_000_000, Producer::NOBODY, &[(None, Some(&[7; 900_000]))]);
        cluster.signal(1, Signal::STOP);
        let acked = (0..8).filter(|_| conn.produce("missed", 0, &bytes).unwrap().0 == NONE).count();
        cluster.take(0).kill();
        cluster.signal(1, Signal::CONT);
        let survivors = [cluster.homes[1].client, cluster.homes[2].client];
        wait_for("the acknowledged records on a new leader", || {
            let leader = leader_of(&survivors, "missed", 0)?;
            Conn::open(leader)
                .ok()?
                .try_read_all("missed", 0, 0)
                .ok()
                .filter(|records| records.len() >= acked)
        });
        cluster.spawn(0);
    });
}
