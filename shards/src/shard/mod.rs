//! The state machine of one core: its partitions, their logs, and its connections. It does no I/O.
//!
//! The shard owns this state exclusively, so it needs no locks. Read the submodules in this order: `clients.rs` (client
//! sessions), `replicas/` (partitions and their operations), and `replication/` (streams to other nodes). Each
//! submodule has its own state, timers and outputs, and borrows what it needs from the others.
//!
//! A driver passes a batch of inputs one by one, and then drains the outputs. Disk operations are output last, so that
//! one flush covers all appends in the batch.

mod affinity;
mod client_moves;
mod clients;
mod config;
mod handoffs;
#[doc(hidden)]
pub mod history;
mod hosting;
mod inspect;
mod io;
mod replicas;
mod replication;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

pub use config::{ReplicationConfig, ShardMemory};
#[doc(hidden)]
pub use hosting::BoxedHost;
pub use inspect::ReplicaOffsets;
#[doc(hidden)]
pub use io::{ClientInput, FatalReason, Input, Output, PeerInput};
#[doc(hidden)]
pub use replicas::Fairness;

use crate::front::{ClientCertificate, Duplex, DuplexEvent, Front, VerifiedCertificate};
use crate::handoff::{HandoffReport, MovingClient, ShardPlacements};
use crate::host::{GuestCompletion, GuestId, HostInput};
use crate::ids::{ConnId, NodeId, Offset, PartitionId, Revision, ShardId, TopicId};
use crate::log::Note;
use crate::log::disk::OpNo;
use crate::log::journal::{JournalTruncation, OnDamage, RecoveryReport};
use crate::log::storage::budgets::Budgets;
use crate::log::storage::space::DiskSpace;
use crate::log::storage::{RecoverySource, StorageConfig, StorageEvent, StorageReport};
use crate::mail::copy::CopyRole;
use crate::mail::tier::TierCommand;
use crate::mail::{Answer, FromControl, Op, ReplyTo, ShardMail, ToControl, Token};
use crate::observation::Observation;
use crate::stats::ShardStats;
use crate::tier::{Histories, TieredRange};
use crate::time::{Instant, TimerTable, earliest};

use clients::ClientConnections;
use handoffs::ShardHandoffs;
use hosting::HostRunner;
use replicas::{AppendRules, ProducerBudget, Replicas, TopicLookup};
use replication::ShardReplication;

// The name that released versions have for this type.
#[doc(hidden)]
pub use self::ReplicaOffsets as ReplicaLook;

/// The longest time between two calls of [`Machine::set_wall_clock`] while a state machine runs.
pub const WALL_CLOCK_EVERY: Duration = Duration::from_secs(1);

/// A sans-I/O state machine. A driver passes it inputs and polls it for outputs.
///
/// A driver hands over a batch of inputs, then drains the outputs, then waits for the next completion or for
/// `poll_timeout`, whichever is first. The engine runs [`Shard`]; tests of drivers use smaller machines.
pub trait Machine {
    /// The client protocol that the state machine serves.
    type Front: Front;

    /// Tells the state machine that the monotonic time `now` corresponds to the Unix time `wall_ms`.
    ///
    /// A driver calls this before the first input. It repeats the call at intervals of at most [`WALL_CLOCK_EVERY`],
    /// because the wall clock can jump.
    fn set_wall_clock(&mut self, now: Instant, wall_ms: i64) {
        let _ = (now, wall_ms);
    }

    /// Takes one input. Does no I/O and never blocks.
    fn handle(&mut self, now: Instant, input: Input<Self::Front>);

    /// Returns the next output, or `None` if there is none. After every
    /// batch of inputs, a driver calls this until it returns `None`.
    fn poll_output(&mut self) -> Option<Output<Self::Front>>;

    /// Returns the time at which the next [`Input::Timeout`] is due. It may change whenever outputs are drained.
    fn poll_timeout(&self) -> Option<Instant>;

    /// Returns whether clients of this listener must use TLS. See [`Front::has_tls`].
    fn has_tls(&self, listener: u8) -> bool {
        let _ = listener;
        false
    }

