//! Reads records from the logs of a shard. A read from memory is answered at once. A read from a segment is answered
//! when the disk read completes.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;

use super::core::ReplicaCore;
use super::search::TimestampSearch;
use super::tier::TieredReplicas;
use crate::batch;
use crate::ids::{ConnId, LeaderEpoch, Map, NodeId, Offset};
use crate::log::reader::ReadFault;
use crate::log::storage::{FoundBatch, ReadLookup, ReadRequest};
use crate::log::{Lsn, Slot};
use crate::mail::tier::TierJob;
use crate::mail::{Answer, Locate, Located, PartitionError, ReadEnds, ReadError, ReadOut, ReplyTo};
use crate::partition::Partition;
use crate::stream::{Handle, RangeRequest};

pub(super) type ReadResult = Result<Vec<Bytes>, ReadFault>;

/// A pending disk read that fetches records from a segment for a follower.
#[derive(Clone, Copy, Debug)]
pub struct StreamRead {
    pub conn: ConnId,
    pub handle: Handle,
    pub from: Offset,
    pub catches_up: bool,
}

/// Why a repair reads a log.
#[derive(Clone, Copy, Debug)]
pub enum RepairRead {
    /// Another replica wants these batches, which it gets unless the log's last cut is another by then.
    RangeResponse(ConnId, Handle, RangeRequest, Lsn),
    /// The batches from this offset on are to be set aside.
    Aside(Offset),
    /// Producers and transactions are derived from this offset on, unless the log's last cut is another by then.
    Derive(Offset, Lsn),
}

type FinishedRepairRead = (Slot, RepairRead, ReadResult);

/// The fields of [`crate::mail::Op::Read`], with sizes as `usize`.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReadOp {
    pub from_follower: bool,
    pub current_epoch: Option<LeaderEpoch>,
    pub from: Offset,
    pub bytes_max: usize,
    pub first_whole: bool,
    pub watch_below_bytes: usize,
    /// Whether the read has `read_committed` isolation.
    pub is_read_committed: bool,
    /// The lowest offset for which aborted transactions were still known when the read began.
    ///
    /// Deletion or compaction may raise that offset during a disk read. A `read_committed` read is retried if the
    /// offset rises past its start.
    pub forgotten: Offset,
    /// The end of the visible records when the read began.
    pub below: Offset,
}

/// Pending disk reads, keyed by ticket: a request id that the log returns with the result. A client request has at most
/// one pending read per partition. A follower's subscription has at most one.
#[derive(Debug, Default)]
pub struct ReplicaReads {
    pending: Map<u64, PendingDiskRead>,
    last_ticket: u64,
    /// Reads that a repair asked for and that have ended.
    for_repair: VecDeque<FinishedRepairRead>,
}

#[derive(Clone, Debug)]
struct PendingDiskRead {
    slot: Slot,
    continuation: ReadContinuation,
}

#[derive(Clone, Debug)]
enum ReadContinuation {
    Read(ReplyTo, ReadOp),
    Search(ReplyTo, TimestampSearch),
    Stream(StreamRead),
    Repair(RepairRead),
}

impl ReplicaReads {
    /// Returns the id under which the next disk read will be registered. A read served from memory is never registered,
    /// so it does not use up the id.
    pub fn next_ticket(&self) -> u64 {
        self.last_ticket + 1
    }

    /// Registers a pending disk read of the log in `slot`, on behalf of a replication stream to a follower. The read
    /// must have been started with the request id from [`Self::next_ticket`].
    pub fn wait_for_stream(&mut self, slot: Slot, read: StreamRead) {
        self.wait(PendingDiskRead { slot, continuation: ReadContinuation::Stream(read) });
    }

    /// Whether a client waits for a disk read of this log.
    pub fn has_clients_of(&self, slot: Slot) -> bool {
        let is_for_client = |continuation: &ReadContinuation| {
            matches!(continuation, ReadContinuation::Read(..) | ReadContinuation::Search(..))
        };
        self.pending.values().any(|pending| pending.slot == slot && is_for_client(&pending.continuation))
    }

