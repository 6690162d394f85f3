//! Tests of leadership transfers, changes of the members, restarts, failing disks, and refused callers.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use highwater_shards::ids::{NodeId, ProducerId};
use tokio::time::{Instant, sleep, timeout};

use super::super::types::{self, Payload, Tag, TypeConfig, Vote, raft_id};
use super::super::wire::{self, Propose};
use super::super::{APPEND, AdminError, DiskId, Member, PROPOSE, VOTE, open_in};
use super::world::{A, B, C, D, STUCK, World, member, register, run, take_one};
use highwater_net::Incoming;

#[test]
fn nodes_that_took_the_ids_of_voters_do_not_elect_each_other() {
    run(async || {
        let mut world = World::new(19);
        for node in [A, B, C] {
            world.start(node).await;
        }
        let earlier = |node| (node, Member { disk: DiskId(99), ..member(node) });
        world.raft(A).initialize(&[(A, member(A)), earlier(B), earlier(C)].into()).await.unwrap();
        assert_eq!(world.leader().await, A);
        world.commit(A, &register()).await;
        let term = world.raft(A).status().term;
        world.kill(A).await;
        world.raft(B).succeed(A, 0).await;
        sleep(Duration::from_secs(5)).await;
        assert_eq!([B, C].map(|node| world.raft(node).status().term), [term; 2]);
        world.end().await;
    });
}

#[test]
fn even_one_voter_leaves_through_joint_consensus() {
    run(async || {
        let mut world = World::of_three(22).await;
        let leader = world.leader().await;
        world.commit(leader, &register()).await;
        let [leaves, stays] = world.others(leader)[..] else { unreachable!() };
        world.cut_both(leader, leaves);
        world.cut_both(leader, stays);
        let raft = world.raft(leader).clone();
        assert!(tokio::time::timeout(Duration::from_millis(100), raft.demote(leaves)).await.is_err());
        assert!(raft.status().is_joint && raft.status().voters.contains(&leaves), "{:?}", raft.status());
        world.heal_all();
        world.end().await;
    });
}

#[test]
fn members_that_all_restart_do_not_wait_for_the_lease_of_their_last_leader() {
    run(async || {
        let mut world = World::of_three(23).await;
        let leader = world.leader().await;
        world.commit(leader, &register()).await;
        let term = world.raft(leader).status().term;
        for node in [A, B, C] {
            world.kill(node).await;
        }
        for node in [A, B, C] {
            world.start(node).await;
        }
        let (started, follower) = (Instant::now(), world.others(leader)[0]);
        sleep(world.config.election_min / 2).await;
        world.raft(follower).0.group.trigger().elect(true).await.unwrap();
        world.until("a new term", |world| world.raft(follower).status().term > term).await;
        assert!(started.elapsed() < world.config.election_max, "{:?}", started.elapsed());
        world.end().await;
    });
}

#[test]
fn leadership_moves_where_it_is_told() {
    run(async || {
        let mut world = World::of_three(8).await;
        let mut leader = world.leader().await;
        world.commit(leader, &register()).await;
        let moves: Vec<NodeId> = world.running().into_iter().filter(|node| *node != leader).collect();
        for to in moves {
            assert!(matches!(
                world.raft(to).transfer_leader(leader, STUCK).await,
                Err(AdminError::NotLeader { .. })
            ));
            let begun = Instant::now();
            world.raft(leader).transfer_leader(to, Duration::from_secs(10)).await.unwrap();
            assert!(begun.elapsed() < Duration::from_millis(300), "{:?}", begun.elapsed());
            leader = world.leader().await;
            assert_eq!(leader, to);
            world.count(leader).await;
        }
        world.same(2).await;
        world.end().await;
    });
}

#[test]
fn a_transfer_to_a_node_that_does_not_answer_leaves_the_leader_alone() {
    run(async || {
        let mut world = World::of_three(15).await;
        let leader = world.leader().await;
        world.commit(leader, &register()).await;
        let (term, silent) = (world.raft(leader).status().term, world.follower(leader));
        world.cut_both(leader, silent);
        assert!(world.raft(leader).transfer_leader(silent, Duration::from_secs(5)).await.is_err());
        world.count(leader).await;
        let status = world.raft(leader).status();
        assert_eq!((status.term, status.leader), (term, Some(leader)), "nobody else had to be elected");
        world.heal_all();
        world.end().await;
    });
}

#[test]
fn a_transfer_whose_target_dies_after_the_probe_leaves_the_leader_in_its_term() {
    run(async || {
        let mut world = World::of_three(17).await;
        let leader = world.leader().await;
        world.commit(leader, &register()).await;
        let (raft, target) = (world.raft(leader).clone(), world.follower(leader));
        let term = raft.status().term;
        world.hub.0.borrow_mut().lost_at_transfer = Some(target);
        let (transferred, ()) = tokio::join!(raft.transfer_leader(target, Duration::from_secs(5)), async {
            world.until("the request", |world| world.hub.0.borrow().lost_at_transfer.is_none()).await;
            timeout(Duration::from_secs(2), world.count(leader)).await.expect("changes wait only briefly");
        });
        assert_eq!(transferred, Err(AdminError::NotTransferred(target)));
        assert_eq!((raft.status().term, raft.status().leader), (term, Some(leader)));
        world.end().await;
    });
}

