//! Encodes and parses a log's transaction state in a checkpoint. This module is pure.
//!
//! The first field, `forgotten`, is a log offset. Aborted transactions that ended before this offset are no longer
//! tracked. Four lists follow, each preceded by its length:
//! - open transactions: producer id, epoch, first offset;
//! - ended transactions whose markers may still be truncated: producer id, epoch, first offset, marker offset minus
//!   first offset;
//! - aborted transactions: the same fields as for ended transactions;
//! - each producer's last marker, used for fencing: producer id, epoch, coordinator epoch, timestamp (signed).

use bytes::BytesMut;

use super::{VarintReader, put_signed, put_varint};
use crate::ids::{LeaderEpoch, Offset, ProducerEpoch, ProducerId};
use crate::transaction::ledger::{Ledger, ProducerFence, TxnStart};

type EndedTransactionEntry = ((ProducerId, Offset), TxnStart);

pub(super) fn put(out: &mut BytesMut, ledger: &Ledger) {
    put_all(out, &[ledger.forgotten.0, ledger.open().len() as u64]);
    for (id, begun) in ledger.open() {
        put_all(out, &[id.0, begun.epoch.0.into(), begun.first.0]);
    }
    put_ended(out, ledger.ended.iter().copied());
    put_ended(out, ledger.aborted.iter().map(|(key, begun)| (*key, *begun)));
    put_varint(out, ledger.fences.len() as u64);
    for (id, fence) in &ledger.fences {
        put_all(out, &[id.0, fence.epoch.0.into(), fence.coordinator_epoch.0.into()]);
        put_signed(out, fence.timestamp_ms);
    }
}

fn put_ended(out: &mut BytesMut, all: impl ExactSizeIterator<Item = EndedTransactionEntry>) {
    put_varint(out, all.len() as u64);
    for ((id, marker), TxnStart { epoch, first }) in all {
        put_all(out, &[id.0, epoch.0.into(), first.0, marker.0 - first.0]);
    }
}

fn put_all(out: &mut BytesMut, values: &[u64]) {
    values.iter().for_each(|value| put_varint(out, *value));
}

/// Returns `list` if its keys are strictly ascending, and an error otherwise.
fn ordered<K: Ord, V>(list: Vec<(K, V)>) -> Result<Vec<(K, V)>, &'static str> {
    if list.is_sorted_by(|a, b| a.0 < b.0) { Ok(list) } else { Err("transactions are out of order") }
}

impl VarintReader<'_> {
    pub(super) fn ledger(&mut self) -> Result<Ledger, &'static str> {
        let mut ledger = Ledger::default();
        ledger.forget_before(self.offset(Offset::ZERO)?);
        for (id, begun) in ordered(self.list(3, Self::begun)?)? {
            ledger.begin(id, begun);
        }
        ledger.ended.extend(self.list(4, Self::ended)?);
        ledger.aborted.extend(ordered(self.list(4, Self::ended)?)?);
        ledger.fences.extend(ordered(self.list(4, Self::fence)?)?);
        Ok(ledger)
    }

    fn begun(&mut self) -> Result<(ProducerId, TxnStart), &'static str> {
        let (id, epoch) = (ProducerId(self.varint()?), ProducerEpoch(self.small()?));
        Ok((id, TxnStart { epoch, first: self.offset(Offset::ZERO)? }))
    }

    fn ended(&mut self) -> Result<EndedTransactionEntry, &'static str> {
        let (id, begun) = self.begun()?;
        Ok(((id, self.offset(begun.first)?), begun))
    }

    fn fence(&mut self) -> Result<(ProducerId, ProducerFence), &'static str> {
        let (id, epoch) = (ProducerId(self.varint()?), ProducerEpoch(self.small()?));
        let coordinator_epoch = LeaderEpoch(self.small::<i32>()?.cast_unsigned());
        Ok((id, ProducerFence { epoch, coordinator_epoch, timestamp_ms: self.signed()? }))
    }
}
