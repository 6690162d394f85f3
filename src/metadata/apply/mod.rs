//! Applies one entry of the metadata log to the in-memory metadata (the image).
//!
//! This module runs on the control core, and is pure and deterministic: the same entries must give the same image on
//! every node and at every replay. This module therefore never reads the clock, this node's config file or its
//! partition-to-shard mapping.

mod balance;
mod declarations;
mod handover;
mod isr;
mod ledger_leaders;
mod mirrors;
mod nodes;
mod partitions;
mod queues;
mod quorum;
mod quotas;
mod reassign;
mod security;
mod succession;
mod tiers;
mod veto;

use std::collections::BTreeMap;
use std::sync::Arc;

use highwater_shards::ids::{
    LeaderEpoch, NodeId, PartitionEpoch, PartitionId, PartitionIndex, ProducerId, Revision, TopicId,
};
use highwater_shards::mail::copy::CopyPhase;

use self::partitions::rules;
use super::command::{
    Command, ConfigChange, CreatePartitions, CreateTopic, Entry, PRODUCER_ID_BLOCK, SetTopicConfig, Stage,
};
use super::delta::Delta;
use super::election::{Target, settle};
use super::groups::{GroupChange, GroupUpdate};
use super::image::{FeatureLevel, Image, PartitionState, Staged, Topic};
use super::key_values::StoreOp;
use super::security::acl::Acl;
use super::topic_config::{self, InvalidSetting, Settings, TopicDefaults};
use super::topic_name;
use crate::request::{CreatedTopic, DeletedTopic, Refusal, Why};

/// Maximum number of topics in a cluster.
pub const TOPICS_MAX: usize = 100_000;
/// Maximum average number of replicas per node. The limit is enforced on the cluster's total, not on each node.
pub const REPLICAS_PER_NODE_MAX: usize = 100_000;
/// Maximum number of partitions of one topic.
pub const PARTITIONS_PER_TOPIC_MAX: usize = 10_000;
/// Maximum number of replicas of one partition.
pub const REPLICAS_MAX: usize = 32;

/// The result of one command. Lists have one result per item, in the order of the command's items.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// Result of [`Command::RegisterNode`].
    Registered(Result<(), Refusal>),
    /// One result per topic of [`Command::CreateTopics`] or [`Command::CreateStaged`].
    Created(Vec<Result<CreatedTopic, Refusal>>),
    /// One result per topic of [`Command::DeleteTopics`].
    Deleted(Vec<Result<DeletedTopic, Refusal>>),
    /// Result of adding partitions to topics, with one entry per topic. Both [`Command::CreatePartitions`] and its
    /// variant for large replica assignments, [`Command::GrowStaged`], return this.
    Grown(Vec<Result<(), Refusal>>),
    /// One result per topic of [`Command::SetTopicConfig`].
    TopicConfigSet(Vec<Result<(), Refusal>>),
    /// One result per entity of [`Command::AlterQuotas`].
    QuotasAltered(Vec<Result<(), Refusal>>),
    /// Result of [`Command::SetClusterConfig`].
    ClusterConfigSet(Result<(), Refusal>),
    /// Result of a producer id reservation: the first id of the reserved block.
    ProducerIds(Result<ProducerId, Refusal>),
    /// Result of [`Command::FenceNode`], [`Command::UnfenceNode`], [`Command::StopNode`] and [`Command::LoseDisk`].
    Fenced(Result<(), Refusal>),
    /// Result of [`Command::RemoveNode`].
    NodeRemoved(Result<(), Refusal>),
    /// Result of [`Command::TakeControl`].
    ControlTaken(Result<(), Refusal>),
    /// Result of [`Command::SetFeatureLevel`].
    FeatureLevelSet(Result<(), Refusal>),
    /// Result of [`Command::SetNodeConfig`], [`Command::DrainNode`] and [`Command::SetListeners`].
    NodeConfigSet(Result<(), Refusal>),
    /// One result per partition of [`Command::AlterIsr`].
    IsrAltered(Vec<Result<(), Refusal>>),
    /// One result per partition of [`Command::ElectLeaders`], [`Command::HandOver`] or a veto.
    Elected(Vec<Result<(), Refusal>>),
    /// One result per partition of [`Command::Reassign`].
    Reassigned(Vec<Result<(), Refusal>>),
    /// Result of [`Command::Stage`].
    Staged(Result<(), Refusal>),
    /// One result per change of [`Command::ChangeGroups`].
    GroupsChanged(Vec<Result<(), Refusal>>),
    /// Result of [`Command::Store`], [`Command::Queue`], [`Command::Tier`] and [`Command::Balance`].
    Stored(Result<(), Refusal>),
    /// Result of [`Command::Security`], with the ACLs that it deleted.
    Secured(Result<Vec<Acl>, Refusal>),
}

