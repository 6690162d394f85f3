//! Runs the node's peer connections and metadata log, and joins the node to its cluster. On the metadata leader, it
//! also manages the Raft membership. A standalone node uses the same code without peers.
//!
//! This code runs on the control core, inside the `LocalSet` of its runtime. It never waits for a peer:
//! requests to other nodes run in tasks of their own, and their results come back as [`TaskResult`].

mod addresses;
pub mod balancer;
mod calls;
mod changes;
mod discovery;
mod distances;
mod formation;
mod founder;
mod gossip;
mod kafka;
mod lease;
mod members;
mod mistake;
mod orders;
mod quorum;
mod report;
mod roll_call;
mod streams;
mod task_slots;
mod transactions;
mod transport;

use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use highwater_base::task::spawn_local;
use highwater_shards::ids::{NodeId, ShardId};
use highwater_shards::reactor::handover::ToDriver;
use highwater_shards::sort;
use highwater_shards::time::{Instant, LogLimit};
use litemap::LiteMap;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Interval;

use self::addresses::MemberCall;
use self::balancer::{BalancerDriver, BalancerSetup};
pub use self::distances::DistanceReport;
use self::distances::Distances;
use self::founder::FounderMark;
use self::gossip::{GossipDriver, GossipSetup};
pub use self::gossip::{GossipView, KeyChange, KeySecret, MemberInfo};
use self::lease::PendingLeaseCalls;
use self::members::MembershipDriver;
use self::mistake::MistakeState;
pub use self::orders::Order;
pub use self::report::IdentityReport;
use self::task_slots::TaskSlots;
pub use self::transport::PeersSetup;
use super::NodeError;
use super::core_mask::CoreMask;
use super::drill::Drill;
use crate::control::addresses::{AddressBook, Sighting};
use crate::control::forming::wire::JoinAnswer;
use crate::control::forming::{
    self, CallId, ClusterId, Forming, FormingConfig, Founders, IdentityQueryResult, Member, OtherClusters,
    RollCall,
};
use crate::control::liveness::{GossipStateChange, Hint};
use crate::control::membership::change::MembershipChangeResult;
use crate::control::{self, ProposalId, membership};
use crate::fronts::Fronts;
use crate::metadata::command::Entry;
use crate::metadata::image::{Endpoint, Image, Incarnation};
use crate::metadata::request::{Reply, Request};
use crate::net::Incoming;
use crate::net::auth::{PeerIdentity, VERSION};
use crate::net::peers::{Applicant, ForeignMember, KafkaStream, Peers, Registration, Stream};
use crate::net::stats::NetStats;
use crate::raft::{self, Raft, RaftConfig, RaftError, RaftStats, Status};

/// Interval between two runs of the periodic cluster tasks. These tasks check whether the Raft membership should
/// change, renew this node's partition leadership lease, and call absent nodes.
const CHECK_INTERVAL: Duration = forming::CALL_INTERVAL;
/// Capacity of the channel on which background tasks report their results. A task waits if the channel is full.
const TASK_RESULTS_MAX: usize = 256;

/// The RPC type code for fetching another node's statistics for the admin page.
pub const CALL_QUERY: u16 = 0x0340;

/// The settings for forming or joining a cluster.
pub struct ClusterSetup {
    /// This node, with its advertised address.
    pub member: Member,
    pub incarnation: Incarnation,
    pub may_vote: bool,
    pub seeds: Vec<Endpoint>,
    /// The desired number of Raft voters. If `None`, the number is derived from the size of the cluster.
    pub voters: Option<u32>,
    pub raft: RaftConfig,
    pub storage: raft::Storage,
    /// The setup of peer connections. `None` for a standalone node.
    pub peers: Option<PeersSetup>,
    /// The cluster that the node is already in, with its founding members. `None` if it is in no cluster.
    pub formed: Option<(ClusterId, Founders)>,
    /// The only cluster that the node may join, because it has partition logs of that cluster.
    pub cluster_to_rejoin: Option<ClusterId>,
    pub balancer: BalancerSetup,
    pub data_dir: PathBuf,
    pub shards: u16,
    pub seed: u64,
}

