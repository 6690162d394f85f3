//! Keeps the metadata of a process without a node up to date, for the topics that it uses.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join;
use futures_util::stream::FuturesUnordered;
use highwater_shards::ids::{LeaderEpoch, NodeId, TopicId};
use highwater_shards::round_trip::RoundTrip;
use highwater_shards::time::Instant;
use litemap::LiteMap;
use tokio::sync::{Notify, mpsc, watch};

use super::connection::{ConnectionOptions, PipelinedConnection};
use super::handle_env::{BATCH_BYTES_MAX, HEDGE_AFTER, MetadataLookup, RemoteEnv};
use super::timer::Sleep;
use super::world::{Peer, World};
use crate::handle::{Error, ErrorKind, Result};
use crate::kafka::errors::ErrorCode;
use crate::kafka::messages::api_versions::ApiVersionsRequest;
use crate::kafka::messages::cluster::{DescribeConfigsRequest, DescribeConfigsResource};
use crate::kafka::messages::metadata::{MetadataRequest, MetadataRequestTopic, MetadataResponse};
use crate::metadata::collect::Collect as _;
use crate::metadata::image::{Endpoint, Image, NodeInfo, PartitionState, Topic};

/// How long the nodes may take to describe a new topic, and to say who leads.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);
const REFRESH_EVERY: Duration = Duration::from_secs(5);
/// The least time between two refreshes after errors, and for overdue requests, which idle long polls are too.
const AFTER_ERROR: Duration = Duration::from_millis(10);
const WHILE_OVERDUE: Duration = Duration::from_millis(400);
/// So many nodes keep their connections. They take turns while a request is overdue.
const CONNECTIONS_MAX: usize = 3;
/// So many ids of topics that were made again are remembered.
const RETIRED_MAX: usize = 1024;
/// The first version of Metadata with the ids of topics.
const FIRST_VERSION_WITH_IDS: i16 = 10;
/// The first version of ApiVersions with the epoch of the features, which is the revision of the node's metadata.
const FIRST_VERSION_WITH_REVISION: i16 = 3;
const RESOURCE_TOPIC: i8 = 2;

/// Starts the task, which ends when the first result is dropped or says so.
pub(super) fn start(
    world: &Arc<dyn World>,
    addresses: Vec<String>,
) -> (RemoteEnv, watch::Receiver<Arc<Image>>) {
    let (images, seen) = watch::channel(Arc::default());
    let (lookups, asked) = mpsc::unbounded_channel();
    let (stale, overdue, preferred, end, closed) = Default::default();
    let (measured, round_trip) = watch::channel(RoundTrip::default());
    let remote = RemoteEnv { stale, overdue, preferred, round_trip, lookups, end, closed };
    let refresher = MetadataRefresher {
        world: Arc::clone(world),
        nodes: addresses.into_iter().map(|address| (address, None)).collect(),
        images,
        round_trip: measured,
        topics: BTreeSet::new(),
        missing: LiteMap::new(),
        retired: VecDeque::new(),
        furthest: None,
        refreshed_at: Instant::ZERO,
        settings_at: Instant::ZERO,
    };
    let (end, refresh) = (
        Arc::clone(&remote.end),
        refresher.run(asked, Arc::clone(&remote.stale), Arc::clone(&remote.overdue)),
    );
    world.spawn(Box::pin(async move {
        tokio::select! {
            biased;
            () = end.notified() => {}
            () = refresh => {}
        }
    }));
    (remote, seen)
}

struct MetadataRefresher {
    world: Arc<dyn World>,
    /// The addresses of the nodes, in the order in which they are asked.
    nodes: Vec<(String, Option<PipelinedConnection>)>,
    images: watch::Sender<Arc<Image>>,
    round_trip: watch::Sender<RoundTrip>,
    topics: BTreeSet<String>,
    /// Since when, and in how many responses in a row, a topic of the image has been unknown.
    missing: LiteMap<Arc<str>, (Instant, usize)>,
    /// The earlier ids of topics, which a node that is behind still names.
    retired: VecDeque<TopicId>,
    /// The node with the highest revision, and that revision. One that is behind may also name an id that is new here.
    furthest: Option<(String, u64)>,
    refreshed_at: Instant,
    /// When the topics' settings were asked for.
    settings_at: Instant,
}

