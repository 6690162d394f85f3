//! Draws random faults, applies them to nodes and to the network, and undoes them.

use std::time::Duration;

use highwater_shards::ids::{ConnId, NodeId, Offset, PartitionId, ShardId};

use super::selection::{FaultSelection, FaultSource};
use super::{ConnEndpoint, SimNodeBuilder, SimWorld, WorldEvent, WorldPhase};
use crate::checkers::CheckResult;
use crate::config::{Config, DamageScope};
use crate::disk::{CrashKind, DiskFaults};
use crate::net::{index_of, node_id};
use crate::plane::Plane;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SimFault {
    Crash(usize, CrashKind),
    Blackout,
    Stop(usize),
    Pause(usize),
    Stall(usize, ShardId),
    /// Cuts the path from the first node to the second. Either may be the controller.
    Cut(usize, usize),
    CutBoth(usize, usize),
    /// Cuts one node off from all others. The flags select the directions:
    /// - `unheard` blocks the node's outgoing traffic.
    /// - `deaf` blocks the node's incoming traffic.
    Isolate {
        node: usize,
        unheard: bool,
        deaf: bool,
    },
    BreakLinks(usize, usize),
    /// Raises the latency from the first node to the second node, or to all nodes if the second is `None`.
    ///
    /// In some runs, this fault also moves the first node's partition leaderships to other nodes.
    SlowLinks(usize, Option<usize>),
    /// Raises the latency between all nodes, by a different amount on each path.
    ///
    /// In some runs, this fault also changes the leaders of partitions that have records in transit. Followers then
    /// receive records from a former leader, over a connection that stays open for other partitions.
    SlowNetwork,
    SlowDisk(usize),
    /// The node's disks complete nothing for a second or two.
    StallDisk(usize),
    FullDisk(usize),
    FailWrite(usize, ShardId),
    FailRead(usize, ShardId),
    Damage(usize),
    /// Damages several segments of the node at once.
    Holes(usize),
    /// A control-plane disruption, such as a controller failover or a replica move.
    Metadata(ControlFault),
}

/// A control-plane event that is injected to disturb the nodes, such as a controller failover or a replica move.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ControlFault {
    /// The controller loses its leadership. A new election is held, either immediately or after a delay.
    Disturb,
    /// An operator moves replicas, or elects a preferred leader.
    Operate,
    /// An operator changes how many replicas commit a record.
    Commit,
    /// A topic is created or deleted.
    Topics,
    /// The only node is fenced and unfenced by one entry, so it leads in new epochs.
    BumpEpoch,
    /// The only node is fenced while it runs.
    LoseLeader,
    /// Old metadata arrives again.
    StaleDelta,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum SimFaultKind {
    Kill,
    Power,
    Blackout,
    Stop,
    Pause,
    Stall,
    Cut,
    CutBoth,
    Isolate,
    CutControl,
    BreakLinks,
    SlowLinks,
    SlowNetwork,
    SlowDisk,
    StallDisk,
    FullDisk,
    DiskError,
    Damage,
    Metadata(ControlFault),
}

