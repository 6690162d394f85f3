//! Moves replicas between the shards of this node, one at a time; [`highwater_shards::handoff`] has the steps.
//!
//! This module runs on the control core and is pure. A handoff and a change of the partition's metadata never overlap:
//! a change cancels a handoff that is not decided yet, and waits for one that is.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use highwater_shards::handoff::{Handoff, HandoffCommand, HandoffNote, HandoffReport, Position};
use highwater_shards::ids::{PartitionId, ShardId};
use highwater_shards::mail::FromControl;
use highwater_shards::marks::{self, RareBranch};
use highwater_shards::time::Instant;

use super::{Control, ControlPhase, ControlTimer};
use crate::io::{LocalId, Output};
use crate::reservations::Reservations;
use crate::shard_balancer::{CHECK_INTERVAL, ShardBalancer};
use highwater_metadata::image::Image;

/// How long a move is tried, unless a reservation demands it.
const RETRY_TIME_MAX: Duration = Duration::from_secs(20);
/// The pause after a refusal, and after one that is tried for ever.
const RETRY: Duration = Duration::from_millis(100);
const SLOW_RETRY_DELAY: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct HandoffQueue {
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
        Self { balancer: ShardBalancer::new(shards), requests: VecDeque::new(), current: None, number: 0 }
    }

    /// Whether the shards must not hear of changes now, because it is open which of them has the partition.
    pub fn blocks_publications(&self) -> bool {
        self.current.as_ref().is_some_and(|current| {
            matches!(current.step, HandoffProgress::Deciding | HandoffProgress::InTransit(_))
        })
    }
}

fn allows(reservations: &Reservations, image: &Image, partition: PartitionId, shard: ShardId) -> bool {
    image
        .topic_by_id(partition.topic)
        .is_some_and(|topic| reservations.allows(&topic.name, partition.index, shard))
}

impl Control {
    /// Keeps shards for chosen topics.
    #[doc(hidden)]
    #[must_use]
    pub fn with_reservations(self, reservations: Reservations) -> Self {
        Self { reservations, ..self }
    }

    fn command(&mut self, shard: ShardId, handoff: Handoff, command: HandoffCommand) {
        self.outputs.push_back(Output::ToShard { shard, message: FromControl::Handoff(handoff, command) });
    }

    fn request(
        &mut self,
        (partition, to): (PartitionId, ShardId),
        requester: Option<LocalId>,
        until: Option<Instant>,
    ) {
        let why = "other moves or changes came first";
        self.handoffs.requests.push_back(HandoffRequest {
            partition,
            to,
            requester,
            not_before: self.now,
            until,
            why,
        });
    }

    pub(super) fn on_move(&mut self, id: LocalId, partition: PartitionId, to: ShardId) {
        let last = self.config.shards - 1;
        let why = if to.0 > last {
            format!("node {} has the cores 0 to {last}", self.node())
        } else if self.image.local_shard(partition).is_none() {
            format!("node {} has no replica of it", self.node())
        } else if !allows(&self.reservations, &self.image, partition, to) {
            format!("`cores.reserved` of node {} does not let it run on core {to}", self.node())
        } else if self.stop.is_some() {
            "the node is stopping".to_owned()
        } else {
            return self.request((partition, to), Some(id), Some(self.now + RETRY_TIME_MAX));
        };
        self.outputs.push_back(Output::Moved { id, result: Err(why) });
    }

    /// Moves the partitions that the reservations have displaced since the last start.
    pub(super) fn enforce_reservations(&mut self) {
        if !self.reservations.is_empty() {
            for wanted in self.load.misplaced(&self.image, &self.reservations) {
                self.request(wanted, None, None);
            }
        }
    }

    pub(super) fn balance_shards(&mut self) {
        let (image, reservations) = (&self.image, &self.reservations);
        let may = |id, from, to| image.local_shard(id) == Some(from) && allows(reservations, image, id, to);
        let moves = self.handoffs.balancer.look(self.now, may);
        if self.handoffs.current.is_none()
            && self.handoffs.requests.iter().all(|request| request.until.is_none())
        {
            moves.into_iter().for_each(|wanted| self.request(wanted, None, Some(self.now + RETRY_TIME_MAX)));
        }
    }

