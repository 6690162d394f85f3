//! Decides at which address a node reaches each member, and which process counts as that member.
//!
//! A copy of a data directory has its member's node id and disk id, so only the address tells the two apart. To *visit*
//! an address is to connect there and see which process answers. The rules are A1 to A5 of `docs/internals/addresses.md`.
//!
//! This module runs on every member's control core and is pure.

pub mod roster_notice;
#[cfg(test)]
mod tests;
pub mod wire;

use std::collections::VecDeque;
use std::time::Duration;

use highwater_metadata::image::{DiskId, Endpoint, Incarnation};
use highwater_shards::ids::NodeId;
use highwater_shards::time::Instant;
use litemap::LiteMap;

use self::wire::{CallerStanding, VisitAnswer};
use crate::membership::{LogMember, LogState, VACANT};

/// The pause between two searches for the members, and between two announcements.
const REPEAT_AFTER: Duration = Duration::from_secs(1);
/// A copy is forgotten when it has not called for so long.
const FORGET_AFTER: Duration = Duration::from_secs(10);
/// Further calls are refused while so many wait for visits.
const HELD_MAX: usize = 4096;

/// One run of a node, as its handshake shows it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Process {
    pub node: NodeId,
    pub disk: DiskId,
    pub incarnation: Incarnation,
    /// Drawn at the start, since copies count the same incarnations. Releases up to 0.1.6 have none.
    pub run: Option<u64>,
}

/// The process of this cluster that a visit has found.
#[derive(Clone, Debug)]
pub struct Sighting {
    pub process: Process,
    /// An older release gives the default.
    pub answer: VisitAnswer,
}

impl Sighting {
    fn as_member(&self, node: NodeId) -> Option<Process> {
        (self.process.node == node && !self.answer.is_copy).then_some(self.process)
    }

    /// Whether the process says that it leads with a majority, which the disk of a removed member cannot have.
    fn is_controller(&self) -> bool {
        self.answer.controller.as_ref().is_some_and(|(node, _)| *node == self.process.node)
    }
}

/// What the driver has to do. `T` is a call or a connection that waits.
#[derive(PartialEq, Debug)]
pub enum Output<T> {
    /// Answer with [`AddressBook::handle_visited`]. The node is the one that is expected there.
    Visit(Endpoint, Option<NodeId>),
    /// Send the calls for this member there, or nowhere.
    Route(NodeId, Option<Endpoint>),
    /// Close the connections to any other process of this one's node.
    Counts(Process),
    Admit(T),
    Refuse(T),
    /// Ask the member there to join, which tells the controller this node's address. Answer with
    /// [`AddressBook::handle_announced`].
    Announce(Endpoint),
}

/// Why the controller does not change a member's address.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MoveRefusal {
    #[error("the member still answers at its earlier address")]
    StillThere,
    #[error("the controller does not reach it at the new address")]
    NotReached,
}

/// Judges a member's claim to a new address by visits of both (A4). `is_heard` says whether the member answers the
/// controller's heartbeats, which go to the old address.
pub fn check_move(
    node: NodeId,
    old: Option<&Sighting>,
    new: Option<&Sighting>,
    is_heard: bool,
) -> Result<(), MoveRefusal> {
    let new = new.and_then(|found| found.as_member(node)).ok_or(MoveRefusal::NotReached)?;
    match old.and_then(|found| found.as_member(node)).filter(|old| old.disk == new.disk) {
        // The addresses are two names of one process.
        Some(old) if old == new && old.run.is_some() => Ok(()),
        None if !is_heard => Ok(()),
        _ => Err(MoveRefusal::StillThere),
    }
}

#[derive(Debug)]
struct MemberEntry {
    /// The disk in the metadata log.
    disk: DiskId,
    /// The address in the metadata log, and the one in use.
    stored: Endpoint,
    route: Endpoint,
    votes: bool,
    /// The process that was last reached at `route`.
    counted: Option<Process>,
    /// Whether that process is known to count this one.
    is_mutual: bool,
}

#[derive(Debug)]
struct HeldCall<T> {
    caller: Process,
    /// `None` for a visitor, who gets the verdict at its next visit.
    call: Option<T>,
    /// Whether the visit under way began after the call. An earlier one may have met the caller's predecessor.
    is_covered: bool,
    /// Whether this node has opened the connection, so that `caller` has only answered.
    is_dialed: bool,
}

