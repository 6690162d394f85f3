//! Reads all that is set aside of a partition before anything is written, to find damage and the ends of transactions.

use std::collections::BTreeMap;

use highwater_shards::ids::{NodeId, ProducerId};
use highwater_shards::transaction::Outcome;
use highwater_shards::transaction::marker::TxnMarker;

use super::files::{
    BatchOrDamage, EpochAndOffset, NodeFolder, SetAsideBatch, SetAsideReader, SetAsideSegment,
};
use crate::admin::AdminApi;
use crate::progress::ProgressLine;
use highwater_base::error::Failure;

#[derive(Default)]
pub(super) struct SetAsideContents<'a> {
    /// The segments that have batches, each with the place of its first one.
    pub segments: Vec<(EpochAndOffset, SetAsideSegment<'a>)>,
    /// The first damage of each node's folder.
    pub damage: BTreeMap<NodeId, String>,
    pub oldest_ms: Option<i64>,
    /// For the marker of each transaction, the place of its first batch and its outcome.
    ended: BTreeMap<(ProducerId, EpochAndOffset), (EpochAndOffset, Outcome)>,
    /// The first batch of each transaction whose marker has not come yet.
    begun: BTreeMap<ProducerId, EpochAndOffset>,
    /// The first batches of the transactions whose marker one copy lacks.
    unended: Vec<(ProducerId, EpochAndOffset)>,
}

impl<'a> SetAsideContents<'a> {
    pub fn read(node: &mut dyn AdminApi, copies: &'a [NodeFolder<'a>]) -> Result<Self, Failure> {
        let (mut all, mut progress, mut unpacked) = (Self::default(), ProgressLine::new(), Vec::new());
        for copy in copies {
            for segment in copy.segments() {
                let (mut reader, mut first) = (SetAsideReader::open(node, segment)?, None);
                if reader.stands_alone {
                    all.on_break();
                }
                while let Some(item) = reader.next(node)? {
                    progress.show(&format!("checking {} on node {}", segment.file.name, copy.folder.node));
                    let checked = match item {
                        BatchOrDamage::Batch(batch) => {
                            first.get_or_insert(batch.place());
                            all.on_batch(&batch, &mut unpacked)
                        }
                        BatchOrDamage::Damage(why) => Err(why),
                    };
                    if let Err(why) = checked {
                        all.on_damage(segment, &why);
                    }
                }
                all.segments.extend(first.map(|first| (first, segment)));
                if reader.stands_alone {
                    all.on_break();
                }
            }
            all.on_break();
        }
        Ok(all)
    }

    /// Returns how the transaction of the batch at `place` has ended, or `None` if no copy has its marker.
    pub fn outcome(&self, producer: ProducerId, place: EpochAndOffset) -> Option<Outcome> {
        let ((ended, _), (first, outcome)) = self.ended.range((producer, place)..).next()?;
        (*ended == producer && *first <= place).then_some(*outcome)
    }

    pub fn has_open_transactions(&self) -> bool {
        self.unended.iter().any(|(producer, first)| self.outcome(*producer, *first).is_none())
    }

    fn on_batch(&mut self, batch: &SetAsideBatch, unpacked: &mut Vec<u8>) -> Result<(), String> {
        let (header, producer) = (&batch.header, batch.header.transactional().map(|it| it.id));
        if header.attributes.is_control() {
            if let Some((producer, marker)) = producer.zip(TxnMarker::parse(header, &batch.bytes))
                && let Some(first) = self.begun.remove(&producer)
            {
                let known = self.ended.entry((producer, batch.place())).or_insert((first, marker.outcome));
                known.0 = known.0.min(first);
            }
            return Ok(());
        }
        for record in batch.records(unpacked)? {
            let timestamp_ms = header.timestamp_ms(record.timestamp_delta_ms);
            self.oldest_ms = Some(self.oldest_ms.map_or(timestamp_ms, |oldest| oldest.min(timestamp_ms)));
            if let Some(producer) = producer {
                self.begun.entry(producer).or_insert(batch.place());
            }
        }
        Ok(())
    }

    fn on_damage(&mut self, SetAsideSegment { copy, file, .. }: SetAsideSegment<'_>, why: &str) {
        let (node, folder) = (copy.folder.node, &copy.folder.folder);
        let described = || format!("partitions/{folder}/{} on node {node} is not whole: {why}", file.name);
        self.damage.entry(node).or_insert_with(described);
        self.on_break();
    }

    /// Behind damage or in another history, a producer's next marker may end another transaction.
    fn on_break(&mut self) {
        self.unended.extend(std::mem::take(&mut self.begun));
    }
}
