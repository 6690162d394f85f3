//! Adopted segments: full journal files that are hard-linked into a partition's folder as segments. Pure.
//!
//! An adopted file stays a journal file, bit for bit, and may hold batches of other logs. [`Views`] hides this
//! by serving reads from a *view*: a virtual file with the segment's batches in the ordinary segment format. So
//! reads, searches, truncations, compaction and rebuilds handle only one format, and a segment's size counts
//! only its own batches.
//!
//! A [`Layout`] maps byte ranges of the view to the journal file. `storage/adoption.rs` decides
//! which files are adopted.

mod layout;
mod scan;
mod views;

pub use layout::Layout;
pub use scan::{ChunkScan, Stopped};
pub(super) use views::{Progress, Views};

use super::disk::{ADOPTED, FileNo};

/// Returns the generation number for segments hard-linked to this journal file, derived from a CRC of the arguments.
/// Every chunk header stores these three values, so a read detects content from any other file.
pub(super) fn generation(journal: u64, incarnation: u64, file: FileNo) -> u32 {
    let origin = [journal, incarnation, file.0].map(u64::to_be_bytes);
    ADOPTED | crc_fast::crc32_iscsi(origin.as_flattened())
}
