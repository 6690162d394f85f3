//! Calls a service from any thread.
//!
//! Each partition has a queue for each kind of request, under a lock of its own. A shard never waits for that lock: it
//! queues its response, and whoever holds the lock looks at the queue after letting go.

#![expect(clippy::disallowed_types, reason = "driver: calling threads share the lanes")]

use std::cell::Cell;
use std::fmt;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, TryLockError, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use futures_util::task::AtomicWaker;
use highwater_services::caller::{CallGroupError, CallGroupErrorKind, CallMode, PartitionCaller};
use highwater_services::keys::Key;
use highwater_services::message::{BYTES_MAX, LARGE_BYTES_MAX, Message, Reply};
use highwater_services::pushes::AddressChange;
use highwater_services::service::{Lookup, Service};
use highwater_services::wire::{CallerOrigin, ItemIter, ServiceResponse, TypeSizes};
use highwater_shards::ids::{NodeId, PartitionIndex};
use highwater_shards::mail::{Answer, Op, Token};
use highwater_shards::reactor::outside::Answers;
use highwater_shards::reactor::passing::SpillQueue;
use highwater_shards::time::Instant;
use rkyv::util::AlignedVec;

use super::senders::ChannelSlot;
use crate::coalescing::{CoalescingWindow, WaiterInterest};
use crate::handle::{Error, ErrorKind, Result, sleep_on, wait_on, wait_on_for};
use crate::handle_env::{BATCH_BYTES_MAX, HandleEnv, deleted_service};
use crate::metadata::image::{FeatureLevel, Image};
use crate::routes::LeaderRoutes;
use crate::stop::{AcceptedWork, Undone};
use crate::timer::Timer;

const TIMEOUT: Duration = Duration::from_secs(120);
/// How many bytes may wait for one partition.
const WAITING_BYTES_MAX: usize = 16 << 20;
const MODES: [CallMode; 3] = [CallMode::Calls, CallMode::Queries, CallMode::Stale];
/// A token has the queue's index in its high bits, and the caller's own token below.
const QUEUE_SHIFT: u32 = 44;

const RESPONSE_SLOTS: usize = 4;

// A thread that ends may call a service after this is gone.
thread_local!(static BUFFER: Cell<AlignedVec> = Cell::default());

/// Lends this thread's buffer. `work` may run the program's wakers and codecs, which may call a service again.
pub(super) fn with_buffer<T>(work: impl FnOnce(&mut AlignedVec) -> T) -> T {
    let mut buffer = BUFFER.try_with(Cell::take).unwrap_or_default();
    let outcome = work(&mut buffer);
    let _ = BUFFER.try_with(|kept| kept.set(buffer));
    outcome
}

/// The outcome of a group of calls.
#[derive(Debug, Default)]
struct CallGroupTicket {
    outcome: OnceLock<CallGroupOutcome>,
    /// One for each call that has been waited for.
    waiting: SpillQueue<Arc<AtomicWaker>>,
    interest: WaiterInterest,
    /// For queries, the calls that have to end before they are sent.
    after: Option<Arc<Self>>,
    /// For calls, whether queries wait for them, and whether they open or close addresses.
    has_waiting_queries: AtomicBool,
    has_addresses: AtomicBool,
}

#[derive(Debug)]
struct CallGroupOutcome {
    /// The answers as items, and where each begins.
    items: Bytes,
    starts: Vec<usize>,
    /// Why the other calls have none.
    error: Option<Error>,
}

impl CallGroupTicket {
    fn end(&self, items: Bytes, error: Option<Error>) {
        let (mut left, mut starts) = (ItemIter(&items), Vec::with_capacity(ItemIter(&items).count()));
        while let (start, Some(_)) = (items.len() - left.0.len(), left.next()) {
            starts.push(start);
        }
        // The first outcome counts.
        let _ = self.outcome.set(CallGroupOutcome { items, starts, error });
        fence(Ordering::SeqCst);
        std::iter::from_fn(|| self.waiting.pop()).for_each(|waiter| waiter.wake());
    }
}

