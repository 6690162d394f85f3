//! Decides when a new journal file gets its zeros. Without them, each flush would also have to store which of the
//! file's blocks are written.
//!
//! While small durable writes go to the journal, the zeros come in pieces, a little faster than the file before fills.
//! In a pause, the zeros go on at full speed.
//!
//! This module does no I/O and reads no clock.

use std::rc::{Rc, Weak};
use std::time::Duration;

use super::super::buffers::AlignedBuf;
use super::schedule::SMALL_BYTES;
use crate::log::disk::{FileNo, SECTOR};
use crate::time::Instant;

/// The most zeros that one operation writes.
pub(super) const ZERO_WRITE_BYTES: usize = 1024 * 1024;
const PIECE_BYTES_MIN: u64 = 32 * 1024;
/// A volume may cap the number of writes, so the journal makes at least this many for each piece of a chore.
pub(super) const WRITES_PER_PIECE: u64 = 4;
/// The journal pauses if it has made no small durable write for this long.
const PAUSE: Duration = Duration::from_millis(20);
/// A slow journal gets its next file within this time, since it needs that to give up old ones early.
const FILE_TIME_MAX: Duration = Duration::from_secs(10);
/// A file gets no further zeros once this much bulk was written to the journal meanwhile. Bulk gains little from them,
/// and will need the file before they are done.
const BULK_BYTES_MAX: u64 = 8 * 1024 * 1024;
/// On a fast disk, the zeros under a larger write take longer than they save it.
const WORTH_ZEROS_BYTES_MAX: usize = 16 * 1024;

#[derive(Clone, Copy, Debug)]
pub(super) struct ZeroProgress {
    pub file: FileNo,
    pub done: u64,
    pub size: u64,
}

#[derive(Default)]
pub(super) struct ZeroPacer {
    /// It is allocated only while a file is being prepared.
    buffer: Weak<AlignedBuf>,
    /// When the last file was begun, and the bulk that the journal has written since.
    began: Instant,
    bulk_bytes: u64,
    /// Where the journal's last write ends.
    head: Option<(FileNo, u64)>,
    /// When the journal pauses, unless it makes a further small durable write.
    pub pauses_at: Instant,
    writes_since_piece: u64,
    pub are_flushes_slow: bool,
    /// Whether the shard needs the file at once.
    pub is_awaited: bool,
}

impl ZeroPacer {
    /// Returns the zeros for a new file, or `None` if the last one was filled with bulk that nobody waited for.
    pub fn begin(&mut self, now: Instant, size: u64, is_urgent: bool) -> Option<Rc<AlignedBuf>> {
        self.began = now;
        if std::mem::take(&mut self.bulk_bytes) >= BULK_BYTES_MAX.max(size / 2) && !is_urgent {
            return None;
        }
        let zeros = self.buffer.upgrade().unwrap_or_else(|| Rc::new(AlignedBuf::zeroed(ZERO_WRITE_BYTES)));
        self.buffer = Rc::downgrade(&zeros);
        Some(zeros)
    }

    pub fn on_write(&mut self, now: Instant, (file, position): (FileNo, u64), len: usize, sync: bool) {
        self.head = Some((file, position + len as u64));
        if len > if self.are_flushes_slow { SMALL_BYTES } else { WORTH_ZEROS_BYTES_MAX } {
            self.bulk_bytes += len as u64;
        }
        if sync && len <= SMALL_BYTES {
            self.pauses_at = now + PAUSE;
        }
    }

    pub fn on_written(&mut self) {
        self.writes_since_piece += 1;
    }

    pub fn is_zeroing(&self) -> bool {
        self.buffer.strong_count() > 0
    }

    /// Returns how much the journal has written to the file before.
    fn filled(&self, of: ZeroProgress) -> u64 {
        self.head.filter(|(file, _)| file.0 + 1 == of.file.0).map_or(0, |(_, end)| end)
    }

