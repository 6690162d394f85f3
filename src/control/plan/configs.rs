//! Plans changes to the settings of topics, nodes and the cluster, and to the quotas of clients.
//!
//! This module runs on the control core and does no I/O.

use super::*;
use highwater_metadata::command::{Edit, QueueChange};
use highwater_metadata::node_config;
use highwater_metadata::quotas::QuotaChange;
use highwater_metadata::topic_config::{self, REMOTE, feature_level, feature_level_of_value};

pub(super) fn alter(plan: &mut RequestPlan, resources: &[AlterConfig], context: &PlanContext<'_>) {
    let mut once = DuplicateCheck::new(resources.iter().map(|r| &r.resource));
    let mut pack = CommandPacker::new(Command::SetTopicConfig);
    let mut levels = Vec::new();
    for (slot, AlterConfig { resource, changes }) in resources.iter().enumerate() {
        // Any key may be deleted. If it cannot have a value, the deletion stays out of the log, where it would be
        // refused.
        let has_effect = |change: &&ConfigChange| {
            change.op != ConfigOp::Delete || can_be_set(resource, &change.key, context.image)
        };
        let changes: Vec<_> = changes.iter().filter(has_effect).cloned().collect();
        let is_group = matches!(resource, ConfigResource::Group(_));
        levels.push(if is_group {
            FeatureLevel::QUEUES
        } else {
            required_feature_level(changes.iter().map(setting))
        });
        let check_all = |changes: &[ConfigChange]| {
            changes.iter().map(setting).try_for_each(|(name, value)| check(name, value, context))
        };
        let checked = once.check(resource, "a resource").and_then(|()| {
            match resource {
                ConfigResource::Topic(name) => {
                    check_all(&changes)?;
                    super::services::check_changes(
                        context.image.topic(name).map(|topic| &**topic),
                        &changes,
                    )?;
                    if let Some(topic) = context.image.topic(name) {
                        super::mirrors::check_settings(plan, topic, &changes, context.image)?;
                        super::tiers::check_changes(&topic.config, &changes, context)?;
                        super::needs::check_changes(topic, &changes, context)?;
                    }
                    let set = SetTopicConfig { topic: known(name, context.image)?, changes };
                    let encoded_bytes = set.weight();
                    pack.add(plan, slot, set, encoded_bytes, 0);
                }
                ConfigResource::Cluster => {
                    check_all(&changes)?;
                    if changes
                        .iter()
                        .any(|change| setting(change) == (&change.key, Some("true")) && change.key == REMOTE)
                    {
                        return Err(Refusal::new(
                            Why::InvalidConfig,
                            format!("'{REMOTE}' is set for each topic"),
                        ));
                    }
                    plan.push(Command::SetClusterConfig(changes), vec![slot], 0);
                }
                ConfigResource::Group(group) => {
                    let change = QueueChange { group: group.clone(), edit: Edit::Configure(changes) };
                    super::queues::push(plan, slot, change, context.image)?;
                }
                ConfigResource::Node(node) => {
                    node_config::change(&BTreeMap::new(), &changes)?;
                    plan.push(Command::SetNodeConfig { node: *node, changes }, vec![slot], 0);
                }
            }
            Ok(())
        });
        if let Err(refusal) = checked {
            plan.refuse(slot, refusal);
        }
    }
    pack.finish(plan);
    plan.raise_level(levels.into_iter(), context.image);
}

pub(super) fn alter_quotas(plan: &mut RequestPlan, changes: &[QuotaChange], context: &PlanContext<'_>) {
    let mut once = DuplicateCheck::new(changes.iter().map(|change| &change.entity));
    let mut pack = CommandPacker::new(Command::AlterQuotas);
    let supported = check_level(FeatureLevel::KAFKA_SETTINGS, "quotas", context.image);
    for (slot, change) in changes.iter().enumerate() {
        match once.check(&change.entity, "an entity").and(supported.clone()) {
            Ok(()) => pack.add(plan, slot, change.clone(), change.weight(), 0),
            Err(refusal) => plan.refuse(slot, refusal),
        }
    }
    pack.finish(plan);
    plan.raise_level(changes.iter().map(|_| FeatureLevel::KAFKA_SETTINGS), context.image);
}

fn can_be_set(resource: &ConfigResource, key: &str, image: &Image) -> bool {
    match resource {
        ConfigResource::Node(_) => node_config::names().any(|name| name == key),
        ConfigResource::Group(_) => true,
        _ => topic_config::names().any(|name| name == key) && feature_level(key) <= image.feature_level,
    }
}

/// Returns the setting's name, and the new value for a `Set` operation. Other operations yield `None` as the value.
fn setting(change: &ConfigChange) -> (&String, Option<&str>) {
    match &change.op {
        ConfigOp::Set(value) => (&change.key, Some(value)),
        _ => (&change.key, None),
    }
}

/// Checks that the setting's value is within this node's limits, and that every node's release supports the value.
/// These checks run only during planning, not when the committed change is applied.
pub(super) fn check(name: &str, value: Option<&str>, context: &PlanContext<'_>) -> Result<(), Refusal> {
    if let Some(value) = value {
        context.defaults.check(name, value)?;
    }
    check_level(feature_level_of_value(name, value), &format!("'{name}'"), context.image)
}

/// Returns the lowest cluster feature level that supports all of `settings`, given as `(name, value)` pairs.
pub(super) fn required_feature_level<'a>(
    settings: impl Iterator<Item = (&'a String, Option<&'a str>)>,
) -> FeatureLevel {
    settings.map(|(name, value)| feature_level_of_value(name, value)).max().unwrap_or(FeatureLevel::FIRST)
}
