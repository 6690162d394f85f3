//! The routes that change the cluster: `POST /cluster/join`, `/cluster/keep`, `/cluster/remove`, `/cluster/replace`,
//! `/cluster/transfer-leader`.
//!
//! These routes run on the control core's thread. They serve only clients on this host and logged-in superusers. They
//! refuse browsers, because a remote web page could otherwise use a local browser to change the cluster.
//!
//! | route | body | effect |
//! |---|---|---|
//! | `/cluster/join` | `{"through": "host:port"}` | joins the cluster of that node, if this node has none yet |
//! | `/cluster/keep` | `{}` | lets a cluster that was founded by mistake take records again |
//! | `/cluster/remove` | `{"node": 3}` | removes the node; repeat until `/cluster` no longer lists the node |
//! | `/cluster/replace` | `{"node": 3}` | lets a dead node whose disk was lost come back with an empty disk |
//! | `/cluster/transfer-leader` | `{"to": 2}` or `{}` | makes that voter, or any other one, the metadata leader |
//!
//! A success returns status 200 and `{"done": TEXT}`.
//! A failure returns status 400, 403, 409 or 503 and `{"error": TEXT, "try_again": BOOL}`.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use highwater_shards::ids::NodeId;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Body;
use hyper::header::{CONTENT_TYPE, ORIGIN};
use hyper::{Method, Request, StatusCode};
use serde::Deserialize;
use tokio::sync::mpsc;
use zeroize::Zeroizing;

use super::{RouteResponse, not_allowed, typed};
use crate::config::HostPort;
use crate::control::membership::change::{Change, MembershipChangeError, MembershipChangeResult};
use crate::metadata::image::Endpoint;
use crate::runtime::{Command, ask};

