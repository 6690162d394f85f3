//! A stop finishes what the handles have accepted, or says that it could not.

use std::sync::Arc;
use std::time::Duration;

use highwater::service::{ServiceHandle, partition};
use highwater::{Engine, Error, ErrorKind, GroupEvent, Reason, Record, Result, Start, Topic};

use super::rig::{
    Counter, HOUR, PATIENCE, Runner, Way, assigned, connect, done, errors, failure, hold_core, on_wake, read,
    records, start, start_with_counter,
};
use crate::node::{Home, wait_for};

/// What the program does with its handles and their results before the stop.
#[derive(Clone, Copy, Debug)]
enum Handles {
    Kept,
    Dropped,
}

/// Calls `stop` while work of each kind is under way. The node does none of it before the stop has begun.
fn stop_amid_work(
    way: &Way<'_>,
    counter: &ServiceHandle<Counter>,
    handles: Handles,
    stop: impl FnOnce() -> Result<()>,
) {
    let out = way.other("out", 2, &[]);
    let record = |value: &'static str| Record::new(value).partition(0);
    let (mut group, queue) = (way.group().join().unwrap(), way.queue());
    way.publish(0, "done");
    let input = records(&mut group);
    way.publish(0, "not done");
    let jobs = [(); 2].map(|()| done(queue.take(1)).unwrap().remove(0));
    let mut consumer = way.consumer().from(Start::Offset(2)).open().unwrap();
    let [producer, orphan, probe] = [(); 3].map(|()| out.producer().linger(HOUR).open().unwrap());
    let mut writer = done(way.transaction()).unwrap();
    writer.publish(&out.name, record("committed")).unwrap();

    let held = way.hold_core();
    let deliveries = [producer.publish(record("lingering")), orphan.publish(record("orphaned"))];
    drop(orphan);
    let results = [group.commit(&input), writer.commit(), queue.accept(&jobs[..1])];
    let answer = counter.call(partition(0), &1);
    writer.publish(&out.name, record("never committed")).unwrap();
    let kept = Some((producer, group, writer, queue, deliveries, results, answer));
    let kept = kept.filter(|_| matches!(handles, Handles::Kept));
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let publish = || probe.publish(Record::new("probe").partition(1)).wait_for(Duration::ZERO);
            assert_eq!(wait_for("a refusal", publish).unwrap_err().kind(), ErrorKind::Stopped);
            drop(held);
        });
        stop().unwrap();
    });

    let Some((producer, mut group, mut writer, queue, deliveries, results, answer)) = kept else { return };
    assert_eq!(deliveries.map(|delivery| done(delivery).err()), [None, None]);
    assert_eq!(results.map(|result| done(result).err()), [None, None, None]);
    done(answer).unwrap();
    let refusals = [
        done(producer.publish(record("late"))).unwrap_err(),
        done(consumer.next()).unwrap_err(),
        failure(&mut group),
        done(writer.commit()).unwrap_err(),
        done(queue.take(1)).unwrap_err(),
        done(counter.call(partition(0), &1)).unwrap_err(),
    ];
    assert_eq!(refusals.map(|error| error.kind()), [ErrorKind::Stopped; 6]);
}

/// Checks what [`stop_amid_work`] has left in the topics of `name`, and the number of the service's calls so far.
fn check_work(home: &Home, engine: &Engine, name: &str, calls: u64) {
    let way = Way { home, engine, remote: None, name: name.to_owned() };
    let out = engine.consumer(&format!("{name}-out")).partitions(&[0]).from(Start::Earliest);
    let mut written = read(&mut out.open().unwrap(), 3);
    written.sort();
    assert_eq!(written, ["committed", "lingering", "orphaned"]);
    let mut group = way.group().join().unwrap();
    assert_eq!(assigned(&mut group), [0], "the member has left");
    assert_eq!(done(group.committed(0)), Ok(Some(1)));
    let queue = way.queue();
    assert_eq!(done(queue.take(1)).unwrap()[0].offset, 1, "one job is accepted, and the other released");
    assert_eq!(done(engine.service::<Counter>("counter").unwrap().query(partition(0), &())), Ok(calls));
}

