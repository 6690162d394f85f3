//! The damage of a cluster's replicas, as `GET /cluster/damage` returns it, and the safest next step for each. The admin
//! page and the commands share it, so that they give the same advice. This code does no I/O.

use std::collections::BTreeMap;

use highwater_shards::ids::NodeId;
use highwater_shards::log::disk::FolderName;
use highwater_shards::repair::{DamagedReplica, RepairState, RepairStats};
use highwater_shards::sort;
use serde::{Deserialize, Serialize};

pub use super::no_report::NoReportReason;
use super::set_aside::SetAsideInventory;
use crate::metadata::collect::Collect as _;
use crate::metadata::image::Image;
use crate::text::command;

/// The most ranges of one replica that a message names.
const RANGES_NAMED_MAX: usize = 4;

/// What the nodes know of damage.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct DamageSurvey {
    /// The nodes that answered.
    pub nodes: BTreeMap<NodeId, RepairTotals>,
    /// The other nodes. Nothing is known of their replicas.
    pub unknown: BTreeMap<NodeId, NoReportReason>,
    /// The replicas that are damaged or that compare their log, the most urgent first.
    pub replicas: Vec<DamageFinding>,
    /// The number of damaged replicas that are left out, because each shard lists only its first ones.
    pub unlisted: u64,
    /// `None` in the answer of an older release.
    pub set_aside: Option<SetAsideInventory>,
}

/// One node's answer.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct NodeRepairReport {
    pub started_ms: i64,
    pub shards: Vec<RepairStats>,
}

/// The figures of [`RepairStats`], summed over a node's shards.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RepairTotals {
    /// When the node started, in ms since 1970. A start resets the counters, and ends a check of all segments.
    pub started_ms: i64,
    pub damaged: u64,
    pub unrepairable: u64,
    pub comparing: u64,
    pub checks_left: u64,
    pub scrubbed_bytes: u64,
    pub repairs: u64,
    pub fetched_bytes: u64,
    pub lost_offsets: u64,
    pub set_aside_offsets: u64,
}

/// A replica that is damaged, or that is elected and does not lead yet.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DamageFinding {
    pub topic: String,
    pub partition: u32,
    pub node: NodeId,
    /// The replica's folder, within the data directory.
    pub folder: String,
    pub leader: Option<NodeId>,
    pub replicas: Vec<NodeId>,
    /// The first ranges that cannot be read.
    pub holes: Vec<HoleRange>,
    /// The offset from which records may have been lost with a part of the journal.
    pub lost_from: Option<u64>,
    pub state: RepairStateJson,
    /// How much of a segment is written, in the state `rewriting`.
    pub percent: Option<u8>,
    pub next: RepairAdvice,
    /// The nodes that `next` concerns. The replica's own node means that it waits for disk space.
    pub waits_for: Vec<NodeId>,
}

/// The offsets `from..to`. An empty range is damage to a file that costs no record.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HoleRange {
    pub from: u64,
    pub to: u64,
}

/// A [`RepairState`] in the form of JSON.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RepairStateJson {
    Comparing,
    Rewriting,
    Rereading,
    Unrepairable,
    #[default]
    #[serde(other)]
    Waiting,
}

/// The safest step that lets a repair go on, the most urgent first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RepairAdvice {
    /// All replicas have answered, and none has the records.
    RestoreOrAcceptLoss,
    StartNodes,
    UpgradeNodes,
    #[default]
    #[serde(other)]
    Wait,
}

