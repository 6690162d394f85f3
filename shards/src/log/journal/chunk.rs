//! The journal's on-disk format: encodes and validates file headers, chunk headers and entries.
//!
//! The module is pure. All numbers are big-endian.
//!
//! A journal file starts with a 64-byte header, padded with zeros to one [`SECTOR`]. The rest of the file holds
//! *chunks*. A chunk is a group of entries that are written together, and it begins at a multiple of [`SECTOR`]. The
//! file header is written together with the first chunk.
//!
//! File headers and chunk headers record the journal's *incarnation*, a number that increases with each restart.
//!
//! File header:
//!
//! | at | bytes | field |
//! |---:|---:|---|
//! | 0 | 4 | magic `HWJF` |
//! | 4 | 4 | CRC-32C of the header with this field zero |
//! | 8 | 4 | version of the format of headers, chunks and entries |
//! | 12 | 4 | shard |
//! | 16 | 8 | journal id, drawn at random when the journal was created |
//! | 24 | 8 | file number |
//! | 32 | 8 | number of the oldest file that was still needed when this header was written |
//! | 40 | 8 | sequence number of the file's first chunk |
//! | 48 | 8 | incarnation of the journal that wrote the header |
//! | 56 | 8 | zero |
//!
//! A chunk is a header, its entries, and zeros up to a multiple of [`SECTOR`]. Chunk header:
//!
//! | at | bytes | field |
//! |---:|---:|---|
//! | 0 | 4 | magic `HWJC` |
//! | 4 | 4 | CRC-32C of the header with this field zero |
//! | 8 | 4 | length of all entries together, in bytes |
//! | 12 | 4 | number of entries |
//! | 16 | 4 | CRC of the last entry, or the CRC's initial value (the chunk's seed) if there are no entries |
//! | 20 | 4 | position of the chunk in the file, in sectors |
//! | 24 | 8 | journal id |
//! | 32 | 8 | incarnation of the journal that wrote the chunk |
//! | 40 | 8 | sequence: number of the chunk in the journal, counted from 1 |
//! | 48 | 8 | highest sequence number that was known to be durable when this chunk was written |
//! | 56 | 8 | file number |
//!
//! Entry:
//!
//! | at | bytes | field |
//! |---:|---:|---|
//! | 0 | 4 | CRC-32C of the entry's covered bytes, computed with the previous entry's CRC in this field |
//! | 4 | 1 | kind: 1 = record batch; or a [`Note`]: 2 = truncation, 3 = log start change, 4 = log deletion |
//! | 5 | 3 | zero |
//! | 8 | 4 | length of the body, in bytes |
//! | 12 | 4 | partition index |
//! | 16 | 16 | topic id |
//! | 32 | | the body |
//!
//! The body of a batch entry is the stored batch, with its base offset and leader epoch filled in. The entry's CRC
//! covers the entry header and the batch's first 21 bytes, up to and including the batch's own CRC field. The batch's
//! CRC covers the rest. Together they protect every byte, and the journal does not have to checksum the records again.
//!
//! A note is an entry that changes a log without adding a batch. Its 8-byte body is fully covered by the entry's CRC.
//! The body holds the new end offset for a truncation, the new start offset for a log start change, and zero for a log
//! deletion.
//!
//! A [`Mark`] is stored as a truncation to an offset of 2^63 or more. That lies beyond every log, so releases that know
//! no marks replay it without effect. Bit 62 is set for a leader epoch, and clear for a high watermark.
//!
//! The CRCs form a chain: each entry's CRC depends on the previous entry's CRC, and the chunk header stores the last
//! entry's CRC. The chain detects a torn write that leaves a new chunk header in front of old entries from an earlier
//! incarnation.
//!
//! A file that is no longer needed is recycled: it gets a higher number, and new chunks overwrite the old ones. Every
//! file header and chunk header stores the file number. A header whose number differs from the file's current number is
//! a *leftover* and is ignored.

use bytes::{BufMut, BytesMut};

use crate::batch::{self, BatchHeader, OUTSIDE_CRC_BYTES};
use crate::ids::{LeaderEpoch, Offset, PartitionId, PartitionIndex, ShardId, TopicId};
use crate::log::disk::{FileNo, SECTOR};
use crate::log::{Mark, Note};

/// Maximum length of a chunk in bytes. The journal's configuration must not allow longer chunks.
pub(super) const CHUNK_BYTES_MAX: u64 = i32::MAX as u64;

