//! A backup of a data directory. The backup holds a copy of the directory in `data/`, and each file's checksum in
//! `manifest.json`.
//!
//! The manifest is written last, so its presence proves that the backup is complete. Hard links are preserved, because
//! one journal file may be hard-linked into many partitions as a log segment. The manifest lists them, so a backup is
//! whole even on a file system that cannot link.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, BufReader, Read as _, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown, lchown};
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use crc_fast::{CrcAlgorithm, Digest};
use highwater_shards::ids::NodeId;
use highwater_shards::reactor::room::TRIAL_FILE;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::output::{count, file_error, refused, show, size};
use crate::progress::{ProgressLine, step};
use highwater_base::error::{ExitStatus, Failure};
use highwater_metadata::image::Incarnation;
use highwater_runtime::data_dir::{
    DataDir, DataDirError, EVACUATION_RESERVE, LOCK, OLDER_COPY, PARTITIONS, RESTORED, mounts,
};
use highwater_runtime::drill;
use highwater_runtime::owner::DataDirOwner;
use highwater_store::{self, FILE_NAME, StoreConfig, StoreError};

const MANIFEST: &str = "manifest.json";
const DATA: &str = "data";
const FORMAT: u32 = 1;
const MANIFEST_BYTES_MAX: u64 = 1 << 30;
/// Names that a backup skips. A directory that holds only these names counts as empty.
const IGNORED: [&str; 6] =
    [LOCK, TRIAL_FILE, "lost+found", EVACUATION_RESERVE, mounts::RECORD, mounts::MARKER];
/// Maximum folder depth, which guards against symbolic link loops.
const DEPTH_MAX: usize = 8;
const CHUNK_BYTES: usize = 1 << 20;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct BackupManifest {
    format: u32,
    /// The checksum of `content` in its JSON form.
    crc: u64,
    content: BackupContents,
}

/// The contents of a backup. Paths are relative to the data directory.
#[derive(Debug, Default, Serialize, Deserialize)]
struct BackupContents {
    /// The node that owns the data directory; `None` if its metadata store could not be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    node: Option<NodeId>,
    folders: Vec<PathBuf>,
    files: Vec<BackupFile>,
}

#[derive(Debug, Serialize, Deserialize)]
struct BackupFile {
    path: PathBuf,
    /// Other hard links to this file.
    links: Vec<PathBuf>,
    bytes: u64,
    /// CRC-32C of the file; `None` until the file has been read.
    crc: Option<u64>,
}

/// Makes a hard link. Tests substitute a file system that cannot.
type HardLinkFn = fn(&Path, &Path) -> io::Result<()>;

/// The folder that files are copied to.
struct CopyDestination<'a> {
    folder: &'a Path,
    link: HardLinkFn,
    /// Whether a link that cannot be made is replaced by a copy. If not, it is left out.
    copies_links: bool,
    /// The user and group that get the files; `None` leaves them to this process.
    owner: Option<(u32, u32)>,
}

impl CopyDestination<'_> {
    fn create(&self, path: &Path) -> io::Result<File> {
        let file = create(path)?;
        self.owner.map_or(Ok(()), |(user, group)| fchown(&file, Some(user), Some(group)))?;
        Ok(file)
    }

    fn give_away(&self, path: &Path) -> Result<(), Failure> {
        self.owner
            .map_or(Ok(()), |(user, group)| lchown(path, Some(user), Some(group)))
            .map_err(file_error(path))
    }

    /// Gives the file at `path` a further name. Returns whether that is a hard link.
    fn link(&self, path: &Path, name: &Path) -> io::Result<bool> {
        // File systems refuse links with many different errors. A copy or the next file meets any other fault again.
        let is_linked = (self.link)(path, name).is_ok();
        if !is_linked && self.copies_links {
            let mut copy = self.create(name)?;
            io::copy(&mut File::open(path)?, &mut copy)?;
            copy.sync_all()?;
        }
        Ok(is_linked)
    }
}

