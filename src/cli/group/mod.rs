//! `highwater group list|describe|reset-offsets|delete`: these commands manage the consumer groups of a running node.
//! They use the Kafka protocol.
//!
//! Requests about a group go to its coordinator.

#![expect(clippy::disallowed_methods, reason = "driver: reads the clock and waits")]

pub mod args;
mod redrive;
mod settings;
mod shares;

use std::collections::BTreeMap;
use std::io::Write;
use std::time::{Duration, Instant};

use highwater_metadata::collect::Collect as _;
use serde_json::{Value, json};

use self::args::{GroupArgs, GroupCommand, OffsetSpec, ResetArgs};
use crate::NodeArgs;
use crate::connect::KafkaConnection;
use crate::output::{
    Align, CommandResults, TextTable, check_code, count, error_message, or_dash, pretty, print, printable,
};
use crate::progress::step;
use crate::topic::{LeaderAddress, ask_offsets, metadata, name_of, offsets, offsets_at};
use highwater_base::error::{ExitStatus, Failure};
use highwater_groups::subscription::Assignment;
use highwater_kafka::messages::cluster::DescribeClusterRequest;
use highwater_kafka::messages::consumer_describe::{self, ConsumerGroupDescribeRequest};
use highwater_kafka::messages::coordinator::FindCoordinatorRequest;
use highwater_kafka::messages::groups::{
    DeleteGroupsRequest, DescribeGroupsRequest, DescribedGroupMember, ListGroupsRequest, ListedGroup,
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetFetchRequest,
};
use highwater_kafka::messages::metadata::MetadataResponse;

/// A topic name and a partition index.
type TopicAndIndex = (String, i32);
/// The error codes returned while a group's coordinator is loading, is unavailable or has moved.
const NOT_READY: [i16; 3] = [14, 15, 16];
/// Backoff between two attempts to reach the coordinators.
const PAUSE: Duration = Duration::from_millis(50);
/// The error code for a group that does not exist or does not use the requested protocol.
const UNKNOWN_GROUP: i16 = 69;

impl GroupCommand {
    /// Runs the command against the node given in its arguments, and prints to `out` (standard output).
    pub fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        match self {
            Self::List(node) => list(node, out),
            Self::Describe(args) => describe(args, out),
            Self::ResetOffsets(args) => reset(args, out),
            Self::Delete(args) => delete(args, out),
            Self::Alter(args) => settings::run(args, out),
            Self::Redrive(args) => redrive::run(args, out),
        }
    }
}

fn refused(group: &str, code: i16) -> Failure {
    Failure::new(ExitStatus::Refused, format!("{}: {}", printable(group), error_message(code)))
}

/// The failure of one attempt to reach a coordinator.
enum AttemptError {
    /// A later attempt may succeed: the coordinator may be failing over, or still loading its groups.
    Transient(Failure),
    Fatal(Failure),
}

impl AttemptError {
    fn of_code(subject: &str, code: i16) -> Self {
        let failure = refused(subject, code);
        if NOT_READY.contains(&code) { Self::Transient(failure) } else { Self::Fatal(failure) }
    }

    /// Classifies a failed call to a node that the cluster advertises. An unreachable node counts as a transient
    /// failure, because the cluster keeps advertising a dead node until that node is fenced.
    fn of_broker(failure: Failure) -> Self {
        match failure.status {
            ExitStatus::Unreachable => Self::Transient(failure),
            _ => Self::Fatal(failure),
        }
    }
}

impl From<Failure> for AttemptError {
    fn from(failure: Failure) -> Self {
        Self::Fatal(failure)
    }
}

/// Repeats `attempt` after transient failures, until `--timeout` has passed.
fn retry<T>(node: &NodeArgs, attempt: impl Fn() -> Result<T, AttemptError>) -> Result<T, Failure> {
    let until = Instant::now() + node.timeout();
    loop {
        // The clock is read first, because one attempt on a silent host takes the whole timeout.
        let is_last = Instant::now() >= until;
        match attempt() {
            Ok(value) => return Ok(value),
            Err(AttemptError::Transient(_)) if !is_last => std::thread::sleep(PAUSE),
            Err(AttemptError::Transient(failure) | AttemptError::Fatal(failure)) => return Err(failure),
        }
    }
}

