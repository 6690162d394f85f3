//! Runs the commands of `highwater-bench` briefly. No figure is judged.

#![expect(clippy::unwrap_used, reason = "a test: a failed call is a failed test")]

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;

use highwater::{Config, Engine};
use serde_json::Value;

const SMALL: &str = "storage.journal_file_bytes=8MiB";

fn new_folder(name: &str) -> PathBuf {
    let folder =
        Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("embedded-{name}-{}", std::process::id()));
    fs::create_dir_all(&folder).unwrap();
    folder
}

/// Returns the rows or the error, of a run that must leave its folder empty.
fn run(name: &str, flags: &str) -> Result<Vec<Value>, String> {
    let folder = new_folder(name);
    let output = Command::new(env!("CARGO_BIN_EXE_highwater-bench"))
        .args(["embedded", "--json", "--warmup=0s"])
        .args((!flags.contains("--duration")).then_some("--duration=300ms"))
        .args(flags.split_whitespace())
        .current_dir(&folder)
        .output()
        .unwrap();
    fs::remove_dir(&folder).expect("the run has removed its data");
    match output.status.success() {
        true => Ok(serde_json::from_slice(&output.stdout).unwrap()),
        false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
    }
}

fn names_of_measured(rows: &[Value], figure: &str) -> Vec<String> {
    let measured = rows.iter().filter(|row| row[figure].is_number());
    measured.map(|row| row["name"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn a_polled_record_is_measured_beside_its_floor() {
    let rows = run("polled", &format!("--polled --record-size=104 --set={SMALL}"));
    if std::thread::available_parallelism().unwrap().get() == 1 {
        return assert!(rows.unwrap_err().contains("needs two cores"));
    }
    let names = [
        "floor: two polling threads",
        "polled: until its delivery report",
        "polled: until the reader has it",
    ];
    assert_eq!(names_of_measured(&rows.unwrap(), "p99_us"), names);
}

#[test]
fn the_floor_of_replication_passes_its_own_checks_and_leaves_no_file() {
    for flags in ["--size 40000 --cipher", "--fsync"] {
        let folder = new_folder("floor");
        let output = Command::new(env!("CARGO_BIN_EXE_highwater-bench"))
            .args(["floor", "replicas", "--json", "--duration=50ms", "--dir=."])
            .args(flags.split_whitespace())
            .current_dir(&folder)
            .output()
            .unwrap();
        fs::remove_dir(&folder).unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let rows: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(names_of_measured(&rows, "server_cpu_us").len(), 1);
    }
}

#[test]
fn every_reader_is_measured_on_one_node() {
    let flags =
        format!("--set {SMALL} --set cores.pin=false --rate 100 --reader consumer,subscriber,group,queue");
    let names =
        ["acknowledgement", "consumer", "subscriber", "group", "queue"].map(|name| format!("node: {name}"));
    assert_eq!(names_of_measured(&run("readers", &flags).unwrap(), "p50_us"), names);
}

#[test]
fn several_threads_share_a_producer() {
    let flags = format!(
        "--set {SMALL} --set cores.pin=false --threads 4 --spread -p 2 --in-flight 256 --reader consumer"
    );
    let rows = run("threads", &flags).unwrap();
    // On a starved machine the threads may begin too late for a latency.
    assert_eq!(names_of_measured(&rows, "per_second"), ["node: acknowledgement", "node: consumer"]);
}

#[test]
fn a_rate_that_is_not_reached_is_told() {
    let flags = format!("--set {SMALL} --set cores.pin=false --rate 1000M --duration 2us --record-size 8");
    assert_eq!(run("unreached", &flags).unwrap()[0]["warnings"][0]["kind"], "rate-not-held");
}

#[test]
fn the_tutorial_on_measuring_runs() {
    let data = new_folder("tutorial");
    let mut config = Config::new(data.join("node"));
    (config.cores.shard_count, config.cores.pin) = (Some(1), Some(false));
    // No other test takes ports at this address.
    config.admin.addr = Some(TcpListener::bind("127.0.7.7:0").unwrap().local_addr().unwrap());
    let engine = Engine::start(config).unwrap();
    let admin = engine.addresses().admin.unwrap();
    let page = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/measuring.md")).unwrap();
    let script = String::from_iter(page.split("```").filter_map(|block| block.strip_prefix("sh run\n")));
    assert!(script.contains("127.0.0.1:9092"), "{script}");
    let script = script.replace("127.0.0.1:9092", &engine.addresses().clients.unwrap().to_string());
    // The runs are brief and small. Their nodes leave the cores to other tests, and do not take slow peers for dead.
    let patient = include_str!("../../tests/live/harness/timeouts.txt").lines();
    let cluster = String::from_iter(patient.chain([SMALL]).map(|it| format!(" --set {it} --peer-set {it}")));
    let brief = format!(
        r#"highwater-bench() {{
          case "$1 $2" in
            cluster*) "$PROGRAM" "$@" --duration 1s --rounds 1 --disk-bytes 1GiB --disk-percent 100 --admin {admin} ;;
            floor*) "$PROGRAM" "$@" --duration 50ms ;;
            produce*) "$PROGRAM" "$@" --duration 200ms --warmup 0s --drain 120s --timeout 120s ;;
            "embedded --nodes") "$PROGRAM" "$@" --duration 200ms --warmup 0s {cluster} ;;
            *) "$PROGRAM" "$@" --duration 200ms --warmup 0s --set {SMALL} --set cores.pin=false ;;
          esac
        }}"#
    );
    let mut shell = Command::new("bash");
    shell.args(["-ec", &format!("{brief}\n{script}")]).env("PROGRAM", env!("CARGO_BIN_EXE_highwater-bench"));
    let output = shell.current_dir(&data).output().unwrap();
    let [printed, errors] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(output.status.success(), "{printed}{errors}");
    assert_eq!(printed.matches("in this process").count(), 4, "{printed}");
    assert!(printed.contains("acknowledged records arrived") && printed.contains("report.html"), "{printed}");
    let image = engine.client().snapshot_blocking().unwrap().image;
    assert!(image.topics().all(|topic| !topic.name.starts_with("highwater-bench")));
    engine.stop().unwrap();
    fs::remove_dir_all(data).unwrap();
}