impl MetadataRefresher {
    async fn run(
        mut self,
        mut lookups: mpsc::UnboundedReceiver<MetadataLookup>,
        stale: Arc<Notify>,
        overdue: Arc<Notify>,
    ) {
        loop {
            let passed = self.world.now().since(self.refreshed_at);
            let after = |time: Duration| Sleep::new(&self.world, time.saturating_sub(passed));
            let (soon, later, periodic) = (after(AFTER_ERROR), after(WHILE_OVERDUE), after(REFRESH_EVERY));
            // A node that is cut off from the others keeps naming the old leaders, so others get their turn.
            let turn_among = tokio::select! {
                biased;
                lookup = lookups.recv() => {
                    let Some((topic, done)) = lookup else { return };
                    // Nobody may be waiting.
                    let _ = done.send(self.look_up(topic).await);
                    continue;
                }
                () = async { soon.await; stale.notified().await } => self.nodes.len(),
                () = async { later.await; overdue.notified().await } => CONNECTIONS_MAX,
                () = periodic => 1,
            };
            let has_changed = self.refresh(REFRESH_TIMEOUT).await.is_ok_and(|(has_changed, _)| has_changed);
            self.refreshed_at = self.world.now();
            if self.settings_at + REFRESH_EVERY <= self.refreshed_at {
                self.settings_at = self.refreshed_at;
                self.refresh_settings(self.topics.clone()).await;
            }
            if !self.missing.is_empty() {
                self.turn(self.nodes.len());
            } else if !has_changed {
                self.turn(turn_among);
            }
        }
    }

    /// Puts the first node behind the first `among`.
    fn turn(&mut self, among: usize) {
        let among = among.min(self.nodes.len());
        self.nodes[..among].rotate_left(1);
    }

    async fn look_up(&mut self, topic: Option<String>) -> Result<()> {
        let is_new = topic.clone().is_some_and(|topic| self.topics.insert(topic));
        let mut outcome = Ok(());
        for _ in 0..self.nodes.len() {
            let (_, response) = self.refresh(LOOKUP_TIMEOUT).await?;
            let returned =
                response.topics.iter().find(|returned| returned.name.as_deref() == topic.as_deref());
            outcome = match (
                returned.map_or(0, |returned| returned.error_code),
                topic.as_deref().unwrap_or_default(),
            ) {
                (0, _) => Ok(()),
                (code, name) if code == ErrorCode::TopicAuthorizationFailed.wire() => {
                    Err(Error::denied(name))
                }
                (_, name) => Err(Error::no_topic(name)),
            };
            if outcome.is_ok() {
                self.refresh_settings(topic.into_iter().collect_tree()).await;
                return outcome;
            }
            self.turn(self.nodes.len());
        }
        // A program's users may name any number of topics that do not exist.
        if let Some(topic) = topic.filter(|_| is_new) {
            self.topics.remove(&topic);
        }
        outcome
    }

    /// One node may be behind, so a topic counts as deleted only when all that answer have not known it for a while.
    fn forget_deleted(&mut self, image: &mut Image, response: &MetadataResponse) {
        const MISSING_TOPIC_TIMEOUT: Duration = Duration::from_secs(3);
        let (earlier, now) = (std::mem::take(&mut self.missing), self.world.now());
        for returned in response.topics.iter().filter(|_| response.controller_id >= 0) {
            let Some(topic) = returned.name.as_ref().and_then(|name| image.topic(name)).cloned() else {
                continue;
            };
            // If all name a retired id, it was a node that is behind which had it retired.
            let is_other = returned.error_code == 0 && returned.topic_id != topic.id;
            if !is_other && returned.error_code != ErrorCode::UnknownTopicOrPartition.wire() {
                continue;
            }
            let (since, count) = earlier.get(&topic.name).copied().unwrap_or((now, 0));
            if count >= self.nodes.len() && now.since(since) > MISSING_TOPIC_TIMEOUT {
                image.remove_topic(topic.id);
                // That node may have gone with an earlier cluster.
                self.furthest = None;
            } else {
                self.missing.insert(Arc::clone(&topic.name), (since, count + 1));
            }
        }
    }

