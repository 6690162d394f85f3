//! The builder for new topics.

use super::handle_env::BATCH_BYTES_MAX;
use crate::metadata::image::Image;
use crate::metadata::request::NewTopic;

/// A topic to create.
#[derive(Clone, Debug)]
pub struct Topic(pub(super) NewTopic);

impl Topic {
    /// Returns a topic with the configured default settings.
    pub fn new(name: impl Into<String>) -> Self {
        Self(NewTopic { name: name.into(), ..Default::default() })
    }

    /// Sets the number of partitions, overriding the configured default.
    #[must_use]
    pub fn partitions(mut self, partitions: u32) -> Self {
        self.0.partitions = Some(partitions);
        self
    }

    /// Sets the replication factor, overriding the configured default.
    #[must_use]
    pub fn replicas(mut self, replicas: u16) -> Self {
        self.0.replication_factor = Some(replicas);
        self
    }

    /// Sets one of the topic's settings, such as `retention.ms`.
    #[must_use]
    pub fn setting(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.0.config.push((name.into(), Some(value.into())));
        self
    }

    /// Lowers `max.message.bytes` to what the node can take, or the topic would never come to be.
    pub(super) fn within(mut self, batch_bytes_limit: u32) -> Self {
        let NewTopic { name, config, .. } = &mut self.0;
        let is_too_large =
            |bytes: &String| bytes.parse::<u64>().is_ok_and(|bytes| bytes > batch_bytes_limit.into());
        for (key, value) in config {
            if key == BATCH_BYTES_MAX && value.as_ref().is_some_and(is_too_large) {
                highwater_base::warn!(
                    "this program asks for a larger {key} of {name} than the {batch_bytes_limit} that this node allows; \
                     raise storage.journal_file_bytes and kafka.request_bytes_max"
                );
                *value = Some(batch_bytes_limit.to_string());
            }
        }
        self
    }

    /// A declaration only creates a topic. If that exists, this warns of the settings that have no effect.
    pub(super) fn warn_if_different(&self, image: &Image) {
        let NewTopic { name, config, .. } = &self.0;
        let Some(known) = image.topic(name) else { return };
        let asked = config.iter().filter_map(|(key, value)| Some((key, value.as_ref()?)));
        let flags: String = asked
            .filter(|(key, value)| known.config.get(*key) != Some(value))
            .map(|(key, value)| format!(" --set {key}={value}"))
            .collect();
        if !flags.is_empty() {
            highwater_base::warn!(
                "the topic {name} keeps its settings, though this program asks for others. To change them, run: \
                 highwater topic alter {name}{flags}"
            );
        }
    }
}
