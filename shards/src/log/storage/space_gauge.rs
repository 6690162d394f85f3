//! One shard's view of the disk's free space. The less is free, the fewer bytes the shard writes between two
//! measurements. A shard that writes nothing to an ample disk measures nothing.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::space::{DiskSpace, SharedSpace, SpaceLevel};
use crate::ids::ShardId;
use crate::log::disk::{DiskError, DiskOp, OpNo};
use crate::time::Instant;

const MEASURE_EVERY: Duration = Duration::from_secs(1);

/// Without a [`DiskSpace`], the disk counts as ample until a write fails.
#[derive(Debug, Default)]
pub(super) struct SpaceGauge {
    space: Option<DiskSpace>,
    level: SpaceLevel,
    /// When the last measurement began, and the allocations that the node had completed by then.
    measured_at: Instant,
    completed_bytes: u64,
    /// The operations in flight that allocate, with their sizes.
    allocating: Vec<(OpNo, u64)>,
    due: Option<Instant>,
    is_measuring: bool,
    /// What was appended and written since the last measurement began, and how much of that calls for the next.
    written_bytes: u64,
    written_bytes_max: u64,
    /// This shard's parts of the node's sums.
    unmoved_bytes: u64,
    dead_bytes: u64,
    is_evacuating: bool,
}

impl SpaceGauge {
    pub fn new(space: DiskSpace) -> Self {
        Self { space: Some(space), due: Some(Instant::ZERO), ..Self::default() }
    }

    fn shared(&self) -> Option<&SharedSpace> {
        self.space.as_ref().map(|space| &*space.0)
    }

    pub fn level(&self) -> SpaceLevel {
        self.level
    }

    pub fn is_tight(&self) -> bool {
        self.level >= SpaceLevel::Tight
    }

    /// Counts what `op` takes of the free space, and returns it.
    pub fn count(&mut self, op: DiskOp) -> DiskOp {
        let (number, bytes) = match &op {
            DiskOp::Prepare { op, size, .. } | DiskOp::Allocate { op, size, .. } => (*op, *size),
            DiskOp::Put { op, parts, .. } => (*op, parts.iter().map(|part| part.len() as u64).sum()),
            _ => return op,
        };
        if let Some(shared) = self.shared() {
            shared.allocated_bytes.fetch_add(bytes, Relaxed);
            self.allocating.push((number, bytes));
            self.on_written(bytes);
        }
        op
    }

    #[inline]
    pub fn on_completed(&mut self, op: OpNo) {
        if let Some(at) = self.allocating.iter().position(|&(number, _)| number == op) {
            let (_, bytes) = self.allocating.swap_remove(at);
            self.shared().expect("the operation was counted there").completed_bytes.fetch_add(bytes, Relaxed);
        }
    }

    #[inline]
    pub fn on_written(&mut self, bytes: u64) {
        if self.space.is_some() {
            self.written_bytes += bytes;
            let is_spent = self.written_bytes > self.written_bytes_max;
            self.due = Some(if is_spent {
                Instant::ZERO
            } else {
                self.due.unwrap_or(self.measured_at + MEASURE_EVERY)
            });
        }
    }

    pub fn measure_soon(&mut self) {
        self.due = self.space.as_ref().map(|_| Instant::ZERO);
    }

    pub fn due(&self) -> Option<Instant> {
        self.due.filter(|_| !self.is_measuring)
    }

    /// Tells the other shards of this one's unmoved bytes, and returns whether to measure now.
    #[inline]
    pub fn poll_measurement(&mut self, now: Instant, unmoved_bytes: u64) -> bool {
        let Some(DiskSpace(shared)) = &self.space else { return false };
        if unmoved_bytes.abs_diff(self.unmoved_bytes) > shared.slack_bytes / 16 {
            let before = std::mem::replace(&mut self.unmoved_bytes, unmoved_bytes);
            shared.unmoved_bytes.fetch_add(unmoved_bytes.wrapping_sub(before), Relaxed);
        }
        let is_due = self.due().is_some_and(|due| due <= now);
        if is_due {
            (self.completed_bytes, self.written_bytes) = (shared.completed_bytes.load(Relaxed), 0);
            (self.is_measuring, self.due, self.measured_at) = (true, None, now);
        }
        is_due
    }

