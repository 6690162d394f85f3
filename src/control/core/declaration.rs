//! Declares this node's defaults and abilities to the cluster.
//!
//! This module runs on the control core and is pure.

use std::cell::Cell;

use highwater_metadata::command::Command;
use highwater_metadata::declarations::{DURABILITY, Declaration};
use highwater_metadata::image::{FeatureLevel, Image};
use highwater_metadata::topic_config::CLUSTER_WIDE;
use highwater_shards::ids::{NodeId, Revision};

use crate::liveness::LastContactReport;

#[derive(Debug)]
pub(super) struct OwnDeclaration {
    node: NodeId,
    declaration: Declaration,
    is_standalone: bool,
    /// The members of the metadata log, while this node leads it. One that has not registered may run an older release.
    members: Vec<NodeId>,
    /// A revision that is known to hold the declaration. Comparing it after each input would cost more than most inputs.
    stored_at: Cell<Option<Revision>>,
}

impl OwnDeclaration {
    pub fn new(node: NodeId, declaration: Declaration, is_standalone: bool) -> Self {
        Self { node, declaration, is_standalone, members: Vec::new(), stored_at: Cell::new(None) }
    }

    pub fn change(&mut self, change: impl FnOnce(&mut Declaration)) {
        change(&mut self.declaration);
        self.stored_at.set(None);
    }

    pub fn on_heard(&mut self, heard: &LastContactReport) {
        self.members = heard.silent.iter().map(|(node, _)| *node).chain([self.node]).collect();
    }

    pub fn on_leader_changed(&mut self) {
        self.members.clear();
    }

    /// Returns the command that stores this node's declaration, if that is due.
    pub fn command(&self, image: &Image, leads: bool) -> Option<Command> {
        if self.stored_at.get() == Some(image.revision) {
            return None;
        }
        let (node, epoch) = (self.node, image.nodes.get(&self.node)?.epoch);
        let stored = &image.declarations;
        if stored.is_current(node, epoch) && stored.of(node) == Some(&self.declaration) {
            self.stored_at.set(Some(image.revision));
            return None;
        }
        let may_raise = || match self.is_standalone {
            // Its file is the only one, so it keeps the way back to older releases unless the metadata needs a copy.
            true => {
                CLUSTER_WIDE.iter().any(|name| self.declaration.settings.contains_key(*name))
                    || image.cluster_config.get(DURABILITY).is_some_and(|word| word != "fsync")
            }
            false => {
                !self.members.is_empty() && self.members.iter().all(|node| image.nodes.contains_key(node))
            }
        };
        let is_due = image.feature_level >= FeatureLevel::DECLARATIONS
            || (leads && may_raise() && image.supported_level() >= FeatureLevel::DECLARATIONS);
        is_due.then(|| Command::Declare { node, epoch, declaration: self.declaration.clone() })
    }
}
