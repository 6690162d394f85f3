//! Simulates *adoption*: a journal file becomes a segment by being hard-linked into a partition's folder.
//!
//! The file then has two names. A power loss keeps or loses each unsynced name independently.

use std::rc::Rc;

use highwater_shards::log::disk::{DiskError, FileName, FileNo, SegmentName};

use super::sectors::SharedSectorFile;
use super::{SimDisk, SimDiskOp};

impl SimDisk {
    /// Returns one journal file number for each segment that is a hard link to `file`.
    ///
    /// Recycling renumbers a journal file. Each result is the number that `file` had when the link was made.
    fn links_of(&self, file: &SharedSectorFile) -> Vec<FileNo> {
        if Rc::strong_count(file) == 1 {
            return Vec::new();
        }
        let links = self.folders.files().filter_map(|(_, inode)| inode.borrow().link.clone());
        links.filter(|(_, linked)| Rc::ptr_eq(linked, file)).map(|(number, _)| number).collect()
    }

    /// Returns the total size of the journal files in bytes, excluding files that are hard-linked as segments.
    pub fn journal_only_bytes(&self) -> u64 {
        self.journals
            .values()
            .filter(|file| self.links_of(file).is_empty())
            .map(|file| file.borrow().len())
            .sum()
    }

    pub(super) fn count_links(&self, segment: SegmentName) -> Result<(u64, u64), DiskError> {
        let inode = self.folders.find(FileName::Segment(segment)).ok_or(DiskError::Missing)?.borrow();
        let Some((_, shared)) = &inode.link else { return Ok((1, inode.len() as u64)) };
        let in_journal = self.journals.values().filter(|other| Rc::ptr_eq(other, shared)).count();
        Ok(((self.links_of(shared).len().max(1) + in_journal) as u64, shared.borrow().len()))
    }

    pub(super) fn is_linked(&self, file: FileNo) -> bool {
        self.journals.get(&file).is_some_and(|shared| !self.links_of(shared).is_empty())
    }

    /// Fails if the journal file is hard-linked as a segment, because such a file must not be written.
    ///
    /// Reusing a journal file gives it a new number. Links made under an old number are ignored: a power loss can
    /// restore them, but no log needs them.
    pub(super) fn check_not_adopted(&self, file: FileNo) -> Result<(), String> {
        if self.adopted.contains(&file)
            || (!self.is_rotten && self.links_of(self.journal(file)?).contains(&file))
        {
            return Err(format!("{file} is written while it has a second name"));
        }
        Ok(())
    }

    pub(super) fn check_link(&mut self, file: FileNo, segment: SegmentName) -> Result<(), String> {
        let is_written = |f: &SimDiskOp| matches!(f, SimDiskOp::Write { file: other, .. } if *other == file);
        if self.in_flight.values().any(is_written) {
            return Err(format!("{file} is adopted while it is written"));
        }
        if !segment.is_adopted() || self.folders.find(FileName::Segment(segment)).is_some() {
            return Err(format!("{file} cannot get the name {segment}"));
        }
        self.journal(file)?;
        self.adopted.insert(file);
        self.check_not_removed(FileName::Segment(segment), segment.partition)
    }

    pub(super) fn link(&mut self, file: FileNo, segment: SegmentName) -> Result<(), DiskError> {
        self.room()?;
        let has_folder = self.folders.partitions().contains(&segment.partition);
        let shared = self.journals.get(&file).filter(|_| has_folder).ok_or(DiskError::Missing)?;
        self.changes += 1;
        let inode = self.folders.make(FileName::Segment(segment), segment.partition, self.changes);
        inode.borrow_mut().link = Some((file, Rc::clone(shared)));
        Ok(())
    }

    pub(super) fn give_back(&mut self, segment: SegmentName, to: FileNo, size: u64) -> Result<(), DiskError> {
        let name = FileName::Segment(segment);
        let (_, shared) = self
            .folders
            .find(name)
            .and_then(|inode| inode.borrow().link.clone())
            .ok_or(DiskError::Missing)?;
        let is_in_journal = self.journals.values().any(|other| Rc::ptr_eq(other, &shared));
        if is_in_journal || self.links_of(&shared).len() > 1 || shared.borrow().len() != size {
            return Err(DiskError::NotReusable);
        }
        self.remove(name);
        self.removed.remove(&to);
        self.adopted.remove(&to);
        self.journals.insert(to, shared);
        Ok(())
    }
}