    fn finish_handoff_request(&mut self, request: &HandoffRequest, result: Result<(), &str>) {
        if let Err(why) = result {
            tracing::debug!("{} stays on its core: {why}", request.partition);
        }
        self.outputs
            .extend(request.requester.map(|id| Output::Moved { id, result: result.map_err(str::to_owned) }));
    }

    /// Begins the next handoff, if none is under way.
    pub(super) fn begin_handoff(&mut self) {
        let mut left = self.handoffs.requests.len();
        while left > 0 && self.handoffs.current.is_none() && self.phase == ControlPhase::Serving {
            left -= 1;
            let request = self.handoffs.requests.pop_front().expect("they were counted");
            let (partition, to) = (request.partition, request.to);
            match self.image.local_shard(partition) {
                None => self.finish_handoff_request(&request, Err("the node no longer has a replica of it")),
                Some(from) if from == to => self.finish_handoff_request(&request, Ok(())),
                Some(_) if request.until.is_some_and(|until| until <= self.now) => {
                    self.finish_handoff_request(&request, Err(request.why))
                }
                Some(from) if request.not_before <= self.now && self.is_at_rest(partition) => {
                    self.handoffs.number += 1;
                    let handoff = Handoff::new(self.handoffs.number, partition, (from, to));
                    self.command(to, handoff, HandoffCommand::Expect);
                    self.handoffs.current =
                        Some(ActiveHandoff { handoff, request, step: HandoffProgress::Expecting });
                }
                Some(_) => {
                    self.timers
                        .set_at_latest(ControlTimer::HandoffRetry, request.not_before.max(self.now + RETRY));
                    self.handoffs.requests.push_back(request);
                }
            }
        }
    }

    fn is_at_rest(&self, partition: PartitionId) -> bool {
        self.arrivals.is_settled(partition) && !self.publications.has_unsent_change(partition)
    }

    /// Gives up the current handoff if it is not decided and concerns a partition that `is_affected`.
    pub(super) fn cancel_handoff(&mut self, why: &'static str, is_affected: impl Fn(PartitionId) -> bool) {
        let is_open = |current: &mut ActiveHandoff| {
            matches!(
                current.step,
                HandoffProgress::Expecting | HandoffProgress::Preparing(_) | HandoffProgress::Sealed(_)
            ) && is_affected(current.handoff.partition)
        };
        let Some(ActiveHandoff { handoff, request, .. }) = self.handoffs.current.take_if(is_open) else {
            return;
        };
        self.command(handoff.from, handoff, HandoffCommand::Cancel);
        let not_before = self.now + if request.until.is_some() { RETRY } else { SLOW_RETRY_DELAY };
        self.timers.set_at_latest(ControlTimer::HandoffRetry, not_before);
        self.handoffs.requests.push_back(HandoffRequest { not_before, why, ..request });
    }

    pub(super) fn stop_handoffs(&mut self) {
        self.cancel_handoff("", |_| true);
        for request in std::mem::take(&mut self.handoffs.requests) {
            self.finish_handoff_request(&request, Err("the node is stopping"));
        }
    }

