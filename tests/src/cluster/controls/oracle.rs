//! An oracle that stands in for the metadata log: one order of entries, each committed
//! as soon as it is appended. The simulation decides when each node learns of an entry.

use highwater::control::ProposalId;
use highwater::metadata::command::Entry;
use highwater::metadata::image::Image;
use highwater_shards::ids::Revision;

/// The origin of an entry: the index of the node that proposed it, the node's incarnation, and the proposal.
pub type EntryOrigin = (usize, u32, ProposalId);

#[derive(Clone, Debug)]
pub struct MetadataLogOracle {
    pub term: u64,
    /// Index of the node that leads the log; `None` while there is no leader.
    pub leader: Option<usize>,
    entries: Vec<(Entry, Option<EntryOrigin>)>,
    /// The metadata image at each revision; `images[0]` is empty.
    images: Vec<Image>,
    /// Number of entries at the start of the log that are only available as a snapshot.
    pub compacted: usize,
}

impl MetadataLogOracle {
    pub fn new() -> Self {
        let mut image = Image::default();
        image.cluster_id = "simulated".into();
        Self { term: 0, leader: None, entries: Vec::new(), images: vec![image], compacted: 0 }
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the metadata image after the first `entries` entries.
    pub fn image(&self, entries: usize) -> &Image {
        &self.images[entries]
    }

    pub fn newest(&self) -> &Image {
        self.images.last().expect("the empty one is always there")
    }

    pub fn append(&mut self, entry: Entry, origin: Option<EntryOrigin>) {
        let mut image = self.newest().clone();
        image.apply(Revision(image.revision.0 + 1), &entry);
        self.images.push(image);
        self.entries.push((entry, origin));
    }

    /// Returns the log entry at the zero-based index `after`, and the proposal that produced the entry, if any.
    pub fn entry(&self, after: usize) -> Option<&(Entry, Option<EntryOrigin>)> {
        self.entries.get(after)
    }
}

impl Default for MetadataLogOracle {
    fn default() -> Self {
        Self::new()
    }
}
