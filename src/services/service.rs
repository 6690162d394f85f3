//! The trait that a program implements, and its form without types, which the rest of this crate runs.

use std::any::Any;
use std::hash::Hasher as _;
use std::io::{self, Read, Write};
use std::marker::PhantomData;

use rkyv::Archived;
use rkyv::util::AlignedVec;
use siphasher::sip::SipHasher13;

use crate::books::Books;
use crate::keys::Key;
use crate::message::{BYTES_MAX, Message, Reply};

/// A deterministic state machine. Every replica of every partition of the service's topic has one.
///
/// `apply` and `timer` must give the same result on every replica, so they use no clock, no random numbers, no I/O and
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
    /// [`Step::version`] tells, until all its replicas have the new one.
    const VERSION: u32 = 1;
    /// A snapshot is taken when the log has grown by this many bytes, and by the size of the last snapshot.
    const SNAPSHOT_BYTES: u64 = 128 << 20;

    /// Applies a command that is committed.
    fn apply(&mut self, step: &mut Step<'_, Self>, command: &Archived<Self::Command>) -> Self::Answer;

    /// Answers a query.
    fn query(&self, query: &Archived<Self::Query>) -> Self::Answer;

    /// Handles a timer of [`Step::schedule`].
    fn timer(&mut self, step: &mut Step<'_, Self>, id: u64) {}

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

/// What a service may know and do while it applies a command or handles a timer.
#[non_exhaustive]
pub struct Step<'a, S> {
    books: &'a mut Books,
    turn: &'a mut Turn,
    service: PhantomData<S>,
}

impl<S: Service> Step<'_, S> {
    /// Returns the time at which the leader has logged this step, in ms since 1970. It never goes back.
    pub fn time_ms(&self) -> i64 {
        self.books.time_ms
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
        self.books.version
    }

    /// Sets or moves the timer `id`. [`Service::timer`] is called once, at `at_ms` or later, whoever leads then.
    pub fn schedule(&mut self, id: u64, at_ms: i64) {
        self.turn.note(&[&id.to_le_bytes(), &at_ms.to_le_bytes()]);
        self.books.timers.set(id, at_ms);
    }

    /// Cancels a timer, and returns whether it was set.
    pub fn cancel(&mut self, id: u64) -> bool {
        self.turn.note(&[&id.to_le_bytes()]);
        self.books.timers.cancel(id)
    }

    /// Sends a command to the partition of `key`, which applies it once, after this partition's earlier ones. Its answer
    /// is dropped.
    ///
    /// # Panics
    /// If there is no such partition, or the command has over 512 KiB.
    pub fn send(&mut self, key: impl Key, command: &S::Command) {
        let Turn { partitions, entry, encoded, digest, .. } = self.turn;
        let to = key.partition(*partitions);
        assert!(to < *partitions, "there is no partition {to} to send a command to");
        command.encode(encoded);
        assert!(encoded.len() <= BYTES_MAX, "a command of {} bytes is too large to send", encoded.len());
        digest.write(&to.to_le_bytes());
        digest.write(encoded);
        self.books.partitions.entry(to).or_default().push(*entry, &[encoded]);
    }

    /// Writes a record to an ordinary topic, once. Its partition follows from `key`. Records with an empty key have
    /// none, and those of one partition of the service stay together.
    ///
    /// # Panics
    /// If key and value have over 512 KiB.
    pub fn emit(&mut self, topic: &str, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        let (key, value) = (key.as_ref(), value.as_ref());
        let bytes = key.len() + value.len();
        assert!(bytes <= BYTES_MAX, "a record of {bytes} bytes is too large to emit");
        self.turn.note(&[topic.as_bytes(), key, value]);
        let outbox = match self.books.topics.get_mut(topic) {
            Some(outbox) => outbox,
            None => self.books.topics.entry(topic.to_owned()).or_default(),
        };
        outbox.push(self.turn.entry, &[&self.books.time_ms.to_le_bytes(), key, value]);
    }
}

/// The context and the buffers of the step that runs.
#[derive(Debug, Default)]
pub(crate) struct Turn {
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

impl Turn {
    fn note(&mut self, parts: &[&[u8]]) {
        parts.iter().for_each(|part| self.digest.write(part));
    }
}

/// A service without its types. `apply` and `query` return whether they could read their bytes.
pub(crate) trait Machine: Any + Send {
    fn apply(&mut self, books: &mut Books, turn: &mut Turn, command: &[u8]) -> bool;
    fn query(&self, turn: &mut Turn, query: &[u8]) -> bool;
    fn timer(&mut self, books: &mut Books, turn: &mut Turn, id: u64);
    fn save(&self, version: u32, out: &mut dyn Write) -> io::Result<()>;
}

impl<S: Service> Machine for S {
    fn apply(&mut self, books: &mut Books, turn: &mut Turn, command: &[u8]) -> bool {
        let mut aligned = std::mem::take(&mut turn.aligned);
        let Some(command) = S::Command::view(command, &mut aligned) else { return false };
        Service::apply(self, &mut Step { books, turn, service: PhantomData }, command)
            .encode(&mut turn.encoded);
        turn.aligned = aligned;
        true
    }

    fn query(&self, turn: &mut Turn, query: &[u8]) -> bool {
        let query = S::Query::view(query, &mut turn.aligned);
        query.map(|query| Service::query(self, query).encode(&mut turn.encoded)).is_some()
    }

    fn timer(&mut self, books: &mut Books, turn: &mut Turn, id: u64) {
        Service::timer(self, &mut Step { books, turn, service: PhantomData }, id);
    }

    fn save(&self, version: u32, out: &mut dyn Write) -> io::Result<()> {
        Service::save(self, version, out)
    }
}

type Load = fn(u32, &mut dyn Read) -> io::Result<Box<dyn Machine>>;

/// What all replicas of a service on one node share.
pub struct Program {
    pub(crate) name: String,
    pub(crate) version: u32,
    pub(crate) snapshot_bytes: u64,
    pub(crate) make: Box<dyn Fn() -> Box<dyn Machine> + Send + Sync>,
    pub(crate) load: Load,
    /// Returns the version that a command needs, or `None` if it is malformed.
    pub(crate) since: fn(&[u8], &mut AlignedVec) -> Option<u32>,
}

impl Program {
    /// `make` returns the state of a partition with an empty log.
    pub fn new<S: Service>(name: &str, make: impl Fn() -> S + Send + Sync + 'static) -> Self {
        Self {
            name: name.to_owned(),
            version: S::VERSION.max(1),
            snapshot_bytes: S::SNAPSHOT_BYTES,
            make: Box::new(move || Box::new(make())),
            load: |version, saved| Ok(Box::new(S::load(version, saved)?)),
            since: |command, buffer| S::Command::view(command, buffer).map(S::since),
        }
    }
}
