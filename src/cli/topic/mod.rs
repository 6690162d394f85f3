//! `highwater topic`: manages the topics of a running node over the Kafka protocol.
//!
//! The commands run on the main thread and start no shards. They work with any broker that speaks the Kafka protocol. A
//! command tries all of its topics, even if some fail. It prints the topics that succeeded, and then reports the
//! failures.

mod alter;
pub(super) mod args;
mod consume;
mod delete_records;
mod format;
mod produce;
mod router;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io::{Read, Write};

use highwater_metadata::collect::Collect as _;
use highwater_shards::ids::TopicId;
use serde_json::{Value, json};

pub(crate) use self::produce::new_producer;
pub(crate) use self::router::LeaderRouter;
use crate::connect::KafkaConnection;
use crate::output::{self, Align, CommandResults, TextTable, count, or_dash, pretty, print, printable};
use crate::{CreateArgs, DeleteArgs, DescribeArgs, NodeArgs, TopicCommand};
use highwater_base::error::Failure;
use highwater_client::BlockingClient;
use highwater_kafka::messages::admin::{
    CreatableTopic, CreatableTopicConfig, CreateTopicsRequest, DeleteTopicState, DeleteTopicsRequest,
};
use highwater_kafka::messages::cluster::{DescribeConfigsRequest, DescribeConfigsResource};
use highwater_kafka::messages::metadata::{
    MetadataRequest, MetadataRequestTopic, MetadataResponse, MetadataResponsePartition, MetadataResponseTopic,
};
use highwater_kafka::messages::offsets::{
    DeleteRecordsRequest, ListOffsetsPartition, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopic,
};

const TOPIC_EXISTS: i16 = 36;
const UNKNOWN_TOPIC: i16 = 3;
/// Value of `resource_type` in DescribeConfigs that stands for a topic.
pub(crate) const RESOURCE_TOPIC: i8 = 2;
/// Value of `config_source` for a topic-level override.
const SOURCE_TOPIC: i8 = 1;
/// The special ListOffsets timestamp that requests a partition's first offset. [`LATEST`] requests the high watermark.
pub(crate) const EARLIEST: i64 = -2;
pub(crate) const LATEST: i64 = -1;

impl TopicCommand {
    /// Runs the command against the node given in its arguments, and prints to `out` (standard output).
    pub fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        let node = self.node();
        let mut client = node.connect()?;
        let mut offsets_of = ask_offsets(node);
        match self {
            Self::Create(args) => create(&mut client, args, out),
            Self::Alter(args) => args.run(&mut client, out),
            Self::AddPartitions(args) => args.run(&mut client, out),
            Self::Produce(args) => args.run(&mut client, out),
            Self::Consume(args) => args.run(&mut client, out),
            Self::List(args) => list(&mut client, args, out),
            Self::Describe(args) => describe(&mut client, args, &mut offsets_of, out),
            Self::Delete(args) => delete(&mut client, args, out),
            Self::DeleteRecords(args) => {
                let mut ask = |leader: &LeaderAddress, request: &DeleteRecordsRequest| {
                    leader.connect(node)?.call(0, request)
                };
                delete_records::delete_records(&mut client, args, &mut ask, &mut offsets_of, out)
            }
        }
    }
}

fn create<S: Read + Write>(
    client: &mut BlockingClient<S>,
    args: &CreateArgs,
    out: &mut dyn Write,
) -> Result<(), Failure> {
    let configs: Vec<CreatableTopicConfig> = args
        .config
        .iter()
        .map(|(name, value)| CreatableTopicConfig { name: name.clone(), value: Some(value.clone()) })
        .collect();
    let topic = |name: &String| CreatableTopic {
        name: name.clone(),
        num_partitions: args.partitions.map_or(-1, |n| i32::try_from(n).unwrap_or(i32::MAX)),
        replication_factor: args.replication_factor.unwrap_or(-1),
        configs: configs.clone(),
        ..CreatableTopic::default()
    };
    let request = CreateTopicsRequest {
        topics: args.names.iter().map(topic).collect(),
        timeout_ms: args.node.timeout_ms(),
        validate_only: false,
    };
    // From version 4 on, a node replaces -1 with its own default.
    let answer = client.call(4, &request)?;
    let mut outcome = CommandResults::new(args.node.json);
    for topic in &answer.topics {
        let name = printable(&topic.name);
        match topic.error_code {
            0 => outcome.done(
                format!(
                    "created {name}{}{}",
                    counted(topic.num_partitions, "partition", ": "),
                    counted(topic.replication_factor.into(), "replica", " with ")
                ),
                json!({
                    "name": topic.name, "created": true, "topic_id": topic.topic_id.to_string(),
                    "partitions": known(topic.num_partitions), "replication_factor": known(topic.replication_factor.into()),
                }),
            ),
            TOPIC_EXISTS if args.if_not_exists => {
                outcome.done(format!("{name} exists already"), json!({"name": topic.name, "created": false}));
            }
            code => outcome.failed(&name, code, topic.error_message.as_deref()),
        }
    }
    outcome.finish(&args.names, answer.topics.len(), out)
}

