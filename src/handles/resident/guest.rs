//! A program's `Resident` as a guest of its shard's host: which partitions it follows, and when it gets which calls.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::task::{self, Poll, Waker};
use std::time::Duration;

use crossbeam_queue::SegQueue;
use highwater_host::{AssignmentGeneration, Guest, GuestContext, GuestDeparture, GuestEvent};
use highwater_shards::host::GuestCompletion;
use highwater_shards::ids::{Offset, PartitionId, ShardId};
use highwater_shards::mail::{Answer, Token};
use highwater_shards::time::Instant;
use tokio::sync::mpsc;

use super::Resident;
use super::calls::{CALLS_MAX, QueuedResidentCall, ResidentQueues};
use super::core::{AppendId, Partition, ReadId};
use super::replay::{ResidentPartition, ResidentRunner, records_of};
use super::retention::RetentionGuard;
use super::saves::{SaveThread, SaveThreadJob};
use crate::ExtensionSettings;
use crate::handle::{Error, ErrorKind, Reason, Result, block_on};
use crate::metadata::collect::Collect as _;
use crate::metadata::topic_config::TopicDefaults;

/// Backoff between two requests to change retention.
const RETENTION_BACKOFF: Duration = Duration::from_secs(1);
/// How long a resident that keeps appending may hold on to a partition that has moved.
const HANDOFF_TIMEOUT: Duration = Duration::from_secs(1);
/// The request that changes retention, and the timer that checks its effect. The application's timers have 32 bits.
const RETENTION: Token = Token(u64::MAX);
/// The timer of [`HANDOFF_TIMEOUT`].
const HANDOFF_TIMER: Token = Token(u64::MAX - 1);

type AnyGuest = Box<dyn Guest>;

/// Creates one queue of calls per shard. Returns the queues' senders, and a factory that creates each shard's guest.
pub(crate) fn prepare<R: Resident>(
    make: Arc<dyn Fn(ShardId) -> R + Send + Sync>,
    settings: &ExtensionSettings,
) -> io::Result<(ResidentQueues<R>, impl Fn(ShardId) -> AnyGuest + Send + Sync + use<R>)> {
    let saves = Arc::new(SaveThread::start(&settings.data_dir, settings.helpers)?);
    let receivers: Vec<_> = (0..settings.shards).map(|_| SegQueue::new()).collect();
    let queues = receivers.iter().map(|place| {
        let (sender, receiver) = mpsc::channel(CALLS_MAX);
        place.push(receiver);
        sender
    });
    let residents = ResidentQueues::<R> { queues: queues.collect(), _saves: Arc::clone(&saves) };
    let defaults = settings.defaults.clone();
    let guest = move |shard: ShardId| {
        let calls = receivers[usize::from(shard.0)].pop().expect("each shard is made once");
        Box::new(ResidentGuest::new(make(shard), calls, Arc::clone(&saves), defaults.clone()))
            as Box<dyn Guest>
    };
    Ok((residents, guest))
}

pub(super) struct ResidentGuest<R: Resident> {
    pub runner: ResidentRunner<R>,
    calls: mpsc::Receiver<QueuedResidentCall<R>>,
    /// The calls that must wait, by partition. Either the replay has not reached the high watermark yet, or this shard's
    /// metadata is older than the sender's.
    held: BTreeMap<PartitionId, Vec<QueuedResidentCall<R>>>,
    held_count: usize,
    retention: RetentionGuard,
    followed: BTreeMap<PartitionId, ResidentPartition>,
    /// Whether there may be saves of partitions that the node no longer has.
    needs_sweep: bool,
    /// When the partition that has moved ends here at the latest, once it has had all its calls.
    handoff_deadline: Option<Instant>,
}

impl<R: Resident> ResidentGuest<R> {
    pub fn new(
        state: R,
        calls: mpsc::Receiver<QueuedResidentCall<R>>,
        saves: Arc<SaveThread>,
        defaults: TopicDefaults,
    ) -> Self {
        Self {
            runner: ResidentRunner::new(state, saves),
            calls,
            held: BTreeMap::new(),
            held_count: 0,
            retention: RetentionGuard::new(defaults),
            followed: BTreeMap::new(),
            needs_sweep: true,
            handoff_deadline: None,
        }
    }

    fn on_metadata(&mut self, cx: &mut GuestContext<'_>) {
        if std::mem::take(&mut self.needs_sweep) {
            self.runner.saves.send(SaveThreadJob::Sweep(Arc::clone(cx.view)));
        }
        for partition in Vec::from_iter(self.held.keys().copied()) {
            self.release(cx, partition);
        }
        self.review_retention(cx);
    }

