//! The thread of one shard: it pins itself, sets the shard up, waits until all shards are set up, and runs the loop
//! until the shard stops.
//!
//! This thread pins itself before it allocates any of the shard's memory, so that all of that memory is local to the
//! core's NUMA node.

use std::mem::ManuallyDrop;
use std::os::fd::{OwnedFd, RawFd};
use std::path::PathBuf;
use std::sync::{Arc, mpsc};

use tracing::debug;

use super::driver::{ShardDriver, ShardDriverParts};
use super::files::{DescriptorBudget, DeviceHandle, JournalDir, PartitionsDir};
use super::links::LinkConfig;
use super::mail_router::{MailRouter, Mailboxes};
use super::ring::{IoBackend, KernelUse, Ring, SleepMode};
use super::spin::{Spin, Spinner};
use crate::ids::ShardId;
use crate::reactor::file_cores::FileCores;
use crate::reactor::lifecycle::{ExitReporter, ShardExit, StartError, pin};
use crate::reactor::permits::{DescriptorPermits, FILES_MIN};
use crate::shard::Machine;

/// The arguments of a shard's thread.
pub(crate) struct ShardThreadArgs<M: Machine> {
    pub shard: ShardId,
    pub core: Option<usize>,
    pub journal_dir: PathBuf,
    pub partitions_dir: PathBuf,
    pub open_files_max: usize,
    pub device_handle: DeviceHandle,
    pub permits: Arc<DescriptorPermits>,
    pub listeners: Vec<OwnedFd>,
    pub link: LinkConfig,
    pub spin: Spin,
    /// Whether there are more cores than shards.
    pub spare_core: bool,
    pub kernel_use: KernelUse,
    pub backend: IoBackend,
    /// Where the shard's threads for files may run.
    pub file_cores: Option<FileCores>,
    pub mail: Mailboxes<M::Front>,
    pub make: Box<dyn FnOnce() -> M + Send>,
    /// Sends the result of the shard's setup, once: its io_uring descriptor, or the error.
    pub ready: mpsc::Sender<Result<RawFd, StartError>>,
    /// Delivers every shard's io_uring descriptor once all shards are set up. The channel closes without
    /// a message if any shard's setup fails.
    pub go: mpsc::Receiver<Vec<RawFd>>,
    pub exit: ExitReporter,
}

/// The result of a shard's setup: its io_uring, its journal directory and its `partitions` directory.
pub(super) type ShardResources = (Ring, JournalDir, PartitionsDir);

pub(crate) fn run<M: Machine>(start: ShardThreadArgs<M>) {
    let Some(resources) = start.report(start.set_up(SleepMode::InRing)) else { return };
    let Ok(rings) = start.go.recv() else { return };
    let mut running = start.begin(resources, rings);
    let exit = running.driver.run();
    running.finish(exit);
}

impl<M: Machine> ShardThreadArgs<M> {
    pub(super) fn set_up(&self, sleep: SleepMode) -> Result<ShardResources, StartError> {
        if let Some(core) = self.core {
            pin(self.shard, core)?;
        }
        let ring = match self.backend {
            IoBackend::Uring => {
                Ring::uring(self.kernel_use, sleep, self.file_cores, Arc::clone(&self.mail.doorbell))?
            }
            IoBackend::Epoll => Ring::epoll(self.kernel_use, self.file_cores)?,
        };
        let journal = JournalDir::open(&self.journal_dir)?;
        Ok((ring, journal, PartitionsDir::open(&self.partitions_dir, self.open_files_max)?))
    }

    /// Reports the result of the shard's setup to the starting thread. Returns the resources, or `None` if the setup
    /// failed or the starting thread no longer listens.
    pub(super) fn report(&self, set_up: Result<ShardResources, StartError>) -> Option<ShardResources> {
        let resources = set_up.map_err(|error| self.fail(error)).ok()?;
        self.ready.send(Ok(resources.0.fd())).ok().map(|()| resources)
    }

    /// Reports to the starting thread that the shard cannot be set up.
    pub fn fail(&self, error: StartError) {
        // Sending fails only when the starting thread has given up, and then no shard starts.
        let _ = self.ready.send(Err(error));
    }

    /// Creates the state machine and its driver. `rings` are the io_uring descriptors of all shards.
    pub(super) fn begin(
        self,
        (ring, journal, partitions): ShardResources,
        rings: Vec<RawFd>,
    ) -> RunningShard<M> {
        let parts = ShardDriverParts {
            shard: self.shard,
            ring,
            link: self.link,
            descriptors: DescriptorBudget::new(self.open_files_max.max(FILES_MIN), Arc::clone(&self.permits)),
            permits: self.permits,
            listeners: self.listeners,
            journal,
            partitions,
            device_handle: self.device_handle,
            mail_router: MailRouter::new(self.mail, rings),
            spinner: Spinner::new(self.spin, self.spare_core),
        };
        let driver = ManuallyDrop::new(ShardDriver::new(parts, (self.make)()));
        debug!(shard = %self.shard, core = self.core, "serving");
        RunningShard { driver, exit: self.exit }
    }
}

pub(super) struct RunningShard<M: Machine> {
    /// The shard's driver. It is leaked if it panics itself, because it must not be dropped while operations may be
    /// in flight.
    pub driver: ManuallyDrop<ShardDriver<M>>,
    exit: ExitReporter,
}

impl<M: Machine> RunningShard<M> {
    pub fn finish(mut self, exit: ShardExit) {
        if self.driver.finish(exit, |exit| self.exit.report(exit)) {
            drop(ManuallyDrop::into_inner(self.driver));
        }
    }
}
