//! An elected replica that is unproven is a *candidate*: it serves nothing until it has compared its log with the
//! others (`partition/election.rs`), and passes the lead on if one is better. Where a quorum commits, a proven replica
//! may lack committed records too, so it is a candidate as well, and copies them (`tail_copy.rs`).
//!
//! The comparison needs no round trip of its own. The other replicas subscribe to their new leader as always, and
//! describe their logs with that. The candidate keeps the subscriptions waiting until it has decided.

use std::collections::BTreeMap;
use std::time::Duration;

use super::log_lines::LogLineKind;
use super::veto::{PendingVeto, VETO_WAIT};
use super::{ReplicationTimer, ShardReplication};
use crate::ids::{ConnId, Map, NodeId, Offset, PartitionId, RegistrationEpoch};
use crate::log::Slot;
use crate::mail::Assignment;
use crate::marks::{self, RareBranch};
use crate::partition::election::{self, CandidateWait, ElectionReplica, ElectionVerdict};
use crate::partition::trust::{ReplicaTrust, TrustTransition};
use crate::quorum::Quorum;
use crate::repair::{ElectionParams, Handover, HandoverReason, Veto};
use crate::shard::replicas::Replicas;
use crate::stream::{Handle, Refusal, ReplicaLogInfo, Subscribe};
use crate::time::Instant;

/// The time after which a request to pass the lead on is repeated.
const HANDOVER_RETRY: Duration = Duration::from_millis(500);
/// How long a leader with a hole tries to repair it before it passes the lead to a whole replica. Most repairs are over
/// sooner, and clients then need no new leader.
pub(super) const RESIGN_AFTER: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Candidacies {
    /// The election parameters for the assignments that are about to arrive.
    pub elected: Map<PartitionId, ElectionParams>,
    pub quorums: Map<PartitionId, Quorum>,
    pub vetoes: Map<PartitionId, Veto>,
    /// The assignments that name this node as leader, of candidates and of leaders that compare.
    pub leads: Map<Slot, Assignment>,
    pub all: BTreeMap<Slot, LeaderCandidate>,
}

#[derive(Debug)]
pub(super) struct LeaderCandidate {
    elr: Vec<NodeId>,
    pub answers: Vec<HeldSubscription>,
    overdue_at: Instant,
    accepts_loss: bool,
    /// Whether its log is the best, so that it leads once it is repaired.
    pub is_best: bool,
    /// The request to pass the lead on. It may be granted as long as the partition epoch lasts, so until then the
    /// candidate does not lead.
    handover: Option<Handover>,
    pub tail: TailCopy,
    pending_veto: Option<PendingVeto>,
}

/// A candidate's progress in copying the end of a better log.
#[derive(Debug, Default)]
pub(super) struct TailCopy {
    /// The time from which the lead is passed on, if the better replica can take it.
    pub gives_up_at: Option<Instant>,
    /// The subscription that was asked for records and has not answered.
    pub asked: Option<(ConnId, Handle)>,
    /// The time until which an answer is awaited, or until which nothing is asked after a failure.
    pub waits_until: Instant,
}

/// A subscription that waits for the candidate's decision.
#[derive(Clone, Copy, Debug)]
pub(super) struct HeldSubscription {
    pub node: NodeId,
    registration: RegistrationEpoch,
    pub conn: ConnId,
    pub asked: Subscribe,
    pub log_info: Option<ReplicaLogInfo>,
}

impl HeldSubscription {
    /// Returns the replica's position. An older release names only its last record.
    fn position(&self) -> ReplicaLogInfo {
        let Subscribe { offset: log_end, last_epoch, .. } = self.asked;
        self.log_info.unwrap_or(ReplicaLogInfo {
            joined: last_epoch,
            last_epoch,
            log_end,
            ..ReplicaLogInfo::default()
        })
    }
}

