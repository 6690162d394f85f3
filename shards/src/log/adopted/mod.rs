//! Lets a full journal file serve as a segment, without copying its data.
//!
//! The journal is the write-ahead log that all partitions of a shard share. A partition *adopts* a journal file by
//! hard-linking the file into its folder. The file keeps the journal's format, and may hold batches of other
//! partitions.
//!
//! [`AdoptedReads`] presents each adopted file as a *view*: a virtual segment file with only this partition's batches. Reads,
//! searches, truncations, compaction and rebuilds therefore handle only one format. The size of an adopted segment is
//! the size of its view. A [`Layout`] maps byte ranges of the view to the journal file.
//!
//! `storage/adoption.rs` decides which files are adopted. This module does no I/O.

mod chunks;
mod layout;
mod scan;
mod views;

pub use layout::Layout;
pub(super) use layout::{LayoutBuilder, are_runs_long};
pub use scan::{ChunkScan, ChunkScanStop};
pub(super) use views::{AdoptedReadStep, AdoptedReads};

use super::disk::{ADOPTED, FileNo};

// The name that released versions have for this type.
#[doc(hidden)]
pub use self::ChunkScanStop as Stopped;

/// Returns the generation number in the name of a segment that is a hard link to a journal file.
///
/// The number does not count compactions. It identifies the journal file: a CRC of the arguments, with the top bit set.
/// Every write to the file has the same three values in its header, so readers can reject another file's data.
pub(super) fn generation(journal: u64, incarnation: u64, file: FileNo) -> u32 {
    let origin = [journal, incarnation, file.0].map(u64::to_be_bytes);
    ADOPTED | crc_fast::crc32_iscsi(origin.as_flattened())
}
