//! Limits the memory used by large client requests. A request counts against the limit from the arrival of its first
//! bytes until the shard drops it.
//!
//! The limit applies to one shard core. A connection reserves memory for a request before it receives the request's
//! body. Apache Kafka limits its requests in the same way (KIP-72).
//! - At the limit, the shard stops reading from a connection that needs memory. The client waits, and the kernel
//!   buffers at most one TCP window of its data.
//! - Below the limit, a request of any size is admitted, so that large requests do not starve. Memory use can therefore
//!   exceed the limit by at most one request.

use std::collections::VecDeque;

use bytes::Bytes;

pub(super) struct ReceiveBudget {
    bytes_max: usize,
    /// The number of bytes that are reserved for requests that are still being received.
    reserved: usize,
    /// Fully received requests. They are kept to count against the memory limit until the shard has dropped them.
    delivered: Vec<Bytes>,
    /// Table indexes of the connections that wait to reserve memory.
    waiting: VecDeque<u32>,
}

impl ReceiveBudget {
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, reserved: 0, delivered: Vec::new(), waiting: VecDeque::new() }
    }

    /// Reserves memory for a request that is being received, raising the connection's reservation `*has` to `wanted`
    /// bytes.
    ///
    /// Returns `false` at the memory limit. The connection's table index, `slot`, is then queued until [`Self::freed`]
    /// lists it for a retry.
    pub fn reserve(&mut self, slot: u32, has: &mut usize, wanted: usize) -> bool {
        let more = wanted.saturating_sub(*has);
        let taken = self.taken();
        if more > 0 && taken >= self.bytes_max && taken > *has {
            if !self.waiting.contains(&slot) {
                self.waiting.push_back(slot);
            }
            return false;
        }
        self.reserved += more;
        *has += more;
        true
    }

    /// Releases the memory that a connection reserved for a request. Call this when the request is fully received or
    /// the connection ends.
    pub fn release(&mut self, has: &mut usize) {
        self.reserved -= std::mem::take(has);
    }

    /// Counts a fully received request against the memory limit until the shard has dropped every reference to it.
    pub fn deliver(&mut self, frame: &Bytes) {
        self.delivered.push(frame.clone());
    }

    /// Whether any connection is waiting for memory.
    pub fn has_waiters(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Stops counting dropped requests against the shard's request memory limit. If there is room now, returns the
    /// table indexes of the connections that were waiting for memory.
    pub fn freed(&mut self) -> impl Iterator<Item = u32> + use<> {
        self.delivered.retain(|frame| !frame.is_unique());
        let has_room = self.taken() < self.bytes_max;
        if has_room { std::mem::take(&mut self.waiting) } else { VecDeque::new() }.into_iter()
    }

    fn taken(&self) -> usize {
        self.reserved + self.delivered.iter().map(Bytes::len).sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_wait_while_others_take_up_the_memory() {
        let mut receive_budget = ReceiveBudget::new(100);
        let (mut a, mut b, mut c) = (0, 0, 0);
        assert!(receive_budget.reserve(1, &mut a, 60));
        assert!(receive_budget.reserve(3, &mut c, 40));
        assert!(
            !receive_budget.reserve(2, &mut b, 60)
                && !receive_budget.reserve(2, &mut b, 60)
                && receive_budget.has_waiters()
        );
        assert!(receive_budget.reserve(3, &mut c, 40), "who has it goes on");
        assert_eq!(receive_budget.freed().count(), 0);

        // The request is complete, and somebody still uses it.
        let frame = Bytes::from(vec![0; 60]);
        receive_budget.release(&mut a);
        receive_budget.deliver(&frame);
        assert_eq!(receive_budget.freed().count(), 0);
        drop(frame);
        assert_eq!(receive_budget.freed().collect::<Vec<_>>(), [2], "once, though it asked twice");
        assert!(receive_budget.reserve(2, &mut b, 60) && !receive_budget.has_waiters());
        assert_eq!((a, b, c), (0, 60, 40));
    }

    #[test]
    fn a_request_larger_than_the_bound_has_its_turn() {
        let mut receive_budget = ReceiveBudget::new(100);
        let (mut a, mut b) = (0, 0);
        assert!(receive_budget.reserve(1, &mut a, 10));
        assert!(receive_budget.reserve(2, &mut b, 500));
        receive_budget.release(&mut a);
        assert!(!receive_budget.reserve(1, &mut a, 10));
        assert!(receive_budget.reserve(2, &mut b, 700), "who is alone may have more");
        receive_budget.release(&mut b);
        assert_eq!(receive_budget.freed().collect::<Vec<_>>(), [1]);
    }
}
