//! Opens the store, and runs the thread that writes it.
//!
//! Work comes through a bounded channel. The thread takes all waiting work, makes it durable with one
//! flush, and reports the result of each item. When the disk is full, the work fails and the node
//! continues. After any other failed write the state of the disk is unknown, and the node stops.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use super::db::{FORMAT, StoreDb, StoreDbOpener};
use super::error::StoreError;
use super::folder::{Folder as _, FsFolder};
use super::identity::{Identity, cluster_id};
use super::write_ahead;
use super::{FILE_NAME, OpenedStore, StoreConfig, file_in};
use highwater_control::forming::Founders;
use highwater_control::{Arrivals, Input, KeepId, Placements};
use highwater_metadata::image::DiskId;
use highwater_metadata::image::Incarnation;

/// Capacity of the work queue of the store's writer thread, in requests.
///
/// The queue never fills up. At most one write of the partition-to-shard mapping is in flight, and writes of the node's
/// identity are rare.
const WORK_MAX: usize = 16;
/// Interval between attempts to open the database again while the disk is full.
const REOPEN_EVERY: Duration = Duration::from_secs(1);

/// An event that the store's thread reports to the control core.
#[derive(Debug)]
pub enum StoreEvent {
    /// A write of partition placements succeeded or failed. Pass the value on to the control state machine.
    Input(Input),
    /// The identity write queued by [`Store::keep_cluster`] is now durable.
    ClusterKept,
    /// A write failed and the state of the disk is unknown, so the node has to stop.
    Failed(StoreError),
}

#[derive(Debug)]
enum StoreWrite {
    Placements { id: KeepId, changes: Placements, arrivals: Arrivals },
    Cluster(Box<Identity>),
}

/// The handle to the store's thread. Dropping it waits until the thread has finished its work and ended.
#[derive(Debug)]
pub struct Store {
    work: Option<SyncSender<StoreWrite>>,
    thread: Option<JoinHandle<()>>,
    was_refused: Arc<AtomicBool>,
}

/// A store that has been opened, but not started. Starting the store writes the node's new incarnation number and
/// spawns the writer thread.
pub struct UnstartedStore {
    config: StoreConfig,
    db: StoreDb,
    opener: StoreDbOpener,
    /// The identity that the node's previous run stored; `None` in a new store.
    pub identity: Option<Identity>,
}

/// Opens the store, or creates a new store if the data directory has none. The data directory must already exist.
///
/// # Errors
///
/// Fails if the store is damaged or in use, belongs to another node or cluster, or has an unsupported format version.
pub fn open(config: &StoreConfig) -> Result<UnstartedStore, StoreError> {
    let folder = FsFolder::at(&config.data_dir);
    let opener = {
        let folder = folder.clone();
        Box::new(move |builder: &redb::Builder| write_ahead::create(builder, &folder, FILE_NAME))
    };
    let found = open_with(config, opener)?;
    // A new file survives a crash only once its name is durable.
    folder.sync().map_err(|error| io_error(&config.file(), &error))?;
    Ok(found)
}

fn io_error(file: &Path, error: &io::Error) -> StoreError {
    StoreError::Io { file: file.to_owned(), reason: error.to_string() }
}

pub(super) fn open_with(
    config: &StoreConfig,
    mut opener: StoreDbOpener,
) -> Result<UnstartedStore, StoreError> {
    let file = file_in(&config.data_dir);
    let at = |failure: super::error::StoreErrorCause| failure.at(&file);
    let db = StoreDb::open(&mut opener).map_err(at)?;
    let identity = match db.format().map_err(at)? {
        None => None,
        Some(FORMAT) => db.identity().map_err(at)?,
        Some(found) => return Err(StoreError::Format { file, found, known: FORMAT }),
    };
    if let Some(known) = &identity {
        check_identity(config, known, &file)?;
    }
    Ok(UnstartedStore { config: config.clone(), db, opener, identity })
}

/// Checks that the store belongs to the configured node and cluster.
fn check_identity(config: &StoreConfig, known: &Identity, file: &Path) -> Result<(), StoreError> {
    let file = file.to_owned();
    if known.node != config.node {
        return Err(StoreError::OtherNode { file, found: known.node, configured: config.node });
    }
    if let Some(configured) = config.cluster_id.as_ref().filter(|id| **id != known.cluster_id) {
        let (found, configured) = (known.cluster_id.clone(), configured.clone());
        return Err(StoreError::OtherCluster { file, found, configured });
    }
    Ok(())
}