    pub(super) fn on_report(&mut self, shard: ShardId, report: HandoffReport) {
        let number = match report {
            HandoffReport::Load(load) => {
                self.handoffs.balancer.on_load(self.now, shard, load);
                return self.timers.set_at_latest(ControlTimer::BalanceShards, self.now + CHECK_INTERVAL);
            }
            HandoffReport::Stored(partition, since) => {
                self.arrivals.on_stored(partition, shard, since, self.image.local_shard(partition).is_some());
                self.send_publications();
                return self.begin_handoff();
            }
            HandoffReport::Expecting(number, _)
            | HandoffReport::Sealed(number, _)
            | HandoffReport::Refused(number, _)
            | HandoffReport::Arrived(number)
            | HandoffReport::Rerouted(number) => number,
        };
        let Some(current) = self.handoffs.current.as_mut().filter(|of| of.handoff.number == number) else {
            return;
        };
        let handoff = current.handoff;
        match (report, &mut current.step) {
            (HandoffReport::Refused(_, why), _) => self.cancel_handoff(why, |_| true),
            (HandoffReport::Expecting(_, since), HandoffProgress::Expecting) => {
                current.step = HandoffProgress::Preparing(since);
                self.command(handoff.from, handoff, HandoffCommand::Prepare(since));
            }
            (HandoffReport::Sealed(_, state), HandoffProgress::Preparing(since)) => {
                let mut arrival = HandoffNote::new(handoff.to, *since);
                (arrival.from, arrival.state) = (Some(handoff.from), Some(state));
                current.step = HandoffProgress::Sealed(arrival);
                self.send_publications();
            }
            (HandoffReport::Arrived(_), HandoffProgress::InTransit(held)) => {
                self.outputs.extend(std::mem::take(held));
                current.step = HandoffProgress::Rerouting(self.config.shards);
                self.on_arrived(handoff);
            }
            (HandoffReport::Rerouted(_), HandoffProgress::Rerouting(left @ 2..)) => *left -= 1,
            (HandoffReport::Rerouted(_), HandoffProgress::Rerouting(_)) => {
                let ActiveHandoff { request, .. } = self.handoffs.current.take().expect("it was just seen");
                self.finish_handoff_request(&request, Ok(()));
            }
            (report, step) => unreachable!("{report:?} does not follow {step:?}"),
        }
        self.begin_handoff();
    }

    /// Returns the new placement of a sealed replica, and notes its arrival. Writing both decides the handoff.
    pub(super) fn decide_handoff(&mut self) -> Option<(PartitionId, ShardId)> {
        let current = self.handoffs.current.as_mut()?;
        let (HandoffProgress::Sealed(arrival), Handoff { partition, to, .. }) =
            (&current.step, current.handoff)
        else {
            return None;
        };
        if self.publications.has_unsent_change(partition) {
            self.cancel_handoff("its replicas or settings keep changing", |_| true);
            return None;
        }
        self.arrivals.insert(partition, arrival.clone());
        marks::reach(RareBranch::HandoffDeciding);
        current.step = HandoffProgress::Deciding;
        Some((partition, to))
    }

    pub(super) fn on_handoff_decided(&mut self) {
        let current = self.handoffs.current.as_mut().expect("a decided handoff is not cancelled");
        let handoff = current.handoff;
        current.step = HandoffProgress::InTransit(Vec::new());
        self.command(handoff.from, handoff, HandoffCommand::Leave);
    }

    fn on_arrived(&mut self, handoff: Handoff) {
        let Handoff { partition, from, to, .. } = handoff;
        if self.image.local_shard(partition).is_some() {
            let old = self.image.clone();
            self.image.put_local_shard(partition, to);
            self.load.recount(partition, &old, &self.image);
        }
        self.arrivals.on_arrived(partition, to);
        let view = self.publications.replace(partition, (from, to));
        let topic = view.topic_by_id(partition.topic).map_or("", |topic| &topic.name);
        tracing::debug!("{topic}/{} has moved from core {from} to core {to}", partition.index);
        for shard in self.shard_ids() {
            let message = FromControl::Placed(handoff, Arc::clone(&view));
            self.outputs.push_back(Output::ToShard { shard, message });
        }
        self.handoffs.balancer.on_moved(self.now, partition);
        self.send_publications();
    }

    /// Addresses a message about a partition to its present shard, or keeps it while that is changing.
    pub(super) fn route_to_current_shard(&mut self, mut output: Output) -> Option<Output> {
        if let Output::ToShard {
            shard,
            message: FromControl::Op { partition, .. } | FromControl::IsrRefused { partition, .. },
        } = &mut output
            && self.handoffs.number > 0
        {
            if let Some(ActiveHandoff { handoff, step: HandoffProgress::InTransit(held), .. }) =
                &mut self.handoffs.current
                && handoff.partition == *partition
            {
                held.push(output);
                return None;
            }
            *shard = self.image.local_shard(*partition).unwrap_or(*shard);
        }
        Some(output)
    }
}
