//! The simulator's invariant checkers, one per file. A checker is told what happened, and reports any violation of its
//! invariant.
//!
//! - The single-node checkers are collected in [`NodeCheckers`]. They know only what clients and the node's control core
//!   can see, and the times of crashes.
//! - The cluster checkers also see the log ends and high watermarks of the replicas.

pub mod acked;
pub mod admin_answers;
pub mod agreement;
pub mod answered;
pub mod balance;
pub mod batches;
pub mod committed;
pub mod content;
pub mod defaults;
pub mod deletions;
pub mod flushed;
pub mod high_watermark;
pub mod histories;
pub mod images;
pub mod leaders;
pub mod liveness;
pub mod maximal_isr;
pub mod order;
pub mod partitions;
pub mod placement;
pub mod progress;
pub mod queues;
pub mod revisions;
pub mod shard_views;
pub mod survivors;
pub mod tables;
pub mod transactions;
pub mod truncation;
pub mod visible;
pub mod watermarks;

use std::time::Duration;

use highwater_shards::ids::{Offset, PartitionId, Revision, ShardId};
use highwater_shards::mail::Durability;
use highwater_shards::time::Instant;

use crate::client::OpenCall;
use crate::config::Config;
use crate::judge::{Judge, KnownWatermarks};
use crate::records::{self, ServedBatch, Uid};
use crate::sent_batches::{BootNumber, NewBatchParams, SentBatches};
use crate::wire::{ReadCall, WireReadAnswer};

/// The name of the check that no second cluster is founded.
pub const ONE_CLUSTER: &str = "one cluster";

/// A broken invariant.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{checker}: {what}")]
pub struct Violation {
    /// Name of the checker, with the number of its invariant if it has one, such as `I1 acked`.
    pub checker: &'static str,
    pub what: String,
}

pub type CheckResult = Result<(), Violation>;

pub fn broken(checker: &'static str, what: impl Into<String>) -> Violation {
    Violation { checker, what: what.into() }
}

/// Checks the answer to one read, without comparing it with other answers. Returns its batches and the offset to read
/// next.
pub fn check_read(
    sent_batches: &SentBatches,
    read: &ReadCall,
    said: &WireReadAnswer,
) -> Result<(Vec<ServedBatch>, u64), Violation> {
    let (partition, offset) = (read.partition, read.offset);
    let mut batches = Vec::new();
    let mut rest = &said.records[..];
    while !rest.is_empty() {
        let batch = records::parse(rest)
            .map_err(|e| broken(content::NAME, format!("{partition}: a read at {offset}: {e}")))?;
        rest = &rest[batch.len..];
        batches.push(batch);
    }
    visible::check_shape(read, said, &batches)?;
    for batch in &batches {
        content::check(sent_batches, partition, batch)?;
    }
    let next = batches.last().map_or(offset.0, |b| b.base_offset + u64::from(b.records));
    Ok((batches, next))
}

/// The checkers of a single node, and the [`SentBatches`] with which they compare its answers.
#[derive(Debug, Default)]
pub struct NodeCheckers {
    sent_batches: SentBatches,
    acked: acked::AckedChecker,
    pub high_watermark: high_watermark::NodeWatermarkChecker,
    revisions: revisions::RevisionChecker,
    pub visible: visible::VisibilityChecker,
    /// The number of the single simulated node's current process run, or of the next run while the node is down.
    /// Responses from earlier runs may be outdated.
    boot: BootNumber,
    commentary: Option<Vec<String>>,
}

impl NodeCheckers {
    pub fn add_partition(&mut self, partition: PartitionId, durability: Durability) {
        self.acked.add(partition, durability);
        self.high_watermark.add(partition, durability);
        self.visible.add(partition);
    }

    /// Checks that a long-polling read was answered soon after enough bytes became available, rather than at its
    /// timeout.
    fn check_awake(
        &self,
        open: &OpenCall,
        read: &ReadCall,
        bytes: usize,
        now: Instant,
        config: &Config,
    ) -> CheckResult {
        let (partition, offset) = (read.partition, read.offset);
        let enough = match read.bytes_min {
            1 => Some(offset.0 + 1),
            // A smaller `bytes_max` may keep the answer below `bytes_min`.
            min if read.bytes_max >= crate::consumer::READ_BYTES => {
                self.acked.end_of_read(&self.sent_batches, partition, offset.0, min, self.boot)
            }
            _ => None,
        };
        let heard = enough.and_then(|end| self.high_watermark.heard_above(partition, end - 1));
        let Some(there) = heard.map(|at| at.max(open.sent_at)) else { return Ok(()) };
        let waited = now.since(there);
        if waited > config.read_max(bytes) {
            let what =
                format!("{partition}: a read at {offset} slept on for {waited:?} though there was enough");
            return Err(broken(answered::NAME, what));
        }
        Ok(())
    }

    fn on_end(&mut self) {
        self.high_watermark.crash();
        self.boot += 1;
    }
}

