//! What `highwater group` does for a share group in its own way.

use std::collections::BTreeMap;

use highwater_metadata::collect::Collect as _;
use highwater_queues::wire::{QueueReply, QueueStatus};
use highwater_shards::reactor::clock;
use serde_json::{Value, json};

use super::{TopicAndIndex, refused};
use crate::connect::KafkaConnection;
use crate::output::{Align, TextTable, count, or_dash, printable};
use highwater_admin::queues::QueueSummary;
use highwater_base::error::Failure;
use highwater_kafka::messages::shares::{
    AlterShareGroupOffsetsRequest, DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsRequestGroup,
    DescribedGroup, PartitionStart, ShareGroupDescribeRequest, TopicStarts,
};

/// Returns `None` for any other group, and from a node that has no share groups.
pub(super) fn find(client: &mut KafkaConnection, name: &str) -> Option<DescribedGroup> {
    let request = ShareGroupDescribeRequest { group_ids: vec![name.to_owned()], ..Default::default() };
    client.call(1, &request).ok()?.groups.pop().filter(|group| group.error_code == 0)
}

fn statuses(
    client: &mut KafkaConnection,
    name: &str,
) -> Result<BTreeMap<TopicAndIndex, Option<QueueStatus>>, Failure> {
    let groups = vec![DescribeShareGroupOffsetsRequestGroup { group_id: name.to_owned(), topics: None }];
    let request = DescribeShareGroupOffsetsRequest { groups, wants_status: true };
    let (group, mut all) = (client.call(0, &request)?.groups.pop().unwrap_or_default(), BTreeMap::new());
    if group.error_code != 0 {
        return Err(refused(name, group.error_code));
    }
    for topic in group.topics {
        for reported in topic.partitions {
            let status = QueueReply::decode(&reported.status).0.into_status();
            all.insert((topic.topic_name.clone(), reported.partition_index), status);
        }
    }
    Ok(all)
}

pub(super) fn starts(
    client: &mut KafkaConnection,
    name: &str,
) -> Result<BTreeMap<TopicAndIndex, i64>, Failure> {
    let start = |status: Option<QueueStatus>| status.map_or(-1, |status| status.start.cast_signed());
    Ok(statuses(client, name)?.into_iter().map(|(at, status)| (at, start(status))).collect_tree())
}

/// Returns the error code of each partition that was refused.
pub(super) fn alter(
    client: &mut KafkaConnection,
    name: &str,
    offsets: &BTreeMap<TopicAndIndex, i64>,
) -> Result<BTreeMap<TopicAndIndex, i16>, Failure> {
    let mut topics = BTreeMap::<_, Vec<_>>::new();
    for ((topic, partition_index), start_offset) in offsets.clone() {
        topics.entry(topic).or_default().push(PartitionStart { partition_index, start_offset });
    }
    let topics =
        topics.into_iter().map(|(topic_name, partitions)| TopicStarts { topic_name, partitions }).collect();
    let answer = client.call(0, &AlterShareGroupOffsetsRequest { group_id: name.to_owned(), topics })?;
    if answer.error_code != 0 {
        return Err(refused(name, answer.error_code));
    }
    let all = answer
        .responses
        .iter()
        .flat_map(|topic| topic.partitions.iter().map(move |reported| (topic, reported)));
    let refusals = all.filter(|(_, reported)| reported.error_code != 0);
    Ok(refusals
        .map(|(topic, reported)| ((topic.topic_name.clone(), reported.partition_index), reported.error_code))
        .collect_tree())
}

pub(super) fn describe(
    client: &mut KafkaConnection,
    group: &DescribedGroup,
) -> Result<(String, Value), Failure> {
    const FIGURES: [(&str, &str); 7] = [
        ("PARTITION", "partition"),
        ("START", "start_offset"),
        ("WAITING", "waiting"),
        ("IN FLIGHT", "in_flight"),
        ("DELAYED", "delayed"),
        ("RETRIED", "retried"),
        ("EXPIRED", "expired"),
    ];
    let mut columns = vec![("TOPIC", Align::Left)];
    columns.extend(FIGURES.map(|(title, _)| (title, Align::Right)));
    columns.extend([("OLDEST", Align::Right), ("MOST TRIED", Align::Left)]);
    let (mut table, mut whole, mut rows, now_ms) =
        (TextTable::new(&columns), QueueSummary::default(), Vec::new(), clock::wall_ms());
    for ((topic, index), status) in statuses(client, &group.group_id)? {
        whole.add(&topic, index.cast_unsigned(), status.as_ref(), now_ms);
        let mut row = QueueSummary::row(&topic, index.cast_unsigned(), status.as_ref(), now_ms);
        row["expired"] = json!(status.as_ref().filter(|of| of.is_served()).map(|of| of.expired.count));
        let [partition, start, waiting, in_flight, delayed, retried, expired] =
            FIGURES.map(|(_, key)| or_dash(row[key].as_u64()));
        let oldest = or_dash(row["oldest_age_ms"].as_i64().map(|ms| format!("{} s", ms / 1000)));
        let tried = status.and_then(|status| status.most_tried);
        let tried =
            or_dash(tried.map(|(offset, times)| format!("offset {offset}, {}", count(times, "time"))));
        table.row([
            printable(&topic),
            partition,
            start,
            waiting,
            in_flight,
            delayed,
            retried,
            expired,
            oldest,
            tried,
        ]);
        rows.push(row);
    }
    let (name, state, members) = (&group.group_id, &group.group_state, group.members.len());
    let mut text = format!(
        "{}: share group, {state}, {}\n{}",
        printable(name),
        count(members, "member"),
        table.render("  ")
    );
    text.extend(whole.problems.iter().map(|problem| format!("  {}\n", printable(problem))));
    let json =
        json!({ "group": name, "state": state, "type": "share", "members": members, "partitions": rows });
    Ok((text.trim_end().to_owned(), json))
}
