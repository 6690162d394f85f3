//! Workers that use a `Queue`. Each job must be accepted, and must not come again after that.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use futures_util::future::{join, join_all};
use highwater::api::{Job, Queue};
use highwater::{ErrorKind, Outcome};
use highwater_shards::time::Instant;

use super::ONCE;
use super::logs::{self, Label};
use super::program::{PASSING, Program};
use super::programs::Programs;
use crate::cluster::apps::env::TaskEnv;

pub const TASKS: &str = "tasks";
pub const QUEUE_GROUP: &str = "takers";

#[derive(Default)]
struct TakenJob {
    label: Label,
    /// The acceptances that are under way or may have succeeded, and when the first did.
    acceptances: u32,
    accepted_at: Option<Instant>,
}

pub struct Workers {
    env: Rc<TaskEnv>,
    programs: Rc<Programs>,
    jobs: RefCell<BTreeMap<(u32, u64), TakenJob>>,
    is_done: Cell<bool>,
}

impl Workers {
    pub fn new(env: &Rc<TaskEnv>, programs: &Rc<Programs>) -> Rc<Self> {
        let (jobs, is_done) = Default::default();
        Rc::new(Self { env: Rc::clone(env), programs: Rc::clone(programs), jobs, is_done })
    }

    pub async fn create(&self) {
        self.env.create(TASKS, 2, &[]).await;
    }

    pub async fn run(self: &Rc<Self>) {
        let env = &self.env;
        self.is_done.set(false);
        let worker =
            |_| self.programs.keep_running(|| !self.is_done.get(), |program| Rc::clone(self).work(program));
        let produce = async {
            while env.is_loading() {
                let (partition, label) = (env.pick(&env.partitions(TASKS)), [env.executor.number(), 0]);
                join(
                    env.within(env.pace(20), logs::write(env, partition, &[label])),
                    env.sleep(env.pace(30)),
                )
                .await;
            }
            let mut since = env.now();
            while let Some(open) = self.audit().await {
                env.check_progress(&mut since, || open);
                env.rest(200..400).await;
            }
            self.is_done.set(true);
        };
        join(produce, join_all((0..=env.below(2)).map(worker))).await;
    }

    async fn work(self: Rc<Self>, program: Rc<Program>) {
        let env = &self.env;
        if program.find(TASKS).await.is_none() {
            return;
        }
        let builder =
            program.handles.queue(QUEUE_GROUP, TASKS).setting("share.auto.offset.reset", "earliest");
        let builder = builder
            .setting("share.record.lock.duration.ms", 1000)
            .setting("share.delivery.count.limit", 1000);
        let queue = match program.wait("a queue", builder.open()).await {
            Ok(queue) => queue,
            Err(error) => return program.expect("a queue", &error, &PASSING),
        };
        let opened_at = env.now();
        while !self.is_done.get() && !env.strikes(20) {
            match program.glance(queue.take(env.pick(&[1, 3, 100]))).await {
                Some(Ok(jobs)) => {
                    jobs.iter().for_each(|job| self.check_open(job, opened_at));
                    self.settle(&program, &queue, jobs).await;
                }
                Some(Err(error)) => return program.expect("a take", &error, &[]),
                None => {}
            }
        }
    }

    /// A worker may have got a job long before it hands it over, but not before it was opened.
    fn check_open(&self, job: &Job, opened_at: Instant) {
        let place = (job.partition, job.offset);
        let accepted_at = self.jobs.borrow().get(&place).and_then(|taken| taken.accepted_at);
        let is_open = accepted_at.is_none_or(|at| at >= opened_at);
        self.env.check(is_open, ONCE, || format!("job {place:?} comes after its acceptance"));
    }

    async fn settle(&self, program: &Program, queue: &Queue, jobs: Vec<Job>) {
        let env = &self.env;
        if env.strikes(100) {
            env.rest(0..1500).await;
        }
        if env.strikes(100) {
            program.glance(queue.release(&jobs)).await;
            return;
        }
        let accept = async |job: &Job| {
            let (place, label) = ((job.partition, job.offset), logs::label(job.value.as_deref()));
            self.jobs
                .borrow_mut()
                .entry(place)
                .or_insert(TakenJob { label, ..TakenJob::default() })
                .acceptances += 1;
            let outcome = program.wait("an acceptance", queue.accept([job])).await;
            env.tell(|| format!("{program} accepts job {place:?}: {outcome:?}"));
            let mut taken = self.jobs.borrow_mut();
            let taken = taken.get_mut(&place).expect("it was noted");
            match outcome {
                Ok(()) => {
                    taken.accepted_at.get_or_insert(env.now());
                    env.counts().handle_jobs += 1;
                }
                Err(error) => {
                    program.expect("an acceptance", &error, &[&PASSING[..], &[ErrorKind::Evicted]].concat());
                    taken.acceptances -= u32::from(error.outcome() == Outcome::NotWritten);
                }
            }
        };
        join_all(jobs.iter().map(accept)).await;
    }

    /// Checks the jobs so far against the logs. Names one that is still open.
    async fn audit(&self) -> Option<String> {
        for partition in self.env.partitions(TASKS) {
            for (offset, label) in (0..).zip(logs::committed(&self.env, partition).await) {
                let (place, jobs) = ((partition.index.0, offset), self.jobs.borrow());
                let Some(job) = jobs.get(&place).filter(|job| job.acceptances > 0) else {
                    return Some(format!("job {place:?} is not accepted"));
                };
                self.env.check(job.label == label, ONCE, || {
                    format!("job {place:?} came with another record's value")
                });
            }
        }
        None
    }
}