    /// Asks to keep the records of the topics that this shard replays.
    fn review_retention(&mut self, cx: &mut GuestContext<'_>) {
        let ids: BTreeSet<_> = self.followed.keys().map(|partition| partition.topic).collect_tree();
        let topics = ids.into_iter().filter_map(|id| cx.view.topic_by_id(id).map(|topic| &**topic));
        let topics = topics.filter(|topic| !self.runner.state.tolerates_gaps(&topic.name));
        if let Some(request) = self.retention.review(cx.view, topics) {
            cx.ask(RETENTION, request);
        }
    }

    fn end(&mut self, cx: &mut GuestContext<'_>, partition: PartitionId) {
        if let Some(followed) = self.followed.remove(&partition) {
            self.runner.end(cx, followed);
        }
    }

    /// Whether the call can be delivered to the application now. `Ok(false)` defers the call, and `Err` fails it.
    fn can_handle(&self, cx: &GuestContext<'_>, queued: &QueuedResidentCall<R>) -> Result<bool> {
        let partition = &queued.partition;
        if let Some(followed) = self.followed.get(&partition.id) {
            return followed.has_caught_up();
        }
        match Partition::led_by(cx.node, cx.view, partition.topic(), partition.index()) {
            Ok((led, _)) if led == *partition => {
                let is_here = cx.is_here(partition.id);
                if is_here && self.runner.state.follows(partition.topic()) {
                    let why =
                        format!("{partition} has just changed its leader epoch and its core: try again");
                    return Err(Error::new(ErrorKind::NotAvailable, why));
                }
                Ok(is_here)
            }
            _ if cx.view.revision < queued.revision => Ok(false),
            Err(error) if cx.view.topic_by_id(partition.id.topic).is_some() => Err(error),
            _ => Err(Error::deleted(partition.topic())),
        }
    }

    fn on_queued(&mut self, cx: &mut GuestContext<'_>, queued: QueuedResidentCall<R>) {
        match self.can_handle(cx, &queued) {
            Ok(true) => self
                .runner
                .call(cx, |state, core| state.call(core, &queued.partition, queued.call, queued.caller)),
            Ok(false) if self.held_count == CALLS_MAX => queued.refuse_as_overload(),
            Ok(false) => {
                self.held_count += 1;
                self.held.entry(queued.partition.id).or_default().push(queued);
            }
            Err(error) => queued.caller.answer(Err(error)),
        }
    }

    /// Retries the deferred calls of a partition.
    fn release(&mut self, cx: &mut GuestContext<'_>, partition: PartitionId) {
        let held = self.held.remove(&partition).unwrap_or_default();
        self.held_count -= held.len();
        held.into_iter().for_each(|queued| self.on_queued(cx, queued));
    }

    fn take_calls(&mut self, cx: &mut GuestContext<'_>) {
        // Calls that arrive meanwhile wake the shard again. `try_recv` could block while a sender is preempted.
        for _ in 0..self.calls.len() {
            let Poll::Ready(Some(queued)) =
                self.calls.poll_recv(&mut task::Context::from_waker(Waker::noop()))
            else {
                break;
            };
            self.on_queued(cx, queued);
        }
    }

    /// Handles the outcome of one of the application's appends or reads.
    fn on_answer(&mut self, cx: &mut GuestContext<'_>, token: Token, answer: Answer) {
        if let Answer::Appended(appended) = answer {
            let partition = self.runner.appends.remove(&AppendId(token.0));
            let offset =
                appended.map(|at| at.base_offset.0).map_err(|error| with_reason(cx, partition, error.into()));
            let followed = partition.and_then(|partition| self.followed.get_mut(&partition));
            if let (Some(followed), Ok(base)) = (followed, &offset) {
                followed.appended = Offset(base + 1);
            }
            self.runner.call(cx, |state, core| state.appended(core, AppendId(token.0), offset));
        } else if let Some((partition, from)) = self.runner.reads.remove(&ReadId(token.0)) {
            let Answer::Read(read) = answer else { unreachable!("a read without a watch has one response") };
            let records = records_of(&partition, from, read)
                .map_err(|error| with_reason(cx, Some(partition.id), error));
            self.runner.call(cx, |state, core| state.fetched(core, ReadId(token.0), records));
        }
    }

    fn on_step(&mut self, cx: &mut GuestContext<'_>, partition: PartitionId, answer: Answer) {
        let Some(followed) = self.followed.get_mut(&partition) else { return };
        self.runner.on_step(cx, followed, answer);
        if followed.has_caught_up() != Ok(false) {
            self.release(cx, partition);
        }
    }

