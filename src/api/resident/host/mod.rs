//! Runs a `Resident`, the embedding application's per-core object, on a shard. To the shard, this module is an ordinary
//! protocol handler whose only client is the application.
//!
//! A resident can *follow* a partition that its shard leads: the log is replayed into the resident. This is unrelated
//! to follower replicas. The replay restarts in each leader epoch, and [`Stage`] lists its steps.
//!
//! Each replay waits for at most one operation or timer at a time, so one `Token` identifies both.

mod moves;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::mpsc::{Receiver, TryRecvError};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use crossbeam_queue::SegQueue;
use highwater_shards::front::{Cx, Front};
use highwater_shards::ids::{LeaderEpoch, Map, NodeId, Offset, PartitionId, ShardId};
use highwater_shards::mail::{Acks, Answer, Locate, Op, PartitionError, ReadError, ReadOut, Token};
use highwater_shards::time::Instant;
use tokio::sync::mpsc;

use self::moves::Moves;
use super::Resident;
use super::calls::{CALLS_MAX, Queued, Residents};
use super::core::{Action, AppendId, Core, Partition, ReadId, Reads};
use super::retention::Retention;
use super::saves::{Job, Saved, Saves};
use crate::api::record::Records;
use crate::config::Config;
use crate::handle::{Error, ErrorKind, Result, block_on};
use crate::metadata::image::Image;
use crate::metadata::request::{Reply, Request};
use crate::metadata::topic_config::TopicDefaults;

/// How long an append may wait for replication.
const APPEND_MAX: Duration = Duration::from_secs(30);
/// Size of one read in bytes.
const READ_BYTES: u32 = 1 << 20;
/// Backoff before an operation on a partition is retried. It doubles with each failure in a row.
const RETRY: Duration = Duration::from_millis(5);
/// The longest such backoff. An elected replica may refuse operations for long, while it compares or repairs its log.
const RETRY_MAX: Duration = Duration::from_millis(250);
/// How long calls wait for the repair of records that the replay needs.
const REPAIR_MAX: Duration = Duration::from_secs(30);
/// Backoff between two requests to change retention.
const RETRY_SLOWLY: Duration = Duration::from_secs(1);
/// Maximum number of responses passed to the application per iteration of the shard's loop. In-memory appends complete
/// at once. Without this limit, an application that appends on every response would monopolize the core.
pub(super) const TURN_ANSWERS_MAX: usize = 256;
/// Flag bit in a `Token`. It is set for the operations and timers that replay a log into the application's state. It is
/// clear for those that the application starts itself.
const FOLLOWED: u64 = 1 << 63;
/// Id of the timer that defers excess append and read results to the shard's next loop iteration.
const NEXT_TURN: Token = Token(FOLLOWED);
/// Id of the request that changes retention, and of the timer that checks its effect.
const RETENTION: Token = Token(FOLLOWED + 1);
/// Id of the timer that lets a partition's move between two shards go on.
const MOVE: Token = Token(FOLLOWED + 2);

/// Creates one queue of calls per shard. Returns the queues' senders, and a factory that creates each shard's `Host`.
pub(in crate::api) fn prepare<R: Resident>(
    make: Arc<dyn Fn(ShardId) -> R + Send + Sync>,
    config: &Config,
    shards: usize,
) -> io::Result<(Residents<R>, impl Fn(ShardId) -> Host<R> + Send + Sync + use<R>)> {
    let (node, saves) = (config.cluster.node_id, Arc::new(Saves::start(&config.storage.data_dir)?));
    let receivers: Vec<_> = (0..shards).map(|_| SegQueue::new()).collect();
    let queues = receivers.iter().map(|place| {
        let (sender, receiver) = mpsc::channel(CALLS_MAX);
        place.push(receiver);
        sender
    });
    let residents = Residents::<R> { queues: queues.collect(), _saves: Arc::clone(&saves) };
    let defaults = config.topic_defaults();
    let moves = Moves::default();
    let host = move |shard: ShardId| {
        let calls = receivers[usize::from(shard.0)].pop().expect("each shard is made once");
        let mut host = Host::new(make(shard), node, calls, Arc::clone(&saves), defaults.clone());
        host.moves = moves.of_shard(shard);
        host
    };
    Ok((residents, host))
}

