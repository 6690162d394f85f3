//! A file in the data directory that reserves disk space, so that a node can start on a full disk.
//!
//! Only a running node can delete topics to free space, so startup must succeed on a full disk. Startup writes little,
//! but the metadata databases may have to grow. The node therefore creates the reserve file at startup, if enough space
//! is free. If a later start finds the disk full, it deletes the file to make room.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::Path;

use highwater_shards::refusals::Feature;
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::io::Errno;

const NAME: &str = "reserve";
/// Size in bytes of the file that reserves disk space. On a full disk, the node releases this space so that it can
/// still start. The size far exceeds what the node writes to its databases at startup.
const BYTES: u64 = 4 * 1024 * 1024;

/// Reserves disk space if enough is free. On a full disk, releases the reserve so that the node can start.
///
/// # Errors
/// When the file system cannot be queried, or the file cannot be created or removed. The node can start nevertheless.
pub fn prepare(data_dir: &Path) -> io::Result<()> {
    let disk = statvfs(data_dir)?;
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    settle(data_dir, free)
}

fn settle(data_dir: &Path, free: u64) -> io::Result<()> {
    let path = data_dir.join(NAME);
    if free < BYTES {
        if path.try_exists()? {
            fs::remove_file(&path)?;
            // The space is free only once the removal is durable.
            File::open(data_dir)?.sync_all()?;
            highwater_base::warn!(
                path = %path.display(),
                "disk full: released the space that was reserved for a start; free some disk space"
            );
        }
    } else if free >= 4 * BYTES
        && !fs::metadata(&path).is_ok_and(|file| file.len() >= BYTES)
        && let Err(error) = fill(File::create(&path)?)
    {
        fs::remove_file(&path)?;
        return Err(error);
    }
    Ok(())
}

/// Gives the file its blocks, by writing zeros if the file system cannot allocate them ahead.
fn fill(mut file: File) -> io::Result<()> {
    match fallocate(&file, FallocateFlags::from_bits_retain(Feature::Fallocate.spoiler()), 0, BYTES) {
        Err(Errno::OPNOTSUPP) => io::copy(&mut io::repeat(0).take(BYTES), &mut file).map(drop),
        allocated => Ok(allocated?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_is_set_aside_while_there_is_some_and_given_up_when_there_is_none() {
        let dir = std::env::temp_dir().join(format!("highwater-reserve-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        let held = || fs::metadata(dir.join(NAME)).map_or(0, |file| file.len());
        settle(&dir, 2 * BYTES).unwrap();
        assert_eq!(held(), 0, "the last space is not taken");
        for free in [4 * BYTES, 2 * BYTES, u64::MAX] {
            settle(&dir, free).unwrap();
            assert_eq!(held(), BYTES);
        }
        fs::write(dir.join(NAME), "cut").unwrap();
        settle(&dir, u64::MAX).unwrap();
        assert_eq!(held(), BYTES);
        for _ in 0..2 {
            settle(&dir, 0).unwrap();
            assert_eq!(held(), 0);
        }
        fs::remove_dir_all(&dir).unwrap();
    }
}
