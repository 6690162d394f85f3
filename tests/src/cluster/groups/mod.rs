//! Simulates the members of consumer groups in a cluster.
//!
//! Members join, get partitions, commit offsets and rejoin. A group uses the classic protocol, the consumer protocol
//! (KIP-848), or both. Classic members rebalance eagerly or cooperatively. Members of the consumer protocol may report
//! a new partition late, as clients do while the application is busy. At random, members die, leave, or stall beyond
//! their session timeout, and responses are lost.
//!
//! This module checks, from the members' point of view, that:
//!
//! - a partition never has two owners at the same time
//! - committed offsets and generations never decrease
//! - every group resumes consuming after the faults end
//!
//! A member's ownership expires on a timeout. The timeout starts when the member sends a request, not when the response
//! arrives.
//!
//! [`CoordinatorChecker`] also checks each response at the moment the coordinator sends it.

mod coordinator_checker;
mod fenced;
mod member;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use highwater::control::LocalId;
use highwater::metadata::groups::request::{GroupError, GroupReply, GroupRequest, MemberState};
use highwater::metadata::image::Image;
use highwater_shards::time::Instant;

pub use self::coordinator_checker::CoordinatorChecker;
pub use self::fenced::FencingCheck;
use self::member::{
    OpenGroupRequest, REBALANCE, SimMember, SimMemberPhase, SimMemberProtocol, assigned, assignments, fetch,
    name_of,
};
use super::config::Config;
use super::index_of;
use super::plane::ClusterCx;
use crate::checkers::{CheckResult, Violation, broken};

const NAME: &str = "groups";
/// How long a member waits for an answer. The answer to a Join may take as long as two rebalances.
const PATIENCE: Duration = Duration::from_secs(20);

#[derive(Debug, Default)]
pub struct GroupWorkload {
    members: Vec<SimMember>,
    /// Number of partitions that the members of a group share.
    partitions: i32,
    /// The groups that may mix classic members with members of the consumer protocol.
    /// Their generation may decrease, because it restarts after such a group has been empty.
    mixed: BTreeSet<usize>,
    /// Members that test an upgrade from the classic to the consumer protocol during a rebalance. To hit that moment,
    /// each joins only while another member's partitions are being revoked.
    upgraders: BTreeSet<usize>,
    /// Whether a new member should still stall between getting its id and joining with it, so that the id expires. The
    /// stall happens once, after fault injection ends, because the coordinator must not change meanwhile.
    delays_join: bool,
    /// The highest committed offset that a coordinator has acknowledged, by group and partition.
    acked: BTreeMap<(usize, i32), i64>,
    /// For each group, the highest generation in which a member received partitions. Generations of unfinished
    /// rebalances are ignored, because a new coordinator may reuse their numbers.
    generations: BTreeMap<usize, i32>,
    /// End of the period in which members randomly die, leave and stall.
    unsteady_until: Instant,
    /// In each turn, a member dies with a chance of `2 / steadiness`, and stalls with the same chance.
    steadiness: u64,
    /// Chance in each turn that a member leaves, in thousandths.
    leaving: u32,
    /// Chance per step, in thousandths, that a member finishes taking over or releasing partitions.
    yielding: u32,
    pub coordinator_checker: CoordinatorChecker,
    last: u64,
    pub commits: u64,
    pub rebalances: u64,
}

#[derive(Clone, Debug)]
pub enum GroupWorkloadEvent {
    Turn(usize),
    /// An observer outside the group fetches the group's committed offsets. The value is the group's index.
    Watch(usize),
    /// A request reaches a node.
    Ask {
        node: usize,
        incarnation: u32,
        id: LocalId,
        request: GroupRequest,
    },
    /// The coordinator's response to a request reaches the member.
    Hear {
        id: LocalId,
        reply: GroupReply,
    },
}

/// Updates a member's state after an error response from the coordinator, for example to make the member rejoin.
/// Fails if the error is unexpected.
fn refused(member: &mut SimMember, error: GroupError) -> CheckResult {
    match error {
        GroupError::Rebalancing if member.is_cooperative => member.phase = SimMemberPhase::Join,
        GroupError::Rebalancing => member.release(),
        GroupError::UnknownMember
        | GroupError::IllegalGeneration
        | GroupError::FencedInstance
        | GroupError::FencedEpoch
        | GroupError::UnknownGroup => {
            member.release();
            if member.protocol == SimMemberProtocol::Classic {
                member.id.clear();
            }
        }
        // Another node may know more, or this one later; or the member itself, with its next heartbeat.
        GroupError::NotCoordinator
        | GroupError::Loading
        | GroupError::NotAvailable
        | GroupError::StaleEpoch
        | GroupError::UnreleasedInstance => {}
        error => return Err(broken(NAME, format!("{:?} is refused: {error}", member.id))),
    }
    Ok(())
}

