//! An in-process consumer that reads all partitions of a topic concurrently.

mod feeds;
mod image_changes;
mod offsets;
mod position;
mod watches;

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::future::poll_fn;
use std::ops::Range;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::Stream;
use futures_util::task::AtomicWaker;
use highwater_shards::ids::{LeaderEpoch, NodeId, Offset, PartitionIndex};
use highwater_shards::mail::{Answer, Op, PartitionError, ReadEnds, ReadError, ReadOut, Token};
use highwater_shards::reactor::outside::Answers as _;

use self::feeds::{Credit, end_of, feeds_on, read_op};
use self::image_changes::ImageChanges;
pub(super) use self::position::Origin;
pub use self::position::Start;
use self::position::{Need, Position};
use self::watches::Watches;
use super::errands::{TryCall, slots_for};
use super::handle_env::HandleEnv;
use super::inbox::{InboxOwner, ResponseInbox};
use super::link::leadership;
use super::link::requests::PartitionRead;
use super::record::Records;
use super::rights::HandleRights;
use super::routes::LeaderRoutes;
use super::timer::Timer;
use crate::handle::{
    Error, ErrorKind, Pending, Reason, Result, block_on_for, until_stopped, wait_on, wait_on_for,
};
use crate::metadata::security::acl::{Operation, Resource};

/// Backoff before retrying a failed read of a partition.
const RETRY: Duration = Duration::from_millis(20);
/// Backoff while a partition's records cannot be read from the disk.
const DAMAGE_BACKOFF: Duration = Duration::from_millis(250);
/// The number of such retries, 30 s of them, after which the program is told. Most repairs are over sooner.
const FAILURES_MAX: u32 = 120;
/// How long `open` and `seek` wait for leaders to tell where their logs end.
const END_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// A partition is read ahead until the program has so many reads of it to take, or its share of the bytes.
const READS_AHEAD_MAX: u32 = 2;

/// A builder for a [`Consumer`].
#[derive(Clone, Debug)]
#[must_use = "`open` makes the consumer"]
pub struct ConsumerBuilder {
    env: Arc<HandleEnv>,
    topic: String,
    start: Start,
    ahead_bytes: usize,
    records_max: Option<usize>,
    partitions: Option<Vec<u32>>,
    more: Vec<String>,
    rights: HandleRights,
}

impl ConsumerBuilder {
    #[doc(hidden)]
    pub fn new(env: &Arc<HandleEnv>, topic: &str) -> Self {
        Self {
            env: Arc::clone(env),
            topic: topic.to_owned(),
            start: Start::Latest,
            ahead_bytes: 32 << 20,
            records_max: None,
            partitions: None,
            more: Vec::new(),
            rights: HandleRights::ALL,
        }
    }

    pub(super) fn within(self, rights: HandleRights) -> Self {
        Self { rights, ..self }
    }

    /// Sets the position at which reading starts. The default is [`Start::Latest`].
    pub fn from(mut self, start: Start) -> Self {
        self.start = start;
        self
    }

    /// Sets how many bytes the consumer may prefetch. The default is 32 MiB. Each partition gets an equal share,
    /// but at least 16 KiB and at most 8 MiB.
    pub fn ahead_bytes(mut self, bytes: usize) -> Self {
        self.ahead_bytes = bytes;
        self
    }

    /// Returns at most `count` records at a time, but at least one. That bounds the work of one turn of a polling
    /// loop. By default, a call returns a whole read, which can have megabytes.
    pub fn records_max(mut self, count: usize) -> Self {
        self.records_max = Some(count.max(1));
        self
    }

    /// Reads only these partitions of the first topic.
    pub fn partitions(mut self, partitions: &[u32]) -> Self {
        self.partitions = Some(partitions.to_vec());
        self
    }

    /// Reads all partitions of one more topic. [`Records::topic`] tells them apart. The consumer's methods that name a
    /// partition concern the first topic.
    pub fn topic(mut self, more: &str) -> Self {
        if self.topic != more && self.more.iter().all(|known| known != more) {
            self.more.push(more.to_owned());
        }
        self
    }

    /// Opens the consumer. In a node this blocks only for [`Start::Latest`], and briefly.
    ///
    /// # Errors
    /// When there is no such topic or partition.
    pub fn open(self) -> Result<Consumer> {
        self.load_topics_blocking()?;
        let mut consumer = self.open_loaded()?;
        consumer.resolve_latest();
        Ok(consumer)
    }

