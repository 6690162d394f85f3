//! The envelope around stored data. Its header lets a reader detect corruption, and data of the wrong kind or version.
//!
//! This module is pure. The byte layout is as follows, with little-endian integers:
//!
//! | at | size | what |
//! |---|---|---|
//! | 0 | 2 | magic, 0x4857 |
//! | 2 | 2 | kind: what the body is |
//! | 4 | 2 | schema: version of the body's format; adding a field requires a new version |
//! | 6 | 2 | flags, 0 |
//! | 8 | 4 | length of the body |
//! | 12 | 4 | CRC-32C of bytes 0..12 and the body |
//! | 16 | | body, in postcard's encoding |
//!
//! The body uses postcard rather than rkyv. A node needs an owned copy of its metadata, so zero-copy access is no help.
//! With postcard, a metadata image of 100,000 partitions is 1.5 MB and is read in 53 ms. With rkyv, it is 7.5 MB and is
//! read in 44 ms.

use crc_fast::{CrcAlgorithm, Digest};
use serde::Serialize;
use serde::de::DeserializeOwned;

const MAGIC: u16 = 0x4857;
const HEADER_LEN: usize = 16;

/// Identifies a serialization format by data type and version. Both are written to the header that precedes each
/// serialized value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Schema {
    /// The name that error messages use for this kind of data.
    pub name: &'static str,
    /// The number by which the header identifies this kind of data.
    pub kind: u16,
    /// Version of the body's format. Adding a field requires a new version.
    pub schema: u16,
}

/// Why stored bytes cannot be read.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EnvelopeError {
    /// The input is shorter than the 16-byte header.
    #[error("{what}: cut short, with only {len} bytes")]
    TooShort {
        /// Name of the kind of data that was expected.
        what: &'static str,
        /// Length of the input, in bytes.
        len: usize,
    },
    /// The input does not begin with Highwater's magic number.
    #[error("{what}: not written by Highwater")]
    Magic {
        /// Name of the kind of data that was expected.
        what: &'static str,
    },
    /// The envelope is intact but holds another kind of data.
    #[error("{what}: found another kind of data (kind {found})")]
    Kind {
        /// Name of the kind of data that was expected.
        what: &'static str,
        /// The kind number in the header.
        found: u16,
    },
    /// The data has a schema version that this release cannot read. That version is either too new or too old.
    #[error("{what}: written by another version of Highwater (schema {found}, this one reads {known})")]
    Newer {
        /// Name of the kind of data that was expected.
        what: &'static str,
        /// The schema version in the header.
        found: u16,
        /// The current schema version of this release.
        known: u16,
    },
    /// The length or the CRC-32C in the header does not match the data.
    #[error("{what}: damaged (the checksum or the length does not match)")]
    Damaged {
        /// Name of the kind of data that was expected.
        what: &'static str,
    },
    /// The envelope is intact, but its body fails to decode or has trailing bytes.
    #[error("{what}: the body cannot be read: {error}")]
    Body {
        /// Name of the kind of data that was expected.
        what: &'static str,
        /// Why decoding failed.
        error: String,
    },
}

/// Puts `body` in an envelope.
pub fn seal<T: Serialize>(schema: Schema, body: &T) -> Vec<u8> {
    let mut bytes = begin();
    put(&mut bytes, body);
    finish(schema, bytes)
}

/// Returns room for a header. The parts of the body are appended with [`put`].
pub(crate) fn begin() -> Vec<u8> {
    vec![0; HEADER_LEN]
}

pub(crate) fn put<T: Serialize>(bytes: &mut Vec<u8>, part: &T) {
    *bytes = postcard::to_extend(part, std::mem::take(bytes))
        .expect("stored types have lengths and plain values only");
}

/// Fills in the header for which [`begin`] left room.
pub(crate) fn finish(schema: Schema, mut bytes: Vec<u8>) -> Vec<u8> {
    let len = u32::try_from(bytes.len() - HEADER_LEN).expect("bodies are bounded far below 4 GiB");
    bytes[0..2].copy_from_slice(&MAGIC.to_le_bytes());
    bytes[2..4].copy_from_slice(&schema.kind.to_le_bytes());
    bytes[4..6].copy_from_slice(&schema.schema.to_le_bytes());
    bytes[8..12].copy_from_slice(&len.to_le_bytes());
    let crc = checksum(&bytes);
    bytes[12..16].copy_from_slice(&crc.to_le_bytes());
    bytes
}

/// Decodes the body of an envelope. Fails if the kind or version differs from `schema`, or if there are trailing bytes.
pub fn open<T: DeserializeOwned>(schema: Schema, bytes: &[u8]) -> Result<T, EnvelopeError> {
    let what = schema.name;
    match check(schema, bytes)? {
        (found, body) if found == schema.schema => read(what, body),
        (found, _) => Err(EnvelopeError::Newer { what, found, known: schema.schema }),
    }
}

