//! What tasks see of the cluster and do to it: time, randomness, metadata, and a network that loses and delays.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::BTreeMap;
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use highwater::control::LocalId;
use highwater::metadata::command::Command;
use highwater::metadata::image::Image;
use highwater::metadata::request::{Reply, Request};
use highwater_shards::ids::{ConnId, PartitionId, ShardId};
use highwater_shards::mail::{Answer, Op, PartitionError, Token};
use highwater_shards::time::Instant;
use tokio::sync::oneshot;

use super::executor::SimExecutor;
use crate::checkers::{CheckResult, Violation, broken};
use crate::clocks;
use crate::config::Config;
use crate::net::{SimNet, index_of};
use crate::rng::Rng;
use crate::world::{Counts, Intervention};

pub const MS: Duration = Duration::from_millis(1);
/// Marks the ids of the tasks' requests to control planes.
pub const OF_APPS: u64 = 1 << 62;
/// How long a sender waits for an answer. Its request may still take effect after that.
const PATIENCE: Duration = Duration::from_millis(1500);
/// How long any step may take while a majority of the nodes is well.
const PROGRESS_MAX: Duration = Duration::from_secs(40);

/// What the control planes carry out once no task is ready.
pub enum TaskEffect {
    World(Intervention),
    Request(usize, LocalId, Request),
    /// Commits an entry of the metadata log, as an operator.
    Commit(Vec<Command>),
    Tell(String),
}

pub struct TaskEnv {
    pub config: Config,
    pub executor: SimExecutor,
    pub net: RefCell<SimNet>,
    /// The committed metadata, and what each node has applied of it.
    pub newest: RefCell<Arc<Image>>,
    pub images: RefCell<Vec<Arc<Image>>>,
    /// When each node's lease ends, by its own clock.
    pub leases: RefCell<BTreeMap<usize, Instant>>,
    pub has_faults: Cell<bool>,
    /// Without faults, clients begin new work until this time.
    pub load_until: Cell<Instant>,
    pub is_traced: Cell<bool>,
    /// Whether a shard's turn has made a task ready.
    pub has_work: Cell<bool>,
    pub effects: RefCell<Vec<TaskEffect>>,
    pub answers: RefCell<BTreeMap<(usize, Token), oneshot::Sender<Answer>>>,
    pub replies: RefCell<BTreeMap<(usize, u64), oneshot::Sender<Reply>>>,
    pub violation: RefCell<Option<Violation>>,
    counts: RefCell<Counts>,
    rng: RefCell<Rng>,
}

impl TaskEnv {
    pub fn new(config: &Config) -> Rc<Self> {
        let (newest, load_until, is_traced, has_work, effects, answers, replies, violation, counts) =
            Default::default();
        Rc::new(Self {
            config: config.clone(),
            executor: SimExecutor::new(config.apps.handles),
            net: SimNet::new(config.nodes).into(),
            newest,
            images: RefCell::new((0..config.nodes).map(|_| Arc::default()).collect()),
            leases: RefCell::default(),
            has_faults: true.into(),
            load_until,
            is_traced,
            has_work,
            effects,
            answers,
            replies,
            violation,
            counts,
            rng: Rng::new(config.seed, "apps", 0).into(),
        })
    }

    pub fn now(&self) -> Instant {
        self.executor.now.get()
    }

    pub fn wall_ms(&self) -> i64 {
        clocks::date_ms(self.config.seed) + clocks::wall_ms(self.now())
    }

    /// Returns how far the clock of a node's services and queues is ahead.
    pub fn skew_ms(&self, node: usize) -> i64 {
        let most = if self.config.apps.skewed_clocks { 1000 } else { 0 };
        Rng::new(self.config.seed, "skew", node as u64).below(most) as i64
    }

    pub fn below(&self, end: u64) -> u64 {
        self.rng.borrow_mut().below(end)
    }

    pub fn chance(&self, per_mille: u32) -> bool {
        self.rng.borrow_mut().chance(per_mille)
    }

    pub fn pick<T: Clone>(&self, items: &[T]) -> T {
        self.rng.borrow_mut().pick(items).clone()
    }

    pub fn any_node(&self) -> usize {
        self.rng.borrow_mut().index(self.config.nodes)
    }

    /// Like [`Self::chance`], but only while there are faults.
    pub fn strikes(&self, per_mille: u32) -> bool {
        self.has_faults.get() && self.chance(per_mille)
    }

