//! Checks the batches that a fetch has returned for one partition, and prepares them for its log.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use highwater_kafka::messages::fetch::PartitionData;
use highwater_shards::batch::{
    self, BatchError, BatchHeader, FILLER_OFFSETS_MAX, HEADER_BYTES, PREFIX_BYTES, RebuiltBatch,
};
use highwater_shards::ids::{LeaderEpoch, Offset};
use highwater_shards::transaction::marker::TxnMarker;

use crate::Trouble;
use crate::history::Fingerprint;
use crate::offsets::Place;

/// One append takes one turn of a shard's loop.
const APPEND_BYTES: usize = 256 << 10;
/// A gap is stored as fillers, so one that no topic can have must not be believed.
const GAP_MAX: u64 = 1 << 42;
/// The size of a message of format 0 without key and value.
const OLD_MESSAGE_BYTES_MIN: usize = 26;
/// The id, the epoch and the sequence of a batch's producer.
const PRODUCER_AT: Range<usize> = 43..57;

/// A batch whose checksum is right.
pub struct Batch {
    pub header: BatchHeader,
    pub base: Offset,
    pub end: Offset,
    pub bytes: Bytes,
    /// Whether `bytes` differ from those in the answer.
    is_mended: bool,
}

/// Kafka stores a producer id beside an epoch or a sequence of -1, which no node reads. Outside a transaction these fields
/// mean nothing to a consumer, so they are cleared.
fn without_producer(original: &[u8]) -> Option<Bytes> {
    let mut head = *original.first_chunk::<HEADER_BYTES>().filter(|_| !batch::is_transactional(original))?;
    head[PRODUCER_AT].fill(0xff);
    let BatchHeader { attributes, base_timestamp_ms, max_timestamp_ms, records, .. } =
        batch::parse_header(&head).ok()?;
    let (mut mended, body) = (Vec::new(), &original[HEADER_BYTES..]);
    batch::put_rebuilt(
        &mut mended,
        &head,
        RebuiltBatch { attributes, base_timestamp_ms, max_timestamp_ms, records, body },
    );
    Some(mended.into())
}

/// Returns the batches before the first offset from `next` on that no batch with records covers.
pub fn before_gap(batches: &[Batch], mut next: Offset) -> &[Batch] {
    let follows = |batch: &&Batch| {
        let follows = batch.end <= next || (batch.base <= next && batch.header.records > 0);
        next = next.max(batch.end);
        follows
    };
    &batches[..batches.iter().take_while(follows).count()]
}

/// Cuts an answer into batches. The last one may be incomplete, and is left out.
pub(crate) fn split(
    place: &Place,
    mut records: Bytes,
    high_watermark: Offset,
) -> Result<Vec<Batch>, Trouble> {
    let garbage = |what: &str| Trouble::Passing(format!("the source sends a batch of {place} that {what}"));
    let mut batches: Vec<Batch> = Vec::new();
    while let Some(&[.., a, b, c, d]) = records.first_chunk::<PREFIX_BYTES>()
        && let len = PREFIX_BYTES + u32::from_be_bytes([a, b, c, d]) as usize
        && len <= records.len()
    {
        let bytes = records.split_to(len);
        let is_odd =
            matches!(batch::parse_header(&bytes), Err(BatchError::Invalid(_))) && batch::check_crc(&bytes);
        let mended = is_odd.then(|| without_producer(&bytes)).flatten();
        let (is_mended, bytes) = (mended.is_some(), mended.unwrap_or(bytes));
        let header = match batch::parse_header(&bytes) {
            Ok(header) if batch::check_crc(&bytes) => header,
            // The batches before it are copied first.
            _ if batches.len() > 1 => break,
            Err(BatchError::UnsupportedFormat(format)) if len >= OLD_MESSAGE_BYTES_MIN => {
                return Err(Trouble::Lasting(format!(
                    "{place} has messages of format {format}, from before Kafka 0.11"
                )));
            }
            Err(why) if is_odd => {
                return Err(Trouble::Lasting(format!("{place} has a batch that no node can store: {why}")));
            }
            _ => return Err(garbage("is damaged")),
        };
        // The checksum covers neither the offset nor the epoch.
        let base = header.base().filter(|base| batches.last().is_none_or(|last| last.end <= *base));
        let base = base.filter(|_| header.leader_epoch <= place.epoch.wire());
        let base = base.ok_or_else(|| garbage("has an impossible offset or leader epoch"))?;
        // Kafka tells the high watermark from before its read.
        if base.0 + header.offsets() > high_watermark.0 {
            break;
        }
        batches.push(Batch { header, base, end: base.plus(header.offsets()), bytes, is_mended });
    }
    Ok(batches)
}

