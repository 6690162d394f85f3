//! Opens the handles in the simulator's [`World`].

use std::sync::Arc;

use highwater::metadata::image::{Image, Topic};
use highwater::metadata::request::{Reply, Request};
use highwater::metadata::topic_config::TopicDefaults;
use highwater::{Pending, Result};
use highwater_handles::handle_env::{HandleEnv, asking};
use highwater_handles::rights::HandleRights;
use highwater_handles::routes::LeaderRoutes;
use highwater_handles::service::{Service, ServiceHandle};
use highwater_handles::world::World;
use highwater_handles::{ConsumerBuilder, GroupBuilder, ProducerBuilder, QueueBuilder, Transaction, remote};
use highwater_shards::ids::NodeId;
use highwater_shards::reactor::outside::Answers;
use tokio::sync::{mpsc, oneshot, watch};

/// Opens handles as an `Engine` or a `Remote` does.
#[derive(Clone, Debug)]
pub struct Handles(Arc<HandleEnv>);

impl Handles {
    /// For a node. It has stopped once the sender of `images` is dropped.
    pub fn on_node(
        world: Arc<dyn World>,
        node: NodeId,
        images: watch::Receiver<Arc<Image>>,
        requests: mpsc::Sender<(Request, oneshot::Sender<Reply>)>,
        defaults: TopicDefaults,
    ) -> Self {
        let control = asking(requests, |request, reply| (request, reply));
        let (gates, remote, stop, pools) = Default::default();
        Self(Arc::new(HandleEnv {
            node,
            images,
            gates,
            control,
            defaults,
            world,
            remote,
            stop,
            pools,
            last_image: Default::default(),
        }))
    }

    /// For a process without a node, which dials these addresses first.
    pub fn remote(world: Arc<dyn World>, addresses: Vec<String>) -> Self {
        Self(remote::start(world, addresses))
    }

    /// Fetches a topic's metadata. Without a node this must succeed before a handle is opened, which would block.
    pub async fn load_topic(&self, topic: &str) -> Result<()> {
        self.0.load_topic(topic).await
    }

    /// Runs the handles' part of a stop within `time`. Without a node, this is `Remote::close`.
    pub fn finish(&self, time: std::time::Duration) -> Pending<()> {
        self.0.stop.set_timeout(time);
        if self.0.remote.is_some() {
            remote::close(&self.0)
        } else {
            Pending::new(self.0.stop.finish(&self.0.world))
        }
    }

    /// Returns the metadata that the handles go by.
    pub fn image(&self) -> Arc<Image> {
        self.0.image()
    }

    /// Like `Engine::producer`.
    pub fn producer(&self, topic: &str) -> ProducerBuilder {
        ProducerBuilder::new(&self.0, topic)
    }

    /// Like `Engine::consumer`.
    pub fn consumer(&self, topic: &str) -> ConsumerBuilder {
        ConsumerBuilder::new(&self.0, topic)
    }

    /// Like `Engine::group`.
    pub fn group(&self, group: &str, topic: &str) -> GroupBuilder {
        GroupBuilder::new(&self.0, group, topic)
    }

    /// Like `Engine::queue`.
    pub fn queue(&self, group: &str, topic: &str) -> QueueBuilder {
        QueueBuilder::new(&self.0, group, topic)
    }

    /// Like `Engine::transaction`.
    pub fn transaction(&self, id: &str) -> Pending<Transaction> {
        Transaction::open(&self.0, id, HandleRights::ALL)
    }

    /// Like `Engine::service`.
    pub fn service<S: Service>(&self, name: &str) -> Result<ServiceHandle<S>> {
        ServiceHandle::open(&self.0, name)
    }

    /// Returns the way that a shard's host takes to the replicas of a topic.
    pub fn link(&self, topic: &Topic, answers: Arc<dyn Answers>) -> LeaderRoutes {
        LeaderRoutes::new(topic, &self.0, answers)
    }
}
