//! A worker of a share group within the process.

mod calls;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::{BoxFuture, FutureExt as _, join_all};
use futures_util::stream::FuturesUnordered;
use highwater_queues::wire::{
    AckRange, AcknowledgeType, AcquiredRange, QueueReply, QueueRequest, TakeLimits,
};
use highwater_shards::ids::Offset;
use tokio::sync::{Mutex, oneshot};

use self::calls::WorkerCalls;
use super::handle_env::HandleEnv;
use super::rights::HandleRights;
use super::{Records, service};
use crate::handle::{Error, ErrorKind, Pending, Result};
use crate::kafka::messages::fetch::PartitionData;
use crate::metadata::command::{Edit, QueueChange};
use crate::metadata::request::{self, ConfigChange, ConfigOp, Request};

const TAKE_BYTES: u32 = 8 << 20;
/// A partition whose leader does not serve it is asked again after this time.
const RETRY_BACKOFF: Duration = Duration::from_millis(10);
/// How long a watch lasts, and how long if it holds up others on its connection.
const WATCH_MS: u32 = 2000;
const SHARED_WATCH_MS: u32 = 100;

/// Builds a [`Queue`]. [`Engine::queue`](super::Engine::queue) returns it.
#[derive(Debug)]
#[must_use = "call `open`"]
pub struct QueueBuilder {
    env: Arc<HandleEnv>,
    group: String,
    topic: String,
    settings: Vec<ConfigChange>,
    rights: HandleRights,
}

async fn change(env: &HandleEnv, group: &str, edit: Edit) -> Result<()> {
    match env.client.ask(Request::Queues(vec![QueueChange { group: group.to_owned(), edit }])).await {
        Some(request::Reply::AlterConfigs(mut all)) if all.len() == 1 => {
            all.remove(0).map_err(Error::refused)
        }
        _ => Err(Error::stopped()),
    }
}

impl QueueBuilder {
    pub(super) fn new(env: &Arc<HandleEnv>, group: &str, topic: &str) -> Self {
        Self {
            env: Arc::clone(env),
            group: group.to_owned(),
            topic: topic.to_owned(),
            settings: Vec::new(),
            rights: HandleRights::ALL,
        }
    }

    pub(super) fn within(self, rights: HandleRights) -> Self {
        Self { rights, ..self }
    }

    /// Sets one of the group's settings, such as `share.record.lock.duration.ms`, for all of its workers.
    pub fn setting(mut self, name: &str, value: impl ToString) -> Self {
        self.settings.push(ConfigChange { key: name.to_owned(), op: ConfigOp::Set(value.to_string()) });
        self
    }

    /// Makes the group a consumer of the topic, if it is none yet. Fails if there is no such topic, if a setting is
    /// invalid, or if a consumer group has the name.
    pub fn open(self) -> Pending<Queue> {
        let Self { env, group, topic, mut settings, rights } = self;
        Pending::begun(async move {
            let topic = env.image().topic(&topic).cloned().ok_or_else(|| Error::no_topic(&topic))?;
            service::check_ordinary(&topic)?;
            if !settings.is_empty() {
                rights.check_settings(&env, &group, &mut settings)?;
                change(&env, &group, Edit::Configure(settings)).await?;
            }
            change(&env, &group, Edit::Open(Some(topic.id))).await?;
            let worker = crate::entropy::entropy()
                .map_err(|error| Error::new(ErrorKind::Environment, error.to_string()))?;
            let calls = WorkerCalls::new(&env, group, &topic, u64::from_ne_bytes(worker));
            // A group that begins at the end must have found it before the caller publishes.
            let mut rests = 0..1000;
            for index in 0..topic.partitions.len() as u32 {
                while !matches!(calls.call(index, QueueRequest::Describe).await.0, QueueReply::Status(_))
                    && rests.next().is_some()
                {
                    rest(&env).await;
                }
            }
            Ok(Queue { calls, take_state: Arc::default() })
        })
    }
}

fn rest(env: &HandleEnv) -> impl Future<Output = ()> + use<> {
    let (wake, woken) = oneshot::channel();
    env.timer().after(RETRY_BACKOFF, move || _ = wake.send(()));
    woken.map(drop)
}

