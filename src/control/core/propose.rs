//! Builds the next entry of the metadata log, and handles its outcome.
//!
//! This module runs on the control core and is pure. Commands are first applied to a draft: a copy of this node's
//! metadata. Each request therefore sees the changes of earlier requests in the same entry.
//!
//! The draft only predicts each command's outcome, because another node's entry may commit first. After the commit, the
//! real outcomes are compared with the predictions. If they differ, results that relied on the predictions are
//! discarded.
//!
//! A request that changes nothing adds no command to the log. In a cluster, such a request still waits for a read
//! barrier, because this node's metadata may be stale. The barrier is any entry that this node proposes after the
//! request arrives. If there is nothing else to propose, the entry is empty. Once the entry commits, this node has
//! every change that was acknowledged before the request arrived.

use std::collections::BTreeSet;

use highwater_shards::time::Instant;
use rand_xoshiro::rand_core::RngCore;

use super::{Control, ControlPhase, ControlTimer, RequestNo, no_leader};
use crate::io::{ControlFatal, Output, ProposalId};
use crate::limits::{
    CHANGES_WAITING_MAX, ENTRY_BYTES_MAX, ENTRY_PARTITIONS_MAX, LINGER_TIME_MAX, RETRY_BACKOFF_MAX,
    RETRY_BACKOFF_MIN,
};
use crate::plan::{PlanContext, PlannedCommand, RequestPlan};
use highwater_metadata::apply::Outcome;
use highwater_metadata::balance::BalanceChange;
use highwater_metadata::command::{Command, ConfigChange, ConfigOp, Entry, PRODUCER_ID_BLOCK};
use highwater_metadata::delta::Delta;
use highwater_metadata::image::{FeatureLevel, Image};
use highwater_metadata::request::{Refusal, Request, Why};
use highwater_metadata::security::SecurityChange;
use highwater_metadata::topic_config;

/// A proposed entry that has neither been committed nor failed yet.
#[derive(Debug)]
pub(super) struct ProposedEntry {
    pub(super) id: ProposalId,
    /// Whether a snapshot was installed while the entry was in flight. If so, this node may never learn whether the
    /// entry was committed.
    pub(super) in_doubt: bool,
    /// The outcome that this node predicts for each command in the entry. The predictions can be wrong only if an entry
    /// from another node is committed first.
    predicted_outcomes: Vec<Outcome>,
    /// The commands that the node itself initiated, such as its registration, as opposed to commands for client
    /// requests. Each is paired with its index in the proposed log entry.
    own: Vec<(InternalCommand, usize)>,
    requests: Vec<ProposedRequest>,
    /// The number of the first request to arrive after this log entry was built. Once the entry commits, the local
    /// metadata is fresh enough to answer all earlier requests.
    request_next: RequestNo,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum InternalCommand {
    Register,
    Listeners,
    Declare,
    Unfence,
    TakeControl,
    /// Sets cluster-wide defaults from this node's config file, for the settings that must be the same on all nodes.
    Defaults,
    ReserveIds,
    AlterIsr,
    HandOver,
    Groups,
    PreferredLeaders,
    ReassignRemovedReplicas,
    Stop,
    FenceSelf,
    Fence,
    EnableMajorityCommit,
    EnableBalancer,
}

/// A request that waits for a proposed metadata log entry to commit. The entry holds the request's commands, or the
/// request's answer assumes changes that the entry makes for others.
#[derive(Debug)]
struct ProposedRequest {
    no: RequestNo,
    /// Whether processing of this request began with an earlier metadata log entry.
    is_continued: bool,
    /// Whether the local metadata may be too stale to answer the request. If so, the request waits until the proposed
    /// log entry commits, which brings the metadata up to date.
    needs_barrier: bool,
    /// Maps command outcomes to the request's results. For example, `(3, [0, 1])` means that command 3 of the log entry
    /// decides the results for the request's first two topics.
    steps: Vec<(usize, Vec<usize>)>,
    /// The request's commands that were left out of the proposed log entry, because a dry run showed no change. Each is
    /// paired with the outcome of that dry run.
    held: Vec<(PlannedCommand, Outcome)>,
}

/// Backoff state after a failed proposal. It delays the commands that the node proposes on its own behalf.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ProposalBackoff {
    failures: u32,
    is_backing_off: bool,
}

