//! Faults that programs have met with several nodes. These tests need no call that is newer than release 0.1.6.

use highwater::{ErrorKind, Record};

use super::nodes::{Cluster, Outage, each_way_to_a_copy};
use crate::programs::rig::{HOUR, assigned, connect, done, hurry};

#[test]
fn other_members_get_the_partitions_of_an_engine_that_shuts_down() {
    let mut cluster = Cluster::start();
    cluster.create("t");
    let names = ["dropped", "alive"];
    names.iter().for_each(|name| hurry(&cluster.homes[0], name));
    let mut members = names.map(|name| cluster.engine(2).group(name, "t").join().unwrap());
    members.iter_mut().for_each(|member| assert_eq!(assigned(member), [0]));
    let others = names.map(|name| cluster.engine(0).group(name, "t").join().unwrap());
    let [dropped, _alive] = members;
    drop(dropped);
    done(cluster.take(2).shutdown()).unwrap();
    for (name, mut other) in names.into_iter().zip(others) {
        println!("the group `{name}`");
        assert_eq!(assigned(&mut other), [0]);
    }
}

#[test]
fn an_offline_partition_delays_no_other_of_its_producer() {
    let mut cluster = Cluster::start();
    let Outage { stopped, offline, sound } = cluster.take_a_partition_offline();
    let builders = [cluster.engine(0).producer("sole"), connect(&cluster.homes[0]).producer("sole")];
    let producers = builders.map(|builder| builder.buffer_bytes(16 << 10).timeout(HOUR).open().unwrap());
    let record = |partition| Record::new(&[7; 1000]).partition(partition);
    let waiting = producers.each_ref().map(|producer| {
        let waiting = Vec::from_iter((0..100).map(|_| producer.publish(record(offline))));
        for call in Vec::from_iter((0..100).map(|_| producer.publish(record(sound)))) {
            done(call).unwrap();
        }
        waiting
    });

    cluster.launch(stopped);
    for calls in waiting {
        let offsets = Vec::from_iter(calls.into_iter().map(|call| done(call).unwrap().offset));
        assert!(offsets.is_sorted(), "{offsets:?}");
    }
}

#[test]
fn a_write_to_a_copy_fails_with_words_about_its_mirror() {
    each_way_to_a_copy(|way| {
        let producer = way.producer().open().unwrap();
        let error = done(producer.publish(Record::new("x").key("k"))).unwrap_err();
        assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains("mirror"), "{error:?}");
    });
}