    fn wait(&mut self, pending: PendingDiskRead) {
        self.last_ticket += 1;
        self.pending.insert(self.last_ticket, pending);
    }

    pub fn poll_repair_read(&mut self) -> Option<FinishedRepairRead> {
        self.for_repair.pop_front()
    }

    /// Serves a read, or redirects the client to a follower that can serve it. `nearer` lists the candidates: followers
    /// that are closer to the client.
    pub(super) fn read_or_redirect(
        &mut self,
        core: &mut ReplicaCore,
        tier: &TieredReplicas,
        to: ReplyTo,
        slot: Slot,
        op: ReadOp,
        nearer: &[NodeId],
    ) {
        let partition = &core.partitions[slot];
        let is_readable = || partition.readable(op.current_epoch, op.from, false).is_ok();
        let nearer = partition.nearer(nearer, op.from).filter(|_| is_readable());
        if nearer.is_none() {
            return self.read(core, tier, to, slot, op);
        }
        core.stats.reads_pointed += 1;
        let out = ReadOut { nearer, ..ends_of(partition) };
        core.answer(to, Answer::Read(Ok(out)));
    }

    fn read(
        &mut self,
        core: &mut ReplicaCore,
        tier: &TieredReplicas,
        to: ReplyTo,
        slot: Slot,
        mut op: ReadOp,
    ) {
        core.stats.reads += 1;
        let partition = &core.partitions[slot];
        if partition.tiered.as_ref().is_some_and(|tiered| op.from < tiered.start.max(partition.log_start())) {
            return read_history(core, tier, to, slot, op);
        }
        op.forgotten = partition.ledger().map_or(Offset::ZERO, |ledger| ledger.forgotten);
        op.below = match partition.readable(op.current_epoch, op.from, op.from_follower) {
            Ok(_) => visible_end(partition, op.is_read_committed),
            Err(error) => {
                let ends = Some(consumer_ends(partition));
                core.answer(to, Answer::Read(Err(ReadError { error, ends })));
                return;
            }
        };
        let wanted = ReadRequest {
            from: op.from,
            below: op.below,
            bytes_max: op.bytes_max,
            first_whole: op.first_whole,
            is_urgent: false,
        };
        match core.storage.read_visible(core.now, slot, wanted, self.next_ticket()) {
            ReadLookup::Nothing => self.finish_read(core, tier, to, slot, op, Vec::new()),
            ReadLookup::Memory(parts) => self.finish_read(core, tier, to, slot, op, parts),
            ReadLookup::Later => {
                core.stats.reads_from_disk += 1;
                self.wait(PendingDiskRead { slot, continuation: ReadContinuation::Read(to, op) });
            }
        }
    }

    /// Reads whole batches from the start of `range`. The result comes from [`Self::poll_repair_read`].
    pub fn read_for_repair(
        &mut self,
        core: &mut ReplicaCore,
        slot: Slot,
        range: Range<Offset>,
        bytes_max: usize,
        why: RepairRead,
    ) {
        let wanted = ReadRequest {
            from: range.start,
            below: range.end,
            bytes_max,
            first_whole: true,
            is_urgent: false,
        };
        match core.storage.read_for_replica(core.now, slot, wanted, self.next_ticket()) {
            ReadLookup::Nothing => self.for_repair.push_back((slot, why, Ok(Vec::new()))),
            ReadLookup::Memory(parts) => self.for_repair.push_back((slot, why, Ok(parts))),
            ReadLookup::Later => {
                self.wait(PendingDiskRead { slot, continuation: ReadContinuation::Repair(why) })
            }
        }
    }