enum Stage {
    /// The latest snapshot is being read from disk.
    Loading(Receiver<Saved>),
    /// The snapshot is being checked against the log. The snapshot is discarded if it includes records that have since
    /// been lost from the end of the log.
    Checking(Saved),
    /// The replay is looking up the high watermark, which it must reach before the application gets requests.
    /// `Resident::begins` has already been called.
    Locating,
    /// The replay is passing records to the application. Requests to the application wait until the replay reaches
    /// offset `until`.
    Reading { until: Offset },
    /// The replay stopped at records that are deleted, or that it cannot decode. The application's requests for this
    /// partition fail with this error.
    Failed(Error),
}

struct Followed {
    partition: Partition,
    epoch: LeaderEpoch,
    stage: Stage,
    /// The offset of the next record to pass to the application. Always `>= saved`, the offset of the application's
    /// latest snapshot.
    next: Offset,
    saved: Offset,
    /// The end of the application's last committed append to the partition, or an offset within it.
    appended: Offset,
    /// Tells whether a snapshot is still being written to disk. The I/O thread owns the snapshot until the write ends,
    /// so this weak reference is live only until then.
    saving: Weak<Saved>,
    /// Whether the state began with a snapshot.
    is_resumed: bool,
    /// The last backoff, or zero if the last operation succeeded.
    backoff: Duration,
    /// Since when reads have failed on the disk.
    unreadable_since: Option<Instant>,
    /// The lasting damage that the replay has met. Requests fail with it until a retry succeeds.
    damage: Option<Error>,
}

impl Followed {
    fn has_caught_up(&self) -> Result<bool> {
        if let Some(damage) = &self.damage {
            return Err(damage.clone());
        }
        match &self.stage {
            Stage::Reading { until } => Ok(self.next >= *until),
            Stage::Failed(error) => Err(error.clone()),
            Stage::Loading(_) | Stage::Checking(_) | Stage::Locating => Ok(false),
        }
    }

    /// Keeps track of damage, from the outcome of an operation of the replay.
    fn note(&mut self, now: Instant, answer: &Answer) {
        let error = match answer {
            Answer::Readable => return,
            Answer::Read(Err(ReadError { error, .. }))
            | Answer::Located(Err(error))
            | Answer::EpochEnd(Err(error)) => *error,
            _ => {
                (self.backoff, self.unreadable_since, self.damage) = (Duration::ZERO, None, None);
                return;
            }
        };
        let why = match error {
            PartitionError::Damaged { .. } => error.to_string(),
            PartitionError::StorageFailed
                if now.since(*self.unreadable_since.get_or_insert(now)) >= REPAIR_MAX =>
            {
                format!("the log cannot be read at offset {}; see `highwater cluster status`", self.next)
            }
            _ => return,
        };
        self.damage = Some(Error::new(ErrorKind::Damaged, format!("{}: {why}", self.partition)));
    }

    fn fail(&mut self, error: Error) {
        tracing::error!(%error, "{}: the resident cannot follow the log, so its calls fail", self.partition);
        self.stage = Stage::Failed(error);
    }
}

fn read_op(current_epoch: Option<LeaderEpoch>, offset: Offset, watch_below_bytes: u32) -> Op {
    Op::Committed(Box::new(Op::Read {
        from_follower: false,
        nearer: Vec::new(),
        current_epoch,
        offset,
        bytes_max: READ_BYTES,
        first_batch_whole: true,
        watch_below_bytes,
    }))
}

/// Decodes the batches that a [`Core::read`] returned. An out-of-range error gets a message that names the partition's
/// valid offsets.
fn records_of(partition: &Partition, from: Offset, read: Result<ReadOut, ReadError>) -> Result<Records> {
    match read {
        Ok(read) => Records::new(&partition.topic, partition.index(), from, read),
        Err(ReadError { error: PartitionError::OffsetOutOfRange, ends: Some(ends) }) => {
            let (start, end) = (ends.log_start, ends.high_watermark);
            let words = format!("{partition} has the offsets {start}..{end}; {from} is outside of them");
            Err(Error::new(ErrorKind::Invalid, words))
        }
        Err(failed) => Err(failed.error.into()),
    }
}

/// The embedding application's object on one shard, and the appends and reads that the object has started.
pub(super) struct Tenant<R> {
    pub state: R,
    node: NodeId,
    saves: Arc<Saves>,
    /// The id of the application's latest append or read.
    last_op: u64,
    /// The partitions of its unanswered appends.
    appends: Map<AppendId, PartitionId>,
    reads: Reads,
    actions: Vec<Action>,
}

