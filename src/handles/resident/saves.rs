//! Snapshots of the state that the application keeps on the shard cores. Each partition has one snapshot file, under
//! `residents` in the data directory.
//!
//! One thread reads and writes the files for all shards, in request order. A snapshot only shortens log replay, so a
//! missing or damaged file is not fatal.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::{Arc, Weak, mpsc};
use std::thread::JoinHandle;

use bytes::Bytes;
use highwater_shards::ids::{LeaderEpoch, PartitionId};
use highwater_store::folder::{Folder as _, FsFolder};
use serde::{Deserialize, Serialize};

use crate::core_mask::CoreMask;
use crate::descriptors::wait_to_open;
use crate::metadata::collect::Collect as _;
use crate::metadata::envelope::{self, Schema};
use crate::metadata::image::Image;

const SAVED: Schema = Schema { name: "saved state of a resident", kind: 24, schema: 1 };
/// Maximum size of a snapshot in bytes. Larger snapshots are not saved.
const STATE_BYTES_MAX: usize = 1 << 31;

/// A snapshot of one partition's state. This struct is an on-disk format.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ResidentSnapshot {
    /// The leader epoch in which the state was saved.
    pub epoch: LeaderEpoch,
    /// The offset of the first record that the snapshot does not cover.
    pub next: u64,
    pub state: Bytes,
}

pub(super) enum SaveThreadJob {
    Load(PartitionId, mpsc::Sender<ResidentSnapshot>),
    Save(PartitionId, Arc<ResidentSnapshot>),
    /// Removes the snapshot files of partitions that have no replica on this node.
    Sweep(Arc<Image>),
    End,
}

/// The handle to the I/O thread. Dropping it waits until all snapshots are written.
pub(super) struct SaveThread {
    /// The I/O thread's job queue. It needs no bound: each partition has at most one periodic snapshot queued, plus a
    /// few jobs per leader change.
    pub jobs: mpsc::Sender<SaveThreadJob>,
    pub thread: Option<JoinHandle<()>>,
}

impl SaveThread {
    pub fn start(data_dir: &Path, cores: CoreMask) -> io::Result<Self> {
        let ((jobs, queue), folder) = (mpsc::channel(), FsFolder::at(&data_dir.join("residents")));
        let thread = cores.spawn("engine-saves", move || run(&folder, &queue))?;
        Ok(Self { jobs, thread: Some(thread) })
    }

    /// Reads a partition's latest snapshot. If no snapshot can be read, the returned channel closes without a message.
    pub fn load(&self, partition: PartitionId) -> mpsc::Receiver<ResidentSnapshot> {
        let (found, loading) = mpsc::channel();
        self.send(SaveThreadJob::Load(partition, found));
        loading
    }

    /// Queues a write of the application's snapshot for a partition. The returned `Weak` can be upgraded only while the
    /// write is pending.
    pub fn save(&self, partition: PartitionId, saved: ResidentSnapshot) -> Weak<ResidentSnapshot> {
        let saved = Arc::new(saved);
        self.send(SaveThreadJob::Save(partition, Arc::clone(&saved)));
        Arc::downgrade(&saved)
    }

    pub fn send(&self, job: SaveThreadJob) {
        // The thread ends early only by a panic, which was reported.
        let _ = self.jobs.send(job);
    }
}

impl Drop for SaveThread {
    fn drop(&mut self) {
        self.send(SaveThreadJob::End);
        self.thread.take().map(JoinHandle::join);
    }
}

fn run(folder: &FsFolder, jobs: &mpsc::Receiver<SaveThreadJob>) {
    for job in jobs {
        let (what, done) = match job {
            // The partition may have ended since it asked.
            SaveThreadJob::Load(partition, to) => {
                ("load", load(folder, partition).map(|saved| drop(to.send(saved))))
            }
            SaveThreadJob::Save(partition, saved) => ("save", save(folder, partition, &saved)),
            SaveThreadJob::Sweep(image) => ("remove", sweep(folder, &image)),
            SaveThreadJob::End => return,
        };
        if let Some(error) = done.err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
            let folder = folder.path().display();
            highwater_base::warn!(%error, "{folder}: cannot {what} the state of a resident; it is rebuilt from the log");
        }
    }
}

fn name(partition: PartitionId) -> String {
    format!("{:032x}-{}", partition.topic.0, partition.index.0)
}

fn load(folder: &FsFolder, partition: PartitionId) -> io::Result<ResidentSnapshot> {
    let name = name(partition);
    let bytes = wait_to_open(&folder.path().join(&name), std::fs::read)?;
    envelope::open(SAVED, &bytes).map_err(|error| io::Error::other(format!("{name}: {error}")))
}

fn save(folder: &FsFolder, partition: PartitionId, saved: &ResidentSnapshot) -> io::Result<()> {
    if saved.state.len() > STATE_BYTES_MAX {
        return Err(io::Error::other(format!("{}: the state is larger than 2 GiB", name(partition))));
    }
    FsFolder::make(folder.path())?.replace(&name(partition), &envelope::seal(SAVED, saved))
}

fn sweep(folder: &FsFolder, image: &Image) -> io::Result<()> {
    let entries = wait_to_open(folder.path(), std::fs::read_dir)?;
    let kept: BTreeSet<String> = image.local_shards().map(|(partition, _)| name(partition)).collect_tree();
    for entry in entries {
        let entry = entry?;
        if !kept.contains(&*entry.file_name().to_string_lossy()) {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}
