//! The field types of Kafka messages, and how each is read and written.
//!
//! This module is pure. [`super`] describes how memory is limited while messages are read.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use highwater_shards::ids::TopicId;

use super::{DecodeError, DecodeKind, Reader, Version, Writer};

type Result<T> = std::result::Result<T, DecodeError>;

/// A type that can be encoded and decoded as a field of a Kafka request or response.
pub trait Wire: Sized {
    /// Returns the minimum size of an encoded value, in bytes. The reader uses it to reject impossible
    /// element counts before allocating.
    fn size_min(v: Version) -> usize;
    /// Decodes a value.
    ///
    /// # Errors
    /// Fails if the bytes are not a valid encoding of this type. The error names the innermost field that failed.
    fn decode(r: &mut Reader<'_>, v: Version) -> Result<Self>;
    /// Writes the value in the encoding of version `v`.
    fn encode(&self, w: &mut Writer, v: Version);
}

/// A type that can be null in messages. If `T` implements this trait, `Option<T>` implements [`Wire`].
pub trait Nullable: Wire {
    /// Decodes a value, or `None` for null.
    ///
    /// # Errors
    /// Fails in the same cases as [`Wire::decode`].
    fn decode_nullable(r: &mut Reader<'_>, v: Version) -> Result<Option<Self>>;
    /// Writes this type's null marker in the encoding of version `v`.
    fn encode_null(w: &mut Writer, v: Version);
}

impl<T: Nullable> Wire for Option<T> {
    fn size_min(v: Version) -> usize {
        T::size_min(v)
    }

    fn decode(r: &mut Reader<'_>, v: Version) -> Result<Self> {
        T::decode_nullable(r, v)
    }

    fn encode(&self, w: &mut Writer, v: Version) {
        match self {
            Some(value) => value.encode(w, v),
            None => T::encode_null(w, v),
        }
    }
}

macro_rules! numbers {
    ($($ty:ty),*) => {$(
        impl Wire for $ty {
            fn size_min(_: Version) -> usize {
                size_of::<Self>()
            }

            fn decode(r: &mut Reader<'_>, _: Version) -> Result<Self> {
                r.array().map(Self::from_be_bytes)
            }

            fn encode(&self, w: &mut Writer, _: Version) {
                w.raw(&self.to_be_bytes());
            }
        }
    )*};
}

numbers!(i8, i16, i32, i64, u16, f64);

impl Wire for bool {
    fn size_min(_: Version) -> usize {
        1
    }

    fn decode(r: &mut Reader<'_>, _: Version) -> Result<Self> {
        Ok(r.i8()? != 0)
    }

    fn encode(&self, w: &mut Writer, _: Version) {
        w.i8(i8::from(*self));
    }
}

/// A UUID field that is not a topic id. The value 0 means that there is no UUID.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct Uuid(pub u128);

impl fmt::Debug for Uuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&TopicId(self.0), f)
    }
}

macro_rules! uuids {
    ($($ty:ident),*) => {$(
        impl Wire for $ty {
            fn size_min(_: Version) -> usize {
                16
            }

            fn decode(r: &mut Reader<'_>, _: Version) -> Result<Self> {
                r.u128().map($ty)
            }

            fn encode(&self, w: &mut Writer, _: Version) {
                w.u128(self.0);
            }
        }
    )*};
}

uuids!(Uuid, TopicId);

macro_rules! strings {
    ($($ty:ty),*) => {$(
        impl Wire for $ty {
            fn size_min(v: Version) -> usize {
                if v.flexible { 1 } else { 2 }
            }

            fn decode(r: &mut Reader<'_>, v: Version) -> Result<Self> {
                r.required_str(v).map(Into::into)
            }

            fn encode(&self, w: &mut Writer, v: Version) {
                w.str(Some(self), v);
            }
        }

        impl Nullable for $ty {
            fn decode_nullable(r: &mut Reader<'_>, v: Version) -> Result<Option<Self>> {
                Ok(r.str(v)?.map(Into::into))
            }

            fn encode_null(w: &mut Writer, v: Version) {
                w.str(None, v);
            }
        }
    )*};
}

strings!(String, Arc<str>);

impl Wire for Bytes {
    fn size_min(v: Version) -> usize {
        if v.flexible { 1 } else { 4 }
    }

    fn decode(r: &mut Reader<'_>, v: Version) -> Result<Self> {
        r.bytes(v)?.ok_or_else(|| r.error(DecodeKind::Null))
    }

    fn encode(&self, w: &mut Writer, v: Version) {
        w.long_len(Some(self.len()), v);
        w.raw(self);
    }
}

impl Nullable for Bytes {
    fn decode_nullable(r: &mut Reader<'_>, v: Version) -> Result<Option<Self>> {
        r.bytes(v)
    }

    fn encode_null(w: &mut Writer, v: Version) {
        w.long_len(None, v);
    }
}

impl<T: Wire> Wire for Vec<T> {
    fn size_min(v: Version) -> usize {
        if v.flexible { 1 } else { 4 }
    }

    fn decode(r: &mut Reader<'_>, v: Version) -> Result<Self> {
        let count = r.array_len(v, T::size_min(v))?;
        decode_elements(r, v, count)
    }

    fn encode(&self, w: &mut Writer, v: Version) {
        w.long_len(Some(self.len()), v);
        for element in self {
            element.encode(w, v);
        }
    }
}

fn decode_elements<T: Wire>(r: &mut Reader<'_>, v: Version, count: usize) -> Result<Vec<T>> {
    let mut elements = Vec::with_capacity(count);
    for _ in 0..count {
        match T::decode(r, v) {
            Ok(element) => elements.push(element),
            Err(error) => return Err(error),
        }
    }
    Ok(elements)
}

impl<T: Wire> Nullable for Vec<T> {
    fn decode_nullable(r: &mut Reader<'_>, v: Version) -> Result<Option<Self>> {
        let Some(count) = r.count(v, T::size_min(v))? else { return Ok(None) };
        decode_elements(r, v, count).map(Some)
    }

    fn encode_null(w: &mut Writer, v: Version) {
        w.long_len(None, v);
    }
}

/// `Box<T>` is the non-null form of a nullable struct (KIP-893), and `Option<Box<T>>` also allows null. A non-null
/// struct is encoded as the byte 1, followed by its fields.
impl<T: Wire> Wire for Box<T> {
    fn size_min(_: Version) -> usize {
        1
    }

    fn decode(r: &mut Reader<'_>, v: Version) -> Result<Self> {
        Self::decode_nullable(r, v)?.ok_or_else(|| r.error(DecodeKind::Null))
    }

    fn encode(&self, w: &mut Writer, v: Version) {
        w.i8(1);
        T::encode(self, w, v);
    }
}

impl<T: Wire> Nullable for Box<T> {
    fn decode_nullable(r: &mut Reader<'_>, v: Version) -> Result<Option<Self>> {
        (r.i8()? >= 0).then(|| T::decode(r, v).map(Self::new)).transpose()
    }

    fn encode_null(w: &mut Writer, _: Version) {
        w.i8(-1);
    }
}
