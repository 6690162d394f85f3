//! The partitions that one member holds, and what may be committed in them. The program's handle, the member's task and
//! the writers of transactions share this under a lock. It does no I/O.
//!
//! Records name the *reading* that has delivered them, and are committed only while it lasts. Each commit carries the
//! member's newest epoch, which is read under the same lock. So the reading lasted in that epoch, and the coordinator
//! refuses the commit if the member has given the partition up since (KIP-1251).

use std::collections::BTreeMap;
use std::ops::Range;

use highwater_shards::ids::{LeaderEpoch, Offset};

use crate::consumer::{Origin, Start};

/// A commit that lags behind the delivered records by more leader epochs names none.
const EPOCHS_MAX: usize = 16;

/// How far the handing over of a partition has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Tenure {
    Kept,
    /// The coordinator wants it back, and the program does not know yet.
    Wanted,
    /// The program knows, and may still commit.
    Revoked,
    /// The program is done with it. The member keeps it until the commits under way have ended.
    Released,
}

/// What has to happen before a partition is read on, after a transaction has failed.
#[derive(Clone, Debug)]
struct Gap {
    /// The input of the failed transactions. No commit may pass over it.
    offsets: Range<u64>,
    /// The offset that one of them may have committed all the same, until the coordinator has told.
    doubtful: Option<u64>,
}

#[derive(Debug)]
struct Holding {
    /// The first reading of this assignment, and the present one.
    since: u128,
    reading: u128,
    tenure: Tenure,
    /// The committed offset at the assignment, until the program has heard of that.
    news: Option<Option<u64>>,
    /// Where the partition is read again: at the last commit, or where the reading began or was moved to.
    resume: Origin,
    has_delivered: bool,
    /// The last commit since the position was moved. Records that are committed out of order do not undo it.
    committed: u64,
    /// Where an election has cut the log, until the partition is read again.
    lost_from: Option<u64>,
    /// The number of transactions under way that commit an offset here.
    claims: usize,
    gap: Option<Gap>,
    /// The leader epochs of the delivered offsets, in their order.
    epochs: Vec<(LeaderEpoch, Range<u64>)>,
}

/// Consecutive records of one partition, as far as their commit is concerned.
#[derive(Clone, Debug)]
pub(crate) struct Consumed {
    pub reading: u128,
    pub offsets: Range<u64>,
}

/// Why records cannot be committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Unfit {
    NotHeld,
    /// Their reading is over, and the member has or will have them again.
    Outdated,
    /// The commit would pass over the records from this offset on.
    Skips(u64),
}

/// How a transaction has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Ending {
    Committed,
    Failed,
    Doubtful,
}

/// What the program's handle has to do next.
#[derive(Debug)]
pub(super) enum Change {
    Lost(Vec<u32>),
    Assigned(Vec<(u32, Origin)>),
    Revoked(Vec<u32>),
    /// The partition is read from there, or for now not at all.
    Position(u32, Option<Origin>),
}

#[derive(Debug)]
pub(super) struct Holdings {
    held: BTreeMap<u32, Holding>,
    /// The partitions that the program still takes for its own.
    lost: Vec<u32>,
    /// Whether [`Self::next_change`] may have something.
    has_changed: bool,
    /// The partitions with a gap that the handle has stopped reading.
    halted: Vec<u32>,
    last_reading: u128,
}

impl Holdings {
    /// `random` keeps the readings of different members apart.
    pub fn new(random: u128) -> Self {
        let (held, lost, halted) = Default::default();
        Self { held, lost, has_changed: false, halted, last_reading: random >> 1 }
    }

    fn those(&self, is_wanted: impl Fn(&Holding) -> bool) -> Vec<u32> {
        self.held.iter().filter(|(_, holding)| is_wanted(holding)).map(|(partition, _)| *partition).collect()
    }

    fn advance(&mut self, from: Tenure, to: Tenure) -> Vec<u32> {
        let partitions = self.those(|holding| holding.tenure == from);
        self.held
            .values_mut()
            .filter(|holding| holding.tenure == from)
            .for_each(|holding| holding.tenure = to);
        partitions
    }

