//! Transfers the Raft leadership to another voter (Ongaro's dissertation, section 3.10).
//!
//! This code runs on the control core. It must not start the transfer through openraft. An openraft leader that starts
//! a transfer accepts no writes for the rest of the term, and needs a new election if the target never takes over.
//! Instead, this module sends the transfer request itself and blocks new entries for a bounded time. The leader keeps
//! leading until it sees a higher term.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use highwater_shards::ids::NodeId;
use openraft::async_runtime::WatchReceiver as _;
use tokio::time::{Instant, sleep, timeout};

use super::types::raft_id;
use super::wire::{self, TRANSFER_LEADER, TransferLeaderRequest};
use super::{AdminError, Raft};
use crate::network::AnyNetwork;
use highwater_net::{CallError, Class};

/// Polling interval while waiting for a new leader.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A function that asks a node to start an election immediately.
pub(super) type LeaderTransferFn =
    Box<dyn Fn(NodeId, &TransferLeaderRequest) -> LocalBoxFuture<'static, Result<Bytes, CallError>>>;

pub(super) fn request_over(net: AnyNetwork, deadline: Duration) -> LeaderTransferFn {
    Box::new(move |to, body| {
        let (net, body) = (net.clone(), wire::encode(TRANSFER_LEADER, body));
        Box::pin(async move { net.request(to, Class::Urgent, TRANSFER_LEADER, body, deadline).await })
    })
}

impl Raft {
    /// Transfers leadership to the given voter, and waits until that voter leads.
    ///
    /// If the voter starts no election, this node stays the leader. The transfer blocks proposals for at most twice
    /// `election_max` and the slack.
    ///
    /// # Errors
    /// Fails if this node is not the leader, or if the target is not a voter. Also fails if the target is unreachable,
    /// lags behind, or does not take over within `deadline`.
    pub async fn transfer_leader(&self, to: NodeId, deadline: Duration) -> Result<(), AdminError> {
        let status = self.leading_status()?;
        if status.learners.contains(&to) {
            return Err(AdminError::NotVoter(to));
        }
        if !status.voters.contains(&to) {
            return Err(AdminError::UnknownNode(to));
        }
        if to == self.0.node {
            return Ok(());
        }
        let (contact_timeout, not_ready) =
            (self.0.contact_timeout + self.slack(), |_| AdminError::NotReady(to));
        // Proposals go on during this first probe, so a dead or lagging voter does not delay them.
        timeout(contact_timeout, self.wait_until_ready(to, status.last_log)).await.map_err(not_ready)??;
        let hold = self.0.shared.transfer.lock().await;
        timeout(contact_timeout, self.wait_until_ready(to, None)).await.map_err(not_ready)??;
        let asked = Instant::now();
        let transferred = async {
            let first_try = async {
                self.request_election(to).await?;
                self.wait_until_leads(to, asked).await;
                Ok(())
            };
            if let Ok(outcome) = timeout(contact_timeout, first_try).await {
                return outcome;
            }
            drop(hold);
            self.wait_until_leads(to, asked).await;
            Ok(())
        };
        timeout(deadline + self.slack(), transferred).await.map_err(|_| AdminError::NotTransferred(to))?
    }

    /// Waits until `node` is alive and caught up. It must answer a fresh heartbeat, and have the log up to index
    /// `last`. If `last` is `None`, it must have the whole log, including entries appended meanwhile.
    async fn wait_until_ready(&self, node: NodeId, last: Option<u64>) -> Result<(), AdminError> {
        let asked = Instant::now();
        let mut metrics = self.0.group.metrics();
        self.0.group.trigger().heartbeat().await.map_err(|error| AdminError::Ended(error.to_string()))?;
        loop {
            drop(metrics.borrow_and_update());
            let status = self.leading_status()?;
            let answered = status.silent.get(&node).is_some_and(|silent| *silent <= asked.elapsed());
            let matched = status.progress.get(&node).and_then(|progress| progress.matched);
            if answered && matched >= last.or(status.last_log) {
                return Ok(());
            }
            metrics.changed().await.map_err(|_| AdminError::Ended("its tasks have ended".into()))?;
        }
    }

    /// Asks `to` to start an election. Fails only if `to` refuses. A missing response is not an error, because the
    /// request may still have arrived.
    async fn request_election(&self, to: NodeId) -> Result<(), AdminError> {
        let body = {
            let metrics = self.0.group.metrics();
            let metrics = metrics.borrow_watched();
            let matched = metrics.replication.as_ref().and_then(|all| *all.get(&raft_id(to))?);
            TransferLeaderRequest::new(metrics.vote.into(), raft_id(to), matched.map(Into::into))
        };
        let answer = (self.0.request_transfer)(to, &body).await;
        match answer.map(|bytes| wire::decode_answer::<TransferLeaderRequest>(TRANSFER_LEADER, &bytes)) {
            Ok(Ok(Err(_))) => Err(AdminError::NotReady(to)),
            _ => Ok(()),
        }
    }

    async fn wait_until_leads(&self, to: NodeId, asked: Instant) {
        loop {
            let status = self.status();
            // If this node's disk is too full to store the new term, it hears the new leader but cannot follow it.
            let spoke = status.predecessor.is_some_and(|(node, ago)| node == to && ago <= asked.elapsed());
            if spoke || status.leader == Some(to) {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
