//! Tests of the rules of cluster formation, one by one.

use std::time::Duration;

use super::*;
use highwater_metadata::image::DiskId;

fn at(host: &str) -> Endpoint {
    Endpoint { host: host.into(), port: 9093 }
}

fn member(node: u32, disk: u128) -> Member {
    Member { node: NodeId(node), disk: DiskId(disk), at: at(&format!("n{node}")) }
}

fn seeds() -> Vec<Endpoint> {
    vec![at("n1"), at("n2"), at("n3")]
}

fn founders() -> Founders {
    Founders::new(vec![member(1, 1), member(2, 2), member(3, 3)]).unwrap()
}

fn fresh(member: Member, proposes: Option<Digest>) -> IdentityQueryResult {
    IdentityQueryResult::Who(Box::new(NodeIdentityReport {
        member,
        seeds: seeds(),
        standing: FormationState::Fresh { proposes },
    }))
}

fn formed(member: Member, founders: Founders) -> IdentityQueryResult {
    let standing = FormationState::Formed { cluster: founders.cluster_id(), founders };
    IdentityQueryResult::Who(Box::new(NodeIdentityReport { member, seeds: seeds(), standing }))
}

/// One node's `Forming` state machine with a fake clock, so that tests fire its timer without waiting.
struct Rig {
    forming: Forming,
    now: Instant,
}

impl Rig {
    fn new(member: Member, seeds: Vec<Endpoint>) -> Self {
        let mut rig = Self::just_started(member, seeds);
        rig.forming.listening.listened = LISTEN_TIME;
        rig
    }

    fn just_started(member: Member, seeds: Vec<Endpoint>) -> Self {
        Self { forming: Forming::new(FormingConfig { member, seeds, seed: 1 }), now: Instant::ZERO }
    }

    fn node1() -> Self {
        Self::new(member(1, 1), seeds())
    }

    fn outputs(&mut self) -> Vec<Output> {
        std::iter::from_fn(|| self.forming.poll_output()).collect()
    }

    /// Fires the timer, and returns the identity requests that the node sends.
    fn wake(&mut self) -> Vec<(CallId, Endpoint)> {
        self.now = self.now.max(self.forming.poll_timeout().expect("it is under way"));
        self.forming.handle(self.now, Input::Timeout);
        let asked = self.outputs().into_iter().filter_map(|output| match output {
            Output::Ask { call, seed } => Some((call, seed)),
            _ => None,
        });
        asked.collect()
    }

    /// Runs one round of queries from the node to its seeds, and returns the node's outputs. The closure `answer`
    /// supplies each seed's response.
    fn round(
        &mut self,
        answer: impl Fn(&Endpoint) -> Result<Vec<IdentityQueryResult>, String>,
    ) -> Vec<Output> {
        for (call, seed) in self.wake() {
            self.forming.handle(self.now, Input::Heard { call, from: answer(&seed) });
        }
        self.outputs()
    }

    fn rounds(
        &mut self,
        n: usize,
        answer: impl Fn(&Endpoint) -> Result<Vec<IdentityQueryResult>, String>,
    ) -> Vec<Output> {
        (0..n).flat_map(|_| self.round(&answer)).collect()
    }

    /// Lets the node query its seeds eight times, with `answer` supplying the responses. Returns the node's last report
    /// of why it is waiting.
    fn complaint(
        &mut self,
        answer: impl Fn(&Endpoint) -> Result<Vec<IdentityQueryResult>, String>,
    ) -> String {
        let outputs = self.rounds(8, answer);
        match outputs.last() {
            Some(Output::Waiting(what)) => what.clone(),
            other => panic!("{other:?}"),
        }
    }
}

/// Returns fake responses for seed nodes 2 and 3, which are not in a cluster yet. The argument is the hash of the
/// member list that both propose.
fn others(proposes: Option<Digest>) -> impl Fn(&Endpoint) -> Result<Vec<IdentityQueryResult>, String> {
    move |seed| match seed.host.as_str() {
        "n2" => Ok(vec![fresh(member(2, 2), proposes)]),
        "n3" => Ok(vec![fresh(member(3, 3), proposes)]),
        other => panic!("{other} was asked"),
    }
}

fn proposes(rig: &Rig) -> Option<Digest> {
    match rig.forming.who().standing {
        FormationState::Fresh { proposes } => proposes,
        FormationState::Formed { .. } => panic!("formed"),
    }
}