impl<R: Resident> Tenant<R> {
    /// Runs an application callback, then performs the actions that it requested.
    fn call(&mut self, cx: &mut Cx<'_, Host<R>>, call: impl FnOnce(&mut R, &mut Core<'_>)) {
        let Self { state, node, last_op, appends, reads, actions, .. } = self;
        call(
            state,
            &mut Core { now: cx.now, node: *node, shard: cx.shard, view: cx.view, last_op, reads, actions },
        );
        let (view, own) = (cx.view, cx.shard);
        let shard_of = |partition| view.local_shard(partition).unwrap_or(own);
        for action in actions.drain(..) {
            match action {
                Action::Append { id, partition, records } => {
                    appends.insert(id, partition);
                    let op = Op::Append { acks: Acks::All, deadline: cx.now + APPEND_MAX, records };
                    cx.submit(shard_of(partition), partition, Token(id.0), op);
                }
                Action::Read { id } => {
                    let (partition, from) = &reads[&id];
                    cx.submit(shard_of(partition.id), partition.id, Token(id.0), read_op(None, *from, 0));
                }
                Action::SetTimer { id, at } => cx.set_timer(Token(id.into()), at),
                Action::CancelTimer { id } => cx.cancel_timer(Token(id.into())),
            }
        }
    }

    fn begin(&mut self, cx: &mut Cx<'_, Host<R>>, followed: &mut Followed, saved: Option<Saved>) {
        followed.next = Offset(saved.as_ref().map_or(0, |saved| saved.next));
        followed.is_resumed = saved.is_some();
        (followed.saved, followed.stage) = (followed.next, Stage::Locating);
        self.call(cx, |state, core| state.begins(core, &followed.partition, saved.map(|saved| saved.state)));
    }

    fn apply(&mut self, cx: &mut Cx<'_, Host<R>>, followed: &mut Followed, read: ReadOut) {
        match Records::new(&followed.partition.topic, followed.partition.index(), followed.next, read) {
            // The snapshot may hold a key whose tombstone is gone. The compacted log alone does not.
            Ok(records)
                if records.has_holes && followed.is_resumed && followed.has_caught_up() == Ok(false) =>
            {
                tracing::info!(
                    "{}: the log was compacted after the resident's save; replaying it",
                    followed.partition
                );
                self.call(cx, |state, core| state.ends(core, &followed.partition));
                self.begin(cx, followed, None);
            }
            Ok(records) => {
                followed.next = records.next;
                self.call(cx, |state, core| state.committed(core, &followed.partition, &records));
                if followed.next.0 - followed.saved.0 >= R::SAVE_EVERY && followed.saving.strong_count() == 0
                {
                    self.save(followed);
                }
            }
            Err(error) => followed.fail(error),
        }
    }

    /// Handles a log that starts after the next record that the application needs.
    fn on_gap(&self, followed: &mut Followed, log_start: Offset) {
        let Followed { partition, next, .. } = &*followed;
        if self.state.tolerates_gaps(partition.topic()) {
            followed.next = log_start;
            return;
        }
        let words = format!(
            "{partition}: the records {next}..{log_start} were deleted, and no save on this node covers them, so the \
             resident's state would be wrong. Move the leadership to a node that has such a save, or create the topic \
             anew with retention.ms=-1. If the state does not need old records, implement `Resident::tolerates_gaps`"
        );
        followed.fail(Error::new(ErrorKind::Damaged, words));
    }

    fn save(&mut self, followed: &mut Followed) {
        if std::mem::replace(&mut followed.saved, followed.next) < followed.next
            && let Some(state) = self.state.save(&followed.partition)
        {
            let saved = Saved { epoch: followed.epoch, next: followed.next.0, state };
            followed.saving = self.saves.save(followed.partition.id, saved);
        }
    }

    /// Starts the next step of replaying a partition's log into the application. The steps, in order: load the
    /// application's snapshot, validate it, look up the high watermark, read records.
    fn step(&mut self, cx: &mut Cx<'_, Host<R>>, token: Token, followed: &mut Followed) {
        let current_epoch = Some(followed.epoch);
        let op = match &followed.stage {
            Stage::Loading(loading) => {
                match loading.try_recv() {
                    Ok(saved) => followed.stage = Stage::Checking(saved),
                    Err(TryRecvError::Disconnected) => self.begin(cx, followed, None),
                    Err(TryRecvError::Empty) => return cx.set_timer(token, cx.now + RETRY),
                }
                return self.step(cx, token, followed);
            }
            Stage::Checking(saved) => Op::EpochEnd { current_epoch, epoch: saved.epoch },
            Stage::Locating => Op::Locate { current_epoch, at: Locate::Latest },
            Stage::Reading { .. } => read_op(current_epoch, followed.next, 1),
            Stage::Failed(_) => return,
        };
        cx.submit(cx.shard, followed.partition.id, token, op);
    }

    fn on_step(&mut self, cx: &mut Cx<'_, Host<R>>, token: Token, followed: &mut Followed, answer: Answer) {
        followed.note(cx.now, &answer);
        match (answer, &followed.stage) {
            (Answer::EpochEnd(Ok(end)), Stage::Checking(saved)) => {
                // An unclean election, or a power failure under `replicated`, can take back committed records.
                let is_valid = end.is_some_and(|end| end.end.0 >= saved.next);
                if !is_valid {
                    tracing::warn!(
                        "{}: the log was truncated after the resident's save; replaying it",
                        followed.partition
                    );
                }
                let saved = is_valid.then(|| saved.clone());
                self.begin(cx, followed, saved);
            }
            (Answer::Located(Ok(Some(end))), _) => followed.stage = Stage::Reading { until: end.offset },
            (Answer::Read(Ok(read)), _) if !read.records.is_empty() => self.apply(cx, followed, read),
            (Answer::Read(Ok(read)), _) if read.watching => return,
            (
                Answer::Read(Err(ReadError { error: PartitionError::OffsetOutOfRange, ends: Some(ends) })),
                _,
            ) if followed.next < ends.log_start => self.on_gap(followed, ends.log_start),
            (Answer::Readable, _) => {}
            // A new leader does not know the high watermark yet. A deposed leader is told by the next view.
            _ => {
                followed.backoff = (followed.backoff * 2).clamp(RETRY, RETRY_MAX);
                return cx.set_timer(token, cx.now + followed.backoff);
            }
        }
        self.step(cx, token, followed);
    }
}

