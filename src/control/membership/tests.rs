//! Tests of how the Raft leader chooses membership changes. Some tests use random clusters in which nodes die, return,
//! join and leave.

use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{RngCore as _, SeedableRng as _};

use super::*;

const DEAD: Duration = Duration::from_secs(60);

fn at(node: u32) -> Endpoint {
    Endpoint { host: format!("n{node}"), port: 9093 }
}

fn node(id: u32, votes: bool) -> Node {
    Node {
        disk: DiskId(u128::from(id)),
        at: at(id),
        rack: None,
        votes,
        may_vote: true,
        behind: Some(0),
        silent: Duration::ZERO,
    }
}

/// Returns a cluster with `voters` as its voters and `others` as its learners. The first voter leads.
fn view(voters: &[u32], others: &[u32]) -> View {
    let nodes = voters.iter().map(|id| (NodeId(*id), node(*id, true)));
    let nodes = nodes.chain(others.iter().map(|id| (NodeId(*id), node(*id, false)))).collect();
    View {
        leader: NodeId(voters[0]),
        nodes,
        is_changing: false,
        is_joint: false,
        voters: None,
        leaving: BTreeSet::new(),
        is_full: false,
    }
}

impl View {
    fn dead(mut self, ids: &[u32]) -> Self {
        ids.iter().for_each(|id| self.nodes.get_mut(&NodeId(*id)).unwrap().silent = DEAD);
        self
    }

    fn leave(mut self, id: u32) -> Self {
        self.leaving.insert(NodeId(id));
        self
    }

    fn goal_of(mut self, voters: u32) -> Self {
        self.voters = Some(voters);
        self
    }

    /// Puts node 1 into the zone that the first letter names, node 2 into the second, and so on.
    fn zones(self, zones: &str) -> Self {
        (1..).zip(zones.chars()).fold(self, |view, (id, zone)| view.with(id, |n| n.rack = Some(zone.into())))
    }

    fn with(mut self, id: u32, change: impl Fn(&mut Node)) -> Self {
        change(self.nodes.get_mut(&NodeId(id)).unwrap());
        self
    }
}

fn set(ids: &[u32]) -> Option<Step> {
    Some(Step::SetVoters(ids.iter().map(|id| NodeId(*id)).collect()))
}

#[test]
fn a_leader_without_space_lets_a_voter_lead_that_has_written_everything() {
    let full = |mut view: View| {
        view.is_full = true;
        next(&view)
    };
    assert_eq!(full(view(&[1, 2, 3], &[4])), Some(Step::TransferLeader(NodeId(2))));
    let behind = |view: View, id: u32| view.with(id, |node| node.behind = Some(1));
    assert_eq!(
        full(behind(view(&[1, 2, 3], &[4]), 2)),
        None,
        "2 may have no space either: no majority could write"
    );
    assert_eq!(full(behind(view(&[1, 2, 3, 4, 5], &[]), 2)), Some(Step::TransferLeader(NodeId(3))));
    assert_eq!(full(view(&[1, 2, 3], &[]).dead(&[3])), None);
    assert_eq!(full(view(&[1, 2], &[])), None, "without the first the second has no majority");
}

#[test]
fn votes_are_given_to_odd_numbers_of_nodes() {
    assert_eq!(next(&view(&[1], &[])), None);
    assert_eq!(next(&view(&[1], &[2])), None, "two would tolerate no failure either");
    assert_eq!(next(&view(&[1], &[2, 3])), set(&[1, 2, 3]));
    assert_eq!(next(&view(&[1, 2], &[])), None, "two founded it: everything is kept twice");
    assert_eq!(next(&view(&[1, 2], &[3])), set(&[1, 2, 3]));
    assert_eq!(next(&view(&[1, 2, 3], &[4])), None);
    assert_eq!(next(&view(&[1, 2, 3], &[4, 5])), set(&[1, 2, 3, 4, 5]));
    assert_eq!(next(&view(&[1, 2, 3, 4], &[])), set(&[1, 2, 3]));
    assert_eq!(next(&view(&[1, 2, 3], &[4, 5, 6]).goal_of(3)), None);
    assert_eq!(next(&view(&[3, 1, 2], &[]).goal_of(1)), set(&[3]), "the leader keeps its vote");
    assert_eq!(next(&view(&[1], &[2, 3, 4]).goal_of(4)), set(&[1, 2, 3]));
}

