//! Finds the open transactions of a copy whose markers the source may have removed.

use bytes::Bytes;
use highwater_shards::ids::Offset;
use highwater_shards::transaction::marker::TxnMarker;
use highwater_shards::transaction::{ActiveProducer, Outcome};

use crate::batches::{Batch, before_gap};
use crate::offsets::Place;
use crate::reader::Fetches;
use crate::throttle::Throttle;
use crate::{Node, Result, World};

/// What [`lost_transactions`] finds.
pub struct OpenTransactions {
    pub count: usize,
    /// An abort marker for each one that the source has no record of any more.
    pub aborts: Vec<Bytes>,
}

/// Looks at the transactions that are open in a copy, which has committed all that it has fetched before `batches`.
///
/// A source removes a marker only after all records of its transaction. While one is left, the marker will still come.
/// Otherwise it may be in a gap of `batches`, and the producer's next commit would commit these records too. They were
/// aborted or have been replaced, so aborting them is right either way.
pub(crate) async fn lost_transactions<W: World>(
    node: &Node<W>,
    producers: Vec<ActiveProducer>,
    place: &Place,
    (source_start, next): (Offset, Offset),
    batches: &[Batch],
) -> Result<OpenTransactions> {
    let (fetches, mut open) =
        (Fetches { node, throttle: &Throttle::default() }, OpenTransactions { count: 0, aborts: Vec::new() });
    for active in producers {
        let Some(first) = active.open_since else { continue };
        open.count += 1;
        let is_own = |batch: &Batch| {
            batch.base >= first
                && batch.header.records > 0
                && batch.header.transactional().is_some_and(|of| of.id == active.producer.id)
        };
        let (mut is_left, mut at) = (before_gap(batches, next).iter().any(is_own), first.max(source_start));
        while !is_left && at < next {
            let earlier = fetches.batches(place, at).await?;
            is_left = earlier.iter().any(|batch| batch.base < next && is_own(batch));
            at = earlier.last().map_or(next, |last| last.end);
        }
        if !is_left {
            let marker = TxnMarker {
                outcome: Outcome::Abort,
                coordinator_epoch: active.coordinator_epoch.unwrap_or_default(),
            };
            open.aborts.push(marker.batch(active.producer, batches[0].header.max_timestamp_ms));
        }
    }
    Ok(open)
}
