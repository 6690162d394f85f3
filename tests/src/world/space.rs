//! Runs the scenario `space`: keeps each node's reserve, plays the other program, has the large topic deleted, and shows
//! the disks to [`crate::checkers::space`].

use std::collections::BTreeMap;
use std::time::Duration;

use highwater_shards::ids::{NodeId, PartitionId};
use highwater_shards::log::disk::SegmentName;
use highwater_shards::log::room::Shortage;
use highwater_shards::log::storage::space::DiskSpace;
use highwater_shards::mail::Assignment;
use highwater_shards::time::Instant;

use super::nodes::SimNode;
use super::{ControlFault, SimFault, SimNodeBuilder, SimWorld, WorldEvent, WorldPhase};
use crate::checkers::space::{self, REST_MAX, REST_MIN, SegmentBytes};
use crate::checkers::{CheckResult, Violation};
use crate::cluster::space::{LARGE, SURVIVOR, SpaceScenario};
use crate::disk::{HiddenLimits, SegmentFile, SimDisk};
use crate::judge::Judge;
use crate::net::node_id;

pub(super) const STEP: Duration = Duration::from_secs(1);
/// The most that the other program takes of a disk. The rest mostly holds the survivor, the journals and the floor.
const FOREIGN_PERCENT_MAX: u64 = 55;
/// What an idle journal keeps on a tight disk after bulk: a spare file, the current one and three ahead.
const LEAN_JOURNAL_FILES: u64 = 5;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SpaceStage {
    Filling,
    DeletingAt(Instant),
    Freeing,
    /// The checkers have passed, or the run's disks have no size.
    Done,
}

/// A node's disk that has a size.
#[derive(Default)]
pub(super) struct Volume {
    bytes: u64,
    is_quota: bool,
    /// The most files that the node can have, with its reserve.
    inodes: Option<usize>,
    /// The steps in a row in which a hidden limit has refused this incarnation, and it has not said so.
    unnamed_steps: u32,
    /// The refusals of producers up to the last step, and the steps in a row with some that other nodes could have spared.
    refusals: u64,
    needless_steps: u32,
    /// What the other program has taken.
    foreign_bytes: u64,
    /// Whether the other program also takes the space that becomes free.
    is_program_writing: bool,
    /// The size of the reserve's file, or 0 while that is missing.
    reserve_bytes: u64,
    /// What the shards of the latest incarnation share.
    space: Option<DiskSpace>,
}

impl Volume {
    pub fn new(run: &SpaceScenario, node: usize) -> Self {
        let bytes = run.disk_bytes * if run.has_one_small_disk && node > 0 { 4 } else { 1 };
        Self { bytes, is_quota: run.hidden_limit == Some(Shortage::Quota), ..Self::default() }
    }
}

impl<B: SimNodeBuilder> SimNode<B> {
    fn free_bytes(&self) -> Option<u64> {
        let volume = self.volume.as_ref()?;
        let (used, _) = SimDisk::bytes_and_files(self.hosts.iter().map(|host| &host.disk));
        Some(volume.bytes.saturating_sub(used + volume.foreign_bytes + volume.reserve_bytes))
    }

    fn used_inodes(&self) -> usize {
        let has_reserve = self.volume.as_ref().is_some_and(|volume| volume.reserve_bytes > 0);
        SimDisk::bytes_and_files(self.hosts.iter().map(|host| &host.disk)).1 + usize::from(has_reserve)
    }

    fn free_inodes(&self) -> Option<usize> {
        Some(self.volume.as_ref()?.inodes?.saturating_sub(self.used_inodes()))
    }

    /// Checks that the node names the limit that has refused it since the last step. Returns what it names.
    fn check_refusal(&mut self, node: NodeId) -> Result<Option<Shortage>, Violation> {
        let refusal = self.hosts.iter_mut().filter_map(|host| host.disk.hidden.refusal.take()).max();
        let Some(Volume { unnamed_steps, space: Some(shared), .. }) = &mut self.volume else {
            return Ok(None);
        };
        let named = shared.shortage().filter(|_| shared.is_below_floor(HiddenLimits::REPORTED_BYTES));
        *unnamed_steps = if refusal.is_some() && refusal != named { *unnamed_steps + 1 } else { 0 };
        refusal.map_or(Ok(()), |limit| space::check_refusal(node, limit, *unnamed_steps))?;
        Ok(named)
    }

