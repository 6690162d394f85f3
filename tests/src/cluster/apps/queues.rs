//! The producers and workers of a share group, whose settings the seed draws. [`crate::checkers::queues`] has the rules.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all, select};
use highwater::metadata::command::{Command, Edit, QueueChange, SetTopicConfig};
use highwater::metadata::group_config::{DEAD_LETTERS, DELIVER_AT_HEADER, ShareSettings};
use highwater::metadata::image::Image;
use highwater::metadata::queues::is_ledger;
use highwater::metadata::topic_config::TAKES_DEAD_LETTERS;
use highwater_queues::QueueLimits;
use highwater_queues::wire::{
    AckRange, AcknowledgeType, AcquiredRange, QueueCall, QueueReply, QueueRequest, TakeLimits,
};
use highwater_shards::batch::BatchWriter;
use highwater_shards::ids::{Offset, PartitionId};
use highwater_shards::mail::{Answer, Op};
use highwater_shards::time::Instant;

use super::env::{MS, TaskEnv};
use super::operator::{depose_one, elect_other_than, pass_lead};
use super::topics::{TopicWriter, delete_before};
use crate::checkers::batches::{number, offsets, records, split};
use crate::checkers::queues::{LedgerClaim, NAME, ObservedDelivery, ProducedJob, QueueChecker};
use crate::cluster::controls::{prefer_another, set};
use crate::net::node_id;
use crate::world::{Intervention, SimFault};

pub const JOBS: &str = "jobs";
pub const GROUP: &str = "workers";
/// The groups of [`super::queue_troubles`]. Both consume all of its topics, and wait for times.
pub const TROUBLED_GROUPS: [&str; 2] = ["early", "late"];
pub const LETTERS: &str = "dlq.jobs";
/// With this budget, queues take turns for each read.
const TINY_BYTES: usize = 1 << 10;
/// What the read and the pages that use up a budget add at most, with [`QueueLimits::SMALL`].
const OVERSHOOT_BYTES: usize = 3 << 10;
/// What the metadata counts for each queue, apart from the budget.
const QUEUE_BYTES: usize = 4 << 10;
pub const DAY_MS: i64 = 86_400_000;
/// A job that is due comes within so many deliveries to a worker that takes one every 50 ms at most.
const OVERDUE_TAKES_MAX: usize = 40;
/// A node's lease must outlast two changes of a ledger's writer.
const OUTRUN_LEASE_MIN: Duration = Duration::from_secs(1);
/// How long a successor works before the deposed leader is asked again: within that one's lease of the ledger, and past it.
const OUTRUN_LEADS: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(150)];

pub struct QueueLoad {
    env: Rc<TaskEnv>,
    /// Those of each node.
    pub limits: Vec<&'static QueueLimits>,
    /// The budget of each shard's host.
    pub bytes_max: usize,
    is_compacted: bool,
    /// Whether the usual workers rest.
    is_paused: Cell<bool>,
    jobs: RefCell<Vec<ProducedJob>>,
    checkers: RefCell<BTreeMap<PartitionId, QueueChecker>>,
    /// How many claims to ledgers each node has sent.
    claims: RefCell<Vec<u64>>,
    /// The log starts that each node has confirmed.
    log_starts: RefCell<BTreeMap<(usize, PartitionId), u64>>,
}

/// A worker's session with one node.
#[derive(Clone, Copy)]
struct SimWorkerSession {
    worker: u64,
    node: usize,
    partition: PartitionId,
}

pub fn change(group: &str, edit: Edit) -> Command {
    Command::Queue(QueueChange { group: group.into(), edit })
}

/// Returns each offset with its delivery count.
fn each(acquired: &[AcquiredRange]) -> impl Iterator<Item = (u64, u16)> {
    acquired.iter().flat_map(|run| (run.first..=run.last).map(|offset| (offset, run.count)))
}

