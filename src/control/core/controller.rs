//! The duties of the node that leads the metadata log. It fences dead nodes, moves leadership back to preferred
//! replicas, reassigns the replicas of removed nodes, and raises the feature level where the cluster needs it.
//!
//! This module runs on the control core and is pure.

use highwater_metadata::command::{Command, ConfigChange, ConfigOp};
use highwater_metadata::delta::Delta;
use highwater_metadata::image::{FeatureLevel, Image};
use highwater_metadata::placement::Placement;
use highwater_metadata::topic_config::{self, TopicDefaults};
use highwater_shards::ids::NodeId;
use highwater_shards::time::Instant;

use super::draft::{DraftEntry, InternalCommand};
use super::leadership::RaftLeadership;
use super::outbox::{ControlTimer, Outbox};
use crate::limits::PREFERRED_ELECTION_INTERVAL;
use crate::liveness::{Hint, LastContactReport, Liveness};
use crate::preferred_leaders::PreferredLeaderScan;
use crate::refill::ReplicaRefill;

#[derive(Debug)]
pub(super) struct ControllerDuties {
    node: NodeId,
    liveness: Liveness,
    /// Nodes whose fencing is proposed and not committed yet.
    fencing: Vec<NodeId>,
    /// State of the controller's task that moves partition leadership back to preferred replicas.
    leader_scan: PreferredLeaderScan,
    /// State of the controller's task that reassigns the replicas of removed nodes.
    refill: ReplicaRefill,
    /// Whether the metadata may call for the feature level of majorities. The controller clears this if it does not.
    may_need_majority_commit: bool,
}

impl ControllerDuties {
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            liveness: Liveness::default(),
            fencing: Vec::new(),
            leader_scan: PreferredLeaderScan::default(),
            refill: ReplicaRefill::default(),
            may_need_majority_commit: true,
        }
    }

    pub fn on_hint(&mut self, hint: Hint) {
        self.liveness.on_hint(hint);
    }

    pub fn on_refused(&mut self, now: Instant, node: NodeId, image: &Image) {
        if self.liveness.on_refused(now, node, image) {
            tracing::warn!("node {node} refuses connections, so its process seems to have ended");
        }
    }

    pub fn on_heard(&mut self, now: Instant, heard: &LastContactReport, image: &Image) {
        self.liveness.on_heard(now, heard, image, self.node);
        self.refill.update_nodes(heard.silent.iter().map(|(node, _)| *node), image);
    }

    pub fn on_leader_changed(&mut self, raft: &RaftLeadership, image: &Image, out: &mut Outbox) {
        self.liveness.stop_deciding();
        if !raft.leads() {
            self.leader_scan.stop();
            self.refill.stop();
        }
        schedule_review(raft, image, out);
        if raft.leader().is_some() {
            self.liveness.first_led.get_or_insert(out.now());
        }
    }

    /// Follows the entry that led from `old` to `image`.
    pub fn on_committed(
        &mut self,
        raft: &RaftLeadership,
        old: &Image,
        image: &Image,
        delta: &Delta,
        out: &mut Outbox,
    ) {
        // Few entries can make the feature level of majorities due, so few cause a full scan.
        let changed = image.topics_changed_since(old).map(AsRef::as_ref);
        self.may_need_majority_commit =
            self.may_need_majority_commit || !delta.nodes.is_empty() || image.awaits_majorities(changed);
        schedule_review(raft, image, out);
    }

    pub fn on_snapshot(&mut self) {
        self.may_need_majority_commit = true;
    }

    /// Notes that the proposal in flight was committed or has failed.
    pub fn on_proposal_ended(&mut self) {
        self.fencing.clear();
    }

    pub fn on_fence_failed(&mut self) {
        self.liveness.on_failed();
    }

    pub fn restart_leader_scan(&mut self) {
        self.leader_scan.restart();
    }

    pub fn restart_refill(&mut self) {
        self.refill.restart();
    }

    pub fn on_review_timer(&mut self, raft: &RaftLeadership, image: &Image, out: &mut Outbox) {
        assert!(raft.leads(), "a change of the leader cancels the timer");
        self.leader_scan.restart();
        self.refill.restart();
        schedule_review(raft, image, out);
    }

    pub fn is_review_due(&self, image: &Image) -> bool {
        self.leader_scan.is_due() || self.refill.is_due(image)
    }

    /// Fills the rest of the entry with preferred elections, and with reassignments of removed nodes' replicas.
    pub fn review(&mut self, draft: &mut DraftEntry, placement: &Placement) {
        if let Some(command) = self.leader_scan.next(draft.image(), draft.room()) {
            draft.add_own(InternalCommand::PreferredLeaders, command);
        }
        if let Some(command) = self.refill.next(draft.image(), placement, draft.room()) {
            draft.add_own(InternalCommand::ReassignRemovedReplicas, command);
        }
    }

    pub fn is_being_fenced(&self, node: NodeId) -> bool {
        self.fencing.contains(&node) || self.liveness.is_decided(node)
    }

    /// Returns the commands that fence the nodes which the failure detector considers dead.
    pub fn fence_commands(&mut self, now: Instant, image: &Image) -> Vec<Command> {
        assert!(self.fencing.is_empty(), "one proposal is under way at a time");
        let mut all = Vec::new();
        let is_outage = image.has_successions() && self.liveness.is_outage();
        for (node, why) in self.liveness.take_decided(now) {
            if let Some(info) = image.nodes.get(&node).filter(|info| !info.fenced) {
                tracing::warn!(
                    "fencing node {node}, which {why}: it leads no partition until it is unfenced"
                );
                self.fencing.push(node);
                let command = match is_outage {
                    true => Command::FenceInOutage { node, epoch: info.epoch },
                    false => Command::FenceNode { node, epoch: info.epoch },
                };
                all.push(command);
            }
        }
        all
    }

    /// Returns the command that raises the feature level, if a partition would commit by a majority of its holders
    /// there and does not now (rule R64 in `shards/README.md`).
    pub fn enable_majority_commit(&mut self, image: &Image) -> Option<Command> {
        self.may_need_majority_commit =
            self.may_need_majority_commit && image.awaits_majorities(image.topics().map(AsRef::as_ref));
        self.may_need_majority_commit.then(|| {
            let level = FeatureLevel::MAJORITIES;
            tracing::info!(
                "raising the feature level to {}, so that any majority of a partition's replicas can elect",
                level.0
            );
            Command::SetFeatureLevel(level)
        })
    }
}

