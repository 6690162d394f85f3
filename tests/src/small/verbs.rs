//! Carries out the verbs of a script, and its ending.

use std::hash::{Hash, Hasher};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use highwater::metadata::command::{Command, CreateTopic, SetTopicConfig};
use highwater::metadata::image::FeatureLevel;
use highwater_shards::ids::{Offset, PartitionId, PartitionIndex, TopicId};
use highwater_shards::mail::{Acks, Answer, FromControl, Op};
use highwater_shards::repair::ShardCommand;
use highwater_shards::shard::{Input, ReplicaOffsets};
use xxhash_rust::xxh3::Xxh3Default;

use super::SmallWorld;
use super::cluster::{NODES, PARTITION, SmallCluster};
use super::script::{Damage, Fault, Verb};
use crate::checkers::{CheckResult, Violation, broken, committed, content, liveness};
use crate::cluster::controls::operator::{prefer_another, set};
use crate::net::node_id;
use crate::records::{self, BatchSpec, Uid};

/// The time that passes after each verb.
const STEP: Duration = Duration::from_millis(200);
const WAIT: Duration = Duration::from_secs(2);
/// This is longer than the wait of an election.
const LONG_WAIT: Duration = Duration::from_secs(35);
/// The time in which the partition has to recover after a script.
const RECOVERY_MAX: Duration = Duration::from_secs(120);
const DEADLINE: Duration = Duration::from_secs(1000);
/// More than one, so that a hole can begin within a batch.
const BATCH_RECORDS: u32 = 2;
/// Each node has the only replica of one partition of this topic, through which a script reaches its journal.
const NEIGHBOURS: TopicId = TopicId(2);

fn batch() -> Bytes {
    let mut out = BytesMut::new();
    let spec = BatchSpec { uid: Uid(0), records: BATCH_RECORDS, value_len: 8, timestamp: 1, stamp: None };
    records::build(&spec, &mut out);
    out.freeze()
}

impl SmallCluster {
    /// Returns a cluster in which node 1 leads the empty partition.
    pub fn founded(SmallWorld { prepared, settings }: SmallWorld, prints: bool) -> Result<Self, Violation> {
        let mut cluster = Self::new(prepared.segment_batches, prints);
        NODES.into_iter().try_for_each(|node| cluster.start(node))?;
        cluster.pass(STEP)?;
        let topic = |id: TopicId, replicas, config| CreateTopic {
            id,
            name: format!("t{}", id.0),
            replicas,
            config,
            automatic: false,
        };
        let config = settings.keys_and_values().map(|(key, value)| (key.to_owned(), value.to_owned()));
        let topics = vec![
            topic(PARTITION.topic, vec![NODES.map(node_id).into()], config.into()),
            topic(NEIGHBOURS, NODES.map(|node| vec![node_id(node)]).into(), Vec::new()),
        ];
        cluster.laws.on_settings(settings);
        cluster.commit(vec![Command::SetFeatureLevel(FeatureLevel::HIGHEST), Command::CreateTopics(topics)]);
        cluster.pass(STEP).map(|()| cluster)
    }

    fn offsets(&self, node: usize) -> Option<ReplicaOffsets> {
        self.nodes[node].shard.as_ref()?.look(PARTITION)
    }

    fn serving_leader(&self) -> Option<(usize, ReplicaOffsets)> {
        let node = self.leader()?;
        Some((node, self.offsets(node).filter(|offsets| offsets.leads.is_some())?))
    }

