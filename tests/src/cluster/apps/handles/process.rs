//! The [`World`] of one set of handles: a node's process, with which they pause and die, or one outside the cluster.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use highwater::api::world::{LocalShards, Peer, TimerJob, Wire, World};
use highwater::error::Failure;
use highwater::metadata::image::Image;
use highwater::metadata::request::{Reply, Request};
use highwater::metadata::topic_config::TopicDefaults;
use highwater_shards::ids::{ConnId, NodeId, PartitionId, ShardId};
use highwater_shards::mail::{Answer, Op, Token};
use highwater_shards::reactor::outside::Answers;
use highwater_shards::time::Instant;
use tokio::sync::{mpsc, oneshot, watch};

use super::Handles;
use super::MEMORY;
use super::local::Local;
use super::network::{Connection, Network, SimSocket, unreachable};
use crate::cluster::apps::env::{MS, TaskEnv};
use crate::net::{ProcessState, index_of, node_id};
use crate::world::Intervention;

/// How long a dial takes at most.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A process has a dozen handles at most. None of their resources may grow with their work.
const RESOURCES_MAX: usize = 300;

/// What the node's other threads tell the handles.
pub enum NodeEvent {
    Image(Arc<Image>),
    Answer(ConnId, Token, Answer),
    Stopped,
}

/// What the handles of a process hold.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Resources {
    pub timers: usize,
    pub tasks: usize,
    pub connections: usize,
    pub visitors: usize,
}

pub struct Process {
    pub env: Rc<TaskEnv>,
    network: Rc<Network>,
    pub node: Option<usize>,
    /// When it began, and what its clock read then.
    born: Instant,
    uptime: Duration,
    /// When its engine stopped, if the process has outlived that.
    pub stopped_at: Cell<Option<Instant>>,
    is_dead: Cell<bool>,
    /// Whether timers that are due have to wait.
    pub holds_timers: Cell<bool>,
    /// The executor's tasks: all of them, and those that are timers and tasks of the handles.
    all: RefCell<BTreeSet<u64>>,
    timers: RefCell<BTreeSet<u64>>,
    tasks: Cell<usize>,
    connections: RefCell<Vec<Weak<Connection>>>,
    visitors: RefCell<BTreeMap<ConnId, Arc<dyn Answers>>>,
    events: mpsc::UnboundedSender<NodeEvent>,
}

impl Process {
    /// Starts a process on a node, or without one a `Remote`.
    pub fn start(
        env: &Rc<TaskEnv>,
        network: &Rc<Network>,
        on: Option<(usize, ProcessState)>,
    ) -> (Rc<Self>, Handles) {
        let (events, inbox) = mpsc::unbounded_channel();
        let (stopped_at, is_dead, holds_timers, all, timers, tasks, connections, visitors) =
            Default::default();
        let (born, uptime) =
            on.map_or((Instant::ZERO, Duration::ZERO), |(_, state)| (state.born, state.uptime));
        let process = Rc::new(Self {
            env: Rc::clone(env),
            network: Rc::clone(network),
            node: on.map(|(node, _)| node),
            born,
            uptime,
            stopped_at,
            is_dead,
            holds_timers,
            all,
            timers,
            tasks,
            connections,
            visitors,
            events,
        });
        let world = Arc::new(ProcessWorld(Local::new(&process)));
        let Some(node) = process.node else {
            let first = env.any_node();
            let addresses =
                [first, (first + 1) % env.config.nodes].map(|node| format!("node-{}:9092", node_id(node)));
            return (process, Handles::remote(world, addresses.into()));
        };
        let ((images, seen), (commands, requests)) = (watch::channel(Arc::default()), mpsc::channel(16));
        process.spawn(Rc::clone(&process).serve(node, inbox, images, requests));
        (process, Handles::on_node(world, node_id(node), seen, commands, TopicDefaults::default()))
    }