    pub fn assign(&mut self, partition: u32, committed: Option<u64>) {
        self.last_reading += 1;
        let holding = Holding {
            since: self.last_reading,
            reading: self.last_reading,
            tenure: Tenure::Kept,
            news: Some(committed),
            resume: Start::Earliest.into(),
            has_delivered: false,
            committed: 0,
            lost_from: None,
            claims: 0,
            gap: None,
            epochs: Vec::new(),
        };
        self.held.insert(partition, holding);
        self.has_changed = true;
    }

    pub fn revoke(&mut self, partitions: &[u32]) {
        let wanted = self.held.iter_mut().filter(|(partition, _)| partitions.contains(partition));
        wanted.for_each(|(_, holding)| holding.tenure = Tenure::Wanted);
        self.has_changed = true;
    }

    /// Notes that the program is done with the partitions that it knows to be revoked.
    pub fn release(&mut self) {
        self.advance(Tenure::Revoked, Tenure::Released);
    }

    /// Forgets the released partitions, unless a transaction is under way in one. Returns whether there were any.
    pub fn give_up_released(&mut self) -> bool {
        let released = self.those(|holding| holding.tenure == Tenure::Released);
        if released.iter().any(|partition| self.held[partition].claims > 0) {
            return false;
        }
        self.held.retain(|partition, _| !released.contains(partition));
        !released.is_empty()
    }

    pub fn lose_all(&mut self) {
        self.lost.extend(self.those(|holding| holding.news.is_none() && holding.tenure != Tenure::Released));
        self.held.clear();
        self.has_changed = true;
    }

    pub fn has_claims(&self) -> bool {
        self.held.values().any(|holding| holding.claims > 0)
    }

    /// Whether the program may commit in this partition.
    pub fn holds(&self, partition: u32) -> bool {
        self.held.get(&partition).is_some_and(|of| of.news.is_none() && of.tenure != Tenure::Released)
    }

    /// `start` tells where a partition without a committed offset begins.
    pub fn next_change(&mut self, start: impl Fn(u32) -> Origin) -> Option<Change> {
        if !self.has_changed {
            return None;
        }
        if !self.lost.is_empty() {
            return Some(Change::Lost(std::mem::take(&mut self.lost)));
        }
        let mut assigned = Vec::new();
        for (partition, holding) in &mut self.held {
            let Some(committed) = holding.news.take() else { continue };
            holding.resume = committed.map_or_else(|| start(*partition), |at| Start::Offset(at).into());
            assigned.push((*partition, holding.resume));
        }
        if !assigned.is_empty() {
            return Some(Change::Assigned(assigned));
        }
        let revoked = self.advance(Tenure::Wanted, Tenure::Revoked);
        if !revoked.is_empty() {
            return Some(Change::Revoked(revoked));
        }
        let change = self.next_position();
        self.has_changed = change.is_some();
        change
    }

    /// A partition with a gap is read again once it is certain what has been committed there.
    fn next_position(&mut self) -> Option<Change> {
        self.halted.retain(|partition| self.held.get(partition).is_some_and(|of| of.tenure == Tenure::Kept));
        for (partition, holding) in self.held.iter_mut().filter(|(_, holding)| holding.tenure == Tenure::Kept)
        {
            let is_halted = self.halted.contains(partition);
            if holding.gap.is_none() && holding.lost_from.is_none() && !is_halted {
                continue;
            }
            if holding.claims == 0 && holding.gap.as_ref().is_none_or(|gap| gap.doubtful.is_none()) {
                self.last_reading += 1;
                (holding.reading, holding.gap) = (self.last_reading, None);
                if let Some(lost_from) = holding.lost_from.take() {
                    let last_commit =
                        if let Origin::Start(Start::Offset(at)) = holding.resume { at } else { lost_from };
                    (holding.resume, holding.committed) =
                        (Start::Offset(last_commit.min(lost_from)).into(), 0);
                }
                self.halted.retain(|other| other != partition);
                return Some(Change::Position(*partition, Some(holding.resume)));
            }
            if !is_halted {
                self.halted.push(*partition);
                return Some(Change::Position(*partition, None));
            }
        }
        None
    }

