//! Damages disks, within what a cluster promises to survive.

use std::time::Duration;

use highwater_shards::mail::FromControl;
use highwater_shards::repair::{DamagedReplica, RepairState, RepairStats, ShardCommand};
use highwater_shards::shard::Input;

use super::selection::FaultSource;
use super::{SimFault, SimNodeBuilder, SimWorld, WorldEvent, WorldPhase};
use crate::checkers::{CheckResult, broken};
use crate::config::DamageScope;
use crate::judge::Judge;
use crate::net::{index_of, node_id};
use crate::plane::Plane;
use crate::turn::TurnInput;

impl<B: SimNodeBuilder> SimWorld<B> {
    /// Damages a file on one of the node's disks, if the run's budget allows that.
    pub(super) fn damage(&mut self, node: usize) {
        let (is_running, nodes) = (self.net.node(node).up, self.config.nodes as u64);
        let shard = self.rngs.fault.index(self.nodes[node].hosts.len());
        let disk = &mut self.nodes[node].with_folders(shard).disk;
        let done = match self.config.damage {
            Some(DamageScope::OneNode(victim)) if victim == node => {
                if self.rngs.fault.chance(300) {
                    return disk.back_up();
                }
                disk.damage(is_running)
            }
            Some(DamageScope::OneCopy) => disk.damage_batch(|base| base % nodes == node as u64),
            _ => None,
        };
        if let Some(done) = done {
            self.counts.damages += 1;
            self.trace.note(self.now, &format!("damage on node {}, shard {shard}: {done}", node_id(node)));
        }
    }

    /// Excuses a node whose checkpoint or journal a failed read has lost, and spares those of all other nodes.
    pub(super) fn on_state_lost(&mut self, node: usize) {
        self.trace.note(self.now, &format!("node {} cannot read a checkpoint or a journal", node_id(node)));
        self.unreadable_node = Some(node);
        self.config.may_exceed_budget = true;
        self.judge.on_damaged(node);
        for (_, other) in self.nodes.iter_mut().enumerate().filter(|(at, _)| *at != node) {
            other.hosts.iter_mut().for_each(|host| host.disk.faults.spares_state = true);
        }
    }

    /// Damages several segments of one partition, most often of a compacted one. An operator may then have them checked.
    pub(super) fn make_holes(&mut self, node: usize) {
        let count = 2 + self.rngs.provoke.index(3);
        if self.config.damage == Some(DamageScope::OneNode(node)) {
            let wants_compacted = self.config.forgets && self.rngs.provoke.chance(800);
            let all = self
                .plane
                .committed_assignments()
                .into_iter()
                .flat_map(|committed_assignments| committed_assignments.values());
            let own = all.filter(|now| now.replicas.contains(&node_id(node)));
            let own: Vec<_> = own.filter(|now| now.config.log.compact == wants_compacted).collect();
            let Some(now) = own.get(self.rngs.provoke.index(own.len())) else { return };
            for done in self.nodes[node].with_folders(0).disk.damage_segments(now.partition, count) {
                self.counts.damages += 1;
                self.trace.note(self.now, &format!("damage on node {}: {done}", node_id(node)));
            }
        } else {
            (0..count).for_each(|_| self.damage(node));
        }
        if self.rngs.provoke.flip() {
            for shard in self.ready(node).collect::<Vec<_>>() {
                self.deliver(
                    node,
                    shard,
                    TurnInput::Input(Input::Control(FromControl::Repair(ShardCommand::Verify))),
                );
            }
        }
    }

    /// Makes the first events, whose answers have the marks that other faults aim at. This repeats itself.
    pub(super) fn provoke(&mut self) -> CheckResult {
        if self.phase != WorldPhase::Faults {
            if self.config.allows_loss && self.config.damage == Some(DamageScope::OneCopy) {
                self.after(Duration::from_secs(10), WorldEvent::AcceptLoss);
            }
            return Ok(());
        }
        let strikes = self.strikes(FaultSource::Provocation, true);
        let next = self.rngs.provoke.between(Duration::from_millis(300), Duration::from_secs(2));
        self.after(next, WorldEvent::Provoke);
        if !strikes {
            return Ok(());
        }
        if self.config.absences {
            self.begin_absence();
        }
        let node = match self.config.damage {
            Some(DamageScope::OneNode(victim)) => victim,
            Some(DamageScope::OneCopy) => self.rngs.provoke.index(self.config.nodes),
            None => return Ok(()),
        };
        self.inflict(SimFault::Holes(node))
    }

