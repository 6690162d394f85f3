//! Finds the place at which the replay of the journal begins. The parent module describes the rules.

use bytes::Bytes;

use super::{
    JournalRecovery, JournalRecoveryState, LastValidChunk, PEEK_BYTES, READ_BYTES, ScanPosition, ValidEnd,
};
use crate::log::FatalReason;
use crate::log::disk::{FileNo, SECTOR};
use crate::log::journal::chunk::{BadFileHeader, ChunkHeader, FileHeader};
use crate::log::journal::files::StartedFile;
use crate::log::journal::{CutReason, JournalStart, LogPosition, OnDamage, ReplayStart};

impl JournalRecovery {
    /// Decides where in the journal the replay begins. Runs after the journal files have been listed.
    pub(super) fn begin(&mut self) -> Result<(), FatalReason> {
        match self.start {
            JournalStart::Begin => self.state = JournalRecoveryState::Headers(self.files.len()),
            JournalStart::At { resume, journal, incarnation } => {
                self.journal = Some(journal);
                self.incarnation_seen = incarnation;
                match resume {
                    ReplayStart::From { file, sequence } => {
                        self.last = LastValidChunk { incarnation: 0, sequence: sequence.saturating_sub(1) };
                        self.read_bytes = READ_BYTES;
                        if !self.begin_with(file) {
                            return self.on_replay_start_missing();
                        }
                        self.state = JournalRecoveryState::File(0);
                    }
                    ReplayStart::Clean { end, sequence } => {
                        self.last = LastValidChunk { incarnation, sequence: sequence.saturating_sub(1) };
                        self.confirmed = self.last.sequence;
                        let is_there = self.begin_with(end.file);
                        let is_new = end.position == 0 && self.files.is_empty();
                        if !end.position.is_multiple_of(SECTOR as u64) || !(is_there || is_new) {
                            return self.on_replay_start_missing();
                        }
                        // If the log ended before a file's first chunk, reading begins with that file's header.
                        self.state = if is_new {
                            let place = ScanPosition { index: 0, position: 0 };
                            JournalRecoveryState::Syncing(ValidEnd { place, reason: None })
                        } else if end.position <= SECTOR as u64 {
                            JournalRecoveryState::File(0)
                        } else {
                            JournalRecoveryState::Front(end)
                        };
                    }
                }
            }
        }
        Ok(())
    }

    /// Chooses `file` as the first file to replay, and sets all earlier files aside for recycling. Returns false if
    /// `file` is missing, which the caller must handle.
    fn begin_with(&mut self, file: FileNo) -> bool {
        self.first = file;
        let before = self.files.partition_point(|&(f, _)| f < file);
        self.spares = self.files.drain(..before).collect();
        self.files.first().is_some_and(|&(f, _)| f == file)
    }

    /// Handles a checkpoint that points to a missing part of the journal.
    ///
    /// If the configuration accepts data loss, nothing is replayed, and the journal continues in a new file after all
    /// existing files. Otherwise recovery fails.
    fn on_replay_start_missing(&mut self) -> Result<(), FatalReason> {
        self.damaged = true;
        let end = ValidEnd {
            place: ScanPosition { index: self.files.len(), position: 0 },
            reason: Some(CutReason::FileHeader),
        };
        if self.config.on_damage == OnDamage::Refuse {
            return self.report_end_scan(end);
        }
        self.read_bytes = READ_BYTES;
        self.state = JournalRecoveryState::Behind(ScanPosition { index: 0, position: 0 }, end);
        Ok(())
    }

    /// Reads the next file header, going from the last file to the first. `above` is the number of files left.
    ///
    /// Without a checkpoint, the replay begins at the highest `oldest` file number in these headers.
    pub(super) fn read_headers(&mut self, above: usize) -> Result<(), FatalReason> {
        let Some(index) = above.checked_sub(1) else {
            return self.begin_without_checkpoint();
        };
        if self.size(index) >= SECTOR as u64 {
            let Some(sector) = self.bytes(ScanPosition { index, position: 0 }, SECTOR) else {
                return Ok(());
            };
            let file = self.files[index].0;
            match FileHeader::parse(&sector) {
                Ok(header) if self.is_own(&header, index) => {
                    self.journal = Some(header.journal);
                    self.first = self.first.max(header.oldest.min(file));
                }
                Err(BadFileHeader::Version(version)) => {
                    return Err(FatalReason::JournalFormat { file, version });
                }
                Ok(_) | Err(BadFileHeader::Damaged) => {}
            }
        }
        self.state = JournalRecoveryState::Headers(index);
        Ok(())
    }

    fn begin_without_checkpoint(&mut self) -> Result<(), FatalReason> {
        let oldest_there = self.files.first().map_or(FileNo(0), |&(file, _)| file);
        // There may be chunks even if no file header is readable.
        let first = if self.journal.is_some() { self.first } else { oldest_there };
        let is_there = self.begin_with(first);
        // The indexes into `files` have changed, so the bytes in memory can no longer be found by them.
        self.window.bytes = Bytes::new();
        self.read_bytes = READ_BYTES;
        if self.files.is_empty() {
            self.state = JournalRecoveryState::Syncing(ValidEnd {
                place: ScanPosition { index: 0, position: 0 },
                reason: None,
            });
            return Ok(());
        }
        self.state = JournalRecoveryState::File(0);
        if !is_there {
            self.damage(FatalReason::JournalDamaged { file: first, position: 0, sequence: 0 })?;
        }
        Ok(())
    }

    /// After a clean stop, reads the first sequence number of the last file in use. Then skips to `end`, where the
    /// journal stopped.
    ///
    /// A later checkpoint that points to this file must include that sequence number.
    pub(super) fn read_front(&mut self, end: LogPosition) -> Result<(), FatalReason> {
        let start = ScanPosition { index: 0, position: 0 };
        if self.size(0) < PEEK_BYTES {
            return self.on_replay_start_missing();
        }
        let Some(bytes) = self.bytes(start, PEEK_BYTES as usize) else {
            return Ok(());
        };
        let first = ScanPosition { position: SECTOR as u64, ..start };
        let file = FileHeader::parse(&bytes).ok().filter(|h| self.is_own(h, 0));
        let chunk = ChunkHeader::parse(&bytes[SECTOR..]).filter(|h| self.belongs_here(h, first));
        let begun = match (file, chunk) {
            (Some(h), _) => StartedFile { file: h.file, sequence: h.first, oldest: h.oldest },
            (None, Some(h)) => StartedFile { file: h.file, sequence: h.sequence, oldest: FileNo(0) },
            (None, None) => return self.on_replay_start_missing(),
        };
        self.begun.push(begun);
        self.state = JournalRecoveryState::Chunk(ScanPosition { index: 0, position: end.position });
        Ok(())
    }
}
