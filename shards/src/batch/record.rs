//! Reads the decompressed records of a batch without copying them.
//!
//! A record has the following fields. All varints are zigzag-coded.
//!
//! - length (varint) and attributes (1 byte)
//! - timestamp delta (varlong) and offset delta (varint)
//! - key: length (varint, -1 for null), then the bytes
//! - value: encoded like the key
//! - headers: a count (varint), then each header's key and value, encoded as above. A header's key cannot be null.

use bytes::BufMut;

use super::{BatchError, BatchHeader};

const BAD: BatchError = BatchError::Invalid("a record's length fields do not match its content");

/// The unread bytes of a record, or of all records of a batch. Its methods return `None` if the bytes are malformed.
#[derive(Clone, Copy)]
struct RecordCursor<'a>(&'a [u8]);

impl<'a> RecordCursor<'a> {
    /// Reads a zigzag varint of at most `BITS` bits.
    #[inline(always)]
    fn varint<const BITS: u32>(&mut self) -> Option<i64> {
        let (&first, left) = self.0.split_first()?;
        if first < 0x80 {
            self.0 = left;
            return Some(unzigzag(u64::from(first)));
        }
        let (&second, left) = left.split_first()?;
        if second < 0x80 {
            self.0 = left;
            return Some(unzigzag(u64::from(first & 0x7f) | u64::from(second) << 7));
        }
        self.varint_long::<BITS>()
    }

    fn varint_long<const BITS: u32>(&mut self) -> Option<i64> {
        let mut value = 0_u64;
        let bytes_max = BITS.div_ceil(7) as usize;
        for (i, &byte) in self.0.iter().take(bytes_max).enumerate() {
            let shift = 7 * i as u32;
            let bits = u64::from(byte & 0x7f);
            if shift + 7 > BITS && bits >> (BITS - shift) != 0 {
                return None;
            }
            value |= bits << shift;
            if byte < 0x80 {
                self.0 = &self.0[i + 1..];
                return Some(unzigzag(value));
            }
        }
        None
    }

    #[inline(always)]
    fn take(&mut self, len: i64) -> Option<&'a [u8]> {
        let (taken, left) = self.0.split_at_checked(usize::try_from(len).ok()?)?;
        self.0 = left;
        Some(taken)
    }

    /// Reads a length and that many bytes. A length of -1 means that the value is absent.
    #[inline(always)]
    fn nullable(&mut self) -> Option<Option<&'a [u8]>> {
        match self.varint::<32>()? {
            -1 => Some(None),
            len => self.take(len).map(Some),
        }
    }

    /// Skips a length and that many bytes. A length of -1 means that the value is absent.
    #[inline(always)]
    fn skip_nullable(&mut self) -> Option<()> {
        match self.varint::<32>()? {
            -1 => Some(()),
            len => self.take(len).map(drop),
        }
    }

    /// Reads the timestamp delta and the offset delta of the next record.
    /// Returns them with the rest of the record, which begins with its key.
    #[inline(always)]
    fn record(&mut self) -> Option<(i64, i64, RecordCursor<'a>)> {
        let len = self.varint::<32>()?;
        let mut record = RecordCursor(self.take(len)?);
        record.take(1)?;
        let timestamp_delta = record.varint::<64>()?;
        let offset_delta = record.varint::<32>()?;
        Some((timestamp_delta, offset_delta, record))
    }

    /// Checks that the unread bytes hold a key, a value and headers, and nothing more. Returns whether the key is
    /// non-null.
    #[inline(always)]
    fn check_fields(mut self) -> Option<bool> {
        let key_len = self.varint::<32>()?;
        let has_key = key_len != -1;
        if has_key {
            self.take(key_len)?;
        }
        self.skip_nullable()?;
        self.check_headers().map(|()| has_key)
    }

    /// Checks that the unread bytes hold headers, and nothing more.
    #[inline(always)]
    fn check_headers(mut self) -> Option<()> {
        // Each header takes at least two bytes. So even if the number
        // of headers is very large, the loop ends with the record.
        let headers = self.varint::<32>()?;
        if headers < 0 {
            return None;
        }
        for _ in 0..headers {
            let key_len = self.varint::<32>()?;
            self.take(key_len)?;
            self.skip_nullable()?;
        }
        self.0.is_empty().then_some(())
    }
}

fn unzigzag(value: u64) -> i64 {
    (value >> 1).cast_signed() ^ -((value & 1).cast_signed())
}

/// Checks that `records` holds exactly `count` well-formed records, with offset deltas 0, 1, 2 and so on. If
/// `keys_required` is set, every record must also have a key.
pub(super) fn check_all(records: &[u8], count: u32, keys_required: bool) -> Result<(), BatchError> {
    let mut left = RecordCursor(records);
    let mut key_missing = false;
    for expected in 0..count {
        let (_, offset_delta, fields) = left.record().ok_or(BAD)?;
        if offset_delta != i64::from(expected) {
            return Err(BatchError::Invalid("the records' offsets are not consecutive"));
        }
        key_missing |= !fields.check_fields().ok_or(BAD)?;
    }
    if !left.0.is_empty() {
        return Err(BAD);
    }
    if keys_required && key_missing { Err(BatchError::KeyMissing) } else { Ok(()) }
}

