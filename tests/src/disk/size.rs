//! The size of a node's disk. The [`SimDisk`]s of its shards share it, and a file counts once, however many names it has.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use highwater_shards::log::disk::{DiskError, FileName, SegmentName};
use highwater_shards::log::room::{DiskRoom, Shortage, TRIAL_FILES};

use super::folders::Inode;
use super::{SimDisk, SimDiskOp};

/// A file that holds one segment, or the segments of all logs that have adopted it.
#[derive(Debug)]
pub struct SegmentFile {
    pub names: Vec<SegmentName>,
    pub content: Bytes,
}

/// The limits of a disk that its reported free space does not show.
#[derive(Debug, Default)]
pub struct HiddenLimits {
    /// Whether the disk's size is a quota on a far larger file system.
    pub is_quota: bool,
    /// What a trial under way holds of the quota.
    pub trial_bytes: u64,
    pub free_inodes: Option<usize>,
    /// The limit that has last refused a write or a trial.
    pub refusal: Option<Shortage>,
}

impl HiddenLimits {
    /// The free space that a disk with a quota reports.
    pub const REPORTED_BYTES: u64 = 1 << 40;

    pub(super) fn take_inode(&mut self) -> Result<(), DiskError> {
        if self.free_inodes == Some(0) {
            self.refusal = Some(Shortage::Inodes);
            return Err(DiskError::NoSpace);
        }
        self.free_inodes = self.free_inodes.map(|free| free - 1);
        Ok(())
    }

    fn on_out_of_bytes(&mut self) {
        self.refusal = self.refusal.or(self.is_quota.then_some(Shortage::Quota));
    }
}

/// Returns a number that all names of a file have in common.
fn identity(inode: &Inode) -> usize {
    inode.borrow().link.as_ref().map_or(Rc::as_ptr(inode).addr(), |(_, file)| Rc::as_ptr(file).addr())
}

impl SimDisk {
    /// Returns the size and the number of all files on the disks of a node's shards.
    pub fn bytes_and_files<'a>(disks: impl Iterator<Item = &'a Self>) -> (u64, usize) {
        let (mut files, mut checkpoints) = (BTreeMap::new(), Vec::new());
        for disk in disks {
            files.extend(disk.journals.values().map(|file| (Rc::as_ptr(file).addr(), file.borrow().len())));
            files.extend(
                disk.folders.files().map(|(_, inode)| (identity(inode), inode.borrow().len() as u64)),
            );
            checkpoints.extend(disk.checkpoint.as_ref().map(|content| content.len() as u64));
        }
        (files.values().chain(&checkpoints).sum(), files.len() + checkpoints.len())
    }

    /// Returns what a trial under way asks for.
    pub fn trial_bytes(&self) -> Option<u64> {
        self.in_flight
            .values()
            .find_map(|op| if let SimDiskOp::MeasureSpace(trials) = op { trials.partitions } else { None })
    }

    pub(super) fn measure(&mut self, trial_bytes: Option<u64>) -> DiskRoom {
        let free_bytes = self.free_bytes.map_or(u64::MAX, |free| free + self.hidden.trial_bytes);
        let room = match (trial_bytes, self.hidden.free_inodes) {
            (Some(_), Some(0)) => DiskRoom::refused(0, Shortage::Inodes),
            (Some(bytes), Some(..TRIAL_FILES)) => DiskRoom::refused(bytes.min(free_bytes), Shortage::Inodes),
            _ if !self.hidden.is_quota => DiskRoom::reported(free_bytes),
            (Some(bytes), _) if bytes > free_bytes => DiskRoom::refused(free_bytes, Shortage::Quota),
            _ => DiskRoom::reported(HiddenLimits::REPORTED_BYTES),
        };
        self.hidden.refusal = room.shortage.or(self.hidden.refusal);
        room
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
        self.hidden.take_inode()?;
        if let Some(free) = &mut self.free_bytes {
            *free = free
                .checked_sub(bytes)
                .ok_or(DiskError::NoSpace)
                .inspect_err(|_| self.hidden.on_out_of_bytes())?;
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
        if fits < len as u64 {
            self.hidden.on_out_of_bytes();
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
