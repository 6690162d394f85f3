//! Stops a start whose disk is not mounted, or is mounted in another one's place (A6 of `docs/internals/addresses.md`).
//!
//! The file [`RECORD`] names the folders of the data directory that were on other mounts, one on each line. Each of them
//! has the file [`MARKER`], which a copy to one disk takes along and an empty mount point lacks. A marker holds the
//! folder's [`Label`], and the record's last line is that of the data directory itself.

use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use highwater_shards::reactor::file_system::mount_id;

use super::{DataDirError, PARTITIONS, replace_file};
use crate::metadata::image::DiskId;

pub const RECORD: &str = "mounts";
pub const MARKER: &str = "mounted";
const MARKER_BYTES_MAX: u64 = 256;

/// Says which folder of which node's disk something is.
#[derive(PartialEq, Debug)]
struct Label {
    /// The node's disk id when it first had a mount. It stays, since all files that name it cannot change at once.
    disk: DiskId,
    folder: String,
}

impl Label {
    /// The checksum keeps a damaged label from naming another disk.
    fn line(&self) -> String {
        let text = format!("disk {:032x} folder {}", self.disk.0, self.folder);
        format!("{text} crc {:08x}\n", crc_fast::crc32_iscsi(text.as_bytes()))
    }

    fn parse(line: &str) -> Option<Self> {
        let words = Vec::from_iter(line.trim_start_matches('\u{feff}').split_whitespace());
        let ["disk", disk, "folder", folder, "crc", _] = words[..] else { return None };
        let label = Self { disk: DiskId(u128::from_str_radix(disk, 16).ok()?), folder: folder.to_owned() };
        label.line().split_whitespace().eq(words).then_some(label)
    }

    /// Returns `None` if the folder's marker is empty or garbled.
    fn read(folder: &Path) -> io::Result<Option<Self>> {
        let (marker, mut bytes) = (folder.join(MARKER), Vec::new());
        let found = fs::metadata(&marker)?;
        // An empty one may be an operator's, which the node's user cannot open.
        if found.is_file() && found.len() > 0 {
            fs::File::open(marker)?.take(MARKER_BYTES_MAX).read_to_end(&mut bytes)?;
        }
        Ok(Self::parse(&String::from_utf8_lossy(&bytes)))
    }
}

/// Other folders may be the operator's, such as a mounted secret.
fn is_own(name: &str) -> bool {
    let is_journal = name.strip_prefix("journal-").is_some_and(|shard| shard.parse::<u16>().is_ok());
    is_journal || [PARTITIONS, crate::raft::FOLDER, "residents"].contains(&name)
}

/// Returns the names of the node's folders, in order.
fn own_folders(data_dir: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(data_dir)? {
        names.extend(entry?.file_name().into_string().ok().filter(|name| is_own(name)));
    }
    highwater_shards::sort::by(&mut names, Ord::cmp);
    Ok(names)
}

fn recorded(data_dir: &Path) -> String {
    String::from_utf8_lossy(&fs::read(data_dir.join(RECORD)).unwrap_or_default()).into_owned()
}

/// Releases up to 0.1.7 record no disk.
fn disk_in(record: &str) -> Option<DiskId> {
    record.lines().find_map(Label::parse).map(|label| label.disk)
}

/// Writes nothing.
pub(super) fn check(data_dir: &Path) -> Result<(), DataDirError> {
    let record = recorded(data_dir);
    let (disk, present) = (disk_in(&record), own_folders(data_dir).unwrap_or_default());
    let is_recorded = |name: &str| record.lines().any(|line| line == name);
    for name in record.lines().filter(|name| is_own(name)).chain(present.iter().map(String::as_str)) {
        let folder = data_dir.join(name);
        let label = match Label::read(&folder) {
            Ok(Some(label)) => label,
            Ok(None) => continue,
            Err(_) if !is_recorded(name) => continue,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(DataDirError::NotMounted { folder });
            }
            Err(error) => return Err(DataDirError::Unusable { path: folder, error }),
        };
        let is_foreign = disk.is_some_and(|disk| disk != label.disk);
        if is_foreign || label.folder != name {
            let owner = if is_foreign { " of another data directory" } else { "" };
            let found = format!("the disk for `{}`{owner}", label.folder.escape_debug());
            return Err(DataDirError::WronglyMounted { folder, found });
        }
    }
    Ok(())
}

/// Notes which folders are on other mounts now, and fills in the markers. `disk` is the node's disk id. A node also starts
/// on a full disk, so a failure is only logged.
pub fn record(data_dir: &Path, disk: Option<DiskId>) {
    if let Err(error) = try_record(data_dir, disk) {
        highwater_base::warn!(%error, "cannot note which folders of {} are on other disks", data_dir.display());
    }
}

fn try_record(data_dir: &Path, disk: Option<DiskId>) -> io::Result<()> {
    let (before, mut lines) = (recorded(data_dir), String::new());
    let label = |folder: &str| Some(Label { disk: disk_in(&before).or(disk)?, folder: folder.to_owned() });
    // The markers come first, so that the record never names another disk than they do.
    for name in own_folders(data_dir)? {
        let folder = data_dir.join(&name);
        let is_apart = is_apart(&folder);
        if (is_apart || is_marked(&folder)) && Label::read(&folder).ok() != Some(label(&name)) {
            replace_file(&folder.join(MARKER), &label(&name).map(|label| label.line()).unwrap_or_default())?;
        }
        if is_apart {
            lines += &(name + "\n");
        }
    }
    if !lines.is_empty() {
        lines.extend(label(".").map(|label| label.line()));
    }
    if lines == before { Ok(()) } else { replace_file(&data_dir.join(RECORD), &lines) }
}