impl DamageSurvey {
    pub fn of(image: &Image, answers: BTreeMap<NodeId, Result<NodeRepairReport, NoReportReason>>) -> Self {
        let mut survey = Self::default();
        let mut listed = Vec::new();
        for (node, answer) in answers {
            match answer {
                Ok(report) => {
                    survey.nodes.insert(node, RepairTotals::of(&report));
                    let unlisted =
                        |it: &RepairStats| it.damaged_replicas.saturating_sub(it.replicas.len() as u64);
                    survey.unlisted += report.shards.iter().map(unlisted).sum::<u64>();
                    let replicas = report.shards.into_iter().flat_map(|shard| shard.replicas);
                    listed.extend(replicas.map(|replica| (node, replica)));
                }
                Err(silence) => drop(survey.unknown.insert(node, silence)),
            }
        }
        let findings = listed.iter().filter_map(|(node, replica)| survey.finding(image, *node, replica));
        let mut findings: Vec<DamageFinding> = findings.collect();
        // A follower repairs from its leader, so it needs what its leader needs.
        let elected = findings.iter().filter(|finding| finding.is_elected());
        let needs: BTreeMap<_, _> =
            elected.map(|it| (it.name(), (it.next, it.waits_for.clone()))).collect_tree();
        for finding in
            findings.iter_mut().filter(|it| it.state == RepairStateJson::Waiting && !it.lacks_room())
        {
            if let Some(need) = needs.get(&finding.name()) {
                (finding.next, finding.waits_for) = need.clone();
                // The leader may wait for this very follower, which is no lack of room.
                finding.waits_for.retain(|&node| node != finding.node);
            }
        }
        sort::by_key(&mut findings, |it| {
            (it.next, it.topic.clone(), it.partition, !it.is_elected(), it.node)
        });
        survey.replicas = findings;
        survey
    }

    /// Returns `None` if the topic was deleted meanwhile.
    fn finding(&self, image: &Image, node: NodeId, replica: &DamagedReplica) -> Option<DamageFinding> {
        let id = replica.partition;
        let (topic, partition) = (image.topic_by_id(id.topic)?, image.partition(id)?);
        let (state, percent) = match replica.state {
            RepairState::Comparing => (RepairStateJson::Comparing, None),
            RepairState::Rewriting { percent } => (RepairStateJson::Rewriting, Some(percent)),
            RepairState::Rereading => (RepairStateJson::Rereading, None),
            RepairState::Unrepairable => (RepairStateJson::Unrepairable, None),
            _ => (RepairStateJson::Waiting, None),
        };
        let sources = partition.replicas.iter().copied();
        let sources = sources.filter(|other| partition.leader.is_none_or(|it| it == node || it == *other));
        let (too_old, absent): (Vec<_>, Vec<_>) = sources
            .filter(|other| !self.nodes.contains_key(other))
            .partition(|other| self.unknown.get(other) == Some(&NoReportReason::TooOld));
        let (next, waits_for) = match state {
            RepairStateJson::Rewriting | RepairStateJson::Rereading => (RepairAdvice::Wait, Vec::new()),
            RepairStateJson::Waiting if replica.waits_for == [node] => (RepairAdvice::Wait, vec![node]),
            _ if !absent.is_empty() => (RepairAdvice::StartNodes, absent),
            RepairStateJson::Waiting | RepairStateJson::Unrepairable if !too_old.is_empty() => {
                (RepairAdvice::UpgradeNodes, too_old)
            }
            // A node that has just returned may not have been asked yet.
            RepairStateJson::Unrepairable if replica.waits_for.is_empty() => {
                (RepairAdvice::RestoreOrAcceptLoss, Vec::new())
            }
            RepairStateJson::Waiting | RepairStateJson::Comparing | RepairStateJson::Unrepairable => {
                (RepairAdvice::Wait, replica.waits_for.clone())
            }
        };
        Some(DamageFinding {
            topic: topic.name.to_string(),
            partition: id.index.0,
            node,
            folder: format!("partitions/{}", FolderName(id)),
            leader: partition.leader,
            replicas: partition.replicas.clone(),
            holes: replica
                .holes
                .iter()
                .map(|hole| HoleRange { from: hole.start.0, to: hole.end.0 })
                .collect(),
            lost_from: replica.lost_from.map(|offset| offset.0),
            state,
            percent,
            next,
            waits_for,
        })
    }

    pub fn total(&self, figure: fn(&RepairTotals) -> u64) -> u64 {
        self.nodes.values().map(figure).sum()
    }
}

