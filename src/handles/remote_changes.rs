//! Changes the metadata from a process without a node, by Kafka's requests.

use std::sync::Arc;
use std::time::Duration;

use highwater_shards::time::Instant;

use super::coordinator::Coordinator;
use super::handle_env::{CHANGE_TIMEOUT, HandleEnv};
use crate::client::ANSWER_GRACE;
use crate::handle::{Error, ErrorKind, Result};
use crate::kafka::api::Call;
use crate::kafka::errors::ErrorCode;
use crate::kafka::messages::admin::{
    CreatableTopic, CreatableTopicConfig, CreateTopicsRequest, DeleteTopicsRequest,
};
use crate::kafka::messages::cluster::{
    AlterConfigsResource, AlterableConfig, DescribeConfigsRequest, DescribeConfigsResource,
    IncrementalAlterConfigsRequest,
};
use crate::kafka::messages::shares::{
    DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsRequestGroup,
    DescribeShareGroupOffsetsRequestTopic, ShareGroupHeartbeatRequest,
};
use crate::metadata::image::Topic;
use crate::metadata::request::{ConfigChange, ConfigOp, NewTopic};

const TIMEOUT_MS: i32 = CHANGE_TIMEOUT.as_millis() as i32;
const RESPONSE_TIMEOUT: Duration = CHANGE_TIMEOUT.saturating_add(ANSWER_GRACE);
const RETRY: Duration = Duration::from_millis(50);
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);
const SETTING_TIMEOUT: Duration = Duration::from_secs(1);
const LOCK_DURATION: &str = "share.record.lock.duration.ms";
const RESOURCE_GROUP: i8 = 32;
/// The member epoch with which a member leaves.
const LEAVE_GROUP_EPOCH: i32 = -1;

/// Converts the outcome of a change of the metadata to the error that a node gives its own handles.
fn check(name: &str, code: i16, message: Option<String>) -> Result<()> {
    use ErrorCode as E;
    let kind = match E::ALL.iter().find(|known| known.wire() == code) {
        Some(E::None) => return Ok(()),
        Some(E::TopicAuthorizationFailed | E::GroupAuthorizationFailed | E::ClusterAuthorizationFailed) => {
            return Err(Error::denied(name));
        }
        Some(E::TopicAlreadyExists) => ErrorKind::Exists,
        Some(E::UnknownTopicOrPartition | E::UnknownTopicId) => ErrorKind::Unknown,
        Some(E::RequestTimedOut) => ErrorKind::TimedOut,
        Some(E::KafkaStorageError) => ErrorKind::StorageFull,
        Some(E::NotController) => ErrorKind::NotAvailable,
        Some(E::ThrottlingQuotaExceeded) => ErrorKind::Overloaded,
        _ => ErrorKind::Invalid,
    };
    Err(Error::new(
        kind,
        message.unwrap_or_else(|| format!("`{name}`: a node answers with Kafka's error {code}")),
    ))
}

/// Sends a change to any node. The time to find one that answers counts too.
async fn change<C: Call<Response: Send> + Send + 'static>(
    env: &Arc<HandleEnv>,
    versions: std::ops::RangeInclusive<i16>,
    request: C,
) -> Result<C::Response> {
    let response = env.timeout(RESPONSE_TIMEOUT, env.call_any(versions, RESPONSE_TIMEOUT, request)).await;
    response.unwrap_or_else(|| Err(Error::new(ErrorKind::TimedOut, "no node has answered in time").unknown()))
}

pub async fn create_topic(env: Arc<HandleEnv>, topic: NewTopic) -> Result<()> {
    let topics = vec![CreatableTopic {
        name: topic.name,
        num_partitions: topic.partitions.map_or(-1, |count| count.try_into().unwrap_or(i32::MAX)),
        replication_factor: topic.replication_factor.map_or(-1, |count| count.try_into().unwrap_or(i16::MAX)),
        assignments: Vec::new(),
        configs: topic.config.into_iter().map(|(name, value)| CreatableTopicConfig { name, value }).collect(),
    }];
    let request = CreateTopicsRequest { topics, timeout_ms: TIMEOUT_MS, validate_only: false };
    let response = change(&env, 4..=7, request).await?;
    response
        .topics
        .into_iter()
        .try_for_each(|returned| check(&returned.name, returned.error_code, returned.error_message))
}

pub async fn delete_topic(env: Arc<HandleEnv>, name: String) -> Result<()> {
    let request =
        DeleteTopicsRequest { topics: Vec::new(), topic_names: vec![name.clone()], timeout_ms: TIMEOUT_MS };
    let response = change(&env, 5..=5, request).await?;
    response
        .responses
        .into_iter()
        .try_for_each(|returned| check(&name, returned.error_code, returned.error_message))
}

