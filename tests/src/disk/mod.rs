//! A simulated disk of one shard, which tracks what is durable and what is not yet.
//!
//! It promises exactly what `highwater_shards::log::disk` documents and nothing more. On a power
//! loss each sector or page that was written and not synced is independently kept, lost or torn.
//! File lengths and names that are not synced may be lost too. After a failed sync the pages are
//! clean but not durable, as on Linux. The model follows TigerBeetle's simulated storage.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use highwater_shards::ids::PartitionId;
use highwater_shards::log::disk::{
    DiskError, DiskEvent, DiskOp, FileName, FileNo, OpNo, PUT_PARTS_MAX, SECTOR, SegmentName,
};

use crate::rng::Rng;
use crate::world::Counts;
use highwater_shards::log::precheck;
use highwater_shards::log::room::ByDisk;

mod aside;
mod caps;
mod crash_odds;
mod damage;
mod folders;
mod links;
mod pages;
mod sectors;
mod size;
#[cfg(test)]
mod tests;

pub use caps::{CapBuckets, DiskCaps};
use crash_odds::CrashOdds;
use folders::{Inode, SimFolders, partition_of};
use sectors::{SectorFile, SharedSectorFile, sector};
pub use size::{HiddenLimits, SegmentFile};

/// How long the disk's operations usually take in one run.
#[derive(Clone, Debug)]
pub struct DiskConfig {
    pub write: Range<Duration>,
    pub sync: Range<Duration>,
    pub read: Range<Duration>,
    pub prepare: Range<Duration>,
}

impl DiskConfig {
    /// Returns the longest time that a write followed by a sync takes on a disk slowed down by `factor`.
    pub fn flush_max(&self, factor: u32) -> Duration {
        (self.write.end + self.sync.end) * 10 * factor
    }
}

/// Faults that the disk injects from now on.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DiskFaults {
    /// Whether the disk is full. New journal files, writes to segments
    /// and indexes, and new checkpoints then fail for lack of space.
    pub full: bool,
    /// Whether overwriting a journal file also fails while the disk is full, as on a copy-on-write file system.
    pub copies_on_write: bool,
    /// Whether the next write, truncation or sync fails, whichever comes first.
    pub fail_next_write: bool,
    /// Whether the next sync of a file or folder fails.
    /// A synchronous write and a checkpoint replacement also count as syncs.
    pub fail_next_sync: bool,
    /// Whether the next read, load or folder listing fails, whichever comes first.
    pub fail_next_read: bool,
    /// Whether that read fails for lack of memory, which says nothing about the bytes.
    pub spares_bytes: bool,
    /// Like `spares_bytes`, but only for the checkpoint and the journal.
    pub spares_state: bool,
    /// Factor by which every operation takes longer; 0 and 1 mean the usual time.
    pub slow: u32,
}

/// How a process ended, which decides what its disk keeps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CrashKind {
    /// The process died: writes that the kernel accepted stay visible, though not durable.
    Kill,
    /// The power was lost: data that was not synced is kept, lost or torn.
    Power,
}

#[derive(Debug)]
enum SimDiskOp {
    List,
    Prepare {
        file: FileNo,
        size: u64,
        asked: u64,
    },
    Recycle {
        from: FileNo,
        to: FileNo,
        asked: u64,
    },
    Link {
        file: FileNo,
        segment: SegmentName,
    },
    Return {
        segment: SegmentName,
        to: FileNo,
        size: u64,
    },
    Write {
        file: FileNo,
        first: usize,
        data: Bytes,
        parts: Vec<Bytes>,
        sync: bool,
    },
    SyncJournal {
        file: FileNo,
        asked: u64,
    },
    ReadJournal {
        file: FileNo,
        position: u64,
        len: u32,
    },
    Put {
        inode: Inode,
        position: usize,
        parts: Vec<Bytes>,
        len: usize,
    },
    Sync {
        inode: Inode,
        asked: u64,
    },
    Read {
        inode: Inode,
        position: u64,
        len: u32,
        /// The segment whose batches the driver checks.
        checks: Option<SegmentName>,
    },
    CountLinks(SegmentName),
    /// A sync or read whose target file does not exist. The target is a segment or an index.
    Missing {
        is_sync: bool,
    },
    Cut {
        inode: Option<Inode>,
        len: usize,
    },
    SyncFolder {
        partition: PartitionId,
        asked: u64,
    },
    Replace {
        content: Bytes,
        asked: u64,
    },
    Load,
    Remove {
        file: FileName,
    },
    RemoveFolder {
        partition: PartitionId,
    },
    ListFolder {
        partition: PartitionId,
    },
    ListFolders,
    MeasureSpace(ByDisk<Option<u64>>),
    /// A put whose file could not be created.
    RefusedPut,
}