pub fn reply_of(answer: &Answer) -> (QueueReply, Bytes) {
    if let Answer::Called(Ok(bytes)) = answer {
        QueueReply::decode(bytes)
    } else {
        (QueueReply::Doubtful, Bytes::new())
    }
}

impl QueueLoad {
    pub fn new(env: &Rc<TaskEnv>) -> Rc<Self> {
        let (limits, bytes_max) = env.pick(&[
            (&const { QueueLimits::USUAL.checked() }, 1 << 20),
            (&const { QueueLimits::SMALL.checked() }, 1 << 20),
            (&const { QueueLimits::SMALL.checked() }, 12 << 10),
            (&const { QueueLimits::SMALL.checked() }, TINY_BYTES),
        ]);
        // Leaders that defer ranges alternate with those that turn them into runs.
        let without_pages = if bytes_max == 1 << 20 { env.pick(&[0, 700]) } else { 0 };
        let of_node = |_| {
            if env.chance(without_pages) {
                &const { QueueLimits::SMALL_WITHOUT_PAGES.checked() }
            } else {
                limits
            }
        };
        let limits = (0..env.config.nodes).map(of_node).collect();
        // An absence leaves a compacted partition with a single replica.
        let is_compacted = !env.config.absences && env.chance(150);
        let (claims, (is_paused, jobs, checkers)) = (vec![0; env.config.nodes].into(), Default::default());
        Rc::new(Self {
            env: Rc::clone(env),
            limits,
            bytes_max,
            is_compacted,
            is_paused,
            jobs,
            checkers,
            claims,
            log_starts: RefCell::default(),
        })
    }

    pub async fn create(&self) {
        let env = &self.env;
        env.create(LETTERS, 1, &[(TAKES_DEAD_LETTERS, "true")]).await;
        env.create(
            JOBS,
            env.pick(&[1, 1, 2]),
            &[("cleanup.policy", if self.is_compacted { "compact" } else { "delete" })],
        )
        .await;
        let always = [
            ("share.auto.offset.reset", "earliest"),
            ("share.record.lock.duration.ms", "1000"),
            ("share.delivery.count.limit", "4"),
            (DEAD_LETTERS, LETTERS),
        ];
        let sometimes = [
            ("highwater.share.order", "key"),
            ("highwater.share.deliver.at.enable", "true"),
            ("highwater.share.retry.backoff.ms", env.pick(&["10", "50", "150"])),
            ("share.isolation.level", "read_committed"),
            ("errors.deadletterqueue.copy.record.enable", "true"),
            ("share.partition.max.record.locks", "7"),
            ("highwater.share.fair.enable", "false"),
        ];
        let settings = sometimes
            .into_iter()
            .filter(|_| env.chance(500))
            .chain(always)
            .map(|(key, value)| set(key, value));
        let topic = env.partitions(JOBS)[0].topic;
        env.commit(vec![
            change(GROUP, Edit::Configure(settings.collect())),
            change(GROUP, Edit::Open(Some(topic))),
        ])
        .await;
    }

    fn settings(&self) -> ShareSettings {
        ShareSettings::of(self.env.image().config_of_group(GROUP))
    }