/// A process beside the one that counts.
#[derive(Debug)]
struct Rival {
    process: Process,
    at: Option<Endpoint>,
    met_at: Instant,
    /// Whether it has called again. If not, it may only have ended before its successor was visited.
    is_alive: bool,
}

#[derive(PartialEq, Debug)]
enum OwnStanding {
    /// The metadata log has this other address for this node, which has to be visited first.
    Moved(Endpoint),
    Member,
    /// The cluster reaches this node's member at that address. This lasts until the process ends.
    Copy(Endpoint),
}

/// After each call, drain [`Self::poll_output`].
#[derive(Debug)]
pub struct AddressBook<T> {
    me: Process,
    at: Endpoint,
    seeds: Vec<Endpoint>,
    standing: OwnStanding,
    /// It includes this node, once its log does.
    members: LiteMap<NodeId, MemberEntry>,
    controller: Option<NodeId>,
    /// Whether a controller or another member has counted this process.
    is_acknowledged: bool,
    visiting: Vec<Endpoint>,
    /// The last visit of each address since this node had a controller.
    visited: Vec<(Endpoint, Option<Sighting>)>,
    searches_at: Instant,
    held: Vec<HeldCall<T>>,
    rivals: Vec<Rival>,
    /// Whether the controller may lack this node's address, although its own log has it.
    must_announce: bool,
    announcements: usize,
    /// `None` while an announcement is under way.
    announces_at: Option<Instant>,
    outputs: VecDeque<Output<T>>,
}

impl<T> AddressBook<T> {
    /// `at` and `seeds` are those of the node's file, and `log` is what its disk has.
    pub fn new(me: Process, at: Endpoint, seeds: &[Endpoint], log: &LogState) -> Self {
        let stored =
            stored_members(log).find(|(node, _)| *node == me.node).map(|(_, member)| member.at.clone());
        let mut book = Self {
            me,
            seeds: seeds.iter().filter(|seed| **seed != at).cloned().collect(),
            standing: stored
                .clone()
                .filter(|stored| *stored != at)
                .map_or(OwnStanding::Member, OwnStanding::Moved),
            at,
            members: LiteMap::new(),
            controller: None,
            is_acknowledged: false,
            visiting: Vec::new(),
            visited: Vec::new(),
            searches_at: Instant::ZERO,
            held: Vec::new(),
            rivals: Vec::new(),
            must_announce: true,
            announcements: 0,
            announces_at: Some(Instant::ZERO),
            outputs: VecDeque::new(),
        };
        book.handle_log(log, None);
        // A cloned host may even advertise its original's address.
        stored.into_iter().for_each(|stored| book.visit(stored, Some(me.node)));
        book
    }

    pub fn poll_output(&mut self) -> Option<Output<T>> {
        self.outputs.pop_front()
    }

    /// Whether this process may call, vote and lead in its member's name.
    pub fn is_member(&self) -> bool {
        self.standing == OwnStanding::Member
    }

    /// Returns where the member runs of which this process is a copy.
    pub fn original(&self) -> Option<&Endpoint> {
        if let OwnStanding::Copy(at) = &self.standing { Some(at) } else { None }
    }

    pub fn may_gossip(&self) -> bool {
        self.is_member() && self.is_acknowledged
    }

    /// Returns the addresses of the members that count this process. Gossip must not find any others.
    pub fn partners(&self) -> impl Iterator<Item = &Endpoint> {
        self.members.values().filter(|entry| entry.is_mutual).map(|entry| &entry.route)
    }

    pub fn route(&self, node: NodeId) -> Option<&Endpoint> {
        self.members.get(&node).map(|entry| &entry.route)
    }

    /// Returns the copies that call this node, with the addresses that they claim.
    pub fn copies(&self) -> impl Iterator<Item = (NodeId, Option<&Endpoint>)> {
        self.rivals.iter().filter(|rival| rival.is_alive).map(|rival| (rival.process.node, rival.at.as_ref()))
    }

