//! Adds a small write-ahead file to a database file, so that a flush is one sequential append and one fsync.
//!
//! This code runs on the database's thread. Changed pages go to the database file without an fsync. A flush appends
//! the same changes to the write-ahead file as one record, and fsyncs only that file.
//!
//! When the write-ahead file is full, the database file is fsynced and the write-ahead file wraps around. Each pass
//! over the write-ahead file is called a round. Opening the database replays the last round, so the two files must be
//! kept together. Unflushed writes may or may not survive a crash.
//!
//! Every fsynced record gets a successor at once: an empty placeholder, which is not fsynced. The next flush
//! overwrites the placeholder. Recovery can thus classify an unreadable record:
//!
//! - With a successor in the same round, the record was damaged after its fsync. Opening fails.
//! - Without a successor, the record is a write that was torn by a power failure.
//!
//! Records use the framing of [`super::record`]. A record's body is a sequence of two kinds of entries:
//!
//! - A write is `[offset u64][length u64]` followed by `length` bytes.
//! - A resize is the new file length followed by [`SET_LEN`].

#![expect(clippy::disallowed_types, reason = "driver: the log thread writes while the control core reads")]

use std::io;
use std::ops::Bound;
use std::sync::{Mutex, MutexGuard, PoisonError};

use redb::{BackendError, Database, DatabaseError, StorageBackend};

use super::direct::BLOCK;
use super::folder::Folder;
use super::record::{FramedRecord, RecordFraming};

type WriteAheadFraming = RecordFraming<0, 8>;
const RECORDS: WriteAheadFraming = RecordFraming { magic: *b"1AWH", owner: [] };
const HEAD: usize = WriteAheadFraming::HEAD;
/// A write-ahead entry with this value in its length field resizes the database file instead of writing to it.
const SET_LEN: u64 = u64::MAX;

/// Returns the name of the write-ahead file for the database file `name`.
fn write_ahead_name(name: &str) -> String {
    format!("{name}-ahead")
}

/// Returns the temporary name of the database file `name` during its creation.
fn temporary_name(name: &str) -> String {
    format!("{name}.new")
}

/// Opens the database `name` in the folder, or creates it. No other process may have it open.
///
/// Creation is atomic: a new database is built under a temporary name and then renamed. Leftovers of an interrupted
/// creation are removed.
///
/// The folder is synced before the first write-ahead record is written. Without that sync, a crash could lose the
/// write-ahead file and leave the database file inconsistent.
///
/// # Errors
/// When a file cannot be read or written, or the database is damaged.
pub fn create(builder: &redb::Builder, folder: &dyn Folder, name: &str) -> Result<Database, DatabaseError> {
    let records = write_ahead_name(name);
    if !folder.exists(name)? {
        let new = temporary_name(name);
        folder.remove(&new)?;
        folder.remove(&records)?;
        drop(builder.create_with_backend(folder.backend(&new)?)?);
        folder.rename(&new, name)?;
    }
    let (main, records) = (folder.backend(name)?, folder.backend(&records)?);
    folder.sync()?;
    builder.create_with_backend(WriteAheadBackend::open(main, records, folder.round_bytes())?)
}

/// A database's file together with its write-ahead file.
#[derive(Debug)]
pub struct WriteAheadBackend<B> {
    main: B,
    records: B,
    round_bytes: u64,
    state: Mutex<WriteAheadState>,
}

#[derive(Debug)]
struct WriteAheadState {
    /// The record being built. It begins with room for the header.
    record: Vec<u8>,
    round: u64,
    /// The next record's sequence number. Resets to 0 when the write-ahead file wraps around.
    number: u64,
    /// Offset of the next record in the write-ahead file.
    at: u64,
    /// Whether a flush failed. The content of the files is then unknown until they are opened again.
    failed: bool,
}

impl WriteAheadState {
    /// Pads the current record to whole blocks and fills in its header.
    fn seal(&mut self) {
        RECORDS.seal(&mut self.record, self.round, self.number);
        self.record.resize(self.record.len().next_multiple_of(BLOCK), 0);
    }

    fn put(&mut self, first: u64, second: u64, bytes: &[u8]) {
        self.record.extend_from_slice(&first.to_le_bytes());
        self.record.extend_from_slice(&second.to_le_bytes());
        self.record.extend_from_slice(bytes);
    }

