//! The primitive types of the Kafka protocol: a bounded [`Reader`], a [`Writer`], and the [`Wire`] trait. Every field
//! type of a Kafka message implements that trait.
//!
//! This module is pure and used on every shard core and by clients of the protocol (the command line, tests). Two
//! checks keep a small frame from causing a large allocation. Declared lengths and counts are compared with the
//! remaining bytes before anything is allocated, and one message has at most [`ELEMENTS_MAX`] array elements.
//!
//! Source: the Kafka protocol guide, "Protocol Primitive Types", and KIP-482 (flexible versions).

mod fields;
mod types;

use bytes::{Bytes, BytesMut};
use highwater_shards::spares;

pub(crate) use fields::FieldReader;
pub use types::{Nullable, Uuid, Wire};

/// Maximum number of array elements in one request, including those in nested arrays.
pub const ELEMENTS_MAX: usize = 1 << 18;
/// Maximum number of times that a request may list the same group, partition or transactional id. Only the APIs that
/// call `check_repeats` have this limit.
const REPEATS_MAX: usize = 16;

/// Maximum number of tagged fields in one structure. No schema defines more than four.
const TAGS_MAX: u32 = 64;

/// The version of an API in which a message is read or written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Version {
    /// The API version from the request header.
    pub number: i16,
    /// Whether the version is flexible (KIP-482): lengths are compact, and structures have tagged fields.
    pub flexible: bool,
}

/// Why and where a frame could not be decoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{what}: {kind} at byte {at} of the frame")]
pub struct DecodeError {
    /// The structure and the field that were being decoded.
    pub what: &'static str,
    /// Byte offset in the frame at which the error was detected.
    pub at: usize,
    /// What is wrong with the bytes.
    pub kind: DecodeKind,
}

/// The ways in which a frame can be malformed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeKind {
    /// The frame or a tagged field ends before the value is complete.
    #[error("the message ends early")]
    Short,
    /// The declared length or count is below -1, or too large for the remaining bytes.
    #[error("a declared length or count of {0} does not fit into the bytes that follow")]
    Length(i64),
    /// A field that is not nullable is null.
    #[error("null where a value is required")]
    Null,
    /// A string is not valid UTF-8.
    #[error("a string is not UTF-8")]
    NotUtf8,
    /// A string is longer than the protocol allows.
    #[error("a string has more than 32,767 bytes")]
    LongString,
    /// A topic name is too long. The limit bounds memory use, because the name is copied for each of the topic's
    /// partitions in the request.
    #[error("a topic name has more than 249 bytes")]
    LongTopicName,
    /// A request lists the same group, partition or transactional id too often. Answering every repeat could make the
    /// response huge.
    #[error("the same group or partition is named more than {REPEATS_MAX} times")]
    Repeats,
    /// A varint has more than 32 bits.
    #[error("a variable-length number has more than 32 bits")]
    Varint,
    /// The message has more array elements than the reader allows, by default [`ELEMENTS_MAX`].
    #[error("more than {ELEMENTS_MAX} array elements, or more than the node's memory allows")]
    Elements,
    /// A structure has too many tagged fields, or a tagged field's declared size does not match its content.
    #[error("too many tagged fields, or one whose size does not match its content")]
    Tag,
}

impl DecodeError {
    /// Adds the name of the field being decoded, unless the error already names a nested field.
    #[must_use]
    pub fn within(mut self, what: &'static str) -> Self {
        if self.what.is_empty() {
            self.what = what;
        }
        self
    }
}

type Result<T> = std::result::Result<T, DecodeError>;

/// Reads one frame from front to back. Byte strings are slices of the frame, not copies.
#[derive(Clone, Debug)]
pub struct Reader<'a> {
    frame: &'a Bytes,
    at: usize,
    /// The end of the frame, or the end of the tagged field that is being read. `at <= end <= frame.len()`.
    end: usize,
    elements_left: usize,
}

impl<'a> Reader<'a> {
    /// Returns a reader at the start of `frame` that accepts up to [`ELEMENTS_MAX`] array elements.
    pub fn new(frame: &'a Bytes) -> Self {
        Self::with_elements_max(frame, ELEMENTS_MAX)
    }

    /// Returns a reader that accepts up to `elements_max` array elements. Clients use it to read responses, which can
    /// have more elements than a request may have.
    pub fn with_elements_max(frame: &'a Bytes, elements_max: usize) -> Self {
        Self { frame, at: 0, end: frame.len(), elements_left: elements_max }
    }

