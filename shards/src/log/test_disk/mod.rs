//! The disk of the tests: files in memory, and what each [`DiskOp`] does to them.
//!
//! Tests that need no more call [`carry_out`]. `crashes.rs` adds operations in flight, a capacity and power losses.

#[cfg(test)]
mod crashes;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

#[cfg(test)]
pub(crate) use self::crashes::Disk;
use super::disk::{DiskError, DiskEvent, DiskOp, FileName};
use super::room::DiskRoom;
use crate::ids::PartitionId;

pub type Files<F = Vec<u8>> = BTreeMap<FileName, F>;

fn folder_of(file: FileName) -> Option<PartitionId> {
    match file {
        FileName::Segment(name) | FileName::Index(name) => Some(name.partition),
        FileName::Journal(_) | FileName::Checkpoint => None,
    }
}

fn put(content: &mut Vec<u8>, position: u64, parts: &[Bytes]) {
    let (at, bytes) = (position as usize, parts.concat());
    content.resize(content.len().max(at + bytes.len()), 0);
    content[at..at + bytes.len()].copy_from_slice(&bytes);
}

/// Carries out `op` at once. A copy of a file stands for its second name.
///
/// # Panics
/// If the operation breaks its contract, such as by writing beyond the end of a journal file.
pub fn carry_out<F>(files: &mut Files<F>, op: DiskOp) -> DiskEvent
where
    F: Clone + From<Vec<u8>> + AsRef<[u8]> + AsMut<Vec<u8>>,
{
    let size = |file: &F| file.as_ref().len() as u64;
    let done = |op| DiskEvent::Done { op, result: Ok(()) };
    let mut rename = |from: FileName, to: FileName| {
        let file = files.remove(&from).expect("a file that is renamed exists");
        assert!(files.insert(to, file).is_none(), "{to} was there when {from} was to become it");
    };
    match op {
        DiskOp::Recycle { op, from, to } => {
            rename(FileName::Journal(from), FileName::Journal(to));
            DiskEvent::Prepared { op, result: Ok(()) }
        }
        DiskOp::Return { op, segment, to, .. } => {
            rename(FileName::Segment(segment), FileName::Journal(to));
            done(op)
        }
        DiskOp::Link { op, file, segment } => {
            files.insert(FileName::Segment(segment), files[&FileName::Journal(file)].clone());
            done(op)
        }
        DiskOp::Prepare { op, file, size } | DiskOp::Allocate { op, file, size } => {
            files.insert(FileName::Journal(file), vec![0; size as usize].into());
            DiskEvent::Prepared { op, result: Ok(()) }
        }
        DiskOp::Write { op, file, position, parts, .. } => {
            let content = files.get_mut(&FileName::Journal(file)).expect("only prepared files are written");
            let before = size(content);
            put(content.as_mut(), position, &parts);
            assert_eq!(size(content), before, "{file} is written beyond its end");
            DiskEvent::Written { op, result: Ok(()) }
        }
        DiskOp::Put { op, file, position, parts } => {
            put(files.entry(file).or_insert_with(|| Vec::new().into()).as_mut(), position, &parts);
            DiskEvent::Written { op, result: Ok(()) }
        }
        DiskOp::Replace { op, file, parts } => {
            files.insert(file, parts.concat().into());
            done(op)
        }
        DiskOp::Cut { op, file, len } => {
            files.entry(file).and_modify(|file| file.as_mut().truncate(len as usize));
            done(op)
        }
        DiskOp::Remove { op, file } => {
            files.remove(&file);
            done(op)
        }
        DiskOp::RemoveFolder { op, partition } => {
            files.retain(|&file, _| folder_of(file) != Some(partition));
            done(op)
        }
        DiskOp::Sync { op, file } => {
            DiskEvent::Synced { op, result: files.get(&file).map(drop).ok_or(DiskError::Missing) }
        }
        DiskOp::SyncFolder { op, .. } => DiskEvent::Synced { op, result: Ok(()) },
        DiskOp::Read { op, file, position, len } => {
            let rest = files.get(&file).map(|file| &file.as_ref()[size(file).min(position) as usize..]);
            let read = rest.map(|rest| Bytes::copy_from_slice(&rest[..rest.len().min(len as usize)]));
            DiskEvent::Read { op, result: read.ok_or(DiskError::Missing) }
        }
        DiskOp::Load { op, file } => {
            let content = files.get(&file).map(|file| Bytes::copy_from_slice(file.as_ref()));
            DiskEvent::Loaded { op, result: Ok(content) }
        }
        DiskOp::List { op } => {
            let journal = |(name, file): (&FileName, &F)| match name {
                FileName::Journal(no) => Some((*no, size(file))),
                _ => None,
            };
            DiskEvent::Listed { op, result: Ok(files.iter().filter_map(journal).collect()) }
        }
        DiskOp::ListFolder { op, partition } => {
            let own = files.iter().filter(|(name, _)| folder_of(**name) == Some(partition));
            DiskEvent::FolderListed { op, result: Ok(own.map(|(name, file)| (*name, size(file))).collect()) }
        }
        DiskOp::CountLinks { op, segment } => {
            let is_same = |name: &&FileName| matches!(name, FileName::Segment(it) if it.generation == segment.generation);
            let found = files.get(&FileName::Segment(segment)).ok_or(DiskError::Missing);
            let result = found.map(|file| (files.keys().filter(is_same).count() as u64, size(file)));
            DiskEvent::LinksCounted { op, result }
        }
        DiskOp::MeasureSpace { op, trial_bytes } => {
            DiskEvent::SpaceMeasured { op, result: Ok(trial_bytes.map(|_| DiskRoom::reported(u64::MAX))) }
        }
        DiskOp::ListFolders { op } => {
            let folders: BTreeSet<PartitionId> = files.keys().copied().filter_map(folder_of).collect();
            DiskEvent::FoldersListed { op, result: Ok(folders.into_iter().collect()) }
        }
    }
}
