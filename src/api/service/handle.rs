//! Calls a service from any thread.
//!
//! Each partition has a lane for each kind of request, under a lock of its own. A shard never waits for that lock: it
//! queues its response, and whoever holds the lock looks at the queue after letting go.

#![expect(clippy::disallowed_types, reason = "driver: calling threads share the lanes")]

use std::cell::RefCell;
use std::fmt;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, TryLockError, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use crossbeam_queue::SegQueue;
use highwater_services::caller::{Caller, Failed, Mode, Why};
use highwater_services::keys::Key;
use highwater_services::message::{BYTES_MAX, Message, Reply};
use highwater_services::service::Service;
use highwater_services::wire::{Items, Response, Void};
use highwater_shards::ids::{NodeId, PartitionIndex};
use highwater_shards::mail::{Answer, Op, Token};
use highwater_shards::reactor::clock;
use highwater_shards::reactor::outside::Answers;
use highwater_shards::time::Instant;
use rkyv::util::AlignedVec;

use crate::api::gathering::{Gathering, Interest};
use crate::api::roads::Roads;
use crate::api::site::Site;
use crate::entropy::entropy;
use crate::handle::{Error, ErrorKind, Result, block_on, block_on_for, sleep_on};

const TIMEOUT: Duration = Duration::from_secs(120);
/// How many bytes may wait for one partition.
const WAITING_BYTES_MAX: usize = 16 << 20;
/// How often a lane that waits looks whether its partition has another leader.
const LOOK_EVERY: Duration = Duration::from_millis(25);
const SUSPICIOUS: Duration = Duration::from_millis(250);
const MODES: [Mode; 3] = [Mode::Calls, Mode::Queries, Mode::Stale];
/// A token has the lane's index in its high bits, and the caller's own token below.
const LANE_SHIFT: u32 = 44;

thread_local!(static BUFFER: RefCell<AlignedVec> = RefCell::default());

/// The outcome of a group of calls.
#[derive(Debug, Default)]
struct Ticket {
    answers: OnceLock<Result<Answered>>,
    waiting: SegQueue<std::task::Waker>,
    interest: Interest,
}

/// The items of a response, and where each begins.
type Answered = (Bytes, Vec<u32>);

impl Ticket {
    fn end(&self, outcome: Result<Bytes>) {
        let index = |bytes: Bytes| {
            let (mut items, mut starts) = (Items(&bytes), vec![0]);
            while items.next().is_some() {
                starts.push((bytes.len() - items.0.len()) as u32);
            }
            (bytes, starts)
        };
        // The first outcome counts.
        let _ = self.answers.set(outcome.map(index));
        fence(Ordering::SeqCst);
        std::iter::from_fn(|| self.waiting.pop()).for_each(std::task::Waker::wake);
    }
}

/// The answer to a call or query that is under way. Await it in any runtime, or call [`Answering::wait`]. A call goes on
/// if this is dropped, as long as a handle of the service lives.
#[must_use = "this is the only way to learn of an error"]
#[non_exhaustive]
pub struct Answering<T> {
    ticket: Arc<Ticket>,
    position: usize,
    lanes: Arc<Lanes>,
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
        Some(self.ticket.answers.get()?.as_ref().map_err(Clone::clone).and_then(|(bytes, starts)| {
            let item = starts.get(self.position).and_then(|start| Items(&bytes[*start as usize..]).next());
            let item = item.ok_or_else(unreadable)?.map_err(|void: Void| error_of("", void.failed()))?;
            BUFFER.with_borrow_mut(|buffer| T::decode(item, buffer)).ok_or_else(unreadable)
        }))
    }

    /// Blocks this thread until the answer is there.
    ///
    /// # Errors
    /// When the partition is stopped, has had no leader for the handle's timeout, or refuses the command.
    /// [`Error::outcome`] says whether the command may take effect all the same.
    pub fn wait(self) -> Result<T> {
        self.look()
            .unwrap_or_else(|| if self.lanes.site.far.is_some() { sleep_on(self) } else { block_on(self) })
    }

    /// Blocks this thread until the answer is there, or returns `None` after `time`.
    pub fn wait_for(&mut self, time: Duration) -> Option<Result<T>> {
        self.look().or_else(|| block_on_for(self, time))
    }
}

