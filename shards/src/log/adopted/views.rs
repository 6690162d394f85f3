//! Serves reads of *adopted* segments, which are write-ahead log files that also serve as segments. This module does no
//! I/O.
//!
//! The data is converted on the fly, so that readers see a normal segment file and a normal index file. Converted data
//! is cached. The cache never becomes stale, because adopted segments are immutable.
//!
//! The reader's windows take a shorter way (`chunks.rs`): they get the checked batches of one extent, without a
//! conversion. If that extent is damaged, they too get converted data.
//!
//! One request may need several disk reads. These run one after another, and reuse the request's id.
//!
//! If a disk read hits damaged data, the rest of that read is returned as zeros. Every segment reader reports such
//! zeros as damage.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use super::chunks::{self, ChunkCache, ExtentBatches};
use super::layout::{ChunkExtent, Layout, LayoutBuilder};
use super::scan::{ChunkScan, ChunkScanStop, scan_extent};
use crate::batch;
use crate::ids::Map;
use crate::log::disk::{DiskError, DiskEvent, DiskOp, DiskPurpose, FileName, OpNo, SegmentName};
use crate::log::journal::chunk::RecordCheck;
use crate::log::reader::WindowContent;
use crate::log::segment::format::{Seed, SegmentHeader, put_frame_header};
use crate::log::segment::index::INTERVAL_BYTES;
use crate::log::segment::scan::FIRST_FRAME;

/// Maximum number of cached layouts. A layout is the table that locates a segment's batches in a journal file.
const LAYOUTS_MAX: usize = 256;
/// Maximum number of extents in the cached layouts, beside those of the newest. They take 2 MiB.
const EXTENTS_MAX: usize = 32 * 1024;
/// Number of bytes requested in the first attempt to read a layout file. If the file is longer, the read is repeated
/// with four times the size.
const LAYOUT_READ_BYTES: u32 = 16 * 1024;
/// Maximum size of a valid layout file, in bytes.
const LAYOUT_BYTES_MAX: u32 = 16 * 1024 * 1024;

/// Serves one shard's reads of adopted segments (hard-linked journal files). It converts the journal's data to the
/// ordinary segment format.
#[derive(Debug)]
pub(in crate::log) struct AdoptedReads {
    extent_bytes: u32,
    cached_bytes_max: usize,
    reads: Map<OpNo, (ViewRead, ViewDiskRead)>,
    /// A cache of the tables that locate each segment's batches on disk, oldest first.
    layouts: VecDeque<Arc<Layout>>,
    /// A cache of recent disk reads, oldest first. Each entry is `(segment, byte position, data)`, as readers see the
    /// segment. A sequential reader usually continues within the entry where its previous read ended.
    cached: VecDeque<(SegmentName, u64, Bytes)>,
    cached_bytes: usize,
    chunks: ChunkCache,
}

#[derive(Debug)]
struct ViewRead {
    op: OpNo,
    name: SegmentName,
    is_index: bool,
    /// Whether the reader waits for the result, and takes checked batches.
    is_window: bool,
    /// Position of the next byte to read. It refers to the virtual segment file, not the file on disk. At most `end`.
    position: u64,
    end: u64,
    parts: Vec<Bytes>,
}

/// The disk read that a [`ViewRead`] waits for.
#[derive(Debug)]
enum ViewDiskRead {
    Layout {
        len: u32,
    },
    /// A read that is part of a scan of the whole segment. The scan rebuilds the segment's layout (its table of batch
    /// locations), because the stored layout is missing or damaged.
    Scan {
        scan: ChunkScan,
        layout: Box<LayoutBuilder>,
        len: u32,
    },
    Extent(Arc<Layout>, ChunkExtent),
    /// The rest of an extent for a window, behind the chunks that were cached.
    Chunks(Arc<Layout>, ChunkExtent, Vec<Bytes>),
}

/// The next step of a read: issue a disk operation, or deliver the result.
pub(in crate::log) enum AdoptedReadStep {
    Disk(DiskOp),
    Done(DiskEvent),
    Checked(OpNo, WindowContent),
}

