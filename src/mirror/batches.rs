//! Checks the batches that a fetch has returned for one partition, and prepares them for its log.

use bytes::Bytes;
use highwater_shards::batch::{self, BatchError, BatchHeader, FILLER_OFFSETS_MAX, PREFIX_BYTES};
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

/// A batch whose checksum is right.
pub struct Batch {
    header: BatchHeader,
    pub base: Offset,
    end: Offset,
    bytes: Bytes,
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
        let header = match batch::parse_header(&bytes) {
            Ok(header) if batch::check_crc(&bytes) => header,
            // The batches before it are copied first.
            _ if batches.len() > 1 => break,
            Err(BatchError::UnsupportedFormat(format)) if len >= OLD_MESSAGE_BYTES_MIN => {
                return Err(Trouble::Lasting(format!(
                    "{place} has messages of format {format}, from before Kafka 0.11"
                )));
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
        batches.push(Batch { header, base, end: base.plus(header.offsets()), bytes });
    }
    Ok(batches)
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
    pub(crate) fn of(
        place: &Place,
        records: &Bytes,
        batches: &[Batch],
        mut next: Offset,
        last: Option<Fingerprint>,
    ) -> Result<Self, Trouble> {
        let (mut this, mut run, first) = (Self::default(), Run::default(), next);
        for Batch { header, base, end, bytes } in batches {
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
            let gap_end = if is_known { *end } else { *base };
            while next < gap_end {
                let offsets = (gap_end.0 - next.0).min(FILLER_OFFSETS_MAX);
                run.insert(records, &batch::filler(next, offsets, LeaderEpoch(0)));
                next = next.plus(offsets);
            }
            *if is_known { &mut run.from } else { &mut run.len } += bytes.len();
            next = *end;
            if run.copied.len() + run.len >= APPEND_BYTES {
                this.runs.push((run.take(records), next));
            }
        }
        this.runs.extend(Some((run.take(records), next)).filter(|(bytes, _)| !bytes.is_empty()));
        Ok(this)
    }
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
    use highwater_shards::ids::{NodeId, PartitionIndex};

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
        let place = Place {
            topic: "t".into(),
            index: PartitionIndex(0),
            leader: Peer::Node(NodeId(1)),
            epoch: LeaderEpoch(3),
        };
        let records = Bytes::from(answer.concat());
        let batches = split(&place, records.clone(), Offset(1 << 60))?;
        Appends::of(&place, &records, &batches, Offset(next), last.as_ref().and_then(Fingerprint::of))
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
