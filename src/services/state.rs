//! The replicated state of one partition, and how each entry changes it. Nothing here depends on the node or its role.

use std::any::Any;
use std::collections::BTreeMap;
use std::hash::Hasher as _;
use std::io::{self, Read, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use highwater_shards::batch::{BatchHeader, Record};
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use crate::books::Books;
use crate::message::{check_format, format};
use crate::outbox::Outbox;
use crate::service::{Machine, Program, Turn};
use crate::sessions::Sessions;
use crate::wire::{Entry, Head, Items, Response, Saved, SessionId, Void, put, put_item, records};

const SNAPSHOT_FORMAT: u8 = 1;
/// Answers that would make a response larger than this are left out.
const RESPONSE_BYTES_MAX: usize = 8 << 20;

/// A service's state, with all that the engine replicates beside it.
pub struct State {
    pub(crate) machine: Box<dyn Machine>,
    pub(crate) own: Own,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Own {
    /// The offset of the next entry.
    pub next: u64,
    /// Covers every answer, timer, message and record that the service has made.
    pub digest: u64,
    pub books: Books,
    pub sessions: Sessions,
    /// The number of the next shipment from each other partition.
    inboxes: BTreeMap<u32, u64>,
    pub bytes_since_mark: u64,
    /// The number of marks since the last snapshot was stored.
    pub marks: u32,
    /// The first report on the newest mark, and the newest snapshot that is stored.
    pub reported: Option<Saved>,
    pub snapshot: Option<Saved>,
}

/// Why a replica cannot go on. Its state may be half changed.
#[derive(Clone, Debug)]
pub(crate) struct Halt {
    /// The offset of the record, if skipping it would help.
    pub poison: Option<u64>,
    pub why: String,
}

/// What the replica has to do about an entry.
pub(crate) enum Outcome {
    Nothing,
    Respond(Bytes),
    /// Two replicas have saved different bytes at this mark.
    Differs(u64),
}

pub(crate) fn guarded<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic: Box<dyn Any + Send>| {
        let text =
            panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
        format!("it panicked: {:?}", text.unwrap_or_default().chars().take(200).collect::<String>())
    })
}

fn put_answer(response: &mut Vec<u8>, answer: Result<&[u8], Void>) {
    let fits = |answer: &&[u8]| response.len() + answer.len() <= RESPONSE_BYTES_MAX;
    let answer = answer.and_then(|answer| Some(answer).filter(fits).ok_or(Void::TooLarge));
    put_item(response, answer);
}

impl State {
    pub(crate) fn new(program: &Program) -> Result<Self, String> {
        guarded(|| Self { machine: (program.make)(), own: Own::default() })
    }

    /// Applies the entry at `turn.entry`, except for its records at the offsets in `skipped`.
    pub(crate) fn apply(
        &mut self,
        program: &Program,
        turn: &mut Turn,
        (head, header, batch): (&Head, &BatchHeader, &[u8]),
        skipped: &[u64],
    ) -> Result<Outcome, Halt> {
        let Own { books, next, digest, bytes_since_mark, .. } = &mut self.own;
        *next = turn.entry + header.offsets();
        *bytes_since_mark += batch.len() as u64;
        books.time_ms = books.time_ms.max(header.base_timestamp_ms);
        match head.entry {
            _ if books.version == 0 => books.version = head.version,
            Entry::Version(version) => books.version = books.version.max(version),
            _ => {}
        }
        if books.version > program.version {
            return Err(Halt { poison: None, why: too_new(books.version, program) });
        }
        turn.digest = SipHasher13::new_with_keys(*digest, 0);
        let outcome = guarded(|| self.run(turn, &head.entry, records(header, batch), skipped));
        let outcome = outcome.flatten().map_err(|why| Halt { poison: Some(turn.offset), why })?;
        self.own.digest = turn.digest.finish();
        self.own.sessions.evict(self.own.books.time_ms);
        Ok(outcome)
    }