fn len_of(runs: &[Bytes]) -> u64 {
    runs.iter().map(|run| run.len() as u64).sum()
}

impl ViewRead {
    /// Collects the part of `bytes` that this read still needs. `bytes` is segment data that begins at position
    /// `start`.
    fn take(&mut self, start: u64, bytes: &Bytes) {
        let end = self.end.min(start + bytes.len() as u64);
        if self.position < end {
            self.parts.push(bytes.slice((self.position - start) as usize..(end - start) as usize));
            self.position = end;
        }
    }

    fn finish(self) -> AdoptedReadStep {
        // A small slice would keep a whole extent in memory, beyond the reader's budget.
        AdoptedReadStep::Done(DiskEvent::Read { op: self.op, result: Ok(self.parts.concat().into()) })
    }
}

impl AdoptedReads {
    pub fn new(extent_bytes: u32, cached_bytes_max: usize) -> Self {
        Self {
            extent_bytes,
            cached_bytes_max: cached_bytes_max / 4,
            reads: Map::default(),
            layouts: VecDeque::new(),
            cached: VecDeque::new(),
            cached_bytes: 0,
            chunks: ChunkCache::new(cached_bytes_max / 4 * 3),
        }
    }

    /// Starts the disk operation `op`. Most operations pass through unchanged.
    ///
    /// The exception is a read of an adopted segment (a journal file that is reused as a segment), or of its index.
    /// Such a read returns data that is converted to the normal segment or index format.
    pub fn begin(&mut self, op: DiskOp) -> AdoptedReadStep {
        let DiskOp::Read {
            op: number,
            file: file @ (FileName::Segment(name) | FileName::Index(name)),
            position,
            len,
        } = op
        else {
            return AdoptedReadStep::Disk(op);
        };
        if !name.is_adopted() {
            return AdoptedReadStep::Disk(op);
        }
        let (is_index, end) = (matches!(file, FileName::Index(_)), position + u64::from(len));
        let is_window = !is_index && matches!(number.purpose(), DiskPurpose::Consumer | DiskPurpose::Replica);
        let read = ViewRead { op: number, name, is_index, is_window, position, end, parts: Vec::new() };
        match self.layouts.iter().rfind(|layout| layout.header.name == name) {
            Some(layout) => self.go_on(read, Arc::clone(layout)),
            None => self.issue(read, ViewDiskRead::Layout { len: LAYOUT_READ_BYTES }),
        }
    }

    /// Drops what is cached of a segment, so that the next read sees its files.
    pub fn forget(&mut self, name: SegmentName) {
        self.chunks.forget(name);
        self.cached.retain(|(cached, ..)| *cached != name);
        self.cached_bytes = self.cached.iter().map(|(.., frames)| frames.len()).sum();
    }

    /// Handles a disk completion, and resumes the request that was waiting for it. If no request was waiting, returns
    /// `event` unchanged. The driver has checked the first `checked_len` bytes of a read.
    pub fn handle(&mut self, event: DiskEvent, checked_len: usize, wall_ms: i64) -> AdoptedReadStep {
        let DiskEvent::Read { op, result } = event else { return AdoptedReadStep::Done(event) };
        let is_checked = result.as_ref().is_ok_and(|bytes| checked_len > 0 && checked_len == bytes.len());
        match (self.reads.remove(&op), result) {
            (Some((read, ViewDiskRead::Layout { len })), result) => {
                self.on_layout(read, len, result, wall_ms)
            }
            (Some((read, ViewDiskRead::Scan { scan, layout, len })), Ok(window)) => {
                self.on_scan(read, scan, layout, len, window)
            }
            (Some((read, ViewDiskRead::Extent(layout, extent))), Ok(chunks)) => {
                self.on_extent(read, layout, &extent, chunks, is_checked)
            }
            (Some((read, ViewDiskRead::Chunks(layout, extent, runs))), Ok(rest)) => {
                self.on_chunks(read, layout, &extent, runs, rest, is_checked)
            }
            (_, result) => AdoptedReadStep::Done(DiskEvent::Read { op, result }),
        }
    }

