//! A job that performs one directory operation. It lists, flushes or removes a folder, or it replaces, links, renames or
//! removes a file.
//!
//! The job belongs to one shard core. Each step is an operation of the ring, because flushing waits for the disk, and
//! unlinking a large file takes milliseconds.

#![expect(unsafe_code, reason = "driver: an opened descriptor comes as a bare number")]

use std::ffi::{CStr, CString};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::path::PathBuf;

use bytes::Bytes;
use rustix::fs::OFlags;

use super::super::ring::{FileCall, PathAt, is_transient};
use super::TEMPORARY;
use super::blocking::{ListFolder, ListFolders, Reuse};
use super::gather::Gather;
use super::journal::Journal;
use super::partitions::Partitions;
use super::removal::Removal;
use super::{c_string, checked};
use crate::ids::PartitionId;
use crate::log::disk::{DiskError, DiskEvent, FileName, FileNo, FolderName, OpNo, SegmentName};
use crate::refusals::Feature;

/// A directory operation, such as a rename, removal or folder sync, and its progress.
pub(super) enum Task {
    SyncFolder { partition: PartitionId, stage: FolderStage, dir: Option<OwnedFd>, removals: u64 },
    Replace { content: Gather, stage: ReplaceStage, fd: Option<OwnedFd>, temporary: CString },
    Recycle { from: FileNo, to: FileNo, reuse: Reuse, renamed: bool },
    Link { new_name: CString },
    Return { file: FileName, reuse: Reuse },
    Remove { what: Removed, removal: Removal, is_reported: bool },
    ListFolder(ListFolder),
    ListFolders(ListFolders),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Removed {
    File(FileName),
    Folder(PartitionId),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FolderStage {
    Open,
    Flush,
    /// The folder's parent directory, `partitions/`, is being flushed. Several folders can share one such flush.
    Above,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ReplaceStage {
    Open,
    Write,
    Flush,
    Rename,
    FlushDir,
    /// Removes the temporary file after a failure.
    Unlink(DiskError),
}

pub(super) struct DirJob {
    pub op: OpNo,
    pub task: Task,
    /// The name of the file or folder, relative to its directory. Empty if the task has its own paths.
    name: CString,
}

/// What a job has to do after a step.
pub(super) enum Next {
    Step,
    /// The job waits for a flush of `partitions/`, the directory that holds all partition folders.
    FlushAbove,
    Done(Result<(), DiskError>),
}

impl DirJob {
    pub fn sync_folder(op: OpNo, partition: PartitionId, partitions: &Partitions) -> Self {
        let removals = partitions.removals;
        let task = Task::SyncFolder { partition, stage: FolderStage::Open, dir: None, removals };
        Self { op, task, name: c_string(FolderName(partition).to_string()) }
    }

    pub fn replace(op: OpNo, file: FileName, parts: Vec<Bytes>, journal: &Journal) -> Self {
        assert!(file == FileName::Checkpoint, "only the checkpoint is replaced");
        let temporary = c_string(format!("{file}.{TEMPORARY}"));
        let content = Gather::new(0, parts, &journal.uncached);
        let task = Task::Replace { content, stage: ReplaceStage::Open, fd: None, temporary };
        Self { op, task, name: c_string(file.to_string()) }
    }

    fn blocking(op: OpNo, task: Task) -> Self {
        Self { op, task, name: CString::default() }
    }

    pub fn recycle(op: OpNo, from: FileNo, to: FileNo, journal: &Journal) -> Self {
        let path = |file: FileNo| journal.path.join(file.to_string());
        let reuse =
            Reuse { from: path(from), to: path(to), size: None, flags: Some(journal.flags()), opened: None };
        Self::blocking(op, Task::Recycle { from, to, reuse, renamed: false })
    }

    pub fn link(op: OpNo, file: FileNo, segment: SegmentName) -> Self {
        let new_name = c_string(FileName::Segment(segment).to_string());
        Self { op, task: Task::Link { new_name }, name: c_string(file.to_string()) }
    }

    pub fn give_back(op: OpNo, file: FileName, to: PathBuf, size: u64, partitions: &Partitions) -> Self {
        let from = partitions.path.join(file.to_string());
        Self::blocking(
            op,
            Task::Return { file, reuse: Reuse { from, to, size: Some(size), flags: None, opened: None } },
        )
    }

    pub fn remove(op: OpNo, what: Removed, journal: &Journal, partitions: &Partitions) -> Self {
        let removal = match what {
            Removed::File(file @ (FileName::Journal(_) | FileName::Checkpoint)) => {
                Removal::of_file(journal.path.join(file.to_string()))
            }
            Removed::File(file) => Removal::of_file(partitions.path.join(file.to_string())),
            Removed::Folder(partition) => Removal::of_folder(partitions.folder(partition)),
        };
        Self::blocking(op, Task::Remove { what, removal, is_reported: false })
    }

    pub fn list_folder(op: OpNo, partition: PartitionId, partitions: &Partitions) -> Self {
        let path = partitions.folder(partition);
        Self::blocking(op, Task::ListFolder(ListFolder { path, partition, found: Vec::new() }))
    }

    pub fn list_folders(op: OpNo, partitions: &Partitions) -> Self {
        Self::blocking(
            op,
            Task::ListFolders(ListFolders { path: partitions.path.clone(), found: Vec::new() }),
        )
    }

    pub fn lists(&self) -> bool {
        matches!(self.task, Task::ListFolder(_) | Task::ListFolders(_))
    }

    /// Whether the current step frees blocks of a large file.
    pub fn shrinks(&self) -> bool {
        matches!(&self.task, Task::Remove { removal, .. } if removal.shrinks())
    }

    /// Whether this job is background work, which may be queued. Other jobs must start without delay, because the
    /// journal waits for them.
    pub fn is_slow(&self) -> bool {
        matches!(self.task, Task::SyncFolder { .. } | Task::Remove { .. })
    }

    /// Whether the current step is a flush.
    #[cfg(feature = "fault-injection")]
    pub fn flushes(&self) -> bool {
        match &self.task {
            Task::SyncFolder { stage, .. } => *stage == FolderStage::Flush,
            Task::Replace { stage, .. } => matches!(stage, ReplaceStage::Flush | ReplaceStage::FlushDir),
            Task::Recycle { renamed, .. } => *renamed,
            _ => false,
        }
    }

    /// Returns the call of the current step. It uses only memory that this job owns.
    pub fn call(&mut self, journal: &Journal, partitions: &Partitions, bytes_max: usize) -> FileCall {
        let in_journal = |name: &CStr| PathAt::new(journal.dir.as_raw_fd(), name);
        let in_partitions = |name: &CStr| PathAt::new(partitions.dir.as_raw_fd(), name);
        let name = self.name.as_c_str();
        match &mut self.task {
            Task::SyncFolder { stage: FolderStage::Open, .. } => {
                FileCall::Open(in_partitions(name), OFlags::RDONLY | OFlags::DIRECTORY)
            }
            Task::SyncFolder { dir, .. } => FileCall::Fsync(raw(dir)),
            Task::Replace { content, stage, fd, temporary } => match stage {
                ReplaceStage::Open => {
                    FileCall::Open(in_journal(temporary), OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC)
                }
                ReplaceStage::Write => content.call(raw(fd), super::TRANSFER_MAX),
                ReplaceStage::Flush => FileCall::Fsync(raw(fd)),
                ReplaceStage::Rename => {
                    FileCall::Rename { from: in_journal(temporary), to: in_journal(name) }
                }
                ReplaceStage::FlushDir => FileCall::Fsync(journal.dir.as_raw_fd()),
                ReplaceStage::Unlink(_) => FileCall::Unlink(in_journal(temporary)),
            },
            Task::Recycle { renamed: true, .. } => FileCall::Fsync(journal.dir.as_raw_fd()),
            Task::Recycle { reuse, .. } | Task::Return { reuse, .. } => FileCall::Run(reuse),
            Task::Link { new_name } => {
                let flags = Feature::HardLinks.spoiler().cast_signed();
                FileCall::Link { from: in_journal(name), to: in_partitions(new_name), flags }
            }
            Task::Remove { removal, .. } => {
                removal.window_bytes = bytes_max as u64;
                FileCall::Run(removal)
            }
            Task::ListFolder(list) => FileCall::Run(list),
            Task::ListFolders(list) => FileCall::Run(list),
        }
    }

    /// Handles the result of the current step, and returns what the job has to do after it.
    pub fn on_result(&mut self, result: i32, partitions: &mut Partitions) -> Next {
        if result < 0 && is_transient(-result) && !self.is_flushing() {
            return Next::Step;
        }
        let outcome = checked(result);
        match &mut self.task {
            Task::SyncFolder { partition, stage, dir, removals } => match (*stage, outcome) {
                (FolderStage::Open, Ok(_)) => {
                    // SAFETY: the kernel opened the descriptor for us just now, and nobody else knows its number.
                    *dir = Some(unsafe { OwnedFd::from_raw_fd(result) });
                    *stage = FolderStage::Flush;
                    Next::Step
                }
                // The folder is gone, and its removal has to be made durable.
                (FolderStage::Open, Err(DiskError::Missing)) => {
                    *removals = u64::MAX;
                    *stage = FolderStage::Above;
                    Next::FlushAbove
                }
                (FolderStage::Flush, Ok(_)) if !partitions.lasting.contains(partition) => {
                    *stage = FolderStage::Above;
                    Next::FlushAbove
                }
                (FolderStage::Above, Ok(_)) => {
                    if *removals == partitions.removals {
                        partitions.lasting.insert(*partition);
                    }
                    Next::Done(Ok(()))
                }
                (_, outcome) => Next::Done(outcome.map(drop)),
            },
            Task::Replace { content, stage, fd, .. } => {
                match (*stage, outcome) {
                    (ReplaceStage::Unlink(error), _) => return Next::Done(Err(error)),
                    (ReplaceStage::FlushDir, outcome) => return Next::Done(outcome.map(drop)),
                    (ReplaceStage::Open, Err(error)) => return Next::Done(Err(error)),
                    // The write judges its own errors, because it goes on without a flag that was refused.
                    (ReplaceStage::Write, _) => match content.on_result(result) {
                        None => {}
                        Some(Ok(())) => *stage = ReplaceStage::Flush,
                        Some(Err(error)) => *stage = ReplaceStage::Unlink(error),
                    },
                    (_, Err(error)) => *stage = ReplaceStage::Unlink(error),
                    (ReplaceStage::Open, Ok(_)) => {
                        // SAFETY: the kernel opened the descriptor for us just now, and nobody else knows its number.
                        *fd = Some(unsafe { OwnedFd::from_raw_fd(result) });
                        let empty = content.is_done();
                        *stage = if empty { ReplaceStage::Flush } else { ReplaceStage::Write };
                    }
                    (ReplaceStage::Flush, Ok(_)) => *stage = ReplaceStage::Rename,
                    (ReplaceStage::Rename, Ok(_)) => *stage = ReplaceStage::FlushDir,
                }
                Next::Step
            }
            Task::Recycle { .. } | Task::Return { .. } if result == -libc::EMLINK => {
                Next::Done(Err(DiskError::NotReusable))
            }
            Task::Return { .. } if result == -libc::ENOENT => Next::Done(Err(DiskError::NotReusable)),
            Task::Recycle { renamed, .. } => {
                if outcome.is_ok() && !std::mem::replace(renamed, true) {
                    return Next::Step;
                }
                Next::Done(outcome.map(drop))
            }
            Task::Remove { removal, .. }
                if outcome.is_ok() && (removal.shrinks() || !removal.are_names_gone()) =>
            {
                Next::Step
            }
            _ => Next::Done(outcome.map(drop)),
        }
    }

    /// Whether the current step is a flush. A failed flush is never retried.
    fn is_flushing(&self) -> bool {
        match &self.task {
            Task::SyncFolder { stage, .. } => *stage != FolderStage::Open,
            Task::Replace { stage, .. } => matches!(stage, ReplaceStage::Flush | ReplaceStage::FlushDir),
            Task::Recycle { renamed, .. } => *renamed,
            _ => false,
        }
    }

    pub fn event(self, result: Result<(), DiskError>) -> DiskEvent {
        let op = self.op;
        match self.task {
            Task::ListFolder(list) => DiskEvent::FolderListed { op, result: result.map(|()| list.found) },
            Task::ListFolders(list) => DiskEvent::FoldersListed { op, result: result.map(|()| list.found) },
            Task::SyncFolder { .. } => DiskEvent::Synced { op, result },
            Task::Recycle { .. } => DiskEvent::Prepared { op, result },
            _ => DiskEvent::Done { op, result },
        }
    }
}

fn raw(fd: &Option<OwnedFd>) -> RawFd {
    fd.as_ref().map_or(-1, AsRawFd::as_raw_fd)
}