    /// Returns the reading of records that go to the program, or `None` if they must not.
    pub fn deliver(&mut self, partition: u32, from: u64) -> Option<u128> {
        let holding = self.held.get_mut(&partition).filter(|of| of.news.is_none())?;
        if !std::mem::replace(&mut holding.has_delivered, true) {
            holding.resume = Start::Offset(from).into();
        }
        Some(holding.reading)
    }

    /// Notes the leader epochs of delivered `offsets`, each given with its first offset. They replace all later ones.
    pub fn note_epochs(&mut self, partition: u32, offsets: Range<u64>, epochs: &[(LeaderEpoch, Offset)]) {
        let Some(Holding { epochs: known, .. }) = self.held.get_mut(&partition) else { return };
        for &(epoch, first) in epochs.iter().filter(|(_, first)| first.0 < offsets.end) {
            let start = first.0.max(offsets.start);
            known.retain_mut(|(_, span)| {
                span.end = span.end.min(start);
                span.start < span.end
            });
            let start = known.pop_if(|(last, _)| *last == epoch).map_or(start, |(_, span)| span.start);
            known.push((epoch, start..offsets.end));
        }
        known.drain(..known.len().saturating_sub(EPOCHS_MAX));
    }

    /// Returns the leader epoch that a commit of `next` carries (KIP-320): that of the offset before it, or -1. With a
    /// later one, librdkafka would commit nothing until it has read a record of that epoch.
    pub fn epoch_before(&self, partition: u32, next: u64) -> i32 {
        let mut known = self.held.get(&partition).into_iter().flat_map(|holding| &holding.epochs);
        known.find(|(_, span)| span.start < next && next <= span.end).map_or(-1, |(epoch, _)| epoch.wire())
    }

    /// Notes that the program moves the position, which also settles a gap. Returns whether it has the partition.
    pub fn seek(&mut self, partition: u32, to: Start) -> bool {
        let is_read =
            |of: &&mut Holding| of.news.is_none() && matches!(of.tenure, Tenure::Kept | Tenure::Wanted);
        let Some(holding) = self.held.get_mut(&partition).filter(is_read) else { return false };
        (holding.resume, holding.has_delivered, holding.committed) = (to.into(), false, 0);
        if holding.gap.take().is_some() | holding.lost_from.take().is_some() {
            self.last_reading += 1;
            holding.reading = self.last_reading;
        }
        self.halted.retain(|other| *other != partition);
        true
    }

    /// Checks the commit of records that was begun while the program had their partition.
    pub fn check(&self, partition: u32, consumed: &Consumed) -> Result<(), Unfit> {
        let holding = self.held.get(&partition).ok_or(Unfit::NotHeld)?;
        match &holding.gap {
            _ if holding.reading != consumed.reading => Err(Unfit::Outdated),
            _ if holding.lost_from.is_some_and(|lost_from| lost_from < consumed.offsets.end) => {
                Err(Unfit::Outdated)
            }
            Some(Gap { doubtful: Some(_), .. }) => Err(Unfit::Outdated),
            Some(gap) if consumed.offsets.start > gap.offsets.start => Err(Unfit::Skips(gap.offsets.start)),
            _ => Ok(()),
        }
    }

    /// Has a partition read again from its last commit, or from `lost_from` if that is earlier.
    pub fn on_truncated(&mut self, partition: u32, lost_from: u64) {
        self.held.get_mut(&partition).into_iter().for_each(|holding| holding.lost_from = Some(lost_from));
        self.has_changed = true;
    }

    /// Returns the offset to commit for records.
    pub fn offset_after(&self, partition: u32, consumed: &Consumed) -> u64 {
        self.held.get(&partition).map_or(0, |holding| holding.committed).max(consumed.offsets.end)
    }