impl LeaderCandidate {
    fn new(elr: Vec<NodeId>, overdue_at: Instant) -> Self {
        Self {
            elr,
            answers: Vec::new(),
            overdue_at,
            accepts_loss: false,
            is_best: false,
            handover: None,
            tail: TailCopy::default(),
            pending_veto: None,
        }
    }
}

impl Candidacies {
    pub fn unsubscribe(&mut self, conn: ConnId, handle: Handle) {
        for candidate in self.all.values_mut() {
            candidate.answers.retain(|answer| (answer.conn, answer.asked.handle) != (conn, handle));
        }
    }

    /// Returns the other replicas of a partition that this node is elected to lead.
    pub fn others(&self, slot: Slot) -> impl Iterator<Item = NodeId> {
        self.leads
            .get(&slot)
            .into_iter()
            .flat_map(|a| a.replicas.iter().copied().filter(|node| Some(*node) != a.leader))
    }
}

impl ShardReplication {
    /// Returns whether `assignment` makes the replica a candidate, or leaves it one.
    pub(super) fn update_candidacy(
        &mut self,
        replicas: &mut Replicas,
        slot: Slot,
        assignment: &Assignment,
    ) -> bool {
        let partition = &replicas.partitions[slot];
        let (node, leads) = (partition.node(), partition.leads() == Some(assignment.leader_epoch));
        let is_elected = assignment.leader == Some(node);
        // The first leader has all that is committed, and so has one whose epoch rises under it.
        let is_first = assignment.leader_epoch.0 == partition.leads().map_or(0, |epoch| epoch.0 + 1);
        let must_ask = !leads
            && !is_first
            && partition
                .quorum
                .as_ref()
                .is_some_and(|quorum| quorum.answers_needed(assignment.isr.len()) > 1);
        let pending_veto = match partition.veto {
            Some(Veto::Raised(by)) if !leads && partition.trust != ReplicaTrust::LossAccepted => {
                Some(PendingVeto { by, added_from: partition.epoch_start() })
            }
            _ => None,
        };
        // A node that starts leaves every ISR. It returns by catching up, or alone by being elected.
        if assignment.isr.contains(&node)
            && (!is_elected || assignment.isr.len() > 1 || assignment.leader_epoch.0 == 0)
        {
            replicas.change_trust(slot, TrustTransition::InSync);
        }
        let before = self.candidacies.leads.get(&slot).map(|before| before.leader_epoch);
        if !is_elected || before != Some(assignment.leader_epoch) {
            self.end_candidacy(replicas, slot);
        }
        if !is_elected || self.peers.is_empty() {
            return false;
        }
        let (own, partition) = (replicas.log_info(slot), &replicas.partitions[slot]);
        // A lead is passed on by a command that all nodes must know.
        let can_compare = partition.compares && self.peers.values().all(|peer| peer.repairs);
        let is_doubted = !leads && (own.is_suspect || (can_compare && !own.is_proven));
        // It has won already, and may only wait to continue the bucket's history.
        let has_won = partition.veto == Some(Veto::Upheld)
            || self
                .awaiting_history
                .get(&slot)
                .is_some_and(|won| won.leader_epoch == assignment.leader_epoch);
        let begins = (!leads && own.lacks_producer_state)
            || (!has_won && (must_ask || is_doubted || pending_veto.is_some()));
        if begins && !self.candidacies.all.contains_key(&slot) {
            self.begin_candidacy(slot, assignment.partition, pending_veto);
        }
        let candidate = self.candidacies.all.get_mut(&slot);
        let update_candidacy = candidate.is_some();
        if let Some(candidate) = candidate {
            candidate.handover.take_if(|handover| handover.partition_epoch < assignment.partition_epoch);
        }
        if update_candidacy || assignment.replicas.len() > 1 {
            self.candidacies.leads.insert(slot, assignment.clone());
        } else {
            self.candidacies.leads.remove(&slot);
        }
        update_candidacy
    }

