//! A handle's open addresses at one partition, each with the way to its receiver.

#![expect(clippy::disallowed_types, reason = "driver: threads open and close addresses under a short lock")]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use bytes::Bytes;
use tokio::sync::mpsc;

use crate::handle::Error;

pub(super) struct UnreadPushes {
    pub bytes: AtomicUsize,
    pub bytes_max: AtomicUsize,
    /// Why no more will come.
    pub end: OnceLock<Error>,
}

#[derive(Clone)]
pub(super) struct PushSender {
    pub messages: mpsc::UnboundedSender<Bytes>,
    pub unread: Arc<UnreadPushes>,
}

/// A handle's current channel at one partition. It ends with its last address, as it does in the service's state.
#[derive(Default)]
pub(super) struct ChannelSlot {
    /// Changes are queued under this lock, so that the service sees them in the same order. They are sent after it, because
    /// sending can end other calls and run their wakers.
    table: Mutex<ReceiverTable>,
    pub failed_changes: AtomicU64,
}

#[derive(Default)]
pub(super) struct ReceiverTable {
    pub channel: u64,
    pub next_slot: u64,
    pub senders: BTreeMap<u64, PushSender>,
}

impl ChannelSlot {
    /// Has the channel given up, because nobody knows any more which of its addresses are open.
    pub fn on_failed_change(&self) {
        self.failed_changes.fetch_add(1, Ordering::SeqCst);
    }

    pub fn lock(&self) -> MutexGuard<'_, ReceiverTable> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