/// The answer to a call or query that is under way. Await it in any runtime, or call [`Answering::wait`]. A call goes on
/// if this is dropped, as long as a handle of the service lives.
#[must_use = "this is the only way to learn of an error"]
#[non_exhaustive]
pub struct Answering<T> {
    ticket: Arc<CallGroupTicket>,
    position: usize,
    waker: Option<Arc<AtomicWaker>>,
    queues: Arc<CallQueues>,
    answer: PhantomData<fn() -> T>,
}

impl<T> fmt::Debug for Answering<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Answering")
    }
}

impl<T: Reply> Answering<T> {
    fn look(&self) -> Option<Result<T>> {
        let unreadable = || {
            Error::new(ErrorKind::Invalid, "the service's answer is not of the type that this handle has")
                .unknown()
        };
        let CallGroupOutcome { items, starts, error } = self.ticket.outcome.get()?;
        Some(match starts.get(self.position).and_then(|start| ItemIter(&items[*start..]).next()) {
            Some(Ok(item)) => with_buffer(|buffer| T::decode(item, buffer)).ok_or_else(unreadable),
            Some(Err(void)) => Err(error_of("", void.failed())),
            None => Err(error.clone().unwrap_or_else(unreadable)),
        })
    }

    /// Blocks this thread until the answer is there.
    ///
    /// # Errors
    /// When the partition is stopped, has had no leader for the handle's timeout, or refuses the command.
    /// [`Error::outcome`] says whether the command may take effect all the same.
    pub fn wait(self) -> Result<T> {
        self.look()
            .unwrap_or_else(|| if self.queues.env.remote.is_some() { sleep_on(self) } else { wait_on(self) })
    }

    /// Blocks this thread until the answer is there, or returns `None` after `time`.
    pub fn wait_for(&mut self, time: Duration) -> Option<Result<T>> {
        self.look().or_else(|| wait_on_for(self, time))
    }
}

impl<T> Answering<T> {
    /// Has `cx` woken when the call's group has an outcome.
    fn register(&mut self, cx: &Context<'_>) {
        self.ticket.interest.on_poll();
        self.ticket.after.iter().for_each(|calls| calls.interest.on_poll());
        let enlist = || {
            let waker = Arc::<AtomicWaker>::default();
            self.ticket.waiting.push(Arc::clone(&waker));
            waker
        };
        self.waker.get_or_insert_with(enlist).register(cx.waker());
        fence(Ordering::SeqCst);
    }
}

impl<T: Reply> Future for Answering<T> {
    type Output = Result<T>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<T>> {
        if let Some(answer) = self.look() {
            return Poll::Ready(answer);
        }
        if self.queues.env.is_inherited() {
            return Poll::Ready(Err(Error::stopped().unknown()));
        }
        let this = self.get_mut();
        this.register(cx);
        this.look().map_or(Poll::Pending, Poll::Ready)
    }
}

fn error_of(prefix: &str, CallGroupError { why, words, is_doubtful, .. }: CallGroupError) -> Error {
    let kind = match why {
        CallGroupErrorKind::TimedOut => ErrorKind::TimedOut,
        CallGroupErrorKind::Evicted => ErrorKind::Evicted,
        CallGroupErrorKind::Refused => ErrorKind::Invalid,
        CallGroupErrorKind::Stopped => ErrorKind::ServiceStopped,
    };
    let error =
        Error::new(kind, if why == CallGroupErrorKind::Stopped { words } else { format!("{prefix}{words}") });
    if is_doubtful { error.unknown() } else { error }
}

/// Calls the service `S`. Clones share their sessions, and may be used by any thread.
///
/// A call has one effect, however often the handle has to send it. One handle's calls to a partition are applied in the
/// order in which they were made, and those that are made while others are under way travel together.
#[non_exhaustive]
pub struct ServiceHandle<S> {
    pub(super) queues: Arc<CallQueues>,
    may_read: bool,
    pub(super) may_write: bool,
    service: PhantomData<fn(S)>,
}

