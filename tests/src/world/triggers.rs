//! Notes the marks that the nodes reach, and aims faults at them, so that a second event falls into the answer to a
//! first one.
//!
//! A seed aims at a few marks. Each mark has a random stream that is salted with its name, so a new mark changes only
//! the runs that aim at it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use highwater_shards::ids::{PartitionId, ShardId};
use highwater_shards::marks::{self, RareBranch};

use super::selection::FaultSource;
use super::{SimFault, SimNodeBuilder, SimWorld, WorldEvent, WorldPhase};
use crate::config::{Config, DamageScope};
use crate::disk::CrashKind;
use crate::judge::Judge;
use crate::net::{index_of, node_id};
use crate::plane::Plane;
use crate::rng::Rng;

/// More operations than the rewrite of a segment and the checkpoint after it take.
const DISK_STEPS_MAX: u64 = 24;
/// No fault aims at the marks behind this one. They only show that a test reaches its situation.
const LAST_TARGET: RareBranch = RareBranch::VoterOverdue;

#[derive(Debug)]
pub(super) struct FaultTriggers {
    pub reached: BTreeSet<RareBranch>,
    pub targets: BTreeMap<RareBranch, FaultTrigger>,
    waiting: Vec<PendingFault>,
}

#[derive(Clone, Debug)]
pub(super) struct FaultTrigger {
    rng: Rng,
    /// How often the mark was reached since the faults began.
    hits: u64,
}

/// A fault that follows a mark.
#[derive(Clone, Copy, Debug)]
pub(super) enum TriggeredFault {
    /// The node ends before its next output. With `returns`, it starts again before the others notice.
    Crash {
        node: usize,
        crash: CrashKind,
        returns: bool,
    },
    Other(SimFault),
}

/// A fault that is due when a node has taken more steps.
#[derive(Debug)]
struct PendingFault {
    node: usize,
    /// Whether only operations of the disk count as steps. Otherwise each output does.
    is_for_disk: bool,
    steps: u64,
    fault: TriggeredFault,
}

impl FaultTriggers {
    pub fn new(config: &Config) -> Self {
        // An earlier run on this thread may have left some.
        marks::take().for_each(drop);
        let target = |&mark: &RareBranch| {
            let mut rng = Rng::new(config.seed, &format!("aim at {mark:?}"), 0);
            rng.chance(config.aimed_marks).then_some((mark, FaultTrigger { rng, hits: 0 }))
        };
        let targets =
            RareBranch::ALL.iter().filter(|mark| **mark <= LAST_TARGET).filter_map(target).collect();
        Self { reached: BTreeSet::new(), targets, waiting: Vec::new() }
    }

    pub fn on_down(&mut self, node: usize) {
        self.waiting.retain(|waiting| waiting.node != node);
    }
}

impl<B: SimNodeBuilder> SimWorld<B> {
    /// Attributes the marks since the last call to a shard.
    pub(super) fn take_marks(&mut self, node: usize, shard: ShardId) {
        for mark in marks::take() {
            self.on_mark(node, Some(shard), mark);
        }
    }

    /// Handles a mark of a shard, or with `None` of the node's control plane.
    pub(super) fn on_mark(&mut self, node: usize, shard: Option<ShardId>, mark: RareBranch) {
        self.triggers.reached.insert(mark);
        self.counts.streams_without_credit += u64::from(mark == RareBranch::CreditRunsOut);
        self.judge.on_mark(node, mark);
        self.trace.mark(self.now, node_id(node), mark);
        let may_fail = self.phase == WorldPhase::Faults && self.now >= self.faults_from;
        let Some(target) = self.triggers.targets.get_mut(&mark).filter(|_| may_fail) else { return };
        target.hits += 1;
        // A rare mark is sure of its fault, and a frequent one leaves the cluster time to get on.
        let is_drawn = target.rng.below(target.hits) == 0;
        if !self.strikes(FaultSource::Mark(node, mark), is_drawn) {
            return;
        }
        let target = self.triggers.targets.get_mut(&mark).expect("it was just found");
        let rng = &mut Rng::new(target.rng.draw(), "aimed fault", 0);
        let fault = self.draw_aimed(node, shard, rng);
        match rng.below(8) {
            0..3 => self.inflict_aimed(fault),
            3 => self.triggers.waiting.push(PendingFault {
                node,
                is_for_disk: false,
                steps: rng.below(8),
                fault,
            }),
            4..7 => {
                let most = *rng.pick(&[4, DISK_STEPS_MAX]);
                self.triggers.waiting.push(PendingFault {
                    node,
                    is_for_disk: true,
                    steps: rng.below(most),
                    fault,
                });
            }
            _ => {
                let most = Duration::from_millis(*rng.pick(&[2, 20, 200]));
                self.after(rng.between(Duration::ZERO, most), WorldEvent::Triggered(fault));
            }
        }
    }

