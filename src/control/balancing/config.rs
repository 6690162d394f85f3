//! The settings of the balancer.

use std::time::Duration;

use serde::{Deserialize, Serialize};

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

/// The key `cluster.balance` and the section `cluster.balancer`. Those of the controller count.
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
