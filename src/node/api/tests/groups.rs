//! Tests of a group's members on one node.

use std::collections::BTreeSet;

use super::*;
use crate::metadata::groups::request::{
    Caller, CommitOffsets, Committed, FetchOffsets, GroupReply, GroupRequest,
};

/// Polls `group` until it owns the given number of partitions and has read at least the given number of records.
/// Commits the records and returns their values.
fn read_until(group: &mut Group, has: &mut BTreeSet<u32>, partitions: usize, records: usize) -> Vec<String> {
    let mut seen = Vec::new();
    while has.len() != partitions || seen.len() < records {
        match group.next().wait().expect("the group goes on") {
            GroupEvent::Assigned(new) => has.extend(new),
            GroupEvent::Revoked(old) => has.retain(|partition| !old.contains(partition)),
            GroupEvent::Records(records) => {
                assert!(has.contains(&records.partition()), "{records:?} of {has:?}");
                let text = |value: &[u8]| String::from_utf8(value.to_vec()).unwrap();
                seen.extend(records.iter().filter_map(|record| record.value().map(text)));
                group.commit(&records).wait().expect("the member has this partition");
            }
            other => panic!("{other:?}"),
        }
    }
    seen
}

#[test]
fn members_share_the_partitions_and_go_on_after_the_last_commit() {
    let folder = std::env::temp_dir().join(format!("highwater-group-{}", std::process::id()));
    let engine = Engine::start(Config::new(&folder)).expect("the node starts");
    assert_eq!(engine.group("readers", "orders").join().unwrap_err().kind(), ErrorKind::Unknown);
    engine.create_topic(Topic::new("orders").partitions(4)).wait().expect("a new topic");
    let producer = engine.producer("orders").open().unwrap();
    let publish = |numbers: std::ops::Range<u32>| {
        for n in numbers {
            producer.enqueue(Record::new(&n.to_string()).partition(n % 4)).wait().unwrap();
        }
        producer.flush().wait().unwrap();
    };
    let numbers = |range: std::ops::Range<u32>| range.map(|n| n.to_string()).collect::<BTreeSet<_>>();

    publish(0..100);
    let (mut first, mut has) = (engine.group("readers", "orders").join().unwrap(), BTreeSet::new());
    let seen = read_until(&mut first, &mut has, 4, 100);
    assert_eq!((seen.len(), seen.into_iter().collect()), (100, numbers(0..100)));

    // The second member gets its share once the first one has given it up.
    let second = engine.group("readers", "orders").join().unwrap();
    let other = std::thread::Builder::new().spawn(move || {
        let (mut second, mut has) = (second, BTreeSet::new());
        let seen = read_until(&mut second, &mut has, 2, 50);
        (second, seen)
    });
    let other = other.expect("a thread");
    assert_eq!(read_until(&mut first, &mut has, 2, 0), [] as [&str; 0], "nothing is read twice");
    publish(100..200);
    let mut seen = read_until(&mut first, &mut has, 2, 50);
    let (second, more) = other.join().unwrap();
    second.leave().wait().expect("it leaves");
    seen.extend(more);
    assert_eq!((seen.len(), seen.into_iter().collect()), (100, numbers(100..200)));

    // It has left: the first one has all partitions again.
    read_until(&mut first, &mut has, 4, 0);
    publish(200..240);
    assert_eq!(
        read_until(&mut first, &mut has, 4, 40).into_iter().collect::<BTreeSet<_>>(),
        numbers(200..240)
    );
    engine.stop().expect("a clean end");
    assert_eq!(first.next().wait().unwrap_err().kind(), ErrorKind::Stopped);
    std::fs::remove_dir_all(&folder).unwrap();
}

/// Returns what the group `readers` has committed in `t/0`.
fn stored_offset(engine: &Engine) -> Committed {
    let fetch = FetchOffsets { group: "readers".into(), ..FetchOffsets::default() };
    let reply = engine.client().ask_blocking(Request::Group(GroupRequest::FetchOffsets(fetch)));
    let Some(Reply::Group(GroupReply::FetchOffsets(Ok(topics)))) = &reply else { panic!("{reply:?}") };
    topics[0].1[0].1.clone().expect("an offset")
}

#[test]
fn a_member_waits_for_the_leader_epoch_of_the_last_commit() {
    with_topic("commit-epoch", |engine| {
        engine.producer("t").open().unwrap().publish(Record::new("old")).wait().unwrap();
        let mut member = engine.group("readers", "t").join().unwrap();
        assert_eq!(read_until(&mut member, &mut BTreeSet::new(), 1, 1), ["old"]);
        member.leave().wait().unwrap();
        let stored = stored_offset(engine);
        assert!(stored.leader_epoch >= 0, "{stored:?}");

        // Another member has read on from a leader that this node has not heard of.
        let ahead = Committed { offset: 2, leader_epoch: stored.leader_epoch + 1, ..stored };
        let commit = CommitOffsets {
            caller: Caller { group: "readers".into(), generation: -1, member: String::new(), instance: None },
            topics: vec![("t".into(), vec![(0, ahead)])],
            knows_missing_groups: true,
        };
        let reply = engine.client().ask_blocking(Request::Group(GroupRequest::CommitOffsets(commit)));
        assert!(matches!(reply, Some(Reply::Group(GroupReply::CommitOffsets(Ok(()))))), "{reply:?}");
        let mut member = engine.group("readers", "t").join().unwrap();
        let early = member.next().wait_for(Duration::from_secs(2));
        assert!(early.is_none(), "{early:?}");

        // That leader never comes, as if the offset were from another cluster.
        let event = member.next().wait_for(CHANGE_TIMEOUT).expect("the wait ends");
        assert!(matches!(event, Ok(GroupEvent::Assigned(_))), "{event:?}");
        let error = member.next().wait_for(CHANGE_TIMEOUT).expect("an error").unwrap_err();
        assert_eq!(error.reason(), Some(Reason::PastEnd));
    });
}
