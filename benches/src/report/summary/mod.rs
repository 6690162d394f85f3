//! The result of a run: the JSON summary, and the same in text for the terminal.

pub mod groups;
pub mod warnings;

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use self::groups::{GroupShape, GroupsReport};
use self::warnings::{RunWarning, WarningKind};
use super::plot::micros;
use super::unlike::RunTraits;
use crate::cli::{BenchConsumeArgs, BenchProduceArgs, ContentArgs, RunArgs, TargetArgs};
use crate::cpu::BenchHost;
use crate::kafka::error_name;
use crate::load::SECOND;
use crate::load::recorder::TroubleCounts;
use crate::readback::TopicFacts;
use crate::results::{RecordFaults, RunResults};
use crate::units::{byte_rate, counted, grouped, nanos, size, unix_ms};

pub const TOOL: &str = concat!("highwater-bench ", env!("CARGO_PKG_VERSION"));
/// Goes up when the same flags give figures that cannot be compared with earlier ones. The manual lists the methods.
pub const METHOD: usize = 2;

/// The default of fields that earlier summaries lack.
pub fn one() -> usize {
    1
}

/// What the records contain, and how they become batches.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RecordShaping {
    pub linger_s: Option<f64>,
    pub values_file: Option<String>,
    pub keys: Option<u64>,
}

impl RecordShaping {
    pub fn of(content: &ContentArgs, linger: Option<Duration>) -> RecordShaping {
        RecordShaping {
            linger_s: linger.map(|linger| linger.as_secs_f64()),
            values_file: content.values.as_ref().map(|path| path.display().to_string()),
            keys: content.keys.map(|count| count as u64),
        }
    }

    pub fn traits(&self) -> RunTraits {
        let none = || "none".to_owned();
        vec![
            ("linger", self.linger_s.map_or_else(none, |seconds| micros(seconds * 1e6))),
            ("values", self.values_file.clone().unwrap_or("random".to_owned())),
            ("keys", self.keys.map_or_else(none, |count| grouped(count as f64))),
        ]
    }

    pub fn sentence(&self) -> String {
        let linger = self.linger_s.map(|seconds| format!("The linger was {}. ", micros(seconds * 1e6)));
        let values =
            self.values_file.as_ref().map_or("were random".to_owned(), |file| format!("came from {file}"));
        let keys = self.keys.map_or("no".to_owned(), |count| grouped(count as f64));
        format!("{}The values {values}, with {keys} keys.", linger.unwrap_or_default())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RunMode {
    Produce,
    Consume,
    EndToEnd,
    Groups,
    Embedded,
}

impl RunMode {
    pub fn name(self) -> &'static str {
        match self {
            RunMode::Produce => "produce",
            RunMode::Consume => "consume",
            RunMode::EndToEnd => "end-to-end",
            RunMode::Groups => "groups",
            RunMode::Embedded => "embedded",
        }
    }
}

/// The options of the run, plus values that depend on the topic or the broker, such as the API version.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RunConfig {
    pub mode: RunMode,
    pub label: Option<String>,
    pub started_unix_ms: u64,
    pub brokers: Vec<String>,
    pub topic: String,
    pub topic_config: Vec<(String, String)>,
    pub partitions: usize,
    pub connections: usize,
    pub threads: usize,
    /// Records per second of an open loop, or `None` in a closed loop.
    pub rate: Option<f64>,
    pub record_bytes: usize,
    pub batch: usize,
    pub in_flight: usize,
    pub acks: String,
    pub idempotent: bool,
    pub fetch_bytes: usize,
    /// Version of the Produce requests, or of the Fetch requests in a consume run.
    pub api_version: i16,
    pub warmup_s: f64,
    pub duration_s: Option<f64>,
    pub records: Option<f64>,
    #[serde(flatten)]
    pub shaping: RecordShaping,
    /// The parameters of a consumer group benchmark, or `None` for other benchmarks. In a group benchmark, each offset
    /// commit or heartbeat is reported as one "record".
    #[serde(default)]
    pub groups: Option<GroupShape>,
}

