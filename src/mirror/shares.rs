//! Copies the start offsets of the source's share groups. What they have acknowledged beyond those, no source tells.

use highwater_kafka::errors::ErrorCode;
use highwater_kafka::messages::groups::ListedGroup;
use highwater_kafka::messages::shares::{
    AlterShareGroupOffsetsRequest, DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsRequestGroup,
    PartitionOffsets, PartitionStart, TopicOffsets, TopicStarts,
};

use crate::codes::check;
use crate::destination::{Ends, coordinator};
use crate::leftovers::{Concern, Leftover};
use crate::members::may_have_members;
use crate::{Peer, Result, World};

async fn starts(world: &impl World, coordinator: &Peer, group: &str) -> Result<Vec<TopicOffsets>> {
    let groups = vec![DescribeShareGroupOffsetsRequestGroup { group_id: group.into(), topics: None }];
    let request = DescribeShareGroupOffsetsRequest { groups, wants_status: true };
    let answer =
        world.call(coordinator, 0..=1, request).await?.groups.pop().ok_or("the answer lacks the group")?;
    check(answer.error_code)?;
    let mut partitions = answer.topics.iter().flat_map(|topic| &topic.partitions);
    partitions.try_for_each(|partition| check(partition.error_code))?;
    Ok(answer.topics)
}

/// Kafka's start offset stays before the records that were acknowledged last, so only the lag tells that a group has
/// finished. `end` is one that the source had reached before it answered.
fn first_unfinished(told: &PartitionOffsets, end: i64) -> i64 {
    // Only Highwater sends a status. Its start offset is exact, but its lag may count to an older end.
    let has_finished = told.lag == 0 && told.start_offset >= 0 && told.status.is_empty();
    if has_finished { told.start_offset.max(end) } else { told.start_offset }
}

/// Returns where a group's backlog begins, unless it has none, or has come further `here` than at the source.
fn backlog_start(told: &PartitionOffsets, here: i64, end: i64) -> Option<i64> {
    let start = first_unfinished(told, end);
    // An earlier round may have put `here` beyond Kafka's start offset.
    let is_further_here = here > start && (told.lag < 0 || here > end - told.lag);
    Some(start.max(here)).filter(|first| !is_further_here && (*first).max(0) < end)
}

/// A start only moves forward here, so that nothing comes back that the group has finished in this cluster.
pub async fn copy(
    world: &impl World,
    broker: &Peer,
    listed: &ListedGroup,
    ends: &Ends<'_>,
) -> Result<Vec<Leftover>> {
    let group = &*listed.group_id;
    let left = |concern, what: &str| Leftover::of_group(concern, group, what);
    let mut theirs = match starts(world, broker, group).await {
        Ok(theirs) => theirs,
        Err(why) => {
            return Ok(vec![left(
                Concern::ShareGroups,
                &format!("may have a backlog that the source does not tell: {why}"),
            )]);
        }
    };
    theirs.retain(|topic| {
        topic.partitions.iter().any(|of| ends.contains_key(&(&topic.topic_name, of.partition_index)))
    });
    let Some(first) = theirs.first() else { return Ok(Vec::new()) };
    let live = may_have_members(&listed.group_state)
        .then(|| left(Concern::Groups, &format!("still consumes '{}' at the source", first.topic_name)));
    let node = Peer::Node(coordinator(world, group).await?);
    let ours = if world.image().share_groups.contains_key(group) {
        starts(world, &node, group).await?
    } else {
        Vec::new()
    };
    let (mut topics, mut backlog) = (Vec::new(), None);
    for TopicOffsets { topic_name, partitions, .. } in &theirs {
        let local =
            ours.iter().find(|ours| ours.topic_name == *topic_name).map_or(&[][..], |ours| &ours.partitions);
        let mut behind = Vec::new();
        for of in partitions {
            let partition_index = of.partition_index;
            let Some(end) = ends.get(&(topic_name, partition_index)) else { continue };
            let start = first_unfinished(of, end.offset.wire());
            let here = local
                .iter()
                .find(|ours| ours.partition_index == partition_index)
                .map_or(-1, |ours| ours.start_offset);
            let start_offset = start.min(end.offset.wire());
            if start_offset > here && end.is_copying {
                behind.push(PartitionStart { partition_index, start_offset });
            }
            if let Some(start) = backlog_start(of, here, end.offset.wire()) {
                backlog.get_or_insert_with(|| match start {
                    ..0 => {
                        format!("has no start offset in {topic_name}/{partition_index} that the source tells")
                    }
                    _ => format!("has a backlog from offset {start} of {topic_name}/{partition_index} on"),
                });
            }
        }
        if !behind.is_empty() {
            topics.push(TopicStarts { topic_name: topic_name.clone(), partitions: behind });
        }
    }
    if !topics.is_empty() {
        let answer = world
            .call(&node, 0..=0, AlterShareGroupOffsetsRequest { group_id: group.into(), topics })
            .await?;
        // Its members here decide where it is.
        if answer.error_code != ErrorCode::NonEmptyGroup.wire() {
            let codes = answer.responses.iter().flat_map(|topic| &topic.partitions).map(|of| of.error_code);
            codes
                .chain([answer.error_code])
                .try_for_each(check)
                .map_err(|why| format!("this cluster refuses: {why}"))?;
        }
    }
    Ok(live.into_iter().chain(backlog.map(|what| left(Concern::ShareGroups, &what))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_without_lag_has_finished_whatever_its_start_offset_is() {
        for (start_offset, lag, first) in [(10, 0, 20), (10, 1, 10), (10, -1, 10), (-1, 0, -1), (30, 0, 30)] {
            let told = PartitionOffsets { start_offset, lag, ..Default::default() };
            assert_eq!(first_unfinished(&told, 20), first, "from {start_offset} with a lag of {lag}");
        }
        let exact =
            PartitionOffsets { start_offset: 10, lag: 0, status: vec![1].into(), ..Default::default() };
        assert_eq!(first_unfinished(&exact, 20), 10, "from Highwater");
    }

    #[test]
    fn a_group_that_had_finished_gets_a_backlog_again_unless_it_goes_on_here() {
        for (lag, here, first) in
            [(10, 10, Some(10)), (10, 15, None), (0, 10, None), (-1, 0, Some(0)), (-1, 5, None)]
        {
            let told = PartitionOffsets { start_offset: 0, lag, ..Default::default() };
            assert_eq!(backlog_start(&told, here, 20), first, "at {here} with a lag of {lag}");
        }
    }
}
