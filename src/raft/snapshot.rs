//! Snapshot files, built on this node or received from the leader. All file I/O runs on worker threads.
//!
//! A new snapshot must be complete and durable before it replaces the current one. The new file is written under a
//! temporary name, flushed and checked. Then it is renamed, and the directory is flushed.
//!
//! A snapshot file has two sections. Each is an envelope: a value with a header that gives its kind, version and
//! checksum.
//!
//! | offset | size | content |
//! |---|---|---|
//! | 0 | 4 | length of the first section in bytes, little endian |
//! | 4 | | Raft's state: last applied log id, membership, and the table that deduplicates proposals |
//! | | | the cluster metadata or an application's replicated state, up to the end of the file |

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use crc_fast::{CrcAlgorithm, Digest};

use super::applied_state::AppliedState;
use super::host::{File, Folder};
use super::owner::SnapshotState;
use highwater_metadata::envelope::{self, Schema};
use highwater_store::error::{StoreError, StoreErrorCause};

/// Name of the current snapshot's file in the Raft folder.
const CURRENT: &str = "snapshot";
const BUILDING: &str = "snapshot.building";
const RECEIVING: &str = "snapshot.receiving";

/// Size of a snapshot chunk in bytes. The sender transfers one chunk per RPC, and keeps only that chunk in memory.
pub(super) const CHUNK_BYTES: usize = 256 * 1024;
/// Maximum size of a snapshot in bytes, far above the size of any real cluster's metadata.
pub(super) const SNAPSHOT_BYTES_MAX: u64 = 4 << 30;

const MACHINE: Schema = Schema { name: "state of the metadata log", kind: 20, schema: 1 };

/// A complete snapshot on disk. The file stays readable after another snapshot has replaced it.
#[derive(Clone, Debug)]
pub struct SnapshotFile {
    file: Arc<dyn File>,
    pub(super) len: u64,
    /// CRC-32C of the whole file.
    pub(super) crc: u32,
    /// The decoded file, cached so that installing the snapshot needs no second read. `None` if the file has not been
    /// decoded, or if the content has already been consumed.
    pub(super) content: Option<Arc<SnapshotContent>>,
}

#[derive(Clone, Debug)]
pub(super) struct SnapshotContent {
    pub machine: AppliedState,
    pub state: SnapshotState,
}

impl SnapshotFile {
    /// Reads up to [`CHUNK_BYTES`] bytes, starting at `offset`.
    pub(super) fn chunk(&self, offset: u64) -> io::Result<Bytes> {
        let left = usize::try_from(self.len.saturating_sub(offset)).unwrap_or(usize::MAX);
        let mut bytes = vec![0; left.min(CHUNK_BYTES)];
        self.file.read_at(&mut bytes, offset)?;
        Ok(bytes.into())
    }

    /// Copies the snapshot into `folder` chunk by chunk, as if it were received from another node.
    pub(super) fn receive_in(&self, folder: &dyn Folder) -> io::Result<Self> {
        let mut receiving = IncomingSnapshot::begin(folder, self.len, self.crc)?;
        while !receiving.is_whole() {
            receiving.add(&self.chunk(receiving.received)?)?;
        }
        receiving.finish()
    }

    /// Reads and decodes the whole snapshot. Fails if the file is truncated, corrupt or inconsistent.
    pub(super) fn read(&self) -> io::Result<SnapshotContent> {
        let len = usize::try_from(self.len).map_err(io::Error::other)?;
        let mut bytes = vec![0; len];
        self.file.read_at(&mut bytes, 0)?;
        decode(&bytes).map_err(|cause| io::Error::other(cause.at(CURRENT.as_ref())))
    }
}

