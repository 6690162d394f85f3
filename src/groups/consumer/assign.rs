//! Computes the target assignment of a consumer-protocol group.
//!
//! This module is pure. Every partition of a topic goes to exactly one of its subscribers.

use std::cell::LazyCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use highwater_shards::ids::TopicId;

use super::topics::TopicSet;
use highwater_metadata::collect::Collect as _;
use highwater_metadata::groups::consumer::{Assignor, Partitions};

/// One member's input to the assignors.
#[derive(Clone, Debug, Default)]
pub struct AssignorMember<'a> {
    pub id: &'a str,
    pub instance: Option<&'a str>,
    pub topics: Rc<TopicSet>,
    /// The member's previous target assignment.
    pub target: Partitions,
}

/// Returns the new target assignment of each member. `topics` gives the partition count of every topic.
pub fn assign(
    assignor: Assignor,
    members: Vec<AssignorMember<'_>>,
    topics: &BTreeMap<TopicId, u32>,
) -> Vec<Partitions> {
    match assignor {
        Assignor::Uniform => uniform(members, topics),
        Assignor::Range => range(&members, topics),
    }
}

/// Balances partition counts across the members, preserving existing assignments where possible.
fn uniform(mut members: Vec<AssignorMember<'_>>, topics: &BTreeMap<TopicId, u32>) -> Vec<Partitions> {
    let mut taken = Partitions::new();
    let mut shares: Vec<Partitions> = Vec::with_capacity(members.len());
    for member in &mut members {
        let mut share = std::mem::take(&mut member.target);
        share.retain(|topic, partitions| {
            let count = topics.get(topic).filter(|_| member.topics.contains(*topic)).copied().unwrap_or(0);
            let taken = taken.entry(*topic).or_default();
            partitions.retain(|&partition| partition < count && taken.insert(partition));
            !partitions.is_empty()
        });
        shares.push(share);
    }
    // A change of one member concerns few topics, so a topic's subscribers are listed only when they are needed.
    let members = &members;
    let list =
        |topic| (0..members.len()).filter(|&at| members[at].topics.contains(topic)).collect::<Vec<_>>();
    let subscribers: Vec<_> = topics.keys().map(|&topic| LazyCell::new(move || list(topic))).collect();
    let mut sizes: Vec<usize> = shares.iter().map(|share| share.values().map(BTreeSet::len).sum()).collect();
    for ((&topic, &count), subscribers) in topics.iter().zip(&subscribers) {
        let taken = taken.entry(topic).or_default();
        for partition in (0..count).filter(|partition| !taken.contains(partition)) {
            let Some(&to) = subscribers.iter().min_by_key(|&&at| sizes[at]) else { break };
            shares[to].entry(topic).or_default().insert(partition);
            sizes[to] += 1;
        }
    }
    // Each move makes the sizes more equal, so this ends.
    let mut has_moved = true;
    while has_moved {
        has_moved = false;
        for (topic, subscribers) in topics.keys().zip(&subscribers) {
            if sizes.iter().max().zip(sizes.iter().min()).is_none_or(|(most, least)| most - least <= 1) {
                return shares;
            }
            while let Some((from, to)) = widest_gap(&shares, &sizes, *topic, subscribers) {
                let partitions = shares[from].get_mut(topic).expect("it has some of the topic");
                let moved = partitions.pop_last().expect("and at least one");
                if partitions.is_empty() {
                    shares[from].remove(topic);
                }
                shares[to].entry(*topic).or_default().insert(moved);
                (sizes[from], sizes[to]) = (sizes[from] - 1, sizes[to] + 1);
                has_moved = true;
            }
        }
    }
    shares
}

/// Picks the subscriber that should give up a partition of `topic`, and the subscriber that should receive it. Returns
/// `(giver, receiver)`, or `None` if no such move would improve the balance.
fn widest_gap(
    shares: &[Partitions],
    sizes: &[usize],
    topic: TopicId,
    subscribers: &[usize],
) -> Option<(usize, usize)> {
    let holders = subscribers.iter().filter(|&&at| shares[at].contains_key(&topic));
    // Of several with the same size, the last one gives.
    let from = *holders.max_by_key(|&&at| sizes[at])?;
    let to = *subscribers.iter().min_by_key(|&&at| sizes[at])?;
    (sizes[from] > sizes[to] + 1).then_some((from, to))
}

