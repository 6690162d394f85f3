//! Checks the causes of lost records, at the moment of a commit or an election. The loss itself would take several more faults.
//!
//! Each check is named after the rule in `shards/README.md` that it guards.

use std::collections::BTreeMap;
use std::ops::Range;

use highwater_shards::ids::{LeaderEpoch, NodeId, Offset, PartitionEpoch};
use highwater_shards::mail::{Assignment, Durability};
use highwater_shards::partition::epochs::EpochCache;
use highwater_shards::quorum::Quorum;
use highwater_shards::shard::ReplicaOffsets;
use highwater_shards::shard::history::{RecoveredLog, ReplicaHistory, best_log};

use super::{CheckResult, broken};

/// Each replica that has counted for an inherited record has joined the leader's epoch.
pub const JOINED: &str = "R36 joined";
/// If all nodes crashed after a commit, every election that the rules allow would keep the record.
pub const ALL_CRASHED: &str = "R35 if all crashed";
/// A replica that begins to lead has all committed records, each with its true epoch. Only damage makes a log guess them.
pub const EPOCHS: &str = "R63 a leader's epochs";

/// What the metadata and the run say of a partition.
pub struct PartitionFacts<'a> {
    pub assignment: &'a Assignment,
    pub quorum: Option<&'a Quorum>,
    /// The node whose disk may lose anything.
    pub victim: Option<NodeId>,
}

impl PartitionFacts<'_> {
    fn holders(&self) -> impl Iterator<Item = NodeId> + Clone {
        self.assignment.isr.iter().chain(self.quorum.into_iter().flat_map(|quorum| &quorum.elr)).copied()
    }
}

/// The newest leader epoch that a replica has joined, by where it says so.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct JoinedEpochs {
    memory: Option<LeaderEpoch>,
    written: Option<LeaderEpoch>,
    flushed: Option<LeaderEpoch>,
}

impl JoinedEpochs {
    /// Under `replicated` a record is safe once it is flushed, and by then so is all that was written before it.
    fn stored(self, durability: Durability) -> Option<LeaderEpoch> {
        match durability {
            Durability::Fsync => self.flushed,
            Durability::Replicated => self.written,
        }
    }

    fn max(self, other: Self) -> Self {
        Self {
            memory: self.memory.max(other.memory),
            written: self.written.max(other.written),
            flushed: self.flushed.max(other.flushed),
        }
    }
}

#[derive(Clone, Debug)]
struct SeenReplica {
    incarnation: u32,
    offsets: ReplicaOffsets,
    epochs: EpochCache,
    joined: JoinedEpochs,
    /// An acknowledgement still counts after its sender has crashed.
    ever_joined: JoinedEpochs,
}

impl SeenReplica {
    fn end(&self, durability: Durability) -> Offset {
        match durability {
            Durability::Fsync => self.offsets.flushed_end,
            Durability::Replicated => self.offsets.log_end,
        }
    }
}

/// The checker of one partition.
#[derive(Clone, Debug, Default)]
pub struct CauseChecker {
    replicas: BTreeMap<NodeId, SeenReplica>,
    /// The highest watermark of any replica.
    committed: Offset,
    /// The committed offsets that a leader was seen to have, by epoch.
    history: Vec<(Range<Offset>, LeaderEpoch)>,
    /// The state of the partition for which the elections were last tried.
    tried: Option<PartitionEpoch>,
}

impl CauseChecker {
    pub fn history(&self) -> &[(Range<Offset>, LeaderEpoch)] {
        &self.history
    }

    pub fn last_seen(&self, node: NodeId) -> Option<(ReplicaOffsets, &EpochCache, JoinedEpochs)> {
        self.replicas.get(&node).map(|seen| (seen.offsets, &seen.epochs, seen.joined))
    }

    pub fn on_left(&mut self, node: NodeId) {
        self.replicas.remove(&node);
    }

