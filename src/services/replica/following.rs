//! Reads the committed entries of the replica's own log and applies them, with snapshots where the log asks for one or
//! no longer begins early enough.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use highwater_shards::batch::parse_header;
use highwater_shards::ids::Offset;
use highwater_shards::mail::{Answer, Op, PartitionError, ReadError, ReadOut};
use highwater_shards::time::Instant;

use super::{
    AwaitedEntry, Output, ServiceContext, ServiceOpTarget, ServicePhase, ServiceReplica, SnapshotJobResult,
};
use crate::snapshot::{SnapshotLoad, SnapshotSave};
use crate::state::{EntryOutcome, ServiceHalt, ServiceState};
use crate::wire::{ServiceEntry, ServiceEntryHeader, ServiceResponse};

/// What is applied in one turn of the core's loop.
const READ_BYTES: u32 = 128 << 10;
const NEXT_TURN: Duration = Duration::from_nanos(1);
const RETRY: Duration = Duration::from_millis(5);
const LONG_BACKOFF: Duration = Duration::from_secs(1);
const DIGESTS_MAX: usize = 4096;

impl<C> ServiceReplica<C> {
    /// Begins the next read if it is due. Otherwise returns when it will be.
    pub(super) fn read_next(&mut self, cx: ServiceContext<'_>) -> Option<Instant> {
        let due = self.reading.err()?;
        if due > cx.now {
            return Some(due);
        }
        if matches!(self.phase, ServicePhase::Blank) {
            match ServiceState::new(&self.program) {
                Ok(state) => self.enter(ServicePhase::Applying(Box::new(state))),
                Err(why) => self.stop(ServiceHalt { poison: None, why }),
            }
        }
        let read = Op::Read {
            from_follower: true,
            nearer: Vec::new(),
            current_epoch: None,
            offset: Offset(self.state()?.own.next),
            bytes_max: READ_BYTES,
            first_batch_whole: true,
            watch_below_bytes: u32::MAX,
        };
        let ticket = self.new_ticket();
        self.reading = Ok(ticket);
        self.outputs.push_back(Output::Run(ticket, ServiceOpTarget::Own, read));
        None
    }

    pub(super) fn on_read(&mut self, cx: ServiceContext<'_>, answer: Answer) {
        match answer {
            Answer::Read(Ok(read)) => self.on_records(cx, &read),
            Answer::Read(Err(ReadError { error: PartitionError::OffsetOutOfRange, ends: Some(ends) })) => {
                if self.status.applied < ends.log_start.0 {
                    self.load_snapshot(ends.log_start.0);
                } else {
                    self.on_log_lost(cx);
                }
            }
            Answer::Read(Err(ReadError { error, .. })) => {
                self.reading = Err(cx.now + if self.role.leads { RETRY } else { 10 * RETRY });
                if matches!(error, PartitionError::Damaged { .. } | PartitionError::StorageFailed) {
                    self.last_errors.insert(None, format!("{self} cannot read its log: {error}"));
                }
            }
            _ => self.reading = Err(cx.now),
        }
    }

    /// Gives up the state for a snapshot that reaches `mark_min`.
    fn load_snapshot(&mut self, mark_min: u64) {
        self.enter(ServicePhase::Loading);
        let obstacle = self.last_errors.remove(&None);
        self.let_go("the replica loads a snapshot");
        if let Some(obstacle) = obstacle {
            self.last_errors.insert(None, obstacle);
        }
        self.outputs.push_back(Output::Load(SnapshotLoad { program: Arc::clone(&self.program), mark_min }));
    }

    /// Handles a log that has lost what was committed, which takes an unclean election or damage that was given up.
    fn on_log_lost(&mut self, cx: ServiceContext<'_>) {
        tracing::warn!(
            "{self}: the log has lost records below offset {}; building the state anew",
            self.status.applied
        );
        self.start_over();
        self.reading = Err(cx.now + LONG_BACKOFF);
    }

    fn on_records(&mut self, cx: ServiceContext<'_>, read: &ReadOut) {
        self.last_errors.remove(&None);
        self.status.high_watermark = read.high_watermark.0;
        if !read.watching {
            self.reading = Err(cx.now + if read.records.is_empty() { RETRY } else { NEXT_TURN });
        }
        self.is_current |= read.watching;
        for batch in &read.records {
            if let Err(halt) = self.apply(cx, batch) {
                return self.stop(halt);
            }
        }
    }

