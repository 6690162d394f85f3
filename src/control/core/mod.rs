//! The control core's state machine. It turns requests into proposals for the metadata log, and applies committed
//! entries to the metadata. It also tells each shard about changes to the shard's partitions.
//!
//! This module runs on the control core and is pure. At most one proposal is in flight; requests that arrive meanwhile
//! are batched into the next entry. Any node can make proposals, not only the Raft leader. A node builds its proposals
//! from its local copy of the metadata, called the image. Conflicts between proposals are resolved when entries are
//! applied.
//!
//! Before a partition is assigned to a shard, the node durably stores which shard owns the partition.
//!
//! A client sees a reply only after all shards of this node have applied the request's change. To ensure this, the
//! control core waits for every shard except the client's own. The client's shard needs no wait, because it receives
//! the change before the reply and handles messages in order.

mod arrivals;
mod declaration;
mod groups;
mod handoffs;
mod isr;
mod lease;
mod linger;
mod propose;
mod publish;
mod readiness;
mod repair;
mod restored;
mod stop;
mod succession;
mod transactions;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use highwater_shards::ids::{ConnId, NodeId, PartitionId, ProducerEpoch, Revision, ShardId};
use highwater_shards::mail::{FromControl, ToControl, Token};
use highwater_shards::time::{Instant, LogLimit, TimerTable};
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::SeedableRng;

