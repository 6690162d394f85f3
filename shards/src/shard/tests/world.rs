//! A test cluster that repairs, with one partition and a controller that elects from the ISR and the ELR.
//!
//! Time jumps from timer to timer, and the controller grants each request at once.

use std::collections::BTreeSet;
use std::ops::{Deref, DerefMut, Range};

use super::cluster::*;
use super::*;
use crate::batch::{HEADER_BYTES, Records, parse_header};
use crate::mail::LogConfig;
use crate::quorum::Quorum;
use crate::repair::{
    ElectionParams, HandoverReason, PeerCapabilities, RepairStats, ShardCommand, Succession, Veto,
};
use crate::transaction::ledger::CommittedFilter;

pub(super) type Files = BTreeMap<FileName, Vec<u8>>;

pub(super) const ALL: [NodeId; 3] = [A, B, C];
pub(super) const SECOND: Duration = Duration::from_secs(1);
/// How long an elected replica waits for a second one.
pub(super) const WAIT: Duration = Duration::from_secs(30);

/// Where the records of a test lie.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RecordLocation {
    /// In the journal and in memory only.
    Journal,
    /// In segments of ten records too, and not in memory.
    Segments,
    /// In small segments that are compacted, and whose tombstones expire at once.
    Compacted,
}

pub(super) struct World {
    cluster: Cluster,
    pub state: Assignment,
    pub elr: Vec<NodeId>,
    /// The last leader epoch with a veto.
    pub veto: Option<(LeaderEpoch, Veto)>,
    /// The node that a reassignment adds, from the next assignment on.
    pub added: Option<NodeId>,
    /// What the leader is to drain for, from the next assignment on.
    pub succession: Option<Succession>,
    /// Whether two replicas commit a record, from the next assignment on.
    pub by_quorum: bool,
    /// Nodes that get no assignments, and whose ISR proposals are lost.
    pub deaf: BTreeSet<NodeId>,
    /// What nodes hear from their next start on.
    pub may_not_lead: Option<NodeId>,
    /// The files of the nodes that are down.
    disks: BTreeMap<NodeId, Files>,
    /// Nodes that put off their compaction, from the next assignment on.
    pub uncompacted: BTreeSet<NodeId>,
    /// The records that were acknowledged.
    pub written: Vec<String>,
    /// How often a timer was due.
    pub timeouts: u64,
}

impl Deref for World {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl DerefMut for World {
    fn deref_mut(&mut self) -> &mut Cluster {
        &mut self.cluster
    }
}

pub(super) fn numbered(number: u64) -> String {
    format!("<{number:03}>")
}

/// Returns a batch of one record whose key is the first letter of `text`. A text such as `k=` is a tombstone.
pub(super) fn keyed(text: &str) -> Bytes {
    let value = Some(text.as_bytes()).filter(|_| !text.ends_with('='));
    BatchBuilder::new().record(1000, Some(&text.as_bytes()[..1]), value).build()
}

impl World {
    /// Returns three replicas that A leads, with this many numbered records.
    pub fn new(kept: RecordLocation, records: u64) -> Self {
        Self::of(kept, records, &ALL, |_| {})
    }

    /// `prepare` may change how the nodes start.
    pub fn of(
        kept: RecordLocation,
        records: u64,
        replicas: &[NodeId],
        prepare: impl FnOnce(&mut Cluster),
    ) -> Self {
        let usual = LogConfig::default();
        let log = match kept {
            RecordLocation::Journal => usual,
            RecordLocation::Segments => LogConfig { segment_bytes: 900, ..usual },
            RecordLocation::Compacted => LogConfig {
                segment_bytes: 400,
                compact: true,
                delete: false,
                tombstone_ms: 1,
                dirty_permille: 0,
                ..usual
            },
        };
        let mut cluster = Cluster::with(
            ReplicationConfig::default(),
            if kept == RecordLocation::Journal { u64::MAX } else { 0 },
        );
        cluster.repairing = ALL.into();
        prepare(&mut cluster);
        let state = Assignment {
            partition: partition(0),
            leader: Some(A),
            leader_epoch: LeaderEpoch(0),
            partition_epoch: PartitionEpoch(0),
            replicas: replicas.to_vec(),
            isr: replicas.to_vec(),
            config: PartitionConfig { isr_min: 2, log, ..PartitionConfig::default() },
        };
        let disks = ALL.map(|node| (node, Files::new())).into();
        let (elr, by_quorum, deaf, uncompacted, written) = Default::default();
        let mut world = Self {
            cluster,
            state,
            elr,
            veto: None,
            added: None,
            succession: None,
            by_quorum,
            deaf,
            may_not_lead: None,
            disks,
            uncompacted,
            written,
            timeouts: 0,
        };
        ALL.into_iter().for_each(|node| world.boot(node));
        world.publish();
        world.write_numbered(0..records);
        world.pass(SECOND);
        world
    }

