//! Asks a cluster about its nodes, their disks and its settings, in the Kafka protocol.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::describe_log_dirs_request::DescribableLogDirTopic;
use kafka_protocol::messages::{
    ApiVersionsRequest, DescribeClusterRequest, DescribeConfigsRequest, DescribeLogDirsRequest,
    MetadataRequest,
};
use kafka_protocol::protocol::{Request as _, StrBytes};
use serde::{Deserialize, Serialize};

use super::client::{METADATA, SetupClient, check, topic_name};

/// With `kafka.routing: core`, a shard's broker id is its node's id times this, plus its index.
const BROKERS_PER_NODE: i32 = 1024;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ListedNode {
    pub id: i32,
    pub broker_id: i32,
    pub host: String,
    pub port: i32,
    pub rack: Option<String>,
    pub is_down: bool,
}

impl ListedNode {
    pub fn address(&self, port: i32) -> String {
        if self.host.contains(':') {
            format!("[{}]:{port}", self.host)
        } else {
            format!("{}:{port}", self.host)
        }
    }
}

pub struct ListedCluster {
    pub id: String,
    pub is_highwater: bool,
    /// Before Kafka 4.0, a cluster does not list the nodes that are down.
    pub nodes: Vec<ListedNode>,
}

pub fn cluster(client: &mut SetupClient) -> Result<ListedCluster> {
    let node = |id: i32, host: &str, port: i32, rack: Option<&str>, is_down: bool| ListedNode {
        id,
        broker_id: id,
        host: host.to_owned(),
        port,
        rack: rack.map(str::to_owned),
        is_down,
    };
    let Ok(version) = client.version(DescribeClusterRequest::KEY, (2, 2), "DescribeCluster") else {
        let version = client.version(MetadataRequest::KEY, METADATA, "Metadata")?;
        let answer = client.call(&MetadataRequest::default().with_topics(Some(Vec::new())), version)?;
        let nodes =
            answer.brokers.iter().map(|it| node(it.node_id.0, &it.host, it.port, it.rack.as_deref(), false));
        let id = answer.cluster_id.as_deref().unwrap_or_default().to_owned();
        return Ok(ListedCluster { id, is_highwater: false, nodes: nodes.collect() });
    };
    let answer =
        client.call(&DescribeClusterRequest::default().with_include_fenced_brokers(true), version)?;
    check(answer.error_code, "DescribeCluster")?;
    let brokers = answer
        .brokers
        .iter()
        .map(|it| node(it.broker_id.0, &it.host, it.port, it.rack.as_deref(), it.is_fenced));
    let mut nodes = Vec::from_iter(brokers);
    nodes.sort_by_key(|node| node.id);
    let request = ApiVersionsRequest::default()
        .with_client_software_name(StrBytes::from_static_str("highwater-bench"))
        .with_client_software_version(StrBytes::from_static_str(env!("CARGO_PKG_VERSION")));
    let features = client.call(&request, 3)?.supported_features;
    let is_highwater = features.iter().any(|feature| feature.name.as_str() == "highwater.version");
    if is_highwater {
        merge_shards(&mut nodes);
    }
    Ok(ListedCluster { id: answer.cluster_id.to_string(), is_highwater, nodes })
}

/// If the brokers are the shards of nodes, keeps the first of each node.
fn merge_shards(brokers: &mut Vec<ListedNode>) {
    let is_shard = |broker: &ListedNode| {
        let index = broker.id % BROKERS_PER_NODE;
        let first = (broker.id - index, &broker.host, broker.port.wrapping_sub(index));
        brokers.iter().any(|other| (other.id, &other.host, other.port) == first)
    };
    if brokers.iter().all(is_shard) {
        brokers.retain(|broker| broker.id % BROKERS_PER_NODE == 0);
        brokers.iter_mut().for_each(|broker| broker.id /= BROKERS_PER_NODE);
    }
}

#[derive(Clone, Copy)]
pub enum SettingsOf {
    Topic = 2,
    Broker = 4,
}

/// Returns the settings that have a value. A broker gives none for a secret.
pub fn settings(client: &mut SetupClient, of: SettingsOf, name: &str) -> Result<BTreeMap<String, String>> {
    let version = client.version(DescribeConfigsRequest::KEY, (1, 3), "DescribeConfigs")?;
    let resource = DescribeConfigsResource::default()
        .with_resource_type(of as i8)
        .with_resource_name(StrBytes::from_string(name.to_owned()))
        .with_configuration_keys(None);
    let answer = client.call(&DescribeConfigsRequest::default().with_resources(vec![resource]), version)?;
    let result = answer.results.first().context("DescribeConfigs was answered without a result")?;
    check(result.error_code, "DescribeConfigs")?;
    Ok(result
        .configs
        .iter()
        .filter_map(|it| Some((it.name.to_string(), it.value.as_ref()?.to_string())))
        .collect())
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct DiskUse {
    pub total_bytes: u64,
    pub free_bytes: u64,
    #[serde(skip)]
    pub topic_bytes: u64,
}

/// Returns the broker's disk with the least room, and what the topic takes on all its disks.
pub fn disk(client: &mut SetupClient, topic: &str, partitions: usize) -> Result<DiskUse> {
    let version = client.version(DescribeLogDirsRequest::KEY, (4, 4), "DescribeLogDirs")?;
    let topic = DescribableLogDirTopic::default()
        .with_topic(topic_name(topic))
        .with_partitions((0..).take(partitions).collect());
    let answer = client.call(&DescribeLogDirsRequest::default().with_topics(Some(vec![topic])), version)?;
    check(answer.error_code, "DescribeLogDirs")?;
    let fullest =
        answer.results.iter().min_by_key(|dir| dir.usable_bytes).context("the broker names no disk")?;
    ensure!(fullest.usable_bytes >= 0 && fullest.total_bytes > 0, "the broker does not tell its free space");
    let replicas = answer.results.iter().flat_map(|dir| &dir.topics).flat_map(|topic| &topic.partitions);
    Ok(DiskUse {
        total_bytes: fullest.total_bytes as u64,
        free_bytes: fullest.usable_bytes as u64,
        topic_bytes: replicas
            .map(|replica| replica.partition_size.max(0) as u64)
            .fold(0, u64::saturating_add),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_that_pose_as_brokers_are_one_node() {
        let nodes = |brokers: &[(i32, i32)]| {
            let mut all = Vec::from_iter(brokers.iter().map(|&(id, port)| ListedNode {
                id,
                port,
                ..ListedNode::default()
            }));
            merge_shards(&mut all);
            Vec::from_iter(all.iter().map(|node| node.id))
        };
        assert_eq!(nodes(&[(1024, 19092), (1025, 19093), (2048, 19092)]), [1, 2]);
        assert_eq!(nodes(&[(0, 9092), (1, 9092), (2, 9092)]), [0, 1, 2]);
    }
}
