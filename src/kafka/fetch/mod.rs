//! Handles Fetch requests by reading from the shards that own the partitions. The response is sent when there are
//! enough bytes, when a limit has cut a read short, when a partition has an error, or when the client's maximum wait is
//! over. The session also ends the wait when another kind of request arrives. Record bytes are sent without being copied.
//!
//! Clients read from leaders, unless they send their rack (KIP-392). For a client that sends its rack:
//!
//! - If the leader is in a different rack, it redirects the client to an in-sync follower in the client's rack. The
//!   leader must know that the follower has the requested offset.
//! - Any in-sync follower serves the client, up to the follower's own high watermark.
//! - If a follower rejects the fetch, the client falls back to the leader.
//!
//! A request in an incremental fetch session (KIP-227) reads only the partitions that may have changed. See
//! [`sessions`].
//!
//! The client's size limit for the response is a byte budget, which the partitions use in request order. Each read
//! reserves part of the budget, and returns the unused bytes when it completes. Once the budget is spent, the remaining
//! partitions are read with a limit of zero bytes, to get their offsets and errors.
//!
//! A consumer must always make progress. If the response would otherwise have no records, it includes one whole batch
//! even if that batch exceeds the size limits.
//!
//! This module is pure and runs on the shard core that has the client's connection.

mod sessions;

use std::time::Duration;

use bytes::Bytes;
use highwater_shards::front::Cx;
use highwater_shards::ids::{LeaderEpoch, NodeId, Offset, PartitionId, ShardId};
use highwater_shards::mail::{Answer, Op, PartitionError, ReadError, ReadOut};
use highwater_shards::time::Instant;
use highwater_shards::transaction::Aborted;

use self::sessions::FetchSessionParams;
use super::api::{ApiKey, begin_response};
use super::errors::ErrorCode;
use super::leaders::{LeaderHints, METADATA_POLL, MetadataWait, RefusedPartition};
use super::messages::fetch::{DAMAGED_TAG, DamagedRange, ForgottenTopic};
use super::request::{Kafka, RequestContext, RequestStep};
use super::route::{Brokers, TopicKey, check_epoch, followers_in, read_topic, route_read, topic_size_min};
use super::security::Operation;
use super::wire::{DecodeError, Reader, Version, Wire, Writer};
use highwater_metadata::image::{Image, Topic};

/// The first version of Fetch whose response can give the address of a partition's leader (KIP-951).
const HINTS_FROM: i16 = 16;

/// One Fetch request from its arrival to its response.
#[derive(Debug, Default)]
pub(super) struct PendingFetch {
    /// The topics in the order of the request, each with its number of partitions. `partitions` has the same order.
    topics: Vec<(TopicKey, usize)>,
    partitions: Vec<PartitionFetch>,
    /// The id of the request's session; 0 if it has none.
    session: i32,
    read_committed: bool,
    bytes_min: usize,
    /// The response deadline. `None` means that the response is sent as soon as all reads are done.
    deadline: Option<Instant>,
    timer_set: bool,
    /// Index of the first partition that has not been read yet.
    next: usize,
    /// Number of bytes still available to new reads. This is the response's size limit, minus the buffered records and
    /// the bytes reserved for in-flight reads.
    budget: usize,
    /// Number of record bytes that are held for the response.
    held: usize,
    reading: usize,
    watching: usize,
    /// Whether to respond without waiting for more records. Any of these conditions sets the flag:
    ///
    /// - A partition has an error.
    /// - The client is redirected to a preferred read replica.
    /// - A partition has more records than the request's byte limits allow, or than one read returns.
    complete: bool,
    hint_wait: MetadataWait,
}