    /// Takes the members of the metadata log (A1). `controller` is the leader that this node hears from, or the node itself
    /// if it leads with a majority.
    pub fn handle_log(&mut self, log: &LogState, controller: Option<NodeId>) {
        self.controller = controller.filter(|_| self.is_member());
        if self.controller.is_some() {
            self.is_acknowledged = true;
            self.visited.clear();
        }
        self.members.retain(|node, _| log.members.get(node).is_some_and(|member| member.disk != VACANT));
        for (node, &LogMember { disk, ref at, votes, .. }) in stored_members(log) {
            let entry = self.members.entry(node).or_insert_with(|| {
                let (stored, route) = Default::default();
                MemberEntry { disk, stored, route, votes, counted: None, is_mutual: false }
            });
            entry.votes = votes;
            if entry.stored != *at || entry.disk != disk {
                (entry.stored, entry.disk) = (at.clone(), disk);
                self.set_route(node, at.clone());
            }
        }
        self.advance_held(false);
    }

    /// Due a few times a second.
    pub fn handle_tick(&mut self, now: Instant) {
        self.rivals.retain(|rival| now.since(rival.met_at) < FORGET_AFTER);
        self.advance_held(true);
        if self.controller.is_none() && self.searches_at <= now {
            self.searches_at = now + REPEAT_AFTER;
            self.search();
        }
        self.announce(now);
    }

    /// Whether calls of this process are taken at once (A2).
    pub fn counts(&self, caller: Process) -> bool {
        // A log that lacks the caller or this node is behind, and only the caller may be able to lengthen it.
        let entry = self.members.get(&caller.node).filter(|_| self.members.contains_key(&self.me.node));
        self.is_member() && entry.is_none_or(|entry| entry.counted == Some(caller))
    }

    /// Takes a call or a connection that another process makes in a member's name. It is admitted or refused once.
    pub fn handle_call(&mut self, now: Instant, caller: Process, call: T) {
        if self.counts(caller) {
            self.admit(caller, call);
        } else if self.meet_rival(now, caller, None) || self.held.len() >= HELD_MAX {
            self.outputs.push_back(Output::Refuse(call));
        } else {
            self.held.push(HeldCall { caller, call: Some(call), is_covered: false, is_dialed: false });
            self.advance_held(false);
        }
    }

    /// Takes a connection that this node has opened to a member, and at which `callee` has answered (A2). It is admitted
    /// or refused once.
    pub fn handle_dialed(&mut self, callee: Process, connection: T) {
        if self.counts(callee) {
            self.outputs.push_back(Output::Admit(connection));
        } else if self.held.len() >= HELD_MAX {
            self.outputs.push_back(Output::Refuse(connection));
        } else {
            self.held.push(HeldCall {
                caller: callee,
                call: Some(connection),
                is_covered: false,
                is_dialed: true,
            });
            self.advance_held(false);
        }
    }

    /// Answers a visit at once, since the visitor may wait for this answer to judge a visit of this node. The visit in
    /// return waits for a tick, or nodes with rotated addresses would chase each other.
    pub fn handle_visitor(&mut self, now: Instant, caller: Process, from: &Endpoint) -> VisitAnswer {
        let standing = if caller == self.me || self.original().is_some() {
            CallerStanding::Unknown
        } else if self.meet_rival(now, caller, Some(from)) {
            CallerStanding::Copy
        } else if self.members.get(&caller.node).is_some_and(|entry| entry.counted == Some(caller)) {
            CallerStanding::Counted
        } else {
            if self.held.iter().all(|held| held.caller != caller) && self.held.len() < HELD_MAX {
                self.held.push(HeldCall { caller, call: None, is_covered: false, is_dialed: false });
            }
            CallerStanding::Unknown
        };
        let address = |node| if node == self.me.node { Some(&self.at) } else { self.route(node) };
        VisitAnswer {
            is_copy: self.original().is_some(),
            controller: self.controller.and_then(|node| Some((node, address(node)?.clone()))),
            caller_at: self.route(caller.node).cloned(),
            standing,
        }
    }

    pub fn handle_visited(&mut self, now: Instant, at: &Endpoint, found: Option<Sighting>) {
        self.visiting.retain(|open| open != at);
        self.judge_self(at, found.as_ref());
        let expected =
            Vec::from_iter(self.members.iter().filter(|(_, of)| of.route == *at).map(|(node, _)| *node));
        for node in expected {
            self.on_route_visited(now, node, found.as_ref());
        }
        if self.controller.is_none() {
            self.visited.retain(|(earlier, _)| earlier != at);
            self.visited.push((at.clone(), found));
            self.reroute(now);
        }
        self.advance_held(false);
    }

    pub fn handle_announced(&mut self, now: Instant, is_welcome: bool) {
        self.must_announce &= !is_welcome;
        self.announces_at = Some(now + REPEAT_AFTER);
    }

