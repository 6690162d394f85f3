//! Reads the shards' files before they start, to decide which shard recovers which log.

use std::collections::BTreeSet;
use std::fs::{self, DirEntry, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::Path;

use bytes::Bytes;
use highwater_shards::ids::{PartitionId, ShardId};
use highwater_shards::log::disk::{DiskError, FileName, FileNo, FolderName};
use highwater_shards::log::storage::claims::NodeFiles;

use crate::metadata::collect::Collect as _;
use crate::runtime::data_dir::DataDir;

pub(super) struct DataDirReader<'a> {
    pub data_dir: &'a DataDir,
    pub journal_file_bytes: u64,
}

fn entries(folder: &Path) -> impl Iterator<Item = DirEntry> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten()
}

impl NodeFiles for DataDirReader<'_> {
    fn checkpoint(&mut self, shard: ShardId) -> Option<Bytes> {
        fs::read(self.data_dir.journal_of(shard).join(FileName::Checkpoint.to_string())).ok().map(Bytes::from)
    }

    fn journal_files(&mut self, shard: ShardId) -> Vec<(FileNo, u64)> {
        let sized = |entry: DirEntry| {
            Some((FileNo::parse(entry.file_name().to_str()?)?, entry.metadata().ok()?.len()))
        };
        let mut files: Vec<_> = entries(&self.data_dir.journal_of(shard)).filter_map(sized).collect();
        files.sort_unstable();
        files
    }

    fn journal_file_bytes(&self) -> u64 {
        self.journal_file_bytes
    }

    fn read_journal(
        &mut self,
        shard: ShardId,
        file: FileNo,
        position: u64,
        len: u32,
    ) -> Result<Bytes, DiskError> {
        let read = || -> io::Result<Bytes> {
            let mut file = File::open(self.data_dir.journal_of(shard).join(file.to_string()))?;
            let mut bytes = Vec::with_capacity(len as usize);
            file.seek(SeekFrom::Start(position))?;
            file.take(len.into()).read_to_end(&mut bytes)?;
            Ok(bytes.into())
        };
        read().map_err(|error| {
            DiskError::Io(error.raw_os_error().unwrap_or(rustix::io::Errno::IO.raw_os_error()))
        })
    }

    fn folders(&mut self) -> BTreeSet<PartitionId> {
        let named = |entry: DirEntry| Some(FolderName::parse(entry.file_name().to_str()?)?.0);
        entries(&self.data_dir.partitions()).filter_map(named).collect_tree()
    }

    fn has_segments(&mut self, partition: PartitionId) -> bool {
        let folder = self.data_dir.partitions().join(FolderName(partition).to_string());
        entries(&folder).any(|entry| entry.path().extension().is_some_and(|extension| extension == "log"))
    }
}
