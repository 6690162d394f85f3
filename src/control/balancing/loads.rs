//! Turns the nodes' counters into sizes and rates that stay the same under a steady load. This module is pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use highwater_metadata::balance::MoveReason;
use highwater_metadata::image::Image;
use highwater_shards::ids::{LeaderEpoch, Map, NodeId, PartitionId, PartitionIndex, TopicId};
use highwater_shards::time::Instant;
use serde::{Deserialize, Serialize};

use super::BalancerConfig;
use super::disks::{DiskHistory, DiskSample, free_bytes_min, relief_goal};

/// Traffic is averaged over this many intervals.
const AVERAGE_INTERVALS: u32 = 360;
/// Traffic alone moves nothing until it has been measured for this many intervals.
const WARM_INTERVALS: u32 = 30;
/// A new partition is often filled at once, so its first intervals say little about its traffic.
const BURST_INTERVALS: u32 = 6;
/// Retention deletes whole segments, which have this size by default. A log that shrinks by less, and by less than
/// half, is expected to grow back.
const SEGMENT_BYTES: u64 = 1 << 30;

/// What a node tells the controller. It is sent between nodes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LoadReport {
    /// The size and the free bytes of the partitions' file system, without its floor. Dead bytes count as free.
    pub disk: Option<(u64, u64)>,
    /// Each partition that the node leads, with the size of its log and a counter of the bytes appended.
    pub led: Vec<(PartitionId, u64, u64)>,
    pub damaged: Vec<PartitionId>,
}

/// What the planner knows beside the metadata. With the default, it evens out numbers only.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClusterLoads {
    pub(super) partitions: BTreeMap<PartitionId, PartitionLoad>,
    pub(super) disks: BTreeMap<NodeId, (u64, u64)>,
    pub(super) disk_percent_max: u32,
    pub(super) damaged: BTreeSet<PartitionId>,
    /// The partitions whose elected leader does not serve them, for example because it waits to compare its log with
    /// replicas that are down. It sends no copy. Only the controller knows them.
    #[serde(skip)]
    pub(super) unserved: BTreeSet<PartitionId>,
    /// The nodes whose disks have exceeded the limit, and are not well below it yet. Only the controller knows them.
    #[serde(skip)]
    relieving: BTreeSet<NodeId>,
    /// The bytes of replicas that have left each disk, and still count as used. Only the controller knows them.
    #[serde(skip)]
    returning: BTreeMap<NodeId, u64>,
    pub(super) knows_traffic: bool,
    /// The nodes that are up and have not reported.
    pub missing: Vec<NodeId>,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct PartitionLoad {
    pub bytes: u64,
    pub bytes_per_second: f64,
}

impl ClusterLoads {
    /// Whether the node's disk has to be relieved.
    pub(super) fn needs_relief(&self, node: NodeId) -> bool {
        self.is_full(node) || self.relieving.contains(&node)
    }

    pub(super) fn returning_bytes(&self, node: NodeId) -> u64 {
        self.returning.get(&node).copied().unwrap_or(0)
    }

    /// Keeps the relief of a disk going until its goal. A new controller learns of it from the moves under way.
    fn track_relief(&mut self, image: &Image) {
        let goal = relief_goal(self.disk_percent_max);
        let above_goal = self.disks.iter().filter(|(node, (bytes, free))| {
            bytes.saturating_sub(*free).saturating_sub(self.returning_bytes(**node)) as f64
                > *bytes as f64 * goal
        });
        let is_moving =
            |node: NodeId| image.balance.moves.values().any(|it| it.reason == MoveReason::DiskFull(node));
        self.relieving = above_goal
            .map(|(&node, _)| node)
            .filter(|&node| self.needs_relief(node) || is_moving(node))
            .collect();
    }

    /// Whether the node's disk is above its limit.
    pub(super) fn is_full(&self, node: NodeId) -> bool {
        self.disks
            .get(&node)
            .is_some_and(|&(bytes, free)| free < free_bytes_min(bytes, self.disk_percent_max))
    }
}

#[derive(Debug, Default)]
pub(super) struct LoadMeter {
    pub loads: ClusterLoads,
    counters: Map<PartitionId, WriteCounter>,
    histories: BTreeMap<NodeId, DiskHistory>,
    since: Option<Instant>,
    /// How many partitions each topic had then. These are not new, however late their leaders first report.
    old: Map<TopicId, usize>,
    /// The partitions that their leaders' reports lack: in which leader epoch, and since when.
    omitted: Map<PartitionId, (LeaderEpoch, Instant)>,
}

#[derive(Debug)]
struct WriteCounter {
    /// Counters of different leaderships cannot be compared.
    leader_epoch: LeaderEpoch,
    at: Instant,
    written: u64,
    /// A new partition counts as idle before it was made, so that its first burst weighs little.
    average: TrafficAverage,
    /// When a new partition was first reported, and its average after the first burst. That replaces `average` once it is
    /// warm, because `average` would rise for hours under a steady load.
    young: Option<(Instant, TrafficAverage)>,
    latest_bytes_per_second: f64,
}

#[derive(Clone, Copy, Debug, Default)]
struct TrafficAverage {
    /// The time that the average covers.
    span: Duration,
    bytes_per_second: f64,
}

impl TrafficAverage {
    fn add(&mut self, bytes_per_second: f64, passed: Duration, config: &BalancerConfig) {
        self.span = self.span.min(config.interval * AVERAGE_INTERVALS) + passed;
        self.bytes_per_second +=
            (bytes_per_second - self.bytes_per_second) * passed.div_duration_f64(self.span);
    }
}

