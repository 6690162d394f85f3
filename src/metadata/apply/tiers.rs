//! Applies changes of what is in the bucket, and keeps each [`TieredTopic`] in step with its topic's settings.
//!
//! This module runs on the control core, and is pure and deterministic.

use std::collections::BTreeMap;
use std::sync::Arc;

use highwater_shards::ids::{LeaderEpoch, PartitionId, PartitionIndex, Revision, TopicId};
use litemap::LiteMap;

use crate::delta::Delta;
use crate::image::{FeatureLevel, Image};
use crate::request::{Refusal, Why};
use crate::tiers::{Change, Folder, Garbage, History, Intent, Part, Span, TieredTopic};
use crate::topic_config::{REMOTE, check_tiering, is_tiered};

impl Image {
    pub(super) fn change_tiers(&mut self, change: &Change, delta: &mut Delta) -> Result<(), Refusal> {
        let stale = |what: &str| Err(Refusal::new(Why::Conflict, what));
        if self.feature_level < FeatureLevel::TIERS {
            return Err(Refusal::new(
                Why::InvalidRequest,
                "the cluster's feature level is too low for tiered storage",
            ));
        }
        delta.cluster = true;
        match change {
            Change::Begin(intent) if self.is_tiered_in(intent.topic, intent.folder) => {
                self.tiers.intents.insert(self.tiers.object_next, *intent);
                self.tiers.object_next += 1;
            }
            Change::Commit(object, parts) => self.commit(*object, parts),
            Change::Abandon(object) => self.commit(*object, &[]),
            Change::Trim { controller: Some(node), .. } if self.controller != Some(*node) => {
                return stale("another node is the controller");
            }
            Change::Trim { topic, folder, starts, .. } if self.is_tiered_in(*topic, *folder) => {
                for &(index, start) in starts {
                    self.edit(PartitionId { topic: *topic, index }, |history| {
                        history.start = history.start.max(start);
                        None
                    });
                }
            }
            Change::Begin(_) | Change::Trim { .. } => return stale("the topic is no longer tiered"),
            Change::Unfold { partition, page, spans } => self.edit(*partition, |history| {
                history.spans.first().filter(|first| first.extent == *page)?;
                history.spans.splice(..1, spans.iter().copied()).next()
            }),
            Change::Purged(all) => all.iter().for_each(|garbage| _ = self.tiers.garbage.remove(garbage)),
            Change::Await { name, .. } if self.topic_like(name).is_some() => {
                return stale("the topic exists");
            }
            Change::Await { name, folder, epoch, spans, worn } => {
                let tiered_topic = self.tiers.awaited.entry(name.clone()).or_default();
                if tiered_topic.folder != *folder {
                    *tiered_topic = TieredTopic { folder: *folder, ..TieredTopic::default() };
                }
                tiered_topic.epoch = tiered_topic.epoch.max(*epoch);
                tiered_topic.worn.extend(worn.iter().copied());
                for &(index, start, span) in spans {
                    let history = Arc::make_mut(tiered_topic.histories.entry(index).or_default());
                    history.start = start;
                    let is_new = |span: &Span| history.spans.last().is_none_or(|last| last.end <= span.base);
                    let span = span.filter(is_new);
                    history.spans.extend(span);
                }
            }
            Change::Inherit { object_next, producer_id_next, garbage } => {
                self.tiers.object_next = self.tiers.object_next.max(*object_next);
                self.producer_id_next = self.producer_id_next.max(*producer_id_next);
                self.tiers.garbage.extend(garbage.iter().map(|garbage| (garbage.clone(), self.revision)));
            }
        }
        Ok(())
    }

    fn is_tiered_in(&self, topic: TopicId, folder: Folder) -> bool {
        self.tiers.shelves.get(&topic).is_some_and(|tiered_topic| tiered_topic.folder == folder)
    }

