//! The routes behind `highwater restore bucket` and `highwater bucket`. Each takes a POST with JSON.

use std::net::SocketAddr;

use hyper::body::Incoming;
use hyper::{Method, Request};
use serde_json::json;

use super::operations::{read, respond};
use super::{Answer, cluster, not_allowed};
use crate::control::membership::change::Unchanged;
use crate::runtime::page::Page;

const RESTORE: &str = "/bucket/restore";
const VERIFY: &str = "/bucket/verify";
pub(super) const ROUTES: [&str; 3] = [RESTORE, VERIFY, "/bucket/resume"];

pub(super) async fn change(request: Request<Incoming>, client: SocketAddr, page: &Page) -> Answer {
    if request.method() != Method::POST {
        return not_allowed("POST", "only POST is answered here\n");
    }
    let route = request.uri().path().to_owned();
    match cluster::body_within(request, client, cluster::BODY_BYTES_MAX).await {
        Ok(body) => respond(carry_out(page, &route, &body).await),
        Err(refused) => refused,
    }
}

async fn carry_out(page: &Page, route: &str, body: &[u8]) -> Result<String, Unchanged> {
    let bucket = page.local.bucket.as_ref();
    let bucket =
        bucket.ok_or_else(|| Unchanged::refused("this node has no bucket: set `storage.remote.url`"))?;
    let answer = match route {
        RESTORE => bucket.restore(read(body)?).await.map(|report| json!(report)),
        VERIFY => bucket.verify(read(body)?).await.map(|findings| json!(findings)),
        _ => bucket.resume().await.map(|is_resumed| json!(is_resumed)),
    };
    Ok(answer.map_err(Unchanged::refused)?.to_string())
}
