//! The simulator's invariant checkers, one per file. A checker is told what happened, and reports any violation of its
//! invariant.
//!
//! - The single-node checkers are collected in [`single_node`]. They know only what clients can see, and the times
//!   of crashes.
//! - The cluster checkers also see the log ends and high watermarks of the replicas.

pub mod acked;
pub mod admin_answers;
pub mod agreement;
pub mod answered;
pub mod balance;
pub mod batches;
pub mod causes;
pub mod committed;
pub mod content;
pub mod defaults;
pub mod deletions;
pub mod flushed;
pub mod high_watermark;
pub mod histories;
pub mod images;
pub mod leaders;
pub mod liveness;
pub mod maximal_isr;
pub mod order;
pub mod partitions;
pub mod placement;
pub mod progress;
pub mod queues;
pub mod relief;
pub mod revisions;
mod rules;
pub mod shard_views;
pub mod single_node;
pub mod space;
pub mod survivors;
pub mod tables;
pub mod transactions;
pub mod truncation;
pub mod visible;
pub mod watermarks;

use crate::records::{self, ServedBatch};
use crate::sent_batches::SentBatches;
use crate::wire::{ReadCall, WireReadAnswer};

/// The name of the check that no second cluster is founded.
pub const ONE_CLUSTER: &str = "one cluster";
pub const ONE_PROCESS: &str = "one process";

/// A broken invariant.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{checker}: {what}{}", rules::guarded_by(checker))]
pub struct Violation {
    /// Name of the checker, with the number of its invariant if it has one, such as `I1 acked`.
    pub checker: &'static str,
    pub what: String,
}

pub type CheckResult = Result<(), Violation>;

pub fn broken(checker: &'static str, what: impl Into<String>) -> Violation {
    Violation { checker, what: what.into() }
}

/// Checks the answer to one read, without comparing it with other answers. Returns its batches and the offset to read
/// next.
pub fn check_read(
    sent_batches: &SentBatches,
    read: &ReadCall,
    said: &WireReadAnswer,
) -> Result<(Vec<ServedBatch>, u64), Violation> {
    let (partition, offset) = (read.partition, read.offset);
    let mut batches = Vec::new();
    let mut rest = &said.records[..];
    while !rest.is_empty() {
        let batch = records::parse(rest)
            .map_err(|e| broken(content::NAME, format!("{partition}: a read at {offset}: {e}")))?;
        rest = &rest[batch.len..];
        batches.push(batch);
    }
    visible::check_shape(read, said, &batches)?;
    for batch in &batches {
        content::check(sent_batches, partition, batch)?;
    }
    let next = batches.last().map_or(offset.0, |b| b.base_offset + u64::from(b.records));
    Ok((batches, next))
}
