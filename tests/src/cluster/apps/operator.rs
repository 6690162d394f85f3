//! What operators and careless clients do to the applications' topics, and to the cluster's membership.

use std::cell::Cell;
use std::rc::Rc;

use highwater::metadata::command::{Command, Edit, SetTopicConfig};
use highwater::metadata::request::{NodeChange, Reply, Request};
use highwater::metadata::services::snapshots_of;
use highwater_queues::wire::{QueueCall, QueueRequest, TakeLimits};
use highwater_shards::batch::BatchWriter;
use highwater_shards::ids::{NodeId, PartitionId};
use highwater_shards::mail::Op;
use highwater_shards::repair::Handover;

use super::env::{MS, TaskEnv};
use super::queues::{GROUP, JOBS, LETTERS, change};
use super::services::{OUTPUT, SERVICE};
use super::topics::TopicWriter;
use crate::cluster::controls::{prefer_another, reassign, set};
use crate::config::DamageScope;
use crate::net::{index_of, node_id};
use crate::world::{Intervention, SimFault};

/// A queue in the bucket, which is deleted and made again. Its records may go, but it must leave nothing behind.
pub const SCRATCH: &str = "scratch";

pub async fn meddle(env: &Rc<TaskEnv>) {
    let mut writer = TopicWriter::new(env);
    while env.has_faults.get() {
        let jobs = env.partitions(JOBS).pop().map(|partition| partition.topic);
        let ledger =
            jobs.and_then(|jobs| Some(env.image().ledger_of(jobs)?.name.to_string())).unwrap_or_default();
        let all = [SERVICE, &snapshots_of(SERVICE), OUTPUT, JOBS, LETTERS, &ledger]
            .map(|name| env.partitions(name))
            .concat();
        match (env.below(8), jobs) {
            (0..3, _) if !all.is_empty() => writer.abort_in(env.pick(&all)).await,
            (3, _) => env.grow(env.pick(&[OUTPUT, JOBS])).await,
            (4, _) if !all.is_empty() => {
                let changes = vec![set("highwater.commit", env.pick(&["isr", "quorum"]))];
                env.commit(vec![Command::SetTopicConfig(vec![SetTopicConfig {
                    topic: env.pick(&all).topic,
                    changes,
                }])])
                .await;
            }
            (5, Some(jobs)) => {
                // A second group shares the ledger.
                let other =
                    env.pick(&[Edit::Open(Some(jobs)), Edit::Seek(jobs, vec![(0, 0)]), Edit::Forget(jobs)]);
                let locks = set("share.partition.max.record.locks", env.pick(&["3", "7", "2000"]));
                env.commit(vec![change("idle", other), change(GROUP, Edit::Configure(vec![locks]))]).await;
            }
            _ => use_scratch(env, &mut writer).await,
        }
        env.sleep(env.pace(20)).await;
    }
}

async fn use_scratch(env: &Rc<TaskEnv>, writer: &mut TopicWriter) {
    let Some(partition) = env.partitions(SCRATCH).pop() else {
        env.create(SCRATCH, 1, &[("remote.storage.enable", &env.config.apps.bucket.to_string())]).await;
        let open = |partition: PartitionId| change(GROUP, Edit::Open(Some(partition.topic)));
        return env.commit(env.partitions(SCRATCH).into_iter().map(open).collect()).await;
    };
    let mut batch = BatchWriter::default();
    batch.push(env.wall_ms(), None, Some(&[0xff; 600]), &[]);
    writer.write(partition, batch, &Cell::default()).await;
    let take = QueueRequest::Take(TakeLimits { records: 1, bytes: 1, has_company: false });
    env.ask_leader(partition, Op::Call(QueueCall::new(GROUP, 1, take).encode())).await;
    if env.chance(400) {
        env.commit(vec![Command::DeleteTopics(vec![partition.topic])]).await;
    }
}

/// Gives the lead to another replica than that on `node`, if the one that is drawn is in sync.
pub async fn elect_other_than(env: &TaskEnv, partition: PartitionId, node: usize) {
    let Some(state) = env.image().partition(partition).filter(|state| !state.is_reassigned()).cloned() else {
        return;
    };
    let others = Vec::from_iter((0..state.replicas.len()).filter(|at| state.replicas[*at] != node_id(node)));
    // An absence may leave a compacted partition with a single replica.
    if others.is_empty() {
        return;
    }
    env.commit(prefer_another(partition, &state.replicas, env.pick(&others))).await;
}

/// Replaces leaders that do not hear of it, and so go on beside their successors.
pub async fn depose(env: &Rc<TaskEnv>, topics: &[&str]) {
    loop {
        env.sleep(env.pace(6)).await;
        let all = Vec::from_iter(topics.iter().flat_map(|name| env.partitions(name)));
        if all.is_empty() || !env.has_faults.get() {
            return;
        }
        let partition = env.pick(&all);
        let Some(leader) = env.leader(partition) else { continue };
        depose_one(env, partition, leader).await;
        env.sleep(env.config.session).await;
    }
}

pub async fn depose_one(env: &TaskEnv, partition: PartitionId, leader: usize) {
    let (controller, lasts) =
        (env.net.borrow().controller(), env.config.session + MS * env.below(500) as u32);
    env.intervene(Intervention::Fault(SimFault::Cut(controller, leader), lasts));
    elect_other_than(env, partition, leader).await;
    pass_lead(env, partition).await;
    env.counts().leaders_deposed += u64::from(env.is_deposed(partition, leader));
}

