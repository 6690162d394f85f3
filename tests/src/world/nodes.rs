//! Runs the shards of the nodes, carries out their outputs, and starts and ends nodes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use highwater_shards::ids::{ConnId, LeaderEpoch, PartitionId, Revision, ShardId};
use highwater_shards::log::storage::claims::check_homes;
use highwater_shards::mail::{Assignment, FromControl, ShardMail, ToControl};
use highwater_shards::shard::{FatalReason, Input, Machine, Output};
use highwater_shards::time::Instant;

use super::faults::SimFaultKind;
use super::interventions::THREADS;
use super::selection::FaultSource;
use super::space::Volume;
use super::{
    ConnEndpoint, FrontOf, ShardParams, SimDial, SimNodeBuilder, SimShardEvent, SimWorld, WorldEvent,
    WorldPhase,
};
use crate::checkers::{CheckResult, broken, liveness};
use crate::clocks;
use crate::config::Config;
use crate::disk::{CapBuckets, CrashKind, SimDisk};
use crate::event_queue::FifoLane;
use crate::front::is_kafka;
use crate::judge::Judge;
use crate::net::{index_of, node_id};
use crate::plane::{FromShard, KafkaOutput, Plane};
use crate::rng::Rng;
use crate::turn::{self, TurnInput};

/// A simulated core, with the shard that runs on it and the shard's disk.
pub(super) struct SimCore<B: SimNodeBuilder> {
    pub machine: Option<B::Machine>,
    pub disk: SimDisk,
    inbox: VecDeque<TurnInput<FrontOf<B>>>,
    waking: bool,
    /// When the shard's next timeout is due.
    timeout: Option<Instant>,
    /// Generation number of the current timeout. Timeout events with an older number are ignored.
    timeout_number: u64,
    pub stalled_until: Instant,
    /// The newest revision of the metadata that has reached the shard in this incarnation.
    revision: Revision,
    /// The partitions that the shard leads by that revision.
    led: BTreeMap<PartitionId, LeaderEpoch>,
    pub from_control: FifoLane,
    to_control: FifoLane,
    /// Messages on their way from the shard to the control core.
    /// They stay in order even if the node is paused meanwhile.
    to_control_queue: VecDeque<FromShard<B::Wire>>,
    mail: Vec<FifoLane>,
}

pub(super) struct SimNode<B: SimNodeBuilder> {
    pub hosts: Vec<SimCore<B>>,
    /// `None` if the disk has no size.
    pub volume: Option<Volume>,
    /// The shard whose disk has the partitions' folders, if the shards share them.
    holder: Option<usize>,
    /// The node's scheduled crash, as (event count, kind of crash).
    /// The node crashes when the run reaches that count. Every input or output of any shard is one event.
    pub scheduled_crash: Option<(u64, CrashKind)>,
    /// Whether the node starts again right after its next end.
    pub returns_at_once: bool,
    /// Whether a fatal error of this node is acceptable, because a disk error was injected.
    pub fatal_expected: bool,
    /// When the node's latest slow-disk fault ends.
    pub slow_until: Instant,
    /// The node's disks begin no operation before this time.
    pub disk_resumes: Instant,
    cap_buckets: CapBuckets,
    /// When the node's latest full-disk fault ends.
    pub full_until: Instant,
}

impl<B: SimNodeBuilder> SimNode<B> {
    pub fn new(node: usize, config: &Config) -> Self {
        let host = |shard: u16| SimCore {
            machine: None,
            disk: SimDisk::new(
                config.disk.clone(),
                Rng::new(config.seed, "disk", node as u64 * 16 + u64::from(shard)),
            ),
            inbox: VecDeque::new(),
            waking: false,
            timeout: None,
            timeout_number: 0,
            stalled_until: Instant::ZERO,
            revision: Revision::default(),
            led: BTreeMap::new(),
            from_control: FifoLane::default(),
            to_control: FifoLane::default(),
            to_control_queue: VecDeque::new(),
            mail: vec![FifoLane::default(); usize::from(config.shards[node])],
        };
        Self {
            hosts: (0..config.shards[node]).map(host).collect(),
            volume: config.space.as_ref().map(|run| Volume::new(run, node)),
            holder: None,
            scheduled_crash: config.crash_at.filter(|_| node == 0),
            returns_at_once: false,
            fatal_expected: false,
            slow_until: Instant::ZERO,
            disk_resumes: Instant::ZERO,
            cap_buckets: CapBuckets::default(),
            full_until: Instant::ZERO,
        }
    }

