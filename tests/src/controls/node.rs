//! A simulated node: its control plane, and fake shards.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use highwater::control::lease::LeaseDurations;
use highwater::metadata::command::RegisterNode;
use highwater::metadata::image::Image;
use highwater::metadata::placement::{Placement, Strategy};
use highwater::metadata::request::Reply;
use highwater_shards::ids::{NodeId, PartitionId, Revision};
use highwater_shards::mail::{Assignment, FromControl, PeerNode};
use highwater_shards::time::Instant;

use super::harness::{ControlHarness, HarnessSettings};
use super::oracle::MetadataLogOracle;
use crate::rng::Rng;

pub const SHARDS: u16 = 2;
const STRATEGIES: [Strategy; 3] = [Strategy::RoundRobin, Strategy::ConsistentHash, Strategy::LeastLoaded];

/// A message from a control plane to a shard.
pub type ToShard = FromControl<Arc<Image>, Reply>;

#[derive(Debug)]
pub struct ControlSimNode {
    pub host: ControlHarness,
    /// When the last scheduled timer event is due.
    pub timer: Option<Instant>,
    pub shards: [FakeShard; SHARDS as usize],
}

/// A stand-in for a shard. It stores no records, and only tracks the state that the control plane sends.
#[derive(Debug, Default)]
pub struct FakeShard {
    pub told: VecDeque<ToShard>,
    pub revision: Revision,
    /// The assignment of each partition that the shard currently owns. Empty after a restart.
    pub owned: BTreeMap<PartitionId, Assignment>,
    /// The shard's partitions for which this node is the leader and has followers.
    pub followed: BTreeSet<PartitionId>,
    pub nodes: Vec<PeerNode>,
    /// The partitions that the shard found on its disk when the node started.
    pub held: Vec<PartitionId>,
}

impl ControlSimNode {
    pub fn new(id: NodeId) -> Self {
        Self { host: ControlHarness::new(id), timer: None, shards: Default::default() }
    }

    /// Starts a new incarnation of the node from what its disk holds.
    pub fn start(&mut self, oracle: &MetadataLogOracle, rng: &mut Rng) {
        self.timer = None;
        for shard in &mut self.shards {
            if shard.revision > Revision::default() {
                // Some partitions have records, which the shard finds on its disk.
                shard.held = shard.owned.keys().copied().filter(|p| p.index.0 % 3 != 1).collect();
            }
            let held = std::mem::take(&mut shard.held);
            *shard = FakeShard { held, ..FakeShard::default() };
        }
        let settings = HarnessSettings {
            seed: rng.draw(),
            shards: SHARDS,
            first_rebalance_delay: Duration::from_secs(3),
            lease: LeaseDurations::of(Duration::from_secs(1)),
            placement: Placement { strategy: *rng.pick(&STRATEGIES), ..Placement::default() },
            feature_level: RegisterNode::default().feature_level,
            file: None,
        };
        self.host.start(oracle, settings);
    }
}
