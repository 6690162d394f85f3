//! Sends this node's proposals to the leader, with retries.
//!
//! A single task sends the proposals, one at a time. Each proposal has a unique id (its tag), so that retries can be
//! deduplicated. A proposal succeeds when this node applies it.
//!
//! A proposal fails if no leader accepts it within the [`PROPOSAL_TIMEOUT`] timeout. In two cases, the retries never stop:
//!
//! - An attempt may have reached a leader's log, so the proposal could still commit.
//! - The proposal registers this node, which cannot serve until it is registered.
//!
//! The control core's proposal to remove a node or to give up its disk is sent only while this node leads, and in one
//! term. It names only the node's id, which a new node may have by the time that a leader which was cut off comes back.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use highwater_shards::ids::NodeId;
use openraft::async_runtime::WatchReceiver as _;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::RaftGroup;
use super::metrics::RaftCounters;
use super::owner::OwnerEvent;
use super::serve::answer_of;
use super::state::{LocalProposal, RaftShared};
use super::types::{Payload, Tag, node_id};
use super::wire::{self, Propose, ProposeAnswer};
use crate::network::AnyNetwork;
use highwater_control::ProposalId;
use highwater_metadata::command::{Command, Entry};
use highwater_net::{CallError, Class};

/// How long a proposal is retried while no leader accepts it.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay between two attempts to send a proposal.
const RETRY: Duration = Duration::from_millis(100);
/// The first delay after a refusal, which doubles up to [`RETRY`]. A new leader refuses until its first round trip.
const REFUSED_BACKOFF: Duration = Duration::from_millis(5);
/// How long to wait for the leader's answer, which comes once the leader has applied the proposal.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before resending a proposal that the leader has confirmed, but that this node has not applied yet. A proposal
/// is complete only when this node has applied it. Resending is safe, because duplicates are ignored.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);
const DEPOSED: &str = "the metadata leader has just changed";

/// For how long a proposal is sent again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Retries {
    Usual,
    /// Until a leader accepts it, however long that takes.
    Forever,
    /// Only in the current term, which this node must lead.
    WithinTerm,
}

impl Retries {
    pub fn of(entry: &Entry) -> Self {
        let registers = entry.commands.iter().any(|command| matches!(command, Command::RegisterNode(_)));
        if registers { Self::Forever } else { Self::Usual }
    }

    pub fn for_control(entry: &Entry) -> Self {
        let ends_a_node = |it: &Command| matches!(it, Command::RemoveNode { .. } | Command::LoseDisk { .. });
        if entry.commands.iter().any(ends_a_node) { Self::WithinTerm } else { Self::of(entry) }
    }
}

/// A proposal queued behind the proposal in flight.
pub(super) struct QueuedProposal {
    pub proposal: ProposalId,
    pub body: Bytes,
    pub retries: Retries,
    pub since: std::time::Instant,
}

pub(super) struct Proposer {
    pub node: NodeId,
    pub group: RaftGroup,
    pub net: AnyNetwork,
    pub shared: Rc<RaftShared>,
    pub counters: RaftCounters,
}

/// The result of one attempt to send a proposal.
enum ProposeOutcome {
    /// A leader has applied the proposal.
    Applied,
    /// It is unknown whether the proposal is in a log.
    Unknown,
    /// This attempt did not add the proposal to any node's log. The string says why.
    NotTaken(String),
    /// Nothing was sent, because the proposal is bound to this term, which is over.
    TermOver(u64),
}

impl Proposer {
    pub async fn run(self, mut proposal_queue: mpsc::Receiver<QueuedProposal>) {
        while let Some(queued) = proposal_queue.recv().await {
            let tag = self.shared.incarnation.next();
            *self.shared.in_flight.borrow_mut() =
                Some(LocalProposal { tag, proposal: queued.proposal, since: queued.since });
            self.settle(tag, queued).await;
        }
    }

