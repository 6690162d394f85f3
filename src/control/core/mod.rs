//! The control core's state machine. It turns requests into proposals for the metadata log, and applies committed
//! entries to the metadata. It also tells each shard about changes to the shard's partitions.
//!
//! This module runs on the control core and is pure. At most one proposal is in flight; requests that arrive meanwhile
//! are batched into the next entry. Any node can make proposals, not only the Raft leader. A node builds its proposals
//! from its local copy of the metadata, called the image. Conflicts between proposals are resolved when entries are
//! applied.
//!
//! Each job has a type that owns its state, and gets the image and the [`Outbox`] as arguments. [`Control`] routes the
//! inputs to the jobs, and orders their steps.

mod controller;
mod coordinators;
mod declaration;
mod draft;
mod handovers;
mod isr;
mod leadership;
mod lease;
mod lifecycle;
mod linger;
mod outbox;
mod progress;
mod proposals;
mod propose;
mod registration;
mod replicas;
mod requests;
mod settings;
mod succession;

use std::time::Duration;

use highwater_groups::transactions::TxnStats;
use highwater_groups::{AskId, Coordinator, GroupOffset, GroupStats};
use highwater_metadata::command::{Command, Entry, RegisterNode};
use highwater_metadata::declarations::Declaration;
use highwater_metadata::delta::Delta;
use highwater_metadata::image::Image;
use highwater_metadata::placement::Placement;
use highwater_metadata::request::{Refusal, Reply, Request, Why};
use highwater_metadata::topic_config::TopicDefaults;
use highwater_shards::ids::{NodeId, Revision, ShardId};
use highwater_shards::mail::ToControl;
use highwater_shards::time::Instant;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::SeedableRng;

use self::controller::ControllerDuties;
use self::coordinators::{CoordinatorContext, Coordinators};
use self::declaration::OwnDeclaration;
use self::handovers::HandoverProposals;
use self::isr::IsrProposals;
use self::leadership::{RaftLeadership, no_leader};
use self::lease::OwnLease;
use self::lifecycle::Lifecycle;
use self::outbox::{ControlTimer, Outbox, RequestNo, RequestSource};
use self::proposals::Proposals;
use self::registration::OwnRegistration;
use self::replicas::LocalReplicas;
use self::requests::ControlRequests;
use self::succession::DrainingReplies;
use super::io::{Input, Output, ProposalId};
use super::lease::{ControllerRaftState, LeaseDurations, LeaseRequest, may_grant};
use super::plan::RequestPlan;
use super::producer_ids::ProducerIds;

/// Settings of the control core, fixed for one incarnation of the node.
#[derive(Clone, Debug)]
pub struct ControlConfig {
    /// This node's registration; its incarnation is higher than those of all earlier starts.
    pub register: RegisterNode,
    /// Number of shards on this node; at least 1.
    pub shards: u16,
    /// Default topic settings, used unless a topic overrides them.
    pub defaults: TopicDefaults,
    /// The rules for choosing which nodes get new replicas.
    pub placement: Placement,
    /// How long leadership leases last.
    pub lease: LeaseDurations,
    /// How long the first rebalance of a consumer group waits for further members.
    pub first_rebalance_delay: Duration,
    /// The random seed for topic ids and retry jitter. It comes from the operating system at each start.
    pub seed: [u8; 32],
}

/// Counters and state of the control core, for metrics.
#[derive(Clone, Copy, Debug, Default)]
pub struct ControlStats {
    /// Number of requests received, including refused ones and those for consumer groups.
    pub requests: u64,
    /// Number of requests currently awaiting a reply, excluding consumer group requests.
    pub requests_waiting: u64,
    /// Number of requests that were not completed within their timeout.
    pub requests_timed_out: u64,
    /// Number of entries that this node proposed to the metadata log.
    pub proposals: u64,
    /// Number of this node's proposals that were reported as failed.
    pub proposals_failed: u64,
    /// Number of committed entries applied, whichever node proposed them.
    pub commits: u64,
    /// Number of times that this node, as the controller, proposed to fence another node.
    pub fences: u64,
    /// Number of leader elections committed for existing partitions. Counting starts when this node's shards get their
    /// first assignments.
    pub elections: u64,
    /// Number of unclean leader elections: the new leader may lack acknowledged records.
    pub elections_unclean: u64,
    /// Leader of the metadata log, as far as this node knows.
    pub leader: Option<NodeId>,
    /// The current Raft term, as far as this node knows.
    pub term: u64,
    /// Counters of the consumer groups that this node coordinates.
    pub groups: GroupStats,
    /// Counters of the transactions that this node coordinates.
    pub transactions: TxnStats,
}

