//! Removes groups and committed offsets when a client deletes them or when they expire. Also removes the committed
//! offsets of deleted topics. This module is pure.

use std::collections::BTreeSet;

use highwater_metadata::collect::Collect as _;
use highwater_metadata::groups::CONSUMER;
use highwater_metadata::groups::request::{GroupError, GroupReply};
use highwater_metadata::slots::slot_of;

use super::{Coordinator, OffsetsWaiter};
use crate::AskId;
use crate::offsets::OffsetChange;

impl Coordinator {
    /// Removes the offsets of topics that were deleted.
    pub fn on_topics_deleted(&mut self) {
        let names: Vec<String> = self.groups.keys().cloned().collect();
        names.iter().for_each(|name| self.remove_orphans(name));
    }

    /// Removes the group's offsets in topics that no longer exist. A new topic with the same name must not inherit
    /// them.
    pub(super) fn remove_orphans(&mut self, group: &str) {
        let gone = self.partitions_of(group, &|topic| self.image.topic(topic).is_none());
        self.remove_offsets(group, gone, OffsetsWaiter::Nobody);
    }

    /// Returns the partitions in which a group has a committed or pending offset. `is_wanted` filters them by topic.
    fn partitions_of(&self, group: &str, is_wanted: &dyn Fn(&str) -> bool) -> Vec<(String, i32)> {
        let topics = self.groups[group].offsets.topics().filter(|(topic, _)| is_wanted(topic));
        let stored = topics.flat_map(|(topic, all)| all.keys().map(|&p| (topic.clone(), p)));
        let pending = self.pending(group).filter(|change| change.new.is_some() && is_wanted(&change.topic));
        let uncommitted = self.uncommitted.partitions(group).filter(|(topic, _)| is_wanted(topic)).cloned();
        stored
            .chain(uncommitted)
            .chain(pending.map(|change| (change.topic.clone(), change.partition)))
            .collect()
    }

    pub(super) fn pending(&self, group: &str) -> impl Iterator<Item = &OffsetChange> {
        self.slots.get(&slot_of(group, self.slot_count)).into_iter().flat_map(move |slot| slot.pending(group))
    }

    /// Appends tombstones for a group's offsets in `partitions`.
    fn remove_offsets(&mut self, group: &str, partitions: Vec<(String, i32)>, waiter: OffsetsWaiter) {
        let partitions = partitions.into_iter().collect_distinct();
        let changes: Vec<OffsetChange> = partitions
            .into_iter()
            .map(|(topic, partition)| OffsetChange { group: group.to_owned(), topic, partition, new: None })
            .collect();
        self.commit(group, changes, waiter, None);
    }

    pub(super) fn delete_offsets(
        &mut self,
        ask: AskId,
        group: &str,
        topics: Vec<(String, Vec<i32>)>,
    ) -> Result<(), GroupError> {
        let known = self.groups.get(group).ok_or(GroupError::UnknownGroup)?;
        let is_empty = known.group.is_empty();
        if !is_empty && known.group.protocol_type() != CONSUMER {
            return Err(GroupError::NotEmpty);
        }
        // A subscription that cannot be read may be to any topic.
        let subscribed = known.group.subscribed(&self.image);
        let is_subscribed =
            |topic: &String| !is_empty && subscribed.as_ref().is_none_or(|all| all.contains(topic));
        let uncommitted: BTreeSet<_> = self.uncommitted.partitions(group).cloned().collect_tree();
        let (mut results, mut gone) = (Vec::new(), Vec::new());
        for (topic, partitions) in topics {
            for partition in partitions {
                if is_subscribed(&topic) {
                    results.push(Some(Err(GroupError::Subscribed)));
                } else {
                    results.push(Some(Ok(())));
                    if known.offsets.get(&topic, partition).is_some()
                        || uncommitted.contains(&(topic.clone(), partition))
                    {
                        gone.push((topic.clone(), partition));
                    }
                }
            }
        }
        self.partial.insert(ask, results);
        self.remove_offsets(group, gone, OffsetsWaiter::Delete(ask));
        Ok(())
    }

