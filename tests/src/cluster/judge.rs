//! Checks the invariants of a cluster against what clients heard and what the
//! replicas hold. Each invariant has a checker in [`crate::checkers`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use highwater_shards::ids::{LeaderEpoch, NodeId, Offset, PartitionId, Revision, ShardId};
use highwater_shards::mail::Assignment;
use highwater_shards::marks::RareBranch;
use highwater_shards::quorum::Quorum;
use highwater_shards::shard::ReplicaOffsets;
use highwater_shards::shard::history::ReplicaHistory;
use highwater_shards::time::Instant;

use super::node_id;
use crate::checkers::agreement::AgreementChecker;
use crate::checkers::causes::{CauseChecker, PartitionFacts};
use crate::checkers::committed::{self, CommittedChecker};
use crate::checkers::deletions::DeletionChecker;
use crate::checkers::flushed::FlushedChecker;
use crate::checkers::leaders::LeaderChecker;
use crate::checkers::maximal_isr::MaximalIsrChecker;
use crate::checkers::revisions::RevisionChecker;
use crate::checkers::single_node::SingleNodeCheckers;
use crate::checkers::survivors::{FinalPartitionState, SurvivorChecker};
use crate::checkers::truncation::{ObservedReplica, TruncationChecker};
use crate::checkers::visible::VisibilityChecker;
use crate::checkers::watermarks::ClusterWatermarkChecker;
use crate::checkers::{CheckResult, Violation, check_read, order};
use crate::client::OpenCall;
use crate::config::Config;
use crate::judge::{Judge, KnownWatermarks};
use crate::plane::CommittedAssignments;
use crate::records::{ServedBatch, Uid};
use crate::sent_batches::{NewBatchParams, SentBatches};
use crate::wire::{ReadCall, WireReadAnswer};
use crate::world::Counts;

#[derive(Debug, Default)]
pub struct ClusterCheckers {
    sent_batches: SentBatches,
    /// Checks that the metadata revision in the responses on a client connection never decreases.
    revisions: RevisionChecker,
    /// If set, judges what clients hear in place of `committed` and `watermarks`.
    single_node: Option<SingleNodeCheckers>,
    /// `None` if an operator changes the minimum ISR sizes, which assignments do not show.
    visible: Option<VisibilityChecker>,
    pub(super) committed: CommittedChecker,
    pub(super) deletions: DeletionChecker,
    /// The node whose disks may lose anything. It must have all committed records only when it leads.
    pub(super) victim: Option<NodeId>,
    /// Whether replicas may lack acknowledged records.
    pub(super) allows_loss: bool,
    /// Whether a replica must keep what it has flushed, even if acknowledged records may be lost.
    pub(super) has_sound_disks: bool,
    /// Whether nothing fails in this run, so that every acknowledgement is a promise.
    pub(super) is_calm: bool,
    /// Whether clients use partitions with a limit on their size, whose start only the replicas show.
    follows_retention: bool,
    pub(super) flushed: FlushedChecker,
    survivors: SurvivorChecker,
    watermarks: ClusterWatermarkChecker,
    maximal_isr: MaximalIsrChecker,
    agreement: AgreementChecker,
    causes: BTreeMap<PartitionId, CauseChecker>,
    leaders: LeaderChecker,
    /// The partitions whose elected replica did not lead when it was last looked at.
    pub(super) unserved: BTreeSet<PartitionId>,
    truncations: TruncationChecker,
    /// The committed assignment of each partition.
    committed_assignments: CommittedAssignments,
    /// The committed settings of the partitions that commit by quorum.
    quorums: BTreeMap<PartitionId, Quorum>,
    /// A cache of replica states that have passed the replication invariant checks, by partition.
    /// A partition's entries are dropped when its assignment changes or its high watermark advances.
    passed: BTreeMap<PartitionId, Vec<CheckedReplica>>,
    /// Metadata revisions that the shards of each node applied.
    applied: Vec<RevisionChecker>,
    shrinks: u64,
    expansions: u64,
    follower_reads: u64,
    replicas_moved: u64,
    commits_without_a_member: u64,
    commentary: Option<Vec<String>>,
}

/// A replica's state when the invariant checks last passed. The checks are skipped until the state changes.
#[derive(Debug)]
struct CheckedReplica {
    node: NodeId,
    incarnation: u32,
    look: ReplicaOffsets,
    /// The offset of the last committed record, and that offset's leader epoch in this replica's log.
    last: Option<(Offset, Option<LeaderEpoch>)>,
}

