//! Reads and writes the fields of the structures that `messages!` declares. This module is pure.
//!
//! There are hundreds of such structures, so the code for one field is shared by all fields of its type.

use super::{DecodeError, Reader, Result, Version, Wire, Writer};

/// Reads the fields of one structure. After an error it reads nothing more.
pub(crate) struct FieldReader<'r, 'a> {
    reader: &'r mut Reader<'a>,
    version: Version,
    pub error: Option<DecodeError>,
}

impl<'r, 'a> FieldReader<'r, 'a> {
    pub fn new(reader: &'r mut Reader<'a>, version: Version) -> Self {
        Self { reader, version, error: None }
    }

    #[inline]
    pub fn read<T: Wire>(&mut self, field: &mut T, name: &'static str) {
        if self.error.is_none() {
            match T::decode(self.reader, self.version) {
                Ok(value) => *field = value,
                Err(error) => self.fail(error, name),
            }
        }
    }

    #[inline(never)]
    pub fn read_outlined<T: Wire>(&mut self, field: &mut T, name: &'static str) {
        self.read(field, name);
    }

    /// Reads the tagged fields, as [`Reader::tags`] does.
    #[inline(never)]
    pub fn tags(&mut self, known: &mut dyn FnMut(&mut Reader<'a>, u32) -> Result<bool>, name: &'static str) {
        if self.error.is_none()
            && let Err(error) = self.reader.tags(self.version, known)
        {
            self.fail(error, name);
        }
    }

    pub fn skip_tags(&mut self, name: &'static str) {
        self.tags(&mut |_, _| Ok(false), name);
    }

    #[cold]
    fn fail(&mut self, error: DecodeError, name: &'static str) {
        self.error = Some(error.within(name));
    }
}

impl Writer {
    #[inline]
    pub(crate) fn write<T: Wire>(&mut self, field: &T, v: Version) {
        field.encode(self, v);
    }

    #[inline(never)]
    pub(crate) fn write_outlined<T: Wire>(&mut self, field: &T, v: Version) {
        field.encode(self, v);
    }

    /// Writes the number of tagged fields that follow.
    #[inline(never)]
    pub(crate) fn tag_count(&mut self, count: u32) {
        self.varint(count);
    }
}
