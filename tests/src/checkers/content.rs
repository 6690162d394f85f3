//! Checks the content of the batches that consumers read. Each batch must match, byte for byte, a batch that a producer
//! sent to the same partition. A batch that the node refused must never appear.

use highwater_shards::ids::PartitionId;

use super::{CheckResult, broken};
use crate::records::ServedBatch;
use crate::sent_batches::SentBatches;

pub const NAME: &str = "content";

pub fn check(sent_batches: &SentBatches, partition: PartitionId, batch: &ServedBatch) -> CheckResult {
    let at = batch.base_offset;
    let Some(sent) = sent_batches.get(batch.uid) else {
        return Err(broken(NAME, format!("{partition} at {at}: nobody sent {:?}", batch.uid)));
    };
    let uid = batch.uid;
    if sent.partition != partition {
        let meant = sent.partition;
        return Err(broken(NAME, format!("{partition} at {at}: {uid:?} was sent to {meant}")));
    }
    let is_as_sent = sent.hash == batch.hash || sent.renumbered_hashes.contains(&batch.hash);
    if !is_as_sent || sent.records != batch.records {
        return Err(broken(NAME, format!("{partition} at {at}: {uid:?} is not what was sent")));
    }
    if sent.refused {
        return Err(broken(NAME, format!("{partition} at {at}: {uid:?} was refused and is there")));
    }
    Ok(())
}
