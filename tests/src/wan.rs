//! One direction of a far link: its delay, its rate, and the queue before it.

use std::time::Duration;

use highwater_shards::time::Instant;

use crate::rng::Rng;

#[derive(Clone, Copy, Debug)]
pub struct FarLink {
    pub delay: Duration,
    pub bytes_per_second: u64,
    /// When all that is queued has been sent.
    free_at: Instant,
}

impl FarLink {
    /// Draws the links between `nodes`, as `links[from][to]`, with round trips of up to 200 ms.
    pub fn draw_all(nodes: usize, rng: &mut Rng) -> Vec<Vec<Self>> {
        let longest_us = *rng.pick(&[200, 30_000, 90_000, 200_000, 200_000]);
        // Nodes may share a region.
        let regions = Vec::from_iter((0..nodes).map(|node| if rng.chance(800) { node % 3 } else { 0 }));
        let shares = [100, rng.range(50..101), rng.range(50..101)];
        let bytes_per_second = *rng.pick(&[250_000, 2_500_000, 125_000_000]);
        let link = |a: usize, b: usize| {
            let round_trip_us = if a == b { 200 } else { longest_us * shares[a + b - 1] / 100 };
            Self { delay: Duration::from_micros(round_trip_us / 2), bytes_per_second, free_at: Instant::ZERO }
        };
        regions.iter().map(|a| regions.iter().map(|b| link(*a, *b)).collect()).collect()
    }

    /// Returns how long a packet takes that is sent now.
    pub fn latency(&self, now: Instant) -> Duration {
        self.free_at.since(now) + self.delay
    }

    /// Queues so many bytes, and returns how long the last of them takes.
    pub fn send(&mut self, now: Instant, bytes: usize) -> Duration {
        self.free_at = self.free_at.max(now)
            + Duration::from_nanos(bytes as u64 * 1_000_000_000 / self.bytes_per_second);
        self.latency(now)
    }
}
