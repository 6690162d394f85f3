//! Lets the calls or records of a caller that refills its window travel in one group.
//!
//! An answer wakes the caller, which then makes many calls in a row. If the first left at once, the others would need a
//! second commit. So for a moment after such an answer, a group that is not full leaves only when somebody waits for it,
//! or for any other record of its producer.
//! A caller with one call in flight is never held, and neither is one that waits for no answers.

use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::sync::{Arc, OnceLock};
use std::task::{Wake, Waker};
use std::time::Duration;

use highwater_shards::time::Instant;

/// A group is held for at most the time of the commit that this saves, and at most this long.
const LINGER_MAX: Duration = Duration::from_micros(500);
/// A faster commit costs less than the timer.
pub(super) const COMMIT_LATENCY_MIN: Duration = Duration::from_micros(50);

/// Whether somebody waits for a group.
#[derive(Debug, Default)]
pub(super) struct WaiterInterest {
    is_awaited: AtomicBool,
    /// Sends the group, if it was held.
    release: OnceLock<Waker>,
}

impl WaiterInterest {
    pub fn on_poll(&self) {
        if !self.is_awaited() && !self.is_awaited.swap(true, Ordering::SeqCst) {
            fence(Ordering::SeqCst);
            self.release.get().into_iter().for_each(Waker::wake_by_ref);
        }
    }

    pub fn is_awaited(&self) -> bool {
        self.is_awaited.load(Ordering::SeqCst)
    }

    /// Returns whether the group may be held. If so, its first poll calls `release`.
    pub fn hold(&self, release: impl Fn() + Send + Sync + 'static) -> bool {
        if self.is_awaited() {
            return false;
        }
        self.release.get_or_init(|| waker(release));
        fence(Ordering::SeqCst);
        !self.is_awaited()
    }
}

/// Returns a waker that calls `release`.
pub(super) fn waker(release: impl Fn() + Send + Sync + 'static) -> Waker {
    Arc::new(ReleaseWaker(release)).into()
}

struct ReleaseWaker<F>(F);

impl<F: Fn()> Wake for ReleaseWaker<F> {
    fn wake(self: Arc<Self>) {
        self.0();
    }
}

/// When one partition's groups are held.
#[derive(Debug, Default)]
pub(super) struct CoalescingWindow {
    sent_at: Instant,
    until: Instant,
}

impl CoalescingWindow {
    pub fn on_sent(&mut self, now: Instant) {
        *self = Self { sent_at: now, until: Instant::ZERO };
    }

    /// `was_alone` says that the answered group had one call, and no other is under way.
    pub fn on_answered(&mut self, now: Instant, interest: &WaiterInterest, was_alone: bool) {
        let took = now.since(self.sent_at);
        if interest.is_awaited() && !was_alone && took >= COMMIT_LATENCY_MIN {
            self.until = now + took.min(LINGER_MAX);
        }
    }

    /// Returns whether a group may have been held.
    pub fn end(&mut self) -> bool {
        std::mem::take(&mut self.until) != Instant::ZERO
    }

    /// Returns until when a group that nobody waits for is held.
    pub fn holds_until(&self, now: Instant) -> Option<Instant> {
        Some(self.until).filter(|until| now < *until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_caller_that_waited_with_several_calls_is_held_and_not_for_long() {
        let held_for = |took, is_awaited: bool, was_alone| {
            let (mut coalescing, now) = (CoalescingWindow::default(), Instant::ZERO + took);
            coalescing.on_answered(
                now,
                &WaiterInterest { is_awaited: is_awaited.into(), ..WaiterInterest::default() },
                was_alone,
            );
            assert_eq!(coalescing.holds_until(now + LINGER_MAX), None);
            coalescing.holds_until(now).map(|until| until - now)
        };
        assert_eq!(held_for(LINGER_MAX / 2, true, false), Some(LINGER_MAX / 2));
        assert_eq!(held_for(LINGER_MAX * 9, true, false), Some(LINGER_MAX));
        assert_eq!(held_for(COMMIT_LATENCY_MIN / 2, true, false), None);
        assert_eq!([held_for(LINGER_MAX, false, false), held_for(LINGER_MAX, true, true)], [None; 2]);
    }

    #[test]
    fn the_first_poll_releases_a_group_for_good() {
        let (interest, (released, releases)) = (WaiterInterest::default(), std::sync::mpsc::channel());
        assert!(interest.hold(move || released.send(()).unwrap()));
        interest.on_poll();
        interest.on_poll();
        assert_eq!(releases.try_iter().count(), 1);
        assert!(!interest.hold(|| {}));
    }
}
