//! Judges what the clients of a cluster of one node hear. Without other replicas, the checkers can tell exactly which
//! acknowledged records a crash may lose, and how soon a waiting read must be answered.

use std::time::Duration;

use highwater_shards::ids::{Offset, PartitionId};
use highwater_shards::mail::Durability;
use highwater_shards::time::Instant;

use super::acked::{AckedChecker, ReportedPosition};
use super::high_watermark::NodeWatermarkChecker;
use super::{CheckResult, answered, broken};
use crate::client::OpenCall;
use crate::config::Config;
use crate::records::{ServedBatch, Uid};
use crate::sent_batches::{BootNumber, SentBatches};
use crate::wire::ReadCall;

#[derive(Debug, Default)]
pub struct SingleNodeCheckers {
    pub acked: AckedChecker,
    pub high_watermark: NodeWatermarkChecker,
    /// The number of the node's current process run, or of the next run while the node is down.
    /// Responses from earlier runs may be outdated.
    pub boot: BootNumber,
}

impl SingleNodeCheckers {
    pub fn add_partition(&mut self, partition: PartitionId, durability: Durability) {
        self.acked.add(partition, durability);
        self.high_watermark.add(partition, durability);
    }

    pub fn on_acked(
        &mut self,
        sent_batches: &mut SentBatches,
        open: &OpenCall,
        uid: Uid,
        base: u64,
        now: Instant,
    ) -> CheckResult {
        let (partition, boot) = (sent_batches.of(uid).partition, open.incarnation);
        let durable = open.is_for_all() && self.acked.is_fsync(partition);
        self.acked.learn(
            sent_batches,
            &ReportedPosition { partition, base, uid, boot, now, durable },
            self.boot,
        )?;
        if open.is_for_all() {
            let end = base + u64::from(sent_batches.of(uid).records);
            self.high_watermark.passed(partition, end, boot, self.boot, now);
        }
        Ok(())
    }

    pub fn on_served(
        &mut self,
        sent_batches: &mut SentBatches,
        open: &OpenCall,
        batch: &ServedBatch,
        now: Instant,
    ) -> CheckResult {
        let (base, uid, boot) = (batch.base_offset, batch.uid, open.incarnation);
        let partition = sent_batches.of(uid).partition;
        let durable = self.acked.is_fsync(partition);
        self.acked.learn(
            sent_batches,
            &ReportedPosition { partition, base, uid, boot, now, durable },
            self.boot,
        )
    }

    /// Checks that a long-polling read was answered soon after enough bytes became available, rather than at its
    /// timeout.
    pub fn check_awake(
        &self,
        sent_batches: &SentBatches,
        open: &OpenCall,
        read: &ReadCall,
        bytes: usize,
        now: Instant,
        config: &Config,
    ) -> CheckResult {
        if !open.undisturbed || read.bytes_min == 0 || open.incarnation != self.boot {
            return Ok(());
        }
        let (partition, offset) = (read.partition, read.offset);
        let enough = match read.bytes_min {
            1 => Some(offset.0 + 1),
            // A smaller `bytes_max` may keep the answer below `bytes_min`.
            min if read.bytes_max >= crate::consumer::READ_BYTES => {
                self.acked.end_of_read(sent_batches, partition, offset.0, min, self.boot)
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

    pub fn on_latest(
        &mut self,
        open: &OpenCall,
        partition: PartitionId,
        offset: u64,
        now: Instant,
    ) -> CheckResult {
        self.high_watermark.on_seen(partition, offset, open.known.least, open.incarnation, self.boot, now)
    }

    pub fn on_largest(
        &mut self,
        open: &OpenCall,
        partition: PartitionId,
        offset: Offset,
        now: Instant,
    ) -> CheckResult {
        if open.incarnation == self.boot
            && let Some(better) =
                self.acked.is_not_largest(partition, offset.0, open.known.least, open.incarnation)
        {
            let what = format!("{partition}: {offset}, though {better:?} is larger or stands before it");
            return Err(broken("locate", what));
        }
        self.high_watermark.passed(partition, offset.0 + 1, open.incarnation, self.boot, now);
        Ok(())
    }

    pub fn on_start(&mut self, incarnation: u32) {
        assert!(incarnation == self.boot.max(1), "an incarnation begins where the last one ended");
        self.boot = incarnation;
    }

    pub fn on_crash(&mut self, now: Instant, flush_within: Option<Duration>) {
        if let Some(within) = flush_within {
            self.acked.crash(now, self.boot, within);
        }
        self.on_end();
    }

    pub fn on_clean_stop(&mut self) {
        self.acked.clean_stop(self.boot);
        self.on_end();
    }

    fn on_end(&mut self) {
        self.high_watermark.crash();
        self.boot += 1;
    }
}
