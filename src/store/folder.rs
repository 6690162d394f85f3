//! The file system abstraction that databases and snapshots use: a folder and its files.
//!
//! The implementations in this module do real I/O. The simulator implements the traits on its own simulated disk.

use std::fmt::Debug;
use std::fs::{self, OpenOptions};
use std::io;
use std::ops::Bound;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use highwater_shards::refusals::Feature;
use redb::backends::FileBackend;
use redb::{BackendError, DatabaseError, StorageBackend};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

use super::direct::DirectFile;
use highwater_base::descriptors::wait_to_open;

/// Size of a database's write-ahead file in bytes. The database's main file is flushed whenever the write-ahead file is
/// full. Opening the database replays up to this many bytes.
pub const ROUND_BYTES: u64 = 16 * 1024 * 1024;

/// Size in bytes of a newly created journal, which is the write-ahead file for the Raft log. When the journal is full,
/// one transaction moves the journal's contents into the log's database. At this size, the transaction blocks the
/// database for a few milliseconds.
const JOURNAL_BYTES: u64 = 512 * 1024;

/// A folder with files. Creating, renaming or removing a file becomes durable when the folder is synced.
pub trait Folder: Debug + Send + Sync + 'static {
    /// Returns the folder's path, for messages.
    fn path(&self) -> &Path;
    /// Whether the folder has a file of this name.
    fn exists(&self, name: &str) -> io::Result<bool>;
    /// Opens a file for a database, or creates an empty one.
    fn backend(&self, name: &str) -> Result<Backend, DatabaseError>;
    /// Opens a file for synchronous writes: each write is durable when it returns. Creates the file if it is missing.
    /// Offsets, lengths and memory addresses of writes must be multiples of 4 KiB.
    fn direct(&self, name: &str) -> io::Result<Backend>;
    /// Returns the size in bytes to use for a database's write-ahead file. The database's main file is flushed whenever
    /// the write-ahead file is full.
    fn round_bytes(&self) -> u64 {
        ROUND_BYTES
    }
    /// Returns the size in bytes with which the Raft log's write-ahead file (its journal) is created.
    fn journal_bytes(&self) -> u64 {
        JOURNAL_BYTES
    }
    /// Opens a file for reading. Returns `None` if there is no file of that name.
    fn open(&self, name: &str) -> io::Result<Option<Arc<dyn File>>>;
    /// Creates a file. An existing file of that name is removed, but stays readable through open handles.
    fn create(&self, name: &str) -> io::Result<Arc<dyn File>>;
    /// Removes a file if there is one.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Renames a file. If `to` already exists, that file is replaced, but stays readable through open handles.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Makes the creation, renaming and removal of files durable, but not the files' content.
    fn sync(&self) -> io::Result<()>;
}

/// An open file that is read and written at explicit offsets.
pub trait File: Debug + Send + Sync + 'static {
    /// Returns the size of the file in bytes.
    fn size(&self) -> io::Result<u64>;
    /// Fills `bytes` with the file's content from `offset` on.
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()>;
    /// Writes all of `bytes` at `offset`.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Makes the file's content and size durable (fsync).
    fn sync(&self) -> io::Result<()>;
}

/// A file that holds a database or a journal.
#[derive(Debug)]
pub struct Backend {
    inner: Box<dyn StorageBackend>,
    /// A second handle to the file, used to preallocate its blocks. `None` if the backend cannot preallocate.
    file: Option<fs::File>,
}

impl Backend {
    /// Wraps a redb storage backend, without preallocating disk blocks for it.
    pub fn new(inner: impl StorageBackend) -> Self {
        Self { inner: Box::new(inner), file: None }
    }

    /// Preallocates the file's blocks up to `len`, so that the node can start even on a full disk. Without
    /// preallocation the file would be sparse, and writing into a hole needs free space.
    fn preallocate(&self, len: u64) -> io::Result<()> {
        let mode = FallocateFlags::KEEP_SIZE | FallocateFlags::from_bits_retain(Feature::Fallocate.spoiler());
        match self.file.as_ref().filter(|_| len > 0).map(|file| fallocate(file, mode, 0, len)) {
            Some(Err(Errno::NOSPC | Errno::DQUOT)) => Err(io::ErrorKind::StorageFull.into()),
            // If the file system cannot allocate blocks in advance, writing allocates them.
            None | Some(Ok(()) | Err(_)) => Ok(()),
        }
    }
}

impl StorageBackend for Backend {
    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.inner.read(offset, out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.preallocate(len)?;
        self.inner.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.inner.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.inner.write(offset, data)
    }

    fn close(&self) -> io::Result<()> {
        self.inner.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.inner.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.inner.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.inner.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.inner.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.inner.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.inner.query_lock_range(start, end)
    }
}

/// A folder of the file system.
#[derive(Clone, Debug)]
#[doc(hidden)]
pub struct FsFolder(PathBuf);

impl FsFolder {
    /// Returns a handle to a folder that exists.
    pub fn at(path: &Path) -> Self {
        Self(path.to_owned())
    }

    /// Creates the folder if it is missing, and returns a handle to it.
    pub fn make(path: &Path) -> io::Result<Self> {
        fs::create_dir_all(path)?;
        Ok(Self::at(path))
    }

    /// Replaces a file durably. After a crash it has either its old content or the new one.
    pub fn replace(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let new = format!("{name}.new");
        let file = self.create(&new)?;
        file.write_at(bytes, 0)?;
        file.sync()?;
        self.rename(&new, name)?;
        self.sync()
    }

    /// Makes the folder's entry in its parent directory durable.
    pub fn sync_parent(&self) -> io::Result<()> {
        self.0.parent().map_or(Ok(()), |parent| wait_to_open(parent, fs::File::open)?.sync_all())
    }
}

impl Folder for FsFolder {
    fn path(&self) -> &Path {
        &self.0
    }

    fn exists(&self, name: &str) -> io::Result<bool> {
        self.0.join(name).try_exists()
    }

    fn backend(&self, name: &str) -> Result<Backend, DatabaseError> {
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).create(true).truncate(false).open(self.0.join(name))?;
        let backend = Backend { inner: Box::new(FileBackend::new(file.try_clone()?)?), file: Some(file) };
        // A file from an earlier release may lack blocks. If the disk is full, the file stays as it is.
        let _ = backend.preallocate(backend.len()?);
        Ok(backend)
    }

    fn direct(&self, name: &str) -> io::Result<Backend> {
        Ok(Backend::new(DirectFile::open(&self.0.join(name))?))
    }

    fn open(&self, name: &str) -> io::Result<Option<Arc<dyn File>>> {
        match wait_to_open(&self.0.join(name), fs::File::open) {
            Ok(file) => Ok(Some(Arc::new(file))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn File>> {
        self.remove(name)?;
        let file = wait_to_open(&self.0.join(name), fs::File::create_new)?;
        Ok(Arc::new(file))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        match fs::remove_file(self.0.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.0.join(from), self.0.join(to))
    }

    fn sync(&self) -> io::Result<()> {
        wait_to_open(&self.0, fs::File::open)?.sync_all()
    }
}

impl File for fs::File {
    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_exact_at(bytes, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_all()
    }
}
