//! The state of mirrors, from the metadata and from what each node reports.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use highwater_metadata::image::Image;
use highwater_metadata::mirrors::{CopyState, MirrorSpec};
use highwater_metadata::topic_config::shorten;
use highwater_shards::ids::NodeId;
use serde::{Deserialize, Serialize};

use crate::leftovers::Leftover;
use crate::topics::doubts;

/// What to do about a failed topic.
pub const REMEDY: &str = "`highwater mirror recopy` copies it again, and keeps the offsets of its groups. To keep what the copy has instead, \
                          run `highwater mirror promote --accept-loss`";

pub fn unknown(mirror: &str) -> String {
    format!("there is no mirror {:?}; `highwater mirror status` lists them", shorten(mirror))
}

/// Sums over partitions of one topic.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct TopicFigures {
    /// Those whose end the source has told.
    pub partitions: usize,
    pub records: u64,
    pub lag: u64,
    /// The longest.
    pub lag_ms: u64,
    pub problem: Option<String>,
}

impl TopicFigures {
    pub(crate) fn add(&mut self, other: &Self) {
        self.partitions += other.partitions;
        self.records = self.records.saturating_add(other.records);
        self.lag = self.lag.saturating_add(other.lag);
        self.lag_ms = self.lag_ms.max(other.lag_ms);
        self.problem = self.problem.take().or_else(|| other.problem.clone());
    }
}

/// What one node knows of one mirror.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct NodeReport {
    pub mirror: Arc<str>,
    pub problem: Option<String>,
    pub groups: Option<usize>,
    /// For the partitions that the node leads.
    pub topics: Vec<(Arc<str>, TopicFigures)>,
    pub skipped: Vec<Arc<str>>,
    /// Those of groups. Nodes send them apart, since older releases would not read a longer report.
    #[serde(skip)]
    pub leftovers: Vec<Leftover>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct TopicStatus {
    pub name: Arc<str>,
    pub state: String,
    /// In offsets, as is `records`. All three are `None` while they are unknown for a partition, and unless it is `copying`.
    pub lag: Option<u64>,
    pub records: Option<u64>,
    /// The time since the copy last had all that the source had.
    pub lag_seconds: Option<u64>,
    pub reason: Option<String>,
    /// The partitions that have yet to be compared with the source.
    #[serde(default)]
    pub unverified: usize,
}

impl TopicStatus {
    pub fn needs_operator(&self) -> bool {
        matches!(&*self.state, "failed" | "stranded")
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MirrorStatus {
    pub name: String,
    pub definition: MirrorSpec,
    pub error: Option<String>,
    /// How many groups have offsets in the topics that are `copying`.
    pub groups: Option<usize>,
    pub topics: Vec<TopicStatus>,
    /// What a move would leave behind now.
    #[serde(default)]
    pub leftovers: Vec<Leftover>,
}

pub const STATES: [&str; 5] = ["copying", "failed", "promoting", "promoted", "stranded"];

pub fn state_name(state: &CopyState) -> &'static str {
    STATES[match state {
        CopyState::Copying => 0,
        CopyState::Failed(_) => 1,
        CopyState::Promoting(_) => 2,
        CopyState::Promoted => 3,
        CopyState::Stranded(_) => 4,
    }]
}

/// A node's answer, or why it runs no mirrors.
pub type NodeReports = Result<Vec<NodeReport>, String>;

pub fn of(spec: &MirrorSpec, image: &Image, nodes: &BTreeMap<NodeId, NodeReports>) -> MirrorStatus {
    let (mut error, mut groups, mut topics) = (None, None, BTreeMap::new());
    let mut leftovers = BTreeSet::new();
    let mut figures = BTreeMap::<&str, TopicFigures>::new();
    for (node, reports) in nodes {
        let report = reports.iter().flatten().find(|report| *report.mirror == spec.name);
        let problem = reports.as_ref().err().or(report.and_then(|report| report.problem.as_ref()));
        error = error.or_else(|| Some(format!("node {node}: {}", problem?)));
        let Some(report) = report else { continue };
        groups = groups.or(report.groups);
        report.topics.iter().for_each(|(topic, more)| figures.entry(topic).or_default().add(more));
        leftovers
            .extend(report.leftovers.iter().cloned().chain(report.skipped.iter().map(Leftover::skipped)));
        for name in &report.skipped {
            let reason = Some("another local topic has this name".into());
            topics.insert(
                name,
                TopicStatus { name: Arc::clone(name), state: "skipped".into(), reason, ..Default::default() },
            );
        }
    }
    for (topic, copy) in
        image.mirrors.copies_of(&spec.name).filter_map(|(id, copy)| Some((image.topic_by_id(*id)?, copy)))
    {
        let known = figures.get(&*topic.name);
        let copying = known.filter(|_| copy.state == CopyState::Copying);
        let whole = copying.filter(|known| known.partitions == topic.partitions.len());
        let is_led = |leader: NodeId| nodes.get(&leader).is_some_and(Result::is_ok);
        let unled = topic.partitions.iter().position(|state| !state.leader.is_some_and(is_led));
        let reason = match &copy.state {
            CopyState::Failed(why) | CopyState::Stranded(why) => Some(why.to_string()),
            CopyState::Promoted => None,
            _ => unled
                .map(|index| format!("partition {index} has no leader here that runs mirrors and answers"))
                .or_else(|| known?.problem.clone()),
        };
        let status = TopicStatus {
            name: Arc::clone(&topic.name),
            state: state_name(&copy.state).into(),
            lag: whole.map(|known| known.lag),
            records: whole.map(|known| known.records),
            lag_seconds: whole.map(|known| known.lag_ms / 1000),
            reason,
            unverified: if copy.state == CopyState::Copying { doubts(topic, image).count() } else { 0 },
        };
        leftovers.extend(Leftover::gap(topic, image));
        topics.insert(&topic.name, status);
    }
    MirrorStatus {
        name: spec.name.clone(),
        definition: spec.clone(),
        error,
        groups,
        topics: topics.into_values().collect(),
        leftovers: leftovers.into_iter().collect(),
    }
}
