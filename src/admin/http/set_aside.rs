//! The route for the files of a node's set-aside folder. It shows records, so even its reads have the access rules of a
//! change. `GET /cluster/damage` lists the folders.
//!
//! | route | body | answer |
//! |---|---|---|
//! | `/logs/set-aside` | `{"node": 1, "folder": "NAME.set-aside", "order": "list"}` | see [`SetAsideRequest`] |

use highwater_shards::ids::NodeId;
use serde::Deserialize;

use super::operations::read;
use crate::config::AdminMessages;
use crate::control::membership::change::MembershipChangeError;
use crate::page::AdminPage;
use crate::set_aside::{SetAsideRequest, partition_of};

pub(super) const ROUTE: &str = "/logs/set-aside";
pub(super) const BODY_BYTES_MAX: usize = 64 << 10;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SetAsideBody {
    node: NodeId,
    folder: String,
    order: SetAsideRequest,
}

pub(super) async fn carry_out(page: &AdminPage, body: &[u8]) -> Result<String, MembershipChangeError> {
    let SetAsideBody { node, folder, order } = read(body)?;
    let partition = partition_of(&folder)
        .ok_or_else(|| MembershipChangeError::refused("no set-aside folder has this name"))?;
    if !page.local.image().nodes.contains_key(&node) {
        return Err(MembershipChangeError::refused(format!("node {node} is not in the cluster")));
    }
    if matches!((&order, page.messages), (SetAsideRequest::Read { .. }, AdminMessages::Nowhere)) {
        let why =
            "the admin port of this node shows no records (`admin.messages: nowhere`): ask a node that does";
        return Err(MembershipChangeError::refused(why));
    }
    page.request_files(node, partition, order).await.map_err(MembershipChangeError::refused)
}