impl ProposalBackoff {
    pub(super) fn end_backoff(&mut self) {
        self.is_backing_off = false;
    }
}

/// The log entry being built, and a copy of the metadata with the entry applied.
struct DraftEntry {
    image: Image,
    entry: Entry,
    outcomes: Vec<Outcome>,
    bytes: usize,
    partitions: usize,
}

impl DraftEntry {
    fn add(&mut self, command: Command) -> usize {
        let (_, outcome) = self.image.try_out(&command);
        self.bytes += command.weight();
        self.entry.commands.push(command);
        self.outcomes.push(outcome);
        self.outcomes.len() - 1
    }

    fn is_empty(&self) -> bool {
        self.entry.commands.is_empty()
    }

    /// Whether the command in `step` fits into the metadata log entry being built. The first command always fits: large
    /// requests are already split into commands that are small enough.
    fn has_room(&self, step: &PlannedCommand) -> bool {
        self.is_empty()
            || (self.bytes + step.encoded_bytes <= ENTRY_BYTES_MAX
                && self.partitions + step.partitions <= ENTRY_PARTITIONS_MAX)
    }
}

impl Control {
    /// Starts the next proposal when none is in flight and work is pending.
    pub(super) fn propose_next(&mut self) {
        let over = matches!(self.phase, ControlPhase::StoppingShards { .. } | ControlPhase::Terminated);
        if self.proposal.is_some() || self.leader.is_none() || over {
            return;
        }
        let own = self.wanted();
        let stays = self.stop.is_none();
        let looks = stays && self.leads() && !self.retry.is_backing_off;
        let reviews = looks && (self.leader_scan.is_due() || self.refill.is_due(&self.image));
        let takes_requests = stays && !self.queue.is_empty() && !self.is_congested();
        let of_shards = !self.isr_proposals.is_empty() || !self.comparisons.handovers.is_empty();
        let isr_proposals =
            self.phase != ControlPhase::FencingSelf && of_shards && !self.retry.is_backing_off;
        let groups = !self.retry.is_backing_off && self.groups.wants_to_store();
        if own.is_empty() && !reviews && !isr_proposals && !groups {
            if !takes_requests {
                return;
            }
            if self.linger.should_linger(self.queue.len()) {
                self.timers.set_at_latest(ControlTimer::Linger, self.now + LINGER_TIME_MAX);
                return;
            }
        }
        self.timers.cancel(ControlTimer::Linger);
        let id = self.proposal_next;
        let mut draft = DraftEntry {
            image: self.image.clone(),
            entry: Entry::default(),
            outcomes: Vec::new(),
            bytes: 0,
            partitions: 0,
        };
        let mut proposed = ProposedEntry {
            id,
            in_doubt: false,
            predicted_outcomes: Vec::new(),
            own: Vec::new(),
            requests: Vec::new(),
            request_next: self.request_next,
        };
        for (own, command) in own {
            if own == InternalCommand::ReserveIds {
                self.ids.on_reserving();
            }
            proposed.own.push((own, draft.add(command)));
        }
        if isr_proposals {
            self.take_isr_proposals(&mut draft, &mut proposed);
        }
        if groups {
            let room = ENTRY_BYTES_MAX.saturating_sub(draft.bytes);
            if let Some(command) = self.group_command(room, draft.is_empty()) {
                proposed.own.push((InternalCommand::Groups, draft.add(command)));
            }
        }
        if takes_requests {
            self.take_requests(&mut draft, &mut proposed);
        }
        if reviews {
            let room = ENTRY_BYTES_MAX.saturating_sub(draft.bytes);
            if let Some(command) = self.leader_scan.next(&draft.image, room) {
                proposed.own.push((InternalCommand::PreferredLeaders, draft.add(command)));
            }
            let room = ENTRY_BYTES_MAX.saturating_sub(draft.bytes);
            if let Some(command) = self.refill.next(&draft.image, &self.config.placement, room) {
                proposed.own.push((InternalCommand::ReassignRemovedReplicas, draft.add(command)));
            }
        }
        if draft.is_empty() && !proposed.requests.iter().any(|part| part.needs_barrier) {
            // All waiting requests were answered without the log, and no partition needed a change.
            assert!(proposed.requests.is_empty(), "nothing relies on an entry that is empty");
            return;
        }
        proposed.predicted_outcomes = draft.outcomes;
        self.proposal_next.0 += 1;
        self.stats.proposals += 1;
        self.outputs.push_back(Output::Propose { proposal: id, entry: draft.entry });
        self.proposal = Some(proposed);
    }

