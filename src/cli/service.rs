//! `highwater service`: shows the replicated services of embedding programs, and sends them an operator's requests.

use std::collections::BTreeMap;
use std::io::Write;
use std::time::Duration;

use bytes::Bytes;
use clap::{Args, Subcommand};
use highwater_metadata::collect::Collect as _;
use highwater_services::wire::{ServiceDetails, ServiceReplicaStatus, ServiceRequest, ServiceResponse};
use highwater_shards::ids::NodeId;
use highwater_shards::reactor::clock;
use serde_json::json;

use super::NodeArgs;
use super::connect::KafkaConnection;
use super::output::{TextTable, check_code, count, or_dash, printable, refused, show, size};
use super::progress::ProgressLine;
use super::topic::{RESOURCE_TOPIC, leaders, metadata};
use super::values::{TopicOrPartition, target};
use highwater_admin::services::ServiceSummary;
use highwater_base::error::{ExitStatus, Failure};
use highwater_kafka::messages::cluster::{
    AlterConfigsResource, AlterableConfig, DescribeConfigsRequest, DescribeConfigsResource,
    IncrementalAlterConfigsRequest,
};
use highwater_kafka::messages::metadata::{
    MetadataResponse, MetadataResponsePartition, MetadataResponseTopic,
};
use highwater_kafka::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use highwater_metadata::services::{Purpose, snapshots_of};
use highwater_metadata::topic_config::{SERVICE, SKIPPED};

pub(super) const HELP: &str = "\
Examples:
  highwater service list
  highwater service describe ledger
  highwater service snapshot ledger
  highwater service skip ledger:3 --offset 1017
  highwater service upgrade ledger

A service is part of a program that embeds the engine. `list` and `describe` end with status 1 if one has a problem.
";

/// The `config_operation` in IncrementalAlterConfigs that adds to a list.
const APPEND: i8 = 2;
/// A replica says how it is at once, so one that takes longer is left out.
const DESCRIBE_MAX_S: u32 = 2;
/// The most topics in one DescribeConfigs request.
const TOPICS_MAX: usize = 1000;

/// The subcommands of `highwater service`.
#[derive(Debug, Subcommand)]
#[non_exhaustive]
pub enum ServiceCommand {
    /// List the services, with the lag of their standbys, the age of their snapshots and their problems
    List(NodeArgs),
    /// Show each replica of a service
    Describe(ServiceSelection),
    /// Take snapshots now, and wait until they are stored; the log is then trimmed behind them
    Snapshot(ServiceSelection),
    /// Have all replicas skip the command that has stopped a partition; it then never takes effect
    Skip(SkipArgs),
    /// Bring the programs' new version into effect, without waiting for nodes that are down; there is no way back
    Upgrade(ServiceSelection),
    /// Emit the records again that their topics have refused
    Retry(ServiceSelection),
    /// Drop the records that their topics have refused
    Discard(ServiceSelection),
}

/// The partitions that a command concerns.
#[derive(Debug, Args)]
pub struct ServiceSelection {
    /// A service, or one of its partitions
    #[arg(value_name = "SERVICE[:PARTITION]", value_parser = target)]
    target: TopicOrPartition,
    #[command(flatten)]
    node: NodeArgs,
}

/// The arguments of `highwater service skip`.
#[derive(Debug, Args)]
pub struct SkipArgs {
    #[command(flatten)]
    chosen: ServiceSelection,
    /// The offset at which the partition has stopped
    #[arg(long)]
    offset: u64,
}

impl ServiceCommand {
    /// Runs the command against the node given in its arguments, and prints to `out` (standard output).
    pub fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        match self {
            Self::List(node) => list(node, out),
            Self::Describe(chosen) => describe(chosen, out),
            Self::Snapshot(chosen) => snapshot(chosen, out),
            Self::Skip(args) => skip(args, out),
            Self::Upgrade(chosen) => upgrade(chosen, out),
            Self::Retry(chosen) => submit(
                chosen,
                ServiceRequest::Release { is_retry: true },
                "emits its refused records again",
                out,
            ),
            Self::Discard(chosen) => submit(
                chosen,
                ServiceRequest::Release { is_retry: false },
                "has dropped its refused records",
                out,
            ),
        }
    }
}

struct ServiceAdminClient<'a> {
    node: &'a NodeArgs,
    metadata: MetadataResponse,
    /// `None` stands for a node that cannot be reached.
    connections: BTreeMap<i32, Option<KafkaConnection>>,
}

impl<'a> ServiceAdminClient<'a> {
    fn new(node: &'a NodeArgs) -> Result<Self, Failure> {
        Ok(Self { node, metadata: metadata(&mut node.connect()?, None)?, connections: BTreeMap::new() })
    }

