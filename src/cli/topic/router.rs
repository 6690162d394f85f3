//! Connections to the leaders of one topic, for commands that must survive leader changes.

use std::collections::BTreeMap;
use std::time::Duration;

use highwater_metadata::collect::Collect as _;
use highwater_shards::ids::Offset;
use highwater_shards::reactor::clock;
use highwater_shards::time::Instant;

use super::{LeaderAddress, leaders, metadata};
use crate::connect::KafkaConnection;
use crate::hedging::{first_to_answer, watch};
use crate::output::{count, error_message, refusal_message, refused};
use crate::progress::ProgressLine;
use crate::{NodeArgs, TopicOrPartition};
use highwater_base::error::{ExitStatus, Failure};
use highwater_kafka::api::Call;
use highwater_kafka::errors::ErrorCode;
use highwater_kafka::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use highwater_kafka::messages::metadata::MetadataResponse;
use highwater_kafka::messages::produce::PartitionProduceResponse;
use highwater_node::api::{Records, fetched};

/// Produce and Fetch identify topics by name up to this version. Later versions use topic ids.
const LAST_VERSION_WITH_NAMES: i16 = 12;
const FETCH_BYTES: i32 = 1 << 20;
const FULL_DISK_WAIT: Duration = Duration::from_secs(2);

/// These errors are worth a retry: they stop once a leader is elected or a replica comes back.
const RETRIABLE: [ErrorCode; 7] = [
    ErrorCode::UnknownTopicOrPartition,
    ErrorCode::LeaderNotAvailable,
    ErrorCode::NotLeaderOrFollower,
    ErrorCode::RequestTimedOut,
    ErrorCode::NotEnoughReplicas,
    ErrorCode::NotEnoughReplicasAfterAppend,
    ErrorCode::OffsetNotAvailable,
];

pub(crate) struct LeaderRouter<'a> {
    node: &'a NodeArgs,
    target: &'a TopicOrPartition,
    brokers: Vec<LeaderAddress>,
    /// Maps each selected partition to its leader's id, or to -1 if the partition has no leader.
    pub partitions: BTreeMap<i32, i32>,
    connections: BTreeMap<i32, KafkaConnection>,
    /// The address of the leader that got the latest request.
    called: Option<String>,
}

impl<'a> LeaderRouter<'a> {
    /// Looks up the partition leaders. Fails if `target` matches no partition.
    pub fn new(
        client: &mut KafkaConnection,
        node: &'a NodeArgs,
        target: &'a TopicOrPartition,
    ) -> Result<Self, Failure> {
        Self::of(&describe(client, &target.topic)?, node, target)
    }

    fn of(
        answer: &MetadataResponse,
        node: &'a NodeArgs,
        target: &'a TopicOrPartition,
    ) -> Result<Self, Failure> {
        let all = answer.topics.iter().flat_map(|topic| &topic.partitions);
        let chosen = all.clone().filter(|p| target.partition.is_none_or(|index| index == p.partition_index));
        let partitions: BTreeMap<_, _> = chosen.map(|p| (p.partition_index, p.leader_id)).collect_tree();
        if partitions.is_empty() {
            return Err(refused(format!(
                "{target}: the topic has {}, counted from 0",
                count(all.count(), "partition")
            )));
        }
        Ok(Self {
            node,
            target,
            brokers: leaders(answer).collect(),
            partitions,
            connections: BTreeMap::new(),
            called: None,
        })
    }

    /// Splits partitions into groups with the same leader.
    pub fn by_leader(&self, partitions: impl Iterator<Item = i32>) -> Vec<Vec<i32>> {
        let mut groups: BTreeMap<_, Vec<i32>> = BTreeMap::new();
        partitions.for_each(|index| groups.entry(self.partitions.get(&index)).or_default().push(index));
        groups.into_values().collect()
    }

    /// Looks up the partition leaders again, without asking the node at the address `except`.
    fn refreshed(&self, except: Option<&str>) -> Option<Self> {
        let mut addresses: Vec<_> = self.node.addresses().collect();
        for broker in &self.brokers {
            if !addresses.contains(&broker.address) {
                addresses.push(broker.address.clone());
            }
        }
        addresses.retain(|at| Some(at.as_str()) != except);
        let (node, topic) = (self.node.clone(), self.target.topic.clone());
        let ask = move |at: &str| {
            // A node that has just started may not know the topic or the user yet, so no refusal is final.
            let answer = node.connect_to(at).and_then(|mut client| describe(&mut client, &topic));
            answer.map_err(|failure| Failure::new(ExitStatus::Unreachable, failure.message))
        };
        Self::of(&first_to_answer(addresses, ask).ok()?, self.node, self.target).ok()
    }

