//! Decides when chores go in small pieces, so that an append never waits long behind one.
//!
//! A shard that appends little in each turn has clients who wait for each answer. Once it is short of processor time,
//! more arrives in each turn, and chores return to large writes, which cost less for each byte.

use std::time::Duration;

use crate::log::journal::Urgency;
use crate::time::Instant;

const PIECE_BYTES: u64 = 32 * 1024;
/// Appends that wait for no flush do not queue behind a piece on the disk. They only lose the core to its thread, which
/// costs about as much for a large piece as for a small one.
const LAZY_PIECE_BYTES: u64 = 256 * 1024;
/// Appends are sparse if they need this many turns to fill a piece.
const TURNS_PER_PIECE: u64 = 4;
/// The mean of a turn's bytes reaches back about this many turns.
const MEAN_TURNS: u64 = 16;
/// How long after an append another one is expected.
const LINGER: Duration = Duration::from_secs(1);
/// Copies that are behind go at this multiple of the appends' rate.
const CATCH_UP_FACTOR: u64 = 2;

#[derive(Debug)]
pub(super) struct ChorePieces {
    piece_bytes: u64,
    lazy_piece_bytes: u64,
    /// Until when another append that waits for a flush is expected.
    flushes_until: Instant,
    /// The last turn with appends, and their bytes.
    turn: Option<Instant>,
    turn_bytes: u64,
    /// The fading sum of the earlier turns' bytes.
    recent_bytes: u64,
    /// The sparse appends' bytes since the last copy began.
    earned_bytes: u64,
    pub appended_bytes: u64,
}

impl ChorePieces {
    pub fn new(move_bytes: u64) -> Self {
        let [piece_bytes, lazy_piece_bytes] =
            [PIECE_BYTES, LAZY_PIECE_BYTES].map(|bytes| bytes.min(move_bytes / 2));
        Self {
            piece_bytes,
            lazy_piece_bytes,
            flushes_until: Instant::ZERO,
            turn: None,
            turn_bytes: 0,
            recent_bytes: 0,
            earned_bytes: 0,
            appended_bytes: 0,
        }
    }

    /// Returns whether sparse appends have earned a further copy.
    #[inline]
    pub fn on_appended(&mut self, now: Instant, len: u64, urgency: Urgency) -> bool {
        if urgency == Urgency::Sync {
            self.flushes_until = now + LINGER;
        }
        if self.turn.replace(now) != Some(now) {
            self.recent_bytes -= self.recent_bytes / MEAN_TURNS;
            self.recent_bytes += std::mem::take(&mut self.turn_bytes);
        }
        self.turn_bytes += len;
        self.appended_bytes += len;
        let Some(piece_bytes) = self.bytes(now) else { return false };
        self.earned_bytes += len;
        self.earned_bytes * CATCH_UP_FACTOR >= piece_bytes
    }

    pub fn on_copy_begun(&mut self) {
        self.earned_bytes = 0;
    }

    /// Returns the size of a piece while appends are sparse.
    pub fn bytes(&self, now: Instant) -> Option<u64> {
        let is_sparse =
            (self.recent_bytes + self.turn_bytes) / MEAN_TURNS <= self.piece_bytes / TURNS_PER_PIECE;
        let bytes = if now < self.flushes_until { self.piece_bytes } else { self.lazy_piece_bytes };
        (is_sparse && now < self.turn? + LINGER).then_some(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_are_small_only_while_appends_wait_for_flushes() {
        let (mut pieces, later) = (ChorePieces::new(1 << 20), Instant::ZERO + LINGER);
        let mut piece_after = |now, urgency| {
            pieces.on_appended(now, 100, urgency);
            pieces.bytes(now)
        };
        assert_eq!(piece_after(Instant::ZERO, Urgency::Sync), Some(PIECE_BYTES));
        assert_eq!(piece_after(Instant::ZERO + LINGER / 2, Urgency::Lazy), Some(PIECE_BYTES));
        assert_eq!(piece_after(later, Urgency::Lazy), Some(LAZY_PIECE_BYTES));
    }
}
