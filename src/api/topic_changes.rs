//! Creates, deletes and trims topics, for an engine, a session or a remote client.

use std::sync::Arc;
use std::time::Duration;

use highwater_shards::ids::{Offset, PartitionIndex};
use highwater_shards::mail::{Answer, Op};
use highwater_shards::reactor::clock;

use super::handle_env::{CHANGE_TIMEOUT, HandleEnv};
use super::{Topic, remote_changes, routes, service};
use crate::handle::{Error, ErrorKind, Pending};
use crate::metadata::request::{Reply, Request, TopicRef};
use crate::metadata::topic_config::partition_config;

const RETRY: Duration = Duration::from_millis(100);
/// A failure to create a declared topic is logged after so many attempts, since a cluster's nodes start one by one.
const QUIET_ATTEMPTS: u32 = 30;

pub(super) fn create(env: &Arc<HandleEnv>, Topic(topic): Topic) -> Pending<()> {
    let (env, name) = (Arc::clone(env), topic.name.clone());
    Pending::begun(async move {
        match env.remote {
            Some(_) => remote_changes::create_topic(&env, topic).await?,
            None => env.create_topic(topic).await?,
        }
        env.topic_is_ready(&name).await
    })
}

pub(super) fn ensure(env: &Arc<HandleEnv>, topic: Topic) -> Pending<()> {
    let (env, name) = (Arc::clone(env), topic.0.name.clone());
    let created = create(&env, topic);
    Pending::new(async move {
        match created.await {
            Err(error) if error.kind() == ErrorKind::Exists => env.topic_is_ready(&name).await,
            created => created,
        }
    })
}

/// Creates a topic that the program has declared, and keeps trying while the cluster lacks nodes.
pub(super) async fn create_declared(env: Arc<HandleEnv>, Topic(mut topic): Topic) {
    if topic.config.iter().all(|(name, _)| name != "min.insync.replicas") {
        let half = topic.replication_factor.unwrap_or(1).div_ceil(2);
        topic.config.push(("min.insync.replicas".into(), Some(half.to_string())));
    }
    for attempt in 1.. {
        if env.has_stopped() || env.partitions(&topic.name) > 0 {
            return;
        }
        if let (Err(error), QUIET_ATTEMPTS) = (env.create_topic(topic.clone()).await, attempt) {
            tracing::warn!("the topic {} cannot be created yet: {error}", topic.name);
        }
        tokio::time::sleep(RETRY * attempt.min(10)).await;
    }
}

pub(super) fn delete(env: &Arc<HandleEnv>, name: &str) -> Pending<()> {
    let (env, name) = (Arc::clone(env), name.to_owned());
    Pending::begun(async move {
        if env.remote.is_some() {
            return remote_changes::delete_topic(&env, name).await;
        }
        let topics = vec![TopicRef::Name(name)];
        match env.client.ask(Request::DeleteTopics { topics, timeout: CHANGE_TIMEOUT }).await {
            Some(Reply::DeleteTopics(mut all)) if all.len() == 1 => {
                all.remove(0).map(drop).map_err(Error::refused)
            }
            _ => Err(Error::stopped()),
        }
    })
}

pub(super) fn trim(env: &Arc<HandleEnv>, topic: &str, partition: u32, before: u64) -> Pending<()> {
    let (env, name) = (Arc::clone(env), topic.to_owned());
    Pending::begun(async move {
        env.load_topic(&name).await?;
        let image = env.image();
        let topic = image.topic(&name).filter(|topic| topic.partition(PartitionIndex(partition)).is_some());
        let topic = topic.ok_or_else(|| {
            Error::new(ErrorKind::Unknown, format!("there is no partition {name}/{partition}"))
        })?;
        service::check_ordinary(topic)?;
        if !partition_config(topic, &image, &env.defaults).log.delete {
            return Err(Error::new(
                ErrorKind::Invalid,
                format!("`{name}` keeps the last record of each key, and cannot be trimmed"),
            ));
        }
        let (before, deadline) = (Some(Offset(before.min(i64::MAX as u64))), clock::now() + CHANGE_TIMEOUT);
        match routes::run_once(&env, topic, partition, Op::DeleteRecords { before, deadline }).await {
            Answer::Deleted(deleted) => deleted.map(drop).map_err(Error::from),
            _ => unreachable!("a deletion is answered with the log's start"),
        }
    })
}
