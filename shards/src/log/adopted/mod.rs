//! Adopted segments: full journal files that serve as segments under a second name. Floor 1, pure.
//!
//! An adopted file stays a journal file, bit for bit, and may hold batches of other logs. The rest of the log never
//! sees that. [`Views`] answers each read with the bytes that an ordinary segment of the same batches would have, the
//! *view*. So reads, searches, truncations, compaction and rebuilds know one format, and a segment's size counts only
//! its own batches.
//!
//! A [`Layout`] says where each part of the view lies in the file. `storage/adoption.rs` decides what is adopted.

mod layout;
mod scan;
mod views;

pub use layout::Layout;
pub use scan::{ChunkScan, Stopped};
pub(super) use views::{Progress, Views};

use super::disk::{ADOPTED, FileNo};

/// Returns the generation of the segments that adopt this journal file. Every chunk names the same three values, so a
/// read notices when the file holds anything else.
pub(super) fn generation(journal: u64, incarnation: u64, file: FileNo) -> u32 {
    let origin = [journal, incarnation, file.0].map(u64::to_be_bytes);
    ADOPTED | crc_fast::crc32_iscsi(origin.as_flattened())
}
