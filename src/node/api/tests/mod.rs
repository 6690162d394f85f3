//! Tests of whole nodes inside of the test process.

mod damage;
mod fronts;
mod groups;
mod handles;
mod limits;
mod panics;
mod transactions;

use std::time::Duration;

use super::*;
use crate::metadata::request::{MorePartitions, NewTopic};

/// Returns an address with a free port. It avoids the ephemeral port range, because other tests bind ports there.
fn free_address() -> String {
    static NEXT: std::sync::atomic::AtomicU32 = std::sync::atomic::AtomicU32::new(0);
    let next =
        || 10_000 + (std::process::id() + NEXT.fetch_add(1, std::sync::atomic::Ordering::Relaxed)) % 4000;
    let mut addresses = std::iter::repeat_with(|| format!("127.0.0.1:{}", next()));
    addresses.find(|address| std::net::TcpListener::bind(address).is_ok()).expect("it never ends")
}

fn builder(folder: &std::path::Path) -> EngineBuilder {
    let settings = [
        ("cluster.client_addr", &*free_address()),
        ("admin.addr", "none"),
        ("cores.shard_count", "2"),
        ("cores.pin", "false"),
        ("storage.journal_file_bytes", "16MiB"),
        ("cluster.topic_defaults.batch_bytes_max", "1MiB"),
    ];
    let start = EngineBuilder::new().data_dir(folder);
    settings.iter().fold(start, |builder, (key, value)| builder.set(key, value).expect("a setting"))
}

#[test]
fn an_embedded_node_serves_stops_and_comes_back_with_its_topics() {
    let folder = std::env::temp_dir().join(format!("highwater-engine-{}", std::process::id()));
    let engine = builder(&folder).start().expect("the node starts");
    let clients = engine.addresses().clients.expect("clients have an address");
    std::net::TcpStream::connect(clients).expect("clients can connect");
    let create = Request::CreateTopics {
        topics: vec![NewTopic { name: "orders".into(), partitions: Some(3), ..NewTopic::default() }],
        validate_only: false,
        timeout: std::time::Duration::from_secs(30),
    };
    let client = engine.client();
    let Some(Reply::CreateTopics(created)) = client.ask_blocking(create) else { panic!("a reply") };
    assert_eq!(created[0].as_ref().map(|topic| topic.partitions), Ok(3));
    let snapshot = client.snapshot_blocking().expect("the node runs");
    let owned = snapshot.shards.iter().filter_map(|(_, stats)| Some(stats.as_ref()?.partitions_total));
    assert_eq!(owned.sum::<u64>(), 3);
    assert!(builder(&folder).start().is_err(), "a second node on the same data is refused");
    engine.stop().expect("a clean end");
    assert!(client.snapshot_blocking().is_none(), "a node that has ended answers nothing");

    let engine = builder(&folder).start().expect("the node starts again");
    let snapshot = engine.client().snapshot_blocking().expect("the node runs");
    assert!(snapshot.ready && snapshot.image.topic("orders").is_some());
    drop(engine);
    std::fs::remove_dir_all(&folder).expect("the folder is free");
}

