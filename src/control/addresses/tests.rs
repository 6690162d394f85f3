use super::*;

fn at(port: u16) -> Endpoint {
    Endpoint { host: "h".into(), port }
}

/// The process that listens on a port has the node id of the port's last digit. From 100 on, it has another disk.
fn process(port: u16) -> Process {
    let id = port % 10;
    Process {
        node: NodeId(id.into()),
        disk: DiskId((id + port / 100 * 100).into()),
        incarnation: Incarnation(7),
        run: Some(port.into()),
    }
}

fn log(ports: [u16; 3]) -> LogState {
    let member =
        |port| LogMember { disk: process(port).disk, at: at(port), votes: true, behind: None, silent: None };
    LogState { members: ports.map(|port| (process(port).node, member(port))).into(), ..LogState::default() }
}

/// Processes by their ports. Their disks all have the members at 1, 2 and 3.
#[derive(Default)]
struct Hosts {
    books: LiteMap<u16, AddressBook<()>>,
    now: Instant,
}

impl Hosts {
    fn with(mut self, ports: &[u16], seeds: &[u16]) -> Self {
        let seeds = Vec::from_iter(seeds.iter().copied().map(at));
        for &port in ports {
            self.books.insert(port, AddressBook::new(process(port), at(port), &seeds, &log([1, 2, 3])));
        }
        self.pass();
        self
    }

    fn pass(&mut self) -> Vec<(u16, Output<()>)> {
        let mut all = Vec::new();
        for _ in 0..4 {
            self.now = self.now + REPEAT_AFTER;
            for port in Vec::from_iter(self.books.keys().copied()) {
                self.books[&port].handle_tick(self.now);
                all.extend(self.drain(port).into_iter().map(|output| (port, output)));
            }
        }
        all
    }

    fn drain(&mut self, port: u16) -> Vec<Output<()>> {
        let (mut all, now) = (Vec::new(), self.now);
        while let Some(output) = self.books[&port].poll_output() {
            if let Output::Visit(to, _) = &output {
                let answer = self
                    .books
                    .get_mut(&to.port)
                    .map(|book| book.handle_visitor(now, process(port), &at(port)));
                let answer = answer.map(|answer| VisitAnswer::decode(&answer.encode()).unwrap());
                self.books[&port].handle_visited(
                    now,
                    to,
                    answer.map(|answer| Sighting { process: process(to.port), answer }),
                );
            } else if let Output::Announce(_) = output {
                self.books[&port].handle_announced(now, true);
            }
            all.push(output);
        }
        all
    }

    fn admits(&mut self, port: u16, caller: u16) -> bool {
        self.books[&port].handle_call(self.now, process(caller), ());
        let outputs = self.drain(port);
        assert_ne!(outputs.contains(&Output::Admit(())), outputs.contains(&Output::Refuse(())));
        outputs.contains(&Output::Admit(()))
    }
}

#[test]
fn copies_beside_their_originals_count_for_nothing_and_are_named() {
    let mut hosts = Hosts::default().with(&[1, 2, 3], &[1, 2, 3]).with(&[11, 12, 13], &[11, 12, 13]);
    assert!(hosts.admits(1, 2) && !hosts.admits(1, 12) && !hosts.admits(11, 12));
    assert_eq!((hosts.books[&12].original(), hosts.books[&12].may_gossip()), (Some(&at(2)), false));
    assert!(
        hosts.books[&1].may_gossip()
            && hosts.books[&1].copies().any(|copy| copy == (NodeId(2), Some(&at(12))))
    );
    hosts.books.remove(&2);
    assert!(hosts.pass().iter().all(|(_, output)| matches!(output, Output::Visit(..))), "a copy stays one");
}

#[test]
fn members_that_have_all_moved_find_each_other_at_their_seeds() {
    let mut hosts = Hosts::default().with(&[11, 12, 13], &[11, 12, 13]);
    assert!(hosts.admits(11, 12) && hosts.admits(13, 11));
    assert_eq!(hosts.books[&11].route(NodeId(3)), Some(&at(13)));
}

#[test]
fn a_claim_changes_no_address_so_an_original_joins_no_majority_of_copies() {
    let mut hosts = Hosts::default().with(&[1], &[1, 2, 3]).with(&[12, 13], &[11, 12, 13]);
    assert!(hosts.admits(12, 13) && !hosts.admits(1, 12));
    assert_eq!(hosts.books[&1].route(NodeId(2)), Some(&at(2)));
    assert_eq!(Vec::from_iter(hosts.books[&12].partners()), [&at(13)]);
}

