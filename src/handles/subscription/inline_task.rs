//! A task without a thread of its own: whoever wakes it polls it, which saves a hand-off. No waker waits for its lock.
//! One that finds it taken leaves a note, at which the holder looks after letting go.

#![expect(clippy::disallowed_types, reason = "driver: any thread may poll the task")]

use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::sync::{Arc, Mutex};
use std::task::{Context, Wake, Waker};

use futures_util::future::BoxFuture;

use crate::pacing;

/// Gets a poll that is due, and runs it at once or has another thread run it.
type Dispatch = Box<dyn Fn(DuePoll) + Send + Sync>;

pub(super) struct DuePoll(Arc<InlineTask>);

struct InlineTask {
    dispatch: Dispatch,
    future: Mutex<Option<BoxFuture<'static, ()>>>,
    is_woken: AtomicBool,
}

/// Has `future` polled now, and then whenever it is woken. It lives as long as one of its wakers.
pub(super) fn start_inline(dispatch: Dispatch, future: impl Future<Output = ()> + Send + 'static) {
    // The budget of a tokio task that wakes it must not hold it back.
    let future: BoxFuture<'static, ()> = Box::pin(tokio::task::unconstrained(future));
    Arc::new(InlineTask { dispatch, future: Mutex::new(Some(future)), is_woken: false.into() }).wake();
}

impl Wake for InlineTask {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::SeqCst);
        (self.dispatch)(DuePoll(Arc::clone(&self)));
    }
}

impl DuePoll {
    pub fn run(self) {
        let (task, waker) = (&self.0, Waker::from(Arc::clone(&self.0)));
        fence(Ordering::SeqCst);
        while task.is_woken.load(Ordering::SeqCst)
            && let Ok(mut future) = task.future.try_lock()
        {
            task.is_woken.swap(false, Ordering::SeqCst);
            // A session that happens to wake the task must not hold it back.
            pacing::with_output(None, || {
                future.take_if(|future| future.as_mut().poll(&mut Context::from_waker(&waker)).is_ready());
            });
            drop(future);
            fence(Ordering::SeqCst);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;

    #[test]
    fn no_wake_is_lost_and_none_is_left_for_later() {
        for _ in 0..200 {
            let ((sender, mut numbers), sum) =
                (tokio::sync::mpsc::unbounded_channel(), Arc::new(AtomicUsize::new(0)));
            let seen = Arc::clone(&sum);
            start_inline(Box::new(DuePoll::run), async move {
                while let Some(number) = numbers.recv().await {
                    seen.fetch_add(number, Ordering::SeqCst);
                }
            });
            std::thread::scope(|scope| {
                (0..3).for_each(|_| _ = scope.spawn(|| (0..200).for_each(|_| sender.send(1).unwrap())));
            });
            assert_eq!(sum.load(Ordering::SeqCst), 600);
            drop(sender);
            assert_eq!(Arc::strong_count(&sum), 1, "the task has ended");
        }
    }
}
