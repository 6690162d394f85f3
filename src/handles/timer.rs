//! Timers of a [`World`] that end with their owners.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::{Either, select};
use futures_util::task::AtomicWaker;
use highwater_shards::time::Instant;

use super::world::World;

/// No timer is further away, so that no sum of times overflows.
const TIME_MAX: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// A job that runs later, unless this is dropped.
#[must_use = "dropping it cancels the job"]
pub(super) struct Timer {
    world: Option<Arc<dyn World>>,
    at: Instant,
    number: u64,
}

impl Timer {
    pub fn new(world: &Arc<dyn World>, at: Instant, job: impl FnOnce() + Send + 'static) -> Self {
        Self { number: world.set_timer(at, Box::new(job)), at, world: Some(Arc::clone(world)) }
    }

    pub fn after(world: &Arc<dyn World>, time: Duration, job: impl FnOnce() + Send + 'static) -> Self {
        Self::new(world, world.now() + time.min(TIME_MAX), job)
    }

    pub fn at(&self) -> Instant {
        self.at
    }

    /// Lets the job run without an owner.
    pub fn detach(mut self) {
        self.world = None;
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        self.world.iter().for_each(|world| world.cancel_timer(self.at, self.number));
    }
}

/// Is ready after a time, in any runtime. It has a timer only from its first poll on.
#[must_use = "nothing waits before it is polled"]
pub struct Sleep {
    world: Arc<dyn World>,
    until: Instant,
    timer: Option<(Timer, Arc<(AtomicBool, AtomicWaker)>)>,
}

impl Sleep {
    pub fn new(world: &Arc<dyn World>, time: Duration) -> Self {
        Self { until: world.now() + time.min(TIME_MAX), world: Arc::clone(world), timer: None }
    }

    /// Returns the outcome of `future`, or `None` if this sleep ends first.
    pub async fn limit<T>(self, future: impl Future<Output = T>) -> Option<T> {
        match select(pin!(future), self).await {
            Either::Left((outcome, _)) => Some(outcome),
            Either::Right(_) => None,
        }
    }
}

impl Future for Sleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let Self { world, until, timer } = self.get_mut();
        let (_, signal) = timer.get_or_insert_with(|| {
            let signal = Arc::new((AtomicBool::new(false), AtomicWaker::new()));
            let fired = Arc::clone(&signal);
            let fire = move || {
                fired.0.store(true, Ordering::SeqCst);
                fired.1.wake();
            };
            (Timer::new(world, *until, fire), signal)
        });
        signal.1.register(cx.waker());
        if signal.0.load(Ordering::SeqCst) { Poll::Ready(()) } else { Poll::Pending }
    }
}
