//! Lifeguard's local health: a score that grows with each sign that the local member itself is slow.
//!
//! This module runs on the control core and is pure.

use std::time::Duration;

/// The worst health score. It makes intervals and timeouts nine times as long.
const WORST: u32 = 8;

/// The health score, from 0 (healthy) to [`WORST`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LocalHealth(u32);

impl LocalHealth {
    pub(super) fn better(&mut self) {
        self.0 = self.0.saturating_sub(1);
    }

    pub(super) fn worse(&mut self, by: u32) {
        self.0 = (self.0 + by).min(WORST);
    }

    pub(super) fn value(self) -> u32 {
        self.0
    }

    pub(super) fn scaled(self, time: Duration) -> Duration {
        time * (self.0 + 1)
    }
}
