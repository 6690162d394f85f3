//! Touches the pages of the journal's next block on a thread for files. A small durable append fills a page, so until
//! the journal uses its blocks again, each would wait for a page fault.

use std::io;

use bytes::BytesMut;

use super::super::ring::{BlockingWork, FileCall};

/// The thread may share a core with a shard, so it yields after each piece of this size.
const PIECE_BYTES: usize = 64 * 1024;
const PAGE_BYTES_MIN: usize = 4096;

pub(super) struct FreshBlock(pub BytesMut);

impl FreshBlock {
    pub fn call(&mut self) -> FileCall {
        FileCall::Run(std::ptr::from_mut::<dyn BlockingWork>(self))
    }
}

impl BlockingWork for FreshBlock {
    fn run(&mut self) -> io::Result<()> {
        for piece in self.0.spare_capacity_mut().chunks_mut(PIECE_BYTES) {
            std::thread::yield_now();
            for byte in piece.iter_mut().step_by(PAGE_BYTES_MIN) {
                byte.write(0);
            }
        }
        Ok(())
    }
}