    pub fn on_look(
        &mut self,
        facts: &PartitionFacts<'_>,
        node: NodeId,
        incarnation: u32,
        replica: &ReplicaHistory<'_>,
    ) -> CheckResult {
        let ReplicaOffsets { leads, high_watermark, .. } = replica.offsets;
        if replica.is_rebuilt && facts.victim.is_some_and(|victim| victim != node) {
            let what =
                format!("{}: node {node} has no damage, and yet a rebuilt log", facts.assignment.partition);
            return Err(broken(EPOCHS, what));
        }
        let led = self.replicas.get(&node).and_then(|before| before.offsets.leads);
        self.note(node, incarnation, replica);
        let newly_committed = self.committed..high_watermark;
        self.committed = self.committed.max(high_watermark);
        let Some(epoch) = leads else { return Ok(()) };
        // A deposed leader answers for an ISR that the metadata no longer has.
        let is_current = epoch == facts.assignment.leader_epoch;
        if is_current && led != leads {
            self.check_epochs(facts, node, replica)?;
        }
        self.extend_history(replica);
        // One turn may both commit in an old epoch and begin the next.
        let has_risen = !newly_committed.is_empty() && (led.is_none() || led == leads);
        if !is_current || !has_risen || !replica.compares || high_watermark == replica.offsets.log_start {
            return Ok(());
        }
        let first = newly_committed.start.max(replica.offsets.log_start);
        let is_inherited = replica.epochs.epoch_of(first) < Some(epoch);
        if is_inherited {
            self.check_joined(facts, replica.durability, first)?;
        }
        let state = Some(facts.assignment.partition_epoch);
        if std::mem::replace(&mut self.tried, state) != state || is_inherited {
            self.check_all_crashed(facts, replica)?;
        }
        Ok(())
    }

    fn note(&mut self, node: NodeId, incarnation: u32, replica: &ReplicaHistory<'_>) {
        let ReplicaHistory { offsets, epochs, joined: memory, mark, .. } = *replica;
        let recovered = JoinedEpochs { memory, written: memory, flushed: memory };
        let seen = self.replicas.entry(node).or_insert_with(|| SeenReplica {
            incarnation,
            offsets,
            epochs: EpochCache::default(),
            joined: recovered,
            ever_joined: recovered,
        });
        if std::mem::replace(&mut seen.incarnation, incarnation) != incarnation {
            seen.joined = recovered;
        }
        let of_record_before =
            |end: Offset| (offsets.log_start < end).then(|| epochs.epoch_of(Offset(end.0 - 1))).flatten();
        let written = of_record_before(offsets.log_end).max(mark.map(|(epoch, _)| epoch));
        let flushed_mark = mark.filter(|&(_, is_flushed)| is_flushed).map(|(epoch, _)| epoch);
        let flushed = of_record_before(offsets.flushed_end).max(flushed_mark);
        // A log that is emptied forgets what it had joined.
        seen.joined = JoinedEpochs {
            memory,
            written: seen.joined.written.max(written).min(memory),
            flushed: seen.joined.flushed.max(flushed).min(memory),
        };
        seen.ever_joined = seen.ever_joined.max(seen.joined);
        seen.offsets = offsets;
        if seen.epochs != *epochs {
            seen.epochs = epochs.clone();
        }
    }

    fn extend_history(&mut self, leader: &ReplicaHistory<'_>) {
        let ReplicaOffsets { log_start, high_watermark, log_end, .. } = leader.offsets;
        let mut from = self.history.last().map_or(log_start, |(span, _)| span.end.max(log_start));
        while from < high_watermark
            && let Some(epoch) = leader.epochs.epoch_of(from)
        {
            let end =
                leader.epochs.end_of(epoch, log_end).map_or(log_end, |known| known.end).min(high_watermark);
            match self.history.last_mut() {
                Some((span, last)) if *last == epoch && span.end == from => span.end = end,
                _ => self.history.push((from..end, epoch)),
            }
            from = end;
        }
    }