    /// Returns the number of unread bytes in the frame, or in the tagged field that is being read.
    pub fn remaining(&self) -> usize {
        self.end - self.at
    }

    /// Returns an error at the current position; [`DecodeError::within`] adds the field's name.
    pub fn error(&self, kind: DecodeKind) -> DecodeError {
        DecodeError { what: "", at: self.at, kind }
    }

    #[inline]
    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let Some(bytes) = self.frame[self.at..self.end].first_chunk::<N>() else {
            return Err(self.error(DecodeKind::Short));
        };
        self.at += N;
        Ok(*bytes)
    }

    /// Reads an `INT8`.
    #[inline]
    pub fn i8(&mut self) -> Result<i8> {
        self.array().map(i8::from_be_bytes)
    }

    /// Reads a big-endian `INT16`.
    #[inline]
    pub fn i16(&mut self) -> Result<i16> {
        self.array().map(i16::from_be_bytes)
    }

    /// Reads a big-endian `INT32`.
    #[inline]
    pub fn i32(&mut self) -> Result<i32> {
        self.array().map(i32::from_be_bytes)
    }

    /// Reads a big-endian `INT64`.
    #[inline]
    pub fn i64(&mut self) -> Result<i64> {
        self.array().map(i64::from_be_bytes)
    }

    /// Reads a `UUID` as a big-endian number.
    pub fn u128(&mut self) -> Result<u128> {
        self.array().map(u128::from_be_bytes)
    }

    /// Reads an unsigned variable-length number of at most 32 bits.
    /// Each byte contains seven bits of the number, the lowest first.
    #[inline]
    pub fn varint(&mut self) -> Result<u32> {
        // Nearly all of these numbers are lengths and counts below 128, which take one byte.
        let [first] = self.array()?;
        if first & 0x80 == 0 {
            return Ok(first.into());
        }
        let mut value = u64::from(first & 0x7f);
        for shift in [7, 14, 21, 28] {
            let [byte] = self.array()?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return u32::try_from(value).map_err(|_| self.error(DecodeKind::Varint));
            }
        }
        Err(self.error(DecodeKind::Varint))
    }

    /// Reads the length of a string, and checks that at least that many bytes remain. The length is an `INT16`, or a
    /// varint in flexible versions. `None` stands for null.
    fn string_len(&mut self, v: Version) -> Result<Option<usize>> {
        let declared = if v.flexible { self.compact_len()? } else { i64::from(self.i16()?) };
        // As in Kafka, a compact string is no longer than the others, so it can be written in any version.
        if declared > i16::MAX.into() {
            return Err(self.error(DecodeKind::LongString));
        }
        self.bounded(declared, 1)
    }

    /// Reads the length of a byte string or of an array, and checks that the remaining bytes can hold that many
    /// elements. The length is an `INT32`, or a varint in flexible versions. `None` stands for null.
    fn long_len(&mut self, v: Version, element_min: usize) -> Result<Option<usize>> {
        let declared = if v.flexible { self.compact_len()? } else { i64::from(self.i32()?) };
        self.bounded(declared, element_min)
    }

    /// Fails if any name occurs in `names` more than [`REPEATS_MAX`] times.
    pub(crate) fn check_repeats<T: Ord>(&self, names: impl Iterator<Item = T>) -> Result<()> {
        let mut names: Vec<T> = names.collect();
        names.sort_unstable();
        match names.chunk_by(T::eq).any(|same| same.len() > REPEATS_MAX) {
            true => Err(self.error(DecodeKind::Repeats)),
            false => Ok(()),
        }
    }

    fn compact_len(&mut self) -> Result<i64> {
        Ok(i64::from(self.varint()?) - 1)
    }

    fn bounded(&self, declared: i64, element_min: usize) -> Result<Option<usize>> {
        if declared == -1 {
            return Ok(None);
        }
        match usize::try_from(declared) {
            Ok(n) if n <= self.remaining() / element_min.max(1) => Ok(Some(n)),
            _ => Err(self.error(DecodeKind::Length(declared))),
        }
    }

    /// Reads the length of an array whose elements take at least `element_min` bytes each. `None` stands for null.
    pub fn count(&mut self, v: Version, element_min: usize) -> Result<Option<usize>> {
        let Some(n) = self.long_len(v, element_min)? else { return Ok(None) };
        let Some(left) = self.elements_left.checked_sub(n) else {
            return Err(self.error(DecodeKind::Elements));
        };
        self.elements_left = left;
        Ok(Some(n))
    }

    /// Reads the length of an array that cannot be null. See [`Self::count`].
    pub fn array_len(&mut self, v: Version, element_min: usize) -> Result<usize> {
        self.count(v, element_min)?.ok_or_else(|| self.error(DecodeKind::Null))
    }

    fn take(&mut self, n: usize) -> &'a [u8] {
        let bytes = &self.frame[self.at..self.at + n];
        self.at += n;
        bytes
    }

    /// Reads a string, or `None` for null.
    pub fn str(&mut self, v: Version) -> Result<Option<&'a str>> {
        let Some(n) = self.string_len(v)? else { return Ok(None) };
        let at = self.at;
        match std::str::from_utf8(self.take(n)) {
            Ok(s) => Ok(Some(s)),
            Err(_) => Err(DecodeError { what: "", at, kind: DecodeKind::NotUtf8 }),
        }
    }

    /// Reads a string that cannot be null.
    pub fn required_str(&mut self, v: Version) -> Result<&'a str> {
        self.str(v)?.ok_or_else(|| self.error(DecodeKind::Null))
    }

    /// Reads a byte string, or `None` for null. The result is a slice of the frame, not a copy.
    pub fn bytes(&mut self, v: Version) -> Result<Option<Bytes>> {
        let Some(n) = self.long_len(v, 1)? else { return Ok(None) };
        let slice = self.frame.slice(self.at..self.at + n);
        self.at += n;
        Ok(Some(slice))
    }

    /// Skips the tagged fields at the end of a structure.
    #[inline]
    pub fn skip_tags(&mut self, v: Version) -> Result<()> {
        self.tags(v, |_, _| Ok(false))
    }

    /// Reads the tagged fields at the end of a structure. `known` is called with each tag number. It either reads the
    /// field and returns `true`, or returns `false` to skip the field.
    pub fn tags(&mut self, v: Version, mut known: impl FnMut(&mut Self, u32) -> Result<bool>) -> Result<()> {
        if !v.flexible {
            return Ok(());
        }
        let count = self.varint()?;
        if count > TAGS_MAX {
            return Err(self.error(DecodeKind::Tag));
        }
        for _ in 0..count {
            let tag = self.varint()?;
            let declared = i64::from(self.varint()?);
            let Some(size) = self.bounded(declared, 1)? else { return Err(self.error(DecodeKind::Tag)) };
            let outer_end = self.end;
            self.end = self.at + size;
            if !known(self, tag)? {
                self.at = self.end;
            }
            if self.at != self.end {
                return Err(self.error(DecodeKind::Tag));
            }
            self.end = outer_end;
        }
        Ok(())
    }
}

