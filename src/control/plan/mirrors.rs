//! Plans what a mirror asks for, and keeps others from changing its copies. This module does no I/O.

use std::slice::from_ref;

use highwater_metadata::image::{NodeInfo, Topic};
use highwater_metadata::mirrors::{COPIED_SETTINGS, MirrorChange};
use highwater_metadata::request::MirrorRequest;
use highwater_metadata::topic_config::REMOTE;
use highwater_shards::mail::copy::CopyPhase;

use super::*;

pub(super) fn request(plan: &mut RequestPlan, request: &MirrorRequest, context: &mut PlanContext<'_>) {
    if let Err(refusal) = check_level(FeatureLevel::MIRRORS, "mirrors", context.image) {
        return plan.refuse(0, refusal);
    }
    plan.is_of_mirror = true;
    match request {
        MirrorRequest::Change(change) if change.weight() > STEP_BYTES_MAX => {
            plan.refuse(
                0,
                Refusal::new(Why::LimitReached, "the lists of names are too long: use `*` in them"),
            );
        }
        MirrorRequest::Change(change) => {
            let can_rise = check_level(FeatureLevel::RECOPIES, "`mirror recopy`", context.image);
            let level = match (change, can_rise) {
                (MirrorChange::Recopy { .. }, Err(refusal)) => return plan.refuse(0, refusal),
                (MirrorChange::Recopy { .. } | MirrorChange::Promote { accepts_loss: true, .. }, Ok(())) => {
                    FeatureLevel::RECOPIES
                }
                _ => FeatureLevel::MIRRORS,
            };
            plan.push(Command::Mirror(change.clone()), vec![0], 0);
            plan.raise_level(std::iter::once(level), context.image);
        }
        MirrorRequest::Create(topic, copy) => {
            let takes =
                |node: &&NodeInfo| node.takes_replicas_when_up() && !context.image.lacks_sources(node.id);
            let nodes = context.image.nodes.values().map(AsRef::as_ref).filter(takes).count();
            let least = context.defaults.replication_factor_in(context.image);
            let replication_factor =
                topic.replication_factor.map(|factor| factor.min(nodes as u16).max(least));
            create::topics(plan, &[NewTopic { replication_factor, ..topic.clone() }], context);
            let Some(step) = plan.steps.back_mut() else { return };
            let id = match &step.command {
                Command::CreateTopics(topics) => topics[0].id,
                Command::CreateStaged { topic, .. } => topic.id,
                other => unreachable!("the last step creates the topic, and is not {other:?}"),
            };
            step.attach(Command::Mirror(MirrorChange::Adopt(id, copy.clone())));
        }
        MirrorRequest::Grow(more) => {
            create::partitions(plan, from_ref(more), context);
            require_copying(plan, context.image);
        }
        MirrorRequest::Configure(alter) => {
            configs::alter(plan, from_ref(alter), context);
            require_copying(plan, context.image);
        }
    }
}

/// Replaces a client's commands by those that only a copy takes, because a promotion may be committed before them. While
/// a node lacks the feature level for these, the mirror goes on with a client's commands.
fn require_copying(plan: &mut RequestPlan, image: &Image) {
    if image.supported_level() < FeatureLevel::COPY_CHANGES {
        return;
    }
    for step in &mut plan.steps {
        // A mirror's request names one topic.
        let change = match &step.command {
            Command::CreatePartitions(all) => MirrorChange::Grow { staged: None, more: all[0].clone() },
            Command::GrowStaged { by, staged, more } => {
                MirrorChange::Grow { staged: Some((*by, *staged)), more: more.clone() }
            }
            Command::SetTopicConfig(all) => MirrorChange::Configure(all[0].clone()),
            _ => continue,
        };
        let command = Command::Mirror(change);
        step.encoded_bytes += command.weight() - step.command.weight();
        step.command = command;
    }
    plan.raise_level(std::iter::once(FeatureLevel::COPY_CHANGES), image);
}

/// Only its mirror changes the partitions and the copied settings of a copy, and only until it is promoted.
pub(super) fn check_change(
    plan: &RequestPlan,
    topic: &Topic,
    what: &str,
    image: &Image,
) -> Result<(), Refusal> {
    let name = &topic.name;
    let words = if plan.is_of_mirror && image.mirrors.phase(topic.id) != Some(CopyPhase::Copying) {
        format!("topic '{name}' is not copied any more")
    } else if !plan.is_of_mirror && image.mirrors.is_read_only(topic.id) {
        format!(
            "topic '{name}' is a mirror's copy, so {what} cannot be changed here before `highwater mirror promote`"
        )
    } else {
        return Ok(());
    };
    Err(Refusal::new(Why::InvalidRequest, words))
}

pub(super) fn check_settings(
    plan: &RequestPlan,
    topic: &Topic,
    changes: &[ConfigChange],
    image: &Image,
) -> Result<(), Refusal> {
    let is_kept = |change: &&ConfigChange| {
        let has_effect = match &change.op {
            ConfigOp::Set(value) => topic.config.get(&change.key) != Some(value),
            ConfigOp::Delete => topic.config.contains_key(&change.key),
            _ => true,
        };
        has_effect && (change.key == REMOTE || COPIED_SETTINGS.contains(&&*change.key))
    };
    changes.iter().find(is_kept).map_or(Ok(()), |change| check_change(plan, topic, &change.key, image))
}
