//! Tells what this process has made from what it has inherited by `fork`. A child has none of its parent's threads.

use std::sync::atomic::{AtomicU32, Ordering};

/// The number of forks between this process and the first one that started a thread of the engine.
static FORKS: AtomicU32 = AtomicU32::new(0);

/// The process in which something was made. The default is the calling one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Owner(u32);

impl Default for Owner {
    #[inline]
    fn default() -> Self {
        Self(FORKS.load(Ordering::Relaxed))
    }
}

impl Owner {
    /// Whether the calling process is a forked child of that one.
    #[inline]
    pub fn is_parent(self) -> bool {
        self != Self::default()
    }
}

#[cfg(feature = "handle")]
pub(crate) fn is_child() -> bool {
    Owner(0).is_parent()
}

#[cfg(feature = "os")]
pub(crate) extern "C" fn on_fork_in_child() {
    FORKS.fetch_add(1, Ordering::Relaxed);
}
