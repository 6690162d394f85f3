//! What each node has declared of its config file and its program, and the defaults on which the members have agreed.
//!
//! This module is pure. Its types are stored, and [`keeping_most`] runs when entries are applied, so a change of either
//! needs a new feature level.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::collect::Collect as _;
use crate::stored_map::{read_small_map, write_small_map};
use highwater_shards::ids::{NodeId, RegistrationEpoch};
use litemap::LiteMap;
use serde::{Deserialize, Serialize};

/// The partition count of a topic whose request names none.
pub const PARTITIONS: &str = "num.partitions";
/// The replication factor of a topic whose request names none.
pub const REPLICATION_FACTOR: &str = "default.replication.factor";
/// How long the offsets of an empty group are kept.
pub const OFFSETS_RETENTION_MS: &str = "offsets.retention.ms";
/// How long an idle transactional id is kept.
pub const TRANSACTIONAL_ID_EXPIRY_MS: &str = "transactional.id.expiration.ms";
/// The number of voters of the metadata log, or `auto`.
pub const VOTERS: &str = "cluster.raft.voters";
/// What an acknowledgement waits for.
pub const DURABILITY: &str = "highwater.durability";
/// How long a partition remembers an idle producer.
pub const PRODUCER_ID_EXPIRY_MS: &str = "producer.id.expiration.ms";
/// Whether a topic is created when a client first asks for it.
pub const AUTO_CREATE: &str = "auto.create.topics.enable";
/// The partition count of such a topic.
pub const AUTO_CREATE_PARTITIONS: &str = "kafka.auto_create_partitions";
/// Whether the replicas of a partition are spread over racks.
pub const RACK_AWARE: &str = "cluster.placement.rack_aware";
/// How long objects stay in the bucket after their records were deleted.
pub const DELETE_DELAY_MS: &str = "storage.remote.delete_delay_ms";

/// What a node tells the cluster after each start.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Declaration {
    /// The defaults in its file. A topic setting that is left out has its built-in default.
    pub settings: BTreeMap<String, String>,
    /// The bucket of tiered topics, without credentials.
    pub bucket: Option<String>,
    /// The services that its program runs.
    pub services: BTreeSet<String>,
    /// Whether its program can compress records.
    pub compresses: bool,
    /// The largest batch that it takes from a producer. Below feature level 15, all nodes need the same limit.
    pub batch_bytes_limit: u32,
}

impl Declaration {
    /// Returns an upper bound of the encoded length, in bytes.
    pub(crate) fn weight(&self) -> usize {
        let settings = self.settings.iter().flat_map(|(name, value)| [name, value]);
        16 + settings.chain(&self.bucket).chain(&self.services).map(|text| text.len() + 3).sum::<usize>()
    }
}

/// The members' declarations, and what follows from them.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Declarations {
    /// Each node's last declaration, with the registration in which it was made.
    #[serde(serialize_with = "write_small_map", deserialize_with = "read_small_map")]
    pub(crate) nodes: LiteMap<NodeId, (RegistrationEpoch, Arc<Declaration>)>,
    /// The defaults that are in force in place of each node's file. `None` until all members have declared theirs.
    pub(crate) agreed: Option<Arc<BTreeMap<String, String>>>,
    /// The settings that a member has changed since they were agreed, and since the last removal of a member.
    pub(crate) changed: BTreeSet<String>,
    /// The [`Declaration::batch_bytes_limit`] of the nodes that held most replicas at the last declaration.
    pub(crate) batch_bytes_limit: u32,
    /// The cluster's bucket. It stays for as long as a member has it.
    pub(crate) bucket: Option<String>,
}

impl Declarations {
    /// Returns the node's last declaration, which may be from before its latest start.
    pub fn of(&self, node: NodeId) -> Option<&Declaration> {
        self.nodes.get(&node).map(|(_, declaration)| declaration.as_ref())
    }

    /// Whether the node has declared itself in the registration `epoch`.
    pub fn is_current(&self, node: NodeId, epoch: RegistrationEpoch) -> bool {
        self.nodes.get(&node).is_some_and(|(made_in, _)| *made_in == epoch)
    }

    /// Returns the names of the settings that any file or the agreement has.
    pub fn names(&self) -> BTreeSet<&str> {
        let files = self.nodes.values().map(|(_, declaration)| &declaration.settings);
        files.chain(self.agreed.as_deref()).flat_map(BTreeMap::keys).map(String::as_str).collect_tree()
    }
}

/// A default that some member's file has, and that is not in force.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Disagreement {
    pub name: String,
    /// The value that the cluster uses.
    pub in_force: String,
    /// Whether that value was set with Kafka's tools, which outrank all files.
    pub is_outranked: bool,
    /// The nodes whose files have another value, each with that value.
    pub nodes: Vec<(NodeId, String)>,
    /// Whether all members' files have the same value.
    pub is_unanimous: bool,
}

/// Returns that value of a setting under which a topic keeps and promises most.
pub(crate) fn keeping_most<'a>(name: &str, values: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let values = Vec::from_iter(values);
    // Each policy removes what the other keeps, so only one that all files have applies. That may be none.
    if name == "cleanup.policy" && values.iter().any(|value| *value != values[0]) {
        let is_common = |policy: &&str| values.iter().all(|value| value.contains(policy));
        return Some(["compact", "delete"].into_iter().find(is_common).unwrap_or(""));
    }
    let rank = |value: &str| match (name, value) {
        (DURABILITY, "fsync") | ("unclean.leader.election.enable" | AUTO_CREATE, "false") => 1.0,
        // A balancer that is in doubt moves nothing.
        ("cluster.balance", "off") => 3.0,
        ("cluster.balance", "advise") => 2.0,
        ("cluster.balance", "auto") => 1.0,
        // That is three or five.
        (VOTERS, "auto") => 4.0,
        // A negative limit is none.
        _ => value.parse().map_or(0.0, |number: f64| if number < 0.0 { f64::INFINITY } else { number }),
    };
    values.into_iter().max_by(|a, b| rank(a).total_cmp(&rank(b)).then_with(|| a.cmp(b)))
}
