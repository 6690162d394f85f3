//! The file that reserves the room for one evacuation, so that deleting frees space even on a disk that another program
//! has filled.
//!
//! The file is released when a shard asks for it, and made again as soon as there is room. While it is missing, the
//! shards leave that room free. The control core looks at their request in each turn, and has no timer for it.
//!
//! The file's size follows the largest file that logs share, and so tells the next start how large that may be.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use highwater_base::blocking::spawn_blocking;
use highwater_base::task::spawn;
use highwater_shards::log::storage::space::DiskSpace;
use highwater_shards::reactor::room;
use highwater_shards::time::Instant;
use tokio::task::JoinHandle;

use super::{TEND_PAUSE, free_bytes, has_blocks, is_refusal, preallocate, remove_and_wait, write_noise};
use crate::data_dir::{EVACUATION_RESERVE, PARTITIONS};

/// An error may last, and each one is logged.
const ERROR_PAUSE: Duration = Duration::from_secs(60);

/// Less free space may not be enough for the metadata's writes at a start.
const START_BYTES: u64 = 1 << 20;

/// The control core owns it, and leaves the file to other threads.
pub(super) struct EvacuationReserve {
    file: Arc<EvacuationFile>,
    work: Option<JoinHandle<io::Result<()>>>,
    due: Instant,
}

impl EvacuationReserve {
    /// Makes the file if there is room and that takes no writing. Releases it if the start has no other room.
    pub fn prepare(data_dir: &Path, space: &DiskSpace) -> Self {
        let file = EvacuationFile::find(data_dir, space);
        let is_full = file.folder == data_dir
            && room::measure(data_dir, Some(START_BYTES)).is_ok_and(|room| room.free_bytes < START_BYTES);
        file.report(if is_full { file.release() } else { file.refill(false) });
        Self { file: Arc::new(file), work: None, due: Instant::ZERO }
    }

    pub fn tend(&mut self, now: Instant) {
        if self.work.take_if(|work| work.is_finished()).is_some() {
            self.due =
                now + if self.file.has_failed.load(Ordering::Relaxed) { ERROR_PAUSE } else { TEND_PAUSE };
        }
        if self.work.is_some() || now < self.due {
            return;
        }
        let (held_bytes, space) = (self.file.held_bytes(), &self.file.space);
        let work: fn(&EvacuationFile) -> io::Result<()> = match (held_bytes > 0, space.wants_reserve()) {
            (true, true) => EvacuationFile::release,
            (true, false) if held_bytes != space.reserve_bytes() => EvacuationFile::resize,
            (false, false) => |file| file.refill(true),
            (true, false) | (false, true) => return,
        };
        let file = Arc::clone(&self.file);
        self.work = Some(spawn(spawn_blocking(move || file.report(work(&file)))));
    }
}

impl Drop for EvacuationReserve {
    fn drop(&mut self) {
        self.file.is_stopping.store(true, Ordering::Relaxed);
    }
}

struct EvacuationFile {
    folder: PathBuf,
    path: PathBuf,
    space: DiskSpace,
    /// The size of the file, or 0 while it is missing or unfinished.
    held_bytes: AtomicU64,
    has_failed: AtomicBool,
    /// Ends the writing of the file, for which a stop would otherwise wait.
    is_stopping: AtomicBool,
}

impl EvacuationFile {
    /// Takes over the file of an earlier run. One that is too small or is on the wrong disk is removed.
    fn find(data_dir: &Path, space: &DiskSpace) -> Self {
        let (mut folder, mut other) = (data_dir.to_owned(), data_dir.join(PARTITIONS));
        let device = |folder: &Path| fs::metadata(folder).ok().map(|found| found.dev());
        // An evacuation writes its copies beside the segments.
        if device(&other).is_some_and(|second| Some(second) != device(&folder)) {
            std::mem::swap(&mut folder, &mut other);
        }
        let path = folder.join(EVACUATION_RESERVE);
        let is_enough =
            |file: &fs::Metadata| file.len() >= space.reserve_bytes() && has_blocks(file, file.len());
        let held_bytes = fs::metadata(&path).ok().filter(is_enough).map_or(0, |file| file.len());
        space.expect_shared_files(held_bytes);
        space.set_reserve_held(held_bytes > 0);
        // These files are usually missing.
        let _ = fs::remove_file(other.join(EVACUATION_RESERVE));
        if held_bytes == 0 {
            let _ = fs::remove_file(&path);
        }
        Self {
            folder,
            path,
            space: space.clone(),
            held_bytes: held_bytes.into(),
            has_failed: false.into(),
            is_stopping: false.into(),
        }
    }

    fn held_bytes(&self) -> u64 {
        self.held_bytes.load(Ordering::Relaxed)
    }

