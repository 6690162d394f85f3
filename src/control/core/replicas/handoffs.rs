//! Moves replicas between the shards of this node, one at a time; [`highwater_shards::handoff`] has the steps.
//!
//! This module runs on the control core and is pure. A handoff and a change of the partition's metadata never overlap:
//! a change cancels a handoff that is not decided yet, and waits for one that is.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use highwater_metadata::image::Image;
use highwater_shards::handoff::{Handoff, HandoffCommand, HandoffNote, Load, Position};
use highwater_shards::ids::{PartitionId, ShardId};
use highwater_shards::mail::FromControl;
use highwater_shards::marks::{self, RareBranch};
use highwater_shards::time::Instant;

use crate::core::outbox::{ControlTimer, Outbox};
use crate::io::{LocalId, Output};
use crate::shard_balancer::{CHECK_INTERVAL, ShardBalancer};

/// How long a move is tried, unless a reservation demands it.
const RETRY_TIME_MAX: Duration = Duration::from_secs(20);
/// The pause after a refusal, and after one that is tried for ever.
const RETRY: Duration = Duration::from_millis(100);
const SLOW_RETRY_DELAY: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct HandoffQueue {
    shards: u16,
    balancer: ShardBalancer,
    requests: VecDeque<HandoffRequest>,
    current: Option<ActiveHandoff>,
    number: u64,
}

#[derive(Debug)]
struct HandoffRequest {
    partition: PartitionId,
    to: ShardId,
    requester: Option<LocalId>,
    not_before: Instant,
    until: Option<Instant>,
    /// Why the partition has not moved so far.
    why: &'static str,
}

#[derive(Debug)]
struct ActiveHandoff {
    handoff: Handoff,
    request: HandoffRequest,
    step: HandoffProgress,
}

#[derive(Debug)]
enum HandoffProgress {
    Expecting,
    Preparing(Position),
    /// The note waits for its turn to be written.
    Sealed(HandoffNote),
    Deciding,
    /// The replica is on its way, and the control core's own messages for it wait.
    InTransit(Vec<Output>),
    /// This many shards have yet to send their requests the new way.
    Rerouting(u16),
}

impl HandoffQueue {
    pub fn new(shards: u16) -> Self {
        Self {
            shards,
            balancer: ShardBalancer::new(shards),
            requests: VecDeque::new(),
            current: None,
            number: 0,
        }
    }

    /// Whether the shards must not hear of changes now, because it is open which of them has the partition.
    pub fn blocks_publications(&self) -> bool {
        self.current.as_ref().is_some_and(|current| {
            matches!(current.step, HandoffProgress::Deciding | HandoffProgress::InTransit(_))
        })
    }

    /// Whether `number` names the handoff under way. Reports about a cancelled one may still arrive.
    pub fn is_current(&self, number: u64) -> bool {
        self.current.as_ref().is_some_and(|current| current.handoff.number == number)
    }

    /// Queues a move that is given up if it takes too long.
    pub fn request(&mut self, now: Instant, wanted: (PartitionId, ShardId), requester: Option<LocalId>) {
        self.push(now, wanted, requester, Some(now + RETRY_TIME_MAX));
    }

    /// Queues a move that is tried until it succeeds.
    pub fn demand(&mut self, now: Instant, wanted: (PartitionId, ShardId)) {
        self.push(now, wanted, None, None);
    }

    fn push(
        &mut self,
        now: Instant,
        (partition, to): (PartitionId, ShardId),
        requester: Option<LocalId>,
        until: Option<Instant>,
    ) {
        assert!(to.0 < self.shards, "a replica moves to a shard that exists");
        let why = "other moves or changes came first";
        self.requests.push_back(HandoffRequest { partition, to, requester, not_before: now, until, why });
    }

    pub fn on_load(&mut self, shard: ShardId, load: Load, out: &mut Outbox) {
        self.balancer.on_load(out.now(), shard, load);
        out.set_timer_at_latest(ControlTimer::BalanceShards, out.now() + CHECK_INTERVAL);
    }

    /// Queues the moves that even out the shards' load. `may` says whether a partition can go from one shard to another.
    pub fn balance(&mut self, now: Instant, may: impl Fn(PartitionId, ShardId, ShardId) -> bool) {
        let moves = self.balancer.look(now, may);
        if self.current.is_none() && self.requests.iter().all(|request| request.until.is_none()) {
            moves.into_iter().for_each(|wanted| self.request(now, wanted, None));
        }
    }

    /// Begins the next handoff of a partition that `is_at_rest`, if none is under way.
    pub fn begin(&mut self, image: &Image, is_at_rest: impl Fn(PartitionId) -> bool, out: &mut Outbox) {
        let (now, mut left) = (out.now(), self.requests.len());
        while left > 0 && self.current.is_none() {
            left -= 1;
            let request = self.requests.pop_front().expect("they were counted");
            let (partition, to) = (request.partition, request.to);
            match image.local_shard(partition) {
                None => request.finish(Err("the node no longer has a replica of it"), out),
                Some(from) if from == to => request.finish(Ok(()), out),
                Some(_) if request.until.is_some_and(|until| until <= now) => {
                    request.finish(Err(request.why), out)
                }
                Some(from) if request.not_before <= now && is_at_rest(partition) => {
                    self.number += 1;
                    let handoff = Handoff::new(self.number, partition, (from, to));
                    out.send(to, FromControl::Handoff(handoff, HandoffCommand::Expect));
                    self.current = Some(ActiveHandoff { handoff, request, step: HandoffProgress::Expecting });
                }
                Some(_) => {
                    out.set_timer_at_latest(ControlTimer::HandoffRetry, request.not_before.max(now + RETRY));
                    self.requests.push_back(request);
                }
            }
        }
    }