pub struct ClusterDriver {
    member: Member,
    /// The random number of this process.
    run: u64,
    drill: Option<Drill>,
    mistake: MistakeState,
    founder: FounderMark,
    distances: Distances,
    may_vote: bool,
    /// Endpoints of the configured seeds, sorted by host and port.
    seeds: Vec<Endpoint>,
    voters: Option<u32>,
    peers: Option<Peers>,
    /// `None` for a standalone node.
    pub(crate) balancer: Option<Rc<BalancerDriver>>,
    calls: Option<mpsc::Receiver<Incoming>>,
    /// Answers [`CALL_QUERY`]. `None` in a build without the admin page.
    on_query: Option<Box<dyn Fn(Incoming)>>,
    /// Receives the streams and Kafka connections whose processes have yet to be judged.
    applicants: Option<mpsc::Receiver<Applicant>>,
    /// Receives the streams that shards of other nodes open.
    streams: Option<mpsc::Receiver<Stream>>,
    /// Receives the Kafka connections that other nodes open.
    kafka: Option<mpsc::Receiver<KafkaStream>>,
    /// Receives the nodes whose ports are closed.
    closed_ports: Option<mpsc::Receiver<NodeId>>,
    /// Receives the members of other clusters that this node meets.
    foreign_members: Option<mpsc::Receiver<ForeignMember>>,
    /// The shard that got the last Kafka connection.
    kafka_shard: ShardId,
    /// The number of pending connection attempts to remote shards, for each local shard.
    dials: Vec<TaskSlots>,
    /// The node registrations from the cluster metadata, as last passed to `peers`.
    registered: Vec<(NodeId, Registration)>,
    state: ClusterPhase,
    /// The reason why this node has not formed or joined a cluster yet.
    waits_for: String,
    result_sender: mpsc::Sender<TaskResult>,
    task_result: mpsc::Receiver<TaskResult>,
    /// Passes operator requests, such as reload, to the program that runs this node. `None` if the program does not
    /// accept such requests.
    program: Option<mpsc::Sender<Order>>,
    /// Counts the transaction calls in flight, keyed by `(target node, is_marker)`. Calls that write transaction
    /// markers have their own limit.
    txn_calls: LiteMap<(NodeId, bool), TaskSlots>,
    pin: ControlAffinity,
}

enum ClusterPhase {
    Forming {
        forming: Box<Forming>,
        start: RaftStartParams,
    },
    /// The node has found its cluster, and the cluster's id is being made durable.
    Persisting {
        cluster: ClusterId,
        founders: Founders,
        start: RaftStartParams,
    },
    Running(Box<JoinedCluster>),
    Stopped,
}

/// Startup parameters of the metadata log.
struct RaftStartParams {
    config: RaftConfig,
    storage: raft::Storage,
    gossip: Option<GossipSetup>,
    incarnation: Incarnation,
}

struct JoinedCluster {
    raft: Raft,
    events: mpsc::Receiver<raft::Event>,
    incarnation: Incarnation,
    cluster: ClusterId,
    founders: Founders,
    members: MembershipDriver,
    addresses: AddressBook<MemberCall>,
    copies_logged: LogLimit,
    tick: Interval,
    gossip: Option<GossipDriver>,
    leases: PendingLeaseCalls,
    roll_call: RollCall,
    /// Whether the node has started without a metadata log, and so is no copy.
    is_new: bool,
    other_clusters: OtherClusters,
    /// This cluster's drill, or the cluster that this one is a drill of.
    related_clusters: OtherClusters,
}

/// The control thread's CPU affinity: `to` is its pinned core, and `helpers` is the mask of the threads that it starts.
#[derive(Clone, Copy)]
pub struct ControlAffinity {
    pub to: Option<usize>,
    pub helpers: CoreMask,
}

impl ControlAffinity {
    /// Pins the calling thread to the CPU core chosen for the control thread, if any.
    pub fn hold(&self) {
        let Some(core) = self.to else { return };
        let mut set = rustix::thread::CpuSet::new();
        set.set(core);
        if let Err(error) = rustix::thread::sched_setaffinity(None, &set) {
            highwater_base::warn!(%error, "the control thread cannot be pinned to core {core}, so it runs unpinned");
        }
    }
}

/// An event returned by [`ClusterDriver::next`].
pub(crate) enum RaftOrClusterEvent {
    /// An event of the metadata log, which the control loop handles itself.
    Raft(raft::Event),
    /// An event to pass to [`ClusterDriver::handle`].
    Cluster(ClusterEvent),
}

pub(crate) enum ClusterEvent {
    Call(Incoming),
    Applicant(Applicant),
    Stream(Stream),
    Kafka(KafkaStream),
    TaskResult(TaskResult),
    Hint(Hint),
    PortClosed(NodeId),
    ForeignMember(ForeignMember),
    Timer,
    Tick,
}