    fn set_held(&self, bytes: u64) {
        self.space.set_reserve_held(bytes > 0);
        self.held_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Gives the file the size that the shards need now. It stays too small until a larger one has room.
    fn resize(&self) -> io::Result<()> {
        let bytes = self.space.reserve_bytes();
        if bytes <= self.held_bytes() {
            OpenOptions::new().write(true).open(&self.path)?.set_len(bytes)?;
            self.set_held(bytes);
        } else if self.space.may_refill_reserve(free_bytes(&self.folder)?) {
            self.set_held(0);
            fs::remove_file(&self.path)?;
            self.refill(true)?;
        }
        Ok(())
    }

    fn release(&self) -> io::Result<()> {
        // The shards learn it first, so that no other work takes the room.
        self.set_held(0);
        if self.path.exists() {
            remove_and_wait(&self.folder, &self.path)?;
            highwater_base::info!("disk full: released the reserve that is kept for freeing space");
        }
        Ok(())
    }

    /// Makes the file if it is missing and there is room. Without `may_write`, it only tries to preallocate it.
    fn refill(&self, may_write: bool) -> io::Result<()> {
        if self.held_bytes() > 0 || !self.space.may_refill_reserve(free_bytes(&self.folder)?) {
            return Ok(());
        }
        let (file, bytes) = (File::create(&self.path)?, self.space.reserve_bytes());
        let may_go_on = || !self.is_stopping.load(Ordering::Relaxed);
        let is_whole = match preallocate(&file, bytes) {
            Ok(false) if may_write => write_noise(file, bytes, may_go_on),
            result => result,
        };
        if matches!(is_whole, Ok(true)) {
            self.set_held(bytes);
        } else if !self.is_stopping.load(Ordering::Relaxed) {
            // After a stop the directory may belong to the next process, which removes the file itself.
            fs::remove_file(&self.path)?;
        }
        is_whole.map(drop)
    }

    fn report(&self, result: io::Result<()>) {
        let is_refused = result.as_ref().is_err_and(is_refusal);
        let has_failed = result.is_err() && !is_refused;
        self.has_failed.store(has_failed, Ordering::Relaxed);
        self.space.set_reserve_failed(has_failed);
        if is_refused {
            // The next attempt waits until a trial has found the room.
            self.space.doubt();
        } else if let Err(error) = result {
            let path = self.path.display();
            highwater_base::warn!(%error, %path, "cannot make or release the reserve for freeing space on a full disk");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn folder(name: &str) -> PathBuf {
        let dir = std::env::temp_dir().join(format!("highwater-evacuation-{name}-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        dir
    }

    #[test]
    fn the_file_is_made_kept_by_a_start_released_and_made_again() {
        let (dir, space) = (folder("cycle"), DiskSpace::new(1, 1 << 20, None, None));
        let len = || fs::metadata(dir.join(EVACUATION_RESERVE)).ok().map(|file| file.len());
        // A start finds the part that a stop has left.
        fs::write(dir.join(EVACUATION_RESERVE), "part").unwrap();
        for _ in 0..2 {
            let file = EvacuationFile::find(&dir, &space);
            assert_eq!((len(), file.held_bytes()), (None, 0));
            file.refill(true).unwrap();
            let file = EvacuationFile::find(&dir, &space);
            assert_eq!((len(), file.held_bytes()), (Some(1 << 20), 1 << 20));
            file.release().unwrap();
            assert_eq!(len(), None);
        }
        fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn the_file_follows_the_shared_files_and_not_a_lowered_setting() {
        let dir = folder("resize");
        let len = || fs::metadata(dir.join(EVACUATION_RESERVE)).unwrap().len();
        EvacuationFile::find(&dir, &DiskSpace::new(1, 2 << 20, None, None)).refill(true).unwrap();
        let space = DiskSpace::new(1, 1 << 20, None, None);
        let file = EvacuationFile::find(&dir, &space);
        assert_eq!((len(), space.reserve_bytes()), (2 << 20, 2 << 20));
        for (shared_bytes, bytes) in [(0, 1 << 20), (3 << 20, 3 << 20)] {
            space.expect_shared_files(shared_bytes);
            file.resize().unwrap();
            assert_eq!((len(), file.held_bytes()), (bytes, bytes));
        }
        fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn writing_ends_at_the_size_or_when_it_is_called_off() {
        let dir = folder("noise");
        let (path, bytes) = (dir.join(EVACUATION_RESERVE), (1 << 20) + 5);
        for (may_go_on, len) in [(true, bytes), (false, 0)] {
            assert_eq!(write_noise(File::create(&path).unwrap(), bytes, || may_go_on).unwrap(), may_go_on);
            assert_eq!(fs::metadata(&path).unwrap().len(), len);
        }
        fs::remove_dir_all(&dir).unwrap();
    }
}
