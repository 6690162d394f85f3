//! Stops a start whose disk is not mounted (A6 of `docs/internals/addresses.md`).
//!
//! The file [`RECORD`] names the folders of the data directory that were on other file systems, one on each line. Each
//! of them has the file [`MARKER`], which a copy to one disk takes along and an empty mount point lacks.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::{DataDirError, PARTITIONS, replace_file};

pub const RECORD: &str = "mounts";
pub const MARKER: &str = "mounted";

/// Other folders may be the operator's, such as a mounted secret.
fn is_own(name: &str) -> bool {
    let is_journal = name.strip_prefix("journal-").is_some_and(|shard| shard.parse::<u16>().is_ok());
    is_journal || [PARTITIONS, crate::raft::FOLDER, "residents"].contains(&name)
}

fn recorded(data_dir: &Path) -> String {
    fs::read_to_string(data_dir.join(RECORD)).unwrap_or_default()
}

/// Writes nothing.
pub(super) fn check(data_dir: &Path) -> Result<(), DataDirError> {
    for folder in recorded(data_dir).lines().filter(|name| is_own(name)).map(|name| data_dir.join(name)) {
        match folder.join(MARKER).try_exists() {
            Ok(true) => {}
            Ok(false) => return Err(DataDirError::NotMounted { folder }),
            Err(error) => return Err(DataDirError::Unusable { path: folder, error }),
        }
    }
    Ok(())
}

/// Notes which folders are on other file systems now. A node also starts on a full disk, so a failure is only logged.
pub fn record(data_dir: &Path) {
    if let Err(error) = try_record(data_dir) {
        highwater_base::warn!(%error, "cannot note which folders of {} are on other disks", data_dir.display());
    }
}

fn try_record(data_dir: &Path) -> io::Result<()> {
    let (own, mut lines) = (fs::metadata(data_dir)?.dev(), Vec::new());
    for entry in fs::read_dir(data_dir)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let folder = data_dir.join(&name);
        if is_own(&name) && fs::metadata(&folder)?.dev() != own {
            if !is_marked(&folder) {
                replace_file(&folder.join(MARKER), "")?;
            }
            lines.push(name + "\n");
        }
    }
    highwater_shards::sort::by(&mut lines, Ord::cmp);
    if lines.concat() == recorded(data_dir) {
        Ok(())
    } else {
        replace_file(&data_dir.join(RECORD), &lines.concat())
    }
}

fn is_marked(folder: &Path) -> bool {
    folder.join(MARKER).exists()
}

/// Returns the node's files in a folder without subfolders. Raft's log is the first, so that it is never left in part.
fn files(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = fs::read_dir(folder)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    files.retain(|file| !file.is_dir() && !file.ends_with(MARKER));
    if let Some(log) = files.iter().position(|file| file.ends_with(crate::raft::LOG_FILE)) {
        files.swap(0, log);
    }
    Ok(files)
}

/// Whether a folder exists only because a disk is mounted there.
pub(super) fn is_vacant(folder: &Path) -> bool {
    is_marked(folder) && files(folder).is_ok_and(|files| files.is_empty())
}

/// Removes a folder. A mount point cannot be removed, and is left vacant.
pub fn remove(folder: &Path) -> io::Result<()> {
    if !is_marked(folder) {
        return fs::remove_dir_all(folder);
    }
    files(folder)?.iter().try_for_each(fs::remove_file)?;
    fs::File::open(folder)?.sync_all()
}

/// Renames a file or a folder. From or to a mount point, it removes no file before all copies are durable.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    if !is_marked(from) && !is_marked(to) {
        return fs::rename(from, to);
    }
    fs::create_dir_all(to)?;
    for file in files(from)? {
        let copy = to.join(file.file_name().expect("it was listed"));
        fs::copy(file, &copy)?;
        fs::File::open(copy)?.sync_all()?;
    }
    [to, &to.with_file_name(".")].into_iter().try_for_each(|folder| fs::File::open(folder)?.sync_all())?;
    remove(from)
}
