//! Finds, reads and deletes this node's set-aside folders, and asks the other nodes for theirs.
//!
//! The disk is the only record of these folders, so one that a restore or an operator brings or takes is noticed at the
//! next look. All file operations run on a helper thread, one at a time.

use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use highwater_shards::ids::{NodeId, PartitionId};
use highwater_shards::log::disk::SegmentName;
use highwater_shards::sort;
use serde_json::{Value, json};
use tokio::sync::Mutex;

use super::query::{PageQuery, SCHEMA};
use super::{AdminPage, QUERY_TIME_MAX, off_core};
use crate::damage::NoReportReason;
use crate::metadata::image::Image;
use crate::net::CallError;
use crate::net::body::open;
use crate::set_aside::{
    LISTED_MAX, SetAsideFile, SetAsideInventory, SetAsideListing, SetAsideRequest, folder_of, partition_of,
};

/// The size of the answer to [`SetAsideRequest::Read`], before Base64.
const READ_BYTES: u64 = 512 << 10;

impl AdminPage {
    /// Returns what all nodes have set aside. If it `is_for_page`, a node gets less time to answer.
    pub(super) async fn set_aside(&self, image: &Arc<Image>, is_for_page: bool) -> SetAsideInventory {
        let (answers, image) =
            (self.ask_all(image, PageQuery::SetAside { is_for_page }).await, Arc::clone(image));
        off_core(move || SetAsideInventory::of(&image, answers.reports(&image))).await
    }

    /// Sends a node a request for one of its folders, and returns the answer as JSON.
    pub async fn request_files(
        &self,
        node: NodeId,
        of: PartitionId,
        action: SetAsideRequest,
    ) -> Result<String, String> {
        let answer = match self.ask_one(node, PageQuery::SetAsideFiles(of, action)).await {
            Ok(bytes) => open(SCHEMA, &bytes).map_err(|error| error.to_string()).and_then(|answer| answer),
            Err(CallError::Refused(why)) => Err(format!("it is busy, or its release is too old ({why})")),
            Err(error) => Err(error.to_string()),
        };
        answer.map_err(|why| format!("node {node}, partitions/{}: {why}", folder_of(of)))
    }
}

/// The directory `partitions`, as far as it holds set-aside folders.
pub struct SetAsideFolders(Arc<Mutex<PathBuf>>);

impl SetAsideFolders {
    pub(super) fn new(data_dir: &Path) -> Self {
        Self(Arc::new(Mutex::new(data_dir.join("partitions"))))
    }

    pub async fn list(&self) -> Result<SetAsideListing, NoReportReason> {
        self.run_exclusive(list).await.map_err(|_| NoReportReason::NoAnswer)
    }

    pub(super) async fn carry_out(&self, of: PartitionId, action: SetAsideRequest) -> Result<String, String> {
        let work = move |partitions: &Path| Ok(carry_out(partitions, of, action)?.to_string());
        self.run_exclusive(work).await.map_err(|error| error.to_string())
    }

    /// The work keeps the lock beyond the timeout, so that threads do not pile up behind a stuck disk.
    async fn run_exclusive<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let done = async {
            let partitions = Arc::clone(&self.0).lock_owned().await;
            off_core(move || work(&partitions)).await
        };
        tokio::time::timeout(QUERY_TIME_MAX, done).await.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()))
    }
}

fn list(partitions: &Path) -> io::Result<SetAsideListing> {
    let mut found = Vec::new();
    for entry in entries(partitions)? {
        found.extend(entry?.file_name().to_str().and_then(partition_of));
    }
    sort::by(&mut found, Ord::cmp);
    let mut listing = SetAsideListing::default();
    for partition in found {
        let bytes = match files(&partitions.join(folder_of(partition)), partition) {
            // A cancelled write leaves an empty folder.
            Ok(files) if !files.iter().any(|file| file.name.ends_with(".log")) => continue,
            Ok(files) => files.iter().map(|file| file.bytes).sum(),
            // A folder that cannot be read counts, and the commands show the error.
            Err(_) => 0,
        };
        listing.total += 1;
        if listing.folders.len() < LISTED_MAX {
            listing.folders.push((partition, bytes));
        }
    }
    Ok(listing)
}