/// Writes one frame, or a piece of one.
#[derive(Debug, Default)]
pub struct Writer {
    out: BytesMut,
}

impl Writer {
    /// Returns an empty writer with room for `capacity` bytes and no length prefix.
    pub fn with_capacity(capacity: usize) -> Self {
        Self { out: BytesMut::with_capacity(capacity) }
    }

    /// Begins a frame with room for its length, which [`Self::finish_frame`] fills in.
    pub fn frame(capacity: usize) -> Self {
        let mut writer = Self::with_capacity(capacity + 4);
        writer.i32(0);
        writer
    }

    /// Ends a frame that [`Self::frame`] began, and fills in its length. The length includes `beside` extra bytes that
    /// the caller sends from other buffers, such as the records of a Fetch response.
    pub fn finish_frame(self, beside: usize) -> Bytes {
        self.with_length(beside).freeze()
    }

    /// Like [`Self::frame`], in a buffer that [`Self::finish_spare_frame`] lets this thread use again.
    pub(crate) fn spare_frame(capacity: usize) -> Self {
        let mut writer = Self { out: spares::buffer(capacity + 4) };
        writer.i32(0);
        writer
    }

    pub(crate) fn finish_spare_frame(self) -> Bytes {
        spares::freeze(self.with_length(0))
    }

    fn with_length(mut self, beside: usize) -> BytesMut {
        let len = i32::try_from(self.out.len() - 4 + beside).expect("an answer is bounded far below 2 GiB");
        self.out[..4].copy_from_slice(&len.to_be_bytes());
        self.out
    }

    /// Returns the number of bytes written, including the length prefix if there is one.
    pub fn len(&self) -> usize {
        self.out.len()
    }

