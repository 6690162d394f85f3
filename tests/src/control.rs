//! A scripted stand-in for the control core in single-node runs.
//!
//! The stand-in assigns partitions to shards, answers client requests, and injects faults by changing assignments.
//! Its committed metadata survives every crash.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use highwater_shards::ids::{
    LeaderEpoch, NodeId, PartitionEpoch, PartitionId, PartitionIndex, ProducerId, Revision, ShardId, TopicId,
};
use highwater_shards::mail::{Assignment, FromControl, PartitionConfig, ToControl};

use crate::checkers::{CheckResult, NodeCheckers};
use crate::config::{Config, SimTopic};
use crate::plane::{self, FromShard, Plane};
use crate::wire::{ScriptedMetadata, WireProtocol};
use crate::world::ControlFault;

/// The id of the node under test.
const SELF: NodeId = NodeId(1);
/// The id of a node that holds replicas but never answers.
const OTHER: NodeId = NodeId(2);
/// Minimum number of topics in a run that creates and deletes topics at random.
const TOPICS_MIN: usize = 1;
/// Maximum number of topics in a run that creates and deletes topics at random.
const TOPICS_MAX: usize = 6;

type ScriptedCx<'a, W> = plane::PlaneCx<'a, W, ScriptedControl>;

#[derive(Debug)]
pub struct ScriptedControl {
    metadata: Arc<ScriptedMetadata>,
    /// The latest state of each partition's assignment. The partition's shard may not have applied it yet.
    states: BTreeMap<PartitionId, ScriptedPartition>,
    shards: Vec<ScriptedShard>,
    topics_made: u32,
    producers_made: u64,
    stopping: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct ScriptedPartition {
    /// Metadata revision of the partition's last change.
    changed: Revision,
    /// Whether the high watermark cannot advance.
    /// Either the ISR includes an unresponsive replica, or the ISR is below its minimum size.
    frozen: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct ScriptedShard {
    recovered: bool,
    ready: bool,
    stopped: bool,
}

/// A change to a partition's assignment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum AssignmentChange {
    BumpEpoch,
    LoseLeader,
    RaiseIsrMin,
    WidenIsr,
    /// Undoes the faults injected into the assignment.
    /// The node under test becomes the leader and the only in-sync replica. The minimum ISR becomes 1.
    Heal,
}

impl<W: WireProtocol> Plane<W> for ScriptedControl {
    /// The partition to heal when a timer fires. Healing undoes injected faults, such as the loss of the leader.
    type Event = PartitionId;
    type Judge = NodeCheckers;

    fn new(config: &Config) -> Self {
        Self {
            metadata: Arc::default(),
            states: BTreeMap::new(),
            shards: vec![ScriptedShard::default(); usize::from(config.shards[0])],
            topics_made: 0,
            producers_made: 0,
            stopping: false,
        }
    }

    fn begin(&mut self, cx: &mut ScriptedCx<'_, W>) -> CheckResult {
        cx.config.topics.iter().for_each(|topic| self.create_topic(*topic, cx));
        Ok(())
    }

    /// Handles a start of the node. Bumps the leader epoch of a random subset of the partitions, as an election would.
    fn start(&mut self, _: usize, cx: &mut ScriptedCx<'_, W>) -> CheckResult {
        let lucky: Vec<_> = self.metadata.partitions.keys().copied().filter(|_| cx.rng.flip()).collect();
        if !lucky.is_empty() {
            let metadata = Arc::make_mut(&mut self.metadata);
            metadata.revision.0 += 1;
            for id in lucky {
                let (_, a) = metadata.partitions.get_mut(&id).expect("listed above");
                a.leader_epoch.0 += 1;
                a.partition_epoch.0 += 1;
            }
        }
        Ok(())
    }

    fn down(&mut self, _: usize) {
        self.stopping = false;
        self.shards.fill(ScriptedShard::default());
    }

    fn on_shard_message(
        &mut self,
        _: usize,
        shard: ShardId,
        said: FromShard<W>,
        cx: &mut ScriptedCx<'_, W>,
    ) -> CheckResult {
        let state = &mut self.shards[usize::from(shard.0)];
        match said {
            ToControl::Recovered { partitions } => {
                state.recovered = true;
                let own = self.metadata.partitions.values().filter(|(owner, _)| *owner == shard);
                let assign = own.map(|(_, a)| a.clone()).collect();
                let known = |p: &PartitionId| self.metadata.partitions.contains_key(p);
                let unassign = partitions.into_iter().filter(|p| !known(p)).collect();
                self.tell(shard, assign, unassign, cx);
            }
            ToControl::Applied { revision } => {
                state.ready = true;
                for (id, s) in &self.states {
                    let owner = self.metadata.partitions.get(id).map(|p| p.0);
                    if owner == Some(shard) && s.changed <= revision {
                        cx.judge.high_watermark.set_withheld(*id, s.frozen);
                        if s.frozen {
                            cx.judge.visible.begin_freeze(*id);
                        }
                    }
                }
            }
            ToControl::Request { conn, token, request } => {
                self.producers_made += 1;
                let reply = cx.wire.answer(request, ProducerId(self.producers_made));
                cx.out.push((0, shard, FromControl::Reply { conn, token, reply }));
            }
            ToControl::Stats { .. }
            | ToControl::AlterIsr { .. }
            | ToControl::HandOver(_)
            | ToControl::Handoff(_)
            | ToControl::Answer { .. }
            | ToControl::Verify(_)
            | ToControl::Dial { .. } => {}
            ToControl::Stopped => state.stopped = true,
        }
        Ok(())
    }