impl RunConfig {
    fn common(mode: RunMode, target: &TargetArgs, run: &RunArgs, label: Option<String>) -> RunConfig {
        RunConfig {
            mode,
            label,
            started_unix_ms: unix_ms(),
            brokers: target.bootstrap.brokers.clone(),
            topic: target.topic.clone(),
            topic_config: target.topic_config.clone(),
            partitions: 0,
            connections: run.connections,
            threads: run.threads,
            rate: None,
            record_bytes: 0,
            batch: 0,
            in_flight: 1,
            acks: String::new(),
            idempotent: false,
            fetch_bytes: 0,
            api_version: 0,
            warmup_s: run.warmup.as_secs_f64(),
            duration_s: run.duration.map(|duration| duration.as_secs_f64()),
            records: run.records,
            shaping: RecordShaping::default(),
            groups: None,
        }
    }

    pub fn of_produce(
        args: &BenchProduceArgs,
        mode: RunMode,
        api_version: i16,
        partitions: usize,
    ) -> RunConfig {
        RunConfig {
            partitions,
            rate: args.rate,
            shaping: RecordShaping::of(&args.content, args.linger),
            batch: args.batch,
            acks: args.acks.name().to_owned(),
            idempotent: args.idempotent,
            fetch_bytes: if mode == RunMode::EndToEnd { args.fetch_size } else { 0 },
            api_version,
            ..RunConfig::common(mode, &args.target, &args.run, args.output.label.clone())
        }
    }

    pub fn of_consume(args: &BenchConsumeArgs, api_version: i16, partitions: usize) -> RunConfig {
        RunConfig {
            partitions,
            fetch_bytes: args.fetch_size,
            api_version,
            ..RunConfig::common(RunMode::Consume, &args.target, &args.run, args.output.label.clone())
        }
    }

    /// Describes the run in one line.
    pub fn title(&self) -> String {
        let (connections, partitions) =
            (counted(self.connections, "connection"), counted(self.partitions, "partition"));
        if let Some(groups) = &self.groups {
            return groups.title(self.rate);
        }
        if self.mode == RunMode::Consume {
            return format!(
                "consume: {connections}, {partitions}, fetches of {}",
                size(self.fetch_bytes as u64)
            );
        }
        let pace = match self.rate {
            Some(rate) => format!("open loop at {} records/s", grouped(rate)),
            None => "closed loop".to_owned(),
        };
        if self.mode == RunMode::Embedded {
            let window = if self.rate.is_some() {
                String::new()
            } else {
                format!(" with {} in flight", self.in_flight)
            };
            let (threads, record) = (counted(self.threads, "thread"), size(self.record_bytes as u64));
            return format!("embedded: {pace}, {threads}{window}, {partitions}, records of {record}");
        }
        let linger = self.shaping.linger_s.map(|seconds| format!("linger {}, ", micros(seconds * 1e6)));
        let up_to = if linger.is_some() { "up to " } else { "" };
        format!(
            "{}: {pace}, {connections} with {} in flight, {partitions}, acks={}{}, {}batches of {up_to}{} x {}",
            self.mode.name(),
            self.in_flight,
            self.acks,
            if self.idempotent { " idempotent" } else { "" },
            linger.unwrap_or_default(),
            self.batch,
            size(self.record_bytes as u64)
        )
    }

    /// Returns the name of the unit that the run counts, such as `records`.
    pub fn unit(&self) -> &'static str {
        self.groups.as_ref().map_or("records", GroupShape::unit)
    }

    /// Describes what the latencies of this run measure.
    pub fn latency_meaning(&self) -> &'static str {
        if let Some(groups) = &self.groups {
            return groups.latency_meaning(self.rate);
        }
        match (self.mode, self.rate.is_some(), self.acks.as_str()) {
            (RunMode::Embedded, ..) => "from when a record was due to its acknowledgement, or to its reader",
            (RunMode::Consume, ..) => "from fetch to its answer, fetches that brought records",
            (RunMode::EndToEnd, true, _) => {
                "from the record's intended send time to its arrival at the consumer"
            }
            (RunMode::EndToEnd, false, _) => "from the record's send time to its arrival at the consumer",
            (RunMode::Produce, ..) if self.shaping.linger_s.is_some() => {
                "from when a record was due until its request was done"
            }
            (RunMode::Produce, true, "0") => "from a request's intended send time until the kernel took it",
            (RunMode::Produce, false, "0") => "from a request's send time until the kernel took it",
            (_, true, _) => "from a request's intended send time to its acknowledgement",
            (_, false, _) => "from a request's send time to its acknowledgement",
        }
    }
}

