//! Hosts one simulated node's control plane, and keeps the state that survives a restart.

use std::collections::BTreeMap;
use std::time::Duration;

use highwater::control::lease::LeaseDurations;
use highwater::control::{Arrivals, Control, ControlConfig, Input, KeepId, Output, Placements, ProposalId};
use highwater::metadata::command::RegisterNode;
use highwater::metadata::declarations::Declaration;
use highwater::metadata::image::{DiskId, Endpoint, FeatureLevel, Incarnation};
use highwater::metadata::placement::Placement;
use highwater::metadata::topic_config::TopicDefaults;
use highwater_shards::handoff::{HandoffNote, ShardPlacements};
use highwater_shards::ids::{NodeId, PartitionId, RegistrationEpoch, ShardId};
use highwater_shards::mail::FromControl;
use highwater_shards::time::Instant;

use super::oracle::MetadataLogOracle;
use crate::checkers::{Violation, broken};

#[derive(Debug)]
pub struct ControlHarness {
    pub id: NodeId,
    pub rack: Option<String>,
    pub address: Endpoint,
    /// Number of the node's incarnation, which grows with each start.
    pub incarnation: u32,
    pub disk: DiskId,
    /// The node's control plane; `None` while the node is down.
    pub control: Option<Control>,
    pub ready: bool,
    /// Whether the node was told to stop.
    pub stopping: bool,
    /// Number of entries of the metadata log that the node has applied. This survives a restart.
    pub applied: usize,
    /// Whether the node has applied the whole metadata log and is waiting for more.
    /// If so, the next append must schedule the delivery of the new entry to this node.
    pub awaits_entry: bool,
    /// The shard that owns each of the node's partitions. This survives a restart.
    placements: BTreeMap<PartitionId, ShardId>,
    /// The notes of handoffs. They survive a restart too.
    arrivals: BTreeMap<PartitionId, HandoffNote>,
    /// An older copy of the placements and the notes, which takes their place when the node ends.
    older: Option<ShardPlacements>,
    /// The id of the node's pending proposal to the metadata log, if any.
    /// A proposal is pending until the node learns its outcome.
    pub proposal: Option<ProposalId>,
    /// The latest term of the metadata log that the node has heard of.
    pub term: u64,
    /// Registration epoch of the last incarnation that stopped cleanly. This survives a restart.
    clean: Option<RegistrationEpoch>,
}

/// An event that the simulation schedules for a node's control plane.
#[derive(Debug)]
pub enum HarnessEvent {
    Input(Input),
    /// A proposal to the metadata log is lost.
    Lost(ProposalId),
    /// The metadata log has another leader, or none.
    Leader {
        term: u64,
        leader: Option<NodeId>,
    },
    /// Completes the disk write that persists ("keeps") changes to the partition-to-shard mapping.
    Keep(KeepId, Placements, Arrivals),
}

/// The control plane settings that the simulation chooses when it starts a node.
#[derive(Clone, Debug)]
pub struct HarnessSettings {
    pub seed: u64,
    pub shards: u16,
    pub lease: LeaseDurations,
    pub slack: Duration,
    pub first_rebalance_delay: Duration,
    pub placement: Placement,
    pub feature_level: FeatureLevel,
    /// What the node's file says about topics. A node without one declares nothing.
    pub file: Option<TopicDefaults>,
}

/// Returns the address at which other nodes reach the node.
/// Ids of disks with different partition logs differ in their upper half.
fn first_disk(node: NodeId) -> DiskId {
    DiskId(u128::from(node.0) << 64)
}

impl ControlHarness {
    pub fn new(id: NodeId) -> Self {
        Self {
            id,
            rack: None,
            address: Endpoint { host: format!("node-{id}"), port: 9093 },
            incarnation: 0,
            disk: first_disk(id),
            control: None,
            ready: false,
            stopping: false,
            applied: 0,
            awaits_entry: false,
            placements: BTreeMap::new(),
            arrivals: BTreeMap::new(),
            older: None,
            proposal: None,
            term: 0,
            clean: None,
        }
    }

    /// Starts a new incarnation of the control plane from what the node's disk holds.
    pub fn start(&mut self, oracle: &MetadataLogOracle, settings: HarnessSettings) {
        self.incarnation += 1;
        self.awaits_entry = false;
        (self.ready, self.stopping, self.proposal, self.term) = (false, false, None, 0);
        let mut image = oracle.image(self.applied).clone();
        for (&partition, &shard) in &self.placements {
            image.put_local_shard(partition, shard);
        }
        let mut seed = [0; 32];
        seed[..8].copy_from_slice(&settings.seed.to_le_bytes());
        let register = RegisterNode {
            node: self.id,
            incarnation: Incarnation(u64::from(self.incarnation)),
            disk: self.disk,
            client: Endpoint { host: format!("node-{}", self.id), port: 9092 },
            cluster: self.address.clone(),
            rack: self.rack.clone(),
            clean_stop: self.clean,
            feature_level: settings.feature_level,
            ..RegisterNode::default()
        };
        let config = ControlConfig {
            register,
            shards: settings.shards,
            defaults: settings.file.clone().unwrap_or_default(),
            lease: settings.lease,
            first_rebalance_delay: settings.first_rebalance_delay,
            placement: settings.placement,
            seed,
        };
        let mut control = Control::new(config, image).with_arrivals(self.arrivals.clone());
        if let Some(file) = &settings.file {
            let mut declaration = Declaration::of(file);
            declaration.bucket = file.has_bucket.then(|| "s3://simulated".to_owned());
            control = control.with_declaration(declaration, false);
        }
        control.set_slack(settings.slack);
        self.control = Some(control);
    }