impl RepairTotals {
    fn of(report: &NodeRepairReport) -> Self {
        let sum = |figure: fn(&RepairStats) -> u64| report.shards.iter().map(figure).sum();
        Self {
            started_ms: report.started_ms,
            damaged: sum(|shard| shard.damaged_replicas),
            unrepairable: sum(|shard| shard.unrepairable_replicas),
            comparing: sum(|shard| shard.comparing),
            checks_left: sum(|shard| shard.checks_left),
            scrubbed_bytes: sum(|shard| shard.scrubbed_bytes),
            repairs: sum(|shard| shard.repairs),
            fetched_bytes: sum(|shard| shard.fetched_bytes),
            lost_offsets: sum(|shard| shard.lost_offsets),
            set_aside_offsets: sum(|shard| shard.set_aside_offsets),
        }
    }
}

impl DamageFinding {
    pub fn name(&self) -> String {
        format!("{}:{}", self.topic, self.partition)
    }

    pub fn is_elected(&self) -> bool {
        self.leader == Some(self.node)
    }

    /// Whether the repair waits for space on the replica's own disk.
    pub fn lacks_room(&self) -> bool {
        self.waits_for == [self.node]
    }

    /// Whether this is more than a comparison of logs after a crash.
    pub fn is_damaged(&self) -> bool {
        self.state != RepairStateJson::Comparing || !self.holes.is_empty() || self.lost_from.is_some()
    }

    /// Names what the replica lacks, such as `offsets 10 to 19`.
    pub fn lacks(&self) -> String {
        let holes = || self.holes.iter().filter(|hole| hole.from < hole.to);
        let range = |hole: &HoleRange| format!("{} to {}", hole.from, hole.to - 1);
        let ranges: Vec<String> = holes().take(RANGES_NAMED_MAX).map(range).collect();
        let more = if holes().count() > ranges.len() { " and more" } else { "" };
        let ranges = (!ranges.is_empty()).then(|| format!("offsets {}{more}", ranges.join(", ")));
        let tail = self.lost_from.map(|from| format!("any records from offset {from} on"));
        match (ranges, tail) {
            (Some(ranges), Some(tail)) => format!("{ranges}, and {tail}"),
            (Some(one), None) | (None, Some(one)) => one,
            _ if self.state == RepairStateJson::Unrepairable => "the end of its log".into(),
            _ => "no known record".into(),
        }
    }

    /// Says how far the repair is, in a few words.
    pub fn progress(&self) -> String {
        match self.state {
            RepairStateJson::Unrepairable => "unrepairable".into(),
            RepairStateJson::Rewriting => format!("rewriting a segment, {}%", self.percent.unwrap_or(0)),
            RepairStateJson::Rereading => "rereading the repaired log".into(),
            RepairStateJson::Comparing if self.waits_for.is_empty() => "comparing logs".into(),
            RepairStateJson::Comparing => format!("comparing logs, waiting for {}", nodes(&self.waits_for)),
            RepairStateJson::Waiting if self.lacks_room() => "waiting for disk space".into(),
            RepairStateJson::Waiting if self.waits_for.is_empty() => "waiting for its repair".into(),
            RepairStateJson::Waiting => format!("waiting for {}", nodes(&self.waits_for)),
        }
    }

    /// Describes the replica in one line.
    pub fn summary(&self) -> String {
        let (name, node, progress) = (self.name(), self.node, self.progress());
        match self.is_damaged() {
            true => format!("{name} is damaged on node {node} and lacks {} ({progress})", self.lacks()),
            false => format!("node {node} does not lead {name} yet ({progress})"),
        }
    }

    /// Returns the command that shows what would be given up. `flags` is empty or begins with a space.
    pub fn accept_loss(&self, flags: &str) -> String {
        command("partition accept-loss", &self.name(), flags)
    }

    /// Returns the command that gives the partition any replica as its leader.
    pub fn elect_unclean(&self) -> String {
        command("partition elect", &self.name(), " --unclean")
    }
}

/// Names nodes, such as `node 2` or `nodes 2, 3`.
pub fn nodes(ids: &[NodeId]) -> String {
    let list = ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    format!("node{} {list}", if ids.len() == 1 { "" } else { "s" })
}

/// Reports for tests, also for those of the commands.
#[cfg(any(test, feature = "testing"))]
pub mod samples {
    use highwater_shards::ids::Offset;