fn delete<S: Read + Write>(
    client: &mut BlockingClient<S>,
    args: &DeleteArgs,
    out: &mut dyn Write,
) -> Result<(), Failure> {
    let by_state =
        |name: &String| DeleteTopicState { name: Some(name.clone()), topic_id: TopicId::default() };
    let request = DeleteTopicsRequest {
        topics: args.names.iter().map(by_state).collect(),
        topic_names: args.names.clone(),
        timeout_ms: args.node.timeout_ms(),
    };
    let answer = client.call(1, &request)?;
    let mut outcome = CommandResults::new(args.node.json);
    for topic in &answer.responses {
        let raw = topic.name.clone().unwrap_or_default();
        let name = printable(&raw);
        match topic.error_code {
            0 => outcome.done(format!("deleted {name}"), json!({"name": raw, "deleted": true})),
            UNKNOWN_TOPIC if args.if_exists => {
                outcome.done(format!("{name} does not exist"), json!({"name": raw, "deleted": false}));
            }
            code => outcome.failed(&name, code, topic.error_message.as_deref()),
        }
    }
    outcome.finish(&args.names, answer.responses.len(), out)
}

/// Fetches the metadata of the named topics, or of all topics, without creating any.
pub(crate) fn metadata<S: Read + Write>(
    client: &mut BlockingClient<S>,
    names: Option<&[String]>,
) -> Result<MetadataResponse, Failure> {
    let topic =
        |name: &String| MetadataRequestTopic { name: Some(name.clone()), topic_id: TopicId::default() };
    let request = MetadataRequest {
        topics: names.map(|names| names.iter().map(topic).collect()),
        allow_auto_topic_creation: false,
        ..MetadataRequest::default()
    };
    // Before version 4 a node creates the topics that it is asked about.
    client.call(4, &request)
}

fn list<S: Read + Write>(
    client: &mut BlockingClient<S>,
    args: &NodeArgs,
    out: &mut dyn Write,
) -> Result<(), Failure> {
    let mut answer = metadata(client, None)?;
    answer.topics.sort_by(|a, b| a.name.cmp(&b.name));
    let replicas =
        |topic: &MetadataResponseTopic| topic.partitions.first().map_or(0, |p| p.replica_nodes.len());
    if args.json {
        let topics: Vec<Value> = answer
            .topics
            .iter()
            .map(|topic| {
                json!({
                    "name": name_of(topic), "topic_id": topic.topic_id.to_string(),
                    "partitions": topic.partitions.len(), "replication_factor": replicas(topic),
                })
            })
            .collect();
        return print(out, &pretty(&topics.into()));
    }
    if answer.topics.is_empty() {
        return print(out, "no topics; create one with `highwater topic create NAME`\n");
    }
    let mut table =
        TextTable::new(&[("TOPIC", Align::Left), ("PARTITIONS", Align::Right), ("REPLICAS", Align::Right)]);
    for topic in &answer.topics {
        let cells =
            [printable(name_of(topic)), topic.partitions.len().to_string(), replicas(topic).to_string()];
        table.row(cells);
    }
    print(out, &table.render(""))
}

/// A node that leads partitions, at the address that the metadata gives for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LeaderAddress {
    pub id: i32,
    pub address: String,
}

impl LeaderAddress {
    pub(crate) fn new(id: i32, host: &str, port: i32) -> Self {
        let address = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        Self { id, address }
    }