/// The control core's state machine. After each [`Self::handle`], drain [`Self::poll_output`].
#[derive(Debug)]
pub struct Control {
    config: ControlConfig,
    metadata_bytes_max: usize,
    /// All committed metadata, plus this node's partition-to-shard mapping. The mapping may not be durable yet.
    image: Image,
    entropy: Xoshiro256PlusPlus,
    out: Outbox,
    stats: ControlStats,

    lifecycle: Lifecycle,
    raft: RaftLeadership,
    registration: OwnRegistration,
    declaration: Option<OwnDeclaration>,
    lease: OwnLease,
    controller: ControllerDuties,
    requests: ControlRequests,
    draining: DrainingReplies,
    ids: ProducerIds,
    isr_proposals: IsrProposals,
    handovers: HandoverProposals,
    proposals: Proposals,
    replicas: LocalReplicas,
    coordinators: Coordinators,
}

impl Control {
    /// Creates the control core from the recovered metadata, including this node's partition-to-shard mapping.
    pub fn new(config: ControlConfig, image: Image) -> Self {
        assert!(config.shards > 0, "a node has at least one shard");
        let node = config.register.node;
        let groups = Coordinator::new(node, config.lease.lease, config.first_rebalance_delay);
        Self {
            metadata_bytes_max: usize::MAX,
            entropy: Xoshiro256PlusPlus::from_seed(config.seed),
            out: Outbox::new(config.shards),
            stats: ControlStats::default(),
            lifecycle: Lifecycle::new(config.shards),
            raft: RaftLeadership::new(node),
            registration: OwnRegistration::new(&config.register),
            declaration: None,
            lease: OwnLease::new(config.lease),
            controller: ControllerDuties::new(node),
            requests: ControlRequests::default(),
            draining: DrainingReplies::default(),
            ids: ProducerIds::default(),
            isr_proposals: IsrProposals::default(),
            handovers: HandoverProposals::default(),
            proposals: Proposals::default(),
            replicas: LocalReplicas::new(&config.register, config.shards, config.defaults.clone(), &image),
            coordinators: Coordinators::new(node, groups),
            image,
            config,
        }
    }

    /// Handles one input. Inputs are ignored once the control core has stopped or failed.
    pub fn handle(&mut self, now: Instant, input: Input) {
        if self.lifecycle.is_terminated() {
            return;
        }
        self.out.set_now(now);
        match input {
            Input::Timeout => {
                while let Some(timer) = self.out.pop_due_timer() {
                    self.on_timer(timer);
                }
            }
            Input::FromShard { shard, message } => self.on_shard(shard, message),
            Input::Committed { revision, proposal, entry } => self.on_committed(revision, proposal, &entry),
            Input::ProposalFailed { proposal, reason } => self.on_proposal_failed(proposal, reason),
            Input::Image(image) => self.on_snapshot(*image),
            Input::Leadership { term, leader } => self.on_leadership(term, leader),
            Input::RenewLease { standing } => self.renew_lease(standing),
            Input::LeaseAsked { id, asking, standing } => {
                let granted = self.counts_on(self.config.lease, standing, asking);
                self.out.push(Output::AnswerLease { id, granted });
            }
            Input::Leased { asked } => {
                self.lease.on_granted(asked);
                self.send_lease();
            }
            Input::Lease { until } => {
                self.lease.extend(until);
                self.send_lease();
            }
            Input::ClusterId(id) => self.image.cluster_id = id,
            Input::Hint(hint) => self.controller.on_hint(hint),
            Input::Heard(mut heard) if self.raft.leads() => {
                heard.patience += self.out.slack;
                self.controller.on_heard(now, &heard, &self.image);
                self.declaration.iter_mut().for_each(|own| own.on_heard(&heard));
            }
            Input::Heard(_) => {}
            Input::Kept { id } => self.replicas.on_persisted(id, &mut self.out),
            Input::KeepFailed { id, reason } => self.replicas.on_persist_failed(id, &reason, &mut self.out),
            Input::Local { id, request } => self.on_request(RequestSource::Local(id), request),
            Input::TxnCalled { id, result } => {
                self.coordinate(|coordinators, cx| coordinators.on_txn_result(AskId(id.0), result, cx));
            }
            Input::Move { id, partition, to } => {
                let is_stopping = self.lifecycle.is_stopping();
                self.replicas.request_move(id, (partition, to), is_stopping, &self.image, &mut self.out);
                self.begin_handoff();
            }
            Input::Stop { deadline } => self.on_stop(deadline),
        }
        self.coordinate(Coordinators::drive);
        self.propose_next();
    }