    fn begin_candidacy(&mut self, slot: Slot, partition: PartitionId, pending_veto: Option<PendingVeto>) {
        marks::reach(RareBranch::CandidateStands);
        let elected = self.candidacies.elected.remove(&partition);
        let (elr, wait) = elected.map_or((Vec::new(), Duration::ZERO), |elected| (elected.elr, elected.wait));
        let wait = if pending_veto.is_some() { VETO_WAIT } else { wait };
        self.candidacies
            .all
            .insert(slot, LeaderCandidate { pending_veto, ..LeaderCandidate::new(elr, self.now + wait) });
    }

    /// Forgets that the replica was elected.
    pub(super) fn end_candidacy(&mut self, replicas: &mut Replicas, slot: Slot) {
        self.candidacies.leads.remove(&slot);
        replicas.partitions.get_mut(slot).into_iter().for_each(|p| p.repairability.is_unrepairable = false);
        self.timers.cancel(ReplicationTimer::Candidate(slot));
        for answer in self.candidacies.all.remove(&slot).into_iter().flat_map(|candidate| candidate.answers) {
            self.refuse(answer.conn, answer.asked.handle, Refusal::NotLeader);
        }
    }

    /// Takes a subscription as the answer to a candidate. Returns `false` if it is for a leader to handle.
    pub(super) fn try_take_candidate_answer(
        &mut self,
        replicas: &mut Replicas,
        slot: Slot,
        conn: ConnId,
        asked: &Subscribe,
        log_info: Option<ReplicaLogInfo>,
    ) -> bool {
        let (Some(assignment), Some(stream)) = (self.candidacies.leads.get(&slot), self.streams.get(&conn))
        else {
            return false;
        };
        let answer =
            HeldSubscription { node: stream.node, registration: stream.epoch, conn, asked: *asked, log_info };
        if asked.leader_epoch != assignment.leader_epoch
            || !self.candidacies.others(slot).any(|node| node == answer.node)
        {
            return false;
        }
        if !self.candidacies.all.contains_key(&slot) {
            // Rather than have committed records truncated, a leader that has added none steps back (rule R37).
            let is_better = log_info.is_some_and(|other| {
                other.log_start < other.log_end && election::lacks_committed(&replicas.log_info(slot), &other)
            });
            let has_added =
                replicas.partitions[slot].epoch_start() < Some(replicas.partitions[slot].log_end());
            if !is_better || has_added || !self.may_be_successor(answer.node) {
                return false;
            }
            marks::reach(RareBranch::LeaderStepsBack);
            let offline = Assignment { leader: None, ..assignment.clone() };
            self.take_role(replicas, slot, &offline);
            self.candidacies.all.insert(slot, LeaderCandidate::new(Vec::new(), self.now));
        }
        let answers = &mut self.candidacies.all.get_mut(&slot).expect("it stands").answers;
        let earlier = answers.extract_if(.., |earlier| earlier.node == answer.node).next();
        answers.push(answer);
        earlier
            .into_iter()
            .for_each(|earlier| self.displace(replicas, (earlier.conn, earlier.asked.handle), conn));
        self.decide(replicas, slot);
        true
    }