    pub(super) fn delete(&mut self, ask: AskId, groups: &[String], leads: bool) {
        self.partial.insert(ask, vec![None; groups.len()]);
        for (at, name) in groups.iter().enumerate() {
            let checked = if leads { self.check(name) } else { Err(GroupError::NotCoordinator) };
            let result = checked.and_then(|()| match self.groups.get(name) {
                None if self.shares.contains_key(name) => Err(GroupError::NotEmpty),
                // The removal of any group of this name removes the share group.
                None if self.is_share_group(name) => {
                    self.add_group(name, Default::default(), Default::default());
                    Ok(())
                }
                None => Err(GroupError::UnknownGroup),
                Some(known) if !known.group.is_empty() => Err(GroupError::NotEmpty),
                Some(_) => Ok(()),
            });
            match result {
                Ok(()) => self.remove_group(name, Some((ask, at))),
                Err(error) => self.fill(ask, at, Err(error)),
            }
        }
        self.finish_partial(ask);
    }

    /// Removes a group with all of its offsets.
    fn remove_group(&mut self, name: &str, waiter: Option<(AskId, usize)>) {
        let known = self.groups.get_mut(name).expect("the caller found it");
        known.delete_requests.extend(waiter);
        if std::mem::replace(&mut known.is_being_removed, true) {
            return;
        }
        let all = self.partitions_of(name, &|_| true);
        self.remove_offsets(name, all, OffsetsWaiter::Remove);
    }

    fn fill(&mut self, ask: AskId, at: usize, result: Result<(), GroupError>) {
        if let Some(results) = self.partial.get_mut(&ask) {
            results[at].get_or_insert(result);
        }
    }

    fn finish_partial(&mut self, ask: AskId) {
        let Some(results) = self.partial.get(&ask) else { return };
        if results.iter().all(Option::is_some) {
            let results = self.partial.remove(&ask).unwrap_or_default().into_iter().flatten().collect();
            self.replies.push((ask, GroupReply::Delete(results)));
        }
    }

    /// Reports the result of a group's removal to the waiting requests. On error the group is kept.
    pub(super) fn end_removal(&mut self, group: &str, result: Result<(), GroupError>) {
        let Some(known) = self.groups.get_mut(group) else { return };
        let stands_in = known.is_being_removed && self.image.share_groups.contains_key(group);
        (known.is_being_removed, known.are_offsets_deleted) = (false, false);
        let waiters = std::mem::take(&mut known.delete_requests);
        if result.is_ok() || stands_in {
            self.replies.append(&mut known.after_store);
            self.forget(group);
        } else if known.group.has_pending_update() {
            self.to_store.insert(group.to_owned());
        }
        for (ask, at) in waiters {
            self.fill(ask, at, result);
            self.finish_partial(ask);
        }
    }

    /// Removes offsets past their retention time, and empty groups without offsets.
    pub(super) fn expire(&mut self) {
        let oldest_ms = self
            .wall_ms
            .saturating_sub(i64::try_from(self.offsets_retention.as_millis()).unwrap_or(i64::MAX));
        let names: Vec<String> = self.groups.keys().cloned().collect();
        for name in names {
            // While the slot is read or a commit or transaction is under way, the group's newest offsets are unknown.
            if self.check(&name).is_err()
                || self.is_share_group(&name)
                || self.pending(&name).next().is_some()
                || self.uncommitted.partitions(&name).next().is_some()
            {
                continue;
            }
            self.remove_orphans(&name);
            let known = &self.groups[&name];
            let is_empty = known.group.is_empty();
            // A rebalance may change what the group is subscribed to.
            if !is_empty && known.group.state() != "Stable" {
                continue;
            }
            let old = known.expired_offsets(&self.image, oldest_ms);
            if is_empty && known.offsets.is_empty() && !known.is_being_removed {
                self.remove_group(&name, None);
            } else if !old.is_empty() {
                self.remove_offsets(&name, old, OffsetsWaiter::Nobody);
            }
        }
    }
}
