//! The number of a CPU core.

use std::fmt;

/// A CPU core, identified by its number in the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CoreId(pub u16);

impl CoreId {
    /// The highest core number. Linux supports at most 8192 CPUs.
    pub const MAX: Self = Self(8191);
}

impl fmt::Display for CoreId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
