//! Applies the commands about nodes, the controller and the feature level.
//!
//! This module runs on the control core, and is pure and deterministic.

use std::sync::Arc;

use highwater_shards::ids::{NodeId, PartitionId, TopicId};
use highwater_shards::mail::Durability;

use super::invalid;
use super::quorum::id_at;
use crate::command::{ConfigChange, ElectionKind, RegisterNode};
use crate::delta::Delta;
use crate::election::{Elect, Target};
use crate::image::{DiskId, FeatureLevel, Image, Incarnation, NodeInfo, PartitionState, RegistrationEpoch};
use crate::listeners::Advertised;
use crate::node_config;
use crate::request::{Refusal, Why};

pub const NODES_MAX: usize = 1024;

impl Image {
    pub(super) fn register_node(&mut self, new: &RegisterNode, delta: &mut Delta) -> Result<(), Refusal> {
        let id = new.node;
        if new.feature_level < self.feature_level {
            let words = format!(
                "the cluster has feature level {}, but this node supports up to {} only: use a newer release of Highwater, \
                 or raise `cluster.feature_level_max` if it is set",
                self.feature_level.0, new.feature_level.0
            );
            return Err(Refusal::new(Why::InvalidRequest, words));
        }
        let config = match self.nodes.get(&id) {
            // `ANY` accepts every disk: the node's disk was lost, or the node registered before disks had ids.
            Some(known) if known.disk != new.disk && known.disk != DiskId::ANY => {
                let words = format!(
                    "the disk of node {id} was replaced: put the old one back; or, if it is lost, accept the new one with \
                     `highwater cluster replace {id}`"
                );
                return Err(Refusal::new(Why::DuplicateNode, words));
            }
            Some(known) => known.config.clone(),
            None if self.nodes.len() >= NODES_MAX => {
                let words = format!("the cluster has {NODES_MAX} nodes, which is its limit");
                return Err(Refusal::new(Why::LimitReached, words));
            }
            None => Arc::default(),
        };
        self.check_incarnation(id, new.incarnation)?;
        let is_clean = self.nodes.get(&id).is_none_or(|known| new.clean_stop == Some(known.epoch));
        let info = NodeInfo {
            id,
            incarnation: new.incarnation,
            epoch: RegistrationEpoch(self.revision.0),
            disk: new.disk,
            capabilities: new.capabilities,
            rack: new.rack.clone(),
            client: new.client.clone(),
            shard_clients: new.shard_clients.clone(),
            listeners: self.nodes.get(&id).map(|known| known.listeners.clone()).unwrap_or_default(),
            cluster: new.cluster.clone(),
            shard_peers: new.shard_peers.clone(),
            feature_level: new.feature_level,
            fenced: true,
            stopping: false,
            drained: self.is_drained(id),
            config,
        };
        self.nodes.insert(id, Arc::new(info));
        delta.nodes.insert(id);
        // Replica sets that the earlier incarnation staged are dropped.
        delta.staged |= self.take_staged(id).is_some();
        self.end_incarnation(id, is_clean, delta);
        Ok(())
    }

    /// Removes a restarted node from every ISR and revokes its leaderships.
    ///
    /// If the node did not stop cleanly, it may have lost unflushed records. So it is also removed from the eligible
    /// leader replicas (ELR) of topics that acknowledge before flushing (`highwater.durability=replicated`). Other
    /// topics flush before they acknowledge, so the node stays in their ELR (rule R27 in `shards/README.md`).
    fn end_incarnation(&mut self, node: NodeId, is_clean: bool, delta: &mut Delta) {
        if self.has_successions() {
            self.keep_all_eligible(node, |_, settings| is_clean || settings.durability == Durability::Fsync);
        }
        self.change_partitions(delta, |state, settings| {
            let lost = !is_clean && settings.durability == Durability::Replicated;
            let concerns = state.isr.contains(&node) || (lost && state.elr.contains(&node));
            concerns.then(|| Target { lost: lost.then_some(node), ..Target::of(state).without(node) })
        });
    }

    fn check_incarnation(&self, id: NodeId, incarnation: Incarnation) -> Result<(), Refusal> {
        match self.nodes.get(&id) {
            Some(known) if known.incarnation >= incarnation => Err(Refusal::new(
                Why::DuplicateNode,
                format!(
                    "node {id} is already registered as incarnation {}, and {} is not newer: another process runs as \
                     this node, or its data directory is an old copy",
                    known.incarnation.0, incarnation.0
                ),
            )),
            _ => Ok(()),
        }
    }