#[test]
fn only_nodes_that_keep_up_and_may_vote_are_promoted() {
    let wanted = || view(&[1], &[2, 3]);
    assert_eq!(next(&wanted().with(3, |n| n.behind = Some(BEHIND_MAX))), set(&[1, 2, 3]));
    assert_eq!(next(&wanted().with(3, |n| n.behind = Some(BEHIND_MAX + 1))), None);
    assert_eq!(next(&wanted().with(3, |n| n.behind = None)), None);
    assert_eq!(next(&wanted().with(3, |n| n.may_vote = false)), None);
    assert_eq!(next(&wanted().with(3, |n| n.silent = HEARD_WITHIN)), None);
}

#[test]
fn racks_without_a_voter_come_first() {
    let racks = |ids: &[(u32, &str)], view: View| {
        ids.iter().fold(view, |view, (id, rack)| view.with(*id, |n| n.rack = Some((*rack).into())))
    };
    let view = racks(&[(1, "a"), (2, "a"), (3, "b"), (4, "c")], view(&[1], &[2, 3, 4]));
    assert_eq!(next(&view), set(&[1, 3, 4]));
}

#[test]
fn voters_survive_any_one_of_three_racks_in_whatever_order_nodes_join() {
    for order in 0..3_u32.pow(7) {
        let rack = |id: u32| Some((order / 3_u32.pow(id - 1) % 3).to_string());
        let mut view = view(&[1], &[]).with(1, |node| node.rack = rack(1));
        for id in 2..=7 {
            view.nodes.insert(NodeId(id), Node { rack: rack(id), ..node(id, false) });
            settle(&mut view);
            let (racks, voters) = (BTreeSet::from_iter((1..=id).map(rack)), view.voters());
            for lost in racks.iter().filter(|_| racks.len() == 3) {
                let left = voters.iter().filter(|id| rack(id.0) != *lost).count();
                assert!(left * 2 > voters.len(), "{view:?}");
            }
        }
    }
}

#[test]
fn a_zone_that_is_down_keeps_the_votes_that_deny_another_the_majority() {
    let six = view(&[1, 2, 3, 4, 6], &[5]).zones("abcabc").dead(&[3, 6]);
    assert_eq!(next(&six), set(&[1, 2, 3, 4, 5]));
    let four = view(&[1, 2, 3], &[4]).zones("abca").dead(&[3]);
    assert_eq!(next(&four), None);
    assert_eq!(next(&four.clone().goal_of(3)), None);
    assert_eq!(next(&four.zones("abcc")), set(&[1, 2, 4]), "its own zone replaces a dead voter");
    assert_eq!(next(&view(&[1, 2, 3], &[4]).zones("abba").dead(&[3])), set(&[1, 2, 4]), "two zones");
}

#[test]
fn zones_give_way_to_a_configured_number_and_to_a_removal() {
    let five = || view(&[1, 2, 3], &[4, 5]).zones("abcaa");
    assert_eq!(next(&five()), None);
    assert_eq!(next(&five().goal_of(5)), set(&[1, 2, 3, 4, 5]));
    assert_eq!(next(&five().goal_of(1)), set(&[1]));
    let mut leaving = five().zones("abcac").dead(&[3, 5]).leave(3);
    settle(&mut leaving);
    assert!(!leaving.nodes.contains_key(&NodeId(3)), "{leaving:?}");
}

