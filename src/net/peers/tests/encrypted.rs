//! Tests of the TLS session that follows the node handshake: negotiation, rotation and certificates.

use std::sync::Arc;

use highwater_shards::reactor::tls::{Tls, provider};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, SanType};
use rustls::sign::CertifiedKey;

use super::*;
use crate::auth::Encryption::{self, Off, On, Required};
use crate::peers::channel::RpcChannel;
use crate::tls::{Certificate, TlsTrust, derive_key};

pub const NEXT: &[u8] = b"the next secret of this cluster";

/// A node that answers every call by sending the request body back.
pub struct Echo {
    pub peers: Peers,
    pub at: Endpoint,
}

impl Echo {
    pub async fn start(id: u32, encryption: Option<Encryption>) -> Self {
        Self::with(id, Options { encryption, ..Options::default() }, LONG).await
    }

    pub async fn with(id: u32, options: Options, connect_timeout: Duration) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = Endpoint { host: "127.0.0.1".into(), port: listener.local_addr().unwrap().port() };
        let config =
            Config { connect_timeout, handshake_timeout: LONG, silence_max: LONG, ..Config::default() };
        let (peers, incoming) =
            Peers::start_with(config, options, secret(SECRET), node(id, CLUSTER), Some(listener));
        echo(incoming);
        Self { peers, at }
    }

    /// Makes a call over a new connection.
    pub async fn reach(&self, other: &Self) -> Result<(), String> {
        let answer = self.peers.call_endpoint(&other.at, Class::Urgent, 1, "hello".into(), LONG).await;
        answer.map(|(_, body)| assert_eq!(body, "hello")).map_err(|error| error.to_string())
    }

    /// Makes a large call in each priority class, and returns this node's traffic counters for `other`.
    pub async fn call_in_all_classes(&self, other: &Self) -> crate::stats::PeerStats {
        let (to, body) = (other.peers.me().node, (0..=250).cycle().take(200_000).collect::<Bytes>());
        self.peers.set_peer(to, other.at.clone());
        let [a, b, c] = Class::ALL.map(|class| self.peers.call(to, class, 1, body.clone(), LONG));
        for answer in <[_; 3]>::from(tokio::join!(a, b, c)) {
            assert!(answer.unwrap() == body);
        }
        self.peers.inner.counters_of(to).read(to)
    }
}

pub fn secret(bytes: &[u8]) -> Secret {
    Secret::new(bytes).unwrap()
}

pub struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    pub fn new(name: &str) -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        Self(
            CertifiedIssuer::self_signed(params, KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap())
                .unwrap(),
        )
    }

    fn issue_for(&self, uri: &str, id: u32, trusted: &[&Self]) -> Result<Certificate, String> {
        let mut params = CertificateParams::default();
        params.subject_alt_names = vec![SanType::URI(uri.try_into().unwrap())];
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let chain = vec![params.signed_by(&key, &self.0).unwrap().der().clone()];
        let key =
            CertifiedKey::from_der(chain, key.serialize_der().try_into().unwrap(), &provider()).unwrap();
        let mut authorities = rustls::RootCertStore::empty();
        authorities.add_parsable_certificates(trusted.iter().map(|ca| ca.0.der().clone()));
        Certificate::new(Arc::new(key), authorities, NodeId(id))
    }

    pub fn issue(&self, id: u32, trusted: &[&Self]) -> Certificate {
        self.issue_for(&format!("highwater://tests/node/{id}"), id, trusted).unwrap()
    }
}

#[test]
fn nodes_encrypt_if_both_can_and_one_wants_to() {
    run(async {
        for (one, other, unencrypted) in [
            (Some(On), Some(On), 0),
            (Some(On), Some(Off), 0),
            (Some(Required), Some(Off), 0),
            (Some(Off), Some(Off), 2),
            (Some(On), None, 2),
        ] {
            for (dialer, acceptor) in [(one, other), (other, one)] {
                let stats =
                    Echo::start(1, dialer).await.call_in_all_classes(&Echo::start(2, acceptor).await).await;
                assert_eq!(
                    (stats.connections, stats.connections_unencrypted),
                    (2, unencrypted),
                    "{dialer:?} {acceptor:?}"
                );
            }
        }
        let (strict, unable) = (Echo::start(1, Some(Required)).await, Echo::start(2, None).await);
        for refused in [strict.reach(&unable).await, unable.reach(&strict).await] {
            assert!(refused.unwrap_err().contains("cannot encrypt"));
        }
    });
}