    /// Runs `accept-loss` where a replica asks for it and no other log reaches its hole. A planted bug that empties logs
    /// can take the last sound copy of a damaged batch, and then only an operator helps (rule R42). Beyond the budget, the
    /// operator does whatever a replica asks for. This repeats itself.
    pub(super) fn accept_loss(&mut self) {
        self.after(Duration::from_secs(10), WorldEvent::AcceptLoss);
        for node in 0..self.config.nodes {
            let damaged = self.repair_stats(node).flat_map(|stats| stats.replicas);
            let stuck = damaged.filter(|it| it.state == RepairState::Unrepairable);
            let is_lost = |it: &DamagedReplica| self.config.may_exceed_budget || self.is_last_copy(node, it);
            let lost: Vec<DamagedReplica> = stuck.filter(is_lost).collect();
            for DamagedReplica { partition, holes, .. } in lost {
                self.trace
                    .note(self.now, &format!("the operator accepts the loss of {holes:?} in {partition}"));
                for shard in self.ready(node).collect::<Vec<_>>() {
                    let command = FromControl::Repair(ShardCommand::AcceptLoss(partition));
                    self.deliver(node, shard, TurnInput::Input(Input::Control(command)));
                }
            }
        }
    }

    fn is_last_copy(&self, node: usize, damaged: &DamagedReplica) -> bool {
        let assignment = self.plane.committed_assignments().and_then(|all| all.get(&damaged.partition));
        let (Some(assignment), Some(hole)) = (assignment, damaged.holes.first()) else { return false };
        let mut others = assignment.replicas.iter().map(|&id| index_of(id)).filter(|&other| other != node);
        others.all(|other| {
            self.replica(other, damaged.partition).is_some_and(|(_, log)| log.log_end <= hole.start)
        })
    }

    /// Damages the disks of a node that has just gone down, some of the time.
    pub(super) fn damage_while_down(&mut self, node: usize) {
        while self.config.damage.is_some() && self.phase == WorldPhase::Faults {
            let is_drawn = self.rngs.fault.chance(600);
            if self.strikes(FaultSource::DamageWhileDown(node), is_drawn) {
                self.damage(node);
            } else if !is_drawn {
                return;
            }
        }
    }

    /// Ends the node's control plane. If an older copy takes the place of its database, that counts as damage.
    pub(super) fn end_control_plane(&mut self, node: usize) {
        let stored = |world: &Self| world.plane.homes(node).map(|homes| (homes.placed, homes.arrivals));
        let before = stored(self);
        self.plane.down(node);
        let is_older = stored(self) != before;
        self.counts.older_databases += u64::from(is_older);
        self.counts.damages += u64::from(is_older);
    }

    pub(super) fn repair_stats(&self, node: usize) -> impl Iterator<Item = RepairStats> {
        let machines = self.nodes[node].hosts.iter().filter_map(|host| host.machine.as_ref());
        machines.filter_map(B::as_real_shard).map(|shard| shard.repair_stats())
    }

    /// Adds up the counters of a node whose incarnation ends.
    pub(super) fn count_repairs(&mut self, node: usize) {
        self.counts.repairs += self.repair_stats(node).map(|stats| stats.repairs).sum::<u64>();
    }

    /// Checks that a sound disk is never taken for a damaged one.
    pub(super) fn check_repairs(&self) -> CheckResult {
        if self.counts.repairs > 0 && self.counts.damages == 0 && !self.config.features.disk_errors {
            return Err(broken("false alarm", "a segment was written anew, though no disk was damaged"));
        }
        Ok(())
    }

    /// Describes a replica that is damaged or that waits to lead, if there is one.
    pub(super) fn unrepaired(&self) -> Option<String> {
        (0..self.config.nodes).find_map(|node| {
            let replica = self.repair_stats(node).flat_map(|stats| stats.replicas).next()?;
            Some(format!("node {} has {replica:?}", node_id(node)))
        })
    }
}