    /// Returns the command that stores this node's listeners. Returns `None` if they are already stored, or if some
    /// node does not support the command.
    fn advertise_listeners(&mut self) -> Option<Command> {
        let epoch = self.own_registration().filter(|this| this.listeners != self.listeners)?.epoch;
        let Some(old) = self.image.nodes.values().find(|node| node.feature_level < FeatureLevel::LISTENERS)
        else {
            return Some(Command::SetListeners {
                node: self.node(),
                epoch,
                listeners: self.listeners.clone(),
            });
        };
        if self.listeners_logged.is_due(self.now) {
            tracing::warn!(
                "clients can use only the listener PLAINTEXT until node {} is upgraded or removed",
                old.id
            );
        }
        None
    }

    /// Returns the commands that this node proposes on its own behalf.
    fn wanted(&mut self) -> Vec<(InternalCommand, Command)> {
        let mut all = Vec::new();
        let node = self.node();
        if self.stop.is_some() {
            let own =
                self.own_registration().filter(|this| this.incarnation == self.config.register.incarnation);
            if let Some(epoch) = own.map(|this| this.epoch).filter(|_| !self.retry.is_backing_off) {
                match self.phase {
                    ControlPhase::TransferringLeadership { left: None } => {
                        all.push((InternalCommand::Stop, Command::StopNode { node, epoch }));
                    }
                    ControlPhase::FencingSelf => {
                        all.push((InternalCommand::FenceSelf, Command::FenceNode { node, epoch }))
                    }
                    _ => {}
                }
            }
            return all;
        }
        if !self.retry.is_backing_off {
            let registers = self.phase == ControlPhase::Starting && !self.is_registered;
            if registers {
                all.push((InternalCommand::Register, Command::RegisterNode(self.config.register.clone())));
            }
            let has_applied = matches!(self.phase, ControlPhase::Joining { .. } | ControlPhase::Serving);
            if has_applied {
                all.extend(self.advertise_listeners().map(|command| (InternalCommand::Listeners, command)));
            }
            if self.is_registered {
                all.extend(self.declare().map(|command| (InternalCommand::Declare, command)));
            }
            if has_applied && let Some(this) = self.own_registration().filter(|this| this.fenced) {
                all.push((InternalCommand::Unfence, Command::UnfenceNode { node, epoch: this.epoch }));
            }
            all.extend(
                self.enable_balancer_for_new_cluster()
                    .map(|command| (InternalCommand::EnableBalancer, command)),
            );
            // If the image has a newer term than this node, the node is about to hear that it was deposed.
            let is_news = self.term > self.image.controller_term;
            if self.leads() && is_news && (registers || self.is_registered) {
                all.push((InternalCommand::TakeControl, Command::TakeControl { node, term: self.term }));
                let defaults = topic_config::not_cluster_wide_yet(&self.image, &self.config.defaults);
                let set = |(key, value): (&str, &str)| ConfigChange {
                    key: key.to_owned(),
                    op: ConfigOp::Set(value.to_owned()),
                };
                let defaults: Vec<ConfigChange> = defaults.map(set).collect();
                if !defaults.is_empty() {
                    all.push((InternalCommand::Defaults, Command::SetClusterConfig(defaults)));
                }
            }
        }
        if self.leads() && !self.retry.is_backing_off {
            all.extend(self.fence_commands());
            all.extend(
                self.enable_majority_commit().map(|command| (InternalCommand::EnableMajorityCommit, command)),
            );
        }
        let may_reserve = self.is_registered || !all.is_empty();
        let reserves = self.ids.wants_block(self.producer_id_requests.len());
        if may_reserve && reserves && (!self.retry.is_backing_off || !self.producer_id_requests.is_empty()) {
            let command = Command::ReserveProducerIds { node, count: PRODUCER_ID_BLOCK };
            all.push((InternalCommand::ReserveIds, command));
        }
        all
    }