/// The result of a task that sends requests to other nodes.
pub(crate) enum TaskResult {
    TxnCalled {
        id: control::TxnCallId,
        result: crate::metadata::transactions::TxnResult,
    },
    SeedsAnswered {
        call: CallId,
        from: Result<Vec<IdentityQueryResult>, String>,
    },
    JoinAnswered {
        call: CallId,
        answer: Result<JoinAnswer, String>,
    },
    /// The result of connecting a local shard to a shard on another node. `stream` is `None` if connecting failed.
    Dialed {
        from: ShardId,
        node: NodeId,
        shard: ShardId,
        stream: Option<Stream>,
    },
    /// This node announced itself and its address to the cluster, and received this answer, if any.
    Announced(Option<JoinAnswer>),
    Visited {
        at: Endpoint,
        found: Option<Box<Sighting>>,
    },
    RollCallEnded {
        at: Endpoint,
        answered_as: Option<NodeId>,
    },
    /// A change of the Raft members, or of a node's metadata, has succeeded or failed.
    Members(membership::Input),
    /// The leader of the metadata log granted the lease that this node requested at `asked`.
    LeaseGranted {
        asked: Instant,
    },
}

/// An action that the control loop has to carry out.
pub(crate) enum ClusterEffect {
    Input(control::Input),
    /// Tell the failure detector that the node's port is closed.
    PortClosed(NodeId),
    /// Tell the control core that these nodes have founded a cluster that is to balance itself.
    Founded(Vec<NodeId>),
    /// Tell the control core how much longer to wait for the farthest node.
    Slack(Duration),
    /// Tell the shards whether they refuse records.
    FoundedByMistake(bool),
    /// Persist the node's cluster identity, then call [`ClusterDriver::start_raft`].
    PersistIdentity {
        cluster: ClusterId,
        founders: Founders,
    },
    Request {
        request: Request,
        reply: oneshot::Sender<Reply>,
    },
    ToDriver {
        shard: ShardId,
        message: ToDriver<Fronts>,
    },
}

/// The state of the cluster as this node sees it, for operators and metrics.
#[derive(Clone, Debug, Default)]
pub struct ClusterView {
    /// The reason why the node has not formed or joined a cluster yet.
    pub forming: Option<String>,
    pub raft: Option<(Status, RaftStats)>,
    /// Counters of the connections to other nodes. `None` for a standalone node.
    pub net: Option<NetStats>,
    /// The members as gossip sees them. `None` for a standalone node, and while the node is in no cluster.
    pub gossip: Option<GossipView>,
}

/// Callback that delivers the result of a change to its requester.
pub(crate) type OnChanged = Box<dyn FnOnce(MembershipChangeResult)>;

impl ClusterDriver {
    /// Starts the connections to peers. [`Self::begin`] then starts the metadata log.
    pub fn new(setup: ClusterSetup, pin: ControlAffinity) -> Result<Self, NodeError> {
        let ClusterSetup { member, incarnation, may_vote, mut seeds, shards, seed, .. } = setup;
        sort::by(&mut seeds, |a, b| (&a.host, a.port).cmp(&(&b.host, b.port)));
        let (mut handle, mut calls, mut streams, mut gossip) = (None, None, None, None);
        let (mut kafka, mut closed_ports) = (None, None);
        if let Some(setup) = setup.peers {
            let me = PeerIdentity {
                node: member.node,
                disk: member.disk,
                cluster: None,
                incarnation,
                version: VERSION,
            };
            let (peers, incoming, setup) =
                setup.start(me, seed).map_err(|e| NodeError::Resources(e.to_string()))?;
            gossip = Some(setup);
            kafka = Some(peers.take_kafka());
            closed_ports = Some(peers.take_closed_ports());
            streams = Some(peers.take_streams(shards));
            (handle, calls) = (Some(peers), Some(incoming));
        }
        let (result_sender, task_result) = mpsc::channel(TASK_RESULTS_MAX);
        let start = RaftStartParams { config: setup.raft, storage: setup.storage, gossip, incarnation };
        let state = match setup.formed {
            Some((cluster, founders)) => ClusterPhase::Persisting { cluster, founders, start },
            None => {
                let config = FormingConfig { member: member.clone(), seeds: seeds.clone(), seed };
                let forming = Forming::new(config).only_into(setup.cluster_to_rejoin);
                let forming = if may_vote { forming } else { forming.joins_only() };
                ClusterPhase::Forming { forming: Box::new(forming), start }
            }
        };
        Ok(Self {
            balancer: handle.clone().map(|peers| BalancerDriver::start(member.node, peers, setup.balancer)),
            foreign_members: handle.as_ref().map(Peers::take_foreign_members),
            applicants: handle.as_ref().map(|peers| peers.take_applicants(seed)),
            member,
            run: seed,
            distances: Distances::default(),
            drill: Drill::of(&setup.data_dir),
            mistake: MistakeState::read(&setup.data_dir),
            founder: FounderMark::read(&setup.data_dir),
            may_vote,
            seeds,
            voters: setup.voters,
            peers: handle,
            calls,
            on_query: None,
            streams,
            kafka,
            closed_ports,
            kafka_shard: ShardId(0),
            dials: (0..shards).map(|_| TaskSlots::default()).collect(),
            registered: Vec::new(),
            state,
            waits_for: "it has just started".into(),
            result_sender,
            task_result,
            program: None,
            txn_calls: Default::default(),
            pin,
        })
    }

