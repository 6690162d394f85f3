//! Groups, transactions and queues.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use highwater::{
    Engine, ErrorKind, Group, GroupEvent, Job, Outcome, Pending, Queue, Record, Records, Remote, Result,
    Start, Topic, Transaction,
};
use kafka_protocol::messages::FindCoordinatorRequest;

use super::fleet::{Alone, Mixed, OWN};
use crate::cluster::{highwater, is_fenced};
use crate::harness::turns::Turn;
use crate::node::{PATIENCE, wait_for};
use crate::wire::{Conn, NONE};

/// Far more than a handle needs to go around a silent node, and less than the timeout of a request to that.
const BELOW_TIMEOUT: Duration = Duration::from_secs(7);

fn command(address: SocketAddr, words: &str) {
    let (is_ok, said) = highwater(&Vec::from_iter(format!("{words} -b {address}").split(' ')));
    assert!(is_ok, "{said}");
}

fn done<T>(mut pending: Pending<T>) -> Result<T> {
    pending.wait_for(PATIENCE).expect("an outcome")
}

fn publish(engine: &Engine, topic: &str, partition: u32, value: &str) {
    done(engine.producer(topic).open().unwrap().publish(Record::new(value).partition(partition))).unwrap();
}

fn values(records: &Records) -> Vec<String> {
    records.iter().map(|record| String::from_utf8(record.value().unwrap().to_vec()).unwrap()).collect()
}

fn event(group: &mut Group) -> GroupEvent {
    group.next().wait_for(PATIENCE).expect("an event").unwrap()
}

fn records(group: &mut Group) -> Records {
    loop {
        if let GroupEvent::Records(records) = event(group) {
            return records;
        }
    }
}

/// Returns the first `count` committed values of a topic.
fn read(engine: &Engine, topic: &str, count: usize) -> Vec<String> {
    let (mut consumer, mut all) = (engine.consumer(topic).from(Start::Earliest).open().unwrap(), Vec::new());
    while all.len() < count {
        all.extend(values(&consumer.next().wait_for(PATIENCE).expect("records").unwrap()));
    }
    all
}

fn bill(transaction: &mut Transaction, group: &Group, input: &Records) -> Pending<()> {
    values(input).iter().for_each(|value| transaction.publish("out", Record::new(value).key("k")).unwrap());
    transaction.consumed(group, input).unwrap();
    transaction.commit()
}

fn with_topics(name: &str, partitions: u32) -> Alone {
    let alone = Alone::start(name);
    done(alone.engine.create_topic(Topic::new("in").partitions(partitions))).unwrap();
    let output = Topic::new("out").partitions(1).setting("cleanup.policy", "compact");
    done(alone.engine.create_topic(output)).unwrap();
    alone
}

#[test]
fn a_member_commits_only_what_it_has_had_ever_since_it_read_it() {
    let Alone { engine, home } = &with_topics("ownership", 2);
    command(home.client, "group alter g --set consumer.heartbeat.interval.ms=100");
    (0..2).for_each(|partition| publish(engine, "in", partition, &partition.to_string()));
    let (mut first, mut writer) =
        (engine.group("g", "in").join().unwrap(), done(engine.transaction("t")).unwrap());
    let read_first =
        BTreeMap::from_iter([(); 2].map(|()| records(&mut first)).map(|of| (of.partition(), of)));

    let mut second = engine.group("g", "in").join().unwrap();
    let GroupEvent::Revoked(revoked) = event(&mut first) else { panic!("it has read everything") };
    let (given_up, kept) = (&read_first[&revoked[0]], &read_first[&(1 - revoked[0])]);
    drop(first.next());
    let again = records(&mut second);
    assert_eq!(values(&again), values(given_up));
    assert_eq!(done(bill(&mut writer, &first, given_up)).unwrap_err().outcome(), Outcome::NotWritten);
    assert!(done(first.commit(given_up)).is_err());
    assert!(done(second.commit(given_up)).is_err(), "another member has read them");
    done(bill(&mut writer, &second, &again)).unwrap();

    done(second.leave()).unwrap();
    assert!(matches!(event(&mut first), GroupEvent::Assigned(back) if back == revoked));
    assert!(done(bill(&mut writer, &first, given_up)).is_err());
    assert!(done(first.commit(given_up)).is_err());
    done(bill(&mut writer, &first, kept)).unwrap();
    done(first.commit(kept)).unwrap();
    assert_eq!(read(engine, "out", 2), [values(given_up), values(kept)].concat());
}