/// Connects to a group's coordinator, with retries: the coordinator is briefly unavailable when groups are first used,
/// or after a node goes down.
fn coordinator(node: &NodeArgs, group: &str) -> Result<KafkaConnection, Failure> {
    retry(node, || find_coordinator(node, group))
}

/// Tries once to connect to the group's coordinator.
fn find_coordinator(node: &NodeArgs, group: &str) -> Result<KafkaConnection, AttemptError> {
    let request = FindCoordinatorRequest { key: group.to_owned(), ..FindCoordinatorRequest::default() };
    let request = FindCoordinatorRequest { coordinator_keys: vec![group.to_owned()], ..request };
    let answer = node.connect()?.call(1, &request)?;
    let found = answer.coordinators.first();
    let (code, id, host, port) = match found {
        Some(found) => (found.error_code, found.node_id, &found.host, found.port),
        None => (answer.error_code, answer.node_id, &answer.host, answer.port),
    };
    if code != 0 {
        return Err(AttemptError::of_code(group, code));
    }
    let mut client = LeaderAddress::new(id, host, port).connect(node).map_err(AttemptError::of_broker)?;
    let request =
        DescribeGroupsRequest { groups: vec![group.to_owned()], ..DescribeGroupsRequest::default() };
    let answer = client.call(1, &request).map_err(AttemptError::of_broker)?;
    let code = answer.groups.first().map_or(0, |group| group.error_code);
    if NOT_READY.contains(&code) { Err(AttemptError::of_code(group, code)) } else { Ok(client) }
}

/// Tries once to collect the groups of all unfenced nodes. Fails unless each of them answers.
fn collect_groups(node: &NodeArgs) -> Result<Vec<ListedGroup>, AttemptError> {
    // Unlike Metadata, DescribeCluster leaves out a node as soon as it is fenced.
    let cluster = node.connect()?.call(0, &DescribeClusterRequest::default())?;
    check_code(cluster.error_code, cluster.error_message.as_deref())?;
    if cluster.brokers.is_empty() {
        let failure = Failure::new(ExitStatus::Refused, "all nodes are fenced at the moment; try again");
        return Err(AttemptError::Transient(failure));
    }
    let mut groups = Vec::new();
    for broker in &cluster.brokers {
        let answer = LeaderAddress::new(broker.broker_id, &broker.host, broker.port)
            .connect(node)
            .and_then(|mut client| client.call(4, &ListGroupsRequest::default()))
            .map_err(AttemptError::of_broker)?;
        if answer.error_code != 0 {
            return Err(AttemptError::of_code(&format!("node {}", broker.broker_id), answer.error_code));
        }
        groups.extend(answer.groups);
    }
    Ok(groups)
}

fn list(node: &NodeArgs, out: &mut dyn Write) -> Result<(), Failure> {
    let mut groups = retry(node, || collect_groups(node))?;
    groups.sort_by(|a, b| a.group_id.cmp(&b.group_id));
    // A node of an older release lists its groups at each of its addresses.
    groups.dedup();
    if node.json {
        let group = |g: &ListedGroup| {
            json!({
                "group": g.group_id, "state": g.group_state, "type": g.group_type,
                "protocol_type": g.protocol_type,
            })
        };
        return print(out, &pretty(&groups.iter().map(group).collect::<Vec<_>>().into()));
    }
    if groups.is_empty() {
        return print(out, "no groups; a consumer makes one when it subscribes\n");
    }
    let mut table = TextTable::text(&["GROUP", "STATE", "PROTOCOL"]);
    for group in &groups {
        table.row([printable(&group.group_id), group.group_state.clone(), group.group_type.clone()]);
    }
    print(out, &table.render(""))
}

/// A group's progress in one partition, and the member that consumes it.
#[derive(Debug, Default)]
struct ConsumerProgress {
    committed: Option<i64>,
    end: Option<i64>,
    /// The member that consumes this partition, as `(client id, host)`.
    owner: Option<(String, String)>,
}