fn kinds(config: &Config) -> Vec<SimFaultKind> {
    let f = &config.features;
    let all = [
        (f.kill, SimFaultKind::Kill),
        (f.kill, SimFaultKind::Kill),
        (f.power_loss, SimFaultKind::Power),
        (f.power_loss, SimFaultKind::Power),
        (f.blackout && !config.is_frugal(), SimFaultKind::Blackout),
        (f.clean_stop, SimFaultKind::Stop),
        (f.pause, SimFaultKind::Pause),
        (f.stall, SimFaultKind::Stall),
        (f.cut_one_way, SimFaultKind::Cut),
        (f.cut_both_ways, SimFaultKind::CutBoth),
        (f.isolate, SimFaultKind::Isolate),
        (f.cut_control, SimFaultKind::CutControl),
        (f.broken_links, SimFaultKind::BreakLinks),
        (f.slow_links, SimFaultKind::SlowLinks),
        (f.slow_links, SimFaultKind::SlowLinks),
        (f.slow_links, SimFaultKind::SlowNetwork),
        (f.slow_disk, SimFaultKind::SlowDisk),
        (f.slow_disk && config.quorum, SimFaultKind::StallDisk),
        (f.moves && config.quorum, SimFaultKind::Metadata(ControlFault::Commit)),
        (f.full_disk, SimFaultKind::FullDisk),
        (f.disk_errors, SimFaultKind::DiskError),
        (f.controllers, SimFaultKind::Metadata(ControlFault::Disturb)),
        (f.controllers, SimFaultKind::Metadata(ControlFault::Disturb)),
        (f.moves, SimFaultKind::Metadata(ControlFault::Operate)),
        (f.moves, SimFaultKind::Metadata(ControlFault::Operate)),
        (f.topics, SimFaultKind::Metadata(ControlFault::Topics)),
        (f.epochs, SimFaultKind::Metadata(ControlFault::BumpEpoch)),
        (f.leaderless, SimFaultKind::Metadata(ControlFault::LoseLeader)),
        (f.stale_deltas, SimFaultKind::Metadata(ControlFault::StaleDelta)),
    ];
    let damage = [
        SimFaultKind::Damage,
        SimFaultKind::Damage,
        SimFaultKind::Damage,
        SimFaultKind::Damage,
        SimFaultKind::Blackout,
        SimFaultKind::Kill,
    ];
    all.into_iter()
        .chain(damage.map(|kind| (config.damage.is_some(), kind)))
        .filter(|k| k.0)
        .map(|k| k.1)
        .collect()
}

impl<B: SimNodeBuilder> SimWorld<B> {
    pub(super) fn on_fault(&mut self) -> CheckResult {
        if self.phase != WorldPhase::Faults {
            return Ok(());
        }
        self.selection.iter_mut().for_each(FaultSelection::begin_round);
        let first_strikes = self.strikes(FaultSource::Timer, true);
        let next = self.rngs.fault.between(self.config.fault_every.start, self.config.fault_every.end);
        let mut kinds = kinds(&self.config);
        let count = if self.config.storm { 3 + self.rngs.fault.index(3) } else { 1 };
        // After several faults at once, the next ones come later. Otherwise the cluster would never recover.
        let rest = u32::try_from(count).expect("few");
        self.after(next * rest, WorldEvent::Fault);
        let mut begun = 0;
        for nth in 0..count {
            if kinds.is_empty() {
                return Ok(());
            }
            let strikes = if nth == 0 { first_strikes } else { self.strikes(FaultSource::Timer, true) };
            let kind = *self.rngs.fault.pick(&kinds);
            kinds.retain(|&k| k != kind);
            let fault = self.draw(kind);
            let loses_memory =
                matches!(fault, SimFault::Crash(..) | SimFault::FailWrite(..) | SimFault::FailRead(..));
            if strikes && (!loses_memory || self.may_lose_memory()) {
                self.inflict(fault)?;
                begun += 1;
                self.counts.storms += u64::from(begun == 3);
            }
        }
        Ok(())
    }

