//! Lets callers wait for the engine's results from any async runtime or from a plain thread.

#![expect(clippy::disallowed_methods, reason = "driver: a waiting thread looks at the clock")]

use std::cell::Cell;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use super::error::{Error, ErrorKind, Reason, Result};

/// The future result of an asynchronous operation. A `Pending` needs no async runtime: await it anywhere, or call
/// [`Pending::wait`] on a plain thread.
///
/// Dropping a `Pending` cancels the operation only if the operation is still waiting for room in a queue.
#[must_use = "this is the only way to learn of an error"]
pub struct Pending<T>(Pin<Box<dyn Future<Output = Result<T>> + Send>>);

impl<T> std::fmt::Debug for Pending<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Pending")
    }
}

impl<T: Send + 'static> Pending<T> {
    #[doc(hidden)]
    pub fn new(future: impl Future<Output = Result<T>> + Send + 'static) -> Self {
        Self(Box::pin(future))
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
        match pending.0.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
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
    pub fn wait(self) -> Result<T> {
        wait_on(self.0)
    }

    /// Blocks this thread until the operation completes, but for at most `time`. Returns `None` on a timeout, and the
    /// caller may then wait again. With a time of zero it only looks. Otherwise it fails on one of the engine's own threads,
    /// as [`Self::wait`] does.
    pub fn wait_for(&mut self, time: Duration) -> Option<Result<T>> {
        wait_on_for(&mut self.0, time)
    }
}

impl<T> Future for Pending<T> {
    type Output = Result<T>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.as_mut().poll(cx)
    }
}

/// How long a thread spins before it sleeps. Spinning pays off because a shard can acknowledge an in-memory record in
/// less time than the OS needs to wake a thread.
const SPIN: Duration = Duration::from_micros(20);

/// Wakes a thread that waits for an outcome.
struct ThreadWaker {
    thread: Thread,
    is_woken: AtomicBool,
    sleeps: AtomicBool,
}

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::SeqCst);
        if self.sleeps.load(Ordering::SeqCst) {
            self.thread.unpark();
        }
    }
}

impl ThreadWaker {
    /// Waits until this thread is woken. Returns `false` if the deadline `until` passes first.
    fn wait(&self, spin: Duration, until: Option<Instant>) -> bool {
        let began = Instant::now();
        while began.elapsed() < spin {
            if self.is_woken.swap(false, Ordering::SeqCst) {
                return true;
            }
            std::hint::spin_loop();
        }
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
    let signal = Arc::new(ThreadWaker {
        thread: std::thread::current(),
        is_woken: AtomicBool::new(false),
        sleeps: AtomicBool::new(false),
    });
    let waker = Waker::from(Arc::clone(&signal));
    let mut cx = Context::from_waker(&waker);
    loop {
        if let Poll::Ready(outcome) = future.as_mut().poll(&mut cx) {
            return Some(outcome);
        }
        if !signal.wait(spin, until) {
            return None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn blocking_waits_do_not_use_up_the_budget_of_a_tokio_task() {
        for n in 0..1000 {
            let (sender, mut pending) = Pending::channel(Error::stopped);
            sender.send(Ok(n)).unwrap();
            assert_eq!(pending.wait_for(Duration::ZERO), Some(Ok(n)));
        }
    }
}
