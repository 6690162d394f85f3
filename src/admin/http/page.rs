//! The routes of the admin page: its three files, and the JSON of its views under `/api/`.
//!
//! The routes answer only if the `Host` header is a known name of this node. This prevents DNS rebinding, in which a
//! web site points its own name at this node's address and reads the answers through an operator's browser.

use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use highwater_shards::ids::{NodeId, PartitionIndex};
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::uri::Authority;
use hyper::{StatusCode, Uri};

use super::cluster::refused;
use super::{RouteResponse, typed};
use crate::config::AdminMessages;
use crate::page::{AdminPage, DetailScope, ExcerptPosition};

/// The path, the content type and the text of each file.
const FILES: [(&str, &str, &str); 3] = [
    ("/", "text/html; charset=utf-8", include_str!("../page/assets/page.html")),
    ("/page.css", "text/css; charset=utf-8", include_str!("../page/assets/page.css")),
    ("/page.js", "text/javascript; charset=utf-8", include_str!("../page/assets/page.js")),
];
const _: () =
    assert!(FILES[0].2.len() + FILES[1].2.len() + FILES[2].2.len() <= 60_000, "the page stays small");

/// The Content-Security-Policy. It forbids loading anything from other hosts, and allows only the page's own script.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

type RouteError = (StatusCode, String);

/// Whether [`answer`] handles this request. The page is served at `/` only if the client accepts HTML. For other
/// clients, `/` returns the list of routes.
pub(super) fn is_for_page(path: &str, headers: &HeaderMap) -> bool {
    match path {
        "/" => text_of(headers, header::ACCEPT).contains("text/html"),
        _ => path.starts_with("/api/") || FILES.iter().any(|(file, ..)| *file == path),
    }
}

pub(super) async fn answer(
    page: &AdminPage,
    uri: &Uri,
    headers: &HeaderMap,
    client: SocketAddr,
) -> RouteResponse {
    let mut answer =
        route(page, uri, headers, client).await.unwrap_or_else(|(status, why)| refused(status, &why));
    answer.headers_mut().insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
    answer.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    answer
}

async fn route(
    page: &AdminPage,
    uri: &Uri,
    headers: &HeaderMap,
    client: SocketAddr,
) -> Result<RouteResponse, RouteError> {
    check_host(&page.hosts, headers)?;
    if let Some(&(_, content_type, text)) = FILES.iter().find(|(path, ..)| *path == uri.path()) {
        return Ok(typed(StatusCode::OK, content_type, text));
    }
    let query = QueryString(uri.query().unwrap_or_default());
    let (name, skip) = (query.get::<String>("name")?.unwrap_or_default(), query.get("skip")?.unwrap_or(0));
    let not_found = |why: String| (StatusCode::NOT_FOUND, why);
    let json = match uri.path() {
        "/api/overview" => page
            .overview(query.get("brief")?.unwrap_or(false))
            .await
            .ok_or((StatusCode::SERVICE_UNAVAILABLE, "the node is stopping".to_owned()))?,
        "/api/files" => page.files().await,
        "/api/cores" => {
            let focus = query.get("node")?.map(NodeId).zip(query.get("core")?);
            page.cores(match query.get::<String>("only")?.as_deref() {
                Some("near") => DetailScope::Around(focus),
                Some("slowest") => DetailScope::Slowest,
                _ => DetailScope::All,
            })
            .await
        }
        "/api/handoffs" => page.handoffs().await,
        "/api/queues" => page.queues(name).await,
        "/api/services" => page.services(name).await,
        "/api/moves" => page.moves(skip).await,
        "/api/topics" => page.topics().await,
        "/api/topic" => {
            let topic = page.topic(&name, skip, query.get("unhealthy")?.unwrap_or(false)).await;
            topic.ok_or_else(|| not_found(format!("there is no topic `{name}`")))?
        }
        "/api/groups" => page.groups().await,
        "/api/group" => {
            let group = page.group(&name, skip).await;
            group.ok_or_else(|| not_found(format!("no coordinator reports a group `{name}`")))?
        }
        "/api/messages" => {
            check_reader(page.messages, headers, client.ip())?;
            let position = match (query.get("from")?, query.get("time")?) {
                (Some(offset), _) => ExcerptPosition::From(offset),
                (None, Some(ms)) => ExcerptPosition::Time(ms),
                (None, None) => ExcerptPosition::Before(query.get("before")?.unwrap_or(u64::MAX)),
            };
            let excerpts = page.excerpts(&name, query.get("partition")?.map(PartitionIndex), position).await;
            excerpts.ok_or_else(|| not_found(format!("there is no topic `{name}` with this partition")))?
        }
        _ => return Err(not_found("there is no such view".into())),
    };
    Ok(typed(StatusCode::OK, "application/json", json))
}