    fn connection(&mut self, place: usize) -> &PipelinedConnection {
        let (address, connection) = &mut self.nodes[place];
        connection.get_or_insert_with(|| {
            let (world, peer) = (Arc::clone(&self.world), Peer::Address(address.clone()));
            let options = ConnectionOptions::default();
            PipelinedConnection::new(&self.world, options, Box::new(move || world.dial(peer.clone())))
        })
    }

    /// Asks the nodes one after the other, without waiting long for any. The one that answers becomes the first.
    /// Returns its revision too, if it tells that.
    async fn ask(&mut self, timeout: Duration) -> Result<(Option<u64>, MetadataResponse)> {
        let asked = |name: &String| MetadataRequestTopic { name: Some(name.clone()), ..Default::default() };
        let topics = Some(self.topics.iter().map(asked).collect());
        let request = MetadataRequest { topics, allow_auto_topic_creation: false, ..Default::default() };
        let (mut places, mut responses) = (0..self.nodes.len(), FuturesUnordered::new());
        let mut error = Error::new(ErrorKind::NotAvailable, "no node is known");
        // A new connection with TLS and a login takes six round trips.
        let timeout = timeout + 3 * self.round_trip.borrow().slack();
        loop {
            if let Some(place) = places.next() {
                let sent = self.world.now();
                let connection = self.connection(place);
                let both = join(
                    connection.call(
                        FIRST_VERSION_WITH_REVISION..=i16::MAX,
                        timeout,
                        ApiVersionsRequest::default(),
                    ),
                    connection.call(FIRST_VERSION_WITH_IDS..=i16::MAX, timeout, request.clone()),
                );
                responses.push(async move { (place, sent, both.await) });
            }
            match Sleep::new(&self.world, HEDGE_AFTER).limit(responses.next()).await {
                Some(Some((place, sent, (features, Ok(response))))) => {
                    self.round_trip.send_modify(|round_trip| round_trip.record(self.world.now().since(sent)));
                    self.nodes.rotate_left(place);
                    self.nodes
                        .iter_mut()
                        .skip(CONNECTIONS_MAX)
                        .for_each(|(_, connection)| *connection = None);
                    let revision = features.ok().and_then(|of| of.finalized_features_epoch.try_into().ok());
                    return Ok((revision, response));
                }
                Some(Some((.., (_, Err(why))))) => error = why.failure.into(),
                Some(None) => return Err(error),
                None => {}
            }
        }
    }

    /// Returns whether a leader has changed, and the response.
    async fn refresh(&mut self, timeout: Duration) -> Result<(bool, MetadataResponse)> {
        let (revision, response) = self.ask(timeout).await?;
        let is_behind =
            response.controller_id < 0 || revision.is_some_and(|revision| self.note_revision(revision));
        let mut image = Image::clone(&self.images.borrow());
        let has_changed = self.apply(&mut image, &response, is_behind);
        self.forget_deleted(&mut image, &response);
        for address in image.nodes.values().map(|node| crate::control::forming::show(&node.client)) {
            if self.nodes.iter().all(|(known, _)| *known != address) {
                self.nodes.push((address, None));
            }
        }
        self.publish(image);
        Ok((has_changed, response))
    }

    /// Notes the revision of the node that has just answered, and returns whether another node is further. A node's own
    /// revision may fall, as after a restore.
    fn note_revision(&mut self, revision: u64) -> bool {
        let node = &self.nodes[0].0;
        let is_behind =
            self.furthest.as_ref().is_some_and(|(other, highest)| other != node && revision < *highest);
        if !is_behind {
            self.furthest = Some((node.clone(), revision));
        }
        is_behind
    }

