//! Sets all partition logs aside, after the node has found that its metadata is of another history than the leader's
//! (rule R66 in `shards/README.md`).
//!
//! The leader's history may lack the node's topics, and may have given the same leader epochs to other records. So no
//! log can be compared with the leader's, and none may be deleted.
//!
//! This code runs on the node's startup thread. Each step can be repeated after a crash:
//!
//! 1. Start the shards and stop them, which moves all journaled records into segments. Note that in [`FLUSHED`].
//! 2. Move the files of each partition to its folder `*.set-aside`.
//! 3. Remove the journals, and give the empty logs a new disk id, so that the cluster does not count on them.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use highwater_shards::ids::ShardId;
use highwater_shards::log::disk::FolderName;

use super::reshard::flush_journals;
use super::shards::entropy;
use crate::config::Config;
use crate::metadata::image::DiskId;
use crate::raft;
use crate::runtime::NodeError;
use crate::runtime::data_dir::{DataDir, mounts};
use crate::runtime::owner::DataDirOwner;
use crate::store::{self, StoreConfig};

/// Name of a file in the Raft folder, so that it leaves together with the old metadata.
const FLUSHED: &str = "journals-flushed";

pub(super) fn set_logs_aside(
    config: &Config,
    data_dir: &DataDir,
    store: &StoreConfig,
) -> Result<(), NodeError> {
    let (root, log) = (data_dir.path(), data_dir.path().join(raft::FOLDER));
    let refused = |why: String| {
        NodeError::Resources(format!(
            "cannot set the partition logs aside: {why}; correct that, and start again"
        ))
    };
    let failed = |error: io::Error| refused(error.to_string());
    if !log.join(raft::LOG_FILE).exists() {
        // An earlier start has done all, and has begun to move the metadata away.
        return Ok(());
    }
    let logs = DiskId(u128::from_ne_bytes(entropy()?));
    let raft::RecoveredRaft { storage, mut image } = raft::open(&log, logs)?;
    let opened = store::open(store)?.begin(storage.disk(), storage.is_new(), drop)?;
    let shards = data_dir.journals().map_err(failed)?;
    if shards > 0 && !log.join(FLUSHED).exists() {
        opened.placements.iter().for_each(|(partition, shard)| image.put_local_shard(*partition, *shard));
        flush_journals(config, data_dir, (&image, &opened.arrivals), shards, refused)?;
        File::create(log.join(FLUSHED)).and_then(|_| sync(&log)).map_err(failed)?;
    }
    for folder in folders(data_dir).map_err(failed)? {
        let (from, name) = (data_dir.partitions().join(folder.to_string()), format!("{folder}.set-aside"));
        if move_files(&from, &data_dir.partitions().join(&name)).map_err(failed)? {
            let topic = image.topic_by_id(folder.0.topic);
            let topic = topic.map_or_else(|| folder.0.topic.to_string(), |topic| topic.name.to_string());
            highwater_base::error!(
                "{topic}/{}: {}, so this node's records are now in partitions/{name}; `highwater log set-aside export` \
                 writes them into a topic",
                folder.0.index,
                raft::DIVERGED
            );
        }
    }
    for shard in (0..shards).rev().map(ShardId) {
        mounts::remove(&data_dir.journal_of(shard)).map_err(failed)?;
    }
    sync(root).map_err(failed)?;
    DataDirOwner::of(&opened.identity, logs).map_or(Ok(()), |owner| owner.write(root)).map_err(failed)
}

fn folders(data_dir: &DataDir) -> io::Result<Vec<FolderName>> {
    let mut folders = Vec::new();
    for entry in fs::read_dir(data_dir.partitions())? {
        folders.extend(entry?.file_name().to_str().and_then(FolderName::parse));
    }
    Ok(folders)
}

/// Durably moves all files of `from` into `to`, and removes `from`. Returns whether there were any.
fn move_files(from: &Path, to: &Path) -> io::Result<bool> {
    let files = fs::read_dir(from)?.collect::<io::Result<Vec<_>>>()?;
    let parent = from.parent().expect("it is in the folder of the partitions");
    if !files.is_empty() {
        fs::create_dir_all(to)?;
        sync(parent)?;
        for file in &files {
            let target = to.join(file.file_name());
            // The checksums of a segment cover its name, so it cannot get another.
            if target.exists() {
                let why =
                    format!("{} was set aside earlier: move it out of the data directory", target.display());
                return Err(io::Error::other(why));
            }
            fs::rename(file.path(), target)?;
        }
        sync(to)?;
    }
    fs::remove_dir(from)?;
    sync(parent)?;
    Ok(!files.is_empty())
}

fn sync(folder: &Path) -> io::Result<()> {
    File::open(folder)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_join_those_that_were_set_aside_earlier_and_replace_none() {
        let root = std::env::temp_dir().join(format!("highwater-diverged-{}", std::process::id()));
        let (from, to) = (root.join("p"), root.join("p.set-aside"));
        let set_aside = |name: &str, content: &str| {
            fs::create_dir_all(&from).unwrap();
            fs::write(from.join(name), content).unwrap();
            move_files(&from, &to)
        };
        assert!(
            set_aside("a.log", "first").unwrap() && set_aside("b.log", "second").unwrap() && !from.exists()
        );
        assert!(set_aside("a.log", "third").is_err());
        let read = |path: std::path::PathBuf| fs::read_to_string(path).unwrap();
        assert_eq!(
            [to.join("a.log"), to.join("b.log"), from.join("a.log")].map(read),
            ["first", "second", "third"]
        );
        fs::remove_dir_all(root).unwrap();
    }
}