fn text_of(headers: &HeaderMap, name: header::HeaderName) -> &str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Returns the host that the request names, in lower case and without port or brackets.
fn host_of(headers: &HeaderMap) -> String {
    let authority = text_of(headers, header::HOST).parse::<Authority>();
    authority.map(|at| at.host().trim_matches(['[', ']']).to_ascii_lowercase()).unwrap_or_default()
}

pub(super) fn check_host(known: &[String], headers: &HeaderMap) -> Result<(), RouteError> {
    let host = host_of(headers);
    if host == "localhost"
        || host.parse::<IpAddr>().is_ok()
        || known.iter().any(|name| name.eq_ignore_ascii_case(&host))
    {
        return Ok(());
    }
    let why = format!(
        "this node does not know itself as `{host}`: use its IP address, or add the name to `admin.hosts`"
    );
    Err((StatusCode::FORBIDDEN, why))
}

/// Checks that the `admin.messages` setting lets this client read record contents. A request with a proxy header, such
/// as `X-Forwarded-For`, counts as remote.
fn check_reader(allowed: AdminMessages, headers: &HeaderMap, client: IpAddr) -> Result<(), RouteError> {
    let (host, is_loopback) = (host_of(headers), |ip: IpAddr| ip.to_canonical().is_loopback());
    let is_forwarded =
        ["forwarded", "x-forwarded-for", "x-real-ip", "via"].iter().any(|name| headers.contains_key(*name));
    let is_local =
        is_loopback(client) && (host == "localhost" || host.parse().is_ok_and(is_loopback)) && !is_forwarded;
    let why = match allowed {
        AdminMessages::Anywhere => return Ok(()),
        AdminMessages::Loopback if is_local => return Ok(()),
        AdminMessages::Loopback => {
            "messages are shown only on the node's own host: use an SSH tunnel, or set `admin.messages: anywhere`"
        }
        AdminMessages::Nowhere => "this node shows no messages (`admin.messages: nowhere`)",
    };
    Err((StatusCode::FORBIDDEN, why.into()))
}

/// The query string of a request.
struct QueryString<'a>(&'a str);

impl QueryString<'_> {
    fn get<T: FromStr>(&self, name: &str) -> Result<Option<T>, RouteError> {
        let value = self.0.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
        let invalid = || (StatusCode::BAD_REQUEST, format!("the parameter `{name}` is not valid"));
        value.map(|value| unescape(value).and_then(|text| text.parse().ok()).ok_or_else(invalid)).transpose()
    }
}

fn unescape(value: &str) -> Option<String> {
    let (mut rest, mut bytes) = (value.bytes(), Vec::new());
    while let Some(byte) = rest.next() {
        let mut digit = || char::from(rest.next()?).to_digit(16);
        bytes.push(match byte {
            b'%' => u8::try_from(digit()? * 16 + digit()?).ok()?,
            b'+' => b' ',
            other => other,
        });
    }
    String::from_utf8(bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(host: &str) -> HeaderMap {
        HeaderMap::from_iter([(header::HOST, host.parse().unwrap())])
    }

    #[test]
    fn only_addresses_and_known_names_are_served() {
        let known = ["n1.example".to_owned()];
        for host in ["localhost:9094", "127.0.0.1", "[::1]:9094", "192.0.2.1:80", "N1.example:9094"] {
            assert_eq!(check_host(&known, &at(host)), Ok(()));
        }
        for host in ["", "other.example", "localhost.example", "127.0.0.1.example", "n1.example.test"] {
            assert!(check_host(&known, &at(host)).is_err(), "{host}");
        }
    }

    #[test]
    fn messages_stay_on_the_host_unless_configured() {
        let mut proxied = at("127.0.0.1");
        proxied.insert("x-forwarded-for", "192.0.2.1".parse().unwrap());
        for (headers, client, is_local) in [
            (at("localhost:1"), "127.0.0.1", true),
            (at("[::1]:1"), "::ffff:127.0.0.1", true),
            (at("localhost:1"), "192.0.2.1", false),
            (at("n1.example"), "127.0.0.1", false),
            (proxied, "127.0.0.1", false),
        ] {
            let may_read = |allowed| check_reader(allowed, &headers, client.parse().unwrap()).is_ok();
            let settings = [AdminMessages::Nowhere, AdminMessages::Loopback, AdminMessages::Anywhere];
            assert_eq!(settings.map(may_read), [false, is_local, true], "{headers:?} from {client}");
        }
    }

    #[test]
    fn parameters_are_unescaped_and_bad_ones_refused() {
        assert_eq!(QueryString("names=x&name=gr%C3%BCn+%26").get("name"), Ok(Some("grün &".to_owned())));
        assert_eq!(QueryString("name=x").get::<u32>("skip"), Ok(None));
        for bad in ["skip=%", "skip=%3", "skip=%ff", "skip=-1", "skip=99999999999"] {
            assert!(QueryString(bad).get::<u32>("skip").is_err(), "{bad}");
        }
    }
}
