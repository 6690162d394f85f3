//! Decides when a client has asked enough of another shard to move there.

use crate::ids::ShardId;

/// The lead that another shard needs for a client's first move. It doubles with each move, so that clients come to rest.
const MARGIN_MIN: u32 = 32;
const DOUBLINGS_MAX: u32 = 12;
/// An operation elsewhere takes this much from a shard's lead. So a shard gains only with over three quarters of them.
const MISS_PENALTY: u32 = 3;

/// Where a client's operations go.
#[derive(Debug, Default)]
pub(super) struct ShardAffinity {
    pub preferred_shard: ShardId,
    pub lead: u32,
    pub moves: u32,
    pub stage: ClientMoveStage,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum ClientMoveStage {
    #[default]
    Staying,
    /// The client's requests are ending. The field says that it goes back to where it came from.
    Draining(bool),
    Offered(bool),
}

impl ShardAffinity {
    #[inline]
    pub fn is_leaving(&self) -> bool {
        self.stage != ClientMoveStage::Staying
    }

    /// Counts an operation, and returns whether its shard has won the client.
    pub fn count(&mut self, shard: ShardId) -> bool {
        let needed = MARGIN_MIN << self.moves.min(DOUBLINGS_MAX);
        match self.lead.checked_sub(MISS_PENALTY) {
            _ if shard == self.preferred_shard => self.lead = needed.min(self.lead + 1),
            Some(lead) => self.lead = lead,
            None => (self.preferred_shard, self.lead) = (shard, 1),
        }
        self.lead == needed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wins(pattern: &[u16]) -> bool {
        let mut affinity = ShardAffinity::default();
        pattern.iter().cycle().take(10_000).any(|&shard| affinity.count(ShardId(shard)))
    }

    #[test]
    fn a_shard_wins_a_client_only_with_most_of_its_operations() {
        assert!(wins(&[1]));
        assert!(wins(&[1, 1, 1, 1, 1, 1, 1, 1, 1, 2]));
        assert!(!wins(&[1, 2]));
        assert!(!wins(&[1, 1, 1, 2]));
    }
}