impl<S> Clone for ServiceHandle<S> {
    fn clone(&self) -> Self {
        Self { queues: Arc::clone(&self.queues), ..*self }
    }
}

impl<S> fmt::Debug for ServiceHandle<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a handle of the service {}", self.queues.name)
    }
}

impl<S: Service> ServiceHandle<S> {
    #[doc(hidden)]
    pub fn open(env: &Arc<HandleEnv>, name: &str) -> Result<Self> {
        let queues = CallQueues::open(env, name, TypeSizes::of::<S>(), TIMEOUT)?;
        Ok(Self { queues, may_read: true, may_write: true, service: PhantomData })
    }

    /// Returns a clone for a user with these rights on the service's topic.
    pub(crate) fn restricted(&self, may_read: bool, may_write: bool) -> Result<Self> {
        if !may_read && !may_write {
            return Err(Error::denied(&self.queues.name));
        }
        Ok(Self { may_read, may_write, ..self.clone() })
    }

    /// Returns another handle, whose calls fail if they have no answer after `time`. The default is 120 s.
    ///
    /// # Errors
    /// When the service has been deleted.
    pub fn with_timeout(&self, time: Duration) -> Result<Self> {
        let CallQueues { env, name, .. } = &*self.queues;
        if !self.is_current() {
            return Err(deleted_service(name));
        }
        Ok(Self {
            queues: CallQueues::open(env, name, TypeSizes::of::<S>(), time.min(30 * TIMEOUT))?,
            ..*self
        })
    }

    /// Whether the service has not been deleted since the handle was opened.
    pub(crate) fn is_current(&self) -> bool {
        self.queues.routes.check_topic().is_ok()
    }

    /// Returns the number of the service's partitions.
    pub fn partitions(&self) -> u32 {
        self.queues.partitions()
    }

    /// Has the partition of `key` apply a command. This neither blocks nor allocates.
    pub fn call(&self, key: impl Key, command: &S::Command) -> Answering<S::Answer> {
        self.begin(&key, CallMode::Calls, command, false)
    }

    /// Asks the partition of `key`. The answer reflects this handle's earlier calls, and every call that anybody had an
    /// answer to before. This costs a commit, which queries at the same time share.
    pub fn query(&self, key: impl Key, query: &S::Query) -> Answering<S::Answer> {
        self.begin(&key, CallMode::Queries, query, false)
    }

    /// Asks the nearest replica, which may be behind: this node's, or else the leader.
    pub fn query_stale(&self, key: impl Key, query: &S::Query) -> Answering<S::Answer> {
        self.begin(&key, CallMode::Stale, query, false)
    }

    fn begin<T>(
        &self,
        key: &impl Key,
        mode: CallMode,
        message: &impl Message,
        is_marked: bool,
    ) -> Answering<T> {
        let is_allowed = if mode == CallMode::Calls { self.may_write } else { self.may_read };
        if !is_allowed {
            return self.queues.answering(Err(Error::denied(&self.queues.name)));
        }
        let partition = key.partition(self.partitions());
        if (mode == CallMode::Calls && self.queues.env.stop.has_begun()) || self.queues.env.is_inherited() {
            return self.queues.answering(Err(Error::stopped()));
        }
        self.queues.answering(with_buffer(|buffer| {
            message.encode(buffer);
            self.queues.push(partition, mode, (buffer, is_marked), WAITING_BYTES_MAX)
        }))
    }
}

impl<S: Lookup> ServiceHandle<S> {
    /// Like [`Self::query`], with the types of [`Lookup`].
    pub fn look_up(&self, key: impl Key, request: &S::Request) -> Answering<S::Response> {
        self.begin_lookup(&key, CallMode::Queries, request)
    }

