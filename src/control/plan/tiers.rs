//! Plans what concerns tiered storage. This module runs on the control core and does no I/O.

use highwater_metadata::tiers::Change;
use highwater_metadata::topic_config::{REMOTE, change as changed, inherited, is_tiered, whole_log};

use super::*;

pub(super) fn change(plan: &mut RequestPlan, change: &Change, image: &Image) {
    match check_level(FeatureLevel::TIERS, "tiered storage", image) {
        Ok(()) => {
            plan.push(Command::Tier(change.clone()), vec![0], 0);
            plan.raise_level(std::iter::once(FeatureLevel::TIERS), image);
        }
        Err(refusal) => plan.refuse(0, refusal),
    }
}

/// Checks what applying cannot, because it depends on this node's configuration. `old` are the topic's settings.
pub(super) fn check_changes(
    old: &BTreeMap<String, String>,
    changes: &[ConfigChange],
    context: &PlanContext<'_>,
) -> Result<(), Refusal> {
    if is_tiered(old) || changes.iter().all(|change| change.key != REMOTE) {
        return Ok(());
    }
    let config = changed(old, changes, |name| inherited(name, context.image, context.defaults))?;
    let topic = super::needs::draft("", config);
    // Once all nodes have declared their buckets, those of the replicas count instead of this node's.
    let is_declared = context.image.nodes.keys().all(|node| context.image.declarations.of(*node).is_some());
    let rule = if !is_tiered(&topic.config) {
        return Ok(());
    } else if whole_log(&topic, context.image, context.defaults).compact {
        "a compacted topic cannot be tiered, because old values and deleted keys would stay in the bucket"
            .into()
    } else if !is_declared && !context.defaults.has_bucket {
        format!("node {} has no bucket: set `storage.remote.url` on every node", context.node)
    } else {
        return Ok(());
    };
    Err(InvalidSetting::Value { name: REMOTE, value: "true".into(), rule }.into())
}
