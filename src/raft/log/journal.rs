//! The journal: a small write-ahead file for the Raft log's database. Each batch of changes becomes one record in the
//! journal. Writes to the journal are synchronous, so a record is durable when its write returns.
//!
//! This module is part of the Raft driver, and runs on the log's thread.
//!
//! The file is reused in numbered *rounds*, each of which fills the file from its start. When the file is full, one
//! transaction applies the round's changes to the database. That transaction also stores the number of the next round,
//! so its commit ends the old round. Opening the journal returns the changes of the current round.
//!
//! Records use the framing of [`highwater_store::record`]. The `owner` field holds the disk id, which identifies the
//! node's data directory. The body holds the changes.
//!
//! Recovery stops at the first unreadable record, and assumes that a power failure tore the record. But records are
//! numbered, and each record is durable before the next is written. So if a higher-numbered record follows, the
//! unreadable record was once complete and has been damaged since. Opening the journal then fails.
//!
//! That check cannot detect damage to the last record. A second file, the *mark file*, therefore stores how far the
//! journal is known to be durable. Its layout is `[magic u32][crc u32][disk u128][round u64][number u64]`, where
//! `number` is the next record's sequence number. The mark file is updated after each record. Unlike the journal, the
//! mark file is not flushed, so the update costs almost nothing. After a power failure, the mark may be a few seconds
//! old and cover fewer records.

use std::io;

use redb::StorageBackend;

use super::super::types::DiskId;
use highwater_store::direct::{AlignedBuffer, BLOCK};
use highwater_store::error::StoreErrorCause;
use highwater_store::folder::Backend;
use highwater_store::record::RecordFraming;

type JournalFraming = RecordFraming<16, 4>;
type MarkFraming = RecordFraming<16, 0>;
const HEAD: usize = JournalFraming::HEAD;
const MARK_BYTES: usize = MarkFraming::HEAD;

pub(super) struct RaftJournal {
    file: Backend,
    mark: Backend,
    len: usize,
    disk: DiskId,
    round: u64,
    /// The next record's sequence number. It restarts at 0 whenever the file is reused from its beginning.
    number: u64,
    /// Offset of the next record in the file.
    at: usize,
    record: AlignedBuffer,
    /// The encoded changes since the last checkpoint into the Raft log's database. A batch that is still being built is
    /// at the end.
    changes: Vec<u8>,
    /// Length of the prefix of `changes` that is already written to the journal, in bytes.
    recorded: usize,
}

fn records_of(disk: DiskId) -> JournalFraming {
    RecordFraming { magic: *b"HWRJ", owner: disk.0.to_le_bytes() }
}

fn mark_of(disk: DiskId) -> MarkFraming {
    RecordFraming { magic: *b"HWRM", owner: disk.0.to_le_bytes() }
}

/// Reads the journal's last known durable position from the file `mark`. Returns `None` if that file holds no valid
/// position.
///
/// The position is `(round, record count)`. A new round begins each time the journal file is reused.
fn read_mark(mark: &Backend, disk: DiskId) -> io::Result<Option<(u64, u64)>> {
    let mut bytes = [0; MARK_BYTES];
    if mark.len()? < MARK_BYTES as u64 {
        return Ok(None);
    }
    mark.read(0, &mut bytes)?;
    Ok(mark_of(disk).read(&bytes, 0).map(|mark| (mark.round, mark.number)))
}

/// Sizes a new journal file to `bytes`, and writes all of it once. This makes later flushes cheaper, because the file
/// system has already allocated the blocks.
pub(super) fn make(file: &impl StorageBackend, bytes: u64) -> io::Result<()> {
    if file.len()? != bytes {
        file.set_len(bytes)?;
    }
    let len = usize::try_from(bytes).map_err(io::Error::other)?;
    file.write(0, AlignedBuffer::new(len).first(len))?;
    file.sync_data()
}

