//! The on-disk snapshot of the metadata image. A node that starts from a snapshot need not replay the whole metadata
//! log.
//!
//! This module runs on the control core and is pure. Its types are stored on disk, so a new field needs a new schema
//! number. A snapshot does not record which of this node's shards holds each partition.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use highwater_shards::ids::{
    LeaderEpoch, NodeId, PartitionEpoch, PartitionId, ProducerId, Revision, TopicId,
};
use highwater_shards::repair::Veto;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::envelope::{self, EnvelopeError, Schema, put};
use super::group_config::GroupConfig;
use super::groups::StoredGroup;
use super::image::{
    Capabilities, DiskId, Endpoint, FeatureLevel, Image, Incarnation, NodeInfo, PartitionState,
    RegistrationEpoch, Staged, Topic,
};
use super::key_values::KeyValues;
use super::listeners::Advertised;
use super::queues::ShareGroup;
use super::quotas::{Entity, Rates};
use super::security::Security;

const SNAPSHOT: Schema = Schema { name: "metadata snapshot", kind: 2, schema: 13 };
/// The oldest schema. It has only a [`StoredImage`], and each later schema appends one section.
const SCHEMA_MIN: u16 = 3;
/// The feature level from which each of the later schemas is written.
const SECTION_LEVELS: [FeatureLevel; (SNAPSHOT.schema - SCHEMA_MIN) as usize] = [
    FeatureLevel::GROUPS,
    FeatureLevel::STORE,
    FeatureLevel::LISTENERS,
    FeatureLevel::QUORUM,
    FeatureLevel::QUEUES,
    FeatureLevel::TIERS,
    FeatureLevel::VETO,
    FeatureLevel::BALANCE,
    FeatureLevel::DECLARATIONS,
    FeatureLevel::MIRRORS,
];

#[derive(Serialize, Deserialize)]
struct StoredImage {
    revision: Revision,
    cluster_id: String,
    controller: Option<NodeId>,
    controller_term: u64,
    feature_level: FeatureLevel,
    nodes: Vec<StoredNode>,
    cluster_config: BTreeMap<String, String>,
    producer_id_next: ProducerId,
    topics: Vec<StoredTopic>,
    staged: Vec<StoredStage>,
}

/// How a map is read. Both have the same encoding, and a vector reserves only a bounded room in advance.
type Entries<K, V> = Vec<(K, V)>;
type ByGroup<T> = Entries<Arc<str>, Arc<T>>;
/// The section of feature level 5: the nodes' listeners, the drained nodes, users and ACLs, and quotas.
type Level5 = (Entries<NodeId, Vec<Advertised>>, Vec<NodeId>, Security, Entries<Entity, Rates>);

type SectionWriter<'a> = &'a dyn Fn(&mut Vec<u8>);

/// The sections that follow a [`StoredImage`] and that are yet to be read.
struct Sections<'a> {
    count: u16,
    bytes: &'a [u8],
}

impl Sections<'_> {
    /// Decodes the next section. It is empty if the snapshot's schema lacks it.
    fn take<T: DeserializeOwned + Default>(&mut self) -> Result<T, EnvelopeError> {
        let Some(count) = self.count.checked_sub(1) else { return Ok(T::default()) };
        self.count = count;
        envelope::take(SNAPSHOT.name, &mut self.bytes)
    }
}

#[derive(Serialize, Deserialize)]
struct StoredNode {
    id: NodeId,
    incarnation: Incarnation,
    epoch: RegistrationEpoch,
    disk: DiskId,
    capabilities: Capabilities,
    rack: Option<String>,
    client: Endpoint,
    shard_clients: Vec<Endpoint>,
    cluster: Endpoint,
    shard_peers: Vec<u16>,
    feature_level: FeatureLevel,
    fenced: bool,
    stopping: bool,
    config: BTreeMap<String, String>,
}

#[derive(Serialize, Deserialize)]
struct StoredTopic {
    id: TopicId,
    name: String,
    config: BTreeMap<String, String>,
    partitions: Vec<StoredPartition>,
}