impl ClusterCheckers {
    /// Adds a line to the printed trace, if the run is printed.
    pub fn tell(&mut self, line: impl FnOnce() -> String) {
        if let Some(commentary) = &mut self.commentary {
            commentary.push(line());
        }
    }

    /// Records that a deletion was answered. As in Kafka, an ISR below its minimum promises nothing by that.
    pub fn on_deleted(&mut self, partition: PartitionId, before: Offset) {
        let Assignment { isr, replicas, config, .. } = &self.committed_assignments[&partition];
        if isr.len() >= replicas.len().min(config.isr_min as usize) {
            self.deletions.on_answered(partition, before);
        }
    }

    /// Records the quorum settings that come with a partition's next assignment.
    pub fn on_quorum(&mut self, partition: PartitionId, quorum: Option<Quorum>) {
        match quorum {
            Some(quorum) => self.quorums.insert(partition, quorum),
            None => self.quorums.remove(&partition),
        };
    }

    /// Records that a node has lost all its replicas' records with its disk.
    pub fn on_disk_lost(&mut self, node: NodeId) {
        for &partition in self.committed_assignments.keys() {
            self.truncations.on_left(partition, node);
            self.maximal_isr.on_left(partition, node);
            self.causes.entry(partition).or_default().on_left(node);
        }
    }

    fn latest_epoch(&self, partition: PartitionId) -> LeaderEpoch {
        self.committed_assignments.get(&partition).map(|a| a.leader_epoch).unwrap_or_default()
    }
}

impl Judge for ClusterCheckers {
    fn new(config: &Config, print: bool) -> Self {
        Self {
            single_node: config.is_single_node.then(SingleNodeCheckers::default),
            visible: (!config.quorum).then(VisibilityChecker::default),
            commentary: print.then(Vec::new),
            follows_retention: config.space.is_some(),
            survivors: SurvivorChecker::new(config.may_exceed_budget),
            ..Self::default()
        }
    }

    fn sent_batches(&mut self) -> &mut SentBatches {
        &mut self.sent_batches
    }

    fn commentary(&mut self) -> Option<&mut Vec<String>> {
        self.commentary.as_mut()
    }

    fn revisions(&mut self) -> &mut RevisionChecker {
        &mut self.revisions
    }

    fn on_wanted(&self, wanted: &mut NewBatchParams) {
        wanted.frozen = self.visible.as_ref().and_then(|visible| visible.freeze(wanted.partition));
        if let Some(single) = &self.single_node {
            wanted.boot = single.boot;
        }
    }

    fn on_sent(&mut self, uid: Uid) {
        if let Some(single) = &self.single_node {
            self.sent_batches.of_mut(uid).last_boot = single.boot;
        }
    }

    fn known(&self, partition: PartitionId, node: usize) -> KnownWatermarks {
        if let Some(single) = &self.single_node {
            return KnownWatermarks { least: single.high_watermark.floor(partition), led: None };
        }
        let node = node_id(node);
        let led = self.watermarks.led(partition, node).filter(|&epoch| epoch == self.latest_epoch(partition));
        KnownWatermarks { least: self.watermarks.floor(partition, node), led }
    }

    /// Records an acknowledged batch as committed.
    /// An acknowledgement of `acks=1` counts only in a run without faults, and says nothing about the high watermark.
    fn on_acked(&mut self, open: &OpenCall, uid: Uid, base: u64, now: Instant) -> CheckResult {
        if let Some(single) = &mut self.single_node {
            return single.on_acked(&mut self.sent_batches, open, uid, base, now);
        }
        if !open.is_for_all() && !self.is_calm {
            return Ok(());
        }
        let sent = self.sent_batches.of(uid);
        let (partition, records) = (sent.partition, u64::from(sent.records));
        self.committed.learn(&committed::ReportedCommit { partition, base, uid, records, shown: None })?;
        if open.is_for_all() {
            self.watermarks.heard(partition, self.latest_epoch(partition), base + records);
        }
        Ok(())
    }

    fn may_lose_acked(&self, partition: PartitionId) -> bool {
        self.single_node.as_ref().is_some_and(|single| !single.acked.is_fsync(partition))
    }