    pub fn leader(&self) -> NodeId {
        self.state.leader.expect("a leader is elected")
    }

    pub fn files(&mut self, node: NodeId) -> &mut Files {
        match self.disks.get_mut(&node) {
            Some(files) => files,
            None => &mut self.cluster.rig(node).files,
        }
    }

    pub fn repair_stats(&self, node: NodeId) -> RepairStats {
        self.rigs[&on(node)].shard.snapshot().repair
    }

    pub fn direct(&mut self, node: NodeId, directive: ShardCommand) {
        if self.repairing.contains(&node) {
            self.rig(node).handle(Input::Control(FromControl::Repair(directive)));
        }
    }

    /// Has the nodes check their segments and write a checkpoint.
    pub fn verify(&mut self, nodes: &[NodeId]) {
        nodes.iter().for_each(|&node| self.direct(node, ShardCommand::Verify));
        self.pass(SECOND);
    }

    pub fn accept_loss(&mut self) {
        self.direct(self.leader(), ShardCommand::AcceptLoss(partition(0)));
        self.pass(2 * SECOND);
    }

    /// Commits `state`, and sends it to the running nodes.
    pub fn publish(&mut self) {
        self.state.partition_epoch.0 += 1;
        for (node, _) in self.rigs.keys().copied().collect::<Vec<_>>() {
            if self.deaf.contains(&node) {
                continue;
            }
            let mut state = self.state.clone();
            if self.uncompacted.contains(&node) {
                state.config.log.compaction_lag_ms = 1 << 40;
            }
            if self.by_quorum {
                let quorum = Quorum::new(Some(2), 2, self.elr.clone());
                self.direct(node, ShardCommand::Quorums(vec![(partition(0), quorum)]));
            }
            if self.by_quorum || (state.isr == [node] && state.replicas.len() > 1) {
                self.direct(
                    node,
                    ShardCommand::Elected(vec![ElectionParams::new(partition(0), self.elr.clone(), WAIT)]),
                );
            }
            if let Some((_, veto)) = self.veto.filter(|(epoch, _)| *epoch == state.leader_epoch) {
                self.direct(node, ShardCommand::Vetoes(vec![(partition(0), veto)]));
            }
            if self.added == Some(node) && !state.isr.contains(&node) {
                self.direct(node, ShardCommand::Added(vec![partition(0)]));
            }
            if let Some(succession) = self.succession.clone().filter(|_| state.leader == Some(node)) {
                self.direct(node, ShardCommand::Successions(vec![(partition(0), succession)]));
            }
            let rig = self.rig(node);
            rig.revision += 1;
            if state.replicas.contains(&node) {
                rig.delta(vec![state], vec![]);
            } else {
                rig.delta(vec![], vec![partition(0)]);
            }
        }
    }

    fn set_isr(&mut self, isr: Vec<NodeId>) {
        let is_small = self.by_quorum || isr.len() < self.state.replicas.len().min(2);
        let was = |node: &NodeId| self.state.isr.contains(node) || self.elr.contains(node);
        self.elr = ALL.into_iter().filter(|node| is_small && was(node) && !isr.contains(node)).collect();
        self.state.isr = isr;
    }

    /// Makes `node` the leader. One from outside the ISR is its only member then.
    pub fn lead(&mut self, node: NodeId) {
        if !self.state.isr.contains(&node) {
            self.set_isr(vec![node]);
        }
        self.state.leader = Some(node);
        self.state.leader_epoch.0 += 1;
        self.publish();
    }

    pub fn reassign(&mut self, replicas: &[NodeId]) {
        self.state.replicas = replicas.to_vec();
        self.state.isr.retain(|node| replicas.contains(node));
        self.lead(self.leader());
    }

    fn elect(&mut self) {
        let eligible = if self.state.isr.is_empty() { &self.elr } else { &self.state.isr };
        match eligible.iter().find(|node| !self.fenced.contains(node)) {
            Some(&node) if self.state.leader.is_none() => self.lead(node),
            _ => self.publish(),
        }
    }

    /// Kills the nodes at once, and fences them in this order. After a kill of all, the last two are the ELR.
    pub fn crash(&mut self, nodes: &[NodeId]) {
        for &node in nodes {
            let files = self.kill(node);
            self.disks.insert(node, files);
        }
        for &node in nodes {
            self.fence(node);
            self.set_isr(self.state.isr.iter().copied().filter(|&member| member != node).collect());
            self.state.leader.take_if(|leader| *leader == node);
            self.elect();
        }
    }

