//! Measures the disk space that the journals and the metadata of each node take.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use serde_json::json;

use super::AdminPage;
use super::query::{FileFigures, PageQuery};

impl AdminPage {
    /// Returns the [`FileFigures`] by node as JSON.
    pub async fn files(&self) -> String {
        let (nodes, missing) =
            self.ask_all(&self.local.image(), PageQuery::Files).await.decode::<FileFigures>();
        json!({ "nodes": nodes, "missing": missing }).to_string()
    }
}

/// Measures a data directory. It blocks, but reads no partition's folder.
pub(super) fn measure(data_dir: &Path) -> FileFigures {
    let mut figures = FileFigures::default();
    for entry in std::fs::read_dir(data_dir).into_iter().flatten().flatten() {
        let sum = match entry.file_name().to_str() {
            Some(name) if name.starts_with("journal-") => &mut figures.journal_bytes,
            Some(crate::raft::FOLDER | crate::store::FILE_NAME) => &mut figures.metadata_bytes,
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