    /// Like [`Self::open`], without blocking.
    pub fn open_async(self) -> Pending<Consumer> {
        Pending::begun(async move {
            for topic in self.topics() {
                self.env.load_topic(topic).await?;
            }
            let mut consumer = self.open_loaded()?;
            let (env, since_ms) = (Arc::clone(&consumer.env), consumer.env.wall_ms());
            env.timeout(END_LOOKUP_TIMEOUT + 3 * env.slack(), poll_fn(|cx| consumer.poll_latest(cx))).await;
            consumer.settle_latest(since_ms);
            Ok(consumer)
        })
    }

    fn topics(&self) -> std::iter::Chain<std::iter::Once<&String>, std::slice::Iter<'_, String>> {
        std::iter::once(&self.topic).chain(&self.more)
    }

    pub(super) fn load_topics_blocking(&self) -> Result<()> {
        self.topics().try_for_each(|topic| self.env.load_topic_blocking(topic))
    }

    fn open_loaded(mut self) -> Result<Consumer> {
        let (start, partitions, more) = (self.start, self.partitions.take(), std::mem::take(&mut self.more));
        self.ahead_bytes /= 1 + more.len();
        let more = more.into_iter().map(|topic| Self { topic, ..self.clone() }.open_loaded());
        let more = more.collect::<Result<_>>()?;
        let Some(partitions) = partitions else {
            return Ok(Consumer { more, ..self.open_in(Some(start), Some(Start::Earliest))? });
        };
        let mut consumer = Consumer { more, ..self.open_unassigned()? };
        partitions.into_iter().try_for_each(|partition| consumer.change(partition, Some(start.into())))?;
        Ok(consumer)
    }

    /// Opens a consumer whose partitions are all paused; [`Consumer::seek`] starts reading a partition.
    pub(super) fn open_unassigned(self) -> Result<Consumer> {
        self.open_in(None, None)
    }

    /// Opens a consumer at the ends of all partitions, and returns those. This waits for as long as one has no leader.
    pub(super) async fn open_at_ends(self) -> Result<(Consumer, Vec<u64>)> {
        let mut consumer = self.open_in(None, Some(Start::Earliest))?;
        for partition in (0..).take(consumer.partitions.len()) {
            consumer.restart(partition, Some(Start::Latest.into()));
        }
        poll_fn(|cx| consumer.poll_latest(cx)).await;
        let end = |of: &PartitionReader| of.position.offset().map(|end| end.0);
        let ends = consumer.partitions.iter().map(end).collect::<Option<_>>();
        let ends = ends.ok_or_else(|| consumer.ended.clone().unwrap_or_else(Error::stopped))?;
        Ok((consumer, ends))
    }

    fn open_in(self, start: Option<Start>, start_of_new: Option<Start>) -> Result<Consumer> {
        self.rights.check(&self.env, Operation::Read, Resource::Topic(&self.topic))?;
        if self.env.has_stopped() {
            return Err(Error::stopped());
        }
        let signal = Arc::new(ReaderWaker(AtomicWaker::new()));
        let image_changes = ImageChanges::new(&self.env, Arc::clone(&signal) as _);
        let image = self.env.image();
        let topic = image.topic(&self.topic).ok_or_else(|| Error::no_topic(&self.topic))?;
        let count = topic.partitions.len();
        let owner: Weak<dyn InboxOwner> = Arc::downgrade(&(Arc::clone(&signal) as Arc<dyn InboxOwner>));
        let inbox = ResponseInbox::new(owner, slots_for(count));
        let mut consumer = Consumer {
            image_changes,
            topic: Arc::clone(&topic.name),
            more: VecDeque::new(),
            paused: BTreeSet::new(),
            is_first: true,
            is_trying: false,
            routes: LeaderRoutes::new(topic, &self.env, Arc::clone(&inbox) as _),
            watches: Watches::new(&self.env, Arc::clone(&inbox) as _, Arc::clone(&signal) as _),
            inbox,
            signal,
            partitions: (0..count).map(|_| PartitionReader::new(start.map(Origin::from), 0)).collect(),
            due: Vec::new(),
            ended: None,
            has_reported_end: false,
            ready: VecDeque::new(),
            rewound: None,
            ahead_bytes: self.ahead_bytes,
            records_max: self.records_max,
            start_of_new,
            env: self.env,
        };
        // `Start::Latest` means now, and not when the program first waits for records.
        (0..).take(count).for_each(|partition| consumer.ask(partition));
        Ok(consumer)
    }
}