    /// Notes that the program is done with all records before `next`.
    pub fn on_commit(&mut self, partition: u32, next: u64) {
        let Some(holding) = self.held.get_mut(&partition) else { return };
        (holding.resume, holding.has_delivered, holding.committed) = (Start::Offset(next).into(), true, next);
        if let Some(gap) = &mut holding.gap {
            gap.offsets.start = gap.offsets.start.max(next);
        }
        holding.gap.take_if(|gap| gap.offsets.is_empty() && gap.doubtful.is_none());
    }

    /// Counts a transaction as under way, if the reading of its records lasts. Returns whether it does.
    pub fn claim(&mut self, partition: u32, consumed: &Consumed) -> bool {
        let holding = self.held.get_mut(&partition).filter(|holding| holding.reading == consumed.reading);
        holding.map(|holding| holding.claims += 1).is_some()
    }

    /// Ends a transaction that [`Self::claim`] has counted.
    pub fn settle(&mut self, partition: u32, consumed: &Consumed, ending: Ending) {
        let Some(holding) = self.held.get_mut(&partition).filter(|of| of.since <= consumed.reading) else {
            return;
        };
        holding.claims -= 1;
        self.has_changed = true;
        if holding.reading != consumed.reading {
            return;
        }
        let (start, end) = (consumed.offsets.start, consumed.offsets.end.max(holding.committed));
        if ending == Ending::Committed {
            return self.on_commit(partition, end);
        }
        let gap = holding.gap.get_or_insert(Gap { offsets: start..end, doubtful: None });
        gap.offsets = gap.offsets.start.min(start)..gap.offsets.end.max(end);
        if ending == Ending::Doubtful {
            gap.doubtful = Some(end);
        }
    }

    /// Returns the partitions in which only the coordinator knows what has been committed.
    pub fn doubtful(&self) -> Vec<u32> {
        self.those(|of| of.claims == 0 && of.gap.as_ref().is_some_and(|gap| gap.doubtful.is_some()))
    }