    /// Ends an upload. Each part counts if its node still leads in the same epoch, and if it fits its history.
    fn commit(&mut self, object: u64, parts: &[Part]) {
        let Some(Intent { node, topic, folder, .. }) = self.tiers.intents.remove(&object) else { return };
        let mut taken: LiteMap<(PartitionIndex, bool), Span> = LiteMap::new();
        for Part { index, epoch, span } in parts.iter().filter(|_| self.is_tiered_in(topic, folder)) {
            let id = PartitionId { topic, index: *index };
            let leads = self
                .partition(id)
                .is_some_and(|state| (state.leader, state.leader_epoch) == (Some(node), *epoch));
            if leads && self.history(id).map_or(&History::default(), |(_, history)| history).takes(span) {
                taken.insert((*index, span.level > 0), *span);
            }
        }
        if taken.is_empty() {
            // No manifest names it.
            self.tiers.garbage.insert(Garbage::Object(folder, object), Revision(0));
        }
        for (&(index, _), span) in &taken {
            let mut span = Span { sharers: taken.len() as u32, ..*span };
            span.extent.object = object;
            self.edit(PartitionId { topic, index }, |history| {
                history.add(span);
                None
            });
        }
    }

    /// Changes a history, and drops the spans that are deleted then. `edit` returns a page that it has dropped.
    fn edit(&mut self, partition: PartitionId, edit: impl FnOnce(&mut History) -> Option<Span>) {
        let Some(tiered_topic) = self.tiers.shelves.get_mut(&partition.topic) else { return };
        let history = Arc::make_mut(tiered_topic.histories.entry(partition.index).or_default());
        let page = edit(history);
        let deleted =
            history.spans.iter().take_while(|span| span.level == 0 && span.end <= history.start).count();
        for Span { extent, sharers, .. } in history.spans.drain(..deleted).chain(page) {
            let dropped = tiered_topic.worn.remove(&extent.object).unwrap_or(0) + 1;
            if dropped < sharers {
                tiered_topic.worn.insert(extent.object, dropped);
            } else {
                self.tiers.garbage.insert(Garbage::Object(tiered_topic.folder, extent.object), self.revision);
            }
        }
    }

    /// Checks the settings of a new topic. One that a restore waits for must not lose its history to other settings.
    pub(super) fn check_new_tiered_topic(
        &self,
        name: &str,
        config: &BTreeMap<String, String>,
    ) -> Result<(), Refusal> {
        if self.tiers.awaited.contains_key(name) && !is_tiered(config) {
            let words = format!(
                "topic '{name}' is being restored from the bucket, with {REMOTE}: finish `highwater restore bucket`"
            );
            return Err(Refusal::new(Why::InvalidConfig, words));
        }
        Ok(check_tiering(name, &BTreeMap::new(), config)?)
    }

    /// Returns the leader epoch with which a topic's new partitions begin.
    pub(super) fn first_epoch(&self, id: TopicId, name: &str) -> LeaderEpoch {
        self.tiers
            .shelves
            .get(&id)
            .or(self.tiers.awaited.get(name))
            .map_or(LeaderEpoch(0), |tiered_topic| tiered_topic.epoch)
            .max(self.mirrors.topics.get(&id).map_or(LeaderEpoch(0), |copy| copy.first_epoch))
    }

    /// Adds or removes a topic's [`TieredTopic`] after the topic was created, configured or deleted.
    pub(super) fn align_tiered_topic(&mut self, id: TopicId) {
        match self
            .topic_by_id(id)
            .filter(|topic| is_tiered(&topic.config))
            .map(|topic| Arc::clone(&topic.name))
        {
            Some(_) if self.tiers.shelves.contains_key(&id) => {}
            Some(name) => {
                // A topic that is switched off and on in one entry must not get the folder that is to be deleted.
                let folders = (self.revision.0..).map(|since| Folder(id, Revision(since)));
                let mut free =
                    folders.filter(|folder| !self.tiers.garbage.contains_key(&Garbage::Folder(*folder)));
                let new = TieredTopic {
                    folder: free.next().expect("there are endless many"),
                    ..TieredTopic::default()
                };
                let tiered_topic = self.tiers.awaited.remove(&*name).unwrap_or(new);
                self.tiers.shelves.insert(id, tiered_topic);
            }
            None => {
                let gone = self
                    .tiers
                    .shelves
                    .remove(&id)
                    .map(|tiered_topic| (Garbage::Folder(tiered_topic.folder), self.revision));
                self.tiers.garbage.extend(gone);
            }
        }
    }
}