impl GroupWorkload {
    /// Schedules the first turn of each member.
    pub fn begin(&mut self, config: &Config, cx: &mut ClusterCx<'_>) {
        if !config.groups {
            return;
        }
        self.unsteady_until = cx.now + config.fault_free_start + config.duration;
        self.partitions = i32::try_from(config.topics[0].partitions).expect("few");
        self.steadiness = *cx.rng.pick(&[200, 200, 1000, 5000]);
        self.leaving = *cx.rng.pick(&[10, 60]);
        self.delays_join = cx.rng.chance(300);
        self.yielding = *cx.rng.pick(&[500, 100]);
        for group in 0..1 + cx.rng.index(2) {
            cx.later.push((
                cx.now + config.fault_free_start,
                super::controls::SimClusterEvent::Group(GroupWorkloadEvent::Watch(group)),
            ));
            let cooperates = cx.rng.flip();
            let kind = cx.rng.index(3);
            if kind == 2 {
                self.mixed.insert(group);
            }
            let upgrades = kind == 2 && cooperates && cx.rng.chance(700);
            if upgrades {
                self.upgraders.insert(self.members.len());
            }
            for at in 0..if upgrades { 4 } else { 1 + cx.rng.index(4) } {
                let is_classic = match kind {
                    2 if upgrades => at > 0,
                    2 => cx.rng.flip(),
                    _ => kind == 0,
                };
                let protocol =
                    if is_classic { SimMemberProtocol::Classic } else { SimMemberProtocol::Consumer };
                let instance = cx.rng.chance(300).then(|| format!("static-{group}-{at}"));
                cx.later.push((
                    cx.now + config.fault_free_start,
                    super::controls::SimClusterEvent::Group(GroupWorkloadEvent::Turn(self.members.len())),
                ));
                // A static member that restarts would not join a second time for what it had to give up.
                let is_cooperative = cooperates && is_classic && instance.is_none();
                let mut member =
                    SimMember { group, protocol, is_cooperative, instance, ..SimMember::default() };
                member.name_itself(at);
                self.members.push(member);
            }
        }
    }

    /// Polls the group's committed offsets: sends one OffsetFetch and schedules the next. The responses serve only to
    /// check the coordinator.
    pub fn watch(&mut self, group: usize, image: &Image, cx: &mut ClusterCx<'_>) {
        let pause_max = Duration::from_millis(if cx.now < self.unsteady_until { 300 } else { 5000 });
        let next = cx.now + cx.rng.between(Duration::ZERO, pause_max);
        cx.later.push((next, super::controls::SimClusterEvent::Group(GroupWorkloadEvent::Watch(group))));
        if let Some(node) =
            image.slot_of_group(&name_of(group)).and_then(|slot| slot.coordinator).map(index_of)
        {
            self.last += 1;
            let request = fetch(group, (0..self.partitions).collect());
            let ask = GroupWorkloadEvent::Ask {
                node,
                incarnation: cx.net.node(node).incarnation,
                id: LocalId(self.last),
                request,
            };
            cx.later.push((cx.now, super::controls::SimClusterEvent::Group(ask)));
        }
    }

