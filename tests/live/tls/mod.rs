//! Tests TLS listeners, and the renewal and expiry of their certificates. A test that reproduces a problem reported for
//! other software cites the report.

mod admin;
mod clients;
mod keys;
pub mod pki;
mod tokens;

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::SocketAddr;
use std::process::{Command, Stdio};

use kafka_protocol::messages::{ApiVersionsRequest, FetchRequest, MetadataRequest};

use crate::cluster::{Fleet, wait_for_leader};
use crate::node::{Home, Node, free_port, http_get, wait_for};
use crate::records::{Producer, batch};
use crate::wire::{Conn, FETCH_VERSION, NONE, fetch_request};
use pki::{Ca, DAY, connect, replace};

const HOST: &str = "127.0.0.1";

/// Gives a node a certificate from `ca`, and makes its client address an SSL listener.
pub fn with_tls(home: Home, ca: &Ca) -> Home {
    ca.sign(HOST, 30 * DAY).write(&home.root);
    replace(&home.root.join("ca.pem"), ca.pem());
    let listeners = format!("{{SSL: {{addr: '{}'}}}}", home.client);
    home.set("profile", "dev")
        .set("kafka.listeners", &listeners)
        .set("security.tls.cert_file", "cert.pem")
        .set("security.tls.key_file", "key.pem")
        .set("security.tls.client_ca_file", "ca.pem")
        .set("security.tls.reload_interval_ms", "100")
}

fn setup() -> (Home, Ca) {
    let ca = Ca::new("first");
    (with_tls(Home::new("tls"), &ca), ca)
}

fn is_served(conn: &mut Conn<impl Read + Write>) -> bool {
    conn.call(0, &ApiVersionsRequest::default()).is_ok()
}

fn logs(node: &Node, words: &str) {
    wait_for(words, || node.log_text().contains(words).then_some(()));
}

fn certificate_metric(node: &Node, name: &str) -> i64 {
    let (_, all) = http_get(node.admin, "/metrics").unwrap();
    let name = format!("highwater_tls_certificate_{name}{{listener=\"SSL\"}} ");
    all.lines().find_map(|line| line.strip_prefix(&name)).unwrap().parse().unwrap()
}

#[test]
fn records_of_all_sizes_come_back_and_a_slow_reader_gets_every_answer() {
    let (home, ca) = setup();
    let home = home.two_shards().set("kafka.unsent_bytes_max", "64KiB");
    let node = home.start();
    let mut conn = connect(node.client, ca.client(None));
    conn.create_topic("t", 1, &[]);
    let sizes = [0, 1, 16_300, 16_384, 70_000, 262_144, 900_000, 900_000, 7];
    let values = sizes.map(|len: usize| (0..len).map(|at| (at % 251) as u8).collect::<Vec<_>>());
    for value in &values {
        conn.send_produce("t", 0, -1, &batch(1, Producer::NOBODY, &[(None, Some(value))])).unwrap();
    }
    for (offset, _) in (0..).zip(&values) {
        assert_eq!(conn.receive_produce().unwrap(), (NONE, offset));
    }
    assert!(conn.read_all("t", 0, 0).into_iter().map(|record| record.value.unwrap()).eq(values));
    // The answers exceed the socket's buffers, and the connection ends behind them with `close_notify`.
    (0..20).for_each(|_| conn.send(FETCH_VERSION, &fetch_request("t", 0, 6, 0, 1 << 20)).unwrap());
    conn.send_raw(&[0, 0, 0, 1, 9]).unwrap();
    for _ in 0..20 {
        let answer = conn.receive::<FetchRequest>(FETCH_VERSION).unwrap();
        assert!(answer.responses[0].partitions[0].records.as_ref().unwrap().len() > 900_000);
    }
    assert_eq!(conn.stream().read(&mut [0]).unwrap(), 0);
    let _silent = Conn::open(node.client).unwrap();
    assert!(node.stop().success());
}

