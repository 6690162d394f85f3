//! A job that writes, reads, flushes or truncates a segment or an index. The job first opens the file if necessary; a
//! write also creates a missing file.
//!
//! The job belongs to one shard core. The file is opened through the ring, because an uncached path lookup blocks. The
//! open is skipped if the file's descriptor is already cached.

#![expect(unsafe_code, reason = "driver: an opened descriptor comes as a bare number")]

use std::ffi::CString;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::rc::Rc;

use bytes::Bytes;
use rustix::fs::OFlags;

use super::super::ring::{FileCall, PathAt, is_transient};
use super::gather::VectoredWrite;
use super::partitions::{FileFlush, PartitionsDir};
use super::read::FileRead;
use super::{Fd, c_string, checked, direct_io, disk_error};
use crate::log::disk::{DiskError, DiskEvent, FileName, FolderName, OpNo};
use crate::reactor::file_system::fits_direct_io;

pub(super) enum FileAction {
    Put(VectoredWrite),
    Read(FileRead),
    Sync,
    Cut { len: u64 },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FileJobStage {
    Open,
    MakeFolder,
    Act,
}

pub(super) struct FileJob {
    pub op: OpNo,
    pub file: FileName,
    pub action: FileAction,
    stage: FileJobStage,
    fd: Option<Fd>,
    /// The path that is to be opened or created. The kernel reads it while the operation is in flight.
    path: CString,
    folder_made: bool,
    /// The flags for opening the file, normally `O_RDWR`. A segment that was created by hard-linking a journal file is
    /// opened read-only.
    access: OFlags,
    /// Whether the job opens the file for itself, since `O_DIRECT` and readahead belong to a descriptor.
    is_private: bool,
    /// Whether the path was unlinked before the open completed. If so, the descriptor may refer to the deleted file or
    /// to a new file at the same path.
    is_unlinked: bool,
    /// The flush to perform. Only a sync job has one, and only after its file has been opened.
    flush: Option<FileFlush>,
}

impl FileJob {
    pub fn new(op: OpNo, file: FileName, action: FileAction, partitions: &mut PartitionsDir) -> Self {
        let is_direct =
            matches!((&action, file), (FileAction::Read(read), FileName::Segment(_)) if read.is_direct());
        let is_private =
            matches!((&action, file), (FileAction::Read(read), FileName::Segment(_)) if read.is_uncached());
        let fd = if is_private { None } else { partitions.find(file) };
        let path = if fd.is_some() { CString::default() } else { c_string(file.to_string()) };
        let stage = if fd.is_some() { FileJobStage::Act } else { FileJobStage::Open };
        let is_adopted = matches!(file, FileName::Segment(name) if name.is_adopted());
        let access = match (is_direct, is_adopted) {
            (true, _) => OFlags::RDONLY | direct_io(),
            (false, true) => OFlags::RDONLY,
            (false, false) => OFlags::RDWR,
        };
        let mut job = Self {
            op,
            file,
            action,
            stage,
            fd,
            path,
            folder_made: false,
            access,
            is_private,
            is_unlinked: false,
            flush: None,
        };
        job.begin_flush(partitions);
        job
    }

    fn begin_flush(&mut self, partitions: &PartitionsDir) {
        // If the name was removed, another file may have it by now.
        if self.stage == FileJobStage::Act && matches!(self.action, FileAction::Sync) && !self.is_unlinked {
            self.flush = partitions.flush(self.file);
        }
    }

    /// Notifies the job that the files matching `is_gone` are being deleted or were deleted.
    pub fn on_removed(&mut self, is_gone: impl Fn(FileName) -> bool) {
        self.is_unlinked |= self.stage != FileJobStage::Act && is_gone(self.file);
    }

    /// Whether this job is background work, which may have to wait in a queue. Every job except a read is background
    /// work.
    pub fn is_slow(&self) -> bool {
        !matches!(self.action, FileAction::Read(_))
    }

    /// Returns how many bytes are left if the current step is a write.
    pub fn unwritten(&self) -> Option<usize> {
        if let (FileJobStage::Act, FileAction::Put(gather)) = (self.stage, &self.action) {
            Some(gather.unwritten())
        } else {
            None
        }
    }

