//! Does the jobs that shards pass on: reads and searches of a history, and the deletion of its first records.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use highwater_metadata::tiers::{Change, Span};
use highwater_shards::batch;
use highwater_shards::ids::{LeaderEpoch, Offset, PartitionId};
use highwater_shards::mail::tier::TierJob;
use highwater_shards::mail::{Answer, EpochEnd, Located, PartitionError, ReadEnds, ReadError, ReadOut};
use highwater_shards::sort;
use highwater_shards::time::Instant;
use highwater_shards::transaction::Aborted;

use crate::cache::{IDLE_TIME, RUN_BYTES_MAX, bytes_of, run_of};
use crate::format::{INDEX, SpanIndex, batches};
use crate::monitor::TierActivity;
use crate::repair::cause;
use crate::spans::{PartitionSpan, SpanSource, SpanWalk};
use crate::{Fault, Tier, World};

/// A fetch is answered as a whole, so this is how long a slow bucket can hold up a consumer's other partitions. The
/// download goes on, and the consumer asks again.
const READ_WAIT: Duration = Duration::from_secs(1);
const OTHER_WAIT: Duration = Duration::from_secs(10);
/// The most requests that are sent ahead of a reader.
const AHEAD_RUNS: u64 = 6;
/// The most bytes in one of them. Nobody waits for it yet, and a store spends less on few large requests.
const AHEAD_RUN_BYTES_MAX: u64 = 16 << 20;
/// A smaller answer is copied, so that it does not keep a whole download in memory while it waits for its client.
const COPIED_BYTES_MAX: usize = 256 * 1024;

/// The partitions that were read in this period and in the one before. They share the room for reading ahead.
#[derive(Default)]
pub(crate) struct RecentlyReadPartitions {
    current: BTreeSet<PartitionId>,
    before: usize,
    since: Instant,
}

impl RecentlyReadPartitions {
    fn add(&mut self, partition: PartitionId, now: Instant) {
        if now >= self.since + IDLE_TIME {
            let before = if now < self.since + 2 * IDLE_TIME { self.current.len() } else { 0 };
            *self = Self { current: BTreeSet::new(), before, since: now };
        }
        self.current.insert(partition);
    }

    fn count(&self) -> u64 {
        self.current.len().max(self.before).max(1) as u64
    }
}

impl<W: World> Tier<W> {
    /// Returns the answer for the client. It always comes in bounded time.
    pub async fn answer(self: Rc<Self>, partition: PartitionId, job: TierJob) -> Answer {
        let wait = if matches!(job, TierJob::Read { .. }) { READ_WAIT } else { OTHER_WAIT };
        match self.within(wait, self.try_job(partition, &job)).await {
            Some(Ok(answer)) => answer,
            Some(Err(fault)) if !matches!(job, TierJob::Delete { .. }) => {
                self.note_unread(partition, &job, &fault.to_string());
                job.failed()
            }
            _ => job.late(),
        }
    }

    fn note_unread(&self, partition: PartitionId, job: &TierJob, why: &str) {
        let image = self.world.image();
        let topic = image.topic_by_id(partition.topic).map_or("a deleted topic", |topic| &topic.name);
        let at =
            if let TierJob::Read { from, .. } = job { format!(" at offset {from}") } else { String::new() };
        self.note(TierActivity::Read, Err(format!("{topic}/{} cannot be read{at}: {why}", partition.index)));
    }

