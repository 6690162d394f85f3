//! Builds the next entry of the metadata log from what each job wants to store, and gives each job its outcomes.
//!
//! This module runs on the control core and is pure. It has no state of its own.

use highwater_metadata::apply::Outcome;
use highwater_metadata::command::{Command, PRODUCER_ID_BLOCK};
use highwater_metadata::image::Image;
use highwater_metadata::request::{Refusal, Why};

use super::Control;
use super::controller::cluster_wide_defaults;
use super::draft::{DraftEntry, InternalCommand, Outcomes};
use super::leadership::no_leader;
use super::requests::{PlanInputs, RequestBatch};
use super::succession::planned_by;
use crate::io::{ControlFatal, ProposalId};

impl Control {
    /// Starts the next proposal when none is in flight and work is pending.
    pub(super) fn propose_next(&mut self) {
        if self.proposals.is_in_flight() || self.raft.leader().is_none() || !self.lifecycle.may_propose() {
            return;
        }
        let own = self.wanted();
        let (stays, is_rested) = (!self.lifecycle.is_stopping(), !self.proposals.is_backing_off());
        let reviews = stays && self.raft.leads() && is_rested && self.controller.is_review_due(&self.image);
        let takes_requests = stays && self.requests.queued() > 0 && !self.replicas.is_congested();
        let of_shards = !self.isr_proposals.is_empty() || !self.handovers.is_empty();
        let isr_proposals = !self.lifecycle.is_fencing_self() && of_shards && is_rested;
        let groups = is_rested && self.coordinators.groups().wants_to_store();
        let has_own_work = !own.is_empty() || reviews || isr_proposals || groups;
        if !has_own_work && (!takes_requests || self.proposals.linger(self.requests.queued(), &mut self.out))
        {
            return;
        }
        let (mut draft, mut batch) = (DraftEntry::new(self.image.clone()), self.requests.begin_batch());
        for (own, command) in own {
            draft.add_own(own, command);
        }
        if isr_proposals {
            self.take_isr_proposals(&mut draft);
        }
        if groups {
            self.coordinators.store_groups(&mut draft, &mut self.entropy);
        }
        if takes_requests {
            self.take_requests(&mut draft, &mut batch);
        }
        if reviews {
            self.controller.review(&mut draft, &self.config.placement);
        }
        self.proposals.propose(draft, batch, &mut self.out);
    }

    /// Returns the commands that this node proposes on its own behalf. The next entry must take all of them.
    fn wanted(&mut self) -> Vec<(InternalCommand, Command)> {
        let is_rested = !self.proposals.is_backing_off();
        if self.lifecycle.is_stopping() {
            let command = self.lifecycle.stop_command(&self.registration, &self.image);
            return command.filter(|_| is_rested).into_iter().collect();
        }
        let mut all = if is_rested { self.wanted_when_rested() } else { Vec::new() };
        let may_reserve = self.registration.is_registered() || !all.is_empty();
        let waiting = self.requests.waiting_for_producer_id();
        if may_reserve && self.ids.wants_block(waiting) && (is_rested || waiting > 0) {
            self.ids.on_reserving();
            let command = Command::ReserveProducerIds { node: self.node(), count: PRODUCER_ID_BLOCK };
            all.push((InternalCommand::ReserveIds, command));
        }
        all
    }

    /// Returns those of the node's own commands that the backoff after a failed proposal delays.
    fn wanted_when_rested(&mut self) -> Vec<(InternalCommand, Command)> {
        let mut all = Vec::new();
        let mut want = |own, command: Option<Command>| all.extend(command.map(|command| (own, command)));
        let (node, now, image) = (self.node(), self.out.now(), &self.image);
        let is_registered = self.registration.is_registered();
        let registers = self.lifecycle.is_starting() && !is_registered;
        if registers {
            want(InternalCommand::Register, Some(Command::RegisterNode(self.config.register.clone())));
        }
        if self.lifecycle.may_unfence() {
            want(InternalCommand::Listeners, self.registration.advertise_listeners(now, image));
        }
        if is_registered {
            want(InternalCommand::Declare, self.declare());
        }
        if self.lifecycle.may_unfence() {
            want(InternalCommand::Unfence, self.registration.unfence(image));
        }
        want(InternalCommand::EnableBalancer, self.registration.enable_balancer_for_new_cluster(image));
        if self.raft.leads() {
            let term = self.raft.term();
            // If the image has a newer term than this node, the node is about to hear that it was deposed.
            if term > image.controller_term && (registers || is_registered) {
                want(InternalCommand::TakeControl, Some(Command::TakeControl { node, term }));
                want(InternalCommand::Defaults, cluster_wide_defaults(image, &self.config.defaults));
            }
            for command in self.controller.fence_commands(now, image) {
                self.stats.fences += 1;
                want(InternalCommand::Fence, Some(command));
            }
            want(InternalCommand::RaiseLevel, self.controller.enable_majority_commit(image));
            want(InternalCommand::RaiseLevel, super::controller::allow_unequal_batch_limits(image));
            want(InternalCommand::RaiseLevel, super::controller::keep_copies_near_sources(image));
        }
        all
    }

    fn take_isr_proposals(&mut self, draft: &mut DraftEntry) {
        let Some(epoch) = self.registration.committed(&self.image).map(|this| this.epoch) else { return };
        if let Some(command) = self.isr_proposals.command(self.node(), epoch, &self.image, draft.room()) {
            draft.add_own(InternalCommand::AlterIsr, command);
        }
        if let Some(command) = self.handovers.command(&self.image, draft.room()) {
            draft.add_own(InternalCommand::HandOver, command);
        }
    }