    /// Stands for the node's threads, until they stop.
    async fn serve(
        self: Rc<Self>,
        node: usize,
        mut events: mpsc::UnboundedReceiver<NodeEvent>,
        images: watch::Sender<Arc<Image>>,
        mut commands: mpsc::Receiver<(Request, oneshot::Sender<Reply>)>,
    ) {
        let mut requests = Vec::new();
        loop {
            tokio::select! {
                biased;
                event = events.recv() => match event {
                    Some(NodeEvent::Image(image)) => drop(images.send_replace(image)),
                    Some(NodeEvent::Answer(conn, token, answer)) => {
                        let answers = self.visitors.borrow().get(&conn).cloned();
                        answers.into_iter().zip([answer]).for_each(|(to, answer)| to.on_answer(token, answer));
                    }
                    Some(NodeEvent::Stopped) | None => break,
                },
                Some((request, reply)) = commands.recv() => {
                    if self.stopped_at.get().is_none() {
                        requests.push(self.env.send_request(node, request, reply));
                    }
                }
            }
        }
        // A real engine's control core ends with it, while the simulated node may go on.
        requests.iter().for_each(|key| drop(self.env.replies.borrow_mut().remove(key)));
        let visitors = Vec::from_iter(self.visitors.borrow().values().cloned());
        visitors.iter().for_each(|answers| answers.on_end());
        self.connections.borrow().iter().filter_map(Weak::upgrade).for_each(|connection| connection.reset());
    }

    pub fn post(&self, event: NodeEvent) {
        self.env.has_work.set(true);
        // The engine may have stopped.
        let _ = self.events.send(event);
    }

    /// Runs a task that pauses and dies with the process. Returns its id.
    pub fn spawn(self: &Rc<Self>, task: impl Future<Output = ()> + 'static) -> u64 {
        let (process, id) = (Rc::clone(self), self.env.executor.number());
        if !self.is_dead.get() {
            self.all.borrow_mut().insert(id);
            self.env.has_work.set(true);
            let task = task.map(move |()| _ = process.all.borrow_mut().remove(&id));
            self.env.executor.spawn_as(
                id,
                self.node.filter(|_| self.stopped_at.get().is_none()),
                Box::pin(task),
            );
        }
        id
    }

    /// Stops the node's engine, and lets the program go on.
    pub fn stop(&self) {
        self.stopped_at.set(Some(self.env.now()));
        self.all.borrow().iter().for_each(|id| self.env.executor.release(*id));
        self.post(NodeEvent::Stopped);
    }

    pub fn kill(&self) {
        self.is_dead.set(true);
        self.all.take().into_iter().for_each(|id| self.env.executor.cancel(id));
        drop(self.visitors.take());
        self.connections.take().iter().filter_map(Weak::upgrade).for_each(|connection| connection.reset());
    }

    pub fn resources(&self) -> Resources {
        let mut connections = self.connections.borrow_mut();
        connections
            .retain(|connection| connection.upgrade().is_some_and(|connection| !connection.has_ended()));
        let (timers, visitors) = (self.timers.borrow().len(), self.visitors.borrow().len());
        Resources { timers, tasks: self.tasks.get(), connections: connections.len(), visitors }
    }

    fn check_resources(&self) {
        let held @ Resources { timers, tasks, connections, visitors } = self.resources();
        let is_bounded =
            self.is_dead.get() || timers.max(tasks).max(connections).max(visitors) <= RESOURCES_MAX;
        self.env.check(is_bounded, MEMORY, || format!("the handles of {self} hold {held:?}"));
    }

    async fn dial(&self, peer: Peer) -> Result<Box<dyn Wire>, Failure> {
        let node = match peer {
            Peer::Node(node) => node,
            Peer::Address(address) => {
                let id =
                    address.strip_prefix("node-").and_then(|rest| rest.strip_suffix(":9092")?.parse().ok());
                NodeId(id.expect("only the nodes' addresses are known"))
            }
        };
        if index_of(node) >= self.env.config.nodes || self.stopped_at.get().is_some() {
            return Err(unreachable(format!("node {node} is not known, or this node has stopped")));
        }
        let connected =
            self.env.within(CONNECT_TIMEOUT, self.network.connect(self.node, index_of(node))).await;
        let connection = connected.ok_or_else(|| unreachable(format!("node {node} does not answer")))??;
        self.connections.borrow_mut().push(Rc::downgrade(&connection));
        if self.stopped_at.get().is_some() {
            connection.reset();
        }
        Ok(Box::new(SimSocket(Local::new(&connection))))
    }
}

impl std::fmt::Display for Process {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.node {
            Some(node) => write!(f, "node {}", node_id(node)),
            None => f.write_str("the remote"),
        }
    }
}

struct ProcessWorld(Local<Process>);