/// From feature level 13 on, an election waits for the leader's own request, which one that is cut off cannot send.
pub async fn pass_lead(env: &TaskEnv, partition: PartitionId) {
    let image = env.image();
    let request = || {
        let (state, next) = (image.partition(partition)?, image.succession(partition)?);
        let (epochs, to) = ((state.leader_epoch, state.partition_epoch), next.to?);
        let command = if next.move_waits { Command::HandOver } else { Command::PassLead };
        Some(command(vec![Handover::new(partition, epochs, (to, image.nodes.get(&to)?.epoch))]))
    };
    if let Some(request) = request() {
        env.commit(vec![request]).await;
    }
}

/// Replaces the disk of the node that may lose it, or else removes a node and lets it join again as a new one.
pub async fn change_membership(env: &Rc<TaskEnv>) {
    env.sleep(env.pace(3)).await;
    let config = &env.config;
    let (node, change) = match config.damage {
        Some(DamageScope::OneNode(victim)) => (victim, NodeChange::ReplaceDisk),
        _ if config.nodes > 3 && config.topics.iter().all(|topic| topic.replicas < config.nodes) => {
            (env.any_node(), NodeChange::Remove)
        }
        _ => return,
    };
    let (id, is_removal) = (node_id(node), change == NodeChange::Remove);
    if is_removal {
        env.eventually(async || change_node(env, id, NodeChange::Drain).await).await;
        env.eventually(async || evacuate(env, id).await).await;
    }
    env.take_down(node).await;
    env.eventually(async || {
        if is_removal {
            evacuate(env, id).await?;
        }
        change_node(env, id, change)
            .await
            .or_else(|why| if env.image().nodes.contains_key(&id) { Err(why) } else { Ok(()) })
    })
    .await;
    // An earlier attempt that is still on its way would hit the new node.
    env.eventually(async || {
        env.replies
            .borrow()
            .values()
            .all(|reply| !reply.is_closed())
            .then_some(())
            .ok_or("a request to a control plane is not answered".to_owned())
    })
    .await;
    env.intervene(Intervention::BringBack { node, has_new_disk: true });
    env.counts().membership_changes += 1;
    env.eventually(async || {
        env.image().is_active(id).then_some(()).ok_or(format!("node {id} does not join"))
    })
    .await;
}

async fn change_node(env: &TaskEnv, node: NodeId, change: NodeChange) -> Result<(), String> {
    let controller = env.image().controller.map(index_of).ok_or("there is no controller")?;
    match env.request(controller, Request::ChangeNode { node, change, timeout: 60_000 * MS }).await {
        Some(Reply::ChangeNode(Ok(()))) => Ok(()),
        other => Err(format!("{change:?} of node {node} gets {other:?}")),
    }
}

/// Moves the node's replicas to others, and fails while it has any.
async fn evacuate(env: &TaskEnv, node: NodeId) -> Result<(), String> {
    let (image, mut outcome, mut moves) = (env.image(), Ok(()), Vec::new());
    for partition in image.topics().flat_map(|topic| env.partitions(&topic.name)) {
        let Some(state) = image.partition(partition).filter(|state| state.replicas.contains(&node)) else {
            continue;
        };
        outcome = Err(format!("{partition} does not leave node {node}: {state:?}"));
        if !state.removing.contains(&node) {
            let mut target =
                Vec::from_iter(state.replicas.iter().copied().filter(|of| !state.removing.contains(of)));
            target.extend(image.nodes.keys().find(|other| !target.contains(other)));
            target.retain(|of| *of != node);
            moves.push(reassign(partition, Some(target)));
        }
    }
    if !moves.is_empty() {
        env.commit(moves).await;
    }
    outcome
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use highwater::metadata::command::{CreateTopic, Entry, RegisterNode};
    use highwater::metadata::image::Image;
    use highwater_shards::ids::{Revision, TopicId};

    use super::*;
    use crate::cluster::config;
    use crate::config::Features;

    fn apply(image: &mut Image, command: Command) {
        image.apply(Revision(image.revision.0 + 1), &Entry { commands: vec![command] });
    }

    /// Whether an election away from node 0 is committed for a partition that is on these nodes.
    fn elects(nodes: &[usize]) -> bool {
        let (mut image, replicas) = (Image::default(), Vec::from_iter(nodes.iter().copied().map(node_id)));
        for &node in &replicas {
            apply(&mut image, Command::RegisterNode(RegisterNode { node, ..RegisterNode::default() }));
            let epoch = image.nodes[&node].epoch;
            apply(&mut image, Command::UnfenceNode { node, epoch });
        }
        let replicas = vec![replicas];
        let new = CreateTopic { id: TopicId(1), name: "t".into(), replicas, ..CreateTopic::default() };
        apply(&mut image, Command::CreateTopics(vec![new]));
        let env = TaskEnv::new(&config::with(0, Features::default()));
        *env.newest.borrow_mut() = image.into();
        _ = elect_other_than(&env, env.partitions("t")[0], 0).now_or_never();
        !env.effects.take().is_empty()
    }

    #[test]
    fn an_election_needs_a_replica_on_another_node() {
        assert!(!elects(&[0]));
        assert!(elects(&[1]));
        assert!(elects(&[0, 1]));
    }
}