    async fn try_job(self: &Rc<Self>, partition: PartitionId, job: &TierJob) -> Result<Answer, Fault> {
        match *job {
            TierJob::Read { from, ref ends, .. } => {
                let read = self.read(partition, from, job).await;
                // Retention may have deleted the object meanwhile.
                Ok(match (self.start_of(partition), read) {
                    (log_start, _) if from < log_start => {
                        let ends =
                            Some(ReadEnds { high_watermark: ends.high_watermark.max(log_start), log_start });
                        Answer::Read(Err(ReadError { error: PartitionError::OffsetOutOfRange, ends }))
                    }
                    (_, read) => read?,
                })
            }
            TierJob::Search { at_ms, below, local } => {
                let found = self.search(partition, at_ms).await?.filter(|found| found.offset < below);
                Ok(Answer::Located(found.map_or(local, |found| Ok(Some(found)))))
            }
            TierJob::EpochEnd { local } => {
                Ok(Answer::EpochEnd(Ok(Some(self.epoch_end(partition, local).await?))))
            }
            TierJob::Delete { before } => {
                let Some(folder) = self
                    .world
                    .image()
                    .tiers
                    .shelves
                    .get(&partition.topic)
                    .map(|tiered_topic| tiered_topic.folder)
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

    /// Finds the first span of batches that ends after `from` and is `wanted`, and the leader epoch before it.
    async fn seek(
        self: &Rc<Self>,
        partition: PartitionId,
        from: Offset,
        wanted: impl Fn(&Span) -> bool,
    ) -> Result<Option<(PartitionSpan, Option<LeaderEpoch>)>, Fault> {
        let walk = self
            .world
            .image()
            .history(partition)
            .map(|(folder, of)| SpanWalk::new(folder, partition.index, of));
        let Some(mut walk) = walk else { return Ok(None) };
        while let Some(place) = walk.next(self, |span| span.end > from && wanted(span)).await? {
            if place.span.level == 0 {
                return Ok(Some((place, walk.skipped.map(|span| span.epochs.1))));
            }
        }
        Ok(None)
    }

    async fn read(
        self: &Rc<Self>,
        partition: PartitionId,
        from: Offset,
        job: &TierJob,
    ) -> Result<Answer, Fault> {
        self.readers.borrow_mut().add(partition, self.world.now());
        if let TierJob::Read { bytes_max: 0, first_whole: false, ends, .. } = job {
            return Ok(Answer::Read(Ok(ends.clone())));
        }
        let Some((place, _)) = self.seek(partition, from, |_| true).await? else { return Ok(job.late()) };
        let read = async |source: &SpanSource| {
            let index: SpanIndex = self.decoded(INDEX, source).await?;
            if index.find(from) == index.chunks.len() {
                return Err(Fault::Damaged(source.name.to_string()));
            }
            self.take(partition, source, &index, job).await
        };
        match self.on_any_source(place, from, read).await {
            Err(loss) if loss.is_loss() && from >= self.start_of(partition) => {
                self.note_unread(partition, job, &cause(place, &loss));
                // Clients report a loss and retry a failure, so it is a loss only once no replica could repair it.
                let error = match self.known_hole(place, from) {
                    Some((from, to)) => PartitionError::Damaged { from, to: Some(to) },
                    None => PartitionError::StorageFailed,
                };
                Ok(Answer::Read(Err(error.into())))
            }
            read => read,
        }
    }

    fn known_hole(&self, place: PartitionSpan, at: Offset) -> Option<(Offset, Offset)> {
        let monitor = self.monitor.borrow();
        let hole = monitor
            .suspects
            .get(&place.key())?
            .1
            .iter()
            .find(|hole| (hole.first..=hole.last).contains(&at.0))?;
        Some((Offset(hole.first), Offset(hole.last + 1)))
    }

    /// Answers with the batches of as many whole chunks as fit, or else with some of one.
    async fn take(
        self: &Rc<Self>,
        partition: PartitionId,
        SpanSource { name, span }: &SpanSource,
        index: &SpanIndex,
        job: &TierJob,
    ) -> Result<Answer, Fault> {
        let TierJob::Read { from, bytes_max, first_whole, is_committed, ref ends } = *job else {
            return Ok(job.late());
        };
        let (first, all) = (index.find(from), index.extents(span));
        let extents =
            run_of(&all[first..], (bytes_max as u64).min(RUN_BYTES_MAX).min(self.settings.cache_bytes / 4));
        // The rest of a chunk that does not fit must wait in the cache, so the fetch goes on without it until there is room.
        if !first_whole && bytes_of(extents) > bytes_max as u64 && !self.cache.borrow().has(name, extents[0])
        {
            self.prefetch(name, extents);
            return Ok(Answer::Read(Ok(ends.clone())));
        }
        let below = ends.first_unstable.filter(|_| is_committed).unwrap_or(ends.high_watermark);
        let (mut taken, mut size, mut end) = (Vec::new(), 0, from);
        'chunks: for (at, extent) in extents.iter().enumerate() {
            let bytes = match self.load(name, &extents[at..]).await {
                Err(_) if at > 0 => break,
                bytes => bytes?,
            };
            for (_, offsets, batch) in batches(&bytes).skip_while(|(_, offsets, _)| offsets.end <= from) {
                let is_owed = taken.is_empty() && first_whole;
                if !is_owed && (size + batch.len() > bytes_max || offsets.start >= below) {
                    break 'chunks;
                }
                taken.push(bytes.slice_ref(batch));
                (size, end) = (size + batch.len(), offsets.end);
            }
            self.cache.borrow_mut().finish(name, *extent, self.world.now());
            // The reader would pass over the batches that could not be parsed.
            if end != index.chunks[first + at].end {
                return Err(Fault::Damaged(name.to_string()));
            }
        }
        if size < COPIED_BYTES_MAX {
            taken.iter_mut().for_each(|batch| *batch = Bytes::copy_from_slice(batch));
        }
        // One whose marker lies before the records would hide the producer's next transaction.
        let among =
            index.aborted.iter().filter(|&&(_, first, last)| is_committed && from < last && first < end);
        let mut aborted = Vec::from_iter(among.map(|&(producer, first, _)| Aborted { first, producer }));
        sort::by(&mut aborted, Ord::cmp);
        // A reader who takes little, like the admin page, may want no more.
        if end >= index.chunks[first].end || size >= COPIED_BYTES_MAX {
            let tier = Rc::clone(self);
            self.world.spawn(Box::pin(async move { _ = tier.read_ahead(partition, end).await }));
        }
        self.note(TierActivity::Read, Ok(()));
        Ok(Answer::Read(Ok(ReadOut { records: taken, aborted, ..ends.clone() })))
    }

    async fn read_ahead(self: &Rc<Self>, partition: PartitionId, mut from: Offset) -> Option<()> {
        let share = self.settings.cache_bytes / 2 / self.readers.borrow().count();
        let run_bytes = (share / 2).min(RUN_BYTES_MAX).max((share / 4).min(AHEAD_RUN_BYTES_MAX));
        let mut left = share.min(AHEAD_RUNS * run_bytes);
        for _ in 0..AHEAD_RUNS {
            let source = self.seek(partition, from, |_| true).await.ok()??.0.original();
            let index: SpanIndex = self.decoded(INDEX, &source).await.ok()?;
            let extents = index.extents(&source.span);
            for at in index.find(from)..extents.len() {
                let run = run_of(&extents[at..], run_bytes);
                let is_cached = self.cache.borrow().has(&source.name, run[0]);
                if !(is_cached || (bytes_of(run) <= left && self.prefetch(&source.name, run))) {
                    return None;
                }
                left = left.checked_sub(run[0].len.into())?;
            }
            from = source.span.end;
        }
        None
    }

    async fn search(self: &Rc<Self>, partition: PartitionId, at_ms: i64) -> Result<Option<Located>, Fault> {
        let mut from = self.start_of(partition);
        while let Some((place, _)) = self.seek(partition, from, |span| span.newest_ms >= at_ms).await? {
            from = from.max(place.span.base);
            let search = async |source: &SpanSource| self.search_chunk(source, from, at_ms).await;
            match self.on_any_source(place, from, search).await? {
                ControlFlow::Break(found) => return Ok(Some(found)),
                ControlFlow::Continue(next) => from = next,
            }
        }
        Ok(None)
    }

    /// Searches the chunk that holds `from`, or says where to go on.
    async fn search_chunk(
        self: &Rc<Self>,
        source: &SpanSource,
        from: Offset,
        at_ms: i64,
    ) -> Result<ControlFlow<Located, Offset>, Fault> {
        let index: SpanIndex = self.decoded(INDEX, source).await?;
        let Some(at) = (index.find(from)..index.chunks.len()).find(|at| index.chunks[*at].newest_ms >= at_ms)
        else {
            return Ok(ControlFlow::Continue(source.span.end));
        };
        let (offsets, extent) = (index.offsets(&source.span, at), index.extents(&source.span)[at]);
        if from < offsets.start {
            return Ok(ControlFlow::Continue(offsets.start));
        }
        let bytes = self.load(&source.name, &[extent]).await?;
        self.cache.borrow_mut().finish(&source.name, extent, self.world.now());
        for (header, _, batch) in batches(&bytes).filter(|(_, offsets, _)| offsets.end > from) {
            if let Some(found) = batch::first_at_or_after(&header, batch, from, at_ms) {
                let (timestamp_ms, leader_epoch) =
                    (Some(found.timestamp_ms), LeaderEpoch::from_wire(header.leader_epoch));
                return Ok(ControlFlow::Break(Located { offset: found.offset, timestamp_ms, leader_epoch }));
            }
        }
        Ok(ControlFlow::Continue(offsets.end))
    }

    async fn epoch_end(self: &Rc<Self>, partition: PartitionId, local: EpochEnd) -> Result<EpochEnd, Fault> {
        let (asked, start) = (local.epoch, self.start_of(partition));
        let Some((place, epoch_before)) = self.seek(partition, start, |span| span.epochs.1 > asked).await?
        else {
            let last = self.world.image().tiered(partition).and_then(|tiered| tiered.last_epoch);
            return Ok(EpochEnd { epoch: last.map_or(asked, |last| last.min(asked)), ..local });
        };
        let Span { base, end, epochs: (first, last), .. } = place.span;
        let index = match self.decoded::<SpanIndex>(INDEX, &place.original()).await {
            // The latest end that is possible lets no consumer think that its records were truncated.
            Err(fault) if fault.is_loss() => {
                SpanIndex { epochs: vec![(first, base), (last, end)], ..SpanIndex::default() }
            }
            index => index?,
        };
        let next = index.epochs.partition_point(|(epoch, _)| *epoch <= asked);
        let epoch = index.epochs[..next]
            .last()
            .map(|(epoch, _)| *epoch)
            .or(epoch_before)
            .map_or(asked, |epoch| epoch.min(asked));
        Ok(EpochEnd {
            epoch,
            end: index.epochs.get(next).map_or(local.end, |(_, first)| start.max(end.min(*first))),
        })
    }
}