#[derive(Debug)]
pub struct SimDisk {
    config: DiskConfig,
    pub faults: DiskFaults,
    /// What the faults and the size of the journal's files have done to operations.
    pub counts: Counts,
    /// What operations may still allocate; `None` if the disk has no size.
    free_bytes: Option<u64>,
    /// Whether a segment, an index or a checkpoint has ever exceeded `free_bytes`.
    pub has_run_out: bool,
    pub hidden: HiddenLimits,
    /// The file and the position of the last write to the journal in this incarnation.
    last_write: Option<(FileNo, u64)>,
    journals: BTreeMap<FileNo, SharedSectorFile>,
    /// Journal files that are read-only because the running process has hard-linked them as segments.
    /// A file leaves this set when its segment is removed and the journal reuses the file.
    adopted: BTreeSet<FileNo>,
    /// Whether a bit flip was injected into a journal file.
    ///
    /// After such damage, recovery may resume writing in the unused end of a file that is hard-linked as a segment.
    /// The disk therefore allows writes to files that were linked before the last restart.
    is_rotten: bool,
    /// Removed journal files, each with the number of the change that removed
    /// it. Until their folder is synced, a power loss may restore them.
    removed: BTreeMap<FileNo, (u64, SharedSectorFile)>,
    checkpoint: Option<Bytes>,
    folders: SimFolders,
    backup: damage::DiskBackup,
    /// Segments as they were before they were last cut or removed.
    truncated: damage::DiskBackup,
    in_flight: BTreeMap<OpNo, SimDiskOp>,
    /// The number of the last change to any file or folder. Changes are numbered in order.
    changes: u64,
    pub(crate) rng: Rng,
}

impl SimDisk {
    pub fn new(config: DiskConfig, rng: Rng) -> Self {
        Self {
            config,
            faults: DiskFaults::default(),
            counts: Counts::default(),
            free_bytes: None,
            has_run_out: false,
            hidden: HiddenLimits::default(),
            last_write: None,
            journals: BTreeMap::new(),
            adopted: BTreeSet::new(),
            is_rotten: false,
            removed: BTreeMap::new(),
            checkpoint: None,
            folders: SimFolders::default(),
            backup: BTreeMap::new(),
            truncated: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            changes: 0,
            rng,
        }
    }

    /// Takes the partitions' folders from another shard's disk. On a real node, all shards see the same ones.
    pub fn take_folders(&mut self, from: &mut Self) {
        std::mem::swap(&mut self.folders, &mut from.folders);
        std::mem::swap(&mut self.truncated, &mut from.truncated);
        self.changes = self.changes.max(from.changes);
    }