#[test]
fn records_go_in_and_come_out_without_a_socket() {
    let folder = std::env::temp_dir().join(format!("highwater-records-{}", std::process::id()));
    let engine = builder(&folder).start().expect("the node starts");
    engine.create_topic(Topic::new("orders").partitions(3)).wait().expect("a new topic");
    let again = engine.create_topic(Topic::new("orders")).wait().unwrap_err();
    assert_eq!(again.kind(), ErrorKind::Exists, "{again}");
    assert_eq!(engine.producer("none").open().unwrap_err().kind(), ErrorKind::Unknown);
    assert!(
        engine.advice().iter().any(|advice| advice.contains("not pinned") || advice.contains("huge pages"))
    );
    let mut events = engine.events();
    engine.create_topic(Topic::new("seen").partitions(1)).wait().expect("a new topic");
    assert_eq!(events.next().wait(), Ok(Event::TopicCreated { topic: "seen".into() }));

    let producer = engine.producer("orders").open().expect("a producer");
    let placed = producer.publish(Record::new("filled").key("o-17").header("by", "desk 4")).wait().unwrap();
    assert_eq!(placed.offset, 0);
    let deliveries: Vec<Delivery> = (0..1000)
        .map(|n| producer.enqueue(Record::new(&format!("record {n}"))).wait().expect("there is room"))
        .collect();
    producer.flush().wait().expect("all are written");
    let all: std::collections::BTreeSet<_> =
        deliveries.into_iter().map(|each| each.wait().map(|at| (at.partition, at.offset)).unwrap()).collect();
    assert_eq!(all.len(), 1000, "each has a place of its own");
    let value = [7; 100];
    for _ in 0..1000 {
        producer.try_enqueue(Record::new(&value)).expect("there is room");
    }
    producer.flush().wait().expect("all are written");
    let wrong = producer.publish(Record::new("x").partition(3)).wait().unwrap_err();
    assert_eq!((wrong.kind(), wrong.outcome()), (ErrorKind::Unknown, Outcome::NotWritten));
    assert_eq!(producer.flush().wait(), Err(wrong), "a flush tells of refused records");

    let mut consumer = engine.consumer("orders").from(Start::Earliest).open().expect("a consumer");
    let mut seen = 0;
    while seen < 2001 {
        for record in &consumer.next().wait().expect("records") {
            if record.key() == Some(b"o-17") {
                assert_eq!(record.value_bytes().as_deref(), Some(&b"filled"[..]));
                assert_eq!(record.headers().next(), Some((&b"by"[..], Some(&b"desk 4"[..]))));
                assert_eq!((record.partition(), record.offset()), (placed.partition, placed.offset));
            }
            seen += 1;
        }
    }
    assert!(consumer.next().wait_for(std::time::Duration::from_millis(50)).is_none(), "there are no more");
    let at = producer.publish(Record::new("new")).wait().unwrap();
    let read = consumer.next().wait().expect("the new record");
    let new = read.iter().next().expect("there is one");
    assert_eq!((new.partition(), new.offset(), new.value()), (at.partition, at.offset, Some(&b"new"[..])));
    consumer.seek(at.partition, Start::Offset(at.offset)).unwrap();
    assert_eq!(consumer.next().wait().unwrap().next_offset(), at.offset + 1);

    let more = MorePartitions { topic: "orders".into(), total: 4, assignment: Vec::new() };
    let more =
        Request::CreatePartitions { topics: vec![more], validate_only: false, timeout: CHANGE_TIMEOUT };
    let added = engine.client().ask_blocking(more);
    assert!(matches!(&added, Some(Reply::CreatePartitions(results)) if results[0].is_ok()), "{added:?}");
    while engine.env.partitions("orders") < 4 {
        std::thread::yield_now();
    }
    let at = producer.publish(Record::new("there").partition(3)).wait().expect("the partition is new");
    assert_eq!((at.partition, at.offset), (3, 0));
    assert_eq!(consumer.next().wait().unwrap().partition(), 3);

    engine.stop().expect("a clean end");
    assert_eq!(producer.publish(Record::new("late")).wait().unwrap_err().kind(), ErrorKind::Stopped);
    assert_eq!(consumer.next().wait().unwrap_err().kind(), ErrorKind::Stopped);
    std::fs::remove_dir_all(&folder).expect("the folder is free");
}

#[test]
fn the_store_comes_back_from_snapshot_and_log() {
    let folder = std::env::temp_dir().join(format!("highwater-key-values-{}", std::process::id()));
    let start = || builder(&folder).set("cluster.raft.snapshot_threshold", "100").unwrap().start().unwrap();
    let engine = start();
    let store = engine.store();
    assert_eq!(store.get("user/a").wait(), Ok(None));
    for key in ["user/c", "user/b", "user/a", "zone"] {
        store.put(key, "old").wait().unwrap();
        assert_eq!(store.cached(key), Some("old".into()), "a node sees its own writes");
    }
    while !folder.join("raft/snapshot").exists() {
        store.put("filler", "").wait().unwrap();
    }
    store.delete("user/c").wait().unwrap();
    let swap = || store.compare_and_set("user/b", Some(b"old"), Some(b"new")).wait();
    assert_eq!([swap(), swap()], [Ok(true), Ok(false)]);
    let (key, value) = ([0; 1025], vec![0; 16 * 1024 + 1]);
    store.put(&key[1..], &value[1..]).wait().expect("both are at their limits");
    assert_eq!(store.compare_and_set(&key[1..], Some(&value[1..]), Some(&value[1..])).wait(), Ok(true));
    for refused in [store.put(key, ""), store.put("k", value)].map(|put| put.wait().unwrap_err()) {
        assert_eq!((refused.kind(), refused.outcome()), (ErrorKind::Invalid, Outcome::NotWritten));
    }
    engine.stop().expect("a clean end");
    assert_eq!(store.get("zone").wait().unwrap_err().kind(), ErrorKind::Stopped);

    let engine = start();
    let users = engine.store().list("user/").wait();
    assert_eq!(users, Ok(vec![("user/a".into(), "old".into()), ("user/b".into(), "new".into())]));
    drop(engine);
    std::fs::remove_dir_all(&folder).expect("the folder is free");
}

