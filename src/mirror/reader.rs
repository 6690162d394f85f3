//! Reads one partition as a `read_committed` consumer does, at the source or in this cluster.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use highwater_kafka::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use highwater_shards::batch::{BatchHeader, HEADER_BYTES, Records, plain_records};
use highwater_shards::ids::{Offset, ProducerId};
use highwater_shards::transaction::Aborted;
use highwater_shards::transaction::ledger::CommittedFilter;

use crate::batches::{self, Batch};
use crate::codes::check;
use crate::offsets::Place;
use crate::throttle::Throttle;
use crate::{Node, Peer, Result, TICK, World};

const FETCH_BYTES: std::ops::RangeInclusive<usize> = 2 << 10..=1 << 20;
/// A source may have to bring old records from a bucket.
const WAIT_MS: i32 = 5000;
const QUOTA_WAIT_MS_MAX: i32 = 30_000;
/// A batch that unpacks to more is compared as it is stored.
const UNPACKED_BYTES_MAX: usize = 128 << 20;

/// What a consumer sees of a record.
#[derive(PartialEq, Debug, Default)]
pub struct Record {
    pub offset: Offset,
    timestamp_ms: i64,
    pub key: Option<Bytes>,
    pub value: Option<Bytes>,
    headers: Vec<(Bytes, Option<Bytes>)>,
    /// Whether this stands for a batch whose records cannot be read. `value` has their bytes then.
    pub is_opaque: bool,
}

/// One partition's part of an answer.
#[derive(Default)]
pub struct Fetched {
    pub batches: Vec<Batch>,
    aborted: Vec<Aborted>,
    stable: Offset,
}

/// Fetches single partitions.
pub struct Fetches<'a, W> {
    pub node: &'a Node<W>,
    /// Only what comes from the source counts.
    pub throttle: &'a Throttle,
}

impl<W: World> Fetches<'_, W> {
    /// Returns at least one batch, markers and aborted ones included.
    pub async fn batches(&self, place: &Place, from: Offset) -> Result<Vec<Batch>> {
        let batches = self.fetch(place, from, false, WAIT_MS).await?.batches;
        if batches.is_empty() { Err(unserved(place, from)) } else { Ok(batches) }
    }

    async fn fetch(
        &self,
        place: &Place,
        from: Offset,
        is_committed: bool,
        max_wait_ms: i32,
    ) -> Result<Fetched> {
        let (world, is_remote) = (&self.node.world, matches!(place.leader, Peer::Source { .. }));
        let bytes = (self.node.settings.memory_bytes / 16).clamp(*FETCH_BYTES.start(), *FETCH_BYTES.end());
        let max_bytes = if is_remote { self.throttle.limit(bytes) } else { bytes } as i32;
        let partition = FetchPartition {
            partition: place.index.0.cast_signed(),
            current_leader_epoch: place.epoch.wire(),
            fetch_offset: from.wire(),
            partition_max_bytes: max_bytes,
            ..Default::default()
        };
        let topics = vec![FetchTopic {
            topic: Arc::clone(&place.topic),
            partitions: vec![partition],
            ..Default::default()
        }];
        let isolation_level = is_committed.into();
        let request = FetchRequest {
            max_wait_ms,
            min_bytes: 1,
            max_bytes,
            isolation_level,
            topics,
            ..Default::default()
        };
        let data = loop {
            let answer = world.call(&place.leader, 10..=12, request.clone()).await?;
            check(answer.error_code)
                .map_err(|why| format!("the leader of {place} refuses to be fetched: {why}"))?;
            match answer.responses.into_iter().flat_map(|topic| topic.partitions).next() {
                Some(data) => break data,
                None if answer.throttle_time_ms <= 0 => return Err(unserved(place, from)),
                None => {
                    world
                        .sleep(Duration::from_millis(answer.throttle_time_ms.min(QUOTA_WAIT_MS_MAX) as u64))
                        .await
                }
            }
        };
        place.check(data.error_code)?;
        let records = data.records.unwrap_or_default();
        if is_remote {
            self.throttle.charge(world.now(), records.len());
            while self.throttle.is_spent(world.now()) {
                world.sleep(TICK).await;
            }
        }
        let end = Offset::from_wire(data.high_watermark).ok_or_else(|| unserved(place, from))?;
        let mut aborted = Vec::from_iter(data.aborted_transactions.iter().flatten().filter_map(|of| {
            Some(Aborted {
                first: Offset::from_wire(of.first_offset)?,
                producer: ProducerId(of.producer_id.try_into().ok()?),
            })
        }));
        aborted.sort_unstable();
        let mut batches = batches::split(place, records, end)?;
        batches.retain(|batch| batch.end > from);
        Ok(Fetched { batches, aborted, stable: Offset::from_wire(data.last_stable_offset).unwrap_or(end) })
    }
}

