//! The pending requests of one partition: produce requests wait for the high watermark, and fetch requests wait for new
//! records. This module is pure.

use std::collections::VecDeque;

use crate::ids::Offset;
use crate::mail::{Appended, ReplyTo};
use crate::time::Instant;

/// A produce request with `Acks::All`, which is answered when the high watermark reaches `end`.
#[derive(Clone, Copy, Debug)]
pub struct Waiter {
    /// The offset after the request's last record.
    pub end: Offset,
    /// The request times out if its records are not committed by this time.
    pub deadline: Instant,
    /// When the request began to wait. Append latency is measured from this time.
    pub since: Instant,
    /// Where the answer is sent.
    pub reply_to: ReplyTo,
    /// The answer to send once the records are committed.
    pub appended: Appended,
}

/// A fetch request that is notified once, when the high watermark passes `offset`.
#[derive(Clone, Copy, Debug)]
struct FetchWatch {
    offset: Offset,
    reply_to: ReplyTo,
}

/// The produce and fetch requests that wait for one partition's high watermark, like Kafka's purgatory.
#[derive(Debug, Default)]
pub struct Waiters {
    /// Pending produce requests, ordered by `end`. A new append goes to the back. A retry of an earlier batch may be
    /// inserted nearer the front.
    produces: VecDeque<Waiter>,
    /// The deadline of the timer that expires produce requests; `None` if the timer is not set. The timer stays set
    /// even after the requests complete.
    armed: Option<Instant>,
    watches: Vec<FetchWatch>,
    /// Pending `read_committed` fetch requests, which wait for the last stable offset to advance.
    stable_watches: Vec<FetchWatch>,
}

impl Waiters {
    /// Adds `waiter`. Returns the time at which to call [`Waiters::expire`],
    /// or `None` if the timer that is already set fires early enough.
    pub fn wait(&mut self, waiter: Waiter) -> Option<Instant> {
        let at = self.produces.partition_point(|w| w.end <= waiter.end);
        self.produces.insert(at, waiter);
        if self.armed.is_some_and(|armed| armed <= waiter.deadline) {
            return None;
        }
        self.armed = Some(waiter.deadline);
        self.armed
    }

    /// Removes and returns the next produce request with `end <= high_watermark`. Call this until it returns `None`.
    pub fn release(&mut self, high_watermark: Offset) -> Option<Waiter> {
        if self.produces.front()?.end > high_watermark {
            return None;
        }
        self.produces.pop_front()
    }

    /// Removes the produce requests whose deadline is at or before `now`, and passes them to
    /// `expired`. Returns the time at which to call this again, or `None` if no request is left.
    pub fn expire(&mut self, now: Instant, mut expired: impl FnMut(Waiter)) -> Option<Instant> {
        self.produces.retain(|w| {
            let keep = w.deadline > now;
            if !keep {
                expired(*w);
            }
            keep
        });
        self.armed = self.produces.iter().map(|w| w.deadline).min();
        self.armed
    }

    /// Removes and returns all pending produce requests.
    pub fn take_produces(&mut self) -> impl Iterator<Item = Waiter> + use<> {
        std::mem::take(&mut self.produces).into_iter()
    }

    /// Registers a fetch request to be notified once, when the high watermark passes `offset`.
    pub fn watch(&mut self, offset: Offset, reply_to: ReplyTo) {
        self.watches.push(FetchWatch { offset, reply_to });
    }

    /// Registers a fetch request to be notified once, when the last stable offset passes `offset`.
    pub fn watch_stable(&mut self, offset: Offset, reply_to: ReplyTo) {
        self.stable_watches.push(FetchWatch { offset, reply_to });
    }

    /// Removes the fetch requests registered for `reply_to`, without notifying them.
    pub fn unwatch(&mut self, reply_to: ReplyTo) {
        self.watches.retain(|w| w.reply_to != reply_to);
        self.stable_watches.retain(|w| w.reply_to != reply_to);
    }

    /// Removes the fetch requests whose offset lies below the high watermark, and passes them to `tell`.
    pub fn readable(&mut self, high_watermark: Offset, tell: impl FnMut(ReplyTo)) {
        Self::wake(&mut self.watches, high_watermark, tell);
    }

    /// Works like [`Self::readable`], but for the fetch requests that wait for the last stable offset.
    pub fn stable(&mut self, last_stable: Offset, tell: impl FnMut(ReplyTo)) {
        Self::wake(&mut self.stable_watches, last_stable, tell);
    }

    fn wake(watches: &mut Vec<FetchWatch>, end: Offset, mut tell: impl FnMut(ReplyTo)) {
        watches.retain(|w| {
            let keep = w.offset >= end;
            if !keep {
                tell(w.reply_to);
            }
            keep
        });
    }

    /// Removes and returns all pending fetch requests.
    pub fn take_watches(&mut self) -> impl Iterator<Item = ReplyTo> + use<> {
        self.watches.append(&mut self.stable_watches);
        std::mem::take(&mut self.watches).into_iter().map(|w| w.reply_to)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{ConnId, ShardId};
    use crate::mail::Token;

    fn to(token: u64) -> ReplyTo {
        ReplyTo { shard: ShardId(0), conn: ConnId(1), token: Token(token) }
    }

    fn waiter(end: u64, deadline: u64) -> Waiter {
        let appended = Appended {
            base_offset: Offset(0),
            log_start: Offset(0),
            throttle: std::time::Duration::ZERO,
            log_append_ms: None,
        };
        let deadline = Instant::from_nanos(deadline);
        Waiter { end: Offset(end), deadline, since: Instant::ZERO, reply_to: to(end), appended }
    }

    #[test]
    fn produces_are_released_up_to_the_high_watermark_in_order() {
        let mut w = Waiters::default();
        for end in [5, 9, 5, 12] {
            w.wait(waiter(end, 100));
        }
        let mut released = vec![];
        while let Some(x) = w.release(Offset(9)) {
            released.push(x.end.0);
        }
        assert_eq!(released, [5, 5, 9]);
        assert_eq!(w.take_produces().count(), 1);
    }

    #[test]
    fn only_produces_past_their_deadline_expire() {
        let mut w = Waiters::default();
        let at = |nanos| Some(Instant::from_nanos(nanos));
        assert_eq!(w.wait(waiter(1, 10)), at(10));
        assert_eq!(w.wait(waiter(2, 5)), at(5), "an earlier deadline sets the timer anew");
        assert_eq!(w.wait(waiter(3, 12)), None);
        let mut expired = vec![];
        let next = w.expire(Instant::from_nanos(7), |x| expired.push(x.end.0));
        assert_eq!((expired, next), (vec![2], at(10)));
    }

    #[test]
    fn a_watch_is_told_once_when_its_offset_can_be_read() {
        let mut w = Waiters::default();
        w.watch(Offset(4), to(1));
        w.watch(Offset(6), to(2));
        w.watch(Offset(4), to(3));
        w.unwatch(to(3));
        let mut told = vec![];
        w.readable(Offset(4), |r| told.push(r.token.0));
        assert!(told.is_empty());
        w.readable(Offset(5), |r| told.push(r.token.0));
        w.readable(Offset(5), |r| told.push(r.token.0));
        assert_eq!(told, [1]);
        assert_eq!(w.take_watches().count(), 1);
    }
}
