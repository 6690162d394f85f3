//! Accounts for the batches that are in memory or not yet in a segment, and decides from that whether appends have room.

use std::time::Duration;

use super::checkpoint_requests::CheckpointRequests;
use super::core::StorageCore;
use super::memory::TailMemory;
use crate::log::journal::AppendRefused;
use crate::log::{Lsn, Slot};

/// Maximum throttle time for producers.
const THROTTLE_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Backlog {
    memory: TailMemory,
    /// Size of all batches that are not yet written to a segment, in bytes.
    unmoved_bytes: u64,
    /// Whether the last append found no room, because too many bytes were waiting to be written to segments. While the
    /// flag is set, segment writes run at full speed.
    is_under_pressure: bool,
}

impl Backlog {
    pub fn unmoved_bytes(&self) -> u64 {
        self.unmoved_bytes
    }

    pub fn memory_bytes(&self) -> u64 {
        self.memory.bytes()
    }

    pub fn push(&mut self, slot: Slot, lsn: Lsn, len: usize) {
        self.memory.push(slot, lsn, len);
        self.unmoved_bytes += len as u64;
    }

    /// Notes that batches of this size no longer wait for a segment, because they are in one or were truncated.
    pub fn release(&mut self, bytes: u64) {
        assert!(bytes <= self.unmoved_bytes, "only appended bytes are moved or truncated");
        self.unmoved_bytes -= bytes;
    }

    /// Evicts the oldest batches while memory use exceeds the budget. Stops at the first batch not yet in a segment.
    pub fn evict(&mut self, core: &mut StorageCore) {
        while self.memory_bytes() > core.config.tail_bytes_max
            && let Some(oldest) = self.memory.oldest()
        {
            let is_free =
                core.logs.get_mut(oldest.slot).is_none_or(|log| log.tail.evict(oldest.lsn).is_some());
            if !is_free {
                return;
            }
            self.memory.pop();
        }
    }

    /// Refuses an append of `len` bytes if segment writes lag too far behind, or if the journal has reached its size
    /// limit. The append must leave this many `reserves` free below these limits.
    pub fn check_room(
        &mut self,
        core: &StorageCore,
        checkpoint: &CheckpointRequests,
        len: u64,
        reserves: u64,
    ) -> Result<(), AppendRefused> {
        let reserved = reserves * reserve(core);
        let journal = core.journal.as_ref().ok_or(AppendRefused::NotReady)?;
        // A huge batch may exceed the limit. Other partitions' appends would never leave it all the room.
        let len = len.min(core.config.unmoved_bytes_max / 2);
        let has_room =
            self.unmoved_bytes == 0 || self.unmoved_bytes + len + reserved <= core.config.unmoved_bytes_max;
        self.is_under_pressure = !has_room;
        let live_max =
            core.config.journal_bytes_max - reserved.min(reserves * (core.config.journal_bytes_max / 16));
        if has_room && journal.live_bytes() < live_max && !checkpoint.is_needed() {
            return Ok(());
        }
        Err(if core.is_disk_full() || core.lacks_space() {
            AppendRefused::Full
        } else {
            AppendRefused::Overloaded
        })
    }

    /// Whether an append of `len` bytes must wait for the disk to catch up. Any of these makes the append wait:
    /// - Too many bytes in the journal are not flushed yet, or wait for a new file.
    /// - Too many bytes are not yet written to segments. This case also switches segment writes to full speed.
    /// - The journal has reached its size limit, or a required checkpoint is still pending.
    pub fn is_overloaded(
        &mut self,
        core: &StorageCore,
        checkpoint: &CheckpointRequests,
        len: usize,
        is_modest: bool,
    ) -> bool {
        // The last of the room is left to followers, offset commits and retention, and as much again to modest writers.
        let reserves = if is_modest { 1 } else { 2 };
        let reserved = (reserves * reserve(core)) as usize;
        let reserved_in_file = (reserves * core.config.journal.file_bytes / 16) as usize;
        self.check_room(core, checkpoint, len as u64, reserves) == Err(AppendRefused::Overloaded)
            || core.journal.as_ref().is_some_and(|journal| {
                journal.is_overloaded(len + reserved) || journal.outruns_files(len + reserved_in_file)
            })
    }