#[test]
fn openssl_shakes_hands_in_both_versions() {
    let (home, _) = setup();
    let node = home.start();
    for (flag, version) in [("-tls1_2", "TLSv1.2"), ("-tls1_3", "TLSv1.3")] {
        let line =
            format!("s_client -brief {flag} -CAfile ca.pem -verify_ip {HOST} -connect {}", node.client);
        let output = Command::new("openssl")
            .args(line.split(' '))
            .current_dir(&home.root)
            .stdin(Stdio::null())
            .output();
        let said = String::from_utf8(output.expect("this test needs openssl").stderr).unwrap();
        assert!(said.contains(version) && said.contains("Verification: OK"), "{said}");
    }
}

/// Checks that a TLS port closes a plaintext client's connection without sending anything. A Java client would misread
/// a TLS alert as the length of a Kafka response, and run out of memory.
///
/// Reported for other software in akka/alpakka-kafka#306.
#[test]
fn a_plain_client_on_a_tls_port_gets_no_byte() {
    let (home, _) = setup();
    let node = home.start();
    let mut conn = Conn::open(node.client).unwrap();
    conn.send(0, &ApiVersionsRequest::default()).unwrap();
    assert!(conn.is_closed_unanswered());
    logs(&node, "it speaks plain Kafka, and this port needs TLS");
}

/// Checks that the node logs the cause when a TLS client connects to a plaintext port.
///
/// Reported for other software in confluentinc/librdkafka#1680.
#[test]
fn a_tls_client_on_a_plain_port_is_named() {
    let home = Home::new("tls").set("profile", "dev");
    let node = home.start();
    assert!(!is_served(&mut connect(node.client, Ca::new("any").client(None))));
    logs(&node, "speaks TLS; this port is plain Kafka");
}

/// Checks that the node detects a renewed certificate by the file's content, without relying on file events. After an
/// invalid renewal, the node must keep using the old certificate.
///
/// Reported for other software in redpanda-data/redpanda#9976.
#[test]
fn a_renewal_is_noticed_by_content_and_a_bad_one_changes_nothing() {
    let (home, first) = setup();
    first.sign(HOST, DAY).write(&home.root);
    let node = home.start();
    logs(&node, "its certificate expires in 2");
    assert!((DAY - 3600..=DAY).contains(&certificate_metric(&node, "expiry_seconds")));
    let mut old = connect(node.client, first.client(None));
    assert!(is_served(&mut old));

    let second = Ca::new("second");
    replace(&home.root.join("cert.pem"), second.sign(HOST, DAY).cert.pem());
    logs(
        &node,
        &format!(
            "key.pem does not hold the key of the first certificate in {}/cert.pem",
            home.root.display()
        ),
    );
    second.sign(HOST, -DAY).write(&home.root);
    logs(&node, "holds a certificate that has expired");
    assert_eq!(certificate_metric(&node, "stale"), 1);
    assert!(is_served(&mut connect(node.client, first.client(None))));
    assert!(!is_served(&mut connect(node.client, second.client(None))));
    logs(&node, "it does not trust this node's certificate");

    second.sign(HOST, 90 * DAY).write(&home.root);
    wait_for("the new certificate", || {
        is_served(&mut connect(node.client, second.client(None))).then_some(())
    });
    assert!(certificate_metric(&node, "expiry_seconds") > 89 * DAY);
    assert_eq!(certificate_metric(&node, "stale"), 0);
    assert!(is_served(&mut old));
}

/// Checks that removing a CA from the trusted CAs disconnects the clients whose certificates it signed. Clients of the
/// remaining CA must stay connected.
///
/// Reported for other software in nats-io/nats-server#8270.
#[test]
fn removing_one_of_two_cas_closes_its_clients_only() {
    let ((home, first), second) = (setup(), Ca::new("second"));
    let home = home.set("security.tls.client_auth", "required");
    replace(&home.root.join("ca.pem"), first.pem() + &second.pem());
    let node = home.start();
    let of = |ca: &Ca| connect(node.client, first.client(Some(&ca.sign("app", DAY))));
    let (mut goes, mut stays) = (of(&first), of(&second));
    assert!(is_served(&mut goes) && is_served(&mut stays));
    assert!(!is_served(&mut connect(node.client, first.client(None))));
    logs(&node, "it shows no certificate");

    replace(&home.root.join("ca.pem"), second.pem());
    assert!(goes.is_closed_unanswered());
    logs(&node, "not signed by a trusted CA");
    assert!(!is_served(&mut of(&first)) && is_served(&mut stays));
}

