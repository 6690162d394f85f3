//! `highwater group redrive`: puts the records that a group's dead letters name back into its queue.
//!
//! Nothing is published again, so other groups of the topic see no copy. The command keeps its place among the dead
//! letters as the offsets of a consumer group of its own.

use std::collections::BTreeMap;
use std::io::Write;

use highwater_queues::wire::{Call, Reply, Verb};
use serde_json::json;

use super::args::RedriveArgs;
use super::{AttemptError, Partition, commit, committed, coordinator, refused, retry};
use crate::api::Read;
use crate::cli::NodeArgs;
use crate::cli::output::{count, pretty, print, printable};
use crate::cli::topic::{Router, ask_offsets, metadata, offsets};
use crate::cli::values::Target;
use crate::error::{ExitStatus, Failure};
use crate::kafka::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use crate::metadata::group_config::DEAD_LETTERS;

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

/// Returns the record that a dead letter of this group names.
fn named(letter: &Read<'_>, group: &str) -> Option<(Partition, u64)> {
    let header = |name: &str| {
        let is_it = |(own, _): &(&[u8], _)| own.strip_prefix(b"__dlq.errors.") == Some(name.as_bytes());
        str::from_utf8(letter.headers().find(is_it)?.1?).ok()
    };
    let partition = (header("topic")?.to_owned(), header("partition")?.parse().ok()?);
    Some((partition, header("offset")?.parse().ok()?)).filter(|_| header("group") == Some(group))
}

/// Returns how many of the records are back.
fn revive(
    node: &NodeArgs,
    group: &str,
    (topic, index): &Partition,
    offsets: &[u64],
) -> Result<usize, Failure> {
    retry(node, || {
        let records = Some(Call::new(group, 0, Verb::Revive(offsets.to_vec())).encode());
        let partition_data = vec![PartitionProduceData { index: *index, records }];
        let topic_data =
            vec![TopicProduceData { name: topic.as_str().into(), partition_data, ..Default::default() }];
        let request =
            ProduceRequest { acks: -1, timeout_ms: node.timeout_ms(), topic_data, ..Default::default() };
        let answer = node.connect()?.call_up_to(9, 12, &request).map_err(AttemptError::of_broker)?;
        let told = answer
            .responses
            .into_iter()
            .flat_map(|topic| topic.partition_responses)
            .next()
            .unwrap_or_default();
        match (told.error_code, Reply::decode(&told.service_response).0) {
            (0, Reply::Revived(count)) => Ok(count as usize),
            // The topic was deleted.
            (3, _) => Ok(0),
            (0 | 6 | 7, _) => Err(AttemptError::Transient(refusal(format!(
                "{}:{index} takes no more records now: see `highwater group describe`, and run this again later",
                printable(topic)
            )))),
            (code, _) => Err(refused(topic, code).into()),
        }
    })
}

pub(super) fn run(RedriveArgs { group, node }: &RedriveArgs, out: &mut dyn Write) -> Result<(), Failure> {
    let target = Target { topic: letters_topic(node, group)?, partition: None };
    let (own, mut client) = (format!("{group}.redrive"), node.connect()?);
    let mut router = Router::new(&mut client, node, &target)?;
    let mut keeper = coordinator(node, &own)?;
    let done = committed(&mut keeper, &own)?;
    let (mut letters, mut back) = (0, 0);
    for (at, ends) in
        offsets(&metadata(&mut client, Some(std::slice::from_ref(&target.topic)))?, &mut ask_offsets(node))
    {
        let (Some(start), Some(end)) = ends else {
            return Err(refusal(format!("{}:{} has no leader", at.0, at.1)));
        };
        let mut from = done.get(&at).map_or(start, |done| start.max(*done));
        // What dies again meanwhile lies behind `end`.
        while from < end {
            let (records, mut wanted) =
                (router.retry(|router| router.read(at.1, from))?, BTreeMap::<_, Vec<_>>::new());
            for letter in records.iter().filter(|letter| letter.offset().cast_signed() < end) {
                named(&letter, group)
                    .into_iter()
                    .for_each(|(of, offset)| wanted.entry(of).or_default().push(offset));
            }
            for (partition, all) in wanted {
                letters += all.len();
                back += all
                    .chunks(OFFSETS_AT_ONCE)
                    .map(|some| revive(node, group, &partition, some))
                    .sum::<Result<usize, _>>()?;
            }
            from = records.next_offset().cast_signed().clamp(from + 1, end);
            if let Some(code) =
                commit(&mut keeper, &own, &BTreeMap::from([(at.clone(), from)]))?.into_values().next()
            {
                return Err(refused(&own, code));
            }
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