fn decode(bytes: &[u8]) -> Result<SnapshotContent, StoreErrorCause> {
    let cut_off = || StoreErrorCause::Damaged("it is cut off".into());
    let (len, rest) = bytes.split_first_chunk::<4>().ok_or_else(cut_off)?;
    let (machine, state) = rest.split_at_checked(u32::from_le_bytes(*len) as usize).ok_or_else(cut_off)?;
    let machine: AppliedState = envelope::open(MACHINE, machine)?;
    let state = SnapshotState::decode(state)?;
    state.check(machine.revision).map_err(StoreErrorCause::Damaged)?;
    Ok(SnapshotContent { machine, state })
}

/// A CRC-32C that is computed piece by piece.
#[derive(Debug)]
struct RunningCrc(Digest);

impl RunningCrc {
    fn new() -> Self {
        Self(Digest::new(CrcAlgorithm::Crc32Iscsi))
    }

    fn add(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    fn get(&self) -> u32 {
        u32::try_from(self.0.finalize()).expect("a CRC-32 has 32 bits")
    }
}

/// Opens the current snapshot in the folder, if there is one.
/// Removes snapshots that an earlier process left unfinished.
pub(super) fn open(folder: &dyn Folder) -> Result<Option<SnapshotFile>, StoreError> {
    let path = folder.path().join(CURRENT);
    let failed = |error: io::Error| StoreError::Io { file: path.clone(), reason: error.to_string() };
    for unfinished in [BUILDING, RECEIVING] {
        folder.remove(unfinished).map_err(failed)?;
    }
    let Some(file) = folder.open(CURRENT).map_err(failed)? else { return Ok(None) };
    let len = file.size().and_then(|len| usize::try_from(len).map_err(io::Error::other)).map_err(failed)?;
    let mut bytes = vec![0; len];
    file.read_at(&mut bytes, 0).map_err(failed)?;
    let content = decode(&bytes).map_err(|cause| cause.at(&path))?;
    let mut sum = RunningCrc::new();
    sum.add(&bytes);
    Ok(Some(SnapshotFile { file, len: bytes.len() as u64, crc: sum.get(), content: Some(Arc::new(content)) }))
}

/// Writes a snapshot file and makes it durable. [`put_in_place`] then makes it the current snapshot.
pub(super) fn build(
    folder: &dyn Folder,
    machine: &AppliedState,
    state: &SnapshotState,
) -> io::Result<SnapshotFile> {
    let machine = envelope::seal(MACHINE, machine);
    let len = u32::try_from(machine.len()).map_err(io::Error::other)?.to_le_bytes();
    let state = state.encode();
    let file = folder.create(BUILDING)?;
    let (mut sum, mut at) = (RunningCrc::new(), 0);
    for part in [&len[..], &machine, &state] {
        sum.add(part);
        file.write_at(part, at)?;
        at += part.len() as u64;
    }
    file.sync()?;
    Ok(SnapshotFile { file, len: at, crc: sum.get(), content: None })
}

/// Durably replaces the current snapshot with a finished one. The new snapshot is the one from the leader if `received`
/// is true, and the locally built one otherwise.
pub(super) fn put_in_place(folder: &dyn Folder, received: bool) -> io::Result<()> {
    folder.rename(if received { RECEIVING } else { BUILDING }, CURRENT)?;
    folder.sync()
}

/// A snapshot that is being received, chunk by chunk.
#[derive(Debug)]
pub(super) struct IncomingSnapshot {
    file: Arc<dyn File>,
    sum: RunningCrc,
    pub received: u64,
    pub len: u64,
    pub crc: u32,
}

impl IncomingSnapshot {
    pub fn begin(folder: &dyn Folder, len: u64, crc: u32) -> io::Result<Self> {
        Ok(Self { file: folder.create(RECEIVING)?, sum: RunningCrc::new(), received: 0, len, crc })
    }

    /// Appends the next bytes of the snapshot.
    pub fn add(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.received + bytes.len() as u64 > self.len {
            return Err(io::Error::other("a snapshot is longer than announced"));
        }
        self.file.write_at(bytes, self.received)?;
        self.sum.add(bytes);
        self.received += bytes.len() as u64;
        Ok(())
    }

    pub fn is_whole(&self) -> bool {
        self.received == self.len
    }

