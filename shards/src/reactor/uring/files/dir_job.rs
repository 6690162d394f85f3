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
use super::blocking::{CountLinks, ListFolder, ListFolders, MeasureSpace, ReuseFile};
use super::gather::VectoredWrite;
use super::journal::JournalDir;
use super::partitions::PartitionsDir;
use super::removal::FileRemoval;
use super::{c_string, checked};
use crate::ids::PartitionId;
use crate::log::disk::{DiskError, DiskEvent, FileName, FileNo, FolderName, OpNo, SegmentName};
use crate::log::room::{ByDisk, DiskRoom};
use crate::refusals::Feature;

/// A directory operation, such as a rename, removal or folder sync, and its progress.
pub(super) enum DirTask {
    SyncFolder { partition: PartitionId, stage: FolderStage, dir: Option<OwnedFd>, removals: u64 },
    Replace { content: VectoredWrite, stage: ReplaceStage, fd: Option<OwnedFd>, temporary: CString },
    Recycle { from: FileNo, to: FileNo, reuse: ReuseFile, renamed: bool },
    Link { new_name: CString },
    Return { file: FileName, reuse: ReuseFile },
    Remove { what: RemovalTarget, removal: FileRemoval, is_reported: bool },
    ListFolder(ListFolder),
    ListFolders(ListFolders),
    CountLinks(CountLinks),
    MeasureSpace(MeasureSpace),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum RemovalTarget {
    File(FileName),
    Folder(PartitionId),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FolderStage {
    Open,
    Flush,
    /// The folder's parent directory, `partitions/`, is being flushed. Several folders can share one such flush.
    Parent,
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
    pub task: DirTask,
    /// The name of the file or folder, relative to its directory. Empty if the task has its own paths.
    name: CString,
}

/// What a job has to do after a step.
pub(super) enum DirJobStep {
    Step,
    /// The job waits for a flush of `partitions/`, the directory that holds all partition folders.
    FlushParent,
    Done(Result<(), DiskError>),
}

impl DirJob {
    pub fn sync_folder(op: OpNo, partition: PartitionId, partitions: &PartitionsDir) -> Self {
        let removals = partitions.removals;
        let task = DirTask::SyncFolder { partition, stage: FolderStage::Open, dir: None, removals };
        Self { op, task, name: c_string(FolderName(partition).to_string()) }
    }

    pub fn replace(op: OpNo, file: FileName, parts: Vec<Bytes>, journal: &JournalDir) -> Self {
        assert!(file == FileName::Checkpoint, "only the checkpoint is replaced");
        let temporary = c_string(format!("{file}.{TEMPORARY}"));
        let content = VectoredWrite::new(0, parts, &journal.dontcache);
        let task = DirTask::Replace { content, stage: ReplaceStage::Open, fd: None, temporary };
        Self { op, task, name: c_string(file.to_string()) }
    }

    fn blocking(op: OpNo, task: DirTask) -> Self {
        Self { op, task, name: CString::default() }
    }

    pub fn recycle(op: OpNo, from: FileNo, to: FileNo, journal: &JournalDir) -> Self {
        let path = |file: FileNo| journal.path.join(file.to_string());
        let reuse = ReuseFile {
            from: path(from),
            to: path(to),
            size: None,
            flags: Some(journal.flags()),
            opened: None,
        };
        Self::blocking(op, DirTask::Recycle { from, to, reuse, renamed: false })
    }

    pub fn link(op: OpNo, file: FileNo, segment: SegmentName) -> Self {
        let new_name = c_string(FileName::Segment(segment).to_string());
        Self { op, task: DirTask::Link { new_name }, name: c_string(file.to_string()) }
    }

    pub fn give_back(op: OpNo, file: FileName, to: PathBuf, size: u64, partitions: &PartitionsDir) -> Self {
        let from = partitions.path.join(file.to_string());
        Self::blocking(
            op,
            DirTask::Return {
                file,
                reuse: ReuseFile { from, to, size: Some(size), flags: None, opened: None },
            },
        )
    }

    pub fn remove(op: OpNo, what: RemovalTarget, journal: &JournalDir, partitions: &PartitionsDir) -> Self {
        let removal = match what {
            RemovalTarget::File(file @ (FileName::Journal(_) | FileName::Checkpoint)) => {
                FileRemoval::of_file(journal.path.join(file.to_string()))
            }
            RemovalTarget::File(file) => FileRemoval::of_file(partitions.path.join(file.to_string())),
            RemovalTarget::Folder(partition) => FileRemoval::of_folder(partitions.folder(partition)),
        };
        Self::blocking(op, DirTask::Remove { what, removal, is_reported: false })
    }

    pub fn list_folder(op: OpNo, partition: PartitionId, partitions: &PartitionsDir) -> Self {
        let path = partitions.folder(partition);
        Self::blocking(op, DirTask::ListFolder(ListFolder { path, partition, found: Vec::new() }))
    }

    pub fn list_folders(op: OpNo, partitions: &PartitionsDir) -> Self {
        Self::blocking(
            op,
            DirTask::ListFolders(ListFolders { path: partitions.path.clone(), found: Vec::new() }),
        )
    }

    pub fn count_links(op: OpNo, segment: SegmentName, partitions: &PartitionsDir) -> Self {
        let path = partitions.path.join(FileName::Segment(segment).to_string());
        Self::blocking(op, DirTask::CountLinks(CountLinks { path, found: (0, 0) }))
    }

    pub fn measure_space(
        op: OpNo,
        trial_bytes: ByDisk<Option<u64>>,
        journal: &JournalDir,
        partitions: &PartitionsDir,
    ) -> Self {
        let folders = ByDisk::new(journal.path.clone(), partitions.path.clone());
        let found = trial_bytes.map(|_| DiskRoom::reported(u64::MAX));
        Self::blocking(op, DirTask::MeasureSpace(MeasureSpace { folders, trial_bytes, found }))
    }

    pub fn lists(&self) -> bool {
        matches!(self.task, DirTask::ListFolder(_) | DirTask::ListFolders(_))
    }

    /// Whether the current step frees blocks of a large file.
    pub fn shrinks(&self) -> bool {
        matches!(&self.task, DirTask::Remove { removal, .. } if removal.shrinks())
    }

    /// Whether this job is background work, which may be queued. Other jobs must start without delay, because the
    /// journal waits for them.
    pub fn is_slow(&self) -> bool {
        matches!(self.task, DirTask::SyncFolder { .. } | DirTask::Remove { .. } | DirTask::CountLinks(_))
            || matches!(&self.task, DirTask::MeasureSpace(measure) if measure.trial_bytes != ByDisk::default())
    }

    /// Whether the current step is a flush.
    #[cfg(feature = "fault-injection")]
    pub fn flushes(&self) -> bool {
        match &self.task {
            DirTask::SyncFolder { stage, .. } => *stage == FolderStage::Flush,
            DirTask::Replace { stage, .. } => matches!(stage, ReplaceStage::Flush | ReplaceStage::FlushDir),
            DirTask::Recycle { renamed, .. } => *renamed,
            _ => false,
        }
    }

    /// Returns the call of the current step. It uses only memory that this job owns.
    pub fn call(&mut self, journal: &JournalDir, partitions: &PartitionsDir, bytes_max: usize) -> FileCall {
        let in_journal = |name: &CStr| PathAt::new(journal.dir.as_raw_fd(), name);
        let in_partitions = |name: &CStr| PathAt::new(partitions.dir.as_raw_fd(), name);
        let name = self.name.as_c_str();
        match &mut self.task {
            DirTask::SyncFolder { stage: FolderStage::Open, .. } => {
                FileCall::Open(in_partitions(name), OFlags::RDONLY | OFlags::DIRECTORY)
            }
            DirTask::SyncFolder { dir, .. } => FileCall::Fsync(raw(dir)),
            DirTask::Replace { content, stage, fd, temporary } => match stage {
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
            DirTask::Recycle { renamed: true, .. } => FileCall::Fsync(journal.dir.as_raw_fd()),
            DirTask::Recycle { reuse, .. } | DirTask::Return { reuse, .. } => FileCall::Run(reuse),
            DirTask::Link { new_name } => {
                let flags = Feature::HardLinks.spoiler().cast_signed();
                FileCall::Link { from: in_journal(name), to: in_partitions(new_name), flags }
            }
            DirTask::Remove { removal, .. } => {
                removal.window_bytes = bytes_max as u64;
                FileCall::Run(removal)
            }
            DirTask::ListFolder(list) => FileCall::Run(list),
            DirTask::ListFolders(list) => FileCall::Run(list),
            DirTask::CountLinks(count) => FileCall::Run(count),
            DirTask::MeasureSpace(measure) => FileCall::Run(measure),
        }
    }

    /// Handles the result of the current step, and returns what the job has to do after it.
    pub fn on_result(&mut self, result: i32, partitions: &mut PartitionsDir) -> DirJobStep {
        if result < 0 && is_transient(-result) && !self.is_flushing() {
            return DirJobStep::Step;
        }
        let outcome = checked(result);
        match &mut self.task {
            DirTask::SyncFolder { partition, stage, dir, removals } => match (*stage, outcome) {
                (FolderStage::Open, Ok(_)) => {
                    // SAFETY: the kernel opened the descriptor for us just now, and nobody else knows its number.
                    *dir = Some(unsafe { OwnedFd::from_raw_fd(result) });
                    *stage = FolderStage::Flush;
                    DirJobStep::Step
                }
                // The folder is gone, and its removal has to be made durable.
                (FolderStage::Open, Err(DiskError::Missing)) => {
                    *removals = u64::MAX;
                    *stage = FolderStage::Parent;
                    DirJobStep::FlushParent
                }
                (FolderStage::Flush, Ok(_)) if !partitions.durable_folders.contains(partition) => {
                    *stage = FolderStage::Parent;
                    DirJobStep::FlushParent
                }
                (FolderStage::Parent, Ok(_)) => {
                    if *removals == partitions.removals {
                        partitions.durable_folders.insert(*partition);
                    }
                    DirJobStep::Done(Ok(()))
                }
                (_, outcome) => DirJobStep::Done(outcome.map(drop)),
            },
            DirTask::Replace { content, stage, fd, .. } => {
                match (*stage, outcome) {
                    (ReplaceStage::Unlink(error), _) => return DirJobStep::Done(Err(error)),
                    (ReplaceStage::FlushDir, outcome) => return DirJobStep::Done(outcome.map(drop)),
                    (ReplaceStage::Open, Err(error)) => return DirJobStep::Done(Err(error)),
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
                DirJobStep::Step
            }
            DirTask::Recycle { .. } | DirTask::Return { .. } if result == -libc::EMLINK => {
                DirJobStep::Done(Err(DiskError::NotReusable))
            }
            DirTask::Return { .. } if result == -libc::ENOENT => {
                DirJobStep::Done(Err(DiskError::NotReusable))
            }
            DirTask::Recycle { renamed, .. } => {
                if outcome.is_ok() && !std::mem::replace(renamed, true) {
                    return DirJobStep::Step;
                }
                DirJobStep::Done(outcome.map(drop))
            }
            DirTask::Remove { removal, .. }
                if outcome.is_ok() && (removal.shrinks() || !removal.are_names_gone()) =>
            {
                DirJobStep::Step
            }
            _ => DirJobStep::Done(outcome.map(drop)),
        }
    }

    /// Whether the current step is a flush. A failed flush is never retried.
    fn is_flushing(&self) -> bool {
        match &self.task {
            DirTask::SyncFolder { stage, .. } => *stage != FolderStage::Open,
            DirTask::Replace { stage, .. } => matches!(stage, ReplaceStage::Flush | ReplaceStage::FlushDir),
            DirTask::Recycle { renamed, .. } => *renamed,
            _ => false,
        }
    }

    pub fn event(self, result: Result<(), DiskError>) -> DiskEvent {
        let op = self.op;
        match self.task {
            DirTask::ListFolder(list) => DiskEvent::FolderListed { op, result: result.map(|()| list.found) },
            DirTask::ListFolders(list) => {
                DiskEvent::FoldersListed { op, result: result.map(|()| list.found) }
            }
            DirTask::CountLinks(count) => {
                DiskEvent::LinksCounted { op, result: result.map(|()| count.found) }
            }
            DirTask::MeasureSpace(measure) => {
                DiskEvent::SpaceMeasured { op, result: result.map(|()| measure.found) }
            }
            DirTask::SyncFolder { .. } => DiskEvent::Synced { op, result },
            DirTask::Recycle { .. } => DiskEvent::Prepared { op, result },
            _ => DiskEvent::Done { op, result },
        }
    }
}

fn raw(fd: &Option<OwnedFd>) -> RawFd {
    fd.as_ref().map_or(-1, AsRawFd::as_raw_fd)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_step_is_repeated_unless_it_is_a_flush() {
        let mut partitions = PartitionsDir::open(&std::env::temp_dir(), 8).unwrap();
        let folder =
            |stage| DirTask::SyncFolder { partition: PartitionId::default(), stage, dir: None, removals: 0 };
        let replace = |stage| {
            let content = VectoredWrite::new(0, Vec::new(), &Default::default());
            DirTask::Replace { content, stage, fd: None, temporary: CString::default() }
        };
        let recycle = |renamed| {
            let reuse = ReuseFile { from: "a".into(), to: "b".into(), size: None, flags: None, opened: None };
            DirTask::Recycle { from: FileNo(0), to: FileNo(1), reuse, renamed }
        };
        let mut fails = |task| {
            let mut job = DirJob::blocking(OpNo(1), task);
            matches!(job.on_result(-libc::EINTR, &mut partitions), DirJobStep::Done(Err(_)))
        };
        assert_eq!(
            [folder(FolderStage::Open), replace(ReplaceStage::Rename), recycle(false)].map(&mut fails),
            [false; 3]
        );
        assert_eq!(
            [folder(FolderStage::Flush), replace(ReplaceStage::FlushDir), recycle(true)].map(fails),
            [true; 3]
        );
    }
}
