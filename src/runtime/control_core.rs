//! The loop of the control core. It passes input from the shards, the store, the
//! clock and the rest of the process to [`Control`], and carries out the outputs.
//!
//! The loop has one thread with a tokio `current_thread` runtime. The metadata log flushes on a thread of its own, so
//! that disk I/O never blocks this loop.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use highwater_base::blocking::BlockingPool;
use highwater_shards::handoff::Handoff;
use highwater_shards::ids::{ConnId, RegistrationEpoch, Revision, ShardId};
use highwater_shards::mail::{FromControl, ToControl, Token};
use highwater_shards::reactor::boot::Shards;
use highwater_shards::reactor::clock;
use highwater_shards::reactor::handover::ToDriver;
use highwater_shards::reactor::mailbox::Full;
use highwater_shards::shard::WALL_CLOCK_EVERY;
use highwater_shards::stats::ShardStats;
use highwater_shards::time::Instant;
use litemap::LiteMap;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::Sleep;

use super::certificates::Certificates;
use super::cluster::balancer::BalancerQuery;
use super::cluster::{
    ClusterDriver, ClusterEffect, ClusterSetup, ClusterView, ControlAffinity, RaftOrClusterEvent,
};
use super::data_dir::DataDir;
use super::doorbell::AsyncDoorbell;
use super::logins::{LoginChecks, LoginRequester, LoginSetup};
use super::loop_stats::LoopMonitor;
use super::operations::{self, OPERATIONS_MAX};
use super::owner::DataDirOwner;
use super::reserve::Reserve;
use super::{Command, NodeError, Snapshot, check_exit};
use crate::control::membership::change::Change;
use crate::control::{Control, Input, LocalId, Output};
use crate::fronts::Fronts;
use crate::metadata::image::{DiskId, Image};
use crate::metadata::operation::{NodeOperation, Report};
use crate::metadata::request::{Refusal, Reply, Request};
use crate::metadata::security::login::Verdict;
use crate::raft;
use crate::store::{Identity, Store, StoreEvent};

/// How many moves between shards are remembered for the admin page.
const HANDOFFS_SHOWN: usize = 20;

/// How long a clean stop waits for shards to flush and for clients to receive their responses.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a request for a [`Snapshot`] waits for the shards' counters.
const STATS_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of committed offsets in a [`Snapshot`].
const GROUP_OFFSETS_MAX: usize = 10_000;
/// Maximum number of messages taken from one shard before the next shard is polled.
const BATCH_MAX: usize = 256;
/// Maximum number of group coordinator messages, such as offset commits, handled per loop iteration. A low limit keeps
/// iterations short, so that metadata changes are not delayed.
const GROUP_BATCH_MAX: usize = 32;
/// Maximum number of queued messages for the group coordinator. Further messages stay in the shards' ring buffers.
const GROUP_QUEUE_MAX: usize = 4096;
/// Number of messages queued for a shard at which the shard counts as overloaded. An overloaded shard gets no new
/// node-to-node connections.
const STREAMS_BACKLOG_MAX: usize = 1024;
/// Delay before retrying a send to a shard whose ring buffer was full.
const RING_RETRY: Duration = Duration::from_millis(1);

/// Everything that the control core's thread owns.
pub struct ControlCore {
    pub control: Control,
    pub shards: Shards<Fronts>,
    pub certificates: Certificates,
    pub store: Store,
    pub identity: Identity,
    /// The disk id with which the node registers.
    pub log_dir_id: DiskId,
    pub store_events: mpsc::UnboundedReceiver<StoreEvent>,
    pub commands: mpsc::Receiver<Command>,
    pub ready: watch::Sender<bool>,
    /// Publishes the metadata image that was last sent to the shards.
    pub images: watch::Sender<Arc<Image>>,
    pub reserve: Reserve,
    /// The lock on the data directory, which is held until the node has ended.
    pub data_dir: DataDir,
}

