//! A consumer's reads that wait for records. Each is answered with records or an error, unless it is cancelled.
//!
//! A local shard goes on to feed the consumer (`feeds.rs`). Another node answers once, and gets one fetch for all of its partitions that are wanted.

#![expect(clippy::disallowed_types, reason = "driver: answers arrive on other threads")]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use highwater_shards::ids::{NodeId, PartitionIndex};
use highwater_shards::mail::{Answer, ReadError, ReadOut, Token};
use highwater_shards::reactor::outside::Answers;
use litemap::LiteMap;

use super::feeds::{Credit, Feeds};
use crate::errands::{Errands, Runner, slots_for};
use crate::handle_env::HandleEnv;
use crate::inbox::InboxOwner;
use crate::link::requests::{KafkaCalls, PartitionRead, TopicCalls};
use crate::metadata::image::{Image, Topic};
use crate::world::Helper;

/// How long a node keeps a fetch of idle partitions.
const FETCH_WAIT: Duration = Duration::from_millis(500);

pub(super) struct Watches {
    env: Arc<HandleEnv>,
    inbox: Arc<dyn Answers>,
    feeds: Feeds,
    fetchers: LiteMap<NodeId, Arc<Errands<Arc<Fetcher>>>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Watches {
    pub fn new(env: &Arc<HandleEnv>, inbox: Arc<dyn Answers>, reader: Arc<dyn InboxOwner>) -> Self {
        let feeds = Feeds::new(env, Arc::clone(&inbox), reader);
        Self { env: Arc::clone(env), inbox, feeds, fetchers: LiteMap::new() }
    }

    /// Returns whether an answer will come. The low half of `token` is the partition's index. Call [`Self::flush`] later.
    pub fn watch(
        &mut self,
        image: &Image,
        topic: &Topic,
        node: NodeId,
        token: Token,
        read: PartitionRead,
        credit: (&Credit, u32),
    ) -> bool {
        if node != self.env.node {
            let open = || {
                let calls = KafkaCalls::new(
                    &TopicCalls::new(&self.env, &topic.name, topic.id),
                    self.env.connection(node),
                );
                let fetcher = Fetcher {
                    calls,
                    inbox: Arc::clone(&self.inbox),
                    state: Mutex::default(),
                    is_due: false.into(),
                };
                Errands::new(
                    &self.env.world,
                    Helper::Client,
                    slots_for(topic.partitions.len()),
                    Arc::new(fetcher),
                )
            };
            let fetcher = self.fetchers.entry(node).or_insert_with(open);
            fetcher.run_or_send(FetcherErrand::Want(token, read));
            fetcher.runner.is_due.store(true, Ordering::Release);
            return true;
        }
        let partition = topic.partition_id(read.index);
        let Some(shard) = image.local_shard(partition) else { return false };
        self.feeds.begin((shard, partition), token, read, credit);
        true
    }

    /// `is_replaced` says that the node no longer leads the partition, and so may be silent.
    pub fn cancel(&mut self, node: NodeId, index: PartitionIndex, is_replaced: bool) {
        match self.fetchers.get(&node) {
            Some(fetcher) => fetcher.run_or_send(FetcherErrand::Cancel { index, is_replaced }),
            None => self.feeds.end(index),
        }
    }

    #[inline]
    pub fn has_fetches_due(&self) -> bool {
        self.fetchers.values().any(|of| of.runner.is_due.load(Ordering::Acquire))
    }

    /// Sends the fetches that are due.
    pub fn flush(&self) {
        for fetcher in self.fetchers.values().filter(|of| of.runner.is_due.swap(false, Ordering::AcqRel)) {
            fetcher.run_or_send(FetcherErrand::Fetch);
        }
    }
}

impl Drop for Watches {
    fn drop(&mut self) {
        self.fetchers.values().for_each(|fetcher| fetcher.run_or_send(FetcherErrand::Close));
    }
}

/// The fetches from one node, one at a time, on a connection of their own.
struct Fetcher {
    calls: KafkaCalls,
    inbox: Arc<dyn Answers>,
    state: Mutex<FetcherState>,
    /// Whether the consumer has to ask for a fetch.
    is_due: AtomicBool,
}

enum FetcherErrand {
    Want(Token, PartitionRead),
    Cancel { index: PartitionIndex, is_replaced: bool },
    Fetch,
    Close,
}

impl Runner for Arc<Fetcher> {
    type Errand = FetcherErrand;

    fn run(&self, errand: FetcherErrand) {
        match errand {
            FetcherErrand::Want(token, read) => {
                let state = &mut *lock(&self.state);
                state.last += 1;
                state.wanted.insert(read.index, WantedRead { token, read, number: state.last });
            }
            FetcherErrand::Cancel { index, is_replaced } => {
                let mut state = lock(&self.state);
                state.wanted.remove(&index);
                if is_replaced && state.wanted.is_empty() {
                    self.calls.connection.abort();
                }
            }
            FetcherErrand::Fetch => self.fetch(),
            FetcherErrand::Close => {
                lock(&self.state).wanted.clear();
                self.calls.connection.abort();
            }
        }
    }
}

#[derive(Default)]
struct FetcherState {
    wanted: BTreeMap<PartitionIndex, WantedRead>,
    last: u64,
    /// The number of the newest read in the fetch that is in flight. It is `u64::MAX` once that is told to end.
    fetched_up_to: Option<u64>,
}

#[derive(Clone, Copy)]
struct WantedRead {
    token: Token,
    read: PartitionRead,
    number: u64,
}

impl Fetcher {
    fn fetch(self: &Arc<Self>) {
        let mut state = lock(&self.state);
        match state.fetched_up_to {
            _ if state.wanted.is_empty() => {}
            // The fetch in flight may wait for idle partitions, and would hold the new ones up.
            Some(number) if number < state.last => {
                state.fetched_up_to = Some(u64::MAX);
                drop(state);
                self.calls.end_fetch();
            }
            Some(_) => {}
            None => {
                state.fetched_up_to = Some(state.last);
                let mut named = Vec::from_iter(state.wanted.values().copied());
                // Who has waited longest gets the response's room first.
                named.sort_unstable_by_key(|of| of.number);
                let (this, reads) = (Arc::downgrade(self), named.iter().map(|of| of.read).collect());
                // The lock keeps a request that is to end this fetch behind it.
                self.calls.fetch(reads, FETCH_WAIT, move |outcomes| {
                    if let Some(this) = this.upgrade() {
                        this.on_fetched(&named, outcomes);
                    }
                });
            }
        }
    }

    fn on_fetched(self: &Arc<Self>, named: &[WantedRead], outcomes: Vec<Result<ReadOut, ReadError>>) {
        let mut state = lock(&self.state);
        state.fetched_up_to = None;
        let mut answers = Vec::new();
        for (of, outcome) in named.iter().zip(outcomes) {
            let is_wanted = state.wanted.get(&of.read.index).is_some_and(|wanted| wanted.number == of.number);
            if is_wanted && !outcome.as_ref().is_ok_and(|read| read.records.is_empty()) {
                state.wanted.remove(&of.read.index);
                answers.push((of.token, outcome));
            }
        }
        drop(state);
        // A consumer that gets answers wants those partitions again, and then has all of them fetched together.
        if answers.is_empty() {
            return self.fetch();
        }
        self.is_due.store(true, Ordering::Release);
        answers.into_iter().for_each(|(token, outcome)| self.inbox.on_answer(token, Answer::Read(outcome)));
    }
}
