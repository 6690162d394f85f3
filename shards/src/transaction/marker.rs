//! Encodes and parses transaction markers. A marker is a control batch with one record, in Kafka's format.
//!
//! The record's key is a 2-byte version and a 2-byte type (0 for abort, 1 for commit). The record's value is a 2-byte
//! version and the 4-byte coordinator epoch.

use bytes::Bytes;

use super::{Outcome, Producer};
use crate::batch::{Attributes, BatchHeader, BatchProducer, BatchWriter, HEADER_BYTES, Records};
use crate::ids::LeaderEpoch;

/// The content of a transaction marker: the control record that commits or aborts a transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TxnMarker {
    /// How the transaction ends.
    pub outcome: Outcome,
    /// The epoch of the coordinator that sent the marker.
    pub coordinator_epoch: LeaderEpoch,
}

impl TxnMarker {
    /// Parses a complete batch as a transaction marker. Returns `None` if the batch is not a marker.
    pub fn parse(header: &BatchHeader, batch: &[u8]) -> Option<Self> {
        if !header.attributes.is_control() {
            return None;
        }
        let record = Records::new(header, batch.get(HEADER_BYTES..)?).next()?.ok()?;
        let outcome = match record.key?.get(2..4)? {
            [0, 0] => Outcome::Abort,
            [0, 1] => Outcome::Commit,
            _ => return None,
        };
        let epoch = i32::from_be_bytes(*record.value?.get(2..)?.first_chunk()?);
        Some(Self { outcome, coordinator_epoch: LeaderEpoch::from_wire(epoch)? })
    }

    /// Encodes the marker as a control batch with the id and epoch of `producer`.
    pub fn batch(self, producer: Producer, timestamp_ms: i64) -> Bytes {
        let key = [0, 0, 0, u8::from(self.outcome == Outcome::Commit)];
        let mut value = [0; 6];
        value[2..].copy_from_slice(&self.coordinator_epoch.wire().to_be_bytes());
        let mut batch = BatchWriter::default();
        batch.push(timestamp_ms, Some(&key), Some(&value), &[]);
        batch.finish(Attributes::OF_MARKER, Some(BatchProducer::without_sequence(producer)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::parse_header;
    use crate::ids::{ProducerEpoch, ProducerId};

    #[test]
    fn a_marker_has_kafkas_bytes() {
        let marker = TxnMarker { outcome: Outcome::Commit, coordinator_epoch: LeaderEpoch(5) };
        let batch = marker.batch(Producer { id: ProducerId(7), epoch: ProducerEpoch(2) }, 1000);
        assert_eq!(batch[21..23], [0, 0x30]);
        assert_eq!(batch[50..61], [7, 0, 2, 255, 255, 255, 255, 0, 0, 0, 1]);
        assert_eq!(batch[61..], [32, 0, 0, 0, 8, 0, 0, 0, 1, 12, 0, 0, 0, 0, 0, 5, 0]);
        let header = parse_header(&batch).unwrap();
        assert_eq!((TxnMarker::parse(&header, &batch), header.last_sequence()), (Some(marker), None));
    }
}
