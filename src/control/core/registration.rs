//! This node's registration in the metadata, and the commands that keep it current. This module is pure.

use highwater_metadata::balance::BalanceChange;
use highwater_metadata::command::{Command, RegisterNode};
use highwater_metadata::image::{FeatureLevel, Image, Incarnation, NodeInfo};
use highwater_metadata::listeners::Advertised;
use highwater_shards::ids::NodeId;
use highwater_shards::time::{Instant, LogLimit};

use crate::io::ControlFatal;

#[derive(Debug)]
pub(super) struct OwnRegistration {
    node: NodeId,
    incarnation: Incarnation,
    /// Whether this node has registered with the cluster since it started. Once this is true, a node missing from the
    /// metadata knows that it was removed.
    is_registered: bool,
    /// The named listeners that this node advertises.
    listeners: Vec<Advertised>,
    listeners_logged: LogLimit,
    /// The nodes with which this one has just founded the cluster, until the metadata says that the cluster is new.
    founders: Option<Vec<NodeId>>,
}

impl OwnRegistration {
    pub fn new(register: &RegisterNode) -> Self {
        Self {
            node: register.node,
            incarnation: register.incarnation,
            is_registered: false,
            listeners: Vec::new(),
            listeners_logged: LogLimit::default(),
            founders: None,
        }
    }

    pub fn set_listeners(&mut self, listeners: Vec<Advertised>) {
        self.listeners = listeners;
    }

    pub fn on_founded(&mut self, founders: Vec<NodeId>) {
        self.founders = Some(founders);
    }

    pub fn on_registered(&mut self) {
        self.is_registered = true;
    }

    pub fn node(&self) -> NodeId {
        self.node
    }

    pub fn is_registered(&self) -> bool {
        self.is_registered
    }

    /// Returns the committed registration for this node's id. The registration may belong to another incarnation.
    pub fn committed<'a>(&self, image: &'a Image) -> Option<&'a NodeInfo> {
        image.nodes.get(&self.node).map(AsRef::as_ref)
    }

    /// Returns the committed registration, if it belongs to this incarnation.
    pub fn of_this_incarnation<'a>(&self, image: &'a Image) -> Option<&'a NodeInfo> {
        self.committed(image).filter(|info| info.incarnation == self.incarnation)
    }

    /// Whether the cluster has other nodes that could take over from this node.
    pub fn has_other_nodes(&self, image: &Image) -> bool {
        self.is_registered && image.nodes.keys().any(|node| *node != self.node)
    }

    /// Follows a change of the metadata. Fails if this node was removed from the cluster, or if a newer process has
    /// registered with the same node id.
    pub fn on_image(&mut self, image: &Image) -> Result<(), ControlFatal> {
        match self.committed(image).map(|info| info.incarnation) {
            Some(incarnation) if incarnation == self.incarnation => self.is_registered = true,
            Some(incarnation) if self.is_registered && incarnation > self.incarnation => {
                return Err(ControlFatal::Superseded { incarnation });
            }
            None if self.is_registered => return Err(ControlFatal::Removed),
            _ => {}
        }
        Ok(())
    }

    /// Returns the command that unfences this node, if it is fenced.
    pub fn unfence(&self, image: &Image) -> Option<Command> {
        let epoch = self.committed(image).filter(|this| this.fenced)?.epoch;
        Some(Command::UnfenceNode { node: self.node, epoch })
    }

    /// Returns the command that stores this node's listeners. Returns `None` if they are already stored, or if some
    /// node does not support the command.
    pub fn advertise_listeners(&mut self, now: Instant, image: &Image) -> Option<Command> {
        let epoch = self.committed(image).filter(|this| this.listeners != self.listeners)?.epoch;
        let Some(old) = image.nodes.values().find(|node| node.feature_level < FeatureLevel::LISTENERS) else {
            return Some(Command::SetListeners { node: self.node, epoch, listeners: self.listeners.clone() });
        };
        if self.listeners_logged.is_due(now) {
            tracing::warn!(
                "clients can use only the listener PLAINTEXT until node {} is upgraded or removed",
                old.id
            );
        }
        None
    }

    /// Returns the command that switches the balancer of a new cluster on, once all founders are known to support it.
    pub fn enable_balancer_for_new_cluster(&mut self, image: &Image) -> Option<Command> {
        let Image { nodes, balance, .. } = image;
        let is_over =
            || balance.is_on_by_default || nodes.values().any(|it| it.feature_level < FeatureLevel::BALANCE);
        self.founders.take_if(|_| is_over());
        let are_known = self.founders.as_ref()?.iter().all(|founder| nodes.contains_key(founder));
        are_known.then_some(Command::Balance(BalanceChange::Enable { by_default: true }))
    }
}
