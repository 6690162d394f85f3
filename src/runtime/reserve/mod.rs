//! Files in the data directory that reserve disk space, so that a node can start and delete topics on a full disk.
//!
//! Only a running node can delete topics to free space, so startup must succeed on a full disk. Startup writes little,
//! but the metadata databases may have to grow, as they may for a deletion. The node therefore creates reserve
//! files, if enough space is free. Each start on a full disk releases one, and so does a running node whose metadata meets
//! the full disk.
//!
//! A file system that copies on write needs room for every write, even to a preallocated database, so it gets more files.
//!
//! A trial decides whether the disk is full, since its free space shows neither a quota nor a lack of inodes.
//!
//! One more file holds the room that the shards need to free space: see [`evacuation`].

mod evacuation;

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use highwater_base::blocking::spawn_blocking;
use highwater_base::task::spawn;
use highwater_shards::log::room::Shortage;
use highwater_shards::log::storage::space::DiskSpace;
use highwater_shards::reactor::room;
use highwater_shards::refusals::Feature;
use highwater_shards::time::Instant;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{RngCore as _, SeedableRng as _};
use rustix::fs::{FallocateFlags, fallocate, statfs, statvfs, syncfs};
use rustix::io::Errno;
use tokio::task::JoinHandle;

use self::evacuation::EvacuationReserve;
use crate::data_dir::{RESERVE, is_refusal};

/// The first is released last, and only by a start.
pub const NAMES: [&str; 4] = [RESERVE, "reserve.1", "reserve.2", "reserve.3"];
/// The size of each file. It far exceeds what the node writes to its databases at startup.
const BYTES: u64 = 4 << 20;
/// How much is written at a time where a file cannot be preallocated.
const PIECE_BYTES: u64 = 1 << 20;
/// The free space that a start needs to create a file.
const START_FREE_BYTES_MIN: u64 = 4 * BYTES;
/// The same for a running node, whose journals need the first space that returns.
const REFILL_FREE_BYTES_MIN: u64 = 32 * BYTES;
/// The types that `statfs` reports.
const ZFS: u32 = 0x2fc1_2fc1;
const BTRFS: u32 = 0x9123_683e;
const BCACHEFS: u32 = 0xca45_1a4e;
const FUSE: u32 = 0x6573_5546;
/// How long released space may take to show.
const RELEASE_WAIT_MAX: Duration = Duration::from_secs(1);
/// ZFS frees space only when it commits a transaction group, every 5 to 30 seconds. No flush hastens that.
const ZFS_RELEASE_WAIT_MAX: Duration = Duration::from_secs(40);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Gives the metadata log the time to try again before another file is released.
const TEND_PAUSE: Duration = Duration::from_secs(2);

/// The reserve of a running node. The control core owns it, and leaves the files to other threads.
pub struct Reserve {
    files: Arc<ReserveFiles>,
    work: Option<JoinHandle<io::Result<()>>>,
    due: Instant,
    evacuation: EvacuationReserve,
    space: DiskSpace,
    /// When a write of the metadata was last refused, while that counts.
    refused_at: Option<Instant>,
}

impl Reserve {
    /// Reserves disk space if enough is free. On a full disk, releases some so that the node can start.
    pub fn prepare(data_dir: &Path, space: &DiskSpace) -> Self {
        let files = ReserveFiles::new(data_dir, file_system_of(data_dir));
        report(room::measure(data_dir, Some(START_FREE_BYTES_MIN)).and_then(|room| {
            if let Some(shortage) = room.shortage {
                highwater_base::warn!(path = %data_dir.display(), "disk full: {shortage}; delete a topic or {}", shortage.remedy());
                space.doubt();
            }
            files.on_start(room.free_bytes)
        }));
        let evacuation = EvacuationReserve::prepare(data_dir, space);
        Self {
            files: Arc::new(files),
            work: None,
            due: Instant::ZERO,
            evacuation,
            space: space.clone(),
            refused_at: None,
        }
    }

    /// Releases a file while the metadata has no room, and replaces missing ones once there is plenty.
    pub fn tend(&mut self, now: Instant, is_metadata_refused: bool) {
        self.evacuation.tend(now);
        if is_metadata_refused {
            self.refused_at = Some(now);
        }
        if self.work.take_if(|work| work.is_finished()).is_some() {
            self.due = now + TEND_PAUSE;
        }
        if self.work.is_some() {
            return;
        }
        if self.refused_at.take_if(|at| *at + TEND_PAUSE <= now).is_some() {
            self.space.set_metadata_shortage(None);
        }
        let may_refill = self.files.needs_refill.load(Ordering::Relaxed) && self.space.shortage().is_none();
        if (is_metadata_refused || may_refill) && now >= self.due {
            let (files, space) = (Arc::clone(&self.files), self.space.clone());
            self.work =
                Some(spawn(spawn_blocking(move || report(look(&files, &space, is_metadata_refused)))));
        }
    }
}