    fn draw(&mut self, kind: SimFaultKind) -> SimFault {
        let rng = &mut self.rngs.fault;
        let nodes = self.config.nodes;
        let node = rng.index(nodes);
        let other = if nodes > 1 { (node + 1 + rng.index(nodes - 1)) % nodes } else { node };
        let shard =
            ShardId(u16::try_from(rng.below(u64::from(self.config.shards[node]))).expect("few shards"));
        let controller = self.net.controller();
        match kind {
            SimFaultKind::Kill => SimFault::Crash(node, CrashKind::Kill),
            SimFaultKind::Power => SimFault::Crash(node, CrashKind::Power),
            SimFaultKind::Blackout => SimFault::Blackout,
            SimFaultKind::Stop => SimFault::Stop(node),
            SimFaultKind::Pause => SimFault::Pause(node),
            SimFaultKind::Stall => SimFault::Stall(node, shard),
            SimFaultKind::Cut => SimFault::Cut(node, other),
            SimFaultKind::CutBoth => SimFault::CutBoth(node, other),
            SimFaultKind::Isolate => {
                let how = rng.below(3);
                SimFault::Isolate { node, unheard: how != 0, deaf: how != 1 }
            }
            SimFaultKind::CutControl => match rng.below(3) {
                0 => SimFault::Cut(node, controller),
                1 => SimFault::Cut(controller, node),
                _ => SimFault::CutBoth(node, controller),
            },
            SimFaultKind::BreakLinks => SimFault::BreakLinks(node, other),
            SimFaultKind::SlowLinks => SimFault::SlowLinks(node, rng.flip().then_some(other)),
            SimFaultKind::SlowNetwork => SimFault::SlowNetwork,
            SimFaultKind::SlowDisk => SimFault::SlowDisk(node),
            SimFaultKind::StallDisk => SimFault::StallDisk(node),
            SimFaultKind::FullDisk => SimFault::FullDisk(node),
            SimFaultKind::DiskError if rng.flip() => SimFault::FailWrite(node, shard),
            SimFaultKind::DiskError => SimFault::FailRead(node, shard),
            SimFaultKind::Damage => match self.config.damage {
                Some(DamageScope::OneNode(victim)) => SimFault::Damage(victim),
                _ => SimFault::Damage(node),
            },
            SimFaultKind::Metadata(control_fault) => SimFault::Metadata(control_fault),
        }
    }

    /// Returns whether a fault that destroys a node's unflushed data may be injected now.
    ///
    /// Always true, except in a cluster with a `Durability::Replicated` topic. Such a topic acknowledges unflushed
    /// records, so other nodes must keep their copies:
    /// - All nodes must be serving, with all replicas in sync.
    /// - No node may have a crash or a fatal disk error pending.
    fn may_lose_memory(&self) -> bool {
        !self.config.is_frugal() || self.is_unharmed()
    }

    pub(super) fn is_unharmed(&self) -> bool {
        let may_fail = |n: usize| {
            self.nodes[n].scheduled_crash.is_some()
                || (self.nodes[n].fatal_expected && self.phase == WorldPhase::Faults)
        };
        self.plane.is_whole()
            && (0..self.config.nodes).all(|n| self.ready(n).next().is_some() && !may_fail(n))
    }

    pub(super) fn inflict(&mut self, fault: SimFault) -> CheckResult {
        let lasts = self.config.fault_lasts.clone();
        let lasts = self.rngs.fault.between(lasts.start, lasts.end);
        self.inflict_for(fault, lasts)
    }

