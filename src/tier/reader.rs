//! Does the jobs that shards pass on: reads and searches of a history, and the deletion of its first records.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use highwater_metadata::tiers::{Change, Extent, Folder, Span};
use highwater_shards::batch;
use highwater_shards::ids::{LeaderEpoch, Offset, PartitionId};
use highwater_shards::mail::tier::Job;
use highwater_shards::mail::{Answer, EpochEnd, Located, PartitionError, ReadEnds, ReadError, ReadOut};
use highwater_shards::transaction::Aborted;
use serde::de::DeserializeOwned;

use crate::format::{self, INDEX, Index, PAGE, batches, object_name};
use crate::watch::Work;
use crate::{Fault, Tier, World};

/// A fetch is answered as a whole, so this is how long a slow bucket can hold up a consumer's other partitions. The
/// download goes on, and the consumer asks again.
const READ_WAIT: Duration = Duration::from_secs(1);
const OTHER_WAIT: Duration = Duration::from_secs(10);
/// The most chunks that are downloaded ahead of a reader.
const AHEAD_CHUNKS: usize = 6;
/// A smaller answer is copied, so that it does not keep a whole chunk in memory while it waits for its client.
const COPIED_BYTES_MAX: usize = 256 * 1024;

/// A span of batches that [`Tier::seek`] has found.
struct Leaf {
    folder: Folder,
    span: Span,
    index: Index,
    /// The leader epoch of the batch before it.
    epoch_before: Option<LeaderEpoch>,
}

impl<W: World> Tier<W> {
    /// Returns the answer for the client. It always comes in bounded time.
    pub async fn answer(self: Rc<Self>, partition: PartitionId, job: Job) -> Answer {
        let wait = if matches!(job, Job::Read { .. }) { READ_WAIT } else { OTHER_WAIT };
        match self.within(wait, self.try_job(partition, &job)).await {
            Some(Ok(answer)) => answer,
            Some(Err(fault)) if !matches!(job, Job::Delete { .. }) => {
                let image = self.world.image();
                let topic = image.topic_by_id(partition.topic).map_or("a deleted topic", |topic| &topic.name);
                let at = if let Job::Read { from, .. } = job {
                    format!(" at offset {from}")
                } else {
                    String::new()
                };
                self.note(
                    Work::Read,
                    Err(format!("{topic}/{} cannot be read{at}: {fault}", partition.index)),
                );
                job.failed()
            }
            _ => job.late(),
        }
    }

    async fn try_job(self: &Rc<Self>, partition: PartitionId, job: &Job) -> Result<Answer, Fault> {
        match *job {
            Job::Read { from, ref ends, .. } => {
                let read = self.read(partition, job).await;
                // Retention may have deleted the object meanwhile.
                Ok(match (self.start_of(partition), read) {
                    (log_start, _) if from < log_start => {
                        let ends =
                            Some(ReadEnds { high_watermark: ends.high_watermark.max(log_start), log_start });
                        Answer::Read(Err(ReadError { error: PartitionError::OffsetOutOfRange, ends }))
                    }
                    (_, read) => read?.map_or_else(|| job.late(), |out| Answer::Read(Ok(out))),
                })
            }
            Job::Search { at_ms, below, local } => {
                let found = self.search(partition, at_ms).await?.filter(|found| found.offset < below);
                Ok(Answer::Located(found.map_or(local, |found| Ok(Some(found)))))
            }
            Job::EpochEnd { local } => {
                Ok(Answer::EpochEnd(Ok(Some(self.epoch_end(partition, local).await?))))
            }
            Job::Delete { before } => {
                let Some(folder) =
                    self.world.image().tiers.shelves.get(&partition.topic).map(|shelf| shelf.folder)
                else {
                    return Ok(job.failed());
                };
                let starts = vec![(partition.index, before)];
                self.world
                    .propose(Change::Trim { topic: partition.topic, folder, controller: None, starts })
                    .await?;
                Ok(Answer::Deleted(Ok(before)))
            }
        }
    }

    fn start_of(&self, partition: PartitionId) -> Offset {
        self.world.image().history(partition).map_or(Offset::ZERO, |(_, history)| history.start)
    }

    pub(crate) async fn page(self: &Rc<Self>, folder: Folder, page: Extent) -> Result<Vec<Span>, Fault> {
        self.decoded(PAGE, folder, page).await
    }

    async fn decoded<T: DeserializeOwned>(
        self: &Rc<Self>,
        schema: highwater_metadata::envelope::Schema,
        folder: Folder,
        extent: Extent,
    ) -> Result<T, Fault> {
        format::open(schema, &object_name(folder, extent.object), &self.load(folder, extent).await?)
    }

    /// Finds the first span of batches that ends after `from` and is `wanted`. A page is wanted if any of its spans is.
    async fn seek(
        self: &Rc<Self>,
        partition: PartitionId,
        from: Offset,
        wanted: impl Fn(&Span) -> bool,
    ) -> Result<Option<Leaf>, Fault> {
        let image = self.world.image();
        let Some((folder, history)) = image.history(partition) else { return Ok(None) };
        let (mut ahead, mut epoch_before) = (Vec::from_iter(history.spans.iter().rev().copied()), None);
        drop(image);
        while let Some(span) = ahead.pop() {
            if span.end <= from || !wanted(&span) {
                epoch_before = Some(span.epochs.1);
            } else if span.level > 0 {
                ahead.extend(self.page(folder, span.extent).await?.into_iter().rev());
            } else {
                let index = self.decoded(INDEX, folder, span.extent).await?;
                return Ok(Some(Leaf { folder, span, index, epoch_before }));
            }
        }
        Ok(None)
    }

