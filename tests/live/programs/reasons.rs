//! Each [`Reason`] tells a program what to do, and its error keeps the kind that released programs match on.

use std::fmt::Debug;
use std::io::Write as _;
use std::net::TcpStream;
use std::sync::mpsc::channel;

use futures_util::TryStreamExt as _;
use highwater::ErrorKind::{Damaged, Denied, Invalid, NotAvailable, Unknown};
use highwater::{
    Engine, Error, ErrorKind, Group, Protocol, Reason, Record, Records, Result, Session, Start, Transaction,
};

use super::rig::{
    COMPACTED, HOUR, PATIENCE, Runner, SMALL_BATCHES, Way, command, config, connect, done, each_way, errors,
    failure, on_wake, read, records, serving, start, values,
};
use crate::node::Home;

/// Checks an error that no repetition of the call can mend.
#[track_caller]
fn check<T: Debug>(outcome: Result<T>, kind: ErrorKind, reason: Reason) {
    let error = outcome.unwrap_err();
    assert_eq!((error.kind(), error.reason(), error.is_retriable()), (kind, Some(reason), false), "{error}");
}

/// Commits one record. A `Remote` may leave it to the leader to refuse the record.
fn transact(writer: &mut Transaction, topic: &str, record: Record<'_>) -> Result<()> {
    writer.publish(topic, record)?;
    done(writer.commit())
}

fn commit_input(writer: &mut Transaction, group: &Group, input: &Records) -> Result<()> {
    writer.consumed(group, input).unwrap();
    done(writer.commit())
}

#[test]
fn a_refused_write_has_its_reason() {
    each_way(1, |way| {
        let strict = way.other("strict", 1, &[COMPACTED, SMALL_BATCHES]);
        let (producer, mut writer) = (strict.producer().open().unwrap(), done(way.transaction()).unwrap());
        let large = vec![7_u8; 512 << 10];
        for (record, reason) in [
            (Record::new(&large).key("k"), Reason::RecordTooLarge),
            (Record::new("without a key"), Reason::RecordRefused),
            (Record::new("from the future").key("k").timestamp_ms(1 << 50), Reason::RecordRefused),
        ] {
            check(done(producer.publish(record.clone())), Invalid, reason);
            check(done(producer.flush()), Invalid, reason);
            check(transact(&mut writer, &strict.name, record), Invalid, reason);
        }

        let filled = (0..65).try_for_each(|_| writer.publish(&way.name, Record::new(&large)));
        check(filled, Invalid, Reason::TransactionFull);
        writer.abort();
        transact(&mut writer, &way.name, Record::new(&large)).unwrap();

        let _successor = done(way.transaction()).unwrap();
        let commits = [(); 2].map(|()| {
            writer.publish(&way.name, Record::new("x")).unwrap();
            writer.commit()
        });
        commits.into_iter().for_each(|commit| check(done(commit), Invalid, Reason::Fenced));
        check(transact(&mut writer, &way.name, Record::new("x")), Invalid, Reason::Fenced);
    });
}

#[test]
fn a_refused_commit_has_its_reason() {
    each_way(2, |way| {
        let mut writer = done(way.transaction()).unwrap();
        let (member, given_up, _other) = way.rebalance();
        check(done(member.commit(&given_up)), NotAvailable, Reason::PartitionLost);
        check(commit_input(&mut writer, &member, &given_up), Invalid, Reason::PartitionLost);

        let (input, out) = (way.other("in", 1, &[]), way.other("out", 1, &[COMPACTED]));
        let mut group = input.group().join().unwrap();
        let [failed, later] = ["failed", "later"].map(|value| {
            input.publish(0, value);
            records(&mut group)
        });
        writer.publish(&out.name, Record::new("without a key")).unwrap();
        check(commit_input(&mut writer, &group, &failed), Invalid, Reason::RecordRefused);
        check(done(group.commit(&later)), NotAvailable, Reason::ReadAgain);
        check(commit_input(&mut writer, &group, &later), Invalid, Reason::ReadAgain);
        let again = records(&mut group);
        assert_eq!(values(&again)[0], "failed");
        check(done(group.commit(&failed)), NotAvailable, Reason::ReadAgain);
        commit_input(&mut writer, &group, &again).unwrap();
    });
}

