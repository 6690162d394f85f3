//! The calls of one worker to the leaders of one topic.

#![expect(clippy::disallowed_types, reason = "driver: answers arrive on other threads")]

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use highwater_queues::wire::{QueueCall, QueueReply, QueueRequest, TakeLimits};
use highwater_shards::ids::{LeaderEpoch, NodeId, PartitionIndex};
use highwater_shards::mail::{Answer, Op, PartitionError};
use tokio::sync::Notify;

use crate::handle::{Error, ErrorKind, Result};
use crate::handle_env::HandleEnv;
use crate::leader_calls::LeaderCalls;
use crate::metadata::command::{Edit, QueueChange};
use crate::metadata::group_config::ShareSettings;
use crate::metadata::image::Topic;
use crate::metadata::request::{Reply, Request};
use crate::stop::{AcceptedWork, Undone};
use crate::{remote_changes, service};

/// Another node responds in order, so watches have connections of their own: one for each partition, up to so many.
const WATCH_ROUTES_MAX: usize = 16;
/// How long a watch lasts, and how long if it holds up others on its connection.
const WATCH_MS: u32 = 2000;
const SHARED_WATCH_MS: u32 = 100;
/// A partition whose leader does not serve it is asked again after this time.
pub(super) const RETRY_BACKOFF: Duration = Duration::from_millis(10);
/// How long a new worker waits for the leaders to serve its group.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a process without a node looks for a deleted topic's successor.
const LOOKUP_EVERY: Duration = Duration::from_millis(500);

/// A leader's reply, with its records. It is [`QueueReply::Doubtful`] if none has come.
pub(super) type Replied = Result<(QueueReply, Bytes)>;

pub(super) struct WorkerCalls {
    pub env: Arc<HandleEnv>,
    pub group: String,
    /// The topic as it was at the opening.
    pub topic: Arc<Topic>,
    worker: u64,
    leaders: LeaderCalls,
    watched_leaders: Vec<LeaderCalls>,
    /// While the worker waits for jobs: the partitions whose watches have ended, and that it has not asked yet.
    woken: Mutex<Option<BTreeSet<u32>>>,
    settlements: Arc<Settlements>,
}

/// How many calls that settle jobs have no answer yet, and how many have failed since a stop began.
#[derive(Default)]
struct Settlements {
    open: AtomicUsize,
    failed: AtomicUsize,
    on_last_answer: Notify,
}

impl Settlements {
    async fn all_answered(&self) {
        loop {
            let last_answer = self.on_last_answer.notified();
            if self.open.load(Ordering::SeqCst) == 0 {
                return;
            }
            last_answer.await;
        }
    }
}

/// Counts a settlement as open until it is dropped.
struct OpenSettlement {
    of: Arc<Settlements>,
    is_done: bool,
}

impl OpenSettlement {
    fn on_answer(mut self, answer: &Answer) {
        self.is_done = matches!(answer, Answer::Called(Ok(bytes)) if matches!(QueueReply::decode(bytes).0, QueueReply::Done));
    }
}

impl Drop for OpenSettlement {
    fn drop(&mut self) {
        self.of.failed.fetch_add(usize::from(!self.is_done), Ordering::SeqCst);
        if self.of.open.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.of.on_last_answer.notify_waiters();
        }
    }
}

impl AcceptedWork for WorkerCalls {
    fn finish(self: Arc<Self>) -> BoxFuture<'static, Result<()>> {
        self.settlements.failed.store(0, Ordering::SeqCst);
        Box::pin(async move {
            while !self.leave().await && !self.env.has_stopped() {
                self.env.sleep(RETRY_BACKOFF).await;
            }
            if self.settlements.failed.load(Ordering::SeqCst) == 0 {
                return Ok(());
            }
            Err(Error::new(ErrorKind::NotAvailable, self.unsettled()))
        })
    }

    fn abandon(&self) -> Undone {
        let Settlements { open, failed, .. } = &*self.settlements;
        if open.load(Ordering::SeqCst) + failed.load(Ordering::SeqCst) > 0 {
            return Undone::Work(self.unsettled());
        }
        Undone::Leaving(format!(
            "a worker of the share group {:?} has not left, so its jobs come again when their locks expire",
            self.group
        ))
    }
}

