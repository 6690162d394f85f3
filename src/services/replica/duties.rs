//! What a replica begins by itself: the leader fires timers, ships output, asks for snapshots, trims the logs and raises
//! the version. A follower reports its snapshots.
//!
//! The state says what is due, and only an applied entry ends a duty. So a new leader finds its predecessor's work, and
//! any attempt may be repeated.

use std::time::Duration;

use highwater_shards::ids::{NodeId, Offset};
use highwater_shards::mail::{Answer, Op, PartitionError};
use highwater_shards::time::Instant;

use super::{Busy, Context, Duty, OPERATION_MAX, Output, Phase, Place, Replica, Task, append, offset_of};
use crate::outbox::Outbox;
use crate::wire::{Entry, ITEMS_MAX, Request, Response, Target};

/// An attempt without an answer is repeated after this long, because its target may have a new leader.
const ATTEMPT_MAX: Duration = Duration::from_secs(2);
const RETRY: Duration = Duration::from_millis(10);
const RETRY_SLOWLY: Duration = Duration::from_millis(500);
/// The longest sleep before a timer, so that a step of the node's clock is noticed.
const SLEEP_MS_MAX: u64 = 1000;

impl<C> Replica<C> {
    pub(super) fn do_duties(&mut self, cx: Context<'_>) -> Option<Instant> {
        let applied = self.status.applied;
        self.duties.retain(|_, busy| busy.until > cx.now && busy.past.is_none_or(|past| applied <= past));
        if let Some(saved) = self.unreported.filter(|_| self.is_free(&Duty::Report)) {
            let report = Op::Call(Request::Saved(saved).encode(&[]));
            self.begin(cx, Duty::Report, [(Place::Partition(self.turn.index), report)], None);
        }
        let timer = if self.role.leads && self.is_current { self.lead(cx) } else { None };
        self.duties.values().map(|busy| busy.until).chain(timer).min()
    }

    fn is_free(&self, duty: &Duty) -> bool {
        !self.duties.contains_key(duty)
    }

    /// Returns when the next timer is due.
    fn lead(&mut self, cx: Context<'_>) -> Option<Instant> {
        let own = &self.state()?.own;
        let has_output = |outbox: &Outbox| outbox.first().is_some();
        let partitions =
            own.books.partitions.iter().filter(|of| has_output(of.1)).map(|of| Target::Partition(*of.0));
        let topics =
            own.books.topics.iter().filter(|of| has_output(of.1)).map(|of| Target::Topic(of.0.clone()));
        let targets: Vec<_> = partitions.chain(topics).collect();
        let threshold = self.program.snapshot_bytes.max(own.reported.map_or(0, |saved| saved.bytes));
        let (wants_mark, version) = (own.bytes_since_mark >= threshold, own.books.version);
        let untrimmed = own.snapshot.filter(|snapshot| snapshot.mark > self.trimmed_below);

        targets.into_iter().for_each(|to| self.ship(cx, to));
        if wants_mark
            && self.is_free(&Duty::Mark)
            && let Some(node) = self.storer()
        {
            self.end_with(cx, Duty::Mark, Entry::Mark(node.0));
        }
        if let Some(snapshot) = untrimmed.filter(|_| self.is_free(&Duty::Trim)) {
            // The log goes first. Once its start is on disk, no crash can leave it too short for the snapshot.
            self.begin(cx, Duty::Trim, [(Place::Own, trim(cx, snapshot.mark))], Some(Entry::Saved(snapshot)));
        }
        if (1..self.program.version).contains(&version) && self.is_free(&Duty::Upgrade) {
            let ask = |node: &NodeId| (Place::Node(*node), Op::Call(Request::Describe.encode(&[])));
            let steps: Vec<_> = self.role.others.iter().map(ask).collect();
            self.begin(cx, Duty::Upgrade, steps, Some(Entry::Version(self.program.version)));
        }
        self.fire_timers(cx)
    }

