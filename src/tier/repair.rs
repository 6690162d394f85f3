//! Finds the holes of one span, and fills them with patches: from a replica's disk, or with fillers that give them up.

use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use highwater_metadata::tiers::Span;
use highwater_shards::batch::{FILLER_OFFSETS_MAX, check_crc, filler};
use highwater_shards::ids::{NodeId, Offset, PartitionId};

use crate::cache::{RUN_BYTES_MAX, run_of};
use crate::chain::is_gap;
use crate::format::{self, INDEX, ObjectWriter, SpanIndex, batches, folder_name, patch_folder};
use crate::objects::unless_lost;
use crate::spans::{PartitionSpan, SpanSource};
use crate::{Fault, Tier, World};

/// The largest hole that is given up, whose fillers take half a MiB. A million records a second need 200 days for it.
const GIVEN_UP_OFFSETS_MAX: u64 = 8192 * FILLER_OFFSETS_MAX;

pub(crate) type OffsetRanges = Vec<Range<Offset>>;

fn without(ranges: OffsetRanges, sound: &Range<Offset>) -> OffsetRanges {
    let rests = |of: Range<Offset>| [of.start..of.end.min(sound.start), of.start.max(sound.end)..of.end];
    ranges.into_iter().flat_map(rests).filter(|rest| !rest.is_empty()).collect()
}

/// Returns the batches of a replica that end within `wanted`, or `None` if any is damaged or out of order.
fn checked_batches(records: &[Bytes], wanted: Range<Offset>) -> Option<Vec<Bytes>> {
    let (mut within, mut end, mut checked_bytes) = (Vec::new(), Offset::ZERO, 0);
    for bytes in records {
        for (_, offsets, batch) in batches(bytes) {
            if offsets.start < end || !check_crc(batch) {
                return None;
            }
            (end, checked_bytes) = (offsets.end, checked_bytes + batch.len());
            within.extend((wanted.start < end && end <= wanted.end).then(|| bytes.slice_ref(batch)));
        }
    }
    (checked_bytes == records.iter().map(Bytes::len).sum::<usize>()).then_some(within)
}

/// Says in words what has happened to a span's object.
pub(crate) fn cause(place: PartitionSpan, loss: &Fault) -> String {
    if is_gap(&place.span) { "no object holds them".into() } else { loss.to_string() }
}

impl<W: World> Tier<W> {
    /// Downloads a span past the cache. Returns the offsets from `start` on that neither its object nor a patch holds,
    /// and the cause.
    pub(crate) async fn holes(
        &self,
        place: PartitionSpan,
        start: Offset,
    ) -> Result<(OffsetRanges, String), Fault> {
        let all = Some(place.span.base.max(start)..place.span.end).filter(|all| !all.is_empty());
        let (mut holes, original) = (Vec::from_iter(all), place.original());
        let loss = match self.subtract_readable(&original, &mut holes).await {
            Err(fault) if fault.is_loss() => fault,
            result => result.map(|()| Fault::Damaged(original.name.to_string()))?,
        };
        Ok((self.unpatched(place, holes).await?, cause(place, &loss)))
    }

    pub(crate) async fn unpatched(
        &self,
        place: PartitionSpan,
        mut ranges: OffsetRanges,
    ) -> Result<OffsetRanges, Fault> {
        if !ranges.is_empty() {
            for patch in self.patches(place).await? {
                unless_lost(self.subtract_readable(&patch, &mut ranges).await)?;
            }
        }
        Ok(ranges)
    }

    /// Removes from `holes` what can be read from a source.
    async fn subtract_readable(
        &self,
        SpanSource { name, span }: &SpanSource,
        holes: &mut OffsetRanges,
    ) -> Result<(), Fault> {
        let mut subtract = |sound| *holes = without(std::mem::take(holes), &sound);
        let head = self.download(name, &[span.extent]).await?;
        let Some(head) = head.get(&span.extent.at) else { return Ok(()) };
        if span.level > 0 {
            subtract(span.base..span.end);
            return Ok(());
        }
        let index: SpanIndex = format::open(INDEX, name, head)?;
        let (extents, mut done) = (index.extents(span), 0);
        while done < extents.len() {
            let run = run_of(&extents[done..], RUN_BYTES_MAX.min(self.settings.cache_bytes / 8));
            let sound = self.download(name, run).await?;
            for at in (done..done + run.len()).filter(|at| sound.contains_key(&extents[*at].at)) {
                subtract(index.offsets(span, at));
            }
            done += run.len();
        }
        Ok(())
    }

