//! How a worker finds jobs in the partitions of one topic.
//!
//! It asks one partition at a time, so that it locks no more jobs than the program wants. Only if that one is silent does
//! it ask the next as well. Jobs that then come late wait here for the next take.

use std::collections::{BTreeMap, VecDeque};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::{BoxFuture, FutureExt as _};
use futures_util::stream::FuturesUnordered;
use highwater_queues::wire::{QueueReply, QueueRequest, TakeLimits};
use highwater_shards::ids::NodeId;
use highwater_shards::time::Instant;

use super::calls::{RETRY_BACKOFF, Replied, WorkerCalls};
use super::{Job, jobs};
use crate::api::coordinator::{Coordinator, REQUEST_TIMEOUT};
use crate::api::remote_changes;
use crate::api::timer::Sleep;
use crate::handle::{Error, ErrorKind, Result};

const TAKE_BYTES: u32 = 8 << 20;
/// How long a partition may be silent before the next one is asked.
const PATIENCE: Duration = Duration::from_millis(100);
/// The least time between two questions to the coordinator.
const INQUIRY_PAUSE: Duration = Duration::from_millis(250);

/// Each partition is in one of `due`, `waiting` and `asked`.
#[derive(Default)]
pub(super) struct TakeState {
    partitions: u32,
    /// The partitions to ask, and those that are watched or rest.
    due: VecDeque<u32>,
    waiting: FuturesUnordered<BoxFuture<'static, u32>>,
    /// The partitions that have not replied yet, with their leaders if those are other nodes.
    asked: BTreeMap<u32, Option<NodeId>>,
    replies: FuturesUnordered<BoxFuture<'static, (u32, Replied)>>,
    /// The partition that was asked last, and until when no other is.
    awaited: Option<(u32, Instant)>,
    /// Fires at that time at the latest. It is not moved for each take.
    alarm: Option<Sleep>,
    /// The coordinator's answer to whether the group still exists, and when it may be asked again.
    inquiry: Option<BoxFuture<'static, Result<()>>>,
    next_inquiry: Option<Instant>,
    jobs: Vec<Job>,
}

async fn some<F: Future + Unpin>(future: &mut Option<F>) -> F::Output {
    let Some(running) = future else { return pending().await };
    let outcome = running.await;
    *future = None;
    outcome
}

fn group_deleted(calls: &WorkerCalls) -> Error {
    Error::new(ErrorKind::Unknown, format!("the share group {:?} was deleted, or its offsets", calls.group))
}

impl TakeState {
    /// Waits for jobs. Returns `None` if the topic was deleted.
    pub async fn take(&mut self, calls: &Arc<WorkerCalls>, count: usize) -> Result<Option<Vec<Job>>> {
        let (_taking, mut images) = (calls.begin_taking(), calls.env.images.clone());
        while self.jobs.is_empty() {
            images.mark_unchanged();
            if calls.check_topic().is_err() {
                return Ok(None);
            }
            self.ask(calls, count);
            tokio::select! {
                biased;
                Some((index, replied)) = self.replies.next() => self.on_reply(calls, index, replied)?,
                verdict = some(&mut self.inquiry) => verdict?,
                Some(index) = self.waiting.next() => self.due.push_back(index),
                () = some(&mut self.alarm) => {}
                changed = images.changed() => changed.map_err(|_| Error::stopped())?,
            }
        }
        let rest = self.jobs.split_off(count.min(self.jobs.len()));
        Ok(Some(std::mem::replace(&mut self.jobs, rest)))
    }

    /// Asks the next partition, if it is time for that.
    fn ask(&mut self, calls: &WorkerCalls, count: usize) {
        let (now, partitions) = (calls.env.now(), calls.partitions().max(self.partitions));
        self.due.extend(std::mem::replace(&mut self.partitions, partitions)..partitions);
        self.awaited.take_if(|(_, until)| *until <= now);
        // Another node responds in order, so a second take would only wait behind the first.
        let is_free =
            |leader: Option<NodeId>| leader.is_none() || self.asked.values().all(|other| *other != leader);
        if self.awaited.is_none()
            && let Some(place) = self.due.iter().position(|index| is_free(calls.far_leader(*index)))
            && let Some(index) = self.due.remove(place)
        {
            let records = count.try_into().unwrap_or(u32::MAX);
            let take = QueueRequest::Take(TakeLimits { records, bytes: TAKE_BYTES, has_company: false });
            self.asked.insert(index, calls.far_leader(index));
            self.replies.push(calls.call(index, take).map(move |replied| (index, replied)).boxed());
            self.awaited = Some((index, now + PATIENCE));
        }
        if let Some((_, until)) = self.awaited.filter(|_| !self.due.is_empty()) {
            self.alarm.get_or_insert_with(|| calls.env.sleep(until.since(now)));
        }
    }

    fn on_reply(&mut self, calls: &Arc<WorkerCalls>, index: u32, replied: Replied) -> Result<()> {
        self.asked.remove(&index);
        self.awaited.take_if(|(awaited, _)| *awaited == index);
        if let Ok((QueueReply::Taken { acquired, .. }, records)) = replied {
            self.inquiry = None;
            if acquired.is_empty() {
                self.waiting.push(calls.watch(index).map(move |()| index).boxed());
                return Ok(());
            }
            // Those whose watches have ended come first, or a busy partition would starve them.
            self.due.extend(std::iter::from_fn(|| self.waiting.next().now_or_never()?));
            self.due.push_back(index);
            self.jobs = jobs(calls, index, &acquired, records)?;
            return Ok(());
        }
        self.waiting.push(calls.env.sleep(RETRY_BACKOFF).map(move |()| index).boxed());
        let image = calls.env.image();
        if image.topic_by_id(calls.topic.id).is_none() {
            return Ok(());
        }
        replied?;
        if calls.env.remote.is_some() {
            self.inquire(calls, index);
            return Ok(());
        }
        let group = image.share_groups.get(calls.group.as_str());
        if group.is_some_and(|group| group.contains_key(&calls.topic.id)) {
            Ok(())
        } else {
            Err(group_deleted(calls))
        }
    }

    /// A process without a node knows no share groups, so it asks the coordinator why a leader does not serve its own.
    fn inquire(&mut self, calls: &Arc<WorkerCalls>, index: u32) {
        let now = calls.env.now();
        if self.inquiry.is_some() || self.next_inquiry.is_some_and(|next| now < next) {
            return;
        }
        self.next_inquiry = Some(now + INQUIRY_PAUSE);
        calls.env.mark_metadata_stale();
        let calls = Arc::clone(calls);
        self.inquiry = Some(Box::pin(async move {
            let (mut coordinator, until) =
                (Coordinator::of_group(&calls.env, &calls.group), now + REQUEST_TIMEOUT);
            match remote_changes::consumes(&mut coordinator, &calls.group, &calls.topic, index, until).await {
                Ok(Some(false)) => Err(group_deleted(&calls)),
                Err(error) if error.kind() == ErrorKind::Denied => Err(error),
                _ => Ok(()),
            }
        }));
    }
}