#[derive(Debug, Default)]
struct PartitionFetch {
    index: i32,
    offset: i64,
    current_epoch: Option<LeaderEpoch>,
    bytes_max: usize,
    /// The byte limit of the partition's in-flight read, reserved from the request's budget.
    reserved_bytes: usize,
    /// Whether the partition's last read was allowed to exceed the byte limits in order to return its first batch.
    may_exceed_limit: bool,
    target: Option<(ShardId, PartitionId)>,
    /// Whether this node is a follower of the partition, and not its leader.
    is_follower: bool,
    /// Candidates for the preferred read replica: the in-sync followers in the client's rack. Empty unless
    /// this node is the leader.
    nearer: Vec<NodeId>,
    state: PartitionReadState,
    /// Whether the response can omit the partition, because nothing has changed since the fetch session's last
    /// response.
    is_unchanged: bool,
    error: ErrorCode,
    damaged: Option<Box<DamagedRange>>,
    /// The follower that the client should read from instead.
    preferred: Option<NodeId>,
    high_watermark: i64,
    /// The first offset of the oldest open transaction, which Kafka calls the last stable offset. `None` means that the
    /// last stable offset equals the high watermark.
    first_unstable: Option<Offset>,
    aborted: Vec<Aborted>,
    log_start: i64,
    records: Vec<Bytes>,
    held: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum PartitionReadState {
    #[default]
    Idle,
    Reading,
    Watching,
}

impl PendingFetch {
    /// The request waits for records until `deadline_max` at most.
    pub fn start(
        kafka: &mut Kafka,
        cx: &mut Cx<'_, Kafka>,
        header: &RequestContext,
        r: &mut Reader<'_>,
        quota_bytes_max: usize,
        deadline_max: Instant,
    ) -> Result<RequestStep<Self>, DecodeError> {
        let (mut fetch, params) = Self::read(kafka, cx, header, r).map_err(|e| e.within("FetchRequest"))?;
        if header.may_postpone
            && fetch.refused().any(|(of, epoch)| of.is_arriving(cx.view, kafka.config.node, epoch))
        {
            return Ok(RequestStep::Postpone);
        }
        if let Err(code) =
            kafka.fetch_sessions.enter(cx, header, params, &mut fetch, kafka.limits.session_partitions_max)
        {
            kafka.stats.error(ApiKey::Fetch, code);
            return Ok(RequestStep::Answer(vec![without_partitions(header, code, 0)]));
        }
        if header.throttle_ms > 0 {
            return Ok(RequestStep::Answer(vec![without_partitions(header, ErrorCode::None, fetch.session)]));
        }
        fetch.budget = fetch.budget.min(quota_bytes_max);
        fetch.deadline = fetch.deadline.map(|at| at.min(deadline_max));
        Ok(match fetch.proceed(kafka, cx, header) {
            Some(answer) => RequestStep::Answer(answer),
            None => RequestStep::Wait(fetch),
        })
    }

    fn read<'a>(
        kafka: &Kafka,
        cx: &Cx<'_, Kafka>,
        header: &RequestContext,
        r: &mut Reader<'a>,
    ) -> Result<(Self, FetchSessionParams<'a>), DecodeError> {
        let v = header.v;
        let by_id = v.number >= 13;
        if v.number <= 14 {
            let _replica_id = r.i32()?;
        }
        let wait = Duration::from_millis(u64::try_from(r.i32()?).unwrap_or(0));
        let bytes_min = non_negative(r.i32()?);
        let bytes_max = non_negative(r.i32()?);
        let read_committed = r.i8()? == 1;
        let (id, epoch) = if v.number >= 7 { (r.i32()?, r.i32()?) } else { (0, -1) };
        let topic_count = r.array_len(v, topic_size_min(v, by_id))?;
        let mut fetch = Self {
            topics: Vec::with_capacity(topic_count),
            read_committed,
            bytes_min,
            deadline: (!wait.is_zero() && bytes_min > 0).then(|| header.arrived + wait),
            budget: bytes_max.min(usize::try_from(kafka.config.fetch_bytes_max).unwrap_or(usize::MAX)),
            ..Self::default()
        };
        for _ in 0..topic_count {
            let (key, topic) = read_topic(r, v, by_id, cx.view)?;
            let topic = kafka.authorize_found(cx.view, header, Operation::Read, &key, topic);
            let count = r.array_len(v, partition_size_min(v))?;
            fetch.partitions.reserve(count);
            for _ in 0..count {
                fetch.route(kafka.config.node, cx.view, topic, PartitionFetch::read(r, v)?);
            }
            r.skip_tags(v)?;
            if count > 0 {
                fetch.topics.push((key, count));
            }
        }
        let forgotten = if v.number >= 7 { Vec::<ForgottenTopic>::decode(r, v)? } else { Vec::new() };
        let rack = if v.number >= 11 { r.required_str(v)? } else { "" };
        r.skip_tags(v)?;
        fetch.choose_replicas(0, kafka.config.node, cx.view, rack);
        Ok((fetch, FetchSessionParams { id, epoch, forgotten, rack }))
    }

