//! The requests that wait for the metadata log, from their admission to their reply.
//!
//! This module runs on the control core and is pure.
//!
//! A request that changes nothing adds no command to the log. In a cluster, such a request still waits for a read
//! barrier, because this node's metadata may be stale. The barrier is any entry that this node proposes after the
//! request arrives. If there is nothing else to propose, the entry is empty. Once the entry commits, this node has
//! every change that was acknowledged before the request arrived.
//!
//! A client sees a reply only after all shards of this node have applied the request's change. To ensure this, the
//! control core waits for every shard except the client's own. The client's shard needs no wait, because it receives
//! the change before the reply and handles messages in order.

use std::collections::VecDeque;

use highwater_metadata::apply::Outcome;
use highwater_metadata::image::Image;
use highwater_metadata::placement::Placement;
use highwater_metadata::request::{MirrorRequest, Refusal, Reply, Request, Why};
use highwater_metadata::security::SecurityChange;
use highwater_metadata::topic_config::{REMOTE, TopicDefaults, is_tiered};
use highwater_shards::ids::{Map, NodeId, ProducerEpoch, Revision};
use rand_xoshiro::Xoshiro256PlusPlus;

use super::draft::{DraftEntry, Outcomes};
use super::outbox::{ControlTimer, Outbox, RequestNo, RequestSource};
use super::progress::ShardProgress;
use crate::limits::{REQUEST_TIMEOUT_MAX, REQUESTS_MAX};
use crate::plan::{PlanContext, PlannedCommand, RequestParams, RequestPlan};
use crate::producer_ids::ProducerIds;

#[derive(Debug, Default)]
pub(super) struct ControlRequests {
    /// The requests that are not answered yet; at most [`REQUESTS_MAX`].
    pending: Map<RequestNo, PendingControlRequest>,
    /// barrier <= next
    next: RequestNo,
    /// The local metadata is fresh enough to answer requests numbered below this value. Every change committed before
    /// those requests arrived has been applied.
    barrier: RequestNo,
    /// Pending requests that wait to be proposed in the next metadata log entry, in the order of their numbers.
    queue: VecDeque<RequestNo>,
    /// Requests that wait for a producer id.
    producer_id_requests: VecDeque<RequestNo>,
    /// Replies that are held back until the shards have applied a metadata change, each with the revision that contains
    /// the change. They are in the order of those revisions.
    held: Vec<(Revision, RequestNo, Reply)>,
}

#[derive(Debug)]
struct PendingControlRequest {
    requester: RequestSource,
    request: Request,
    /// The commands planned for the request; `None` until planning has begun.
    plan: Option<RequestPlan>,
}

/// What requests are planned with, besides the draft.
pub(super) struct PlanInputs<'a> {
    pub node: NodeId,
    pub defaults: &'a TopicDefaults,
    pub placement: &'a Placement,
    pub entropy: &'a mut Xoshiro256PlusPlus,
    pub metadata_bytes_max: usize,
    /// Whether this node leads a cluster of one, so that its metadata cannot be stale.
    pub is_alone: bool,
}

/// The requests that rely on one entry.
#[derive(Debug)]
pub(super) struct RequestBatch {
    parts: Vec<ProposedRequest>,
    /// The number of the first request to arrive after this log entry was built. Once the entry commits, the local
    /// metadata is fresh enough to answer all earlier requests.
    request_next: RequestNo,
}

impl RequestBatch {
    pub fn count(&self) -> usize {
        self.parts.len()
    }

    /// Whether the entry must be proposed even if it is empty.
    pub fn needs_barrier(&self) -> bool {
        self.parts.iter().any(|part| part.needs_barrier)
    }
}

/// A request that waits for a proposed metadata log entry to commit. The entry holds the request's commands, or the
/// request's answer assumes changes that the entry makes for others.
#[derive(Debug)]
struct ProposedRequest {
    no: RequestNo,
    /// Whether processing of this request began with an earlier metadata log entry.
    is_continued: bool,
    /// Whether the local metadata may be too stale to answer the request. If so, the request waits until the proposed
    /// log entry commits, which brings the metadata up to date.
    needs_barrier: bool,
    /// Maps command outcomes to the request's results. For example, `(3, [0, 1])` means that command 3 of the log entry
    /// decides the results for the request's first two topics.
    steps: Vec<(usize, Vec<usize>)>,
    /// The request's commands that were left out of the proposed log entry, because a dry run showed no change. Each is
    /// paired with the outcome of that dry run.
    held: Vec<(PlannedCommand, Outcome)>,
}

