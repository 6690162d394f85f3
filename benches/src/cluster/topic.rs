//! The command's own topic: how large it is, how it keeps to its room on the disks, and its removal.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::{DeleteTopicsRequest, MetadataRequest};
use kafka_protocol::protocol::Request as _;

use super::CLIENT_ID;
use super::load::ClusterLoad;
use super::survey::{Survey, SurveyedNode};
use crate::cli::ClusterArgs;
use crate::kafka::client::{BenchTopicSpec, LeaderDirectory, METADATA, SetupClient, check, topic_name};
use crate::kafka::describe::{self, DiskUse};
use crate::kafka::values::KeySpace;
use crate::parallel::in_parallel;
use crate::report::note;
use crate::run::CONNECTIONS_MAX;
use crate::units::{size, unix_ms};
use crate::waiting::until;

const PARTITIONS_PER_SHARD: usize = 2;
const PARTITIONS_MAX: usize = 512;
/// Assumed for a node that does not tell.
const USUAL_SHARDS: usize = 4;
/// The bounds of what a partition retains.
const RETAINED_BYTES_MIN: u64 = 2 << 20;
const RETAINED_BYTES_MAX: u64 = 256 << 20;
/// Retention gets one part in so many of the room. The rest is for open segments, dead bytes and late deletions.
const ROOM_PER_RETAINED: u64 = 6;

/// Returns what the topic may take on a disk. Twice as much still keeps the disk below `percent_max`.
fn room_bytes(disk: DiskUse, floor_bytes: Option<u64>, percent_max: u8) -> u64 {
    // No floor that a node chooses by itself is higher.
    let above_floor = disk.free_bytes.saturating_sub(floor_bytes.unwrap_or(disk.total_bytes / 8));
    let below_limit = disk.free_bytes.saturating_sub(disk.total_bytes / 100 * u64::from(100 - percent_max));
    (above_floor / 4).min(below_limit / 2)
}

pub struct OwnTopic {
    pub directory: LeaderDirectory,
    pub spec: BenchTopicSpec,
    /// What the topic may take on each node.
    pub room_bytes: u64,
    pub retained_bytes: u64,
    /// How far behind the reader that catches up begins, in each partition.
    pub backlog_bytes: Option<u64>,
    percent_max: u8,
    may_exist: bool,
}

impl OwnTopic {
    pub fn plan(args: &ClusterArgs, survey: &Survey, load: &ClusterLoad) -> Result<OwnTopic> {
        let nodes = survey.live().count();
        let shards: usize = survey.live().map(|node| node.shards.unwrap_or(USUAL_SHARDS)).sum();
        let partitions =
            args.partitions.map_or((PARTITIONS_PER_SHARD * shards).clamp(1, PARTITIONS_MAX), usize::from);
        let replicas = args.replication.map_or(nodes.min(3), usize::from);
        let parts = ROOM_PER_RETAINED * (partitions * replicas).div_ceil(nodes) as u64;
        args.content.keys.map(|count| KeySpace::new(count as u64, partitions)).transpose()?;
        ensure!(
            partitions * usize::from(args.producers.unwrap_or(1).max(args.readers.into())) <= CONNECTIONS_MAX,
            "{partitions} partitions would need over {CONNECTIONS_MAX} connections: lower --producers or --readers"
        );
        let backlog_bytes = args.catch_up.map(|bytes| bytes.div_ceil(partitions) as u64);
        // Retention must stay behind the reader that catches up, and behind a consumer that producers are ahead of.
        let retained_bytes_min =
            RETAINED_BYTES_MIN.max(3 * load.in_flight_bytes_min()).max(2 * backlog_bytes.unwrap_or(0));
        let needed = parts.saturating_mul(retained_bytes_min);
        let batch_bytes_max = load.batch_bytes_max() + (1 << 20);
        let lower = if args.catch_up.is_some() { "--catch-up" } else { "--partitions" };
        let mut room = args.disk_bytes.map_or(u64::MAX, |bytes| bytes as u64);
        ensure!(
            room >= needed,
            "the topic needs {} on a node: raise --disk-bytes, or lower {lower}",
            size(needed)
        );
        for SurveyedNode { listed, disk, floor_bytes, .. } in survey.live() {
            let Some(disk) = disk else {
                ensure!(
                    args.disk_bytes.is_some(),
                    "node {} does not tell its free space (DescribeLogDirs): say with --disk-bytes what the topic may take",
                    listed.id
                );
                continue;
            };
            room = room.min(room_bytes(*disk, *floor_bytes, args.disk_percent));
            ensure!(
                room >= needed,
                "node {} has {} of {} free, which leaves the topic {} where it needs {}: make room, lower {lower}, \
                 or raise --disk-percent from {}",
                listed.id,
                size(disk.free_bytes),
                size(disk.total_bytes),
                size(room),
                size(needed),
                args.disk_percent
            );
        }
        let retained_bytes = (room / parts).min(RETAINED_BYTES_MAX.max(retained_bytes_min));
        let bounds = [
            ("cleanup.policy", "delete".to_owned()),
            ("retention.bytes", retained_bytes.to_string()),
            ("segment.bytes", (retained_bytes.min(RETAINED_BYTES_MAX) / 2).to_string()),
        ];
        let usual = [("min.insync.replicas", replicas.min(2)), ("max.message.bytes", batch_bytes_max)];
        let mut configs = BTreeMap::from(usual.map(|(key, value)| (key.to_owned(), value.to_string())));
        // A broker may compress by default, and the consumers cannot check compressed records.
        configs.insert("compression.type".to_owned(), "producer".to_owned());
        configs.extend(args.topic_config.iter().cloned());
        for (key, value) in bounds {
            ensure!(
                configs.insert(key.to_owned(), value).is_none(),
                "the command sets `{key}` itself: use --disk-bytes"
            );
        }
        let name = format!("{CLIENT_ID}-{}-{}", unix_ms(), std::process::id());
        let brokers = survey.live().map(SurveyedNode::address).collect();
        Ok(OwnTopic {
            directory: LeaderDirectory { brokers, client_id: CLIENT_ID.to_owned(), topic: name.clone() },
            spec: BenchTopicSpec {
                name,
                partitions: partitions as i32,
                replication: replicas as i16,
                configs: configs.into_iter().collect(),
                replicas: Vec::new(),
            },
            room_bytes: room,
            retained_bytes,
            backlog_bytes,
            percent_max: args.disk_percent,
            may_exist: false,
        })
    }

