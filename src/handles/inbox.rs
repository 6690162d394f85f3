//! The response queue of a producer or consumer. It carries responses from the engine's threads to the program's
//! threads.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use highwater_shards::mail::{Answer, Token};
use highwater_shards::reactor::outside::Answers;
use highwater_shards::reactor::passing::SpillQueue;

/// Handles the responses in a [`ResponseInbox`].
pub(super) trait InboxOwner: Send + Sync {
    /// Notifies the owner that responses have arrived, or that no more will arrive. Runs on the shard's thread and must
    /// not block.
    fn on_answers(&self);
}

/// Queues responses until the producer or consumer that sent the requests processes them.
pub(super) struct ResponseInbox {
    answers: SpillQueue<(Token, Answer)>,
    spent_lists: SpillQueue<Vec<Bytes>>,
    has_ended: AtomicBool,
    owner: Weak<dyn InboxOwner>,
}

impl ResponseInbox {
    pub fn new(owner: Weak<dyn InboxOwner>, slots: usize) -> Arc<Self> {
        let (answers, spent_lists) = (SpillQueue::new(slots), SpillQueue::new(slots));
        Arc::new(Self { answers, spent_lists, has_ended: AtomicBool::new(false), owner })
    }

    pub fn next(&self) -> Option<(Token, Answer)> {
        self.answers.pop()
    }

    /// Leaves the emptied list of a read to the thread of the next answer. With glibc's allocator, freeing the memory of
    /// another thread takes that thread's lock.
    pub fn give_back(&self, list: Vec<Bytes>) {
        let _ = self.spent_lists.try_push(list);
    }

    /// Whether a shard has stopped. If so, some responses may never arrive.
    pub fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::SeqCst)
    }
}

impl Answers for ResponseInbox {
    fn on_answer(&self, token: Token, answer: Answer) {
        self.answers.push((token, answer));
        if let Some(owner) = self.owner.upgrade() {
            owner.on_answers();
        }
        self.spent_lists.pop();
    }

    fn on_end(&self) {
        self.has_ended.store(true, Ordering::SeqCst);
        if let Some(owner) = self.owner.upgrade() {
            owner.on_answers();
        }
    }
}
