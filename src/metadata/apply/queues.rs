//! Applies changes of share groups and of the settings of groups, and keeps each ledger like its topic.
//!
//! This module runs on the control core, and is pure and deterministic.

use std::collections::BTreeMap;
use std::sync::Arc;

use highwater_shards::ids::{NodeId, TopicId};

use super::{partition_ids, unknown};
use crate::command::{ConfigChange, ConfigOp, Edit, NewReplicas, QueueChange, SetTopicConfig};
use crate::delta::Delta;
use crate::group_config::{Reset, ShareSettings};
use crate::image::{FeatureLevel, Image, PartitionState, Topic};
use crate::queues::{NAME_BYTES_MAX, Subscription, TOPICS_MAX, ledger_name};
use crate::request::{Refusal, Why};
use crate::{group_config, topic_config};

/// An acknowledgement is as safe as its record.
const INHERITED_SETTINGS: [&str; 4] =
    ["highwater.commit", "highwater.durability", "min.insync.replicas", "unclean.leader.election.enable"];

impl Image {
    pub(super) fn alter_group(&mut self, change: &QueueChange, delta: &mut Delta) -> Result<(), Refusal> {
        let (name, invalid) =
            (change.group.as_str(), |words: String| Err(Refusal::new(Why::InvalidRequest, words)));
        if self.feature_level < FeatureLevel::QUEUES {
            return invalid("the cluster's feature level is too low for share groups".into());
        }
        if name.is_empty() || name.len() > NAME_BYTES_MAX {
            return invalid(format!("the name of such a group has 1 to {NAME_BYTES_MAX} bytes"));
        }
        let mut group = self.share_groups.get(name).map(|group| (**group).clone());
        match &change.edit {
            Edit::Configure(changes) => {
                let config = group_config::change(self.config_of_group(name), changes)?;
                if config.contains_key(group_config::DEAD_LETTERS_PRINCIPAL) {
                    self.set_feature_level(self.feature_level.max(FeatureLevel::QUEUE_PAGES), delta)?;
                }
                match config.is_empty() {
                    true => self.group_configs.remove(name),
                    false => self.group_configs.insert(name.into(), Arc::new(config)),
                };
            }
            Edit::Forget(topic) => group.iter_mut().for_each(|group| _ = group.remove(topic)),
            _ if group.is_none() && self.has_group(name) => {
                return invalid("a consumer group has this name".into());
            }
            Edit::Open(None) => _ = group.get_or_insert_default(),
            Edit::Open(Some(id)) | Edit::Seek(id, _) => {
                let topic = Arc::clone(self.topic_by_id(*id).ok_or_else(|| unknown(*id))?);
                let (group, since) = (group.get_or_insert_default(), self.revision);
                if crate::queues::is_ledger(&topic.name) {
                    return invalid("a ledger is not a queue".into());
                }
                if group.len() >= TOPICS_MAX && !group.contains_key(id) {
                    let words = format!("a share group consumes at most {TOPICS_MAX} topics");
                    return Err(Refusal::new(Why::LimitReached, words));
                }
                let partitions = topic.partitions.len() as u32;
                let is_remade = self.forget_deleted_topic(name, &topic.name);
                let own = group.entry(*id).or_insert(Subscription {
                    since,
                    partitions: if is_remade { 0 } else { partitions },
                    offset_overrides: BTreeMap::new(),
                });
                if let Edit::Seek(_, offsets) = &change.edit {
                    let known = offsets.iter().filter(|(index, _)| *index < partitions);
                    own.offset_overrides.extend(known.map(|&(index, offset)| (index, (since, offset))));
                }
                self.grow_ledger(&topic, delta)?;
            }
        }
        if let Some(group) = group {
            self.share_groups.insert(name.into(), Arc::new(group));
        }
        delta.cluster = true;
        self.drop_unused_ledger(
            if let Edit::Forget(topic) = change.edit { Some(topic) } else { None },
            delta,
        );
        Ok(())
    }

