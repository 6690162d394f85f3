//! Fetch sessions (KIP-227): requests and responses name only the partitions that have changed.
//!
//! A partition without new records is *parked*: its watch (a subscription to new records) outlives the request. The
//! partition is not read again until the watch fires, the client changes its fetch parameters, or the metadata changes.
//! So a request costs nothing for idle partitions.
//!
//! This module is pure. A session belongs to one connection. A client that reconnects is told that its session is gone,
//! and opens another.

use highwater_metadata::topic_name::NAME_LEN_MAX;
use highwater_shards::front::Cx;
use highwater_shards::ids::{ConnId, TopicId};
use highwater_shards::mail::{Op, Token};

use super::{PartitionFetch, PartitionReadState, PendingFetch};
use crate::errors::ErrorCode;
use crate::fetch_state::{CachedPartition, FetchSession, FetchSessionCache, FetchSessionKey};
use crate::messages::fetch::ForgottenTopic;
use crate::request::{Kafka, RequestContext};
use crate::route::TopicKey;
use crate::security::Operation;

/// Minimum number of partitions for opening a session. With fewer, a session would save little.
const PARTITIONS_MIN: usize = 16;

/// The session-related fields of a Fetch request.
pub(super) struct FetchSessionParams<'a> {
    pub id: i32,
    /// The session epoch: -1 for no session, 0 to open one, then incremented with each request.
    pub epoch: i32,
    pub forgotten: Vec<ForgottenTopic>,
    pub rack: &'a str,
}

fn next_wrapping(number: i32) -> i32 {
    number.checked_add(1).unwrap_or(1)
}

impl FetchSessionCache {
    /// Opens, continues or closes the connection's fetch session (KIP-227), as the request demands. If the request
    /// opens or continues a session, the partitions of `fetch` are moved into that session.
    pub(super) fn enter(
        &mut self,
        cx: &mut Cx<'_, Kafka>,
        header: &RequestContext,
        params: FetchSessionParams<'_>,
        fetch: &mut PendingFetch,
        partitions_max: usize,
    ) -> Result<(), ErrorCode> {
        let has_long_name = |fetch: &PendingFetch| {
            fetch
                .topics
                .iter()
                .any(|(key, _)| matches!(key, TopicKey::Name(name) if name.len() > NAME_LEN_MAX))
        };
        let mut id = params.id;
        if params.epoch <= 0 {
            if params.epoch == 0 || id != 0 {
                self.close(cx);
            }
            let fits = (PARTITIONS_MIN..=partitions_max - self.partitions).contains(&fetch.partitions.len());
            if params.epoch < 0 || !fits || header.throttle_ms > 0 || has_long_name(fetch) {
                return Ok(());
            }
            id = next_wrapping(self.last_id);
            self.last_id = id;
            self.by_conn
                .insert(cx.conn, FetchSession { id, version: header.v.number, ..FetchSession::default() });
        }
        let session = self
            .by_conn
            .get_mut(&cx.conn)
            .filter(|session| (session.id, session.version) == (id, header.v.number));
        let session = session.ok_or(ErrorCode::FetchSessionIdNotFound)?;
        if session.next_epoch != params.epoch {
            return Err(ErrorCode::InvalidFetchSessionEpoch);
        }
        let is_unfit = has_long_name(fetch);
        self.partitions -= session.entries.len();
        session.update(cx, params, fetch);
        self.partitions += session.entries.len();
        if is_unfit || self.partitions > partitions_max {
            self.close(cx);
            return Err(ErrorCode::FetchSessionIdNotFound);
        }
        Ok(())
    }

    /// Ends the connection's session, if it has one.
    pub fn close(&mut self, cx: &mut Cx<'_, Kafka>) {
        self.take(cx);
    }

    /// Returns the connection's session without its long polls, so that it can go on at another shard.
    pub fn take(&mut self, cx: &mut Cx<'_, Kafka>) -> Option<FetchSession> {
        let mut session = self.by_conn.remove(&cx.conn)?;
        self.partitions -= session.entries.len();
        session.unpark_all(cx);
        Some(session)
    }

    /// Continues a session from another shard. If it does not fit, the client begins a new one.
    pub fn put(&mut self, conn: ConnId, session: FetchSession, partitions_max: usize) {
        if self.partitions + session.entries.len() <= partitions_max {
            self.partitions += session.entries.len();
            self.by_conn.insert(conn, session);
        }
    }

    /// Handles a notification that an idle partition of a fetch session may have new records. Queues the partition for
    /// reading.
    ///
    /// Returns `false` if `token` matches no idle partition.
    pub fn wake(&mut self, conn: ConnId, token: Token) -> bool {
        let Some(session) = self.by_conn.get_mut(&conn) else { return false };
        let Some((key, _)) = session.parked.remove(&token) else { return false };
        session.due.push(key);
        true
    }

    fn of(&mut self, header: &RequestContext) -> &mut FetchSession {
        self.by_conn.get_mut(&header.conn).expect("a session outlives its requests")
    }
}