    /// Accepts an operation. Returns its number and the time after which [`SimDisk::complete`] is to be called.
    ///
    /// # Errors
    ///
    /// Describes how the caller broke the contract of `highwater_shards::log::disk`.
    pub fn submit(&mut self, op: DiskOp) -> Result<(OpNo, Duration), String> {
        let asked = self.changes;
        let (write, sync, read) = (&self.config.write, &self.config.sync, &self.config.read);
        let (no, usual) = match &op {
            DiskOp::Write { op, sync: false, .. } | DiskOp::Put { op, .. } => (*op, write.clone()),
            DiskOp::Write { op, .. }
            | DiskOp::Sync { op, .. }
            | DiskOp::SyncFolder { op, .. }
            | DiskOp::Recycle { op, .. }
            | DiskOp::Allocate { op, .. }
            | DiskOp::Link { op, .. }
            | DiskOp::Return { op, .. }
            | DiskOp::Replace { op, .. }
            | DiskOp::Cut { op, .. }
            | DiskOp::Remove { op, .. }
            | DiskOp::RemoveFolder { op, .. } => (*op, sync.clone()),
            DiskOp::List { op }
            | DiskOp::Read { op, .. }
            | DiskOp::Load { op, .. }
            | DiskOp::ListFolder { op, .. }
            | DiskOp::CountLinks { op, .. }
            | DiskOp::MeasureSpace { op, .. }
            | DiskOp::ListFolders { op } => (*op, read.clone()),
            DiskOp::Prepare { op, .. } => (*op, self.config.prepare.clone()),
        };
        if self.in_flight.contains_key(&no) {
            return Err(format!("{no:?} is given while an operation of that number is in flight"));
        }
        if let DiskOp::Write { file, position, .. } = op
            && let Some((last_file, last_position)) = self.last_write.replace((file, position))
        {
            self.counts.small_files_filled += u64::from(file > last_file && last_position < 256 * 1024);
        }
        let flying = match op {
            DiskOp::List { .. } => SimDiskOp::List,
            DiskOp::Link { file, segment, .. } => {
                self.check_link(file, segment)?;
                SimDiskOp::Link { file, segment }
            }
            DiskOp::Return { to, .. } if self.journals.contains_key(&to) => {
                return Err(format!("a file returns as {to}, which exists"));
            }
            DiskOp::Return { segment, to, size, .. } => SimDiskOp::Return { segment, to, size },
            DiskOp::Put { file: FileName::Segment(name), .. }
            | DiskOp::Cut { file: FileName::Segment(name), .. }
                if name.is_adopted() =>
            {
                return Err(format!("the adopted segment {name} is written"));
            }
            DiskOp::Prepare { file, size, .. } | DiskOp::Allocate { file, size, .. } => {
                if size == 0 || !size.is_multiple_of(SECTOR as u64) {
                    return Err(format!("{file} is prepared with {size} bytes, no whole sectors"));
                }
                SimDiskOp::Prepare { file, size, asked }
            }
            DiskOp::Recycle { from, to, .. } => {
                self.check_recycle(from, to)?;
                SimDiskOp::Recycle { from, to, asked }
            }
            DiskOp::Write { file, position, parts, sync, .. } => {
                self.check_not_adopted(file)?;
                let data = self.check_write(file, position, &parts)?;
                SimDiskOp::Write { file, first: sector(position), data, parts, sync }
            }
            DiskOp::Put { file, position, parts, .. } => self.put(file, position, parts)?,
            DiskOp::Sync { file: FileName::Journal(file), .. } => {
                self.journal(file)?;
                SimDiskOp::SyncJournal { file, asked }
            }
            DiskOp::Sync { file, .. } => {
                in_folder(file)?;
                match self.folders.find(file) {
                    Some(inode) => {
                        inode.borrow_mut().ask_sync(asked);
                        SimDiskOp::Sync { inode: Rc::clone(inode), asked }
                    }
                    None => SimDiskOp::Missing { is_sync: true },
                }
            }
            DiskOp::SyncFolder { partition, .. } => SimDiskOp::SyncFolder { partition, asked },
            DiskOp::Read { file: FileName::Journal(file), position, len, .. } => {
                self.journal(file)?;
                SimDiskOp::ReadJournal { file, position, len }
            }
            DiskOp::Read { file, position, len, .. } => {
                in_folder(file)?;
                match self.folders.find(file) {
                    Some(inode) => {
                        // A real driver leaves small reads to the shard.
                        let checks = precheck::segment_to_check(no, file).filter(|_| no.0 % 3 > 0);
                        SimDiskOp::Read { inode: Rc::clone(inode), position, len, checks }
                    }
                    None => SimDiskOp::Missing { is_sync: false },
                }
            }
            DiskOp::Replace { file, parts, .. } => {
                is_checkpoint(file)?;
                if self.in_flight.values().any(|f| matches!(f, SimDiskOp::Replace { .. })) {
                    return Err("the checkpoint is replaced while it is being replaced".into());
                }
                SimDiskOp::Replace { content: parts.concat().into(), asked }
            }
            DiskOp::Load { file, .. } => {
                is_checkpoint(file)?;
                SimDiskOp::Load
            }
            DiskOp::Cut { file, len, .. } => self.cut(file, len)?,
            DiskOp::Remove { file, .. } => {
                if file == FileName::Checkpoint {
                    return Err("the checkpoint is replaced, never removed".into());
                }
                self.copy_before_truncation(file);
                SimDiskOp::Remove { file }
            }
            DiskOp::RemoveFolder { partition, .. } => SimDiskOp::RemoveFolder { partition },
            DiskOp::ListFolder { partition, .. } => SimDiskOp::ListFolder { partition },
            DiskOp::ListFolders { .. } => SimDiskOp::ListFolders,
            DiskOp::CountLinks { segment, .. } => SimDiskOp::CountLinks(segment),
            DiskOp::MeasureSpace { trial_bytes, .. } => SimDiskOp::MeasureSpace(trial_bytes),
        };
        self.in_flight.insert(no, flying);
        let factor = self.faults.slow.max(1);
        self.counts.disk_ops_slowed += u64::from(factor > 1);
        Ok((no, self.rng.tailed(&usual) * factor))
    }