impl Image {
    /// Applies `entry` and advances the metadata to `revision`. Returns the changes and the result of each command.
    ///
    /// # Panics
    /// When `revision` does not directly follow the image's revision, because an entry was lost or duplicated.
    pub fn apply(&mut self, revision: Revision, entry: &Entry) -> (Delta, Vec<Outcome>) {
        assert_eq!(revision.0, self.revision.0 + 1, "metadata entries are applied one after the other");
        let mut delta = Delta { from: self.revision, to: revision, ..Delta::default() };
        self.revision = revision;
        let outcomes = entry.commands.iter().map(|command| self.apply_command(command, &mut delta)).collect();
        // A topic can be created and deleted in one entry: partitions that are gone do not count as changed.
        delta.changed.retain(|&id| self.partition(id).is_some());
        self.align_ledger_leaders(entry, &mut delta);
        self.forget_finished_moves(&delta);
        self.forget_finished_elections(&delta);
        (delta, outcomes)
    }

    /// Applies one command without advancing the revision, to predict what the command would do if proposed next. Call
    /// this only on a scratch copy of the image.
    pub fn try_out(&mut self, command: &Command) -> (Delta, Outcome) {
        let mut delta = Delta { from: self.revision, to: self.revision, ..Delta::default() };
        let outcome = self.apply_command(command, &mut delta);
        (delta, outcome)
    }

    fn apply_command(&mut self, command: &Command, delta: &mut Delta) -> Outcome {
        match command {
            Command::RegisterNode(node) => Outcome::Registered(self.register_node(node, delta)),
            Command::FenceNode { node, epoch } => Outcome::Fenced(self.fence_node(*node, *epoch, delta)),
            Command::FenceInOutage { node, epoch } => {
                if self.has_successions() && self.registered_node(*node, *epoch).is_ok() {
                    self.keep_all_eligible(*node, |_, _| true);
                }
                Outcome::Fenced(self.fence_node(*node, *epoch, delta))
            }
            Command::Declare { node, epoch, declaration } => {
                Outcome::NodeConfigSet(self.declare(*node, *epoch, declaration, delta))
            }
            Command::PassLead(all) => {
                Outcome::Elected(all.iter().map(|one| self.pass_lead(one, delta)).collect())
            }
            Command::UnfenceNode { node, epoch } => Outcome::Fenced(self.unfence_node(*node, *epoch, delta)),
            Command::StopNode { node, epoch } => Outcome::Fenced(self.stop_node(*node, *epoch, delta)),
            Command::LoseDisk { node, returns } => Outcome::Fenced(self.lose_disk(*node, *returns, delta)),
            Command::DrainNode { node, drained } => {
                Outcome::NodeConfigSet(self.drain_node(*node, *drained, delta))
            }
            Command::RemoveNode { node, force } => {
                Outcome::NodeRemoved(self.remove_node(*node, *force, delta))
            }
            Command::TakeControl { node, term } => {
                Outcome::ControlTaken(self.take_control(*node, *term, delta))
            }
            Command::SetFeatureLevel(level) => {
                Outcome::FeatureLevelSet(self.set_feature_level(*level, delta))
            }
            Command::SetNodeConfig { node, changes } => {
                Outcome::NodeConfigSet(self.set_node_config(*node, changes, delta))
            }
            Command::SetListeners { node, epoch, listeners } => {
                Outcome::NodeConfigSet(self.set_listeners(*node, *epoch, listeners, delta))
            }
            Command::AlterIsr(alter) => Outcome::IsrAltered(self.alter_isr(alter, delta)),
            Command::ElectLeaders(elect) => Outcome::Elected(self.elect_leaders(elect, delta)),
            Command::HandOver(all) => {
                Outcome::Elected(all.iter().map(|one| self.hand_over(one, delta)).collect())
            }
            Command::RaiseVeto(all) => {
                Outcome::Elected(all.iter().map(|one| self.raise_veto(one, delta)).collect())
            }
            Command::UpholdVeto(all) => {
                Outcome::Elected(all.iter().map(|one| self.uphold_veto(one, delta)).collect())
            }
            Command::Reassign(topics) | Command::Place(topics) => Outcome::Reassigned(
                topics
                    .iter()
                    .flat_map(|topic| topic.partitions.iter().map(|new| (topic.topic, new)))
                    .map(|(topic, new)| self.place(topic, new, matches!(command, Command::Place(_)), delta))
                    .collect(),
            ),
            Command::Stage(stage) => Outcome::Staged(self.stage(stage, delta)),
            Command::CreateStaged { by, staged, topic } => Outcome::Created(vec![
                self.take_staged_sets(*by, topic.id, *staged, &topic.replicas, delta)
                    .and_then(|sets| self.create_topic(topic, &sets, delta)),
            ]),
            Command::GrowStaged { by, staged, more } => Outcome::Grown(vec![
                self.take_staged_sets(*by, more.topic, *staged, &more.replicas, delta)
                    .and_then(|sets| self.create_partitions(more, &sets, delta)),
            ]),
            Command::CreateTopics(topics) => Outcome::Created(
                topics.iter().map(|topic| self.create_topic(topic, &topic.replicas, delta)).collect(),
            ),
            Command::DeleteTopics(ids) => {
                Outcome::Deleted(ids.iter().map(|&id| self.delete_topic(id, delta)).collect())
            }
            Command::CreatePartitions(all) => Outcome::Grown(
                all.iter().map(|more| self.create_partitions(more, &more.replicas, delta)).collect(),
            ),
            Command::SetTopicConfig(all) => {
                Outcome::TopicConfigSet(all.iter().map(|set| self.set_topic_config(set, delta)).collect())
            }
            Command::AlterQuotas(all) => {
                Outcome::QuotasAltered(all.iter().map(|change| self.change_quotas(change, delta)).collect())
            }
            Command::SetClusterConfig(changes) => {
                Outcome::ClusterConfigSet(self.set_cluster_config(changes, delta))
            }
            Command::ChangeGroups { node, changes } => Outcome::GroupsChanged(
                changes.iter().map(|change| self.change_group(*node, change, delta)).collect(),
            ),
            Command::Security(change) => Outcome::Secured(self.change_security(change, delta)),
            Command::Queue(change) => Outcome::Stored(self.alter_group(change, delta)),
            Command::Tier(change) => Outcome::Stored(self.change_tiers(change, delta)),
            Command::Mirror(change) => Outcome::Stored(self.change_mirrors(change, delta)),
            Command::Balance(change) => Outcome::Stored(self.change_balance(change, delta)),
            Command::Store(op) => Outcome::Stored(self.use_store(op, delta)),
            Command::ReserveProducerIds { node, count } => {
                Outcome::ProducerIds(self.reserve_producer_ids(*node, *count))
            }
        }
    }

