//! Creates, deletes and trims topics and moves their leaders, for an engine, a session or a remote client.

use std::sync::Arc;
use std::time::Duration;

use highwater_shards::ids::{NodeId, Offset, PartitionIndex};
use highwater_shards::mail::{Answer, Op, PartitionError};

use super::handle_env::{CHANGE_TIMEOUT, HandleEnv};
use super::leader_calls::LeaderCalls;
use super::{Topic, remote_changes, service};
use crate::handle::{Error, ErrorKind, Pending, Result};
use crate::metadata::command::ElectionKind;
use crate::metadata::image::Image;
use crate::metadata::request::{PartitionRef, Reassignment, Reply, Request, TopicRef, Why};
use crate::metadata::topic_config::partition_config;

const RETRY: Duration = Duration::from_millis(100);
const TRIM_RETRY: Duration = Duration::from_millis(20);
/// A failure to create a declared topic is logged after so many attempts, since a cluster's nodes start one by one.
const QUIET_ATTEMPTS: u32 = 30;

/// Runs a change of several steps to its end, whether or not somebody waits for it.
fn in_background(env: &HandleEnv, change: impl Future<Output = Result<()>> + Send + 'static) -> Pending<()> {
    if env.stop.has_begun() {
        return Pending::ready(Err(Error::stopped()));
    }
    let (done, outcome) = Pending::channel(Error::stopped);
    env.spawn(async move { _ = done.send(change.await) });
    outcome
}

pub fn create(env: &Arc<HandleEnv>, Topic(topic): Topic) -> Pending<()> {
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

pub fn ensure(env: &Arc<HandleEnv>, topic: Topic) -> Pending<()> {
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

pub fn delete(env: &Arc<HandleEnv>, name: &str) -> Pending<()> {
    let (env, name) = (Arc::clone(env), name.to_owned());
    if env.remote.is_some() {
        return in_background(&env, remote_changes::delete_topic(Arc::clone(&env), name));
    }
    Pending::begun(async move {
        let topics = vec![TopicRef::Name(name)];
        match (env.control)(Request::DeleteTopics { topics, timeout: CHANGE_TIMEOUT }).await {
            Some(Reply::DeleteTopics(mut all)) if all.len() == 1 => {
                all.remove(0).map(drop).map_err(Error::refused)
            }
            _ => Err(Error::stopped()),
        }
    })
}

pub fn trim(env: &Arc<HandleEnv>, topic: &str, partition: u32, before: u64) -> Pending<()> {
    let (own, name, deadline) = (Arc::clone(env), topic.to_owned(), env.now() + CHANGE_TIMEOUT);
    let before = Some(Offset(before.min(i64::MAX as u64)));
    in_background(env, async move {
        let (env, mut failure) = (own, Error::from(PartitionError::TimedOut));
        let trimming = async {
            let leaders = leaders_to_trim(&env, &name, partition).await?;
            loop {
                let error =
                    match leaders.call(partition, Op::DeleteRecords { before, deadline }, |_| ()).await? {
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

pub fn move_leader(env: &Arc<HandleEnv>, topic: &str, partition: u32, to: NodeId) -> Pending<()> {
    let (own, partition) =
        (Arc::clone(env), PartitionRef { topic: topic.to_owned(), index: PartitionIndex(partition) });
    in_background(env, async move {
        let (env, timeout) = (own, CHANGE_TIMEOUT);
        let replicas = Some(replicas_led_by(&env, &partition, to)?);
        // Otherwise the lead would soon go back to the preferred replica.
        let partitions = vec![Reassignment { partition: partition.clone(), replicas }];
        match (env.control)(Request::Reassign { partitions, timeout }).await {
            Some(Reply::Reassign(mut all)) if all.len() == 1 => all.remove(0).map_err(Error::refused)?,
            _ => return Err(Error::stopped()),
        }
        let elect = Request::ElectLeaders {
            kind: ElectionKind::Preferred,
            partitions: Some(vec![partition.clone()]),
            timeout,
        };
        let Some(Reply::ElectLeaders(elected)) = (env.control)(elect).await else {
            return Err(Error::stopped());
        };
        match elected.and_then(|all| all.into_iter().try_for_each(|(_, elected)| elected)) {
            Err(refusal) if refusal.why == Why::PreferredLeaderNotAvailable => {
                return Err(Error::new(ErrorKind::NotAvailable, refusal.message));
            }
            Err(refusal) if refusal.why != Why::ElectionNotNeeded => return Err(Error::refused(refusal)),
            _ => {}
        }
        let (mut images, PartitionRef { topic, index }) = (env.images.clone(), partition);
        let leader = |image: &Image| image.topic(&topic)?.partition(index)?.leader;
        let is_led = async { images.wait_for(|image| leader(image) == Some(to)).await.is_ok() };
        let words = || format!("node {to} was elected, but the lead has moved on");
        let is_led = env.timeout(timeout, is_led).await == Some(true);
        is_led
            .then_some(())
            .ok_or_else(|| Error::new(ErrorKind::NotAvailable, words()).about(&topic, index.0))
    })
}

/// Returns a partition's replicas with `to` first.
fn replicas_led_by(
    env: &HandleEnv,
    PartitionRef { topic, index }: &PartitionRef,
    to: NodeId,
) -> Result<Vec<NodeId>> {
    let (image, error) = (env.image(), |kind, why: &str| Error::new(kind, why).about(topic, index.0));
    let state = image.topic(topic).and_then(|topic| topic.partition(*index));
    let state = state.ok_or_else(|| error(ErrorKind::Unknown, "there is no such partition"))?;
    if !state.replicas.contains(&to) {
        return Err(error(ErrorKind::Invalid, &format!("node {to} has no replica, so it cannot lead")));
    } else if state.is_reassigned() || !state.isr.contains(&to) {
        let why = format!("its replicas are moving, or node {to} is not in sync; try again later");
        return Err(error(ErrorKind::NotAvailable, &why));
    }
    Ok(std::iter::once(to).chain(state.replicas.iter().copied().filter(|other| *other != to)).collect())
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