    /// Checks the checksum of the whole snapshot, makes the file durable and decodes it.
    pub fn finish(self) -> io::Result<SnapshotFile> {
        if self.sum.get() != self.crc {
            return Err(io::Error::other(
                "the checksum of the whole snapshot does not match: the leader's copy is damaged",
            ));
        }
        self.file.sync()?;
        let mut whole = SnapshotFile { file: self.file, len: self.len, crc: self.crc, content: None };
        whole.content = Some(Arc::new(whole.read()?));
        Ok(whole)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use highwater_shards::ids::Revision;

    use super::*;
    use highwater_store::folder::FsFolder;

    fn folder(name: &str) -> FsFolder {
        let path = std::env::temp_dir().join(format!("highwater-snapshot-{name}-{}", std::process::id()));
        // A killed test process with the same id may have left it.
        let _ = fs::remove_dir_all(&path);
        FsFolder::make(&path).unwrap()
    }

    fn content() -> SnapshotContent {
        let mut image = highwater_metadata::image::Image::default();
        image.revision = Revision(7);
        SnapshotContent {
            machine: AppliedState { revision: Revision(7), ..AppliedState::default() },
            state: SnapshotState::Metadata(Box::new(image)),
        }
    }

    #[test]
    fn a_snapshot_is_current_once_it_is_in_its_place() {
        let folder = folder("place");
        assert!(open(&folder).unwrap().is_none());
        let SnapshotContent { machine, state } = content();
        let built = build(&folder, &machine, &state).unwrap();
        assert!(open(&folder).unwrap().is_none(), "and what was not finished is gone");
        build(&folder, &machine, &state).unwrap();
        put_in_place(&folder, false).unwrap();
        let found = open(&folder).unwrap().unwrap();
        assert_eq!((found.len, found.crc), (built.len, built.crc));
        assert_eq!(found.content.unwrap().machine, machine);
        assert_eq!(built.read().unwrap().state, state, "the removed file is still readable");
        fs::remove_dir_all(folder.path()).unwrap();
    }

    #[test]
    fn any_changed_byte_and_any_cut_is_noticed() {
        let folder = folder("damage");
        let SnapshotContent { machine, state } = content();
        build(&folder, &machine, &state).unwrap();
        let whole = fs::read(folder.path().join(BUILDING)).unwrap();
        for at in 0..whole.len() {
            let mut bytes = whole.clone();
            bytes[at] ^= 16;
            assert!(decode(&bytes).is_err(), "byte {at}");
            assert!(decode(&whole[..at]).is_err(), "length {at}");
        }
        fs::write(folder.path().join(CURRENT), &whole[1..]).unwrap();
        assert!(matches!(open(&folder), Err(StoreError::Damaged { .. })));
        fs::remove_dir_all(folder.path()).unwrap();
    }

    #[test]
    fn a_received_snapshot_is_checked_as_a_whole() {
        let (from, to) = (folder("from"), folder("to"));
        let SnapshotContent { machine, state } = content();
        let sent = build(&from, &machine, &state).unwrap();
        let bytes = sent.chunk(0).unwrap();
        let mut receiving = IncomingSnapshot::begin(&to, sent.len, sent.crc).unwrap();
        for piece in bytes.chunks(10) {
            assert!(!receiving.is_whole());
            receiving.add(piece).unwrap();
        }
        assert!(receiving.is_whole());
        assert!(receiving.add(b"x").is_err(), "no more than it was said to be");
        assert_eq!(receiving.finish().unwrap().content.unwrap().machine, machine);
        let mut altered = IncomingSnapshot::begin(&to, sent.len, sent.crc).unwrap();
        let mut wrong = bytes.to_vec();
        wrong[9] ^= 1;
        altered.add(&wrong).unwrap();
        assert!(altered.finish().is_err());
        fs::remove_dir_all(from.path()).unwrap();
        fs::remove_dir_all(to.path()).unwrap();
    }
}
