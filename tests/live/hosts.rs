//! Tests a node on hosts that differ from the one that runs the tests: kernels with an old version number, and kernels
//! and file systems that refuse optional features.

use std::fs;
use std::io::Write as _;
use std::process::Command;

use highwater_shards::reactor::uring::check_host;
use highwater_shards::refusals::VARIABLE;

use crate::node::{Home, Node, http_get, wait_for, without_own_settings};
use crate::records::{Producer, batch};
use crate::wire::{Conn, NONE, produce_request};

/// Checkpoints of at least this size are written with `RWF_DONTCACHE`.
const LARGE_BYTES: u64 = 256 * 1024;

fn spawn_without(home: &Home, features: &str) -> Node {
    let mut command = home.command();
    command.env(VARIABLE, features);
    home.spawn_as(command)
}

/// A node that runs without some features, and the number of records in its topic `t`.
struct Trial {
    node: Node,
    home: Home,
    features: &'static str,
    end: i64,
}

impl Trial {
    fn start(features: &'static str) -> Self {
        let home = Home::new("refusals")
            .set("cores.runtime", "uring")
            .set("cores.io", "auto")
            .set("profile", "dev")
            .two_shards()
            .set("storage.journal_file_bytes", "2MiB")
            .set("cluster.topic_defaults.batch_bytes_max", "1MiB")
            .set("storage.checkpoint_bytes", "4MiB");
        let mut node = spawn_without(&home, features);
        node.wait_ready();
        Conn::open(home.client).unwrap().create_topic("t", 2, &[]);
        Self { node, home, features, end: 0 }
    }

    /// Fills several journal files of the first shard. Some of the connections arrive at the other shard.
    fn produce(&mut self) {
        for offset in self.end..self.end + 40 {
            let bytes = batch(-1, Producer::NOBODY, &[(None, Some(&value(offset)))]);
            assert_eq!(
                Conn::open(self.home.client).unwrap().produce("t", 0, &bytes).unwrap(),
                (NONE, offset)
            );
        }
        self.end += 40;
    }

    fn kill_and_read_back(self) -> Self {
        self.node.kill();
        let mut node = spawn_without(&self.home, self.features);
        node.wait_ready();
        let read = Conn::open(self.home.client).unwrap().read_all("t", 0, 0);
        assert!(read.into_iter().map(|record| record.value.unwrap()).eq((0..self.end).map(value)));
        Self { node, ..self }
    }
}

fn value(offset: i64) -> Vec<u8> {
    offset.to_be_bytes().repeat(25_000)
}

/// Lets many producers write once to 20 partitions of the first shard. Each pair takes 24 bytes of its checkpoint.
fn crowd(home: &Home) {
    let mut conn = Conn::open(home.client).unwrap();
    conn.create_topic("crowd", 40, &[]);
    for number in 0..600 {
        let producer = Producer { id: (1 << 62) + number, epoch: 30_000, sequence: 1 << 30 };
        let mut request = produce_request("crowd", 0, -1, &batch(-1, producer, &[(None, Some(b"once"))]));
        let partitions = &mut request.topic_data[0].partition_data;
        *partitions = (0..20).map(|n| partitions[0].clone().with_index(2 * n)).collect();
        let answer = conn.call(7, &request).unwrap();
        assert!(answer.responses[0].partition_responses.iter().all(|p| p.error_code == NONE), "{answer:?}");
    }
}

#[test]
fn records_and_a_large_checkpoint_survive_where_flags_are_refused() {
    let mut trial = Trial::start("dontcache,direct-io,fallocate,inline-writes,buffer-ring,ring-wakes");
    assert!(trial.node.log_text().contains("the file system has no direct I/O"));
    assert!(trial.home.data.join("reserve").exists(), "space is set aside for a start on a full disk");
    crowd(&trial.home);
    trial.produce();
    let checkpoint = trial.home.data.join("journal-0/checkpoint");
    wait_for("a large checkpoint", || fs::metadata(&checkpoint).ok().filter(|file| file.len() > LARGE_BYTES));
    trial.kill_and_read_back();
}

#[test]
fn records_survive_on_the_oldest_ring_and_without_hard_links() {
    let mut trial = Trial::start("dontcache,new-ring,hard-links");
    while !trial.node.log_text().contains("bulk is written twice") {
        assert!(trial.end < 2000, "no hard link is attempted");
        trial.produce();
    }
    trial.produce();
    trial.kill_and_read_back();
}

