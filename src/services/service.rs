//! The trait that a program implements, and its form without types, which the rest of this crate runs.

use std::any::Any;
use std::hash::Hasher as _;
use std::io::{self, Read, Write};
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use rkyv::Archived;
use rkyv::util::AlignedVec;
use siphasher::sip::SipHasher13;

use crate::effects::StepEffects;
use crate::emit::{Emit, EmittedRecord};
use crate::keys::Key;
use crate::message::{BYTES_MAX, Message, REPLY_BYTES_MAX, Reply};
use crate::pushes::Address;
use crate::wire::TypeSizes;

// The name that released versions have for this type.
#[doc(hidden)]
pub use self::ServiceProgram as Program;

/// A deterministic state machine. Every replica of every partition of the service's topic has one.
///
/// `apply`, `timer` and `closed` must give the same result on every replica, so they use no clock, no random numbers, no I/O and
/// no order of a `HashMap`. They run on the partition's core, and must not block. A panic stops the partition, and not
/// the node, unless the program is built with `panic = "abort"`.
#[expect(unused_variables, reason = "named for those who implement it")]
pub trait Service: Sized + Send + 'static {
    /// Changes the state.
    type Command: Message;
    /// Reads the state.
    type Query: Message;
    /// What the caller of either gets.
    type Answer: Reply;

    /// The newest behaviour that this program has, from 1. A partition goes on with its old one, which
    /// [`Step::version`] tells, until all nodes with replicas of the service have the new one.
    const VERSION: u32 = 1;
    /// With `false`, only `highwater service upgrade` brings this version into effect, so all nodes can still go back.
    const UPGRADES_ITSELF: bool = true;
    /// A snapshot is taken when the log has grown by this many bytes, and by the size of the last snapshot.
    const SNAPSHOT_BYTES: u64 = 128 << 20;
    /// An emitted record with more bytes is set aside. All replicas must agree on that, so raise it only together with
    /// [`Self::VERSION`], and only if older versions emit no larger record.
    const EMIT_BYTES_MAX: usize = 1 << 20;
    /// The addresses of a process are closed when the leader has not heard from it for this long.
    const ADDRESS_TIMEOUT: Duration = Duration::from_secs(10);
    /// A service that implements [`Lookup`] sets this to `Some(LookupFn::new())`.
    const LOOKUP: Option<LookupFn<Self>> = None;

    /// Applies a command that is committed.
    fn apply(&mut self, step: &mut Step<'_, Self>, command: &Archived<Self::Command>) -> Self::Answer;

    /// Answers a query.
    fn query(&self, query: &Archived<Self::Query>) -> Self::Answer;

    /// Handles a timer of [`Step::schedule`].
    fn timer(&mut self, step: &mut Step<'_, Self>, id: u64) {}

    /// Hears that an address is dead: its receiver was dropped or cut off, or its process is gone. This comes once for
    /// each address that was open, also if no command has named it.
    ///
    /// An address is closed in these cases:
    /// - The client drops the receiver. The handle's earlier calls are applied first.
    /// - The receiver has more unread than its `bytes_max`. This limit keeps a slow receiver from delaying the others.
    /// - The receiver's node has restarted. The address is closed as soon as the leader's metadata shows the restart, and
    ///   before the partition applies a call from the new process. A command that another partition sends can still come
    ///   first. This case does not cover a `Remote`.
    /// - The leader has not heard from the receiver's process for [`Self::ADDRESS_TIMEOUT`]. A new leader counts from its
    ///   election. A receiver that finds no leader for 20 s gives up.
    /// - The handle fails to open or close an address, or the partition exceeds its limits on addresses or pushes. All
    ///   addresses that the handle has at the partition are then closed together.
    fn closed(&mut self, step: &mut Step<'_, Self>, address: Address) {}

    /// Returns up to 32 figures of this partition, for the page and `highwater service describe`.
    fn gauges(&self) -> Vec<(&'static str, f64)> {
        Vec::new()
    }

    /// Returns up to 200 characters that are shown beside the gauges.
    fn status_line(&self) -> String {
        String::new()
    }

    /// Writes the whole state, so that a program of that `version` can load it. Equal states must give equal bytes.
    /// This runs on a thread of its own.
    fn save(&self, version: u32, out: &mut dyn Write) -> io::Result<()>;

    /// Reads what [`Self::save`] has written for `version`. This runs on a thread of its own.
    fn load(version: u32, saved: &mut dyn Read) -> io::Result<Self>;

    /// Returns the first version that knows this command. A partition with an older one refuses it.
    fn since(command: &Archived<Self::Command>) -> u32 {
        1
    }
}

/// A service that sends messages to its clients with [`Step::push`].
pub trait Pushing: Service {
    /// What a receiver gets.
    type Push: Reply;
}

/// Queries with an answer type of their own. The service also sets [`Service::LOOKUP`].
pub trait Lookup: Service {
    /// Reads the state.
    type Request: Message;
    /// What its caller gets.
    type Response: Reply;

    /// Answers a request, as [`Service::query`] does.
    fn look_up(&self, request: &Archived<Self::Request>) -> Self::Response;
}

/// Lets the engine, which knows only a [`Service`], call its [`Lookup`].
#[non_exhaustive]
pub struct LookupFn<S>(fn(&S, &mut StepContext, &[u8]) -> bool);

impl<S: Lookup> LookupFn<S> {
    /// Returns the value for [`Service::LOOKUP`].
    #[expect(clippy::new_without_default, reason = "only constants need it")]
    pub const fn new() -> Self {
        Self(|service, turn, request| {
            let request = S::Request::view(request, &mut turn.aligned);
            request.map(|request| service.look_up(request).encode(&mut turn.encoded)).is_some()
        })
    }
}

impl TypeSizes {
    /// Returns those of `S`.
    pub fn of<S: Service>() -> Self {
        Self {
            command: size_of::<Archived<S::Command>>() as u32,
            query: size_of::<Archived<S::Query>>() as u32,
            answer: size_of::<Archived<S::Answer>>() as u32,
        }
    }
}

/// What a service may know and do while it applies a command or handles a timer.
#[non_exhaustive]
pub struct Step<'a, S> {
    effects: &'a mut StepEffects,
    turn: &'a mut StepContext,
    service: PhantomData<S>,
}

impl<S: Service> Step<'_, S> {
    /// Returns the time at which the leader has logged this step, in ms since 1970. It never goes back.
    pub fn time_ms(&self) -> i64 {
        self.effects.time_ms
    }

    /// Returns the step's offset in the log. No other step of the partition has it, so it can serve as an id.
    pub fn offset(&self) -> u64 {
        self.turn.offset
    }

    /// Returns the index of this partition.
    pub fn partition(&self) -> u32 {
        self.turn.index
    }

    /// Returns the number of the service's partitions.
    pub fn partitions(&self) -> u32 {
        self.turn.partitions
    }

    /// Returns the version whose behaviour this step must have; see [`Service::VERSION`].
    pub fn version(&self) -> u32 {
        self.effects.version
    }

    /// Sets or moves the timer `id`. [`Service::timer`] is called once, at `at_ms` or later, whoever leads then.
    pub fn schedule(&mut self, id: u64, at_ms: i64) {
        self.turn.note(&[&id.to_le_bytes(), &at_ms.to_le_bytes()]);
        self.effects.timers.set(id, at_ms);
    }

    /// Cancels a timer, and returns whether it was set.
    pub fn cancel(&mut self, id: u64) -> bool {
        self.turn.note(&[&id.to_le_bytes()]);
        self.effects.timers.cancel(id)
    }

    /// Sends a command to the partition of `key`, which applies it once, after this partition's earlier ones. Its answer
    /// is dropped.
    ///
    /// # Panics
    /// If there is no such partition, or the command has over 512 KiB. Where a client decides either, use [`Self::try_send`].
    pub fn send(&mut self, key: impl Key, command: &S::Command) {
        assert!(
            self.try_send(key, command),
            "a command is too large to send, or there is no partition for it"
        );
    }

    /// Like [`Self::send`], but returns `false` and sends nothing where that panics.
    #[must_use]
    pub fn try_send(&mut self, key: impl Key, command: &S::Command) -> bool {
        let StepContext { partitions, entry, encoded, digest, .. } = self.turn;
        let to = key.partition(*partitions);
        command.encode(encoded);
        if to >= *partitions || encoded.len() > BYTES_MAX {
            return false;
        }
        digest.write(&to.to_le_bytes());
        digest.write(encoded);
        self.effects.partitions.entry(to).or_default().push(*entry, &[encoded]);
        true
    }

    /// Writes a record to an ordinary topic, once. Its partition follows from `key`. Records with an empty key have
    /// none, and those of one partition of the service stay together.
    ///
    /// A record's timestamp is the time of its step. The leader uses its own clock instead if the topic refuses that
    /// timestamp, or if the timestamp is more than a minute ahead.
    ///
    /// The leader writes as an idempotent producer, so a record can be written twice only in these cases:
    /// - The topic has lost records.
    /// - The topic's limits changed while the record was on its way.
    /// - The service stood still for longer than `kafka.producer_id_expiration_ms`, after which the topic has forgotten the
    ///   producer.
    pub fn emit(&mut self, topic: &str, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        self.emit_record(topic, Emit::new(&value).key(&key));
    }

    /// Like [`Self::emit`], for a record with headers or a tombstone.
    pub fn emit_record(&mut self, topic: &str, record: Emit<'_>) {
        let Emit { key, value, .. } = record;
        let time = self.effects.time_ms.to_le_bytes();
        let long_head = record.long_head(time);
        let head = long_head.as_deref().unwrap_or(&time);
        if long_head.is_some() {
            self.turn.note(&[head]);
            // An older release must not load a snapshot with this record.
            self.effects.extend();
        }
        let value = value.unwrap_or_default();
        self.turn.note(&[topic.as_bytes(), key, value]);
        self.effects.emit(self.turn.entry, topic, EmittedRecord([head, key, value]), S::EMIT_BYTES_MAX);
    }

    /// Whether records that this partition has emitted may not be in the topic yet, so that a producer could overtake them.
    pub fn is_emitting(&self, topic: &str) -> bool {
        self.effects.topics.get(topic).is_some_and(|outbox| outbox.first().is_some())
    }

    /// Whether this partition can push to the address. If so, [`Service::closed`] is still to come for it. Ask before you
    /// keep an address, because it may have died before its command came.
    pub fn is_open(&self, address: Address) -> bool {
        address.partition() == self.turn.index
            && self.effects.channels().is_some_and(|of| of.is_open(address))
    }

    /// Sends a message to an address. It arrives once and after the earlier ones, whoever leads by then, unless the
    /// address dies first. Returns `false` and sends nothing if the address is not open, or the message has over 8 MiB.
    pub fn push(&mut self, to: Address, push: &S::Push) -> bool
    where
        S: Pushing,
    {
        if !self.is_open(to) {
            return false;
        }
        let StepContext { entry, encoded, digest, .. } = self.turn;
        push.encode(encoded);
        if encoded.len() > REPLY_BYTES_MAX {
            return false;
        }
        digest.write(&to.to_bytes());
        if self.effects.extend().channels.push(*entry, to, encoded) {
            digest.write(encoded);
        }
        true
    }
}

