//! Measures the time from arrival to commit for a sample of appends. Sampling runs only while someone keeps requesting
//! the traces.
//!
//! Only one append is traced at a time, and tracing needs no extra clock readings. An untraced append costs one
//! comparison at each trace point.

use std::collections::VecDeque;
use std::time::Duration;

use crate::ids::{NodeId, Offset, PartitionId};
use crate::log::Slot;
use crate::mail::{Durability, ReplyTo};
use crate::observation::{FollowerTrace, Trace, micros};
use crate::partition::Partition;
use crate::time::Instant;

/// How long appends keep being sampled for latency traces after an operator last asked for the traces. Finished traces
/// are kept for the same duration.
const WINDOW: Duration = Duration::from_secs(10);
/// Minimum time between the starts of two traces.
const INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub struct Tracer {
    /// An append is traced only if it is written to the log during `from..until`.
    from: Instant,
    until: Instant,
    /// The requester and arrival time of the last append that left the queue for journal space. With these, a trace can
    /// include the time spent in that queue.
    dequeued: Option<(ReplyTo, Instant)>,
    running: Option<RunningTrace>,
    /// Finished traces, each with the time at which it finished.
    ///
    /// Sampling and expiry limit the queue's length to `2 * WINDOW / INTERVAL + 1`.
    finished: VecDeque<(Instant, Trace)>,
}

#[derive(Debug)]
struct RunningTrace {
    slot: Slot,
    end: Offset,
    arrived: Instant,
    trace: Trace,
}

/// An append that was written to the log and may be traced.
#[derive(Clone, Copy, Debug)]
pub struct TraceCandidate {
    pub to: ReplyTo,
    pub slot: Slot,
    pub partition: PartitionId,
    pub end: Offset,
    pub bytes: usize,
}

impl Tracer {
    /// Returns the recent traces. Tracing runs only on demand, so this call also enables it for the next [`WINDOW`].
    pub fn enable_and_collect(&mut self, now: Instant) -> Vec<Trace> {
        self.until = now + WINDOW;
        // A partition whose high watermark stands still must not end the sampling of all others.
        self.running.take_if(|running| now - running.arrived > WINDOW);
        self.finished.retain(|(at, _)| now - *at <= WINDOW);
        self.finished.iter().map(|(_, trace)| trace.clone()).collect()
    }

    /// Whether the next append should be timed.
    pub fn is_due(&self, now: Instant) -> bool {
        now < self.until && self.from <= now && self.running.is_none()
    }

    pub fn on_dequeued(&mut self, to: ReplyTo, arrived: Instant) {
        self.dequeued = Some((to, arrived));
    }

    #[cold]
    pub fn begin(&mut self, now: Instant, append: TraceCandidate) {
        let TraceCandidate { to, slot, partition, end, bytes } = append;
        let arrived = self.dequeued.take().filter(|(queued, _)| *queued == to).map_or(now, |(_, at)| at);
        let trace =
            Trace { partition, bytes: bytes as u64, appended_us: micros(now - arrived), ..Trace::default() };
        self.from = now + INTERVAL;
        self.running = Some(RunningTrace { slot, end, arrived, trace });
    }

    /// Returns the running trace, if the traced append is in the log `slot` and lies entirely before offset `end`.
    fn reached(&mut self, slot: Slot, end: Offset) -> Option<&mut RunningTrace> {
        self.running.as_mut().filter(|running| running.slot == slot && running.end <= end)
    }

    /// Records that the leader has sent all records before offset `end` to the in-sync follower `node`.
    pub fn on_sent(&mut self, now: Instant, slot: Slot, node: NodeId, end: Offset) {
        if let Some(RunningTrace { arrived, trace, .. }) = self.reached(slot, end)
            && trace.followers.iter().all(|follower| follower.node != node)
        {
            trace.followers.push(FollowerTrace { node, sent_us: micros(now - *arrived), acked_us: None });
        }
    }

    /// Records that follower `node` has acknowledged all records before offset `end`. For a topic that requires fsync,
    /// `end` is the follower's flushed end.
    pub fn on_acked(&mut self, now: Instant, slot: Slot, node: NodeId, end: Offset) {
        if let Some(RunningTrace { arrived, trace, .. }) = self.reached(slot, end)
            && let Some(follower) = trace.followers.iter_mut().find(|follower| follower.node == node)
        {
            follower.acked_us.get_or_insert(micros(now - *arrived));
        }
    }

    /// Records the time at which the leader flushed the traced append. Finishes the trace once that append is
    /// committed.
    pub fn on_progress(&mut self, now: Instant, slot: Slot, partition: &Partition) {
        let Some(running) = self.running.as_mut().filter(|running| running.slot == slot) else { return };
        let elapsed_us = micros(now - running.arrived);
        if partition.durability() == Durability::Fsync && running.end <= partition.ends().flushed {
            running.trace.flushed_us.get_or_insert(elapsed_us);
        }
        if let Some(running) = self.running.take_if(|running| running.end <= partition.high_watermark()) {
            self.finished.push_back((now, Trace { committed_us: elapsed_us, ..running.trace }));
        }
    }

    /// Drops the running trace if it belongs to the replica in `slot`. Call this when that replica stops leading.
    pub fn abandon(&mut self, slot: Slot) {
        self.running.take_if(|running| running.slot == slot);
    }
}
