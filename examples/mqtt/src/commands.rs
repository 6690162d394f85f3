//! What connections and the service say to each other.

use std::collections::VecDeque;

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

#[derive(Archive, Serialize, Deserialize)]
pub enum Command {
    Connect { address: Address, client: String, is_clean: bool, will: Option<Message> },
    Change(Address, Change),
    Retain(Author, Message),
}

/// What only the current connection of a session may do.
#[derive(Archive, Serialize, Deserialize)]
pub enum Change {
    /// `id` is that of a packet with QoS 2, which has no further effect until it is released. `number` counts the
    /// connection's messages, so that none overtakes one whose call has failed.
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
}

#[derive(Archive, Serialize, Deserialize)]
pub enum Answer {
    Done,
    Connected(Box<Resumed>),
    Fenced,
    Full,
}

impl Answer {
    pub fn check(self) -> Result<()> {
        match self {
            Self::Done | Self::Connected(_) => Ok(()),
            Self::Fenced => Err(Error::other("it has lost its session, or an earlier message")),
            Self::Full => Err(Error::other("there is no room for another retained message")),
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
