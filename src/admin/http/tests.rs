use std::net::SocketAddr;

use highwater_shards::ids::ShardId;
use highwater_shards::stats::ShardStats;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;
use crate::control::ControlStats;

/// Starts the HTTP server with a fake node behind it. The node always reports `snapshot` as its state. With `None`, the
/// node gives no answer, as if it were stopping.
async fn listen(snapshot: Option<Snapshot>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (commands, mut inbox) = mpsc::channel(8);
    let (config, (_, images)) =
        (crate::config::Config::default(), tokio::sync::watch::channel(Arc::default()));
    let guard = AdminGuard::new(&config, images.clone(), || None);
    let (page, _) = AdminPage::new(
        &config,
        crate::page::LocalQueryHandler::new(
            &config,
            Default::default(),
            &[],
            &[],
            &commands,
            images,
            highwater_shards::log::storage::space::DiskSpace::new(1, 1 << 20, None, None),
        ),
    );
    tokio::spawn(serve(listener, commands, page, guard));
    tokio::spawn(async move {
        while let Some(command) = inbox.recv().await {
            let Command::Snapshot { reply } = command else { continue };
            match snapshot.clone() {
                Some(snapshot) => drop(reply.send(snapshot)),
                None => drop(reply),
            }
        }
    });
    address
}

fn node(ready: bool, second: Option<ShardStats>) -> Snapshot {
    Snapshot {
        ready,
        waits_for: None,
        image: Arc::default(),
        group_offsets: Vec::new(),
        raft: None,
        certificates: Vec::new(),
        forming: None,
        net: None,
        gossip: None,
        control: ControlStats::default(),
        control_loop: crate::runtime::LoopStats::default(),
        shards: vec![(ShardId(0), Some(ShardStats::default())), (ShardId(1), second)],
    }
}

/// Sends the bytes, and returns what the server answers until it closes the connection.
async fn exchange(address: SocketAddr, request: &[u8]) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(request).await.unwrap();
    let mut answer = Vec::new();
    // A server that refuses the rest of a request may reset the connection after its answer.
    let _ = stream.read_to_end(&mut answer).await;
    String::from_utf8(answer).unwrap()
}

async fn get(address: SocketAddr, path: &str) -> (u16, String) {
    let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
    let answer = exchange(address, request.as_bytes()).await;
    let (head, body) = answer.split_once("\r\n\r\n").expect("a head and a body");
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

#[tokio::test]
async fn a_node_that_serves_is_healthy_and_ready() {
    let address = listen(Some(node(true, Some(ShardStats::default())))).await;
    assert_eq!(get(address, "/healthz").await, (200, "healthy\n".into()));
    assert_eq!(get(address, "/readyz").await, (200, "ready\n".into()));
    let (status, metrics) = get(address, "/metrics").await;
    assert!(status == 200 && metrics.contains("\nhighwater_ready 1\n"));
    let (status, cluster) = get(address, "/cluster").await;
    let cluster: serde_json::Value = serde_json::from_str(&cluster).unwrap();
    assert!(status == 200 && cluster["ready"] == true && cluster["shards"] == 2);
    assert_eq!(get(address, "/").await.0, 200);
    assert_eq!(get(address, "/api/topics").await.0, 403, "only the page checks the host name");
    assert_eq!(get(address, "/etc/passwd").await.0, 404);
}

#[tokio::test]
async fn a_silent_shard_is_named_and_a_starting_node_is_not_ready() {
    let address = listen(Some(node(false, None))).await;
    let (status, words) = get(address, "/healthz").await;
    assert_eq!((status, &*words), (503, "these shards do not answer: 1\n"));
    assert_eq!(get(address, "/readyz").await.0, 503);
    assert_eq!(get(address, "/metrics").await.0, 200, "what is known is told");
}

#[tokio::test]
async fn a_node_that_is_not_ready_says_what_it_waits_for() {
    let starting = Snapshot { waits_for: Some("waiting for a leader".into()), ..node(false, None) };
    let address = listen(Some(starting.clone())).await;
    assert_eq!(get(address, "/readyz").await, (503, "not ready: waiting for a leader\n".into()));
    let forming = Snapshot { forming: Some("10.0.0.2:9093 did not answer in time".into()), ..starting };
    let (_, words) = get(listen(Some(forming)).await, "/readyz").await;
    assert_eq!(words, "not ready: in no cluster yet: 10.0.0.2:9093 did not answer in time\n");
}

#[tokio::test]
async fn a_node_that_ends_says_so() {
    let address = listen(None).await;
    assert_eq!(get(address, "/readyz").await.0, 503);
}

#[tokio::test]
async fn bad_requests_are_refused_and_others_served_on() {
    let address = listen(Some(node(true, None))).await;
    let post = b"POST /metrics HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: 5\r\n\r\nhello";
    let post = exchange(address, post).await;
    assert!(post.starts_with("HTTP/1.1 405") && post.contains("allow: GET, HEAD"), "{post}");
    let garbage = exchange(address, b"\x16\x03\x01\x02\x00\x01\x00\r\n\r\n").await;
    assert!(garbage.is_empty() || garbage.starts_with("HTTP/1.1 400"), "{garbage}");
    let mut long = b"GET / HTTP/1.1\r\n".to_vec();
    long.extend((0..5000).flat_map(|n| format!("H{n}: {}\r\n", "x".repeat(100)).into_bytes()));
    let long = exchange(address, &long).await;
    assert!(long.is_empty() || long.starts_with("HTTP/1.1 431"), "{long}");
    assert_eq!(get(address, "/readyz").await.0, 200);
}

#[tokio::test(start_paused = true)]
async fn clients_that_stall_are_let_go_and_do_not_keep_others_out() {
    let address = listen(Some(node(true, None))).await;
    let mut stalled = Vec::new();
    for _ in 0..2 * CONNECTIONS_MAX {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(b"G").await.unwrap();
        stalled.push(stream);
    }
    let asked = tokio::time::Instant::now();
    assert_eq!(get(address, "/readyz").await.0, 200);
    assert!(
        asked.elapsed() < HEADER_TIMEOUT,
        "in virtual time, the probe waits for no timeout of the others"
    );
}
