//! Checks that acknowledged batches stay readable, exactly once, across all crashes of a single node (invariant I1).
//!
//! The checker records the offset at which a client saw each batch. This entry is called a *place*. A place becomes
//! *firm* when its batch must survive every future crash:
//!
//! - Fsync topics: when the batch is read, or acknowledged with `Acks::All`.
//! - Topics that flush in the background: when the flush interval has passed since a client saw the batch.
//! - All topics: when the node stops cleanly.
//!
//! A crash may truncate the log, but only after the last firm place.

use std::collections::BTreeMap;
use std::time::Duration;

use highwater_shards::ids::PartitionId;
use highwater_shards::mail::Durability;
use highwater_shards::time::Instant;

use super::{CheckResult, Violation, broken};
use crate::records::Uid;
use crate::sent_batches::{BootNumber, SentBatch, SentBatches};

pub const NAME: &str = "I1 acked";

#[derive(Debug, Default)]
pub struct AckedChecker {
    logs: BTreeMap<PartitionId, AckedLog>,
}

#[derive(Debug)]
struct AckedLog {
    durability: Durability,
    /// The known batches of the log by base offset. They never overlap.
    places: BTreeMap<u64, AckedBatch>,
    /// The node has promised to keep all batches that begin below this offset for ever.
    firm_end: u64,
    /// How much of the log is known to have survived a restart. For example, `(3, 100)` means that all batches below
    /// offset 100 were still present after the node's boot number 3.
    confirmed: (BootNumber, u64),
}

#[derive(Clone, Copy, Debug)]
struct AckedBatch {
    uid: Uid,
    records: u64,
    firm: bool,
    /// The latest run of the node's process in which the batch was known to be at this offset.
    boot: BootNumber,
    since: Instant,
}

/// The position of a batch in the log, as the node reported it in an acknowledgement or a read response.
#[derive(Clone, Copy, Debug)]
pub struct ReportedPosition {
    pub partition: PartitionId,
    pub base: u64,
    pub uid: Uid,
    /// The run of the node's process that sent the response.
    pub boot: BootNumber,
    pub now: Instant,
    /// Whether the response guarantees that the batch stays at offset `base` across all crashes.
    pub durable: bool,
}

impl AckedChecker {
    pub fn add(&mut self, partition: PartitionId, durability: Durability) {
        let log = AckedLog { durability, places: BTreeMap::new(), firm_end: 0, confirmed: (0, 0) };
        self.logs.insert(partition, log);
    }

    pub fn is_fsync(&self, partition: PartitionId) -> bool {
        self.logs[&partition].durability == Durability::Fsync
    }

    pub fn learn(
        &mut self,
        sent_batches: &mut SentBatches,
        told: &ReportedPosition,
        present: BootNumber,
    ) -> CheckResult {
        let log = self.logs.get_mut(&told.partition).expect("partitions are added when they are made");
        // A crash may have taken the batch since an earlier incarnation made the
        // claim. So such a claim counts only where nothing newer contradicts it.
        let stale = told.boot < present && !told.durable;
        let sent = sent_batches.of(told.uid).clone();
        let records = u64::from(sent.records);
        if let Some(base) = sent.base {
            let place = log.places.get_mut(&base).expect("a base in the shadow has its place");
            if base == told.base {
                place.boot = place.boot.max(told.boot);
                log.follow(told, &sent);
                return Ok(());
            }
            if stale {
                return Ok(());
            }
            // Two offsets are only valid if a crash lost the batch and the producer sent it again.
            if place.firm || place.boot >= sent.last_boot {
                let what = format!(
                    "{}: {:?} stands at {} and at {base}: it is there twice, or was moved",
                    told.partition, told.uid, told.base
                );
                return Err(broken(NAME, what));
            }
            log.places.remove(&base);
            log.cut(sent_batches, told, base)?;
        }
        let overlap = log.first_overlap(told.base, records);
        if stale && overlap.is_some() {
            return Ok(());
        }
        log.cut(sent_batches, told, overlap.unwrap_or(told.base))?;
        let place = AckedBatch { uid: told.uid, records, firm: false, boot: told.boot, since: told.now };
        log.places.insert(told.base, place);
        sent_batches.of_mut(told.uid).base = Some(told.base);
        log.follow(told, &sent);
        Ok(())
    }