impl UnstartedStore {
    /// Writes the node's new incarnation number to the store, and starts the store's writer thread.
    ///
    /// - `disk` is the data directory's id, as recorded in the Raft log. The store must hold the same id.
    /// - `log_is_new` is true if the Raft log is empty.
    /// - `events` is the callback through which the thread reports its results.
    ///
    /// # Errors
    ///
    /// Fails if the store and the Raft log do not belong together, or if the store cannot be written.
    pub fn begin(
        self,
        disk: DiskId,
        log_is_new: bool,
        events: impl FnMut(StoreEvent) + Send + 'static,
    ) -> Result<OpenedStore, StoreError> {
        let file = self.config.file();
        let at = |failure: super::error::StoreErrorCause| failure.at(&file);
        let identity = match self.identity {
            Some(known) if known.disk == disk => {
                Identity { incarnation: Incarnation(known.incarnation.0 + 1), ..known }
            }
            None if log_is_new => Identity {
                cluster_id: self.config.cluster_id.clone().unwrap_or_default(),
                node: self.config.node,
                incarnation: self.config.first_life,
                disk,
                founders: Founders::default(),
                clean_stop: None,
            },
            _ => return Err(StoreError::OtherLog { file }),
        };
        let identity = match identity.cluster_id.is_empty() && !self.config.forms {
            true => Identity { cluster_id: cluster_id(self.config.entropy), ..identity },
            false => identity,
        };
        self.db.write_identity(&identity).map_err(at)?;
        let placements = self.db.placements().map_err(at)?;
        let arrivals = self.db.arrivals().map_err(at)?;
        let (work, inbox) = sync_channel(WORK_MAX);
        let was_refused = Arc::new(AtomicBool::new(false));
        let writer = StoreWriter {
            db: self.db,
            opener: self.opener,
            file,
            events: Box::new(events),
            was_refused: Arc::clone(&was_refused),
        };
        let thread = highwater_shards::threads::spawn("hw-store", move || writer.run(&inbox));
        let thread = thread.map_err(|error| StoreError::Thread(error.to_string()))?;
        let store = Store { work: Some(work), thread: Some(thread), was_refused };
        Ok(OpenedStore { identity, placements, arrivals, store })
    }
}

impl Store {
    /// Stores changes of the partition-to-shard mapping, durably and atomically. Exactly one event reports the result.
    pub fn keep(&mut self, id: KeepId, changes: Placements) {
        self.keep_with_arrivals(id, changes, Vec::new());
    }

    #[doc(hidden)]
    pub fn keep_with_arrivals(&mut self, id: KeepId, changes: Placements, arrivals: Arrivals) {
        self.send(StoreWrite::Placements { id, changes, arrivals });
    }

    /// Queues a write of the node's identity, which includes the cluster id and the clean shutdown marker.
    ///
    /// [`StoreEvent::ClusterKept`] reports when the write is durable. Dropping the store blocks until then, unless the
    /// disk is full.
    pub fn keep_cluster(&mut self, identity: Identity) {
        self.send(StoreWrite::Cluster(Box::new(identity)));
    }

    /// Returns whether a write has found no room since the last call.
    #[doc(hidden)]
    pub fn take_refusal(&self) -> bool {
        self.was_refused.swap(false, Ordering::Relaxed)
    }

    fn send(&mut self, work: StoreWrite) {
        let sender = self.work.as_ref().expect("it is taken away only when the store is dropped");
        match sender.try_send(work) {
            Ok(()) => {}
            Err(TrySendError::Full(_)) => unreachable!("the control core has one placement under way"),
            // The thread has ended, and an event has reported the reason.
            Err(TrySendError::Disconnected(_)) => {}
        }
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.work = None;
        if let Some(thread) = self.thread.take() {
            // An error means that the thread has panicked. It has ended as well, and the panic was reported.
            let _ = thread.join();
        }
    }
}

struct StoreWriter {
    db: StoreDb,
    opener: StoreDbOpener,
    file: PathBuf,
    events: Box<dyn FnMut(StoreEvent) + Send>,
    was_refused: Arc<AtomicBool>,
}

/// Why the store's thread ends.
enum WriterExit {
    Dropped,
    Failed(StoreError),
}