/// A record that a [`Queue`] has locked for its caller.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Job {
    /// The record's partition.
    pub partition: u32,
    /// Its offset there.
    pub offset: u64,
    /// Which delivery of the record this is, from 1.
    pub delivery: u16,
    /// Its timestamp, in ms since 1970.
    pub timestamp_ms: i64,
    /// Its key.
    pub key: Option<Bytes>,
    /// Its value.
    pub value: Option<Bytes>,
    /// Its headers.
    pub headers: Vec<(Bytes, Option<Bytes>)>,
}

/// One worker of a share group. Any number of them, on any nodes, share the records of a topic with each other and with
/// Kafka's share consumers. Dropping it releases its jobs.
///
/// ```no_run
/// # fn work(engine: &highwater::Engine) -> highwater::Result<()> {
/// let queue = engine.queue("mailers", "mails").setting("share.auto.offset.reset", "earliest").open().wait()?;
/// loop {
///     let jobs = queue.take(100).wait()?;
///     jobs.iter().for_each(|job| println!("{:?}", job.value));
///     queue.accept(&jobs).wait()?;
/// }
/// # }
/// ```
pub struct Queue {
    calls: Arc<WorkerCalls>,
    take_state: Arc<Mutex<TakeState>>,
}

impl fmt::Debug for Queue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a worker of group {:?} on topic {}", self.calls.group, self.calls.topic)
    }
}

/// What a [`Queue::take`] leaves for the next one, even if it is dropped.
#[derive(Default)]
struct TakeState {
    partitions: u32,
    /// The partitions to ask, and those that are watched or rest.
    due: VecDeque<u32>,
    waiting: FuturesUnordered<BoxFuture<'static, u32>>,
    taking: Option<(u32, BoxFuture<'static, (QueueReply, Bytes)>)>,
    jobs: Vec<Job>,
}

impl TakeState {
    async fn take(&mut self, calls: &WorkerCalls, count: usize) -> Result<Vec<Job>> {
        while self.jobs.is_empty() {
            if calls.env.has_stopped() {
                return Err(Error::stopped());
            }
            if let Some((index, reply)) = &mut self.taking {
                let (index, (reply, records)) = (*index, reply.await);
                self.taking = None;
                self.on_reply(calls, index, reply, records)?;
                continue;
            }
            calls.routes.check_topic()?;
            let partitions = calls.env.partitions(&calls.topic) as u32;
            self.due.extend(std::mem::replace(&mut self.partitions, partitions)..partitions);
            self.due.extend(std::iter::from_fn(|| self.waiting.next().now_or_never()?));
            match self.due.pop_front() {
                Some(index) => {
                    let want = TakeLimits {
                        records: count.try_into().unwrap_or(u32::MAX),
                        bytes: TAKE_BYTES,
                        has_company: false,
                    };
                    self.taking = Some((index, calls.call(index, QueueRequest::Take(want))));
                }
                None => self.due.extend(self.waiting.next().await),
            }
        }
        let rest = self.jobs.split_off(count.min(self.jobs.len()));
        Ok(std::mem::replace(&mut self.jobs, rest))
    }

