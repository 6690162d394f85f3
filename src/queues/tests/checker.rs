//! Checks the rules of a queue by what its workers see.

use std::collections::{BTreeMap, BTreeSet};

use highwater_metadata::group_config::ShareSettings;
use highwater_shards::time::Instant;

use super::logs::Logs;
use crate::wire::{Kind, Verdict};

#[derive(Default)]
struct Seen {
    /// When it was first delivered, and its last delivery count.
    first: Option<Instant>,
    count: u16,
    /// Its worker, the end of its lock, and the number of claims at that time.
    lock: Option<(u64, Instant, u64)>,
    is_accepted: bool,
    is_rejected: bool,
    /// When its acceptance was confirmed, and the last release with the count of that delivery.
    confirmed: Option<Instant>,
    released: Option<(Instant, u16)>,
}

/// One record that a desk hands out, for a call that was sent at `asked`.
pub struct Delivery {
    pub offset: u64,
    pub count: u16,
    pub worker: u64,
    pub asked: Instant,
    pub now: Instant,
    pub wall_ms: i64,
    /// Whether the desk has made the latest claim.
    pub reigns: bool,
}

#[derive(Default)]
pub struct Checker {
    seed: u64,
    seen: BTreeMap<u64, Seen>,
    pub deliveries: u64,
}

impl Checker {
    pub fn new(seed: u64) -> Self {
        Self { seed, ..Self::default() }
    }

    pub fn forget(&mut self, offset: u64) {
        self.seen.remove(&offset);
    }

    pub fn on_delivery(&mut self, logs: &Logs, settings: &ShareSettings, delivery: &Delivery) {
        let Delivery { offset, count, worker, asked, now, wall_ms, reigns } = *delivery;
        let (record, at) = (logs.all[&offset], format!("seed {}, offset {offset}, {now:?}", self.seed));
        self.deliveries += 1;
        assert!(!(record.is_aborted && settings.is_committed_only), "{at}: it is aborted");
        assert!(count <= settings.deliveries_max, "{at}: the limit of deliveries is passed");
        assert!(!settings.is_timed || record.due_ms.is_none_or(|due| due <= wall_ms), "{at}: it is early");
        let line = logs
            .all
            .iter()
            .filter(|(_, other)| settings.is_ordered && record.key.is_some() && other.key == record.key);
        for (other, of) in line {
            let first = self.seen.get(other).and_then(|seen| seen.first);
            let is_void = of.is_gone || of.is_aborted && settings.is_committed_only;
            assert!(*other >= offset || is_void || first.is_some(), "{at}: it overtakes {other}");
            assert!(
                *other <= offset || first.is_none_or(|first| first >= asked),
                "{at}: it comes after {other}"
            );
        }
        let seen = self.seen.entry(offset).or_default();
        assert!(
            seen.confirmed.is_none_or(|since| since >= asked),
            "{at}: it comes again after its acceptance"
        );
        assert!(
            seen.released.is_none_or(|(since, was)| since >= asked || count > was),
            "{at}: a delivery is not counted"
        );
        if reigns {
            let is_held = |(_, until, claims): (u64, Instant, u64)| claims == logs.claims && until > now;
            assert!(!seen.lock.is_some_and(is_held), "{at}: two workers hold it");
            seen.lock = Some((worker, now + settings.lock, logs.claims));
        }
        (seen.first, seen.count) = (seen.first.or(Some(now)), seen.count.max(count));
    }

    /// The verdict has reached a desk.
    pub fn on_verdict(&mut self, worker: u64, Verdict { first, last, kind }: Verdict) {
        for seen in self.seen.range_mut(first..=last).map(|(_, seen)| seen) {
            seen.is_accepted |= kind == Kind::Accept;
            seen.is_rejected |= kind == Kind::Reject;
            seen.lock.take_if(|(holder, ..)| *holder == worker && kind != Kind::Renew);
        }
    }

    pub fn on_confirmed(&mut self, now: Instant, offset: u64, count: u16, kind: Kind) {
        let seen = self.seen.entry(offset).or_default();
        match kind {
            Kind::Accept => seen.confirmed = seen.confirmed.or(Some(now)),
            Kind::Release => seen.released = Some((now, count)),
            _ => {}
        }
    }

    pub fn on_leave(&mut self, worker: u64) {
        self.seen.values_mut().for_each(|seen| _ = seen.lock.take_if(|(holder, ..)| *holder == worker));
    }

    /// The queue says that it is empty.
    pub fn on_end(&self, logs: &Logs, settings: &ShareSettings) {
        let (letters, none) = (BTreeSet::from_iter(&logs.letters), Seen::default());
        assert_eq!(letters.len(), logs.letters.len(), "seed {}: a dead letter is written twice", self.seed);
        for (offset, record) in &logs.all {
            let (seen, at) =
                (self.seen.get(offset).unwrap_or(&none), format!("seed {}, offset {offset}", self.seed));
            let is_void = record.is_gone || record.is_aborted && settings.is_committed_only;
            assert!(is_void || seen.is_accepted || letters.contains(offset), "{at}: it is lost");
            let may_die = seen.is_rejected || seen.count == settings.deliveries_max;
            assert!(may_die || !letters.contains(offset), "{at}: it has died early");
        }
    }
}
