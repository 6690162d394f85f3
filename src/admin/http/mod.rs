//! The admin HTTP server: metrics, health, readiness and a summary of the
//! cluster. Only the routes in `bucket`, `cluster`, `cores`, `damage`, `members`, `mirrors`, `operations` and `set_aside` can
//! change anything.
//!
//! The server runs on the control core's thread, so an answer also proves that the control core is alive. The number of
//! connections and the size of headers are limited, and connections time out. Only the mutating routes read request
//! bodies.

mod balance;
#[cfg(feature = "remote")]
mod bucket;
mod cluster;
mod cores;
mod damage;
pub(super) mod guard;
pub(super) mod members;
#[cfg(feature = "mirror")]
mod mirrors;
mod operations;
mod page;
mod set_aside;

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use highwater_shards::ids::NodeId;
use highwater_shards::reactor::clock;
use highwater_shards::time::LogLimit;
use http_body_util::Full;
use hyper::body::{Body, Incoming};
use hyper::header::{ALLOW, CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};

use super::metrics;
use super::page::AdminPage;
use crate::metadata::image::DiskId;
use crate::raft::Status;
use crate::runtime::{Command, Snapshot, ask};
use guard::AdminGuard;
use operations::{AdminOperation, respond};

/// Maximum number of open connections. Further connections wait to be accepted.
const CONNECTIONS_MAX: usize = 32;
/// Idle timeout of a connection while the server is at its connection limit. Closing idle connections lets health
/// probes get through.
const CROWDED_IDLE_MAX: Duration = Duration::from_secs(1);
/// Largest response body, in bytes, after which a connection counts as idle. A client may still be downloading a larger
/// body, so its connection is not closed to make room for others.
const SENT_AT_ONCE_BYTES: u64 = 64 * 1024;
/// Maximum size of a request's line and headers, in bytes.
const HEADER_BYTES_MAX: usize = 16 * 1024;
const HEADERS_MAX: usize = 64;
/// Time limit for receiving a request's headers. It also limits how long an open connection waits for its next request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Time limit for a connection's first byte and its TLS handshake.
const OPENING_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum lifetime of a connection. This limit also applies if the client reads slowly or not at all.
const CONNECTION_TIME_MAX: Duration = Duration::from_secs(300);
/// Delay after a failed accept, which mostly means that no file descriptors are left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

const INDEX: &str = "Highwater\n\n\
    /         in a browser: the cluster, its topics, groups and cores; /api/overview has it as JSON\n\
    /metrics  counters and latencies for Prometheus\n\
    /healthz  200 while the control core and every shard answer\n\
    /readyz   200 while clients can be served\n\
    /cluster  the cluster in short, as JSON; `highwater cluster` changes it\n\
    /members  who is alive as this node sees it, as JSON; `highwater members keys` changes the keys of gossip\n";

type PostedBody = zeroize::Zeroizing<Vec<u8>>;
type RouteResponse = Response<Full<Bytes>>;

/// Serves admin requests until the runtime ends.
pub(super) async fn serve(
    listener: TcpListener,
    commands: mpsc::Sender<Command>,
    page: Arc<AdminPage>,
    guard: AdminGuard,
) {
    let guard = Arc::new(guard);
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let mut failure = LogLimit::default();
    loop {
        let slot = Arc::clone(&slots).acquire_owned().await.expect("the semaphore is never closed");
        let (socket, client) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                if failure.is_due(clock::now()) {
                    highwater_base::warn!(%error, "admin HTTP: cannot accept connections, retrying");
                }
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        // A program on this host that connects to one of the host's addresses comes from that same address.
        let is_own = socket.local_addr().is_ok_and(|own| own.ip() == client.ip());
        let client = if is_own { (Ipv4Addr::LOCALHOST, client.port()).into() } else { client };
        let (commands, page, guard) = (commands.clone(), Arc::clone(&page), Arc::clone(&guard));
        highwater_base::task::spawn(async move {
            let steps = AtomicU32::new(0);
            let connection = handle_connection(socket, client, &commands, &page, &guard, &steps);
            // An error or a timeout of this connection concerns only its client.
            tokio::select! {
                _ = tokio::time::timeout(CONNECTION_TIME_MAX, connection) => {}
                () = wait_for_idle_eviction(slot.semaphore(), &steps) => {}
            }
        });
    }
}

