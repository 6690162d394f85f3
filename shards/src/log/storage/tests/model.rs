//! A simulated in-memory disk. A power loss may discard any unsynced change to its files and folders.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::ids::PartitionId;
use crate::log::disk::{DiskError, DiskEvent, DiskOp, FileName, SECTOR};
use crate::log::random::Random;

#[derive(Clone, Default, Debug)]
pub struct File {
    /// The content that survives a power loss.
    durable: Vec<u8>,
    pub content: Vec<u8>,
    /// Disk-wide sequence number of the last change to this file. A sync covers only the changes made before it was
    /// issued.
    version: u64,
    /// The file's unsynced versions as `(version, content)`, oldest first.
    since: Vec<(u64, Vec<u8>)>,
    /// Whether the file's directory entry is durable, so that it survives a power loss.
    is_named: bool,
}

impl File {
    fn changed(&mut self, version: u64) {
        self.version = version;
        self.since.push((version, self.content.clone()));
    }

    fn synced(&mut self, upto: u64) {
        if let Some((_, content)) = self.since.iter().rev().find(|(version, _)| *version <= upto) {
            self.durable = content.clone();
        }
        self.since.retain(|(version, _)| *version > upto);
    }

    /// Returns the content after a power loss. Each block holds either its synced bytes or bytes from a later, unsynced
    /// write.
    fn torn(&self, random: &mut Random) -> Vec<u8> {
        if self.since.is_empty() {
            return self.durable.clone();
        }
        let pick = match random.below(3) {
            0 => return self.durable.clone(),
            1 => self.content.clone(),
            _ => {
                let (_, some) = &self.since[random.below(self.since.len())];
                some.clone()
            }
        };
        // Some blocks were never written. They hold the durable bytes, or zeros.
        let mut out = pick;
        if random.one_in(2) {
            for (at, block) in out.chunks_mut(512).enumerate() {
                if random.one_in(4) {
                    for (i, byte) in block.iter_mut().enumerate() {
                        *byte = self.durable.get(at * 512 + i).copied().unwrap_or(0);
                    }
                }
            }
        }
        // Durable bytes that no later write changed are still there.
        for (at, byte) in self.durable.iter().enumerate() {
            let is_touched = self.since.iter().any(|(_, c)| c.get(at) != Some(byte));
            if !is_touched && at < out.len() {
                out[at] = *byte;
            }
        }
        out
    }
}

#[derive(Clone, Default, Debug)]
pub struct Disk {
    pub files: BTreeMap<FileName, File>,
    /// Files that were removed since their folder was last synced. They may come back after a power loss.
    ghosts: BTreeMap<FileName, File>,
    pub in_flight: Vec<(DiskOp, u64)>,
    version: u64,
    pub is_full: bool,
    /// Capacity of the disk in bytes. A write fails if it would make the total size of all files exceed the capacity.
    pub size: Option<usize>,
    /// Number of operations that the disk has completed.
    pub done: u64,
    /// Whether syncs of segments do nothing. This is a deliberate bug that the tests must detect.
    pub skips_segment_syncs: bool,
    /// Whether syncs of folders do nothing. This is a deliberate bug that the tests must detect.
    pub skips_folder_syncs: bool,
    pub segment_reads: u64,
    /// Whether the file system refuses hard links.
    pub lacks_links: bool,
    /// Number of segment files that were handed back to the journal for reuse instead of being deleted.
    pub returned: u64,
}

fn folder_of(file: FileName) -> Option<PartitionId> {
    match file {
        FileName::Segment(name) | FileName::Index(name) => Some(name.partition),
        _ => None,
    }
}

impl Disk {
    pub fn submit(&mut self, op: DiskOp) {
        match &op {
            DiskOp::Write { position, parts, .. } => {
                let len: usize = parts.iter().map(Bytes::len).sum();
                assert!(len > 0 && len.is_multiple_of(SECTOR) && position.is_multiple_of(SECTOR as u64));
            }
            DiskOp::Put { file, parts, .. } => {
                assert!(parts.len() <= crate::log::disk::PUT_PARTS_MAX, "{file}: {}", parts.len());
                let is_mark = matches!(file, FileName::Index(name) if name.is_adopted());
                assert!(is_mark || parts.iter().map(Bytes::len).sum::<usize>() > 0);
                let other = self.in_flight.iter().any(
                    |(op, _)| matches!(op, DiskOp::Put { file: f, .. } | DiskOp::Cut { file: f, .. } if f == file),
                );
                assert!(!other, "{file}: one put at a time");
            }
            _ => {}
        }
        self.in_flight.push((op, self.version));
    }

