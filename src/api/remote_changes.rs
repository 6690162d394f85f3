//! Changes the metadata from a process without a node, by Kafka's requests.

use std::sync::{Arc, Weak};
use std::time::Duration;

use highwater_shards::ids::TopicId;
use highwater_shards::reactor::clock;
use tokio::sync::mpsc;

use crate::api::handle_env::{CHANGE_TIMEOUT, HandleEnv};
use crate::client::ANSWER_GRACE;
use crate::entropy::entropy;
use crate::handle::{Error, ErrorKind, Result};
use crate::kafka::errors::ErrorCode;
use crate::kafka::messages::admin::{
    CreatableTopic, CreatableTopicConfig, CreateTopicsRequest, DeleteTopicsRequest,
};
use crate::kafka::messages::cluster::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};
use crate::kafka::messages::shares::ShareGroupHeartbeatRequest;
use crate::metadata::command::{Edit, QueueChange};
use crate::metadata::request::{ConfigChange, ConfigOp, NewTopic, Refusal, Reply, Request, Why};
use crate::metadata::security::acl::Resource;
use crate::runtime::Command;

const TIMEOUT_MS: i32 = CHANGE_TIMEOUT.as_millis() as i32;
const RESPONSE_TIMEOUT: Duration = CHANGE_TIMEOUT.saturating_add(ANSWER_GRACE);
const RETRY: Duration = Duration::from_millis(50);
const RESOURCE_GROUP: i8 = 32;
/// The member epoch with which a member leaves.
const LEAVE_GROUP_EPOCH: i32 = -1;

fn check(name: &str, code: i16, message: Option<String>) -> Result<()> {
    use ErrorCode as E;
    let kind = match E::ALL.iter().find(|known| known.wire() == code) {
        Some(E::None) => return Ok(()),
        Some(E::TopicAuthorizationFailed | E::GroupAuthorizationFailed | E::ClusterAuthorizationFailed) => {
            return Err(Error::denied(name));
        }
        Some(E::TopicAlreadyExists) => ErrorKind::Exists,
        Some(E::UnknownTopicOrPartition) => ErrorKind::Unknown,
        Some(E::RequestTimedOut) => ErrorKind::TimedOut,
        Some(
            E::NotController | E::NotCoordinator | E::CoordinatorNotAvailable | E::CoordinatorLoadInProgress,
        ) => ErrorKind::NotAvailable,
        _ => ErrorKind::Invalid,
    };
    Err(Error::new(
        kind,
        message.unwrap_or_else(|| format!("`{name}`: a node answers with Kafka's error {code}")),
    ))
}

pub async fn create_topic(env: &Arc<HandleEnv>, topic: NewTopic) -> Result<()> {
    let topics = vec![CreatableTopic {
        name: topic.name,
        num_partitions: topic.partitions.map_or(-1, |count| count.try_into().unwrap_or(i32::MAX)),
        replication_factor: topic.replication_factor.map_or(-1, |count| count.try_into().unwrap_or(i16::MAX)),
        assignments: Vec::new(),
        configs: topic.config.into_iter().map(|(name, value)| CreatableTopicConfig { name, value }).collect(),
    }];
    let request = CreateTopicsRequest { topics, timeout_ms: TIMEOUT_MS, validate_only: false };
    let response = env.call_any(4..=7, RESPONSE_TIMEOUT, request).await?;
    response
        .topics
        .into_iter()
        .try_for_each(|returned| check(&returned.name, returned.error_code, returned.error_message))
}

pub async fn delete_topic(env: &Arc<HandleEnv>, name: String) -> Result<()> {
    let request =
        DeleteTopicsRequest { topics: Vec::new(), topic_names: vec![name.clone()], timeout_ms: TIMEOUT_MS };
    let response = env.call_any(5..=5, RESPONSE_TIMEOUT, request).await?;
    response
        .responses
        .into_iter()
        .try_for_each(|returned| check(&name, returned.error_code, returned.error_message))
}

/// Answers what a queue asks of a node's control core when it opens.
pub async fn serve_queues(env: Weak<HandleEnv>, mut commands: mpsc::Receiver<Command>) {
    while let Some(command) = commands.recv().await {
        let Command::Request { request: Request::Queues(changes), reply } = command else { continue };
        let Some(env) = env.upgrade() else { return };
        let mut outcomes = Vec::new();
        for QueueChange { group, edit } in changes {
            let outcome = match edit {
                Edit::Configure(settings) => configure(&env, &group, settings).await,
                Edit::Open(Some(topic)) => open_queue(&env, &group, topic).await,
                _ => unreachable!("a queue makes no other change"),
            };
            let why = |error: &Error| if error.is_retriable() { Why::TimedOut } else { Why::InvalidRequest };
            outcomes.push(outcome.map_err(|error| Refusal::new(why(&error), error.to_string())));
        }
        // Nobody may be waiting.
        let _ = reply.send(Reply::AlterConfigs(outcomes));
    }
}

async fn configure(env: &Arc<HandleEnv>, group: &str, settings: Vec<ConfigChange>) -> Result<()> {
    let set = |ConfigChange { key, op }| {
        let ConfigOp::Set(value) = op else { unreachable!("a queue only sets values") };
        AlterableConfig { name: key, config_operation: 0, value: Some(value) }
    };
    let configs = settings.into_iter().map(set).collect();
    let resources =
        vec![AlterConfigsResource { resource_type: RESOURCE_GROUP, resource_name: group.into(), configs }];
    let request = IncrementalAlterConfigsRequest { resources, validate_only: false };
    let response = env.call_any(0..=1, RESPONSE_TIMEOUT, request).await?;
    response
        .responses
        .into_iter()
        .try_for_each(|returned| check(group, returned.error_code, returned.error_message))
}

/// A share group consumes a topic once a member has been assigned a part of it. So one joins, and leaves again.
async fn open_queue(env: &Arc<HandleEnv>, group: &str, topic: TopicId) -> Result<()> {
    let id = entropy().map_err(|error| Error::new(ErrorKind::Environment, error.to_string()))?;
    let join = ShareGroupHeartbeatRequest {
        group_id: group.to_owned(),
        member_id: format!("{:x}", u128::from_ne_bytes(id)),
        subscribed_topic_names: env.image().topic_by_id(topic).map(|topic| vec![topic.name.to_string()]),
        ..Default::default()
    };
    let until = clock::now() + CHANGE_TIMEOUT;
    loop {
        match join_and_leave(env, &join).await {
            Err(error) if error.is_retriable() && clock::now() < until => env.sleep(RETRY).await,
            outcome => return outcome,
        }
    }
}

async fn join_and_leave(env: &Arc<HandleEnv>, join: &ShareGroupHeartbeatRequest) -> Result<()> {
    let group = &join.group_id;
    let not_yet =
        || Error::new(ErrorKind::NotAvailable, format!("no coordinator assigns the topic to `{group}`"));
    let connection = env.connection(env.coordinator(Resource::Group(group)).await?.ok_or_else(not_yet)?);
    let joined = connection.call(1..=1, RESPONSE_TIMEOUT, join.clone()).await.map_err(|why| why.failure)?;
    check(group, joined.error_code, joined.error_message)?;
    // Otherwise the member's session expires.
    let _ = connection
        .call(
            1..=1,
            RESPONSE_TIMEOUT,
            ShareGroupHeartbeatRequest { member_epoch: LEAVE_GROUP_EPOCH, ..join.clone() },
        )
        .await;
    joined.assignment.filter(|of| !of.topic_partitions.is_empty()).map(drop).ok_or_else(not_yet)
}
