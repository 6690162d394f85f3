//! `highwater-bench` generates load for any broker that speaks the Kafka protocol. For comparison, its `floor` command
//! measures the machine's disk and loopback network without a broker.
//!
//! ```text
//! # How much a cluster can take, at what latency, and what limits it.
//! highwater-bench cluster -b n1.example
//!
//! # This host: a node beside its floors.  `cargo bench` runs this.
//! highwater-bench host
//!
//! # Latency of one durable record at a time.  Closed loop: one connection, one request in flight.
//! highwater-bench produce --brokers 127.0.0.1:9092 --topic bench --acks all --record-size 1KiB
//!
//! # 64 connections and 16 partitions.  Also reports the broker's CPU time per request.
//! highwater-bench produce -c 64 -p 16 --server-pid $(pidof highwater)
//!
//! # Bulk: batches of 1000 records, four requests in flight.
//! highwater-bench produce --batch 1000 --in-flight 4
//!
//! # Latency at a given rate.  Open loop: requests are due on a fixed schedule, whether or not answers come.  Latency
//! # counts from a request's due time, so a stall of the broker shows in full.
//! highwater-bench produce --rate 50k --connections 16 --duration 60s
//!
//! # End-to-end latency: from the producer's intended send time to the record's arrival at the consumer.
//! highwater-bench e2e --rate 20k --partitions 4 --connections 4
//!
//! # Consume all records of the topic.
//! highwater-bench consume --topic bench
//!
//! # Produce to a new topic with its own settings, which are passed to CreateTopics.
//! highwater-bench produce --topic mem --topic-config highwater.durability=replicated --acks 1
//!
//! # Rate of metadata changes, each a log entry of about 200 B: with one client, with 64, and of etcd for comparison.
//! highwater-bench metadata --brokers 127.0.0.1:9092,127.0.0.1:9102,127.0.0.1:9112
//! highwater-bench metadata --connections 64
//! highwater-bench metadata --etcd 127.0.0.1:2379 --connections 64
//!
//! # Consumer groups: 1,000 members of one group commit offsets; 10,000 groups only send heartbeats; a coordinator dies.
//! highwater-bench groups --members 1000
//! highwater-bench groups --members 10000 --groups 10000 --idle --duration 30s --server-pid $(pidof highwater)
//! highwater-bench groups --members 1000 --groups 100 --failover --duration 30s
//!
//! # Kill broker 1 while it leads 1,000 partitions.
//! highwater-bench failover --node 1 --kill PID
//!
//! # A node in this process and two beside it: from `publish` to the acknowledgement and to a `Consumer`.
//! highwater-bench embedded --nodes 3 --leader far --rate 5k --reader consumer
//!
//! # How a node scales with the cores of this host.
//! highwater-bench scale --dir ./data
//!
//! # With TLS and a login.  The flags are those of `highwater`.
//! highwater-bench produce --bootstrap n1.example:9092 --tls-ca ca.pem --user bench --password-file bench.password
//!
//! # What the machine can do without a broker.
//! highwater-bench floor disk --dir ./data      # 4 KiB write + fdatasync
//! highwater-bench floor mixed --dir ./data     # the same between bulk writes, on fresh blocks
//! highwater-bench floor tcp --size 1KiB        # bare ping-pong of two processes
//! highwater-bench floor replicas --dir ./data  # receive, check, forward, write on three processes
//! highwater-bench floor stream                 # one-way loopback rate
//! highwater-bench floor echo                   # a tokio echo server: rate, latency, CPU per message
//!
//! # Several runs on one page.
//! highwater-bench compare a/summary.json b/summary.json --out compare.html
//! ```
//!
//! A run prints a line each second and its result at the end, and writes into `--out` (by default
//! `bench-results/<time>-<mode>`): `latency.hlog` (HdrHistogram interval log, nanoseconds), `summary.json`, and
//! `report.html`, a page without external resources.
//!
//! What is counted, and how:
//! - A request carries one batch for one partition. Produce runs measure latency per request, end-to-end runs per
//!   record, and consume runs per fetch that returned records.
//! - Throughput counts requests that were answered within the measured window. Latencies include every request
//!   that was due within it, however late its answer came. A request that was never answered is included with
//!   the age that it had reached.
//! - Errors are counted by code. A request with a retriable error is sent again, to the new leader if leadership moved,
//!   and its latency includes the retries. With `acks=0` a request is done when the kernel has taken its bytes.
//! - After a produce run, the growth of the log is compared with the number of acknowledged records.
//! - An end-to-end run checks the number and the checksum of every record.
//! - The exit status is 0 after a clean run, 1 after a run with refused or unanswered requests or with faulty records,
//!   and 2 if there is no result.

