//! Tests of calls over QUIC on loopback.

use std::net::UdpSocket;
use std::time::Duration;

use quinn::AsyncUdpSocket as _;
use quinn::udp::Transmit;

use super::*;
use crate::CallError;
use crate::auth::Encryption::On;
use crate::auth::tests::node;
use crate::peers::Options;
use crate::peers::tests::encrypted::{Authority, Echo, NEXT, rotate_everything, secret};
use crate::peers::tests::{CLUSTER, LONG, SECRET, refusals, run, until};

const HARMLESS: u16 = 7;
const HARMFUL: u16 = 8;

fn socket() -> SharedSocket {
    SharedSocket::new(UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap()
}

fn serve(node: &Echo, socket: SharedSocket, early_kinds: &'static [u16]) -> Arc<SharedSocket> {
    let (port, socket) = (socket.local_addr().unwrap().port(), Arc::new(socket));
    let uses_bbr = node.peers.me().node == NodeId(1);
    node.peers.serve_quic(Arc::clone(&socket), QuicOptions { port, uses_bbr, early_kinds }).unwrap();
    socket
}

async fn start(id: u32) -> Echo {
    let node = Echo::start(id, Some(On)).await;
    serve(&node, socket(), &[HARMLESS]);
    node
}

fn quic(of: &Echo) -> &QuicEndpoint {
    of.peers.inner.quic.get().unwrap()
}

#[test]
fn all_classes_share_one_connection_which_ends_with_the_peer() {
    run(async {
        let (a, b) = (start(1).await, start(2).await);
        let stats = a.call_in_all_classes(&b).await;
        assert_eq!(
            (stats.connections, stats.connections_quic, quic(&b).endpoint.open_connections()),
            (3, 3, 1)
        );
        let connection = quic(&a).dialed.borrow()[0].1.clone();
        assert!(connection.congestion_state().into_any().is::<quinn::congestion::Bbr>());
        let running = b.peers.me().incarnation;
        a.peers.close_quic(NodeId(2), Incarnation(running.0 - 1));
        assert!(connection.close_reason().is_none());
        a.peers.close_quic(NodeId(2), running);
        assert!(connection.close_reason().is_some());
        a.reach(&b).await.unwrap();
    });
}

#[test]
fn calls_use_tls_over_tcp_if_one_node_has_no_quic_or_udp_is_blocked() {
    run(async {
        let (a, b) = (start(1).await, Echo::with(2, Options::default(), Duration::from_secs(9)).await);
        for stats in [a.call_in_all_classes(&b).await, b.call_in_all_classes(&a).await] {
            assert_eq!((stats.connections_quic, stats.connections_unencrypted), (0, 0));
        }
        let mut blocked = socket();
        blocked.send = |_, _| Ok(());
        serve(&b, blocked, &[]);
        b.reach(&a).await.unwrap();
        b.reach(&a).await.unwrap();
        assert_eq!(refusals(&b.peers, "no quic"), 1, "only the first connection waits for QUIC");
        // These callers give up before the attempt does.
        let mut tries = 0;
        while a.peers.probe(&b.at, Duration::from_secs(2)).await.is_err() {
            tries += 1;
            assert!(tries < 20, "TCP is never used");
        }
    });
}

#[test]
fn only_listed_calls_travel_as_0_rtt_data() {
    run(async {
        let (a, b) = (Echo::start(1, Some(On)).await, start(2).await);
        serve(&a, socket(), &[HARMLESS, HARMFUL]);
        let reconnect_and_call = async |kind| {
            // The session tickets arrive before this answer.
            a.reach(&b).await.unwrap();
            quic(&a).dialed.borrow().iter().for_each(|(_, connection)| connection.close(CLOSED, b""));
            let answer = a.peers.call_endpoint(&b.at, Class::Urgent, kind, "x".into(), LONG).await;
            (answer.map(|(_, body)| body), b.peers.stats().peers[0].early_calls)
        };
        assert_eq!(reconnect_and_call(1).await, (Ok("x".into()), 0));
        assert_eq!(reconnect_and_call(HARMLESS).await, (Ok("x".into()), 1));
        assert!(
            matches!(reconnect_and_call(HARMFUL).await, (Err(CallError::Refused(why)), 1) if why.contains("0-RTT"))
        );
        quic(&b).forget_sessions();
        assert_eq!(reconnect_and_call(HARMLESS).await, (Ok("x".into()), 1), "rejected data is sent again");
    });
}

#[test]
fn the_secret_and_the_ca_are_replaced_without_leaving_quic() {
    run(async {
        let (a, b) = (start(1).await, start(2).await);
        rotate_everything([&a, &b]).await;
        assert_eq!(refusals(&a.peers, "no quic") + refusals(&b.peers, "no quic"), 0);
        assert!(a.call_in_all_classes(&b).await.connections_quic >= 3);
    });
}

#[test]
fn a_stream_cannot_claim_another_node_than_the_certificate_of_its_connection() {
    run(async {
        let (a, b, ca) = (start(1).await, start(2).await, Authority::new("ca"));
        a.peers.set_certificate(ca.issue(1, &[&ca]));
        b.peers.set_certificate(ca.issue(2, &[&ca]));
        a.reach(&b).await.unwrap();
        a.peers.inner.me.set(node(3, CLUSTER));
        assert!(a.peers.inner.connect_quic(&b.at, None, None).await.unwrap().is_err());
    });
}

#[test]
fn a_dialer_without_the_secret_gets_no_packet() {
    run(async {
        let (a, b) = (start(1).await, Echo::start(2, Some(On)).await);
        let address = serve(&b, socket(), &[]).local_addr().unwrap();
        let tls = a.peers.inner.credentials().trust(TlsCredential::Derived, 0, None).unwrap().client(ALPN);
        let tls = quinn::crypto::rustls::QuicClientConfig::try_from(tls).unwrap();
        let mut settings = quinn::ClientConfig::new(Arc::new(tls));
        settings.initial_dst_cid_provider(Arc::new(|| {
            token::seal(&secret(NEXT), TlsCredential::Derived, &[1; 32])
        }));
        tokio::select! {
            answer = quic(&a).endpoint.connect_with(settings, address, "x").unwrap() => panic!("{answer:?}"),
            () = until(|| refusals(&b.peers, "not a peer") > 0) => {}
        }
        let stats = quic(&b).endpoint.stats();
        assert_eq!((stats.accepted_handshakes, stats.refused_handshakes), (0, 0));
        let id = token::seal(&secret(SECRET), TlsCredential::Derived, &[1; 32]);
        assert!((0..id.len()).all(|len| token::open(&[secret(SECRET)], &id[..len]).is_none()));
    });
}

/// A network device may fail a segmented send (GSO) with `EIO`. The datagrams must not be lost.
#[test]
fn when_segmentation_offload_fails_it_is_switched_off_and_the_data_is_sent_again() {
    run(async {
        let (a, b) = (Echo::start(1, Some(On)).await, Echo::start(2, Some(On)).await);
        let mut failing = socket();
        failing.send = |socket, transmit| match transmit.segment_size {
            Some(_) => Err(rustix::io::Errno::IO.into()),
            None => socket.send_to_kernel(transmit),
        };
        let (from, to) = (serve(&a, failing, &[]), serve(&b, socket(), &[]));
        assert_eq!(a.call_in_all_classes(&b).await.connections_quic, 3);
        assert_eq!(from.max_transmit_segments(), 1);
        // QUIC would repeat lost packets itself. These datagrams count as gossip, which nobody repeats.
        let destination = to.local_addr().unwrap();
        from.try_send(&Transmit {
            destination,
            ecn: None,
            contents: &[1, 2, 3],
            segment_size: Some(1),
            src_ip: None,
        })
        .unwrap();
        for sent in 1..=3 {
            let mut buffer = [0; 2];
            tokio::time::timeout(LONG, to.gossip_readable()).await.unwrap();
            assert_eq!((to.receive_gossip(&mut buffer).unwrap().0, buffer[0]), (1, sent));
        }
    });
}

#[test]
fn calls_follow_the_process_that_counts_when_another_one_has_the_address() {
    run(async {
        let (a, original, copy) = (start(1).await, start(2).await, start(2).await);
        let _applicants = [original.peers.take_applicants(1), copy.peers.take_applicants(2)];
        let mut applicants = a.peers.take_applicants(0);
        let counted = Rc::new(std::cell::Cell::new(Some(1)));
        let (peers, run) = (a.peers.clone(), Rc::clone(&counted));
        tokio::task::spawn_local(async move {
            while let Some(applicant) = applicants.recv().await {
                if applicant.peer().1 == run.get() {
                    peers.admit(applicant);
                }
            }
        });
        a.call_in_all_classes(&original).await;
        // The route that a host name has led to outlives the name's move to the copy.
        let route = quic(&a).routes.borrow_mut().pop_first().unwrap().1;
        let move_name =
            || quic(&a).routes.borrow_mut().insert((copy.at.host.clone(), copy.at.port), Rc::clone(&route));
        move_name();
        a.peers.set_peer(NodeId(2), copy.at.clone());
        counted.set(Some(2));
        let call = |class| crate::Network::call(&a.peers, NodeId(2), class, 1, "x".into(), LONG);
        assert!(
            matches!(call(Class::Bulk).await, Err(CallError::Unreachable(why)) if why.contains("does not count"))
        );
        move_name();
        a.peers.close_other_runs(NodeId(2), Some(2));
        call(Class::Urgent).await.unwrap();
        assert_eq!(quic(&copy).endpoint.open_connections(), 1);
    });
}
