//! Whether a replica may be taken to have every committed record that it has acknowledged (rules R33 and R56). This module
//! is pure.
//!
//! ```text
//!             Damaged             Relinquishes                   Stored
//! Unproven ─────────────► Suspect ─────────────► Relinquishing ─────────► Refilling
//!    │                       │     (from any)          │                      │
//!    └────── InSync, Won ────┴─────► Proven ◄──────────┴─── CaughtUp, Won ────┘
//! ```
//!
//! A node that starts has left every ISR, so a return to one proves a replica. A replica that gives records up while it
//! runs may still be in the ISR, which then proves nothing. Catching up proves a suspect replica too, since a move may make
//! it the only one in the same step in which it enters the ISR.

use crate::marks::{self, RareBranch};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum ReplicaTrust {
    /// Its node has started, and the disk may have lost records without a trace.
    #[default]
    Unproven,
    /// Recovery has found that it may lack records behind its end.
    Suspect,
    /// It is about to give up records, and waits for the checkpoint with this number, which says so.
    Relinquishing(u64),
    /// It may have given up records, and its disk says so.
    Refilling,
    Proven,
    /// It leads without records that may have been committed, because an operator has said so.
    LossAccepted,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TrustTransition {
    /// Recovery reports damage.
    Damaged,
    /// It has to give up records. The checkpoint with this number will make that known after a restart.
    Relinquishes(u64),
    /// It has taken records since it relinquished, and has to give those up too. This checkpoint will say so.
    RelinquishesMore(u64),
    /// That checkpoint is complete.
    Stored,
    /// The metadata has it in an ISR.
    InSync,
    /// It has all that its leader had committed when that accepted the subscription.
    CaughtUp,
    /// It has won a comparison, or leads without needing one.
    Won,
    /// It has won a comparison that an operator has ended.
    WonByOperator,
    /// An operator has accepted its loss, and it passes the lead on.
    LossAcceptedOnHandover,
    /// Another replica leads.
    Follows,
}

impl ReplicaTrust {
    pub fn is_proven(self) -> bool {
        matches!(self, Self::Proven | Self::LossAccepted)
    }

    /// Whether the replica knows that it may lack committed records. It then leads only if others confirm its log.
    pub fn is_suspect(self) -> bool {
        self == Self::Suspect || self.must_catch_up()
    }

    pub fn must_catch_up(self) -> bool {
        matches!(self, Self::Relinquishing(_) | Self::Refilling)
    }

    #[must_use]
    pub fn after(self, transition: TrustTransition) -> Self {
        let next = match transition {
            TrustTransition::Damaged => {
                assert_eq!(self, Self::Unproven, "a replica that may be in an ISR relinquishes");
                Self::Suspect
            }
            TrustTransition::Relinquishes(checkpoint) => {
                assert!(!self.must_catch_up(), "a replica relinquishes once until it has caught up");
                marks::reach(RareBranch::Relinquishes);
                Self::Relinquishing(checkpoint)
            }
            TrustTransition::RelinquishesMore(checkpoint) => {
                assert!(self.must_catch_up(), "it has relinquished before");
                Self::Relinquishing(checkpoint)
            }
            TrustTransition::Stored => {
                assert!(matches!(self, Self::Relinquishing(_)), "only a replica that waits is told");
                marks::reach(RareBranch::RelinquishingStored);
                Self::Refilling
            }
            TrustTransition::CaughtUp => {
                assert!(self.is_suspect(), "any other replica is proven by the ISR");
                if self.must_catch_up() {
                    marks::reach(RareBranch::Refilled);
                }
                Self::Proven
            }
            TrustTransition::InSync if self.must_catch_up() || self.is_proven() => self,
            TrustTransition::Won if self.is_proven() => self,
            TrustTransition::InSync | TrustTransition::Won => Self::Proven,
            TrustTransition::WonByOperator => Self::LossAccepted,
            TrustTransition::LossAcceptedOnHandover if self.is_suspect() => Self::Unproven,
            TrustTransition::Follows if self == Self::LossAccepted => Self::Proven,
            TrustTransition::LossAcceptedOnHandover | TrustTransition::Follows => self,
        };
        if self == Self::Suspect && next.is_proven() {
            marks::reach(RareBranch::SuspectProven);
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use super::TrustTransition::*;
    use super::*;

    fn after(transitions: &[TrustTransition]) -> ReplicaTrust {
        transitions.iter().fold(ReplicaTrust::default(), |trust, &transition| trust.after(transition))
    }

    #[test]
    fn the_isr_proves_a_replica_that_has_started_but_not_one_that_has_given_up_records() {
        assert!(after(&[InSync]).is_proven());
        assert!(after(&[Damaged, InSync]).is_proven());
        assert!(after(&[Damaged, CaughtUp]).is_proven());
        assert!(after(&[InSync, Relinquishes(3), InSync]).is_suspect());
        assert!(after(&[InSync, Relinquishes(3), Stored, InSync, Follows]).is_suspect());
        assert!(after(&[InSync, Relinquishes(3), Stored, CaughtUp]).is_proven());
    }

    #[test]
    fn an_accepted_loss_holds_for_as_long_as_the_replica_leads() {
        assert_eq!(after(&[Damaged, WonByOperator, InSync, Won]), ReplicaTrust::LossAccepted);
        assert_eq!(after(&[Damaged, WonByOperator, Follows]), ReplicaTrust::Proven);
        assert_eq!(after(&[Damaged, LossAcceptedOnHandover]), ReplicaTrust::Unproven);
    }
}
