//! Supplies the admin page with statistics of the whole cluster. The node that serves the page gathers them on demand.
//!
//! Nothing runs unless someone has the page open. Queries are async tasks on the control core, but work that grows with
//! the number of partitions runs on other threads.
//!
//! Read the modules in this order:
//! 1. `query` defines the queries and their answers.
//! 2. `sampler`, `messages` and `local` answer queries about a single node.
//! 3. `overview`, `problems`, `topics`, `groups` and `cores` build the JSON of each view, which `assets/` renders.
//! 4. `repair` and `set_aside` serve the commands about damage, with the same queries.

mod cores;
mod files;
mod groups;
mod handoffs;
mod hosts;
mod links;
mod local;
mod messages;
#[cfg(feature = "mirror")]
mod mirrors;
mod overview;
mod problems;
mod query;
mod queues;
mod repair;
mod sampler;
mod services;
mod set_aside;
mod topics;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use highwater_base::blocking::spawn_blocking;
use highwater_base::task::spawn_local;
use highwater_shards::ids::{NodeId, PartitionId};
use serde::de::DeserializeOwned;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::time::Instant;

pub(super) use self::cores::DetailScope;
use self::handoffs::MOVE_TIME_MAX;
pub use self::local::LocalQueryHandler;
pub(super) use self::query::{ExcerptPosition, RepairCommand, SpaceFigures};
use self::query::{PageQuery, ReplicaFigures, SCHEMA};
use crate::config::{AdminMessages, Config};
use crate::metadata::collect::Collect as _;
use crate::metadata::image::Image;
use crate::metadata::topic_config::TopicDefaults;
use crate::net::body::{open, seal};
use crate::net::{CallError, Class, Incoming, Network as _};
use crate::runtime::cluster::{CALL_QUERY, ClusterDriver};

/// How long the admin page's overview waits for a node's answer. A short wait quickly reveals unresponsive nodes.
const OVERVIEW_TIME_MAX: Duration = Duration::from_secs(1);
/// How long the admin page waits for a node's answer in every view except the overview.
const QUERY_TIME_MAX: Duration = Duration::from_secs(3);
/// The capacity of the queue of calls to other nodes. While it is full, new queries wait for room.
const CALLS_MAX: usize = 64;
/// Number of rows on one page of a list of partitions.
const ROWS_MAX: usize = 100;

/// Builds the JSON for each view of the admin page.
pub(super) struct AdminPage {
    /// The host names under which the page is served, besides `localhost` and IP addresses.
    pub hosts: Vec<String>,
    pub messages: AdminMessages,
    node: NodeId,
    defaults: TopicDefaults,
    addresses: problems::AddressFlags,
    pub local: Arc<LocalQueryHandler>,
    calls: mpsc::Sender<RelayedQuery>,
    /// The cached JSON of the full and of the brief overview, with its timestamp. All viewers share this cache.
    overview: [Mutex<Option<(Instant, String)>>; 2],
}

/// Relays queries between the admin page and the peer connections. Only the control core's thread can use those
/// connections.
pub(super) struct QueryRelay {
    local: Arc<LocalQueryHandler>,
    calls: mpsc::Receiver<RelayedQuery>,
}

struct RelayedQuery {
    to: NodeId,
    query: PageQuery,
    reply: oneshot::Sender<Result<Bytes, CallError>>,
}

/// Replica statistics, keyed by partition and node.
#[derive(Default)]
struct FiguresByReplica(BTreeMap<(PartitionId, NodeId), ReplicaFigures>);

impl FiguresByReplica {
    fn leader(&self, image: &Image, id: PartitionId) -> Option<&ReplicaFigures> {
        self.0.get(&(id, image.partition(id)?.leader?)).filter(|replica| replica.state.is_leader)
    }
}

/// The encoded answers of several nodes.
struct NodeAnswers(Vec<(NodeId, Result<Bytes, CallError>)>);

impl NodeAnswers {
    /// Returns the decoded answers keyed by node, and a list of the nodes that gave no usable answer.
    fn decode<T: DeserializeOwned>(&self) -> (BTreeMap<NodeId, T>, Vec<NodeId>) {
        let (mut answers, mut missing) = (BTreeMap::new(), Vec::new());
        for (node, answer) in &self.0 {
            match answer.as_ref().ok().and_then(|bytes| open(SCHEMA, bytes).ok()) {
                Some(answer) => drop(answers.insert(*node, answer)),
                None => missing.push(*node),
            }
        }
        (answers, missing)
    }