    /// Fences the node: it leaves every ISR and loses its leaderships (rule R32 in `shards/README.md`).
    pub(super) fn fence_node(
        &mut self,
        node: NodeId,
        epoch: RegistrationEpoch,
        delta: &mut Delta,
    ) -> Result<(), Refusal> {
        let known = self.registered_node(node, epoch)?;
        if !known.fenced {
            let info = NodeInfo { fenced: true, ..NodeInfo::clone(known) };
            self.put_node(info, delta);
            self.change_partitions(delta, |state, _| {
                state.isr.contains(&node).then(|| Target::of(state).without(node))
            });
        }
        Ok(())
    }

    pub(super) fn unfence_node(
        &mut self,
        node: NodeId,
        epoch: RegistrationEpoch,
        delta: &mut Delta,
    ) -> Result<(), Refusal> {
        let known = self.registered_node(node, epoch)?;
        if known.stopping {
            return Err(Refusal::new(Why::Conflict, format!("node {node} is stopping")));
        }
        if known.fenced {
            let info = NodeInfo { fenced: false, ..NodeInfo::clone(known) };
            self.put_node(info, delta);
            self.change_partitions(delta, |state, _| {
                let waits = state.leader.is_none() && state.replicas.contains(&node);
                waits.then(|| Target::of(state))
            });
            self.agree(node, delta);
        }
        Ok(())
    }

    pub(super) fn stop_node(
        &mut self,
        node: NodeId,
        epoch: RegistrationEpoch,
        delta: &mut Delta,
    ) -> Result<(), Refusal> {
        let known = self.registered_node(node, epoch)?;
        if known.stopping {
            return Ok(());
        }
        let info = NodeInfo { stopping: true, ..NodeInfo::clone(known) };
        self.put_node(info, delta);
        let nodes = self.nodes.clone();
        let can_lead = |other: &NodeId| nodes.get(other).is_some_and(|info| info.can_lead());
        let drains = self.has_successions();
        let leaves = |state: &PartitionState| match state.leader.filter(|_| drains) {
            Some(leader) => leader != node,
            None => state.isr.iter().any(can_lead),
        };
        if drains {
            // With a higher minimum, rule R26 keeps more than the last node eligible, and commits need not pause.
            self.keep_all_eligible(node, |state, settings| leaves(state) && settings.isr_min <= 1);
        }
        self.change_partitions(delta, |state, _| {
            (state.isr.contains(&node) && leaves(state)).then(|| Target::of(state).without(node))
        });
        Ok(())
    }

    pub(super) fn drain_node(
        &mut self,
        node: NodeId,
        drained: bool,
        delta: &mut Delta,
    ) -> Result<(), Refusal> {
        let known = self.known_node(node)?;
        if known.drained == drained {
            return Ok(());
        }
        if self.feature_level < FeatureLevel::DRAINING {
            return Err(Refusal::new(
                Why::InvalidRequest,
                "the cluster's feature level is too low for draining",
            ));
        }
        self.put_node(NodeInfo { drained, ..NodeInfo::clone(known) }, delta);
        self.change_partitions(delta, |state, _| {
            let elect =
                if state.replicas.first() == Some(&node) { Elect::Preferred } else { Elect::IfNeeded };
            state.isr.contains(&node).then(|| Target { elect, ..Target::of(state) })
        });
        if !drained && self.has_successions() {
            let preferred: Vec<PartitionId> =
                self.partitions_where(|state| state.replicas.first() == Some(&node)).collect();
            for id in preferred {
                // The others are elected by the controller's periodic scan.
                let _ = self.elect_leader(ElectionKind::Preferred, id, delta);
            }
        }
        Ok(())
    }

