//! What the ledger stores of one unfinished record, in a queue's state or in a page.

use serde::{Deserialize, Serialize};

/// Why a record is given up.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum DeadLetterCause {
    Rejected,
    Exhausted,
}

/// A record that was read and is not finished.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct RecordSlot {
    /// Its deliveries that have ended.
    pub attempts: u16,
    /// It is not delivered before this time.
    pub due_ms: i64,
    /// The hash of its key, if it keeps an order.
    pub key: Option<u64>,
    /// Set while its dead letter is to be written.
    pub dead_letter_cause: Option<DeadLetterCause>,
}