#[test]
fn a_member_that_has_missed_its_controllers_move_hears_of_it_from_another() {
    let mut hosts = Hosts::default().with(&[1, 2, 13], &[1]);
    assert!(!hosts.admits(2, 13));
    hosts.books[&1].handle_log(&log([1, 2, 13]), Some(NodeId(3)));
    hosts.pass();
    assert!(hosts.admits(2, 13));
}

#[test]
fn an_original_that_was_cut_off_yields_to_its_copy_or_comes_back_if_that_is_gone() {
    for copies in [&[13][..], &[]] {
        let mut hosts = Hosts::default().with(&[1, 2, 3], &[1]);
        let original = hosts.books.remove(&3).unwrap();
        let mut hosts = hosts.with(copies, &[1]);
        for port in [1, 2].iter().chain(copies) {
            hosts.books[port].handle_log(&log([1, 2, 13]), Some(NodeId(1)));
        }
        hosts.books.insert(3, original);
        hosts.pass();
        let announces = hosts.pass().iter().any(|output| matches!(output, (3, Output::Announce(_))));
        assert_eq!((announces, hosts.books[&3].is_member()), (copies.is_empty(), copies.is_empty()));
        assert!(!hosts.admits(1, 3));
    }
}

#[test]
fn a_visit_that_began_before_a_restart_refuses_no_call_of_the_new_process() {
    let mut book = AddressBook::new(process(1), at(1), &[], &log([1, 2, 3]));
    let (old, new, now) = (process(2), Process { run: Some(0), ..process(2) }, Instant::ZERO);
    book.handle_tick(now);
    book.handle_call(now, new, "new");
    for process in [old, new] {
        book.handle_visited(now, &at(2), Some(Sighting { process, answer: VisitAnswer::default() }));
    }
    assert_eq!(book.outputs.pop_back(), Some(Output::Admit("new")));
    assert!(!book.counts(old) && book.copies().next().is_none());
}

#[test]
fn a_member_moves_only_from_where_it_is_not_to_where_it_is() {
    let found = |port| Sighting { process: process(port), answer: VisitAnswer::default() };
    let check = |old: Option<u16>, new, is_heard| {
        check_move(NodeId(2), old.map(found).as_ref(), Some(&found(new)), is_heard)
    };
    assert_eq!([check(None, 12, false), check(Some(3), 12, false), check(Some(12), 12, true)], [Ok(()); 3]);
    assert_eq!([check(Some(2), 12, false), check(None, 12, true)], [Err(MoveRefusal::StillThere); 2]);
    assert_eq!(check(Some(102), 12, false), Ok(()), "a removed host has the old address");
    assert_eq!(check(None, 13, false), Err(MoveRefusal::NotReached));
}

impl Hosts {
    /// Starts a process whose disk has itself as node 3.
    fn with_other_disk(mut self, port: u16) -> Self {
        self.books.insert(port, AddressBook::new(process(port), at(port), &[], &log([1, 2, port])));
        self.pass();
        self
    }
}

#[test]
fn a_removed_host_among_the_seeds_does_not_take_the_place_of_a_member_that_is_down() {
    let mut hosts = Hosts::default().with(&[2], &[1, 2, 103]).with_other_disk(103);
    assert_eq!(hosts.books[&2].route(NodeId(3)), Some(&at(3)));
    assert!(!hosts.admits(2, 103));
    assert!(hosts.with(&[3], &[]).admits(2, 3));
}

#[test]
fn a_member_that_has_missed_a_replacement_finds_the_new_disk_as_its_controller() {
    for ports in [&[2][..], &[2, 3]] {
        let mut hosts = Hosts::default().with(ports, &[103]).with_other_disk(103);
        hosts.books[&103].handle_log(&log([1, 2, 103]), Some(NodeId(3)));
        hosts.pass();
        assert!(hosts.admits(2, 103) && !hosts.admits(2, 3));
    }
}

#[test]
fn a_connection_that_this_node_opens_is_used_only_if_it_has_reached_the_process_that_counts() {
    let mut book = AddressBook::new(process(1), at(1), &[], &log([1, 2, 3]));
    let found = || Some(Sighting { process: process(2), answer: VisitAnswer::default() });
    for (callee, verdict) in [(2, Output::Admit(())), (12, Output::Refuse(()))] {
        book.handle_dialed(process(callee), ());
        assert_eq!(book.outputs.pop_back(), Some(Output::Visit(at(2), Some(NodeId(2)))));
        book.handle_visited(Instant::ZERO, &at(2), found());
        assert_eq!(book.outputs.pop_back(), Some(verdict));
    }
    assert_eq!(book.partners().next(), None, "an answer does not show that the callee counts this node");
}
