//! The redb database that stores the Raft log.
//!
//! Changes first go to the [`RaftJournal`], a write-ahead file. A checkpoint copies them into the tables when the journal
//! is full, or when the log is opened. The journal is then reused from its start. Each use is a numbered *round*.
//!
//! | table | key | value |
//! |---|---|---|
//! | `format` | () | the version of this layout |
//! | `marks` | `disk`, `vote`, `committed`, `purged` | the disk id, the Raft vote, and two log positions |
//! | `marks` | `round` | the journal's current round (u64, little endian, no header) |
//! | `entries` | log index | the entry's term and payload |
//!
//! Except for `round`, each value in `marks` and `entries` starts with a header: its kind, version and checksum.
//!
//! In the journal, a change is `[operation u8][index u64][length u32]`, little endian, followed by `length` bytes.
//! These bytes become the value in the table. Replaying changes is safe as long as their order is kept.
//!
//! Every commit is flushed before it returns. Opening the database verifies the checksum of every page. The log thread
//! writes to the database. The control core reads from the database when an entry is no longer in memory. redb allows
//! both at the same time.

#![expect(
    clippy::disallowed_types,
    reason = "driver: two threads hold the database, only to open it again is it taken away"
)]

use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::super::types::{DiskId, EntryPayload, LogEntry, LogId, Payload, Vote};
use super::journal::{self, RaftJournal};
use highwater_metadata::envelope::{self, Schema};
use highwater_store::begin_write;
use highwater_store::error::{StoreError, StoreErrorCause};
use highwater_store::folder::Backend;

/// Version of the log's layout on disk. Version 1 had no journal.
const FORMAT: u32 = 2;
const FORMAT_TABLE: TableDefinition<'_, (), u32> = TableDefinition::new("format");
const MARKS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("marks");
const ENTRIES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("entries");

const DISK: Schema = Schema { name: "disk id", kind: 16, schema: 1 };
const VOTE: Schema = Schema { name: "vote", kind: 17, schema: 1 };
const LOG_ID: Schema = Schema { name: "place in the metadata log", kind: 18, schema: 1 };
const ENTRY: Schema = Schema { name: "entry of the metadata log", kind: 19, schema: 1 };

/// Size of the database's cache in bytes. It is small, because recent entries are in memory anyway.
const CACHE_BYTES: usize = 16 * 1024 * 1024;

/// Opens the log's database. Tests open it on a simulated disk instead of a file.
pub type LogDbOpener = Box<dyn FnMut(&redb::Builder) -> Result<Database, redb::DatabaseError> + Send>;

/// The files of a Raft log.
pub struct RaftLogFiles {
    /// Path of the database, for error messages.
    pub file: PathBuf,
    pub opener: LogDbOpener,
    pub journal: Backend,
    /// File that records how far the journal is known to be durable.
    pub mark: Backend,
    /// Size in bytes that is preallocated for the journal (the write-ahead file) when the log is created.
    pub journal_bytes: u64,
}

#[derive(Serialize)]
struct StoredEntryRef<'a> {
    term: u64,
    payload: &'a EntryPayload,
}

#[derive(Deserialize)]
struct StoredEntry {
    term: u64,
    payload: EntryPayload,
}

const ROUND: &str = "round";
/// Size in bytes of the header that precedes each change's value in the journal.
const CHANGE_HEAD: usize = 13;

/// A change of the log. A batch of changes becomes durable atomically.
#[derive(Debug)]
pub(super) enum RaftLogOp<'a> {
    Append(&'a [LogEntry]),
    /// Removes the entry with this index and all later ones.
    TruncateFrom(u64),
    /// Removes this entry and all earlier ones.
    Purge(LogId),
    Vote(Vote),
    Committed(Option<LogId>),
}

/// The Raft log's disk id and vote, and its committed, purged, first and last positions.
#[derive(Clone, Debug, Default)]
pub(super) struct RaftLogMeta {
    pub disk: DiskId,
    pub vote: Option<Vote>,
    pub committed: Option<LogId>,
    /// The last purged entry. It and all earlier entries are gone.
    pub purged: Option<LogId>,
    /// Index of the first entry, or the next index to append if the log is empty.
    pub first: u64,
    /// The last entry, or the last purged one if the log is empty.
    pub last: Option<LogId>,
}

pub(super) struct RaftLogDb {
    pub file: PathBuf,
    opener: Mutex<LogDbOpener>,
    /// The open database. `None` while it is being reopened after a failed write, and after the log is closed.
    database: RwLock<Option<Database>>,
    /// The journal, which only the log thread uses. `None` once the log is closed.
    journal: Mutex<Option<RaftJournal>>,
    closed: AtomicBool,
}

