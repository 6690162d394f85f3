//! What a partition's leader knows of the equality of its copy.
//!
//! A copy that has got every offset has every tombstone and marker. Any other one may lack some, at times that no setting
//! tells. So its leader notes a *doubt* before it appends what follows, and compares the two sides once it has caught up.

use std::rc::Rc;

use futures_util::lock::Mutex;
use highwater_metadata::mirrors::Audit;
use highwater_shards::ids::Offset;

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
    pub fn new(current: Audit, is_noted: bool) -> Self {
        Self { current, is_noted, ..Self::default() }
    }

    /// The source has removed records before `end` that the copy never had.
    pub fn on_thinned(&mut self, end: Offset) {
        self.is_noted &= self.current.doubt.replace(Offset::ZERO) == Some(Offset::ZERO);
        (self.doubts, self.doubt_end, self.is_level) = (self.doubts + 1, Some(end), false);
    }
}
