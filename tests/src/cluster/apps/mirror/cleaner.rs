//! Kafka's log cleaner, with its rules for tombstones and markers before and since 3.1 (KIP-534).
//!
//! A tombstone, or a marker whose transaction has no record left, outlasts the cleaning that first meets it. Since 3.1 that
//! cleaning stamps the time at which it goes, and no later setting moves it. Before, it goes once its segment is older than
//! the last clean one by the setting of the moment, however lately it was cleaned. Each batch counts as a segment here.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use highwater_shards::batch::{RebuiltBatch, put_rebuilt};
use highwater_shards::ids::Offset;

use super::copies::committed;
use crate::checkers::batches::{header, offsets, records};

#[derive(Clone, Copy)]
pub struct CleanerRules {
    pub now_ms: i64,
    /// `delete.retention.ms`.
    pub tombstone_ms: i64,
    pub has_horizons: bool,
}

#[derive(Default)]
pub struct Cleaner {
    /// The delete horizons, by the first offset of their batch.
    horizons: BTreeMap<Offset, i64>,
    /// The end and the time of the last clean segment.
    clean: (Offset, i64),
    /// Whether a tombstone or a marker has expired.
    pub has_dropped: bool,
}

impl Cleaner {
    fn expires(&mut self, batch: &[u8], rules: CleanerRules) -> bool {
        let base = offsets(batch).start;
        let expires = if rules.has_horizons {
            let horizon = self.horizons.get(&base).copied();
            self.horizons.entry(base).or_insert(rules.now_ms + rules.tombstone_ms);
            horizon.is_some_and(|horizon| horizon <= rules.now_ms)
        } else {
            base < self.clean.0 && header(batch).max_timestamp_ms <= self.clean.1 - rules.tombstone_ms
        };
        self.has_dropped |= expires;
        expires
    }

    /// Cleans the batches before `stable`, but never the last one, which is the active segment.
    pub fn clean(&mut self, batches: &mut Vec<Bytes>, stable: Offset, rules: CleanerRules) {
        let count = batches
            .partition_point(|batch| offsets(batch).end <= stable)
            .min(batches.len().saturating_sub(1));
        let Some(last) = batches[..count].last().cloned() else { return };
        let mut newest = BTreeMap::new();
        for batch in committed(&*batches).into_iter().filter(|batch| offsets(batch).end <= offsets(&last).end)
        {
            newest.extend(
                records(batch).map(|record| (record.key, (offsets(batch).start, record.offset_delta))),
            );
        }
        let producer = |batch: &Bytes| header(batch).producer.map(|producer| producer.id);
        let producers_last =
            BTreeMap::from_iter(batches.iter().map(|batch| (producer(batch), offsets(batch).start)));
        let (mut cleaned, mut with_records) = (Vec::new(), BTreeSet::new());
        for batch in &batches[..count] {
            let (old, base, mut kept) = (header(batch), offsets(batch).start, Vec::from_iter(records(batch)));
            if old.attributes.is_control() {
                // A marker goes no sooner than one cleaning after the last record of its transaction.
                if !with_records.remove(&producer(batch)) && !kept.is_empty() && self.expires(batch, rules) {
                    kept.clear();
                }
            } else {
                with_records
                    .extend((old.transactional().is_some() && !kept.is_empty()).then(|| producer(batch)));
                kept.retain(|record| newest.get(&record.key) == Some(&(base, record.offset_delta)));
                if kept.iter().any(|record| record.value.is_none()) && self.expires(batch, rules) {
                    kept.retain(|record| record.value.is_some());
                }
            }
            // An empty batch stays for its producer's sequence, or for the end of the cleaning.
            if !kept.is_empty()
                || *batch == last
                || (old.producer.is_some() && producers_last[&producer(batch)] == base)
            {
                let (attributes, base_timestamp_ms, max_timestamp_ms) =
                    (old.attributes, old.base_timestamp_ms, old.max_timestamp_ms);
                let (mut new, records) = (Vec::new(), kept.len() as u32);
                let body = &Vec::from_iter(kept.iter().map(|record| record.bytes)).concat();
                put_rebuilt(
                    &mut new,
                    batch,
                    RebuiltBatch { attributes, base_timestamp_ms, max_timestamp_ms, records, body },
                );
                cleaned.push(new.into());
            }
        }
        self.clean = (offsets(&last).end, header(&last).max_timestamp_ms);
        batches.splice(..count, cleaned);
    }
}