impl ControlRequests {
    pub fn pending(&self) -> usize {
        self.pending.len()
    }

    pub fn queued(&self) -> usize {
        self.queue.len()
    }

    pub fn waiting_for_producer_id(&self) -> usize {
        self.producer_id_requests.len()
    }

    pub fn request(&self, no: RequestNo) -> Option<&Request> {
        self.pending.get(&no).map(|asked| &asked.request)
    }

    /// Returns the refusal for a new request, if too many wait already.
    pub fn refusal_if_full(&self) -> Option<Refusal> {
        (self.pending.len() >= REQUESTS_MAX).then(|| {
            let words = format!("{REQUESTS_MAX} requests already wait for the control core: try again");
            Refusal::new(Why::TimedOut, words)
        })
    }

    pub fn admit(&mut self, requester: RequestSource, request: Request, out: &mut Outbox) {
        assert!(self.pending.len() < REQUESTS_MAX, "further requests are refused");
        let no = self.next;
        self.next.0 += 1;
        match request {
            Request::NewProducerId => self.producer_id_requests.push_back(no),
            _ => self.queue.push_back(no),
        }
        out.set_timer(
            ControlTimer::Request(no),
            RequestParams::of(&request).timeout.min(REQUEST_TIMEOUT_MAX),
        );
        self.pending.insert(no, PendingControlRequest { requester, request, plan: None });
    }

    pub fn assign_producer_ids(&mut self, ids: &mut ProducerIds, out: &mut Outbox) {
        while !self.producer_id_requests.is_empty()
            && let Some(id) = ids.take()
        {
            let no = self.producer_id_requests.pop_front().expect("it is not empty");
            self.answer(no, Reply::NewProducerId(Ok((id, ProducerEpoch(0)))), out);
        }
    }

    pub fn refuse_producer_id_requests(&mut self, refusal: &Refusal, out: &mut Outbox) {
        while let Some(no) = self.producer_id_requests.pop_front() {
            self.answer(no, Reply::NewProducerId(Err(refusal.clone())), out);
        }
    }

    /// Refuses the requests that wait for an entry or a producer id.
    pub fn refuse_waiting(&mut self, refusal: &Refusal, out: &mut Outbox) {
        while let Some(no) = self.queue.pop_front().or_else(|| self.producer_id_requests.pop_front()) {
            self.give_up(no, refusal, out);
        }
    }

    pub fn on_timeout(&mut self, no: RequestNo, out: &mut Outbox) {
        self.queue.retain(|waiting| *waiting != no);
        self.producer_id_requests.retain(|waiting| *waiting != no);
        let words = "the change did not complete in time; it may still take effect";
        self.give_up(no, &Refusal::new(Why::TimedOut, words), out);
    }

    /// Returns the batch of an entry that is being built, with no request in it yet.
    pub fn begin_batch(&self) -> RequestBatch {
        RequestBatch { parts: Vec::new(), request_next: self.next }
    }

    /// Adds the commands of queued requests to the entry being built, until it is full. Returns the replies to the
    /// requests that do not need the entry.
    pub fn fill_batch(
        &mut self,
        batch: &mut RequestBatch,
        draft: &mut DraftEntry,
        inputs: &mut PlanInputs<'_>,
    ) -> Vec<(RequestNo, Reply)> {
        let mut replies = Vec::new();
        while let Some(&no) = self.queue.front() {
            let is_continued = self.pending[&no].plan.is_some();
            let mut part = ProposedRequest {
                no,
                is_continued,
                needs_barrier: false,
                steps: Vec::new(),
                held: Vec::new(),
            };
            let taken_whole = self.take_request(draft, &mut part, inputs);
            let asked = self.pending.get_mut(&no).expect("what is queued was not answered");
            let is_complete = asked.plan.as_ref().is_some_and(RequestPlan::is_complete);
            let relies_on_entry = !draft.is_empty() || part.needs_barrier;
            if taken_whole {
                self.queue.pop_front();
            }
            if is_complete && !relies_on_entry {
                replies.push((no, asked.plan.take().expect("it is complete").reply()));
            } else if relies_on_entry {
                batch.parts.push(part);
            }
            if !taken_whole {
                break;
            }
        }
        replies
    }

