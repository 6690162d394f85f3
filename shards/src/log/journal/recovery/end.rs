//! Finds the end of the journal's valid data, and tells a torn write from damage. The parent module has the rules.

use std::collections::VecDeque;

use super::{JournalRecovery, JournalRecoveryState, PEEK_BYTES, READ_BYTES, ScanPosition, ValidEnd, is_zero};
use crate::log::FatalReason;
use crate::log::disk::SECTOR;
use crate::log::journal::chunk::ChunkHeader;
use crate::log::journal::{CutReason, JournalEvent, JournalStart, JournalTruncation, OnDamage, ReplayStart};

impl JournalRecovery {
    /// Handles the end of the valid data in the current file, at `place`.
    ///
    /// The journal may continue in the next file, so recovery normally tries that file first. If the next file is
    /// missing or does not continue the journal, the replay ends at `place`.
    pub(super) fn ends_at(&mut self, place: ScanPosition, reason: Option<CutReason>) {
        let here = ValidEnd { place, reason };
        self.expect_bytes(place.index, place.position.max(PEEK_BYTES));
        if self.report.chunks == 0
            && let JournalStart::At { resume, .. } = self.start
        {
            let is_full = self.size(place.index).saturating_sub(place.position) < SECTOR as u64;
            // If the log ended at the end of a file, the start of the next file has to be checked too.
            let is_sure = self.tail.map_or(!is_full, |tail| tail.reason.is_none());
            let is_sure = is_sure && !self.salvage.must_scan && !self.damaged;
            match resume {
                ReplayStart::From { .. } => self.damaged = true,
                // No later incarnation has written anything.
                ReplayStart::Clean { .. } if reason.is_none() && is_sure && !self.is_cut_short(place) => {
                    self.state = JournalRecoveryState::Syncing(self.tail.take().unwrap_or(here));
                    return;
                }
                ReplayStart::Clean { .. } => {}
            }
        }
        let next = place.index + 1;
        let follows =
            self.files.get(next).is_some_and(|&(file, _)| file.0 == self.files[place.index].0.0 + 1);
        let end = match self.tail.take() {
            None if follows => {
                self.tail = Some(here);
                self.state = JournalRecoveryState::File(next);
                return;
            }
            None => here,
            Some(tail) => ValidEnd { place: tail.place, reason: tail.reason.or(reason) },
        };
        self.read_bytes = READ_BYTES;
        self.state = JournalRecoveryState::Behind(end.place, end);
    }

    pub(super) fn scan_past_end(
        &mut self,
        at: ScanPosition,
        end: ValidEnd,
        events: &mut VecDeque<JournalEvent>,
    ) -> Result<(), FatalReason> {
        let is_over = at.index >= self.files.len();
        if self.salvage(end, is_over, events) {
            return Ok(());
        }
        if is_over {
            return self.report_end_scan(end);
        }
        let left = self.size(at.index).saturating_sub(at.position);
        if left < SECTOR as u64 {
            self.state = JournalRecoveryState::Behind(ScanPosition { index: at.index + 1, position: 0 }, end);
            return Ok(());
        }
        let Some(sector) = self.bytes(at, SECTOR) else {
            return Ok(());
        };
        if !is_zero(&sector) {
            self.note_for_salvage(at, &sector);
            if let Some(header) = ChunkHeader::parse(&sector).filter(|h| self.belongs_here(h, at)) {
                self.incarnation_seen = self.incarnation_seen.max(header.incarnation);
                self.damaged |=
                    header.incarnation >= self.last.incarnation && header.flushed > self.last.sequence;
                self.after = ScanPosition { position: at.position + header.len() as u64, ..at };
            }
            if self.after.index == at.index && at.position < self.after.position {
                self.bytes_after += SECTOR as u64;
            }
        }
        self.state =
            JournalRecoveryState::Behind(ScanPosition { position: at.position + SECTOR as u64, ..at }, end);
        Ok(())
    }

    /// Reports the result of the scan after the journal's valid end. Fails if flushed data was lost, unless the
    /// configuration accepts data loss.
    pub(super) fn report_end_scan(&mut self, end: ValidEnd) -> Result<(), FatalReason> {
        let at = self.position(end.place);
        // Any bytes after the end are reported, except zeros and leftovers. They are mostly a torn write or the middle
        // of a leftover, but a damaged chunk whose header is lost looks the same.
        if end.reason.is_some() || self.bytes_after > 0 || self.damaged {
            let cut = JournalTruncation {
                file: at.file,
                position: at.position,
                reason: end.reason.unwrap_or(CutReason::Missing),
                bytes_after: self.bytes_after,
                damaged: self.damaged,
            };
            // The shard reports every truncation, also the usual one after a crash.
            if self.damaged {
                tracing::warn!(shard = %self.config.shard, ?cut, "the journal ends here; what follows is damaged");
            }
            self.report.cut = Some(cut);
        }
        if self.damaged {
            // The error names the place where the missing chunk should be.
            let file = if self.report.chunks == 0 { self.first } else { at.file };
            let position = if file == at.file { at.position } else { 0 };
            let sequence = self.last.sequence + 1;
            self.damage(FatalReason::JournalDamaged { file, position, sequence })?;
        }
        self.report.cut = self.salvage.cut.or(self.report.cut);
        self.state = JournalRecoveryState::Syncing(end);
        Ok(())
    }

    pub(super) fn damage(&mut self, damage: FatalReason) -> Result<(), FatalReason> {
        self.damaged = true;
        match self.config.on_damage {
            OnDamage::Refuse => return Err(damage),
            OnDamage::Repair => {}
            OnDamage::Truncate => {
                tracing::error!(
                    %damage,
                    "truncating at the damage and losing the records after it, as `storage.recovery: truncate` allows"
                )
            }
        }
        Ok(())
    }
}
