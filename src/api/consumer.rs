//! An in-process consumer that reads all partitions of a topic concurrently.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::Stream;
use futures_util::task::AtomicWaker;
use highwater_shards::ids::Offset;
use highwater_shards::mail::{Answer, Locate, Op, PartitionError, ReadError, Token};
use highwater_shards::reactor::clock::wall_ms;
use highwater_shards::reactor::outside::Gate;

use super::handle_env::HandleEnv;
use super::inbox::{InboxOwner, ResponseInbox};
use super::record::Records;
use super::rights::HandleRights;
use super::routes::LeaderRoutes;
use crate::handle::{Error, ErrorKind, Result, block_on_for, until_stopped, wait_on};
use crate::metadata::security::acl::{Operation, Resource};

/// Backoff before retrying a failed read of a partition.
const RETRY: Duration = Duration::from_millis(20);
/// Backoff while a partition's records cannot be read from the disk.
const DAMAGE_BACKOFF: Duration = Duration::from_millis(250);
/// The number of such retries, 30 s of them, after which the program is told. Most repairs are over sooner.
const FAILURES_MAX: u32 = 120;
/// How long `open` and `seek` wait for leaders to tell where their logs end.
const END_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Where to begin to read a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Start {
    /// The oldest retained record.
    Earliest,
    /// The current end of the log, so that the records published from now on are read.
    ///
    /// [`ConsumerBuilder::open`] and [`Consumer::seek`] wait up to 2 s for the leaders to tell their ends, except on
    /// the thread of a shard. A partition whose end is still unknown then is read from the first record with a
    /// timestamp of now or later.
    Latest,
    /// The record with this offset, or the oldest retained record if that one was deleted. For an offset past the end
    /// of the log, the consumer returns one error and then goes on at the end.
    Offset(u64),
    /// The first record at or after this timestamp, in ms since 1970.
    TimestampMs(i64),
}

/// A builder for a [`Consumer`].
#[derive(Clone, Debug)]
#[must_use = "`open` makes the consumer"]
pub struct ConsumerBuilder {
    env: Arc<HandleEnv>,
    topic: String,
    start: Start,
    ahead_bytes: usize,
    partitions: Option<Vec<u32>>,
    more: Vec<String>,
    rights: HandleRights,
}

