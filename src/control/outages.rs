//! Works out what the loss of any single node or rack would stop, given the nodes that are up and the replicas that are
//! in sync now. This module is pure.

use std::collections::BTreeSet;
use std::fmt;

use highwater_metadata::image::Image;
use highwater_metadata::topic_config::settings;
use highwater_shards::ids::{NodeId, PartitionIndex};
use highwater_shards::sort;
use litemap::LiteMap;
use serde::{Deserialize, Serialize};

/// Maximum number of topics that an outage names.
const TOPICS_MAX: usize = 3;

/// What fails together.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Domain {
    Rack(String),
    Node(NodeId),
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Outage {
    pub without: Domain,
    /// Whether the voters lose their majority. The leaders' leases then run out, so every partition stops.
    pub stops_all: bool,
    /// Number of partitions that lose their last replica that can be elected.
    pub offline: usize,
    /// Number of other partitions that fall below `min.insync.replicas`.
    pub under_min_isr: usize,
    /// The first topics of these partitions.
    pub topics: Vec<String>,
}

/// Returns the outages that would stop something, the worst first. A rack with one node, or with all, is not listed.
pub fn outages(image: &Image, voters: &BTreeSet<NodeId>) -> Vec<Outage> {
    let mut domains: LiteMap<Domain, BTreeSet<NodeId>> = LiteMap::new();
    for node in image.nodes.values() {
        for domain in node.rack.clone().map(Domain::Rack).into_iter().chain([Domain::Node(node.id)]) {
            domains.entry(domain).or_default().insert(node.id);
        }
    }
    domains.retain(|domain, nodes| {
        matches!(domain, Domain::Node(_)) || (2..image.nodes.len()).contains(&nodes.len())
    });
    let (mut all, mut of_node) = (Vec::new(), LiteMap::<NodeId, Vec<usize>>::new());
    for (without, nodes) in domains {
        nodes.iter().for_each(|node| of_node.entry(*node).or_default().push(all.len()));
        let left = voters.difference(&nodes).filter(|voter| image.serves(**voter)).count();
        let stops_all = left * 2 <= voters.len();
        all.push((Outage { without, stops_all, offline: 0, under_min_isr: 0, topics: Vec::new() }, nodes));
    }
    for topic in image.topics() {
        let isr_min = settings(&topic.config, image).isr_min;
        for (index, state) in (0..).map(PartitionIndex).zip(&topic.partitions) {
            let Some(leader) = state.leader else { continue };
            let isr_min = isr_min.min(state.replicas.len() - state.adding.len());
            let answers =
                image.quorum(topic.partition_id(index)).map_or(1, |it| it.answers_needed(state.isr.len()));
            for &at in BTreeSet::from_iter(state.isr.iter().filter_map(|node| of_node.get(node)).flatten()) {
                let (outage, lost) = &mut all[at];
                let is_left = |node: &&NodeId| !lost.contains(node) && image.serves(**node);
                let holders = || state.isr.iter().chain(&state.elr).filter(is_left);
                let can_elect =
                    || holders().count() >= answers && holders().any(|node| image.can_lead(*node));
                if lost.contains(&leader) && !can_elect() {
                    outage.offline += 1;
                } else if state.isr.len() >= isr_min && state.isr.iter().filter(is_left).count() < isr_min {
                    outage.under_min_isr += 1;
                } else {
                    continue;
                }
                if outage.topics.len() < TOPICS_MAX
                    && outage.topics.last().is_none_or(|last| **last != *topic.name)
                {
                    outage.topics.push(topic.name.to_string());
                }
            }
        }
    }
    let mut all: Vec<Outage> = all.into_iter().map(|(outage, _)| outage).collect();
    all.retain(|outage| outage.stops_all || !outage.topics.is_empty());
    sort::by_key(&mut all, |outage| {
        std::cmp::Reverse((outage.stops_all, outage.offline, outage.under_min_isr))
    });
    all
}

impl Outage {
    /// Describes what stops.
    pub fn effect(&self) -> String {
        if self.stops_all {
            return "everything: the voters lose their majority".into();
        }
        let kinds = [(self.offline, "reads and writes of"), (self.under_min_isr, "writes with acks=all to")];
        let describe =
            |(count, what)| format!("{what} {count} partition{}", if count == 1 { "" } else { "s" });
        let parts: Vec<String> = kinds.into_iter().filter(|(count, _)| *count > 0).map(describe).collect();
        let some = if self.topics.len() < TOPICS_MAX { "" } else { "topics such as " };
        format!("{}, in {some}{}", parts.join(" and "), self.topics.join(", "))
    }
}

impl fmt::Display for Domain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rack(name) => write!(f, "rack {name}"),
            Self::Node(id) => write!(f, "node {id}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use highwater_metadata::image::{NodeInfo, PartitionState, Topic};

    use super::*;

    #[test]
    fn each_node_and_rack_that_would_stop_something_is_named() {
        let mut image = Image::default();
        for (id, rack) in (1..).map(NodeId).zip("aabcd".chars()) {
            image.nodes.insert(id, Arc::new(NodeInfo { id, rack: Some(rack.into()), ..NodeInfo::default() }));
        }
        let state = |nodes: &[u32]| {
            let replicas: Vec<_> = nodes.iter().copied().map(NodeId).collect();
            PartitionState {
                leader: Some(replicas[0]),
                isr: replicas.clone(),
                replicas,
                ..Default::default()
            }
        };
        let partitions = [state(&[1, 2, 3]), state(&[2, 3, 4]), state(&[5])].into_iter().collect();
        let config = Arc::new([("min.insync.replicas".to_owned(), "2".to_owned())].into());
        image.put_topic(Topic { id: Default::default(), name: "t".into(), partitions, config });
        let said = |voters: [u32; 3]| -> Vec<String> {
            let all = outages(&image, &voters.map(NodeId).into());
            all.iter().map(|outage| format!("{}: {}", outage.without, outage.effect())).collect()
        };
        let alone = "node 5: reads and writes of 1 partition, in t";
        assert_eq!(said([1, 2, 3]), ["rack a: everything: the voters lose their majority", alone]);
        assert_eq!(said([1, 3, 4]), [alone, "rack a: writes with acks=all to 1 partition, in t"]);
    }
}
