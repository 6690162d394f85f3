//! The data directory of a node. It is created if it is missing, and only one process at a time can hold it.

#![expect(
    clippy::disallowed_methods,
    reason = "driver: waits for the process that held the directory before"
)]

pub mod mounts;

use std::fs::{File, OpenOptions};
use std::io::{self, Read as _, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use highwater_shards::ids::ShardId;
use highwater_shards::log::disk::FolderName;
use highwater_shards::reactor::file_system;
use rustix::fs::{FlockOperation, flock};

/// Name of a marker file. If the file exists, the directory's metadata must not be used. The file contains the reason.
pub const OLDER_COPY: &str = "older-copy";
/// Name of the file that `highwater restore node` leaves in the directory.
pub const RESTORED: &str = "restored";
/// Name of the folder with the partitions' logs. It may be a disk of its own.
pub const PARTITIONS: &str = "partitions";
/// Name of the file that reserves the space for a start.
pub(crate) const RESERVE: &str = "reserve";
/// Name of the file that reserves the space for an evacuation. It lies in [`PARTITIONS`] if that is a disk of its own.
pub const EVACUATION_RESERVE: &str = "reserve.evacuation";
/// Name of the lock file. A process holds the data directory by locking this file.
pub const LOCK: &str = "LOCK";

/// How long a starting node waits for another process to release the directory. Scripts and supervisors
/// start a node right after they stopped or killed the previous process, which may take seconds to end.
const WAIT_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Why a node could not open and lock its data directory.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DataDirError {
    /// The wait for the directory's lock timed out, because another process still holds the lock.
    #[error(
        "the data directory {} is in use by process {pid}: stop it and any child that it has forked, or choose another \
         `storage.data_dir`", path.display()
    )]
    InUse {
        /// The data directory.
        path: PathBuf,
        /// The id of the process that holds the lock, or an empty text if it is not known.
        pid: String,
    },
    /// The directory or its lock file cannot be created, written or locked.
    #[error("the data directory {} cannot be used: {error}; it has to be a writable directory", path.display())]
    Unusable {
        /// The data directory.
        path: PathBuf,
        /// The operating system's error.
        error: io::Error,
    },
    /// A folder that was on a mount of its own is empty or missing.
    #[error(
        "{} was on a disk of its own, which is not there: mount that disk, and start the node again. If the disk is lost \
         and a new one is in its place, first create the empty file {}",
        folder.display(), folder.join(mounts::MARKER).display()
    )]
    #[non_exhaustive]
    NotMounted {
        /// The folder within the data directory.
        folder: PathBuf,
    },
    /// A folder has the marker of another folder, or of another node's disk.
    #[error(
        "{} holds {found}: mount each disk in its own place, and start the node again. Only if you are sure that the \
         folder has the right files, make the file {} empty instead",
        folder.display(), folder.join(mounts::MARKER).display()
    )]
    #[non_exhaustive]
    WronglyMounted {
        /// The folder within the data directory.
        folder: PathBuf,
        /// What its marker says that it is.
        found: String,
    },
}

/// A data directory that this process has locked. The kernel releases the lock when the process ends, even in a crash.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    lock: File,
}

impl Drop for DataDir {
    fn drop(&mut self) {
        // A child of this process may have a copy of the descriptor, which would keep the lock.
        let _ = flock(&self.lock, FlockOperation::Unlock);
    }
}

impl DataDir {
    /// Creates the directory if it is missing, and locks it. If another
    /// process holds it, waits some seconds for that process to end.
    ///
    /// # Errors
    /// When another process keeps holding the directory, or the directory cannot be created or written.
    pub fn hold(path: &Path) -> Result<Self, DataDirError> {
        Self::hold_within(path, WAIT_MAX)
    }