    /// Gives up the current handoff if it is not decided and concerns a partition that `is_affected`.
    pub fn cancel(&mut self, why: &'static str, is_affected: impl Fn(PartitionId) -> bool, out: &mut Outbox) {
        let is_open = |current: &mut ActiveHandoff| {
            matches!(
                current.step,
                HandoffProgress::Expecting | HandoffProgress::Preparing(_) | HandoffProgress::Sealed(_)
            ) && is_affected(current.handoff.partition)
        };
        let Some(ActiveHandoff { handoff, request, .. }) = self.current.take_if(is_open) else {
            return;
        };
        out.send(handoff.from, FromControl::Handoff(handoff, HandoffCommand::Cancel));
        let not_before = out.now() + if request.until.is_some() { RETRY } else { SLOW_RETRY_DELAY };
        out.set_timer_at_latest(ControlTimer::HandoffRetry, not_before);
        self.requests.push_back(HandoffRequest { not_before, why, ..request });
    }

    pub fn stop(&mut self, out: &mut Outbox) {
        self.cancel("", |_| true, out);
        for request in std::mem::take(&mut self.requests) {
            request.finish(Err("the node is stopping"), out);
        }
    }

    pub fn on_expecting(&mut self, since: Position, out: &mut Outbox) {
        let ActiveHandoff { handoff, step, .. } = self.current();
        assert!(matches!(step, HandoffProgress::Expecting), "the new shard reports again in {step:?}");
        *step = HandoffProgress::Preparing(since);
        out.send(handoff.from, FromControl::Handoff(*handoff, HandoffCommand::Prepare(since)));
    }

    pub fn on_sealed(&mut self, state: Bytes) {
        let ActiveHandoff { handoff, step, .. } = self.current();
        let HandoffProgress::Preparing(since) = step else { unreachable!("a log is sealed in {step:?}") };
        let mut arrival = HandoffNote::new(handoff.to, *since);
        (arrival.from, arrival.state) = (Some(handoff.from), Some(state));
        *step = HandoffProgress::Sealed(arrival);
    }

    /// Returns the partition whose handoff waits for [`Self::decide`].
    pub fn sealed(&self) -> Option<PartitionId> {
        let current = self.current.as_ref()?;
        matches!(current.step, HandoffProgress::Sealed(_)).then_some(current.handoff.partition)
    }

    /// Returns the note of the sealed replica's arrival. From now on the handoff cannot be cancelled.
    pub fn decide(&mut self) -> HandoffNote {
        marks::reach(RareBranch::HandoffDeciding);
        match std::mem::replace(&mut self.current().step, HandoffProgress::Deciding) {
            HandoffProgress::Sealed(arrival) => arrival,
            step => unreachable!("a handoff is decided in {step:?}"),
        }
    }

    /// Lets the replica leave, now that its new placement is durable.
    pub fn on_decided(&mut self, out: &mut Outbox) {
        let ActiveHandoff { handoff, step, .. } = self.current();
        assert!(matches!(step, HandoffProgress::Deciding), "a decision is stored in {step:?}");
        *step = HandoffProgress::InTransit(Vec::new());
        out.send(handoff.from, FromControl::Handoff(*handoff, HandoffCommand::Leave));
    }

    /// Releases the messages that have waited for the replica, and returns its handoff.
    pub fn on_arrived(&mut self, out: &mut Outbox) -> Handoff {
        let rerouting = HandoffProgress::Rerouting(self.shards);
        let current = self.current();
        match std::mem::replace(&mut current.step, rerouting) {
            HandoffProgress::InTransit(held) => held.into_iter().for_each(|output| out.push(output)),
            step => unreachable!("a replica arrives in {step:?}"),
        }
        let handoff = current.handoff;
        self.balancer.on_moved(out.now(), handoff.partition);
        handoff
    }

    pub fn on_rerouted(&mut self, out: &mut Outbox) {
        let ActiveHandoff { request, step, .. } = self.current();
        let HandoffProgress::Rerouting(left) = step else { unreachable!("a shard reroutes in {step:?}") };
        *left -= 1;
        if *left == 0 {
            request.finish(Ok(()), out);
            self.current = None;
        }
    }

    fn current(&mut self) -> &mut ActiveHandoff {
        self.current.as_mut().expect("a handoff is under way")
    }

    /// Addresses a message about a partition to its present shard, or keeps it while that is changing.
    pub fn route(&mut self, mut output: Output, image: &Image) -> Option<Output> {
        if let Output::ToShard {
            shard,
            message: FromControl::Op { partition, .. } | FromControl::IsrRefused { partition, .. },
        } = &mut output
            && self.number > 0
        {
            if let Some(ActiveHandoff { handoff, step: HandoffProgress::InTransit(held), .. }) =
                &mut self.current
                && handoff.partition == *partition
            {
                held.push(output);
                return None;
            }
            *shard = image.local_shard(*partition).unwrap_or(*shard);
        }
        Some(output)
    }
}

impl HandoffRequest {
    fn finish(&self, result: Result<(), &str>, out: &mut Outbox) {
        if let Err(why) = result {
            tracing::debug!("{} stays on its core: {why}", self.partition);
        }
        if let Some(id) = self.requester {
            out.push(Output::Moved { id, result: result.map_err(str::to_owned) });
        }
    }
}
