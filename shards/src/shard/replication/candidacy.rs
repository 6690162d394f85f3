//! An elected replica that is unproven is a *candidate*: it serves nothing until it has compared its log with the
//! others (`partition/election.rs`), and passes the lead on if one is better. Where a quorum commits, a proven replica
//! may lack committed records too, so it is a candidate as well, and copies them (`tail_copy.rs`).
//!
//! The comparison needs no round trip of its own. The other replicas subscribe to their new leader as always, and
//! describe their logs with that. The candidate keeps the subscriptions waiting until it has decided.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::JOURNAL_RETRY;
use super::core::ReplicationCore;
use super::held_subscription::HeldSubscription;
use super::leading::Leading;
use super::log_lines::LogLineKind;
use super::tail_copy::TailCopy;
use super::timer::ReplicationTimer;
use super::veto::{PendingVeto, VETO_WAIT};
use crate::ids::{ConnId, Map, NodeId, Offset, PartitionId};
use crate::log::Slot;
use crate::mail::{Assignment, EpochEnd};
use crate::marks::{self, RareBranch};
use crate::partition::Partition;
use crate::partition::election::{self, CandidateWait, ElectionReplica, ElectionVerdict};
use crate::quorum::Quorum;
use crate::repair::{ElectionParams, Handover, HandoverReason, Veto};
use crate::shard::replicas::{ReplicaCore, Replicas};
use crate::stream::{Handle, RangeResponse, Refusal, ReplicaLogInfo, Subscribe};
use crate::time::Instant;
use crate::trust::{Privilege, ReplicaTrust, TrustTransition};

/// The time after which a request to pass the lead on is repeated.
const HANDOVER_RETRY: Duration = Duration::from_millis(500);
/// How long a leader with a hole tries to repair it before it passes the lead to a whole replica. Most repairs are over
/// sooner, and clients then need no new leader.
pub(super) const RESIGN_AFTER: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Candidacies {
    /// The election parameters for the assignments that are about to arrive.
    elected: Map<PartitionId, ElectionParams>,
    quorums: Map<PartitionId, Quorum>,
    vetoes: Map<PartitionId, Veto>,
    added: BTreeSet<PartitionId>,
    /// The assignments that name this node as leader, of candidates and of leaders that compare.
    leads: Map<Slot, Assignment>,
    /// The candidates. Each has its assignment in `leads`.
    all: BTreeMap<Slot, LeaderCandidate>,
}

#[derive(Debug)]
struct LeaderCandidate {
    elr: Vec<NodeId>,
    /// At most one for each node.
    answers: Vec<HeldSubscription>,
    overdue_at: Instant,
    accepts_loss: bool,
    /// Whether its log is the best, so that it leads once it is repaired.
    is_best: bool,
    /// The request to pass the lead on. It may be granted as long as the partition epoch lasts, so until then the
    /// candidate does not lead.
    handover: Option<Handover>,
    tail: TailCopy,
    pending_veto: Option<PendingVeto>,
}

/// What a candidate makes of the answers so far.
#[must_use]
pub(super) enum Decision {
    /// It waits for answers or records, or for the lead to be passed on.
    Pending,
    /// No replica can lead without a loss.
    Stuck,
    /// Its log is rebuilt, and has to take the epochs of this sound one, whose node may not lead (rule R63).
    Unconfirmed(HeldSubscription),
    /// Its log is the best of these, of which it is the first. [`Candidacies::win`] comes next.
    Best(Vec<ElectionReplica>),
}

/// What becomes of a candidate whose log is the best.
#[must_use]
pub(super) enum Victory {
    /// The other logs show that it is beyond repair, so it has to decide again.
    Revoked,
    /// It has yet to read its producers and transactions, to find room in its journal, or to flush its log.
    Deferred,
    /// It is to take its role, and then to answer the subscriptions that it has held.
    Leads(Box<Assignment>, Vec<HeldSubscription>),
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
    pub fn announce_elections(&mut self, all: Vec<ElectionParams>) {
        self.elected = all.into_iter().map(|elected| (elected.partition, elected)).collect();
    }