    use super::*;
    use crate::metadata::image::{PartitionState, Topic};

    /// Returns the report of a node whose replica lacks the offsets 10 to 19.
    pub fn damaged(state: RepairState) -> Result<NodeRepairReport, NoReportReason> {
        let (mut stats, mut replica) = (RepairStats::default(), DamagedReplica::default());
        replica.state = state;
        replica.holes.extend((state != RepairState::Comparing).then_some(Offset(10)..Offset(20)));
        (stats.damaged_replicas, stats.comparing) =
            (replica.holes.len() as u64, 1 - replica.holes.len() as u64);
        stats.replicas.push(replica);
        Ok(NodeRepairReport { started_ms: 1, shards: vec![stats] })
    }

    /// Returns the report of a node without damage.
    pub fn whole() -> Result<NodeRepairReport, NoReportReason> {
        Ok(NodeRepairReport { started_ms: 1, shards: vec![RepairStats::default()] })
    }

    /// Surveys one partition on nodes 1 to 3, which node 1 leads.
    pub fn survey(answers: [Result<NodeRepairReport, NoReportReason>; 3]) -> DamageSurvey {
        let replicas = vec![NodeId(1), NodeId(2), NodeId(3)];
        let state =
            PartitionState { leader: Some(NodeId(1)), replicas: replicas.clone(), ..Default::default() };
        let mut image = Image::default();
        image.put_topic(Topic {
            id: Default::default(),
            // A command that took this name for a flag would not parse.
            name: "--all".into(),
            partitions: [state].into_iter().collect(),
            config: Default::default(),
        });
        DamageSurvey::of(&image, replicas.into_iter().zip(answers).collect_tree())
    }
}

#[cfg(test)]
mod tests {
    use super::samples::{damaged, survey, whole};
    use super::*;

    fn steps(answers: [Result<NodeRepairReport, NoReportReason>; 3]) -> Vec<(RepairAdvice, Vec<u32>)> {
        let step = |it: DamageFinding| (it.next, it.waits_for.iter().map(|node| node.0).collect());
        survey(answers).replicas.into_iter().map(step).collect()
    }

    #[test]
    fn a_loss_is_advised_only_when_every_replica_has_answered() {
        let (lost, waiting) = (|| damaged(RepairState::Unrepairable), || damaged(RepairState::Waiting));
        assert_eq!(
            steps([lost(), waiting(), waiting()]),
            vec![(RepairAdvice::RestoreOrAcceptLoss, vec![]); 3]
        );
        assert_eq!(
            steps([lost(), waiting(), Err(NoReportReason::Down)]),
            vec![(RepairAdvice::StartNodes, vec![3]); 2]
        );
        let mut unasked = lost();
        unasked.as_mut().unwrap().shards[0].replicas[0].waits_for.push(NodeId(3));
        assert_eq!(steps([unasked, whole(), whole()]), [(RepairAdvice::Wait, vec![3])]);
        assert_eq!(
            steps([lost(), whole(), Err(NoReportReason::TooOld)]),
            [(RepairAdvice::UpgradeNodes, vec![3])]
        );
    }

    #[test]
    fn a_follower_needs_only_its_leader() {
        let waiting = || damaged(RepairState::Waiting);
        assert_eq!(steps([whole(), waiting(), Err(NoReportReason::Down)]), [(RepairAdvice::Wait, vec![])]);
        assert_eq!(
            steps([Err(NoReportReason::NoAnswer), waiting(), whole()]),
            [(RepairAdvice::StartNodes, vec![1])]
        );
    }

    #[test]
    fn a_summary_names_the_last_offset_that_is_missing() {
        let summary =
            |state| survey([damaged(state), whole(), Err(NoReportReason::Down)]).replicas[0].summary();
        assert_eq!(
            summary(RepairState::Rewriting { percent: 40 }),
            "--all:0 is damaged on node 1 and lacks offsets 10 to 19 (rewriting a segment, 40%)"
        );
        assert_eq!(
            summary(RepairState::Comparing),
            "node 1 does not lead --all:0 yet (comparing logs, waiting for node 3)"
        );
    }
}
