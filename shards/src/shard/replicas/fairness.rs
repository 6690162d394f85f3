//! Measures how much each writer has appended lately, so that backpressure falls on those who cause it.
//!
//! A *flow* is one writer. It is *modest* if it writes little, or little beside the heaviest flow. A modest flow is not
//! slowed down, and has room in the log when others must wait.

use crate::host::GuestId;
use crate::ids::{ConnId, Map, PartitionId, ShardId};
use crate::mail::ReplyTo;
use crate::time::Instant;

/// Recent bytes count half after each 2^28 ns, which is about a quarter of a second.
const HALF_LIFE_BITS: u32 = 28;
/// A flow is modest if the heaviest one writes this many times as much.
const HEAVIEST_FACTOR: u64 = 8;
/// The table is not swept while it has fewer flows.
const SWEEP_MIN: usize = 64;

/// The sizes by which a shard tells quiet writers from bulk.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Fairness {
    /// A flow with at most this many recent bytes is modest. They amount to a quarter to half a second of its writes.
    pub modest_bytes: u64,
    /// An append of at most this size is small.
    pub small_bytes: usize,
    /// How much bulk one turn of the loop appends, unless one append is larger.
    pub turn_bytes: usize,
    /// How much bulk may wait for a flush beside small durable appends. `None` leaves that to the driver, which learns it.
    pub disk_window_bytes: Option<usize>,
    /// Whether bulk is slowed to the disk's pace before the journal's backlog reaches its limit.
    pub paces_backlog: bool,
}