#[test]
fn seeds_found_when_all_propose_the_same_and_not_before() {
    let mut rig = Rig::node1();
    assert_eq!(proposes(&rig), None);
    assert_eq!(rig.round(others(None)), []);
    assert_eq!(proposes(&rig), Some(founders().digest()));
    assert_eq!(rig.round(others(None)), [], "they have not turned to it yet");
    let want = Output::Found { cluster: founders().cluster_id(), founders: founders() };
    assert_eq!(rig.round(others(Some(founders().digest()))), [want]);
    assert_eq!(rig.forming.poll_timeout(), None);
}

#[test]
fn agreement_counts_only_when_it_was_asked_for_after_this_node_turned_to_it() {
    let mut rig = Rig::node1();
    let agreed = Some(founders().digest());
    assert_eq!(rig.round(others(agreed)), [], "this node has just learnt whom it would found with");
    assert!(matches!(rig.round(others(agreed))[..], [Output::Found { .. }]));
}

#[test]
fn answers_to_an_earlier_round_do_not_count() {
    let mut rig = Rig::node1();
    let first = rig.wake();
    assert_eq!(rig.wake(), [], "the round ends by the timer");
    let second = rig.wake();
    for (call, seed) in first.iter().chain(&second[..1]) {
        rig.forming.handle(rig.now, Input::Heard { call: *call, from: others(None)(seed) });
    }
    assert_eq!((rig.outputs().len(), proposes(&rig)), (0, None), "one answer of this round is missing");
}

#[test]
fn a_disk_that_changes_makes_everybody_agree_anew() {
    let mut rig = Rig::node1();
    let old = Some(founders().digest());
    rig.round(others(None));
    let wiped = |seed: &Endpoint| match seed.host.as_str() {
        "n2" => Ok(vec![fresh(member(2, 2), old)]),
        _ => Ok(vec![fresh(member(3, 33), None)]),
    };
    assert_eq!(rig.rounds(2, wiped), []);
    assert_ne!(proposes(&rig), old);
}

#[test]
fn a_sole_seed_founds_its_cluster_once_it_has_listened() {
    let mut rig = Rig::just_started(member(1, 1), vec![at("n1")]);
    while let Some(due) = rig.forming.poll_timeout() {
        rig.now = due;
        rig.forming.handle(due, Input::Timeout);
    }
    assert!((LISTEN_TIME..LISTEN_TIME + BACKOFF_MIN).contains(&rig.now.since(Instant::ZERO)));
    assert!(
        matches!(&rig.outputs()[..], [Output::Found { founders, .. }] if founders.members() == [member(1, 1)])
    );
}

#[test]
fn a_stall_does_not_count_as_listening() {
    let mut rig = Rig::just_started(member(1, 1), vec![at("n1")]);
    rig.wake();
    rig.forming.handle(rig.now + 10 * LISTEN_TIME, Input::Timeout);
    assert_eq!(rig.outputs(), []);
}

#[test]
fn a_sole_seed_joins_the_cluster_that_calls_it() {
    let (mut rig, cluster) = (Rig::new(member(1, 11), vec![at("n1")]), founders().cluster_id());
    rig.forming.handle_member_call(rig.now, NodeId(2), cluster, None);
    for _ in 0..100 {
        assert_eq!(rig.wake(), [], "it has no address to ask");
        assert_eq!(proposes(&rig), None);
    }
    rig.forming.handle_member_call(rig.now, NodeId(2), cluster, Some(at("n2")));
    rig.rounds(100, |_| Err("cut off".into()));
    let outputs = rig.round(|_| Ok(vec![formed(member(2, 2), founders())]));
    assert!(matches!(outputs[..], [Output::Join { node: NodeId(2), .. }]), "{outputs:?}");
}

#[test]
fn seeds_that_all_lost_their_disks_found_nothing_while_a_caller_has_its_own() {
    let (mut rig, agreed) = (Rig::node1(), Some(founders().digest()));
    rig.forming.handle_member_call(rig.now, NodeId(4), ClusterId(9), None);
    let complaint = rig.complaint(others(agreed));
    assert!(
        complaint.contains("node 4 of cluster") && complaint.contains("cluster replace 1"),
        "{complaint}"
    );

    let mut rig = Rig::node1();
    rig.forming.handle_member_call(rig.now, NodeId(2), ClusterId(9), None);
    assert!(matches!(rig.rounds(2, others(agreed))[..], [Output::Found { .. }]), "node 2 is empty by now");
}

