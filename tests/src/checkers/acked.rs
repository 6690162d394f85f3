//! I1: what was acknowledged stays readable, exactly once, whatever crashes.
//!
//! For each partition the checker keeps *places*. A place is a batch, the offset at
//! which a client saw it, and the last incarnation of the node that is known to have
//! had it there. A place is *firm* once the node has promised to keep it for ever:
//!
//! - in an fsync topic, when the batch is acknowledged with `Acks::All`, or is read
//! - at a clean stop, which flushes everything
//! - in a replicated topic, at a crash that comes later than the flush interval after the batch was seen
//!
//! After a crash, the log is a prefix of what it was before. The
//! prefix contains every firm place; everything behind it may be lost.

use std::collections::BTreeMap;
use std::time::Duration;

use highwater_shards::ids::PartitionId;
use highwater_shards::mail::Durability;
use highwater_shards::time::Instant;

use super::{Verdict, Violation, broken};
use crate::records::Uid;
use crate::shadow::{Boot, Sent, Shadow};

pub const NAME: &str = "I1 acked";

#[derive(Debug, Default)]
pub struct Acked {
    logs: BTreeMap<PartitionId, Log>,
}

#[derive(Debug)]
struct Log {
    durability: Durability,
    /// The known batches of the log by base offset. They never overlap.
    places: BTreeMap<u64, Place>,
    /// Offset before which no batch may ever be lost, because the node has promised to keep them all.
    firm_end: u64,
    /// How much of the log is known to have survived the last crash: the incarnation
    /// after the crash, and the offset up to which it still has all batches.
    confirmed: (Boot, u64),
}

#[derive(Clone, Copy, Debug)]
struct Place {
    uid: Uid,
    records: u64,
    firm: bool,
    /// The last incarnation of the node that is known to have had the batch at this offset.
    boot: Boot,
    since: Instant,
}

/// A claim of the node that a batch is at an offset, from an acknowledgement or from the answer to a read.
#[derive(Clone, Copy, Debug)]
pub struct Statement {
    pub partition: PartitionId,
    pub base: u64,
    pub uid: Uid,
    /// The incarnation of the node that made the claim.
    pub boot: Boot,
    pub now: Instant,
    /// Whether the node has thereby promised to keep the batch at this offset for ever.
    pub durable: bool,
}

impl Acked {
    pub fn add(&mut self, partition: PartitionId, durability: Durability) {
        let log = Log { durability, places: BTreeMap::new(), firm_end: 0, confirmed: (0, 0) };
        self.logs.insert(partition, log);
    }

    pub fn is_fsync(&self, partition: PartitionId) -> bool {
        self.logs[&partition].durability == Durability::Fsync
    }

    pub fn learn(&mut self, shadow: &mut Shadow, told: &Statement, present: Boot) -> Verdict {
        let log = self.logs.get_mut(&told.partition).expect("partitions are added when they are made");
        // A crash may have taken the batch since an earlier incarnation made the
        // claim. So such a claim counts only where nothing newer contradicts it.
        let stale = told.boot < present && !told.durable;
        let sent = shadow.of(told.uid).clone();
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
            log.cut(shadow, told, base)?;
        }
        let overlap = log.first_overlap(told.base, records);
        if stale && overlap.is_some() {
            return Ok(());
        }
        log.cut(shadow, told, overlap.unwrap_or(told.base))?;
        let place = Place { uid: told.uid, records, firm: false, boot: told.boot, since: told.now };
        log.places.insert(told.base, place);
        shadow.of_mut(told.uid).base = Some(told.base);
        log.follow(told, &sent);
        Ok(())
    }

    /// Returns the end offset of a read that begins at `offset` and returns at least `bytes` bytes.
    /// Returns `None` if the checker does not know enough of the log that incarnation `boot` has.
    pub fn end_of_read(
        &self,
        shadow: &Shadow,
        partition: PartitionId,
        offset: u64,
        bytes: u32,
        boot: Boot,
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
            found += if next > offset { shadow.of(place.uid).bytes } else { return None };
            if found >= bytes {
                return Some(next);
            }
        }
        None
    }

    /// Checks the claim that the record at `offset` is the first one with the largest timestamp
    /// below `end`. Returns a batch that disproves it, if incarnation `boot` is known to have
    /// one. All records of a batch share a timestamp, which grows with the batch's number.
    pub fn is_not_largest(&self, partition: PartitionId, offset: u64, end: u64, boot: Boot) -> Option<Uid> {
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

    /// Handles a crash of incarnation `boot`. In replicated topics, the node must have flushed all batches
    /// that clients saw more than `flush_within` earlier, so the next incarnations must still have them.
    pub fn crash(&mut self, now: Instant, boot: Boot, flush_within: Duration) {
        for log in self.logs.values_mut().filter(|l| l.durability == Durability::Replicated) {
            let aged = |p: &Place| p.boot == boot && p.since + flush_within < now;
            let last = log.places.iter().rev().find(|(_, p)| aged(p)).map(|(&base, _)| base);
            if let Some(base) = last {
                log.firm_to(base, boot);
            }
        }
    }

    /// Handles a clean stop of incarnation `boot`. The node has flushed
    /// all batches, so the next incarnations must still have them.
    pub fn clean_stop(&mut self, boot: Boot) {
        for log in self.logs.values_mut() {
            let last = log.places.iter().rev().find(|(_, p)| p.boot == boot).map(|(&base, _)| base);
            if let Some(base) = last {
                log.firm_to(base, boot);
            }
        }
    }

    /// Checks that a log has every batch that it must have. `seen` is the whole log up to `end`, as
    /// incarnation `boot` returned it. [`Acked::learn`] must have been told of every batch in it.
    pub fn audit(&self, partition: PartitionId, seen: &[(u64, Uid)], end: u64, boot: Boot) -> Verdict {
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

impl Place {
    fn promise(&self) -> String {
        if self.firm {
            "was promised for ever".to_owned()
        } else {
            format!("was there in life {}", self.boot)
        }
    }
}

impl Log {
    /// Updates what is known of the other batches of the log, after a claim about one batch.
    fn follow(&mut self, told: &Statement, sent: &Sent) {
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

    /// Marks batches up to offset `base` as firm, which means that the node must keep them for ever. Only batches that
    /// incarnation `boot` is known to have are marked.
    fn firm_to(&mut self, base: u64, boot: Boot) {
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

    /// Removes the batches that a crash must have truncated before the batch in `told` was appended: those
    /// at offset `from` or later that are known only from earlier incarnations. It is a violation if the
    /// node had promised to keep one of them, or if a batch that is still there overlaps the one in `told`.
    fn cut(&mut self, shadow: &mut Shadow, told: &Statement, from: u64) -> Verdict {
        let sent = shadow.of(told.uid);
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
                shadow.of_mut(place.uid).base = None;
            }
        }
        Ok(())
    }
}

fn conflict(told: &Statement, base: u64, place: &Place) -> Violation {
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
