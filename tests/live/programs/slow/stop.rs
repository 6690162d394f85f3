//! A stop waits for other nodes, but only within its bound.

use std::time::Duration;

use highwater::runtime::NodeError;
use highwater::{Error, ErrorKind, Reason, Record};

use super::nodes::{Cluster, Outage};
use crate::programs::rig::{HOUR, assigned, connect, done};

const BOUND: Duration = Duration::from_millis(200);

#[track_caller]
fn check_unfinished(error: &Error) {
    assert_eq!((error.kind(), error.reason()), (ErrorKind::Stopped, Some(Reason::Unfinished)), "{error}");
}

#[test]
fn a_stop_waits_for_a_partition_that_comes_back() {
    let mut cluster = Cluster::start();
    let Outage { stopped, offline, .. } = cluster.take_a_partition_offline();
    let engine = cluster.take(0);
    let published = engine.producer("sole").open().unwrap().publish(Record::new("x").partition(offline));
    engine.set_stop_timeout(HOUR);
    let closed = engine.close();
    cluster.launch(stopped);
    done(closed).unwrap();
    done(published).unwrap();
}

#[test]
fn a_stop_reports_the_records_for_an_offline_partition() {
    let mut cluster = Cluster::start();
    let Outage { offline, .. } = cluster.take_a_partition_offline();
    let (engine, remote) = (cluster.take(0), connect(&cluster.homes[0]));
    let unsent = [engine.producer("sole"), remote.producer("sole")]
        .map(|builder| builder.timeout(HOUR).open().unwrap().publish(Record::new("x").partition(offline)));
    remote.set_stop_timeout(BOUND);
    engine.set_stop_timeout(BOUND);
    let of_remote = done(remote.close()).unwrap_err();
    let of_shutdown = done(engine.clone().shutdown()).unwrap_err();
    let Err(NodeError::Handles(of_stop)) = engine.stop() else { panic!("each caller gets the outcome") };
    for error in [of_remote, of_shutdown, of_stop] {
        check_unfinished(&error);
        assert!(error.to_string().contains("sole"), "{error}");
    }
    assert_eq!(unsent.map(|call| done(call).unwrap_err().kind()), [ErrorKind::Stopped; 2]);
}

#[test]
fn a_stop_without_a_quorum_ends_and_fails_what_is_under_way() {
    let mut cluster = Cluster::start();
    cluster.create("t");
    let engine = cluster.take(0);
    let (mut group, mut writer) =
        (engine.group("g", "t").join().unwrap(), done(engine.transaction("w")).unwrap());
    assigned(&mut group);
    let producer = engine.producer("t").timeout(HOUR).open().unwrap();
    (1..3).for_each(|at| drop(cluster.take(at)));

    writer.publish("t", Record::new("x")).unwrap();
    let (published, committed) = (producer.publish(Record::new("x")), writer.commit());
    engine.set_stop_timeout(BOUND);
    check_unfinished(&done(engine.shutdown()).unwrap_err());
    done(published).unwrap_err();
    done(committed).unwrap_err();
}

#[test]
fn the_last_node_stops_well_although_its_member_and_its_worker_cannot_leave() {
    let mut cluster = Cluster::start();
    cluster.create("t");
    let engine = cluster.take(0);
    let (mut group, _worker) =
        (engine.group("g", "t").join().unwrap(), done(engine.queue("w", "t").open()).unwrap());
    assigned(&mut group);
    (1..3).for_each(|at| done(cluster.take(at).shutdown()).unwrap());
    engine.set_stop_timeout(BOUND);
    done(engine.shutdown()).unwrap();
}
