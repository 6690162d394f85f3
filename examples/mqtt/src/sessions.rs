//! The replicated state: who is connected, and what a session needs to go on at any node. A session belongs to the
//! partition of its client id.
//!
//! Logs and snapshots of version 1 still have to give the same state, answers and records as they did.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};

use highwater::service::{
    Address, Answering, Lookup, LookupFn, Pushing, Service, ServiceHandle, Step, partition,
};
use rkyv::rancor::{Error as CodecError, Panic, ResultExt as _};
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize};

use crate::commands::{
    Answer, ArchivedChange, ArchivedCommand, Author, Change, Claim, Command, Filter, Joined, Message, Origin,
    Post, Progress, Resumed,
};
use crate::retained::{ArchivedSearch, Page, RetainedMessages, Search};
use crate::{MESSAGES, records, topics};

const SESSIONS_MAX: usize = 100_000;
/// A session ends when its client has been away for as long as a topic keeps records by default.
const EXPIRY_MS: i64 = 7 * 24 * 3600 * 1000;
/// How long it can take to notice that a node has died: the addresses' timeout, also anew after an election.
const LOST_MS_MAX: i64 = 30_000;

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
    /// Gives the session to a new connection. Returns what that goes on with.
    fn connect(
        &mut self,
        step: &mut Step<'_, Self>,
        address: Address,
        client: String,
        (is_clean, claim): (bool, Claim),
        will: Option<Message>,
    ) -> Result<Joined, Answer> {
        if !step.is_open(address) {
            return Err(Answer::Fenced);
        }
        if let Some(&StoredSession { address: Some(earlier), published, .. }) = self.by_client.get(&client) {
            if claim != Claim::Yield {
                step.push(earlier, &());
            }
            if claim != Claim::Force {
                return Err(Answer::Busy(published as u32));
            }
            self.publish_will(step, earlier, false);
            self.closed(step, earlier);
        }
        let known = self.by_client.remove(&client);
        if let Some(known) = &known {
            self.away.remove(&known.epoch);
            step.cancel(known.epoch);
        } else if self.by_client.len() >= SESSIONS_MAX {
            return Err(Answer::Full);
        }
        let kept = known.filter(|_| !is_clean);
        let (epoch, was_present) = (step.offset(), kept.is_some());
        let mut session = StoredSession {
            epoch,
            address: Some(address),
            published: 0,
            is_clean,
            will,
            ..kept.unwrap_or_default()
        };
        if step.version() > 1 {
            topics::sort(&mut session.filters);
        }
        let joined = Joined {
            resumed: Resumed {
                epoch,
                was_present,
                filters: session.filters.clone(),
                progress: session.progress.clone(),
            },
            unreleased: session.unreleased.clone(),
            is_emitting: step.is_emitting(MESSAGES),
        };
        self.connected.insert(address, client.clone());
        self.by_client.insert(client, session);
        Ok(joined)
    }

    fn change(&mut self, step: &mut Step<'_, Self>, address: Address, change: Change) -> Answer {
        let Some(session) = self.connected.get(&address).and_then(|client| self.by_client.get_mut(client))
        else {
            return Answer::Fenced;
        };
        let mut publish = |number, message: &Message, id: Option<u16>, origin| {
            if number != session.published + 1 {
                return Answer::Fenced;
            }
            session.published = number;
            if id.is_none_or(|id| session.unreleased.insert(id)) {
                records::emit(step, message, origin);
            }
            Answer::Done
        };
        match change {
            Change::Publish { number, message, id } => return publish(number, &message, id, None),
            Change::Post(ref post) => {
                return publish(post.number, &post.message, post.id, Some(&post.origin));
            }
            Change::Release { id } => _ = session.unreleased.remove(&id),
            Change::Save { progress, filters } => {
                session.progress = progress;
                if let Some(filters) = filters {
                    session.filters = filters;
                }
            }
            Change::EditFilters { progress, added, removed } => {
                session.progress = progress;
                added.into_iter().for_each(|filter| topics::insert(&mut session.filters, filter));
                removed.iter().for_each(|filter| _ = topics::remove(&mut session.filters, filter));
            }
            Change::DiscardWill => session.will = None,
            Change::PublishWill => self.publish_will(step, address, false),
        }
        Answer::Done
    }

    /// A connection that `is_lost` with its node has been dead for a while, and its device may be back under a new id.
    /// The partition of the will's topic then decides whether the will is out of date.
    fn publish_will(&mut self, step: &mut Step<'_, Self>, address: Address, is_lost: bool) {
        let client = &self.connected[&address];
        let session = self.by_client.get_mut(client).expect("a connection has a session");
        let Some(will) = session.will.take() else { return };
        let is_published = !(is_lost && will.retain && step.version() > 1);
        if is_published {
            emit_will(step, &will);
        }
        if will.retain {
            let (author, topic) =
                (Author { client: client.clone(), epoch: session.epoch }, will.topic.clone());
            let dead_since_ms = step.time_ms() - if is_lost { LOST_MS_MAX } else { 0 };
            match step.version() {
                1 => step.send(topic, &Command::Retain(author, will)),
                _ => step.send(topic, &Command::Will { author, will, dead_since_ms, is_published }),
            }
        }
    }
}