    /// Takes the stable offset of a partition that [`Self::doubtful`] has named.
    pub fn on_stable(&mut self, partition: u32, committed: Option<u64>) {
        let Some(holding) = self.held.get_mut(&partition) else { return };
        let Some(gap) = holding.gap.as_mut() else { return };
        if let Some(next) = gap.doubtful.take().filter(|next| Some(*next) == committed) {
            holding.resume = Start::Offset(next).into();
        }
        // A program that has not learned the outcome must not commit its records again.
        self.last_reading += 1;
        holding.reading = self.last_reading;
        self.has_changed = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(holdings: &mut Holdings) -> String {
        format!("{:?}", holdings.next_change(|_| Start::Latest.into()))
    }

    fn position(offset: Option<u64>) -> String {
        format!("{:?}", Some(Change::Position(0, offset.map(|offset| Start::Offset(offset).into()))))
    }

    fn holding_one() -> Holdings {
        let mut holdings = Holdings::new(0);
        holdings.assign(0, None);
        assert!(change(&mut holdings).contains("Assigned"));
        holdings
    }

    fn begin(holdings: &mut Holdings, offsets: Range<u64>) -> Consumed {
        let consumed = Consumed { reading: holdings.deliver(0, offsets.start).unwrap(), offsets };
        assert!(holdings.claim(0, &consumed));
        consumed
    }

    #[test]
    fn records_that_are_committed_out_of_order_do_not_move_the_offset_back() {
        let mut holdings = holding_one();
        let [first, second] = [20..30, 30..40].map(|offsets| begin(&mut holdings, offsets));
        holdings.settle(0, &second, Ending::Committed);
        assert_eq!(holdings.offset_after(0, &first), 40);
        holdings.seek(0, Start::Earliest);
        assert_eq!(holdings.offset_after(0, &first), 30);
    }

    #[test]
    fn a_commit_carries_the_leader_epoch_of_the_record_before_it() {
        let mut holdings = holding_one();
        let read = [(LeaderEpoch(1), Offset(10)), (LeaderEpoch(4), Offset(25))];
        holdings.note_epochs(0, 10..20, &read);
        holdings.note_epochs(0, 20..30, &read);
        let epochs = [10, 11, 25, 26, 30, 31].map(|next| holdings.epoch_before(0, next));
        assert_eq!(epochs, [-1, 1, 1, 4, 4, -1]);
        // An election has cut the log at 22.
        holdings.note_epochs(0, 22..24, &[(LeaderEpoch(5), Offset(22))]);
        assert_eq!([22, 24, 30].map(|next| holdings.epoch_before(0, next)), [1, 5, -1]);
    }

    #[test]
    fn records_that_an_election_has_lost_are_not_committed() {
        let mut holdings = holding_one();
        let [first, second] = [20..30, 30..40].map(|offsets| begin(&mut holdings, offsets));
        holdings.settle(0, &first, Ending::Committed);
        holdings.on_truncated(0, 25);
        assert_eq!(holdings.check(0, &second), Err(Unfit::Outdated));
        holdings.settle(0, &second, Ending::Failed);
        assert_eq!(change(&mut holdings), position(Some(25)));
    }

    #[test]
    fn no_commit_passes_over_the_input_of_a_failed_one() {
        let mut holdings = holding_one();
        let [first, second, third] = [5..10, 10..20, 20..30].map(|offsets| begin(&mut holdings, offsets));
        holdings.settle(0, &first, Ending::Failed);
        holdings.settle(0, &second, Ending::Failed);
        assert_eq!((holdings.check(0, &first), holdings.check(0, &second)), (Ok(()), Err(Unfit::Skips(5))));
        assert!(holdings.claim(0, &first));
        holdings.settle(0, &first, Ending::Committed);
        assert_eq!((holdings.check(0, &second), holdings.check(0, &third)), (Ok(()), Err(Unfit::Skips(10))));

        assert_eq!(change(&mut holdings), position(None), "a transaction is under way");
        assert_eq!(change(&mut holdings), "None");
        holdings.settle(0, &third, Ending::Failed);
        assert_eq!(change(&mut holdings), position(Some(10)));
        assert_eq!(holdings.check(0, &second), Err(Unfit::Outdated));
    }

    #[test]
    fn after_a_doubtful_commit_the_coordinator_decides_where_reading_goes_on() {
        for (committed, resume) in [(None, 5), (Some(2), 5), (Some(10), 10)] {
            let mut holdings = holding_one();
            let consumed = begin(&mut holdings, 5..10);
            holdings.settle(0, &consumed, Ending::Doubtful);
            assert_eq!((holdings.check(0, &consumed), holdings.doubtful()), (Err(Unfit::Outdated), vec![0]));
            assert_eq!(change(&mut holdings), position(None));
            holdings.on_stable(0, committed);
            assert_eq!(holdings.check(0, &consumed), Err(Unfit::Outdated));
            assert_eq!(change(&mut holdings), position(Some(resume)));
        }
    }

    #[test]
    fn a_partition_is_given_up_after_its_transactions_and_comes_back_as_another_reading() {
        let mut holdings = holding_one();
        let consumed = begin(&mut holdings, 0..10);
        holdings.revoke(&[0]);
        holdings.release();
        assert!(holdings.holds(0), "the program has not heard of it");
        assert!(change(&mut holdings).contains("Revoked"));
        holdings.release();
        assert!(!holdings.holds(0) && !holdings.give_up_released());
        holdings.settle(0, &consumed, Ending::Committed);
        assert!(holdings.give_up_released());
        assert_eq!(holdings.check(0, &consumed), Err(Unfit::NotHeld));
        holdings.assign(0, Some(10));
        assert_eq!(holdings.check(0, &consumed), Err(Unfit::Outdated));
    }

    #[test]
    fn a_transaction_of_a_lost_partition_does_not_disturb_its_next_assignment() {
        let mut holdings = holding_one();
        let consumed = begin(&mut holdings, 0..10);
        holdings.lose_all();
        holdings.assign(0, None);
        holdings.settle(0, &consumed, Ending::Doubtful);
        assert!(change(&mut holdings).contains("Lost") && change(&mut holdings).contains("Assigned"));
        assert_eq!((change(&mut holdings), holdings.has_claims()), ("None".into(), false));
    }
}
