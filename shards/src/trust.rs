//! How far a replica is taken at its word, and what it may do therefore (rules R33, R56 and R63). This module is pure.
//!
//! ```text
//!           Confirmed              InSync, CaughtUp
//! Rebuilt ────────────► Unproven ───────────────────► Proven
//!    │                    ▲  │           Won            ▲ │
//!    │                    │  └──────────────────────────┤ │
//!    └────────────────────┼───────────── Won ───────────┘ │
//!                         └─────────── Relinquishes ──────┘
//! ```
//!
//! A node that starts has left every ISR, so a return to one proves a replica. A replica that gives records up while it
//! runs may still be in the ISR, which then proves nothing. Catching up proves a suspect replica too, since a move may make
//! it the only one in the same step in which it enters the ISR.

use crate::marks::{self, RareBranch};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReplicaTrust {
    /// Its leader epochs or its start came from its segments, which may be older copies. They are a guess.
    Rebuilt(Doubt),
    /// It knows which records it has, and may lack some.
    Unproven(Doubt),
    Proven,
    /// It leads without records that may have been committed, because an operator has said so.
    LossAccepted,
}

/// Why a replica may lack committed records. With any doubt but the first it is *suspect*.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Doubt {
    /// Its node has started, and the disk may have lost records without a trace.
    Restarted,
    /// Damage may have taken records behind its end.
    Damaged,
    /// It is about to give up records, and waits for the checkpoint with this number, which says so.
    Relinquishing(u64),
    /// It may have given up records, and its disk says so.
    Refilling,
}

/// What a replica may do by its trust. Any replica counts as having answered, and supplies batches.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Privilege {
    /// To lead without a comparison, or to end one as a holder.
    Prove,
    /// To be among the sound answers that an election needs.
    Vouch,
    /// To win an election while a holder may be sound.
    Contend,
    /// To acknowledge records to its leader, and to serve them to consumers.
    Acknowledge,
    /// To have its leader epochs believed, and so to make another replica truncate.
    Correct,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TrustTransition {
    /// Recovery has had to guess.
    Rebuilt,
    /// It has taken the epochs of its leader, or of a sound holder.
    Confirmed,
    /// Recovery reports damage.
    Damaged,
    /// It has to give up records. The checkpoint with this number will make that known after a restart.
    Relinquishes(u64),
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

impl Default for ReplicaTrust {
    fn default() -> Self {
        Self::Unproven(Doubt::Restarted)
    }
}

impl ReplicaTrust {
    pub fn may(self, privilege: Privilege) -> bool {
        match self {
            Self::Proven | Self::LossAccepted => true,
            Self::Unproven(Doubt::Restarted) => privilege != Privilege::Prove,
            Self::Unproven(_) => !matches!(privilege, Privilege::Prove | Privilege::Vouch),
            Self::Rebuilt(_) => false,
        }
    }

    pub fn doubt(self) -> Option<Doubt> {
        match self {
            Self::Rebuilt(doubt) | Self::Unproven(doubt) => Some(doubt),
            Self::Proven | Self::LossAccepted => None,
        }
    }

    pub fn is_rebuilt(self) -> bool {
        matches!(self, Self::Rebuilt(_))
    }

    /// Whether the replica knows that it may lack committed records.
    pub fn is_suspect(self) -> bool {
        self.doubt().is_some_and(|doubt| doubt != Doubt::Restarted)
    }

    pub fn must_catch_up(self) -> bool {
        matches!(self.doubt(), Some(Doubt::Relinquishing(_) | Doubt::Refilling))
    }

    #[must_use]
    pub fn with_doubt(self, doubt: Doubt) -> Self {
        if self.is_rebuilt() { Self::Rebuilt(doubt) } else { Self::Unproven(doubt) }
    }

    /// Takes a rebuilt log's guess for the truth, where nobody knows better.
    #[must_use]
    pub fn believed(self) -> Self {
        self.doubt().map_or(self, Self::Unproven)
    }

    #[must_use]
    pub fn after(self, transition: TrustTransition) -> Self {
        use TrustTransition as T;
        let next = match (transition, self) {
            (T::Rebuilt, Self::Unproven(doubt)) => Self::Rebuilt(doubt),
            // Its last segments may be gone with the checkpoint that named them.
            (T::Confirmed, Self::Rebuilt(Doubt::Restarted)) => Self::Unproven(Doubt::Damaged),
            (T::Confirmed, Self::Rebuilt(doubt)) => Self::Unproven(doubt),
            (T::Damaged, _) if self.doubt() == Some(Doubt::Restarted) => self.with_doubt(Doubt::Damaged),
            (T::Relinquishes(checkpoint), _) => {
                marks::reach(RareBranch::Relinquishes);
                self.with_doubt(Doubt::Relinquishing(checkpoint))
            }
            (T::Stored, _) if matches!(self.doubt(), Some(Doubt::Relinquishing(_))) => {
                marks::reach(RareBranch::RelinquishingStored);
                self.with_doubt(Doubt::Refilling)
            }
            (T::CaughtUp, Self::Unproven(_)) if self.is_suspect() => {
                if self.must_catch_up() {
                    marks::reach(RareBranch::Refilled);
                }
                Self::Proven
            }
            (T::InSync, Self::Unproven(Doubt::Restarted | Doubt::Damaged))
            | (T::Won, Self::Rebuilt(_) | Self::Unproven(_))
            | (T::Follows, Self::LossAccepted) => Self::Proven,
            (T::WonByOperator, _) => Self::LossAccepted,
            (T::LossAcceptedOnHandover, _) if self.is_suspect() => self.with_doubt(Doubt::Restarted),
            (T::InSync | T::Won | T::Follows | T::LossAcceptedOnHandover, _) => self,
            (T::Rebuilt | T::Confirmed | T::Damaged | T::Stored | T::CaughtUp, _) => {
                unreachable!("R33, R56 and R63 allow no {transition:?} from {self:?}")
            }
        };
        if self.doubt() == Some(Doubt::Damaged) && next.doubt().is_none() {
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
        assert_eq!(after(&[InSync]), ReplicaTrust::Proven);
        assert_eq!(after(&[Damaged, InSync]), ReplicaTrust::Proven);
        assert_eq!(after(&[Damaged, CaughtUp]), ReplicaTrust::Proven);
        assert!(after(&[InSync, Relinquishes(3), InSync]).is_suspect());
        assert!(after(&[InSync, Relinquishes(3), Stored, InSync, Follows]).is_suspect());
        assert_eq!(after(&[InSync, Relinquishes(3), Stored, CaughtUp]), ReplicaTrust::Proven);
    }

    #[test]
    fn an_accepted_loss_holds_for_as_long_as_the_replica_leads() {
        assert_eq!(after(&[Damaged, WonByOperator, InSync, Won]), ReplicaTrust::LossAccepted);
        assert_eq!(after(&[Damaged, WonByOperator, Follows]), ReplicaTrust::Proven);
        assert_eq!(after(&[Damaged, LossAcceptedOnHandover]), ReplicaTrust::default());
    }

    #[test]
    fn only_a_confirmation_or_a_victory_ends_a_guess() {
        let unconfirmed = [Rebuilt, InSync, Follows, Relinquishes(3), Stored, LossAcceptedOnHandover];
        assert!((1..=unconfirmed.len()).all(|steps| after(&unconfirmed[..steps]).is_rebuilt()));
        assert_eq!(after(&[Rebuilt, Confirmed]), ReplicaTrust::Unproven(Doubt::Damaged));
        assert_eq!(after(&[Rebuilt, Won]), ReplicaTrust::Proven);
    }
}
