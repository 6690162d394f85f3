//! Checks the rules of one share group in one partition, by what its leaders hand out and confirm.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use highwater::metadata::group_config::ShareSettings;
use highwater_queues::wire::{AcknowledgeType, ExpiredRecords};
use highwater_shards::time::Instant;

use super::batches::Visibility;
use super::{CheckResult, broken};

pub const NAME: &str = "queues";

/// A record as its producer has sent it.
#[derive(Clone, Default)]
pub struct ProducedJob {
    pub id: usize,
    pub key: Option<u8>,
    pub due_ms: i64,
    pub visibility: Rc<Cell<Visibility>>,
}

/// A node, and how often it has claimed a ledger. Locks last no longer than that.
pub type LedgerClaim = (usize, u64);

/// One record that a leader hands out, for a call that was sent at `asked`.
#[derive(Clone, Copy, Debug)]
pub struct ObservedDelivery {
    pub offset: u64,
    pub count: u16,
    pub worker: u64,
    pub asked: Instant,
    pub now: Instant,
    /// By the leader's clock. From the second delivery on, by the clock that is furthest ahead: a job that was due stays so.
    pub wall_ms: i64,
    /// `None` if it has changed during the call.
    pub ledger_claim: Option<LedgerClaim>,
    /// The log start that this leader had confirmed to a client before the call.
    pub log_start: u64,
}

#[derive(Default)]
struct JobHistory {
    job: ProducedJob,
    first: Option<Instant>,
    count: u16,
    /// The last delivery, until its worker gives it back.
    lock: Option<ObservedDelivery>,
    is_accepted: bool,
    is_rejected: bool,
    /// When its acceptance was confirmed, and the last release with the count of that delivery.
    confirmed: Option<Instant>,
    released: Option<(Instant, u16)>,
}

#[derive(Default)]
pub struct QueueChecker {
    /// The jobs that were acknowledged or delivered, by offset.
    seen: BTreeMap<u64, JobHistory>,
    /// A client has asked to delete the records below this offset.
    pub deleted: u64,
    /// The key and id of each job that was sent, if the topic is compacted.
    pub keys: Vec<(u8, usize)>,
}

impl QueueChecker {
    pub fn on_placed(&mut self, offset: u64, job: &ProducedJob) -> CheckResult {
        let known = self
            .seen
            .entry(offset)
            .or_insert_with(|| JobHistory { job: job.clone(), ..JobHistory::default() });
        if known.job.id != job.id {
            return Err(broken(NAME, format!("two jobs have the offset {offset}")));
        }
        Ok(())
    }

    fn is_owed(&self, settings: &ShareSettings, offset: u64, job: &ProducedJob) -> bool {
        let is_before = |id: usize| self.seen.range(..=offset).any(|(_, seen)| seen.job.id == id);
        let is_replaced = self.keys.iter().any(|&(key, id)| job.key == Some(key) && !is_before(id));
        // Compaction also removes aborted records.
        let needs_commit = settings.is_committed_only || !self.keys.is_empty();
        offset >= self.deleted
            && !is_replaced
            && (!needs_commit || job.visibility.get() == Visibility::Visible)
    }