#[test]
fn a_missing_seed_is_named_and_nobody_founds() {
    let why = Rig::node1().complaint(|seed| match seed.host.as_str() {
        "n2" => Ok(vec![fresh(member(2, 2), None)]),
        _ => Err("the name cannot be resolved".into()),
    });
    assert_eq!(why, "2 of 3 seeds are ready to found the cluster; n3:9093: the name cannot be resolved");
    let why = Rig::node1().complaint(|_| Ok(vec![IdentityQueryResult::Failed("connection refused".into())]));
    assert!(
        why.starts_with("1 of 3 seeds") && why.contains("n2:9093: connection refused; n3:9093: conn"),
        "{why}"
    );
}

#[test]
fn pauses_grow_to_a_second_and_it_never_gives_up() {
    let mut rig = Rig::node1();
    let mut said = 0;
    let mut before = rig.now;
    for round in 0..1000 {
        let outputs = rig.round(|_| Err("no such name".into()));
        said += outputs.iter().filter(|output| matches!(output, Output::Waiting(_))).count();
        let pause = rig.forming.poll_timeout().expect("it goes on") - rig.now;
        assert!(pause <= BACKOFF_MAX && (round < 5 || pause >= BACKOFF_MAX / 2), "{pause:?}");
        before = rig.now;
    }
    let often = (before - Instant::ZERO).as_secs() / LOG_REPEAT_INTERVAL.as_secs();
    assert!(said > 50 && said as u64 <= often + 1, "{said} in {before:?}");
}

/// Like `others`, but the seed list in each fake response omits the responding node.
fn others_without_themselves(
    proposes: Option<Digest>,
) -> impl Fn(&Endpoint) -> Result<Vec<IdentityQueryResult>, String> {
    move |seed| {
        let mut heard = others(proposes)(seed)?;
        if let Some(IdentityQueryResult::Who(who)) = heard.first_mut() {
            who.seeds.retain(|at| at != seed);
        }
        Ok(heard)
    }
}

#[test]
fn seeds_may_leave_out_the_node_that_has_them() {
    let mut rig = Rig::new(member(1, 1), vec![at("n2"), at("n3")]);
    assert_eq!(rig.round(others_without_themselves(None)), []);
    assert_eq!(proposes(&rig), Some(founders().digest()));
    let agreed = rig.round(others_without_themselves(Some(founders().digest())));
    assert!(matches!(&agreed[..], [Output::Found { founders: all, .. }] if *all == founders()), "{agreed:?}");
    // Some may name themselves and others not.
    let mut rig = Rig::new(member(1, 1), vec![at("n2"), at("n3")]);
    rig.round(others(None));
    assert!(matches!(rig.round(others(Some(founders().digest())))[..], [Output::Found { .. }]));
}

#[test]
fn a_node_that_its_seeds_leave_out_founds_only_when_all_others_name_it() {
    let one_does_not = |seed: &Endpoint| {
        let mut heard = others_without_themselves(None)(seed)?;
        if let Some(IdentityQueryResult::Who(who)) = heard.first_mut().filter(|_| seed.host == "n3") {
            who.seeds = vec![at("n2")];
        }
        Ok(heard)
    };
    let mut rig = Rig::new(member(1, 1), vec![at("n2"), at("n3")]);
    let why = rig.complaint(one_does_not);
    assert!(why.contains("this node (n1:9093) is not among `cluster.seeds`"), "{why}");
    // Nor does one that may not vote.
    let config = FormingConfig { member: member(1, 1), seeds: vec![at("n2"), at("n3")], seed: 1 };
    let mut rig = Rig { forming: Forming::new(config).joins_only(), now: Instant::ZERO };
    assert!(rig.complaint(others_without_themselves(None)).contains("is not among `cluster.seeds`"));
    assert_eq!(proposes(&rig), None);
}

#[test]
fn a_node_that_is_no_seed_never_founds() {
    let mut rig = Rig::new(member(4, 4), seeds());
    let why = rig.complaint(|seed| match seed.host.as_str() {
        "n1" => Ok(vec![fresh(member(1, 1), Some(founders().digest()))]),
        _ => others(Some(founders().digest()))(seed),
    });
    assert!(why.starts_with("no seed is in a cluster yet, and this node (n4:9093) is not among"), "{why}");
    assert_eq!(proposes(&rig), None);
}

