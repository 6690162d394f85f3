//! Replication throttles (KIP-73): computes each shard's rate limits from the per-node rates and each topic's
//! list of throttled replicas, and from the balancer's moves.
//!
//! Leaders push records to followers, so a leader enforces both the leader rate and the follower rate. A follower's
//! rate is split evenly among the leader nodes, and then among each node's sending shards. For example, 12 MB/s from 2
//! nodes with 3 sending shards each gives 2 MB/s per shard.
//!
//! This module does no I/O. It runs on each shard core when the metadata changes. Topics are scanned only while some
//! node has a throttle rate.

use highwater_metadata::collect::Collect as _;
use highwater_metadata::image::Topic;
use highwater_metadata::node_config::{FOLLOWER_RATE, LEADER_RATE};
use highwater_metadata::topic_config::{FOLLOWER_THROTTLED, LEADER_THROTTLED, replica_list};
use highwater_shards::front::{Throttle, Throttles};
use highwater_shards::ids::{NodeId, PartitionIndex};
use litemap::LiteMap;

use super::route::Brokers;

pub(super) fn of(brokers: Brokers<'_>) -> Throttles {
    let mut throttles = of_moves(brokers);
    throttles.extend(of_settings(brokers));
    throttles
}

/// Returns the limits of the balancer's moves. A shard has one limit for each follower, so its moves there add up.
fn of_moves(Brokers { image, local_node: this }: Brokers<'_>) -> Throttles {
    let (mut sums, mut own) = (LiteMap::new_vec(), Vec::new());
    for (&id, moving) in &image.balance.moves {
        let led = image.partition(id).filter(|state| state.leader == Some(this));
        let Some((state, rate)) = led.zip(moving.bytes_per_second) else { continue };
        for &follower in &state.adding {
            *sums.entry((image.local_shard(id), follower)).or_insert(0) += rate;
            own.push((id, follower));
        }
    }
    let limit =
        |id, follower| Throttle { leader: None, follower: Some(sums[&(image.local_shard(id), follower)]) };
    own.into_iter().map(|(id, follower)| ((id, follower), limit(id, follower))).collect_tree()
}

fn of_settings(brokers: Brokers<'_>) -> Throttles {
    let Brokers { image, local_node: this } = brokers;
    if image.nodes.values().all(|node| node.config.is_empty()) {
        return Throttles::new();
    }
    let rate = |node, name| image.nodes.get(&node)?.config.get(name)?.parse::<u64>().ok();
    let mut senders: LiteMap<NodeId, Vec<NodeId>> = LiteMap::new();
    let (mut shards, mut own) = (Vec::new(), Vec::new());
    let has_lists = |topic: &Topic| {
        topic.config.contains_key(LEADER_THROTTLED) || topic.config.contains_key(FOLLOWER_THROTTLED)
    };
    for topic in image.topics().filter(|topic| has_lists(topic)) {
        let (leaders, followers) =
            (listed(brokers, topic, LEADER_THROTTLED), listed(brokers, topic, FOLLOWER_THROTTLED));
        for (index, state) in (0..).zip(&topic.partitions) {
            let Some(leader) = state.leader else { continue };
            for &follower in
                state.replicas.iter().filter(|&&node| !state.isr.contains(&node) && image.serves(node))
            {
                let sent = rate(leader, LEADER_RATE).filter(|_| leaders(index, leader));
                let received = rate(follower, FOLLOWER_RATE).filter(|_| followers(index, follower));
                if received.is_some() {
                    add_once(senders.entry(follower).or_default(), leader);
                }
                if leader == this && sent.or(received).is_some() {
                    let id = topic.partition_id(PartitionIndex(index));
                    add_once(&mut shards, image.local_shard(id));
                    own.push((id, follower, sent, received));
                }
            }
        }
    }
    own.into_iter()
        .map(|(id, follower, sent, received)| {
            let part = |rate: u64| (rate / shards.len() as u64).max(1);
            let received = received.map(|rate| rate / senders[&follower].len() as u64);
            ((id, follower), Throttle { leader: sent.map(part), follower: received.map(part) })
        })
        .collect_tree()
}

fn add_once<T: PartialEq>(all: &mut Vec<T>, item: T) {
    if !all.contains(&item) {
        all.push(item);
    }
}

/// Returns a function that tells whether a replica is listed as throttled. `setting` names the topic setting that holds
/// the list. The function takes the replica's partition index and node.
fn listed(brokers: Brokers<'_>, topic: &Topic, setting: &str) -> impl Fn(u32, NodeId) -> bool {
    let list = topic.config.get(setting).map_or("", String::as_str);
    let pairs = replica_list(list).into_iter().flatten();
    let replicas = pairs
        .filter_map(|(index, broker)| Some((index, brokers.node(broker.try_into().ok()?)?)))
        .collect_sorted();
    move |index, node| list == "*" || replicas.binary_search(&(index, node)).is_ok()
}
