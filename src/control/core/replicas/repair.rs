//! Tells the shards what they need to compare and repair their logs, and to pass a lead on.
//!
//! This module runs on the control core and is pure.

use std::sync::Arc;
use std::time::Duration;

use highwater_metadata::command::RegisterNode;
use highwater_metadata::image::{FeatureLevel, Image, PartitionState};
use highwater_shards::ids::{LeaderEpoch, Map, NodeId, PartitionId, PartitionIndex, ShardId};
use highwater_shards::mail::{Assignment, FromControl};
use highwater_shards::repair::{ElectionParams, PeerCapabilities, ShardCommand};

use crate::core::outbox::Outbox;
use crate::core::succession::own_succession;

/// After its partition's clean stop or an unclean election, an elected replica waits for the others only for this share of the time.
const SHORT_WAIT_DIVISOR: u32 = 10;

#[derive(Debug)]
pub(super) struct LogComparisons {
    node: NodeId,
    supports_repair: bool,
    wait: Duration,
    /// The partitions that stopped cleanly with this node, each with the leader epoch of its next election.
    clean_stops: Map<PartitionId, LeaderEpoch>,
    /// The list of nodes that was last sent to the shards.
    peers: Arc<[PeerCapabilities]>,
}

impl LogComparisons {
    pub fn new(register: &RegisterNode) -> Self {
        Self {
            node: register.node,
            supports_repair: register.feature_level >= FeatureLevel::REPAIR,
            wait: Duration::from_secs(30),
            clean_stops: Map::default(),
            peers: Arc::new([]),
        }
    }

    pub fn set_wait(&mut self, wait: Duration) {
        self.wait = wait;
    }

    /// Sends the list of what the nodes can do, if it has changed.
    pub fn send_peer_capabilities(&mut self, view: &Image, out: &mut Outbox) {
        let peers = view.nodes.values().map(|info| {
            let mut peer = PeerCapabilities::new(info.id);
            (peer.repairs, peer.may_lead) =
                (info.feature_level >= FeatureLevel::REPAIR, info.capabilities.leader);
            peer.reports_stalls = info.feature_level >= FeatureLevel::QUORUM;
            peer.supports_veto = info.feature_level >= FeatureLevel::VETO;
            peer.supports_space = info.feature_level >= FeatureLevel::SPACE;
            peer
        });
        let peers: Arc<[PeerCapabilities]> = peers.collect();
        if self.supports_repair && peers != self.peers {
            self.peers = peers.clone();
            out.broadcast(|| FromControl::Repair(ShardCommand::Peers(peers.clone())));
        }
    }

    /// If the entry that followed `old` has registered this node after a clean stop, notes the partitions whose last
    /// in-sync replica it was, and which have had no leader since (rule R61 in `shards/README.md`).
    pub fn note_clean_stops(&mut self, register: &RegisterNode, old: &Image, image: &Image) {
        let node = self.node;
        let (Some(before), Some(now)) = (old.nodes.get(&node), image.nodes.get(&node)) else { return };
        let has_registered = now.incarnation == register.incarnation && now.epoch != before.epoch;
        // The mark outlasts later crashes, and a backup has it too. It counts only for the registration that it names.
        if !has_registered || register.clean_stop != Some(before.epoch) {
            return;
        }
        for topic in image.topics() {
            let states = (0..).map(PartitionIndex).zip(&topic.partitions);
            for (index, state) in
                states.filter(|(_, state)| state.last_leader == Some(node) && state.replicas.len() > 1)
            {
                let next = LeaderEpoch(state.leader_epoch.0 + 1);
                self.clean_stops.insert(topic.partition_id(index), next);
            }
        }
    }

    /// Sends a shard what it must know before it gets `assignments`.
    pub fn send_commands(&self, shard: ShardId, view: &Image, assignments: &[Assignment], out: &mut Outbox) {
        let mut send = |command| out.send(shard, FromControl::Repair(command));
        let (mut elected, mut quorums, mut vetoes, mut successions) =
            (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        let mut added = Vec::new();
        for assignment in assignments {
            let id = assignment.partition;
            let quorum = view.quorum(id);
            let is_alone = assignment.isr.len() == 1 && assignment.replicas.len() > 1;
            if assignment.leader == Some(self.node) && (is_alone || quorum.is_some()) {
                elected.extend(self.election_params(id, view));
            }
            quorums.extend(quorum.map(|quorum| (id, quorum)));
            vetoes.extend(view.veto(id).map(|veto| (id, veto)));
            successions.extend(own_succession(view, self.node, id).map(|succession| (id, succession)));
            added.extend(view.partition(id).filter(|state| is_added(state, self.node)).map(|_| id));
        }
        if !added.is_empty() {
            send(ShardCommand::Added(added));
        }
        if self.supports_repair && !elected.is_empty() {
            send(ShardCommand::Elected(elected));
        }
        if !quorums.is_empty() {
            send(ShardCommand::Quorums(quorums));
        }
        if !vetoes.is_empty() {
            send(ShardCommand::Vetoes(vetoes));
        }
        if !successions.is_empty() {
            send(ShardCommand::Successions(successions));
        }
    }

    /// Returns how this node compares logs for a partition that it leads alone, or that commits by quorum.
    fn election_params(&self, partition: PartitionId, view: &Image) -> Option<ElectionParams> {
        let state = view.partition(partition)?;
        let follows_clean_stop = self.clean_stops.get(&partition) == Some(&state.leader_epoch);
        let is_short = state.recovering || follows_clean_stop;
        let wait = self.wait / if is_short { SHORT_WAIT_DIVISOR } else { 1 };
        Some(ElectionParams::new(partition, state.elr.clone(), wait))
    }
}

/// Whether a reassignment adds `node`, and no election relies on its log yet.
fn is_added(state: &PartitionState, node: NodeId) -> bool {
    state.adding.contains(&node)
        && !state.isr.iter().chain(&state.elr).chain(&state.last_leader).any(|&of| of == node)
}
