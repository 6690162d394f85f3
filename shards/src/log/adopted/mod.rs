//! Adopted segments: full journal files that are hard-linked into a partition's folder as segments. Pure.
//!
//! An adopted file stays a journal file, bit for bit, and may hold batches of other logs. [`Views`] hides this by
//! serving reads from a *view*: a virtual file with the segment's batches in the ordinary segment format. Reads,
//! searches, truncations, compaction and rebuilds therefore need to handle only one format. The segment's size is that
//! of the view, which excludes the batches of other logs.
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

/// Returns the generation number for segments that are hard links to journal file `file`. It appears in their names.
/// The number is a CRC of the three arguments, with the `ADOPTED` bit set. Every chunk header stores the same three
/// values, so a reader can recompute the generation and reject chunks that belong to another file.
pub(super) fn generation(journal: u64, incarnation: u64, file: FileNo) -> u32 {
    let origin = [journal, incarnation, file.0].map(u64::to_be_bytes);
    ADOPTED | crc_fast::crc32_iscsi(origin.as_flattened())
}
