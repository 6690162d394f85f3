//! The calls of one worker to the leaders of a topic.

#![expect(clippy::disallowed_types, reason = "driver: answers arrive on other threads")]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use highwater_queues::wire::{QueueCall, QueueReply, QueueRequest, TakeLimits};
use highwater_shards::mail::{Answer, Op, Token};
use highwater_shards::reactor::outside::Answers;
use tokio::sync::oneshot;

use crate::api::handle_env::HandleEnv;
use crate::api::routes::LeaderRoutes;
use crate::metadata::image::Topic;

/// Another node responds in order, so watches have connections of their own: one for each partition, up to so many.
const WATCH_ROUTES_MAX: usize = 16;

/// Who waits for an answer, and the partition if the call is a watch.
type PendingQueueCall = (oneshot::Sender<Answer>, Option<u32>);

pub(super) struct WorkerCalls {
    pub env: Arc<HandleEnv>,
    pub group: String,
    pub topic: Arc<str>,
    worker: u64,
    pub routes: LeaderRoutes,
    watch_routes: Vec<LeaderRoutes>,
    waiting: Mutex<BTreeMap<Token, PendingQueueCall>>,
    last: AtomicU64,
    /// Whether the worker waits for jobs at the moment.
    pub is_taking: AtomicBool,
}

struct WorkerAnswers(Weak<WorkerCalls>);

impl Answers for WorkerAnswers {
    fn on_answer(&self, token: Token, answer: Answer) {
        let Some(calls) = self.0.upgrade() else { return };
        let Some((sender, watched)) = calls.waiting().remove(&token) else { return };
        // The leader wakes one worker at a time, and this one is busy.
        if let Some(index) = watched.filter(|_| !calls.is_taking.load(Ordering::Relaxed)) {
            calls.tell(index, QueueRequest::Take(TakeLimits::default()));
        }
        // Nobody may be waiting any more.
        let _ = sender.send(answer);
    }

    fn on_end(&self) {
        self.0.upgrade().inspect(|calls| calls.waiting().clear());
    }
}

impl WorkerCalls {
    pub fn new(env: &Arc<HandleEnv>, group: String, topic: &Topic, worker: u64) -> Arc<Self> {
        Arc::new_cyclic(|calls| {
            let routes = || LeaderRoutes::new(topic, env, Arc::new(WorkerAnswers(Weak::clone(calls))));
            let watch_routes =
                std::iter::repeat_with(routes).take(topic.partitions.len().min(WATCH_ROUTES_MAX)).collect();
            let (waiting, last, is_taking) = Default::default();
            let (env, name) = (Arc::clone(env), Arc::clone(&topic.name));
            Self { env, group, topic: name, worker, routes: routes(), watch_routes, waiting, last, is_taking }
        })
    }

    fn waiting(&self) -> MutexGuard<'_, BTreeMap<Token, PendingQueueCall>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn watch_routes(&self) -> usize {
        self.watch_routes.len()
    }

    fn send(&self, routes: &LeaderRoutes, index: u32, token: Token, verb: QueueRequest) -> bool {
        let call = Op::Call(QueueCall::new(&self.group, self.worker, verb).encode());
        routes.submit(index, token, call).is_ok_and(|is_sent| is_sent)
    }

    /// Sends a call whose reply is of no interest.
    pub fn tell(&self, index: u32, verb: QueueRequest) {
        self.send(&self.routes, index, Token(0), verb);
    }

    /// Sends a call at once. Its reply is [`QueueReply::Doubtful`] if none comes.
    pub fn call(&self, index: u32, verb: QueueRequest) -> BoxFuture<'static, (QueueReply, Bytes)> {
        let (token, (sender, answer)) =
            (Token(self.last.fetch_add(1, Ordering::Relaxed) + 1), oneshot::channel());
        let watched = matches!(verb, QueueRequest::Watch(_)).then_some(index);
        let routes = watched
            .map_or(&self.routes, |index| &self.watch_routes[index as usize % self.watch_routes.len()]);
        self.waiting().insert(token, (sender, watched));
        if !self.send(routes, index, token, verb) || self.env.has_stopped() {
            self.waiting().remove(&token);
        }
        Box::pin(async {
            match answer.await {
                Ok(Answer::Called(Ok(bytes))) => QueueReply::decode(&bytes),
                _ => (QueueReply::Doubtful, Bytes::new()),
            }
        })
    }
}