pub(in crate::api) struct Host<R: Resident> {
    pub(super) tenant: Tenant<R>,
    calls: mpsc::Receiver<Queued<R>>,
    /// Requests sent with `Calls::call` that must wait, by partition. Either the log replay has not reached the high
    /// watermark yet, or this shard's metadata is older than the sender's.
    held: BTreeMap<PartitionId, Vec<Queued<R>>>,
    held_count: usize,
    seen: Option<Arc<Image>>,
    retention: Retention,
    followed: BTreeMap<Token, Followed>,
    tokens: BTreeMap<PartitionId, Token>,
    last_token: Token,
    moves: Moves,
    /// The start time of the current loop iteration, and the number of responses handled in it.
    turn: (Instant, usize),
    answers: VecDeque<(Token, Answer)>,
}

impl<R: Resident> Host<R> {
    pub(super) fn new(
        state: R,
        node: NodeId,
        calls: mpsc::Receiver<Queued<R>>,
        saves: Arc<Saves>,
        defaults: TopicDefaults,
    ) -> Self {
        let (appends, reads, actions) = Default::default();
        Self {
            tenant: Tenant { state, node, saves, last_op: 0, appends, reads, actions },
            calls,
            held: BTreeMap::new(),
            held_count: 0,
            seen: None,
            retention: Retention::new(defaults),
            followed: BTreeMap::new(),
            tokens: BTreeMap::new(),
            last_token: MOVE,
            moves: Moves::default(),
            turn: (Instant::ZERO, 0),
            answers: VecDeque::new(),
        }
    }