#[test]
fn an_engine_works_inside_of_an_async_runtime() {
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    runtime.block_on(async {
        let folder = std::env::temp_dir().join(format!("highwater-async-{}", std::process::id()));
        let engine = builder(&folder).start().expect("the node starts");
        engine.create_topic(Topic::new("t").partitions(1)).await.expect("a new topic");
        let producer = engine.producer("t").open().expect("a producer");
        let mut consumer = engine.consumer("t").from(Start::Earliest).open().expect("a consumer");
        assert_eq!(producer.publish(Record::new("a")).await.unwrap().offset, 0);
        assert_eq!(consumer.next().await.unwrap().iter().count(), 1);
        engine.stop().expect("a clean end");
        std::fs::remove_dir_all(&folder).expect("the folder is free");
    });
}

#[test]
fn partitions_that_other_nodes_lead_are_written_and_read_too() {
    let folder = std::env::temp_dir().join(format!("highwater-three-{}", std::process::id()));
    let peers: Vec<String> = (0..3).map(|_| free_address()).collect();
    let node = |id: usize| {
        let settings = [
            ("cluster.mode", "cluster".to_owned()),
            ("cluster.node_id", (id + 1).to_string()),
            ("cluster.cluster_addr", peers[id].clone()),
            ("cluster.seeds", format!("[{}]", peers.join(","))),
            ("security.cluster_secret", "a secret of the unit tests".into()),
            ("cores.shard_count", "1".into()),
            // A node that other tests starve for a second is not fenced.
            ("cluster.raft.election_timeout_ms", "2000".into()),
        ];
        let builder = builder(&folder.join(id.to_string()));
        let builder = settings.iter().fold(builder, |mut builder, (key, value)| {
            builder.settings.push(setting(key, value.clone()));
            builder
        });
        Engine::launch(&builder.load().expect("valid settings")).expect("the node starts")
    };
    let mut nodes: Vec<Engine> = (0..3).map(node).collect();
    assert!(nodes.iter().all(|node| block_on(node.ready())), "all serve");
    nodes[0].create_topic(Topic::new("spread").partitions(6).replicas(3)).wait().expect("a new topic");
    block_on(nodes[1].env.topic_is_ready("spread")).expect("the other node hears of it");
    let image = nodes[0].env.image();
    let leaders = image.topic("spread").expect("it was created").partitions.iter().map(|p| p.leader);
    assert!(leaders.collect::<std::collections::BTreeSet<_>>().len() > 1, "several nodes lead");

    transactions::consumers_skip_aborted_records(&nodes);
    limits::latest_misses_nothing_after_open(&nodes);
    handles::consumers_choose_pause_and_meet_trimmed_logs(&nodes);
    handles::transactions_move_records_and_offsets_together(&nodes);
    handles::changes_of_the_store_are_told(&nodes);

    let producer = nodes[0].producer("spread").open().expect("a producer");
    for partition in 0..6 {
        for n in 0..20 {
            let record = Record::new(b"x").partition(partition);
            assert_eq!(producer.publish(record).wait().expect("it is written").offset, n);
        }
    }
    let mut consumer = nodes[1].consumer("spread").from(Start::Earliest).open().expect("a consumer");
    let (mut next, mut seen) = ([0; 6], 0);
    while seen < 120 {
        for record in &consumer.next().wait().expect("records") {
            let next = &mut next[record.partition() as usize];
            assert_eq!(record.offset(), *next, "each once and in order");
            (*next, seen) = (*next + 1, seen + 1);
        }
    }

    // Of the nodes that claim a key at the same time exactly one wins, and all nodes then read its value.
    for key in 0..5 {
        let claim = |id: u8| nodes[usize::from(id)].store().compare_and_set([key], None, Some(&[id]));
        let won = [0, 1, 2].map(claim).map(|claim| claim.wait().unwrap());
        let winners: Vec<u8> = (0..3).filter(|id| won[usize::from(*id)]).collect();
        for node in &nodes {
            assert_eq!(node.store().get([key]).wait().unwrap().as_deref(), Some(&winners[..]));
        }
    }

    // A seek replaces the read that is under way, whatever its offset was.
    for start in [u64::MAX, 19, 3] {
        (0..6).for_each(|partition| consumer.seek(partition, Start::Offset(start)).unwrap());
    }
    let mut first = std::collections::BTreeMap::new();
    while first.len() < 6 {
        let records = consumer.next().wait().expect("records");
        first.entry(records.partition()).or_insert(records.iter().next().map(|record| record.offset()));
    }
    assert!(first.values().all(|offset| *offset == Some(3)), "{first:?}");

    // Members of a group find its coordinator, and go on when a node ends with its member.
    let join = |node: &Engine| node.group("readers", "spread").join().expect("a member");
    let mut members: Vec<Group> = nodes.iter().map(join).collect();
    let read = |members: &mut [Group], want: usize| {
        let mut seen = 0;
        while seen < want {
            for member in &mut *members {
                let Some(event) = member.next().wait_for(Duration::from_millis(5)) else { continue };
                if let GroupEvent::Records(records) = event.expect("the group goes on") {
                    member.commit(&records).wait().expect("it has the partition");
                    seen += records.iter().count();
                }
            }
        }
        seen
    };
    assert_eq!(read(&mut members, 120), 120, "each once");
    drop((members.remove(0), nodes.remove(0)));
    let producer = nodes[0].producer("spread").open().expect("a producer");
    for partition in 0..6 {
        producer.publish(Record::new(b"x").partition(partition)).wait().expect("it is written");
    }
    assert_eq!(read(&mut members, 6), 6);
    // The member of the last node would look for a coordinator until the stop's time is over.
    members.into_iter().for_each(|member| _ = member.leave().wait());
    drop(nodes);
    std::fs::remove_dir_all(&folder).expect("the folder is free");
}

