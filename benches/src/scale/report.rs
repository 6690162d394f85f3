//! Shows the steps of `scale` as a table and as a page with plots.

use super::ScaleStep;
use super::crossing::CrossingLoads;
use crate::report::html::document;
use crate::report::plot::{AxisScale, AxisTick, Chart, ChartSeries, escape, micros};
use crate::units::grouped;

/// A plot's title, the unit of its values, and its value of a step.
type Plot = (&'static str, &'static str, fn(&ScaleStep) -> f64);

const PLOTS: [Plot; 6] = [
    ("Records per second", "count", |step| step.records_per_s),
    ("p99 at that rate", "us", |step| step.p99_us),
    ("Efficiency: the rate of a shard, in percent of the first step", "count", |step| {
        step.efficiency * 100.0
    }),
    ("Records per second, in requests that span shards", "count", |step| step.crossing.spanning.per_s),
    ("Offset commits per second", "count", |step| step.crossing.commits.per_s),
    ("Transactions per second", "count", |step| step.crossing.transactions.per_s),
];

pub(super) fn text(steps: &[ScaleStep]) -> String {
    let mut text =
        "shards    records/s       p99  efficiency  for a record: CPU  calls  messages  limit\n".to_owned();
    for step in steps {
        text += &format!(
            "{:>6}{} {:>11} {:>9} {:>9.0} % {:>15.2} µs {:>6.3} {:>9.4}  {}\n",
            step.shards,
            if step.is_pinned { ' ' } else { '*' },
            grouped(step.records_per_s),
            micros(step.p99_us),
            step.efficiency * 100.0,
            step.cpu_us_per_record,
            step.system_calls_per_record,
            step.messages_per_record,
            step.limit
        );
    }
    text += "\nshards  across cores                  per second       p99  for one: CPU  messages\n";
    for ScaleStep { shards, crossing: CrossingLoads { spanning, commits, transactions }, .. } in steps {
        for (name, load) in [
            ("records in spanning requests", spanning),
            ("offset commits", commits),
            ("transactions", transactions),
        ] {
            text += &format!(
                "{shards:>6}  {name:<28} {:>11} {:>9} {:>10.2} µs {:>9.4}\n",
                grouped(load.per_s),
                micros(load.p99_us),
                load.cpu_us_each,
                load.messages_each
            );
        }
    }
    if steps.iter().any(|step| !step.is_pinned) {
        text += "* unpinned, for lack of cores: only the cost of a record says anything\n";
    }
    text
}

pub(super) fn page(steps: &[ScaleStep]) -> String {
    let x = |step: &ScaleStep| f64::from(step.shards).log2();
    let first = steps.first().map_or(0.0, x);
    let chart = |(at, (title, y_unit, y)): (usize, Plot)| Chart {
        id: format!("plot-{at}"),
        width: 960.0,
        height: 260.0,
        x_title: "shards".into(),
        x_ticks: steps.iter().map(|step| AxisTick { at: x(step), label: step.shards.to_string() }).collect(),
        x_range: (first, steps.last().map_or(0.0, x).max(first + 1.0)),
        y_title: title.into(),
        y_scale: AxisScale::Linear,
        y_unit,
        x_unit: "shards",
        series: vec![ChartSeries {
            name: title.into(),
            class: "c0".into(),
            points: steps.iter().map(|step| (x(step), y(step))).collect(),
            is_dashed: false,
            is_area: false,
            spread: Vec::new(),
        }],
    };
    let charts: Vec<Chart> = PLOTS.into_iter().enumerate().map(chart).collect();
    let title = "How this host scales";
    let mut body = format!(
        "<header><h1>{title}</h1></header><section class=\"scroll\"><pre>{}</pre></section>",
        escape(&text(steps))
    );
    for chart in &charts {
        body += &format!("<section><h2>{}</h2>{}</section>", chart.y_title, chart.svg());
    }
    document(title, &body, &charts)
}
