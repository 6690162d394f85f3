//! The network of a cluster: which nodes run, and which of them can reach each other and the controller.

use std::time::Duration;

use highwater_shards::ids::NodeId;
use highwater_shards::time::Instant;

/// Converts the index of a node, which is counted from 0, to its id, which is counted from 1.
pub fn node_id(place: usize) -> NodeId {
    NodeId(u32::try_from(place).expect("few nodes") + 1)
}

pub fn index_of(node: NodeId) -> usize {
    node.0 as usize - 1
}

/// Whether a node runs, and since when.
#[derive(Clone, Copy, Debug)]
pub struct ProcessState {
    pub up: bool,
    /// Whether an operator keeps it from starting.
    pub is_kept_down: bool,
    /// Number of the node's incarnation, counted from 1.
    pub incarnation: u32,
    /// Start of this incarnation.
    pub born: Instant,
    /// The value of the node's monotonic clock when this incarnation started.
    pub uptime: Duration,
    /// End of the node's last pause. Until then, the node does not run.
    pub paused_until: Instant,
}

#[derive(Debug)]
pub struct SimNet {
    nodes: Vec<ProcessState>,
    /// Number of active faults that block traffic from one node to another, as `cuts[from][to]`. This is a count
    /// because faults can overlap. The last row and the last column are for the controller.
    cuts: Vec<Vec<u32>>,
    /// Additional latency on the path from one node to another, as `lags[from][to]`.
    lags: Vec<Vec<Duration>>,
}

impl SimNet {
    pub fn new(nodes: usize) -> Self {
        let down = ProcessState {
            up: false,
            is_kept_down: false,
            incarnation: 0,
            born: Instant::ZERO,
            uptime: Duration::ZERO,
            paused_until: Instant::ZERO,
        };
        let ways = nodes + 1;
        Self {
            nodes: vec![down; nodes],
            cuts: vec![vec![0; ways]; ways],
            lags: vec![vec![Duration::ZERO; ways]; ways],
        }
    }

    /// Like `clone_from`, which would allocate if it were derived.
    pub fn copy_from(&mut self, other: &Self) {
        self.nodes.clone_from(&other.nodes);
        self.cuts.clone_from(&other.cuts);
        self.lags.clone_from(&other.lags);
    }

    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Returns the pseudo node index of the controller, for use as a `from` or `to` argument.
    pub fn controller(&self) -> usize {
        self.nodes.len()
    }

    pub fn node(&self, node: usize) -> &ProcessState {
        &self.nodes[node]
    }

    pub fn node_mut(&mut self, node: usize) -> &mut ProcessState {
        &mut self.nodes[node]
    }

    pub fn cut(&mut self, from: usize, to: usize) {
        self.cuts[from][to] += 1;
    }

    pub fn reconnect(&mut self, from: usize, to: usize) {
        self.cuts[from][to] = self.cuts[from][to].saturating_sub(1);
    }

    pub fn reconnect_all(&mut self) {
        self.cuts.iter_mut().for_each(|to| to.fill(0));
        self.end_lags();
    }

    pub fn set_lag(&mut self, from: usize, to: usize, lag: Duration) {
        self.lags[from][to] = lag;
    }

    pub fn end_lags(&mut self) {
        self.lags.iter_mut().for_each(|to| to.fill(Duration::ZERO));
    }

    pub fn lag(&self, from: usize, to: usize) -> Duration {
        self.lags[from][to]
    }

    pub fn is_open(&self, from: usize, to: usize) -> bool {
        self.cuts[from][to] == 0
    }

    /// Whether the node is up and not paused.
    pub fn runs(&self, node: usize, now: Instant) -> bool {
        self.nodes[node].up && self.nodes[node].paused_until <= now
    }

    pub fn is_incarnation(&self, node: usize, incarnation: u32) -> bool {
        self.nodes[node].up && self.nodes[node].incarnation == incarnation
    }

    /// Returns what the node's monotonic clock reads at `now`.
    pub fn clock(&self, node: usize, now: Instant) -> Instant {
        Instant::ZERO + self.nodes[node].uptime + now.since(self.nodes[node].born)
    }

    /// Returns how much longer the node is paused; zero if it is not.
    pub fn pause_left(&self, node: usize, now: Instant) -> Duration {
        self.nodes[node].paused_until.max(now).since(now)
    }
}
