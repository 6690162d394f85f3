//! Renders the page of one run of `cluster`, or of several for comparison.

use std::collections::BTreeSet;

use super::limit::NodeLoad;
use super::summary::{ClusterSummary, RateFigures, Spread};
use super::survey::SurveyedNode;
use crate::report::html::{COLORS, banner, date, document, legend, tile};
use crate::report::plot::{AxisScale, AxisTick, Chart, ChartSeries, escape, micros, nice_step, si};
use crate::units::{byte_rate, counted, grouped, percent, size};

/// A column's heading, and its cell in a row. A column without any cell is left out.
type Column<T> = (&'static str, fn(&T) -> Option<String>);

const RATES: [Column<RateFigures>; 8] = [
    ("Offered records/s", |it| Some(it.offered())),
    ("Received", |it| Some(grouped(it.records_per_s.median))),
    ("Rounds held", |it| it.offered_per_s.map(|_| it.held())),
    ("Batch", |it| Some(it.shape.batch.to_string())),
    ("p50", |it| Some(micros(it.p50_us.median))),
    ("p99", |it| Some(it.p99_us.text(micros))),
    ("Slowest", |it| Some(micros(it.max_us.max))),
    ("To the ack: p50, p99", |it| {
        Some(format!("{}, {}", micros(it.ack_p50_us.median), micros(it.ack_p99_us.median)))
    }),
];
const LOADS: [Column<NodeLoad>; 8] = [
    ("Node", |it| Some(it.id.to_string())),
    ("From producers", |it| Some(byte_rate(it.produced_bytes_per_s))),
    ("To the journal", |it| Some(byte_rate(it.written_bytes_per_s))),
    ("Commit", |it| Some(micros(it.append_s * 1e6))),
    ("Wait for the disk", |it| Some(micros(it.disk_wait_s * 1e6))),
    ("Flush", |it| Some(micros(it.flush_s * 1e6))),
    ("Slowest follower", |it| {
        let (node, seconds) = it.follower_ack_s.iter().max_by(|a, b| a.1.total_cmp(b.1))?;
        Some(format!("node {node}, {}", micros(seconds * 1e6)))
    }),
    ("Control core's lag", |it| Some(micros(it.control_lag_s * 1e6))),
];
const HOSTS: [Column<SurveyedNode>; 9] = [
    ("Node", |it| Some(format!("{}{}", it.listed.id, if it.listed.is_down { " (down)" } else { "" }))),
    ("Address", |it| Some(it.address())),
    ("Rack", |it| it.listed.rack.clone()),
    ("Version", |it| it.version.clone()),
    ("Shards", |it| Some(it.shards?.to_string())),
    ("Pinned to", |it| {
        it.cores
            .as_ref()
            .map(|cores| if cores.is_empty() { "no cores".to_owned() } else { format!("{cores:?}") })
    }),
    ("I/O", |it| it.io.clone()),
    ("Free disk", |it| Some(format!("{} of {}", size(it.disk?.free_bytes), size(it.disk?.total_bytes)))),
    ("Longest round trip", |it| Some(micros(it.round_trip_s? * 1e6))),
];

pub fn page(runs: &[ClusterSummary]) -> String {
    let is_single = runs.len() == 1;
    let name = |(number, run): (usize, &ClusterSummary)| match &run.label {
        _ if is_single => String::new(),
        Some(label) => format!("{label}: "),
        None => format!("Run {number}: "),
    };
    let names = Vec::from_iter((1..).zip(runs).map(name));
    let mut body = String::new();
    for (run, name) in runs.iter().zip(&names) {
        headline(&mut body, run, &run.label.as_ref().map_or(name.clone(), |label| format!("{label}: ")));
    }
    let chart = curve(runs, &names);
    let mut drawing = String::new();
    legend(&mut drawing, chart.series.iter().map(|it| (it.name.as_str(), it.class.as_str(), it.is_dashed)));
    body += &section(
        "Latency against the rate",
        "From when a record was due until its consumer had it. A dot is the median of the rounds, and a bar their range.",
        &(drawing + &chart.svg()),
    );
    body.extend(runs.iter().zip(&names).map(|(run, name)| details(run, name)));
    document(
        &if is_single { runs[0].title() } else { format!("{} runs compared", runs.len()) },
        &body,
        &[chart],
    )
}

fn section(title: &str, sentence: &str, markup: &str) -> String {
    format!(
        "<section><h2>{}</h2><p class=\"sub\">{}</p>{markup}</section>\n",
        escape(title),
        escape(sentence)
    )
}

fn row(tag: &str, cells: impl IntoIterator<Item = String>) -> String {
    format!(
        "<tr>{}</tr>",
        String::from_iter(cells.into_iter().map(|cell| format!("<{tag}>{}</{tag}>", escape(&cell))))
    )
}

fn table<T>(columns: &[Column<T>], rows: &[T]) -> String {
    let columns = Vec::from_iter(columns.iter().filter(|(_, cell)| rows.iter().any(|it| cell(it).is_some())));
    let head = row("th", columns.iter().map(|column| column.0.to_owned()));
    let rows = rows.iter().map(|it| row("td", columns.iter().map(|(_, cell)| cell(it).unwrap_or_default())));
    format!("<div class=\"scroll\"><table>{head}{}</table></div>", String::from_iter(rows))
}

fn headline(body: &mut String, run: &ClusterSummary, name: &str) {
    *body += &format!(
        "<header><div class=\"brand\">{} · {}</div><h1>{}</h1><p>{}</p></header>\n",
        escape(&run.tool),
        date(run.started_unix_ms),
        escape(&format!("{name}{}", run.title())),
        escape(&run.topic.line())
    );
    banner(body, &run.cautions());
    *body += "<div class=\"tiles\">";
    let top = run.top.records_per_s;
    let range =
        format!("{} to {} in {}", grouped(top.min), grouped(top.max), counted(run.top.rounds, "round"));
    tile(body, "Top rate", &grouped(top.median), "records/s", &range);
    tile(body, "Data at the top rate", &run.top_bytes(), "", "produced, and also consumed");
    let mut held = run.ladder.iter().filter(|rate| rate.rounds_not_held == 0);
    for rate in held.next().into_iter().chain(held.next_back()) {
        let median = format!("end to end; p50 {}", micros(rate.p50_us.median));
        tile(body, &format!("p99 at {} records/s", rate.offered()), &micros(rate.p99_us.median), "", &median);
    }
    *body += "</div>\n";
    body.extend(run.limit.iter().map(|limit| {
        format!(
            "<section><h2>The limit: {}</h2>{}.</section>\n",
            escape(&limit.name),
            escape(&limit.evidence)
        )
    }));
}

fn curve(runs: &[ClusterSummary], names: &[String]) -> Chart {
    let mut series = Vec::new();
    for (at, (run, name)) in runs.iter().zip(names).enumerate() {
        let line = |percentile: &str, is_dashed: bool, figure: fn(&RateFigures) -> Spread| {
            let points = run
                .ladder
                .iter()
                .filter_map(|rate| Some((rate.offered_per_s?, figure(rate))))
                .filter(|(_, y)| y.median > 0.0);
            ChartSeries {
                name: format!("{name}{percentile}"),
                class: format!("c{}", if runs.len() == 1 { usize::from(is_dashed) } else { at % COLORS }),
                points: points.clone().map(|(x, y)| (x, y.median)).collect(),
                spread: points.map(|(x, y)| (x, y.min, y.max)).collect(),
                is_dashed,
                is_area: false,
            }
        };
        series.extend([line("p50", false, |rate| rate.p50_us), line("p99", true, |rate| rate.p99_us)]);
    }
    let top = runs.iter().map(|run| run.top.records_per_s.median).fold(1.0, f64::max);
    let ticks = (0..=10).map(|nth| f64::from(nth) * nice_step(top / 10.0)).filter(|at| *at <= top);
    Chart {
        id: "curve".to_owned(),
        width: 1040.0,
        height: 340.0,
        x_title: "offered records/s".to_owned(),
        x_ticks: ticks.map(|at| AxisTick { at, label: si(at) }).collect(),
        x_range: (0.0, top),
        y_title: "latency".to_owned(),
        y_scale: AxisScale::Log,
        y_unit: "us",
        x_unit: "rate",
        series,
    }
}

fn details(run: &ClusterSummary, name: &str) -> String {
    let part =
        |title: &str, sentence: &str, markup: String| section(&format!("{name}{title}"), sentence, &markup);
    let rates = Vec::from_iter(run.ladder.iter().chain([&run.top]).cloned());
    let sentence =
        format!("Each partition had a producer with acks=all and a consumer, and {}.", run.arrivals());
    let mut all = part("Rates", &sentence, table(&RATES, &rates));
    if !run.load.nodes.is_empty() {
        let markup = table(&LOADS, &run.load.nodes) + &String::from_iter(run.load.nodes.iter().map(cores));
        all += &part(
            "Load at the top rate",
            "The times are means. Each box shows how busy one shard's core was.",
            markup,
        );
    }
    let (host, own) = (&run.host, &run.load.generator);
    let sentence = format!(
        "The load generator had {} ({}, Linux {}). At the top rate it used {:.2} of them, and its host was {} busy.",
        counted(host.cores, "core"),
        host.cpu,
        host.kernel,
        own.cores,
        percent(own.host_busy)
    );
    all += &part("Hosts", &sentence, table(&HOSTS, &run.nodes) + &settings(&run.nodes));
    all + &part("Repeat this run", "", format!("<code>{}</code>", escape(&run.command)))
}

fn cores(node: &NodeLoad) -> String {
    let boxes = node.shards.iter().enumerate().map(|(at, shard)| {
        format!(
            "<span title=\"shard {at}\" style=\"--busy:{:.0}%\">{}</span>",
            shard.busy * 100.0,
            percent(shard.busy)
        )
    });
    format!("<div class=\"cores\"><b>node {}</b>{}</div>", node.id, String::from_iter(boxes))
}

fn settings(nodes: &[SurveyedNode]) -> String {
    let mut rows = row(
        "th",
        [String::new()].into_iter().chain(nodes.iter().map(|node| format!("node {}", node.listed.id))),
    );
    for key in BTreeSet::from_iter(nodes.iter().flat_map(|node| node.settings.keys())) {
        let values = nodes.iter().map(|node| node.settings.get(key).cloned().unwrap_or_default());
        rows += &row("td", [key.clone()].into_iter().chain(values));
    }
    format!(
        "<details class=\"scroll\"><summary>The brokers' settings</summary><table>{rows}</table></details>"
    )
}