    async fn settle(&self, tag: Tag, queued: QueuedProposal) {
        let payload = Payload::Entry { tag: Some(tag), body: queued.body };
        let until = Instant::now() + PROPOSAL_TIMEOUT;
        let (mut in_doubt, mut after_refusal) = (false, REFUSED_BACKOFF);
        let (term, leader) = self.leadership();
        let own_term = (queued.retries == Retries::WithinTerm).then_some(term);
        if own_term.is_some() && leader != Some(self.node) {
            return self.fail(DEPOSED.into()).await;
        }
        for attempt in 0.. {
            if attempt > 0 {
                self.counters.count(|stats| stats.proposals_repeated += 1);
            }
            let attempt = tokio::select! {
                biased;
                () = self.shared.in_flight_applied.notified() => return,
                attempt = self.attempt(&payload, own_term) => attempt,
            };
            let pause = match attempt {
                ProposeOutcome::Applied => {
                    in_doubt = true;
                    APPLY_TIMEOUT
                }
                ProposeOutcome::Unknown => {
                    in_doubt = true;
                    RETRY
                }
                ProposeOutcome::NotTaken(reason) => {
                    if !in_doubt && queued.retries != Retries::Forever && Instant::now() >= until {
                        return self.fail(reason).await;
                    }
                    let next = RETRY.min(after_refusal * 2);
                    std::mem::replace(&mut after_refusal, next)
                }
                ProposeOutcome::TermOver(term) if in_doubt && self.may_still_apply(term) => RETRY,
                ProposeOutcome::TermOver(_) => return self.fail(DEPOSED.into()).await,
            };
            tokio::select! {
                biased;
                () = self.shared.in_flight_applied.notified() => return,
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Returns the current term, and its leader if that is known.
    fn leadership(&self) -> (u64, Option<NodeId>) {
        let metrics = self.group.metrics();
        let metrics = metrics.borrow_watched();
        (metrics.current_term, metrics.current_leader.and_then(node_id))
    }

    /// Whether the proposal in flight may yet succeed, if it was appended only in `term`. Terms never fall along a log.
    fn may_still_apply(&self, term: u64) -> bool {
        // A snapshot takes the proposal before it reports that.
        self.shared.in_flight.borrow().is_none()
            || self.shared.machine.borrow().applied.is_none_or(|id| id.leader_id.term <= term)
    }

    async fn fail(&self, reason: String) {
        let in_flight =
            self.shared.in_flight.borrow_mut().take().expect("nobody else takes one that was not applied");
        self.counters.count(|stats| stats.proposals_failed += 1);
        let failed = OwnerEvent::ProposalFailed { proposal: in_flight.proposal, reason };
        // If the control loop has ended, nobody waits for this event.
        let _ = self.shared.owner.tell(failed).await;
    }

    /// Waits until this node learns of a leader other than `leader`. This lets the caller abandon a pending call to a
    /// deposed leader, which may never respond.
    async fn wait_for_other_leader(&self, leader: NodeId) {
        let mut metrics = self.group.server_metrics();
        loop {
            let leads = metrics.borrow_and_update().current_leader.and_then(node_id);
            if leads.is_some_and(|leads| leads != leader) {
                return;
            }
            if metrics.changed().await.is_err() {
                // The group has ended, which an event reports.
                std::future::pending::<()>().await;
            }
        }
    }

    async fn attempt(&self, payload: &Payload, own_term: Option<u64>) -> ProposeOutcome {
        self.shared.wait_for_transfer().await;
        let (term, leader) = self.leadership();
        if let Some(over) = own_term.filter(|own| *own != term) {
            return ProposeOutcome::TermOver(over);
        }
        let answer = match leader {
            None => return ProposeOutcome::NotTaken("no leader of the metadata is known".into()),
            Some(leader) if leader == self.node => match self.group.client_write(payload.clone()).await {
                Ok(_) => ProposeAnswer::Applied,
                Err(error) => answer_of(error),
            },
            Some(leader) => {
                let body = wire::encode(wire::PROPOSE, &Propose(payload.clone()));
                let answer = tokio::select! {
                    biased;
                    answer = self.net.request(leader, Class::Append, wire::PROPOSE, body, FORWARD_TIMEOUT) => answer,
                    () = self.wait_for_other_leader(leader) => return ProposeOutcome::Unknown,
                };
                match answer {
                    Ok(bytes) => match wire::decode_answer::<Propose>(wire::PROPOSE, &bytes) {
                        Ok(answer) => answer,
                        Err(_) => ProposeAnswer::Unknown,
                    },
                    Err(
                        error @ (CallError::TooLarge { .. } | CallError::Full | CallError::Rejected { .. }),
                    ) => ProposeAnswer::NotTaken(error.to_string()),
                    Err(_) => ProposeAnswer::Unknown,
                }
            }
        };
        match answer {
            ProposeAnswer::Applied => ProposeOutcome::Applied,
            ProposeAnswer::Unknown => ProposeOutcome::Unknown,
            ProposeAnswer::NotTaken(reason) => ProposeOutcome::NotTaken(reason),
            ProposeAnswer::NotLeader(_) => ProposeOutcome::NotTaken(
                "there is no metadata leader that a majority of the voters follows".into(),
            ),
        }
    }
}
