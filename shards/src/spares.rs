//! Memory that a thread keeps for its next record, so that a record in the steady state allocates nothing.
//!
//! Buffers and lists travel between a driver and its state machine in public types that have no way back. So they return
//! here, as they would to an allocator, and nothing that a state machine does depends on what is kept. A thread keeps at
//! most 256 KiB of buffers and 128 KiB of lists between two turns.
//!
//! It also keeps the journal's next block, whose pages a driver has had touched on another thread.

use std::cell::RefCell;
use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};

const BUFFER_BYTES_MIN: usize = 64;
/// A larger buffer is not kept, since filling it costs far more than allocating it.
const BUFFER_BYTES_MAX: usize = 16 * 1024;
/// The sizes of buffers double in this many steps, so a buffer that stays in use wastes at most a fifth.
const STEPS: usize = 4;
const SIZES: usize = (BUFFER_BYTES_MAX / BUFFER_BYTES_MIN).ilog2() as usize * STEPS + 1;
const KEPT_BYTES_MAX: usize = 256 * 1024;

/// A request up to this size may be a login. The wiping allocator would zero it as it is freed.
const WIPED_BYTES_MAX: usize = 2048;

const LISTS_MAX: usize = 64;
const LIST_PARTS_MAX: usize = 64;

struct Spares {
    /// By size, the oldest first. Each is the unused end of a buffer, which becomes whole once its bytes are dropped.
    buffers: [VecDeque<BytesMut>; SIZES],
    kept_bytes: usize,
    /// The unused end of each copy that waits for [`wipe_copies`], and the length of that copy.
    copies: Vec<(BytesMut, usize)>,
    lists: Vec<Vec<Bytes>>,
    block: NextBlock,
}

enum NextBlock {
    None,
    /// A block of this size will be needed.
    Wanted(usize),
    Coming,
    Ready(BytesMut),
}

impl Spares {
    const fn new() -> Self {
        Self {
            buffers: [const { VecDeque::new() }; SIZES],
            kept_bytes: 0,
            copies: Vec::new(),
            lists: Vec::new(),
            block: NextBlock::None,
        }
    }

    fn keep(&mut self, buffer: BytesMut, (index, size): (usize, usize)) {
        if self.kept_bytes + size <= KEPT_BYTES_MAX {
            self.kept_bytes += size;
            self.buffers[index].push_back(buffer);
        }
    }
}

thread_local! {
    static SPARES: RefCell<Spares> = const { RefCell::new(Spares::new()) };
}

/// A thread that ends may call this after its spares are gone.
#[inline]
fn with_spares<T>(work: impl FnOnce(&mut Spares) -> T) -> Option<T> {
    SPARES.try_with(|spares| work(&mut spares.borrow_mut())).ok()
}

/// Returns the index and the size of the smallest kept buffers that hold `len` bytes.
fn size_for(len: usize) -> Option<(usize, usize)> {
    match len {
        0 => None,
        1..=BUFFER_BYTES_MIN => Some((0, BUFFER_BYTES_MIN)),
        _ if len > BUFFER_BYTES_MAX => None,
        _ => {
            let doublings = ((len - 1) / BUFFER_BYTES_MIN).ilog2() as usize;
            let below = BUFFER_BYTES_MIN << doublings;
            let steps = (len - below).div_ceil(below / STEPS);
            Some((doublings * STEPS + steps, below + steps * (below / STEPS)))
        }
    }
}

/// Returns an empty buffer with room for `len` bytes. [`freeze`] lets it be used again.
pub fn buffer(len: usize) -> BytesMut {
    let Some((index, size)) = size_for(len) else { return BytesMut::with_capacity(len) };
    let free = with_spares(|spares| {
        let kept = &mut spares.buffers[index];
        if !kept.front_mut()?.try_reclaim(size) {
            kept.rotate_left(1);
            return None;
        }
        spares.kept_bytes -= size;
        kept.pop_front()
    });
    free.flatten().unwrap_or_else(|| BytesMut::with_capacity(size))
}

/// Returns the bytes of a buffer from [`buffer`]. Once they are dropped, on any thread, this thread may fill it again.
pub fn freeze(mut buffer: BytesMut) -> Bytes {
    let capacity = buffer.capacity();
    let Some(size) = size_for(capacity).filter(|(_, size)| *size == capacity) else {
        return buffer.freeze();
    };
    let bytes = buffer.split().freeze();
    with_spares(|spares| spares.keep(buffer, size));
    bytes
}

/// Like [`Bytes::copy_from_slice`], for bytes that hold no secret.
#[doc(hidden)]
pub fn copy_plain(bytes: &[u8]) -> Bytes {
    let mut buffer = buffer(bytes.len());
    buffer.extend_from_slice(bytes);
    freeze(buffer)
}

/// Like [`Bytes::copy_from_slice`], for a driver that ends each turn with [`wipe_copies`].
pub fn copy(bytes: &[u8]) -> Bytes {
    let mut buffer = buffer(bytes.len());
    buffer.extend_from_slice(bytes);
    if !(1..=WIPED_BYTES_MAX).contains(&bytes.len()) {
        return freeze(buffer);
    }
    let copy = buffer.split().freeze();
    with_spares(|spares| spares.copies.push((buffer, bytes.len())));
    copy
}