#![forbid(unsafe_code)]
#![expect(clippy::disallowed_methods, reason = "driver: a load generator reads clocks and starts threads")]

mod cli;
mod cluster;
mod collect;
mod connect;
mod cpu;
mod embedded;
mod failover;
mod floor;
mod groups;
mod host;
mod kafka;
mod load;
mod metadata;
mod parallel;
mod poller;
mod readback;
mod report;
mod results;
mod run;
mod scale;
mod socket;
mod tls_cost;
mod units;
mod waiting;

use std::io::Write as _;
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use clap::{CommandFactory as _, Parser as _};
use highwater::cli::AccessArgs;

use cli::{BenchCli, BenchCommand, CompareArgs, FloorCommand, FloorPeerCommand, OutputArgs};
use cluster::ClusterSummary;
use report::ReportFiles;
use report::summary::{RunMode, RunSummary};

fn main() -> ExitCode {
    let line = AccessArgs::line_with_named_context(BenchCli::command()).unwrap_or_else(|error| error.exit());
    match execute(BenchCli::parse_from(line)) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(error) => {
            let _ = writeln!(std::io::stderr(), "error: {error:#}");
            ExitCode::from(2)
        }
    }
}

fn execute(BenchCli { command, access, tls_name }: BenchCli) -> Result<bool> {
    let (tls, has_login) = (access.tls_config()?, access.has_login());
    match &command {
        BenchCommand::Floor(_)
        | BenchCommand::Embedded(_)
        | BenchCommand::Scale(_)
        | BenchCommand::Host(_) => {
            ensure!(
                tls.is_none() && !has_login,
                "`floor`, `host`, `embedded` and `scale` use neither TLS nor a login"
            );
        }
        BenchCommand::Metadata(args) => {
            ensure!(args.etcd.is_empty() || !has_login, "--user is for brokers, not for --etcd");
        }
        BenchCommand::TlsCost(_) => ensure!(tls.is_some(), "`tls-cost` needs --tls or --tls-ca"),
        _ => {}
    }
    ensure!(tls.is_some() || tls_name.is_none(), "--tls-name needs --tls or --tls-ca");
    socket::secure(tls, tls_name, has_login.then(|| access.clone()))?;
    match command {
        BenchCommand::Cluster(args) => cluster::run(&args, &access),
        BenchCommand::Host(args) => host::run(&args).map(|()| true),
        BenchCommand::Connect(args) => connect::run(&args).map(|()| true),
        BenchCommand::TlsCost(args) => {
            floor::print(&tls_cost::measure(&args)?, "record", args.json).map(|()| true)
        }
        BenchCommand::Produce(args) => conclude(&run::produce(&args, RunMode::Produce)?, &args.output),
        BenchCommand::E2e(args) => conclude(&run::produce(&args, RunMode::EndToEnd)?, &args.output),
        BenchCommand::Consume(args) => conclude(&run::consume(&args)?, &args.output),
        BenchCommand::Groups(args) => conclude(&groups::measure(&args)?, &args.output),
        BenchCommand::Metadata(args) => {
            floor::print(&[metadata::measure(&args)?], "change", args.json).map(|()| true)
        }
        BenchCommand::Failover(args) => {
            floor::print(&[failover::measure(&args)?], "partition", args.json).map(|()| true)
        }
        BenchCommand::Embedded(args) => embedded::run(&args).map(|()| true),
        BenchCommand::Scale(args) => scale::measure(&args).map(|()| true),
        BenchCommand::Floor(floor) => measure_floor(floor).map(|()| true),
        BenchCommand::Compare(args) => compare(&args).map(|()| true),
        BenchCommand::Peer(peer) => serve_peer(&peer).map(|()| true),
    }
}

