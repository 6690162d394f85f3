//! The admin page's topic views: the topic list, one topic's partitions and messages, and partition reassignments.

use std::collections::BTreeMap;
use std::sync::Arc;

use highwater_shards::ids::{NodeId, PartitionId, PartitionIndex, TopicId};
use serde::Serialize;
use serde_json::{Value, json};

use super::query::{Excerpt, ExcerptPosition, PageQuery, ReplicaFigures, TopicFigures};
use super::{AdminPage, FiguresByReplica, NodeAnswers, ROWS_MAX, off_core, topic_name};
use crate::metadata::image::{Image, PartitionState, Topic};
use crate::metadata::topic_config::{self, ConfigSource};

/// Counts of partitions that need attention. `offline`, `under_min_isr` and `under_replicated` are disjoint: a
/// partition counts only toward the most severe one that applies.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct TopicHealth {
    pub offline: usize,
    pub under_min_isr: usize,
    pub under_replicated: usize,
    pub moving: usize,
}

impl TopicHealth {
    pub fn of<'a>(
        image: &Image,
        topic: &Topic,
        partitions: impl IntoIterator<Item = &'a PartitionState>,
    ) -> Self {
        let (isr_min, mut health) = (topic_config::settings(&topic.config, image).isr_min, Self::default());
        for state in partitions {
            health.moving += usize::from(state.is_reassigned());
            if state.leader.is_none() {
                health.offline += 1;
            } else if state.isr.len() < isr_min.min(replication_factor(state)) {
                health.under_min_isr += 1;
            } else if state.isr.len() < replication_factor(state) {
                health.under_replicated += 1;
            }
        }
        health
    }
}

/// Returns the number of replicas, excluding any that a reassignment is still adding.
fn replication_factor(state: &PartitionState) -> usize {
    state.replicas.len() - state.adding.len()
}

#[derive(Serialize)]
struct TopicRow<'a> {
    name: &'a str,
    partitions: usize,
    replication_factor: usize,
    health: TopicHealth,
    #[serde(flatten)]
    figures: TopicFigures,
}

/// Each topic's metrics, summed over the nodes that answered the query.
struct TopicTotals {
    topics: BTreeMap<TopicId, TopicFigures>,
    missing: Vec<NodeId>,
}

impl TopicTotals {
    fn of(answers: &NodeAnswers) -> Self {
        let (nodes, missing) = answers.decode::<BTreeMap<TopicId, TopicFigures>>();
        let mut sums = Self { topics: BTreeMap::new(), missing };
        for (id, figures) in nodes.into_values().flatten() {
            sums.topics.entry(id).or_default().include(figures);
        }
        sums
    }

    fn row<'a>(&self, image: &Image, topic: &'a Topic) -> TopicRow<'a> {
        TopicRow {
            name: &topic.name,
            partitions: topic.partitions.len(),
            replication_factor: topic.partitions.front().map_or(0, replication_factor),
            health: TopicHealth::of(image, topic, &topic.partitions),
            figures: self.topics.get(&topic.id).copied().unwrap_or_default(),
        }
    }
}

impl AdminPage {
    pub async fn topics(&self) -> String {
        let image = self.local.image();
        let answers = self.ask_all(&image, PageQuery::Topics).await;
        off_core(move || {
            let sums = TopicTotals::of(&answers);
            let topics: Vec<_> = image.topics().map(|topic| sums.row(&image, topic)).collect();
            json!({ "topics": topics, "missing": sums.missing }).to_string()
        })
        .await
    }

    /// Returns JSON with a topic's summary, its settings and one page of its partitions. Returns `None` if there is no
    /// such topic.
    pub async fn topic(&self, name: &str, skip: usize, only_unhealthy: bool) -> Option<String> {
        let image = self.local.image();
        let topic = Arc::clone(image.topic(name)?);
        let is_listed =
            move |state: &PartitionState| !only_unhealthy || state.isr.len() < state.replicas.len();
        let (total, ids) = select(vec![Arc::clone(&topic)], skip, is_listed).await;
        let (sums, replicas) = tokio::join!(
            self.ask_all(&image, PageQuery::Topics),
            self.ask_all(&image, PageQuery::Replicas(ids.clone()))
        );
        let settings = topic_config::describe(&topic, &image, &self.defaults).into_iter().map(|entry| {
            let source = match entry.source {
                ConfigSource::Topic => "topic",
                ConfigSource::Node => "node",
                ConfigSource::Cluster => "cluster",
                ConfigSource::File => "file",
                ConfigSource::Default => "default",
            };
            json!({ "name": entry.name, "value": entry.value, "source": source, "doc": entry.doc })
        });
        let render = move || {
            let (sums, replicas) = (TopicTotals::of(&sums), replicas.replicas());
            let rows = ids.into_iter().filter_map(|id| partition(&image, &topic, &replicas, id));
            let view = json!({
                "topic": sums.row(&image, &topic),
                "settings": Value::from_iter(settings),
                "total": total,
                "partitions": Value::from_iter(rows),
                "missing": sums.missing,
            });
            view.to_string()
        };
        Some(off_core(render).await)
    }

