//! The sizes that bound a queue's memory, reads and writes.

/// See the module.
#[derive(Debug)]
pub struct Limits {
    /// The most records with slots, and the most deferred ranges. Reading pauses at either.
    pub(crate) slots_max: usize,
    pub(crate) read_bytes: usize,
    pub(crate) shelf_bytes: usize,
    /// A record gets a slot at most twice so long before its time.
    pub(crate) ahead_ms: i64,
    /// Deferred ranges are joined up to so many offsets.
    pub(crate) range_offsets: u64,
    /// A larger write to the ledger is split.
    pub(crate) piece_bytes: usize,
    /// The ledger is replaced by a snapshot when it has this size, and four times that of the last snapshot.
    pub(crate) ledger_bytes: usize,
}

impl Limits {
    /// Those of a node.
    pub const USUAL: Self = Self {
        slots_max: 1 << 16,
        read_bytes: 256 << 10,
        shelf_bytes: 8 << 20,
        ahead_ms: 15_000,
        range_offsets: 4096,
        piece_bytes: 128 << 10,
        ledger_bytes: 512 << 10,
    };

    /// A test reaches these with a few hundred records.
    pub const SMALL: Self = Self {
        slots_max: 64,
        read_bytes: 512,
        shelf_bytes: 4 << 10,
        ahead_ms: 1500,
        range_offsets: 16,
        piece_bytes: 96,
        ledger_bytes: 4 << 10,
    };

    /// Returns how much is decompressed in one turn, unless a single batch is larger.
    pub(crate) fn turn_bytes(&self) -> usize {
        4 * self.read_bytes
    }
}
