//! Distributes the partitions of this node over its shards.
//!
//! A leader serves the clients, so it costs its shard more than a follower does. The partitions of each preferred
//! leader are therefore spread separately. That also spreads the leaderships that this node takes over when another one
//! fails. The choice does not depend on which node makes it, so nodes with the same partitions and the same number of
//! shards give a partition the same shard number, and need few streams between them.
//!
//! In a larger cluster each node has other partitions. There a partition has a *favourite* shard that follows from the
//! metadata alone, and gets it unless that shard is well above the average already.
//!
//! This module runs on the control core, and is pure and deterministic.

use highwater_shards::ids::{NodeId, PartitionId, PartitionIndex, ShardId};
use highwater_shards::sort;
use litemap::LiteMap;

use crate::reservations::Reservations;
use highwater_metadata::image::{Image, PartitionState, Topic};

/// The preferred leader of a partition, or `None` if the metadata does not have the partition.
type PreferredLeader = Option<NodeId>;

/// Spreads neighbouring numbers over all 64 bits (Fibonacci hashing).
const FIBONACCI_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

/// How many partitions each shard of this node owns.
#[derive(Clone, Debug)]
pub struct ShardLoad {
    owned: Vec<usize>,
    /// The same counts for the partitions of each preferred leader.
    by_leader: LiteMap<PreferredLeader, Vec<usize>>,
}

impl ShardLoad {
    fn new(shards: usize) -> Self {
        Self { owned: vec![0; shards], by_leader: LiteMap::new() }
    }

    /// Counts the partitions that `image` places on each shard. Ignores shards that no longer exist.
    pub fn of(image: &Image, shards: u16) -> Self {
        let mut load = Self::new(usize::from(shards));
        for (partition, shard) in image.local_shards().filter(|(_, shard)| shard.0 < shards) {
            load.add(shard, leader_in(image, partition));
        }
        load
    }

    /// Counts a partition as `new` has it instead of as `old` had it. It may have left this node, or have another
    /// preferred leader.
    pub fn recount(&mut self, partition: PartitionId, old: &Image, new: &Image) {
        if let Some(shard) = old.local_shard(partition) {
            self.remove(shard, leader_in(old, partition));
        }
        if let Some(shard) = new.local_shard(partition) {
            self.add(shard, leader_in(new, partition));
        }
    }

    /// Chooses a shard for each of the topic's partitions that has a replica on `node` and no shard yet.
    pub fn place(&mut self, topic: &Topic, node: NodeId, image: &Image) -> Vec<(PartitionId, ShardId)> {
        self.place_within(topic, (node, image), &Reservations::default(), |_| None)
    }

    /// Like [`Self::place`]. A partition for which `last` names a shard goes there.
    pub(crate) fn place_within(
        &mut self,
        topic: &Topic,
        (node, image): (NodeId, &Image),
        reservations: &Reservations,
        last: impl Fn(PartitionId) -> Option<ShardId>,
    ) -> Vec<(PartitionId, ShardId)> {
        let shards = self.owned.len();
        let (mut of_topic, mut homeless, mut ranks) = (Self::new(shards), Vec::new(), LiteMap::new_vec());
        for (index, state) in (0..).map(PartitionIndex).zip(&topic.partitions) {
            let (id, leader) = (topic.partition_id(index), leader_of(state));
            // Each leader's partitions go round the shards, from a start of their own.
            let start = (topic.id.0 as u64 ^ u64::from(leader.unwrap_or_default().0))
                .wrapping_mul(FIBONACCI_MULTIPLIER)
                >> 40;
            let rank: &mut usize = ranks.entry(leader).or_insert(start as usize);
            *rank += 1;
            let favourite =
                (state.replicas.len() > 1 && state.replicas.len() < image.nodes.len()).then_some(*rank);
            match image.local_shard(id) {
                Some(shard) => of_topic.add(shard, leader),
                None if state.replicas.contains(&node) => homeless.push((id, leader, favourite)),
                None => {}
            }
        }
        let own = homeless.iter().filter(|(_, leader, _)| *leader == Some(node)).count();
        let all = self.owned.iter().sum::<usize>() + homeless.len();
        let led = self.of_leader(Some(node)).iter().sum::<usize>() + own;
        // With few partitions there are few streams anyway, and each counts for the balance.
        let most = |count: usize| if all < 2 * shards { 0 } else { (count * 5).div_ceil(4 * shards) };
        let place = |(id, leader, favourite): (PartitionId, PreferredLeader, Option<usize>)| {
            let allows = |shard: ShardId| reservations.allows(&topic.name, id.index, shard);
            let has_room = |&at: &usize| {
                self.owned[at] < most(all) && (leader != Some(node) || self.led(leader, at) < most(led))
            };
            let favourite = favourite.map(|rank| rank % shards).filter(has_room).map(shard_at);
            let shard = last(id).or(favourite.filter(|&shard| allows(shard)));
            let shard = shard.unwrap_or_else(|| self.emptiest(&of_topic, leader, allows));
            of_topic.add(shard, leader);
            self.add(shard, leader);
            (id, shard)
        };
        homeless.into_iter().map(place).collect()
    }