impl<T: Reply> Future for Answering<T> {
    type Output = Result<T>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<T>> {
        let again = || {
            self.ticket.interest.on_poll();
            self.ticket.waiting.push(cx.waker().clone());
            fence(Ordering::SeqCst);
            self.look()
        };
        self.look().or_else(again).map_or(Poll::Pending, Poll::Ready)
    }
}

fn error_of(prefix: &str, Failed { why, words, is_doubtful }: Failed) -> Error {
    let kind = match why {
        Why::TimedOut => ErrorKind::TimedOut,
        Why::Evicted => ErrorKind::Evicted,
        Why::Refused => ErrorKind::Invalid,
        Why::Stopped => ErrorKind::ServiceStopped,
    };
    let error = Error::new(kind, if why == Why::Stopped { words } else { format!("{prefix}{words}") });
    if is_doubtful { error.unknown() } else { error }
}

/// Calls the service `S`. Clones share their sessions, and may be used by any thread.
///
/// A call has one effect, however often the handle has to send it. One handle's calls to a partition are applied in the
/// order in which they were made, and those that are made while others are under way travel together.
#[non_exhaustive]
pub struct ServiceHandle<S> {
    lanes: Arc<Lanes>,
    service: PhantomData<fn(S)>,
}

impl<S> Clone for ServiceHandle<S> {
    fn clone(&self) -> Self {
        Self { lanes: Arc::clone(&self.lanes), service: PhantomData }
    }
}

impl<S> fmt::Debug for ServiceHandle<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a handle of the service {}", self.lanes.name)
    }
}

impl<S: Service> ServiceHandle<S> {
    pub(in crate::api) fn open(site: &Arc<Site>, name: &str) -> Result<Self> {
        Lanes::open(site, name, TIMEOUT).map(|lanes| Self { lanes, service: PhantomData })
    }

    /// Returns another handle, whose calls fail if they have no answer after `time`. The default is 120 s.
    ///
    /// # Errors
    /// When the service has been deleted.
    pub fn with_timeout(&self, time: Duration) -> Result<Self> {
        let lanes = Lanes::open(&self.lanes.site, &self.lanes.name, time.min(30 * TIMEOUT))?;
        Ok(Self { lanes, service: PhantomData })
    }

    /// Whether the service has not been deleted since the handle was opened.
    pub(in crate::api) fn is_current(&self) -> bool {
        self.lanes.roads.check_topic().is_ok()
    }

    /// Returns the number of the service's partitions.
    pub fn partitions(&self) -> u32 {
        self.lanes.partitions()
    }

    /// Has the partition of `key` apply a command. This neither blocks nor allocates.
    pub fn call(&self, key: impl Key, command: &S::Command) -> Answering<S::Answer> {
        self.lanes.begin(&key, Mode::Calls, command)
    }

    /// Asks the partition of `key`. The answer reflects every call that anybody had an answer to before. This costs a
    /// commit, which queries at the same time share.
    pub fn query(&self, key: impl Key, query: &S::Query) -> Answering<S::Answer> {
        self.lanes.begin(&key, Mode::Queries, query)
    }

    /// Asks the nearest replica, which may be behind: this node's, or else the leader.
    pub fn query_stale(&self, key: impl Key, query: &S::Query) -> Answering<S::Answer> {
        self.lanes.begin(&key, Mode::Stale, query)
    }
}

struct Lanes {
    this: Weak<Self>,
    name: String,
    site: Arc<Site>,
    roads: Roads,
    lanes: Vec<Lane>,
    has_ended: AtomicBool,
}

struct Lane {
    state: Mutex<State>,
    responses: SegQueue<(u64, Answer)>,
}

struct State {
    caller: Caller<Arc<Ticket>>,
    /// The node that has the requests of this round.
    node: Option<NodeId>,
    /// Whether this node's replica has turned a stale query away.
    needs_leader: bool,
    alarm: Option<Instant>,
    gathering: Gathering,
}

/// Takes the responses, without keeping the lanes alive.
struct Post(Weak<Lanes>);

