//! The `embedded` command measures the handles of a program that embeds a node, or that has a `Remote`: from
//! `publish` to the acknowledgement, and to readers in the same process.

mod cluster;
mod handles;
mod polled;
mod publisher;
mod readers;
mod tally;

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, anyhow, ensure};
use highwater::Record;
use serde::Serialize;

use self::cluster::BenchCluster;
pub use self::cluster::serve;
use self::publisher::TimedPublisher;
use self::readers::{BenchReader, pin_thread};
use self::tally::{LatencyTally, now_ns};
use crate::cli::embedded::{ClientKind, EmbeddedArgs, name_of};
use crate::floor::FloorRow;
use crate::kafka::client::LeaderDirectory;
use crate::readback::{TopicRequest, TopicWatch};
use crate::report::summary::warnings::{RunWarning, WarningKind};
use crate::report::summary::{RunConfig, RunMode, RunSummary};
use crate::report::{ReportFiles, create_folder, html, note};
use crate::units::unix_ms;
use crate::waiting::{SLICE, check_signals, until};

#[derive(Serialize)]
struct EmbeddedRow {
    #[serde(flatten)]
    row: FloorRow,
    /// With `--fault`: from when this process's node knew of the new leader, until the first record came that was
    /// published after the fault.
    #[serde(skip_serializing_if = "Option::is_none")]
    after_new_leader_ms: Option<f64>,
    warnings: Vec<RunWarning>,
    /// A rival has none.
    #[serde(skip)]
    summary: Option<RunSummary>,
}

pub fn run(args: &EmbeddedArgs) -> Result<()> {
    args.check()?;
    // As `Engine::advice` asks of a program. The other nodes inherit it.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
    crate::waiting::catch_signals()?;
    if args.polled {
        return polled::run(args);
    }
    let mut cluster = BenchCluster::start(args)?;
    let mut all = Vec::new();
    let mut report = |rows: Vec<EmbeddedRow>| {
        for each in rows.iter().filter(|_| !args.output.json) {
            let after = each.after_new_leader_ms.map(|ms| format!("   {ms:.0} ms after the new leader"));
            println!("{}{}", each.row.text("record"), after.unwrap_or_default());
            // A row does not show the high percentiles for which most runs are too short.
            for warning in each.warnings.iter().filter(|warning| warning.kind != WarningKind::TooShort) {
                println!("warning: {}", warning.text);
            }
        }
        all.extend(rows);
    };
    for _ in 0..args.rounds {
        for client in args.clients() {
            report(take_turn(args, &cluster, *client)?);
        }
        if let Some(program) = &args.rival {
            report(
                run_rival(args, &cluster, program)
                    .with_context(|| format!("--rival {}", program.display()))?,
            );
        }
    }
    if let (Some(node), None) = (cluster.new_leader(), args.fault) {
        eprintln!("warning: node {node} has become the leader during the run");
    }
    if args.output.json {
        println!("{}", serde_json::to_string_pretty(&all)?);
    }
    cluster.stop()?;
    match write_files(args, &Vec::from_iter(all.iter().flat_map(|row| &row.summary))) {
        Err(error) if args.output.out.is_none() => note(&format!("no page was written: {error:#}")),
        written => written?,
    }
    Ok(())
}

/// Writes one page for all rows, and a summary for each.
fn write_files(args: &EmbeddedArgs, runs: &[&RunSummary]) -> Result<()> {
    let output = &args.output;
    let folder = ReportFiles::folder_of(output, RunMode::Embedded.name(), runs[0].config.started_unix_ms);
    let Some(folder) = folder.filter(|_| !output.json || output.out.is_some()) else { return Ok(()) };
    create_folder(&folder)?;
    ReportFiles::finish(&folder, runs[0], html::page(runs))?;
    for (number, run) in (1..).zip(runs).skip(1) {
        let path = folder.join(format!("summary-{number}.json"));
        std::fs::write(&path, serde_json::to_string_pretty(run)?)
            .with_context(|| path.display().to_string())?;
    }
    eprintln!("page: {}", folder.join("report.html").display());
    Ok(())
}

fn config_of(args: &EmbeddedArgs, cluster: &BenchCluster, partitions: usize) -> RunConfig {
    RunConfig {
        mode: RunMode::Embedded,
        label: None,
        started_unix_ms: unix_ms(),
        brokers: cluster.brokers().iter().flat_map(|all| all.split(',')).map(str::to_owned).collect(),
        topic: cluster.topic.clone(),
        topic_config: args.topic_config.clone(),
        partitions,
        connections: 0,
        threads: args.threads.into(),
        rate: args.rate,
        record_bytes: args.record_size,
        batch: 1,
        in_flight: args.in_flight as usize,
        acks: "all".to_owned(),
        idempotent: true,
        fetch_bytes: 0,
        api_version: 0,
        warmup_s: args.warmup.as_secs_f64(),
        duration_s: Some(args.duration.as_secs_f64()),
        records: None,
        shaping: Default::default(),
        groups: None,
    }
}