use self::arrivals::ArrivalNotes;
use self::declaration::OwnDeclaration;
use self::handoffs::HandoffQueue;
use self::isr::IsrProposals;
use self::linger::ProposalLinger;
use self::propose::{ProposalBackoff, ProposedEntry};
use self::publish::Publications;
use self::repair::LogComparisons;
use self::succession::DrainingReply;
use self::transactions::{TxnContinuation, TxnRelay};
use super::io::{ControlFatal, Input, LocalId, Output, ProposalId};
use super::lease::LeaseDurations;
use super::limits::{
    LEADER_WAIT, PERSIST_RETRY_DELAY, PREFERRED_ELECTION_INTERVAL, REQUEST_TIMEOUT_MAX, REQUESTS_MAX,
};
use super::liveness::Liveness;
use super::plan::{RequestParams, RequestPlan};
use super::preferred_leaders::PreferredLeaderScan;
use super::producer_ids::ProducerIds;
use super::refill::ReplicaRefill;
use super::reservations::Reservations;
use super::shard_load::ShardLoad;
use highwater_groups::transactions::{TxnCoordinator, TxnStats};
use highwater_groups::{AskId, Coordinator, GroupStats};
use highwater_metadata::command::{Entry, RegisterNode};
use highwater_metadata::delta::Delta;
use highwater_metadata::image::{Image, NodeInfo};
use highwater_metadata::listeners::Advertised;
use highwater_metadata::placement::Placement;
use highwater_metadata::request::{Refusal, Reply, Request, Why};
use highwater_metadata::topic_config::TopicDefaults;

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
    /// The named listeners that this node advertises.
    listeners: Vec<Advertised>,
    listeners_logged: LogLimit,
    declaration: Option<OwnDeclaration>,
    phase: ControlPhase,
    /// All committed metadata, plus this node's partition-to-shard mapping. The mapping may not be durable yet.
    image: Image,
    /// Whether this node has registered with the cluster since it started. Once this is true, a node missing from the
    /// metadata knows that it was removed.
    is_registered: bool,
    /// Leader of the metadata log; nothing is proposed while there is none.
    leader: Option<NodeId>,
    term: u64,
    /// Whether the metadata log has been without a leader for
    /// [`LEADER_WAIT`] or longer. If so, requests are refused without delay.
    is_leaderless: bool,
    /// State of the controller's task that moves partition leadership back to preferred replicas.
    leader_scan: PreferredLeaderScan,
    /// State of the controller's task that reassigns the replicas of removed nodes.
    refill: ReplicaRefill,
    /// Whether the metadata may call for the feature level of majorities. The controller clears this if it does not.
    may_need_majority_commit: bool,
    /// The nodes with which this one has just founded the cluster, until the metadata says that the cluster is new.
    founders: Option<Vec<NodeId>>,
    isr_proposals: IsrProposals,
    comparisons: LogComparisons,
    /// When this node's partition leadership lease expires; `None` until the first lease is granted.
    lease: Option<Instant>,
    /// Time of the last input.
    now: Instant,
    /// The last wall clock reading: `(monotonic time of the reading, ms since the Unix epoch)`.
    wall: (Instant, i64),
    groups: Coordinator,
    /// Where to send the reply for each request pending at the group coordinator.
    group_requesters: BTreeMap<AskId, RequestSource>,
    ask_last: u64,
    transactions: TxnCoordinator,
    relay: TxnRelay,
    liveness: Liveness,
    /// Nodes whose fencing is proposed and not committed yet.
    fencing: BTreeSet<NodeId>,
    load: ShardLoad,
    reservations: Reservations,
    handoffs: HandoffQueue,
    arrivals: ArrivalNotes,
    shards: Vec<ShardProgress>,
    /// Shutdown timeout of the shards; `None` until a stop is requested.
    stop: Option<Duration>,
    /// Time that the shards will have left to stop when [`ControlTimer::Stop`] next fires.
    stop_wait: Duration,
    requests: BTreeMap<RequestNo, PendingControlRequest>,
    request_next: RequestNo,
    /// The local metadata (`image`) is fresh enough to answer requests numbered below this value. Every change
    /// committed before those requests arrived has been applied.
    barrier: RequestNo,
    /// Requests waiting to be proposed in the next metadata log entry.
    queue: VecDeque<RequestNo>,
    /// Requests that wait for a producer id.
    producer_id_requests: VecDeque<RequestNo>,
    ids: ProducerIds,
    proposal: Option<ProposedEntry>,
    proposal_next: ProposalId,
    retry: ProposalBackoff,
    linger: ProposalLinger,
    /// Replies that are held back until the shards have applied a metadata change. The key is the metadata revision
    /// that contains the change.
    replies: BTreeMap<Revision, Vec<(RequestNo, Reply)>>,
    draining_replies: BTreeMap<RequestNo, DrainingReply>,
    publications: Publications,
    timers: TimerTable<ControlTimer>,
    entropy: Xoshiro256PlusPlus,
    outputs: VecDeque<Output>,
    stats: ControlStats,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ControlPhase {
    /// The node waits until it is registered and every shard has recovered.
    Starting,
    /// Startup: the node waits until every shard has applied its first partition assignments. `revision` is the
    /// metadata version that the assignments come from.
    Assigning {
        revision: Revision,
    },
    /// The node waits for the metadata change that unfences it, and then for every shard to apply that change.
    Joining {
        unfenced: Option<Revision>,
    },
    Serving,
    /// Shutdown: the node hands partition leadership over to other nodes. It waits until the change is committed, and
    /// then until every shard has applied it.
    TransferringLeadership {
        left: Option<Revision>,
    },
    /// The node stays up a moment longer, so that clients can ask it for the new leaders.
    Lingering,
    /// Shutdown: the node waits until every shard has stopped.
    ///
    /// `assigned` is false if the shutdown began before the shards got their first partition assignments. The shards
    /// then get none, because the local metadata may be left over from the node's previous run.
    StoppingShards {
        assigned: bool,
    },
    /// Last step of shutdown: the node fences itself, so that other nodes need not detect its absence. It waits for
    /// that metadata change to commit.
    FencingSelf,
    /// The control core has stopped or failed, and ignores further inputs.
    Terminated,
}

