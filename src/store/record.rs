//! The record framing shared by a database's write-ahead file and the Raft journal. This module does no I/O.
//!
//! A record begins at a block boundary with `[magic u32][crc u32][owner][round u64][number u64][length]`. The body
//! follows, padded with zeros to the next block boundary. Numbers are little endian. `crc` is the CRC-32C of the bytes
//! from `owner` to the end of the body. The sizes of `owner` and `length` depend on the file.

use crc_fast::{CrcAlgorithm, checksum};

use super::direct::BLOCK;

/// The record framing of one file. `OWNER` and `LENGTH` are the sizes in bytes of the header fields `owner` and
/// `length`.
#[derive(Clone, Copy)]
pub struct Framing<const OWNER: usize, const LENGTH: usize> {
    pub magic: [u8; 4],
    /// Identifies the log that the file belongs to. Records of another owner are not valid.
    pub owner: [u8; OWNER],
}

pub struct Record<'a> {
    /// The round in which the record was written. A new round begins whenever writing restarts at the file's start.
    pub round: u64,
    /// The record's sequence number within its round, starting at 0.
    pub number: u64,
    pub body: &'a [u8],
}

impl<const OWNER: usize, const LENGTH: usize> Framing<OWNER, LENGTH> {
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
    pub fn read<'a>(&self, file: &'a [u8], at: usize) -> Option<Record<'a>> {
        let bytes = file.get(at..)?;
        let round = self.claimed_round(bytes)?;
        let (number, length) = bytes[Self::ROUND_AT + 8..Self::HEAD].split_at(8);
        let record = bytes.get(..Self::HEAD.checked_add(usize::try_from(integer(length)).ok()?)?)?;
        let is_whole = crc(&record[8..]) == record[4..8];
        is_whole.then(|| Record { round, number: integer(number), body: &record[Self::HEAD..] })
    }

    /// Reads `round` from the record header at the start of `bytes`, even if the record is damaged. The round tells
    /// which pass over the file wrote the record.
    pub fn claimed_round(&self, bytes: &[u8]) -> Option<u64> {
        let head = bytes.get(..Self::HEAD)?;
        let is_ours = head.starts_with(&self.magic) && head[8..Self::ROUND_AT] == self.owner;
        is_ours.then(|| integer(&head[Self::ROUND_AT..][..8]))
    }

    /// Looks for a record at each block boundary from offset `from` onwards, and returns the valid ones.
    pub fn scan(self, file: &[u8], from: usize) -> impl Iterator<Item = Record<'_>> {
        (from..file.len()).step_by(BLOCK).filter_map(move |at| self.read(file, at))
    }
}

fn integer(little_endian: &[u8]) -> u64 {
    little_endian.iter().rev().fold(0, |value, byte| value << 8 | u64::from(*byte))
}

fn crc(bytes: &[u8]) -> [u8; 4] {
    u32::try_from(checksum(CrcAlgorithm::Crc32Iscsi, bytes)).expect("it has 32 bits").to_le_bytes()
}
