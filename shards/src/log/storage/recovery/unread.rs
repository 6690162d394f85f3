//! Reports the segments that a rebuild could not read to their end, unless the journal replaces what is missing.
//!
//! No segment is synced before a shard's first checkpoint, so a power cut may tear any of them. That is no damage,
//! because the journal then still holds every batch.

use std::collections::BTreeMap;
use std::fmt::Display;

use crate::ids::{Offset, PartitionId};
use crate::log::disk::{FileName, SegmentName};

#[derive(Debug, Default)]
pub(super) struct UnreadSegments(BTreeMap<PartitionId, Vec<UnreadSegment>>);

#[derive(Debug)]
struct UnreadSegment {
    file: FileName,
    position: u64,
    offset: Offset,
    bad: String,
}

impl UnreadSegments {
    /// Notes that the segment is unreadable from the byte at `position` on, where `offset` was expected.
    pub fn note(&mut self, name: SegmentName, position: u64, offset: Offset, bad: impl Display) {
        let unread = UnreadSegment { file: FileName::Segment(name), position, offset, bad: bad.to_string() };
        self.0.entry(name.partition).or_default().push(unread);
    }

    /// Notes that the journal holds the log from `base` on.
    pub fn on_replayed(&mut self, partition: PartitionId, base: Offset) {
        if let Some(segments) = self.0.get_mut(&partition) {
            segments.retain(|unread| unread.offset < base);
        }
    }

    /// Call this when the replay has ended.
    pub fn report(&self) {
        for (partition, segments) in &self.0 {
            for UnreadSegment { file, position, offset, bad } in segments {
                tracing::warn!(
                    %partition, %file, position, %offset, %bad,
                    "ignoring the rest of the segment, which is damaged or incomplete"
                );
            }
        }
    }
}
