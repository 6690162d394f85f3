//! Connections to the leaders of one topic, for commands that go on while leaders change.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use super::{Leader, leaders, metadata};
use crate::cli::connect::Connection;
use crate::cli::output::{count, printable, refused, words_of};
use crate::cli::progress::Progress;
use crate::cli::{NodeArgs, Target};
use crate::error::{ExitStatus, Failure};
use crate::kafka::errors::ErrorCode;

/// The last version of Produce and Fetch that identifies topics by name.
pub(super) const BY_NAME: i16 = 12;

/// The errors that an election or a returning replica ends.
const RETRIABLE: [ErrorCode; 7] = [
    ErrorCode::UnknownTopicOrPartition,
    ErrorCode::LeaderNotAvailable,
    ErrorCode::NotLeaderOrFollower,
    ErrorCode::RequestTimedOut,
    ErrorCode::NotEnoughReplicas,
    ErrorCode::NotEnoughReplicasAfterAppend,
    ErrorCode::OffsetNotAvailable,
];

pub(super) struct Router<'a> {
    node: &'a NodeArgs,
    target: &'a Target,
    brokers: Vec<Leader>,
    /// The leader of each partition of the target; -1 if it has none.
    pub partitions: BTreeMap<i32, i32>,
    connections: BTreeMap<i32, Connection>,
}

impl<'a> Router<'a> {
    /// Fails unless the target has at least one partition.
    pub fn new(client: &mut Connection, node: &'a NodeArgs, target: &'a Target) -> Result<Self, Failure> {
        let answer = metadata(client, Some(std::slice::from_ref(&target.topic)))?;
        if let Some(topic) = answer.topics.iter().find(|topic| topic.error_code != 0) {
            return Err(refused(format!("{target}: {}", words_of(topic.error_code))));
        }
        let all = answer.topics.iter().flat_map(|topic| &topic.partitions);
        let chosen = all.clone().filter(|p| target.partition.is_none_or(|index| index == p.partition_index));
        let partitions: BTreeMap<_, _> = chosen.map(|p| (p.partition_index, p.leader_id)).collect();
        if partitions.is_empty() {
            return Err(refused(format!(
                "{target}: the topic has {}, counted from 0",
                count(all.count(), "partition")
            )));
        }
        Ok(Self {
            node,
            target,
            brokers: leaders(&answer).collect(),
            partitions,
            connections: BTreeMap::new(),
        })
    }

    /// Splits partitions into groups with the same leader.
    pub fn by_leader(&self, partitions: impl Iterator<Item = i32>) -> Vec<Vec<i32>> {
        let mut groups: BTreeMap<_, Vec<i32>> = BTreeMap::new();
        partitions.for_each(|index| groups.entry(self.partitions.get(&index)).or_default().push(index));
        groups.into_values().collect()
    }

    /// Returns the connection to the leader of a partition.
    pub fn leader(&mut self, partition: i32) -> Result<&mut Connection, Failure> {
        let Some(leader) = self.brokers.iter().find(|at| Some(&at.id) == self.partitions.get(&partition))
        else {
            let why = format!("{}:{partition} has no leader", self.target.topic);
            return Err(Failure::new(ExitStatus::Unreachable, why));
        };
        Ok(match self.connections.entry(leader.id) {
            Entry::Occupied(open) => open.into_mut(),
            Entry::Vacant(place) => place.insert(leader.connect(self.node)?),
        })
    }

    /// Turns the error code of a partition into a failure, which [`Self::retry`] retries if that can help.
    pub fn check(&self, partition: i32, code: i16, message: Option<&str>) -> Result<(), Failure> {
        let status = match code {
            0 => return Ok(()),
            _ if RETRIABLE.iter().any(|error| error.wire() == code) => ExitStatus::Unreachable,
            _ => ExitStatus::Refused,
        };
        let why = message.filter(|why| !why.is_empty()).map_or_else(|| words_of(code), printable);
        Err(Failure::new(status, format!("{}:{partition}: {why}", self.target.topic)))
    }

    /// Repeats `attempt` with new metadata while a leader is unreachable, until the timeout.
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
            let progress = progress.get_or_insert_with(Progress::new);
            if progress.elapsed() >= self.node.timeout() {
                return Err(failure);
            }
            progress.wait(&format!("retrying: {failure}"));
            self.connections.clear();
            let others = self.brokers.iter().map(|broker| broker.connect(self.node));
            let mut clients = std::iter::once(self.node.connect()).chain(others).flatten();
            if let Some(new) =
                clients.find_map(|mut client| Self::new(&mut client, self.node, self.target).ok())
            {
                drop(clients);
                *self = new;
            }
        }
    }
}
