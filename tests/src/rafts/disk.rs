//! The simulated disk of one Raft node: a directory that holds the log database and the snapshot files.
//!
//! Power can fail at any disk operation. After a power loss:
//! - Synced data survives.
//! - Each sector of an unsynced write may or may not survive.
//! - Of the creates, renames and removes since the last directory sync, a random prefix survives.
//!
//! Each boot of the node gets a new handle to the disk. After a power loss, all operations on the old handle fail.

#![expect(clippy::disallowed_types, reason = "a file of redb has to be shareable between threads")]

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::ops::Bound;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};

use highwater::raft::host::{Backend, File, Folder};
use redb::{BackendError, DatabaseError, StorageBackend};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::rng::Rng;

const SECTOR: usize = 512;
/// The Raft log database flushes its main file each time this many bytes have gone to its write-ahead file.
/// The value is small, so that every run has many flushes.
const ROUND_BYTES: u64 = 256 * 1024;
const JOURNAL_BYTES: u64 = 8 * BLOCK as u64;
/// Alignment of direct writes, in bytes.
const BLOCK: usize = 4096;

/// Selects which kinds of sync the disk skips while still reporting success.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SkippedSyncs {
    /// Whether file syncs are skipped. After this flag is cleared, a file's next sync also persists the skipped writes.
    pub files: bool,
    /// Whether syncs of the folder do nothing.
    pub folder: bool,
}

/// A handle to a node's disk. The handle stops working when the node loses power.
#[derive(Clone)]
pub struct RaftSimDisk {
    state: Arc<Mutex<RaftDiskState>>,
    incarnation: u64,
}

struct RaftDiskState {
    /// Number of times that the disk was powered on. A disk handle from an earlier power-on fails all operations.
    incarnation: u64,
    powered: bool,
    files: BTreeMap<u64, SimFileData>,
    names: BTreeMap<String, u64>,
    durable_names: BTreeMap<String, u64>,
    /// Changes of file names since the last sync of the folder, oldest first.
    renamings: Vec<DirectoryChange>,
    next_file: u64,
    ops: u64,
    /// The power is lost at the disk operation with this number; `None` if no power loss is planned.
    ends_at: Option<u64>,
    full: bool,
    skipped_syncs: SkippedSyncs,
    rng: Rng,
    hash: u64,
    crashes: u64,
    lost_writes: u64,
}

/// All files of a disk at one moment, as a snapshot of a file system has them.
pub struct DiskSnapshot(BTreeMap<String, Vec<u8>>);

#[derive(Clone)]
enum DirectoryChange {
    Put { name: String, file: u64 },
    Remove { name: String },
    Rename { from: String, to: String },
}

impl DirectoryChange {
    fn apply(&self, names: &mut BTreeMap<String, u64>) {
        match self {
            Self::Put { name, file } => {
                names.insert(name.clone(), *file);
            }
            Self::Remove { name } => {
                names.remove(name);
            }
            Self::Rename { from, to } => {
                if let Some(file) = names.remove(from) {
                    names.insert(to.clone(), file);
                }
            }
        }
    }
}

#[derive(Default)]
struct SimFileData {
    synced: Vec<u8>,
    /// The content that readers see, synced or not.
    current: Vec<u8>,
    unsynced: Vec<UnsyncedChange>,
}

enum UnsyncedChange {
    Write { at: usize, bytes: Vec<u8> },
    Size(usize),
}

impl UnsyncedChange {
    fn apply(&self, data: &mut Vec<u8>) {
        match self {
            Self::Write { at, bytes } => {
                if data.len() < at + bytes.len() {
                    data.resize(at + bytes.len(), 0);
                }
                data[*at..at + bytes.len()].copy_from_slice(bytes);
            }
            Self::Size(size) => data.resize(*size, 0),
        }
    }
}

fn gone() -> io::Error {
    io::Error::other("the power is gone")
}

fn place(offset: u64) -> usize {
    usize::try_from(offset).expect("a simulated file is small")
}