    fn issue(&mut self, read: ViewRead, awaited: ViewDiskRead) -> AdoptedReadStep {
        let ViewRead { op, name, .. } = read;
        let (file, position, len) = match &awaited {
            ViewDiskRead::Layout { len } => (FileName::Index(name), 0, *len),
            ViewDiskRead::Scan { scan, len, .. } => (FileName::Segment(name), scan.position, *len),
            ViewDiskRead::Extent(_, ChunkExtent { in_file, .. }) => {
                let len = u32::try_from(in_file.end - in_file.start).expect("an extent fits one read");
                (FileName::Segment(name), in_file.start, len)
            }
            ViewDiskRead::Chunks(_, ChunkExtent { in_file, .. }, runs) => {
                let start = in_file.start + len_of(runs);
                (
                    FileName::Segment(name),
                    start,
                    u32::try_from(in_file.end - start).expect("an extent fits one read"),
                )
            }
        };
        self.reads.insert(op, (read, awaited));
        AdoptedReadStep::Disk(DiskOp::Read { op, file, position, len })
    }

    fn on_layout(
        &mut self,
        read: ViewRead,
        len: u32,
        result: Result<Bytes, DiskError>,
        wall_ms: i64,
    ) -> AdoptedReadStep {
        // A crash or a full disk can leave an index unwritten.
        let is_unwritten = matches!(result.as_ref().map(Bytes::len), Ok(0) | Err(DiskError::Missing));
        let (name, bytes) = (read.name, result.unwrap_or_default());
        if let Some(layout) = Layout::parse(&name, &bytes) {
            return self.keep_layout(read, layout);
        }
        if bytes.len() == len as usize && len < LAYOUT_BYTES_MAX {
            return self.issue(read, ViewDiskRead::Layout { len: len * 4 });
        }
        if !is_unwritten {
            tracing::warn!(
                partition = %name.partition, index = %name,
                "the index is damaged; rebuilding it from its segment"
            );
        }
        let layout =
            Box::new(LayoutBuilder::new(SegmentHeader { name, begun_ms: wall_ms }, self.extent_bytes));
        self.issue(read, ViewDiskRead::Scan { scan: ChunkScan::new(name), layout, len: self.extent_bytes })
    }

    fn on_scan(
        &mut self,
        read: ViewRead,
        mut scan: ChunkScan,
        mut layout: Box<LayoutBuilder>,
        len: u32,
        window: Bytes,
    ) -> AdoptedReadStep {
        let is_last = window.len() < len as usize;
        let stopped =
            scan.scan_entries(RecordCheck::Of(read.name.partition), window, |chunk, place, header, batch| {
                layout.push(
                    chunk,
                    place,
                    header.offsets(),
                    batch.len(),
                    batch::max_timestamp_ms(header, &batch),
                );
            });
        if let ChunkScanStop::Needs(need) = stopped
            && !is_last
        {
            let len = self.extent_bytes.max(u32::try_from(need).expect("a chunk fits one read"));
            return self.issue(read, ViewDiskRead::Scan { scan, layout, len });
        }
        self.keep_layout(read, layout.finish())
    }

    fn keep_layout(&mut self, read: ViewRead, layout: Layout) -> AdoptedReadStep {
        let layout = Arc::new(layout);
        let mut extents: usize = self.layouts.iter().map(|layout| layout.extents.len()).sum();
        while (self.layouts.len() == LAYOUTS_MAX || extents > EXTENTS_MAX)
            && let Some(oldest) = self.layouts.pop_front()
        {
            extents -= oldest.extents.len();
        }
        self.layouts.push_back(Arc::clone(&layout));
        self.go_on(read, layout)
    }