/// Answers the requests of one connection.
///
/// `steps` lets the server find idle connections. The counter is odd while the connection is busy, and grows with each
/// request. A large response leaves the counter odd, because the client may still be downloading.
async fn handle_connection(
    socket: TcpStream,
    client: SocketAddr,
    commands: &mpsc::Sender<Command>,
    page: &AdminPage,
    guard: &AdminGuard,
    steps: &AtomicU32,
) {
    let Ok(Ok((socket, has_tls))) = tokio::time::timeout(OPENING_TIMEOUT, guard.accept(socket)).await else {
        return;
    };
    let service = service_fn(move |mut request| async move {
        steps.fetch_or(1, Ordering::Relaxed);
        let response = match guard.refuse(&mut request, client, has_tls).await {
            Some(refusal) => refusal,
            None => answer(request, client, commands, page).await,
        };
        if response.body().size_hint().lower() <= SENT_AT_ONCE_BYTES {
            steps.fetch_add(1, Ordering::Relaxed);
        }
        Ok::<_, Infallible>(response)
    });
    let _ = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(HEADER_BYTES_MAX)
        .max_headers(HEADERS_MAX)
        .serve_connection(TokioIo::new(socket), service)
        .await;
}

/// Resolves when this connection is idle and the connection limit is reached. The caller then closes the connection.
async fn wait_for_idle_eviction(slots: &Semaphore, steps: &AtomicU32) {
    loop {
        let before = steps.load(Ordering::Relaxed);
        tokio::time::sleep(CROWDED_IDLE_MAX).await;
        if before.is_multiple_of(2)
            && steps.load(Ordering::Relaxed) == before
            && slots.available_permits() == 0
        {
            return;
        }
    }
}

async fn answer(
    request: Request<Incoming>,
    client: SocketAddr,
    commands: &mpsc::Sender<Command>,
    page: &AdminPage,
) -> RouteResponse {
    let uri = &request.uri().clone();
    let path = uri.path();
    if cluster::is_change(path) || members::is_change(path) || AdminOperation::of(path).is_some() {
        return change(request, client, commands).await;
    }
    if damage::is_change(path) {
        let route = |body: PostedBody| async move { damage::change(page, path, &body).await };
        return post(request, client, damage::BODY_BYTES_MAX, route).await;
    }
    #[cfg(feature = "remote")]
    if bucket::ROUTES.contains(&path) {
        let route = |body: PostedBody| async move { respond(bucket::carry_out(page, uri, &body).await) };
        return post(request, client, cluster::BODY_BYTES_MAX, route).await;
    }
    #[cfg(feature = "mirror")]
    if path == mirrors::ROUTE {
        let route = |body: PostedBody| async move { respond(mirrors::carry_out(page, &body).await) };
        return post(request, client, mirrors::BODY_BYTES_MAX, route).await;
    }
    if path == set_aside::ROUTE {
        let route = |body: PostedBody| async move { respond(set_aside::carry_out(page, &body).await) };
        return post(request, client, set_aside::BODY_BYTES_MAX, route).await;
    }
    if path == cores::MOVE {
        let route = |body: PostedBody| async move { respond(cores::carry_out(page, &body).await) };
        return post(request, client, cores::BODY_BYTES_MAX, route).await;
    }
    if request.method() != Method::GET && request.method() != Method::HEAD {
        return not_allowed("GET, HEAD", "only GET is answered here\n");
    }
    if matches!(
        path,
        "/cluster/layout"
            | "/cluster/moving"
            | "/cluster/damage"
            | "/cluster/cores"
            | "/cluster/services"
            | "/cluster/hosts"
            | "/cluster/links"
            | "/cluster/space"
    ) || balance::is_route(path)
        || (cfg!(feature = "mirror") && path == "/cluster/mirrors")
    {
        if request.extensions().get::<guard::Superuser>().is_none()
            && let Err((status, why)) = page::check_host(&page.hosts, request.headers())
        {
            return cluster::refused(status, &why);
        }
        if balance::is_route(path) {
            return respond(balance::look(path, commands).await);
        }
        #[cfg(feature = "mirror")]
        if path == "/cluster/mirrors" {
            return respond(Ok(serde_json::json!(page.mirrors().await).to_string()));
        }
        if path == "/cluster/cores" {
            return respond(Ok(page.placement().await));
        }
        if path == "/cluster/hosts" {
            return respond(page.hosts_json().await.ok_or_else(operations::stopping));
        }
        if path == "/cluster/space" {
            return respond(Ok(page.space_json().await));
        }
        if path == "/cluster/links" {
            return respond(Ok(page.links_json().await));
        }
        if path == "/cluster/services" {
            return typed(StatusCode::OK, "application/json", page.services(String::new()).await);
        }
        if path == "/cluster/damage" {
            return damage::look(page).await;
        }
        return operations::layout(path == "/cluster/moving", commands).await;
    }
    if page::is_for_page(path, request.headers()) {
        return page::answer(page, request.uri(), request.headers(), client).await;
    }
    if path == "/" {
        return text(StatusCode::OK, INDEX);
    }
    if !matches!(path, "/metrics" | "/healthz" | "/readyz" | "/cluster" | "/members") {
        return text(StatusCode::NOT_FOUND, format!("there is nothing here. {INDEX}"));
    }
    let Some(snapshot) = ask(commands, |reply| Command::Snapshot { reply }).await else {
        return text(StatusCode::SERVICE_UNAVAILABLE, "the node is stopping\n");
    };
    #[cfg(feature = "remote")]
    let of_bucket = || page.local.bucket_status().as_ref().map(metrics::bucket::render);
    #[cfg(not(feature = "remote"))]
    let of_bucket = || None::<String>;
    #[cfg(feature = "mirror")]
    let of_mirrors =
        async || metrics::mirrors::render(&snapshot.image.mirrors, &page.local.mirrors.report().await);
    #[cfg(not(feature = "mirror"))]
    let of_mirrors = async || String::new();
    match path {
        "/metrics" => typed(
            StatusCode::OK,
            "text/plain; version=0.0.4; charset=utf-8",
            page.local.disk().await.map(metrics::disk).unwrap_or_default()
                + &metrics::space(&page.local.space().await)
                + &page
                    .local
                    .set_aside
                    .list()
                    .await
                    .map(|all| metrics::set_aside(all.total))
                    .unwrap_or_default()
                + &metrics::io_backend(&page.local.io)
                + &of_bucket().unwrap_or_default()
                + &of_mirrors().await
                + &metrics::scrape(&snapshot, commands).await
                + &metrics::queues::render(
                    &page.local.queues().await,
                    highwater_shards::reactor::clock::wall_ms(),
                ),
        ),
        "/healthz" => health(&snapshot),
        "/readyz" => readiness(&snapshot),
        "/members" => typed(StatusCode::OK, "application/json", members::render(&snapshot)),
        _ => {
            let identity = ask(commands, |reply| Command::Identity { reply }).await.unwrap_or_default();
            typed(StatusCode::OK, "application/json", cluster(&snapshot, &identity))
        }
    }
}

