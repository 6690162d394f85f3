//! Gives each shard the real host of services and queues, with a driver in virtual time, and watches what it does.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use highwater::metadata::image::Image;
use highwater::metadata::request::{Reply, Request};
use highwater_handles::routes::LeaderRoutes;
use highwater_host::snapshots::{SnapshotJob, SnapshotLink, SnapshotLog, SnapshotWork};
use highwater_host::{HostDriver, HostMail, QueuesGuest, ServicesGuest, ShardHost};
use highwater_services::replica::SnapshotJobResult;
use highwater_services::snapshot;
use highwater_shards::host::{Host, HostContext, HostInput, HostOutput};
use highwater_shards::ids::{NodeId, PartitionId, ShardId, TopicId};
use highwater_shards::mail::{Answer, Op, Token};
use highwater_shards::reactor::outside::Answers;
use highwater_shards::shard::BoxedHost;
use highwater_shards::time::Instant;

use super::handles::Handles;
use super::handles::{self, Local};
use super::{Workloads, services};
use crate::clocks;
use crate::front::SimFront;
use crate::net::{ProcessState, index_of, node_id};
use crate::wire::SimView;
use crate::world::Intervention;

/// What the hosts of a node share during one of its incarnations.
struct HostNode {
    apps: Rc<Workloads>,
    node: usize,
    process: ProcessState,
    /// The true time at the start of the run, and how far the node's wall clock is ahead.
    date_ms: i64,
    skew_ms: i64,
    clock: Cell<Instant>,
    mail: RefCell<Vec<VecDeque<HostMail>>>,
    /// Opens the real links to other nodes, in a run with handles.
    links: Option<Handles>,
}

/// Returns the host of each shard of a node that starts.
pub fn hosts(
    apps: &Rc<Workloads>,
    node: usize,
    process: ProcessState,
    links: Option<Handles>,
) -> Vec<BoxedHost<SimFront>> {
    let (config, shards) = (&apps.env.config, apps.env.config.shards[node]);
    let mail = RefCell::new((0..shards).map(|_| VecDeque::new()).collect());
    let shared = Rc::new(HostNode {
        apps: Rc::clone(apps),
        node,
        process,
        date_ms: clocks::date_ms(config.seed),
        skew_ms: apps.env.skew_ms(node),
        clock: Cell::default(),
        mail,
        links,
    });
    let program = Arc::new(apps.services.program(node));
    let host = |shard| {
        let driver = Box::new(SimDriver(Rc::clone(&shared), shard, BTreeMap::new()));
        let mut host = ShardHost::new(node_id(node), shard, driver, apps.queues.bytes_max);
        host.add(Box::new(ServicesGuest::new(BTreeMap::from([(
            services::SERVICE.into(),
            Arc::clone(&program),
        )]))));
        host.add(Box::new(QueuesGuest::new(apps.queues.limits[node])));
        Box::new(WatchedHost(host, Rc::clone(&shared))) as BoxedHost<SimFront>
    };
    (0..shards).map(ShardId).map(host).collect()
}

impl HostNode {
    fn post(&self, shard: ShardId, mail: HostMail) {
        self.mail.borrow_mut()[usize::from(shard.0)].push_back(mail);
        self.apps.env.intervene(Intervention::Knock(self.node, shard));
    }

    fn on_op(&self, view: &Image, partition: PartitionId, op: &Op) {
        let Some(topic) = view.topic_by_id(partition.topic) else { return };
        self.apps.services.on_op(&topic.name, partition, op);
        self.apps.queues.on_op(&topic.name, self.node, op);
    }

    async fn run_job(self: Rc<Self>, SnapshotJob { work, partition, topic, results, .. }: SnapshotJob) {
        let env = &self.apps.env;
        let report = |done| {
            results.push(done);
            (0..env.config.shards[self.node])
                .for_each(|shard| self.post(ShardId(shard), HostMail::JobProgress(partition)));
        };
        let snapshots = env.partitions(&topic)[partition.index.0 as usize];
        self.apps.services.delay_job(self.node).await;
        match work {
            SnapshotWork::Save { save, .. } => {
                let (is_stored, mut bytes) = (save.is_stored, Vec::new());
                let (state, mut saved) = save.write(&mut bytes);
                report(SnapshotJobResult::Returned(state));
                if is_stored && let Ok(written) = saved {
                    saved =
                        self.block_on(snapshots, |log| snapshot::store(written, &mut &bytes[..], log)).await;
                    saved.iter().for_each(|saved| self.apps.services.on_stored(partition, saved.mark));
                }
                report(SnapshotJobResult::Saved(saved.map_err(|error| error.to_string())));
            }
            SnapshotWork::Load(load) => {
                let loaded = self.block_on(snapshots, |log| load.read(log)).await;
                env.counts().snapshots_loaded += u64::from(loaded.is_ok());
                report(SnapshotJobResult::Loaded(loaded.map_err(|error| error.to_string())));
            }
            SnapshotWork::Free(_) => {}
        }
    }

