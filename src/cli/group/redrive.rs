//! `highwater group redrive`: puts the records that a group's dead letters name back into its queue.
//!
//! Nothing is published again, so other groups of the topic see no copy. The command keeps its place among the dead
//! letters as the offsets of a consumer group of its own. It tries each right before it puts a record back, because what
//! it has put back without storing its place would come back again with the next run.

use std::collections::BTreeMap;
use std::io::Write;

use highwater_queues::wire::{QueueCall, QueueReply, QueueRequest};
use highwater_shards::ids::TopicId;
use serde_json::json;

use super::args::RedriveArgs;
use super::{AttemptError, TopicAndIndex, commit, committed, coordinator, refused, retry};
use crate::NodeArgs;
use crate::output::{count, pretty, print, printable};
use crate::topic::{LeaderRouter, ask_offsets, metadata, offsets};
use crate::values::TopicOrPartition;
use highwater_base::error::{ExitStatus, Failure};
use highwater_kafka::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use highwater_metadata::group_config::DEAD_LETTERS;
use highwater_node::api::Read;

const OFFSETS_AT_ONCE: usize = 1000;

fn refusal(words: String) -> Failure {
    Failure::new(ExitStatus::Refused, words)
}

fn letters_topic(node: &NodeArgs, group: &str) -> Result<String, Failure> {
    let name = super::settings::of(&mut node.connect()?, group)?
        .remove(DEAD_LETTERS)
        .filter(|name| !name.is_empty());
    name.ok_or_else(|| {
        refusal(format!("{} keeps no dead letters: it has no setting {DEAD_LETTERS}", printable(group)))
    })
}

/// The partition that a letter names. The letters of older releases have no id of the topic.
type DeadLetterSource = (TopicAndIndex, Option<TopicId>);

/// Returns the record that a dead letter of this group names.
fn named(letter: &Read<'_>, group: &str) -> Option<(DeadLetterSource, u64)> {
    let header = |name: &str| {
        let is_it = |(own, _): &(&[u8], _)| own.strip_prefix(b"__dlq.errors.") == Some(name.as_bytes());
        str::from_utf8(letter.headers().find(is_it)?.1?).ok()
    };
    let partition = (header("topic")?.to_owned(), header("partition")?.parse().ok()?);
    let id = header("topic.id").map(|id| u128::from_str_radix(id, 16).map(TopicId)).transpose().ok()?;
    Some(((partition, id), header("offset")?.parse().ok()?)).filter(|_| header("group") == Some(group))
}

/// Returns the timestamp of a partition's first record.
fn oldest_ms(node: &NodeArgs, at: &TopicAndIndex) -> Result<Option<i64>, Failure> {
    let (mut client, target) = (node.connect()?, TopicOrPartition { topic: at.0.clone(), partition: None });
    let known = metadata(&mut client, Some(std::slice::from_ref(&target.topic)))?;
    let Some(&(Some(start), _)) = offsets(&known, &mut ask_offsets(node)).get(at) else { return Ok(None) };
    let records = LeaderRouter::new(&mut client, node, &target)?.retry(|router| router.read(at.1, start))?;
    Ok(records.iter().next().map(|record| record.timestamp_ms()))
}