    /// Returns messages from `partition`, or from the topic's busiest partitions if no partition is given. Returns
    /// `None` if the topic or partition does not exist.
    pub async fn excerpts(
        &self,
        name: &str,
        partition: Option<PartitionIndex>,
        position: ExcerptPosition,
    ) -> Option<String> {
        let image = self.local.image();
        let topic = image.topic(name)?;
        let query = PageQuery::Messages { topic: topic.id, partition, position };
        let answers = match partition {
            Some(index) => {
                self.ask(Vec::from_iter(topic.partition(index)?.leader.map(|leader| (leader, query)))).await
            }
            None => self.ask_all(&image, query).await,
        };
        let render = move || {
            let (nodes, missing) = answers.decode::<Vec<Excerpt>>();
            json!({ "excerpts": Vec::from_iter(nodes.into_values().flatten()), "missing": missing })
                .to_string()
        };
        Some(off_core(render).await)
    }

    /// Returns one page of the partitions whose replicas are being reassigned.
    pub async fn moves(&self, skip: usize) -> String {
        let image = self.local.image();
        let topics = image.topics_from(TopicId(0)).cloned().collect();
        let (total, ids) = select(topics, skip, PartitionState::is_reassigned).await;
        let replicas = self.ask_all(&image, PageQuery::Replicas(ids.clone())).await.replicas();
        let moves = ids.into_iter().filter_map(|id| reassignment(&image, &replicas, id));
        let balancer = self.local.command(|reply| crate::runtime::Command::BalancerStatus { reply }).await;
        let summary = balancer.as_ref().map(|status| status.summary());
        json!({ "total": total, "moves": Value::from_iter(moves), "balancer": balancer, "summary": summary })
            .to_string()
    }
}

/// Returns the number of partitions that match `is_listed`, and one page of them.
async fn select(
    topics: Vec<Arc<Topic>>,
    skip: usize,
    is_listed: impl Fn(&PartitionState) -> bool + Send + 'static,
) -> (usize, Vec<PartitionId>) {
    off_core(move || {
        let mut ids = Vec::new();
        for topic in topics {
            let listed = (0..).zip(&topic.partitions).filter(|(_, state)| is_listed(state));
            ids.extend(listed.map(|(index, _)| topic.partition_id(PartitionIndex(index))));
        }
        (ids.len(), ids.into_iter().skip(skip).take(ROWS_MAX).collect())
    })
    .await
}

/// Returns how many of the leader's records the replica on `node` lacks.
fn lag(leader: &ReplicaFigures, node: NodeId) -> u64 {
    let lag = leader.state.lags.iter().find(|(follower, _)| *follower == node).map_or(0, |(_, lag)| *lag);
    lag.min(leader.state.log_end.0.saturating_sub(leader.state.log_start.0))
}

fn partition(image: &Image, topic: &Topic, replicas: &FiguresByReplica, id: PartitionId) -> Option<Value> {
    let (state, leader) = (topic.partition(id.index)?, replicas.leader(image, id));
    let replica = |node: &NodeId| {
        // A leader knows nothing of a follower that has been down since its election.
        let lag = leader.filter(|_| image.is_active(*node)).map(|leader| lag(leader, *node));
        json!({ "node": node, "in_sync": state.isr.contains(node), "lag": lag })
    };
    Some(json!({
        "partition": id.index,
        "leader": state.leader,
        "leader_epoch": state.leader_epoch,
        "replicas": Value::from_iter(state.replicas.iter().map(replica)),
        "health": TopicHealth::of(image, topic, [state]),
        "shard": leader.map(|leader| leader.shard),
        "log_start": leader.map(|leader| leader.state.log_start),
        "high_watermark": leader.map(|leader| leader.state.high_watermark),
        "size_bytes": leader.map(|leader| leader.state.size_bytes),
        "bytes_in": leader.map(|leader| leader.bytes_in),
    }))
}

fn reassignment(image: &Image, replicas: &FiguresByReplica, id: PartitionId) -> Option<Value> {
    let (state, leader) = (image.partition(id)?, replicas.leader(image, id));
    // A move is as far as its slowest new replica. One that has not reported yet has copied nothing.
    let copies = state.adding.iter().map(|node| replicas.0.get(&(id, *node)));
    let slowest = copies.min_by_key(|copy| copy.map(|copy| copy.state.log_end)).unwrap_or(leader);
    let progress = leader.map(|ReplicaFigures { state: source, .. }| {
        let copied = slowest.map_or(0, |copy| copy.state.log_end.0.saturating_sub(source.log_start.0));
        (copied as f64 / source.log_end.0.saturating_sub(source.log_start.0).max(1) as f64).min(1.0)
    });
    let seconds_left = leader.zip(slowest).and_then(|(leader, copy)| {
        let gain = copy.records_in - leader.records_in;
        (gain > 0.0).then(|| leader.state.log_end.0.saturating_sub(copy.state.log_end.0) as f32 / gain)
    });
    Some(json!({
        "topic": topic_name(image, id),
        "partition": id.index,
        "replicas": state.replicas,
        "adding": state.adding,
        "removing": state.removing,
        "reason": image.balance.moves.get(&id).map(|moving| moving.reason.to_string()),
        "progress": progress,
        "seconds_left": seconds_left,
        "size_bytes": leader.map(|leader| leader.state.size_bytes),
        "bytes_in": slowest.map(|copy| copy.bytes_in),
    }))
}
