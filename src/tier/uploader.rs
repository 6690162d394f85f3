//! Uploads the stable records of the partitions that this node leads.
//!
//! An object holds partitions of one topic only, so that its records expire together and go with their topic. A *job*
//! uploads one object, or several in a row for a busy partition.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::{join_all, select};
use futures_util::stream::FuturesUnordered;
use highwater_metadata::image::Image;
use highwater_metadata::tiers::{Change, Folder, Garbage, ITEMS_MAX, Intent, Part};
use highwater_metadata::topic_config::is_copied;
use highwater_shards::ids::{Map, Offset, PartitionId, ProducerId, TopicId};
use highwater_shards::mail::tier::Backlog;
use highwater_shards::mail::{Answer, Op};
use highwater_shards::sort;
use highwater_shards::time::Instant;

use crate::format::{ObjectLabel, ObjectWriter, object_name};
use crate::monitor::TierActivity;
use crate::{Fault, REQUEST_TIME_MAX, Tier, World};

const SURVEY_EVERY: Duration = Duration::from_millis(250);
/// Objects that are not full are this far apart at least, because each request costs money.
const PARTIAL_UPLOAD_INTERVAL: Duration = Duration::from_millis(500);
/// A long upload asks this often whether the controller has aborted it.
const CONFIRM_EVERY: Duration = Duration::from_secs(60);
/// A shard reads this much in one turn.
const READ_BYTES: u32 = 256 * 1024;
/// A fetch takes several whole chunks, so that nothing has to be kept for the next one.
const CHUNK_BYTES_MAX: u64 = 128 * 1024;

struct UploadJob {
    topic: TopicId,
    folder: Folder,
    partitions: Vec<Backlog>,
    objects: usize,
    unread: Vec<PartitionId>,
}

#[derive(Default)]
struct UploadJobs {
    busy: BTreeSet<PartitionId>,
    /// Until when the partitions are left out that could not be read, so that they hold up no others.
    backoff_until: Map<PartitionId, Instant>,
    objects: usize,
    next_partial_upload_at: Instant,
    /// No job begins before this time after a fault, and then only one.
    paused_until: Option<Instant>,
}

impl UploadJobs {
    fn begin(&mut self, job: &UploadJob, objects_max: usize) {
        let is_busy = |of: &Backlog| self.busy.contains(&of.partition);
        assert!(!job.partitions.iter().any(is_busy), "one job at a time continues a history");
        assert!(self.objects + job.objects <= objects_max, "the objects in memory are bounded");
        self.busy.extend(job.partitions.iter().map(|of| of.partition));
        self.objects += job.objects;
    }

    fn end(&mut self, job: &UploadJob) {
        let is_busy = |of: &Backlog| self.busy.contains(&of.partition);
        assert!(job.partitions.iter().all(is_busy), "a job keeps its partitions until it ends");
        job.partitions.iter().for_each(|of| _ = self.busy.remove(&of.partition));
        self.objects -= job.objects;
        assert_eq!(self.objects == 0, self.busy.is_empty(), "each job has partitions and objects");
    }
}

impl<W: World> Tier<W> {
    pub(crate) async fn upload(self: &Rc<Self>) {
        let (nonces, mut jobs, mut running) =
            (RefCell::new(Vec::new()), UploadJobs::default(), FuturesUnordered::new());
        let (mut surveyed, mut abandoned_at) = (false, Instant::ZERO);
        loop {
            let is_used = !self.world.image().tiers.shelves.is_empty();
            // The first survey tells the shards where to send their jobs.
            let backlog = if is_used || !std::mem::replace(&mut surveyed, true) {
                self.world.survey().await
            } else {
                Vec::new()
            };
            self.watch_backlog(&backlog);
            jobs.backoff_until.retain(|_, until| self.world.now() < *until);
            while let Some(mut job) = self.next_job(&backlog, &mut jobs) {
                jobs.begin(&job, self.settings.uploads_max);
                let nonces = &nonces;
                running.push(async move { (self.run_job(&mut job, nonces).await, job) });
            }
            if self.is_current.get() && self.world.now() >= abandoned_at + self.retry_time() {
                abandoned_at = self.world.now();
                self.abandon_stale(&backlog, &nonces.borrow());
            }
            if running.is_empty() {
                self.world.sleep(SURVEY_EVERY).await;
            } else if let Some(Some((result, job))) = self.within(SURVEY_EVERY, running.next()).await {
                jobs.end(&job);
                jobs.backoff_until.extend(
                    job.unread.iter().map(|partition| (*partition, self.world.now() + self.retry_time())),
                );
                jobs.paused_until = result.is_err().then(|| self.world.now() + self.retry_time());
                self.note(TierActivity::Upload, result.map_err(|fault| format!("uploads fail: {fault}")));
            }
        }
    }