    /// Handles a metadata change: starts or stops log replay for partitions whose leadership changed.
    fn on_new_view(&mut self, cx: &mut Cx<'_, Self>) {
        let (view, node) = (cx.view, self.tenant.node);
        let is_first = self.seen.replace(Arc::clone(view)).is_none();
        let mut led = BTreeMap::new();
        for topic in view.topics().filter(|topic| self.tenant.state.follows(&topic.name)) {
            let own = (0..).zip(&topic.partitions).filter(|(_, state)| state.leader == Some(node));
            let own = own.filter_map(|(index, _)| Partition::led_by(node, view, &topic.name, index).ok());
            led.extend(own.filter(|(partition, _)| self.moves.is_here(view, partition.id)));
        }
        let is_over = |followed: &Followed| led.get(&followed.partition) != Some(&followed.epoch);
        let over: Vec<Token> =
            self.followed.iter().filter(|(_, of)| is_over(of)).map(|(token, _)| *token).collect();
        over.iter().for_each(|token| self.end(cx, *token));
        if is_first || !over.is_empty() {
            self.tenant.saves.send(Job::Sweep(Arc::clone(view)));
        }
        for (partition, epoch) in led {
            if !self.tokens.contains_key(&partition.id) && self.moves.may_begin(partition.id) {
                self.follow(cx, partition, epoch);
            }
        }
        for partition in self.held.keys().copied().collect::<Vec<_>>() {
            self.release(cx, partition);
        }
    }

    /// Asks to keep the records of the topics that this shard replays.
    fn review_retention(&mut self, cx: &mut Cx<'_, Self>) {
        let ids: BTreeSet<_> = self.tokens.keys().map(|partition| partition.topic).collect();
        let topics = ids.into_iter().filter_map(|id| cx.view.topic_by_id(id).map(|topic| &**topic));
        let topics = topics.filter(|topic| !self.tenant.state.tolerates_gaps(&topic.name));
        if let Some(request) = self.retention.review(cx.view, topics) {
            cx.ask(RETENTION, request);
        }
    }

    fn follow(&mut self, cx: &mut Cx<'_, Self>, partition: Partition, epoch: LeaderEpoch) {
        self.last_token.0 += 1;
        self.tokens.insert(partition.id, self.last_token);
        let stage = Stage::Loading(self.tenant.saves.load(partition.id));
        let mut followed = Followed {
            partition,
            epoch,
            stage,
            next: Offset::ZERO,
            saved: Offset::ZERO,
            appended: Offset::ZERO,
            saving: Weak::new(),
            is_resumed: false,
            backoff: Duration::ZERO,
            unreadable_since: None,
            damage: None,
        };
        self.tenant.step(cx, self.last_token, &mut followed);
        self.followed.insert(self.last_token, followed);
    }

    fn end(&mut self, cx: &mut Cx<'_, Self>, token: Token) {
        let Some(mut followed) = self.followed.remove(&token) else { return };
        self.tokens.remove(&followed.partition.id);
        cx.submit(cx.shard, followed.partition.id, token, Op::Unwatch);
        if !matches!(followed.stage, Stage::Loading(_) | Stage::Checking(_)) {
            self.tenant.save(&mut followed);
            self.tenant.call(cx, |state, core| state.ends(core, &followed.partition));
        }
    }

    /// Whether the call can be delivered to the application now. `Ok(false)` defers the call, and `Err` fails it.
    fn can_handle(&self, view: &Image, queued: &Queued<R>) -> Result<bool> {
        let partition = &queued.partition;
        if let Some(token) = self.tokens.get(&partition.id) {
            return self.followed[token].has_caught_up();
        }
        match Partition::led_by(self.tenant.node, view, partition.topic(), partition.index()) {
            Ok((led, _)) if led == *partition => {
                let is_here = self.moves.is_here(view, partition.id);
                if is_here && self.tenant.state.follows(partition.topic()) {
                    let why =
                        format!("{partition} has just changed its leader epoch and its core: try again");
                    return Err(Error::new(ErrorKind::NotAvailable, why));
                }
                Ok(is_here)
            }
            _ if view.revision < queued.revision => Ok(false),
            Ok(_) => Err(Error::deleted(partition.topic())),
            Err(error) => Err(error),
        }
    }

