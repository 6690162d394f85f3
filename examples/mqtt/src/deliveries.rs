//! What a connection sends to its subscriber: first what was in flight, then retained messages, then the log.
//!
//! A session has no queue, only its [`Progress`]. For QoS 1 that is saved now and then. For QoS 2 it is saved before each
//! PUBLISH and PUBREL goes out, so that no other node can send the message under another id, or after its release.

use std::collections::{BTreeMap, VecDeque};
use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

use highwater::api::{Operation, Resource, Subscription};
use highwater::service::{Answering, Key as _, partition};
use highwater::{Error, ErrorKind, Result, Session};

use crate::commands::{Answer, Change, Filter, InFlight, Message, Progress, Resumed, Source};
use crate::packets::{Envelope, PUBREL, ack};
use crate::records::Outgoing;
use crate::retained::{Page, Search};
use crate::sessions::SessionLink;
use crate::topics::{self, NAME_BYTES_MAX};

const IN_FLIGHT_MAX: usize = 256;
/// A session's filters and its progress come in one answer of the service, which may have 8 MiB.
const FILTER_BYTES_MAX: usize = 4 << 20;
/// How many searches are under way. They share a commit.
const SEARCHES_MAX: usize = 8;
const HELD_BYTES_MAX: usize = 32 << 10;
/// How often a message in flight is looked for beyond the log's end, which a new leader may not know yet.
const LOOK_EVERY: Duration = Duration::from_millis(100);
const LOOKS_MAX: u32 = 100;

/// The search of one partition for the retained messages of a new filter.
struct RetainedSearch {
    search: Search,
    qos: u8,
    answer: Option<Answering<Page>>,
    page: Option<Page>,
}

pub struct Deliveries {
    session: Session,
    stored: SessionLink,
    /// Whether the session outlives this connection.
    pub is_stored: bool,
    /// The client's id, if it is a bridge.
    bridge: Option<String>,
    subscription: Subscription,
    filters: Vec<Filter>,
    filter_bytes: usize,
    progress: Progress,
    saved: Progress,
    /// What an earlier connection has left in flight, and the search for the first of it, if that was retained.
    to_repeat: VecDeque<InFlight>,
    repeat_search: Option<Answering<Page>>,
    vain_looks: u32,
    searches: BTreeMap<(String, u32), RetainedSearch>,
    retained: VecDeque<Message>,
    /// The packets that wait for the next save.
    held: Vec<(Envelope, Rc<Outgoing>)>,
    held_bytes: usize,
    held_releases: Vec<u16>,
}

impl Deliveries {
    pub fn new(
        session: Session,
        stored: SessionLink,
        mut subscription: Subscription,
        resumed: Resumed,
        is_clean: bool,
        bridge: Option<String>,
    ) -> Result<Self> {
        let Resumed { mut filters, progress, .. } = resumed;
        topics::sort(&mut filters);
        subscription.set_filters([]);
        filters.iter().try_for_each(|filter| add_keys(&mut subscription, &filter.text))?;
        if !filters.is_empty() {
            subscription.seek(&progress.positions);
        }
        subscription.merge_by(|record| record.derived(Outgoing::of_record).origin.received_us);
        Ok(Self {
            session,
            stored,
            is_stored: !is_clean,
            bridge,
            subscription,
            filter_bytes: filters.iter().map(bytes_of).sum(),
            filters,
            saved: progress.clone(),
            to_repeat: progress.in_flight.clone(),
            progress,
            repeat_search: None,
            vain_looks: 0,
            searches: BTreeMap::new(),
            retained: VecDeque::new(),
            held: Vec::new(),
            held_bytes: 0,
            held_releases: Vec::new(),
        })
    }

    /// Returns the codes of the SUBACK, and the call that it has to wait for.
    pub fn subscribe(&mut self, filters: &[(&str, u8)]) -> (Vec<u8>, Option<Answering<Answer>>) {
        let (mut codes, mut added) = (Vec::new(), Vec::new());
        for &(text, qos) in filters {
            let refuse = |session: &Session, why| {
                session.log_refusal(format_args!("it cannot subscribe: {why}: {text:?}"))
            };
            let filter = self.add(text, qos).map_err(|why| refuse(&self.session, why)).ok();
            codes.push(if filter.is_some() { qos } else { 0x80 });
            added.extend(filter);
        }
        (codes, self.save_filters(added, Vec::new()))
    }