    /// Returns the partitions that are where the `reservations` do not let them be, each with a better shard.
    pub(crate) fn misplaced(
        &self,
        image: &Image,
        reservations: &Reservations,
    ) -> Vec<(PartitionId, ShardId)> {
        let (mut after, none, mut moves) = (self.clone(), Self::new(self.owned.len()), Vec::new());
        for (id, shard) in image.local_shards() {
            let Some(topic) = image.topic_by_id(id.topic) else { continue };
            let allows = |shard: ShardId| reservations.allows(&topic.name, id.index, shard);
            if !allows(shard) {
                let to = after.emptiest(&none, leader_in(image, id), allows);
                after.add(to, leader_in(image, id));
                moves.push((id, to));
            }
        }
        moves
    }

    /// Returns the fewest moves after which the shards differ by one at most in the partitions that `node` prefers to
    /// lead, and then in all, as far as the `reservations` allow.
    pub fn evened(
        image: &Image,
        (node, shards): (NodeId, u16),
        reservations: &Reservations,
    ) -> Vec<(PartitionId, ShardId)> {
        let (mut load, mut moves) = (Self::of(image, shards), Vec::new());
        for of_leaders in [true, false] {
            let is_chosen =
                |(id, _): &(PartitionId, ShardId)| (leader_in(image, *id) == Some(node)) == of_leaders;
            let mut left: Vec<_> = image.local_shards().filter(is_chosen).collect();
            let count =
                |load: &Self, at: usize| if of_leaders { load.led(Some(node), at) } else { load.owned[at] };
            // The fullest shards give first, so that no partition moves twice.
            for level in (2..=(0..load.owned.len()).map(|at| count(&load, at)).max().unwrap_or(0)).rev() {
                left.retain(|&(id, from)| {
                    let (from, Some(topic)) = (usize::from(from.0), image.topic_by_id(id.topic)) else {
                        return false;
                    };
                    if count(&load, from) < level {
                        return true;
                    }
                    let allowed = (0..load.owned.len())
                        .filter(|&at| reservations.allows(&topic.name, id.index, shard_at(at)));
                    let to = allowed.min_by_key(|&at| (count(&load, at), load.owned[at]));
                    if let Some(to) = to.filter(|&to| count(&load, to) + 1 < count(&load, from)) {
                        load.remove(shard_at(from), leader_in(image, id));
                        load.add(shard_at(to), leader_in(image, id));
                        moves.push((id, shard_at(to)));
                    }
                    false
                });
            }
        }
        sort::by_key(&mut moves, |(id, _)| *id);
        moves
    }