    /// Lets a member act. `image` tells it who coordinates its group.
    pub fn turn(&mut self, at: usize, image: &Image, cx: &mut ClusterCx<'_>) {
        let gives_up = |m: &SimMember| m.group == self.members[at].group && !m.giving_up.is_empty();
        let holds_back = self.upgraders.contains(&at) && !self.members.iter().any(gives_up);
        let member = &mut self.members[at];
        let is_unsteady = cx.now < self.unsteady_until;
        let pause_max = Duration::from_millis(if is_unsteady { 150 } else { 1000 });
        let pause = cx.rng.between(Duration::from_millis(5), pause_max);
        if cx.now >= member.owns_until && !member.owned.is_empty() {
            member.release();
        }
        if !member.taking.is_empty() {
            if !is_unsteady || cx.rng.chance(self.yielding) {
                member.taking.clear();
            }
        } else if !member.giving_up.is_empty() && (!is_unsteady || cx.rng.chance(self.yielding)) {
            let given_up = std::mem::take(&mut member.giving_up);
            member.owned.retain(|partition, _| !given_up.contains(partition));
        }
        let mischief = if is_unsteady { cx.rng.below(self.steadiness) } else { u64::MAX };
        if mischief < 2 {
            // Its process ends, and another one takes its place.
            *member = member.reborn(at);
            let back = cx.now + cx.rng.between(Duration::ZERO, SimMemberProtocol::Classic.session());
            cx.later.push((back, super::controls::SimClusterEvent::Group(GroupWorkloadEvent::Turn(at))));
            return;
        }
        let has_unused_id = member.generation == 0
            && member.protocol == SimMemberProtocol::Classic
            && !member.id.is_empty()
            && member.open.is_none();
        if has_unused_id && !is_unsteady && std::mem::take(&mut self.delays_join) {
            member.stands_still_until = cx.now + SimMemberProtocol::Classic.session() * 3 / 2;
        }
        if mischief < 4 {
            // What it is about to send leaves only when it goes on.
            member.stands_still_until =
                cx.now + cx.rng.between(Duration::ZERO, SimMemberProtocol::Classic.session() * 3);
        }
        let next = (cx.now + pause).max(member.stands_still_until);
        cx.later.push((next, super::controls::SimClusterEvent::Group(GroupWorkloadEvent::Turn(at))));
        if let Some(open) = &member.open {
            if cx.net.is_incarnation(open.node, open.node_incarnation) && cx.now.since(open.sent) < PATIENCE {
                return;
            }
            member.open = None;
        }
        if is_unsteady && holds_back && matches!(member.phase, SimMemberPhase::Join) {
            return;
        }
        let coordinator = image.slot_of_group(&name_of(member.group)).and_then(|slot| slot.coordinator);
        let node = match coordinator {
            Some(node) if !cx.rng.chance(50) => index_of(node),
            _ => cx.rng.index(cx.config.nodes),
        };
        if member.is_cooperative {
            let has_given_up = member.claimed.iter().any(|partition| !member.owned.contains_key(partition));
            if matches!(
                (&member.phase, has_given_up),
                (SimMemberPhase::Join, _) | (SimMemberPhase::Work, true)
            ) {
                member.phase = SimMemberPhase::Join;
                member.claimed = member.owned.keys().copied().collect();
            }
        }
        let mut commits = BTreeMap::new();
        let request = match &member.phase {
            // Once the faults are over, nothing is appended: replicas with tiny windows could never catch up.
            SimMemberPhase::Work if !member.owned.is_empty() && is_unsteady && cx.rng.flip() => {
                for (&partition, next) in &mut member.owned {
                    *next += i64::try_from(cx.rng.below(3)).expect("small");
                    commits.insert(partition, *next);
                }
                member.commit(&commits)
            }
            SimMemberPhase::Work if is_unsteady && cx.rng.chance(self.leaving) => {
                member.release();
                member.farewell(cx.rng.flip())
            }
            _ => member.request(),
        };
        self.last += 1;
        let group = member.group;
        let open = OpenGroupRequest {
            id: LocalId(self.last),
            node,
            node_incarnation: cx.net.node(node).incarnation,
            sent: cx.now,
            generation: self.generations.get(&group).copied().unwrap_or(0),
            acked: BTreeMap::new(),
            commits,
        };
        if matches!(request, GroupRequest::ConsumerHeartbeat(_)) {
            // From now on, the coordinator may count how long the member takes to report or give up a partition.
            member.owns_until = member.owns_until.min(cx.now + REBALANCE);
        }
        let ask = GroupWorkloadEvent::Ask { node, incarnation: open.node_incarnation, id: open.id, request };
        let arrives = cx.now.max(member.stands_still_until) + cx.rng.tailed(&cx.config.net);
        cx.later.push((arrives, super::controls::SimClusterEvent::Group(ask)));
        member.open = Some(open);
    }

    /// Call this when a member's request reaches a node. Saves the group's committed offsets, so that the response can
    /// be checked against them.
    pub fn arrive(&mut self, id: LocalId) {
        let waits = |member: &&mut SimMember| member.open.as_ref().is_some_and(|open| open.id == id);
        let Some(member) = self.members.iter_mut().find(waits) else { return };
        let of_group = self.acked.iter().filter(|((of, _), _)| *of == member.group);
        let acked = of_group.map(|(&(_, partition), &offset)| (partition, offset)).collect();
        member.open.as_mut().expect("it was just seen").acked = acked;
    }