    /// Gives up the uploads that this node has forgotten, and histories that the local log no longer continues because
    /// nothing is copied.
    fn abandon_stale(self: &Rc<Self>, backlog: &[Backlog], nonces: &[u64]) {
        let image = self.world.image();
        let strays = image
            .tiers
            .intents
            .iter()
            .filter(|(_, of)| of.node == self.settings.node && !nonces.contains(&of.nonce));
        let mut changes = Vec::from_iter(strays.map(|(object, _)| Change::Abandon(*object)));
        for &Backlog { partition, from, .. } in backlog.iter().filter(|of| of.leads.is_some()) {
            if let Some((folder, history)) = image.history(partition)
                && (history.start..from).contains(&history.end())
                && !history.spans.is_empty()
                && image.topic_by_id(partition.topic).is_some_and(|topic| !is_copied(topic))
            {
                changes.push(Change::Trim {
                    topic: partition.topic,
                    folder,
                    controller: None,
                    starts: vec![(partition.index, from)],
                });
            }
        }
        for change in changes.into_iter().take(32) {
            let tier = Rc::clone(self);
            self.world.spawn(Box::pin(async move { _ = tier.world.propose(change).await }));
        }
    }

    /// Chooses what to upload next: a full object, or else the topic that has waited longest.
    fn next_job(&self, backlog: &[Backlog], jobs: &mut UploadJobs) -> Option<UploadJob> {
        let (now, image, full) = (self.world.now(), self.world.image(), self.settings.object_bytes);
        let room = if jobs.paused_until.is_some() { 1 } else { self.settings.uploads_max }
            .checked_sub(jobs.objects)?;
        if room == 0 || !self.is_owner.get() || jobs.paused_until.is_some_and(|until| now < until) {
            return None;
        }
        let mut topics: BTreeMap<TopicId, Vec<(Instant, Backlog)>> = BTreeMap::new();
        let monitor = self.monitor.borrow();
        let is_free =
            |partition| !jobs.busy.contains(partition) && !jobs.backoff_until.contains_key(partition);
        for of in backlog.iter().filter(|of| of.leads.is_some() && is_free(&of.partition)) {
            // One that is not waiting has nothing to upload, or is not copied.
            if let Some(since) = monitor.waiting_since(of.partition) {
                topics.entry(of.partition.topic).or_default().push((since, *of));
            }
        }
        let due = topics.into_iter().filter_map(|(topic, mut waiting)| {
            sort::by_key(&mut waiting, |(since, of)| (of.bytes < full, *since, of.partition));
            waiting.truncate(if waiting[0].1.bytes >= full { 1 } else { ITEMS_MAX / 2 });
            let (since, is_full) =
                (waiting[0].0, waiting.iter().map(|(_, of)| of.bytes).sum::<u64>() >= full);
            let is_due =
                is_full || (now >= since + self.settings.interval && now >= jobs.next_partial_upload_at);
            is_due.then_some((since, is_full, topic, waiting))
        });
        let (_, is_full, topic, waiting) = due.min_by_key(|(since, ..)| *since)?;
        if !is_full {
            jobs.next_partial_upload_at = now + PARTIAL_UPLOAD_INTERVAL;
        }
        // A restore could not tell where a history begins if its second object could arrive without the first.
        let first = waiting[0].1;
        let has_begun = image.history(first.partition).is_some_and(|(_, history)| !history.spans.is_empty());
        // A job commits nothing until all its objects have arrived, so it takes no more than the link carries at once.
        let objects_max = if has_begun { room.min(self.world.parallel_uploads(full)) } else { 1 };
        let objects = ((first.bytes / full) as usize).min(objects_max).max(1);
        let partitions = waiting.into_iter().map(|(_, of)| of).collect();
        Some(UploadJob {
            topic,
            folder: image.tiers.shelves.get(&topic)?.folder,
            partitions,
            objects,
            unread: Vec::new(),
        })
    }