#[test]
fn a_transfer_among_proposals_takes_one_term_and_loses_none() {
    run(async || {
        let mut world = World::of_three(18).await;
        world.commit(A, &register()).await;
        for round in 1..=4 {
            let leader = world.leader().await;
            let (term, to) = (world.raft(leader).status().term, world.follower(leader));
            for node in [A, B, C].repeat(10) {
                world.give(node, &take_one());
            }
            world.raft(leader).transfer_leader(to, Duration::from_secs(5)).await.unwrap();
            world.same(30 * round).await;
            assert_eq!((world.leader().await, world.raft(to).status().term), (to, term + 1));
        }
        world.end().await;
    });
}

#[test]
fn a_node_whose_disk_is_full_ends_when_it_is_told_to() {
    run(async || {
        let mut world = World::of_three(16).await;
        let leader = world.leader().await;
        world.commit(leader, &register()).await;
        let full = world.follower(leader);
        world.nodes[&full].disk.2.store(true, Ordering::Relaxed);
        world.count(leader).await;
        world.until("a write that met the full disk", |world| world.raft(full).0.log.is_full()).await;
        let next = world.others(leader).into_iter().find(|node| *node != full).unwrap();
        world.raft(leader).transfer_leader(next, Duration::from_secs(10)).await.unwrap();
        // openraft waits until the new term is written down.
        sleep(Duration::from_secs(1)).await;
        timeout(STUCK, world.kill(full)).await.expect("it ends although there is no space");
        world.count(next).await;
        world.end().await;
    });
}

#[test]
fn members_come_and_go() {
    run(async || {
        let mut world = World::of_three(9).await;
        let leader = world.leader().await;
        world.commit(leader, &register()).await;
        world.start(D).await;
        let follower = world.follower(leader);
        let refused = world.raft(follower).add_learner(D, member(D)).await;
        assert_eq!(refused, Err(AdminError::NotLeader { leader: Some(leader) }));
        world.raft(leader).add_learner(D, member(D)).await.unwrap();
        world.raft(leader).add_learner(D, member(D)).await.unwrap();
        let replaced = Member { disk: DiskId(99), ..member(D) };
        let refused = world.raft(leader).add_learner(D, replaced).await.unwrap_err();
        assert_eq!(refused, AdminError::DiskReplaced { node: D });
        assert!(refused.to_string().contains("highwater cluster replace"));
        world.count(D).await;
        let refused = world.raft(leader).transfer_leader(D, STUCK).await.unwrap_err();
        assert_eq!(refused.to_string(), "node 4 is a learner: only a voter can become the metadata leader");
        world.raft(leader).promote(D).await.unwrap();
        assert_eq!(world.raft(leader).status().voters, BTreeSet::from([A, B, C, D]));
        world.raft(leader).demote(follower).await.unwrap();
        assert_eq!(world.raft(leader).status().learners, BTreeSet::from([follower]));
        world.raft(leader).remove(follower).await.unwrap();
        let status = world.raft(leader).status();
        assert!(!status.members.contains_key(&follower), "{status:?}");
        assert_eq!(world.raft(leader).remove(follower).await, Err(AdminError::UnknownNode(follower)));
        world.kill(follower).await;
        world.count(D).await;
        world.same(2).await;
        // The leader itself can be removed as well; another one takes over.
        world.raft(leader).remove(leader).await.unwrap();
        let rest: Vec<NodeId> = world.running().into_iter().filter(|node| *node != leader).collect();
        let next = world.leader_of(&rest).await;
        world.kill(leader).await;
        world.count(next).await;
        world.same(3).await;
        world.end().await;
    });
}

#[test]
fn a_sole_voter_leads_at_once_and_starts_from_snapshot_and_log() {
    run(async || {
        let mut world = World::new(10);
        world.config.snapshot_every = 50;
        world.config.keep_entries = 10;
        world.start(A).await;
        world.found(&[A]).await;
        world.commit(A, &register()).await;
        for boot_count in 1..5 {
            for _ in 0..30 {
                world.count(A).await;
            }
            world.kill(A).await;
            let begun = Instant::now();
            world.start(A).await;
            assert!(
                world.seen(A).image.producer_id_next >= ProducerId(30 * boot_count - 1),
                "all that was known"
            );
            world.leader().await;
            world.same(30 * boot_count).await;
            assert!(begun.elapsed() < Duration::from_millis(100), "{:?}", begun.elapsed());
        }
        let status = world.raft(A).status();
        assert!(status.snapshot > Some(50), "{status:?}");
        world.end().await;
    });
}