pub(super) fn back_up(data_dir: &Path, backup: &Path) -> Result<BackupManifest, Failure> {
    back_up_with(data_dir, backup, |path, name| fs::hard_link(path, name))
}

fn back_up_with(data_dir: &Path, backup: &Path, link: HardLinkFn) -> Result<BackupManifest, Failure> {
    if !data_dir.join(FILE_NAME).exists() {
        let why = "is not the data directory of a node; name that with --data-dir or --config";
        return Err(refused(format!("{} {why}", data_dir.display())));
    }
    let held = hold(data_dir)?;
    if let Some(refusal) = held.refusal() {
        return Err(refused(refusal.why));
    }
    check_empty(backup)?;
    let mut content = BackupContents::default();
    content.scan(data_dir, Path::new(""), &mut BTreeMap::new()).map_err(file_error(data_dir))?;
    let target = CopyDestination { folder: &backup.join(DATA), link, copies_links: false, owner: None };
    if content.copy(data_dir, Some(&target))? > 0 {
        // The marker is not in the manifest, so it is never restored.
        let why =
            b"this backup lacks its hard links: make a data directory of it with `highwater restore node`";
        write_new(&target.folder.join(OLDER_COPY), why)?;
    }
    let scratch = backup.join("scratch");
    content.node = owner(data_dir, &scratch).map_err(file_error(&scratch))?;
    let manifest = BackupManifest { format: FORMAT, crc: content.crc(), content };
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
    let node = match highwater_store::open(&any) {
        Ok(found) => found.identity.as_ref().map(|identity| identity.node),
        Err(StoreError::OtherNode { found, .. }) => Some(found),
        Err(error) => {
            step(&format!("warning: the backup does not name its node: {error}"));
            None
        }
    };
    fs::remove_dir_all(scratch).map(|()| node)
}

pub(super) fn verify(backup: &Path) -> Result<BackupManifest, Failure> {
    let mut manifest = BackupManifest::read(backup)?;
    manifest.content.copy(&backup.join(DATA), None)?;
    Ok(manifest)
}

/// Restores a backup into `data_dir`. Fails if the backup belongs to a node other than the `configured` one.
pub(super) fn restore(
    backup: &Path,
    data_dir: &Path,
    configured: Option<NodeId>,
    is_drill: bool,
) -> Result<BackupManifest, Failure> {
    restore_with(backup, data_dir, configured, is_drill, |path, name| fs::hard_link(path, name))
}

fn restore_with(
    backup: &Path,
    data_dir: &Path,
    configured: Option<NodeId>,
    is_drill: bool,
    link: HardLinkFn,
) -> Result<BackupManifest, Failure> {
    let mut manifest = BackupManifest::read(backup)?;
    if let Some((owner, node)) = manifest.content.node.zip(configured)
        && owner != node
    {
        return Err(refused(format!(
            "{} is a backup of node {owner}, but the configuration is for node {node}: use that node's own backup",
            backup.display()
        )));
    }
    let nameless = || refused("this backup does not name its node, so a drill needs --config");
    let drilled = is_drill.then(|| manifest.content.node.or(configured).ok_or_else(nameless)).transpose()?;
    check_empty(data_dir)?;
    let absolute = std::path::absolute(data_dir).map_err(file_error(data_dir))?;
    let missing: Vec<&Path> = absolute.ancestors().take_while(|folder| !folder.exists()).collect();
    let home = absolute.ancestors().nth(missing.len()).unwrap_or(&absolute);
    let target = CopyDestination {
        folder: data_dir,
        link,
        copies_links: true,
        owner: restored_owner(home, data_dir)?,
    };
    let _held = hold(data_dir)?;
    // No node starts from a directory with this file.
    let marker = data_dir.join(OLDER_COPY);
    write_new(&marker, b"a restore into the data directory did not finish: empty it, and restore again")?;
    let copies = manifest.content.copy(&backup.join(DATA), Some(&target))?;
    if copies > 0 {
        step(&format!("warning: {} had to be copied, which takes more space", count(copies, "hard link")));
    }
    let restored = data_dir.join(RESTORED);
    File::create(&restored).and_then(|file| file.sync_all()).map_err(file_error(&restored))?;
    if let Some(node) = drilled {
        step(&format!("the drill has the cluster id {}", drill::convert(data_dir, node)?));
    }
    mounts::record(data_dir, DataDirOwner::read(data_dir).map(|owner| owner.log_dir_id));
    names(data_dir)
        .map_err(file_error(data_dir))?
        .iter()
        .try_for_each(|name| target.give_away(&data_dir.join(name)))?;
    target.give_away(&data_dir.join(LOCK))?;
    missing.iter().try_for_each(|folder| target.give_away(folder))?;
    fs::remove_file(&marker).and_then(|()| sync_folder(data_dir)).map_err(file_error(&marker))?;
    Ok(manifest)
}

