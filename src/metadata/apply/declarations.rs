//! Applies a node's declaration, and decides when the members have agreed on a default.
//!
//! This module runs on the control core, and is pure and deterministic.

use std::collections::BTreeMap;
use std::sync::Arc;

use highwater_shards::ids::{NodeId, RegistrationEpoch};
use litemap::LiteMap;

use crate::agreement::value_in;
use crate::declarations::{Declaration, keeping_most};
use crate::delta::Delta;
use crate::image::{FeatureLevel, Image};
use crate::request::Refusal;
use crate::topic_config::{self, CLUSTER_WIDE};

const ISR_MIN: &str = "min.insync.replicas";

impl Image {
    pub(super) fn declare(
        &mut self,
        node: NodeId,
        epoch: RegistrationEpoch,
        new: &Declaration,
        delta: &mut Delta,
    ) -> Result<(), Refusal> {
        self.registered_node(node, epoch)?;
        self.set_feature_level(self.feature_level.max(FeatureLevel::DECLARATIONS), delta)?;
        if let Some((_, old)) = self.declarations.nodes.insert(node, (epoch, Arc::new(new.clone()))) {
            let names = old.settings.keys().chain(new.settings.keys());
            self.declarations
                .changed
                .extend(names.filter(|name| old.value(name) != new.value(name)).cloned());
        }
        delta.nodes.insert(node);
        self.choose_batch_limit();
        self.choose_bucket();
        self.agree(node, delta);
        Ok(())
    }

    /// Forgets a removed node. The files that are left may then all agree, though nobody has decided on their value.
    pub(super) fn forget_declaration(&mut self, node: NodeId) {
        self.declarations.nodes.remove(&node);
        self.declarations.changed.clear();
        self.choose_batch_limit();
        self.choose_bucket();
    }

    fn choose_batch_limit(&mut self) {
        let mut weights: LiteMap<u32, u64> = LiteMap::new();
        for (node, (_, declaration)) in &self.declarations.nodes {
            *weights.entry(declaration.batch_bytes_limit).or_default() +=
                1 + u64::from(self.load_of(*node).replicas);
        }
        let present = self.declarations.batch_bytes_limit;
        let most = weights.into_iter().max_by_key(|&(limit, weight)| (weight, limit == present));
        self.declarations.batch_bytes_limit = most.map_or(0, |(limit, _)| limit);
    }

    /// Takes the bucket that most members have. While a topic is tiered, the one that has its records stays if a member
    /// still has it.
    fn choose_bucket(&mut self) {
        let mut members: LiteMap<&String, usize> = LiteMap::new();
        for bucket in self.declarations.nodes.values().filter_map(|(_, declared)| declared.bucket.as_ref()) {
            *members.entry(bucket).or_default() += 1;
        }
        let is_in_use =
            members.len() > 1 && self.topics().any(|topic| topic_config::is_tiered(&topic.config));
        let most = members.into_iter().max_by_key(|&(bucket, count)| {
            let is_present = Some(bucket) == self.declarations.bucket.as_ref();
            (is_present && is_in_use, count, is_present)
        });
        self.declarations.bucket = most.map(|(bucket, _)| bucket.clone());
    }

    /// Puts those defaults in force on which the members agree now. The node `heard` runs, though it may still be fenced.
    pub(super) fn agree(&mut self, heard: NodeId, delta: &mut Delta) {
        let declarations = &self.declarations;
        if self.nodes.keys().any(|node| declarations.of(*node).is_none()) {
            return;
        }
        let all_run = self
            .nodes
            .values()
            .all(|node| (!node.fenced || node.id == heard) && declarations.is_current(node.id, node.epoch));
        let is_open = declarations.agreed.is_none() || self.topic_count() == 0;
        let (mut agreed, mut changed) = (BTreeMap::new(), declarations.changed.clone());
        for name in declarations.names() {
            let files = declarations.values(name);
            let is_unanimous =
                || files.len() == self.nodes.len() && files.iter().all(|file| file.1 == files[0].1);
            let is_new = all_run && is_unanimous() && changed.remove(name);
            let value = match self.agreed(name) {
                Some(value) if !is_open && !is_new => Some(value),
                // A higher minimum than topics have had could stop their producers.
                None if name == ISR_MIN && self.topic_count() > 0 && !is_unanimous() => {
                    value_in(&self.cluster_config, name)
                }
                _ => keeping_most(name, files.iter().map(|(_, value)| *value)),
            };
            if let Some(value) = value.filter(|value| topic_config::built_in(name) != Some(value)) {
                agreed.insert(name.to_owned(), value.to_owned());
            }
        }
        let mut cluster_config = BTreeMap::clone(&self.cluster_config);
        if declarations.agreed.is_none() {
            // Below this level, a controller copies these from its file, where they would outrank all files for good.
            let is_in_a_file = |name: &str, value: &String| {
                declarations.nodes.values().any(|(_, declared)| declared.settings.get(name) == Some(value))
            };
            cluster_config
                .retain(|name, value| !(CLUSTER_WIDE.contains(&name.as_str()) && is_in_a_file(name, value)));
        }
        self.declarations.changed = changed;
        if self.declarations.agreed.as_deref() != Some(&agreed) {
            self.change_defaults(delta, |image| {
                image.declarations.agreed = Some(Arc::new(agreed));
                image.cluster_config = Arc::new(cluster_config);
            });
        }
    }
}
