//! The settings of the balancer.

use std::time::Duration;

use highwater_metadata::image::Image;
use highwater_shards::ids::NodeId;
use serde::{Deserialize, Serialize};

/// The declared name of [`BalancerConfig::mode`].
#[doc(hidden)]
pub const MODE: &str = "cluster.balance";
/// The declared name of [`BalancerConfig::dead_after`].
#[doc(hidden)]
pub const DEAD_AFTER_MS: &str = "cluster.balancer.dead_after_ms";
/// The declared name of [`BalancerConfig::disk_percent_max`].
#[doc(hidden)]
pub const DISK_PERCENT_MAX: &str = "cluster.balancer.disk_percent_max";

const MODES: [(&str, Option<BalanceMode>); 4] = [
    ("auto", None),
    ("off", Some(BalanceMode::Off)),
    ("advise", Some(BalanceMode::Advise)),
    ("on", Some(BalanceMode::On)),
];

/// What the controller does about uneven, full and dead nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum BalanceMode {
    /// It neither measures nor plans.
    Off,
    /// It shows its plan.
    Advise,
    /// It carries its plan out.
    On,
}

/// The key `cluster.balance` and the section `cluster.balancer`. The controller sets the pace. What moves changes
/// only when all running nodes have the same value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct BalancerConfig {
    /// `None` means `On` in a cluster that was founded with the balancer, and `Advise` in any other.
    pub mode: Option<BalanceMode>,
    /// How often the nodes are measured.
    pub interval: Duration,
    /// How long a node is down before its replicas are made anew elsewhere. `None` means never.
    pub dead_after: Option<Duration>,
    /// A disk that is fuller than this is relieved.
    pub disk_percent_max: u32,
    /// How many replicas a node receives at a time, and how many partitions it sends.
    pub moves_max: u32,
    /// How fast a node receives the backlog of these replicas together. `None` means no fixed limit.
    pub bytes_per_second: Option<u64>,
}

impl BalancerConfig {
    /// Returns the settings that decide what moves, as a node declares them.
    #[doc(hidden)]
    pub fn declared(&self) -> [(&'static str, String); 3] {
        let (mode, _) = MODES.iter().find(|(_, mode)| *mode == self.mode).expect("every mode has a word");
        [
            (MODE, (*mode).to_owned()),
            (DEAD_AFTER_MS, self.dead_after.map_or("-1".to_owned(), |after| after.as_millis().to_string())),
            (DISK_PERCENT_MAX, self.disk_percent_max.to_string()),
        ]
    }

    /// Returns the settings of node `me`, with the agreed value for each in which another running node differs. Nodes
    /// that are down have no say, because these settings are how an operator deals with them.
    pub(super) fn in_force(self, me: NodeId, image: &Image) -> Self {
        let others = || {
            let running = image.nodes.values().filter(|node| node.id != me && !node.fenced);
            running.filter_map(|node| image.declarations.of(node.id))
        };
        let [mode, dead_after, disk] = self.declared().map(|(name, own)| {
            let differs = others().any(|other| other.value(name).is_some_and(|value| value != own));
            image.agreed(name).filter(|_| differs)
        });
        Self {
            mode: MODES.iter().find(|(word, _)| Some(*word) == mode).map_or(self.mode, |(_, mode)| *mode),
            dead_after: dead_after.map_or(self.dead_after, |ms| ms.parse().ok().map(Duration::from_millis)),
            disk_percent_max: disk.and_then(|percent| percent.parse().ok()).unwrap_or(self.disk_percent_max),
            ..self
        }
    }
}

impl Default for BalancerConfig {
    fn default() -> Self {
        Self {
            mode: None,
            interval: Duration::from_secs(10),
            dead_after: Some(Duration::from_secs(15 * 60)),
            disk_percent_max: 85,
            moves_max: 2,
            bytes_per_second: Some(64 << 20),
        }
    }
}