    fn journal(&self, file: FileNo) -> Result<&SharedSectorFile, String> {
        self.journals.get(&file).ok_or_else(|| format!("{file} does not exist"))
    }

    fn check_recycle(&self, from: FileNo, to: FileNo) -> Result<(), String> {
        self.journal(from)?;
        if self.adopted.contains(&from) {
            return Err(format!("{from} is recycled although it was adopted"));
        }
        let makes_to = |f: &SimDiskOp| match f {
            SimDiskOp::Prepare { file, .. } => *file == to,
            SimDiskOp::Recycle { to: other, .. } => *other == to,
            _ => false,
        };
        if self.journals.contains_key(&to) || self.in_flight.values().any(makes_to) {
            return Err(format!("{from} is to become {to}, which exists"));
        }
        let uses_from = |f: &SimDiskOp| match f {
            SimDiskOp::Write { file, .. }
            | SimDiskOp::SyncJournal { file, .. }
            | SimDiskOp::ReadJournal { file, .. }
            | SimDiskOp::Remove { file: FileName::Journal(file) }
            | SimDiskOp::Recycle { from: file, .. } => *file == from,
            _ => false,
        };
        if self.in_flight.values().any(uses_from) {
            return Err(format!("{from} is recycled while it is used"));
        }
        Ok(())
    }

    fn check_write(&self, file: FileNo, position: u64, parts: &[Bytes]) -> Result<Bytes, String> {
        let len: usize = parts.iter().map(Bytes::len).sum();
        if !position.is_multiple_of(SECTOR as u64) || !len.is_multiple_of(SECTOR) || len == 0 {
            return Err(format!("{file}: a write of {len} bytes at {position} is not in whole sectors"));
        }
        if sector(position) + len / SECTOR > self.journal(file)?.borrow().sectors() {
            return Err(format!("{file}: a write of {len} bytes at {position} passes the end of the file"));
        }
        let address = parts.iter().find(|p| !p.is_empty()).map_or(0, |p| p.as_ptr().addr());
        if !address.is_multiple_of(SECTOR) {
            return Err(format!(
                "{file}: a write at {position} from an address that is not a multiple of {SECTOR}"
            ));
        }
        let mut next = address;
        let mut data = BytesMut::with_capacity(len);
        for part in parts.iter().filter(|p| !p.is_empty()) {
            if part.as_ptr().addr() != next {
                return Err(format!("{file}: the parts of a write at {position} do not lie in one piece"));
            }
            next += part.len();
            data.extend_from_slice(part);
        }
        Ok(data.freeze())
    }

    /// Starts a [`DiskOp::Put`], and creates its file if it is missing, as the kernel does on open.
    fn put(&mut self, file: FileName, position: u64, parts: Vec<Bytes>) -> Result<SimDiskOp, String> {
        let partition = in_folder(file)?;
        if parts.len() > PUT_PARTS_MAX {
            return Err(format!("{file}: a put of {} parts", parts.len()));
        }
        self.check_not_removed(file, partition)?;
        let len = parts.iter().map(Bytes::len).sum();
        let position = usize::try_from(position).map_err(|_| format!("{file}: a put at {position}"))?;
        let end = position.checked_add(len).ok_or_else(|| format!("{file}: a put at {position}"))?;
        if self.folders.find(file).is_none() && self.hidden.take_inode().is_err() {
            return Ok(SimDiskOp::RefusedPut);
        }
        self.changes += 1;
        let inode = self.folders.make(file, partition, self.changes);
        for flying in self.in_flight.values() {
            match flying {
                SimDiskOp::Put { inode: other, position: p, len: l, .. }
                    if Rc::ptr_eq(other, &inode) && *p < end && position < p + l =>
                {
                    return Err(format!("{file}: a put at {position} lies over another one at {p}"));
                }
                SimDiskOp::Cut { inode: Some(other), len: l } if Rc::ptr_eq(other, &inode) && *l < end => {
                    return Err(format!("{file}: a put at {position} while it is cut to {l}"));
                }
                _ => {}
            }
        }
        Ok(SimDiskOp::Put { inode, position, parts, len })
    }

