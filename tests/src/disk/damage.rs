//! Damages the files of a simulated disk, as failing hardware and careless operators do.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use highwater_shards::ids::PartitionId;
use highwater_shards::log::disk::{FileName, FileNo, SECTOR};

use super::SimDisk;
use super::folders::partition_of;
use super::sectors::SectorFile;
use crate::records;

/// The content of each file at an earlier time.
pub(super) type DiskBackup = BTreeMap<FileName, Bytes>;

#[derive(Clone, Copy, Debug)]
enum FileFault {
    Flip,
    Zero,
    Cut,
    Remove,
    OlderCopy,
}

impl SimDisk {
    /// Copies all files, so that [`Self::damage`] can put older ones back.
    pub fn back_up(&mut self) {
        self.backup = self.all_files().into_iter().map(|file| (file, self.content(file))).collect();
    }

    /// Keeps a copy of a segment that is about to be cut or removed, on a disk that is to be damaged. An earlier compaction's
    /// output of the same name would be a limit that the manual states.
    pub(super) fn copy_before_truncation(&mut self, file: FileName) {
        let is_plain = matches!(file, FileName::Segment(name) if name.generation == 0);
        if is_plain && (self.is_rotten || !self.backup.is_empty()) && self.folders.find(file).is_some() {
            self.truncated.insert(file, self.content(file));
        }
    }

    /// Puts such a copy in the place of a segment that has gone on with other batches, if there is one.
    fn undo_truncation(&mut self) -> Option<FileName> {
        let differs = |&(&file, copy): &(&FileName, &Bytes)| {
            self.folders.find(file).is_some()
                && self.content(file).iter().zip(copy).any(|(now, then)| now != then)
        };
        let file = *self.truncated.iter().find(differs)?.0;
        let copy = self.truncated.remove(&file)?;
        self.overwrite(file, copy.to_vec());
        Some(file)
    }

    /// Damages one file, or all at once, and says how.
    pub fn damage(&mut self, is_running: bool) -> Option<String> {
        self.is_rotten = true;
        if !is_running && self.rng.chance(60) {
            return Some(self.replace_all());
        }
        if let Some(file) = self.undo_truncation() {
            return Some(format!("{file} is a copy from before a truncation"));
        }
        let mut files = self.all_files();
        // Segments would outnumber the other kinds.
        let kind = self.rng.below(5);
        files.retain(|file| match file {
            FileName::Journal(_) => kind < 2,
            FileName::Checkpoint => kind == 2,
            FileName::Segment(_) | FileName::Index(_) => kind > 2,
        });
        let file = *files.get(self.rng.index(files.len().max(1)))?;
        let harms =
            [FileFault::Flip, FileFault::Zero, FileFault::Cut, FileFault::Remove, FileFault::OlderCopy];
        // A process keeps its journal files open, so it would not see them go.
        let is_open = is_running && matches!(file, FileName::Journal(_));
        let fault = *self.rng.pick(&harms[..if is_open { 2 } else { harms.len() }]);
        let mut content = self.content(file).to_vec();
        let at = self.rng.index(content.iter().rposition(|&byte| byte != 0)? + 1);
        match fault {
            FileFault::Flip => content[at] ^= 1 << self.rng.index(8),
            FileFault::Zero => {
                let len = *self.rng.pick(&[512, SECTOR, usize::MAX]);
                content.iter_mut().skip(at / 512 * 512).take(len).for_each(|byte| *byte = 0);
            }
            FileFault::Cut => content.truncate(at),
            FileFault::OlderCopy if is_running && self.is_in_journal(file) => return None,
            FileFault::OlderCopy => content = self.backup.get(&file)?.to_vec(),
            FileFault::Remove => {
                self.forget(file);
                return Some(format!("{file} is removed"));
            }
        }
        self.overwrite(file, content);
        Some(format!("{file}: {fault:?} at {at}"))
    }