    fn publish(&self, mut image: Image) {
        image.revision.0 += 1;
        self.images.send_replace(Arc::new(image));
    }

    /// Asks the node that has just answered for the topics' size limits. Without an answer they stay as they are.
    async fn refresh_settings(&mut self, topics: BTreeSet<String>) {
        let asked = |resource_name| DescribeConfigsResource {
            resource_type: RESOURCE_TOPIC,
            resource_name,
            configuration_keys: Some(vec![BATCH_BYTES_MAX.into()]),
        };
        if topics.is_empty() {
            return;
        }
        let request = DescribeConfigsRequest {
            resources: topics.into_iter().map(asked).collect(),
            ..Default::default()
        };
        let timeout = REFRESH_TIMEOUT / 4 + self.round_trip.borrow().slack();
        let Ok(response) = self.connection(0).call(1..=4, timeout, request).await else { return };
        let mut image = Image::clone(&self.images.borrow());
        for returned in response.results.into_iter().filter(|returned| returned.error_code == 0) {
            let Some(id) = image.topic(&returned.resource_name).map(|topic| topic.id) else { continue };
            let Some(topic) = image.remove_topic(id) else { continue };
            let config = returned.configs.into_iter().filter_map(|config| Some((config.name, config.value?)));
            image.put_topic(Topic { config: Arc::new(config.collect_tree()), ..Topic::clone(&topic) });
        }
        self.publish(image);
    }

    /// Takes over what is new in a response, and returns whether there are other leaders.
    fn apply(&mut self, image: &mut Image, response: &MetadataResponse, is_behind: bool) -> bool {
        let node = |id: &i32| u32::try_from(*id).ok().map(NodeId);
        for broker in &response.brokers {
            let (Some(id), Ok(port)) = (node(&broker.node_id), u16::try_from(broker.port)) else { continue };
            let client = Endpoint { host: broker.host.clone(), port };
            image.nodes.insert(id, Arc::new(NodeInfo { id, client, ..NodeInfo::default() }));
        }
        let mut has_changed = false;
        // A node that has just started knows no topic, so one that is missing stays for now.
        for returned in response
            .topics
            .iter()
            .filter(|returned| returned.error_code == 0 && !returned.partitions.is_empty())
        {
            let Some(name) = returned.name.clone() else { continue };
            let old_id = image.topic(&name).map(|old| old.id);
            if let Some(old_id) = old_id.filter(|id| *id != returned.topic_id) {
                if is_behind || self.retired.contains(&returned.topic_id) {
                    continue;
                }
                self.retired.truncate(RETIRED_MAX - 1);
                self.retired.push_front(old_id);
            }
            let old = old_id.and_then(|id| image.remove_topic(id));
            let known = old.filter(|old| old.id == returned.topic_id);
            let (mut partitions, config) =
                known.map(|old| (old.partitions.clone(), Arc::clone(&old.config))).unwrap_or_default();
            (partitions.len()..returned.partitions.len())
                .for_each(|_| partitions.push_back(PartitionState::default()));
            for returned in &returned.partitions {
                let leader_epoch = LeaderEpoch::from_wire(returned.leader_epoch).unwrap_or_default();
                let state = partitions.get_mut(returned.partition_index.cast_unsigned() as usize);
                let Some(state) = state.filter(|state| state.leader_epoch <= leader_epoch) else { continue };
                has_changed |= state.leader != node(&returned.leader_id);
                let [replicas, isr] = [&returned.replica_nodes, &returned.isr_nodes]
                    .map(|ids| ids.iter().filter_map(node).collect());
                *state = PartitionState {
                    leader: node(&returned.leader_id),
                    leader_epoch,
                    replicas,
                    isr,
                    ..Default::default()
                };
            }
            image.put_topic(Topic { id: returned.topic_id, name, partitions, config });
        }
        has_changed
    }
}