#[test]
fn a_stop_finishes_the_work_of_all_handles() {
    let home = Home::new("programs");
    let mut engine = start_with_counter(&home);
    for (calls, handles) in [(1, Handles::Kept), (2, Handles::Dropped)] {
        let name = format!("{handles:?}");
        engine.set_stop_timeout(PATIENCE);
        let stop = || match handles {
            Handles::Kept => engine.clone().stop().map_err(Error::from),
            Handles::Dropped => done(engine.clone().shutdown()),
        };
        stop_amid_work(
            &Way::new(&home, &engine, None, &name, 1),
            &engine.service("counter").unwrap(),
            handles,
            stop,
        );
        drop(engine);
        engine = start_with_counter(&home);
        check_work(&home, &engine, &name, calls);
    }
}

#[test]
fn the_close_of_a_remote_finishes_the_work_of_all_handles() {
    let home = Home::new("programs");
    let engine = start_with_counter(&home);
    // This waits for the service's topics.
    engine.service::<Counter>("counter").unwrap();
    for (calls, handles) in [(1, Handles::Kept), (2, Handles::Dropped)] {
        let (name, remote) = (format!("{handles:?}"), connect(&home));
        remote.set_stop_timeout(PATIENCE);
        let way = Way::new(&home, &engine, Some(&remote), &name, 1);
        stop_amid_work(&way, &remote.service("counter").unwrap(), handles, || done(remote.close()));
        check_work(&home, &engine, &name, calls);
    }
}

#[test]
fn any_clone_stops_the_engine_and_each_caller_gets_the_outcome() {
    let home = Home::new("programs");
    let first = start(&home);
    let (shared, last) = (Arc::new(first.clone()), first.clone());
    drop(first);
    let way = Way::new(&home, &shared, None, "t", 1);
    let producer = way.producer().linger(HOUR).open().unwrap();
    let (consumer, group) = (way.consumer().open().unwrap(), way.group().join().unwrap());
    let lingering = producer.publish(Record::new("x"));
    last.set_stop_timeout(PATIENCE);
    assert_eq!([shared.close(), last.close()].map(done), [Ok(()), Ok(())]);
    done(lingering).unwrap();
    assert_eq!(
        (errors(consumer).first(), errors(group).first()),
        (None, None),
        "streams end without an error"
    );
    assert_eq!(done(shared.create_topic(Topic::new("late"))).unwrap_err().kind(), ErrorKind::Stopped);
    last.stop().unwrap();
}

#[test]
fn the_drop_of_the_last_clone_waits_for_a_stop_under_way() {
    let home = Home::new("programs");
    let engine = start(&home);
    engine.set_stop_timeout(PATIENCE);
    let producer = Way::new(&home, &engine, None, "t", 1).producer().linger(HOUR).open().unwrap();
    let mut lingering = producer.publish(Record::new("x"));
    let mut closed = engine.close();
    drop(engine);
    assert_eq!(closed.wait_for(Duration::ZERO), Some(Ok(())));
    lingering.wait_for(Duration::ZERO).expect("it has ended").unwrap();
}

#[test]
fn a_revoked_partition_keeps_its_position_and_a_closed_remote_changes_nothing() {
    let home = Home::new("programs");
    let (engine, remote) = (start(&home), connect(&home));
    let way = Way::new(&home, &engine, Some(&remote), "t", 2);
    (0..2).for_each(|partition| way.publish(partition, "x"));
    let mut first = way.group().join().unwrap();
    let (_read, _second) = ([(); 2].map(|()| records(&mut first)), way.group().join().unwrap());
    let GroupEvent::Revoked(revoked) = done(first.next()).unwrap() else { panic!("it has read everything") };
    assert_eq!(first.position(revoked[0]), Some(1));

    remote.set_stop_timeout(PATIENCE);
    done(remote.close()).unwrap();
    for change in [remote.create_topic(Topic::new("late")), remote.delete_topic("t")] {
        assert_eq!(done(change).unwrap_err().kind(), ErrorKind::Stopped);
    }
    assert_eq!((engine.leader("late", 0), engine.leader("t", 0).is_some()), (None, true));
}