    /// Chooses a shard for each of the sorted `partitions`, wherever they were before.
    pub fn deal(partitions: &[PartitionId], image: &Image, shards: u16) -> Vec<ShardId> {
        let mut load = Self::new(usize::from(shards));
        let mut dealt = Vec::with_capacity(partitions.len());
        for topic in partitions.chunk_by(|one, next| one.topic == next.topic) {
            let mut of_topic = Self::new(usize::from(shards));
            dealt.extend(topic.iter().map(|id| load.choose(&mut of_topic, leader_in(image, *id))));
        }
        dealt
    }

    fn choose(&mut self, topic: &mut Self, leader: PreferredLeader) -> ShardId {
        let shard = self.emptiest(topic, leader, |_| true);
        topic.add(shard, leader);
        self.add(shard, leader);
        shard
    }

    /// Picks the shard with the fewest partitions of this leader, first within the topic and then overall. Ties go to
    /// the fewest partitions of any leader, in the same order, and then to the lowest shard id.
    fn emptiest(&self, topic: &Self, leader: PreferredLeader, allows: impl Fn(ShardId) -> bool) -> ShardId {
        let allowed = (0..self.owned.len()).filter(|&at| allows(shard_at(at)));
        let key =
            |&at: &usize| (topic.led(leader, at), self.led(leader, at), topic.owned[at], self.owned[at]);
        shard_at(allowed.min_by_key(key).expect("reservations leave each partition a shard"))
    }

    fn led(&self, leader: PreferredLeader, at: usize) -> usize {
        self.by_leader.get(&leader).map_or(0, |counts| counts[at])
    }

    fn remove(&mut self, shard: ShardId, leader: PreferredLeader) {
        self.owned[usize::from(shard.0)] -= 1;
        self.of_leader(leader)[usize::from(shard.0)] -= 1;
    }

    fn add(&mut self, shard: ShardId, leader: PreferredLeader) {
        self.owned[usize::from(shard.0)] += 1;
        self.of_leader(leader)[usize::from(shard.0)] += 1;
    }

    fn of_leader(&mut self, leader: PreferredLeader) -> &mut [usize] {
        self.by_leader.entry(leader).or_insert_with(|| vec![0; self.owned.len()])
    }
}

fn shard_at(at: usize) -> ShardId {
    ShardId(u16::try_from(at).expect("shards are counted in 16 bits"))
}

/// Returns the preferred leader, as it is once any reassignment is complete. The present leader would mislead, because a
/// node that starts leads nothing.
fn leader_of(state: &PartitionState) -> PreferredLeader {
    state.replicas.iter().copied().find(|node| !state.removing.contains(node))
}