    fn cut(&mut self, file: FileName, len: u64) -> Result<SimDiskOp, String> {
        let partition = in_folder(file)?;
        self.check_not_removed(file, partition)?;
        self.copy_before_truncation(file);
        let len = usize::try_from(len).unwrap_or(usize::MAX);
        let inode = self.folders.find(file).map(Rc::clone);
        let put_behind = |f: &SimDiskOp| match (f, &inode) {
            (SimDiskOp::Put { inode: other, position, len: l, .. }, Some(inode)) => {
                Rc::ptr_eq(other, inode) && position + l > len
            }
            _ => false,
        };
        if self.in_flight.values().any(put_behind) {
            return Err(format!("{file}: it is cut to {len} while a put behind that is in flight"));
        }
        Ok(SimDiskOp::Cut { inode, len })
    }

    fn check_not_removed(&self, file: FileName, partition: PartitionId) -> Result<(), String> {
        let removes = |f: &SimDiskOp| match f {
            SimDiskOp::Remove { file: other } => *other == file,
            SimDiskOp::RemoveFolder { partition: other } => *other == partition,
            _ => false,
        };
        if self.in_flight.values().any(removes) {
            return Err(format!("{file} is written while it is being removed"));
        }
        Ok(())
    }

    /// Like [`Self::complete`]. For a read that the driver checks, it also returns the length that has passed.
    pub fn complete_and_check(&mut self, op: OpNo) -> (DiskEvent, Option<usize>) {
        let checks =
            if let Some(SimDiskOp::Read { checks, .. }) = self.in_flight.get(&op) { *checks } else { None };
        let event = self.complete(op);
        let DiskEvent::Read { result: Ok(bytes), .. } = &event else { return (event, None) };
        let checked_len = checks.map(|name| precheck::checked_len(name, bytes));
        (event, checked_len)
    }

