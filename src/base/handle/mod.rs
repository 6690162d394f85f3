//! The types that the engine and Raft store APIs return: errors, results, and a handle to wait for a result from any
//! thread.

mod ending_thread;
mod error;
mod pending;

#[doc(hidden)]
pub use ending_thread::on_any_thread;
pub use error::until_stopped;
pub use error::{Error, ErrorKind, Outcome, Reason, Result};
pub use pending::Pending;
#[doc(hidden)]
pub use pending::{GroupEntry, GroupMember, GroupOutcome};
pub use pending::{block_on, block_on_for};
pub use pending::{forbid_blocking, may_block, sleep_on, wait_on, wait_on_for};
