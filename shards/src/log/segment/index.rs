//! A segment's sparse index: maps an offset or a timestamp to the position in the segment where reading begins.
//!
//! This module does no I/O. The index is only a hint: if it is incomplete or missing, readers just start scanning
//! earlier in the segment. Readers always validate the frame that an entry points to. If they find no valid frame
//! there, they rebuild the index.
//!
//! An index file begins with the same header as its segment (`format.rs`), but with the magic `HWIX` and a timestamp of
//! zero. The entries follow in strictly ascending order, each with this layout:
//!
//! | at | bytes | field |
//! |---:|---:|---|
//! | 0 | 4 | CRC-32C of the seed and the rest of the entry |
//! | 4 | 8 | base offset of a batch |
//! | 12 | 8 | position of its frame in the segment |
//! | 20 | 8 | largest timestamp of the batches before it in the segment, ms; -1 for none |
//!
//! There is about one entry for every [`INTERVAL_BYTES`] of the segment, and none for the first batch. Each entry's CRC
//! is seeded from the segment's name, so an entry of another segment or compaction generation fails its CRC.

use bytes::BufMut;

use super::format::{self, BadHeader, SEGMENT_HEADER_BYTES, Seed};
use super::scan::FIRST_FRAME;
use crate::ids::Offset;
use crate::log::disk::SegmentName;

/// Length of the header of an index file, in bytes. The first entry follows it.
pub const INDEX_HEADER_BYTES: usize = SEGMENT_HEADER_BYTES;
/// Length of one entry in an index file, in bytes, including its CRC.
pub const INDEX_ENTRY_BYTES: usize = 28;
/// Minimum distance between two indexed batches, in bytes. The first batch that is at least this far from the last
/// indexed one gets an entry.
pub const INTERVAL_BYTES: u64 = 64 * 1024;
/// The first bytes of an index file.
pub const INDEX_MAGIC: [u8; 4] = *b"HWIX";
/// Sentinel for a missing timestamp.
pub const NO_TIMESTAMP: i64 = -1;

/// An entry of the sparse index, which locates one batch in its segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct IndexEntry {
    /// Base offset of the batch.
    pub offset: Offset,
    /// Position of the batch's frame in the segment.
    pub position: u64,
    /// Largest timestamp of all earlier batches in the segment, in ms; [`NO_TIMESTAMP`] if there are none. It never
    /// decreases from one entry to the next.
    pub timestamp_before_ms: i64,
}

/// Encodes the header of the index file for the segment `name`.
pub fn index_header(name: &SegmentName) -> [u8; INDEX_HEADER_BYTES] {
    format::put(INDEX_MAGIC, name, 0)
}

/// Parses the header of an index file and returns the name of its segment.
pub fn parse_index_header(bytes: &[u8]) -> Result<SegmentName, BadHeader> {
    let (name, zero) = format::parse(INDEX_MAGIC, bytes)?;
    if zero == 0 { Ok(name) } else { Err(BadHeader::Value) }
}

/// The initial CRC value for all entries of one index file. It is computed once for each file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct IndexSeed(Seed);

impl IndexSeed {
    /// Derives the CRC seed of an index file from the name of its segment.
    pub fn of(name: &SegmentName) -> Self {
        Self(Seed::of(INDEX_MAGIC, name))
    }
}

impl IndexEntry {
    /// Encodes the entry, with a CRC that starts from `seed`.
    pub fn to_bytes(&self, seed: IndexSeed) -> [u8; INDEX_ENTRY_BYTES] {
        let mut e = [0; INDEX_ENTRY_BYTES];
        e[..4].copy_from_slice(&seed.0.to_bytes());
        e[4..12].copy_from_slice(&self.offset.0.to_be_bytes());
        e[12..20].copy_from_slice(&self.position.to_be_bytes());
        e[20..].copy_from_slice(&self.timestamp_before_ms.to_be_bytes());
        let crc = crc_fast::crc32_iscsi(&e);
        e[..4].copy_from_slice(&crc.to_be_bytes());
        e
    }

    /// Appends the result of [`Self::to_bytes`] to `out`.
    pub fn put(&self, out: &mut impl BufMut, seed: IndexSeed) {
        out.put_slice(&self.to_bytes(seed));
    }

