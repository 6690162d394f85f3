//! Carries transaction verification requests and markers between nodes, as authenticated calls on the cluster port.
//!
//! This code runs on the control core.

use std::time::Duration;

use highwater_base::task::spawn_local;
use highwater_shards::ids::NodeId;
use tokio::sync::oneshot;

use super::{ClusterDriver, ClusterEffect, TaskResult};
use crate::control::TxnCallId;
use crate::metadata::request::{Reply, Request};
use crate::metadata::transactions::{TxnError, TxnRequest};
use crate::net::body::{Schema, open, seal};
use crate::net::{Class, Incoming, Network as _};

pub(super) const CALL_TXN: u16 = 0x0350;
const REQUEST: Schema = Schema { name: "request about a transaction", kind: CALL_TXN, schema: 1 };
const RESULT: Schema = Schema { name: "answer about a transaction", kind: 0x0351, schema: 1 };
/// Timeout of an RPC that sends a transaction marker or a verification request to another node. It is slightly longer
/// than the receiving node's own timeout for replicating a marker.
const CALL_TIME_MAX: Duration = Duration::from_secs(6);

/// Maximum number of transaction RPCs in flight to one node, so that they cannot crowd out Raft RPCs. Commit and abort
/// markers have a separate quota of the same size. RPCs over the limit fail and are retried.
const CALLS_MAX: usize = 256;

impl ClusterDriver {
    pub fn call_txn(&mut self, id: TxnCallId, node: NodeId, request: &TxnRequest) {
        let (peers, result_sender, body) =
            (self.peers.clone(), self.result_sender.clone(), seal(REQUEST, request));
        // Verifications may wait for markers, so each kind has a limit of its own.
        let slot = self
            .txn_calls
            .entry((node, matches!(request, TxnRequest::Mark(..))))
            .or_default()
            .take(CALLS_MAX);
        spawn_local(async move {
            let call = async {
                let _slot = slot?;
                let answer = peers?.call(node, Class::Append, CALL_TXN, body.into(), CALL_TIME_MAX).await;
                let answer = answer
                    .inspect_err(|error| highwater_base::debug!(%node, %error, "a transaction call failed"));
                open(RESULT, &answer.ok()?).ok()
            };
            let result = call.await.unwrap_or(Err(TxnError::NotAvailable));
            // This fails only when the node ends.
            let _ = result_sender.send(TaskResult::TxnCalled { id, result }).await;
        });
    }
}

/// Passes another node's request to the control core, and sends the reply back to that node.
pub(super) fn on_txn_call(call: Incoming) -> Option<ClusterEffect> {
    let request = match open(REQUEST, &call.body) {
        Ok(request) => Request::Transaction(request),
        Err(error) => {
            call.refuse(&error.to_string());
            return None;
        }
    };
    let (reply, replied) = oneshot::channel();
    spawn_local(async move {
        if let Ok(Reply::Transaction(result)) = replied.await {
            call.answer(seal(RESULT, &result).into());
        }
    });
    Some(ClusterEffect::Request { request, reply })
}