    /// Handles a client's verified certificate. The driver calls this right after the connection's
    /// [`ClientInput::Opened`].
    fn on_certificate(&mut self, conn: ConnId, certificate: ClientCertificate) {
        let _ = (conn, certificate);
    }

    /// Like [`Self::on_certificate`]. See [`Front::on_certified`].
    #[doc(hidden)]
    fn on_certified(&mut self, conn: ConnId, certified: VerifiedCertificate) {
        self.on_certificate(conn, certified.certificate);
    }

    /// Takes the [`checked_len`](crate::log::precheck::checked_len) of the read whose result is the next input.
    #[doc(hidden)]
    fn on_read_checked(&mut self, _: OpNo, _len: usize) {}

    /// Returns whether this listener carries an unframed byte stream. See [`Front::is_raw`].
    fn is_raw(&self, listener: u8) -> bool {
        let _ = listener;
        false
    }

    /// See [`Front::duplex`].
    #[doc(hidden)]
    fn duplex(&self, _listener: u8) -> Option<Duplex> {
        None
    }

    /// Handles the end of one direction of such a listener's connection.
    #[doc(hidden)]
    fn on_duplex(&mut self, _: Instant, _: ConnId, _: DuplexEvent) {}

    /// Returns whether the driver should open an in-process client session for the program that embeds the engine. See
    /// [`Front::has_inside`].
    fn has_inside(&self) -> bool {
        false
    }

    /// Returns the memory limit in bytes for large requests, see [`ShardMemory::requests_bytes_max`].
    fn requests_bytes_max(&self) -> usize {
        usize::MAX
    }

    /// Returns until when the node's disk must stay free for small durable appends.
    #[doc(hidden)]
    fn hurried_until(&self) -> Instant {
        Instant::ZERO
    }

    /// Returns whether the journal's next file is needed sooner than its zeros.
    #[doc(hidden)]
    fn awaits_journal_file(&self) -> bool {
        false
    }

    /// Tells the state machine whether a flush takes long even on the idle disk.
    #[doc(hidden)]
    fn set_slow_flushes(&mut self, _are_slow: bool) {}

    /// Tells the state machine how much bulk the disk takes without a noticeable delay, as the driver has `learnt`.
    /// Returns the figure to use instead, if one is configured.
    #[doc(hidden)]
    fn agree_on_disk_window(&mut self, learnt: usize) -> Option<usize> {
        let _ = learnt;
        None
    }

    /// Returns a client that is to go to another shard. The driver calls [`Self::release`] once the socket is quiet.
    #[doc(hidden)]
    fn poll_mover(&mut self) -> Option<ConnId> {
        None
    }

    /// Forgets such a client and returns it with its destination, or returns `None` if it stays after all.
    #[doc(hidden)]
    fn release(&mut self, _: ConnId) -> Option<(ShardId, MovingClient)> {
        None
    }

    /// Takes a client that another shard has released. If this core `is_crowded`, the client goes back.
    #[doc(hidden)]
    fn receive(&mut self, now: Instant, conn: ConnId, moving_client: MovingClient, is_crowded: bool) {
        let _ = (now, conn, moving_client, is_crowded);
    }

    /// Returns a detailed report on the shard's state, for operators. The driver fills in [`Observation::busy`].
    fn observe(&mut self, now: Instant) -> Observation {
        Observation { at: now, ..Observation::default() }
    }
}

/// The identity and the limits of one shard, fixed at its start.
#[derive(Clone, Debug)]
pub struct ShardConfig {
    /// The node to which the shard belongs.
    pub node: NodeId,
    /// The shard's number within its node.
    pub shard: ShardId,
    /// Settings of the shard's journal and partition logs.
    pub storage: StorageConfig,
    /// Maximum number of unsent response bytes per client. While a client is over this limit, its further requests
    /// wait.
    pub unsent_bytes_max: usize,
    /// Maximum number of in-flight requests per connection. Further requests wait.
    pub in_flight_max: usize,
    /// Maximum number of operations in flight to other shards. Further operations are refused with `Overloaded`.
    pub remote_ops_max: usize,
    /// Limits and delays of the shard's replication streams.
    pub replication: ReplicationConfig,
}