    fn use_store(&mut self, op: &StoreOp, delta: &mut Delta) -> Result<(), Refusal> {
        if self.feature_level < FeatureLevel::STORE {
            return Err(Refusal::new(
                Why::InvalidRequest,
                "the cluster's feature level is too low for the store",
            ));
        }
        // A command with an empty delta is answered from the proposing node's image, which may be stale.
        delta.cluster = true;
        self.store.apply(op).map_err(Refusal::from)
    }

    /// Checks whether a topic of this name can be created. If the topic exists and this is an auto-creation
    /// (`automatic`), returns the existing topic.
    ///
    /// # Errors
    /// - The name is invalid.
    /// - The name collides with another topic's name, as `a.b` does with `a_b`.
    /// - The topic exists and `automatic` is false ([`Why::TopicExists`]).
    pub fn check_new_name(&self, name: &str, automatic: bool) -> Result<Option<CreatedTopic>, Refusal> {
        topic_name::check(name)?;
        let Some(known) = self.topic_like(name) else { return Ok(None) };
        if *known.name != *name {
            let words = format!(
                "topic '{name}' collides with '{}': they differ in '.' and '_' only, which metric names cannot tell \
                 apart",
                known.name
            );
            return Err(Refusal::new(Why::InvalidTopicName, words));
        }
        if automatic {
            return Ok(Some(created(known)));
        }
        Err(Refusal::new(Why::TopicExists, format!("topic '{name}' exists already")))
    }

