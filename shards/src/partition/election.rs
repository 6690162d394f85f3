//! Decides whether an elected replica that is unproven may lead, from what the other replicas say of their logs (rules
//! R33 to R35, R49 and R63). This module is pure.
//!
//! The controller elects by the ISR and the ELR, which say who had all committed records. They cannot say who still has
//! them, and neither can a replica itself: a journal that lost its end looks like one whose last write was torn. One
//! damaged node is outvoted as soon as two of them have answered.

use crate::ids::{LeaderEpoch, NodeId, Offset};
use crate::stream::ReplicaLogInfo;
use crate::trust::Privilege;

/// One replica of the partition, as the elected one sees it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ElectionReplica {
    pub node: NodeId,
    /// Whether it is in the ISR or the ELR.
    pub is_eligible: bool,
    /// Whether its node is neither fenced nor stopping.
    pub is_running: bool,
    pub may_lead: bool,
    /// Whether the elected replica can copy the end of its log (rule R50).
    pub may_supply: bool,
    /// What it has said in this leader epoch. It takes no records of earlier leaders any more.
    pub log_info: Option<ReplicaLogInfo>,
}

impl ElectionReplica {
    /// Returns the replica as it would lead a mirror's copy. A log that ends before the `floor` is restarted there, so it
    /// lacks nothing that others have deleted or committed up to the floor (rule R73).
    pub fn at_floor(self, floor: Offset) -> Self {
        let above = |offset: Offset| if offset > floor { offset } else { Offset::ZERO };
        let log_info = self.log_info.map(|log| ReplicaLogInfo {
            log_start: above(log.log_start),
            high_watermark: above(log.high_watermark),
            log_end: log.log_end.max(floor),
            last_epoch: log.last_epoch.filter(|_| log.log_end >= floor),
            ..log
        });
        Self { log_info, ..self }
    }