#[test]
fn a_cluster_that_is_there_is_joined_through_any_of_its_nodes() {
    let mut rig = Rig::new(member(4, 4), seeds());
    let answer = |seed: &Endpoint| match seed.host.as_str() {
        "n1" => Err("down".into()),
        "n2" => Ok(vec![formed(member(2, 2), founders())]),
        _ => Ok(vec![formed(member(3, 3), founders())]),
    };
    let mut through = Vec::new();
    for _ in 0..20 {
        let outputs = rig.round(answer);
        let Some(Output::Join { call, node, cluster, .. }) = outputs.last().cloned() else {
            panic!("{outputs:?}")
        };
        assert_eq!(cluster, founders().cluster_id());
        through.push(node.0);
        let answer = Ok(JoinAnswer::NotNow("no leader".into()));
        rig.forming.handle(rig.now, Input::JoinAnswered { call, answer });
        rig.outputs();
    }
    assert!(through.contains(&2) && through.contains(&3), "{through:?}");
    let outputs = rig.round(answer);
    let Some(Output::Join { call, cluster, .. }) = outputs.last().cloned() else { panic!("{outputs:?}") };
    let welcome = JoinAnswer::Welcome { cluster, founders: founders() };
    rig.forming.handle(rig.now, Input::JoinAnswered { call, answer: Ok(welcome) });
    assert_eq!(rig.outputs(), [Output::Joined { cluster, founders: founders() }]);
}

#[test]
fn a_seed_whose_cluster_was_founded_with_it_founds_it_too() {
    let mut rig = Rig::node1();
    let outputs = rig.round(|seed| match seed.host.as_str() {
        "n2" => Ok(vec![formed(member(2, 2), founders())]),
        _ => Err("down".into()),
    });
    assert_eq!(outputs, [Output::Found { cluster: founders().cluster_id(), founders: founders() }]);
}

#[test]
fn a_seed_that_was_not_there_at_the_founding_joins() {
    let two = Founders::new(vec![member(2, 2), member(3, 3)]).unwrap();
    let outputs = Rig::node1().round(|seed| match seed.host.as_str() {
        "n2" => Ok(vec![formed(member(2, 2), two.clone())]),
        _ => Ok(vec![fresh(member(3, 3), None)]),
    });
    assert!(matches!(outputs[..], [Output::Join { node: NodeId(2), .. }]), "{outputs:?}");
}

#[test]
fn a_wiped_founder_founds_nothing_and_asks_whether_it_may_come_back() {
    let mut rig = Rig::new(member(1, 100), seeds());
    let outputs = rig.round(|seed| match seed.host.as_str() {
        "n2" => Ok(vec![formed(member(2, 2), founders())]),
        _ => Err("down".into()),
    });
    let [Output::Join { call, node: NodeId(2), cluster, .. }] = outputs[..] else { panic!("{outputs:?}") };
    let why = JoinRefusal::DiskReplaced { node: NodeId(1), known: DiskId(1) };
    rig.forming.handle(rig.now, Input::JoinAnswered { call, answer: Ok(JoinAnswer::Refused(why.clone())) });
    let Some(Output::Fatal(fatal)) = rig.forming.poll_output() else { panic!("it goes on") };
    assert_eq!(fatal, Fatal::Refused { cluster, why });
    assert!(fatal.to_string().contains("highwater cluster replace 1"), "{fatal}");
}

#[test]
fn a_node_with_logs_of_a_cluster_neither_founds_nor_joins_another() {
    let rig = || {
        let Rig { forming, now } = Rig::node1();
        Rig { forming: forming.only_into(Some(ClusterId(7))), now }
    };
    let why = rig().complaint(others(Some(founders().digest())));
    assert!(why.contains("has partition logs of cluster"), "{why}");
    let elsewhere = Founders::new(vec![member(2, 2)]).unwrap();
    let outputs = rig().round(|_| Ok(vec![formed(member(2, 2), elsewhere.clone())]));
    assert!(matches!(
        outputs[..],
        [Output::Fatal(Fatal::Refused { why: JoinRefusal::OtherCluster { .. }, .. })]
    ));
}

#[test]
fn two_wiped_seeds_of_three_found_nothing() {
    // Node 1 kept its disk but is not reached: 2 and 3 have only each other.
    let mut rig = Rig::new(member(2, 20), seeds());
    let why = rig.complaint(|seed| match seed.host.as_str() {
        "n3" => Ok(vec![fresh(member(3, 30), None)]),
        _ => Ok(vec![IdentityQueryResult::Failed("no answer in time".into())]),
    });
    assert!(why.starts_with("2 of 3 seeds are ready") && why.contains("n1:9093: no answer in time"), "{why}");
}