    pub fn partitions(&self) -> usize {
        self.spec.partitions as usize
    }

    /// Returns a warning if the cluster has topics of other runs.
    pub fn other_runs(&self) -> Option<String> {
        let mut client = self.directory.connect().ok()?;
        let version = client.version(MetadataRequest::KEY, METADATA, "Metadata").ok()?;
        let topics = client.call(&MetadataRequest::default().with_topics(None), version).ok()?.topics;
        let names = topics.iter().filter_map(|topic| Some(topic.name.as_ref()?.as_str()));
        let prefix = format!("{CLIENT_ID}-");
        let others =
            Vec::from_iter(names.filter(|name| name.starts_with(&prefix) && *name != self.spec.name));
        (!others.is_empty()).then(|| {
            format!(
                "Another run has created {}. If that run still goes on, it spoils these figures. If it was killed, \
                 `highwater topic delete` frees the room",
                others.join(" and ")
            )
        })
    }

    /// Returns the share of its room that the run has used on a node. The disk's free space counts too, since journals,
    /// deleted files and other nodes on the same disk are not in the topic's size.
    pub fn room_used(&self, node: &SurveyedNode, client: &mut SetupClient) -> Option<f64> {
        let (before, now) = (node.disk?, describe::disk(client, &self.spec.name, self.partitions()).ok()?);
        let growth_bytes_max = 2 * room_bytes(before, node.floor_bytes, self.percent_max);
        let of_disk = before.free_bytes.saturating_sub(now.free_bytes) as f64 / growth_bytes_max as f64;
        Some(of_disk.max(now.topic_bytes as f64 / self.room_bytes as f64))
    }

    fn room_used_max(&self, survey: &Survey) -> f64 {
        let each = in_parallel(survey.live(), |node| self.room_used(node, &mut node.connect().ok()?));
        each.into_iter().flatten().fold(0.0, f64::max)
    }

    /// Creates the topic, or replaces it if retention lags. By default, Kafka checks retention only every five minutes.
    pub fn make_ready(&mut self, survey: &Survey, must_be_new: bool) -> Result<()> {
        if self.may_exist && (must_be_new || self.room_used_max(survey) > 0.6) {
            note("replacing the topic, and waiting until the disks have room");
            self.remove()?;
            let is_gone = || self.directory.leaders().is_err() && self.room_used_max(survey) < 0.7;
            until("the disks to have room again", || Ok(is_gone().then_some(())))?;
        }
        if !std::mem::replace(&mut self.may_exist, true) {
            self.directory.ensure_topic(&self.spec)?;
        }
        Ok(())
    }

    pub fn remove(&mut self) -> Result<()> {
        if self.may_exist {
            self.delete().with_context(|| {
                format!("the topic `{}` may be left: `highwater topic delete` removes it", self.spec.name)
            })?;
            self.may_exist = false;
        }
        Ok(())
    }

    fn delete(&self) -> Result<()> {
        let request = DeleteTopicsRequest::default()
            .with_topic_names(vec![topic_name(&self.spec.name)])
            .with_timeout_ms(25_000);
        let mut client = self.directory.connect()?;
        let version = client.version(DeleteTopicsRequest::KEY, (1, 3), "DeleteTopics")?;
        let code = client
            .call(&request, version)?
            .responses
            .first()
            .context("the answer lacks the topic")?
            .error_code;
        if code == ResponseError::UnknownTopicOrPartition.code() {
            Ok(())
        } else {
            check(code, "DeleteTopics")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_room_is_a_quarter_above_the_floor_and_ends_at_the_balancers_limit() {
        let disk = |free_bytes| DiskUse { total_bytes: 8000, free_bytes, topic_bytes: 0 };
        assert_eq!(room_bytes(disk(7000), Some(3000), 85), 1000);
        assert_eq!(room_bytes(disk(7000), None, 85), 1500);
        assert_eq!(room_bytes(disk(1400), Some(0), 85), 100);
        assert_eq!([85, 100].map(|percent| room_bytes(disk(1000), Some(200), percent)), [0, 200]);
    }
}