    /// Flips a bit in one batch of a segment, and says where. `is_eligible` gets a batch's base offset.
    pub fn damage_batch(&mut self, is_eligible: impl Fn(u64) -> bool) -> Option<String> {
        let mut files = self.all_files();
        files.retain(|&file| matches!(file, FileName::Segment(name) if !name.is_adopted()));
        let file = *files.get(self.rng.index(files.len().max(1)))?;
        let mut content = self.content(file).to_vec();
        let batch_at = |at: usize| Some((at, records::parse(&content[at..]).ok()?));
        let batches: Vec<_> = (0..content.len()).filter_map(batch_at).collect();
        // A flip may have changed a base offset, which no checksum covers. Its neighbour then does not follow it.
        let follows = |pair: &&[(usize, records::ServedBatch)]| {
            pair[0].1.base_offset.wrapping_add(u64::from(pair[0].1.records)) == pair[1].1.base_offset
        };
        let mut eligible: Vec<_> = batches.windows(2).filter(follows).map(|pair| &pair[0]).collect();
        // A hole also covers the offsets before the batch that compaction has removed. Those are another node's to damage.
        let is_behind_gap = |base: u64| {
            matches!(file, FileName::Segment(name) if name.compactions() > 0 && name.base.0 != base)
                && !batches.windows(2).filter(follows).any(|pair| pair[1].1.base_offset == base)
        };
        eligible.retain(|(_, batch)| is_eligible(batch.base_offset) && !is_behind_gap(batch.base_offset));
        let (start, batch) = *eligible.get(self.rng.index(eligible.len().max(1)))?;
        let within = self.rng.index(batch.len);
        content[start + within] ^= 1 << self.rng.index(8);
        self.overwrite(file, content);
        Some(format!("{file}: byte {within} of the batch with offset {} is flipped", batch.base_offset))
    }

    /// Flips a bit in each of up to `count` segments of one partition, and says where.
    pub fn damage_segments(&mut self, partition: PartitionId, count: usize) -> Vec<String> {
        let mut files = self.folders.files_of(partition);
        files.retain(|&file| matches!(file, FileName::Segment(_)) && !self.content(file).is_empty());
        let count = count.min(files.len());
        let flip = |_| {
            let file = files.swap_remove(self.rng.index(files.len()));
            let mut content = self.content(file).to_vec();
            let at = self.rng.index(content.len());
            content[at] ^= 1 << self.rng.index(8);
            self.is_rotten = true;
            self.overwrite(file, content);
            format!("{file}: Flip at {at}")
        };
        (0..count).map(flip).collect()
    }

    /// Empties the disk, and may put its backup there.
    fn replace_all(&mut self) -> String {
        for partition in self.folders.partitions() {
            self.changes += 1;
            self.folders.remove_folder(partition, self.changes);
            self.folders.sync(partition, self.changes);
        }
        (self.journals, self.removed, self.checkpoint) = Default::default();
        if self.rng.flip() {
            return "all files are removed".to_owned();
        }
        for (file, content) in self.backup.clone() {
            self.overwrite(file, content.to_vec());
        }
        "all files are older copies".to_owned()
    }

    pub(crate) fn all_files(&self) -> Vec<FileName> {
        let journals = self.journals.keys().map(|&file| FileName::Journal(file));
        let checkpoint = self.checkpoint.as_ref().map(|_| FileName::Checkpoint);
        journals.chain(checkpoint).chain(self.folders.files().map(|(file, _)| file)).collect()
    }

    /// Whether `file` is a second name of a journal file.
    fn is_in_journal(&self, file: FileName) -> bool {
        partition_of(file).and(self.folders.find(file)).is_some_and(|inode| inode.borrow().link.is_some())
    }

    pub(crate) fn read_journal_now(&self, file: FileNo, position: u64, len: u32) -> Bytes {
        self.journals[&file].borrow().read(position, len)
    }

    pub(crate) fn content(&self, file: FileName) -> Bytes {
        match file {
            FileName::Journal(no) => self.journals[&no].borrow().read(0, u32::MAX),
            FileName::Checkpoint => self.checkpoint.clone().unwrap_or_default(),
            _ => self.folders.find(file).expect("listed").borrow().read(0, u32::MAX),
        }
    }

    /// Replaces the content of a file durably. Creates the file if it is missing.
    fn overwrite(&mut self, file: FileName, content: Vec<u8>) {
        match file {
            FileName::Journal(no) => {
                let shared = self.journals.entry(no).or_insert_with(|| Rc::new(SectorFile::zeros(0).into()));
                shared.borrow_mut().overwrite(content.into());
            }
            FileName::Checkpoint => self.checkpoint = Some(content.into()),
            FileName::Segment(name) | FileName::Index(name) => {
                self.changes += 1;
                self.folders.make(file, name.partition, self.changes).borrow_mut().overwrite(content);
                self.folders.sync(name.partition, self.changes);
            }
        }
    }

    fn forget(&mut self, file: FileName) {
        match file {
            FileName::Journal(no) => drop(self.journals.remove(&no)),
            FileName::Checkpoint => self.checkpoint = None,
            _ => self.remove(file),
        }
    }
}
