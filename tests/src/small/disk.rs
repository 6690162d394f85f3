//! The disk of a small world's node. An operation is durable once it has completed, and a crash loses the others.

use std::collections::VecDeque;
use std::rc::Rc;

use highwater_shards::log::disk::{DiskError, DiskEvent, DiskOp, FileName};
use highwater_shards::log::test_disk::{Files, carry_out};

use super::cluster::PARTITION;
use super::script::Damage;

/// The content of a file, which copies of a disk share until one writes to it.
#[derive(Clone, Debug)]
pub struct Content(Rc<Vec<u8>>);

impl From<Vec<u8>> for Content {
    fn from(bytes: Vec<u8>) -> Self {
        Self(Rc::new(bytes))
    }
}

impl AsRef<[u8]> for Content {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl AsMut<Vec<u8>> for Content {
    fn as_mut(&mut self) -> &mut Vec<u8> {
        Rc::make_mut(&mut self.0)
    }
}

#[derive(Debug, Default)]
pub struct SmallDisk {
    files: Files<Content>,
    /// The partition's segments as they were before they were first cut or removed.
    truncated: Files<Content>,
    backup: Option<Files<Content>>,
    pending: VecDeque<DiskOp>,
}

impl Clone for SmallDisk {
    fn clone(&self) -> Self {
        assert!(self.pending.is_empty(), "only the disk of a node that is down is copied");
        let Self { files, truncated, backup, .. } = self;
        Self {
            files: files.clone(),
            truncated: truncated.clone(),
            backup: backup.clone(),
            pending: [].into(),
        }
    }
}

fn is_segment(file: &FileName) -> bool {
    matches!(file, FileName::Segment(name) if name.partition == PARTITION)
}

impl SmallDisk {
    pub fn submit(&mut self, op: DiskOp) {
        self.pending.push_back(op);
    }

    /// Completes the pending operations. A slow disk holds back what has to be flushed.
    pub fn complete(&mut self, is_slow: bool, is_full: bool, mut done: impl FnMut(DiskEvent)) {
        for _ in 0..self.pending.len() {
            match self.pending.pop_front().expect("it was counted") {
                op @ (DiskOp::Write { .. } | DiskOp::Sync { .. } | DiskOp::Replace { .. }) if is_slow => {
                    self.pending.push_back(op)
                }
                DiskOp::Write { op, parts, .. } if is_full => done(DiskEvent::Unwritten { op, parts }),
                // The file system has no hard links.
                DiskOp::Link { op, .. } => done(DiskEvent::Done { op, result: Err(DiskError::Io(18)) }),
                op => {
                    if let DiskOp::Cut { file, .. } | DiskOp::Remove { file, .. } = op
                        && let Some(content) = self.files.get(&file).filter(|_| is_segment(&file))
                    {
                        self.truncated.entry(file).or_insert_with(|| content.clone());
                    }
                    done(carry_out(&mut self.files, op));
                }
            }
        }
    }

    pub fn crash(&mut self) {
        self.pending.clear();
    }

    pub fn back_up(&mut self) {
        self.backup = Some(self.files.clone());
    }

    /// Returns the name and the length of each of the partition's segments.
    pub fn segments(&self) -> impl Iterator<Item = (FileName, usize)> {
        self.files.iter().filter(|(file, _)| is_segment(file)).map(|(file, content)| (*file, content.0.len()))
    }

    /// Whether the disk has what `damage` needs.
    pub fn can_suffer(&self, damage: Damage) -> bool {
        match damage {
            Damage::Checkpoint => true,
            Damage::OlderSegments | Damage::CheckpointAndOlderSegments => !self.truncated.is_empty(),
            Damage::CheckpointAndFirstSegment => self.segments().next().is_some(),
            Damage::OlderDisk => self.backup.is_some(),
        }
    }

    pub fn damage(&mut self, damage: Damage) {
        match damage {
            Damage::Checkpoint => drop(self.files.remove(&FileName::Checkpoint)),
            Damage::OlderSegments => self.files.extend(self.truncated.clone()),
            Damage::CheckpointAndOlderSegments => {
                self.damage(Damage::Checkpoint);
                self.damage(Damage::OlderSegments);
            }
            Damage::CheckpointAndFirstSegment => {
                self.damage(Damage::Checkpoint);
                let first = self.segments().next();
                first.into_iter().for_each(|(file, _)| drop(self.files.remove(&file)));
            }
            Damage::OlderDisk => self.files = self.backup.clone().expect("there is a backup"),
        }
    }

    /// Flips a bit in the frame header before `batch`, which hides where the batch begins. Returns whether a segment has it.
    pub fn flip_before(&mut self, batch: &[u8]) -> bool {
        let mut segments = self.files.iter_mut().filter(|(file, _)| is_segment(file));
        segments.any(|(_, content)| {
            let at = content.0.windows(batch.len()).position(|window| window == batch);
            at.map(|at| content.as_mut()[at - 1] ^= 1).is_some()
        })
    }
}
