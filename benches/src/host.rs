//! The `host` command runs a few of the other commands on this host, and prints their figures beside their floors.

use std::io::{Write as _, stdout};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde::de::DeserializeOwned;

use crate::cli::HostArgs;
use crate::cpu::BenchHost;
use crate::floor::{FloorRow, PeerProcess};
use crate::report::plot::micros;
use crate::report::summary::{RunSummary, TOOL};
use crate::units::{byte_rate, grouped};
use crate::waiting::{catch_signals, check_signals};

const FLUSHED: &str = "--topic-config highwater.durability=fsync";
const IN_MEMORY: &str = "--topic-config highwater.durability=replicated";
const RETENTION: &str = "--topic-config retention.bytes=134217728 --topic-config segment.bytes=67108864";

pub fn run(args: &HostArgs) -> Result<()> {
    ensure!(!args.duration.is_zero(), "--duration must be above zero");
    catch_signals()?;
    let folder = args.dir.join(format!("highwater-bench-host-{}", std::process::id()));
    std::fs::create_dir(&folder).with_context(|| format!("--dir {}", args.dir.display()))?;
    let outcome = HostRun { folder: &folder, duration: args.duration }.measure(&args.dir);
    std::fs::remove_dir_all(&folder).with_context(|| folder.display().to_string())?;
    outcome
}

struct HostRun<'a> {
    folder: &'a Path,
    duration: Duration,
}

impl HostRun<'_> {
    fn measure(&self, disk: &Path) -> Result<()> {
        say(&format!("{TOOL} on {}, with the disk of {}", BenchHost::here().line(), disk.display()))?;
        let node = self.start_node()?;
        self.latencies(&node)?;
        self.rates(&node)?;
        say(
            "\nThe load and the node have shared this host's cores. To measure a cluster, run this on another host:",
        )?;
        say("  cargo run --release -p highwater-bench -- cluster -b HOST:9092")
    }

    fn latencies(&self, node: &PeerProcess) -> Result<()> {
        let p50 = |row: &FloorRow| micros(row.p50_us.unwrap_or(0.0));
        let show = |name: &str, own: FloorRow, floor: Option<(FloorRow, &str)>| {
            let floor = floor.map_or("none: no disk and no socket".to_owned(), |(row, name)| {
                format!("{:>10}  {name}", p50(&row))
            });
            row(name, [&p50(&own), &micros(own.p99_us.unwrap_or(0.0))], &floor)
        };
        say("")?;
        row("One record of 1 KiB in flight", ["p50", "p99"], "floor, p50")?;
        let disk = self.floor("disk --dir .")?;
        show("  embedded, flushed", self.embedded(FLUSHED)?, Some((disk, "write and flush 4 KiB")))?;
        show("  embedded, in memory", self.embedded(IN_MEMORY)?, None)?;
        let bare = self.floor("replicas --dir . --replicas 1 --fsync")?;
        let own = self.produce(node, &format!("-t flushed {FLUSHED}"))?;
        show("  over a socket, flushed", own, Some((bare, "receive, write, flush and answer")))?;
        let bare = self.floor("tcp --reply-size 64")?;
        let own = self.produce(node, &format!("-t in-memory {IN_MEMORY}"))?;
        show("  over a socket, in memory", own, Some((bare, "TCP round trip")))
    }

    fn rates(&self, node: &PeerProcess) -> Result<()> {
        say("")?;
        row("The highest rate, flushed", ["records/s", "data"], "floor")?;
        let disk = self.floor("disk --dir . --size 4MiB --file-size 256MiB")?;
        let stream = self.floor("stream --write-size 1MiB")?;
        let show = |name: &str, own: FloorRow, (floor, floor_name): (&FloorRow, &str)| {
            let floor = format!("{:>10}  {floor_name}", byte_rate(floor.bytes_per_second));
            row(name, [&grouped(own.per_second), &byte_rate(own.bytes_per_second)], &floor)
        };
        let of_disk = (&disk, "write and flush 4 MiB at a time");
        show("  embedded, 100 B", self.embedded(&format!("{FLUSHED} -s 100 -w 65536"))?, of_disk)?;
        show("  embedded, 1 KiB", self.embedded(&format!("{FLUSHED} -w 16384"))?, of_disk)?;
        let own = self.produce(node, &format!("-t bulk {FLUSHED} --idempotent -p 2 -c 2 -B 900 -w 5"))?;
        let slower =
            if stream.bytes_per_second < disk.bytes_per_second { (&stream, "TCP stream") } else { of_disk };
        show("  over a socket, 1 KiB", own, slower)
    }

    fn start_node(&self) -> Result<PeerProcess> {
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        let data = format!("storage.data_dir={}", self.folder.join("node").display());
        let words = [
            "member".to_owned(),
            data,
            format!("cluster.client_addr={address}"),
            "admin.addr=none".to_owned(),
        ];
        PeerProcess::start(&words).context("the node did not start")
    }

    /// Returns the faster row, since `floor disk` tries two ways to write.
    fn floor(&self, words: &str) -> Result<FloorRow> {
        let rows: Vec<FloorRow> = self.json(&format!("floor {words}"), self.duration / 2)?;
        rows.into_iter().max_by(|a, b| a.per_second.total_cmp(&b.per_second)).context("a floor has no result")
    }

    fn embedded(&self, flags: &str) -> Result<FloorRow> {
        let [row] = self.json(&format!("embedded {flags} {}", self.warmup()), self.duration)?;
        Ok(row)
    }

    fn produce(&self, node: &PeerProcess, flags: &str) -> Result<FloorRow> {
        let words = format!("produce -b {} {flags} {RETENTION} {} --no-files", node.address, self.warmup());
        let RunSummary { throughput, latency, .. } = self.json(&words, self.duration)?;
        let row = FloorRow::new(String::new(), throughput.records_per_s, throughput.bytes_per_s);
        Ok(FloorRow { p50_us: Some(latency.p50_us), p99_us: Some(latency.p99_us), ..row })
    }

    fn warmup(&self) -> String {
        format!("--warmup {}", self.duration.as_secs_f64() / 4.0)
    }

    /// Each load has a process of its own, since `embedded` changes settings of its process.
    fn json<T: DeserializeOwned>(&self, words: &str, duration: Duration) -> Result<T> {
        let output = Command::new(std::env::current_exe()?)
            .args(words.split(' '))
            .args(["--json", "--duration", &duration.as_secs_f64().to_string()])
            .current_dir(self.folder)
            .stdin(Stdio::null())
            .output()?;
        check_signals()?;
        let printed = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "`highwater-bench {words}` has failed:\n{}", printed.trim_end());
        Ok(serde_json::from_slice(&output.stdout)?)
    }
}

fn row(name: &str, [first, second]: [&str; 2], floor: &str) -> Result<()> {
    say(&format!("{name:<30}{first:>11}{second:>12}   {floor:>10}"))
}

/// Unlike `println!`, this lets the command clean up after its terminal has gone.
fn say(line: &str) -> Result<()> {
    Ok(writeln!(stdout(), "{line}")?)
}