/// Latencies in microseconds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LatencyReport {
    pub count: u64,
    pub min_us: f64,
    pub mean_us: f64,
    pub p50_us: f64,
    pub p90_us: f64,
    pub p99_us: f64,
    pub p99_9_us: f64,
    pub p99_99_us: f64,
    pub max_us: f64,
    /// Points `(quantile, microseconds)` of the percentile plot.
    pub curve: Vec<(f64, f64)>,
}

impl LatencyReport {
    pub fn of(histogram: &Histogram<u64>) -> LatencyReport {
        if histogram.is_empty() {
            return LatencyReport::default();
        }
        let us = |ns: u64| ns as f64 / 1e3;
        let at = |q: f64| us(histogram.value_at_quantile(q));
        let mut curve: Vec<(f64, f64)> = histogram
            .iter_quantiles(8)
            .map(|step| (step.quantile_iterated_to(), us(step.value_iterated_to())))
            .collect();
        curve.dedup();
        LatencyReport {
            count: histogram.len(),
            min_us: us(histogram.min()),
            mean_us: histogram.mean() / 1e3,
            p50_us: at(0.5),
            p90_us: at(0.9),
            p99_us: at(0.99),
            p99_9_us: at(0.999),
            p99_99_us: at(0.9999),
            max_us: us(histogram.max()),
            curve,
        }
    }