    fn checker(&self, partition: PartitionId) -> RefMut<'_, QueueChecker> {
        RefMut::map(self.checkers.borrow_mut(), |all| all.entry(partition).or_default())
    }

    fn ledger_claim(&self, node: usize) -> LedgerClaim {
        (node, self.claims.borrow()[node])
    }

    /// Sees each operation of a host.
    pub fn on_op(&self, topic: &str, node: usize, op: &Op) {
        let (env, Op::Append { records: batch, .. }, true) = (&self.env, op, is_ledger(topic)) else {
            return;
        };
        if split(batch).flat_map(records).any(|record| record.value == Some(&[0])) {
            self.claims.borrow_mut()[node] += 1;
        } else if env.config.apps.deposals && self.settings().is_ordered && env.strikes(25) {
            // This write is lost, and the leader serves its workers for a while yet.
            let fault = SimFault::Isolate { node, unheard: true, deaf: true };
            env.intervene(Intervention::Fault(fault, 2 * env.config.session));
        }
    }

    /// All queues of a shard have one budget.
    pub fn check_memory(&self, view: &Image, node: usize, bytes: usize) {
        if bytes > 0 {
            let groups = [GROUP].into_iter().chain(TROUBLED_GROUPS);
            let topics = groups.filter_map(|name| view.share_groups.get(name)).flat_map(|group| group.keys());
            let partitions =
                topics.filter_map(|id| view.topic_by_id(*id)).flat_map(|topic| &topic.partitions);
            let led = partitions.filter(|state| state.leader == Some(node_id(node))).count();
            self.env.check(
                led > 0 && bytes <= self.bytes_max + OVERSHOOT_BYTES + led * QUEUE_BYTES,
                "memory",
                || {
                    format!(
                        "a shard of node {} holds {bytes} bytes for {led} queues, with a budget of {}",
                        node_id(node),
                        self.bytes_max
                    )
                },
            );
        }
    }

    /// Produces while there is load, and returns when every job is finished.
    pub async fn run(self: &Rc<Self>) {
        let env = &self.env;
        let work = async {
            join(join_all((0..2).map(|_| self.produce())), self.straddle()).await;
            self.outrun_quietly().await;
            for partition in env.partitions(JOBS) {
                env.eventually(async || self.audit(partition).await).await;
            }
            if self.settings().is_timed
                && !self.is_compacted
                && self.limits.iter().all(|limits| limits.has_pages)
            {
                self.crowd(env.pick(&env.partitions(JOBS))).await;
            }
        };
        select(pin!(work), join_all((0..4).map(|lane| self.work(lane)))).await;
    }

    async fn produce(&self) {
        let (env, mut writer) = (&self.env, TopicWriter::new(&self.env));
        while env.is_loading() {
            self.produce_batch(&mut writer, env.pick(&env.partitions(JOBS))).await;
            env.sleep(env.pace(35)).await;
        }
    }

    async fn produce_batch(&self, writer: &mut TopicWriter, partition: PartitionId) {
        let env = &self.env;
        let (delayed, keyless) = (env.pick(&[0, 0, 200, 900]), env.pick(&[100, 100, 900]));
        let job = |_| {
            let key = (self.is_compacted || !env.chance(keyless)).then(|| env.below(10) as u8);
            (key, if env.strikes(delayed) { env.wall_ms() + env.below(4500) as i64 } else { 0 })
        };
        let Some(base) = self.send(writer, partition, (0..=env.below(8)).map(job)).await else { return };
        if env.config.apps.meddling && !self.is_compacted && env.strikes(30) {
            self.delete(partition, base.saturating_sub(env.below(30))).await;
        }
    }

    /// Sends jobs with these keys and times as one batch, and returns its offset.
    async fn send(
        &self,
        writer: &mut TopicWriter,
        partition: PartitionId,
        jobs: impl IntoIterator<Item = (Option<u8>, i64)>,
    ) -> Option<u64> {
        let (env, visibility) = (&self.env, Rc::default());
        let (mut batch, first) = (BatchWriter::default(), self.jobs.borrow().len());
        for (id, (key, due_ms)) in (first..).zip(jobs) {
            let due = due_ms.to_string();
            let headers = [(DELIVER_AT_HEADER.as_bytes(), Some(due.as_bytes()))];
            batch.push(
                env.wall_ms(),
                key.as_ref().map(std::slice::from_ref),
                Some(&id.to_be_bytes()),
                &headers,
            );
            self.jobs.borrow_mut().push(ProducedJob { id, key, due_ms, visibility: Rc::clone(&visibility) });
            self.checker(partition).keys.extend(key.filter(|_| self.is_compacted).map(|key| (key, id)));
        }
        let ids = first..self.jobs.borrow().len();
        let base = writer.write(partition, batch, &visibility).await?.0;
        for (offset, id) in (base..).zip(ids) {
            env.judge(self.checker(partition).on_placed(offset, &self.jobs.borrow()[id]));
        }
        Some(base)
    }

    async fn delete(&self, partition: PartitionId, before: u64) {
        let (before, node) =
            (before.max(self.checker(partition).deleted), self.env.leader(partition).unwrap_or(0));
        self.checker(partition).deleted = before;
        if let Answer::Deleted(Ok(start)) =
            self.env.send(None, (node, partition), delete_before(Offset(before))).await
        {
            self.log_starts.borrow_mut().insert((node, partition), start.0);
        }
    }

    /// Hides a few jobs among more for tomorrow than a queue has slots, and sends new ones faster than a worker takes
    /// them. The few must come when they are due. Then it deletes the rest, which must be reported.
    async fn crowd(self: &Rc<Self>, partition: PartitionId) {
        let (env, mut writer) = (&self.env, TopicWriter::new(&self.env));
        let (due_ms, worker) = (env.wall_ms() + 1500, env.executor.number());
        let end = async || env.eventually(async || env.high_watermark(partition).await).await.0;
        let from = end().await;
        for _ in 0..12 {
            let time = |at| if at == 0 { due_ms } else { due_ms + DAY_MS + env.below(1000) as i64 };
            self.send(&mut writer, partition, (0..8).map(|at| (None, time(at)))).await;
        }
        self.is_paused.set(true);
        let (hidden, mut since, mut takes) = (from..end().await, env.now(), 0);
        let overdue = || self.checker(partition).overdue(&self.settings(), hidden.clone(), due_ms);
        while let Some(offset) = overdue() {
            self.send(&mut writer, partition, [(None, 0); 8]).await;
            let session = SimWorkerSession { worker, node: env.leader(partition).unwrap_or(0), partition };
            let (is_due, delivered) = (env.wall_ms() >= due_ms, env.counts().jobs_delivered);
            self.take_and_settle(session).await;
            takes += usize::from(is_due && env.counts().jobs_delivered > delivered);
            env.check(takes <= OVERDUE_TAKES_MAX, NAME, || {
                format!("the job at {offset} is due, and waits behind newer ones")
            });
            env.check_progress(&mut since, || {
                format!("the job at {offset} of {partition} is due, and does not come")
            });
            env.rest(50..100).await;
        }
        env.eventually(async || {
            self.delete(partition, end().await).await;
            self.is_paused.set(false);
            env.rest(60..100).await;
            self.audit(partition).await
        })
        .await;
    }

    async fn call(self: &Rc<Self>, session: SimWorkerSession, verb: QueueRequest) -> QueueReply {
        let SimWorkerSession { worker, node, partition } = session;
        let log_start = self.log_starts.borrow().get(&(node, partition)).copied().unwrap_or(0);
        let (own, asked) = (Rc::clone(self), (self.env.now(), self.ledger_claim(node), log_start));
        let op = Op::Call(QueueCall::new(GROUP, worker, verb.clone()).encode());
        let witness = move |answer: &Answer| {
            let (reply, batches) = reply_of(answer);
            own.env.tell(|| {
                format!("worker {worker} at node {}, {partition}: {verb:?} gets {reply:?}", node_id(node))
            });
            if let QueueReply::Taken { acquired, .. } = reply {
                own.on_taken(session, asked, &acquired, &batches);
            }
        };
        reply_of(&self.env.send_watched(None, (node, partition), op, Box::new(witness)).await).0
    }

    fn on_taken(
        &self,
        SimWorkerSession { worker, node, partition }: SimWorkerSession,
        (asked, ledger_claim, log_start): (Instant, LedgerClaim, u64),
        acquired: &[AcquiredRange],
        batches: &[u8],
    ) {
        let (env, settings, mut found) = (&self.env, self.settings(), Vec::new());
        for batch in split(batches) {
            found
                .extend(records(batch).map(|record| {
                    (offsets(batch).start.0 + u64::from(record.offset_delta), number(&record))
                }));
        }
        let is_exact = each(acquired).map(|of| of.0).eq(found.iter().map(|of| of.0));
        env.check(is_exact, NAME, || format!("{acquired:?} comes with the records {found:?}"));
        let ledger_claim = Some(ledger_claim).filter(|then| *then == self.ledger_claim(node));
        let skew_max_ms = (0..env.config.nodes).map(|node| env.skew_ms(node)).fold(0, i64::max);
        for ((offset, count), (_, id)) in each(acquired).zip(found) {
            let job = &self.jobs.borrow()[id.expect("only jobs are delivered")];
            let delivery = ObservedDelivery {
                offset,
                count,
                worker,
                asked,
                now: env.now(),
                wall_ms: env.wall_ms() + if count == 1 { env.skew_ms(node) } else { skew_max_ms },
                ledger_claim,
                log_start,
            };
            env.judge(self.checker(partition).on_delivery(&settings, job, delivery));
            env.counts().jobs_delivered += 1;
        }
    }

    /// Runs one worker after the other. Each stays with its node for as long as that serves it.
    async fn work(self: &Rc<Self>, lane: usize) {
        let env = &self.env;
        if self.bytes_max == TINY_BYTES && env.has_faults.get() {
            // Only a backlog puts the budget to the test.
            env.sleep(env.config.duration / 2).await;
        }
        loop {
            let partitions = env.partitions(JOBS);
            let partition = partitions[lane % partitions.len()];
            let view = if env.strikes(400) { env.image_of(env.any_node()) } else { env.image() };
            let node =
                view.partition(partition).and_then(|state| state.leader).map_or(0, crate::net::index_of);
            let session = SimWorkerSession { worker: env.executor.number(), node, partition };
            while !self.is_paused.get() && self.take_and_settle(session).await && !env.chance(100) {}
            env.rest(5..60).await;
        }
    }

    /// Deposes leaders that have jobs in stock and a fresh lease, and comes back to them after work at their successors.
    async fn straddle(self: &Rc<Self>) {
        let (env, mut writer) = (&self.env, TopicWriter::new(&self.env));
        while env.config.apps.deposals && env.has_faults.get() {
            env.sleep(env.pace(6)).await;
            let partition = env.pick(&env.partitions(JOBS));
            let ledger =
                env.image().ledger_of(partition.topic).map(|ledger| ledger.partition_id(partition.index));
            let Some((old, ledger)) = env.leader(partition).zip(ledger) else { continue };
            let work_at = async |node: usize, time: Duration| {
                let (mut session, until) =
                    (SimWorkerSession { worker: env.executor.number(), node, partition }, env.now() + time);
                while env.now() < until {
                    if !self.take_and_settle(session).await {
                        session.worker = env.executor.number();
                    }
                    env.rest(5..15).await;
                }
            };
            self.is_paused.set(true);
            if env.config.session >= OUTRUN_LEASE_MIN && env.chance(700) {
                let lead = env.pick(&OUTRUN_LEADS);
                env.within(2 * env.config.session, self.outrun(&mut writer, partition, lead)).await;
                self.is_paused.set(false);
                continue;
            }
            // A deposed leader can write to a ledger that another node leads.
            elect_other_than(env, ledger, old).await;
            env.rest(300..600).await;
            work_at(old, MS).await;
            depose_one(env, partition, old).await;
            work_at(env.leader(partition).unwrap_or(old), MS * env.pick(&[80_u32, 450])).await;
            work_at(old, 500 * MS).await;
            self.is_paused.set(false);
        }
    }

    /// Other faults spoil most attempts, so two more follow when those are over. The handles' drills need a quiet cluster.
    async fn outrun_quietly(self: &Rc<Self>) {
        let (env, mut writer) = (&self.env, TopicWriter::new(&self.env));
        let (apps, session) = (env.config.apps, env.config.session);
        if !apps.deposals || apps.handles || apps.minority_down || session < OUTRUN_LEASE_MIN {
            return;
        }
        for lead in OUTRUN_LEADS {
            let partition = env.pick(&env.partitions(JOBS));
            env.eventually(async || self.audit(partition).await).await;
            self.is_paused.set(true);
            env.sleep(session).await;
            env.within(2 * session, self.outrun(&mut writer, partition, lead)).await;
            self.is_paused.set(false);
        }
    }

    /// Lets a successor finish jobs that the deposed leader has in stock, has handed out, or lacks. That one is then asked
    /// for jobs, writes a stale entry, and takes the ledger back.
    async fn outrun(
        self: &Rc<Self>,
        writer: &mut TopicWriter,
        partition: PartitionId,
        lead: Duration,
    ) -> Option<()> {
        let env = &self.env;
        let (controller, image) = (env.net.borrow().controller(), env.image());
        let ledger = image.ledger_of(partition.topic)?.partition_id(partition.index);
        let replicas = image.partition(partition)?.replicas.iter().copied().map(crate::net::index_of);
        let [old, new, ..] = Vec::from_iter(replicas.filter(|node| *node != controller))[..] else {
            return None;
        };
        let elect = |id: PartitionId, node: usize| {
            let state = env.image().partition(id).filter(|state| !state.is_reassigned())?.clone();
            Some(prefer_another(
                id,
                &state.replicas,
                state.replicas.iter().position(|of| *of == node_id(node))?,
            ))
        };
        let [at_old, at_new] =
            [old, new].map(|node| SimWorkerSession { worker: env.executor.number(), node, partition });
        let write = async |session| {
            while self.call(session, QueueRequest::Settle(Vec::new())).await != QueueReply::Done {
                env.rest(5..15).await;
            }
        };
        // By ISR, the successor would commit nothing until the deposed leader's lease is over.
        let by_quorum =
            SetTopicConfig { topic: partition.topic, changes: vec![set("highwater.commit", "quorum")] };
        env.commit(
            [vec![Command::SetTopicConfig(vec![by_quorum])], elect(partition, old)?, elect(ledger, new)?]
                .concat(),
        )
        .await;
        env.rest(30..60).await;
        join(self.produce_batch(writer, partition), write(at_old)).await;
        let take = |records| QueueRequest::Take(TakeLimits { records, bytes: 1 << 20, has_company: false });
        let QueueReply::Taken { acquired: held, .. } = self.call(at_old, take(1)).await else { return None };
        write(at_old).await;
        env.intervene(Intervention::Cut(controller, old, env.config.session));
        env.commit(elect(partition, new)?).await;
        pass_lead(env, partition).await;
        env.counts().queue_leaders_outrun += u64::from(env.is_deposed(partition, old));
        env.rest(50..100).await;
        join(self.produce_batch(writer, partition), write(at_new)).await;
        env.within(lead, self.accept_all(at_new)).await;
        let mut releases = Vec::new();
        for (offset, _) in each(&held) {
            self.checker(partition).on_verdict(at_old.worker, offset, AcknowledgeType::Release);
            AckRange { first: offset, last: offset, kind: AcknowledgeType::Release }.push(&mut releases);
        }
        join(self.call(at_old, QueueRequest::Settle(releases)), self.call(at_old, take(100))).await;
        write(at_old).await;
        self.call(at_old, QueueRequest::Describe).await;
        write(at_old).await;
        Some(())
    }

    /// Accepts jobs as fast as they come, until it is dropped.
    async fn accept_all(self: &Rc<Self>, session: SimWorkerSession) {
        let (want, mut settling) =
            (TakeLimits { records: 100, bytes: 1 << 20, has_company: false }, Vec::new());
        loop {
            self.env.rest(1..3).await;
            let QueueReply::Taken { acquired, .. } = self.call(session, QueueRequest::Take(want)).await
            else {
                continue;
            };
            for (offset, _) in each(&acquired) {
                self.checker(session.partition).on_verdict(session.worker, offset, AcknowledgeType::Accept);
                AckRange { first: offset, last: offset, kind: AcknowledgeType::Accept }.push(&mut settling);
            }
            if !settling.is_empty()
                && self.call(session, QueueRequest::Settle(std::mem::take(&mut settling))).await
                    == QueueReply::Done
            {
                for (offset, count) in each(&acquired) {
                    self.checker(session.partition).on_confirmed(
                        self.env.now(),
                        offset,
                        count,
                        AcknowledgeType::Accept,
                    );
                }
            }
        }
    }

    /// Returns whether the session goes on.
    async fn take_and_settle(self: &Rc<Self>, session: SimWorkerSession) -> bool {
        let env = &self.env;
        let want = TakeLimits { records: 1 + env.below(6) as u32, bytes: 500, has_company: false };
        let QueueReply::Taken { acquired, .. } = self.call(session, QueueRequest::Take(want)).await else {
            return false;
        };
        if acquired.is_empty() {
            return self.call(session, QueueRequest::Watch(300)).await == QueueReply::Done;
        }
        env.rest(
            0..if env.strikes(20) {
                1500
            } else if env.strikes(300) {
                150
            } else {
                5
            },
        )
        .await;
        if env.strikes(15) {
            return false;
        }
        let (leaves, mut verdicts, mut kinds) = (env.strikes(30), Vec::new(), Vec::new());
        for (offset, _) in each(&acquired) {
            let is_poison = offset % 23 == 0;
            let kind = if leaves || is_poison || env.strikes(150) {
                AcknowledgeType::Release
            } else if env.strikes(80) {
                AcknowledgeType::Reject
            } else {
                AcknowledgeType::Accept
            };
            self.checker(session.partition).on_verdict(session.worker, offset, kind);
            AckRange { first: offset, last: offset, kind }.push(&mut verdicts);
            kinds.push(kind);
        }
        let reply = self
            .call(session, if leaves { QueueRequest::Leave } else { QueueRequest::Settle(verdicts) })
            .await;
        if leaves || reply != QueueReply::Done {
            return false;
        }
        for ((offset, count), kind) in each(&acquired).zip(kinds) {
            self.checker(session.partition).on_confirmed(env.now(), offset, count, kind);
        }
        true
    }

    async fn audit(self: &Rc<Self>, partition: PartitionId) -> Result<(), String> {
        let env = &self.env;
        let end = env.high_watermark(partition).await?.0;
        // Any node passes this on to the leader.
        let expired = match self
            .call(SimWorkerSession { worker: 0, node: env.any_node(), partition }, QueueRequest::Describe)
            .await
        {
            QueueReply::Status(status) if status.start >= end => status.expired,
            other => return Err(format!("{partition} ends at {end}, and its queue says {other:?}")),
        };
        let mut letters = Vec::new();
        for letter in env.read_topic(LETTERS).await?.iter().flat_map(|batch| records(batch)) {
            let field = |name: &str| -> Option<u64> {
                let (_, value) = letter.headers().find(|(key, _)| key.ends_with(name.as_bytes()))?;
                str::from_utf8(value?).ok()?.parse().ok()
            };
            let is_own = letter.headers().any(|(_, value)| value == Some(JOBS.as_bytes()));
            letters.extend(
                field("offset").filter(|_| is_own && field("partition") == Some(partition.index.0.into())),
            );
        }
        env.counts().dead_letters += letters.len() as u64;
        env.judge(self.checker(partition).audit(&self.settings(), end, &letters, expired));
        Ok(())
    }
}
