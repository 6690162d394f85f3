//! Drains a leader before a planned change (rules R67 and R68), or because its disk is full (rule R75).
//!
//! The leader first lets the successor come close while it still takes records, so that producers wait only for the
//! last of them. It then pauses appends, and asks for the change once the successor has the whole log.

use std::time::Duration;

use super::core::ReplicationCore;
use super::follower_health::FollowerHealth;
use super::log_lines::LogLineKind;
use super::timer::ReplicationTimer;
use crate::ids::{LeaderEpoch, Map, NodeId, Offset, PartitionId};
use crate::log::Slot;
use crate::mail::Assignment;
use crate::repair::{Handover, HandoverReason, Succession};
use crate::shard::replicas::{ReplicaCore, Replicas};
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
    announced: Map<PartitionId, Succession>,
    all: Map<Slot, Drain>,
}

#[derive(Debug)]
struct Drain {
    partition: PartitionId,
    epoch: LeaderEpoch,
    succession: Succession,
    stage: DrainStage,
    cause: DrainCause,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum DrainCause {
    /// The metadata names the successor.
    Planned,
    /// This leader has chosen it. Any new assignment ends the drain, and the next refused record begins another.
    FullDisk,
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

impl DrainStage {
    fn paused(core: &ReplicationCore, end: Offset) -> Self {
        Self::Paused { end, until: core.now + WAIT_MAX + core.slack }
    }
}

impl Drains {
    pub fn has(&self, slot: Slot) -> bool {
        self.all.contains_key(&slot)
    }

    pub fn announce(&mut self, successions: Vec<(PartitionId, Succession)>) {
        self.announced = successions.into_iter().collect();
    }

    pub fn forget_announced(&mut self) {
        self.announced.clear();
    }

    /// Begins, changes or ends the drain of a replica that has just got `assignment`.
    pub fn update(
        &mut self,
        core: &mut ReplicationCore,
        health: FollowerHealth<'_>,
        replicas: &mut Replicas,
        slot: Slot,
        assignment: &Assignment,
    ) {
        let (partition, epoch) = (assignment.partition, assignment.leader_epoch);
        let announced = self.announced.remove(&partition);
        let known = self.all.get(&slot).filter(|drain| drain.epoch == epoch);
        if let Some(DrainStage::Requested(request)) = known.map(|drain| drain.stage)
            && request.partition_epoch == assignment.partition_epoch
        {
            return;
        }
        let stage = match known.filter(|drain| drain.cause == DrainCause::Planned).map(|drain| drain.stage) {
            Some(DrainStage::Requested(_)) => DrainStage::paused(core, replicas.partitions[slot].log_end()),
            Some(stage) => stage,
            None => {
                self.end(core, replicas, slot);
                DrainStage::Due(core.now)
            }
        };
        let Some(succession) = announced else { return self.end(core, replicas, slot) };
        self.all.insert(slot, Drain { partition, epoch, succession, stage, cause: DrainCause::Planned });
        self.step(core, health, replicas, slot);
    }

    /// Begins to pass the lead to the member of the ISR with room that lacks least, unless a change is under way.
    pub fn begin_for_full_disk(
        &mut self,
        core: &mut ReplicationCore,
        health: FollowerHealth<'_>,
        replicas: &mut Replicas,
        slot: Slot,
    ) {
        let Some(partition) = replicas.partitions.get(slot).filter(|_| !self.has(slot)) else { return };
        let (Some(epoch), Some(in_sync)) = (partition.leads(), partition.in_sync()) else { return };
        let fit = in_sync
            .followers(core.now, partition.log_end())
            .filter(|it| it.in_sync && may_relieve_leader(core, health, replicas, slot, it.node));
        let Some(best) = fit.min_by_key(|it| it.records) else { return };
        let drain = Drain {
            partition: partition.id,
            epoch,
            succession: Succession::new(Some(best.node), Vec::new(), false),
            stage: DrainStage::Due(core.now),
            cause: DrainCause::FullDisk,
        };
        self.all.insert(slot, drain);
        self.step(core, health, replicas, slot);
    }

    pub fn end(&mut self, core: &mut ReplicationCore, replicas: &mut Replicas, slot: Slot) {
        if let Some(drain) = self.all.remove(&slot) {
            core.timers.cancel(ReplicationTimer::Drain(slot));
            replicas.paused.resume(drain.partition);
        }
    }

    /// Goes on with the drains of the partitions whose replicas have made progress.
    #[inline]
    pub fn step_changed(
        &mut self,
        core: &mut ReplicationCore,
        health: FollowerHealth<'_>,
        replicas: &mut Replicas,
    ) {
        if !self.all.is_empty() {
            for slot in replicas.changed.clone() {
                self.step(core, health, replicas, slot);
            }
        }
    }

    pub fn on_timer(
        &mut self,
        core: &mut ReplicationCore,
        health: FollowerHealth<'_>,
        replicas: &mut Replicas,
        slot: Slot,
    ) {
        let Some(drain) = self.all.get_mut(&slot) else { return };
        replicas.expire_paused(drain.partition);
        match (drain.stage, drain.succession.to) {
            (DrainStage::Requested(request), _) => self.request(core, slot, request),
            (DrainStage::Approaching { until, .. } | DrainStage::Paused { until, .. }, Some(to))
                if until <= core.now =>
            {
                match drain.succession.is_stop {
                    true => self.pass_lead_undrained(core, replicas, slot, to),
                    false => self.put_off(core, replicas, slot, to),
                }
            }
            _ => self.step(core, health, replicas, slot),
        }
    }

    fn step(
        &mut self,
        core: &mut ReplicationCore,
        health: FollowerHealth<'_>,
        replicas: &mut Replicas,
        slot: Slot,
    ) {
        let Some(drain) = self.all.get(&slot) else { return };
        if let Some(to) = drain.succession.to.filter(|_| !matches!(drain.stage, DrainStage::Requested(_))) {
            if drain.cause == DrainCause::FullDisk && !may_relieve_leader(core, health, replicas, slot, to) {
                return self.end(core, replicas, slot);
            }
            // Once it has left the ISR, the metadata names another successor or none.
            if awaits_room(replicas, slot, &drain.succession)
                && replicas.full_followers.has_room_in_isr(replicas, slot)
            {
                replicas.full_followers.bypass(slot);
            }
        }
        let (partition, mut stage) = (&replicas.partitions[slot], drain.stage);
        let (id, epoch, early_acked_end) = (drain.partition, drain.epoch, partition.early_acked_end);
        if partition.leads() != Some(epoch) {
            return replicas.paused.resume(id);
        }
        let has_reached =
            |end: Offset| is_ready_to_succeed(core.now, health, replicas, slot, &drain.succession, end);
        match stage {
            DrainStage::Due(_) | DrainStage::Approaching { .. } if drain.succession.is_stop => {
                stage = DrainStage::paused(core, partition.log_end());
            }
            DrainStage::Due(at) if at <= core.now => {
                stage = DrainStage::Approaching { end: partition.log_end(), until: core.now + APPROACH_MAX };
            }
            _ => {}
        }
        if matches!(stage, DrainStage::Approaching { end, .. } if has_reached(end)) {
            stage = DrainStage::paused(core, partition.log_end());
        }
        let is_drained =
            matches!(stage, DrainStage::Paused { end, .. } if has_reached(end.max(early_acked_end)));
        let (successor, cause, move_waits) = (drain.succession.to, drain.cause, drain.succession.move_waits);
        self.all.get_mut(&slot).expect("it was just found").stage = stage;
        let timer = ReplicationTimer::Drain(slot);
        match stage {
            DrainStage::Due(at) => core.timers.set(timer, at),
            DrainStage::Approaching { .. } => core.timers.set_at_latest(timer, core.now + RETRY),
            DrainStage::Paused { until, .. } => {
                replicas.pause(id, epoch);
                core.timers.set(timer, if successor.is_some() { until } else { core.now + RETRY });
            }
            DrainStage::Requested(_) => replicas.pause(id, epoch),
        }
        let Some(to) = successor.filter(|_| is_drained) else { return };
        let reason = match cause {
            DrainCause::Planned if move_waits => HandoverReason::Successor,
            DrainCause::Planned => HandoverReason::Drained,
            DrainCause::FullDisk => {
                let name = replicas.named(id);
                core.log_event(
                    LogLineKind::LeftFullDisk,
                    format_args!("{name}: passing the lead to node {to}, because this node's disk is full"),
                );
                HandoverReason::Successor
            }
        };
        self.request_succession(core, replicas, slot, to, reason);
    }

    /// Lets a stop go on with the member of the ISR that has most of the log, which need not be the `planned` one.
    fn pass_lead_undrained(
        &mut self,
        core: &mut ReplicationCore,
        replicas: &ReplicaCore,
        slot: Slot,
        planned: NodeId,
    ) {
        let partition = &replicas.partitions[slot];
        let followers = partition
            .in_sync()
            .into_iter()
            .flat_map(|in_sync| in_sync.followers(core.now, partition.log_end()));
        let best = followers
            .filter(|it| it.in_sync && core.peers.is_running(it.node) && core.peers.may_be_successor(it.node))
            .min_by_key(|it| (it.records, it.node != planned));
        let to = best.map_or(planned, |best| best.node);
        if best.is_none_or(|best| best.records > 0) {
            let name = replicas.named(partition.id);
            core.log_event(LogLineKind::Undrained, format_args!(
                "{name}: passing the lead to node {to}, which has not caught up within {WAIT_MAX:?}, because this node \
                 stops; records that were written with acks=1 may be lost"
            ));
        }
        self.request_succession(core, replicas, slot, to, HandoverReason::Successor);
    }

    fn put_off(&mut self, core: &mut ReplicationCore, replicas: &mut Replicas, slot: Slot, to: NodeId) {
        let drain = self.all.get_mut(&slot).expect("its timer has fired");
        assert!(!drain.succession.is_stop, "a stop is never put off");
        assert!(
            !matches!(drain.stage, DrainStage::Requested(_)),
            "appends wait while a request may be granted"
        );
        let id = drain.partition;
        drain.stage = DrainStage::Due(core.now + PUT_OFF);
        replicas.paused.resume(id);
        core.timers.set(ReplicationTimer::Drain(slot), core.now + PUT_OFF);
        core.log_event(LogLineKind::PutOff, format_args!(
            "{}: putting off a planned change for {PUT_OFF:?}, because node {to}, which is to lead, or another replica \
             that stays is behind, damaged or full",
            replicas.named(id)
        ));
    }

    fn request_succession(
        &mut self,
        core: &mut ReplicationCore,
        replicas: &ReplicaCore,
        slot: Slot,
        to: NodeId,
        reason: HandoverReason,
    ) {
        let drain = &self.all[&slot];
        let epochs = (drain.epoch, replicas.partitions[slot].partition_epoch());
        let registration = core.peers.status(to).map(|status| status.epoch).unwrap_or_default();
        self.request(
            core,
            slot,
            Handover { reason, ..Handover::new(drain.partition, epochs, (to, registration)) },
        );
    }

    fn request(&mut self, core: &mut ReplicationCore, slot: Slot, request: Handover) {
        let drain = self.all.get_mut(&slot).expect("it drains");
        assert!(
            !matches!(drain.stage, DrainStage::Due(_)),
            "a drain has begun before it asks for the change"
        );
        assert_eq!(request.leader_epoch, drain.epoch, "a drain ends with its leader epoch");
        drain.stage = DrainStage::Requested(request);
        core.request_handover(request);
        core.timers.set(ReplicationTimer::Drain(slot), core.now + RETRY);
    }
}

/// Whether this leader's disk is full, and the partition could take records if `node` led it.
fn may_relieve_leader(
    core: &ReplicationCore,
    health: FollowerHealth<'_>,
    replicas: &Replicas,
    slot: Slot,
    node: NodeId,
) -> bool {
    replicas.storage.is_below_floor()
        && replicas.full_followers.has_room_in_isr(replicas, slot)
        && !replicas.full_followers.lacks_room_for(replicas, node, replicas.partitions[slot].id)
        && core.peers.is_running(node)
        && core.peers.may_be_successor(node)
        && !health.is_sick(core.now, slot, node)
}

/// Whether the successor would refuse records. A stop cannot wait for that, and a reassignment may free the space.
fn awaits_room(replicas: &Replicas, slot: Slot, succession: &Succession) -> bool {
    let is_full = |to| replicas.full_followers.lacks_room_for(replicas, to, replicas.partitions[slot].id);
    !succession.is_stop && succession.flushes.is_empty() && succession.to.is_some_and(is_full)
}

/// Whether nothing below `end` would be lost if the change took effect now.
fn is_ready_to_succeed(
    now: Instant,
    health: FollowerHealth<'_>,
    replicas: &Replicas,
    slot: Slot,
    succession: &Succession,
    end: Offset,
) -> bool {
    let partition = &replicas.partitions[slot];
    let (Some(in_sync), Some(to)) = (partition.in_sync(), succession.to) else { return false };
    let ends = |node: NodeId| in_sync.ends(node).unwrap_or_default();
    ends(to).of(partition.durability()) >= end
        && (succession.is_stop || !health.is_sick(now, slot, to))
        && !awaits_room(replicas, slot, succession)
        && succession.flushes.iter().all(|node| ends(*node).flushed >= end)
}
