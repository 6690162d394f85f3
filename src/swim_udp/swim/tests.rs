//! Tests of members that run in one thread and talk over the loopback address.

use std::cell::RefCell;
use std::rc::Rc;

use super::*;
use highwater_gossip::Extensions;

/// Time limit after which a test counts as hanging.
const TIMEOUT: Duration = Duration::from_secs(60);

fn start(at: &str, name: &str, seeds: &[&Swim], change: impl Fn(&mut SwimConfig)) -> Swim {
    let socket = bind(at.parse().unwrap()).unwrap();
    let mut config = SwimConfig::new(name, socket.local_addr().unwrap());
    change(&mut config);
    let keys = Keyring::new("tests", 1, &[7; 32]).unwrap();
    let seeds = seeds.iter().map(|seed| seed.local_addr().unwrap());
    let seeds = seeds.map(|at| HostPort { host: at.ip().to_string(), port: at.port() }).collect();
    Swim::start(socket, config, keys, seeds).unwrap()
}

/// Runs these members until `done` returns true. Returns each event with the index of the member that saw it.
async fn run(members: &mut [&mut Swim], done: impl Fn(&[(usize, Event)]) -> bool) -> Vec<(usize, Event)> {
    let seen = Rc::new(RefCell::new(Vec::new()));
    let run = async {
        let all = members.iter_mut().enumerate().map(|(at, member)| {
            let seen = Rc::clone(&seen);
            async move {
                while let Some(event) = member.next().await {
                    seen.borrow_mut().push((at, event));
                }
                std::future::pending::<()>().await;
            }
        });
        futures_util::future::join_all(all).await;
    };
    let looked = async {
        while !done(&seen.borrow()) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        _ = tokio::time::timeout(TIMEOUT, run) => panic!("in vain; seen: {:?}", seen.borrow()),
        () = looked => {}
    }
    seen.take()
}

fn joined(seen: &[(usize, Event)]) -> usize {
    seen.iter().filter(|(_, event)| matches!(event, Event::Joined { .. })).count()
}

fn live(members: &[&mut Swim]) -> Vec<usize> {
    members.iter().map(|member| member.live_count()).collect()
}

#[tokio::test]
async fn members_join_through_a_seed_and_see_deaths_and_leavers() {
    let mut a = start("127.0.0.1:0", "a", &[], |_| {});
    let mut b = start("127.0.0.1:0", "b", &[&a], |_| {});
    let mut c = start("127.0.0.1:0", "c", &[&a], |_| {});
    let mut d = start("127.0.0.1:0", "d", &[&a], |_| {});
    run(&mut [&mut a, &mut b, &mut c, &mut d], |seen| joined(seen) == 12).await;
    assert_eq!(live(&[&mut a, &mut b, &mut c, &mut d]), [4; 4]);
    drop(d);
    let died = |event: &Event| matches!(event, Event::Died { name, .. } if &**name == "d");
    run(&mut [&mut a, &mut b, &mut c], |seen| seen.iter().filter(|(_, event)| died(event)).count() == 3)
        .await;
    c.leave();
    let left = |event: &Event| matches!(event, Event::Left { name, .. } if &**name == "c");
    let seen =
        run(&mut [&mut a, &mut b, &mut c], |seen| seen.iter().filter(|(_, event)| left(event)).count() >= 2)
            .await;
    assert!(!seen.iter().any(|(_, event)| matches!(event, Event::Died { .. })), "{seen:?}");
    while let Ok(Some(_)) = tokio::time::timeout(TIMEOUT, c.next()).await {}
    assert!(c.is_gone);
}

#[tokio::test]
async fn members_meet_over_ipv6() {
    if bind("[::1]:0".parse().unwrap()).is_err() {
        return;
    }
    let mut a = start("[::1]:0", "a", &[], |_| {});
    let mut b = start("[::1]:0", "b", &[&a], |_| {});
    run(&mut [&mut a, &mut b], |seen| joined(seen) == 2).await;
    let addrs: Vec<SocketAddr> = a.members().map(|member| member.addr).collect();
    assert!(addrs.contains(&b.local_addr().unwrap()), "{addrs:?}");
}