impl WriteCounter {
    /// Adds the traffic between the previous report and `now`.
    fn add(&mut self, now: Instant, bytes_per_second: f64, config: &BalancerConfig) {
        let passed = now.since(self.at);
        self.latest_bytes_per_second = bytes_per_second;
        self.average.add(bytes_per_second, passed, config);
        let Some((since, after_burst)) = &mut self.young else { return };
        let burst_end = *since + config.interval * BURST_INTERVALS;
        if burst_end <= self.at {
            after_burst.add(bytes_per_second, passed, config);
            if burst_end + config.interval * WARM_INTERVALS <= now {
                self.average = *after_burst;
                self.young = None;
            }
        }
    }
}

impl LoadMeter {
    pub fn handle_reports(
        &mut self,
        now: Instant,
        image: &Image,
        config: &BalancerConfig,
        reports: &BTreeMap<NodeId, LoadReport>,
    ) {
        if self.since.is_none() {
            self.old = image.topics().map(|topic| (topic.id, topic.partitions.len())).collect();
        }
        let (loads, age) = (&mut self.loads, now.since(*self.since.get_or_insert(now)));
        loads.knows_traffic = age >= config.interval * WARM_INTERVALS;
        loads.disk_percent_max = config.disk_percent_max;
        loads.missing =
            image.nodes.keys().copied().filter(|id| image.serves(*id) && !reports.contains_key(id)).collect();
        loads.damaged = reports.values().flat_map(|report| &report.damaged).copied().collect();
        loads.disks.retain(|node, _| loads.missing.contains(node));
        loads.partitions.retain(|id, _| image.partition(*id).is_some());
        self.counters.retain(|id, _| loads.partitions.contains_key(id));
        for (&node, report) in reports {
            loads.disks.extend(report.disk.filter(|(bytes, _)| *bytes > 0).map(|disk| (node, disk)));
            for &(id, size, written) in &report.led {
                let Some(state) = image.partition(id).filter(|state| state.leader == Some(node)) else {
                    continue;
                };
                let (load, leader_epoch) = (loads.partitions.entry(id).or_default(), state.leader_epoch);
                if !(size..=size.saturating_add(size.min(SEGMENT_BYTES))).contains(&load.bytes) {
                    load.bytes = size;
                }
                let is_old = self.old.get(&id.topic).is_some_and(|count| (id.index.0 as usize) < *count);
                let span = if is_old { Duration::ZERO } else { age };
                let first = WriteCounter {
                    leader_epoch,
                    at: now,
                    written,
                    average: TrafficAverage { span, bytes_per_second: 0.0 },
                    young: (!is_old).then_some((now, TrafficAverage::default())),
                    latest_bytes_per_second: 0.0,
                };
                let counter = self.counters.entry(id).or_insert(first);
                let passed = now.since(counter.at);
                if counter.leader_epoch == leader_epoch && counter.written <= written && !passed.is_zero() {
                    counter.add(now, (written - counter.written) as f64 / passed.as_secs_f64(), config);
                    load.bytes_per_second = counter.average.bytes_per_second;
                }
                (counter.leader_epoch, counter.at, counter.written) = (leader_epoch, now, written);
            }
        }
        self.find_returning(now, image);
        self.loads.track_relief(image);
        self.find_unserved(now, image, config.interval, reports);
    }

    fn find_returning(&mut self, now: Instant, image: &Image) {
        let mut held = BTreeMap::<NodeId, u64>::new();
        for (id, load) in &self.loads.partitions {
            let state = image.partition(*id).expect("deleted partitions were forgotten");
            // A copy that is cancelled has not had the whole size.
            for node in state.replicas.iter().filter(|node| !state.adding.contains(node)) {
                let sum = held.entry(*node).or_default();
                *sum = sum.saturating_add(load.bytes);
            }
        }
        self.histories.retain(|node, _| image.nodes.contains_key(node));
        self.loads.returning.clear();
        for (&node, &(bytes, free)) in &self.loads.disks {
            let held_bytes = held.get(&node).copied().unwrap_or(0);
            let sample = DiskSample { at: now, held_bytes, used_bytes: bytes.saturating_sub(free) };
            self.loads.returning.insert(node, self.histories.entry(node).or_default().add(sample));
        }
    }

    /// One report may lack a partition because of an election or a handoff between shards, so it takes a whole interval.
    fn find_unserved(
        &mut self,
        now: Instant,
        image: &Image,
        interval: Duration,
        reports: &BTreeMap<NodeId, LoadReport>,
    ) {
        let before = std::mem::take(&mut self.omitted);
        self.loads.unserved.clear();
        for topic in image.topics() {
            for (index, state) in (0..).map(PartitionIndex).zip(&topic.partitions) {
                let id = topic.partition_id(index);
                let has_answered = state.leader.is_some_and(|leader| reports.contains_key(&leader));
                if !has_answered || self.counters.get(&id).is_some_and(|counter| counter.at == now) {
                    continue;
                }
                let known = before.get(&id).filter(|(epoch, _)| *epoch == state.leader_epoch);
                let since = known.map_or(now, |(_, since)| *since);
                self.omitted.insert(id, (state.leader_epoch, since));
                if since + interval <= now {
                    self.loads.unserved.insert(id);
                }
            }
        }
    }

    /// Returns the partition's traffic between the last two reports.
    pub fn latest_bytes_per_second(&self, id: PartitionId) -> u64 {
        self.counters.get(&id).map_or(0, |counter| counter.latest_bytes_per_second as u64)
    }
}
