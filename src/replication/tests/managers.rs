//! What a program gets that drives its managers itself.

use futures_util::future::join_all;
use highwater_base::handle::{ErrorKind, Outcome};
use highwater_net::body::seal;

use super::*;
use crate::wire::{SESSION, SessionRequest};
use crate::{Fault, KIND};

#[test]
fn leader_whose_log_fails_or_hangs_resigns() {
    for hangs in [false, true] {
        run(async {
            let logs = [(); 3].map(|()| Memory::with(0, &[(0, 41)]));
            logs[0].0.borrow_mut().fails = true;
            logs[0].0.borrow_mut().hangs = hangs;
            let rig = Rig::start(&logs, &first());
            assert_eq!(rig.manager(0).proposals().await, [(0, first().without(NODES[0]).unwrap())]);
        });
    }
}

#[test]
fn leader_refuses_appends_rather_than_forget_who_has_all_entries() {
    run(async {
        let rig = Rig::start(&empty_logs(), &first());
        rig.kill(1);
        rig.kill(2);
        let leader = rig.manager(0);
        let error = tokio::select! {
            proposed = leader.proposals() => panic!("{proposed:?}"),
            appended = leader.append(0, vec!["a".into()]) => appended.unwrap_err(),
        };
        assert_eq!((error.kind(), error.outcome()), (ErrorKind::NotEnoughReplicas, Outcome::Unknown));
    });
}

#[test]
fn follower_keeps_committed_entries_until_their_loss_is_accepted() {
    run(async {
        let logs = empty_logs();
        let rig = Rig::start(&logs, &first());
        let (leader, follower) = (rig.manager(0), rig.manager(1));
        leader.append(0, vec!["a".into(); 100]).await.unwrap();
        follower.read(0, 99, 0).await.unwrap();
        leader.close(0).await;
        let next = first().without(NODES[2]).unwrap();
        leader.open(0, Memory::default(), next.clone()).unwrap();
        rig.assign(&next).await;
        sleep(LAG_MAX).await;
        assert_eq!(logs[1].end(), 100);
        assert_eq!(follower.progress(0).unwrap().fault, Some(Fault::LeaderLacks(0)));
        assert_eq!(leader.accept_loss(0).unwrap_err().kind(), ErrorKind::Invalid);
        follower.accept_loss(0).unwrap();
        until(|| logs[1].end() == 0).await;
    });
}

#[test]
fn former_leader_starts_again_where_its_trimmed_successor_does() {
    run(async {
        let logs = [Memory::with(90, &[(1, 30)]), Memory::with(0, &[(0, 100)])];
        let rig = Rig::start(&logs, &Assignment { epoch: 1, ..Assignment::new(NODES[..2].to_vec(), 2) });
        until(|| logs[1].end() == 120 && logs[1].start() == 90).await;
        assert_eq!(logs[1].0.borrow().truncations, 0);
        assert_eq!(rig.manager(1).read(0, 10, 0).await.unwrap_err().kind(), ErrorKind::Unknown);
    });
}

#[test]
fn waiting_appends_share_a_flush() {
    run(async {
        let logs = empty_logs();
        logs.iter().for_each(|log| log.0.borrow_mut().flush = Duration::from_millis(10));
        let leader = Rig::start(&logs, &first()).manager(0);
        let offsets = join_all((0..600).map(|_| leader.append(0, vec!["a".into()]))).await;
        assert!(offsets.into_iter().map(Result::unwrap).eq(0..600));
        assert!(logs[0].0.borrow().appends <= 2);
    });
}

#[test]
fn appends_outlast_the_death_of_a_follower() {
    run(async {
        let logs = empty_logs();
        let rig = Rig::start(&logs, &first());
        rig.kill(2);
        let leader = rig.manager(0);
        let appended = spawn_local(async move { leader.append(0, vec!["a".into()]).await });
        until(|| logs[1].end() == 1).await;
        rig.assign(&first().without(NODES[2]).unwrap()).await;
        assert_eq!(appended.await.unwrap(), Ok(0));
    });
}

#[test]
fn leader_whose_log_hangs_steps_down_at_once() {
    run(async {
        let logs = empty_logs();
        logs[0].0.borrow_mut().hangs = true;
        let rig = Rig::start(&logs, &first());
        let leader = rig.manager(0);
        let appended = spawn_local(async move { leader.append(0, vec!["a".into()]).await });
        sleep(LAG_MAX / 10).await;
        rig.assign(&first().without(NODES[0]).unwrap()).await;
        let error = appended.await.unwrap().unwrap_err();
        assert_eq!((error.leader(), error.outcome()), (Some(NODES[1]), Outcome::Unknown));
    });
}

#[test]
fn all_partitions_share_the_calls_to_a_peer_and_a_hung_log_delays_no_other() {
    run(async {
        let logs = empty_logs();
        logs[1].0.borrow_mut().hangs = true;
        let rig = Rig::start(&logs, &first());
        for node in 0..3 {
            (1..=1200).for_each(|id| rig.manager(node).open(id, Memory::default(), first()).unwrap());
        }
        let leader = rig.manager(0);
        assert!(timeout(LAG_MAX / 10, leader.append(0, vec!["a".into()])).await.is_err());
        let offsets = join_all((1..=1200).map(|id| leader.append(id, vec!["a".into()]))).await;
        assert!(offsets.iter().all(|offset| *offset == Ok(0)));
        assert!(rig.calls_open_max.get() <= 4, "{} calls were open", rig.calls_open_max.get());
    });
}

#[test]
fn catch_up_reads_each_entry_once_and_an_idle_partition_reads_none() {
    run(async {
        let logs = [Memory::default(), Memory::default()];
        logs[0].0.borrow_mut().entries = vec![Entry::new(0, vec![7; 4 << 20].into()); 3];
        let _rig = Rig::start(&logs, &Assignment::new(NODES[..2].to_vec(), 2));
        until(|| logs[1].end() == 3).await;
        sleep(LAG_MAX * 5).await;
        assert_eq!(logs.map(|log| log.0.borrow().entries_read), [3, 0]);
    });
}

#[test]
fn late_call_of_a_followers_earlier_process_strands_no_fetch() {
    run(async {
        let rig = Rig::start(&empty_logs(), &first());
        let leader = rig.manager(0);
        leader.append(0, vec!["a".into()]).await.unwrap();
        sleep(LAG_MAX).await;
        leader.serve(Incoming::new(NODES[1], KIND, seal(SESSION, &SessionRequest::Open).into()).0);
        assert_eq!(leader.append(0, vec!["b".into()]).await, Ok(1));
    });
}

#[test]
fn stray_poll_that_takes_an_answer_strands_no_fetch() {
    run(async {
        let rig = Rig::start(&empty_logs(), &first());
        let leader = rig.manager(0);
        sleep(LAG_MAX / 10).await;
        let stray = SessionRequest::Poll { number: 0, earlier: None, fetches: Vec::new() };
        leader.serve(Incoming::new(NODES[1], KIND, seal(SESSION, &stray).into()).0);
        assert_eq!(leader.append(0, vec!["a".into()]).await, Ok(0));
    });
}
