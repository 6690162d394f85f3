//! The replicated state: who is connected, and what a session needs to go on at any node. A session belongs to the
//! partition of its client id. Every publish passes through here, so a connection that was replaced publishes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};

use highwater::service::{
    Address, Answering, Emit, Lookup, LookupFn, Pushing, Service, ServiceHandle, Step, partition,
};
use rkyv::rancor::{Error as CodecError, Panic, ResultExt as _};
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize};

use crate::MESSAGES;
use crate::commands::{Answer, ArchivedCommand, Author, Change, Command, Filter, Message, Progress, Resumed};
use crate::retained::{ArchivedSearch, Page, RetainedMessages, Search};

const SESSIONS_MAX: usize = 100_000;
/// A session ends when its client has been away for as long as a topic keeps records by default.
const EXPIRY_MS: i64 = 7 * 24 * 3600 * 1000;

#[derive(Archive, Serialize, Deserialize, Default)]
struct StoredSession {
    epoch: u64,
    address: Option<Address>,
    published: u64,
    is_clean: bool,
    will: Option<Message>,
    unreleased: BTreeSet<u16>,
    filters: Vec<Filter>,
    progress: Progress,
}

#[derive(Archive, Serialize, Deserialize, Default)]
pub struct Sessions {
    by_client: BTreeMap<String, StoredSession>,
    connected: BTreeMap<Address, String>,
    /// The clients that are away, by their last epoch, which is also the id of their timer.
    away: BTreeMap<u64, String>,
    retained: RetainedMessages,
}

impl Sessions {
    fn connect(
        &mut self,
        step: &mut Step<'_, Self>,
        address: Address,
        client: String,
        is_clean: bool,
        will: Option<Message>,
    ) -> Answer {
        if !step.is_open(address) {
            return Answer::Fenced;
        }
        if let Some(earlier) = self.by_client.get(&client).and_then(|session| session.address) {
            step.push(earlier, &());
            self.closed(step, earlier);
        }
        let known = self.by_client.remove(&client);
        if let Some(known) = &known {
            self.away.remove(&known.epoch);
            step.cancel(known.epoch);
        } else if self.by_client.len() >= SESSIONS_MAX {
            return Answer::Full;
        }
        let kept = known.filter(|_| !is_clean);
        let (epoch, was_present) = (step.offset(), kept.is_some());
        let session = StoredSession {
            epoch,
            address: Some(address),
            published: 0,
            is_clean,
            will,
            ..kept.unwrap_or_default()
        };
        let resumed = Resumed {
            epoch,
            was_present,
            filters: session.filters.clone(),
            progress: session.progress.clone(),
        };
        self.connected.insert(address, client.clone());
        self.by_client.insert(client, session);
        Answer::Connected(Box::new(resumed))
    }

    fn change(&mut self, step: &mut Step<'_, Self>, address: Address, change: Change) -> Answer {
        let Some(session) = self.connected.get(&address).and_then(|client| self.by_client.get_mut(client))
        else {
            return Answer::Fenced;
        };
        match change {
            Change::Publish { number, .. } if number != session.published + 1 => return Answer::Fenced,
            Change::Publish { number, message, id } => {
                session.published = number;
                if id.is_none_or(|id| session.unreleased.insert(id)) {
                    emit(step, &message);
                }
            }
            Change::Release { id } => _ = session.unreleased.remove(&id),
            Change::Save { progress, filters } => {
                session.progress = progress;
                if let Some(filters) = filters {
                    session.filters = filters;
                }
            }
            Change::DiscardWill => session.will = None,
        }
        Answer::Done
    }
}

/// All messages of a client go to one partition, so they keep their order across topics.
fn emit(step: &mut Step<'_, Sessions>, message: &Message) {
    let qos = [b'0' + message.qos.min(2)];
    let record =
        Emit::new(&message.payload).key(&message.topic).header("qos", &qos).partition(step.partition());
    step.emit_record(MESSAGES, record);
}

impl Service for Sessions {
    type Command = Command;
    type Query = ();
    type Answer = Answer;
    const LOOKUP: Option<LookupFn<Self>> = Some(LookupFn::new());

    fn apply(&mut self, step: &mut Step<'_, Self>, command: &ArchivedCommand) -> Answer {
        match rkyv::deserialize::<Command, Panic>(command).always_ok() {
            Command::Connect { address, client, is_clean, will } => {
                self.connect(step, address, client, is_clean, will)
            }
            Command::Change(address, change) => self.change(step, address, change),
            Command::Retain(author, message) => {
                if self.retained.set(author, message) {
                    Answer::Done
                } else {
                    Answer::Full
                }
            }
        }
    }

    /// The connection has ended, or its node has.
    fn closed(&mut self, step: &mut Step<'_, Self>, address: Address) {
        let Some(client) = self.connected.remove(&address) else { return };
        let mut session = self.by_client.remove(&client).expect("a connection has a session");
        if let Some(will) = session.will.take() {
            emit(step, &will);
            if will.retain {
                let author = Author { client: client.clone(), epoch: session.epoch };
                step.send(will.topic.clone(), &Command::Retain(author, will));
            }
        }
        if !session.is_clean {
            step.schedule(session.epoch, step.time_ms() + EXPIRY_MS);
            self.away.insert(session.epoch, client.clone());
            self.by_client.insert(client, StoredSession { address: None, ..session });
        }
    }

    fn timer(&mut self, _: &mut Step<'_, Self>, epoch: u64) {
        if let Some(client) = self.away.remove(&epoch) {
            self.by_client.remove(&client);
        }
    }

    fn query(&self, (): &()) -> Answer {
        Answer::Done
    }

    fn save(&self, _version: u32, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&rkyv::to_bytes::<CodecError>(self).map_err(io::Error::other)?)
    }

    fn load(_version: u32, saved: &mut dyn Read) -> io::Result<Self> {
        let mut bytes: AlignedVec = AlignedVec::new();
        bytes.extend_from_reader(saved)?;
        rkyv::from_bytes::<Self, CodecError>(&bytes).map_err(io::Error::other)
    }
}

impl Pushing for Sessions {
    /// Tells a connection that another has taken its session.
    type Push = ();
}

impl Lookup for Sessions {
    type Request = Search;
    type Response = Page;

    fn look_up(&self, search: &ArchivedSearch) -> Page {
        self.retained.search(&search.filter, &search.from)
    }
}

/// The way from a connection to its session.
#[derive(Clone)]
pub struct SessionLink {
    pub service: ServiceHandle<Sessions>,
    pub address: Address,
}

impl SessionLink {
    pub fn change(&self, change: Change) -> Answering<Answer> {
        self.service.call(partition(self.address.partition()), &Command::Change(self.address, change))
    }
}
