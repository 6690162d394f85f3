//! Keeps producers apart after the metadata has gone back to an older copy.

use highwater_shards::ids::ProducerId;

use super::Control;

impl Control {
    /// Makes the producer ids of this start differ from those of any other, by 23 bits of `entropy`.
    ///
    /// `restored_at` is the first id that was free when the node was restored from a backup. A transactional id whose
    /// producer id is older gets a new one, because the backup lacks the epochs that were given out since.
    #[doc(hidden)]
    #[must_use]
    pub fn with_producer_ids(mut self, entropy: u32, restored_at: ProducerId) -> Self {
        self.ids.set_tag(entropy);
        self.transactions.renew_ids_before(restored_at);
        self
    }
}