/// One partition's part of an answer to Fetch.
pub struct Served {
    /// From the source's start to its high watermark.
    pub log: Range<Offset>,
    pub records: Bytes,
    pub batches: Vec<Batch>,
}

impl Served {
    pub(crate) fn of(place: &Place, data: PartitionData) -> Result<Self, Trouble> {
        place.check(data.error_code)?;
        let bounds = Offset::from_wire(data.log_start_offset).zip(Offset::from_wire(data.high_watermark));
        let (start, end) = bounds
            .filter(|(start, end)| start <= end)
            .ok_or_else(|| format!("the source tells no offsets of {place}"))?;
        let records = data.records.unwrap_or_default();
        Ok(Self { log: start..end, batches: split(place, records.clone(), end)?, records })
    }
}

/// What is to be appended.
#[derive(Default)]
pub struct Appends {
    /// Batches without gaps, and where they end.
    pub runs: Vec<(Bytes, Offset)>,
    pub highest_epoch: Option<LeaderEpoch>,
    /// The first offset at which the source has removed records.
    pub thinned_at: Option<Offset>,
}

impl Appends {
    /// `batches` are those of `records`. The copy ends at `next`, with the batch `last` if that is to be compared.
    /// The markers in `aborts` take the first offsets that have no records.
    pub(crate) fn of(
        place: &Place,
        records: &Bytes,
        batches: &[Batch],
        mut next: Offset,
        last: Option<Fingerprint>,
        mut aborts: Vec<Bytes>,
    ) -> Result<Self, Trouble> {
        let (mut this, mut run, first) = (Self::default(), Run::default(), next);
        for Batch { header, base, end, bytes, is_mended } in batches {
            let is_known = *base < next;
            let is_other =
                last.zip(Fingerprint::of(bytes)).is_some_and(|(ours, theirs)| ours.differs_from(theirs));
            if is_known && header.records > 0 && (*end > next || (*end == next && is_other)) {
                return Err(Trouble::Lasting(format!(
                    "the source has another batch of {place} at offset {base} than the copy"
                )));
            }
            if header.attributes.is_control()
                && header.records > 0
                && TxnMarker::parse(header, bytes).is_none()
            {
                return Err(Trouble::Lasting(format!(
                    "{place} has a control batch at offset {base} that is no transaction's marker"
                )));
            }
            if *end <= next {
                run.from += bytes.len();
                continue;
            }
            if end.0 - first.0 > GAP_MAX {
                return Err(Trouble::Passing(format!(
                    "the source leaps from offset {next} of {place} to {base}"
                )));
            }
            this.highest_epoch = this.highest_epoch.max(LeaderEpoch::from_wire(header.leader_epoch));
            if u64::from(header.records) < end.0 - next.0 {
                this.thinned_at.get_or_insert(next);
            }
            let is_dropped = is_known || (header.records == 0 && !aborts.is_empty());
            let gap_end = if is_dropped { *end } else { *base };
            while next < gap_end
                && let Some(marker) = aborts.pop()
            {
                let mut placed = BytesMut::new();
                batch::put_patched(&mut placed, &marker, next, LeaderEpoch(0));
                run.insert(records, &placed);
                next = next.plus(1);
            }
            let producer = header.transactional().filter(|_| !is_dropped).map(|of| of.id);
            if aborts.iter().any(|marker| {
                batch::parse_header(marker).ok().and_then(|of| of.producer).map(|of| of.id) == producer
            }) {
                break;
            }
            while next < gap_end {
                let offsets = (gap_end.0 - next.0).min(FILLER_OFFSETS_MAX);
                run.insert(records, &batch::filler(next, offsets, LeaderEpoch(0)));
                next = next.plus(offsets);
            }
            if *is_mended && !is_dropped {
                run.insert(records, bytes);
            }
            if *is_mended || is_dropped {
                run.insert(records, &[]);
                run.from += bytes.len();
            } else {
                run.len += bytes.len();
            }
            next = *end;
            if run.copied.len() + run.len >= APPEND_BYTES {
                this.runs.push((run.take(records), next));
            }
        }
        if !aborts.is_empty() {
            return Err(Trouble::Lasting(format!(
                "the source may have removed the marker of a transaction that is open at offset {first} of {place}"
            )));
        }
        this.runs.extend(Some((run.take(records), next)).filter(|(bytes, _)| !bytes.is_empty()));
        let covered: u64 = this.runs.iter().map(|(run, _)| offsets_of(run)).sum();
        assert_eq!(
            covered,
            next.0 - first.0,
            "each offset is copied, or filled because the source has removed it"
        );
        Ok(this)
    }
}