    /// Completes a submitted operation and returns its result.
    ///
    /// Panics if `op` is not in flight. A crash cancels all operations in flight.
    pub fn complete(&mut self, op: OpNo) -> DiskEvent {
        let flying = self.in_flight.remove(&op).expect("the world completes each operation once");
        match flying {
            SimDiskOp::List => {
                let list = self.journals.iter().map(|(&no, f)| (no, f.borrow().len())).collect();
                DiskEvent::listed(
                    op,
                    list,
                    self.journals.keys().copied().filter(|&file| self.is_linked(file)).collect(),
                )
            }
            SimDiskOp::Prepare { file, size, asked } => {
                let result =
                    self.room().and_then(|()| self.allocate(size)).map(|()| self.create(file, size, asked));
                DiskEvent::Prepared { op, result }
            }
            SimDiskOp::Link { file, segment } => {
                DiskEvent::Done { op, result: self.write_works().and_then(|()| self.link(file, segment)) }
            }
            SimDiskOp::Return { segment, to, size } => {
                DiskEvent::Done { op, result: self.give_back(segment, to, size) }
            }
            SimDiskOp::Recycle { from, .. } if self.is_linked(from) => {
                DiskEvent::Prepared { op, result: Err(DiskError::NotReusable) }
            }
            SimDiskOp::Recycle { from, to, asked } => {
                self.rename(from, to, asked);
                DiskEvent::Prepared { op, result: Ok(()) }
            }
            SimDiskOp::Write { file, first, data, parts, .. }
                if self.faults.full && self.faults.copies_on_write =>
            {
                let odds = CrashOdds::draw(&mut self.rng);
                self.half_write(odds, file, first, &data);
                DiskEvent::Unwritten { op, parts }
            }
            SimDiskOp::Write { file, first, data, sync, .. } => {
                let result = if sync { self.sync_works() } else { self.write_works() };
                self.write(file, first, &data, sync && result.is_ok(), result.is_err());
                DiskEvent::Written { op, result }
            }
            SimDiskOp::SyncJournal { file, asked } => {
                let result = self.sync_works();
                if result.is_ok()
                    && let Some(f) = self.journals.get_mut(&file)
                {
                    f.borrow_mut().sync(asked);
                }
                DiskEvent::Synced { op, result }
            }
            SimDiskOp::ReadJournal { file, position, len } => {
                let result = self.state_read_works().and_then(|()| match self.journals.get(&file) {
                    Some(f) => Ok(f.borrow().read(position, len)),
                    None => Err(DiskError::Missing),
                });
                DiskEvent::Read { op, result }
            }
            SimDiskOp::Put { inode, position, parts, len } => {
                let mut result = self.room().and_then(|()| self.write_works());
                let wanted = if result.is_ok() { len } else { self.rng.index(len + 1) };
                let take = self.allocate_part(&inode, position, wanted);
                if take < wanted {
                    (result, self.has_run_out) = (Err(DiskError::NoSpace), true);
                }
                self.changes += 1;
                inode.borrow_mut().write(position, &parts, take, self.changes);
                DiskEvent::Written { op, result }
            }
            SimDiskOp::Sync { inode, asked } => {
                let result = self.sync_works();
                match result {
                    Ok(()) => inode.borrow_mut().sync(asked),
                    Err(_) => inode.borrow_mut().fail_sync(),
                }
                DiskEvent::Synced { op, result }
            }
            SimDiskOp::Read { inode, position, len, .. } => {
                let result = self.read_works().map(|()| inode.borrow().read(position, len));
                DiskEvent::Read { op, result }
            }
            SimDiskOp::Missing { is_sync: true } => DiskEvent::Synced { op, result: Err(DiskError::Missing) },
            SimDiskOp::Missing { is_sync: false } => DiskEvent::Read { op, result: Err(DiskError::Missing) },
            SimDiskOp::Cut { inode, len } => {
                let result = self.write_works();
                if let (Ok(()), Some(inode)) = (result, inode) {
                    self.changes += 1;
                    inode.borrow_mut().cut(len, self.changes);
                }
                DiskEvent::Done { op, result }
            }
            SimDiskOp::SyncFolder { partition, asked } => {
                let result = self.sync_works().map(|()| self.folders.sync(partition, asked));
                DiskEvent::Synced { op, result }
            }
            SimDiskOp::Replace { content, asked } => {
                let allocated = self.allocate(content.len() as u64);
                self.has_run_out |= allocated.is_err();
                let result = allocated.and_then(|()| self.room()).and_then(|()| self.sync_works());
                if result.is_ok() {
                    self.replace(content, asked);
                }
                DiskEvent::Done { op, result }
            }
            SimDiskOp::Load => {
                let result = self.state_read_works().map(|()| self.checkpoint.clone());
                DiskEvent::Loaded { op, result }
            }
            SimDiskOp::Remove { file } => {
                self.remove(file);
                DiskEvent::Done { op, result: Ok(()) }
            }
            SimDiskOp::RemoveFolder { partition } => {
                self.changes += 1;
                self.folders.remove_folder(partition, self.changes);
                DiskEvent::Done { op, result: Ok(()) }
            }
            SimDiskOp::ListFolder { partition } => {
                let result = self.read_works().map(|()| {
                    let files = self.folders.files_of(partition).into_iter();
                    let size = |file| self.folders.find(file).expect("listed").borrow().len() as u64;
                    files.map(|file| (file, size(file))).collect()
                });
                DiskEvent::FolderListed { op, result }
            }
            SimDiskOp::CountLinks(segment) => {
                DiskEvent::LinksCounted { op, result: self.count_links(segment) }
            }
            SimDiskOp::ListFolders => {
                let result = self.read_works().map(|()| self.folders.partitions());
                DiskEvent::FoldersListed { op, result }
            }
            SimDiskOp::RefusedPut => DiskEvent::Written { op, result: Err(DiskError::NoSpace) },
            SimDiskOp::MeasureSpace(trial_bytes) => {
                DiskEvent::SpaceMeasured { op, result: Ok(trial_bytes.map(|bytes| self.measure(bytes))) }
            }
        }
    }

    fn room(&mut self) -> Result<(), DiskError> {
        self.counts.disk_ops_without_space += u64::from(self.faults.full);
        if self.faults.full { Err(DiskError::NoSpace) } else { Ok(()) }
    }

    fn write_works(&mut self) -> Result<(), DiskError> {
        works(&mut self.faults.fail_next_write).inspect_err(|_| self.counts.disk_ops_failed += 1)
    }

    fn sync_works(&mut self) -> Result<(), DiskError> {
        works(&mut self.faults.fail_next_sync).and_then(|()| self.write_works())
    }

    fn read_works(&mut self) -> Result<(), DiskError> {
        let spares_bytes = self.faults.spares_bytes;
        works(&mut self.faults.fail_next_read)
            .inspect_err(|_| self.counts.disk_ops_failed += 1)
            .map_err(|error| if spares_bytes { DiskError::Io(12) } else { error })
    }

