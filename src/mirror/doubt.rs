//! What a partition's leader knows of the equality of its copy.
//!
//! A copy that has got every offset has every tombstone and marker. Any other one may lack some, at times that no setting
//! tells. So its leader notes a *doubt* before it appends what follows, and compares the two sides once it has caught up.

use std::rc::Rc;

use futures_util::lock::Mutex;
use highwater_metadata::mirrors::{Audit, PartitionCopy, StoredAudit};
use highwater_shards::ids::Offset;

/// Returns what the metadata knows of a partition.
pub fn stored(noted: PartitionCopy, is_compacted: bool) -> Audit {
    // A leader of release 0.1.5 that has yet to catch up replaces an audit with the time 0.
    let is_erased = noted.audit == StoredAudit::default() && noted.source_epoch.is_some();
    if is_erased { StoredAudit(1) } else { noted.audit }.read(is_compacted)
}

/// A leader's [`Audit`], which is ahead of the metadata.
#[derive(Default)]
pub struct AuditState {
    pub current: Audit,
    /// Whether the metadata has the last doubt and gap.
    pub is_noted: bool,
    /// Counts the doubts. Each makes a comparison void that has begun before it.
    pub doubts: u64,
    /// A comparison has to reach this offset.
    pub doubt_end: Option<Offset>,
    /// Whether the copy has caught up since the last doubt.
    pub is_level: bool,
    /// Held while a note is on its way. It says whether one that has failed may still arrive.
    pub noting: Rc<Mutex<bool>>,
}

impl AuditState {
    pub fn new(noted: PartitionCopy, is_compacted: bool) -> Self {
        // A time of release 0.1.5 has to be replaced, since its meaning changes with the cleanup policy.
        Self { current: stored(noted, is_compacted), is_noted: noted.audit.0 < 0, ..Self::default() }
    }

    /// The source has removed records before `end` that the copy never had.
    pub fn on_thinned(&mut self, end: Offset) {
        self.is_noted &= self.current.doubt.replace(Offset::ZERO) == Some(Offset::ZERO);
        (self.doubts, self.doubt_end, self.is_level) = (self.doubts + 1, Some(end), false);
    }
}

#[cfg(test)]
mod tests {
    use highwater_shards::ids::LeaderEpoch;

    use super::*;

    #[test]
    fn any_time_of_the_older_release_is_replaced_and_puts_a_compacted_copy_in_doubt() {
        for (time_ms, is_compacted) in [(0, false), (0, true), (1 << 40, false), (1 << 40, true)] {
            let (source_epoch, audit) = (Some(LeaderEpoch(0)), StoredAudit(time_ms));
            let state =
                AuditState::new(PartitionCopy { source_epoch, audit, ..Default::default() }, is_compacted);
            assert_eq!((state.current.doubt.is_some(), state.is_noted), (is_compacted, false), "{time_ms}");
        }
        assert_eq!(stored(PartitionCopy::default(), true).doubt, None, "a new copy is in no doubt");
    }
}
