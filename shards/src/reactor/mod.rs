//! The drivers: threads pinned to cores, the mailboxes between them, and the io_uring loop that drives one shard.
//!
//! A driver owns sockets, files, timers and rings, and contains no protocol logic. It only performs the I/O that the
//! shard's state machine ([`crate::shard::Machine`]) requests.

mod bell;
#[cfg(test)]
mod bell_under_loom;
#[cfg_attr(not(internals), doc(hidden))]
pub mod boot;
pub mod clock;
#[doc(hidden)]
pub mod file_cores;
#[doc(hidden)]
pub mod file_system;
#[cfg(feature = "glommio")]
pub mod glommio;
#[cfg_attr(not(internals), doc(hidden))]
pub mod handover;
#[doc(hidden)]
pub mod keepalive;
mod lane;
mod lifecycle;
#[cfg_attr(not(internals), doc(hidden))]
pub mod mailbox;
#[cfg_attr(not(internals), doc(hidden))]
pub mod outside;
#[doc(hidden)]
pub mod passing;
#[cfg(test)]
mod passing_under_loom;
mod permits;
#[doc(hidden)]
pub mod room;
mod spill_queue;
#[cfg_attr(not(internals), doc(hidden))]
pub mod tls;
#[cfg_attr(not(internals), doc(hidden))]
pub mod uring;

/// What `bell.rs`, `lane.rs`, `passing.rs` and `spill_queue.rs` share between threads. The loom tests compile those files a second
/// time, with a `sync` module of their own.
mod sync {
    pub use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicUsize, Ordering, fence};

    /// Has the interface of loom's cell.
    pub struct UnsafeCell<T>(std::cell::UnsafeCell<T>);

    impl<T> UnsafeCell<T> {
        pub fn new(value: T) -> Self {
            Self(value.into())
        }

        pub fn with_mut<R>(&self, access: impl FnOnce(*mut T) -> R) -> R {
            access(self.0.get())
        }
    }
}
