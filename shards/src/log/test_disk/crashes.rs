//! A disk whose operations end in any order, and where a power loss may discard each change that is not synced.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{Files, carry_out, folder_of, put};
use crate::log::disk::{
    DiskError, DiskEvent, DiskOp, DiskPurpose, FileName, FileNo, PUT_PARTS_MAX, SECTOR, SegmentName,
};
use crate::log::random::Random;
use crate::log::room::{DiskRoom, Shortage};

#[derive(Clone, Default, Debug)]
pub struct File {
    pub content: Vec<u8>,
    /// What the file was before each change that is not synced, with the number of that change. The first is durable.
    older: Vec<(u64, Vec<u8>)>,
    /// Whether a power loss may remove the file.
    is_new: bool,
}

impl From<Vec<u8>> for File {
    fn from(content: Vec<u8>) -> Self {
        Self { content, ..Self::default() }
    }
}

impl AsRef<[u8]> for File {
    fn as_ref(&self) -> &[u8] {
        &self.content
    }
}

impl AsMut<Vec<u8>> for File {
    fn as_mut(&mut self) -> &mut Vec<u8> {
        &mut self.content
    }
}

impl File {
    /// Leaves any of the file's versions, of which some blocks may be as they were when it was last synced.
    fn lose_power(&mut self, random: &mut Random) {
        let mut older = std::mem::take(&mut self.older);
        let Some((_, durable)) = older.first().cloned() else { return };
        match random.below(3) {
            0 => self.content.clone_from(&durable),
            1 => {}
            _ => self.content = older.swap_remove(random.below(older.len())).1,
        }
        if random.one_in(2) {
            for (start, block) in (0..).step_by(512).zip(self.content.chunks_mut(512)) {
                if random.one_in(4) {
                    (start..).zip(block).for_each(|(at, byte)| *byte = *durable.get(at).unwrap_or(&0));
                }
            }
        }
    }
}

#[derive(Clone, Default, Debug)]
pub struct Disk {
    pub files: Files<File>,
    /// Files that were removed since their folder was last synced. They may come back after a power loss.
    unsynced_removals: Files<File>,
    /// Each operation with the number of the last change before it, which a sync covers.
    pub in_flight: Vec<(DiskOp, u64)>,
    changes: u64,
    pub is_full: bool,
    /// The most that all files together may hold.
    pub size: Option<usize>,
    /// Whether `size` is a quota, which only a trial finds.
    pub hides_size: bool,
    /// Whether batches find no room in segments, although rewrites do.
    pub refuses_moves: bool,
    pub lacks_links: bool,
    /// Whether a count of an adopted file's names includes the journal's.
    pub counts_journal_links: bool,
    /// The journal files that a listing reports as linked to a segment.
    pub linked: Vec<FileNo>,
    /// The generation of the segments that are further names of a journal file.
    generations: BTreeMap<FileNo, u32>,
    /// Counts of completed operations: all, reads of segments, recycled journal files, and segments that became one.
    pub done: u64,
    pub segment_reads: u64,
    pub recycled: usize,
    pub returned: u64,
}

fn len_of(parts: &[Bytes]) -> u64 {
    parts.iter().map(Bytes::len).sum::<usize>() as u64
}

impl Disk {
    /// Takes an operation, and checks that it keeps the contract.
    pub fn submit(&mut self, op: DiskOp) {
        let mut others = self.in_flight.iter().map(|(other, _)| other);
        match &op {
            DiskOp::Write { file, position, parts, .. } => {
                let len = len_of(parts);
                assert!(
                    len > 0 && len.is_multiple_of(SECTOR as u64) && position.is_multiple_of(SECTOR as u64)
                );
                assert_eq!(parts[0].as_ptr().align_offset(SECTOR), 0, "direct I/O needs an aligned address");
                let is_joined = parts.windows(2).all(|pair| pair[0].as_ptr_range().end == pair[1].as_ptr());
                assert!(is_joined, "one stretch of memory");
                let overlaps = |other: &DiskOp| {
                    matches!(other, DiskOp::Write { file: same, position: at, parts, .. }
                        if same == file && *at < position + len && *position < at + len_of(parts))
                };
                assert!(!others.any(overlaps), "writes overlap");
            }
            DiskOp::Put { file, parts, .. } => {
                assert!(parts.len() <= PUT_PARTS_MAX, "{file}: {}", parts.len());
                assert!(len_of(parts) > 0 || matches!(file, FileName::Index(name) if name.is_adopted()));
                let changes = |other: &DiskOp| matches!(other, DiskOp::Put { file: same, .. } | DiskOp::Cut { file: same, .. } if same == file);
                assert!(!others.any(changes), "{file}: one put at a time");
            }
            _ => {}
        }
        self.in_flight.push((op, self.changes));
    }