/// Answers a request for one of the routes that change something.
async fn change<B>(request: Request<B>, client: SocketAddr, commands: &mpsc::Sender<Command>) -> RouteResponse
where
    B: Body<Data = Bytes>,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let path = request.uri().path().to_owned();
    let operation = AdminOperation::of(&path);
    let bytes_max = operation.map_or(cluster::BODY_BYTES_MAX, AdminOperation::body_bytes_max);
    match (cluster::authorize_and_read_body(request, client, bytes_max).await, operation) {
        (Err(refused), _) => refused,
        (Ok(body), Some(operation)) => operation.answer(&body, commands).await,
        (Ok(body), None) if members::is_change(&path) => members::change(&path, body, commands).await,
        (Ok(body), None) => cluster::change(&path, &body, commands).await,
    }
}

/// Hands the body of an authorized POST to `route`, and refuses any other request.
async fn post<F: Future<Output = RouteResponse>>(
    request: Request<Incoming>,
    client: SocketAddr,
    bytes_max: usize,
    route: impl FnOnce(PostedBody) -> F,
) -> RouteResponse {
    match cluster::authorize_and_read_body(request, client, bytes_max).await {
        Ok(body) => route(body).await,
        Err(refused) => refused,
    }
}

fn not_allowed(allowed: &'static str, words: &'static str) -> RouteResponse {
    let mut refused = text(StatusCode::METHOD_NOT_ALLOWED, words);
    refused.headers_mut().insert(ALLOW, HeaderValue::from_static(allowed));
    refused
}

fn readiness(snapshot: &Snapshot) -> RouteResponse {
    let what = match (&snapshot.forming, &snapshot.waits_for) {
        _ if snapshot.ready => return text(StatusCode::OK, "ready\n"),
        (Some(forming), _) => format!("not ready: in no cluster yet: {forming}\n"),
        (None, Some(what)) => format!("not ready: {what}\n"),
        (None, None) => "not ready\n".to_owned(),
    };
    text(StatusCode::SERVICE_UNAVAILABLE, what)
}

