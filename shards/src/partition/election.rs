//! Decides whether an elected replica that is unproven may lead, from what the other replicas say of their logs (rules
//! R33 to R35). This module is pure.
//!
//! The controller elects by the ISR and the ELR, which say who had all committed records. They cannot say who still has
//! them, and neither can a replica itself: a journal that lost its end looks like one whose last write was torn. One
//! damaged node is outvoted as soon as two of them have answered.

use crate::ids::{NodeId, Offset};
use crate::stream::ReplicaLogInfo;

/// One replica of the partition, as the elected one sees it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ElectionReplica {
    pub node: NodeId,
    /// Whether it is in the ISR or the ELR.
    pub is_eligible: bool,
    /// Whether its node is neither fenced nor stopping.
    pub is_running: bool,
    pub may_lead: bool,
    /// What it has said in this leader epoch. It takes no records of earlier leaders any more.
    pub log_info: Option<ReplicaLogInfo>,
}

impl ElectionReplica {
    /// Leaves out what its log says is deleted or committed only up to a mirror's `floor`. A log that ends before the
    /// floor lacks nothing there, since it is restarted at the floor before it leads (rule R73).
    pub fn above_floor(self, floor: Offset) -> Self {
        let above = |offset: Offset| if offset > floor { offset } else { Offset::ZERO };
        let log_info = self.log_info.map(|log| ReplicaLogInfo {
            log_start: above(log.log_start),
            high_watermark: above(log.high_watermark),
            ..log
        });
        Self { log_info, ..self }
    }
}

/// How long the elected replica has waited for answers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum CandidateWait {
    Waiting,
    /// Long enough to go on with one eligible replica that knows of no damage.
    Overdue,
    /// An operator has said to go on with what there is.
    Ended,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ElectionVerdict {
    /// More answers are needed.
    Wait,
    /// This replica has the best log.
    Best(NodeId),
    /// No further answer can help, and committed records may be lost.
    Stuck,
}

/// Whether `log` is known to lack records that `other` has seen committed.
pub(crate) fn lacks_committed(log: &ReplicaLogInfo, other: &ReplicaLogInfo) -> bool {
    // With records of a later epoch, it has taken another way after a loss that was accepted.
    log.log_end < other.log_start
        || (log.log_end < other.high_watermark && log.last_epoch <= other.last_epoch)
}

/// Whether a leader's records from `hole` on cannot have been committed, if that takes two replicas (rule R43).
pub(crate) fn is_uncommitted(own: &ReplicaLogInfo, hole: Offset, others: &[ReplicaLogInfo]) -> bool {
    let may_have_lost_it =
        |log: &ReplicaLogInfo| log.is_suspect && log.relinquished_end.is_none_or(|end| end > hole);
    let lacks_it = |log: &ReplicaLogInfo| log.log_end <= hole && !may_have_lost_it(log);
    own.high_watermark <= hole && !others.is_empty() && others.iter().all(lacks_it)
}

/// Chooses the replica with the best log. `voters` begins with the elected replica.
pub(crate) fn decide(voters: &[ElectionReplica], candidate_wait: CandidateWait) -> ElectionVerdict {
    let accepts_loss = candidate_wait == CandidateWait::Ended;
    if !accepts_loss && !has_enough_answers(voters, candidate_wait) {
        return wait_if_possible(voters);
    }

    // A whole eligible log has all that is committed, so the hole of a longer one may lie in records that are not.
    let has_whole = eligible_answers(voters).any(|(voter, log)| voter.may_lead && is_whole(voters, &log));
    let contenders =
        answers(voters).filter(|(voter, log)| voter.may_lead && !(log.is_beyond_repair && has_whole));

    // Reversed, so that the first of equal logs wins.
    let best = contenders.rev().max_by_key(|(_, log)| {
        let has_committed = !lacks_any_committed(voters, log);
        (has_committed, log.joined, log.log_end, !log.lacks_producer_state)
    });
    let Some((best, log)) = best else {
        return ElectionVerdict::Stuck;
    };

    let is_outranked =
        answers(voters).any(|(_, other)| (other.joined, other.log_end) > (log.joined, log.log_end));
    let may_lose_records = lacks_any_committed(voters, &log) || (log.is_suspect && is_outranked);
    if may_lose_records && !accepts_loss {
        return ElectionVerdict::Stuck;
    }
    if !best.is_running {
        return ElectionVerdict::Wait;
    }
    ElectionVerdict::Best(best.node)
}