    /// Returns the total size of all files. One with several names counts once.
    pub fn used(&self) -> usize {
        let mut seen = BTreeSet::new();
        let is_first_name = |(name, _): &(&FileName, &File)| match name {
            FileName::Journal(file) => {
                self.generations.get(file).is_none_or(|&generation| seen.insert(generation))
            }
            FileName::Segment(name) => !name.is_adopted() || seen.insert(name.generation),
            _ => true,
        };
        self.files.iter().filter(is_first_name).map(|(_, file)| file.content.len()).sum()
    }

    pub fn free(&self) -> u64 {
        self.size.map_or(u64::MAX, |size| size.saturating_sub(self.used()) as u64)
    }

    pub fn room(&self, trial_bytes: Option<u64>) -> DiskRoom {
        match self.hides_size {
            true if trial_bytes > Some(self.free()) => DiskRoom::refused(self.free(), Shortage::Quota),
            true => DiskRoom::reported(1 << 40),
            false => DiskRoom::reported(self.free()),
        }
    }

    fn has_other_names(&self, segment: SegmentName) -> bool {
        self.files.keys().any(|name| matches!(name, FileName::Segment(it) if it.generation == segment.generation && *it != segment))
    }

    fn refusal(&self, op: &DiskOp) -> Option<DiskError> {
        let growth = match op {
            DiskOp::Link { .. } if self.lacks_links => return Some(DiskError::Io(18)),
            DiskOp::Put { op, .. } | DiskOp::Link { op, .. }
                if self.refuses_moves && op.purpose() == DiskPurpose::Background =>
            {
                return Some(DiskError::NoSpace);
            }
            DiskOp::Prepare { size, .. } | DiskOp::Allocate { size, .. } => *size as usize,
            DiskOp::Put { file, position, parts, .. } => ((position + len_of(parts)) as usize)
                .saturating_sub(self.files.get(file).map_or(0, |file| file.content.len())),
            DiskOp::Replace { parts, .. } => len_of(parts) as usize,
            DiskOp::Return { segment, .. } if self.has_other_names(*segment) => {
                return Some(DiskError::NotReusable);
            }
            _ => return None,
        };
        (self.is_full || self.size.is_some_and(|size| self.used() + growth > size))
            .then_some(DiskError::NoSpace)
    }

    /// Keeps the content that a change of the file is about to replace.
    fn will_change(&mut self, file: FileName) {
        let file = self.files.entry(file).or_insert(File { is_new: true, ..File::default() });
        self.changes += 1;
        file.older.push((self.changes, file.content.clone()));
    }

    fn will_remove(&mut self, is_removed: impl Fn(FileName) -> bool) {
        let named = self.files.iter().filter(|(name, file)| is_removed(**name) && !file.is_new);
        self.unsynced_removals.extend(named.map(|(name, file)| (*name, file.clone())));
    }

    /// Completes the operation at `index`.
    pub fn complete(&mut self, index: usize) -> DiskEvent {
        let is_in_journal = match self.in_flight[index].0 {
            DiskOp::CountLinks { segment, .. } if self.counts_journal_links => {
                self.generations.iter().any(|(&file, &it)| {
                    it == segment.generation && self.files.contains_key(&FileName::Journal(file))
                })
            }
            _ => false,
        };
        let mut event = self.carry_out_at(index);
        if let DiskEvent::LinksCounted { result: Ok((links, _)), .. } = &mut event {
            *links += u64::from(is_in_journal);
        }
        event
    }

