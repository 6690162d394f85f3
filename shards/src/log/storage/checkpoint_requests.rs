//! Numbers the checkpoints, and keeps the requests of other jobs for the next one.

#[derive(Debug, Default)]
pub(super) struct CheckpointRequests {
    /// Sequence number of the most recently started checkpoint. Numbering begins at 1.
    begun: u64,
    /// The number of the last checkpoint that is complete. `completed <= begun`.
    completed: u64,
    /// Whether recovery truncated a damaged journal and so requires a new checkpoint. Appends are refused until then.
    is_needed: bool,
    /// Whether no partial checkpoint may precede the needed one.
    bars_partial: bool,
    /// The number of a checkpoint that is to be made soon, although the journal may be small.
    wanted: Option<u64>,
    /// It does not begin before this chunk of the journal is durable.
    wanted_after_chunk: u64,
}

impl CheckpointRequests {
    /// Forces a checkpoint, and refuses appends until the checkpoint is complete.
    ///
    /// Call this after truncating a damaged journal. New entries will reuse journal positions that the old checkpoint
    /// may mark as applied, so a later recovery would skip those entries.
    pub fn need(&mut self) {
        self.is_needed = true;
    }

    /// Like [`Self::need`], for logs that only a whole checkpoint describes.
    pub fn need_whole(&mut self) {
        (self.is_needed, self.bars_partial) = (true, true);
    }

    pub fn bars_partial(&self) -> bool {
        self.bars_partial
    }

    pub fn is_needed(&self) -> bool {
        self.is_needed
    }

    /// Asks for a checkpoint that begins after this call, and returns its number.
    pub fn want(&mut self) -> u64 {
        *self.wanted.insert(self.begun + 1)
    }

    pub fn is_wanted(&self) -> bool {
        self.wanted.is_some()
    }

    /// Keeps a wanted checkpoint from beginning before the journal write `chunk` is durable.
    pub fn defer_to(&mut self, chunk: u64) {
        self.wanted_after_chunk = chunk;
    }

    /// Whether a checkpoint is wanted, and the journal is flushed far enough for it.
    pub fn is_wanted_at(&self, flushed: u64) -> bool {
        self.is_wanted() && flushed >= self.wanted_after_chunk
    }

    pub fn begun(&self) -> u64 {
        self.begun
    }

    pub fn completed(&self) -> u64 {
        self.completed
    }

    pub fn on_begun(&mut self) {
        self.begun += 1;
    }

    pub fn on_completed(&mut self) {
        assert!(self.completed < self.begun, "a checkpoint completes once");
        self.completed = self.begun;
        (self.is_needed, self.bars_partial) = (false, false);
        self.wanted = self.wanted.filter(|&wanted| wanted > self.begun);
    }
}