    fn partitions_where<'a>(
        &'a self,
        is_wanted: impl Fn(&PartitionState) -> bool + 'a,
    ) -> impl Iterator<Item = PartitionId> + 'a {
        let states = self.topics_from(TopicId::default()).flat_map(|topic| {
            topic.partitions.iter().enumerate().map(|(at, state)| (id_at(topic.id, at), state))
        });
        states.filter(move |(_, state)| is_wanted(state)).map(|(id, _)| id)
    }

    /// Returns the partitions of which only `node` is known to have all committed records.
    #[doc(hidden)]
    pub fn partitions_only_on(&self, node: NodeId) -> impl Iterator<Item = PartitionId> + '_ {
        self.partitions_where(move |state| {
            let mut holders = state.isr.iter().chain(&state.elr).peekable();
            match holders.peek() {
                Some(_) => holders.all(|holder| *holder == node),
                None => state.last_leader == Some(node),
            }
        })
    }

    /// Fails if a partition would lose its only holder with `node`.
    fn check_other_holders(&self, node: NodeId) -> Result<(), Refusal> {
        let mut alone = self.partitions_only_on(node).filter(|_| self.has_successions());
        let Some(first) = alone.next() else { return Ok(()) };
        let topic = &self.topic_by_id(first.topic).expect("its partition was found").name;
        let words = format!(
            "only node {node} has all records of {} partitions, such as {topic}:{}: let it run until other replicas are \
             in sync. If it is lost, elect other replicas, which loses the records that they lack (`highwater partition \
             elect TOPIC --unclean`), or delete the topics",
            1 + alone.count(),
            first.index.0
        );
        Err(Refusal::new(Why::NodeInUse, words))
    }

    /// Fails if any of `nodes` is drained, because a drained node accepts no new replicas.
    pub(super) fn check_undrained<'a>(
        &self,
        mut nodes: impl Iterator<Item = &'a NodeId>,
    ) -> Result<(), Refusal> {
        let Some(node) = nodes.find(|node| self.is_drained(**node)) else { return Ok(()) };
        let words =
            format!("node {node} is drained and takes no replicas: `highwater cluster undrain {node}`");
        Err(Refusal::new(Why::InvalidAssignment, words))
    }

    pub(super) fn lose_disk(
        &mut self,
        node: NodeId,
        returns: bool,
        delta: &mut Delta,
    ) -> Result<(), Refusal> {
        let known = self.known_node(node)?;
        if !known.fenced {
            let words = format!("node {node} is running: only the disk of a dead node can be declared lost");
            return Err(Refusal::new(Why::Conflict, words));
        }
        let disk = if returns { DiskId::ANY } else { DiskId::NONE };
        let info = NodeInfo { disk, ..NodeInfo::clone(known) };
        let has_all = |state: &PartitionState| {
            let mut others = state.isr.iter().chain(&state.elr).filter(|other| **other != node);
            state.replicas.contains(&node) && state.leader.is_none() && others.next().is_none()
        };
        let partitions = self.topics_from(TopicId::default()).flat_map(|topic| &topic.partitions);
        let alone = partitions.filter(|state| has_all(state)).count();
        if alone > 0 && returns {
            let words = format!(
                "only node {node} has all records of {alone} partitions: elect other replicas, which loses the records \
                 that they lack (`highwater partition elect TOPIC --unclean`), or delete their topics; then try \
                 again"
            );
            return Err(Refusal::new(Why::NodeInUse, words));
        }
        self.check_other_holders(node)?;
        self.put_node(info, delta);
        self.change_partitions(delta, |state, _| {
            let concerns = state.elr.contains(&node) || state.last_leader == Some(node);
            let last_leader = state.last_leader.filter(|last| *last != node);
            concerns.then(|| Target { lost: Some(node), last_leader, ..Target::of(state) })
        });
        Ok(())
    }

    pub(super) fn remove_node(
        &mut self,
        node: NodeId,
        force: bool,
        delta: &mut Delta,
    ) -> Result<(), Refusal> {
        self.known_node(node)?;
        let replicas = self.load_of(node).replicas;
        if replicas > 0 && !force {
            let words = format!(
                "node {node} holds {replicas} replicas: reassign them first (`highwater cluster drain {node} --replicas`), \
                 or force the removal, which drops them where the partition has other replicas"
            );
            return Err(Refusal::new(Why::NodeInUse, words));
        }
        let only = |state: &&PartitionState| state.replicas == [node];
        let alone = match replicas {
            0 => 0,
            _ => self.topics_from(TopicId::default()).flat_map(|t| &t.partitions).filter(only).count(),
        };
        if alone > 0 {
            let words = format!(
                "node {node} holds the only replica of {alone} partitions: reassign them while it runs, or delete their topics"
            );
            return Err(Refusal::new(Why::NodeInUse, words));
        }
        self.check_other_holders(node)?;
        self.nodes.remove(&node);
        self.forget_declaration(node);
        delta.nodes.insert(node);
        if replicas > 0 {
            self.change_partitions(delta, |state, _| {
                let is_other = |other: &NodeId| *other != node;
                state.replicas.contains(&node).then(|| {
                    let mut target = Target::of(state).without(node);
                    for set in [&mut target.replicas, &mut target.adding, &mut target.removing] {
                        set.retain(is_other);
                    }
                    // Only replicas that were being added are left. They stay for good:
                    // otherwise, cancelling the reassignment would leave no replica.
                    if target.adding.len() == target.replicas.len() {
                        target.adding.clear();
                    }
                    target
                })
            });
        }
        delta.staged |= self.take_staged(node).is_some();
        if self.controller == Some(node) {
            self.controller = None;
            delta.cluster = true;
        }
        Ok(())
    }

    pub(super) fn take_control(&mut self, node: NodeId, term: u64, delta: &mut Delta) -> Result<(), Refusal> {
        self.known_node(node)?;
        let is_same = self.controller == Some(node) && self.controller_term == term;
        // A term has only one leader.
        if term < self.controller_term || (term == self.controller_term && !is_same) {
            let words = format!("the metadata log is already at term {}", self.controller_term);
            return Err(Refusal::new(Why::Conflict, words));
        }
        if !is_same {
            self.controller = Some(node);
            self.controller_term = term;
            delta.cluster = true;
        }
        Ok(())
    }

    pub(super) fn set_feature_level(
        &mut self,
        level: FeatureLevel,
        delta: &mut Delta,
    ) -> Result<(), Refusal> {
        if level < self.feature_level {
            let words = format!("the feature level is {} and cannot be lowered", self.feature_level.0);
            return Err(Refusal::new(Why::InvalidRequest, words));
        }
        if let Some(old) = self.nodes.values().find(|node| node.feature_level < level) {
            let words = format!(
                "node {} supports feature levels up to {} only: upgrade it first, or raise its `cluster.feature_level_max`",
                old.id, old.feature_level.0
            );
            return Err(Refusal::new(Why::InvalidRequest, words));
        }
        if self.feature_level < FeatureLevel::MAJORITIES && level >= FeatureLevel::MAJORITIES {
            self.begin_majorities(delta);
        }
        if level != self.feature_level {
            self.feature_level = level;
            delta.cluster = true;
        }
        Ok(())
    }

    pub(super) fn set_listeners(
        &mut self,
        node: NodeId,
        epoch: RegistrationEpoch,
        listeners: &[Advertised],
        delta: &mut Delta,
    ) -> Result<(), Refusal> {
        let info =
            NodeInfo { listeners: listeners.to_vec(), ..NodeInfo::clone(self.registered_node(node, epoch)?) };
        self.set_feature_level(self.feature_level.max(FeatureLevel::LISTENERS), delta)?;
        self.put_node(info, delta);
        Ok(())
    }

    pub(super) fn set_node_config(
        &mut self,
        node: NodeId,
        changes: &[ConfigChange],
        delta: &mut Delta,
    ) -> Result<(), Refusal> {
        let known = self.known_node(node)?;
        let config = node_config::change(&known.config, changes).map_err(invalid)?;
        if config != *known.config {
            let info = NodeInfo { config: Arc::new(config), ..NodeInfo::clone(known) };
            self.nodes.insert(node, Arc::new(info));
            delta.nodes.insert(node);
        }
        Ok(())
    }

    /// Returns the node if `epoch` is its current registration epoch.
    pub(super) fn registered_node(
        &self,
        node: NodeId,
        epoch: RegistrationEpoch,
    ) -> Result<&Arc<NodeInfo>, Refusal> {
        let known = self.known_node(node)?;
        if known.epoch != epoch {
            let words = format!("node {node} has registered again since, with epoch {}", known.epoch.0);
            return Err(Refusal::new(Why::Conflict, words));
        }
        Ok(known)
    }

    fn put_node(&mut self, info: NodeInfo, delta: &mut Delta) {
        delta.nodes.insert(info.id);
        self.nodes.insert(info.id, Arc::new(info));
    }

    fn known_node(&self, node: NodeId) -> Result<&Arc<NodeInfo>, Refusal> {
        let unknown = || Refusal::new(Why::UnknownNode, format!("node {node} is not in the cluster"));
        self.nodes.get(&node).ok_or_else(unknown)
    }
}
