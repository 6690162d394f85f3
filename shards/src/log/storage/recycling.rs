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

use super::{Storage, StorageOp};
use crate::log::Slot;
use crate::log::disk::{DiskEvent, DiskOp, FileName, FileNo, SECTOR, SegmentName};

/// The current step in recycling a deleted segment's file as a journal file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RecycleStep {
    ReadHeader,
    Rename(FileNo),
    Remove,
}

impl Storage {
    pub(super) fn queue_return(&mut self, slot: Slot, segment: SegmentName) {
        self.retention.returns.push_back((slot, segment));
        if self.retention.returns.len() == 1 {
            self.issue_return(RecycleStep::ReadHeader);
        }
    }

    fn issue_return(&mut self, step: RecycleStep) {
        let Some(&(_, segment)) = self.retention.returns.front() else { return };
        let (file, size) = (FileName::Segment(segment), self.config.journal.file_bytes);
        self.issue(StorageOp::Recycle(step), |op| match step {
            RecycleStep::ReadHeader => DiskOp::Read { op, file, position: 0, len: SECTOR as u32 },
            RecycleStep::Rename(to) => DiskOp::Return { op, segment, to, size },
            RecycleStep::Remove => DiskOp::Remove { op, file },
        });
    }

    pub(super) fn on_return_event(&mut self, step: RecycleStep, event: DiskEvent) {
        let journal = self.journal.as_mut().expect("a note comes from the journal");
        let result = match (step, event) {
            (RecycleStep::ReadHeader, DiskEvent::Read { result, .. }) => {
                let wanted = result.ok().and_then(|sector| journal.wants_back(&sector));
                return self.issue_return(wanted.map_or(RecycleStep::Remove, RecycleStep::Rename));
            }
            (RecycleStep::Rename(file), DiskEvent::Done { result: Ok(()), .. }) => {
                journal.take_back(file);
                Ok(())
            }
            (RecycleStep::Rename(_), _) => return self.issue_return(RecycleStep::Remove),
            (RecycleStep::Remove, DiskEvent::Done { result, .. }) => result,
            (step, event) => unreachable!("{event:?} answers no operation of {step:?}"),
        };
        let (slot, segment) = self.retention.returns.pop_front().expect("the first segment is returning");
        self.issue_return(RecycleStep::ReadHeader);
        self.on_file_changed(slot, FileName::Segment(segment), result);
    }
}