    /// Adds a partition to this fetch, and looks up the shard that serves it. If the partition cannot be read here,
    /// records its error instead.
    fn route(
        &mut self,
        this: NodeId,
        image: &Image,
        topic: Result<&Topic, ErrorCode>,
        mut partition: PartitionFetch,
    ) {
        let target = topic.and_then(|topic| route_read(image, this, topic, partition.index));
        match target {
            Ok(_) if partition.offset < 0 => {
                let fenced =
                    topic.and_then(|topic| check_epoch(topic, partition.index, partition.current_epoch));
                partition.error = fenced.err().unwrap_or(ErrorCode::OffsetOutOfRange);
            }
            Ok((target, leads)) => (partition.target, partition.is_follower) = (Some(target), !leads),
            Err(code) => partition.error = code,
        }
        self.complete |= partition.error != ErrorCode::None;
        self.partitions.push(partition);
    }

    /// Applies the rules for fetching from followers (KIP-392) to `partitions[first..]`. `rack` is the client's rack.
    ///
    /// - If `rack` is empty, only leaders serve the client. Partitions that this node merely follows fail with an
    ///   error.
    /// - Otherwise, for each partition that this node leads, the followers in `rack` are noted as possible read
    ///   replicas.
    ///
    /// This is a separate pass because a request encodes the rack after the partitions.
    fn choose_replicas(&mut self, first: usize, this: NodeId, image: &Image, rack: &str) {
        for partition in &mut self.partitions[first..] {
            let Some((_, id)) = partition.target else { continue };
            if rack.is_empty() && partition.is_follower {
                partition.target = None;
                partition.error = ErrorCode::NotLeaderOrFollower;
                self.complete = true;
            } else if !(rack.is_empty() || partition.is_follower) {
                partition.nearer = followers_in(image, this, id, rack);
            }
        }
    }

    pub fn on_answer(
        &mut self,
        kafka: &mut Kafka,
        cx: &mut Cx<'_, Kafka>,
        header: &RequestContext,
        part: usize,
        answer: Answer,
    ) -> Option<Vec<Bytes>> {
        match answer {
            Answer::Read(result) => self.on_read(part, result),
            Answer::Readable => {
                let partition = &mut self.partitions[part];
                if partition.state != PartitionReadState::Watching {
                    // The message was on its way when the watch ended.
                    return None;
                }
                partition.state = PartitionReadState::Idle;
                self.watching -= 1;
                self.submit(cx, header, part);
            }
            _ => unreachable!("a read is answered with what was read"),
        }
        self.proceed(kafka, cx, header)
    }

    fn on_read(&mut self, part: usize, result: Result<ReadOut, ReadError>) {
        let partition = &mut self.partitions[part];
        assert!(partition.state == PartitionReadState::Reading, "a read is answered once");
        partition.state = PartitionReadState::Idle;
        self.reading -= 1;
        self.budget += partition.reserved_bytes;
        partition.reserved_bytes = 0;
        match result {
            Ok(out) => {
                partition.held = out.records.iter().map(Bytes::len).sum();
                partition.records = out.records;
                (partition.first_unstable, partition.aborted) = (out.first_unstable, out.aborted);
                partition.high_watermark = out.high_watermark.wire();
                partition.log_start = out.log_start.wire();
                partition.preferred = out.nearer;
                // A shard watches unless the read has the minimum, has reached a limit, or has left records behind. More
                // records could then add nothing to this partition's part.
                self.complete |= out.nearer.is_some() || !out.watching;
                self.held += partition.held;
                // The first batch may be larger than the limit of the read, if it had to be returned whole.
                self.budget = self.budget.saturating_sub(partition.held);
                if out.watching {
                    partition.state = PartitionReadState::Watching;
                    self.watching += 1;
                }
            }
            Err(ReadError { error, ends }) => {
                partition.error = error.into();
                if let PartitionError::Damaged { from, to } = error {
                    partition.damaged = Some(Box::new(DamagedRange(Some((from, to)))));
                }
                if let Some(ends) = ends.filter(|_| {
                    matches!(partition.error, ErrorCode::OffsetOutOfRange | ErrorCode::OffsetNotAvailable)
                }) {
                    partition.high_watermark = ends.high_watermark.wire();
                    partition.log_start = ends.log_start.wire();
                }
                self.complete = true;
            }
        }
    }