#[derive(Debug, Default)]
struct ShardProgress {
    /// Partitions that the shard found in its journal at startup. `None` until the shard finishes recovery. Reset to
    /// `None` when the node first assigns partitions to shards.
    recovered: Option<Vec<PartitionId>>,
    applied: Revision,
    stopped: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
struct RequestNo(u64);

#[derive(Debug)]
struct PendingControlRequest {
    requester: RequestSource,
    request: Request,
    /// The commands planned for the request; `None` until planning has begun.
    plan: Option<RequestPlan>,
}

#[derive(Clone, Copy, Debug)]
enum RequestSource {
    Session { shard: ShardId, conn: ConnId, token: Token },
    Local(LocalId),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
enum ControlTimer {
    Request(RequestNo),
    /// This timer ends a reply's wait for leaders to drain.
    Drained(RequestNo),
    /// This timer ends the delay after a failed proposal.
    Retry,
    /// This timer limits how long queued requests wait for others to join their batch. When it fires, they are
    /// proposed.
    Linger,
    /// This timer fires when the metadata log has been without a leader for [`LEADER_WAIT`].
    Leader,
    /// This timer starts the periodic preferred leader election.
    PreferredElection,
    /// This timer has the balancer look at the shards' load.
    BalanceShards,
    /// This timer retries the moves between shards that have had to wait.
    HandoffRetry,
    PersistRetry,
    Leave,
    Stop,
    FenceSelf,
}

impl Control {
    /// Creates the control core from the recovered metadata, including this node's partition-to-shard mapping.
    pub fn new(config: ControlConfig, image: Image) -> Self {
        assert!(config.shards > 0, "a node has at least one shard");
        Self {
            listeners: Vec::new(),
            listeners_logged: LogLimit::default(),
            declaration: None,
            phase: ControlPhase::Starting,
            is_registered: false,
            leader: None,
            term: 0,
            metadata_bytes_max: usize::MAX,
            is_leaderless: false,
            leader_scan: PreferredLeaderScan::default(),
            refill: ReplicaRefill::default(),
            may_need_majority_commit: true,
            founders: None,
            isr_proposals: IsrProposals::default(),
            comparisons: LogComparisons::default(),
            lease: None,
            now: Instant::ZERO,
            wall: (Instant::ZERO, 0),
            groups: Coordinator::new(config.register.node, config.lease.lease, config.first_rebalance_delay),
            group_requesters: BTreeMap::new(),
            ask_last: 0,
            transactions: TxnCoordinator::default(),
            relay: TxnRelay::default(),
            liveness: Liveness::default(),
            fencing: BTreeSet::new(),
            load: ShardLoad::of(&image, config.shards),
            reservations: Reservations::default(),
            handoffs: HandoffQueue::new(config.shards),
            arrivals: ArrivalNotes::default(),
            shards: (0..config.shards).map(|_| ShardProgress::default()).collect(),
            stop: None,
            stop_wait: Duration::ZERO,
            requests: BTreeMap::new(),
            request_next: RequestNo(0),
            barrier: RequestNo(0),
            queue: VecDeque::new(),
            producer_id_requests: VecDeque::new(),
            ids: ProducerIds::default(),
            proposal: None,
            proposal_next: ProposalId(0),
            retry: ProposalBackoff::default(),
            linger: ProposalLinger::default(),
            replies: BTreeMap::new(),
            draining_replies: BTreeMap::new(),
            publications: Publications::default(),
            timers: TimerTable::default(),
            entropy: Xoshiro256PlusPlus::from_seed(config.seed),
            outputs: VecDeque::new(),
            stats: ControlStats::default(),
            image,
            config,
        }
    }

    /// Sets the node's named listeners. They are advertised once every node in the cluster supports named listeners.
    #[must_use]
    pub fn with_listeners(self, listeners: Vec<Advertised>) -> Self {
        Self { listeners, ..self }
    }

    /// Sets the shortest session timeout that a member of a classic consumer group may ask for.
    #[must_use]
    pub fn with_session_min(mut self, timeout: Duration) -> Self {
        self.groups.session_min = timeout;
        self
    }

    /// Sets the longest session timeout that a member of a classic consumer group may ask for.
    #[must_use]
    pub fn with_session_max(mut self, timeout: Duration) -> Self {
        self.groups.session_max = timeout;
        self
    }

    /// Sets how long the offsets of a group are kept after it has become empty.
    #[must_use]
    pub fn with_offsets_retention(mut self, retention: Duration) -> Self {
        self.groups.offsets_retention = retention;
        self
    }

