//! The config APIs. DescribeConfigs and ListConfigResources are answered from the cluster metadata and the node's own
//! settings. The control core carries out AlterConfigs and IncrementalAlterConfigs.
//!
//! A cluster-wide default has two names: a topic config name and a broker config name. It is stored under the first and
//! reported to clients under the second. Requests may use either name.
//!
//! This module is pure and runs on the shard core that has the client's connection.

use std::collections::BTreeSet;

use highwater_metadata::collect::Collect as _;
use highwater_shards::front::Cx;
use highwater_shards::ids::NodeId;
use highwater_shards::sort;

use super::api::ApiKey;
use super::errors::ErrorCode;
use super::listener;
use super::messages::cluster::{
    AlterConfigsResource, AlterConfigsResourceResponse, AlterableConfig, DescribeConfigsRequest,
    DescribeConfigsResource, DescribeConfigsResourceResult, DescribeConfigsResponse, DescribeConfigsResult,
    DescribeConfigsSynonym, IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse,
};
use super::messages::configs::{
    self as messages, AlterConfigsRequest, ListConfigResourcesRequest, ListConfigResourcesResponse,
};
use super::partial_response::{PartialResponse, counted, invalid};
use super::request::{Kafka, RequestContext, RequestStep, ResponseParts};
use super::route::Brokers;
use super::security::{Operation, Resource};
use super::wire::{DecodeError, Reader};
use highwater_metadata::declarations::OFFSETS_RETENTION_MS;
use highwater_metadata::image::{Image, Topic};
use highwater_metadata::request::{
    AlterConfig, ConfigChange, ConfigOp, ConfigResource, Refusal, Reply, Request, Why,
};
use highwater_metadata::topic_config::{self, ConfigEntry, ConfigKind, ConfigSource, broker_name, normalize};
use highwater_metadata::{group_config, node_config, topic_name};

/// Kafka's numbers for the types of resources that have settings: topics, brokers and groups.
const RESOURCE_TOPIC: i8 = 2;
const RESOURCE_BROKER: i8 = 4;
const RESOURCE_GROUP: i8 = 32;
/// The resource types for which Highwater has no settings: loggers and client metrics.
const UNSUPPORTED_RESOURCES: [i8; 2] = [8, 16];

/// Kafka's number for the source of a group's own setting.
const SOURCE_GROUP: i8 = 8;

/// Returns Kafka's number for the source of a setting's value.
pub(super) fn source(source: ConfigSource) -> i8 {
    match source {
        ConfigSource::Topic => 1,
        ConfigSource::Node => 2,
        ConfigSource::Cluster => 3,
        ConfigSource::File => 4,
        ConfigSource::Default => 5,
    }
}

fn kind(kind: ConfigKind) -> i8 {
    match kind {
        ConfigKind::Boolean => 1,
        ConfigKind::String => 2,
        ConfigKind::Int => 3,
        ConfigKind::Long => 5,
        ConfigKind::Double => 6,
        ConfigKind::List => 7,
    }
}

pub(super) fn describe(
    kafka: &mut Kafka,
    image: &Image,
    header: &RequestContext,
    r: &mut Reader<'_>,
) -> Result<ResponseParts, DecodeError> {
    let request: DescribeConfigsRequest = header.body(r)?;
    let mut response = DescribeConfigsResponse::default();
    // A resource that is named several times is described once, so the
    // answer cannot be larger than the description of all resources.
    let mut seen = BTreeSet::new();
    for resource in &request.resources {
        if !seen.insert((resource.resource_type, resource.resource_name.as_str())) {
            continue;
        }
        let mut result = DescribeConfigsResult {
            error_message: None,
            resource_type: resource.resource_type,
            resource_name: resource.resource_name.clone(),
            ..DescribeConfigsResult::default()
        };
        let target = acl_resource(resource.resource_type, &resource.resource_name);
        // Whoever may see a topic may know that it is a service's.
        let asks_purpose = matches!(target, Resource::Topic(_))
            && resource.configuration_keys.as_deref().is_some_and(|keys| keys == [topic_config::SERVICE]);
        let permitted = match asks_purpose && kafka.allows(image, header, Operation::Describe, target) {
            true => Ok(()),
            false => kafka.authorize(image, header, Operation::DescribeConfigs, target),
        };
        match permitted.map_err(Refusal::from).and_then(|()| entries(kafka, image, resource)) {
            Ok(mut entries) => {
                let keys = resource.configuration_keys.as_deref().filter(|keys| !keys.is_empty());
                entries.retain(|entry| keys.is_none_or(|keys| keys.contains(&entry.name)));
                sort::by(&mut entries, |a, b| a.name.cmp(&b.name));
                for entry in &mut entries {
                    entry.synonyms.retain(|_| request.include_synonyms);
                    entry.documentation.take_if(|_| !request.include_documentation);
                }
                result.configs = entries;
            }
            Err(refusal) => (result.error_code, result.error_message) = kafka.refuse(header, refusal),
        }
        response.results.push(result);
    }
    Ok(header.answer(&response))
}

