//! Runs the log under test through a series of process starts and crashes.
//!
//! After each recovery, the log is compared with the model of its expected content. At the end, the faults stop, and
//! all pending flushes and reads must complete.

use std::time::Duration;

use bytes::Bytes;
use highwater_shards::ids::Offset;
use highwater_shards::log::disk::FileName;
use highwater_shards::log::storage::{RecoverySource, Storage};

use super::{CheckpointLoss, LIVENESS, LogWorld, LogWorldPartition, LogWorldPhase, PATIENCE};
use crate::checkers::{CheckResult, broken};
use crate::disk::CrashKind;
use crate::logs::batches;
use crate::logs::checkers::{bounds, compaction, content, recovery};
use crate::logs::model::ModelState;
use crate::logs::shard::{ReplayedLogState, check_rebuilt};

impl LogWorld {
    pub(super) fn live(&mut self) -> CheckResult {
        for incarnation in 0..self.config.incarnations {
            // Short incarnations end during recovery, long ones with a stop or after their last action.
            let steps = match self.rngs.crash.below(6) {
                0 => 1 + self.rngs.crash.below(60),
                1 | 2 => 1 + self.rngs.crash.below(600),
                _ => 1 + self.rngs.crash.below(4000),
            };
            let crash = self.draw_crash();
            self.crash_at = Some((self.counts.steps + steps, crash));
            self.start(incarnation)?;
            self.recover()?;
            for _ in 0..self.config.actions {
                if !self.is_alive() {
                    break;
                }
                self.act()?;
            }
            if self.is_alive() && self.rngs.crash.chance(self.config.stops) {
                self.heal();
                self.stop()?;
            }
            if self.is_alive() {
                let crash = self.draw_crash();
                self.die(crash);
            }
        }
        self.finish()
    }

    /// Runs the final phase of the simulation, which checks that:
    /// - all pending work finishes in bounded time after the last fault
    /// - a clean stop completes
    /// - the next start recovers everything
    fn finish(&mut self) -> CheckResult {
        self.crash_at = None;
        self.start(self.config.incarnations)?;
        self.recover()?;
        for _ in 0..20 {
            self.revive()?;
            self.act()?;
        }
        self.heal();
        self.config.wrong_reads = 0;
        self.revive()?;
        self.idle()?;
        self.revive()?;
        self.take_one_each()?;
        self.revive()?;
        if self.config.fills {
            self.fill()?;
            self.revive()?;
        }
        if self.config.rots {
            return self.rot();
        }
        self.stop()?;
        let crash = self.draw_crash();
        self.die(crash);
        self.start(self.config.incarnations)?;
        self.recover()
    }

    /// Restarts the simulated process and waits for recovery, if a fatal disk fault has killed the process.
    fn revive(&mut self) -> CheckResult {
        if self.is_alive() {
            return Ok(());
        }
        self.start(self.config.incarnations)?;
        self.recover()
    }

    /// Lets the log sit idle, then checks that its background work is done.
    /// That work is flushing, moving batches to segments, and releasing journal files.
    fn idle(&mut self) -> CheckResult {
        for p in &mut self.partitions {
            p.high_watermark = p.high_watermark.max(p.history.flushed_end());
        }
        self.pump(self.now + Duration::from_secs(20))?;
        if !self.is_alive() {
            return Ok(());
        }
        let pending = self.partitions.iter().flat_map(|p| p.history.markers()).max();
        if pending.is_some_and(|m| m > self.flushed) {
            return Err(broken(LIVENESS, format!("{pending:?} is not flushed, only {}", self.flushed)));
        }
        if let Some(reading) = self.readings.values().next() {
            return Err(broken(LIVENESS, format!("a read is not answered: {reading:?}")));
        }
        let storage = self.storage.as_ref().expect("alive");
        let live_bytes = storage.journal_stats().live_bytes;
        bounds::check_idle(&self.storage_config, &storage.stats(), self.config.partitions, live_bytes)?;
        if storage.over_backlog() {
            return Err(broken(LIVENESS, "it is over its backlog with nothing to do"));
        }
        Ok(())
    }