    /// Parses an entry. Returns `None` if its CRC is wrong.
    fn parse(seed: IndexSeed, bytes: &[u8; INDEX_ENTRY_BYTES]) -> Option<Self> {
        let long = |at: usize| bytes[at..at + 8].try_into().expect("the fields lie within the entry");
        let entry = Self {
            offset: Offset(u64::from_be_bytes(long(4))),
            position: u64::from_be_bytes(long(12)),
            timestamp_before_ms: i64::from_be_bytes(long(20)),
        };
        (entry.to_bytes(seed) == *bytes).then_some(entry)
    }
}

/// Chooses which batches of an active segment get an index entry.
#[derive(Clone, Copy, Debug)]
pub struct IndexBuilder {
    /// Position of the last indexed batch's frame, or of the segment's first frame if no batch is indexed.
    indexed_at: u64,
    max_timestamp_ms: i64,
}

impl Default for IndexBuilder {
    fn default() -> Self {
        Self::new()
    }
}

impl IndexBuilder {
    /// Creates a builder for an empty segment.
    pub fn new() -> Self {
        Self { indexed_at: FIRST_FRAME, max_timestamp_ms: NO_TIMESTAMP }
    }

    /// Creates a builder that continues after the entries of `index`.
    ///
    /// `max_timestamp_ms` is an upper bound on the timestamps in the segment so far. An overestimate, as after a
    /// truncation, only makes timestamp searches begin earlier.
    pub fn resume(index: &Index, max_timestamp_ms: i64) -> Self {
        let last = index.entries.last();
        let before = last.map_or(NO_TIMESTAMP, |e| e.timestamp_before_ms);
        Self {
            indexed_at: last.map_or(FIRST_FRAME, |e| e.position),
            max_timestamp_ms: max_timestamp_ms.max(before),
        }
    }

    /// Records the segment's next batch, whose frame begins at `position`. Returns a new index entry if the batch
    /// should be indexed.
    pub fn add(&mut self, base: Offset, position: u64, max_timestamp_ms: i64) -> Option<IndexEntry> {
        let entry = IndexEntry { offset: base, position, timestamp_before_ms: self.max_timestamp_ms };
        self.max_timestamp_ms = self.max_timestamp_ms.max(max_timestamp_ms);
        if position.saturating_sub(self.indexed_at) < INTERVAL_BYTES {
            return None;
        }
        self.indexed_at = position;
        Some(entry)
    }

    /// Returns the largest timestamp of all batches so far, or [`NO_TIMESTAMP`] if there is none.
    pub fn max_timestamp_ms(&self) -> i64 {
        self.max_timestamp_ms
    }
}

/// The index of one segment in memory. Each entry takes 24 bytes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Index {
    /// The entries, strictly ascending by offset and by position.
    entries: Vec<IndexEntry>,
}

/// The valid part of an index file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LoadedIndex {
    /// The entries before the first invalid entry; empty if the header is invalid.
    pub index: Index,
    /// Length of the file's valid part in bytes, with the header. The file must be truncated to this length before
    /// the next entry is written.
    pub good_bytes: u64,
    /// Why the file is invalid from byte position `good_bytes` on; `None` if the whole file is valid.
    pub bad: Option<BadIndex>,
}

/// The reason why all or part of an index file is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BadIndex {
    /// The file's header is invalid or names a different segment.
    #[error(transparent)]
    Header(#[from] BadHeader),
    /// The file ends in the middle of an entry.
    #[error("the file ends within an entry")]
    CutShort,
    /// An entry fails its CRC: it is corrupt or belongs to another index.
    #[error("an entry is damaged or belongs to another index: its CRC is wrong")]
    Crc,
    /// An entry's offset, position or timestamp is out of order.
    #[error("the entries are not in ascending order")]
    Order,
    /// An entry points at or past the end of the segment.
    #[error("an entry points beyond the end of the segment")]
    Beyond,
}

impl BadIndex {
    /// Whether a crash explains it, which leaves an unfinished write, or entries for batches that recovery has cut off.
    pub(crate) fn is_unfinished(self) -> bool {
        matches!(self, Self::Header(BadHeader::Short) | Self::CutShort | Self::Beyond)
    }
}