/// Decodes the body of an envelope like [`open`], but also accepts schema version `old`. A body of that version is
/// converted by calling `upgrade`.
pub fn open_or_upgrade<T: DeserializeOwned, Old: DeserializeOwned>(
    schema: Schema,
    old: u16,
    upgrade: impl FnOnce(Old) -> T,
    bytes: &[u8],
) -> Result<T, EnvelopeError> {
    let what = schema.name;
    match check(schema, bytes)? {
        (found, body) if found == schema.schema => read(what, body),
        (found, body) if found == old => read(what, body).map(upgrade),
        (found, _) => Err(EnvelopeError::Newer { what, found, known: schema.schema }),
    }
}

/// Checks that the envelope is intact and that its kind is `schema.kind`. Returns `(schema version, body)`.
pub(crate) fn check(schema: Schema, bytes: &[u8]) -> Result<(u16, &[u8]), EnvelopeError> {
    let what = schema.name;
    let Some((header, body)) = bytes.split_at_checked(HEADER_LEN) else {
        return Err(EnvelopeError::TooShort { what, len: bytes.len() });
    };
    let u16_at = |at: usize| u16::from_le_bytes([header[at], header[at + 1]]);
    let u32_at = |at: usize| u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]);
    if u16_at(0) != MAGIC {
        return Err(EnvelopeError::Magic { what });
    }
    if usize::try_from(u32_at(8)) != Ok(body.len()) || u32_at(12) != checksum(bytes) {
        return Err(EnvelopeError::Damaged { what });
    }
    if u16_at(2) != schema.kind {
        return Err(EnvelopeError::Kind { what, found: u16_at(2) });
    }
    Ok((u16_at(4), body))
}

fn read<T: DeserializeOwned>(what: &'static str, mut body: &[u8]) -> Result<T, EnvelopeError> {
    let value = take(what, &mut body)?;
    check_end(what, body)?;
    Ok(value)
}

/// Decodes the next part of a body.
pub(crate) fn take<T: DeserializeOwned>(what: &'static str, body: &mut &[u8]) -> Result<T, EnvelopeError> {
    match postcard::take_from_bytes(body) {
        Ok((part, rest)) => {
            *body = rest;
            Ok(part)
        }
        Err(error) => Err(EnvelopeError::Body { what, error: error.to_string() }),
    }
}

/// Checks that nothing follows the last part of a body.
pub(crate) fn check_end(what: &'static str, rest: &[u8]) -> Result<(), EnvelopeError> {
    if rest.is_empty() {
        return Ok(());
    }
    Err(EnvelopeError::Body { what, error: format!("{} bytes too many", rest.len()) })
}

fn checksum(bytes: &[u8]) -> u32 {
    let mut digest = Digest::new(CrcAlgorithm::Crc32Iscsi);
    digest.update(&bytes[..12]);
    digest.update(&bytes[HEADER_LEN..]);
    u32::try_from(digest.finalize()).expect("a CRC-32 has 32 bits")
}

#[cfg(test)]
mod tests {
    use super::*;

    const THING: Schema = Schema { name: "thing", kind: 7, schema: 1 };

    #[test]
    fn a_body_comes_back_from_its_envelope() {
        let body = (5u64, "text".to_owned());
        let bytes = seal(THING, &body);
        assert_eq!(open::<(u64, String)>(THING, &bytes), Ok(body));
        assert_eq!(bytes[..8], [0x57, 0x48, 7, 0, 1, 0, 0, 0]);
    }

    #[test]
    fn any_changed_bit_and_any_cut_is_noticed() {
        let bytes = seal(THING, &(5u64, "text".to_owned()));
        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(open::<(u64, String)>(THING, &bad).is_err(), "bit {bit}");
        }
        for len in 0..bytes.len() {
            assert!(open::<(u64, String)>(THING, &bytes[..len]).is_err(), "length {len}");
        }
    }

    #[test]
    fn another_kind_or_a_newer_schema_is_refused_by_name() {
        let bytes = seal(Schema { kind: 8, ..THING }, &1u64);
        assert_eq!(open::<u64>(THING, &bytes), Err(EnvelopeError::Kind { what: "thing", found: 8 }));
        let bytes = seal(Schema { schema: 2, ..THING }, &1u64);
        let newer = EnvelopeError::Newer { what: "thing", found: 2, known: 1 };
        assert_eq!(open::<u64>(THING, &bytes), Err(newer));
        let bytes = seal(THING, &(1u64, 2u64));
        assert!(matches!(open::<u64>(THING, &bytes), Err(EnvelopeError::Body { .. })));
    }
}