/// Checks that the node closes an open connection when the client's certificate expires.
///
/// Reported for other software in confluentinc/confluent-kafka-python#797.
#[test]
fn a_connection_ends_with_its_certificate() {
    let (home, ca) = setup();
    let home = home.set("security.tls.client_auth", "requested");
    let node = home.start();
    let mut anonymous = connect(node.client, ca.client(None));
    assert!(is_served(&mut anonymous));
    let mut conn = wait_for("a handshake within the certificate's life", || {
        let mut conn = connect(node.client, ca.client(Some(&ca.sign("app", 2))));
        is_served(&mut conn).then_some(conn)
    });
    wait_for("the end of the connection", || (!is_served(&mut conn)).then_some(()));
    logs(&node, "its certificate has expired");
    assert!(is_served(&mut anonymous));
}

/// Checks that the node logs at startup that its certificate does not cover its advertised host name.
///
/// Reported for other software in strimzi/strimzi-kafka-operator#5447.
#[test]
fn an_advertised_name_that_the_certificate_lacks_is_told_at_the_start() {
    let (home, ca) = setup();
    let words = "the advertised host 127.0.0.1 is not among";
    assert!(!home.start().log_text().contains(words));
    ca.sign("other.example", 30 * DAY).write(&home.root);
    let node = home.start();
    logs(&node, words);
    assert!(!is_served(&mut connect(node.client, ca.client(None))));
    logs(&node, "connect by a name that the certificate has");
}

/// Checks that the startup error says why a key file is unusable. For example, an encrypted key must be reported as
/// encrypted, not as missing.
///
/// Reported for other software in rustls/pemfile#15.
#[test]
fn a_key_file_that_cannot_be_used_is_called_what_it_is() {
    let (home, ca) = setup();
    let encrypt = "pkey -in key.pem -aes128 -passout pass:test".split(' ');
    let encrypted = Command::new("openssl").args(encrypt).current_dir(&home.root).output().unwrap().stdout;
    for (content, words) in [
        (encrypted, "key.pem holds an encrypted key: decrypt it with `openssl pkey"),
        (vec![0xfe, 0xed, 0xfe, 0xed, 0], "`keytool -importkeystore"),
        (ca.sign(HOST, DAY).key.serialize_der(), "PKCS#12 or DER"),
        (ca.pem().into(), "holds no private key"),
    ] {
        replace(&home.root.join("key.pem"), content);
        let (status, log) = home.start_refused();
        assert!(status.code() == Some(1) && log.contains(words), "{status}: {log}");
    }
}

#[test]
fn a_client_is_sent_only_to_listeners_with_the_name_of_its_own() {
    fn ports(mut conn: Conn<impl Read + Write>) -> BTreeSet<u16> {
        let answer = conn.call(9, &MetadataRequest::default()).unwrap();
        answer.brokers.iter().map(|broker| broker.port as u16).collect()
    }
    let (mut fleet, ca) = (Fleet::new("listeners", 3), Ca::new("first"));
    let outside = [free_port(), free_port()];
    for port in outside {
        let home = with_tls(fleet.homes.remove(0), &ca);
        let listeners = format!(
            "{{OUT: {{addr: '{HOST}:{port}', protocol: SSL}}, PLAINTEXT: {{addr: '{}'}}}}",
            home.client
        );
        fleet.homes.push(home.set("kafka.listeners", &listeners));
    }
    let plain = fleet.homes.iter().map(|home| home.client.port()).collect();
    let at = SocketAddr::new(HOST.parse().unwrap(), outside[0]);
    let _nodes = fleet.start();
    wait_for_leader(&Vec::from_iter(&fleet.homes));
    for home in &fleet.homes {
        wait_for("three plain brokers", || (ports(Conn::open(home.client).unwrap()) == plain).then_some(()));
    }
    assert_eq!(ports(connect(at, ca.client(None))), outside.into());
}