    fn on_event(&mut self, partition: PartitionId, cx: &mut ScriptedCx<'_, W>) -> CheckResult {
        if self.metadata.partitions.contains_key(&partition) {
            self.change(partition, AssignmentChange::Heal, cx);
        }
        Ok(())
    }

    fn inflict(&mut self, control_fault: ControlFault, cx: &mut ScriptedCx<'_, W>) -> CheckResult {
        let partitions: Vec<_> = self.metadata.partitions.keys().copied().collect();
        let change = match control_fault {
            ControlFault::Topics => {
                self.create_or_delete(&partitions, cx);
                return Ok(());
            }
            ControlFault::StaleDelta => {
                self.repeat_old(partitions, cx);
                return Ok(());
            }
            ControlFault::BumpEpoch => AssignmentChange::BumpEpoch,
            ControlFault::LoseLeader => AssignmentChange::LoseLeader,
            ControlFault::RaiseIsrMin => AssignmentChange::RaiseIsrMin,
            ControlFault::WidenIsr => AssignmentChange::WidenIsr,
            ControlFault::Disturb | ControlFault::Operate | ControlFault::Commit => {
                unreachable!("only a cluster has other controllers and replicas")
            }
        };
        if !partitions.is_empty() {
            let partition = *cx.rng.pick(&partitions);
            self.change(partition, change, cx);
            let lasts = cx.rng.between(cx.config.fault_lasts.start, cx.config.fault_lasts.end);
            cx.later.push((cx.now + lasts, partition));
        }
        Ok(())
    }

    fn heal(&mut self, cx: &mut ScriptedCx<'_, W>) {
        for partition in self.metadata.partitions.keys().copied().collect::<Vec<_>>() {
            self.change(partition, AssignmentChange::Heal, cx);
        }
    }

    /// Tells all shards to stop. Does nothing if any shard is still recovering.
    fn stop(&mut self, _: usize, cx: &mut ScriptedCx<'_, W>) -> CheckResult {
        if self.shards.iter().all(|s| s.ready) {
            self.stopping = true;
            let stop = |shard| (0, shard, FromControl::Stop { deadline: Duration::from_secs(5) });
            cx.out.extend(self.shard_ids().map(stop));
        }
        Ok(())
    }

    fn is_stopping(&self, _: usize) -> bool {
        self.stopping
    }

    fn has_stopped(&self, _: usize) -> bool {
        self.stopping && self.shards.iter().all(|s| s.stopped)
    }

    fn is_ready(&self, _: usize, shard: ShardId) -> bool {
        self.shards[usize::from(shard.0)].ready && !self.stopping
    }

    fn partitions(&self, _: &Config) -> impl Iterator<Item = PartitionId> {
        self.metadata.partitions.keys().copied()
    }
}

impl ScriptedControl {
    fn shard_ids(&self) -> impl Iterator<Item = ShardId> + use<> {
        (0..u16::try_from(self.shards.len()).expect("few shards")).map(ShardId)
    }

    fn create_or_delete<W: WireProtocol>(&mut self, partitions: &[PartitionId], cx: &mut ScriptedCx<'_, W>) {
        let mut topics: Vec<_> = partitions.iter().map(|p| p.topic).collect();
        topics.dedup();
        if topics.len() >= TOPICS_MAX || topics.len() > TOPICS_MIN && cx.rng.flip() {
            self.delete_topic(*cx.rng.pick(&topics), cx);
        } else {
            self.create_topic(*cx.rng.pick(&cx.config.topics), cx);
        }
    }