    fn fire_timers(&mut self, cx: Context<'_>) -> Option<Instant> {
        let books = &self.state().filter(|_| self.is_free(&Duty::Timers))?.own.books;
        let time_ms = cx.wall_ms.max(books.time_ms);
        let (first_ms, _) = books.timers.iter().next()?;
        if first_ms > time_ms {
            return Some(cx.now + Duration::from_millis(first_ms.abs_diff(time_ms).min(SLEEP_MS_MAX)));
        }
        let due = books.timers.iter().take_while(|(at_ms, _)| *at_ms <= time_ms).take(ITEMS_MAX);
        let ids: Vec<_> = due.map(|(_, id)| id.to_le_bytes()).collect();
        let batch =
            self.head(Entry::Timers).encode(time_ms, 12 * ids.len(), ids.iter().map(|id| Some(&id[..])));
        let ticket = self.run(Place::Own, append(cx, batch), Task::Logged(Duty::Timers));
        self.duties
            .insert(Duty::Timers, Busy { until: cx.now + OPERATION_MAX, past: None, waiting: vec![ticket] });
        None
    }

    /// Returns the node that is to store the next snapshot. The last replica is the least likely to be elected meanwhile,
    /// and the others take turns if it fails.
    pub(super) fn storer(&self) -> Option<NodeId> {
        let failures = self.state().map_or(0, |state| state.own.marks as usize);
        let follower = self.role.in_sync.iter().rev().cycle().nth(failures % self.role.in_sync.len().max(1));
        follower.copied().or(self.role.others.is_empty().then_some(self.node))
    }

    fn ship(&mut self, cx: Context<'_>, to: Target) {
        let (duty, source) = (Duty::Ship(to.clone()), self.turn.index);
        let (true, Phase::Applying(state)) = (self.is_free(&duty), &mut self.phase) else { return };
        let Some(outbox) = state.own.books.outbox(&to) else { return };
        let number = outbox.number;
        let (steps, partitions) = match &to {
            Target::Partition(index) => {
                let request = Request::Messages(source, number).encode(outbox.first().unwrap_or_default());
                (vec![(Place::Partition(*index), Op::Call(request))], 0)
            }
            Target::Topic(name) => {
                let Some(partitions) = (cx.partitions_of)(name) else {
                    return self.put_off(
                        cx,
                        duty,
                        RETRY_SLOWLY,
                        "there is no ordinary topic of this name; create it",
                    );
                };
                if outbox.route.as_ref().is_none_or(|route| route.sequences.len() > partitions as usize) {
                    return self.reroute(cx, to, number);
                }
                let step = |(index, batch)| (Place::Topic(name.clone(), index), append(cx, batch));
                (outbox.batches(source).into_iter().map(step).collect(), partitions)
            }
        };
        self.begin(cx, duty, steps, Some(Entry::Shipped { to, number, partitions }));
    }

    /// Asks for a producer id: the first for a topic, or another because the topic has lost records or was made anew.
    fn reroute(&mut self, cx: Context<'_>, to: Target, number: u64) {
        let (Target::Topic(name), Phase::Applying(state)) = (&to, &mut self.phase) else { return };
        let old =
            state.own.books.outbox(&to).and_then(|outbox| outbox.route.as_ref()).map(|route| route.producer);
        let Some(partitions) = (cx.partitions_of)(name) else { return };
        let (ticket, duty) = (self.new_ticket(), Duty::Ship(to.clone()));
        let route = Entry::Route { to, number, old, producer: 0, partitions };
        self.tasks.insert(ticket, Task::Step(duty.clone(), Some(route)));
        self.duties.insert(duty, Busy { until: cx.now + ATTEMPT_MAX, past: None, waiting: vec![ticket] });
        self.outputs.push_back(Output::NewProducer(ticket));
    }

    /// Handles the outcome of an [`Output::NewProducer`].
    pub fn on_producer(&mut self, cx: Context<'_>, ticket: u32, id: Result<u64, String>) {
        let Some(Task::Step(duty, Some(mut entry))) = self.tasks.remove(&ticket) else { return };
        match (id, &mut entry) {
            (Ok(id), Entry::Route { producer, .. }) => {
                *producer = id;
                self.end_with(cx, duty, entry);
            }
            (id, _) => self.put_off(cx, duty, RETRY_SLOWLY, &id.err().unwrap_or_default()),
        }
    }

    fn begin(
        &mut self,
        cx: Context<'_>,
        duty: Duty,
        steps: impl IntoIterator<Item = (Place, Op)>,
        then: Option<Entry>,
    ) {
        let run = |(place, op)| self.run(place, op, Task::Step(duty.clone(), then.clone()));
        let waiting: Vec<u32> = steps.into_iter().map(run).collect();
        match then {
            Some(entry) if waiting.is_empty() => self.end_with(cx, duty, entry),
            _ => _ = self.duties.insert(duty, Busy { until: cx.now + ATTEMPT_MAX, past: None, waiting }),
        }
    }

