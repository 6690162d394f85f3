//! Checks the rules of commit by quorum (R45 to R50) in every order of the steps of three replicas and a controller.
//!
//! Elections are decided by the real code. The rest is a model: a log has at most one record, which is enough to lose
//! one, and whatever a leader could commit counts as committed at once. Each rule is also left out, which must lose a
//! record.

use std::collections::BTreeSet;

use super::election::{Patience, Verdict, Voter, decide_by_quorum};
use crate::ids::{LeaderEpoch, NodeId, Offset};
use crate::quorum::Quorum;
use crate::stream::Standing;

/// A set of replicas, a bit for each.
type Set = u8;

const ALL: Set = 0b111;

fn members(set: Set) -> impl Iterator<Item = usize> {
    (0..3).filter(move |node| set & (1 << node) != 0)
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
    wanted: u8,
    proposed: Option<Set>,
    /// Whether the metadata has not changed since the leader saw it.
    is_current: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct State {
    replicas: [Replica; 3],
    epoch: u8,
    leader: u8,
    isr: Set,
    elr: Set,
    wanted: u8,
    assured: u8,
    committed: Option<u8>,
    /// How many more elections, and how many more fences, proposals and changes of the setting, may follow.
    left: (u8, u8),
}

impl State {
    fn new(wanted: u8, left: (u8, u8)) -> Self {
        let mut replicas = [Replica::default(); 3];
        replicas[0].lead = Some(Lead { isr: ALL, wanted, proposed: None, is_current: true });
        Self {
            replicas,
            epoch: 0,
            leader: 0,
            isr: ALL,
            elr: 0,
            wanted,
            assured: wanted,
            committed: None,
            left,
        }
    }

    /// Whether enough of `set` have joined the epoch of `leader`, and have its record if `with_record` is set.
    fn has_copies(&self, leader: Replica, set: Set, with_record: bool) -> bool {
        let has = |r: &Replica| r.joined == leader.epoch && (!with_record || r.record == leader.record);
        let wanted = leader.lead.map_or(0, |lead| usize::from(lead.wanted));
        members(set).filter(|&node| has(&self.replicas[node])).count() >= wanted.min(members(set).count())
    }

    /// Commits what a leader may commit. Returns `false` if a committed record is lost.
    fn commit(&mut self, flaw: Option<Flaw>) -> bool {
        for leader in self.replicas {
            let Some(lead) = leader.lead.filter(|lead| lead.isr.count_ones() >= 2) else { continue };
            let sets = match (flaw, lead.proposed) {
                (Some(Flaw::CommittedIsrDoesNotCount), Some(proposed)) => [proposed; 2],
                (Some(Flaw::ProposedIsrDoesNotCount), _) | (_, None) => [lead.isr; 2],
                (_, Some(proposed)) => [lead.isr, proposed],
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
        if changes > 0 {
            let wanted = 5 - self.wanted;
            let assured = if flaw == Some(Flaw::AssuresAtOnce) { wanted } else { self.assured.min(wanted) };
            next.push(self.changed(|s| (s.wanted, s.assured, s.left.1) = (wanted, assured, changes - 1)));
        }
        let lead = self.replicas[usize::from(self.leader)].lead.filter(|lead| lead.is_current);
        if let Some(isr) = lead.and_then(|lead| lead.proposed) {
            next.push(self.changed(|s| (s.isr, s.elr, s.assured) = (isr, 0, s.wanted)));
        }
    }

    fn replica_steps(self, node: usize, flaw: Option<Flaw>, next: &mut Vec<Self>) {
        let own = self.replicas[node];
        // A leader that has not confirmed a smaller ISR commits nothing with it.
        let is_too_few = self.elr != 0 && self.isr.count_ones() < u32::from(self.assured);
        let isr = if is_too_few { 1 << node } else { self.isr };
        let view = Lead { isr, wanted: self.wanted, proposed: None, is_current: true };
        if own.epoch < self.epoch {
            next.push(self.with(node, Replica { epoch: self.epoch, lead: None, ..own }));
        } else if own.lead.is_some_and(|lead| !lead.is_current) {
            next.push(self.with(node, Replica { lead: Some(view), ..own }));
        } else if own.lead.is_none() && usize::from(self.leader) == node {
            for record in (0..=ALL).filter_map(|answers| self.compare(node, answers, flaw)) {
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
        for set in (0..=ALL).filter(|set| set & (1 << node) != 0 && set.count_ones() >= 2) {
            let has_copies =
                flaw == Some(Flaw::ConfirmsWithoutCopies) || self.has_copies(own, set, is_committed);
            if has_copies && lead.proposed.is_none() && self.left.1 > 0 {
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
            let Replica { epoch, joined, record, .. } = self.replicas[other];
            let last_epoch = record.map(|epoch| LeaderEpoch(epoch.into()));
            let standing = Standing {
                joined: if flaw == Some(Flaw::NoJoinedEpoch) {
                    last_epoch
                } else {
                    Some(LeaderEpoch(joined.into()))
                },
                last_epoch,
                log_end: Offset(record.is_some().into()),
                is_proven: true,
                ..Standing::default()
            };
            let has_answered = other == node || (answers & (1 << other) != 0 && epoch == self.epoch);
            Voter {
                node: NodeId(other as u32),
                is_eligible: (self.isr | self.elr) & (1 << other) != 0,
                is_running: true,
                may_lead: true,
                standing: has_answered.then_some(standing),
            }
        };
        let elr = members(self.elr).map(|node| NodeId(node as u32)).collect();
        let needed = Quorum::new(None, self.assured.into(), elr).answers_needed(members(self.isr).count());
        let needed = needed - usize::from(flaw == Some(Flaw::OneAnswerFewer));
        match decide_by_quorum(&[node, (node + 1) % 3, (node + 2) % 3].map(voter), needed, Patience::Waiting)
        {
            Verdict::Best(best) => Some(self.replicas[best.0 as usize].record),
            Verdict::Wait | Verdict::Stuck => None,
        }
    }
}

/// Returns a state in which a committed record is lost, if there is one.
fn loss(flaw: Option<Flaw>) -> Option<State> {
    let mut open =
        vec![State::new(2, (3, 0)), State::new(2, (2, 1)), State::new(3, (2, 1)), State::new(2, (1, 3))];
    let (mut seen, mut next) = (BTreeSet::new(), Vec::new());
    while let Some(state) = open.pop() {
        state.controller_steps(flaw, &mut next);
        (0..3).for_each(|node| state.replica_steps(node, flaw, &mut next));
        for mut state in next.drain(..) {
            if !state.commit(flaw) {
                return Some(state);
            }
            if seen.insert(state) {
                open.push(state);
            }
        }
    }
    println!("{} states", seen.len());
    None
}

#[test]
fn no_order_of_steps_loses_a_committed_record() {
    assert_eq!(loss(None), None);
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
        assert!(loss(Some(flaw)).is_some(), "{flaw:?} loses nothing");
    }
}