    fn segment_sizes(&self) -> impl Iterator<Item = (SegmentName, u64)> {
        self.hosts.iter().flat_map(|host| host.disk.segment_sizes())
    }

    pub fn check_budget(&self, node: NodeId, file_bytes: u64) -> CheckResult {
        space::check_budget(node, self.segment_sizes(), self.hosts.len(), file_bytes)
    }

    /// Lets the other program take what the large topic's own files give back, so that the shared ones have to be freed
    /// without a free byte. It leaves the room of a released reserve alone, since no node could free space without that.
    pub fn feed_other_program(&mut self) {
        if !self.volume.as_ref().is_some_and(|volume| volume.is_program_writing) {
            return;
        }
        let has_large = self.segment_sizes().any(|(name, _)| name.partition.topic == LARGE);
        let (Some(free), Some(volume)) = (self.free_bytes(), &mut self.volume) else { return };
        if volume.reserve_bytes > 0 && volume.foreign_bytes + free <= volume.bytes * FOREIGN_PERCENT_MAX / 100
        {
            volume.foreign_bytes += free;
        }
        volume.is_program_writing = has_large;
    }

    /// Has the other program give back what the node needs even after it has freed all that it can.
    fn leave_needed_room(&mut self, file_bytes: u64) {
        let is_kept = |(name, _): &(SegmentName, u64)| name.partition.topic != LARGE && !name.is_adopted();
        // A file that was replaced and has stayed does not count.
        let kept =
            self.segment_sizes().filter(is_kept).map(|(name, bytes)| ((name.partition, name.base), bytes));
        let kept_bytes: u64 = BTreeMap::from_iter(kept).values().sum();
        let journal_bytes = self.hosts.len() as u64 * LEAN_JOURNAL_FILES * file_bytes;
        let Some(Volume { bytes, foreign_bytes, space: Some(space), .. }) = &mut self.volume else { return };
        // Producers go on only half a file above the floor.
        let needed =
            kept_bytes + journal_bytes + space.reserve_bytes() + space.floor_bytes() + file_bytes / 2;
        *foreign_bytes = bytes.saturating_sub(needed).min(*foreign_bytes);
    }

    /// Tells a shard's disk what the whole node has left, before the disk carries out operations.
    pub fn share_free_bytes(&mut self, shard: usize) {
        let (Some(free), Some(Volume { is_quota, .. })) = (self.free_bytes(), &self.volume) else { return };
        let (is_quota, free_inodes) = (*is_quota, self.free_inodes());
        let trial = self.hosts.iter().find_map(|host| host.disk.trial_bytes()).filter(|_| is_quota);
        let trial_bytes = trial.unwrap_or(0).min(free);
        let disk = &mut self.with_folders(shard).disk;
        disk.hidden = HiddenLimits { is_quota, trial_bytes, free_inodes, ..disk.hidden };
        disk.set_free_bytes(free - trial_bytes);
    }

    /// Returns what the shards of a new incarnation share, if the disk has a size.
    pub fn start_space(&mut self, shards: u16, file_bytes: u64) -> Option<DiskSpace> {
        let (free, lacks_inodes) = (self.free_bytes()?, self.free_inodes() == Some(0));
        let volume = self.volume.as_mut()?;
        volume.unnamed_steps = 0;
        let space = DiskSpace::new(shards, file_bytes, Some(volume.bytes), None);
        if volume.space.replace(space.clone()).is_none() {
            volume.reserve_bytes = space.reserve_bytes();
        }
        space.set_reserve_held(volume.reserve_bytes > 0);
        // A real node makes a small trial when it starts.
        if lacks_inodes || (volume.is_quota && free < 2 * file_bytes) {
            space.doubt();
        }
        self.tend_reserve(free);
        Some(space)
    }

