//! Reads a topic's log for the subscribers of one core that are behind its cache. Each partition has one read in flight,
//! and subscribers take turns.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use futures_util::task::AtomicWaker;
use highwater_shards::ids::Offset;
use highwater_shards::mail::{Answer, Op, PartitionError, ReadError, Token};
use highwater_shards::reactor::outside::Answers as _;

use super::cache::RecordSpan;
use crate::api::Records;
use crate::api::consumer::ReaderWaker;
use crate::api::handle_env::HandleEnv;
use crate::api::inbox::ResponseInbox;
use crate::api::routes::LeaderRoutes;
use crate::handle::{Error, ErrorKind, Result};
use crate::metadata::image::Topic;

const READ_BYTES: u32 = 128 << 10;
const RETRY: Duration = Duration::from_millis(50);
/// The bit of a token that tells the end of a backoff from an answer. The partition is below it.
const IS_RETRY: u64 = 1 << 32;

/// A read that has ended, and the subscribers that have waited for it.
pub(super) struct CatchUpRead {
    pub partition: u32,
    pub span: Result<RecordSpan>,
    pub subscribers: Vec<u64>,
}

pub(super) struct CatchUpReader {
    env: Arc<HandleEnv>,
    topic: Arc<str>,
    routes: LeaderRoutes,
    inbox: Arc<ResponseInbox>,
    signal: Arc<ReaderWaker>,
    /// The offsets that subscribers wait for, by partition. The first is being read.
    wanted: BTreeMap<u32, VecDeque<(u64, u64)>>,
}

impl CatchUpReader {
    pub fn new(env: &Arc<HandleEnv>, topic: &Topic) -> Self {
        let signal = Arc::new(ReaderWaker(AtomicWaker::new()));
        let inbox = ResponseInbox::new(Arc::<ReaderWaker>::downgrade(&signal));
        let routes = LeaderRoutes::new(topic, env, Arc::clone(&inbox) as _);
        Self {
            env: Arc::clone(env),
            topic: Arc::clone(&topic.name),
            routes,
            inbox,
            signal,
            wanted: BTreeMap::new(),
        }
    }

    pub fn check(&self, partition: u32) -> Result<()> {
        let unknown =
            || Error::new(ErrorKind::Unknown, format!("there is no partition {}/{partition}", self.topic));
        ((partition as usize) < self.env.partitions(&self.topic)).then_some(()).ok_or_else(unknown)
    }

    pub fn want(&mut self, partition: u32, offset: u64, subscriber: u64) {
        let queue = self.wanted.entry(partition).or_default();
        queue.push_back((offset, subscriber));
        if queue.len() == 1 {
            self.read(partition);
        }
    }

    fn read(&self, partition: u32) {
        let Some(&(offset, _)) = self.wanted[&partition].front() else { return };
        let read = Op::Read {
            from_follower: false,
            nearer: Vec::new(),
            current_epoch: None,
            offset: Offset(offset),
            bytes_max: READ_BYTES,
            first_batch_whole: true,
            watch_below_bytes: 0,
        };
        // If the topic was deleted, the feed hears of it from the tail.
        if self.routes.submit(partition, Token(partition.into()), Op::Committed(Box::new(read))) != Ok(true) {
            self.retry(partition);
        }
    }

    fn retry(&self, partition: u32) {
        let (inbox, token) = (Arc::clone(&self.inbox), Token(IS_RETRY | u64::from(partition)));
        self.env.timer().after(RETRY, move || inbox.on_answer(token, Answer::Readable));
    }

    pub fn poll(&mut self, waker: &Waker) -> Option<CatchUpRead> {
        self.signal.0.register(waker);
        loop {
            let (Token(token), answer) = self.inbox.next()?;
            let partition = token as u32;
            if token & IS_RETRY != 0 {
                self.read(partition);
            }
            let Answer::Read(read) = answer else { continue };
            let queue = self.wanted.get_mut(&partition).expect("the read was wanted");
            let (offset, _) = queue[0];
            let span = match read {
                Ok(read) if !read.records.is_empty() => {
                    Records::new(&self.topic, partition, Offset(offset), read)
                        .map(|read| RecordSpan::new(offset, &read))
                }
                Err(ReadError { ends: Some(ends), .. }) if offset < ends.log_start.0 => {
                    Ok(RecordSpan::deleted(0..ends.log_start.0))
                }
                Err(ReadError {
                    error: error @ (PartitionError::Damaged { .. } | PartitionError::CorruptBatch),
                    ..
                }) => Err(Error::new(ErrorKind::Damaged, format!("{}/{partition}: {error}", self.topic))),
                Err(ReadError { error: error @ PartitionError::OffsetOutOfRange, .. }) => Err(Error::new(
                    ErrorKind::Invalid,
                    format!("{}/{partition} at {offset}: {error}", self.topic),
                )),
                _ => {
                    // Only this part of the log may be unreadable for now.
                    queue.rotate_left(1);
                    self.retry(partition);
                    continue;
                }
            };
            let is_served = |wanted: u64| {
                wanted == offset || span.as_ref().is_ok_and(|span| span.offsets.contains(&wanted))
            };
            let subscribers =
                queue.iter().filter(|(wanted, _)| is_served(*wanted)).map(|(_, id)| *id).collect();
            queue.retain(|(wanted, _)| !is_served(*wanted));
            self.read(partition);
            return Some(CatchUpRead { partition, span, subscribers });
        }
    }
}