#[derive(Serialize, Deserialize)]
struct StoredPartition {
    leader: Option<NodeId>,
    leader_epoch: LeaderEpoch,
    partition_epoch: PartitionEpoch,
    replicas: Vec<NodeId>,
    isr: Vec<NodeId>,
    elr: Vec<NodeId>,
    last_leader: Option<NodeId>,
    recovering: bool,
    adding: Vec<NodeId>,
    removing: Vec<NodeId>,
}

#[derive(Serialize, Deserialize)]
struct StoredStage {
    by: NodeId,
    topic: TopicId,
    replicas: Vec<Vec<NodeId>>,
}

/// Encodes the image as a snapshot, wrapped in an `envelope` header. Uses the newest schema version that the cluster's
/// feature level allows.
pub fn encode(image: &Image) -> Vec<u8> {
    let nodes = image.nodes.values().map(|node| StoredNode {
        id: node.id,
        incarnation: node.incarnation,
        epoch: node.epoch,
        disk: node.disk,
        capabilities: node.capabilities,
        rack: node.rack.clone(),
        client: node.client.clone(),
        shard_clients: node.shard_clients.clone(),
        cluster: node.cluster.clone(),
        shard_peers: node.shard_peers.clone(),
        feature_level: node.feature_level,
        fenced: node.fenced,
        stopping: node.stopping,
        config: BTreeMap::clone(&node.config),
    });
    let topics = image.topics().map(|topic| StoredTopic {
        id: topic.id,
        name: topic.name.to_string(),
        config: BTreeMap::clone(&topic.config),
        partitions: topic
            .partitions
            .iter()
            .map(|p| StoredPartition {
                leader: p.leader,
                leader_epoch: p.leader_epoch,
                partition_epoch: p.partition_epoch,
                replicas: p.replicas.clone(),
                isr: p.isr.clone(),
                elr: p.elr.clone(),
                last_leader: p.last_leader,
                recovering: p.recovering,
                adding: p.adding.clone(),
                removing: p.removing.clone(),
            })
            .collect(),
    });
    let staged = image.all_staged().map(|(by, staged)| StoredStage {
        by,
        topic: staged.topic,
        replicas: staged.replicas.iter().cloned().collect(),
    });
    let snapshot = StoredImage {
        revision: image.revision,
        cluster_id: image.cluster_id.to_string(),
        controller: image.controller,
        controller_term: image.controller_term,
        feature_level: image.feature_level,
        nodes: nodes.collect(),
        cluster_config: BTreeMap::clone(&image.cluster_config),
        producer_id_next: image.producer_id_next,
        topics: topics.collect(),
        staged: staged.collect(),
    };
    let listeners = Vec::from_iter(image.nodes.values().map(|node| (node.id, &node.listeners)));
    let drained = Vec::from_iter(image.nodes.values().filter(|node| node.drained).map(|node| node.id));
    let sections: [SectionWriter<'_>; SECTION_LEVELS.len()] = [
        &|out| put(out, &Vec::from_iter(image.groups())),
        &|out| put(out, &image.store.list(&[])),
        &|out| put(out, &(&listeners, &drained, &image.security, &image.quotas)),
        &|out| put(out, &image.assured),
        &|out| put(out, &(&image.share_groups, &image.group_configs)),
        &|out| put(out, &image.tiers),
        &|out| put(out, &image.vetoes),
        &|out| put(out, &image.balance),
        &|out| put(out, &(&image.declarations, &image.preferred_elections, &image.deleted_queue_topics)),
        &|out| put(out, &image.mirrors),
    ];
    let (mut bytes, mut schema) = (envelope::begin(), SCHEMA_MIN);
    put(&mut bytes, &snapshot);
    for (_, section) in
        SECTION_LEVELS.iter().zip(sections).take_while(|(level, _)| image.feature_level >= **level)
    {
        section(&mut bytes);
        schema += 1;
    }
    envelope::finish(Schema { schema, ..SNAPSHOT }, bytes)
}

