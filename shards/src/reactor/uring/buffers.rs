//! Memory that the kernel writes into: aligned buffers for direct I/O, and the ring of buffers that all receives share.
//!
//! The memory belongs to one shard core and is allocated on its thread. A few dozen receive buffers serve any number of
//! connections, because none is held for long. When a completion is reaped, a client's bytes are copied out and the buffer
//! goes straight back to the kernel. A peer's frames stay where they are, and another buffer takes that one's place.

#![expect(unsafe_code, reason = "driver: memory shared with the kernel")]

use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::io;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU16, Ordering};

use bytes::BytesMut;
use io_uring::types::BufRingEntry;

use super::ring::Ring;
use crate::log::disk::SECTOR;
use crate::spares;

/// Zeroed memory at an address that is a multiple of [`SECTOR`].
#[derive(Debug)]
pub(super) struct AlignedBuf {
    start: NonNull<u8>,
    len: usize,
}

// SAFETY: this is the memory's only owner, and nothing ties the memory to a thread.
unsafe impl Send for AlignedBuf {}
// SAFETY: shared access only reads.
unsafe impl Sync for AlignedBuf {}

impl AlignedBuf {
    pub fn zeroed(len: usize) -> Self {
        assert!(len > 0, "an aligned buffer holds something");
        let layout = Self::layout(len);
        // SAFETY: the layout is not empty.
        let Some(start) = NonNull::new(unsafe { alloc_zeroed(layout) }) else { handle_alloc_error(layout) };
        Self { start, len }
    }

    fn layout(len: usize) -> Layout {
        Layout::from_size_align(len, SECTOR).expect("the length of a buffer is far below isize::MAX")
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn as_ptr(&self) -> *mut u8 {
        self.start.as_ptr()
    }

    pub fn as_slice(&self) -> &[u8] {
        // SAFETY: the memory is ours and initialized, and nobody writes while it is borrowed: an owner who lets the
        // kernel write into it reads it only after the operation has completed.
        unsafe { std::slice::from_raw_parts(self.start.as_ptr(), self.len) }
    }
}

impl Drop for AlignedBuf {
    fn drop(&mut self) {
        // SAFETY: allocated in `zeroed` with the same layout.
        unsafe { dealloc(self.start.as_ptr(), Self::layout(self.len)) };
    }
}

impl AsRef<[u8]> for AlignedBuf {
    fn as_ref(&self) -> &[u8] {
        self.as_slice()
    }
}

/// Buffers that the kernel picks from when bytes arrive on any connection.
pub(super) struct RecvBuffers {
    entries: AlignedBuf,
    /// By id. A buffer is empty while the kernel has its room.
    data: Vec<BytesMut>,
    count: u16,
    bytes_each: usize,
    tail: u16,
}

impl RecvBuffers {
    /// Registers `count` buffers (a power of two) with the ring.
    ///
    /// # Errors
    ///
    /// Fails if the kernel refuses. In that case each receive needs a buffer of its own.
    pub fn register(ring: &mut Ring, count: u16, bytes_each: usize) -> io::Result<Self> {
        assert!(count.is_power_of_two() && count <= 1 << 15, "the kernel takes a power of two up to 32768");
        let entries = AlignedBuf::zeroed(usize::from(count) * size_of::<BufRingEntry>());
        let data = (0..count).map(|_| spares::buffer(bytes_each)).collect();
        let mut buffers = Self { entries, data, count, bytes_each, tail: 0 };
        // SAFETY: the entries live until they are unregistered, or forever when operations never ended: the driver
        // is leaked then.
        unsafe { ring.register_buffers(buffers.entries.as_ptr().cast(), count)? };
        for id in 0..count {
            buffers.give_back(id);
        }
        Ok(buffers)
    }

    /// Returns buffer `id`, for which a completion has reported `len` bytes. The caller may exchange it for an empty one
    /// of the same size, and then calls [`Self::give_back`].
    pub fn received(&mut self, id: u16, len: usize) -> &mut BytesMut {
        let buffer = &mut self.data[usize::from(id)];
        assert!(
            buffer.is_empty() && len <= self.bytes_each,
            "the kernel fills the buffers that it was given"
        );
        // SAFETY: the kernel has written `len` bytes at the start, within the capacity, and is done with the buffer.
        unsafe { buffer.set_len(len) };
        buffer
    }

    /// Lets the kernel use buffer `id` again.
    pub fn give_back(&mut self, id: u16) {
        assert!(id < self.count, "the buffer is one of this ring");
        let index = usize::from(self.tail & (self.count - 1));
        let base = self.entries.as_ptr().cast::<BufRingEntry>();
        // SAFETY: the index lies inside the ring, whose memory is ours; the kernel reads an entry only after the
        // tail has passed it.
        let entry = unsafe { &mut *base.add(index) };
        let buffer = &mut self.data[usize::from(id)];
        buffer.clear();
        assert!(buffer.capacity() >= self.bytes_each, "a buffer has the room that the kernel is told of");
        entry.set_addr(buffer.spare_capacity_mut().as_mut_ptr() as u64);
        entry.set_len(u32::try_from(self.bytes_each).expect("a receive buffer is far below 4 GiB"));
        entry.set_bid(id);
        self.tail = self.tail.wrapping_add(1);
        // SAFETY: the tail lies in the first entry's reserved field, aligned for u16, and only this thread writes it.
        let tail = unsafe { AtomicU16::from_ptr(BufRingEntry::tail(base).cast_mut()) };
        tail.store(self.tail, Ordering::Release);
    }
}