impl ShardConfig {
    /// Returns the size in bytes of the largest batch that any topic may allow.
    fn batch_bytes_max(&self) -> u32 {
        u32::try_from(self.storage.journal.batch_bytes_max).unwrap_or(u32::MAX)
    }
}

/// A reserved connection id. Answers addressed to it go to the node's control core instead of a client. No client
/// connection has this id.
const CONTROL: ConnId = ConnId(u64::MAX);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
enum ShardTimer {
    Session(ConnId, Token),
    Guest(GuestId, Token),
    /// The deadline for a client that connected before the node was ready. If the node is still not ready, the shard
    /// closes the connection.
    Early,
    /// The shutdown deadline has passed. The shard now closes all remaining connections.
    Stop,
    /// A replica has not got ready to leave the shard in time.
    Handoff,
}

/// The state machine of one core: its partitions, their logs, and its connections.
pub struct Shard<F: Front> {
    config: ShardConfig,
    memory: ShardMemory,
    front: F,
    view: Option<F::View>,
    revision: Option<Revision>,
    clients: ClientConnections<F>,
    replicas: Replicas,
    replication: ShardReplication,
    handoffs: ShardHandoffs,
    hosting: HostRunner<F>,
    histories: Histories<F::View>,
    copies: Lookup<F::View, CopyRole>,
    agreed_producer_expiry: fn(&F::View) -> Option<Duration>,
    timers: TimerTable<ShardTimer>,
    /// The number of operations in flight to other shards.
    remote_ops: usize,
    outputs: VecDeque<Output<F>>,
    stop: ShardStopStage,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ShardStopStage {
    No,
    /// All appended records are being flushed, and no new requests are accepted.
    Flushing,
    /// All records are on disk, and the connections are being closed.
    Closing,
    Done,
}

/// Wraps a cluster metadata snapshot to implement the `TopicLookup` lookups, so that callers need not know the snapshot's
/// type.
struct ViewTopics<F: Front>(F::View, Lookup<F::View, TieredRange>, Lookup<F::View, CopyRole>);

type Lookup<V, T> = fn(&V, PartitionId) -> Option<T>;

impl<F: Front> TopicLookup for ViewTopics<F> {
    fn name(&self, topic: TopicId) -> Option<&str> {
        F::topic_name(&self.0, topic)
    }

    fn ignores_floor(&self, topic: TopicId) -> bool {
        F::ignores_floor(&self.0, topic)
    }

    fn owner(&self, partition: PartitionId) -> Option<ShardId> {
        F::local_shard(&self.0, partition)
    }

    fn tiered(&self, partition: PartitionId) -> Option<TieredRange> {
        self.1(&self.0, partition)
    }

    fn copy(&self, partition: PartitionId) -> Option<CopyRole> {
        self.2(&self.0, partition)
    }
}

impl<F: Front> Shard<F> {
    /// Creates a shard that recovers its logs first, and then waits for its first assignments.
    pub fn new(config: ShardConfig, front: F) -> Self {
        Self {
            front,
            view: None,
            revision: None,
            clients: ClientConnections::default(),
            replicas: Replicas::new(&config),
            replication: ShardReplication::new(config.replication),
            handoffs: ShardHandoffs::default(),
            hosting: HostRunner::new(None),
            histories: Histories { of: |_, _| None, changed: |_, _| Vec::new() },
            copies: |_, _| None,
            agreed_producer_expiry: |_| None,
            timers: TimerTable::default(),
            remote_ops: 0,
            outputs: VecDeque::new(),
            stop: ShardStopStage::No,
            memory: ShardMemory::default(),
            config,
        }
    }

    /// Sets the idle time after which a partition forgets a producer (Kafka's `producer.id.expiration.ms`). Call this
    /// before the shard's first input.
    #[must_use]
    pub fn with_producer_expiry(mut self, idle: Duration) -> Self {
        self.replicas.partitions.producer_expiry = idle;
        self
    }