    fn create_topic(
        &mut self,
        new: &CreateTopic,
        replicas: &[Vec<NodeId>],
        delta: &mut Delta,
    ) -> Result<CreatedTopic, Refusal> {
        if let Some(known) = self.check_new_name(&new.name, new.automatic)? {
            return Ok(known);
        }
        if new.id == TopicId::default() || self.topic_by_id(new.id).is_some() {
            return Err(Refusal::new(
                Why::InvalidRequest,
                format!("the topic id {} is reserved or in use", new.id),
            ));
        }
        if self.topic_count() >= TOPICS_MAX {
            let words = format!("the cluster has {TOPICS_MAX} topics, which is its limit");
            return Err(Refusal::new(Why::LimitReached, words));
        }
        if replicas.is_empty() {
            return Err(Refusal::new(Why::InvalidPartitions, "a topic needs at least one partition"));
        }
        self.check_growth(0, replicas)?;
        let mut config = BTreeMap::new();
        for (name, value) in &new.config {
            topic_config::check(name, value).map_err(invalid)?;
            if config.insert(name.clone(), value.clone()).is_some() {
                return Err(invalid(InvalidSetting::Twice { name: name.clone() }));
            }
        }
        self.check_new_tiered_topic(&new.name, &config)?;
        let (settings, leader_epoch) =
            (topic_config::settings(&config, self), self.first_epoch(new.id, &new.name));
        let first = |replicas: &Vec<_>| PartitionState {
            leader_epoch,
            ..self.initial_partition_state(replicas, settings)
        };
        let topic = Topic {
            id: new.id,
            name: new.name.as_str().into(),
            partitions: replicas.iter().map(first).collect(),
            config: Arc::new(config),
        };
        let answer = created(&topic);
        delta.changed.extend(partition_ids(&topic, 0));
        self.put_topic(topic);
        self.align_tiered_topic(new.id);
        Ok(answer)
    }

    fn stage(&mut self, stage: &Stage, delta: &mut Delta) -> Result<(), Refusal> {
        if !self.nodes.contains_key(&stage.by) {
            return Err(Refusal::new(
                Why::InvalidRequest,
                format!("node {} is not in the cluster", stage.by),
            ));
        }
        let mut staged = match (stage.at, self.take_staged(stage.by)) {
            (0, _) | (_, None) => Staged { topic: stage.topic, ..Staged::default() },
            (_, Some(staged)) => Staged::clone(&staged),
        };
        delta.staged = true;
        let at = usize::try_from(stage.at).unwrap_or(usize::MAX);
        if staged.topic != stage.topic || staged.replicas.len() != at {
            return Err(staged_assignment_lost());
        }
        if at + stage.replicas.len() > PARTITIONS_PER_TOPIC_MAX {
            let words = format!("a topic has at most {PARTITIONS_PER_TOPIC_MAX} partitions");
            return Err(Refusal::new(Why::LimitReached, words));
        }
        for replicas in &stage.replicas {
            self.check_replicas(replicas)?;
            self.check_undrained(replicas.iter())?;
        }
        staged.replicas.extend(stage.replicas.iter().cloned());
        self.put_staged(stage.by, staged);
        Ok(())
    }

    /// Assembles a replica assignment that was split over several log entries because of its size.
    ///
    /// - `by`: the node that proposed the earlier parts.
    /// - `expected`: the number of partitions in the earlier parts.
    /// - `rest`: the last part.
    ///
    /// The earlier parts are removed from the metadata, even on error.
    fn take_staged_sets(
        &mut self,
        by: NodeId,
        topic: TopicId,
        expected: u32,
        rest: &[Vec<NodeId>],
        delta: &mut Delta,
    ) -> Result<Vec<Vec<NodeId>>, Refusal> {
        let staged = self.take_staged(by).ok_or_else(staged_assignment_lost)?;
        delta.staged = true;
        if staged.topic != topic || u32::try_from(staged.replicas.len()) != Ok(expected) {
            return Err(staged_assignment_lost());
        }
        Ok(staged.replicas.iter().chain(rest).cloned().collect())
    }

    fn delete_topic(&mut self, id: TopicId, delta: &mut Delta) -> Result<DeletedTopic, Refusal> {
        let Some(topic) = self.remove_topic(id) else {
            return Err(unknown(id));
        };
        delta.removed.extend(partition_ids(&topic, 0));
        for id in partition_ids(&topic, 0) {
            self.assured.remove(&id);
            self.vetoes.remove(&id);
            self.balance.pinned.remove(&id);
            self.mirrors.partitions.remove(&id);
        }
        self.forget_copy(&topic);
        self.delete_queues(&topic, delta);
        self.align_tiered_topic(id);
        Ok(DeletedTopic { id, name: topic.name.to_string() })
    }

