//! Builds the runtime for requests to a bucket, whose libraries use tokio's blocking pool for files and names.
//!
//! That pool panics if it has no thread and cannot start one, and otherwise lets the work wait. So it gets its first
//! thread at once, and keeps its threads.

#![expect(clippy::disallowed_methods, reason = "driver: waits until a thread is gone")]

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::time::Duration;

use highwater_shards::threads;
use tokio::runtime::{Builder, Runtime};

const NAME: &str = "bucket-io";
const THREADS_MAX: usize = 32;
const TEN_YEARS: Duration = Duration::from_secs(3650 * 86_400);

/// Call this on a thread of the engine.
pub(super) fn build() -> io::Result<Runtime> {
    let mut builder = Builder::new_current_thread();
    builder.enable_all().thread_name(NAME).max_blocking_threads(THREADS_MAX).thread_keep_alive(TEN_YEARS);
    let runtime = builder.build()?;
    check_room_for_thread()?;
    // Another thread may have taken that room since.
    catch_unwind(AssertUnwindSafe(|| drop(runtime.spawn_blocking(|| ()))))
        .map_err(|_| threads::explain(NAME, &rustix::io::Errno::AGAIN.into()))?;
    Ok(runtime)
}

fn check_room_for_thread() -> io::Result<()> {
    let id = threads::spawn(NAME, rustix::thread::gettid)?.join().expect("it only asks for its id");
    // A thread counts against the limits a little longer than it can be joined.
    while Path::new(&format!("/proc/self/task/{id}")).exists() {
        std::thread::sleep(Duration::from_micros(100));
    }
    Ok(())
}