    /// Sets how long an idle transactional id is kept.
    #[must_use]
    pub fn with_transactional_id_expiry(mut self, idle: Duration) -> Self {
        self.transactions.expiry = Some(idle);
        self
    }

    /// Sets the session timeout of group members that use the consumer protocol (KIP-848).
    #[must_use]
    pub fn with_consumer_session(mut self, timeout: Duration) -> Self {
        self.groups.consumer_session = timeout;
        self
    }

    /// Limits what clients can make the control core keep.
    #[doc(hidden)]
    #[must_use]
    pub fn with_memory(mut self, memory: crate::ControlMemory) -> Self {
        self.metadata_bytes_max = memory.metadata;
        self.groups.limit_groups(memory.groups);
        self.groups.limit_members(memory.members);
        self.transactions.limit_ids(memory.transactional_ids);
        self
    }

    /// Handles one input. Inputs are ignored once the control core has stopped or failed.
    pub fn handle(&mut self, now: Instant, input: Input) {
        if self.phase == ControlPhase::Terminated {
            return;
        }
        self.now = now;
        match input {
            Input::Timeout => self.on_timeout(now),
            Input::FromShard { shard, message } => self.on_shard(now, shard, message),
            Input::Committed { revision, proposal, entry } => self.on_committed(revision, proposal, &entry),
            Input::ProposalFailed { proposal, reason } => self.on_proposal_failed(now, proposal, reason),
            Input::Image(image) => self.on_image(*image),
            Input::Leadership { term, leader } => self.on_leadership(now, term, leader),
            Input::RenewLease { standing } => self.renew_lease(standing),
            Input::LeaseAsked { id, asking, standing } => self.on_lease_request(id, asking, standing),
            Input::Leased { asked } => self.on_lease_granted(asked),
            Input::Lease { until } => self.extend_lease(until),
            Input::ClusterId(id) => self.image.cluster_id = id,
            Input::Hint(hint) => self.liveness.on_hint(hint),
            Input::Heard(heard) if self.leads() => {
                self.liveness.on_heard(now, &heard, &self.image, self.node());
                self.refill.update_nodes(heard.silent.iter().map(|(node, _)| *node), &self.image);
                if let Some(own) = &mut self.declaration {
                    own.members = heard
                        .silent
                        .iter()
                        .map(|(node, _)| *node)
                        .chain([self.config.register.node])
                        .collect();
                }
            }
            Input::Heard(_) => {}
            Input::Kept { id } => self.on_placements_persisted(id),
            Input::KeepFailed { id, reason } => {
                self.on_persist_failed(id, &reason);
                self.timers.set(ControlTimer::PersistRetry, now + PERSIST_RETRY_DELAY);
            }
            Input::Local { id, request } => self.on_request(now, RequestSource::Local(id), request),
            Input::TxnCalled { id, result } => self.on_txn_result(id.0, result),
            Input::Move { id, partition, to } => {
                self.on_move(id, partition, to);
                self.begin_handoff();
            }
            Input::Stop { deadline } => self.on_stop(deadline),
        }
        self.drive_group_coordinator();
        while self.drive_txn_coordinator() {
            self.drive_group_coordinator();
        }
        self.propose_next();
    }

    /// Notes that the host of `node` has refused a connection to its port. The next [`Input::Heard`] acts on that.
    #[doc(hidden)]
    pub fn on_refused(&mut self, now: Instant, node: NodeId) {
        if self.liveness.on_refused(now, node, &self.image) {
            tracing::warn!("node {node} refuses connections, so its process seems to have ended");
        }
    }

    /// Notes that these nodes have just founded the cluster, so that its balancer is on by default.
    #[doc(hidden)]
    pub fn on_founded(&mut self, founders: Vec<NodeId>) {
        self.founders = Some(founders);
    }