#[test]
fn the_pool_and_congestion_control_follow_the_options() {
    run(async {
        let b = Echo::start(2, Some(On)).await;
        for connections_per_peer in 1..=3 {
            let a = Echo::with(
                1,
                Options { connections_per_peer, congestion: Some("reno"), ..Options::default() },
                LONG,
            )
            .await;
            assert_eq!(a.call_in_all_classes(&b).await.connections, connections_per_peer as u64);
            let dialed = a.peers.inner.dial(&b.at, None, Purpose::Calls).await.unwrap();
            assert!(socket2::SockRef::from(&dialed.stream).tcp_congestion().unwrap().starts_with(b"reno"));
        }
    });
}

#[test]
fn a_session_with_another_key_or_of_another_handshake_is_refused() {
    run(async {
        let (a, b) = (Echo::start(1, Some(On)).await, Echo::start(2, Some(On)).await);
        let dial = async || a.peers.inner.dial(&b.at, None, Purpose::Calls).await.unwrap();
        let (first, second) = (dial().await, dial().await);
        assert!(RpcChannel::over_tcp(first.stream, second.tls, first.negotiated.keys).await.is_err());
        // This dialer accepts the acceptor's key, but shows another one.
        let client =
            |bytes| TlsTrust::Derived(derive_key(&secret(bytes))).client(&second.negotiated.params.binding);
        let mut config = client(SECRET);
        config.client_auth_cert_resolver = client(NEXT).client_auth_cert_resolver;
        let channel =
            RpcChannel::over_tcp(second.stream, Some(Tls::Client(Arc::new(config))), second.negotiated.keys)
                .await
                .unwrap();
        let link = RpcLink::new(&Config::default(), Rc::default());
        tokio::select! {
            biased;
            answer = link.call(Class::Urgent, 1, Bytes::new(), LONG) => panic!("{answer:?}"),
            _ = link.run(channel, a.peers.inner.dialer_keepalive()) => {}
        }
        until(|| refusals(&b.peers, BAD_TLS) == 2).await;
    });
}

#[test]
fn an_altered_record_ends_the_connection() {
    run(async {
        let (a, b) = (Echo::start(1, Some(On)).await, Echo::start(2, Some(On)).await);
        a.peers.set_peer(NodeId(2), identities::proxy(b.at.clone(), 5000).await);
        assert!(call(&a.peers, 2, &[0; 10_000]).await.is_err());
        until(|| refusals(&b.peers, BAD_TLS) == 1).await;
    });
}

/// Rotates the secret, introduces a CA, and then rotates the CA. New connections must work after every step.
pub async fn rotate_everything(nodes: [&Echo; 2]) {
    let on_each = async |change: &dyn Fn(&Peers)| {
        for node in nodes {
            change(&node.peers);
            nodes[0].reach(nodes[1]).await.unwrap();
            nodes[1].reach(nodes[0]).await.unwrap();
        }
    };
    for (own, next) in [(SECRET, Some(NEXT)), (NEXT, Some(SECRET)), (NEXT, None)] {
        on_each(&|peers| peers.set_secrets(secret(own), next.map(secret))).await;
    }
    let late = Echo::start(3, Some(On)).await;
    assert!(late.reach(nodes[0]).await.unwrap_err().contains("compare the secrets"));
    let (old, new) = (&Authority::new("old"), &Authority::new("new"));
    for (issuer, trusted) in [(old, &[old][..]), (old, &[old, new]), (new, &[old, new]), (new, &[new])] {
        on_each(&|peers| peers.set_certificate(issuer.issue(peers.me().node.0, trusted))).await;
    }
    late.peers.set_secrets(secret(NEXT), None);
    late.peers.set_certificate(old.issue(3, &[old, new]));
    assert!(late.reach(nodes[0]).await.is_err());
    assert!(nodes[0].reach(&late).await.unwrap_err().contains("UnknownIssuer"));
}