    fn add(&mut self, text: &str, qos: u8) -> Result<Filter> {
        let known = topics::find(&self.filters, text);
        let since = known.map_or_else(|| self.subscription.ends(), |known| known.since.clone());
        let filter = Filter { text: text.into(), qos, since };
        if text.starts_with("$share/") {
            return Err(Error::other("this broker has no shared subscriptions"));
        } else if !self.may_read(&topics::acl_name(text)) {
            return Err(Error::other(format!("{:?} may not read it", self.session.user())));
        } else if known.is_none() {
            if text.len() > NAME_BYTES_MAX || self.filter_bytes + bytes_of(&filter) > FILTER_BYTES_MAX {
                return Err(Error::other("a filter may have 8 KiB, and all of a session 4 MiB"));
            }
            add_keys(&mut self.subscription, text)?;
            self.filter_bytes += bytes_of(&filter);
        }
        let count = self.stored.service.partitions();
        for partition in
            (0..count).filter(|at| topics::prefix(text).is_some() || *at == text.partition(count))
        {
            let search = Search { filter: text.into(), from: String::new() };
            self.searches
                .insert((text.into(), partition), RetainedSearch { search, qos, answer: None, page: None });
            // Only the first searches hold a page.
            if let Some(later) = self.searches.values_mut().nth(SEARCHES_MAX) {
                (later.answer, later.page) = (None, None);
            }
        }
        topics::insert(&mut self.filters, filter.clone());
        Ok(filter)
    }

    /// Returns the call that the UNSUBACK has to wait for.
    pub fn unsubscribe(&mut self, filters: &[&str]) -> Option<Answering<Answer>> {
        let mut removed = Vec::new();
        for filter in filters.iter().filter_map(|text| topics::remove(&mut self.filters, text)) {
            topics::keys(&filter.text).iter().for_each(|key| self.subscription.remove_filter(key));
            self.filter_bytes -= bytes_of(&filter);
            removed.push(filter.text);
        }
        self.searches.retain(|(filter, _), _| topics::find(&self.filters, filter).is_some());
        self.retained.retain(|message| topics::matching(&self.filters, &message.topic).next().is_some());
        self.save_filters(Vec::new(), removed)
    }

    fn save_filters(&mut self, added: Vec<Filter>, removed: Vec<String>) -> Option<Answering<Answer>> {
        let progress = self.is_stored.then(|| self.progress_to_save())?;
        Some(self.stored.change(match self.stored.version {
            1 => Change::Save { progress, filters: Some(self.filters.clone()) },
            _ => Change::EditFilters { progress, added, removed },
        }))
    }

    fn may_read(&self, acl_name: &str) -> bool {
        self.session.is_allowed(Operation::Read, Resource::Topic(acl_name))
    }

    /// Waits until the client has room and there is a message, and sends it. Giving up the wait loses nothing.
    pub async fn deliver_next(&mut self) -> Result<()> {
        if self.session.room().await.is_err() {
            // The client's last packets are still to be handled.
            return pending().await;
        }
        if !self.to_repeat.is_empty() {
            return self.repeat_next().await;
        }
        let in_flight = &self.progress.in_flight;
        let is_id_taken = in_flight.front().is_some_and(|oldest| oldest.id == self.next_id());
        if in_flight.len() >= IN_FLIGHT_MAX || is_id_taken || self.held_bytes >= HELD_BYTES_MAX {
            return pending().await;
        }
        if let Some(message) = self.retained.pop_front() {
            let (qos, topic) = (message.qos, message.topic.clone());
            self.deliver(of_retained(message), qos, Source::Retained { topic });
            return Ok(());
        }
        if !self.searches.is_empty() {
            return self.search_next().await;
        }
        let record = match self.subscription.next().await {
            Err(error) if error.kind() == ErrorKind::Truncated => {
                self.on_truncated();
                return Ok(());
            }
            record => record?,
        };
        let (message, partition, offset) =
            (record.derived(Outgoing::of_record), record.partition(), record.offset());
        let has_begun =
            |filter: &&Filter| filter.since.get(partition as usize).is_none_or(|since| *since <= offset);
        let qos =
            topics::matching(&self.filters, &message.topic).filter(has_begun).map(|filter| filter.qos).max();
        if let Some(qos) = qos.filter(|_| self.bridge.is_none() || self.bridge != message.origin.bridge) {
            self.deliver(message, qos, Source::Log { partition, offset });
        }
        Ok(())
    }