#[test]
fn a_revoked_partition_is_committed_however_many_epochs_ago_it_was_assigned() {
    let Alone { engine, home } = &with_topics("revoked", 3);
    command(home.client, "group alter g --set consumer.heartbeat.interval.ms=100");
    (0..3).for_each(|partition| publish(engine, "in", partition, &partition.to_string()));
    let (mut first, mut writer) =
        (engine.group("g", "in").join().unwrap(), done(engine.transaction("t")).unwrap());
    let read_first =
        BTreeMap::from_iter([(); 3].map(|()| records(&mut first)).map(|of| (of.partition(), of)));
    let mut others = Vec::new();
    for _ in 0..2 {
        let mut other = engine.group("g", "in").join().unwrap();
        let GroupEvent::Revoked(revoked) = event(&mut first) else { panic!("it has read everything") };
        let billed = bill(&mut writer, &first, &read_first[&revoked[0]]);
        // The partition is released before the commit has ended.
        drop(first.next());
        done(billed).unwrap();
        publish(engine, "in", revoked[0], "new");
        assert_eq!(values(&records(&mut other)), ["new"]);
        others.push(other);
    }
}

#[test]
fn no_commit_skips_the_input_of_a_failed_one() {
    let alone = with_topics("failed-commit", 1);
    let (engine, remote) = (&alone.engine, alone.remote());
    let near = (engine.group("near", "in").from(Start::Latest).join(), engine.transaction("near"));
    let far = || (remote.group("far", "in").from(Start::Latest).join(), remote.transaction("far"));
    let mut handles = Some(near);
    for _ in 0..2 {
        let (group, writer) = handles.take().unwrap_or_else(far);
        let (mut group, mut writer) = (group.unwrap(), done(writer).unwrap());
        let [a, b, c] = ["a", "b", "c"].map(|value| {
            publish(engine, "in", 0, value);
            records(&mut group)
        });
        // The topic is compacted, so its leader refuses this.
        writer.publish("out", Record::new("without a key")).unwrap();
        let queued = [bill(&mut writer, &group, &a), bill(&mut writer, &group, &b)];
        assert_eq!(
            queued.map(|commit| done(commit).map_err(|error| error.outcome())),
            [Err(Outcome::NotWritten); 2]
        );
        assert!(done(bill(&mut writer, &group, &c)).is_err());
        assert!(done(group.commit(&c)).is_err());

        let again = records(&mut group);
        assert_eq!(values(&again), ["a", "b", "c"]);
        done(bill(&mut writer, &group, &again)).unwrap();
    }
    assert_eq!(read(engine, "out", 6), ["a", "b", "c", "a", "b", "c"]);
}

#[test]
fn a_transaction_splits_what_is_too_large_and_stays_with_its_topic() {
    let Alone { engine, home } = &Alone::start("split");
    let remote = Remote::connect(&home.client.to_string()).unwrap();
    for (topic, writer) in [("near", engine.transaction("near")), ("far", remote.transaction("far"))] {
        let mut writer = done(writer).unwrap();
        done(engine.create_topic(Topic::new(topic).partitions(1))).unwrap();
        let written = Vec::from_iter((0..1000).map(|n| format!("{n:0100}")));
        written.iter().for_each(|value| writer.publish(topic, Record::new(value)).unwrap());
        command(home.client, &format!("topic alter {topic} --set max.message.bytes=16384"));
        done(writer.commit()).unwrap();
        assert_eq!(read(engine, topic, 1000), written);

        writer.publish(topic, Record::new("for the old topic")).unwrap();
        done(engine.delete_topic(topic)).unwrap();
        done(engine.create_topic(Topic::new(topic).partitions(1))).unwrap();
        assert_eq!(done(writer.commit()).unwrap_err().kind(), ErrorKind::Unknown);
        assert_eq!(writer.publish(topic, Record::new("too")).unwrap_err().kind(), ErrorKind::Unknown);
    }
}

/// Returns a name whose coordinator is node 1. `kind` is 0 for a group, and 1 for a transactional id.
fn coordinated_by_first(address: SocketAddr, prefix: &str, kind: i8) -> String {
    let (mut conn, mut names) = (Conn::open(address).unwrap(), (0..).map(|n| format!("{prefix}{n}")));
    wait_for("a name that node 1 coordinates", || {
        let name = names.next()?;
        let request = FindCoordinatorRequest::default().with_key(name.clone().into()).with_key_type(kind);
        let found = conn.call(1, &request).unwrap();
        (found.error_code == NONE && found.node_id.0 == 1).then_some(name)
    })
}