fn offsets_of(mut run: &[u8]) -> u64 {
    let mut offsets = 0;
    while !run.is_empty() {
        let header = batch::parse_header(run).expect("a run has checked batches");
        (offsets, run) = (offsets + header.offsets(), &run[header.len as usize..]);
    }
    offsets
}

/// `copied`, and then `len` bytes of an answer. Bytes are copied only where fillers come between them.
#[derive(Default)]
struct Run {
    copied: Vec<u8>,
    from: usize,
    len: usize,
}

impl Run {
    fn advance(&mut self, records: &Bytes) -> Bytes {
        self.from += self.len;
        records.slice(self.from - std::mem::take(&mut self.len)..self.from)
    }

    fn insert(&mut self, records: &Bytes, filler: &[u8]) {
        let before = self.advance(records);
        self.copied.extend_from_slice(&before);
        self.copied.extend_from_slice(filler);
    }

    fn take(&mut self, records: &Bytes) -> Bytes {
        if self.copied.is_empty() {
            return self.advance(records);
        }
        self.insert(records, &[]);
        std::mem::take(&mut self.copied).into()
    }
}

#[cfg(test)]
mod tests {
    use highwater_shards::batch::{BatchBuilder, filler, put_patched};
    use highwater_shards::ids::{NodeId, PartitionIndex, Producer, ProducerEpoch, ProducerId};
    use highwater_shards::transaction::Outcome;

    use super::*;
    use crate::Peer;

    /// A batch of two records.
    fn batch(base: u64, value: &[u8]) -> Bytes {
        let built = BatchBuilder::new().record(5, None, Some(value)).record(5, None, Some(b"")).build();
        let mut stored = bytes::BytesMut::new();
        put_patched(&mut stored, &built, Offset(base), LeaderEpoch(3));
        stored.freeze()
    }

    fn appends(answer: &[Bytes], next: u64, last: Option<Bytes>) -> Result<Appends, Trouble> {
        appends_with(answer, next, last, Vec::new())
    }

    fn appends_with(
        answer: &[Bytes],
        next: u64,
        last: Option<Bytes>,
        aborts: Vec<Bytes>,
    ) -> Result<Appends, Trouble> {
        let place = Place {
            topic: "t".into(),
            index: PartitionIndex(0),
            leader: Peer::Node(NodeId(1)),
            epoch: LeaderEpoch(3),
        };
        let records = Bytes::from(answer.concat());
        let batches = split(&place, records.clone(), Offset(1 << 60))?;
        Appends::of(&place, &records, &batches, Offset(next), last.as_ref().and_then(Fingerprint::of), aborts)
    }

