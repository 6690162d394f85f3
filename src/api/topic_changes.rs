//! Creates, deletes and trims topics, for an engine, a session or a remote client.

use std::sync::Arc;
use std::time::Duration;

use highwater_shards::ids::{Offset, PartitionIndex};
use highwater_shards::mail::{Answer, Op};
use highwater_shards::reactor::clock;

use super::site::{CHANGE_MAX, HandleEnv};
use super::{Topic, remote_changes, roads, service};
use crate::handle::{Error, ErrorKind, Pending};
use crate::metadata::request::{Reply, Request, TopicRef};
use crate::metadata::topic_config::partition_config;

const RETRY: Duration = Duration::from_millis(100);
/// A failure to create a declared topic is logged after so many attempts, since a cluster's nodes start one by one.
const QUIET_ATTEMPTS: u32 = 30;

pub(super) fn create(site: &Arc<HandleEnv>, Topic(topic): Topic) -> Pending<()> {
    let (site, name) = (Arc::clone(site), topic.name.clone());
    Pending::begun(async move {
        match site.far {
            Some(_) => remote_changes::create_topic(&site, topic).await?,
            None => site.create_topic(topic).await?,
        }
        site.topic_is_ready(&name).await
    })
}

pub(super) fn ensure(site: &Arc<HandleEnv>, topic: Topic) -> Pending<()> {
    let (site, name) = (Arc::clone(site), topic.0.name.clone());
    let created = create(&site, topic);
    Pending::new(async move {
        match created.await {
            Err(error) if error.kind() == ErrorKind::Exists => site.topic_is_ready(&name).await,
            created => created,
        }
    })
}

/// Creates a topic that the program has declared, and keeps trying while the cluster lacks nodes.
pub(super) async fn create_declared(site: Arc<HandleEnv>, Topic(mut topic): Topic) {
    if topic.config.iter().all(|(name, _)| name != "min.insync.replicas") {
        let half = topic.replication_factor.unwrap_or(1).div_ceil(2);
        topic.config.push(("min.insync.replicas".into(), Some(half.to_string())));
    }
    for attempt in 1.. {
        if site.has_stopped() || site.partitions(&topic.name) > 0 {
            return;
        }
        if let (Err(error), QUIET_ATTEMPTS) = (site.create_topic(topic.clone()).await, attempt) {
            tracing::warn!("the topic {} cannot be created yet: {error}", topic.name);
        }
        tokio::time::sleep(RETRY * attempt.min(10)).await;
    }
}

pub(super) fn delete(site: &Arc<HandleEnv>, name: &str) -> Pending<()> {
    let (site, name) = (Arc::clone(site), name.to_owned());
    Pending::begun(async move {
        if site.far.is_some() {
            return remote_changes::delete_topic(&site, name).await;
        }
        let topics = vec![TopicRef::Name(name)];
        match site.client.ask(Request::DeleteTopics { topics, timeout: CHANGE_MAX }).await {
            Some(Reply::DeleteTopics(mut all)) if all.len() == 1 => {
                all.remove(0).map(drop).map_err(Error::refused)
            }
            _ => Err(Error::stopped()),
        }
    })
}

pub(super) fn trim(site: &Arc<HandleEnv>, topic: &str, partition: u32, before: u64) -> Pending<()> {
    let (site, name) = (Arc::clone(site), topic.to_owned());
    Pending::begun(async move {
        site.learn(&name).await?;
        let image = site.image();
        let topic = image.topic(&name).filter(|topic| topic.partition(PartitionIndex(partition)).is_some());
        let topic = topic.ok_or_else(|| {
            Error::new(ErrorKind::Unknown, format!("there is no partition {name}/{partition}"))
        })?;
        service::check_ordinary(topic)?;
        if !partition_config(topic, &image, &site.defaults).log.delete {
            return Err(Error::new(
                ErrorKind::Invalid,
                format!("`{name}` keeps the last record of each key, and cannot be trimmed"),
            ));
        }
        let (before, deadline) = (Some(Offset(before.min(i64::MAX as u64))), clock::now() + CHANGE_MAX);
        match roads::run_once(&site, topic, partition, Op::DeleteRecords { before, deadline }).await {
            Answer::Deleted(deleted) => deleted.map(drop).map_err(Error::from),
            _ => unreachable!("a deletion is answered with the log's start"),
        }
    })
}