    fn create_partitions(
        &mut self,
        more: &CreatePartitions,
        replicas: &[Vec<NodeId>],
        delta: &mut Delta,
    ) -> Result<(), Refusal> {
        let topic = self.topic_by_id(more.topic).ok_or_else(|| unknown(more.topic))?.clone();
        let had = topic.partitions.len();
        if usize::try_from(more.first.0) != Ok(had) || replicas.is_empty() {
            let words =
                format!("topic '{}' has {had} partitions: more can be added, but none removed", topic.name);
            return Err(Refusal::new(Why::InvalidPartitions, words));
        }
        if self.mirrors.phase(topic.id) == Some(CopyPhase::Promoting) {
            return Err(Refusal::new(Why::Conflict, format!("topic '{}' is being promoted", topic.name)));
        }
        self.check_growth(had, replicas)?;
        let mut topic = Topic::clone(&topic);
        let settings = topic_config::settings(&topic.config, self);
        let leader_epoch = self.first_epoch(topic.id, &topic.name);
        let first = |replicas: &Vec<_>| PartitionState {
            leader_epoch,
            ..self.initial_partition_state(replicas, settings)
        };
        topic.partitions.extend(replicas.iter().map(first));
        delta.changed.extend(partition_ids(&topic, had));
        self.put_topic(topic);
        self.align_ledger(more.topic, delta);
        Ok(())
    }

    /// Checks whether partitions can be added to a topic. `had` is the current partition count. `new` has the replicas
    /// of each additional partition.
    fn check_growth(&self, had: usize, new: &[Vec<NodeId>]) -> Result<(), Refusal> {
        if had + new.len() > PARTITIONS_PER_TOPIC_MAX {
            let words = format!("a topic has at most {PARTITIONS_PER_TOPIC_MAX} partitions");
            return Err(Refusal::new(Why::LimitReached, words));
        }
        let room = REPLICAS_PER_NODE_MAX * self.nodes.len();
        let wanted: usize = new.iter().map(Vec::len).sum();
        if self.replica_count() + wanted > room {
            let words = format!(
                "the cluster has {} of at most {room} replicas ({REPLICAS_PER_NODE_MAX} per node): no room for \
                 {wanted} more",
                self.replica_count(),
            );
            return Err(Refusal::new(Why::LimitReached, words));
        }
        for replicas in new {
            self.check_replicas(replicas)?;
            self.check_undrained(replicas.iter())?;
        }
        Ok(())
    }

    fn check_replicas(&self, replicas: &[NodeId]) -> Result<(), Refusal> {
        let refuse = |words: String| Err(Refusal::new(Why::InvalidAssignment, words));
        if replicas.is_empty() || replicas.len() > REPLICAS_MAX {
            return refuse(format!("a partition has 1 to {REPLICAS_MAX} replicas, not {}", replicas.len()));
        }
        for (at, node) in replicas.iter().enumerate() {
            if !self.nodes.contains_key(node) {
                return refuse(format!("node {node} is not in the cluster"));
            }
            // The set is small: comparing each pair is faster than building a tree.
            if replicas[..at].contains(node) {
                return refuse(format!("node {node} cannot hold two replicas of one partition"));
            }
        }
        Ok(())
    }

    /// Returns the initial state of a partition. The first replica that can lead is the leader. There are no records
    /// yet, so every replica is in sync unless its node is fenced or stopping.
    fn initial_partition_state(&self, replicas: &[NodeId], settings: Settings) -> PartitionState {
        let all =
            PartitionState { replicas: replicas.to_vec(), isr: replicas.to_vec(), ..Default::default() };
        let mut target = Target::of(&all);
        target.isr.retain(|&node| self.is_active(node));
        let nodes = &self.nodes;
        let settled = settle(&all, target, &rules(nodes, settings)).unwrap_or(all);
        PartitionState { leader_epoch: LeaderEpoch(0), partition_epoch: PartitionEpoch(0), ..settled }
    }

    fn set_topic_config(&mut self, set: &SetTopicConfig, delta: &mut Delta) -> Result<(), Refusal> {
        let topic = self.topic_by_id(set.topic).ok_or_else(|| unknown(set.topic))?.clone();
        let config = topic_config::change(&topic.config, &set.changes, |name| self.cluster_default(name))
            .map_err(invalid)?;
        topic_config::check_tiering(&topic.name, &topic.config, &config)?;
        if config != *topic.config {
            let before = (self.settings_of(&topic), self.quorum_of(&topic));
            delta.changed.extend(partition_ids(&topic, 0));
            // With this reference dropped, the topic is changed in place instead of being copied.
            drop(topic);
            self.put_topic_config(set.topic, config);
            self.on_settings_changed(set.topic, before, delta);
            self.align_ledger(set.topic, delta);
            self.align_tiered_topic(set.topic);
        }
        Ok(())
    }

