//! All decisions of a cluster of coordinators, as one state machine that Raft replicates. This module is pure.
//!
//! The *holders* of a partition are its ISR and its ELR. Each of them has had every committed entry: a replica that
//! leaves the ISR is forgotten only when a running leader confirms an ISR of the minimum size, and nothing is committed
//! before that. A holder whose node has restarted, or whose log has failed, is *doubted*: it may have lost entries.
//!
//! The types are stored in postcard's encoding, so only variants may be added, at the end.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use highwater_metadata::election::{Rules, Target, settle};
use highwater_metadata::image::{NodeInfo, PartitionState};
use highwater_raft::StateMachine;
use highwater_shards::ids::NodeId;
use serde::{Deserialize, Serialize};

use crate::replica_state::{Assignment, NO_LEADER};

/// With this minimum, the rules of the ELR forget no holder.
const FORGETS_NONE: usize = usize::MAX;

/// The nodes and partitions of a cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ClusterState {
    /// The number of commands that were applied.
    pub revision: u64,
    /// The nodes that have ever registered.
    pub nodes: BTreeMap<NodeId, NodeRecord>,
    /// The partitions by their numbers.
    pub partitions: BTreeMap<u64, PartitionRecord>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct NodeRecord {
    /// Tells the node's processes apart.
    pub run: u64,
    pub address: SocketAddr,
    pub is_fenced: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct PartitionRecord {
    /// The revision of the last change that nodes act on.
    pub changed: u64,
    pub version: u32,
    pub epoch: u32,
    pub leader: Option<NodeId>,
    pub replicas: Vec<NodeId>,
    pub isr: Vec<NodeId>,
    pub isr_min: u32,
    pub elr: Vec<NodeId>,
    /// A subset of `elr`.
    doubted: Vec<NodeId>,
    /// What members of the ELR have told in this version.
    told: BTreeMap<NodeId, LogEnd>,
    /// The replicas delete their entries before this offset.
    pub start: u64,
}

/// The greater of two is the better log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct LogEnd {
    pub last_epoch: Option<u32>,
    pub end: u64,
}

/// A change of a [`ClusterState`]. One that names an older version or run is ignored.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Command {
    /// A process has started, or denies that it is dead. A new one opens its logs only after this.
    Register { node: NodeId, run: u64, address: SocketAddr },
    /// A process is dead, or stops.
    Fence { node: NodeId, run: u64 },
    /// Adds a partition, unless it exists.
    Create { partition: u64, replicas: Vec<NodeId>, isr_min: u32 },
    /// A node has closed a log that failed or hung. It opens the log again only after this.
    Withdraw { partition: u64, node: NodeId },
    /// A leader changes or confirms its ISR.
    AlterIsr { partition: u64, version: u32, isr: Vec<NodeId> },
    /// A member of the ELR, which follows nobody, tells how its log ends. It may have waited long enough for the others.
    Tell { partition: u64, version: u32, node: NodeId, log: LogEnd, has_waited: bool },
    /// Raises the offset before which the replicas delete.
    Trim { partition: u64, start: u64 },
}

impl StateMachine for ClusterState {
    type Command = Command;
    /// The revision that has the command.
    type Answer = u64;

    fn apply(&mut self, command: Command) -> u64 {
        self.revision += 1;
        match command {
            Command::Register { node, run, address } => {
                let before = self.nodes.insert(node, NodeRecord { run, address, is_fenced: false });
                let has_restarted = before.is_none_or(|before| before.run != run);
                // What a fenced node has told was ignored, so it is asked again.
                self.withdraw_all(node, has_restarted, |record| has_restarted || record.leader.is_none());
            }
            Command::Fence { node, run } => {
                if let Some(known) =
                    self.nodes.get_mut(&node).filter(|known| known.run == run && !known.is_fenced)
                {
                    known.is_fenced = true;
                    self.withdraw_all(node, false, |_| true);
                }
            }
            Command::Create { partition, replicas, isr_min } => {
                // The logs may have entries already, so the first leader is elected like any other.
                let (elr, doubted, changed) = (replicas.clone(), replicas.clone(), self.revision);
                let new = PartitionRecord { changed, replicas, isr_min, elr, doubted, ..Default::default() };
                self.partitions.entry(partition).or_insert(new);
            }
            Command::Withdraw { partition, node } => {
                self.change(partition, |record| record.withdraw(node, true))
            }
            Command::AlterIsr { partition, version, mut isr } => {
                // A refusal is a new version too, which ends the leader's wait for it.
                isr.retain(|node| self.is_live(*node));
                self.change(partition, |record| {
                    if record.version == version && record.leader.is_some_and(|leader| isr.contains(&leader))
                    {
                        record.settle(isr, record.isr_min as usize);
                    }
                });
            }
            Command::Tell { partition, version, node, log, has_waited } => {
                let is_live = self.is_live(node);
                self.change(partition, |record| {
                    if is_live && record.version == version && record.is_asked(node) {
                        record.told.insert(node, log);
                        record.elect(has_waited);
                    }
                });
            }
            Command::Trim { partition, start } => {
                self.change(partition, |record| record.start = record.start.max(start));
            }
        }
        self.revision
    }
}

