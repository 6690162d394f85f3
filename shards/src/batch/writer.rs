//! Writes a record batch in one pass: each record is encoded directly into the batch's buffer, and the header is
//! filled in at the end.

use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};

use super::rebuild::set_crc;
use super::record::{varint_bytes, zigzag};
use super::{Attributes, BatchProducer, Compression, HEADER_BYTES, MAGIC, PREFIX_BYTES};

/// A batch under construction. Like a producer's batch, it will have base offset 0 and leader epoch -1.
#[derive(Clone, Debug)]
pub struct BatchWriter {
    /// The batch so far. It begins with space reserved for the header, and the encoded records follow.
    bytes: BytesMut,
    /// The batch's base and max timestamps, in ms since the epoch. They are `None` until `push` or `set_timestamp` is
    /// called.
    timestamps_ms: Option<(i64, i64)>,
    records: u32,
}

impl Default for BatchWriter {
    fn default() -> Self {
        Self::with_capacity(0)
    }
}

impl BatchWriter {
    /// Creates an empty batch and reserves `bytes` bytes for its records.
    pub fn with_capacity(bytes: usize) -> Self {
        Self::in_buffer(BytesMut::with_capacity(HEADER_BYTES + bytes))
    }

    /// Creates an empty batch in the memory of `buffer`, whose content is dropped.
    #[doc(hidden)]
    pub fn in_buffer(mut buffer: BytesMut) -> Self {
        buffer.clear();
        buffer.put_bytes(0, HEADER_BYTES);
        Self { bytes: buffer, timestamps_ms: None, records: 0 }
    }

    /// Returns the number of records in the batch so far.
    pub fn records(&self) -> u32 {
        self.records
    }

    /// Returns the size of the batch so far, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the records encoded so far, without the batch header.
    pub fn body(&self) -> &[u8] {
        &self.bytes[HEADER_BYTES..]
    }

    /// Replaces the encoded records with `body` and the record count with `records`. Neither is validated.
    pub fn set_body(&mut self, records: u32, body: &[u8]) {
        self.records = records;
        self.bytes.truncate(HEADER_BYTES);
        self.bytes.put_slice(body);
    }

    /// Adds a record. Header keys cannot be null.
    pub fn push(
        &mut self,
        timestamp_ms: i64,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: &[(&[u8], Option<&[u8]>)],
    ) {
        self.push_with(timestamp_ms, key, nullable_bytes(value), |out| put_nullable(out, value), headers);
    }

    /// `put_value` writes the value with its length, in `value_bytes` bytes.
    #[inline(always)]
    fn push_with(
        &mut self,
        timestamp_ms: i64,
        key: Option<&[u8]>,
        value_bytes: usize,
        put_value: impl FnOnce(&mut BytesMut),
        headers: &[(&[u8], Option<&[u8]>)],
    ) {
        let (base_ms, max_ms) = self.timestamps_ms.unwrap_or((timestamp_ms, timestamp_ms));
        self.timestamps_ms = Some((base_ms, max_ms.max(timestamp_ms)));
        let (time, offset) = (timestamp_ms.wrapping_sub(base_ms), i64::from(self.records));
        let of_headers: usize =
            headers.iter().map(|(key, value)| nullable_bytes(Some(key)) + nullable_bytes(*value)).sum();
        let len = 1
            + varint_bytes(time)
            + varint_bytes(offset)
            + nullable_bytes(key)
            + value_bytes
            + varint_bytes(headers.len() as i64)
            + of_headers;
        let out = &mut self.bytes;
        out.reserve(len + 5);
        put_varint(out, len as i64);
        put_byte(out, 0);
        put_varint(out, time);
        put_varint(out, offset);
        put_nullable(out, key);
        put_value(out);
        put_varint(out, headers.len() as i64);
        for (key, value) in headers {
            put_nullable(out, Some(key));
            put_nullable(out, *value);
        }
        self.records += 1;
    }