    fn clear(&mut self) {
        self.record.clear();
        self.record.resize(HEAD, 0);
    }
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

impl<B: StorageBackend> WriteAheadBackend<B> {
    /// Opens the database file `main` with its write-ahead file `records`. Replays the write-ahead records into the
    /// database file.
    fn open(main: B, records: B, round_bytes: u64) -> io::Result<Self> {
        let round_bytes = round_bytes.next_multiple_of(BLOCK as u64);
        let mut bytes = vec![0; usize::try_from(records.len()?.min(round_bytes)).expect("a round fits")];
        records.read(0, &mut bytes)?;
        // If the database's file was never flushed, it may have
        // lost even its length. The records contain all of it then.
        replay(&bytes, &main)?;
        main.sync_data()?;
        // The records of earlier rounds in the file must not look like those of the next round.
        let last = bytes.chunks(BLOCK).filter_map(|block| RECORDS.claimed_round(block)).max().unwrap_or(0);
        if records.len()? < round_bytes {
            // The blocks are written now, because the first flush of a block costs more: the file system has
            // to allocate it.
            records.set_len(round_bytes)?;
            let zeros = vec![0; 1024 * 1024];
            for at in (0..round_bytes).step_by(zeros.len()) {
                let len = zeros.len().min(usize::try_from(round_bytes - at).expect("a round fits"));
                records.write(at, &zeros[..len])?;
            }
        }
        let state = WriteAheadState { record: vec![0; HEAD], round: last, number: 0, at: 0, failed: false };
        let ahead = Self { main, records, round_bytes, state: Mutex::new(state) };
        ahead.begin_round(&mut ahead.lock())?;
        Ok(ahead)
    }

    fn lock(&self) -> MutexGuard<'_, WriteAheadState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a new round, that is, a new pass over the write-ahead file from offset 0. All earlier changes must
    /// already be durable in the database file.
    fn begin_round(&self, state: &mut WriteAheadState) -> io::Result<()> {
        // The new number is higher than that of every round in the file, even of rounds that were cut off.
        state.round = state.round.wrapping_add(1);
        (state.number, state.at) = (0, 0);
        state.clear();
        self.append(state)
    }

    fn append(&self, state: &mut WriteAheadState) -> io::Result<()> {
        state.seal();
        self.records.write(state.at, &state.record)?;
        self.records.sync_data()?;
        state.at += state.record.len() as u64;
        state.number += 1;
        state.clear();
        state.seal();
        self.records.write(state.at, &state.record)?;
        state.clear();
        Ok(())
    }

    fn flush(&self, state: &mut WriteAheadState) -> io::Result<()> {
        if state.record.len() == HEAD {
            return Ok(());
        }
        // The empty record that follows this one needs room too.
        if state.at + (state.record.len().next_multiple_of(BLOCK) + BLOCK) as u64 > self.round_bytes {
            self.main.sync_data()?;
            return self.begin_round(state);
        }
        self.append(state)
    }
}

/// Replays the write-ahead file, given as `bytes`, into the database file. Only the records since the last wraparound
/// are replayed.
///
/// # Errors
/// Fails if the write-ahead file is damaged, not merely torn by a power failure. The signs of damage are:
///
/// - An unreadable record is followed by a newer record.
/// - The first record is unreadable, but another record is readable. The first record is only a header, which is too
///   small to tear.
fn replay(bytes: &[u8], main: &impl StorageBackend) -> io::Result<()> {
    let (mut at, mut next) = (0, None);
    while let Some(FramedRecord { round, number, body: mut parts }) = RECORDS.read(bytes, at) {
        if (round, number) != next.unwrap_or((round, 0)) {
            break;
        }
        at += WriteAheadFraming::taken(parts.len());
        next = Some((round, number + 1));
        while let (Some(first), Some(second)) = (u64_at(parts, 0), u64_at(parts, 8)) {
            parts = &parts[16..];
            if second == SET_LEN {
                main.set_len(first)?;
                continue;
            }
            let cut = || {
                io::Error::new(io::ErrorKind::InvalidData, "a record in the write-ahead file is truncated")
            };
            let len = usize::try_from(second).map_err(|_| cut())?;
            let (data, rest) = parts.split_at_checked(len).ok_or_else(cut)?;
            main.write(first, data)?;
            parts = rest;
        }
    }
    let is_later = |(round, number)| next.is_none_or(|(last, next)| round == last && number > next);
    match RECORDS.scan(bytes, at).map(|record| (record.round, record.number)).find(|record| is_later(*record))
    {
        Some((_, later)) => {
            let number = next.map_or(0, |(_, number)| number);
            let why = format!(
                "flush {number} in the write-ahead file beside it is unreadable, and flush {later} was \
                 written after it"
            );
            Err(io::Error::new(io::ErrorKind::InvalidData, why))
        }
        None => Ok(()),
    }
}

impl<B: StorageBackend> StorageBackend for WriteAheadBackend<B> {
    fn len(&self) -> io::Result<u64> {
        self.main.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.main.read(offset, out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut state = self.lock();
        self.main.set_len(len)?;
        state.put(len, SET_LEN, &[]);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.lock();
        if state.failed {
            return Err(io::Error::other("an earlier flush failed: the database has to be opened again"));
        }
        let flushed = self.flush(&mut state);
        state.failed = flushed.is_err();
        flushed
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut state = self.lock();
        self.main.write(offset, data)?;
        state.put(offset, data.len() as u64, data);
        Ok(())
    }

    fn close(&self) -> io::Result<()> {
        self.main.close()?;
        self.records.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.main.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.main.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.main.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.main.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.main.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.main.query_lock_range(start, end)
    }
}

#[cfg(test)]
mod tests;