/// Returns the command that raises the feature level, if nodes differ in their largest batch. That ends the way back to
/// the releases which would not replicate between such nodes.
pub(super) fn allow_unequal_batch_limits(image: &Image) -> Option<Command> {
    image.awaits_unequal_batch_limits().then(|| {
        let level = FeatureLevel::SPACE;
        tracing::info!(
            "raising the feature level to {}, because nodes differ in their largest batch",
            level.0
        );
        Command::SetFeatureLevel(level)
    })
}

/// Returns the command that raises the feature level, if a node without `mirror.sources_dir` could lead a copy.
pub(super) fn keep_copies_near_sources(image: &Image) -> Option<Command> {
    image.awaits_sourceless_nodes().then(|| {
        let level = FeatureLevel::RECOPIES;
        tracing::info!("raising the feature level to {}, because a node lacks `mirror.sources_dir`", level.0);
        Command::SetFeatureLevel(level)
    })
}

/// Returns the command that stores those of a new controller's `defaults` that must be the same on all nodes.
pub(super) fn cluster_wide_defaults(image: &Image, defaults: &TopicDefaults) -> Option<Command> {
    let set = |(key, value): (&str, &str)| ConfigChange {
        key: key.to_owned(),
        op: ConfigOp::Set(value.to_owned()),
    };
    let changes: Vec<ConfigChange> = topic_config::not_cluster_wide_yet(image, defaults).map(set).collect();
    (!changes.is_empty()).then_some(Command::SetClusterConfig(changes))
}

/// Schedules preferred leader election if this node is the controller of a multi-node cluster; otherwise cancels it.
fn schedule_review(raft: &RaftLeadership, image: &Image, out: &mut Outbox) {
    if raft.leads() && image.nodes.len() > 1 {
        out.set_timer_at_latest(ControlTimer::PreferredElection, out.now() + PREFERRED_ELECTION_INTERVAL);
    } else {
        out.cancel_timer(ControlTimer::PreferredElection);
    }
}