    /// Whether nothing has been written, not even a length prefix.
    pub fn is_empty(&self) -> bool {
        self.out.is_empty()
    }

    /// Writes an `INT8`.
    #[inline]
    pub fn i8(&mut self, value: i8) {
        self.raw(&value.to_be_bytes());
    }

    /// Writes a big-endian `INT16`.
    #[inline]
    pub fn i16(&mut self, value: i16) {
        self.raw(&value.to_be_bytes());
    }

    /// Writes a big-endian `INT32`.
    #[inline]
    pub fn i32(&mut self, value: i32) {
        self.raw(&value.to_be_bytes());
    }

    /// Writes a big-endian `INT64`.
    #[inline]
    pub fn i64(&mut self, value: i64) {
        self.raw(&value.to_be_bytes());
    }

    /// Writes a `UUID`, most significant byte first.
    pub fn u128(&mut self, value: u128) {
        self.raw(&value.to_be_bytes());
    }

    /// Writes an `UNSIGNED_VARINT`: seven bits per byte, the lowest first.
    #[inline]
    pub fn varint(&mut self, mut value: u32) {
        while value >= 0x80 {
            self.raw(&[value.to_le_bytes()[0] | 0x80]);
            value >>= 7;
        }
        self.raw(&[value.to_le_bytes()[0]]);
    }

    /// Writes the bytes as they are, without a length.
    #[inline]
    pub fn raw(&mut self, bytes: &[u8]) {
        // Unlike the methods of `BufMut`, this is inlined.
        self.out.extend_from_slice(bytes);
    }

    /// Writes the length of a byte string or of an array; `None` stands for null.
    pub fn long_len(&mut self, len: Option<usize>, v: Version) {
        let len = len.map(|n| i32::try_from(n).expect("a message is bounded far below 2 GiB"));
        if v.flexible {
            self.varint(len.map_or(0, |n| n.unsigned_abs() + 1));
        } else {
            self.i32(len.unwrap_or(-1));
        }
    }

    /// Writes a string or null. In non-flexible versions the length field has 16 bits, so a string of more than 32,767
    /// bytes is truncated at a character boundary. Only an error message can be that long.
    pub fn str(&mut self, value: Option<&str>, v: Version) {
        if v.flexible {
            self.long_len(value.map(str::len), v);
            self.raw(value.unwrap_or_default().as_bytes());
            return;
        }
        let cut = value.map(|s| {
            let fits = s.len().min(i16::MAX.unsigned_abs().into());
            let boundary = (0..=fits).rev().find(|&at| s.is_char_boundary(at)).unwrap_or(0);
            &s[..boundary]
        });
        self.i16(cut.map_or(-1, |s| i16::try_from(s.len()).expect("cut to fit")));
        self.raw(cut.unwrap_or_default().as_bytes());
    }

    /// Ends a structure that has no tagged fields. Writes nothing unless the version is flexible.
    #[inline]
    pub fn no_tags(&mut self, v: Version) {
        if v.flexible {
            self.raw(&[0]);
        }
    }