impl Answers for Post {
    fn on_answer(&self, Token(token): Token, answer: Answer) {
        let Some(lanes) = self.0.upgrade() else { return };
        let index = (token >> LANE_SHIFT) as usize;
        lanes.lanes[index].responses.push((token & ((1 << LANE_SHIFT) - 1), answer));
        lanes.catch_up(index);
    }

    fn on_end(&self) {
        // Each lane that waits has an alarm, and sees this then.
        self.0.upgrade().into_iter().for_each(|lanes| lanes.has_ended.store(true, Ordering::SeqCst));
    }
}

impl Lanes {
    fn open(site: &Arc<Site>, name: &str, timeout: Duration) -> Result<Arc<Self>> {
        let image = site.image();
        let topic = image.topic(name).ok_or_else(|| Error::no_service(name))?;
        let nonce = entropy().map_err(|error| Error::new(ErrorKind::Environment, error.to_string()))?;
        let lane = |mode| {
            let caller = Caller::new(mode, u64::from_ne_bytes(nonce), timeout);
            let state = Mutex::new(State {
                caller,
                node: None,
                needs_leader: false,
                alarm: None,
                gathering: Gathering::default(),
            });
            Lane { state, responses: SegQueue::new() }
        };
        Ok(Arc::new_cyclic(|this: &Weak<Self>| Self {
            this: this.clone(),
            name: name.to_owned(),
            site: Arc::clone(site),
            roads: Roads::new(topic, site, Arc::new(Post(this.clone()))),
            lanes: topic.partitions.iter().flat_map(|_| MODES.map(lane)).collect(),
            has_ended: AtomicBool::new(site.has_stopped()),
        }))
    }

    fn partitions(&self) -> u32 {
        (self.lanes.len() / MODES.len()) as u32
    }

    fn begin<T>(self: &Arc<Self>, key: &impl Key, mode: Mode, message: &impl Message) -> Answering<T> {
        let partition = key.partition(self.partitions());
        let pushed = BUFFER.with_borrow_mut(|buffer| {
            message.encode(buffer);
            self.push(partition, mode, buffer)
        });
        let (ticket, position) = pushed.unwrap_or_else(|(kind, why)| {
            let ticket = Arc::new(Ticket::default());
            ticket.end(Err(Error::new(kind, format!("service {}:{partition}: {why}", self.name))));
            (ticket, 0)
        });
        Answering { ticket, position, lanes: Arc::clone(self), answer: PhantomData }
    }

    fn push(
        &self,
        partition: u32,
        mode: Mode,
        item: &[u8],
    ) -> Result<(Arc<Ticket>, usize), (ErrorKind, &'static str)> {
        let index = partition as usize * MODES.len() + mode as usize;
        let lane = self.lanes.get(index).ok_or((ErrorKind::Unknown, "there is no such partition"))?;
        if item.len() > BYTES_MAX {
            return Err((ErrorKind::Invalid, "a command or query may have 512 KiB"));
        }
        let mut state = lane.state.lock().unwrap_or_else(PoisonError::into_inner);
        let pushed = (state.caller.bytes() < WAITING_BYTES_MAX).then(|| {
            let (ticket, position) = state.caller.push(item, || (clock::now(), Arc::default()));
            (Arc::clone(ticket), position)
        });
        if matches!(pushed, Some((_, 0))) {
            self.work(index, state);
        } else {
            drop(state);
        }
        self.catch_up(index);
        pushed.ok_or((
            ErrorKind::Overloaded,
            "16 MiB of this handle's calls wait already; await some answers first",
        ))
    }

    /// Handles the lane's responses, unless another thread has the lock and will.
    fn catch_up(&self, index: usize) {
        let lane = &self.lanes[index];
        fence(Ordering::SeqCst);
        while !lane.responses.is_empty() {
            match lane.state.try_lock() {
                Ok(state) => self.work(index, state),
                Err(TryLockError::Poisoned(state)) => self.work(index, state.into_inner()),
                Err(TryLockError::WouldBlock) => return,
            }
            fence(Ordering::SeqCst);
        }
    }