/// Starts the admin port on the control core. It is boxed so that [`run`] is not generic, and is compiled in this crate.
pub type StartAdmin = Box<dyn FnOnce(ClusterDriver) -> Result<ClusterDriver, NodeError> + Send>;

/// Runs the control core until the node has stopped or failed.
pub fn run(
    core: ControlCore,
    setup: ClusterSetup,
    logins: LoginSetup,
    pin: ControlAffinity,
    start_admin: StartAdmin,
) -> Result<(), NodeError> {
    let failed = |error: &dyn std::fmt::Display| NodeError::Resources(error.to_string());
    // Threads that wait for the disk must not be pinned to the control core.
    let pool = BlockingPool::start("control-call", pin.helpers).map_err(|error| failed(&error))?;
    pool.enter();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| failed(&error))?;
    let ended = tokio::task::LocalSet::new().block_on(&runtime, async move {
        pin.hold();
        let cluster = start_admin(ClusterDriver::new(setup, pin)?)?;
        #[cfg(feature = "tls")]
        cluster.use_certificate(&core.certificates);
        core.certificates.start_reloading();
        highwater_base::task::spawn(super::mismatches::log_changes(
            core.images.subscribe(),
            core.ready.subscribe(),
        ));
        // Outside of a task, the loop would poll all its channels whenever any other task wakes.
        let ended = tokio::task::spawn_local(ControlLoop::new(core, cluster, logins)?.run()).await;
        ended.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
    });
    drop(runtime);
    pool.join();
    ended
}

/// A [`Snapshot`] request that is still waiting for the shards' counters.
struct PendingSnapshot {
    id: u64,
    deadline: Instant,
    shards: Vec<(ShardId, Option<ShardStats>)>,
    reply: oneshot::Sender<Snapshot>,
}

/// The requester of a [`NodeOperation`]: a client session, or a caller in this process.
enum OperationRequester {
    Session(ShardId, ConnId, Token),
    Local(oneshot::Sender<Reply>),
}

struct ControlLoop {
    core: ControlCore,
    cluster: ClusterDriver,
    bell: AsyncDoorbell,
    logins: LoginChecks,
    /// The metadata revision at which the networking code was last told about the cluster's nodes.
    peers_revision: Option<Revision>,
    /// For each shard, the messages waiting for room in its ring buffer, oldest first. The queues stay short because
    /// [`Control`] limits how many messages it sends at a time.
    backlog: Vec<VecDeque<ToDriver<Fronts>>>,
    /// The shards that have got messages in this turn. Each is woken once, at its end.
    to_wake: Vec<usize>,
    /// Ends a wait, at the given time. It is never put off, since setting it costs more than a turn in vain.
    alarm: Option<(Instant, Pin<Box<Sleep>>)>,
    /// Queued messages for the group coordinator, in order. All other messages from shards take priority.
    coordinator_queue: VecDeque<Input>,
    waiting: VecDeque<(LocalId, oneshot::Sender<Reply>)>,
    move_replies: LiteMap<LocalId, oneshot::Sender<Result<(), String>>>,
    handoffs: VecDeque<(i64, Handoff)>,
    next_local_id: u64,
    asked: Vec<PendingSnapshot>,
    snapshot_id_next: u64,
    operations: JoinSet<(OperationRequester, Reply)>,
    /// The arguments for `end`, set once the node has stopped:
    /// - The shards that missed the shutdown deadline.
    /// - The broker epoch to store as proof of a clean shutdown, if the shutdown was clean.
    stopped: Option<(Vec<ShardId>, Option<RegistrationEpoch>)>,
    watch: LoopMonitor,
    /// When this loop last passed the wall-clock time to `Control`.
    wall_clock_sent_at: Option<Instant>,
}