    fn has_led(&self, open: &OpenCall, partition: PartitionId) -> bool {
        self.single_node.is_some() || open.known.led == Some(self.latest_epoch(partition))
    }

    fn is_in_log(&self, uid: Uid) -> bool {
        self.committed.is_known(uid) || self.sent_batches.of(uid).base.is_some()
    }

    fn deleted(&self, partition: PartitionId) -> u64 {
        self.deletions.asked(partition).0
    }

    fn on_read(
        &mut self,
        open: &OpenCall,
        read: &ReadCall,
        said: &WireReadAnswer,
        now: Instant,
        config: &Config,
    ) -> Result<(Vec<ServedBatch>, u64), Violation> {
        let partition = read.partition;
        let (batches, next) = check_read(&self.sent_batches, read, said)?;
        if let Some(visible) = &self.visible {
            batches.iter().try_for_each(|batch| visible.check(&self.sent_batches, partition, batch))?;
        }
        if let Some(single) = &mut self.single_node {
            single.on_latest(open, partition, said.high_watermark.0, now)?;
            batches
                .iter()
                .try_for_each(|batch| single.on_served(&mut self.sent_batches, open, batch, now))?;
            single.check_awake(&self.sent_batches, open, read, said.records.len(), now, config)?;
            return Ok((batches, next));
        }
        for batch in &batches {
            self.committed.learn(&committed::ReportedCommit {
                partition,
                base: batch.base_offset,
                uid: batch.uid,
                records: u64::from(batch.records),
                shown: Some(batch.leader_epoch),
            })?;
        }
        let leader = self.committed_assignments.get(&partition).and_then(|a| a.leader);
        self.follower_reads += u64::from(leader != Some(node_id(open.node)));
        let latest = self.latest_epoch(partition);
        self.watermarks.heard(partition, latest, said.high_watermark.0.max(next));
        Ok((batches, next))
    }

    fn on_latest(
        &mut self,
        open: &OpenCall,
        partition: PartitionId,
        offset: u64,
        now: Instant,
    ) -> CheckResult {
        if let Some(single) = &mut self.single_node {
            return single.on_latest(open, partition, offset, now);
        }
        self.watermarks.on_latest(partition, self.latest_epoch(partition), offset, open.known.least)
    }

    fn on_largest(
        &mut self,
        open: &OpenCall,
        partition: PartitionId,
        offset: Offset,
        now: Instant,
    ) -> CheckResult {
        if let Some(single) = &mut self.single_node {
            return single.on_largest(open, partition, offset, now);
        }
        self.watermarks.heard(partition, self.latest_epoch(partition), offset.0 + 1);
        Ok(())
    }

    fn audit(&mut self, partition: PartitionId, node: usize, log: &[(u64, Uid)], end: u64) -> CheckResult {
        match &self.single_node {
            Some(single) => single.acked.audit(partition, log, end, single.boot)?,
            None => self.committed.audit(partition, node_id(node), log, self.deleted(partition)..end)?,
        }
        order::audit(&self.sent_batches, partition, log)
    }

    fn audit_remains(&self, partition: PartitionId, remains: &FinalPartitionState<'_>) -> CheckResult {
        self.survivors.audit(partition, remains)
    }

    fn on_mark(&mut self, node: usize, mark: RareBranch) {
        if mark == RareBranch::StaleLogResumes {
            self.truncations.on_recopied(node_id(node));
        }
    }

    fn on_start(&mut self, node: usize, incarnation: u32) {
        self.single_node.iter_mut().for_each(|single| single.on_start(incarnation));
        if self.applied.len() <= node {
            self.applied.resize_with(node + 1, RevisionChecker::default);
        }
        self.applied[node].boot();
    }

    fn on_crash(&mut self, now: Instant, flush_within: Option<Duration>) {
        self.single_node.iter_mut().for_each(|single| single.on_crash(now, flush_within));
    }

    fn on_damaged(&mut self, node: usize) {
        let victim = *self.victim.get_or_insert(node_id(node));
        assert_eq!(victim, node_id(node), "only one node is excused");
    }

    fn committed_by_quorum(&self, partition: PartitionId) -> Option<Offset> {
        let quorum = self.quorums.get(&partition)?;
        let holders = self.committed_assignments.get(&partition)?.isr.len() + quorum.elr.len();
        (quorum.wanted.is_some() || quorum.assured < holders).then(|| self.watermarks.committed(partition))
    }

