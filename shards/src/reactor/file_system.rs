//! Asks the kernel about the file system under a file or a folder. These calls block, so a shard makes them only for a
//! file that is open.

use std::os::fd::AsFd;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, StatxFlags, makedev, statx};

use crate::log::disk::SECTOR;

const BTRFS_MAGIC: u32 = 0x9123_683e;

/// Whether direct I/O on `file` takes positions, lengths and buffers that are multiples of [`SECTOR`]. The stored formats
/// rely on that size, so a disk with larger sectors is used through the page cache.
///
/// Kernels before 6.1 and some file systems do not tell, and count as fit.
pub fn fits_direct_io(file: impl AsFd) -> bool {
    let found = statx(file, c"", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN).ok();
    found.filter(|found| found.stx_mask & StatxFlags::DIOALIGN.bits() != 0).is_none_or(|found| {
        // An alignment of 0 means that the file has no direct I/O.
        [found.stx_dio_offset_align, found.stx_dio_mem_align]
            .iter()
            .all(|&it| SECTOR.is_multiple_of(it as usize))
    })
}

/// Returns the id of the mount that has `path`. Unlike the device, it tells bind mounts of one file system apart.
pub fn mount_id(path: &Path) -> Option<u64> {
    let found = statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID).ok()?;
    (found.stx_mask & StatxFlags::MNT_ID.bits() != 0).then_some(found.stx_mnt_id)
}

/// Returns the device of the file system on which `folder` lies, or will lie once it is created.
pub fn device_of(folder: &Path) -> Option<u64> {
    let folder = std::path::absolute(folder).ok()?;
    let (path, stat) = folder.ancestors().find_map(|path| Some((path, rustix::fs::stat(path).ok()?)))?;
    // Each subvolume of btrfs shows a device of its own. Its mount has the one that they share.
    let is_btrfs = rustix::fs::statfs(path).is_ok_and(|found| found.f_type as u32 == BTRFS_MAGIC);
    Some(is_btrfs.then(|| device_of_mount(path)).flatten().unwrap_or(stat.st_dev))
}

fn device_of_mount(path: &Path) -> Option<u64> {
    let id = mount_id(path)?.to_string();
    let mounts = std::fs::read("/proc/self/mountinfo").ok()?;
    String::from_utf8_lossy(&mounts).lines().find_map(|line| {
        let mut fields = line.split(' ');
        fields.next().filter(|first| *first == id)?;
        let (major, minor) = fields.nth(1)?.split_once(':')?;
        Some(makedev(major.parse().ok()?, minor.parse().ok()?))
    })
}