    /// Like [`Self::hold`], but waits at most `wait_max`.
    #[doc(hidden)]
    pub fn hold_within(path: &Path, wait_max: Duration) -> Result<Self, DataDirError> {
        let unusable = |error| DataDirError::Unusable { path: path.to_owned(), error };
        mounts::check(path)?;
        std::fs::create_dir_all(path).map_err(unusable)?;
        let name = path.join(LOCK);
        let mut lock = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(name)
            .map_err(unusable)?;
        let mut since = None;
        loop {
            match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
                Ok(()) => break,
                Err(rustix::io::Errno::WOULDBLOCK) => {}
                Err(error) => return Err(unusable(error.into())),
            }
            let now = Instant::now();
            if now - *since.get_or_insert(now) >= wait_max {
                return Err(DataDirError::InUse { path: path.to_owned(), pid: holder(&mut lock) });
            }
            if since == Some(now) {
                highwater_base::warn!(
                    "the data directory {} is in use by process {}; waiting up to {} s for that to end",
                    path.display(),
                    holder(&mut lock),
                    wait_max.as_secs()
                );
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        // The process id is only used in messages, and a full disk may have no room for it.
        let _ = lock
            .set_len(0)
            .and_then(|()| lock.rewind())
            .and_then(|()| write!(lock, "{}", std::process::id()));
        Ok(Self { path: path.to_owned(), lock })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the size of the file system, if it tells.
    pub fn disk_bytes(&self) -> Option<u64> {
        let disk = rustix::fs::statvfs(&self.path).ok()?;
        Some(disk.f_blocks.saturating_mul(disk.f_frsize)).filter(|&bytes| bytes > 0)
    }

    /// Returns the reason why no node may start from this directory, or `None` if a node may. For example, the
    /// directory may have turned out to be an outdated copy. The reason is stored in a file because a later start
    /// might not detect the problem again.
    pub fn refusal(&self) -> Option<StartRefusal> {
        StartRefusal::read(&self.path)
    }

    /// Returns why no user could start a node from `path`, without creating or locking the directory.
    pub fn obstacle(path: &Path) -> Option<String> {
        match path.ancestors().find(|at| at.exists()) {
            Some(file) if !file.is_dir() => {
                Some(format!("storage.data_dir: {} is not a folder", file.display()))
            }
            _ => {
                let refusal = StartRefusal::read(path).filter(|refusal| !refusal.is_fixed_by_replacing);
                let unmounted = mounts::check(path).err().map(|error| error.to_string());
                unmounted.or(refusal.map(|refusal| refusal.why))
            }
        }
    }

    /// Marks the data directory `path` as unusable, so that no node starts from its metadata again. The marker file
    /// contains the reason `why`.
    pub fn refuse(path: &Path, why: &str) {
        if let Err(error) = Self::try_refuse(path, why) {
            highwater_base::error!(
                "{}: do not start a node from here again; marking the data directory failed: {error}",
                path.display()
            );
        }
    }

    /// Like [`Self::refuse`]. The marker is whole or missing, since its words decide what the next start does.
    #[doc(hidden)]
    pub fn try_refuse(path: &Path, why: &str) -> io::Result<()> {
        let marker = path.join(OLDER_COPY);
        let write = || replace_file(&marker, &format!("{why} (noted in {})", marker.display()));
        write().or_else(|error| {
            if is_refusal(&error) && std::fs::remove_file(path.join(RESERVE)).is_ok() {
                return write();
            }
            Err(error)
        })
    }

    /// Returns the name of the folder with a shard's journal.
    pub fn journal_name(shard: ShardId) -> String {
        format!("journal-{shard}")
    }

    pub fn journal_of(&self, shard: ShardId) -> PathBuf {
        self.path.join(Self::journal_name(shard))
    }

    /// Returns the shard count that the directory was written with: the highest journal folder number plus one.
    pub fn journals(&self) -> io::Result<u16> {
        let mut count = 0;
        for entry in std::fs::read_dir(&self.path)? {
            let name = entry?.file_name();
            let number = name.to_str().and_then(|name| name.strip_prefix("journal-"));
            if let Some(number) = number.and_then(|number| number.parse::<u16>().ok())
                && !mounts::is_vacant(&self.path.join(&name))
            {
                count = count.max(number + 1);
            }
        }
        Ok(count)
    }

    /// Whether the directory contains partition logs. A disk that is mounted there brings other entries, such as
    /// `lost+found`.
    pub fn has_logs(&self) -> io::Result<bool> {
        match std::fs::read_dir(self.partitions()) {
            Ok(mut entries) => entries.try_fold(false, |found, entry| {
                // The folders of records that were set aside have an extension.
                let path = entry?.path();
                Ok(found || path.file_stem().and_then(|stem| FolderName::parse(stem.to_str()?)).is_some())
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Returns the folder that contains the folders of all partitions.
    pub fn partitions(&self) -> PathBuf {
        self.path.join(PARTITIONS)
    }
}

pub(crate) fn is_refusal(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Gives a small file this content durably. A crash leaves the old content or the new one.
pub(super) fn replace_file(path: &Path, text: &str) -> io::Result<()> {
    let draft = path.with_extension("new");
    let mut file = File::create(&draft)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    std::fs::rename(draft, path)?;
    File::open(path.with_file_name("."))?.sync_all()
}

/// Returns the size and the free bytes of the file system that has `folder`. As in `df`, blocks that are reserved for root
/// count as neither used nor free.
pub fn space(folder: &Path) -> Option<(u64, u64)> {
    let disk = rustix::fs::statvfs(folder).ok()?;
    let blocks = disk.f_blocks.saturating_sub(disk.f_bfree).saturating_add(disk.f_bavail);
    Some((blocks.saturating_mul(disk.f_frsize), disk.f_bavail.saturating_mul(disk.f_frsize)))
}

/// Returns the device on which `folder` lies, or will lie once it is created.
#[doc(hidden)]
pub fn device_of(folder: &Path) -> u64 {
    file_system::device_of(folder).unwrap_or(0)
}

/// The content of the file [`OLDER_COPY`].
#[derive(Debug)]
#[non_exhaustive]
pub struct StartRefusal {
    /// The reason, for the operator.
    pub why: String,
    /// Whether the metadata has two histories.
    pub is_diverged: bool,
    /// Whether the partition logs are usable. Those of an unfinished restore are not.
    pub is_fixed_by_replacing: bool,
}

impl StartRefusal {
    /// All releases store only the reason, so these words are part of the file's format.
    fn read(data_dir: &Path) -> Option<Self> {
        let marker = data_dir.join(OLDER_COPY);
        let mut why = std::fs::read_to_string(&marker).ok()?;
        if why.is_empty() {
            why = format!(
                "{} says that this node's metadata must not be used, but a full disk or a crash has left out why. Do not \
                 remove it. Move the data directory away, keep it, and replace the node or restore it",
                marker.display()
            );
        }
        let is_fixed_by_replacing = why.contains("`highwater cluster replace ");
        Some(Self { is_diverged: why.starts_with(crate::raft::DIVERGED), is_fixed_by_replacing, why })
    }
}

/// Returns the id of the process that holds the lock, for messages. Returns an empty text if the id is not known.
fn holder(lock: &mut File) -> String {
    let mut pid = String::new();
    let _ = lock.rewind().and_then(|()| lock.read_to_string(&mut pid));
    pid.trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_whose_holder_is_ending_is_waited_for() {
        let path = std::env::temp_dir().join(format!("highwater-data-dir-going-{}", std::process::id()));
        let held = DataDir::hold(&path).unwrap();
        let next = std::thread::scope(|scope| {
            let next = scope.spawn(|| DataDir::hold_within(&path, Duration::from_secs(600)));
            std::thread::sleep(5 * POLL_INTERVAL);
            assert!(!next.is_finished(), "it waits");
            drop(held);
            next.join().unwrap()
        });
        next.unwrap();
        std::fs::remove_dir_all(&path).unwrap();
    }

    #[test]
    fn a_directory_is_held_once_and_free_again_when_let_go() {
        let path = std::env::temp_dir().join(format!("highwater-data-dir-{}", std::process::id()));
        let held = DataDir::hold(&path).unwrap();
        let second = DataDir::hold_within(&path, Duration::ZERO);
        let pid = std::process::id().to_string();
        assert!(matches!(&second, Err(DataDirError::InUse { pid: p, .. }) if *p == pid), "{second:?}");
        drop(held);
        DataDir::hold(&path).unwrap();
        std::fs::remove_dir_all(&path).unwrap();
    }

    #[test]
    fn a_file_in_its_place_is_refused() {
        let path = std::env::temp_dir().join(format!("highwater-no-dir-{}", std::process::id()));
        std::fs::write(&path, "x").unwrap();
        assert!(matches!(DataDir::hold(&path), Err(DataDirError::Unusable { .. })));
        std::fs::remove_file(&path).unwrap();
    }
}