    /// Returns how many bytes are left if the current step is a read.
    pub fn unread(&self) -> Option<usize> {
        if let (FileJobStage::Act, FileAction::Read(read)) = (self.stage, &self.action) {
            Some(read.unread())
        } else {
            None
        }
    }

    pub fn raw_fd(&self) -> RawFd {
        self.fd.as_ref().map_or(-1, |fd| fd.as_raw_fd())
    }

    /// Whether the current step is a flush.
    pub fn flushes(&self) -> bool {
        self.stage == FileJobStage::Act && matches!(self.action, FileAction::Sync)
    }

    /// Returns the outcome if the file is open and the job has no bytes to write.
    pub fn at_once(&self) -> Option<Result<(), DiskError>> {
        matches!((self.stage, &self.action), (FileJobStage::Act, FileAction::Put(gather)) if gather.is_done())
            .then_some(Ok(()))
    }

    /// Returns the call of the current step. It uses only memory that this job owns.
    pub fn call(&mut self, partitions: &PartitionsDir, bytes_max: usize) -> FileCall {
        let path = PathAt::new(partitions.dir.as_raw_fd(), &self.path);
        let fd = self.raw_fd();
        match (self.stage, &mut self.action) {
            (FileJobStage::Open, action) => {
                let create =
                    if matches!(action, FileAction::Put(_)) { OFlags::CREATE } else { OFlags::empty() };
                FileCall::Open(path, self.access | create)
            }
            (FileJobStage::MakeFolder, _) => FileCall::Mkdir(path),
            (FileJobStage::Act, FileAction::Put(gather)) => gather.call(fd, bytes_max),
            (FileJobStage::Act, FileAction::Read(read)) => read.call(fd),
            (FileJobStage::Act, FileAction::Sync) => FileCall::Fsync(fd),
            (FileJobStage::Act, FileAction::Cut { len }) => FileCall::Shorten { fd, len: *len },
        }
    }

    /// Handles the result of the current step. Returns the outcome of the job, or `None` if another step follows.
    pub fn on_result(
        &mut self,
        result: i32,
        partitions: &mut PartitionsDir,
    ) -> Option<Result<(), DiskError>> {
        match self.stage {
            FileJobStage::Open => self.on_opened(result, partitions),
            FileJobStage::MakeFolder => {
                if result == 0 || result == -libc::EEXIST {
                    if result == 0
                        && let FileName::Segment(name) | FileName::Index(name) = self.file
                    {
                        partitions.durable_folders.remove(&name.partition);
                    }
                    self.path = c_string(self.file.to_string());
                    self.stage = FileJobStage::Open;
                    return None;
                }
                (!is_transient(-result)).then(|| Err(disk_error(-result)))
            }
            FileJobStage::Act => match &mut self.action {
                FileAction::Put(gather) => gather.on_result(result),
                FileAction::Read(read) => read.on_result(result),
                // A failed flush is never tried again, whatever the error.
                FileAction::Sync => {
                    let result = checked(result).map(drop);
                    match &self.flush {
                        Some(flush) => partitions.flushed(flush, result),
                        None => Some(result),
                    }
                }
                FileAction::Cut { .. } => (!is_transient(-result)).then(|| checked(result).map(drop)),
            },
        }
    }