    pub(super) fn draw_crash(&mut self) -> CrashKind {
        if self.rngs.crash.chance(self.config.power) { CrashKind::Power } else { CrashKind::Kill }
    }

    fn start(&mut self, incarnation: u32) -> CheckResult {
        self.counts.incarnations += 1;
        self.storage_config = self.config.storage(incarnation);
        // A power loss may bring back files that were removed.
        let bound = self.storage_config.journal_bytes_max.max(self.disk.usage().0);
        self.journal_bytes_max = self.journal_bytes_max.max(bound);
        if self.rngs.crash.chance(self.config.lost_checkpoints) {
            let how = if self.rngs.crash.flip() { CheckpointLoss::Missing } else { CheckpointLoss::Damaged };
            self.lost_checkpoint.get_or_insert(how);
        }
        self.mark(&format!("life {incarnation} begins, checkpoint lost: {:?}", self.lost_checkpoint));
        for p in &mut self.partitions {
            p.heard = ReplayedLogState::default();
        }
        self.slots_used.clear();
        self.report = None;
        self.segment_reads = 0;
        self.is_checkpoint_read = false;
        self.is_over_debt = false;
        self.compactions = 0;
        self.phase = LogWorldPhase::Recovering;
        self.storage.insert(Storage::new(self.storage_config.clone())).check_wake_ups();
        self.tell_wall_clock();
        self.drain()
    }

    /// Waits for the end of recovery, and compares the recovered logs with the model.
    fn recover(&mut self) -> CheckResult {
        let began = self.now;
        while self.is_alive() && self.report.is_none() {
            if self.now.since(began) > PATIENCE || !self.pump_once(began + PATIENCE)? {
                return Err(broken(LIVENESS, "recovery does not end"));
            }
        }
        let Some(report) = self.report.filter(|_| self.is_alive()) else {
            self.counts.crashes_in_recovery += 1;
            // Recovery may have written a checkpoint of its own.
            self.was_stopped &= self.report.is_none();
            return Ok(());
        };
        match report.start {
            RecoverySource::New => {}
            RecoverySource::Clean => self.counts.clean_starts += 1,
            RecoverySource::Checkpoint => self.counts.checkpoint_starts += 1,
            RecoverySource::Rebuilt => self.counts.rebuilds += 1,
        }
        self.phase = LogWorldPhase::Comparing;
        if report.start == RecoverySource::Rebuilt {
            self.partitions.iter_mut().for_each(|p| p.may_start_behind = true);
        }
        self.is_known &= match report.start {
            RecoverySource::New => !self.was_rebuilt && self.lost_checkpoint.is_none(),
            RecoverySource::Clean | RecoverySource::Checkpoint => true,
            RecoverySource::Rebuilt => false,
        };
        if self.rotten {
            return self.compare_rotten();
        }
        if report.damaged_logs > 0 {
            return Err(broken(recovery::NAME, format!("damage is reported: {report:?}")));
        }
        if self.was_stopped && self.lost_checkpoint.is_none() {
            let is_clean = report.start == RecoverySource::Clean || report.start == RecoverySource::New;
            if !is_clean || report.entries > 0 {
                return Err(broken(recovery::NAME, format!("after a stop: {report:?}")));
            }
        }
        if report.start == RecoverySource::Clean && self.segment_reads > 0 {
            return Err(broken(recovery::NAME, "segments were read at a clean start"));
        }
        self.was_stopped = false;
        let storage = self.storage.as_ref().expect("alive");
        let before = self.cuts.as_deref();
        // If retention has removed the segments of every log, a lost checkpoint leaves nothing to rebuild them from.
        let start = match report.start {
            RecoverySource::New if self.lost_checkpoint.is_some() => RecoverySource::Rebuilt,
            start => start,
        };
        let cuts = recovery::cuts(&self.partitions, storage, start, self.is_known, self.flushed, before)?;
        self.cuts = Some(cuts);
        self.compare(start)
    }

