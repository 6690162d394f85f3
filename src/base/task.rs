//! Starts tasks on tokio without their types.
//!
//! tokio compiles its whole task machinery twice for each type of future or closure that it is given. These functions
//! box the work first.

use std::any::Any;
use std::pin::Pin;

use tokio::task::{JoinError, JoinHandle};

/// Works like [`tokio::spawn`].
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(Box::pin(task) as Pin<Box<dyn Future<Output = T> + Send>>)
}

/// Works like [`tokio::task::spawn_local`].
pub fn spawn_local<T: 'static>(task: impl Future<Output = T> + 'static) -> JoinHandle<T> {
    tokio::task::spawn_local(Box::pin(task) as Pin<Box<dyn Future<Output = T>>>)
}

/// Works like [`tokio::task::spawn_blocking`]: the work begins without a poll, and goes on if the future is dropped.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> {
    let task = spawn_erased(Box::new(|| Box::new(work())));
    async { Ok(*task.await?.downcast().expect("the work returns this type")) }
}

fn spawn_erased(work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send>) -> JoinHandle<Box<dyn Any + Send>> {
    tokio::task::spawn_blocking(work)
}
