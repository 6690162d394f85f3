//! Stops programs in good order while their handles have work under way, and starts them again.
//!
//! Each stop has handles of its own, beside those of the program's other clients. Their records go to partition 0 and
//! their transactions to partition 1, so that a transaction which stays open hides no record.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{join, join_all, try_join};
use highwater::api::{Delivery, Group, GroupEvent, Producer, Record, Records, Transaction};
use highwater::metadata::groups::request::{GroupReply, GroupRequest};
use highwater::metadata::request::{Reply, Request};
use highwater::{ErrorKind, Outcome, Reason, Result};
use highwater_shards::ids::LeaderEpoch;

use super::STOP;
use super::logs::{self, Label};
use super::program::{PASSING, Program};
use super::programs::Programs;
use crate::cluster::apps::env::{MS, TaskEnv};
use crate::net::index_of;
use crate::world::{Intervention, SimFault};

const TOPIC: &str = "stops";
/// The bound of a stop that sets none.
const USUAL_BOUND_MS: u32 = 10_000;

pub struct Stops {
    env: Rc<TaskEnv>,
    programs: Rc<Programs>,
    /// The records that were acknowledged, and those that a stop has refused.
    is_stored: RefCell<BTreeMap<Label, bool>>,
}

impl Stops {
    pub fn new(env: &Rc<TaskEnv>, programs: &Rc<Programs>) -> Rc<Self> {
        Rc::new(Self { env: Rc::clone(env), programs: Rc::clone(programs), is_stored: RefCell::default() })
    }

    pub async fn create(&self) {
        self.env.create(TOPIC, 2, &[]).await;
    }

    /// Restarts one program after another while the faults last.
    pub async fn run(self: &Rc<Self>) {
        let env = &self.env;
        while env.has_faults.get() {
            env.sleep(env.pace(20)).await;
            let program = env.pick(&self.programs.all());
            // The client of the service stays with one `Remote`.
            if program.process.node.is_some() || !env.config.apps.services {
                self.restart(program, false).await;
            }
        }
    }

    /// Restarts a program on the sound cluster, and compares the records of all stops with the log.
    pub async fn audit(self: &Rc<Self>) {
        let (env, mut log) = (&self.env, Vec::new());
        self.restart(env.pick(&self.programs.all()), true).await;
        for partition in env.partitions(TOPIC) {
            log.extend(logs::committed(env, partition).await);
        }
        for (label, is_stored) in self.is_stored.take() {
            let (copies, due) = (log.iter().filter(|of| **of == label).count(), usize::from(is_stored));
            env.check(copies == due, STOP, || {
                format!("record {label:?} is stored {copies} times, and not {due}")
            });
        }
    }

    async fn restart(self: &Rc<Self>, program: Rc<Program>, is_sound: bool) {
        let (env, stops, own) = (&self.env, Rc::clone(self), Rc::clone(&program));
        let stop = async move {
            if own.find(TOPIC).await.is_some()
                && let Err(error) = stops.stop_amid_work(&own, is_sound).await
            {
                own.expect("a handle", &error, &PASSING);
            }
        };
        program.run(stop).await;
        if !program.is_stopping.get() {
            return;
        }
        if let Some(node) = program.process.node
            && env.config.features.clean_stop
            && self.programs.is_running(&program)
        {
            env.intervene(Intervention::Fault(SimFault::Stop(node), Duration::ZERO));
            env.rest(200..600).await;
        }
        self.programs.restart(&program);
    }

    /// Opens handles, gives them work, and stops the program. An error is one of the steps before the stop.
    async fn stop_amid_work(&self, program: &Program, is_sound: bool) -> Result<()> {
        let (env, handles, value) = (&self.env, &program.handles, logs::value([0; 2], 0));
        let groups = [(); 2].map(|()| format!("stop {}", env.executor.number()));
        let input = handles.producer(TOPIC).open()?.publish(Record::new(&value).partition(0));
        program.wait("a delivery", input).await?;
        let ((biller, billed), (reader, read)) =
            try_join(join_and_read(program, &groups[0]), join_and_read(program, &groups[1])).await?;
        let mut transaction = program.wait("a transactional id", handles.transaction(&groups[0])).await?;
        // The steps above end only while the cluster works. The stop is to meet any fault.
        env.sleep(env.pace(10)).await;
        let memberships = join_all(groups.iter().map(|group| self.membership(group))).await;

        let mut deliveries = Vec::new();
        let producer = self.enqueue(program, is_sound, &mut deliveries)?;
        drop(self.enqueue(program, is_sound, &mut deliveries)?);
        if env.chance(600) {
            transaction.publish(TOPIC, Record::new(&value).partition(1))?;
            transaction.consumed(&biller, &billed)?;
            program.watch("a transaction", transaction.commit());
        }
        if env.chance(600) {
            program.watch("a group's commit", reader.commit(&read));
        }
        let _live = Vec::from_iter([biller, reader].into_iter().filter(|_| env.chance(500)));
        env.rest(0..env.pick(&[1, 10])).await;
        if program.has_stopped() {
            return Ok(());
        }

        let finish = async {
            if self.finish(program, is_sound).await {
                for (group, before) in groups.iter().zip(memberships) {
                    let has_left = before.is_none() || self.membership(group).await != before;
                    env.check(has_left, STOP, || {
                        format!("{program} has stopped, and is a member of `{group}`")
                    });
                }
            }
        };
        join(finish, self.offer_late(program, &producer, &mut transaction)).await;
        for (label, delivery) in deliveries {
            if matches!(delivery.now_or_never(), Some(Ok(_))) {
                self.is_stored.borrow_mut().insert(label, true);
            }
        }
        Ok(())
    }