#[test]
fn a_wrong_offset_and_a_deleted_topic_have_their_reasons() {
    each_way(1, |way| {
        let mut consumer = way.consumer().from(Start::Offset(5)).open().unwrap();
        check(done(consumer.next()), Invalid, Reason::PastEnd);
        let (producer, mut writer) = (way.producer().open().unwrap(), done(way.transaction()).unwrap());
        transact(&mut writer, &way.name, Record::new("x")).unwrap();
        assert_eq!(read(&mut consumer, 1), ["x"], "it goes on at the end");

        let (doomed, lasting) = (way.other("doomed", 1, &[]), way.other("lasting", 1, &[]));
        let (mut group, queue) = (doomed.group().join().unwrap(), doomed.queue());
        let builders = [doomed.consumer().topic(&lasting.name), lasting.consumer().topic(&doomed.name)];
        let mut of_both = builders.map(|builder| builder.from(Start::Earliest).open().unwrap());
        way.replace_topic();
        doomed.replace_topic();
        check(done(consumer.next()), Unknown, Reason::TopicDeleted);
        check(done(producer.publish(Record::new("x"))), Unknown, Reason::TopicDeleted);
        check(transact(&mut writer, &way.name, Record::new("x")), Unknown, Reason::TopicDeleted);
        check::<()>(Err(failure(&mut group)), Unknown, Reason::TopicDeleted);
        check(done(queue.take(1)), Unknown, Reason::TopicDeleted);

        of_both.iter_mut().for_each(|stream| check(done(stream.try_next()), Unknown, Reason::TopicDeleted));
        for value in ["a", "b"] {
            lasting.publish(0, value);
            for stream in &mut of_both {
                assert_eq!(
                    values(&done(stream.try_next()).unwrap().expect("the other topic goes on")),
                    [value]
                );
            }
        }
    });
}

#[test]
fn the_stream_of_a_denied_consumer_ends_after_one_error() {
    let home = Home::new("programs");
    let mut config = config(&home);
    (config.security.clients.acls, config.security.clients.allow_if_no_acl) = (true, true);
    let engine = Engine::start(config).unwrap();
    let remote = connect(&home);
    let consumer = Way::new(&home, &engine, Some(&remote), "t", 1).consumer().open().unwrap();
    command(&format!("acl create --principal ann --operation all --topic t -b {}", home.client));
    assert_eq!(Vec::from_iter(errors(consumer).iter().map(Error::kind)), [Denied]);
}

#[test]
fn a_wait_on_a_thread_of_the_engine_has_its_reason() {
    let home = Home::new("programs");
    let engine = start(&home);
    let way = Way::new(&home, &engine, None, "t", 1);
    let producer = way.producer().linger(HOUR).open().unwrap();
    let lingering = || producer.try_enqueue(Record::new("x")).unwrap();
    let (first, mut second) = (lingering(), lingering());
    check(way.on_core(move || first.wait()), Invalid, Reason::WouldBlock);
    check(way.on_core(move || second.wait_for(PATIENCE)).unwrap(), Invalid, Reason::WouldBlock);

    // The thread of the handles' tasks calls this waker.
    let (held, third, (sender, waited)) = (way.hold_core(), lingering(), channel());
    let mut opened = way.transaction();
    on_wake(&mut opened, move || sender.send(third.wait()).unwrap());
    drop(held);
    check(waited.recv_timeout(PATIENCE).unwrap(), Invalid, Reason::WouldBlock);

    let clone = engine.clone();
    let refusal = way.on_core(move || clone.stop().map_err(Error::from)).unwrap_err();
    assert_eq!(refusal.reason(), Some(Reason::WouldBlock), "{refusal}");
}

struct Fragile;

impl Protocol for Fragile {
    async fn serve(&self, _: Session) -> Result<()> {
        panic!("planted");
    }
}

#[test]
fn a_panic_of_the_program_has_its_reason() {
    for is_in_protocol in [true, false] {
        let home = Home::new("programs");
        let engine = Engine::start(serving(&home).protocol(([127, 0, 0, 1], 0).into(), || Fragile)).unwrap();
        Way::new(&home, &engine, None, "t", 1);
        if is_in_protocol {
            // The node may reset the connection before either call returns.
            let client = TcpStream::connect(engine.addresses().protocols[0]);
            drop(client.and_then(|mut client| client.write_all(b"\0\0\0\x01x")));
        } else {
            drop(engine.resident::<Runner>().unwrap().call("t", 0, Box::new(|| panic!("planted"))));
        }
        done(engine.ended());
        check(done(engine.close()), Damaged, Reason::Panicked);
        check(engine.stop().map_err(Error::from), Damaged, Reason::Panicked);
    }
}
