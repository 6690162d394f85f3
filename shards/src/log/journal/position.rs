//! Journal position types, shared by the writer, recovery and the checkpoint.

use crate::log::disk::FileNo;

/// A byte position in a journal file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct LogPosition {
    /// The journal file that contains the position.
    pub file: FileNo,
    /// Distance from the start of the file, in bytes.
    pub position: u64,
}

/// The sequence number of a journal write, used to track how far the journal is flushed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Marker(pub u64);

/// Where recovery starts reading the journal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplayStart {
    /// Recovery starts at the first chunk of a journal file.
    From {
        /// The first file to replay.
        file: FileNo,
        /// Sequence number of the file's first chunk.
        sequence: u64,
    },
    /// Recovery starts at `end`, because all earlier entries are already in segments. This is the case after a clean
    /// stop.
    Clean {
        /// The position at which the next chunk is written.
        end: LogPosition,
        /// Sequence number of the next chunk.
        sequence: u64,
    },
}