#[test]
fn requests_to_a_silent_coordinator_go_to_its_successor() {
    let _turn = Turn::alone_with_defaults();
    let mixed = Mixed::start("silent-coordinator");
    let (engine, remote, own) = (&mixed.engine, mixed.remote(), &mixed.fleet.homes[OWN - 1]);
    mixed.create_on("in", &[[3, 2, 1]], &[]);
    mixed.create_on("out", &[[1, 2, 3]], &[]);
    publish(engine, "in", 0, "a");
    let name = |prefix, kind| coordinated_by_first(own.client, prefix, kind);
    let groups = [engine.group(&name("near", 0), "in"), remote.group(&name("far", 0), "in")];
    let writers = [engine.transaction(&name("near", 1)), remote.transaction(&name("far", 1))];
    let mut handles = Vec::new();
    for (group, writer) in groups.into_iter().zip(writers) {
        let (mut group, mut writer) = (group.join().unwrap(), done(writer).unwrap());
        let input = records(&mut group);
        done(bill(&mut writer, &group, &input)).unwrap();
        handles.push((group, writer, input));
    }

    mixed.freeze(1);
    let commit = |(group, writer, input): &mut (Group, Transaction, Records)| {
        [group.commit(input), bill(writer, group, input)]
    };
    let commits = Vec::from_iter(handles.iter_mut().flat_map(commit));
    wait_for("the fencing", || is_fenced(&mixed.fleet.homes[1], 1).filter(|is_fenced| *is_fenced));
    let fenced = Instant::now();
    commits.into_iter().for_each(|commit| done(commit).unwrap());
    assert!(fenced.elapsed() < BELOW_TIMEOUT, "{:?}", fenced.elapsed());
    assert_eq!(read(engine, "out", 4), ["a"; 4]);
}

fn take_one(queue: &Queue) -> Job {
    done(queue.take(1)).unwrap().remove(0)
}

#[test]
fn a_worker_goes_around_a_silent_leader_and_loses_no_job() {
    let mixed = Mixed::start("silent-queue");
    let (engine, remote) = (&mixed.engine, mixed.remote());
    mixed.create_on("jobs", &[[1], [OWN]], &[]);
    let queues = [engine.queue("near", "jobs"), remote.queue("far", "jobs").unwrap()]
        .map(|queue| done(queue.setting("share.record.lock.duration.ms", 3000).open()).unwrap());
    (0..2).for_each(|partition| publish(engine, "jobs", partition, "job"));
    mixed.freeze(1);
    let frozen = Instant::now();
    for queue in &queues {
        let job = take_one(queue);
        assert_eq!(job.partition, 1);
        done(queue.accept([&job])).unwrap();
    }
    assert!(frozen.elapsed() < BELOW_TIMEOUT, "{:?}", frozen.elapsed());
    mixed.thaw(1);
    queues.iter().for_each(|queue| assert_eq!(take_one(queue).partition, 0));
}

#[test]
fn a_remote_worker_tells_a_dead_leader_from_a_deleted_group() {
    let mut mixed = Mixed::start("remote-worker");
    let own = mixed.fleet.homes[OWN - 1].client;
    mixed.create_on("jobs", &[[1, 2, 3]], &[]);
    let queue = done(mixed.remote().queue("g", "jobs").unwrap().open()).unwrap();
    let mut taken = queue.take(1);
    assert!(taken.wait_for(Duration::from_millis(50)).is_none());
    mixed.kill(1);
    let job = std::thread::scope(|scope| {
        scope.spawn(|| publish(&mixed.engine, "jobs", 0, "job"));
        done(taken).unwrap()
    });
    done(queue.accept(&job)).unwrap();
    wait_for("the deletion", || highwater(&["group", "delete", "g", "-b", &own.to_string()]).0.then_some(()));
    let error = done(queue.take(1)).unwrap_err();
    assert!(error.kind() == ErrorKind::Unknown && error.to_string().contains("was deleted"), "{error}");
}