    fn check_epochs(
        &self,
        facts: &PartitionFacts<'_>,
        node: NodeId,
        leader: &ReplicaHistory<'_>,
    ) -> CheckResult {
        let ReplicaOffsets { log_start, log_end, .. } = leader.offsets;
        for (span, epoch) in self.history.iter().filter(|(span, _)| span.end > log_start) {
            for at in [span.start.max(log_start), Offset(span.end.0 - 1)] {
                let found = leader.epochs.epoch_of(at).filter(|_| at < log_end);
                if found != Some(*epoch) {
                    let what = format!(
                        "{}: node {node} begins to lead in epoch {} with {found:?} at offset {at}, where a record of \
                         epoch {epoch} is committed",
                        facts.assignment.partition, facts.assignment.leader_epoch
                    );
                    return Err(broken(EPOCHS, what));
                }
            }
        }
        Ok(())
    }

    fn check_joined(&self, facts: &PartitionFacts<'_>, durability: Durability, first: Offset) -> CheckResult {
        let Assignment { partition, leader_epoch, .. } = *facts.assignment;
        let holders = facts.holders().count();
        let wanted = facts.quorum.map_or(holders, |quorum| quorum.assured.min(holders));
        let joined = |node| self.replicas.get(&node).map(|seen| seen.ever_joined).unwrap_or_default();
        let lack = |epoch_of: &dyn Fn(JoinedEpochs) -> Option<LeaderEpoch>| {
            facts.holders().filter(|&node| epoch_of(joined(node)) >= Some(leader_epoch)).count() < wanted
        };
        if !lack(&|joined| joined.stored(durability)) {
            return Ok(());
        }
        let missing = match (lack(&|joined| joined.memory), lack(&|joined| joined.written)) {
            (true, _) => "joined",
            (false, true) => "written that they have joined",
            (false, false) => "flushed that they have joined",
        };
        let all: Vec<_> = facts.holders().map(|node| (node.0, joined(node))).collect();
        let what = format!(
            "too few holders have {missing}: offset {first} of {partition} is inherited and committed in epoch \
             {leader_epoch} under {durability:?}, which takes {wanted} of {all:?}"
        );
        Err(broken(JOINED, what))
    }

    /// Runs the real election for each holder that could be elected, and each set of the others that could answer it.
    fn check_all_crashed(&self, facts: &PartitionFacts<'_>, leader: &ReplicaHistory<'_>) -> CheckResult {
        let (durability, last) = (leader.durability, Offset(leader.offsets.high_watermark.0 - 1));
        let Assignment { partition, replicas, isr, .. } = facts.assignment;
        let needed = facts.quorum.map_or(1, |quorum| quorum.answers_needed(isr.len()));
        let recovered = |node: NodeId| {
            let seen = self.replicas.get(&node).filter(|_| facts.victim != Some(node))?;
            let (start, joined) = (seen.offsets.log_start, seen.joined.stored(durability));
            Some(RecoveredLog::new(start, seen.end(durability).max(start), &seen.epochs, joined))
        };
        let has_last = |seen: &SeenReplica| {
            last < seen.offsets.log_start
                || (last < seen.end(durability) && seen.epochs.epoch_of(last) == leader.epochs.epoch_of(last))
        };
        for elected in facts.holders().filter(|&node| recovered(node).is_some()) {
            for answering in 0..1_u32 << (replicas.len() - 1) {
                let others =
                    (0..).zip(replicas.iter().filter(|&&node| node != elected)).map(|(bit, &node)| {
                        let log = recovered(node).filter(|_| answering >> bit & 1 == 1);
                        (node, facts.holders().any(|holder| holder == node), log)
                    });
                let voters: Vec<_> =
                    std::iter::once((elected, true, recovered(elected))).chain(others).collect();
                if let Some(best) = best_log(&voters, needed).filter(|best| !has_last(&self.replicas[best])) {
                    let what = format!(
                        "an election would lose a committed record: node {best} lacks offset {last} of {partition}, and \
                         wins under {durability:?} among {voters:?}"
                    );
                    return Err(broken(ALL_CRASHED, what));
                }
            }
        }
        Ok(())
    }
}
