//! How a worker finds jobs in the partitions of one topic.
//!
//! It asks one partition at a time, so that it locks no more jobs than the program wants. Only if that one is silent does
//! it ask the next as well. Jobs that then come late wait here for a later take, but no longer than their locks last:
//! after that, another worker may have finished them.

use std::collections::{BTreeMap, VecDeque};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::{BoxFuture, FutureExt as _};
use futures_util::stream::FuturesUnordered;
use highwater_queues::wire::{AckRange, AcknowledgeType, QueueReply, QueueRequest, TakeLimits};
use highwater_shards::ids::{LeaderEpoch, NodeId};
use highwater_shards::time::Instant;

use super::calls::{RETRY_BACKOFF, Replied, WorkerCalls};
use super::{Job, jobs};
use crate::coordinator::{Coordinator, REQUEST_TIMEOUT};
use crate::handle::{Error, ErrorKind, Result};
use crate::remote_changes;
use crate::timer::Sleep;

const TAKE_BYTES: u32 = 8 << 20;
/// How long a partition may be silent before the next one is asked.
const PATIENCE: Duration = Duration::from_millis(100);
/// The least time between two questions to the coordinator.
const INQUIRY_PAUSE: Duration = Duration::from_millis(250);
/// No group has shorter locks, so younger jobs need no look at its settings.
const LOCK_DURATION_MIN: Duration = Duration::from_secs(1);
/// No leader is replaced, and no job finished at its successor, in less time.
const ELECTION_MIN: Duration = Duration::from_millis(10);

/// Each partition is in one of `due`, `waiting` and `asked`.
#[derive(Default)]
pub(super) struct TakeState {
    partitions: u32,
    /// The partitions to ask, and those that are watched or rest.
    due: VecDeque<u32>,
    waiting: FuturesUnordered<BoxFuture<'static, u32>>,
    asked: BTreeMap<u32, AskedTake>,
    /// Each reply comes with its partition.
    replies: FuturesUnordered<BoxFuture<'static, (u32, Replied)>>,
    /// The partition that was asked last, and until when no other is.
    awaited: Option<(u32, Instant)>,
    /// Fires at that time at the latest. It is not moved for each take.
    alarm: Option<Sleep>,
    /// The coordinator's answer to whether the group still exists, and when it may be asked again.
    inquiry: Option<BoxFuture<'static, Result<()>>>,
    next_inquiry: Option<Instant>,
    locked: Option<LockedJobs>,
}

/// A take that a partition has not replied to.
struct AskedTake {
    /// The leader, if that is another node.
    far_leader: Option<NodeId>,
    /// The locks began in no earlier epoch, and end with theirs even if the same node leads again.
    epoch: Option<LeaderEpoch>,
    /// The locks began no earlier. The reply's arrival would be no bound, since the network may have held it up.
    at: Instant,
}

/// The jobs of one reply that no take has returned yet.
struct LockedJobs {
    jobs: Vec<Job>,
    partition: u32,
    asked: AskedTake,
    /// The group's setting. The lookups are kept here, so that a dropped take does not begin them again.
    lock_duration: Option<Duration>,
    lookup: Option<BoxFuture<'static, Option<Duration>>>,
    epoch_lookup: Option<BoxFuture<'static, ()>>,
}

impl LockedJobs {
    async fn may_have_expired(&mut self, calls: &Arc<WorkerCalls>) -> bool {
        let age = || calls.env.now().since(self.asked.at);
        if self.lock_duration.is_none() && age() >= LOCK_DURATION_MIN {
            self.lookup.get_or_insert_with(|| Arc::clone(calls).lock_duration().boxed());
            // Without the setting the jobs are kept. Dropped ones could stay locked for hours.
            self.lock_duration = Some(some(&mut self.lookup).await.unwrap_or(Duration::MAX));
        }
        self.lock_duration.is_some_and(|duration| age() >= duration)
    }