    /// Waits for the next event from peers, the metadata log, timers and tasks. Cancel-safe.
    pub(crate) async fn next(&mut self, now: impl Fn() -> Instant) -> RaftOrClusterEvent {
        let Self {
            calls, applicants, streams, kafka, closed_ports, foreign_members, task_result, state, ..
        } = self;
        let call = async {
            tokio::select! {
                call = recv_or_pending(calls) => ClusterEvent::Call(call),
                member = recv_or_pending(foreign_members) => ClusterEvent::ForeignMember(member),
            }
        };
        let stream = async {
            tokio::select! {
                applicant = recv_or_pending(applicants) => ClusterEvent::Applicant(applicant),
                stream = recv_or_pending(streams) => ClusterEvent::Stream(stream),
                stream = recv_or_pending(kafka) => ClusterEvent::Kafka(stream),
            }
        };
        let task_result = async { task_result.recv().await.expect("this node holds a sender itself") };
        let may_gossip = matches!(state, ClusterPhase::Running(running) if running.may_gossip());
        let event = match state {
            ClusterPhase::Running(running) => tokio::select! {
                event = running.events.recv() => {
                    let ended = || raft::Event::Failed(RaftError::Fatal("its tasks have ended".into()));
                    return RaftOrClusterEvent::Raft(event.unwrap_or_else(ended));
                }
                call = call => call,
                stream = stream => stream,
                task_result = task_result => ClusterEvent::TaskResult(task_result),
                hint = next_gossip_hint(&mut running.gossip), if may_gossip => ClusterEvent::Hint(hint),
                node = recv_or_pending(closed_ports) => ClusterEvent::PortClosed(node),
                _ = running.tick.tick() => ClusterEvent::Tick,
            },
            ClusterPhase::Forming { forming, .. } => {
                let wait = forming.poll_timeout().map(|at| at.since(now()));
                let timer = async {
                    match wait {
                        Some(wait) => tokio::time::sleep(wait).await,
                        None => std::future::pending().await,
                    }
                };
                tokio::select! {
                    call = call => call,
                    stream = stream => stream,
                    task_result = task_result => ClusterEvent::TaskResult(task_result),
                    () = timer => ClusterEvent::Timer,
                }
            }
            ClusterPhase::Persisting { .. } | ClusterPhase::Stopped => tokio::select! {
                call = call => call,
                stream = stream => stream,
                task_result = task_result => ClusterEvent::TaskResult(task_result),
            },
        };
        RaftOrClusterEvent::Cluster(event)
    }

    /// Returns a task's result or a call, if one is waiting.
    pub(crate) fn try_next(&mut self) -> Option<ClusterEvent> {
        let result = self.task_result.try_recv().ok().map(ClusterEvent::TaskResult);
        result.or_else(|| self.calls.as_mut()?.try_recv().ok().map(ClusterEvent::Call))
    }

