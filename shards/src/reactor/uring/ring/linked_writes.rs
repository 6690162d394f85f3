//! Makes one completion of the two that io_uring posts for a write and its linked flush.
//!
//! A flush that succeeds says nothing of its write: Linux may keep the link after a short write, for example at the limit
//! of a file's size. So the write posts its own result, and does not use `IOSQE_CQE_SKIP_SUCCESS`.

use super::{Completion, CompletionTag};

struct LinkedWrite {
    tag: CompletionTag,
    len: u32,
    /// The one of its two completions that has been reaped.
    first: Option<Completion>,
}

/// The linked writes in flight. The journal bounds their number.
#[derive(Default)]
pub(super) struct LinkedWrites(Vec<LinkedWrite>);

impl LinkedWrites {
    pub fn push(&mut self, tag: CompletionTag, len: u32) {
        self.0.push(LinkedWrite { tag, len, first: None });
    }

    /// Whether `tag` is that of a write whose flush has not been reaped.
    pub fn awaits_flush(&self, tag: CompletionTag) -> bool {
        self.0.iter().any(|write| write.tag == tag && write.first.is_none())
    }

    /// Takes any completion of the kernel, and returns the one that the driver gets for it.
    pub fn on_completion(&mut self, c: Completion) -> Option<Completion> {
        let Some(at) = self.0.iter().position(|write| c.tag == write.tag || c.tag == write.tag.of_flush())
        else {
            assert!(!c.is_flush(), "a linked flush has a write");
            return Some(c);
        };
        let first = self.0[at].first.replace(c)?;
        let len = self.0.swap_remove(at).len;
        let (write, flush) = if c.is_flush() { (first, c) } else { (c, first) };
        // The kernel reports a failed flush only once, so a short write must not hide it.
        let has_flush_failed = flush.result < 0 && flush.result != -libc::ECANCELED;
        Some(if has_flush_failed || u32::try_from(write.result) == Ok(len) { flush } else { write })
    }
}

#[cfg(test)]
mod tests {
    use super::super::CompletionKind;
    use super::*;

    #[test]
    fn success_takes_a_whole_write_and_its_flush() {
        let (tag, mut linked) = (CompletionTag::slot(CompletionKind::Disk, 5), LinkedWrites::default());
        for (written, flushed, outcome) in [
            (8192, 0, (true, 0)),
            (8192, -libc::ECANCELED, (true, -libc::ECANCELED)),
            (4096, 0, (false, 4096)),
            (4096, -libc::ECANCELED, (false, 4096)),
            (4096, -libc::EIO, (true, -libc::EIO)),
            (-libc::ENOSPC, -libc::ECANCELED, (false, -libc::ENOSPC)),
        ] {
            let (write, flush) = (Completion::last(tag, written), Completion::last(tag.of_flush(), flushed));
            for order in [[write, flush], [flush, write]] {
                linked.push(tag, 8192);
                let came = order.map(|c| linked.on_completion(c).map(|c| (c.is_flush(), c.result)));
                assert_eq!(came, [None, Some(outcome)]);
            }
        }
    }
}