/// The context and the buffers of the step that runs.
#[derive(Debug, Default)]
pub(crate) struct StepContext {
    pub index: u32,
    pub partitions: u32,
    /// The offsets of the entry and of its current record.
    pub entry: u64,
    pub offset: u64,
    /// Takes in all that the steps of the entry have done.
    pub digest: SipHasher13,
    /// Holds the answer after a step or a query.
    pub encoded: AlignedVec,
    pub aligned: AlignedVec,
}

impl StepContext {
    fn note(&mut self, parts: &[&[u8]]) {
        parts.iter().for_each(|part| self.digest.write(part));
    }
}

/// A service without its types. `apply` and `query` return whether they could read their bytes.
pub(crate) trait ErasedService: Any + Send {
    fn apply(&mut self, effects: &mut StepEffects, turn: &mut StepContext, command: &[u8]) -> bool;
    fn query(&self, turn: &mut StepContext, query: &[u8]) -> bool;
    fn look_up(&self, turn: &mut StepContext, request: &[u8]) -> bool;
    fn closed(&mut self, effects: &mut StepEffects, turn: &mut StepContext, address: Address);
    fn describe(&self) -> (Vec<(&'static str, f64)>, String);
    fn emit_bytes_max(&self) -> usize;
    fn timer(&mut self, effects: &mut StepEffects, turn: &mut StepContext, id: u64);
    fn save(&self, version: u32, out: &mut dyn Write) -> io::Result<()>;
}

impl<S: Service> ErasedService for S {
    fn apply(&mut self, effects: &mut StepEffects, turn: &mut StepContext, command: &[u8]) -> bool {
        let mut aligned = std::mem::take(&mut turn.aligned);
        let Some(command) = S::Command::view(command, &mut aligned) else { return false };
        Service::apply(self, &mut Step { effects, turn, service: PhantomData }, command)
            .encode(&mut turn.encoded);
        turn.aligned = aligned;
        true
    }

    fn query(&self, turn: &mut StepContext, query: &[u8]) -> bool {
        let query = S::Query::view(query, &mut turn.aligned);
        query.map(|query| Service::query(self, query).encode(&mut turn.encoded)).is_some()
    }

    fn look_up(&self, turn: &mut StepContext, request: &[u8]) -> bool {
        S::LOOKUP.is_some_and(|LookupFn(look_up)| look_up(self, turn, request))
    }

    fn closed(&mut self, effects: &mut StepEffects, turn: &mut StepContext, address: Address) {
        Service::closed(self, &mut Step { effects, turn, service: PhantomData }, address);
    }

    fn describe(&self) -> (Vec<(&'static str, f64)>, String) {
        (self.gauges(), self.status_line())
    }

    fn emit_bytes_max(&self) -> usize {
        S::EMIT_BYTES_MAX
    }

    fn timer(&mut self, effects: &mut StepEffects, turn: &mut StepContext, id: u64) {
        Service::timer(self, &mut Step { effects, turn, service: PhantomData }, id);
    }

    fn save(&self, version: u32, out: &mut dyn Write) -> io::Result<()> {
        Service::save(self, version, out)
    }
}

pub(crate) fn guarded<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic: Box<dyn Any + Send>| {
        let text =
            panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
        format!("it panicked: {:?}", text.unwrap_or_default().chars().take(200).collect::<String>())
    })
}

type LoadServiceFn = fn(u32, &mut dyn Read) -> io::Result<Box<dyn ErasedService>>;

/// What all replicas of a service on one node share.
pub struct ServiceProgram {
    pub(crate) name: String,
    pub(crate) version: u32,
    pub(crate) snapshot_bytes: u64,
    pub(crate) upgrades_itself: bool,
    pub(crate) address_timeout: Duration,
    pub(crate) sizes: TypeSizes,
    pub(crate) make: Box<dyn Fn() -> Box<dyn ErasedService> + Send + Sync>,
    pub(crate) load: LoadServiceFn,
    /// Returns the version that a command needs, or `None` if it is malformed.
    pub(crate) since: fn(&[u8], &mut AlignedVec) -> Option<u32>,
}

impl ServiceProgram {
    /// Returns [`Service::VERSION`].
    pub fn version(&self) -> u32 {
        self.version
    }

    /// `make` returns the state of a partition with an empty log.
    pub fn new<S: Service>(name: &str, make: impl Fn() -> S + Send + Sync + 'static) -> Self {
        Self {
            name: name.to_owned(),
            version: S::VERSION.max(1),
            snapshot_bytes: S::SNAPSHOT_BYTES,
            upgrades_itself: S::UPGRADES_ITSELF,
            address_timeout: S::ADDRESS_TIMEOUT,
            sizes: TypeSizes::of::<S>(),
            make: Box::new(move || Box::new(make())),
            load: |version, saved| Ok(Box::new(S::load(version, saved)?)),
            since: |command, buffer| guarded(|| S::Command::view(command, buffer).map(S::since)).ok()?,
        }
    }
}
