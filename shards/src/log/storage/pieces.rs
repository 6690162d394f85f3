//! Decides when chores go in small pieces, so that an append never waits long behind one.
//!
//! A shard that appends little in each turn has clients who wait for each answer. Once it is short of processor time,
//! more arrives in each turn, and chores return to large writes, which cost less for each byte.

use std::time::Duration;

use crate::time::Instant;

const PIECE_BYTES: u64 = 32 * 1024;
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
        let piece_bytes = PIECE_BYTES.min(move_bytes / 2);
        Self { piece_bytes, turn: None, turn_bytes: 0, recent_bytes: 0, earned_bytes: 0, appended_bytes: 0 }
    }

    /// Returns whether sparse appends have earned a further copy.
    #[inline]
    pub fn on_appended(&mut self, now: Instant, len: u64) -> bool {
        if self.turn.replace(now) != Some(now) {
            self.recent_bytes -= self.recent_bytes / MEAN_TURNS;
            self.recent_bytes += std::mem::take(&mut self.turn_bytes);
        }
        self.turn_bytes += len;
        self.appended_bytes += len;
        if self.bytes(now).is_none() {
            return false;
        }
        self.earned_bytes += len;
        self.earned_bytes * CATCH_UP_FACTOR >= self.piece_bytes
    }

    pub fn on_copy_begun(&mut self) {
        self.earned_bytes = 0;
    }

    /// Returns the size of a piece while appends are sparse.
    pub fn bytes(&self, now: Instant) -> Option<u64> {
        let is_sparse =
            (self.recent_bytes + self.turn_bytes) / MEAN_TURNS <= self.piece_bytes / TURNS_PER_PIECE;
        (is_sparse && now < self.turn? + LINGER).then_some(self.piece_bytes)
    }
}
