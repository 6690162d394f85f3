//! Lets a thread poll the engine's futures while it ends. tokio's channels and `select!` panic once the thread's tokio
//! context is destroyed, as it may be in the destructor of another thread-local value, and in a hook of `atexit`.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Context;

use highwater_shards::threads;
use tokio::runtime::Handle;

/// Is made after tokio's context, and so is destroyed before it.
struct Witness {
    has_context: bool,
}

impl Drop for Witness {
    fn drop(&mut self) {}
}

thread_local! {
    static WITNESS: Witness =
        Witness { has_context: !Handle::try_current().is_err_and(|error| error.is_thread_local_destroyed()) };
}

/// Returns `future` as one that an ending thread may poll. Such a thread waits while a new one does each poll.
pub async fn on_any_thread<T: Send>(future: impl Future<Output = T> + Send) -> T {
    let mut future = pin!(future);
    poll_fn(|cx| {
        if WITNESS.try_with(|witness| witness.has_context) == Ok(true) {
            return future.as_mut().poll(cx);
        }
        let waker = cx.waker();
        let polled = std::thread::scope(|scope| {
            let poll = || future.as_mut().poll(&mut Context::from_waker(waker));
            let thread = threads::builder("engine-exit").spawn_scoped(scope, poll).ok()?;
            Some(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        });
        // Most futures need no context.
        polled.unwrap_or_else(|| future.as_mut().poll(cx))
    })
    .await
}
