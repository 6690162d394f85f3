//! Measures the handles of every program on a cluster that has no other faults: first while all is well, and then while
//! a leader's host is silent or a partition is offline.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{join, join_all, join3, try_join_all};
use highwater::Result;
use highwater::api::{Consumer, Group, GroupEvent, Producer, Record, Start, Transaction};
use highwater_shards::ids::PartitionId;
use highwater_shards::time::Instant;

use super::program::Program;
use super::programs::Programs;
use super::{LATENCY, PROGRESS, logs};
use crate::cluster::apps::env::{MS, TaskEnv};
use crate::net::node_id;

const TOPIC: &str = "drill";
/// The topic that has one partition offline.
const HALF_OFFLINE: &str = "half-offline";
const ROUNDS: usize = 5;
/// How long the handles' timers stand still for one record at most.
const HOLD_MAX: Duration = Duration::from_millis(400);
/// How long after a new leader is named the handles of a node go on, and how much longer a `Remote` may need.
const FAILOVER_MAX: Duration = Duration::from_millis(100);
const REMOTE_EXTRA: Duration = Duration::from_secs(2);
/// What a new coordinator may need to load its state, and a transaction for its round trips.
const COORDINATOR_EXTRA: Duration = Duration::from_secs(1);

/// The handles of one program. The second partition of the topic stays idle, and has the same leader as the first.
struct Probe {
    program: Rc<Program>,
    producer: Producer,
    consumer: Consumer,
    coordinated: Option<(Transaction, Group)>,
}

pub async fn run(env: &Rc<TaskEnv>, programs: &Programs, has_coordinators: bool) {
    let first = env.any_node();
    let replicas = Vec::from_iter((first..first + 3).map(|node| node_id(node % env.config.nodes)));
    env.create_on(TOPIC, vec![replicas; 2], &[]).await;
    logs::settle(env, TOPIC).await;
    let has_coordinators = has_coordinators && env.chance(500);
    let open = async |program: Rc<Program>| {
        env.eventually(async || program.find(TOPIC).await.ok_or(format!("{program} finds no topic"))).await;
        Probe::open(&program, has_coordinators)
            .await
            .inspect_err(|error| program.expect("a handle", error, &[]))
            .ok()
    };
    let mut probes =
        Vec::from_iter(join_all(programs.all().into_iter().map(open)).await.into_iter().flatten());
    join_all(probes.iter_mut().map(Probe::check_latency)).await;
    if env.chance(600) {
        silence(env, programs, probes).await;
    }
}

/// Returns what a dozen messages between nodes and a flush may take.
fn travel_max(env: &TaskEnv) -> Duration {
    30 * env.config.net.end + 30 * MS
}

impl Probe {
    async fn open(program: &Rc<Program>, has_coordinators: bool) -> Result<Self> {
        let (handles, name) = (&program.handles, format!("drill of {program}"));
        let (producer, consumer) =
            (handles.producer(TOPIC).open()?, handles.consumer(TOPIC).from(Start::Earliest).open()?);
        let mut coordinated = None;
        if has_coordinators {
            let mut group = handles.group(&name, TOPIC).join()?;
            while !matches!(program.wait("an assignment", group.next()).await?, GroupEvent::Assigned(_)) {}
            coordinated =
                Some((program.wait("a transactional id", handles.transaction(&name)).await?, group));
        }
        Ok(Self { program: Rc::clone(program), producer, consumer, coordinated })
    }

    /// Publishes a record and reads it. Returns when it was acknowledged.
    async fn echo(program: &Program, producer: &Producer, consumer: &mut Consumer) -> Instant {
        let label = [program.env.executor.number(), 0];
        let publish = async {
            let published = producer.publish(Record::new(&logs::value(label, 0)).partition(0));
            program
                .wait("a delivery", published)
                .await
                .err()
                .iter()
                .for_each(|error| program.expect("a record", error, &[]));
            program.env.now()
        };
        let read = async {
            loop {
                match program.wait("records", consumer.next()).await {
                    Ok(records) if records.iter().all(|record| logs::label(record.value()) != label) => {}
                    outcome => {
                        return outcome
                            .err()
                            .iter()
                            .for_each(|error| program.expect("a consumer", error, &[]));
                    }
                }
            }
        };
        join(publish, read).await.0
    }

    /// Checks that a record needs no timer of the handles, and none of the leader's fetches either.
    async fn check_latency(&mut self) {
        let Self { program, producer, consumer, .. } = self;
        let (env, holds_timers) = (&program.env, &program.process.holds_timers);
        let (mut held, mut reads) = (0, Vec::new());
        Self::echo(program, producer, consumer).await;
        for _ in 0..ROUNDS {
            env.rest(0..60).await;
            let mut echo = std::pin::pin!(Self::echo(program, producer, consumer));
            holds_timers.set(true);
            let acked_at = env.within(HOLD_MAX, &mut echo).await;
            holds_timers.set(false);
            held += usize::from(acked_at.is_none());
            let acked_at = match acked_at {
                Some(at) => at,
                None => echo.await,
            };
            reads.push(env.now().since(acked_at));
        }
        // A partition may change its leader or its shard meanwhile.
        env.check(held <= ROUNDS / 2, LATENCY, || {
            format!("{held} of {ROUNDS} records of {program} wait for a timer")
        });
        reads.sort_unstable();
        env.check(reads[ROUNDS / 2] <= travel_max(env), LATENCY, || {
            format!("{program} reads records {reads:?} after their acknowledgement")
        });
    }