impl RaftJournal {
    /// Opens the journal and recovers the changes that are not in the database yet. [`Self::changes`] then returns
    /// them.
    ///
    /// The file is reused in numbered rounds, and `round` is the current one. Records left from earlier rounds are
    /// ignored.
    pub fn open(file: Backend, mark: Backend, disk: DiskId, round: u64) -> Result<Self, StoreErrorCause> {
        let io = |error| StoreErrorCause::Redb(redb::Error::Io(error));
        let len = usize::try_from(file.len().map_err(io)?).unwrap_or(0) / BLOCK * BLOCK;
        if len == 0 {
            return Err(StoreErrorCause::Damaged("the journal beside it is missing".into()));
        }
        let mut bytes = vec![0; len];
        file.read(0, &mut bytes).map_err(io)?;
        let (mut at, mut number, mut changes) = (0, 0, Vec::new());
        while let Some(record) = records_of(disk).read(&bytes, at)
            && (record.round, record.number) == (round, number)
        {
            changes.extend_from_slice(record.body);
            at += JournalFraming::taken(record.body.len());
            number += 1;
        }
        let behind = records_of(disk).scan(&bytes, at);
        let mut later = behind.filter(|record| (record.round, record.number) > (round, number));
        if let Some(later) = later.next() {
            return Err(StoreErrorCause::Damaged(format!(
                "record {number} of round {round} of the journal beside it is unreadable, and record {} of round {} was \
                 written after it",
                later.number, later.round
            )));
        }
        if read_mark(&mark, disk).map_err(io)?.is_some_and(|durable| durable > (round, number)) {
            return Err(StoreErrorCause::Damaged(format!(
                "record {number} of round {round} of the journal beside it is unreadable, and was durable"
            )));
        }
        let recorded = changes.len();
        Ok(Self {
            file,
            mark,
            len,
            disk,
            round,
            number,
            at,
            record: AlignedBuffer::new(len),
            changes,
            recorded,
        })
    }

    pub fn round(&self) -> u64 {
        self.round
    }

    /// Returns the encoded changes that are not in the Raft log's database yet, oldest first. The newest changes may
    /// not be durable yet.
    pub fn changes(&self) -> &[u8] {
        &self.changes
    }

    /// Starts a batch of Raft log changes, and returns the buffer to append them to. If the previous batch was never
    /// written, for example after an I/O error, its leftover bytes are dropped.
    pub fn begin(&mut self) -> &mut Vec<u8> {
        self.changes.truncate(self.recorded);
        &mut self.changes
    }

    /// Whether the pending changes fit into the rest of the file.
    pub fn has_room(&self) -> bool {
        JournalFraming::taken(self.changes.len() - self.recorded) <= self.len - self.at
    }

    /// Makes the pending changes durable. After an error they may or may not be durable. The caller can safely retry
    /// the whole batch.
    pub fn write(&mut self) -> io::Result<()> {
        let changes = &self.changes[self.recorded..];
        let len = JournalFraming::taken(changes.len());
        let record = self.record.first(len);
        let (covered, rest) = record.split_at_mut(HEAD + changes.len());
        covered[HEAD..].copy_from_slice(changes);
        rest.fill(0);
        records_of(self.disk).seal(covered, self.round, self.number);
        self.file.write(self.at as u64, record)?;
        self.file.sync_data()?;
        self.recorded = self.changes.len();
        self.at += len;
        self.number += 1;
        self.put_mark();
        Ok(())
    }

    /// Saves the journal's durable position in a separate file. Recovery uses this position to distinguish a damaged
    /// last record from a torn write.
    fn put_mark(&self) {
        let mut bytes = [0; MARK_BYTES];
        mark_of(self.disk).seal(&mut bytes, self.round, self.number);
        // If this fails, damage of the last record is later taken
        // for a power failure. Nothing else depends on the mark.
        let _ = self.mark.write(0, &bytes);
    }

