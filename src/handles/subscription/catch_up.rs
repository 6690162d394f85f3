//! Reads a topic's log for the subscribers of one core that are behind its cache. Each partition has one read in flight,
//! and subscribers take turns.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use futures_util::task::AtomicWaker;
use highwater_shards::ids::Offset;
use highwater_shards::mail::{Answer, Op, PartitionError, ReadError, ReadOut, Token};
use highwater_shards::reactor::outside::Answers as _;

use super::cache::RecordSpan;
use crate::Records;
use crate::consumer::ReaderWaker;
use crate::handle::{Error, ErrorKind, Result};
use crate::handle_env::HandleEnv;
use crate::inbox::ResponseInbox;
use crate::metadata::image::Topic;
use crate::routes::LeaderRoutes;
use crate::timer::Timer;

const READ_BYTES: u32 = 128 << 10;
const RETRY: Duration = Duration::from_millis(50);
/// How long a subscriber's reads may hold back those of its other partitions.
const HOLD_TIMEOUT: Duration = Duration::from_millis(100);

/// An offset that a subscriber waits for.
#[derive(Clone, Copy)]
pub(super) struct WantedOffset {
    pub offset: u64,
    pub subscriber: u64,
    /// Whether it is for `record_at`, and so may lie beyond the log's end.
    pub is_lookup: bool,
}

/// A read that has ended, and those who have waited for it.
pub(super) struct CatchUpRead {
    pub partition: u32,
    pub span: Result<RecordSpan>,
    pub served: Vec<WantedOffset>,
}

#[derive(Default)]
struct PartitionReads {
    wanted: VecDeque<WantedOffset>,
    state: ReadState,
}

#[derive(Default)]
enum ReadState {
    #[default]
    Idle,
    Reading(u64),
    /// The answer that is due may hold records that the log has lost.
    Outdated,
    /// The timer answers with `Answer::Readable`.
    BackingOff {
        _timer: Timer,
    },
}

pub(super) struct CatchUpReader {
    env: Arc<HandleEnv>,
    topic: Arc<str>,
    routes: LeaderRoutes,
    inbox: Arc<ResponseInbox>,
    signal: Arc<ReaderWaker>,
    partitions: BTreeMap<u32, PartitionReads>,
    /// Ends within [`HOLD_TIMEOUT`] of each call of `want`.
    hold_timer: Option<Timer>,
}

impl CatchUpReader {
    pub fn new(env: &Arc<HandleEnv>, topic: &Topic) -> Self {
        let signal = Arc::new(ReaderWaker(AtomicWaker::new()));
        let inbox = ResponseInbox::new(Arc::<ReaderWaker>::downgrade(&signal), 1);
        let routes = LeaderRoutes::new(topic, env, Arc::clone(&inbox) as _);
        Self {
            env: Arc::clone(env),
            topic: Arc::clone(&topic.name),
            routes,
            inbox,
            signal,
            partitions: BTreeMap::new(),
            hold_timer: None,
        }
    }

    pub fn check(&self, partition: u32) -> Result<()> {
        self.routes.check_topic()?;
        let unknown =
            || Error::new(ErrorKind::Unknown, format!("there is no partition {}/{partition}", self.topic));
        ((partition as usize) < self.env.partitions(&self.topic)).then_some(()).ok_or_else(unknown)
    }

    pub fn want(&mut self, partition: u32, wanted: WantedOffset) {
        if self.hold_timer.is_none() {
            let signal = Arc::clone(&self.signal);
            self.hold_timer = Some(self.env.after(HOLD_TIMEOUT, move || signal.0.wake()));
        }
        let reads = self.partitions.entry(partition).or_default();
        reads.wanted.push_back(wanted);
        if matches!(reads.state, ReadState::Idle) {
            self.read(partition);
        }
    }

    /// Returns the subscribers that wait for a read, if the time to hold back their other reads is over. Call it after
    /// [`Self::poll`].
    pub fn poll_overdue(&mut self) -> Vec<u64> {
        if self.hold_timer.take_if(|timer| timer.at() <= self.env.now()).is_none() {
            return Vec::new();
        }
        self.partitions.values().flat_map(|reads| &reads.wanted).map(|wanted| wanted.subscriber).collect()
    }

