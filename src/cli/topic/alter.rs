//! `highwater topic alter` and `highwater topic add-partitions`.

use std::io::Write;

use clap::{ArgGroup, Args};
use serde_json::json;

use super::RESOURCE_TOPIC;
use crate::NodeArgs;
use crate::connect::KafkaConnection;
use crate::output::{CommandResults, printable, refused};
use crate::values::key_and_value;
use highwater_base::error::Failure;
use highwater_kafka::messages::admin::{CreatePartitionsRequest, CreatePartitionsTopic};
use highwater_kafka::messages::cluster::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};
use highwater_metadata::topic_config;

/// The `config_operation` in IncrementalAlterConfigs that sets a key's value.
const SET: i8 = 0;
/// The `config_operation` in IncrementalAlterConfigs that removes a key's value.
const DELETE: i8 = 1;

/// The arguments of `highwater topic alter`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("change").required(true).multiple(true))]
pub struct AlterArgs {
    /// Names of the topics
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// A setting, such as retention.ms=86400000; may be repeated
    #[arg(long, alias = "config", group = "change", value_name = "KEY=VALUE", value_parser = key_and_value)]
    set: Vec<(String, String)>,
    /// A setting to reset to its default; may be repeated
    #[arg(long, group = "change", value_name = "KEY")]
    unset: Vec<String>,
    #[command(flatten)]
    pub(super) node: NodeArgs,
}

/// The arguments of `highwater topic add-partitions`.
#[derive(Debug, Args)]
pub struct AddPartitionsArgs {
    /// Names of the topics
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// New partition count of each topic, including its existing partitions
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i32).range(2..))]
    total: i32,
    #[command(flatten)]
    pub(super) node: NodeArgs,
}

impl AlterArgs {
    pub(super) fn run(&self, client: &mut KafkaConnection, out: &mut dyn Write) -> Result<(), Failure> {
        // A node, like Kafka, accepts the deletion of any key, so a typo would seem to work.
        if let Some(key) = self.unset.iter().find(|key| !topic_config::names().any(|name| name == *key)) {
            return Err(refused(format!("topics have no setting `{key}`; see `highwater topic describe`")));
        }
        let set = self.set.iter().map(|(name, value)| (name, SET, Some(value.clone())));
        let configs: Vec<_> = set
            .chain(self.unset.iter().map(|name| (name, DELETE, None)))
            .map(|(name, config_operation, value)| AlterableConfig {
                name: name.clone(),
                config_operation,
                value,
            })
            .collect();
        let resource = |name: &String| AlterConfigsResource {
            resource_type: RESOURCE_TOPIC,
            resource_name: name.clone(),
            configs: configs.clone(),
        };
        let resources = self.names.iter().map(resource).collect();
        let answer = client.call(0, &IncrementalAlterConfigsRequest { resources, validate_only: false })?;
        let said =
            |c: &AlterableConfig| format!("{} is {}", c.name, c.value.as_deref().unwrap_or("the default"));
        let said = configs.iter().map(said).collect::<Vec<_>>().join(", ");
        let mut outcome = CommandResults::new(self.node.json);
        for topic in &answer.responses {
            let name = printable(&topic.resource_name);
            match topic.error_code {
                0 => outcome.done(format!("{name}: {said}"), json!({"name": name, "altered": true})),
                code => outcome.failed(&name, code, topic.error_message.as_deref()),
            }
        }
        outcome.finish(&self.names, answer.responses.len(), out)
    }
}

impl AddPartitionsArgs {
    pub(super) fn run(&self, client: &mut KafkaConnection, out: &mut dyn Write) -> Result<(), Failure> {
        let count = self.total;
        let topic = |name: &String| CreatePartitionsTopic { name: name.clone(), count, assignments: None };
        let request = CreatePartitionsRequest {
            topics: self.names.iter().map(topic).collect(),
            timeout_ms: self.node.timeout_ms(),
            validate_only: false,
        };
        let answer = client.call(0, &request)?;
        let mut outcome = CommandResults::new(self.node.json);
        for topic in &answer.results {
            let name = printable(&topic.name);
            match topic.error_code {
                0 => outcome.done(
                    format!("{name} has {count} partitions; a key may now map to another partition"),
                    json!({"name": name, "partitions": count}),
                ),
                code => outcome.failed(&name, code, topic.error_message.as_deref()),
            }
        }
        outcome.finish(&self.names, answer.results.len(), out)
    }
}