    fn change(&mut self, file: FileName, change: impl FnOnce(&mut Vec<u8>)) {
        self.version += 1;
        let version = self.version;
        let f = self.files.entry(file).or_default();
        change(&mut f.content);
        f.changed(version);
    }

    fn put(&mut self, file: FileName, position: u64, bytes: &[u8]) {
        self.change(file, |content| {
            let at = position as usize;
            if content.len() < at + bytes.len() {
                content.resize(at + bytes.len(), 0);
            }
            content[at..at + bytes.len()].copy_from_slice(bytes);
        });
    }

    fn make_durable(&mut self, file: FileName) {
        let f = self.files.get_mut(&file).expect("it is there");
        f.durable = f.content.clone();
        f.since.clear();
        f.is_named = true;
    }

    fn remove(&mut self, file: FileName) {
        if let Some(f) = self.files.remove(&file)
            && f.is_named
        {
            self.ghosts.insert(file, f);
        }
    }

    fn files_of(&self, partition: PartitionId) -> Vec<FileName> {
        self.files.keys().copied().filter(|&f| folder_of(f) == Some(partition)).collect()
    }

    /// Returns the total size of all files.
    pub fn used(&self) -> usize {
        self.files.values().map(|file| file.content.len()).sum()
    }

    /// Returns the number of bytes by which the operation grows the files.
    fn growth(&self, op: &DiskOp) -> usize {
        match op {
            DiskOp::Prepare { size, .. } | DiskOp::Allocate { size, .. } => *size as usize,
            DiskOp::Put { file, position, parts, .. } => {
                let end = *position as usize + parts.iter().map(Bytes::len).sum::<usize>();
                end.saturating_sub(self.files.get(file).map_or(0, |file| file.content.len()))
            }
            _ => 0,
        }
    }