#[test]
fn a_closed_remote_sends_no_settings_of_a_queue_and_waits_for_none() {
    let home = Home::new("programs");
    let engine = start(&home);
    done(engine.create_topic(Topic::new("t"))).unwrap();
    let (closed, waiting) = (connect(&home), connect(&home));
    // A node would refuse this value, which shows that it has got it.
    let [late, unanswered] = [&closed, &waiting]
        .map(|remote| remote.queue("w", "t").unwrap().setting("share.auto.offset.reset", "never"));
    done(closed.close()).unwrap();
    let late = done(late.open());

    engine.stop().unwrap();
    let _silent = std::net::TcpListener::bind(home.client).unwrap();
    let opening = unanswered.open();
    done(waiting.close()).unwrap();
    assert_eq!([late, done(opening)].map(|opened| opened.unwrap_err().kind()), [ErrorKind::Stopped; 2]);
}

/// Checks that the engine stops in good order after `get_rid_of` has got its last clone. The result lives until then.
fn check_drop<T>(get_rid_of: impl FnOnce(Engine) -> T) {
    let home = Home::new("programs");
    let engine = start(&home);
    engine.set_stop_timeout(PATIENCE);
    let producer = Way::new(&home, &engine, None, "t", 1).producer().linger(HOUR).open().unwrap();
    let (lingering, ended) = (producer.publish(Record::new("x")), engine.ended());
    let _kept = get_rid_of(engine);
    done(lingering).unwrap();
    done(ended);
}

/// Drops the engine in the waker of `future`, which must need the core.
fn drop_in_waker<F: Future + Unpin>(engine: Engine, future: impl FnOnce(&Engine) -> F) -> F {
    let _held = hold_core(&engine, "t");
    let mut future = future(&engine);
    on_wake(&mut future, move || drop(engine));
    future
}

#[test]
fn a_drop_stops_the_engine_on_any_thread() {
    check_drop(drop);
    check_drop(|engine| {
        let calls = engine.resident::<Runner>().unwrap();
        calls.call("t", 0, Box::new(move || drop(engine)))
    });
    let publish = |engine: &Engine| engine.producer("t").open().unwrap().publish(Record::new("x"));
    check_drop(|engine| drop_in_waker(engine, publish));
    // The thread of the handles' tasks calls this waker, and the stop needs that thread.
    check_drop(|engine| drop_in_waker(engine, |engine| engine.transaction("t")));
}

#[test]
fn the_handles_of_a_remote_outlive_it_and_its_close_reports_what_it_cannot_send() {
    let home = Home::new("programs");
    let engine = start(&home);
    let dropped = connect(&home);
    let way = Way::new(&home, &engine, Some(&dropped), "t", 1);
    let (producer, mut group) = (way.producer().open().unwrap(), way.group().join().unwrap());
    drop(dropped);
    done(producer.publish(Record::new("x"))).unwrap();
    let input = records(&mut group);
    done(group.commit(&input)).unwrap();
    done(group.leave()).unwrap();

    let remote = connect(&home);
    let producer = remote.producer("t").timeout(HOUR).open().unwrap();
    let [idle, settling, committing] = [(); 3].map(|()| connect(&home));
    let way = |remote| Way { remote: Some(remote), home: &home, engine: &engine, name: "t".into() };
    let (_worker, worker) = (way(&idle).queue(), way(&settling).queue());
    let (mut member, mut reader) =
        (idle.group("idle", "t").join().unwrap(), committing.group("busy", "t").join().unwrap());
    let (_, input, jobs) = (records(&mut member), records(&mut reader), done(worker.take(1)).unwrap());
    let held = way(&idle).hold_core();
    let _unanswered = (worker.accept(&jobs), reader.commit(&input));
    let reasons = [idle, settling, committing].map(|remote| {
        remote.set_stop_timeout(Duration::from_millis(50));
        done(remote.close()).map_err(|error| error.reason())
    });
    drop(held);
    assert_eq!(reasons, [Ok(()), Err(Some(Reason::Unfinished)), Err(Some(Reason::Unfinished))]);
    engine.stop().unwrap();
    let unsent = producer.publish(Record::new("x"));
    remote.set_stop_timeout(Duration::from_millis(50));
    for error in [remote.close(), remote.close()].map(|close| done(close).unwrap_err()) {
        assert_eq!((error.kind(), error.reason()), (ErrorKind::Stopped, Some(Reason::Unfinished)));
    }
    assert_eq!(done(unsent).unwrap_err().kind(), ErrorKind::Stopped);
}