impl ControlLoop {
    fn new(core: ControlCore, cluster: ClusterDriver, logins: LoginSetup) -> Result<Self, NodeError> {
        let bell = AsyncDoorbell::new(Arc::clone(&core.shards.doorbell))
            .map_err(|e| NodeError::Resources(e.to_string()))?;
        let backlog = core.shards.links.iter().map(|_| VecDeque::new()).collect();
        let watch = LoopMonitor::start(core.shards.links.len());
        Ok(Self {
            logins: LoginChecks::start(logins, core.images.subscribe()),
            core,
            cluster,
            bell,
            peers_revision: None,
            backlog,
            to_wake: Vec::new(),
            alarm: None,
            coordinator_queue: VecDeque::new(),
            waiting: VecDeque::new(),
            move_replies: LiteMap::new(),
            handoffs: VecDeque::new(),
            next_local_id: 0,
            asked: Vec::new(),
            snapshot_id_next: 0,
            operations: JoinSet::new(),
            stopped: None,
            watch,
            wall_clock_sent_at: None,
        })
    }

    async fn run(mut self) -> Result<(), NodeError> {
        self.drain_outputs()?;
        self.wake_shards();
        let effects = self.cluster.begin().await?;
        self.carry_out(effects)?;
        loop {
            self.watch.on_turn();
            self.take_from_nodes()?;
            self.take_from_shards()?;
            self.serve_groups()?;
            self.retry_backlog();
            self.answer_snapshots();
            let is_metadata_refused = self.core.store.take_refusal() || self.cluster.is_log_full();
            self.core.reserve.tend(clock::now(), is_metadata_refused);
            if self.core.control.poll_timeout().is_some_and(|at| at <= clock::now()) {
                self.handle(Input::Timeout)?;
            }
            self.wake_shards();
            if let Some((late, clean)) = self.stopped.take() {
                return self.end(late, clean).await;
            }
            let may_sleep = self.coordinator_queue.is_empty() && self.core.shards.may_sleep();
            self.wait(may_sleep).await?;
        }
    }