    /// Uses each handle once. Returns when each was done, and how long that may be after the new leader serves.
    async fn fail_over(&mut self) -> Vec<(String, Instant, Duration)> {
        let Self { program, producer, consumer, coordinated } = self;
        let (program, env) = (&**program, &program.env);
        let remote_extra = if program.process.node.is_none() { REMOTE_EXTRA } else { Duration::ZERO };
        let done = |what, extra| {
            (format!("{what} of {program}"), env.now(), FAILOVER_MAX + travel_max(env) + remote_extra + extra)
        };
        let finish = async |what, pending| {
            let outcome: Result<()> = program.wait(what, pending).await;
            outcome.err().iter().for_each(|error| program.expect(what, error, &[]));
            done(what, COORDINATOR_EXTRA)
        };
        let commits = coordinated.iter_mut().flat_map(|(transaction, group)| {
            let published = transaction.publish(TOPIC, Record::new(&logs::value([0; 2], 0)).partition(1));
            published.err().iter().for_each(|error| program.expect("a transaction", error, &[]));
            [("a transaction", transaction.commit()), ("a group's commit", group.commit_offset(0, 0))]
        });
        let commits = join_all(commits.map(|(what, pending)| finish(what, pending)));
        let echo = async {
            Self::echo(program, producer, consumer).await;
            done("a record", Duration::ZERO)
        };
        let open_another = async {
            let record = logs::value([0; 2], 0);
            let published = program
                .handles
                .producer(TOPIC)
                .open()
                .map(|new| new.publish(Record::new(&record).partition(0)));
            let outcome = program.wait("a delivery", async { published?.await }).await;
            outcome.err().iter().for_each(|error| program.expect("a new producer", error, &[]));
            done("a new producer's record", Duration::ZERO)
        };
        let (mut all, echo, another) = join3(commits, echo, open_another).await;
        all.extend([echo, another]);
        all
    }
}

/// Lets a leader's host go silent. All handles must go on soon after its successor serves.
async fn silence(env: &Rc<TaskEnv>, programs: &Programs, mut probes: Vec<Probe>) {
    let partition = env.partitions(TOPIC)[0];
    let Some(node) = env.leader(partition) else { return };
    probes.retain(|probe| probe.program.process.node != Some(node));
    programs.network.silences.set(true);
    env.take_down(node).await;
    let epoch = Cell::new(None);
    let epoch_now = || env.image().partition(partition).map(|state| state.leader_epoch);
    let served = async {
        let at = is_served(env, programs, partition, node).await;
        epoch.set(epoch_now());
        at
    };
    let (served_at, done) = join(served, join_all(probes.iter_mut().map(Probe::fail_over))).await;
    // The balancer may have changed the leader once more.
    for (what, at, most) in done.into_iter().flatten().filter(|_| epoch.get() == epoch_now()) {
        let took = at.since(served_at);
        env.check(took <= most, PROGRESS, || format!("{what} takes {took:?} after the new leader serves"));
    }
    env.counts().handle_failovers += 1;
    env.bring_back(node).await;
}

/// Fills a producer's buffer with records for an offline partition. Those for another partition must get through.
pub async fn beside_offline_partition(env: &Rc<TaskEnv>, programs: &Programs) {
    let node = env.any_node();
    let replicas = [(node + 1) % env.config.nodes, node].map(|node| vec![node_id(node)]);
    env.create_on(HALF_OFFLINE, replicas.into(), &[("min.insync.replicas", "1")]).await;
    env.take_down(node).await;
    // The controller may have refused the topic, or the balancer may have moved the partition.
    let leader = env.partitions(HALF_OFFLINE).first().and_then(|first| env.leader(*first));
    if leader.is_some_and(|leader| leader != node) {
        let (program, value) = (env.pick(&programs.all()), logs::value([0; 2], 0));
        env.eventually(async || program.find(HALF_OFFLINE).await.ok_or(format!("{program} finds no topic")))
            .await;
        let publish = async {
            let producer = program.handles.producer(HALF_OFFLINE).buffer_bytes(1000).open()?;
            let publish_to = |partition| producer.publish(Record::new(&value).partition(partition));
            let _stuck = [1; 40].map(publish_to);
            try_join_all([0; 10].map(publish_to)).await
        };
        let outcome = program.wait("records beside an offline partition", publish).await;
        outcome.err().iter().for_each(|error| program.expect("a record", error, &[]));
    }
    env.bring_back(node).await;
}

/// Waits until all nodes know that `silent` is fenced, and the partition takes a record. Returns that time.
async fn is_served(env: &Rc<TaskEnv>, programs: &Programs, partition: PartitionId, silent: usize) -> Instant {
    let knows = |program: &Rc<Program>| {
        program.process.node.is_none() || !program.handles.image().is_active(node_id(silent))
    };
    let mut since = env.now();
    while !(programs.all().iter().all(knows) && logs::write(env, partition, &[[0; 2]]).await) {
        env.check_progress(&mut since, || format!("{partition} gets no new leader"));
        env.sleep(10 * MS).await;
    }
    env.now()
}
