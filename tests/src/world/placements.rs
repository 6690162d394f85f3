//! Shows a node's disks to the check that precedes the start of its shards.

use std::collections::BTreeSet;

use bytes::Bytes;
use highwater_shards::ids::{PartitionId, ShardId};
use highwater_shards::log::disk::{DiskError, FileName, FileNo};
use highwater_shards::log::storage::claims::NodeFiles;

use super::SimNodeBuilder;
use super::nodes::SimNode;

impl<B: SimNodeBuilder> NodeFiles for SimNode<B> {
    fn checkpoint(&mut self, shard: ShardId) -> Option<Bytes> {
        Some(self.hosts[usize::from(shard.0)].disk.content(FileName::Checkpoint))
    }

    fn journal_files(&mut self, shard: ShardId) -> Vec<(FileNo, u64)> {
        let disk = &self.hosts[usize::from(shard.0)].disk;
        let sized = |file| match file {
            FileName::Journal(no) => Some((no, disk.content(file).len() as u64)),
            _ => None,
        };
        disk.all_files().into_iter().filter_map(sized).collect()
    }

    fn read_journal(
        &mut self,
        shard: ShardId,
        file: FileNo,
        position: u64,
        len: u32,
    ) -> Result<Bytes, DiskError> {
        Ok(self.hosts[usize::from(shard.0)].disk.read_journal_now(file, position, len))
    }

    fn folders(&mut self) -> BTreeSet<PartitionId> {
        let segment = |file| if let FileName::Segment(name) = file { Some(name.partition) } else { None };
        self.with_folders(0).disk.all_files().into_iter().filter_map(segment).collect()
    }

    fn has_segments(&mut self, partition: PartitionId) -> bool {
        self.folders().contains(&partition)
    }
}