    fn take_requests(&mut self, draft: &mut DraftEntry, batch: &mut RequestBatch) {
        let mut inputs = PlanInputs {
            node: self.node(),
            defaults: &self.config.defaults,
            placement: &self.config.placement,
            entropy: &mut self.entropy,
            metadata_bytes_max: self.metadata_bytes_max,
            is_alone: self.raft.leads() && self.image.nodes.len() <= 1,
        };
        for (no, reply) in self.requests.fill_batch(batch, draft, &mut inputs) {
            self.answer_once_applied(no, reply);
        }
    }

    /// Handles the outcomes of this node's entry, which has just been applied to `old`.
    pub(super) fn on_own_entry(&mut self, id: ProposalId, old: &Image, outcomes: Vec<Outcome>) {
        let proposed = self.proposals.on_committed(id, self.requests.queued());
        self.controller.on_proposal_ended();
        let mut outcomes = Outcomes::new(outcomes, &proposed.prediction);
        for (no, reply) in self.requests.on_committed(proposed.requests, &mut outcomes) {
            let request = self.requests.request(no).expect("it was not answered yet");
            let planned = planned_by(request, old, &self.image);
            if planned.is_empty() {
                self.answer_once_applied(no, reply);
            } else {
                self.draining.hold(no, reply, planned, &mut self.out);
            }
        }
        for (own, at) in proposed.prediction.own {
            self.on_internal_outcome(own, outcomes.take(at));
        }
    }

    fn on_internal_outcome(&mut self, own: InternalCommand, outcome: Outcome) {
        match (own, outcome) {
            (InternalCommand::Register, Outcome::Registered(Ok(()))) => self.registration.on_registered(),
            (InternalCommand::Register, Outcome::Registered(Err(refusal))) => {
                self.lifecycle.fail(ControlFatal::RegistrationRefused(refusal.message), &mut self.out);
            }
            // A refusal means that this node's registration or role has changed, which the image shows.
            (InternalCommand::Unfence | InternalCommand::Stop | InternalCommand::Fence, Outcome::Fenced(_))
            | (InternalCommand::TakeControl, Outcome::ControlTaken(_))
            | (InternalCommand::Defaults, Outcome::ClusterConfigSet(_))
            | (InternalCommand::Listeners | InternalCommand::Declare, Outcome::NodeConfigSet(_))
            | (InternalCommand::RaiseLevel, Outcome::FeatureLevelSet(_))
            | (InternalCommand::EnableBalancer, Outcome::Stored(_))
            // The shard learns the result from its next assignment.
            | (InternalCommand::HandOver, Outcome::Elected(_))
            // A later pass looks again at partitions that could not be changed.
            | (InternalCommand::PreferredLeaders, Outcome::Elected(_) | Outcome::Reassigned(_))
            | (InternalCommand::ReassignRemovedReplicas, Outcome::Reassigned(_) | Outcome::NodeRemoved(_)) => {}
            (InternalCommand::AlterIsr, Outcome::IsrAltered(results)) => {
                self.isr_proposals.on_altered(results, &self.image, &mut self.out);
            }
            (InternalCommand::Groups, Outcome::GroupsChanged(results)) => {
                self.coordinate(|coordinators, cx| coordinators.on_groups_stored(results, cx));
            }
            (InternalCommand::FenceSelf, Outcome::Fenced(_)) => {
                self.lifecycle.end(&self.registration, &self.image, &mut self.out);
            }
            (InternalCommand::ReserveIds, Outcome::ProducerIds(result)) => {
                self.ids.on_reserved(result.as_ref().ok().copied());
                if let Err(refusal) = &result {
                    self.requests.refuse_producer_id_requests(refusal, &mut self.out);
                }
                self.requests.assign_producer_ids(&mut self.ids, &mut self.out);
            }
            (own, outcome) => unreachable!("{own:?} does not come to {outcome:?}"),
        }
    }

    pub(super) fn on_proposal_failed(&mut self, id: ProposalId, reason: String) {
        self.stats.proposals_failed += 1;
        let proposed = self.proposals.on_failed(id, &mut self.entropy, &mut self.out);
        tracing::warn!("metadata change failed: {reason}");
        self.controller.on_proposal_ended();
        let refusal = if proposed.in_doubt {
            let words = "this node had fallen behind, so the outcome is unknown: check whether the change took effect";
            Refusal::new(Why::TimedOut, words)
        } else if self.raft.leads() {
            Refusal::new(Why::StorageFailed, reason)
        } else {
            Refusal { message: reason, ..no_leader() }
        };
        self.requests.on_failed(proposed.requests, &refusal, &mut self.out);
        for (own, _) in proposed.prediction.own {
            match own {
                InternalCommand::ReserveIds => {
                    self.ids.on_reserved(None);
                    self.requests.refuse_producer_id_requests(&refusal, &mut self.out);
                }
                InternalCommand::AlterIsr => self.isr_proposals.on_failed(),
                InternalCommand::Groups => self.coordinators.groups_mut().on_store_failed(),
                InternalCommand::Fence => self.controller.on_fence_failed(),
                InternalCommand::ReassignRemovedReplicas => self.controller.restart_refill(),
                InternalCommand::PreferredLeaders => self.controller.restart_leader_scan(),
                InternalCommand::Register
                | InternalCommand::HandOver
                | InternalCommand::Listeners
                | InternalCommand::Declare
                | InternalCommand::Unfence
                | InternalCommand::TakeControl
                | InternalCommand::Defaults
                | InternalCommand::RaiseLevel
                | InternalCommand::EnableBalancer
                | InternalCommand::Stop
                | InternalCommand::FenceSelf => {}
            }
        }
    }
}