    pub fn on_timeout(
        &mut self,
        kafka: &mut Kafka,
        cx: &mut Cx<'_, Kafka>,
        header: &RequestContext,
    ) -> Option<Vec<Bytes>> {
        self.timer_set = false;
        self.deadline = None;
        self.proceed(kafka, cx, header)
    }

    /// Ends the wait for records.
    pub fn stop_waiting(
        &mut self,
        kafka: &mut Kafka,
        cx: &mut Cx<'_, Kafka>,
        header: &RequestContext,
    ) -> Option<Vec<Bytes>> {
        self.deadline.take()?;
        self.proceed(kafka, cx, header)
    }

    /// Returns the partitions that have an error, each with the leader epoch that the client has given.
    fn refused(&self) -> impl Iterator<Item = (RefusedPartition<'_>, Option<LeaderEpoch>)> {
        let topics = self.topics.iter().flat_map(|(topic, count)| std::iter::repeat_n(topic, *count));
        // Every error makes the request complete.
        let partitions = if self.complete { &self.partitions[..] } else { &[] };
        topics
            .zip(partitions)
            .filter(|(_, partition)| partition.error != ErrorCode::None)
            .map(|(topic, partition)| (partition.refusal(topic), partition.current_epoch))
    }

    /// Submits reads while the response's byte budget lasts. Returns the response once it is ready to send.
    pub fn proceed(
        &mut self,
        kafka: &mut Kafka,
        cx: &mut Cx<'_, Kafka>,
        header: &RequestContext,
    ) -> Option<Vec<Bytes>> {
        let has_parked = self.session != 0 && self.take_due(kafka, cx, header);
        while self.next < self.partitions.len() {
            if self.partitions[self.next].target.is_none() {
                self.next += 1;
                continue;
            }
            // Current reads may return some of the budget.
            if self.budget == 0 && self.reading > 0 {
                return None;
            }
            self.next += 1;
            self.submit(cx, header, self.next - 1);
        }
        if self.reading > 0 {
            return None;
        }
        if let Some(part) = self.partitions.iter().position(|p| p.has_more_than_fits(self.read_committed)) {
            self.complete = true;
            if self.held == 0 && !self.partitions[part].may_exceed_limit {
                self.force(cx, header, part);
                return None;
            }
        }
        let wait = self.deadline.filter(|&at| cx.now < at && (self.watching > 0 || has_parked));
        if let Some(at) = wait.filter(|_| !self.complete && self.held < self.bytes_min) {
            if !self.timer_set {
                self.timer_set = true;
                cx.set_timer(header.request_token(), at);
            }
            return None;
        }
        if self.refused().any(|(of, _)| of.is_leaving(cx.view, kafka.config.node))
            && self.hint_wait.goes_on(cx.now)
        {
            self.timer_set = true;
            cx.set_timer(header.request_token(), cx.now + METADATA_POLL);
            return None;
        }
        if self.session == 0 {
            self.end(cx, header);
        } else {
            self.park(kafka, header);
            self.end(cx, header);
            self.omit_unchanged();
        }
        for partition in &self.partitions {
            kafka.stats.error(ApiKey::Fetch, partition.error);
        }
        let brokers = Brokers { image: cx.view, local_node: kafka.config.node };
        Some(self.encode(header, brokers, LeaderHints::new(kafka, cx.view, header)))
    }