fn leader_in(image: &Image, partition: PartitionId) -> PreferredLeader {
    leader_of(image.partition(partition)?)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use highwater_shards::ids::TopicId;

    use super::*;

    fn topic(id: u128, replicas: &[NodeId], partitions: usize) -> Topic {
        let state = PartitionState {
            leader: replicas.first().copied(),
            replicas: replicas.to_vec(),
            isr: replicas.to_vec(),
            ..PartitionState::default()
        };
        Topic {
            id: TopicId(id),
            name: format!("t{id}").into(),
            partitions: (0..partitions).map(|_| state.clone()).collect(),
            config: Arc::default(),
        }
    }

    fn owned(image: &Image, topic: &Topic, shards: u16) -> Vec<usize> {
        let mut counts = vec![0; usize::from(shards)];
        for index in 0..topic.partitions.len() {
            let id = topic.partition_id(PartitionIndex(index as u32));
            counts[usize::from(image.local_shard(id).expect("placed").0)] += 1;
        }
        counts
    }

    #[test]
    fn topics_and_the_node_as_a_whole_are_balanced_over_shards() {
        let mut image = Image::default();
        let mut load = ShardLoad::of(&image, 3);
        for id in 1..=30 {
            let topic = topic(id, &[NodeId(1)], id as usize % 7 + 1);
            image.put_topic(topic.clone());
            for (partition, shard) in load.place(&topic, NodeId(1), &image) {
                image.put_local_shard(partition, shard);
            }
            let counts = owned(&image, &topic, 3);
            let (min, max) = (counts.iter().min().unwrap(), counts.iter().max().unwrap());
            assert!(max - min <= 1, "topic {id}: {counts:?}");
        }
        assert_eq!(ShardLoad::of(&image, 3).owned, load.owned);
        let (min, max) = (load.owned.iter().min().unwrap(), load.owned.iter().max().unwrap());
        assert!(max - min <= 1, "{:?}", load.owned);
    }

    /// Creates topics of the given sizes on three nodes that take turns as preferred leaders, and places them on `node`.
    /// Nobody leads, as after a restart.
    fn placed_on(node: NodeId, shards: u16, sizes: &[usize]) -> (Image, ShardLoad) {
        let mut image = Image::default();
        let mut load = ShardLoad::of(&image, shards);
        let mut turns = 0..;
        for (id, &size) in (1..).zip(sizes) {
            let state = |turn: u32| PartitionState {
                replicas: (turn..turn + 3).map(|n| NodeId((n % 3 + 1) as _)).collect(),
                ..PartitionState::default()
            };
            let topic =
                Topic { partitions: turns.by_ref().take(size).map(state).collect(), ..topic(id, &[], 0) };
            image.put_topic(topic.clone());
            for (partition, shard) in load.place(&topic, node, &image) {
                image.put_local_shard(partition, shard);
            }
        }
        (image, load)
    }

    fn spread(counts: &[usize]) -> usize {
        counts.iter().max().unwrap() - counts.iter().min().unwrap()
    }

    #[test]
    fn leaders_are_balanced_and_replicas_have_the_same_shard_number() {
        let mixed: Vec<usize> = (0..40).map(|n| n * 7 % 23 + 1).collect();
        for shards in [3, 4, 15, 63] {
            for sizes in [&[36][..], &[1; 200], &[3; 50], &mixed] {
                let (image, _) = placed_on(NodeId(1), shards, sizes);
                let load = ShardLoad::of(&image, shards);
                assert_eq!(load.by_leader.len(), 3);
                assert!(load.by_leader.values().all(|led| spread(led) <= 1), "{sizes:?}: {load:?}");
                assert!(spread(&load.owned) <= 2, "{sizes:?}: {load:?}");
                assert!(placed_on(NodeId(2), shards, sizes).0.local_shards().eq(image.local_shards()));
                let (partitions, placed): (Vec<_>, Vec<_>) = image.local_shards().unzip();
                assert_eq!(ShardLoad::deal(&partitions, &image, shards), placed);
            }
        }
    }

    #[test]
    fn counts_follow_a_new_preferred_leader_and_a_replica_that_leaves() {
        let (old, mut load) = placed_on(NodeId(1), 2, &[6]);
        let mut new = old.clone();
        new.put_topic(topic(1, &[NodeId(3), NodeId(1)], 6));
        let (leaving, _) = old.local_shards().next().unwrap();
        new.remove_local_shard(leaving);
        old.local_shards().for_each(|(partition, _)| load.recount(partition, &old, &new));
        assert_eq!(load.owned, [2, 3]);
        assert_eq!(Vec::from_iter(load.by_leader.values().cloned()), [[0, 0], [0, 0], [2, 3]]);
    }

    #[test]
    fn partitions_of_other_nodes_get_no_shard_and_placed_ones_stay() {
        let mut image = Image::default();
        let mine = topic(1, &[NodeId(1)], 3);
        image.put_local_shard(mine.partition_id(PartitionIndex(1)), ShardId(0));
        let mut load = ShardLoad::of(&image, 2);
        assert_eq!(load.place(&topic(2, &[NodeId(9)], 4), NodeId(1), &image), []);
        let placed = load.place(&mine, NodeId(1), &image);
        let id = |index| mine.partition_id(PartitionIndex(index));
        assert_eq!(placed, [(id(0), ShardId(1)), (id(2), ShardId(0))]);
    }
}