    /// Lets a time in the metadata replace that of [`Self::with_producer_expiry`].
    #[doc(hidden)]
    #[must_use]
    pub fn with_agreed_producer_expiry(
        self,
        agreed_producer_expiry: fn(&F::View) -> Option<Duration>,
    ) -> Self {
        Self { agreed_producer_expiry, ..self }
    }

    /// Sets the limits on the memory that this shard's connections use.
    #[must_use]
    pub fn within(self, memory: ShardMemory) -> Self {
        Self { memory, ..self }
    }

    /// Limits the memory for what all replicas of this shard know about producers.
    #[doc(hidden)]
    #[must_use]
    pub fn with_producer_bytes_max(mut self, bytes_max: usize) -> Self {
        self.replicas.producer_budget = ProducerBudget::new(bytes_max);
        self
    }

    /// Makes the shard note damage and repair it from other replicas, and read all its segments once in `scrub_every`.
    #[doc(hidden)]
    #[must_use]
    pub fn with_repair(mut self, scrub_every: Option<Duration>) -> Self {
        self.replicas.storage.repair(scrub_every);
        self
    }

    /// Sets the sizes by which the shard tells quiet writers from bulk.
    #[doc(hidden)]
    #[must_use]
    pub fn with_fairness(mut self, fairness: Fairness) -> Self {
        self.replicas.pacing.set_fairness(fairness);
        self
    }

    /// Tells recovery which partitions have changed shards.
    #[doc(hidden)]
    #[must_use]
    pub fn with_homes(mut self, homes: Arc<ShardPlacements>) -> Self {
        self.replicas.storage.set_homes(homes);
        self
    }

    /// Makes the shard's rates those of all shards together, and lets it borrow from the others' memory and journals.
    #[doc(hidden)]
    #[must_use]
    pub fn with_budgets(mut self, budgets: &Budgets) -> Self {
        self.replicas.storage.share(budgets);
        self.replication.share_catch_up_pacer(budgets.catch_up.clone());
        self
    }

    /// Makes the shard refuse producers while the disk is below the floor of `space`.
    #[doc(hidden)]
    #[must_use]
    pub fn with_space(mut self, space: &DiskSpace) -> Self {
        self.replicas.storage.set_space(space);
        self
    }

    /// Sets whether the shard reports its load to the balancer, and whether clients follow their partitions.
    #[doc(hidden)]
    #[must_use]
    pub fn with_moves(mut self, of_partitions: bool, of_clients: bool) -> Self {
        (self.replicas.usage.is_measured, self.clients.may_move) = (of_partitions, of_clients);
        self
    }

    /// Runs `host` beside the shard's partitions.
    #[doc(hidden)]
    #[must_use]
    pub fn with_host(self, host: Option<BoxedHost<F>>) -> Self {
        Self { hosting: HostRunner::new(host), ..self }
    }

    /// Makes the shard serve and retain the partitions of tiered topics by their histories.
    #[doc(hidden)]
    #[must_use]
    pub fn with_histories(self, histories: Histories<F::View>) -> Self {
        Self { histories, ..self }
    }

    /// Tells the shard which partitions are copies of a mirror.
    #[doc(hidden)]
    #[must_use]
    pub fn with_copies(self, copies: Lookup<F::View, CopyRole>) -> Self {
        Self { copies, ..self }
    }

    /// Makes the shard assert that a job that was not woken has nothing to do, as it does in a debug build.
    #[doc(hidden)]
    #[must_use]
    pub fn with_wake_up_checks(mut self) -> Self {
        self.replicas.storage.check_wake_ups();
        self
    }

    fn set_now(&mut self, now: Instant) {
        self.replicas.now = now;
        self.replication.set_now(now);
    }

    fn set_view(&mut self, view: F::View) {
        self.front.on_view(self.replicas.now, &view);
        self.replication.set_throttles(self.front.throttles(&view));
        if let Some(idle) = (self.agreed_producer_expiry)(&view) {
            self.replicas.partitions.set_producer_expiry(idle);
        }
        self.replicas.topics = Some(Box::new(ViewTopics::<F>(view.clone(), self.histories.of, self.copies)));
        for partition in self.view.iter().flat_map(|old| (self.histories.changed)(old, &view)) {
            self.replicas.slot(partition).into_iter().for_each(|slot| self.replicas.learn_history(slot));
        }
        self.view = Some(view);
    }