/// Returns the user and group that get the files that root restores: those of `home`, which is the data directory or its
/// nearest existing ancestor.
fn restored_owner(home: &Path, data_dir: &Path) -> Result<Option<(u32, u32)>, Failure> {
    if !rustix::process::geteuid().is_root() {
        return Ok(None);
    }
    let found = fs::metadata(home).map_err(file_error(home))?;
    if found.uid() == 0 {
        step(&format!(
            "the files will belong to root, as {} does; for a node that runs as another user, `chown -R` {} afterwards",
            home.display(),
            data_dir.display()
        ));
        return Ok(None);
    }
    Ok(Some((found.uid(), found.gid())))
}

impl BackupManifest {
    fn read(backup: &Path) -> Result<Self, Failure> {
        let path = backup.join(MANIFEST);
        let file = File::open(&path).map_err(|error| damaged(&path, error))?;
        let manifest: Self = serde_json::from_reader(BufReader::new(file.take(MANIFEST_BYTES_MAX)))
            .map_err(|error| damaged(&path, error))?;
        if manifest.format != FORMAT {
            return Err(refused(format!("{} was written by a newer release: use that one", path.display())));
        }
        let BackupContents { folders, files, .. } = &manifest.content;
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

impl BackupContents {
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
                    None => {
                        self.files.push(BackupFile { path, links: Vec::new(), bytes: found.len(), crc: None })
                    }
                }
            }
        }
        Ok(())
    }

    /// Reads each listed file from the folder `from` and verifies its checksum. If the listing has no checksum for a
    /// file yet, the computed one is stored in it. If `to` is given, the files are also copied durably to that folder.
    /// Returns the number of hard links that could not be made.
    fn copy(&mut self, from: &Path, to: Option<&CopyDestination<'_>>) -> Result<usize, Failure> {
        let folders: Vec<_> =
            self.folders.iter().filter_map(|folder| Some(to?.folder.join(folder))).collect();
        folders.iter().try_for_each(|folder| fs::create_dir_all(folder).map_err(file_error(folder)))?;
        let (mut progress, mut done, total) = (ProgressLine::new(), 0, size(self.bytes()));
        let (mut chunk, mut unlinked) = (vec![0; CHUNK_BYTES], 0);
        for entry in &mut self.files {
            let (source, target) =
                (from.join(&entry.path), to.map_or(from, |to| to.folder).join(&entry.path));
            let mut input = File::open(&source).map_err(|error| damaged(&source, error))?.take(entry.bytes);
            let mut output = to.map(|to| to.create(&target)).transpose().map_err(file_error(&target))?;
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
                for name in entry.links.iter().map(|link| to.folder.join(link)) {
                    unlinked += usize::from(!to.link(&target, &name).map_err(file_error(&name))?);
                }
                output.sync_all().map_err(file_error(&target))?;
            }
        }
        for folder in folders.iter().rev() {
            to.map_or(Ok(()), |to| to.give_away(folder))?;
            sync_folder(folder).map_err(file_error(folder))?;
        }
        Ok(unlinked)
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
    // An empty disk may be mounted for the partitions.
    let is_mount = |name: &std::ffi::OsString| {
        name == PARTITIONS && names(&folder.join(name)).is_ok_and(|all| all.is_empty())
    };
    if folder.exists() && !names(folder).map_err(file_error(folder))?.iter().all(is_mount) {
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
        sync_folder(&path.with_file_name("."))
    };
    write().map_err(file_error(path))
}