/// Whether a folder is on another mount than its parent, or is a subvolume.
fn is_apart(folder: &Path) -> bool {
    let place = |path: &Path| Some((fs::metadata(path).ok()?.dev(), mount_id(path)));
    let places = place(folder).zip(place(&folder.with_file_name(".")));
    folder.is_dir() && places.is_some_and(|(own, of_parent)| own != of_parent)
}

/// Whether a folder has to stay in its place. A mount has no marker before its first start.
fn stays(folder: &Path) -> bool {
    is_marked(folder) || is_apart(folder)
}

fn is_marked(folder: &Path) -> bool {
    folder.join(MARKER).exists()
}

/// Returns the node's files in a folder without subfolders. Raft's log is the first, so that it is never left in part.
fn files(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = fs::read_dir(folder)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    files.retain(|file| !file.is_dir() && file.file_stem().is_none_or(|stem| stem != MARKER));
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
    if !stays(folder) {
        return fs::remove_dir_all(folder);
    }
    files(folder)?.iter().try_for_each(fs::remove_file)?;
    fs::File::open(folder)?.sync_all()
}

/// Renames a file or a folder. From or to a mount point, it removes no file before all copies are durable.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    if !stays(from) && !stays(to) {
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

#[cfg(test)]
mod tests {
    use super::*;

    /// A data directory whose `partitions` and `journal-0` are links to folders in memory, which is another mount.
    struct Disks {
        root: PathBuf,
        memory: PathBuf,
    }

    impl Disks {
        fn new(name: &str, disk: u128) -> Self {
            let name = format!("highwater-mounts-{name}-{}", std::process::id());
            let disks =
                Self { root: std::env::temp_dir().join(&name), memory: Path::new("/dev/shm").join(name) };
            fs::create_dir_all(disks.root.join("raft")).unwrap();
            for folder in [PARTITIONS, "journal-0"] {
                fs::create_dir_all(disks.memory.join(folder)).unwrap();
                disks.mount(folder, &disks.memory.join(folder));
            }
            record(&disks.root, Some(DiskId(disk)));
            disks
        }

        fn mount(&self, folder: &str, disk: &Path) {
            let _ = fs::remove_file(self.root.join(folder));
            std::os::unix::fs::symlink(disk, self.root.join(folder)).unwrap();
        }

        fn marker(&self) -> PathBuf {
            self.root.join(PARTITIONS).join(MARKER)
        }

        fn refusal(&self) -> String {
            check(&self.root).err().map(|error| error.to_string()).unwrap_or_default()
        }
    }

    impl Drop for Disks {
        fn drop(&mut self) {
            [&self.root, &self.memory].into_iter().for_each(|folder| fs::remove_dir_all(folder).unwrap());
        }
    }

    #[test]
    fn the_format_is_stable_and_the_disk_stays() {
        let disks = Disks::new("format", 0xab);
        record(&disks.root, Some(DiskId(2)));
        let disk = "disk 000000000000000000000000000000ab";
        assert_eq!(
            fs::read_to_string(disks.marker()).unwrap(),
            format!("{disk} folder partitions crc cbe292a2\n")
        );
        assert_eq!(recorded(&disks.root), format!("journal-0\npartitions\n{disk} folder . crc 64754aed\n"));
    }

    #[test]
    fn a_disk_of_another_folder_or_node_stops_the_start() {
        let (disks, other) = (Disks::new("own", 1), Disks::new("other", 2));
        assert_eq!(disks.refusal(), "");
        disks.mount(PARTITIONS, &disks.memory.join("journal-0"));
        assert!(
            disks.refusal().contains("partitions holds the disk for `journal-0`:"),
            "{}",
            disks.refusal()
        );
        disks.mount(PARTITIONS, &other.memory.join(PARTITIONS));
        assert!(disks.refusal().contains("`partitions` of another data directory"), "{}", disks.refusal());
        disks.mount(PARTITIONS, &disks.memory);
        assert!(disks.refusal().contains("which is not there"), "{}", disks.refusal());
    }

    #[test]
    fn an_empty_or_garbled_marker_is_accepted_and_filled_in() {
        let disks = Disks::new("garbled", 1);
        let valid = fs::read_to_string(disks.marker()).unwrap();
        let flipped = valid.replacen('0', "8", 1);
        for bytes in [&b""[..], b"\r\n", &[0xff; 4096], &valid.as_bytes()[..40], flipped.as_bytes()] {
            fs::write(disks.marker(), bytes).unwrap();
            assert_eq!(disks.refusal(), "");
            record(&disks.root, Some(DiskId(1)));
            assert_eq!(fs::read_to_string(disks.marker()).unwrap(), valid);
        }
    }

    #[test]
    fn the_record_of_an_older_release_is_accepted_and_completed() {
        let disks = Disks::new("older", 1);
        fs::write(disks.root.join(RECORD), "journal-0\npartitions\n").unwrap();
        fs::write(disks.marker(), "").unwrap();
        assert_eq!(disks.refusal(), "");
        record(&disks.root, Some(DiskId(2)));
        assert_eq!((disks.refusal().as_str(), disk_in(&recorded(&disks.root))), ("", Some(DiskId(2))));
    }
}