    /// Returns a shard's host, with a disk that shows the folders of all shards if they share them.
    pub fn with_folders(&mut self, shard: usize) -> &mut SimCore<B> {
        if let Some(holder) = &mut self.holder
            && let Ok([from, to]) = self.hosts.get_disjoint_mut([*holder, shard])
        {
            to.disk.take_folders(&mut from.disk);
            *holder = shard;
        }
        &mut self.hosts[shard]
    }

    /// Returns whether an injected disk error could have caused this fatal error.
    /// Journal corruption never qualifies, because a power loss never damages durable data.
    fn expects(&self, reason: &FatalReason) -> bool {
        use FatalReason as R;
        self.fatal_expected
            && matches!(
                reason,
                R::FlushFailed { .. }
                    | R::RecoveryFailed { .. }
                    | R::SegmentFailed { .. }
                    | R::FolderFailed { .. }
                    | R::CheckpointFailed { .. }
                    | R::CheckpointUnread { .. }
            )
    }

    /// Destroys the node's shards and their queued inputs, and applies the effects of `crash` to their disks.
    ///
    /// If `rot` is set, also flips one bit in each shard's journal.
    fn end(&mut self, crash: CrashKind, rot: bool) {
        self.scheduled_crash = None;
        self.fatal_expected = false;
        for shard in 0..self.hosts.len() {
            self.share_free_bytes(shard);
            let host = self.with_folders(shard);
            host.machine = None;
            host.inbox.clear();
            host.to_control_queue.clear();
            host.waking = false;
            host.timeout = None;
            host.timeout_number += 1;
            host.stalled_until = Instant::ZERO;
            host.revision = Revision::default();
            host.led.clear();
            host.disk.faults.fail_next_write = false;
            host.disk.faults.fail_next_read = false;
            host.disk.crash(crash);
            if rot {
                host.disk.rot();
            }
        }
    }
}

impl<B: SimNodeBuilder> SimWorld<B> {
    pub(super) fn host(&mut self, node: usize, shard: ShardId) -> &mut SimCore<B> {
        self.nodes[node].with_folders(shard.0.into())
    }

    /// Returns the kind of the node's scheduled crash if the crash must happen now, and `None` otherwise.
    pub(super) fn scheduled_crash_of(&self, node: usize) -> Option<CrashKind> {
        self.nodes[node].scheduled_crash.filter(|(at, _)| *at <= self.trace.events()).map(|(_, crash)| crash)
    }

    pub(super) fn on_shard_event(
        &mut self,
        node: usize,
        shard: ShardId,
        event: SimShardEvent<B::Wire>,
    ) -> CheckResult {
        let item = match event {
            SimShardEvent::Wake => return self.wake(node, shard),
            SimShardEvent::ToControl => return self.on_shard_message(node, shard),
            SimShardEvent::Timeout(number) => {
                let host = self.host(node, shard);
                if host.timeout_number == number {
                    host.timeout = None;
                    self.schedule_wake(node, shard);
                }
                return Ok(());
            }
            SimShardEvent::Disk(op) => TurnInput::Disk(op),
            SimShardEvent::Mail(mail) => TurnInput::Input(Input::Mail(mail)),
            SimShardEvent::FromControl(from_control) => {
                if let FromControl::Delta { revision, assign, unassign, .. } = &from_control {
                    self.count_delta(node, shard, *revision, assign, unassign);
                    self.judge.on_assigned(node, self.net.node(node).incarnation, assign)?;
                }
                TurnInput::Input(Input::Control(from_control))
            }
        };
        self.deliver(node, shard, item);
        Ok(())
    }

