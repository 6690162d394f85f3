//! A backup of a data directory. The backup holds a copy of the directory in `data/`, and each file's checksum in
//! `manifest.json`.
//!
//! The manifest is written last, so its presence proves that the backup is complete. Hard links are preserved, because
//! one journal file may be hard-linked into many partitions as a log segment.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, BufReader, Read as _, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use crc_fast::{CrcAlgorithm, Digest};
use highwater_shards::ids::NodeId;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::cli::output::{count, file_error, refused, show, size};
use crate::cli::progress::{Progress, step};
use crate::error::{ExitStatus, Failure};
use crate::metadata::image::Incarnation;
use crate::runtime::data_dir::{DataDir, DataDirError, LOCK, OLDER_COPY};
use crate::store::{self, FILE_NAME, StoreConfig, StoreError};

const MANIFEST: &str = "manifest.json";
const DATA: &str = "data";
const FORMAT: u32 = 1;
const MANIFEST_BYTES_MAX: u64 = 1 << 30;
/// Names that a backup skips. A directory that holds only these names counts as empty.
const IGNORED: [&str; 2] = [LOCK, "lost+found"];
/// Maximum folder depth, which guards against symbolic link loops.
const DEPTH_MAX: usize = 8;
const CHUNK_BYTES: usize = 1 << 20;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Manifest {
    format: u32,
    /// The checksum of `content` in its JSON form.
    crc: u64,
    content: Content,
}

/// The contents of a backup. Paths are relative to the data directory.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Content {
    /// The node that owns the data directory; `None` if its metadata store could not be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    node: Option<NodeId>,
    folders: Vec<PathBuf>,
    files: Vec<Entry>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    path: PathBuf,
    /// Other hard links to this file.
    links: Vec<PathBuf>,
    bytes: u64,
    /// CRC-32C of the file; `None` until the file has been read.
    crc: Option<u64>,
}

pub(super) fn back_up(data_dir: &Path, backup: &Path) -> Result<Manifest, Failure> {
    if !data_dir.join(FILE_NAME).exists() {
        let why = "is not the data directory of a node; name that with --data-dir or --config";
        return Err(refused(format!("{} {why}", data_dir.display())));
    }
    let held = hold(data_dir)?;
    if let Some(why) = held.refusal() {
        return Err(refused(why));
    }
    check_empty(backup)?;
    let mut content = Content::default();
    content.scan(data_dir, Path::new(""), &mut BTreeMap::new()).map_err(file_error(data_dir))?;
    content.copy(data_dir, Some(&backup.join(DATA)))?;
    let scratch = backup.join("scratch");
    content.node = owner(data_dir, &scratch).map_err(file_error(&scratch))?;
    let manifest = Manifest { format: FORMAT, crc: content.crc(), content };
    let bytes = serde_json::to_vec(&manifest).map_err(|error| refused(error.to_string()))?;
    write_new(&backup.join(MANIFEST), &bytes)?;
    Ok(manifest)
}

/// Reads the node's id from its metadata store. Opening a store modifies it, so the store is first copied to `scratch`.
fn owner(data_dir: &Path, scratch: &Path) -> io::Result<Option<NodeId>> {
    fs::create_dir(scratch)?;
    for name in names(data_dir)?.iter().filter(|name| name.to_string_lossy().starts_with(FILE_NAME)) {
        io::copy(&mut File::open(data_dir.join(name))?, &mut create(&scratch.join(name))?)?;
    }
    let any = StoreConfig {
        data_dir: scratch.into(),
        node: NodeId(0),
        cluster_id: None,
        entropy: [0; 16],
        forms: false,
        first_life: Incarnation(0),
    };
    let node = match store::open(&any) {
        Ok(found) => found.identity.as_ref().map(|identity| identity.node),
        Err(StoreError::OtherNode { found, .. }) => Some(found),
        Err(error) => {
            step(&format!("warning: the backup does not name its node: {error}"));
            None
        }
    };
    fs::remove_dir_all(scratch).map(|()| node)
}

pub(super) fn verify(backup: &Path) -> Result<Manifest, Failure> {
    let mut manifest = Manifest::read(backup)?;
    manifest.content.copy(&backup.join(DATA), None)?;
    Ok(manifest)
}

