//! Starts tasks on tokio without their types.
//!
//! tokio compiles its whole task machinery twice for each type of future or closure that it is given. These functions
//! box the work first.

use std::pin::Pin;

use tokio::task::JoinHandle;

/// Works like [`tokio::spawn`].
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(Box::pin(task) as Pin<Box<dyn Future<Output = T> + Send>>)
}

/// Works like [`tokio::task::spawn_local`].
pub fn spawn_local<T: 'static>(task: impl Future<Output = T> + 'static) -> JoinHandle<T> {
    tokio::task::spawn_local(Box::pin(task) as Pin<Box<dyn Future<Output = T>>>)
}
