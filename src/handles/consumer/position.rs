//! Where a consumer is in one partition, and what it has to ask the leader next. This module does no I/O.
//!
//! A position counts only in one history of the log. So the consumer keeps the leader epochs of what it has read, and
//! asks each new leader where they end (KIP-320), as a follower does.

use highwater_shards::batch;
use highwater_shards::ids::{LeaderEpoch, Offset};
use highwater_shards::mail::{EpochEnd, Locate, Located, ReadOut};

/// A consumer can go back through so many leader epochs to where two logs differ.
const EPOCHS_MAX: usize = 16;

/// Where to begin to read a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Start {
    /// The oldest retained record.
    Earliest,
    /// The current end of the log, so that the records published from now on are read.
    ///
    /// [`ConsumerBuilder::open`](super::ConsumerBuilder::open) and [`Consumer::seek`](super::Consumer::seek) wait up to
    /// 2 s for the leaders to tell their ends, except on the thread of a shard. A partition whose end is still unknown
    /// then is read from the first record whose timestamp lies between the call and the leader's answer.
    Latest,
    /// The record with this offset, or the oldest retained record if that one was deleted. For an offset past the end
    /// of the log, the consumer returns one error and then goes on at the end.
    Offset(u64),
    /// The first record at or after this timestamp, in ms since 1970.
    TimestampMs(i64),
}

/// A start, or the end that the log had at an earlier time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Origin {
    Start(Start),
    EndAtMs(i64),
}

impl From<Start> for Origin {
    fn from(start: Start) -> Self {
        Self::Start(start)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Unassigned,
    /// The offset at which to begin is not known yet.
    Starting(Origin),
    /// The origin's time is looked up. Reading begins at `end` if no record matches.
    Searching {
        origin: Origin,
        end: Offset,
    },
    /// An old record's timestamp lies in the future, and hides the new ones from a search. So the position goes back from
    /// the end, batch by batch, while those were written between the two times.
    Rewinding {
        since_ms: i64,
        until_ms: i64,
        at: Offset,
    },
    /// The next offset to read.
    At(Offset),
}

/// What a consumer needs from a leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Need {
    Locate(Locate),
    EpochEnd(LeaderEpoch),
    /// The batch with this offset, or an empty answer at once.
    Batch(Offset),
    /// The records from this offset on, whenever there are some.
    Records(Offset),
}

#[derive(Clone, Debug)]
pub(super) struct Position {
    stage: Stage,
    /// The leader epochs of the log before the position, each with the offset from which it is known.
    epochs: Vec<(LeaderEpoch, Offset)>,
    /// The leader whose log has those.
    agrees_with: Option<LeaderEpoch>,
    /// Where the consumer was before the comparison in progress.
    was_at: Option<Offset>,
}

impl Position {
    /// Without an origin, the partition is not read.
    pub fn new(origin: Option<Origin>) -> Self {
        let stage = match origin {
            Some(Origin::Start(Start::Offset(offset))) => Stage::At(Offset(offset.min(i64::MAX as u64))),
            Some(origin) => Stage::Starting(origin),
            None => Stage::Unassigned,
        };
        Self { stage, epochs: Vec::new(), agrees_with: None, was_at: None }
    }

    /// Returns what another consumer would begin with to be where this one is.
    pub fn origin(&self) -> Option<Origin> {
        match self.stage {
            Stage::Unassigned => None,
            Stage::Starting(origin) | Stage::Searching { origin, .. } => Some(origin),
            Stage::Rewinding { since_ms, .. } => Some(Origin::EndAtMs(since_ms)),
            Stage::At(offset) => Some(Start::Offset(offset.0).into()),
        }
    }

    pub fn offset(&self) -> Option<Offset> {
        if let Stage::At(offset) = self.stage { Some(offset) } else { None }
    }

    pub fn wants_latest(&self) -> bool {
        self.stage == Stage::Starting(Start::Latest.into())
    }

