//! The thread `bucket`, which runs the tasks of [`highwater_tier`] and gives them the bucket, the shards and the control
//! core. It stays off the shards' cores, and ends with the node.

mod background;
mod calls;
mod checksums;
mod credentials;
mod executor;
mod faults;
mod hashing;
mod lane;
mod provider;
mod restore;
mod stalls;
mod store;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{LocalBoxFuture, join_all};
use highwater_base::core_mask::CoreMask;
use highwater_base::task::spawn_local;
use highwater_shards::ids::{NodeId, Offset, PartitionId};
use highwater_shards::mail::tier::{Backlog, TierCommand, TierNotice};
use highwater_shards::mail::{Answer, Op, PartitionError, ReadOut, Token};
use highwater_shards::reactor::clock;
use highwater_shards::reactor::outside::{Gate, Visitor};
use highwater_shards::time::Instant;
pub use highwater_tier::Status;
use highwater_tier::{Fault, Findings, Listed, Offsets, Safeguards, Scope, Settings, Tier, World};
use litemap::LiteMap;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::LocalSet;

use self::background::BackgroundRestores;
pub use self::background::RestoreProgress;
pub use self::restore::{BucketRestoreReport, RestoreOptions};
use self::store::BucketClient;
use super::side_thread::{self, AnswerInbox};
use super::{Command, NodeClient, NodeError, ask};
use crate::config::{Config, CoreId, Remote};
use crate::metadata::image::Image;
use crate::metadata::request::{Reply, Request};
use crate::metadata::tiers::Change;

/// How long the start of a new node waits for the bucket to judge its credentials.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a shard may take to answer.
const SHARD_TIMEOUT: Duration = Duration::from_secs(5);
const STATUS_EVERY: Duration = Duration::from_millis(250);
/// The most jobs of clients in progress.
const JOBS_MAX: usize = 4096;
const UPLOADS_MAX: u64 = 8;

/// What an operator has asked for. One runs at a time.
type OperatorTask = Box<dyn FnOnce(Rc<Tier<NodeTierIo>>) -> LocalBoxFuture<'static, ()> + Send>;

/// What the admin port has of the thread.
#[derive(Clone)]
pub struct BucketHandle {
    status: watch::Receiver<Status>,
    tasks: mpsc::Sender<OperatorTask>,
    restores: watch::Sender<BackgroundRestores>,
}

impl BucketHandle {
    pub fn status(&self) -> Status {
        self.status.borrow().clone()
    }

    pub async fn restore(&self, options: RestoreOptions) -> Result<BucketRestoreReport, String> {
        self.run(async move |tier| restore::run(&tier, options).await).await
    }

    pub async fn verify(&self, scope: Scope) -> Result<Findings, String> {
        self.run(async move |tier| tier.verify(&scope).await.map_err(|fault| fault.to_string())).await
    }

    pub async fn resume(&self) -> Result<bool, String> {
        self.run(async |tier| tier.resume().await.map_err(|fault| fault.to_string())).await
    }

    fn reserve(&self) -> Result<mpsc::Permit<'_, OperatorTask>, &'static str> {
        self.tasks.try_reserve().map_err(|_| "another restore or check of the bucket is under way")
    }

    async fn run<T: Send + 'static>(
        &self,
        task: impl AsyncFnOnce(Rc<Tier<NodeTierIo>>) -> Result<T, String> + Send + 'static,
    ) -> Result<T, String> {
        let (reply, report) = oneshot::channel();
        let task: OperatorTask = Box::new(|tier| Box::pin(async move { _ = reply.send(task(tier).await) }));
        self.reserve()?.send(task);
        report.await.map_err(|_| "the node is stopping")?
    }
}

/// A bucket whose credentials are read.
pub struct OpenedBucket(BucketClient);

fn open(config: &Remote) -> Result<Option<BucketClient>, String> {
    config
        .url
        .as_ref()
        .map(|url| BucketClient::open(config, url).map_err(|why| format!("cannot use {url}: {why}")))
        .transpose()
}

/// Returns why the credentials cannot be read. It changes nothing, so it creates no folder either.
pub fn check(config: &Remote) -> Option<String> {
    config.url.as_ref().filter(|url| !url.starts_with("file:")).and_then(|_| open(config).err())
}