fn acl_resource(resource_type: i8, name: &str) -> Resource<'_> {
    match resource_type {
        RESOURCE_TOPIC => Resource::Topic(name),
        RESOURCE_GROUP => Resource::Group(name),
        _ => Resource::Cluster,
    }
}

fn read_only(entry: ConfigEntry) -> DescribeConfigsResourceResult {
    DescribeConfigsResourceResult { read_only: true, ..described(entry) }
}

fn described(entry: ConfigEntry) -> DescribeConfigsResourceResult {
    DescribeConfigsResourceResult {
        name: entry.name.to_owned(),
        synonyms: vec![synonym(entry.name, &entry.value, entry.source)],
        value: Some(entry.value),
        read_only: false,
        config_source: source(entry.source),
        is_sensitive: false,
        config_type: kind(entry.kind),
        documentation: Some(entry.doc.to_owned()),
    }
}

fn synonym(name: &str, value: &str, from: ConfigSource) -> DescribeConfigsSynonym {
    DescribeConfigsSynonym { name: name.to_owned(), value: Some(value.to_owned()), source: source(from) }
}

/// Describes a setting of `topic`, or the cluster-wide default if `topic` is `None`. Includes the synonyms: the
/// setting's value from each config source.
fn with_synonyms(
    kafka: &Kafka,
    image: &Image,
    topic: Option<&Topic>,
    entry: ConfigEntry,
) -> DescribeConfigsResourceResult {
    let values = topic_config::synonyms(entry.name, topic, image, &kafka.config.topic_defaults);
    let name = |from| if from == ConfigSource::Topic { Some(entry.name) } else { broker_name(entry.name) };
    let synonyms = values.into_iter().filter_map(|(value, from)| Some(synonym(name(from)?, value, from)));
    DescribeConfigsResourceResult { synonyms: synonyms.collect(), ..described(entry) }
}

/// Returns all settings of a resource.
fn entries(
    kafka: &Kafka,
    image: &Image,
    resource: &DescribeConfigsResource,
) -> Result<Vec<DescribeConfigsResourceResult>, Refusal> {
    let defaults = &kafka.config.topic_defaults;
    let name = resource.resource_name.as_str();
    match resource.resource_type {
        RESOURCE_TOPIC => {
            topic_name::check(name)?;
            let unknown = || Refusal::new(Why::UnknownTopic, "there is no topic of this name");
            let topic = image.topic(name).ok_or_else(unknown)?;
            let all = topic_config::describe(topic, image, defaults);
            Ok(all.into_iter().map(|entry| with_synonyms(kafka, image, Some(topic), entry)).collect())
        }
        RESOURCE_BROKER => {
            let mut entries = Vec::new();
            for entry in topic_config::describe_cluster(image, defaults) {
                let is_named = broker_name(entry.name) != Some(entry.name)
                    && resource.configuration_keys.iter().flatten().any(|key| key == entry.name);
                // As in Kafka, the cluster lists only the defaults that were set for it.
                let is_listed = !name.is_empty() || entry.source == ConfigSource::Cluster;
                let shown =
                    if is_named { Some(entry.name) } else { broker_name(entry.name).filter(|_| is_listed) };
                entries.extend(shown.map(|name| DescribeConfigsResourceResult {
                    name: name.to_owned(),
                    ..with_synonyms(kafka, image, None, entry)
                }));
            }
            if name.is_empty() {
                entries.iter_mut().for_each(|entry| entry.synonyms.truncate(1));
                return Ok(entries);
            }
            let this = kafka.config.node;
            if node(kafka, image, name)? == this {
                let dynamic =
                    image.nodes.get(&this).into_iter().flat_map(|info| node_config::describe(&info.config));
                entries.extend(dynamic.map(described));
                entries.extend(node_entries(kafka, image).into_iter().map(read_only));
                return Ok(entries);
            }
            Err(invalid(format!("this is broker {this}: ask broker {name} itself for its settings")))
        }
        RESOURCE_GROUP if name.is_empty() => Err(invalid("the name of the group is empty")),
        RESOURCE_GROUP => {
            Ok(group_config::SETTINGS.iter().map(|setting| of_group(kafka, image, name, setting)).collect())
        }
        // Kafka's tools list these too, and take an error for a failure of the broker.
        other if UNSUPPORTED_RESOURCES.contains(&other) => Ok(Vec::new()),
        other => Err(no_settings(other)),
    }
}