#[tokio::test]
async fn what_arrived_during_a_stall_counts_before_timers_that_became_due() {
    // Without the extensions, the state machine has no own protection
    // against stalls, so only the order of datagrams and timers decides.
    let blunt = |config: &mut SwimConfig| {
        config.extensions = Extensions::SWIM;
        config.indirect_probes = 0;
        // A pause of the test's thread must not turn a suspicion into a death.
        config.suspicion_multiplier = 100;
    };
    let mut a = start("127.0.0.1:0", "a", &[], blunt);
    let mut b = start("127.0.0.1:0", "b", &[&a], blunt);
    run(&mut [&mut a, &mut b], |seen| joined(seen) == 2).await;
    for _ in 0..5 {
        // A probes B, and B answers. Before A reads the answer, A
        // is stalled until the time limit of the probe has passed.
        // A takes single turns: if it ran for a time, a pause could fail a probe that B had no turn to answer.
        let probes = a.stats().probes;
        loop {
            a.take_turn();
            if a.stats().probes > probes {
                break;
            }
            brief(&mut b).await;
        }
        let (acks, failed) = (a.stats().acks, a.stats().probes_failed);
        let received = b.stats().datagrams_received;
        while b.stats().datagrams_received == received {
            brief(&mut b).await;
        }
        std::thread::sleep(Duration::from_millis(250));
        a.take_turn();
        assert_eq!(a.stats().probes_failed, failed, "the answer was there");
        assert!(a.stats().acks > acks);
    }
}

/// Runs a member for up to a millisecond.
async fn brief(member: &mut Swim) {
    let _ = tokio::time::timeout(Duration::from_millis(1), member.next()).await;
}

#[tokio::test]
async fn a_flood_of_noise_does_not_keep_timers_from_running() {
    let mut a = start("127.0.0.1:0", "a", &[], |_| {});
    let mut b = start("127.0.0.1:0", "b", &[&a], |_| {});
    run(&mut [&mut a, &mut b], |seen| joined(seen) == 2).await;
    let noise = bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let to = a.local_addr().unwrap();
    let probes = a.stats().probes;
    // A pause of the test's thread can take up a whole round.
    for _ in 0..30 {
        let flood = async {
            loop {
                for _ in 0..200 {
                    let _ = noise.send_to(&[0x11; 100], to);
                }
                tokio::task::yield_now().await;
            }
        };
        let mut both = [&mut a, &mut b];
        tokio::select! {
            () = flood => {}
            _ = run(&mut both, |seen| {
                assert!(!seen.iter().any(|(_, event)| matches!(event, Event::Died { .. })));
                false
            }) => {}
            () = tokio::time::sleep(Duration::from_secs(1)) => {}
        }
        if a.stats().probes > probes && a.stats().rejected.iter().sum::<u64>() > 1000 {
            break;
        }
    }
    assert!(a.stats().probes > probes);
    assert!(a.stats().rejected.iter().sum::<u64>() > 1000, "{:?}", a.stats());
}

#[tokio::test]
async fn a_wildcard_address_is_refused() {
    let socket = bind("0.0.0.0:0".parse().unwrap()).unwrap();
    let config = SwimConfig::new("a", socket.local_addr().unwrap());
    let keys = Keyring::new("tests", 1, &[7; 32]).unwrap();
    let refused = Swim::start(socket, config, keys, Vec::new());
    assert!(refused.err().unwrap().to_string().contains("cannot be told to others"));
}

/// A proxy that forwards datagrams to one member and keeps a copy of each. The member advertises the proxy's address as
/// its own.
struct Tap {
    socket: UdpSocket,
    /// The member that gets the datagrams.
    to: SocketAddr,
}

impl Tap {
    /// Forwards the datagrams waiting at this proxy, and copies them to `record` with their sender and receiver.
    ///
    /// Members know each other only by their proxy addresses. So a datagram from member A is forwarded through A's
    /// proxy socket. `by` maps each member's real address to its proxy socket.
    fn carry(&self, by: &[(SocketAddr, &UdpSocket)], record: &mut Vec<([SocketAddr; 2], Vec<u8>)>) {
        let mut buffer = [0; DATAGRAM_BYTES_MAX + 1];
        while let Ok((len, from)) = self.socket.recv_from(&mut buffer) {
            record.push(([from, self.to], buffer[..len].to_vec()));
            let out = by.iter().find(|(member, _)| *member == from).map_or(&self.socket, |(_, tap)| *tap);
            let _ = out.send_to(&buffer[..len], self.to);
        }
    }
}

