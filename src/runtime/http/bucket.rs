//! `POST /bucket/restore` with `{"apply": false, "force": false}`, which answers with what a restore finds or has done.

use std::net::SocketAddr;

use hyper::body::Incoming;
use hyper::{Method, Request};
use serde_json::json;

use super::operations::{read, respond};
use super::{Answer, cluster, not_allowed};
use crate::control::membership::change::Unchanged;
use crate::runtime::page::Page;

pub(super) const RESTORE: &str = "/bucket/restore";

pub(super) async fn restore(request: Request<Incoming>, client: SocketAddr, page: &Page) -> Answer {
    if request.method() != Method::POST {
        return not_allowed("POST", "only POST is answered here\n");
    }
    match cluster::body_within(request, client, cluster::BODY_BYTES_MAX).await {
        Ok(body) => respond(carry_out(page, &body).await),
        Err(refused) => refused,
    }
}

async fn carry_out(page: &Page, body: &[u8]) -> Result<String, Unchanged> {
    let bucket = page.local.bucket.as_ref();
    let bucket =
        bucket.ok_or_else(|| Unchanged::refused("this node has no bucket: set `storage.remote.url`"))?;
    Ok(json!(bucket.restore(read(body)?).await.map_err(Unchanged::refused)?).to_string())
}