    /// Completes the operation at `index`. It fails only if the disk is full.
    pub fn complete(&mut self, index: usize) -> DiskEvent {
        let (op, covers) = self.in_flight.remove(index);
        self.done += 1;
        let full = self.is_full || self.size.is_some_and(|size| self.used() + self.growth(&op) > size);
        match op {
            DiskOp::List { op } => {
                let journals = self.files.iter().filter_map(|(name, f)| match name {
                    FileName::Journal(no) => Some((*no, f.content.len() as u64)),
                    _ => None,
                });
                DiskEvent::Listed { op, result: Ok(journals.collect()) }
            }
            DiskOp::Prepare { op, .. } | DiskOp::Allocate { op, .. } if full => {
                DiskEvent::Prepared { op, result: Err(DiskError::NoSpace) }
            }
            DiskOp::Link { op, .. } if self.lacks_links => {
                DiskEvent::Done { op, result: Err(DiskError::Io(18)) }
            }
            // A copy stands for the second name. The simulator's disk shares the content.
            DiskOp::Link { op, file, segment } => {
                let copy = File { is_named: false, ..self.files[&FileName::Journal(file)].clone() };
                self.files.insert(FileName::Segment(segment), copy);
                DiskEvent::Done { op, result: Ok(()) }
            }
            DiskOp::Return { op, segment, to, .. } => {
                let file = self.files[&FileName::Segment(segment)].clone();
                self.remove(FileName::Segment(segment));
                assert!(self.files.insert(FileName::Journal(to), file).is_none());
                self.returned += 1;
                DiskEvent::Done { op, result: Ok(()) }
            }
            DiskOp::Prepare { op, file, size } | DiskOp::Allocate { op, file, size } => {
                let file = FileName::Journal(file);
                self.files.insert(file, File::default());
                self.put(file, 0, &vec![0; size as usize]);
                self.make_durable(file);
                DiskEvent::Prepared { op, result: Ok(()) }
            }
            DiskOp::Recycle { op, from, to } => {
                let f = self.files.remove(&FileName::Journal(from)).expect("it was there");
                assert!(self.files.insert(FileName::Journal(to), f).is_none());
                DiskEvent::Prepared { op, result: Ok(()) }
            }
            DiskOp::Write { op, file, position, parts, sync } => {
                let file = FileName::Journal(file);
                self.put(file, position, &parts.concat());
                if sync {
                    self.make_durable(file);
                }
                DiskEvent::Written { op, result: Ok(()) }
            }
            DiskOp::Put { op, .. } if full => DiskEvent::Written { op, result: Err(DiskError::NoSpace) },
            DiskOp::Put { op, file, position, parts } => {
                self.put(file, position, &parts.concat());
                DiskEvent::Written { op, result: Ok(()) }
            }
            DiskOp::Sync { op, file } => {
                let skips = self.skips_segment_syncs && folder_of(file).is_some();
                let result = match self.files.get_mut(&file) {
                    None => Err(DiskError::Missing),
                    Some(_) if skips => Ok(()),
                    Some(f) => {
                        f.synced(covers);
                        Ok(())
                    }
                };
                DiskEvent::Synced { op, result }
            }
            DiskOp::SyncFolder { op, partition } => {
                if !self.skips_folder_syncs {
                    for file in self.files_of(partition) {
                        self.files.get_mut(&file).expect("it was listed").is_named = true;
                    }
                    self.ghosts.retain(|&file, _| folder_of(file) != Some(partition));
                }
                DiskEvent::Synced { op, result: Ok(()) }
            }
            DiskOp::Read { op, file, position, len } => {
                self.segment_reads += u64::from(matches!(file, FileName::Segment(_)));
                let result = match self.files.get(&file) {
                    None => Err(DiskError::Missing),
                    Some(f) => {
                        let start = (position as usize).min(f.content.len());
                        let end = (start + len as usize).min(f.content.len());
                        Ok(Bytes::copy_from_slice(&f.content[start..end]))
                    }
                };
                DiskEvent::Read { op, result }
            }
            DiskOp::Replace { op, .. } if full => DiskEvent::Done { op, result: Err(DiskError::NoSpace) },
            DiskOp::Replace { op, file, parts } => {
                self.files.insert(file, File::default());
                self.put(file, 0, &parts.concat());
                self.make_durable(file);
                DiskEvent::Done { op, result: Ok(()) }
            }
            DiskOp::Load { op, file } => {
                let content = self.files.get(&file).map(|f| Bytes::copy_from_slice(&f.content));
                DiskEvent::Loaded { op, result: Ok(content) }
            }
            DiskOp::Cut { op, file, len } => {
                if self.files.get(&file).is_some_and(|f| f.content.len() as u64 > len) {
                    self.change(file, |content| content.truncate(len as usize));
                }
                DiskEvent::Done { op, result: Ok(()) }
            }
            DiskOp::Remove { op, file } => {
                self.remove(file);
                DiskEvent::Done { op, result: Ok(()) }
            }
            DiskOp::RemoveFolder { op, partition } => {
                for file in self.files_of(partition) {
                    self.remove(file);
                }
                DiskEvent::Done { op, result: Ok(()) }
            }
            DiskOp::ListFolder { op, partition } => {
                let files = self.files_of(partition).into_iter();
                let files = files.map(|f| (f, self.files[&f].content.len() as u64)).collect();
                DiskEvent::FolderListed { op, result: Ok(files) }
            }
            DiskOp::ListFolders { op } => {
                let folders: BTreeSet<PartitionId> =
                    self.files.keys().filter_map(|&f| folder_of(f)).collect();
                DiskEvent::FoldersListed { op, result: Ok(folders.into_iter().collect()) }
            }
        }
    }

    /// Fails the operation at `index` with `error`.
    pub fn fail(&mut self, index: usize, error: DiskError) -> DiskEvent {
        let (op, _) = self.in_flight.remove(index);
        match op {
            DiskOp::Put { op, .. } => DiskEvent::Written { op, result: Err(error) },
            DiskOp::Sync { op, .. } | DiskOp::SyncFolder { op, .. } => {
                DiskEvent::Synced { op, result: Err(error) }
            }
            DiskOp::Replace { op, .. } => DiskEvent::Done { op, result: Err(error) },
            other => panic!("{other:?} is not made to fail"),
        }
    }

    /// Simulates a process crash: each operation in flight either completes or is lost. If `with_power` is set, also
    /// simulates a power loss.
    pub fn crash(&mut self, random: &mut Random, with_power: bool) {
        while !self.in_flight.is_empty() {
            let index = random.below(self.in_flight.len());
            if random.one_in(2) {
                self.complete(index);
            } else {
                self.in_flight.remove(index);
            }
        }
        if !with_power {
            return;
        }
        for (file, f) in std::mem::take(&mut self.ghosts) {
            if random.one_in(2) {
                self.files.entry(file).or_insert(f);
            }
        }
        for (file, mut f) in std::mem::take(&mut self.files) {
            if !f.is_named && folder_of(file).is_some() && random.one_in(2) {
                continue;
            }
            f.content = f.torn(random);
            f.durable = f.content.clone();
            f.since.clear();
            f.is_named = true;
            self.files.insert(file, f);
        }
    }
}