    /// Whether `verb` can happen now, within what the manual promises to survive.
    pub fn allows(&self, verb: Verb) -> bool {
        let running = self.nodes.iter().filter(|node| node.is_up()).count();
        let may_damage = |node| self.laws.victim.is_none_or(|victim| victim == node);
        match verb {
            Verb::Write => self.serving_leader().is_some(),
            Verb::Delete => self.serving_leader().is_some_and(|(_, log)| log.log_start < log.high_watermark),
            Verb::Wait | Verb::Age => running > 0,
            // An older disk looks sound, so it leads alone once the wait is over.
            Verb::LongWait => running > 0 && self.laws.damage != Some(Damage::OlderDisk),
            Verb::CrashAll => running > 1,
            Verb::StartAll => running < 2,
            Verb::Crash(node) => self.nodes[node].is_up(),
            Verb::Start(node) => !self.nodes[node].is_up(),
            Verb::Elect(node) => self.state().isr.contains(&node_id(node)) && self.leader() != Some(node),
            Verb::Trickle(node) => self.streams.iter().any(|stream| {
                stream.ends.iter().zip(&stream.frames).any(|(&end, frames)| end == node && !frames.is_empty())
            }),
            Verb::Damage(node, damage) => may_damage(node) && self.nodes[node].disk.can_suffer(damage),
            Verb::FlipLast(node) | Verb::FlipSecond(node) => may_damage(node) && self.offsets(node).is_some(),
            Verb::Toggle(..) | Verb::Change(_) | Verb::BackUp(_) => true,
        }
    }

    /// Carries out a verb, and lets some time pass. A verb that cannot happen does nothing.
    pub fn apply(&mut self, verb: Verb) -> CheckResult {
        if self.allows(verb) {
            self.begin(verb)?;
            self.settle()?;
            self.fence_absent();
            self.pass(STEP)?;
        } else if self.prints {
            println!("{verb} cannot happen now, and is skipped.");
        }
        let holds_flushes = |fault: &Fault| matches!(fault, Fault::SlowDisk | Fault::FullJournal);
        if !self.nodes.iter().flat_map(|node| &node.faults).any(holds_flushes) {
            self.laws.on_all_flushed();
        }
        if self.prints {
            self.print(&verb.to_string());
        }
        Ok(())
    }

    fn begin(&mut self, verb: Verb) -> CheckResult {
        let leader = self.serving_leader();
        match verb {
            Verb::Write => drop(self.append(leader.expect("it is allowed").0, PARTITION, Acks::Leader)),
            Verb::Delete => {
                let (node, log) = leader.expect("it is allowed");
                let before = log.log_start.plus(BATCH_RECORDS.into());
                self.laws.on_deletion_asked(before);
                self.ask(
                    node,
                    PARTITION,
                    Op::DeleteRecords { before: Some(before), deadline: self.now + DEADLINE },
                );
            }
            Verb::Wait => self.pass(WAIT)?,
            Verb::LongWait => self.pass(LONG_WAIT)?,
            Verb::CrashAll => NODES.into_iter().for_each(|node| self.crash(node)),
            Verb::StartAll => self.start_all()?,
            Verb::Crash(node) => self.crash(node),
            Verb::Start(node) => self.boot(node)?,
            Verb::Elect(node) => {
                let replicas = &self.state().replicas;
                let at =
                    replicas.iter().position(|&replica| replica == node_id(node)).expect("all are replicas");
                self.commit(prefer_another(PARTITION, replicas, at));
            }
            Verb::Toggle(node, fault) => {
                if !self.nodes[node].faults.remove(&fault) {
                    self.nodes[node].faults.insert(fault);
                    self.show_if_full(node);
                }
            }
            Verb::Trickle(node) => self.let_through(node),
            Verb::Damage(node, damage) => {
                self.crash(node);
                self.nodes[node].disk.damage(damage);
                self.laws.on_damage(node, damage);
                self.boot(node)?;
            }
            Verb::FlipLast(node) | Verb::FlipSecond(node) => {
                let end = self.offsets(node).expect("it is allowed").log_end.0;
                let records = u64::from(BATCH_RECORDS);
                let base = if verb == Verb::FlipLast(node) { end.saturating_sub(records) } else { records };
                let header = [&base.to_be_bytes()[..], &batch()[8..12]].concat();
                if self.nodes[node].disk.flip_before(&header) {
                    self.laws.on_flip(node, Offset(base));
                    self.verify(node);
                }
            }
            Verb::Change(setting) => {
                self.laws.on_settings(self.laws.settings.changed(setting));
                let changes = self.laws.settings.keys_and_values().map(|(key, value)| set(key, value)).into();
                self.commit(vec![Command::SetTopicConfig(vec![SetTopicConfig {
                    topic: PARTITION.topic,
                    changes,
                }])]);
            }
            Verb::BackUp(node) => self.nodes[node].disk.back_up(),
            Verb::Age => {
                for round in 0..24 {
                    for node in NODES {
                        self.append_beside(node);
                        if round % 6 == 5 {
                            self.verify(node);
                        }
                    }
                    self.pass(STEP / 10)?;
                }
            }
        }
        Ok(())
    }

