//! Tests the encryption between nodes. The tests check what a packet capture reveals, and that a running cluster can
//! change its security settings.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream, UdpSocket};

use highwater::config::{Config, Mode, NodeId};
use highwater::net::auth::HELLO_LEN;
use highwater::{Engine, GroupEvent, Record, Start, Topic};

use crate::capture::Capture;
use crate::harness::load::{Cluster, LANES, TOPIC, under_load, wait_in_sync};
use crate::network::Network;
use crate::node::{Home, PATIENCE, sum, total, wait_for};

const SECRET: &str = "a secret of the live tests";
const NEW_SECRET: &str = "the new secret of the live tests";
/// Strings that encryption must hide from the network: a topic, a key, a value, a group, and the metadata that every
/// node gossips.
const PRIVATE: [&str; 5] = [
    "payroll-topic",
    "employee-4711",
    "earns-a-fortune",
    "auditors-group",
    concat!("\x01", env!("CARGO_PKG_VERSION")),
];
const UNENCRYPTED: [&str; 3] =
    ["peer_connections_unencrypted", "peer_streams_unencrypted_total", "gossip_unencrypted_datagrams_total"];
const CLUSTER_PORT: u16 = 9093;

/// Starts three embedded nodes in this process. Tests use the nodes' API to generate Kafka traffic between the nodes.
fn start(network: &Network, home: &Home, setting: &str) -> [Engine; 3] {
    let secret = home.root.join("secret");
    fs::write(&secret, SECRET).unwrap();
    let seeds = [1, 2, 3].map(|node| SocketAddr::from((network.address(node), CLUSTER_PORT)));
    let starting = [1, 2, 3].map(|node| {
        let mut config = Config::from_yaml(&format!("profile: dev\n{setting}")).unwrap();
        let cluster = &mut config.cluster;
        (cluster.mode, cluster.node_id) = (Mode::Cluster, NodeId(u32::try_from(node).unwrap()));
        (cluster.cluster_addr, cluster.seeds) = (seeds[node - 1], seeds.map(Into::into).into());
        cluster.client_addr.set_ip(network.address(node).into());
        home.set_timeouts(&mut config);
        config.admin.addr = None;
        config.security.cluster_secret_file = Some(secret.clone());
        config.storage.data_dir = home.root.join(node.to_string());
        network.inside(node, || std::thread::spawn(|| Engine::start(config).unwrap()))
    });
    starting.map(|thread| thread.join().unwrap())
}

fn write_and_read(nodes: &[Engine; 3]) {
    let [topic, key, value, group, _] = PRIVATE;
    for node in nodes {
        wait_for("the topic", || node.ensure_topic(Topic::new(topic).partitions(3).replicas(3)).wait().ok());
    }
    let producer = nodes[0].producer(topic).open().unwrap();
    for partition in 0..3 {
        producer.publish(Record::new(value).key(key).partition(partition)).wait().unwrap();
    }
    let (mut member, mut read) = (nodes[1].group(group, topic).from(Start::Earliest).join().unwrap(), 0);
    while read < 3 {
        if let GroupEvent::Records(records) = member.next().wait_for(PATIENCE).unwrap().unwrap() {
            member.commit(&records).wait().unwrap();
            read += records.iter().count();
        }
    }
    member.leave().wait().unwrap();
}

/// Replays captured traffic to its original receiver, and checks that the receiver rejects it.
fn replay(capture: &Capture, node: &Engine, at: SocketAddr) {
    let count = |name| sum(&node.metrics().wait().unwrap(), name);
    for (_, bytes) in
        capture.streams.iter().filter(|((_, to), bytes)| *to == at && bytes.len() > 2 * HELLO_LEN)
    {
        let (mut stream, mut answer) = (TcpStream::connect(at).unwrap(), Vec::new());
        // The node resets the connection.
        let _ = (stream.write_all(bytes), stream.read_to_end(&mut answer));
        assert!(answer.len() <= HELLO_LEN, "{answer:?}");
    }
    assert!(count("peer_refusals_total{reason=\"wrong secret\"}") > 0);
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    socket.set_nonblocking(true).unwrap();
    let (_, gossip) = capture.datagrams.iter().rfind(|(to, bytes)| *to == at && bytes[0] == 0x13).unwrap();
    socket.send_to(gossip, at).unwrap();
    wait_for("the replay to be counted", || {
        (count("gossip_rejected_datagrams_total{reason=\"replay\"}") > 0).then_some(())
    });
    assert!(socket.recv(&mut [0]).is_err());
}

