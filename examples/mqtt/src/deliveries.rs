//! What a connection sends to its subscriber: first what was in flight, then retained messages, then the log.
//!
//! A session has no queue, only its [`Progress`]. For QoS 1 that is saved now and then. For QoS 2 it is saved before each
//! PUBLISH and PUBREL goes out, so that no other node can send the message under another id, or after its release.

use std::collections::VecDeque;
use std::future::pending;
use std::rc::Rc;

use bytes::Bytes;
use highwater::api::{Operation, Resource, SharedRecord, Subscription};
use highwater::service::{Answering, Key as _, partition};
use highwater::{Error, ErrorKind, Result, Session};
use mqtt_proto::Pid;
use mqtt_proto::v3::Packet;

use crate::commands::{Answer, Change, Filter, InFlight, Message, Progress, Resumed, Source};
use crate::packets::{self, Envelope};
use crate::retained::{Page, Search};
use crate::sessions::SessionLink;
use crate::topics::{self, NAME_BYTES_MAX};

const IN_FLIGHT_MAX: usize = 256;
const FILTERS_MAX: usize = 256;
const HELD_BYTES_MAX: usize = 32 << 10;

/// A message as all subscribers of a core share it.
struct Outgoing {
    topic: String,
    acl_name: String,
    payload: Bytes,
    qos: u8,
}

impl Outgoing {
    /// Kafka clients can publish too. Their records have QoS 1, and an empty topic if the key is none.
    fn of_record(record: &SharedRecord) -> Self {
        let topic = record.key().and_then(|key| str::from_utf8(key).ok()).filter(|key| topics::is_name(key));
        let qos = match record.headers().find(|(name, _)| name == b"qos") {
            Some((_, Some(&[digit @ b'0'..=b'2']))) => digit - b'0',
            _ => 1,
        };
        let (topic, payload) =
            (topic.unwrap_or_default().to_owned(), record.value().cloned().unwrap_or_default());
        Self { acl_name: topics::acl_name(&topic), topic, payload, qos }
    }

    fn of_retained(Message { topic, payload, qos, .. }: Message) -> Rc<Self> {
        Rc::new(Self { acl_name: topics::acl_name(&topic), topic, payload: payload.into(), qos })
    }
}

/// The search of one partition for the retained messages of a new filter.
struct RetainedSearch {
    partition: u32,
    search: Search,
    qos: u8,
    answer: Option<Answering<Page>>,
}

pub struct Deliveries {
    session: Session,
    stored: SessionLink,
    /// Whether the session outlives this connection.
    pub is_stored: bool,
    subscription: Subscription,
    filters: Vec<Filter>,
    progress: Progress,
    saved: Progress,
    /// What an earlier connection has left in flight, and the search for the first of it, if that was retained.
    to_repeat: VecDeque<InFlight>,
    repeat_search: Option<Answering<Page>>,
    searches: VecDeque<RetainedSearch>,
    retained: VecDeque<Message>,
    /// The packets that wait for the next save.
    held: Vec<(Envelope, Rc<Outgoing>)>,
    held_bytes: usize,
    held_releases: Vec<Pid>,
}

impl Deliveries {
    pub fn new(
        session: Session,
        stored: SessionLink,
        mut subscription: Subscription,
        resumed: Resumed,
        is_clean: bool,
    ) -> Self {
        let Resumed { filters, progress, .. } = resumed;
        subscription.set_filters(filters.iter().flat_map(|filter| topics::keys(&filter.text)));
        if !filters.is_empty() {
            subscription.seek(&progress.positions);
        }
        Self {
            session,
            stored,
            is_stored: !is_clean,
            subscription,
            filters,
            saved: progress.clone(),
            to_repeat: progress.in_flight.clone(),
            progress,
            repeat_search: None,
            searches: VecDeque::new(),
            retained: VecDeque::new(),
            held: Vec::new(),
            held_bytes: 0,
            held_releases: Vec::new(),
        }
    }

    /// Returns the QoS that is granted.
    pub fn subscribe(&mut self, filter: &str, qos: u8) -> Option<u8> {
        let since = self.unsubscribe(filter).map_or_else(|| self.subscription.ends(), |known| known.since);
        if filter.len() > NAME_BYTES_MAX
            || self.filters.len() == FILTERS_MAX
            || !self.may_read(&topics::acl_name(filter))
        {
            return None;
        }
        self.filters.push(Filter { text: filter.into(), qos, since });
        let count = self.stored.service.partitions();
        for partition in
            (0..count).filter(|index| topics::prefix(filter).is_some() || *index == filter.partition(count))
        {
            let search = Search { filter: filter.into(), from: String::new() };
            self.searches.push_back(RetainedSearch { partition, search, qos, answer: None });
        }
        Some(qos)
    }