    /// Returns the next output. Drain to `None` after every input.
    pub fn poll_output(&mut self) -> Option<Output> {
        loop {
            let output = self.outputs.pop_front()?;
            if let Some(output) = self.route_to_current_shard(output) {
                return Some(output);
            }
        }
    }

    /// Returns the time at which the driver must next call [`Self::handle`] with [`Input::Timeout`].
    pub fn poll_timeout(&self) -> Option<Instant> {
        [self.timers.next(), self.groups.poll_timeout(), self.transactions.poll_timeout()]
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
        self.phase == ControlPhase::Serving
    }

    /// Returns the current counters and state, for metrics.
    pub fn stats(&self) -> ControlStats {
        let (leader, term) = (self.leader, self.term);
        let (groups, transactions) = (self.groups.stats(), self.transactions.stats());
        ControlStats {
            requests_waiting: self.requests.len() as u64,
            leader,
            term,
            groups,
            transactions,
            ..self.stats
        }
    }

    /// Returns this node's id.
    pub fn node(&self) -> NodeId {
        self.config.register.node
    }

    /// Returns the committed registration for this node's id. The registration may belong to another incarnation.
    fn own_registration(&self) -> Option<&NodeInfo> {
        self.image.nodes.get(&self.node()).map(AsRef::as_ref)
    }

    fn leads(&self) -> bool {
        self.leader == Some(self.node())
    }

    fn fatal(&mut self, reason: ControlFatal) {
        self.outputs.push_back(Output::Fatal(reason));
        self.phase = ControlPhase::Terminated;
    }

    fn on_shard(&mut self, now: Instant, shard: ShardId, message: ToControl<Request>) {
        let state = &mut self.shards[usize::from(shard.0)];
        match message {
            ToControl::Recovered { partitions } => {
                state.recovered = Some(partitions);
                self.assign_when_all_recovered();
            }
            ToControl::Applied { revision } => {
                state.applied = state.applied.max(revision);
                self.on_applied();
            }
            ToControl::Request { conn, token, request } => {
                self.on_request(now, RequestSource::Session { shard, conn, token }, request);
            }
            ToControl::Stopped => {
                state.stopped = true;
                if matches!(self.phase, ControlPhase::StoppingShards { .. })
                    && self.shards.iter().all(|s| s.stopped)
                {
                    self.on_all_stopped();
                }
            }
            ToControl::Answer { number, answer } => self.on_shard_answer(number, answer),
            ToControl::Verify(verifications) => self.on_verifications(shard, verifications),
            ToControl::AlterIsr { changes } => self.on_isr_proposals(changes),
            ToControl::HandOver(all) => {
                self.comparisons.handovers.extend(all.into_iter().map(|h| (h.partition, h)))
            }
            ToControl::Handoff(report) => self.on_report(shard, report),
            // The driver collects the counters; no decision depends on them.
            ToControl::Stats { .. } => {}
            // The driver opens the connection.
            ToControl::Dial { .. } => {}
        }
    }

    fn on_request(&mut self, now: Instant, requester: RequestSource, request: Request) {
        self.stats.requests += 1;
        let request = match request {
            Request::Group(request) => return self.on_group_request(requester, request),
            Request::Transaction(request) => {
                return self.call(self.node(), request, TxnContinuation::Reply(requester));
            }
            Request::TxnOffsets(offsets) => return self.on_txn_offsets(requester, offsets),
            request => request,
        };
        let is_for_id = matches!(request, Request::NewProducerId);
        let refusal = if self.stop.is_some() {
            Some(Refusal::new(Why::TimedOut, "the node is stopping"))
        } else if self.requests.len() >= REQUESTS_MAX {
            let words = format!("{REQUESTS_MAX} requests already wait for the control core: try again");
            Some(Refusal::new(Why::TimedOut, words))
        } else if self.is_leaderless && (!is_for_id || self.ids.is_empty()) {
            Some(no_leader())
        } else {
            None
        };
        if let Some(refusal) = refusal {
            let reply = RequestPlan::refused(&request, &refusal);
            self.send_reply(requester, reply);
            return;
        }
        let no = self.request_next;
        self.request_next.0 += 1;
        (if is_for_id { &mut self.producer_id_requests } else { &mut self.queue }).push_back(no);
        let timeout = RequestParams::of(&request).timeout.min(REQUEST_TIMEOUT_MAX);
        self.timers.set(ControlTimer::Request(no), now + timeout);
        self.requests.insert(no, PendingControlRequest { requester, request, plan: None });
        self.assign_producer_ids();
    }

