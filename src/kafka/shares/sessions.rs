//! The share sessions of one connection. A session's locks end with it, and it ends with its connection.
//!
//! A partition that had no records is watched, also between requests, and is not asked again until its leader says so.

use std::collections::BTreeMap;
use std::sync::Arc;

use highwater_metadata::group_config::ShareSettings;
use highwater_metadata::image::Image;
use highwater_queues::wire::{QueueCall, QueueReply, QueueRequest, TakeLimits};
use highwater_shards::front::Cx;
use highwater_shards::ids::{Map, PartitionId, Revision};
use highwater_shards::mail::{Answer, Op, Token};
use litemap::LiteMap;

use crate::errors::ErrorCode;
use crate::request::{Kafka, NUMBER_MASK, share_watch};

const OPEN: i32 = 0;
pub(super) const CLOSE: i32 = -1;
const SESSIONS_MAX: usize = 64;
const WATCH_MS: u32 = 30_000;
/// What a session counts for besides its partitions.
const SESSION_ITEMS: usize = 4;
const NAME_BYTES_MAX: usize = highwater_metadata::queues::NAME_BYTES_MAX;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SharePartitionState {
    Due,
    /// Its leader has woken this session, and wakes no other until it hears from this one.
    Woken,
    Watching(u64),
    /// Its leader does not serve it at the moment.
    BackingOff,
    /// The client takes no more from it, and may still hold locks there, which end with the session.
    Forgotten,
}

#[derive(Debug)]
pub(super) struct ShareSession {
    pub group: Arc<str>,
    member: String,
    worker: u64,
    /// The epoch of the next request.
    epoch: i32,
    pub partitions: BTreeMap<PartitionId, SharePartitionState>,
    /// The partition that was asked last. The next request begins behind it.
    pub turn: Option<PartitionId>,
    lock_ms: Option<(Revision, i32)>,
}

impl ShareSession {
    pub fn call(&self, cx: &mut Cx<'_, Kafka>, id: PartitionId, token: Token, verb: QueueRequest) {
        let op = Op::Call(QueueCall::new(&self.group, self.worker, verb).encode());
        cx.submit(cx.view.local_shard(id).unwrap_or(cx.shard), id, token, op);
    }

    /// Lets the leaders that have woken this session wake another.
    pub fn pass_on_wakeups(&mut self, cx: &mut Cx<'_, Kafka>) {
        let woken = self.partitions.iter().filter(|(_, state)| **state == SharePartitionState::Woken);
        for id in Vec::from_iter(woken.map(|(id, _)| *id)) {
            self.call(cx, id, share_watch(0), QueueRequest::Take(TakeLimits::default()));
            self.partitions.insert(id, SharePartitionState::Due);
        }
    }

    pub fn lock_ms(&mut self, image: &Image) -> i32 {
        self.lock_ms.take_if(|(revision, _)| *revision != image.revision);
        let read = || ShareSettings::of(image.config_of_group(&self.group)).lock.as_millis() as i32;
        self.lock_ms.get_or_insert_with(|| (image.revision, read())).1
    }
}

#[derive(Debug, Default)]
pub(crate) struct ShareSessions {
    pub(super) all: LiteMap<u64, ShareSession>,
    /// The session and the partition of each watch.
    watches: Map<u64, (u64, PartitionId)>,
    /// Numbers sessions and watches. The answers to 0 are ignored.
    last: u64,
}

impl ShareSessions {
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    fn next(&mut self) -> u64 {
        self.last = self.last % NUMBER_MASK + 1;
        self.last
    }