fn emit_will(step: &mut Step<'_, Sessions>, will: &Message) {
    let origin = Origin { received_us: step.time_ms() * 1000, bridge: None };
    records::emit(step, will, Some(&origin).filter(|_| step.version() > 1));
}

impl Service for Sessions {
    type Command = Command;
    type Query = ();
    type Answer = Answer;
    const VERSION: u32 = 2;
    const EMIT_BYTES_MAX: usize = 8 << 20;
    const LOOKUP: Option<LookupFn<Self>> = Some(LookupFn::new());

    fn since(command: &ArchivedCommand) -> u32 {
        use ArchivedChange::{DiscardWill, Publish, Release, Save};
        match command {
            ArchivedCommand::Connect { .. } | ArchivedCommand::Retain(..) => 1,
            ArchivedCommand::Change(_, Publish { .. } | Release { .. } | Save { .. } | DiscardWill) => 1,
            _ => 2,
        }
    }

    fn apply(&mut self, step: &mut Step<'_, Self>, command: &ArchivedCommand) -> Answer {
        match rkyv::deserialize::<Command, Panic>(command).always_ok() {
            Command::Connect { address, client, is_clean, will } => self
                .connect(step, address, client, (is_clean, Claim::Force), will)
                .map_or_else(|refusal| refusal, |joined| Answer::Connected(Box::new(joined.resumed))),
            Command::Join { address, client, is_clean, claim, will } => self
                .connect(step, address, client, (is_clean, claim), will)
                .map_or_else(|refusal| refusal, |joined| Answer::Joined(Box::new(joined))),
            Command::Change(address, change) => self.change(step, address, change),
            Command::Retain(author, message) => {
                let at_ms = (step.version() > 1).then(|| step.time_ms());
                let could_overtake =
                    at_ms.is_some() && step.is_emitting(MESSAGES) && self.retained.is_will(&message.topic);
                match self.retained.set(author, message, at_ms) {
                    false => Answer::Full,
                    true if could_overtake => Answer::Busy(0),
                    true => Answer::Done,
                }
            }
            Command::Will { author, will, dead_since_ms, is_published } => {
                if !self.retained.is_set_by_another(&will.topic, &author, dead_since_ms) {
                    if !is_published {
                        emit_will(step, &will);
                    }
                    self.retained.set(author, will, None);
                }
                Answer::Done
            }
            Command::CheckEmitted if step.is_emitting(MESSAGES) => Answer::Busy(0),
            Command::CheckEmitted => Answer::Done,
        }
    }

    /// The connection has ended. If it has left its will, its node has ended too.
    fn closed(&mut self, step: &mut Step<'_, Self>, address: Address) {
        if !self.connected.contains_key(&address) {
            return;
        }
        self.publish_will(step, address, true);
        let client = self.connected.remove(&address).expect("it was just seen");
        let session = self.by_client.remove(&client).expect("a connection has a session");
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

    fn save(&self, version: u32, out: &mut dyn Write) -> io::Result<()> {
        if version > 1 {
            let times = rkyv::to_bytes::<CodecError>(&self.retained.set_at_ms).map_err(io::Error::other)?;
            out.write_all(&(times.len() as u64).to_le_bytes())?;
            out.write_all(&times)?;
        }
        out.write_all(&rkyv::to_bytes::<CodecError>(self).map_err(io::Error::other)?)
    }

    fn load(version: u32, saved: &mut dyn Read) -> io::Result<Self> {
        let (mut len, mut times, mut rest) = ([0; 8], <AlignedVec>::new(), <AlignedVec>::new());
        let mut set_at_ms = BTreeMap::new();
        if version > 1 {
            saved.read_exact(&mut len)?;
            times.extend_from_reader(&mut (&mut *saved).take(u64::from_le_bytes(len)))?;
            set_at_ms = rkyv::from_bytes::<_, CodecError>(&times).map_err(io::Error::other)?;
        }
        rest.extend_from_reader(saved)?;
        let mut this = rkyv::from_bytes::<Self, CodecError>(&rest).map_err(io::Error::other)?;
        this.retained.set_at_ms = set_at_ms;
        Ok(this)
    }
}

impl Pushing for Sessions {
    /// Tells a connection that another wants its session.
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
    /// That of the session's partition when the connection began.
    pub version: u32,
}

impl SessionLink {
    pub fn change(&self, change: Change) -> Answering<Answer> {
        self.service.call(partition(self.address.partition()), &Command::Change(self.address, change))
    }

    pub fn publish(&self, number: u64, mut post: Box<Post>) -> Answering<Answer> {
        post.number = number;
        match self.version {
            1 => self.change(Change::Publish { number, message: post.message, id: post.id }),
            _ => self.change(Change::Post(post)),
        }
    }
}
