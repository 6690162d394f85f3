//! Refuses the changes of a service's topics that would cost it its state.

use highwater_metadata::command::{ConfigChange, ConfigOp};
use highwater_metadata::image::{Image, Topic};
use highwater_metadata::request::{Refusal, Why};
use highwater_metadata::services::{Purpose, service_of};
use highwater_metadata::topic_config::SERVICE;

pub(super) fn check_changes(topic: Option<&Topic>, changes: &[ConfigChange]) -> Result<(), Refusal> {
    let word = topic.and_then(Purpose::of).map_or("none", Purpose::word);
    let keeps = |change: &ConfigChange| match &change.op {
        ConfigOp::Set(value) => value == word,
        _ => word == "none",
    };
    if changes.iter().filter(|change| change.key == SERVICE).all(keeps) {
        return Ok(());
    }
    Err(Refusal::new(
        Why::InvalidConfig,
        format!("'{SERVICE}' is set when a topic is created, and stays '{word}'"),
    ))
}

pub(super) fn check_growth(topic: &Topic) -> Result<(), Refusal> {
    let Some(service) = service_of(topic) else { return Ok(()) };
    let words =
        format!("the service '{service}' keeps its partitions, because keys would leave their state behind");
    Err(Refusal::new(Why::InvalidPartitions, words))
}

pub(super) fn check_deletion(topic: &Topic, image: &Image) -> Result<(), Refusal> {
    let log =
        service_of(topic).filter(|service| **service != *topic.name).and_then(|service| image.topic(service));
    let Some(log) = log.filter(|log| Purpose::of(log).is_some()) else { return Ok(()) };
    let words = format!(
        "'{}' holds the state of the service '{}', and can be deleted only after that topic",
        topic.name, log.name
    );
    Err(Refusal::new(Why::InvalidTopicName, words))
}