fn take_turn(args: &EmbeddedArgs, cluster: &BenchCluster, client: ClientKind) -> Result<Vec<EmbeddedRow>> {
    let handles = cluster.handles(client)?;
    let producer = handles.producer(&cluster.topic).open()?;
    let start = |kind| {
        BenchReader::start(
            kind,
            &cluster.topic,
            &cluster.subscriber,
            cluster.listeners(),
            &handles,
            args.reader_core,
        )
    };
    let readers = args.reader.iter().copied().map(start).collect::<Result<Vec<_>>>()?;
    let have_reached = |due_ns| {
        let each = readers.iter().map(|reader| reader.has_reached(due_ns));
        Ok(each.collect::<Result<Vec<_>>>()?.iter().all(|has| *has).then_some(()))
    };
    let loaded = 0..if args.spread { cluster.partitions } else { 1 };
    // These records also start the handles' threads, which would otherwise inherit the publisher's core.
    for partition in loaded.clone() {
        let stamp = u64::from(partition);
        until("a first record to reach all readers", || {
            let mut placed = producer.publish(Record::new(&stamp.to_le_bytes()).partition(partition));
            until("a first acknowledgement", || Ok(placed.wait_for(SLICE).transpose()?))?;
            have_reached(stamp)
        })?;
    }
    let config = config_of(args, cluster, loaded.len());
    let watch = TopicWatch::start(
        &LeaderDirectory {
            brokers: config.brokers.clone(),
            client_id: "highwater-bench".into(),
            topic: config.topic.clone(),
        },
        &TopicRequest { is_created: true, settings: args.topic_config.clone(), ..TopicRequest::default() },
    );

    let start_ns = now_ns() + args.warmup.as_nanos() as u64;
    let window_ns = start_ns..start_ns + args.duration.as_nanos() as u64;
    readers.iter().for_each(|reader| reader.tally().window_ns = window_ns.clone());
    let (acknowledged, new_leader_ns) = std::thread::scope(|scope| {
        let publish = || {
            pin_thread(args.publisher_core)?;
            let fault = args.fault.map(|fault| move || cluster.inflict(fault));
            TimedPublisher::run(&producer, args, loaded.clone(), window_ns.clone(), fault)
        };
        let publishers = Vec::from_iter((0..args.threads).map(|_| scope.spawn(publish)));
        let new_leader_ns =
            args.fault.and_then(|_| await_new_leader(cluster, || publishers[0].is_finished()));
        let mut all = LatencyTally::new(window_ns.clone());
        for publisher in publishers {
            all = all.merge(publisher.join().map_err(|_| anyhow!("a publisher has panicked"))??);
        }
        anyhow::Ok((all, new_leader_ns))
    })?;
    // The last record of one partition says nothing of the others.
    let has_all = |reader: &BenchReader| !args.spread || reader.tally().measured() >= acknowledged.measured();
    until("the readers to get the last record", || {
        Ok(have_reached(acknowledged.due_ns_max.unwrap_or(0))?.filter(|()| readers.iter().all(has_all)))
    })?;

    let facts = watch.finish();
    let row = |name: String, tally: &LatencyTally| {
        let label = args.output.label.as_ref().map_or(name.clone(), |label| format!("{label}, {name}"));
        let config = RunConfig { label: Some(label), ..config.clone() };
        let summary = RunSummary::new(config, &mut tally.results(args.record_size as u64), None)
            .on_topic(facts.clone());
        EmbeddedRow {
            row: tally.row(name, args.record_size),
            after_new_leader_ms: tally
                .first_arrival_ns
                .zip(new_leader_ns)
                .map(|(at, led)| (at as f64 - led as f64) / 1e6),
            warnings: summary.warnings.clone(),
            summary: Some(summary),
        }
    };
    let first = match args.client.is_empty() && args.reader.is_empty() && client == ClientKind::Node {
        true => "in this process".to_owned(),
        false => format!("{}: acknowledgement", name_of(&client)),
    };
    let mut rows = vec![row(first, &acknowledged)];
    for (kind, reader) in args.reader.iter().zip(&readers) {
        rows.push(row(format!("{}: {}", name_of(&client), name_of(kind)), &reader.tally()));
    }
    Ok(rows)
}

/// Returns when this process's node has learnt of a new leader, or `None` if the publisher has ended without one.
fn await_new_leader(cluster: &BenchCluster, has_ended: impl Fn() -> bool) -> Option<u64> {
    let mut events = cluster.engine().events();
    while cluster.new_leader().is_none() {
        if has_ended() {
            return None;
        }
        events.next().wait_for(SLICE).transpose().ok()?;
    }
    Some(now_ns())
}

fn run_rival(args: &EmbeddedArgs, cluster: &BenchCluster, program: &Path) -> Result<Vec<EmbeddedRow>> {
    let core = |core: Option<usize>| core.map_or("-1".to_owned(), |core| core.to_string());
    let output = Command::new(program)
        .args([cluster.brokers()?, &cluster.topic])
        .args([cluster.partitions.to_string(), args.record_size.to_string()])
        .args([args.rate.unwrap_or(0.0).to_string(), args.in_flight.to_string()])
        .args([args.warmup, args.duration].map(|time| time.as_secs_f64().to_string()))
        .args([args.spin, !args.reader.is_empty()].map(|is_on| u8::from(is_on).to_string()))
        .args([args.publisher_core, args.reader_core].map(core))
        .stderr(Stdio::inherit())
        .output()?;
    check_signals()?;
    ensure!(output.status.success(), "{}", output.status);
    let rows: Vec<FloorRow> = serde_json::from_slice(&output.stdout).context("it has printed no rows")?;
    Ok(rows
        .into_iter()
        .map(|row| EmbeddedRow { row, after_new_leader_ms: None, warnings: Vec::new(), summary: None })
        .collect())
}