    /// Reads every recovered log and compares it with the model. The comparison also determines where recovery
    /// truncated the journal.
    fn compare(&mut self, start: RecoverySource) -> CheckResult {
        let mut cuts = self.cuts.clone().expect("found before");
        let mut why = String::new();
        for i in 0..self.partitions.len() {
            let Some(slot) = self.storage.as_ref().and_then(|s| s.slot(self.partitions[i].id)) else {
                continue;
            };
            let starts: Vec<u64> =
                cuts.iter().map(|&cut| self.partitions[i].history.outline(cut, false).start).collect();
            let least = starts.iter().copied().min().unwrap_or(0);
            let storage = self.storage.as_ref().expect("alive");
            let from = storage.start(slot).map_or(0, |s| s.0).max(least);
            let end = storage.end(slot).map_or(0, |s| s.0);
            let Some(read) = self.read_all(slot, from, end)? else { return Ok(()) };
            self.counts.batches_verified += read.len() as u64;
            let wall_ms = self.wall_ms();
            let p = &mut self.partitions[i];
            cuts.retain(|&cut| {
                let state = p.history.state_at(cut, false);
                match compare_one(p, state, from, end, &read, wall_ms) {
                    Ok(()) => true,
                    Err(what) => {
                        why = format!("{}, cut at {cut}: {what}", p.id);
                        false
                    }
                }
            });
            if cuts.is_empty() {
                return Err(broken(recovery::NAME, why));
            }
        }
        // If several markers fit, the first one counts, since the later entries have left no trace.
        let cut = *cuts.first().expect("checked");
        self.settle(cut, start)
    }

    fn settle(&mut self, cut: u64, start: RecoverySource) -> CheckResult {
        self.cuts = None;
        self.flushed = self.flushed.max(cut);
        self.last_marker = self.flushed;
        let storage = self.storage.as_mut().expect("alive");
        for p in &mut self.partitions {
            p.slot = storage.slot(p.id);
            // The journal has the deletion of the log if it was replayed,
            // or if the logs were rebuilt without a checkpoint.
            let is_checkpoint_told = start != RecoverySource::Rebuilt && !p.heard.is_dropped;
            if p.slot.is_none() && is_checkpoint_told && p.history.settle_dropped(cut) {
                p.changes += 1;
                p.high_watermark = 0;
                p.configured = None;
                (p.is_start_behind, p.may_start_behind) = (false, false);
                continue;
            }
            let mut state = p.history.state_at(cut, p.slot.is_none());
            self.slots_used.extend(p.slot);
            state.known = p.heard.known;
            let begins_anew = |slot| storage.end(slot) == Some(Offset(0));
            if p.slot.is_some_and(begins_anew) {
                // The log was empty, and without a checkpoint nothing told where it ended.
                state = ModelState { drops: state.drops, ..ModelState::default() };
            } else if let Some(slot) = p.slot {
                let found = storage.start(slot).expect("a log has a start").0;
                p.is_start_behind = found < state.start;
                p.may_start_behind = p.is_start_behind;
                state.begin_at(found);
            } else {
                state = ModelState { drops: state.drops, ..ModelState::default() };
            }
            p.changes += 1;
            let end = state.end;
            p.history.settle(state);
            p.high_watermark = p.stable().min(end);
            p.dropped.clear();
            p.configured = None;
        }
        self.is_known = true;
        self.phase = LogWorldPhase::Running;
        if start == RecoverySource::Rebuilt {
            self.was_rebuilt = true;
            self.partitions.iter().try_for_each(check_rebuilt)?;
        }
        for i in 0..self.partitions.len() {
            self.configure(i);
        }
        self.drain()
    }