    /// Waits for the next event and handles it. If `may_sleep` is false, only polls for an event. Polling ensures that
    /// busy shards cannot starve the other event sources.
    async fn wait(&mut self, may_sleep: bool) -> Result<(), NodeError> {
        self.alarm.take_if(|(_, sleep)| sleep.is_elapsed());
        if let Some(at) = self.wake_at().filter(|at| self.alarm.as_ref().is_none_or(|(set, _)| at < set)) {
            self.alarm = Some((at, Box::pin(tokio::time::sleep(at.since(clock::now())))));
        }
        let timeout = async {
            match &mut self.alarm {
                _ if !may_sleep => tokio::task::yield_now().await,
                Some((_, sleep)) => sleep.await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = self.bell.notified() => self.core.shards.doorbell.up(),
            event = self.core.store_events.recv() => {
                self.core.shards.doorbell.up();
                if let Some(event) = event {
                    self.on_store(event).await?;
                }
            }
            happened = self.cluster.next(clock::now) => {
                self.core.shards.doorbell.up();
                match happened {
                    RaftOrClusterEvent::Raft(event) => self.on_raft(event)?,
                    RaftOrClusterEvent::Cluster(event) => {
                        let effects = self.cluster.handle(clock::now(), event, self.core.control.image())?;
                        self.carry_out(effects)?;
                    }
                }
            }
            command = self.core.commands.recv() => {
                self.core.shards.doorbell.up();
                self.on_command(command.unwrap_or(Command::Stop))?;
            }
            () = self.core.certificates.changed() => {
                self.core.shards.doorbell.up();
                self.hand_out_certificates();
            }
            Some((asker, verdict)) = self.logins.next() => {
                self.core.shards.doorbell.up();
                self.send_verdict(asker, verdict);
            }
            Some(Ok((operator, reply))) = self.operations.join_next(), if !self.operations.is_empty() => {
                self.core.shards.doorbell.up();
                self.report(operator, reply);
            }
            () = timeout => self.core.shards.doorbell.up(),
        }
        Ok(())
    }

    fn hand_out_certificates(&mut self) {
        #[cfg(feature = "tls")]
        self.cluster.use_certificate(&self.core.certificates);
        for (listener, tls) in self.core.certificates.take_updates() {
            for at in 0..self.backlog.len() {
                let shard = self.core.shards.links[at].shard;
                self.send_to_shard(shard, ToDriver::SetTls { listener, tls: Arc::clone(&tls) });
            }
        }
    }

    fn send_verdict(&mut self, (shard, conn, token): LoginRequester, verdict: Verdict) {
        self.send_to_shard(
            shard,
            ToDriver::Control(FromControl::Reply { conn, token, reply: Reply::Login(verdict) }),
        );
    }

    fn wake_at(&self) -> Option<Instant> {
        let retry = self.backlog.iter().any(|b| !b.is_empty()).then(|| clock::now() + RING_RETRY);
        let stats = self.asked.iter().map(|a| a.deadline).min();
        [self.core.control.poll_timeout(), retry, stats].into_iter().flatten().min()
    }

    fn wake_shards(&mut self) {
        for shard in self.to_wake.drain(..) {
            self.core.shards.links[shard].sender().doorbell().ring();
        }
    }

    /// Handles the calls and answers that have arrived together, such as a transaction's markers, in one turn.
    fn take_from_nodes(&mut self) -> Result<(), NodeError> {
        for _ in 0..GROUP_BATCH_MAX {
            let Some(event) = self.cluster.try_next() else { break };
            let effects = self.cluster.handle(clock::now(), event, self.core.control.image())?;
            self.carry_out(effects)?;
        }
        Ok(())
    }

    fn take_from_shards(&mut self) -> Result<(), NodeError> {
        let shards = self.core.shards.links.len();
        // Each shard gets an equal share of the room, so that a full queue starves none of them.
        let share = (GROUP_QUEUE_MAX - self.coordinator_queue.len()) / shards;
        for shard in 0..shards {
            for _ in 0..share.min(BATCH_MAX) {
                let Some(message) = self.core.shards.links[shard].recv() else { break };
                let shard = self.core.shards.links[shard].shard;
                match message {
                    ToControl::Stats { id, stats } => self.on_stats(shard, id, *stats),
                    ToControl::Request { conn, token, request: Request::Login(check) } => {
                        if let Some(verdict) = self.logins.begin((shard, conn, token), check) {
                            self.send_verdict((shard, conn, token), verdict);
                        }
                    }
                    ToControl::Request { conn, token, request: Request::Operation(operation) } => {
                        self.start_operation(OperationRequester::Session(shard, conn, token), operation)?;
                    }
                    ToControl::Dial { node, shard: remote } => {
                        let effect = self.cluster.dial(shard, node, remote, self.core.control.image());
                        self.carry_out(effect.into_iter().collect())?;
                    }
                    ToControl::Request {
                        request: Request::Group(_) | Request::Transaction(_) | Request::TxnOffsets(_),
                        ..
                    }
                    | ToControl::Verify(_)
                    | ToControl::Answer { .. } => {
                        self.coordinator_queue.push_back(Input::FromShard { shard, message });
                    }
                    message => self.handle(Input::FromShard { shard, message })?,
                }
            }
        }
        while let Some((shard, exit)) = self.core.shards.try_exit() {
            check_exit(shard, exit)?;
        }
        Ok(())
    }

    fn serve_groups(&mut self) -> Result<(), NodeError> {
        for _ in 0..GROUP_BATCH_MAX {
            let Some(input) = self.coordinator_queue.pop_front() else { break };
            self.handle(input)?;
        }
        Ok(())
    }

    fn handle(&mut self, input: Input) -> Result<(), NodeError> {
        let now = clock::now();
        match &input {
            Input::Committed { revision, .. } => self.watch.on_committed(*revision, now),
            Input::FromShard { shard, message: ToControl::Applied { revision } } => {
                self.watch.on_applied(usize::from(shard.0), *revision, now);
            }
            _ => {}
        }
        if self.wall_clock_sent_at.is_none_or(|at| now.since(at) >= WALL_CLOCK_EVERY) {
            self.wall_clock_sent_at = Some(now);
            self.core.control.set_wall_clock(now, clock::wall_ms());
        }
        self.core.control.handle(now, input);
        // The cluster learns the image's nodes before the shards get the image,
        // because the shards may then request connections to these nodes.
        let image = self.core.control.image();
        if self.peers_revision != Some(image.revision) {
            self.peers_revision = Some(image.revision);
            self.cluster.update_registrations(image);
        }
        self.drain_outputs()
    }

    fn drain_outputs(&mut self) -> Result<(), NodeError> {
        while let Some(output) = self.core.control.poll_output() {
            match output {
                Output::Propose { proposal, entry } => self.cluster.propose(proposal, &entry),
                Output::Keep { id, changes } => self.core.store.keep(id, changes),
                Output::KeepWithArrivals { id, changes, arrivals } => {
                    self.core.store.keep_with_arrivals(id, changes, arrivals);
                }
                // The requester may be gone.
                Output::Moved { id, result } => {
                    _ = self.move_replies.remove(&id).map(|asker| asker.send(result))
                }
                Output::ToShard { shard, message } => {
                    if let FromControl::Delta { view, .. } | FromControl::Placed(_, view) = &message
                        && shard == ShardId(0)
                    {
                        self.core.images.send_replace(Arc::clone(view));
                        if let FromControl::Placed(handoff, _) = message {
                            self.handoffs.drain(..self.handoffs.len().saturating_sub(HANDOFFS_SHOWN - 1));
                            self.handoffs.push_back((clock::wall_ms(), handoff));
                        }
                    }
                    self.send_to_shard(shard, ToDriver::Control(message));
                }
                Output::AskForLease { leader, asking, asked } => {
                    self.cluster.request_lease(leader, &asking, asked);
                }
                Output::CallTxn { id, node, request } => self.cluster.call_txn(id, node, &request),
                Output::AnswerLease { id, granted } => self.cluster.answer_lease(id, granted),
                Output::LocalReply { id, reply } => {
                    if let Some(at) = self.waiting.iter().position(|(waiting, _)| *waiting == id)
                        && let Some((_, asker)) = self.waiting.remove(at)
                    {
                        // The requester may be gone.
                        let _ = asker.send(reply);
                    }
                }
                Output::Ready => {
                    self.core.ready.send_replace(true);
                }
                Output::Stopped { late, clean } => self.stopped = Some((late, clean)),
                Output::Fatal(reason) => return Err(NodeError::Control(reason)),
            }
        }
        Ok(())
    }

    fn send_to_shard(&mut self, shard: ShardId, message: ToDriver<Fronts>) {
        let at = usize::from(shard.0);
        if !self.backlog[at].is_empty() {
            self.backlog[at].push_back(message);
        } else if let Err(Full(message)) = self.core.shards.links[at].sender().push(message) {
            self.backlog[at].push_back(message);
        } else if !self.to_wake.contains(&at) {
            self.to_wake.push(at);
        }
    }

    /// Passes a new connection, or a failure to connect, to a shard. If too many messages are already queued for the
    /// shard, closes the connection instead. The shard is told of the failure if it asked for that connection.
    fn send_stream_to_shard(&mut self, shard: ShardId, message: ToDriver<Fronts>) {
        let is_far_behind = self.backlog[usize::from(shard.0)].len() >= STREAMS_BACKLOG_MAX;
        match message {
            ToDriver::AdoptClient { .. } if is_far_behind => {}
            ToDriver::Adopt(adopted) | ToDriver::AdoptTls(adopted, _) if is_far_behind => {
                if adopted.dialed {
                    let (node, remote) = (adopted.node, adopted.remote_shard);
                    self.send_to_shard(shard, ToDriver::DialFailed { node, shard: remote });
                }
            }
            message => self.send_to_shard(shard, message),
        }
    }

    fn retry_backlog(&mut self) {
        for (link, backlog) in self.core.shards.links.iter().zip(&mut self.backlog) {
            while let Some(message) = backlog.pop_front() {
                if let Err(Full(message)) = link.hand_over(message) {
                    backlog.push_front(message);
                    break;
                }
            }
        }
    }

    async fn on_store(&mut self, event: StoreEvent) -> Result<(), NodeError> {
        match event {
            StoreEvent::Input(input) => self.handle(input),
            StoreEvent::ClusterKept => {
                // Nothing is served yet, so the flush holds nobody up.
                let owner = DataDirOwner::of(&self.core.identity, self.core.log_dir_id)
                    .expect("the node is in a cluster");
                owner.persist(self.core.data_dir.path());
                let effects = self.cluster.start_raft().await?;
                self.carry_out(effects)
            }
            StoreEvent::Failed(error) => Err(NodeError::Store(error)),
        }
    }

    fn on_raft(&mut self, event: raft::Event) -> Result<(), NodeError> {
        match event {
            raft::Event::Input(input) => {
                let is_elected = matches!(input, Input::Leadership { .. });
                self.handle(input)?;
                if is_elected {
                    let effects = self.cluster.check_members_and_renew_lease(self.core.control.image());
                    self.carry_out(effects)?;
                }
                Ok(())
            }
            raft::Event::WantImage { reply, .. } => {
                // If the Raft log has ended, it no longer waits for the image.
                let _ = reply.send(Box::new(self.core.control.image().clone()));
                Ok(())
            }
            raft::Event::Failed(error) => Err(NodeError::Raft(error)),
        }
    }

    fn carry_out(&mut self, effects: Vec<ClusterEffect>) -> Result<(), NodeError> {
        for effect in effects {
            match effect {
                ClusterEffect::Input(input) => self.handle(input)?,
                ClusterEffect::PortClosed(node) => self.core.control.on_refused(clock::now(), node),
                ClusterEffect::Slack(slack) => self.core.control.set_slack(slack),
                ClusterEffect::Founded(founders) => self.core.control.on_founded(founders),
                ClusterEffect::FoundedByMistake(is_so) => {
                    for shard in (0..).map(ShardId).take(self.backlog.len()) {
                        self.send_to_shard(shard, ToDriver::Control(FromControl::FoundedByMistake(is_so)));
                    }
                }
                ClusterEffect::PersistIdentity { cluster, founders } => {
                    let identity = &mut self.core.identity;
                    (identity.cluster_id, identity.founders) = (cluster.to_string(), founders);
                    self.core.store.keep_cluster(identity.clone());
                }
                ClusterEffect::Request { request, reply } => self.on_request(request, reply)?,
                ClusterEffect::ToDriver { shard, message } => self.send_stream_to_shard(shard, message),
            }
        }
        Ok(())
    }

    fn on_request(&mut self, request: Request, reply: oneshot::Sender<Reply>) -> Result<(), NodeError> {
        if let Request::Operation(operation) = request {
            return self.start_operation(OperationRequester::Local(reply), operation);
        }
        self.next_local_id += 1;
        let id = LocalId(self.next_local_id);
        self.waiting.push_back((id, reply));
        self.handle(Input::Local { id, request })
    }

    fn start_operation(
        &mut self,
        operator: OperationRequester,
        operation: NodeOperation,
    ) -> Result<(), NodeError> {
        match operation {
            _ if self.operations.len() >= OPERATIONS_MAX => {
                self.report(operator, Reply::Operation(Err(operations::busy())))
            }
            NodeOperation::DescribeQuorum => {
                let quorum = self.cluster.quorum();
                let report = async { quorum.await.map(Report::Quorum).ok_or_else(operations::busy) };
                self.report_later(operator, Box::pin(report));
            }
            NodeOperation::DescribeLogDir => {
                let (reply, snapshot) = oneshot::channel();
                self.ask_stats(reply);
                let report = operations::log_dir(snapshot, self.core.data_dir.path().to_owned());
                self.report_later(operator, Box::pin(report));
            }
            NodeOperation::Remove(node) => {
                let (reply, changed) = oneshot::channel();
                self.on_command(Command::Cluster { change: Change::Remove(node), reply })?;
                let report = operations::removal(changed);
                self.report_later(operator, Box::pin(report));
            }
        }
        Ok(())
    }

    fn report_later(
        &mut self,
        operator: OperationRequester,
        report: LocalBoxFuture<'static, Result<Report, Refusal>>,
    ) {
        self.operations.spawn_local(async { (operator, Reply::Operation(report.await)) });
    }

    fn report(&mut self, operator: OperationRequester, reply: Reply) {
        match operator {
            OperationRequester::Session(shard, conn, token) => {
                self.send_to_shard(shard, ToDriver::Control(FromControl::Reply { conn, token, reply }))
            }
            // The requester may be gone.
            OperationRequester::Local(sender) => drop(sender.send(reply)),
        }
    }

    fn on_command(&mut self, command: Command) -> Result<(), NodeError> {
        match command {
            Command::Request { request, reply } => self.on_request(request, reply)?,
            Command::Snapshot { reply } => self.ask_stats(reply),
            Command::Identity { reply } => drop(reply.send(self.cluster.identity_report(clock::now()))),
            Command::Distances { reply } => drop(reply.send(self.cluster.distance_report())),
            Command::KeepCluster { reply } => {
                let effect = self.cluster.keep_cluster(Box::new(move |kept| drop(reply.send(kept))));
                self.carry_out(Vec::from_iter(effect))?;
            }
            Command::Cluster { change, reply } => {
                let reply = Box::new(move |changed| {
                    // The requester may be gone.
                    let _ = reply.send(changed);
                });
                let effects = self.cluster.change(clock::now(), change, self.core.control.image(), reply)?;
                self.carry_out(effects)?;
            }
            Command::Connect { node, reply } => {
                let effect = self.cluster.open_kafka(node, self.core.control.image(), reply);
                self.carry_out(effect.into_iter().collect())?;
            }
            Command::Keys { change, reply } => {
                // The requester may be gone.
                let _ = reply.send(self.cluster.change_keys(change));
            }
            Command::Metadata { reply } => {
                let _ =
                    reply.send((Arc::new(self.core.control.image().clone()), self.core.control.placement()));
            }
            Command::BalancerStatus { reply } => {
                if let Some(balancer) = self.cluster.balancer.clone() {
                    balancer.ask_controller(BalancerQuery::Status, reply);
                }
            }
            Command::Loads { reply } => {
                if let Some(balancer) = self.cluster.balancer.clone() {
                    balancer.ask_controller(BalancerQuery::Loads, reply);
                }
            }
            Command::SetLimits { config, reply } => {
                self.cluster.balancer.iter().for_each(|it| it.setup.config.set(config.cluster.balancer));
                let shards = self.core.shards.links.len();
                let limit = config.replication_of_shard(1, 0).catch_up_bytes_per_second;
                for shard in (0..).map(ShardId).take(shards) {
                    self.send_to_shard(shard, ToDriver::Control(FromControl::CatchUpLimit(limit)));
                }
                let reloaded =
                    config.cluster.balancer.declared().map(|(name, value)| (name.to_owned(), value));
                self.core.control.change_declaration(|own| own.settings.extend(reloaded));
                self.handle(Input::Timeout)?;
                let _ = reply.send(());
            }
            Command::Repair { directives, reply } => {
                // A shard that is still recovering would leave out the logs that it does not know yet.
                let is_ready = self.core.control.is_ready();
                for directive in directives.into_iter().filter(|_| is_ready) {
                    for shard in (0..).map(ShardId).take(self.backlog.len()) {
                        self.send_to_shard(shard, ToDriver::Control(FromControl::Repair(directive.clone())));
                    }
                }
                let _ = reply.send(is_ready);
            }
            Command::GroupOffsets { reply } => _ = reply.send(self.core.control.group_offsets().collect()),
            Command::Handoffs { reply } => _ = reply.send(self.handoffs.iter().copied().collect()),
            Command::Move { partition, to, reply } => {
                self.next_local_id += 1;
                self.move_replies.insert(LocalId(self.next_local_id), reply);
                self.handle(Input::Move { id: LocalId(self.next_local_id), partition, to })?;
            }
            Command::ReloadSecrets { security, reply } => {
                let _ = reply.send(self.cluster.reload_secrets(&security));
            }
            Command::Order { node, order } => self.cluster.order(node, order),
            Command::SendOrdersTo(program) => self.cluster.send_orders_to(program),
            Command::Stop => {
                self.cluster.on_stop();
                self.handle(Input::Stop { deadline: STOP_TIMEOUT })?;
            }
        }
        Ok(())
    }

    fn ask_stats(&mut self, reply: oneshot::Sender<Snapshot>) {
        self.snapshot_id_next += 1;
        let id = self.snapshot_id_next;
        let shards: Vec<_> = self.core.shards.links.iter().map(|link| (link.shard, None)).collect();
        for &(shard, _) in &shards {
            self.send_to_shard(shard, ToDriver::Control(FromControl::Stats { id }));
        }
        self.asked.push(PendingSnapshot { id, deadline: clock::now() + STATS_TIMEOUT, shards, reply });
    }

    fn on_stats(&mut self, shard: ShardId, id: u64, stats: ShardStats) {
        if let Some(asked) = self.asked.iter_mut().find(|asked| asked.id == id)
            && let Some((_, place)) = asked.shards.iter_mut().find(|(of, _)| *of == shard)
        {
            *place = Some(stats);
        }
    }

    fn answer_snapshots(&mut self) {
        let now = clock::now();
        let mut at = 0;
        while at < self.asked.len() {
            let asked = &self.asked[at];
            if asked.deadline > now && asked.shards.iter().any(|(_, stats)| stats.is_none()) {
                at += 1;
                continue;
            }
            let asked = self.asked.swap_remove(at);
            let ClusterView { forming, raft, net, gossip } = self.cluster.view();
            let refusal = self.cluster.refusal();
            let snapshot = Snapshot {
                ready: self.core.control.is_ready() && refusal.is_none(),
                waits_for: refusal
                    .or_else(|| self.cluster.waits_for_voters())
                    .or_else(|| self.core.control.waits_for()),
                image: Arc::new(self.core.control.image().clone()),
                control: self.core.control.stats(),
                control_loop: self.watch.stats(),
                raft,
                forming,
                net,
                gossip,
                group_offsets: self.core.control.group_offsets().take(GROUP_OFFSETS_MAX).collect(),
                certificates: self.core.certificates.stats(),
                shards: asked.shards,
            };
            // The requester may be gone.
            let _ = asked.reply.send(snapshot);
        }
    }

    /// Finishes the shutdown after the shards have stopped: closes the metadata log and the local database, and unlocks
    /// the data directory.
    ///
    /// - `late`: the shards that missed the shutdown deadline. Any such shard makes the shutdown fail.
    /// - `clean`: the broker epoch to store in the local database as proof of a clean shutdown. `None` if it was
    ///   unclean.
    async fn end(mut self, late: Vec<ShardId>, clean: Option<RegistrationEpoch>) -> Result<(), NodeError> {
        self.cluster.leave();
        self.cluster.shutdown().await;
        let ControlCore { data_dir, mut store, identity, shards, .. } = self.core;
        if !late.is_empty() {
            return Err(NodeError::Late(late));
        }
        for (shard, exit) in shards.join() {
            check_exit(shard, exit)?;
        }
        // The clean stop is recorded last, because it says that everything that was acknowledged is on disk.
        if clean.is_some() {
            store.keep_cluster(Identity { clean_stop: clean, ..identity });
        }
        drop(store);
        drop(data_dir);
        Ok(())
    }
}