    async fn run_job(&self, job: &mut UploadJob, nonces: &RefCell<Vec<u64>>) -> Result<(), Fault> {
        if !self.has_skipped.get() {
            self.skip_numbers(0, ProducerId(0)).await?;
            self.has_skipped.set(true);
        }
        let (image, mut objects) = (self.world.image(), Vec::new());
        let mut cursors = Vec::from_iter(job.partitions.iter().map(|of| UploadCursor::new(of, &image)));
        let label = image.topic_by_id(job.topic).map(|topic| ObjectLabel {
            topic: topic.name.to_string(),
            partitions: topic.partitions.len() as u32,
            replicas: topic.partitions.front().map_or(1, |state| state.replicas.len() as u16),
            starts: job
                .partitions
                .iter()
                .zip(&cursors)
                .map(|(of, at)| (of.partition.index, at.start))
                .collect(),
            producer_id_next: image.producer_id_next,
        });
        for number in 0..job.objects {
            let capacity =
                job.partitions.iter().map(|of| of.bytes + 1024).sum::<u64>().min(self.settings.object_bytes);
            let mut writer = self.writer(capacity as usize + 2 * READ_BYTES as usize);
            for (of, cursor) in job.partitions.iter().zip(&mut cursors) {
                let pages = image
                    .history(of.partition)
                    .and_then(|(_, history)| history.foldable())
                    .filter(|_| number == 0);
                pages
                    .into_iter()
                    .for_each(|spans| writer.fold((of.partition.index, of.leads.unwrap_or_default()), spans));
                if !self.gather(of, cursor, &mut writer).await {
                    job.unread.push(of.partition);
                }
            }
            objects.extend(
                (!writer.parts.is_empty()).then(|| (self.world.random(), writer.finish(label.as_ref()))),
            );
        }
        drop(image);
        // The survey was out of date, and the next one may be too.
        if objects.is_empty() {
            self.world.sleep(SURVEY_EVERY).await;
        }
        nonces.borrow_mut().extend(objects.iter().map(|(nonce, _)| *nonce));
        let puts =
            join_all(objects.iter().map(|(nonce, (bytes, _))| self.put_object(job, *nonce, bytes.clone())))
                .await;
        // A history that retention has emptied takes a span at any later offset. So once an object has not counted, the
        // later ones must not be committed, or its records would be skipped.
        let mut has_no_gap = Ok(true);
        for ((nonce, (_, parts)), put) in objects.into_iter().zip(puts) {
            match (put, &has_no_gap) {
                (Ok(object), Ok(true)) => has_no_gap = Ok(self.commit(job.topic, object, parts).await),
                (Err(fault), Ok(_)) => has_no_gap = Err(fault),
                _ => {}
            }
            nonces.borrow_mut().retain(|other| *other != nonce);
        }
        has_no_gap.map(drop)
    }

    pub(crate) fn writer(&self, capacity: usize) -> ObjectWriter {
        ObjectWriter::new(capacity, (self.settings.object_bytes / 4).min(CHUNK_BYTES_MAX) as u32)
    }

    /// Adds a partition's next records to the object, until that is full. Returns `false` if a read has failed.
    async fn gather(&self, of: &Backlog, cursor: &mut UploadCursor, writer: &mut ObjectWriter) -> bool {
        while cursor.next < of.below && writer.size() < self.settings.object_bytes {
            let read = Op::Read {
                from_follower: false,
                nearer: Vec::new(),
                current_epoch: of.leads,
                offset: cursor.next,
                bytes_max: u64::from(READ_BYTES).min(self.settings.object_bytes) as u32,
                first_batch_whole: true,
                watch_below_bytes: 0,
            };
            let Answer::Read(Ok(out)) = self.world.run(of.partition, Op::Committed(Box::new(read))).await
            else {
                break;
            };
            let size = writer.size() + out.records.iter().map(|batch| batch.len() as u64).sum::<u64>();
            let Some(end) = writer.add(&out.records, &out.aborted) else { break };
            assert_eq!(writer.size(), size, "each batch that the shard has read and checked is uploaded");
            cursor.next = end;
        }
        let is_read = cursor.next >= of.below || writer.size() >= self.settings.object_bytes;
        let parts = writer.parts.len();
        writer.close((of.partition.index, of.leads.unwrap_or_default()), cursor.base, self.world.wall_ms());
        if writer.parts.len() > parts {
            assert_eq!(writer.parts[parts].span.end, cursor.next, "the next span adjoins this one");
            cursor.base = cursor.next;
        }
        is_read
    }