    fn state_read_works(&mut self) -> Result<(), DiskError> {
        let result = self.read_works();
        if self.faults.spares_state {
            return result.map_err(|_| DiskError::Io(12));
        }
        self.counts.state_reads_lost += u64::from(result.is_err() && !self.faults.spares_bytes);
        result
    }

    fn create(&mut self, file: FileNo, size: u64, asked: u64) {
        self.journals.insert(file, Rc::new(SectorFile::zeros(size).into()));
        self.sync_journals(file, asked);
    }

    fn rename(&mut self, from: FileNo, to: FileNo, asked: u64) {
        let f = self.journals.remove(&from).expect("checked when it was given");
        self.journals.insert(to, f);
        self.sync_journals(to, asked);
    }

    fn replace(&mut self, content: Bytes, asked: u64) {
        self.checkpoint = Some(content);
        self.removed.retain(|_, (number, _)| *number > asked);
    }

    /// Simulates the sync of the journal folder that follows the creation of `file`.
    /// The sync also makes earlier file removals durable. `asked` is the sequence number of the last change it covers.
    fn sync_journals(&mut self, file: FileNo, asked: u64) {
        self.removed.retain(|&no, (number, _)| *number > asked && no != file);
    }

    fn remove(&mut self, file: FileName) {
        self.changes += 1;
        if let FileName::Journal(no) = file {
            if let Some(f) = self.journals.remove(&no) {
                self.removed.insert(no, (self.changes, f));
            }
        } else {
            self.folders.remove(file, self.changes);
        }
    }

    fn write(&mut self, file: FileNo, first: usize, data: &Bytes, durable: bool, torn: bool) {
        let Some(mut f) = self.journals.get(&file).map(|f| f.borrow_mut()) else { return };
        for i in 0..data.len() / SECTOR {
            let new = data.slice(i * SECTOR..(i + 1) * SECTOR);
            self.changes += 1;
            if durable {
                f.write_durably(first + i, new);
            } else if torn {
                f.write_torn(first + i, &new, self.changes, &mut self.rng);
            } else {
                f.write(first + i, new, self.changes);
            }
        }
    }

    /// Ends the process that uses the disk. Its operations in flight take effect fully, partly or not at all.
    pub fn crash(&mut self, crash: CrashKind) {
        self.last_write = None;
        let odds = CrashOdds::draw(&mut self.rng);
        for flying in std::mem::take(&mut self.in_flight).into_values() {
            self.half_do(odds, flying);
        }
        self.adopted.clear();
        if crash == CrashKind::Power {
            for f in self.journals.values_mut() {
                f.borrow_mut().lose_power(odds, &mut self.rng);
            }
            for (no, (_, f)) in std::mem::take(&mut self.removed) {
                // If the file number was used again, it belongs to the newer file.
                if !odds.keeps(&mut self.rng) && !self.journals.contains_key(&no) {
                    f.borrow_mut().lose_power(odds, &mut self.rng);
                    self.journals.insert(no, f);
                }
            }
            self.folders.lose_power(odds, &mut self.rng);
        }
    }

    /// Applies all, part or none of an operation that was in flight when its process ended.
    fn half_do(&mut self, odds: CrashOdds, flying: SimDiskOp) {
        match flying {
            SimDiskOp::Write { file, first, data, .. } => self.half_write(odds, file, first, &data),
            SimDiskOp::Put { inode, position, parts, len } => {
                let take = if odds.keeps(&mut self.rng) {
                    len
                } else if odds.tears(&mut self.rng) {
                    self.rng.index(len + 1)
                } else {
                    0
                };
                let take = self.allocate_part(&inode, position, take);
                self.changes += 1;
                inode.borrow_mut().write(position, &parts, take, self.changes);
            }
            SimDiskOp::RemoveFolder { partition } => {
                for file in self.folders.files_of(partition) {
                    if odds.keeps(&mut self.rng) {
                        self.remove(file);
                    }
                }
                if self.folders.files_of(partition).is_empty() && odds.keeps(&mut self.rng) {
                    self.changes += 1;
                    self.folders.remove_folder(partition, self.changes);
                }
            }
            SimDiskOp::Prepare { .. } | SimDiskOp::Replace { .. } if self.faults.full => {}
            SimDiskOp::Prepare { file, size, asked }
                if odds.keeps(&mut self.rng) && self.allocate(size).is_ok() =>
            {
                self.create(file, size, asked);
            }
            SimDiskOp::Link { file, segment } if odds.keeps(&mut self.rng) => _ = self.link(file, segment),
            SimDiskOp::Return { segment, to, size } if odds.keeps(&mut self.rng) => {
                _ = self.give_back(segment, to, size)
            }
            SimDiskOp::Recycle { from, to, asked } if !self.is_linked(from) && odds.keeps(&mut self.rng) => {
                self.rename(from, to, asked);
            }
            SimDiskOp::Replace { content, asked }
                if odds.keeps(&mut self.rng) && self.allocate(content.len() as u64).is_ok() =>
            {
                self.replace(content, asked);
            }
            SimDiskOp::Cut { inode: Some(inode), len } if odds.keeps(&mut self.rng) => {
                self.changes += 1;
                inode.borrow_mut().cut(len, self.changes);
            }
            SimDiskOp::Remove { file } if odds.keeps(&mut self.rng) => self.remove(file),
            _ => {}
        }
    }