    /// An idle `Remote` hears of an election only after seconds, so it asks about jobs that an earlier take has left.
    async fn look_up_epoch(&mut self, calls: &Arc<WorkerCalls>, take_began: Instant) {
        if calls.env.remote.is_some() && self.asked.at + ELECTION_MIN < take_began {
            let calls = Arc::clone(calls);
            let lookup = async move {
                while calls.env.load_topic(&calls.topic.name).await.is_err_and(|error| error.is_retriable())
                    && !calls.env.stop.has_begun()
                {
                    calls.env.sleep(INQUIRY_PAUSE).await;
                }
            };
            self.epoch_lookup.get_or_insert_with(|| lookup.boxed());
            some(&mut self.epoch_lookup).await;
        }
    }

    fn release(&self, calls: &WorkerCalls) {
        let mut acks = Vec::new();
        for &Job { offset, .. } in &self.jobs {
            AckRange { first: offset, last: offset, kind: AcknowledgeType::Release }.push(&mut acks);
        }
        calls.tell(self.partition, QueueRequest::Settle(acks));
    }
}

async fn some<F: Future + Unpin>(future: &mut Option<F>) -> F::Output {
    let Some(running) = future else { return pending().await };
    let outcome = running.await;
    *future = None;
    outcome
}

fn group_deleted(calls: &WorkerCalls) -> Error {
    Error::new(ErrorKind::Unknown, format!("the share group {:?} was deleted, or its offsets", calls.group))
}

impl TakeState {
    /// Waits for jobs. Returns `None` if the topic was deleted.
    pub async fn take(&mut self, calls: &Arc<WorkerCalls>, count: usize) -> Result<Option<Vec<Job>>> {
        let (_taking, mut images) = (calls.begin_taking(), calls.env.images.clone());
        let began = calls.env.now();
        loop {
            let is_stopping = || calls.env.stop.has_begun();
            let jobs = if is_stopping() { None } else { self.take_locked(calls, count, began).await };
            if is_stopping() {
                return Err(Error::stopped());
            }
            if let Some(jobs) = jobs {
                return Ok(Some(jobs));
            }
            images.mark_unchanged();
            if calls.check_topic().is_err() {
                return Ok(None);
            }
            self.ask(calls, count);
            tokio::select! {
                biased;
                Some((index, replied)) = self.replies.next() => self.on_reply(calls, index, replied)?,
                verdict = some(&mut self.inquiry) => verdict?,
                Some(index) = self.waiting.next() => self.due.push_back(index),
                () = some(&mut self.alarm) => {}
                changed = images.changed() => changed.map_err(|_| Error::stopped())?,
            }
        }
    }

    /// Returns jobs that have come already. Stale ones are dropped, and their leader delivers them again.
    async fn take_locked(
        &mut self,
        calls: &Arc<WorkerCalls>,
        count: usize,
        began: Instant,
    ) -> Option<Vec<Job>> {
        let locked = self.locked.as_mut()?;
        locked.look_up_epoch(calls, began).await;
        if locked.may_have_expired(calls).await {
            self.locked = None;
            return None;
        }
        if calls.leader_epoch(locked.partition) != locked.asked.epoch {
            // If the leader was ahead of this process's metadata, the locks are of the new epoch and still hold.
            self.locked.take()?.release(calls);
            return None;
        }
        let rest = locked.jobs.split_off(count.min(locked.jobs.len()));
        let jobs = std::mem::replace(&mut locked.jobs, rest);
        self.locked.take_if(|locked| locked.jobs.is_empty());
        Some(jobs).filter(|jobs| !jobs.is_empty())
    }

