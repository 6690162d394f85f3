//! One shard's view of its disks' free space. The less is free, the fewer bytes the shard writes between two
//! measurements. A shard that writes nothing to an ample disk measures nothing.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::space::{DiskSpace, PARTITIONS, SharedSpace, SpaceLevel};
use crate::ids::ShardId;
use crate::log::disk::{DiskError, DiskEvent, DiskOp, OpNo};
use crate::log::journal::OPS_FROM;
use crate::log::room::{ByDisk, DiskRoom, Shortage};
use crate::time::{Instant, earliest};

const MEASURE_EVERY: Duration = Duration::from_secs(1);
/// The pause of a trial that is due while the room is in use.
const TRIAL_PAUSE: Duration = Duration::from_millis(100);

/// Without a [`DiskSpace`], the disk counts as ample until a write fails.
#[derive(Debug, Default)]
pub(super) struct SpaceGauge {
    space: Option<DiskSpace>,
    /// The indexes of the shard's disks.
    disks: ByDisk<usize>,
    levels: ByDisk<SpaceLevel>,
    /// The worse of `levels`, and at least below the floor while the metadata has no room.
    level: SpaceLevel,
    is_below_goal: bool,
    /// When the last measurement began, and the allocations that the node had completed by then.
    measured_at: Instant,
    completed_bytes: ByDisk<u64>,
    /// The operations in flight that allocate, with their disks and sizes.
    allocating: Vec<(OpNo, usize, u64)>,
    due: Option<Instant>,
    is_measuring: bool,
    has_measured: bool,
    /// The trials of the measurement under way.
    trial_bytes: ByDisk<Option<u64>>,
    /// What was appended and written since the last measurement began, and how much of that calls for the next.
    written_bytes: u64,
    written_bytes_max: u64,
    /// This shard's parts of the node's sums.
    unmoved_bytes: u64,
    dead_bytes: u64,
    is_evacuating: bool,
}

impl SpaceGauge {
    pub fn new(space: DiskSpace, shard: ShardId) -> Self {
        let disks = ByDisk::new(space.0.journal_disks[usize::from(shard.0)], PARTITIONS);
        Self { space: Some(space), disks, due: Some(Instant::ZERO), ..Self::default() }
    }

    fn shared(&self) -> Option<&SharedSpace> {
        self.space.as_ref().map(|space| &*space.0)
    }

    pub fn level(&self) -> SpaceLevel {
        self.level
    }

    /// Whether the first measurement has ended, if one is due. Until then, any write would seem to have room.
    pub fn is_known(&self) -> bool {
        self.has_measured || self.space.is_none()
    }

    /// Whether the little room that is left for segments is kept for evacuation and checkpoints.
    pub fn is_exhausted(&self) -> bool {
        self.levels.partitions == SpaceLevel::Exhausted
    }

    pub fn has_two_disks(&self) -> bool {
        self.disks.journal != PARTITIONS
    }

    /// Whether a trial of this shard may hold all the room.
    pub fn is_in_trial(&self) -> bool {
        self.trial_bytes != ByDisk::default()
    }

    pub fn is_metadata_refused(&self) -> bool {
        self.shared().is_some_and(|shared| shared.metadata_shortage.load().is_some())
    }

    pub fn is_tight(&self) -> bool {
        self.level >= SpaceLevel::Tight
    }

    /// Whether the partitions' disk had less free space than the node's goal at the last measurement.
    pub fn is_below_goal(&self) -> bool {
        self.is_below_goal
    }

    /// Counts what `op` takes of the free space, and returns it.
    pub fn count(&mut self, op: DiskOp) -> DiskOp {
        let (number, disk, bytes) = match &op {
            DiskOp::Prepare { op, size, .. } | DiskOp::Allocate { op, size, .. } => {
                (*op, self.disks.journal, *size)
            }
            // A checkpoint takes the place of the last one.
            DiskOp::Replace { op, .. } => (*op, self.disks.journal, 0),
            DiskOp::Put { op, parts, .. } => {
                (*op, PARTITIONS, parts.iter().map(|part| part.len() as u64).sum())
            }
            _ => return op,
        };
        if let Some(shared) = self.shared() {
            shared.disks[disk].on_issued(bytes);
            self.allocating.push((number, disk, bytes));
            self.on_written(bytes);
        }
        op
    }

