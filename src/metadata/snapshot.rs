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
use serde::{Deserialize, Serialize};

use super::balance::Balance;
use super::declarations::Declarations;
use super::envelope::{self, EnvelopeError, Schema};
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
use super::tiers::Tiers;

const SNAPSHOT: Schema = Schema { name: "metadata snapshot", kind: 2, schema: 12 };
/// The snapshot schema used while the feature level is below [`FeatureLevel::DECLARATIONS`]. It lacks [`Level13`].
const WITHOUT_LEVEL_13: Schema = Schema { schema: 11, ..SNAPSHOT };
/// The snapshot schema used while the feature level is below [`FeatureLevel::BALANCE`]. It lacks [`Balance`].
const WITHOUT_BALANCE: Schema = Schema { schema: 10, ..SNAPSHOT };
/// The snapshot schema used while the feature level is below [`FeatureLevel::VETO`]. It lacks [`StoredVetoes`].
const WITHOUT_VETOES: Schema = Schema { schema: 9, ..SNAPSHOT };
/// The snapshot schema used while the feature level is below [`FeatureLevel::TIERS`]. It lacks [`Tiers`].
const WITHOUT_TIERS: Schema = Schema { schema: 8, ..SNAPSHOT };
/// The snapshot schema used while the feature level is below [`FeatureLevel::QUEUES`]. It lacks [`StoredShareGroups`].
const WITHOUT_QUEUES: Schema = Schema { schema: 7, ..SNAPSHOT };
/// The snapshot schema used while the feature level is below [`FeatureLevel::QUORUM`]. It lacks [`StoredAssuredCopies`].
const WITHOUT_QUORUM: Schema = Schema { schema: 6, ..SNAPSHOT };
/// The snapshot schema used while the feature level is below 5. It lacks the [`Level5`] fields.
const WITHOUT_LEVEL_5: Schema = Schema { schema: 5, ..SNAPSHOT };
/// The snapshot schema for feature levels below [`FeatureLevel::STORE`]. This schema omits the key-value store that
/// Highwater offers to applications.
const WITHOUT_STORE: Schema = Schema { schema: 4, ..SNAPSHOT };
/// The snapshot schema used while the feature level is below [`FeatureLevel::GROUPS`]. It lacks consumer groups.
const WITHOUT_GROUPS: Schema = Schema { schema: 3, ..SNAPSHOT };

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

/// Version 4 of the snapshot format, which adds consumer groups to version 3 ([`StoredImage`]). The groups are sorted by
/// name.
#[derive(Serialize, Deserialize)]
struct WithGroups {
    snapshot: StoredImage,
    groups: Vec<(String, StoredGroup)>,
}

/// Version 5 of the snapshot format. It extends version 4 ([`WithGroups`]) with the key-value store of the program that
/// embeds Highwater. The entries are sorted by key.
#[derive(Serialize, Deserialize)]
struct WithStore {
    rest: WithGroups,
    store: Vec<(Bytes, Bytes)>,
}

/// The fields that feature level 5 adds to a snapshot. They are encoded after a [`WithStore`].
#[derive(Default, Serialize, Deserialize)]
struct Level5 {
    listeners: BTreeMap<NodeId, Vec<Advertised>>,
    drained: Vec<NodeId>,
    security: Security,
    quotas: Vec<(Entity, Rates)>,
}

/// The partitions with fewer assured copies than are wanted. They are encoded after the [`Level5`] fields.
type StoredAssuredCopies = Vec<(PartitionId, usize)>;

/// The share groups, and the settings of groups. They are encoded after [`StoredAssuredCopies`].
type StoredShareGroups = (Vec<(Arc<str>, Arc<ShareGroup>)>, Vec<(Arc<str>, Arc<GroupConfig>)>);

/// The last veto of each partition that had one. They are encoded after [`Tiers`].
type StoredVetoes = Vec<(PartitionId, (LeaderEpoch, Veto))>;

/// The nodes' declarations, the preferred elections that wait for their leaders, and the deleted topics of share groups.
/// They are encoded after [`Balance`].
type Level13 = (Declarations, Vec<PartitionId>, Vec<(Arc<str>, Arc<Vec<Arc<str>>>)>);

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
    if image.feature_level < FeatureLevel::GROUPS {
        return envelope::seal(WITHOUT_GROUPS, &snapshot);
    }
    let groups = image.groups().map(|(name, group)| (name.to_string(), StoredGroup::clone(group)));
    let rest = WithGroups { snapshot, groups: groups.collect() };
    if image.feature_level < FeatureLevel::STORE {
        return envelope::seal(WITHOUT_STORE, &rest);
    }
    let rest = WithStore { rest, store: image.store.list(&[]) };
    if image.feature_level < FeatureLevel::LISTENERS {
        return envelope::seal(WITHOUT_LEVEL_5, &rest);
    }
    let level_5 = Level5 {
        listeners: image.nodes.values().map(|node| (node.id, node.listeners.clone())).collect(),
        drained: image.nodes.values().filter(|node| node.drained).map(|node| node.id).collect(),
        security: image.security.clone(),
        quotas: image.quotas.clone().into_iter().collect(),
    };
    if image.feature_level < FeatureLevel::QUORUM {
        return envelope::seal(WITHOUT_QUORUM, &(rest, level_5));
    }
    let assured = StoredAssuredCopies::from_iter(image.assured.clone());
    if image.feature_level < FeatureLevel::QUEUES {
        return envelope::seal(WITHOUT_QUEUES, &(rest, level_5, assured));
    }
    let queues: StoredShareGroups =
        (Vec::from_iter(image.share_groups.clone()), Vec::from_iter(image.group_configs.clone()));
    if image.feature_level < FeatureLevel::TIERS {
        return envelope::seal(WITHOUT_TIERS, &(rest, level_5, assured, queues));
    }
    let rest = (rest, level_5, assured, queues);
    if image.feature_level < FeatureLevel::VETO {
        return envelope::seal(WITHOUT_VETOES, &(rest, &image.tiers));
    }
    let rest = (rest, &image.tiers, StoredVetoes::from_iter(image.vetoes.clone()));
    if image.feature_level < FeatureLevel::BALANCE {
        return envelope::seal(WITHOUT_BALANCE, &rest);
    }
    if image.feature_level < FeatureLevel::DECLARATIONS {
        return envelope::seal(WITHOUT_LEVEL_13, &(rest, &image.balance));
    }
    let level_13: Level13 = (
        image.declarations.clone(),
        image.preferred_elections.iter().copied().collect(),
        image.deleted_queue_topics.clone().into_iter().collect(),
    );
    envelope::seal(SNAPSHOT, &((rest, &image.balance), level_13))
}

