//! Appends a batch that another replica has sent: a leader to its follower, or a better log to a candidate.

use super::core::ReplicationCore;
use super::relinquish::cut;
use crate::batch::{self, BatchError, BatchHeader, COPIED_BYTES_MAX};
use crate::ids::{LeaderEpoch, Offset};
use crate::log::Slot;
use crate::partition::Partition;
use crate::partition::follower::BatchMismatch;
use crate::shard::replicas::{ReplicaCore, Replicas, urgency};

/// The reason why a batch from a leader is refused.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(super) enum BatchRejection {
    #[error(transparent)]
    Batch(#[from] BatchError),
    #[error(transparent)]
    Misfit(#[from] BatchMismatch),
}

/// Appends the first batch of `bytes` and returns its length, or `None` if the log can take no more for the moment.
/// `fits` returns the batch's base offset and leader epoch if it continues the log.
pub(super) fn append_batch(
    core: &mut ReplicationCore,
    replicas: &mut Replicas,
    slot: Slot,
    bytes: &[u8],
    fits: impl FnOnce(&Partition, &BatchHeader) -> Result<(Offset, LeaderEpoch), BatchMismatch>,
) -> Result<Option<usize>, BatchRejection> {
    let header = batch::parse_header(bytes)?;
    let len = header.len as usize;
    let batch = bytes.get(..len).ok_or(BatchError::Corrupt)?;
    if !batch::check_crc(batch) {
        return Err(BatchError::Corrupt.into());
    }
    if header.len > COPIED_BYTES_MAX {
        return Err(BatchError::TooLarge { len: header.len, limit: COPIED_BYTES_MAX }.into());
    }
    let partition = &replicas.partitions[slot];
    let (base, batch_epoch) = fits(partition, &header)?;
    if base < partition.log_end() && !cut(core, replicas, slot, base) {
        return Ok(None);
    }
    let ReplicaCore { partitions, storage, .. } = &mut **replicas;
    let partition = &mut partitions[slot];
    let urgency = urgency(partition.durability());
    if partition.compares {
        storage.appending(|it| it.mark_committed(core.now, slot, partition.high_watermark(), len));
    }
    let Ok(marker) =
        storage.appending(|it| it.append(core.now, slot, base, batch_epoch, &header, batch, urgency))
    else {
        return Ok(None);
    };
    partition.replicated(core.now, &header, base, batch_epoch);
    let end = partition.log_end();
    if header.producer.is_some() {
        replicas.arm_producers(slot);
        replicas.note_transactional(slot, &header, base, batch);
        replicas.count_producers(slot);
    }
    replicas.partitions.note_flushing(marker, slot, end);
    replicas.pace_replicated(slot, len);
    core.counters.bytes_in += len as u64;
    Ok(Some(len))
}