    fn allow_loss(&mut self) {
        self.allows_loss = true;
        self.watermarks = ClusterWatermarkChecker::default();
    }

    fn on_clean_stop(&mut self) {
        self.single_node.iter_mut().for_each(SingleNodeCheckers::on_clean_stop);
    }

    fn on_applied(&mut self, node: usize, shard: ShardId, revision: Revision) -> CheckResult {
        self.applied[node].on_applied(shard, revision)
    }

    /// Checks that each leader epoch has only one leader. Ignores assignments that do not name `node` as leader.
    fn on_assigned(&mut self, node: usize, incarnation: u32, assign: &[Assignment]) -> CheckResult {
        let node = node_id(node);
        for a in assign.iter().filter(|a| a.leader == Some(node)) {
            self.leaders.on_leader(a.partition, a.leader_epoch, node, incarnation)?;
            let latest = self.committed_assignments.get(&a.partition).map(|latest| latest.partition_epoch);
            let is_short = a.isr.len() < a.replicas.len().min(a.config.isr_min as usize);
            if is_short && latest == Some(a.partition_epoch) {
                self.visible.iter_mut().for_each(|visible| visible.begin_freeze(a.partition));
            }
        }
        Ok(())
    }

    fn on_look(
        &mut self,
        node: usize,
        incarnation: u32,
        partition: PartitionId,
        look: &ReplicaOffsets,
        epoch_of: &dyn Fn(Offset) -> Option<LeaderEpoch>,
    ) -> CheckResult {
        let node = node_id(node);
        let passed = self.passed.entry(partition).or_default();
        if let Some(before) = passed.iter().find(|before| before.node == node)
            && (before.incarnation, before.look) == (incarnation, *look)
            && before.last.is_none_or(|(at, epoch)| epoch_of(at) == epoch)
        {
            return Ok(());
        }
        let Some(committed_assignments) = self.committed_assignments.get(&partition) else { return Ok(()) };
        if self.follows_retention && committed_assignments.config.log.retention_bytes.is_some() {
            self.deletions.on_asked(partition, look.log_start);
        }
        if committed_assignments.leader == Some(node) {
            match look.leads {
                Some(_) => self.unserved.remove(&partition),
                None => self.unserved.insert(partition),
            };
        }
        if let Some(epoch) = look.leads {
            self.survivors.on_leader(partition, epoch, look.log_end, epoch_of);
        }
        if self.victim != Some(node) && committed_assignments.replicas.contains(&node) {
            self.survivors.on_look(partition, node, look, epoch_of);
        }
        self.flushed.on_look(partition, node, look);
        let ReplicaOffsets { leads, log_start, high_watermark, log_end, flushed_end } = *look;
        let committed = self.watermarks.committed(partition);
        // The end of an empty log is its start, which may not be on disk yet.
        let stored = if flushed_end == log_start { Offset::ZERO } else { flushed_end };
        let seen = ObservedReplica { node, incarnation, log_end, flushed_end: stored };
        if self.allows_loss {
            leads.map_or(Ok(()), |epoch| self.leaders.on_leader(partition, epoch, node, incarnation))?;
            if !self.has_sound_disks {
                return Ok(());
            }
            return self.truncations.on_seen(committed_assignments, Offset::ZERO, &seen);
        }
        let leads_now = leads == Some(committed_assignments.leader_epoch);
        let excused = self.victim.filter(|&victim| victim != node || !leads_now);
        let quorum = self.quorums.get(&partition);
        let lags_in_sync = log_end < committed && committed_assignments.isr.contains(&node);
        self.commits_without_a_member += u64::from(lags_in_sync && quorum.is_some() && self.victim.is_none());
        // A member of the ISR that no quorum has counted may lack committed records, and have others in their place.
        let are_all_whole = quorum.is_none_or(|quorum| {
            quorum.wanted.is_none() && quorum.assured >= committed_assignments.isr.len() + quorum.elr.len()
        });
        let must_have = if are_all_whole || leads_now { committed } else { Offset::ZERO };
        if self.victim != Some(node) {
            self.truncations.on_seen(committed_assignments, must_have, &seen)?;
        }
        if committed_assignments.config.log.retention_bytes.is_none() {
            self.deletions.check(partition, node, log_start, leads_now && self.victim.is_none())?;
        }
        self.maximal_isr.on_ends(committed_assignments, node, log_end, flushed_end);
        if let Some(epoch) = leads {
            self.leaders.on_leader(partition, epoch, node, incarnation)?;
            self.watermarks.on_leader(partition, node, epoch, high_watermark)?;
            if high_watermark > log_start
                && let Some(epoch) = epoch_of(Offset(high_watermark.0 - 1))
            {
                self.agreement.on_committed(partition, high_watermark, epoch);
            }
        }
        // A bad disk that has just copied what it lost leads before it has flushed that again.
        let is_flushing = quorum.is_some() && log_end >= committed && flushed_end < committed;
        let may_lack = if is_flushing { self.victim } else { excused };
        self.maximal_isr.check(
            committed_assignments,
            quorum,
            self.watermarks.committed(partition),
            may_lack,
        )?;
        let end = self.agreement.end(partition).filter(|end| *end > log_start);
        let last = end.map(|end| Offset(end.0 - 1)).map(|at| (at, epoch_of(at)));
        let has_advanced = leads.is_some() && high_watermark > committed;
        passed.retain(|before| before.node != node && !has_advanced);
        passed.push(CheckedReplica { node, incarnation, look: *look, last });
        let claims = |at: Offset| are_all_whole || leads_now || at < high_watermark;
        last.filter(|&(at, _)| excused != Some(node) && claims(at))
            .map_or(Ok(()), |(_, epoch)| self.agreement.check(committed_assignments, node, epoch))
    }