impl RaftDiskState {
    /// Simulates a power loss. Keeps what is synced, and a random part of the rest.
    fn crash(&mut self) {
        self.powered = false;
        self.ends_at = None;
        self.skipped_syncs = SkippedSyncs::default();
        self.crashes += 1;
        let kept = self.rng.index(self.renamings.len() + 1);
        for naming in self.renamings.drain(..).take(kept) {
            naming.apply(&mut self.durable_names);
        }
        self.names.clone_from(&self.durable_names);
        let names = &self.names;
        self.files.retain(|file, _| names.values().any(|named| named == file));
        for data in self.files.values_mut() {
            // Some files lose all unsynced sectors, and some none.
            let kept_per_mille = *self.rng.pick(&[0, 200, 500, 800, 1000]);
            for change in data.unsynced.drain(..) {
                match &change {
                    UnsyncedChange::Size(_) => change.apply(&mut data.synced),
                    UnsyncedChange::Write { at, bytes } => {
                        for (n, sector) in bytes.chunks(SECTOR).enumerate() {
                            if self.rng.chance(kept_per_mille) {
                                let at = at + n * SECTOR;
                                UnsyncedChange::Write { at, bytes: sector.to_vec() }.apply(&mut data.synced);
                            } else {
                                self.lost_writes += 1;
                            }
                        }
                    }
                }
            }
            data.current.clone_from(&data.synced);
        }
    }

    fn note(&mut self, what: &str, numbers: [u64; 2], bytes: &[u8]) {
        self.hash = xxh3_64_with_seed(what.as_bytes(), self.hash ^ numbers[0].rotate_left(32) ^ numbers[1]);
        self.hash = xxh3_64_with_seed(bytes, self.hash);
    }
}

impl RaftSimDisk {
    pub fn new(rng: Rng) -> Self {
        let state = RaftDiskState {
            incarnation: 0,
            powered: false,
            files: BTreeMap::new(),
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            renamings: Vec::new(),
            next_file: 0,
            ops: 0,
            ends_at: None,
            full: false,
            skipped_syncs: SkippedSyncs::default(),
            rng,
            hash: 0,
            crashes: 0,
            lost_writes: 0,
        };
        Self { state: Arc::new(Mutex::new(state)), incarnation: 0 }
    }

