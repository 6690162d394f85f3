//! Removes a file or a folder, and frees the blocks of large files in steps.
//!
//! A file system frees all blocks of a file at once. If it is mounted with `discard`, every flush on the disk waits
//! for that, up to hundreds of milliseconds. So a large file stays open while its name is removed, and is then shrunk.
//! A crash never leaves a short file under a name. A file that has another name or a reader is never shrunk, nor
//! is one whose pages a socket still holds.
//!
//! Each step blocks, and runs on one of the shard's threads for files.

#![expect(unsafe_code, reason = "driver: rustix has no file leases")]
#![expect(clippy::disallowed_methods, reason = "driver: a thread for files waits for readers")]

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::super::pipes;
use super::super::ring::BlockingWork;

/// A step frees this many windows of the disk scheduler, since a disk discards faster than it writes.
const STEP_WINDOWS: u64 = 4;
/// The least that a step frees. Files of this size are simply unlinked.
const STEP_BYTES_MIN: u64 = 256 * 1024;
/// The most that a step frees, unless there would be more than [`STEPS_MAX`].
const STEP_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// A partition that returns to this node waits for the removal of its old folder, so a huge one gets larger steps.
const STEPS_MAX: u64 = 16 * 1024;
/// The pauses in which the shard's last reads of a removed file end, and its descriptor is closed.
const PAUSES_MS: [u64; 4] = [0, 1, 4, 16];
const F_SETSIG: i32 = 10;

#[derive(Default)]
pub(in super::super) struct FileRemoval {
    unlisted: Option<PathBuf>,
    files: Vec<PathBuf>,
    folder: Option<PathBuf>,
    /// The file that has lost its name, and its length.
    orphan: Option<(File, u64)>,
    folder_bytes: u64,
    /// The share of the disk that the scheduler has given to the next step.
    pub window_bytes: u64,
}

impl FileRemoval {
    pub fn of_file(path: PathBuf) -> Self {
        Self { files: vec![path], ..Self::default() }
    }

    pub fn of_folder(path: PathBuf) -> Self {
        Self { unlisted: Some(path), ..Self::default() }
    }

    pub fn are_names_gone(&self) -> bool {
        self.unlisted.is_none() && self.files.is_empty() && self.folder.is_none()
    }

    /// Whether the next step frees blocks of a large file.
    pub fn shrinks(&self) -> bool {
        self.orphan.is_some()
    }
}

impl BlockingWork for FileRemoval {
    fn run(&mut self) -> io::Result<()> {
        if let Some((file, len)) = self.orphan.take() {
            let step = (STEP_WINDOWS * self.window_bytes)
                .clamp(STEP_BYTES_MIN, STEP_BYTES_MAX)
                .max(self.folder_bytes / STEPS_MAX);
            let left = len.saturating_sub(step) / STEP_BYTES_MIN * STEP_BYTES_MIN;
            // Closing the file frees the rest, also after a failure.
            self.orphan = (left > 0 && file.set_len(left).is_ok()).then_some((file, left));
        } else if let Some(folder) = &self.unlisted {
            self.files = unless_missing(list(folder))?;
            self.folder_bytes = self.files.iter().flat_map(fs::symlink_metadata).map(|file| file.len()).sum();
            self.folder = self.unlisted.take();
        } else if let Some(path) = self.files.last() {
            self.orphan = unless_missing(unlink(path))?;
            self.files.pop();
        } else if let Some(folder) = &self.folder {
            unless_missing(fs::remove_dir(folder))?;
            self.folder = None;
        }
        Ok(())
    }
}

fn list(folder: &Path) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(folder)?.map(|entry| Ok(entry?.path())).collect()
}

/// Removes a name. Returns the file and its length if it is to be shrunk.
fn unlink(path: &Path) -> io::Result<Option<(File, u64)>> {
    let found = fs::symlink_metadata(path)?;
    let is_large = found.is_file() && found.len() > STEP_BYTES_MIN;
    let file = is_large.then(|| File::options().read(true).write(true).open(path).ok()).flatten();
    fs::remove_file(path)?;
    let is_nameless = |file: &File| file.metadata().is_ok_and(|now| now.nlink() == 0);
    // Shrinking zeroes the end of a large folio.
    let is_unsent = |file: &File| !pipes::is_in_use(path, || file.try_clone());
    Ok(file.filter(is_nameless).filter(has_no_reader).filter(is_unsent).map(|file| (file, found.len())))
}

/// The kernel grants a write lease only while no process has another descriptor of the file.
fn has_no_reader(file: &File) -> bool {
    // SAFETY: the descriptor is open, and these commands take integers.
    let control = |command: i32, value: i32| unsafe { libc::fcntl(file.as_raw_fd(), command, value) } == 0;
    // Whoever breaks a lease sends a signal to its holder. The usual SIGIO would end the process.
    if !control(F_SETSIG, libc::SIGURG) {
        return false;
    }
    for pause in PAUSES_MS {
        std::thread::sleep(Duration::from_millis(pause));
        if control(libc::F_SETLEASE, libc::F_WRLCK) {
            return control(libc::F_SETLEASE, libc::F_UNLCK);
        }
        if io::Error::last_os_error().kind() != io::ErrorKind::WouldBlock {
            break;
        }
    }
    false
}

pub(super) fn unless_missing<T: Default>(result: io::Result<T>) -> io::Result<T> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEN: u64 = 8 * STEP_BYTES_MIN;

    /// Returns the lengths that large files had between the steps.
    fn finish(mut removal: FileRemoval) -> Vec<u64> {
        let mut lens = Vec::new();
        removal.window_bytes = LEN / 4 / STEP_WINDOWS;
        while removal.shrinks() || !removal.are_names_gone() {
            removal.run().unwrap();
            lens.extend(removal.orphan.iter().map(|(file, _)| file.metadata().unwrap().len()));
        }
        lens
    }

    #[test]
    fn a_large_file_is_shrunk_unless_it_has_another_name_or_a_reader() {
        let folder = std::env::temp_dir().join(format!("highwater-removal-{}", std::process::id()));
        fs::create_dir_all(&folder).unwrap();
        let [linked, read, other, pointer] =
            ["linked", "read", "other", "pointer"].map(|name| folder.join(name));
        for path in [&linked, &read] {
            File::create(path).unwrap().set_len(LEN).unwrap();
        }
        fs::hard_link(&linked, &other).unwrap();
        std::os::unix::fs::symlink(&other, &pointer).unwrap();
        let reader = File::open(&read).unwrap();
        for path in [linked, read, pointer] {
            assert!(finish(FileRemoval::of_file(path.clone())).is_empty() && !path.exists());
        }
        assert_eq!([other.metadata().unwrap().len(), reader.metadata().unwrap().len()], [LEN; 2]);

        let has_leases = has_no_reader(&reader);
        let expected = if has_leases { vec![LEN, LEN / 4 * 3, LEN / 2, LEN / 4] } else { Vec::new() };
        assert_eq!(finish(FileRemoval::of_folder(folder.clone())), expected);
        assert!(!folder.exists() && finish(FileRemoval::of_folder(folder)).is_empty());
    }
}