impl World for ProcessWorld {
    fn now(&self) -> Instant {
        let process = self.0.get();
        Instant::ZERO + process.uptime + process.env.now().since(process.born)
    }

    fn wall_ms(&self) -> i64 {
        self.0.get().env.wall_ms()
    }

    fn random(&self) -> io::Result<u128> {
        let env = &self.0.get().env;
        Ok(u128::from(env.below(u64::MAX)) << 64 | u128::from(env.below(u64::MAX)))
    }

    fn set_timer(&self, at: Instant, job: TimerJob) -> u64 {
        let process = self.0.get();
        let (own, due) = (Rc::clone(&process), process.env.now() + at.since(self.now()));
        let number = Rc::new(Cell::new(0));
        let own_number = Rc::clone(&number);
        number.set(process.spawn(async move {
            own.env.executor.sleep_until(due).await;
            while own.holds_timers.get() {
                own.env.sleep(10 * MS).await;
            }
            own.timers.borrow_mut().remove(&own_number.get());
            job();
        }));
        process.timers.borrow_mut().insert(number.get());
        process.check_resources();
        number.get()
    }

    fn cancel_timer(&self, _: Instant, number: u64) {
        let process = self.0.get();
        if process.timers.borrow_mut().remove(&number) {
            process.all.borrow_mut().remove(&number);
            process.env.executor.cancel(number);
        }
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        let process = self.0.get();
        let own = Rc::clone(&process);
        process.tasks.set(process.tasks.get() + 1);
        process.spawn(task.map(move |()| own.tasks.set(own.tasks.get() - 1)));
        process.check_resources();
    }

    fn may_block(&self) -> bool {
        false
    }

    fn enter(&self, answers: Arc<dyn Answers>) -> Box<dyn LocalShards> {
        let process = self.0.get();
        let conn = ConnId(process.env.executor.number());
        if !process.is_dead.get() {
            process.visitors.borrow_mut().insert(conn, answers);
        }
        Box::new(SimVisitor(Local::new(&process), conn))
    }

    fn dial(&self, peer: Peer) -> BoxFuture<'static, Result<Box<dyn Wire>, Failure>> {
        let (process, (done, dialed)) = (self.0.get(), oneshot::channel());
        let own = Rc::clone(&process);
        // The handles may have stopped waiting.
        process.spawn(async move { _ = done.send(own.dial(peer).await) });
        dialed.map(|dialed| dialed.unwrap_or_else(|_| Err(unreachable("the process has ended")))).boxed()
    }
}

struct SimVisitor(Local<Process>, ConnId);

impl LocalShards for SimVisitor {
    fn submit(&self, shard: ShardId, token: Token, partition: PartitionId, op: Op) {
        let process = self.0.get();
        let Some(answers) = process.visitors.borrow().get(&self.1).cloned() else { return };
        if process.stopped_at.get().is_some() {
            process.spawn(async move { answers.on_end() });
        } else {
            let node = process.node.expect("a `Remote` has no shards");
            process.env.has_work.set(true);
            process.env.intervene(Intervention::Op(node, shard, (self.1, token), partition, op));
        }
    }
}

impl Drop for SimVisitor {
    fn drop(&mut self) {
        let answers = self.0.get().visitors.borrow_mut().remove(&self.1);
        drop(answers);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::config::{self, HANDLES_FROM};

    #[test]
    fn a_stopped_engine_leaves_no_request_waiting_for_its_node() {
        let env = TaskEnv::new(&config::of_seed(HANDLES_FROM, false));
        let (process, _handles) = Process::start(&env, &Network::new(&env), None);
        let ((events, inbox), (commands, requests)) = (mpsc::unbounded_channel(), mpsc::channel(1));
        process.spawn(Rc::clone(&process).serve(0, inbox, watch::Sender::default(), requests));
        let (reply, mut answer) = oneshot::channel();
        assert!(commands.try_send((Request::NewProducerId, reply)).is_ok());
        let mut answer_after_a_turn = || {
            env.executor.run(Instant::ZERO, &|_| Instant::ZERO);
            answer.try_recv().err()
        };
        assert_eq!(answer_after_a_turn(), Some(oneshot::error::TryRecvError::Empty));
        assert!(events.send(NodeEvent::Stopped).is_ok());
        assert_eq!(answer_after_a_turn(), Some(oneshot::error::TryRecvError::Closed));
        process.kill();
    }
}