    fn append(&mut self, node: usize, partition: PartitionId, acks: Acks) -> u64 {
        self.ask(node, partition, Op::Append { acks, deadline: self.now + DEADLINE, records: batch() })
    }

    fn append_beside(&mut self, node: usize) {
        self.append(node, PartitionId { topic: NEIGHBOURS, index: PartitionIndex(node as u32) }, Acks::All);
    }

    /// A journal learns that it is full from a write that fails.
    fn show_if_full(&mut self, node: usize) {
        if self.nodes[node].faults.contains(&Fault::FullJournal) {
            self.append_beside(node);
        }
    }

    /// Has a node check its segments and write a checkpoint.
    fn verify(&mut self, node: usize) {
        self.give(node, Input::Control(FromControl::Repair(ShardCommand::Verify)));
    }

    fn boot(&mut self, node: usize) -> CheckResult {
        self.start(node)?;
        self.settle()?;
        self.show_if_full(node);
        Ok(())
    }

    fn start_all(&mut self) -> CheckResult {
        NODES.into_iter().try_for_each(|node| if self.nodes[node].is_up() { Ok(()) } else { self.boot(node) })
    }

    /// Fences the nodes that are down, as the controller does once another one runs.
    fn fence_absent(&mut self) {
        let absent = Vec::from_iter(NODES.into_iter().filter(|&node| !self.nodes[node].is_up()).map(node_id));
        for &node in absent.iter().filter(|_| absent.len() < NODES.len()) {
            let info = &self.image().nodes[&node];
            match (info.fenced, info.epoch) {
                (true, _) => {}
                (false, epoch) if absent.len() > 1 => {
                    self.commit(vec![Command::FenceInOutage { node, epoch }])
                }
                (false, epoch) => self.commit(vec![Command::FenceNode { node, epoch }]),
            }
        }
    }

    /// Ends the faults. A leader must then commit, and each replica must serve all that was promised.
    pub fn finish(&mut self) -> CheckResult {
        NODES.into_iter().try_for_each(|node| self.read(node).map(drop))?;
        self.nodes.iter_mut().for_each(|node| node.faults.clear());
        self.start_all()?;
        let (promised, mut end) = (self.laws.promised_end(), Offset::ZERO);
        self.recover_until("the partition commits nothing", |cluster| {
            let Some((leader, _)) = cluster.serving_leader().filter(|_| cluster.is_whole()) else {
                return Ok(false);
            };
            let append = cluster.append(leader, PARTITION, Acks::All);
            let Answer::Appended(Ok(appended)) = cluster.await_answer(append)? else { return Ok(false) };
            end = appended.base_offset;
            Ok(true)
        })?;
        if end < promised {
            return Err(broken(
                committed::NAME,
                format!("a committed record is lost: the log ends at {end}"),
            ));
        }
        self.recover_until("a replica does not serve the log", |cluster| {
            let mut has_all = true;
            for node in NODES {
                has_all &= cluster.read(node)? > end;
            }
            Ok(has_all && cluster.is_whole())
        })
    }

    fn is_whole(&self) -> bool {
        let is_whole = |node: usize| {
            let damaged = self.nodes[node].shard.iter().flat_map(|shard| shard.repair_stats().replicas);
            self.has_all_metadata(node) && damaged.filter(|it| it.partition == PARTITION).count() == 0
        };
        self.state().isr.len() == NODES.len() && NODES.into_iter().all(is_whole)
    }

    fn leads_with_hole_in_only_copy(&self) -> bool {
        let Some(leader) = self.leader().filter(|&node| Some(node) == self.laws.victim) else { return false };
        let others = NODES.into_iter().filter(|&node| node != leader);
        let others_end = others.filter_map(|node| Some(self.offsets(node)?.log_end)).max();
        let damaged = self.nodes[leader].shard.iter().flat_map(|shard| shard.repair_stats().replicas);
        damaged.flat_map(|replica| replica.holes).any(|hole| Some(hole.end) > others_end)
    }

