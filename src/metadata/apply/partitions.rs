//! Updates the states of partitions when a node or a setting changes, or when an election is requested.
//! [`settle`](crate::election::settle) computes the new states.
//!
//! One command can change every partition of the cluster. This is cheap: a scan of all partitions takes a few ms in the
//! largest cluster, and the log stores only the command, not the resulting states.

use std::sync::Arc;

use highwater_shards::ids::{NodeId, PartitionId, TopicId};
use imbl::OrdMap;

use super::quorum::{RequiredCopies, commit, id_at, wanted};
use crate::command::{ElectLeaders, ElectionKind};
use crate::delta::Delta;
use crate::election::{CommitGuarantee, Elect, Rules, SettleOptions, Target, settle_under};
use crate::image::{Image, NodeInfo, PartitionState, Topic};
use crate::request::{Refusal, Why};
use crate::topic_config::{self, Settings};

/// Returns the election rules for the given nodes and topic settings.
pub(super) fn rules(nodes: &OrdMap<NodeId, Arc<NodeInfo>>, settings: Settings) -> Rules<'_> {
    Rules { isr_min: settings.isr_min, unclean: settings.unclean, nodes }
}

impl Image {
    pub(super) fn settings_of(&self, topic: &Topic) -> Settings {
        topic_config::settings(&topic.config, self)
    }

    /// Updates the replicas, ISR and leader of any number of partitions. The callback `aim` runs for every partition in
    /// the cluster. It returns the desired state, or `None` to leave the partition unchanged.
    pub(super) fn change_partitions(
        &mut self,
        delta: &mut Delta,
        aim: impl Fn(&PartitionState, Settings) -> Option<Target>,
    ) {
        let ids: Vec<TopicId> = self.topics_from(TopicId::default()).map(|topic| topic.id).collect();
        for id in ids {
            self.change_topic(id, delta, &aim);
        }
    }

    fn change_topic(
        &mut self,
        id: TopicId,
        delta: &mut Delta,
        aim: impl Fn(&PartitionState, Settings) -> Option<Target>,
    ) {
        let topic = self.topic_by_id(id).expect("the caller saw it").clone();
        let (settings, of_topic) = (self.settings_of(&topic), self.quorum_of(&topic));
        let rules = rules(&self.nodes, settings);
        let mut changed = Vec::new();
        for (at, state) in topic.partitions.iter().enumerate() {
            let new = aim(state, settings).and_then(|target| {
                let commit = commit(self.assured(id_at(id, at), of_topic, state));
                settle_under(&self.options_under(commit, &topic, state), state, target, &rules)
            });
            changed.extend(new.map(|new| (at, new)));
        }
        for (at, new) in &changed {
            self.update_assured_copies(id_at(id, *at), of_topic, (&topic.partitions[*at], new));
        }
        // With this reference dropped, the topic is changed in place instead of being copied.
        drop(topic);
        self.put_changed(id, changed, delta);
    }

    pub(super) fn put_changed(
        &mut self,
        topic: TopicId,
        changed: Vec<(usize, PartitionState)>,
        delta: &mut Delta,
    ) {
        if !changed.is_empty() {
            delta.changed.extend(changed.iter().map(|(at, _)| id_at(topic, *at)));
            self.put_partitions(topic, changed);
        }
    }

    /// Returns the state to which `target` takes an existing partition from `old`, under its rule of commit.
    pub(super) fn settle(
        &self,
        id: PartitionId,
        old: &PartitionState,
        target: Target,
        rules: &Rules<'_>,
    ) -> Option<PartitionState> {
        settle_under(&self.settle_options(id), old, target, rules)
    }

    /// Returns how an existing partition changes while its leader has not drained.
    pub(super) fn settle_options(&self, id: PartitionId) -> SettleOptions {
        let topic = self.topic_by_id(id.topic).expect("the caller saw it");
        let state = topic.partition(id.index).expect("the caller saw it");
        self.options_under(commit(self.assured(id, self.quorum_of(topic), state)), topic, state)
    }

    fn options_under(&self, commit: CommitGuarantee, topic: &Topic, state: &PartitionState) -> SettleOptions {
        let unable = state.replicas.iter().copied().filter(|node| !self.can_serve(*node, topic)).collect();
        let waits = self.has_successions();
        SettleOptions { commit, keeps_leader: waits, drops_replicas: !waits, unable }
    }

    /// Replaces the state of an existing partition.
    pub(super) fn put_state(&mut self, id: PartitionId, state: PartitionState, delta: &mut Delta) {
        let topic = self.topic_by_id(id.topic).expect("the caller saw it");
        let (of_topic, old) = (self.quorum_of(topic), topic.partition(id.index).expect("it exists").clone());
        self.update_assured_copies(id, of_topic, (&old, &state));
        self.put_counted(id, state, delta);
    }

    /// Like [`Self::put_state`], if the caller has updated the assured copies.
    pub(super) fn put_counted(&mut self, id: PartitionId, state: PartitionState, delta: &mut Delta) {
        let at = usize::try_from(id.index.0).expect("an index of a partition fits");
        self.put_changed(id.topic, vec![(at, state)], delta);
    }