    /// New messages take the offsets of the lost ones, also those from before a filter began.
    fn on_truncated(&mut self) {
        let ends = self.subscription.ends();
        for filter in &mut self.filters {
            filter.since.iter_mut().zip(&ends).for_each(|(since, end)| *since = (*since).min(*end));
        }
        let positions = self.subscription.positions();
        if positions.iter().zip(&ends).any(|(at, end)| at > end) {
            self.subscription
                .seek(&Vec::from_iter(positions.iter().zip(&ends).map(|(at, end)| *at.min(end))));
        }
    }

    /// Gets a page for each of the first searches. A SUBACK waits for this, so that what is published after it does not
    /// also come from these as a retained message.
    pub async fn look_up_retained(&mut self) -> Result<()> {
        for ((_, index), of) in
            self.searches.iter_mut().take(SEARCHES_MAX).filter(|(_, of)| of.page.is_none())
        {
            of.answer.get_or_insert_with(|| self.stored.service.look_up(partition(*index), &of.search));
        }
        for of in self.searches.values_mut().take(SEARCHES_MAX) {
            if let Some(answer) = &mut of.answer {
                (of.page, of.answer) = (Some(answer.await?), None);
            }
        }
        Ok(())
    }

    async fn search_next(&mut self) -> Result<()> {
        if self.searches.values().next().is_some_and(|first| first.page.is_none()) {
            self.look_up_retained().await?;
        }
        let first = self.searches.values_mut().next().expect("there is one");
        let page = first.page.take().expect("it was looked up");
        self.retained.extend(
            page.messages.into_iter().map(|found| Message { qos: found.qos.min(first.qos), ..found }),
        );
        match page.next {
            Some(next) => first.search.from = next,
            None => _ = self.searches.pop_first(),
        }
        Ok(())
    }

    async fn repeat_next(&mut self) -> Result<()> {
        let InFlight { id, qos, source } = self.to_repeat[0].clone();
        // The client sees its packets in their first order.
        if source.is_some() && self.is_holding() {
            return pending().await;
        }
        let message = match &source {
            Some(Source::Log { partition, offset }) => {
                match self.subscription.record_at(*partition, *offset).await {
                    Err(error) if error.kind() == ErrorKind::Invalid => {
                        if !self.session.is_standalone() && self.vain_looks < LOOKS_MAX {
                            self.session.sleep(LOOK_EVERY).await;
                            self.vain_looks += 1;
                            return Ok(());
                        }
                        self.on_truncated();
                        None
                    }
                    found => found?.map(|record| record.derived(Outgoing::of_record)),
                }
            }
            Some(Source::Retained { topic }) => {
                let look_up = || {
                    self.stored.service.look_up(topic, &Search { filter: topic.clone(), from: String::new() })
                };
                self.repeat_search.get_or_insert_with(look_up).await?.messages.pop().map(of_retained)
            }
            None => None,
        };
        self.repeat_search = None;
        // A client may acknowledge what it got over its last connection.
        if self.to_repeat.pop_front().is_some_and(|first| !self.progress.in_flight.contains(&first)) {
            return Ok(());
        }
        match message.filter(|message| self.may_read(&message.acl_name)) {
            Some(message) => {
                let is_retained = source.is_some_and(|source| self.has_retain_flag(&message, &source));
                Envelope { qos, id, is_retained, is_repeated: true }.send(
                    &self.session,
                    &message.topic,
                    &message.payload,
                );
            }
            // The client may hold the id, also if the message has been deleted.
            None if qos == 2 => self.on_received(id),
            None => self.on_complete(id, 1),
        }
        Ok(())
    }