    /// Returns how long producers should wait before their next request.
    pub fn throttle(&self, core: &StorageCore, is_adopting: bool) -> Duration {
        let live = core.journal_bytes();
        if self.unmoved_bytes <= core.config.unmoved_bytes_soft && live <= core.config.journal_bytes_max / 2 {
            return Duration::ZERO;
        }
        let share = |bytes: u64, soft: u64, max: u64| {
            if bytes <= soft { 0.0 } else { (bytes - soft) as f64 / (max - soft).max(1) as f64 }
        };
        let (soft, max) = (core.config.unmoved_bytes_soft, core.config.unmoved_bytes_max);
        // Above the soft limit, batches are written to segments faster, and catch-up
        // replication is held back. Producers are throttled only if that is not enough.
        // Batches that wait to be adopted will cost the disk nothing.
        let unmoved_bytes = if is_adopting {
            self.unmoved_bytes.saturating_sub(core.config.journal.file_bytes)
        } else {
            self.unmoved_bytes
        };
        let unmoved = share(unmoved_bytes, soft + (max - soft) / 4, max);
        let journal = share(live, core.config.journal_bytes_max / 2, core.config.journal_bytes_max);
        THROTTLE_MAX.mul_f64(unmoved.max(journal).min(1.0))
    }

    /// Whether deferrable appends, such as those of a follower that is catching up, can be accepted without delaying
    /// urgent appends.
    pub fn has_slack(&self, core: &StorageCore) -> bool {
        let Some(journal) = &core.journal else { return false };
        let unflushed_max = core.config.journal.backlog_bytes_max as u64 / 8;
        !self.is_under_pressure
            && self.unmoved_bytes <= core.config.unmoved_bytes_soft
            && journal.live_bytes() <= core.config.journal_bytes_max / 8 * 3
            && journal.stats().unflushed_bytes <= unflushed_max
    }

    /// Whether memory and the journal are so far from their limits that segment writes may go in small pieces.
    pub fn may_give_way(&self, core: &StorageCore) -> bool {
        !self.is_behind(core, false) && core.journal_bytes() <= core.config.journal_bytes_max / 8 * 3
    }

    /// Whether memory and the journal have enough free space for logs to postpone their segment writes.
    pub fn has_room_to_wait(&self, core: &StorageCore) -> bool {
        let Some(journal) = &core.journal else { return false };
        !core.is_stopping()
            && !core.space.is_tight()
            && !self.is_under_pressure
            && self.memory_bytes() <= core.config.tail_bytes_max.max(core.config.unmoved_bytes_max)
            && self.unmoved_bytes <= core.config.unmoved_bytes_soft + journal.stats().unflushed_bytes
            && journal.live_bytes() < core.config.journal_bytes_max / 2
    }

    /// Whether segment writes must speed up. They must if the segments lag far behind the journal, if memory use is too
    /// high, or if a shutdown is waiting for the writes.
    pub fn is_behind(&self, core: &StorageCore, is_adoption_awaited: bool) -> bool {
        let is_memory_short = self.unmoved_bytes > core.config.unmoved_bytes_soft
            || self.memory_bytes() > core.config.tail_bytes_max;
        // Batches that wait to be adopted keep all later ones in memory, so moving those would free nothing.
        self.is_under_pressure || (is_memory_short && !is_adoption_awaited) || core.is_settling()
    }
}

fn reserve(core: &StorageCore) -> u64 {
    (core.config.journal.backlog_bytes_max as u64).min(core.config.unmoved_bytes_max) / 16
}
