//! Chooses between io_uring and epoll for a node, and words what the log, the page and `tune check` say of a fallback.

use highwater_shards::reactor::boot::{Executors, StartError};
use highwater_shards::reactor::uring::IoBackend;
use serde::{Deserialize, Serialize};

use crate::config::{Cores, Io, Runtime};

/// What epoll costs. docs/cores.md has the measurements.
pub const EPOLL_COST: &str = "Durability is the same, but requests take more system calls, and files are read and written on further threads";

/// The back end that a node runs on.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct IoStatus {
    is_epoll: bool,
    /// Why io_uring does not work and how to allow it, if `cores.io: auto` has fallen back.
    pub fallback: Option<String>,
}

impl IoStatus {
    pub fn choose(cores: &Cores, executors: &Executors) -> Result<Self, StartError> {
        let wanted = match cores.io {
            Io::Uring => Some(IoBackend::Uring),
            Io::Epoll => Some(IoBackend::Epoll),
            _ => None,
        };
        let (backend, fallback) = executors.backend(wanted)?;
        Ok(Self { is_epoll: backend == IoBackend::Epoll, fallback: fallback.map(|why| why.to_string()) })
    }

    pub fn backend(&self) -> IoBackend {
        if self.is_epoll { IoBackend::Epoll } else { IoBackend::Uring }
    }

    /// Returns the back end's value of `cores.io`.
    pub fn name(&self) -> &'static str {
        if self.is_epoll { "epoll" } else { "uring" }
    }

    pub fn log(&self) {
        match &self.fallback {
            Some(why) => {
                highwater_base::warn!(
                    "falling back to epoll: {why}. {EPOLL_COST}. `cores.io: epoll` accepts this"
                )
            }
            None if self.is_epoll => highwater_base::info!("I/O: disk and network use threads and epoll"),
            None => highwater_base::info!("I/O: disk and network use io_uring"),
        }
    }
}

/// Returns the executors of a node whose program hosts no shards.
pub fn executors_of(cores: &Cores) -> Executors {
    match cores.runtime {
        Runtime::Uring => Executors::None,
        Runtime::Glommio => Executors::Glommio,
    }
}