    /// Returns the command that switches the balancer of a new cluster on, once all founders are known to support it.
    fn enable_balancer_for_new_cluster(&mut self) -> Option<Command> {
        let Image { nodes, balance, .. } = &self.image;
        let is_over =
            || balance.is_on_by_default || nodes.values().any(|it| it.feature_level < FeatureLevel::BALANCE);
        self.founders.take_if(|_| is_over());
        let are_known = self.founders.as_ref()?.iter().all(|founder| nodes.contains_key(founder));
        are_known.then_some(Command::Balance(BalanceChange::Enable { by_default: true }))
    }

    /// Notes whether an entry may have made the feature level of majorities due, so that few entries cause a full scan.
    pub(super) fn check_majority_commit_needed(&mut self, old: &Image, delta: &Delta) {
        let changed = self.image.topics_changed_since(old).map(AsRef::as_ref);
        self.may_need_majority_commit =
            self.may_need_majority_commit || !delta.nodes.is_empty() || self.image.awaits_majorities(changed);
    }

    /// Returns the command that raises the feature level, if a partition would commit by a majority of its holders
    /// there and does not now (rule R64 in `shards/README.md`).
    fn enable_majority_commit(&mut self) -> Option<Command> {
        self.may_need_majority_commit = self.may_need_majority_commit
            && self.image.awaits_majorities(self.image.topics().map(AsRef::as_ref));
        self.may_need_majority_commit.then(|| {
            let level = FeatureLevel::MAJORITIES;
            tracing::info!(
                "raising the feature level to {}, so that any majority of a partition's replicas can elect",
                level.0
            );
            Command::SetFeatureLevel(level)
        })
    }

    /// Returns the commands that fence the nodes which the failure detector considers dead.
    fn fence_commands(&mut self) -> Vec<(InternalCommand, Command)> {
        let mut all = Vec::new();
        let is_outage = self.image.has_successions() && self.liveness.is_outage();
        for (node, why) in self.liveness.take_decided(self.now) {
            if let Some(info) = self.image.nodes.get(&node).filter(|info| !info.fenced) {
                tracing::warn!(
                    "fencing node {node}, which {why}: it leads no partition until it is unfenced"
                );
                self.stats.fences += 1;
                self.fencing.insert(node);
                let command = match is_outage {
                    true => Command::FenceInOutage { node, epoch: info.epoch },
                    false => Command::FenceNode { node, epoch: info.epoch },
                };
                all.push((InternalCommand::Fence, command));
            }
        }
        all
    }

    /// Whether new requests must stay queued, because too many partition changes are waiting to be sent to the shards.
    fn is_congested(&self) -> bool {
        self.publications.changes_waiting() >= CHANGES_WAITING_MAX
    }