    fn apply(&mut self, cx: ServiceContext<'_>, batch: &Bytes) -> Result<(), ServiceHalt> {
        let ServicePhase::Applying(state) = &mut self.phase else { return Ok(()) };
        let header = parse_header(batch).expect("the log has checked it");
        let base = header.base().unwrap_or_default().0;
        if base < state.own.next && header.records > 0 {
            self.on_log_lost(cx);
            return Ok(());
        }
        // A repair leaves trimmed entries out, and a log that then loses its checkpoint begins before them again.
        if base > state.own.next {
            self.load_snapshot(base);
            return Ok(());
        }
        let head = match ServiceEntryHeader::decode(&header, batch) {
            Err(_) if self.role.skipped.contains(&base) => None,
            head => head.map_err(|why| ServiceHalt { poison: Some(base), why })?,
        };
        let Some(head) = head else {
            state.own.next = base + header.offsets();
            self.note_progress();
            return Ok(());
        };
        self.turn.entry = base;
        let outcome =
            state.apply(&self.program, &mut self.turn, (&head, &header, batch), &self.role.skipped)?;
        self.status.records += u64::from(header.records);
        self.compare(head.check);
        self.note_progress();
        match outcome {
            EntryOutcome::Respond(response) => {
                let waiter = AwaitedEntry::of(&head.entry).and_then(|entry| self.waiters.remove(&entry));
                self.outputs.extend(waiter.map(|(caller, _)| Output::Respond(caller, response)));
            }
            EntryOutcome::DigestMismatch(mark) => {
                self.on_difference(&format!("have saved different states at offset {mark}"))
            }
            EntryOutcome::Nothing => {}
        }
        if let ServiceEntry::Mark(snapshot_node) = head.entry {
            self.on_mark(snapshot_node == self.node.0);
        }
        Ok(())
    }

    /// Compares a leader's digest with the one that this replica had at the same offset.
    fn compare(&mut self, (offset, theirs): (u64, u64)) {
        if self.digests.len() == DIGESTS_MAX {
            self.digests.pop_front();
        }
        self.digests.push_back((self.status.applied, self.digest));
        let from = self.digests[0].0;
        while self.digests.front().is_some_and(|(at, _)| *at < offset) {
            self.digests.pop_front();
        }
        if self.digests.front().is_some_and(|&(at, own)| at == offset && own != theirs) {
            let last = offset.saturating_sub(1);
            let place = if from >= last {
                format!("at offset {last}")
            } else {
                format!("between offsets {from} and {last}")
            };
            self.on_difference(&format!("have given different answers or output {place}"));
        }
    }

    fn on_difference(&mut self, what: &str) {
        if self.divergence.is_none() {
            let words = format!(
                "{self} is not deterministic: two replicas {what}. Look for clocks, random numbers, I/O and the order \
                 of a HashMap in its code"
            );
            tracing::error!("{words}");
            self.divergence = Some(words);
        }
    }

    fn on_mark(&mut self, is_stored: bool) {
        // A leader would keep its callers waiting, and an old mark has had its snapshot.
        if (self.role.leads && !self.role.others.is_empty()) || !self.is_current || self.is_saving {
            return;
        }
        let is_cancelled = Arc::default();
        if let ServicePhase::Applying(state) =
            std::mem::replace(&mut self.phase, ServicePhase::Saving(Arc::clone(&is_cancelled)))
        {
            (self.is_saving, self.reading) = (true, Err(Instant::ZERO));
            self.outputs.push_back(Output::Save(SnapshotSave { state, is_stored, is_cancelled }));
        }
    }

    /// Handles the result of an [`Output::Save`] or an [`Output::Load`].
    pub fn on_done(&mut self, now: Instant, done: SnapshotJobResult) {
        match done {
            SnapshotJobResult::Returned(state) if matches!(self.phase, ServicePhase::Saving(_)) => {
                self.phase = ServicePhase::Applying(state)
            }
            SnapshotJobResult::Returned(state) => {
                self.outputs.push_back(Output::Free(state));
                self.enter(ServicePhase::Blank);
            }
            SnapshotJobResult::Saved(saved) => {
                self.is_saving = false;
                let failed = |why: &String| {
                    tracing::warn!("{self}: snapshot abandoned; the next one replaces it: {why}")
                };
                self.unreported = saved.inspect_err(failed).ok();
            }
            SnapshotJobResult::Loaded(Ok(state)) => {
                tracing::info!("{self}: loaded the snapshot of offset {}", state.own.next);
                self.enter(ServicePhase::Applying(state));
            }
            SnapshotJobResult::Loaded(Err(why)) => {
                let words = format!("{self} cannot load a snapshot, and keeps trying: {why}");
                if self.last_errors.insert(None, words.clone()).is_none_or(|old| old != words) {
                    tracing::warn!("{words}");
                }
                self.enter(ServicePhase::Blank);
                self.reading = Err(now + LONG_BACKOFF);
            }
        }
    }

    fn stop(&mut self, halt: ServiceHalt) {
        let words = self.explain(&halt);
        tracing::error!("{words}");
        self.enter(ServicePhase::Stopped(halt));
        self.fail_waiters(&ServiceResponse::Stopped(words));
    }
}