pub(super) const BODY_BYTES_MAX: usize = 4096;
/// Time limit for the body of a request to arrive.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct JoinBody {
    through: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RemoveBody {
    node: u32,
    #[serde(default)]
    force: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReplaceBody {
    node: u32,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TransferBody {
    to: Option<u32>,
}

/// Whether [`change`] handles requests for this path.
pub(super) fn is_change(path: &str) -> bool {
    matches!(
        path,
        "/cluster/join"
            | "/cluster/keep"
            | "/cluster/remove"
            | "/cluster/replace"
            | "/cluster/transfer-leader"
    )
}

/// Carries out the requested change, or responds with the reason for refusing it.
pub(super) async fn change(path: &str, body: &[u8], commands: &mpsc::Sender<Command>) -> RouteResponse {
    let changed = if path == "/cluster/keep" {
        ask(commands, |reply| Command::KeepCluster { reply }).await
    } else {
        match parse(path, body) {
            Ok(change) => ask(commands, |reply| Command::Cluster { change, reply }).await,
            Err(why) => return refused(StatusCode::BAD_REQUEST, &why),
        }
    };
    match changed {
        Some(changed) => answer(&changed),
        None => answer(&Err(MembershipChangeError::not_now("the node is stopping"))),
    }
}

/// Authorizes an admin request that changes state, and reads its body with a size limit and a timeout.
///
/// - A client on another host must be logged in as a superuser.
/// - The request must POST JSON without an `Origin` header. This keeps web pages from making changes through a browser.
///
/// The returned body is zeroed on drop, in case it contains secrets.
pub(super) async fn authorize_and_read_body<B>(
    request: Request<B>,
    client: SocketAddr,
    bytes_max: usize,
) -> Result<Zeroizing<Vec<u8>>, RouteResponse>
where
    B: Body<Data = Bytes>,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    if request.method() != Method::POST {
        return Err(not_allowed("POST", "only POST is answered here\n"));
    }
    if !is_local(client.ip()) && request.extensions().get::<super::guard::Superuser>().is_none() {
        return Err(refused(StatusCode::FORBIDDEN, "changes are accepted only from the node's own host"));
    }
    let json =
        request.headers().get(CONTENT_TYPE).is_some_and(|found| found.as_bytes() == b"application/json");
    if !json || request.headers().contains_key(ORIGIN) {
        return Err(refused(
            StatusCode::FORBIDDEN,
            "expected a body of `Content-Type: application/json` from a program that is no browser",
        ));
    }
    let body = Limited::new(request.into_body(), bytes_max).collect();
    let body = match tokio::time::timeout(BODY_TIMEOUT, body).await {
        Ok(Ok(body)) => body.to_bytes(),
        Ok(Err(_)) => {
            let why = format!("the body is cut off, or longer than {} KiB", bytes_max >> 10);
            return Err(refused(StatusCode::BAD_REQUEST, &why));
        }
        Err(_) => return Err(refused(StatusCode::BAD_REQUEST, "the body did not arrive in time")),
    };
    let copy = Zeroizing::new(body.to_vec());
    // The connection's own buffer may still hold the body. It is
    // overwritten by the next request, or freed with the connection.
    if let Ok(mut bytes) = body.try_into_mut() {
        bytes.fill(0);
    }
    Ok(copy)
}

fn parse(path: &str, body: &[u8]) -> Result<Change, String> {
    fn read<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, String> {
        serde_json::from_slice(body).map_err(|e| format!("invalid request body: {e}"))
    }
    match path {
        "/cluster/join" => {
            let JoinBody { through } = read(body)?;
            let at = HostPort::parse(&through).ok_or("`through` must be HOST:PORT")?;
            Ok(Change::JoinThrough(Endpoint { host: at.host, port: at.port }))
        }
        "/cluster/remove" => {
            let RemoveBody { node, force } = read(body)?;
            Ok(if force { Change::RemoveByForce(NodeId(node)) } else { Change::Remove(NodeId(node)) })
        }
        "/cluster/replace" => Ok(Change::Replace(NodeId(read::<ReplaceBody>(body)?.node))),
        _ => Ok(Change::TransferLeader(read::<TransferBody>(body)?.to.map(NodeId))),
    }
}

/// Whether a client is on this host. On an IPv6 listener, IPv4 clients have IPv4-mapped addresses.
fn is_local(ip: IpAddr) -> bool {
    ip.to_canonical().is_loopback()
}

pub(super) fn answer(changed: &MembershipChangeResult) -> RouteResponse {
    match changed {
        Ok(done) => json(StatusCode::OK, &serde_json::json!({ "done": done })),
        Err(MembershipChangeError { why, try_again }) => {
            let status = if *try_again { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::CONFLICT };
            json(status, &serde_json::json!({ "error": why, "try_again": try_again }))
        }
    }
}

pub(super) fn refused(status: StatusCode, why: &str) -> RouteResponse {
    json(status, &serde_json::json!({ "error": why, "try_again": false }))
}

pub(super) fn json(status: StatusCode, body: &serde_json::Value) -> RouteResponse {
    typed(status, "application/json", format!("{body}\n"))
}

#[cfg(test)]
mod tests {
    use http_body_util::Full;

    use super::*;

    /// Sends one request from `client` to a fake node. The node accepts every change except the removal of node 8 or 9.
    /// Returns the response's status and body, and the change that reached the node, if any.
    async fn send(
        client: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> (u16, serde_json::Value, Option<Change>) {
        let (commands, mut inbox) = mpsc::channel(1);
        let node = tokio::spawn(async move {
            let Some(Command::Cluster { change, reply }) = inbox.recv().await else { return None };
            let changed = match change {
                Change::Remove(NodeId(9)) => {
                    Err(MembershipChangeError::refused("node 9 is not in the cluster"))
                }
                Change::Remove(NodeId(8)) => Err(MembershipChangeError::not_now("there is no leader")),
                _ => Ok("so be it".to_owned()),
            };
            reply.send(changed).unwrap();
            Some(change)
        });
        let mut request = Request::post(path).body(Full::new(Bytes::from(body.to_owned()))).unwrap();
        for (name, value) in headers {
            let name: hyper::header::HeaderName = name.parse().unwrap();
            request.headers_mut().insert(name, value.parse().unwrap());
        }
        let answer =
            super::super::change(request, SocketAddr::new(client.parse().unwrap(), 5), &commands).await;
        drop(commands);
        let status = answer.status().as_u16();
        let body = answer.into_body().collect().await.unwrap().to_bytes();
        (status, serde_json::from_slice(&body).unwrap(), node.await.unwrap())
    }

    const JSON: [(&str, &str); 1] = [("content-type", "application/json")];

    #[tokio::test]
    async fn changes_reach_the_node_and_their_answers_come_back() {
        let through = Endpoint { host: "n1.example".into(), port: 9093 };
        for (path, body, want) in [
            ("/cluster/join", r#"{"through":"n1.example:9093"}"#, Change::JoinThrough(through)),
            ("/cluster/remove", r#"{"node":3}"#, Change::Remove(NodeId(3))),
            ("/cluster/remove", r#"{"node":3,"force":true}"#, Change::RemoveByForce(NodeId(3))),
            ("/cluster/replace", r#"{"node":3}"#, Change::Replace(NodeId(3))),
            ("/cluster/transfer-leader", r#"{"to":2}"#, Change::TransferLeader(Some(NodeId(2)))),
            ("/cluster/transfer-leader", "{}", Change::TransferLeader(None)),
        ] {
            for client in ["127.0.0.1", "::1", "::ffff:127.0.0.1"] {
                let (status, answer, asked) = send(client, path, &JSON, body).await;
                assert_eq!(
                    (status, answer["done"].as_str(), asked),
                    (200, Some("so be it"), Some(want.clone()))
                );
            }
        }
        let (status, answer, _) = send("127.0.0.1", "/cluster/remove", &JSON, r#"{"node":9}"#).await;
        assert_eq!((status, &answer["try_again"]), (409, &false.into()));
        let (status, answer, _) = send("127.0.0.1", "/cluster/remove", &JSON, r#"{"node":8}"#).await;
        assert_eq!((status, &answer["try_again"]), (503, &true.into()));
    }

    #[tokio::test]
    async fn clients_elsewhere_browsers_and_odd_bodies_change_nothing() {
        let remove = r#"{"node":3}"#;
        let browser = [JSON[0], ("origin", "http://evil.example")];
        let form = [("content-type", "application/x-www-form-urlencoded")];
        let long = format!(r#"{{"node":3{}}}"#, " ".repeat(5000));
        for (client, headers, body, want) in [
            ("10.0.0.1", &JSON[..], remove, 403),
            ("::ffff:10.0.0.1", &JSON[..], remove, 403),
            ("127.0.0.1", &browser[..], remove, 403),
            ("127.0.0.1", &form[..], remove, 403),
            ("127.0.0.1", &[][..], remove, 403),
            ("127.0.0.1", &JSON[..], &*long, 400),
            ("127.0.0.1", &JSON[..], "", 400),
            ("127.0.0.1", &JSON[..], r#"{"node":-1}"#, 400),
            ("127.0.0.1", &JSON[..], r#"{"node":3,"gently":true}"#, 400),
        ] {
            let (status, answer, asked) = send(client, "/cluster/remove", headers, body).await;
            assert_eq!((status, asked), (want, None), "{client} {headers:?} {body:.20}: {answer}");
            assert!(answer["error"].is_string());
        }
        let (status, ..) = send("127.0.0.1", "/cluster/join", &JSON, r#"{"through":"no port"}"#).await;
        assert_eq!(status, 400);
    }
}
