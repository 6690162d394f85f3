//! Lets the replay go on behind damage, for `OnDamage::Repair`. The records there may be the only good copy.
//!
//! The scan behind the end of the valid data must first prove that the missing part had been flushed. A torn write is
//! still cut. The replay then resumes at the first chunk whose header is whole. If that chunk fails only the CRCs of
//! batches, just these batches are lost.
//!
//! If nothing follows the damage, the journal goes on with a gap in its numbers. Every later replay across that place
//! then finds the damage again, whatever has been written since.

use std::collections::VecDeque;

use bytes::Bytes;

use super::{JournalRecovery, JournalRecoveryState, LastValidChunk, ScanPosition, ValidEnd};
use crate::log::Lsn;
use crate::log::disk::{DiskError, SECTOR};
use crate::log::journal::chunk::{ChunkHeader, FileHeader};
use crate::log::journal::{CutReason, JournalEvent, JournalStart, JournalTruncation, OnDamage};

#[derive(Debug, Default)]
pub(super) struct Salvage {
    /// The first chunk that the scan has found, and at which the replay can resume.
    next: Option<(ScanPosition, ChunkHeader)>,
    /// The sequence number of the chunk at which the replay resumed last. No chunk is tried twice.
    tried: u64,
    /// The chunks up to this sequence number had been flushed, so a bad batch in them is no torn write.
    pub flushed: u64,
    /// The first damage.
    pub cut: Option<JournalTruncation>,
    pub is_outdated: bool,
    /// The last chunk that the checkpoint reflects, and that was therefore flushed.
    pub checkpointed: u64,
    /// Whether the rest of the files is scanned even after a clean stop.
    pub must_scan: bool,
}

impl JournalRecovery {
    fn salvages(&self) -> bool {
        self.config.on_damage == OnDamage::Repair
    }

    pub fn expect(&mut self, sequence: u64, is_doubted: bool) {
        (self.salvage.checkpointed, self.salvage.must_scan) = (sequence, is_doubted && self.salvages());
    }

    /// Returns the number of the first chunk that is written after this recovery.
    pub(super) fn next_sequence(&self) -> u64 {
        match self.salvages() && self.damaged {
            true => self.salvage.checkpointed.max(self.last.sequence.max(self.salvage.tried) + 1) + 1,
            false => self.last.sequence + 1,
        }
    }

    /// Turns a read that the disk failed into one that returned zeros.
    pub(super) fn zeros_if_unreadable(&mut self, read: Result<Bytes, DiskError>) -> Result<Bytes, DiskError> {
        match read {
            Err(error) if self.salvages() && error.is_corruption() => {
                self.damaged = true;
                Ok(vec![0; self.window.len as usize].into())
            }
            read => read,
        }
    }

    /// Notes that a file once had `bytes`. Files are created whole, so no crash makes one shorter.
    pub(super) fn expect_bytes(&mut self, index: usize, bytes: u64) {
        self.damaged |= self.size(index) < bytes;
    }

    /// Whether the valid data ends at `place` because the file has lost its end.
    pub(super) fn is_cut_short(&self, place: ScanPosition) -> bool {
        let size = self.size(place.index);
        self.salvages()
            && place.index < self.files.len()
            && size < self.config.file_bytes
            && place.position + SECTOR as u64 > size
    }

    /// Looks at a sector behind the end of the valid data.
    pub(super) fn note_for_salvage(&mut self, at: ScanPosition, sector: &[u8]) {
        if !self.salvages() {
            return;
        }
        // A file is recycled only once a durable header says that it is no longer needed.
        if at.position == 0
            && self.report.chunks == 0
            && self.start != JournalStart::Begin
            && let Ok(header) = FileHeader::parse(sector)
        {
            let is_gone = self.files.first().is_none_or(|&(file, _)| file != self.first);
            self.salvage.is_outdated |=
                is_gone && self.is_own(&header, at.index) && header.oldest > self.first;
        }
        let Some(header) = ChunkHeader::parse(sector).filter(|header| self.belongs_here(header, at)) else {
            return;
        };
        if header.incarnation >= self.last.incarnation {
            self.salvage.flushed = self.salvage.flushed.max(header.flushed);
            if header.sequence > self.last.sequence.max(self.salvage.tried) {
                self.salvage.next.get_or_insert((at, header));
            }
        }
    }

    /// Resumes the replay behind the damage at `end`, if the scan has found enough for that. `is_over` says that the scan
    /// has seen everything. Returns whether the replay goes on.
    pub(super) fn salvage(
        &mut self,
        end: ValidEnd,
        is_over: bool,
        events: &mut VecDeque<JournalEvent>,
    ) -> bool {
        if !self.salvages() {
            return false;
        }
        self.damaged |=
            is_over && (self.is_cut_short(end.place) || self.last.sequence < self.salvage.checkpointed);
        // Before the first chunk, only the whole scan shows whether the checkpoint is outdated.
        let may_resume = self.salvage.next.is_some() && self.report.chunks > 0;
        if !self.damaged || !(is_over || may_resume) {
            return false;
        }
        let at = self.position(end.place);
        tracing::error!(
            shard = %self.config.shard, file = %at.file, position = at.position,
            "the journal is damaged; keeping what can be read, and fetching the rest from other replicas"
        );
        let reason = end.reason.unwrap_or(CutReason::Missing);
        let cut =
            JournalTruncation { file: at.file, position: at.position, reason, bytes_after: 0, damaged: true };
        self.salvage.cut.get_or_insert(cut);
        let lost = |chunk: u64| JournalEvent::Lost { partition: None, upto: Lsn { chunk, entry: u32::MAX } };
        let Some((place, header)) = self.salvage.next.take() else {
            events.push_back(lost(u64::MAX));
            return false;
        };
        if header.sequence > self.last.sequence + 1 {
            events.push_back(lost(header.sequence - 1));
        }
        self.journal = Some(header.journal);
        self.last = LastValidChunk { incarnation: header.incarnation, sequence: header.sequence - 1 };
        if self.entered.is_none_or(|entered| entered.file != header.file) {
            // The file's own header may be damaged. Any chunk before this one is lost, so it counts as the first.
            let ChunkHeader { journal, file, incarnation, sequence: first, .. } = header;
            let (shard, oldest) = (self.config.shard, self.first);
            self.entered = Some(FileHeader { shard, journal, file, oldest, first, incarnation });
        }
        // The next end of the valid data is judged on its own.
        self.damaged = false;
        self.salvage.tried = header.sequence;
        self.salvage.flushed = self.salvage.flushed.max(self.salvage.checkpointed);
        self.bytes_after = 0;
        self.state = JournalRecoveryState::Chunk(place);
        true
    }
}
