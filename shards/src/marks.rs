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