    /// Like [`Self::query_stale`], with the types of [`Lookup`].
    pub fn look_up_stale(&self, key: impl Key, request: &S::Request) -> Answering<S::Response> {
        self.begin_lookup(&key, CallMode::Stale, request)
    }

    fn begin_lookup(&self, key: &impl Key, mode: CallMode, request: &S::Request) -> Answering<S::Response> {
        const { assert!(S::LOOKUP.is_some(), "set `Service::LOOKUP` to `Some(LookupFn::new())`") };
        self.begin(key, mode, request, true)
    }
}

pub(super) struct CallQueues {
    this: Weak<Self>,
    pub name: String,
    pub env: Arc<HandleEnv>,
    pub routes: LeaderRoutes,
    /// One for each partition.
    pub channels: Vec<ChannelSlot>,
    queues: Vec<CallQueue>,
    has_ended: AtomicBool,
}

struct CallQueue {
    state: Mutex<CallQueueState>,
    /// `None` only asks for a look at the queue.
    responses: SpillQueue<Option<(u64, Answer)>>,
}

struct CallQueueState {
    caller: PartitionCaller<Arc<CallGroupTicket>>,
    /// The node that has the requests of this round.
    node: Option<NodeId>,
    /// Whether this node's replica has turned a stale query away.
    needs_leader: bool,
    timer: Option<Timer>,
    coalescing: CoalescingWindow,
}

/// Takes the responses, without keeping the queues alive.
struct CallAnswers(Weak<CallQueues>);

impl Answers for CallAnswers {
    fn on_answer(&self, Token(token): Token, answer: Answer) {
        let Some(queues) = self.0.upgrade() else { return };
        let index = (token >> QUEUE_SHIFT) as usize;
        queues.queues[index].responses.push(Some((token & ((1 << QUEUE_SHIFT) - 1), answer)));
        queues.catch_up(index);
    }

    fn on_end(&self) {
        if let Some(queues) = self.0.upgrade().filter(|of| !of.has_ended.swap(true, Ordering::SeqCst)) {
            (0..queues.queues.len()).for_each(|index| queues.resume(index));
        }
    }
}

/// A partition applies calls in order, so a stop waits for the newest ones of each.
impl AcceptedWork for CallQueues {
    fn finish(self: Arc<Self>) -> BoxFuture<'static, Result<()>> {
        let newest = (0..self.queues.len()).step_by(MODES.len()).filter_map(|index| self.follow_calls(index));
        let ended = join_all(newest.map(|ticket| {
            let mut last = self.answering::<()>(Ok((ticket, 0)));
            std::future::poll_fn(move |cx| {
                last.register(cx);
                last.ticket.outcome.get().map_or(Poll::Pending, |outcome| Poll::Ready(outcome.error.clone()))
            })
        }));
        Box::pin(async move { ended.await.into_iter().flatten().next().map_or(Ok(()), Err) })
    }

    fn abandon(&self) -> Undone {
        Undone::Work(format!(
            "calls of the service `{}` have no answer, and may or may not take effect",
            self.name
        ))
    }
}

impl CallQueues {
    fn open(env: &Arc<HandleEnv>, name: &str, sizes: TypeSizes, timeout: Duration) -> Result<Arc<Self>> {
        let image = env.image();
        let topic = image.topic(name).ok_or_else(|| Error::no_service(name))?;
        let nonce = env.random()? as u64;
        let queue = |mode| {
            let caller = PartitionCaller::new(mode, nonce, timeout).typed(sizes);
            let state = Mutex::new(CallQueueState {
                caller,
                node: None,
                needs_leader: false,
                timer: None,
                coalescing: CoalescingWindow::default(),
            });
            CallQueue { state, responses: SpillQueue::new(RESPONSE_SLOTS) }
        };
        let queues = Arc::new_cyclic(|this: &Weak<Self>| Self {
            this: this.clone(),
            name: name.to_owned(),
            env: Arc::clone(env),
            routes: LeaderRoutes::new(topic, env, Arc::new(CallAnswers(this.clone()))),
            queues: topic.partitions.iter().flat_map(|_| MODES.map(queue)).collect(),
            channels: topic.partitions.iter().map(|_| ChannelSlot::default()).collect(),
            has_ended: AtomicBool::new(env.has_stopped()),
        });
        // Sessions on the cores have had their farewell before the handles stop, and their clients are promised nothing
        // more. Once the stop has begun, each call fails by itself.
        if !highwater_shards::reactor::outside::is_shard_thread() {
            let _ = env.stop.register(&queues);
        }
        Ok(queues)
    }