    pub fn announce_quorums(&mut self, all: Vec<(PartitionId, Quorum)>) {
        self.quorums = all.into_iter().collect();
    }

    pub fn announce_vetoes(&mut self, all: Vec<(PartitionId, Veto)>) {
        self.vetoes = all.into_iter().collect();
    }

    pub fn announce_added(&mut self, all: Vec<PartitionId>) {
        self.added = all.into_iter().collect();
    }

    /// Gives a replica what was announced for its new assignment.
    pub fn apply_announced(&mut self, assignment: &Assignment, partition: &mut Partition) {
        let id = assignment.partition;
        partition.quorum = self.quorums.remove(&id);
        partition.veto = self.vetoes.remove(&id);
        // A replica that leaves ends the leader epoch, so no new stay begins within one.
        let goes_on = partition.follower().is_some_and(|follower| follower.epoch == assignment.leader_epoch);
        partition.is_added = self.added.remove(&id) && (partition.is_added || !goes_on);
    }

    pub fn forget_announced(&mut self) {
        self.elected.clear();
        self.quorums.clear();
        self.vetoes.clear();
        self.added.clear();
    }

    pub fn slots(&self) -> Vec<Slot> {
        self.all.keys().copied().collect()
    }

    pub fn is_candidate(&self, slot: Slot) -> bool {
        self.all.contains_key(&slot)
    }

    /// Whether the replica is a candidate that leads once it is repaired.
    pub fn is_best(&self, slot: Slot) -> bool {
        self.all.get(&slot).is_some_and(|candidate| candidate.is_best)
    }

    pub fn is_handing_over(&self, slot: Slot) -> bool {
        self.all.get(&slot).is_some_and(|candidate| candidate.handover.is_some())
    }

    pub fn answers(&self, slot: Slot) -> &[HeldSubscription] {
        self.all.get(&slot).map_or(&[], |candidate| &candidate.answers)
    }

    /// Returns the candidate that the subscription `from` has answered.
    pub fn answered_by(&self, from: (ConnId, Handle)) -> Option<Slot> {
        let (&slot, _) =
            self.all.iter().find(|(_, of)| of.answers.iter().any(|answer| answer.id() == from))?;
        Some(slot)
    }

    /// Returns the assignment that names this node as leader.
    pub fn assignment(&self, slot: Slot) -> Option<&Assignment> {
        self.leads.get(&slot)
    }

    pub fn attach(&mut self, slot: Slot, assignment: Option<Assignment>) {
        self.leads.extend(assignment.map(|assignment| (slot, assignment)));
    }

    pub fn detach(&mut self, slot: Slot) {
        self.leads.remove(&slot);
    }

    pub fn unsubscribe(&mut self, conn: ConnId, handle: Handle) {
        for candidate in self.all.values_mut() {
            candidate.answers.retain(|answer| answer.id() != (conn, handle));
        }
    }

    /// Returns the other replicas of a partition that this node is elected to lead.
    pub fn others(&self, slot: Slot) -> impl Iterator<Item = NodeId> {
        self.leads
            .get(&slot)
            .into_iter()
            .flat_map(|a| a.replicas.iter().copied().filter(|node| Some(*node) != a.leader))
    }