    fn set_cluster_config(&mut self, changes: &[ConfigChange], delta: &mut Delta) -> Result<(), Refusal> {
        let unset = Image::default();
        let config = topic_config::change(&self.cluster_config, changes, |name| unset.cluster_default(name))
            .map_err(invalid)?;
        if config != *self.cluster_config {
            self.change_defaults(delta, |image| image.cluster_config = Arc::new(config));
        }
        Ok(())
    }

    /// Changes defaults of topic settings, and updates the partitions that inherit them.
    fn change_defaults(&mut self, delta: &mut Delta, change: impl FnOnce(&mut Self)) {
        let before: Vec<_> = self
            .topics_from(TopicId::default())
            .map(|topic| (topic.id, (self.settings_of(topic), self.quorum_of(topic))))
            .collect();
        change(self);
        delta.cluster_config = true;
        for (topic, before) in before {
            self.on_settings_changed(topic, before, delta);
        }
    }

    /// Returns the cluster-wide default of the topic setting `name`. This node's config file is ignored, so that every
    /// node gets the same value.
    fn cluster_default(&self, name: &'static str) -> String {
        topic_config::inherited(name, self, &TopicDefaults::default())
    }

    fn change_group(&mut self, node: NodeId, change: &GroupChange, delta: &mut Delta) -> Result<(), Refusal> {
        let slot = self.slot_of_group(&change.group);
        if slot.is_none_or(|slot| (slot.coordinator, slot.epoch) != (Some(node), change.leader_epoch)) {
            let words = format!("node {node} does not coordinate group '{}' any more", change.group);
            return Err(Refusal::new(Why::Conflict, words));
        }
        if change.update == GroupUpdate::Remove {
            self.remove_share_group(&change.group, delta);
        }
        delta.groups |= self.update_group(&change.group, change.update.clone());
        Ok(())
    }

    fn reserve_producer_ids(&mut self, node: NodeId, count: u32) -> Result<ProducerId, Refusal> {
        if !self.nodes.contains_key(&node) {
            return Err(Refusal::new(Why::InvalidRequest, format!("node {node} is not in the cluster")));
        }
        if count == 0 || count > PRODUCER_ID_BLOCK {
            let words = format!("a block has 1 to {PRODUCER_ID_BLOCK} producer ids, not {count}");
            return Err(Refusal::new(Why::InvalidRequest, words));
        }
        let first = self.producer_id_next;
        let next = first.0 + u64::from(count);
        if i64::try_from(next).is_err() {
            return Err(Refusal::new(Why::LimitReached, "all producer ids were given out"));
        }
        self.producer_id_next = ProducerId(next);
        Ok(first)
    }
}

fn staged_assignment_lost() -> Refusal {
    Refusal::new(Why::Conflict, "the replica assignment that was staged for the topic is gone: try again")
}

fn partition_ids(topic: &Topic, from: usize) -> impl Iterator<Item = PartitionId> + '_ {
    let count = u32::try_from(topic.partitions.len()).expect("bounded by PARTITIONS_PER_TOPIC_MAX");
    let from = u32::try_from(from).expect("not above the count");
    (from..count).map(|index| topic.partition_id(PartitionIndex(index)))
}

fn created(topic: &Topic) -> CreatedTopic {
    let replicas = topic.partitions.head().map_or(0, |p| p.replicas.len());
    CreatedTopic {
        id: topic.id,
        partitions: u32::try_from(topic.partitions.len()).expect("bounded by PARTITIONS_PER_TOPIC_MAX"),
        replication_factor: u16::try_from(replicas).expect("bounded by REPLICAS_MAX"),
        config: topic.config.iter().map(|(k, v)| (k.clone(), v.clone())).collect(),
    }
}

fn unknown(id: TopicId) -> Refusal {
    Refusal::new(Why::UnknownTopicId, format!("no topic has the id {id}"))
}

impl From<InvalidSetting> for Refusal {
    fn from(setting: InvalidSetting) -> Self {
        invalid(setting)
    }
}

fn invalid(setting: InvalidSetting) -> Refusal {
    let why = match setting {
        InvalidSetting::Twice { .. } => Why::InvalidRequest,
        _ => Why::InvalidConfig,
    };
    Refusal::new(why, setting.to_string())
}

#[cfg(test)]
mod tests;