    /// Wakes the host and the in-process session, as a knock of another thread does.
    fn wake_in_process(&mut self) {
        self.on_client(ClientInput::Frame { conn: ConnId::INSIDE, frame: bytes::Bytes::new() });
    }

    fn on_control(&mut self, message: FromControl<F::View, F::Reply>) {
        match message {
            FromControl::Delta { revision, view, assign, unassign } => {
                // A revision that is not newer than the known one is
                // ignored, so that a shard's revisions only grow (I7).
                if self.revision.is_some_and(|known| revision <= known) {
                    return;
                }
                self.revision = Some(revision);
                self.set_view(view);
                self.replication.assign_all(&mut self.replicas, &assign);
                for partition in unassign {
                    self.replication.unassign(&mut self.replicas, partition);
                }
                self.outputs.push_back(Output::Control(ToControl::Applied { revision }));
                self.check_ready();
                self.wake_in_process();
            }
            FromControl::Reply { conn, token, reply } => self.on_reply(conn, token, reply),
            FromControl::Stats { id } => {
                let stats = Box::new(self.snapshot());
                self.outputs.push_back(Output::Control(ToControl::Stats { id, stats }));
            }
            FromControl::Stop { deadline } => self.begin_stop(deadline),
            FromControl::Nodes(nodes) => self.replication.on_nodes(&mut self.replicas, &nodes),
            FromControl::IsrRefused { partition, partition_epoch, refusal } => {
                self.replication.on_isr_refused(&mut self.replicas, partition, partition_epoch, refusal);
            }
            FromControl::Op { number, partition, op } => {
                let to = ReplyTo { shard: self.config.shard, conn: CONTROL, token: Token(number) };
                self.run(to, partition, op);
            }
            FromControl::Verified { numbers, verdict } => {
                for number in numbers {
                    if let Some((partition, appends)) = self.replicas.on_verified(number, verdict) {
                        appends.into_iter().for_each(|(to, op)| self.run_here(to, partition, op));
                    }
                }
            }
            FromControl::Lease { until } => {
                self.front.on_lease(until);
                self.hosting.lease_until = Some(until);
                self.replicas.on_lease(until);
            }
            FromControl::FoundedByMistake(is_so) => self.replicas.is_founded_by_mistake = is_so,
            FromControl::CatchUpLimit(limit) => self.replication.set_catch_up_limit(limit),
            FromControl::Repair(directive) => {
                self.replication.on_shard_command(&mut self.replicas, directive)
            }
            FromControl::Handoff(handoff, order) => self.on_handoff_command(handoff, order),
            FromControl::Placed(handoff, view) => self.on_placed(handoff, view),
        }
    }

    fn on_mail(&mut self, mail: ShardMail) {
        match mail {
            // These concern the shard, wherever a partition is by now.
            ShardMail::Op { reply_to, op: Op::Tier(order), .. }
                if !matches!(*order, TierCommand::Border { .. }) =>
            {
                match *order {
                    TierCommand::Finish(to, answer) => self.replicas.answer(to, answer),
                    _ => self.replicas.survey(reply_to),
                }
            }
            ShardMail::Op { reply_to, partition, op } => {
                self.take_back(reply_to, !matches!(op, Op::Unwatch));
                self.run(reply_to, partition, op);
            }
            ShardMail::Handoff(mail) => self.on_handoff_mail(mail),
            ShardMail::Answer { conn, token, answer } => {
                // A read that watches its partition is answered twice. Only the first answer ends the operation.
                if !matches!(answer, Answer::Readable) {
                    self.remote_ops -= 1;
                }
                self.replicas.answers.push_back((conn, token, answer));
            }
        }
    }

    /// Executes an operation on a partition that is on this shard, or was.
    fn run(&mut self, to: ReplyTo, partition: PartitionId, op: Op) {
        if let Some(op) = self.hold_or_forward(to, partition, op) {
            self.run_here(to, partition, op);
        }
    }