    /// Adds the commands of queued requests to the entry being built, until it is full.
    fn take_requests(&mut self, draft: &mut DraftEntry, proposed: &mut ProposedEntry) {
        while let Some(&no) = self.queue.front() {
            let is_continued = self.requests[&no].plan.is_some();
            let mut part = ProposedRequest {
                no,
                is_continued,
                needs_barrier: false,
                steps: Vec::new(),
                held: Vec::new(),
            };
            let taken_whole = self.take_request(draft, &mut part);
            let asked = &self.requests[&no];
            let is_complete = asked.plan.as_ref().is_some_and(RequestPlan::is_complete);
            let relies_on_entry = !draft.is_empty() || part.needs_barrier;
            if taken_whole {
                self.queue.pop_front();
            }
            if is_complete && !relies_on_entry {
                self.finish(no);
            } else if relies_on_entry {
                proposed.requests.push(part);
            }
            if !taken_whole {
                return;
            }
        }
    }

    /// Adds a request's commands to the entry being built. Returns `false` if some have to wait for the next entry.
    fn take_request(&mut self, draft: &mut DraftEntry, part: &mut ProposedRequest) -> bool {
        let node = self.node();
        let is_alone = self.leads() && self.image.nodes.len() <= 1;
        let asked = self.requests.get_mut(&part.no).expect("what is queued was not answered");
        let may_be_stale = !is_alone && part.no >= self.barrier && !is_auto_retried(&asked.request);
        let mut context = PlanContext {
            image: &draft.image,
            defaults: &self.config.defaults,
            placement: &self.config.placement,
            entropy: &mut self.entropy,
            node,
        };
        let plan = asked.plan.get_or_insert_with(|| {
            let mut plan = RequestPlan::new(&asked.request, &mut context);
            plan.check_memory(&asked.request, &context, self.metadata_bytes_max);
            if !draft.is_empty() {
                plan.mark_tentative();
            }
            plan
        });
        if may_be_stale && (plan.params.validate_only || plan.has_results()) {
            (asked.plan, part.needs_barrier) = (None, true);
            return false;
        }
        if plan.params.validate_only {
            let mut image = draft.image.clone();
            while let Some(step) = plan.take_step() {
                let (_, outcome) = image.try_out(&step.command);
                plan.fill(&step.slots, outcome);
            }
            return true;
        }
        while let Some(step) = plan.next_step() {
            if !draft.has_room(step) {
                return false;
            }
            let (changes, outcome) = draft.image.try_out(&step.command);
            if changes.is_empty() && may_be_stale {
                part.needs_barrier = true;
                if part.steps.is_empty() {
                    asked.plan = None;
                }
                return false;
            }
            let step = plan.take_step().expect("it was just seen");
            if changes.is_empty() {
                if draft.is_empty() {
                    plan.fill(&step.slots, outcome);
                } else {
                    part.held.push((step, outcome));
                }
                continue;
            }
            draft.bytes += step.encoded_bytes;
            draft.partitions += step.partitions;
            part.steps.push((draft.outcomes.len(), step.slots));
            draft.entry.commands.push(step.command);
            draft.outcomes.push(outcome);
            if let Some(pin) = step.pin {
                draft.add(pin);
            }
        }
        true
    }

    fn take_isr_proposals(&mut self, draft: &mut DraftEntry, proposed: &mut ProposedEntry) {
        let Some(epoch) = self.own_registration().map(|this| this.epoch) else { return };
        let room = ENTRY_BYTES_MAX.saturating_sub(draft.bytes);
        let node = self.node();
        if let Some(command) = self.isr_proposals.command(node, epoch, &self.image, room) {
            proposed.own.push((InternalCommand::AlterIsr, draft.add(command)));
        }
        if let Some(command) = self.handover_command(ENTRY_BYTES_MAX.saturating_sub(draft.bytes)) {
            proposed.own.push((InternalCommand::HandOver, draft.add(command)));
        }
    }

