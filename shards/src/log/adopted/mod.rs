//! An adopted segment is a full journal file that is hard-linked into a partition's folder as a segment. This module
//! does no I/O.
//!
//! The journal is the write-ahead log that all partitions of a shard share. An adopted file keeps the journal's format,
//! and may hold batches of other partitions.
//!
//! [`Views`] hides this by serving reads from a *view*: a virtual file with only this segment's batches, in the
//! ordinary segment format. Reads, searches, truncations, compaction and rebuilds therefore handle only one format. The
//! size of an adopted segment is the size of its view.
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

/// Returns the `generation` part of an adopted segment's file name. The value identifies the journal file behind the
/// segment: it is a CRC of the three arguments, with the `ADOPTED` bit set.
///
/// The header of every chunk in the file also holds `journal`, `incarnation` and `file`. A reader can therefore
/// recompute the generation, and reject chunks that belong to another file.
pub(super) fn generation(journal: u64, incarnation: u64, file: FileNo) -> u32 {
    let origin = [journal, incarnation, file.0].map(u64::to_be_bytes);
    ADOPTED | crc_fast::crc32_iscsi(origin.as_flattened())
}