    pub fn unsubscribe(&mut self, filter: &str) -> Option<Filter> {
        self.searches.retain(|of| of.search.filter != filter);
        self.filters.extract_if(.., |known| known.text == filter).next()
    }

    pub async fn commit_filters(&mut self) -> Result<()> {
        self.subscription.set_filters(self.filters.iter().flat_map(|filter| topics::keys(&filter.text)));
        if self.is_stored { self.save(Some(self.filters.clone())).await?.check() } else { Ok(()) }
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
            self.deliver(Outgoing::of_retained(message), qos, Source::Retained { topic });
            return Ok(());
        }
        if !self.searches.is_empty() {
            return self.search_next().await;
        }
        let record = match self.subscription.next().await {
            Err(error) if error.kind() == ErrorKind::Truncated => {
                // New messages take the offsets of the lost ones, also those from before a filter began.
                let ends = self.subscription.ends();
                for filter in &mut self.filters {
                    filter.since.iter_mut().zip(&ends).for_each(|(since, end)| *since = (*since).min(*end));
                }
                return Ok(());
            }
            record => record?,
        };
        let (message, partition, offset) =
            (record.derived(Outgoing::of_record), record.partition(), record.offset());
        let begun = self
            .filters
            .iter()
            .filter(|of| of.since.get(partition as usize).is_none_or(|since| *since <= offset));
        if let Some(qos) = begun.filter(|of| topics::matches(&of.text, &message.topic)).map(|of| of.qos).max()
        {
            self.deliver(message, qos, Source::Log { partition, offset });
        }
        Ok(())
    }

    async fn search_next(&mut self) -> Result<()> {
        let first = &mut self.searches[0];
        let look_up = || self.stored.service.look_up(partition(first.partition), &first.search);
        let page = first.answer.get_or_insert_with(look_up).await?;
        self.retained.extend(
            page.messages.into_iter().map(|found| Message { qos: found.qos.min(first.qos), ..found }),
        );
        match page.next {
            Some(next) => (first.search.from, first.answer) = (next, None),
            None => _ = self.searches.pop_front(),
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
            Some(Source::Log { partition, offset }) => self
                .subscription
                .record_at(*partition, *offset)
                .await?
                .map(|record| record.derived(Outgoing::of_record)),
            Some(Source::Retained { topic }) => {
                let look_up = || {
                    self.stored.service.look_up(topic, &Search { filter: topic.clone(), from: String::new() })
                };
                self.repeat_search
                    .get_or_insert_with(look_up)
                    .await?
                    .messages
                    .pop()
                    .map(Outgoing::of_retained)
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
                let is_retained = matches!(source, Some(Source::Retained { .. }));
                Envelope { qos, id, is_retained, is_repeated: true }.send(
                    &self.session,
                    &message.topic,
                    &message.payload,
                );
            }
            // The client may hold the id, also if the message has been deleted.
            None if qos == 2 => self.on_received(Pid::try_from(id).map_err(Error::other)?),
            None => self.on_complete(id),
        }
        Ok(())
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
            Envelope { qos, id, is_retained: matches!(source, Source::Retained { .. }), is_repeated: false };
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
    pub fn on_received(&mut self, pid: Pid) {
        let sent = self.progress.in_flight.iter_mut().find(|sent| sent.id == pid.value() && sent.qos == 2);
        if let Some(sent) = sent.filter(|_| !self.held_releases.contains(&pid)) {
            sent.source = None;
            self.held_releases.push(pid);
        }
    }

    /// Handles a PUBACK or a PUBCOMP.
    pub fn on_complete(&mut self, id: u16) {
        if let Some(at) = self.progress.in_flight.iter().position(|sent| sent.id == id) {
            self.progress.in_flight.remove(at);
        }
    }

    pub fn is_holding(&self) -> bool {
        !self.held.is_empty() || !self.held_releases.is_empty()
    }

    pub async fn release_held(&mut self) -> Result<()> {
        if self.is_stored {
            self.save(None).await?.check()?;
        }
        for pid in self.held_releases.drain(..) {
            packets::send(&self.session, &Packet::Pubrel(pid));
        }
        for (envelope, message) in self.held.drain(..) {
            envelope.send(&self.session, &message.topic, &message.payload);
        }
        self.held_bytes = 0;
        Ok(())
    }

    fn save(&mut self, filters: Option<Vec<Filter>>) -> Answering<Answer> {
        self.progress.positions = self.subscription.positions();
        self.saved = self.progress.clone();
        self.stored.change(Change::Save { progress: self.progress.clone(), filters })
    }

    /// If such a save fails, messages with QoS 1 may come again.
    pub fn save_in_background(&mut self) {
        let has_moved = !self.filters.is_empty() && self.subscription.positions() != self.saved.positions;
        if self.is_stored && (has_moved || self.progress != self.saved) {
            drop(self.save(None));
        }
    }
}

impl Drop for Deliveries {
    fn drop(&mut self) {
        self.save_in_background();
    }
}