    /// Asks the next partition, if it is time for that.
    fn ask(&mut self, calls: &WorkerCalls, count: usize) {
        let (now, partitions) = (calls.env.now(), calls.partitions().max(self.partitions));
        self.due.extend(std::mem::replace(&mut self.partitions, partitions)..partitions);
        self.awaited.take_if(|(_, until)| *until <= now);
        // Another node responds in order, so a second take would only wait behind the first.
        let is_free = |leader: Option<NodeId>| {
            leader.is_none() || self.asked.values().all(|other| other.far_leader != leader)
        };
        if self.awaited.is_none()
            && let Some(place) = self.due.iter().position(|index| is_free(calls.far_leader(*index)))
            && let Some(index) = self.due.remove(place)
        {
            let records = count.try_into().unwrap_or(u32::MAX);
            let take = QueueRequest::Take(TakeLimits { records, bytes: TAKE_BYTES, has_company: false });
            let (far_leader, epoch) = (calls.far_leader(index), calls.leader_epoch(index));
            self.asked.insert(index, AskedTake { far_leader, epoch, at: now });
            self.replies.push(calls.call(index, take).map(move |replied| (index, replied)).boxed());
            self.awaited = Some((index, now + PATIENCE));
        }
        if let Some((_, until)) = self.awaited.filter(|_| !self.due.is_empty()) {
            self.alarm.get_or_insert_with(|| calls.env.sleep(until.since(now)));
        }
    }

    fn on_reply(&mut self, calls: &Arc<WorkerCalls>, index: u32, replied: Replied) -> Result<()> {
        let asked = self.asked.remove(&index).expect("a reply has its take");
        self.awaited.take_if(|(awaited, _)| *awaited == index);
        if let Ok((QueueReply::Taken { acquired, .. }, records)) = replied {
            self.inquiry = None;
            if acquired.is_empty() {
                self.waiting.push(calls.watch(index).map(move |()| index).boxed());
                return Ok(());
            }
            // Those whose watches have ended come first, or a busy partition would starve them.
            self.due.extend(std::iter::from_fn(|| self.waiting.next().now_or_never()?));
            self.due.push_back(index);
            let jobs = jobs(calls, index, &acquired, records)?;
            let (lock_duration, lookup, epoch_lookup) = Default::default();
            self.locked =
                Some(LockedJobs { jobs, partition: index, asked, lock_duration, lookup, epoch_lookup });
            return Ok(());
        }
        self.waiting.push(calls.env.sleep(RETRY_BACKOFF).map(move |()| index).boxed());
        let image = calls.env.image();
        if image.topic_by_id(calls.topic.id).is_none() {
            return Ok(());
        }
        replied?;
        if calls.env.remote.is_some() {
            self.inquire(calls, index);
            return Ok(());
        }
        let group = image.share_groups.get(calls.group.as_str());
        if group.is_some_and(|group| group.contains_key(&calls.topic.id)) {
            Ok(())
        } else {
            Err(group_deleted(calls))
        }
    }

    /// A process without a node knows no share groups, so it asks the coordinator why a leader does not serve its own.
    fn inquire(&mut self, calls: &Arc<WorkerCalls>, index: u32) {
        let now = calls.env.now();
        if self.inquiry.is_some() || self.next_inquiry.is_some_and(|next| now < next) {
            return;
        }
        self.next_inquiry = Some(now + INQUIRY_PAUSE);
        calls.env.mark_metadata_stale();
        let calls = Arc::clone(calls);
        self.inquiry = Some(Box::pin(async move {
            let (mut coordinator, until) =
                (Coordinator::of_group(&calls.env, &calls.group), now + REQUEST_TIMEOUT);
            match remote_changes::consumes(&mut coordinator, &calls.group, &calls.topic, index, until).await {
                Ok(Some(false)) => Err(group_deleted(&calls)),
                Err(error) if error.kind() == ErrorKind::Denied => Err(error),
                _ => Ok(()),
            }
        }));
    }
}

#[cfg(test)]
mod tests {
    use highwater::runtime::Command;
    use highwater::{Config, Engine, Record, Topic};

    use super::*;
    use crate::handle::block_on;
    use crate::handle_env::{HandleEnv, asking};
    use crate::process::Process;
    use crate::{Queue, QueueBuilder, Remote};

