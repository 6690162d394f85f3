//! Waits that a signal or a time limit ends, so that the command always gets to clean up.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use tokio::signal::unix::{SignalKind, signal};

/// How long one attempt should block.
pub const SLICE: Duration = Duration::from_millis(50);
const PATIENCE: Duration = Duration::from_secs(120);

static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// From now on, SIGINT or SIGTERM makes [`check_signals`] fail. A second one ends the process.
pub fn catch_signals() -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let _entered = runtime.handle().enter();
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let watch = async move {
        loop {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
            if IS_INTERRUPTED.swap(true, Relaxed) {
                std::process::exit(2);
            }
        }
    };
    std::thread::spawn(move || runtime.block_on(watch));
    Ok(())
}

pub fn check_signals() -> Result<()> {
    ensure!(!IS_INTERRUPTED.load(Relaxed), "interrupted");
    Ok(())
}

/// Repeats `attempt` until it gives something, at most once in a [`SLICE`].
pub fn until<T>(what: &str, mut attempt: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let deadline = Instant::now() + PATIENCE;
    while Instant::now() < deadline {
        let began = Instant::now();
        check_signals()?;
        if let Some(found) = attempt()? {
            return Ok(found);
        }
        std::thread::sleep(SLICE.saturating_sub(began.elapsed()));
    }
    bail!("waited {PATIENCE:?} in vain for {what}")
}
