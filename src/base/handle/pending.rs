//! Lets callers wait for the engine's results from any async runtime or from a plain thread.

#![expect(clippy::disallowed_methods, reason = "driver: a waiting thread looks at the clock")]

use std::cell::Cell;
use std::num::NonZeroU64;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use super::error::{Error, ErrorKind, Reason, Result};
use crate::fork::Owner;

/// The future result of an asynchronous operation. A `Pending` needs no async runtime: await it anywhere, or call
/// [`Pending::wait`] on a plain thread.
///
/// Dropping a `Pending` cancels the operation only if the operation is still waiting for room in a queue.
#[must_use = "this is the only way to learn of an error"]
pub struct Pending<T>(Stage<T>);

/// No variant holds a `T`, so that a `Pending` is `Send` and `Unpin` in generic code too.
enum Stage<T> {
    Own(Pin<Box<dyn Future<Output = Result<T>> + Send>>, Owner),
    Member(Arc<dyn GroupOutcome<T>>, GroupMember),
    /// The group is `None` once the outcome is taken.
    Joined(Option<Arc<dyn GroupEntry<T>>>, u32),
}

/// One operation of a group that ends together, such as a record of a batch.
#[doc(hidden)]
#[derive(Debug)]
pub struct GroupMember {
    pub index: u32,
    /// The number under which the group has its waker, once it has waited.
    pub waiter: Option<NonZeroU64>,
}

/// Gives the members of a group their outcomes, so that none needs a future of its own.
#[doc(hidden)]
pub trait GroupOutcome<T>: Send + Sync {
    /// Returns a member's outcome, if it has ended.
    fn look(&self, index: u32) -> Option<Result<T>>;

    /// Polls for a member's outcome.
    fn poll(&self, member: &mut GroupMember, cx: &mut Context<'_>) -> Poll<Result<T>>;

    /// Drops the waker of a member that no longer waits.
    fn forget(&self, member: &GroupMember);
}

/// Makes the outcome of an operation that has ended by joining a group.
#[doc(hidden)]
pub trait GroupEntry<T>: Send + Sync {
    /// Returns the outcome for the member with this index.
    fn into_entry(self: Arc<Self>, index: u32) -> T;
}

impl<T> std::fmt::Debug for Pending<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Pending")
    }
}

impl<T: Send + 'static> Pending<T> {
    #[doc(hidden)]
    pub fn new(future: impl Future<Output = Result<T>> + Send + 'static) -> Self {
        Self(Stage::Own(Box::pin(super::on_any_thread(future)), Owner::default()))
    }

    /// Waits for the outcome of a member of `group`. This allocates nothing.
    #[doc(hidden)]
    pub fn member(group: Arc<dyn GroupOutcome<T>>, index: u32) -> Self {
        Self(Stage::Member(group, GroupMember { index, waiter: None }))
    }

    /// Is ready with an entry of `group`. This allocates nothing.
    #[doc(hidden)]
    pub fn joined(group: Arc<dyn GroupEntry<T>>, index: u32) -> Self {
        Self(Stage::Joined(Some(group), index))
    }

    #[doc(hidden)]
    pub fn ready(outcome: Result<T>) -> Self {
        Self::new(std::future::ready(outcome))
    }

    /// Wraps `future` and polls it once. The operation thus starts before the caller waits for it.
    #[doc(hidden)]
    pub fn begun(future: impl Future<Output = Result<T>> + Send + 'static) -> Self {
        // The budget of a surrounding tokio task must not hold the request back.
        let mut pending = Self::new(tokio::task::unconstrained(future));
        match Pin::new(&mut pending).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(outcome) => Self::ready(outcome),
            Poll::Pending => pending,
        }
    }

    /// Returns a sender and the `Pending` that it completes. If the sender is dropped without sending, the `Pending`
    /// fails with the error from `unanswered`.
    #[doc(hidden)]
    pub fn channel(unanswered: fn() -> Error) -> (oneshot::Sender<Result<T>>, Self) {
        let (sender, outcome) = oneshot::channel();
        (sender, Self::new(async move { outcome.await.unwrap_or_else(|_| Err(unanswered())) }))
    }
}

impl<T> Pending<T> {
    /// Blocks this thread until the operation completes.
    ///
    /// # Errors
    /// Returns the operation's error if it fails. On one of the engine's own threads, such as a core, this fails instead of blocking.
    #[inline]
    pub fn wait(mut self) -> Result<T> {
        self.known_outcome().unwrap_or_else(|| wait_on(&mut self))
    }

    /// Blocks this thread until the operation completes, but for at most `time`. Returns `None` on a timeout, and the
    /// caller may then wait again. With a time of zero it only looks. Otherwise it fails on one of the engine's own threads,
    /// as [`Self::wait`] does.
    pub fn wait_for(&mut self, time: Duration) -> Option<Result<T>> {
        self.known_outcome().or_else(|| wait_on_for(self, time))
    }