    /// Like `Engine::queue`, which returns the type of another copy of this crate.
    fn queue_of(engine: &Engine) -> QueueBuilder {
        let (env, commands) = (&engine.env, engine.client().commands);
        let routes = asking(commands.clone(), |node, reply| Command::Connect { node, reply });
        let incarnation = env.world.incarnation().unwrap();
        let process = Process::with_node(env.gates.clone(), routes, incarnation, Default::default()).unwrap();
        let env = HandleEnv {
            node: env.node,
            images: env.images.clone(),
            gates: env.gates.clone(),
            control: asking(commands, |request, reply| Command::Request { request, reply }),
            defaults: env.defaults.clone(),
            world: process.into_world(),
            remote: None,
            stop: Default::default(),
            pools: Default::default(),
            last_image: Default::default(),
        };
        QueueBuilder::new(&env.into(), "g", "jobs")
    }

    fn publish(engine: &Engine, value: &str) {
        engine.producer("jobs").open().unwrap().publish(Record::new(value)).wait().unwrap();
    }

    fn take_one(queue: &Queue) -> Job {
        queue.take(1).wait_for(Duration::from_secs(20)).expect("a job comes").unwrap().remove(0)
    }

    /// Runs `test` with a worker of a node, and with one of a `Remote`. The job at offset 1 is locked for the worker,
    /// and the reply waits, as it does if a take has returned another partition's jobs first.
    fn with_late_reply(name: &str, lock_ms: u32, test: impl Fn(&Engine, &Queue)) {
        for is_remote in [false, true] {
            let folder = std::env::temp_dir().join(format!("highwater-{name}-{}", std::process::id()));
            let mut config = Config::new(&folder);
            (config.cores.shard_count, config.cores.pin) = (Some(2), Some(false));
            let engine = Engine::start(config).unwrap();
            engine.create_topic(Topic::new("jobs").partitions(1)).wait().unwrap();
            ["first", "late"].into_iter().for_each(|value| publish(&engine, value));
            let remote = Remote::connect(&engine.addresses().clients.unwrap().to_string()).unwrap();
            let queue = if is_remote { remote.queue("g", "jobs").unwrap() } else { queue_of(&engine) };
            let queue = queue.setting("share.auto.offset.reset", "earliest");
            let queue = queue.setting("share.record.lock.duration.ms", lock_ms).open().wait().unwrap();
            queue.accept([&take_one(&queue)]).wait().unwrap();

            let calls = queue.calls();
            queue.worker.try_lock().unwrap().taking.ask(&calls, 1);
            let (reply, _) = block_on(calls.call(0, QueueRequest::Describe)).unwrap();
            assert!(matches!(&reply, QueueReply::Status(status) if status.in_flight == 1), "{reply:?}");
            test(&engine, &queue);
            drop((queue, calls, remote, engine));
            std::fs::remove_dir_all(&folder).unwrap();
        }
    }

    #[test]
    fn late_job_that_another_worker_has_accepted_does_not_come_again() {
        with_late_reply("late-expired", 2000, |engine, stalled| {
            let other = queue_of(engine).open().wait().unwrap();
            let job = take_one(&other);
            assert_eq!((job.offset, job.delivery), (1, 2), "the first lock has expired");
            other.accept([&job]).wait().unwrap();
            assert_eq!(stalled.accept([&job]).wait(), Ok(()), "a finished job is confirmed to any worker");
            drop(other);
            publish(engine, "next");
            assert_eq!(take_one(stalled).offset, 2, "the job came again after it was accepted");
        });
    }

    #[test]
    fn late_job_comes_while_its_lock_lasts() {
        with_late_reply("late-locked", 600_000, |engine, queue| {
            block_on(engine.env.sleep(LOCK_DURATION_MIN));
            let job = take_one(queue);
            assert_eq!((job.offset, job.delivery), (1, 1));
            queue.accept([&job]).wait().unwrap();
        });
    }

    #[test]
    fn late_job_that_was_asked_for_in_another_epoch_is_given_back() {
        with_late_reply("late-deposed", 600_000, |_, queue| {
            queue.worker.try_lock().unwrap().taking.asked.get_mut(&0).unwrap().epoch = None;
            let job = take_one(queue);
            assert_eq!((job.offset, job.delivery), (1, 2));
        });
    }
}