impl ConsumerProgress {
    fn lag(&self) -> Option<i64> {
        Some((self.end? - self.committed?).max(0))
    }
}

/// Returns all committed offsets of the group, by partition.
fn committed(client: &mut KafkaConnection, group: &str) -> Result<BTreeMap<TopicAndIndex, i64>, Failure> {
    // Up to version 7 a request is about one group, and all of its offsets are asked for by naming no topics.
    let request =
        OffsetFetchRequest { group_id: group.to_owned(), topics: None, ..OffsetFetchRequest::default() };
    let answer = client.call_up_to(2, 7, &request)?;
    if answer.error_code != 0 {
        return Err(refused(group, answer.error_code));
    }
    let partitions = answer.topics.into_iter().flat_map(|topic| {
        topic
            .partitions
            .into_iter()
            .map(move |p| ((topic.name.clone(), p.partition_index), p.committed_offset))
    });
    Ok(partitions.filter(|(_, offset)| *offset >= 0).collect_tree())
}

/// A group's description, from either the classic or the consumer protocol.
#[derive(Debug, Default)]
struct GroupOverview {
    name: String,
    state: String,
    /// The group's protocol: `classic` or `consumer`.
    kind: &'static str,
    /// The name of the group's assignor.
    assignor: String,
    members: Vec<AssignedMember>,
}

/// A group member and the partitions assigned to it.
#[derive(Debug, Default)]
struct AssignedMember {
    client_id: String,
    host: String,
    partitions: Vec<TopicAndIndex>,
}

impl From<DescribedGroupMember> for AssignedMember {
    fn from(member: DescribedGroupMember) -> Self {
        // An assignment of another kind of client may have any format.
        let assigned = Assignment::decode(&member.member_assignment).unwrap_or_default().partitions;
        let partitions =
            assigned.into_iter().flat_map(|(topic, all)| all.into_iter().map(move |p| (topic.clone(), p)));
        Self { partitions: partitions.collect(), client_id: member.client_id, host: member.client_host }
    }
}

impl From<consumer_describe::Member> for AssignedMember {
    fn from(member: consumer_describe::Member) -> Self {
        let assigned = member.assignment.topic_partitions.into_iter();
        let partitions =
            assigned.flat_map(|t| t.partitions.into_iter().map(move |p| (t.topic_name.clone(), p)));
        Self { partitions: partitions.collect(), client_id: member.client_id, host: member.client_host }
    }
}

/// Looks up a group with `DescribeGroups`. If there is no such classic group, tries `ConsumerGroupDescribe`.
fn find(client: &mut KafkaConnection, name: &str) -> Result<GroupOverview, Failure> {
    let request = DescribeGroupsRequest { groups: vec![name.to_owned()], ..DescribeGroupsRequest::default() };
    let classic = client.call(1, &request)?.groups.into_iter().next().unwrap_or_default();
    if classic.error_code == 0 && classic.group_state != "Dead" {
        return Ok(GroupOverview {
            name: classic.group_id,
            state: classic.group_state,
            kind: "classic",
            assignor: classic.protocol_data,
            members: classic.members.into_iter().map(AssignedMember::from).collect(),
        });
    }
    if classic.error_code != 0 && classic.error_code != UNKNOWN_GROUP {
        return Err(refused(name, classic.error_code));
    }
    let request = ConsumerGroupDescribeRequest { group_ids: vec![name.to_owned()], ..Default::default() };
    let group = client.call(0, &request)?.groups.into_iter().next().unwrap_or_default();
    if group.error_code != 0 {
        return Err(refused(name, group.error_code));
    }
    Ok(GroupOverview {
        name: group.group_id,
        state: group.group_state,
        kind: "consumer",
        assignor: group.assignor_name,
        members: group.members.into_iter().map(AssignedMember::from).collect(),
    })
}

fn describe(args: &GroupArgs, out: &mut dyn Write) -> Result<(), Failure> {
    let mut outcome = CommandResults::new(args.node.json);
    for name in &args.names {
        match describe_one(&args.node, name) {
            Ok((text, json)) => outcome.done(text, json),
            Err(failure) if failure.status == ExitStatus::Refused => outcome.failures.push(failure.message),
            Err(failure) => return Err(failure),
        }
    }
    outcome.finish(&[], 0, out)
}

