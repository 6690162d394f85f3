//! The routes that compare the nodes. Those that change their balance are in `operations`.
//!
//! | route | answer |
//! |---|---|
//! | `/cluster/balance` | the state and the plan of the controller's balancer, or `null` if there is none that answers |
//! | `/cluster/loads` | `{"base64": ...}` with the sizes and rates for a plan, or `null` likewise |
//! | `/cluster/outages` | what the loss of each node or rack would stop |
//! | `/cluster/mismatches` | the nodes whose files or programs differ from what the cluster uses |

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::json;
use tokio::sync::mpsc;

use super::operations::{run_off_core, stopping};
use crate::control::membership::change::MembershipChangeError;
use crate::control::outages::outages;
use crate::net::body::seal;
use crate::runtime::mismatches::mismatches;
use crate::runtime::{BALANCER_SCHEMA, Command, ask};

pub(super) fn is_route(path: &str) -> bool {
    matches!(path, "/cluster/balance" | "/cluster/loads" | "/cluster/outages" | "/cluster/mismatches")
}

pub(super) async fn look(
    path: &str,
    commands: &mpsc::Sender<Command>,
) -> Result<String, MembershipChangeError> {
    match path {
        "/cluster/balance" => {
            Ok(json!(ask(commands, |reply| Command::BalancerStatus { reply }).await).to_string())
        }
        "/cluster/loads" => {
            let loads = ask(commands, |reply| Command::Loads { reply }).await;
            let encode = |loads| json!({"base64": BASE64_STANDARD.encode(seal(BALANCER_SCHEMA, &loads))});
            run_off_core(move || json!(loads.map(encode)).to_string()).await
        }
        "/cluster/mismatches" => {
            let (image, _) = ask(commands, |reply| Command::Metadata { reply }).await.ok_or_else(stopping)?;
            run_off_core(move || json!(mismatches(&image)).to_string()).await
        }
        _ => {
            let snapshot = ask(commands, |reply| Command::Snapshot { reply }).await.ok_or_else(stopping)?;
            let voters = snapshot.raft.map(|(status, _)| status.voters).unwrap_or_default();
            run_off_core(move || json!(outages(&snapshot.image, &voters)).to_string()).await
        }
    }
}
