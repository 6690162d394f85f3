//! The Raft group's interface to its host: a folder for its files, and workers for blocking disk I/O.
//!
//! This module does real I/O. The simulator replaces the folder and the workers with its own.

use std::any::Any;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use highwater_base::blocking::spawn_blocking;
use tokio::sync::oneshot;

pub use super::log::LogWriter;
pub use highwater_store::folder::{Backend, File, Folder};

// The name that released versions have for this type.
#[doc(hidden)]
pub use self::BlockingJob as Work;

/// Delay before retrying a disk operation that failed because the disk was full.
const DISK_FULL_BACKOFF: Duration = Duration::from_millis(500);

/// A blocking disk operation.
pub type BlockingJob = Box<dyn FnOnce() + Send>;

/// Runs blocking disk operations, so that the control core does not wait for the disk.
pub trait Workers: 'static {
    /// Starts the log writer and returns a guard that joins it on drop. Close the writer's queue before dropping the
    /// guard, because the writer runs until its queue is closed.
    fn start_log(&self, writer: LogWriter) -> io::Result<Box<dyn Any>>;
    /// Runs a blocking disk operation, possibly while others are running.
    fn run(&self, work: BlockingJob);
}

/// Runs a blocking disk operation on a worker, and returns its result.
pub(super) async fn blocking<T: Send + 'static>(
    workers: &Rc<dyn Workers>,
    f: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (done, result) = oneshot::channel();
    // Sending fails only if the caller no longer waits for the result.
    workers.run(Box::new(move || drop(done.send(f()))));
    result.await.map_err(|_| io::Error::other("a thread panicked during a disk operation"))?
}

/// Runs a blocking disk operation on a worker, and retries it while the disk is full.
pub(super) async fn retry_while_disk_full<T: Send + 'static>(
    workers: &Rc<dyn Workers>,
    f: impl Fn() -> io::Result<T> + Clone + Send + 'static,
) -> io::Result<T> {
    let mut waits = false;
    loop {
        let result = blocking(workers, f.clone()).await;
        let full = |error: &io::Error| {
            matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        };
        if !result.as_ref().is_err_and(full) {
            return result;
        }
        if !waits {
            highwater_base::warn!("disk full: no space left for a snapshot of the metadata; retrying");
            waits = true;
        }
        tokio::time::sleep(DISK_FULL_BACKOFF).await;
    }
}

/// Workers that use real threads. The log writer gets a thread of its own. All other operations run in the calling
/// thread's pool.
#[derive(Clone, Copy, Debug)]
pub(super) struct ThreadWorkers;

impl Workers for ThreadWorkers {
    fn start_log(&self, writer: LogWriter) -> io::Result<Box<dyn Any>> {
        let thread = highwater_shards::threads::spawn("hw-raft-log", move || writer.run())?;
        Ok(Box::new(LogThread(Some(thread))))
    }

    fn run(&self, work: BlockingJob) {
        drop(spawn_blocking(work));
    }
}

/// The thread that writes the log. Dropping this value waits for the thread to end.
struct LogThread(Option<std::thread::JoinHandle<()>>);

impl Drop for LogThread {
    fn drop(&mut self) {
        if let Some(thread) = self.0.take() {
            // An error means that the thread has panicked. It has ended as well, and the panic was reported.
            let _ = thread.join();
        }
    }
}