fn carry_out(partitions: &Path, partition: PartitionId, action: SetAsideRequest) -> io::Result<Value> {
    let folder = partitions.join(folder_of(partition));
    let unchanged = |file: &SetAsideFile| {
        let path = folder.join(&file.name);
        let is_same = is_segment_or_index(&file.name, partition)
            && fs::symlink_metadata(&path)
                .is_ok_and(|found| stored(&file.name, &found).as_ref() == Some(file));
        let changed = || io::Error::other(format!("{} has changed or is gone; run this again", file.name));
        is_same.then_some(path).ok_or_else(changed)
    };
    match action {
        SetAsideRequest::List => Ok(json!(files(&folder, partition)?)),
        SetAsideRequest::Read { file, position } => {
            let mut bytes = vec![0; file.bytes.saturating_sub(position).min(READ_BYTES) as usize];
            File::open(unchanged(&file)?)?.read_exact_at(&mut bytes, position)?;
            Ok(BASE64_STANDARD.encode(bytes).into())
        }
        SetAsideRequest::Remove(files) => {
            let paths = files.iter().map(unchanged).collect::<io::Result<Vec<_>>>()?;
            paths.iter().try_for_each(fs::remove_file)?;
            let changed = if fs::remove_dir(&folder).is_ok() { partitions } else { &folder };
            File::open(changed)?.sync_all()?;
            highwater_base::warn!("an operator has deleted {} files of {}", paths.len(), folder.display());
            Ok(Value::Null)
        }
    }
}

fn files(folder: &Path, partition: PartitionId) -> io::Result<Vec<SetAsideFile>> {
    let mut files = Vec::new();
    for entry in entries(folder)? {
        let entry = entry?;
        match (
            entry.file_name().to_str().filter(|name| is_segment_or_index(name, partition)),
            entry.metadata(),
        ) {
            (Some(name), Ok(found)) => files.extend(stored(name, &found)),
            (Some(_), Err(error)) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    sort::by(&mut files, |a, b| a.name.cmp(&b.name));
    Ok(files)
}

/// Lists a folder. One that does not exist is empty.
fn entries(folder: &Path) -> io::Result<impl Iterator<Item = io::Result<fs::DirEntry>>> {
    let entries = match fs::read_dir(folder) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => None,
        entries => Some(entries?),
    };
    Ok(entries.into_iter().flatten())
}

/// Whether this is the name of a segment or an index. No such name leads out of its folder.
fn is_segment_or_index(name: &str, partition: PartitionId) -> bool {
    let stem = name.strip_suffix(".log").or_else(|| name.strip_suffix(".index"));
    stem.is_some_and(|stem| SegmentName::parse(partition, stem).is_some())
}

fn stored(name: &str, found: &Metadata) -> Option<SetAsideFile> {
    let modified_ns = found.mtime().wrapping_mul(1_000_000_000).wrapping_add(found.mtime_nsec());
    found.is_file().then(|| SetAsideFile { name: name.into(), bytes: found.len(), modified_ns })
}

#[cfg(test)]
mod tests {
    use highwater_shards::ids::{PartitionIndex, TopicId};
    use highwater_shards::log::disk::FolderName;

    use super::*;

    #[test]
    fn only_unchanged_segments_of_set_aside_folders_are_listed_read_and_removed() {
        const LOG: &str = "00000000000000000005-000001.log";
        let root = std::env::temp_dir().join(format!("highwater-set-aside-{}", std::process::id()));
        let id = |index| PartitionId { topic: TopicId(7), index: PartitionIndex(index) };
        let (own, aside) = (FolderName(id(0)).to_string(), folder_of(id(0)));
        for folder in [&own, &aside, &format!("{own}.old"), &format!("{aside}.copy")] {
            fs::create_dir_all(root.join(folder)).unwrap();
            fs::write(root.join(folder).join(LOG), "abc").unwrap();
        }
        fs::create_dir(root.join(folder_of(id(1)))).unwrap();
        assert_eq!(list(&root).unwrap().folders, [(id(0), 3)]);

        let action = |action| carry_out(&root, id(0), action);
        let listed = |folder: &str| files(&root.join(folder), id(0)).unwrap().remove(0);
        let read = |file, position| action(SetAsideRequest::Read { file, position });
        assert_eq!(read(listed(&aside), 1).unwrap(), BASE64_STANDARD.encode("bc"));
        assert_eq!(read(listed(&aside), u64::MAX).unwrap(), "");
        let outside = SetAsideFile { name: format!("../{own}/{LOG}"), ..listed(&own) };
        assert!(read(outside.clone(), 0).is_err() && action(SetAsideRequest::Remove(vec![outside])).is_err());

        let before = listed(&aside);
        fs::write(root.join(&aside).join(LOG), "abcd").unwrap();
        assert!(
            action(SetAsideRequest::Remove(vec![before])).unwrap_err().to_string().contains("has changed")
        );
        action(SetAsideRequest::Remove(vec![listed(&aside)])).unwrap();
        assert!(list(&root).unwrap().total == 0 && !root.join(aside).exists());
        assert!(root.join(own).join(LOG).exists());
        fs::remove_dir_all(root).unwrap();
    }
}