    pub fn hear(&mut self, id: LocalId, reply: GroupReply, cx: &mut ClusterCx<'_>) -> CheckResult {
        let waits = |member: &SimMember| member.open.as_ref().is_some_and(|open| open.id == id);
        let Some(at) = self.members.iter().position(waits) else { return Ok(()) };
        let member = &mut self.members[at];
        if member.stands_still_until > cx.now {
            let later = GroupWorkloadEvent::Hear { id, reply };
            cx.later.push((member.stands_still_until, super::controls::SimClusterEvent::Group(later)));
            return Ok(());
        }
        let open = member.open.take().expect("it was just seen");
        if cx.now < self.unsteady_until && cx.rng.chance(10) {
            // The connection breaks, and the answer is lost.
            return Ok(());
        }
        match reply {
            GroupReply::Join(Err(refusal)) if refusal.error == GroupError::MemberIdRequired => {
                member.id = refusal.member;
                Ok(())
            }
            GroupReply::Join(Err(refusal)) => refused(member, refusal.error),
            GroupReply::Join(Ok(joined)) => {
                if joined.generation < open.generation && !self.mixed.contains(&member.group) {
                    let what = format!("generation {} follows {}", joined.generation, open.generation);
                    return Err(broken(NAME, what));
                }
                let leads = joined.leader == joined.member && !joined.skip_assignment;
                member.phase = SimMemberPhase::Sync(if leads {
                    assignments(&joined, self.partitions)
                } else {
                    Vec::new()
                });
                (member.id, member.generation) = (joined.member, joined.generation);
                Ok(())
            }
            GroupReply::Sync(Ok(synced)) => self.grant(at, &open, &assigned(&synced.assignment), cx.now),
            GroupReply::Heartbeat(Ok(())) => {
                member.owns_until = open.sent + member.protocol.session();
                Ok(())
            }
            // It has left: what it joins with next is a new member.
            GroupReply::ConsumerHeartbeat(Ok(state)) if state.epoch < 0 => {
                *member = member.reborn(at);
                if self.mixed.contains(&member.group) {
                    // The others may go back to the classic protocol meanwhile.
                    member.stands_still_until =
                        cx.now + cx.rng.between(Duration::ZERO, Duration::from_secs(1));
                }
                Ok(())
            }
            GroupReply::ConsumerHeartbeat(Ok(state)) => self.follow(at, &open, &state, cx.now),
            GroupReply::CommitOffsets(Ok(())) => {
                self.commits += 1;
                for (partition, offset) in open.commits {
                    if let Some(&before) = open.acked.get(&partition).filter(|before| offset < **before) {
                        return Err(went_back(member.group, partition, before, offset));
                    }
                    let acked = self.acked.entry((member.group, partition)).or_default();
                    *acked = offset.max(*acked);
                }
                Ok(())
            }
            GroupReply::FetchOffsets(Ok(found)) => {
                for (partition, committed) in found.into_iter().flat_map(|(_, partitions)| partitions) {
                    let offset = committed.map_or(0, |committed| committed.offset);
                    let acked = open.acked.get(&partition).copied().unwrap_or(0);
                    if offset < acked {
                        return Err(went_back(member.group, partition, acked, offset));
                    }
                    member.owned.entry(partition).and_modify(|next| *next = offset);
                }
                if matches!(member.phase, SimMemberPhase::Fetch) {
                    member.phase = SimMemberPhase::Work;
                }
                Ok(())
            }
            GroupReply::Sync(Err(error))
            | GroupReply::Heartbeat(Err(error))
            | GroupReply::ConsumerHeartbeat(Err(error))
            | GroupReply::CommitOffsets(Err(error))
            | GroupReply::FetchOffsets(Err(error)) => refused(member, error),
            GroupReply::Leave(_) => {
                member.id.clear();
                Ok(())
            }
            reply => Err(broken(NAME, format!("a member is answered with {reply:?}"))),
        }
    }