#[tokio::test]
async fn rule_1_datagrams_recorded_between_running_members_change_nothing_when_they_are_sent_again() {
    const NAMES: [&str; 3] = ["a", "b", "c"];
    let sockets = NAMES.map(|_| bind("127.0.0.1:0".parse().unwrap()).unwrap());
    let at = [0, 1, 2].map(|n| sockets[n].local_addr().unwrap());
    let taps = at.map(|to| Tap { socket: bind("127.0.0.1:0".parse().unwrap()).unwrap(), to });
    let seeds = taps.each_ref().map(|tap| tap.socket.local_addr().unwrap());
    let seeds = seeds.map(|at| HostPort { host: at.ip().to_string(), port: at.port() });
    let boot = |n: usize, socket: UdpSocket, boot_count: u32| {
        let mut config = SwimConfig::new(NAMES[n], taps[n].socket.local_addr().unwrap());
        config.boot_count = boot_count;
        // The test is about the effect of recordings. On a slow machine, members must not suspect each other.
        config.suspicion_multiplier = 100;
        let keys = Keyring::new("tests", 1, &[7; 32]).unwrap();
        Swim::start(socket, config, keys, seeds.to_vec()).unwrap()
    };
    // The sockets stay bound across restarts, so that no other test takes their ports.
    let mut members: Vec<Swim> = (0..3).map(|n| boot(n, sockets[n].try_clone().unwrap(), 1)).collect();
    // For each member, where in the record its last start is.
    let (mut record, mut started) = (Vec::new(), at.map(|at| (at, 0)));
    // Recordings are sent before any restart, after the restart of a
    // member that received many of them, and after that of the seed.
    for restarted in [None, Some(1), Some(0)] {
        if let Some(n) = restarted {
            let old = members.remove(n);
            drop(old);
            started[n].1 = record.len();
            members.insert(n, boot(n, sockets[n].try_clone().unwrap(), if n == 1 { 2 } else { 3 }));
        }
        let (began, before) = (Clock::now(), record.len());
        loop {
            assert!(
                began.elapsed() < TIMEOUT,
                "in vain: {:?}",
                members.iter().map(Swim::live_count).collect::<Vec<_>>()
            );
            for member in &mut members {
                brief(member).await;
            }
            let by: Vec<_> = at.iter().zip(&taps).map(|(at, tap)| (*at, &tap.socket)).collect();
            taps.iter().for_each(|tap| tap.carry(&by, &mut record));
            let alive = |member: &Swim| {
                member.members().filter(|m| m.status == highwater_gossip::Status::Alive).count()
            };
            if members.iter().all(|member| alive(member) == 3) && record.len() > before + 60 {
                break;
            }
        }
        // The members are no longer polled and send nothing, so every datagram that arrives from now on is a recording.
        let stranger = bind("127.0.0.1:0".parse().unwrap()).unwrap();
        for (n, member) in members.iter_mut().enumerate() {
            // Datagrams that still wait in the socket are not recordings.
            member.take_turn();
            // Nor is one that was dropped before gossip made its sender known: it may still arrive once, as if delayed.
            // The sender may have become known only in a later round, so this holds for all between the two processes.
            for (index, (ends, bytes)) in record.iter().enumerate().filter(|(_, ([_, to], _))| *to == at[n]) {
                if started.iter().any(|(member, start)| ends.contains(member) && index < *start) {
                    continue;
                }
                stranger.send_to(bytes, at[n]).unwrap();
                member.take_turn();
            }
            member.events.clear();
            let table = |member: &Swim| -> Vec<_> {
                let all = member.members();
                all.map(|m| (m.name.clone(), m.addr, m.status, m.incarnation, m.metadata.clone())).collect()
            };
            let (before, mut taken) = (table(member), 0);
            let counted = member.stats().datagrams_received;
            for (_, bytes) in &record {
                stranger.send_to(bytes, at[n]).unwrap();
                let mut buffer = [0; DATAGRAM_BYTES_MAX + 1];
                let (len, from) = member.socket.receive(&mut buffer).expect("loopback delivers at once");
                assert_eq!(buffer[..len], bytes[..], "another datagram came first");
                let now = member.now();
                member.membership.handle(now, Input::Datagram { from, bytes: &buffer[..len] });
                taken += 1;
                while let Some(output) = member.membership.poll_output() {
                    match output {
                        Output::Send { bytes: answer, .. } => assert!(answer.len() <= bytes.len()),
                        other => panic!("{}: a recording made it say {other:?}", NAMES[n]),
                    }
                }
            }
            assert_eq!(member.stats().datagrams_received - counted, taken);
            assert_eq!(table(member), before, "{}", NAMES[n]);
        }
    }
}