/// Splits each topic into contiguous partition ranges, in member order. Static members come first, sorted by instance
/// id, so that they keep their partitions across a restart.
fn range(members: &[AssignorMember<'_>], topics: &BTreeMap<TopicId, u32>) -> Vec<Partitions> {
    let rank =
        |at: usize| (Reverse(members[at].instance.is_some()), members[at].instance, members[at].id, at);
    let order = (0..members.len()).map(rank).collect_sorted();
    let mut shares = vec![Partitions::new(); members.len()];
    for (&topic, &count) in topics {
        let subscribers: Vec<usize> =
            order.iter().map(|&(.., at)| at).filter(|&at| members[at].topics.contains(topic)).collect();
        let Ok(members) = u32::try_from(subscribers.len()) else { continue };
        let mut next = 0;
        for (place, at) in (0..).zip(subscribers) {
            let len = count / members + u32::from(place < count % members);
            if len > 0 {
                shares[at].insert(topic, (next..next + len).collect_tree());
            }
            next += len;
        }
    }
    shares
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: TopicId = TopicId(1);
    const B: TopicId = TopicId(2);

    fn partitions(all: &[(TopicId, &[u32])]) -> Partitions {
        all.iter().map(|(topic, partitions)| (*topic, partitions.iter().copied().collect())).collect()
    }

    fn member<'a>(id: &'a str, topics: &[TopicId], target: &[(TopicId, &[u32])]) -> AssignorMember<'a> {
        AssignorMember {
            id,
            topics: Rc::new(topics.iter().copied().collect()),
            target: partitions(target),
            instance: None,
        }
    }

    fn sizes(shares: &[Partitions]) -> Vec<usize> {
        shares.iter().map(|share| share.values().map(BTreeSet::len).sum()).collect()
    }

    #[test]
    fn g16_uniform_balances_and_moves_few() {
        let topics = BTreeMap::from([(A, 4), (B, 1)]);
        let alone = assign(Assignor::Uniform, vec![member("m", &[A, B], &[])], &topics);
        assert_eq!(alone, [partitions(&[(A, &[0, 1, 2, 3]), (B, &[0])])]);
        let two = vec![member("m", &[A, B], &[(A, &[0, 1, 2, 3]), (B, &[0])]), member("n", &[A, B], &[])];
        let shares = assign(Assignor::Uniform, two, &topics);
        assert_eq!(shares, [partitions(&[(A, &[0, 1]), (B, &[0])]), partitions(&[(A, &[2, 3])])]);
        // One member is gone, and the others keep what they have.
        let left = vec![member("m", &[A, B], &[(A, &[0, 1])]), member("n", &[A, B], &[(A, &[2, 3])])];
        let shares = assign(Assignor::Uniform, left, &topics);
        assert!(shares[0][&A].contains(&0) && shares[0][&A].contains(&1) && shares[1][&A].len() == 2);
        // More members than partitions.
        let many: Vec<_> = ["a", "b", "c", "d", "e", "f"].map(|id| member(id, &[A], &[])).into();
        assert_eq!(sizes(&assign(Assignor::Uniform, many, &BTreeMap::from([(A, 4)]))), [1, 1, 1, 1, 0, 0]);
    }

    #[test]
    fn uniform_respects_different_subscriptions() {
        let topics = BTreeMap::from([(A, 4), (B, 4)]);
        let members =
            vec![member("m", &[A, B], &[(A, &[0, 1, 2, 3]), (B, &[0, 1, 2, 3])]), member("n", &[B], &[])];
        let shares = assign(Assignor::Uniform, members, &topics);
        assert_eq!(shares, [partitions(&[(A, &[0, 1, 2, 3])]), partitions(&[(B, &[0, 1, 2, 3])])]);
        // Two had the same partition, and one has a partition that is gone.
        let members = vec![member("m", &[A], &[(A, &[0, 9])]), member("n", &[A], &[(A, &[0])])];
        let shares = assign(Assignor::Uniform, members, &BTreeMap::from([(A, 2)]));
        assert_eq!(shares, [partitions(&[(A, &[0])]), partitions(&[(A, &[1])])]);
    }

    #[test]
    fn g16_range_gives_the_same_partitions_of_every_topic() {
        let topics = BTreeMap::from([(A, 3), (B, 3)]);
        let mut members = vec![member("a", &[A, B], &[]), member("b", &[A, B], &[])];
        let shares = assign(Assignor::Range, members.clone(), &topics);
        let (two, one) = (partitions(&[(A, &[0, 1]), (B, &[0, 1])]), partitions(&[(A, &[2]), (B, &[2])]));
        assert_eq!(shares, [two.clone(), one.clone()]);
        members[1].instance = Some("z");
        assert_eq!(assign(Assignor::Range, members, &topics), [one, two]);
    }
}
