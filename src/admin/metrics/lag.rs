//! Computes the consumer lag metrics: high watermarks minus committed offsets, by group and topic.
//!
//! A group's coordinator knows the committed offsets. The coordinator reads each high watermark from a local in-sync
//! replica, or else sends ListOffsets to the partition's leader. Each scrape covers a limited number of committed
//! offsets. This limit bounds the number of time series and of ListOffsets requests.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use highwater_base::blocking::spawn_blocking;
use highwater_shards::ids::{NodeId, PartitionId, PartitionIndex};
use tokio::sync::mpsc;

use super::{Exposition, MetricKind, Snapshot};
use crate::groups::GroupOffset;
use crate::kafka::messages::offsets::{
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopic,
};
use crate::metadata::collect::Collect as _;
use crate::metadata::image::Image;
use crate::runtime::{Command, ask};

/// How long a metrics scrape waits for partition leaders to report their high watermarks.
const TIMEOUT: Duration = Duration::from_secs(1);
const LIST_OFFSETS_VERSION: i16 = 1;
/// The ListOffsets timestamp that requests the high watermark.
const LATEST: i64 = -1;

pub(super) type WatermarksByPartition = BTreeMap<PartitionId, u64>;
/// Partition indexes by topic name.
type PartitionsByTopic<'a> = BTreeMap<&'a str, BTreeSet<i32>>;

fn id_of(image: &Image, topic: &str, index: i32) -> Option<PartitionId> {
    Some(image.topic(topic)?.partition_id(PartitionIndex(index.try_into().ok()?)))
}

/// Returns the high watermarks of the local in-sync replicas listed in `snapshot`.
pub(super) fn local(snapshot: &Snapshot) -> WatermarksByPartition {
    let Some((status, _)) = &snapshot.raft else { return WatermarksByPartition::new() };
    let is_in_sync = |id| snapshot.image.partition(id).is_some_and(|state| state.isr.contains(&status.node));
    let replicas = snapshot.shards.iter().flat_map(|(_, stats)| stats).flat_map(|stats| &stats.partitions);
    replicas.filter(|r| is_in_sync(r.partition)).map(|r| (r.partition, r.high_watermark.0)).collect_tree()
}

/// Returns the high watermarks needed to compute consumer lag. They come from local in-sync replicas where possible.
/// For any other partition with a committed offset, the leader is asked. A partition is omitted if its leader times
/// out.
pub(super) async fn gather(
    snapshot: &Snapshot,
    commands: &mpsc::Sender<Command>,
    slack: Duration,
) -> WatermarksByPartition {
    let (image, mut known) = (&*snapshot.image, local(snapshot));
    let mut missing: BTreeMap<NodeId, PartitionsByTopic<'_>> = BTreeMap::new();
    for at in &snapshot.group_offsets {
        let id = id_of(image, &at.topic, at.partition).filter(|id| !known.contains_key(id));
        if let Some(leader) = id.and_then(|id| image.partition(id)?.leader) {
            missing.entry(leader).or_default().entry(&at.topic).or_default().insert(at.partition);
        }
    }
    let mut calls = Vec::new();
    for (leader, partitions) in &missing {
        calls.push(tokio::time::timeout(
            TIMEOUT + 3 * slack,
            list_offsets(commands, *leader, request(partitions)),
        ));
    }
    let responses = join_all(calls).await.into_iter().flatten().flatten();
    for topic in responses.flat_map(|response| response.topics) {
        for found in topic.partitions.iter().filter(|found| found.error_code == 0) {
            known.extend(
                id_of(image, &topic.name, found.partition_index).zip(u64::try_from(found.offset).ok()),
            );
        }
    }
    known
}

fn request(partitions: &PartitionsByTopic<'_>) -> ListOffsetsRequest {
    let latest =
        |&partition_index| ListOffsetsPartition { partition_index, timestamp: LATEST, ..Default::default() };
    let topics = partitions.iter().map(|(&name, indexes)| ListOffsetsTopic {
        name: name.to_owned(),
        partitions: indexes.iter().map(latest).collect(),
    });
    ListOffsetsRequest { replica_id: -1, topics: topics.collect(), ..Default::default() }
}

async fn list_offsets(
    commands: &mpsc::Sender<Command>,
    node: NodeId,
    request: ListOffsetsRequest,
) -> Option<ListOffsetsResponse> {
    let route = ask(commands, |reply| Command::Connect { node, reply }).await?;
    let call = move || {
        route.into_client(node, TIMEOUT)?.call_up_to(LIST_OFFSETS_VERSION, LIST_OFFSETS_VERSION, &request)
    };
    spawn_blocking(call).await.ok()?.ok()
}

/// Renders one lag series per group and topic. A series is omitted if any partition's lag is unknown, because the
/// sum would be too low.
pub(super) fn render(snapshot: &Snapshot, high_watermarks: &WatermarksByPartition) -> String {
    let lag_of = |at: &GroupOffset| {
        let end = high_watermarks.get(&id_of(&snapshot.image, &at.topic, at.partition)?)?;
        // A negative offset means that nothing is committed.
        Some(u64::try_from(at.offset).map_or(0, |offset| end.saturating_sub(offset)))
    };
    let mut topics = snapshot.group_offsets.chunk_by(|a, b| (&a.group, &a.topic) == (&b.group, &b.topic));
    let is_truncated = snapshot.control.groups.offsets > snapshot.group_offsets.len() as u64;
    let mut unknown = u64::from(is_truncated && topics.next_back().is_some());
    let (mut out, name) = (Exposition::default(), "highwater_group_lag_records");
    out.family(
        name,
        MetricKind::Gauge,
        "Records after the group's committed offsets, summed over the topic.",
    );
    for offsets in topics {
        match offsets.iter().map(lag_of).sum::<Option<u64>>() {
            Some(lag) => out.sample(name, &[("group", &offsets[0].group), ("topic", &offsets[0].topic)], lag),
            None => unknown += 1,
        }
    }
    let name = "highwater_group_lags_unknown";
    out.family(
        name,
        MetricKind::Gauge,
        "Pairs of group and topic with committed offsets whose lag is unknown.",
    );
    out.sample(name, &[], unknown);
    out.text
}
