//! Shard startup and shutdown code shared by `boot` and the drivers: CPU pinning, startup errors and exit reports.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};

use rustix::thread::CpuSet;

use super::mailbox::Doorbell;
use super::outside::Gate;
use crate::ids::ShardId;
use crate::shard::FatalReason;

/// Why the shards of a process did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The kernel's io_uring lacks something that Linux 5.15 has.
    #[error(
        "kernel {release} is too old: the io_uring of Linux 5.15 or later is needed (6.1 or later to be fast), or a \
         vendor's backport of it"
    )]
    KernelTooOld {
        /// The kernel's release, as `uname -r` prints it.
        release: String,
    },
    /// The host forbids io_uring, usually by a sysctl or a seccomp profile.
    #[error(
        "io_uring is denied on this host ({error}): to allow it, give a container the seccomp profile tuning/seccomp.json, \
         and set the sysctl kernel.io_uring_disabled as `highwater tune check` says"
    )]
    Denied {
        /// The operating system's error.
        error: io::Error,
    },
    /// An io_uring could not be set up, for example because of a memory limit.
    #[error(
        "io_uring could not be set up: {error}; check the memory limits (ulimit -l, cgroup), or say `cores.io: epoll`"
    )]
    Ring {
        /// The operating system's error.
        error: io::Error,
    },
    /// Another process listens on one of the shards' addresses.
    #[error("{address} is in use: another process listens there; stop it, or choose another address or port")]
    AddressInUse {
        /// The address on which the node tried to listen.
        address: SocketAddr,
    },
    /// A listener could not be opened, for a reason other than its address being in use.
    #[error("cannot listen on {address}: {error}; the address has to be one of this host's")]
    Listen {
        /// The address on which the node tried to listen.
        address: SocketAddr,
        /// The operating system's error.
        error: io::Error,
    },
    /// A shard's thread could not be pinned to its core.
    #[error(
        "shard {shard} cannot be pinned to core {core}: this process may use the cores {allowed:?}; change `cores` \
         or the CPU set it is started in"
    )]
    CoreNotAllowed {
        /// The shard that was to be pinned.
        shard: ShardId,
        /// The requested core.
        core: usize,
        /// The cores in the thread's affinity mask.
        allowed: Vec<usize>,
    },
    /// A shard's journal directory cannot be created or used.
    #[error("the journal directory {} cannot be used: {error}; it has to be a writable directory", path.display())]
    JournalDir {
        /// The journal directory.
        path: PathBuf,
        /// The operating system's error.
        error: io::Error,
    },
    /// The directory that holds the partition logs cannot be created or used.
    #[error("the directory of the partitions {} cannot be used: {error}; it has to be a writable directory", path.display())]
    PartitionsDir {
        /// The directory of the partition logs.
        path: PathBuf,
        /// The operating system's error.
        error: io::Error,
    },
    /// The process has run out of threads or file descriptors.
    #[error("the process is out of threads or file descriptors: {error}; raise its limits (ulimit -n, -u)")]
    Resources {
        /// The operating system's error.
        error: io::Error,
    },
    /// The environment variable `HIGHWATER_REFUSE` names a feature that does not exist.
    #[error("{0}")]
    UnknownFeature(String),
    /// The glommio runtime was requested in a build without the feature `glommio`.
    #[error(
        "this program was built without glommio: build it with `--features glommio`, or say `cores.runtime: uring`"
    )]
    NoGlommio,
    /// Shards were to run on glommio executors without io_uring.
    #[error(
        "glommio needs io_uring, but {why}. Without glommio (`cores.runtime: uring`, no hosted shards) the node can use epoll"
    )]
    GlommioNeedsUring {
        /// What rules io_uring out.
        why: String,
    },
    /// The embedding program was given a shard to run, but dropped the shard without running it.
    #[error(
        "shard {shard} was dropped before it ran: a program that hosts shards has to await `run` for each of them"
    )]
    NotRun {
        /// The shard that the embedding program never ran.
        shard: ShardId,
    },
}

/// How a shard's thread ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ShardExit {
    /// The shard stopped as requested.
    Stopped,
    /// The shard has failed, and the process has to exit. The operations that the shard had in flight are still being
    /// cancelled.
    Fatal(FatalReason),
    /// The shard's thread panicked, which is a bug. Only builds that
    /// unwind report this, because release builds abort on a panic.
    Panicked,
}

/// Reports to the control core how a shard's thread ended, even if it panicked.
pub(super) struct ExitReporter {
    shard: ShardId,
    exits: mpsc::Sender<(ShardId, ShardExit)>,
    control: Arc<Doorbell>,
    gate: Gate,
    has_reported: bool,
}

impl ExitReporter {
    pub(super) fn new(
        shard: ShardId,
        exits: mpsc::Sender<(ShardId, ShardExit)>,
        control: Arc<Doorbell>,
        gate: Gate,
    ) -> Self {
        Self { shard, exits, control, gate, has_reported: false }
    }

    pub(super) fn report(&mut self, exit: ShardExit) {
        self.has_reported = true;
        // Sending fails only when the control core is gone, and then nobody needs the report.
        let _ = self.exits.send((self.shard, exit));
        self.control.wake();
        self.gate.end();
    }
}

impl Drop for ExitReporter {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.report(ShardExit::Panicked);
        } else if !self.has_reported {
            self.report(ShardExit::Fatal(FatalReason::Cancelled));
        }
    }
}

/// Pins the calling shard thread to `core`. The cpuset of the process's cgroup must allow that core. The affinity mask
/// that the thread inherited does not matter, because this call replaces it.
pub(super) fn pin(shard: ShardId, core: usize) -> Result<(), StartError> {
    let mut wanted = CpuSet::new();
    if core < CpuSet::MAX_CPU {
        wanted.set(core);
        if rustix::thread::sched_setaffinity(None, &wanted).is_ok() {
            return Ok(());
        }
    }
    let allowed = rustix::thread::sched_getaffinity(None).unwrap_or_else(|_| CpuSet::new());
    let allowed = (0..CpuSet::MAX_CPU).filter(|&c| allowed.is_set(c)).collect();
    Err(StartError::CoreNotAllowed { shard, core, allowed })
}
