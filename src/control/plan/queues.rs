//! Plans changes to share groups and to the settings of groups. This module runs on the control core and does no I/O.

use highwater_metadata::command::{Edit, QueueChange};

use super::*;

pub(super) fn changes(plan: &mut RequestPlan, changes: &[QueueChange], image: &Image) {
    for (slot, change) in changes.iter().enumerate() {
        if let Err(refusal) = push(plan, slot, change.clone(), image) {
            plan.refuse(slot, refusal);
        }
    }
    plan.raise_level(changes.iter().map(|_| FeatureLevel::QUEUES), image);
}

/// Returns the level at which a topic's share groups remember it. In a cluster that cannot have that, they forget it.
pub(super) fn level_for_deletion(topic: TopicId, image: &Image) -> FeatureLevel {
    let level = FeatureLevel::QUEUE_TOPICS;
    let can_rise = image.feature_level < level && image.supported_level() >= level;
    if can_rise && image.groups_at_latest(topic).next().is_some() { level } else { FeatureLevel::FIRST }
}

pub(super) fn push(
    plan: &mut RequestPlan,
    slot: usize,
    change: QueueChange,
    image: &Image,
) -> Result<(), Refusal> {
    check_level(FeatureLevel::QUEUES, "share groups and the settings of groups", image)?;
    if change.weight() > STEP_BYTES_MAX {
        return Err(Refusal::new(Why::LimitReached, "the change of the group is too large: split it"));
    }
    let partitions = match change.edit {
        Edit::Open(Some(id)) | Edit::Seek(id, _) | Edit::Forget(id) => {
            image.topic_by_id(id).map(|t| t.partitions.len())
        }
        Edit::Open(None) | Edit::Configure(_) => None,
    };
    plan.push(Command::Queue(change), vec![slot], partitions.unwrap_or(0));
    Ok(())
}