    /// Adds a request's commands to the entry being built. Returns `false` if some have to wait for the next entry.
    fn take_request(
        &mut self,
        draft: &mut DraftEntry,
        part: &mut ProposedRequest,
        inputs: &mut PlanInputs<'_>,
    ) -> bool {
        let asked = self.pending.get_mut(&part.no).expect("what is queued was not answered");
        let may_be_stale = !inputs.is_alone && part.no >= self.barrier && !is_auto_retried(&asked.request);
        let mut context = PlanContext {
            image: draft.image(),
            defaults: inputs.defaults,
            placement: inputs.placement,
            entropy: inputs.entropy,
            node: inputs.node,
        };
        let plan = asked.plan.get_or_insert_with(|| {
            let mut plan = RequestPlan::new(&asked.request, &mut context);
            plan.check_memory(&asked.request, &context, inputs.metadata_bytes_max);
            if !draft.is_empty() {
                plan.mark_tentative();
            }
            plan
        });
        let trusts_image = plan.params.validate_only
            || plan.has_results()
            || changes_copy(&asked.request)
            || needs_buckets(&asked.request, draft.image());
        if may_be_stale && trusts_image {
            (asked.plan, part.needs_barrier) = (None, true);
            return false;
        }
        if plan.params.validate_only {
            let mut image = draft.image().clone();
            while let Some(step) = plan.take_step() {
                let (_, outcome) = image.try_out(&step.command);
                plan.fill(&step.slots, outcome);
            }
            return true;
        }
        while let Some(step) = plan.next_step() {
            if !draft.has_room(step) {
                return false;
            }
            let (changes, outcome) = draft.try_step(step);
            if changes.is_empty() && may_be_stale {
                part.needs_barrier = true;
                if part.steps.is_empty() {
                    asked.plan = None;
                }
                return false;
            }
            let step = plan.take_step().expect("it was just seen");
            if changes.is_empty() {
                if draft.is_empty() {
                    plan.fill(&step.slots, outcome);
                } else {
                    part.held.push((step, outcome));
                }
                continue;
            }
            part.steps.push(draft.add_step(step, outcome));
        }
        true
    }

    /// Gives the requests of a committed entry their results. Returns the replies to those that are complete.
    pub fn on_committed(&mut self, batch: RequestBatch, outcomes: &mut Outcomes) -> Vec<(RequestNo, Reply)> {
        assert!(batch.request_next >= self.barrier, "entries commit in the order in which they were built");
        self.barrier = batch.request_next;
        let (mut replies, mut again) = (Vec::new(), Vec::new());
        for ProposedRequest { no, is_continued, steps, held, .. } in batch.parts {
            let Some(asked) = self.pending.get_mut(&no) else { continue };
            let Some(plan) = &mut asked.plan else { continue };
            let is_begun = is_continued || !steps.is_empty();
            for (at, slots) in steps {
                plan.fill(&slots, outcomes.take(at));
            }
            if outcomes.are_as_predicted() {
                plan.confirm();
                for (step, outcome) in held {
                    plan.fill(&step.slots, outcome);
                }
            } else if is_begun {
                let words = "another metadata change was committed first: try again";
                plan.retract(&Refusal::new(Why::NoController, words));
                plan.put_back(held);
                again.push(no);
            } else {
                asked.plan = None;
                again.push(no);
                continue;
            }
            if plan.is_complete() {
                again.retain(|waiting| *waiting != no);
                // A refusal can complete the request before its remaining parts were proposed.
                if self.queue.front() == Some(&no) {
                    self.queue.pop_front();
                }
                let reply = asked.plan.take().expect("it was just seen").reply();
                replies.push((no, reply));
            }
        }
        self.requeue(again);
        replies
    }

    /// Refuses the requests that had commands in a failed entry or needed its barrier, and queues the others again.
    pub fn on_failed(&mut self, batch: RequestBatch, refusal: &Refusal, out: &mut Outbox) {
        let mut again = Vec::new();
        for ProposedRequest { no, is_continued, needs_barrier, steps, held } in batch.parts {
            if !steps.is_empty() || needs_barrier {
                self.queue.retain(|waiting| *waiting != no);
                self.give_up(no, refusal, out);
            } else if let Some(asked) = self.pending.get_mut(&no) {
                // The expected outcomes relied on an entry that was never committed.
                match asked.plan.as_mut().filter(|_| is_continued) {
                    Some(plan) => plan.put_back(held),
                    None => asked.plan = None,
                }
                again.push(no);
            }
        }
        self.requeue(again);
    }

