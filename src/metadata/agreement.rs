//! Reads the nodes' declarations: which defaults are in force, who differs, and what each node can serve.
//!
//! This module is pure. [`Image::why_cannot_serve`] runs when entries are applied, so a change needs a new feature level.

use std::collections::{BTreeMap, BTreeSet};

use highwater_shards::ids::NodeId;

use crate::declarations::{
    DURABILITY, Declaration, Declarations, Disagreement, PARTITIONS, RACK_AWARE, REPLICATION_FACTOR,
};
use crate::image::{FeatureLevel, Image, Topic};
use crate::mirrors::NO_SOURCES;
use crate::placement::Placement;
use crate::services::service_of;
use crate::topic_config::{self, TopicDefaults, is_tiered};

impl Declaration {
    /// Describes a node that has these defaults, can compress, and runs no service.
    pub fn of(defaults: &TopicDefaults) -> Self {
        let mut settings = defaults.settings.clone();
        settings.insert(PARTITIONS.to_owned(), defaults.partitions.to_string());
        settings.insert(REPLICATION_FACTOR.to_owned(), defaults.replication_factor.to_string());
        Self {
            settings,
            bucket: defaults.has_bucket.then(String::new),
            services: BTreeSet::new(),
            compresses: true,
            batch_bytes_limit: defaults.batch_bytes_limit,
        }
    }

    /// Returns the value of a setting in the node's file.
    pub fn value(&self, name: &str) -> Option<&str> {
        value_in(&self.settings, name)
    }
}

impl Declarations {
    /// Returns the value of a setting in the file of each node that has one.
    pub fn values<'a>(&'a self, name: &str) -> Vec<(NodeId, &'a str)> {
        self.nodes.iter().filter_map(|(node, (_, of))| Some((*node, of.value(name)?))).collect()
    }
}

impl Image {
    /// Returns the default of a setting on which the members have agreed.
    #[doc(hidden)]
    pub fn agreed(&self, name: &str) -> Option<&str> {
        value_in(self.declarations.agreed.as_ref()?, name)
    }

    /// Like [`Self::agreed`], for a number or a flag.
    #[doc(hidden)]
    pub fn agreed_as<T: std::str::FromStr>(&self, name: &str) -> Option<T> {
        self.agreed(name)?.parse().ok()
    }

    /// Returns this node's rules of placement, but the agreed one for racks.
    #[doc(hidden)]
    pub fn agreed_placement(&self, own: Placement) -> Placement {
        Placement { rack_aware: self.agreed_as(RACK_AWARE).unwrap_or(own.rack_aware), ..own }
    }

    /// Returns the defaults in which files differ from each other or from what is in force.
    #[doc(hidden)]
    pub fn disagreements(&self) -> Vec<Disagreement> {
        let of_name = |name: &str| {
            let (agreed, outranking) = (self.agreed(name)?, self.cluster_config.get(name));
            let in_force = outranking.map_or(agreed, String::as_str);
            let files = self.declarations.values(name);
            // A file that leaves a setting to Kafka's tools does not contradict them. But an older release may have stored
            // `replicated` there, which a file cannot take back.
            let may_defer = outranking.is_some() && name != DURABILITY;
            let differs = |value: &str| {
                value != in_force && !(may_defer && topic_config::built_in(name) == Some(value))
            };
            let nodes: Vec<(NodeId, String)> = files
                .iter()
                .filter(|(_, value)| differs(value))
                .map(|(node, value)| (*node, (*value).to_owned()))
                .collect();
            (!nodes.is_empty()).then(|| Disagreement {
                name: name.to_owned(),
                in_force: in_force.to_owned(),
                is_outranked: outranking.is_some(),
                is_unanimous: files.len() == self.nodes.len()
                    && files.iter().all(|file| file.1 == files[0].1),
                nodes,
            })
        };
        let mut names = self.declarations.names();
        names.insert(DURABILITY);
        names.into_iter().filter_map(of_name).collect()
    }

    /// Whether nodes differ in their largest batch, and all support the level that allows it, which is not reached yet.
    #[doc(hidden)]
    pub fn awaits_unequal_batch_limits(&self) -> bool {
        let all = &self.declarations;
        self.feature_level < FeatureLevel::SPACE
            && all.nodes.values().any(|(_, declared)| declared.batch_bytes_limit != all.batch_bytes_limit)
            && self.supported_level() >= FeatureLevel::SPACE
    }

    /// Whether the node cannot reach the sources of mirrors, while another one can.
    #[doc(hidden)]
    pub fn lacks_sources(&self, node: NodeId) -> bool {
        let (all, lacks) = (&self.declarations, |of: &Declaration| of.services.contains(NO_SOURCES));
        all.of(node).is_some_and(lacks) && all.nodes.values().any(|(_, other)| !lacks(other))
    }

    /// Whether such a node may still lead copies, and all nodes support the level that ends this.
    #[doc(hidden)]
    pub fn awaits_sourceless_nodes(&self) -> bool {
        self.feature_level < FeatureLevel::RECOPIES
            && !self.mirrors.specs.is_empty()
            && self.nodes.keys().any(|node| self.lacks_sources(*node))
            && self.supported_level() >= FeatureLevel::RECOPIES
    }

    /// Whether the node has all that the topic needs. A node that has declared nothing counts as having it.
    #[doc(hidden)]
    pub fn can_serve(&self, node: NodeId, topic: &Topic) -> bool {
        self.why_cannot_serve(node, topic).is_none()
    }

    /// Returns what the node lacks for the topic, in words that follow "it". A service or a codec that no node has is no
    /// reason, because the topic has to be somewhere.
    #[doc(hidden)]
    pub fn why_cannot_serve(&self, node: NodeId, topic: &Topic) -> Option<&'static str> {
        let (all, declared) = (&self.declarations, self.declarations.of(node)?);
        let others = || all.nodes.values().map(|(_, other)| other);
        let lacks_service = |service: &str| {
            !declared.services.contains(service) && others().any(|other| other.services.contains(service))
        };
        if self.feature_level < FeatureLevel::SPACE && declared.batch_bytes_limit != all.batch_bytes_limit {
            Some("differs from the other nodes in its largest batch (`storage.journal_file_bytes`)")
        } else if declared.bucket.is_none() && is_tiered(&topic.config) {
            Some("has no bucket (`storage.remote.url`)")
        } else if declared.bucket != all.bucket && is_tiered(&topic.config) {
            Some("has another bucket than the cluster (`storage.remote.url`)")
        } else if service_of(topic).is_some_and(lacks_service) {
            Some("does not run the topic's service")
        } else if !declared.compresses
            && others().any(|other| other.compresses)
            && topic_config::needs_codecs(topic, self)
        {
            Some("was built without the feature `compression`")
        } else if self.feature_level >= FeatureLevel::RECOPIES
            && self.mirrors.is_read_only(topic.id)
            && self.lacks_sources(node)
        {
            Some("cannot reach the source of the topic's mirror (`mirror.sources_dir`)")
        } else {
            None
        }
    }
}

pub(crate) fn value_in<'a>(settings: &'a BTreeMap<String, String>, name: &str) -> Option<&'a str> {
    settings.get(name).map(String::as_str).or_else(|| topic_config::built_in(name))
}