/// Returns the offset delta and the timestamp of each record, up to the first record that cannot be read.
pub(super) fn timestamps(records: &[u8], header: &BatchHeader) -> impl Iterator<Item = (u32, i64)> {
    let mut left = RecordCursor(records);
    (0..header.records).map_while(move |_| {
        let (timestamp_delta, offset_delta, _) = left.record()?;
        // Compressed records may be stored unchecked. An offset beyond the batch would make a consumer skip others.
        let offset_delta = u32::try_from(offset_delta).ok().filter(|&it| it <= header.last_offset_delta)?;
        Some((offset_delta, header.timestamp_ms(timestamp_delta)))
    })
}

/// One record, borrowed from the decompressed bytes of its batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Record<'a> {
    /// The record's offset, counted from the batch's base offset.
    pub offset_delta: u32,
    /// The record's timestamp in ms, relative to the batch's base timestamp. Adding the two wraps on
    /// overflow, as in Java.
    pub timestamp_delta_ms: i64,
    /// The record's key; `None` for a null key.
    pub key: Option<&'a [u8]>,
    /// The record's value; `None` for a null value, which is a tombstone in a compacted topic.
    pub value: Option<&'a [u8]>,
    /// The bytes of the whole record, including its length.
    pub bytes: &'a [u8],
    attributes: u8,
    /// The encoded key, value and headers, starting at the key's length field.
    fields: &'a [u8],
}

impl<'a> Record<'a> {
    /// Returns the headers of the record, each with its key and its value.
    pub fn headers(&self) -> impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)> + use<'a> {
        let mut left = RecordCursor(self.fields);
        let count =
            left.skip_nullable().and_then(|()| left.skip_nullable()).and_then(|()| left.varint::<32>());
        (0..count.unwrap_or(0)).map_while(move |_| Some((left.nullable()??, left.nullable()?)))
    }

    /// Appends a copy of the record to `out`, replacing its timestamp delta with `timestamp_delta_ms`.
    pub fn put_with_timestamp_delta(&self, out: &mut Vec<u8>, timestamp_delta_ms: i64) {
        let offset_delta = i64::from(self.offset_delta);
        let len = 1 + varint_bytes(timestamp_delta_ms) + varint_bytes(offset_delta) + self.fields.len();
        put_varint(out, len as i64);
        out.push(self.attributes);
        put_varint(out, timestamp_delta_ms);
        put_varint(out, offset_delta);
        out.extend_from_slice(self.fields);
    }
}

/// Iterates over the records of a stored batch, in which compaction may have left gaps.
///
/// The iterator returns an error, and then ends, in these cases:
/// - a record is malformed
/// - the number of records differs from the count in the header
/// - an offset delta does not ascend, or exceeds the header's last offset delta
#[derive(Clone, Debug)]
pub struct Records<'a> {
    left: &'a [u8],
    count: u32,
    /// Smallest offset delta that the next record may have.
    next_delta: u32,
    last_delta: u32,
}

impl<'a> Records<'a> {
    /// Creates an iterator that begins with the first record. `records`
    /// are the decompressed bytes that follow the batch's header.
    pub fn new(header: &BatchHeader, records: &'a [u8]) -> Self {
        Self { left: records, count: header.records, next_delta: 0, last_delta: header.last_offset_delta }
    }

    #[inline(always)]
    fn read(&mut self) -> Result<Record<'a>, BatchError> {
        let mut left = RecordCursor(self.left);
        let (timestamp_delta_ms, offset_delta, fields) = left.record().ok_or(BAD)?;
        let mut rest = fields;
        let (key, value) = (rest.nullable().ok_or(BAD)?, rest.nullable().ok_or(BAD)?);
        rest.check_headers().ok_or(BAD)?;
        let offset_delta = u32::try_from(offset_delta)
            .ok()
            .filter(|delta| (self.next_delta..=self.last_delta).contains(delta))
            .ok_or(BatchError::Invalid("the records' offsets do not ascend within the batch"))?;
        let bytes = &self.left[..self.left.len() - left.0.len()];
        // The length is read only to skip it, because it may take several bytes.
        let mut body = RecordCursor(bytes);
        body.varint::<32>().ok_or(BAD)?;
        let record = Record {
            offset_delta,
            timestamp_delta_ms,
            key,
            value,
            bytes,
            attributes: *body.0.first().ok_or(BAD)?,
            fields: fields.0,
        };
        self.left = left.0;
        self.next_delta = offset_delta + 1;
        Ok(record)
    }
}

impl<'a> Iterator for Records<'a> {
    type Item = Result<Record<'a>, BatchError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.count == 0 {
            // Bytes after the last record are an error, which is returned once.
            let left = std::mem::take(&mut self.left);
            return (!left.is_empty()).then_some(Err(BAD));
        }
        let read = self.read();
        if read.is_ok() {
            self.count -= 1;
        } else {
            self.count = 0;
            self.left = &[];
        }
        Some(read)
    }
}

pub(super) fn varint_bytes(value: i64) -> usize {
    (u64::BITS - (zigzag(value) | 1).leading_zeros()).div_ceil(7) as usize
}

pub(super) fn zigzag(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)).cast_unsigned()
}

#[inline]
pub(super) fn put_varint(out: &mut impl BufMut, value: i64) {
    let mut left = zigzag(value);
    while left >= 0x80 {
        out.put_u8(left as u8 | 0x80);
        left >>= 7;
    }
    out.put_u8(left as u8);
}
