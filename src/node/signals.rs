//! The signals that stop a process cleanly.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Catches SIGTERM, SIGINT and SIGHUP. SIGHUP stays ignored in a process that was started by `nohup`.
#[derive(Debug)]
pub struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Option<Signal>,
}

impl StopSignals {
    /// Begins to catch the signals. Call this inside a tokio runtime whose I/O driver is enabled.
    ///
    /// # Errors
    /// When the operating system refuses a handler for one of the signals.
    pub fn take() -> io::Result<Self> {
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        Self::catch(!ignores_hangup(&status))
    }

    /// Begins to catch the signals, always including SIGHUP. Use this if the process reloads on SIGHUP. In contrast,
    /// [`Self::take`] leaves SIGHUP ignored under `nohup`.
    ///
    /// # Errors
    /// See [`Self::take`].
    pub fn take_all() -> io::Result<Self> {
        Self::catch(true)
    }

    fn catch(hangup: bool) -> io::Result<Self> {
        let hangup = hangup.then(|| signal(SignalKind::hangup())).transpose()?;
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup,
        })
    }

    /// Waits for one of the signals and returns its name.
    pub async fn recv(&mut self) -> &'static str {
        let hangup = async {
            match &mut self.hangup {
                Some(hangup) => hangup.recv().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
            _ = hangup => "SIGHUP",
        }
    }
}

/// Whether the process ignores SIGHUP. `status` is the text of /proc/self/status, where SIGHUP (signal 1) is the lowest
/// bit of the `SigIgn` mask.
fn ignores_hangup(status: &str) -> bool {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).is_some_and(|mask| mask & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_under_nohup_ignores_hangups() {
        assert!(ignores_hangup("Name:\tx\nSigIgn:\t0000000000001001\nSigCgt:\t0000000000000000\n"));
        assert!(!ignores_hangup("Name:\tx\nSigIgn:\t0000000000001000\nSigCgt:\t0000000000000001\n"));
        assert!(!ignores_hangup(""));
    }
}
