//! Recycles deleted segment files as journal files, because overwriting a file is faster than allocating new blocks.
//!
//! A deleted segment's file is unlinked unless all of these hold:
//!
//! - The segment was created as a hard link to a journal file.
//! - The file's header names this shard's journal.
//! - The journal needs a spare file.
//! - No other segment links to the file.
//!
//! Deletions run one at a time. If several segments share a file, the last deletion can therefore recycle the file.

use std::collections::VecDeque;

use super::core::StorageCore;
use super::disk_queue::{RecycleStep, StorageOp};
use crate::log::Slot;
use crate::log::disk::{DiskError, DiskEvent, DiskOp, FileName, SECTOR, SegmentName};

#[derive(Debug, Default)]
pub(super) struct Recycler {
    /// Deleted segments whose files are queued for reuse by the journal, or else for removal. Only the first has a disk
    /// operation in flight.
    returns: VecDeque<(Slot, SegmentName)>,
}

impl Recycler {
    pub fn queue(&mut self, core: &mut StorageCore, slot: Slot, segment: SegmentName) {
        self.returns.push_back((slot, segment));
        if self.returns.len() == 1 {
            self.issue(core, RecycleStep::ReadHeader);
        }
    }

    fn issue(&self, core: &mut StorageCore, step: RecycleStep) {
        let Some(&(_, segment)) = self.returns.front() else { return };
        let (file, size) = (FileName::Segment(segment), core.config.journal.file_bytes);
        core.issue(StorageOp::Recycle(step), |op| match step {
            RecycleStep::ReadHeader => DiskOp::Read { op, file, position: 0, len: SECTOR as u32 },
            RecycleStep::Rename(to) => DiskOp::Return { op, segment, to, size },
            RecycleStep::Remove => DiskOp::Remove { op, file },
        });
    }

    /// Returns the log, the file and the result once a segment's file is gone.
    pub fn handle(
        &mut self,
        core: &mut StorageCore,
        step: RecycleStep,
        event: DiskEvent,
    ) -> Option<(Slot, FileName, Result<(), DiskError>)> {
        let journal = core.journal.as_mut().expect("a note comes from the journal");
        let result = match (step, event) {
            (RecycleStep::ReadHeader, DiskEvent::Read { result, .. }) => {
                let wanted = result.ok().and_then(|sector| journal.wants_back(&sector));
                self.issue(core, wanted.map_or(RecycleStep::Remove, RecycleStep::Rename));
                return None;
            }
            (RecycleStep::Rename(file), DiskEvent::Done { result: Ok(()), .. }) => {
                journal.take_back(file);
                Ok(())
            }
            (RecycleStep::Rename(_), _) => {
                self.issue(core, RecycleStep::Remove);
                return None;
            }
            (RecycleStep::Remove, DiskEvent::Done { result, .. }) => result,
            (step, event) => unreachable!("{event:?} answers no operation of {step:?}"),
        };
        let (slot, segment) = self.returns.pop_front().expect("the first segment is returning");
        self.issue(core, RecycleStep::ReadHeader);
        Some((slot, FileName::Segment(segment), result))
    }
}
