//! The thread `mirror`, which runs the tasks of [`highwater_mirror`] and gives them the sources, the shards and the
//! control core. It and its blocking calls stay off the shards' cores, and end with the node.

mod connections;
mod source_file;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use highwater_base::task::spawn_local;
use highwater_mirror::status::NodeReports;
use highwater_mirror::{CallError, Called, NodeMirrors, Order, Peer, Progress, Result, Settings, World};
use highwater_shards::ids::PartitionId;
use highwater_shards::mail::{Answer, Op, PartitionError, Token};
use highwater_shards::reactor::clock;
use highwater_shards::reactor::outside::{Gate, Visitor};
use highwater_shards::time::Instant;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::LocalSet;

use self::connections::Connections;
use super::side_thread::{self, AnswerInbox};
use super::{Command, ask};
use crate::config::{Config, CoreId};
use crate::kafka::api::Call;
use crate::metadata::image::Image;
use crate::metadata::request::{Reply, Request};

const INTERVAL: Duration = Duration::from_secs(2);
/// Longer than the deadlines of the operations.
const SHARD_TIMEOUT: Duration = Duration::from_secs(15);
const STOPPING: &str = "the node is stopping";
const NO_SOURCES: &str = "`mirror.sources_dir` is not set: set it on every node, and restart them in turn";

enum Asked {
    Report(oneshot::Sender<NodeReports>),
    Order(Order, Duration, oneshot::Sender<Result<Progress>>),
}

type Start = Box<dyn Fn() -> std::io::Result<mpsc::Sender<Asked>> + Send + Sync>;

struct MirrorThread {
    /// A node without sources starts it only once the cluster has a mirror.
    asks: OnceLock<mpsc::Sender<Asked>>,
    start: Start,
    has_sources: bool,
    images: watch::Receiver<Arc<Image>>,
}

impl MirrorThread {
    /// Starts the thread unless it runs. A start that has failed is tried again.
    fn asks(&self) -> std::io::Result<&mpsc::Sender<Asked>> {
        match self.asks.get() {
            Some(asks) => Ok(asks),
            None => (self.start)().map(|asks| self.asks.get_or_init(|| asks)),
        }
    }
}

/// Reaches the thread.
#[derive(Default)]
pub struct MirrorHandle(Option<MirrorThread>);

impl MirrorHandle {
    pub async fn report(&self) -> NodeReports {
        self.ask(false, Asked::Report).await
    }

    pub async fn carry_out(&self, order: Order, timeout: Duration) -> Result<Progress> {
        let is_local = matches!(order, Order::Promote { accepts_loss: true, .. } | Order::Delete { .. });
        self.ask(is_local, |reply| Asked::Order(order, timeout, reply)).await
    }

    /// What `is_local` needs no source.
    async fn ask<T>(
        &self,
        is_local: bool,
        asked: impl FnOnce(oneshot::Sender<Result<T>>) -> Asked,
    ) -> Result<T> {
        let thread =
            self.0.as_ref().filter(|it| it.has_sources || !it.images.borrow().mirrors.specs.is_empty());
        let thread = thread.ok_or(NO_SOURCES)?;
        let asks = thread.asks().map_err(|error| error.to_string())?;
        if !(thread.has_sources || is_local) {
            return Err(NO_SOURCES.into());
        }
        let (reply, answer) = oneshot::channel();
        asks.send(asked(reply)).await.map_err(|_| STOPPING)?;
        answer.await.map_err(|_| STOPPING)?
    }

    pub fn start(
        (config, cores, memory_bytes): (&Config, &[CoreId], u64),
        gates: &[Gate],
        commands: &mpsc::Sender<Command>,
        images: watch::Receiver<Arc<Image>>,
    ) -> std::io::Result<Self> {
        let settings = Settings {
            node: config.cluster.node_id,
            memory_bytes: memory_bytes as usize,
            batch_bytes_max: config.topic_defaults().batch_bytes_limit,
            interval: INTERVAL,
        };
        let (folder, cores, gates, commands, own_images) = (
            config.mirror.sources_dir.clone(),
            cores.to_vec(),
            gates.to_vec(),
            commands.downgrade(),
            images.clone(),
        );
        let is_drill = super::drill::Drill::of(&config.storage.data_dir).is_some();
        let has_sources = folder.is_some();
        let start: Start = Box::new(move || {
            let ((shards, inbox), (asks, asked)) = (side_thread::enter(&gates), mpsc::channel(16));
            let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
            let (folder, commands, own_images) = (folder.clone(), commands.clone(), own_images.clone());
            let run = move || {
                let (connections, (pending, count)) =
                    (Connections::new(folder, commands.clone()), Default::default());
                let mirrors = NodeMirrors::new(
                    MirrorIo { connections, shards, pending, count, commands, images: own_images, is_drill },
                    settings,
                );
                LocalSet::new().block_on(&runtime, serve(mirrors, inbox, asked));
                runtime.shutdown_background();
            };
            side_thread::spawn(["mirror", "mirror-call"], &cores, || Ok(run))?;
            Ok(asks)
        });
        let thread = MirrorThread { asks: OnceLock::new(), start, has_sources, images };
        if has_sources {
            thread.asks()?;
        }
        Ok(Self(Some(thread)))
    }
}