    /// Runs blocking code without a thread: whenever it would block, it is abandoned, and run again with the outcome.
    async fn block_on<T>(&self, partition: PartitionId, work: impl Fn(&mut SnapshotLog<'_>) -> T) -> T {
        let env = &self.apps.env;
        let mut link = ReplayedLink { outcomes: vec![(env.now(), None)], at: 0, blocked: None };
        loop {
            link.at = 0;
            let outcome = work(&mut SnapshotLog::new(&mut link));
            let leader = env.image_of(self.node).partition(partition).and_then(|state| state.leader);
            let answer = match (link.blocked.take(), leader) {
                (None, _) => return outcome,
                (Some(BlockedOn::Op(op)), Some(leader)) => {
                    Some(env.send(Some(self.node), (index_of(leader), partition), op).await)
                }
                (Some(BlockedOn::Op(_)), None) => None,
                (Some(BlockedOn::Sleep(time)), _) => {
                    env.sleep(time).await;
                    None
                }
            };
            link.outcomes.push((env.now(), answer));
        }
    }
}

enum BlockedOn {
    Op(Op),
    Sleep(Duration),
}

struct ReplayedLink {
    /// The start, and then the end of each blocking call so far.
    outcomes: Vec<(Instant, Option<Answer>)>,
    at: usize,
    blocked: Option<BlockedOn>,
}

impl ReplayedLink {
    fn replay(&mut self, call: BlockedOn) -> Option<Option<Answer>> {
        let Some((_, answer)) = self.outcomes.get(self.at + 1) else {
            self.blocked.get_or_insert(call);
            return None;
        };
        self.at += 1;
        Some(answer.clone())
    }
}

impl fmt::Display for ReplayedLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the topic of snapshots")
    }
}

impl SnapshotLink for ReplayedLink {
    fn now(&self) -> Instant {
        self.outcomes[self.at].0
    }

    fn sleep(&mut self, time: Duration) -> bool {
        self.replay(BlockedOn::Sleep(time)).is_some()
    }

    fn run(&mut self, op: Op) -> Result<Answer, String> {
        self.replay(BlockedOn::Op(op)).flatten().ok_or_else(|| "it has no leader".into())
    }
}

struct LinkAnswers(Local<HostNode>, ShardId);

impl Answers for LinkAnswers {
    fn on_answer(&self, token: Token, answer: Answer) {
        self.0.get().post(self.1, HostMail::Answer(token, answer));
    }

    fn on_end(&self) {}
}

struct SimDriver(Rc<HostNode>, ShardId, BTreeMap<TopicId, LeaderRoutes>);

impl HostDriver for SimDriver {
    fn is_ready(&self) -> bool {
        true
    }

    fn now(&self) -> Instant {
        self.0.clock.get()
    }

    fn wall_ms(&self) -> i64 {
        let ProcessState { born, uptime, .. } = self.0.process;
        self.0.apps.env.counts().skewed_clock_reads += u64::from(self.0.skew_ms > 0);
        self.0.date_ms
            + self.0.skew_ms
            + self.0.apps.services.jump_ms(self.0.node)
            + clocks::wall_ms(born + self.now().since(Instant::ZERO + uptime))
    }

    fn ports(&self) -> &[u16] {
        &[]
    }

    fn send(&mut self, view: &Image, (node, partition): (NodeId, PartitionId), token: Token, op: Op) -> bool {
        self.0.on_op(view, partition, &op);
        let (own, shard) = (Rc::clone(&self.0), self.1);
        if let Some(links) = &own.links {
            let Some(topic) = view.topic_by_id(partition.topic) else { return false };
            own.apps.env.has_work.set(true);
            let open = || links.link(topic, Arc::new(LinkAnswers(Local::new(&own), shard)));
            return self.2.entry(topic.id).or_insert_with(open).submit_to(
                topic,
                view,
                node,
                partition.index.0,
                token,
                op,
            );
        }
        self.0.apps.env.spawn(Some(own.node), async move {
            let answer = own.apps.env.send(Some(own.node), (index_of(node), partition), op).await;
            own.post(shard, HostMail::Answer(token, answer));
        });
        true
    }

    fn on_metadata(&mut self, view: &Image) {
        self.2.retain(|id, _| view.topic_by_id(*id).is_some());
    }

    fn spawn(&mut self, job: SnapshotJob) {
        self.0.apps.env.spawn(Some(self.0.node), Rc::clone(&self.0).run_job(job));
    }

    fn mail_len(&self) -> usize {
        self.0.mail.borrow()[usize::from(self.1.0)].len()
    }

    fn poll_mail(&mut self) -> Option<HostMail> {
        self.0.mail.borrow_mut()[usize::from(self.1.0)].pop_front()
    }
}

struct WatchedHost(ShardHost, Rc<HostNode>);

impl Host<Arc<SimView>, Request, Reply> for WatchedHost {
    fn handle(
        &mut self,
        shard: &HostContext<'_, Arc<SimView>>,
        input: HostInput<Reply>,
        outputs: &mut VecDeque<HostOutput<Request>>,
    ) {
        let (Self(host, own), view) = (self, &shard.view.image);
        let (&HostContext { now, is_serving, may_lead, .. }, earlier) = (shard, outputs.len());
        own.clock.set(now);
        if own.links.is_some() {
            own.apps.env.executor.now.set(own.process.born + now.since(Instant::ZERO + own.process.uptime));
        }
        host.handle(&HostContext { now, view, is_serving, may_lead }, input, outputs);
        for output in outputs.range(earlier..) {
            if let HostOutput::Submit(.., partition, op) = output {
                own.on_op(view, *partition, op);
            }
        }
        // The check knows only one group's queues.
        if is_serving && view.share_groups.get(handles::QUEUE_GROUP).is_none() {
            own.apps.queues.check_memory(view, own.node, host.bytes());
        }
    }

    fn is_handing_over(&self) -> bool {
        self.0.is_handing_over()
    }
}