    /// Releases the reserve or makes it again, as a running node does.
    fn tend_reserve(&mut self, free: u64) {
        let lacks_inodes = self.free_inodes() == Some(0);
        let Some(Volume { reserve_bytes, is_quota, space: Some(space), .. }) = &mut self.volume else {
            return;
        };
        let reported = if *is_quota { HiddenLimits::REPORTED_BYTES } else { free };
        if *reserve_bytes > 0 && space.wants_reserve() {
            space.set_reserve_held(false);
            *reserve_bytes = 0;
        } else if *reserve_bytes == 0 && space.may_refill_reserve(reported) {
            if lacks_inodes || free < space.reserve_bytes() {
                return space.doubt();
            }
            *reserve_bytes = space.reserve_bytes();
            space.set_reserve_held(true);
        }
    }

    fn describe_disk(&self) -> String {
        let Volume { bytes, foreign_bytes, reserve_bytes, .. } =
            self.volume.as_ref().expect("the disk has a size");
        let segment_bytes: usize = self.segment_files().iter().map(|file| file.content.len()).sum();
        format!(
            "of {bytes}, segments have {segment_bytes}, the reserve {reserve_bytes} and another program {foreign_bytes}"
        )
    }

    fn segment_files(&self) -> Vec<SegmentFile> {
        self.hosts.iter().flat_map(|host| host.disk.segment_files()).collect()
    }
}

impl<B: SimNodeBuilder> SimWorld<B> {
    pub(super) fn step_space(&mut self) -> CheckResult {
        let run = self.config.space.clone().expect("only such a run has the event");
        self.after(STEP, WorldEvent::Space);
        let mut used_max = 0;
        for (at, node) in self.nodes.iter_mut().enumerate() {
            let free = node.free_bytes().expect("each disk has a size");
            used_max = used_max.max(run.disk_bytes.saturating_sub(free));
            if self.net.node(at).up {
                node.tend_reserve(free);
            }
            let named = node.check_refusal(node_id(at))?;
            self.counts.seconds_over_quota += u64::from(named == Some(Shortage::Quota));
            self.counts.seconds_without_inodes += u64::from(named == Some(Shortage::Inodes));
            if let Some(volume) = node.volume.as_mut().filter(|_| self.phase != WorldPhase::Faults) {
                volume.inodes = None;
            }
            if self.counts.disks_filled_by_another == 0 && run.hidden_limit.is_none() {
                space::check_room(node_id(at), node.hosts.iter().any(|host| host.disk.has_run_out))?;
            }
        }
        if run.has_one_small_disk {
            self.check_one_small_disk()?;
        }
        match self.space_stage {
            SpaceStage::Filling => {
                // Retention or crashes may keep the disks from filling.
                let is_late = self.now >= Instant::ZERO + self.config.duration * 9 / 10;
                let is_filled = run.fill_bytes.is_some_and(|fill| used_max >= fill);
                if is_filled || is_late || self.counts.appends_without_space > 0 {
                    self.run_other_program(&run);
                    self.take_inodes(&run);
                    self.space_stage = SpaceStage::DeletingAt(
                        (self.now + run.deletion_delay).min(Instant::ZERO + self.config.duration + STEP),
                    );
                }
            }
            SpaceStage::DeletingAt(at) if at <= self.now => {
                self.count_before_deletion();
                self.space_stage = SpaceStage::Freeing;
                if run.has_deletion {
                    return self.inflict(SimFault::Metadata(ControlFault::Topics));
                }
            }
            SpaceStage::Freeing
                if self.phase != WorldPhase::Faults && self.now >= self.healed_at + REST_MIN =>
            {
                self.nodes.iter_mut().for_each(|node| node.leave_needed_room(self.config.file_bytes));
                match self.check_at_rest() {
                    Ok(()) => self.space_stage = SpaceStage::Done,
                    Err(violation) if self.now >= self.healed_at + REST_MAX => return Err(violation),
                    Err(_) => {}
                }
            }
            SpaceStage::DeletingAt(_) | SpaceStage::Freeing | SpaceStage::Done => {}
        }
        Ok(())
    }