    /// Counts what a delta of the metadata does to the replicas that a shard leads.
    fn count_delta(
        &mut self,
        node: usize,
        shard: ShardId,
        revision: Revision,
        assign: &[Assignment],
        unassign: &[PartitionId],
    ) {
        let host = &mut self.nodes[node].hosts[usize::from(shard.0)];
        let unassigns_a_leader = unassign.iter().any(|partition| host.led.contains_key(partition));
        if revision <= host.revision {
            self.counts.stale_deltas += u64::from(unassigns_a_leader);
            return;
        }
        host.revision = revision;
        self.counts.leaders_unassigned += u64::from(unassigns_a_leader);
        host.led.retain(|partition, _| !unassign.contains(partition));
        for new in assign {
            let before = host.led.remove(&new.partition);
            if new.leader == Some(node_id(node)) {
                host.led.insert(new.partition, new.leader_epoch);
                self.counts.epochs_bumped += u64::from(before.is_some_and(|epoch| epoch < new.leader_epoch));
            }
            self.counts.leaders_taken += u64::from(before.is_some() && new.leader.is_none());
        }
    }

    pub(super) fn deliver(&mut self, node: usize, shard: ShardId, item: TurnInput<FrontOf<B>>) {
        self.host(node, shard).inbox.push_back(item);
        self.schedule_wake(node, shard);
    }

    fn schedule_wake(&mut self, node: usize, shard: ShardId) {
        let delay = self.rngs.wake.tailed(&self.config.wake);
        let (now, incarnation) = (self.now, self.net.node(node).incarnation);
        let paused_until = self.net.node(node).paused_until;
        let host = self.host(node, shard);
        if !std::mem::replace(&mut host.waking, true) {
            let at = (now + delay).max(host.stalled_until).max(paused_until);
            let (is_stalled, is_delayed) = (at == host.stalled_until, at > now + delay);
            self.counts.turns_delayed_by_stalls += u64::from(is_delayed && is_stalled);
            self.counts.turns_delayed_by_pauses += u64::from(is_delayed && at == paused_until);
            self.queue.push(at, WorldEvent::Shard(node, shard, incarnation, SimShardEvent::Wake));
        }
    }

    /// Runs one turn of a shard's loop: hands the shard a batch of inputs, then carries out all its outputs.
    fn wake(&mut self, node: usize, shard: ShardId) -> CheckResult {
        let clock = self.net.clock(node, self.now);
        self.trace.at_node(node_id(node).0);
        let inbox = &self.nodes[node].hosts[usize::from(shard.0)].inbox;
        if self.config.space.is_some() && inbox.iter().any(|input| matches!(input, TurnInput::Disk(_))) {
            self.nodes[node].check_budget(node_id(node), self.config.file_bytes)?;
            self.nodes[node].feed_other_program();
            self.nodes[node].share_free_bytes(shard.0.into());
        }
        let host = self.nodes[node].with_folders(shard.0.into());
        host.waking = false;
        if !self.net.runs(node, self.now) || host.stalled_until > self.now {
            self.schedule_wake(node, shard);
            return Ok(());
        }
        let machine = host.machine.as_mut().expect("the node is up");
        let (trace, now) = (&mut self.trace, self.now);
        turn::take(machine, &mut host.disk, &mut host.inbox, clock, &mut self.rngs.wake, |input| {
            trace.input(now, shard, input);
        });
        if host.disk.counts.state_reads_lost > 0 && self.unreadable_node != Some(node) {
            self.on_state_lost(node);
        }
        self.take_marks(node, shard);
        self.look(node, shard)?;
        self.drain(node, shard)?;
        if self.net.node(node).up && self.scheduled_crash_of(node).is_none() {
            self.look(node, shard)?;
            self.after_drain(node, shard, clock);
        }
        Ok(())
    }

    /// Checks the shard's replicas against the invariants.
    fn look(&mut self, node: usize, shard: ShardId) -> CheckResult {
        let incarnation = self.net.node(node).incarnation;
        let machine = self.nodes[node].hosts[usize::from(shard.0)].machine.as_ref();
        let Some(machine) = machine.and_then(B::as_real_shard) else { return Ok(()) };
        for &partition in &self.watched {
            if let Some(replica) = machine.history(partition) {
                let look = replica.offsets;
                self.counts.unflushed_commits +=
                    u64::from(look.leads.is_some() && look.high_watermark > look.flushed_end);
                self.judge.on_look(node, incarnation, partition, &look, &|at| replica.epochs.epoch_of(at))?;
                self.judge.on_history(node, incarnation, partition, &replica)?;
            }
        }
        Ok(())
    }

