//! Renders the page of one run of `cluster`, or of several for comparison.

use std::collections::BTreeSet;

use super::limit::NodeLoad;
use super::summary::{ClusterSummary, RateFigures, RatePoint, Spread};
use super::survey::SurveyedNode;
use crate::cli::LatencyOrigin;
use crate::report::html::{COLORS, all_well, banner, date, document, legend, tile};
use crate::report::plot::{AxisScale, AxisTick, Chart, ChartSeries, escape, micros, nice_step, si};
use crate::report::unlike::differences;
use crate::units::{byte_rate, counted, grouped, percent, size};

/// A column's heading, and its cell in a row. A column without any cell is left out.
type Column<T> = (&'static str, fn(&T) -> Option<String>);

const RATES: [Column<RateFigures>; 9] = [
    ("Offered records/s", |it| Some(it.offered())),
    ("Received", |it| Some(grouped(it.records_per_s.median))),
    ("Rounds held", |it| it.offered_per_s.map(|_| it.held())),
    ("Producers", |it| Some(it.shape.producers.to_string())),
    ("Mean batch", |it| Some(grouped(it.mean_batch.unwrap_or(it.shape.batch as f64)))),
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
    banner(&mut body, &differences(&Vec::from_iter(runs.iter().map(ClusterSummary::traits))));
    for (run, name) in runs.iter().zip(&names) {
        headline(&mut body, run, &run.label.as_ref().map_or(name.clone(), |label| format!("{label}: ")));
    }
    let origin = match runs.iter().all(|run| run.clients.latency_from == LatencyOrigin::Record) {
        true => "a record was due",
        false if is_single => "a record's batch was ready",
        false => "a record or its batch was due",
    };
    let mut charts = vec![curve(runs, &names)];
    body += &section(
        "Latency against the rate",
        &format!(
            "From when {origin} until its consumer had the record. A dot is the median of the rounds, and a bar their range."
        ),
        &drawing(&charts[0]),
    );
    if runs.iter().any(|run| !run.timeline.is_empty()) {
        charts.push(timeline(runs, &names));
        body += &section(
            "The rate over time",
            "Records per second. A lasting drop of the top rate, or below the offered rate, can be the end of a volume's burst credit.",
            &drawing(&charts[1]),
        );
    }
    body.extend(runs.iter().zip(&names).map(|(run, name)| details(run, name)));
    document(
        &if is_single { runs[0].title() } else { format!("{} runs compared", runs.len()) },
        &body,
        &charts,
    )
}

fn drawing(chart: &Chart) -> String {
    let mut markup = String::new();
    legend(&mut markup, chart.series.iter().map(|it| (it.name.as_str(), it.class.as_str(), it.is_dashed)));
    markup + &chart.svg()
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
        "<header><div class=\"brand\">{} · method {} · {}</div><h1>{}</h1><p>{}</p><p>{}</p></header>\n",
        escape(&run.tool),
        run.method,
        date(run.started_unix_ms),
        escape(&format!("{name}{}", run.title())),
        escape(&run.topic.line()),
        escape(&run.load_line())
    );
    if run.totals.faults.total() == 0 {
        all_well(body, &run.arrivals());
    }
    banner(body, &run.cautions());
    *body += "<div class=\"tiles\">";
    let top = run.top.records_per_s;
    let range =
        format!("{} to {} in {}", grouped(top.min), grouped(top.max), counted(run.top.rounds, "round"));
    let name = if run.top_is_lower_bound { "Top rate: at least" } else { "Top rate" };
    tile(body, name, &grouped(top.median), "records/s", &range);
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
        let line = |percentile: &str, is_dashed: bool, figure: fn(&RateFigures) -> Spread, is_held: bool| {
            let points = run
                .ladder
                .iter()
                .filter(|rate| (rate.rounds_not_held == 0) == is_held)
                .filter_map(|rate| Some((rate.offered_per_s?, figure(rate))))
                .filter(|(_, y)| y.median > 0.0);
            let (remark, class) = if is_held { ("", "") } else { (", rate not held", " missed") };
            ChartSeries {
                name: format!("{name}{percentile}{remark}"),
                class: format!(
                    "c{}{class}",
                    if runs.len() == 1 { usize::from(is_dashed) } else { at % COLORS }
                ),
                points: points.clone().map(|(x, y)| (x, y.median)).collect(),
                spread: points.map(|(x, y)| (x, y.min, y.max)).collect(),
                is_dashed,
                is_area: false,
            }
        };
        for is_held in [true, false] {
            series.extend([
                line("p50", false, |rate| rate.p50_us, is_held),
                line("p99", true, |rate| rate.p99_us, is_held),
            ]);
        }
    }
    series.retain(|line| !line.points.is_empty());
    let offered = series.iter().flat_map(|line| &line.points).map(|point| point.0);
    let top = runs.iter().map(|run| run.top.records_per_s.median).chain(offered).fold(1.0, f64::max);
    Chart {
        id: "curve".to_owned(),
        width: 1040.0,
        height: 340.0,
        x_title: "offered records/s".to_owned(),
        x_ticks: ticks(top),
        x_range: (0.0, top),
        y_title: "latency".to_owned(),
        y_scale: AxisScale::Log,
        y_unit: "us",
        x_unit: "rate",
        series,
    }
}

