//! The record format shared by the Raft journal and the write-ahead files of the redb databases. Does no I/O.
//!
//! A record begins at a block boundary with `[magic u32][crc u32][owner][round u64][number u64][length]`. The body
//! follows, padded with zeros to the next block boundary. Integers are little endian.
//!
//! - `crc` is the CRC-32C of the bytes from `owner` to the end of the body.
//! - `owner` is the id of the log that wrote the record. A database's write-ahead file omits this field.
//! - `round` increases each time writing wraps around to the start of the file.
//! - `number` is the record's sequence number within the round.
//! - `length` is the body's length in bytes. The size of this field depends on the file.

use crc_fast::{CrcAlgorithm, checksum};

use super::direct::BLOCK;

/// Encodes and decodes the records of one file. The parameters are the sizes of two header fields, in bytes: `OWNER`
/// for the log's id, and `LENGTH` for the body's length.
#[derive(Clone, Copy)]
pub struct RecordFraming<const OWNER: usize, const LENGTH: usize> {
    pub magic: [u8; 4],
    /// The id of the log that owns the file. A record with a different id in its header is not valid.
    pub owner: [u8; OWNER],
}

pub struct FramedRecord<'a> {
    /// The round in which the record was written. A new round begins whenever writing restarts at the file's start.
    pub round: u64,
    /// The record's sequence number. Resets to 0 when the file wraps around.
    pub number: u64,
    pub body: &'a [u8],
}

impl<const OWNER: usize, const LENGTH: usize> RecordFraming<OWNER, LENGTH> {
    const ROUND_AT: usize = 8 + OWNER;
    /// Size of the header in bytes.
    pub const HEAD: usize = Self::ROUND_AT + 16 + LENGTH;

    /// Returns the size on disk of a record with a body of `body` bytes.
    pub fn taken(body: usize) -> usize {
        (Self::HEAD + body).next_multiple_of(BLOCK)
    }

    /// Fills in the header of `record`. The slice must hold exactly the header and the body, without padding.
    pub fn seal(&self, record: &mut [u8], round: u64, number: u64) {
        let length = ((record.len() - Self::HEAD) as u64).to_le_bytes();
        let mut at = 8;
        for field in [&self.owner[..], &round.to_le_bytes(), &number.to_le_bytes(), &length[..LENGTH]] {
            record[at..at + field.len()].copy_from_slice(field);
            at += field.len();
        }
        let crc = crc(&record[8..]);
        record[..4].copy_from_slice(&self.magic);
        record[4..8].copy_from_slice(&crc);
    }

    /// Returns the record at the offset `at` of the file, if there is a valid one.
    pub fn read<'a>(&self, file: &'a [u8], at: usize) -> Option<FramedRecord<'a>> {
        let bytes = file.get(at..)?;
        let round = self.claimed_round(bytes)?;
        let (number, length) = bytes[Self::ROUND_AT + 8..Self::HEAD].split_at(8);
        let record = bytes.get(..Self::HEAD.checked_add(usize::try_from(integer(length)).ok()?)?)?;
        let is_whole = crc(&record[8..]) == record[4..8];
        is_whole.then(|| FramedRecord { round, number: integer(number), body: &record[Self::HEAD..] })
    }

    /// Returns the file's wraparound counter from the record header at the start of `bytes`. Does not check the CRC.
    pub fn claimed_round(&self, bytes: &[u8]) -> Option<u64> {
        let head = bytes.get(..Self::HEAD)?;
        let is_ours = head.starts_with(&self.magic) && head[8..Self::ROUND_AT] == self.owner;
        is_ours.then(|| integer(&head[Self::ROUND_AT..][..8]))
    }

    /// Looks for a record at each block boundary from offset `from` onwards, and returns the valid ones.
    pub fn scan(self, file: &[u8], from: usize) -> impl Iterator<Item = FramedRecord<'_>> {
        (from..file.len()).step_by(BLOCK).filter_map(move |at| self.read(file, at))
    }
}

fn integer(little_endian: &[u8]) -> u64 {
    little_endian.iter().rev().fold(0, |value, byte| value << 8 | u64::from(*byte))
}

fn crc(bytes: &[u8]) -> [u8; 4] {
    u32::try_from(checksum(CrcAlgorithm::Crc32Iscsi, bytes)).expect("it has 32 bits").to_le_bytes()
}
