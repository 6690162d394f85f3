//! Runs the state machine of each transactional id: applies requests, queues replies and markers, and handles timeouts.
//! This module does no I/O.

use std::time::Duration;

use highwater_metadata::collect::Collect as _;
use highwater_metadata::transactions::{Transaction, TxnError, TxnReply, TxnResult, TxnState, TxnStep};
use highwater_shards::transaction::{CoordinatorStamp, EndTransactionRequest, Outcome};
use litemap::LiteMap;

use super::rules::TxnRules;
use super::{MarkerState, Markers, PendingMarkers, TxnCoordinator, TxnNumber, TxnTimer};
use crate::AskId;

/// How long a producer's requests may go without progress before they fail with a retriable error. A request waits for
/// a transaction log write or for transaction markers.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// Retry interval for markers. A marker is resent if its write failed or its partition has a new leader.
const RETRY: Duration = Duration::from_millis(50);
/// How long an idle transactional id is kept by default (Kafka's `transactional.id.expiration.ms`).
const DEFAULT_ID_EXPIRATION: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// Returns `(timeout, start)` for the transaction's current state. The start is in ms since the Unix epoch.
///
/// After the timeout:
///
/// - An ongoing transaction is aborted.
/// - A committing or aborting transaction resends its markers.
/// - An idle transactional id expires.
fn state_timeout(txn: &Transaction, expiry: Option<Duration>) -> (Duration, i64) {
    match txn.state {
        TxnState::Ongoing => (Duration::from_millis(txn.timeout_ms.into()), txn.started_ms),
        TxnState::Prepare(_) => (RETRY, txn.updated_ms),
        TxnState::Empty | TxnState::Complete(_) => (expiry.unwrap_or(DEFAULT_ID_EXPIRATION), txn.updated_ms),
    }
}

impl TxnCoordinator {
    /// Takes over a transactional id after a coordinator failover, and continues any unfinished commit or abort.
    ///
    /// The id's timeout keeps its original start, measured by the wall clock. No other timeout depends on that clock.
    pub(super) fn take_over(&mut self, no: TxnNumber) {
        if let Some((lasts, since_ms)) =
            self.entries[&no].txn.as_ref().map(|txn| state_timeout(txn, self.expiry))
        {
            let passed =
                Duration::from_millis(u64::try_from(self.wall_ms.saturating_sub(since_ms)).unwrap_or(0));
            self.timers.set(TxnTimer::State(no), self.now + lasts.saturating_sub(passed));
        }
        self.advance(no);
    }

    fn stamp(&mut self, no: TxnNumber) -> CoordinatorStamp {
        self.last += 1;
        CoordinatorStamp { coordinator_epoch: self.slots[&self.entries[&no].slot].epoch, serial: self.last }
    }