fn ticks(end: f64) -> Vec<AxisTick> {
    let all = (0..=10).map(|nth| f64::from(nth) * nice_step(end / 10.0)).filter(|at| *at <= end);
    all.map(|at| AxisTick { at, label: si(at) }).collect()
}

fn timeline(runs: &[ClusterSummary], names: &[String]) -> Chart {
    let mut series = Vec::new();
    for (at, (run, name)) in runs.iter().zip(names).enumerate() {
        let line = |what: &str, color: usize, figure: fn(&RatePoint) -> Option<f64>| ChartSeries {
            name: format!("{name}{what}"),
            class: format!("c{}", if runs.len() == 1 { color } else { at % COLORS }),
            points: run.timeline.iter().filter_map(|point| Some((point.at_s, figure(point)?))).collect(),
            spread: Vec::new(),
            is_dashed: false,
            is_area: false,
        };
        series.extend([
            line("search", 3, |it| it.is_search.then_some(it.records_per_s)),
            line("top rate", 2, |it| it.is_top().then_some(it.records_per_s)),
            line("received", 0, |it| it.offered_per_s.map(|_| it.records_per_s)),
            ChartSeries { is_dashed: true, ..line("offered", 1, |it| it.offered_per_s) },
        ]);
    }
    series.retain(|line| !line.points.is_empty());
    let end = series.iter().flat_map(|line| &line.points).map(|point| point.0).fold(1.0, f64::max);
    Chart {
        id: "timeline".to_owned(),
        width: 1040.0,
        height: 220.0,
        x_title: "seconds since the start".to_owned(),
        x_ticks: ticks(end),
        x_range: (0.0, end),
        y_title: "records/s".to_owned(),
        y_scale: AxisScale::Linear,
        y_unit: "count",
        x_unit: "seconds",
        series,
    }
}

fn details(run: &ClusterSummary, name: &str) -> String {
    let part =
        |title: &str, sentence: &str, markup: String| section(&format!("{name}{title}"), sentence, &markup);
    let rates = Vec::from_iter(run.ladder.iter().chain([&run.top]).cloned());
    let sentence = "The producers are those of each partition. Without a limit, the load is a closed loop, whose latency is that of the requests it keeps in flight.";
    let mut all = part("Rates", sentence, table(&RATES, &rates));
    if let Some((line, catch_up)) = run.catch_up_line().zip(run.catch_up.as_ref()) {
        all += &part(
            "Beside a reader that catches up",
            &(line + "."),
            table(&RATES, std::slice::from_ref(&catch_up.beside)),
        );
    }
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
