//! What the cluster agrees on about its bucket: which objects hold which records, and which are to be deleted.
//!
//! An object counts once a [`Change::Commit`] names it. Its number comes from a [`Change::Begin`] before the upload, so no
//! name is used twice, and an upload that nobody finishes is known. These types are stored, also in the bucket.

use std::sync::Arc;

use highwater_shards::ids::{
    LeaderEpoch, NodeId, Offset, PartitionId, PartitionIndex, ProducerId, Revision, TopicId,
};
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use crate::stored_map::read_map;

// The name that released versions have for this type.
#[doc(hidden)]
pub use self::TieredTopic as Shelf;

/// So many spans are folded into a page. A history then keeps at most twice as many of each level in the metadata.
pub const PAGE_SPANS: usize = 16;
/// The most items in one [`Change`].
pub const ITEMS_MAX: usize = 256;
/// An upper bound for an encoded item.
const ITEM_BYTES_MAX: usize = 112;

/// Where a topic's objects lie. It outlasts the topic's id, which a restore changes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct Folder(pub TopicId, pub Revision);

/// A checksummed range of an object.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Extent {
    pub object: u64,
    pub at: u64,
    pub len: u32,
    pub crc: u32,
}

/// The offsets `base..end` of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Span {
    pub base: Offset,
    pub end: Offset,
    /// At level 0, `extent` is the index of batches that lie before it. Above, it is a *page*: the spans one level down.
    pub level: u8,
    pub extent: Extent,
    /// How many spans were committed in the same object, which is deleted with the last of them.
    pub sharers: u32,
    /// The size of the batches.
    pub bytes: u64,
    pub newest_ms: i64,
    /// The time by which retention judges the records.
    pub aged_ms: i64,
    /// The leader epochs of the first and the last batch.
    pub epochs: (LeaderEpoch, LeaderEpoch),
}

/// The part of a partition that is in the bucket.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct History {
    /// The records before this offset are deleted.
    pub start: Offset,
    /// In order and without gaps. Those that end before `start` wait behind a page that is not unfolded yet.
    pub spans: Vec<Span>,
}

impl History {
    pub fn end(&self) -> Offset {
        self.spans.last().map_or(self.start, |last| last.end.max(self.start))
    }

    pub fn bytes(&self) -> u64 {
        self.spans.iter().map(|span| span.bytes).sum()
    }

    /// Returns spans that a page should replace. The first ones stay, because retention needs them soon.
    pub fn foldable(&self) -> Option<&[Span]> {
        let mut runs = self.spans.get(PAGE_SPANS..)?.windows(PAGE_SPANS);
        runs.find(|run| run.iter().all(|span| span.level == run[0].level))
    }

    /// Whether `span` continues the history, or is a page for some of it.
    pub(crate) fn takes(&self, span: &Span) -> bool {
        match self.foldable() {
            _ if span.level == 0 => span.base < span.end && self.is_continued_at(span.base),
            Some(run) => {
                (run[0].base, run[PAGE_SPANS - 1].end, run[0].level + 1) == (span.base, span.end, span.level)
            }
            None => false,
        }
    }

    fn is_continued_at(&self, base: Offset) -> bool {
        base == self.end() || (base > self.end() && self.start == self.end())
    }

    /// Adds a span that the history takes.
    pub fn add(&mut self, span: Span) {
        if span.level > 0 {
            let at = self.spans.partition_point(|own| own.base < span.base);
            self.spans.splice(at..at + PAGE_SPANS, [span]);
            return;
        }
        if span.base > self.end() {
            self.start = span.base;
        }
        self.spans.push(span);
    }
}

/// The histories of one topic.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct TieredTopic {
    pub folder: Folder,
    #[serde(deserialize_with = "read_map")]
    pub histories: OrdMap<PartitionIndex, Arc<History>>,
    /// The objects of which only some spans are dropped, and how many.
    #[serde(deserialize_with = "read_map")]
    pub worn: OrdMap<u64, u32>,
    /// The leader epoch with which partitions begin. It is above all epochs of a restored history.
    pub epoch: LeaderEpoch,
}

/// An upload that has begun.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Intent {
    pub node: NodeId,
    /// A random number by which the node knows it.
    pub nonce: u64,
    pub topic: TopicId,
    pub folder: Folder,
}

/// Something in the bucket that nobody needs.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Garbage {
    Object(Folder, u64),
    Folder(Folder),
    /// The manifests and offsets of a cluster that this one was restored from, and its claim to the bucket.
    Cluster(String),
}

/// The cluster's use of its bucket.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Tiers {
    /// One for each tiered topic.
    #[serde(deserialize_with = "read_map")]
    pub shelves: OrdMap<TopicId, TieredTopic>,
    /// Restored histories whose topics are not created yet, by name.
    #[serde(deserialize_with = "read_map")]
    pub awaited: OrdMap<String, TieredTopic>,
    #[serde(deserialize_with = "read_map")]
    pub intents: OrdMap<u64, Intent>,
    /// Each may be deleted once the bucket has a manifest of this revision, which no longer needs it.
    #[serde(deserialize_with = "read_map")]
    pub garbage: OrdMap<Garbage, Revision>,
    pub object_next: u64,
}

/// One span of an object.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Part {
    pub index: PartitionIndex,
    /// The leader epoch in which it was read. It is refused in any other.
    pub epoch: LeaderEpoch,
    pub span: Span,
}

/// A change of [`Tiers`]. A repeated one has no effect, except that `Begin` may reserve another number.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Change {
    Begin(Intent),
    Commit(u64, Vec<Part>),
    Abandon(u64),
    /// Deletes the records before these offsets. With a `controller`, only while it is that.
    Trim {
        topic: TopicId,
        folder: Folder,
        controller: Option<NodeId>,
        starts: Vec<(PartitionIndex, Offset)>,
    },
    /// Replaces the page at the front of a history with its content.
    Unfold {
        partition: PartitionId,
        page: Extent,
        spans: Vec<Span>,
    },
    Purged(Vec<Garbage>),
    /// Extends an entry of [`Tiers::awaited`]. Each span comes with the start of its history.
    Await {
        name: String,
        folder: Folder,
        epoch: LeaderEpoch,
        spans: Vec<(PartitionIndex, Offset, Option<Span>)>,
        worn: Vec<(u64, u32)>,
    },
    /// Takes over from the cluster that has used the bucket before.
    Inherit {
        object_next: u64,
        producer_id_next: ProducerId,
        garbage: Vec<Garbage>,
    },
}

impl Change {
    /// Returns an upper bound of the encoded length.
    pub fn weight(&self) -> usize {
        let items = match self {
            Self::Begin(_) | Self::Abandon(_) => 0,
            Self::Commit(_, parts) => parts.len(),
            Self::Trim { starts, .. } => starts.len(),
            Self::Unfold { spans, .. } => spans.len(),
            Self::Purged(garbage) | Self::Inherit { garbage, .. } => garbage.len(),
            Self::Await { spans, worn, .. } => spans.len() + worn.len(),
        };
        512 + items * ITEM_BYTES_MAX
    }
}
