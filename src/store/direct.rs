//! A file with synchronous writes: each write is durable when it returns. Writes bypass the page cache if the file
//! system supports direct I/O in units of [`BLOCK`].
//!
//! The thread that writes the file owns it.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use highwater_shards::reactor::file_system::fits_direct_io;
use highwater_shards::refusals::Feature;
use redb::StorageBackend;
use rustix::fs::OFlags;

/// Block size of direct I/O in bytes. The offset, length and memory address of each write are multiples of it.
pub const BLOCK: usize = 4096;

#[derive(Debug)]
pub struct DirectFile {
    writer: File,
    /// A second handle for reads. It uses the page cache, so read buffers need no alignment.
    reader: File,
}

impl DirectFile {
    /// Opens the file, or creates an empty one.
    ///
    /// # Errors
    /// When the file cannot be opened.
    pub fn open(path: &Path) -> io::Result<Self> {
        let open = |flags: OFlags| {
            let flags = i32::try_from(flags.bits()).expect("flags of open are an int");
            let mut options = File::options();
            options.read(true).write(true).create(true).truncate(false).custom_flags(flags).open(path)
        };
        let direct = OFlags::DIRECT | OFlags::from_bits_retain(Feature::DirectIo.spoiler());
        let writer = match open(OFlags::DSYNC | direct) {
            // The file system does not support direct I/O.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => open(OFlags::DSYNC)?,
            Ok(file) if !fits_direct_io(&file) => open(OFlags::DSYNC)?,
            opened => opened?,
        };
        Ok(Self { writer, reader: File::open(path)? })
    }
}

/// A buffer for writes, at an address that direct I/O accepts.
#[derive(Debug)]
pub struct AlignedBuffer {
    bytes: Vec<u8>,
    start: usize,
}

impl AlignedBuffer {
    /// Creates a buffer with room for `len` bytes.
    pub fn new(len: usize) -> Self {
        let bytes = vec![0; len + BLOCK];
        let start = bytes.as_ptr().align_offset(BLOCK);
        Self { bytes, start }
    }

    /// Returns the first `len` bytes of the buffer.
    pub fn first(&mut self, len: usize) -> &mut [u8] {
        &mut self.bytes[self.start..self.start + len]
    }
}

impl StorageBackend for DirectFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.reader.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.reader.read_exact_at(out, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.writer.set_len(len)?;
        self.writer.sync_all()
    }

    /// Does nothing, because every write is durable when it returns.
    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.writer.write_all_at(data, offset)
    }
}