    /// Opens or continues a session, and returns its number.
    pub(super) fn enter(
        &mut self,
        kafka: &mut Kafka,
        cx: &mut Cx<'_, Kafka>,
        (group, member): (&str, &str),
        epoch: i32,
    ) -> Result<u64, ErrorCode> {
        let found =
            self.all.iter_mut().find(|(_, session)| *session.group == *group && session.member == member);
        match found {
            None if epoch != OPEN => return Err(ErrorCode::ShareSessionNotFound),
            Some((number, session)) if epoch == session.epoch || epoch == CLOSE => {
                session.epoch = session.epoch % i32::MAX + 1;
                return Ok(*number);
            }
            Some((&number, _)) if epoch == OPEN => self.close(kafka, cx, number),
            Some(_) => return Err(ErrorCode::InvalidShareSessionEpoch),
            None => {}
        }
        if group.len().max(member.len()) > NAME_BYTES_MAX {
            return Err(ErrorCode::InvalidRequest);
        }
        if self.all.len() >= SESSIONS_MAX {
            return Err(ErrorCode::ShareSessionLimitReached);
        }
        count(kafka, SESSION_ITEMS)?;
        let number = self.next();
        let unique = [cx.conn.0, cx.shard.0.into(), number].map(u64::to_le_bytes).concat();
        let (group, member, worker) = (group.into(), member.to_owned(), highwater_queues::hash(&unique));
        let partitions = BTreeMap::new();
        self.all.insert(
            number,
            ShareSession { group, member, worker, epoch: 1, partitions, turn: None, lock_ms: None },
        );
        Ok(number)
    }

    pub(super) fn add(&mut self, kafka: &mut Kafka, number: u64, id: PartitionId) -> Result<(), ErrorCode> {
        let Some(session) = self.all.get_mut(&number) else { return Ok(()) };
        match session.partitions.get(&id) {
            None => count(kafka, 1)?,
            Some(SharePartitionState::Forgotten) => {}
            Some(_) => return Ok(()),
        }
        session.partitions.insert(id, SharePartitionState::Due);
        Ok(())
    }

    /// The worker can still settle what it holds there.
    pub(super) fn forget(&mut self, kafka: &mut Kafka, image: &Image, number: u64, id: PartitionId) {
        let Some(session) = self.all.get_mut(&number) else { return };
        let Some(state) = session.partitions.remove(&id) else { return };
        if image.partition(id).is_some_and(|partition| partition.leader == Some(kafka.config.node)) {
            session.partitions.insert(id, SharePartitionState::Forgotten);
        } else {
            kafka.share_session_items -= 1;
        }
        if let SharePartitionState::Watching(watch) = state {
            self.watches.remove(&watch);
        }
    }

    pub(super) fn close(&mut self, kafka: &mut Kafka, cx: &mut Cx<'_, Kafka>, number: u64) {
        let Some(session) = self.all.remove(&number) else { return };
        kafka.share_session_items -= SESSION_ITEMS + session.partitions.len();
        self.watches.retain(|_, (of, _)| *of != number);
        session.partitions.keys().for_each(|id| session.call(cx, *id, share_watch(0), QueueRequest::Leave));
    }

    pub fn close_all(&mut self, kafka: &mut Kafka, cx: &mut Cx<'_, Kafka>) {
        Vec::from_iter(self.all.keys().copied()).into_iter().for_each(|number| self.close(kafka, cx, number));
    }

    pub(super) fn watch(&mut self, cx: &mut Cx<'_, Kafka>, number: u64, id: PartitionId) {
        let watch = self.next();
        let Some(session) = self.all.get_mut(&number) else { return };
        session.partitions.insert(id, SharePartitionState::Watching(watch));
        session.call(cx, id, share_watch(watch), QueueRequest::Watch(WATCH_MS));
        self.watches.insert(watch, (number, id));
    }

    /// Handles the end of a watch. Returns whether a request is to go on: `fetching_session` is the session of one that waits.
    pub fn on_watch(
        &mut self,
        cx: &mut Cx<'_, Kafka>,
        fetching_session: Option<u64>,
        watch: u64,
        answer: &Answer,
    ) -> bool {
        let Some((number, id)) = self.watches.remove(&watch) else { return false };
        let session = self.all.get_mut(&number).expect("a session's watches end with it");
        session.partitions.insert(
            id,
            if super::replied(answer).0 == QueueReply::Done {
                SharePartitionState::Woken
            } else {
                SharePartitionState::BackingOff
            },
        );
        if fetching_session != Some(number) {
            session.pass_on_wakeups(cx);
        }
        fetching_session == Some(number)
    }
}

fn count(kafka: &mut Kafka, items: usize) -> Result<(), ErrorCode> {
    if kafka.share_session_items + items > kafka.limits.session_partitions_max {
        return Err(ErrorCode::ShareSessionLimitReached);
    }
    kafka.share_session_items += items;
    Ok(())
}