    pub(crate) fn handle(
        &mut self,
        now: Instant,
        happened: ClusterEvent,
        image: &Image,
    ) -> Result<Vec<ClusterEffect>, NodeError> {
        let mut effects = match happened {
            ClusterEvent::Applicant(applicant) => {
                self.on_applicant(now, applicant);
                Ok(Vec::new())
            }
            ClusterEvent::Call(call) => self.on_call(now, call, image),
            ClusterEvent::Stream(stream) => Ok(vec![streams::on_stream(stream)]),
            ClusterEvent::Kafka(stream) => Ok(vec![self.on_kafka(stream)]),
            ClusterEvent::TaskResult(task_result) => self.on_task_result(now, task_result, image),
            ClusterEvent::Timer => self.form(now, forming::Input::Timeout),
            ClusterEvent::Hint(hint) => Ok(self.on_hint(hint, image)),
            ClusterEvent::PortClosed(node) => Ok(self.on_port_closed(node, image)),
            ClusterEvent::ForeignMember(member) => {
                self.on_foreign_member(now, member, image);
                Ok(Vec::new())
            }
            ClusterEvent::Tick => {
                self.call_absent(image);
                self.tick_addresses(now);
                let slack = self.tick_distances(now);
                Ok(slack.into_iter().chain(self.check_members_and_renew_lease(image)).collect())
            }
        }?;
        self.drain_addresses(image, &mut effects);
        Ok(effects)
    }

    /// Runs two periodic duties:
    /// - Checks for dead nodes and needed Raft membership changes.
    /// - Requests renewal of the lease under which this node leads partitions.
    ///
    /// Also call this as soon as the metadata leader changes. The lease must be renewed before it expires, and the new
    /// leader should notice quickly if the old leader died.
    pub(crate) fn check_members_and_renew_lease(&mut self, image: &Image) -> Vec<ClusterEffect> {
        self.founder.clear_if_decided(image);
        let mut effects = self.check_members(image);
        effects.extend(self.renew_lease().map(ClusterEffect::Input));
        effects
    }

    fn on_task_result(
        &mut self,
        now: Instant,
        task_result: TaskResult,
        image: &Image,
    ) -> Result<Vec<ClusterEffect>, NodeError> {
        match task_result {
            TaskResult::SeedsAnswered { call, from } => self.form(now, forming::Input::Heard { call, from }),
            TaskResult::JoinAnswered { call, answer } => {
                self.form(now, forming::Input::JoinAnswered { call, answer })
            }
            TaskResult::Dialed { from, node, shard, stream } => {
                Ok(vec![streams::on_dialed(from, node, shard, stream)])
            }
            TaskResult::Announced(answer) => {
                let ClusterPhase::Running(running) = &mut self.state else { return Ok(Vec::new()) };
                if let Some(JoinAnswer::Refused(why)) = answer {
                    return Err(NodeError::Forming(forming::Fatal::Refused {
                        cluster: running.cluster,
                        why,
                    }));
                }
                running.addresses.handle_announced(now, matches!(answer, Some(JoinAnswer::Welcome { .. })));
                Ok(Vec::new())
            }
            TaskResult::Visited { at, found } => {
                self.on_visited(now, &at, found.map(|found| *found));
                Ok(Vec::new())
            }
            TaskResult::RollCallEnded { at, answered_as } => {
                if let ClusterPhase::Running(running) = &mut self.state {
                    running.roll_call.handle_call_ended(&at, answered_as);
                }
                Ok(Vec::new())
            }
            TaskResult::Members(input) => match &mut self.state {
                ClusterPhase::Running(running) => Ok(running.members.handle(image, input)),
                _ => Ok(Vec::new()),
            },
            TaskResult::TxnCalled { id, result } => {
                Ok(vec![ClusterEffect::Input(control::Input::TxnCalled { id, result })])
            }
            TaskResult::LeaseGranted { asked } => {
                Ok(vec![ClusterEffect::Input(control::Input::Leased { asked })])
            }
        }
    }

    /// Proposes an entry for the metadata log. Panics if Raft has not started on this node. That cannot happen in
    /// practice, because a node proposes only after it has learned of a leader.
    pub fn propose(&self, proposal: ProposalId, entry: &Entry) {
        match &self.state {
            ClusterPhase::Running(running) => running.raft.propose_for_control(proposal, entry),
            _ => unreachable!("nobody leads a log that has not started"),
        }
    }

    /// Updates the disks of the Raft members. On the leader, also checks whether the membership should change.
    fn check_members(&mut self, image: &Image) -> Vec<ClusterEffect> {
        let ClusterPhase::Running(running) = &mut self.state else { return Vec::new() };
        if let Some(gossip) = &mut running.gossip {
            gossip.add_seeds(running.addresses.partners().cloned().collect());
            gossip.check_keys();
        }
        let Some(peers) = self.peers.as_ref().filter(|_| running.addresses.is_member()) else {
            return Vec::new();
        };
        running.members.tell_peers(peers);
        running.members.handle(image, membership::Input::Look)
    }