    /// Checks the logs after a bit of a file has flipped. Every batch that
    /// they still return must be intact, and must once have been appended.
    fn compare_rotten(&mut self) -> CheckResult {
        for i in 0..self.partitions.len() {
            let Some(slot) = self.storage.as_ref().and_then(|s| s.slot(self.partitions[i].id)) else {
                continue;
            };
            let storage = self.storage.as_ref().expect("alive");
            let (start, end) = (storage.start(slot), storage.end(slot));
            let (Some(Offset(mut from)), Some(Offset(end))) = (start, end) else { continue };
            while from < end && self.is_alive() {
                let Some(read) = self.read_once(slot, from, end)? else { break };
                let p = &self.partitions[i];
                for bytes in &read {
                    check_rotten(p, bytes)?;
                    from = batches::parse(bytes).expect("checked").end;
                }
                if read.is_empty() {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Simulates bit rot: crashes the process, flips one bit in a file on the disk, then restarts and runs recovery.
    fn rot(&mut self) -> CheckResult {
        let crash = self.draw_crash();
        self.die(crash);
        let what = match self.rngs.fault.below(4) {
            0 => format!("the journal: {}", self.disk.rot()),
            1 => format!("the checkpoint: {}", self.disk.rot_checkpoint()),
            2 => format!("{:?}", self.disk.rot_file(|f| matches!(f, FileName::Index(_)))),
            _ => format!("{:?}", self.disk.rot_file(|f| matches!(f, FileName::Segment(_)))),
        };
        self.counts.rots += 1;
        self.mark(&format!("a bit flips in {what}"));
        self.rotten = true;
        self.may_be_fatal = true;
        self.may_fail_reads = true;
        self.start(self.config.incarnations)?;
        self.recover()
    }

    fn stop(&mut self) -> CheckResult {
        self.mark("stop");
        self.phase = LogWorldPhase::Stopping;
        self.counts.stops += 1;
        let now = self.now;
        self.storage.as_mut().expect("alive").stop(now);
        self.drain()?;
        let began = self.now;
        while self.is_alive() && self.phase == LogWorldPhase::Stopping {
            if self.now.since(began) > PATIENCE || !self.pump_once(began + PATIENCE)? {
                return Err(broken(LIVENESS, "a stop does not end"));
            }
        }
        if self.is_alive() {
            // If the journal was full, it may not have recorded the
            // deletion of a log. The deletion is then lost with the stop.
            let upto = if self.was_full { self.last_marker } else { u64::MAX };
            self.partitions.iter_mut().for_each(|p| p.history.flushed(upto));
            self.flushed = self.flushed.max(self.last_marker);
            // If the disk is full, a stop leaves in the journal what is not moved to segments.
            self.was_stopped = !self.was_full;
        }
        Ok(())
    }
}

fn compare_one(
    p: &mut LogWorldPartition,
    state: ModelState,
    from: u64,
    end: u64,
    read: &[Bytes],
    wall_ms: i64,
) -> Result<(), String> {
    if state.end != end && !(end == 0 && state.start == state.end) {
        return Err(format!("it ends at {end}, not {}", state.end));
    }
    let mut from = from.max(state.start);
    let skip = read.iter().take_while(|b| batches::parse(b).is_ok_and(|h| h.end <= from)).count();
    let read = &read[skip..];
    if p.rules.compacted {
        // A rebuilt log starts where its first batch does. Compaction
        // must have had a reason to remove what was before that.
        let starts = p.history.open_starts(state.drops).chain([state.start]);
        from = starts.filter(|start| *start <= from).max().unwrap_or(from);
        let now = std::mem::replace(&mut p.history.now, state);
        let result = compaction::check(p, from, end, read, true, wall_ms);
        p.history.now = now;
        return result;
    }
    let first = state.find(from);
    content::same(&state, first, read)?;
    let expected = state.batches.len() - first;
    if read.len() < expected {
        Err(format!("{} batches of {expected} are there", read.len()))
    } else {
        Ok(())
    }
}

fn check_rotten(p: &LogWorldPartition, bytes: &Bytes) -> CheckResult {
    let header = batches::parse(bytes)
        .map_err(|what| broken(content::NAME, format!("{}: served after a bit flipped: {what}", p.id)))?;
    let mut same = p.ever.iter().filter(|b| b.base == header.base && b.end == header.end);
    let is_there = if p.rules.compacted { same.next().is_some() } else { same.any(|b| b.bytes == *bytes) };
    if is_there {
        return Ok(());
    }
    let what = content::describe(bytes);
    Err(broken(
        content::NAME,
        format!("{}: served after a bit flipped: {what}, which was never appended", p.id),
    ))
}
