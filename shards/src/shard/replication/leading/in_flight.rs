//! Counts the unacknowledged bytes that one subscription was sent while its follower was outside the ISR.

use crate::ids::Offset;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CatchUpInFlight {
    bytes: usize,
    /// The first of `bytes`, which are released together, and the offset at which they end.
    awaited: (usize, Offset),
    /// The offset at which all of `bytes` end.
    end: Offset,
}

impl CatchUpInFlight {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Counts a send that ends at `end`.
    ///
    /// A send beyond the limit does not put off the release of earlier bytes. Such sends come at an interval, so a
    /// follower with a longer round trip would never have acknowledged the last one.
    pub fn on_sent(&mut self, bytes: usize, end: Offset, is_beyond_limit: bool) {
        (self.bytes, self.end) = (self.bytes + bytes, end);
        if !is_beyond_limit || self.awaited.0 == 0 {
            self.awaited = (self.bytes, end);
        }
    }

    /// Takes an acknowledgement of the records below `acked`, and returns the bytes that no longer count.
    pub fn on_acked(&mut self, acked: Offset) -> usize {
        if acked < self.awaited.1 {
            return 0;
        }
        let released = if acked < self.end { self.awaited.0 } else { self.bytes };
        self.bytes -= released;
        self.awaited = (self.bytes, self.end);
        released
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_acknowledged_bytes_are_released_and_in_the_end_all() {
        let released = |acks: &[u64]| -> Vec<usize> {
            let mut in_flight = CatchUpInFlight::default();
            for (bytes, end, is_beyond_limit) in [(1, 1, false), (2, 2, false), (4, 3, true), (8, 4, true)] {
                in_flight.on_sent(bytes, Offset(end), is_beyond_limit);
            }
            acks.iter().map(|&acked| in_flight.on_acked(Offset(acked))).collect()
        };
        assert_eq!(released(&[1, 2, 3, 4, 4]), [0, 3, 0, 12, 0]);
        assert_eq!(released(&[4]), [15]);
    }
}
