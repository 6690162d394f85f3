//! A simulated disk. In a crash, each unsynced write is lost, kept or torn.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};

use crate::log::disk::{DiskError, DiskEvent, DiskOp, FileName, FileNo, OpNo, SECTOR};
use crate::log::random::Random;

/// One write to a simulated file. The write may not be durable yet. Where writes overlap, the later write wins.
#[derive(Clone, Debug)]
struct Layer {
    no: u64,
    position: usize,
    bytes: Bytes,
    durable: bool,
}

#[derive(Clone, Default, Debug)]
pub struct File {
    /// Durable content of the file. The writes in `layers` are applied on top of it.
    base: Vec<u8>,
    layers: Vec<Layer>,
}

impl File {
    fn put(bytes: &mut [u8], layer: &Layer) {
        bytes[layer.position..layer.position + layer.bytes.len()].copy_from_slice(&layer.bytes);
    }

    /// Returns the content as a read sees it.
    pub fn content(&self) -> Vec<u8> {
        let mut all = self.base.clone();
        for layer in &self.layers {
            Self::put(&mut all, layer);
        }
        all
    }
}

/// An operation in progress.
#[derive(Clone, Debug)]
pub struct InFlight {
    pub op: DiskOp,
    /// Serial number of the last write that completed before this operation was submitted. Only syncs use the field.
    covers: u64,
}

#[derive(Clone, Default, Debug)]
pub struct Disk {
    pub files: BTreeMap<FileNo, File>,
    /// Removed files whose removal is not durable yet.
    removed: BTreeMap<FileNo, File>,
    /// Total number of times that files were recycled.
    pub recycled: usize,
    /// The files that a directory listing reports as hard-linked elsewhere, like a journal file that is also a segment.
    pub linked: Vec<FileNo>,
    pub in_flight: Vec<InFlight>,
    layers: u64,
    pub is_full: bool,
}

pub fn op_no(op: &DiskOp) -> OpNo {
    match op {
        DiskOp::List { op }
        | DiskOp::Prepare { op, .. }
        | DiskOp::Allocate { op, .. }
        | DiskOp::Recycle { op, .. }
        | DiskOp::Remove { op, .. }
        | DiskOp::Write { op, .. }
        | DiskOp::Sync { op, .. }
        | DiskOp::Read { op, .. } => *op,
        other => panic!("not an operation of a journal: {other:?}"),
    }
}

fn journal_file(file: FileName) -> FileNo {
    match file {
        FileName::Journal(file) => file,
        other => panic!("not a file of a journal: {other}"),
    }
}

impl Disk {
    pub fn submit(&mut self, op: DiskOp) {
        if let DiskOp::Write { file, position, parts, .. } = &op {
            let len: usize = parts.iter().map(Bytes::len).sum();
            assert!(len > 0 && len.is_multiple_of(SECTOR) && position.is_multiple_of(SECTOR as u64));
            assert_eq!(parts[0].as_ptr().align_offset(SECTOR), 0, "direct I/O needs an aligned address");
            for pair in parts.windows(2) {
                assert_eq!(pair[0].as_ptr_range().end, pair[1].as_ptr(), "one stretch of memory");
            }
            let size = self.files.get(file).expect("only prepared files are written").base.len();
            let range = *position as usize..*position as usize + len;
            assert!(range.end <= size, "{file} has {size} bytes, write to {range:?}");
            for other in &self.in_flight {
                if let DiskOp::Write { file: f, position: p, parts, .. } = &other.op {
                    let p = *p as usize;
                    let end = p + parts.iter().map(Bytes::len).sum::<usize>();
                    assert!(f != file || end <= range.start || range.end <= p, "writes overlap");
                }
            }
        }
        self.in_flight.push(InFlight { op, covers: self.layers });
    }

    fn put_layer(&mut self, file: FileNo, position: usize, bytes: Bytes, durable: bool) {
        self.layers += 1;
        let layer = Layer { no: self.layers, position, bytes, durable };
        self.files.get_mut(&file).expect("written files exist").layers.push(layer);
    }

    /// Completes the operation at `index`. It succeeds unless it creates a file on a full disk.
    pub fn complete(&mut self, index: usize) -> DiskEvent {
        let InFlight { op, covers } = self.in_flight.swap_remove(index);
        match op {
            DiskOp::List { op } => {
                let list = self.files.iter().map(|(&no, f)| (no, f.base.len() as u64)).collect();
                DiskEvent::listed(op, list, self.linked.clone())
            }
            DiskOp::Prepare { op, file, size } | DiskOp::Allocate { op, file, size } => {
                self.linked.retain(|&linked| linked != file);
                if self.is_full {
                    return DiskEvent::Prepared { op, result: Err(DiskError::NoSpace) };
                }
                self.files.insert(file, File { base: vec![0; size as usize], layers: Vec::new() });
                self.removed.clear();
                DiskEvent::Prepared { op, result: Ok(()) }
            }
            DiskOp::Recycle { op, from, to } => {
                let file = self.files.remove(&from).expect("a file that is recycled is there");
                let before = self.files.insert(to, file);
                assert!(before.is_none(), "{to} was there when {from} was to become it");
                self.removed.clear();
                self.recycled += 1;
                DiskEvent::Prepared { op, result: Ok(()) }
            }
            DiskOp::Remove { op, file } => {
                let file = journal_file(file);
                let removed = self.files.remove(&file).expect("a file is removed once");
                self.removed.insert(file, removed);
                DiskEvent::Done { op, result: Ok(()) }
            }
            DiskOp::Write { op, file, position, parts, sync } => {
                self.put_layer(file, position as usize, parts.concat().into(), sync);
                DiskEvent::Written { op, result: Ok(()) }
            }
            DiskOp::Sync { op, file } => {
                let f = self.files.get_mut(&journal_file(file)).expect("synced files exist");
                for layer in f.layers.iter_mut().filter(|l| l.no <= covers) {
                    layer.durable = true;
                }
                while f.layers.first().is_some_and(|l| l.durable) {
                    let layer = f.layers.remove(0);
                    File::put(&mut f.base, &layer);
                }
                DiskEvent::Synced { op, result: Ok(()) }
            }
            DiskOp::Read { op, file, position, len } => {
                let all = self.files[&journal_file(file)].content();
                let start = (position as usize).min(all.len());
                let end = (start + len as usize).min(all.len());
                DiskEvent::Read { op, result: Ok(Bytes::copy_from_slice(&all[start..end])) }
            }
            other => panic!("not an operation of a journal: {other:?}"),
        }
    }