    /// Submits a read of the partition, and drops the records of its previous read.
    fn submit(&mut self, cx: &mut Cx<'_, Kafka>, header: &RequestContext, part: usize) {
        let partition = &mut self.partitions[part];
        let Some((shard, id)) = partition.target else { return };
        self.held -= partition.held;
        self.budget += partition.held;
        partition.held = 0;
        partition.records.clear();
        partition.reserved_bytes = partition.bytes_max.min(self.budget);
        // No records are held and no other partition is being read,
        // so this may be the only one with records for the answer.
        partition.may_exceed_limit = self.reading == 0 && self.held == 0;
        self.budget -= partition.reserved_bytes;
        partition.state = PartitionReadState::Reading;
        self.reading += 1;
        let watch_below =
            if self.deadline.is_some() { self.bytes_min.min(partition.reserved_bytes.max(1)) } else { 0 };
        let op = Op::Read {
            from_follower: partition.is_follower,
            nearer: partition.nearer.clone(),
            current_epoch: partition.current_epoch,
            offset: Offset::from_wire(partition.offset).expect("negative offsets have no target"),
            bytes_max: u32::try_from(partition.reserved_bytes).unwrap_or(u32::MAX),
            first_batch_whole: partition.may_exceed_limit,
            watch_below_bytes: u32::try_from(watch_below).unwrap_or(u32::MAX),
        };
        let op = if self.read_committed { Op::Committed(Box::new(op)) } else { op };
        cx.submit(shard, id, header.token(part), op);
    }

    /// Reads a partition again, this time allowing its first batch to exceed the byte limits. Without this read, an
    /// oversized batch would block the consumer.
    fn force(&mut self, cx: &mut Cx<'_, Kafka>, header: &RequestContext, part: usize) {
        let partition = &mut self.partitions[part];
        if partition.state == PartitionReadState::Watching {
            partition.state = PartitionReadState::Idle;
            self.watching -= 1;
            if let Some((shard, id)) = partition.target {
                cx.submit(shard, id, header.token(part), Op::Unwatch);
            }
        }
        self.submit(cx, header, part);
    }

    /// Cancels this request's timer and its subscriptions to new records.
    pub fn end(&mut self, cx: &mut Cx<'_, Kafka>, header: &RequestContext) {
        for (part, partition) in self.partitions.iter_mut().enumerate() {
            // A current read may be about to begin a watch. If it does not, ending the watch does nothing.
            if let (PartitionReadState::Watching | PartitionReadState::Reading, Some((shard, id))) =
                (partition.state, partition.target)
            {
                cx.submit(shard, id, header.token(part), Op::Unwatch);
                partition.state = PartitionReadState::Idle;
            }
        }
        self.watching = 0;
        if std::mem::take(&mut self.timer_set) {
            cx.cancel_timer(header.request_token());
        }
    }

    fn encode(
        &mut self,
        header: &RequestContext,
        brokers: Brokers<'_>,
        mut hints: LeaderHints<'_>,
    ) -> Vec<Bytes> {
        let v = header.v;
        let names: usize = self.topics.iter().map(|(key, _)| key.len_max() + 6).sum();
        let mut answer = FetchResponseWriter::new(header, 32 + names + 52 * self.partitions.len());
        answer.w.i32(0);
        if v.number >= 7 {
            answer.w.i16(ErrorCode::None.wire());
            answer.w.i32(self.session);
        }
        let mut partitions = self.partitions.iter_mut();
        answer.w.long_len(Some(self.topics.len()), v);
        for (key, count) in &self.topics {
            key.encode(&mut answer.w, v);
            answer.w.long_len(Some(*count), v);
            for partition in partitions.by_ref().take(*count) {
                let w = &mut answer.w;
                w.i32(partition.index);
                w.i16(partition.error.wire());
                w.i64(partition.high_watermark);
                w.i64(partition.last_stable());
                if v.number >= 5 {
                    w.i64(partition.log_start);
                }
                w.long_len(self.read_committed.then_some(partition.aborted.len()), v);
                for Aborted { producer, first } in &partition.aborted {
                    w.i64(producer.0.cast_signed());
                    w.i64(first.wire());
                    w.no_tags(v);
                }
                if v.number >= 11 {
                    let preferred = partition.preferred.zip(partition.target);
                    w.i32(preferred.map_or(-1, |(node, (_, id))| brokers.broker_id_of(node, id)));
                }
                w.long_len(Some(partition.held), v);
                answer.records(std::mem::take(&mut partition.records), partition.held);
                if let Some(range) = partition.damaged.take().filter(|_| v.flexible) {
                    answer.w.varint(1);
                    answer.w.tag(DAMAGED_TAG, |w| DamagedRange::encode(&range, w, v));
                } else if v.number >= HINTS_FROM
                    && let Some(leader) = hints.name(partition.refusal(key))
                {
                    answer.w.varint(1);
                    answer.w.tag(1, |w| leader.encode(w, v));
                } else {
                    answer.w.no_tags(v);
                }
            }
            answer.w.no_tags(v);
        }
        hints.end_response(&mut answer.w, v);
        answer.finish()
    }
}