fn has_enough_answers(voters: &[ElectionReplica], candidate_wait: CandidateWait) -> bool {
    if count_eligible_logs(voters, |log| log.is_proven) > 0 || all_answered_and_one_is_undamaged(voters) {
        return true;
    }
    if count_eligible_logs(voters, |log| !log.is_suspect) == 0 {
        return false;
    }

    let has_two = has_spare_answer(voters, 1);
    has_two || candidate_wait == CandidateWait::Overdue
}

/// Like [`decide`], for a partition that commits by quorum: only among `needed` eligible replicas is one sure to have a
/// committed record (rule R49). So no log but the best will do, even if that is on a node that cannot lead.
pub(crate) fn decide_by_quorum(
    voters: &[ElectionReplica],
    needed: usize,
    candidate_wait: CandidateWait,
) -> ElectionVerdict {
    if candidate_wait == CandidateWait::Ended {
        return decide(voters, candidate_wait);
    }

    let has_proven_quorum = count_eligible_logs(voters, |log| log.is_proven) >= needed;
    let has_undamaged_quorum = count_eligible_logs(voters, |log| !log.is_suspect) >= needed;
    let may_stop_waiting = has_spare_answer(voters, needed) || candidate_wait == CandidateWait::Overdue;
    let is_enough = has_proven_quorum
        || (has_undamaged_quorum && may_stop_waiting)
        || all_answered_and_one_is_undamaged(voters);
    if !is_enough {
        return wait_if_possible(voters);
    }

    let usable_logs = count_eligible_logs(voters, |log| !log.is_suspect && !log.is_beyond_repair);
    let has_whole = usable_logs >= needed && eligible_answers(voters).any(|(_, log)| is_whole(voters, &log));

    // Other replicas can only add records that are not committed, unless a disk has lost some.
    let needs_others =
        !has_proven_quorum || eligible_answers(voters).any(|(_, log)| log.lacks_producer_state);
    let is_contender = |voter: &ElectionReplica, log: &ReplicaLogInfo| {
        (voter.is_eligible || needs_others) && !(log.is_beyond_repair && has_whole)
    };
    let contenders = answers(voters).filter(|(voter, log)| is_contender(voter, log));

    let best = contenders.rev().max_by_key(|(voter, log)| {
        let has_committed = !lacks_any_committed(voters, log);
        let position = (log.joined, log.log_end);
        let can_lead_now = voter.may_lead && voter.is_running;
        (has_committed, position, !log.lacks_producer_state, can_lead_now)
    });
    let Some((best, best_log)) = best else {
        return ElectionVerdict::Stuck;
    };
    if lacks_any_committed(voters, &best_log) {
        return ElectionVerdict::Stuck;
    }

    if let Some((elected, own_log)) = answers(voters).next()
        && is_contender(elected, &own_log)
        && has_all_records_of(&own_log, &best_log)
    {
        return ElectionVerdict::Best(elected.node);
    }
    ElectionVerdict::Best(best.node)
}

/// Like [`decide_by_quorum`], with a mirror's `floor`. An elected log that is empty at the floor already is what a best
/// log that ends before it would become (rule R73). It can copy nothing from that log, whose node may be unable to lead.
pub(crate) fn decide_by_quorum_at_floor(
    voters: &[ElectionReplica],
    needed: usize,
    candidate_wait: CandidateWait,
    floor: Offset,
) -> ElectionVerdict {
    let above: Vec<ElectionReplica> = voters.iter().map(|voter| voter.above_floor(floor)).collect();
    let is_restarted = voters[0].log_info.is_some_and(|own| own.log_start == floor && own.log_end == floor);
    let ends_before = |node| answers(voters).any(|(voter, log)| voter.node == node && log.log_end < floor);
    match decide_by_quorum(&above, needed, candidate_wait) {
        ElectionVerdict::Best(node) if is_restarted && ends_before(node) => {
            ElectionVerdict::Best(voters[0].node)
        }
        verdict => verdict,
    }
}

/// Returns the replicas that have answered, each with its log.
fn answers(
    voters: &[ElectionReplica],
) -> impl DoubleEndedIterator<Item = (&ElectionReplica, ReplicaLogInfo)> {
    voters.iter().filter_map(|voter| Some((voter, voter.log_info?)))
}

fn eligible_answers(voters: &[ElectionReplica]) -> impl Iterator<Item = (&ElectionReplica, ReplicaLogInfo)> {
    answers(voters).filter(|(voter, _)| voter.is_eligible)
}

fn count_eligible_logs(voters: &[ElectionReplica], predicate: fn(&ReplicaLogInfo) -> bool) -> usize {
    eligible_answers(voters).filter(|(_, log)| predicate(log)).count()
}