    fn replicas(&self) -> FiguresByReplica {
        let nodes = self.decode::<Vec<ReplicaFigures>>().0.into_iter();
        FiguresByReplica(
            nodes
                .flat_map(|(node, all)| all.into_iter().map(move |one| ((one.state.partition, node), one)))
                .collect_tree(),
        )
    }
}

impl AdminPage {
    pub fn new(config: &Config, local: LocalQueryHandler) -> (Arc<Self>, QueryRelay) {
        let (local, (calls, queued)) = (Arc::new(local), mpsc::channel(CALLS_MAX));
        let mut hosts = config.admin.hosts.clone();
        hosts.extend([config.cluster.advertised().host, config.cluster.cluster_advertised().host]);
        let page = Self {
            hosts,
            messages: config.admin.messages,
            node: config.cluster.node_id,
            defaults: config.topic_defaults(),
            addresses: problems::AddressFlags::of(config),
            local: Arc::clone(&local),
            calls,
            overview: Default::default(),
        };
        (Arc::new(page), QueryRelay { local, calls: queued })
    }

    async fn ask_one(&self, to: NodeId, query: PageQuery) -> Result<Bytes, CallError> {
        let stopping = || CallError::Refused("the node is stopping".into());
        if to == self.node {
            // A task of its own finishes the query even if the viewer leaves, so that the limit on queries holds.
            let deadline = time_max(&query).max(QUERY_TIME_MAX);
            let answer = highwater_base::task::spawn(Arc::clone(&self.local).answer(query));
            let answer = tokio::time::timeout(deadline, answer).await.map_err(|_| CallError::TimedOut)?;
            return answer.map_err(|_| stopping())?.map(Bytes::from).map_err(CallError::Refused);
        }
        let (reply, answer) = oneshot::channel();
        self.calls.send(RelayedQuery { to, query, reply }).await.map_err(|_| stopping())?;
        answer.await.map_err(|_| stopping())?
    }

    async fn ask(&self, queries: Vec<(NodeId, PageQuery)>) -> NodeAnswers {
        let ask = |(to, query)| async move { (to, self.ask_one(to, query).await) };
        NodeAnswers(join_all(queries.into_iter().map(ask)).await)
    }

    /// Sends a query to all nodes that are not fenced.
    async fn ask_all(&self, image: &Image, query: PageQuery) -> NodeAnswers {
        let queries =
            image.nodes.values().filter(|node| !node.fenced).map(|node| (node.id, query.clone())).collect();
        self.ask(queries).await
    }
}

impl QueryRelay {
    /// Starts sending and answering queries. Call this within the control core's `LocalSet`.
    pub fn start(self, mut cluster: ClusterDriver) -> ClusterDriver {
        let Self { local, mut calls } = self;
        let on_call = move |call| drop(spawn_local(answer(Arc::clone(&local), call)));
        let Some(peers) = cluster.serve_queries(Box::new(on_call)) else { return cluster };
        spawn_local(async move {
            while let Some(RelayedQuery { to, query, reply }) = calls.recv().await {
                let peers = peers.clone();
                let deadline = time_max(&query);
                spawn_local(async move {
                    let body = seal(SCHEMA, &query).into();
                    // The viewer may be gone.
                    let _ = reply.send(peers.call(to, Class::Bulk, CALL_QUERY, body, deadline).await);
                });
            }
        });
        cluster
    }
}

fn time_max(query: &PageQuery) -> Duration {
    match query {
        PageQuery::Node
        | PageQuery::Io
        | PageQuery::BootId
        | PageQuery::Links
        | PageQuery::Mirrors
        | PageQuery::Space
        | PageQuery::Shortage
        | PageQuery::Damage
        | PageQuery::SetAside { is_for_page: true } => OVERVIEW_TIME_MAX,
        PageQuery::Move(_) => MOVE_TIME_MAX,
        _ => QUERY_TIME_MAX,
    }
}

async fn answer(local: Arc<LocalQueryHandler>, call: Incoming) {
    let answer = match open(SCHEMA, &call.body) {
        Ok(query) => local.answer(query).await,
        Err(error) => Err(error.to_string()),
    };
    match answer {
        Ok(answer) => call.answer(answer.into()),
        Err(why) => call.refuse(&why),
    }
}

/// Runs `work` on another thread, so that it delays neither Raft nor the group coordinator.
async fn off_core<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    spawn_blocking(work).await.expect("the control core's pool has a thread, so only a panic ends the work")
}

fn topic_name(image: &Image, id: PartitionId) -> &str {
    image.topic_by_id(id.topic).map_or("(deleted)", |topic| &topic.name)
}