    /// Stops the nodes cleanly, so that their checkpoints hold all that their journals held.
    pub fn stop(&mut self, nodes: &[NodeId]) {
        for &node in nodes {
            self.rig(node).handle(Input::Control(FromControl::Stop { deadline: WAIT }));
        }
        self.pass(SECOND);
        assert!(nodes.iter().all(|&node| self.rig(node).shard.stop == ShardStopStage::Done));
        self.crash(nodes);
    }

    fn boot(&mut self, node: NodeId) {
        let files = self.disks.remove(&node).expect("the node is down");
        self.restart(node, files);
        self.tell_capabilities(node);
    }

    pub fn tell_capabilities(&mut self, node: NodeId) {
        let peers = ALL.map(|node| {
            let repairs = self.repairing.contains(&node);
            PeerCapabilities {
                repairs,
                may_lead: self.may_not_lead != Some(node),
                reports_stalls: repairs,
                supports_space: repairs,
                supports_veto: repairs && !self.before_level_10.contains(&node),
                ..PeerCapabilities::new(node)
            }
        });
        self.direct(node, ShardCommand::Peers(peers.into()));
    }

    /// Starts a node, which stays fenced.
    pub fn start_fenced(&mut self, node: NodeId) {
        self.boot(node);
        self.publish();
    }

    /// Starts the nodes in this order, and lets no time pass.
    pub fn start_up(&mut self, nodes: &[NodeId]) {
        for &node in nodes {
            self.start_fenced(node);
            self.fenced.remove(&node);
            self.tell_nodes();
            self.elect();
        }
    }

    /// Grants what the shards ask of the controller, until nothing more happens at the present time.
    fn serve(&mut self) {
        for _ in 0..100 {
            self.run();
            let epoch = self.state.partition_epoch;
            let deaf = &self.deaf;
            self.cluster.isr_proposals.retain(|(node, _)| !deaf.contains(node));
            let handover = self.handovers.drain(..).find(|handover| handover.partition_epoch == epoch);
            let change = self.isr_proposals.drain(..).find(|(_, change)| change.partition_epoch == epoch);
            if let Some(handover) = handover {
                assert_eq!(self.node_epochs[&handover.to.0], handover.to.1);
                let (to, next) = (handover.to.0, LeaderEpoch(self.state.leader_epoch.0 + 1));
                let move_waits = self.succession.as_ref().is_some_and(|next| next.move_waits);
                assert!(!move_waits || handover.reason != HandoverReason::Drained, "that would end the move");
                match handover.reason {
                    HandoverReason::Successor | HandoverReason::Drained => {
                        self.succession = None;
                        self.lead(to);
                    }
                    HandoverReason::Veto => {
                        self.veto = Some((next, Veto::Raised(to)));
                        self.lead(self.leader());
                    }
                    HandoverReason::VetoUpheld => {
                        (self.veto, self.state.isr, self.elr) =
                            (Some((next, Veto::Upheld)), vec![to], Vec::new());
                        self.lead(to);
                    }
                }
            } else if let Some((_, change)) = change {
                self.set_isr(change.isr.iter().map(|&(node, _)| node).collect());
                if self.state.isr.len() >= 2 {
                    self.elr.clear();
                }
                self.publish();
            } else {
                return;
            }
        }
        panic!("the partition changes without end: {:?}", self.state);
    }

    pub fn pass(&mut self, time: Duration) {
        let (until, mut repeats) = (self.now() + time, 0);
        self.serve();
        while self.now() < until {
            let due = self.rigs.values().filter_map(|rig| rig.shard.poll_timeout()).min();
            self.timeouts += u64::from(due.is_some_and(|due| due <= until));
            let next = due.map_or(until, |due| due.clamp(self.now(), until));
            repeats = if next == self.now() { repeats + 1 } else { 0 };
            assert!(repeats < 200, "a timer stays due");
            self.at(next);
            self.serve();
        }
    }

    /// Like [`Self::pass`], but stops between two frames as soon as `is_reached`. Returns whether that happened.
    pub fn pass_until(&mut self, time: Duration, mut is_reached: impl FnMut(&Cluster) -> bool) -> bool {
        let until = self.now() + time;
        while !is_reached(self) {
            if self.step() {
                continue;
            }
            self.serve();
            if self.now() >= until {
                return false;
            }
            let due = self.rigs.values().filter_map(|rig| rig.shard.poll_timeout()).min();
            let next = due.map_or(until, |due| due.clamp(self.now(), until));
            self.set_clock(next);
        }
        true
    }