    fn drain(&mut self, node: usize, shard: ShardId) -> CheckResult {
        // The node may crash between two outputs. The later ones then never leave the core.
        while self.net.node(node).up && self.scheduled_crash_of(node).is_none() {
            let machine = self.host(node, shard).machine.as_mut();
            let output = machine.expect("the node is up").poll_output();
            self.take_marks(node, shard);
            let Some(output) = output else { return Ok(()) };
            self.trace.output(self.now, shard, &output);
            self.on_step(node, matches!(output, Output::Disk(_)));
            self.on_output(node, shard, output)?;
        }
        Ok(())
    }

    fn after_drain(&mut self, node: usize, shard: ShardId, clock: Instant) {
        let (now, incarnation) = (self.now, self.net.node(node).incarnation);
        let host = self.host(node, shard);
        let wanted = host.machine.as_ref().expect("the node is up").poll_timeout();
        let more = !host.inbox.is_empty();
        if wanted != host.timeout {
            host.timeout = wanted;
            host.timeout_number += 1;
            let timeout = SimShardEvent::Timeout(host.timeout_number);
            if let Some(at) = wanted {
                self.queue.push(now + at.since(clock), WorldEvent::Shard(node, shard, incarnation, timeout));
            }
        }
        if more {
            self.schedule_wake(node, shard);
        }
    }

    fn on_output(&mut self, node: usize, shard: ShardId, output: Output<FrontOf<B>>) -> CheckResult {
        let incarnation = self.net.node(node).incarnation;
        match output {
            Output::Control(message) => {
                let at = self.now + self.rngs.plane.tailed(&self.config.mail);
                let host = self.host(node, shard);
                host.to_control_queue.push_back(message);
                let at = host.to_control.arrival(at);
                self.queue.push(at, WorldEvent::Shard(node, shard, incarnation, SimShardEvent::ToControl));
            }
            Output::Mail { to: THREADS, mail: ShardMail::Answer { conn, token, answer } } => {
                self.plane.on_answer(node, shard, (conn, token), answer)
            }
            Output::Send { conn, parts } if is_kafka(conn) => {
                self.plane.on_kafka_output(conn, KafkaOutput::Send(parts));
            }
            Output::Receive { conn, on } if is_kafka(conn) => {
                self.plane.on_kafka_output(conn, KafkaOutput::Receive(on));
            }
            Output::Close { conn, reason, .. } if is_kafka(conn) => {
                self.plane.on_kafka_output(conn, KafkaOutput::Close(reason));
            }
            Output::Mail { to, mail } => {
                let at = self.now + self.rngs.mail.tailed(&self.config.mail);
                let at = self.host(node, shard).mail[usize::from(to.0)].arrival(at);
                self.queue.push(at, WorldEvent::Shard(node, to, incarnation, SimShardEvent::Mail(mail)));
            }
            Output::Send { conn, parts } => match self.place(conn) {
                ConnEndpoint::Client(c) => {
                    if c.open {
                        c.outbox.send(parts);
                        self.pump(conn);
                    }
                }
                &mut ConnEndpoint::Peer(link, side) => self.link_send(link, side, parts),
            },
            Output::LimitFrames { .. } => unreachable!("simulated clients do not log in"),
            Output::Receive { conn, on } => match self.place(conn) {
                ConnEndpoint::Client(_) => self.receive(conn, on),
                &mut ConnEndpoint::Peer(link, side) => self.link_receive(link, side, on),
            },
            Output::Close { conn, flush, reason } => match self.place(conn) {
                ConnEndpoint::Client(c) => {
                    if c.open
                        && let Some(reason) = c.outbox.close(flush, reason)
                    {
                        self.closed_by_shard(conn, reason);
                    }
                }
                &mut ConnEndpoint::Peer(link, side) => self.link_close(link, side, flush, reason),
            },
            Output::Disk(op) => {
                let buckets = &mut self.nodes[node].cap_buckets;
                let capped =
                    self.config.disk_caps.map_or(Duration::ZERO, |caps| buckets.take(self.now, caps, &op));
                self.counts.disk_ops_capped += u64::from(!capped.is_zero());
                let submitted = self.host(node, shard).disk.submit(op);
                let (op, latency) = submitted.map_err(|e| broken("disk contract", e))?;
                let latency = latency + capped + self.nodes[node].disk_resumes.since(self.now);
                self.after(latency, WorldEvent::Shard(node, shard, incarnation, SimShardEvent::Disk(op)));
            }
            Output::Fatal(FatalReason::JournalDamaged { .. }) if self.config.rot => {
                // The node refuses to serve a log that it knows to be incomplete, so the run ends here.
                self.trace.note(self.now, "the node refuses to start");
                self.phase = WorldPhase::Done;
                self.net.node_mut(node).up = false;
            }
            Output::Fatal(reason) => {
                if !self.nodes[node].expects(&reason) {
                    let what =
                        format!("shard {shard} of node {} gave up without a fault: {reason}", node_id(node));
                    return Err(broken("fatal", what));
                }
                self.trace.note(self.now, &format!("node {} ends itself", node_id(node)));
                // What a failed disk had not synced may be lost with the process.
                let crash = if self.rngs.crash.flip() { CrashKind::Power } else { CrashKind::Kill };
                self.crash(node, crash);
            }
        }
        Ok(())
    }