    fn carry_out_at(&mut self, index: usize) -> DiskEvent {
        self.done += 1;
        if let Some(error) = self.refusal(&self.in_flight[index].0) {
            return self.fail(index, error);
        }
        let (op, covers) = self.in_flight.remove(index);
        match op {
            DiskOp::Write { file, position, ref parts, sync: true, .. } => {
                let older = &mut self.files.get_mut(&FileName::Journal(file)).expect("it was prepared").older;
                older.iter_mut().for_each(|(_, content)| put(content, position, parts));
            }
            DiskOp::Write { file, .. } => self.will_change(FileName::Journal(file)),
            DiskOp::Put { file, .. } => self.will_change(file),
            DiskOp::Cut { file, .. } if self.files.contains_key(&file) => self.will_change(file),
            DiskOp::Sync { file, .. } => {
                self.files.entry(file).and_modify(|file| file.older.retain(|(change, _)| *change > covers));
            }
            DiskOp::SyncFolder { partition, .. } => {
                let own = self.files.iter_mut().filter(|(name, _)| folder_of(**name) == Some(partition));
                own.for_each(|(_, file)| file.is_new = false);
                self.unsynced_removals.retain(|&name, _| folder_of(name) != Some(partition));
            }
            DiskOp::Prepare { file, .. }
            | DiskOp::Allocate { file, .. }
            | DiskOp::Recycle { to: file, .. } => {
                self.recycled += usize::from(matches!(op, DiskOp::Recycle { .. }));
                self.linked.retain(|&linked| linked != file);
                self.unsynced_removals.retain(|&name, _| folder_of(name).is_some());
            }
            DiskOp::MeasureSpace { op, trial_bytes } => {
                return DiskEvent::SpaceMeasured {
                    op,
                    result: Ok(trial_bytes.map(|bytes| self.room(bytes))),
                };
            }
            DiskOp::Link { file, segment, .. } => _ = self.generations.insert(file, segment.generation),
            DiskOp::Return { segment, to, .. } => {
                self.generations.remove(&to);
                self.returned += 1;
                self.will_remove(|name| name == FileName::Segment(segment));
            }
            DiskOp::Remove { file, .. } => self.will_remove(|name| name == file),
            DiskOp::RemoveFolder { partition, .. } => {
                self.will_remove(|name| folder_of(name) == Some(partition))
            }
            DiskOp::Read { file: FileName::Segment(_), .. } => self.segment_reads += 1,
            _ => {}
        }
        let link =
            if let DiskOp::Link { segment, .. } = op { Some(FileName::Segment(segment)) } else { None };
        let event = carry_out(&mut self.files, op);
        link.and_then(|name| self.files.get_mut(&name)).into_iter().for_each(|file| file.is_new = true);
        match event {
            DiskEvent::Listed { op, result: Ok(files) } => DiskEvent::listed(op, files, self.linked.clone()),
            event => event,
        }
    }

    /// Fails the operation at `index` with `error`.
    pub fn fail(&mut self, index: usize, error: DiskError) -> DiskEvent {
        match self.in_flight.remove(index).0 {
            DiskOp::List { op } => DiskEvent::Listed { op, result: Err(error) },
            DiskOp::Prepare { op, .. } | DiskOp::Allocate { op, .. } | DiskOp::Recycle { op, .. } => {
                DiskEvent::Prepared { op, result: Err(error) }
            }
            DiskOp::Write { op, .. } | DiskOp::Put { op, .. } => {
                DiskEvent::Written { op, result: Err(error) }
            }
            DiskOp::Sync { op, .. } | DiskOp::SyncFolder { op, .. } => {
                DiskEvent::Synced { op, result: Err(error) }
            }
            DiskOp::Read { op, .. } => DiskEvent::Read { op, result: Err(error) },
            DiskOp::Remove { op, .. }
            | DiskOp::Replace { op, .. }
            | DiskOp::Link { op, .. }
            | DiskOp::Return { op, .. } => DiskEvent::Done { op, result: Err(error) },
            other => panic!("{other:?} is not made to fail"),
        }
    }

    /// Fails the write at `index` as a full copy-on-write file system does.
    pub fn find_no_room(&mut self, index: usize) -> DiskEvent {
        match self.in_flight.remove(index).0 {
            DiskOp::Write { op, parts, .. } => DiskEvent::Unwritten { op, parts },
            other => panic!("not a write: {other:?}"),
        }
    }

    /// Ends the process: each operation in flight takes effect or not, and a journal write may do so in part. With
    /// `with_power`, what is not synced is then lost, kept or torn.
    pub fn crash(&mut self, random: &mut Random, with_power: bool) {
        while !self.in_flight.is_empty() {
            let index = random.below(self.in_flight.len());
            if let (DiskOp::Write { parts, sync, .. }, _) = &mut self.in_flight[index] {
                let whole = Bytes::from(parts.concat());
                let len = if random.one_in(2) { whole.len() } else { random.below(whole.len()) };
                (*parts, *sync) = (vec![whole.slice(..len)], false);
            }
            if random.one_in(3) {
                self.in_flight.remove(index);
            } else {
                self.complete(index);
            }
        }
        if !with_power {
            return;
        }
        for (name, file) in
            std::mem::take(&mut self.unsynced_removals).into_iter().filter(|_| random.one_in(2))
        {
            self.files.entry(name).or_insert(file);
        }
        self.files.retain(|&name, file| {
            file.lose_power(random);
            !std::mem::take(&mut file.is_new) || folder_of(name).is_none() || random.one_in(2)
        });
    }

    /// Makes everything that was written durable.
    pub fn settle(&mut self) {
        self.files.values_mut().for_each(|file| file.older.clear());
    }

    /// Makes everything durable and returns a journal file's bytes, so that a test can corrupt them.
    pub fn raw(&mut self, file: u64) -> &mut Vec<u8> {
        self.settle();
        &mut self.files.get_mut(&FileName::Journal(FileNo(file))).expect("the file exists").content
    }
}