    pub fn need(&self, leader: LeaderEpoch) -> Option<Need> {
        Some(match self.stage {
            Stage::Unassigned => return None,
            Stage::Starting(Origin::Start(Start::Earliest)) => Need::Locate(Locate::Earliest),
            Stage::Starting(_) => Need::Locate(Locate::Latest),
            Stage::Searching { origin, .. } => Need::Locate(Locate::Timestamp(time_of(origin)?.max(0))),
            Stage::Rewinding { at, .. } => Need::Batch(Offset(at.0.saturating_sub(1))),
            Stage::At(offset) => match self.epochs.last() {
                // The answer shows that the offset is one of this leader's log.
                None => Need::Batch(offset),
                Some((epoch, _)) if self.agrees_with != Some(leader) => Need::EpochEnd(*epoch),
                Some(_) => Need::Records(offset),
            },
        })
    }

    /// Returns whether the answer has helped.
    pub fn on_located(&mut self, leader: LeaderEpoch, found: Option<Located>, now_ms: i64) -> bool {
        match (self.stage, found) {
            (Stage::Starting(origin), Some(end)) if time_of(origin).is_some() => {
                self.stage = Stage::Searching { origin, end: end.offset };
            }
            (Stage::Searching { origin: Origin::EndAtMs(since_ms), end }, Some(found))
                if found.offset >= end || found.timestamp_ms.is_some_and(|ms| ms > now_ms) =>
            {
                self.stage = Stage::Rewinding { since_ms, until_ms: now_ms, at: end };
                if found.offset >= end {
                    self.begin_at(end, leader);
                }
            }
            (Stage::Starting(_) | Stage::Searching { .. }, Some(found)) => {
                self.begin_at(found.offset, leader)
            }
            // There is no record that new: the next one will be.
            (Stage::Searching { end, .. }, None) => self.stage = Stage::At(end),
            _ => return false,
        }
        true
    }

    /// Goes to an offset that is in the log of this leader.
    pub fn begin_at(&mut self, offset: Offset, leader: LeaderEpoch) {
        *self = Self {
            stage: Stage::At(offset),
            epochs: vec![(leader, offset)],
            agrees_with: Some(leader),
            was_at: None,
        };
    }

    /// Takes the batch before the position while that goes back, or `None` if it is deleted. Returns `false` otherwise.
    pub fn on_earlier_batch(&mut self, leader: LeaderEpoch, read: Option<&ReadOut>) -> bool {
        let Stage::Rewinding { since_ms, until_ms, at } = self.stage else { return false };
        let header = read.and_then(|read| batch::parse_header(read.records.first()?).ok());
        let is_new = |header: &batch::BatchHeader| (since_ms..=until_ms).contains(&header.max_timestamp_ms);
        match header.filter(is_new).and_then(|header| header.base()).filter(|base| *base < at) {
            Some(at) => self.stage = Stage::Rewinding { since_ms, until_ms, at },
            None => self.begin_at(at, leader),
        }
        true
    }

    /// Moves behind records of this leader's log. `epochs` are theirs.
    pub fn on_read(&mut self, leader: LeaderEpoch, next: Offset, epochs: &[(LeaderEpoch, Offset)]) {
        for &(epoch, first) in epochs {
            // The epoch that a position begins with is the leader's, and its records may be older.
            while self.epochs.last().is_some_and(|(last, _)| *last > epoch) {
                self.epochs.pop();
            }
            if self.epochs.last().is_none_or(|(last, _)| *last < epoch) {
                self.epochs.push((epoch, first));
            }
        }
        if self.epochs.is_empty() {
            self.epochs.push((leader, next));
        }
        self.epochs.drain(..self.epochs.len().saturating_sub(EPOCHS_MAX));
        (self.stage, self.agrees_with) = (Stage::At(next), Some(leader));
    }

