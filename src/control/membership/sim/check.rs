//! The invariants of the simulation.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use highwater_metadata::image::DiskId;
use highwater_shards::ids::NodeId;
use highwater_shards::time::Instant;

use super::{Planted, TICK, TOPIC, Work, World};
use crate::membership::change::Change;
use crate::membership::roster::REPLACE_TIME_MAX;
use crate::membership::{Action, DEAD_AFTER, HEARD_WITHIN, Ticket, VACANT};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Broken {
    /// A new disk took the place of one that may have voted, and that a majority had not taken out.
    ForgottenVotes,
    /// The leader chose voters of whom it knew half to be dead.
    DeadMajority,
    /// Half of the voters have lost their disks, although no loss exceeded the budget: the leader chose them afterwards.
    LostMajority,
    /// The leader took out a member that no operator had dismissed, unless it was silent and to be replaced.
    RemovedUnasked,
    /// The leader gave one zone a majority of the votes, although the voters survived the loss of any and all stay.
    ZoneMajority,
    /// The leader took a dismissed node out although no other member had all records of a partition.
    HolderRemoved,
    /// A node that had lost its partition logs leads a partition without having copied it.
    EmptyLeader,
    /// A replacement was reported as done, while the lost disk was still a member.
    FalseAnswer,
    /// A request to a node that kept running got no answer, or two.
    Unanswered,
    /// The faults have ended and the operators have repeated their requests, but the members are not as they should be.
    Unsettled,
}

#[derive(Default)]
pub(super) struct Checker {
    /// The open requests of each node, and when they were made.
    open: BTreeMap<(NodeId, Ticket), (Change, Instant)>,
    /// The disk of each member at the last check, and since when it has that.
    members: BTreeMap<NodeId, (DiskId, Instant)>,
    /// The disks that the leader was seen taking out.
    taken_out: BTreeSet<DiskId>,
    /// The disks whose loss exceeded the budget.
    over_budget: BTreeSet<DiskId>,
    pub vacancies_filled: u64,
}

impl Checker {
    pub fn on_request(&mut self, at: NodeId, ticket: Ticket, change: Change, now: Instant) {
        self.open.insert((at, ticket), (change, now));
    }

    pub fn on_crash(&mut self, node: NodeId) {
        self.open.retain(|(at, _), _| *at != node);
    }

    pub fn waits_at(&self, node: NodeId) -> bool {
        self.open.keys().any(|(at, _)| *at == node)
    }
}

fn ensure(holds: bool, broken: Broken) -> Result<(), Broken> {
    if holds { Ok(()) } else { Err(broken) }
}

impl World {
    /// Returns for how long the leader has waited in vain for the member.
    fn silence(&self, node: NodeId) -> Duration {
        let seen = self.checker.members.get(&node).filter(|(disk, _)| *disk == self.log.members[&node]);
        let known = seen.map_or(self.now, |(_, since)| *since).max(self.log.since);
        self.now.since(self.log.heard.get(&node).copied().unwrap_or(known))
    }

    pub(super) fn check_action(&mut self, action: &Action) -> Result<(), Broken> {
        let voters: Vec<NodeId> = match action {
            Action::SetVoters(voters) => {
                self.check_zones(voters)?;
                voters.iter().copied().collect()
            }
            Action::Remove(node) => {
                let disk = self.log.members[node];
                let is_asked =
                    self.checker.open.values().any(|(change, _)| *change == Change::Replace(*node));
                let is_lost = is_asked && (disk == VACANT || self.silence(*node) >= HEARD_WITHIN);
                ensure(is_lost || self.dismissed.contains(node), Broken::RemovedUnasked)?;
                ensure(is_lost || !self.is_last_holder(*node), Broken::HolderRemoved)?;
                self.checker.taken_out.insert(disk);
                self.log.voters().filter(|voter| voter != node).collect()
            }
            _ => return Ok(()),
        };
        // The leader may first see a member that never answers a tick later than the checker.
        let slack = |node| if self.log.heard.contains_key(node) { Duration::ZERO } else { 2 * TICK };
        let alive = voters.iter().filter(|node| self.silence(**node) < DEAD_AFTER + slack(*node)).count();
        ensure(alive * 2 > voters.len(), Broken::DeadMajority)
    }

    fn check_zones(&self, new: &BTreeSet<NodeId>) -> Result<(), Broken> {
        let survive_any_zone = |voters: &BTreeSet<NodeId>| {
            let votes = |zone| voters.iter().filter(|node| self.zone(**node) == Some(zone)).count();
            self.zones.chars().all(|zone| 2 * votes(zone) < voters.len())
        };
        let old = BTreeSet::from_iter(self.log.voters());
        let all_stay =
            old.iter().all(|node| self.image.nodes.contains_key(node) && !self.is_asked_out(*node));
        let applies = all_stay && !self.log.is_joint() && survive_any_zone(&old);
        ensure(!applies || survive_any_zone(new), Broken::ZoneMajority)
    }