    pub(super) fn on_own_entry(&mut self, old: &Image, proposed: ProposedEntry, outcomes: Vec<Outcome>) {
        let as_drafted = outcomes == proposed.predicted_outcomes;
        self.retry = ProposalBackoff::default();
        self.barrier = proposed.request_next;
        self.fencing.clear();
        let mut outcomes: Vec<Option<Outcome>> = outcomes.into_iter().map(Some).collect();
        let mut take = |at: usize| outcomes[at].take().expect("each command has one outcome");
        let mut again = Vec::new();
        self.linger.on_answered(proposed.requests.len(), self.queue.len());
        for ProposedRequest { no, is_continued, steps, held, .. } in proposed.requests {
            let Some(asked) = self.requests.get_mut(&no) else { continue };
            let Some(plan) = &mut asked.plan else { continue };
            let is_begun = is_continued || !steps.is_empty();
            for (at, slots) in steps {
                plan.fill(&slots, take(at));
            }
            if as_drafted {
                plan.confirm();
                for (step, outcome) in held {
                    plan.fill(&step.slots, outcome);
                }
            } else if is_begun {
                let words = "another metadata change was committed first: try again";
                plan.retract(&Refusal::new(Why::NoController, words));
                plan.put_back(held);
                again.push(no);
            } else {
                asked.plan = None;
                again.push(no);
                continue;
            }
            if plan.is_complete() {
                again.retain(|waiting| *waiting != no);
                // A refusal can complete the request before its remaining parts were proposed.
                if self.queue.front() == Some(&no) {
                    self.queue.pop_front();
                }
                let reply = asked.plan.take().expect("it was just seen").reply();
                self.answer_once_drained(old, no, reply);
            }
        }
        self.requeue_requests(again);
        for (own, at) in proposed.own {
            self.on_internal_outcome(own, take(at));
        }
    }

    fn on_internal_outcome(&mut self, own: InternalCommand, outcome: Outcome) {
        match (own, outcome) {
            (InternalCommand::Register, Outcome::Registered(Ok(()))) => self.is_registered = true,
            (InternalCommand::Register, Outcome::Registered(Err(refusal))) => {
                self.fatal(ControlFatal::RegistrationRefused(refusal.message));
            }
            // A refusal means that this node's registration or role has changed, which the image shows.
            (InternalCommand::Unfence | InternalCommand::Stop | InternalCommand::Fence, Outcome::Fenced(_))
            | (InternalCommand::TakeControl, Outcome::ControlTaken(_))
            | (InternalCommand::Defaults, Outcome::ClusterConfigSet(_))
            | (InternalCommand::Listeners | InternalCommand::Declare, Outcome::NodeConfigSet(_))
            | (InternalCommand::EnableMajorityCommit, Outcome::FeatureLevelSet(_))
            | (InternalCommand::EnableBalancer, Outcome::Stored(_))
            // The shard learns the result from its next assignment.
            | (InternalCommand::HandOver, Outcome::Elected(_))
            // A later pass looks again at partitions that could not be changed.
            | (InternalCommand::PreferredLeaders, Outcome::Elected(_) | Outcome::Reassigned(_))
            | (InternalCommand::ReassignRemovedReplicas, Outcome::Reassigned(_) | Outcome::NodeRemoved(_)) => {}
            (InternalCommand::AlterIsr, Outcome::IsrAltered(results)) => self.on_isr_altered(results),
            (InternalCommand::Groups, Outcome::GroupsChanged(results)) => self.on_groups_changed(results),
            (InternalCommand::FenceSelf, Outcome::Fenced(_)) => self.end(),
            (InternalCommand::ReserveIds, Outcome::ProducerIds(result)) => {
                self.ids.on_reserved(result.as_ref().ok().copied());
                if let Err(refusal) = &result {
                    self.refuse_producer_id_requests(refusal);
                }
                self.assign_producer_ids();
            }
            (own, outcome) => unreachable!("{own:?} does not come to {outcome:?}"),
        }
    }

