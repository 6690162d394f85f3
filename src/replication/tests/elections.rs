//! The decisions of a cluster of three nodes with one partition.

use highwater_raft::StateMachine as _;

use super::NODES;
use crate::coordinator::state::{ClusterState, Command, LogEnd, PartitionRecord};

struct Cluster(ClusterState);

impl Cluster {
    /// Node 0 leads, and all are in sync.
    fn new() -> Self {
        let mut cluster = Self(ClusterState::default());
        (0..3).for_each(|node| cluster.restart(node));
        cluster.0.apply(Command::Create { partition: 0, replicas: NODES.to_vec(), isr_min: 2 });
        (0..3).for_each(|node| cluster.tell(node, 0, false));
        assert_eq!((cluster.leader(), &cluster.record().isr[..]), (Some(0), &NODES[..]));
        cluster
    }

    fn record(&self) -> &PartitionRecord {
        &self.0.partitions[&0]
    }

    fn leader(&self) -> Option<u32> {
        self.record().leader.map(|node| node.0)
    }

    fn restart(&mut self, node: usize) {
        let address = ([127, 0, 0, 1], 1).into();
        self.0.apply(Command::Register { node: NODES[node], run: self.0.revision, address });
    }

    fn fence(&mut self, node: usize) {
        self.0.apply(Command::Fence { node: NODES[node], run: self.0.nodes[&NODES[node]].run });
    }

    fn confirm(&mut self) {
        let PartitionRecord { version, isr, .. } = self.record().clone();
        self.0.apply(Command::AlterIsr { partition: 0, version, isr });
    }

    fn tell(&mut self, node: usize, end: u64, has_waited: bool) {
        let log = LogEnd { last_epoch: (end > 0).then_some(1), end };
        self.0.apply(Command::Tell {
            partition: 0,
            version: self.record().version,
            node: NODES[node],
            log,
            has_waited,
        });
    }
}

#[test]
fn most_complete_log_leads_after_all_have_restarted() {
    let mut cluster = Cluster::new();
    (0..3).for_each(|node| cluster.restart(node));
    cluster.tell(2, 19, false);
    cluster.tell(1, 30, false);
    assert_eq!(cluster.leader(), None);
    cluster.tell(0, 40, false);
    assert_eq!((cluster.leader(), &cluster.record().isr[..]), (Some(0), &NODES[..1]));
}

#[test]
fn one_restarted_replica_never_leads_alone_but_two_end_the_wait() {
    let mut cluster = Cluster::new();
    (0..3).for_each(|node| cluster.restart(node));
    cluster.tell(0, 0, true);
    assert_eq!(cluster.leader(), None);
    cluster.tell(1, 41, true);
    assert_eq!(cluster.leader(), Some(1));
}

#[test]
fn replica_that_left_an_isr_below_its_minimum_is_elected_and_an_outsider_is_not() {
    let mut cluster = Cluster::new();
    cluster.fence(2);
    cluster.confirm();
    cluster.fence(1);
    cluster.0.apply(Command::Withdraw { partition: 0, node: NODES[0] });
    (1..3).for_each(|node| cluster.restart(node));
    cluster.tell(2, 50, true);
    cluster.tell(0, 0, true);
    assert_eq!(cluster.leader(), None);
    cluster.tell(1, 41, false);
    assert_eq!(cluster.leader(), Some(1));
}

#[test]
fn first_epoch_is_above_those_in_logs_that_exist_already() {
    let mut cluster = Cluster(ClusterState::default());
    cluster.restart(0);
    cluster.0.apply(Command::Create { partition: 0, replicas: NODES[..1].to_vec(), isr_min: 2 });
    cluster.tell(0, 7, false);
    assert_eq!((cluster.leader(), cluster.record().epoch), (Some(0), 2));
}
