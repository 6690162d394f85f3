//! Tests clusters whose network is cut. Each node is a real process in its own network namespace, and packets
//! between the nodes are dropped.

use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::cluster::{topics, wait_for_leader};
use crate::harness::routed::{Fleet, tell, try_create};
use crate::wire::{NONE, NOT_CONTROLLER, REQUEST_TIMED_OUT};

#[test]
fn a_leader_that_is_cut_off_refuses_changes_while_the_others_go_on() {
    let Some(mut fleet) = Fleet::start("minority-cut") else { return };
    let (old, [one, other], term) = fleet.roles_and_term();
    fleet.network.cut(old, one);
    fleet.network.cut(old, other);
    let took = fleet.make(one, "by-the-majority");
    tell(&format!("the majority made a topic {took:?} after its leader was cut off"));
    assert!(fleet.term(one) > term);
    let mut refused = Vec::new();
    for attempt in 0.. {
        if refused.len() == 3 {
            break;
        }
        let name = format!("alone-{attempt}");
        match try_create(fleet.client(old), &name) {
            NOT_CONTROLLER => refused.push(name),
            // The node accepted the request before it knew that it was alone, and may still carry it out later.
            REQUEST_TIMED_OUT => {}
            answer => panic!("a node that is alone answered {answer}"),
        }
    }
    fleet.network.heal();
    let took = fleet.make(old, "by-the-old-leader");
    tell(&format!("the old leader made a topic {took:?} after it was healed"));
    wait_for_leader(&fleet.all());
    fleet.wait_for_agreement(&["by-the-majority", "by-the-old-leader"]);
    let list = topics(fleet.home(one));
    refused.iter().for_each(|name| assert!(!list.contains(name.as_str()), "{name} was refused: {list}"));
}

#[test]
fn a_leader_that_reaches_only_one_follower_does_not_stall_the_cluster() {
    // The cut lasts for 12 election timeouts.
    let Some(mut fleet) = Fleet::start("partial") else { return };
    let (led, [near, far], term) = fleet.roles_and_term();
    fleet.network.cut(led, far);
    let (until, mut slowest, mut number) = (Instant::now() + Duration::from_secs(18), Duration::ZERO, 0);
    while Instant::now() < until {
        for node in [led, near] {
            number += 1;
            slowest = slowest.max(fleet.make(node, &format!("topic-{number}")));
        }
        sleep(Duration::from_millis(200));
    }
    tell(&format!("{number} topics were made meanwhile, the slowest in {slowest:?}"));
    // The follower that the leader does not reach may cause an election, but not again and again.
    let later = fleet.term(near);
    assert!(later <= term + 2, "the leader was deposed again and again: terms {term} to {later}");
    let answer = try_create(fleet.client(far), "by-the-far-one");
    assert!([NONE, REQUEST_TIMED_OUT, NOT_CONTROLLER].contains(&answer), "{answer}");
    fleet.network.heal();
    fleet.make(far, "healed");
    fleet.wait_for_agreement(&["topic-1", "healed"]);
}