#[test]
fn a_remote_worker_is_denied_as_one_on_a_node_is() {
    let home = crate::node::Home::new("denied-worker")
        .set("security.acl.enabled", "true")
        .set("security.acl.allow_if_no_acl", "true");
    let _node = home.start();
    let remote = Remote::connect(&home.client.to_string()).unwrap();
    done(remote.create_topic(Topic::new("jobs").partitions(1))).unwrap();
    let queue = done(remote.queue("g", "jobs").unwrap().open()).unwrap();
    done(remote.producer("jobs").open().unwrap().publish(Record::new("job"))).unwrap();
    let job = take_one(&queue);
    command(home.client, "acl create --principal ann --operation all --group g");
    let errors = [
        done(queue.take(1)).unwrap_err(),
        done(queue.accept([&job])).unwrap_err(),
        done(remote.queue("g", "jobs").unwrap().open()).unwrap_err(),
    ];
    assert_eq!(errors.map(|error| error.kind()), [ErrorKind::Denied; 3]);
}

#[test]
fn a_worker_reports_a_remade_topic_once_and_reads_it_from_its_start() {
    let alone = Alone::start("remade-queue");
    let (engine, topic) = (&alone.engine, || Topic::new("jobs").partitions(1));
    done(engine.create_topic(topic())).unwrap();
    let queues = [engine.queue("near", "jobs"), alone.remote().queue("far", "jobs").unwrap()]
        .map(|queue| done(queue.open()).unwrap());
    publish(engine, "jobs", 0, "old");
    let old = queues.each_ref().map(take_one);
    done(engine.delete_topic("jobs")).unwrap();
    done(engine.create_topic(topic())).unwrap();
    publish(engine, "jobs", 0, "new");
    for (queue, old) in queues.iter().zip(old) {
        assert_eq!(done(queue.take(1)).unwrap_err().kind(), ErrorKind::Unknown);
        let new = take_one(queue);
        assert_eq!((new.offset, new.value.as_deref()), (old.offset, Some(&b"new"[..])));
        assert_eq!(done(queue.accept([&old])).unwrap_err().kind(), ErrorKind::Unknown);
        done(queue.accept([&new])).unwrap();
    }
}

#[test]
fn a_dropped_take_keeps_no_job_from_another_worker() {
    let Alone { engine, .. } = &with_topics("dropped-take", 1);
    let (producer, mut waited) = (engine.producer("in").open().unwrap(), Duration::ZERO);
    for round in 0..8 {
        let [idle, busy] = [(); 2].map(|()| done(engine.queue(&format!("g{round}"), "in").open()).unwrap());
        // Both watch the partition, and the leader wakes the first one.
        assert!(idle.take(1).wait_for(Duration::from_millis(30)).is_none());
        let mut taken = busy.take(1);
        assert!(taken.wait_for(Duration::from_millis(30)).is_none());
        done(producer.publish(Record::new("job"))).unwrap();
        let published = Instant::now();
        done(taken).unwrap();
        waited += published.elapsed();
    }
    assert!(waited < BELOW_TIMEOUT, "watches of 2 s have run out: {waited:?}");
}

#[test]
fn a_stop_ends_every_wait() {
    let Alone { engine, home: _home } = with_topics("stop", 1);
    let (mut group, queue) =
        (engine.group("g", "in").join().unwrap(), done(engine.queue("q", "in").open()).unwrap());
    let mut writer = done(engine.transaction("t")).unwrap();
    publish(&engine, "in", 0, "a");
    let (input, job, mut taken) = (records(&mut group), take_one(&queue), queue.take(1));
    assert!(taken.wait_for(Duration::from_millis(10)).is_none());
    engine.stop().unwrap();
    let errors = [
        done(taken).unwrap_err(),
        done(queue.accept([&job])).unwrap_err(),
        done(group.commit(&input)).unwrap_err(),
        done(bill(&mut writer, &group, &input)).unwrap_err(),
        group.next().wait().unwrap_err(),
        done(group.leave()).unwrap_err(),
    ];
    assert_eq!(errors.map(|error| error.kind()), [ErrorKind::Stopped; 6]);
}

#[test]
fn a_remote_trims_as_a_node_does_even_if_nobody_waits() {
    let alone = with_topics("trim", 1);
    let (engine, remote) = (&alone.engine, alone.remote());
    ["a", "b"].into_iter().for_each(|value| publish(engine, "in", 0, value));
    drop(remote.trim("in", 0, 1));
    wait_for("the trim", || (read(engine, "in", 1) == ["b"]).then_some(()));
    assert_eq!(done(remote.trim("out", 0, 0)).unwrap_err(), done(engine.trim("out", 0, 0)).unwrap_err());
}