    /// Fails the write at `index` as if the disk were full. No bytes are written.
    pub fn find_no_room(&mut self, index: usize) -> DiskEvent {
        match self.in_flight.swap_remove(index).op {
            DiskOp::Write { op, parts, .. } => DiskEvent::Unwritten { op, parts },
            other => panic!("not a write: {other:?}"),
        }
    }

    pub fn fail(&mut self, index: usize, error: DiskError) -> DiskEvent {
        let op = self.in_flight.swap_remove(index).op;
        match op {
            DiskOp::List { op } => DiskEvent::Listed { op, result: Err(error) },
            DiskOp::Prepare { op, .. } | DiskOp::Allocate { op, .. } | DiskOp::Recycle { op, .. } => {
                DiskEvent::Prepared { op, result: Err(error) }
            }
            DiskOp::Remove { op, .. } => DiskEvent::Done { op, result: Err(error) },
            DiskOp::Write { op, .. } => DiskEvent::Written { op, result: Err(error) },
            DiskOp::Sync { op, .. } => DiskEvent::Synced { op, result: Err(error) },
            DiskOp::Read { op, .. } => DiskEvent::Read { op, result: Err(error) },
            other => panic!("not an operation of a journal: {other:?}"),
        }
    }

    /// Simulates a crash during an unsynced write of `bytes`. `below` is the old content that the write replaces.
    /// Returns what is on disk afterwards, or `None` if the write is lost. If the write is torn, each sector is new,
    /// partly new or still old.
    fn torn(random: &mut Random, below: &[u8], bytes: &Bytes) -> Option<Bytes> {
        match random.below(4) {
            0 => None,
            1 => Some(bytes.clone()),
            _ => {
                let mut out = BytesMut::from(below);
                for (at, sector) in bytes.chunks(SECTOR).enumerate() {
                    let at = at * SECTOR;
                    let kept = match random.below(8) {
                        0..=3 => SECTOR,
                        4 => random.below(SECTOR),
                        _ => 0,
                    };
                    out[at..at + kept].copy_from_slice(&sector[..kept]);
                }
                Some(out.freeze())
            }
        }
    }

    /// Ends the operations in flight as a crash would: each takes effect fully, partly or not at all.
    fn end_in_flight(&mut self, random: &mut Random) {
        while !self.in_flight.is_empty() {
            let index = random.below(self.in_flight.len());
            match self.in_flight[index].op.clone() {
                DiskOp::Write { file, position, parts, .. } => {
                    self.in_flight.swap_remove(index);
                    let position = position as usize;
                    let bytes = Bytes::from(parts.concat());
                    let below = self.files[&file].content()[position..position + bytes.len()].to_vec();
                    if let Some(bytes) = Self::torn(random, &below, &bytes) {
                        self.put_layer(file, position, bytes, false);
                    }
                }
                DiskOp::Prepare { .. }
                | DiskOp::Allocate { .. }
                | DiskOp::Recycle { .. }
                | DiskOp::Remove { .. }
                | DiskOp::Sync { .. }
                    if random.one_in(2) =>
                {
                    self.complete(index);
                }
                _ => {
                    self.in_flight.swap_remove(index);
                }
            }
        }
    }

    /// Simulates a process crash while the machine keeps running.
    pub fn kill(&mut self, random: &mut Random) {
        self.end_in_flight(random);
    }

    /// Simulates a power failure. Unsynced writes are lost, kept or torn, and removed files may reappear.
    pub fn lose_power(&mut self, random: &mut Random) {
        self.end_in_flight(random);
        for (no, file) in std::mem::take(&mut self.removed) {
            if random.one_in(2) {
                self.files.insert(no, file);
            }
        }
        for f in self.files.values_mut() {
            for layer in std::mem::take(&mut f.layers) {
                let range = layer.position..layer.position + layer.bytes.len();
                let bytes = if layer.durable {
                    Some(layer.bytes.clone())
                } else {
                    Self::torn(random, &f.base[range.clone()], &layer.bytes)
                };
                if let Some(bytes) = bytes {
                    f.base[range].copy_from_slice(&bytes);
                }
            }
        }
    }

    /// Makes everything that was written durable.
    pub fn settle(&mut self) {
        for f in self.files.values_mut() {
            f.base = f.content();
            f.layers.clear();
        }
    }

    /// Makes everything durable and returns a file's bytes, so that a test can corrupt them.
    pub fn raw(&mut self, file: u64) -> &mut Vec<u8> {
        self.settle();
        &mut self.files.get_mut(&FileNo(file)).expect("the file exists").base
    }
}
