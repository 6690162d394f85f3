//! What connections and the service say to each other. Logs hold these, so new variants come last, and no type grows.

use std::collections::{BTreeSet, VecDeque};

use highwater::service::Address;
use highwater::{Error, Result};
use rkyv::{Archive, Deserialize, Serialize};

#[derive(Archive, Serialize, Deserialize, Clone)]
pub struct Message {
    pub topic: String,
    pub payload: Vec<u8>,
    pub qos: u8,
    pub retain: bool,
}

#[derive(Archive, Serialize, Deserialize, Default)]
pub struct Origin {
    /// When the message has reached the broker, since 1970. A backlog comes in this order.
    pub received_us: i64,
    /// The client id of the bridge that has sent it, and does not get it back.
    pub bridge: Option<String>,
}

#[derive(Archive, Serialize, Deserialize)]
pub struct Post {
    /// Counts the connection's calls with messages, so that none overtakes one that has failed.
    pub number: u64,
    pub message: Message,
    /// That of a packet with QoS 2, which has no further effect until it is released.
    pub id: Option<u16>,
    pub origin: Origin,
}

/// One connection of a client. A later one has a higher epoch.
#[derive(Archive, Serialize, Deserialize, Clone)]
pub struct Author {
    pub client: String,
    pub epoch: u64,
}

#[derive(Archive, Serialize, Deserialize, Clone)]
pub struct Filter {
    pub text: String,
    pub qos: u8,
    /// The offsets in `MESSAGES` at which it began.
    pub since: Vec<u64>,
}

/// How far a subscriber has come. Each of its messages before `positions` is acknowledged or in flight.
#[derive(Archive, Serialize, Deserialize, Clone, Default, PartialEq)]
pub struct Progress {
    pub positions: Vec<u64>,
    pub in_flight: VecDeque<InFlight>,
    pub last_id: u16,
}

#[derive(Archive, Serialize, Deserialize, Clone, PartialEq)]
pub struct InFlight {
    pub id: u16,
    pub qos: u8,
    /// `None` once the client has sent PUBREC, so that only PUBREL is repeated.
    pub source: Option<Source>,
}

#[derive(Archive, Serialize, Deserialize, Clone, PartialEq)]
pub enum Source {
    Log { partition: u32, offset: u64 },
    Retained { topic: String },
}

/// What a new connection does to an earlier one of its client.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq)]
pub enum Claim {
    Ask,
    Force,
    /// Nothing. The client has given this attempt up, so the other connection may well be its later one.
    Yield,
}

#[derive(Archive, Serialize, Deserialize)]
pub enum Command {
    /// Version 1's `Join`, which is always forced.
    Connect {
        address: Address,
        client: String,
        is_clean: bool,
        will: Option<Message>,
    },
    Change(Address, Change),
    /// Is answered as `Busy` if it replaces a will that subscribers may not have yet.
    Retain(Author, Message),
    /// Is answered as `Busy` while an earlier connection has the session, unless it is forced.
    Join {
        address: Address,
        client: String,
        is_clean: bool,
        claim: Claim,
        will: Option<Message>,
    },
    /// Retains a will, unless another connection has set its topic since `dead_since_ms`.
    Will {
        author: Author,
        will: Message,
        dead_since_ms: i64,
        is_published: bool,
    },
    /// Is answered as `Busy` while the partition emits.
    CheckEmitted,
}

/// What only the current connection of a session may do.
#[derive(Archive, Serialize, Deserialize)]
pub enum Change {
    /// Version 1's `Post`.
    Publish {
        number: u64,
        message: Message,
        id: Option<u16>,
    },
    Release {
        id: u16,
    },
    Save {
        progress: Progress,
        filters: Option<Vec<Filter>>,
    },
    DiscardWill,
    Post(Box<Post>),
    EditFilters {
        progress: Progress,
        added: Vec<Filter>,
        removed: Vec<String>,
    },
    PublishWill,
}

#[derive(Archive, Serialize, Deserialize)]
pub enum Answer {
    Done,
    Connected(Box<Resumed>),
    Fenced,
    Full,
    Joined(Box<Joined>),
    /// For `Join`, with a number that changes while the earlier connection publishes.
    Busy(u32),
}

impl Answer {
    pub fn check(self) -> Result<()> {
        match self {
            Self::Fenced => Err(Error::other("it has lost its session, or an earlier message")),
            Self::Full => Err(Error::other("there is no room for another retained message")),
            _ => Ok(()),
        }
    }
}

#[derive(Archive, Serialize, Deserialize)]
pub struct Resumed {
    pub epoch: u64,
    pub was_present: bool,
    pub filters: Vec<Filter>,
    pub progress: Progress,
}

#[derive(Archive, Serialize, Deserialize)]
pub struct Joined {
    pub resumed: Resumed,
    pub unreleased: BTreeSet<u16>,
    /// Whether earlier messages of the client may still be on their way to `MESSAGES`.
    pub is_emitting: bool,
}