fn of_group(
    kafka: &Kafka,
    image: &Image,
    group: &str,
    setting: &group_config::Setting,
) -> DescribeConfigsResourceResult {
    // The broker's setting has one more word in front.
    let of_node =
        kafka.config.described.iter().find(|entry| entry.name.strip_prefix("group.") == Some(setting.name));
    let (value, source) =
        of_node.map_or((setting.default, ConfigSource::Default), |entry| (&entry.value, entry.source));
    let (name, kind, doc) = (setting.name, setting.kind(), setting.doc);
    let mut entry = described(ConfigEntry { name, value: value.to_owned(), source, kind, doc });
    if let Some(own) = image.config_of_group(group).get(name) {
        (entry.value, entry.config_source) = (Some(own.clone()), SOURCE_GROUP);
        entry
            .synonyms
            .insert(0, DescribeConfigsSynonym { source: SOURCE_GROUP, ..synonym(name, own, source) });
    }
    entry
}

fn no_settings(resource_type: i8) -> Refusal {
    invalid(format!(
        "resource type {resource_type} has no settings here, only topics (2), brokers (4) and groups (32)"
    ))
}

fn node(kafka: &Kafka, image: &Image, broker: &str) -> Result<NodeId, Refusal> {
    let brokers = Brokers { image, local_node: kafka.config.node };
    // Other spellings, such as `01`, would let one request ask for the same description without limit.
    let id = broker.parse().ok().filter(|id: &i32| id.to_string() == broker).and_then(|id| brokers.node(id));
    id.ok_or_else(|| invalid(format!("'{broker}' is not the id of a broker")))
}

/// Returns the node settings that clients and tools expect, under Kafka's names. Agreed values replace the file's.
fn node_entries(kafka: &Kafka, image: &Image) -> Vec<ConfigEntry> {
    let config = &kafka.config;
    let entry = |name, value, kind, doc| ConfigEntry { name, value, source: ConfigSource::File, kind, doc };
    let listeners = image.nodes.get(&config.node).map_or(String::new(), |node| {
        let listeners = std::iter::once(&listener::DEFAULT).chain(&config.listeners);
        let all = listeners.flat_map(|listener| {
            Brokers::of(node, listener).map(|(_, at)| format!("{}://{}:{}", listener.name, at.host, at.port))
        });
        all.collect_distinct().join(",")
    });
    let rack = image.nodes.get(&config.node).and_then(|node| node.rack.clone());
    let mut entries = vec![
        entry(
            "advertised.listeners",
            listeners,
            ConfigKind::List,
            "Where clients reach this node, or each of its shards when it routes by core.",
        ),
        entry(
            "connections.max.reauth.ms",
            config.security.reauthenticate_after.unwrap_or_default().as_millis().to_string(),
            ConfigKind::Long,
            "How long a SASL login is valid; 0 means no limit.",
        ),
        entry("broker.id", config.node.to_string(), ConfigKind::Int, "The same as node.id."),
        entry("delete.topic.enable", true.to_string(), ConfigKind::Boolean, "Whether topics can be deleted."),
        entry(
            "auto.create.topics.enable",
            config.auto_create_topics.to_string(),
            ConfigKind::Boolean,
            "Whether asking for the metadata of a topic that does not exist makes it.",
        ),
        entry(
            "default.replication.factor",
            config.topic_defaults.replication_factor.to_string(),
            ConfigKind::Int,
            "Replicas of a new topic's partitions when its maker does not say.",
        ),
        entry(
            "fetch.max.bytes",
            config.fetch_bytes_max.to_string(),
            ConfigKind::Int,
            "The most record bytes in one answer to a fetch, but for a single larger batch.",
        ),
        entry("node.id", config.node.to_string(), ConfigKind::Int, "The number of this node in the cluster."),
        entry(
            "num.partitions",
            config.topic_defaults.partitions.to_string(),
            ConfigKind::Int,
            "Partitions of a new topic when its maker does not say.",
        ),
        entry(
            "socket.request.max.bytes",
            config.request_bytes_max.to_string(),
            ConfigKind::Int,
            "The largest request in bytes; a larger one closes the connection.",
        ),
    ];
    entries.extend(rack.map(|rack| entry("broker.rack", rack, ConfigKind::String, "The rack of this node.")));
    entries.extend_from_slice(&config.described);
    for entry in &mut entries {
        let agreed: Option<u64> = match entry.name {
            "offsets.retention.minutes" => image.agreed_as(OFFSETS_RETENTION_MS).map(|ms: u64| ms / 60_000),
            name => image.agreed_as(name),
        };
        // Clients parse these as 32-bit numbers.
        let number = agreed.map(|number| number.min(i32::MAX as u64).to_string());
        if let Some(value) = number.or_else(|| image.agreed(entry.name).map(str::to_owned)) {
            entry.value = value;
        }
    }
    entries
}