    fn draw_aimed(&self, node: usize, shard: Option<ShardId>, rng: &mut Rng) -> TriggeredFault {
        let nodes = self.config.nodes;
        let other = (node + 1 + rng.index(nodes - 1)) % nodes;
        let leader = self
            .partition_in_trouble(node, shard, rng)
            .and_then(|id| self.plane.committed_assignments()?[&id].leader);
        let leader = leader.map(index_of).filter(|&leader| leader != node).unwrap_or(other);
        let crash = *rng.pick(&[CrashKind::Kill, CrashKind::Power]);
        let damaged = match self.config.damage {
            Some(DamageScope::OneNode(victim)) => victim,
            _ => node,
        };
        let kinds = if self.config.damage.is_some() { 16 } else { 13 };
        match rng.below(kinds) {
            0 => TriggeredFault::Crash { node, crash, returns: false },
            1..4 => TriggeredFault::Crash { node, crash, returns: true },
            4..7 => TriggeredFault::Crash { node: leader, crash, returns: rng.chance(300) },
            7 => TriggeredFault::Crash { node: other, crash, returns: false },
            8 => TriggeredFault::Other(SimFault::Stop(leader)),
            9 => TriggeredFault::Other(SimFault::Stop(*rng.pick(&[node, other]))),
            10 => TriggeredFault::Other(SimFault::Blackout),
            11 => TriggeredFault::Other(
                *rng.pick(&[SimFault::CutBoth(node, leader), SimFault::BreakLinks(node, leader)]),
            ),
            12 => TriggeredFault::Other(SimFault::Isolate { node: leader, unheard: true, deaf: true }),
            13 => TriggeredFault::Other(SimFault::Damage(damaged)),
            _ => TriggeredFault::Other(SimFault::Holes(damaged)),
        }
    }

    /// Guesses which partition a mark is about: one that the shard repairs, or else the one that lags most.
    fn partition_in_trouble(
        &self,
        node: usize,
        shard: Option<ShardId>,
        rng: &mut Rng,
    ) -> Option<PartitionId> {
        let machine = B::as_real_shard(self.nodes[node].hosts[usize::from(shard?.0)].machine.as_ref()?)?;
        let damaged = machine.repair_stats().replicas;
        let ranked = self.plane.committed_assignments()?.iter().filter_map(|(&id, now)| {
            let end = machine.look(id)?.log_end;
            let lag = self.log_end(index_of(now.leader?), id)?.0.saturating_sub(end.0);
            Some((damaged.iter().any(|replica| replica.partition == id), lag, rng.draw(), id))
        });
        ranked.max().map(|(.., id)| id)
    }

    /// Counts an output of a node towards the faults that wait for it.
    pub(super) fn on_step(&mut self, node: usize, is_of_disk: bool) {
        let is_due = |waiting: &mut PendingFault| {
            let counts = waiting.node == node && (is_of_disk || !waiting.is_for_disk);
            counts && waiting.steps.checked_sub(1).map(|left| waiting.steps = left).is_none()
        };
        for waiting in self.triggers.waiting.extract_if(.., is_due).collect::<Vec<_>>() {
            self.inflict_aimed(waiting.fault);
        }
    }

    /// Lets a fault happen as soon as the current step allows.
    pub(super) fn inflict_aimed(&mut self, fault: TriggeredFault) {
        if self.phase != WorldPhase::Faults {
            return;
        }
        self.counts.aimed_faults += 1;
        self.trace.note(self.now, &format!("aimed at a mark: {fault:?}"));
        match fault {
            TriggeredFault::Crash { node, crash, returns } if self.net.node(node).up => {
                self.nodes[node].scheduled_crash = Some((self.trace.events(), crash));
                self.nodes[node].returns_at_once = returns;
            }
            TriggeredFault::Crash { .. } => {}
            TriggeredFault::Other(fault) => self.after(Duration::ZERO, WorldEvent::Inflict(fault)),
        }
    }
}