    pub(super) fn known_partition(&self, id: PartitionId) -> Result<(&PartitionState, Rules<'_>), Refusal> {
        let unknown = || Refusal::new(Why::UnknownTopic, format!("there is no partition {id}"));
        let topic = self.topic_by_id(id.topic).ok_or_else(unknown)?;
        let state = topic.partition(id.index).ok_or_else(unknown)?;
        Ok((state, rules(&self.nodes, self.settings_of(topic))))
    }

    /// Updates a topic's partitions after its settings have changed from `before`.
    ///
    /// - A new `min.insync.replicas` clears the eligible leader replicas (ELR), which depend on that value (rule R28 in
    ///   `shards/README.md`). The exception is a partition with an empty ISR, whose ELR holds its only safe leaders.
    ///   Nothing is acknowledged while the ISR is empty, so that ELR still has every acknowledged record.
    /// - A partition that commits by quorum keeps its ELR and its assured copies. Its new partition epoch voids a
    ///   confirmation that was made for the old settings (rule R48).
    /// - If unclean elections become allowed, leaderless partitions elect a leader immediately.
    pub(super) fn on_settings_changed(
        &mut self,
        topic: TopicId,
        before: (Settings, Option<RequiredCopies>),
        delta: &mut Delta,
    ) {
        let known = self.topic_by_id(topic).expect("its settings changed");
        let ((before, quorum_before), now, quorum_now) =
            (before, self.settings_of(known), self.quorum_of(known));
        if (now.isr_min, now.unclean, quorum_now) != (before.isr_min, before.unclean, quorum_before) {
            let mut changed = Vec::new();
            for (at, state) in known.partitions.clone().iter().enumerate() {
                let id = id_at(topic, at);
                let (assured, wanted) = (self.assured(id, quorum_before, state), wanted(quorum_now, state));
                self.set_assured_copies(id, assured, wanted);
                let by_quorum = assured.or(wanted).is_some();
                let clears = !by_quorum
                    && now.isr_min != before.isr_min
                    && !state.elr.is_empty()
                    && !state.isr.is_empty();
                if by_quorum || clears {
                    let mut state = state.clone();
                    state.elr.retain(|_| !clears);
                    state.partition_epoch.0 += 1;
                    changed.push((at, state));
                }
            }
            // `SetTopicConfig` has already added every partition of
            // the topic to the delta, but `SetClusterConfig` has not.
            self.put_changed(topic, changed, delta);
        }
        if now.unclean && !before.unclean {
            self.change_topic(topic, delta, |state, _| state.leader.is_none().then(|| Target::of(state)));
        }
    }

    pub(super) fn elect_leaders(
        &mut self,
        elect: &ElectLeaders,
        delta: &mut Delta,
    ) -> Vec<Result<(), Refusal>> {
        let mut results = Vec::new();
        for (topic, indexes) in &elect.topics {
            for index in indexes {
                let id = PartitionId { topic: *topic, index: *index };
                results.push(self.elect_leader(elect.kind, id, delta));
            }
        }
        results
    }

    pub(super) fn elect_leader(
        &mut self,
        kind: ElectionKind,
        id: PartitionId,
        delta: &mut Delta,
    ) -> Result<(), Refusal> {
        let (state, rules) = self.known_partition(id)?;
        let not_needed = || {
            let words = format!("partition {id} already has the leader that the election would choose");
            Err(Refusal::new(Why::ElectionNotNeeded, words))
        };
        if kind == ElectionKind::Preferred && state.leader.is_some() && self.followed_leader(id).is_some() {
            // It goes wherever its topic is led, also after an election there.
            if self.is_ledger_apart(id) {
                self.preferred_elections.insert(id);
                delta.changed.insert(id);
                return Ok(());
            }
            return if state.leader == state.replicas.first().copied() { not_needed() } else { Ok(()) };
        }
        let target = Target::of(state);
        let target = match kind {
            ElectionKind::Preferred if state.leader == state.replicas.first().copied() => {
                return not_needed();
            }
            ElectionKind::Preferred => Target { elect: Elect::Preferred, ..target },
            ElectionKind::Unclean if state.leader.is_some() => return not_needed(),
            ElectionKind::Unclean => Target { elect: Elect::Unclean, ..target },
        };
        let options = SettleOptions { keeps_leader: false, ..self.settle_options(id) };
        let (new, drains) = (settle_under(&options, state, target, &rules), state.leader.is_some());
        let elected = new.as_ref().and_then(|new| new.leader);
        match (kind, new) {
            (ElectionKind::Preferred, Some(new)) if elected == new.replicas.first().copied() => {
                if drains && self.has_successions() {
                    self.preferred_elections.insert(id);
                    delta.changed.insert(id);
                } else {
                    self.put_state(id, new, delta);
                }
                Ok(())
            }
            (ElectionKind::Preferred, _) => {
                let words = "the preferred leader cannot lead now: its node is down or drained, or it is not in the ISR";
                Err(Refusal::new(Why::PreferredLeaderNotAvailable, words))
            }
            (ElectionKind::Unclean, Some(new)) if elected.is_some() => {
                self.put_state(id, new, delta);
                Ok(())
            }
            (ElectionKind::Unclean, _) => {
                let words = format!("no replica of partition {id} can lead now: bring one of its nodes back");
                Err(Refusal::new(Why::EligibleLeadersNotAvailable, words))
            }
        }
    }
}