    pub(super) fn on_proposal_failed(&mut self, now: Instant, proposal: ProposalId, reason: String) {
        self.stats.proposals_failed += 1;
        let proposed = self.proposal.take().expect("only what was proposed can fail");
        assert_eq!(proposed.id, proposal, "one proposal is under way at a time");
        tracing::warn!("metadata change failed: {reason}");
        self.fencing.clear();
        let refusal = if proposed.in_doubt {
            let words = "this node had fallen behind, so the outcome is unknown: check whether the change took effect";
            Refusal::new(Why::TimedOut, words)
        } else if self.leads() {
            Refusal::new(Why::StorageFailed, reason)
        } else {
            Refusal { message: reason, ..no_leader() }
        };
        let mut again = Vec::new();
        for ProposedRequest { no, is_continued, needs_barrier, steps, held } in proposed.requests {
            if !steps.is_empty() || needs_barrier {
                self.queue.retain(|waiting| *waiting != no);
                self.give_up(no, &refusal);
            } else if let Some(asked) = self.requests.get_mut(&no) {
                // The expected outcomes relied on an entry that was never committed.
                match asked.plan.as_mut().filter(|_| is_continued) {
                    Some(plan) => plan.put_back(held),
                    None => asked.plan = None,
                }
                again.push(no);
            }
        }
        self.requeue_requests(again);
        for (own, _) in proposed.own {
            match own {
                InternalCommand::ReserveIds => {
                    self.ids.on_reserved(None);
                    self.refuse_producer_id_requests(&refusal);
                }
                InternalCommand::AlterIsr => self.isr_proposals.on_failed(),
                InternalCommand::Groups => self.groups.on_store_failed(),
                InternalCommand::Fence => self.liveness.on_failed(),
                InternalCommand::ReassignRemovedReplicas => self.refill.restart(),
                InternalCommand::PreferredLeaders => self.leader_scan.restart(),
                InternalCommand::Register
                | InternalCommand::HandOver
                | InternalCommand::Listeners
                | InternalCommand::Declare
                | InternalCommand::Unfence
                | InternalCommand::TakeControl
                | InternalCommand::Defaults
                | InternalCommand::EnableMajorityCommit
                | InternalCommand::EnableBalancer
                | InternalCommand::Stop
                | InternalCommand::FenceSelf => {}
            }
        }
        self.start_backoff(now);
    }

    /// Delays the node's own proposals after a failure, with increasing backoff.
    fn start_backoff(&mut self, now: Instant) {
        let wait = RETRY_BACKOFF_MIN.saturating_mul(1 << self.retry.failures.min(10)).min(RETRY_BACKOFF_MAX);
        // The jitter adds up to half of the delay, so that nodes do not all retry at the same time.
        let jitter = wait.mul_f64(f64::from(self.entropy.next_u32()) / f64::from(u32::MAX) / 2.0);
        self.retry = ProposalBackoff { failures: self.retry.failures + 1, is_backing_off: true };
        self.timers.set(ControlTimer::Retry, now + wait + jitter);
    }

    /// Puts requests back at the front of the queue, in their order.
    fn requeue_requests(&mut self, again: Vec<RequestNo>) {
        if again.is_empty() {
            return;
        }
        let queued: BTreeSet<RequestNo> = again.iter().copied().collect();
        self.queue.retain(|no| !queued.contains(no));
        for no in again.into_iter().rev() {
            self.queue.push_front(no);
        }
    }

    fn finish(&mut self, no: RequestNo) {
        let asked = self.requests.get_mut(&no).expect("it was not answered yet");
        let reply = asked.plan.take().expect("it is complete").reply();
        self.answer_once_applied(self.image.revision, no, reply);
    }
}

/// Whether this kind of request is retried automatically until it succeeds.
///
/// A retry corrects a stale answer, so such requests skip the check for stale metadata. That check would add a metadata
/// log entry for every retry.
fn is_auto_retried(request: &Request) -> bool {
    match request {
        Request::CreateTopics { topics, .. } => topics.iter().all(|topic| topic.automatic),
        Request::Security(changes) => matches!(changes[..], [SecurityChange::FirstUser { .. }]),
        _ => false,
    }
}
