//! A group that uses either the classic protocol or the consumer protocol (KIP-848), and can switch between the two.
//!
//! This module is pure. An empty group adopts the protocol of the first member to join.

use std::collections::BTreeSet;

use std::time::Duration;

use highwater_shards::time::Instant;

use super::consumer::convert;
use super::subscription::Subscription;
use super::{AskId, Cx, classic, consumer};
use highwater_metadata::groups::request::{
    Caller, ClassicGroupDescription, CommitOffsets, ConsumerHeartbeat, DepartingMember, DescribedConsumers,
    GroupError, GroupReply, Join, Sync,
};
use highwater_metadata::groups::{CONSUMER, GroupUpdate, StoredGroup};
use highwater_metadata::image::Image;

#[derive(Debug)]
pub enum LiveGroup {
    Classic(classic::LiveClassicGroup),
    Consumer(consumer::LiveConsumerGroup),
}

impl Default for LiveGroup {
    fn default() -> Self {
        Self::Classic(classic::LiveClassicGroup::default())
    }
}

impl LiveGroup {
    /// Restores a group from its stored state. All session timeouts restart at `from`.
    pub fn restored(from: Instant, consumer_session: Duration, stored: &StoredGroup) -> Self {
        match stored {
            StoredGroup::Classic(stored) => Self::Classic(classic::LiveClassicGroup::restored(from, stored)),
            StoredGroup::Consumer(stored) => {
                Self::Consumer(consumer::LiveConsumerGroup::restored(from, consumer_session, stored))
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        match self {
            Self::Classic(group) => group.is_empty(),
            Self::Consumer(group) => group.is_empty(),
        }
    }

    pub fn state(&self) -> &'static str {
        match self {
            Self::Classic(group) => group.state(),
            Self::Consumer(group) => group.state(),
        }
    }

    /// Returns the group type: `classic` or `consumer`.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Classic(_) => "classic",
            Self::Consumer(_) => CONSUMER,
        }
    }

    pub fn protocol_type(&self) -> &str {
        match self {
            Self::Classic(group) => group.protocol_type(),
            Self::Consumer(_) => CONSUMER,
        }
    }

    /// Returns when the group became empty, in ms since the epoch, or 0 if it never had members.
    pub fn empty_since_ms(&self) -> i64 {
        match self {
            Self::Classic(group) => group.empty_since_ms(),
            Self::Consumer(group) => group.empty_since_ms(),
        }
    }

    pub fn generation(&self) -> i32 {
        match self {
            Self::Classic(group) => group.generation(),
            Self::Consumer(group) => group.epoch(),
        }
    }

    pub fn members(&self) -> usize {
        match self {
            Self::Classic(group) => group.members(),
            Self::Consumer(group) => group.members(),
        }
    }

    /// Estimates the memory that the members take beyond their stored state, in bytes.
    pub fn member_bytes(&self) -> usize {
        match self {
            Self::Classic(group) => group.member_bytes(),
            Self::Consumer(group) => group.member_bytes(),
        }
    }

    /// Describes the group if it uses the classic protocol.
    pub fn describe(&self) -> Option<ClassicGroupDescription> {
        match self {
            Self::Classic(group) => Some(group.describe()),
            Self::Consumer(_) => None,
        }
    }

    /// Describes the group if it uses the consumer protocol.
    pub fn describe_consumers(&self) -> Option<DescribedConsumers> {
        match self {
            Self::Classic(_) => None,
            Self::Consumer(group) => Some(group.describe()),
        }
    }

    /// Returns the subscribed topics, or `None` if the members are not Kafka consumers.
    pub fn subscribed(&self, image: &Image) -> Option<BTreeSet<String>> {
        match self {
            Self::Consumer(group) => Some(group.subscribed(image)),
            Self::Classic(group) if group.protocol_type() != CONSUMER => None,
            Self::Classic(group) => {
                let mut topics = BTreeSet::new();
                for subscription in group.subscriptions() {
                    topics.extend(Subscription::decode(&subscription)?.topics);
                }
                Some(topics)
            }
        }
    }

    pub fn join(&mut self, cx: &mut Cx<'_>, ask: AskId, join: Join) {
        if let Self::Consumer(group) = self
            && group.is_empty()
        {
            *self = Self::Classic(classic::LiveClassicGroup::empty_since(group.empty_since_ms()));
        }
        match self {
            Self::Classic(group) => group.join(cx, ask, join),
            Self::Consumer(group) => group.join(cx, ask, join),
        }
        self.downgrade_if_all_classic(cx);
    }

    pub fn sync(&mut self, cx: &mut Cx<'_>, ask: AskId, sync: Sync) {
        match self {
            Self::Classic(group) => group.sync(cx, ask, sync),
            Self::Consumer(group) => group.sync(cx, ask, &sync),
        }
    }

    pub fn heartbeat(&mut self, now: Instant, caller: &Caller) -> Result<(), GroupError> {
        match self {
            Self::Classic(group) => group.heartbeat(now, caller),
            Self::Consumer(group) => group.classic_heartbeat(now, caller),
        }
    }

    pub fn leave(&mut self, cx: &mut Cx<'_>, leaving: &DepartingMember) -> Result<(), GroupError> {
        let left = match self {
            Self::Classic(group) => group.leave(cx, leaving),
            Self::Consumer(group) => group.classic_leave(cx, leaving),
        };
        self.downgrade_if_all_classic(cx);
        left
    }

    pub fn consumer_heartbeat(&mut self, cx: &mut Cx<'_>, ask: AskId, beat: &ConsumerHeartbeat) {
        if let Self::Classic(group) = self {
            let converted = match (beat.epoch, group.is_empty()) {
                (0, true) => {
                    Some(consumer::LiveConsumerGroup::new(cx.consumer_session, group.empty_since_ms()))
                }
                (0, false) => convert::to_consumer(cx.image, &group.to_convert())
                    .map(|stored| consumer::LiveConsumerGroup::converted(cx, &stored)),
                _ => None,
            };
            let Some(converted) = converted else {
                cx.replies.push((ask, GroupReply::ConsumerHeartbeat(Err(GroupError::UnknownGroup))));
                return;
            };
            // The members join again, and then are told what to give up.
            group.give_up(cx, GroupError::Rebalancing);
            *self = Self::Consumer(converted);
        }
        if let Self::Consumer(group) = self {
            group.heartbeat(cx, ask, beat);
        }
        self.downgrade_if_all_classic(cx);
    }

    /// Converts the group to the classic protocol if only classic members remain. Those members then rebalance.
    fn downgrade_if_all_classic(&mut self, cx: &mut Cx<'_>) {
        if let Self::Consumer(group) = self
            && group.is_classic()
        {
            let stored = convert::to_classic(cx.image, &group.to_persistent());
            *self = Self::Classic(classic::LiveClassicGroup::converted(cx, &stored));
        }
    }

    pub fn check_commit(&self, image: &Image, commit: &CommitOffsets) -> Result<(), GroupError> {
        match self {
            Self::Classic(group) => group.check_commit(&commit.caller),
            Self::Consumer(group) => {
                let of = |(topic, all): &'_ (String, Vec<_>)| {
                    (topic.clone(), all.iter().map(|(p, _)| *p).collect::<Vec<i32>>())
                };
                let all: Vec<_> = commit.topics.iter().map(of).collect();
                let partitions =
                    all.iter().flat_map(|(topic, all)| all.iter().map(move |&p| (topic.as_str(), p)));
                group.check_commit(image, &commit.caller, partitions, commit.knows_missing_groups)
            }
        }
    }

    /// Validates the member that sent an OffsetFetch request.
    pub fn check_fetch(&self, member: &str, epoch: i32) -> Result<(), GroupError> {
        match self {
            Self::Classic(_) => Ok(()),
            Self::Consumer(group) => group.check_fetch(member, epoch),
        }
    }

    /// Restarts every member's session and rebalance timeouts.
    pub fn restart_deadlines(&mut self, now: Instant) {
        match self {
            Self::Classic(group) => group.restart_deadlines(now),
            Self::Consumer(group) => group.restart_deadlines(now),
        }
    }

    /// Returns the next time at which [`Self::on_timeout`] must be called.
    pub fn due(&self) -> Option<Instant> {
        match self {
            Self::Classic(group) => group.due(),
            Self::Consumer(group) => group.due(),
        }
    }

    /// Handles expired deadlines. Returns the removed members.
    pub fn on_timeout(&mut self, cx: &mut Cx<'_>) -> Vec<String> {
        let removed = match self {
            Self::Classic(group) => group.on_timeout(cx),
            Self::Consumer(group) => group.on_timeout(cx),
        };
        self.downgrade_if_all_classic(cx);
        removed
    }

    pub fn has_pending_update(&self) -> bool {
        match self {
            Self::Classic(group) => group.to_store().is_some(),
            Self::Consumer(group) => group.has_pending_update(),
        }
    }

    /// Returns the next update to store in the metadata log.
    pub fn to_store(&self) -> Option<GroupUpdate> {
        match self {
            Self::Classic(group) => group.to_store().cloned().map(GroupUpdate::Classic),
            Self::Consumer(group) => {
                group.has_pending_update().then(|| GroupUpdate::Consumer(group.to_store()))
            }
        }
    }

    /// Notes that the group's next state change is now being written to the metadata log.
    pub fn on_write_proposed(&mut self) {
        if let Self::Consumer(group) = self {
            group.on_write_proposed();
        }
    }

    /// Handles the result of storing the in-flight update in the metadata log.
    pub fn on_stored(&mut self, cx: &mut Cx<'_>, result: Result<(), GroupError>) {
        match self {
            Self::Classic(group) => group.on_stored(cx, result),
            Self::Consumer(group) => group.on_stored(result.is_ok()),
        }
    }

    /// Marks the in-flight update as failed, so that it is retried.
    pub fn on_store_failed(&mut self) {
        if let Self::Consumer(group) = self {
            group.on_stored(false);
        }
    }

    /// Fails all pending requests, because another node now coordinates the group.
    pub fn give_up(&mut self, cx: &mut Cx<'_>, error: GroupError) {
        if let Self::Classic(group) = self {
            group.give_up(cx, error);
        }
    }
}