fn sync_folder(folder: &Path) -> io::Result<()> {
    match File::open(folder)?.sync_all() {
        // Some network and FUSE file systems have no flush for folders.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
        done => done,
    }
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
        assert!(restore(&backup, &node, None, false).unwrap_err().message.contains("not empty"));
        let mut manifest = restore(&backup, &good, None, false).unwrap();
        assert_eq!(fs::metadata(good.join("partitions/link")).unwrap().nlink(), 2);
        assert!(good.join("partitions/empty").is_dir() && hold(&good).unwrap().refusal().is_none());

        for content in ["cont", "cOntent"] {
            fs::write(backup.join(DATA).join(FILE_NAME), content).unwrap();
            assert_eq!(verify(&backup).unwrap_err().status, ExitStatus::Damaged);
        }
        assert_eq!(restore(&backup, &bad, None, false).unwrap_err().status, ExitStatus::Damaged);
        assert!(hold(&bad).unwrap().refusal().unwrap().why.contains("did not finish"));

        manifest.content.files[0].links.push("../outside".into());
        manifest.crc = manifest.content.crc();
        fs::write(backup.join(MANIFEST), serde_json::to_vec(&manifest).unwrap()).unwrap();
        assert!(verify(&backup).unwrap_err().message.contains("it was changed"));
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn a_file_system_without_hard_links_takes_a_backup_and_a_restore() {
        let root = std::env::temp_dir().join(format!("highwater-backup-no-links-{}", std::process::id()));
        let [node, backup, linked, copied] =
            ["node", "backup", "linked", "copied"].map(|name| root.join(name));
        fs::create_dir_all(&node).unwrap();
        fs::write(node.join(FILE_NAME), "content").unwrap();
        fs::hard_link(node.join(FILE_NAME), node.join("zlink")).unwrap();
        let refuse: HardLinkFn = |_, _| Err(io::ErrorKind::PermissionDenied.into());
        back_up_with(&node, &backup, refuse).unwrap();
        verify(&backup).unwrap();
        assert!(!backup.join(DATA).join("zlink").exists(), "the bytes are stored once");
        assert!(hold(&backup.join(DATA)).unwrap().refusal().unwrap().why.contains("restore node"));
        restore(&backup, &linked, None, false).unwrap();
        restore_with(&backup, &copied, None, false, refuse).unwrap();
        for (data_dir, names) in [(linked, 2), (copied, 1)] {
            assert_eq!(fs::read(data_dir.join("zlink")).unwrap(), b"content");
            assert_eq!(fs::metadata(data_dir.join("zlink")).unwrap().nlink(), names);
            assert!(hold(&data_dir).unwrap().refusal().is_none());
        }
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn what_root_restores_belongs_to_the_owner_of_the_folder_it_is_restored_into() {
        let root = std::env::temp_dir().join(format!("highwater-backup-owner-{}", std::process::id()));
        let [node, backup, home] = ["node", "backup", "home"].map(|name| root.join(name));
        fs::create_dir_all(node.join("partitions")).unwrap();
        fs::write(node.join(FILE_NAME), "content").unwrap();
        fs::hard_link(node.join(FILE_NAME), node.join("partitions/link")).unwrap();
        back_up(&node, &backup).unwrap();
        fs::create_dir(&home).unwrap();
        if rustix::process::geteuid().is_root() {
            std::os::unix::fs::chown(&home, Some(4711), Some(4712)).unwrap();
        }
        restore(&backup, &home.join("new/data"), None, false).unwrap();
        let owner = |path: &Path| fs::metadata(path).map(|found| (found.uid(), found.gid())).unwrap();
        for name in ["..", ".", LOCK, FILE_NAME, "partitions", "partitions/link"] {
            assert_eq!(owner(&home.join("new/data").join(name)), owner(&home), "{name}");
        }
        fs::remove_dir_all(root).unwrap();
    }
}