    /// Uploads an object under a new number, and returns that. It is never tried again under the same.
    async fn put_object(&self, job: &UploadJob, nonce: u64, bytes: Bytes) -> Result<u64, Fault> {
        let intent = Intent { node: self.settings.node, nonce, topic: job.topic, folder: job.folder };
        self.world.propose(Change::Begin(intent)).await?;
        let begun =
            self.world.image().tiers.intents.iter().find(|(_, of)| **of == intent).map(|(object, _)| *object);
        let object = begun.ok_or_else(|| Fault::Other("the controller has aborted an upload".into()))?;
        let (name, len) = (object_name(job.folder, object), bytes.len() as u64);
        let (create, watch) = (pin!(self.create(&name, bytes)), pin!(self.watch_intent(object)));
        let (created, _) = select(create, watch).await.factor_first();
        if let Err(Fault::Exists(_)) = created {
            self.has_skipped.set(false);
            while self.disown(job.folder, object).await.is_err() {
                self.world.sleep(self.retry_time()).await;
            }
        }
        created?;
        self.monitor.borrow_mut().status.uploaded_bytes += len;
        Ok(object)
    }

    /// Fails once an upload is aborted, or cannot be confirmed. It never succeeds.
    ///
    /// The object of an aborted upload is last deleted after twice [`REQUEST_TIME_MAX`], and must not arrive later. Two
    /// rounds take at most half of that, which leaves the other half to the request that is then dropped.
    async fn watch_intent(&self, object: u64) -> Result<(), Fault> {
        loop {
            let round = async {
                self.world.sleep(CONFIRM_EVERY).await;
                while self.catch_up().await.is_err() {
                    self.world.sleep(self.retry_time()).await;
                }
            };
            if self.within(REQUEST_TIME_MAX / 2, round).await.is_none() {
                return Err(Fault::Other("the controller does not answer".into()));
            }
            if !self.world.image().tiers.intents.contains_key(&object) {
                return Err(Fault::Other("the controller has aborted an upload".into()));
            }
        }
    }

    /// Ends an upload without deleting the object of its number, which may be somebody else's.
    pub(crate) async fn disown(&self, folder: Folder, object: u64) -> Result<(), Fault> {
        self.world.propose(Change::Abandon(object)).await?;
        self.world.propose(Change::Purged(vec![Garbage::Object(folder, object)])).await
    }

    /// Returns whether the histories reach the ends of all parts. They do not if the controller has aborted the upload.
    async fn commit(&self, topic: TopicId, object: u64, parts: Vec<Part>) -> bool {
        assert!(!parts.is_empty(), "an empty object is not uploaded");
        while self.world.image().tiers.intents.contains_key(&object)
            && self.world.propose(Change::Commit(object, parts.clone())).await.is_err()
        {
            self.world.sleep(SURVEY_EVERY).await;
        }
        let image = self.world.image();
        parts.iter().all(|part| {
            let history = image.history(PartitionId { topic, index: part.index });
            history.is_some_and(|(_, history)| history.end() >= part.span.end)
        })
    }
}

/// Where a partition's next span begins, and where its next read does. They differ if the disk has lost records.
struct UploadCursor {
    /// Where the history starts.
    start: Offset,
    base: Offset,
    next: Offset,
}

impl UploadCursor {
    fn new(backlog: &Backlog, image: &Image) -> Self {
        match image.history(backlog.partition).map(|(_, history)| history.start..history.end()) {
            Some(known) if !known.is_empty() => {
                Self { start: known.start, base: known.end, next: backlog.from.max(known.end) }
            }
            known => {
                let base = known.map_or(backlog.from, |known| known.end.max(backlog.from));
                Self { start: base, base, next: base }
            }
        }
    }
}