    /// Answers a read with `records`.
    ///
    /// A read that reached the end of the readable records may have returned fewer than `op.watch_below_bytes` bytes.
    /// In that case, the reader is also registered for a notification of new records.
    fn finish_read(
        &mut self,
        core: &mut ReplicaCore,
        tier: &TieredReplicas,
        to: ReplyTo,
        slot: Slot,
        op: ReadOp,
        records: Vec<Bytes>,
    ) {
        let Some(partition) = core.partitions.get_mut(slot) else {
            let error = ReadError { error: PartitionError::NotOwned, ends: None };
            core.answer(to, Answer::Read(Err(error)));
            return;
        };
        let aborted = match partition.ledger().filter(|_| op.is_read_committed) {
            // Deletion or compaction overtook the disk read, so the ledger no longer knows which records are aborted.
            Some(ledger) if ledger.forgotten > op.forgotten.max(op.from) => {
                return self.read(core, tier, to, slot, op);
            }
            Some(ledger) => ledger.aborted_among(&records),
            None => Vec::new(),
        };
        let bytes: usize = records.iter().map(Bytes::len).sum();
        let end = visible_end(partition, op.is_read_committed);
        // A read from disk may end before the high watermark. In that case
        // more records can already be read, so there is nothing to wait for.
        let watching = bytes < op.watch_below_bytes && end_of(&records).unwrap_or(op.from) >= end;
        if watching && op.is_read_committed {
            partition.waiters.watch_stable(end.max(op.from), to);
        } else if watching {
            partition.waiters.watch(end.max(op.from), to);
        }
        core.stats.bytes_read += bytes as u64;
        core.usage.charge(core.now, Some(partition.id), bytes);
        let out = ReadOut { records, watching, aborted, ..ends_of(partition) };
        core.answer(to, Answer::Read(Ok(out)));
    }

    /// Completes a disk read. If the read was for a replication stream, returns the read and its result for the caller
    /// to handle. Otherwise returns `None`.
    pub fn on_read(
        &mut self,
        core: &mut ReplicaCore,
        tier: &TieredReplicas,
        ticket: u64,
        result: ReadResult,
    ) -> Option<(StreamRead, ReadResult)> {
        let pending = self.pending.remove(&ticket).expect("the log answers each ticket once");
        let PendingDiskRead { slot, continuation } = pending;
        let result = result.and_then(|batches| trim_foreign_batches(core, slot, batches));
        // A repair that began during the read may have made the replica forget which records are aborted.
        if let ReadContinuation::Read(to, _) = continuation
            && let Some(error) = core.partitions.get(slot).and_then(|_| core.refusal_by_damage(slot))
        {
            core.answer(to, Answer::Read(Err(ReadError { error, ends: None })));
            return None;
        }
        match (result, continuation) {
            (result, ReadContinuation::Stream(read)) => return Some((read, result)),
            (result, ReadContinuation::Repair(why)) => self.for_repair.push_back((slot, why, result)),
            // A deletion overtook the read, and the storage may have skipped the deleted records like a gap. Or a
            // truncation did, and may have taken the marker of a transaction among them.
            (Ok(_), ReadContinuation::Read(to, op))
                if core.partitions.get(slot).is_some_and(|p| {
                    op.from < p.log_start() || visible_end(p, op.is_read_committed) < op.below
                }) =>
            {
                self.read(core, tier, to, slot, op);
            }
            (Ok(records), ReadContinuation::Read(to, op)) => {
                self.finish_read(core, tier, to, slot, op, records)
            }
            (Ok(records), ReadContinuation::Search(to, mut search)) => {
                search.take(records.into_iter().next());
                self.search(core, tier, to, slot, search);
            }
            // The records were deleted during the read, so the request is repeated on the present log.
            (Err(ReadFault::Gone), ReadContinuation::Read(to, op)) if core.partitions.get(slot).is_some() => {
                self.read(core, tier, to, slot, op);
            }
            (Err(ReadFault::Gone), ReadContinuation::Search(to, search))
                if core.partitions.get(slot).is_some() =>
            {
                self.search(core, tier, to, slot, search);
            }
            (Err(failed), continuation) => {
                // A hole was logged when it was found.
                if let Some(partition) =
                    core.partitions.get(slot).filter(|_| !matches!(failed, ReadFault::Hole { .. }))
                {
                    tracing::error!(partition = %core.named(partition.id), %failed, "the log could not be read");
                }
                match continuation {
                    ReadContinuation::Read(to, op) => {
                        let error = core.read_error(slot, op.from, &failed);
                        core.answer(to, Answer::Read(Err(ReadError { error, ends: None })))
                    }
                    ReadContinuation::Search(to, _) => {
                        core.answer(to, Answer::Located(Err(core.read_error(slot, Offset::ZERO, &failed))))
                    }
                    ReadContinuation::Stream(_) | ReadContinuation::Repair(_) => {
                        unreachable!("handled above")
                    }
                }
            }
        }
        None
    }