/// Zeroes and keeps the buffers of the small copies that have been dropped, since a request may hold a password. A copy
/// that is still in use is left to its last owner, who frees it.
pub fn wipe_copies() {
    with_spares(|spares| {
        while let Some((mut buffer, len)) = spares.copies.pop() {
            let (index, size) = size_for(len).expect("a small copy has a size that is kept");
            if buffer.try_reclaim(size) {
                buffer.resize(len, 0);
                buffer.clear();
                spares.keep(buffer, (index, size));
            }
        }
    });
}

/// Returns an empty list for the parts of a send or a write.
pub fn list() -> Vec<Bytes> {
    with_spares(|spares| spares.lists.pop()).flatten().unwrap_or_default()
}

/// Like `vec![part]`.
pub fn list_of(part: Bytes) -> Vec<Bytes> {
    let mut list = list();
    list.push(part);
    list
}

/// Drops the parts, and keeps their list for [`list`].
pub fn keep_list(mut list: Vec<Bytes>) {
    list.clear();
    with_spares(|spares| {
        if spares.lists.len() < LISTS_MAX && (1..=LIST_PARTS_MAX).contains(&list.capacity()) {
            spares.lists.push(list);
        }
    });
}

/// Lets go of all buffers. A driver calls this regularly, since buffers that stay in use or have a size that is no longer
/// needed would take the room of others.
pub fn release_buffers() {
    with_spares(|spares| {
        spares.buffers.iter_mut().for_each(|kept| *kept = VecDeque::new());
        spares.kept_bytes = 0;
    });
}

/// Announces a call of [`block`]. All of a thread's calls are for the same size.
pub fn want_block(bytes: usize) {
    with_spares(|spares| {
        if matches!(spares.block, NextBlock::None) {
            spares.block = NextBlock::Wanted(bytes);
        }
    });
}

/// Returns the size of a block that the driver should pass to [`keep_block`] once its pages are touched.
pub fn poll_wanted_block() -> Option<usize> {
    with_spares(|spares| {
        let NextBlock::Wanted(bytes) = spares.block else { return None };
        spares.block = NextBlock::Coming;
        Some(bytes)
    })?
}

/// Keeps an empty block for [`block`].
pub fn keep_block(block: BytesMut) {
    with_spares(|spares| spares.block = NextBlock::Ready(block));
}

/// Returns the block that was wanted, if it has come.
pub fn block() -> Option<BytesMut> {
    with_spares(|spares| match std::mem::replace(&mut spares.block, NextBlock::None) {
        NextBlock::Ready(block) => Some(block),
        other => {
            spares.block = other;
            None
        }
    })?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_length_has_one_size_that_wastes_little() {
        let mut sizes = Vec::new();
        for len in 1..=BUFFER_BYTES_MAX {
            let (index, size) = size_for(len).unwrap();
            assert!(len <= size && size <= BUFFER_BYTES_MIN.max(len + len / STEPS), "{len}");
            sizes.extend((index == sizes.len()).then_some(size));
            assert_eq!(sizes[index], size);
        }
        assert_eq!((sizes.len(), size_for(BUFFER_BYTES_MAX + 1)), (SIZES, None));
    }

    #[test]
    fn a_buffer_is_filled_again_only_when_all_its_bytes_are_dropped() {
        let held = copy(&[1; 3000]).slice(10..20);
        let burst = || {
            assert!(
                [2, 3, 4].map(|byte| (byte, copy(&[byte; 3000]))).iter().all(|(byte, it)| it[10] == *byte)
            )
        };
        (0..10).for_each(|_| burst());
        assert_eq!(held, [1; 10][..]);
        drop(held);
        assert_eq!(allocation_counter::measure(|| (0..10).for_each(|_| burst())).count_total, 0);
    }

    #[test]
    fn a_small_copy_is_kept_only_once_it_is_wiped() {
        let (held, dropped) = (copy(b"one password"), copy(b"another password").as_ptr());
        assert_eq!(SPARES.with_borrow(|spares| spares.kept_bytes), 0);
        wipe_copies();
        assert!(held.is_unique() && held == b"one password"[..], "its owner frees it");
        assert_eq!(buffer(1).as_ptr(), dropped);
    }

    #[test]
    fn what_is_kept_is_bounded() {
        let left = allocation_counter::measure(|| {
            drop(Vec::from_iter((0..5000).map(|len| copy(&vec![0; len]))));
            wipe_copies();
            (0..1000).for_each(|parts| keep_list(Vec::with_capacity(parts)));
        });
        assert!((KEPT_BYTES_MAX..2 * KEPT_BYTES_MAX).contains(&(left.bytes_current as usize)), "{left:?}");
        assert!(allocation_counter::measure(release_buffers).bytes_current <= -(KEPT_BYTES_MAX as i64));
    }
}
