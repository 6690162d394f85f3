//! Checks the rules of commit by quorum (R45 to R50) in every order of the steps of a controller and three or five
//! replicas, with the switch of the feature level from which a commit takes a majority of the holders (R64).
//!
//! The real code counts the copies and decides the elections. The rest is a model: a log has at most one record, which
//! is enough to lose one, and whatever a leader could commit counts as committed at once. Each rule is also left out,
//! which must lose a record, or let a majority fail to elect.

use std::collections::BTreeSet;

use super::election::{CandidateWait, ElectionReplica, ElectionVerdict, decide};
use crate::ids::{LeaderEpoch, NodeId, Offset};
use crate::quorum::{Quorum, wanted_among};
use crate::stream::ReplicaLogInfo;

/// A set of replicas, a bit for each.
type Set = u8;

fn members(set: Set) -> impl Iterator<Item = usize> {
    (0..5).filter(move |node| set & (1 << node) != 0)
}

fn len(set: Set) -> u8 {
    set.count_ones() as u8
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Flaw {
    /// A position is the epoch of the last record and the log end, as in figure 8 of the Raft paper.
    NoJoinedEpoch,
    OneAnswerFewer,
    FencedAreForgotten,
    ConfirmsWithoutCopies,
    ProposedIsrDoesNotCount,
    CommittedIsrDoesNotCount,
    AssuresAtOnce,
    MinimumIsEnough,
    SwitchForgetsAssured,
    /// The switch voids a proposal only if the present holders want more copies by it.
    SwitchKeepsProposals,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Failure {
    LosesRecord,
    MajorityCannotElect,
}

/// How far the partition is with the switch of the feature level.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Switch {
    Ahead,
    Unconfirmed,
    Confirmed,
}

/// What decides how many copies are wanted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct QuorumSettings {
    minimum: u8,
    holders: u8,
    takes_majority: bool,
}

impl QuorumSettings {
    fn wanted(self) -> u8 {
        match self.takes_majority {
            true => wanted_among(self.holders.into(), self.minimum.into()) as u8,
            false => self.minimum,
        }
    }