    /// Writes one tagged field. The caller must already have written the structure's count of tagged fields.
    pub fn tag(&mut self, tag: u32, content: impl FnOnce(&mut Self)) {
        let mut inner = Self::default();
        content(&mut inner);
        self.varint(tag);
        self.varint(u32::try_from(inner.len()).expect("a message is bounded far below 2 GiB"));
        self.raw(&inner.out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: Version = Version { number: 0, flexible: false };
    const FLEXIBLE: Version = Version { number: 9, flexible: true };

    fn decoded<T: Wire>(bytes: &[u8], v: Version) -> Result<T> {
        T::decode(&mut Reader::new(&Bytes::copy_from_slice(bytes)), v)
    }

    #[test]
    fn varints_have_at_most_32_bits() {
        for value in [0, 1, 127, 128, 16_383, 16_384, u32::MAX] {
            let mut w = Writer::default();
            w.varint(value);
            let bytes = w.out.freeze();
            assert_eq!(Reader::new(&bytes).varint(), Ok(value));
        }
        let too_wide = Bytes::from_static(&[0xff, 0xff, 0xff, 0xff, 0x1f]);
        assert_eq!(Reader::new(&too_wide).varint().unwrap_err().kind, DecodeKind::Varint);
        let too_long = Bytes::from_static(&[0x80, 0x80, 0x80, 0x80, 0x80, 0x00]);
        assert_eq!(Reader::new(&too_long).varint().unwrap_err().kind, DecodeKind::Varint);
    }

    #[test]
    fn a_declared_length_beyond_the_frame_is_refused_before_allocation() {
        let huge = [0x7f, 0xff, 0xff, 0xff, 0, 0, 0, 0];
        assert_eq!(decoded::<Vec<i64>>(&huge, OLD).unwrap_err().kind, DecodeKind::Length(0x7fff_ffff));
        assert_eq!(decoded::<Bytes>(&huge, OLD).unwrap_err().kind, DecodeKind::Length(0x7fff_ffff));
        assert_eq!(decoded::<String>(&huge, OLD).unwrap_err().kind, DecodeKind::Length(0x7fff));
        let compact = [0xff, 0xff, 0xff, 0xff, 0x0f, 0];
        assert_eq!(decoded::<Vec<i8>>(&compact, FLEXIBLE).unwrap_err().kind, DecodeKind::Length(0xffff_fffe));
        let negative = (-2i32).to_be_bytes();
        assert_eq!(decoded::<Option<Bytes>>(&negative, OLD).unwrap_err().kind, DecodeKind::Length(-2));
        // Four bytes remain. That is enough for four elements of one byte each, but not for four of eight.
        assert!(decoded::<Vec<i8>>(&[0, 0, 0, 4, 1, 2, 3, 4], OLD).is_ok());
        assert_eq!(
            decoded::<Vec<i64>>(&[0, 0, 0, 4, 1, 2, 3, 4], OLD).unwrap_err().kind,
            DecodeKind::Length(4)
        );
    }

    #[test]
    fn null_is_read_only_where_it_may_stand() {
        for v in [OLD, FLEXIBLE] {
            let mut w = Writer::default();
            None::<Vec<i32>>.encode(&mut w, v);
            None::<Bytes>.encode(&mut w, v);
            None::<String>.encode(&mut w, v);
            let bytes = w.out.freeze();
            let mut r = Reader::new(&bytes);
            assert_eq!(Option::<Vec<i32>>::decode(&mut r, v), Ok(None));
            assert_eq!(Option::<Bytes>::decode(&mut r, v), Ok(None));
            assert_eq!(Option::<String>::decode(&mut r, v), Ok(None));
            assert_eq!(Vec::<i32>::decode(&mut Reader::new(&bytes), v).unwrap_err().kind, DecodeKind::Null);
        }
    }

    #[test]
    fn the_elements_of_one_message_are_bounded_in_sum() {
        let mut w = Writer::default();
        vec![vec![1i8; 600]; 2].encode(&mut w, OLD);
        let bytes = w.out.freeze();
        assert!(Vec::<Vec<i8>>::decode(&mut Reader::with_elements_max(&bytes, 1202), OLD).is_ok());
        let refused = Vec::<Vec<i8>>::decode(&mut Reader::with_elements_max(&bytes, 1201), OLD);
        assert_eq!(refused.unwrap_err().kind, DecodeKind::Elements);
    }

    #[test]
    fn a_tagged_field_ends_where_its_size_says() {
        let read = |bytes: &'static [u8]| {
            let bytes = Bytes::from_static(bytes);
            let mut seen = None;
            let mut r = Reader::new(&bytes);
            let result = r.tags(FLEXIBLE, |r, tag| {
                if tag != 7 {
                    return Ok(false);
                }
                seen = Some(r.i16()?);
                Ok(true)
            });
            result.map(|()| (seen, r.remaining())).map_err(|e| e.kind)
        };
        assert_eq!(read(&[2, 3, 1, 0xaa, 7, 2, 0, 5, 9]), Ok((Some(5), 1)));
        assert_eq!(read(&[1, 7, 3, 0, 5, 9]), Err(DecodeKind::Tag));
        assert_eq!(read(&[1, 7, 1, 0, 5, 9]), Err(DecodeKind::Short));
        assert_eq!(read(&[1, 3, 9, 0]), Err(DecodeKind::Length(9)));
        assert_eq!(read(&[65, 0, 0]), Err(DecodeKind::Tag));
    }

    #[test]
    fn a_string_too_long_for_its_version_is_cut_at_a_character() {
        let long = "ü".repeat(20_000);
        let mut w = Writer::default();
        w.str(Some(&long), OLD);
        let bytes = w.out.freeze();
        assert_eq!(decoded::<String>(&bytes, OLD), Ok("ü".repeat(16_383)));
    }
}
