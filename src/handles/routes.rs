//! Routes the operations of a producer or consumer to the partition leaders. A leader on this node is reached without a
//! socket. A leader on another node is reached through that node's cluster port.

#![expect(clippy::disallowed_types, reason = "driver: several threads may open a way to the same node")]

use std::sync::{Arc, Mutex, PoisonError};

use highwater_shards::ids::{NodeId, PartitionIndex, TopicId};
use highwater_shards::mail::{Answer, Op, PartitionError, Token};
use highwater_shards::reactor::outside::Answers;
use litemap::LiteMap;

use super::errands::{Errands, Runner, slots_for};
use super::handle_env::HandleEnv;
use super::link::requests::TopicCalls;
use super::link::{FarOp, Link, leadership};
use super::world::{Helper, LocalShards};
use crate::handle::{Error, Result};
use crate::metadata::image::{Image, Topic};

/// Routes a handle's operations to the partition leaders of one topic. Each one that is taken is answered exactly once.
pub struct LeaderRoutes {
    topic: Arc<str>,
    /// The topic's id. A recreated topic of the same name has another id, and its offsets are unrelated.
    pub id: TopicId,
    env: Arc<HandleEnv>,
    local_shards: Box<dyn LocalShards>,
    far: Arc<Errands<FarRoutes>>,
}

impl LeaderRoutes {
    pub fn new(topic: &Topic, env: &Arc<HandleEnv>, inbox: Arc<dyn Answers>) -> Self {
        let far = FarRoutes {
            env: Arc::clone(env),
            topic: (Arc::clone(&topic.name), topic.id),
            inbox: Arc::clone(&inbox),
            links: Mutex::default(),
        };
        Self {
            topic: Arc::clone(&topic.name),
            id: topic.id,
            env: Arc::clone(env),
            local_shards: env.world.enter(inbox),
            far: Errands::new(&env.world, Helper::Client, slots_for(topic.partitions.len()), far),
        }
    }

    /// Fails if the topic that `self` was created for has been deleted.
    pub fn check_topic(&self) -> Result<()> {
        self.env.image().topic_by_id(self.id).map(drop).ok_or_else(|| Error::deleted(&self.topic))
    }

    /// Sends an operation to the leader of partition number `index`. Returns `Ok(false)` if no leader is reachable now.
    ///
    /// # Errors
    /// Fails if the topic that `self` was created for has been deleted.
    pub fn submit(&self, index: u32, token: Token, op: Op) -> Result<bool> {
        let image = self.env.image();
        let topic = image.topic(&self.topic).filter(|topic| topic.id == self.id);
        let topic = topic.ok_or_else(|| Error::deleted(&self.topic))?;
        let leader = topic.partition(PartitionIndex(index)).and_then(|state| state.leader);
        if leader.is_none() {
            self.env.mark_metadata_stale();
        }
        Ok(leader.is_some_and(|leader| self.submit_to(topic, &image, leader, index, token, op)))
    }

    /// Sends an operation to the replica on `node`. Returns whether an answer will come.
    pub fn submit_to(
        &self,
        topic: &Topic,
        image: &Image,
        node: NodeId,
        index: u32,
        token: Token,
        op: Op,
    ) -> bool {
        let index = PartitionIndex(index);
        if self.env.node == node {
            let partition = topic.partition_id(index);
            let shard = image.local_shard(partition);
            return shard.map(|shard| self.local_shards.submit(shard, token, partition, op)).is_some();
        }
        let op = FarOp {
            index,
            token,
            leadership: leadership(image, self.id, index),
            revision: image.revision,
            op,
        };
        if self.far.may_run_here() {
            return self.far.runner.send(node, op);
        }
        self.far.send((node, op));
        true
    }
}

/// The links of one handle to other nodes.
struct FarRoutes {
    env: Arc<HandleEnv>,
    topic: (Arc<str>, TopicId),
    inbox: Arc<dyn Answers>,
    links: Mutex<LiteMap<NodeId, Arc<Link>>>,
}

impl FarRoutes {
    fn send(&self, node: NodeId, op: FarOp) -> bool {
        let (name, id) = &self.topic;
        let open = || Arc::new(Link::new(TopicCalls::new(&self.env, name, *id), node, &self.inbox));
        let link = Arc::clone(
            self.links.lock().unwrap_or_else(PoisonError::into_inner).entry(node).or_insert_with(open),
        );
        link.send(op)
    }
}

impl Runner for FarRoutes {
    type Errand = (NodeId, FarOp);

    fn run(&self, (node, op): Self::Errand) {
        let (token, refusal) = (op.token, Answer::refusal(&op.op, PartitionError::NotOwned));
        if !self.send(node, op) {
            self.inbox.on_answer(token, refusal);
        }
    }
}

struct SingleAnswer(tokio::sync::mpsc::UnboundedSender<Option<Answer>>);

// Only the first event counts, and nobody may be waiting any more.
impl Answers for SingleAnswer {
    fn on_answer(&self, _: Token, answer: Answer) {
        let _ = self.0.send(Some(answer));
    }

    fn on_end(&self) {
        let _ = self.0.send(None);
    }
}

/// Runs one operation at a partition's leader.
pub(super) async fn run_once(env: &Arc<HandleEnv>, topic: &Topic, index: u32, op: Op) -> Answer {
    let (sender, mut answers) = tokio::sync::mpsc::unbounded_channel();
    let (routes, refusal) = (
        LeaderRoutes::new(topic, env, Arc::new(SingleAnswer(sender))),
        Answer::refusal(&op, PartitionError::NotLeader),
    );
    match routes.submit(index, Token(0), op) {
        Ok(true) => answers.recv().await.flatten().unwrap_or(refusal),
        _ => refusal,
    }
}