#[test]
fn threads_that_share_a_small_buffer_all_get_their_turn() {
    let folder = std::env::temp_dir().join(format!("highwater-threads-{}", std::process::id()));
    let engine = builder(&folder).start().expect("the node starts");
    let topic = Topic::new("t").partitions(3).setting("highwater.durability", "replicated");
    engine.create_topic(topic).wait().expect("a new topic");
    let producer = engine.producer("t").buffer_bytes(2000).open().expect("a producer");
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                for _ in 0..2000 {
                    producer.enqueue(Record::new(&[1; 100])).wait().expect("there will be room");
                }
            });
        }
    });
    // An answer may come while another thread only looks at the buffer.
    let is_done = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(std::sync::atomic::Ordering::Relaxed) {
                drop(producer.flush());
            }
        });
        let publish = |_| producer.publish(Record::new(b"x")).wait_for(Duration::from_secs(60));
        let answered = (0..20_000).map(publish).all(|placed| placed.is_some_and(|placed| placed.is_ok()));
        is_done.store(true, std::sync::atomic::Ordering::Relaxed);
        assert!(answered, "each record is acknowledged");
    });
    // What was enqueued is delivered without the producer, too.
    drop(producer);
    let mut consumer = engine.consumer("t").from(Start::Earliest).open().expect("a consumer");
    let mut seen = 0;
    while seen < 36_000 {
        seen += consumer.next().wait().expect("records").iter().count();
    }
    engine.stop().expect("a clean end");
    std::fs::remove_dir_all(&folder).expect("the folder is free");
}

/// Runs `test` against a node with the single-partition topic "t".
fn with_topic(name: &str, test: impl FnOnce(&Engine)) {
    let folder = std::env::temp_dir().join(format!("highwater-{name}-{}", std::process::id()));
    let engine = builder(&folder).start().expect("the node starts");
    engine.create_topic(Topic::new("t").partitions(1)).wait().expect("a new topic");
    test(&engine);
    engine.shutdown().wait().expect("a clean end");
    std::fs::remove_dir_all(&folder).expect("the folder is free");
}

