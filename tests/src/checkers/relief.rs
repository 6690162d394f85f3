//! Plays a disk that passes the balancer's limit, and checks that its relief moves about as much as it must.
//!
//! As on a real node, the bytes of a replica that has left count as used for some further measurements.

use std::time::Duration;

use highwater::metadata::image::Image;
use highwater_shards::ids::NodeId;
use highwater_shards::time::Instant;

use super::CheckResult;
use super::balance::{ensure, partitions};
use crate::cluster::balancing::BalancingScenario;

/// The disk's size is chosen then, so that its replicas fill this much of it.
const FULL_AT: Duration = Duration::from_secs(3);
const FULL_PERCENT: u64 = 87;
const GOAL_PERCENT: u64 = 80;
const RETURN_TIME: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub struct RelievedDisk {
    bytes: Option<u64>,
    /// The size of the node's replicas during the last [`RETURN_TIME`].
    held: Vec<(Instant, u64)>,
}

impl RelievedDisk {
    pub fn step(&mut self, now: Instant, node: NodeId, image: &Image, run: &BalancingScenario) {
        if now >= Instant::ZERO + FULL_AT {
            let own = partitions(image).filter(|(_, state)| state.replicas.contains(&node));
            let held_bytes = own.map(|(id, _)| run.weight(id)[0]).sum::<u64>();
            self.bytes.get_or_insert(held_bytes * 100 / FULL_PERCENT);
            self.held.retain(|(at, _)| now < *at + RETURN_TIME);
            self.held.push((now, held_bytes));
        }
    }

    fn used_bytes(&self) -> u64 {
        self.held.iter().map(|(_, bytes)| *bytes).max().unwrap_or(0)
    }

    /// Returns the size and the free bytes that the node reports.
    pub fn report(&self) -> Option<(u64, u64)> {
        self.bytes.map(|bytes| (bytes, bytes.saturating_sub(self.used_bytes())))
    }

    /// `moves` has the size of each replica that has left because the disk was full.
    pub fn check(&self, moves: &[u64], is_at_rest: bool) -> CheckResult {
        let Some(bytes) = self.bytes else { return Ok(()) };
        let (needed, percent) =
            (bytes * (FULL_PERCENT - GOAL_PERCENT) / 100, self.used_bytes() * 100 / bytes);
        let without_largest = moves.iter().sum::<u64>() - moves.iter().max().unwrap_or(&0);
        ensure(without_largest <= needed, || format!("a relief of {needed} bytes has moved {moves:?}"))?;
        let percent_max = if is_at_rest { GOAL_PERCENT } else { FULL_PERCENT };
        ensure(percent <= percent_max, || format!("the disk that is relieved is {percent} % full"))
    }
}
