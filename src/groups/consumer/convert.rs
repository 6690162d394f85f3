//! Converts a live group between the classic and consumer protocols, without stopping its members (KIP-848).
//!
//! This module does no I/O. A group uses the consumer protocol as long as any of its members uses that protocol.

use std::sync::Arc;

use bytes::Bytes;

use super::plain;
use crate::subscription::{Assignment, PartitionsByTopicName, Subscription, encode_assignment};
use highwater_metadata::collect::Collect as _;
use highwater_metadata::groups::consumer::{
    Assigned, ClassicProtocols, ConsumerGroup, ConsumerMember, Partitions,
};
use highwater_metadata::groups::{CONSUMER, ClassicGroup, ClassicMember};
use highwater_metadata::image::Image;

/// Resolves topic names to ids, and omits partitions that no longer exist.
pub fn partitions_of(image: &Image, named: &PartitionsByTopicName) -> Partitions {
    let mut partitions = Partitions::new();
    for (name, indexes) in named {
        let Some(topic) = image.topic(name) else { continue };
        let exists = |index: &u32| (*index as usize) < topic.partitions.len();
        let indexes = indexes.iter().filter_map(|&index| u32::try_from(index).ok()).filter(exists);
        partitions.entry(topic.id).or_default().extend(indexes);
    }
    partitions.retain(|_, indexes| !indexes.is_empty());
    partitions
}

/// Encodes `partitions` as a classic-protocol assignment for the member that sent `subscription`.
pub fn encode(image: &Image, subscription: &[u8], partitions: &Partitions) -> Bytes {
    let named = partitions.iter().filter_map(|(&id, indexes)| {
        let indexes = indexes.iter().filter_map(|&index| i32::try_from(index).ok());
        Some((image.topic_by_id(id)?.name.to_string(), indexes.collect()))
    });
    encode_assignment(&Subscription::decode(subscription).unwrap_or_default(), &named.collect())
}

/// Converts a classic group to the consumer protocol, so that a consumer-protocol member can join. Returns `None` if
/// its members are not consumers, or if a client-side assignor attached user data to their assignments.
pub fn to_consumer(image: &Image, group: &ClassicGroup) -> Option<ConsumerGroup> {
    if group.protocol_type != CONSUMER {
        return None;
    }
    let epoch = group.generation;
    let mut converted = ConsumerGroup { epoch, target_epoch: epoch, ..ConsumerGroup::default() };
    for member in &group.members {
        let subscription = Subscription::decode(&member.subscription)?;
        let assignment = Assignment::decode(&member.assignment)?;
        if assignment.has_user_data {
            return None;
        }
        let target = partitions_of(image, &assignment.partitions);
        let assigned: Assigned = target
            .iter()
            .map(|(&topic, all)| (topic, all.iter().map(|&p| (p, epoch)).collect_tree()))
            .collect_tree();
        // What the member had before may still be in its hands, until it joins again.
        let mut revoking = partitions_of(image, &subscription.owned);
        revoking.retain(|topic, all| {
            all.retain(|partition| !target.get(topic).is_some_and(|target| target.contains(partition)));
            !all.is_empty()
        });
        let new = ConsumerMember {
            instance: member.instance.clone(),
            rack: subscription.rack,
            client_id: member.client_id.clone(),
            client_host: member.client_host.clone(),
            rebalance_timeout_ms: member.rebalance_timeout_ms,
            topics: subscription.topics.into_iter().collect_tree(),
            epoch,
            previous_epoch: epoch,
            assigned,
            revoking,
            target,
            classic: Some(ClassicProtocols {
                session_timeout_ms: member.session_timeout_ms,
                protocols: vec![(group.protocol.clone(), member.subscription.clone())],
            }),
            ..ConsumerMember::default()
        };
        converted.members.insert(member.id.clone(), Arc::new(new));
    }
    Some(converted)
}

/// Converts a consumer-protocol group to a classic group. All of its members must use the classic protocol.
pub fn to_classic(image: &Image, group: &ConsumerGroup) -> ClassicGroup {
    let all = || group.members.values().filter_map(|member| member.classic.as_ref());
    let is_common = |name: &String| all().all(|classic| classic.protocols.iter().any(|(n, _)| n == name));
    let mut names = all().flat_map(|classic| &classic.protocols).map(|(name, _)| name);
    let protocol = names.find(|name| is_common(name)).cloned().unwrap_or_default();
    let member = |(id, member): (&String, &Arc<ConsumerMember>)| {
        let classic = member.classic.clone().unwrap_or_default();
        let found = classic.protocols.into_iter().find(|(name, _)| *name == protocol);
        let subscription = found.map(|(_, subscription)| subscription).unwrap_or_default();
        ClassicMember {
            id: id.clone(),
            instance: member.instance.clone(),
            client_id: member.client_id.clone(),
            client_host: member.client_host.clone(),
            session_timeout_ms: classic.session_timeout_ms,
            rebalance_timeout_ms: member.rebalance_timeout_ms,
            assignment: encode(image, &subscription, &plain(&member.assigned)),
            subscription,
        }
    };
    ClassicGroup {
        // No member has heard of a later epoch, so members that were up to date can still commit.
        generation: group.target_epoch,
        protocol_type: CONSUMER.to_owned(),
        leader: group.members.keys().next().cloned().unwrap_or_default(),
        since_ms: group.since_ms,
        members: group.members.iter().map(member).collect(),
        protocol,
    }
}
