//! Creates, deletes and trims topics, for an engine, a session or a remote client.

use std::sync::Arc;
use std::time::Duration;

use highwater_shards::ids::{Offset, PartitionIndex};
use highwater_shards::mail::{Answer, Op, PartitionError};

use super::handle_env::{CHANGE_TIMEOUT, HandleEnv};
use super::leader_calls::LeaderCalls;
use super::{Topic, remote_changes, service};
use crate::handle::{Error, ErrorKind, Pending, Result};
use crate::metadata::request::{Reply, Request, TopicRef};
use crate::metadata::topic_config::partition_config;

const RETRY: Duration = Duration::from_millis(100);
const TRIM_RETRY: Duration = Duration::from_millis(20);
/// A failure to create a declared topic is logged after so many attempts, since a cluster's nodes start one by one.
const QUIET_ATTEMPTS: u32 = 30;

/// Runs a change of several steps to its end, whether or not somebody waits for it.
fn in_background(env: &HandleEnv, change: impl Future<Output = Result<()>> + Send + 'static) -> Pending<()> {
    let (done, outcome) = Pending::channel(Error::stopped);
    env.spawn(async move { _ = done.send(change.await) });
    outcome
}

pub(super) fn create(env: &Arc<HandleEnv>, Topic(topic): Topic) -> Pending<()> {
    let (env, own, name) = (Arc::clone(env), Arc::clone(env), topic.name.clone());
    let created = match env.remote {
        Some(_) => in_background(&env, remote_changes::create_topic(own, topic)),
        None => Pending::begun(async move { own.create_topic(topic).await }),
    };
    Pending::new(async move {
        created.await?;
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
            highwater_base::warn!("the topic {} cannot be created yet: {error}", topic.name);
        }
        env.sleep(RETRY * attempt.min(10)).await;
    }
}

pub(super) fn delete(env: &Arc<HandleEnv>, name: &str) -> Pending<()> {
    let (env, name) = (Arc::clone(env), name.to_owned());
    if env.remote.is_some() {
        return in_background(&env, remote_changes::delete_topic(Arc::clone(&env), name));
    }
    Pending::begun(async move {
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
    let (own, name, deadline) = (Arc::clone(env), topic.to_owned(), env.now() + CHANGE_TIMEOUT);
    let before = Some(Offset(before.min(i64::MAX as u64)));
    in_background(env, async move {
        let (env, mut failure) = (own, Error::from(PartitionError::TimedOut));
        let trimming = async {
            let leaders = leaders_to_trim(&env, &name, partition).await?;
            loop {
                let error =
                    match leaders.call(partition, Op::DeleteRecords { before, deadline }, || ()).await? {
                        Some(Answer::Deleted(Ok(_))) => return Ok(()),
                        // A process without a node knows no cleanup policy, so the leader judges.
                        Some(Answer::Deleted(Err(PartitionError::InvalidBatch))) => {
                            return Err(untrimmable(&name));
                        }
                        Some(Answer::Deleted(Err(error))) => Error::from(error),
                        _ => Error::from(PartitionError::NotLeader),
                    };
                if !matches!(error.kind(), ErrorKind::NotAvailable | ErrorKind::TimedOut) {
                    return Err(error);
                }
                failure = error.unknown();
                env.sleep(TRIM_RETRY).await;
            }
        };
        let trimmed = env.unless_stopped(env.timeout(deadline.since(env.now()), trimming)).await?;
        trimmed.unwrap_or(Err(failure))
    })
}

fn untrimmable(name: &str) -> Error {
    let words = format!(
        "`{name}` keeps the last record of each key or the calls of a service, and cannot be trimmed"
    );
    Error::new(ErrorKind::Invalid, words)
}

async fn leaders_to_trim(env: &Arc<HandleEnv>, name: &str, partition: u32) -> Result<LeaderCalls> {
    env.load_topic(name).await?;
    let image = env.image();
    let topic = image.topic(name).filter(|topic| topic.partition(PartitionIndex(partition)).is_some());
    let topic = topic
        .ok_or_else(|| Error::new(ErrorKind::Unknown, format!("there is no partition {name}/{partition}")))?;
    service::check_ordinary(topic)?;
    if !partition_config(topic, &image, &env.defaults).log.delete {
        return Err(untrimmable(name));
    }
    Ok(LeaderCalls::new(topic, env))
}