    pub fn on_delivery(
        &mut self,
        settings: &ShareSettings,
        job: &ProducedJob,
        delivery: ObservedDelivery,
    ) -> CheckResult {
        let ObservedDelivery { offset, count, asked, now, wall_ms, ledger_claim, .. } = delivery;
        self.on_placed(offset, job)?;
        let seen = &self.seen[&offset];
        let is_in_line =
            |other: &JobHistory| settings.is_ordered && job.key.is_some() && other.job.key == job.key;
        let is_skipped = |(at, other): (&u64, &JobHistory)| {
            is_in_line(other) && other.first.is_none() && self.is_owed(settings, *at, &other.job)
        };
        let is_ahead = |(_, other): (&u64, &JobHistory)| {
            is_in_line(other) && other.first.is_some_and(|first| first < asked)
        };
        let is_held = |lock: ObservedDelivery| {
            ledger_claim.is_some()
                && lock.ledger_claim == ledger_claim
                && now < lock.asked.min(asked) + settings.lock
        };
        let faults = [
            (settings.is_committed_only && job.visibility.get() == Visibility::Aborted, "is aborted"),
            (offset < delivery.log_start, "comes after its deletion"),
            (count > settings.deliveries_max, "has passed the limit of deliveries"),
            (settings.is_timed && job.due_ms > wall_ms, "is early"),
            (self.seen.range(..offset).any(is_skipped), "overtakes one of its key"),
            (self.seen.range(offset + 1..).any(is_ahead), "comes after a later one of its key"),
            (seen.confirmed.is_some_and(|since| since < asked), "comes again after its acceptance"),
            (
                seen.released.is_some_and(|(since, was)| since < asked && count <= was),
                "has a delivery that is not counted",
            ),
            (seen.lock.is_some_and(is_held), "is held by two workers"),
        ];
        if let Some((_, what)) = faults.iter().find(|(is_so, _)| *is_so) {
            return Err(broken(NAME, format!("a job {what}: {delivery:?}")));
        }
        let seen = self.seen.entry(offset).or_default();
        (seen.first, seen.count, seen.lock) =
            (seen.first.or(Some(now)), seen.count.max(count), Some(delivery));
        Ok(())
    }

    /// A worker is about to send this verdict, or with [`AcknowledgeType::Release`] to leave.
    pub fn on_verdict(&mut self, worker: u64, offset: u64, kind: AcknowledgeType) {
        let seen = self.seen.entry(offset).or_default();
        seen.is_accepted |= kind == AcknowledgeType::Accept;
        seen.is_rejected |= kind == AcknowledgeType::Reject;
        seen.lock.take_if(|lock| lock.worker == worker);
    }

    pub fn on_confirmed(&mut self, now: Instant, offset: u64, count: u16, kind: AcknowledgeType) {
        let seen = self.seen.entry(offset).or_default();
        match kind {
            AcknowledgeType::Accept => seen.confirmed = seen.confirmed.or(Some(now)),
            AcknowledgeType::Release => seen.released = Some((now, count)),
            _ => {}
        }
    }

    /// Returns a job without a key that was due at this time, and was never delivered.
    pub fn overdue(&self, settings: &ShareSettings, offsets: Range<u64>, wall_ms: i64) -> Option<u64> {
        let is_overdue = |(offset, seen): &(&u64, &JobHistory)| {
            seen.first.is_none()
                && seen.job.key.is_none()
                && seen.job.due_ms <= wall_ms
                && self.is_owed(settings, **offset, &seen.job)
        };
        self.seen.range(offsets).find(is_overdue).map(|(offset, _)| *offset)
    }

    /// The queue says that it has finished all below `end`. `letters` are the offsets that its dead letters name.
    pub fn audit(
        &self,
        settings: &ShareSettings,
        end: u64,
        letters: &[u64],
        expired: ExpiredRecords,
    ) -> CheckResult {
        if BTreeSet::from_iter(letters).len() < letters.len() {
            return Err(broken(NAME, format!("a dead letter is written twice: {letters:?}")));
        }
        for (offset, seen) in self.seen.range(..end) {
            let is_dead = letters.contains(offset);
            if !seen.is_accepted && !is_dead && self.is_owed(settings, *offset, &seen.job) {
                return Err(broken(NAME, format!("the job at {offset} is lost")));
            }
            if is_dead && !seen.is_rejected && seen.count < settings.deliveries_max {
                return Err(broken(NAME, format!("the job at {offset} has died early")));
            }
        }
        // What was deleted before the group began is not the group's.
        let begun = self.seen.range(..end).skip_while(|(_, seen)| seen.first.is_none());
        let vanished = begun.filter(|(offset, seen)| {
            let is_visible = seen.job.visibility.get() == Visibility::Visible;
            **offset < self.deleted && is_visible && !seen.is_accepted && !letters.contains(offset)
        });
        let vanished = Vec::from_iter(vanished.map(|(offset, _)| *offset));
        let are_named = vanished.iter().all(|offset| (expired.first..=expired.last).contains(offset));
        if !are_named || !(vanished.len() as u64..=self.deleted).contains(&expired.count) {
            return Err(broken(
                NAME,
                format!("the jobs at {vanished:?} were deleted, and the queue reports {expired:?}"),
            ));
        }
        Ok(())
    }
}