#[test]
fn no_order_of_deaths_gives_one_of_three_zones_a_majority() {
    for layout in 0..3_u32.pow(6) {
        let zones =
            String::from_iter((0..6).map(|at| ['a', 'b', 'c'][(layout / 3_u32.pow(at) % 3) as usize]));
        if !"abc".chars().all(|zone| zones.contains(zone)) {
            continue;
        }
        for first in 0..5 {
            let mut view = view(&[1], &[2, 3, 4, 5, 6]).zones(&zones);
            settle(&mut view);
            for step in 0..4 {
                view = view.dead(&[2 + (first + step * (1 + layout % 4)) % 5]);
                settle(&mut view);
                let voters = view.voters();
                for zone in ["a", "b", "c"] {
                    let votes = voters.iter().filter(|id| view.nodes[id].rack.as_deref() == Some(zone));
                    assert!(2 * votes.count() < voters.len(), "{view:?}");
                }
            }
        }
    }
}

#[test]
fn a_dead_voter_is_replaced_when_somebody_can_take_its_place() {
    assert_eq!(next(&view(&[1, 2, 3], &[4]).dead(&[3])), set(&[1, 2, 4]));
    assert_eq!(next(&view(&[1, 2, 3], &[]).dead(&[3])), None, "two of three are as good as two of two");
    assert_eq!(next(&view(&[1, 2, 3, 4, 5], &[]).dead(&[4, 5])), set(&[1, 2, 3]), "one more may fail then");
    assert_eq!(next(&view(&[1, 2, 3, 4, 5], &[]).dead(&[5])), None);
    assert_eq!(next(&view(&[1, 2, 3], &[4, 5]).dead(&[4])), None);
    assert_eq!(
        next(&view(&[1, 2, 3], &[4]).dead(&[2, 3])),
        None,
        "nothing can be decided without a majority"
    );
    assert_eq!(
        next(&view(&[1, 2, 3], &[4]).with(3, |n| n.silent = DEAD_AFTER / 2)),
        None,
        "it may come back"
    );
}

#[test]
fn whoever_is_asked_to_leave_leaves_step_by_step() {
    assert_eq!(next(&view(&[1, 2, 3], &[4]).leave(4)), Some(Step::Remove(NodeId(4))));
    let replaced = view(&[1, 2, 3], &[4]).leave(3);
    assert_eq!(next(&replaced), set(&[1, 2, 4]));
    assert_eq!(next(&view(&[1, 2, 4], &[3]).leave(3)), Some(Step::Remove(NodeId(3))));
    assert_eq!(next(&view(&[1, 2, 3], &[]).leave(3)), set(&[1, 2]));
    assert_eq!(next(&view(&[1, 2, 3], &[]).dead(&[3]).leave(3)), set(&[1, 2]));
    assert_eq!(next(&view(&[1, 2, 3], &[]).leave(1)), Some(Step::TransferLeader(NodeId(2))));
    assert_eq!(next(&view(&[1], &[2]).leave(1)), set(&[1, 2]), "somebody else has to be able to lead");
    let mut changing = replaced;
    changing.is_changing = true;
    assert_eq!(next(&changing), None, "one change at a time");
    let mut left = view(&[1, 2, 3], &[]);
    left.is_joint = true;
    assert_eq!(next(&left), set(&[1, 2, 3]), "what an earlier leader began is ended");
}

#[test]
fn removals_and_transfers_that_cannot_work_are_refused_with_words() {
    let check = |view: View, id: u32| view.check_removal(NodeId(id)).map_err(|why| why.to_string());
    assert_eq!(check(view(&[1, 2, 3], &[]), 3), Ok(()));
    assert_eq!(check(view(&[1, 2], &[]), 1), Ok(()));
    assert!(check(view(&[1, 2, 3], &[]), 9).unwrap_err().contains("not in the cluster"));
    assert!(check(view(&[1], &[]), 1).unwrap_err().contains("only one that may vote"));
    assert!(check(view(&[1, 2, 3], &[]).dead(&[2, 3]), 3).unwrap_err().contains("no majority"));
    let transfer = |view: View, id: u32| view.check_transfer(NodeId(id));
    assert_eq!(transfer(view(&[1, 2, 3], &[4]), 2), Ok(()));
    assert_eq!(transfer(view(&[1, 2, 3], &[4]), 4), Err(Obstacle::NoVoter(NodeId(4))));
    assert_eq!(transfer(view(&[1, 2, 3], &[4]).dead(&[3]), 3), Err(Obstacle::Silent(NodeId(3))));
    assert_eq!(transfer(view(&[1, 2, 3], &[4]), 7), Err(Obstacle::NotAMember(NodeId(7))));
    assert_eq!(view(&[1, 2, 3], &[4]).with(2, |n| n.behind = Some(3)).successor(), Some(NodeId(3)));
}

