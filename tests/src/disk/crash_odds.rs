//! Decides how a crash treats data that is not durable.

use crate::rng::Rng;

/// The probabilities, in thousandths, that decide what one crash does to unsynced data.
///
/// Each piece of data is kept, lost, or torn (mixed with the older content).
/// Every crash draws new probabilities, so some crashes lose everything and others very little.
#[derive(Clone, Copy, Debug)]
pub(super) struct CrashOdds {
    keep: u32,
    tear: u32,
}

impl CrashOdds {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        match rng.below(4) {
            0 => Self { keep: 0, tear: 0 },
            1 => Self { keep: 1000, tear: 0 },
            2 => Self { keep: 500, tear: 500 },
            _ => Self { keep: u32::try_from(rng.below(1001)).expect("small"), tear: 300 },
        }
    }

    pub(super) fn keeps(self, rng: &mut Rng) -> bool {
        rng.chance(self.keep)
    }

    /// Picks at random how a crash damages unsynced data: `true` means torn, `false` means lost entirely.
    pub(super) fn tears(self, rng: &mut Rng) -> bool {
        rng.chance(self.tear)
    }
}

/// Simulates a torn write by copying only part of `new` over `old`.
/// The part is a prefix, a suffix, or random 512-byte blocks. The two slices must have the same length.
pub(super) fn tear(rng: &mut Rng, old: &mut [u8], new: &[u8]) {
    assert_eq!(old.len(), new.len(), "two contents of one piece");
    match rng.below(3) {
        0 => {
            let cut = rng.index(new.len());
            old[..cut].copy_from_slice(&new[..cut]);
        }
        1 => {
            let cut = rng.index(new.len());
            old[cut..].copy_from_slice(&new[cut..]);
        }
        _ => {
            let pieces = rng.draw();
            for (i, (old, new)) in old.chunks_mut(512).zip(new.chunks(512)).enumerate() {
                if pieces >> (i % 64) & 1 == 1 {
                    old.copy_from_slice(new);
                }
            }
        }
    }
}