    /// Finds the first record before `below` whose timestamp is `timestamp_ms` or later.
    fn locate_at_or_after(
        &mut self,
        core: &mut ReplicaCore,
        tier: &TieredReplicas,
        to: ReplyTo,
        slot: Slot,
        timestamp_ms: i64,
        below: Offset,
    ) {
        let high_watermark = core.partitions[slot].high_watermark();
        self.search(
            core,
            tier,
            to,
            slot,
            TimestampSearch::first_at_or_after(timestamp_ms, high_watermark).before(below),
        );
    }

    /// Finds the record with the largest timestamp among those before the offset `below`. The first one wins a tie.
    fn locate_max_timestamp(
        &mut self,
        core: &mut ReplicaCore,
        tier: &TieredReplicas,
        to: ReplyTo,
        slot: Slot,
        below: Offset,
    ) {
        // Until the high watermark has reached the start of this leader epoch,
        // records above it may be committed and have a larger timestamp.
        let high_watermark = match core.partitions[slot].latest() {
            Ok(latest) => latest,
            Err(error) => return core.answer(to, Answer::Located(Err(error))),
        };
        let upto_ms = core.storage.largest_timestamp(slot, below).unwrap_or(i64::MIN);
        self.search(core, tier, to, slot, TimestampSearch::largest(upto_ms, high_watermark).before(below));
    }

    /// Runs a timestamp search and sends its answer. If a lookup needs a disk read, the search is suspended until that
    /// read completes.
    fn search(
        &mut self,
        core: &mut ReplicaCore,
        tier: &TieredReplicas,
        to: ReplyTo,
        slot: Slot,
        mut search: TimestampSearch,
    ) {
        search.on_hole(core.storage.damage(slot).and_then(|damage| damage.hole_from(Offset::ZERO)));
        while let Some(timestamp_ms) = search.next_lookup() {
            let ticket = self.next_ticket();
            match core.storage.find_visible_timestamp(core.now, slot, timestamp_ms, search.below, ticket) {
                FoundBatch::Nothing => search.take(None),
                FoundBatch::Memory(bytes) => search.take(Some(bytes)),
                FoundBatch::Later => {
                    core.stats.reads_from_disk += 1;
                    self.wait(PendingDiskRead { slot, continuation: ReadContinuation::Search(to, search) });
                    return;
                }
            }
        }
        let Some(partition) = core.partitions.get(slot) else {
            return core.answer(to, Answer::Located(Err(PartitionError::NotOwned)));
        };
        let found = search.found(partition.log_start().max(partition.first_offset()));
        if let Some(hole) = search.rival_hole(found) {
            let error =
                core.read_error(slot, hole.start, &ReadFault::Hole { from: hole.start, to: hole.end });
            return core.answer(to, Answer::Located(Err(error)));
        }
        let result = match found {
            Some(found) => Ok(Some(Located {
                offset: found.offset,
                timestamp_ms: Some(found.timestamp_ms),
                leader_epoch: partition.epoch_of(found.offset),
            })),
            None => partition.check_committed_before(search.high_watermark).map(|()| None),
        };
        // The history comes last, because it then covers whatever retention has deleted during the search.
        let older = partition.tiered.as_ref().filter(|_| partition.first_offset() < partition.log_start());
        let found_ms = result.ok().flatten().and_then(|found| found.timestamp_ms);
        match older.and_then(|tiered| search.rival_ms(tiered.newest_ms, found_ms)) {
            Some(at_ms) => {
                tier.pass_on(core, to, slot, TierJob::Search { at_ms, below: search.below, local: result })
            }
            None => core.answer(to, Answer::Located(result)),
        }
    }