    pub fn is_loading(&self) -> bool {
        self.has_faults.get() || self.now() < self.load_until.get()
    }

    /// Returns a random pause for a client that is to act about so many times while the faults last.
    pub fn pace(&self, times: u32) -> Duration {
        self.rng.borrow_mut().between(Duration::ZERO, 2 * self.config.duration / times)
    }

    pub fn spawn(&self, node: Option<usize>, task: impl Future<Output = ()> + 'static) {
        self.has_work.set(true);
        self.executor.spawn(node, Box::pin(task));
    }

    pub async fn sleep(&self, time: Duration) {
        self.executor.sleep_until(self.now() + time).await;
    }

    pub async fn rest(&self, ms: Range<u64>) {
        self.sleep(Duration::from_micros(1000 * ms.start + self.below(1000 * (ms.end - ms.start)))).await;
    }

    pub async fn within<T>(&self, time: Duration, task: impl Future<Output = T>) -> Option<T> {
        match select(pin!(task), pin!(self.sleep(time))).await {
            Either::Left((outcome, _)) => Some(outcome),
            Either::Right(_) => None,
        }
    }

    /// Repeats `attempt` until it succeeds. Its last error fails the run if that takes too long without faults.
    pub async fn eventually<T>(&self, mut attempt: impl AsyncFnMut() -> Result<T, String>) -> T {
        let mut since = self.now();
        loop {
            match attempt().await {
                Ok(outcome) => return outcome,
                Err(why) => self.check_progress(&mut since, || why),
            }
            self.rest(20..100).await;
        }
    }

    /// Checks a wait that began at `since`. The time of the faults does not count.
    pub fn check_progress(&self, since: &mut Instant, what: impl FnOnce() -> String) {
        if self.has_faults.get() {
            *since = self.now();
        }
        self.check(self.now() < *since + PROGRESS_MAX, "progress", what);
    }

    pub fn check(&self, holds: bool, checker: &'static str, what: impl FnOnce() -> String) {
        if !holds {
            self.judge(Err(broken(checker, what())));
        }
    }

    pub fn judge(&self, verdict: CheckResult) {
        if let Err(violation) = verdict {
            self.has_work.set(true);
            self.violation.borrow_mut().get_or_insert(violation);
        }
    }