    fn run_here(&mut self, to: ReplyTo, partition: PartitionId, op: Op) {
        if let Op::Call(request) = op {
            return self.notify_host(HostInput::Call(to, partition, request));
        }
        // The control core relies on the order of its appends and reads, so they never queue.
        if let Some(op) = self.replicas.admit(to, partition, op, to.conn != CONTROL) {
            self.run_now(to, partition, op);
        }
    }

    fn run_now(&mut self, to: ReplyTo, partition: PartitionId, op: Op) {
        let (front, view) = (&self.front, &self.view);
        let rules = AppendRules {
            timestamp_ahead_ms_max: &|partition| {
                view.as_ref().map_or(i64::MAX, |view| front.timestamp_ahead_ms_max(view, partition))
            },
            follows_batch: to.shard != ShardId::OUTSIDE && front.follows_batch(to.conn, to.token),
        };
        self.replicas.run(to, partition, op, rules);
    }

    fn on_timeout(&mut self, now: Instant) {
        while let Some(timer) = self.timers.pop_due(now) {
            match timer {
                ShardTimer::Session(conn, token) => self.on_session_timeout(conn, token),
                ShardTimer::Guest(guest, token) => {
                    self.notify_host(HostInput::Completed(guest, token, GuestCompletion::Timeout))
                }
                ShardTimer::Early => self.expire_early_clients(),
                ShardTimer::Handoff => self.give_up_leaving("its log could not be written out in time"),
                ShardTimer::Stop => {
                    self.stop_host();
                    self.close_all(false);
                    self.replication.close_all();
                }
            }
        }
        self.replication.on_timeout(&mut self.replicas);
        if self.replicas.on_timeout() {
            self.replicas.release_held();
            self.replication.release_acks();
        }
        let load = self.replicas.usage.report(now);
        self.outputs.extend(load.map(|load| Output::Control(ToControl::Handoff(HandoffReport::Load(load)))));
    }

    /// Handles the log's pending events, and runs the queued appends for which the log now has room. Returns whether it
    /// did any work.
    fn drain_storage(&mut self) -> bool {
        let mut is_any = false;
        while let Some(event) = self.replicas.storage.poll_event() {
            is_any = true;
            let replicas = &mut self.replicas;
            match event {
                StorageEvent::Restored { slot, state } => replicas.restore(slot, &state),
                StorageEvent::ReplayedBatch { slot, header, base, is_noted } => {
                    replicas.replay(slot, &header, base, is_noted);
                }
                StorageEvent::ReplayedTransactional { slot, entry } => {
                    if let Some(partition) = replicas.partitions.get_mut(slot) {
                        partition.record_transactional(entry, Offset::ZERO);
                    }
                }
                StorageEvent::ReplayedNote { slot, note, is_noted } => {
                    if note == Note::Dropped {
                        self.replication.forget_repair(slot);
                    }
                    replicas.replay_note(slot, note, is_noted);
                }
                StorageEvent::Recovered(report) => {
                    log_recovery(&self.config, &report);
                    replicas.on_recovered();
                    let partitions = replicas.partitions.ids();
                    self.outputs.push_back(Output::Control(ToControl::Recovered { partitions }));
                }
                StorageEvent::Flushed { upto } => {
                    replicas.on_flushed(upto);
                    self.replication.on_flushed(replicas, upto);
                    // Followers get their part of the new room before the queued appends do.
                    self.replication.on_log_progress(replicas);
                }
                StorageEvent::BacklogCleared => {
                    replicas.release_held();
                    self.replication.release_acks();
                }
                StorageEvent::Room => tracing::info!(shard = %self.config.shard, "disk no longer full"),
                StorageEvent::Started { slot, start } => replicas.on_started(slot, start),
                StorageEvent::Read { ticket, result } => {
                    if let Some((read, result)) = replicas.on_read(ticket, result) {
                        self.replication.on_stream_read(replicas, read, result);
                    }
                }
                StorageEvent::FoundBatch { ticket, result } => {
                    replicas.on_read(ticket, result.map(|batch| batch.into_iter().collect()));
                }
                StorageEvent::Repair(slot, event) => self.replication.on_repair_event(replicas, slot, event),
                StorageEvent::Stopped => self.on_storage_stopped(),
                StorageEvent::Fatal(reason) => self.outputs.push_back(Output::Fatal(reason)),
            }
        }
        while let Some((slot, why, result)) = self.replicas.reads.poll_repair_read() {
            is_any = true;
            self.replication.on_repair_read(&mut self.replicas, slot, why, result);
        }
        while let Some((partition, appends)) = self.replicas.next_resumed() {
            is_any = true;
            appends.into_iter().for_each(|(to, op)| self.run_now(to, partition, op));
        }
        while let Some((to, partition, op)) = self.replicas.next_admitted() {
            is_any = true;
            self.run_now(to, partition, op);
        }
        is_any
    }

