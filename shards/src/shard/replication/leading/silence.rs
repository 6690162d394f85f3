//! Finds streams that are connected and carry nothing, as where a switch drops large packets.

use std::time::Duration;

use super::Leading;
use crate::ids::NodeId;
use crate::time::Instant;

/// A follower's side ends a connection after 5 s without an acknowledgement by TCP, so this must be shorter.
const SILENT_AFTER: Duration = Duration::from_secs(3);

/// Since when a leader waits for a follower's acknowledgement, if it does.
#[derive(Clone, Copy, Debug)]
pub(super) struct StreamSilence {
    /// The time of the first message after the last acknowledgement, or else of that acknowledgement.
    since: Instant,
    has_sent: bool,
}

impl StreamSilence {
    pub fn since(now: Instant) -> Self {
        Self { since: now, has_sent: false }
    }

    pub fn on_sent(&mut self, now: Instant) {
        if !std::mem::replace(&mut self.has_sent, true) {
            self.since = now;
        }
    }

    /// Notes that no acknowledgement will come for a subscription that has ended.
    pub fn on_unsubscribed(&mut self) {
        self.has_sent = false;
    }
}

impl Leading {
    /// Returns the follower of each stream that owes an acknowledgement and has long sent none, with that time.
    pub fn silent_streams(&self, now: Instant, slack: Duration) -> Vec<(NodeId, Duration)> {
        let waiting = self.outbound.values().filter(|out| {
            out.window == 0 || out.subs.values().any(|sub| sub.acked.is_none_or(|acked| acked < sub.next))
        });
        let times = waiting.map(|out| (out.peer.node, now.since(out.silence.since)));
        times.filter(|(_, time)| *time >= SILENT_AFTER + slack).collect()
    }
}
