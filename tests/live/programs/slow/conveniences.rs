//! The call that users of other clients expect of a cluster.

use highwater::config::NodeId;
use highwater::{Error, Record, Result};

use super::nodes::Cluster;
use crate::node::wait_for;
use crate::programs::rig::done;

#[test]
fn a_leader_moves_to_any_replica_and_to_no_other_node() {
    let cluster = Cluster::start();
    cluster.create("t");
    let engine = cluster.engine(0);
    let producer = engine.producer("t").open().unwrap();
    for (offset, to) in (0..).zip([2, 2, 3, 1].map(NodeId)) {
        // A replica may be out of sync for a while.
        let is_final = |moved: &Result<()>| !moved.as_ref().is_err_and(Error::is_retriable);
        wait_for("the move", || Some(done(engine.move_leader("t", 0, to))).filter(is_final)).unwrap();
        assert_eq!(engine.leader("t", 0), Some(to));
        assert_eq!(done(producer.publish(Record::new("x"))).unwrap().offset, offset);
    }
    for (topic, partition, to) in [("t", 0, 4), ("t", 1, 1), ("none", 0, 1)] {
        let error = done(engine.move_leader(topic, partition, NodeId(to))).unwrap_err();
        assert!(!error.is_retriable(), "{error}");
    }
}