fn look(files: &ReserveFiles, space: &DiskSpace, is_metadata_refused: bool) -> io::Result<()> {
    let room = room::measure(&files.folder, is_metadata_refused.then_some(BYTES))?;
    if is_metadata_refused {
        // The log may have a disk of its own.
        let of_log = || room::measure(&files.folder.join(crate::raft::FOLDER), Some(BYTES)).ok()?.shortage;
        let shortage = room.shortage.or_else(of_log).unwrap_or(Shortage::Bytes);
        if space.shortage() < Some(shortage) {
            highwater_base::error!(
                "disk full: the metadata cannot be written, because {shortage}; {}",
                shortage.remedy()
            );
        }
        space.set_metadata_shortage(Some(shortage));
    }
    files.on_look(room.free_bytes, is_metadata_refused)
}

/// The node goes on without a reserve.
fn report(result: io::Result<()>) {
    if let Err(error) = result {
        highwater_base::warn!(%error, "cannot reserve disk space for a start on a full disk");
    }
}

struct ReserveFiles {
    folder: PathBuf,
    paths: Vec<PathBuf>,
    needs_refill: AtomicBool,
}

impl ReserveFiles {
    fn new(folder: &Path, file_system: u32) -> Self {
        let copies_on_write = matches!(file_system, ZFS | BTRFS | BCACHEFS);
        let names = &NAMES[..if copies_on_write { NAMES.len() } else { 2 }];
        let paths = names.iter().map(|name| folder.join(name)).collect();
        Self { folder: folder.into(), paths, needs_refill: false.into() }
    }

    fn on_start(&self, free: u64) -> io::Result<()> {
        let is_released = free < BYTES && self.release(&self.paths)?;
        self.refill(free, START_FREE_BYTES_MIN)?;
        if !is_released && free < START_FREE_BYTES_MIN && !holds_space(&self.paths[0]) {
            highwater_base::warn!(
                path = %self.folder.display(),
                "no room to reserve disk space, so a start may fail while the disk is full; free some disk space"
            );
        }
        Ok(())
    }

    fn on_look(&self, free: u64, is_metadata_refused: bool) -> io::Result<()> {
        if is_metadata_refused && free < BYTES {
            self.release(&self.paths[1..])?;
        }
        self.refill(if is_metadata_refused { 0 } else { free }, REFILL_FREE_BYTES_MIN)
    }

    /// Creates the missing files as long as `free_min` bytes are free and the disk takes them. After another error,
    /// only a start tries again.
    fn refill(&self, mut free: u64, free_min: u64) -> io::Result<()> {
        self.needs_refill.store(false, Ordering::Relaxed);
        for path in self.paths.iter().filter(|path| !holds_space(path)) {
            if free < free_min {
                self.needs_refill.store(true, Ordering::Relaxed);
                break;
            }
            if let Err(error) = File::create(path).and_then(fill) {
                // The file may not have been created.
                let _ = fs::remove_file(path);
                self.needs_refill.store(is_refusal(&error), Ordering::Relaxed);
                return if is_refusal(&error) { Ok(()) } else { Err(error) };
            }
            free -= BYTES;
        }
        Ok(())
    }

    /// Removes the last of `paths` that exists, and waits for its space. Returns whether there was one.
    fn release(&self, paths: &[PathBuf]) -> io::Result<bool> {
        let Some(path) = paths.iter().rfind(|path| path.exists()) else { return Ok(false) };
        if remove_and_wait(&self.folder, path)? {
            highwater_base::warn!(
                path = %path.display(),
                "disk full: released space that was reserved; delete a topic or free some disk space"
            );
        } else {
            highwater_base::warn!(
                path = %path.display(),
                "disk full, and releasing reserved space gave no room: a snapshot holds it, a quota is exceeded by \
                 more, or another writer took it; enlarge the disk or its quota, or free some disk space"
            );
        }
        Ok(true)
    }
}

fn file_system_of(folder: &Path) -> u32 {
    statfs(folder).map_or(0, |disk| disk.f_type as u32)
}

