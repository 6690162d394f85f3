//! Tracks requests that change metadata ("changes") until they are answered. One connection can have many changes
//! waiting for the control core at the same time. The control core handles them in arrival order, and can batch several
//! into one metadata log entry.
//!
//! This module is pure and runs on the shard core that has the client's connection.

use std::collections::VecDeque;

use highwater_shards::time::Instant;

use super::api::ApiKey;
use super::messages::cluster::AlterConfigsResourceResponse;
use super::partial_response::PartialResponse;
use super::request::{Kafka, RequestContext, RequestStep, ResponseParts};
use super::{admin, configs, quotas};
use highwater_metadata::image::Image;
use highwater_metadata::request::Reply;

/// Maximum number of in-flight changes per connection. Further changes start as earlier changes are answered.
pub(super) const CHANGES_MAX: usize = 64;
/// Maximum total size of one connection's in-flight change requests, in bytes. Further changes wait once it is reached.
/// The limit is low because a response may be a hundred times as large as its request.
pub(super) const CHANGES_BYTES_MAX: usize = 128 << 10;

/// Whether this API's requests are metadata changes that can be pipelined. Such a request can start before earlier
/// changes on the same connection are answered.
pub(super) fn is_change(api: ApiKey) -> bool {
    matches!(
        api,
        ApiKey::CreateTopics
            | ApiKey::DeleteTopics
            | ApiKey::CreatePartitions
            | ApiKey::IncrementalAlterConfigs
    )
}

/// A change that waits for the control core's reply.
#[derive(Debug)]
pub(super) enum PendingChange {
    Topics(Box<admin::PendingTopicChange>),
    Quotas(Box<quotas::PendingQuotaChange>),
    Configs(Box<PartialResponse<AlterConfigsResourceResponse>>),
}

/// A change request that has arrived, but whose response has not been sent yet.
#[derive(Debug)]
struct InFlightChange {
    header: RequestContext,
    /// Either the request is waiting for the control core, or its response is ready. A ready response stays here until
    /// all earlier responses are sent.
    stage: RequestStep<PendingChange>,
}

/// A connection's in-flight metadata change requests, oldest first.
#[derive(Debug, Default)]
pub(super) struct InFlightChanges {
    changes: VecDeque<InFlightChange>,
    /// Total size of the connection's in-flight metadata change requests, in bytes.
    bytes: usize,
}

impl InFlightChanges {
    pub fn len(&self) -> usize {
        self.changes.len()
    }

    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Whether the in-flight limit is reached, so that no more changes can start.
    pub fn is_full(&self) -> bool {
        self.changes.len() >= CHANGES_MAX || self.bytes >= CHANGES_BYTES_MAX
    }

    pub fn push(&mut self, header: RequestContext, stage: RequestStep<PendingChange>) {
        self.bytes += header.bytes;
        self.changes.push_back(InFlightChange { header, stage });
    }

    /// Handles the control core's reply to the request with this number. Returns `false` if no change has this number.
    pub fn on_reply(&mut self, kafka: &mut Kafka, image: &Image, number: u64, reply: Reply) -> bool {
        let asked_as = |change: &&mut InFlightChange| change.header.number == number;
        let Some(InFlightChange { header, stage }) = self.changes.iter_mut().find(asked_as) else {
            return false;
        };
        let RequestStep::Wait(asked) = std::mem::replace(stage, RequestStep::Answer(Vec::new())) else {
            unreachable!("a request is answered once")
        };
        *stage = RequestStep::Answer(match asked {
            PendingChange::Topics(waiting) => admin::on_reply(kafka, image, header, *waiting, reply),
            PendingChange::Quotas(waiting) => quotas::on_reply(kafka, header, *waiting, reply),
            PendingChange::Configs(waiting) => configs::on_reply(kafka, header, *waiting, reply),
        });
        true
    }

    /// Removes the oldest change and returns its response, if that response is ready.
    pub fn pop_answered(&mut self, kafka: &mut Kafka, now: Instant) -> Option<ResponseParts> {
        let InFlightChange { header, stage: RequestStep::Answer(answer) } = self.changes.front_mut()? else {
            return None;
        };
        kafka.stats.answered(header.api, now - header.arrived);
        self.bytes -= header.bytes;
        let answer = std::mem::take(answer);
        self.changes.pop_front();
        Some(answer)
    }
}