    fn assign_producer_ids(&mut self) {
        while !self.producer_id_requests.is_empty()
            && let Some(id) = self.ids.take()
        {
            let no = self.producer_id_requests.pop_front().expect("it is not empty");
            self.answer(no, Reply::NewProducerId(Ok((id, ProducerEpoch(0)))));
        }
    }

    fn on_committed(&mut self, revision: Revision, proposal: Option<ProposalId>, entry: &Entry) {
        self.stats.commits += 1;
        let old = self.image.clone();
        let (delta, outcomes) = self.image.apply(revision, entry);
        if proposal.is_some() {
            let proposed = self.proposal.take().expect("only what was proposed comes back");
            assert_eq!(Some(proposed.id), proposal, "one proposal is under way at a time");
            self.on_own_entry(&old, proposed, outcomes);
        }
        self.check_own_registration();
        self.check_majority_commit_needed(&old, &delta);
        self.note_clean_stops(&old);
        self.schedule_preferred_election();
        self.handle_metadata_update(|core| {
            core.count_elections(&old, &delta);
            core.publish(&old, &delta);
        });
        self.answer_drained();
        self.follow_agreed_defaults();
        self.update_coordinator_metadata(!delta.removed.is_empty());
    }

    fn count_elections(&mut self, old: &Image, delta: &Delta) {
        for &partition in &delta.changed {
            let (before, now) = (old.partition(partition), self.image.partition(partition));
            if let (Some(before), Some(now)) = (before, now)
                && now.leader.is_some()
                && now.leader_epoch > before.leader_epoch
            {
                self.stats.elections += 1;
                self.stats.elections_unclean += u64::from(now.recovering);
            }
        }
    }

    /// Replaces the metadata with a snapshot that covers entries this node never received.
    fn on_image(&mut self, image: Image) {
        assert!(image.revision >= self.image.revision, "a snapshot never takes the node back");
        let old = std::mem::replace(&mut self.image, image);
        if self.image.cluster_id.is_empty() {
            self.image.cluster_id = old.cluster_id.clone();
        }
        if let Some(proposed) = &mut self.proposal {
            proposed.in_doubt = true;
        }
        self.may_need_majority_commit = true;
        self.copy_placements_from(&old);
        self.check_own_registration();
        self.handle_metadata_update(|core| core.publish_all(&old));
        self.follow_agreed_defaults();
        self.update_coordinator_metadata(true);
    }

    /// Handles a metadata update. Calls `publish` to send the changes to the shards, unless the shards have stopped or
    /// still await their first assignments.
    fn handle_metadata_update(&mut self, publish: impl FnOnce(&mut Self)) {
        match self.phase {
            ControlPhase::Starting => self.assign_when_all_recovered(),
            ControlPhase::Assigning { .. }
            | ControlPhase::Joining { .. }
            | ControlPhase::Serving
            | ControlPhase::TransferringLeadership { .. }
            | ControlPhase::Lingering
            | ControlPhase::StoppingShards { assigned: true } => publish(self),
            ControlPhase::StoppingShards { assigned: false }
            | ControlPhase::FencingSelf
            | ControlPhase::Terminated => {}
        }
        self.on_applied();
    }

    /// Stops the control core with an error if this node was removed from the cluster, or if a newer process has
    /// registered with the same node id.
    fn check_own_registration(&mut self) {
        if self.phase == ControlPhase::Terminated {
            return;
        }
        let own = self.config.register.incarnation;
        match self.own_registration().map(|info| info.incarnation) {
            Some(incarnation) if incarnation == own => self.is_registered = true,
            Some(incarnation) if self.is_registered && incarnation > own => {
                self.fatal(ControlFatal::Superseded { incarnation });
            }
            None if self.is_registered => self.fatal(ControlFatal::Removed),
            _ => {}
        }
    }

