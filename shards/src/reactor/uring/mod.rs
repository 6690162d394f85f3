//! The driver of a shard core: one loop over one ring, and no executor.
//!
//! The submodules:
//! - `thread` sets a shard up and runs the event loop, which is in `driver`.
//! - `ring` submits operations to the kernel and reaps their completions, through io_uring or epoll.
//! - `accept`, `links`, `conn`, `tls` and `send` handle connections to clients and to shards of other nodes.
//! - `receive_budget` bounds the memory of large requests.
//! - `pipes` takes history from the page cache to sockets.
//! - `files` does the I/O on journal files and segments.
//! - `mail_router` passes messages between cores.
//! - `spin` decides when to spin before sleeping.
//! - `buffers` holds memory shared with the kernel.
//! - `guarded` catches the panics of the state machine.
//! - `executor_shard` runs the same event loop on the thread of an async executor.
//!
//! Sockets and files are not registered with the ring (as fixed files). The gain would be small, because a multishot
//! operation looks up its socket only once. Also, `getpeername` needs an ordinary descriptor.

mod accept;
mod backlog;
mod buffers;
mod conn;
mod driver;
#[cfg(feature = "glommio")]
mod executor_shard;
mod files;
mod guarded;
mod links;
mod mail_router;
mod pipes;
mod receive_budget;
mod ring;
mod send;
mod spin;
mod stalls;
#[cfg(test)]
mod tests;
mod thread;
mod tls;
mod turns;

pub use links::LinkConfig;
pub use ring::{IoBackend, KernelUse, check_host};
pub use spin::Spin;

#[cfg(feature = "glommio")]
pub(super) use executor_shard::ExecutorShard;
pub(super) use files::{DeviceHandle, SharedDevice};
pub(super) use mail_router::Mailboxes;
pub(super) use thread::{ShardThreadArgs, run};