    /// Returns the logs of all services, or of the one with this name.
    fn services(&self, only: Option<&str>) -> Result<Vec<MetadataResponseTopic>, Failure> {
        let topics =
            BTreeMap::from_iter(self.metadata.topics.iter().filter_map(|of| Some((of.name.as_deref()?, of))));
        let names =
            Vec::from_iter(topics.keys().copied().filter(|name| only.is_none_or(|only| only == *name)));
        let resource = |name: &&str| DescribeConfigsResource {
            resource_type: RESOURCE_TOPIC,
            resource_name: (*name).to_owned(),
            configuration_keys: Some(vec![SERVICE.into()]),
        };
        let (mut connection, mut logs) = (self.node.connect()?, Vec::new());
        for names in names.chunks(TOPICS_MAX) {
            let request = DescribeConfigsRequest {
                resources: names.iter().map(resource).collect(),
                ..Default::default()
            };
            for reported in connection.call(1, &request)?.results {
                let is_log = match reported.error_code {
                    0 => reported.configs.iter().any(|of| of.value.as_deref() == Some(Purpose::Log.word())),
                    // A node of an older release wants the right to describe all settings.
                    _ => topics.contains_key(&*snapshots_of(&reported.resource_name)),
                };
                logs.extend(topics.get(&*reported.resource_name).filter(|_| is_log).copied().cloned());
            }
        }
        Ok(logs)
    }

    fn find(
        &self,
        TopicOrPartition { topic: name, partition }: &TopicOrPartition,
    ) -> Result<MetadataResponseTopic, Failure> {
        let found = self.services(Some(name))?.pop();
        let found = found.ok_or_else(|| {
            refused(printable(&format!("there is no service `{name}`; `highwater service list` names them")))
        })?;
        match partition.filter(|index| found.partitions.iter().all(|of| of.partition_index != *index)) {
            Some(_) => Err(refused(format!(
                "the service has {}, counted from 0",
                count(found.partitions.len(), "partition")
            ))),
            None => Ok(found),
        }
    }

    fn ask(
        &mut self,
        broker: i32,
        topic: &MetadataResponseTopic,
        index: i32,
        request: ServiceRequest,
    ) -> Result<(ServiceResponse, Bytes), Failure> {
        let node = NodeArgs { timeout_s: DESCRIBE_MAX_S, ..self.node.clone() };
        let connect = || node.connect_to(&leaders(&self.metadata).find(|at| at.id == broker)?.address).ok();
        let silent = || Failure::new(ExitStatus::Unreachable, format!("node {broker} does not answer"));
        let connection = self.connections.entry(broker).or_insert_with(connect);
        let partition_data = vec![PartitionProduceData { index, records: Some(request.encode(&[])) }];
        let topic_data = vec![TopicProduceData {
            name: topic.name.clone().unwrap_or_default(),
            partition_data,
            ..Default::default()
        }];
        let request =
            ProduceRequest { acks: -1, timeout_ms: node.timeout_ms(), topic_data, ..Default::default() };
        let response = connection
            .as_mut()
            .ok_or_else(silent)?
            .call_up_to(9, 12, &request)
            .inspect_err(|_| *connection = None)?;
        let reported = response
            .responses
            .iter()
            .flat_map(|topic| &topic.partition_responses)
            .next()
            .ok_or_else(silent)?;
        check_code(reported.error_code, None).map(|()| ServiceResponse::decode(&reported.service_response))
    }

    fn status(
        &mut self,
        broker: i32,
        topic: &MetadataResponseTopic,
        index: i32,
    ) -> Option<(ServiceReplicaStatus, ServiceDetails)> {
        if let Ok((ServiceResponse::Status(status), rest)) =
            self.ask(broker, topic, index, ServiceRequest::Describe)
        {
            Some((*status, ServiceDetails::decode(&rest)))
        } else {
            None
        }
    }

    /// Returns the offset behind the request's entry, once that is committed.
    fn submit(
        &mut self,
        topic: &MetadataResponseTopic,
        of: &MetadataResponsePartition,
        request: ServiceRequest,
    ) -> Result<u64, Failure> {
        let why = match self.ask(of.leader_id, topic, of.partition_index, request)?.0 {
            ServiceResponse::Marked(mark) => return Ok(mark),
            ServiceResponse::Again(why) | ServiceResponse::Refused(why) | ServiceResponse::Stopped(why) => {
                why
            }
            _ => "the node's answer is not known".into(),
        };
        let name = topic.name.as_deref().unwrap_or_default();
        Err(refused(printable(&format!("{name}:{}: {why}", of.partition_index))))
    }