    #[test]
    fn known_and_incomplete_batches_are_left_out_and_gaps_are_filled() {
        let answer = [batch(0, b"a"), batch(2, b"b"), batch(7, b"c"), batch(9, b"d").slice(..70)];
        let got = appends(&answer, 2, Some(batch(0, b"a"))).unwrap();
        let wanted = [batch(2, b"b"), filler(Offset(4), 3, LeaderEpoch(0)), batch(7, b"c")].concat();
        assert_eq!(got.runs, [(wanted.into(), Offset(9))]);
        assert_eq!((got.thinned_at, got.highest_epoch), (Some(Offset(4)), Some(LeaderEpoch(3))));
    }

    #[test]
    fn an_empty_batch_is_cut_to_where_the_copy_ends() {
        let large = batch(9, &[0; APPEND_BYTES]);
        let got =
            appends(&[filler(Offset(0), 9, LeaderEpoch(1)), large.clone(), batch(11, b"")], 4, None).unwrap();
        let first = [filler(Offset(4), 5, LeaderEpoch(0)), large].concat();
        assert_eq!(got.runs, [(first.into(), Offset(11)), (batch(11, b""), Offset(13))]);
    }

    #[test]
    fn aborts_take_offsets_without_records_or_the_copy_fails() {
        let marker = TxnMarker { outcome: Outcome::Abort, coordinator_epoch: LeaderEpoch(0) };
        let abort = |id| marker.batch(Producer { id: ProducerId(id), epoch: ProducerEpoch(0) }, 5);
        let placed = |id, base| {
            let mut placed = BytesMut::new();
            put_patched(&mut placed, &abort(id), Offset(base), LeaderEpoch(0));
            placed.freeze()
        };
        let answer = [batch(2, b"a"), filler(Offset(5), 2, LeaderEpoch(1)), batch(7, b"b")];
        let got = appends_with(&answer, 2, None, vec![abort(1), abort(2)]).unwrap();
        let wanted = [
            batch(2, b"a"),
            placed(2, 4),
            placed(1, 5),
            filler(Offset(6), 1, LeaderEpoch(0)),
            batch(7, b"b"),
        ];
        assert_eq!(got.runs, [(wanted.concat().into(), Offset(9))]);
        assert!(matches!(
            appends_with(&answer, 2, None, (1..5).map(abort).collect()),
            Err(Trouble::Lasting(_))
        ));
    }

    #[test]
    fn a_producer_id_without_an_epoch_is_cleared() {
        let (plain, mut odd) = (batch(2, b"b"), Vec::new());
        let BatchHeader { attributes, base_timestamp_ms, max_timestamp_ms, records, .. } =
            batch::parse_header(&plain).unwrap();
        let (mut head, body) = (plain[..HEADER_BYTES].to_vec(), &plain[HEADER_BYTES..]);
        head[PRODUCER_AT][..8].fill(1);
        batch::put_rebuilt(
            &mut odd,
            &head,
            RebuiltBatch { attributes, base_timestamp_ms, max_timestamp_ms, records, body },
        );
        let got = appends(&[batch(0, b"a"), odd.into(), batch(4, b"c")], 0, None).unwrap();
        assert_eq!(got.runs, [([batch(0, b"a"), plain, batch(4, b"c")].concat().into(), Offset(6))]);
    }

    #[test]
    fn another_history_or_format_lasts_and_garbage_passes() {
        let changed = |at: usize, to: u8| {
            let mut bytes = batch(0, b"a").to_vec();
            bytes[at] = to;
            Bytes::from(bytes)
        };
        for (answer, next, last) in
            [(batch(0, b"a"), 1, None), (batch(0, b"a"), 2, Some(batch(0, b"b"))), (changed(16, 1), 0, None)]
        {
            assert!(matches!(appends(&[answer], next, last), Err(Trouble::Lasting(_))));
        }
        for answer in [changed(0, 0x80), changed(1, 1), changed(15, 4), changed(65, 9), vec![0; 99].into()] {
            assert!(matches!(appends(&[answer], 0, None), Err(Trouble::Passing(_))));
        }
    }
}