fn unserved(place: &Place, offset: Offset) -> String {
    format!("the leader of {place} does not serve offset {offset}")
}

/// Holds one answer, and one unpacked batch of it.
pub struct Reader<'a, W> {
    fetches: &'a Fetches<'a, W>,
    place: &'a Place,
    start: Offset,
    /// Without one, the reader ends where an answer has reached the last stable offset.
    end: Option<Offset>,
    /// Where the next fetch begins.
    next: Offset,
    batches: VecDeque<Batch>,
    /// The records that are left of a batch. The header counts only those.
    unpacked: Option<(BatchHeader, Bytes)>,
}

impl<'a, W: World> Reader<'a, W> {
    pub fn new(fetches: &'a Fetches<'a, W>, place: &'a Place, start: Offset, end: Option<Offset>) -> Self {
        Self { fetches, place, start, end, next: start, batches: VecDeque::new(), unpacked: None }
    }

    pub async fn next(&mut self) -> Result<Option<Record>> {
        loop {
            match self.take() {
                Some(record) if self.end.is_some_and(|end| end <= record.offset) => return Ok(None),
                Some(record) if record.offset >= self.start || record.is_opaque => return Ok(Some(record)),
                Some(_) => {}
                None if self.end.is_some_and(|end| end <= self.next) => return Ok(None),
                None => self.fetch().await?,
            }
        }
    }

    async fn fetch(&mut self) -> Result<()> {
        let wait_ms = if self.end.is_some() { WAIT_MS } else { 0 };
        let Fetched { batches, aborted, stable } =
            self.fetches.fetch(self.place, self.next, true, wait_ms).await?;
        match batches.last() {
            Some(last) => self.next = last.end,
            None if self.end.is_some() || self.next < stable => return Err(unserved(self.place, self.next)),
            None => {}
        }
        self.end = self.end.or((stable <= self.next).then_some(self.next));
        let mut filter = CommittedFilter::new(&aborted);
        self.batches.extend(
            batches.into_iter().filter(|batch| filter.delivers(&batch.header) && batch.header.records > 0),
        );
        Ok(())
    }

    fn take(&mut self) -> Option<Record> {
        if self.unpacked.as_ref().is_none_or(|(header, _)| header.records == 0) {
            let Batch { header, base, bytes, .. } = self.batches.pop_front()?;
            let (stored, mut buffer) = (bytes.slice(HEADER_BYTES..), Vec::new());
            let is_readable = plain_records(&header, &bytes, UNPACKED_BYTES_MAX, &mut buffer)
                .is_ok_and(|plain| Records::new(&header, plain).all(|record| record.is_ok()));
            if !is_readable {
                return Some(Record {
                    offset: base,
                    value: Some(stored),
                    is_opaque: true,
                    ..Default::default()
                });
            }
            self.unpacked = Some((header, if buffer.is_empty() { stored } else { buffer.into() }));
        }
        let (header, plain) = self.unpacked.as_mut()?;
        let found = Records::new(header, plain).next()?.expect("the batch was read once already");
        let part = |bytes: &[u8]| plain.slice_ref(bytes);
        let record = Record {
            offset: header.base()?.plus(found.offset_delta.into()),
            timestamp_ms: header.timestamp_ms(found.timestamp_delta_ms),
            key: found.key.map(part),
            value: found.value.map(part),
            headers: found.headers().map(|(key, value)| (part(key), value.map(part))).collect(),
            is_opaque: false,
        };
        *plain = plain.slice(found.bytes.len()..);
        header.records -= 1;
        Some(record)
    }
}