/// Prints the result of a run and writes its files. Returns whether the run was clean, see [`RunSummary::is_clean`].
fn conclude(summary: &RunSummary, output: &OutputArgs) -> Result<bool> {
    let folder = ReportFiles::folder_of(output, summary.config.mode.name(), summary.config.started_unix_ms);
    if let Some(folder) = &folder {
        ReportFiles::finish(folder, summary, report::html::page(&[summary]))?;
    }
    let mut text = summary.text();
    if let Some(folder) = folder {
        text += &format!("\nfiles       {}/{{report.html, summary.json, latency.hlog}}", folder.display());
    }
    report::print(output, &text, summary)?;
    Ok(summary.is_clean())
}

fn measure_floor(floor: FloorCommand) -> Result<()> {
    match floor {
        FloorCommand::Disk { dir, size, file_size, duration, json } => {
            floor::print(&floor::disk::measure(&dir, size, file_size, duration)?, "write", json)
        }
        FloorCommand::Mixed { dir, rate, bulk, duration, json } => {
            floor::print(&[floor::mixed::measure(&dir, rate, bulk, duration)?], "write", json)
        }
        FloorCommand::Tcp { size, reply_size, duration, json } => {
            let row = floor::tcp::measure(size, reply_size.unwrap_or(size), duration)?;
            floor::print(&[row], "round trip", json)
        }
        FloorCommand::Replicas { shape, replicas, duration, json } => {
            floor::print(&[floor::replicas::measure(&shape, replicas, duration)?], "msg", json)
        }
        FloorCommand::Stream { write_size, duration, json } => {
            let rows: Result<Vec<_>> =
                write_size.iter().map(|bytes| floor::stream::measure(*bytes, duration)).collect();
            floor::print(&rows?, "write", json)
        }
        FloorCommand::Echo { shape, window, size, duration, json } => {
            let rows: Result<Vec<_>> =
                shape.iter().map(|shape| floor::echo::measure(*shape, window, size, duration)).collect();
            floor::print(&rows?, "msg", json)
        }
    }
}

fn read_summaries<T: serde::de::DeserializeOwned>(paths: &[std::path::PathBuf]) -> Result<Vec<T>> {
    let read = |path: &std::path::PathBuf| {
        let text = std::fs::read_to_string(path).with_context(|| path.display().to_string())?;
        serde_json::from_str(&text).with_context(|| {
            format!(
                "{} is no summary of this tool, or only some of the runs are of `cluster`",
                path.display()
            )
        })
    };
    paths.iter().map(read).collect()
}

fn compare(args: &CompareArgs) -> Result<()> {
    let (page, traits): (_, Vec<_>) = match read_summaries::<ClusterSummary>(&args.summaries) {
        Ok(runs) => (cluster::page(&runs), runs.iter().map(ClusterSummary::traits).collect()),
        Err(_) => {
            let runs = read_summaries::<RunSummary>(&args.summaries)?;
            (report::html::page(&Vec::from_iter(&runs)), runs.iter().map(RunSummary::traits).collect())
        }
    };
    report::unlike::differences(&traits).iter().for_each(|line| eprintln!("warning: {line}"));
    std::fs::write(&args.out, page).with_context(|| args.out.display().to_string())?;
    println!("wrote {}", args.out.display());
    Ok(())
}

fn serve_peer(peer: &FloorPeerCommand) -> Result<()> {
    match *peer {
        FloorPeerCommand::PingPong { size, reply_size } => floor::tcp::serve(size, reply_size),
        FloorPeerCommand::Replica { ref shape, follows, ref followers } => {
            floor::replicas::serve(shape, follows, followers)
        }
        FloorPeerCommand::Sink => floor::stream::serve(),
        FloorPeerCommand::Echo => floor::echo::serve(),
        FloorPeerCommand::Node { ref dir, shards, ref cores } => scale::serve(dir, shards, cores),
        FloorPeerCommand::Member { ref keys } => embedded::serve(keys),
    }
}