#[test]
fn the_secret_and_the_ca_are_replaced_without_a_gap() {
    run(async {
        rotate_everything([&Echo::start(1, Some(On)).await, &Echo::start(2, Some(On)).await]).await
    });
}

#[test]
fn removing_a_ca_ends_the_calls_of_its_nodes_in_both_directions() {
    run(async {
        let (a, b) = (Echo::start(1, Some(On)).await, Echo::start(2, Some(On)).await);
        let (old, new) = (&Authority::new("old"), &Authority::new("new"));
        a.peers.set_certificate(new.issue(1, &[old, new]));
        b.peers.set_certificate(old.issue(2, &[old, new]));
        a.call_in_all_classes(&b).await;
        b.call_in_all_classes(&a).await;
        a.peers.set_certificate(new.issue(1, &[old, new]));
        assert_eq!(a.peers.stats().inbound, 2, "a renewal closes nothing");
        a.peers.set_certificate(new.issue(1, &[new]));
        assert!(call(&a.peers, 2, b"x").await.is_err() && call(&b.peers, 1, b"x").await.is_err());
    });
}

/// A certificate must name the peer's cluster and node id. It need not name the host or IP address that was dialed.
#[test]
fn peers_that_are_reached_by_name_or_address_need_neither_in_their_certificate() {
    run(async {
        let (a, mut b, ca) = (
            Echo::start(1, Some(Required)).await,
            Echo::start(2, Some(Required)).await,
            Authority::new("ca"),
        );
        a.peers.set_certificate(ca.issue(1, &[&ca]));
        b.peers.set_certificate(ca.issue(2, &[&ca]));
        b.at.host = "localhost".into();
        a.reach(&b).await.unwrap();
        b.reach(&a).await.unwrap();
    });
}

#[test]
fn a_certificate_must_name_the_cluster_and_the_node_of_the_hello() {
    run(async {
        let (a, b, ca) =
            (Echo::start(1, Some(Required)).await, Echo::start(2, Some(On)).await, Authority::new("ca"));
        a.peers.set_certificate(ca.issue(1, &[&ca]));
        assert!(b.reach(&a).await.unwrap_err().contains("requires a certificate"));
        for wrong in [ca.issue(3, &[&ca]), ca.issue_for("highwater://other/node/2", 2, &[&ca]).unwrap()] {
            b.peers.set_certificate(wrong);
            assert!(a.reach(&b).await.unwrap_err().contains("lacks the URI SAN highwater://tests/node/2"));
            assert!(b.reach(&a).await.is_err());
        }
        assert!(
            ca.issue_for("highwater://tests/node/3", 2, &[&ca])
                .unwrap_err()
                .contains("does not name this node")
        );
        assert!(ca.issue_for("highwater://tests/node/2", 2, &[]).unwrap_err().contains("its CA is trusted"));
    });
}

#[test]
fn kafka_connections_are_for_nodes_of_the_cluster_whose_release_has_them() {
    run(async {
        let (a, b) = (Echo::start(1, Some(On)).await, Echo::start(2, Some(On)).await);
        let mut accepted = b.peers.take_kafka();
        let open = async || a.peers.open_kafka(NodeId(2), &b.at).await;
        assert!(matches!(open().await, Ok(Some(KafkaStream { tls: Some(Tls::Client(_)), .. }))));
        assert!(matches!(accepted.recv().await.unwrap().tls, Some(Tls::Server(_))));
        b.peers.inner.me.set(PeerIdentity { version: 1, ..node(2, CLUSTER) });
        assert!(matches!(open().await, Ok(None)));
        a.peers.inner.me.set(node(1, None));
        assert!(matches!(open().await, Err(CallError::Rejected { refusal: Refusal::NotRegistered, .. })));
    });
}