    fn visit(&mut self, at: Endpoint, node: Option<NodeId>) {
        if self.visiting.contains(&at) {
            return;
        }
        for held in &mut self.held {
            held.is_covered |= self.members.get(&held.caller.node).is_some_and(|entry| entry.route == at);
        }
        self.visiting.push(at.clone());
        self.outputs.push_back(Output::Visit(at, node));
    }

    /// Visits the voters, the seeds, and the controller that any of them names (A3). A copy shows itself to all members.
    fn search(&mut self) {
        let mut places = Vec::from_iter(self.seeds.iter().map(|seed| (seed.clone(), None)));
        for (node, entry) in
            self.members.iter().filter(|(node, _)| **node != self.me.node || !self.is_member())
        {
            if entry.votes || self.original().is_some() {
                places.extend([&entry.route, &entry.stored].map(|at| (at.clone(), Some(*node))));
            }
        }
        let named = self.visited.iter().filter_map(|(_, found)| found.as_ref()?.answer.controller.clone());
        for (node, at) in named {
            places.extend(self.route(node).into_iter().chain([&at]).map(|at| (at.clone(), Some(node))));
        }
        self.visited.retain(|(at, _)| places.iter().any(|(place, _)| place == at));
        places.into_iter().for_each(|(at, node)| self.visit(at, node));
    }

    /// Takes another address for each member that was sought in vain at its own (A3).
    ///
    /// Another disk with the member's id may be one that was removed. Only as the controller does it prove that it has
    /// replaced the disk in this node's log.
    fn reroute(&mut self, now: Instant) {
        for (at, found) in self.visited.clone() {
            let Some(found) = found.filter(|found| !found.answer.is_copy) else { continue };
            let node = found.process.node;
            let at_route = self.visited.iter().find(|(at, _)| Some(at) == self.route(node));
            let has_stored_disk =
                |it: &Sighting| self.members.get(&node).is_some_and(|entry| entry.disk == it.process.disk);
            let is_real =
                |it: &Sighting| it.as_member(node).is_some() && (has_stored_disk(it) || it.is_controller());
            let is_replaced = |it: &Sighting| {
                found.is_controller() && it.process.disk != found.process.disk && !it.is_controller()
            };
            let is_missing = at_route
                .is_some_and(|(_, there)| there.as_ref().is_none_or(|it| !is_real(it) || is_replaced(it)));
            if is_missing && is_real(&found) && node != self.me.node {
                self.set_route(node, at);
                self.on_route_visited(now, node, Some(&found));
            }
        }
    }

    fn set_route(&mut self, node: NodeId, at: Endpoint) {
        let entry = self.members.get_mut(&node).expect("only members have routes");
        if entry.route == at {
            return;
        }
        (entry.route, entry.counted, entry.is_mutual) = (at.clone(), None, false);
        self.rivals.retain(|rival| rival.process.node != node);
        self.held.iter_mut().filter(|held| held.caller.node == node).for_each(|held| held.is_covered = false);
        if self.is_member() {
            self.outputs.push_back(Output::Route(node, Some(at)));
        }
    }

    fn on_route_visited(&mut self, now: Instant, node: NodeId, found: Option<&Sighting>) {
        let reached = found.and_then(|found| found.as_member(node));
        if let Some((process, found)) = reached.zip(found) {
            let entry = self.members.get_mut(&node).expect("only members have routes");
            if entry.counted.replace(process) != reached {
                entry.is_mutual = false;
                self.rivals.retain(|rival| rival.process != process);
                self.outputs.push_back(Output::Counts(process));
            }
            entry.is_mutual |= found.answer.standing == CallerStanding::Counted;
            self.is_acknowledged |= entry.is_mutual;
        }
        let is_other = |held: &mut HeldCall<T>| {
            held.is_covered && held.caller.node == node && Some(held.caller) != reached
        };
        for HeldCall { caller, call, .. } in self.held.extract_if(.., is_other) {
            let is_rival = reached.is_some_and(|reached| reached.disk == caller.disk);
            if is_rival && self.rivals.iter().all(|rival| rival.process != caller) {
                self.rivals.push(Rival { process: caller, at: None, met_at: now, is_alive: false });
            }
            self.outputs.extend(call.map(Output::Refuse));
        }
    }