impl OpenedBucket {
    /// A node that `is_new` does not start if the bucket refuses it. Any other has clients to serve, and only says so.
    pub fn new(config: &Remote, is_new: bool) -> Result<Option<Self>, NodeError> {
        if is_new && let Some(store) = open(config).map_err(NodeError::Bucket)? {
            let probe = move || {
                let runtime = executor::build().ok()?;
                let listed = runtime.block_on(async {
                    tokio::time::timeout(PROBE_TIMEOUT, store.list("owners", None)).await
                });
                runtime.shutdown_background();
                listed.ok()?.err()
            };
            // The caller may be within a runtime of its own.
            if let Ok(Some(Fault::Denied(why))) = CoreMask::of_main_thread().run(probe) {
                return Err(NodeError::Bucket(why));
            }
        }
        Ok(open(config).map_err(NodeError::Bucket)?.map(Self))
    }

    pub fn start(
        self,
        (config, cores, memory_bytes): (&Config, &[CoreId], u64),
        gates: &[Gate],
        commands: &mpsc::Sender<Command>,
        images: watch::Receiver<Arc<Image>>,
    ) -> std::io::Result<BucketHandle> {
        let (remote, half) = (&config.storage.remote, memory_bytes / 2);
        let object_bytes = remote.object_bytes.min(half / 2);
        let settings = Settings {
            node: config.cluster.node_id,
            interval: remote.interval,
            object_bytes,
            uploads_max: (half / object_bytes).min(UPLOADS_MAX) as usize,
            cache_bytes: half,
            defaults: config.topic_defaults(),
        };
        let mut safeguards = Safeguards::default();
        safeguards.is_drill = super::drill::Drill::of(&config.storage.data_dir).is_some();
        safeguards.delete_delay = remote.delete_delay;
        safeguards.scrub_bytes_per_second = remote.scrub_bytes_per_second;
        let ((shards, inbox), commands) = (side_thread::enter(gates), commands.downgrade());
        let ((status_sender, status), (tasks, queued)) =
            (watch::channel(Status::default()), mpsc::channel(1));
        let data_dir = config.storage.data_dir.clone();
        let seed = crate::entropy::entropy()?;
        let run = move |runtime: tokio::runtime::Runtime| {
            let (store, count) = (self.0, Cell::new(u64::from_ne_bytes(seed) >> 1));
            let node = NodeTierIo {
                store,
                shards,
                clients: RefCell::default(),
                pending: RefCell::default(),
                count,
                commands,
                images,
                data_dir,
                is_drill: safeguards.is_drill,
            };
            let tier = Tier::with_safeguards(node, settings, safeguards);
            LocalSet::new().block_on(&runtime, serve(tier, inbox, status_sender, queued));
            runtime.shutdown_background();
        };
        let prepare = || executor::build().map(|runtime| move || run(runtime));
        side_thread::spawn(["bucket", "bucket-call"], cores, prepare)?;
        Ok(BucketHandle { status, tasks, restores: watch::Sender::default() })
    }
}

async fn serve(
    tier: Rc<Tier<NodeTierIo>>,
    mut inbox: AnswerInbox,
    status: watch::Sender<Status>,
    mut tasks: mpsc::Receiver<OperatorTask>,
) {
    spawn_local(Rc::clone(&tier).run());
    let own = Rc::clone(&tier);
    spawn_local(async move {
        while let Some(task) = tasks.recv().await {
            task(Rc::clone(&own)).await;
        }
    });
    let (jobs, mut tick) = (Rc::new(()), tokio::time::interval(STATUS_EVERY));
    loop {
        let (shard, token, answer) = tokio::select! {
            Some(answer) = inbox.recv() => answer,
            _ = tick.tick() => match tier.world.images.has_changed() {
                Ok(_) => {
                    status.send_replace(tier.status());
                    continue;
                }
                Err(_) => return,
            },
        };
        if let Answer::Tier(notice) = &answer
            && let TierNotice::Job(to, partition, job) = TierNotice::clone(notice)
        {
            let (tier, jobs) = (Rc::clone(&tier), Rc::clone(&jobs));
            spawn_local(async move {
                let is_crowded = Rc::strong_count(&jobs) > JOBS_MAX;
                let answer =
                    if is_crowded { job.late() } else { Rc::clone(&tier).answer(partition, job).await };
                tier.world.shards[shard].submit(
                    Token(0),
                    partition,
                    Op::Tier(Box::new(TierCommand::Finish(to, answer))),
                );
            });
        } else if let Some(asker) = tier.world.pending.borrow_mut().remove(&token) {
            _ = asker.send(answer);
        }
    }
}

struct NodeTierIo {
    store: BucketClient,
    clients: RefCell<LiteMap<NodeId, NodeClient>>,
    shards: Vec<Visitor>,
    pending: RefCell<BTreeMap<Token, oneshot::Sender<Answer>>>,
    /// Begins at a random number.
    count: Cell<u64>,
    /// A strong sender would keep the node running after all its handles are dropped.
    commands: mpsc::WeakSender<Command>,
    images: watch::Receiver<Arc<Image>>,
    data_dir: PathBuf,
    is_drill: bool,
}