    /// Restarts the journal at the beginning of its file. All journaled changes must already be in the database.
    pub fn begin_round(&mut self) {
        self.round += 1;
        (self.number, self.at, self.recorded) = (0, 0, 0);
        self.changes.clear();
        self.put_mark();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_store::crash_disk::CrashDisk;

    const DISK: DiskId = DiskId(7);
    const BLOCKS: usize = 8;

    fn new() -> CrashDisk {
        let file = CrashDisk::holding(vec![0xee; BLOCKS * BLOCK]);
        make(&file, (BLOCKS * BLOCK) as u64).unwrap();
        file
    }

    fn open(file: &CrashDisk, round: u64) -> Result<RaftJournal, String> {
        // A power failure may lose the mark, so this opens the journal without it.
        open_with(file, &CrashDisk::default(), round)
    }

    fn open_with(file: &CrashDisk, mark: &CrashDisk, round: u64) -> Result<RaftJournal, String> {
        let backend = |disk: &CrashDisk| Backend::new(disk.clone());
        RaftJournal::open(backend(file), backend(mark), DISK, round).map_err(|failure| format!("{failure:?}"))
    }

    fn append(journal: &mut RaftJournal, changes: &[u8]) {
        journal.begin().extend_from_slice(changes);
        assert!(journal.has_room());
        journal.write().unwrap();
    }

    fn changes(file: &CrashDisk, round: u64) -> Vec<u8> {
        open(file, round).unwrap().changes().to_vec()
    }

    #[test]
    fn records_of_the_round_that_the_database_waits_for_are_given_back() {
        let file = new();
        let mut journal = open(&file, 0).unwrap();
        for some in [&b"one"[..], &[2; 5000], b"three"] {
            append(&mut journal, some);
        }
        let all = [&b"one"[..], &[2; 5000], b"three"].concat();
        assert_eq!(journal.changes(), all);
        assert_eq!(changes(&file, 0), all);
        assert_eq!(changes(&file, 1), b"", "the database has them");
        journal.begin_round();
        assert_eq!(journal.round(), 1);
        append(&mut journal, b"next");
        assert_eq!(changes(&file, 1), b"next");
        let mut again = open(&file, 1).unwrap();
        append(&mut again, b" one");
        assert_eq!(changes(&file, 1), b"next one");
    }

    #[test]
    fn a_record_has_room_or_is_not_begun() {
        let mut journal = open(&new(), 0).unwrap();
        let has_room = |journal: &mut RaftJournal, len: usize| {
            journal.begin().extend(std::iter::repeat_n(1, len));
            journal.has_room()
        };
        assert!(has_room(&mut journal, BLOCKS * BLOCK - HEAD));
        assert!(!has_room(&mut journal, BLOCKS * BLOCK - HEAD + 1));
        append(&mut journal, &[1; BLOCK]);
        assert!(has_room(&mut journal, (BLOCKS - 2) * BLOCK - HEAD));
        assert!(!has_room(&mut journal, (BLOCKS - 2) * BLOCK - HEAD + 1));
    }

    #[test]
    fn a_record_that_is_cut_off_or_altered_anywhere_is_none_and_ends_the_round() {
        let file = new();
        let mut journal = open(&file, 0).unwrap();
        append(&mut journal, b"whole");
        append(&mut journal, &[9; 600]);
        let bytes = file.bytes();
        for at in (BLOCK..BLOCK + HEAD + 600).filter(|at| *at % 7 == 0 || *at < BLOCK + HEAD) {
            let mut altered = bytes.clone();
            altered[at] ^= 0x10;
            assert_eq!(changes(&CrashDisk::holding(altered), 0), b"whole", "{at}");
            let mut cut = bytes.clone();
            cut[at..2 * BLOCK].fill(0);
            assert_eq!(changes(&CrashDisk::holding(cut), 0), b"whole", "{at}");
        }
    }

    #[test]
    fn damage_before_another_record_is_refused() {
        let file = new();
        let mut journal = open(&file, 0).unwrap();
        for some in [b"one", b"two", b"sea"] {
            append(&mut journal, some);
        }
        for at in [3, 20, HEAD, BLOCK, BLOCK + HEAD + 2] {
            let mut bytes = file.bytes();
            bytes[at] ^= 1;
            let refused = open(&CrashDisk::holding(bytes), 0).err().expect("refused");
            assert!(refused.contains("was written after it"), "{at}: {refused}");
        }
        let missing = open(&CrashDisk::default(), 0).err().expect("refused");
        assert!(missing.contains("missing"), "{missing}");
    }

    #[test]
    fn the_journal_of_another_log_says_nothing() {
        let file = new();
        append(&mut open(&file, 0).unwrap(), b"of the disk before");
        let mark = Backend::new(CrashDisk::default());
        let other = RaftJournal::open(Backend::new(file), mark, DiskId(8), 0).map_err(|_| "refused").unwrap();
        assert_eq!(other.changes(), b"");
    }

    #[test]
    fn a_last_record_that_was_durable_and_a_round_that_the_database_lost_are_refused() {
        let (file, mark) = (new(), CrashDisk::default());
        let mut journal = open_with(&file, &mark, 0).unwrap();
        append(&mut journal, b"first");
        let older = CrashDisk::holding(mark.bytes());
        append(&mut journal, b"last");
        let mut bytes = file.bytes();
        bytes[BLOCK + HEAD] ^= 1;
        let damaged = CrashDisk::holding(bytes);
        let refused = open_with(&damaged, &mark, 0).err().expect("refused");
        assert!(refused.contains("record 1 of round 0") && refused.contains("was durable"), "{refused}");
        assert_eq!(
            open_with(&damaged, &older, 0).unwrap().changes(),
            b"first",
            "the power may have cut it off"
        );
        journal.begin_round();
        let refused = open_with(&file, &mark, 0).err().expect("refused");
        assert!(refused.contains("was durable"), "{refused}");
        append(&mut journal, b"of the next round");
        assert!(open(&file, 0).is_err(), "the database has lost a round");
        assert_eq!(changes(&file, 1), b"of the next round");
    }
}
