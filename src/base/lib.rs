//! What the drivers of Highwater share: errors, results that are still pending, addresses and the log's macros.
//!
//! Use it through the `highwater` crate, which shows what is supported.

mod allocator;
#[cfg(feature = "blocking")]
pub mod blocking;
mod core_id;
#[cfg(feature = "os")]
pub mod core_mask;
#[cfg(feature = "os")]
pub mod descriptors;
mod encoding;
#[cfg(feature = "os")]
pub mod entropy;
pub mod error;
pub mod fork;
#[cfg(feature = "handle")]
pub mod handle;
mod host_port;
#[cfg(feature = "os")]
mod inheritance;
pub mod log;
#[cfg(feature = "testing")]
pub mod manual;
#[cfg(feature = "handle")]
pub mod task;
pub mod text;

pub use allocator::Wiping;
pub use core_id::CoreId;
pub use encoding::decode;
pub use host_port::HostPort;