    pub fn rows(&self) -> [(&'static str, f64); 6] {
        [
            ("p50", self.p50_us),
            ("p90", self.p90_us),
            ("p99", self.p99_us),
            ("p99.9", self.p99_9_us),
            ("p99.99", self.p99_99_us),
            ("max", self.max_us),
        ]
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Throughput {
    /// Length of the measured window in seconds.
    pub window_s: f64,
    pub requests: u64,
    pub records: u64,
    pub requests_per_s: f64,
    pub records_per_s: f64,
    /// Bytes per second. Produce runs count only the values of records, and runs with a consumer count whole batches.
    pub bytes_per_s: f64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ErrorCount {
    pub code: i16,
    pub name: String,
    pub count: u64,
}

/// Errors, retries and losses of the whole run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct TroubleReport {
    pub errors: Vec<ErrorCount>,
    pub retried: u64,
    pub failed: u64,
    pub unanswered: u64,
    pub connections_lost: u64,
    pub foreign_records: u64,
    #[serde(flatten)]
    pub faults: RecordFaults,
    /// Answers with a `throttle_time_ms`, and the sum of those times.
    #[serde(default)]
    pub throttled: u64,
    #[serde(default)]
    pub throttled_ms: u64,
    /// Nodes that were down, or had a replica of the topic out of sync.
    #[serde(default)]
    pub degraded_nodes: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CpuReport {
    pub client_us_per_request: f64,
    pub client_cores: f64,
    pub server: Option<ServerCpu>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ServerCpu {
    pub us_per_request: f64,
    pub us_per_record: f64,
    /// Average number of busy cores during the measured window.
    pub cores: f64,
    /// CPU usage of the idle server, in cores, measured before the load began.
    pub idle_cores: Option<f64>,
}

/// How many records the log grew by, and how many were acknowledged. Without idempotence, a retry can
/// append records a second time.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct LogGrowth {
    pub records: i64,
    pub acked: u64,
}

/// The results of one second of the run.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct SecondReport {
    /// The time at which this sample ends, in seconds since measuring began.
    pub at_s: f64,
    pub records_per_s: f64,
    pub bytes_per_s: f64,
    pub p50_us: f64,
    pub p99_us: f64,
    pub max_us: f64,
    pub errors: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RunSummary {
    pub tool: String,
    #[serde(default = "one")]
    pub method: usize,
    pub host: BenchHost,
    pub config: RunConfig,
    #[serde(default)]
    pub topic: Option<TopicFacts>,
    pub throughput: Throughput,
    /// The records that were acknowledged in all phases.
    #[serde(default)]
    pub acknowledged_records: u64,
    /// The requests that were answered in the measured window, without the fetches of an end-to-end run.
    #[serde(default)]
    pub answered_requests: u64,
    pub latency: LatencyReport,
    /// The latency from a produce request's scheduled send time to its acknowledgement. Set only in end-to-end runs.
    pub ack_latency: Option<LatencyReport>,
    /// How late the client itself sent its requests, compared with the schedule. Time spent waiting for a free
    /// in-flight slot is excluded. Large values mean that the client is the bottleneck. `None` in closed-loop runs.
    pub send_lag: Option<LatencyReport>,
    /// How often requests took over 10 ms. Those of one client thread whose waits overlap count once.
    #[serde(default)]
    pub stalls: u64,
    pub troubles: TroubleReport,
    pub cpu: Option<CpuReport>,
    pub log_growth: Option<LogGrowth>,
    /// The number of rejoins and the failover times of a consumer group benchmark. `None` for other benchmarks.
    #[serde(default)]
    pub groups: Option<GroupsReport>,
    pub failure: Option<String>,
    #[serde(default)]
    pub warnings: Vec<RunWarning>,
    pub seconds: Vec<SecondReport>,
}

impl RunSummary {
    pub fn new(config: RunConfig, outcome: &mut RunResults, log_growth: Option<LogGrowth>) -> RunSummary {
        let seconds_of = outcome.window_ns as f64 / SECOND as f64;
        let headline = outcome.headline();
        let throughput = Throughput {
            window_s: seconds_of,
            requests: headline.requests,
            records: headline.records,
            requests_per_s: headline.requests as f64 / seconds_of,
            records_per_s: headline.records as f64 / seconds_of,
            bytes_per_s: headline.bytes as f64 / seconds_of,
        };
        let cpu = outcome.cpu.map(|used| {
            let requests = outcome.answers.requests.max(1) as f64;
            let records = outcome.answers.records.max(1) as f64;
            let server = used.server_ns.map(|ns| ServerCpu {
                us_per_request: ns as f64 / 1e3 / requests,
                us_per_record: ns as f64 / 1e3 / records,
                cores: ns as f64 / used.wall_ns as f64,
                idle_cores: used.idle_cores,
            });
            CpuReport {
                client_us_per_request: used.client_ns as f64 / 1e3 / requests,
                client_cores: used.client_ns as f64 / used.wall_ns as f64,
                server,
            }
        });
        let seconds = outcome
            .points
            .iter()
            .filter(|point| point.length >= 0.05)
            .map(|point| SecondReport {
                at_s: point.at + point.length,
                records_per_s: point.records as f64 / point.length,
                bytes_per_s: point.bytes as f64 / point.length,
                p50_us: point.p50_ns as f64 / 1e3,
                p99_us: point.p99_ns as f64 / 1e3,
                max_us: point.max_ns as f64 / 1e3,
                errors: point.troubles,
            })
            .collect();
        let is_open = config.rate.is_some();
        let run = RunSummary {
            tool: TOOL.to_owned(),
            method: METHOD,
            host: BenchHost::here(),
            acknowledged_records: if config.mode == RunMode::Consume { 0 } else { outcome.acked },
            answered_requests: outcome.answers.requests,
            topic: None,
            throughput,
            latency: LatencyReport::of(outcome.latencies()),
            ack_latency: outcome.arrivals.is_some().then(|| LatencyReport::of(&outcome.answers.latencies)),
            send_lag: is_open.then(|| LatencyReport::of(&outcome.answers.send_lag)),
            stalls: headline.stalls,
            troubles: trouble_report(&outcome.troubles),
            cpu,
            log_growth,
            groups: None,
            failure: outcome.failure.clone(),
            warnings: Vec::new(),
            seconds,
            config,
        };
        RunSummary { warnings: warnings::of(&run), ..run }
    }

    /// Replaces what the flags have asked for with what the cluster has told.
    pub fn on_topic(mut self, facts: TopicFacts) -> RunSummary {
        let real = |(key, _): &(String, String)| Some((key.clone(), facts.settings.get(key)?.clone()));
        self.config.topic_config = self.config.topic_config.iter().filter_map(real).collect();
        self.config.partitions -= facts.idle_partitions.len();
        self.troubles.degraded_nodes = facts.nodes_down.union(&facts.nodes_out_of_sync).count() as u64;
        self.topic = Some(facts);
        RunSummary { warnings: warnings::of(&self), ..self }
    }

    pub fn label(&self) -> String {
        self.config.label.clone().unwrap_or_else(|| self.config.mode.name().to_owned())
    }

    /// Without idempotence, a producer's own retries repeat and reorder records, which is no fault of the broker.
    pub fn has_faults(&self) -> bool {
        let faults = self.troubles.faults;
        match !self.config.idempotent && self.troubles.retried > 0 {
            true => faults.lost + faults.damaged > 0,
            false => faults.total() > 0,
        }
    }

    /// Says what became of the records of an end-to-end run. Method 1 has not checked them.
    pub fn verdict(&self) -> Option<String> {
        let faults = self.troubles.faults;
        let is_checked = self.config.mode == RunMode::EndToEnd && self.method > 1;
        let mut verdict = faults.verdict(self.acknowledged_records, self.failure.is_none());
        if faults.total() > 0 && !self.has_faults() {
            verdict += ", as retries without idempotence allow";
        }
        (is_checked || faults.total() > 0).then_some(verdict)
    }

    /// Returns the records of a batch on average. A few more or fewer may arrive in a window than are acknowledged in it.
    pub fn mean_batch(&self) -> f64 {
        (self.throughput.records as f64 / self.answered_requests.max(1) as f64).min(self.config.batch as f64)
    }

    /// Returns what stands before a rate that the client has limited.
    pub fn at_least(&self) -> &'static str {
        let is_limited = self.warnings.iter().any(|warning| warning.kind == WarningKind::ClientLimited);
        if is_limited && self.config.rate.is_none() { "at least " } else { "" }
    }

    pub fn traits(&self) -> RunTraits {
        let config = &self.config;
        let mut traits = vec![
            ("their method of measuring", self.method.to_string()),
            ("their command", config.mode.name().to_owned()),
            ("the offered rate", config.rate.map_or("no limit".to_owned(), grouped)),
            ("the records' size", size(config.record_bytes as u64)),
            ("the batch", config.batch.to_string()),
            ("connections", config.connections.to_string()),
            ("requests in flight", config.in_flight.to_string()),
            ("acks", config.acks.clone()),
            ("idempotence", config.idempotent.to_string()),
            ("partitions", config.partitions.to_string()),
            ("the topic", self.topic.as_ref().map_or("not known".to_owned(), TopicFacts::line)),
            ("the load generator's host", self.host.line()),
        ];
        traits.extend(config.shaping.traits());
        traits
    }

    /// Returns whether every request succeeded and all acknowledged records are in the log.
    pub fn is_clean(&self) -> bool {
        let troubles = &self.troubles;
        let is_whole = self.log_growth.is_none_or(|growth| growth.records >= growth.acked as i64);
        self.failure.is_none()
            && troubles.failed == 0
            && troubles.unanswered == 0
            && !self.has_faults()
            && is_whole
    }

    /// Returns the text that is printed at the end of a run.
    pub fn text(&self) -> String {
        let mut lines = vec![String::new(), self.config.title()];
        if let Some(label) = &self.config.label {
            lines[1] = format!("{label}: {}", lines[1]);
        }
        lines.extend(self.verdict().map(|verdict| format!("records     {verdict}")));
        lines.extend(self.topic.iter().map(|topic| format!("topic       {}", topic.line())));
        let through = &self.throughput;
        let requests = match self.config.mode {
            RunMode::Produce => format!("   {} requests/s", grouped(through.requests_per_s)),
            RunMode::Consume | RunMode::EndToEnd => {
                format!("   {} fetches/s", grouped(through.requests_per_s))
            }
            RunMode::Groups | RunMode::Embedded => String::new(),
        };
        lines.push(format!(
            "throughput  {}{} {}/s   {}{requests}   over {}",
            self.at_least(),
            grouped(through.records_per_s),
            self.config.unit(),
            byte_rate(through.bytes_per_s),
            us(through.window_s * 1e6)
        ));
        lines.push(format!("latency     {}   ({})", row(&self.latency), self.config.latency_meaning()));
        if let Some(acks) = &self.ack_latency {
            lines.push(format!("  to ack    {}", row(acks)));
        }
        lines.push(format!("stalls      {} over 10 ms   (waits that overlap count once)", self.stalls));
        if let Some(lag) = self.send_lag.as_ref().filter(|lag| lag.count > 0) {
            lines.push(format!(
                "send lag    p50 {}   p99 {}   max {}   (this client's own lateness)",
                us(lag.p50_us),
                us(lag.p99_us),
                us(lag.max_us)
            ));
        }
        if let Some(cpu) = &self.cpu {
            if let Some(server) = &cpu.server {
                let idle = server
                    .idle_cores
                    .map_or(String::new(), |idle| format!("; idle before {:.2} %", idle * 100.0));
                // Commits and heartbeats are requests themselves.
                let per_record = match self.config.mode {
                    RunMode::Groups => String::new(),
                    _ => format!("   {:.3} us/record", server.us_per_record),
                };
                lines.push(format!(
                    "server CPU  {:.2} us/request{per_record}   {:.0} % of a core{idle}",
                    server.us_per_request,
                    server.cores * 100.0
                ));
            }
            lines.push(format!(
                "client CPU  {:.2} us/request   {:.0} % of a core",
                cpu.client_us_per_request,
                cpu.client_cores * 100.0
            ));
        }
        if let Some(growth) = self.log_growth {
            lines.push(format!(
                "log         grew by {} records, {} of this run {}",
                grouped(growth.records as f64),
                grouped(growth.acked as f64),
                if self.config.acks == "0" { "sent" } else { "acknowledged" }
            ));
        }
        for (name, value) in self.groups.iter().flat_map(GroupsReport::facts) {
            lines.push(format!("{name:<12}{value}"));
        }
        lines.push(format!("troubles    {}", self.troubles.line()));
        lines.extend(self.warnings.iter().map(|warning| format!("warning     {}", warning.text)));
        if let Some(failure) = &self.failure {
            lines.push(format!("STOPPED     {failure}"));
        }
        lines.join("\n")
    }
}

fn us(us: f64) -> String {
    nanos((us * 1e3) as u64)
}

fn row(latency: &LatencyReport) -> String {
    if latency.count == 0 {
        return "no samples".to_owned();
    }
    latency.rows().map(|(name, value)| format!("{name} {}", us(value))).join("   ")
}

fn trouble_report(troubles: &TroubleCounts) -> TroubleReport {
    let errors = troubles.errors.iter();
    TroubleReport {
        errors: errors
            .map(|(code, count)| ErrorCount { code: *code, name: error_name(*code), count: *count })
            .collect(),
        retried: troubles.retried,
        failed: troubles.failed,
        unanswered: troubles.unanswered,
        connections_lost: troubles.connections_lost,
        foreign_records: troubles.foreign,
        faults: RecordFaults::default(),
        throttled: troubles.throttled,
        throttled_ms: troubles.throttled_ms,
        degraded_nodes: 0,
    }
}

impl TroubleReport {
    pub fn line(&self) -> String {
        let mut parts: Vec<String> = self
            .errors
            .iter()
            .map(|error| format!("{} x {}", grouped(error.count as f64), error.name))
            .collect();
        for (count, what) in [
            (self.retried, "retried"),
            (self.failed, "refused for good"),
            (self.unanswered, "not answered in time (in the latencies with their age)"),
            (self.connections_lost, "connections lost"),
            (self.foreign_records, "records of others on the topic"),
            (self.degraded_nodes, "of the nodes down or out of sync"),
        ] {
            if count > 0 {
                parts.push(format!("{} {what}", grouped(count as f64)));
            }
        }
        if parts.is_empty() { "none".to_owned() } else { parts.join(", ") }
    }
}