    fn summary(&mut self, topic: &MetadataResponseTopic) -> ServiceSummary {
        let id = |broker: i32| NodeId(broker.cast_unsigned());
        let heard = topic.partitions.iter().map(|of| {
            let replicas = of
                .replica_nodes
                .iter()
                .map(|broker| (id(*broker), self.status(*broker, topic, of.partition_index)));
            ((of.leader_id >= 0).then(|| id(of.leader_id)), replicas.collect_tree())
        });
        ServiceSummary::new(topic.name.as_deref().unwrap_or_default(), heard.collect(), clock::wall_ms())
    }
}

fn age(ms: Option<i64>) -> String {
    or_dash(ms.map(|ms| format!("{} s", ms / 1000)))
}

fn time(nanos: Option<u64>) -> String {
    or_dash(nanos.map(|nanos| format!("{:.1?}", Duration::from_nanos(nanos))))
}

fn finish(
    out: &mut dyn Write,
    node: &NodeArgs,
    table: &str,
    services: &[ServiceSummary],
) -> Result<(), Failure> {
    show(out, node.json, table, &json!(services))?;
    let problems: Vec<_> =
        services.iter().flat_map(|service| &service.problems).map(|words| printable(words)).collect();
    if problems.is_empty() { Ok(()) } else { Err(refused(problems.join("\n"))) }
}

fn list(node: &NodeArgs, out: &mut dyn Write) -> Result<(), Failure> {
    let mut cluster = ServiceAdminClient::new(node)?;
    let services: Vec<_> = cluster.services(None)?.iter().map(|topic| cluster.summary(topic)).collect();
    let mut table =
        TextTable::figures(&["SERVICE", "PARTITIONS", "VERSION", "LAG", "OLDEST SNAPSHOT", "APPLY"]);
    for of in &services {
        let (name, partitions) = (printable(&of.name), of.partitions.to_string());
        table.row([
            name,
            partitions,
            or_dash(of.version),
            or_dash(of.lag),
            age(of.snapshot_age_ms),
            time(of.apply_ns),
        ]);
    }
    let text = if services.is_empty() { "there are no services\n".into() } else { table.render("") };
    finish(out, node, &text, &services)
}

fn describe(
    ServiceSelection { target, node }: &ServiceSelection,
    out: &mut dyn Write,
) -> Result<(), Failure> {
    let mut cluster = ServiceAdminClient::new(node)?;
    let mut service = cluster.summary(&cluster.find(target)?);
    service.replicas.retain(|of| target.partition.is_none_or(|index| index == of.partition.cast_signed()));
    let mut table = TextTable::text(&[
        "PARTITION",
        "NODE",
        "ROLE",
        "STATE",
        "VERSION",
        "APPLIED",
        "LAG",
        "APPLY",
        "SNAPSHOT",
        "AGE",
        "CLIENTS",
        "TIMERS",
        "OUTBOX",
    ]);
    for of in &service.replicas {
        let figure = |text: fn(&ServiceReplicaStatus) -> String| or_dash(of.status.as_ref().map(text));
        table.row([
            of.partition.to_string(),
            of.node.to_string(),
            if of.leads { "leader" } else { "standby" }.into(),
            of.status.as_ref().map_or("silent".into(), |of| format!("{:?}", of.stage).to_lowercase()),
            figure(|of| format!("{} of {}", of.version, of.program_version)),
            figure(|of| of.applied.to_string()),
            or_dash(of.lag),
            time(of.apply_ns),
            figure(|of| or_dash(of.snapshot.map(|saved| size(saved.bytes)))),
            age(of.snapshot_age_ms),
            figure(|of| of.sessions.to_string()),
            figure(|of| of.timers.to_string()),
            figure(|of| size(of.unshipped_bytes)),
        ]);
    }
    let mut text = table.render("");
    for of in service.replicas.iter().filter(|of| of.leads) {
        if let Some(line) = of.details.as_ref().map(details_line).filter(|line| !line.is_empty()) {
            text += &format!("partition {}: {}\n", of.partition, printable(&line));
        }
    }
    finish(out, node, &text, &[service])
}

fn details_line(details: &ServiceDetails) -> String {
    let mut parts = Vec::from_iter(Some(details.status_line.clone()).filter(|line| !line.is_empty()));
    parts.extend(details.gauges.iter().map(|(name, value)| format!("{name} {value}")));
    if details.addresses > 0 {
        parts.push(format!("addresses {}", details.addresses));
    }
    if details.time_ahead_ms >= 1000 {
        parts.push(format!("its time is {} s ahead of the clock", details.time_ahead_ms / 1000));
    }
    parts.join("; ")
}

