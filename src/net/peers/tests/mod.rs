//! Tests of node-to-node connections, over loopback sockets and pipes. Each test has its own runtime, and no test
//! depends on wall-clock time.

mod calls;
#[cfg(feature = "tls")]
pub(super) mod encrypted;
mod identities;
mod pipes;
mod strangers;
mod streams;

use std::net::{IpAddr, Ipv4Addr};

use tokio::net::{TcpSocket, TcpStream};

use super::*;
use crate::auth::tests::node;
use crate::auth::{HandshakeError, HandshakeOutcome, Purpose, Refusal};

pub(super) const SECRET: &[u8] = b"the secret of this cluster";
pub(super) const CLUSTER: Option<&str> = Some("MDEyMzQ1Njc4OWFiY2RlZg");
pub(super) const OTHER: Option<&str> = Some("AAAAAAAAAAAAAAAAAAAAAA");
pub(super) const LONG: Duration = Duration::from_secs(60);
/// The time limit for opening a connection. It is below [`LONG`], so that a failed dial is not taken for a late answer.
const OPENING_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the default settings with timeouts that a pause of the test's thread does not reach.
fn patient() -> Config {
    Config {
        connect_timeout: OPENING_TIMEOUT,
        stream_timeout: OPENING_TIMEOUT,
        handshake_timeout: OPENING_TIMEOUT,
        silence_max: LONG,
        ..Config::default()
    }
}

/// Advances the clock. If it stayed paused, it would jump whenever the test waits for a socket.
async fn pass(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

/// Binds a port without listening. While the socket lives, [`start_at`] can use the port and no other test gets it.
fn reserve_port() -> (TcpSocket, u16) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    let port = socket.local_addr().unwrap().port();
    (socket, port)
}

/// Runs a test on a runtime like the control core's.
pub(super) fn run<T>(test: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, test)
}

/// Like [`run`], but the clock jumps ahead whenever all tasks are waiting. Use it for tests without sockets.
pub(super) fn run_paused<T>(test: impl Future<Output = T>) -> T {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, test)
}

pub(super) struct Node {
    pub peers: Peers,
    pub incoming: mpsc::Receiver<Incoming>,
    pub at: Endpoint,
}

pub(super) async fn start(me: PeerIdentity, secret: &[u8], config: Config) -> Node {
    start_at(me, secret, config, 0).await
}

pub(super) async fn start_at(me: PeerIdentity, secret: &[u8], config: Config, port: u16) -> Node {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.unwrap();
    let at = Endpoint { host: "127.0.0.1".to_owned(), port: listener.local_addr().unwrap().port() };
    let (peers, incoming) = Peers::start(config, Secret::new(secret).unwrap(), me, Some(listener));
    Node { peers, incoming, at }
}

/// Starts two nodes of one cluster that know each other's addresses.
pub(super) async fn two(config: Config) -> (Node, Node) {
    let a = start(node(1, CLUSTER), SECRET, config.clone()).await;
    let b = start(node(2, CLUSTER), SECRET, config).await;
    a.peers.set_peer(NodeId(2), b.at.clone());
    b.peers.set_peer(NodeId(1), a.at.clone());
    (a, b)
}

/// Starts a task that answers every call with the call's own body.
pub(super) fn echo(mut incoming: mpsc::Receiver<Incoming>) -> tokio::task::JoinHandle<()> {
    tokio::task::spawn_local(async move {
        while let Some(call) = incoming.recv().await {
            let body = call.body.clone();
            call.answer(body);
        }
    })
}

pub(super) async fn call(from: &Peers, to: u32, body: &[u8]) -> Result<Bytes, CallError> {
    from.call(NodeId(to), Class::Urgent, 0x0101, Bytes::copy_from_slice(body), LONG).await
}

/// Lets every other task run until it waits.
pub(super) async fn settle() {
    for _ in 0..20 {
        tokio::task::yield_now().await;
    }
}

/// Waits until `holds` returns true, however long that takes.
pub(super) async fn until(mut holds: impl FnMut() -> bool) {
    while !holds() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

pub(super) fn refusals(of: &Peers, reason: &str) -> u64 {
    of.stats().refusals.iter().find(|(name, _)| *name == reason).map_or(0, |(_, count)| *count)
}

pub(super) fn ip(last: u8) -> IpAddr {
    IpAddr::from([127, 0, 0, last])
}
