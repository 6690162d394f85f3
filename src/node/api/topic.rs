//! The builder for new topics.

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
}