    /// Records that the wall clock reads `wall_ms` (since the Unix epoch) at `now`. The driver calls this before the
    /// first input, and then at least once a second, because the wall clock may jump at any time.
    pub fn set_wall_clock(&mut self, now: Instant, wall_ms: i64) {
        self.coordinators.set_wall_clock(now, wall_ms);
    }

    /// Changes the declaration, after the configuration was reloaded.
    #[doc(hidden)]
    pub fn change_declaration(&mut self, change: impl FnOnce(&mut Declaration)) {
        if let Some(own) = &mut self.declaration {
            own.change(change);
        }
    }

    /// Notes that the host of `node` has refused a connection to its port. The next [`Input::Heard`] acts on that.
    #[doc(hidden)]
    pub fn on_refused(&mut self, now: Instant, node: NodeId) {
        self.controller.on_refused(now, node, &self.image);
    }

    /// Sets the time to add to a wait for one answer of the farthest node.
    #[doc(hidden)]
    pub fn set_slack(&mut self, slack: Duration) {
        self.out.slack = slack;
    }

    /// Notes that these nodes have just founded the cluster, so that its balancer is on by default.
    #[doc(hidden)]
    pub fn on_founded(&mut self, founders: Vec<NodeId>) {
        self.registration.on_founded(founders);
    }

    /// Returns the next output. Drain to `None` after every input.
    pub fn poll_output(&mut self) -> Option<Output> {
        loop {
            let output = self.out.poll_output()?;
            if let Some(output) = self.replicas.route(output, &self.image) {
                return Some(output);
            }
        }
    }