    /// Predicts the end offset of a read that starts at `offset` and takes whole batches until it has enough bytes.
    ///
    /// Returns `None` if that part of the log is not fully known for `boot`, the process run that serves the read.
    pub fn end_of_read(
        &self,
        sent_batches: &SentBatches,
        partition: PartitionId,
        offset: u64,
        bytes: u32,
        boot: BootNumber,
    ) -> Option<u64> {
        let places = &self.logs[&partition].places;
        let (&first, _) = places.range(..=offset).next_back()?;
        let (mut next, mut found) = (first, 0);
        for (&base, place) in places.range(first..) {
            if base != next || place.boot < boot {
                return None;
            }
            next += place.records;
            // The first batch must hold `offset`. If it ends earlier, the log is not known at `offset`.
            found += if next > offset { sent_batches.of(place.uid).bytes } else { return None };
            if found >= bytes {
                return Some(next);
            }
        }
        None
    }

    /// Checks the node's claim that `offset` is the first record with the largest timestamp below offset `end`. Returns
    /// a batch that disproves the claim, if one is known. `boot` is the process run that answered.
    ///
    /// In the simulation, all records of a batch share one timestamp, and batches with higher ids have larger
    /// timestamps.
    pub fn is_not_largest(
        &self,
        partition: PartitionId,
        offset: u64,
        end: u64,
        boot: BootNumber,
    ) -> Option<Uid> {
        let places = &self.logs[&partition].places;
        let (&base, said) = places.range(..=offset).next_back()?;
        if said.boot < boot || base + said.records <= offset {
            return None;
        }
        if base < offset {
            return Some(said.uid);
        }
        let known = places.range(..end).filter(|(base, p)| p.boot >= boot && *base + p.records <= end);
        known.map(|(_, p)| p.uid).max().filter(|&uid| uid > said.uid)
    }

    /// Records a crash of the node. `boot` identifies the process run that crashed.
    ///
    /// Replicated topics must flush each append within `flush_within`. A batch that a client saw longer ago than that
    /// is therefore on disk, and must survive.
    pub fn crash(&mut self, now: Instant, boot: BootNumber, flush_within: Duration) {
        for log in self.logs.values_mut().filter(|l| l.durability == Durability::Replicated) {
            let aged = |p: &AckedBatch| p.boot == boot && p.since + flush_within < now;
            let last = log.places.iter().rev().find(|(_, p)| aged(p)).map(|(&base, _)| base);
            if let Some(base) = last {
                log.firm_to(base, boot);
            }
        }
    }

    /// Records a clean stop, after which all batches must survive. `boot` identifies the process run that stopped.
    pub fn clean_stop(&mut self, boot: BootNumber) {
        for log in self.logs.values_mut() {
            let last = log.places.iter().rev().find(|(_, p)| p.boot == boot).map(|(&base, _)| base);
            if let Some(base) = last {
                log.firm_to(base, boot);
            }
        }
    }

    /// Checks that a full read of the log lacks no batch that was promised as durable, or seen since the last restart.
    ///
    /// - `seen` lists the batches that were read. Pass each to [`AckedChecker::learn`] first.
    /// - `end` is the log's end offset.
    /// - `boot` is the process run that served the read.
    pub fn audit(
        &self,
        partition: PartitionId,
        seen: &[(u64, Uid)],
        end: u64,
        boot: BootNumber,
    ) -> CheckResult {
        let log = &self.logs[&partition];
        let mut seen = seen.iter().peekable();
        for (&base, place) in &log.places {
            while seen.next_if(|&&(b, _)| b < base).is_some() {}
            let there = seen.peek().is_some_and(|&&(b, uid)| b == base && uid == place.uid);
            if !there && (place.firm || place.boot == boot) {
                let what = format!(
                    "{partition}: {:?} at {base} {} and is gone; the log ends at {end}",
                    place.uid,
                    place.promise()
                );
                return Err(broken(NAME, what));
            }
        }
        Ok(())
    }
}