    fn on_opened(&mut self, result: i32, partitions: &mut PartitionsDir) -> Option<Result<(), DiskError>> {
        match checked(result) {
            Ok(_) => {
                // SAFETY: the kernel opened the descriptor for us just now, and nobody else knows its number.
                let opened = unsafe { OwnedFd::from_raw_fd(result) };
                if self.access.contains(OFlags::DIRECT) && !fits_direct_io(&opened) {
                    self.access.remove(direct_io());
                    return None;
                }
                // In an adopted file with many names, what follows a read belongs to other partitions.
                let is_shared = self.access == OFlags::RDONLY
                    && rustix::fs::fstat(&opened).is_ok_and(|stat| stat.st_nlink > 2);
                if self.is_private || is_shared {
                    // The kernel would read as much again, and drop some of it unread. Consumers keep the readahead,
                    // because only it makes large folios.
                    let _ = rustix::fs::fadvise(&opened, 0, None, rustix::fs::Advice::Random);
                }
                let opened = Rc::new(opened);
                let fd = if self.is_unlinked || self.is_private {
                    opened
                } else {
                    partitions.opened(self.file, opened)
                };
                self.fd = Some(fd);
                self.stage = FileJobStage::Act;
                self.begin_flush(partitions);
                self.at_once()
            }
            Err(DiskError::Missing) => match (&self.action, self.file) {
                (FileAction::Put(_), FileName::Segment(name) | FileName::Index(name))
                    if !self.folder_made =>
                {
                    self.folder_made = true;
                    self.path = c_string(FolderName(name.partition).to_string());
                    self.stage = FileJobStage::MakeFolder;
                    None
                }
                (FileAction::Cut { .. }, _) => Some(Ok(())),
                _ => Some(Err(DiskError::Missing)),
            },
            Err(DiskError::Io(libc::EINVAL)) if self.access.contains(OFlags::DIRECT) => {
                self.access.remove(direct_io());
                None
            }
            Err(_) if is_transient(-result) => None,
            Err(e) => Some(Err(e)),
        }
    }

    /// Returns the job's completion event, and the file descriptor if the file was opened.
    pub fn finish(self, result: Result<(), DiskError>) -> (DiskEvent, Option<Fd>) {
        let op = self.op;
        let event = match self.action {
            FileAction::Put(_) => DiskEvent::Written { op, result },
            FileAction::Sync => DiskEvent::Synced { op, result },
            FileAction::Cut { .. } => DiskEvent::Done { op, result },
            FileAction::Read(read) => {
                let result: Result<Bytes, _> = result.map(|()| read.into_bytes());
                DiskEvent::Read { op, result }
            }
        };
        (event, self.fd)
    }
}

#[cfg(test)]
mod tests {
    use super::super::no_file;
    use super::*;
    use crate::ids::{Offset, PartitionId, PartitionIndex, TopicId};
    use crate::log::disk::{DiskPurpose, SegmentName};

    #[test]
    fn reads_that_pass_the_page_cache_do_not_use_the_cached_descriptor() {
        let mut partitions = PartitionsDir::open(&std::env::temp_dir(), 8).unwrap();
        let partition = PartitionId { topic: TopicId(1), index: PartitionIndex(0) };
        let file = FileName::Segment(SegmentName { partition, base: Offset(0), generation: 0 });
        partitions.opened(file, no_file());
        let mut is_private = |purpose, len| {
            let op = OpNo(1).with_purpose(purpose);
            let read = FileRead::new(op, 0, len, &partitions.dontcache);
            let job = FileJob::new(op, file, FileAction::Read(read), &mut partitions);
            assert_eq!(
                job.fd.is_none() && purpose != DiskPurpose::Replica,
                job.access.contains(OFlags::DIRECT)
            );
            job.fd.is_none()
        };
        let purposes =
            [DiskPurpose::Check, DiskPurpose::Background, DiskPurpose::Replica, DiskPurpose::Consumer];
        assert_eq!(purposes.map(|purpose| is_private(purpose, 100)), [true, false, false, false]);
        assert_eq!(purposes.map(|purpose| is_private(purpose, 1 << 20)), [true, true, true, false]);
    }

    #[test]
    fn a_failure_is_reported_for_a_new_folder_and_for_a_file_that_has_left_the_cache() {
        let mut partitions = PartitionsDir::open(&std::env::temp_dir(), 8).unwrap();
        let file = FileName::Segment(SegmentName {
            partition: PartitionId::default(),
            base: Offset(0),
            generation: 0,
        });
        let failed = Some(Err(DiskError::Io(libc::EIO)));
        for stage in [FileJobStage::MakeFolder, FileJobStage::Act] {
            let mut job = FileJob { stage, ..FileJob::new(OpNo(1), file, FileAction::Sync, &mut partitions) };
            assert_eq!(job.on_result(-libc::EIO, &mut partitions), failed);
        }
        partitions.opened(file, no_file());
        let mut job = FileJob::new(OpNo(1), file, FileAction::Sync, &mut partitions);
        partitions.forget(file);
        assert_eq!(job.on_result(-libc::EIO, &mut partitions), failed);
    }
}
