//! Drains a leader before a planned change (rules R67 and R68).
//!
//! The leader first lets the successor come close while it still takes records, so that producers wait only for the
//! last of them. It then pauses appends, and asks for the change once the successor has the whole log.

use std::collections::BTreeMap;
use std::time::Duration;

use super::log_lines::LogLineKind;
use super::{ReplicationTimer, ShardReplication};
use crate::ids::{LeaderEpoch, Map, NodeId, Offset, PartitionId};
use crate::log::Slot;
use crate::mail::Assignment;
use crate::repair::{Handover, HandoverReason, Succession};
use crate::shard::replicas::Replicas;
use crate::time::Instant;

/// The longest time that appends wait for the successor.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// The longest time that the successor may take to come close.
const APPROACH_MAX: Duration = Duration::from_secs(30);
/// How long a change is put off after either.
const PUT_OFF: Duration = Duration::from_secs(3);
/// The interval at which a request is repeated, and a successor that was unfit is looked at again.
const RETRY: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct Drains {
    /// The changes for the assignments that are about to arrive.
    pub announced: Map<PartitionId, Succession>,
    all: BTreeMap<Slot, Drain>,
}

#[derive(Debug)]
struct Drain {
    partition: PartitionId,
    epoch: LeaderEpoch,
    succession: Succession,
    stage: DrainStage,
}

#[derive(Clone, Copy, Debug)]
enum DrainStage {
    /// The drain begins at this time, or once the elected replica leads.
    Due(Instant),
    /// Appends go on until the successor has reached `end`.
    Approaching { end: Offset, until: Instant },
    /// Appends wait until the successor has reached `end`.
    Paused { end: Offset, until: Instant },
    /// The request may be granted as long as its partition epoch lasts, so appends wait for that long.
    Requested(Handover),
}

impl Drains {
    pub fn has(&self, slot: Slot) -> bool {
        self.all.contains_key(&slot)
    }
}

impl ShardReplication {
    /// Begins, changes or ends the drain of a replica that has just got `assignment`.
    pub(super) fn update_drain(&mut self, replicas: &mut Replicas, slot: Slot, assignment: &Assignment) {
        let (partition, epoch) = (assignment.partition, assignment.leader_epoch);
        let announced = self.drains.announced.remove(&partition);
        let known = self.drains.all.get(&slot).filter(|drain| drain.epoch == epoch);
        let stage = match known.map(|drain| drain.stage) {
            Some(DrainStage::Requested(request)) if request.partition_epoch == assignment.partition_epoch => {
                return;
            }
            Some(DrainStage::Requested(_)) => self.paused_at(replicas.partitions[slot].log_end()),
            Some(stage) => stage,
            None => {
                self.end_drain(replicas, slot);
                DrainStage::Due(self.now)
            }
        };
        let Some(succession) = announced else { return self.end_drain(replicas, slot) };
        self.drains.all.insert(slot, Drain { partition, epoch, succession, stage });
        self.step_drain(replicas, slot);
    }

    pub(super) fn end_drain(&mut self, replicas: &mut Replicas, slot: Slot) {
        if let Some(drain) = self.drains.all.remove(&slot) {
            self.timers.cancel(ReplicationTimer::Drain(slot));
            replicas.resume_appends(drain.partition);
        }
    }

    /// Goes on with the drains of the partitions whose replicas have made progress.
    #[inline]
    pub(super) fn step_changed_drains(&mut self, replicas: &mut Replicas) {
        if !self.drains.all.is_empty() {
            for slot in replicas.changed.clone() {
                self.step_drain(replicas, slot);
            }
        }
    }

    pub(super) fn on_drain_timer(&mut self, replicas: &mut Replicas, slot: Slot) {
        let Some(drain) = self.drains.all.get_mut(&slot) else { return };
        replicas.expire_paused(drain.partition);
        match (drain.stage, drain.succession.to) {
            (DrainStage::Requested(request), _) => self.request(slot, request),
            (DrainStage::Approaching { until, .. } | DrainStage::Paused { until, .. }, Some(to))
                if until <= self.now =>
            {
                match drain.succession.is_stop {
                    true => self.pass_lead_undrained(replicas, slot, to),
                    false => self.put_off(replicas, slot, to),
                }
            }
            _ => self.step_drain(replicas, slot),
        }
    }

    fn paused_at(&self, end: Offset) -> DrainStage {
        DrainStage::Paused { end, until: self.now + WAIT_MAX }
    }

