//! Asks the leaders of many partitions for offsets, at the source or in this cluster.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use futures_util::future::join_all;
use highwater_kafka::messages::offsets::{
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic, OffsetForLeaderEpochRequest,
    OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use highwater_metadata::image::Topic;
use highwater_shards::ids::{LeaderEpoch, Offset, PartitionIndex};
use highwater_shards::mail::EpochEnd;

use crate::codes::check;
use crate::{Peer, Result, World};

/// A partition and its leader.
#[derive(Clone, PartialEq, Debug)]
pub struct Place {
    pub topic: Arc<str>,
    pub index: PartitionIndex,
    pub leader: Peer,
    pub epoch: LeaderEpoch,
}

impl Place {
    pub fn local(topic: &Topic, index: PartitionIndex) -> Result<Self> {
        let leader = topic.partition(index).and_then(|state| Some((state.leader?, state.leader_epoch)));
        let (node, epoch) =
            leader.ok_or_else(|| format!("{}/{index} has no leader in this cluster", topic.name))?;
        Ok(Self { topic: Arc::clone(&topic.name), index, leader: Peer::Node(node), epoch })
    }

    pub fn check(&self, code: i16) -> Result<()> {
        check(code).map_err(|why| match self.leader {
            Peer::Source { .. } => format!("the source refuses {self}: {why}"),
            Peer::Node(node) => format!("node {node} refuses {self}: {why}"),
        })
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.topic, self.index)
    }
}

pub fn indexes(count: usize) -> impl Iterator<Item = PartitionIndex> {
    (0..count as u32).map(PartitionIndex)
}

#[derive(Clone, Copy, PartialEq)]
pub enum Bound {
    Start,
    HighWatermark,
    LastStable,
}

/// A partition's topic, index, error code, leader epoch and offset in an answer.
type Said = (String, i32, i16, i32, i64);

/// Calls `ask` for each leader, with the positions in `places` of its partitions, by topic.
async fn ask_leaders(
    places: &[Place],
    ask: impl AsyncFn(&Peer, Vec<&[usize]>) -> Result<Vec<Said>>,
) -> Vec<Result<(Option<LeaderEpoch>, Option<Offset>)>> {
    let mut sorted = BTreeMap::new();
    for (at, place) in places.iter().enumerate() {
        sorted.insert((&place.leader, &*place.topic, place.index.0.cast_signed()), at);
    }
    let order = Vec::from_iter(sorted.values().copied());
    let shares = Vec::from_iter(order.chunk_by(|a, b| places[*a].leader == places[*b].leader));
    let answers = join_all(shares.iter().map(|share| {
        ask(&places[share[0]].leader, share.chunk_by(|a, b| places[*a].topic == places[*b].topic).collect())
    }));
    let (answers, mut results) = (answers.await, vec![None; places.len()]);
    for (share, answer) in shares.iter().zip(&answers) {
        if let Err(why) = answer {
            share.iter().for_each(|at| results[*at] = Some(Err(why.clone())));
        }
        for (topic, index, code, epoch, offset) in answer.iter().flatten() {
            if let Some(&at) = sorted.get(&(&places[share[0]].leader, topic, *index)) {
                let found = (LeaderEpoch::from_wire(*epoch), Offset::from_wire(*offset));
                results[at] = Some(places[at].check(*code).map(|()| found));
            }
        }
    }
    results
        .into_iter()
        .zip(places)
        .map(|(result, place)| result.unwrap_or_else(|| Err(untold(place))))
        .collect()
}

fn untold(place: &Place) -> String {
    format!("the leader of {place} does not tell its offsets")
}

pub async fn bounds(world: &impl World, places: &[Place], bound: Bound) -> Vec<Result<Offset>> {
    let partition = |at: &usize| ListOffsetsPartition {
        partition_index: places[*at].index.0.cast_signed(),
        current_leader_epoch: places[*at].epoch.wire(),
        timestamp: if bound == Bound::Start { -2 } else { -1 },
    };
    let topic = |all: &[usize]| ListOffsetsTopic {
        name: places[all[0]].topic.to_string(),
        partitions: all.iter().map(partition).collect(),
    };
    let answers = ask_leaders(places, async |leader, topics| {
        let (topics, isolation_level) =
            (topics.into_iter().map(topic).collect(), (bound == Bound::LastStable).into());
        let request = ListOffsetsRequest { replica_id: -1, isolation_level, topics, ..Default::default() };
        let mut said = Vec::new();
        for topic in world.call(leader, 4..=7, request).await?.topics {
            let all = topic.partitions.iter();
            said.extend(all.map(|of| {
                (topic.name.clone(), of.partition_index, of.error_code, of.leader_epoch, of.offset)
            }));
        }
        Ok(said)
    });
    answers
        .await
        .into_iter()
        .zip(places)
        .map(|(answer, place)| answer?.1.ok_or_else(|| untold(place)))
        .collect()
}

/// Asks where a leader epoch of each partition ends. `None` means that the leader has only lower ones.
pub async fn epoch_ends(
    world: &impl World,
    places: &[Place],
    epochs: &[LeaderEpoch],
) -> Vec<Result<Option<EpochEnd>>> {
    let partition = |at: &usize| OffsetForLeaderPartition {
        partition: places[*at].index.0.cast_signed(),
        current_leader_epoch: places[*at].epoch.wire(),
        leader_epoch: epochs[*at].wire(),
    };
    let topic = |all: &[usize]| OffsetForLeaderTopic {
        topic: places[all[0]].topic.to_string(),
        partitions: all.iter().map(partition).collect(),
    };
    let answers = ask_leaders(places, async |leader, topics| {
        let request =
            OffsetForLeaderEpochRequest { replica_id: -1, topics: topics.into_iter().map(topic).collect() };
        let mut said = Vec::new();
        for topic in world.call(leader, 3..=4, request).await?.topics {
            let all = topic.partitions.iter();
            said.extend(all.map(|of| {
                (topic.topic.clone(), of.partition, of.error_code, of.leader_epoch, of.end_offset)
            }));
        }
        Ok(said)
    });
    answers
        .await
        .into_iter()
        .map(|answer| answer.map(|(epoch, end)| Some(EpochEnd { epoch: epoch?, end: end? })))
        .collect()
}