#[test]
fn members_are_admitted_by_node_and_disk_together() {
    let members = view(&[1, 2], &[3]).nodes;
    let ours = ClusterId(77);
    let joining = |id: u32, disk: u128, host: u32, cluster| ClusterJoinRequest {
        member: Member { node: NodeId(id), disk: DiskId(disk), at: at(host) },
        voter: true,
        cluster,
    };
    let answer = |joining: &ClusterJoinRequest| admit(ours, &members, |id| id == NodeId(8), joining);
    assert_eq!(answer(&joining(3, 3, 3, None)), Admission::Known);
    assert_eq!(answer(&joining(3, 3, 3, Some(ours))), Admission::Known);
    let moved = joining(3, 3, 30, Some(ours));
    assert_eq!(answer(&moved), Admission::Move(moved.member.clone()));
    let new = joining(4, 4, 4, None);
    assert_eq!(answer(&new), Admission::Add(new.member.clone()));
    let gone = joining(5, 5, 5, Some(ours));
    assert_eq!(
        answer(&gone),
        Admission::Refuse(JoinRefusal::Removed { node: NodeId(5) }),
        "it was here before"
    );
    let replaced = JoinRefusal::DiskReplaced { node: NodeId(3), known: DiskId(3) };
    assert_eq!(answer(&joining(3, 33, 3, None)), Admission::Refuse(replaced));
    assert_eq!(answer(&joining(8, 8, 8, None)), Admission::Refuse(JoinRefusal::Removed { node: NodeId(8) }));
    let theirs = ClusterId(78);
    let other = JoinRefusal::OtherCluster { ours, theirs };
    assert_eq!(answer(&joining(3, 3, 3, Some(theirs))), Admission::Refuse(other));
    let full = (0..1024).map(|id| (NodeId(id), node(id, false))).collect();
    let refused = admit(ours, &full, |_| false, &joining(5000, 1, 1, None));
    assert_eq!(refused, Admission::Refuse(JoinRefusal::Full { max: NODES_MAX }));
}

/// Checks that the step is safe, then applies it to `view` as Raft would.
fn take(view: &mut View, step: &Step) {
    let before = view.voters();
    assert!(view.has_majority(&before), "a step that cannot be committed: {step:?} of {view:?}");
    match step {
        Step::SetVoters(voters) => {
            assert!(!voters.is_empty() && view.has_majority(voters), "{step:?} of {view:?}");
            assert!(voters.contains(&view.leader) || !before.contains(&view.leader), "{step:?} of {view:?}");
            for id in voters.difference(&before) {
                let node = &view.nodes[id];
                assert!(node.can_be_promoted() && !view.leaving.contains(id), "{step:?} of {view:?}");
            }
            for id in before.difference(voters) {
                // A live voter loses its vote only when it leaves, for another rack, or when the voters are too many or even.
                let excused = view.leaving.contains(id)
                    || !view.nodes[id].is_alive()
                    || before.len() > view.goal()
                    || voters.len() % 2 == 1
                    || view.nodes[id].rack.is_some();
                assert!(excused, "{id} lost its vote: {step:?} of {view:?}");
            }
            for (id, node) in &mut view.nodes {
                node.votes = voters.contains(id);
            }
            view.is_joint = false;
        }
        Step::TransferLeader(id) => {
            assert!(view.nodes[id].votes && view.nodes[id].is_alive() && view.leaving.contains(&view.leader));
            view.leader = *id;
        }
        Step::Remove(id) => {
            let gone = view.nodes.remove(id).unwrap();
            assert!(!gone.votes && view.leaving.remove(id) && *id != view.leader, "{step:?}");
        }
    }
}

