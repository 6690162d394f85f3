//! Keeps count of the copies of committed records where a quorum commits (rules R47, R48, R51 and R64 in
//! `shards/README.md`).
//!
//! This module runs on the control core, and is pure and deterministic. The *holders* of a partition are its ISR and its
//! ELR, and each committed record is on an *assured* number of them. That number falls at once with whatever may lower
//! it, and rises only by the leader's ISR proposal, which *confirms* that its members have the wanted copies.

use highwater_shards::ids::{NodeId, PartitionId, PartitionIndex, TopicId};
use highwater_shards::marks::{self, RareBranch};
use highwater_shards::quorum::{Quorum, wanted_among};

use crate::delta::Delta;
use crate::election::{CommitGuarantee, Rules};
use crate::image::{FeatureLevel, Image, PartitionState, Topic};
use crate::topic_config::{self, Settings};

pub(super) fn id_at(topic: TopicId, at: usize) -> PartitionId {
    PartitionId {
        topic,
        index: PartitionIndex(u32::try_from(at).expect("bounded by PARTITIONS_PER_TOPIC_MAX")),
    }
}

/// How many copies a topic that commits by quorum asks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct RequiredCopies {
    min: usize,
    /// Whether a majority of the holders is wanted where that is more.
    takes_majority: bool,
}

/// Returns how many replicas are to commit a record, given the topic's required copies. `None` means the whole ISR.
///
/// A reassignment that may end or be cancelled at any moment drops members of the ISR, so the others need every record.
pub(super) fn wanted(of_topic: Option<RequiredCopies>, state: &PartitionState) -> Option<usize> {
    let may_drop = match &state.adding[..] {
        [] => !state.removing.is_empty(),
        adding => adding.iter().any(|node| state.isr.contains(node)),
    };
    let RequiredCopies { min, takes_majority } = of_topic.filter(|_| !may_drop)?;
    Some(if takes_majority { wanted_among(state.isr.len() + state.elr.len(), min) } else { min })
}

/// Returns the rule under which a partition with `assured` copies changes.
pub(super) fn commit(assured: Option<usize>) -> CommitGuarantee {
    assured.map_or(CommitGuarantee::Isr, |_| CommitGuarantee::Quorum)
}

/// Returns how many of the `assured` copies in `old` are left on the holders for which `stays` is true.
pub(super) fn copies_left(assured: usize, old: &PartitionState, stays: impl Fn(&NodeId) -> bool) -> usize {
    let holders = || old.isr.iter().chain(&old.elr);
    match holders().filter(|node| !stays(node)).count() {
        0 => assured,
        gone => assured.min(holders().count()).saturating_sub(gone),
    }
}

impl Image {
    /// Returns the quorum of a partition whose ISR and ELR may lack committed records, and `None` for any other.
    #[doc(hidden)]
    pub fn quorum(&self, id: PartitionId) -> Option<Quorum> {
        let topic = self.topic_by_id(id.topic)?;
        let (of_topic, state) = (self.quorum_of(topic), topic.partition(id.index)?);
        let assured = self.assured(id, of_topic, state)?;
        let mut quorum = Quorum::new(wanted(of_topic, state), assured, state.elr.clone());
        quorum.wanted_min = of_topic.filter(|copies| copies.takes_majority).map(|copies| copies.min);
        quorum.allows_loss = self.settings_of(topic).unclean;
        Some(quorum)
    }

    pub(super) fn quorum_of(&self, topic: &Topic) -> Option<RequiredCopies> {
        let takes_majority = self.feature_level >= FeatureLevel::MAJORITIES;
        topic_config::quorum(&topic.config, self).map(|min| RequiredCopies { min, takes_majority })
    }