    fn on_leadership(&mut self, now: Instant, term: u64, leader: Option<NodeId>) {
        (self.term, self.leader) = (term, leader);
        self.liveness.stop_deciding();
        self.declaration.iter_mut().for_each(|own| own.members.clear());
        if !self.leads() {
            self.leader_scan.stop();
            self.refill.stop();
        }
        self.schedule_preferred_election();
        if leader.is_none() {
            self.timers.set(ControlTimer::Leader, now + LEADER_WAIT);
            return;
        }
        self.is_leaderless = false;
        self.liveness.first_led.get_or_insert(now);
        self.timers.cancel(ControlTimer::Leader);
        // A new leader may accept what the last one could not, so the node's own proposals are retried without delay.
        self.timers.cancel(ControlTimer::Retry);
        self.retry = ProposalBackoff::default();
    }

    /// Schedules preferred leader election if this node is the controller of a multi-node cluster; otherwise cancels
    /// it.
    fn schedule_preferred_election(&mut self) {
        if self.leads() && self.image.nodes.len() > 1 {
            self.timers
                .set_at_latest(ControlTimer::PreferredElection, self.now + PREFERRED_ELECTION_INTERVAL);
        } else {
            self.timers.cancel(ControlTimer::PreferredElection);
        }
    }

    /// Returns the rules by which this node places replicas.
    pub fn placement(&self) -> Placement {
        self.image.agreed_placement(self.config.placement)
    }

    fn on_preferred_election_timer(&mut self) {
        self.leader_scan.restart();
        self.refill.restart();
        self.schedule_preferred_election();
    }

    fn on_leaderless(&mut self) {
        self.is_leaderless = true;
        tracing::warn!("the metadata log has no leader: refusing metadata changes until one is elected");
        let waiting: Vec<RequestNo> =
            self.queue.drain(..).chain(self.producer_id_requests.drain(..)).collect();
        for no in waiting {
            self.give_up(no, &no_leader());
        }
    }

    /// Answers the request now. Each of its items (such as a topic) that has no result yet fails with `refusal`.
    fn give_up(&mut self, no: RequestNo, refusal: &Refusal) {
        let Some(asked) = self.requests.get_mut(&no) else { return };
        let reply = match asked.plan.take() {
            Some(mut plan) => {
                plan.give_up(refusal);
                plan.reply()
            }
            None => RequestPlan::refused(&asked.request, refusal),
        };
        self.answer(no, reply);
    }

    fn refuse_producer_id_requests(&mut self, refusal: &Refusal) {
        while let Some(no) = self.producer_id_requests.pop_front() {
            self.answer(no, Reply::NewProducerId(Err(refusal.clone())));
        }
    }

    fn answer_once_applied(&mut self, revision: Revision, no: RequestNo, reply: Reply) {
        if !self.requests.contains_key(&no) {
            return;
        }
        if self.phase == ControlPhase::Serving && self.is_applied_by_shards(revision, no) {
            self.answer(no, reply);
        } else {
            self.replies.entry(revision).or_default().push((no, reply));
        }
    }

    /// Answers the request, unless it has timed out.
    fn answer(&mut self, no: RequestNo, reply: Reply) {
        if let Some(asked) = self.requests.remove(&no) {
            self.timers.cancel(ControlTimer::Request(no));
            self.send_reply(asked.requester, reply);
        }
    }

    fn send_reply(&mut self, requester: RequestSource, reply: Reply) {
        self.outputs.push_back(match requester {
            RequestSource::Local(id) => Output::LocalReply { id, reply },
            RequestSource::Session { shard, conn, token } => {
                Output::ToShard { shard, message: FromControl::Reply { conn, token, reply } }
            }
        });
    }

    fn applied_by_all_shards(&self) -> Revision {
        self.shards.iter().map(|s| s.applied).min().expect("a node has at least one shard")
    }

