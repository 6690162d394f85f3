//! Restores a backup of the metadata into a running cluster.
//!
//! This code runs on the control core. A restore consists of ordinary requests, so all the usual checks apply. The
//! cluster may have different nodes than the cluster that was backed up. An interrupted restore can be repeated.
//!
//! A restore never changes the settings of an existing topic, because that could delete records. For the same reason,
//! it leaves the cluster-wide defaults alone if the cluster has user topics. It only reports how these settings differ
//! from the backup.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use super::{Command, ask};
use crate::control::PARTITIONS_PER_REQUEST_MAX;
use crate::metadata::collect::Collect as _;
use crate::metadata::image::{Image, Topic};
use crate::metadata::key_values::StoreOp;
use crate::metadata::quotas::QuotaChange;
use crate::metadata::request::{
    AlterConfig, ConfigChange, ConfigOp, ConfigResource, MorePartitions, NewTopic, Refusal, Reply, Request,
};
use crate::metadata::security::SecurityChange;
use crate::metadata::security::acl::{AclFilter, Permission};
use crate::metadata::services::Purpose;
use crate::metadata::slots::is_internal;
use highwater_base::text;
use highwater_shards::sort;

const DENIAL: &str = "denying ACL";
const TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of requests in flight. Concurrent requests are batched into shared metadata log entries.
const IN_FLIGHT_MAX: usize = 32;

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct MetadataRestoreReport {
    /// The names of the restored items, by kind.
    pub restored: BTreeMap<String, Vec<String>>,
    pub failures: Vec<String>,
}

/// An object to restore, such as a missing topic, together with the requests that create it.
struct RestoreItem {
    kind: &'static str,
    name: String,
    requests: Vec<Request>,
}

/// Restores `backup` into the cluster. Returns `None` if the node stops.
pub async fn restore(backup: &Image, commands: &mpsc::Sender<Command>) -> Option<MetadataRestoreReport> {
    let (now, _) = ask(commands, |reply| Command::Metadata { reply }).await?;
    let mut report = MetadataRestoreReport::default();
    let mut differences = Vec::new();
    let all = missing(backup, &now, &mut differences);
    let rounds: Vec<_> =
        all.chunk_by(|a, b| a.kind == b.kind).flat_map(|kind| kind.chunks(IN_FLIGHT_MAX)).collect();
    for items in rounds {
        let mut running = Vec::new();
        for item in items {
            running.push(create(item, commands));
        }
        for (item, result) in items.iter().zip(join_all(running).await) {
            match result? {
                Ok(()) => report.restored.entry(item.kind.into()).or_default().push(item.name.clone()),
                Err(refusal) => report.failures.push(format!("{} {}: {refusal}", item.kind, item.name)),
            }
        }
        if items[0].kind == DENIAL && !report.failures.is_empty() {
            report.failures.push("stopped, so that nobody gets rights that the backup denies".into());
            break;
        }
    }
    report.failures.append(&mut differences);
    Some(report)
}

async fn create(item: &RestoreItem, commands: &mpsc::Sender<Command>) -> Option<Result<(), Refusal>> {
    for request in item.requests.clone() {
        let result = match ask(commands, |reply| Command::Request { request, reply }).await? {
            Reply::CreateTopics(mut results) => results.pop()?.map(drop),
            Reply::CreatePartitions(mut results)
            | Reply::AlterConfigs(mut results)
            | Reply::AlterQuotas(mut results) => results.pop()?,
            Reply::Security(mut results) => results.pop()?.map(drop),
            Reply::Store(result) => result,
            other => unreachable!("a restore makes no request with the reply {other:?}"),
        };
        if result.is_err() {
            return Some(result);
        }
    }
    Some(Ok(()))
}

