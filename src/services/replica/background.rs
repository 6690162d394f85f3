//! What a replica begins by itself: the leader fires timers, ships output, asks for snapshots, trims the logs and raises
//! the version. A follower reports its snapshots.
//!
//! The state says what is due, and only an applied entry ends such work. So a new leader finds its predecessor's work, and
//! any attempt may be repeated.

use std::time::Duration;

use highwater_metadata::slots::is_internal;
use highwater_metadata::topic_name;
use highwater_shards::ids::{NodeId, Offset};
use highwater_shards::mail::{Answer, Op, PartitionError};
use highwater_shards::time::Instant;

use super::peers::status_in;
use super::{
    BackgroundWork, OPERATION_TIMEOUT, Output, PushLevel, ServiceContext, ServiceOpPurpose, ServiceOpTarget,
    ServicePhase, ServiceReplica, WorkAttempt, append, offset_of,
};
use crate::outbox::ServiceOutbox;
use crate::wire::{
    EmitRefusal, ITEMS_MAX, OutboxTarget, RefusedShipment, ServiceEntry, ServiceRequest, ServiceResponse,
};

/// An attempt without an answer is repeated after this long, because its target may have a new leader.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY: Duration = Duration::from_millis(10);
const LONG_BACKOFF: Duration = Duration::from_millis(500);
/// The longest sleep before a timer, so that a step of the node's clock is noticed.
const SLEEP_MS_MAX: u64 = 1000;
/// A record whose step is further ahead of the node's clock gets the clock's time.
const AHEAD_MS_MAX: i64 = 60_000;

impl<C> ServiceReplica<C> {
    pub(super) fn drive_background_work(&mut self, cx: ServiceContext<'_>) -> Option<Instant> {
        let applied = self.status.applied;
        self.attempts.retain(|_, busy| busy.until > cx.now && busy.past.is_none_or(|past| applied <= past));
        if let Some(saved) = self.unreported.filter(|_| self.is_free(&BackgroundWork::Report)) {
            let report = Op::Call(ServiceRequest::Saved(saved).encode(&[]));
            self.begin(
                cx,
                BackgroundWork::Report,
                [(ServiceOpTarget::Partition(self.turn.index), report)],
                None,
            );
        }
        let timer = if self.role.leads && self.is_current { self.lead(cx) } else { None };
        let others = [timer, self.serve_polls(cx), self.seek_successor(cx)];
        while let Some((caller, response)) = self.polls.responses.pop() {
            self.respond(caller, &response);
        }
        // Work that has failed and is not begun again has become needless.
        if !self.last_errors.is_empty() {
            self.last_errors
                .retain(|work, _| work.as_ref().is_none_or(|work| self.attempts.contains_key(work)));
        }
        self.attempts.values().map(|busy| busy.until).chain(others.into_iter().flatten()).min()
    }

    /// Answers polls, logs what they show, and has the service told of dead addresses.
    fn serve_polls(&mut self, cx: ServiceContext<'_>) -> Option<Instant> {
        let mut channels = None;
        if let ServicePhase::Applying(state) = &mut self.phase {
            let all = &mut state.own.effects.extension.as_mut()?.channels;
            while let Some(id) = all.changed.pop_first() {
                self.polls.serve(cx.now, id, all);
            }
            channels = Some(&*all);
        }
        if !self.role.leads || !self.is_current {
            return None;
        }
        let is_due = self.polls.due(channels).is_some_and(|due| due <= cx.now);
        let swept = is_due.then(|| self.polls.sweep(cx.now, self.program.address_timeout, channels));
        let due = self.polls.due(channels);
        if let Some(channels) =
            channels.filter(|of| !of.dead.is_empty() && !self.attempts.contains_key(&BackgroundWork::Closed))
        {
            let dead = Vec::from_iter(channels.dead.iter().take(ITEMS_MAX).map(|address| address.to_bytes()));
            self.end_with_values(cx, BackgroundWork::Closed, ServiceEntry::Closed, &dead);
        }
        if let Some(entry) = swept.flatten().filter(|_| self.is_free(&BackgroundWork::Channels)) {
            self.end_with(cx, BackgroundWork::Channels, entry);
        }
        due
    }