    /// A bridge also gets the flag with new messages, so that its broker retains them too.
    fn has_retain_flag(&self, message: &Outgoing, source: &Source) -> bool {
        matches!(source, Source::Retained { .. }) || (message.retain && self.bridge.is_some())
    }

    fn next_id(&self) -> u16 {
        self.progress.last_id % u16::MAX + 1
    }

    fn deliver(&mut self, message: Rc<Outgoing>, qos_max: u8, source: Source) {
        // A wildcard may cover topics that are denied, and rights may have been withdrawn.
        if message.topic.is_empty() || !self.may_read(&message.acl_name) {
            return;
        }
        let (id, qos) = (self.next_id(), message.qos.min(qos_max));
        let envelope =
            Envelope { qos, id, is_retained: self.has_retain_flag(&message, &source), is_repeated: false };
        if qos > 0 {
            self.progress.last_id = id;
            self.progress.in_flight.push_back(InFlight { id, qos, source: Some(source) });
        }
        if (qos == 2 && self.is_stored) || !self.held.is_empty() {
            self.held_bytes += size_of::<Outgoing>() + message.topic.len() + message.payload.len();
            self.held.push((envelope, message));
        } else {
            envelope.send(&self.session, &message.topic, &message.payload);
        }
    }

    /// Handles a PUBREC.
    pub fn on_received(&mut self, id: u16) {
        let sent = self.progress.in_flight.iter_mut().find(|sent| sent.id == id && sent.qos == 2);
        if let Some(sent) = sent.filter(|_| !self.held_releases.contains(&id)) {
            sent.source = None;
            self.held_releases.push(id);
        }
    }

    /// Handles a PUBACK or a PUBCOMP.
    pub fn on_complete(&mut self, id: u16, qos: u8) {
        if let Some(at) = self.progress.in_flight.iter().position(|sent| (sent.id, sent.qos) == (id, qos)) {
            self.progress.in_flight.remove(at);
        }
    }

    pub fn is_holding(&self) -> bool {
        !self.held.is_empty() || !self.held_releases.is_empty()
    }

    pub async fn release_held(&mut self) -> Result<()> {
        if self.is_stored {
            self.save().await?.check()?;
        }
        for id in self.held_releases.drain(..) {
            self.session.send(&ack(PUBREL, id, &[]));
        }
        for (envelope, message) in self.held.drain(..) {
            envelope.send(&self.session, &message.topic, &message.payload);
        }
        self.held_bytes = 0;
        Ok(())
    }

    fn progress_to_save(&mut self) -> Progress {
        self.progress.positions = self.subscription.positions();
        self.saved = self.progress.clone();
        self.progress.clone()
    }

    fn save(&mut self) -> Answering<Answer> {
        let progress = self.progress_to_save();
        self.stored.change(Change::Save { progress, filters: None })
    }

    /// If such a save fails, messages with QoS 0 and 1 may come again.
    pub fn save_if_moved(&mut self) -> Option<Answering<Answer>> {
        let has_moved = !self.filters.is_empty() && self.subscription.positions() != self.saved.positions;
        (self.is_stored && (has_moved || self.progress != self.saved)).then(|| self.save())
    }
}

fn bytes_of(filter: &Filter) -> usize {
    20 + filter.text.len() + 8 * filter.since.len()
}

fn add_keys(subscription: &mut Subscription, filter: &str) -> Result<()> {
    let keys = topics::keys(filter);
    for (at, key) in keys.iter().enumerate() {
        let added = subscription.add_filter(key.clone());
        added.inspect_err(|_| keys[..at].iter().for_each(|key| subscription.remove_filter(key)))?;
    }
    Ok(())
}

fn of_retained(Message { topic, payload, qos, .. }: Message) -> Rc<Outgoing> {
    Rc::new(Outgoing::new(topic, payload.into(), qos))
}
