//! The HTTP routes for gossip. `GET /members` lists the members that this node knows through gossip. The routes under
//! `/members/keys` change this node's gossip keys.
//!
//! These routes run on the control core's thread. Like the `/cluster` routes, they accept changes only from this host
//! or from a superuser, and never from a browser. A node changes only its own keys. To rotate a key, follow these
//! steps, and finish each step on every node before starting the next:
//!
//! | route | body | effect |
//! |---|---|---|
//! | `/members/keys/install` | `{"secret": "..."}` | derives a key and accepts it; responds with the key's number |
//! | `/members/keys/use` | `{"key": 17}` | uses this key for outgoing datagrams |
//! | `/members/keys/remove` | `{"key": 4}` | stops accepting this key; `/members` counts datagrams that still use it |
//!
//! A secret is neither logged nor returned, and its bytes are overwritten once the key has been made.

use std::borrow::Cow;

use hyper::StatusCode;
use serde::Deserialize;
use tokio::sync::mpsc;
use zeroize::{Zeroize as _, Zeroizing};

use super::RouteResponse;
use super::cluster::{json, refused};
use crate::runtime::{Command, KeyChange, KeySecret, MemberInfo, Snapshot, ask};
use crate::swim::Reject;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct InstallBody<'a> {
    #[serde(borrow)]
    secret: Cow<'a, str>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct KeyBody {
    key: u8,
}

/// Whether [`change`] handles requests for this path.
pub(super) fn is_change(path: &str) -> bool {
    matches!(path, "/members/keys/install" | "/members/keys/use" | "/members/keys/remove")
}

/// Carries out the requested change, or responds with the reason for refusing it.
pub(super) async fn change(
    path: &str,
    body: Zeroizing<Vec<u8>>,
    commands: &mpsc::Sender<Command>,
) -> RouteResponse {
    let change = match parse(path, body) {
        Ok(change) => change,
        Err(why) => return refused(StatusCode::BAD_REQUEST, &why),
    };
    match ask(commands, |reply| Command::Keys { change, reply }).await {
        Some(Ok(done)) => json(StatusCode::OK, &serde_json::json!({ "done": done })),
        Some(Err(why)) => refused(StatusCode::CONFLICT, &why),
        None => refused(StatusCode::SERVICE_UNAVAILABLE, "the node is stopping"),
    }
}

fn parse(path: &str, body: Zeroizing<Vec<u8>>) -> Result<KeyChange, String> {
    let key = || {
        let read = serde_json::from_slice::<KeyBody>(&body);
        read.map(|body| body.key).map_err(|e| format!("invalid request body: {e}"))
    };
    match path {
        "/members/keys/install" => {
            // The parser's message is not passed on, because it may quote most of a secret.
            let read = serde_json::from_slice::<InstallBody<'_>>(&body);
            let mut read = read.map_err(|_| "expected the body {\"secret\": \"...\"}".to_owned())?;
            let secret = KeySecret::new(read.secret.as_bytes());
            if let Cow::Owned(unescaped) = &mut read.secret {
                unescaped.zeroize();
            }
            secret.map(KeyChange::Install)
        }
        "/members/keys/use" => key().map(KeyChange::Use),
        _ => key().map(KeyChange::Remove),
    }
}

/// Renders the gossip state as JSON: its members, keys and counters.
pub(super) fn render(snapshot: &Snapshot) -> String {
    let Some(gossip) = &snapshot.gossip else {
        let why = snapshot.forming.as_deref().unwrap_or("this node is standalone");
        return format!("{:#}\n", serde_json::json!({ "members": [], "keys": [], "waits_for": why }));
    };
    let stats = &gossip.stats;
    let rejected: serde_json::Map<String, serde_json::Value> = Reject::ALL
        .iter()
        .zip(stats.rejected)
        .map(|(why, count)| (why.name().into(), count.into()))
        .collect();
    let keys = gossip.keys.iter().enumerate();
    let keys: Vec<_> = keys
        .map(|(at, (key, received))| {
            serde_json::json!({ "key": key, "in_use": at == 0, "received": received })
        })
        .collect();
    let summary = serde_json::json!({
        "members": gossip.members.iter().map(member).collect::<Vec<_>>(),
        "keys": keys,
        "local_health": gossip.local_health,
        "probes": stats.probes,
        "probes_failed": stats.probes_failed,
        "suspicions": stats.suspicions,
        "refutations": stats.refutations,
        "deaths": stats.deaths,
        "bytes_sent": stats.bytes_sent,
        "bytes_received": stats.bytes_received,
        "rejected": rejected,
    });
    format!("{summary:#}\n")
}

fn member(member: &MemberInfo) -> serde_json::Value {
    serde_json::json!({
        "name": &*member.name,
        "address": member.addr.to_string(),
        "status": member.status.name(),
        "life": member.incarnation.boot_count,
        "objections": member.incarnation.refutation,
        "version": member.version,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(path: &str, body: &str) -> Result<KeyChange, String> {
        super::parse(path, Zeroizing::new(body.as_bytes().to_vec()))
    }

    #[test]
    fn key_changes_are_read_and_a_wrong_body_is_not_repeated() {
        let install = "/members/keys/install";
        for body in [r#"{"secret":"0123456789abcdef"}"#, r#"{"secret":"0123456789\u0061bcdef"}"#] {
            assert!(matches!(parse(install, body), Ok(KeyChange::Install(_))), "{body}");
        }
        for body in
            [r#"{"secret":"short"}"#, r#"{"secret":"0123456789abcdef"#, r#"{"0123456789abcdef":1}"#, ""]
        {
            let why = parse(install, body).unwrap_err();
            assert!(!why.contains("0123") && !why.contains("short\""), "{why}");
        }
        assert!(matches!(parse("/members/keys/use", r#"{"key":17}"#), Ok(KeyChange::Use(17))));
        assert!(matches!(parse("/members/keys/remove", r#"{"key":255}"#), Ok(KeyChange::Remove(255))));
        for body in [r#"{"key":256}"#, r#"{"key":-1}"#, r#"{"key":1,"force":true}"#, "{}"] {
            assert!(parse("/members/keys/use", body).is_err(), "{body}");
        }
    }

    #[test]
    fn every_reason_has_a_name_of_its_own() {
        let mut names: Vec<_> = Reject::ALL.iter().map(|why| why.name()).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), Reject::ALL.len());
    }
}