    /// Returns the replica with a rebuilt log's guess taken for the truth.
    pub fn believed(self) -> Self {
        Self {
            log_info: self.log_info.map(|log| ReplicaLogInfo { trust: log.trust.believed(), ..log }),
            ..self
        }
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
    let may_have_lost_it = |log: &ReplicaLogInfo| {
        !log.trust.may(Privilege::Vouch) && log.relinquished_end.is_none_or(|end| end > hole)
    };
    let lacks_it = |log: &ReplicaLogInfo| log.log_end <= hole && !may_have_lost_it(log);
    own.high_watermark <= hole && !others.is_empty() && others.iter().all(lacks_it)
}

/// Chooses the replica with the best log. `voters` begins with the elected replica.
///
/// Only among `needed` holders is one sure to have each committed record. That is one if the whole ISR commits.
pub(crate) fn decide(voters: &[ElectionReplica], needed: usize, wait: CandidateWait) -> ElectionVerdict {
    let accepts_loss = wait == CandidateWait::Ended;
    let believes_guesses = accepts_loss || !may_have_sound_holder(voters);
    let voters = &Vec::from_iter(voters.iter().map(|&it| if believes_guesses { it.believed() } else { it }));
    if !accepts_loss && !has_enough_answers(voters, needed, wait) {
        return if all_answered(voters) { ElectionVerdict::Stuck } else { ElectionVerdict::Wait };
    }

    // Whole holders have all that is committed, so the hole of a longer log may lie in records that are not.
    let usable_logs = count_holders(voters, |log| log.trust.may(Privilege::Vouch) && !log.is_beyond_repair);
    let has_whole = (usable_logs >= needed || accepts_loss)
        && eligible_answers(voters).any(|(voter, log)| voter.may_lead && is_whole(voters, &log));
    // Other replicas can only add records that are not committed, unless a disk has lost some.
    let needs_others = count_holders(voters, |log| log.trust.may(Privilege::Prove)) < needed
        || eligible_answers(voters).any(|(_, log)| log.lacks_producer_state)
        || eligible_answers(voters).all(|(_, log)| lacks_any_committed(voters, &log))
        || accepts_loss;
    let is_within_reach = |voter: &ElectionReplica| voter.may_lead || (voter.may_supply && !accepts_loss);
    let is_contender = |voter: &ElectionReplica, log: &ReplicaLogInfo| {
        log.trust.may(Privilege::Contend)
            && is_within_reach(voter)
            && (voter.is_eligible || needs_others)
            && !(log.is_beyond_repair && has_whole)
    };

    // Reversed, so that the first of equal logs wins.
    let contenders = answers(voters).filter(|(voter, log)| is_contender(voter, log));
    let best = contenders.rev().max_by_key(|(voter, log)| {
        let has_committed = !lacks_any_committed(voters, log);
        let can_lead = voter.may_lead && voter.is_running;
        (has_committed, rank(log), !log.lacks_producer_state, can_lead, voter.is_eligible)
    });
    let Some((best, best_log)) = best else { return ElectionVerdict::Stuck };
    let is_outranked =
        answers(voters).any(|(voter, log)| !is_within_reach(voter) && rank(&log) > rank(&best_log));
    let may_lose_records =
        lacks_any_committed(voters, &best_log) || (best_log.trust.is_suspect() && is_outranked);
    if may_lose_records && !accepts_loss {
        return ElectionVerdict::Stuck;
    }

    let (elected, own_log) = answers(voters).next().expect("the elected replica knows its log");
    // A log that has yet to be read again waits for that only if the better one cannot take over.
    let is_as_ready = own_log.lacks_producer_state == best_log.lacks_producer_state
        || (own_log.lacks_producer_state && !best.may_lead);
    let is_enough = is_contender(elected, &own_log) && is_as_ready && has_all_records_of(&own_log, &best_log);
    ElectionVerdict::Best(if is_enough { elected.node } else { best.node })
}

/// Whether a holder is sound, or has not answered. A rebuilt log has no say then (rule R63).
fn may_have_sound_holder(voters: &[ElectionReplica]) -> bool {
    let is_sound =
        |log: ReplicaLogInfo| log.trust.may(Privilege::Vouch) && !lacks_any_committed(voters, &log);
    voters.iter().any(|voter| voter.is_eligible && voter.log_info.is_none_or(is_sound))
}

fn has_enough_answers(voters: &[ElectionReplica], needed: usize, wait: CandidateWait) -> bool {
    let may_stop_waiting = has_spare_answer(voters, needed) || wait == CandidateWait::Overdue;
    count_holders(voters, |log| log.trust.may(Privilege::Prove)) >= needed
        || (count_holders(voters, |log| log.trust.may(Privilege::Vouch)) >= needed && may_stop_waiting)
        || (all_answered(voters) && answers(voters).any(|(_, log)| log.trust.may(Privilege::Vouch)))
}

/// Orders logs by rule R35.
pub(crate) fn rank(log: &ReplicaLogInfo) -> (Option<LeaderEpoch>, Offset) {
    (log.joined, log.log_end)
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

fn count_holders(voters: &[ElectionReplica], predicate: fn(&ReplicaLogInfo) -> bool) -> usize {
    eligible_answers(voters).filter(|(_, log)| predicate(log)).count()
}

fn all_answered(voters: &[ElectionReplica]) -> bool {
    voters.iter().all(|voter| voter.log_info.is_some())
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

/// Whether `log` is known to lack records that any replica has seen committed.
fn lacks_any_committed(voters: &[ElectionReplica], log: &ReplicaLogInfo) -> bool {
    answers(voters).any(|(_, other)| lacks_committed(log, &other))
}

fn is_whole(voters: &[ElectionReplica], log: &ReplicaLogInfo) -> bool {
    let is_damaged = !log.trust.may(Privilege::Vouch) || log.lacks_producer_state || log.is_beyond_repair;
    !is_damaged && !lacks_any_committed(voters, log)
}

/// A log that ends in the same epoch as `other`, and no earlier, has all its records. So has an empty one at its end,
/// which has deleted them.
fn has_all_records_of(log: &ReplicaLogInfo, other: &ReplicaLogInfo) -> bool {
    if log.last_epoch != other.last_epoch {
        return [log.log_start, log.log_end] == [other.log_end; 2];
    }
    log.log_end == other.log_end || (log.log_end > other.log_end && log.last_epoch.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trust::{Doubt, ReplicaTrust};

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
        Some(ReplicaLogInfo { trust: ReplicaTrust::Unproven(Doubt::Damaged), ..log })
    }

    fn rebuilt(log: ReplicaLogInfo) -> Option<ReplicaLogInfo> {
        Some(ReplicaLogInfo { trust: ReplicaTrust::Rebuilt(Doubt::Restarted), ..log })
    }

    /// Nodes 1 and 2 are eligible, and node 1 is elected.
    fn voters(logs: [Option<ReplicaLogInfo>; 3]) -> Vec<ElectionReplica> {
        let voter = |(node, log_info): (u32, Option<ReplicaLogInfo>)| ElectionReplica {
            node: NodeId(node),
            is_eligible: node < 3,
            is_running: log_info.is_some(),
            may_lead: true,
            may_supply: false,
            log_info,
        };
        (1..).zip(logs).map(voter).collect()
    }

    fn verdict(logs: [Option<ReplicaLogInfo>; 3], candidate_wait: CandidateWait) -> ElectionVerdict {
        decide(&voters(logs), 1, candidate_wait)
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
    fn of_equal_logs_a_holder_wins_since_it_has_flushed_what_is_committed() {
        let mut all = voters([Some(log(1, 5)), Some(log(1, 9)), Some(log(1, 9))]);
        all.swap(1, 2);
        assert_eq!(decide(&all, 1, CandidateWait::Waiting), best(2));
    }

    #[test]
    fn the_joined_epoch_outranks_the_epoch_of_the_last_record() {
        let joined = ReplicaLogInfo { joined: Some(LeaderEpoch(3)), ..log(1, 10) };
        assert_eq!(verdict([Some(log(2, 12)), Some(joined), None], CandidateWait::Waiting), best(2));
    }

    #[test]
    fn a_log_that_has_deleted_all_records_of_the_best_one_is_enough() {
        let emptied = ReplicaLogInfo { joined: None, last_epoch: None, log_start: Offset(7), ..log(0, 7) };
        assert_eq!(verdict([Some(emptied), Some(log(3, 7)), None], CandidateWait::Waiting), best(1));
        assert_eq!(verdict([Some(emptied), Some(log(3, 8)), None], CandidateWait::Waiting), best(2));
    }

    #[test]
    fn by_quorum_a_log_restarted_at_the_floor_does_not_wait_for_one_that_ends_before_it() {
        let floor = Offset(15);
        let restarted =
            ReplicaLogInfo { log_start: floor, high_watermark: floor, last_epoch: None, ..log(1, 15) };
        let mut all = voters([suspect(restarted), Some(log(2, 10)), Some(log(2, 10))]);
        all[1..].iter_mut().for_each(|voter| (voter.may_lead, voter.may_supply) = (false, true));
        let at_floor = |all: &[ElectionReplica]| {
            decide(&Vec::from_iter(all.iter().map(|voter| voter.at_floor(floor))), 2, CandidateWait::Overdue)
        };
        assert_eq!(at_floor(&all), best(1));
        all[1].log_info = Some(log(3, 20));
        assert_eq!(at_floor(&all), best(2));
    }

    #[test]
    fn a_rebuilt_log_loses_to_a_sound_holder_and_waits_for_one_that_is_away() {
        let (long, short) = (rebuilt(log(3, 9)), Some(log(1, 5)));
        assert_eq!(verdict([long, short, None], CandidateWait::Waiting), best(2));
        assert_eq!(verdict([short, long, None], CandidateWait::Waiting), best(1));
        assert_eq!(verdict([long, None, short], CandidateWait::Overdue), ElectionVerdict::Wait);
        assert_eq!(verdict([long, None, short], CandidateWait::Ended), best(1));
    }

    #[test]
    fn without_a_sound_holder_a_rebuilt_log_contends() {
        let long = log(3, 9);
        assert_eq!(verdict([rebuilt(log(1, 5)), rebuilt(long), None], CandidateWait::Waiting), best(2));
        assert_eq!(verdict([rebuilt(long), suspect(log(1, 5)), None], CandidateWait::Waiting), best(1));
        // Its watermark is no guess, and shows that the other holder has lost records.
        let committed = rebuilt(ReplicaLogInfo { high_watermark: Offset(9), ..long });
        assert_eq!(verdict([Some(log(1, 5)), committed, None], CandidateWait::Waiting), best(2));
    }

    #[test]
    fn a_proven_eligible_replica_ends_the_wait() {
        let proven = Some(ReplicaLogInfo { trust: ReplicaTrust::Proven, ..log(1, 9) });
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
        assert_eq!(decide(&all, 1, CandidateWait::Waiting), ElectionVerdict::Wait);
        all[2].is_running = false;
        assert_eq!(decide(&all, 1, CandidateWait::Waiting), best(2));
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
        assert!(!is_uncommitted(&own(5), Offset(5), &[rebuilt(log(2, 5)).unwrap()]));
        assert!(!is_uncommitted(&own(5), Offset(5), &[]));
        let gave_up =
            |end| ReplicaLogInfo { relinquished_end: Some(Offset(end)), ..suspect(log(2, 5)).unwrap() };
        assert!(is_uncommitted(&own(5), Offset(5), &[gave_up(5)]));
        assert!(!is_uncommitted(&own(5), Offset(5), &[gave_up(6)]));
    }

    #[test]
    fn a_better_log_that_cannot_lead_blocks_only_a_known_loss() {
        let mut all = voters([Some(log(1, 5)), Some(log(1, 7)), None]);
        all[1].may_lead = false;
        assert_eq!(decide(&all, 1, CandidateWait::Waiting), best(1));
        all[0].log_info = suspect(log(1, 5));
        assert_eq!(decide(&all, 1, CandidateWait::Waiting), ElectionVerdict::Stuck);
    }
}
