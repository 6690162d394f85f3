//! Finds the room on a disk. `statvfs` does not show most quotas, so a *trial* allocates the room and gives it back.
//!
//! These calls block, and never run on a shard's thread.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::process::{Resource, getrlimit};

use crate::log::disk::SECTOR;
use crate::log::room::{DiskRoom, Shortage, TRIAL_FILES};
use crate::refusals::Feature;

/// The name that a trial's file has until it is open. After a crash, the next trial removes it.
pub const TRIAL_FILE: &str = "trial.preparing";
/// A trial grows by an eighth in each step, and at least by this.
const STEP_BYTES_MIN: u64 = 256 * 1024;

/// Returns the room in `folder`. With `trial_bytes`, it also tries whether the disk takes new files and so many bytes.
///
/// # Errors
/// Fails if the file system does not report its free space.
pub fn measure(folder: &Path, trial_bytes: Option<u64>) -> io::Result<DiskRoom> {
    let disk = statvfs(folder)?;
    // Some file systems, such as a tmpfs without a limit, tell no size.
    let free_bytes = if disk.f_blocks > 0 { disk.f_bavail.saturating_mul(disk.f_frsize) } else { u64::MAX };
    let Some(trial_bytes) = trial_bytes else { return Ok(DiskRoom::reported(free_bytes)) };
    // A disk that is visibly short needs its last room, and btrfs reports a trial's blocks as used for a while.
    let wanted_bytes = if trial_bytes <= free_bytes / 2 { trial_bytes } else { 0 };
    // A full XFS reports no free inodes either.
    let lacks_inodes = disk.f_files > 0 && disk.f_favail < TRIAL_FILES as u64 && free_bytes > STEP_BYTES_MIN;
    let mut granted_bytes = 0;
    let shortage = match run_trial(folder, wanted_bytes, &mut granted_bytes).map_err(|error| error.kind()) {
        Err(io::ErrorKind::QuotaExceeded) => Shortage::Quota,
        Err(io::ErrorKind::StorageFull) if lacks_inodes => Shortage::Inodes,
        Err(io::ErrorKind::StorageFull) => Shortage::Bytes,
        // Other errors say nothing about the room, so the real writes find out.
        Ok(()) | Err(_) => return Ok(DiskRoom::reported(free_bytes)),
    };
    Ok(DiskRoom::refused(granted_bytes, shortage))
}

fn run_trial(folder: &Path, wanted_bytes: u64, granted_bytes: &mut u64) -> io::Result<()> {
    let mut file = create_unnamed(folder)?;
    // ZFS and NFS may allocate nothing in advance, and NFS refuses a write only when it is flushed.
    file.write_all(&[1; SECTOR])?;
    file.sync_data()?;
    let others: io::Result<Vec<File>> = (1..TRIAL_FILES).map(|_| create_unnamed(folder)).collect();
    let created = others.map(drop);
    let allocated = allocate(&file, wanted_bytes, granted_bytes);
    // Closing the file frees its blocks too, but XFS does that later.
    let _ = file.set_len(0);
    // A lack of descriptors must not hide a lack of room.
    match created {
        Err(error) if matches!(error.kind(), io::ErrorKind::QuotaExceeded | io::ErrorKind::StorageFull) => {
            Err(error)
        }
        _ => allocated,
    }
}

fn create_unnamed(folder: &Path) -> io::Result<File> {
    let path = folder.join(TRIAL_FILE);
    let file = File::create(&path)?;
    fs::remove_file(path)?;
    Ok(file)
}

fn allocate(file: &File, wanted_bytes: u64, granted_bytes: &mut u64) -> io::Result<()> {
    // The kernel ends a process whose file exceeds this limit.
    let wanted_bytes = wanted_bytes.min(getrlimit(Resource::Fsize).current.unwrap_or(u64::MAX));
    let mode = FallocateFlags::from_bits_retain(Feature::Fallocate.spoiler());
    while *granted_bytes < wanted_bytes {
        let step_bytes = (*granted_bytes / 8).max(STEP_BYTES_MIN).min(wanted_bytes - *granted_bytes);
        fallocate(file, mode, *granted_bytes, step_bytes)?;
        *granted_bytes += step_bytes;
    }
    Ok(())
}