    fn partitions(&self) -> u32 {
        (self.queues.len() / MODES.len()) as u32
    }

    pub fn error(&self, partition: u32, kind: ErrorKind, why: &str) -> Error {
        Error::new(kind, format!("service {}:{partition}: {why}", self.name))
    }

    /// Returns this start of the handle's node, once all nodes understand that. A process without a node has none.
    pub fn origin(&self, image: &Image) -> Option<CallerOrigin> {
        let incarnation =
            self.env.world.incarnation().filter(|_| image.feature_level >= FeatureLevel::ADDRESS_OWNERS)?;
        Some(CallerOrigin { node: self.env.node.0, incarnation: incarnation.0 })
    }

    #[inline]
    fn answering<T>(self: &Arc<Self>, pushed: Result<(Arc<CallGroupTicket>, usize)>) -> Answering<T> {
        let (ticket, position) = pushed.unwrap_or_else(|error| {
            let ticket = Arc::new(CallGroupTicket::default());
            ticket.end(Bytes::new(), Some(error));
            (ticket, 0)
        });
        Answering { ticket, position, waker: None, queues: Arc::clone(self), answer: PhantomData }
    }

    /// Sends what [`Self::change_address`] has queued. Call it also after a failure.
    pub fn send_changes(&self, partition: u32) {
        self.resume(partition as usize * MODES.len() + CallMode::Calls as usize);
    }

    /// Queues a change among the calls. Its answer is its offset.
    pub fn change_address(self: &Arc<Self>, change: AddressChange) -> Result<Answering<u64>> {
        let (address, bytes_max) = match change {
            AddressChange::Open(address) | AddressChange::OpenFrom(address, _) => {
                (address, WAITING_BYTES_MAX)
            }
            AddressChange::Close(address) => (address, usize::MAX),
        };
        let pushed = self.push(address.partition(), CallMode::Calls, (&change.encode(), true), bytes_max)?;
        Ok(self.answering(Ok(pushed)))
    }

    fn push(
        &self,
        partition: u32,
        mode: CallMode,
        item: (&[u8], bool),
        bytes_max: usize,
    ) -> Result<(Arc<CallGroupTicket>, usize)> {
        let first = partition as usize * MODES.len();
        let index = first + mode as usize;
        let unknown = || self.error(partition, ErrorKind::Unknown, "there is no such partition");
        let queue = self.queues.get(index).ok_or_else(unknown)?;
        if item.0.len() > BYTES_MAX {
            self.check_large(partition, item.0.len())?;
        }
        let after = if mode == CallMode::Queries { self.follow_calls(first) } else { None };
        let suits = |ticket: &Arc<CallGroupTicket>| {
            after
                .as_ref()
                .is_none_or(|calls| ticket.after.as_ref().is_some_and(|own| Arc::ptr_eq(own, calls)))
        };
        let begin = || {
            (self.env.now(), Arc::new(CallGroupTicket { after: after.clone(), ..CallGroupTicket::default() }))
        };
        let mut state = queue.state.lock().unwrap_or_else(PoisonError::into_inner);
        let pushed = (state.caller.bytes() < bytes_max).then(|| {
            let (ticket, position) = state.caller.push_with(item, suits, begin);
            if item.1 && mode == CallMode::Calls {
                ticket.has_addresses.store(true, Ordering::Relaxed);
            }
            (Arc::clone(ticket), position)
        });
        // Who changes an address holds a lock, and calls `send_changes` after it.
        let is_change = item.1 && mode == CallMode::Calls;
        if !is_change && matches!(pushed, Some((_, 0))) {
            self.work(index, state);
        } else {
            drop(state);
        }
        if !is_change {
            self.catch_up(index);
        }
        let why = "16 MiB of this handle's calls wait already; await some answers first";
        pushed.ok_or_else(|| self.error(partition, ErrorKind::Overloaded, why))
    }