    /// Applies the assignment from a classic member's SyncGroup response.
    /// Fails if another member still owns one of the partitions.
    fn grant(&mut self, at: usize, open: &OpenGroupRequest, partitions: &[i32], now: Instant) -> CheckResult {
        let until = open.sent + SimMemberProtocol::Classic.session();
        if now >= until {
            // The answer took so long that the session may be over.
            self.members[at].release();
            return Ok(());
        }
        self.check_free(at, partitions, now)?;
        let member = &mut self.members[at];
        member.giving_up = member.owned.keys().filter(|p| !partitions.contains(p)).copied().collect();
        member.owned.extend(partitions.iter().map(|&partition| (partition, 0)));
        (member.owns_until, member.phase) = (until, SimMemberPhase::Fetch);
        self.note_generation(at);
        Ok(())
    }

    /// Handles a heartbeat response of the consumer protocol: updates the member's epoch and partitions.
    /// Fails if the epoch decreases, or if another member still owns a newly assigned partition.
    fn follow(
        &mut self,
        at: usize,
        open: &OpenGroupRequest,
        state: &MemberState,
        now: Instant,
    ) -> CheckResult {
        let member = &mut self.members[at];
        let until = open.sent + SimMemberProtocol::Consumer.session();
        if now >= until {
            member.release();
            return Ok(());
        }
        if matches!(member.phase, SimMemberPhase::Work) && state.epoch < member.generation {
            let what = format!("{} is in epoch {} and then in {}", member.id, member.generation, state.epoch);
            return Err(broken(NAME, what));
        }
        member.generation = state.epoch;
        if let Some(assigned) = &state.assigned {
            let assigned: BTreeSet<i32> = assigned
                .values()
                .flatten()
                .map(|&partition| i32::try_from(partition).expect("few"))
                .collect();
            member.giving_up = member.owned.keys().filter(|p| !assigned.contains(p)).copied().collect();
            let new: Vec<i32> = assigned.into_iter().filter(|p| !member.owned.contains_key(p)).collect();
            self.check_free(at, &new, now)?;
            let member = &mut self.members[at];
            member.taking.extend(&new);
            if matches!(member.phase, SimMemberPhase::Join) {
                member.owns_until = open.sent + REBALANCE;
            } else if member.giving_up.is_empty() && member.taking.is_empty() {
                member.owns_until = until;
            }
            member.owned.extend(new.iter().map(|&partition| (partition, 0)));
            if !new.is_empty() {
                member.phase = SimMemberPhase::Fetch;
                self.note_generation(at);
                return Ok(());
            }
        }
        self.members[at].phase = SimMemberPhase::Work;
        Ok(())
    }

    fn note_generation(&mut self, at: usize) {
        let SimMember { group, generation, .. } = self.members[at];
        let newest = self.generations.entry(group).or_default();
        self.rebalances += u64::from(generation > *newest);
        *newest = generation.max(*newest);
    }

    /// Checks that nobody else owns the partitions that a member gets.
    fn check_free(&self, at: usize, partitions: &[i32], now: Instant) -> CheckResult {
        let group = self.members[at].group;
        for partition in partitions {
            let owns =
                |m: &SimMember| m.group == group && m.owned.contains_key(partition) && m.owns_until > now;
            let mut others = self.members.iter().enumerate().filter(|(other, _)| *other != at);
            if let Some((_, other)) = others.find(|(_, member)| owns(member)) {
                let what = format!(
                    "partition {partition} of group {group} has two owners: {} in generation {}, {} in generation {}",
                    other.id, other.generation, self.members[at].id, self.members[at].generation
                );
                return Err(broken(NAME, what));
            }
        }
        Ok(())
    }

    /// Returns a description of a group that has not yet recovered from the faults.
    /// Returns `None` if every group is consuming all its partitions.
    pub fn why_unrecovered(&self) -> Option<String> {
        let mut owned: BTreeMap<usize, usize> = BTreeMap::new();
        for member in &self.members {
            if !matches!(member.phase, SimMemberPhase::Work) {
                return Some(format!(
                    "{} of group {} is not at work: {:?}",
                    member.id, member.group, member.phase
                ));
            }
            *owned.entry(member.group).or_default() += member.owned.len();
        }
        let (group, count) =
            owned.into_iter().find(|(_, count)| i32::try_from(*count) != Ok(self.partitions))?;
        Some(format!("the members of group {group} own {count} of {} partitions", self.partitions))
    }
}

fn went_back(group: usize, partition: i32, acked: i64, offset: i64) -> Violation {
    let what = format!("group {group} had committed {acked} of partition {partition}, and {offset} is there");
    broken(NAME, what)
}