    pub fn counts(&self) -> RefMut<'_, Counts> {
        self.counts.borrow_mut()
    }

    pub fn tell(&self, line: impl FnOnce() -> String) {
        self.effects.borrow_mut().extend(self.is_traced.get().then(line).map(TaskEffect::Tell));
    }

    pub fn intervene(&self, intervention: Intervention) {
        self.effects.borrow_mut().push(TaskEffect::World(intervention));
    }

    pub fn image(&self) -> Arc<Image> {
        Arc::clone(&self.newest.borrow())
    }

    pub fn image_of(&self, node: usize) -> Arc<Image> {
        Arc::clone(&self.images.borrow()[node])
    }

    pub fn leader(&self, partition: PartitionId) -> Option<usize> {
        self.image().partition(partition)?.leader.map(index_of)
    }

    /// Whether the partition has another leader, while `node` still leads within its lease and cannot hear of that.
    pub fn is_deposed(&self, partition: PartitionId, node: usize) -> bool {
        let net = self.net.borrow();
        let has_lease =
            self.leases.borrow().get(&node).is_some_and(|until| net.clock(node, self.now()) < *until);
        let own_view = self.image_of(node).partition(partition).and_then(|state| state.leader).map(index_of);
        let is_replaced = self.leader(partition).is_some_and(|leader| leader != node);
        is_replaced && own_view == Some(node) && has_lease && !net.is_open(net.controller(), node)
    }

    pub fn is_up(&self, node: usize) -> bool {
        self.net.borrow().node(node).up
    }

    /// Kills a node once the cluster is whole, and keeps it down.
    pub async fn take_down(&self, node: usize) {
        self.intervene(Intervention::TakeDown(node));
        // The world reports a cluster that never becomes whole.
        while !self.net.borrow().node(node).is_kept_down {
            self.rest(10..20).await;
        }
    }

    /// Starts a node that was taken down. It must be up before it can be taken down again.
    pub async fn bring_back(&self, node: usize) {
        self.intervene(Intervention::BringBack { node, has_new_disk: false });
        self.eventually(async || self.is_up(node).then_some(()).ok_or("a node stays down".to_owned())).await;
    }

    pub async fn commit(&self, commands: Vec<Command>) {
        self.tell(|| format!("an operator commits {commands:?}"));
        self.effects.borrow_mut().push(TaskEffect::Commit(commands));
        self.sleep(MS).await;
    }

    /// Asks a node's control plane.
    pub async fn request(&self, node: usize, request: Request) -> Option<Reply> {
        self.is_up(node).then_some(())?;
        let (sender, reply) = oneshot::channel();
        self.send_request(node, request, sender);
        self.within(PATIENCE, reply).await?.ok()
    }

    /// Returns the key of `sender` in [`Self::replies`].
    pub fn send_request(
        &self,
        node: usize,
        request: Request,
        sender: oneshot::Sender<Reply>,
    ) -> (usize, u64) {
        let id = OF_APPS | self.executor.number();
        self.replies.borrow_mut().insert((node, id), sender);
        self.effects.borrow_mut().push(TaskEffect::Request(node, LocalId(id), request));
        (node, id)
    }

    /// Runs an operation on a shard, as a thread of its node does. Returns `None` if the node is down or goes down.
    pub async fn visit(&self, node: usize, shard: ShardId, partition: PartitionId, op: Op) -> Option<Answer> {
        self.is_up(node).then_some(())?;
        let (token, (sender, answer)) = (Token(self.executor.number()), oneshot::channel());
        self.answers.borrow_mut().insert((node, token), sender);
        self.intervene(Intervention::Op(node, shard, (ConnId(0), token), partition, op));
        answer.await.ok()
    }

    /// Draws the time that a message takes.
    pub fn latency(&self, from: Option<usize>, to: Option<usize>) -> Duration {
        let lag = from.zip(to).map_or(Duration::ZERO, |(from, to)| self.net.borrow().lag(from, to));
        self.rng.borrow_mut().tailed(&self.config.net) + lag
    }

    /// Carries a message one way, and returns whether it arrives. `None` stands for a client, which no cut affects.
    async fn travel(&self, from: Option<usize>, to: Option<usize>) -> bool {
        if from == to {
            return true;
        }
        let is_unsteady = self.config.apps.late_messages;
        if is_unsteady && self.strikes(8) {
            self.rest(0..2500).await;
        }
        self.sleep(self.latency(from, to)).await;
        let is_open = from.zip(to).is_none_or(|(from, to)| self.net.borrow().is_open(from, to));
        let is_lost = is_open && is_unsteady && self.strikes(15);
        self.counts().messages_lost += u64::from(is_lost);
        is_open && !is_lost
    }

    /// Sends an operation from a node or a client to the replica on `node`. `witness` sees the answer as it leaves there.
    pub async fn send_watched(
        self: &Rc<Self>,
        from: Option<usize>,
        (node, partition): (usize, PartitionId),
        mut op: Op,
        witness: Box<dyn FnOnce(&Answer)>,
    ) -> Answer {
        let (env, refusal, (sender, answer)) =
            (Rc::clone(self), Answer::refusal(&op, PartitionError::TimedOut), oneshot::channel());
        let exchange = async move {
            env.travel(from, Some(node)).await.then_some(())?;
            set_deadline(&mut op, env.net.borrow().clock(node, env.now()) + PATIENCE);
            let answer = env.visit(node, env.image_of(node).local_shard(partition)?, partition, op).await?;
            witness(&answer);
            env.travel(Some(node), from).await.then(|| sender.send(answer))
        };
        self.spawn(None, async { drop(exchange.await) });
        self.within(PATIENCE, answer).await.and_then(Result::ok).unwrap_or(refusal)
    }

    pub async fn send(self: &Rc<Self>, from: Option<usize>, to: (usize, PartitionId), op: Op) -> Answer {
        self.send_watched(from, to, op, Box::new(|_| {})).await
    }

    /// Sends a client's operation to the partition's leader.
    pub async fn ask_leader(self: &Rc<Self>, partition: PartitionId, op: Op) -> Answer {
        self.send(None, (self.leader(partition).unwrap_or(0), partition), op).await
    }
}

/// Each node has a clock of its own, so the receiver sets the deadline.
fn set_deadline(op: &mut Op, at: Instant) {
    match op {
        Op::Append { deadline, .. } | Op::DeleteRecords { deadline, .. } => *deadline = at,
        Op::Copy(copy) => copy.deadline = at,
        Op::InTransaction(_, op) => set_deadline(op, at),
        _ => {}
    }
}
