//! A worker of a share group within the process.

mod calls;
mod taking;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use highwater_queues::wire::{AckRange, AcknowledgeType, AcquiredRange, QueueReply, QueueRequest};
use highwater_shards::ids::{Offset, TopicId};
use tokio::sync::{Mutex, watch};

use self::calls::{WorkerCalls, change};
use self::taking::TakeState;
use super::handle_env::HandleEnv;
use super::rights::HandleRights;
use super::{Records, remote_changes};
use crate::handle::{Error, ErrorKind, Pending, Result};
use crate::kafka::messages::fetch::PartitionData;
use crate::metadata::command::Edit;
use crate::metadata::request::{ConfigChange, ConfigOp};

/// Builds a [`Queue`]. `Engine::queue` returns it.
#[derive(Debug)]
#[must_use = "call `open`"]
pub struct QueueBuilder {
    env: Arc<HandleEnv>,
    group: String,
    topic: String,
    settings: Vec<ConfigChange>,
    rights: HandleRights,
}

impl QueueBuilder {
    #[doc(hidden)]
    pub fn new(env: &Arc<HandleEnv>, group: &str, topic: &str) -> Self {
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
        if env.stop.has_begun() {
            return Pending::ready(Err(Error::stopped()));
        }
        Pending::begun(async move {
            let topic = env.image().topic(&topic).cloned().ok_or_else(|| Error::no_topic(&topic))?;
            super::service::check_ordinary(&topic)?;
            if !settings.is_empty() {
                rights.check_settings(&env, &group, &mut settings)?;
                match env.remote {
                    Some(_) => {
                        let configured = remote_changes::configure(&env, &group, settings);
                        env.unless_stopped(configured).await.map_err(Error::unknown)??;
                    }
                    None => change(&env, &group, Edit::Configure(settings)).await?,
                }
            }
            let calls = WorkerCalls::open(&env, &group, topic).await?;
            env.unless_stopped(calls.find_starts()).await?;
            let (current, calls) = watch::channel(calls);
            let worker = Worker { current, taking: TakeState::default(), knows_of_deletion: false };
            Ok(Queue { calls, worker: Arc::new(Mutex::new(worker)) })
        })
    }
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
    /// A topic that is made again has other jobs at the same offsets.
    topic: TopicId,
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
    calls: watch::Receiver<Arc<WorkerCalls>>,
    worker: Arc<Mutex<Worker>>,
}

impl fmt::Debug for Queue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let calls = self.calls();
        write!(f, "a worker of group {:?} on topic {}", calls.group, calls.topic.name)
    }
}

/// What a [`Queue::take`] leaves for the next one, even if it is dropped.
struct Worker {
    /// The calls to the topic, which are replaced when that is made again.
    current: watch::Sender<Arc<WorkerCalls>>,
    taking: TakeState,
    knows_of_deletion: bool,
}

impl Worker {
    async fn take(&mut self, count: usize) -> Result<Vec<Job>> {
        let mut calls = Arc::clone(&self.current.borrow());
        if self.knows_of_deletion {
            calls = calls.reopen().await?;
            self.current.send_replace(Arc::clone(&calls));
            self.knows_of_deletion = false;
        }
        loop {
            if let Err(deleted) = calls.check_topic() {
                (self.taking, self.knows_of_deletion) = (TakeState::default(), true);
                return Err(deleted);
            }
            if let Some(jobs) = self.taking.take(&calls, count).await? {
                return Ok(jobs);
            }
        }
    }
}

fn jobs(calls: &WorkerCalls, partition: u32, acquired: &[AcquiredRange], records: Bytes) -> Result<Vec<Job>> {
    let read = super::record::fetched(&PartitionData { records: Some(records), ..PartitionData::default() });
    let records = Records::new(&calls.topic.name, partition, Offset(0), read)?;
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
        topic: calls.topic.id,
    });
    let jobs = Vec::from_iter(jobs);
    if !jobs.iter().map(|job| job.offset).eq(acquired.iter().flat_map(|run| run.first..=run.last)) {
        let why =
            "the leader has sent other records than it has locked; they come again when their locks expire";
        return Err(Error::new(ErrorKind::Damaged, why).about(&calls.topic.name, partition));
    }
    Ok(jobs)
}

