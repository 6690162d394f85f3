//! What a node knows of replicated services without running one: which topics are theirs, and what a request to one
//! needs the right for.

use super::image::Topic;
use super::topic_config::{SERVICE, SKIPPED};
use crate::collect::Collect as _;

pub(crate) const SNAPSHOTS_SUFFIX: &str = ".snapshots";
/// No record batch begins like this, since its offset would be negative.
const MAGIC: [u8; 2] = [0xff, b'S'];

/// Returns the name of the topic that holds the snapshots of `service`.
pub fn snapshots_of(service: &str) -> String {
    format!("{service}{SNAPSHOTS_SUFFIX}")
}

/// What a service uses a topic for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Purpose {
    /// Its commands. The topic has the service's name.
    Log,
    /// Its snapshots.
    Snapshots,
}

impl Purpose {
    /// Returns the value of the setting `highwater.service`.
    pub fn word(self) -> &'static str {
        match self {
            Self::Log => "log",
            Self::Snapshots => "snapshots",
        }
    }

    /// Returns `None` for an ordinary topic.
    #[inline]
    pub fn of(topic: &Topic) -> Option<Self> {
        let word = topic.config.get(SERVICE)?;
        [Self::Log, Self::Snapshots].into_iter().find(|purpose| purpose.word() == word)
    }
}

/// Returns the name of the service that a topic belongs to.
pub fn service_of(topic: &Topic) -> Option<&str> {
    match Purpose::of(topic)? {
        Purpose::Log => Some(&topic.name),
        Purpose::Snapshots => topic.name.strip_suffix(SNAPSHOTS_SUFFIX),
    }
}

/// Returns the offsets that the replicas of a partition skip.
pub fn skipped(topic: &Topic, partition: u32) -> Vec<u64> {
    let pairs = topic.config.get(SKIPPED).and_then(|list| super::topic_config::pairs(list));
    pairs
        .into_iter()
        .flatten()
        .filter(|(index, _)| *index == partition)
        .map(|(_, offset)| offset)
        .collect_distinct()
}

/// What a request to a service does. It travels as the records of a Produce request, and begins with [`Self::prefix`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// It has commands.
    Write,
    /// It has queries for the leader.
    Read,
    /// It has queries for any replica.
    ReadAnywhere,
    /// It asks any replica how it is.
    Describe,
    /// It is an operator's order.
    Alter,
    /// Only nodes may send it.
    Node,
}

impl Access {
    /// The length of a prefix.
    pub const BYTES: usize = 3;

    /// Returns the first bytes of such a request.
    pub fn prefix(self) -> [u8; Self::BYTES] {
        [MAGIC[0], MAGIC[1], self as u8]
    }

    /// Returns `None` for bytes that are no request to a service.
    #[inline]
    pub fn of(bytes: &[u8]) -> Option<Self> {
        let all = [Self::Write, Self::Read, Self::ReadAnywhere, Self::Describe, Self::Alter, Self::Node];
        all.get(usize::from(*bytes.strip_prefix(&MAGIC)?.first()?)).copied()
    }
}