    /// Creates the ledger of a topic, or the partitions that it lacks. They lie where those of the topic do.
    fn grow_ledger(&mut self, topic: &Topic, delta: &mut Delta) -> Result<(), Refusal> {
        // A node that was away must not take the logs of an earlier ledger for this one's. Random ids are UUIDs of
        // version 4, and this is one of version 8.
        let id = TopicId(
            topic.id.0 ^ 0xc << 76 ^ (delta.removed.len() as u128) << 96 ^ u128::from(self.revision.0),
        );
        let name = ledger_name(topic.id);
        let mut ledger = match (self.topic(&name), self.topic_by_id(id)) {
            (Some(ledger), _) => Topic::clone(ledger),
            (None, None) => {
                let mut config = BTreeMap::clone(&topic.config);
                config.retain(|key, _| INHERITED_SETTINGS.contains(&key.as_str()));
                config.insert("segment.bytes".into(), "4194304".into());
                Topic { id, name: name.into(), partitions: Default::default(), config: Arc::new(config) }
            }
            _ => return Err(Refusal::new(Why::InvalidRequest, format!("the topic id {id} is in use"))),
        };
        let (had, settings) = (ledger.partitions.len(), topic_config::settings(&ledger.config, self));
        let staying = |state: &PartitionState| -> Vec<NodeId> {
            state.replicas.iter().copied().filter(|node| !state.removing.contains(node)).collect()
        };
        let more = topic
            .partitions
            .iter()
            .skip(had)
            .map(|state| self.initial_partition_state(&staying(state), settings));
        ledger.partitions.extend(more);
        if ledger.partitions.len() > had {
            delta.changed.extend(partition_ids(&ledger, had));
            self.put_topic(ledger);
        }
        Ok(())
    }

    fn drop_unused_ledger(&mut self, topics: impl IntoIterator<Item = TopicId>, delta: &mut Delta) {
        for topic in topics {
            if let Some(ledger) = self.ledger_of(topic)
                && !self.share_groups.values().any(|group| group.contains_key(&topic))
            {
                self.delete_topic(ledger.id, delta).expect("it is there");
            }
        }
    }

    pub(super) fn remove_share_group(&mut self, name: &str, delta: &mut Delta) {
        if let Some(group) = self.share_groups.remove(name) {
            delta.cluster = true;
            self.deleted_queue_topics.remove(name);
            self.drop_unused_ledger(group.keys().copied(), delta);
        }
    }

    /// Returns the share groups that consume a topic, and would skip the first records of a new topic of its name.
    #[doc(hidden)]
    pub fn groups_at_latest(&self, topic: TopicId) -> impl Iterator<Item = &Arc<str>> {
        let users = self.share_groups.iter().filter(move |(_, group)| group.contains_key(&topic));
        users
            .map(|(name, _)| name)
            .filter(|name| ShareSettings::of(self.config_of_group(name)).reset == Reset::Latest)
    }

    fn remember_deleted_topic(&mut self, topic: &Topic) {
        for group in Vec::from_iter(self.groups_at_latest(topic.id).cloned()) {
            let names = Arc::make_mut(self.deleted_queue_topics.entry(group).or_default());
            if names.len() >= TOPICS_MAX {
                names.remove(0);
            }
            names.push(Arc::clone(&topic.name));
        }
    }

    /// Returns whether the group has lost a topic of this name.
    fn forget_deleted_topic(&mut self, group: &str, topic: &Arc<str>) -> bool {
        let Some(names) = self.deleted_queue_topics.get_mut(group).filter(|names| names.contains(topic))
        else {
            return false;
        };
        Arc::make_mut(names).retain(|name| name != topic);
        if names.is_empty() {
            self.deleted_queue_topics.remove(group);
        }
        true
    }

    pub(super) fn delete_queues(&mut self, deleted: &Topic, delta: &mut Delta) {
        let topic = deleted.id;
        if self.ledger_of(topic).is_none() {
            return;
        }
        if self.feature_level >= FeatureLevel::QUEUE_TOPICS {
            self.remember_deleted_topic(deleted);
        }
        let users = self.share_groups.iter().filter(|(_, group)| group.contains_key(&topic));
        for name in Vec::from_iter(users.map(|(name, _)| Arc::clone(name))) {
            self.share_groups.get_mut(&name).map(|group| Arc::make_mut(group).remove(&topic));
        }
        self.drop_unused_ledger([topic], delta);
    }

    /// Gives a ledger the partitions and settings of its topic, after those have changed.
    pub(super) fn align_ledger(&mut self, id: TopicId, delta: &mut Delta) {
        let Some(ledger) = self.ledger_of(id).map(|ledger| ledger.id) else { return };
        let topic = Arc::clone(self.topic_by_id(id).expect("it was just changed"));
        self.grow_ledger(&topic, delta).expect("the ledger is there");
        let change = |key: &str| ConfigChange {
            key: key.into(),
            op: topic.config.get(key).cloned().map_or(ConfigOp::Delete, ConfigOp::Set),
        };
        let set = SetTopicConfig { topic: ledger, changes: INHERITED_SETTINGS.map(change).into() };
        // The topic has taken the same values.
        let _ = self.set_topic_config(&set, delta);
    }

    pub(super) fn move_ledger(&mut self, topic: TopicId, new: &NewReplicas, delta: &mut Delta) {
        if let Some(ledger) = self.ledger_of(topic) {
            // A ledger works wherever it is. Beside its topic it saves a hop.
            let _ = self.reassign(ledger.id, new, delta);
        }
    }
}