/// Applies membership changes until none is needed. Panics if the membership never converges.
fn settle(view: &mut View) {
    for _ in 0..20 {
        match next(view) {
            Some(step) => take(view, &step),
            None => return,
        }
    }
    panic!("it never rests: {view:?}");
}

fn check_rest(view: &View) {
    let voters = view.voters();
    if !view.has_majority(&voters) {
        return;
    }
    let can = view
        .nodes
        .values()
        .filter(|node| node.may_vote && (node.votes && node.is_alive() || node.can_be_promoted()));
    let can = can.count();
    assert!(voters.len() <= view.goal() || view.leaving.contains(&view.leader), "{view:?}");
    assert!(voters.len() % 2 == 1 || voters.len() == 2, "an even number: {view:?}");
    if can >= view.goal() && view.goal() % 2 == 1 && view.leaving.is_empty() {
        // Only a zone's majority is a reason for fewer voters, or for dead ones.
        let healed = view.healed_voters();
        let beside = |id: &NodeId| {
            let rack = &view.nodes[id].rack;
            healed.iter().filter(|other| rack.is_some() && view.nodes[other].rack == *rack).count()
        };
        if healed.iter().all(|id| 2 * beside(id) < healed.len()) {
            assert_eq!(voters.len(), view.goal(), "{view:?}");
            assert!(voters.iter().all(|id| view.nodes[id].is_alive()), "a dead one votes: {view:?}");
        }
    }
    for id in &view.leaving {
        assert!(view.check_removal(*id).is_err() || *id == view.leader, "{id} could have left: {view:?}");
    }
}

#[test]
fn random_clusters_come_to_rest_with_a_live_majority() {
    for seed in 0..20_000 {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut pick = |n: u64| u32::try_from(rng.next_u64() % n).unwrap();
        let founders: Vec<u32> = (1..=1 + pick(5)).collect();
        let mut view = view(&founders, &[]);
        view.voters = [None, None, Some(1), Some(3), Some(4), Some(5), Some(7)][pick(7) as usize];
        let mut next_id = 10;
        for _ in 0..12 {
            let ids: Vec<NodeId> = view.nodes.keys().copied().collect();
            let some = ids[pick(ids.len() as u64) as usize];
            match pick(6) {
                0 | 1 => {
                    let mut new = node(next_id, false);
                    new.may_vote = pick(5) > 0;
                    new.behind = [None, Some(5), Some(5), Some(5_000)][pick(4) as usize];
                    new.rack = [None, Some("a"), Some("b"), Some("c")][pick(4) as usize].map(Into::into);
                    view.nodes.insert(NodeId(next_id), new);
                    next_id += 1;
                }
                2 if some != view.leader => view.nodes.get_mut(&some).unwrap().silent = DEAD,
                3 => {
                    let node = view.nodes.get_mut(&some).unwrap();
                    (node.silent, node.behind) = (Duration::ZERO, Some(0));
                }
                4 if view.check_removal(some).is_ok() => _ = view.leaving.insert(some),
                _ => {}
            }
            settle(&mut view);
            check_rest(&view);
        }
    }
}

#[test]
fn a_removal_waits_while_the_majority_depends_on_a_silent_voter() {
    let asked = |view: &View| requests::removal(view, &Default::default(), NodeId(2), false).err();
    assert_eq!(asked(&view(&[1, 2, 3], &[])), None);
    let one_is_silent = view(&[1, 2, 3], &[]).with(3, |node| node.silent = HEARD_WITHIN);
    assert!(asked(&one_is_silent).is_some_and(|unchanged| unchanged.try_again));
}