#[test]
fn a_log_without_the_snapshot_it_relies_on_is_refused() {
    run(async || {
        let mut world = World::new(11);
        world.config.snapshot_every = 50;
        world.config.keep_entries = 10;
        world.start(A).await;
        world.found(&[A]).await;
        world.commit(A, &register()).await;
        for _ in 0..400 {
            world.count(A).await;
        }
        world.until("a purge", |world| world.raft(A).status().purged.is_some()).await;
        // The log writes in order, so the purge is on the disk with this entry.
        world.count(A).await;
        world.kill(A).await;
        world.until_folder_is_free(A).await;
        let state = &world.nodes[&A];
        std::fs::remove_file(state.folder.join("snapshot")).unwrap();
        let refused = open_in(state.folder(), member(A).disk).err().expect("refused");
        assert!(refused.to_string().contains("snapshot"), "{refused}");
        world.end().await;
    });
}

#[test]
fn a_node_whose_disk_fails_stops_and_the_others_go_on() {
    run(async || {
        let mut world = World::of_three(13).await;
        let leader = world.leader().await;
        world.commit(leader, &register()).await;
        world.nodes[&leader].disk.1.store(true, Ordering::Relaxed);
        world.give(leader, &take_one());
        let stopped = timeout(STUCK, async {
            while world.seen(leader).failure.is_none() {
                sleep(Duration::from_millis(10)).await;
            }
        });
        stopped.await.expect("it says that it cannot go on");
        let reason = world.seen(leader).failure.as_ref().map(ToString::to_string).unwrap();
        assert!(reason.contains("the disk is gone"), "{reason}");
        world.kill(leader).await;
        let next = world.leader().await;
        world.count(next).await;
        world.end().await;
    });
}

#[test]
fn a_snapshot_waits_for_space_and_the_node_goes_on() {
    run(async || {
        let mut world = World::new(14);
        world.config.snapshot_every = 50;
        world.config.keep_entries = 10;
        world.start(A).await;
        world.found(&[A]).await;
        world.commit(A, &register()).await;
        world.nodes[&A].full.store(true, Ordering::Relaxed);
        for _ in 0..120 {
            world.count(A).await;
        }
        sleep(Duration::from_secs(3)).await;
        world.count(A).await;
        assert_eq!(world.raft(A).status().snapshot, None);
        world.nodes[&A].full.store(false, Ordering::Relaxed);
        world.until("a snapshot", |world| world.raft(A).status().snapshot > Some(50)).await;
        world.end().await;
    });
}

#[test]
fn a_node_that_speaks_for_another_is_refused() {
    run(async || {
        let mut world = World::of_three(12).await;
        let leader = world.leader().await;
        world.commit(leader, &register()).await;
        let follower = world.follower(leader);
        let term = world.raft(leader).status().term;
        let ask = async |from: NodeId, kind: u16, body: Bytes| {
            let (call, answer) = Incoming::new(from, kind, body);
            world.raft(follower).on_call(call);
            answer.await.unwrap().map(drop)
        };
        let vote = |node: NodeId, term: u64| wire::VoteRequest::<TypeConfig> {
            vote: Vote::new(term, raft_id(node)),
            last_log_id: None,
            leadership_transfer: true,
        };
        let forged = ask(A, VOTE, wire::encode(VOTE, &vote(B, term + 9))).await.unwrap_err();
        assert!(forged.contains("node 1 sent a vote of node 2"), "{forged}");
        let append = |node: NodeId, first: u64| wire::AppendEntriesRequest::<TypeConfig> {
            vote: Vote::new_committed(term + 9, raft_id(node)),
            prev_log_id: None,
            entries: vec![types::LogEntry {
                log_id: types::LogId::new_term_index(1, first),
                payload: types::EntryPayload::Blank,
            }],
            leader_commit: None,
        };
        assert!(ask(A, APPEND, wire::encode(APPEND, &append(B, 0))).await.is_err());
        let gap = ask(A, APPEND, wire::encode(APPEND, &append(A, 7))).await.unwrap_err();
        assert!(gap.contains("cannot follow"), "{gap}");
        let tag = Some(Tag { node: B, incarnation: 1, sequence: 1 });
        let propose = Propose(Payload::Entry { tag, body: Bytes::new() });
        assert!(ask(A, PROPOSE, wire::encode(PROPOSE, &propose)).await.is_err());
        assert!(ask(A, 0x01ff, Bytes::new()).await.is_err());
        assert!(ask(A, VOTE, Bytes::from_static(b"junk")).await.is_err());
        assert_eq!(world.raft(follower).status().term, term, "nothing of it came to openraft");
        assert_eq!(world.raft(follower).stats().calls_refused, 6);
        world.end().await;
    });
}