    /// Returns whether the level has changed.
    pub fn on_measured(&mut self, result: Result<u64, DiskError>) -> bool {
        assert!(std::mem::take(&mut self.is_measuring), "one measurement at a time");
        let DiskSpace(shared) = self.space.as_ref().expect("only a shard with a floor measures");
        // If the file system does not tell, writes find out.
        let free_bytes = result.unwrap_or(u64::MAX);
        shared.allocated_bytes_max.store(self.completed_bytes.saturating_add(free_bytes), Relaxed);
        let (before, level) = (self.level, shared.level(free_bytes, self.level));
        self.level = level;
        let above_floor = shared.spare_bytes(free_bytes).saturating_sub(shared.floor_bytes());
        self.written_bytes_max = (above_floor / 8).max(shared.slack_bytes / 4) / shared.shards;
        if level >= SpaceLevel::Tight {
            self.due.get_or_insert(self.measured_at + MEASURE_EVERY);
        }
        match (before >= SpaceLevel::BelowFloor, level >= SpaceLevel::BelowFloor) {
            (false, true) if shared.shards_below_floor.fetch_add(1, Relaxed) == 0 => tracing::error!(
                free_bytes,
                promised_bytes = free_bytes - shared.spare_bytes(free_bytes),
                floor_bytes = shared.floor_bytes(),
                "disk full: producers are refused, because the free space less what is promised to accepted records \
                 and the reserve is below the floor (`storage.free_bytes_min`); delete a topic, \
                 lower a retention or enlarge the disk"
            ),
            (true, false) if shared.shards_below_floor.fetch_sub(1, Relaxed) == 1 => {
                tracing::info!(free_bytes, "disk no longer full: producers are served again")
            }
            _ => {}
        }
        level != before
    }

    /// Whether work that frees nothing can write `bytes` and stay above the floor.
    pub fn has_room_above_floor(&self, bytes: u64) -> bool {
        self.level < SpaceLevel::BelowFloor
            && self.shared().is_none_or(|shared| {
                shared.spare_bytes(shared.free_bytes()) >= shared.floor_bytes().saturating_add(bytes)
            })
    }

    /// Whether a journal file or a move of `bytes` leaves the room that freeing needs.
    pub fn has_room_for(&self, bytes: u64) -> bool {
        self.shared()
            .is_none_or(|shared| shared.room_bytes(shared.free_bytes()) >= bytes + shared.slack_bytes)
    }

    /// Returns how much is missing for an evacuation of `bytes` and its checkpoint. The copy must leave room for the
    /// file's other names, which are `foreign` of all `links`, because only the last evacuation frees it.
    pub fn bytes_missing_to_evacuate(&self, bytes: u64, foreign: u64, links: u64) -> u64 {
        let Some(shared) = self.shared() else { return 0 };
        (bytes + shared.slack_bytes / 4 + shared.reserve_bytes() * foreign / links)
            .saturating_sub(shared.free_bytes())
    }

    /// Asks the node to remove its reserve, if that makes up for `missing_bytes`.
    pub fn want_reserve(&self, missing_bytes: u64) {
        if let Some(shared) = self.shared().filter(|shared| missing_bytes <= shared.reserve_bytes()) {
            shared.want_reserve();
        }
    }

    /// Returns whether this shard may evacuate. On a tight disk the shards take turns, or each could stop halfway.
    pub fn try_begin_evacuation(&mut self) -> bool {
        if let Some(shared) = self.shared().filter(|_| self.is_tight() && !self.is_evacuating) {
            self.is_evacuating = !shared.is_evacuating.swap(true, Relaxed);
            return self.is_evacuating;
        }
        true
    }

    pub fn end_evacuation(&mut self) {
        if std::mem::take(&mut self.is_evacuating) {
            self.shared().expect("the turn was taken from it").is_evacuating.store(false, Relaxed);
        }
    }

    /// Makes the floor and the reserve follow the size of the shard's largest adopted file.
    pub fn set_largest_file(&self, shard: ShardId, bytes: u64) {
        if let Some(shared) = self.shared() {
            shared.largest_file_bytes[usize::from(shard.0)].store(bytes, Relaxed);
        }
    }

    pub fn set_dead_bytes(&mut self, bytes: u64) {
        let before = std::mem::replace(&mut self.dead_bytes, bytes);
        if let Some(shared) = self.shared() {
            shared.dead_bytes.fetch_add(bytes.wrapping_sub(before), Relaxed);
        }
    }
}