fn missing(backup: &Image, now: &Image, differences: &mut Vec<String>) -> Vec<RestoreItem> {
    let mut items = Vec::new();
    let mut add = |kind, name: &str, requests| items.push(RestoreItem { kind, name: name.into(), requests });
    for (key, value) in
        backup.cluster_config.iter().filter(|(key, value)| now.cluster_config.get(*key) != Some(value))
    {
        if now.topics().any(|topic| !is_internal(&topic.name) && Purpose::of(topic).is_none()) {
            differences.push(format!(
                "the cluster has topics, so it did not get the backup's default {key}={value}"
            ));
            continue;
        }
        let changes = vec![ConfigChange { key: key.clone(), op: ConfigOp::Set(value.clone()) }];
        let resources = vec![AlterConfig { resource: ConfigResource::Cluster, changes }];
        add("cluster setting", key, vec![Request::AlterConfigs { resources, validate_only: false }]);
    }
    let all = AclFilter::default();
    let present: BTreeSet<_> = now.security.acls.matching(&all).collect_tree();
    let mut acls: Vec<_> = backup.security.acls.matching(&all).filter(|acl| !present.contains(acl)).collect();
    // Denials come first, and all ACLs before users and topics, so that nobody has too many rights in between.
    sort::by_key(&mut acls, |acl| acl.permission != Permission::Deny);
    for acl in acls {
        let kind = if acl.permission == Permission::Deny { DENIAL } else { "ACL" };
        add(kind, &acl.principal, vec![Request::Security(vec![SecurityChange::CreateAcl(acl.clone())])]);
    }
    for (name, user) in
        backup.security.users.iter().filter(|(name, _)| !now.security.users.contains_key(*name))
    {
        let credentials = user.iter().map(|(scram, credential)| (*scram, Some(credential.clone()))).collect();
        add(
            "user",
            name,
            vec![Request::Security(vec![SecurityChange::AlterUser { name: name.clone(), credentials }])],
        );
    }
    for (entity, rates) in backup.quotas.iter().filter(|(entity, _)| !now.quotas.contains_key(*entity)) {
        let rates = rates.iter().map(|(quota, rate)| (*quota, Some(*rate))).collect_tree();
        let changes = vec![QuotaChange { entity: entity.clone(), rates }];
        add("quota", &format!("{entity:?}"), vec![Request::AlterQuotas { changes, validate_only: false }]);
    }
    for (name, config) in
        backup.group_configs.iter().filter(|(name, _)| !now.group_configs.contains_key(*name))
    {
        let set = |(key, value): (&String, &String)| ConfigChange {
            key: key.clone(),
            op: ConfigOp::Set(value.clone()),
        };
        let (resource, changes) = (ConfigResource::Group(name.to_string()), config.iter().map(set).collect());
        let resources = vec![AlterConfig { resource, changes }];
        add("group setting", name, vec![Request::AlterConfigs { resources, validate_only: false }]);
    }
    // A service makes its own topics, and what it skipped in an old log means nothing in a new one.
    for topic in backup.topics().filter(|topic| !is_internal(&topic.name) && Purpose::of(topic).is_none()) {
        // An empty topic of this name would make a new mirror skip it.
        if backup.mirrors.is_read_only(topic.id)
            || now.topic(&topic.name).is_some_and(|it| now.mirrors.is_read_only(it.id))
        {
            continue;
        }
        differences.extend(now.topic(&topic.name).into_iter().flat_map(|found| compare(topic, found)));
        let has = now.topic(&topic.name).map_or(0, |topic| topic.partitions.len());
        if has < topic.partitions.len() {
            let steps = (has..topic.partitions.len()).step_by(PARTITIONS_PER_REQUEST_MAX);
            add("topic", &topic.name, steps.map(|has| grow(topic, has)).collect());
        }
    }
    let mirrors = backup.mirrors.specs.iter().filter(|spec| now.mirrors.spec(&spec.name).is_none());
    differences.extend(mirrors.map(|spec| {
        format!("mirror {} and its copies are not restored: see `highwater mirror create`", spec.name)
    }));
    for (key, value) in backup.store.list(&[]).into_iter().filter(|(key, _)| now.store.get(key).is_none()) {
        let write = StoreOp::Write { key: key.clone(), value: Some(value), expected: Some(None) };
        add("stored key", &String::from_utf8_lossy(&key), vec![Request::Store(write)]);
    }
    items
}

fn factor(topic: &Topic) -> u16 {
    topic
        .partitions
        .iter()
        .map(|p| p.replicas.len().saturating_sub(p.removing.len()) as u16)
        .max()
        .unwrap_or(1)
}

/// Compares an existing topic, such as one that a client auto-created, with its backup. Returns a message for each
/// setting that differs. Adds another message if the topic has fewer replicas than in the backup.
fn compare(saved: &Topic, found: &Topic) -> Vec<String> {
    let (name, replicas) = (&saved.name, factor(saved));
    let other = saved.config.iter().filter(|(key, value)| found.config.get(*key) != Some(value));
    let other = other.map(|(key, value)| {
        let set = format!(" --set {}", text::shell_word(&format!("{key}={value}")));
        format!("topic {name} differs from the backup: `{}`", text::command("topic alter", name, &set))
    });
    let fewer = format!(
        "topic {name} has fewer replicas than the backup's {replicas}: see `highwater partition move`"
    );
    other.chain((factor(found) < replicas).then_some(fewer)).collect()
}

/// Returns the next request for restoring `topic`. `has` is the number of partitions that exist so far. The request
/// creates the topic if `has` is 0, and adds partitions otherwise.
fn grow(topic: &Topic, has: usize) -> Request {
    let (name, total) =
        (topic.name.to_string(), topic.partitions.len().min(has + PARTITIONS_PER_REQUEST_MAX) as u32);
    if has > 0 {
        let topics = vec![MorePartitions { topic: name, total, assignment: Vec::new() }];
        return Request::CreatePartitions { topics, validate_only: false, timeout: TIMEOUT };
    }
    let config = topic.config.iter().map(|(key, value)| (key.clone(), Some(value.clone()))).collect();
    let new = NewTopic {
        name,
        partitions: Some(total),
        replication_factor: Some(factor(topic)),
        config,
        ..NewTopic::default()
    };
    Request::CreateTopics { topics: vec![new], validate_only: false, timeout: TIMEOUT }
}
