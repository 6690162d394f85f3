//! Measures the disk space that each node takes beside its logs.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use highwater_metadata::collect::Collect as _;
use highwater_shards::log::storage::space::DiskSpace;
use serde_json::json;

use super::AdminPage;
use super::query::{FileFigures, PageQuery, SpaceFigures, SpaceSurvey};
use crate::metadata::image::Image;
use crate::runtime::data_dir::{self, EVACUATION_RESERVE, PARTITIONS};
use crate::runtime::reserve;

impl AdminPage {
    /// Returns the [`FileFigures`] by node as JSON.
    pub async fn files(&self) -> String {
        let (nodes, missing) =
            self.ask_all(&self.local.image(), PageQuery::Files).await.decode::<FileFigures>();
        json!({ "nodes": nodes, "missing": missing }).to_string()
    }

    /// Returns the answer to `/cluster/space`.
    pub async fn space_json(&self) -> String {
        json!(self.ask_space(&self.local.image()).await).to_string()
    }

    pub(super) async fn ask_space(&self, image: &Image) -> SpaceSurvey {
        let (figures, shortages) =
            tokio::join!(self.ask_all(image, PageQuery::Space), self.ask_all(image, PageQuery::Shortage));
        let (nodes, missing) = figures.decode();
        SpaceSurvey { nodes, missing, shortages: shortages.decode().0 }
    }
}

/// Compares the free space of the data directory `root` with the floor, as the shards do. It blocks.
pub(super) fn measure_space(root: &Path, space: &DiskSpace) -> SpaceFigures {
    let folders = [root.to_owned(), root.join(PARTITIONS)];
    let disk_of = |folder: &PathBuf| Some((data_dir::device_of(folder), data_dir::space(folder)?));
    let disks = folders.iter().filter_map(disk_of).collect_tree::<BTreeMap<_, _>>();
    let free_bytes = disks.values().map(|&(_, free)| free).min();
    let for_starts = reserve::NAMES.iter().map(|name| root.join(name));
    let for_evacuation = folders.iter().map(|folder| folder.join(EVACUATION_RESERVE));
    SpaceFigures {
        dead_bytes: space.dead_bytes(),
        reserve_bytes: for_starts.chain(for_evacuation).map(|file| allocated(&file)).sum(),
        unmoved_bytes: space.unmoved_bytes(),
        disks: disks.len() as u8,
        used_bytes: disks.values().map(|&(bytes, free)| bytes.saturating_sub(free)).sum(),
        floor_bytes: space.floor_bytes(),
        is_below_floor: free_bytes.is_some_and(|free| free < space.floor_bytes())
            || data_dir::space(&root.join(PARTITIONS)).is_some_and(|(_, free)| space.is_below_floor(free)),
    }
}

/// Measures a data directory. It blocks, but reads no partition's folder.
pub(super) fn measure(data_dir: &Path) -> FileFigures {
    let mut figures = FileFigures::default();
    for entry in std::fs::read_dir(data_dir).into_iter().flatten().flatten() {
        let sum = match entry.file_name().to_str() {
            Some(name) if name.starts_with("journal-") => &mut figures.journal_bytes,
            Some(name) if name == crate::raft::FOLDER || name.starts_with(crate::store::FILE_NAME) => {
                &mut figures.metadata_bytes
            }
            _ => continue,
        };
        let path = entry.path();
        *sum += match std::fs::read_dir(&path) {
            Ok(files) => files.flatten().map(|file| allocated(&file.path())).sum(),
            Err(_) => allocated(&path),
        };
    }
    figures
}

/// Returns the bytes that a file takes. A journal file with a second name is a segment too, and counts as that. A file
/// that has gone meanwhile takes nothing.
fn allocated(path: &Path) -> u64 {
    std::fs::metadata(path).ok().filter(|file| file.nlink() == 1).map_or(0, |file| file.blocks() * 512)
}
