//! Stops a start whose disk is not mounted (A6 of `docs/internals/addresses.md`).
//!
//! The file [`RECORD`] names the folders of the data directory that were on other file systems, one on each line. Each
//! of them has the file [`MARKER`], which a copy to one disk takes along and an empty mount point lacks.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::{fs, io};

use super::data_dir::{DataDirError, PARTITIONS, replace_file};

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
            if !folder.join(MARKER).exists() {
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
