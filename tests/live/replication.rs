//! Tests the replication of records between three nodes, which are paused and killed. `alone/torture.rs` has random faults.

use std::time::Duration;

use rustix::process::Signal;

use crate::cluster::is_fenced;
use crate::harness::load::{Cluster, under_load};
use crate::node::wait_for;

#[test]
fn records_survive_the_loss_of_any_node_and_are_served_by_another() {
    let mut cluster = Cluster::start("replicas", None, &[]);
    under_load(&mut cluster, |cluster| {
        std::thread::sleep(Duration::from_secs(1));
        cluster.signal(2, Signal::STOP);
        wait_for("the paused node to be fenced", || is_fenced(&cluster.homes[0], 3)?.then_some(()));
        cluster.signal(2, Signal::CONT);
    });
}
