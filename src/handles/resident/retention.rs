//! Keeps the default retention from deleting the records that a resident's state is built from.
//!
//! The setting is written to the topic, so that every node and every tool sees it, however the topic was created. A
//! retention that somebody has chosen is never changed.

use std::collections::BTreeSet;

use highwater_shards::ids::TopicId;

use crate::metadata::command::{ConfigChange, ConfigOp};
use crate::metadata::image::{Image, Topic};
use crate::metadata::request::{AlterConfig, ConfigResource, Reply, Request};
use crate::metadata::topic_config::{ConfigSource, TopicDefaults, partition_config, synonyms};

const RETENTION_MS: &str = "retention.ms";

pub(super) struct RetentionGuard {
    defaults: TopicDefaults,
    /// Whether a request is unanswered. Only one is sent at a time.
    is_request_in_flight: bool,
    /// The topics whose retention was warned of.
    warned: BTreeSet<TopicId>,
}

impl RetentionGuard {
    pub fn new(defaults: TopicDefaults) -> Self {
        Self { defaults, is_request_in_flight: false, warned: BTreeSet::new() }
    }

    /// Returns the request that switches the default retention of `topics` off, if any of them has it.
    pub fn review<'a>(&mut self, image: &Image, topics: impl Iterator<Item = &'a Topic>) -> Option<Request> {
        if self.is_request_in_flight {
            return None;
        }
        self.warned.retain(|topic| image.topic_by_id(*topic).is_some());
        let mut resources = Vec::new();
        for topic in topics {
            let log = partition_config(topic, image, &self.defaults).log;
            if !log.delete || (log.retention_ms, log.retention_bytes) == (None, None) {
                continue;
            }
            if let [(_, ConfigSource::Default)] =
                synonyms(RETENTION_MS, Some(topic), image, &self.defaults)[..]
            {
                highwater_base::info!(
                    "topic `{}`: setting retention.ms=-1, because a resident follows it",
                    topic.name
                );
                let changes = vec![ConfigChange { key: RETENTION_MS.into(), op: ConfigOp::Set("-1".into()) }];
                resources
                    .push(AlterConfig { resource: ConfigResource::Topic(topic.name.to_string()), changes });
            } else if self.warned.insert(topic.id) {
                highwater_base::warn!(
                    "topic `{}`: retention deletes records that a resident needs, so its calls will fail after a change \
                     of leader; set retention.ms=-1 and retention.bytes=-1, or implement `Resident::tolerates_gaps`",
                    topic.name
                );
            }
        }
        self.is_request_in_flight = !resources.is_empty();
        self.is_request_in_flight.then_some(Request::AlterConfigs { resources, validate_only: false })
    }

    /// Handles the reply to a request of [`Self::review`].
    pub fn on_reply(&mut self, reply: &Reply) {
        self.is_request_in_flight = false;
        if let Reply::AlterConfigs(results) = reply
            && let Some(Err(refusal)) = results.iter().find(|result| result.is_err())
        {
            highwater_base::warn!(%refusal, "cannot switch retention off for a topic that a resident follows; retrying");
        }
    }
}