    fn is_appending(&self, partition: PartitionId) -> bool {
        self.runner.appends.values().any(|&of| of == partition)
    }
}

/// A shard does not tell a deleted partition from one that has moved.
fn with_reason(cx: &GuestContext<'_>, partition: Option<PartitionId>, error: Error) -> Error {
    let is_deleted = partition.is_some_and(|partition| cx.view.topic_by_id(partition.topic).is_none());
    if is_deleted { error.because(Reason::TopicDeleted) } else { error }
}

impl<R: Resident> Drop for ResidentGuest<R> {
    /// Fails the calls that the application has not seen. A receiver that is only dropped misses a call that another
    /// thread is queueing at that moment, and its caller would wait forever.
    fn drop(&mut self) {
        self.calls.close();
        let queued = std::iter::from_fn(|| block_on(self.calls.recv()));
        for call in std::mem::take(&mut self.held).into_values().flatten().chain(queued) {
            call.caller.answer(Err(Error::stopped()));
        }
    }
}

impl<R: Resident> Guest for ResidentGuest<R> {
    fn wanted(&mut self, cx: &GuestContext<'_>) -> BTreeMap<PartitionId, AssignmentGeneration> {
        let mut led = BTreeMap::new();
        for topic in cx.view.topics().filter(|topic| self.runner.state.follows(&topic.name)) {
            let own = (0..).zip(&topic.partitions).filter(|(_, state)| state.leader == Some(cx.node));
            let own =
                own.filter_map(|(index, _)| Partition::led_by(cx.node, cx.view, &topic.name, index).ok());
            led.extend(own.map(|(partition, epoch)| (partition.id, AssignmentGeneration(epoch.0.into()))));
        }
        led
    }

    fn on_partition(&mut self, cx: &mut GuestContext<'_>, id: PartitionId, event: GuestEvent) {
        match event {
            GuestEvent::Assigned => {
                self.followed.entry(id).or_insert_with(|| {
                    let topic = cx.view.topic_by_id(id.topic).expect("it is wanted");
                    let (partition, epoch) =
                        Partition::led_by(cx.node, cx.view, &topic.name, id.index.0).expect("it is wanted");
                    self.runner.follow(cx, partition, epoch)
                });
            }
            GuestEvent::Revoked => {
                self.needs_sweep = true;
                self.end(cx, id);
            }
            GuestEvent::Completed(_, GuestCompletion::Answer(answer)) => self.on_step(cx, id, answer),
            GuestEvent::Completed(..) => self.on_step(cx, id, Answer::Readable),
            GuestEvent::Wake => {}
        }
    }

    fn on_shard(&mut self, cx: &mut GuestContext<'_>, event: GuestEvent) {
        match event {
            GuestEvent::Assigned => self.on_metadata(cx),
            GuestEvent::Wake => self.take_calls(cx),
            GuestEvent::Completed(token, GuestCompletion::Answer(answer)) => {
                self.on_answer(cx, token, answer)
            }
            GuestEvent::Completed(_, GuestCompletion::Reply(reply)) => {
                self.retention.on_reply(&reply);
                cx.set_timer(RETENTION, cx.now + RETENTION_BACKOFF);
            }
            GuestEvent::Completed(RETENTION, _) => self.review_retention(cx),
            GuestEvent::Completed(HANDOFF_TIMER, _) | GuestEvent::Revoked => {}
            GuestEvent::Completed(id, _) => {
                self.runner.call(cx, |state, core| state.timer(core, id.0 as u32))
            }
        }
    }

    /// The resident handles the calls that it has, sees its appends committed, saves and ends. Only then does the next one
    /// begin, from that save. So a partition never has two residents, and calls keep their order.
    fn depart(&mut self, cx: &mut GuestContext<'_>, partition: PartitionId) -> GuestDeparture {
        if self.held.contains_key(&partition) {
            return GuestDeparture::NotYet;
        }
        let due = *self.handoff_deadline.get_or_insert(cx.now + HANDOFF_TIMEOUT);
        let is_busy = |followed: &ResidentPartition| followed.lags() || self.is_appending(partition);
        if cx.now < due && self.followed.get(&partition).is_some_and(is_busy) {
            cx.of_shard().set_timer(HANDOFF_TIMER, due);
            return GuestDeparture::NotYet;
        }
        self.end(cx, partition);
        // The next resident must find these records in the log.
        if self.is_appending(partition) {
            return GuestDeparture::NotYet;
        }
        self.handoff_deadline = None;
        GuestDeparture::Empty
    }
}