    /// Waits for the answer to `op`.
    pub fn ask(&mut self, node: NodeId, op: Op) -> Answer {
        let token = self.rig(node).op(0, op);
        self.serve();
        for _ in 0..300 {
            if let Some(answer) = self.rig(node).answer(token) {
                return answer;
            }
            self.pass(Duration::from_millis(10));
        }
        panic!("{node} does not answer");
    }

    pub fn produce(&mut self, acks: Acks, records: Bytes) -> Result<u64, PartitionError> {
        match self.ask(self.leader(), Op::Append { acks, deadline: self.now() + WAIT, records }) {
            Answer::Appended(result) => result.map(|appended| appended.base_offset.0),
            other => panic!("{other:?}"),
        }
    }

    pub fn write(&mut self, text: &str) {
        self.produce(Acks::All, keyed(text)).unwrap();
        self.written.push(text.into());
    }

    pub fn write_numbered(&mut self, numbers: Range<u64>) {
        numbers.for_each(|number| self.write(&numbered(number)));
    }

    /// Writes to the key `z` for long enough that all earlier segments are closed and compacted more than once.
    pub fn churn(&mut self) {
        for _ in 0..12 {
            self.write("z=0");
            self.pass(SECOND);
        }
    }

    pub fn deletion(&self, before: u64) -> Op {
        Op::DeleteRecords { before: Some(Offset(before)), deadline: self.now() + WAIT }
    }

    pub fn delete_before(&mut self, before: u64) {
        let answer = self.ask(self.leader(), self.deletion(before));
        assert!(matches!(answer, Answer::Deleted(Ok(start)) if start == Offset(before)), "{answer:?}");
    }

    /// Reads the leader's log as a `read_committed` consumer that begins at `from`.
    pub fn consume_from(&mut self, mut from: u64) -> Result<Vec<String>, PartitionError> {
        let mut found = Vec::new();
        loop {
            let out = match self.ask(self.leader(), Op::Committed(Box::new(read(from, 0)))) {
                Answer::Read(result) => result.map_err(|error| error.error)?,
                other => panic!("{other:?}"),
            };
            if out.records.is_empty() {
                assert_eq!(from, out.high_watermark.0, "the consumer stands still");
                return Ok(found);
            }
            let mut filter = CommittedFilter::new(&out.aborted);
            for batch in &out.records {
                let header = parse_header(batch).unwrap();
                from = header.base().unwrap().plus(header.offsets()).0;
                if filter.delivers(&header) {
                    found.extend(Records::new(&header, &batch[HEADER_BYTES..]).map(|record| {
                        let record = record.unwrap();
                        let tombstone = || [record.key.unwrap(), b"="].concat();
                        String::from_utf8(record.value.map_or_else(tombstone, <[u8]>::to_vec)).unwrap()
                    }));
                }
            }
        }
    }

    pub fn consume(&mut self) -> Result<Vec<String>, PartitionError> {
        self.consume_from(self.ends(self.leader(), 0).0)
    }

    /// Asserts that all replicas become whole and in sync. Returns what is read from each when it leads.
    #[track_caller]
    fn read_from_each(&mut self) -> Vec<Vec<String>> {
        self.pass(5 * SECOND);
        let (replicas, mut logs) = (self.state.replicas.clone(), Vec::new());
        for &node in &replicas {
            assert_eq!(self.repair_stats(node).replicas, [], "{node}");
        }
        assert_eq!(self.state.isr.len(), replicas.len(), "{:?}", self.state.isr);
        for node in replicas {
            self.lead(node);
            self.pass(SECOND);
            logs.push(self.consume().unwrap());
        }
        logs
    }

    /// Asserts that each replica has exactly the records that were acknowledged, also after a kill of all.
    #[track_caller]
    pub fn assert_whole(&mut self) {
        let replicas = self.state.replicas.clone();
        let expected = vec![self.written.clone(); replicas.len()];
        assert_eq!(self.read_from_each(), expected);
        self.crash(&replicas);
        self.start_up(&replicas);
        self.verify(&replicas);
        assert_eq!(self.read_from_each(), expected, "after a restart");
        assert!(replicas.iter().all(|&node| self.repair_stats(node).repairs == 0), "repairs last");
    }

    /// Asserts that each replica gives a consumer these last values of the keys, and no other key but `z`.
    #[track_caller]
    pub fn assert_table(&mut self, expected: &[&str]) {
        for (log, node) in self.read_from_each().into_iter().zip(ALL) {
            let last: BTreeMap<u8, &str> =
                log.iter().map(|text| (text.as_bytes()[0], text.as_str())).collect();
            let table: Vec<_> =
                last.into_values().filter(|text| !text.ends_with('=') && *text != "z=0").collect();
            assert_eq!(table, expected, "{node} has {log:?}");
        }
    }
}