    fn work(&self, index: usize, mut state: MutexGuard<'_, State>) {
        let (now, partition) = (clock::now(), (index / MODES.len()) as u32);
        while let Some((token, answer)) = self.lanes[index].responses.pop() {
            let response = match answer {
                Answer::Called(Ok(response)) => Response::decode(&response),
                Answer::Called(Err(error)) => (Response::Again(super::words_of(error)), Bytes::new()),
                _ => unreachable!("a call is answered with a response"),
            };
            state.needs_leader = matches!(response.0, Response::Again(_));
            if state.needs_leader {
                self.site.doubt_metadata();
            }
            let State { caller, gathering, .. } = &mut *state;
            if let (Response::Done, Some((ticket, is_alone))) = (&response.0, caller.oldest_group()) {
                gathering.on_answered(now, &ticket.interest, is_alone);
            }
            caller.on_response(now, token, response);
        }
        let mut ended = self.has_ended.load(Ordering::SeqCst).then(Error::stopped);
        if ended.is_none() && !state.caller.is_idle() {
            ended = self.send(index, &mut state, now).err();
        }
        if ended.is_some() {
            state.caller.fail_all(Why::Stopped, "");
        }
        let groups: Vec<_> = std::iter::from_fn(|| state.caller.poll_ended()).collect();
        let held_until = state.caller.open_group().and(state.gathering.holds_until(now));
        let due = state.caller.poll_timeout().map(|due| due.min(held_until.unwrap_or(now + LOOK_EVERY)));
        if let Some(due) = due.filter(|due| state.alarm.is_none_or(|alarm| *due < alarm)) {
            state.alarm = Some(due);
            let this = self.this.clone();
            self.site.alarm().after(due.since(now), move || {
                this.upgrade().into_iter().for_each(|this| this.resume(index, Some(due)))
            });
        }
        drop(state);
        for (ticket, outcome) in groups {
            ticket.end(outcome.map_err(|failed| match &ended {
                Some(error) if failed.is_doubtful => error.clone().unknown(),
                Some(error) => error.clone(),
                None => error_of(&format!("service {}:{partition}: ", self.name), failed),
            }));
        }
    }

    fn send(&self, index: usize, state: &mut State, now: Instant) -> Result<()> {
        let (image, partition) = (self.site.image(), (index / MODES.len()) as u32);
        let topic = image.topic_by_id(self.roads.id).ok_or_else(|| Error::deleted(&self.name))?;
        let of = topic.partition(PartitionIndex(partition));
        let is_near = MODES[index % MODES.len()] == Mode::Stale
            && !state.needs_leader
            && of.is_some_and(|of| of.replicas.contains(&self.site.node));
        let node = if is_near { Some(self.site.node) } else { of.and_then(|of| of.leader) };
        if std::mem::replace(&mut state.node, node) != node {
            state.caller.begin_round();
        }
        state.caller.on_timeout(now);
        if state.caller.silent_since().is_some_and(|since| since + SUSPICIOUS < now) {
            self.site.doubt_metadata();
        }
        while !self.holds(index, state, now)
            && let Some((token, request)) = state.caller.poll_request()
        {
            state.gathering.on_sent(now);
            let sent = Token((index as u64) << LANE_SHIFT | token);
            if !node.is_some_and(|node| {
                self.roads.submit_to(topic, &image, node, partition, sent, Op::Call(request))
            }) {
                self.site.doubt_metadata();
                state.caller.on_response(
                    now,
                    token,
                    (Response::Again("it has no leader".into()), Bytes::new()),
                );
            }
        }
        Ok(())
    }

    /// Whether the next group waits for further calls.
    fn holds(&self, index: usize, state: &State, now: Instant) -> bool {
        state.gathering.holds_until(now).and(state.caller.open_group()).is_some_and(|ticket| {
            let this = self.this.clone();
            ticket.interest.hold(move || this.upgrade().into_iter().for_each(|this| this.resume(index, None)))
        })
    }

    /// Goes on with a lane, for the alarm that was `due` or for a caller that waits.
    fn resume(&self, index: usize, due: Option<Instant>) {
        let mut state = self.lanes[index].state.lock().unwrap_or_else(PoisonError::into_inner);
        state.alarm.take_if(|alarm| Some(*alarm) == due);
        self.work(index, state);
        self.catch_up(index);
    }
}
