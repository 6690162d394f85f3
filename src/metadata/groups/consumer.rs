//! The state of consumer-protocol groups (KIP-848), as stored in the metadata log.
//!
//! The group epoch grows with every change to the members, their subscriptions, or the partitions of their topics. The
//! coordinator then computes a target assignment. Each member reconciles independently: it first revokes the partitions
//! that move to other members, and then advances to the epoch of the target assignment.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use highwater_shards::ids::TopicId;
use serde::{Deserialize, Serialize};

/// Partitions by topic.
pub type Partitions = BTreeMap<TopicId, BTreeSet<u32>>;
/// A member's partitions, by topic. Each partition index maps to the member epoch at which the member got it.
pub type Assigned = BTreeMap<TopicId, BTreeMap<u32, i32>>;

/// The special member epoch that marks a static member as temporarily gone. The member may rejoin within its session
/// timeout.
pub const AWAY: i32 = -2;

/// The stored state of a group that uses the consumer protocol (KIP-848).
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ConsumerGroup {
    /// The group epoch, which grows when members, subscriptions or the subscribed topics' partitions change.
    pub epoch: i32,
    /// The group epoch for which the target assignment was computed: at most `epoch`.
    pub target_epoch: i32,
    /// When the group became empty, in ms since the Unix epoch.
    pub since_ms: i64,
    /// The members, by member id.
    pub members: BTreeMap<String, Arc<ConsumerMember>>,
}

/// The stored state of one member of a [`ConsumerGroup`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ConsumerMember {
    /// The `group.instance.id` of a static member (KIP-345); `None` for a dynamic member.
    pub instance: Option<String>,
    /// The client's `client.rack`; `None` if the client sent no rack.
    pub rack: Option<String>,
    /// The `client.id` from the member's request header.
    pub client_id: String,
    /// The client's IP address in Kafka's notation, such as `/10.0.0.1`.
    pub client_host: String,
    /// How long the member may take to revoke partitions.
    pub rebalance_timeout_ms: u32,
    /// The names of the topics to which the member is subscribed.
    pub topics: BTreeSet<String>,
    /// A regular expression that subscribes the member to matching topics, in addition to `topics`; empty if unset.
    pub pattern: String,
    /// The server-side assignor that the member requests; `None` means no preference.
    pub assignor: Option<Assignor>,
    /// The member epoch, which never exceeds the group's `target_epoch`. The special value [`AWAY`] marks a static
    /// member that has left temporarily.
    pub epoch: i32,
    /// The previous member epoch. Heartbeats may still use it, because the response with the new epoch may have been
    /// lost.
    pub previous_epoch: i32,
    /// The partitions that the member may use.
    pub assigned: Assigned,
    /// Partitions that the member must revoke before its epoch advances. No other member gets them until then.
    pub revoking: Partitions,
    /// The member's partitions in the group's target assignment.
    pub target: Partitions,
    /// The member's JoinGroup parameters if it still uses the classic protocol; otherwise `None`.
    pub classic: Option<ClassicProtocols>,
}

/// The parameters from a classic-protocol member's last JoinGroup request.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ClassicProtocols {
    /// How long the coordinator waits for a heartbeat before it removes the member.
    pub session_timeout_ms: u32,
    /// The names of the assignors that the member supports, each with its subscription.
    pub protocols: Vec<(String, Bytes)>,
}

/// A server-side assignor, which computes the target assignment of a group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub enum Assignor {
    /// Balances partition counts across members while moving few partitions.
    #[default]
    Uniform,
    /// Gives each member a contiguous range of each topic's partitions, so co-partitioned topics stay aligned.
    Range,
}

impl Assignor {
    /// Every supported assignor.
    pub const ALL: [Self; 2] = [Self::Uniform, Self::Range];

    /// Returns the name by which clients select the assignor in `group.remote.assignor`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Range => "range",
        }
    }
}

/// An update to the epochs and members of a consumer-protocol group.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ConsumerUpdate {
    /// Whether `members` replaces the whole membership instead of being merged into it.
    pub is_whole: bool,
    /// The group epoch after the update.
    pub epoch: i32,
    /// The epoch of the target assignment after the update: at most `epoch`.
    pub target_epoch: i32,
    /// When the group became empty, in ms since the Unix epoch.
    pub since_ms: i64,
    /// The new state of each changed member, by member id; `None` removes the member.
    pub members: Vec<(String, Option<Arc<ConsumerMember>>)>,
}

impl ConsumerMember {
    /// Returns an upper bound of the encoded length, in bytes.
    pub fn weight(&self) -> usize {
        let text = |text: &Option<String>| text.as_ref().map_or(0, String::len);
        let texts = text(&self.instance) + text(&self.rack) + self.client_id.len() + self.client_host.len();
        let topics = self.pattern.len() + self.topics.iter().map(|name| name.len() + 3).sum::<usize>();
        // A topic id has up to 19 bytes, a partition up to 5, and an epoch too.
        let of = |all: &Partitions| all.values().map(|partitions| 24 + 5 * partitions.len()).sum::<usize>();
        let assigned = self.assigned.values().map(|partitions| 24 + 10 * partitions.len()).sum::<usize>();
        let classic = self.classic.as_ref().map_or(0, |classic| {
            classic.protocols.iter().map(|(name, subscription)| name.len() + subscription.len() + 10).sum()
        });
        texts + topics + of(&self.revoking) + of(&self.target) + assigned + classic + 60
    }
}

impl ConsumerUpdate {
    /// Returns an upper bound of the encoded length, in bytes.
    pub fn weight(&self) -> usize {
        let member = |(id, member): &(String, Option<Arc<ConsumerMember>>)| {
            id.len() + 6 + member.as_ref().map_or(0, |member| member.weight())
        };
        self.members.iter().map(member).sum::<usize>() + 30
    }

    /// Returns `group` with the update applied.
    pub fn apply(self, mut group: ConsumerGroup) -> ConsumerGroup {
        if self.is_whole {
            group.members.clear();
        }
        (group.epoch, group.target_epoch, group.since_ms) = (self.epoch, self.target_epoch, self.since_ms);
        for (id, member) in self.members {
            match member {
                Some(member) => group.members.insert(id, member),
                None => group.members.remove(&id),
            };
        }
        group
    }
}
