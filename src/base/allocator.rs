//! An allocator that wipes small blocks as they are freed.

#![expect(unsafe_code, reason = "driver: an allocator handles raw memory")]

use std::alloc::{GlobalAlloc, Layout};

/// Size in bytes of the largest allocation that is zeroed when freed. Keys and cipher states are smaller.
const WIPED_BYTES_MAX: usize = 2048;

/// Wraps an allocator, and zeroes each block of up to 2 KiB before it is freed.
///
/// The TLS libraries leave the keys of closed connections in freed memory, where a core dump would show them. The
/// `highwater` program uses this allocator, and so should a program that embeds a node:
///
/// ```
/// use std::alloc::System;
///
/// #[global_allocator]
/// static ALLOCATOR: highwater::Wiping<System> = highwater::Wiping(System);
/// ```
#[derive(Debug, Default)]
pub struct Wiping<A>(pub A);

// SAFETY: every block comes from the inner allocator and goes back to it with the same layout.
unsafe impl<A: GlobalAlloc> GlobalAlloc for Wiping<A> {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's guarantees are passed on.
        unsafe { self.0.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's guarantees are passed on.
        unsafe { self.0.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, mut block: *mut u8, layout: Layout) {
        if layout.size() <= WIPED_BYTES_MAX {
            // SAFETY: the caller gives up a block of this size.
            unsafe { block.write_bytes(0, layout.size()) };
            // Otherwise the compiler removes writes to memory that is about to be freed.
            block = std::hint::black_box(block);
        }
        // SAFETY: the caller's guarantees are passed on.
        unsafe { self.0.dealloc(block, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, old: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        if layout.size() > WIPED_BYTES_MAX {
            // SAFETY: the caller's guarantees are passed on.
            return unsafe { self.0.realloc(old, layout, size) };
        }
        // SAFETY: the caller guarantees that the new layout is valid. The blocks are distinct, and both have the bytes
        // that are copied.
        unsafe {
            let new = self.alloc(Layout::from_size_align_unchecked(size, layout.align()));
            if !new.is_null() {
                old.copy_to_nonoverlapping(new, layout.size().min(size));
                self.dealloc(old, layout);
            }
            new
        }
    }
}
