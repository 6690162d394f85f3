//! The one proposal in flight, and the delays before the next one. This module is pure.

use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::RngCore;

use super::draft::{DraftEntry, Prediction};
use super::linger::ProposalLinger;
use super::outbox::{ControlTimer, Outbox};
use super::requests::RequestBatch;
use crate::io::{Output, ProposalId};
use crate::limits::{LINGER_TIME_MAX, RETRY_BACKOFF_MAX, RETRY_BACKOFF_MIN};

#[derive(Debug, Default)]
pub(super) struct Proposals {
    /// Its id is `count - 1`.
    in_flight: Option<ProposedEntry>,
    count: u64,
    backoff: ProposalBackoff,
    linger: ProposalLinger,
}

/// A proposed entry that has neither been committed nor failed yet.
#[derive(Debug)]
pub(super) struct ProposedEntry {
    /// Whether a snapshot was installed while the entry was in flight. If so, this node may never learn whether the
    /// entry was committed.
    pub in_doubt: bool,
    pub prediction: Prediction,
    pub requests: RequestBatch,
}

/// Backoff state after a failed proposal. It delays the commands that the node proposes on its own behalf.
#[derive(Clone, Copy, Debug, Default)]
struct ProposalBackoff {
    failures: u32,
    is_backing_off: bool,
}

impl Proposals {
    /// Returns the number of entries that this node has proposed.
    pub fn count(&self) -> u64 {
        self.count
    }

    pub fn is_in_flight(&self) -> bool {
        self.in_flight.is_some()
    }

    pub fn is_backing_off(&self) -> bool {
        self.backoff.is_backing_off
    }

    /// Returns whether the `queued` requests wait for more to join their entry. If so, a timer ends the wait.
    pub fn linger(&mut self, queued: usize, out: &mut Outbox) -> bool {
        let lingers = self.linger.should_linger(queued);
        if lingers {
            out.set_timer_at_latest(ControlTimer::Linger, out.now() + LINGER_TIME_MAX);
        }
        lingers
    }

    /// Proposes the draft, unless nothing needs it. Either way, the wait for more requests is over.
    pub fn propose(&mut self, draft: DraftEntry, requests: RequestBatch, out: &mut Outbox) {
        assert!(!self.is_in_flight(), "one proposal is under way at a time");
        out.cancel_timer(ControlTimer::Linger);
        if draft.is_empty() && !requests.needs_barrier() {
            // All waiting requests were answered without the log, and no partition needed a change.
            assert_eq!(requests.count(), 0, "nothing relies on an entry that is empty");
            return;
        }
        let (entry, prediction) = draft.finish();
        out.push(Output::Propose { proposal: ProposalId(self.count), entry });
        self.count += 1;
        self.in_flight = Some(ProposedEntry { in_doubt: false, prediction, requests });
    }

    /// Ends the proposal. `queued` is the number of requests that wait for the next entry.
    pub fn on_committed(&mut self, id: ProposalId, queued: usize) -> ProposedEntry {
        let proposed = self.take(id);
        self.backoff = ProposalBackoff::default();
        self.linger.on_answered(proposed.requests.count(), queued);
        proposed
    }

    /// Ends the proposal, and delays the node's own commands with increasing backoff.
    pub fn on_failed(
        &mut self,
        id: ProposalId,
        entropy: &mut Xoshiro256PlusPlus,
        out: &mut Outbox,
    ) -> ProposedEntry {
        let wait =
            RETRY_BACKOFF_MIN.saturating_mul(1 << self.backoff.failures.min(10)).min(RETRY_BACKOFF_MAX);
        // The jitter adds up to half of the delay, so that nodes do not all retry at the same time.
        let jitter = wait.mul_f64(f64::from(entropy.next_u32()) / f64::from(u32::MAX) / 2.0);
        self.backoff = ProposalBackoff { failures: self.backoff.failures + 1, is_backing_off: true };
        out.set_timer(ControlTimer::Retry, wait + jitter);
        self.take(id)
    }

    fn take(&mut self, id: ProposalId) -> ProposedEntry {
        let proposed = self.in_flight.take().expect("only what was proposed comes back");
        assert_eq!(id, ProposalId(self.count - 1), "one proposal is under way at a time");
        proposed
    }

    pub fn on_snapshot(&mut self) {
        if let Some(proposed) = &mut self.in_flight {
            proposed.in_doubt = true;
        }
    }

    /// A new leader may accept what the last one could not, so the node's own proposals are retried without delay.
    pub fn on_new_leader(&mut self, out: &mut Outbox) {
        out.cancel_timer(ControlTimer::Retry);
        self.backoff = ProposalBackoff::default();
    }

    pub fn on_retry_timer(&mut self) {
        self.backoff.is_backing_off = false;
    }

    pub fn on_linger_timer(&mut self) {
        self.linger.on_timeout();
    }
}