    pub(super) fn inflict_for(&mut self, fault: SimFault, lasts: Duration) -> CheckResult {
        self.trace.note(self.now, &format!("fault: {fault:?}"));
        let soon = self.trace.events() + self.rngs.fault.below(100);
        match fault {
            SimFault::Crash(node, crash) => {
                if self.net.node(node).up {
                    self.nodes[node].scheduled_crash.get_or_insert((soon, crash));
                }
            }
            SimFault::Blackout => {
                let before = self.counts.power_losses;
                for node in 0..self.config.nodes {
                    if self.net.node(node).up && self.rngs.fault.chance(900) {
                        self.crash(node, CrashKind::Power);
                    }
                }
                self.counts.blackouts += u64::from(self.counts.power_losses > before + 1);
            }
            // A node cannot stop cleanly while its disk stands still.
            SimFault::Stop(node) => {
                if self.net.runs(node, self.now) && self.nodes[node].disk_resumes <= self.now {
                    self.stop(node)?;
                }
            }
            SimFault::Pause(node) => {
                self.counts.pauses += 1;
                self.goes_on(SimFaultKind::Pause, lasts);
                let until = self.now + lasts;
                let process = self.net.node_mut(node);
                process.paused_until = process.paused_until.max(until);
            }
            SimFault::Stall(node, shard) => {
                self.goes_on(SimFaultKind::Stall, lasts / 4);
                let until = self.now + lasts / 4;
                self.host(node, shard).stalled_until = until;
            }
            SimFault::Cut(..) | SimFault::CutBoth(..) | SimFault::Isolate { .. } => {
                self.counts.cuts += 1;
                self.goes_on(SimFaultKind::Cut, lasts);
                for (from, to) in self.ways(fault) {
                    self.net.cut(from, to);
                    self.links_fall_silent(from, to);
                    self.count_cut(fault, from, to);
                }
                self.after(lasts, WorldEvent::Undo(fault));
            }
            SimFault::BreakLinks(a, b) => {
                self.goes_on(SimFaultKind::BreakLinks, Duration::ZERO);
                self.break_links(a, b);
            }
            SimFault::SlowLinks(from, to) => {
                self.counts.slow_links += 1;
                self.goes_on(SimFaultKind::SlowLinks, lasts);
                let lag = self.rngs.fault.between(Duration::from_millis(2), self.config.lag_max / 2);
                for to in (0..self.config.nodes).filter(|&n| to.is_none_or(|to| n == to)) {
                    self.net.set_lag(from, to, lag);
                }
                self.after(lasts, WorldEvent::Undo(fault));
                if self.config.features.moves && self.rngs.fault.flip() {
                    let soon = self.rngs.fault.between(Duration::ZERO, lasts);
                    self.after(soon, WorldEvent::Relieve(from));
                }
            }
            SimFault::SlowNetwork => {
                self.counts.slow_networks += 1;
                // A shorter fault would be over before any delayed message arrives.
                let lasts = lasts.max(self.config.lag_max * 2);
                self.goes_on(SimFaultKind::SlowNetwork, lasts);
                let nodes = self.config.nodes;
                let most = self.rngs.fault.between(Duration::from_millis(4), self.config.lag_max / 2);
                for (from, to) in (0..nodes).flat_map(|from| (0..nodes).map(move |to| (from, to))) {
                    let lag = self.rngs.fault.between(Duration::ZERO, most);
                    self.net.set_lag(from, to, lag);
                }
                self.after(lasts, WorldEvent::Undo(fault));
                if self.config.features.moves {
                    self.after(Duration::ZERO, WorldEvent::HandOver);
                }
            }
            SimFault::SlowDisk(node) => {
                self.counts.bad_disks += 1;
                self.goes_on(SimFaultKind::SlowDisk, lasts);
                let factor = self.config.slow_factor;
                self.nodes[node].slow_until = self.now + lasts;
                self.nodes[node].hosts.iter_mut().for_each(|h| h.disk.faults.slow = factor);
                self.after(lasts, WorldEvent::Undo(fault));
            }
            SimFault::StallDisk(node) => {
                if !self.plane.is_stopping(node) {
                    let lasts = self.rngs.fault.between(Duration::from_millis(700), Duration::from_secs(2));
                    self.counts.stalled_disks += 1;
                    self.goes_on(SimFaultKind::StallDisk, lasts);
                    self.nodes[node].disk_resumes = self.nodes[node].disk_resumes.max(self.now + lasts);
                }
            }
            SimFault::FullDisk(node) => {
                self.counts.bad_disks += 1;
                self.goes_on(SimFaultKind::FullDisk, lasts);
                self.nodes[node].full_until = self.now + lasts;
                self.nodes[node].hosts.iter_mut().for_each(|h| h.disk.faults.full = true);
                self.after(lasts, WorldEvent::Undo(fault));
            }
            SimFault::FailWrite(node, shard) | SimFault::FailRead(node, shard) => {
                if self.net.node(node).up {
                    self.counts.bad_disks += 1;
                    self.nodes[node].fatal_expected = true;
                    // Nodes of the first release cannot fill the hole that an unreadable sector leaves in a truncation.
                    // In a journal it is damage, which a budget may allow only on another node.
                    let spares_bytes = match self.config.damage {
                        Some(DamageScope::OneNode(victim)) => victim != node,
                        Some(DamageScope::OneCopy) => true,
                        None => !self.config.forgets,
                    };
                    // A lost checkpoint or journal may take a log's end along, for which only one node is excused.
                    let spares_state = self.unreadable_node.is_some_and(|excused| excused != node);
                    let faults = &mut self.host(node, shard).disk.faults;
                    (faults.spares_bytes, faults.spares_state) = (spares_bytes, spares_state);
                    match fault {
                        SimFault::FailWrite(..) => faults.fail_next_write = true,
                        _ => faults.fail_next_read = true,
                    }
                }
            }
            SimFault::Damage(node) => (0..=self.rngs.fault.below(3)).for_each(|_| self.damage(node)),
            SimFault::Holes(node) => self.make_holes(node),
            SimFault::Metadata(control_fault) => {
                match control_fault {
                    ControlFault::Operate => self.counts.moves += 1,
                    _ => {
                        self.counts.disturbances += 1;
                        self.goes_on(SimFaultKind::Metadata(control_fault), Duration::ZERO);
                    }
                }
                self.with_plane(|plane, cx| plane.inflict(control_fault, cx))?;
            }
        }
        Ok(())
    }

