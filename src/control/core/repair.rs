//! Tells the shards what they need to compare and repair their logs, and proposes their requests to pass a lead on.
//!
//! This module runs on the control core and is pure.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use highwater_metadata::command::{Command, HANDOVER_WEIGHT};
use highwater_metadata::image::{FeatureLevel, Image};
use highwater_shards::ids::{LeaderEpoch, PartitionId, PartitionIndex, ShardId};
use highwater_shards::mail::{Assignment, FromControl};
use highwater_shards::repair::{ElectionParams, Handover, HandoverReason, PeerCapabilities, ShardCommand};

use super::Control;
use crate::io::Output;

/// After its partition's clean stop or an unclean election, an elected replica waits for the others only for this share of the time.
const SHORT_WAIT_DIVISOR: u32 = 10;

#[derive(Debug)]
pub(super) struct LogComparisons {
    wait: Duration,
    /// The partitions that stopped cleanly with this node, each with the leader epoch of its next election.
    clean_stops: BTreeMap<PartitionId, LeaderEpoch>,
    /// The list of nodes that was last sent to the shards.
    peers: Arc<[PeerCapabilities]>,
    /// The requests that are not proposed yet. Shards repeat them, so one that fails is dropped.
    pub handovers: BTreeMap<PartitionId, Handover>,
}

impl Default for LogComparisons {
    fn default() -> Self {
        Self {
            wait: Duration::from_secs(30),
            clean_stops: BTreeMap::new(),
            peers: Arc::new([]),
            handovers: BTreeMap::new(),
        }
    }
}

impl Control {
    /// Sets how long a restarted node that is elected waits for a second replica to compare its log with.
    #[doc(hidden)]
    #[must_use]
    pub fn with_election_wait(mut self, wait: Duration) -> Self {
        self.comparisons.wait = wait;
        self
    }

    fn supports_repair(&self) -> bool {
        self.config.register.feature_level >= FeatureLevel::REPAIR
    }

    pub(super) fn send_repair_command(&mut self, shard: ShardId, directive: ShardCommand) {
        self.outputs.push_back(Output::ToShard { shard, message: FromControl::Repair(directive) });
    }

    /// Sends the list of what the nodes can do, if it has changed.
    pub(super) fn send_peer_capabilities(&mut self, view: &Image) {
        let peers = view.nodes.values().map(|info| {
            let mut peer = PeerCapabilities::new(info.id);
            (peer.repairs, peer.may_lead) =
                (info.feature_level >= FeatureLevel::REPAIR, info.capabilities.leader);
            peer.reports_stalls = info.feature_level >= FeatureLevel::QUORUM;
            peer.supports_veto = info.feature_level >= FeatureLevel::VETO;
            peer
        });
        let peers: Arc<[PeerCapabilities]> = peers.collect();
        if self.supports_repair() && peers != self.comparisons.peers {
            self.comparisons.peers = peers.clone();
            for shard in self.shard_ids() {
                self.send_repair_command(shard, ShardCommand::Peers(peers.clone()));
            }
        }
    }

    /// If the entry that followed `old` has registered this node after a clean stop, notes the partitions whose last
    /// in-sync replica it was, and which have had no leader since (rule R61 in `shards/README.md`).
    pub(super) fn note_clean_stops(&mut self, old: &Image) {
        let (node, register) = (self.node(), &self.config.register);
        let (Some(before), Some(now)) = (old.nodes.get(&node), self.own_registration()) else { return };
        let has_registered = now.incarnation == register.incarnation && now.epoch != before.epoch;
        // The mark outlasts later crashes, and a backup has it too. It counts only for the registration that it names.
        if !has_registered || register.clean_stop != Some(before.epoch) {
            return;
        }
        for topic in self.image.topics() {
            let states = (0..).map(PartitionIndex).zip(&topic.partitions);
            for (index, state) in
                states.filter(|(_, state)| state.last_leader == Some(node) && state.replicas.len() > 1)
            {
                let next = LeaderEpoch(state.leader_epoch.0 + 1);
                self.comparisons.clean_stops.insert(topic.partition_id(index), next);
            }
        }
    }

    /// Sends an [`ElectionParams`] for those of `assignments` that commit by quorum, or in which this node leads alone.
    pub(super) fn send_election_params(&mut self, shard: ShardId, view: &Image, assignments: &[Assignment]) {
        let quorums: BTreeMap<_, _> =
            assignments.iter().filter_map(|a| Some((a.partition, view.quorum(a.partition)?))).collect();
        let may_ask = |a: &&Assignment| {
            let is_alone = a.isr.len() == 1 && a.replicas.len() > 1;
            a.leader == Some(self.node()) && (is_alone || quorums.contains_key(&a.partition))
        };
        let elected = assignments.iter().filter(may_ask).filter_map(|assignment| {
            let state = view.partition(assignment.partition)?;
            let follows_clean_stop =
                self.comparisons.clean_stops.get(&assignment.partition) == Some(&state.leader_epoch);
            let is_short = state.recovering || follows_clean_stop;
            let wait = self.comparisons.wait / if is_short { SHORT_WAIT_DIVISOR } else { 1 };
            Some(ElectionParams::new(assignment.partition, state.elr.clone(), wait))
        });
        let elected: Vec<ElectionParams> = elected.collect();
        if self.supports_repair() && !elected.is_empty() {
            self.send_repair_command(shard, ShardCommand::Elected(elected));
        }
        if !quorums.is_empty() {
            self.send_repair_command(shard, ShardCommand::Quorums(quorums.into_iter().collect()));
        }
    }

    /// Sends the vetoes that concern `assignments`.
    pub(super) fn send_vetoes(&mut self, shard: ShardId, view: &Image, assignments: &[Assignment]) {
        let vetoes: Vec<_> =
            assignments.iter().filter_map(|a| Some((a.partition, view.veto(a.partition)?))).collect();
        if !vetoes.is_empty() {
            self.send_repair_command(shard, ShardCommand::Vetoes(vetoes));
        }
    }

    /// Returns a command with as many of the waiting requests as have the first one's reason and fit into `bytes_max`.
    pub(super) fn handover_command(&mut self, bytes_max: usize) -> Option<Command> {
        let reason = self.comparisons.handovers.first_key_value()?.1.reason;
        let (command, level): (fn(Vec<Handover>) -> Command, _) = match reason {
            HandoverReason::Veto => (Command::RaiseVeto, FeatureLevel::VETO),
            HandoverReason::VetoUpheld => (Command::UpholdVeto, FeatureLevel::VETO),
            HandoverReason::Drained => (Command::PassLead, FeatureLevel::SUCCESSION),
            _ => (Command::HandOver, FeatureLevel::REPAIR),
        };
        let is_known = self.image.nodes.values().all(|node| node.feature_level >= level);
        let is_current = |handover: &Handover| {
            let state = self.image.partition(handover.partition);
            is_known && state.is_some_and(|state| state.partition_epoch == handover.partition_epoch)
        };
        let waiting = std::iter::from_fn(|| {
            self.comparisons
                .handovers
                .first_entry()
                .filter(|next| next.get().reason == reason)
                .map(|next| next.remove())
        });
        let all: Vec<Handover> =
            waiting.filter(is_current).take(bytes_max.saturating_sub(4) / HANDOVER_WEIGHT).collect();
        (!all.is_empty()).then(|| command(all))
    }
}
