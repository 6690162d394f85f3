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

/// Derives the generation of the segments that are hard links to this journal file, as a CRC of the three arguments.
/// Every chunk header stores the same three values. A read can therefore recompute the generation and reject chunks of
/// any other file.
pub(super) fn generation(journal: u64, incarnation: u64, file: FileNo) -> u32 {
    let origin = [journal, incarnation, file.0].map(u64::to_be_bytes);
    ADOPTED | crc_fast::crc32_iscsi(origin.as_flattened())
}
