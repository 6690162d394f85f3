//! Keeps a member whose disk hangs or is full from acknowledging heartbeats, so that it is fenced.
//!
//! This code runs on the control core. openraft answers a heartbeat without waiting for entries that are being flushed.
//! So one slow flush costs no follower its lease, but a follower that can store nothing would keep it for ever.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::Instant;

use super::log::LogReader;

/// How long heartbeats are acknowledged during one flush.
const FLUSH_STALL_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct HeartbeatGate {
    /// The last flush that a heartbeat has found under way, and when the first one did.
    awaited: Cell<Option<(u64, Instant)>>,
}

impl HeartbeatGate {
    /// Fails with the reason if a heartbeat must not be acknowledged now.
    pub fn admit(&self, log: &LogReader) -> Result<(), &'static str> {
        let Some(flush) = log.awaited_flush() else { return Ok(()) };
        if log.is_full() {
            return Err("the member has no space left for the metadata log");
        }
        let known = self.awaited.get().filter(|(known, _)| *known == flush);
        let since = known.map_or_else(Instant::now, |(_, since)| since);
        self.awaited.set(Some((flush, since)));
        match since.elapsed() < FLUSH_STALL_TIMEOUT {
            true => Ok(()),
            false => Err("the member's disk does not finish a write of the metadata log"),
        }
    }
}
