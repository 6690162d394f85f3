//! Timers of a [`World`] that end with their owners.

#![expect(clippy::disallowed_types, reason = "driver: only the thread of the timers takes the lock")]

use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Wake};
use std::time::Duration;

use futures_util::future::{Either, select};
use futures_util::task::AtomicWaker;
use highwater_shards::time::Instant;

use super::world::{Helper, World};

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

/// A timer that is set many times, without a lock or an allocation. Dropping it cancels the job.
pub(super) struct Alarm {
    shared: Arc<AlarmShared>,
    at: Option<Instant>,
}

struct AlarmShared {
    world: Arc<dyn World>,
    at_ns: AtomicU64,
    job: Arc<dyn Fn() + Send + Sync>,
    timer: Mutex<Option<Timer>>,
}

impl Alarm {
    pub fn new(world: &Arc<dyn World>, job: impl Fn() + Send + Sync + 'static) -> Self {
        let (at_ns, timer) = Default::default();
        Self {
            shared: Arc::new(AlarmShared { world: Arc::clone(world), at_ns, job: Arc::new(job), timer }),
            at: None,
        }
    }

    /// Has the job run at `at`, unless it runs before. An alarm that is too early costs less than moving it.
    pub fn set(&mut self, at: Instant) {
        if self.at.is_none_or(|known| at < known) {
            self.at = Some(at);
            self.shared.at_ns.store(at.as_nanos(), Ordering::Relaxed);
            self.shared.world.wake_on(Helper::Timers, Arc::clone(&self.shared).into());
        }
    }

    /// Notes that the job has run, so that a later time can be set.
    pub fn on_fired(&mut self) {
        self.at = None;
    }
}

impl Wake for AlarmShared {
    fn wake(self: Arc<Self>) {
        let (at, job) = (Instant::from_nanos(self.at_ns.load(Ordering::Relaxed)), Arc::clone(&self.job));
        *self.timer.lock().unwrap_or_else(PoisonError::into_inner) =
            Some(Timer::new(&self.world, at, move || job()));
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