    fn check_one_small_disk(&mut self) -> CheckResult {
        let has_room_in_isr = |it: &Assignment| [1, 2].iter().all(|&node| it.isr.contains(&node_id(node)));
        let could_go_on = (0..3).all(|node| self.net.runs(node, self.now))
            && self.committed_assignments().is_some_and(|all| all.values().all(has_room_in_isr));
        let volume = self.nodes[0].volume.as_mut().expect("each disk has a size");
        let refusals = self.counts.appends_without_space;
        let has_refused = std::mem::replace(&mut volume.refusals, refusals) < refusals;
        volume.needless_steps = if has_refused && could_go_on { volume.needless_steps + 1 } else { 0 };
        space::check_outage(node_id(0), volume.needless_steps)
    }

    /// Takes all free inodes in a run that lacks them.
    fn take_inodes(&mut self, run: &SpaceScenario) {
        for node in self.nodes.iter_mut().filter(|_| run.hidden_limit == Some(Shortage::Inodes)) {
            let used = node.used_inodes();
            node.volume.as_mut().expect("each disk has a size").inodes = Some(used);
        }
    }

    /// Takes all free space. An emptier disk is spared, since the deletion might not free enough of it.
    fn run_other_program(&mut self, run: &SpaceScenario) {
        for (at, node) in self.nodes.iter_mut().enumerate() {
            let free = node.free_bytes().filter(|&free| run.has_other_program && free <= run.disk_bytes / 4);
            if let (Some(free), Some(volume)) = (free, &mut node.volume) {
                (volume.foreign_bytes, volume.is_program_writing) = (free, true);
                self.counts.disks_filled_by_another += 1;
                self.trace
                    .note(self.now, &format!("another program takes {free} bytes of node {}", node_id(at)));
            }
        }
    }

    fn count_before_deletion(&mut self) {
        let is_shared = |file: &SegmentFile| {
            [LARGE, SURVIVOR].iter().all(|&topic| file.names.iter().any(|name| name.partition.topic == topic))
        };
        let files = self.nodes.iter().flat_map(SimNode::segment_files);
        self.counts.files_shared_with_a_survivor = files.filter(is_shared).count() as u64;
        self.counts.records_expired = self.partitions.iter().map(|&id| self.judge.deleted(id)).sum();
    }

    fn check_at_rest(&mut self) -> CheckResult {
        for (at, node) in self.nodes.iter().enumerate() {
            let shared = node.volume.as_ref().and_then(|volume| volume.space.as_ref());
            let (shared, free) =
                shared.zip(node.free_bytes()).expect("the node has started on a disk with a size");
            // A node sees a quota only once a write is refused. Until then its journals keep their spare files.
            let is_quota = node.volume.as_ref().is_some_and(|volume| volume.is_quota);
            if !is_quota || shared.is_below_floor(HiddenLimits::REPORTED_BYTES) {
                space::check_freed(node_id(at), free, shared.floor_bytes(), || node.describe_disk())?;
            }
        }
        space::check_resumed(self.clients.iter().find(|client| !client.is_done()).map(|client| client.id))?;
        for at in 0..self.nodes.len() {
            let start_of = |&id: &PartitionId| Some((id, self.replica(at, id)?.1.log_start));
            let starts: BTreeMap<_, _> = self.partitions.iter().filter_map(start_of).collect();
            let node = &self.nodes[at];
            let reported =
                node.volume.iter().flat_map(|volume| &volume.space).map(DiskSpace::dead_bytes).sum();
            SegmentBytes::count(&node.segment_files(), self.judge.sent_batches(), |id| {
                starts.get(&id).copied()
            })
            .check(node_id(at), reported)?;
        }
        Ok(())
    }
}
