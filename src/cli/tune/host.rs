//! Reads and writes a host's files in /proc and /sys.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

pub struct KernelFiles {
    /// The folder that holds `proc` and `sys`. Paths of kernel settings are relative to this folder.
    pub root: PathBuf,
}

/// A change of one kernel setting.
#[derive(Debug)]
pub struct KernelSettingChange {
    pub file: PathBuf,
    pub old: String,
    pub new: String,
}

impl KernelFiles {
    pub fn text(&self, path: &str) -> Option<String> {
        fs::read_to_string(self.root.join(path)).ok()
    }

    pub fn value(&self, path: &str) -> Option<String> {
        value(&self.root.join(path))
    }

    pub fn number(&self, path: &str) -> Option<u64> {
        self.value(path)?.parse().ok()
    }

    /// Finds the file's first line that begins with `label`, and returns the words after the label.
    pub fn words(&self, path: &str, label: &str) -> Option<Vec<String>> {
        Some(
            self.text(path)?
                .lines()
                .find_map(|line| line.strip_prefix(label))?
                .split_whitespace()
                .map(str::to_owned)
                .collect(),
        )
    }

    /// Returns the paths of the entries in `folder` that are named `prefix` followed by a number.
    pub fn numbered(&self, folder: &str, prefix: &str) -> Vec<String> {
        let entries = fs::read_dir(self.root.join(folder)).into_iter().flatten().flatten();
        let mut numbers: Vec<u32> = entries
            .filter_map(|entry| entry.file_name().to_str()?.strip_prefix(prefix)?.parse().ok())
            .collect();
        numbers.sort_unstable();
        numbers.into_iter().map(|number| format!("{folder}/{prefix}{number}")).collect()
    }

    /// Returns the change that sets `path` to `new`. Returns `None` if the setting already has
    /// that value or does not exist.
    pub fn change(&self, path: &str, new: &str) -> Option<KernelSettingChange> {
        let old = self.value(path).filter(|old| old != new)?;
        Some(KernelSettingChange { file: self.root.join(path), old, new: new.into() })
    }

    /// Returns the name of the disk (not the partition) that holds `folder`, or `None` if its file
    /// system has no block device.
    pub fn disk_under(&self, folder: &Path) -> Option<String> {
        let device = fs::metadata(folder).ok()?.dev();
        let link = format!("sys/dev/block/{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
        // A file system such as btrfs has a device number of its own, and only its mount names the disk.
        let by_mount = || {
            let source = fs::canonicalize(self.mount_of(folder)?.source).ok()?;
            self.root.join("sys/class/block").join(source.file_name()?).canonicalize().ok()
        };
        let mut path = self.root.join(link).canonicalize().ok().or_else(by_mount)?;
        if path.join("partition").exists() {
            path.pop();
        }
        Some(path.file_name()?.to_str()?.to_owned())
    }

    pub fn mount_of(&self, folder: &Path) -> Option<Mount> {
        let (folder, mounts) =
            (folder.canonicalize().ok()?, fs::read_to_string(self.root.join("proc/self/mounts")).ok()?);
        let above = mounts.lines().filter_map(|line| {
            let mut fields = line.split(' ').map(|field| field.replace("\\040", " "));
            let (source, at, kind) = (fields.next()?, fields.next()?, fields.next()?);
            folder.starts_with(&at).then_some((at.len(), Mount { source, kind }))
        });
        above.max_by_key(|(depth, _)| *depth).map(|(_, mount)| mount)
    }
}

pub struct Mount {
    source: String,
    /// The type of the file system, such as `ext4`.
    pub kind: String,
}

impl KernelSettingChange {
    pub fn apply(&self) -> io::Result<()> {
        let mut file = fs::File::options().write(true).truncate(true).open(&self.file)?;
        file.write_all(format!("{}\n", self.new).as_bytes())?;
        match value(&self.file) {
            Some(value) if value == self.new => Ok(()),
            _ => Err(io::Error::other("the kernel did not take the value")),
        }
    }
}

/// Returns a file's first line. For a line such as `always [madvise] never`, returns only the word in brackets.
fn value(file: &Path) -> Option<String> {
    let text = fs::read_to_string(file).ok()?;
    let line = text.lines().next().unwrap_or_default().trim();
    let chosen = line.split_once('[').and_then(|(_, rest)| rest.split_once(']'));
    Some(chosen.map_or(line, |(word, _)| word).to_owned())
}
