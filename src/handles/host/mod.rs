//! Gives each shard's host the node's clocks, connections and threads.

mod jobs;

use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use highwater_base::blocking::BlockingPool;
use highwater_host::snapshots::SnapshotJob;
use highwater_host::{HostDriver, HostMail};
use highwater_shards::ids::{NodeId, PartitionId, ShardId, TopicId};
use highwater_shards::mail::{Answer, Op, Token};
use highwater_shards::reactor::clock;
use highwater_shards::reactor::outside::{Answers, Gate};
use highwater_shards::reactor::passing::SpillQueue;
use highwater_shards::time::Instant;
use litemap::LiteMap;

use super::farewell::Farewell;
use super::handle_env::HandleEnv;
use super::routes::LeaderRoutes;
use crate::metadata::image::Image;

const MAIL_SLOTS: usize = 256;

/// What the hosts of one node share.
pub struct HostsShared {
    /// Holds the temporary files of snapshots.
    folder: PathBuf,
    /// Runs the snapshot jobs, if the node has services.
    snapshots: Option<BlockingPool>,
    /// Set once the node has booted, with the ports of its protocols.
    node: OnceLock<(Arc<HandleEnv>, Vec<u16>)>,
    /// For each shard its mail, and at most the number of that.
    mail: Vec<(SpillQueue<HostMail>, AtomicUsize)>,
    pub farewell: Arc<Farewell>,
}

impl HostsShared {
    pub fn new(folder: PathBuf, shards: usize, snapshots: Option<BlockingPool>) -> Arc<Self> {
        let mail = std::iter::repeat_with(|| (SpillQueue::new(MAIL_SLOTS), AtomicUsize::new(0)))
            .take(shards)
            .collect();
        Arc::new(Self { folder, snapshots, node: OnceLock::new(), mail, farewell: Arc::default() })
    }

    pub fn driver(self: &Arc<Self>, shard: ShardId) -> Box<dyn HostDriver> {
        Box::new(NodeDriver { hosts: Arc::clone(self), shard, routes: LiteMap::new() })
    }

    pub fn start(&self, env: &Arc<HandleEnv>, ports: Vec<u16>) {
        self.node.get_or_init(|| (Arc::clone(env), ports));
        env.gates.iter().for_each(Gate::knock);
    }

    pub fn env(&self) -> Option<&Arc<HandleEnv>> {
        self.node.get().map(|(env, _)| env)
    }

    pub fn post(&self, shard: ShardId, mail: HostMail) {
        let (queue, len) = &self.mail[usize::from(shard.0)];
        queue.push(mail);
        len.fetch_add(1, Ordering::Release);
        if let Some(env) = self.env() {
            env.gates[usize::from(shard.0)].knock();
        }
    }
}

struct HostAnswers(Arc<HostsShared>, ShardId);

impl Answers for HostAnswers {
    fn on_answer(&self, token: Token, answer: Answer) {
        self.0.post(self.1, HostMail::Answer(token, answer));
    }

    fn on_end(&self) {}
}

struct NodeDriver {
    hosts: Arc<HostsShared>,
    shard: ShardId,
    routes: LiteMap<TopicId, LeaderRoutes>,
}

impl HostDriver for NodeDriver {
    fn is_ready(&self) -> bool {
        self.hosts.env().is_some()
    }

    fn now(&self) -> Instant {
        clock::now()
    }

    fn wall_ms(&self) -> i64 {
        clock::wall_ms()
    }

    fn ports(&self) -> &[u16] {
        self.hosts.node.get().map_or(&[], |(_, ports)| ports)
    }

    fn send(&mut self, view: &Image, (node, partition): (NodeId, PartitionId), token: Token, op: Op) -> bool {
        let Some((topic, env)) = view.topic_by_id(partition.topic).zip(self.hosts.env()) else {
            return false;
        };
        let open =
            || LeaderRoutes::new(topic, env, Arc::new(HostAnswers(Arc::clone(&self.hosts), self.shard)));
        self.routes.entry(topic.id).or_insert_with(open).submit_to(
            topic,
            view,
            node,
            partition.index.0,
            token,
            op,
        )
    }

    fn on_metadata(&mut self, view: &Image) {
        self.routes.retain(|id, _| view.topic_by_id(*id).is_some());
    }

    fn spawn(&mut self, job: SnapshotJob) {
        let hosts = Arc::clone(&self.hosts);
        self.hosts
            .snapshots
            .as_ref()
            .expect("only services have snapshots")
            .run(move || jobs::run(&hosts, job));
    }

    fn mail_len(&self) -> usize {
        self.hosts.mail[usize::from(self.shard.0)].1.load(Ordering::Acquire)
    }

    fn poll_mail(&mut self) -> Option<HostMail> {
        let (queue, len) = &self.hosts.mail[usize::from(self.shard.0)];
        queue.pop().inspect(|_| _ = len.fetch_sub(1, Ordering::Relaxed))
    }
}