pub(super) fn list(
    kafka: &mut Kafka,
    image: &Image,
    header: &RequestContext,
    r: &mut Reader<'_>,
) -> Result<ResponseParts, DecodeError> {
    let ListConfigResourcesRequest { resource_types: types } = header.body(r)?;
    let mut response = ListConfigResourcesResponse::default();
    if !types.iter().all(|kind| {
        matches!(*kind, RESOURCE_TOPIC | RESOURCE_BROKER | RESOURCE_GROUP)
            || UNSUPPORTED_RESOURCES.contains(kind)
    }) {
        response.error_code = kafka.error_code(header, ErrorCode::UnsupportedVersion);
        return Ok(header.answer(&response));
    }
    let brokers = Brokers { image, local_node: kafka.config.node };
    let mut add = |resource_type, names: &mut dyn Iterator<Item = String>| {
        // Version 0 lists only subscriptions to client metrics.
        if header.v.number > 0 && (types.is_empty() || types.contains(&resource_type)) {
            response
                .config_resources
                .extend(names.map(|resource_name| messages::ConfigResource { resource_name, resource_type }));
        }
    };
    add(RESOURCE_GROUP, &mut image.group_configs.keys().map(|name| name.to_string()));
    add(RESOURCE_BROKER, &mut image.nodes.keys().map(|&node| brokers.id(node).to_string()));
    add(RESOURCE_TOPIC, &mut image.topics().map(|topic| topic.name.to_string()));
    Ok(header.answer(&response))
}

/// Converts an AlterConfigs request into IncrementalAlterConfigs, with one SET operation per value. The responses of
/// both APIs have the same fields.
fn incremental(request: AlterConfigsRequest) -> IncrementalAlterConfigsRequest {
    let set =
        |messages::AlterableConfig { name, value }| AlterableConfig { name, config_operation: 0, value };
    let resources = request.resources.into_iter().map(|resource| AlterConfigsResource {
        resource_type: resource.resource_type,
        resource_name: resource.resource_name,
        configs: resource.configs.into_iter().map(set).collect(),
    });
    IncrementalAlterConfigsRequest { resources: resources.collect(), validate_only: request.validate_only }
}

/// Adds a DELETE operation to `alter` for each setting that the request omits. This is needed because AlterConfigs
/// replaces all settings of a resource.
fn delete_omitted_settings(image: &Image, mut alter: AlterConfig) -> AlterConfig {
    let mut others: Vec<_> = match &alter.resource {
        ConfigResource::Topic(name) if image.topic(name).is_none() => Vec::new(),
        ConfigResource::Node(node) if !image.nodes.contains_key(node) => Vec::new(),
        ConfigResource::Node(_) => node_config::names().collect(),
        ConfigResource::Group(_) => group_config::SETTINGS.iter().map(|setting| setting.name).collect(),
        // The cluster-wide ones hold the values of the config file, which would not apply again after a deletion.
        // The flush settings are Kafka's names for one of them.
        ConfigResource::Cluster => topic_config::names()
            .filter(|name| !topic_config::CLUSTER_WIDE.contains(name) && !name.starts_with("flush."))
            // A tool that knows only Kafka's settings must not change how records are committed.
            .filter(|name| *name != "highwater.commit")
            .collect(),
        ConfigResource::Topic(_) => {
            topic_config::names().filter(|name| !name.starts_with(topic_config::SERVICE)).collect()
        }
    };
    others.retain(|name| alter.changes.iter().all(|change| change.key != *name));
    alter
        .changes
        .extend(others.into_iter().map(|name| ConfigChange { key: name.to_owned(), op: ConfigOp::Delete }));
    alter
}

