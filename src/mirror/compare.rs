//! Compares what `read_committed` consumers get of a partition and of its copy.
//!
//! Both sides are read in step. In a plain topic, a record that only one side has is a difference. In a compacted one,
//! each side removes records at its own time, so such a record only makes its key a *suspect*. A *round* collects as many
//! suspects as the memory holds, and then looks up their last values on both sides.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::slice::from_ref;

use highwater_shards::ids::Offset;

use crate::offsets::{Bound, Place, bounds};
use crate::reader::{Fetches, Reader, Record};
use crate::{Result, World};

/// A comparison ends when it has found so many.
pub const DIFFERENCES_MAX: usize = 5;
/// The memory of a suspect, without its key.
const SUSPECT_BYTES: usize = 128;
const SUSPECTS_MIN: usize = 8;

/// By key, the offset of the last value in the copy and at the source. A deleted key has none.
type Suspects = BTreeMap<Box<[u8]>, [Option<Offset>; 2]>;

/// How far a comparison has come. It outlasts errors and changes of leaders.
#[derive(Default)]
pub struct Cursor {
    /// The records before this offset are done with.
    pub compared: Cell<Offset>,
    /// `compared <= read`.
    pub read: Cell<Offset>,
}

pub struct Comparison<'a, W> {
    pub fetches: Fetches<'a, W>,
    /// The copy and its source.
    pub sides: [Place; 2],
    /// Whether only the last value of each key counts.
    pub is_by_key: bool,
}

/// Both sides, offset by offset.
struct Pairs<'a, W> {
    readers: [Reader<'a, W>; 2],
    heads: [Option<Record>; 2],
    is_over: [bool; 2],
}

impl<W: World> Pairs<'_, W> {
    async fn next(&mut self) -> Result<Option<(Offset, [Option<Record>; 2])>> {
        for ((reader, head), is_over) in self.readers.iter_mut().zip(&mut self.heads).zip(&mut self.is_over) {
            if head.is_none() && !*is_over {
                *head = reader.next().await?;
                *is_over = head.is_none();
            }
        }
        let least = self.heads.iter().flatten().map(|head| head.offset).min();
        Ok(least.map(|least| {
            (least, self.heads.each_mut().map(|head| head.take_if(|head| head.offset == least)))
        }))
    }
}