    /// Opens a producer, and gives it records that linger, leave at once, or are about to time out.
    fn enqueue(
        &self,
        program: &Program,
        is_sound: bool,
        all: &mut Vec<(Label, Delivery)>,
    ) -> Result<Producer> {
        let env = &self.env;
        let builder = program.handles.producer(TOPIC);
        let builder = if !is_sound && env.chance(150) {
            builder.timeout(2 * MS)
        } else {
            builder.linger(MS * env.pick(&[0, 20, 3_600_000]))
        };
        let producer = builder.open()?;
        for _ in 0..env.below(4) {
            let label = [env.executor.number(), 0];
            let value = logs::value(label, 0);
            let delivery =
                producer.try_enqueue(Record::new(&value).partition(0)).expect("the buffer has room");
            program.watch("a record", delivery.clone());
            all.push((label, delivery));
        }
        Ok(producer)
    }

    /// Runs the handles' part of the stop, and checks its outcome against that of the work. Returns whether it
    /// succeeded before its bound, so that the members must have left.
    async fn finish(&self, program: &Program, is_sound: bool) -> bool {
        let env = &self.env;
        let bound =
            MS * if is_sound || env.chance(500) { USUAL_BOUND_MS } else { env.pick(&[0, 5, 50, 500]) };
        let (open, due) = (program.begin_stop(), env.now() + bound);
        env.tell(|| format!("{program} stops within {bound:?}, with {} results to come", open.len()));
        let outcome = program.wait("its stop", program.handles.finish(bound)).await;
        env.tell(|| format!("the stop of {program}: {outcome:?}"));
        let late = env.now().since(due.max(program.resumed_at()));
        env.check(late <= 50 * MS, STOP, || format!("the stop of {program} ends {late:?} after its bound"));
        if let Err(error) = outcome {
            let is_expected = !is_sound && error.reason() == Some(Reason::Unfinished);
            env.check(is_expected, STOP, || format!("the stop of {program} fails with {error:?}"));
            env.counts().unfinished_stops += 1;
            return false;
        }
        env.counts().orderly_stops += u64::from(env.has_faults.get() && !open.is_empty());
        for (what, work) in open {
            let outcome = work.now_or_never();
            env.check(outcome == Some(Ok(())), STOP, || {
                format!("the stop of {program} has succeeded, and {what} has the outcome {outcome:?}")
            });
        }
        let is_early = env.now() < due && !program.has_stopped();
        env.check(is_early || !is_sound, STOP, || format!("{program} cannot leave a sound cluster"));
        is_early
    }

    /// Checks that a stop which has begun refuses a record and a transaction.
    async fn offer_late(&self, program: &Program, producer: &Producer, transaction: &mut Transaction) {
        let env = &self.env;
        env.rest(1..5).await;
        let label = [env.executor.number(), 0];
        let value = logs::value(label, 0);
        self.is_stored.borrow_mut().insert(label, false);
        let publish = producer.publish(Record::new(&value).partition(0));
        let commit = async {
            transaction.publish(TOPIC, Record::new(&value).partition(1))?;
            transaction.commit().await
        };
        let (published, committed) = program.wait("a refusal", join(publish, commit)).await;
        for (what, error) in [("a record", published.err()), ("a transaction", committed.err())] {
            let got = error.map(|error| (error.kind(), error.outcome()));
            env.check(got == Some((ErrorKind::Stopped, Outcome::NotWritten)), STOP, || {
                format!("{program} offers {what} during its stop, and gets the error {got:?}")
            });
        }
    }

    /// Returns the coordinator's epoch and the group's, if the coordinator says that the group has a member.
    ///
    /// A leave raises the group's epoch. So a member differs from one that a late copy of its join has brought back.
    async fn membership(&self, group: &str) -> Option<(LeaderEpoch, i32)> {
        let slot = self.env.image().slot_of_group(group)?;
        let describe = Request::Group(GroupRequest::DescribeConsumers { groups: vec![group.to_owned()] });
        let reply = self.env.request(index_of(slot.coordinator?), describe).await?;
        let Reply::Group(GroupReply::DescribeConsumers(mut all)) = reply else { return None };
        let described = all.pop()?.ok()?;
        (!described.members.is_empty()).then_some((slot.epoch, described.epoch))
    }
}

/// Joins a group, and returns the member with its first records.
async fn join_and_read(program: &Program, group: &str) -> Result<(Group, Records)> {
    let mut member = program.handles.group(group, TOPIC).join()?;
    loop {
        let event = program.wait("records", member.next()).await?;
        if let GroupEvent::Records(records) = event {
            return Ok((member, records));
        }
    }
}