fn describe_one(node: &NodeArgs, name: &str) -> Result<(String, Value), Failure> {
    let mut client = coordinator(node, name)?;
    if let Some(group) = shares::find(&mut client, name) {
        return shares::describe(&mut client, &group);
    }
    let group = find(&mut client, name)?;
    let mut all: BTreeMap<TopicAndIndex, ConsumerProgress> = BTreeMap::new();
    for (partition, offset) in committed(&mut client, name)? {
        all.entry(partition).or_default().committed = Some(offset);
    }
    for member in &group.members {
        for partition in &member.partitions {
            let owner = (member.client_id.clone(), member.host.trim_start_matches('/').to_owned());
            all.entry(partition.clone()).or_default().owner = Some(owner);
        }
    }
    let topics: Vec<String> = all.keys().map(|(topic, _)| topic.clone()).collect();
    let known = metadata(&mut node.connect()?, Some(&topics))?;
    for (partition, (_, end)) in offsets(&known, &mut ask_offsets(node)) {
        if let Some(progress) = all.get_mut(&partition) {
            progress.end = end;
        }
    }
    Ok((text_of(&group, &all), json_of(&group, &all)))
}

fn text_of(group: &GroupOverview, all: &BTreeMap<TopicAndIndex, ConsumerProgress>) -> String {
    let columns = [
        ("TOPIC", Align::Left),
        ("PARTITION", Align::Right),
        ("COMMITTED", Align::Right),
        ("END", Align::Right),
        ("LAG", Align::Right),
        ("MEMBER", Align::Left),
        ("HOST", Align::Left),
    ];
    let mut table = TextTable::new(&columns);
    for ((topic, partition), progress) in all {
        let (member, host) = progress.owner.clone().unwrap_or_else(|| ("-".to_owned(), "-".to_owned()));
        table.row([
            printable(topic),
            partition.to_string(),
            or_dash(progress.committed),
            or_dash(progress.end),
            or_dash(progress.lag()),
            printable(&member),
            printable(&host),
        ]);
    }
    let members = count(group.members.len(), "member");
    let waits = match group.state.as_str() {
        "PreparingRebalance" => ", waiting for its members to join",
        "CompletingRebalance" => ", waiting for the assignments of its leading member",
        "Assigning" => ", waiting for the next heartbeat of a member",
        "Reconciling" => ", waiting for members to give up partitions or to take them",
        _ => "",
    };
    let head = format!("{}: {}, {members}{waits}\n", printable(&group.name), group.state);
    head + table.render("  ").trim_end_matches('\n')
}

fn json_of(group: &GroupOverview, all: &BTreeMap<TopicAndIndex, ConsumerProgress>) -> Value {
    let partitions: Vec<Value> = all
        .iter()
        .map(|((topic, partition), progress)| {
            json!({
                "topic": topic, "partition": partition, "committed_offset": progress.committed,
                "end_offset": progress.end, "lag": progress.lag(),
                "member": progress.owner.as_ref().map(|(member, _)| member),
                "host": progress.owner.as_ref().map(|(_, host)| host),
            })
        })
        .collect();
    json!({
        "group": group.name, "state": group.state, "type": group.kind, "protocol": group.assignor,
        "members": group.members.len(), "partitions": partitions,
    })
}

fn delete(args: &GroupArgs, out: &mut dyn Write) -> Result<(), Failure> {
    // A wrong address or login is reported once, not for each group.
    args.node.connect()?;
    let mut outcome = CommandResults::new(args.node.json);
    let mut status = ExitStatus::Refused;
    for name in &args.names {
        let request = DeleteGroupsRequest { groups_names: vec![name.clone()] };
        let answer = coordinator(&args.node, name).and_then(|mut client| client.call(0, &request));
        match answer.map(|answer| answer.results.first().map_or(-1, |result| result.error_code)) {
            Ok(0) => {
                outcome.done(format!("deleted {}", printable(name)), json!({"group": name, "deleted": true}))
            }
            Ok(code) => outcome.failed(&printable(name), code, None),
            Err(failure) if failure.status == ExitStatus::Refused => outcome.failures.push(failure.message),
            Err(failure) => {
                status = failure.status;
                outcome.failures.push(format!("{}: {}", printable(name), failure.message));
            }
        }
    }
    outcome.finish(&[], 0, out).map_err(|failure| match failure.status {
        ExitStatus::Refused => Failure::new(status, failure.message),
        _ => failure,
    })
}