pub async fn configure(env: &Arc<HandleEnv>, group: &str, settings: Vec<ConfigChange>) -> Result<()> {
    let set = |ConfigChange { key, op }| {
        let ConfigOp::Set(value) = op else { unreachable!("a queue only sets values") };
        AlterableConfig { name: key, config_operation: 0, value: Some(value) }
    };
    let configs = settings.into_iter().map(set).collect();
    let resources =
        vec![AlterConfigsResource { resource_type: RESOURCE_GROUP, resource_name: group.into(), configs }];
    let request = IncrementalAlterConfigsRequest { resources, validate_only: false };
    let response = change(env, 0..=1, request).await?;
    response
        .responses
        .into_iter()
        .try_for_each(|returned| check(group, returned.error_code, returned.error_message))
}

/// Asks any node how long a share group's locks last. Returns `None` if none answers in time, or the user may not know.
pub async fn lock_duration(env: &Arc<HandleEnv>, group: &str) -> Option<Duration> {
    let resources = vec![DescribeConfigsResource {
        resource_type: RESOURCE_GROUP,
        resource_name: group.into(),
        configuration_keys: Some(vec![LOCK_DURATION.into()]),
    }];
    let request = DescribeConfigsRequest { resources, ..Default::default() };
    let response = env
        .timeout(SETTING_TIMEOUT + 3 * env.slack(), env.call_any(1..=4, SETTING_TIMEOUT, request))
        .await?
        .ok()?;
    let mut configs = response.results.into_iter().flat_map(|returned| returned.configs);
    let value = configs.find(|config| config.name == LOCK_DURATION)?.value?;
    value.parse().ok().map(Duration::from_millis)
}

/// A share group consumes a topic once a member has been assigned a part of it. So one joins, and leaves again.
pub async fn open_queue(env: &Arc<HandleEnv>, group: &str, topic: &Topic) -> Result<()> {
    let join = ShareGroupHeartbeatRequest {
        group_id: group.to_owned(),
        member_id: format!("{:x}", env.random()?),
        subscribed_topic_names: Some(vec![topic.name.to_string()]),
        ..Default::default()
    };
    let (mut coordinator, until) = (Coordinator::of_group(env, group), env.now() + CHANGE_TIMEOUT);
    let outcome = loop {
        let assignment = coordinator.ask(join.clone(), until).await?.assignment;
        let is_assigned =
            assignment.is_some_and(|all| all.topic_partitions.iter().any(|of| of.topic_id == topic.id));
        // The member also gets its assignment if the group could not be stored.
        if is_assigned && consumes(&mut coordinator, group, topic, 0, until).await? != Some(false) {
            break Ok(());
        }
        if env.image().topic_by_id(topic.id).is_none() {
            break Err(Error::no_topic(&topic.name));
        }
        if env.now() >= until {
            break Err(coordinator.error(ErrorKind::TimedOut, "its coordinator does not assign the topic"));
        }
        env.mark_metadata_stale();
        env.sleep(RETRY).await;
    };
    // Otherwise the member's session expires.
    let leave = ShareGroupHeartbeatRequest { member_epoch: LEAVE_GROUP_EPOCH, ..join };
    let _ = coordinator.try_once(leave, env.now() + LEAVE_TIMEOUT + env.slack()).await;
    outcome
}

/// Asks a share group's coordinator whether the group consumes a topic. Returns `None` if it does not know that topic.
pub async fn consumes(
    coordinator: &mut Coordinator,
    group: &str,
    topic: &Topic,
    partition: u32,
    until: Instant,
) -> Result<Option<bool>> {
    let (topic_name, partitions) = (topic.name.to_string(), vec![partition.cast_signed()]);
    let topics = Some(vec![DescribeShareGroupOffsetsRequestTopic { topic_name, partitions }]);
    let groups = vec![DescribeShareGroupOffsetsRequestGroup { group_id: group.to_owned(), topics }];
    let response =
        coordinator.ask(DescribeShareGroupOffsetsRequest { groups, wants_status: false }, until).await?;
    let topics = response.groups.iter().flat_map(|group| &group.topics);
    let found = topics.filter(|of| of.topic_id == topic.id).flat_map(|of| &of.partitions).next();
    // A partition that the group consumes has a start, or an error of its leader.
    Ok(found.map(|found| found.start_offset >= 0 || found.error_code != 0))
}
