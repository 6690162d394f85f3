//! Finds the groups that have members at the source, and what those consume.

use std::collections::BTreeSet;

use bytes::Buf;
use highwater_kafka::errors::ErrorCode;
use highwater_kafka::messages::consumer_describe::ConsumerGroupDescribeRequest;
use highwater_kafka::messages::groups::{DescribeGroupsRequest, ListedGroup};

use crate::codes::check;
use crate::{Peer, Result, World};

const DESCRIBED_AT_ONCE: usize = 64;

/// A group's name, and its topics. Those are unknown during a rebalance, and for some protocols.
pub type LiveGroup = (String, Option<BTreeSet<String>>);

/// A source before Kafka 2.6 lists no states.
pub fn may_have_members(state: &str) -> bool {
    !matches!(state, "Empty" | "Dead")
}

/// `listed` are groups of `broker`.
pub async fn live(world: &impl World, broker: &Peer, listed: &[&ListedGroup]) -> Result<Vec<LiveGroup>> {
    let (mut live, mut classic, mut consumer) = (Vec::new(), Vec::new(), Vec::new());
    for group in listed.iter().filter(|group| may_have_members(&group.group_state)) {
        match &*group.group_type.to_lowercase() {
            "" | "classic" => classic.push(group.group_id.clone()),
            "consumer" => consumer.push(group.group_id.clone()),
            _ => live.push((group.group_id.clone(), None)),
        }
    }
    for some in classic.chunks(DESCRIBED_AT_ONCE) {
        let request = DescribeGroupsRequest { groups: some.into(), ..Default::default() };
        for group in world.call(broker, 0..=5, request).await?.groups {
            if is_described(group.error_code)? && !group.members.is_empty() {
                let each = group.members.iter().map(|member| subscription(&member.member_metadata));
                let topics = each.collect::<Option<Vec<_>>>().filter(|_| group.protocol_type == "consumer");
                live.push((group.group_id, topics.map(|topics| topics.into_iter().flatten().collect())));
            }
        }
    }
    for some in consumer.chunks(DESCRIBED_AT_ONCE) {
        let request = ConsumerGroupDescribeRequest { group_ids: some.into(), ..Default::default() };
        for group in world.call(broker, 0..=1, request).await?.groups {
            if is_described(group.error_code)? && !group.members.is_empty() {
                let topics = group.members.into_iter().flat_map(|member| {
                    let assigned =
                        member.target_assignment.topic_partitions.into_iter().map(|of| of.topic_name);
                    assigned.chain(member.subscribed_topic_names)
                });
                live.push((group.group_id, Some(topics.collect())));
            }
        }
    }
    Ok(live)
}

fn is_described(code: i16) -> Result<bool> {
    if code == ErrorCode::GroupIdNotFound.wire() {
        return Ok(false);
    }
    check(code).map(|()| true).map_err(|why| format!("the source does not describe a group: {why}"))
}

/// Reads the topics from the metadata of a classic consumer.
fn subscription(mut bytes: &[u8]) -> Option<Vec<String>> {
    let (_version, count) = (bytes.try_get_i16().ok()?, bytes.try_get_u32().ok()?);
    let topic = |_| {
        let len = bytes.try_get_u16().ok()?;
        String::from_utf8(bytes.split_off(..usize::from(len))?.into()).ok()
    };
    (0..count).map(topic).collect()
}
