//! Touches the pages of the journal's next block on a thread for files. A small durable append fills a page, so until
//! the journal uses its blocks again, each would wait for a page fault.

use std::io;

use bytes::{BufMut as _, BytesMut};

use super::super::ring::{BlockingWork, FileCall};

/// The thread may share a core with a shard, so it yields after each piece of this size.
const PIECE_BYTES: usize = 64 * 1024;

pub(super) struct FreshBlock(pub BytesMut);

impl FreshBlock {
    pub fn call(&mut self) -> FileCall {
        FileCall::Run(std::ptr::from_mut::<dyn BlockingWork>(self))
    }
}

impl BlockingWork for FreshBlock {
    fn run(&mut self) -> io::Result<()> {
        while self.0.len() < self.0.capacity() {
            std::thread::yield_now();
            self.0.put_bytes(0, PIECE_BYTES.min(self.0.capacity() - self.0.len()));
        }
        self.0.clear();
        Ok(())
    }
}