/// Restores a backup into `data_dir`. Fails if the backup belongs to a node other than the `configured` one.
pub(super) fn restore(
    backup: &Path,
    data_dir: &Path,
    configured: Option<NodeId>,
) -> Result<Manifest, Failure> {
    let mut manifest = Manifest::read(backup)?;
    if let Some((owner, node)) = manifest.content.node.zip(configured)
        && owner != node
    {
        return Err(refused(format!(
            "{} is a backup of node {owner}, but the configuration is for node {node}: use that node's own backup",
            backup.display()
        )));
    }
    check_empty(data_dir)?;
    let _held = hold(data_dir)?;
    // No node starts from a directory with this file.
    let marker = data_dir.join(OLDER_COPY);
    write_new(&marker, b"a restore into the data directory did not finish: empty it, and restore again")?;
    manifest.content.copy(&backup.join(DATA), Some(data_dir))?;
    fs::remove_file(&marker).and_then(|()| File::open(data_dir)?.sync_all()).map_err(file_error(&marker))?;
    Ok(manifest)
}

impl Manifest {
    fn read(backup: &Path) -> Result<Self, Failure> {
        let path = backup.join(MANIFEST);
        let file = File::open(&path).map_err(|error| damaged(&path, error))?;
        let manifest: Self = serde_json::from_reader(BufReader::new(file.take(MANIFEST_BYTES_MAX)))
            .map_err(|error| damaged(&path, error))?;
        if manifest.format != FORMAT {
            return Err(refused(format!("{} was written by a newer release: use that one", path.display())));
        }
        let Content { folders, files, .. } = &manifest.content;
        let paths = files.iter().flat_map(|file| file.links.iter().chain([&file.path])).chain(folders);
        let stays_inside =
            paths.flat_map(|path| path.components()).all(|part| matches!(part, Component::Normal(_)));
        if !stays_inside || manifest.crc != manifest.content.crc() {
            return Err(damaged(&path, "it was changed"));
        }
        Ok(manifest)
    }

    pub fn report(&self, done: &str, json: bool, out: &mut dyn Write) -> Result<(), Failure> {
        let (files, bytes) = (self.content.files.len(), self.content.bytes());
        let node = self.content.node.map(|node| format!("node {node}, ")).unwrap_or_default();
        let text = format!("{done}: {node}{}, {}", count(files, "file"), size(bytes));
        show(out, json, &text, &json!({"node": self.content.node, "files": files, "bytes": bytes}))
    }
}

impl Content {
    fn bytes(&self) -> u64 {
        self.files.iter().fold(0, |sum, file| sum.saturating_add(file.bytes))
    }

    fn crc(&self) -> u64 {
        crc_fast::checksum(CrcAlgorithm::Crc32Iscsi, &serde_json::to_vec(self).unwrap_or_default())
    }

    /// Adds `folder` and everything below it to the listing. `inodes` detects hard links: it maps each inode seen so
    /// far to its index in `self.files`.
    fn scan(
        &mut self,
        root: &Path,
        folder: &Path,
        inodes: &mut BTreeMap<(u64, u64), usize>,
    ) -> io::Result<()> {
        if folder.components().count() > DEPTH_MAX {
            return Err(io::Error::other(format!("{} is nested too deeply", folder.display())));
        }
        self.folders.push(folder.into());
        for path in names(&root.join(folder))?.iter().map(|name| folder.join(name)) {
            let found = fs::metadata(root.join(&path))?;
            if found.is_dir() {
                self.scan(root, &path, inodes)?;
            } else if found.is_file() {
                let index = *inodes.entry((found.dev(), found.ino())).or_insert(self.files.len());
                match self.files.get_mut(index) {
                    Some(same) => same.links.push(path),
                    None => self.files.push(Entry { path, links: Vec::new(), bytes: found.len(), crc: None }),
                }
            }
        }
        Ok(())
    }

    /// Reads each listed file from the folder `from` and verifies its checksum. If the listing has no checksum for a
    /// file yet, the computed one is stored in it. If `to` is given, the files are also copied durably to that folder.
    fn copy(&mut self, from: &Path, to: Option<&Path>) -> Result<(), Failure> {
        let folders: Vec<_> = self.folders.iter().filter_map(|folder| Some(to?.join(folder))).collect();
        folders.iter().try_for_each(|folder| fs::create_dir_all(folder).map_err(file_error(folder)))?;
        let (mut progress, mut done, total) = (Progress::new(), 0, size(self.bytes()));
        let mut chunk = vec![0; CHUNK_BYTES];
        for entry in &mut self.files {
            let (source, target) = (from.join(&entry.path), to.unwrap_or(from).join(&entry.path));
            let mut input = File::open(&source).map_err(|error| damaged(&source, error))?.take(entry.bytes);
            let mut output = to.map(|_| create(&target)).transpose().map_err(file_error(&target))?;
            let mut digest = Digest::new(CrcAlgorithm::Crc32Iscsi);
            while let len @ 1.. = input.read(&mut chunk).map_err(file_error(&source))? {
                digest.update(&chunk[..len]);
                if let Some(output) = &mut output {
                    output.write_all(&chunk[..len]).map_err(file_error(&target))?;
                }
                done += len as u64;
                progress.show(&format!("{} of {total}", size(done)));
            }
            let crc = digest.finalize();
            if input.limit() > 0 || *entry.crc.get_or_insert(crc) != crc {
                return Err(damaged(&source, "its size or checksum is wrong"));
            }
            if let Some((to, output)) = to.zip(output) {
                let linked = entry.links.iter().try_for_each(|link| fs::hard_link(&target, to.join(link)));
                linked.and_then(|()| output.sync_all()).map_err(file_error(&target))?;
            }
        }
        folders.iter().try_for_each(|at| File::open(at).and_then(|at| at.sync_all()).map_err(file_error(at)))
    }
}