    fn on_history(
        &mut self,
        node: usize,
        incarnation: u32,
        partition: PartitionId,
        replica: &ReplicaHistory<'_>,
    ) -> CheckResult {
        let assignment = self.committed_assignments.get(&partition).filter(|_| !self.allows_loss);
        let Some(assignment) = assignment else { return Ok(()) };
        let facts = PartitionFacts { assignment, quorum: self.quorums.get(&partition), victim: self.victim };
        self.causes.entry(partition).or_default().on_look(&facts, node_id(node), incarnation, replica)
    }

    fn on_committed_assignment(&mut self, committed_assignments: &CommittedAssignments) -> CheckResult {
        for (id, now) in committed_assignments {
            let known = self.committed_assignments.get(id);
            if known.is_some_and(|k| k.partition_epoch == now.partition_epoch) {
                continue;
            }
            self.visible.iter_mut().for_each(|visible| visible.end_freeze(*id));
            if let (None, Some(single)) = (known, &mut self.single_node) {
                single.add_partition(*id, now.config.durability);
            }
            for &gone in known.iter().flat_map(|k| &k.replicas).filter(|n| !now.replicas.contains(n)) {
                self.truncations.on_left(*id, gone);
                self.maximal_isr.on_left(*id, gone);
                self.survivors.on_left(*id, gone);
                self.causes.entry(*id).or_default().on_left(gone);
                self.replicas_moved += 1;
            }
            self.maximal_isr.check(now, self.quorums.get(id), self.watermarks.committed(*id), self.victim)?;
            let before = known.map_or(now.isr.len(), |k| k.isr.len());
            self.shrinks += u64::from(now.isr.len() < before);
            self.expansions += u64::from(now.isr.len() > before);
            self.committed_assignments.insert(*id, now.clone());
            self.passed.remove(id);
            if let Some(quorum) = self.quorums.get(id).filter(|_| self.commentary.is_some()).cloned() {
                self.tell(|| format!("{id} has {quorum:?}"));
            }
            self.tell(|| {
                let Assignment { leader, leader_epoch, partition_epoch, isr, .. } = now;
                let leader = leader.map_or("nobody".to_owned(), |l| format!("node {l}"));
                format!("{id} is led by {leader} in epoch {leader_epoch}, version {partition_epoch}, in sync are {isr:?}")
            });
        }
        Ok(())
    }

    fn count(&self, counts: &mut Counts) {
        counts.leaderships = self.leaders.len() as u64;
        counts.truncations = self.truncations.count;
        counts.deletions = self.deletions.count;
        counts.shrinks = self.shrinks;
        counts.expansions = self.expansions;
        counts.follower_reads = self.follower_reads;
        counts.replicas_moved = self.replicas_moved;
        counts.commits_without_a_member = self.commits_without_a_member;
    }
}