/// Changes a share group through the control core of this process's node.
pub(super) async fn change(env: &HandleEnv, group: &str, edit: Edit) -> Result<()> {
    match (env.control)(Request::Queues(vec![QueueChange { group: group.to_owned(), edit }])).await {
        Some(Reply::AlterConfigs(mut all)) if all.len() == 1 => all.remove(0).map_err(Error::refused),
        _ => Err(Error::stopped()),
    }
}

/// Marks a worker as waiting for jobs, until it is dropped.
pub(super) struct Taking<'a>(&'a WorkerCalls);

impl Drop for Taking<'_> {
    fn drop(&mut self) {
        let woken = self.0.woken().take();
        woken.into_iter().flatten().for_each(|index| self.0.wake_another(index));
    }
}

impl WorkerCalls {
    /// Makes the group a consumer of the topic, if it is none yet.
    pub async fn open(env: &Arc<HandleEnv>, group: &str, topic: Arc<Topic>) -> Result<Arc<Self>> {
        match env.remote {
            Some(_) => remote_changes::open_queue(env, group, &topic).await?,
            None => change(env, group, Edit::Open(Some(topic.id))).await?,
        }
        let leaders = || LeaderCalls::new(&topic, env);
        let watched = topic.partitions.len().min(WATCH_ROUTES_MAX);
        let calls = Arc::new(Self {
            env: Arc::clone(env),
            group: group.to_owned(),
            worker: env.random()? as u64,
            leaders: leaders(),
            watched_leaders: std::iter::repeat_with(leaders).take(watched).collect(),
            woken: Mutex::default(),
            settlements: Arc::default(),
            topic,
        });
        env.stop.register(&calls).map(|()| calls)
    }

    fn unsettled(&self) -> String {
        format!("the share group {:?} may get settled jobs again", self.group)
    }

    /// Releases the worker's jobs at once. The result is ready when that and all settlements are answered, and says
    /// whether each leader has heard of it. A partition without a leader has no locks.
    pub fn leave(&self) -> impl Future<Output = bool> + Send + use<> {
        let led = (0..self.partitions()).filter(|index| self.leader(*index).is_some());
        let left = join_all(led.map(|index| self.call(index, QueueRequest::Leave)));
        let settlements = Arc::clone(&self.settlements);
        async move {
            let replies = left.await;
            settlements.all_answered().await;
            !replies.iter().any(|reply| matches!(reply, Ok((QueueReply::Doubtful, _))))
        }
    }

    /// Waits for a new topic of the same name, and opens that. The cluster has the group begin at its start.
    pub async fn reopen(&self) -> Result<Arc<Self>> {
        let mut images = self.env.images.clone();
        loop {
            let topic = images.borrow_and_update().topic(&self.topic.name).cloned();
            let Some(topic) = topic else {
                match self.env.timeout(LOOKUP_EVERY, images.changed()).await {
                    Some(changed) => changed.map_err(|_| Error::stopped())?,
                    None => self.env.mark_metadata_stale(),
                }
                continue;
            };
            service::check_ordinary(&topic)?;
            let (id, opened) = (topic.id, Self::open(&self.env, &self.group, topic).await);
            if opened.is_ok() || self.env.image().topic_by_id(id).is_some() {
                return opened;
            }
        }
    }

    /// Waits until the leaders serve the group. One that begins at the end must have found it before the caller publishes.
    pub async fn find_starts(self: &Arc<Self>) {
        let find = |index| async move {
            while self
                .call(index, QueueRequest::Describe)
                .await
                .is_ok_and(|(reply, _)| !matches!(reply, QueueReply::Status(_)))
            {
                self.env.sleep(RETRY_BACKOFF).await;
            }
        };
        self.env.timeout(START_TIMEOUT, join_all((0..self.partitions()).map(find))).await;
    }

