//! Waits that a signal or a time limit ends, so that the command always gets to clean up.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use tokio::signal::unix::{SignalKind, signal};

use crate::report::note;

/// How long one attempt should block.
pub const SLICE: Duration = Duration::from_millis(50);
const PATIENCE: Duration = Duration::from_secs(120);

static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// From now on, SIGINT or SIGTERM makes [`check_signals`] fail. A second one ends the process.
/// SIGHUP, which a lost terminal may send twice, does only the former.
pub fn catch_signals() -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let _entered = runtime.handle().enter();
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    if !is_hangup_ignored() {
        let mut hangup = signal(SignalKind::hangup())?;
        runtime.spawn(async move {
            hangup.recv().await;
            IS_INTERRUPTED.store(true, Relaxed);
        });
    }
    let watch = async move {
        loop {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
            if IS_INTERRUPTED.swap(true, Relaxed) {
                note("ending without cleaning up, so the topic or the data of this run may be left");
                std::process::exit(2);
            }
        }
    };
    std::thread::spawn(move || runtime.block_on(watch));
    Ok(())
}

/// Returns true under `nohup`. SIGHUP has the lowest bit of the mask.
fn is_hangup_ignored() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask =
        status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_none_or(|mask| mask & 1 == 1)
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