    fn state(&self) -> MutexGuard<'_, RaftDiskState> {
        self.state.lock().expect("nothing panics while it holds the disk")
    }

    /// Switches the power on again. Returns the handle for the next incarnation of the node.
    pub fn power_on(&self) -> Self {
        let mut state = self.state();
        assert!(!state.powered, "the last incarnation has ended");
        state.powered = true;
        state.incarnation += 1;
        Self { state: Arc::clone(&self.state), incarnation: state.incarnation }
    }

    /// Simulates a power loss, unless this incarnation has already lost its power.
    pub fn crash(&self) {
        let mut state = self.state();
        if state.powered && state.incarnation == self.incarnation {
            state.crash();
        }
    }

    pub fn copy(&self) -> DiskSnapshot {
        let state = self.state();
        DiskSnapshot(
            state
                .names
                .iter()
                .map(|(name, file)| (name.clone(), state.files[file].current.clone()))
                .collect(),
        )
    }

    /// Replaces all files with those of `copy`.
    pub fn restore(&self, copy: DiskSnapshot) {
        let mut state = self.state();
        assert!(!state.powered, "a copy is put back while the node is down");
        state.files.clear();
        state.names.clear();
        for (name, bytes) in copy.0 {
            state.next_file += 1;
            let file = state.next_file;
            state
                .files
                .insert(file, SimFileData { synced: bytes.clone(), current: bytes, unsynced: Vec::new() });
            state.names.insert(name, file);
        }
        state.next_file += 1;
        state.durable_names = state.names.clone();
    }

    /// Plans a power loss at the `ops`-th disk operation after this call.
    pub fn crash_after(&self, ops: u64) {
        let mut state = self.state();
        state.ends_at = Some(state.ops + ops);
    }

    /// Cancels a planned power loss.
    pub fn crash_never(&self) {
        self.state().ends_at = None;
    }

    /// Whether this incarnation still has power.
    pub fn is_powered(&self) -> bool {
        let state = self.state();
        state.powered && state.incarnation == self.incarnation
    }

    pub fn set_full(&self, full: bool) {
        self.state().full = full;
    }

    pub fn is_full(&self) -> bool {
        self.state().full
    }

    pub fn set_lies(&self, skipped_syncs: SkippedSyncs) {
        self.state().skipped_syncs = skipped_syncs;
    }

    /// Returns a hash over all disk operations so far.
    pub fn hash(&self) -> u64 {
        self.state().hash
    }

    /// Returns the number of disk operations, of power losses, and of sectors lost to power losses.
    pub fn counts(&self) -> [u64; 3] {
        let state = self.state();
        [state.ops, state.crashes, state.lost_writes]
    }

    /// Runs one disk operation. It fails if the power is lost before it
    /// or during it; in the latter case it may still have an effect.
    fn op<T>(
        &self,
        what: &str,
        numbers: [u64; 2],
        bytes: &[u8],
        f: impl FnOnce(&mut RaftDiskState) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut state = self.state();
        if !state.powered || state.incarnation != self.incarnation {
            return Err(gone());
        }
        state.ops += 1;
        state.note(what, numbers, bytes);
        if state.ends_at.is_some_and(|end| state.ops >= end) {
            if state.rng.flip() {
                // The result does not matter, since the caller is gone.
                let _ = f(&mut state);
            }
            state.crash();
            return Err(gone());
        }
        f(&mut state)
    }

    fn change(&self, file: u64, what: &str, change: UnsyncedChange) -> io::Result<()> {
        let (numbers, bytes) = match &change {
            UnsyncedChange::Write { at, bytes } => ([file, *at as u64], bytes.clone()),
            UnsyncedChange::Size(size) => ([file, *size as u64], Vec::new()),
        };
        self.op(what, numbers, &bytes, |state| {
            if state.full {
                return Err(io::ErrorKind::StorageFull.into());
            }
            let Some(data) = state.files.get_mut(&file) else { return Err(gone()) };
            change.apply(&mut data.current);
            data.unsynced.push(change);
            Ok(())
        })
    }

    fn sync_file(&self, file: u64) -> io::Result<()> {
        self.op("sync", [file, 0], &[], |state| {
            if state.full {
                return Err(io::ErrorKind::StorageFull.into());
            }
            let skipped_syncs = state.skipped_syncs.files;
            let Some(data) = state.files.get_mut(&file) else { return Err(gone()) };
            if !skipped_syncs {
                for change in data.unsynced.drain(..) {
                    change.apply(&mut data.synced);
                }
            }
            Ok(())
        })
    }

    fn read_file(&self, file: u64, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let state = self.state();
        if !state.powered || state.incarnation != self.incarnation {
            return Err(gone());
        }
        let data = state.files.get(&file).ok_or_else(gone)?;
        let at = place(offset);
        let bytes = data.current.get(at..at + out.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        out.copy_from_slice(bytes);
        Ok(())
    }

    fn size_of(&self, file: u64) -> io::Result<u64> {
        let state = self.state();
        if !state.powered || state.incarnation != self.incarnation {
            return Err(gone());
        }
        Ok(state.files.get(&file).ok_or_else(gone)?.current.len() as u64)
    }

    fn make(&self, name: &str) -> io::Result<SimFile> {
        let file = self.op("create", [0, 0], name.as_bytes(), |state| {
            if state.full {
                return Err(io::ErrorKind::StorageFull.into());
            }
            let file = state.next_file;
            state.next_file += 1;
            state.files.insert(file, SimFileData::default());
            state.rename(DirectoryChange::Put { name: name.to_owned(), file });
            Ok(file)
        })?;
        Ok(SimFile { disk: self.clone(), file })
    }

    fn find_or_make(&self, name: &str) -> io::Result<SimFile> {
        match self.find(name)? {
            Some(file) => Ok(file),
            None => self.make(name),
        }
    }

    fn find(&self, name: &str) -> io::Result<Option<SimFile>> {
        let state = self.state();
        if !state.powered || state.incarnation != self.incarnation {
            return Err(gone());
        }
        let file = state.names.get(name).copied();
        Ok(file.map(|file| SimFile { disk: self.clone(), file }))
    }
}

