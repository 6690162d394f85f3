//! Decides whether the source still has the history that a copy has. A copy is never truncated: it may be the last one.

use std::rc::Rc;

use bytes::Bytes;
use highwater_metadata::mirrors::{PartitionCopy, TopicCopy};
use highwater_shards::batch::{BatchHeader, OUTSIDE_CRC_BYTES, parse_header};
use highwater_shards::ids::{LeaderEpoch, Offset, TopicId};
use highwater_shards::mail::EpochEnd;

use crate::offsets::Place;
use crate::source::{Layout, Source, SourceTopic};
use crate::{Result, World};

pub fn is_same_topic(copy: &TopicCopy, source: &SourceTopic) -> bool {
    copy.source_id == source.id || [copy.source_id, source.id].contains(&TopicId::default())
}

pub fn check_topic(copy: &TopicCopy, source: &SourceTopic) -> Result<()> {
    if !is_same_topic(copy, source) {
        return Err("the topic was deleted at the source, and made again".into());
    }
    if source.highest_epoch >= copy.first_epoch {
        return Err(format!(
            "the source has reached the leader epoch {}, at which the copy's begin",
            copy.first_epoch
        ));
    }
    Ok(())
}

/// Another node may have begun `copy` from a newer layout than the known one, so only a fresh one may speak against it.
pub async fn layout_to_judge(
    world: &impl World,
    source: &Source,
    topic: &str,
    copy: Option<&TopicCopy>,
) -> Result<Rc<Layout>> {
    let known = source.layout();
    match copy.zip(known.topics.get(topic)) {
        Some((copy, theirs)) if check_topic(copy, theirs).is_err() => source.refresh(world).await,
        _ => Ok(known),
    }
}

/// Returns the source's leader epoch that has to reach the end of the copy.
pub fn epoch_to_ask(noted: PartitionCopy, end: Offset, place: &Place) -> LeaderEpoch {
    noted.source_epoch.filter(|_| end > noted.floor).unwrap_or(place.epoch)
}

pub fn check_epoch_end(
    place: &Place,
    asked: LeaderEpoch,
    answer: Option<EpochEnd>,
    end: Offset,
) -> Result<()> {
    let found = match answer.filter(|answer| answer.epoch == asked) {
        _ if end == Offset::ZERO => return Ok(()),
        Some(answer) if answer.end >= end => return Ok(()),
        Some(answer) => format!("its leader epoch {asked} now ends at offset {}", answer.end),
        None => format!("it no longer has its leader epoch {asked}"),
    };
    Err(format!(
        "the source has lost records of {place} that are copied: {found}, and the copy ends at {end}"
    ))
}

/// What tells a batch from another one at the same offset. It finds a source that has begun anew in the same leader epoch.
#[derive(Clone, Copy, Debug)]
pub struct Fingerprint(BatchHeader, [u8; 4]);

impl Fingerprint {
    /// Compaction and repair may put one empty batch in the place of several, so those have none.
    pub fn of(batch: &Bytes) -> Option<Self> {
        let header = parse_header(batch).ok().filter(|header| header.records > 0)?;
        Some(Self(header, *batch[..OUTSIDE_CRC_BYTES].last_chunk()?))
    }

    /// Either side may have compacted its batch.
    pub fn differs_from(self, other: Self) -> bool {
        let kept = |of: BatchHeader| (of.base_offset, of.last_offset_delta, of.producer);
        let is_whole =
            |of: BatchHeader| u64::from(of.records) == of.offsets() && !of.attributes.has_delete_horizon();
        kept(self.0) != kept(other.0) || (is_whole(self.0) && is_whole(other.0) && self.1 != other.1)
    }
}
