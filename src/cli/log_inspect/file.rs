//! A file that can be read at any position, even while a node is writing to it.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// Maximum size in bytes of an index or checkpoint file. Such a file is read as a whole.
pub const WHOLE_BYTES_MAX: u64 = 1 << 30;

#[cfg(test)]
thread_local! {
    /// Number of bytes that this thread has read.
    pub static READ_BYTES: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

#[derive(Debug)]
pub struct InspectedFile {
    file: File,
    /// Length of the file in bytes when it was opened. Bytes that are appended later are ignored.
    pub bytes: u64,
}

impl InspectedFile {
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let bytes = file.metadata()?.len();
        Ok(Self { file, bytes })
    }

    /// Reads `len` bytes at `position`, or fewer at the end of the file.
    pub fn read(&self, position: u64, len: u64) -> io::Result<Vec<u8>> {
        let len = len.min(self.bytes.saturating_sub(position));
        let mut bytes = vec![0; usize::try_from(len).map_err(|_| io::ErrorKind::FileTooLarge)?];
        let mut filled = 0;
        while filled < bytes.len() {
            match self.file.read_at(&mut bytes[filled..], position + filled as u64) {
                Ok(0) => break,
                Ok(n) => filled += n,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Err(e),
            }
        }
        #[cfg(test)]
        READ_BYTES.set(READ_BYTES.get() + filled);
        bytes.truncate(filled);
        Ok(bytes)
    }

    /// Reads the whole file, if it has at most [`WHOLE_BYTES_MAX`] bytes.
    pub fn whole(path: &Path) -> io::Result<Vec<u8>> {
        let source = Self::open(path)?;
        if source.bytes > WHOLE_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        source.read(0, source.bytes)
    }
}
