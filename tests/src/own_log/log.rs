//! A program's log on a simulated disk: a file of checksummed changes, which is replayed up to the first torn one.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use highwater::raft::host::{File, Folder as _};
use highwater::replication::{Entry, Log};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::Counts;
use crate::rafts::disk::RaftSimDisk;
use crate::rng::Rng;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogHealth {
    Sound,
    Slow,
    Hangs,
    FailsReads,
    FailsWrites,
}

/// What all logs of one node share.
pub struct LogDrive {
    pub disk: RefCell<RaftSimDisk>,
    pub health: Cell<LogHealth>,
    /// How often the logs have vanished. Those that were open before fail from then on.
    pub losses: Cell<u32>,
    pub flushes: bool,
    pub rng: RefCell<Rng>,
    pub counts: Rc<RefCell<Counts>>,
}

#[derive(Serialize, Deserialize)]
enum LogChange {
    Append(Entry),
    Truncate(u64),
    StartAt(u64),
    DeleteBefore(u64),
}

#[derive(Default)]
pub struct LogContent {
    pub start: u64,
    entries: VecDeque<Entry>,
    /// The drive's losses when the log was opened.
    pub losses: u32,
    file_end: u64,
    /// Each checksum covers the one before it.
    checksum: u64,
}

impl LogContent {
    pub fn end(&self) -> u64 {
        self.start + self.entries.len() as u64
    }

    pub fn at(&self, offset: u64) -> Option<&Entry> {
        self.entries.get(offset.checked_sub(self.start)? as usize)
    }

    fn apply(&mut self, change: LogChange) {
        match change {
            LogChange::Append(entry) => self.entries.push_back(entry),
            LogChange::Truncate(end) => self.entries.truncate((end - self.start) as usize),
            LogChange::StartAt(offset) => {
                self.entries.clear();
                self.start = offset;
            }
            LogChange::DeleteBefore(offset) => {
                self.entries.drain(..(offset - self.start) as usize);
                self.start = offset;
            }
        }
    }

    /// Reads what `disk` has of a partition. Returns the old file's valid bytes too.
    pub fn recover(disk: &RaftSimDisk, partition: u64) -> io::Result<(Self, Vec<u8>)> {
        let mut content = Self::default();
        let Some(file) = disk.open(&partition.to_string())? else { return Ok((content, Vec::new())) };
        let mut bytes = vec![0; file.size()? as usize];
        file.read_at(&mut bytes, 0)?;
        let mut rest = &bytes[..];
        while let Ok(((checksum, body), after)) = postcard::take_from_bytes::<([u8; 8], &[u8])>(rest)
            && u64::from_le_bytes(checksum) == xxh3_64_with_seed(body, content.checksum)
        {
            content.apply(postcard::from_bytes(body).expect("its checksum matches"));
            content.checksum = u64::from_le_bytes(checksum);
            rest = after;
        }
        bytes.truncate(bytes.len() - rest.len());
        content.file_end = bytes.len() as u64;
        Ok((content, bytes))
    }
}

pub struct SimLog {
    drive: Rc<LogDrive>,
    file: Arc<dyn File>,
    pub content: Rc<RefCell<LogContent>>,
}

impl SimLog {
    pub fn open(drive: &Rc<LogDrive>, partition: u64) -> io::Result<Self> {
        let disk = drive.disk.borrow();
        let (content, valid) = LogContent::recover(&disk, partition)?;
        let file = disk.create(&partition.to_string())?;
        file.write_at(&valid, 0)?;
        file.sync()?;
        disk.sync()?;
        let content = Rc::new(RefCell::new(LogContent { losses: drive.losses.get(), ..content }));
        Ok(Self { drive: Rc::clone(drive), file, content })
    }

    /// Takes the drive's time, and then fails if the drive has the fault `failure`.
    async fn access(&self, failure: LogHealth) -> io::Result<()> {
        let drive = &self.drive;
        let millis_max = if drive.health.get() == LogHealth::Slow { 700 } else { 4 };
        let millis = drive.rng.borrow_mut().below(millis_max);
        if millis > 0 {
            sleep(Duration::from_millis(millis)).await;
        }
        drive.counts.borrow_mut().logs_hung += u64::from(drive.health.get() == LogHealth::Hangs);
        while drive.health.get() == LogHealth::Hangs {
            sleep(Duration::from_millis(100)).await;
        }
        if drive.health.get() == failure || drive.losses.get() != self.content.borrow().losses {
            drive.counts.borrow_mut().logs_failed += 1;
            return Err(io::Error::other("the drive has failed"));
        }
        Ok(())
    }

    fn write(&self, changes: impl IntoIterator<Item = LogChange>, flushes: bool) -> io::Result<()> {
        let mut content = self.content.borrow_mut();
        for change in changes {
            let body = postcard::to_stdvec(&change).expect("it has plain values");
            content.checksum = xxh3_64_with_seed(&body, content.checksum);
            let record =
                postcard::to_stdvec(&(content.checksum.to_le_bytes(), &body[..])).expect("it has bytes");
            self.file.write_at(&record, content.file_end)?;
            content.file_end += record.len() as u64;
            content.apply(change);
        }
        if flushes { self.file.sync() } else { Ok(()) }
    }
}

impl Log for SimLog {
    fn start(&self) -> u64 {
        self.content.borrow().start
    }

    fn end(&self) -> u64 {
        self.content.borrow().end()
    }

    async fn append(&mut self, entries: &[Entry]) -> io::Result<()> {
        let outcome = self.access(LogHealth::FailsWrites).await;
        // An append that fails may have stored some entries.
        let stored =
            if outcome.is_ok() { entries.len() } else { self.drive.rng.borrow_mut().index(entries.len()) };
        let flushes = self.drive.flushes || self.drive.rng.borrow_mut().chance(50);
        self.write(entries[..stored].iter().cloned().map(LogChange::Append), flushes).and(outcome)
    }

    async fn read(&mut self, from: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        assert!((self.start()..self.end()).contains(&from), "a read at {from} is outside the log");
        self.access(LogHealth::FailsReads).await?;
        let content = self.content.borrow();
        let entries = content.entries.range((from - content.start) as usize..);
        Ok(entries.take(bytes_max.clamp(1, 20)).cloned().collect())
    }

    async fn truncate(&mut self, end: u64) -> io::Result<()> {
        assert!((self.start()..=self.end()).contains(&end), "a truncation to {end} is outside the log");
        self.access(LogHealth::FailsWrites).await?;
        self.drive.counts.borrow_mut().truncations += 1;
        self.write([LogChange::Truncate(end)], true)
    }

    async fn start_at(&mut self, offset: u64) -> io::Result<()> {
        self.access(LogHealth::FailsWrites).await?;
        self.drive.counts.borrow_mut().new_starts += 1;
        self.write([LogChange::StartAt(offset)], true)
    }

    async fn delete_before(&mut self, offset: u64) -> io::Result<()> {
        assert!((self.start()..self.end()).contains(&offset), "a deletion before {offset} leaves no entry");
        self.access(LogHealth::FailsWrites).await?;
        self.drive.counts.borrow_mut().trims += 1;
        self.write([LogChange::DeleteBefore(offset)], true)
    }
}