    /// Puts requests back at the front of the queue, in their order.
    fn requeue(&mut self, again: Vec<RequestNo>) {
        if again.is_empty() {
            return;
        }
        assert!(again.is_sorted(), "requests are taken from the queue in order");
        self.queue.retain(|no| again.binary_search(no).is_err());
        for no in again.into_iter().rev() {
            self.queue.push_front(no);
        }
    }

    /// Answers the request once the shards have applied `revision`. `serving` is their progress, or `None` if the node
    /// does not serve: the reply then waits for [`Self::release_replies`].
    pub fn answer_once_applied(
        &mut self,
        no: RequestNo,
        reply: Reply,
        revision: Revision,
        serving: Option<&ShardProgress>,
        out: &mut Outbox,
    ) {
        if !self.pending.contains_key(&no) {
            return;
        }
        if serving.is_some_and(|shards| self.is_applied(no, revision, shards)) {
            return self.answer(no, reply, out);
        }
        assert!(self.held.last().is_none_or(|(last, ..)| *last <= revision), "the metadata never goes back");
        self.held.push((revision, no, reply));
    }

    /// Sends the replies whose changes the shards have applied.
    pub fn release_replies(&mut self, shards: &ShardProgress, out: &mut Outbox) {
        let mut held = std::mem::take(&mut self.held);
        let is_due =
            |(revision, no, _): &mut (Revision, RequestNo, Reply)| self.is_applied(*no, *revision, shards);
        let due: Vec<_> = held.extract_if(.., is_due).collect();
        self.held = held;
        for (_, no, reply) in due {
            self.answer(no, reply, out);
        }
    }

    /// Whether all shards have applied metadata `revision`, so that the reply to request `no` may be sent.
    ///
    /// The shard that forwarded the request is exempt. That shard receives the metadata before the reply, and handles
    /// them in order.
    fn is_applied(&self, no: RequestNo, revision: Revision, shards: &ShardProgress) -> bool {
        let own = match self.pending.get(&no).map(|asked| asked.requester) {
            Some(RequestSource::Session { shard, .. }) => Some(shard),
            Some(RequestSource::Local(_)) => None,
            // Nobody waits for the answer any more.
            None => return true,
        };
        shards.is_applied(revision, own)
    }

    /// Answers the request now. Each of its items (such as a topic) that has no result yet fails with `refusal`.
    fn give_up(&mut self, no: RequestNo, refusal: &Refusal, out: &mut Outbox) {
        let Some(asked) = self.pending.get_mut(&no) else { return };
        let reply = match asked.plan.take() {
            Some(mut plan) => {
                plan.give_up(refusal);
                plan.reply()
            }
            None => RequestPlan::refused(&asked.request, refusal),
        };
        self.answer(no, reply, out);
    }

    /// Answers the request, unless it has timed out.
    pub fn answer(&mut self, no: RequestNo, reply: Reply, out: &mut Outbox) {
        if let Some(asked) = self.pending.remove(&no) {
            out.cancel_timer(ControlTimer::Request(no));
            out.reply(asked.requester, reply);
        }
    }
}

/// Whether a mirror changes a topic. Below feature level 16, only the plan checks that the topic is still copied: the
/// commands are like a client's, so a promoted topic takes them.
fn changes_copy(request: &Request) -> bool {
    matches!(request, Request::Mirror(asked)
        if matches!(**asked, MirrorRequest::Grow(_) | MirrorRequest::Configure(_)))
}

/// Whether the request may give nodes tiered partitions. Only the plan checks that those nodes have the bucket.
fn needs_buckets(request: &Request, image: &Image) -> bool {
    match request {
        Request::CreateTopics { topics, .. } => {
            topics.iter().flat_map(|topic| &topic.config).any(|(key, _)| key == REMOTE)
        }
        Request::CreatePartitions { topics, .. } => {
            topics.iter().filter_map(|more| image.topic(&more.topic)).any(|topic| is_tiered(&topic.config))
        }
        Request::AlterConfigs { resources, .. } => {
            resources.iter().flat_map(|resource| &resource.changes).any(|change| change.key == REMOTE)
        }
        _ => false,
    }
}

/// Whether this kind of request is retried automatically until it succeeds.
///
/// A retry corrects a stale answer, so such requests skip the check for stale metadata. That check would add a metadata
/// log entry for every retry.
fn is_auto_retried(request: &Request) -> bool {
    match request {
        Request::CreateTopics { topics, .. } => topics.iter().all(|topic| topic.automatic),
        Request::Security(changes) => matches!(changes[..], [SecurityChange::FirstUser { .. }]),
        _ => false,
    }
}
