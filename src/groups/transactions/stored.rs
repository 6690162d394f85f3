//! The records of `__transaction_state`. This module does no I/O.
//!
//! Key and value are version 0 of Kafka's `TransactionLogKey` and `TransactionLogValue`, so that tools can read the
//! topic. The value has three extra trailing fields: the previous producer id, the previous epoch and the next producer
//! id. Each is -1 if absent. Kafka's tools ignore these three fields.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{Buf, BufMut};
use highwater_metadata::collect::Collect as _;
use highwater_metadata::transactions::{Transaction, TxnState};
use highwater_shards::ids::{PartitionIndex, ProducerEpoch, ProducerId, TopicId};
use highwater_shards::transaction::Producer;

use crate::offsets::{get_text, put_text};
use crate::record::CoordinatorRecord;
use crate::subscription::get_many;

const VERSION: [u8; 2] = [0, 0];

/// One record: a transactional id and its state. A state of `None` is a tombstone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TxnRecord(pub Arc<str>, pub Option<Transaction>);

/// Returns an upper bound on the size of the record value for a transaction that includes `partitions`, in bytes.
pub fn value_bytes_max(partitions: &BTreeMap<Arc<str>, BTreeSet<PartitionIndex>>) -> usize {
    64 + partitions.iter().map(|(topic, all)| 6 + topic.len() + 4 * all.len()).sum::<usize>()
}

impl CoordinatorRecord for TxnRecord {
    fn bytes_max(&self) -> usize {
        32 + self.0.len() + self.1.as_ref().map_or(0, |txn| value_bytes_max(&txn.partitions))
    }

    fn key(&self) -> Vec<u8> {
        let mut out = VERSION.to_vec();
        put_text(&mut out, &self.0);
        out
    }

    fn value(&self) -> Option<Vec<u8>> {
        let txn = self.1.as_ref()?;
        let count = |len: usize| u32::try_from(len).expect("the size of a transaction is limited");
        let mut out = VERSION.to_vec();
        put_producer(&mut out, Some(txn.producer));
        out.put_u32(txn.timeout_ms);
        out.put_u8(
            (0..).zip(TxnState::ALL).find(|(_, state)| *state == txn.state).expect("all are listed").0,
        );
        out.put_u32(count(txn.partitions.len()));
        for (topic, indexes) in &txn.partitions {
            put_text(&mut out, topic);
            out.put_u32(count(indexes.len()));
            indexes.iter().for_each(|index| out.put_u32(index.0));
        }
        out.put_i64(txn.updated_ms);
        out.put_i64(txn.started_ms);
        put_producer(&mut out, txn.previous);
        out.put_u64(txn.next_id.map_or(u64::MAX, |id| id.0));
        Some(out)
    }

    fn decode(key: &[u8], value: Option<&[u8]>, _: Option<TopicId>) -> Option<Self> {
        let id = get_text(&mut key.strip_prefix(&VERSION)?)?.into();
        match value {
            Some(value) => Some(Self(id, Some(get_value(&mut value.strip_prefix(&VERSION)?)?))),
            None => Some(Self(id, None)),
        }
    }
}

fn put_producer(out: &mut Vec<u8>, producer: Option<Producer>) {
    out.put_u64(producer.map_or(u64::MAX, |producer| producer.id.0));
    out.put_u16(producer.map_or(u16::MAX, |producer| producer.epoch.0));
}

fn get_id(bytes: &mut &[u8]) -> Option<ProducerId> {
    u64::try_from(bytes.try_get_i64().ok()?).ok().map(ProducerId)
}

fn get_producer(bytes: &mut &[u8]) -> Option<Producer> {
    let (id, epoch) = (get_id(bytes), bytes.try_get_i16().ok()?);
    Some(Producer { id: id?, epoch: ProducerEpoch(u16::try_from(epoch).ok()?) })
}

fn get_topic(bytes: &mut &[u8]) -> Option<(Arc<str>, BTreeSet<PartitionIndex>)> {
    let name = get_text(bytes)?;
    let indexes = get_many(bytes, |bytes| bytes.try_get_u32().ok())?;
    Some((name.into(), indexes.into_iter().map(PartitionIndex).collect_tree()))
}

fn get_value(bytes: &mut &[u8]) -> Option<Transaction> {
    Some(Transaction {
        producer: get_producer(bytes)?,
        timeout_ms: bytes.try_get_u32().ok()?,
        state: *TxnState::ALL.get(usize::from(bytes.try_get_u8().ok()?))?,
        partitions: get_many(bytes, get_topic)?.into_iter().collect_tree(),
        updated_ms: bytes.try_get_i64().ok()?,
        started_ms: bytes.try_get_i64().ok()?,
        previous: get_producer(bytes),
        next_id: get_id(bytes),
    })
}