impl RaftDiskState {
    fn rename(&mut self, naming: DirectoryChange) {
        naming.apply(&mut self.names);
        self.renamings.push(naming);
    }
}

impl fmt::Debug for RaftSimDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RaftSimDisk").field("incarnation", &self.incarnation).finish_non_exhaustive()
    }
}

/// An open file.
#[derive(Debug)]
struct SimFile {
    disk: RaftSimDisk,
    file: u64,
}

impl Folder for RaftSimDisk {
    fn path(&self) -> &Path {
        Path::new("raft")
    }

    fn exists(&self, name: &str) -> io::Result<bool> {
        Ok(self.find(name)?.is_some())
    }

    fn backend(&self, name: &str) -> Result<Backend, DatabaseError> {
        Ok(Backend::new(self.find_or_make(name)?))
    }

    fn direct(&self, name: &str) -> io::Result<Backend> {
        Ok(Backend::new(SimDirectFile(self.find_or_make(name)?)))
    }

    fn round_bytes(&self) -> u64 {
        ROUND_BYTES
    }

    fn journal_bytes(&self) -> u64 {
        JOURNAL_BYTES
    }

    fn open(&self, name: &str) -> io::Result<Option<Arc<dyn File>>> {
        Ok(self.find(name)?.map(|file| Arc::new(file) as Arc<dyn File>))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(self.make(name)?))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.op("remove", [0, 0], name.as_bytes(), |state| {
            if state.names.contains_key(name) {
                state.rename(DirectoryChange::Remove { name: name.to_owned() });
            }
            Ok(())
        })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.op("rename", [0, 0], from.as_bytes(), |state| {
            if !state.names.contains_key(from) {
                return Err(io::ErrorKind::NotFound.into());
            }
            state.rename(DirectoryChange::Rename { from: from.to_owned(), to: to.to_owned() });
            Ok(())
        })
    }

    fn sync(&self) -> io::Result<()> {
        self.op("sync folder", [0, 0], &[], |state| {
            if !state.skipped_syncs.folder {
                state.renamings.clear();
                state.durable_names = state.names.clone();
            }
            Ok(())
        })
    }
}

impl File for SimFile {
    fn size(&self) -> io::Result<u64> {
        self.disk.size_of(self.file)
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.disk.read_file(self.file, offset, bytes)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let change = UnsyncedChange::Write { at: place(offset), bytes: bytes.to_vec() };
        self.disk.change(self.file, "write", change)
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.sync_file(self.file)
    }
}

impl StorageBackend for SimFile {
    fn len(&self) -> io::Result<u64> {
        self.disk.size_of(self.file)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.disk.read_file(self.file, offset, out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.disk.change(self.file, "size", UnsyncedChange::Size(place(len)))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.disk.sync_file(self.file)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        File::write_at(self, data, offset)
    }

    fn try_lock_range(&self, _start: Bound<u64>, _end: Bound<u64>) -> Result<bool, BackendError> {
        Err(BackendError::Unsupported)
    }
}

/// A file whose writes are durable when they return. A power loss during a write may leave a part of it.
#[derive(Debug)]
struct SimDirectFile(SimFile);

impl StorageBackend for SimDirectFile {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.0.read(offset, out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)?;
        self.0.sync_data()
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        assert!(place(offset).is_multiple_of(BLOCK), "direct writes begin on blocks");
        assert!(data.len().is_multiple_of(BLOCK), "direct writes are whole blocks");
        assert!(data.as_ptr().addr().is_multiple_of(BLOCK), "direct writes come from aligned memory");
        StorageBackend::write(&self.0, offset, data)?;
        self.0.sync_data()
    }
}
