//! Troubles that queues have to get through, once the faults are over. The progress checker judges them.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;

use futures_util::future::{join_all, select};
use highwater::metadata::command::{Command, Edit};
use highwater::metadata::group_config::DELIVER_AT_HEADER;
use highwater_queues::wire::{AckRange, AcknowledgeType, QueueCall, QueueReply, QueueRequest, TakeLimits};
use highwater_shards::batch::BatchWriter;
use highwater_shards::ids::PartitionId;
use highwater_shards::mail::Op;

use super::env::TaskEnv;
use super::operator::elect_other_than;
use super::queues::{DAY_MS, TROUBLED_GROUPS as GROUPS, change, reply_of};
use super::topics::TopicWriter;
use crate::cluster::controls::set;
use crate::net::index_of;

/// With a larger budget, it would take too many partitions to use up its pages.
const SMALL_BUDGET_BYTES: usize = 16 << 10;
const SICK_PARTITIONS_PER_SHARD: usize = 3;

pub async fn run(env: &Rc<TaskEnv>, budget_bytes: usize) {
    let settings =
        vec![set("share.auto.offset.reset", "earliest"), set("highwater.share.deliver.at.enable", "true")];
    env.commit(GROUPS.map(|group| change(group, Edit::Configure(settings.clone()))).into()).await;
    let is_small = budget_bytes <= SMALL_BUDGET_BYTES;
    // Four such batches make the queues write pages.
    lead_ledger_elsewhere(env, if is_small { 20 } else { 150 }).await;
    if is_small {
        sicken_a_neighbour(env).await;
    }
}

/// Two groups read their pages at the same time, over the link to another node.
async fn lead_ledger_elsewhere(env: &Rc<TaskEnv>, batch_jobs: usize) {
    env.create("apart", 1, &[]).await;
    let Some(&partition) = open(env, "apart").await.first() else { return };
    let ledger = env.image().ledger_of(partition.topic).expect("it is open").partition_id(partition.index);
    elect_other_than(env, ledger, env.leader(partition).unwrap_or(0)).await;
    let (due_ms, mut writer, mut offsets) = (env.wall_ms() + 2500, TopicWriter::new(env), BTreeSet::new());
    for _ in 0..4 {
        let times = Vec::from_iter((0..batch_jobs).map(|_| due_ms + env.below(500) as i64));
        let base = send(env, &mut writer, partition, &times).await;
        offsets.extend(base..base + batch_jobs as u64);
    }
    join_all(GROUPS.map(|group| await_jobs(env, group, partition, offsets.clone()))).await;
    env.commit(vec![Command::DeleteTopics(vec![partition.topic])]).await;
}

/// One topic lacks its only follower while its groups read delayed jobs. The same node leads a healthy topic.
async fn sicken_a_neighbour(env: &Rc<TaskEnv>) {
    env.create("healthy", 1, &[]).await;
    let Some(&healthy) = open(env, "healthy").await.first() else { return };
    let replicas = env.image().partition(healthy).expect("it is open").replicas.clone();
    let shards = usize::from(env.config.shards[index_of(replicas[0])]);
    env.create_on("sick", vec![replicas[..2].to_vec(); SICK_PARTITIONS_PER_SHARD * shards], &[]).await;
    let (sick, tomorrow, mut writer) =
        (open(env, "sick").await, [env.wall_ms() + DAY_MS; 40], TopicWriter::new(env));
    let Some(&first_sick) = sick.first() else { return };
    for partition in &sick {
        send(env, &mut writer, *partition, &tomorrow).await;
    }
    env.take_down(index_of(replicas[1])).await;
    let watch = async |(group, partition)| loop {
        call(env, group, partition, QueueRequest::Watch(1000)).await;
        env.rest(5..15).await;
    };
    let watches = sick.iter().flat_map(|partition| GROUPS.map(|group| (group, *partition))).map(watch);
    let work = async {
        env.rest(300..600).await;
        send(env, &mut writer, healthy, &tomorrow).await;
        let offset = send(env, &mut writer, healthy, &[0]).await;
        await_jobs(env, GROUPS[0], healthy, [offset].into()).await;
    };
    select(pin!(work), join_all(watches)).await;
    env.bring_back(index_of(replicas[1])).await;
    env.commit(vec![Command::DeleteTopics(vec![healthy.topic, first_sick.topic])]).await;
}

/// Returns the partitions of a topic, once the groups' queues are served. It has none if a node refused its replicas.
async fn open(env: &Rc<TaskEnv>, topic: &str) -> Vec<PartitionId> {
    let partitions = env.partitions(topic);
    let Some(first) = partitions.first() else { return partitions };
    env.commit(GROUPS.map(|group| change(group, Edit::Open(Some(first.topic)))).into()).await;
    for (group, partition) in partitions.iter().flat_map(|partition| GROUPS.map(|group| (group, *partition)))
    {
        env.eventually(async || match call(env, group, partition, QueueRequest::Describe).await {
            QueueReply::Status(_) => Ok(()),
            other => Err(format!("the queue of {group} in {topic} says {other:?}")),
        })
        .await;
    }
    partitions
}

/// Sends jobs with these times, and returns the first offset.
async fn send(env: &TaskEnv, writer: &mut TopicWriter, partition: PartitionId, times: &[i64]) -> u64 {
    env.eventually(async || {
        let mut batch = BatchWriter::default();
        for due in times.iter().map(i64::to_string) {
            batch.push(env.wall_ms(), None, None, &[(DELIVER_AT_HEADER.as_bytes(), Some(due.as_bytes()))]);
        }
        let base = writer.write(partition, batch, &Cell::default()).await;
        base.map(|base| base.0).ok_or(format!("{partition} takes no jobs"))
    })
    .await
}

async fn call(env: &Rc<TaskEnv>, group: &str, partition: PartitionId, verb: QueueRequest) -> QueueReply {
    reply_of(&env.ask_leader(partition, Op::Call(QueueCall::new(group, 1, verb).encode())).await).0
}

/// Accepts jobs until these have come.
async fn await_jobs(env: &Rc<TaskEnv>, group: &str, partition: PartitionId, mut offsets: BTreeSet<u64>) {
    let (want, mut since) = (TakeLimits { records: 100, bytes: 1 << 20, has_company: false }, env.now());
    while let Some(&first) = offsets.first() {
        env.check_progress(&mut since, || {
            format!("the job at {first} of {partition} does not come to {group}")
        });
        match call(env, group, partition, QueueRequest::Take(want)).await {
            QueueReply::Taken { acquired, .. } if !acquired.is_empty() => {
                offsets.retain(|offset| !acquired.iter().any(|run| (run.first..=run.last).contains(offset)));
                let acks = acquired.iter().map(|run| AckRange {
                    first: run.first,
                    last: run.last,
                    kind: AcknowledgeType::Accept,
                });
                call(env, group, partition, QueueRequest::Settle(acks.collect())).await;
                since = env.now();
            }
            _ => {
                call(env, group, partition, QueueRequest::Watch(300)).await;
                env.rest(1..5).await;
            }
        }
    }
}