    pub fn check_topic(&self) -> Result<()> {
        self.leaders.routes.check_topic()
    }

    pub fn partitions(&self) -> u32 {
        self.env.image().topic_by_id(self.topic.id).map_or(0, |topic| topic.partitions.len() as u32)
    }

    /// Returns how long the group's locks last, unless no node tells that to a process without one.
    pub async fn lock_duration(self: Arc<Self>) -> Option<Duration> {
        match self.env.remote {
            Some(_) => remote_changes::lock_duration(&self.env, &self.group).await,
            None => Some(ShareSettings::of(self.env.image().config_of_group(&self.group)).lock),
        }
    }

    pub fn leader(&self, index: u32) -> Option<NodeId> {
        self.env.image().partition(self.topic.partition_id(PartitionIndex(index)))?.leader
    }

    pub fn leader_epoch(&self, index: u32) -> Option<LeaderEpoch> {
        Some(self.env.image().partition(self.topic.partition_id(PartitionIndex(index)))?.leader_epoch)
    }

    /// Returns a partition's leader, if that is another node.
    pub fn far_leader(&self, index: u32) -> Option<NodeId> {
        self.leader(index).filter(|leader| *leader != self.env.node)
    }

    fn woken(&self) -> MutexGuard<'_, Option<BTreeSet<u32>>> {
        self.woken.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn begin_taking(&self) -> Taking<'_> {
        *self.woken() = Some(BTreeSet::new());
        Taking(self)
    }

    /// The leader wakes one worker at a time, so one that is busy passes that on.
    fn wake_another(&self, index: u32) {
        self.tell(index, QueueRequest::Take(TakeLimits::default()));
    }

    fn op(&self, verb: QueueRequest) -> Op {
        Op::Call(QueueCall::new(&self.group, self.worker, verb).encode())
    }

    /// Sends a call whose reply is of no interest.
    pub fn tell(&self, index: u32, verb: QueueRequest) {
        self.leaders.tell(index, self.op(verb));
    }

    /// Sends a call at once.
    pub fn call(&self, index: u32, verb: QueueRequest) -> BoxFuture<'static, Replied> {
        if let (QueueRequest::Take(_), Some(woken)) = (&verb, &mut *self.woken()) {
            woken.remove(&index);
        }
        let settlement = matches!(verb, QueueRequest::Settle(_)).then(|| {
            self.settlements.open.fetch_add(1, Ordering::SeqCst);
            OpenSettlement { of: Arc::clone(&self.settlements), is_done: false }
        });
        let observe = move |answer: &Answer| settlement.into_iter().for_each(|open| open.on_answer(answer));
        let (answer, topic) = (self.leaders.call(index, self.op(verb), observe), Arc::clone(&self.topic));
        Box::pin(async move {
            match answer.await? {
                Some(Answer::Called(Ok(bytes))) => Ok(QueueReply::decode(&bytes)),
                Some(Answer::Called(Err(PartitionError::Denied))) => Err(Error::denied(&topic.name)),
                _ => Ok((QueueReply::Doubtful, Bytes::new())),
            }
        })
    }

    /// Is ready when a partition may have jobs.
    pub fn watch(self: &Arc<Self>, index: u32) -> impl Future<Output = ()> + Send + use<> {
        let routes = self.watched_leaders.len();
        let is_shared = self.partitions() as usize > routes && self.far_leader(index).is_some();
        let watch = self.op(QueueRequest::Watch(if is_shared { SHARED_WATCH_MS } else { WATCH_MS }));
        let calls = Arc::downgrade(self);
        let on_wake = move |_: &Answer| {
            let Some(calls) = calls.upgrade() else { return };
            // A shard does not wait for the worker's thread. At worst, another worker wakes for nothing.
            let is_taking = calls
                .woken
                .try_lock()
                .is_ok_and(|mut woken| woken.as_mut().map(|woken| woken.insert(index)).is_some());
            if !is_taking {
                calls.wake_another(index);
            }
        };
        let answer = self.watched_leaders[index as usize % routes].call(index, watch, on_wake);
        async { drop(answer.await) }
    }
}