    /// Fills in the header and returns the whole batch.
    ///
    /// # Panics
    /// If the batch is larger than 2 GiB.
    pub fn finish(mut self, attributes: Attributes, producer: Option<BatchProducer>) -> Bytes {
        let (base_ms, max_ms) = self.timestamps_ms.unwrap_or((-1, -1));
        let count = i32::try_from(self.records).expect("each record takes some bytes");
        let len = i32::try_from(self.bytes.len() - PREFIX_BYTES).expect("a batch is below 2 GiB");
        let mut h = &mut self.bytes[..HEADER_BYTES];
        h.put_i64(0);
        h.put_i32(len);
        h.put_i32(-1);
        h.put_u8(MAGIC);
        h.put_u32(0);
        h.put_u16(attributes.0);
        h.put_i32(count - 1);
        h.put_i64(base_ms);
        h.put_i64(max_ms);
        match producer {
            Some(p) => {
                h.put_u64(p.id.0);
                h.put_u16(p.epoch.0);
                h.put_u32(p.base_sequence.0);
            }
            None => {
                h.put_i64(-1);
                h.put_i16(-1);
                h.put_i32(-1);
            }
        }
        h.put_i32(count);
        set_crc(&mut self.bytes);
        self.bytes.freeze()
    }

    /// Like [`Self::finish`], but compresses the records if this build has the codec and that makes them smaller.
    #[doc(hidden)]
    pub fn finish_with(mut self, codec: Compression, producer: Option<BatchProducer>) -> Bytes {
        let attributes = self.compress(codec);
        self.finish(attributes, producer)
    }

    /// Does the first half of [`Self::finish_with`]. Only [`Self::finish`] may follow, with these attributes.
    #[doc(hidden)]
    pub fn compress(&mut self, codec: Compression) -> Attributes {
        let mut packed = Vec::new();
        if codec == Compression::None
            || super::codec::compress(codec, self.body(), &mut packed).is_err()
            || packed.len() >= self.body().len()
        {
            return Attributes::default();
        }
        self.set_body(self.records, &packed);
        Attributes(codec as u16)
    }

    /// Sets the batch's base and max timestamps, which are otherwise derived from the records.
    pub fn set_timestamp(&mut self, timestamp_ms: i64) {
        self.timestamps_ms = Some((timestamp_ms, timestamp_ms));
    }
}

/// For a producer that manages the memory of its batches, and lets a program write values in place.
#[doc(hidden)]
impl BatchWriter {
    /// Adds a record whose value is `len` zeros. Returns where the value is in [`Self::buffer`].
    pub fn push_blank(
        &mut self,
        timestamp_ms: i64,
        key: Option<&[u8]>,
        len: usize,
        headers: &[(&[u8], Option<&[u8]>)],
    ) -> Range<usize> {
        let mut start = 0;
        let put_value = |out: &mut BytesMut| {
            put_varint(out, len as i64);
            start = out.len();
            out.put_bytes(0, len);
        };
        self.push_with(timestamp_ms, key, varint_bytes(len as i64) + len, put_value, headers);
        start..start + len
    }

    #[inline]
    pub fn buffer(&mut self) -> &mut BytesMut {
        &mut self.bytes
    }

    /// Splits the unused memory off, as a writer of the next records that has no header.
    pub fn split_rest(&mut self) -> Self {
        Self { bytes: self.bytes.split_off(self.bytes.len()), ..*self }
    }

    /// Whether `rest` is from [`Self::split_rest`] of this batch, which has not changed since.
    pub fn is_continued_by(&self, rest: &Self) -> bool {
        self.bytes.as_ptr_range().end == rest.bytes.as_ptr()
    }

    /// Takes over the records of `rest` without a copy.
    pub fn join(&mut self, rest: Self) {
        assert!(self.is_continued_by(&rest), "the records were numbered for another place");
        (self.timestamps_ms, self.records) = (rest.timestamps_ms, rest.records);
        self.bytes.unsplit(rest.bytes);
    }
}

fn nullable_bytes(bytes: Option<&[u8]>) -> usize {
    bytes.map_or(1, |bytes| varint_bytes(bytes.len() as i64) + bytes.len())
}

/// `BufMut::put_u8` would call `memcpy` for the one byte.
#[inline(always)]
fn put_byte(out: &mut BytesMut, byte: u8) {
    out.extend_from_slice(&[byte]);
}

#[inline(always)]
fn put_varint(out: &mut BytesMut, value: i64) {
    let mut left = zigzag(value);
    while left >= 0x80 {
        put_byte(out, left as u8 | 0x80);
        left >>= 7;
    }
    put_byte(out, left as u8);
}

#[inline(always)]
fn put_nullable(out: &mut BytesMut, bytes: Option<&[u8]>) {
    match bytes {
        Some(bytes) => {
            put_varint(out, bytes.len() as i64);
            out.extend_from_slice(bytes);
        }
        None => put_varint(out, -1),
    }
}