    /// Counts what has stopped because `fault` has cut the path from one node to another.
    fn count_cut(&mut self, fault: SimFault, from: usize, to: usize) {
        if self.net.is_open(from, to) {
            return;
        }
        let links = self.open_links_between(from, to);
        let is_of_controller = from.max(to) == self.net.controller();
        match fault {
            SimFault::Isolate { .. } => self.counts.links_cut_by_isolation += links,
            _ if is_of_controller => {
                self.counts.nodes_cut_from_the_controller += u64::from(self.net.node(from.min(to)).up);
            }
            SimFault::Cut(..) if self.net.is_open(to, from) => self.counts.links_cut_one_way += links,
            SimFault::CutBoth(..) if !self.net.is_open(to, from) => self.counts.links_cut_both_ways += links,
            _ => {}
        }
    }

    /// Records that a fault has begun, for the statistics on overlapping faults. `lasts` is the fault's duration.
    /// All network partitions count as one kind of fault.
    pub(super) fn goes_on(&mut self, kind: SimFaultKind, lasts: Duration) {
        let until = self.now + lasts;
        let known = self.going_on.entry(kind).or_insert(until);
        *known = until.max(*known);
        let at_once = self.going_on.values().filter(|&&until| until >= self.now).count();
        if at_once >= 3 {
            self.counts.seeds_with_three_faults_at_once = 1;
        }
    }

    /// Returns each partition that the node leads, with the next node in its replica list.
    pub(super) fn successors_of(&self, node: usize) -> Vec<(PartitionId, NodeId)> {
        let led = self
            .plane
            .committed_assignments()
            .into_iter()
            .flatten()
            .filter(|(_, a)| a.leader == Some(node_id(node)));
        let next = led.map(|(&id, now)| {
            let own = now.replicas.iter().position(|&n| n == node_id(node)).unwrap_or_default();
            (id, now.replicas[(own + 1) % now.replicas.len()])
        });
        next.collect()
    }

    /// Moves each partition's leadership to the node that is listed with it, if that is in sync.
    pub(super) fn relieve(&mut self, next: &[(PartitionId, NodeId)]) -> CheckResult {
        self.counts.moves += 1;
        self.with_plane(|plane, cx| {
            plane.hand_over(next, cx);
            Ok(())
        })
    }

    pub(super) fn relieve_any(&mut self) -> CheckResult {
        let Some(every) = self.config.relieve_every.clone().filter(|_| self.phase == WorldPhase::Faults)
        else {
            return Ok(());
        };
        let strikes = self.strikes(FaultSource::Relief, true);
        let next = self.rngs.fault.between(every.start, every.end);
        self.after(next, WorldEvent::RelieveAny);
        if !strikes {
            return Ok(());
        }
        let node = self.rngs.fault.index(self.config.nodes);
        self.trace.note(self.now, &format!("node {} is to hand over its leaderships", node_id(node)));
        let next = self.successors_of(node);
        self.successors = next.iter().copied().filter(|(_, to)| *to != node_id(node)).collect();
        self.relieve(&next)
    }

