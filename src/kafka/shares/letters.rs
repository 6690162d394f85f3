//! Authorizes the settings that make leaders write dead letters on a client's behalf.

use highwater_metadata::group_config::{COPIES_RECORD, DEAD_LETTERS, LETTERS_OWNER};
use highwater_metadata::image::{FeatureLevel, Image};
use highwater_metadata::request::{AlterConfig, ConfigChange, ConfigOp, ConfigResource, Refusal, Why};

use crate::features;
use crate::request::{Header, Kafka};
use crate::security::{Operation, Resource};

/// Checks that the sender could write the letters itself, and adds the sender to the change. Leaders check its rights
/// again, because ACLs change and the group may get more topics.
pub(crate) fn authorize_letters(
    kafka: &Kafka,
    image: &Image,
    header: &Header,
    mut alter: AlterConfig,
) -> Result<AlterConfig, Refusal> {
    let ConfigResource::Group(group) = &alter.resource else { return Ok(alter) };
    let op_of = |key: &str| alter.changes.iter().rfind(|change| change.key == key).map(|change| &change.op);
    if op_of(LETTERS_OWNER).is_some() {
        return Err(Refusal::new(Why::InvalidConfig, format!("a group has no setting '{LETTERS_OWNER}'")));
    }
    let target = match (op_of(DEAD_LETTERS), op_of(COPIES_RECORD)) {
        (Some(ConfigOp::Set(name)), _) => Some(name),
        (None, Some(ConfigOp::Set(flag))) if flag == "true" => image.config_of_group(group).get(DEAD_LETTERS),
        _ => None,
    };
    let Some((target, subject)) = target.filter(|name| !name.is_empty()).zip(kafka.subject(header)) else {
        return Ok(alter);
    };
    kafka.authorize(image, header, Operation::Write, Resource::Topic(target))?;
    let consumed = image.share_groups.get(group.as_str()).into_iter().flat_map(|topics| topics.keys());
    for topic in consumed.filter_map(|id| image.topic_by_id(*id)) {
        kafka.authorize(image, header, Operation::Read, Resource::Topic(&topic.name))?;
    }
    if features::supported_by_all(image) >= FeatureLevel::SCHEDULES {
        alter
            .changes
            .push(ConfigChange { key: LETTERS_OWNER.into(), op: ConfigOp::Set(subject.to_setting()) });
    }
    Ok(alter)
}