    /// Returns batches of one chunk, or `None` if the history does not reach the offset.
    async fn read(self: &Rc<Self>, partition: PartitionId, job: &Job) -> Result<Option<ReadOut>, Fault> {
        let Job::Read { from, bytes_max, first_whole, is_committed, ref ends } = *job else {
            return Ok(None);
        };
        let Some(Leaf { folder, span, index, .. }) = self.seek(partition, from, |_| true).await? else {
            return Ok(None);
        };
        let Some((chunk, extent)) = index.placed(&span).find(|(chunk, _)| chunk.end > from) else {
            return Ok(None);
        };
        let bytes = self.load(folder, extent).await?;
        let below = ends.first_unstable.filter(|_| is_committed).unwrap_or(ends.high_watermark);
        let (mut taken, mut size, mut end) = (Vec::new(), 0, from);
        for (_, offsets, batch) in batches(&bytes).skip_while(|(_, offsets, _)| offsets.end <= from) {
            let is_owed = taken.is_empty() && first_whole;
            if !is_owed && (size + batch.len() > bytes_max || offsets.start >= below) {
                break;
            }
            taken.push(batch);
            (size, end) = (size + batch.len(), offsets.end);
        }
        let own = |batch: &&[u8]| {
            if size < COPIED_BYTES_MAX { Bytes::copy_from_slice(batch) } else { bytes.slice_ref(batch) }
        };
        // One whose marker lies before the records would hide the producer's next transaction.
        let among =
            index.aborted.iter().filter(|&&(_, first, last)| is_committed && from < last && first < end);
        let mut aborted = Vec::from_iter(among.map(|&(producer, first, _)| Aborted { first, producer }));
        aborted.sort_unstable();
        // A reader who takes little of a large chunk, like the admin page, may want no more.
        if end == chunk.end || size >= COPIED_BYTES_MAX {
            let (tier, next) = (Rc::clone(self), chunk.end);
            self.world.spawn(Box::pin(async move { _ = tier.read_ahead(partition, next).await }));
        }
        self.note(Work::Read, Ok(()));
        Ok(Some(ReadOut { records: taken.iter().map(own).collect(), aborted, ..ends.clone() }))
    }

    async fn read_ahead(self: &Rc<Self>, partition: PartitionId, mut from: Offset) -> Option<()> {
        let (mut chunks, mut bytes) = (0, 0);
        loop {
            let Leaf { folder, span, index, .. } = self.seek(partition, from, |_| true).await.ok()??;
            for (_, extent) in index.placed(&span).filter(|(chunk, _)| chunk.end > from) {
                (chunks, bytes) = (chunks + 1, bytes + u64::from(extent.len));
                if chunks > AHEAD_CHUNKS || bytes > self.settings.cache_bytes / 4 {
                    return None;
                }
                drop(self.begin_load(folder, extent, self.settings.cache_bytes / 2)?);
            }
            from = span.end;
        }
    }

    async fn search(self: &Rc<Self>, partition: PartitionId, at_ms: i64) -> Result<Option<Located>, Fault> {
        let mut from = self.start_of(partition);
        while let Some(Leaf { folder, span, index, .. }) =
            self.seek(partition, from, |span| span.newest_ms >= at_ms).await?
        {
            for (_, extent) in
                index.placed(&span).filter(|(chunk, _)| chunk.end > from && chunk.newest_ms >= at_ms)
            {
                let bytes = self.load(folder, extent).await?;
                for (header, _, batch) in batches(&bytes).filter(|(_, offsets, _)| offsets.end > from) {
                    if let Some(found) = batch::first_at_or_after(&header, batch, from, at_ms) {
                        let leader_epoch = LeaderEpoch::from_wire(header.leader_epoch);
                        return Ok(Some(Located {
                            offset: found.offset,
                            timestamp_ms: Some(found.timestamp_ms),
                            leader_epoch,
                        }));
                    }
                }
            }
            from = span.end;
        }
        Ok(None)
    }

    async fn epoch_end(self: &Rc<Self>, partition: PartitionId, local: EpochEnd) -> Result<EpochEnd, Fault> {
        let (asked, start) = (local.epoch, self.start_of(partition));
        let Some(Leaf { index, epoch_before, .. }) =
            self.seek(partition, start, |span| span.epochs.1 > asked).await?
        else {
            let last = self.world.image().tiered(partition).and_then(|tiered| tiered.last_epoch);
            return Ok(EpochEnd { epoch: last.map_or(asked, |last| last.min(asked)), ..local });
        };
        let next = index.epochs.partition_point(|(epoch, _)| *epoch <= asked);
        let epoch = index.epochs[..next]
            .last()
            .map(|(epoch, _)| *epoch)
            .or(epoch_before)
            .map_or(asked, |epoch| epoch.min(asked));
        Ok(EpochEnd { epoch, end: index.epochs.get(next).map_or(local.end, |(_, first)| start.max(*first)) })
    }
}