fn reset(args: &ResetArgs, out: &mut dyn Write) -> Result<(), Failure> {
    let mut client = coordinator(&args.node, &args.group)?;
    let is_share = shares::find(&mut client, &args.group).is_some();
    let before = if is_share { shares::starts } else { committed }(&mut client, &args.group)?;
    let mut names: Vec<String> = match args.targets.is_empty() {
        true => before.keys().map(|(topic, _)| topic.clone()).collect(),
        false => args.targets.iter().map(|target| target.topic.clone()).collect(),
    };
    names.sort_unstable();
    names.dedup();
    if names.is_empty() {
        let words = format!("{} has no offsets: name the topics with --topic", printable(&args.group));
        return Err(Failure::new(ExitStatus::Refused, words));
    }
    if before.is_empty() {
        step(&format!("note: {} has no offsets yet; check its name", printable(&args.group)));
    }
    let known = metadata(&mut args.node.connect()?, Some(&names))?;
    let wanted = wanted(args, &known, &before)?;
    let mut after = positions(args, &known, &wanted)?;
    let commit = if is_share { shares::alter } else { commit };
    let refusals = if args.execute { commit(&mut client, &args.group, &after)? } else { BTreeMap::new() };
    after.retain(|at, _| !refusals.contains_key(at));
    if !after.is_empty() {
        print_reset(args, &before, &after, out)?;
    }
    let Some(&first) = refusals.values().next() else { return Ok(()) };
    if after.is_empty() && refusals.values().all(|&code| code == first) {
        return Err(refused(&args.group, first));
    }
    let lines: Vec<String> = refusals
        .iter()
        .map(|((topic, index), &code)| format!("{}:{index}: {}", printable(topic), error_message(code)))
        .collect();
    Err(Failure::new(ExitStatus::Refused, lines.join("\n")))
}

/// Prints the old and the new offset of each partition in `after`.
fn print_reset(
    args: &ResetArgs,
    before: &BTreeMap<TopicAndIndex, i64>,
    after: &BTreeMap<TopicAndIndex, i64>,
    out: &mut dyn Write,
) -> Result<(), Failure> {
    if args.node.json {
        let partition = |((topic, partition), offset): (&TopicAndIndex, &i64)| {
            let before = before.get(&(topic.clone(), *partition));
            json!({"topic": topic, "partition": partition, "before": before, "after": offset})
        };
        let partitions: Vec<Value> = after.iter().map(partition).collect();
        let value = json!({"group": args.group, "executed": args.execute, "partitions": partitions});
        return print(out, &pretty(&value));
    }
    let columns = [
        ("TOPIC", Align::Left),
        ("PARTITION", Align::Right),
        ("BEFORE", Align::Right),
        ("AFTER", Align::Right),
    ];
    let mut table = TextTable::new(&columns);
    for (at, offset) in after {
        let before = or_dash(before.get(at));
        table.row([printable(&at.0), at.1.to_string(), before, offset.to_string()]);
    }
    print(out, &table.render(""))?;
    let hint = "nothing was changed; add --execute to do it\n";
    if args.execute { Ok(()) } else { print(out, hint) }
}

