//! A log's entry in the schedule of a job.

use std::collections::BTreeSet;

use crate::log::Slot;

/// When the job next looks at the log, in ms since the epoch. The time changes only together with the schedule.
#[derive(Debug, Default)]
pub struct LogTimer(Option<i64>);

impl LogTimer {
    pub fn is_set(&self) -> bool {
        self.0.is_some()
    }

    pub fn set(&mut self, schedule: &mut BTreeSet<(i64, Slot)>, slot: Slot, at_ms: Option<i64>) {
        let old_ms = std::mem::replace(&mut self.0, at_ms);
        if old_ms != at_ms {
            let was_listed = old_ms.is_none_or(|old_ms| schedule.remove(&(old_ms, slot)));
            assert!(was_listed, "a log knows its timer");
            schedule.extend(at_ms.map(|at_ms| (at_ms, slot)));
        }
    }
}