impl Queue {
    fn calls(&self) -> Arc<WorkerCalls> {
        Arc::clone(&self.calls.borrow())
    }

    /// Waits for jobs, and returns between one and `count` of them. Each is locked for this worker until it is settled
    /// or its lock expires. No job is lost if the result is dropped before it is ready. Takes that are
    /// waited for have their turns one after the other, so drop one that you give up.
    ///
    /// If the topic is deleted, this fails once with [`ErrorKind::Unknown`]. After that it waits for a new topic of that
    /// name, and takes its jobs from the start.
    ///
    /// It also fails with that kind if the group or its offsets are deleted. Jobs of a deleted topic can no longer be
    /// settled.
    ///
    /// If a partition's leader does not answer for 100 ms, this asks the next partition. Jobs that still arrive from the
    /// slow leader stay locked, and a later call returns them.
    ///
    /// Jobs are dropped if another worker may have them: if they were asked for a whole lock duration ago, or if their
    /// partition has had an election or a restart of its leader since. They are delivered again, and an expired lock counts
    /// as a delivery. A `Remote` holds such jobs back until a node has told it of the leader. It also has to ask for the
    /// lock duration, and returns jobs of any age if it gets no answer within 1 s.
    pub fn take(&self, count: usize) -> Pending<Vec<Job>> {
        let (env, worker) = (Arc::clone(&self.calls().env), Arc::clone(&self.worker));
        Pending::new(async move {
            let take = async {
                let mut worker = worker.lock().await;
                let queue = worker.current.clone();
                tokio::select! {
                    biased;
                    () = queue.closed() => Err(Error::new(ErrorKind::Invalid, "the queue was dropped, and takes no more jobs")),
                    jobs = worker.take(count.max(1)) => jobs,
                }
            };
            env.unless_stopped(take).await?
        })
    }

    /// Finishes jobs. Once that has succeeded, they never come again. If a lock has expired or a leader has changed, it
    /// fails with [`ErrorKind::Evicted`], and the jobs of that partition come again.
    ///
    /// Success means that the jobs are finished, not that this worker alone has done them: a job that is finished
    /// already, like all before it in its partition, is confirmed to any worker, as in Kafka.
    ///
    /// A late `release`, `reject` or `renew` gives the same results, and changes nothing.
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
        let calls = self.calls();
        if calls.env.stop.has_begun() {
            return Pending::ready(Err(Error::stopped()));
        }
        let mut places = Vec::from_iter(jobs.into_iter().map(|job| (job.topic, job.partition, job.offset)));
        if places.iter().any(|(topic, ..)| *topic != calls.topic.id) {
            let words = format!("these jobs are not from the present topic `{}`", calls.topic.name);
            return Pending::ready(Err(Error::new(ErrorKind::Unknown, words)));
        }
        places.sort_unstable();
        let mut all = BTreeMap::new();
        for (_, index, offset) in places {
            AckRange { first: offset, last: offset, kind }.push(all.entry(index).or_default());
        }
        let indexes = Vec::from_iter(all.keys().copied());
        let call = |(index, acks)| calls.call(index, QueueRequest::Settle(acks));
        let replies = join_all(Vec::from_iter(all.into_iter().map(call)));
        Pending::new(async move {
            let replies = calls.env.unless_stopped(replies).await.map_err(Error::unknown)?;
            indexes.into_iter().zip(replies).try_for_each(|(index, reply)| {
                let error = |kind, words| Error::new(kind, format!("{}/{index}: {words}", calls.topic.name));
                match reply?.0 {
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
        let calls = self.calls();
        if calls.env.is_inherited() {
            return;
        }
        let left = calls.leave();
        // A stop that follows waits for these calls.
        Arc::clone(&calls.env).spawn(async move { _ = calls.env.unless_stopped(left).await });
    }
}