impl NodeTierIo {
    /// An operator's commands write without a claim, too.
    fn check_writable(&self) -> Result<(), Fault> {
        if self.is_drill { Err(Fault::Other(highwater_tier::DRILL.into())) } else { Ok(()) }
    }

    async fn command<T>(&self, command: impl FnOnce(oneshot::Sender<T>) -> Command) -> Option<T> {
        ask(&self.commands.upgrade()?, command).await
    }

    async fn submit(&self, shard: &Visitor, partition: PartitionId, op: Op) -> Option<Answer> {
        let (token, (reply, answer)) = (Token(self.random()), oneshot::channel());
        self.pending.borrow_mut().insert(token, reply);
        shard.submit(token, partition, op);
        let answer = tokio::time::timeout(SHARD_TIMEOUT, answer).await.ok().and_then(Result::ok);
        self.pending.borrow_mut().remove(&token);
        answer
    }
}

impl World for NodeTierIo {
    fn now(&self) -> Instant {
        clock::now()
    }

    fn wall_ms(&self) -> i64 {
        clock::wall_ms()
    }

    fn random(&self) -> u64 {
        self.count.replace(self.count.get() + 1)
    }

    fn spawn(&self, task: LocalBoxFuture<'static, ()>) {
        spawn_local(task);
    }

    async fn sleep(&self, time: Duration) {
        tokio::time::sleep(time).await;
    }

    async fn put(&self, name: &str, bytes: Bytes) -> Result<(), Fault> {
        self.check_writable()?;
        self.store.put(name, bytes).await
    }

    fn parallel_uploads(&self, object_bytes: u64) -> usize {
        self.store.uploads.limit(object_bytes)
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes, Fault> {
        self.store.get(name, range).await
    }

    async fn size(&self, name: &str) -> Result<u64, Fault> {
        self.store.size(name).await
    }

    async fn list(&self, folder: &str) -> Result<Vec<(String, u64)>, Fault> {
        Ok(self.list_dated(folder, None).await?.into_iter().map(|of| (of.name, of.bytes)).collect())
    }

    async fn list_dated(&self, folder: &str, after: Option<&str>) -> Result<Vec<Listed>, Fault> {
        self.store.list(folder, after).await
    }

    async fn delete(&self, names: Vec<String>) -> Result<(), Fault> {
        self.check_writable()?;
        self.store.delete(&names).await
    }

    fn image(&self) -> Arc<Image> {
        Arc::clone(&self.images.borrow())
    }

    async fn propose(&self, change: Change) -> Result<(), Fault> {
        match self.command(|reply| Command::Request { request: Request::Tier(change), reply }).await {
            Some(Reply::Store(result)) => result.map_err(|refusal| Fault::Other(refusal.to_string())),
            _ => Err(Fault::Other("the node is stopping".into())),
        }
    }

    async fn survey(&self) -> Vec<Backlog> {
        let survey =
            |shard| self.submit(shard, PartitionId::default(), Op::Tier(Box::new(TierCommand::Survey)));
        let mut all = Vec::new();
        for answer in join_all(self.shards.iter().map(survey)).await {
            if let Some(Answer::Tier(notice)) = answer
                && let TierNotice::Backlog(backlog) = *notice
            {
                all.extend(backlog);
            }
        }
        all
    }

    async fn run(&self, partition: PartitionId, op: Op) -> Answer {
        let refusal = Answer::refusal(&op, PartitionError::NotOwned);
        match self.image().local_shard(partition).and_then(|shard| self.shards.get(usize::from(shard.0))) {
            Some(shard) => self.submit(shard, partition, op).await.unwrap_or(refusal),
            None => refusal,
        }
    }

    async fn offsets(&self) -> Offsets {
        let mut all = Offsets::new();
        for of in self.command(|reply| Command::GroupOffsets { reply }).await.unwrap_or_default() {
            if let (Ok(index), Ok(offset)) = (of.partition.try_into(), of.offset.try_into()) {
                all.entry(of.group).or_default().insert((of.topic, index), offset);
            }
        }
        all
    }

    async fn is_group_deleted(&self, group: &str) -> bool {
        self.has_offsets(group).await == Some(false)
    }

    async fn fetch(
        &self,
        node: NodeId,
        partition: PartitionId,
        from: Offset,
        bytes_max: u32,
    ) -> Result<Option<ReadOut>, Fault> {
        self.fetch_from(node, partition, from, bytes_max).await.map_err(Fault::Other)
    }

    fn disk_free_bytes(&self) -> Option<u64> {
        super::data_dir::space(&self.data_dir.join(super::data_dir::PARTITIONS)).map(|(_, free)| free)
    }
}
