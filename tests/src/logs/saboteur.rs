//! Adds bugs between the log and its disk, to test that the checkers find them.

use highwater_shards::log::disk::{DiskEvent, DiskOp, FileName};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogSabotage {
    /// The log is told that syncs of folders are done, but they never happen.
    NoFolderSyncs,
    /// Segment syncs report success immediately, but take effect much later.
    LateSegmentSyncs,
    /// The log is told that syncs of segments are done, but they never happen.
    NoSegmentSyncs,
    /// The log is told immediately that writes to the journal are done, but they happen later.
    EarlyWrites,
    /// The log is told that a new journal file is ready before it exists.
    EarlyPrepares,
    /// The disk reports success too early when it renames an old journal file for reuse.
    EarlyRecycles,
    /// The log is told that truncations of segments are done, but they never happen.
    LostCuts,
    /// The log is told that writes to segments are done, but some of them never happen.
    LostPuts,
    /// Replacing the checkpoint file is reported as complete, but the old checkpoint stays on the disk.
    LostCheckpoints,
    /// Syncs of compaction's output segments report success, but never happen.
    /// Compaction therefore replaces durable segments with unsynced ones.
    NoCompactionSyncs,
}

impl LogSabotage {
    pub const ALL: [Self; 10] = [
        Self::NoFolderSyncs,
        Self::LateSegmentSyncs,
        Self::NoSegmentSyncs,
        Self::EarlyWrites,
        Self::EarlyPrepares,
        Self::EarlyRecycles,
        Self::LostCuts,
        Self::LostPuts,
        Self::LostCheckpoints,
        Self::NoCompactionSyncs,
    ];
}

/// What happens to a disk operation of the log.
#[derive(Debug)]
pub enum DiskOpTreatment {
    /// The operation goes to the disk unchanged.
    Done(DiskOp),
    /// The log gets this completion event immediately. The disk executes the operation later, and the real
    /// completion event is discarded.
    Early(DiskEvent, DiskOp),
    /// The log gets this completion event, but the disk never executes the operation.
    Lost(DiskEvent),
}

/// Decides what happens to a disk operation. `count` is the number of operations so far.
pub fn treatment(sabotage: Option<LogSabotage>, op: DiskOp, count: u64) -> DiskOpTreatment {
    use LogSabotage;
    let Some(sabotage) = sabotage else { return DiskOpTreatment::Done(op) };
    match (&op, sabotage) {
        (DiskOp::SyncFolder { op, .. }, LogSabotage::NoFolderSyncs)
        | (DiskOp::Sync { op, file: FileName::Segment(_) }, LogSabotage::NoSegmentSyncs) => {
            DiskOpTreatment::Lost(DiskEvent::Synced { op: *op, result: Ok(()) })
        }
        (&DiskOp::Sync { op: no, file: FileName::Segment(_) }, LogSabotage::LateSegmentSyncs) => {
            DiskOpTreatment::Early(DiskEvent::Synced { op: no, result: Ok(()) }, op)
        }
        (&DiskOp::Write { op: no, .. }, LogSabotage::EarlyWrites) => {
            DiskOpTreatment::Early(DiskEvent::Written { op: no, result: Ok(()) }, op)
        }
        (&DiskOp::Prepare { op: no, .. }, LogSabotage::EarlyPrepares)
        | (&DiskOp::Recycle { op: no, .. }, LogSabotage::EarlyRecycles) => {
            DiskOpTreatment::Early(DiskEvent::Prepared { op: no, result: Ok(()) }, op)
        }
        (DiskOp::Cut { op, file: FileName::Segment(_), .. }, LogSabotage::LostCuts)
        | (DiskOp::Replace { op, .. }, LogSabotage::LostCheckpoints) => {
            DiskOpTreatment::Lost(DiskEvent::Done { op: *op, result: Ok(()) })
        }
        (DiskOp::Put { op, file: FileName::Segment(_), .. }, LogSabotage::LostPuts)
            if count.is_multiple_of(7) =>
        {
            DiskOpTreatment::Lost(DiskEvent::Written { op: *op, result: Ok(()) })
        }
        (DiskOp::Sync { op, file: FileName::Segment(name) }, LogSabotage::NoCompactionSyncs)
            if name.generation > 0 =>
        {
            DiskOpTreatment::Lost(DiskEvent::Synced { op: *op, result: Ok(()) })
        }
        _ => DiskOpTreatment::Done(op),
    }
}