impl PartitionFetch {
    fn read(r: &mut Reader<'_>, v: Version) -> Result<Self, DecodeError> {
        let index = r.i32()?;
        let current_epoch = if v.number >= 9 { LeaderEpoch::from_wire(r.i32()?) } else { None };
        let offset = r.i64()?;
        if v.number >= 12 {
            let _last_fetched_epoch = r.i32()?;
        }
        if v.number >= 5 {
            let _log_start_of_a_follower = r.i64()?;
        }
        let bytes_max = non_negative(r.i32()?);
        r.skip_tags(v)?;
        Ok(Self::new(index, offset, current_epoch, bytes_max))
    }

    fn new(index: i32, offset: i64, current_epoch: Option<LeaderEpoch>, bytes_max: usize) -> Self {
        Self { index, offset, current_epoch, bytes_max, high_watermark: -1, log_start: -1, ..Self::default() }
    }

    fn refusal<'a>(&self, topic: &'a TopicKey) -> RefusedPartition<'a> {
        RefusedPartition { topic, index: self.index, code: self.error }
    }

    fn last_stable(&self) -> i64 {
        self.first_unstable.map_or(self.high_watermark, Offset::wire)
    }

    /// Whether the partition has records, but its read returned none
    /// because the first batch is larger than the read's limit.
    fn has_more_than_fits(&self, read_committed: bool) -> bool {
        let end = if read_committed { self.last_stable() } else { self.high_watermark };
        let is_read_here = self.error == ErrorCode::None && self.preferred.is_none();
        is_read_here && self.held == 0 && self.offset < end
    }
}

fn partition_size_min(v: Version) -> usize {
    let by_version = [(5, 8), (9, 4), (12, 4)];
    let added: usize =
        by_version.iter().filter(|&&(since, _)| v.number >= since).map(|&(_, size)| size).sum();
    4 + 8 + 4 + added + usize::from(v.flexible)
}

fn non_negative(wire: i32) -> usize {
    usize::try_from(wire).unwrap_or(0)
}

/// Encodes a response without partitions, for a request that failed as a whole or is throttled.
fn without_partitions(header: &RequestContext, code: ErrorCode, session: i32) -> Bytes {
    let mut w = begin_response(ApiKey::Fetch, header.v, header.correlation, 32);
    w.i32(header.throttle_ms);
    if header.v.number >= 7 {
        w.i16(code.wire());
        w.i32(session);
    }
    w.long_len(Some(0), header.v);
    w.no_tags(header.v);
    w.finish_frame(0)
}

/// A response under construction. `w` holds everything except the record bytes, which stay in `records` to avoid a
/// copy. Each entry of `records` is `(insertion position in w, record bytes)`.
struct FetchResponseWriter {
    w: Writer,
    records: Vec<(usize, Vec<Bytes>)>,
    records_len: usize,
}

impl FetchResponseWriter {
    fn new(header: &RequestContext, capacity: usize) -> Self {
        let w = begin_response(ApiKey::Fetch, header.v, header.correlation, capacity);
        Self { w, records: Vec::new(), records_len: 0 }
    }

    fn records(&mut self, records: Vec<Bytes>, len: usize) {
        if len > 0 {
            self.records.push((self.w.len(), records));
            self.records_len += len;
        }
    }

    fn finish(self) -> Vec<Bytes> {
        let fields = self.w.finish_frame(self.records_len);
        let record_parts: usize = self.records.iter().map(|(_, records)| records.len()).sum();
        let mut parts = Vec::with_capacity(self.records.len() + record_parts + 1);
        let mut from = 0;
        for (to, records) in self.records {
            parts.push(fields.slice(from..to));
            parts.extend(records.into_iter().filter(|part| !part.is_empty()));
            from = to;
        }
        if from < fields.len() {
            parts.push(fields.slice(from..));
        }
        parts
    }
}