/// Where `RaftLogDb::write` stored a batch of changes: in the write-ahead journal, or directly in the database.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum WriteDestination {
    Journal,
    /// The journal was full, so the batch and the journal's contents were both committed to the database.
    Database,
}

impl RaftLogDb {
    /// Opens the log, or creates it with the disk id `disk`.
    pub fn open(place: RaftLogFiles, disk: DiskId) -> Result<(Arc<Self>, RaftLogMeta), StoreError> {
        let RaftLogFiles { file, mut opener, journal, mark, journal_bytes } = place;
        let at = |failure: StoreErrorCause| failure.at(&file);
        let database = open(&mut opener).map_err(at)?;
        let is_new = match format_of(&database).map_err(at)? {
            Some(FORMAT) => false,
            Some(found) => {
                return Err(StoreError::Format { file, found, known: FORMAT });
            }
            None => true,
        };
        if is_new {
            // The journal is created first, so that a database never exists without one.
            journal::make(&journal, journal_bytes)
                .map_err(|error| at(StoreErrorCause::Redb(redb::Error::Io(error))))?;
            found_new(&database, disk).map_err(at)?;
        }
        let (disk, round) = read_owner(&database).map_err(at)?;
        let mut journal = RaftJournal::open(journal, mark, disk, round).map_err(at)?;
        if !journal.changes().is_empty() {
            store(&database, journal.changes(), round + 1).map_err(at)?;
            journal.begin_round();
        }
        let marks = read_marks(&database, disk).map_err(at)?;
        let db = Self {
            file,
            opener: Mutex::new(opener),
            database: RwLock::new(Some(database)),
            journal: Mutex::new(Some(journal)),
            closed: AtomicBool::new(false),
        };
        Ok((Arc::new(db), marks))
    }

    /// Calls `f` with the database. Returns `None` while the database is being opened again or when it is closed.
    fn with<T>(&self, f: impl FnOnce(&Database) -> T) -> Option<T> {
        let database = self.database.try_read().ok()?;
        database.as_ref().map(f)
    }

    fn required<T>(
        &self,
        f: impl FnOnce(&Database) -> Result<T, StoreErrorCause>,
    ) -> Result<T, StoreErrorCause> {
        let database = self.database.read().unwrap_or_else(PoisonError::into_inner);
        f(database
            .as_ref()
            .expect("only the log thread takes it away, and it puts one back before it goes on"))
    }

    /// Makes `ops` durable, atomically and in order, and returns where they were stored. They normally go to the
    /// write-ahead journal. If the journal is full, one database transaction commits its contents and `ops`.
    pub fn write<'a>(
        &self,
        ops: impl Iterator<Item = RaftLogOp<'a>>,
    ) -> Result<WriteDestination, StoreErrorCause> {
        let mut journal = self.journal.lock().unwrap_or_else(PoisonError::into_inner);
        let journal =
            journal.as_mut().ok_or_else(|| StoreErrorCause::Damaged("the metadata log is closed".into()))?;
        let changes = journal.begin();
        ops.for_each(|op| op.encode(changes));
        if journal.has_room() {
            journal.write().map_err(|error| StoreErrorCause::Redb(redb::Error::Io(error)))?;
            return Ok(WriteDestination::Journal);
        }
        self.required(|database| store(database, journal.changes(), journal.round() + 1))?;
        journal.begin_round();
        Ok(WriteDestination::Database)
    }

    /// Reopens the database, which is necessary after a failed write: redb then rejects all further writes. If
    /// reopening fails, retry it before the next write.
    pub fn reopen(&self) -> Result<(), StoreErrorCause> {
        let mut database = self.database.write().unwrap_or_else(PoisonError::into_inner);
        *database = None;
        let mut opener = self.opener.lock().unwrap_or_else(PoisonError::into_inner);
        *database = Some(open(&mut opener)?);
        Ok(())
    }

    /// Closes the files, so that nothing can be written or read any more. Changes that are still only in the journal
    /// are applied to the database at the next start.
    pub fn close(&self) {
        self.closed.store(true, Ordering::Release);
        *self.journal.lock().unwrap_or_else(PoisonError::into_inner) = None;
        *self.database.write().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// Reads entries from the start of `range`: as many as fit into `bytes_max`, but at least one. Returns `None` while
    /// the database is being reopened.
    ///
    /// # Errors
    /// Fails if an entry is missing or damaged, or if the log is closed.
    pub fn read(&self, range: Range<u64>, bytes_max: usize) -> Option<Result<Vec<LogEntry>, StoreError>> {
        let Some(found) = self.with(|database| read(database, range, bytes_max)) else {
            let reason = || "the metadata log is closed".to_owned();
            let closed = self.closed.load(Ordering::Acquire);
            return closed.then(|| Err(StoreError::Io { file: self.file.clone(), reason: reason() }));
        };
        Some(found.map_err(|failure| failure.at(&self.file)))
    }
}

