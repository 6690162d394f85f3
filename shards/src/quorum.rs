//! The settings of a partition that commits by quorum (rules R45 to R51 in the crate's README). This module has only data
//! types.
//!
//! The *holders* of a partition are its ISR and its ELR. The metadata does not say which of them have a committed record,
//! only how many do.

use crate::ids::NodeId;

/// Returns how many of `holders` must have a record, so that any majority of them can elect: a majority, and at least
/// `wanted_min`.
pub fn wanted_among(holders: usize, wanted_min: usize) -> usize {
    wanted_min.max(holders / 2 + 1)
}

/// What the metadata says of a partition whose committed records may be missing on some of its holders.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Quorum {
    /// How many members of the ISR must have a record before it is committed. `None` means all: the partition is on its
    /// way back to that rule.
    pub wanted: Option<usize>,
    /// If set, `wanted` follows the number of holders, as [`wanted_among`] computes it from this minimum.
    pub wanted_min: Option<usize>,
    /// Each committed record is on this many holders, or on all if there are fewer. `1 <= assured <= wanted`.
    pub assured: usize,
    /// The holders outside the ISR.
    pub elr: Vec<NodeId>,
    /// Whether an election may end without enough answers (`unclean.leader.election.enable`).
    pub allows_loss: bool,
}

impl Quorum {
    /// Creates settings that allow no loss.
    pub fn new(wanted: Option<usize>, assured: usize, elr: Vec<NodeId>) -> Self {
        Self { wanted, wanted_min: None, assured, elr, allows_loss: false }
    }

    /// Returns what is wanted of a proposed ISR, whose members are the only holders once it is confirmed.
    pub fn wanted_of_proposed(&self, isr_len: usize) -> Option<usize> {
        self.wanted.map(|wanted| self.wanted_min.map_or(wanted, |min| wanted_among(isr_len, min)))
    }

    /// Whether the ISR alone is known to have the wanted copies. Otherwise the leader confirms that with an ISR proposal.
    pub fn is_confirmed(&self) -> bool {
        self.elr.is_empty() && self.wanted == Some(self.assured)
    }

    /// Returns how many holders must answer in an election, so that one of them has any committed record.
    pub fn answers_needed(&self, isr_len: usize) -> usize {
        (isr_len + self.elr.len()).saturating_sub(self.assured) + 1
    }
}
