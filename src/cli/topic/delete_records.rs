//! `highwater topic delete-records`: asks each partition's leader to delete the records before an offset.

use std::collections::BTreeMap;
use std::io::{Read, Write};

use serde_json::json;

use super::{LeaderAddress, ListOffsetsFn, leaders, metadata, name_of, offsets};
use crate::output::{CommandResults, error_message, printable};
use crate::{DeleteBefore, DeleteRecordsArgs};
use highwater_base::error::Failure;
use highwater_client::BlockingClient;
use highwater_kafka::messages::metadata::MetadataResponse;
use highwater_kafka::messages::offsets::{
    DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsResponse, DeleteRecordsTopic,
};

/// Offset in DeleteRecords that stands for the high watermark.
const HIGH_WATERMARK: i64 = -1;
const OUT_OF_RANGE: i16 = 1;
const UNKNOWN_PARTITION: i16 = 3;
const NO_LEADER: i16 = 5;

/// Sends a DeleteRecords request to one leader.
pub(super) type DeleteRecordsFn<'a> =
    &'a mut dyn FnMut(&LeaderAddress, &DeleteRecordsRequest) -> Result<DeleteRecordsResponse, Failure>;

pub(super) fn delete_records<S: Read + Write>(
    client: &mut BlockingClient<S>,
    args: &DeleteRecordsArgs,
    ask: DeleteRecordsFn<'_>,
    ask_offsets: ListOffsetsFn<'_>,
    out: &mut dyn Write,
) -> Result<(), Failure> {
    let mut names: Vec<String> = args.targets.iter().map(|target| target.topic.clone()).collect();
    names.sort_unstable();
    names.dedup();
    let answer = metadata(client, Some(&names))?;
    let mut outcome = CommandResults::new(args.node.json);
    let mut asked = wanted(args, &answer, &mut outcome);
    let mut beyond = Vec::new();
    for leader in leaders(&answer) {
        let led: Vec<_> =
            asked.iter().filter(|(_, id)| **id == leader.id).map(|(at, _)| at.clone()).collect();
        if led.is_empty() {
            continue;
        }
        // Every leader is tried. If one fails, the records that the others lead are still deleted.
        match ask(&leader, &request(args, &led)) {
            Ok(answer) => show(&answer, &mut asked, &mut beyond, &mut outcome),
            Err(failure) => {
                for at in led {
                    asked.remove(&at);
                    outcome.failures.push(format!("{}: {}", shown(&at.0, at.1), failure.message));
                }
            }
        }
    }
    for (topic, partition) in asked.keys() {
        outcome
            .failures
            .push(format!("{}: the node returned no result for this partition", shown(topic, *partition)));
    }
    if let (DeleteBefore::Offset(offset), false) = (args.before, beyond.is_empty()) {
        let ends = offsets(&answer, ask_offsets);
        for at in beyond {
            let end = match ends.get(&at) {
                Some((_, Some(end))) => format!("the partition ends at {end}, and {offset} is beyond it"),
                _ => format!("{offset} is beyond the end of the partition"),
            };
            outcome.failures.push(format!("{}: {end}", shown(&at.0, at.1)));
        }
    }
    outcome.finish(&[], 0, out)
}

/// Returns the partitions whose records are to be deleted, with the ids of their leaders.
/// A target that does not exist or has no leader is added to `outcome` as a failure.
fn wanted(
    args: &DeleteRecordsArgs,
    metadata: &MetadataResponse,
    outcome: &mut CommandResults,
) -> BTreeMap<(String, i32), i32> {
    let mut asked = BTreeMap::new();
    for target in &args.targets {
        let known = metadata.topics.iter().find(|topic| name_of(topic) == target.topic);
        let (partitions, code) = match known {
            Some(topic) if topic.error_code == 0 => (topic.partitions.as_slice(), UNKNOWN_PARTITION),
            Some(topic) => (&[][..], topic.error_code),
            None => (&[][..], UNKNOWN_PARTITION),
        };
        let mut chosen = partitions
            .iter()
            .filter(|p| target.partition.is_none_or(|index| index == p.partition_index))
            .peekable();
        if chosen.peek().is_none() {
            match target.partition {
                Some(partition) if !partitions.is_empty() => {
                    let why = format!("the topic has {} partitions, counted from 0", partitions.len());
                    outcome.failed(&shown(&target.topic, partition), code, Some(&why));
                }
                _ => outcome.failed(&printable(&target.topic), code, None),
            }
        }
        for p in chosen {
            if p.leader_id < 0 {
                outcome.failed(&shown(&target.topic, p.partition_index), NO_LEADER, None);
            } else {
                asked.insert((target.topic.clone(), p.partition_index), p.leader_id);
            }
        }
    }
    asked
}

fn request(args: &DeleteRecordsArgs, partitions: &[(String, i32)]) -> DeleteRecordsRequest {
    let offset = match args.before {
        DeleteBefore::Latest => HIGH_WATERMARK,
        DeleteBefore::Offset(offset) => offset,
    };
    let mut topics: Vec<DeleteRecordsTopic> = Vec::new();
    for (name, partition_index) in partitions {
        if topics.last().is_none_or(|last| last.name != *name) {
            topics.push(DeleteRecordsTopic { name: name.clone(), ..DeleteRecordsTopic::default() });
        }
        let topic = topics.last_mut().expect("one was just put there");
        topic.partitions.push(DeleteRecordsPartition { partition_index: *partition_index, offset });
    }
    DeleteRecordsRequest { topics, timeout_ms: args.node.timeout_ms() }
}

/// Processes one leader's response. Each answered partition is removed from the pending set `asked`, and then recorded
/// in one of two places:
/// - in `beyond`, if the requested offset is past the end of the log
/// - in `outcome`, for every other result
fn show(
    answer: &DeleteRecordsResponse,
    asked: &mut BTreeMap<(String, i32), i32>,
    beyond: &mut Vec<(String, i32)>,
    outcome: &mut CommandResults,
) {
    for topic in &answer.topics {
        for p in &topic.partitions {
            if asked.remove(&(topic.name.clone(), p.partition_index)).is_none() {
                continue;
            }
            let name = shown(&topic.name, p.partition_index);
            match p.error_code {
                0 => outcome.done(
                    format!("{name} starts at {}", p.low_watermark),
                    json!({
                        "topic": topic.name, "partition": p.partition_index, "start_offset": p.low_watermark,
                    }),
                ),
                OUT_OF_RANGE => beyond.push((topic.name.clone(), p.partition_index)),
                code => outcome.failed(&name, code, Some(&why(code))),
            }
        }
    }
}

fn why(code: i16) -> String {
    match code {
        44 => {
            "the topic is compacted and keeps the last record of every key; `cleanup.policy=compact,delete` \
               would allow it"
                .into()
        }
        _ => error_message(code),
    }
}

fn shown(topic: &str, partition: i32) -> String {
    format!("{}:{partition}", printable(topic))
}