impl Judge for NodeCheckers {
    fn new(print: bool) -> Self {
        Self { commentary: print.then(Vec::new), ..Self::default() }
    }

    fn sent_batches(&mut self) -> &mut SentBatches {
        &mut self.sent_batches
    }

    fn commentary(&mut self) -> Option<&mut Vec<String>> {
        self.commentary.as_mut()
    }

    fn revisions(&mut self) -> &mut revisions::RevisionChecker {
        &mut self.revisions
    }

    fn on_wanted(&self, wanted: &mut NewBatchParams) {
        wanted.boot = self.boot;
        wanted.frozen = self.visible.freeze(wanted.partition);
    }

    fn on_sent(&mut self, uid: Uid) {
        self.sent_batches.of_mut(uid).last_boot = self.boot;
    }

    fn known(&self, partition: PartitionId, _: usize) -> KnownWatermarks {
        KnownWatermarks { floor: self.high_watermark.floor(partition), ..KnownWatermarks::default() }
    }

    fn on_acked(&mut self, open: &OpenCall, uid: Uid, base: u64, now: Instant) -> CheckResult {
        let (partition, boot) = (self.sent_batches.of(uid).partition, open.incarnation);
        let durable = open.is_for_all() && self.acked.is_fsync(partition);
        let told = acked::ReportedPosition { partition, base, uid, boot, now, durable };
        self.acked.learn(&mut self.sent_batches, &told, self.boot)?;
        if open.is_for_all() {
            let end = base + u64::from(self.sent_batches.of(uid).records);
            self.high_watermark.passed(partition, end, boot, self.boot, now);
        }
        Ok(())
    }

    fn may_lose_acked(&self, partition: PartitionId) -> bool {
        !self.acked.is_fsync(partition)
    }

    fn is_in_log(&self, uid: Uid) -> bool {
        self.sent_batches.of(uid).base.is_some()
    }

    fn least(&self, partition: PartitionId, known: &KnownWatermarks) -> u64 {
        self.high_watermark.least(partition, known.floor)
    }

    fn on_read(
        &mut self,
        open: &OpenCall,
        read: &ReadCall,
        said: &WireReadAnswer,
        now: Instant,
        config: &Config,
    ) -> Result<(Vec<ServedBatch>, u64), Violation> {
        let (partition, boot) = (read.partition, open.incarnation);
        self.on_latest(open, partition, said.high_watermark.0, now)?;
        let (batches, next) = check_read(&self.sent_batches, read, said)?;
        let durable = self.acked.is_fsync(partition);
        for batch in &batches {
            self.visible.check(&self.sent_batches, partition, batch)?;
            let (base, uid) = (batch.base_offset, batch.uid);
            let told = acked::ReportedPosition { partition, base, uid, boot, now, durable };
            self.acked.learn(&mut self.sent_batches, &told, self.boot)?;
        }
        if open.undisturbed && read.bytes_min > 0 && boot == self.boot {
            self.check_awake(open, read, said.records.len(), now, config)?;
        }
        Ok((batches, next))
    }

    fn on_latest(
        &mut self,
        open: &OpenCall,
        partition: PartitionId,
        offset: u64,
        now: Instant,
    ) -> CheckResult {
        self.high_watermark.on_seen(partition, offset, open.known.floor, open.incarnation, self.boot, now)
    }

    fn on_largest(
        &mut self,
        open: &OpenCall,
        partition: PartitionId,
        offset: Offset,
        now: Instant,
    ) -> CheckResult {
        let least = self.least(partition, &open.known);
        if open.incarnation == self.boot
            && let Some(better) = self.acked.is_not_largest(partition, offset.0, least, open.incarnation)
        {
            let what = format!("{partition}: {offset}, though {better:?} is larger or stands before it");
            return Err(broken("locate", what));
        }
        self.high_watermark.passed(partition, offset.0 + 1, open.incarnation, self.boot, now);
        Ok(())
    }

    fn audit(&mut self, partition: PartitionId, _: usize, log: &[(u64, Uid)], end: u64) -> CheckResult {
        self.acked.audit(partition, log, end, self.boot)?;
        order::audit(&self.sent_batches, partition, log)
    }

    fn on_start(&mut self, _: usize, incarnation: u32) {
        assert!(incarnation == self.boot.max(1), "an incarnation begins where the last one ended");
        self.boot = incarnation;
        self.revisions.boot();
    }

    fn on_crash(&mut self, now: Instant, flush_within: Option<Duration>) {
        if let Some(within) = flush_within {
            self.acked.crash(now, self.boot, within);
        }
        self.on_end();
    }

    fn on_clean_stop(&mut self) {
        self.acked.clean_stop(self.boot);
        self.on_end();
    }

    fn on_applied(&mut self, _: usize, shard: ShardId, revision: Revision) -> CheckResult {
        self.revisions.on_applied(shard, revision)
    }
}
