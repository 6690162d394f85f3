//! Delivers operator requests, such as reload or restart, to this node or to another node. The code calls them orders.
//!
//! The target node's main thread executes each request, because that can involve reading files and starting processes.

use std::time::Duration;

use bytes::Bytes;
use highwater_base::task::spawn_local;
use highwater_shards::ids::NodeId;
use tokio::sync::{mpsc, oneshot};

use super::ClusterDriver;
use crate::net::{Class, Incoming, Network as _};

pub(super) const CALL_ORDER: u16 = 0x0320;
const ORDER_TIME_MAX: Duration = Duration::from_secs(20);

/// An operator request, such as reload or restart. The main thread of the node's process executes it.
#[derive(Debug)]
pub struct Order {
    /// The encoded operator request. Only the main thread of the target process interprets these bytes.
    pub body: Bytes,
    /// The channel for the result: the main thread's answer, or the reason why the request did not reach that thread.
    pub reply: oneshot::Sender<Result<Bytes, String>>,
}

impl ClusterDriver {
    pub fn send_orders_to(&mut self, program: mpsc::Sender<Order>) {
        self.program = Some(program);
    }

    /// Sends an operator request, such as reload or restart, to the main thread of a node's process. If `node` is
    /// `None`, the target is this node.
    pub fn order(&self, node: Option<NodeId>, order: Order) {
        let (why, order) = match (node.filter(|node| *node != self.member.node), &self.peers, &self.program) {
            (Some(node), Some(peers), _) => {
                let peers = peers.clone();
                spawn_local(async move {
                    let answer =
                        peers.call(node, Class::Urgent, CALL_ORDER, order.body, ORDER_TIME_MAX).await;
                    let why =
                        |error| format!("it is unreachable, or its release is too old for this ({error})");
                    let _ = order.reply.send(answer.map_err(why));
                });
                return;
            }
            (Some(_), None, _) => ("it is not in the cluster", order),
            (None, _, None) => ("it is starting, or runs inside another program", order),
            (None, _, Some(program)) => match program.try_send(order) {
                Ok(()) => return,
                Err(error) => ("it is stopping, or busy with other commands", error.into_inner()),
            },
        };
        // The requester may be gone.
        let _ = order.reply.send(Err(why.into()));
    }

    pub(super) fn on_order(&self, call: Incoming) {
        let (reply, answer) = oneshot::channel();
        self.order(None, Order { body: call.body.clone(), reply });
        spawn_local(async move {
            match answer.await {
                Ok(Ok(body)) => call.answer(body),
                Ok(Err(why)) => call.refuse(&why),
                Err(_) => call.refuse("it is stopping"),
            }
        });
    }
}