    fn wanted_of_proposed(self, isr: Set) -> u8 {
        let mut quorum = Quorum::new(Some(self.wanted().into()), 1, Vec::new());
        quorum.wanted_min = self.takes_majority.then_some(self.minimum.into());
        quorum.wanted_of_proposed(len(isr).into()).unwrap() as u8
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
struct Replica {
    /// The newest leader epoch that it has heard of.
    epoch: u8,
    joined: u8,
    /// The leader epoch of its record.
    record: Option<u8>,
    lead: Option<Lead>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Lead {
    isr: Set,
    settings: QuorumSettings,
    proposed: Option<Set>,
    /// Whether the metadata has not changed since the leader saw it.
    is_current: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct State<const N: usize> {
    replicas: [Replica; N],
    epoch: u8,
    leader: u8,
    isr: Set,
    elr: Set,
    minimum: u8,
    switch: Switch,
    assured: u8,
    committed: Option<u8>,
    /// How many more elections, and how many more fences, proposals and changes of the setting, may follow.
    left: (u8, u8),
}

impl<const N: usize> State<N> {
    const ALL: Set = (1 << N) - 1;

    fn new(isr: Set, minimum: u8, switch: Switch, left: (u8, u8), flaw: Option<Flaw>) -> Self {
        let replicas = [Replica::default(); N];
        let mut new = Self {
            replicas,
            epoch: 0,
            leader: 0,
            isr,
            elr: 0,
            minimum,
            switch,
            assured: 0,
            committed: None,
            left,
        };
        let settings = new.settings(flaw);
        new.assured = settings.wanted();
        new.replicas[0].lead = Some(Lead { isr, settings, proposed: None, is_current: true });
        new
    }

    fn settings(&self, flaw: Option<Flaw>) -> QuorumSettings {
        let takes_majority = self.switch != Switch::Ahead && flaw != Some(Flaw::MinimumIsEnough);
        QuorumSettings { minimum: self.minimum, holders: len(self.isr | self.elr), takes_majority }
    }

    fn answers_needed(&self) -> usize {
        let elr = members(self.elr).map(|node| NodeId(node as u32)).collect();
        Quorum::new(None, self.assured.into(), elr).answers_needed(len(self.isr).into())
    }

    /// Renumbers the replicas by what they are, so that most states that differ only in the numbers become equal.
    fn sorted(self) -> Self {
        let mut order: [usize; N] = std::array::from_fn(|node| node);
        order.sort_by_key(|&node| {
            let has = |set: Set| u32::from(set >> node & 1);
            let views = self.replicas.iter().filter_map(|r| {
                let lead = r.lead?;
                Some((has(lead.isr) * 2 + has(lead.proposed.unwrap_or(0))) << (2 * r.epoch))
            });
            let Replica { epoch, joined, record, lead } = self.replicas[node];
            let role = (usize::from(self.leader) == node, lead.is_some(), has(self.isr), has(self.elr));
            (role, epoch, joined, record, views.sum::<u32>())
        });
        let moved = |set: Set| (0..N).map(|new| (set >> order[new] & 1) << new).sum();
        let replicas = order.map(|node| {
            let own = self.replicas[node];
            let lead = own.lead.map(|lead| Lead {
                isr: moved(lead.isr),
                proposed: lead.proposed.map(moved),
                ..lead
            });
            Replica { lead, ..own }
        });
        Self { replicas, leader: N as u8 - 1, isr: moved(self.isr), elr: moved(self.elr), ..self }
    }

    /// Whether `wanted` of `set` have joined the epoch of `leader`, and have its record if `with_record` is set.
    fn has_copies(&self, leader: Replica, (set, wanted): (Set, u8), with_record: bool) -> bool {
        let has = |r: &Replica| r.joined == leader.epoch && (!with_record || r.record == leader.record);
        members(set).filter(|&node| has(&self.replicas[node])).count() >= wanted.min(len(set)).into()
    }

    /// Commits what a leader may commit. Returns `false` if a committed record is lost.
    fn commit(&mut self, flaw: Option<Flaw>) -> bool {
        for leader in self.replicas {
            let Some(lead) = leader.lead.filter(|lead| lead.isr.count_ones() >= 2) else { continue };
            let isr = (lead.isr, lead.settings.wanted());
            let sets = match (flaw, lead.proposed.map(|set| (set, lead.settings.wanted_of_proposed(set)))) {
                (Some(Flaw::CommittedIsrDoesNotCount), Some(proposed)) => [proposed; 2],
                (Some(Flaw::ProposedIsrDoesNotCount), _) | (_, None) => [isr; 2],
                (_, Some(proposed)) => [isr, proposed],
            };
            if let Some(record) = leader.record
                && sets.iter().all(|&set| self.has_copies(leader, set, true))
                && *self.committed.get_or_insert(record) != record
            {
                return false;
            }
        }
        let leader = self.replicas[usize::from(self.leader)];
        let leads = leader.lead.is_some() && leader.epoch == self.epoch;
        !leads || self.committed.is_none_or(|record| leader.record == Some(record))
    }

    /// Returns the state after a change of the metadata, which no leader has seen yet.
    fn changed(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self.replicas.iter_mut().flat_map(|r| &mut r.lead).for_each(|lead| lead.is_current = false);
        self
    }

    fn with(mut self, node: usize, replica: Replica) -> Self {
        self.replicas[node] = replica;
        self
    }

    fn controller_steps(self, flaw: Option<Flaw>, next: &mut Vec<Self>) {
        let (elections, changes) = self.left;
        for node in members(self.isr).filter(|&node| node != usize::from(self.leader)) {
            if elections > 0 {
                next.push(
                    self.changed(|s| {
                        (s.leader, s.epoch, s.left.0) = (node as u8, s.epoch + 1, elections - 1)
                    }),
                );
            }
            if changes > 0 {
                let kept = if flaw == Some(Flaw::FencedAreForgotten) { 0 } else { 1 << node };
                next.push(self.changed(|s| {
                    (s.isr, s.elr, s.left.1) = (s.isr & !(1 << node), s.elr | kept, changes - 1)
                }));
            }
        }
        let settings = self.settings(flaw);
        if changes > 0 {
            let minimum = 5 - self.minimum;
            let wanted = QuorumSettings { minimum, ..settings }.wanted();
            let assured = if flaw == Some(Flaw::AssuresAtOnce) { wanted } else { self.assured.min(wanted) };
            next.push(self.changed(|s| (s.minimum, s.assured, s.left.1) = (minimum, assured, changes - 1)));
        }
        // With three replicas the switch changes nothing.
        if self.switch == Switch::Ahead && N > 3 {
            let mut switched = Self { switch: Switch::Unconfirmed, ..self };
            let wanted = switched.settings(flaw).wanted();
            if flaw == Some(Flaw::SwitchForgetsAssured) {
                switched.assured = wanted;
            }
            let keeps = flaw == Some(Flaw::SwitchKeepsProposals) && wanted == settings.wanted();
            next.push(if keeps { switched } else { switched.changed(|_| {}) });
        }
        let lead = self.replicas[usize::from(self.leader)].lead.filter(|lead| lead.is_current);
        if let Some(isr) = lead.and_then(|lead| lead.proposed) {
            let switch = if self.switch == Switch::Ahead { Switch::Ahead } else { Switch::Confirmed };
            let assured = settings.wanted_of_proposed(isr);
            next.push(self.changed(|s| (s.isr, s.elr, s.assured, s.switch) = (isr, 0, assured, switch)));
        }
    }

    fn replica_steps(self, node: usize, flaw: Option<Flaw>, next: &mut Vec<Self>) {
        let own = self.replicas[node];
        // A leader that has not confirmed a smaller ISR commits nothing with it.
        let is_too_few = self.elr != 0 && self.isr.count_ones() < u32::from(self.assured);
        let isr = if is_too_few { 1 << node } else { self.isr };
        let view = Lead { isr, settings: self.settings(flaw), proposed: None, is_current: true };
        if own.epoch < self.epoch {
            next.push(self.with(node, Replica { epoch: self.epoch, lead: None, ..own }));
        } else if own.lead.is_some_and(|lead| !lead.is_current) {
            next.push(self.with(node, Replica { lead: Some(view), ..own }));
        } else if own.lead.is_none() && usize::from(self.leader) == node {
            let heard = members(Self::ALL).filter(|&other| self.replicas[other].epoch == self.epoch);
            let heard: Set = heard.map(|other| 1 << other).sum();
            let answers = (0..=heard).filter(|answers| answers & !heard == 0 && answers & (1 << node) != 0);
            for record in answers.filter_map(|answers| self.compare(node, answers, flaw)) {
                next.push(self.with(node, Replica { joined: own.epoch, record, lead: Some(view), ..own }));
            }
        }
        let Some(lead) = own.lead else {
            for leader in self.replicas.iter().filter(|r| r.lead.is_some() && r.epoch == own.epoch) {
                // The follower joins at the start of the epoch, and then takes a record of that epoch.
                let record = leader.record.filter(|&epoch| epoch < own.epoch || own.joined == own.epoch);
                next.push(self.with(node, Replica { joined: own.epoch, record, ..own }));
            }
            return;
        };
        next.push(self.with(node, Replica { record: own.record.or(Some(own.epoch)), ..own }));
        let is_committed = own.record.is_some() && own.record == self.committed;
        if lead.proposed.is_some() || self.left.1 == 0 {
            return;
        }
        for set in (0..=Self::ALL).filter(|set| set & (1 << node) != 0 && set.count_ones() >= 2) {
            let wanted = lead.settings.wanted_of_proposed(set);
            if flaw == Some(Flaw::ConfirmsWithoutCopies) || self.has_copies(own, (set, wanted), is_committed)
            {
                let lead = Some(Lead { proposed: Some(set), ..lead });
                next.push(Self {
                    left: (self.left.0, self.left.1 - 1),
                    ..self.with(node, Replica { lead, ..own })
                });
            }
        }
    }

    /// Returns the log with which `node` leads if the replicas in `answers` answer, or `None` if it must wait.
    fn compare(&self, node: usize, answers: Set, flaw: Option<Flaw>) -> Option<Option<u8>> {
        let voter = |other: usize| {
            let Replica { joined, record, .. } = self.replicas[other];
            let last_epoch = record.map(|epoch| LeaderEpoch(epoch.into()));
            let log_info = ReplicaLogInfo {
                joined: if flaw == Some(Flaw::NoJoinedEpoch) {
                    last_epoch
                } else {
                    Some(LeaderEpoch(joined.into()))
                },
                last_epoch,
                log_end: Offset(record.is_some().into()),
                trust: crate::trust::ReplicaTrust::Proven,
                ..ReplicaLogInfo::default()
            };
            ElectionReplica {
                node: NodeId(other as u32),
                is_eligible: (self.isr | self.elr) & (1 << other) != 0,
                is_running: true,
                may_lead: true,
                may_supply: true,
                log_info: (answers & (1 << other) != 0).then_some(log_info),
            }
        };
        let needed = self.answers_needed() - usize::from(flaw == Some(Flaw::OneAnswerFewer));
        let voters: [ElectionReplica; N] = std::array::from_fn(|at| voter((node + at) % N));
        match decide(&voters, needed, CandidateWait::Waiting) {
            ElectionVerdict::Best(best) => Some(self.replicas[best.0 as usize].record),
            ElectionVerdict::Wait | ElectionVerdict::Stuck => None,
        }
    }
}

/// Returns the first failure among all states that can follow those in `open`.
fn explore<const N: usize>(mut open: Vec<State<N>>, flaw: Option<Flaw>) -> Result<(), (Failure, State<N>)> {
    let (mut seen, mut next) = (BTreeSet::new(), Vec::new());
    while let Some(state) = open.pop() {
        if state.switch == Switch::Confirmed
            && state.answers_needed() > usize::from(len(state.isr | state.elr)) / 2 + 1
        {
            return Err((Failure::MajorityCannotElect, state));
        }
        state.controller_steps(flaw, &mut next);
        (0..N).for_each(|node| state.replica_steps(node, flaw, &mut next));
        for mut new in next.drain(..).filter(|new| *new != state) {
            if !new.commit(flaw) {
                return Err((Failure::LosesRecord, new));
            }
            let new = new.sorted();
            if seen.insert(new) {
                open.push(new);
            }
        }
    }
    println!("{} states", seen.len());
    Ok(())
}

fn of_three(flaw: Option<Flaw>) -> Result<(), (Failure, State<3>)> {
    let start = |(minimum, left)| State::new(0b111, minimum, Switch::Confirmed, left, flaw);
    explore([(2, (3, 0)), (2, (2, 1)), (3, (2, 1)), (2, (1, 3))].map(start).into(), flaw)
}

/// The ISR begins with three, four or five members. A switch that is ahead comes at any step.
fn of_five(flaw: Option<Flaw>) -> Result<(), (Failure, State<5>)> {
    let start = |(isr, switch, left)| State::new(isr, 2, switch, left, flaw);
    let starts = [
        (0b11111, Switch::Ahead, (2, 0)),
        (0b11111, Switch::Ahead, (1, 1)),
        (0b01111, Switch::Ahead, (1, 1)),
        (0b00111, Switch::Ahead, (1, 1)),
        (0b11111, Switch::Confirmed, (1, 2)),
    ];
    explore(starts.map(start).into(), flaw)
}

#[test]
fn no_order_of_steps_loses_a_committed_record() {
    assert_eq!(of_three(None), Ok(()));
}

#[test]
fn any_majority_of_five_replicas_elects_and_loses_nothing() {
    assert_eq!(of_five(None), Ok(()));
}

#[test]
fn each_rule_is_needed() {
    for flaw in [
        Flaw::NoJoinedEpoch,
        Flaw::OneAnswerFewer,
        Flaw::FencedAreForgotten,
        Flaw::ConfirmsWithoutCopies,
        Flaw::ProposedIsrDoesNotCount,
        Flaw::CommittedIsrDoesNotCount,
        Flaw::AssuresAtOnce,
    ] {
        assert!(matches!(of_three(Some(flaw)), Err((Failure::LosesRecord, _))), "{flaw:?} loses nothing");
    }
    for (flaw, failure) in [
        (Flaw::MinimumIsEnough, Failure::MajorityCannotElect),
        (Flaw::SwitchForgetsAssured, Failure::LosesRecord),
        (Flaw::SwitchKeepsProposals, Failure::LosesRecord),
    ] {
        assert_eq!(of_five(Some(flaw)).map_err(|(found, _)| found), Err(failure), "{flaw:?}");
    }
}
