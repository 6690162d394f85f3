//! `highwater group alter`.

use std::collections::BTreeMap;
use std::io::Write;

use highwater_metadata::collect::Collect as _;
use serde_json::json;

use super::args::SettingsArgs;
use crate::connect::KafkaConnection;
use crate::output::{TextTable, check_code, pretty, print, printable};
use highwater_base::error::{ExitStatus, Failure};
use highwater_kafka::messages::cluster::{
    AlterConfigsResource, AlterableConfig, DescribeConfigsRequest, DescribeConfigsResource,
    IncrementalAlterConfigsRequest,
};

const RESOURCE_GROUP: i8 = 32;
const SET: i8 = 0;
const DELETE: i8 = 1;

/// Returns the value of each setting of a group.
pub(super) fn of(client: &mut KafkaConnection, group: &str) -> Result<BTreeMap<String, String>, Failure> {
    let resource = DescribeConfigsResource {
        resource_type: RESOURCE_GROUP,
        resource_name: group.to_owned(),
        configuration_keys: None,
    };
    let request = DescribeConfigsRequest { resources: vec![resource], ..Default::default() };
    let result = client.call(1, &request)?.results.pop().unwrap_or_default();
    check_code(result.error_code, result.error_message.as_deref())?;
    Ok(result.configs.into_iter().map(|entry| (entry.name, entry.value.unwrap_or_default())).collect_tree())
}

/// Prints the settings that it has changed, or all of them.
pub(super) fn run(
    SettingsArgs { group, set, unset, node }: &SettingsArgs,
    out: &mut dyn Write,
) -> Result<(), Failure> {
    let change = |name: &String, config_operation, value| AlterableConfig {
        name: name.clone(),
        config_operation,
        value,
    };
    let set = set.iter().map(|(name, value)| change(name, SET, Some(value.clone())));
    let configs = Vec::from_iter(set.chain(unset.iter().map(|name| change(name, DELETE, None))));
    let mut client = node.connect()?;
    // A node accepts the deletion of any key, so a typo would seem to work.
    let known = of(&mut client, group)?;
    if let Some(key) = unset.iter().find(|key| !known.contains_key(*key)) {
        return Err(Failure::new(
            ExitStatus::Refused,
            format!("a group has no setting `{}`", printable(key)),
        ));
    }
    if !configs.is_empty() {
        let resource = AlterConfigsResource {
            resource_type: RESOURCE_GROUP,
            resource_name: group.clone(),
            configs: configs.clone(),
        };
        let request = IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false };
        let result = client.call(0, &request)?.responses.pop().unwrap_or_default();
        check_code(result.error_code, result.error_message.as_deref())?;
    }
    let mut settings = of(&mut client, group)?;
    settings.retain(|name, _| configs.is_empty() || configs.iter().any(|changed| changed.name == *name));
    if node.json {
        return print(out, &pretty(&json!({ "group": group, "settings": settings })));
    }
    let mut table = TextTable::text(&["SETTING", "VALUE"]);
    settings.iter().for_each(|(name, value)| table.row([printable(name), printable(value)]));
    print(out, &table.render(""))
}