impl FetchSession {
    fn update(&mut self, cx: &mut Cx<'_, Kafka>, params: FetchSessionParams<'_>, fetch: &mut PendingFetch) {
        self.next_epoch = next_wrapping(params.epoch);
        // A request that does not wait must see all records, also those whose watches are just firing.
        if fetch.deadline.is_none()
            || (self.revision, self.read_committed, &*self.rack)
                != (cx.view.revision, fetch.read_committed, params.rack)
        {
            (self.revision, self.read_committed, self.rack) =
                (cx.view.revision, fetch.read_committed, params.rack.to_owned());
            self.unpark_all(cx);
        }
        (fetch.session, fetch.complete) = (self.id, false);
        for (key, PartitionFetch { offset, current_epoch, bytes_max, .. }) in fetch.take_partitions() {
            let entry = self.entries.entry(key).or_insert_with_key(|key| {
                self.due.push(key.clone());
                CachedPartition::default()
            });
            let watch = entry.watch;
            *entry = CachedPartition {
                offset,
                current_epoch,
                bytes_max,
                sent_offsets: entry.sent_offsets,
                watch: None,
            };
            self.unpark(cx, watch);
        }
        if params.epoch == 0 || params.forgotten.is_empty() {
            return;
        }
        for ForgottenTopic { topic, topic_id, partitions } in params.forgotten {
            let topic =
                if topic_id == TopicId::default() { TopicKey::Name(topic) } else { TopicKey::Id(topic_id) };
            for index in partitions {
                let watch = self.entries.remove(&(topic.clone(), index)).and_then(|entry| entry.watch);
                self.unpark(cx, watch);
            }
        }
        self.due.retain(|key| self.entries.contains_key(key));
    }

    fn unpark(&mut self, cx: &mut Cx<'_, Kafka>, watch: Option<Token>) {
        if let Some((token, (key, (shard, id)))) = watch.and_then(|token| self.parked.remove_entry(&token)) {
            cx.submit(shard, id, token, Op::Unwatch);
            self.due.push(key);
        }
    }

    fn unpark_all(&mut self, cx: &mut Cx<'_, Kafka>) {
        while let Some((&token, _)) = self.parked.first_key_value() {
            self.unpark(cx, Some(token));
        }
    }
}

impl PendingFetch {
    /// Adds to this request the partitions of its fetch session that may have something new to report.
    ///
    /// Returns `true` if the session also has idle partitions, whose new records could still arrive for this request.
    pub(super) fn take_due(
        &mut self,
        kafka: &mut Kafka,
        cx: &Cx<'_, Kafka>,
        header: &RequestContext,
    ) -> bool {
        let due = std::mem::take(&mut kafka.fetch_sessions.of(header).due);
        let session = &kafka.fetch_sessions.by_conn[&header.conn];
        let first = self.partitions.len();
        for keys in due.chunk_by(|a, b| a.0 == b.0) {
            let name = &keys[0].0;
            let topic = kafka.authorize_found(cx.view, header, Operation::Read, name, name.find(cx.view));
            for key in keys {
                let CachedPartition { offset, current_epoch, bytes_max, .. } = session.entries[key];
                let partition = PartitionFetch::new(key.1, offset, current_epoch, bytes_max);
                self.route(kafka.config.node, cx.view, topic, partition);
            }
            self.topics.push((name.clone(), keys.len()));
        }
        self.choose_replicas(first, kafka.config.node, cx.view, &session.rack);
        !session.parked.is_empty()
    }

    /// Hands this request's partitions back to the fetch session.
    ///
    /// - An idle partition is "parked": the session takes over the partition's subscription to new records.
    /// - Every other partition is queued to be read again.
    ///
    /// Call this before the request ends, because ending cancels the subscriptions that the request still owns.
    pub(super) fn park(&mut self, kafka: &mut Kafka, header: &RequestContext) {
        let session = kafka.fetch_sessions.of(header);
        let mut served = Vec::new();
        let topics = self.topics.iter().flat_map(|(topic, count)| std::iter::repeat_n(topic, *count));
        for (part, (topic, partition)) in topics.zip(&mut self.partitions).enumerate() {
            let key = (topic.clone(), partition.index);
            let entry = session.entries.get_mut(&key).expect("only requests change the entries");
            let ends = (partition.error == ErrorCode::None && partition.preferred.is_none())
                .then(|| [partition.high_watermark, partition.last_stable(), partition.log_start]);
            partition.is_unchanged = partition.held == 0 && ends.is_some() && entry.sent_offsets == ends;
            entry.sent_offsets = ends;
            match (partition.held, partition.state, partition.target) {
                (0, PartitionReadState::Watching, Some(target)) => {
                    partition.state = PartitionReadState::Idle;
                    entry.watch = Some(header.token(part));
                    session.parked.insert(header.token(part), (key, target));
                }
                (0, ..) => session.due.push(key),
                // These go last, so that they cannot use up every response.
                _ => served.push(key),
            }
        }
        session.due.append(&mut served);
    }

    /// Omits from the response the partitions that have not changed since the previous response.
    pub(super) fn omit_unchanged(&mut self) {
        for ((topic, _), partition) in self.take_partitions().filter(|(_, partition)| !partition.is_unchanged)
        {
            match self.topics.last_mut() {
                Some((last, count)) if *last == topic => *count += 1,
                _ => self.topics.push((topic, 1)),
            }
            self.partitions.push(partition);
        }
    }

    fn take_partitions(&mut self) -> impl Iterator<Item = (FetchSessionKey, PartitionFetch)> + use<> {
        let topics = std::mem::take(&mut self.topics)
            .into_iter()
            .flat_map(|(topic, count)| std::iter::repeat_n(topic, count));
        topics
            .zip(std::mem::take(&mut self.partitions))
            .map(|(topic, partition)| ((topic, partition.index), partition))
    }
}