pub(in crate::log) const CHUNK_HEADER_BYTES: usize = 64;
/// Length of the header in front of an entry's body, in bytes.
pub(in crate::log) const ENTRY_HEADER_BYTES: usize = 32;

/// Length of a [`Note`] entry (a truncation, new log start or log deletion) including its header, in bytes.
pub(super) const NOTE_BYTES: usize = ENTRY_HEADER_BYTES + 8;

const VERSION: u32 = 2;
pub(super) const FILE_MAGIC: u32 = u32::from_be_bytes(*b"HWJF");
const CHUNK_MAGIC: u32 = u32::from_be_bytes(*b"HWJC");
const KIND_BATCH: u8 = 1;
const KIND_TRUNCATED: u8 = 2;
const KIND_STARTED: u8 = 3;
const KIND_DROPPED: u8 = 4;
const MARK: u64 = 1 << 63;
const JOINED: u64 = 1 << 62;
/// Number of leading bytes of a batch entry that the entry's CRC covers. The batch's own CRC covers the rest.
const BATCH_COVERED_BYTES: usize = ENTRY_HEADER_BYTES + OUTSIDE_CRC_BYTES;

/// Rounds up to a multiple of [`SECTOR`].
pub(in crate::log) fn sectors(bytes: usize) -> usize {
    bytes.next_multiple_of(SECTOR)
}

fn field<const N: usize>(header: &[u8; 64], at: usize) -> [u8; N] {
    header[at..at + N].try_into().expect("the fields lie within the header")
}

fn u32_at(header: &[u8; 64], at: usize) -> u32 {
    u32::from_be_bytes(field(header, at))
}

fn u64_at(header: &[u8; 64], at: usize) -> u64 {
    u64::from_be_bytes(field(header, at))
}

/// Returns the CRC of a header, computed with the header's CRC field set to zero.
fn header_crc(header: &[u8; 64]) -> u32 {
    let mut zeroed = *header;
    zeroed[4..8].fill(0);
    crc_fast::crc32_iscsi(&zeroed)
}

/// Header of a journal file: identifies the file and its journal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct FileHeader {
    pub shard: ShardId,
    pub journal: u64,
    pub file: FileNo,
    /// The oldest journal file that crash recovery needed when this header was written; `oldest <= file`.
    pub oldest: FileNo,
    /// Sequence number of the file's first chunk.
    pub first: u64,
    /// The journal's incarnation when this header and the file's first chunk were written. The incarnation is a number
    /// that increases with each restart.
    pub incarnation: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum BadFileHeader {
    Damaged,
    /// The header is intact, but this release does not know its format version.
    Version(u32),
}

impl FileHeader {
    /// Appends the header to `out`, padded with zeros to one [`SECTOR`].
    pub fn put(&self, out: &mut BytesMut) {
        let start = out.len();
        out.put_u32(FILE_MAGIC);
        out.put_u32(0);
        out.put_u32(VERSION);
        out.put_u32(u32::from(self.shard.0));
        out.put_u64(self.journal);
        out.put_u64(self.file.0);
        out.put_u64(self.oldest.0);
        out.put_u64(self.first);
        out.put_u64(self.incarnation);
        out.put_bytes(0, SECTOR - (out.len() - start));
        let header = out[start..].first_chunk_mut().expect("a sector was written");
        let crc = header_crc(header);
        header[4..8].copy_from_slice(&crc.to_be_bytes());
    }

