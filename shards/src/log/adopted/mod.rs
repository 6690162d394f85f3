//! Lets a full journal file serve as a segment, without copying its data.
//!
//! The journal is the write-ahead log that all partitions of a shard share. A partition *adopts* a journal file by
//! hard-linking the file into its folder. The file keeps the journal's format, and may hold batches of other
//! partitions.
//!
//! [`Views`] presents each adopted file as a *view*: a virtual segment file with only this partition's batches. Reads,
//! searches, truncations, compaction and rebuilds therefore handle only one format. The size of an adopted segment is
//! the size of its view. A [`Layout`] maps byte ranges of the view to the journal file.
//!
//! `storage/adoption.rs` decides which files are adopted. This module does no I/O.

mod layout;
mod scan;
mod views;

pub use layout::Layout;
pub use scan::{ChunkScan, Stopped};
pub(super) use views::{Progress, Views};

use super::disk::{ADOPTED, FileNo};

/// Computes the fingerprint of a write-ahead log file that serves as a segment. The segment's name stores the
/// fingerprint in place of a compaction generation.
///
/// The fingerprint is a CRC of the three arguments, with the top bit set. Each write's header repeats these arguments,
/// so a reader can reject data that belongs to another file.
pub(super) fn generation(journal: u64, incarnation: u64, file: FileNo) -> u32 {
    let origin = [journal, incarnation, file.0].map(u64::to_be_bytes);
    ADOPTED | crc_fast::crc32_iscsi(origin.as_flattened())
}
