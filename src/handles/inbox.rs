//! The response queue of a producer or consumer. It carries responses from the engine's threads to the program's
//! threads.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use highwater_shards::mail::{Answer, ReadOut, Token};
use highwater_shards::reactor::outside::{Answers, INLINE_BYTES_MAX};
use highwater_shards::reactor::passing::{Lane, SpillQueue};
use highwater_shards::spares;

const RING_SLOTS: usize = 4;

/// Handles the responses in a [`ResponseInbox`].
pub(super) trait InboxOwner: Send + Sync {
    /// Notifies the owner that responses have arrived, or that no more will arrive. Runs on the shard's thread and must
    /// not block.
    fn on_answers(&self);
}

/// Queues responses until the producer or consumer that sent the requests processes them.
pub(super) struct ResponseInbox {
    answers: Lane<(Token, Answer), INLINE_BYTES_MAX>,
    spent_lists: SpillQueue<Vec<Bytes>>,
    has_ended: AtomicBool,
    owner: Weak<dyn InboxOwner>,
}

impl ResponseInbox {
    pub fn new(owner: Weak<dyn InboxOwner>, slots: usize) -> Arc<Self> {
        let (answers, spent_lists) = (Lane::new(RING_SLOTS, slots), SpillQueue::new(slots));
        Arc::new(Self { answers, spent_lists, has_ended: AtomicBool::new(false), owner })
    }

    /// Returns the next answer, and whether its list of batches is this thread's own.
    #[inline]
    pub fn next(&self) -> Option<(Token, Answer, bool)> {
        self.answers.pop_with(|(token, mut answer), batch| {
            if let (Answer::Read(Ok(read)), false) = (&mut answer, batch.is_empty()) {
                read.records = spares::list_of(spares::copy_plain(batch));
            }
            (token, answer, !batch.is_empty())
        })
    }

    /// Leaves the emptied list of a read to the thread of the next answer. With glibc's allocator, freeing the memory of
    /// another thread takes that thread's lock.
    pub fn give_back(&self, list: Vec<Bytes>, is_own: bool) {
        if is_own { spares::keep_list(list) } else { _ = self.spent_lists.try_push(list) }
    }

    /// Adds a read of one small batch with a copy of that, so that its reader touches none of the log's memory.
    fn push_inline(&self, token: Token, answer: &Answer) -> bool {
        let Answer::Read(Ok(read @ ReadOut { records, aborted, .. })) = answer else { return false };
        let bare =
            || (token, Answer::Read(Ok(ReadOut { records: Vec::new(), aborted: Vec::new(), ..*read })));
        matches!((&records[..], &aborted[..]), ([batch], []) if self.answers.push_with(batch, bare))
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.answers.is_empty()
    }

    /// Whether a shard has stopped. If so, some responses may never arrive.
    pub fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::SeqCst)
    }
}

impl Answers for ResponseInbox {
    fn on_answer(&self, token: Token, answer: Answer) {
        if !self.push_inline(token, &answer) {
            self.answers.push((token, answer));
        }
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