    /// Returns the outcome, if that needs no poll.
    #[inline]
    fn known_outcome(&mut self) -> Option<Result<T>> {
        match &mut self.0 {
            Stage::Own(..) => None,
            Stage::Member(group, member) => group.look(member.index),
            Stage::Joined(group, index) => group.take().map(|group| Ok(group.into_entry(*index))),
        }
    }
}

impl<T> Future for Pending<T> {
    type Output = Result<T>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut self.0 {
            Stage::Own(_, owner) if owner.is_parent() => Poll::Ready(Err(Error::stopped().unknown())),
            Stage::Own(future, _) => future.as_mut().poll(cx),
            Stage::Member(group, member) => group.poll(member, cx),
            Stage::Joined(..) => Poll::Ready(self.known_outcome().expect("a `Pending` has one outcome")),
        }
    }
}

impl<T> Drop for Pending<T> {
    #[inline]
    fn drop(&mut self) {
        if let Stage::Member(group, member) = &self.0
            && member.waiter.is_some()
        {
            group.forget(member);
        }
    }
}

/// How long a thread spins before it sleeps. Spinning pays off because a shard can acknowledge an in-memory record in
/// less time than the OS needs to wake a thread.
const SPIN: Duration = Duration::from_micros(20);
/// After so many vain spins in a row, a thread spins only before each [`PROBE_EVERY`]th sleep, until one pays off again.
/// Answers that need a disk or other nodes never come in time, and the spinning would take a shared core from them.
const VAIN_SPINS_MAX: u32 = 8;
const PROBE_EVERY: u32 = 32;

/// Decides from a thread's earlier waits whether it spins.
#[derive(Default)]
struct SpinHistory {
    /// The waits since a spin has last paid off.
    waits: u32,
}

impl SpinHistory {
    fn should_spin(&self) -> bool {
        self.waits < VAIN_SPINS_MAX || self.waits.is_multiple_of(PROBE_EVERY)
    }

    fn on_wait(&mut self, has_spin_paid: bool) {
        self.waits = if has_spin_paid { 0 } else { self.waits.wrapping_add(1) };
    }
}

/// Wakes a thread that waits for an outcome.
struct ThreadWaker {
    thread: Thread,
    is_woken: AtomicBool,
    sleeps: AtomicBool,
}

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_woken.store(true, Ordering::SeqCst);
        if self.sleeps.load(Ordering::SeqCst) {
            self.thread.unpark();
        }
    }
}

impl ThreadWaker {
    /// Returns whether this thread is woken within `time`.
    fn spin(&self, time: Duration) -> bool {
        let began = Instant::now();
        while began.elapsed() < time {
            if self.is_woken.load(Ordering::Relaxed) {
                return self.is_woken.swap(false, Ordering::SeqCst);
            }
            std::hint::spin_loop();
        }
        false
    }

    /// Sleeps until this thread is woken. Returns `false` if the deadline `until` passes first.
    fn sleep(&self, until: Option<Instant>) -> bool {
        self.sleeps.store(true, Ordering::SeqCst);
        let is_woken = loop {
            if self.is_woken.swap(false, Ordering::SeqCst) {
                break true;
            }
            match until.map(|until| until.saturating_duration_since(Instant::now())) {
                None => std::thread::park(),
                Some(left) if left.is_zero() => break false,
                Some(left) => std::thread::park_timeout(left),
            }
        };
        self.sleeps.store(false, Ordering::SeqCst);
        is_woken
    }
}

/// What a thread keeps from one wait for the next. A late wake-up of an earlier wait only costs a poll.
struct ThreadWaiter {
    signal: Arc<ThreadWaker>,
    waker: Waker,
    spins: SpinHistory,
}

// A wait takes the waiter out, so that a wait inside of its future cannot use up its wake-up.
thread_local!(static WAITER: Cell<Option<ThreadWaiter>> = const { Cell::new(None) });

impl ThreadWaiter {
    fn take() -> Self {
        let waiter = WAITER.try_with(Cell::take).ok().flatten().unwrap_or_else(|| {
            let (is_woken, sleeps) = Default::default();
            let signal = Arc::new(ThreadWaker { thread: std::thread::current(), is_woken, sleeps });
            Self { waker: Arc::clone(&signal).into(), signal, spins: SpinHistory::default() }
        });
        waiter.signal.is_woken.swap(false, Ordering::SeqCst);
        waiter
    }

    fn put_back(self) {
        // A thread that ends may wait after its waiter is gone.
        let _ = WAITER.try_with(|kept| kept.set(Some(self)));
    }

    /// Waits until this thread is woken. Returns `false` if the deadline `until` passes first.
    fn wait(&mut self, spin: Duration, until: Option<Instant>) -> bool {
        let has_spin_paid = !spin.is_zero() && self.spins.should_spin() && self.signal.spin(spin);
        // A shorter spin says nothing about a whole one.
        if spin == SPIN {
            self.spins.on_wait(has_spin_paid);
        }
        has_spin_paid || self.signal.sleep(until)
    }
}

