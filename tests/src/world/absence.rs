//! Keeps a node down while a compacted partition moves on without it, and then gives the partition back to it. The
//! node returns with a log whose tombstones the other replicas have removed, or have never seen.

use std::time::Duration;

use highwater_shards::ids::{NodeId, PartitionId};
use highwater_shards::time::Instant;

use super::triggers::TriggeredFault;
use super::{SimNodeBuilder, SimWorld, WorldEvent, WorldPhase};
use crate::checkers::CheckResult;
use crate::disk::CrashKind;
use crate::net::{index_of, node_id};
use crate::plane::Plane;

/// How often the operator looks whether a move has ended.
const POLL: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(super) struct NodeAbsence {
    pub node: usize,
    partition: PartitionId,
    /// The replicas that the partition is moving to.
    target: Vec<NodeId>,
    moves_left: u64,
    /// The next move begins no sooner.
    rests_until: Instant,
}

impl<B: SimNodeBuilder> SimWorld<B> {
    pub(super) fn begin_absence(&mut self) {
        let Some(committed_assignments) =
            self.plane.committed_assignments().filter(|_| self.absence.is_none())
        else {
            return;
        };
        let compacted: Vec<_> = committed_assignments.values().filter(|now| now.config.log.compact).collect();
        let rng = &mut self.rngs.provoke;
        let Some(now) = compacted.get(rng.index(compacted.len())) else { return };
        let node = index_of(*rng.pick(&now.replicas));
        // The partition cannot move without a replica that has its records.
        if now.isr.iter().all(|&member| member == node_id(node)) {
            return;
        }
        let (partition, moves_left) = (now.partition, rng.range(1..4));
        self.absence =
            Some(NodeAbsence { node, partition, target: Vec::new(), moves_left, rests_until: self.now });
        self.trace.note(self.now, &format!("node {} stays away while {partition} moves", node_id(node)));
        if self.net.node(node).up {
            self.nodes[node].scheduled_crash.get_or_insert((self.trace.events(), CrashKind::Kill));
        }
        self.after(POLL, WorldEvent::Absence);
    }

    pub(super) fn step_absence(&mut self) -> CheckResult {
        let Some(mut absence) = self.absence.take() else { return Ok(()) };
        let (away, partition) = (node_id(absence.node), absence.partition);
        let replicas =
            self.plane.committed_assignments().expect("it is a cluster")[&partition].replicas.clone();
        let rng = &mut self.rngs.provoke;
        let mut others: Vec<NodeId> = (0..self.config.nodes).map(node_id).filter(|&n| n != away).collect();
        // Nodes that have no replica come first, since they copy the log as it is now.
        others.sort_by_cached_key(|node| (replicas.contains(node), rng.draw()));
        // Damage is within the budget only with three replicas.
        let count = if self.config.damage.is_some() { 3 } else { *rng.pick(&[1, 1, 2]) };
        let has_moved = absence.target.is_empty() || absence.target == replicas;
        // An operator's other moves, or the faults, may keep this one from ending.
        let is_overdue = self.now > absence.rests_until + Duration::from_secs(2);
        let is_due = self.now >= absence.rests_until && (has_moved || is_overdue);
        let has_left = absence.target == replicas && !self.net.node(absence.node).up;
        self.counts.moves_during_absences += u64::from(is_due && has_left);
        if self.phase != WorldPhase::Faults || (is_due && absence.moves_left == 0) {
            let stay = replicas.iter().copied().filter(|&node| node != away).take(2);
            let mut back: Vec<NodeId> = stay.chain([away]).collect();
            back.extend(others.into_iter().filter(|node| !replicas.contains(node)).take(3 - back.len()));
            return self.end_absence(absence.node, partition, back);
        }
        let target = (is_due && others.len() >= count).then(|| others[..count].to_vec());
        if is_due {
            absence.moves_left -= 1;
            // Tombstones expire during a rest. The last replicas get none, so they have compacted little.
            let rest = if absence.moves_left == 0 { 0 } else { rng.range(500..2500) };
            absence.rests_until = self.now + Duration::from_millis(rest);
            absence.target = target.clone().unwrap_or_default();
        }
        self.absence = Some(absence);
        self.after(POLL, WorldEvent::Absence);
        target.map_or(Ok(()), |target| self.reassign(partition, target))
    }

    /// Gives the partition back. Often its replicas restart first, and so know only what their disks say.
    fn end_absence(&mut self, node: usize, partition: PartitionId, replicas: Vec<NodeId>) -> CheckResult {
        self.counts.absences += 1;
        if self.rngs.provoke.chance(700) {
            for &replica in &replicas {
                self.inflict_aimed(TriggeredFault::Crash {
                    node: index_of(replica),
                    crash: CrashKind::Kill,
                    returns: true,
                });
            }
        }
        let pause = self.rngs.provoke.between(Duration::from_millis(1), Duration::from_millis(300));
        self.after(pause, WorldEvent::Restart(node));
        self.reassign(partition, replicas)
    }

    fn reassign(&mut self, partition: PartitionId, replicas: Vec<NodeId>) -> CheckResult {
        self.counts.moves += 1;
        self.trace.note(self.now, &format!("an operator moves {partition} to {replicas:?}"));
        self.with_plane(|plane, cx| {
            plane.reassign(partition, replicas, cx);
            Ok(())
        })
    }
}