    /// Sends a request to a partition's leader. While a slow response is pending, this method asks other nodes who the
    /// leader is. If the leader has changed, the call fails without waiting for the response.
    pub fn call<C>(&mut self, partition: i32, version_min: i16, request: C) -> Result<C::Response, Failure>
    where
        C: Call + Send + 'static,
        C::Response: Send,
    {
        let Some(leader) = self.brokers.iter().find(|at| Some(&at.id) == self.partitions.get(&partition))
        else {
            let why = format!("{}:{partition} has no leader", self.target.topic);
            return Err(Failure::new(ExitStatus::Unreachable, why));
        };
        let (id, name) = (leader.id, format!("{}:{partition}", self.target.topic));
        self.called = Some(leader.address.clone());
        let (open, node, to) = (self.connections.remove(&id), self.node.clone(), leader.clone());
        let call = move || {
            let mut client = open.map_or_else(|| to.connect(&node), Ok)?;
            Ok((client.call_up_to(version_min, LAST_VERSION_WITH_NAMES, &request)?, client))
        };
        let check = || match self.refreshed(Some(&leader.address)) {
            Some(new) if new.partitions.get(&partition) != Some(&id) => {
                Err(Failure::new(ExitStatus::Unreachable, format!("node {id} no longer leads {name}")))
            }
            _ => Ok(()),
        };
        let waiting = format!("waiting for node {id}, the leader of {name}, or for a new leader");
        let (answer, client) = watch(&waiting, call, check)?;
        self.connections.insert(id, client);
        Ok(answer)
    }

    /// Fetches a partition's next records from the offset `from` on, without waiting for any.
    pub fn read(&mut self, partition: i32, from: i64) -> Result<Records, Failure> {
        let asked = FetchPartition {
            partition,
            fetch_offset: from,
            partition_max_bytes: FETCH_BYTES,
            ..Default::default()
        };
        let topics = vec![FetchTopic {
            topic: self.target.topic.as_str().into(),
            partitions: vec![asked],
            ..Default::default()
        }];
        let answer =
            self.call(partition, 4, FetchRequest { max_bytes: FETCH_BYTES, topics, ..Default::default() })?;
        let reported =
            answer.responses.into_iter().flat_map(|topic| topic.partitions).next().unwrap_or_default();
        self.check(partition, reported.error_code, None)?;
        Records::new(&"".into(), 0, Offset(from.cast_unsigned()), fetched(&reported))
            .map_err(|error| refused(error.to_string()))
    }

    /// Converts a partition's error code into a failure. A retriable code becomes an `Unreachable` failure, which
    /// [`Self::retry`] retries.
    pub fn check(&self, partition: i32, code: i16, message: Option<&str>) -> Result<(), Failure> {
        let status = match code {
            0 => return Ok(()),
            _ if RETRIABLE.iter().any(|error| error.wire() == code) => ExitStatus::Unreachable,
            _ => ExitStatus::Refused,
        };
        let why = refusal_message(code, message);
        Err(Failure::new(status, format!("{}:{partition}: {why}", self.target.topic)))
    }

    /// Like [`Self::check`], for records that were sent. In a cluster, a full disk is worth retries for a moment, because
    /// its leader may pass the lead on. `full_since` keeps the time of the first such refusal.
    pub fn check_produced(
        &self,
        result: &PartitionProduceResponse,
        full_since: &mut Option<Instant>,
    ) -> Result<(), Failure> {
        self.check(result.index, result.error_code, result.error_message.as_deref()).map_err(|failure| {
            let now = clock::now();
            let may_pass = result.error_code == ErrorCode::KafkaStorageError.wire()
                && self.brokers.len() > 1
                && now < *full_since.get_or_insert(now) + FULL_DISK_WAIT.min(self.node.timeout() / 2);
            if may_pass { Failure::new(ExitStatus::Unreachable, failure.message) } else { failure }
        })
    }

    /// Runs `attempt`, and retries it with fresh metadata as long as it fails with `Unreachable`. Gives up at the
    /// timeout.
    pub fn retry<T>(
        &mut self,
        mut attempt: impl FnMut(&mut Self) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let mut progress = None;
        loop {
            let failure = match attempt(self) {
                Err(failure) if failure.status == ExitStatus::Unreachable => failure,
                ended => return ended,
            };
            let progress = progress.get_or_insert_with(ProgressLine::new);
            if progress.elapsed() >= self.node.timeout() {
                return Err(failure);
            }
            progress.wait(&format!("retrying: {failure}"));
            self.connections.clear();
            // The other nodes are asked first, because a leader that is cut off from them still names itself.
            let of_others = self.called.as_deref().and_then(|at| self.refreshed(Some(at)));
            if let Some(new) = of_others.or_else(|| self.refreshed(None)) {
                *self = new;
            }
        }
    }
}

fn describe(client: &mut KafkaConnection, topic: &str) -> Result<MetadataResponse, Failure> {
    let answer = metadata(client, Some(&[topic.to_owned()]))?;
    match answer.topics.iter().map(|topic| topic.error_code).find(|code| *code != 0) {
        None => Ok(answer),
        Some(code) if code == ErrorCode::UnknownTopicOrPartition.wire() => Err(refused(format!(
            "{topic}: {}, and `{}` creates it",
            error_message(code),
            highwater_base::text::command("topic create", topic, "")
        ))),
        Some(code) => Err(refused(format!("{topic}: {}", error_message(code)))),
    }
}
