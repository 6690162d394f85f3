//! What the drivers of Highwater share: errors, results that are still pending, addresses and the log's macros.
//!
//! Use it through the `highwater` crate, which shows what is supported.

mod allocator;
#[cfg(feature = "os")]
pub mod descriptors;
#[cfg(feature = "os")]
pub mod entropy;
pub mod error;
#[cfg(feature = "handle")]
pub mod handle;
mod host_port;
pub mod log;
#[cfg(feature = "testing")]
pub mod manual;
#[cfg(feature = "handle")]
pub mod task;
pub mod text;

pub use allocator::Wiping;
pub use host_port::HostPort;