/// Wakes the task or thread that waits for records.
#[repr(align(128))]
pub(super) struct ReaderWaker(pub AtomicWaker);

impl InboxOwner for ReaderWaker {
    fn on_answers(&self) {
        self.0.wake();
    }
}

/// What a partition waits for. `leader` is whom it has asked.
enum Wait {
    Nothing,
    Answer {
        leader: (NodeId, LeaderEpoch),
        is_watch: bool,
    },
    Retry(#[expect(dead_code, reason = "dropping it cancels the retry")] Timer),
    /// Its next batch cannot be decoded.
    Seek,
}

struct PartitionReader {
    position: Position,
    wait: Wait,
    /// The number of its newest request. Answers to earlier ones are ignored.
    requests: u32,
    /// When the end of the log was requested, if nobody waits for the answer. If that request fails, a later one would
    /// skip records.
    overdue_since_ms: Option<i64>,
    /// How many of its reads the program has yet to take, and their size.
    reads_ahead: u32,
    bytes_ahead: usize,
    credit: Credit,
    /// The number of requests in a row that have met damage.
    failures: u32,
    /// The damage that the program was told of last, so that it hears of it once.
    reported_damage: Option<PartitionError>,
}

impl PartitionReader {
    fn new(origin: Option<Origin>, requests: u32) -> Self {
        Self {
            position: Position::new(origin),
            wait: Wait::Nothing,
            requests,
            overdue_since_ms: None,
            reads_ahead: 0,
            bytes_ahead: 0,
            credit: Credit::default(),
            failures: 0,
            reported_damage: None,
        }
    }

    /// Notes a request that has met damage. Returns whether the program is to be told.
    fn on_damage(&mut self, error: PartitionError) -> bool {
        self.failures = self.failures.saturating_add(1);
        let is_lasting = error != PartitionError::StorageFailed || self.failures > FAILURES_MAX;
        is_lasting && self.reported_damage.replace(error) != Some(error)
    }

    fn wants_latest(&self) -> bool {
        self.position.wants_latest() && self.overdue_since_ms.is_none()
    }

    fn origin(&self) -> Option<Origin> {
        let overdue = self.overdue_since_ms.filter(|_| self.position.wants_latest());
        overdue.map(Origin::EndAtMs).or(self.position.origin())
    }

    fn next_token(&mut self, partition: u32) -> Token {
        self.requests = self.requests.wrapping_add(1);
        Token(u64::from(self.requests) << 32 | u64::from(partition))
    }
}

/// What the program gets of a partition.
struct Ready {
    partition: u32,
    outcome: Result<Records>,
    /// Where reading goes on, if the error is about lost records.
    rewound_to: Option<Offset>,
}

/// Reads the records of one topic. Each partition's records arrive in order, and only once they are committed.
/// Records of transactions arrive once the transaction has committed, as with `isolation.level=read_committed`.
///
/// If records are deleted before they are read, the consumer skips to the oldest retained record. If an election loses
/// records that it has read, it gives one error of the kind [`ErrorKind::Truncated`], and goes back.
///
/// A consumer cannot read a batch of more than 128 MiB from another node. It has one connection to each other node
/// that leads some of its partitions. Compressed batches are unpacked on the thread that reads.
pub struct Consumer {
    env: Arc<HandleEnv>,
    pub(super) topic: Arc<str>,
    /// The consumers of further topics, the one whose turn it is first.
    more: VecDeque<Consumer>,
    /// Whether this topic is looked at before those.
    is_first: bool,
    /// Whether the poll in progress is a `try_recv`, which leaves no waker where the shards look for one.
    pub(super) is_trying: bool,
    paused: BTreeSet<u32>,
    image_changes: ImageChanges,
    pub(super) routes: LeaderRoutes,
    watches: Watches,
    inbox: Arc<ResponseInbox>,
    signal: Arc<ReaderWaker>,
    partitions: Vec<PartitionReader>,
    /// The partitions that may have something to ask.
    due: Vec<u32>,
    ready: VecDeque<Ready>,
    rewound: Option<(u32, u64)>,
    /// The error that every call returns once the topic is deleted or denied, or the engine has stopped.
    ended: Option<Error>,
    has_reported_end: bool,
    ahead_bytes: usize,
    records_max: Option<usize>,
    /// Where to start reading a partition that is added to the topic, if at all.
    start_of_new: Option<Start>,
}

impl fmt::Debug for Consumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consumer").finish_non_exhaustive()
    }
}