    fn on_applied(&mut self) {
        let applied = self.applied_by_all_shards();
        self.publications.on_applied(applied);
        self.send_publications();
        if let ControlPhase::Assigning { revision } = self.phase
            && applied >= revision
        {
            self.phase = ControlPhase::Joining { unfenced: None };
        }
        if let ControlPhase::Joining { unfenced: None } = self.phase
            && self.is_registered
            && self.own_registration().is_some_and(|info| !info.fenced)
        {
            self.phase = ControlPhase::Joining { unfenced: Some(self.image.revision) };
        }
        if let ControlPhase::Joining { unfenced: Some(revision) } = self.phase
            && applied >= revision
        {
            self.phase = ControlPhase::Serving;
            self.outputs.push_back(Output::Ready);
            self.enforce_reservations();
            self.begin_handoff();
        }
        self.advance_leadership_transfer();
        if matches!(self.phase, ControlPhase::Starting | ControlPhase::Assigning { .. }) {
            return;
        }
        let sent: Vec<Revision> =
            self.replies.range(..=self.publications.sent_last()).map(|(sent, _)| *sent).collect();
        for revision in sent {
            let waiting = self.replies.remove(&revision).expect("it was just seen");
            let (ready, waiting): (Vec<_>, Vec<_>) =
                waiting.into_iter().partition(|(no, _)| self.is_applied_by_shards(revision, *no));
            for (no, reply) in ready {
                self.answer(no, reply);
            }
            if !waiting.is_empty() {
                self.replies.insert(revision, waiting);
            }
        }
    }

    /// Whether all shards have applied metadata `revision`, so that the reply to request `no` may be sent.
    ///
    /// The shard that forwarded the request is exempt. That shard receives the metadata before the reply, and handles
    /// them in order.
    fn is_applied_by_shards(&self, revision: Revision, no: RequestNo) -> bool {
        let own = match self.requests.get(&no).map(|asked| asked.requester) {
            Some(RequestSource::Session { shard, .. }) => Some(shard),
            Some(RequestSource::Local(_)) => None,
            // Nobody waits for the answer any more.
            None => return true,
        };
        self.publications.sent_last() >= revision
            && self
                .shard_ids()
                .all(|id| Some(id) == own || self.shards[usize::from(id.0)].applied >= revision)
    }

    fn on_timeout(&mut self, now: Instant) {
        while let Some(timer) = self.timers.pop_due(now) {
            match timer {
                ControlTimer::Drained(no) => self.end_drain_wait(no),
                ControlTimer::Request(no) => {
                    // What it asked for is committed, and follows by itself.
                    if let Some(reply) = self.take_draining_reply(no) {
                        self.answer(no, reply);
                        continue;
                    }
                    self.stats.requests_timed_out += 1;
                    self.queue.retain(|waiting| *waiting != no);
                    self.producer_id_requests.retain(|waiting| *waiting != no);
                    let words = "the change did not complete in time; it may still take effect";
                    self.give_up(no, &Refusal::new(Why::TimedOut, words));
                }
                ControlTimer::Retry => self.retry.end_backoff(),
                ControlTimer::Linger => self.linger.on_timeout(),
                ControlTimer::Leader => self.on_leaderless(),
                ControlTimer::PreferredElection => self.on_preferred_election_timer(),
                ControlTimer::BalanceShards => {
                    self.balance_shards();
                    self.begin_handoff();
                }
                ControlTimer::HandoffRetry => self.begin_handoff(),
                ControlTimer::PersistRetry => self.retry_persist(),
                ControlTimer::Leave => self.stop_shards(),
                ControlTimer::Stop => self.wait_for_shards(),
                ControlTimer::FenceSelf => self.end(),
            }
        }
    }

    fn shard_ids(&self) -> impl Iterator<Item = ShardId> + use<> {
        (0..self.config.shards).map(ShardId)
    }
}

fn no_leader() -> Refusal {
    Refusal::new(Why::NoController, "the metadata log has no leader at the moment: try again")
}

#[cfg(test)]
mod tests;