    /// Takes the result of any of the shard's operations.
    #[inline]
    pub fn on_completed(&mut self, event: &DiskEvent) {
        let (Some(DiskSpace(shared)), op) = (&self.space, event.op()) else { return };
        let (_, disk, bytes) = match self.allocating.iter().position(|&(number, ..)| number == op) {
            Some(at) => self.allocating.swap_remove(at),
            None => (op, if op >= OPS_FROM { self.disks.journal } else { PARTITIONS }, 0),
        };
        if event.is_refusal() {
            shared.disks[disk].on_refused(bytes);
            self.measure_soon();
        } else if bytes > 0 {
            shared.disks[disk].on_completed(bytes);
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
            (self.completed_bytes, self.written_bytes) =
                (self.disks.map(|disk| shared.disks[disk].completed_bytes()), 0);
            (self.is_measuring, self.due, self.measured_at) = (true, None, now);
        }
        is_due
    }

    /// Returns the trials for the measurement that begins. A trial can take all the room for a moment, so there is none
    /// beside another one or beside an evacuation's copy. `is_rewriting` says whether this shard copies a segment.
    pub fn begin_trials(&mut self, is_rewriting: bool) -> ByDisk<Option<u64>> {
        let DiskSpace(shared) = self.space.as_ref().expect("only a shard with a floor measures");
        let is_due = |disk: usize| shared.disks[disk].trial_due().is_some_and(|at| at <= self.measured_at);
        let mut wanted = self.disks.map(|disk| is_due(disk).then(|| shared.trial_bytes(disk)));
        wanted.journal = wanted.journal.filter(|_| self.has_two_disks());
        let take_room =
            || if self.is_evacuating { !is_rewriting } else { !shared.is_room_taken.swap(true, Relaxed) };
        // A trial is slow, and recovery waits for the first measurement.
        if wanted != ByDisk::default() && self.has_measured && take_room() {
            self.trial_bytes = wanted;
        }
        self.trial_bytes
    }

    /// Returns whether a level has changed.
    pub fn on_measured(&mut self, now: Instant, result: Result<ByDisk<DiskRoom>, DiskError>) -> bool {
        assert!(std::mem::take(&mut self.is_measuring), "one measurement at a time");
        self.has_measured = true;
        let space = self.space.clone().expect("only a shard with a floor measures");
        let (shared, level_before, levels_before) = (&*space.0, self.level, self.levels);
        // If the file system does not tell, writes find out.
        let rooms = result.unwrap_or_else(|_| self.disks.map(|_| DiskRoom::reported(u64::MAX)));
        let needed_bytes = self.trial_bytes.journal.max(self.trial_bytes.partitions).unwrap_or(0);
        let new_shortage = self.end_trials(now, &space, rooms);
        let (completed, journal_disk) = (self.completed_bytes, self.disks.journal);
        let for_partitions =
            shared.disks[PARTITIONS].on_measured(completed.partitions, rooms.partitions.free_bytes);
        let for_journal = match self.has_two_disks() {
            true => shared.disks[journal_disk].on_measured(completed.journal, rooms.journal.free_bytes),
            false => for_partitions,
        };
        self.levels = ByDisk::new(
            shared.level(journal_disk, for_journal, levels_before.journal),
            shared.level(PARTITIONS, for_partitions, levels_before.partitions),
        );
        self.is_below_goal = for_partitions < shared.free_goal_bytes.load(Relaxed);
        let of_metadata = if self.is_metadata_refused() { SpaceLevel::BelowFloor } else { SpaceLevel::Ample };
        self.level = self.levels.journal.max(self.levels.partitions).max(of_metadata);
        let figures = |disk: usize, free_bytes: u64| (shared.spare_bytes(disk, free_bytes), free_bytes);
        let (spare_bytes, free_bytes) =
            figures(journal_disk, for_journal).min(figures(PARTITIONS, for_partitions));
        self.plan_measurement(now, shared, spare_bytes);
        if let Some(shortage) = new_shortage {
            tracing::error!(
                free_bytes,
                needed_bytes,
                "disk full: producers are refused, because {shortage}; delete a topic, lower a retention or {}",
                shortage.remedy()
            );
        }
        match (level_before >= SpaceLevel::BelowFloor, self.level >= SpaceLevel::BelowFloor) {
            (false, true)
                if shared.shards_below_floor.fetch_add(1, Relaxed) == 0 && space.shortage().is_none() =>
            {
                tracing::error!(
                    free_bytes,
                    promised_bytes = free_bytes - spare_bytes,
                    floor_bytes = shared.floor_bytes(),
                    "disk full: producers are refused, because the free space less what is promised to accepted records \
                 and the reserve is below the floor (`storage.free_bytes_min`); delete a topic, \
                 lower a retention or enlarge the disk"
                )
            }
            (true, false) if shared.shards_below_floor.fetch_sub(1, Relaxed) == 1 => {
                tracing::info!(free_bytes, "disk no longer full: producers are served again")
            }
            _ => {}
        }
        (self.level, self.levels) != (level_before, levels_before)
    }

