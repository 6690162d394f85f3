//! What an image says of the records that partitions have in the bucket.

use std::sync::Arc;

use highwater_shards::ids::PartitionId;
use highwater_shards::tier::TieredRange;
use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use crate::image::Image;
use crate::tiers::{Folder, History};
use crate::topic_config::is_copied;

impl Image {
    /// Returns the history of a partition, if it has one, and where its objects lie.
    #[doc(hidden)]
    pub fn history(&self, partition: PartitionId) -> Option<(Folder, &Arc<History>)> {
        let tiered_topic = self.tiers.shelves.get(&partition.topic)?;
        Some((tiered_topic.folder, tiered_topic.histories.get(&partition.index)?))
    }

    /// Returns what a shard needs of a partition's history, or `None` if its topic is not tiered.
    #[doc(hidden)]
    pub fn tiered(&self, partition: PartitionId) -> Option<TieredRange> {
        let tiered_topic = self.tiers.shelves.get(&partition.topic)?;
        let (topic, none) = (self.topic_by_id(partition.topic)?, History::default());
        let history = tiered_topic.histories.get(&partition.index).map_or(&none, |history| history);
        let live = &history.spans[history.spans.partition_point(|span| span.end <= history.start)..];
        let first = live.first().filter(|span| span.base == history.start || span.epochs.0 == span.epochs.1);
        Some(TieredRange {
            start: history.start,
            end: history.end(),
            first_epoch: first.map(|span| span.epochs.0),
            last_epoch: live.last().map(|span| span.epochs.1),
            newest_ms: live.iter().map(|span| span.newest_ms).max().unwrap_or(i64::MIN),
            is_copied: is_copied(topic),
            is_unclean: topic.partition(partition.index)?.recovering,
        })
    }

    /// Returns the partitions whose histories are new or have changed since `old`.
    #[doc(hidden)]
    pub fn histories_changed_since(&self, old: &Self) -> Vec<PartitionId> {
        let (mut changed, none) = (Vec::new(), OrdMap::new());
        for item in old.tiers.shelves.diff(&self.tiers.shelves) {
            let (topic, old, new) = match item {
                DiffItem::Add(topic, new) => (*topic, &none, new),
                DiffItem::Update { old: (_, old), new: (topic, new) } => (*topic, &old.histories, new),
                DiffItem::Remove(..) => continue,
            };
            changed.extend(old.diff(&new.histories).map(|item| {
                let (DiffItem::Add(&index, _)
                | DiffItem::Update { new: (&index, _), .. }
                | DiffItem::Remove(&index, _)) = item;
                PartitionId { topic, index }
            }));
        }
        changed
    }
}