    /// Uploads a rebuilt page. One with gaps is not stored, because their objects may be put back.
    pub(crate) async fn patch_page(self: &Rc<Self>, place: PartitionSpan) -> Result<bool, Fault> {
        let (spans, mut writer) = (self.page(place).await?, self.writer(0));
        if spans.iter().any(is_gap) {
            return Ok(false);
        }
        writer.fold((place.index, place.span.epochs.1), &spans);
        writer.parts[0].span.level = place.span.level;
        self.put_patch(place, writer).await.map(|()| true)
    }

    /// Uploads the end of `hole` as far as a replica has it, and returns the offset at which that begins.
    pub(crate) async fn patch_from(
        &self,
        node: NodeId,
        partition: PartitionId,
        place: PartitionSpan,
        hole: Range<Offset>,
    ) -> Result<Offset, Fault> {
        let has =
            async |at| Ok::<_, Fault>(self.world.fetch(node, partition, Offset(at), 1).await?.is_some());
        // A log has all offsets from some start on, which lies in `low..=high`.
        let (mut low, mut high) = (hole.start.0, hole.end.0 - 1);
        if !has(high).await? {
            return Ok(hole.end);
        }
        while low < high {
            let middle = if low == hole.start.0 { low } else { low.midpoint(high) };
            (low, high) = if has(middle).await? { (low, middle) } else { (middle + 1, high) };
        }
        let (mut next, mut writer) = (Offset(low), self.writer(0));
        while next < hole.end {
            let Some(out) = self.world.fetch(node, partition, next, 1 << 20).await? else {
                return Ok(hole.end);
            };
            let within = checked_batches(&out.records, next..hole.end)
                .ok_or_else(|| Fault::Other(format!("it has sent damaged batches from offset {next}")))?;
            let Some(end) = writer.add(&within, &out.aborted) else { return Ok(hole.end) };
            next = end;
        }
        writer.close((place.index, place.span.epochs.1), Offset(low), place.span.aged_ms);
        self.put_patch(place, writer).await.map(|()| Offset(low))
    }

    /// Has readers pass over a hole.
    pub(crate) async fn give_up(&self, place: PartitionSpan, hole: Range<Offset>) -> Result<(), Fault> {
        if hole.end.0 - hole.start.0 > GIVEN_UP_OFFSETS_MAX {
            return Err(Fault::Other(format!(
                "offsets {} to {} of partition {} in {} are too many to give up, so an object or the manifest is probably \
                 damaged: put back sound copies, and restore into a new cluster",
                hole.start,
                hole.end.0 - 1,
                place.index,
                folder_name(place.folder)
            )));
        }
        let (Span { epochs: (epoch, _), aged_ms, .. }, mut writer) = (place.span, self.writer(0));
        for base in (hole.start.0..hole.end.0).step_by(FILLER_OFFSETS_MAX as usize) {
            writer.add(&[filler(Offset(base), (hole.end.0 - base).min(FILLER_OFFSETS_MAX), epoch)], &[]);
        }
        writer.close((place.index, epoch), hole.start, aged_ms);
        assert_eq!(writer.parts[0].span.end, hole.end, "the fillers give up the hole and no more");
        self.put_patch(place, writer).await
    }

    async fn put_patch(&self, place: PartitionSpan, writer: ObjectWriter) -> Result<(), Fault> {
        let folder = patch_folder(place.folder, place.span.extent.object, place.index);
        self.create(&format!("{folder}/patch-{:016x}", self.world.random()), writer.finish(None).0).await?;
        self.forget_patches(place);
        Ok(())
    }
}