impl Index {
    /// Reads the valid part of an index file. `segment_bytes` is the length of the segment.
    pub fn load(name: &SegmentName, bytes: &[u8], segment_bytes: u64) -> LoadedIndex {
        let header = parse_index_header(bytes)
            .and_then(|found| if found == *name { Ok(()) } else { Err(BadHeader::OtherFile) });
        if let Err(bad) = header {
            return LoadedIndex { index: Self::default(), good_bytes: 0, bad: Some(bad.into()) };
        }
        let seed = IndexSeed::of(name);
        let (entries, rest) = bytes[INDEX_HEADER_BYTES..].as_chunks();
        let mut index = Self { entries: Vec::with_capacity(entries.len()) };
        let mut bad = None;
        for entry in entries {
            match IndexEntry::parse(seed, entry) {
                None => bad = Some(BadIndex::Crc),
                Some(entry) if entry.position >= segment_bytes => bad = Some(BadIndex::Beyond),
                Some(entry) if !index.follows(name.base, &entry) => bad = Some(BadIndex::Order),
                Some(entry) => index.entries.push(entry),
            }
            if bad.is_some() {
                break;
            }
        }
        if bad.is_none() && !rest.is_empty() {
            bad = Some(BadIndex::CutShort);
        }
        let good_bytes = (INDEX_HEADER_BYTES + index.entries.len() * INDEX_ENTRY_BYTES) as u64;
        LoadedIndex { index, good_bytes, bad }
    }

    fn follows(&self, segment_base: Offset, entry: &IndexEntry) -> bool {
        let offset_fits = i64::try_from(entry.offset.0).is_ok();
        offset_fits
            && match self.entries.last() {
                Some(last) => {
                    entry.offset > last.offset
                        && entry.position > last.position
                        && entry.timestamp_before_ms >= last.timestamp_before_ms
                }
                None => entry.offset > segment_base && entry.position > FIRST_FRAME,
            }
    }

    /// Appends an entry that an [`IndexBuilder`] has made. Its offset
    /// and position must be higher than those of all other entries.
    pub fn push(&mut self, entry: IndexEntry) {
        let ascends = self.entries.last().is_none_or(|last| {
            last.offset < entry.offset
                && last.position < entry.position
                && last.timestamp_before_ms <= entry.timestamp_before_ms
        });
        assert!(ascends, "entries ascend: {:?} before {entry:?}", self.entries.last());
        self.entries.push(entry);
    }

    /// Returns the entries, strictly ascending by offset and by position.
    pub fn entries(&self) -> &[IndexEntry] {
        &self.entries
    }

    /// Returns the file position from which to scan for the batch that holds `offset`.
    pub fn position_for(&self, offset: Offset) -> u64 {
        self.before(|e| e.offset <= offset)
    }

    /// Returns the file position from which to scan for the first batch with a timestamp of at least `timestamp_ms`.
    pub fn position_for_timestamp(&self, timestamp_ms: i64) -> u64 {
        self.before(|e| e.timestamp_before_ms < timestamp_ms)
    }

    /// Returns the segment position stored in the last index entry that matches the predicate. Falls back to the
    /// position of the segment's first batch. The matching entries must come first, as for `partition_point`.
    fn before(&self, is: impl Fn(&IndexEntry) -> bool) -> u64 {
        match self.entries.partition_point(is) {
            0 => FIRST_FRAME,
            n => self.entries[n - 1].position,
        }
    }

    /// Returns the number of bytes from the last indexed batch to the end of the segment. A result far above
    /// [`INTERVAL_BYTES`] plus the largest batch size means that index entries are missing.
    pub fn bytes_behind(&self, segment_bytes: u64) -> u64 {
        segment_bytes.saturating_sub(self.entries.last().map_or(FIRST_FRAME, |e| e.position))
    }

    /// Removes the entries of the batches at or after `position` in the segment.
    pub fn truncate(&mut self, position: u64) {
        let kept = self.entries.partition_point(|e| e.position < position);
        self.entries.truncate(kept);
    }

    /// Returns the size of this index when written as a file, in bytes.
    pub fn file_bytes(&self) -> u64 {
        (INDEX_HEADER_BYTES + self.entries.len() * INDEX_ENTRY_BYTES) as u64
    }

    /// Appends the whole index file to `out`.
    pub fn put_file(&self, out: &mut impl BufMut, name: &SegmentName) {
        out.put_slice(&index_header(name));
        let seed = IndexSeed::of(name);
        for entry in &self.entries {
            entry.put(out, seed);
        }
    }

    /// Returns the memory that the index takes up, in bytes.
    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.entries.capacity() * size_of::<IndexEntry>()
    }
}