#[test]
fn a_capture_shows_nothing_unless_encryption_is_off_and_its_replay_gets_nothing() {
    for (setting, is_readable) in
        [("", false), ("cluster: {transport: quic}", false), ("security: {peer_encryption: off}", true)]
    {
        let Some(network) = Network::try_new(3) else { return };
        let home = Home::new("capture");
        let (capture, nodes) = Capture::during(&network, || {
            let nodes = start(&network, &home, setting);
            write_and_read(&nodes);
            nodes
        });
        assert_eq!(PRIVATE.map(|text| capture.shows(text)), [is_readable; 5], "{setting:?}");
        assert!(!capture.shows(SECRET));
        assert!(capture.streams.keys().all(|(from, to)| [from.port(), to.port()].contains(&CLUSTER_PORT)));
        let metrics = nodes[0].metrics().wait().unwrap();
        assert_eq!(UNENCRYPTED.map(|name| sum(&metrics, name) > 0), [is_readable; 3], "{setting:?}");
        if !is_readable {
            replay(&capture, &nodes[0], (network.address(1), CLUSTER_PORT).into());
        }
        // A node that stops last would wait for a majority.
        std::thread::scope(|scope| nodes.into_iter().for_each(|node| drop(scope.spawn(|| drop(node)))));
    }
}

/// Checks that three changes need no downtime: turning on TLS, replacing the cluster secret, and switching transports.
///
/// Reported for other software in redpanda-data/helm-charts#442.
#[test]
fn rolling_restarts_under_load_turn_on_tls_replace_the_secret_and_switch_to_quic_and_back() {
    const KEYS: [&str; 3] = ["security.peer_encryption", "cluster.transport", "security.cluster_secret"];
    let settings = [
        (KEYS[0], "off"),
        (KEYS[1], "tcp"),
        ("security.cluster_secret_next_file", "next"),
        ("cluster.tcp.connect_timeout_ms", "30s"),
    ];
    let mut cluster = Cluster::start("rotation", None, &settings);
    under_load(&mut cluster, |cluster| {
        assert!(total(&cluster.homes, UNENCRYPTED[0]) > 0);
        for (values, next) in [
            (["on", "tcp", SECRET], Some(NEW_SECRET)),
            (["on", "quic", NEW_SECRET], Some(SECRET)),
            (["required", "tcp", NEW_SECRET], None),
        ] {
            for which in 0..3 {
                assert!(cluster.take(which).stop().success());
                let home = &mut cluster.homes[which];
                KEYS.iter().zip(values).for_each(|(key, value)| home.change(key, value));
                let file = home.root.join("next");
                next.map_or_else(|| fs::remove_file(&file), |next| fs::write(&file, next)).unwrap();
                cluster.spawn(which);
                crate::cluster::wait_for_leader(&cluster.homes.iter().collect::<Vec<_>>());
                wait_in_sync(cluster.homes[which].client, TOPIC, LANES);
                assert_eq!(total(&cluster.homes, "peer_refusals_total{reason=\"wrong secret\"}"), 0);
                assert_eq!(total(&cluster.homes, "gossip_rejected_datagrams_total{reason=\"key\"}"), 0);
            }
            assert_eq!(UNENCRYPTED.map(|name| total(&cluster.homes, name)), [0; 3]);
            assert_eq!(total(&cluster.homes, "peer_connections_quic") > 0, values[1] == "quic");
        }
    });
}
