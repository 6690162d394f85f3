//! The working directory, scheduling policies, signals and the limit on open files.

use std::task::{Context, Waker};
use std::time::Instant;

use highwater::{Engine, Record, Remote, Start, Topic};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::thread::{CpuSet, gettid, sched_getcpu, sched_setaffinity};

use super::{assert_worked, calls, in_own_process, skip, threads, work};
use crate::programs::rig::{self, PATIENCE, done};

#[test]
fn a_change_of_the_working_directory_moves_no_file() {
    in_own_process(|home| {
        let elsewhere = home.root.join("elsewhere");
        std::fs::create_dir(&elsewhere).unwrap();
        std::env::set_current_dir(&home.root).unwrap();
        let mut config = rig::config(home);
        config.storage.data_dir = "./data".into();
        config.cluster.raft.snapshot_threshold = 100;
        let engine = Engine::start(config).unwrap();

        std::env::set_current_dir(&elsewhere).unwrap();
        work(&engine, "t");
        for number in 0..150_u32 {
            done(engine.store().put("key", number.to_le_bytes())).unwrap();
        }
        engine.stop().unwrap();
        assert_eq!(std::fs::read_dir(&elsewhere).unwrap().count(), 0);
        assert_worked(&rig::start(home), "t");
    });
}

/// Spins until `look` returns something.
fn poll<T>(mut look: impl FnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(began.elapsed() < PATIENCE);
    }
}

fn poll_future<F: IntoFuture>(future: F) -> F::Output {
    let mut future = std::pin::pin!(future.into_future());
    poll(|| match future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        std::task::Poll::Ready(outcome) => Some(outcome),
        std::task::Poll::Pending => None,
    })
}

#[test]
fn no_thread_inherits_the_policy_of_a_real_time_thread_that_polls() {
    in_own_process(|home| {
        if std::thread::available_parallelism().unwrap().get() < 2 {
            return skip("a real-time thread needs a core of its own");
        }
        let poller = || {
            let mut own = CpuSet::new();
            own.set(sched_getcpu());
            sched_setaffinity(None, &own).unwrap();
            if !calls::become_real_time() {
                return skip("a real-time thread needs root");
            }
            let assert_none_has_inherited = || {
                let real_time = threads().into_iter().filter(|(id, _)| calls::is_real_time(*id));
                assert_eq!(Vec::from_iter(real_time.map(|(id, _)| id)), [gettid().as_raw_pid()]);
            };
            let engine = rig::start_with_counter(home);
            done(engine.create_topic(Topic::new("t").partitions(1))).unwrap();
            let remote = poll_future(Remote::builder(&home.client.to_string()).connect_async()).unwrap();
            let producer = engine.producer("t").open().unwrap();
            let mut consumer = engine.consumer("t").from(Start::Earliest).open().unwrap();
            let delivery = producer.try_enqueue(Record::new("x")).unwrap();
            assert_none_has_inherited();
            poll(|| delivery.try_recv()).unwrap();
            poll(|| consumer.try_recv()).unwrap();
            poll_future(remote.close()).unwrap();
            let closed = engine.close();
            assert_none_has_inherited();
            poll_future(closed).unwrap();
        };
        std::thread::scope(|scope| scope.spawn(poller).join().unwrap());
    });
}

#[test]
fn the_threads_of_the_engine_leave_signals_to_those_of_the_program() {
    in_own_process(|home| {
        let own = threads();
        let engine = rig::start_with_counter(home);
        let _remote = rig::connect(home);
        work(&engine, "t");
        for (id, name) in threads().into_iter().filter(|thread| !own.contains(thread)) {
            let Ok(status) = std::fs::read_to_string(format!("/proc/self/task/{id}/status")) else {
                continue;
            };
            let mask = status.lines().find_map(|line| line.strip_prefix("SigBlk:\t")).unwrap();
            let is_blocked = |signal: i32| u64::from_str_radix(mask, 16).unwrap() >> (signal - 1) & 1 == 1;
            assert!([libc::SIGTERM, libc::SIGINT, libc::SIGPIPE].into_iter().all(is_blocked), "{name}");
        }
    });
}

#[test]
fn the_limit_on_open_files_is_raised_unless_the_program_declines() {
    in_own_process(|home| {
        let maximum = getrlimit(Resource::Nofile).maximum;
        setrlimit(Resource::Nofile, Rlimit { current: Some(500), maximum }).unwrap();
        let mut config = rig::config(home);
        config.raise_file_limit = false;
        work(&Engine::start(config).unwrap(), "t");
        assert_eq!(getrlimit(Resource::Nofile).current, Some(500));
        let _engine = rig::start(home);
        assert_eq!(getrlimit(Resource::Nofile).current, maximum);
    });
}
