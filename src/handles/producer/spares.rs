//! The memory of a producer's acknowledged batches, which its next batches use again. This module does no I/O.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use super::delivery::{BatchTicket, Hold};

/// How many tickets are kept, and how many buffers.
const SPARES_MAX: usize = 64;
/// A batch may get a buffer of this size however little it needs, and else one of twice its need.
const ANY_USE_BYTES_MAX: usize = 16 << 10;

/// Each queue has its oldest item first.
#[derive(Debug, Default)]
pub(super) struct Spares {
    tickets: VecDeque<Arc<BatchTicket>>,
    buffers: VecDeque<BytesMut>,
    /// The capacity of `buffers`, which is at most `bytes_max`.
    bytes: usize,
    bytes_max: usize,
}

impl Spares {
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, ..Self::default() }
    }

    /// Returns a ticket without a fate. One to which the program still has a `Delivery` is left to that.
    pub fn ticket(&mut self, partition: u32, hold: &Arc<Hold>) -> Arc<BatchTicket> {
        if let Some(mut ticket) = self.tickets.pop_front()
            && let Some(own) = Arc::get_mut(&mut ticket)
        {
            own.renew(partition);
            return ticket;
        }
        BatchTicket::new(partition, hold)
    }

    /// Returns a buffer with room for `bytes`.
    pub fn buffer(&mut self, bytes: usize) -> BytesMut {
        let suitable = bytes..=ANY_USE_BYTES_MAX.max(2 * bytes);
        let newest = self.buffers.iter().rposition(|buffer| suitable.contains(&buffer.capacity()));
        if let Some(buffer) = newest.and_then(|at| self.buffers.remove(at)) {
            self.bytes -= buffer.capacity();
            return buffer;
        }
        // A buffer that was split keeps its reference count, which `freeze` would otherwise allocate each time.
        BytesMut::with_capacity(bytes).split_off(0)
    }

    /// Takes what an acknowledged batch leaves. Its bytes are kept only if nothing else refers to them.
    pub fn keep(&mut self, ticket: Arc<BatchTicket>, bytes: Bytes) {
        if self.tickets.len() == SPARES_MAX {
            self.tickets.pop_front();
        }
        self.tickets.push_back(ticket);
        let Some(buffer) = bytes.try_into_mut().ok().filter(|buffer| buffer.capacity() <= self.bytes_max)
        else {
            return;
        };
        self.bytes += buffer.capacity();
        while self.buffers.len() == SPARES_MAX || self.bytes > self.bytes_max {
            self.bytes -= self.buffers.pop_front().expect("the new buffer alone fits").capacity();
        }
        self.buffers.push_back(buffer);
    }

    pub fn is_empty(&self) -> bool {
        self.tickets.is_empty() && self.buffers.is_empty()
    }

    /// Frees all.
    pub fn clear(&mut self) {
        *self = Self::new(self.bytes_max);
    }
}

#[cfg(test)]
mod tests {
    use super::super::delivery::{Delivery, Woken};
    use super::*;

    #[test]
    fn what_is_still_in_use_is_not_given_out() {
        let (mut spares, hold) = (Spares::new(1 << 20), Arc::default());
        let (ticket, bytes) = (spares.ticket(1, &hold), spares.buffer(100).freeze());
        let (delivery, in_log) = (Delivery::new(&ticket, 2), bytes.clone());
        ticket.end(Ok(40), &mut Woken::default());
        spares.keep(ticket, bytes);
        assert!(spares.buffers.is_empty());
        drop(in_log);
        spares.ticket(3, &hold).end(Ok(70), &mut Woken::default());
        assert_eq!(delivery.wait().map(|placed| (placed.partition, placed.offset)), Ok((1, 42)));
    }

    #[test]
    fn spares_are_bounded_and_a_small_batch_gets_no_large_buffer() {
        let (mut spares, hold) = (Spares::new(1 << 20), Arc::default());
        for bytes in [100, 300 << 10, 2 << 20] {
            for buffer in Vec::from_iter((0..2 * SPARES_MAX).map(|_| spares.buffer(bytes))) {
                spares.keep(BatchTicket::new(0, &hold), buffer.freeze());
                assert!(spares.tickets.len().max(spares.buffers.len()) <= SPARES_MAX);
                assert!(spares.buffers.iter().map(BytesMut::capacity).sum::<usize>() <= 1 << 20);
            }
        }
        assert_eq!([200 << 10, 100].map(|bytes| spares.buffer(bytes).capacity()), [300 << 10, 100]);
    }
}