impl Default for Fairness {
    /// Sets no budget for a turn and no pace, because those need a clock that advances between turns.
    fn default() -> Self {
        Self {
            modest_bytes: 512 << 10,
            small_bytes: 64 << 10,
            turn_bytes: usize::MAX,
            disk_window_bytes: None,
            paces_backlog: false,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum WriterFlow {
    /// A connection is one flow however many partitions it writes to, since its answers leave in order anyway.
    Connection(ShardId, ConnId),
    /// The embedding program may send all its traffic through one handle, and gets each answer by itself.
    InProcess(ShardId, ConnId, PartitionId),
    /// What a follower gets from its leader.
    Replicated(PartitionId),
}

impl WriterFlow {
    /// All copies of a node's mirrors are one flow, so that a backlog over many partitions counts as bulk.
    pub fn of_mirror(to: ReplyTo) -> Self {
        Self::Connection(to.shard, to.conn)
    }

    pub fn of(to: ReplyTo, partition: PartitionId) -> Self {
        if to.shard == ShardId::OUTSIDE || to.conn == ConnId::INSIDE || GuestId::at(to.conn).is_some() {
            Self::InProcess(to.shard, to.conn, partition)
        } else {
            Self::Connection(to.shard, to.conn)
        }
    }
}

/// A count of bytes that fades with time.
#[derive(Clone, Copy, Debug, Default)]
struct DecayingBytes {
    bytes: u64,
    period: u64,
}

impl DecayingBytes {
    fn new(now: Instant, bytes: u64) -> Self {
        Self { bytes, period: now.as_nanos() >> HALF_LIFE_BITS }
    }

    fn at(self, now: Instant) -> u64 {
        self.bytes >> ((now.as_nanos() >> HALF_LIFE_BITS) - self.period).min(63)
    }
}

#[derive(Debug, Default)]
pub struct FlowRates {
    pub fairness: Fairness,
    flows: Map<WriterFlow, DecayingBytes>,
    heaviest: DecayingBytes,
    /// All that followers get, and the heaviest flow among that.
    replicated: (DecayingBytes, DecayingBytes),
    /// The number of flows that the last sweep left.
    swept: usize,
}

impl FlowRates {
    /// Counts `len` bytes for `flow`, and returns its recent bytes.
    pub fn charge(&mut self, now: Instant, flow: WriterFlow, len: usize) -> u64 {
        if self.flows.len() >= SWEEP_MIN.max(2 * self.swept) {
            self.flows.retain(|_, recent| recent.at(now) > 0);
            self.swept = self.flows.len();
        }
        let recent = self.flows.entry(flow).or_default();
        *recent = DecayingBytes::new(now, recent.at(now) + len as u64);
        if recent.bytes > self.heaviest.at(now) {
            self.heaviest = *recent;
        }
        if matches!(flow, WriterFlow::Replicated(_)) {
            let (all, heaviest) = &mut self.replicated;
            *all = DecayingBytes::new(now, all.at(now) + len as u64);
            *heaviest = DecayingBytes::new(now, heaviest.at(now).max(recent.bytes));
        }
        recent.bytes
    }

    /// Returns the recent bytes by which a follower judges a partition. One producer's bulk may arrive in so many
    /// partitions that each is modest, so those near the heaviest are judged by all that it gets.
    pub fn recent_replicated(&self, now: Instant, partition: PartitionId) -> u64 {
        let (recent, (all, heaviest)) =
            (self.recent(now, WriterFlow::Replicated(partition)), self.replicated);
        if recent > heaviest.at(now) / HEAVIEST_FACTOR { all.at(now) } else { recent }
    }

    pub fn recent(&self, now: Instant, flow: WriterFlow) -> u64 {
        self.flows.get(&flow).map_or(0, |recent| recent.at(now))
    }

    /// Whether a flow with these `recent` bytes is not modest, and writes at least half as much as the heaviest one.
    pub fn is_heavy(&self, now: Instant, recent: u64) -> bool {
        !self.is_modest(now, recent) && recent >= self.heaviest.at(now) / 2
    }

    /// Whether a flow with these `recent` bytes is modest.
    pub fn is_modest(&self, now: Instant, recent: u64) -> bool {
        recent <= self.fairness.modest_bytes.max(self.heaviest.at(now) / HEAVIEST_FACTOR)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn flow(number: u64) -> WriterFlow {
        WriterFlow::Connection(ShardId(0), ConnId(number))
    }

    #[test]
    fn a_flow_is_modest_alone_if_it_is_slow_and_beside_bulk_if_it_is_far_slower() {
        let (mut flow_rates, now) = (FlowRates::default(), Instant::ZERO);
        let (slow, busy) = (flow_rates.charge(now, flow(1), 1000), flow_rates.charge(now, flow(2), 4 << 20));
        assert_eq!([slow, busy].map(|recent| flow_rates.is_modest(now, recent)), [true, false]);
        let bulk = flow_rates.charge(now, flow(3), 100 << 20);
        assert_eq!([busy, bulk].map(|recent| flow_rates.is_modest(now, recent)), [true, false]);
        let later = now + Duration::from_secs(3);
        assert!(
            flow_rates.is_modest(later, flow_rates.recent(later, flow(3)))
                && !flow_rates.is_modest(later, busy)
        );
    }

    #[test]
    fn bulk_that_arrives_in_many_partitions_is_still_bulk() {
        let (mut flow_rates, now) = (FlowRates::default(), Instant::ZERO);
        let partition =
            |index| PartitionId { index: crate::ids::PartitionIndex(index), ..PartitionId::default() };
        flow_rates.charge(now, WriterFlow::Replicated(partition(0)), 10_000);
        assert!(flow_rates.is_modest(now, flow_rates.recent_replicated(now, partition(0))));
        for index in 1..100 {
            flow_rates.charge(now, WriterFlow::Replicated(partition(index)), 400_000);
        }
        assert_eq!(
            [0, 1].map(|index| flow_rates.is_heavy(now, flow_rates.recent_replicated(now, partition(index)))),
            [false, true]
        );
    }

    #[test]
    fn flows_that_have_ended_are_forgotten() {
        let mut flow_rates = FlowRates::default();
        for number in 0..100_000 {
            flow_rates.charge(Instant::ZERO + Duration::from_millis(10 * number), flow(number), 1000);
        }
        assert!(flow_rates.flows.len() < 600, "{}", flow_rates.flows.len());
    }
}
