//! The writes of the partition-to-shard mapping to the node's database, one at a time. This module is pure.

use highwater_shards::ids::{PartitionId, ShardId};

use super::publish::PublicationBatch;
use crate::core::outbox::{ControlTimer, Outbox};
use crate::io::{Arrivals, KeepId, Output};
use crate::limits::PERSIST_RETRY_DELAY;

/// What a write to the node's database is for.
#[derive(Debug)]
pub(super) enum StoreWritePurpose {
    Batch(PublicationBatch),
    /// The new shard of a partition, which decides its handoff.
    Handoff(PartitionId, ShardId),
    /// Notes of handoffs, for which nobody waits.
    Notes,
}

#[derive(Debug, Default)]
pub(super) struct PlacementWrites {
    /// What waits for a write. The id of that write is `count - 1`.
    storing: Option<StoreWritePurpose>,
    count: u64,
    /// Whether the last write that ended has failed. Consecutive failures are logged only once.
    has_failed: bool,
    /// Whether the write for `storing` has failed, and waits to be repeated.
    is_unwritten: bool,
}

impl PlacementWrites {
    pub fn is_idle(&self) -> bool {
        self.storing.is_none()
    }

    pub fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Returns the changes of which the shards are told once the write is durable.
    pub fn batch(&self) -> Option<&PublicationBatch> {
        match self.storing.as_ref()? {
            StoreWritePurpose::Batch(batch) => Some(batch),
            StoreWritePurpose::Handoff(..) | StoreWritePurpose::Notes => None,
        }
    }

    pub fn begin(&mut self, storing: StoreWritePurpose, arrivals: Arrivals, out: &mut Outbox) {
        assert!(self.is_idle(), "one placement is written at a time");
        let id = KeepId(self.count);
        self.count += 1;
        let changes = match &storing {
            StoreWritePurpose::Batch(batch) => batch.placements().clone(),
            &StoreWritePurpose::Handoff(partition, shard) => vec![(partition, Some(shard))],
            StoreWritePurpose::Notes => Vec::new(),
        };
        out.push(match arrivals.is_empty() {
            true => Output::Keep { id, changes },
            false => Output::KeepWithArrivals { id, changes, arrivals },
        });
        (self.storing, self.is_unwritten) = (Some(storing), false);
    }

    pub fn on_persisted(&mut self, id: KeepId) -> StoreWritePurpose {
        let storing = self.end(id);
        if std::mem::take(&mut self.has_failed) {
            tracing::info!("the assignment of partitions to shards is stored again");
        }
        storing
    }

    pub fn on_failed(&mut self, id: KeepId, reason: &str, out: &mut Outbox) {
        let storing = self.end(id);
        if !std::mem::replace(&mut self.has_failed, true) {
            tracing::warn!(
                "the assignment of partitions to shards could not be stored, retrying until it is: {reason}"
            );
        }
        // A full disk must not keep the shards from hearing of new leaders for the sake of a note.
        if !matches!(storing, StoreWritePurpose::Notes) {
            (self.storing, self.is_unwritten) = (Some(storing), true);
        }
        out.set_timer(ControlTimer::PersistRetry, PERSIST_RETRY_DELAY);
    }

    /// Takes what has to be written again.
    pub fn take_unwritten(&mut self) -> Option<StoreWritePurpose> {
        self.storing.take_if(|_| self.is_unwritten)
    }

    fn end(&mut self, id: KeepId) -> StoreWritePurpose {
        let storing = self.storing.take().expect("only a write that began ends");
        assert_eq!(id, KeepId(self.count - 1), "one placement is written at a time");
        assert!(!self.is_unwritten, "a write ends once");
        storing
    }
}
