//! Names the rare branches of repair, election, handoff and recovery, so that the simulator can aim faults at them and
//! list those that it never reached. A node pays one store to a thread's own memory for each.

use std::cell::Cell;

thread_local! {
    static REACHED: Cell<u128> = const { Cell::new(0) };
}

macro_rules! marks {
    ($($(#[$doc:meta])+ $name:ident,)+) => {
        /// A rare branch.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        #[non_exhaustive]
        pub enum Branch {
            $($(#[$doc])+ $name,)+
        }

        impl Branch {
            /// Every branch, in the order of their discriminants.
            pub const ALL: &[Self] = &[$(Self::$name,)+];
        }
    };
}

marks! {
    /// The controller elects a member of the ELR, because the ISR is empty.
    ElrElected,
    /// The controller elects the last leader, because the ISR and the ELR are empty.
    LastLeaderElected,
    /// The controller elects a replica that may lack committed records.
    UncleanElected,
    /// The controller passes a lead to a replica outside the ISR.
    HandoverLeavesIsr,
    /// The controller refuses to pass a lead on, because the successor cannot lead.
    HandoverRefused,
    /// The controller refuses an ISR with a node that is fenced, stopping or registered anew.
    IsrMemberIneligible,
    /// A proposed ISR is too small to confirm the copies of a quorum.
    IsrTooSmallToConfirm,
    /// The assured copies of a partition fall, because a holder is removed or has lost records.
    AssuredFalls,
    /// A follower truncates where its leader's log diverges.
    FollowerTruncates,
}

const _: () = assert!(Branch::ALL.len() <= u128::BITS as usize);

/// Notes that this thread has taken `branch`.
#[inline]
pub fn reach(branch: Branch) {
    REACHED.set(REACHED.get() | 1 << branch as u32);
}

/// Returns the branches that this thread has taken since the last call.
pub fn take() -> impl Iterator<Item = Branch> {
    let mut left = REACHED.take();
    std::iter::from_fn(move || {
        let branch = Branch::ALL.get(left.trailing_zeros() as usize)?;
        left &= left - 1;
        Some(*branch)
    })
}
