//! Reads the records that a replica has set aside, with no code of the shards.

use highwater_shards::ids::{LeaderEpoch, PartitionId};
use highwater_shards::log::disk::{FileName, FolderName};

use super::SimDisk;
use crate::checkers::survivors::AsideFile;
use crate::records::{HEADER, u32_at};

const SEGMENT_HEADER: usize = 64;
const FRAME_HEADER: usize = 8;

impl SimDisk {
    /// Returns the segments in the partition's folder `*.set-aside`.
    pub fn set_aside(&self, partition: PartitionId) -> Vec<AsideFile> {
        let folder = format!("{}.set-aside", FolderName(partition));
        let files = self.folders.files().filter_map(|(file, inode)| match file {
            FileName::Segment(name) if FolderName(name.partition).to_string() == folder => {
                Some(parse(name.base.0, &inode.borrow().read(0, u32::MAX)))
            }
            _ => None,
        });
        files.collect()
    }
}

fn parse(base: u64, segment: &[u8]) -> AsideFile {
    let mut file = AsideFile { offsets: base..base, batches: Vec::new() };
    let mut rest = segment.get(SEGMENT_HEADER..).unwrap_or_default();
    while let Some((frame, after)) = rest.split_at_checked(FRAME_HEADER)
        && let Some((batch, after)) = after.split_at_checked(u32_at(frame, 4) as usize)
        && batch.len() >= HEADER
    {
        let start = u64::from_be_bytes(*batch.first_chunk().expect("it has a header"));
        file.offsets.end = start.saturating_add(u64::from(u32_at(batch, 23)) + 1);
        if u32_at(batch, 57) > 0 {
            file.batches.push((start..file.offsets.end, LeaderEpoch(u32_at(batch, 12))));
        }
        rest = after;
    }
    file
}