    pub fn parse(sector: &[u8]) -> Result<Self, BadFileHeader> {
        let h: &[u8; 64] = sector.first_chunk().ok_or(BadFileHeader::Damaged)?;
        if u32_at(h, 0) != FILE_MAGIC || u32_at(h, 4) != header_crc(h) {
            return Err(BadFileHeader::Damaged);
        }
        let version = u32_at(h, 8);
        if version != VERSION {
            return Err(BadFileHeader::Version(version));
        }
        let shard = u16::try_from(u32_at(h, 12)).map_err(|_| BadFileHeader::Damaged)?;
        Ok(Self {
            shard: ShardId(shard),
            journal: u64_at(h, 16),
            file: FileNo(u64_at(h, 24)),
            oldest: FileNo(u64_at(h, 32)),
            first: u64_at(h, 40),
            incarnation: u64_at(h, 48),
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::log) struct ChunkHeader {
    pub payload_len: u32,
    pub entries: u32,
    pub last_crc: u32,
    /// Position of the chunk in its file, in bytes; a multiple of [`SECTOR`].
    pub position: u64,
    pub journal: u64,
    pub incarnation: u64,
    pub sequence: u64,
    pub flushed: u64,
    pub file: FileNo,
}

impl ChunkHeader {
    pub fn write(&self, out: &mut [u8; CHUNK_HEADER_BYTES]) {
        let sector = u32::try_from(self.position / SECTOR as u64)
            .expect("the size of a file is checked when the journal is made");
        let mut at = 0;
        let mut put = |bytes: &[u8]| {
            out[at..at + bytes.len()].copy_from_slice(bytes);
            at += bytes.len();
        };
        for word in [CHUNK_MAGIC, 0, self.payload_len, self.entries, self.last_crc, sector] {
            put(&word.to_be_bytes());
        }
        for long in [self.journal, self.incarnation, self.sequence, self.flushed, self.file.0] {
            put(&long.to_be_bytes());
        }
        let crc = header_crc(out);
        out[4..8].copy_from_slice(&crc.to_be_bytes());
    }

    /// Parses the chunk header at the start of `sector`. Returns `None` if it is incomplete or its CRC is wrong.
    pub fn parse(sector: &[u8]) -> Option<Self> {
        let h: &[u8; 64] = sector.first_chunk()?;
        if u32_at(h, 0) != CHUNK_MAGIC || u32_at(h, 4) != header_crc(h) {
            return None;
        }
        Some(Self {
            payload_len: u32_at(h, 8),
            entries: u32_at(h, 12),
            last_crc: u32_at(h, 16),
            position: u64::from(u32_at(h, 20)) * SECTOR as u64,
            journal: u64_at(h, 24),
            incarnation: u64_at(h, 32),
            sequence: u64_at(h, 40),
            flushed: u64_at(h, 48),
            file: FileNo(u64_at(h, 56)),
        })
    }

    /// Returns the length of the chunk in bytes, with its header and padding.
    pub fn len(&self) -> usize {
        sectors(CHUNK_HEADER_BYTES + self.payload_len as usize)
    }

    /// Returns the initial CRC value for a chunk's first entry. The value differs for each chunk, so an entry from
    /// another chunk fails its CRC check.
    pub fn seed(incarnation: u64, sequence: u64) -> u32 {
        let mut name = [0; 16];
        name[..8].copy_from_slice(&incarnation.to_be_bytes());
        name[8..].copy_from_slice(&sequence.to_be_bytes());
        crc_fast::crc32_iscsi(&name)
    }
}

/// Writes the header of a batch's entry. `before` is the CRC of the previous entry. The caller then appends the batch
/// of `len` bytes and calls [`close_batch`].
pub(super) fn put_batch_header(out: &mut BytesMut, before: u32, partition: PartitionId, len: u32) {
    put_entry_header(out, before, KIND_BATCH, partition, len);
}

/// Computes the CRC of `entry` (an entry header followed by its batch) and stores it in the header. Returns this CRC,
/// which seeds the next entry's CRC.
pub(super) fn close_batch(entry: &mut [u8]) -> u32 {
    close_entry(entry, BATCH_COVERED_BYTES)
}

/// Encodes `note` as an entry in `out`, which must be empty. `before` is the CRC of the previous entry. Returns the CRC
/// of the new entry.
pub(super) fn put_note(out: &mut BytesMut, before: u32, partition: PartitionId, note: Note) -> u32 {
    let (kind, offset) = match note {
        Note::Truncated { end } => (KIND_TRUNCATED, end.0),
        Note::Started { start } => (KIND_STARTED, start.0),
        Note::Dropped => (KIND_DROPPED, 0),
    };
    put_entry_header(out, before, kind, partition, (NOTE_BYTES - ENTRY_HEADER_BYTES) as u32);
    out.put_u64(offset);
    close_entry(out, NOTE_BYTES)
}

/// Returns the note as which `mark` is stored.
pub(super) fn note_of(mark: Mark) -> Note {
    let value = match mark {
        Mark::Committed(offset) => offset.0.min(JOINED - 1),
        Mark::Joined(epoch) => JOINED | u64::from(epoch.0),
    };
    Note::Truncated { end: Offset(MARK | value) }
}

fn mark_of(body: u64) -> Option<Mark> {
    match body ^ MARK {
        offset @ ..JOINED => Some(Mark::Committed(Offset(offset))),
        epoch => LeaderEpoch::from_wire(i32::try_from(epoch ^ JOINED).ok()?).map(Mark::Joined),
    }
}

fn put_entry_header(out: &mut BytesMut, before: u32, kind: u8, partition: PartitionId, len: u32) {
    let mut h = [0; ENTRY_HEADER_BYTES];
    h[..4].copy_from_slice(&before.to_be_bytes());
    h[4] = kind;
    h[8..12].copy_from_slice(&len.to_be_bytes());
    h[12..16].copy_from_slice(&partition.index.0.to_be_bytes());
    h[16..].copy_from_slice(&partition.topic.to_bytes());
    out.extend_from_slice(&h);
}

fn close_entry(entry: &mut [u8], covered: usize) -> u32 {
    let crc = crc_fast::crc32_iscsi(&entry[..covered]);
    entry[..4].copy_from_slice(&crc.to_be_bytes());
    crc
}

/// What it takes to find and check an entry without the rest of its chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(in crate::log) struct EntryPlace {
    /// Position of the entry's header in the chunk, in bytes.
    pub at: u32,
    /// The CRC of the previous entry, or the chunk's seed.
    pub crc_before: u32,
}

/// An entry that was read from a chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::log) struct ChunkEntry {
    pub partition: PartitionId,
    pub place: EntryPlace,
    pub body: ChunkEntryBody,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::log) enum ChunkEntryBody {
    Batch {
        header: BatchHeader,
        /// Position in the chunk at which the batch begins, in bytes.
        at: usize,
    },
    Note(Note),
    Mark(Mark),
    /// A batch whose records are damaged, in an entry that is otherwise whole.
    Damaged,
}

/// Parses the entries of `chunk` into `entries`. `chunk` must hold all bytes of the chunk, starting with its header.
/// Returns `false` if an entry is missing, incomplete or damaged.
pub(in crate::log) fn read_entries(
    header: &ChunkHeader,
    chunk: &[u8],
    entries: &mut Vec<ChunkEntry>,
) -> bool {
    salvage_entries(header, chunk, entries)
        && entries.iter().all(|entry| entry.body != ChunkEntryBody::Damaged)
}

/// Like [`read_entries`], but accepts a chunk in which only the records of batches are damaged.
pub(in crate::log) fn salvage_entries(
    header: &ChunkHeader,
    chunk: &[u8],
    entries: &mut Vec<ChunkEntry>,
) -> bool {
    salvage_entries_of(RecordCheck::All, header, chunk, entries)
}

/// Whose records are checked when entries are parsed. Headers always are.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::log) enum RecordCheck {
    All,
    Of(PartitionId),
    /// [`sound_entries_len`] has checked those that matter.
    None,
}

