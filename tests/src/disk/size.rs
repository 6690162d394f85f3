//! The size of a node's disk. The [`SimDisk`]s of its shards share it, and a file counts once, however many names it has.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use highwater_shards::log::disk::{DiskError, FileName, SegmentName};

use super::SimDisk;
use super::folders::Inode;

/// A file that holds one segment, or the segments of all logs that have adopted it.
#[derive(Debug)]
pub struct SegmentFile {
    pub names: Vec<SegmentName>,
    pub content: Bytes,
}

/// Returns a number that all names of a file have in common.
fn identity(inode: &Inode) -> usize {
    inode.borrow().link.as_ref().map_or(Rc::as_ptr(inode).addr(), |(_, file)| Rc::as_ptr(file).addr())
}

impl SimDisk {
    /// Returns the size of all files on the disks of a node's shards.
    pub fn used_bytes<'a>(disks: impl Iterator<Item = &'a Self>) -> u64 {
        let (mut files, mut checkpoints) = (BTreeMap::new(), 0);
        for disk in disks {
            files.extend(disk.journals.values().map(|file| (Rc::as_ptr(file).addr(), file.borrow().len())));
            files.extend(
                disk.folders.files().map(|(_, inode)| (identity(inode), inode.borrow().len() as u64)),
            );
            checkpoints += disk.checkpoint.as_ref().map_or(0, |content| content.len() as u64);
        }
        files.values().sum::<u64>() + checkpoints
    }

    /// Limits what the next operations may allocate.
    ///
    /// Earlier removals become durable, since a file system gives out no block that a power loss could take back.
    pub fn set_free_bytes(&mut self, bytes: u64) {
        self.free_bytes = Some(bytes);
        self.removed.clear();
        self.folders.sync_removals();
    }

    /// Takes the space for a whole file, or none.
    pub(super) fn allocate(&mut self, bytes: u64) -> Result<(), DiskError> {
        if let Some(free) = &mut self.free_bytes {
            *free = free.checked_sub(bytes).ok_or(DiskError::NoSpace)?;
        }
        Ok(())
    }

    /// Takes the space for as much of a write as fits, and returns that length.
    pub(super) fn allocate_part(&mut self, inode: &Inode, position: usize, len: usize) -> usize {
        let Some(free) = &mut self.free_bytes else { return len };
        let (size, position) = (inode.borrow().len() as u64, position as u64);
        let fits = (size + *free).saturating_sub(position).min(len as u64);
        if fits > 0 {
            *free -= (position + fits).saturating_sub(size);
        }
        usize::try_from(fits).expect("it is at most `len`")
    }

    /// Returns each name of a segment, with the size of its file. The names ascend.
    pub fn segment_sizes(&self) -> impl Iterator<Item = (SegmentName, u64)> {
        self.folders.files().filter_map(|(file, inode)| match file {
            FileName::Segment(name) => Some((name, inode.borrow().len() as u64)),
            _ => None,
        })
    }

    /// Returns the files of all segments, in no fixed order.
    pub fn segment_files(&self) -> Vec<SegmentFile> {
        let mut files = BTreeMap::new();
        for (file, inode) in self.folders.files() {
            if let FileName::Segment(name) = file {
                let read = || SegmentFile { names: Vec::new(), content: inode.borrow().read(0, u32::MAX) };
                files.entry(identity(inode)).or_insert_with(read).names.push(name);
            }
        }
        files.into_values().collect()
    }
}
