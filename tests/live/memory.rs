//! Runs a node under load in a container with little memory, where the kernel kills a process that exceeds the limit.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::node::{Home, wait_for};
use crate::records::{Producer, batch};
use crate::wire::{Conn, EARLIEST, NONE, REQUEST_TIMED_OUT};

const LIMIT: u64 = 200 << 20;
const CONNECTIONS: i32 = 64;
const IN_FLIGHT: usize = 4;

/// A cgroup with a memory limit, inside the cgroup of this process. It is removed when this value is dropped.
struct Cgroup(PathBuf);

impl Cgroup {
    /// Creates a cgroup with a limit of `bytes`. Returns `None` if this process is not allowed to.
    fn new(bytes: u64) -> Option<Self> {
        let own = fs::read_to_string("/proc/self/cgroup").ok()?;
        let version_1 = own.lines().find_map(|line| line.split_once(":memory:/"));
        let (parent, file) = match version_1 {
            Some((_, path)) => (Path::new("/sys/fs/cgroup/memory").join(path), "memory.limit_in_bytes"),
            None => (Path::new("/sys/fs/cgroup").join(own.trim().strip_prefix("0::/")?), "memory.max"),
        };
        let group = Self(parent.join(format!("highwater-test-{}", std::process::id())));
        fs::create_dir(&group.0).ok()?;
        fs::write(group.0.join(file), bytes.to_string()).ok()?;
        Some(group)
    }

    /// Wraps `command` so that the process enters the cgroup before the program starts.
    fn command(&self, command: &Command) -> Command {
        let mut inside = Command::new("/bin/sh");
        inside.args(["-c", "echo $$ > \"$0\" && exec \"$@\""]).arg(self.0.join("cgroup.procs"));
        inside.arg(command.get_program()).args(command.get_args());
        for (key, value) in command.get_envs() {
            match value {
                Some(value) => inside.env(key, value),
                None => inside.env_remove(key),
            };
        }
        inside.current_dir(command.get_current_dir().expect("a node has its folder"));
        inside
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        // The kernel may still count the last process for a moment after it has ended.
        wait_for("the cgroup to be empty", || fs::remove_dir(&self.0).is_ok().then_some(()));
    }
}

#[test]
fn a_node_under_load_stays_within_the_memory_of_its_container() {
    let group = Cgroup::new(LIMIT);
    let home = Home::new("memory")
        .set("cluster.topic_defaults.retention_bytes", "32MiB")
        .set("cores.shard_count", "1");
    let (home, mut node) = match &group {
        Some(group) => {
            let node = home.spawn_as(group.command(&home.command()));
            (home, node)
        }
        None => {
            println!(
                "no cgroup can be made here: the node is told its limit, and only its own memory is checked"
            );
            let home = home.set("memory_bytes", &LIMIT.to_string());
            let node = home.spawn();
            (home, node)
        }
    };
    node.wait_ready();
    Conn::open(home.client).unwrap().create_topic("large", 4, &[("segment.bytes", "16777216")]);
    // Each batch holds a megabyte of data that does not compress.
    let value: Vec<u8> = (0..1_000_000u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    let batch = batch(1_700_000_000_000, Producer::NOBODY, &[(None, Some(&value))]);
    std::thread::scope(|scope| {
        for number in 0..CONNECTIONS {
            let (batch, home) = (&batch, &home);
            scope.spawn(move || {
                let mut conn = Conn::open(home.client).unwrap();
                let partition = number % 4;
                for _ in 0..2 {
                    for _ in 0..IN_FLIGHT {
                        conn.send_produce("large", partition, -1, batch).expect("the node lives");
                    }
                    for _ in 0..IN_FLIGHT {
                        // A slow disk may not take all of the batches in time.
                        let error = conn.receive_produce().expect("the node lives").0;
                        assert!(matches!(error, NONE | REQUEST_TIMED_OUT), "{error}");
                    }
                }
                // Retention may have deleted the first records. Each connection reads from the start of the rest, and
                // gets more than a megabyte in the answer, once the disk has flushed one of them.
                let (error, start) = conn.list_offset("large", partition, EARLIEST).unwrap();
                assert_eq!(error, NONE);
                wait_for("a large answer", || {
                    let data = conn.fetch("large", partition, start, 1000).expect("the node lives");
                    let is_large = data.records.is_some_and(|records| records.len() > 1_000_000);
                    (data.error_code != NONE || is_large).then_some(())
                });
            });
        }
    });
    assert!(node.is_running(), "{}", node.log_text());
    let peak = node.memory_peak();
    println!("{} MiB at most, of {}", peak >> 20, LIMIT >> 20);
    assert!(peak <= LIMIT, "{peak} bytes in memory");
    node.terminate();
    assert!(node.wait_exit().success());
    assert!(node.log_text().contains("memory: 200 MiB may be used"), "{}", node.log_text());
}