    /// Returns whether `assignment` makes the replica a candidate, or leaves it one. With `awaits_history` it has won in
    /// that leader epoch already, and only waits to continue the bucket's history.
    pub fn update(
        &mut self,
        core: &mut ReplicationCore,
        replicas: &mut ReplicaCore,
        slot: Slot,
        assignment: &Assignment,
        awaits_history: bool,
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
                Some(PendingVeto::new(by, partition))
            }
            _ => None,
        };
        // A node that starts leaves every ISR. It returns by catching up, or alone by being elected.
        if assignment.isr.contains(&node)
            && (!is_elected || assignment.isr.len() > 1 || assignment.leader_epoch.0 == 0)
        {
            replicas.change_trust(slot, TrustTransition::InSync);
        }
        let before = self.leads.get(&slot).map(|before| before.leader_epoch);
        if !is_elected || before != Some(assignment.leader_epoch) {
            self.end(core, replicas, slot);
        }
        if !is_elected || !core.peers.compare_logs() {
            return false;
        }
        let (own, partition) = (replicas.log_info(slot), &replicas.partitions[slot]);
        // A lead is passed on by a command that all nodes must know.
        let can_compare = partition.compares && core.peers.all_support_handover();
        let is_doubted =
            !leads && (own.trust.is_suspect() || (can_compare && !own.trust.may(Privilege::Prove)));
        let has_won = partition.veto == Some(Veto::Upheld) || awaits_history;
        let must_compare = (!leads && own.lacks_producer_state)
            || (!has_won && (must_ask || is_doubted || pending_veto.is_some()));
        if must_compare && !self.all.contains_key(&slot) {
            self.begin(core, slot, assignment.partition, pending_veto);
            if own.trust.is_rebuilt() && assignment.replicas.len() > 1 {
                core.log_event(LogLineKind::Rebuilt, format_args!(
                    "{}: this log has lost its checkpoint, so it waits without a limit for the replicas that should have \
                     all committed records; start the nodes that `highwater cluster status` names",
                    replicas.named(assignment.partition)
                ));
            }
        }
        let candidate = self.all.get_mut(&slot);
        let is_candidate = candidate.is_some();
        if let Some(candidate) = candidate {
            candidate.handover.take_if(|handover| handover.partition_epoch < assignment.partition_epoch);
        }
        if is_candidate || assignment.replicas.len() > 1 {
            self.leads.insert(slot, assignment.clone());
        } else {
            self.leads.remove(&slot);
        }
        is_candidate
    }

    fn begin(
        &mut self,
        core: &ReplicationCore,
        slot: Slot,
        partition: PartitionId,
        pending_veto: Option<PendingVeto>,
    ) {
        marks::reach(RareBranch::CandidateStands);
        let elected = self.elected.remove(&partition);
        let (elr, wait) = elected.map_or((Vec::new(), Duration::ZERO), |elected| (elected.elr, elected.wait));
        let wait = if pending_veto.is_some() { VETO_WAIT + 3 * core.slack } else { wait };
        self.stand(slot, LeaderCandidate { pending_veto, ..LeaderCandidate::new(elr, core.now + wait) });
    }

    fn stand(&mut self, slot: Slot, candidate: LeaderCandidate) {
        let before = self.all.insert(slot, candidate);
        assert!(before.is_none(), "a candidate would drop the subscriptions that it holds");
    }

    /// Forgets that the replica was elected.
    pub fn end(&mut self, core: &mut ReplicationCore, replicas: &mut ReplicaCore, slot: Slot) {
        self.leads.remove(&slot);
        replicas.partitions.get_mut(slot).into_iter().for_each(|p| p.repairability.lost.clear());
        core.timers.cancel(ReplicationTimer::Candidate(slot));
        for answer in self.all.remove(&slot).into_iter().flat_map(|candidate| candidate.answers) {
            core.refuse(answer.conn, answer.asked.handle, Refusal::NotLeader);
        }
    }

    /// Returns a subscription as an answer, if it comes from another replica in the epoch in which this one is elected.
    pub fn as_answer(
        &self,
        core: &ReplicationCore,
        slot: Slot,
        conn: ConnId,
        asked: &Subscribe,
        log_info: Option<ReplicaLogInfo>,
    ) -> Option<HeldSubscription> {
        let (assignment, peer) = (self.leads.get(&slot)?, core.streams.peer(conn)?);
        let answer =
            HeldSubscription { node: peer.node, registration: peer.epoch, conn, asked: *asked, log_info };
        (asked.leader_epoch == assignment.leader_epoch && self.others(slot).any(|node| node == peer.node))
            .then_some(answer)
    }

    /// Rather than have committed records truncated, a leader that has added none steps back (rule R37). Returns its
    /// assignment if `answer` makes it a candidate again. The caller then ends its role.
    pub fn step_back(
        &mut self,
        core: &ReplicationCore,
        replicas: &ReplicaCore,
        slot: Slot,
        answer: &HeldSubscription,
    ) -> Option<Assignment> {
        let is_better = answer.log_info.is_some_and(|other| {
            other.log_start < other.log_end && election::lacks_committed(&replicas.log_info(slot), &other)
        });
        let has_added = replicas.partitions[slot].epoch_start() < Some(replicas.partitions[slot].log_end());
        if !is_better || has_added || !core.peers.may_be_successor(answer.node) {
            return None;
        }
        marks::reach(RareBranch::LeaderStepsBack);
        self.stand(slot, LeaderCandidate::new(Vec::new(), core.now));
        Some(self.leads[&slot].clone())
    }

    /// Keeps a subscription waiting, in the place of an earlier one of its node.
    pub fn hold(
        &mut self,
        core: &mut ReplicationCore,
        replicas: &ReplicaCore,
        slot: Slot,
        answer: HeldSubscription,
    ) {
        let answers = &mut self.all.get_mut(&slot).expect("it stands").answers;
        let earlier = answers.extract_if(.., |earlier| earlier.node == answer.node).next();
        assert!(answers.iter().all(|other| other.node != answer.node), "a node has one answer");
        answers.push(answer);
        earlier.into_iter().for_each(|earlier| core.displace(replicas, earlier.id(), answer.conn));
    }

    /// Returns the candidate that waits for records from the subscription `source`, and that subscription.
    fn copier_of(&mut self, source: (ConnId, Handle)) -> Option<(Slot, &mut TailCopy, HeldSubscription)> {
        let (&slot, candidate) =
            self.all.iter_mut().find(|(_, candidate)| candidate.tail.has_asked(source))?;
        let answer = candidate.answers.iter().find(|answer| answer.id() == source)?;
        Some((slot, &mut candidate.tail, *answer))
    }

    /// Passes batches to the candidate that has asked `source` for them. Returns that candidate, if there is one.
    pub fn on_tail(
        &mut self,
        core: &mut ReplicationCore,
        replicas: &mut Replicas,
        source: (ConnId, Handle),
        supply: &RangeResponse,
    ) -> Option<Slot> {
        let (slot, tail, from) = self.copier_of(source)?;
        tail.on_tail(core, replicas, slot, from, supply);
        Some(slot)
    }

    /// Like [`Self::on_tail`], for the answer that the logs diverge.
    pub fn on_tail_diverges(
        &mut self,
        core: &mut ReplicationCore,
        replicas: &mut ReplicaCore,
        source: (ConnId, Handle),
        known: EpochEnd,
    ) -> Option<Slot> {
        let (slot, tail, from) = self.copier_of(source)?;
        tail.on_tail_diverges(core, replicas, slot, from.node, known);
        Some(slot)
    }

    /// Lets a candidate go on with the replicas that have answered.
    pub fn accept_loss(&mut self, slot: Slot) {
        if let Some(candidate) = self.all.get_mut(&slot) {
            candidate.accepts_loss = true;
        }
    }

    /// Whether the replica is a candidate that should give way to a whole replica, now that a repair has failed.
    pub fn should_give_way(&self, now: Instant, slot: Slot, has_no_source: bool) -> bool {
        self.all.get(&slot).is_some_and(|candidate| has_no_source || candidate.overdue_at <= now)
    }

    /// Whether the answers show that a candidate's records from `hole` on were never committed. That takes all other
    /// replicas, and one of the ISR or the ELR among them, since new replicas also lack committed records.
    pub fn is_uncommitted(
        &self,
        core: &ReplicationCore,
        replicas: &ReplicaCore,
        slot: Slot,
        hole: Offset,
    ) -> bool {
        if !self.is_candidate(slot) {
            return false;
        }
        let voters = self.voters(core, replicas, slot);
        let others = &voters[1..];
        let logs: Vec<ReplicaLogInfo> = others.iter().filter_map(|voter| voter.log_info).collect();
        logs.len() == others.len()
            && others.iter().any(|voter| voter.is_eligible)
            && election::is_uncommitted(&replicas.log_info(slot), hole, &logs)
    }

    fn voters(&self, core: &ReplicationCore, replicas: &ReplicaCore, slot: Slot) -> Vec<ElectionReplica> {
        let (assignment, candidate) = (&self.leads[&slot], &self.all[&slot]);
        let node = replicas.partitions[slot].node();
        let elr = replicas.partitions[slot].quorum.as_ref().map_or(&candidate.elr, |quorum| &quorum.elr);
        let log = replicas.log_info(slot);
        let own = ElectionReplica {
            node,
            is_eligible: true,
            is_running: true,
            may_lead: true,
            may_supply: true,
            log_info: Some(log),
        };
        let copies = replicas.partitions[slot].quorum.is_some() || core.peers.all_support_veto();
        // A node that may not lead is never a candidate, so it cannot say itself that its repair has failed.
        let failed = candidate.tail.failed.filter(|_| candidate.overdue_at <= core.now);
        let position = |answer: &HeldSubscription| {
            let mut log = answer.position();
            log.is_beyond_repair |= failed == Some(answer.node) && !core.peers.may_be_successor(answer.node);
            log
        };
        let others = self.others(slot).map(|node| ElectionReplica {
            node,
            is_eligible: assignment.isr.contains(&node) || elr.contains(&node),
            is_running: core.peers.is_running(node),
            may_lead: core.peers.may_be_successor(node),
            may_supply: copies,
            log_info: candidate.answers.iter().find(|answer| answer.node == node).map(position),
        });
        // Older releases could not confirm a rebuilt log.
        let believes = !core.peers.all_support_veto();
        std::iter::once(own)
            .chain(others)
            .map(|voter| if believes { voter.believed() } else { voter })
            .collect()
    }

    fn verdict(
        &self,
        replicas: &ReplicaCore,
        slot: Slot,
        voters: &[ElectionReplica],
        candidate_wait: CandidateWait,
    ) -> ElectionVerdict {
        let Partition { copy, quorum, .. } = &replicas.partitions[slot];
        let floor = copy.as_ref().map_or(Offset::ZERO, |copy| copy.floor);
        let voters: Vec<ElectionReplica> = voters.iter().map(|voter| voter.at_floor(floor)).collect();
        let needed = quorum.as_ref().map_or(1, |quorum| quorum.answers_needed(self.leads[&slot].isr.len()));
        let may_lose =
            quorum.as_ref().is_some_and(|it| it.allows_loss) && candidate_wait == CandidateWait::Overdue;
        match election::decide(&voters, needed, candidate_wait) {
            ElectionVerdict::Wait if may_lose => election::decide(&voters, 1, candidate_wait),
            verdict => verdict,
        }
    }

    /// Returns the best sound log, which corrects the epochs of a rebuilt one that is about to win without a sound holder.
    pub fn corrector(
        &self,
        core: &ReplicationCore,
        replicas: &ReplicaCore,
        slot: Slot,
    ) -> Option<HeldSubscription> {
        let is_uncorrected = replicas.partitions[slot].trust.is_rebuilt() && !self.is_best(slot);
        let can_correct = |answer: &&HeldSubscription| {
            answer.position().trust.may(Privilege::Correct)
                && core.peer_supports(answer.conn, |peer| peer.supports_veto)
        };
        let answers = self.answers(slot).iter().filter(|_| is_uncorrected).filter(can_correct);
        answers
            .max_by_key(|answer| {
                (!answer.position().lacks_producer_state, election::rank(&answer.position()))
            })
            .copied()
    }

    /// Weighs a candidate's answers. If it has heard enough of a better log, it copies that or passes the lead on.
    pub fn decide(&mut self, core: &mut ReplicationCore, replicas: &mut ReplicaCore, slot: Slot) -> Decision {
        let Some(candidate) = self.all.get_mut(&slot).filter(|_| !replicas.is_stopping) else {
            return Decision::Pending;
        };
        // A node whose stream has ended may have restarted with another log.
        candidate.answers.retain(|answer| core.streams.open_peer(answer.conn).is_some());
        if let Some(handover) = candidate.handover {
            hand_over(core, slot, handover);
            return Decision::Pending;
        }
        let candidate_wait = match candidate.accepts_loss {
            true => CandidateWait::Ended,
            false if core.now >= candidate.overdue_at => CandidateWait::Overdue,
            false => CandidateWait::Waiting,
        };
        if candidate_wait == CandidateWait::Waiting {
            core.timers.set(ReplicationTimer::Candidate(slot), candidate.overdue_at);
        }
        let pending_veto = candidate.pending_veto;
        let mut voters = self.voters(core, replicas, slot);
        if let Some(pending_veto) = pending_veto {
            let answers = self.answers(slot);
            if candidate_wait == CandidateWait::Waiting
                && !pending_veto.is_answered(&core.peers, self.others(slot), answers)
            {
                return Decision::Pending;
            }
            if let Some(answer) = pending_veto.successor(&core.peers, &replicas.partitions[slot], answers) {
                marks::reach(RareBranch::VetoUpheld);
                self.pass_lead(core, replicas, slot, answer, HandoverReason::VetoUpheld);
                return Decision::Pending;
            }
            marks::reach(RareBranch::VetoOverruled);
            // What the other history has deleted or compacted says nothing about this one.
            if pending_veto.has_led() {
                voters.truncate(1);
                return Decision::Best(voters);
            }
        }
        let verdict = self.verdict(replicas, slot, &voters, candidate_wait);
        tracing::debug!("{}: {verdict:?} of {voters:?}", replicas.named(replicas.partitions[slot].id));
        let candidate = self.all.get_mut(&slot).expect("it was just found");
        let best = match verdict {
            ElectionVerdict::Best(node) if node == voters[0].node => return Decision::Best(voters),
            ElectionVerdict::Best(node) => {
                candidate.answers.iter().find(|answer| answer.node == node).copied()
            }
            ElectionVerdict::Wait | ElectionVerdict::Stuck => None,
        };
        candidate.is_best = false;
        let Some(best) = best else {
            return if verdict == ElectionVerdict::Stuck { Decision::Stuck } else { Decision::Pending };
        };
        let partition = &replicas.partitions[slot];
        let (is_rebuilt, may_lead) = (partition.trust.is_rebuilt(), core.peers.may_be_successor(best.node));
        if is_rebuilt
            && !may_lead
            && best.position().trust.may(Privilege::Correct)
            && core.peers.all_support_veto()
        {
            return Decision::Unconfirmed(best);
        }
        // A replica that is no holder may not have flushed the committed records. It replaces only a log that lacks some.
        let may_replace = voters.iter().any(|voter| voter.node == best.node && voter.is_eligible)
            || election::lacks_committed(&replicas.log_info(slot), &best.position());
        let prefers_copy = partition.quorum.is_some() || (!may_replace && core.peers.all_support_veto());
        let copies = !may_lead || (prefers_copy && !is_rebuilt && candidate_wait != CandidateWait::Ended);
        if (copies && candidate.tail.ask(core, replicas, slot, &mut candidate.answers, best))
            || !core.peers.is_running(best.node)
        {
            return Decision::Pending;
        }
        // Otherwise a successor that is suspect too would wait for the operator again.
        if candidate_wait == CandidateWait::Ended {
            replicas.change_trust(slot, TrustTransition::LossAcceptedOnHandover);
        }
        marks::reach(RareBranch::CandidatePassesLead);
        self.pass_lead(core, replicas, slot, best, HandoverReason::Successor);
        Decision::Pending
    }

    fn pass_lead(
        &mut self,
        core: &mut ReplicationCore,
        replicas: &ReplicaCore,
        slot: Slot,
        to: HeldSubscription,
        reason: HandoverReason,
    ) {
        let Assignment { partition, leader_epoch, partition_epoch, .. } = self.leads[&slot];
        let request = Handover::new(partition, (leader_epoch, partition_epoch), (to.node, to.registration));
        let handover = Handover { reason, ..request };
        let before = self.all.get_mut(&slot).expect("it stands").handover.replace(handover);
        assert!(before.is_none(), "a candidate names one successor in a partition epoch");
        let (name, end) = (replicas.named(partition), replicas.partitions[slot].log_end());
        let rebuilt =
            if replicas.partitions[slot].trust.is_rebuilt() { " and has lost its checkpoint" } else { "" };
        core.log_event(LogLineKind::Compared, format_args!(
            "{name}: passing the lead to node {}, whose log ends at {} and is better than this one, which ends at {end}{rebuilt}",
            to.node, to.asked.offset
        ));
        hand_over(core, slot, handover);
    }

    /// Ends a candidacy after [`Decision::Best`], unless the log is not fit to lead yet.
    pub fn win(
        &mut self,
        core: &mut ReplicationCore,
        replicas: &mut ReplicaCore,
        slot: Slot,
        voters: &[ElectionReplica],
    ) -> Victory {
        assert_eq!(voters[0].node, replicas.partitions[slot].node(), "the candidate is the first voter");
        assert!(!self.is_handing_over(slot), "a candidate does not lead while its handover may be granted");
        self.all.get_mut(&slot).expect("it stands").is_best = true;
        // This log may have lost a deletion that was acknowledged.
        let deleted =
            voters.iter().filter_map(|voter| Some(voter.log_info?.log_start)).fold(Offset::ZERO, Offset::max);
        let partition = &replicas.partitions[slot];
        let start = deleted.min(partition.log_end());
        if start > partition.log_start() && !replicas.adopt_peer_log_start(slot, start) {
            core.timers.set(ReplicationTimer::Candidate(slot), core.now + JOURNAL_RETRY);
            return Victory::Deferred;
        }
        // The checkpoint that said which tombstones the log lacks may be lost.
        let cleaned =
            voters.iter().filter_map(|voter| Some(voter.log_info?.cleaned)).fold(Offset::ZERO, Offset::max);
        if replicas.has_lost_tombstones(slot, cleaned)
            && !std::mem::replace(&mut replicas.partitions[slot].repairability.is_beyond_repair, true)
        {
            return Victory::Revoked;
        }
        let partition = &mut replicas.partitions[slot];
        partition.removal.on_removed(cleaned.min(partition.log_end()));
        if partition.derived_end().is_some() {
            return Victory::Deferred;
        }
        // Without a quorum it is the only member of the ISR, which has all committed records on its disk.
        let is_stored = partition.ends().of(partition.durability()) == partition.log_end();
        if !is_stored && partition.quorum.is_none() {
            core.after_flush.insert((replicas.storage.last_marker(), slot));
            return Victory::Deferred;
        }
        let is_confirmed = self.verdict(replicas, slot, voters, CandidateWait::Waiting)
            == ElectionVerdict::Best(voters[0].node);
        let candidate = self.all.remove(&slot).expect("it stands");
        core.timers.cancel(ReplicationTimer::Candidate(slot));
        let assignment = self.leads[&slot].clone();
        assert_eq!(assignment.leader, Some(voters[0].node), "only an elected replica stands");
        if voters.len() > 1 && !is_confirmed {
            marks::reach(RareBranch::CandidateLeadsUnconfirmed);
            let name = replicas.named(assignment.partition);
            core.log_event(LogLineKind::Uncompared, format_args!(
                "{name}: leading although too few replicas have confirmed this log; what it may lack is lost"
            ));
        }
        replicas.partitions[slot].repairability.lost.clear();
        replicas.change_trust(
            slot,
            if candidate.accepts_loss { TrustTransition::WonByOperator } else { TrustTransition::Won },
        );
        Victory::Leads(Box::new(assignment), candidate.answers)
    }

    /// Makes a leader a candidate that asks for a new epoch, if no follower has reached its `hole`, which would stop them
    /// all (rule R43). Returns its assignment then. The caller ends its role, and truncates its log.
    pub fn resign_to_truncate(
        &mut self,
        core: &mut ReplicationCore,
        leading: &Leading,
        replicas: &ReplicaCore,
        slot: Slot,
        hole: Offset,
    ) -> Option<Assignment> {
        let partition = &replicas.partitions[slot];
        let (node, end) = (partition.node(), partition.log_end());
        let others: Vec<ReplicaLogInfo> = leading.log_infos(slot).map(|(_, log)| log).collect();
        let (assignment, own) = (self.leads.get(&slot)?, core.peers.status(node)?);
        if assignment.config.isr_min < 2
            || others.len() + 1 < assignment.replicas.len()
            || !core.peers.may_be_successor(node)
            || !election::is_uncommitted(&replicas.log_info(slot), hole, &others)
        {
            return None;
        }
        marks::reach(RareBranch::UncommittedHoleTruncated);
        let name = replicas.named(assignment.partition);
        tracing::warn!(
            "{name}: truncating from {end} to {hole}, where this log is damaged; none of that was committed"
        );
        // An offset is given out once in a leader epoch, so this replica asks for the next one.
        let epochs = (assignment.leader_epoch, assignment.partition_epoch);
        let handover = Handover::new(assignment.partition, epochs, (node, own.epoch));
        let candidate =
            LeaderCandidate { handover: Some(handover), ..LeaderCandidate::new(Vec::new(), core.now) };
        self.all.insert(slot, candidate);
        hand_over(core, slot, handover);
        Some(assignment.clone())
    }

    /// Passes the lead to a whole member of the ISR, if this replica still has a hole (rule R41).
    pub fn resign_if_damaged(
        &self,
        core: &mut ReplicationCore,
        leading: &Leading,
        replicas: &ReplicaCore,
        slot: Slot,
    ) {
        let Some(assignment) = self.leads.get(&slot) else { return };
        if !replicas.partitions[slot].is_leader() || !replicas.log_info(slot).has_holes {
            return;
        }
        let successor = leading.log_infos(slot).find(|(of, log)| {
            assignment.isr.contains(&of.node) && log.is_whole() && core.peers.may_be_successor(of.node)
        });
        if let Some(to) = successor.and_then(|(of, _)| Some((of.node, core.streams.peer(of.conn)?.epoch))) {
            marks::reach(RareBranch::LeaderResigns);
            let epochs = (assignment.leader_epoch, assignment.partition_epoch);
            core.request_handover(Handover::new(assignment.partition, epochs, to));
        }
        core.timers.set(ReplicationTimer::Resign(slot), core.now + RESIGN_AFTER);
    }
}

fn hand_over(core: &mut ReplicationCore, slot: Slot, handover: Handover) {
    core.request_handover(handover);
    core.timers.set(ReplicationTimer::Candidate(slot), core.now + HANDOVER_RETRY);
}