/// Like [`salvage_entries`], but checks `only` these records.
pub(in crate::log) fn salvage_entries_of(
    only: RecordCheck,
    header: &ChunkHeader,
    chunk: &[u8],
    entries: &mut Vec<ChunkEntry>,
) -> bool {
    entries.clear();
    let payload_len = header.payload_len as usize;
    let Some(payload) = chunk.get(CHUNK_HEADER_BYTES..CHUNK_HEADER_BYTES + payload_len) else {
        return false;
    };
    let mut crc = ChunkHeader::seed(header.incarnation, header.sequence);
    let mut at = 0;
    while at < payload_len {
        let Some((entry, len)) = read_entry(&payload[at..], CHUNK_HEADER_BYTES + at, &mut crc, only) else {
            return false;
        };
        entries.push(entry);
        at += len;
    }
    crc == header.last_crc && entries.len() == header.entries as usize
}

/// Returns an entry's kind, the length of its body, and its partition.
fn entry_fields(header: &[u8; ENTRY_HEADER_BYTES]) -> (u8, usize, PartitionId) {
    let word = |at: usize| u32::from_be_bytes(header[at..at + 4].try_into().expect("four bytes"));
    let topic = TopicId::from_bytes(header[16..].try_into().expect("sixteen bytes"));
    (header[4], word(8) as usize, PartitionId { topic, index: PartitionIndex(word(12)) })
}

/// Returns the length of the whole entries at the front of `bytes` in which each batch of `partition` passes its CRC.
/// Their headers are believed: [`read_entry`] takes the same steps, and checks those.
pub(in crate::log) fn sound_entries_len(partition: PartitionId, bytes: &[u8]) -> usize {
    let mut rest = bytes;
    while let Some((header, behind)) = rest.split_first_chunk()
        && let (kind, len, of) = entry_fields(header)
        && let Some((body, behind)) = behind.split_at_checked(len)
        && (kind != KIND_BATCH || of != partition || batch::check_crc(body))
    {
        rest = behind;
    }
    bytes.len() - rest.len()
}

