//! A forked child has its parent's handles, and none of the threads behind them.

use std::fmt::Debug;
use std::io::Read as _;
use std::net::TcpStream;
use std::sync::mpsc::{Sender, channel};

use futures_util::FutureExt as _;
use highwater::api::SessionHandle;
use highwater::{Engine, ErrorKind, Protocol, Record, Result, Session, Start, Topic};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

use super::{assert_worked, calls, in_own_process, work};
use crate::node::wait_for;
use crate::programs::rig::{self, Counter, HOUR, PATIENCE, done};

#[track_caller]
fn assert_refused<T: Debug>(outcome: Option<Result<T>>) {
    let error = outcome.expect("it does not wait").unwrap_err();
    assert!(error.kind() == ErrorKind::Stopped && error.to_string().contains("fork"), "{error}");
}

fn assert_succeeds(child: Pid) {
    let (_, status) = wait_for("the child", || waitpid(Some(child), WaitOptions::NOHANG).unwrap());
    assert_eq!(status.exit_status(), Some(0));
}

#[test]
fn a_child_gets_errors_from_what_it_has_inherited_and_harms_nothing() {
    in_own_process(|home| {
        let engine = rig::start_with_counter(home);
        work(&engine, "t");
        let remote = rig::connect(home);
        let (producer, far) = (engine.producer("t").open().unwrap(), remote.producer("t").open().unwrap());
        done(far.publish(Record::new("c"))).unwrap();
        let lingering = engine.producer("t").linger(HOUR).open().unwrap();
        let mut delivery = lingering.try_enqueue(Record::new("f")).unwrap();
        let mut consumer = engine.consumer("t").from(Start::Earliest).open().unwrap();
        let mut group = remote.group("other", "t").join().unwrap();
        rig::assigned(&mut group);
        let queue = done(engine.queue("workers", "t").open()).unwrap();
        let mut transaction = done(engine.transaction("other")).unwrap();
        let counter = engine.service::<Counter>("counter").unwrap();
        let mut events = engine.events();

        let mut all = Some((engine.clone(), remote.clone(), producer.clone(), far.clone(), queue));
        let child = calls::fork(|| {
            let (engine, remote, producer, far, queue) = all.take().unwrap();
            for producer in [producer, far] {
                assert_refused(producer.publish(Record::new("child")).wait_for(PATIENCE));
                assert_refused(producer.try_enqueue(Record::new("child")).unwrap().try_recv());
                assert_refused(producer.try_claim(Record::new(""), 1).unwrap().commit().try_recv());
                assert_refused(producer.flush().wait_for(PATIENCE));
            }
            assert_refused(delivery.wait_for(PATIENCE));
            assert_refused(consumer.try_recv());
            assert_refused(group.try_recv());
            assert_refused(group.commit_offset(0, 1).wait_for(PATIENCE));
            assert_refused(queue.take(1).wait_for(PATIENCE));
            assert_refused(transaction.commit().wait_for(PATIENCE));
            assert_refused(counter.query(0_u64, &()).wait_for(PATIENCE));
            assert_refused(events.next().wait_for(PATIENCE));
            assert_refused(engine.store().get("t").wait_for(PATIENCE));
            assert_refused(engine.create_topic(Topic::new("child")).wait_for(PATIENCE));
            assert_refused(engine.metrics().wait_for(PATIENCE));
            assert_refused(Some(engine.producer("t").open()));
            assert_refused(Some(remote.consumer("t").open().map(drop)));
            assert_refused(remote.close().wait_for(PATIENCE));
            assert_refused(engine.close().wait_for(PATIENCE));
            assert!(engine.stop().unwrap_err().to_string().contains("fork"));
            drop(queue);

            // What the child opens itself works.
            done(rig::connect(home).producer("t").open().unwrap().publish(Record::new("d"))).unwrap();
        });
        assert_succeeds(child);

        done(far.publish(Record::new("e"))).unwrap();
        done(lingering.flush()).unwrap();
        assert_eq!(rig::read(&mut consumer, 6), ["a", "b", "c", "d", "e", "f"]);
        rig::records(&mut group);
    });
}

struct HandsOut(Sender<SessionHandle>);

impl Protocol for HandsOut {
    async fn serve(&self, session: Session) -> Result<()> {
        self.0.send(session.handle()).unwrap();
        session.next_frame().await;
        Ok(())
    }
}

#[test]
fn a_child_finds_its_parents_sessions_closed() {
    in_own_process(|home| {
        let (sender, handles) = channel();
        let serving =
            rig::config(home).protocol(([127, 0, 0, 1], 0).into(), move || HandsOut(sender.clone()));
        let engine = Engine::start(serving).unwrap();
        let mut client = TcpStream::connect(engine.addresses().protocols[0]).unwrap();
        let handle = handles.recv().unwrap();
        assert_succeeds(calls::fork(|| {
            assert_refused(Some(handle.try_send("child".into())));
            assert_refused(handle.send("child".into()).wait_for(PATIENCE));
            assert!(handle.is_closed() && handle.closed().now_or_never().is_some());
            handle.disconnect();
        }));
        handle.try_send("parent".into()).unwrap();
        let mut frame = [0; 10];
        client.read_exact(&mut frame).unwrap();
        assert_eq!(&frame[4..], b"parent");
    });
}

#[test]
fn a_child_may_drop_the_engine_and_does_not_keep_its_parent_from_starting_again() {
    in_own_process(|home| {
        let engine = rig::start(home);
        work(&engine, "t");
        let remote = rig::connect(home);
        let (producer, group) =
            (engine.producer("t").open().unwrap(), remote.group("g", "t").join().unwrap());
        let mut all = Some((engine, remote, producer, group));
        assert_succeeds(calls::fork(|| drop(all.take())));

        let holder = calls::fork(|| std::thread::sleep(2 * PATIENCE));
        drop(all);
        let engine = rig::start(home);
        assert_worked(&engine, "t");
        // The child has a copy of the old listener, which would get its share of the connections.
        (0..10).for_each(|_| drop(rig::connect(home)));
        kill_process(holder, Signal::KILL).unwrap();
    });
}