impl StoreWriter {
    fn run(mut self, inbox: &Receiver<StoreWrite>) {
        while let Ok(first) = inbox.recv() {
            let mut batch = vec![first];
            while batch.len() < WORK_MAX
                && let Ok(more) = inbox.try_recv()
            {
                batch.push(more);
            }
            match self.write(batch, inbox) {
                Ok(()) => {}
                Err(WriterExit::Dropped) => return,
                Err(WriterExit::Failed(error)) => return (self.events)(StoreEvent::Failed(error)),
            }
        }
    }

    /// Makes the batch durable and reports the result of each item.
    fn write(&mut self, batch: Vec<StoreWrite>, inbox: &Receiver<StoreWrite>) -> Result<(), WriterExit> {
        let (mut placements, mut clusters) = (Vec::new(), Vec::new());
        for work in batch {
            match work {
                StoreWrite::Placements { id, changes, arrivals } => {
                    placements.push((id, (changes, arrivals)))
                }
                StoreWrite::Cluster(identity) => clusters.push(identity),
            }
        }
        for identity in clusters {
            self.write_cluster(*identity, inbox)?;
        }
        if placements.is_empty() {
            return Ok(());
        }
        let changes = placements.iter().map(|(_, (changes, arrivals))| (changes, arrivals));
        match self.db.write(changes).map_err(|failure| failure.at(&self.file)) {
            Ok(()) => {
                placements
                    .into_iter()
                    .for_each(|(id, _)| (self.events)(StoreEvent::Input(Input::Kept { id })));
                Ok(())
            }
            Err(error @ StoreError::Full { .. }) => {
                // The database takes no more writes until it is opened again. The failed write may have taken effect,
                // which does not matter: the same placements are written again, or others in their place.
                self.reopen(inbox)?;
                placements.into_iter().for_each(|(id, _)| self.tell_failed(id, &error.to_string()));
                Ok(())
            }
            Err(error) => Err(WriterExit::Failed(error)),
        }
    }

    /// Writes the node's identity. The node cannot work without it, so if the disk is full, the write is retried until
    /// there is space or the node stops.
    fn write_cluster(
        &mut self,
        mut identity: Identity,
        inbox: &Receiver<StoreWrite>,
    ) -> Result<(), WriterExit> {
        let mut has_warned = false;
        loop {
            let error = match self.db.write_identity(&identity).map_err(|failure| failure.at(&self.file)) {
                Ok(()) => {
                    (self.events)(StoreEvent::ClusterKept);
                    return Ok(());
                }
                Err(error @ StoreError::Full { .. }) => error,
                Err(error) => return Err(WriterExit::Failed(error)),
            };
            if !std::mem::replace(&mut has_warned, true) {
                let what = match identity.clean_stop {
                    Some(_) => "the clean stop: the next start counts as one after a crash",
                    None => "the cluster id: waiting for free space",
                };
                highwater_base::warn!("{}: no space left to record {what}", self.file.display());
            }
            self.reopen(inbox)?;
            match inbox.recv_timeout(REOPEN_EVERY) {
                Ok(StoreWrite::Placements { id, .. }) => self.tell_failed(id, &error.to_string()),
                Ok(StoreWrite::Cluster(newer)) => identity = *newer,
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Err(WriterExit::Dropped),
            }
        }
    }

    /// Reopens the database, retrying while the disk is full. Work that arrives meanwhile is refused.
    fn reopen(&mut self, inbox: &Receiver<StoreWrite>) -> Result<(), WriterExit> {
        loop {
            self.was_refused.store(true, Ordering::Relaxed);
            let file = &self.file;
            let error = match self.db.reopen(&mut self.opener).map_err(|failure| failure.at(file)) {
                Ok(()) => return Ok(()),
                Err(error @ StoreError::Full { .. }) => error,
                Err(error) => return Err(WriterExit::Failed(error)),
            };
            match inbox.recv_timeout(REOPEN_EVERY) {
                Ok(StoreWrite::Placements { id, .. }) => self.tell_failed(id, &error.to_string()),
                // This can only be the record of a clean stop. Without space for it, the stop does not count as clean.
                Ok(StoreWrite::Cluster(_)) => {}
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Err(WriterExit::Dropped),
            }
        }
    }

    fn tell_failed(&mut self, id: KeepId, reason: &str) {
        (self.events)(StoreEvent::Input(Input::KeepFailed { id, reason: reason.to_owned() }));
    }
}