/// Returns how many of these letters are the group's, and how many of their records are back.
fn put_back(node: &NodeArgs, group: &str, letters: &[Read<'_>]) -> Result<(usize, usize), Failure> {
    let mut wanted = BTreeMap::<_, Vec<_>>::new();
    for letter in letters {
        if let Some((source, offset)) = named(letter, group) {
            wanted.entry(source).or_default().push((offset, letter.timestamp_ms()));
        }
    }
    let (own, mut back) = (wanted.values().map(Vec::len).sum(), 0);
    for (source @ (partition, id), all) in &mut wanted {
        requeue(node, group, source, Vec::new())?;
        // A letter that is older than a topic's first record is about an earlier topic of that name.
        if id.is_none()
            && let Some(oldest_ms) = oldest_ms(node, partition)?
        {
            all.retain(|(_, written_ms)| *written_ms >= oldest_ms);
        }
    }
    for (source, all) in wanted {
        back += requeue(node, group, &source, all.into_iter().map(|(offset, _)| offset).collect())?;
    }
    Ok((own, back))
}

/// Returns how many of the records are back.
fn requeue(
    node: &NodeArgs,
    group: &str,
    ((topic, index), id): &DeadLetterSource,
    offsets: Vec<u64>,
) -> Result<usize, Failure> {
    let call = QueueCall::new(group, 0, QueueRequest::Revive(offsets)).encode();
    // From version 13 on, a request names its topic by id.
    let (lowest, highest) = if id.is_some() { (13, 13) } else { (9, 12) };
    retry(node, || {
        let partition_data = vec![PartitionProduceData { index: *index, records: Some(call.clone()) }];
        let topic_data = vec![TopicProduceData {
            name: topic.as_str().into(),
            topic_id: id.unwrap_or_default(),
            partition_data,
        }];
        let request =
            ProduceRequest { acks: -1, timeout_ms: node.timeout_ms(), topic_data, ..Default::default() };
        let answer =
            node.connect()?.call_up_to(lowest, highest, &request).map_err(AttemptError::of_broker)?;
        let reported = answer
            .responses
            .into_iter()
            .flat_map(|topic| topic.partition_responses)
            .next()
            .unwrap_or_default();
        match (reported.error_code, QueueReply::decode(&reported.service_response).0) {
            (0, QueueReply::Revived(count)) => Ok(count as usize),
            // The topic was deleted.
            (3 | 100, _) => Ok(0),
            (0 | 6 | 7, _) => Err(AttemptError::Transient(refusal(format!(
                "{}:{index} takes no more records now: see `highwater group describe`, and run this again later",
                printable(topic)
            )))),
            (code, _) => Err(refused(topic, code).into()),
        }
    })
}

pub(super) fn run(RedriveArgs { group, node }: &RedriveArgs, out: &mut dyn Write) -> Result<(), Failure> {
    let target = TopicOrPartition { topic: letters_topic(node, group)?, partition: None };
    let (own, mut client) = (format!("{group}.redrive"), node.connect()?);
    let mut router = LeaderRouter::new(&mut client, node, &target)?;
    let mut offsets_coordinator = coordinator(node, &own)?;
    let done = committed(&mut offsets_coordinator, &own)?;
    let (mut letters, mut back) = (0, 0);
    for (at, ends) in
        offsets(&metadata(&mut client, Some(std::slice::from_ref(&target.topic)))?, &mut ask_offsets(node))
    {
        let (Some(start), Some(end)) = ends else {
            return Err(refusal(format!("{}:{} has no leader", at.0, at.1)));
        };
        let mut from = done.get(&at).map_or(start, |done| start.max(*done));
        let mut store = |place: i64| {
            let refusals = commit(&mut offsets_coordinator, &own, &BTreeMap::from([(at.clone(), place)]))?;
            refusals.into_values().next().map_or(Ok(()), |code| Err(refused(&own, code)))
        };
        store(from)?;
        // What dies again meanwhile lies behind `end`.
        while from < end {
            let records = router.retry(|router| router.read(at.1, from))?;
            let found = Vec::from_iter(records.iter().filter(|letter| letter.offset().cast_signed() < end));
            for some in found.chunks(OFFSETS_AT_ONCE) {
                let (named, revived) = put_back(node, group, some)?;
                (letters, back) = (letters + named, back + revived);
                store(some[some.len() - 1].offset().cast_signed() + 1)?;
            }
            from = records.next_offset().cast_signed().clamp(from + 1, end);
        }
    }
    if node.json {
        return print(out, &pretty(&json!({ "group": group, "put_back": back, "gone": letters - back })));
    }
    let gone = if letters > back {
        format!("; their topics no longer have {}", count(letters - back, "other"))
    } else {
        String::new()
    };
    print(out, &format!("put {} back into {}{gone}\n", count(back, "record"), printable(group)))
}