    fn create_topic<W: WireProtocol>(&mut self, new: SimTopic, cx: &mut ScriptedCx<'_, W>) {
        self.topics_made += 1;
        let topic = TopicId(u128::from(self.topics_made));
        let metadata = Arc::make_mut(&mut self.metadata);
        metadata.revision.0 += 1;
        let mut changed = Vec::new();
        for index in (0..new.partitions).map(PartitionIndex) {
            let partition = PartitionId { topic, index };
            let assignment = Assignment {
                partition,
                leader: Some(SELF),
                leader_epoch: LeaderEpoch(0),
                partition_epoch: PartitionEpoch(0),
                replicas: vec![SELF, OTHER],
                isr: vec![SELF],
                config: PartitionConfig {
                    durability: new.durability,
                    isr_min: new.isr_min,
                    batch_bytes_max: cx.config.batch_bytes_max,
                    ..PartitionConfig::default()
                },
            };
            let shard = ShardId(u16::try_from(cx.rng.index(self.shards.len())).expect("few shards"));
            metadata.partitions.insert(partition, (shard, assignment));
            let state = ScriptedPartition { changed: metadata.revision, frozen: false };
            self.states.insert(partition, state);
            cx.judge.add_partition(partition, new.durability);
            changed.push(partition);
        }
        self.publish(&changed, &[], cx);
    }

    fn delete_topic<W: WireProtocol>(&mut self, topic: TopicId, cx: &mut ScriptedCx<'_, W>) {
        let metadata = Arc::make_mut(&mut self.metadata);
        metadata.revision.0 += 1;
        let gone = metadata.partitions.iter().filter(|(id, _)| id.topic == topic);
        let unassign: Vec<_> = gone.map(|(&id, &(shard, _))| (shard, id)).collect();
        metadata.partitions.retain(|id, _| id.topic != topic);
        self.states.retain(|id, _| id.topic != topic);
        self.publish(&[], &unassign, cx);
    }

    fn change<W: WireProtocol>(
        &mut self,
        id: PartitionId,
        change: AssignmentChange,
        cx: &mut ScriptedCx<'_, W>,
    ) {
        let metadata = Arc::make_mut(&mut self.metadata);
        metadata.revision.0 += 1;
        let (_, a) = metadata.partitions.get_mut(&id).expect("only what there is changes");
        a.partition_epoch.0 += 1;
        match change {
            AssignmentChange::BumpEpoch => a.leader_epoch.0 += 1,
            AssignmentChange::LoseLeader => {
                a.leader = None;
                a.leader_epoch.0 += 1;
            }
            AssignmentChange::RaiseIsrMin => a.config.isr_min = 2,
            AssignmentChange::WidenIsr => a.isr = vec![SELF, OTHER],
            AssignmentChange::Heal => {
                if a.leader.is_none() {
                    a.leader_epoch.0 += 1;
                }
                a.leader = Some(SELF);
                a.isr = vec![SELF];
                a.config.isr_min = 1;
            }
        }
        let frozen = a.isr.len() > 1 || a.config.isr_min > 1;
        self.states.insert(id, ScriptedPartition { changed: metadata.revision, frozen });
        if frozen {
            cx.judge.high_watermark.set_withheld(id, true);
        } else {
            cx.judge.visible.end_freeze(id);
        }
        self.publish(&[id], &[], cx);
    }

    /// Sends every ready shard a metadata delta with an old revision, which the shard must
    /// ignore. The delta unassigns all partitions, so a shard that applies it loses them.
    fn repeat_old<W: WireProtocol>(&self, partitions: Vec<PartitionId>, cx: &mut ScriptedCx<'_, W>) {
        let revision = Revision(cx.rng.below(self.metadata.revision.0) + 1);
        let view = cx.wire.view(&Arc::new(ScriptedMetadata { revision, ..ScriptedMetadata::default() }));
        for shard in self.shard_ids().filter(|s| self.shards[usize::from(s.0)].ready && !self.stopping) {
            let (view, unassign) = (view.clone(), partitions.clone());
            cx.out.push((0, shard, FromControl::Delta { revision, view, assign: Vec::new(), unassign }));
        }
    }

    /// Sends a metadata change to every shard that has recovered.
    /// The other shards get all of the metadata when they recover.
    fn publish<W: WireProtocol>(
        &self,
        changed: &[PartitionId],
        gone: &[(ShardId, PartitionId)],
        cx: &mut ScriptedCx<'_, W>,
    ) {
        for shard in self.shard_ids().filter(|s| self.shards[usize::from(s.0)].recovered) {
            let assigned = changed.iter().map(|id| &self.metadata.partitions[id]);
            let assign = assigned.filter(|(s, _)| *s == shard).map(|(_, a)| a.clone()).collect();
            let unassign = gone.iter().filter(|(s, _)| *s == shard).map(|(_, id)| *id).collect();
            self.tell(shard, assign, unassign, cx);
        }
    }

    fn tell<W: WireProtocol>(
        &self,
        shard: ShardId,
        assign: Vec<Assignment>,
        unassign: Vec<PartitionId>,
        cx: &mut ScriptedCx<'_, W>,
    ) {
        let (revision, view) = (self.metadata.revision, cx.wire.view(&self.metadata));
        cx.out.push((0, shard, FromControl::Delta { revision, view, assign, unassign }));
    }
}
