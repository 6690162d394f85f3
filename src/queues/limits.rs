//! The sizes that bound a queue's memory, reads and writes.

/// See the module.
#[derive(Debug)]
pub struct QueueLimits {
    /// The most records with slots, and the most deferred ranges. Reading pauses at either.
    pub(crate) slots_max: usize,
    pub(crate) read_bytes: usize,
    pub(crate) cache_bytes: usize,
    /// A record that is due within this time stays in memory, or returns there.
    pub(crate) due_soon_ms: i64,
    pub(crate) page_bytes: usize,
    /// The pages that go with one write to the ledger.
    pub(crate) step_bytes: usize,
    /// So many runs are merged at once.
    pub(crate) fan_in: usize,
    /// Whether it writes pages where the cluster allows them.
    pub has_pages: bool,
    /// A record of a deferred range gets a slot at most twice so long before its time.
    pub(crate) ahead_ms: i64,
    /// Deferred ranges are joined up to so many offsets.
    pub(crate) range_offsets: u64,
    /// A larger write to the ledger is split.
    pub(crate) piece_bytes: usize,
    /// The ledger is replaced by a snapshot when it has this size, and four times that of the last snapshot.
    pub(crate) ledger_bytes: usize,
    pub(crate) has_checks: bool,
}

impl QueueLimits {
    /// Those of a node.
    pub const USUAL: Self = Self {
        slots_max: 1 << 16,
        read_bytes: 256 << 10,
        cache_bytes: 8 << 20,
        due_soon_ms: 250,
        page_bytes: 16 << 10,
        step_bytes: 256 << 10,
        fan_in: 16,
        has_pages: true,
        ahead_ms: 15_000,
        range_offsets: 4096,
        piece_bytes: 128 << 10,
        ledger_bytes: 512 << 10,
        has_checks: false,
    };

    /// A test reaches these with a few hundred records.
    pub const SMALL: Self = Self {
        slots_max: 64,
        read_bytes: 512,
        cache_bytes: 4 << 10,
        due_soon_ms: 40,
        page_bytes: 192,
        step_bytes: 384,
        fan_in: 2,
        has_pages: true,
        ahead_ms: 1500,
        range_offsets: 16,
        piece_bytes: 96,
        ledger_bytes: 4 << 10,
        has_checks: false,
    };

    /// For a test of what a node does in a cluster with older releases.
    pub const SMALL_WITHOUT_PAGES: Self = Self { has_pages: false, ..Self::SMALL };

    /// Makes a queue check its invariants in each turn.
    #[doc(hidden)]
    pub const fn checked(self) -> Self {
        Self { has_checks: true, ..self }
    }

    /// Returns the size of the largest record that is copied into a page.
    pub(crate) fn copy_bytes(&self) -> usize {
        self.page_bytes / 2
    }

    /// Returns how much is decompressed in one turn, unless a single batch is larger.
    pub(crate) fn turn_bytes(&self) -> usize {
        4 * self.read_bytes
    }
}