    /// Takes the leader's answer about the newest epoch. Returns from where to where the position has gone back, once
    /// that is settled.
    pub fn on_epoch_end(&mut self, leader: LeaderEpoch, found: Option<EpochEnd>) -> Option<(Offset, Offset)> {
        let mut at = self.offset()?;
        let was_at = *self.was_at.get_or_insert(at);
        if let Some(EpochEnd { epoch, end }) = found {
            while let Some((_, first)) = self.epochs.pop_if(|(last, _)| *last > epoch) {
                at = at.min(first);
            }
            at = at.min(end);
            self.stage = Stage::At(at);
            // The leader has an epoch that the consumer has not seen, so the logs differ before its end.
            if self.epochs.last().is_some_and(|(last, _)| *last < epoch) {
                return None;
            }
        }
        self.on_read(leader, at, &[]);
        self.was_at = None;
        (at < was_at).then_some((was_at, at))
    }
}

fn time_of(origin: Origin) -> Option<i64> {
    match origin {
        Origin::Start(Start::TimestampMs(ms)) | Origin::EndAtMs(ms) => Some(ms),
        Origin::Start(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Has read up to `next` from leader 3: epoch 1 from offset 0, and epoch 3 from offset 5.
    fn reader_at(next: u64) -> Position {
        let mut position = Position::new(Some(Start::Offset(0).into()));
        position.on_read(
            LeaderEpoch(3),
            Offset(next),
            &[(LeaderEpoch(1), Offset(0)), (LeaderEpoch(3), Offset(5))],
        );
        position
    }

    /// Answers as leader 4, whose epochs end at these offsets. Returns how far the reader goes back.
    fn meet(position: &mut Position, ends: &[(u32, u64)]) -> Option<(u64, u64)> {
        let mut moved = None;
        while let Some(Need::EpochEnd(asked)) = position.need(LeaderEpoch(4)) {
            let found = ends.iter().rfind(|(epoch, _)| LeaderEpoch(*epoch) <= asked);
            let found = found.map(|&(epoch, end)| EpochEnd { epoch: LeaderEpoch(epoch), end: Offset(end) });
            moved = position.on_epoch_end(LeaderEpoch(4), found);
        }
        moved.map(|(from, to)| (from.0, to.0))
    }

    #[test]
    fn a_reader_goes_back_to_where_a_new_leaders_log_differs() {
        assert_eq!(meet(&mut reader_at(10), &[(1, 5), (3, 12)]), None);
        assert_eq!(meet(&mut reader_at(10), &[(1, 5), (3, 7)]), Some((10, 7)));
        assert_eq!(meet(&mut reader_at(10), &[(1, 4)]), Some((10, 4)));
        assert_eq!(meet(&mut reader_at(7), &[(1, 3), (2, 8)]), Some((7, 3)), "epoch 2 hides the difference");
    }

    #[test]
    fn a_timestamp_in_the_future_does_not_bring_old_records_back() {
        let (leader, mut position) = (LeaderEpoch(1), Position::new(Some(Origin::EndAtMs(1000))));
        let found =
            |offset, timestamp_ms| Some(Located { offset: Offset(offset), timestamp_ms, leader_epoch: None });
        position.on_located(leader, found(9, None), 1010);
        assert_eq!(position.need(leader), Some(Need::Locate(Locate::Timestamp(1000))));
        position.on_located(leader, found(2, Some(5000)), 1010);
        for (base, timestamp_ms) in [(8u64, 1005), (7, 5000)] {
            assert_eq!(position.need(leader), Some(Need::Batch(Offset(base))));
            let mut writer = batch::BatchWriter::default();
            writer.push(timestamp_ms, None, None, &[]);
            let mut bytes = writer.finish_with(batch::Compression::None, None).to_vec();
            bytes[..8].copy_from_slice(&base.to_be_bytes());
            position.on_earlier_batch(
                leader,
                Some(&ReadOut { records: vec![bytes.into()], ..ReadOut::default() }),
            );
        }
        assert_eq!(position.need(leader), Some(Need::Records(Offset(8))));
    }
}