    /// Learns from a visit whether this process is a copy (A5), or has to tell the controller its address.
    fn judge_self(&mut self, at: &Endpoint, found: Option<&Sighting>) {
        if self.original().is_some() {
            return;
        }
        if let Some(found @ Sighting { answer, .. }) = found {
            let own = self.route(self.me.node);
            let is_twin =
                found.as_member(self.me.node).is_some_and(|it| it != self.me && it.disk == self.me.disk);
            // A member without a controller may have missed this node's move.
            let is_credible = answer.controller.is_some() || own != Some(&self.at);
            let told =
                answer.caller_at.as_ref().filter(|_| answer.standing == CallerStanding::Copy && is_credible);
            if let Some(original) = own.filter(|own| *own == at && is_twin).or(told) {
                return self.set_standing(OwnStanding::Copy(original.clone()));
            }
            self.must_announce |= answer.controller.is_some()
                && answer.caller_at.as_ref().is_some_and(|known| *known != self.at);
        }
        if matches!(&self.standing, OwnStanding::Moved(stored) if stored == at) {
            self.set_standing(OwnStanding::Member);
        }
    }

    fn set_standing(&mut self, standing: OwnStanding) {
        (self.standing, self.controller) = (standing, None);
        let is_member = self.is_member();
        let routes = self
            .members
            .iter()
            .map(|(node, entry)| Output::Route(*node, is_member.then(|| entry.route.clone())));
        self.outputs.extend(routes);
    }

    /// Returns whether the caller is known to run beside the process that counts.
    fn meet_rival(&mut self, now: Instant, caller: Process, from: Option<&Endpoint>) -> bool {
        let Some(rival) = self.rivals.iter_mut().find(|rival| rival.process == caller) else { return false };
        (rival.met_at, rival.is_alive) = (now, true);
        rival.at = from.cloned().or(rival.at.take());
        true
    }

    fn admit(&mut self, caller: Process, call: T) {
        if let Some(entry) = self.members.get_mut(&caller.node) {
            entry.is_mutual = true;
        }
        self.outputs.push_back(Output::Admit(call));
    }

    /// Ends the wait of the calls that can be judged, and begins the visits that the others need.
    fn advance_held(&mut self, includes_visitors: bool) {
        let mut needed = Vec::new();
        for held in std::mem::take(&mut self.held) {
            if self.counts(held.caller) {
                match held.call {
                    Some(connection) if held.is_dialed => self.outputs.push_back(Output::Admit(connection)),
                    Some(call) => self.admit(held.caller, call),
                    None => {}
                }
            } else if self.original().is_some() {
                self.outputs.extend(held.call.map(Output::Refuse));
            } else {
                if !held.is_covered && (held.call.is_some() || includes_visitors) {
                    needed.push(held.caller.node);
                }
                self.held.push(held);
            }
        }
        for node in needed {
            self.route(node).cloned().into_iter().for_each(|at| self.visit(at, Some(node)));
        }
    }

    /// The first announcement also tells whether this node was removed while it was away.
    fn announce(&mut self, now: Instant) {
        // A controller records its own address.
        let leads = self.controller == Some(self.me.node);
        self.must_announce &= !leads;
        let is_needed = self.must_announce || self.route(self.me.node).is_some_and(|own| *own != self.at);
        if leads || !is_needed || !self.is_member() || self.announces_at.is_none_or(|at| now < at) {
            return;
        }
        let answering =
            self.visited.iter().filter(|(_, found)| found.as_ref().is_some_and(|it| it.process != self.me));
        let controller = self.controller.and_then(|node| self.route(node));
        let mut targets = Vec::from_iter(answering.map(|(at, _)| at).chain(controller));
        if targets.is_empty() && self.visiting.is_empty() {
            targets.extend(self.members.values().map(|entry| &entry.route).filter(|at| **at != self.at));
        }
        if let Some(turn) = self.announcements.checked_rem(targets.len()) {
            self.outputs.push_back(Output::Announce(targets[turn].clone()));
            (self.announcements, self.announces_at) = (self.announcements + 1, None);
        }
    }
}

/// Returns the members that have a disk and an address. One that has only run standalone has no address.
fn stored_members(log: &LogState) -> impl Iterator<Item = (NodeId, &LogMember)> {
    let present =
        log.members.iter().filter(|(_, member)| member.disk != VACANT && !member.at.host.is_empty());
    present.map(|(node, member)| (*node, member))
}