    fn on_extent(
        &mut self,
        mut read: ViewRead,
        layout: Arc<Layout>,
        extent: &ChunkExtent,
        chunks: Bytes,
        is_checked: bool,
    ) -> AdoptedReadStep {
        let len = (extent.in_view.end - extent.in_view.start) as usize;
        let (mut frames, seed) = (BytesMut::with_capacity(len), Seed::of_segment(&read.name));
        scan_extent(read.name, extent, &[chunks], is_checked, |batch| {
            put_frame_header(&mut frames, seed, &batch);
            frames.put_slice(&batch);
        });
        let is_whole = frames.len() == len;
        frames.resize(len, 0);
        let frames = frames.freeze();
        read.take(extent.in_view.start, &frames);
        if is_whole {
            while self.cached_bytes + len > self.cached_bytes_max
                && let Some((_, _, oldest)) = self.cached.pop_front()
            {
                self.cached_bytes -= oldest.len();
            }
            self.cached_bytes += len;
            self.cached.push_back((read.name, extent.in_view.start, frames));
        }
        self.go_on(read, layout)
    }

    /// Ends a window whose extent consists of the cached `runs` and `rest`, which comes from the disk.
    fn on_chunks(
        &mut self,
        mut read: ViewRead,
        layout: Arc<Layout>,
        extent: &ChunkExtent,
        mut runs: Vec<Bytes>,
        rest: Bytes,
        is_rest_checked: bool,
    ) -> AdoptedReadStep {
        let (rest_at, is_all_read) = (extent.in_file.start + len_of(&runs), runs.is_empty());
        runs.extend(Some(rest.clone()).filter(|rest| !rest.is_empty()));
        let Some(ExtentBatches { content, is_copy }) =
            chunks::pick(read.name, extent, &runs, is_all_read && is_rest_checked, read.position..read.end)
        else {
            read.is_window = false;
            self.chunks.forget(read.name);
            return if is_all_read {
                self.on_extent(read, layout, extent, rest, false)
            } else {
                self.go_on(read, layout)
            };
        };
        if is_copy && !layout.has_runs() && !rest.is_empty() {
            self.chunks.keep(read.name, rest_at, rest);
        }
        AdoptedReadStep::Checked(read.op, content)
    }

    /// Continues the request with cached data. Returns the finished result, or the next disk read if data is missing.
    fn go_on(&mut self, mut read: ViewRead, layout: Arc<Layout>) -> AdoptedReadStep {
        if read.is_index {
            read.take(0, &layout.index());
            return read.finish();
        }
        if read.position < FIRST_FRAME {
            read.is_window = false;
            read.take(0, &Bytes::copy_from_slice(&layout.header.to_bytes()));
        }
        while read.position < read.end {
            let at = layout.extents.partition_point(|extent| extent.in_view.end <= read.position);
            let Some(extent) = layout.extents.get(at).cloned() else {
                // A scan that met a faulty read has ended too early. The next read tries again.
                self.layouts.retain(|layout| layout.header.name != read.name);
                break;
            };
            if read.is_window && layout.has_runs() {
                // The reader prefetches only from indexed positions, so runs that lie closer are gathered.
                let ChunkExtent { in_view, .. } = &extent;
                read.is_window = in_view.end - in_view.start >= INTERVAL_BYTES || read.end <= in_view.end;
                if read.is_window {
                    return self.issue(read, ViewDiskRead::Chunks(layout, extent, Vec::new()));
                }
            } else if read.is_window {
                let runs = self.chunks.find(read.name, extent.in_file.clone());
                if extent.in_file.start + len_of(&runs) < extent.in_file.end {
                    return self.issue(read, ViewDiskRead::Chunks(layout, extent, runs));
                }
                return self.on_chunks(read, layout, &extent, runs, Bytes::new(), false);
            }
            let holds = |(name, start, frames): &&(SegmentName, u64, Bytes)| {
                *name == read.name && (*start..start + frames.len() as u64).contains(&read.position)
            };
            match self.cached.iter().rfind(holds) {
                Some((_, start, frames)) => read.take(*start, frames),
                None => return self.issue(read, ViewDiskRead::Extent(layout, extent)),
            }
        }
        read.finish()
    }
}