    /// Calls `change` on the transaction. If the call alters `txn.state`, the producer id or the producer epoch, this
    /// method queues a log write and restarts the transaction's timer.
    fn change<T>(
        &mut self,
        no: TxnNumber,
        change: impl FnOnce(&mut TxnRules<'_>, &mut Option<Transaction>) -> T,
    ) -> T {
        let entry = self.entries.get_mut(&no).expect("the caller found it");
        let phase = |txn: &Transaction| (txn.state, txn.producer);
        let before = entry.txn.as_ref().map(phase);
        let result = change(
            &mut TxnRules {
                wall_ms: self.wall_ms,
                image: &self.image,
                ids: &mut self.ids,
                restored_at: self.restored_at,
            },
            &mut entry.txn,
        );
        if entry.txn.as_ref().map(phase) != before {
            if let Some(txn) = &entry.txn {
                self.timers.set(TxnTimer::State(no), self.now + state_timeout(txn, self.expiry).0);
            }
            entry.transition_version = entry.version + 1;
            self.store(no);
        }
        result
    }

    fn store(&mut self, no: TxnNumber) {
        let entry = self.entry(no);
        entry.version += 1;
        let slot = entry.slot;
        self.dirty.entry(slot).or_default().insert(no);
        self.active.insert(slot);
    }

    pub(super) fn take_step(&mut self, no: TxnNumber, ask: AskId, step: TxnStep) {
        let stamp = self.stamp(no);
        let result = self.change(no, |rules, txn| rules.apply(txn, &step, stamp));
        if result == Err(TxnError::Concurrent) {
            self.entry(no).blocked.push((ask, step));
        } else {
            // A deposed coordinator has stale state but cannot write, so even a retry or a refusal waits for a write.
            // A verification need not, because the partition compares its stamp.
            if !matches!((&step, &result), (TxnStep::Verify(..), Ok(_))) {
                self.store(no);
            }
            let entry = self.entry(no);
            entry.held.push_back((entry.version, ask, result));
        }
        self.advance(no);
    }

    /// Queues replies and markers for sending, once the state that they depend on has been written to the log.
    pub(super) fn advance(&mut self, no: TxnNumber) {
        let entry = self.entries.get_mut(&no).expect("the caller found it");
        let ready = entry.held.partition_point(|(version, ..)| *version <= entry.stored);
        self.replies.extend(entry.held.drain(..ready).map(|(_, ask, result)| (ask, result)));
        if ready > 0 && entry.blocked.is_empty() {
            self.timers.cancel(TxnTimer::Requests(no));
        }
        if !(entry.held.is_empty() && entry.blocked.is_empty()) {
            self.timers.set_at_latest(TxnTimer::Requests(no), self.now + WAIT_MAX);
        }
        match entry.txn.as_ref().map(|txn| txn.state) {
            None if entry.stored == entry.version => self.forget(no),
            Some(TxnState::Prepare(outcome))
                if entry.pending_markers.is_none() && entry.stored >= entry.transition_version =>
            {
                self.begin_writing_markers(no, outcome);
            }
            _ => {}
        }
    }

    fn begin_writing_markers(&mut self, no: TxnNumber, outcome: Outcome) {
        let stamp = self.stamp(no);
        let txn = self.entries[&no].txn.as_ref().expect("its outcome is decided");
        let topics = txn.partitions.iter().filter_map(|(name, all)| Some((self.image.topic(name)?, all)));
        let left = topics.flat_map(|(topic, all)| all.iter().map(|index| topic.partition_id(*index)));
        let pending_markers = PendingMarkers {
            ending: EndTransactionRequest::Decided(txn.producer, outcome, stamp),
            left: left
                .collect_sorted()
                .into_iter()
                .map(|partition| (partition, MarkerState::Unsent))
                .collect(),
        };
        self.entry(no).pending_markers = Some(pending_markers);
        self.send_markers(no);
    }

    /// Sends the transaction's commit or abort marker to each partition that still lacks it.
    ///
    /// Skips deleted partitions, and partitions whose current leader already has the marker in flight.
    fn send_markers(&mut self, no: TxnNumber) {
        let entry = self.entries.get_mut(&no).expect("the caller found it");
        let Some(PendingMarkers { ending, left }) = &mut entry.pending_markers else { return };
        let mut by_node: LiteMap<_, Vec<_>> = LiteMap::new();
        left.retain_mut(|&mut (partition, ref mut marker)| {
            let Some(state) = self.image.partition(partition) else { return false };
            let sent = MarkerState::Sent(state.leader_epoch);
            if let Some(leader) = state.leader
                && std::mem::replace(marker, sent) != sent
            {
                by_node.entry(leader).or_default().push((partition, state.leader_epoch));
            }
            true
        });
        let ending = *ending;
        self.markers.extend(by_node.into_iter().map(|(node, partitions)| Markers {
            no,
            node,
            ending,
            partitions,
        }));
        self.timers.set(TxnTimer::State(no), self.now + RETRY);
        self.complete_if_marked(no);
    }

    /// Handles the result of sending `markers`.
    pub fn on_marked(&mut self, markers: &Markers, result: &TxnResult) {
        let pending_markers =
            self.entries.get_mut(&markers.no).and_then(|entry| entry.pending_markers.as_mut());
        let Some(pending_markers) =
            pending_markers.filter(|pending_markers| pending_markers.ending == markers.ending)
        else {
            return;
        };
        for (at, (partition, epoch)) in markers.partitions.iter().enumerate() {
            let Some(found) = pending_markers.find(*partition) else { continue };
            let (_, marker) = &mut pending_markers.left[found];
            // Only the newest leader's answer counts. Otherwise the request to it could end the next transaction.
            if *marker != MarkerState::Sent(*epoch) {
                continue;
            }
            *marker = match result {
                Ok(TxnReply::Marked(all)) if all.get(at) == Some(&Ok(())) => MarkerState::Written,
                _ => MarkerState::Unsent,
            };
        }
        pending_markers.left.retain(|(_, marker)| *marker != MarkerState::Written);
        self.complete_if_marked(markers.no);
    }

    fn complete_if_marked(&mut self, no: TxnNumber) {
        let done = self.entry(no).pending_markers.take_if(|pending_markers| pending_markers.left.is_empty());
        let Some(PendingMarkers { ending: EndTransactionRequest::Decided(_, outcome, _), .. }) = done else {
            return;
        };
        match outcome {
            Outcome::Commit => self.stats.committed += 1,
            Outcome::Abort => self.stats.aborted += 1,
        }
        self.change(no, |rules, txn| txn.as_mut().map(|txn| rules.complete(txn, outcome)));
        // These steps share their write with the completion.
        for (ask, step) in std::mem::take(&mut self.entry(no).blocked) {
            self.take_step(no, ask, step);
        }
    }

    /// Fails all waiting requests of this transactional id. `unstored` is the error for requests that wait for a log
    /// write. `blocked` is the error for requests that wait for markers to be written.
    pub(super) fn refuse_waiting(&mut self, no: TxnNumber, unstored: TxnError, blocked: TxnError) {
        let entry = self.entries.get_mut(&no).expect("the caller found it");
        self.replies.extend(entry.held.drain(..).map(|(_, ask, _)| (ask, Err(unstored))));
        self.replies.extend(entry.blocked.drain(..).map(|(ask, _)| (ask, Err(blocked))));
    }

    /// Fires the timers that are due: timeouts of transactions and requests, retries of markers, and expiry of ids.
    pub fn on_timeout(&mut self) {
        while let Some(timer) = self.timers.pop_due(self.now) {
            match timer {
                TxnTimer::Requests(no) => {
                    self.refuse_waiting(no, TxnError::NotAvailable, TxnError::Concurrent)
                }
                TxnTimer::State(no) => match self.entries[&no].txn.as_ref().map(|txn| txn.state) {
                    Some(TxnState::Ongoing) => self.time_out(no),
                    Some(TxnState::Prepare(_)) => self.send_markers(no),
                    Some(TxnState::Empty | TxnState::Complete(_)) | None => {
                        self.change(no, |_, txn| *txn = None)
                    }
                },
            }
        }
    }

    fn time_out(&mut self, no: TxnNumber) {
        if self.change(no, |rules, txn| txn.as_mut().map(|txn| rules.time_out(txn))) != Some(Ok(())) {
            return self.timers.set(TxnTimer::State(no), self.now + RETRY);
        }
        self.stats.timed_out += 1;
        let id = &self.entries[&no].id;
        tracing::info!(
            "transactional id {id:?}: aborting a transaction that exceeded its transaction.timeout.ms"
        );
    }
}