impl AckedBatch {
    fn promise(&self) -> String {
        if self.firm {
            "was promised for ever".to_owned()
        } else {
            format!("was there in incarnation {}", self.boot)
        }
    }
}

impl AckedLog {
    /// Extends what is known about a reported batch to the batches before it:
    ///
    /// - If the batch survived a crash, they survived too.
    /// - If the batch is durable, they are durable too.
    fn follow(&mut self, told: &ReportedPosition, sent: &SentBatch) {
        // A crash leaves a prefix of the log, so a batch that survived it confirms all batches before it.
        let (boot, upto) = self.confirmed;
        let from = if boot == told.boot { upto } else { 0 };
        if sent.last_boot < told.boot && from < told.base {
            for (_, place) in self.places.range_mut(from..told.base) {
                if place.boot >= sent.last_boot {
                    place.boot = place.boot.max(told.boot);
                    place.firm |= place.boot == told.boot && told.base < self.firm_end;
                }
            }
            self.confirmed = (told.boot, told.base);
        }
        if told.durable {
            self.firm_to(told.base, told.boot);
        } else if told.base < self.firm_end
            && let Some(place) = self.places.get_mut(&told.base)
        {
            place.firm = true;
        }
    }

    /// Marks the batches up to and including the batch at offset `base` as durable.
    ///
    /// Skips batches not seen since the process run `boot` began, because an earlier crash may have lost them.
    fn firm_to(&mut self, base: u64, boot: BootNumber) {
        for (_, place) in self.places.range_mut(self.firm_end.min(base)..=base) {
            place.firm |= place.boot >= boot;
        }
        self.firm_end = self.firm_end.max(base + 1);
    }

    fn first_overlap(&self, base: u64, records: u64) -> Option<u64> {
        let before = self.places.range(..base).next_back();
        let overlapping = before.filter(|(b, p)| *b + p.records > base).map(|(&b, _)| b);
        overlapping.or_else(|| self.places.range(base..base + records).next().map(|(&b, _)| b))
    }

    /// Forgets the batches that a crash must have truncated, given that a batch was reported at a new offset.
    ///
    /// Of the batches at offset `from` or later, these are forgotten:
    /// - batches that overlap the reported batch
    /// - batches last seen before a crash that preceded the first send of the reported batch
    ///
    /// Returns a violation if such a batch was durable, or if no crash can explain an overlap.
    fn cut(&mut self, sent_batches: &mut SentBatches, told: &ReportedPosition, from: u64) -> CheckResult {
        let sent = sent_batches.of(told.uid);
        let (end, first_boot) = (told.base + u64::from(sent.records), sent.first_boot);
        let mut gone = Vec::new();
        for (&base, place) in self.places.range(from..) {
            let in_the_way = base < end && base + place.records > told.base;
            if !in_the_way && place.boot >= first_boot {
                continue;
            }
            if place.firm || (in_the_way && place.boot >= told.boot) {
                return Err(conflict(told, base, place));
            }
            gone.push(base);
        }
        for base in gone {
            if let Some(place) = self.places.remove(&base) {
                sent_batches.of_mut(place.uid).base = None;
            }
        }
        Ok(())
    }
}

fn conflict(told: &ReportedPosition, base: u64, place: &AckedBatch) -> Violation {
    let what = format!(
        "{}: {:?} at {} speaks against {:?} at {base}, which {}",
        told.partition,
        told.uid,
        told.base,
        place.uid,
        place.promise()
    );
    broken(NAME, what)
}