    /// Returns the node's shortage if the trials have changed it.
    fn end_trials(&mut self, now: Instant, space: &DiskSpace, rooms: ByDisk<DiskRoom>) -> Option<Shortage> {
        if !self.is_in_trial() {
            return None;
        }
        let (tried, before) = (std::mem::take(&mut self.trial_bytes), space.shortage());
        if tried.journal.is_some() {
            space.0.disks[self.disks.journal].on_trial(
                now,
                self.completed_bytes.journal,
                rooms.journal,
                false,
            );
        }
        if tried.partitions.is_some() {
            space.0.disks[PARTITIONS].on_trial(
                now,
                self.completed_bytes.partitions,
                rooms.partitions,
                space.0.awaits_reserve(),
            );
        }
        space.0.is_room_taken.store(self.is_evacuating, Relaxed);
        space.shortage().filter(|&shortage| Some(shortage) != before)
    }

    fn plan_measurement(&mut self, now: Instant, shared: &SharedSpace, spare_bytes: u64) {
        let above_floor = spare_bytes.saturating_sub(shared.floor_bytes());
        self.written_bytes_max = (above_floor / 8).max(shared.slack_bytes / 4) / shared.shards;
        let trials =
            self.disks.map(|disk| shared.disks[disk].trial_due().map(|at| at.max(now + TRIAL_PAUSE)));
        let while_tight = self.is_tight().then_some(self.measured_at + MEASURE_EVERY);
        self.due = earliest([self.due, while_tight, trials.journal, trials.partitions]);
    }

    /// Whether work that frees nothing can write `bytes` of segments, and leave their disk above the floor.
    pub fn has_room_above_floor(&self, bytes: u64) -> bool {
        self.levels.partitions < SpaceLevel::BelowFloor
            && self.shared().is_none_or(|shared| {
                shared.spare_bytes(PARTITIONS, shared.disks[PARTITIONS].free_bytes())
                    >= shared.floor_bytes().saturating_add(bytes)
            })
    }

    /// Returns on which disks a write of `bytes` leaves the room that freeing needs.
    pub fn has_room_for(&self, bytes: u64) -> ByDisk<bool> {
        self.disks.map(|disk| {
            self.shared().is_none_or(|shared| {
                shared.room_bytes(disk, shared.disks[disk].free_bytes()) >= bytes + shared.slack_bytes
            })
        })
    }

    /// Returns how much is missing for an evacuation of `bytes` and its checkpoint. The copy must leave room for the
    /// file's other names, which are `foreign` of all `links`, because only the last evacuation frees it.
    pub fn bytes_missing_to_evacuate(&self, bytes: u64, foreign: u64, links: u64) -> u64 {
        let Some(shared) = self.shared() else { return 0 };
        (bytes + shared.slack_bytes / 4 + shared.reserve_bytes() * foreign / links)
            .saturating_sub(shared.disks[PARTITIONS].free_bytes())
    }

    /// Whether an evacuation's next write leaves room for a checkpoint. The journal and the moves may have taken what
    /// was free when it began. It asks for less slack than then, since its own indexes have taken some.
    pub fn may_continue_evacuation(&self, bytes: u64) -> bool {
        self.shared()
            .is_none_or(|shared| shared.disks[PARTITIONS].free_bytes() >= bytes + shared.slack_bytes / 8)
    }

    /// Asks the node to remove its reserve, if that makes up for `missing_bytes`.
    pub fn want_reserve(&self, missing_bytes: u64) {
        if let Some(shared) = self.shared().filter(|shared| missing_bytes <= shared.reserve_bytes()) {
            shared.want_reserve();
        }
    }

    /// Asks for the reserve on behalf of the journal or a checkpoint, unless it is on another disk.
    pub fn want_reserve_for_journal(&self) {
        if !self.has_two_disks() {
            self.want_reserve(0);
        }
    }

    /// Returns whether this shard may evacuate. On a tight disk the shards take turns, or each could stop halfway.
    pub fn try_begin_evacuation(&mut self) -> bool {
        if let Some(shared) = self.shared().filter(|_| self.is_tight() && !self.is_evacuating) {
            self.is_evacuating = !shared.is_room_taken.swap(true, Relaxed);
            return self.is_evacuating;
        }
        true
    }

    pub fn end_evacuation(&mut self) {
        if std::mem::take(&mut self.is_evacuating) {
            assert!(!self.is_in_trial(), "an evacuation pauses during a trial");
            let shared = self.shared().expect("the turn was taken from it");
            shared.is_room_taken.store(false, Relaxed);
            shared.disks[PARTITIONS].hurry_trial();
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
