//! Metrics of mirrors. A node reports the lag of the partitions that it leads.

use highwater_mirror::status::{NodeReports, STATES, TopicFigures, state_name};

use super::{Exposition, Family, MetricKind, gauge};
use crate::metadata::mirrors::Mirrors;

const TOPICS: [Family<TopicFigures>; 2] = [
    gauge(
        "mirror_lag_records",
        "Offsets that the source had at its last answer, and the copy lacks.",
        |of| of.lag,
    ),
    gauge("mirror_lag_seconds", "Time since the copy last had all that the source had.", |of| {
        of.lag_ms / 1000
    }),
];

pub(crate) fn render(mirrors: &Mirrors, reports: &NodeReports) -> String {
    let mut out = Exposition::default();
    if mirrors.specs.is_empty() {
        return out.text;
    }
    for family in &TOPICS {
        let name = out.head(family);
        for report in reports.iter().flatten() {
            for (topic, figures) in &report.topics {
                out.sample(&name, &[("mirror", &report.mirror), ("topic", topic)], (family.value)(figures));
            }
        }
    }
    let name = "highwater_mirror_has_problem";
    out.family(name, MetricKind::Gauge, "1 if `highwater mirror status` names an error of this node.");
    for spec in &mirrors.specs {
        let has_problem = reports.iter().flatten().any(|of| *of.mirror == spec.name && of.problem.is_some());
        out.sample(name, &[("mirror", &spec.name)], u64::from(has_problem || reports.is_err()));
    }
    let name = "highwater_mirror_topics";
    out.family(name, MetricKind::Gauge, "Topics of the whole cluster in each state.");
    for (spec, state) in mirrors.specs.iter().flat_map(|spec| STATES.map(|state| (spec, state))) {
        let count =
            mirrors.copies_of(&spec.name).filter(|(_, copy)| state_name(&copy.state) == state).count();
        out.sample(name, &[("mirror", &spec.name), ("state", &state)], count as u64);
    }
    out.text
}
