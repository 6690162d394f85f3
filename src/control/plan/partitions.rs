//! Plans reassignments and elections, partition by partition.
//!
//! This module runs on the control core and does no I/O. It does not check whether a change is possible; that check
//! happens when the command is applied.

use super::*;
use highwater_metadata::command::{ElectLeaders, ElectionKind, NewReplicas, ReassignTopic};
use highwater_metadata::request::Reassignment;
use highwater_shards::ids::PartitionId;

/// Maximum encoded size of a topic in a command, in bytes, excluding its partitions.
const TOPIC_BYTES: usize = 22;
/// Maximum encoded size of a partition index in a command, in bytes.
const INDEX_BYTES: usize = 5;

pub(super) fn reassign(plan: &mut RequestPlan, partitions: &[Reassignment], context: &PlanContext<'_>) {
    let mut once = DuplicateCheck::new(partitions.iter().map(|wanted| &wanted.partition));
    let pins = context.image.feature_level >= FeatureLevel::BALANCE;
    let mut pack = CommandPacker::new(if pins { Command::Place } else { Command::Reassign });
    for (slot, Reassignment { partition, replicas }) in partitions.iter().enumerate() {
        let topic =
            once.check(partition, "a partition").and_then(|()| known(&partition.topic, context.image));
        let keeps_copies = |topic| {
            let id = PartitionId { topic, index: partition.index };
            context.image.check_copies_stay(id, replicas.as_deref()).map(|()| topic)
        };
        match topic.and_then(keeps_copies) {
            Ok(topic) => {
                let new = NewReplicas { index: partition.index, replicas: replicas.clone() };
                let new = ReassignTopic { topic, partitions: vec![new] };
                let encoded_bytes = new.weight();
                pack.add(plan, slot, new, encoded_bytes, 1);
            }
            Err(refusal) => plan.refuse(slot, refusal),
        }
    }
    pack.finish(plan);
}

pub(super) fn balance(plan: &mut RequestPlan, changes: &[BalanceChange], image: &Image) {
    if let Err(refusal) = check_level(FeatureLevel::BALANCE, "balancing", image) {
        return plan.give_up(&refusal);
    }
    for (slot, change) in changes.iter().enumerate() {
        if let BalanceChange::Move(id, new) = change
            && let Err(refusal) = image.check_copies_stay(*id, Some(&new.replicas))
        {
            plan.refuse(slot, refusal);
        } else {
            plan.push(Command::Balance(change.clone()), vec![slot], 1);
        }
    }
}

pub(super) fn elect(plan: &mut RequestPlan, kind: ElectionKind, context: &PlanContext<'_>) {
    let all = plan.partitions.take().unwrap_or_else(|| all_to_elect(kind, context.image));
    plan.slots = all.iter().map(|_| None).collect();
    let mut once = DuplicateCheck::new(all.iter());
    let command: fn(Vec<_>) -> Command = match kind {
        ElectionKind::Preferred => {
            |topics| Command::ElectLeaders(ElectLeaders { kind: ElectionKind::Preferred, topics })
        }
        ElectionKind::Unclean => {
            |topics| Command::ElectLeaders(ElectLeaders { kind: ElectionKind::Unclean, topics })
        }
    };
    let mut pack = CommandPacker::new(command);
    for (slot, partition) in all.iter().enumerate() {
        match once.check(partition, "a partition").and_then(|()| known(&partition.topic, context.image)) {
            Ok(topic) => {
                pack.add(plan, slot, (topic, vec![partition.index]), TOPIC_BYTES + INDEX_BYTES, 1);
            }
            Err(refusal) => plan.refuse(slot, refusal),
        }
    }
    pack.finish(plan);
    plan.partitions = Some(all);
}

/// Returns the partitions that need an election, at most [`ITEMS_MAX`]; clients repeat the request for the rest.
fn all_to_elect(kind: ElectionKind, image: &Image) -> Vec<PartitionRef> {
    let mut all = Vec::new();
    for topic in image.topics() {
        for (index, state) in (0..).map(PartitionIndex).zip(&topic.partitions) {
            let is_wanted = match kind {
                ElectionKind::Preferred => {
                    state.leader.is_some() && state.leader != state.replicas.first().copied()
                }
                ElectionKind::Unclean => state.leader.is_none(),
            };
            if is_wanted && all.len() < ITEMS_MAX {
                all.push(PartitionRef { topic: topic.name.to_string(), index });
            }
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use highwater_metadata::balance::{BalanceMove, MoveReason};
    use highwater_metadata::command::{
        AlterIsr, CreateTopic, Edit, Entry, IsrOfTopic, NewIsr, QueueChange, RegisterNode,
    };
    use highwater_shards::ids::Revision;

    use super::*;

    const MOVED: PartitionId = PartitionId { topic: TopicId(1), index: PartitionIndex(0) };

    fn apply(image: &mut Image, command: Command) {
        image.apply(Revision(image.revision.0 + 1), &Entry { commands: vec![command] });
    }

    fn move_to(nodes: &[u32], reason: MoveReason) -> BalanceChange {
        BalanceChange::Move(MOVED, BalanceMove::new(nodes.iter().copied().map(NodeId).collect(), reason))
    }

    /// Returns a queue's partition on its way from nodes 1 and 2 to nodes 1, 3 and 4.
    fn moving() -> Image {
        let mut image = Image::default();
        for node in [1, 2, 3, 4].map(NodeId) {
            let feature_level = FeatureLevel::HIGHEST;
            apply(
                &mut image,
                Command::RegisterNode(RegisterNode { node, feature_level, ..Default::default() }),
            );
            let epoch = image.nodes[&node].epoch;
            apply(&mut image, Command::UnfenceNode { node, epoch });
        }
        let topic = CreateTopic {
            id: MOVED.topic,
            name: "jobs".into(),
            replicas: vec![vec![NodeId(1), NodeId(2)]],
            config: vec![("min.insync.replicas".into(), "2".into())],
            automatic: false,
        };
        apply(&mut image, Command::SetFeatureLevel(FeatureLevel::HIGHEST));
        apply(&mut image, Command::CreateTopics(vec![topic]));
        apply(
            &mut image,
            Command::Queue(QueueChange { group: "g".into(), edit: Edit::Open(Some(MOVED.topic)) }),
        );
        apply(&mut image, Command::Balance(move_to(&[1, 3, 4], MoveReason::DiskFull(NodeId(2)))));
        image
    }

    fn can_go_back(image: &Image) -> bool {
        let changes = [move_to(&[1, 2], MoveReason::Cancelled)];
        let mut plan = RequestPlan::of(&Request::Balance(changes.to_vec()));
        balance(&mut plan, &changes, image);
        plan.next_step().is_some()
    }

    #[test]
    fn the_balancer_cancels_no_move_while_the_partition_or_its_ledger_needs_a_new_replica() {
        assert!(can_go_back(&moving()));
        for topic in [MOVED.topic, moving().ledger_of(MOVED.topic).unwrap().id] {
            let mut image = moving();
            let state = image.partition(PartitionId { topic, ..MOVED }).unwrap();
            let new = NewIsr {
                index: MOVED.index,
                leader_epoch: state.leader_epoch,
                partition_epoch: state.partition_epoch,
                isr: [1, 4].map(|node| (NodeId(node), image.nodes[&NodeId(node)].epoch)).into(),
            };
            let (node, epoch) = new.isr[0];
            let topics = vec![IsrOfTopic { topic, partitions: vec![new] }];
            apply(&mut image, Command::AlterIsr(AlterIsr { node, epoch, topics }));
            assert!(!can_go_back(&image), "{topic}");
        }
    }
}
