//! The route behind the commands of `highwater mirror` that change something. `GET /cluster/mirrors` has the status.

use std::time::Duration;

use highwater_mirror::Order;
use serde::Deserialize;
use serde_json::json;

use super::CONNECTION_TIME_MAX;
use super::operations::read;
use crate::control::membership::change::MembershipChangeError;
use crate::page::AdminPage;

pub(super) const ROUTE: &str = "/mirrors";
pub(super) const BODY_BYTES_MAX: usize = 256 << 10;

#[derive(Deserialize)]
struct TimedOrder {
    order: Order,
    timeout_ms: u64,
}

pub(super) async fn carry_out(page: &AdminPage, body: &[u8]) -> Result<String, MembershipChangeError> {
    let TimedOrder { order, timeout_ms } = read(body)?;
    if let Order::Create(_) = order {
        // Any node may come to lead a copy.
        for (node, reports) in page.mirror_reports(&page.local.image()).await {
            reports.map_err(|why| MembershipChangeError::refused(format!("node {node}: {why}")))?;
        }
    }
    let image = page.local.image();
    if matches!(order, Order::Promote { .. }) && image.nodes.keys().any(|node| image.lacks_sources(*node)) {
        // Such a node starts its thread when it is asked, and it may have copies to seal.
        page.mirror_reports(&image).await;
    }
    let timeout = Duration::from_millis(timeout_ms).min(CONNECTION_TIME_MAX / 2);
    let progress = page.local.mirrors.carry_out(order, timeout).await;
    Ok(json!(progress.map_err(MembershipChangeError::refused)?).to_string())
}