/// Polls `future` on this thread and blocks until it completes. No runtime is started, so other threads must do the
/// work that `future` waits for.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    run(future, SPIN, None).expect("without a limit there is an outcome")
}

thread_local!(static IS_ENGINE_THREAD: Cell<bool> = const { Cell::new(false) });

/// Marks the calling thread as one that does the work which handles wait for. The program's wakers run there.
pub fn forbid_blocking() {
    IS_ENGINE_THREAD.set(true);
}

/// Whether the calling thread may wait for the engine.
pub fn may_block() -> bool {
    !IS_ENGINE_THREAD.get() && !highwater_shards::reactor::outside::is_shard_thread()
}

/// Blocks like `block_on`, except on one of the engine's own threads, which may be the one that has to do the work.
pub fn wait_on<T>(future: impl Future<Output = Result<T>>) -> Result<T> {
    run_off_core(future, SPIN)
}

fn run_off_core<T>(future: impl Future<Output = Result<T>>, spin: Duration) -> Result<T> {
    if !may_block() {
        return look(future).unwrap_or_else(|| Err(would_block()));
    }
    run(future, spin, None).expect("without a limit there is an outcome")
}

/// Blocks like `block_on`, but returns `None` if `future` does not complete within `time`.
pub fn block_on_for<T>(future: &mut (impl Future<Output = T> + Unpin), time: Duration) -> Option<T> {
    if time.is_zero() { look(future) } else { run(future, SPIN.min(time), Instant::now().checked_add(time)) }
}

/// Blocks like `wait_on`, but returns `None` if `future` does not complete within `time`.
pub fn wait_on_for<T>(
    future: &mut (impl Future<Output = Result<T>> + Unpin),
    time: Duration,
) -> Option<Result<T>> {
    if time.is_zero() || may_block() { block_on_for(future, time) } else { Some(wait_on(future)) }
}

fn would_block() -> Error {
    let words =
        "`.wait()` would block one of the node's cores, or another thread of the engine: use `.await` there";
    Error::new(ErrorKind::Invalid, words).because(Reason::WouldBlock).unknown()
}

/// Polls `future` without waiting.
fn look<T>(future: impl Future<Output = T>) -> Option<T> {
    match pin!(tokio::task::unconstrained(future)).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(outcome) => Some(outcome),
        Poll::Pending => None,
    }
}

/// Blocks like `wait_on`, but sleeps at once: no answer crosses a network within [`SPIN`].
pub fn sleep_on<T>(future: impl Future<Output = Result<T>>) -> Result<T> {
    run_off_core(future, Duration::ZERO)
}

fn run<T>(future: impl Future<Output = T>, spin: Duration, until: Option<Instant>) -> Option<T> {
    // Inside a tokio task, channels stop answering after 128 polls until the task yields, which a blocked task never
    // does.
    let mut future = pin!(tokio::task::unconstrained(future));
    let mut waiter = ThreadWaiter::take();
    let outcome = loop {
        if let Poll::Ready(outcome) = future.as_mut().poll(&mut Context::from_waker(&waiter.waker)) {
            break Some(outcome);
        }
        if !waiter.wait(spin, until) {
            break None;
        }
    };
    waiter.put_back();
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_stops_spinning_in_vain_and_begins_again_once_it_pays() {
        let mut history = SpinHistory::default();
        let mut spins_in = |waits, is_quick: bool| {
            let wait = |_: &u32| {
                let spins = history.should_spin();
                history.on_wait(spins && is_quick);
                spins
            };
            (0..waits).filter(wait).count() as u32
        };
        assert_eq!(spins_in(10 * PROBE_EVERY + 1, false), VAIN_SPINS_MAX + 10);
        assert_eq!(spins_in(PROBE_EVERY + 100, true), 101);
    }

    #[test]
    fn a_wait_inside_of_a_wait_does_not_use_up_its_wake_up() {
        // The first wait leaves a waiter behind.
        block_on(async {});
        let mut is_first = true;
        let mut outer = std::future::poll_fn(|cx| {
            if !std::mem::take(&mut is_first) {
                return Poll::Ready(());
            }
            cx.waker().wake_by_ref();
            assert_eq!(block_on_for(&mut std::future::pending::<()>(), Duration::from_micros(1)), None);
            Poll::Pending
        });
        assert_eq!(block_on_for(&mut outer, Duration::from_secs(60)), Some(()));
    }

    #[test]
    fn a_pending_is_send_and_unpin_whatever_it_yields() {
        fn check<T>(pending: Pending<T>) -> impl Send + Unpin {
            pending
        }
        drop(check(Pending::ready(Ok(()))));
    }

    #[tokio::test]
    async fn blocking_waits_do_not_use_up_the_budget_of_a_tokio_task() {
        for n in 0..1000 {
            let (sender, mut pending) = Pending::channel(Error::stopped);
            sender.send(Ok(n)).unwrap();
            assert_eq!(pending.wait_for(Duration::ZERO), Some(Ok(n)));
        }
    }
}
