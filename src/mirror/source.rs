//! A mirror's source: its brokers, topics and leaders, as it has last told them.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use highwater_kafka::messages::metadata::{MetadataRequest, MetadataRequestTopic, MetadataResponse};
use highwater_metadata::topic_config::shorten;
use highwater_shards::ids::{LeaderEpoch, PartitionIndex, TopicId};

use crate::codes::check;
use crate::offsets::Place;
use crate::{Peer, Result, World};

/// Each broker takes a fetcher.
const BROKERS_MAX: usize = 1000;
/// Is said of a topic that [`Layout::lasting_topics`] lacks.
pub const NOT_LASTING: &str = "the source no longer lists it with the same id";

/// Asks about all topics, or `only` one.
async fn metadata(world: &impl World, peer: &Peer, only: Option<&str>) -> Result<MetadataResponse> {
    let topics =
        only.map(|name| vec![MetadataRequestTopic { name: Some(name.into()), ..Default::default() }]);
    let request = MetadataRequest { topics, allow_auto_topic_creation: false, ..Default::default() };
    let answer = world.call(peer, 7..=12, request).await?;
    check(answer.error_code).map_err(|why| format!("the source refuses Metadata: {why}"))?;
    Ok(answer)
}

pub struct SourceTopic {
    pub id: TopicId,
    /// By partition.
    pub leaders: Vec<Option<(Peer, LeaderEpoch)>>,
    pub highest_epoch: LeaderEpoch,
    pub replicas: u16,
}

/// One answer to Metadata.
pub struct Layout {
    /// Who has answered.
    pub informant: Peer,
    pub cluster_id: String,
    pub brokers: Vec<Peer>,
    pub topics: BTreeMap<Arc<str>, SourceTopic>,
}

impl Layout {
    fn empty(mirror: &str) -> Rc<Self> {
        let (cluster_id, brokers, topics) = Default::default();
        Rc::new(Self {
            informant: Peer::Source { mirror: mirror.into(), address: None },
            cluster_id,
            brokers,
            topics,
        })
    }

    fn of(mirror: &Arc<str>, informant: Peer, answer: MetadataResponse) -> Result<Self> {
        if !(1..=BROKERS_MAX).contains(&answer.brokers.len()) {
            return Err(format!("the source names {} brokers", answer.brokers.len()));
        }
        let brokers = Vec::from_iter(answer.brokers.iter().map(|broker| {
            let (host, port) = (broker.host.trim_matches(['[', ']']), broker.port);
            let address =
                if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
            Peer::Source { mirror: Arc::clone(mirror), address: Some(address.into()) }
        }));
        let mut topics = BTreeMap::new();
        for topic in answer.topics.into_iter().filter(|topic| !topic.partitions.is_empty()) {
            let (mut leaders, mut highest_epoch) = (vec![None; topic.partitions.len()], LeaderEpoch(0));
            // One that is being moved has more.
            let replicas =
                topic.partitions.iter().fold(u16::MAX, |least, of| least.min(of.replica_nodes.len() as u16));
            for partition in topic.partitions {
                let at = answer.brokers.iter().position(|broker| broker.node_id == partition.leader_id);
                let epoch = LeaderEpoch::from_wire(partition.leader_epoch);
                highest_epoch = highest_epoch.max(epoch.unwrap_or_default());
                if let Some(leader) = leaders.get_mut(partition.partition_index as usize) {
                    *leader = at.map(|at| brokers[at].clone()).zip(epoch);
                }
            }
            topics.insert(
                topic.name.unwrap_or_default(),
                SourceTopic { id: topic.topic_id, leaders, highest_epoch, replicas },
            );
        }
        Ok(Self {
            informant,
            cluster_id: answer.cluster_id.as_deref().unwrap_or_default().into(),
            brokers,
            topics,
        })
    }

    /// Returns the topics that still have the same ids, of all or of `only` one. Other requests name a topic, so their answers
    /// are known to be about this layout's topic only once a later call of this has returned it.
    pub async fn lasting_topics(&self, world: &impl World, only: Option<&str>) -> Result<BTreeSet<Arc<str>>> {
        let topics = metadata(world, &self.informant, only).await?.topics.into_iter();
        let is_same = |name: &str, id| self.topics.get(name).is_some_and(|known| known.id == id);
        // A topic that is asked for by its name is listed even if it is gone.
        let topics = topics.filter(|topic| !topic.partitions.is_empty());
        Ok(topics.filter_map(|topic| topic.name.filter(|name| is_same(name, topic.topic_id))).collect())
    }

    pub fn topic(&self, name: &str) -> Result<&SourceTopic> {
        self.topics
            .get(name)
            .ok_or_else(|| format!("the source has no topic '{name}', or its user may not read it"))
    }

    pub fn place(&self, topic: &Arc<str>, index: PartitionIndex) -> Result<Place> {
        let leader = self.topic(topic)?.leaders.get(index.0 as usize).cloned().flatten();
        let (leader, epoch) = leader.ok_or_else(|| format!("{topic}/{index} has no leader at the source"))?;
        Ok(Place { topic: Arc::clone(topic), index, leader, epoch })
    }
}

#[derive(Clone)]
pub struct Source {
    /// That of the mirror.
    pub name: Arc<str>,
    /// `None` takes any cluster.
    pub cluster_id: Option<String>,
    layout: RefCell<Rc<Layout>>,
    /// Whether an error has suggested that leaders have changed.
    pub is_stale: Cell<bool>,
    failures: Cell<usize>,
}

impl Source {
    pub fn new(name: &str, cluster_id: Option<String>) -> Self {
        let (layout, (is_stale, failures)) = (Layout::empty(name).into(), Default::default());
        Self { name: name.into(), cluster_id, layout, is_stale, failures }
    }

    /// Is empty until the source has answered.
    pub fn layout(&self) -> Rc<Layout> {
        Rc::clone(&self.layout.borrow())
    }

    pub async fn refresh(&self, world: &impl World) -> Result<Rc<Layout>> {
        self.is_stale.set(false);
        // The file may name only a broker that has died, and the known ones may all have moved.
        let first = self.ask(world).await;
        let layout = Rc::new(if first.is_ok() || self.layout().brokers.is_empty() {
            first
        } else {
            self.ask(world).await
        }?);
        if let Some(known) = self.cluster_id.as_ref().filter(|known| **known != layout.cluster_id) {
            self.layout.replace(Layout::empty(&self.name));
            return Err(format!(
                "{}.yaml leads to the cluster {:?}, but the mirror copies {known:?}",
                self.name,
                shorten(&layout.cluster_id)
            ));
        }
        self.layout.replace(Rc::clone(&layout));
        Ok(layout)
    }

    async fn ask(&self, world: &impl World) -> Result<Layout> {
        let (known, failures) = (self.layout(), self.failures.get());
        let broker = (failures / 2).checked_rem(known.brokers.len()).filter(|_| failures % 2 == 1);
        let bootstrap = Peer::Source { mirror: Arc::clone(&self.name), address: None };
        let peer = broker.map_or(bootstrap, |at| known.brokers[at].clone());
        let answer = metadata(world, &peer, None).await;
        answer
            .and_then(|answer| Layout::of(&self.name, peer, answer))
            .inspect_err(|_| self.failures.set(failures + 1))
    }
}