pub(super) fn alter(
    kafka: &mut Kafka,
    cx: &mut Cx<'_, Kafka>,
    header: &RequestContext,
    r: &mut Reader<'_>,
) -> Result<RequestStep<PartialResponse<AlterConfigsResourceResponse>>, DecodeError> {
    let replaces = header.api == ApiKey::AlterConfigs;
    let request = if replaces { incremental(header.body(r)?) } else { header.body(r)? };
    let (mut partial, mut resources) = (PartialResponse::new(), Vec::new());
    let counts = counted(request.resources.iter().map(|r| (r.resource_type, &r.resource_name)));
    for resource in &request.resources {
        let result = AlterConfigsResourceResponse {
            error_code: ErrorCode::None.wire(),
            error_message: None,
            resource_type: resource.resource_type,
            resource_name: resource.resource_name.clone(),
        };
        let change = if counts[&(resource.resource_type, &resource.resource_name)] == 1 {
            let target = acl_resource(resource.resource_type, &resource.resource_name);
            let permitted = kafka.authorize(cx.view, header, Operation::AlterConfigs, target);
            permitted.map_err(Refusal::from).and_then(|()| alteration(kafka, cx.view, resource))
        } else {
            Err(invalid("the resource is in the request more than once"))
        };
        let change =
            change.map(|alter| if replaces { delete_omitted_settings(cx.view, alter) } else { alter });
        let change = change.and_then(|mut alter| {
            if let ConfigResource::Group(group) = &alter.resource {
                let authorize = |operation, topic: &str| {
                    kafka.authorize(cx.view, header, operation, Resource::Topic(topic))
                };
                group_config::authorize_letters(
                    cx.view,
                    kafka.subject(header).map(AsRef::as_ref),
                    group,
                    &mut alter.changes,
                    authorize,
                )??;
            }
            Ok(alter)
        });
        partial.put(kafka, header, result, change, &mut resources);
    }
    if resources.is_empty() {
        return Ok(RequestStep::Answer(header.answer(&altered(partial.known()))));
    }
    cx.ask(header.request_token(), Request::AlterConfigs { resources, validate_only: request.validate_only });
    Ok(RequestStep::Wait(partial))
}

fn altered(responses: Vec<AlterConfigsResourceResponse>) -> IncrementalAlterConfigsResponse {
    IncrementalAlterConfigsResponse { responses, ..IncrementalAlterConfigsResponse::default() }
}

fn alteration(kafka: &Kafka, image: &Image, asked: &AlterConfigsResource) -> Result<AlterConfig, Refusal> {
    let resource = match (asked.resource_type, asked.resource_name.as_str()) {
        (RESOURCE_TOPIC, "") => {
            return Err(invalid("the defaults of topics are settings of the broker with the empty name"));
        }
        (RESOURCE_TOPIC, name) => ConfigResource::Topic(name.to_owned()),
        (RESOURCE_BROKER, "") => ConfigResource::Cluster,
        (RESOURCE_BROKER, broker) => ConfigResource::Node(node(kafka, image, broker)?),
        (RESOURCE_GROUP, "") => return Err(invalid("the name of the group is empty")),
        (RESOURCE_GROUP, name) => ConfigResource::Group(name.to_owned()),
        (other, _) => return Err(no_settings(other)),
    };
    let mut changes = Vec::with_capacity(asked.configs.len());
    for change in &asked.configs {
        let op = match (change.config_operation, change.value.as_deref().map(normalize)) {
            (0, Some(value)) => ConfigOp::Set(value),
            (1, _) => ConfigOp::Delete,
            (2, Some(value)) => ConfigOp::Append(value),
            (3, Some(value)) => ConfigOp::Subtract(value),
            (0 | 2 | 3, None) => {
                return Err(invalid("a setting cannot be set to null: delete it instead"));
            }
            (other, _) => {
                let words =
                    format!("{other} is not a config operation (0 set, 1 delete, 2 append, 3 subtract)");
                return Err(invalid(words));
            }
        };
        let is_default_of = |name: &&str| broker_name(name) == Some(&change.name);
        let of_topics =
            (resource == ConfigResource::Cluster).then(|| topic_config::names().find(is_default_of));
        changes.push(ConfigChange { key: of_topics.flatten().unwrap_or(&change.name).to_owned(), op });
    }
    if let Some((name, _)) =
        counted(changes.iter().map(|change| change.key.as_str())).into_iter().find(|&(_, count)| count > 1)
    {
        return Err(topic_config::InvalidSetting::Twice { name: name.to_owned() }.into());
    }
    if let ConfigResource::Topic(name) = &resource {
        topic_name::check(name)?;
    }
    Ok(AlterConfig { resource, changes })
}

pub(super) fn on_reply(
    kafka: &mut Kafka,
    header: &RequestContext,
    partial: PartialResponse<AlterConfigsResourceResponse>,
    reply: Reply,
) -> ResponseParts {
    let Reply::AlterConfigs(results) = reply else { unreachable!("the reply is that of the request's name") };
    header.answer(&altered(partial.fill(kafka, header, results, |_, _, ()| {})))
}