    fn end_with(&mut self, cx: Context<'_>, duty: Duty, entry: Entry) {
        let waiting = vec![self.log(cx, entry, Task::Logged(duty.clone()))];
        self.duties.insert(duty, Busy { until: cx.now + OPERATION_MAX, past: None, waiting });
    }

    fn put_off(&mut self, cx: Context<'_>, duty: Duty, time: Duration, why: &str) {
        let what = match &duty {
            Duty::Ship(Target::Topic(name)) => format!("emit to {name:?}"),
            Duty::Ship(Target::Partition(index)) => format!("send to its partition {index}"),
            Duty::Trim => "trim its logs".into(),
            Duty::Upgrade => format!("go on to version {}", self.program.version),
            Duty::Timers | Duty::Mark | Duty::Report => "append to its log".into(),
        };
        if duty != Duty::Report {
            self.obstacles.insert(Some(duty.clone()), format!("{self} cannot {what} yet: {why}"));
        }
        self.duties.insert(duty, Busy { until: cx.now + time, past: None, waiting: Vec::new() });
    }

    pub(super) fn on_logged(&mut self, cx: Context<'_>, ticket: u32, duty: Duty, answer: &Answer) {
        let Some(busy) = self.duties.get_mut(&duty).filter(|busy| busy.waiting == [ticket]) else { return };
        match offset_of(answer) {
            Ok(offset) => {
                busy.past = Some(offset);
                self.obstacles.remove(&Some(duty));
            }
            Err(why) => self.put_off(cx, duty, RETRY, &why),
        }
    }

    pub(super) fn on_step(
        &mut self,
        cx: Context<'_>,
        ticket: u32,
        duty: Duty,
        then: Option<Entry>,
        answer: Answer,
    ) {
        let Some(busy) = self.duties.get_mut(&duty).filter(|busy| busy.waiting.contains(&ticket)) else {
            return;
        };
        busy.waiting.retain(|other| *other != ticket);
        let is_last = busy.waiting.is_empty();
        if let (
            Answer::Appended(Err(PartitionError::OutOfOrderSequence)),
            Some(Entry::Shipped { to, number, .. }),
        ) = (&answer, &then)
        {
            return self.reroute(cx, to.clone(), *number);
        }
        if let Some((why, time)) = failure(answer, self.program.version) {
            return self.put_off(cx, duty, time, &why);
        }
        match (&duty, then) {
            _ if !is_last => {}
            (Duty::Trim, Some(Entry::Saved(snapshot))) => {
                let step = (Place::Snapshots, trim(cx, snapshot.first.unwrap_or_default()));
                self.trimming_below = snapshot.mark;
                self.begin(cx, duty, [step], None);
            }
            (_, Some(entry)) => self.end_with(cx, duty, entry),
            (_, None) => {
                match duty {
                    Duty::Trim => self.trimmed_below = self.trimming_below,
                    _ => self.unreported = None,
                }
                self.duties.remove(&duty);
                self.obstacles.remove(&Some(duty));
            }
        }
    }
}

fn trim(cx: Context<'_>, before: u64) -> Op {
    Op::DeleteRecords { before: Some(Offset(before)), deadline: cx.now + OPERATION_MAX }
}

/// Returns why a step has failed, and when to try again. `version` is what another replica's program must have.
fn failure(answer: Answer, version: u32) -> Option<(String, Duration)> {
    match answer {
        Answer::Called(Ok(response)) => match Response::decode(&response).0 {
            Response::Status(status) if status.program_version < version => {
                Some(("a replica still has an older program".into(), RETRY_SLOWLY))
            }
            Response::Again(why) => Some((why, RETRY)),
            Response::Refused(why) | Response::Stopped(why) => Some((why, RETRY_SLOWLY)),
            _ => None,
        },
        Answer::Called(Err(error)) | Answer::Appended(Err(error)) | Answer::Deleted(Err(error)) => {
            Some((error.to_string(), if error == PartitionError::NotLeader { RETRY } else { 5 * RETRY }))
        }
        _ => None,
    }
}