#[test]
fn a_consumer_begins_where_the_log_ended_when_it_was_opened() {
    with_topic("latest", |engine| {
        let producer = engine.producer("t").open().unwrap();
        let now_ms = highwater_shards::reactor::clock::wall_ms();
        producer.publish(Record::new("old").timestamp_ms(now_ms - 1)).wait().unwrap();
        let consumers = [Start::Latest, Start::TimestampMs(now_ms)]
            .map(|at| engine.consumer("t").from(at).open().unwrap());
        producer.publish(Record::new("new").timestamp_ms(now_ms)).wait().unwrap();
        for mut consumer in consumers {
            let records = consumer.next().wait_for(CHANGE_TIMEOUT).expect("the new record").unwrap();
            assert_eq!(records.iter().map(|record| record.offset()).collect::<Vec<_>>(), [1]);
        }
    });
}

#[test]
fn a_record_has_the_millisecond_of_its_call() {
    use highwater_shards::reactor::clock::wall_ms;
    with_topic("stamps", |engine| {
        let producer = engine.producer("t").open().unwrap();
        let call = |_| {
            let before = wall_ms();
            producer.enqueue(Record::new("x")).wait().unwrap();
            before..=wall_ms()
        };
        let mut calls = (0..5000).map(call).collect::<std::collections::VecDeque<_>>();
        let mut consumer = engine.consumer("t").from(Start::Earliest).open().unwrap();
        while !calls.is_empty() {
            for record in &consumer.next().wait().unwrap() {
                let (call, stamp) = (calls.pop_front().unwrap(), record.timestamp_ms());
                assert!(call.contains(&stamp), "{stamp} is not within {call:?}");
            }
        }
    });
}

#[test]
fn a_seek_before_the_first_read_reads_once() {
    with_topic("seek", |engine| {
        engine.producer("t").open().unwrap().publish(Record::new("only")).wait().unwrap();
        let mut consumer = engine.consumer("t").open().unwrap();
        consumer.seek(0, Start::Offset(0)).unwrap();
        assert_eq!(consumer.next().wait().unwrap().iter().count(), 1);
        assert!(consumer.next().wait_for(Duration::from_millis(100)).is_none());
    });
}

#[test]
fn handles_of_a_deleted_topic_say_so_even_if_its_name_is_used_again() {
    with_topic("deleted", |engine| {
        let (producer, mut consumer) =
            (engine.producer("t").open().unwrap(), engine.consumer("t").open().unwrap());
        let topics = vec![crate::metadata::request::TopicRef::Name("t".into())];
        engine.client().ask_blocking(Request::DeleteTopics { topics, timeout: CHANGE_TIMEOUT }).unwrap();
        assert_eq!(consumer.next().wait_for(CHANGE_TIMEOUT).unwrap().unwrap_err(), Error::deleted("t"));
        engine.create_topic(Topic::new("t")).wait().expect("a new topic");
        assert_eq!(producer.publish(Record::new("x")).wait().unwrap_err().kind(), ErrorKind::Unknown);
    });
}

#[test]
fn a_topic_is_created_although_nobody_waits_for_it() {
    with_topic("unawaited", |engine| {
        drop(engine.create_topic(Topic::new("u")));
        assert_eq!(engine.create_topic(Topic::new("u")).wait().unwrap_err().kind(), ErrorKind::Exists);
        assert!(engine.metrics().wait().unwrap().contains("\nhighwater_partitions_without_leader 0"));
    });
}

