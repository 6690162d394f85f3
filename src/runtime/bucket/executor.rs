//! Builds the runtime for requests to a bucket, whose libraries use tokio's blocking pool for files and names.
//!
//! That pool panics if it has no thread and cannot start one, and otherwise lets the work wait. So it gets its first
//! thread at once, and keeps its threads.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use highwater_shards::threads;
use tokio::io::AsyncWriteExt;
use tokio::runtime::{Builder, Runtime};

const NAME: &str = "bucket-io";
const THREADS_MAX: usize = 32;
const TEN_YEARS: Duration = Duration::from_secs(3650 * 86_400);

/// Call this on a thread of the engine.
pub(super) fn build() -> io::Result<Runtime> {
    let mut builder = Builder::new_current_thread();
    builder.enable_all().thread_name(NAME).max_blocking_threads(THREADS_MAX).thread_keep_alive(TEN_YEARS);
    let runtime = builder.build()?;
    runtime.block_on(start_first_thread())?;
    Ok(runtime)
}

/// A write to a file is the only work of the pool that fails without a thread, instead of panicking.
async fn start_first_thread() -> io::Result<()> {
    let (_reader, writer) = io::pipe()?;
    let mut file = tokio::fs::File::from_std(OwnedFd::from(writer).into());
    file.write_all(&[0]).await.map_err(|_| threads::explain(NAME, &rustix::io::Errno::AGAIN.into()))?;
    file.flush().await
}