    fn on_shard_message(&mut self, node: usize, shard: ShardId) -> CheckResult {
        let incarnation = self.net.node(node).incarnation;
        let pause = self.net.pause_left(node, self.now);
        if !pause.is_zero() {
            self.after(pause, WorldEvent::Shard(node, shard, incarnation, SimShardEvent::ToControl));
            return Ok(());
        }
        let to_control =
            self.host(node, shard).to_control_queue.pop_front().expect("each was announced by an event");
        match to_control {
            ToControl::Dial { node: to, shard: to_shard } => {
                let delay = self.rngs.net.tailed(&self.config.net);
                self.after(
                    delay,
                    WorldEvent::Dial(SimDial { node, shard, incarnation, to: index_of(to), to_shard }),
                );
            }
            ToControl::Applied { revision } => self.judge.on_applied(node, shard, revision)?,
            _ => {}
        }
        self.with_plane(|plane, cx| plane.on_shard_message(node, shard, to_control, cx))
    }

    pub(super) fn restart(&mut self, node: usize) -> CheckResult {
        if self.net.node(node).up
            || self.net.node(node).is_kept_down
            || self.absence.as_ref().is_some_and(|absence| absence.node == node)
        {
            return Ok(());
        }
        if let Some(left) = self.config.balancing.as_ref().and_then(|run| run.absence_left(node, self.now)) {
            self.after(left, WorldEvent::Restart(node));
            return Ok(());
        }
        let process = self.net.node_mut(node);
        process.up = true;
        process.incarnation += 1;
        process.born = self.now;
        process.uptime = clocks::uptime(self.config.seed, node, process.incarnation);
        process.paused_until = self.now;
        let incarnation = process.incarnation;
        let is_late = self.config.users.as_ref().is_some_and(|users| node >= users.early);
        self.counts.late_joins += u64::from(is_late && incarnation == 1 && self.now > Instant::ZERO);
        self.counts.incarnations += 1;
        self.trace.note(self.now, &format!("node {} starts, life {incarnation}", node_id(node)));
        self.judge.on_start(node, incarnation);
        let (homes, mut budgets) = (self.plane.homes(node), None);
        if homes.is_some() {
            self.nodes[node].holder.get_or_insert(0);
        }
        let fewest = self.config.topics.iter().map(|topic| topic.replicas).min().unwrap_or(0);
        let homes = homes.map(|homes| {
            let (placed, assignments) = (homes.placed.clone(), self.plane.committed_assignments());
            // The node counts itself for as long as its database places the partition.
            let count = |now: &Assignment| 1 + now.replicas.iter().filter(|&&id| id != node_id(node)).count();
            let replicas = |partition| match placed.contains_key(&partition) {
                true => assignments.and_then(|all| all.get(&partition)).map_or(fewest, count),
                false => 0,
            };
            check_homes(homes, self.config.shards[node], &mut self.nodes[node], replicas)
        });
        let homes = Arc::new(homes.unwrap_or_default());
        let space = self.nodes[node].start_space(self.config.shards[node], self.config.file_bytes);
        let mut hosts = self.plane.hosts(node, *self.net.node(node)).into_iter();
        for shard in self.shards(node) {
            let (seed, homes) = (self.rngs.machine.draw(), Arc::clone(&homes));
            let plan = ShardParams {
                config: &self.config,
                node,
                shard,
                seed,
                host: hosts.next(),
                homes,
                budgets: &mut budgets,
                space: space.clone(),
            };
            let mut machine = self.builder.build(plan);
            machine.set_wall_clock(
                self.net.clock(node, self.now),
                clocks::date_ms(self.config.seed) + clocks::wall_ms(self.now),
            );
            self.host(node, shard).machine = Some(machine);
            self.schedule_wake(node, shard);
        }
        self.with_plane(|plane, cx| plane.start(node, cx))?;
        let stops =
            self.config.features.clean_stop && self.phase == WorldPhase::Faults && self.rngs.crash.chance(80);
        if self.strikes(FaultSource::StopAtStart(node), stops) {
            // At that time, the node is usually still recovering.
            let soon = self.rngs.crash.between(Duration::ZERO, Duration::from_millis(4));
            self.after(soon, WorldEvent::Stop(node, incarnation));
        }
        Ok(())
    }

