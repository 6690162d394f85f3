//! Keeps bulk out of the journal while small durable appends are about.
//!
//! The journal is flushed in order, so an append waits for all bulk before it. While the shard is *urgent*, only a
//! window of bulk, or one batch, may be unflushed. The small appends that came meanwhile are flushed before the next one.
//! Where flushes are slow, they share the next one's flush instead, because the disk would idle during one of their own.

use std::collections::VecDeque;
use std::time::Duration;

use crate::log::journal::Marker;
use crate::time::Instant;

/// How long a shard stays urgent after a small durable append.
const URGENT_FOR: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct BulkPacer {
    pub urgent_until: Instant,
    pub window_bytes: usize,
    pub are_flushes_slow: bool,
    /// The unflushed bulk by journal write, and its sum.
    bulk: VecDeque<(Marker, usize)>,
    bulk_bytes: usize,
    /// `gate <= small`: the journal write of the newest small durable append, and the one that large appends wait for.
    small: Marker,
    gate: Marker,
    flushed: Marker,
}

impl BulkPacer {
    pub fn new(window_bytes: usize) -> Self {
        let (small, gate, flushed) = (Marker(0), Marker(0), Marker(0));
        let (urgent_until, bulk) = (Instant::ZERO, VecDeque::new());
        Self {
            urgent_until,
            window_bytes,
            are_flushes_slow: false,
            bulk,
            bulk_bytes: 0,
            small,
            gate,
            flushed,
        }
    }

    pub fn mark_urgent(&mut self, now: Instant) {
        self.urgent_until = now + URGENT_FOR;
    }

    pub fn on_small(&mut self, marker: Marker) {
        self.small = marker;
    }

    pub fn on_bulk(&mut self, now: Instant, marker: Marker, len: usize) {
        if now >= self.urgent_until {
            return;
        }
        match self.bulk.back_mut() {
            Some((last, bytes)) if *last == marker => *bytes += len,
            _ => self.bulk.push_back((marker, len)),
        }
        self.bulk_bytes += len;
    }

    /// Whether the last `len` bytes have filled half of the window. A flush now may end before the rest is full.
    pub fn wants_early_flush(&self, len: usize) -> bool {
        let half = self.window_bytes / 2;
        !self.are_flushes_slow && (half..half + len).contains(&self.bulk_bytes)
    }

    pub fn on_flushed(&mut self, upto: Marker) {
        self.flushed = upto;
        while let Some(&(marker, bytes)) = self.bulk.front()
            && marker <= upto
        {
            self.bulk.pop_front();
            self.bulk_bytes -= bytes;
            self.gate = self.small;
        }
    }

    /// Whether `len` bytes of bulk must wait for the next flush.
    pub fn holds(&self, now: Instant, len: usize, is_small: bool) -> bool {
        let is_full = self.bulk_bytes > 0 && self.bulk_bytes + len > self.window_bytes;
        let is_gated = !is_small && !self.are_flushes_slow && self.flushed < self.gate;
        now < self.urgent_until && (is_full || is_gated)
    }
}