    /// Handles a hint from gossip about another node. If that node is reported dead, the metadata leader immediately
    /// checks whether the node still responds. If the dead node is the leader itself, the other nodes try to elect a
    /// new leader without waiting for their election timeout.
    fn on_hint(&mut self, hint: Hint, image: &Image) -> Vec<ClusterEffect> {
        let is_gone = matches!(hint.sign, GossipStateChange::Died | GossipStateChange::Left);
        #[cfg(feature = "quic")]
        if let Some(peers) = &self.peers {
            // Any sign of one incarnation shows that the earlier ones have ended.
            peers.close_quic(hint.node, Incarnation(hint.incarnation.0.saturating_sub(u64::from(!is_gone))));
        }
        let mut effects = vec![ClusterEffect::Input(control::Input::Hint(hint))];
        if is_gone {
            if let ClusterPhase::Running(running) = &self.state {
                running.members.on_gone(hint.node);
            }
            effects.extend(self.check_members(image));
        }
        effects
    }

    /// Replaces a metadata leader whose process has ended, and has the leader fence any such node.
    fn on_port_closed(&mut self, node: NodeId, image: &Image) -> Vec<ClusterEffect> {
        if let ClusterPhase::Running(running) = &mut self.state {
            running.members.on_port_closed(node);
        }
        let mut effects = vec![ClusterEffect::PortClosed(node)];
        if image.serves(node) {
            effects.extend(self.check_members(image));
        }
        effects
    }

    /// Transfers the leadership of the metadata log when this node begins to stop, so that the other nodes need not
    /// wait for an election timeout.
    pub fn on_stop(&mut self) {
        if let ClusterPhase::Running(running) = &mut self.state {
            running.members.transfer_raft_leadership();
        }
    }

    /// Announces that this node has stopped, so that other nodes need not wait for failure detection.
    pub fn leave(&mut self) {
        if let ClusterPhase::Running(running) = &mut self.state
            && running.may_gossip()
            && let Some(gossip) = &mut running.gossip
        {
            gossip.leave();
        }
    }

    /// Describes the voters that the metadata log waits for, if it does.
    pub fn waits_for_voters(&self) -> Option<String> {
        let ClusterPhase::Running(running) = &self.state else { return None };
        running.raft.waits_for()
    }

    /// Whether the metadata log waits for disk space.
    pub fn is_log_full(&self) -> bool {
        matches!(&self.state, ClusterPhase::Running(running) if running.raft.is_full())
    }

    pub fn view(&self) -> ClusterView {
        let net = self.peers.as_ref().map(Peers::stats);
        match &self.state {
            ClusterPhase::Running(running) => ClusterView {
                forming: None,
                raft: Some((running.raft.settled_status(), running.raft.stats())),
                net,
                gossip: running.gossip.as_ref().map(GossipDriver::view),
            },
            _ => ClusterView { forming: Some(self.waits_for.clone()), net, ..ClusterView::default() },
        }
    }

    /// Stops the metadata log and the connections to peers. Events of the log are discarded from then on.
    pub async fn shutdown(mut self) {
        if let ClusterPhase::Running(running) = std::mem::replace(&mut self.state, ClusterPhase::Stopped) {
            let JoinedCluster { raft, mut events, .. } = *running;
            // The state machine may still deliver entries after the group has stopped.
            spawn_local(async move { while events.recv().await.is_some() {} });
            raft.shutdown().await;
        }
        if let Some(peers) = &self.peers {
            peers.close();
            // QUIC needs a turn to tell the other nodes.
            tokio::task::yield_now().await;
        }
    }
}

/// Waits for the next message. Waits forever if there is no channel, or if all of its senders are gone.
async fn recv_or_pending<T>(from: &mut Option<mpsc::Receiver<T>>) -> T {
    if let Some(from) = from
        && let Some(next) = from.recv().await
    {
        return next;
    }
    std::future::pending().await
}

/// Waits until gossip reports a change in some node's state. Never returns if `gossip` is `None`.
async fn next_gossip_hint(gossip: &mut Option<GossipDriver>) -> Hint {
    match gossip {
        Some(gossip) => gossip.next().await,
        None => std::future::pending().await,
    }
}