    /// Begins the shutdown. The shard stops accepting requests and flushes all appended records. It then answers the
    /// pending requests and closes its connections.
    fn begin_stop(&mut self, deadline: Duration) {
        if self.stop != ShardStopStage::No {
            return;
        }
        self.stop = ShardStopStage::Flushing;
        self.replicas.is_stopping = true;
        let now = self.replicas.now;
        self.timers.set(ShardTimer::Stop, now + deadline);
        self.pause_all_clients();
        self.stop_handoffs();
        self.replication.stop_following();
        self.replicas.storage.stop(now);
    }

    fn on_storage_stopped(&mut self) {
        self.replicas.release_held();
        self.replicas.refuse_all_waiters();
        self.deliver();
        self.stop_host();
        self.stop = ShardStopStage::Closing;
        self.close_all(true);
        self.replication.close_all();
        self.finish_stop();
    }

    fn finish_stop(&mut self) {
        if self.stop == ShardStopStage::Closing && self.clients.is_empty() && self.replication.is_empty() {
            self.stop = ShardStopStage::Done;
            self.outputs.push_back(Output::Control(ToControl::Stopped));
        }
    }

    fn snapshot(&self) -> ShardStats {
        ShardStats {
            connections: self.clients.len() as u64,
            connections_closed: self.clients.closed_by_reason(),
            replication: self.replication.stats(&self.replicas),
            followers: self.replication.follower_stats(&self.replicas),
            repair: self.replication.repair_stats(&self.replicas),
            front: self.front.stats(),
            logins: self.front.logins(),
            protocols: self.front.protocols(),
            ..self.replicas.snapshot()
        }
    }
}

impl<F: Front> Machine for Shard<F> {
    type Front = F;

    fn is_raw(&self, listener: u8) -> bool {
        self.front.is_raw(listener)
    }

    fn has_tls(&self, listener: u8) -> bool {
        self.front.has_tls(listener)
    }

    fn on_certificate(&mut self, conn: ConnId, certificate: ClientCertificate) {
        self.certify(conn, certificate.into());
    }

    fn on_certified(&mut self, conn: ConnId, certified: VerifiedCertificate) {
        self.certify(conn, certified);
    }

    fn on_read_checked(&mut self, op: OpNo, len: usize) {
        self.replicas.storage.on_read_checked(op, len);
    }

    fn duplex(&self, listener: u8) -> Option<Duplex> {
        self.front.duplex(listener)
    }

    fn on_duplex(&mut self, now: Instant, conn: ConnId, event: DuplexEvent) {
        self.set_now(now);
        self.notify_duplex(conn, event);
    }

    fn has_inside(&self) -> bool {
        self.front.has_inside()
    }

    fn set_wall_clock(&mut self, now: Instant, wall_ms: i64) {
        self.replicas.storage.set_wall_clock(now, wall_ms);
    }

    fn handle(&mut self, now: Instant, input: Input<F>) {
        assert!(now >= self.replicas.now, "time does not go back");
        self.set_now(now);
        match input {
            Input::Timeout => self.on_timeout(now),
            Input::Control(message) => self.on_control(message),
            Input::Mail(mail) => self.on_mail(mail),
            Input::Client(input) => self.on_client(input),
            Input::Disk(event) => self.replicas.on_disk(event),
            Input::Peer(input) => {
                self.replication.on_peer(&mut self.replicas, input);
                self.finish_stop();
            }
        }
        self.drain_storage();
        self.deliver();
    }