async fn serve(mirrors: Rc<NodeMirrors<MirrorIo>>, mut inbox: AnswerInbox, mut asked: mpsc::Receiver<Asked>) {
    spawn_local(Rc::clone(&mirrors).run());
    let (io, mut images, mut tick) =
        (mirrors.world(), mirrors.world().images.clone(), tokio::time::interval(INTERVAL));
    loop {
        tokio::select! {
            Some((_, token, answer)) = inbox.recv() => {
                _ = io.pending.borrow_mut().remove(&token).map(|asker| asker.send(answer));
            }
            Some(asked) = asked.recv() => match asked {
                Asked::Report(reply) => _ = reply.send(Ok(mirrors.report())),
                Asked::Order(order, timeout, reply) => drop(spawn_local(carry_out(Rc::clone(&mirrors), order, timeout, reply))),
            },
            _ = tick.tick() => io.connections.close_idle(),
            changed = images.changed() => if changed.is_err() { return },
        }
    }
}

/// An order whose operator has given up must not promote anything later.
async fn carry_out(
    mirrors: Rc<NodeMirrors<MirrorIo>>,
    order: Order,
    timeout: Duration,
    mut reply: oneshot::Sender<Result<Progress>>,
) {
    if let Order::Create(spec) = &order {
        mirrors.world().connections.forget(&spec.name);
    }
    tokio::select! {
        progress = mirrors.carry_out(order, timeout) => drop(reply.send(progress)),
        () = reply.closed() => {}
    }
}

struct MirrorIo {
    connections: Connections,
    is_drill: bool,
    shards: Vec<Visitor>,
    pending: RefCell<BTreeMap<Token, oneshot::Sender<Answer>>>,
    count: Cell<u64>,
    commands: mpsc::WeakSender<Command>,
    images: watch::Receiver<Arc<Image>>,
}

impl World for MirrorIo {
    fn now(&self) -> Instant {
        clock::now()
    }

    fn wall_ms(&self) -> i64 {
        clock::wall_ms()
    }

    fn spawn(&self, task: LocalBoxFuture<'static, ()>) {
        spawn_local(task);
    }

    async fn sleep(&self, time: Duration) {
        tokio::time::sleep(time).await;
    }

    async fn call<C>(&self, peer: &Peer, versions: RangeInclusive<i16>, request: C) -> Called<C::Response>
    where
        C: Call<Response: Send> + Send + 'static,
    {
        if self.is_drill && matches!(peer, Peer::Source { .. }) {
            return Err(CallError::Failed("this cluster is a drill, so its mirrors are paused".into()));
        }
        let (oldest, newest) = versions.into_inner();
        let answer = self
            .connections
            .call(peer, Box::new(move |client| Ok(Box::new(client.call_up_to(oldest, newest, &request)?))));
        Ok(*answer.await?.downcast().expect("it is the answer to this request"))
    }

    fn image(&self) -> Arc<Image> {
        Arc::clone(&self.images.borrow())
    }

    async fn request(&self, request: Request) -> Option<Reply> {
        ask(&self.commands.upgrade()?, |reply| Command::Request { request, reply }).await
    }

    async fn run(&self, partition: PartitionId, op: Op) -> Answer {
        let refusal = Answer::refusal(&op, PartitionError::NotOwned);
        let Some(shard) =
            self.image().local_shard(partition).and_then(|shard| self.shards.get(usize::from(shard.0)))
        else {
            return refusal;
        };
        let (token, (reply, answer)) = (Token(self.count.replace(self.count.get() + 1)), oneshot::channel());
        self.pending.borrow_mut().insert(token, reply);
        shard.submit(token, partition, op);
        let answer = tokio::time::timeout(SHARD_TIMEOUT, answer).await.ok().and_then(Result::ok);
        self.pending.borrow_mut().remove(&token);
        answer.unwrap_or(refusal)
    }
}
