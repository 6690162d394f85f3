//! The engine in a process that it does not own. Each test has a process of its own, and treats that as programs do.

mod calls;
mod endings;
mod forks;
mod settings;
mod shortages;

use std::io::Write as _;

use highwater::{Engine, Record, Start, Topic};

use crate::harness::own_process::is_alone;
use crate::node::Home;
use crate::programs::rig::{self, done};

/// Runs `test` in a process of its own. A panic on any thread aborts that, as with `panic = "abort"`.
fn in_own_process(test: impl FnOnce(&Home)) {
    if is_alone() {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            print(panic);
            std::process::abort();
        }));
        test(&Home::new("guest"));
    }
}

fn skip(why: &str) {
    // Past the test harness, which captures `eprintln!`.
    std::io::stderr().write_all(format!("SKIPPED, {why}\n").as_bytes()).unwrap();
}

/// Uses the store, a producer, a transaction and a group, with a new topic.
fn work(engine: &Engine, topic: &str) {
    done(engine.store().put(topic, "x")).unwrap();
    done(engine.create_topic(Topic::new(topic).partitions(1))).unwrap();
    done(engine.producer(topic).open().unwrap().publish(Record::new("a"))).unwrap();
    let mut transaction = done(engine.transaction(topic)).unwrap();
    transaction.publish(topic, Record::new("b")).unwrap();
    done(transaction.commit()).unwrap();
    let mut group = engine.group(topic, topic).join().unwrap();
    let records = rig::records(&mut group);
    done(group.commit(&records)).unwrap();
    done(group.leave()).unwrap();
    assert_worked(engine, topic);
}

fn assert_worked(engine: &Engine, topic: &str) {
    let mut consumer = engine.consumer(topic).from(Start::Earliest).open().unwrap();
    assert_eq!(rig::read(&mut consumer, 2), ["a", "b"]);
}

/// Returns the id and the name of each thread of this process, except the kernel's workers.
fn threads() -> Vec<(i32, String)> {
    let read = |task: std::fs::DirEntry| {
        let name = std::fs::read_to_string(task.path().join("comm")).ok()?;
        Some((task.file_name().to_str()?.parse().ok()?, name.trim().to_owned()))
    };
    let all = std::fs::read_dir("/proc/self/task").unwrap().flatten().filter_map(read);
    all.filter(|(_, name): &(i32, String)| !name.starts_with("iou-")).collect()
}