/// Parses the entry at the start of `bytes`. Returns `(entry, length in bytes)`, or `None` if the entry is damaged.
/// `at` is the entry's position in its chunk. `crc` holds the previous entry's CRC, and is updated to this entry's CRC.
pub(in crate::log) fn read_entry(
    bytes: &[u8],
    at: usize,
    crc: &mut u32,
    only: RecordCheck,
) -> Option<(ChunkEntry, usize)> {
    let place = EntryPlace { at: u32::try_from(at).ok()?, crc_before: *crc };
    let h: &[u8; ENTRY_HEADER_BYTES] = bytes.first_chunk()?;
    let (stored, (kind, len, partition)) = (u32::from_be_bytes([h[0], h[1], h[2], h[3]]), entry_fields(h));
    let covered_len = if kind == KIND_BATCH { BATCH_COVERED_BYTES } else { NOTE_BYTES };
    let mut covered = [0; BATCH_COVERED_BYTES];
    let covered = &mut covered[..covered_len];
    covered.copy_from_slice(bytes.get(..covered_len)?);
    covered[..4].copy_from_slice(&crc.to_be_bytes());
    *crc = crc_fast::crc32_iscsi(covered);
    if stored != *crc || h[5..8] != [0; 3] {
        return None;
    }
    let body = bytes[ENTRY_HEADER_BYTES..].get(..len)?;
    let is_whole =
        || ![RecordCheck::All, RecordCheck::Of(partition)].contains(&only) || batch::check_crc(body);
    let body = match kind {
        KIND_BATCH => match batch::parse_header(body) {
            Ok(header) if header.len as usize == len && header.base().is_some() && is_whole() => {
                ChunkEntryBody::Batch { header, at: at + ENTRY_HEADER_BYTES }
            }
            _ => ChunkEntryBody::Damaged,
        },
        KIND_TRUNCATED if body.first().is_some_and(|high| high & 0x80 != 0) => {
            ChunkEntryBody::Mark(mark_of(u64::from_be_bytes(body.try_into().ok()?))?)
        }
        _ => {
            let offset = Offset(u64::from_be_bytes(body.try_into().ok()?));
            ChunkEntryBody::Note(match kind {
                KIND_TRUNCATED => Note::Truncated { end: offset },
                KIND_STARTED => Note::Started { start: offset },
                KIND_DROPPED if offset.0 == 0 => Note::Dropped,
                _ => return None,
            })
        }
    };
    Some((ChunkEntry { partition, place, body }, ENTRY_HEADER_BYTES + len))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::BatchBuilder;
    use crate::ids::{LeaderEpoch, Offset};

    const NOTES: [Note; 3] =
        [Note::Truncated { end: Offset(77) }, Note::Started { start: Offset(u64::MAX) }, Note::Dropped];

    fn read(header: &ChunkHeader, bytes: &[u8]) -> Option<Vec<ChunkEntry>> {
        let mut entries = Vec::new();
        read_entries(header, bytes, &mut entries).then_some(entries)
    }

    fn chunk() -> (ChunkHeader, Vec<u8>) {
        chunk_of(0)
    }

    /// Returns a chunk of three batches and three `Note` entries. Changing `value` changes only the record values and
    /// the CRCs.
    fn chunk_of(value: u8) -> (ChunkHeader, Vec<u8>) {
        let mut out = BytesMut::new();
        let mut crc = ChunkHeader::seed(3, 9);
        for i in 0..3_u64 {
            let batch = BatchBuilder::new().record(1, None, Some(&[value + i as u8; 10])).build();
            let partition = PartitionId { topic: TopicId(7), index: PartitionIndex(i as u32) };
            let mut entry = BytesMut::new();
            put_batch_header(&mut entry, crc, partition, batch.len() as u32);
            batch::put_patched(&mut entry, &batch, Offset(i), LeaderEpoch(1));
            crc = close_batch(&mut entry);
            out.extend_from_slice(&entry);
        }
        for (i, note) in NOTES.into_iter().enumerate() {
            let partition = PartitionId { topic: TopicId(7), index: PartitionIndex(3 + i as u32) };
            let mut entry = BytesMut::new();
            crc = put_note(&mut entry, crc, partition, note);
            assert_eq!(entry.len(), NOTE_BYTES);
            out.extend_from_slice(&entry);
        }
        let header = ChunkHeader {
            payload_len: out.len() as u32,
            entries: 6,
            last_crc: crc,
            position: 8192,
            journal: 5,
            incarnation: 3,
            sequence: 9,
            flushed: 8,
            file: FileNo(2),
        };
        let mut bytes = vec![0; CHUNK_HEADER_BYTES];
        header.write(bytes.first_chunk_mut().unwrap());
        bytes.extend_from_slice(&out);
        bytes.resize(header.len(), 0);
        (header, bytes)
    }

    #[test]
    fn headers_survive_their_bytes() {
        let (header, bytes) = chunk();
        assert_eq!(ChunkHeader::parse(&bytes), Some(header));
        let file = FileHeader {
            shard: ShardId(3),
            journal: 1 << 60,
            file: FileNo(u64::MAX),
            oldest: FileNo(1 << 50),
            first: 1 << 40,
            incarnation: 1 << 30,
        };
        let mut sector = BytesMut::new();
        file.put(&mut sector);
        assert_eq!(sector.len(), SECTOR);
        assert_eq!(FileHeader::parse(&sector), Ok(file));
    }

    #[test]
    fn file_of_another_version_is_told_from_a_damaged_one() {
        let mut sector = BytesMut::new();
        let header = FileHeader {
            shard: ShardId(3),
            journal: 1,
            file: FileNo(1),
            oldest: FileNo(0),
            first: 9,
            incarnation: 1,
        };
        header.put(&mut sector);
        sector[11] = 9;
        assert_eq!(FileHeader::parse(&sector), Err(BadFileHeader::Damaged));
        let h: &mut [u8; 64] = sector.first_chunk_mut().unwrap();
        let crc = header_crc(h);
        h[4..8].copy_from_slice(&crc.to_be_bytes());
        assert_eq!(FileHeader::parse(&sector), Err(BadFileHeader::Version(9)));
    }

    #[test]
    fn entries_are_read_back_with_their_places() {
        let (header, bytes) = chunk();
        let entries = read(&header, &bytes).unwrap();
        assert_eq!(entries.len(), 6);
        for (i, e) in entries.iter().enumerate() {
            assert_eq!(e.partition.index.0 as usize, i);
            match e.body {
                ChunkEntryBody::Batch { header, at } => {
                    assert_eq!(header.base(), Some(Offset(i as u64)));
                    assert_eq!(batch::parse_header(&bytes[at..]), Ok(header));
                }
                ChunkEntryBody::Note(note) => assert_eq!(note, NOTES[i - 3]),
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn every_bit_flip_before_the_padding_is_noticed() {
        let (good, bytes) = chunk();
        let end = CHUNK_HEADER_BYTES + good.payload_len as usize;
        for at in 0..end {
            for bit in 0..8 {
                let mut bad = bytes.clone();
                bad[at] ^= 1 << bit;
                let read = ChunkHeader::parse(&bad).and_then(|h| read(&h, &bad));
                assert_eq!(read, None, "byte {at}, bit {bit}");
            }
        }
    }

    #[test]
    fn entries_of_another_incarnation_do_not_pass_under_a_new_header() {
        let (header, mut bytes) = chunk();
        let newer = ChunkHeader { incarnation: 4, ..header };
        newer.write(bytes.first_chunk_mut().unwrap());
        assert!(ChunkHeader::parse(&bytes).is_some());
        assert_eq!(read(&newer, &bytes), None);
    }

    #[test]
    fn entries_of_another_write_do_not_pass_under_a_header_with_the_same_numbers() {
        let (header, mut bytes) = chunk_of(0);
        let (other, other_bytes) = chunk_of(100);
        assert_eq!(ChunkHeader { last_crc: 0, ..header }, ChunkHeader { last_crc: 0, ..other });
        bytes[CHUNK_HEADER_BYTES..].copy_from_slice(&other_bytes[CHUNK_HEADER_BYTES..]);
        assert!(read(&other, &bytes).is_some());
        assert_eq!(read(&header, &bytes), None);
    }

    #[test]
    fn hostile_lengths_under_a_right_header_crc_are_refused() {
        let (header, bytes) = chunk();
        for (payload_len, entries) in [(0, 3), (header.payload_len, u32::MAX), (u32::MAX, 3), (1, 0), (90, 1)]
        {
            assert_eq!(read(&ChunkHeader { payload_len, entries, ..header }, &bytes), None);
        }
    }
}