    /// A command shares its batch with others, and a batch that the log refuses would hold up all later calls.
    #[cold]
    fn check_large(&self, partition: u32, bytes: usize) -> Result<()> {
        let image = self.env.image();
        // The log itself takes all that its node does, and the setting was checked against that.
        let setting = image.topic(&self.name).and_then(|topic| topic.config.get(BATCH_BYTES_MAX));
        if bytes <= LARGE_BYTES_MAX.min(setting.and_then(|bytes| bytes.parse().ok()).unwrap_or(0) / 2) {
            return Ok(());
        }
        let why = format!(
            "a command or query may have 512 KiB, and this one has {bytes} bytes. For up to 8 MiB, set \
             {BATCH_BYTES_MAX} to twice the size: first for the topics that the service emits to, then for its own"
        );
        Err(self.error(partition, ErrorKind::Invalid, &why))
    }

    /// Returns the queue's last calls that are under way. Their end resumes the partition's queries.
    fn follow_calls(&self, index: usize) -> Option<Arc<CallGroupTicket>> {
        let state = self.queues[index].state.lock().unwrap_or_else(PoisonError::into_inner);
        let calls = state.caller.newest_group().cloned();
        calls.iter().for_each(|calls| calls.has_waiting_queries.store(true, Ordering::Relaxed));
        drop(state);
        self.catch_up(index);
        calls
    }

    /// Handles the queue's responses, unless another thread has the lock and will.
    fn catch_up(&self, index: usize) {
        let queue = &self.queues[index];
        fence(Ordering::SeqCst);
        while !queue.responses.is_empty() {
            match queue.state.try_lock() {
                Ok(state) => self.work(index, state),
                Err(TryLockError::Poisoned(state)) => self.work(index, state.into_inner()),
                Err(TryLockError::WouldBlock) => return,
            }
            fence(Ordering::SeqCst);
        }
    }

    fn work(&self, index: usize, mut state: MutexGuard<'_, CallQueueState>) {
        let (now, partition) = (self.env.now(), (index / MODES.len()) as u32);
        for (token, answer) in std::iter::from_fn(|| self.queues[index].responses.pop()).flatten() {
            let response = match answer {
                Answer::Called(Ok(response)) => ServiceResponse::decode(&response),
                Answer::Called(Err(error)) => {
                    (ServiceResponse::Again(super::error_message(error)), Bytes::new())
                }
                _ => unreachable!("a call is answered with a response"),
            };
            state.needs_leader = matches!(response.0, ServiceResponse::Again(_));
            if state.needs_leader {
                self.env.mark_metadata_stale();
            }
            let CallQueueState { caller, coalescing, .. } = &mut *state;
            if let (ServiceResponse::Done, Some((ticket, is_only_call))) =
                (&response.0, caller.oldest_group())
            {
                coalescing.on_answered(now, &ticket.interest, is_only_call);
            }
            caller.on_response(now, token, response);
        }
        // The timer may have fired meanwhile, and its call was taken with the responses.
        let now = self.env.now();
        let is_closed = self.env.remote.is_some() && self.env.has_stopped();
        let mut ended = (is_closed || self.has_ended.load(Ordering::SeqCst)).then(Error::stopped);
        if ended.is_none() && !state.caller.is_idle() {
            ended = self.send(index, &mut state, now).err();
        }
        if ended.is_some() {
            state.caller.fail_all(CallGroupErrorKind::Stopped, "");
        }
        let groups: Vec<_> = std::iter::from_fn(|| state.caller.poll_ended()).collect();
        let held_until = state.caller.open_group().and(state.coalescing.holds_until(now));
        let due = state.caller.poll_timeout().into_iter().chain(held_until).min();
        // A timer that is early stays, so that most calls set none.
        state.timer.take_if(|timer| timer.at() <= now);
        if let Some(due) = due.filter(|due| state.timer.as_ref().is_none_or(|timer| *due < timer.at())) {
            state.timer = Some(Timer::new(&self.env.world, due, self.resumption(index)));
        }
        drop(state);
        for (ticket, outcome) in groups {
            match outcome {
                Ok(items) => ticket.end(items, None),
                Err(failed) => self.fail(partition, &ticket, failed, ended.as_ref()),
            }
            if ticket.has_waiting_queries.load(Ordering::Relaxed) {
                self.resume(index + CallMode::Queries as usize);
            }
        }
    }

