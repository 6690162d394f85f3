//! Applies changes of mirrors and of their copies.
//!
//! This module runs on the control core, and is pure and deterministic.

use std::sync::Arc;

use highwater_shards::ids::{LeaderEpoch, PartitionId, TopicId};
use highwater_shards::mail::copy::CopyPhase;

use super::{partition_ids, unknown};
use crate::delta::Delta;
use crate::image::{FeatureLevel, Image, PartitionState, Topic};
use crate::mirrors::{
    Audit, CopyNote, CopyState, MIRRORS_MAX, MirrorChange, MirrorSpec, PartitionCopy, TopicCopy,
    next_generation,
};
use crate::request::{Refusal, Why};
use crate::topic_config;

fn conflict(words: impl Into<String>) -> Result<(), Refusal> {
    Err(Refusal::new(Why::Conflict, words))
}

impl Image {
    pub(super) fn change_mirrors(&mut self, change: &MirrorChange, delta: &mut Delta) -> Result<(), Refusal> {
        if self.feature_level < FeatureLevel::MIRRORS {
            return conflict("the cluster's feature level is too low for mirrors");
        }
        // These two report what they change, so that a repeated or refused one stays out of the log.
        delta.cluster |= !matches!(change, MirrorChange::Grow { .. } | MirrorChange::Configure(_));
        match change {
            MirrorChange::Define(spec) => return self.define_mirror(spec),
            MirrorChange::Delete(name) => return self.delete_mirror(name),
            MirrorChange::Adopt(topic, copy) => return self.adopt_copy(*topic, copy, delta),
            MirrorChange::Note(partition, epoch, note) => {
                return self.note_copy(*partition, *epoch, note, delta);
            }
            MirrorChange::Promote { topics, accepts_loss } => {
                return self.promote(topics, *accepts_loss, delta);
            }
            &MirrorChange::Recopy { topic, source_id, first_epoch, partitions } => {
                return self.recopy(topic, (source_id, first_epoch), partitions as usize, delta);
            }
            MirrorChange::Grow { staged, more } => {
                // The staged sets go even if the change is refused.
                let sets = match *staged {
                    Some((by, count)) => {
                        self.take_staged_sets(by, more.topic, count, &more.replicas, delta)?
                    }
                    None => more.replicas.clone(),
                };
                self.check_copy_change(more.topic)?;
                return self.create_partitions(more, &sets, delta);
            }
            MirrorChange::Configure(set) => {
                self.check_copy_change(set.topic)?;
                return self.set_topic_config(set, delta);
            }
            MirrorChange::NextOffsetsRound => {
                self.mirrors.offsets_round = self.mirrors.offsets_round.saturating_add(1)
            }
            MirrorChange::Strand(topic, why) if self.mirrors.phase(*topic) == Some(CopyPhase::Promoted) => {
                self.mirrors.topics[topic].state = CopyState::Stranded(why.as_str().into());
            }
            MirrorChange::Strand(..) => return conflict("the topic is not promoted"),
        }
        Ok(())
    }

    /// The plan has checked the phase too, but a promotion may have been committed since.
    fn check_copy_change(&self, id: TopicId) -> Result<(), Refusal> {
        let name = &self.topic_by_id(id).ok_or_else(|| unknown(id))?.name;
        if self.feature_level < FeatureLevel::COPY_CHANGES {
            return conflict("the cluster's feature level is too low for this change of a copy");
        }
        if self.mirrors.phase(id) != Some(CopyPhase::Copying) {
            return Err(Refusal::new(Why::InvalidRequest, format!("topic '{name}' is not copied any more")));
        }
        Ok(())
    }

    fn define_mirror(&mut self, spec: &MirrorSpec) -> Result<(), Refusal> {
        let specs = &mut self.mirrors.specs;
        match specs.iter().position(|known| known.name == spec.name) {
            Some(at) if specs[at].cluster_id == spec.cluster_id => specs[at] = Arc::new(spec.clone()),
            Some(_) => {
                return conflict(format!(
                    "mirror '{}' copies another cluster: choose another name",
                    spec.name
                ));
            }
            None if specs.len() < MIRRORS_MAX => specs.push(Arc::new(spec.clone())),
            None => return conflict(format!("the cluster has {MIRRORS_MAX} mirrors, which is its limit")),
        }
        Ok(())
    }

