//! This module shows the progress of long-running commands. It writes to standard error, so that standard output has
//! only the result.

#![expect(clippy::disallowed_methods, reason = "driver: reads the clock and waits")]

use std::io::{IsTerminal as _, Write as _, stderr};
use std::time::{Duration, Instant};

use super::output::printable;
use highwater_config::stray_characters;

/// Interval between updates on a terminal, and between polls of a node.
const REFRESH: Duration = Duration::from_millis(250);
/// Interval between lines when standard error is a file or a pipe.
const LINE_EVERY: Duration = Duration::from_secs(3);

/// A progress line on standard error. On a terminal, the line is updated in place. In a file or a pipe, a new line is
/// printed every few seconds. Nothing is printed if the work finishes at once.
pub(super) struct ProgressLine {
    began: Instant,
    shown: Instant,
    is_terminal: bool,
}

impl ProgressLine {
    pub fn new() -> Self {
        let now = Instant::now();
        Self { began: now, shown: now, is_terminal: stderr().is_terminal() }
    }

    pub fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    pub fn show(&mut self, text: &str) {
        if self.shown.elapsed() < if self.is_terminal { REFRESH } else { LINE_EVERY } {
            return;
        }
        self.shown = Instant::now();
        let line = format!("[{} s] {}", self.elapsed().as_secs(), printable(text));
        // The work goes on even if standard error is closed.
        let _ = match self.is_terminal {
            // Wrapping is switched off, because only the last line of a wrapped text would be rewritten.
            true => write!(stderr(), "\r\x1b[K\x1b[?7l{line}\x1b[?7h"),
            false => writeln!(stderr(), "{line}"),
        };
    }

    /// Shows `text`, and sleeps until it is time to poll again.
    pub fn wait(&mut self, text: &str) {
        self.show(text);
        std::thread::sleep(REFRESH);
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        if self.is_terminal && self.shown != self.began {
            let _ = write!(stderr(), "\r\x1b[K");
        }
    }
}

/// Announces a step of the work on standard error.
pub(super) fn step(text: &str) {
    let _ = writeln!(stderr(), "{}", printable(text));
}

/// Warns if a secret or a password that was read from `file` is probably not the one that its author sees.
pub(super) fn warn_of_stray_characters(file: &std::path::Path, secret: &str) {
    if let Some(stray) = stray_characters(secret.as_bytes()) {
        step(&format!("warning: the text in {} {stray}, which counts as part of it", file.display()));
    }
}
