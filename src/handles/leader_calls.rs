//! Operations on the leaders of one topic, each with a future of its answer.

#![expect(clippy::disallowed_types, reason = "driver: answers arrive on several of the engine's threads")]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use highwater_shards::mail::{Answer, Op, Token};
use highwater_shards::reactor::outside::Answers;
use highwater_shards::reactor::passing::SpillQueue;
use tokio::sync::oneshot;

use super::handle_env::HandleEnv;
use super::routes::LeaderRoutes;
use crate::handle::{Error, Result};
use crate::metadata::image::Topic;

/// Gets the answer on the thread where it arrives, and must not block. It is dropped if the engine stops.
type OnAnswer = Box<dyn FnOnce(Answer) + Send>;

#[derive(Default)]
struct CallInbox {
    last_token: AtomicU64,
    /// Callers leave their calls here, so that no shard waits for a caller with the lock.
    new_calls: SpillQueue<(Token, OnAnswer)>,
    awaited: Mutex<BTreeMap<Token, OnAnswer>>,
}

impl CallInbox {
    fn awaited(&self) -> MutexGuard<'_, BTreeMap<Token, OnAnswer>> {
        let mut awaited = self.awaited.lock().unwrap_or_else(PoisonError::into_inner);
        awaited.extend(std::iter::from_fn(|| self.new_calls.pop()));
        awaited
    }
}

impl Answers for CallInbox {
    fn on_answer(&self, token: Token, answer: Answer) {
        let awaited = self.awaited().remove(&token);
        if let Some(on_answer) = awaited {
            on_answer(answer);
        }
    }

    fn on_end(&self) {
        let _dropped_without_the_lock = std::mem::take(&mut *self.awaited());
    }
}

pub(super) struct LeaderCalls {
    pub routes: LeaderRoutes,
    inbox: Arc<CallInbox>,
}

impl LeaderCalls {
    pub fn new(topic: &Topic, env: &Arc<HandleEnv>) -> Self {
        let inbox = Arc::<CallInbox>::default();
        Self { routes: LeaderRoutes::new(topic, env, Arc::clone(&inbox) as _), inbox }
    }

    /// Sends an operation whose answer is of no interest.
    pub fn tell(&self, index: u32, op: Op) {
        let _ = self.routes.submit(index, Token(0), op);
    }

    /// Sends an operation at once. The result is `None` if the partition has no leader, and an error if the topic was
    /// deleted or the engine stops. `observe` runs when the answer arrives, even if nobody waits for it any more.
    pub fn call<F: FnOnce(&Answer) + Send + 'static>(
        &self,
        index: u32,
        op: Op,
        observe: F,
    ) -> impl Future<Output = Result<Option<Answer>>> + Send + use<F> {
        let (sender, answer) = oneshot::channel();
        let on_answer = move |answer| {
            observe(&answer);
            // Nobody may be waiting any more.
            let _ = sender.send(answer);
        };
        let token = Token(self.inbox.last_token.fetch_add(1, Ordering::Relaxed) + 1);
        self.inbox.new_calls.push((token, Box::new(on_answer)));
        let is_sent = self.routes.submit(index, token, op);
        if is_sent != Ok(true) {
            let _dropped_without_the_lock = self.inbox.awaited().remove(&token);
        }
        async move {
            if is_sent? { answer.await.map(Some).map_err(|_| Error::stopped().unknown()) } else { Ok(None) }
        }
    }
}