    fn recover_until(
        &mut self,
        failure: &str,
        mut is_done: impl FnMut(&mut Self) -> Result<bool, Violation>,
    ) -> CheckResult {
        let (deadline, mut step) = (self.now + RECOVERY_MAX, STEP / 20);
        while self.now < deadline && !self.laws.is_beyond_budget {
            self.pass(step)?;
            if is_done(self)? {
                return Ok(());
            }
            step *= 2;
        }
        self.laws.is_beyond_budget |= self.laws.may_keep_hole() && self.leads_with_hole_in_only_copy();
        if self.prints {
            self.print("in the end");
        }
        Err(broken(liveness::NAME, format!("{failure}: {:?}", self.state())))
    }

    fn await_answer(&mut self, number: u64) -> Result<Answer, Violation> {
        let mut answer = None;
        self.settle()?;
        if let Some(answer) = self.answer(number) {
            return Ok(answer);
        }
        self.recover_until("a request is not answered", |cluster| {
            answer = cluster.answer(number);
            Ok(answer.is_some())
        })?;
        Ok(answer.expect("it has arrived"))
    }

    /// Reads a replica as a consumer, and returns the offset at which it served nothing.
    fn read(&mut self, node: usize) -> Result<Offset, Violation> {
        let can_read = |_: &ReplicaOffsets| !self.nodes[node].faults.contains(&Fault::SlowDisk);
        let Some(mut offset) = self.offsets(node).filter(can_read).map(|log| log.log_start) else {
            return Ok(Offset::ZERO);
        };
        loop {
            let read = Op::Read {
                from_follower: true,
                nearer: Vec::new(),
                current_epoch: None,
                offset,
                bytes_max: 1 << 20,
                first_batch_whole: true,
                watch_below_bytes: 0,
            };
            let number = self.ask(node, PARTITION, read);
            let Answer::Read(Ok(out)) = self.await_answer(number)? else { return Ok(offset) };
            let bytes = out.records.concat();
            let mut rest = &bytes[..];
            while !rest.is_empty() {
                let batch = records::parse(rest).map_err(|error| broken(content::NAME, error))?;
                self.laws.on_served(node, offset, &batch)?;
                offset = Offset(batch.base_offset + u64::from(batch.records));
                rest = &rest[batch.len..];
            }
            if bytes.is_empty() || offset >= out.high_watermark {
                return Ok(offset);
            }
        }
    }

    fn describe(&self, node: usize) -> String {
        let shard = self.nodes[node].shard.as_ref();
        let replica = shard.map(|shard| (shard.history(PARTITION), shard.repair_stats().replicas));
        format!("{:?} {replica:?}", self.nodes[node].faults)
    }

    fn print(&self, after: &str) {
        println!("{after}: {:?} {:?}", self.state(), self.image().quorum(PARTITION));
        NODES.into_iter().for_each(|node| println!("    node {}: {}", node_id(node), self.describe(node)));
    }

    /// Returns a hash of what can be seen of the state: the metadata, the replicas, their segments and what is held back.
    /// It leaves out the timers, and where in the journal an entry lies.
    pub fn fingerprint(&self) -> u64 {
        let (mut hasher, state) = (Xxh3Default::new(), self.state());
        (state.leader, state.leader_epoch, &state.replicas, &state.isr, &state.elr).hash(&mut hasher);
        (state.last_leader, state.recovering).hash(&mut hasher);
        self.laws.hash(&mut hasher);
        for (index, node) in self.nodes.iter().enumerate() {
            let is_fenced = self.image().nodes[&node_id(index)].fenced;
            (self.describe(index), is_fenced, self.has_all_metadata(index), node.proposal.is_some())
                .hash(&mut hasher);
            format!("{:?}", Vec::from_iter(node.disk.segments())).hash(&mut hasher);
        }
        let held =
            self.streams.iter().map(|stream| (stream.ends, stream.frames.each_ref().map(|it| it.len())));
        let mut held: Vec<_> = held.filter(|(_, frames)| *frames != [0, 0]).collect();
        held.sort_unstable();
        held.hash(&mut hasher);
        hasher.finish()
    }
}