    /// `ended` says why the handle as a whole has failed, if it has.
    fn fail(&self, partition: u32, ticket: &CallGroupTicket, failed: CallGroupError, ended: Option<&Error>) {
        if ticket.has_addresses.load(Ordering::Relaxed) {
            self.channels[partition as usize].on_failed_change();
        }
        let answered = failed.answered.clone();
        let error = match ended {
            Some(error) if failed.is_doubtful => error.clone().unknown(),
            Some(error) => error.clone(),
            None => error_of(&format!("service {}:{partition}: ", self.name), failed),
        };
        ticket.end(answered, Some(error));
    }

    fn send(&self, index: usize, state: &mut CallQueueState, now: Instant) -> Result<()> {
        let (image, partition) = (self.env.image(), (index / MODES.len()) as u32);
        let topic = image.topic_by_id(self.routes.id).ok_or_else(|| deleted_service(&self.name))?;
        let of = topic.partition(PartitionIndex(partition));
        let is_near = MODES[index % MODES.len()] == CallMode::Stale
            && !state.needs_leader
            && of.is_some_and(|of| of.replicas.contains(&self.env.node));
        let node = if is_near { Some(self.env.node) } else { of.and_then(|of| of.leader) };
        if std::mem::replace(&mut state.node, node) != node {
            state.caller.begin_round();
        }
        state.caller.on_timeout(now);
        state.caller.set_origin(self.origin(&image));
        while !self.hold_next_group(index, state, now)
            && let Some((token, request)) = state.caller.poll_request()
        {
            state.coalescing.on_sent(now);
            let sent = Token((index as u64) << QUEUE_SHIFT | token);
            if !node.is_some_and(|node| {
                self.routes.submit_to(topic, &image, node, partition, sent, Op::Call(request))
            }) {
                self.env.mark_metadata_stale();
                state.caller.on_response(
                    now,
                    token,
                    (ServiceResponse::Again("it has no leader".into()), Bytes::new()),
                );
            }
        }
        Ok(())
    }

    /// Whether the next group waits for further calls, or its queries for earlier ones.
    fn hold_next_group(&self, index: usize, state: &CallQueueState, now: Instant) -> bool {
        let after = state.caller.next_group().and_then(|ticket| ticket.after.as_ref());
        if after.is_some_and(|calls| calls.outcome.get().is_none()) {
            return true;
        }
        let held = state.coalescing.holds_until(now).and(state.caller.open_group());
        held.is_some_and(|ticket| ticket.interest.hold(self.resumption(index)))
    }

    /// Goes on with a queue, without waiting for its lock.
    fn resume(&self, index: usize) {
        self.queues[index].responses.push(None);
        self.catch_up(index);
    }

    fn resumption(&self, index: usize) -> impl Fn() + Send + Sync + use<> {
        let this = self.this.clone();
        move || this.upgrade().into_iter().for_each(|this| this.resume(index))
    }
}