    fn on_reply(&mut self, calls: &WorkerCalls, index: u32, reply: QueueReply, records: Bytes) -> Result<()> {
        match reply {
            QueueReply::Taken { acquired, .. } if acquired.is_empty() => {
                let is_shared =
                    self.partitions as usize > calls.watch_routes() && !calls.routes.is_led_here(index);
                let watch = calls
                    .call(index, QueueRequest::Watch(if is_shared { SHARED_WATCH_MS } else { WATCH_MS }));
                self.waiting.push(watch.map(move |_| index).boxed());
            }
            QueueReply::Taken { acquired, .. } => {
                self.due.push_back(index);
                self.jobs = jobs(calls, index, &acquired, records)?;
            }
            _ => {
                self.waiting.push(rest(&calls.env).map(move |()| index).boxed());
                let id = calls.routes.id;
                if calls
                    .env
                    .image()
                    .share_groups
                    .get(calls.group.as_str())
                    .is_none_or(|group| !group.contains_key(&id))
                {
                    calls.routes.check_topic()?;
                    let words = format!("the share group {:?} was deleted, or its offsets", calls.group);
                    return Err(Error::new(ErrorKind::Unknown, words));
                }
            }
        }
        Ok(())
    }
}

fn jobs(calls: &WorkerCalls, partition: u32, acquired: &[AcquiredRange], records: Bytes) -> Result<Vec<Job>> {
    let read = super::record::fetched(&PartitionData { records: Some(records), ..PartitionData::default() });
    let records = Records::new(&calls.topic, partition, Offset(0), read)?;
    let counts = acquired.iter().flat_map(|run| (run.first..=run.last).map(|_| run.count));
    let jobs = records.iter().zip(counts).map(|(record, delivery)| Job {
        partition,
        offset: record.offset(),
        delivery,
        timestamp_ms: record.timestamp_ms(),
        key: record.key().map(|key| record.share(key)),
        value: record.value_bytes(),
        headers: record
            .headers()
            .map(|(name, value)| (record.share(name), value.map(|value| record.share(value))))
            .collect(),
    });
    Ok(jobs.collect())
}

impl Queue {
    /// Waits for jobs, and returns between one and `count` of them. Each is locked for this worker until it is settled
    /// or its lock expires. No job is lost if the result is dropped before it is ready.
    pub fn take(&self, count: usize) -> Pending<Vec<Job>> {
        let (calls, take_state) = (Arc::clone(&self.calls), Arc::clone(&self.take_state));
        Pending::new(async move {
            let mut take_state = take_state.lock().await;
            calls.is_taking.store(true, Ordering::Relaxed);
            let jobs = take_state.take(&calls, count.max(1)).await;
            calls.is_taking.store(false, Ordering::Relaxed);
            jobs
        })
    }

    /// Finishes jobs. Once that has succeeded, they never come again. If a lock has expired or a leader has changed, it
    /// fails with [`ErrorKind::Evicted`], and the jobs of that partition come again.
    pub fn accept<'a>(&self, jobs: impl IntoIterator<Item = &'a Job>) -> Pending<()> {
        self.settle(jobs, AcknowledgeType::Accept)
    }

    /// Gives jobs back, for another delivery.
    pub fn release<'a>(&self, jobs: impl IntoIterator<Item = &'a Job>) -> Pending<()> {
        self.settle(jobs, AcknowledgeType::Release)
    }

    /// Gives jobs up. They become dead letters, if the group has a topic for those.
    pub fn reject<'a>(&self, jobs: impl IntoIterator<Item = &'a Job>) -> Pending<()> {
        self.settle(jobs, AcknowledgeType::Reject)
    }

    /// Restarts the locks of jobs that need more time.
    pub fn renew<'a>(&self, jobs: impl IntoIterator<Item = &'a Job>) -> Pending<()> {
        self.settle(jobs, AcknowledgeType::Renew)
    }

    fn settle<'a>(&self, jobs: impl IntoIterator<Item = &'a Job>, kind: AcknowledgeType) -> Pending<()> {
        let mut places = Vec::from_iter(jobs.into_iter().map(|job| (job.partition, job.offset)));
        places.sort_unstable();
        let mut all = BTreeMap::new();
        for (index, offset) in places {
            AckRange { first: offset, last: offset, kind }.push(all.entry(index).or_default());
        }
        let topic = Arc::clone(&self.calls.topic);
        let call = |(index, acks)| {
            self.calls.call(index, QueueRequest::Settle(acks)).map(move |(reply, _)| (index, reply))
        };
        let replies = join_all(Vec::from_iter(all.into_iter().map(call)));
        Pending::new(async move {
            replies.await.into_iter().try_for_each(|(index, reply)| {
                let error = |kind, words| Error::new(kind, format!("{topic}/{index}: {words}"));
                match reply {
                    QueueReply::Done => Ok(()),
                    QueueReply::NotHeld => {
                        Err(error(ErrorKind::Evicted, "a lock has expired, or the leader has changed"))
                    }
                    QueueReply::NoRenewal => {
                        Err(error(ErrorKind::Invalid, "the group does not allow renewing locks"))
                    }
                    _ => Err(error(
                        ErrorKind::NotAvailable,
                        "its leader has not confirmed this, so the jobs may come again",
                    )
                    .unknown()),
                }
            })
        })
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        (0..self.calls.env.partitions(&self.calls.topic) as u32)
            .for_each(|index| self.calls.tell(index, QueueRequest::Leave));
    }
}
