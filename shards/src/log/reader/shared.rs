//! What the jobs of a reader share.

use std::collections::BTreeSet;

use super::super::disk::SegmentName;
use super::ReaderStats;
use super::cursors::SegmentCursors;
use super::indexes::IndexCache;
use super::windows::WindowCache;

/// State shared by all jobs of a reader: disk read sizes, cached file data, indexes, cursors and counters.
#[derive(Debug)]
pub(super) struct ReaderShared {
    /// Bytes per disk read for a low-priority sequential consumer. The size shrinks while the shard is writing.
    pub read_bytes: u32,
    /// Bytes per disk read for a high-priority sequential consumer. Writes do not shrink this size.
    pub urgent_read_bytes: u32,
    /// A job that has scanned this many copied windows waits for no further one.
    pub copies_max: usize,
    pub windows: WindowCache,
    pub indexes: IndexCache,
    pub cursors: SegmentCursors,
    /// Segments in which a read has found damage. They are read past the page cache, which may hold a bad copy.
    pub suspects: BTreeSet<SegmentName>,
    pub stats: ReaderStats,
}