fn all_answered(voters: &[ElectionReplica]) -> bool {
    voters.iter().all(|voter| voter.log_info.is_some())
}

fn all_answered_and_one_is_undamaged(voters: &[ElectionReplica]) -> bool {
    all_answered(voters) && answers(voters).any(|(_, log)| !log.is_suspect)
}

/// Whether there are more than `needed` answers. One more outvotes a replica that has lost records without knowing it.
fn has_spare_answer(voters: &[ElectionReplica], needed: usize) -> bool {
    let eligible_voters = voters.iter().filter(|voter| voter.is_eligible).count();
    if eligible_voters > needed {
        return eligible_answers(voters).count() > needed;
    }

    // Without an ELR, any replica may have been in the ISR until the nodes went down one after the other.
    let all_running_answered = voters.iter().all(|voter| voter.log_info.is_some() || !voter.is_running);
    all_running_answered && answers(voters).count() > needed
}

/// Returns the verdict for answers that do not suffice.
fn wait_if_possible(voters: &[ElectionReplica]) -> ElectionVerdict {
    if all_answered(voters) { ElectionVerdict::Stuck } else { ElectionVerdict::Wait }
}

/// Whether `log` is known to lack records that any replica has seen committed.
fn lacks_any_committed(voters: &[ElectionReplica], log: &ReplicaLogInfo) -> bool {
    answers(voters).any(|(_, other)| lacks_committed(log, &other))
}

fn is_whole(voters: &[ElectionReplica], log: &ReplicaLogInfo) -> bool {
    let is_damaged = log.is_suspect || log.lacks_producer_state || log.is_beyond_repair;
    !is_damaged && !lacks_any_committed(voters, log)
}

