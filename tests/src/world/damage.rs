//! Damages disks, within what a cluster promises to survive.

use highwater_shards::repair::RepairStats;

use super::{Builder, Phase, World};
use crate::checkers::{Verdict, broken};
use crate::config::Damage;
use crate::net::node_id;

impl<B: Builder> World<B> {
    /// Damages a file on one of the node's disks, if the run's budget allows that.
    pub(super) fn damage(&mut self, node: usize) {
        let (is_running, nodes) = (self.net.node(node).up, self.config.nodes as u64);
        let shard = self.dice.fault.index(self.nodes[node].hosts.len());
        let disk = &mut self.nodes[node].with_folders(shard).disk;
        let done = match self.config.damage {
            Some(Damage::OneNode(victim)) if victim == node => {
                if self.dice.fault.chance(300) {
                    return disk.back_up();
                }
                disk.damage(is_running)
            }
            Some(Damage::OneCopy) => disk.damage_batch(|base| base % nodes == node as u64),
            _ => None,
        };
        if let Some(done) = done {
            self.counts.damages += 1;
            self.trace.note(self.now, &format!("damage on node {}, shard {shard}: {done}", node_id(node)));
        }
    }

    /// Damages the disks of a node that has just gone down, some of the time.
    pub(super) fn damage_while_down(&mut self, node: usize) {
        while self.config.damage.is_some() && self.phase == Phase::Faults && self.dice.fault.chance(600) {
            self.damage(node);
        }
    }

    pub(super) fn repair_stats(&self, node: usize) -> impl Iterator<Item = RepairStats> {
        let machines = self.nodes[node].hosts.iter().filter_map(|host| host.machine.as_ref());
        machines.filter_map(B::to_look_into).map(|shard| shard.repair_stats())
    }

    /// Adds up the counters of a node whose life ends.
    pub(super) fn count_repairs(&mut self, node: usize) {
        self.counts.repairs += self.repair_stats(node).map(|stats| stats.repairs).sum::<u64>();
    }

    /// Checks that a sound disk is never taken for a damaged one.
    pub(super) fn check_repairs(&self) -> Verdict {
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