    fn delete_mirror(&mut self, name: &str) -> Result<(), Refusal> {
        let copies = Vec::from_iter(self.mirrors.copies_of(name).map(|(id, _)| *id));
        let read_only = copies.iter().find(|id| self.mirrors.is_read_only(**id));
        if let Some(topic) = read_only.and_then(|id| self.topic_by_id(*id)) {
            return conflict(format!(
                "topic '{}' would stay read-only: first promote it with `highwater mirror promote`, or take it \
                 off the list with `highwater mirror create` and delete it",
                topic.name
            ));
        }
        copies.iter().for_each(|id| self.mirrors.topics[id].mirror = None);
        self.mirrors.specs.retain(|spec| spec.name != name);
        Ok(())
    }

    fn adopt_copy(&mut self, id: TopicId, copy: &TopicCopy, delta: &mut Delta) -> Result<(), Refusal> {
        let topic = self.topic_by_id(id).ok_or_else(|| unknown(id))?;
        if self.mirrors.topics.contains_key(&id) {
            return Ok(());
        }
        if copy.mirror.as_ref().and_then(|name| self.mirrors.spec(name)).is_none() {
            return self.delete_topic(id, delta).map(drop);
        }
        let first =
            |state: &PartitionState| PartitionState { leader_epoch: copy.first_epoch, ..state.clone() };
        self.put_partitions(id, topic.partitions.iter().map(first).enumerate().collect());
        self.mirrors.topics.insert(id, copy.clone());
        Ok(())
    }

    /// The new topic has another id, so that no replica takes its old log for it.
    fn recopy(
        &mut self,
        old: TopicId,
        (source_id, first_epoch): (TopicId, LeaderEpoch),
        partitions: usize,
        delta: &mut Delta,
    ) -> Result<(), Refusal> {
        let (topic, id) =
            (Arc::clone(self.topic_by_id(old).ok_or_else(|| unknown(old))?), next_generation(old));
        if self.feature_level < FeatureLevel::RECOPIES || partitions == 0 || self.topic_by_id(id).is_some() {
            return conflict(format!("topic '{}' cannot be copied again", topic.name));
        }
        let Some(copy) = self.mirrors.topics.get(&old).filter(|copy| copy.phase() == CopyPhase::Failed)
        else {
            return conflict(format!("topic '{}' has not failed", topic.name));
        };
        // The epochs that consumers have from the old copy count as the source's.
        let first_epoch = topic
            .partitions
            .iter()
            .fold(first_epoch, |least, state| least.max(LeaderEpoch(state.leader_epoch.0 + 1)));
        let copy = TopicCopy { source_id, first_epoch, state: CopyState::Copying, ..copy.clone() };
        let has_gap = |of: &PartitionId| self.mirrors.partition(*of).audit.read(false).has_gap;
        let gaps = Vec::from_iter(partition_ids(&topic, 0).take(partitions).filter(has_gap));
        self.delete_topic(old, delta)?;
        let settings = topic_config::settings(&topic.config, self);
        let first = |state: &PartitionState| {
            let staying =
                Vec::from_iter(state.replicas.iter().copied().filter(|node| !state.removing.contains(node)));
            PartitionState { leader_epoch: first_epoch, ..self.initial_partition_state(&staying, settings) }
        };
        let partitions = topic.partitions.iter().take(partitions).map(first).collect();
        let topic = Topic { id, partitions, ..Topic::clone(&topic) };
        delta.changed.extend(partition_ids(&topic, 0));
        self.put_topic(topic);
        self.mirrors.topics.insert(id, copy);
        let noted =
            PartitionCopy { audit: Audit { doubt: None, has_gap: true }.into(), ..Default::default() };
        self.mirrors.partitions.extend(gaps.into_iter().map(|of| (PartitionId { topic: id, ..of }, noted)));
        Ok(())
    }