impl<W: World> Comparison<'_, W> {
    async fn bounds(&self, bound: Bound) -> Result<[Offset; 2]> {
        let mut both = [Offset::ZERO; 2];
        for (place, offset) in self.sides.iter().zip(&mut both) {
            *offset = bounds(&self.fetches.node.world, from_ref(place), bound).await.remove(0)?;
        }
        Ok(both)
    }

    async fn later_start(&self) -> Result<Offset> {
        self.bounds(Bound::Start).await.map(|[ours, theirs]| ours.max(theirs))
    }

    /// Returns the offset up to which both sides are stable. The inner error is a difference.
    pub async fn stable_end(&self) -> Result<Result<Offset>> {
        let [_, theirs] = self.bounds(Bound::LastStable).await?;
        // The markers of all transactions before `theirs` lie below the source's end.
        let [our_end, their_end] = self.bounds(Bound::HighWatermark).await?;
        let [ours, _] = self.bounds(Bound::LastStable).await?;
        if our_end >= their_end && ours < theirs && self.later_start().await? <= ours {
            return Ok(Err(format!(
                "the transaction at offset {ours} of {} has ended only at the source",
                self.sides[0]
            )));
        }
        Ok(Ok(ours.min(theirs)))
    }

    fn pairs(&self, Range { start, end }: Range<Offset>) -> Pairs<'_, W> {
        let readers = self.sides.each_ref().map(|place| Reader::new(&self.fetches, place, start, Some(end)));
        Pairs { readers, heads: [None, None], is_over: [false; 2] }
    }

    /// Moves the cursor towards `end`, unless it finds differences. It returns the first of those.
    pub async fn round(&self, cursor: &Cursor, end: Offset) -> Result<Vec<String>> {
        let start = self.later_start().await?.max(cursor.compared.get()).min(end);
        let (place, bytes_max) = (&self.sides[0], self.fetches.node.settings.memory_bytes / 4);
        let (mut pairs, mut differences) = (self.pairs(start..end), Vec::new());
        let (mut suspects, mut bytes, mut reached) = (Suspects::new(), 0, end);
        while let Some((offset, pair)) = pairs.next().await? {
            cursor.read.update(|read| read.max(offset));
            if suspects.is_empty() && differences.is_empty() {
                cursor.compared.update(|compared| compared.max(offset));
            }
            if bytes > bytes_max && suspects.len() >= SUSPECTS_MIN {
                reached = offset;
                break;
            }
            let what = match &pair {
                [Some(ours), Some(theirs)] if ours == theirs => {
                    if let Some((key, _)) = ours.key.as_ref().and_then(|key| suspects.remove_entry(&**key)) {
                        bytes -= SUSPECT_BYTES + key.len();
                    }
                    continue;
                }
                [Some(one), None] | [None, Some(one)] if self.is_by_key && !one.is_opaque => {
                    // Kafka's compaction removes records without a key.
                    if let Some(key) = one.key.as_deref().filter(|key| !suspects.contains_key(*key)) {
                        suspects.insert(key.into(), [None; 2]);
                        bytes += SUSPECT_BYTES + key.len();
                    }
                    continue;
                }
                [Some(_), Some(_)] => "differs from the source's",
                [Some(_), None] => "is in the copy, but aborted or missing at the source",
                [None, _] => "is aborted or missing in the copy",
            };
            differences.push(format!("the record at offset {offset} of {place} {what}"));
            if differences.len() == DIFFERENCES_MAX {
                break;
            }
        }
        drop(pairs);
        if differences.is_empty() && !suspects.is_empty() {
            differences = self.judge(suspects, end).await?;
        }
        if differences.is_empty() {
            cursor.compared.update(|compared| compared.max(reached));
        }
        Ok(differences)
    }

    async fn judge(&self, mut suspects: Suspects, end: Offset) -> Result<Vec<String>> {
        let mut pairs = self.pairs(self.later_start().await?..end);
        while let Some((offset, pair)) = pairs.next().await? {
            for (side, record) in
                pair.iter().enumerate().filter_map(|(side, record)| Some((side, record.as_ref()?)))
            {
                if let Some(last) = record.key.as_deref().and_then(|key| suspects.get_mut(key)) {
                    last[side] = record.value.as_ref().map(|_| offset);
                }
            }
        }
        drop(pairs);
        suspects.retain(|_, [ours, theirs]| ours != theirs);
        // A key that was written again may have lost its earlier records on either side. The copy is read last, because a
        // tombstone may be copied and then expire at the source meanwhile.
        for place in self.sides.iter().rev() {
            let mut rest = Reader::new(&self.fetches, place, end.max(self.later_start().await?), None);
            while !suspects.is_empty()
                && let Some(record) = rest.next().await?
            {
                record.key.and_then(|key| suspects.remove(&*key));
            }
        }
        let (mut left, mut differences) = (Vec::from_iter(suspects.into_values()), Vec::new());
        left.sort_unstable_by_key(|last| last.iter().flatten().min().copied());
        for last in left {
            differences.extend(self.confirm(last).await?);
            if differences.len() == DIFFERENCES_MAX {
                break;
            }
        }
        Ok(differences)
    }

    /// A value may have gone together with its tombstone since it was read.
    async fn confirm(&self, mut last: [Option<Offset>; 2]) -> Result<Option<String>> {
        let start = self.later_start().await?;
        for (place, last) in self.sides.iter().zip(&mut last) {
            let Some(offset) = last.take().filter(|offset| start <= *offset) else { continue };
            let found = Reader::new(&self.fetches, place, offset, Some(offset.plus(1))).next().await?;
            *last = found.map(|_| offset);
        }
        let ([ours, theirs], place) = (last, &self.sides[0]);
        Ok(match (ours, theirs) {
            (None, None) => None,
            (Some(ours), None) => Some(format!(
                "the key at offset {ours} of {place} has a value in the copy, and none at the source"
            )),
            (None, Some(theirs)) => Some(format!(
                "the key at offset {theirs} of {place} has a value at the source, and none in the copy"
            )),
            (Some(ours), Some(theirs)) => Some(format!(
                "a key of {place} has its last value at offset {ours} in the copy, and at {theirs} at the source"
            )),
        })
    }
}
