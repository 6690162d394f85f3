//! The result and error types of two public APIs: the engine and the Raft store. Any thread can wait for a result.

#![cfg_attr(not(feature = "node"), expect(dead_code, reason = "a Raft store alone needs only a part"))]

mod error;
mod pending;

pub use error::{Error, ErrorKind, Outcome, Result};
pub use pending::Pending;
#[cfg(feature = "node")]
pub(crate) use pending::{block_on, block_on_for};