    /// Returns the time at which the driver must next call [`Self::handle`] with [`Input::Timeout`].
    pub fn poll_timeout(&self) -> Option<Instant> {
        let (groups, transactions) = (self.coordinators.groups(), self.coordinators.transactions());
        [self.out.poll_timeout(), groups.poll_timeout(), transactions.poll_timeout()]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns all committed metadata.
    pub fn image(&self) -> &Image {
        &self.image
    }

    /// Whether this node serves clients: it is unfenced, every shard has its partitions, and it is not stopping.
    pub fn is_ready(&self) -> bool {
        self.lifecycle.is_serving()
    }

    /// Describes what this node is waiting for. Returns `None` if the node is serving clients.
    pub fn waits_for(&self) -> Option<String> {
        self.lifecycle.waits_for(self.raft.leader())
    }

    /// Returns the current counters and state, for metrics.
    pub fn stats(&self) -> ControlStats {
        ControlStats {
            requests_waiting: self.requests.pending() as u64,
            proposals: self.proposals.count(),
            leader: self.raft.leader(),
            term: self.raft.term(),
            groups: self.coordinators.groups().stats(),
            transactions: self.coordinators.transactions().stats(),
            ..self.stats
        }
    }

    /// Returns the committed offsets of the groups that this node coordinates.
    pub fn group_offsets(&self) -> impl Iterator<Item = GroupOffset> {
        self.coordinators.groups().offsets()
    }

    /// Panics if the group coordinator's state contradicts itself.
    #[doc(hidden)]
    pub fn check_invariants(&self) {
        self.coordinators.groups().check_invariants();
    }

    /// Returns this node's id.
    pub fn node(&self) -> NodeId {
        self.config.register.node
    }

    /// Returns the rules by which this node places replicas.
    pub fn placement(&self) -> Placement {
        self.image.agreed_placement(self.config.placement)
    }

    /// Whether this node, as the controller, may grant the requested lease.
    pub fn counts_on(
        &self,
        times: LeaseDurations,
        raft_state: ControllerRaftState,
        asking: LeaseRequest,
    ) -> bool {
        let is_being_fenced = self.controller.is_being_fenced(asking.node);
        // For so long no voter elects another controller, whatever round trips it has measured.
        let has_quorum = raft_state.quorum_age <= 2 * times.word_age_max;
        let times = LeaseDurations { word_age_max: times.word_age_max + self.out.slack, ..times };
        self.raft.leads() && has_quorum && may_grant(&self.image, times, raft_state, asking, is_being_fenced)
    }

    fn on_timer(&mut self, timer: ControlTimer) {
        let (image, out) = (&self.image, &mut self.out);
        match timer {
            ControlTimer::Drained(no) => {
                if let Some(reply) = self.draining.take(no, out) {
                    self.answer_once_applied(no, reply);
                }
            }
            ControlTimer::Request(no) => match self.draining.take(no, out) {
                // What it asked for is committed, and follows by itself.
                Some(reply) => self.requests.answer(no, reply, out),
                None => {
                    self.stats.requests_timed_out += 1;
                    self.requests.on_timeout(no, out);
                }
            },
            ControlTimer::Retry => self.proposals.on_retry_timer(),
            ControlTimer::Linger => self.proposals.on_linger_timer(),
            ControlTimer::Leader => {
                self.raft.on_timeout();
                self.requests.refuse_waiting(&no_leader(), out);
            }
            ControlTimer::PreferredElection => self.controller.on_review_timer(&self.raft, image, out),
            ControlTimer::BalanceShards => {
                self.replicas.balance(out.now(), image);
                self.begin_handoff();
            }
            ControlTimer::HandoffRetry => self.begin_handoff(),
            ControlTimer::PersistRetry => self.replicas.retry_persist(out),
            ControlTimer::Leave => self.lifecycle.stop_shards(&self.registration, image, out),
            ControlTimer::Stop => self.lifecycle.wait_for_shards(&self.registration, image, out),
            ControlTimer::FenceSelf => self.lifecycle.end(&self.registration, image, out),
        }
    }

    fn on_shard(&mut self, shard: ShardId, message: ToControl<Request>) {
        assert!(shard.0 < self.config.shards, "the message is from a shard of this node");
        match message {
            ToControl::Recovered { partitions } => {
                self.lifecycle.on_recovered(shard, partitions);
                self.assign_when_all_recovered();
            }
            ToControl::Applied { revision } => {
                self.replicas.on_applied(shard, revision);
                self.advance();
            }
            ToControl::Request { conn, token, request } => {
                self.on_request(RequestSource::Session { shard, conn, token }, request);
            }
            ToControl::Stopped => {
                self.lifecycle.on_shard_stopped(shard, &self.registration, &self.image, &mut self.out);
            }
            ToControl::Answer { number, answer } => {
                self.coordinate(|coordinators, cx| coordinators.on_shard_answer(number, answer, cx));
            }
            ToControl::Verify(all) => {
                self.coordinate(|coordinators, cx| coordinators.on_verifications(shard, all, cx));
            }
            ToControl::AlterIsr { changes } => {
                changes.into_iter().for_each(|change| self.isr_proposals.propose_isr(change));
            }
            ToControl::HandOver(all) => all.into_iter().for_each(|handover| self.handovers.propose(handover)),
            ToControl::Handoff(report) => {
                if self.replicas.on_report(shard, report, &mut self.image, &mut self.out) {
                    self.begin_handoff();
                }
            }
            // The driver collects the counters; no decision depends on them.
            ToControl::Stats { .. } => {}
            // The driver opens the connection.
            ToControl::Dial { .. } => {}
        }
    }

    fn on_request(&mut self, requester: RequestSource, request: Request) {
        self.stats.requests += 1;
        match request {
            Request::Group(request) => {
                self.coordinate(|coordinators, cx| coordinators.on_group_request(requester, request, cx));
            }
            Request::Transaction(request) => {
                self.coordinate(|coordinators, cx| coordinators.on_txn_request(requester, request, cx));
            }
            Request::TxnOffsets(offsets) => {
                self.coordinate(|coordinators, cx| coordinators.on_txn_offsets(requester, offsets, cx));
            }
            request => match self.refusal(&request) {
                Some(refusal) => self.out.reply(requester, RequestPlan::refused(&request, &refusal)),
                None => {
                    self.requests.admit(requester, request, &mut self.out);
                    self.requests.assign_producer_ids(&mut self.ids, &mut self.out);
                }
            },
        }
    }

    /// Says why a request for the metadata log is not admitted, if it is not.
    fn refusal(&self, request: &Request) -> Option<Refusal> {
        if self.lifecycle.is_stopping() {
            return Some(Refusal::new(Why::TimedOut, "the node is stopping"));
        }
        let needs_leader = !matches!(request, Request::NewProducerId) || self.ids.is_empty();
        self.requests
            .refusal_if_full()
            .or_else(|| (self.raft.is_leaderless() && needs_leader).then(no_leader))
    }

    fn on_committed(&mut self, revision: Revision, proposal: Option<ProposalId>, entry: &Entry) {
        self.stats.commits += 1;
        let old = self.image.clone();
        let (delta, outcomes) = self.image.apply(revision, entry);
        if let Some(id) = proposal {
            self.on_own_entry(id, &old, outcomes);
        }
        self.check_own_registration();
        self.controller.on_committed(&self.raft, &old, &self.image, &delta, &mut self.out);
        self.replicas.note_clean_stops(&self.config.register, &old, &self.image);
        if self.lifecycle.publishes() {
            self.stats.count_elections(&old, &self.image, &delta);
            self.replicas.on_committed(&old, &mut self.image, &delta, &mut self.out);
        }
        self.assign_when_all_recovered();
        self.advance();
        for (no, reply) in self.draining.take_drained(&self.image, &mut self.out) {
            self.answer_once_applied(no, reply);
        }
        self.update_coordinators(!delta.removed.is_empty());
    }

    /// Replaces the metadata with a snapshot that covers entries this node never received.
    fn on_snapshot(&mut self, image: Image) {
        assert!(image.revision >= self.image.revision, "a snapshot never takes the node back");
        let old = std::mem::replace(&mut self.image, image);
        // In a drill, the snapshot may be from the backup, and name the cluster that was copied.
        if !old.cluster_id.is_empty() {
            self.image.cluster_id = old.cluster_id.clone();
        }
        // Snapshots do not include the partition-to-shard mapping.
        self.image.clear_local_shards();
        for (partition, shard) in old.local_shards() {
            self.image.put_local_shard(partition, shard);
        }
        self.proposals.on_snapshot();
        self.controller.on_snapshot();
        self.check_own_registration();
        if self.lifecycle.publishes() {
            self.replicas.on_snapshot(&old, &mut self.image, &mut self.out);
        }
        self.assign_when_all_recovered();
        self.advance();
        self.update_coordinators(true);
    }

    fn check_own_registration(&mut self) {
        if !self.lifecycle.is_terminated()
            && let Err(reason) = self.registration.on_image(&self.image)
        {
            self.lifecycle.fail(reason, &mut self.out);
        }
    }

    /// Sends the shards all of their partitions, once this node is registered and every shard has recovered.
    fn assign_when_all_recovered(&mut self) {
        let ready_to_assign = self.lifecycle.is_recovered()
            && self.registration.is_registered()
            // The shards would otherwise delete by a retention that this start is about to lengthen.
            && (self.image.declarations.of(self.node()).is_none() || self.declare().is_none());
        if !ready_to_assign {
            return;
        }
        let recovered = self.lifecycle.begin_assigning(self.image.revision);
        match self.replicas.reconcile(recovered, &mut self.image) {
            Ok(changes) => {
                self.send_lease();
                self.replicas.publish(changes, &self.image, &mut self.out);
            }
            Err(reason) => self.lifecycle.fail(reason, &mut self.out),
        }
    }

    /// Takes the steps that have waited for the metadata to change, or for the shards to apply it.
    fn advance(&mut self) {
        let applied = self.replicas.advance(&mut self.out);
        if self.lifecycle.advance_start(applied, &self.registration, &self.image, &mut self.out) {
            self.replicas.enforce_reservations(self.out.now(), &self.image);
            self.begin_handoff();
        }
        self.lifecycle.advance_leadership_transfer(applied, &self.registration, &self.image, &mut self.out);
        if !self.lifecycle.awaits_shards() {
            self.requests.release_replies(self.replicas.progress(), &mut self.out);
        }
    }

    fn on_leadership(&mut self, term: u64, leader: Option<NodeId>) {
        self.raft.on_changed(term, leader, &mut self.out);
        self.controller.on_leader_changed(&self.raft, &self.image, &mut self.out);
        self.declaration.iter_mut().for_each(OwnDeclaration::on_leader_changed);
        if leader.is_some() {
            self.proposals.on_new_leader(&mut self.out);
        }
    }

    fn on_stop(&mut self, deadline: Duration) {
        if self.lifecycle.is_stopping() {
            return;
        }
        self.replicas.stop_handoffs(&mut self.out);
        self.lifecycle.stop(deadline, &self.registration, &self.image, &mut self.out);
        // The log may already say that this node is stopping.
        let applied = self.replicas.progress().applied_by_all();
        self.lifecycle.advance_leadership_transfer(applied, &self.registration, &self.image, &mut self.out);
    }

    fn renew_lease(&mut self, raft_state: Option<ControllerRaftState>) {
        let Some(own) = self.registration.committed(&self.image).filter(|info| !info.fenced) else { return };
        let asking = LeaseRequest { node: self.node(), epoch: own.epoch };
        let granted = raft_state.filter(|raft_state| self.counts_on(self.config.lease, *raft_state, asking));
        if self.lease.renew(asking, self.raft.leader(), granted, &mut self.out) {
            self.send_lease();
        }
    }

    fn send_lease(&mut self) {
        if self.lifecycle.shards_may_lead() {
            self.lease.send_to_shards(&mut self.out);
        }
    }

    fn begin_handoff(&mut self) {
        if self.lifecycle.is_serving() {
            self.replicas.begin_handoff(&self.image, &mut self.out);
        }
    }

    fn declare(&self) -> Option<Command> {
        self.declaration.as_ref()?.command(&self.image, self.raft.leads())
    }

    /// Answers a request once the shards have applied the metadata as it is now.
    fn answer_once_applied(&mut self, no: RequestNo, reply: Reply) {
        let serving = self.lifecycle.is_serving().then(|| self.replicas.progress());
        self.requests.answer_once_applied(no, reply, self.image.revision, serving, &mut self.out);
    }

    fn update_coordinators(&mut self, has_deleted: bool) {
        let takes_part = self.lifecycle.coordinates();
        self.coordinate(|coordinators, cx| coordinators.on_image(takes_part, has_deleted, cx));
    }

    fn coordinate(&mut self, step: impl FnOnce(&mut Coordinators, &mut CoordinatorContext<'_>)) {
        let mut context = CoordinatorContext {
            image: &self.image,
            lease: self.lease.until(),
            is_stopping: self.lifecycle.is_stopping(),
            ids: &mut self.ids,
            entropy: &mut self.entropy,
            out: &mut self.out,
        };
        step(&mut self.coordinators, &mut context);
    }
}

impl ControlStats {
    fn count_elections(&mut self, old: &Image, image: &Image, delta: &Delta) {
        for &partition in &delta.changed {
            let (before, now) = (old.partition(partition), image.partition(partition));
            if let (Some(before), Some(now)) = (before, now)
                && now.leader.is_some()
                && now.leader_epoch > before.leader_epoch
            {
                self.elections += 1;
                self.elections_unclean += u64::from(now.recovering);
            }
        }
    }
}

#[cfg(test)]
mod tests;