/// Decodes a snapshot of schema 8 or older. Fields that an older version lacks are left empty.
fn open_without_tiers(
    bytes: &[u8],
) -> Result<(WithStore, Level5, StoredAssuredCopies, StoredShareGroups), EnvelopeError> {
    let older = match envelope::open(WITHOUT_TIERS, bytes) {
        Err(EnvelopeError::Newer { found, .. }) if found == WITHOUT_QUEUES.schema => {
            let (rest, level_5, assured) = envelope::open(WITHOUT_QUEUES, bytes)?;
            return Ok((rest, level_5, assured, StoredShareGroups::default()));
        }
        Err(EnvelopeError::Newer { found, .. }) if found == WITHOUT_QUORUM.schema => {
            let (rest, level_5) = envelope::open(WITHOUT_QUORUM, bytes)?;
            return Ok((rest, level_5, StoredAssuredCopies::new(), StoredShareGroups::default()));
        }
        Err(EnvelopeError::Newer { found, .. }) if found == WITHOUT_LEVEL_5.schema => {
            envelope::open(WITHOUT_LEVEL_5, bytes)?
        }
        Err(EnvelopeError::Newer { found, .. }) if found < WITHOUT_LEVEL_5.schema => {
            let without_groups = |snapshot| WithGroups { snapshot, groups: Vec::new() };
            let rest =
                envelope::open_or_upgrade(WITHOUT_STORE, WITHOUT_GROUPS.schema, without_groups, bytes)?;
            WithStore { rest, store: Vec::new() }
        }
        opened => return opened,
    };
    Ok((older, Level5::default(), StoredAssuredCopies::new(), StoredShareGroups::default()))
}

/// Decodes the cluster metadata from the output of [`encode`]. A snapshot does not include this node's assignment of
/// partitions to shards, so that assignment is empty.
pub fn decode(bytes: &[u8]) -> Result<Image, EnvelopeError> {
    let (((rest, tiers, vetoes), balance), level_13) = match envelope::open(SNAPSHOT, bytes) {
        Err(EnvelopeError::Newer { found, .. }) if found == WITHOUT_LEVEL_13.schema => {
            (envelope::open(WITHOUT_LEVEL_13, bytes)?, Level13::default())
        }
        Err(EnvelopeError::Newer { found, .. }) if found == WITHOUT_BALANCE.schema => {
            ((envelope::open(WITHOUT_BALANCE, bytes)?, Balance::default()), Level13::default())
        }
        Err(EnvelopeError::Newer { found, .. }) if found == WITHOUT_VETOES.schema => {
            let (rest, tiers) = envelope::open(WITHOUT_VETOES, bytes)?;
            (((rest, tiers, StoredVetoes::new()), Balance::default()), Level13::default())
        }
        Err(EnvelopeError::Newer { found, .. }) if found < SNAPSHOT.schema => {
            let rest = (open_without_tiers(bytes)?, Tiers::default(), StoredVetoes::new());
            ((rest, Balance::default()), Level13::default())
        }
        opened => opened?,
    };
    let (WithStore { rest: WithGroups { snapshot, groups }, store }, mut level_5, assured, queues) = rest;
    let mut image = Image::default();
    image.tiers = tiers;
    image.balance = balance;
    (image.declarations, image.preferred_elections) = (level_13.0, level_13.1.into_iter().collect());
    image.deleted_queue_topics = level_13.2.into_iter().collect();
    image.vetoes = vetoes.into_iter().collect();
    image.store = KeyValues::restore(store);
    image.assured = assured.into_iter().collect();
    (image.share_groups, image.group_configs) =
        (queues.0.into_iter().collect(), queues.1.into_iter().collect());
    image.security = level_5.security;
    image.quotas = level_5.quotas.into_iter().collect();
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
            listeners: level_5.listeners.remove(&node.id).unwrap_or_default(),
            cluster: node.cluster,
            shard_peers: node.shard_peers,
            feature_level: node.feature_level,
            fenced: node.fenced,
            stopping: node.stopping,
            drained: level_5.drained.contains(&node.id),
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