impl Consumer {
    /// Returns the next records of any partition, as soon as there are some.
    #[expect(clippy::should_implement_trait, reason = "an iterator could not be awaited")]
    pub fn next(&mut self) -> Next<'_> {
        Next(self)
    }

    /// Returns records that are ready, or `None` instead of waiting.
    ///
    /// For batches that are not compressed, this suits [a thread that polls](crate::Producer#a-thread-that-polls).
    #[inline]
    pub fn try_recv(&mut self) -> Option<Result<Records>> {
        if self.has_nothing_to_do() { None } else { self.try_poll() }
    }

    /// This writes nothing, and reads only what changes when there is something to do.
    fn has_nothing_to_do(&self) -> bool {
        self.inbox.is_empty()
            && self.ready.is_empty()
            && self.due.is_empty()
            && self.ended.is_none()
            && !(self.inbox.has_ended() || self.image_changes.may_have_changed() || self.env.is_inherited())
            && !self.watches.has_fetches_due()
            && self.more.iter().all(Self::has_nothing_to_do)
    }

    fn try_poll(&mut self) -> Option<Result<Records>> {
        let _call = TryCall::begin();
        self.is_trying = true;
        let outcome = self.poll(&mut Context::from_waker(Waker::noop()));
        self.is_trying = false;
        if let Poll::Ready(outcome) = outcome { Some(outcome) } else { None }
    }

    /// Returns the offset from which the program gets a partition's next records. This is `None` if the partition is not
    /// read, or its leader has not told where to begin yet.
    pub fn position(&self, partition: u32) -> Option<u64> {
        let mut ready = self.ready.iter().filter(|ready| ready.partition == partition);
        let first = ready.find_map(|ready| Some(ready.outcome.as_ref().ok()?.from));
        first.or_else(|| self.partitions.get(partition as usize)?.position.offset()).map(|offset| offset.0)
    }

    /// Asks a partition's leader for the oldest retained offset, and for the end of what consumers can read.
    pub fn offsets(&self, partition: u32) -> Pending<Range<u64>> {
        Pending::begun(offsets::of(Arc::clone(&self.env), Arc::clone(&self.topic), self.routes.id, partition))
    }

    /// Moves the read position of a partition. Prefetched records are dropped. For [`Start::Latest`] this blocks briefly.
    ///
    /// # Errors
    /// When there is no such partition.
    pub fn seek(&mut self, partition: u32, to: Start) -> Result<()> {
        if self.env.is_inherited() {
            return Err(Error::stopped());
        }
        self.change(partition, Some(to.into()))?;
        if to == Start::Latest {
            self.resolve_latest();
        }
        Ok(())
    }

    /// Holds a partition's records back until [`Self::resume`]. It keeps its position.
    pub fn pause(&mut self, partition: u32) {
        self.paused.insert(partition);
    }

    /// Ends the pause of a partition.
    pub fn resume(&mut self, partition: u32) {
        self.paused.remove(&partition);
    }

    /// Ties [`Start::Latest`] to the present, so that no record is missed that is published after this returns.
    fn resolve_latest(&mut self) {
        if !self.wants_latest() {
            return;
        }
        let since_ms = self.env.wall_ms();
        if self.env.may_block() {
            let timeout = END_LOOKUP_TIMEOUT + 3 * self.env.slack();
            block_on_for(&mut poll_fn(|cx| self.poll_latest(cx)), timeout);
        }
        self.settle_latest(since_ms);
    }

    fn wants_latest(&self) -> bool {
        (self.ended.is_none() && self.partitions.iter().any(PartitionReader::wants_latest))
            || self.more.iter().any(Self::wants_latest)
    }

    /// Has the partitions whose ends are still unknown begin with the records that were published after `since_ms`.
    fn settle_latest(&mut self, since_ms: i64) {
        self.more.iter_mut().for_each(|other| other.settle_latest(since_ms));
        for partition in (0..).take(self.partitions.len()) {
            let reader = &mut self.partitions[partition as usize];
            if !reader.wants_latest() {
                continue;
            }
            // A shard of this node gets the request ahead of the program's next records. Another node may not.
            match reader.wait {
                Wait::Answer { leader: (node, _), .. } if node == self.env.node => {
                    reader.overdue_since_ms = Some(since_ms)
                }
                _ => self.restart(partition, Some(Origin::EndAtMs(since_ms))),
            }
        }
    }

    /// Is ready once no partition waits for the end of its log.
    fn poll_latest(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.advance(Some(cx.waker()), PartitionReader::wants_latest);
        self.more.iter_mut().for_each(|other| other.advance(Some(cx.waker()), PartitionReader::wants_latest));
        if self.wants_latest() { Poll::Pending } else { Poll::Ready(()) }
    }

    /// Returns the position of each partition of a consumer that has not read yet.
    pub(super) fn positions(&self) -> Vec<Origin> {
        self.partitions.iter().map(|reader| reader.origin().unwrap_or(Start::Latest.into())).collect()
    }

    /// Returns the partition that the last error was about and where its reading goes on, if it was `Truncated`.
    #[doc(hidden)]
    pub fn rewound(&self) -> Option<(u32, u64)> {
        self.rewound
    }

    /// Starts reading a partition assigned by the coordinator. This works even if the partition is not in this node's
    /// metadata yet.
    pub(super) fn take(&mut self, partition: u32, from: Origin) -> Result<()> {
        self.add_partitions(partition as usize + 1);
        self.change(partition, Some(from))
    }

    /// Stops reading a partition.
    pub(super) fn rest(&mut self, partition: u32) -> Result<()> {
        self.change(partition, None)
    }

    fn change(&mut self, partition: u32, origin: Option<Origin>) -> Result<()> {
        self.add_partitions(
            self.env.image().topic_by_id(self.routes.id).map_or(0, |topic| topic.partitions.len()),
        );
        if partition as usize >= self.partitions.len() {
            return Err(Error::new(ErrorKind::Unknown, format!("there is no partition {partition}")));
        }
        self.restart(partition, origin);
        Ok(())
    }

    /// Begins a partition anew, and forgets what was requested or read of it before.
    fn restart(&mut self, partition: u32, origin: Option<Origin>) {
        self.cancel(partition, false);
        let reader = &mut self.partitions[partition as usize];
        *reader = PartitionReader::new(origin, reader.requests);
        self.ready.retain(|ready| ready.partition != partition);
        self.ask(partition);
    }

    fn cancel(&mut self, partition: u32, is_replaced: bool) {
        let reader = &mut self.partitions[partition as usize];
        reader.requests = reader.requests.wrapping_add(1);
        if let Wait::Answer { leader: (node, _), is_watch: true } =
            std::mem::replace(&mut reader.wait, Wait::Nothing)
        {
            self.watches.cancel(node, PartitionIndex(partition), is_replaced);
        }
    }

    /// Picks up partitions that were added to the topic. A standalone consumer reads them from the beginning. In a
    /// consumer group, they rest until they are assigned to this member.
    fn add_partitions(&mut self, count: usize) {
        for partition in (0..).take(count).skip(self.partitions.len()) {
            self.partitions.push(PartitionReader::new(self.start_of_new.map(Origin::from), 0));
            self.due.push(partition);
        }
    }

    /// Turns to new leaders at once, since the old ones may never answer.
    fn on_image(&mut self) {
        let image = self.env.image();
        let Some(topic) = image.topic_by_id(self.routes.id) else {
            self.ended.get_or_insert_with(|| Error::deleted(&self.topic));
            return;
        };
        self.add_partitions(topic.partitions.len());
        for partition in (0..).take(self.partitions.len()) {
            if let Wait::Answer { leader: (node, epoch), .. } = self.partitions[partition as usize].wait
                && leadership(&image, topic.id, PartitionIndex(partition)) != Some((Some(node), epoch))
            {
                self.cancel(partition, true);
                self.due.push(partition);
            }
        }
    }

    /// Whether the program has got an error for each topic that nothing can follow.
    pub(super) fn is_over(&self) -> bool {
        self.has_reported_end && self.more.iter().all(Self::is_over)
    }

    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<Records>> {
        if self.env.is_inherited() {
            return Poll::Ready(Err(Error::stopped()));
        }
        if self.is_over() {
            self.advance(None, |_| false);
            return Poll::Ready(Err(self.ended.clone().expect("its end was reported")));
        }
        std::task::ready!(super::pacing::poll_pace(cx));
        let waker = Some(cx.waker()).filter(|_| !self.is_trying);
        self.is_first = !self.is_first || self.more.is_empty();
        let own = if self.is_first { self.poll_own(waker) } else { Poll::Pending };
        if own.is_ready() {
            return own;
        }
        for _ in 0..self.more.len() {
            let polled = self.more[0].poll_own(waker);
            self.more.rotate_left(1);
            if polled.is_ready() {
                return polled;
            }
        }
        if self.is_first { own } else { self.poll_own(waker) }
    }

    fn poll_own(&mut self, waker: Option<&Waker>) -> Poll<Result<Records>> {
        self.advance(waker, |_| true);
        let first = self.ready.iter().position(|ready| !self.paused.contains(&ready.partition));
        let ready = first.map(|at| self.take_ready(at));
        self.watches.flush();
        match (ready, &self.ended) {
            (Some(ready), _) => Poll::Ready(ready.outcome),
            // The consumer's other topics go on, unless the engine has stopped.
            (None, Some(end))
                if !std::mem::replace(&mut self.has_reported_end, true)
                    || end.kind() == ErrorKind::Stopped =>
            {
                Poll::Ready(Err(end.clone()))
            }
            (None, _) => Poll::Pending,
        }
    }

    /// Takes one of `ready`, or as much of it as the program wants at a time.
    fn take_ready(&mut self, at: usize) -> Ready {
        let Ready { partition, ref mut outcome, rewound_to } = self.ready[at];
        let reader = &mut self.partitions[partition as usize];
        let part = self.records_max.and_then(|count| outcome.as_mut().ok()?.split_first(count));
        let is_whole = part.is_none();
        let ready = match part {
            Some(part) => Ready { partition, outcome: Ok(part), rewound_to },
            None => self.ready.remove(at).expect("it was found there"),
        };
        self.rewound = rewound_to.map(|offset| (partition, offset.0));
        reader.bytes_ahead -= ready.outcome.as_ref().map_or(0, Records::bytes);
        if is_whole {
            reader.reads_ahead -= 1;
            reader.credit.give();
            // The next ones are on their way while the program looks at these.
            self.ask(partition);
        }
        ready
    }

    pub(super) fn take_answers(&mut self) {
        while let Some((token, answer, is_own_list)) = self.inbox.next() {
            self.on_answer(token, answer, is_own_list);
        }
    }

    /// Takes in what has happened, and sends the requests of the partitions that `may_ask`.
    fn advance(&mut self, waker: Option<&Waker>, may_ask: fn(&PartitionReader) -> bool) {
        waker.into_iter().for_each(|waker| self.signal.0.register(waker));
        let mut has_stopped = self.inbox.has_ended();
        self.take_answers();
        while self.ended.is_none()
            && !has_stopped
            && let Poll::Ready(is_running) = self.image_changes.poll(&self.env)
        {
            has_stopped = !is_running;
            self.on_image();
        }
        if has_stopped {
            self.ended = Some(Error::stopped());
        }
        if self.due.is_empty() {
            return;
        }
        let mut due = std::mem::take(&mut self.due);
        due.retain(|partition| {
            let is_allowed = may_ask(&self.partitions[*partition as usize]);
            if is_allowed {
                self.ask(*partition);
            }
            !is_allowed
        });
        self.due = due;
    }

    /// Sends a partition's next request, if it waits for nothing and has room.
    fn ask(&mut self, partition: u32) {
        let share = (self.ahead_bytes / self.partitions.len()).clamp(16 << 10, 8 << 20);
        let reader = &mut self.partitions[partition as usize];
        let has_room = reader.reads_ahead < READS_AHEAD_MAX && reader.bytes_ahead < share;
        if !(matches!(reader.wait, Wait::Nothing) && has_room)
            || reader.origin().is_none()
            || self.ended.is_some()
        {
            return;
        }
        if reader.overdue_since_ms.is_some() && reader.position.wants_latest() {
            reader.position = Position::new(reader.origin());
        }
        let (image, index) = (self.env.image(), PartitionIndex(partition));
        let Some(topic) = image.topic_by_id(self.routes.id) else {
            return self.ended = Some(Error::deleted(&self.topic));
        };
        let Some((node, epoch)) =
            topic.partition(index).and_then(|state| Some((state.leader?, state.leader_epoch)))
        else {
            self.env.mark_metadata_stale();
            return self.retry(partition, RETRY);
        };
        let Some(need) = reader.position.need(epoch) else { return };
        let (token, current_epoch) = (reader.next_token(partition), Some(epoch));
        let bytes_max = (share - reader.bytes_ahead) as u32;
        let submit = |op| self.routes.submit_to(topic, &image, node, partition, token, op);
        let is_sent = match need {
            Need::Locate(at) => submit(Op::Committed(Box::new(Op::Locate { current_epoch, at }))),
            Need::EpochEnd(epoch) => submit(Op::EpochEnd { current_epoch, epoch }),
            Need::Batch(offset) => {
                let bytes_max = if reader.position.offset().is_some() { bytes_max } else { 1 };
                let read = PartitionRead { index, current_epoch, offset, bytes_max };
                submit(Op::Committed(Box::new(read_op(read, 0))))
            }
            Need::Records(offset) => self.watches.watch(
                &image,
                topic,
                node,
                token,
                PartitionRead { index, current_epoch, offset, bytes_max },
                (&reader.credit, READS_AHEAD_MAX - reader.reads_ahead),
            ),
        };
        reader.wait = Wait::Answer { leader: (node, epoch), is_watch: matches!(need, Need::Records(_)) };
        if !is_sent {
            self.retry(partition, RETRY);
        }
    }

    /// Asks again after a backoff, which ends with an `Answer::Readable`.
    fn retry(&mut self, partition: u32, backoff: Duration) {
        let reader = &mut self.partitions[partition as usize];
        let (inbox, token) = (Arc::clone(&self.inbox), reader.next_token(partition));
        reader.wait = Wait::Retry(self.env.after(backoff, move || inbox.on_answer(token, Answer::Readable)));
    }

    fn on_answer(&mut self, token: Token, answer: Answer, is_own_list: bool) {
        let (request, partition) = ((token.0 >> 32) as u32, token.0 as u32);
        let reader = &mut self.partitions[partition as usize];
        if reader.requests != request {
            return;
        }
        let Wait::Answer { leader: (node, epoch), is_watch } = reader.wait else {
            reader.wait = Wait::Nothing;
            return self.due.push(partition);
        };
        let is_fed = is_watch && node == self.env.node && feeds_on(&answer);
        if !is_fed {
            reader.wait = Wait::Nothing;
            self.due.push(partition);
        }
        if matches!(answer, Answer::Read(Ok(_)) | Answer::Located(Ok(_))) {
            (reader.failures, reader.reported_damage) = (0, None);
        }
        match answer {
            Answer::Readable => {}
            Answer::Located(Ok(found)) if reader.position.on_located(epoch, found, self.env.wall_ms()) => {}
            Answer::Read(Ok(read)) if reader.position.on_earlier_batch(epoch, Some(&read)) => {}
            Answer::Read(Ok(read)) if !(is_watch && read.records.is_empty()) => {
                self.on_read(partition, epoch, read, is_own_list)
            }
            Answer::EpochEnd(Ok(found)) => {
                if let Some((from, to)) = reader.position.on_epoch_end(epoch, found) {
                    let why =
                        format!("an election has lost the records {to}..{from}, so reading goes on at {to}");
                    self.hand_over(
                        partition,
                        Err(Error::new(ErrorKind::Truncated, why).about(&self.topic, partition)),
                        Some(to),
                    );
                }
            }
            Answer::Read(Err(ReadError { error: PartitionError::OffsetOutOfRange, ends: Some(ends) })) => {
                self.on_out_of_range(partition, epoch, ends);
            }
            Answer::Read(Err(ReadError { error, .. }))
            | Answer::Located(Err(error))
            | Answer::EpochEnd(Err(error)) => {
                self.on_refusal(partition, error);
            }
            _ => self.retry(partition, RETRY),
        }
    }

    fn on_read(&mut self, partition: u32, leader: LeaderEpoch, mut read: ReadOut, is_own_list: bool) {
        let offset =
            self.partitions[partition as usize].position.offset().expect("records are read at an offset");
        let (end, outcome) = (end_of(&read), Records::drain(&self.topic, partition, offset, &mut read));
        self.inbox.give_back(read.records, is_own_list);
        // A feed goes on behind the whole read.
        if outcome.as_ref().ok().map(|records| records.next) != end {
            self.cancel(partition, false);
            self.due.push(partition);
        }
        let reader = &mut self.partitions[partition as usize];
        match &outcome {
            Ok(records) => reader.position.on_read(leader, records.next, &records.epochs),
            Err(_) => reader.wait = Wait::Seek,
        }
        if outcome.as_ref().is_ok_and(Records::has_nothing_to_deliver) {
            reader.credit.give();
        } else {
            self.hand_over(partition, outcome, None);
        }
    }

    fn on_out_of_range(&mut self, partition: u32, leader: LeaderEpoch, ends: ReadEnds) {
        let (position, start, end) =
            (&mut self.partitions[partition as usize].position, ends.log_start, ends.high_watermark);
        let Some(at) = position.offset() else {
            position.on_earlier_batch(leader, None);
            return;
        };
        if (start..=end).contains(&at) {
            return self.retry(partition, RETRY);
        }
        position.begin_at(if at > end { end } else { start }, leader);
        if at > end {
            let why = format!(
                "{}/{partition} has the offsets {start}..{end}; {at} is past its end, so reading goes on at {end}",
                self.topic
            );
            self.hand_over(
                partition,
                Err(Error::new(ErrorKind::Invalid, why).because(Reason::PastEnd)),
                None,
            );
        }
    }

    fn on_refusal(&mut self, partition: u32, error: PartitionError) {
        if error == PartitionError::Denied {
            return self.ended = Some(Error::denied(&self.topic));
        } else if !is_damage(error) {
            return self.retry(partition, RETRY);
        }
        if self.partitions[partition as usize].on_damage(error) {
            let why = match error {
                PartitionError::Damaged { .. } => error.to_string(),
                _ => "records cannot be read from the disk or the bucket; `highwater top` shows why".into(),
            };
            self.hand_over(
                partition,
                Err(Error::new(ErrorKind::Damaged, why).about(&self.topic, partition)),
                None,
            );
        }
        self.retry(partition, DAMAGE_BACKOFF);
    }

    fn hand_over(&mut self, partition: u32, outcome: Result<Records>, rewound_to: Option<Offset>) {
        let reader = &mut self.partitions[partition as usize];
        reader.reads_ahead += 1;
        reader.bytes_ahead += outcome.as_ref().map_or(0, Records::bytes);
        self.ready.push_back(Ready { partition, outcome, rewound_to });
    }
}