    fn is_last_holder(&self, node: NodeId) -> bool {
        self.image.topic_by_id(TOPIC).unwrap().partitions.iter().any(|state| {
            let holders = state.isr.iter().chain(&state.elr);
            holders.filter(|holder| self.log.members.contains_key(holder)).eq([&node])
        })
    }

    fn is_asked_out(&self, node: NodeId) -> bool {
        let requests = [Change::Remove, Change::RemoveByForce, Change::Replace].map(|ask| ask(node));
        self.dismissed.contains(&node) || self.checker.open.values().any(|(it, _)| requests.contains(it))
    }

    /// Notes whether the loss of the node's disk exceeds the budget, which is fewer than half of the voters. That holds
    /// for the voters of now, for those of a step under way, and for those that stay once the others have left.
    pub(super) fn on_disk_lost(&mut self, node: NodeId) {
        let staying = self.log.voters().filter(|voter| !self.is_asked_out(*voter)).collect();
        let under_way = self.jobs.iter().filter_map(|job| match &job.work {
            Work::Act(_, Action::SetVoters(voters)) => Some(voters.clone()),
            Work::Act(_, Action::Remove(out)) => Some(self.log.voters().filter(|it| it != out).collect()),
            _ => None,
        });
        let with_member_disk = self.with_member_disk();
        let is_lost = |voters: BTreeSet<NodeId>| {
            voters.contains(&node) && voters.intersection(&with_member_disk).count() * 2 <= voters.len()
        };
        if !self.log.has_majority(&with_member_disk) || under_way.chain([staying]).any(is_lost) {
            self.checker.over_budget.extend(self.log.members.get(&node));
        }
    }

    /// Returns whether a majority of the voters have their disks. Only faults beyond the budget may end that.
    pub(super) fn check_majority(&self) -> Result<bool, Broken> {
        let has_majority = self.log.has_majority(&self.with_member_disk());
        let is_cause = |voter| self.checker.over_budget.contains(&self.log.members[&voter]);
        ensure(has_majority || self.log.voters().any(is_cause), Broken::LostMajority)?;
        Ok(has_majority)
    }

    fn with_member_disk(&self) -> BTreeSet<NodeId> {
        self.hosts.keys().copied().filter(|node| self.has_member_disk(*node)).collect()
    }

    pub(super) fn on_answer(&mut self, at: NodeId, ticket: Ticket, is_done: bool) -> Result<(), Broken> {
        let (change, asked) = self.checker.open.remove(&(at, ticket)).ok_or(Broken::Unanswered)?;
        match change {
            Change::Remove(node) | Change::RemoveByForce(node) => {
                self.dismissed.extend(is_done.then_some(node));
                if self.planted == Planted::DropsAnswers {
                    self.checker.on_request(at, ticket, change, asked);
                }
            }
            Change::Replace(node) if is_done => {
                let is_out = self.log.members.get(&node).is_none_or(|disk| *disk == VACANT);
                ensure(is_out || self.log.heard.contains_key(&node), Broken::FalseAnswer)?;
            }
            _ => {}
        }
        Ok(())
    }

    pub(super) fn check_state(&mut self) -> Result<(), Broken> {
        let Checker { members, taken_out, vacancies_filled, open, .. } = &mut self.checker;
        members.retain(|node, _| self.log.members.contains_key(node));
        for (node, disk) in &self.log.members {
            let known = members.entry(*node).or_insert((*disk, self.now));
            if known.0 != *disk {
                ensure(known.0 == VACANT || taken_out.contains(&known.0), Broken::ForgottenVotes)?;
                ensure(!self.log.votes(*node), Broken::ForgottenVotes)?;
                *vacancies_filled += u64::from(known.0 == VACANT);
                *known = (*disk, self.now);
            }
        }
        ensure(
            open.values().all(|(_, asked)| self.now <= *asked + 4 * REPLACE_TIME_MAX),
            Broken::Unanswered,
        )?;
        let leaders =
            self.image.topic_by_id(TOPIC).unwrap().partitions.iter().filter_map(|state| state.leader);
        let mut serving = leaders.filter(|node| self.answers(*node) && self.is_registered(*node));
        ensure(serving.all(|node| !self.hosts[&node].is_empty), Broken::EmptyLeader)
    }

    /// Whether each node serves, has left as asked, or cannot return because records were lost with its disk.
    pub(super) fn is_settled(&self) -> bool {
        let is_done = |(node, host): (&NodeId, &super::Host)| match self.log.members.get(node) {
            None => self.dismissed.contains(node) || !self.image.nodes.contains_key(node),
            Some(&VACANT) => host.is_empty,
            Some(_) => self.answers(*node) && self.is_registered(*node) && self.image.serves(*node),
        };
        let serving = self.hosts.keys().filter(|node| self.answers(**node)).count();
        let has_voters = serving < 3 || self.log.voters().count() >= 3;
        self.hosts.iter().all(is_done) && has_voters && self.checker.open.is_empty() && !self.log.is_joint()
    }
}