    pub(super) fn may_be_successor(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.may_lead)
            && self.peers.values().all(|peer| peer.repairs)
    }

    pub(super) fn decide_all(&mut self, replicas: &mut Replicas) {
        for slot in self.candidacies.all.keys().copied().collect::<Vec<_>>() {
            self.decide(replicas, slot);
        }
    }

    /// Lets a candidate go on with the replicas that have answered.
    pub(super) fn end_candidate_wait(&mut self, replicas: &mut Replicas, slot: Slot) {
        if let Some(candidate) = self.candidacies.all.get_mut(&slot) {
            candidate.accepts_loss = true;
            self.decide(replicas, slot);
        }
    }

    /// Lets a candidate whose repair has failed give way to a whole replica. Returns whether it does.
    pub(super) fn try_yield_leadership(
        &mut self,
        replicas: &mut Replicas,
        slot: Slot,
        has_no_source: bool,
    ) -> bool {
        if self
            .candidacies
            .all
            .get(&slot)
            .is_none_or(|candidate| !has_no_source && self.now < candidate.overdue_at)
        {
            return false;
        }
        marks::reach(RareBranch::CandidateGivesWay);
        replicas.partitions[slot].repairability.is_beyond_repair = true;
        self.decide(replicas, slot);
        self.candidacies.all.get(&slot).is_some_and(|candidate| candidate.handover.is_some())
    }

    fn voters(&self, replicas: &Replicas, slot: Slot) -> Vec<ElectionReplica> {
        let (assignment, candidate) = (&self.candidacies.leads[&slot], &self.candidacies.all[&slot]);
        let node = replicas.partitions[slot].node();
        let elr = replicas.partitions[slot].quorum.as_ref().map_or(&candidate.elr, |quorum| &quorum.elr);
        let log_info = Some(replicas.log_info(slot));
        let own = ElectionReplica { node, is_eligible: true, is_running: true, may_lead: true, log_info };
        let others = self.candidacies.others(slot).map(|node| ElectionReplica {
            node,
            is_eligible: assignment.isr.contains(&node) || elr.contains(&node),
            is_running: self.is_running(node),
            may_lead: self.may_be_successor(node),
            log_info: candidate
                .answers
                .iter()
                .find(|answer| answer.node == node)
                .map(HeldSubscription::position),
        });
        std::iter::once(own).chain(others).collect()
    }

    fn verdict(
        &self,
        replicas: &Replicas,
        slot: Slot,
        voters: &[ElectionReplica],
        candidate_wait: CandidateWait,
    ) -> ElectionVerdict {
        let Some(quorum) = &replicas.partitions[slot].quorum else {
            return election::decide(voters, candidate_wait);
        };
        let needed = quorum.answers_needed(self.candidacies.leads[&slot].isr.len());
        match election::decide_by_quorum(voters, needed, candidate_wait) {
            ElectionVerdict::Wait if quorum.allows_loss && candidate_wait == CandidateWait::Overdue => {
                election::decide(voters, candidate_wait)
            }
            verdict => verdict,
        }
    }

    /// Lets a candidate lead or pass the lead on, if it has heard enough.
    pub(super) fn decide(&mut self, replicas: &mut Replicas, slot: Slot) {
        let Some(candidate) = self.candidacies.all.get_mut(&slot).filter(|_| !replicas.is_stopping) else {
            return;
        };
        // A node whose stream has ended may have restarted with another log.
        candidate
            .answers
            .retain(|answer| self.streams.get(&answer.conn).is_some_and(|stream| !stream.closing));
        if let Some(handover) = candidate.handover {
            return self.hand_over(slot, handover);
        }
        let candidate_wait = match candidate.accepts_loss {
            true => CandidateWait::Ended,
            false if self.now >= candidate.overdue_at => CandidateWait::Overdue,
            false => CandidateWait::Waiting,
        };
        if candidate_wait == CandidateWait::Waiting {
            self.timers.set(ReplicationTimer::Candidate(slot), candidate.overdue_at);
        }
        let pending_veto = candidate.pending_veto;
        let voters = self.voters(replicas, slot);
        if let Some(pending_veto) = pending_veto {
            if candidate_wait == CandidateWait::Waiting && !self.has_answers_for_veto(slot, pending_veto) {
                return;
            }
            let upholder = self.veto_successor(replicas, slot, pending_veto);
            let answers = &self.candidacies.all[&slot].answers;
            if let Some(&answer) = answers.iter().find(|answer| Some(answer.node) == upholder) {
                marks::reach(RareBranch::VetoUpheld);
                return self.pass_lead(replicas, slot, answer, HandoverReason::VetoUpheld);
            }
            marks::reach(RareBranch::VetoOverruled);
            // What the other history has deleted or compacted says nothing about this one.
            if pending_veto.added_from.is_some() {
                return self.win_candidacy(replicas, slot, &voters[..1]);
            }
        }
        let verdict = self.verdict(replicas, slot, &voters, candidate_wait);
        tracing::debug!("{}: {verdict:?} of {voters:?}", replicas.named(replicas.partitions[slot].id));
        let candidate = self.candidacies.all.get_mut(&slot).expect("it was just found");
        candidate.is_best = verdict == ElectionVerdict::Best(voters[0].node);
        match verdict {
            ElectionVerdict::Wait => {}
            ElectionVerdict::Stuck => self.on_unrepairable(replicas, slot),
            ElectionVerdict::Best(_) if candidate.is_best => self.win_candidacy(replicas, slot, &voters),
            ElectionVerdict::Best(node) => {
                let answer =
                    *candidate.answers.iter().find(|answer| answer.node == node).expect("it has answered");
                let copies =
                    replicas.partitions[slot].quorum.is_some() && candidate_wait != CandidateWait::Ended;
                if copies && self.copy_tail(replicas, slot, answer) {
                    return;
                }
                // Otherwise a successor that is suspect too would wait for the operator again.
                if candidate_wait == CandidateWait::Ended {
                    replicas.change_trust(slot, TrustTransition::LossAcceptedOnHandover);
                }
                marks::reach(RareBranch::CandidatePassesLead);
                self.pass_lead(replicas, slot, answer, HandoverReason::Successor);
            }
        }
    }

    fn pass_lead(&mut self, replicas: &Replicas, slot: Slot, to: HeldSubscription, reason: HandoverReason) {
        let Assignment { partition, leader_epoch, partition_epoch, .. } = self.candidacies.leads[&slot];
        let request = Handover::new(partition, (leader_epoch, partition_epoch), (to.node, to.registration));
        let handover = Handover { reason, ..request };
        self.candidacies.all.get_mut(&slot).expect("it stands").handover = Some(handover);
        let (name, end) = (replicas.named(partition), replicas.partitions[slot].log_end());
        self.log_event(LogLineKind::Compared, format_args!(
            "{name}: passing the lead to node {}, whose log ends at {} and is better than this one, which ends at {end}",
            to.node, to.asked.offset
        ));
        self.hand_over(slot, handover);
    }

    fn hand_over(&mut self, slot: Slot, handover: Handover) {
        self.handovers.push(handover);
        self.timers.set(ReplicationTimer::Candidate(slot), self.now + HANDOVER_RETRY);
    }

    fn win_candidacy(&mut self, replicas: &mut Replicas, slot: Slot, voters: &[ElectionReplica]) {
        if self.request_epochs_if_unconfirmed(replicas, slot) {
            return;
        }
        // This log may have lost a deletion that was acknowledged.
        let deleted =
            voters.iter().filter_map(|voter| Some(voter.log_info?.log_start)).fold(Offset::ZERO, Offset::max);
        let partition = &replicas.partitions[slot];
        let start = deleted.min(partition.log_end());
        if start > partition.log_start() && !replicas.adopt_peer_log_start(slot, start) {
            tracing::warn!(partition = %replicas.partitions[slot].id, "the journal has no room to repeat a deletion");
        }
        // The checkpoint that said which tombstones the log lacks may be lost.
        let cleaned =
            voters.iter().filter_map(|voter| Some(voter.log_info?.cleaned)).fold(Offset::ZERO, Offset::max);
        if replicas.has_lost_tombstones(slot, cleaned)
            && !std::mem::replace(&mut replicas.partitions[slot].repairability.is_beyond_repair, true)
        {
            return self.decide(replicas, slot);
        }
        let partition = &mut replicas.partitions[slot];
        partition.removal.on_removed(cleaned.min(partition.log_end()));
        if partition.derived_end().is_some() {
            return self.wake_repair(replicas, slot);
        }
        let is_confirmed = self.verdict(replicas, slot, voters, CandidateWait::Waiting)
            == ElectionVerdict::Best(voters[0].node);
        let candidate = self.candidacies.all.remove(&slot).expect("it stands");
        self.timers.cancel(ReplicationTimer::Candidate(slot));
        let assignment = self.candidacies.leads[&slot].clone();
        if voters.len() > 1 && !is_confirmed {
            marks::reach(RareBranch::CandidateLeadsUnconfirmed);
            let name = replicas.named(assignment.partition);
            self.log_event(LogLineKind::Uncompared, format_args!(
                "{name}: leading although too few replicas have confirmed this log; what it may lack is lost"
            ));
        }
        replicas.partitions[slot].repairability.is_unrepairable = false;
        replicas.change_trust(
            slot,
            if candidate.accepts_loss { TrustTransition::WonByOperator } else { TrustTransition::Won },
        );
        self.take_role(replicas, slot, &assignment);
        for answer in candidate.answers {
            if let Err(error) = self.on_subscribe(replicas, answer.conn, &answer.asked, answer.log_info) {
                self.on_bad_peer(answer.conn, error);
            }
        }
    }

    /// Truncates a leader's log at a hole that no follower has reached, and that would stop them all (rule R43). Returns
    /// whether it did.
    pub(super) fn truncate_uncommitted(&mut self, replicas: &mut Replicas, slot: Slot, hole: Offset) -> bool {
        let partition = &replicas.partitions[slot];
        let (node, end) = (partition.node(), partition.log_end());
        let others: Vec<ReplicaLogInfo> = self.log_infos(slot).map(|(_, log)| log).collect();
        let (Some(assignment), Some(own)) = (self.candidacies.leads.get(&slot), self.nodes.get(&node)) else {
            return false;
        };
        if assignment.config.isr_min < 2
            || others.len() + 1 < assignment.replicas.len()
            || !self.may_be_successor(node)
            || !election::is_uncommitted(&replicas.log_info(slot), hole, &others)
        {
            return false;
        }
        marks::reach(RareBranch::UncommittedHoleTruncated);
        let name = replicas.named(assignment.partition);
        tracing::warn!(
            "{name}: truncating from {end} to {hole}, where this log is damaged; none of that was committed"
        );
        // An offset is given out once in a leader epoch, so this replica asks for the next one.
        let epochs = (assignment.leader_epoch, assignment.partition_epoch);
        let handover = Handover::new(assignment.partition, epochs, (node, own.epoch));
        self.take_role(replicas, slot, &Assignment { leader: None, ..assignment.clone() });
        let candidate =
            LeaderCandidate { handover: Some(handover), ..LeaderCandidate::new(Vec::new(), self.now) };
        self.candidacies.all.insert(slot, candidate);
        self.hand_over(slot, handover);
        self.cut(replicas, slot, hole)
    }

    /// Passes the lead to a whole member of the ISR, if this replica still has a hole (rule R41).
    pub(super) fn resign_if_damaged(&mut self, replicas: &Replicas, slot: Slot) {
        let Some(assignment) = self.candidacies.leads.get(&slot) else { return };
        if !replicas.partitions[slot].is_leader() || !replicas.log_info(slot).has_holes {
            return;
        }
        let successor = self.log_infos(slot).find(|(of, log)| {
            assignment.isr.contains(&of.node) && log.is_whole() && self.may_be_successor(of.node)
        });
        if let Some(to) = successor.and_then(|(of, _)| Some((of.node, self.streams.get(&of.conn)?.epoch))) {
            marks::reach(RareBranch::LeaderResigns);
            let epochs = (assignment.leader_epoch, assignment.partition_epoch);
            self.handovers.push(Handover::new(assignment.partition, epochs, to));
        }
        self.timers.set(ReplicationTimer::Resign(slot), self.now + RESIGN_AFTER);
    }
}
