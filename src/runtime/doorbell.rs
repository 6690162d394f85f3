//! Lets tokio wait on the doorbell, the file descriptor through which other threads wake the control core.

#![expect(
    unsafe_code,
    reason = "tokio cannot know by itself that a descriptor stays open while it watches it"
)]

use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;

use highwater_shards::reactor::mailbox::Doorbell;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The control core's wake-up descriptor, registered with tokio.
pub(super) struct AsyncDoorbell {
    watched: AsyncFd<DoorbellFd>,
}

struct DoorbellFd(Arc<Doorbell>);

impl AsRawFd for DoorbellFd {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }
}

impl AsyncDoorbell {
    /// Registers the doorbell with the current tokio runtime.
    ///
    /// # Errors
    /// When the runtime cannot watch another descriptor.
    pub fn new(doorbell: Arc<Doorbell>) -> io::Result<Self> {
        // SAFETY: the eventfd belongs to the doorbell, which the `Arc` within the `AsyncFd` keeps alive; nothing
        // replaces or closes it before.
        let watched = unsafe { AsyncFd::register_with_interest(DoorbellFd(doorbell), Interest::READABLE) };
        Ok(Self { watched: watched.map_err(|error| io::Error::other(error.to_string()))? })
    }

    /// Waits for a wake-up signal. Each write to an eventfd is a new edge for epoll, so its counter needs no reset.
    pub async fn notified(&self) {
        if let Ok(mut guard) = self.watched.readable().await {
            guard.clear_ready();
        }
    }
}