#[test]
fn an_unknown_feature_is_named() {
    let home = Home::new("no-feature").set("profile", "dev");
    let mut node = spawn_without(&home, "direct-io,links");
    assert!(!node.wait_exit().success());
    let log = node.log_text();
    assert!(log.contains("unknown feature \"links\"") && log.contains("hard-links"), "{log}");
}

#[test]
fn a_kernel_is_judged_by_what_it_can_do_and_not_by_its_number() {
    if lacks_io_uring("a backported io_uring") {
        return;
    }
    let home =
        Home::new("number").set("cores.io", "uring").set("profile", "dev").set("cores.runtime", "uring");
    // For this process the kernel calls itself 2.6.
    assert!(home.start_through(&["setarch", "--uname-2.6"]).stop().success());
}

/// Whether this host denies io_uring. If so, says past the test harness's capture that `what` is left out.
fn lacks_io_uring(what: &str) -> bool {
    check_host()
        .inspect_err(|why| writeln!(std::io::stderr().lock(), "left out, {what}: {why}").unwrap())
        .is_err()
}

#[test]
fn a_data_directory_goes_from_io_uring_to_epoll_and_back() {
    if lacks_io_uring("a change of back end") {
        return;
    }
    let mut trial = Trial::start("");
    for (features, backend) in [("io-uring", "epoll"), ("", "uring")] {
        trial.produce();
        trial = Trial { features, ..trial }.kill_and_read_back();
        let metrics = http_get(trial.home.admin, "/metrics").unwrap().1;
        assert!(metrics.contains(&format!("highwater_io_backend{{backend=\"{backend}\"}} 1")), "{metrics}");
    }
}

#[test]
fn a_fallback_is_told_once_and_a_choice_of_epoll_is_not() {
    for (io, told) in [("auto", 1), ("epoll", 0)] {
        let home = Home::new("fallback")
            .set("profile", "dev")
            .two_shards()
            .set("cores.runtime", "uring")
            .set("cores.io", io);
        let mut node = spawn_without(&home, "io-uring");
        node.wait_ready();
        let get = |path| http_get(home.admin, path).unwrap().1;
        assert!(get("/metrics").contains(&format!("\nhighwater_io_fallback {told}")));
        wait_for("the page", || {
            (get("/api/overview").matches("runs without io_uring").count() == told).then_some(())
        });
        node.terminate();
        assert!(node.wait_exit().success());
        assert_eq!(node.log_text().matches("falling back to epoll: io_uring is denied").count(), told);
    }
}

#[test]
fn what_needs_io_uring_says_so() {
    for (runtime, io, words) in [
        ("uring", "uring", "io_uring is denied on this host (Operation not permitted"),
        ("glommio", "auto", "glommio needs io_uring, but io_uring is denied"),
        ("glommio", "epoll", "glommio needs io_uring, but `cores.io` is `epoll`"),
    ] {
        if runtime == "glommio" && cfg!(not(feature = "glommio")) {
            continue;
        }
        let home = Home::new("denied").set("cores.runtime", runtime).set("cores.io", io);
        let mut node = spawn_without(&home, "io-uring");
        assert_eq!(node.wait_exit().code(), Some(3));
        assert!(node.log_text().contains(words), "{}", node.log_text());
    }
}

fn output_without_io_uring(arguments: &[&str]) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_highwater"));
    without_own_settings(&mut command);
    let output = command.args(arguments).env(VARIABLE, "io-uring").output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn the_checks_of_host_and_configuration_foresee_a_fallback() {
    let text = output_without_io_uring(&["tune", "check"]);
    assert!(text.contains("a node falls back to epoll: io_uring is denied"), "{text}");
    assert!(output_without_io_uring(&["config", "check"]).contains("# I/O back end: epoll."));
}

#[test]
fn the_version_names_its_commit_and_feature_level_and_is_in_the_changelog() {
    let (text, number) = (output_without_io_uring(&["--version"]), env!("CARGO_PKG_VERSION"));
    let level = highwater::metadata::image::FeatureLevel::HIGHEST.0;
    assert_eq!(
        text,
        format!("highwater {number} (commit {}, feature level {level})\n", highwater::cli::COMMIT)
    );
    assert!(include_str!("../../CHANGELOG.md").contains(&format!("## {number}\n")));
}