    /// Whether appends might have to wait for the remaining zeros.
    pub fn are_in_the_way(&self, of: ZeroProgress) -> bool {
        self.is_awaited || self.bulk_bytes >= BULK_BYTES_MAX || self.filled(of) > of.size / 8 * 7
    }

    /// Returns how many zeros to write now. After `None`, ask again when a write ends, and at `pauses_at`.
    pub fn poll_piece(&mut self, now: Instant, of: ZeroProgress) -> Option<usize> {
        if now >= self.pauses_at || self.are_in_the_way(of) {
            return Some(ZERO_WRITE_BYTES);
        }
        let by_time = (of.size as f64 * (now - self.began).div_duration_f64(FILE_TIME_MAX)) as u64;
        let owed = (self.filled(of) / 4 * 5).max(by_time).saturating_sub(of.done);
        if owed < PIECE_BYTES_MIN || self.writes_since_piece < WRITES_PER_PIECE {
            return None;
        }
        self.writes_since_piece = 0;
        Some(owed.min(ZERO_WRITE_BYTES as u64) as usize / SECTOR * SECTOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: u64 = 64 << 20;

    /// Writes to the journal until the next file has its zeros. Returns the number of those writes, and the pieces.
    fn fill(len: usize, every: Duration) -> (u64, Vec<usize>) {
        let (mut pacer, mut pieces, mut now) = (ZeroPacer::default(), Vec::new(), Instant::ZERO);
        let (mut of, mut writes) = (ZeroProgress { file: FileNo(2), done: 0, size: SIZE }, 0);
        while of.done < SIZE {
            pacer.on_write(now, (FileNo(1), writes * len as u64), len, true);
            pacer.on_written();
            assert!(!pacer.are_in_the_way(of), "the zeros are late");
            pieces.extend(pacer.poll_piece(now, of).inspect(|bytes| of.done += *bytes as u64));
            (now, writes) = (now + every, writes + 1);
        }
        (writes, pieces)
    }

    #[test]
    fn zeros_stay_ahead_of_the_journal_in_few_small_pieces() {
        for (len, every_us, piece_max) in
            [(4096, 200, 36 << 10), (16 << 10, 200, 80 << 10), (4096, 10_000, 270 << 10)]
        {
            let (writes, pieces) = fill(len, Duration::from_micros(every_us));
            assert!(pieces.iter().all(|bytes| *bytes <= piece_max && bytes % SECTOR == 0), "{len}");
            assert!(pieces.len() as u64 <= writes / 4 && writes * every_us < 10_100_000, "{len}");
        }
    }

    #[test]
    fn zeros_do_not_wait_in_a_pause_or_when_the_file_is_needed() {
        let (mut pacer, of) = (ZeroPacer::default(), ZeroProgress { file: FileNo(2), done: 0, size: SIZE });
        pacer.on_write(Instant::ZERO, (FileNo(1), 0), SECTOR, true);
        assert_eq!(pacer.poll_piece(Instant::ZERO, of), None);
        assert_eq!(pacer.poll_piece(pacer.pauses_at, of), Some(ZERO_WRITE_BYTES));
        assert!(ZeroPacer { is_awaited: true, ..ZeroPacer::default() }.are_in_the_way(of));
        pacer.on_write(Instant::ZERO, (FileNo(1), SIZE / 8 * 7), SECTOR, true);
        assert!(pacer.are_in_the_way(of) && pacer.poll_piece(Instant::ZERO, of).is_some());
    }

    #[test]
    fn a_file_after_bulk_gets_zeros_only_for_urgent_appends() {
        let mut pacer = ZeroPacer::default();
        for is_urgent in [true, false] {
            pacer.on_write(Instant::ZERO, (FileNo(1), 0), SIZE as usize, false);
            assert_eq!(pacer.begin(Instant::ZERO, SIZE, is_urgent).is_some(), is_urgent);
        }
        assert!(pacer.begin(Instant::ZERO, SIZE, false).is_some());
    }
}
