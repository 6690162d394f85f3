//! Drives each process's real [`AddressBook`] in the plot `Hosts`. The leader of the metadata log reaches a node only if
//! their books let it. Checks that no two processes count as one member.
//!
//! A copy has its original's identity and metadata log. It calls, visits and announces itself, but has no shards. In every
//! other run, a host that was removed still answers visits at one of the seeds, with a member's id and another disk.

use std::collections::BTreeMap;

use highwater::control::addresses::wire::VisitAnswer;
use highwater::control::addresses::{AddressBook, Output, Process, Sighting, check_move};
use highwater::control::forming::Member;
use highwater::control::forming::wire::ClusterJoinRequest;
use highwater::control::membership::{Action, Admission, LogState};
use highwater::metadata::image::{DiskId, Endpoint, Incarnation};

use super::ControlPlanes;
use crate::checkers::{CheckResult, ONE_PROCESS, broken};
use crate::cluster::plane::ClusterCx;
use crate::cluster::{index_of, node_id};

/// A node's index, and whether the process runs from a copy of that node's disk.
type ProcessKey = (usize, bool);

#[derive(Debug)]
struct HostProcess {
    me: Process,
    at: Endpoint,
    book: AddressBook<ProcessKey>,
    /// Whether it finds nobody by its visits, and so takes itself for a member, as an older release does.
    is_blind: bool,
    visits: Vec<Endpoint>,
}

#[derive(Debug, Default)]
pub(super) struct Hosts {
    processes: BTreeMap<ProcessKey, HostProcess>,
    /// The members by each node's own copy of the log.
    stored: BTreeMap<usize, LogState>,
    pub moves: u64,
    pub copies_refused: u64,
}

/// Returns the run's removed host, and its address.
fn removed_host(cx: &ClusterCx<'_>) -> Option<(Process, Endpoint)> {
    let number = cx.config.seed / 8;
    let node = node_id((number / 2) as usize % cx.config.nodes);
    let process = Process { node, disk: DiskId(u128::MAX / 3), incarnation: Incarnation(1), run: Some(0) };
    number.is_multiple_of(2).then(|| (process, Endpoint { host: "removed host".into(), port: 1 }))
}

impl Hosts {
    pub fn end(&mut self, node: usize) {
        self.processes.remove(&(node, false));
    }

    pub fn end_copies(&mut self) {
        self.processes.retain(|(_, is_copy), _| !is_copy);
    }

    /// Whether the calls of one node arrive at another, and are taken.
    pub fn is_heard(&self, from: usize, to: usize) -> bool {
        let ends = self.processes.get(&(from, false)).zip(self.processes.get(&(to, false)));
        ends.is_some_and(|(caller, callee)| {
            let arrives = caller.book.route(callee.me.node) == Some(&callee.at);
            caller.book.is_member() && (from == to || arrives && callee.book.counts(caller.me))
        })
    }

    fn get(&mut self, key: ProcessKey) -> &mut HostProcess {
        self.processes.get_mut(&key).expect("it runs")
    }

    fn find(&self, at: &Endpoint) -> Option<ProcessKey> {
        self.processes.iter().find(|(_, process)| process.at == *at).map(|(key, _)| *key)
    }

    fn visit(&mut self, from: ProcessKey, to: &Endpoint, cx: &ClusterCx<'_>) -> Option<Sighting> {
        if let Some((process, _)) = removed_host(cx).filter(|(_, at)| at == to) {
            return Some(Sighting { process, answer: VisitAnswer::default() });
        }
        let (caller, at) = (self.get(from).me, self.get(from).at.clone());
        let found = self.find(to).filter(|_| !self.processes[&from].is_blind)?;
        let found = self.get(found);
        Some(Sighting { process: found.me, answer: found.book.handle_visitor(cx.now, caller, &at) })
    }

    /// Ends some of a process's visits, and lets it call each member.
    fn step(&mut self, key: ProcessKey, cx: &mut ClusterCx<'_>) {
        self.get(key).book.handle_tick(cx.now);
        for at in Vec::from_iter(self.get(key).visits.extract_if(.., |_| cx.rng.chance(700))) {
            let found = self.visit(key, &at, cx);
            self.get(key).book.handle_visited(cx.now, &at, found);
        }
        for node in (0..cx.config.nodes).filter(|node| *node != key.0) {
            let HostProcess { me, ref book, .. } = self.processes[&key];
            let callee = book.route(node_id(node)).filter(|_| book.is_member()).and_then(|at| self.find(at));
            if let Some(callee) = callee.filter(|callee| callee.0 == node) {
                self.get(callee).book.handle_call(cx.now, me, key);
            }
        }
    }
}

impl ControlPlanes {
    pub(super) fn host_processes(&mut self) -> &mut Hosts {
        self.hosts.as_mut().expect("the plot has them")
    }