    /// Returns a copy of a node that is down.
    pub fn copy(&self) -> Self {
        assert!(self.control.is_none(), "a control plane cannot be copied");
        Self {
            rack: self.rack.clone(),
            address: self.address.clone(),
            control: None,
            placements: self.placements.clone(),
            arrivals: self.arrivals.clone(),
            older: self.older.clone(),
            ..*self
        }
    }

    pub fn has_new_disk(&self) -> bool {
        self.disk != first_disk(self.id)
    }

    /// Has the node start next time with nothing but a snapshot of the metadata.
    pub fn replace_disk(&mut self, oracle: &MetadataLogOracle) {
        *self = Self {
            incarnation: self.incarnation,
            disk: DiskId(self.disk.0 + (1 << 96)),
            applied: oracle.len(),
            ..Self::new(self.id)
        };
    }

    pub fn homes(&self) -> ShardPlacements {
        ShardPlacements::new(self.placements.clone(), self.arrivals.clone())
    }

    /// Has the node start next time with the placements and notes that it has now.
    pub fn keep_older_homes(&mut self) {
        self.older = self.older.take().or_else(|| Some(self.homes()));
    }

    pub fn end(&mut self) {
        if let Some(older) = self.older.take() {
            (self.placements, self.arrivals) = (older.placed, older.arrivals);
        }
        self.control = None;
        self.ready = false;
    }

    /// Passes an input to the control plane and returns the outputs. Does nothing if the node is down.
    /// `clock` is the current time on the node's local clock.
    pub fn handle(&mut self, clock: Instant, input: Input) -> Result<Vec<Output>, Violation> {
        let mut outputs = Vec::new();
        let Some(control) = &mut self.control else { return Ok(outputs) };
        control.handle(clock, input);
        while let Some(output) = control.poll_output() {
            match &output {
                Output::Propose { proposal, .. } => {
                    assert_eq!(self.proposal.replace(*proposal), None, "one proposal at a time");
                }
                Output::ToShard { shard, message: FromControl::Delta { assign, .. } } => {
                    let is_early = |id| self.placements.get(id) != Some(shard);
                    if let Some(early) = assign.iter().find(|a| is_early(&a.partition)) {
                        let what =
                            format!("shard {shard} is told of {} before that is kept", early.partition);
                        return Err(broken("I7 revisions", what));
                    }
                }
                Output::Ready => self.ready = true,
                Output::Stopped { clean, .. } => self.clean = clean.or(self.clean),
                Output::Fatal(reason) => {
                    return Err(broken("fatal", format!("node {}: {reason}", self.id)));
                }
                _ => {}
            }
            outputs.push(output);
        }
        control.check_invariants();
        Ok(outputs)
    }

    /// Applies the next entry of the metadata log. Returns the input that tells the control plane of it.
    pub fn next_entry(&mut self, node: usize, oracle: &MetadataLogOracle) -> Option<Input> {
        let (entry, origin) = oracle.entry(self.applied)?.clone();
        self.applied += 1;
        let own = origin
            .filter(|&(at, incarnation, _)| (at, incarnation) == (node, self.incarnation))
            .map(|(.., own)| own);
        if own.is_some() {
            assert_eq!(self.proposal.take(), own, "one proposal at a time");
        }
        let revision = oracle.image(self.applied).revision;
        Some(Input::Committed { revision, proposal: own, entry })
    }

    /// Installs the log's snapshot if the node's next entry is compacted. Returns the input that tells the control plane
    /// of it, and the node's pending proposal if the snapshot includes that.
    pub fn next_snapshot(
        &mut self,
        node: usize,
        oracle: &MetadataLogOracle,
    ) -> Option<(Input, Option<ProposalId>)> {
        let skipped = self.applied..oracle.compacted;
        if skipped.is_empty() {
            return None;
        }
        self.applied = skipped.end;
        let mut origins = skipped.filter_map(|at| oracle.entry(at)?.1);
        let included =
            self.proposal.filter(|&own| origins.any(|origin| origin == (node, self.incarnation, own)));
        Some((Input::Image(Box::new(oracle.image(self.applied).clone())), included))
    }

    /// Applies an event to the host, and returns the resulting input for the control plane.
    /// Returns `None` if the event is a leader announcement from an outdated term.
    pub fn on_event(&mut self, event: HarnessEvent) -> Option<Input> {
        match event {
            HarnessEvent::Input(input) => Some(input),
            HarnessEvent::Lost(proposal) => {
                self.proposal = None;
                Some(Input::ProposalFailed { proposal, reason: "lost".to_owned() })
            }
            HarnessEvent::Leader { term, .. } if term < self.term => None,
            HarnessEvent::Leader { term, leader } => {
                self.term = term;
                Some(Input::Leadership { term, leader })
            }
            HarnessEvent::Keep(id, changes, arrivals) => {
                for (partition, arrival) in arrivals {
                    match arrival {
                        Some(arrival) => drop(self.arrivals.insert(partition, arrival)),
                        None => drop(self.arrivals.remove(&partition)),
                    }
                }
                for (partition, shard) in changes {
                    match shard {
                        Some(shard) => drop(self.placements.insert(partition, shard)),
                        None => drop(self.placements.remove(&partition)),
                    }
                }
                Some(Input::Kept { id })
            }
        }
    }
}
