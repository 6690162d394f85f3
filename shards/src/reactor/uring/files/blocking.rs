//! Steps for which io_uring has no operation. They run on the shard's threads for files.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{Advice, Mode, OFlags};

use super::super::pipes;
use super::super::ring::BlockingWork;
use super::removal::unless_missing;
use crate::ids::PartitionId;
use crate::log::disk::{FileName, FolderName, SegmentName};
use crate::log::room::{ByDisk, DiskRoom};
use crate::reactor::room;

/// Finds the partitions that have a folder.
pub(super) struct ListFolders {
    pub path: PathBuf,
    pub found: Vec<PartitionId>,
}

impl BlockingWork for ListFolders {
    fn run(&mut self) -> io::Result<()> {
        self.found.clear();
        for entry in fs::read_dir(&self.path)? {
            let name = entry?.file_name();
            self.found.extend(name.to_str().and_then(FolderName::parse).map(|folder| folder.0));
        }
        self.found.sort_unstable();
        Ok(())
    }
}

/// Finds a partition's files with their sizes in bytes, and deletes all other files in its folder.
pub(super) struct ListFolder {
    pub path: PathBuf,
    pub partition: PartitionId,
    pub found: Vec<(FileName, u64)>,
}

impl BlockingWork for ListFolder {
    fn run(&mut self) -> io::Result<()> {
        self.found.clear();
        for entry in unless_missing(fs::read_dir(&self.path).map(Some))?.into_iter().flatten() {
            // A file may be removed during the listing.
            unless_missing(self.add(&entry?))?;
        }
        self.found.sort_unstable();
        Ok(())
    }
}

impl ListFolder {
    fn add(&mut self, entry: &fs::DirEntry) -> io::Result<()> {
        match entry.file_name().to_str().and_then(|name| parse(self.partition, name)) {
            Some(file) => self.found.push((file, entry.metadata()?.len())),
            None if entry.file_type()?.is_dir() => {}
            None => fs::remove_file(entry.path())?,
        }
        Ok(())
    }
}

fn parse(partition: PartitionId, name: &str) -> Option<FileName> {
    let (stem, suffix) = name.rsplit_once('.')?;
    let segment = SegmentName::parse(partition, stem)?;
    match suffix {
        "log" => Some(FileName::Segment(segment)),
        "index" => Some(FileName::Index(segment)),
        _ => None,
    }
}

/// Finds the number of a file's names, and its size in bytes.
pub(super) struct CountLinks {
    pub path: PathBuf,
    pub found: (u64, u64),
}

impl BlockingWork for CountLinks {
    fn run(&mut self) -> io::Result<()> {
        fs::metadata(&self.path).map(|file| self.found = (file.nlink(), file.len()))
    }
}

/// Finds the room on the folders' file systems.
pub(super) struct MeasureSpace {
    pub folders: ByDisk<PathBuf>,
    pub trial_bytes: ByDisk<Option<u64>>,
    pub found: ByDisk<DiskRoom>,
}

impl BlockingWork for MeasureSpace {
    fn run(&mut self) -> io::Result<()> {
        self.found.journal = room::measure(&self.folders.journal, self.trial_bytes.journal)?;
        self.found.partitions = room::measure(&self.folders.partitions, self.trial_bytes.partitions)?;
        Ok(())
    }
}

/// Gives a file a name in the journal's folder, so that it can be overwritten. Fails with `EMLINK` if the file has
/// another hard link or not the expected size, or if a socket still holds its pages.
pub(super) struct ReuseFile {
    pub from: PathBuf,
    pub to: PathBuf,
    pub size: Option<u64>,
    /// If set, the file is also opened with these flags.
    pub flags: Option<OFlags>,
    pub opened: Option<OwnedFd>,
}

impl BlockingWork for ReuseFile {
    fn run(&mut self) -> io::Result<()> {
        let found = fs::metadata(&self.from)?;
        if found.nlink() != 1
            || self.size.is_some_and(|size| size != found.len())
            || pipes::is_in_use(&self.from, || fs::File::open(&self.from))
        {
            return Err(io::Error::from_raw_os_error(libc::EMLINK));
        }
        fs::rename(&self.from, &self.to)?;
        // After a failure, the first write opens the file.
        self.opened = self.flags.and_then(|flags| open_uncached(&self.to, flags).ok());
        Ok(())
    }
}

/// Consumers may have read the file as a segment. A direct write would have to drop their pages first.
fn open_uncached(path: &Path, flags: OFlags) -> io::Result<OwnedFd> {
    let fd = rustix::fs::open(path, flags, Mode::empty())?;
    rustix::fs::fadvise(&fd, 0, None, Advice::DontNeed)?;
    Ok(fd)
}
