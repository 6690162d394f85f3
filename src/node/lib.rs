//! A Highwater node: its settings, the drivers that run it, and the handles of the program that embeds it.
//!
//! Use it through the `highwater` crate, which shows what is supported.

#[cfg(feature = "node")]
pub mod api;
#[cfg(feature = "node")]
#[doc(hidden)]
pub mod client;
pub mod config;
#[cfg(feature = "node")]
mod pem;
#[cfg(feature = "node")]
pub mod runtime;
/// The driver of gossip, which needs no node.
#[cfg(all(feature = "swim", not(feature = "node")))]
pub mod runtime {
    pub mod swim;
}
#[cfg(feature = "node")]
pub mod testing;

// The crates beneath have the paths here that users know from `highwater`.
#[cfg(feature = "swim")]
use highwater_base::entropy;
#[cfg(feature = "metrics")]
use highwater_base::text;
#[cfg(feature = "node")]
use highwater_base::{descriptors, error, handle};
#[cfg(feature = "glommio")]
#[allow(unused_imports, reason = "for links in the documentation")]
use highwater_shards::reactor::glommio;
#[cfg(feature = "node")]
#[allow(unused_imports, reason = "for links in the documentation")]
use {
    api::*,
    config::{Config, Cores},
    handle::Result,
};
use {
    highwater_control as control, highwater_gossip as swim, highwater_kafka as kafka,
    highwater_metadata as metadata,
};
#[cfg(feature = "node")]
use {highwater_groups as groups, highwater_net as net, highwater_raft as raft, highwater_store as store};
