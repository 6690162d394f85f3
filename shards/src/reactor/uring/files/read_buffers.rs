//! The buffers of disk reads. Large ones are reused, because a fresh page costs more than a copy into it.
//!
//! A buffer belongs to the thread that allocated it. The shard that sends its bytes may be another, and hands it back.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use super::super::buffers::AlignedBuf;

/// Buffers of at least this many bytes are reused, and their lengths are multiples of it.
const STEP_BYTES: usize = 32 * 1024;
/// Maximum number of buffers that wait to be taken back, and of those that a thread keeps beyond them.
const SPARE_MAX: usize = 32;
/// Longer buffers hold a single huge batch, and are not worth their memory.
const REUSED_BYTES_MAX: usize = 4 * 1024 * 1024 + STEP_BYTES;

struct ReadBufferPool {
    /// The buffers in the order in which they came back. The newest is most likely in the processor's cache.
    kept: VecDeque<AlignedBuf>,
    back: SyncSender<AlignedBuf>,
    returned: Receiver<AlignedBuf>,
}

thread_local! {
    static SPARE: RefCell<ReadBufferPool> = {
        let (back, returned) = sync_channel(SPARE_MAX);
        RefCell::new(ReadBufferPool { kept: VecDeque::new(), back, returned })
    };
}

pub(super) struct ReadBuffer {
    memory: Option<AlignedBuf>,
    back: Option<SyncSender<AlignedBuf>>,
}

impl ReadBuffer {
    /// Returns a buffer of `len` bytes or about a quarter more at most.
    pub fn new(len: usize) -> Self {
        if !(STEP_BYTES..=REUSED_BYTES_MAX).contains(&len) {
            return Self { memory: Some(AlignedBuf::zeroed(len)), back: None };
        }
        let lens = len..=(len + len / 4).next_multiple_of(STEP_BYTES);
        SPARE.with_borrow_mut(|ReadBufferPool { kept, back, returned }| {
            kept.extend(returned.try_iter());
            let found =
                kept.iter().rposition(|memory| lens.contains(&memory.len())).and_then(|at| kept.remove(at));
            kept.drain(..kept.len().saturating_sub(SPARE_MAX));
            let memory = found.unwrap_or_else(|| AlignedBuf::zeroed(len.next_multiple_of(STEP_BYTES)));
            Self { memory: Some(memory), back: Some(back.clone()) }
        })
    }

    pub fn as_ptr(&self) -> *mut u8 {
        self.memory().as_ptr()
    }

    fn memory(&self) -> &AlignedBuf {
        self.memory.as_ref().expect("taken only when dropped")
    }
}

impl AsRef<[u8]> for ReadBuffer {
    fn as_ref(&self) -> &[u8] {
        self.memory().as_slice()
    }
}

impl Drop for ReadBuffer {
    fn drop(&mut self) {
        if let (Some(back), Some(memory)) = (&self.back, self.memory.take()) {
            // The memory is freed instead if its thread has enough, or has ended.
            let _ = back.try_send(memory);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_that_another_thread_drops_returns_to_its_own() {
        let buffer = ReadBuffer::new(10 * STEP_BYTES);
        let address = buffer.as_ptr();
        std::thread::scope(|scope| scope.spawn(move || drop(buffer)).join().unwrap());
        let (smaller, larger) = (ReadBuffer::new(2 * STEP_BYTES), ReadBuffer::new(10 * STEP_BYTES + 1));
        assert_eq!(SPARE.with_borrow(|spare| spare.kept.len()), 1);
        assert!(smaller.as_ptr() != address && larger.as_ptr() != address);
        assert_eq!(ReadBuffer::new(9 * STEP_BYTES).as_ptr(), address);
    }
}