    fn step_drain(&mut self, replicas: &mut Replicas, slot: Slot) {
        let Some(drain) = self.drains.all.get(&slot) else { return };
        let (partition, mut stage) = (&replicas.partitions[slot], drain.stage);
        let (id, epoch, early_acked_end) = (drain.partition, drain.epoch, partition.early_acked_end);
        if partition.leads() != Some(epoch) {
            return replicas.resume_appends(id);
        }
        let has_reached = |end: Offset| self.is_ready_to_succeed(replicas, slot, &drain.succession, end);
        match stage {
            DrainStage::Due(_) | DrainStage::Approaching { .. } if drain.succession.is_stop => {
                stage = self.paused_at(partition.log_end());
            }
            DrainStage::Due(at) if at <= self.now => {
                stage = DrainStage::Approaching { end: partition.log_end(), until: self.now + APPROACH_MAX };
            }
            _ => {}
        }
        if matches!(stage, DrainStage::Approaching { end, .. } if has_reached(end)) {
            stage = self.paused_at(partition.log_end());
        }
        let is_drained =
            matches!(stage, DrainStage::Paused { end, .. } if has_reached(end.max(early_acked_end)));
        let successor = drain.succession.to;
        self.drains.all.get_mut(&slot).expect("it was just found").stage = stage;
        let timer = ReplicationTimer::Drain(slot);
        match stage {
            DrainStage::Due(at) => self.timers.set(timer, at),
            DrainStage::Approaching { .. } => self.timers.set_at_latest(timer, self.now + RETRY),
            DrainStage::Paused { until, .. } => {
                replicas.pause_appends(id, epoch);
                self.timers.set(timer, if successor.is_some() { until } else { self.now + RETRY });
            }
            DrainStage::Requested(_) => replicas.pause_appends(id, epoch),
        }
        if let Some(to) = successor.filter(|_| is_drained) {
            self.request_succession(replicas, slot, to, HandoverReason::Drained);
        }
    }

    /// Whether nothing below `end` would be lost if the change took effect now.
    fn is_ready_to_succeed(
        &self,
        replicas: &Replicas,
        slot: Slot,
        succession: &Succession,
        end: Offset,
    ) -> bool {
        let partition = &replicas.partitions[slot];
        let (Some(in_sync), Some(to)) = (partition.in_sync(), succession.to) else { return false };
        // A sick successor would pass the lead straight back.
        let is_sick = |node: NodeId| {
            self.is_stalled(node) || self.log_infos(slot).any(|(of, log)| of.node == node && !log.is_whole())
        };
        let ends = |node: NodeId| in_sync.ends(node).unwrap_or_default();
        ends(to).of(partition.durability()) >= end
            && (succession.is_stop || !is_sick(to))
            && succession.flushes.iter().all(|node| ends(*node).flushed >= end)
    }

    /// Lets a stop go on with the member of the ISR that has most of the log, which need not be the `planned` one.
    fn pass_lead_undrained(&mut self, replicas: &Replicas, slot: Slot, planned: NodeId) {
        let partition = &replicas.partitions[slot];
        let followers = partition
            .in_sync()
            .into_iter()
            .flat_map(|in_sync| in_sync.followers(self.now, partition.log_end()));
        let best = followers
            .filter(|it| it.in_sync && self.is_running(it.node) && self.may_be_successor(it.node))
            .min_by_key(|it| (it.records, it.node != planned));
        let to = best.map_or(planned, |best| best.node);
        if best.is_none_or(|best| best.records > 0) {
            let name = replicas.named(partition.id);
            self.log_event(LogLineKind::Undrained, format_args!(
                "{name}: passing the lead to node {to}, which has not caught up within {WAIT_MAX:?}, because this node \
                 stops; records that were written with acks=1 may be lost"
            ));
        }
        self.request_succession(replicas, slot, to, HandoverReason::Successor);
    }

    fn put_off(&mut self, replicas: &mut Replicas, slot: Slot, to: NodeId) {
        let drain = self.drains.all.get_mut(&slot).expect("its timer has fired");
        let id = drain.partition;
        drain.stage = DrainStage::Due(self.now + PUT_OFF);
        replicas.resume_appends(id);
        self.timers.set(ReplicationTimer::Drain(slot), self.now + PUT_OFF);
        self.log_event(LogLineKind::PutOff, format_args!(
            "{}: putting off a planned change for {PUT_OFF:?}, because node {to}, which is to lead, or another replica \
             that stays is behind or damaged",
            replicas.named(id)
        ));
    }

    fn request_succession(&mut self, replicas: &Replicas, slot: Slot, to: NodeId, reason: HandoverReason) {
        let drain = &self.drains.all[&slot];
        let epochs = (drain.epoch, replicas.partitions[slot].partition_epoch());
        let registration = self.nodes.get(&to).map(|status| status.epoch).unwrap_or_default();
        self.request(slot, Handover { reason, ..Handover::new(drain.partition, epochs, (to, registration)) });
    }

    fn request(&mut self, slot: Slot, request: Handover) {
        self.drains.all.get_mut(&slot).expect("it drains").stage = DrainStage::Requested(request);
        self.handovers.push(request);
        self.timers.set(ReplicationTimer::Drain(slot), self.now + RETRY);
    }
}