    pub fn forget(&mut self, partition: u32, is_given_up: impl Fn(&WantedOffset) -> bool) {
        self.reads(partition).wanted.retain(|wanted| !is_given_up(wanted));
    }

    /// Gives up all but the lookups, which are asked anew.
    pub fn on_truncated(&mut self, partition: u32) {
        self.forget(partition, |wanted| !wanted.is_lookup);
        if let state @ ReadState::Reading(_) = &mut self.reads(partition).state {
            *state = ReadState::Outdated;
        }
    }

    fn reads(&mut self, partition: u32) -> &mut PartitionReads {
        self.partitions.entry(partition).or_default()
    }

    fn read(&mut self, partition: u32) {
        let reads = self.reads(partition);
        let Some(&WantedOffset { offset, .. }) = reads.wanted.front() else {
            reads.state = ReadState::Idle;
            return;
        };
        reads.state = ReadState::Reading(offset);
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
            self.back_off(partition);
        }
    }

    fn back_off(&mut self, partition: u32) {
        let inbox = Arc::clone(&self.inbox);
        let timer = self.env.after(RETRY, move || inbox.on_answer(Token(partition.into()), Answer::Readable));
        let reads = self.reads(partition);
        reads.state = ReadState::BackingOff { _timer: timer };
        // Only this part of the log may be unreadable for now.
        reads.wanted.rotate_left(reads.wanted.len().min(1));
    }

    /// `ends` says how far each partition is known to reach.
    pub fn poll(&mut self, waker: &Waker, ends: &[u64]) -> Option<CatchUpRead> {
        self.signal.0.register(waker);
        loop {
            let (token, answer, _) = self.inbox.next()?;
            let partition = token.0 as u32;
            let (&ReadState::Reading(offset), Answer::Read(read)) = (&self.reads(partition).state, answer)
            else {
                self.read(partition);
                continue;
            };
            let is_known = ends.get(partition as usize).is_some_and(|end| offset < *end);
            let Some(span) = self.span_of(partition, offset, is_known, read) else {
                self.back_off(partition);
                continue;
            };
            let is_served = |wanted: &WantedOffset| {
                wanted.offset == offset
                    || span.as_ref().is_ok_and(|span| span.offsets.contains(&wanted.offset))
            };
            let wanted = &mut self.reads(partition).wanted;
            let served = wanted.iter().copied().filter(is_served).collect();
            wanted.retain(|wanted| !is_served(wanted));
            self.read(partition);
            return Some(CatchUpRead { partition, span, served });
        }
    }

    /// Returns `None` if the read is to be repeated. An offset that `is_known` is missing only until a new leader has
    /// committed it again, or the tail reports that the log has lost it.
    fn span_of(
        &self,
        partition: u32,
        offset: u64,
        is_known: bool,
        read: std::result::Result<ReadOut, ReadError>,
    ) -> Option<Result<RecordSpan>> {
        match read {
            Ok(read) if !read.records.is_empty() => Some(
                Records::new(&self.topic, partition, Offset(offset), read)
                    .map(|read| RecordSpan::new(offset, &read)),
            ),
            Err(ReadError { ends: Some(ends), .. }) if offset < ends.log_start.0 => {
                Some(Ok(RecordSpan::deleted(0..ends.log_start.0)))
            }
            Err(ReadError {
                error: error @ (PartitionError::Damaged { .. } | PartitionError::CorruptBatch),
                ..
            }) => Some(Err(Error::new(ErrorKind::Damaged, format!("{}/{partition}: {error}", self.topic)))),
            Ok(_) | Err(ReadError { error: PartitionError::OffsetOutOfRange, .. }) if !is_known => {
                let words =
                    format!("{}/{partition} has no committed record at offset {offset} yet", self.topic);
                Some(Err(Error::new(ErrorKind::Invalid, words)))
            }
            _ => None,
        }
    }
}