impl ClusterState {
    /// Returns the state without the partitions that have not changed since the revision `seen`.
    pub fn changes_since(&self, seen: u64) -> Self {
        let changed = self.partitions.iter().filter(|(_, record)| record.changed > seen);
        let partitions = changed.map(|(id, record)| (*id, record.clone())).collect();
        Self { revision: self.revision, nodes: self.nodes.clone(), partitions }
    }

    pub(crate) fn is_live(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|known| !known.is_fenced)
    }

    fn change(&mut self, partition: u64, change: impl FnOnce(&mut PartitionRecord)) {
        let Some(record) = self.partitions.get_mut(&partition) else { return };
        let before = (record.version, record.start);
        change(record);
        if (record.version, record.start) != before {
            record.changed = self.revision;
        }
    }

    fn withdraw_all(&mut self, node: NodeId, is_doubted: bool, concerns: impl Fn(&PartitionRecord) -> bool) {
        for record in self.partitions.values_mut() {
            if record.replicas.contains(&node) && concerns(record) {
                record.withdraw(node, is_doubted);
                record.changed = self.revision;
            }
        }
    }
}

impl PartitionRecord {
    pub(crate) fn assignment(&self) -> Assignment {
        let Self { version, epoch, isr_min, .. } = *self;
        let leader = self.leader.unwrap_or(NO_LEADER);
        Assignment { version, epoch, leader, replicas: self.replicas.clone(), isr: self.isr.clone(), isr_min }
    }

    /// Whether the election waits to hear how the log of `node` ends.
    pub(crate) fn is_asked(&self, node: NodeId) -> bool {
        self.leader.is_none() && self.elr.contains(&node)
    }

    pub(crate) fn has_enough_replicas(&self) -> bool {
        self.isr.len() >= self.replicas.len().min(self.isr_min as usize)
    }

    /// Whether the ISR could commit without some holders. The leader must confirm it first, which shows that the ISR has
    /// not crashed together with them.
    pub(crate) fn is_unconfirmed(&self) -> bool {
        self.leader.is_some() && !self.elr.is_empty() && self.has_enough_replicas()
    }

    /// Takes `node` out of the ISR. The new epoch voids what it has acknowledged, even if it was not in there yet.
    fn withdraw(&mut self, node: NodeId, is_doubted: bool) {
        self.settle(self.isr.iter().copied().filter(|member| *member != node).collect(), FORGETS_NONE);
        self.epoch += 1;
        if is_doubted && self.elr.contains(&node) && !self.doubted.contains(&node) {
            self.doubted.push(node);
        }
    }

    /// Elects the best log, once one of those that were told must have all committed entries.
    fn elect(&mut self, has_waited: bool) {
        let trusted =
            self.told.iter().filter(|(node, _)| !self.doubted.contains(node)).map(|(_, log)| log).max();
        // One log may be lost, but not two.
        let are_enough = self.told.len() == self.elr.len() || (self.told.len() >= 2 && has_waited);
        let Some(&best) = trusted.or(self.told.values().max().filter(|_| are_enough)) else { return };
        let equals = self.replicas.iter().copied().filter(|node| self.told.get(node) == Some(&best));
        self.settle(equals.collect(), FORGETS_NONE);
        self.epoch = self.epoch.max(best.last_epoch.unwrap_or(0)).saturating_add(1);
    }

    /// Begins a version with this ISR. The controller's rules choose the leader among it (R25), and the ELR (R26).
    fn settle(&mut self, isr: Vec<NodeId>, isr_min: usize) {
        let old = PartitionState {
            leader: self.leader,
            replicas: self.replicas.clone(),
            isr: self.isr.clone(),
            elr: self.elr.clone(),
            ..PartitionState::default()
        };
        let fit = Arc::new(NodeInfo::default());
        let nodes = isr.iter().map(|node| (*node, Arc::clone(&fit))).collect();
        let rules = Rules { isr_min, unclean: false, nodes: &nodes };
        let new = settle(&old, Target { isr, ..Target::of(&old) }, &rules).unwrap_or(old);
        assert_eq!(new.leader.is_none(), new.isr.is_empty(), "every member of the ISR can lead");
        self.leader = new.leader;
        self.isr = new.isr;
        self.elr = new.elr;
        self.doubted.retain(|node| self.elr.contains(node));
        self.told.clear();
        self.version += 1;
    }
}