    /// Connects to this leader's address, using the connection settings in `node`.
    pub(crate) fn connect(&self, node: &NodeArgs) -> Result<KafkaConnection, Failure> {
        node.connect_to(&self.address).map_err(|failure| {
            let why = format!(
                "{}; node {} advertises this address (`cluster.client_addr_advertised`)",
                failure.message, self.id
            );
            Failure::new(failure.status, why)
        })
    }
}

/// Maps `(topic, partition index)` to `(first offset, high watermark)`. An offset is `None` if it is unknown.
pub(crate) type OffsetBounds = BTreeMap<(String, i32), (Option<i64>, Option<i64>)>;

/// Sends a ListOffsets request to one leader.
pub(crate) type ListOffsetsFn<'a> =
    &'a mut dyn FnMut(&LeaderAddress, &ListOffsetsRequest) -> Result<ListOffsetsResponse, Failure>;

/// Returns a function that connects to a given leader and sends it a ListOffsets request.
pub(crate) fn ask_offsets(
    node: &NodeArgs,
) -> impl FnMut(&LeaderAddress, &ListOffsetsRequest) -> Result<ListOffsetsResponse, Failure> {
    move |leader, request| leader.connect(node)?.call(1, request)
}

fn describe<S: Read + Write>(
    client: &mut BlockingClient<S>,
    args: &DescribeArgs,
    ask: ListOffsetsFn<'_>,
    out: &mut dyn Write,
) -> Result<(), Failure> {
    let answer = metadata(client, Some(&args.names))?;
    let offsets = offsets(&answer, ask);
    let mut configs = topic_configs(client, &args.names)?;
    let mut outcome = CommandResults::new(args.node.json);
    for topic in &answer.topics {
        let name = name_of(topic);
        if topic.error_code != 0 {
            outcome.failed(&printable(name), topic.error_code, None);
            continue;
        }
        let config = configs.remove(name).unwrap_or_default();
        outcome.done(describe_text(topic, &config, &offsets), describe_json(topic, &config, &offsets));
    }
    outcome.finish(&args.names, answer.topics.len(), out)
}

/// Returns every broker in `metadata` as a potential partition leader.
pub(crate) fn leaders(metadata: &MetadataResponse) -> impl Iterator<Item = LeaderAddress> {
    metadata.brokers.iter().map(|broker| LeaderAddress::new(broker.node_id, &broker.host, broker.port))
}

/// Requests each partition's offsets from its leader. Partitions whose leader does not respond are omitted, so that the
/// caller can still print the other partitions.
pub(crate) fn offsets(metadata: &MetadataResponse, ask: ListOffsetsFn<'_>) -> OffsetBounds {
    let mut found = OffsetBounds::new();
    for (at, offset) in offsets_at(metadata, EARLIEST, ask) {
        found.entry(at).or_default().0 = Some(offset);
    }
    for (at, offset) in offsets_at(metadata, LATEST, ask) {
        found.entry(at).or_default().1 = Some(offset);
    }
    found
}

/// Asks each partition's leader for the offset of the first record at or after `timestamp`.
pub(crate) fn offsets_at(
    metadata: &MetadataResponse,
    timestamp: i64,
    ask: ListOffsetsFn<'_>,
) -> BTreeMap<(String, i32), i64> {
    let mut found = BTreeMap::new();
    for leader in leaders(metadata) {
        let topics: Vec<ListOffsetsTopic> = metadata
            .topics
            .iter()
            .map(|topic| {
                let led = topic.partitions.iter().filter(|p| p.leader_id == leader.id && p.error_code == 0);
                let partition =
                    |index| ListOffsetsPartition { partition_index: index, timestamp, ..Default::default() };
                ListOffsetsTopic {
                    name: name_of(topic).into(),
                    partitions: led.map(|p| partition(p.partition_index)).collect(),
                }
            })
            .filter(|topic| !topic.partitions.is_empty())
            .collect();
        if topics.is_empty() {
            continue;
        }
        let request = ListOffsetsRequest { replica_id: -1, topics, ..ListOffsetsRequest::default() };
        let Ok(answer) = ask(&leader, &request) else { continue };
        for topic in answer.topics {
            for p in topic.partitions.iter().filter(|p| p.error_code == 0) {
                found.insert((topic.name.clone(), p.partition_index), p.offset);
            }
        }
    }
    found
}