    /// Applies a random subset of the sectors of a write to a journal file, some of them torn.
    fn half_write(&mut self, odds: CrashOdds, file: FileNo, first: usize, data: &Bytes) {
        for i in 0..data.len() / SECTOR {
            let new = data.slice(i * SECTOR..(i + 1) * SECTOR);
            if odds.keeps(&mut self.rng) {
                self.write(file, first + i, &new, false, false);
            } else if odds.tears(&mut self.rng) {
                self.write(file, first + i, &new, false, true);
            }
        }
    }

    /// Flips one bit in a sector of the journal. Returns false if no sector was ever written.
    pub fn rot(&mut self) -> bool {
        let written = self
            .journals
            .iter()
            .flat_map(|(&no, f)| f.borrow().written().map(|at| (no, at)).collect::<Vec<_>>());
        let written: Vec<_> = written.collect();
        if written.is_empty() {
            return false;
        }
        let (file, at) = *self.rng.pick(&written);
        let bit = self.rng.index(SECTOR * 8);
        self.journals.get_mut(&file).expect("listed").borrow_mut().flip(at, bit);
        self.is_rotten = true;
        true
    }

    /// Flips one bit in a random segment or index file. Only non-empty files that pass the filter `which` are eligible.
    /// Returns the file and the byte position, or `None` if no file is eligible.
    pub fn rot_file(&mut self, which: impl Fn(FileName) -> bool) -> Option<(FileName, u64)> {
        let files = self.folders.files().filter(|(file, inode)| which(*file) && inode.borrow().len() > 0);
        let files: Vec<FileName> = files.map(|(file, _)| file).collect();
        if files.is_empty() {
            return None;
        }
        let file = *self.rng.pick(&files);
        let mut inode = self.folders.find(file).expect("listed").borrow_mut();
        let at = self.rng.index(inode.len());
        self.is_rotten |= inode.link.is_some();
        inode.flip(at, self.rng.index(8));
        Some((file, at as u64))
    }

    /// Flips one bit of the checkpoint. Returns false if there is none.
    pub fn rot_checkpoint(&mut self) -> bool {
        let Some(content) = self.checkpoint.as_ref().filter(|c| !c.is_empty()) else { return false };
        let mut bytes = BytesMut::from(&content[..]);
        let bit = self.rng.index(bytes.len() * 8);
        bytes[bit / 8] ^= 1 << (bit % 8);
        self.checkpoint = Some(bytes.freeze());
        true
    }

    /// Returns the total size of the journal files, and that of the segments with their indexes, in bytes.
    pub fn usage(&self) -> (u64, u64) {
        let journal = self.journals.values().map(|f| f.borrow().len()).sum();
        (journal, self.folders.files().map(|(_, inode)| inode.borrow().len() as u64).sum())
    }

    /// Returns the number of operations that were submitted and not completed.
    pub fn in_flight(&self) -> usize {
        self.in_flight.len()
    }
}

fn works(fails: &mut bool) -> Result<(), DiskError> {
    if std::mem::take(fails) { Err(DiskError::Io(5)) } else { Ok(()) }
}

fn in_folder(file: FileName) -> Result<PartitionId, String> {
    partition_of(file).ok_or_else(|| format!("{file} is neither a segment nor an index"))
}

fn is_checkpoint(file: FileName) -> Result<(), String> {
    if file == FileName::Checkpoint { Ok(()) } else { Err(format!("{file} is not the checkpoint")) }
}