#[cfg(feature = "glommio")]
#[test]
fn a_node_whose_hosted_shard_is_dropped_ends_with_words_and_can_start_again() {
    use std::io::Write as _;

    use highwater_shards::reactor::glommio::{Relay, runtime};

    if let Err(why) = highwater_shards::reactor::uring::check_host() {
        return writeln!(std::io::stderr(), "left out, a shard on glommio: {why}").unwrap();
    }

    let folder = std::env::temp_dir().join(format!("highwater-hosted-{}", std::process::id()));
    let config = builder(&folder).load().unwrap().config;
    let refused = Engine::start(config.clone().hosted(drop)).unwrap_err();
    assert!(refused.message.contains("shard 0 was dropped before it ran"), "{refused}");

    let ((shards, hosted), (cancel, cancelled)) =
        (std::sync::mpsc::channel(), tokio::sync::oneshot::channel());
    let executor = runtime::LocalExecutorBuilder::default().spawn(async move || {
        let run = |_| {
            runtime::spawn_local(highwater_shards::reactor::glommio::HostedShard::run(hosted.recv().unwrap()))
        };
        let [first, second] = [0, 1].map(run);
        Relay::new().unwrap().wait(cancelled).await.unwrap();
        first.cancel().await;
        second.await;
    });
    let engine = Engine::start(config.clone().hosted(move |shard| shards.send(shard).unwrap())).unwrap();
    engine.create_topic(Topic::new("t").partitions(2)).wait().expect("two shards share one executor");
    engine.producer("t").open().unwrap().publish(Record::new("kept")).wait().unwrap();
    cancel.send(()).unwrap();
    block_on(engine.ended());
    let ended = engine.stop().unwrap_err().to_string();
    assert!(ended.contains("cancelled the shard's task"), "{ended}");
    executor.unwrap().join().expect("the other shard stops with its node");

    let engine = Engine::start(config).expect("ports and files are free");
    let mut consumer = engine.consumer("t").from(Start::Earliest).open().unwrap();
    assert_eq!(consumer.next().wait().unwrap().iter().next().unwrap().value(), Some(&b"kept"[..]));
    drop(engine);
    std::fs::remove_dir_all(&folder).expect("the folder is free");
}

#[test]
fn batches_need_memory_and_records_need_none() {
    with_topic("allocations", |engine| {
        let producer = engine.producer("t").linger(Duration::from_secs(3600)).open().unwrap();
        // The first record starts the thread of the timers.
        drop(producer.try_enqueue(Record::new("first")));
        let allocated = allocation_counter::measure(|| {
            for _ in 0..5000 {
                producer.try_enqueue(Record::new(&[7; 100]).key("key")).expect("there is room");
            }
        });
        assert!(allocated.count_total < 25, "{allocated:?}");
        producer.flush().wait().expect("all are written");
    });
}

#[test]
fn a_record_in_flight_alone_needs_no_memory() {
    const RECORDS: u64 = 620;
    with_topic("one-in-flight", |engine| {
        let in_memory = Topic::new("m").partitions(1).setting("highwater.durability", "replicated");
        engine.create_topic(in_memory).wait().unwrap();
        let (producer, record) = (engine.producer("m").open().unwrap(), Record::new(&[7; 100]).key("key"));
        let publish = || {
            for _ in 0..RECORDS / 2 {
                producer.publish(record.clone()).wait().unwrap();
                producer.enqueue(record.clone()).wait().unwrap().wait().unwrap();
            }
        };
        publish();
        let allocated = allocation_counter::measure(publish);
        // Some are left for what happens once, such as a further ticket.
        assert!(allocated.count_total <= 15, "{allocated:?}");
    });
}

#[test]
fn records_linger_until_the_time_is_over_a_flush_a_full_buffer_or_the_end_of_the_producer() {
    with_topic("linger", |engine| {
        let open =
            |time| engine.producer("t").idempotent(false).buffer_bytes(1000).linger(time).open().unwrap();
        let offset = |mut placed: Pending<Placed>| {
            placed.wait_for(CHANGE_TIMEOUT).expect("it is sent").unwrap().offset
        };
        let (patient, brief) = (open(Duration::MAX), open(Duration::from_millis(5)));
        let held = patient.publish(Record::new("first"));
        assert_eq!(offset(brief.publish(Record::new("overtakes"))), 0);
        assert_eq!(offset(brief.publish(Record::new("overtakes too"))), 1);
        drop(patient.flush());
        assert_eq!(offset(held), 2);
        let held = patient.publish(Record::new(&[0; 600]));
        let last = patient.enqueue(Record::new(&[0; 600]));
        assert_eq!(offset(held), 3);
        let last = last.wait().unwrap();
        drop(patient);
        assert_eq!(offset(Pending::new(last)), 4);
    });
}
