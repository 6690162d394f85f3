//! The types that the engine and Raft store APIs return: errors, results, and a handle to wait for a result from any
//! thread.

#![cfg_attr(not(feature = "node"), expect(dead_code, reason = "a Raft store alone needs only a part"))]

mod error;
mod pending;

#[cfg(feature = "node")]
pub(crate) use error::until_stopped;
pub use error::{Error, ErrorKind, Outcome, Result};
pub use pending::Pending;
pub(crate) use pending::{block_on, block_on_for};
#[cfg(feature = "node")]
pub(crate) use pending::{sleep_on, wait_on};
