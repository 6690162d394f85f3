//! Declares this node's defaults and abilities to the cluster, and follows the defaults on which the members agree.
//!
//! This module runs on the control core and is pure.

use std::time::Duration;

use highwater_metadata::command::Command;
use highwater_metadata::declarations::{
    DURABILITY, Declaration, OFFSETS_RETENTION_MS, TRANSACTIONAL_ID_EXPIRY_MS,
};
use highwater_metadata::image::FeatureLevel;
use highwater_metadata::topic_config::CLUSTER_WIDE;
use highwater_shards::ids::NodeId;

use super::Control;

#[derive(Debug)]
pub(super) struct OwnDeclaration {
    declaration: Declaration,
    is_standalone: bool,
    /// The members of the metadata log, while this node leads it. One that has not registered may run an older release.
    pub members: Vec<NodeId>,
}

impl Control {
    /// Has the node declare itself. It then raises the feature level for that, once all members support it.
    ///
    /// Call this after the limits of groups and transactions are set.
    #[doc(hidden)]
    #[must_use]
    pub fn with_declaration(mut self, mut declaration: Declaration, is_standalone: bool) -> Self {
        let expiry = self.transactions.expiry.map(|idle| (TRANSACTIONAL_ID_EXPIRY_MS, idle));
        for (name, time) in expiry.into_iter().chain([(OFFSETS_RETENTION_MS, self.groups.offsets_retention)])
        {
            declaration.settings.entry(name.to_owned()).or_insert_with(|| time.as_millis().to_string());
        }
        self.declaration = Some(OwnDeclaration { declaration, is_standalone, members: Vec::new() });
        self.follow_agreed_defaults();
        self
    }

    /// Changes the declaration, after the configuration was reloaded.
    #[doc(hidden)]
    pub fn change_declaration(&mut self, change: impl FnOnce(&mut Declaration)) {
        if let Some(own) = &mut self.declaration {
            change(&mut own.declaration);
        }
    }

    /// Returns the command that stores this node's declaration, if that is due.
    pub(super) fn declare(&self) -> Option<Command> {
        let (own, node, epoch) = (self.declaration.as_ref()?, self.node(), self.own_registration()?.epoch);
        let stored = &self.image.declarations;
        if stored.is_current(node, epoch) && stored.of(node) == Some(&own.declaration) {
            return None;
        }
        let may_raise = || match own.is_standalone {
            // Its file is the only one, so it keeps the way back to older releases unless the metadata needs a copy.
            true => {
                CLUSTER_WIDE.iter().any(|name| own.declaration.settings.contains_key(*name))
                    || self.image.cluster_config.get(DURABILITY).is_some_and(|word| word != "fsync")
            }
            false => {
                !own.members.is_empty() && own.members.iter().all(|node| self.image.nodes.contains_key(node))
            }
        };
        let is_due = self.image.feature_level >= FeatureLevel::DECLARATIONS
            || (self.leads() && may_raise() && self.image.supported_level() >= FeatureLevel::DECLARATIONS);
        is_due.then(|| Command::Declare { node, epoch, declaration: own.declaration.clone() })
    }

    /// Gives the coordinators the agreed times in place of those in this node's file.
    pub(super) fn follow_agreed_defaults(&mut self) {
        let agreed = |name| self.image.agreed(name)?.parse().ok().map(Duration::from_millis);
        if let Some(retention) = agreed(OFFSETS_RETENTION_MS) {
            self.groups.offsets_retention = retention;
        }
        if let Some(idle) = agreed(TRANSACTIONAL_ID_EXPIRY_MS) {
            self.transactions.expiry = Some(idle);
        }
    }
}