    /// Whether the cluster can rise to [`FeatureLevel::MAJORITIES`], and one of `topics` would want more copies there.
    #[doc(hidden)]
    pub fn awaits_majorities<'a>(&self, mut topics: impl Iterator<Item = &'a Topic>) -> bool {
        let gains = |topic: &Topic| {
            self.quorum_of(topic).is_some_and(|now| {
                let then = RequiredCopies { takes_majority: true, ..now };
                topic.partitions.iter().any(|state| wanted(Some(then), state) != wanted(Some(now), state))
            })
        };
        (FeatureLevel::QUORUM..FeatureLevel::MAJORITIES).contains(&self.feature_level)
            && self.nodes.values().all(|node| node.feature_level >= FeatureLevel::MAJORITIES)
            && topics.any(gains)
    }

    /// Prepares the partitions for [`FeatureLevel::MAJORITIES`], just before the level rises (rule R64).
    pub(super) fn begin_majorities(&mut self, delta: &mut Delta) {
        let topics: Vec<_> = self.topics_from(TopicId::default()).cloned().collect();
        for topic in topics {
            let Some(before) = self.quorum_of(&topic) else { continue };
            assert!(!before.takes_majority, "the level rises once");
            let after = RequiredCopies { takes_majority: true, ..before };
            let mut changed = Vec::new();
            for (at, state) in topic.partitions.iter().enumerate() {
                // Any replica may be in a pending ISR proposal, so the present holders do not decide this.
                if wanted_among(state.replicas.len(), before.min) == before.min {
                    continue;
                }
                marks::reach(RareBranch::MajorityBegins);
                // Without an entry, the records so far would count as having the copies that are wanted from now on.
                let id = id_at(topic.id, at);
                let assured = self.assured(id, Some(before), state);
                self.set_assured_copies(id, assured, wanted(Some(after), state));
                // The new partition epoch voids a confirmation that was made for fewer copies.
                let mut state = state.clone();
                state.partition_epoch.0 += 1;
                changed.push((at, state));
            }
            self.put_changed(topic.id, changed, delta);
        }
    }

    /// Returns how many holders have each committed record, or `None` if all do.
    pub(super) fn assured(
        &self,
        id: PartitionId,
        of_topic: Option<RequiredCopies>,
        state: &PartitionState,
    ) -> Option<usize> {
        self.assured.get(&id).copied().or_else(|| wanted(of_topic, state))
    }

    /// Records that a partition has `assured` copies, and that `wanted` are to commit from now on.
    pub(super) fn set_assured_copies(
        &mut self,
        id: PartitionId,
        assured: Option<usize>,
        wanted: Option<usize>,
    ) {
        match assured.filter(|&assured| wanted.is_none_or(|wanted| assured < wanted)) {
            Some(fewer) => self.assured.insert(id, fewer),
            None => self.assured.remove(&id),
        };
    }

    /// Lets `node`, which is about to leave the ISR, stay eligible until the leader confirms the smaller ISR (rule R69),
    /// if `applies` is true of the topic's settings. The leader may be down too, and has then committed nothing without it.
    pub(super) fn keep_eligible(
        &mut self,
        id: PartitionId,
        node: NodeId,
        applies: impl Fn(Settings) -> bool,
    ) {
        let topic = self.topic_by_id(id.topic).expect("the caller saw it");
        let (state, settings) = (topic.partition(id.index).expect("it exists"), self.settings_of(topic));
        // A replica that leaves too small an ISR stays eligible anyway.
        let rules = Rules { isr_min: settings.isr_min, unclean: settings.unclean, nodes: &self.nodes };
        let is_forgotten = state.isr.contains(&node) && state.isr.len() > rules.effective_min(state);
        if is_forgotten && applies(settings) && self.assured(id, self.quorum_of(topic), state).is_none() {
            let holders = state.isr.len() + state.elr.len();
            self.assured.insert(id, holders);
        }
    }

    /// Calls [`Self::keep_eligible`] for all partitions.
    pub(super) fn keep_all_eligible(
        &mut self,
        node: NodeId,
        applies: impl Fn(&PartitionState, Settings) -> bool,
    ) {
        let topics: Vec<_> = self.topics_from(TopicId::default()).cloned().collect();
        for topic in topics {
            for (at, state) in topic.partitions.iter().enumerate() {
                if state.isr.len() > 1 && state.isr.contains(&node) {
                    self.keep_eligible(id_at(topic.id, at), node, |settings| applies(state, settings));
                }
            }
        }
    }

    /// Updates the assured copies of a partition that is about to change from `old` to `new`.
    pub(super) fn update_assured_copies(
        &mut self,
        id: PartitionId,
        of_topic: Option<RequiredCopies>,
        (old, new): (&PartitionState, &PartitionState),
    ) {
        let Some(assured) = self.assured(id, of_topic, old) else { return };
        let left = copies_left(assured, old, |node| new.isr.contains(node) || new.elr.contains(node));
        if left < assured {
            marks::reach(RareBranch::AssuredFalls);
        }
        // If no copy is sure to be left, an election asks every holder.
        self.set_assured_copies(id, Some(left.max(1)), wanted(of_topic, new));
    }
}
