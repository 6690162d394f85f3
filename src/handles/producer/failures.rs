//! The failed records of a producer, as far as flushes and a stop have to report them. This module does no I/O.

use crate::handle::Error;

#[derive(Default)]
pub(super) struct Failures {
    /// The number of records that have failed, and that number at the last flush of any clone.
    pub count: u64,
    pub reported: u64,
    first_unreported: Option<Error>,
    newest: Option<Error>,
    /// Once a stop has begun: how many of the accepted records have failed since, and the first one's error.
    pub in_stop: Option<(u64, Option<Error>)>,
}

impl Failures {
    pub fn begin_stop(&mut self) {
        self.in_stop = Some((0, None));
    }

    pub fn is_stopping(&self) -> bool {
        self.in_stop.is_some()
    }

    /// Counts accepted records that have failed.
    pub fn add(&mut self, records: u64, error: Error) {
        if let Some((count, first)) = &mut self.in_stop {
            *count += records;
            first.get_or_insert_with(|| error.clone());
        }
        self.add_for_flushes(records, error);
    }

    /// Counts a call that came after the stop had begun, which is no failure of the stop.
    pub fn add_late_call(&mut self) {
        self.add_for_flushes(1, Error::stopped());
    }

    fn add_for_flushes(&mut self, records: u64, error: Error) {
        self.count += records;
        self.first_unreported.get_or_insert_with(|| error.clone());
        self.newest = Some(error);
    }

    /// Returns an error of the records that have failed since `count` was `seen`.
    pub fn since(&self, seen: u64) -> Option<&Error> {
        let first = self.first_unreported.as_ref().filter(|_| seen <= self.reported);
        first.or(self.newest.as_ref()).filter(|_| seen < self.count)
    }

    /// Does the same for a flush. Clones that are made after it do not hear of those records.
    pub fn report(&mut self, seen: u64) -> Option<Error> {
        let error = self.since(seen).cloned();
        (self.reported, self.first_unreported) = (self.count, None);
        error
    }
}
