//! Tests the replication of records between three nodes while producers and consumers go on. Nodes are
//! killed with kill -9, paused and restarted, and links are cut. No acked record may be lost, and no record
//! that a consumer saw may vanish.
//!
//! `HIGHWATER_TORTURE_SECONDS` is how long the faults last (default 20). The QUIC test runs for half that time. Links
//! are only cut if the system allows network namespaces.

use std::os::unix::process::ExitStatusExt as _;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::harness::load::{Cluster, LANES, TOPIC, mix, seconds, under_load, wait_in_sync};
use crate::harness::turns::Turn;
use crate::network::Network;

#[test]
fn nothing_acked_is_lost_and_nothing_shown_vanishes_under_kills_pauses_restarts_and_cut_links() {
    torture("tcp", seconds());
}

#[test]
fn nothing_is_lost_under_the_same_faults_with_calls_over_quic() {
    torture("quic", seconds() / 2);
}

fn torture(transport: &str, seconds: u64) {
    // Patient nodes would sit out most of these pauses and cuts.
    let _turn = Turn::alone_with_defaults();
    let settings = [("cluster.transport", transport), ("security.peer_encryption", "required")];
    let mut cluster = Cluster::start("torture", Network::try_new(3), &settings);
    assert_eq!(crate::node::total(&cluster.homes, "peer_connections_quic") > 0, transport == "quic");
    let mut state = crate::node::seed();
    under_load(&mut cluster, |cluster| {
        let kinds = if cluster.network.is_some() { 6 } else { 4 };
        let mut faults = [0; 6];
        let end = Instant::now() + Duration::from_secs(seconds);
        while Instant::now() < end {
            state = mix(state.wrapping_add(0x9e37_79b9_7f4a_7c15));
            let which = usize::try_from(state % 3).unwrap();
            let other = (which + 1) % 3;
            let pause = Duration::from_millis(state >> 8 & 0xfff);
            let kind = usize::try_from((state >> 32) % kinds).unwrap();
            faults[kind] += 1;
            match kind {
                0 | 1 => {
                    cluster.take(which).kill();
                    std::thread::sleep(pause);
                    cluster.spawn(which);
                }
                2 => {
                    cluster.signal(which, Signal::STOP);
                    std::thread::sleep(pause);
                    cluster.signal(which, Signal::CONT);
                }
                3 => {
                    let ended = cluster.take(which).stop();
                    // A process that has just started does not handle signals yet.
                    let at_once = ended.signal() == Some(Signal::TERM.as_raw());
                    assert!(ended.success() || at_once, "a clean stop: {ended}");
                    cluster.spawn(which);
                }
                // A link is cut, or all links of a node, in one direction or in both.
                _ => {
                    let network = cluster.network.as_mut().expect("links are cut where there are some");
                    let others = if kind == 4 { vec![other] } else { vec![other, (which + 2) % 3] };
                    for other in others {
                        match state >> 41 & 3 {
                            0 => network.drop_between(which + 1, other + 1),
                            1 => network.drop_between(other + 1, which + 1),
                            _ => network.cut(which + 1, other + 1),
                        }
                    }
                    std::thread::sleep(pause * 2);
                    network.heal();
                }
            }
            // Half the time the next fault comes before the cluster has recovered.
            if state >> 40 & 1 == 0 {
                wait_in_sync(cluster.homes[other].client, TOPIC, LANES);
            } else {
                std::thread::sleep(pause / 2);
            }
        }
        println!(
            "{} kills, {} pauses, {} clean restarts, {} cut links, {} nodes cut off",
            faults[0] + faults[1],
            faults[2],
            faults[3],
            faults[4],
            faults[5]
        );
    });
}