fn hold(data_dir: &Path) -> Result<DataDir, Failure> {
    let mut held = DataDir::hold_within(data_dir, Duration::ZERO);
    if let Err(DataDirError::InUse { path, pid }) = &held {
        step(&format!("waiting for the node in {} (process {pid}) to stop", path.display()));
        held = DataDir::hold(data_dir);
    }
    held.map_err(|error| match error {
        DataDirError::InUse { path, pid } => {
            refused(format!("a node (process {pid}) runs in {}: stop it first", path.display()))
        }
        other => Failure::new(ExitStatus::Environment, other.to_string()),
    })
}

fn names(folder: &Path) -> io::Result<Vec<std::ffi::OsString>> {
    let mut names =
        fs::read_dir(folder)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
    names.retain(|name| !IGNORED.iter().any(|ignored| name == ignored));
    names.sort_unstable();
    Ok(names)
}

fn check_empty(folder: &Path) -> Result<(), Failure> {
    if folder.exists() && !names(folder).map_err(file_error(folder))?.is_empty() {
        let why = "is not empty, and nothing is overwritten: move it away, or choose another folder";
        return Err(refused(format!("{} {why}", folder.display())));
    }
    Ok(())
}

/// Creates a file that only its owner can read, because backups hold keys and password hashes.
fn create(path: &Path) -> io::Result<File> {
    File::options().write(true).create_new(true).mode(0o600).open(path)
}

/// Writes a file durably. Fails if it exists.
pub(super) fn write_new(path: &Path, bytes: &[u8]) -> Result<(), Failure> {
    let write = || {
        let mut file = create(path)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        File::open(path.with_file_name("."))?.sync_all()
    };
    write().map_err(file_error(path))
}

pub(super) fn damaged(path: &Path, why: impl Display) -> Failure {
    Failure::new(
        ExitStatus::Damaged,
        format!("the backup is incomplete or damaged: {}: {why}", path.display()),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_survive_and_damage_never_becomes_a_data_directory() {
        let root = std::env::temp_dir().join(format!("highwater-backup-{}", std::process::id()));
        let [node, backup, good, bad] = ["node", "backup", "good", "bad"].map(|name| root.join(name));
        fs::create_dir_all(node.join("partitions/empty")).unwrap();
        fs::write(node.join(FILE_NAME), "content").unwrap();
        fs::hard_link(node.join(FILE_NAME), node.join("partitions/link")).unwrap();
        back_up(&node, &backup).unwrap();
        assert!(back_up(&node, &backup).unwrap_err().message.contains("not empty"));
        assert!(restore(&backup, &node, None).unwrap_err().message.contains("not empty"));
        let mut manifest = restore(&backup, &good, None).unwrap();
        assert_eq!(fs::metadata(good.join("partitions/link")).unwrap().nlink(), 2);
        assert!(good.join("partitions/empty").is_dir() && hold(&good).unwrap().refusal().is_none());

        for content in ["cont", "cOntent"] {
            fs::write(backup.join(DATA).join(FILE_NAME), content).unwrap();
            assert_eq!(verify(&backup).unwrap_err().status, ExitStatus::Damaged);
        }
        assert_eq!(restore(&backup, &bad, None).unwrap_err().status, ExitStatus::Damaged);
        assert!(hold(&bad).unwrap().refusal().unwrap().contains("did not finish"));

        manifest.content.files[0].links.push("../outside".into());
        manifest.crc = manifest.content.crc();
        fs::write(backup.join(MANIFEST), serde_json::to_vec(&manifest).unwrap()).unwrap();
        assert!(verify(&backup).unwrap_err().message.contains("it was changed"));
        fs::remove_dir_all(root).unwrap();
    }
}