/// Fetches each topic's config overrides, without the inherited defaults.
fn topic_configs<S: Read + Write>(
    client: &mut BlockingClient<S>,
    names: &[String],
) -> Result<BTreeMap<String, BTreeMap<String, String>>, Failure> {
    let resource = |name: &String| DescribeConfigsResource {
        resource_type: RESOURCE_TOPIC,
        resource_name: name.clone(),
        configuration_keys: None,
    };
    let request = DescribeConfigsRequest {
        resources: names.iter().map(resource).collect(),
        ..DescribeConfigsRequest::default()
    };
    let answer = client.call(1, &request)?;
    let own = answer.results.into_iter().map(|result| {
        let given = result.configs.into_iter().filter(|config| config.config_source == SOURCE_TOPIC);
        (
            result.resource_name,
            given.map(|config| (config.name, config.value.unwrap_or_default())).collect_tree(),
        )
    });
    Ok(own.collect_tree())
}

fn describe_text(
    topic: &MetadataResponseTopic,
    config: &BTreeMap<String, String>,
    offsets: &OffsetBounds,
) -> String {
    let columns = [
        ("PARTITION", Align::Right),
        ("LEADER", Align::Right),
        ("EPOCH", Align::Right),
        ("REPLICAS", Align::Left),
        ("IN SYNC", Align::Left),
        ("START", Align::Right),
        ("END", Align::Right),
    ];
    let mut table = TextTable::new(&columns);
    for p in sorted(topic) {
        let (start, end) = offset_of(topic, p.partition_index, offsets);
        let leader = known(p.leader_id);
        table.row([
            p.partition_index.to_string(),
            if leader.is_null() { "none".into() } else { leader.to_string() },
            or_dash((p.leader_epoch >= 0).then_some(p.leader_epoch)),
            output::list(&p.replica_nodes),
            output::list(&p.isr_nodes),
            or_dash(start),
            or_dash(end),
        ]);
    }
    let partitions = count(topic.partitions.len(), "partition");
    let mut text = format!("{}: {partitions}, id {}\n", printable(name_of(topic)), topic.topic_id);
    for (name, value) in config {
        text.push_str(&format!("  {}={}\n", printable(name), printable(value)));
    }
    text.push_str(table.render("  ").trim_end_matches('\n'));
    text
}

fn describe_json(
    topic: &MetadataResponseTopic,
    config: &BTreeMap<String, String>,
    offsets: &OffsetBounds,
) -> Value {
    let partitions: Vec<Value> = sorted(topic)
        .into_iter()
        .map(|p| {
            let (start, end) = offset_of(topic, p.partition_index, offsets);
            json!({
                "partition": p.partition_index, "leader": known(p.leader_id), "leader_epoch": known(p.leader_epoch),
                "replicas": p.replica_nodes, "in_sync": p.isr_nodes, "start_offset": start, "end_offset": end,
            })
        })
        .collect();
    json!({
        "name": name_of(topic), "topic_id": topic.topic_id.to_string(), "config": config, "partitions": partitions,
    })
}

fn sorted(topic: &MetadataResponseTopic) -> Vec<&MetadataResponsePartition> {
    let mut partitions: Vec<_> = topic.partitions.iter().collect();
    partitions.sort_by_key(|p| p.partition_index);
    partitions
}

fn offset_of(
    topic: &MetadataResponseTopic,
    partition: i32,
    offsets: &OffsetBounds,
) -> (Option<i64>, Option<i64>) {
    offsets.get(&(name_of(topic).to_owned(), partition)).copied().unwrap_or_default()
}

pub(crate) fn name_of(topic: &MetadataResponseTopic) -> &str {
    topic.name.as_deref().unwrap_or_default()
}

/// Converts -1, which the protocol sends for an unknown value, into JSON `null`.
fn known(value: i32) -> Value {
    if value < 0 { Value::Null } else { value.into() }
}

/// Returns the prefix `before` followed by a count such as `4 partitions`. Returns an empty string if
/// `number` is negative (unknown).
fn counted(number: i32, noun: &str, before: &str) -> String {
    if number < 0 { String::new() } else { format!("{before}{}", count(number, noun)) }
}