fn health(snapshot: &Snapshot) -> RouteResponse {
    let silent = snapshot.shards.iter().filter(|(_, stats)| stats.is_none());
    let silent: Vec<String> = silent.map(|(shard, _)| shard.to_string()).collect();
    if silent.is_empty() {
        return text(StatusCode::OK, "healthy\n");
    }
    let words = format!("these shards do not answer: {}\n", silent.join(", "));
    text(StatusCode::SERVICE_UNAVAILABLE, words)
}

fn cluster(snapshot: &Snapshot, identity: &crate::runtime::cluster::IdentityReport) -> String {
    let image = &snapshot.image;
    let node = |node: &Arc<crate::metadata::image::NodeInfo>| {
        serde_json::json!({
            "id": node.id.0,
            "host": node.client.host,
            "port": node.client.port,
            "shard_ports": node.shard_clients.iter().map(|at| at.port).collect::<Vec<_>>(),
            "cluster_host": node.cluster.host,
            "cluster_port": node.cluster.port,
            "rack": node.rack,
            "incarnation": node.incarnation.0,
            "epoch": node.epoch.0,
            "disk": node.disk.to_string(),
            "feature_level": node.feature_level.0,
            "voter": node.capabilities.voter,
            "may_lead": node.capabilities.leader,
            "takes_replicas": node.capabilities.replica,
            "fenced": node.fenced,
            "replaced": node.disk == DiskId::ANY,
            "drained": node.drained,
        })
    };
    let member = |status: &Status, id: &NodeId| {
        let last = status.last_log.unwrap_or(0);
        let leads = status.leader == Some(status.node);
        let behind = match status.progress.get(id).and_then(|progress| progress.matched) {
            Some(matched) => Some(last.saturating_sub(matched)),
            None => (leads && *id == status.node).then_some(0),
        };
        let silent =
            status.silent.get(id).map(|silent| u64::try_from(silent.as_millis()).unwrap_or(u64::MAX));
        serde_json::json!({
            "id": id.0,
            "address": status.members.get(id).map(|member| &*member.cluster_addr),
            "votes": status.voters.contains(id),
            "behind": behind,
            "silent_ms": silent.filter(|_| *id != status.node),
        })
    };
    let members = snapshot
        .raft
        .as_ref()
        .map(|(status, _)| status.members.keys().map(|id| member(status, id)).collect::<Vec<_>>());
    // A dead node that was removed stays in the image until other nodes have its replicas. The summary leaves it out,
    // but lists a node whose disk is being replaced.
    let is_here = |node: &&Arc<crate::metadata::image::NodeInfo>| {
        let members = snapshot.raft.as_ref().map(|(status, _)| &status.members);
        !node.fenced
            || node.disk == DiskId::ANY
            || members.is_none_or(|members| members.contains_key(&node.id))
    };
    let summary = serde_json::json!({
        "node": snapshot.raft.as_ref().map(|(status, _)| status.node),
        "forming": snapshot.forming,
        "other_clusters": identity.other_clusters,
        "refusal": identity.refusal,
        "copies": identity.copies,
        "warnings": identity.warnings,
        "members": members.unwrap_or_default(),
        "cluster_id": &*image.cluster_id,
        "revision": image.revision.0,
        "feature_level": image.feature_level.0,
        "controller": image.controller.map(|node| node.0),
        "leader": snapshot.control.leader.map(|node| node.0),
        "term": snapshot.control.term,
        "nodes": image.nodes.values().filter(is_here).map(node).collect::<Vec<_>>(),
        "topics": image.topic_count(),
        "partitions": image.partition_count(),
        "partitions_without_leader": image.leaderless_count(),
        "replicas": image.replica_count(),
        "shards": snapshot.shards.len(),
        "ready": snapshot.ready,
    });
    format!("{summary:#}\n")
}

fn text(status: StatusCode, body: impl Into<Bytes>) -> RouteResponse {
    typed(status, "text/plain; charset=utf-8", body)
}

fn typed(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> RouteResponse {
    let mut answer = Response::new(Full::new(body.into()));
    *answer.status_mut() = status;
    answer.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    answer.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    answer
}

#[cfg(test)]
mod tests;