    pub(super) fn start_process(&mut self, key @ (node, is_copy): ProcessKey, cx: &mut ClusterCx<'_>) {
        let place =
            |at: Endpoint| if is_copy { Endpoint { host: format!("copy of {}", at.host), ..at } } else { at };
        let (host, log) = (&self.members[node].host, self.log_state(cx));
        let incarnation = Incarnation(host.incarnation.into());
        let me = Process { node: host.id, disk: host.disk, incarnation, run: Some(cx.rng.draw()) };
        let at = place(host.address.clone());
        let seeds =
            Vec::from_iter(self.seeds(cx).into_iter().map(place).chain(removed_host(cx).map(|(_, at)| at)));
        let hosts = self.host_processes();
        let book = AddressBook::new(me, at.clone(), &seeds, hosts.stored.entry(node).or_insert(log));
        let is_blind = is_copy && cx.rng.flip();
        hosts.processes.insert(key, HostProcess { me, at, book, is_blind, visits: Vec::new() });
    }

    /// Gives nodes that are switched off new addresses, or each the next one's.
    pub(super) fn renumber(&mut self, nodes: &[usize], swaps: bool, cx: &mut ClusterCx<'_>) {
        let mut addresses = Vec::from_iter(nodes.iter().map(|node| self.members[*node].host.address.clone()));
        addresses.rotate_left(1);
        for (node, at) in nodes.iter().zip(addresses) {
            let host = if swaps { at.host } else { format!("host-{}", cx.rng.draw()) };
            self.members[*node].host.address.host = host;
        }
    }

    pub(super) fn step_hosts(&mut self, cx: &mut ClusterCx<'_>) -> CheckResult {
        let Some(hosts) = &self.hosts else { return Ok(()) };
        for key @ (node, is_copy) in Vec::from_iter(hosts.processes.keys().copied()) {
            let leader = self.oracle.leader.filter(|&leader| self.leader_is_well(leader, cx));
            if !is_copy {
                let (controller, log) = (leader.filter(|_| self.is_reached(node, cx)), self.log_state(cx));
                let Hosts { processes, stored, .. } = self.host_processes();
                stored.extend(controller.map(|_| (node, log)));
                processes
                    .get_mut(&key)
                    .expect("it runs")
                    .book
                    .handle_log(&stored[&node], controller.map(node_id));
            }
            self.host_processes().step(key, cx);
            while let Some(output) = self.host_processes().get(key).book.poll_output() {
                match output {
                    Output::Visit(at, _) => self.host_processes().get(key).visits.push(at),
                    Output::Admit((caller, true)) if !is_copy => {
                        let what = format!(
                            "node {} takes a call of a copy of node {}",
                            node_id(node),
                            node_id(caller)
                        );
                        return Err(broken(ONE_PROCESS, what));
                    }
                    Output::Route(member, Some(at))
                        if removed_host(cx).is_some_and(|(_, removed)| removed == at) =>
                    {
                        let what = format!("node {} calls a removed host as node {member}", node_id(node));
                        return Err(broken(ONE_PROCESS, what));
                    }
                    Output::Refuse((_, true)) => self.host_processes().copies_refused += 1,
                    Output::Announce(to) => {
                        let through = self.host_processes().find(&to);
                        let leader = leader.filter(|_| {
                            through.is_some_and(|(to, is_copy)| !is_copy && self.is_reached(to, cx))
                        });
                        let is_welcome = leader.is_some_and(|leader| self.on_announced(leader, key, cx));
                        if is_welcome && is_copy {
                            return Err(broken(
                                ONE_PROCESS,
                                format!("a copy displaces node {}", node_id(node)),
                            ));
                        }
                        self.host_processes().get(key).book.handle_announced(cx.now, is_welcome);
                    }
                    Output::Admit(_) | Output::Refuse(_) | Output::Route(..) | Output::Counts(_) => {}
                }
            }
        }
        Ok(())
    }

    /// Returns whether the log has the process's address afterwards.
    fn on_announced(&mut self, leader: usize, key: ProcessKey, cx: &mut ClusterCx<'_>) -> bool {
        let cluster = self.log().cluster.as_ref().expect("it has a leader").0;
        let &mut HostProcess { me: Process { node, disk, .. }, ref at, .. } = self.host_processes().get(key);
        let joining = ClusterJoinRequest {
            member: Member { node, disk, at: at.clone() },
            voter: true,
            cluster: Some(cluster),
        };
        let admission = self
            .with_roster(leader, cx, |roster, facts| roster.handle_joining(facts, cluster, false, &joining));
        let Ok(Admission::Move(member)) = admission else { return matches!(admission, Ok(Admission::Known)) };
        let (is_heard, hosts) = (self.is_reached(key.0, cx), self.host_processes());
        let old = hosts.get((leader, false)).book.route(node).expect("it is a member").clone();
        let [old, new] = [&old, &member.at].map(|at| hosts.visit((leader, false), at, cx));
        let has_moved = check_move(node, old.as_ref(), new.as_ref(), is_heard).is_ok()
            && self.act(leader, Action::Move(member), cx).is_ok();
        self.host_processes().moves += u64::from(has_moved);
        has_moved
    }

    /// Names a node that runs, and whose address some node's log lacks.
    pub(super) fn why_addresses_unsettled(&self) -> Option<String> {
        let hosts = self.hosts.as_ref()?;
        let running =
            || hosts.processes.iter().filter(|((_, is_copy), _)| !is_copy).map(|(_, process)| process);
        let is_known = |of: &HostProcess| {
            running().all(|by| hosts.stored[&index_of(by.me.node)].members[&of.me.node].at == of.at)
        };
        running()
            .find(|of| !is_known(of))
            .map(|of| format!("the address of node {} is not recorded", of.me.node))
    }
}