/// Whether a read or a lookup has met damage. `CorruptBatch` is another node's word for a loss whose range is not known.
fn is_damage(error: PartitionError) -> bool {
    matches!(
        error,
        PartitionError::StorageFailed | PartitionError::Damaged { .. } | PartitionError::CorruptBatch
    )
}

/// Yields what [`Consumer::next`] does. It ends with the engine, and after an error that nothing can follow.
impl Stream for Consumer {
    type Item = Result<Records>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.is_over() { Poll::Ready(None) } else { self.get_mut().poll(cx).map(until_stopped) }
    }
}

/// A future that yields the consumer's next records. Await it, or call [`Next::wait`].
#[derive(Debug)]
#[must_use = "nothing is read before somebody waits"]
pub struct Next<'a>(&'a mut Consumer);

impl Next<'_> {
    /// Blocks this thread until there are records.
    ///
    /// # Errors
    /// - A position is past the end of its log. The partition is then read from its end.
    /// - An election has lost records that were read. The partition is then read from where the logs differ.
    /// - Records are damaged: no replica has them, or their repair has taken 30 s. The error comes once. Their partition
    ///   is not read further until they are repaired or given up, or [`Consumer::seek`] moves its position.
    /// - The topic was deleted, or the engine has stopped. While other topics can be read, a deleted one's error comes once.
    pub fn wait(self) -> Result<Records> {
        wait_on(self)
    }

    /// Blocks this thread until there are records, or returns `None` after `time`.
    pub fn wait_for(mut self, time: Duration) -> Option<Result<Records>> {
        wait_on_for(&mut self, time)
    }
}

impl Future for Next<'_> {
    type Output = Result<Records>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.poll(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loss_is_told_at_once_and_a_repair_only_if_it_lasts() {
        let mut fetch_state = PartitionReader::new(Some(Start::Offset(5).into()), 0);
        let reported_damage =
            (0..2 * FAILURES_MAX).filter(|_| fetch_state.on_damage(PartitionError::StorageFailed));
        assert_eq!(reported_damage.collect::<Vec<_>>(), [FAILURES_MAX]);
        let lost = PartitionError::Damaged { from: Offset(5), to: None };
        assert_eq!([fetch_state.on_damage(lost), fetch_state.on_damage(lost)], [true, false]);
        assert!(PartitionReader::new(None, 0).on_damage(lost));
    }
}