/// A log that ends in the same epoch as `other`, and no earlier, has all its records.
fn has_all_records_of(log: &ReplicaLogInfo, other: &ReplicaLogInfo) -> bool {
    if log.last_epoch != other.last_epoch || log.lacks_producer_state != other.lacks_producer_state {
        return false;
    }
    log.log_end == other.log_end || (log.log_end > other.log_end && log.last_epoch.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::LeaderEpoch;

    fn log(joined: u32, log_end: u64) -> ReplicaLogInfo {
        let epoch = Some(LeaderEpoch(joined));
        ReplicaLogInfo {
            joined: epoch,
            last_epoch: epoch,
            log_end: Offset(log_end),
            ..ReplicaLogInfo::default()
        }
    }

    fn suspect(log: ReplicaLogInfo) -> Option<ReplicaLogInfo> {
        Some(ReplicaLogInfo { is_suspect: true, ..log })
    }

    /// Nodes 1 and 2 are eligible, and node 1 is elected.
    fn voters(logs: [Option<ReplicaLogInfo>; 3]) -> Vec<ElectionReplica> {
        let voter = |(node, log_info): (u32, Option<ReplicaLogInfo>)| ElectionReplica {
            node: NodeId(node),
            is_eligible: node < 3,
            is_running: log_info.is_some(),
            may_lead: true,
            log_info,
        };
        (1..).zip(logs).map(voter).collect()
    }

    fn verdict(logs: [Option<ReplicaLogInfo>; 3], candidate_wait: CandidateWait) -> ElectionVerdict {
        decide(&voters(logs), candidate_wait)
    }

    fn best(node: u32) -> ElectionVerdict {
        ElectionVerdict::Best(NodeId(node))
    }

    #[test]
    fn two_eligible_replicas_must_answer_and_the_longest_log_wins() {
        let (short, long) = (Some(log(1, 500)), Some(log(1, 1000)));
        assert_eq!(verdict([short, None, None], CandidateWait::Waiting), ElectionVerdict::Wait);
        assert_eq!(verdict([short, None, Some(log(1, 700))], CandidateWait::Waiting), ElectionVerdict::Wait);
        assert_eq!(verdict([short, long, None], CandidateWait::Waiting), best(2));
        assert_eq!(verdict([long, long, long], CandidateWait::Waiting), best(1));
        assert_eq!(verdict([short, short, long], CandidateWait::Waiting), best(3));
    }

    #[test]
    fn the_joined_epoch_outranks_the_epoch_of_the_last_record() {
        let joined = ReplicaLogInfo { joined: Some(LeaderEpoch(3)), ..log(1, 10) };
        assert_eq!(verdict([Some(log(2, 12)), Some(joined), None], CandidateWait::Waiting), best(2));
    }

    #[test]
    fn by_quorum_a_log_restarted_at_the_floor_does_not_wait_for_one_that_ends_before_it() {
        let floor = Offset(15);
        let restarted =
            ReplicaLogInfo { log_start: floor, high_watermark: floor, last_epoch: None, ..log(1, 15) };
        let mut all = voters([suspect(restarted), Some(log(2, 10)), Some(log(2, 10))]);
        (all[1].may_lead, all[2].may_lead) = (false, false);
        assert_eq!(decide_by_quorum_at_floor(&all, 2, CandidateWait::Overdue, floor), best(1));
        all[1].log_info = Some(log(3, 20));
        assert_eq!(decide_by_quorum_at_floor(&all, 2, CandidateWait::Overdue, floor), best(2));
    }

    #[test]
    fn a_proven_eligible_replica_ends_the_wait() {
        let proven = Some(ReplicaLogInfo { is_proven: true, ..log(1, 9) });
        assert_eq!(verdict([proven, None, None], CandidateWait::Waiting), best(1));
        assert_eq!(verdict([Some(log(1, 9)), None, proven], CandidateWait::Waiting), ElectionVerdict::Wait);
    }

    #[test]
    fn after_the_wait_only_a_replica_that_knows_of_no_damage_goes_on_alone() {
        assert_eq!(verdict([Some(log(1, 9)), None, None], CandidateWait::Overdue), best(1));
        assert_eq!(
            verdict([suspect(log(1, 9)), None, Some(log(1, 5))], CandidateWait::Overdue),
            ElectionVerdict::Wait
        );
        assert_eq!(verdict([suspect(log(1, 9)), None, None], CandidateWait::Ended), best(1));
    }

    #[test]
    fn if_all_know_of_damage_an_operator_must_accept_the_loss() {
        let all = [suspect(log(1, 5)), suspect(log(1, 9)), suspect(log(1, 7))];
        assert_eq!(verdict(all, CandidateWait::Overdue), ElectionVerdict::Stuck);
        assert_eq!(verdict(all, CandidateWait::Ended), best(2));
    }

    #[test]
    fn without_an_elr_all_running_replicas_are_heard() {
        let mut all = voters([Some(log(1, 5)), Some(log(1, 7)), None]);
        (all[1].is_eligible, all[2].is_running) = (false, true);
        assert_eq!(decide(&all, CandidateWait::Waiting), ElectionVerdict::Wait);
        all[2].is_running = false;
        assert_eq!(decide(&all, CandidateWait::Waiting), best(2));
    }

    #[test]
    fn a_log_that_ends_below_what_another_saw_committed_loses_unless_it_has_gone_on() {
        let committed = Some(ReplicaLogInfo { high_watermark: Offset(1000), ..log(1, 1000) });
        let idle = ReplicaLogInfo { joined: Some(LeaderEpoch(4)), ..log(1, 500) };
        assert_eq!(verdict([Some(idle), committed, None], CandidateWait::Waiting), best(2));
        assert_eq!(verdict([Some(log(4, 600)), committed, None], CandidateWait::Waiting), best(1));
    }

    #[test]
    fn records_that_no_other_replica_has_reached_are_uncommitted() {
        let own = |committed| ReplicaLogInfo { high_watermark: Offset(committed), ..log(2, 9) };
        assert!(is_uncommitted(&own(5), Offset(5), &[log(2, 5), log(1, 3)]));
        assert!(!is_uncommitted(&own(5), Offset(5), &[log(2, 6), log(1, 3)]));
        assert!(!is_uncommitted(&own(6), Offset(5), &[log(2, 5), log(2, 5)]));
        assert!(!is_uncommitted(&own(5), Offset(5), &[suspect(log(2, 5)).unwrap()]));
        assert!(!is_uncommitted(&own(5), Offset(5), &[]));
        let gave_up =
            |end| ReplicaLogInfo { is_suspect: true, relinquished_end: Some(Offset(end)), ..log(2, 5) };
        assert!(is_uncommitted(&own(5), Offset(5), &[gave_up(5)]));
        assert!(!is_uncommitted(&own(5), Offset(5), &[gave_up(6)]));
    }

    #[test]
    fn a_better_log_that_cannot_lead_blocks_only_a_known_loss() {
        let mut all = voters([Some(log(1, 5)), Some(log(1, 7)), None]);
        all[1].may_lead = false;
        assert_eq!(decide(&all, CandidateWait::Waiting), best(1));
        all[0].log_info = suspect(log(1, 5));
        assert_eq!(decide(&all, CandidateWait::Waiting), ElectionVerdict::Stuck);
    }
}