    /// Counts the open streams, and the replicas of the fullest and the emptiest shard.
    pub(super) fn count_spread(&mut self) {
        let replicas_of = |node: usize| {
            let mut replicas = vec![0; self.nodes[node].hosts.len()];
            let placed = self.plane.homes(node).unwrap_or_default().placed;
            placed.values().for_each(|shard| replicas[usize::from(shard.0)] += 1);
            replicas
        };
        let replicas: Vec<u64> = (0..self.config.nodes).flat_map(replicas_of).collect();
        self.counts.replicas_on_the_fullest_shard = replicas.iter().copied().max().unwrap_or(0);
        self.counts.replicas_on_the_emptiest_shard = replicas.iter().copied().min().unwrap_or(0);
        self.counts.streams_at_the_end = self.open_links();
    }

    /// Stops the node cleanly.
    pub(super) fn stop(&mut self, node: usize) -> CheckResult {
        if !self.plane.is_stopping(node) {
            let incarnation = self.net.node(node).incarnation;
            self.with_plane(|plane, cx| plane.stop(node, cx))?;
            if self.plane.is_stopping(node) {
                self.after(liveness::STOP_MAX, WorldEvent::StopOverdue(node, incarnation));
            }
        }
        Ok(())
    }

    /// Handles the completion of a node's clean shutdown: marks the node as down, and schedules its restart.
    pub(super) fn stopped(&mut self, node: usize) {
        self.trace.note(self.now, &format!("node {} has stopped", node_id(node)));
        self.counts.stops += 1;
        self.judge.on_clean_stop();
        let crash = if self.rngs.crash.flip() { CrashKind::Power } else { CrashKind::Kill };
        self.node_down(node, crash, SimFaultKind::Stop);
    }

    /// Ends the node without a clean stop.
    pub(super) fn crash(&mut self, node: usize, crash: CrashKind) {
        let (what, kind, count) = match crash {
            CrashKind::Power => ("loses power", SimFaultKind::Power, &mut self.counts.power_losses),
            CrashKind::Kill => ("is killed", SimFaultKind::Kill, &mut self.counts.kills),
        };
        *count += 1;
        self.trace.note(self.now, &format!("node {} {what}", node_id(node)));
        self.budget_crash(node);
        let SimNode { slow_until, full_until, .. } = self.nodes[node];
        // Nothing is promised if the disk was full in this incarnation, because no journal file could be made.
        let was_full = full_until > self.net.node(node).born;
        let within = self.config.flush_max(slow_until + self.config.disk_wait_max() > self.now);
        self.judge.on_crash(self.now, Some(within).filter(|_| !was_full));
        self.node_down(node, crash, kind);
    }

    fn node_down(&mut self, node: usize, crash: CrashKind, kind: SimFaultKind) {
        self.net.node_mut(node).up = false;
        self.end_control_plane(node);
        self.triggers.on_down(node);
        self.count_repairs(node);
        self.nodes[node].end(crash, self.config.rot);
        self.damage_while_down(node);
        for i in 0..self.places.len() {
            if let ConnEndpoint::Client(c) = &mut self.places[i]
                && c.node == node
                && !c.closed
            {
                c.cut_off(&mut self.rngs.crash);
                self.pump(ConnId(i as u64));
            }
        }
        self.links_of_dead(node, crash);
        let at_once = std::mem::take(&mut self.nodes[node].returns_at_once);
        let down = if at_once { &self.config.down[0] } else { self.rngs.crash.pick(&self.config.down) };
        let pause = self.rngs.crash.between(down.start, down.end);
        self.goes_on(kind, pause);
        self.after(pause, WorldEvent::Restart(node));
    }
}
