//! The driver of gossip on UDP, which needs no node.
//!
//! Use it through the `highwater` crate, which shows what is supported.

#![expect(clippy::disallowed_methods, reason = "driver: reads the clock")]

#[doc(hidden)]
pub mod resolver;
#[doc(hidden)]
pub mod socket;
pub mod swim;