#[test]
fn the_words_of_the_cluster_about_a_join_are_final_only_when_they_say_so() {
    let why = JoinRefusal::DiskReplaced { node: NodeId(4), known: DiskId(1) };
    let cluster = founders().cluster_id();
    let other = JoinAnswer::Welcome { cluster: ClusterId(1), founders: Founders::default() };
    for (answer, fatal) in [
        (Err("no answer in time".to_owned()), None),
        (Ok(JoinAnswer::NotNow("no leader".into())), None),
        (Ok(other), None),
        (Ok(JoinAnswer::Refused(why.clone())), Some(Fatal::Refused { cluster, why })),
    ] {
        let mut rig = Rig::new(member(4, 4), seeds());
        let outputs = rig.round(|_| Ok(vec![formed(member(2, 2), founders())]));
        let [Output::Join { call, .. }] = outputs[..] else { panic!("{outputs:?}") };
        rig.forming
            .handle(rig.now, Input::JoinAnswered { call: CallId(999), answer: Err("of another".into()) });
        rig.forming.handle(rig.now, Input::JoinAnswered { call, answer });
        let outputs = rig.outputs();
        assert_eq!(outputs.last(), fatal.clone().map(Output::Fatal).as_ref());
        assert_eq!(rig.forming.poll_timeout().is_some(), fatal.is_none());
    }
}

#[test]
fn a_join_without_an_answer_is_given_up_and_tried_again() {
    let mut rig = Rig::new(member(4, 4), seeds());
    let answer = |_: &Endpoint| Ok(vec![formed(member(2, 2), founders())]);
    assert!(matches!(rig.round(answer)[..], [Output::Join { .. }]));
    assert_eq!(rig.wake(), []);
    assert!(matches!(rig.round(answer)[..], [Output::Join { .. }]));
}

#[test]
fn identities_that_cannot_be_right_end_the_node() {
    let one = |heard: IdentityQueryResult| {
        let outputs = Rig::node1().round(|seed| match seed.host.as_str() {
            "n2" => Ok(vec![heard.clone()]),
            _ => Err("down".into()),
        });
        match &outputs[..] {
            [Output::Fatal(fatal)] => fatal.to_string(),
            other => panic!("{other:?}"),
        }
    };
    let mut twin = member(2, 2);
    twin.node = NodeId(1);
    assert!(one(fresh(twin.clone(), None)).contains("n2:9093 answers under the id of this node, 1"));
    assert!(one(formed(twin, founders())).contains("answers under the id of this node, 1"));
    assert!(one(fresh(member(2, 1), None)).contains("node 2 at n2:9093 has the same disk id"));
    assert!(
        one(IdentityQueryResult::Rejected(Rejection::SameNodeId))
            .contains("n2:9093 answers under the id of this node, 1")
    );
    let replaced = || IdentityQueryResult::Rejected(Rejection::DiskReplaced);
    let mut rig = Rig::node1();
    let mut outputs = Vec::new();
    while rig.forming.poll_timeout().is_some() {
        assert!(rig.now < Instant::ZERO + Duration::from_secs(10), "{outputs:?}");
        outputs.extend(rig.round(|_| Ok(vec![replaced()])));
    }
    let [waits @ .., Output::Fatal(fatal)] = &outputs[..] else { panic!("{outputs:?}") };
    assert!(!waits.is_empty() && waits.iter().all(|output| matches!(output, Output::Waiting(_))));
    assert!(fatal.to_string().contains("n2:9093 knows node 1 with another disk"), "{fatal}");
}

#[test]
fn seeds_of_two_clusters_end_the_node_and_are_named() {
    let other = Founders::new(vec![member(3, 3)]).unwrap();
    let outputs = Rig::node1().round(|seed| match seed.host.as_str() {
        "n2" => Ok(vec![formed(member(2, 2), Founders::new(vec![member(2, 2)]).unwrap())]),
        _ => Ok(vec![formed(member(3, 3), other.clone())]),
    });
    let [Output::Fatal(fatal @ Fatal::TwoClusters { .. })] = &outputs[..] else { panic!("{outputs:?}") };
    let words = fatal.to_string();
    assert!(
        words.contains("n2:9093 to") && words.contains(&format!("n3:9093 to {}", other.cluster_id())),
        "{words}"
    );
}