fn free_bytes(folder: &Path) -> io::Result<u64> {
    let disk = statvfs(folder)?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Removes `file` from `folder`, and waits for its space. Returns whether more is free than before.
fn remove_and_wait(folder: &Path, file: &Path) -> io::Result<bool> {
    let (opened, free_blocks) = (File::open(folder)?, statvfs(folder)?.f_bfree);
    fs::remove_file(file)?;
    // The space is free only once the removal is durable. For btrfs, the flush of a folder is not enough.
    opened.sync_all()?;
    let has_room = || statvfs(folder).is_ok_and(|disk| disk.f_bfree > free_blocks);
    if !has_room() {
        highwater_base::info!("disk full: waiting for the file system to free reserved space");
        syncfs(&opened)?;
    }
    let is_slow = matches!(file_system_of(folder), ZFS | FUSE);
    Ok(wait_until(if is_slow { ZFS_RELEASE_WAIT_MAX } else { RELEASE_WAIT_MAX }, has_room))
}

#[expect(clippy::disallowed_methods, reason = "driver: waits for the file system, on no shard's thread")]
fn wait_until(wait_max: Duration, is_done: impl Fn() -> bool) -> bool {
    for _ in 0..wait_max.as_millis() / RELEASE_POLL_INTERVAL.as_millis() {
        if is_done() {
            return true;
        }
        std::thread::sleep(RELEASE_POLL_INTERVAL);
    }
    false
}

/// Whether the file has blocks for its size. An earlier release may have left a sparse one.
fn holds_space(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|file| has_blocks(&file, BYTES))
}

fn has_blocks(file: &fs::Metadata, bytes: u64) -> bool {
    // The layout of a ZFS pool can make a file count for a little less than its size.
    file.len() >= bytes && file.blocks() * 512 >= bytes / 4 * 3
}

/// Gives the file its blocks.
fn fill(file: File) -> io::Result<()> {
    if !preallocate(&file, BYTES)? {
        write_noise(file, BYTES, || true)?;
    }
    Ok(())
}

/// Returns false if the file system gives no blocks in advance. ZFS only checks the free space and sets the size.
fn preallocate(file: &File, bytes: u64) -> io::Result<bool> {
    match fallocate(file, FallocateFlags::from_bits_retain(Feature::Fallocate.spoiler()), 0, bytes) {
        Ok(()) => Ok(has_blocks(&file.metadata()?, bytes)),
        Err(Errno::OPNOTSUPP) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Writes random bytes, because zeros may be compressed or deduplicated. Asks `may_go_on` before each piece, and returns
/// whether all were written.
fn write_noise(mut file: File, bytes: u64, may_go_on: impl Fn() -> bool) -> io::Result<bool> {
    let mut random = Xoshiro256PlusPlus::from_seed(crate::entropy::entropy()?);
    let mut piece = vec![0; PIECE_BYTES as usize];
    for position in (0..bytes).step_by(piece.len()) {
        if !may_go_on() {
            return Ok(false);
        }
        random.fill_bytes(&mut piece);
        file.write_all(&piece[..PIECE_BYTES.min(bytes - position) as usize])?;
    }
    file.sync_all()?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the files of a reserve in a new folder.
    fn reserve(name: &str, file_system: u32) -> ReserveFiles {
        let dir = std::env::temp_dir().join(format!("highwater-reserve-{name}-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        ReserveFiles::new(&dir, file_system)
    }

    fn held(files: &ReserveFiles) -> usize {
        NAMES.iter().filter(|name| holds_space(&files.folder.join(name))).count()
    }

    #[test]
    fn space_is_set_aside_while_there_is_some_and_given_up_when_there_is_none() {
        let files = reserve("start", 0);
        files.on_start(2 * BYTES).unwrap();
        assert_eq!(held(&files), 0, "the last space is not taken");
        for (free, expected) in [(4 * BYTES, 1), (2 * BYTES, 1), (u64::MAX, 2)] {
            files.on_start(free).unwrap();
            assert_eq!(held(&files), expected);
        }
        // The second is what `fallocate` leaves on ZFS.
        for len in [3, BYTES] {
            File::create(&files.paths[0]).unwrap().set_len(len).unwrap();
            files.on_start(u64::MAX).unwrap();
            assert!(fs::metadata(&files.paths[0]).unwrap().blocks() * 512 >= BYTES);
        }
        for expected in [1, 0, 0] {
            files.on_start(0).unwrap();
            assert_eq!(held(&files), expected);
        }
        fs::remove_dir_all(&files.folder).unwrap();
    }

    #[test]
    fn a_running_node_keeps_one_file_for_its_next_start_and_replaces_the_others() {
        let files = reserve("running", BTRFS);
        files.on_start(u64::MAX).unwrap();
        let (little, plenty) = (REFILL_FREE_BYTES_MIN - 1, u64::MAX);
        let looks =
            [(0, false, 4), (0, true, 3), (0, true, 2), (0, true, 1), (0, true, 1), (little, false, 1)];
        for (free, is_log_full, expected) in looks.into_iter().chain([(plenty, false, 4)]) {
            files.on_look(free, is_log_full).unwrap();
            assert_eq!((held(&files), files.needs_refill.load(Ordering::Relaxed)), (expected, expected < 4));
        }
        fs::remove_dir_all(&files.folder).unwrap();
    }
}