    fn poll_output(&mut self) -> Option<Output<F>> {
        loop {
            if let Some(output) = self.outputs.pop_front() {
                return Some(output);
            }
            if let Some((to, mail)) = self.replicas.mail.pop_front() {
                return Some(Output::Mail { to, mail });
            }
            // Peers come before the disk, so that records travel to followers while the journal is written.
            self.replication.work(&mut self.replicas);
            if let Some(out) = self.replication.poll_output() {
                return Some(out.into());
            }
            if let Some(op) = self.replicas.poll_disk() {
                return Some(Output::Disk(op));
            }
            // The log reports some events, such as the end of recovery, without an
            // event of the disk. Handling them may lead to further disk operations.
            let is_any = self.drain_storage() || self.step_handoffs();
            self.deliver();
            if let Some(requests) = self.replicas.unverified.take_requests() {
                self.outputs.push_back(Output::Control(ToControl::Verify(requests)));
            }
            if !is_any && self.outputs.is_empty() && self.replicas.mail.is_empty() {
                return None;
            }
        }
    }

    fn poll_timeout(&self) -> Option<Instant> {
        earliest([self.timers.next(), self.replicas.poll_timeout(), self.replication.poll_timeout()])
    }

    fn requests_bytes_max(&self) -> usize {
        self.memory.requests_bytes_max
    }

    fn hurried_until(&self) -> Instant {
        self.replicas.pacing.urgent_until()
    }

    fn awaits_journal_file(&self) -> bool {
        self.replicas.storage.awaits_journal_file()
    }

    fn set_slow_flushes(&mut self, are_slow: bool) {
        self.replicas.pacing.set_slow_flushes(are_slow);
    }

    fn agree_on_disk_window(&mut self, learnt: usize) -> Option<usize> {
        let configured = self.replicas.pacing.fairness().disk_window_bytes;
        self.replicas.pacing.set_disk_window(configured.unwrap_or(learnt));
        configured
    }

    fn poll_mover(&mut self) -> Option<ConnId> {
        self.clients.clients_to_move.pop()
    }

    fn release(&mut self, conn: ConnId) -> Option<(ShardId, MovingClient)> {
        self.pack(conn)
    }

    fn receive(&mut self, now: Instant, conn: ConnId, moving_client: MovingClient, is_crowded: bool) {
        self.set_now(now);
        self.unpack(conn, moving_client, is_crowded);
    }

    fn observe(&mut self, now: Instant) -> Observation {
        self.observation(now)
    }
}

fn log_recovery(config: &ShardConfig, report: &StorageReport) {
    let shard = config.shard;
    let StorageReport { start, logs, segments, entries, damaged_logs, journal } = *report;
    let RecoveryReport { files, chunks, bytes, cut, .. } = journal;
    let how = match start {
        RecoverySource::New => "starts empty".to_owned(),
        RecoverySource::Clean => format!("opened {logs} partition(s) after a clean stop"),
        RecoverySource::Checkpoint => {
            format!("recovered {logs} partition(s) from its write-ahead log after an unclean stop")
        }
        RecoverySource::Rebuilt => {
            format!("recovered {logs} partition(s) by reading all of their files")
        }
    };
    tracing::info!("shard {shard} {how}");
    tracing::debug!(%shard, ?start, logs, segments, entries, files, chunks, bytes, "logs recovered");
    if damaged_logs > 0 {
        tracing::error!(%shard, damaged_logs, "acknowledged records were lost, as `storage.recovery: truncate` allows");
    }
    let is_salvaged =
        |cut: &JournalTruncation| cut.damaged && config.storage.journal.on_damage == OnDamage::Repair;
    if let Some(JournalTruncation { file, position, reason, bytes_after, damaged }) =
        cut.filter(|cut| !is_salvaged(cut))
    {
        let loss = if damaged {
            "acknowledged records were lost with it, as `storage.recovery: truncate` allows"
        } else {
            "it looks like a write that a crash has interrupted"
        };
        tracing::warn!(%shard, %file, position, ?reason, bytes_after, "truncated the end of the journal: {loss}");
    }
}
