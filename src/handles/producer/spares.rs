//! The memory of a producer's acknowledged batches, which its next batches use again. This module does no I/O.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use super::delivery::{BatchTicket, Waiters};

const TICKETS_MAX: usize = 4096;
const BUFFER_BYTES_MIN: usize = 256;
/// A batch may get a buffer of this size however little it needs, and else one of the next two sizes.
const ANY_USE_BYTES_MAX: usize = 16 << 10;

#[derive(Debug, Default)]
pub(super) struct Spares {
    /// The oldest comes first.
    tickets: VecDeque<Arc<BatchTicket>>,
    /// The index is the logarithm of the buffers' capacity.
    sizes: [SpareBuffers; 32],
    /// The capacity of all buffers, which is at most `bytes_max`.
    bytes: usize,
    bytes_max: usize,
}

#[derive(Debug, Default)]
struct SpareBuffers {
    buffers: Vec<BytesMut>,
    /// So many have not been needed since the last [`Spares::trim`].
    unused: usize,
}

impl SpareBuffers {
    fn pop(&mut self) -> Option<BytesMut> {
        self.buffers.pop().inspect(|_| self.unused = self.unused.min(self.buffers.len()))
    }
}

impl Spares {
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max: bytes_max.min(u32::MAX as usize), ..Self::default() }
    }

    /// Returns a ticket without a fate. One to which the program still has a `Delivery` waits for a later call.
    pub fn ticket(&mut self, partition: u32, waiters: &Arc<Waiters>) -> Arc<BatchTicket> {
        for _ in 0..self.tickets.len().min(8) {
            if let Some(own) = Arc::get_mut(&mut self.tickets[0]) {
                own.renew(partition);
                return self.tickets.pop_front().expect("there is one");
            }
            self.tickets.rotate_left(1);
        }
        // A list that a shard had allocated would share its lines with that shard's memory.
        self.tickets.reserve(1);
        BatchTicket::new(partition, waiters)
    }

    /// Returns an empty buffer with room for `bytes`.
    pub fn buffer(&mut self, bytes: usize) -> BytesMut {
        let size = bytes.max(BUFFER_BYTES_MIN).next_power_of_two();
        let suitable = size.ilog2()..=ANY_USE_BYTES_MAX.max(2 * size).ilog2();
        if let Some(buffer) = suitable.into_iter().find_map(|log| self.sizes.get_mut(log as usize)?.pop()) {
            self.bytes -= buffer.capacity();
            return buffer;
        }
        self.sizes.get_mut(size.ilog2() as usize).into_iter().for_each(|of| of.buffers.reserve(1));
        // A buffer that was split keeps its reference count, which `freeze` would otherwise allocate each time.
        BytesMut::with_capacity(if size > self.bytes_max { bytes } else { size }).split_off(0)
    }

    /// Takes what an acknowledged batch leaves.
    pub fn keep(&mut self, ticket: Arc<BatchTicket>, bytes: Bytes) {
        if self.tickets.len() == TICKETS_MAX {
            self.tickets.pop_front();
        }
        self.tickets.push_back(ticket);
        self.keep_buffer(bytes);
    }

    /// Keeps the memory of `bytes`, if nothing else refers to it.
    pub fn keep_buffer(&mut self, bytes: Bytes) {
        let fits = |buffer: &BytesMut| (BUFFER_BYTES_MIN..=self.bytes_max).contains(&buffer.capacity());
        let Some(mut buffer) = bytes.try_into_mut().ok().filter(fits) else { return };
        buffer.clear();
        self.bytes += buffer.capacity();
        while self.bytes > self.bytes_max {
            let largest = self.sizes.iter_mut().rev().find_map(SpareBuffers::pop);
            self.bytes -= largest.expect("the new buffer alone fits").capacity();
        }
        let log = buffer.capacity().ilog2() as usize;
        self.sizes[log].buffers.push(buffer);
    }

    pub fn is_empty(&self) -> bool {
        self.tickets.is_empty() && self.bytes == 0
    }

    /// Frees the buffers that were not needed since the last call, and with the last of them the tickets.
    pub fn trim(&mut self) {
        for SpareBuffers { buffers, unused } in &mut self.sizes {
            self.bytes -= buffers.drain(..*unused).map(|buffer| buffer.capacity()).sum::<usize>();
            *unused = buffers.len();
        }
        if self.bytes == 0 {
            self.tickets = VecDeque::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::delivery::{Delivery, Woken};
    use super::*;

    #[test]
    fn what_is_still_in_use_is_not_given_out() {
        let (mut spares, waiters) = (Spares::new(1 << 20), Arc::default());
        let (ticket, bytes) = (spares.ticket(1, &waiters), spares.buffer(100).freeze());
        let (delivery, in_log) = (Delivery::new(&ticket, 2), bytes.clone());
        ticket.end(Ok(40), &mut Woken::default());
        spares.keep(ticket, bytes);
        assert_eq!(spares.bytes, 0);
        drop(in_log);
        spares.ticket(3, &waiters).end(Ok(70), &mut Woken::default());
        assert_eq!(delivery.wait().map(|placed| (placed.partition, placed.offset)), Ok((1, 42)));
    }

    #[test]
    fn spares_are_bounded_and_a_small_batch_gets_no_large_buffer() {
        let (mut spares, waiters) = (Spares::new(1 << 20), Arc::default());
        for (bytes, count) in [(100, 2 * TICKETS_MAX), (300 << 10, 9), (2 << 20, 2)] {
            for buffer in Vec::from_iter((0..count).map(|_| spares.buffer(bytes))) {
                spares.keep(BatchTicket::new(0, &waiters), buffer.freeze());
            }
            assert!(spares.tickets.len() <= TICKETS_MAX);
            assert!(
                spares.sizes.iter().flat_map(|of| &of.buffers).map(BytesMut::capacity).sum::<usize>()
                    <= 1 << 20
            );
        }
        assert_eq!([1000, 200 << 10].map(|bytes| spares.buffer(bytes).capacity()), [1024, 512 << 10]);
    }

    #[test]
    fn only_what_is_needed_outlasts_two_trims() {
        let mut spares = Spares::new(1 << 20);
        for (needed, kept) in [(3, 3), (1, 1), (1, 1), (0, 0)] {
            for buffer in Vec::from_iter((0..needed).map(|_| spares.buffer(1024))) {
                spares.keep_buffer(buffer.freeze());
            }
            spares.trim();
            assert_eq!(spares.bytes, kept * 1024);
        }
    }
}