    pub(super) fn locate(
        &mut self,
        core: &mut ReplicaCore,
        tier: &TieredReplicas,
        to: ReplyTo,
        slot: Slot,
        at: Locate,
        is_committed: bool,
    ) {
        let partition = &core.partitions[slot];
        let below = visible_end(partition, is_committed);
        let end_of_log =
            |offset| Located { offset, timestamp_ms: None, leader_epoch: partition.epoch_of(offset) };
        let result = match at {
            Locate::Earliest => {
                let mut first = end_of_log(partition.first_offset());
                first.leader_epoch =
                    first.leader_epoch.or(partition.tiered.as_ref().and_then(|of| of.first_epoch));
                Ok(Some(first))
            }
            Locate::Latest => partition.latest().map(|_| Some(end_of_log(below))),
            Locate::LargestTimestamp => return self.locate_max_timestamp(core, tier, to, slot, below),
            Locate::Timestamp(timestamp_ms) => {
                return self.locate_at_or_after(core, tier, to, slot, timestamp_ms, below);
            }
        };
        core.answer(to, Answer::Located(result));
    }
}

/// Returns the offset after the last record in `records`.
fn end_of(records: &[Bytes]) -> Option<Offset> {
    let header = batch::parse_header(records.last()?).ok()?;
    Some(header.base()?.plus(header.offsets()))
}

/// Returns the last stable offset for a `read_committed` consumer, and the high watermark for any other.
fn visible_end(partition: &Partition, is_read_committed: bool) -> Offset {
    if is_read_committed { partition.last_stable() } else { partition.high_watermark() }
}

fn consumer_ends(partition: &Partition) -> ReadEnds {
    ReadEnds { high_watermark: partition.high_watermark(), log_start: partition.first_offset() }
}

/// Returns a read result that has the partition's current offsets but no records.
fn ends_of(partition: &Partition) -> ReadOut {
    let ReadEnds { high_watermark, log_start } = consumer_ends(partition);
    let first_unstable = Some(partition.last_stable()).filter(|stable| *stable < high_watermark);
    ReadOut { high_watermark, log_start, first_unstable, ..ReadOut::default() }
}

/// Serves a read of a tiered partition that begins before the local log.
fn read_history(core: &mut ReplicaCore, tier: &TieredReplicas, to: ReplyTo, slot: Slot, op: ReadOp) {
    let partition = &core.partitions[slot];
    // A follower may hear of its leader's log start before it hears of the upload that allowed it.
    let of_follower = partition.follower().and(partition.tiered.as_ref()).map(|tiered| tiered.start);
    let error = match partition.readable(op.current_epoch, partition.log_start(), op.from_follower) {
        Err(error) => error,
        Ok(_) if op.from < of_follower.unwrap_or(partition.first_offset()) => {
            PartitionError::OffsetOutOfRange
        }
        Ok(_) => {
            let ReadOp { from, bytes_max, first_whole, is_read_committed, .. } = op;
            let job = TierJob::Read {
                from,
                bytes_max,
                first_whole,
                is_committed: is_read_committed,
                ends: ends_of(partition),
            };
            return tier.pass_on(core, to, slot, job);
        }
    };
    core.answer(to, Answer::Read(Err(ReadError { error, ends: Some(consumer_ends(partition)) })));
}

/// Returns the batches from the disk up to the first one of another history, or a fault if none is left (rule R62).
fn trim_foreign_batches(core: &mut ReplicaCore, slot: Slot, mut batches: Vec<Bytes>) -> ReadResult {
    let Some(history) = core.partitions.get(slot).and_then(Partition::history) else {
        return Ok(batches);
    };
    let is_foreign = |batch: &Bytes| batch::is_foreign(batch, |offset| history.epoch_of(offset));
    match batches.iter().position(is_foreign) {
        None => {}
        Some(0) => {
            let base = batch::parse_header(&batches[0]).ok().and_then(|header| header.base());
            return Err(core.storage.on_foreign_batch(slot, base.expect("a read checks its batches")));
        }
        Some(own) => batches.truncate(own),
    }
    Ok(batches)
}
