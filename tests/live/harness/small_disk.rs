//! A small file system of a test's own, which can fill up or fail.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::path::PathBuf;
use std::process::Command;

use crate::node::{Home, wait_for};

/// A mounted file system, which is stored in a file. It is unmounted when this value is dropped.
pub struct SmallDisk {
    pub image: PathBuf,
    pub folder: PathBuf,
    kind: &'static FileSystem,
}

pub struct FileSystem {
    pub mkfs: &'static [&'static str],
    pub mount_options: &'static str,
}

pub const EXT4: FileSystem =
    FileSystem { mkfs: &["mkfs.ext4", "-q", "-F", "-m", "0", "-b", "4096"], mount_options: "loop" };
pub const XFS: FileSystem = FileSystem { mkfs: &["mkfs.xfs", "-q"], mount_options: "loop" };
/// It copies on write and compresses, as ZFS does.
pub const BTRFS: FileSystem =
    FileSystem { mkfs: &["mkfs.btrfs", "-q"], mount_options: "loop,compress-force=lzo" };

impl SmallDisk {
    /// Creates and mounts the file system. `Err` says why this machine does not allow it.
    pub fn mount(home: &Home, size: u64, kind: &'static FileSystem) -> Result<Self, String> {
        let disk = Self { image: home.root.join("disk.image"), folder: home.root.join("disk"), kind };
        fs::create_dir_all(&disk.folder).unwrap();
        File::create(&disk.image).unwrap().set_len(size).unwrap();
        run(Command::new(kind.mkfs[0]).args(&kind.mkfs[1..]).arg(&disk.image))?;
        disk.mount_again()?;
        Ok(disk)
    }

    /// Like [`Self::mount`], with XFS on a device that has sectors of this size.
    pub fn mount_with_sectors(home: &Home, size: u64, sector_bytes: u32) -> Result<Self, String> {
        let disk = Self { image: home.root.join("disk.image"), folder: home.root.join("disk"), kind: &XFS };
        fs::create_dir_all(&disk.folder).unwrap();
        File::create(&disk.image).unwrap().set_len(size).unwrap();
        // A device that is detached while it is mounted goes with its mount.
        let script = r#"device=$(losetup --find --show --sector-size $0 "$1") || exit
            trap 'losetup --detach $device' EXIT
            mkfs.xfs -q -b size=$0 -s size=$0 $device && mount $device "$2""#;
        run(Command::new("sh")
            .args(["-c", script, &sector_bytes.to_string()])
            .arg(&disk.image)
            .arg(&disk.folder))?;
        Ok(disk)
    }

    pub fn mount_again(&self) -> Result<(), String> {
        run(Command::new("mount").args(["-o", self.kind.mount_options]).arg(&self.image).arg(&self.folder))
    }

    /// Unmounts the file system. The kernel may hold the files of a process for a moment after it has ended, so this
    /// is tried until it succeeds.
    pub fn unmount(&self) {
        wait_for("the disk to be let go", || run(Command::new("umount").arg(&self.folder)).ok());
    }

    /// Fills the disk to the last byte, with a file called `name`.
    pub fn fill(&self, name: &str) {
        let mut file = File::create(self.folder.join(name)).unwrap();
        let mut noise = vec![0; 1 << 20];
        File::open("/dev/urandom").unwrap().read_exact(&mut noise).unwrap();
        for len in [1 << 20, 4096, 1] {
            while file.write_all(&noise[..len]).and_then(|()| file.sync_data()).is_ok() {}
        }
    }

    /// Simulates a disk failure: every later write and flush fails with an I/O error. The failure lasts until the next
    /// mount. Data that was already flushed survives.
    pub fn die(&self) -> Result<(), String> {
        // This is EXT4_IOC_SHUTDOWN without a flush of the file system's log.
        let script = "import fcntl, os, struct, sys\n\
                      fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), 0x8004587D, struct.pack('I', 2))";
        run(Command::new("python3").args(["-c", script]).arg(&self.folder))
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.folder).output();
    }
}

pub fn run(command: &mut Command) -> Result<(), String> {
    let output = command.output().map_err(|e| format!("{command:?}: {e}"))?;
    let said = String::from_utf8_lossy(&output.stderr);
    if output.status.success() { Ok(()) } else { Err(format!("{command:?}: {}", said.trim())) }
}

/// Mounts a file system of `size` bytes.
///
/// If this machine does not allow the mount, prints the reason and returns `None`, so that the test is skipped. With
/// `HIGHWATER_NO_SKIP=1`, panics instead.
pub fn small_disk(home: &Home, size: u64) -> Option<SmallDisk> {
    match SmallDisk::mount(home, size, &EXT4) {
        Ok(disk) => Some(disk),
        Err(why) => {
            assert!(
                std::env::var_os("HIGHWATER_NO_SKIP").is_none(),
                "this machine must allow a mount: {why}"
            );
            // The output of a passing test is not shown, except for what is written to the stream directly.
            let line = format!("SKIPPED, no file system of our own: {why}\n");
            std::io::stderr().write_all(line.as_bytes()).unwrap();
            None
        }
    }
}
