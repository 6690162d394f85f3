//! Serves the batches that another replica wants for its repair, or as a candidate for the end of its log.

use bytes::Bytes;

use super::core::ReplicationCore;
use super::fill::without_gaps;
use crate::batch;
use crate::ids::{ConnId, LeaderEpoch, Offset};
use crate::log::Slot;
use crate::log::storage::ReadFault;
use crate::mail::EpochEnd;
use crate::partition::Partition;
use crate::shard::replicas::{RepairRead, ReplicaCore, Replicas};
use crate::stream::{Handle, RangeRequest, RangeResponse, RepairMessage};

/// The most that is sent in one answer, unless a single batch is larger.
pub(super) const SUPPLY_BYTES: usize = 1024 * 1024;

/// `agrees` says that the two logs are known to agree, because one replica follows the other.
pub(super) fn supply(
    replicas: &mut Replicas,
    slot: Slot,
    to: (ConnId, Handle),
    want: RangeRequest,
    agrees: bool,
) {
    let partition = &replicas.partitions[slot];
    // A shorter log that ends in the same leader epoch is a prefix of the other.
    let epoch =
        if want.to < partition.log_end() { partition.epoch_of(want.to) } else { partition.position().1 };
    let is_anchored = want.anchor.is_some() && epoch == want.anchor;
    let below = if agrees || is_anchored { partition.log_end() } else { partition.high_watermark() };
    let below = if want.from >= partition.log_start() { below } else { want.from };
    let why = RepairRead::RangeResponse(to.0, to.1, want, replicas.storage.last_truncation(slot));
    replicas.read_for_repair(slot, want.from..below, SUPPLY_BYTES, why);
}

pub(super) fn send_epochs(
    core: &mut ReplicationCore,
    replicas: &ReplicaCore,
    slot: Slot,
    to: (ConnId, Handle),
) {
    core.send_repair(to, RepairMessage::EpochsResponse(replicas.partitions[slot].exact_epochs()));
}

/// Answers a candidate whose log ends at `from`, with a record of `last_epoch`.
pub(super) fn supply_tail(
    core: &mut ReplicationCore,
    replicas: &mut Replicas,
    slot: Slot,
    to: (ConnId, Handle),
    (from, last_epoch): (Offset, Option<LeaderEpoch>),
) {
    let partition = &replicas.partitions[slot];
    let (log_start, end) = (partition.log_start(), partition.log_end());
    // A log that ends before removed tombstones has to be recopied, which only a follower does (rule R40).
    let first = log_start.max(partition.removal.removed);
    // A log that is unsure of its epochs cannot tell whether the candidate's records are its own (rule R63).
    let is_exact = partition.exact_end().is_some_and(|exact_end| from.min(end) <= exact_end);
    // A node that may not lead cannot take over instead, and is unsure until another leads. So it continues a log whose
    // last record it has.
    let has_last = from
        .0
        .checked_sub(1)
        .map(Offset)
        .is_none_or(|last| partition.epoch_of(last) == last_epoch && !replicas.is_in_hole(slot, last));
    let must_supply = has_last && !core.peers.may_be_successor(partition.node());
    let nothing = RangeResponse { from, log_start, resumes: end, batches: Bytes::new() };
    let message = match last_epoch.map(|epoch| (epoch, partition.end_of_epoch(epoch))) {
        _ if !is_exact && !must_supply => RepairMessage::RangeResponse(nothing),
        Some((epoch, Some(known))) if known.epoch < epoch || known.end < from => {
            RepairMessage::Diverges(known)
        }
        None | Some((_, Some(_))) if (first..end).contains(&from) => {
            let want = RangeRequest { from, to: end, cleaned: Offset::ZERO, anchor: None };
            return supply(replicas, slot, to, want, true);
        }
        // All epochs of this log are later, so it has none of the candidate's records.
        Some((epoch, None)) if log_start < from => {
            RepairMessage::Diverges(EpochEnd { epoch, end: log_start })
        }
        _ => RepairMessage::RangeResponse(nothing),
    };
    core.send_repair(to, message);
}

pub(super) fn on_supply_read(
    core: &mut ReplicationCore,
    replicas: &ReplicaCore,
    slot: Slot,
    (conn, handle): (ConnId, Handle),
    want: RangeRequest,
    result: Result<Vec<Bytes>, ReadFault>,
) {
    let partition = &replicas.partitions[slot];
    // A log that was copied or rebuilt from compacted batches has never known of their aborted transactions.
    let compactable = if partition.config().log.compact { partition.decided_end() } else { Offset::ZERO };
    let want = RangeRequest { cleaned: want.cleaned.max(compactable), ..want };
    let (batches, resumes) = match result {
        Ok(batches) if want.from >= partition.log_start() && !batches.is_empty() => {
            // If it withholds the first batch, it does not lack that, and only waits for its marker.
            let batches = wanted(partition, want, batches);
            let resumes = if batches.is_empty() { want.from } else { want.to };
            (batches, resumes)
        }
        Err(ReadFault::Hole { to, .. }) => (Bytes::new(), to),
        // The replica does not know yet which records it lacks.
        Err(_) => (Bytes::new(), want.from),
        Ok(_) => (Bytes::new(), want.to),
    };
    core.streams.make_room(&mut core.outputs, conn, batches.len());
    let supply = RangeResponse { from: want.from, log_start: partition.log_start(), resumes, batches };
    core.send_repair((conn, handle), RepairMessage::RangeResponse(supply));
}

/// Joins those of `batches` that `want` asks for, with fillers for the gaps. Where the other replica has forgotten which
/// transactions were aborted, their records are left out, as its own compaction had done. The batches there end before
/// the first one whose outcome this replica does not know either.
pub(super) fn wanted(partition: &Partition, want: RangeRequest, batches: Vec<Bytes>) -> Bytes {
    let (parts, _) = without_gaps(partition, want.from, batches).unwrap_or_default();
    let kept = parts.into_iter().map_while(|part| {
        let header = batch::parse_header(&part).ok()?;
        let base = header.base().filter(|&base| base < want.to)?;
        let is_aborted = || partition.ledger().is_some_and(|ledger| ledger.aborted_of(&header).is_some());
        let may_be_aborted =
            header.transactional().is_some() && header.records > 0 && !header.attributes.is_control();
        // The log may start within the first batch, whose marker is later still.
        if base.max(want.from) >= want.cleaned || !may_be_aborted {
            return Some(part);
        }
        if !is_aborted() {
            return (base < partition.decided_end()).then_some(part);
        }
        let mut emptied = Vec::new();
        batch::put_header_only(&mut emptied, &header, &part);
        Some(emptied.into())
    });
    kept.collect::<Vec<_>>().concat().into()
}
