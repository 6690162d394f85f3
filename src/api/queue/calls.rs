//! The calls of one worker to the leaders of a topic.

#![expect(clippy::disallowed_types, reason = "driver: answers arrive on other threads")]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use highwater_queues::wire::{Call, Reply, Verb, Want};
use highwater_shards::mail::{Answer, Op, Token};
use highwater_shards::reactor::outside::Answers;
use tokio::sync::oneshot;

use crate::api::roads::Roads;
use crate::api::site::Site;
use crate::metadata::image::Topic;

/// Another node responds in order, so watches have connections of their own: one for each partition, up to so many.
const LANES_MAX: usize = 16;

/// Who waits for an answer, and the partition if the call is a watch.
type Waiting = (oneshot::Sender<Answer>, Option<u32>);

pub(super) struct Calls {
    pub site: Arc<Site>,
    pub group: String,
    pub topic: Arc<str>,
    worker: u64,
    pub roads: Roads,
    lanes: Vec<Roads>,
    waiting: Mutex<BTreeMap<Token, Waiting>>,
    last: AtomicU64,
    /// Whether the worker waits for jobs at the moment.
    pub is_taking: AtomicBool,
}

struct Inbox(Weak<Calls>);

impl Answers for Inbox {
    fn on_answer(&self, token: Token, answer: Answer) {
        let Some(calls) = self.0.upgrade() else { return };
        let Some((sender, watched)) = calls.waiting().remove(&token) else { return };
        // The leader wakes one worker at a time, and this one is busy.
        if let Some(index) = watched.filter(|_| !calls.is_taking.load(Ordering::Relaxed)) {
            calls.tell(index, Verb::Take(Want::default()));
        }
        // Nobody may be waiting any more.
        let _ = sender.send(answer);
    }

    fn on_end(&self) {
        self.0.upgrade().inspect(|calls| calls.waiting().clear());
    }
}

impl Calls {
    pub fn new(site: &Arc<Site>, group: String, topic: &Topic, worker: u64) -> Arc<Self> {
        Arc::new_cyclic(|calls| {
            let roads = || Roads::new(topic, site, Arc::new(Inbox(Weak::clone(calls))));
            let lanes = std::iter::repeat_with(roads).take(topic.partitions.len().min(LANES_MAX)).collect();
            let (waiting, last, is_taking) = Default::default();
            let (site, name) = (Arc::clone(site), Arc::clone(&topic.name));
            Self { site, group, topic: name, worker, roads: roads(), lanes, waiting, last, is_taking }
        })
    }

    fn waiting(&self) -> MutexGuard<'_, BTreeMap<Token, Waiting>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn lanes(&self) -> usize {
        self.lanes.len()
    }

    fn send(&self, roads: &Roads, index: u32, token: Token, verb: Verb) -> bool {
        let call = Op::Call(Call::new(&self.group, self.worker, verb).encode());
        roads.submit(index, token, call).is_ok_and(|is_sent| is_sent)
    }

    /// Sends a call whose reply is of no interest.
    pub fn tell(&self, index: u32, verb: Verb) {
        self.send(&self.roads, index, Token(0), verb);
    }

    /// Sends a call at once. Its reply is [`Reply::Doubtful`] if none comes.
    pub fn call(&self, index: u32, verb: Verb) -> BoxFuture<'static, (Reply, Bytes)> {
        let (token, (sender, answer)) =
            (Token(self.last.fetch_add(1, Ordering::Relaxed) + 1), oneshot::channel());
        let watched = matches!(verb, Verb::Watch(_)).then_some(index);
        let roads = watched.map_or(&self.roads, |index| &self.lanes[index as usize % self.lanes.len()]);
        self.waiting().insert(token, (sender, watched));
        if !self.send(roads, index, token, verb) || self.site.has_stopped() {
            self.waiting().remove(&token);
        }
        Box::pin(async {
            match answer.await {
                Ok(Answer::Called(Ok(bytes))) => Reply::decode(&bytes),
                _ => (Reply::Doubtful, Bytes::new()),
            }
        })
    }
}
