//! A process that may start no further thread.

use highwater::{Config, Engine, Record, Remote, Topic};
use rustix::process::{Resource, Rlimit, Uid, geteuid, getrlimit, setrlimit};
use rustix::thread::{CapabilitySet, capabilities, set_capabilities, set_thread_res_uid};

use super::{in_own_process, skip, threads, work};
use crate::node::{Home, http_get, wait_for};
use crate::programs::rig::{self, Counter, done};

/// Makes the limit hold for this thread and those that it starts. Returns whether no other thread counts against it.
fn become_limited() -> bool {
    if !geteuid().is_root() {
        return false;
    }
    let user = Uid::from_raw((1 << 30) + std::process::id());
    let mut sets = capabilities(None).unwrap();
    sets.effective -= CapabilitySet::SYS_RESOURCE | CapabilitySet::SYS_ADMIN;
    // A container may have few users.
    set_thread_res_uid(user, Uid::ROOT, Uid::ROOT).is_ok() && set_capabilities(None, sets).is_ok()
}

/// Returns `false` if no limit can hold here.
fn can_be_limited() -> bool {
    let can = become_limited() || !geteuid().is_root();
    if !can {
        skip("the limit on threads does not hold for root");
    }
    can
}

fn limit_threads(most: Option<u64>) {
    let maximum = getrlimit(Resource::Nproc).maximum;
    setrlimit(Resource::Nproc, Rlimit { current: most.or(maximum), maximum }).unwrap();
}

/// Returns the settings of a node with all its kinds of threads.
fn config(home: &Home) -> Config {
    let mut config = rig::config(home);
    config.admin.addr = Some(home.admin);
    config.storage.remote.url = Some(format!("file://{}", home.root.join("bucket").display()));
    config.mirror.sources_dir = Some(home.root.clone());
    config
}

fn start(home: &Home) -> Result<Engine, String> {
    let serving = config(home).service(Topic::new("counter").partitions(1), Counter::default);
    Engine::start(serving).map_err(|error| error.to_string())
}

#[test]
fn a_node_that_has_started_needs_no_further_thread() {
    in_own_process(|home| {
        if !can_be_limited() {
            return;
        }
        let engine = start(home).unwrap();
        limit_threads(Some(1));
        work(&engine, "t");
        assert_eq!(done(engine.service::<Counter>("counter").unwrap().call(0_u64, &1)).unwrap(), 1);
        done(engine.create_topic(Topic::new("tiered").setting("remote.storage.enable", "true"))).unwrap();
        done(engine.producer("tiered").open().unwrap().publish(Record::new("x"))).unwrap();
        assert_eq!(http_get(home.admin, "/metrics").unwrap().0, 200);
        let refusal = Remote::connect(&home.client.to_string()).unwrap_err();
        assert!(refusal.to_string().contains("thread"), "{refusal}");

        limit_threads(None);
        let remote = rig::connect(home);
        limit_threads(Some(1));
        done(remote.producer("t").open().unwrap().publish(Record::new("c"))).unwrap();
        done(remote.close()).unwrap();
        done(engine.close()).unwrap();
    });
}

#[test]
fn a_start_with_too_few_threads_says_so_and_leaves_nothing_behind() {
    in_own_process(|home| {
        if !become_limited() {
            return skip("an exact limit on threads needs root");
        }
        let own = threads();
        let engine = (1..).find_map(|most| {
            limit_threads(Some(most));
            let refusal = match start(home) {
                Ok(engine) => return Some(engine),
                Err(refusal) => refusal,
            };
            assert!(refusal.contains("ulimit -u") && most < 100, "with {most} threads: {refusal}");
            wait_for("the threads to end", || (threads() == own).then_some(()));
            None
        });
        work(&engine.unwrap(), "t");
    });
}