fn open(opener: &mut LogDbOpener) -> Result<Database, StoreErrorCause> {
    let mut builder = Database::builder();
    builder.set_cache_size(CACHE_BYTES).set_check_integrity_on_open(true);
    Ok(opener(&builder)?)
}

fn format_of(database: &Database) -> Result<Option<u32>, StoreErrorCause> {
    let txn = database.begin_read()?;
    match txn.open_table(FORMAT_TABLE) {
        Ok(table) => Ok(table.get(())?.map(|version| version.value())),
        Err(redb::TableError::TableDoesNotExist(_)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn found_new(database: &Database, disk: DiskId) -> Result<(), StoreErrorCause> {
    let txn = begin_write(database)?;
    txn.open_table(FORMAT_TABLE)?.insert((), FORMAT)?;
    {
        let mut marks = txn.open_table(MARKS)?;
        marks.insert("disk", &*envelope::seal(DISK, &disk))?;
        marks.insert(ROUND, &0u64.to_le_bytes()[..])?;
    }
    txn.open_table(ENTRIES)?;
    Ok(txn.commit()?)
}

/// Reads the two values that identify valid records in the write-ahead journal: the data directory's id and the round
/// number. The round number increases each time the journal file is reused.
fn read_owner(database: &Database) -> Result<(DiskId, u64), StoreErrorCause> {
    let marks = database.begin_read()?.open_table(MARKS)?;
    let disk =
        mark(&marks, "disk", DISK)?.ok_or_else(|| StoreErrorCause::Damaged("it has no disk id".into()))?;
    let round = marks.get(ROUND)?.and_then(|bytes| Some(u64::from_le_bytes(*bytes.value().first_chunk()?)));
    Ok((disk, round.ok_or_else(|| StoreErrorCause::Damaged("the round of its journal is missing".into()))?))
}

fn mark<T: DeserializeOwned>(
    table: &impl ReadableTable<&'static str, &'static [u8]>,
    key: &str,
    schema: Schema,
) -> Result<Option<T>, StoreErrorCause> {
    Ok(table.get(key)?.map(|bytes| envelope::open(schema, bytes.value())).transpose()?)
}

fn read_marks(database: &Database, disk: DiskId) -> Result<RaftLogMeta, StoreErrorCause> {
    let txn = database.begin_read()?;
    let marks = txn.open_table(MARKS)?;
    let purged: Option<LogId> = mark(&marks, "purged", LOG_ID)?;
    let entries = txn.open_table(ENTRIES)?;
    let last = match entries.last()? {
        Some((index, bytes)) => {
            let entry: StoredEntry = envelope::open(ENTRY, bytes.value())?;
            Some(LogId::new_term_index(entry.term, index.value()))
        }
        None => purged,
    };
    let first = match entries.first()? {
        Some((index, _)) => index.value(),
        None => last.map_or(0, |last| last.index + 1),
    };
    let (vote, committed) = (mark(&marks, "vote", VOTE)?, mark(&marks, "committed", LOG_ID)?);
    Ok(RaftLogMeta { disk, vote, committed, purged, first, last })
}

impl RaftLogOp<'_> {
    fn encode(self, out: &mut Vec<u8>) {
        match self {
            RaftLogOp::Append(entries) => {
                for entry in entries {
                    let stored =
                        StoredEntryRef { term: entry.log_id.leader_id.term, payload: &entry.payload };
                    put_change(
                        out,
                        RaftLogOpKind::Entry,
                        entry.log_id.index,
                        &envelope::seal(ENTRY, &stored),
                    );
                }
            }
            RaftLogOp::TruncateFrom(first) => put_change(out, RaftLogOpKind::TruncateFrom, first, &[]),
            RaftLogOp::Purge(upto) => {
                put_change(out, RaftLogOpKind::Purge, upto.index, &envelope::seal(LOG_ID, &upto))
            }
            RaftLogOp::Vote(vote) => put_change(out, RaftLogOpKind::Vote, 0, &envelope::seal(VOTE, &vote)),
            RaftLogOp::Committed(Some(upto)) => {
                put_change(out, RaftLogOpKind::Committed, upto.index, &envelope::seal(LOG_ID, &upto));
            }
            RaftLogOp::Committed(None) => put_change(out, RaftLogOpKind::Committed, 0, &[]),
        }
    }
}

/// The kind of a change in the journal, stored as the first byte of the change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
enum RaftLogOpKind {
    Entry = 1,
    TruncateFrom,
    Purge,
    Vote,
    Committed,
}

impl RaftLogOpKind {
    fn of(byte: u8) -> Option<Self> {
        [Self::Entry, Self::TruncateFrom, Self::Purge, Self::Vote, Self::Committed]
            .into_iter()
            .find(|what| *what as u8 == byte)
    }
}

fn put_change(out: &mut Vec<u8>, what: RaftLogOpKind, index: u64, bytes: &[u8]) {
    out.push(what as u8);
    out.extend_from_slice(&index.to_le_bytes());
    out.extend_from_slice(&u32::try_from(bytes.len()).expect("an entry has a bound far below").to_le_bytes());
    out.extend_from_slice(bytes);
}

/// Removes and returns the first change in `changes`. Returns `None` if that change is incomplete or of an unknown
/// kind.
fn take_change<'a>(changes: &mut &'a [u8]) -> Option<(RaftLogOpKind, u64, &'a [u8])> {
    let (head, rest) = changes.split_at_checked(CHANGE_HEAD)?;
    let index = u64::from_le_bytes(*head[1..].first_chunk()?);
    let len = u32::from_le_bytes(*head[9..].first_chunk()?);
    let (bytes, rest) = rest.split_at_checked(usize::try_from(len).ok()?)?;
    *changes = rest;
    Some((RaftLogOpKind::of(head[0])?, index, bytes))
}

/// Checkpoints the write-ahead journal: applies `changes` to the tables and stores the next round number, in one
/// transaction. Recovery replays only journal records with the stored round number, so it skips these changes.
fn store(database: &Database, mut changes: &[u8], round: u64) -> Result<(), StoreErrorCause> {
    let txn = begin_write(database)?;
    {
        let mut entries = txn.open_table(ENTRIES)?;
        let mut marks = txn.open_table(MARKS)?;
        while !changes.is_empty() {
            let Some((what, index, bytes)) = take_change(&mut changes) else {
                return Err(StoreErrorCause::Damaged("the journal beside it holds an invalid change".into()));
            };
            match what {
                RaftLogOpKind::Entry => drop(entries.insert(index, bytes)?),
                RaftLogOpKind::TruncateFrom => entries.retain_in(index.., |_, _| false)?,
                RaftLogOpKind::Purge => {
                    entries.retain_in(..=index, |_, _| false)?;
                    marks.insert("purged", bytes)?;
                }
                RaftLogOpKind::Vote => drop(marks.insert("vote", bytes)?),
                RaftLogOpKind::Committed if bytes.is_empty() => drop(marks.remove("committed")?),
                RaftLogOpKind::Committed => drop(marks.insert("committed", bytes)?),
            }
        }
        marks.insert(ROUND, &round.to_le_bytes()[..])?;
    }
    Ok(txn.commit()?)
}

fn read(database: &Database, range: Range<u64>, bytes_max: usize) -> Result<Vec<LogEntry>, StoreErrorCause> {
    let txn = database.begin_read()?;
    let table = txn.open_table(ENTRIES)?;
    let (mut found, mut bytes, mut next) = (Vec::new(), 0, range.start);
    for row in table.range(range.clone())? {
        let (index, stored) = row?;
        let index = index.value();
        if index != next {
            break;
        }
        bytes += stored.value().len();
        if bytes > bytes_max && !found.is_empty() {
            return Ok(found);
        }
        let StoredEntry { term, payload } = envelope::open(ENTRY, stored.value())?;
        found.push(LogEntry { log_id: LogId::new_term_index(term, index), payload });
        next += 1;
    }
    if next < range.end {
        return Err(StoreErrorCause::Damaged(format!("entry {next} of the metadata log is missing")));
    }
    Ok(found)
}

/// Estimates the bytes that an entry takes in memory and on the wire.
pub(super) fn weight(entry: &LogEntry) -> usize {
    const FRAME: usize = 32;
    FRAME
        + match &entry.payload {
            EntryPayload::Blank => 0,
            EntryPayload::Normal(payload) => Payload::bytes(payload),
            EntryPayload::Membership(membership) => 64 * (1 + membership.nodes().count()),
        }
}