fn submit(
    ServiceSelection { target, node }: &ServiceSelection,
    request: ServiceRequest,
    done: &str,
    out: &mut dyn Write,
) -> Result<(), Failure> {
    let (mut cluster, mut indexes) = (ServiceAdminClient::new(node)?, Vec::new());
    let topic = cluster.find(target)?;
    for of in
        topic.partitions.iter().filter(|of| target.partition.is_none_or(|index| index == of.partition_index))
    {
        cluster.submit(&topic, of, request)?;
        indexes.push(of.partition_index);
    }
    let text = format!("{} {done}\n", printable(&target.to_string()));
    show(out, node.json, &text, &json!({ "partitions": indexes }))
}

fn upgrade(chosen: &ServiceSelection, out: &mut dyn Write) -> Result<(), Failure> {
    let mut cluster = ServiceAdminClient::new(&chosen.node)?;
    let service = cluster.summary(&cluster.find(&chosen.target)?);
    let programs =
        service.replicas.iter().filter_map(|of| Some((of.status.as_ref()?.program_version, of.node)));
    let ((oldest, node), (newest, _)) =
        programs.clone().min().zip(programs.max()).ok_or_else(|| refused("no replica answers"))?;
    if oldest < newest {
        return Err(refused(format!(
            "node {node} has version {oldest}, and others {newest}; upgrade or stop it first"
        )));
    }
    submit(chosen, ServiceRequest::Upgrade, &format!("has version {newest}"), out)
}

fn snapshot(
    ServiceSelection { target, node }: &ServiceSelection,
    out: &mut dyn Write,
) -> Result<(), Failure> {
    let (mut cluster, mut taken, mut text) = (ServiceAdminClient::new(node)?, Vec::new(), String::new());
    let topic = cluster.find(target)?;
    for of in
        topic.partitions.iter().filter(|of| target.partition.is_none_or(|index| index == of.partition_index))
    {
        let (index, mut progress) = (of.partition_index, ProgressLine::new());
        let name = printable(&format!("{}:{index}", target.topic));
        let mark = cluster.submit(&topic, of, ServiceRequest::Snapshot)?;
        let saved = loop {
            match cluster.status(of.leader_id, &topic, index).and_then(|(status, _)| status.snapshot) {
                Some(saved) if saved.mark >= mark => break saved,
                _ if progress.elapsed() > node.timeout() => {
                    return Err(refused(format!(
                        "{name}: the snapshot is not stored yet. A large one goes on, which `highwater service describe` \
                         shows; a follower's log says if it was given up"
                    )));
                }
                _ => progress.wait(&format!("waiting for the snapshot of {name}")),
            }
        };
        text += &format!("{name}: stored {} at offset {}\n", size(saved.bytes), saved.mark);
        taken.push(json!({ "partition": index, "offset": saved.mark, "bytes": saved.bytes }));
    }
    show(out, node.json, &text, &json!(taken))
}

fn skip(
    SkipArgs { chosen: ServiceSelection { target, node }, offset }: &SkipArgs,
    out: &mut dyn Write,
) -> Result<(), Failure> {
    let index = target
        .partition
        .ok_or_else(|| Failure::new(ExitStatus::Usage, "name the partition, as in ledger:3"))?;
    let (mut cluster, name) = (ServiceAdminClient::new(node)?, printable(&target.to_string()));
    let service = cluster.summary(&cluster.find(target)?);
    let replicas = service.replicas.iter().filter(|of| of.partition.cast_signed() == index);
    let statuses: Vec<_> = replicas.filter_map(|of| Some((of.node, of.status.as_ref()?))).collect();
    if statuses.iter().all(|(_, status)| status.poison != Some(*offset)) {
        return Err(refused(format!(
            "no replica of {name} has stopped at offset {offset}; see `highwater service describe`"
        )));
    }
    if let Some((other, _)) = statuses.iter().find(|(_, status)| status.applied > *offset) {
        return Err(refused(format!(
            "node {other} has applied this command, and its caller may have the answer. Restart the other nodes with \
             that node's program instead"
        )));
    }
    let configs = vec![AlterableConfig {
        name: SKIPPED.into(),
        config_operation: APPEND,
        value: Some(format!("{index}:{offset}")),
    }];
    let resources = vec![AlterConfigsResource {
        resource_type: RESOURCE_TOPIC,
        resource_name: target.topic.clone(),
        configs,
    }];
    let answer =
        node.connect()?.call(0, &IncrementalAlterConfigsRequest { resources, validate_only: false })?;
    answer
        .responses
        .iter()
        .try_for_each(|reported| check_code(reported.error_code, reported.error_message.as_deref()))?;
    let text = format!("{name} skips offset {offset}; its replicas build their state anew and go on\n");
    show(out, node.json, &text, &json!({ "partition": index, "skipped": offset }))
}