    pub(super) fn forget_copy(&mut self, deleted: &Topic) {
        let promoted =
            self.mirrors.topics.remove(&deleted.id).filter(|copy| copy.phase() == CopyPhase::Promoted);
        let mirror = promoted.and_then(|copy| copy.mirror);
        if let Some(spec) = self.mirrors.specs.iter_mut().find(|spec| Some(&*spec.name) == mirror.as_deref())
        {
            Arc::make_mut(spec).retired.push(deleted.name.to_string());
        }
    }

    fn promote(&mut self, topics: &[TopicId], accepts_loss: bool, delta: &mut Delta) -> Result<(), Refusal> {
        if !accepts_loss && topics.iter().any(|id| self.mirrors.phase(*id) == Some(CopyPhase::Failed)) {
            return conflict("a topic has failed meanwhile");
        }
        for &id in topics {
            if let Some(CopyPhase::Copying | CopyPhase::Failed) = self.mirrors.phase(id) {
                let topic = Arc::clone(self.topic_by_id(id).expect("a copy goes with its topic"));
                self.set_copy_state(id, CopyState::Promoting(topic.partitions.len() as u32), delta);
                // A consumer that is ahead of the copy asks where its records end only when the leader epoch changes.
                if accepts_loss && self.feature_level >= FeatureLevel::RECOPIES {
                    for (id, state) in partition_ids(&topic, 0).zip(&topic.partitions) {
                        self.begin_leader_epoch(id, state.clone(), delta);
                    }
                }
            }
        }
        Ok(())
    }

    fn note_copy(
        &mut self,
        id: PartitionId,
        epoch: LeaderEpoch,
        note: &CopyNote,
        delta: &mut Delta,
    ) -> Result<(), Refusal> {
        let (state, mut noted) = (self.known_partition(id)?.0.clone(), self.mirrors.partition(id));
        let Some(copy) = self.mirrors.topics.get(&id.topic).filter(|_| state.leader_epoch == epoch) else {
            return conflict(format!("partition {id} has another leader epoch"));
        };
        match (note, &copy.state) {
            (CopyNote::Progress { source_epoch, audit }, CopyState::Copying) => {
                (noted.source_epoch, noted.audit) = (noted.source_epoch.max(*source_epoch), *audit);
            }
            (CopyNote::Floor(floor), CopyState::Copying) => {
                noted.floor = noted.floor.max(*floor);
                self.begin_leader_epoch(id, state, delta);
            }
            (CopyNote::Failed(why), CopyState::Copying) => {
                self.set_copy_state(id.topic, CopyState::Failed(why.as_str().into()), delta);
            }
            (CopyNote::End(end), CopyState::Promoting(_)) => noted.end = noted.end.or(Some(*end)),
            (CopyNote::Sealed, &CopyState::Promoting(left)) if noted.end.is_some() && !noted.is_sealed => {
                noted.is_sealed = true;
                match left - 1 {
                    0 => self.set_copy_state(id.topic, CopyState::Promoted, delta),
                    left => self.mirrors.topics[&id.topic].state = CopyState::Promoting(left),
                }
            }
            _ => return conflict(format!("the copy of partition {id} is in another state")),
        }
        self.mirrors.partitions.insert(id, noted);
        Ok(())
    }

    fn begin_leader_epoch(&mut self, id: PartitionId, mut state: PartitionState, delta: &mut Delta) {
        state.leader_epoch.0 += 1;
        state.partition_epoch.0 += 1;
        self.put_state(id, state, delta);
    }

    fn set_copy_state(&mut self, id: TopicId, state: CopyState, delta: &mut Delta) {
        self.mirrors.topics[&id].state = state;
        delta.changed.extend(partition_ids(self.topic_by_id(id).expect("a copy goes with its topic"), 0));
    }
}