    /// Moves the leadership of some partitions to the in-sync replica with the shortest log, while the network is slow.
    ///
    /// This provokes log divergence: the other replicas end up with records that the new leader lacks.
    pub(super) fn hand_over(&mut self) -> CheckResult {
        let is_slow = self.going_on.get(&SimFaultKind::SlowNetwork).is_some_and(|&until| until > self.now);
        if self.phase != WorldPhase::Faults || !is_slow {
            return Ok(());
        }
        let next = self.rngs.fault.between(Duration::from_millis(1), self.config.lag_max / 8);
        self.after(next, WorldEvent::HandOver);
        let mut next = Vec::new();
        for (&id, now) in self.plane.committed_assignments().into_iter().flatten() {
            let ends = now.isr.iter().filter_map(|&n| Some((self.log_end(index_of(n), id)?, n)));
            let (least, most) = (ends.clone().min(), ends.max());
            if let (Some((least, node)), Some((most, _))) = (least, most)
                && least < most
                && self.rngs.fault.chance(700)
            {
                next.push((id, node));
            }
        }
        self.counts.moves += next.len() as u64;
        self.with_plane(|plane, cx| {
            plane.hand_over(&next, cx);
            Ok(())
        })
    }

    pub(super) fn log_end(&self, node: usize, partition: PartitionId) -> Option<Offset> {
        self.replica(node, partition).map(|(_, look)| look.log_end)
    }

    /// Returns the paths that a fault cuts, as pairs of sender and receiver.
    fn ways(&self, fault: SimFault) -> Vec<(usize, usize)> {
        match fault {
            SimFault::Cut(a, b) => vec![(a, b)],
            SimFault::CutBoth(a, b) => vec![(a, b), (b, a)],
            SimFault::Isolate { node, unheard, deaf } => {
                let others = (0..=self.config.nodes).filter(|&n| n != node);
                let mut ways = Vec::new();
                for other in others {
                    ways.extend(unheard.then_some((node, other)));
                    ways.extend(deaf.then_some((other, node)));
                }
                ways
            }
            _ => Vec::new(),
        }
    }

    pub(super) fn undo(&mut self, fault: SimFault) {
        if self.phase != WorldPhase::Faults {
            return;
        }
        match fault {
            SimFault::SlowDisk(node) => {
                self.nodes[node].hosts.iter_mut().for_each(|h| h.disk.faults.slow = 1)
            }
            SimFault::SlowLinks(from, _) => {
                (0..self.config.nodes).for_each(|to| self.net.set_lag(from, to, Duration::ZERO));
            }
            SimFault::SlowNetwork => self.net.end_lags(),
            SimFault::FullDisk(node) => {
                self.nodes[node].hosts.iter_mut().for_each(|h| h.disk.faults.full = false);
            }
            SimFault::Cut(..) | SimFault::CutBoth(..) | SimFault::Isolate { .. } => {
                for (from, to) in self.ways(fault) {
                    self.net.reconnect(from, to);
                }
                self.links_speak();
            }
            _ => {}
        }
    }

    /// Ends all faults, so that the nodes can recover before the audit.
    pub(super) fn heal(&mut self) -> CheckResult {
        self.trace.note(self.now, "the faults are over");
        self.phase = WorldPhase::Healing;
        self.healed_at = self.now;
        self.net.reconnect_all();
        if self.config.nodes > 1 {
            // Followers may now have to fetch whole logs again. Tiny socket
            // buffers with a high latency would make that take too long.
            self.config.socket_bytes = self.config.socket_bytes.max(64 * 1024);
            self.config.streams.end = self.config.streams.end.min(Duration::from_millis(1));
        }
        for node in 0..self.config.nodes {
            self.nodes[node].scheduled_crash = None;
            for host in &mut self.nodes[node].hosts {
                host.disk.faults = DiskFaults::default();
            }
            if self.net.node(node).up {
                self.trace.note(self.now, &format!("node {} is well", node_id(node)));
            }
        }
        self.links_speak();
        for i in 0..self.places.len() {
            if matches!(self.places[i], ConnEndpoint::Client(_)) {
                self.pump(ConnId(i as u64));
            }
        }
        self.with_plane(|plane, cx| {
            plane.heal(cx);
            Ok(())
        })
    }
}