impl ConsumerBuilder {
    pub(super) fn new(env: &Arc<HandleEnv>, topic: &str) -> Self {
        Self {
            env: Arc::clone(env),
            topic: topic.to_owned(),
            start: Start::Latest,
            ahead_bytes: 32 << 20,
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

    /// Opens the consumer. This blocks only for [`Start::Latest`], and briefly.
    ///
    /// # Errors
    /// When there is no such topic or partition.
    pub fn open(mut self) -> Result<Consumer> {
        let (start, partitions, more) = (self.start, self.partitions.take(), std::mem::take(&mut self.more));
        self.ahead_bytes /= 1 + more.len();
        let more =
            more.into_iter().map(|topic| Self { topic, ..self.clone() }.open()).collect::<Result<_>>()?;
        let Some(partitions) = partitions else {
            return Ok(Consumer {
                more,
                ..self.open_in(FetchPosition::Starting(start), FetchPosition::Starting(Start::Earliest))?
            });
        };
        let mut consumer = Consumer { more, ..self.open_unassigned()? };
        partitions
            .into_iter()
            .try_for_each(|partition| consumer.change(partition, FetchPosition::Starting(start)))?;
        consumer.resolve_latest();
        Ok(consumer)
    }

    /// Opens a consumer whose partitions are all paused; [`Consumer::seek`] starts reading a partition.
    pub(super) fn open_unassigned(self) -> Result<Consumer> {
        self.open_in(FetchPosition::Unassigned, FetchPosition::Unassigned)
    }

    /// Opens a consumer at the ends of all partitions, and returns those. This waits for as long as one has no leader.
    pub(super) async fn open_at_ends(self) -> Result<(Consumer, Vec<u64>)> {
        let mut consumer =
            self.open_in(FetchPosition::Unassigned, FetchPosition::Starting(Start::Earliest))?;
        for partition in (0..).take(consumer.fetch_states.len()) {
            consumer.restart(partition, FetchPosition::Starting(Start::Latest));
        }
        poll_fn(|cx| consumer.poll_latest(cx)).await;
        let end = |fetch_state: &ConsumerFetchState| match fetch_state.state {
            FetchPosition::At(end) => Ok(end.0),
            _ => Err(consumer.deleted.clone().unwrap_or_else(Error::stopped)),
        };
        let ends = consumer.fetch_states.iter().map(end).collect::<Result<_>>()?;
        Ok((consumer, ends))
    }

    fn open_in(self, state: FetchPosition, new_partition_position: FetchPosition) -> Result<Consumer> {
        self.rights.check(&self.env, Operation::Read, Resource::Topic(&self.topic))?;
        self.env.load_topic_blocking(&self.topic)?;
        let image_changed = image_changed(&self.env);
        let image = self.env.image();
        let topic = image.topic(&self.topic).ok_or_else(|| Error::no_topic(&self.topic))?;
        let count = topic.partitions.len();
        let signal = Arc::new(ReaderWaker(AtomicWaker::new()));
        let owner: Weak<dyn InboxOwner> = Arc::downgrade(&(Arc::clone(&signal) as Arc<dyn InboxOwner>));
        let inbox = ResponseInbox::new(owner);
        let share = (self.ahead_bytes / count.max(1)).clamp(16 << 10, 8 << 20);
        let fetch_state = ConsumerFetchState::new(state);
        let mut consumer = Consumer {
            image_changed,
            topic: Arc::clone(&topic.name),
            more: VecDeque::new(),
            paused: BTreeSet::new(),
            is_first: true,
            routes: LeaderRoutes::new(topic, &self.env, Arc::clone(&inbox) as _),
            inbox,
            signal,
            fetch_states: vec![fetch_state; count],
            to_fetch: Vec::new(),
            deleted: None,
            ready: VecDeque::new(),
            bytes_max: u32::try_from(share).unwrap_or(u32::MAX),
            new_partition_position,
            env: self.env,
        };
        // `Start::Latest` means now, and not when the program first waits for records.
        (0..count).for_each(|index| consumer.ask(index));
        consumer.resolve_latest();
        Ok(consumer)
    }
}

/// A future that resolves when the metadata has changed.
type ImageChangedFuture = Pin<Box<dyn Future<Output = ()> + Send + Sync>>;

fn image_changed(env: &HandleEnv) -> ImageChangedFuture {
    let mut images = env.images.clone();
    images.mark_unchanged();
    Box::pin(async move {
        if images.changed().await.is_err() {
            // The engine has stopped, of which its shards tell.
            std::future::pending().await
        }
    })
}

/// Wakes the task or thread that waits for records.
pub(super) struct ReaderWaker(pub AtomicWaker);

impl InboxOwner for ReaderWaker {
    fn on_answers(&self) {
        self.0.wake();
    }
}

#[derive(Clone, Copy, Debug)]
enum FetchPosition {
    /// The consumer does not know yet at which offset to start reading.
    Starting(Start),
    /// The end of the log was requested at `since_ms`, and nobody waits for the answer. If the request fails, a later
    /// one would skip records, so the consumer searches for that time instead.
    Overdue { since_ms: i64 },
    /// The consumer is looking up the offset for `timestamp_ms`. `end` is where the log ended before the lookup;
    /// reading starts there if no record matches.
    Searching { timestamp_ms: i64, end: Offset },
    /// The next offset to read.
    At(Offset),
    /// The partition is paused.
    Unassigned,
}

#[derive(Clone, Copy, Debug)]
struct ConsumerFetchState {
    state: FetchPosition,
    /// The number of seeks and pauses on this partition so far. Each request is tagged with this number, so that
    /// outdated responses can be ignored.
    changes: u32,
    /// The number of requests in a row that have met damage.
    failures: u32,
    /// The damage that the program was told of last, so that it hears of it once.
    reported_damage: Option<PartitionError>,
}

impl ConsumerFetchState {
    fn new(state: FetchPosition) -> Self {
        Self { state, changes: 0, failures: 0, reported_damage: None }
    }

    /// Notes a request that has met damage. Returns whether the program is to be told.
    fn on_damage(&mut self, error: PartitionError) -> bool {
        self.failures = self.failures.saturating_add(1);
        let is_lasting = error != PartitionError::StorageFailed || self.failures > FAILURES_MAX;
        is_lasting && self.reported_damage.replace(error) != Some(error)
    }

    fn wants_latest(&self) -> bool {
        matches!(self.state, FetchPosition::Starting(Start::Latest))
    }
}

/// Reads the records of one topic. Each partition's records arrive in order, and only once they are committed.
/// Records of transactions arrive once the transaction has committed, as with `isolation.level=read_committed`.
///
/// If records are deleted before they are read, the consumer skips to the oldest retained record.
pub struct Consumer {
    env: Arc<HandleEnv>,
    pub(super) topic: Arc<str>,
    /// The consumers of further topics, the one whose turn it is first.
    more: VecDeque<Consumer>,
    /// Whether this topic is looked at before those.
    is_first: bool,
    paused: BTreeSet<u32>,
    image_changed: ImageChangedFuture,
    pub(super) routes: LeaderRoutes,
    inbox: Arc<ResponseInbox>,
    signal: Arc<ReaderWaker>,
    fetch_states: Vec<ConsumerFetchState>,
    /// Partitions to fetch from next.
    to_fetch: Vec<usize>,
    /// What the program gets next, each with its partition.
    ready: VecDeque<(u32, Result<Records>)>,
    /// The error that every call returns once the topic is deleted.
    deleted: Option<Error>,
    bytes_max: u32,
    /// Where to start reading a partition that is added to the topic, or whether to leave it paused.
    new_partition_position: FetchPosition,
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

    /// Moves the read position of a partition. Prefetched records are dropped.
    ///
    /// # Errors
    /// When there is no such partition.
    pub fn seek(&mut self, partition: u32, to: Start) -> Result<()> {
        self.change(partition, FetchPosition::Starting(to))?;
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
        if !self.fetch_states.iter().any(ConsumerFetchState::wants_latest) {
            return;
        }
        let since_ms = wall_ms();
        if !self.env.gates.iter().any(Gate::shares_this_thread) {
            block_on_for(&mut poll_fn(|cx| self.poll_latest(cx)), END_LOOKUP_TIMEOUT);
        }
        for partition in (0..).take(self.fetch_states.len()) {
            let index = partition as usize;
            if !self.fetch_states[index].wants_latest() {
                continue;
            }
            // A shard of this node gets the request ahead of the program's next records. Another node may not.
            if self.routes.is_led_here(partition) {
                self.fetch_states[index].state = FetchPosition::Overdue { since_ms };
            } else {
                self.restart(partition, FetchPosition::Starting(Start::TimestampMs(since_ms)));
            }
        }
    }

    /// Is ready once no partition waits for the end of its log. It begins no read, because a read that waits for records
    /// on another node would hold up the requests behind it.
    fn poll_latest(&mut self, cx: &Context<'_>) -> Poll<()> {
        self.signal.0.register(cx.waker());
        while let Some((token, answer)) = self.inbox.next() {
            self.on_answer(token, answer);
        }
        let again: Vec<usize> =
            self.to_fetch.extract_if(.., |index| self.fetch_states[*index].wants_latest()).collect();
        again.into_iter().for_each(|index| self.ask(index));
        let is_over = self.inbox.has_ended() || self.deleted.is_some();
        if is_over || !self.fetch_states.iter().any(ConsumerFetchState::wants_latest) {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }

    /// Returns the position of each partition of a consumer that has not read yet.
    pub(super) fn positions(&self) -> Vec<Start> {
        let position = |fetch_state: &ConsumerFetchState| match fetch_state.state {
            FetchPosition::Starting(start) => start,
            FetchPosition::Overdue { since_ms: ms } | FetchPosition::Searching { timestamp_ms: ms, .. } => {
                Start::TimestampMs(ms)
            }
            FetchPosition::At(offset) => Start::Offset(offset.0),
            FetchPosition::Unassigned => Start::Latest,
        };
        self.fetch_states.iter().map(position).collect()
    }

    /// Starts reading a partition assigned by the coordinator. This works even if the partition is not in this node's
    /// metadata yet.
    pub(super) fn take(&mut self, partition: u32, from: Start) -> Result<()> {
        let count = self.fetch_states.len().max(partition as usize + 1);
        self.fetch_states.resize(count, ConsumerFetchState::new(self.new_partition_position));
        self.change(partition, FetchPosition::Starting(from))
    }

    pub(super) fn reads(&self, partition: u32) -> bool {
        self.fetch_states
            .get(partition as usize)
            .is_some_and(|fetch_state| !matches!(fetch_state.state, FetchPosition::Unassigned))
    }

    /// Stops reading a partition.
    pub(super) fn rest(&mut self, partition: u32) -> Result<()> {
        self.change(partition, FetchPosition::Unassigned)
    }

    fn change(&mut self, partition: u32, state: FetchPosition) -> Result<()> {
        self.add_new_partitions();
        if partition as usize >= self.fetch_states.len() {
            return Err(Error::new(ErrorKind::Unknown, format!("there is no partition {partition}")));
        }
        self.restart(partition, state);
        Ok(())
    }

    /// Puts a partition into `state`, and forgets what was requested or read of it before.
    fn restart(&mut self, partition: u32, state: FetchPosition) {
        let index = partition as usize;
        self.fetch_states[index] = ConsumerFetchState {
            changes: self.fetch_states[index].changes.wrapping_add(1),
            ..ConsumerFetchState::new(state)
        };
        self.ready.retain(|(other, _)| *other != partition);
        self.to_fetch.retain(|other| *other != index);
        self.ask(index);
    }

    /// Picks up partitions that were added to the topic. A standalone consumer reads them from the beginning. In a
    /// consumer group, they stay paused until they are assigned to this member.
    fn add_new_partitions(&mut self) {
        for index in self.fetch_states.len()..self.env.partitions(&self.topic) {
            self.fetch_states.push(ConsumerFetchState::new(self.new_partition_position));
            self.to_fetch.push(index);
        }
    }

    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<Records>> {
        self.is_first = !self.is_first || self.more.is_empty();
        let own = if self.is_first { self.poll_own(cx) } else { Poll::Pending };
        if own.is_ready() {
            return own;
        }
        for _ in 0..self.more.len() {
            let polled = self.more[0].poll_own(cx);
            self.more.rotate_left(1);
            if polled.is_ready() {
                return polled;
            }
        }
        if self.is_first { own } else { self.poll_own(cx) }
    }

    fn poll_own(&mut self, cx: &mut Context<'_>) -> Poll<Result<Records>> {
        self.signal.0.register(cx.waker());
        while self.image_changed.as_mut().poll(cx).is_ready() {
            self.image_changed = image_changed(&self.env);
            self.add_new_partitions();
        }
        loop {
            while let Some((token, answer)) = self.inbox.next() {
                self.on_answer(token, answer);
            }
            while let Some(index) = self.to_fetch.pop() {
                self.ask(index);
            }
            let first = self.ready.iter().position(|(partition, _)| !self.paused.contains(partition));
            if let Some((partition, records)) = first.and_then(|at| self.ready.remove(at)) {
                if records.is_ok() {
                    // The next ones are on their way while the program looks at these.
                    self.ask(partition as usize);
                }
                return Poll::Ready(records);
            }
            if self.inbox.has_ended() {
                return Poll::Ready(Err(Error::stopped()));
            }
            if let Some(error) = &self.deleted {
                return Poll::Ready(Err(error.clone()));
            }
            if self.to_fetch.is_empty() && self.inbox.is_empty() {
                return Poll::Pending;
            }
        }
    }

    /// Requests a partition's next records. If the offset at which to start reading is not known yet, requests that
    /// offset instead.
    fn ask(&mut self, index: usize) {
        let ConsumerFetchState { state, changes, .. } = &mut self.fetch_states[index];
        let partition = u32::try_from(index).expect("partitions are few");
        let token = Token(u64::from(*changes) << 32 | u64::from(partition));
        let locate = |at| Op::Locate { current_epoch: None, at };
        let op = match *state {
            FetchPosition::Starting(Start::Offset(offset)) => {
                *state = FetchPosition::At(Offset(offset.min(i64::MAX as u64)));
                return self.ask(index);
            }
            FetchPosition::Overdue { since_ms } => {
                *state = FetchPosition::Starting(Start::TimestampMs(since_ms));
                return self.ask(index);
            }
            FetchPosition::Starting(Start::Earliest) => locate(Locate::Earliest),
            FetchPosition::Starting(Start::Latest | Start::TimestampMs(_)) => locate(Locate::Latest),
            FetchPosition::Searching { timestamp_ms, .. } => locate(Locate::Timestamp(timestamp_ms.max(0))),
            FetchPosition::At(offset) => Op::Read {
                from_follower: false,
                nearer: Vec::new(),
                current_epoch: None,
                offset,
                bytes_max: self.bytes_max,
                first_batch_whole: true,
                watch_below_bytes: 1,
            },
            FetchPosition::Unassigned => return,
        };
        match self.routes.submit(partition, token, Op::Committed(Box::new(op))) {
            Ok(true) => {}
            Ok(false) => self.schedule_retry(token, RETRY),
            Err(error) => self.deleted = Some(error),
        }
    }

    /// Schedules a retry of a partition's request. After a backoff, a timer fakes an `Answer::Readable` response, which
    /// makes the consumer ask again.
    fn schedule_retry(&self, token: Token, backoff: Duration) {
        let inbox = Arc::clone(&self.inbox);
        self.env.timer().after(backoff, move || {
            highwater_shards::reactor::outside::Answers::on_answer(&*inbox, token, Answer::Readable);
        });
    }

    fn on_answer(&mut self, token: Token, answer: Answer) {
        let (changes, partition) = ((token.0 >> 32) as u32, token.0 as u32);
        let index = partition as usize;
        let fetch_state = &mut self.fetch_states[index];
        if fetch_state.changes != changes {
            return;
        }
        if matches!(answer, Answer::Read(Ok(_)) | Answer::Located(Ok(_))) {
            (fetch_state.failures, fetch_state.reported_damage) = (0, None);
        }
        match (answer, fetch_state.state) {
            (Answer::Readable, _) => self.to_fetch.push(index),
            (Answer::Located(Ok(Some(end))), FetchPosition::Starting(Start::TimestampMs(timestamp_ms))) => {
                fetch_state.state = FetchPosition::Searching { timestamp_ms, end: end.offset };
                self.to_fetch.push(index);
            }
            (
                Answer::Located(Ok(Some(found))),
                FetchPosition::Starting(_) | FetchPosition::Overdue { .. } | FetchPosition::Searching { .. },
            ) => {
                fetch_state.state = FetchPosition::At(found.offset);
                self.to_fetch.push(index);
            }
            // There is no record that new: the next one will be.
            (Answer::Located(Ok(None)), FetchPosition::Searching { end, .. }) => {
                fetch_state.state = FetchPosition::At(end);
                self.to_fetch.push(index);
            }
            (Answer::Read(Ok(read)), FetchPosition::At(offset)) if !read.records.is_empty() => {
                let records = Records::new(&self.topic, partition, offset, read);
                if let Ok(records) = &records {
                    fetch_state.state = FetchPosition::At(records.next);
                    if records.has_nothing_to_deliver() {
                        return self.to_fetch.push(index);
                    }
                }
                self.ready.push_back((partition, records));
            }
            (Answer::Read(Ok(read)), _) if read.watching => {}
            (
                Answer::Read(Err(ReadError { error: PartitionError::OffsetOutOfRange, ends: Some(ends) })),
                FetchPosition::At(at),
            ) => {
                let (start, end) = (ends.log_start, ends.high_watermark);
                fetch_state.state = FetchPosition::At(at.clamp(start, end));
                if at > end {
                    let words = format!(
                        "{}/{partition} has the offsets {start}..{end}; {at} is past its end, so reading goes on at {end}",
                        self.topic
                    );
                    self.ready.push_back((partition, Err(Error::new(ErrorKind::Invalid, words))));
                }
                self.schedule_retry(token, RETRY);
            }
            (Answer::Read(Err(ReadError { error, .. })) | Answer::Located(Err(error)), _)
                if is_damage(error) =>
            {
                if fetch_state.on_damage(error) {
                    let why = match error {
                        PartitionError::Damaged { .. } => error.to_string(),
                        _ => "records cannot be read from the disk or the bucket; `highwater top` shows why"
                            .into(),
                    };
                    let words = format!("{}/{partition}: {why}", self.topic);
                    self.ready.push_back((partition, Err(Error::new(ErrorKind::Damaged, words))));
                }
                self.schedule_retry(token, DAMAGE_BACKOFF);
            }
            (
                Answer::Read(Err(ReadError { error: PartitionError::Denied, .. }))
                | Answer::Located(Err(PartitionError::Denied)),
                _,
            ) => {
                self.deleted = Some(Error::denied(&self.topic));
            }
            _ => self.schedule_retry(token, RETRY),
        }
    }
}

/// Whether a read or a lookup has met damage. `CorruptBatch` is another node's word for a loss whose range is not known.
fn is_damage(error: PartitionError) -> bool {
    matches!(
        error,
        PartitionError::StorageFailed | PartitionError::Damaged { .. } | PartitionError::CorruptBatch
    )
}

/// Yields what [`Consumer::next`] does, and ends with the engine.
impl Stream for Consumer {
    type Item = Result<Records>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll(cx).map(until_stopped)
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
    /// - Records are damaged: no replica has them, or their repair has taken 30 s. The error comes once. Their partition
    ///   is not read further until they are repaired or given up, or [`Consumer::seek`] moves its position.
    /// - The topic was deleted, or the engine has stopped.
    pub fn wait(self) -> Result<Records> {
        wait_on(self)
    }

    /// Blocks this thread until there are records, or returns `None` after `time`.
    pub fn wait_for(mut self, time: Duration) -> Option<Result<Records>> {
        block_on_for(&mut self, time)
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
        let mut fetch_state = ConsumerFetchState::new(FetchPosition::At(Offset(5)));
        let reported_damage =
            (0..2 * FAILURES_MAX).filter(|_| fetch_state.on_damage(PartitionError::StorageFailed));
        assert_eq!(reported_damage.collect::<Vec<_>>(), [FAILURES_MAX]);
        let lost = PartitionError::Damaged { from: Offset(5), to: None };
        assert_eq!([fetch_state.on_damage(lost), fetch_state.on_damage(lost)], [true, false]);
        assert!(ConsumerFetchState::new(FetchPosition::Unassigned).on_damage(lost));
    }
}