    fn run<'a>(
        &mut self,
        turn: &mut Turn,
        entry: &Entry,
        records: impl Iterator<Item = Record<'a>>,
        skipped: &[u64],
    ) -> Result<Outcome, String> {
        let own = &mut self.own;
        match entry {
            Entry::Barrier | Entry::Version(_) => {}
            Entry::Open(nonce) => {
                let id = SessionId { offset: turn.entry, nonce: *nonce };
                own.sessions.open(id, own.books.time_ms);
                return Ok(Outcome::Respond(Response::Opened(id).encode()));
            }
            Entry::Calls(calls) => {
                if let Some(refusal) = own.sessions.refusal(calls) {
                    return Ok(Outcome::Respond(refusal));
                }
                let response = self.run_commands(turn, records, skipped)?;
                self.own.sessions.on_applied(calls, turn.entry, self.own.books.time_ms, response.clone());
                return Ok(Outcome::Respond(response));
            }
            Entry::Messages(source, number) => {
                let next = own.inboxes.entry(*source).or_default();
                if number >= next {
                    *next = number + 1;
                    self.run_commands(turn, records, skipped)?;
                }
                return Ok(Outcome::Respond(Response::Done.encode()));
            }
            Entry::Timers => {
                for record in records {
                    turn.offset = turn.entry + u64::from(record.offset_delta);
                    let id = record.value.and_then(|id| id.try_into().ok()).map(u64::from_le_bytes);
                    let fired = id.filter(|id| own.books.timers.fire(*id, own.books.time_ms));
                    if let Some(id) = fired.filter(|_| !skipped.contains(&turn.offset)) {
                        self.machine.timer(&mut own.books, turn, id);
                    }
                }
            }
            Entry::Shipped { to, number, partitions } => {
                if let Some(outbox) = own.books.outbox(to) {
                    outbox.on_shipped(turn.entry, *number, turn.index, *partitions);
                }
            }
            Entry::Route { to, number, old, producer, partitions } => {
                if let Some(outbox) = own.books.outbox(to) {
                    outbox.on_route(*number, *old, *producer, *partitions);
                }
            }
            Entry::Mark(_) => (own.bytes_since_mark, own.marks) = (0, own.marks + 1),
            Entry::Saved(saved) => return Ok(own.on_saved(*saved)),
        }
        Ok(Outcome::Nothing)
    }

    fn run_commands<'a>(
        &mut self,
        turn: &mut Turn,
        records: impl Iterator<Item = Record<'a>>,
        skipped: &[u64],
    ) -> Result<Bytes, String> {
        let mut response = Response::begin(16 * (self.own.next - turn.entry) as usize);
        for record in records {
            turn.offset = turn.entry + u64::from(record.offset_delta);
            let answer = match record.value {
                None => Err(Void::Unreadable),
                Some(_) if skipped.contains(&turn.offset) => Err(Void::Skipped),
                Some(command) if self.machine.apply(&mut self.own.books, turn, command) => {
                    Ok(&turn.encoded[..])
                }
                Some(_) => return Err("this program cannot read the command".into()),
            };
            put_answer(&mut response, answer);
        }
        turn.digest.write(&response);
        Ok(response.into())
    }

    pub(crate) fn query(&self, turn: &mut Turn, queries: &[u8]) -> Bytes {
        let mut response = Response::begin(2 * queries.len());
        for query in Items(queries).flatten() {
            let answer = match guarded(|| self.machine.query(turn, query)) {
                Ok(true) => Ok(&turn.encoded[..]),
                Ok(false) => Err(Void::Unreadable),
                Err(_) => Err(Void::Panicked),
            };
            put_answer(&mut response, answer);
        }
        response.into()
    }

    /// Writes the snapshot: its format, rkyv's, the length and bytes of the engine's part, and the service's part.
    pub(crate) fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        let own = put(Vec::new(), &self.own);
        out.write_all(&[SNAPSHOT_FORMAT, format()])?;
        out.write_all(&(own.len() as u64).to_le_bytes())?;
        out.write_all(&own)?;
        guarded(|| self.machine.save(self.own.books.version, out)).map_err(io::Error::other)?
    }

    pub(crate) fn load(program: &Program, saved: &mut dyn Read) -> io::Result<Self> {
        let (mut formats, mut len, mut own) = ([0; 2], [0; 8], Vec::new());
        saved.read_exact(&mut formats)?;
        if formats[0] != SNAPSHOT_FORMAT {
            return Err(io::Error::other("a newer release of Highwater has written it; upgrade this node"));
        }
        check_format("the snapshot", formats[1]).map_err(io::Error::other)?;
        saved.read_exact(&mut len)?;
        (&mut *saved).take(u64::from_le_bytes(len)).read_to_end(&mut own)?;
        let own: Own = postcard::from_bytes(&own).map_err(io::Error::other)?;
        let mut outboxes = own.books.partitions.values().chain(own.books.topics.values());
        if !(own.sessions.is_consistent() && outboxes.all(Outbox::is_consistent)) {
            return Err(io::Error::other("it is damaged"));
        }
        if own.books.version > program.version {
            return Err(io::Error::other(too_new(own.books.version, program)));
        }
        let machine = guarded(|| (program.load)(own.books.version, saved)).map_err(io::Error::other)??;
        Ok(Self { machine, own })
    }
}

impl Own {
    fn on_saved(&mut self, saved: Saved) -> Outcome {
        // Trimming for a snapshot must leave every one that is taken later, in both topics.
        if saved.first.is_some()
            && self.snapshot.is_none_or(|old| old.mark < saved.mark && old.first < saved.first)
        {
            (self.snapshot, self.marks) = (Some(saved), 0);
        }
        match self.reported {
            Some(other) if other.mark == saved.mark && other.digest != saved.digest => {
                return Outcome::Differs(saved.mark);
            }
            Some(other) if other.mark >= saved.mark => {}
            _ => self.reported = Some(saved),
        }
        Outcome::Nothing
    }
}

fn too_new(version: u32, program: &Program) -> String {
    format!(
        "the partition has version {version}, and this node's program only {}; upgrade it",
        program.version
    )
}
