//! Lets a task of a glommio executor wait for a wake-up from another thread, through an eventfd.

#![expect(unsafe_code, reason = "driver: glommio takes over a descriptor only by its number")]

use std::io;
use std::os::fd::{AsFd as _, FromRawFd as _, IntoRawFd as _};

use ::glommio::io::BufferedFile;

use crate::reactor::mailbox::Doorbell;

/// A `Doorbell`'s eventfd, opened as a file of the current executor.
pub(super) struct Eventfd(BufferedFile);

impl Eventfd {
    pub fn of(doorbell: &Doorbell) -> io::Result<Self> {
        let duplicate = doorbell.as_fd().try_clone_to_owned()?;
        // SAFETY: the duplicate is open, and nobody else owns it.
        Ok(Self(unsafe { BufferedFile::from_raw_fd(duplicate.into_raw_fd()) }))
    }

    /// Waits until the eventfd has been signalled since the last read. A cancelled read may lose a wake-up.
    pub async fn read(&self) {
        // An interrupted read is a spurious wake-up, which does no harm.
        let _ = self.0.read_at(0, size_of::<u64>()).await;
    }

    pub async fn close(self) {
        // An eventfd holds no data that a failed close could lose.
        let _ = self.0.close().await;
    }
}
