//! Damages the files of a node at the place of a record.

use super::world::*;
use super::*;
use crate::log::disk::SECTOR;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum InjectedDamage {
    /// Flips a bit of the record.
    Record,
    /// Flips a bit of the segment's frame header, or of the journal's entry header.
    Frame,
    /// Flips a bit of the header of the journal's chunk.
    Chunk,
    FileHeader,
    /// Ends the file within the record.
    Cut,
    /// Zeroes the file from the record on.
    Zeroed,
    Removed,
}

pub(super) const HARMS: [InjectedDamage; 6] = [
    InjectedDamage::Record,
    InjectedDamage::Frame,
    InjectedDamage::FileHeader,
    InjectedDamage::Cut,
    InjectedDamage::Zeroed,
    InjectedDamage::Removed,
];

pub(super) fn find(bytes: &[u8], text: &str) -> Option<usize> {
    bytes.windows(text.len()).position(|window| window == text.as_bytes())
}

impl World {
    pub fn damage_segment(&mut self, node: NodeId, text: &str, damage: InjectedDamage) {
        self.damage(node, |file| matches!(file, FileName::Segment(_)), text, damage);
    }

    pub fn damage_journal(&mut self, node: NodeId, text: &str, damage: InjectedDamage) {
        self.damage(node, |file| matches!(file, FileName::Journal(_)), text, damage);
    }

    /// Of several generations of a segment, this damages the newest.
    fn damage(&mut self, node: NodeId, is_kind: fn(&FileName) -> bool, text: &str, damage: InjectedDamage) {
        let files = self.files(node);
        let holders = files.iter_mut().filter(|(file, _)| is_kind(file));
        let holders = holders.filter_map(|(file, bytes)| Some((*file, find(bytes, text)?, bytes)));
        let generation =
            |file: &FileName| if let FileName::Segment(name) = file { name.generation } else { 0 };
        let (file, at, bytes) =
            holders.max_by_key(|(file, ..)| generation(file)).expect("a file has the record");
        match damage {
            InjectedDamage::Record => bytes[at] ^= 1,
            InjectedDamage::Frame => bytes[at - find(&keyed(text), text).unwrap() - 1] ^= 1,
            InjectedDamage::Chunk => bytes[at / SECTOR * SECTOR + 8] ^= 1,
            InjectedDamage::FileHeader => bytes[20] ^= 1,
            InjectedDamage::Cut => bytes.truncate(at),
            InjectedDamage::Zeroed => bytes[at..].fill(0),
            InjectedDamage::Removed => drop(files.remove(&file)),
        }
    }
}