#[test]
fn two_other_seeds_with_one_id_keep_everybody_waiting_and_are_named() {
    let why = Rig::node1().complaint(|seed| {
        let mut member = member(2, if seed.host == "n2" { 2 } else { 3 });
        member.at = seed.clone();
        Ok(vec![fresh(member, None)])
    });
    assert!(why.contains("n2:9093 and n3:9093 both answer as node 2"), "{why}");
    let why = Rig::node1().complaint(|seed| match seed.host.as_str() {
        "n2" => Ok(vec![fresh(member(2, 2), None)]),
        _ => Ok(vec![fresh(member(3, 2), None)]),
    });
    assert!(why.contains("n2:9093 and n3:9093 have the same disk id"), "{why}");
}

#[test]
fn nodes_with_other_seeds_are_named_with_the_difference() {
    let why = Rig::node1().complaint(|seed| {
        let IdentityQueryResult::Who(mut who) = others(None)(seed).unwrap().remove(0) else { panic!() };
        if seed.host == "n3" {
            who.seeds = vec![at("n1"), at("n3"), at("n9")];
        }
        Ok(vec![IdentityQueryResult::Who(who)])
    });
    let want =
        "n3:9093 (node 3) has different `cluster.seeds`: only it names n9:9093, only this node names n2:9093";
    assert!(why.contains(want), "{why}");
}

#[test]
fn a_seed_under_another_name_than_its_node_advertises_founds_nothing() {
    let under = vec![at("alias"), at("n2"), at("n3")];
    let why = Rig::new(member(1, 1), under.clone()).complaint(|seed| match seed.host.as_str() {
        "alias" => Ok(vec![IdentityQueryResult::Myself]),
        _ => others(None)(seed),
    });
    assert!(why.contains("alias:9093 is node 1, which advertises n1:9093: set its"), "{why}");
    let both = vec![at("alias"), at("n1")];
    let why = Rig::new(member(1, 1), both).complaint(|_| Ok(vec![fresh(member(1, 1), None)]));
    assert!(why.contains("alias:9093 is node 1, which advertises n1:9093"), "{why}");
}

#[test]
fn a_name_with_several_addresses_is_one_node_or_founds_nothing() {
    let several = |heard: Vec<IdentityQueryResult>| {
        move |seed: &Endpoint| match seed.host.as_str() {
            "n2" => Ok(heard.clone()),
            _ => others(None)(seed),
        }
    };
    let refused = IdentityQueryResult::Failed("connection refused".into());
    let both = vec![refused.clone(), fresh(member(2, 2), None), fresh(member(2, 2), None)];
    let mut rig = Rig::node1();
    rig.round(several(both));
    assert_eq!(proposes(&rig), Some(founders().digest()));
    let why = Rig::node1().complaint(several(vec![fresh(member(2, 2), None), fresh(member(5, 5), None)]));
    assert!(why.contains("n2:9093 resolves to more than one node (n2:9093 and n5:9093)"), "{why}");
    let why = Rig::node1().complaint(several(vec![refused.clone(), refused]));
    assert!(why.contains("n2:9093: connection refused"), "{why}");
    let why = Rig::node1().complaint(several(vec![]));
    assert!(why.contains("n2:9093: the name has no address"), "{why}");
    // To join, any node behind the name will do.
    let outputs = Rig::new(member(4, 4), vec![at("all")])
        .round(|_| Ok(vec![fresh(member(5, 5), None), formed(member(2, 2), founders())]));
    assert!(matches!(outputs[..], [Output::Join { node: NodeId(2), .. }]), "{outputs:?}");
}

#[test]
fn an_operator_can_name_another_node_to_join_through() {
    let mut rig = Rig::new(member(4, 4), seeds());
    rig.round(|_| Err("down".into()));
    rig.forming.handle(rig.now, Input::JoinThrough(at("n8")));
    assert_eq!(rig.forming.poll_timeout(), Some(rig.now), "at once");
    let outputs = rig.round(|seed| match seed.host.as_str() {
        "n8" => Ok(vec![formed(member(8, 8), founders())]),
        _ => Err("down".into()),
    });
    assert!(matches!(outputs[..], [Output::Join { node: NodeId(8), .. }]), "{outputs:?}");
    // The node that the operator named does not count for founding.
    let mut rig = Rig::node1();
    rig.forming.handle(rig.now, Input::JoinThrough(at("n8")));
    let outputs = rig.rounds(2, |seed| match seed.host.as_str() {
        "n8" => Err("down".into()),
        _ => others(Some(founders().digest()))(seed),
    });
    assert!(matches!(outputs[..], [Output::Found { .. }]), "{outputs:?}");
}