    fn on_call(&mut self, cx: &mut Cx<'_, Self>, queued: Queued<R>) {
        match self.can_handle(cx.view, &queued) {
            Ok(true) => self
                .tenant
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
    fn release(&mut self, cx: &mut Cx<'_, Self>, partition: PartitionId) {
        let held = self.held.remove(&partition).unwrap_or_default();
        self.held_count -= held.len();
        held.into_iter().for_each(|queued| self.on_call(cx, queued));
    }

    /// Handles queued responses, up to the limit for one loop iteration.
    fn take_answers(&mut self, cx: &mut Cx<'_, Self>) {
        if self.turn.0 != cx.now {
            self.turn = (cx.now, 0);
        }
        while self.turn.1 < TURN_ANSWERS_MAX
            && let Some((token, answer)) = self.answers.pop_front()
        {
            self.turn.1 += 1;
            self.dispatch(cx, token, answer);
        }
        self.go_on_moving(cx);
        if !self.answers.is_empty() {
            cx.set_timer(NEXT_TURN, cx.now + Duration::from_nanos(1));
        }
    }

    fn dispatch(&mut self, cx: &mut Cx<'_, Self>, token: Token, answer: Answer) {
        if let Answer::Appended(appended) = answer {
            let offset = appended.map(|at| at.base_offset.0).map_err(Error::from);
            let partition = self.tenant.appends.remove(&AppendId(token.0));
            let followed =
                partition.and_then(|partition| self.followed.get_mut(self.tokens.get(&partition)?));
            if let (Some(followed), Ok(base)) = (followed, &offset) {
                followed.appended = Offset(base + 1);
            }
            self.tenant.call(cx, |state, core| state.appended(core, AppendId(token.0), offset));
        } else if let Some((partition, from)) = self.tenant.reads.remove(&ReadId(token.0)) {
            let Answer::Read(read) = answer else { unreachable!("a read without a watch has one response") };
            let records = records_of(&partition, from, read);
            self.tenant.call(cx, |state, core| state.fetched(core, ReadId(token.0), records));
        } else if let Some(followed) = self.followed.get_mut(&token) {
            self.tenant.on_step(cx, token, followed, answer);
            if followed.has_caught_up() != Ok(false) {
                let partition = followed.partition.id;
                self.release(cx, partition);
            }
        }
    }
}

impl<R: Resident> Drop for Host<R> {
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

impl<R: Resident> Front for Host<R> {
    type Session = ();
    type View = Arc<Image>;
    type Request = Request;
    type Reply = Reply;

    fn open(&mut self, cx: &mut Cx<'_, Self>, _: SocketAddr) {
        self.on_frame(cx, &mut (), Bytes::new());
    }

    /// Handles a wake-up, which the shard delivers as an empty frame. The frame does not say what happened. So this
    /// method checks both for changed metadata and for requests from the application's other threads.
    fn on_frame(&mut self, cx: &mut Cx<'_, Self>, (): &mut (), _: Bytes) {
        if !self.seen.as_ref().is_some_and(|seen| Arc::ptr_eq(seen, cx.view)) {
            self.on_new_view(cx);
            self.review_retention(cx);
        }
        // Calls that arrive meanwhile bring frames of their own. `try_recv` could block while a sender is preempted.
        for _ in 0..self.calls.len() {
            let Poll::Ready(Some(queued)) = self.calls.poll_recv(&mut Context::from_waker(Waker::noop()))
            else {
                break;
            };
            self.on_call(cx, queued);
        }
        self.go_on_moving(cx);
    }

    fn on_moved(&mut self, partition: PartitionId, from: ShardId, to: ShardId) {
        self.moves.on_moved(partition, from, to);
    }

    fn is_handing_over(&self) -> bool {
        self.moves.is_under_way()
    }

    fn on_answer(&mut self, cx: &mut Cx<'_, Self>, (): &mut (), token: Token, answer: Answer) {
        self.answers.push_back((token, answer));
        self.take_answers(cx);
    }

    fn on_reply(&mut self, cx: &mut Cx<'_, Self>, (): &mut (), _: Token, reply: Reply) {
        self.retention.on_reply(&reply);
        cx.set_timer(RETENTION, cx.now + RETRY_SLOWLY);
    }

    fn on_timeout(&mut self, cx: &mut Cx<'_, Self>, (): &mut (), token: Token) {
        match u32::try_from(token.0) {
            Ok(id) => self.tenant.call(cx, |state, core| state.timer(core, id)),
            Err(_) if token == NEXT_TURN => self.take_answers(cx),
            Err(_) if token == RETENTION => self.review_retention(cx),
            Err(_) if token == MOVE => {}
            Err(_) => self.dispatch(cx, token, Answer::Readable),
        }
        self.go_on_moving(cx);
    }

    fn on_closed(&mut self, cx: &mut Cx<'_, Self>, (): &mut ()) {
        while let Some(token) = self.followed.keys().next().copied() {
            self.end(cx, token);
        }
        self.seen = None;
    }

    fn in_flight(&self, (): &()) -> usize {
        0
    }
}