#[test]
fn a_remote_is_measured_in_a_running_cluster_and_leaves_no_topic() {
    let data = new_folder("running");
    let mut config = Config::new(&data);
    (config.cores.shard_count, config.cores.pin) = (Some(1), Some(false));
    let engine = Engine::start(config).unwrap();
    let flags = format!("--brokers {} --rate 100 --reader consumer", engine.addresses().clients.unwrap());
    let rows = run("remote", &flags).unwrap();
    assert_eq!(names_of_measured(&rows, "p50_us"), ["remote: acknowledgement", "remote: consumer"]);
    assert_eq!(engine.client().snapshot_blocking().unwrap().image.topics().count(), 0);
    engine.stop().unwrap();
    fs::remove_dir_all(data).unwrap();
}

#[test]
fn what_cannot_be_measured_is_refused_and_leaves_nothing() {
    for (flags, words) in [
        ("--leader far", "--nodes 3"),
        ("--reader consumer --record-size 4", "at least 8"),
        ("--set storage.data_dir=elsewhere", "use --config"),
        ("--nodes 3 --peer-set cores.nonsense=1", "cores.nonsense"),
        (
            &format!("--set {SMALL} --set cores.pin=false --topic-config nonsense=1"),
            "cannot create the topic",
        ),
    ] {
        let error = run("refused", flags).unwrap_err();
        assert!(error.contains(words), "{flags}: {error}");
    }
}

#[test]
fn host_prints_its_loads_and_the_command_for_a_cluster_and_leaves_no_file() {
    let folder = new_folder("host");
    let mut command = Command::new(env!("CARGO_BIN_EXE_highwater-bench"));
    let output = command.args(["host", "--duration=20ms"]).current_dir(&folder).output().unwrap();
    fs::remove_dir(&folder).unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout).unwrap();
    assert_eq!(["  embedded, ", "  over a socket, "].map(|row| text.matches(row).count()), [4, 3], "{text}");
    assert!(text.ends_with("cluster -b HOST:9092\n"), "{text}");
}