    /// Fails until the newer kinds of entries may be logged, and asks the cluster for that if it can.
    pub(super) fn require_feature_level(&mut self, cx: ServiceContext<'_>) -> Result<(), &'static str> {
        match self.role.level {
            PushLevel::Reached => Ok(()),
            PushLevel::Unsupported => Err("this needs feature level 12; upgrade all nodes"),
            PushLevel::Supported => {
                if self.is_free(&BackgroundWork::RaiseLevel) {
                    let ticket = self.new_ticket();
                    self.outputs.push_back(Output::RaiseLevel(ticket));
                    self.attempts.insert(
                        BackgroundWork::RaiseLevel,
                        WorkAttempt::new(cx.now + ATTEMPT_TIMEOUT, Vec::new()),
                    );
                }
                Err("the cluster is raising its feature level")
            }
        }
    }

    pub(super) fn is_free(&self, work: &BackgroundWork) -> bool {
        !self.attempts.contains_key(work)
    }

    /// Returns when the next timer is due.
    fn lead(&mut self, cx: ServiceContext<'_>) -> Option<Instant> {
        let own = &self.state()?.own;
        let has_output = |outbox: &ServiceOutbox| outbox.first().is_some();
        let partitions = own
            .effects
            .partitions
            .iter()
            .filter(|of| has_output(of.1))
            .map(|of| OutboxTarget::Partition(*of.0));
        let topics = own
            .effects
            .topics
            .iter()
            .filter(|of| has_output(of.1))
            .map(|of| OutboxTarget::Topic(of.0.clone()));
        let targets: Vec<_> = partitions.chain(topics).collect();
        let threshold = self.program.snapshot_bytes.max(own.reported.map_or(0, |saved| saved.bytes));
        let wants_mark = own.bytes_since_mark >= threshold;
        let untrimmed = own.snapshot.filter(|snapshot| snapshot.mark > self.trimmed_below);

        targets.into_iter().for_each(|to| self.ship(cx, to));
        if wants_mark
            && self.is_free(&BackgroundWork::Mark)
            && let Some(node) = self.snapshot_node()
        {
            self.end_with(cx, BackgroundWork::Mark, ServiceEntry::Mark(node.0));
        }
        if let Some(snapshot) = untrimmed.filter(|_| self.is_free(&BackgroundWork::Trim)) {
            // The log goes first. Once its start is on disk, no crash can leave it too short for the snapshot.
            self.begin(
                cx,
                BackgroundWork::Trim,
                [(ServiceOpTarget::Own, trim(cx, snapshot.mark))],
                Some(ServiceEntry::Saved(snapshot)),
            );
        }
        self.choose_version(cx);
        self.fire_timers(cx)
    }

    fn fire_timers(&mut self, cx: ServiceContext<'_>) -> Option<Instant> {
        let effects = &self.state().filter(|_| self.is_free(&BackgroundWork::Timers))?.own.effects;
        let time_ms = self.clock.time_ms(cx);
        let (first_ms, _) = effects.timers.iter().next()?;
        if first_ms > time_ms {
            return Some(cx.now + Duration::from_millis(first_ms.abs_diff(time_ms).min(SLEEP_MS_MAX)));
        }
        let due = effects.timers.iter().take_while(|(at_ms, _)| *at_ms <= time_ms).take(ITEMS_MAX);
        let ids: Vec<_> = due.map(|(_, id)| id.to_le_bytes()).collect();
        self.end_with_values(cx, BackgroundWork::Timers, ServiceEntry::Timers, &ids);
        None
    }

    /// Returns the node that is to store the next snapshot. The last replica is the least likely to be elected meanwhile,
    /// and the others take turns if it fails.
    pub(super) fn snapshot_node(&self) -> Option<NodeId> {
        let failures = self.state().map_or(0, |state| state.own.marks as usize);
        let follower = self.role.in_sync.iter().rev().cycle().nth(failures % self.role.in_sync.len().max(1));
        follower.copied().or(self.role.others.is_empty().then_some(self.node))
    }

    fn ship(&mut self, cx: ServiceContext<'_>, to: OutboxTarget) {
        let (work, source) = (BackgroundWork::Ship(to.clone()), self.turn.index);
        let Some(state) = self.state().filter(|_| self.is_free(&work)) else { return };
        let effects = &state.own.effects;
        let name = match &to {
            OutboxTarget::Topic(name) => name,
            OutboxTarget::Partition(index) => {
                let outbox = &effects.partitions[index];
                let sizes = (self.role.level == PushLevel::Reached).then_some(self.program.sizes);
                let request = ServiceRequest::Messages(source, outbox.number);
                let step = (
                    ServiceOpTarget::Partition(*index),
                    Op::Call(request.encode_typed(sizes, outbox.first().unwrap_or_default())),
                );
                return self.begin(
                    cx,
                    work,
                    [step],
                    Some(ServiceEntry::Shipped { to, number: outbox.number, partitions: 0 }),
                );
            }
        };
        let outbox = &effects.topics[name];
        let (number, producer) = (outbox.number, outbox.producer());
        let mut refused =
            Box::new(RefusedShipment { topic: name.clone(), number, producer, batches: [].into() });
        let Some(partitions) = (cx.partitions_of)(name) else {
            if topic_name::check(name).is_err() || is_internal(name) {
                refused.batches.insert(0, EmitRefusal::BadName);
                return self.end_refused(cx, work, refused);
            }
            return self.put_off(
                cx,
                work,
                LONG_BACKOFF,
                "there is no ordinary topic of this name; create it",
            );
        };
        if outbox.route.as_ref().is_none_or(|route| route.sequences.len() > partitions as usize) {
            return self.reroute(cx, to, number);
        }
        // The topic recognises a repetition by its sequence numbers alone.
        let is_restamped = self.restamped.contains_key(name);
        let timestamp =
            |time_ms| if is_restamped || time_ms > cx.wall_ms + AHEAD_MS_MAX { cx.wall_ms } else { time_ms };
        let step = |(index, batch)| (ServiceOpTarget::Topic(name.clone(), index), append(cx, batch));
        let steps =
            Vec::from_iter(outbox.batches(source, effects.epoch(name), timestamp).into_iter().map(step));
        self.begin(cx, work.clone(), steps, Some(ServiceEntry::Shipped { to, number, partitions }));
        self.attempts.entry(work).and_modify(|busy| busy.refused = Some(refused));
    }

    fn end_refused(&mut self, cx: ServiceContext<'_>, work: BackgroundWork, shipment: Box<RefusedShipment>) {
        match self.require_feature_level(cx) {
            Ok(()) => self.end_with(cx, work, ServiceEntry::Refused(shipment)),
            Err(why) => {
                self.put_off(cx, work, LONG_BACKOFF, &format!("it has to split a refused batch, and {why}"))
            }
        }
    }

    /// Asks for a producer id: the first for a topic, or another because the topic has lost records or was made anew.
    fn reroute(&mut self, cx: ServiceContext<'_>, to: OutboxTarget, number: u64) {
        let (OutboxTarget::Topic(name), ServicePhase::Applying(state)) = (&to, &mut self.phase) else {
            return;
        };
        let old = state.own.effects.outbox(&to).and_then(|outbox| outbox.producer());
        let Some(partitions) = (cx.partitions_of)(name) else { return };
        let (ticket, work) = (self.new_ticket(), BackgroundWork::Ship(to.clone()));
        let route = ServiceEntry::Route { to, number, old, producer: 0, partitions };
        self.tasks.insert(ticket, ServiceOpPurpose::Step(work.clone(), ServiceOpTarget::Own, Some(route)));
        self.attempts.insert(work, WorkAttempt::new(cx.now + ATTEMPT_TIMEOUT, vec![ticket]));
        self.outputs.push_back(Output::NewProducer(ticket));
    }

    /// Handles the outcome of an [`Output::NewProducer`].
    pub fn on_producer(&mut self, cx: ServiceContext<'_>, ticket: u32, id: Result<u64, String>) {
        let Some(ServiceOpPurpose::Step(work, _, Some(mut entry))) = self.tasks.remove(&ticket) else {
            return;
        };
        match (id, &mut entry) {
            (Ok(id), ServiceEntry::Route { producer, .. }) => {
                *producer = id;
                self.end_with(cx, work, entry);
            }
            (id, _) => self.put_off(cx, work, LONG_BACKOFF, &id.err().unwrap_or_default()),
        }
    }

    pub(super) fn begin(
        &mut self,
        cx: ServiceContext<'_>,
        work: BackgroundWork,
        steps: impl IntoIterator<Item = (ServiceOpTarget, Op)>,
        then: Option<ServiceEntry>,
    ) {
        let run = |(place, op): (ServiceOpTarget, Op)| {
            self.run(place.clone(), op, ServiceOpPurpose::Step(work.clone(), place, then.clone()))
        };
        let waiting: Vec<u32> = steps.into_iter().map(run).collect();
        match then {
            Some(entry) if waiting.is_empty() => self.end_with(cx, work, entry),
            _ => _ = self.attempts.insert(work, WorkAttempt::new(cx.now + ATTEMPT_TIMEOUT, waiting)),
        }
    }

    pub(super) fn end_with(&mut self, cx: ServiceContext<'_>, work: BackgroundWork, entry: ServiceEntry) {
        self.end_with_values::<0>(cx, work, entry, &[]);
    }

    fn end_with_values<const N: usize>(
        &mut self,
        cx: ServiceContext<'_>,
        work: BackgroundWork,
        entry: ServiceEntry,
        values: &[[u8; N]],
    ) {
        let records = values.iter().map(|value| (Some(&value[..]), false));
        let batch = self.head(entry).encode(self.clock.time_ms(cx), (N + 4) * values.len(), records);
        let waiting =
            vec![self.run(ServiceOpTarget::Own, append(cx, batch), ServiceOpPurpose::Logged(work.clone()))];
        self.attempts.insert(work, WorkAttempt::new(cx.now + OPERATION_TIMEOUT, waiting));
    }

    fn put_off(&mut self, cx: ServiceContext<'_>, work: BackgroundWork, time: Duration, why: &str) {
        let what = match &work {
            BackgroundWork::Ship(OutboxTarget::Topic(name)) => format!("emit to {name:?}"),
            BackgroundWork::Ship(OutboxTarget::Partition(index)) => format!("send to its partition {index}"),
            BackgroundWork::Trim => "trim its logs".into(),
            BackgroundWork::Upgrade => format!("go on to version {}", self.program.version),
            _ => "append to its log".into(),
        };
        if work != BackgroundWork::Report {
            self.last_errors.insert(Some(work.clone()), format!("{self} cannot {what} yet: {why}"));
        }
        self.attempts.insert(work, WorkAttempt::new(cx.now + time, Vec::new()));
    }

    pub(super) fn on_logged(
        &mut self,
        cx: ServiceContext<'_>,
        ticket: u32,
        work: BackgroundWork,
        answer: &Answer,
    ) {
        let Some(busy) = self.attempts.get_mut(&work).filter(|busy| busy.waiting == [ticket]) else { return };
        match offset_of(answer) {
            Ok(offset) => {
                busy.past = Some(offset);
                self.last_errors.remove(&Some(work));
            }
            Err(why) => self.put_off(cx, work, RETRY, &why),
        }
    }

    pub(super) fn on_step(
        &mut self,
        cx: ServiceContext<'_>,
        ticket: u32,
        work: BackgroundWork,
        place: ServiceOpTarget,
        then: Option<ServiceEntry>,
        answer: Answer,
    ) {
        let Some(busy) = self.attempts.get_mut(&work).filter(|busy| busy.waiting.contains(&ticket)) else {
            return;
        };
        busy.waiting.retain(|other| *other != ticket);
        let is_last = busy.waiting.is_empty();
        let mut outcome = check(&answer);
        match (place, &answer) {
            (ServiceOpTarget::Node(node, _), _) if work == BackgroundWork::HandOver => {
                return self.on_standby(cx, node, status_in(&answer).as_deref(), is_last);
            }
            (ServiceOpTarget::Node(node, _), _) => {
                let pause = if self.status.version == 0 { 5 * RETRY } else { LONG_BACKOFF };
                outcome = self.check_version(node, status_in(&answer).as_deref()).map_err(|why| (why, pause));
            }
            (ServiceOpTarget::Topic(name, index), Answer::Appended(appended)) => {
                let shipment = busy.refused.as_mut().expect("a shipment to a topic has this");
                match appended {
                    Err(PartitionError::OutOfOrderSequence) => {
                        let number = shipment.number;
                        return self.reroute(cx, OutboxTarget::Topic(name), number);
                    }
                    Err(PartitionError::InvalidTimestamp | PartitionError::TimestampTooOld) => {
                        self.restamped.insert(name, ());
                    }
                    Ok(_) if is_last => _ = self.restamped.remove(&name),
                    _ => {}
                }
                if let Some(why) = appended.err().and_then(permanent_refusal) {
                    shipment.batches.insert(index, why);
                    outcome = Ok(());
                }
                let is_over = is_last && outcome.is_ok();
                if let Some(shipment) = busy.refused.take_if(|of| is_over && !of.batches.is_empty()) {
                    return self.end_refused(cx, work, shipment);
                }
            }
            _ => {}
        }
        if let Err((why, time)) = outcome {
            return self.put_off(cx, work, time, &why);
        }
        match (&work, then) {
            _ if !is_last => {}
            (BackgroundWork::Trim, Some(ServiceEntry::Saved(snapshot))) => {
                let step = (ServiceOpTarget::Snapshots, trim(cx, snapshot.first.unwrap_or_default()));
                self.trimming_below = snapshot.mark;
                self.begin(cx, work, [step], None);
            }
            (_, Some(entry)) => self.end_with(cx, work, entry),
            (_, None) => {
                match work {
                    BackgroundWork::Trim => self.trimmed_below = self.trimming_below,
                    _ => self.unreported = None,
                }
                self.attempts.remove(&work);
                self.last_errors.remove(&Some(work));
            }
        }
    }
}

fn trim(cx: ServiceContext<'_>, before: u64) -> Op {
    Op::DeleteRecords { before: Some(Offset(before)), deadline: cx.now + OPERATION_TIMEOUT }
}

/// Returns the refusal, if the same batch would always get it.
fn permanent_refusal(error: PartitionError) -> Option<EmitRefusal> {
    match error {
        PartitionError::BatchTooLarge => Some(EmitRefusal::TooLarge),
        // Between nodes, both have one code.
        PartitionError::KeyMissing | PartitionError::InvalidBatch => Some(EmitRefusal::Invalid),
        _ => None,
    }
}

/// Fails with why a step has failed, and when to try again.
fn check(answer: &Answer) -> Result<(), (String, Duration)> {
    match answer {
        Answer::Called(Ok(response)) => match ServiceResponse::decode(response).0 {
            ServiceResponse::Again(why) => Err((why, RETRY)),
            ServiceResponse::Refused(why) | ServiceResponse::Stopped(why) => Err((why, LONG_BACKOFF)),
            _ => Ok(()),
        },
        Answer::Called(Err(error)) | Answer::Appended(Err(error)) | Answer::Deleted(Err(error)) => {
            Err((error.to_string(), if *error == PartitionError::NotLeader { RETRY } else { 5 * RETRY }))
        }
        _ => Ok(()),
    }
}