/// Decodes the cluster metadata from the output of [`encode`]. A snapshot does not include this node's assignment of
/// partitions to shards, so that assignment is empty.
pub fn decode(bytes: &[u8]) -> Result<Image, EnvelopeError> {
    let (what, (found, mut bytes)) = (SNAPSHOT.name, envelope::check(SNAPSHOT, bytes)?);
    if !(SCHEMA_MIN..=SNAPSHOT.schema).contains(&found) {
        let known = if found < SCHEMA_MIN { SCHEMA_MIN + 1 } else { SNAPSHOT.schema };
        return Err(EnvelopeError::Newer { what, found, known });
    }
    let snapshot: StoredImage = envelope::take(what, &mut bytes)?;
    let mut sections = Sections { count: found - SCHEMA_MIN, bytes };
    let mut image = Image::default();

    let groups: Entries<String, StoredGroup> = sections.take()?;
    let store: Entries<Bytes, Bytes> = sections.take()?;
    let (listeners, drained, security, quotas): Level5 = sections.take()?;
    let assured: Entries<PartitionId, usize> = sections.take()?;
    let (share_groups, group_configs): (ByGroup<ShareGroup>, ByGroup<GroupConfig>) = sections.take()?;
    image.tiers = sections.take()?;
    let vetoes: Entries<PartitionId, (LeaderEpoch, Veto)> = sections.take()?;
    image.balance = sections.take()?;
    let (declarations, preferred_elections, deleted_queue_topics): (
        _,
        Vec<PartitionId>,
        ByGroup<Vec<Arc<str>>>,
    ) = sections.take()?;
    image.mirrors = sections.take()?;
    envelope::check_end(what, sections.bytes)?;

    image.store = KeyValues::restore(store);
    image.security = security;
    image.quotas = quotas.into_iter().collect();
    image.assured = assured.into_iter().collect();
    image.share_groups = share_groups.into_iter().collect();
    image.group_configs = group_configs.into_iter().collect();
    image.vetoes = vetoes.into_iter().collect();
    image.declarations = declarations;
    image.preferred_elections = preferred_elections.into_iter().collect();
    image.deleted_queue_topics = deleted_queue_topics.into_iter().collect();
    image.revision = snapshot.revision;
    image.cluster_id = snapshot.cluster_id.into();
    image.controller = snapshot.controller;
    image.controller_term = snapshot.controller_term;
    image.feature_level = snapshot.feature_level;
    image.cluster_config = Arc::new(snapshot.cluster_config);
    image.producer_id_next = snapshot.producer_id_next;
    for node in snapshot.nodes {
        let info = NodeInfo {
            id: node.id,
            incarnation: node.incarnation,
            epoch: node.epoch,
            disk: node.disk,
            capabilities: node.capabilities,
            rack: node.rack,
            client: node.client,
            shard_clients: node.shard_clients,
            listeners: listeners
                .iter()
                .rfind(|(id, _)| *id == node.id)
                .map(|(_, all)| all.clone())
                .unwrap_or_default(),
            cluster: node.cluster,
            shard_peers: node.shard_peers,
            feature_level: node.feature_level,
            fenced: node.fenced,
            stopping: node.stopping,
            drained: drained.contains(&node.id),
            config: Arc::new(node.config),
        };
        image.nodes.insert(info.id, Arc::new(info));
    }
    for topic in snapshot.topics {
        let partitions = topic.partitions.into_iter().map(|p| PartitionState {
            leader: p.leader,
            leader_epoch: p.leader_epoch,
            partition_epoch: p.partition_epoch,
            replicas: p.replicas,
            isr: p.isr,
            elr: p.elr,
            last_leader: p.last_leader,
            recovering: p.recovering,
            adding: p.adding,
            removing: p.removing,
        });
        image.put_topic(Topic {
            id: topic.id,
            name: topic.name.into(),
            partitions: partitions.collect(),
            config: Arc::new(topic.config),
        });
    }
    for stage in snapshot.staged {
        let staged = Staged { topic: stage.topic, replicas: stage.replicas.into_iter().collect() };
        image.put_staged(stage.by, staged);
    }
    for (name, group) in groups {
        image.put_group(&name, Some(group));
    }
    Ok(image)
}