/// Returns the partitions to reset. If the command names none, returns all partitions with a committed offset.
fn wanted(
    args: &ResetArgs,
    known: &MetadataResponse,
    before: &BTreeMap<TopicAndIndex, i64>,
) -> Result<Vec<TopicAndIndex>, Failure> {
    if args.targets.is_empty() {
        return Ok(before.keys().cloned().collect());
    }
    let mut all = Vec::new();
    for target in &args.targets {
        let topic = known.topics.iter().find(|topic| name_of(topic) == target.topic);
        let topic = topic.ok_or_else(|| refused(&target.topic, 3))?;
        if topic.error_code != 0 {
            return Err(refused(&target.topic, topic.error_code));
        }
        let partitions = topic.partitions.iter().map(|p| p.partition_index);
        let chosen: Vec<i32> =
            partitions.filter(|index| target.partition.is_none_or(|wanted| wanted == *index)).collect();
        if chosen.is_empty() {
            let partitions = count(topic.partitions.len(), "partition");
            let words = format!("{target}: the topic has {partitions}, counted from 0");
            return Err(Failure::new(ExitStatus::Refused, words));
        }
        all.extend(chosen.into_iter().map(|index| (target.topic.clone(), index)));
    }
    Ok(all)
}

/// Returns each partition's new offset, clamped to the start and end of the partition's log.
fn positions(
    args: &ResetArgs,
    known: &MetadataResponse,
    wanted: &[TopicAndIndex],
) -> Result<BTreeMap<TopicAndIndex, i64>, Failure> {
    let ends = offsets(known, &mut ask_offsets(&args.node));
    let times = match args.to {
        OffsetSpec::Time(ms) => offsets_at(known, ms, &mut ask_offsets(&args.node)),
        _ => BTreeMap::new(),
    };
    let mut all = BTreeMap::new();
    for at in wanted {
        let Some((Some(start), Some(end))) = ends.get(at).copied() else {
            let words = format!("{}:{}: its leader does not say where its log ends", printable(&at.0), at.1);
            return Err(Failure::new(ExitStatus::Refused, words));
        };
        let offset = match args.to {
            OffsetSpec::Earliest => start,
            OffsetSpec::Latest => end,
            OffsetSpec::Offset(offset) => offset.clamp(start, end),
            OffsetSpec::Time(_) => match times.get(at) {
                Some(&offset @ 0..) => offset,
                // A time after the last record stands for the end.
                Some(_) => end,
                None => {
                    let words = format!(
                        "{}:{}: its leader did not look that time up; try again",
                        printable(&at.0),
                        at.1
                    );
                    return Err(Failure::new(ExitStatus::Refused, words));
                }
            },
        };
        all.insert(at.clone(), offset);
    }
    Ok(all)
}

/// Commits the offsets. Returns the error code of each partition that the coordinator refused.
fn commit(
    client: &mut KafkaConnection,
    group: &str,
    offsets: &BTreeMap<TopicAndIndex, i64>,
) -> Result<BTreeMap<TopicAndIndex, i16>, Failure> {
    let mut topics: Vec<OffsetCommitRequestTopic> = Vec::new();
    for ((name, partition_index), offset) in offsets {
        if topics.last().is_none_or(|last| last.name != *name) {
            topics
                .push(OffsetCommitRequestTopic { name: name.clone(), ..OffsetCommitRequestTopic::default() });
        }
        let partition = OffsetCommitRequestPartition {
            partition_index: *partition_index,
            committed_offset: *offset,
            ..OffsetCommitRequestPartition::default()
        };
        topics.last_mut().expect("one was just put there").partitions.push(partition);
    }
    let request =
        OffsetCommitRequest { group_id: group.to_owned(), topics, ..OffsetCommitRequest::default() };
    let answer = client.call(2, &request)?;
    let mut refusals = BTreeMap::new();
    for topic in &answer.topics {
        for partition in topic.partitions.iter().filter(|partition| partition.error_code != 0) {
            // Only members may commit while a group has some.
            let code = if partition.error_code == 25 { 68 } else { partition.error_code };
            refusals.insert((topic.name.clone(), partition.partition_index), code);
        }
    }
    Ok(refusals)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_is_what_is_left_to_read() {
        let progress = |committed, end| ConsumerProgress { committed, end, owner: None };
        assert_eq!(progress(Some(3), Some(10)).lag(), Some(7));
        assert_eq!(progress(Some(12), Some(10)).lag(), Some(0), "records were deleted");
        assert_eq!(progress(None, Some(10)).lag(), None);
    }
}
