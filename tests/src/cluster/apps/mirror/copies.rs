//! Reads a copy as a consumer does, and compares it with what its source has written.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use highwater_shards::batch::PATCHED_PREFIX_BYTES;
use highwater_shards::ids::{Offset, PartitionId};
use highwater_shards::mail::{Answer, Locate, Op};
use highwater_shards::transaction::marker::TxnMarker;
use highwater_shards::transaction::{Aborted, Outcome};

use crate::checkers::batches::{header, offsets, records};
use crate::cluster::apps::env::TaskEnv;
use crate::cluster::apps::topics::read;

pub struct CopiedLog {
    /// Without what was written after a promotion.
    pub range: Range<Offset>,
    pub batches: Vec<Bytes>,
    aborted: Vec<Aborted>,
}

impl CopiedLog {
    /// A read that `is_committed` fails while a transaction is open.
    pub async fn read(env: &Rc<TaskEnv>, id: PartitionId, is_committed: bool) -> Result<Self, String> {
        let end = env.high_watermark(id).await?;
        let end = env.image().mirrors.partition(id).end.unwrap_or(end);
        let Answer::Located(Ok(Some(start))) =
            env.ask_leader(id, Op::Locate { current_epoch: None, at: Locate::Earliest }).await
        else {
            return Err(format!("{id} does not tell its start"));
        };
        let (mut this, mut next) =
            (Self { range: start.offset..end, batches: Vec::new(), aborted: Vec::new() }, start.offset);
        while next < end {
            let op = read(next, 1 << 20);
            let answer =
                env.ask_leader(id, if is_committed { Op::Committed(Box::new(op)) } else { op }).await;
            let unread = || format!("the copy {id} cannot be read from {next} to {end}: {answer:?}");
            let Answer::Read(Ok(out)) = &answer else { return Err(unread()) };
            next = offsets(out.records.last().ok_or_else(unread)?).end;
            this.batches.extend(out.records.iter().filter(|batch| offsets(batch).start < end).cloned());
            this.aborted.extend(&out.aborted);
        }
        Ok(this)
    }

    /// Whether each batch is the one of `history` at its offset, or with compaction a part of it.
    pub fn is_of(&self, history: &[Bytes], is_compacted: bool) -> bool {
        let are_whole = self.batches.windows(2).all(|pair| offsets(&pair[0]).end == offsets(&pair[1]).start);
        (are_whole || is_compacted)
            && self.batches.iter().all(|ours| {
                match history.binary_search_by_key(&offsets(ours).start, |batch| offsets(batch).start) {
                    _ if is_compacted && header(ours).records == 0 => true,
                    // It may stand for a marker that the source has removed.
                    _ if is_compacted && outcome(ours) == Some(Outcome::Abort) => true,
                    Ok(at) if is_compacted => records(ours).all(|one| {
                        records(&history[at])
                            .nth(one.offset_delta as usize)
                            .is_some_and(|it| (it.key, it.value) == (one.key, one.value))
                    }),
                    Ok(at) => ours[PATCHED_PREFIX_BYTES..] == history[at][PATCHED_PREFIX_BYTES..],
                    Err(_) => false,
                }
            })
    }

    /// Returns a batch that the copy commits, and `history` does not.
    pub fn wrongly_committed(&self, history: &[Bytes]) -> Option<Offset> {
        let bases = |batches| committed(batches).into_iter().map(|batch| offsets(batch).start);
        let right = BTreeSet::from_iter(bases(history));
        bases(&self.batches).find(|base| !right.contains(base))
    }

    /// Returns a batch that a `read_committed` consumer takes although no copied marker commits it, or the reverse.
    pub fn misjudged(&self) -> Option<Offset> {
        let (mut markers, mut found) = (BTreeMap::new(), None);
        let of = |batch: &Bytes| header(batch).transactional().map(|producer| producer.id);
        for (at, batch) in self.batches.iter().enumerate().rev() {
            let (Some(id), base) = (of(batch), offsets(batch).start) else { continue };
            if let Some(marker) = TxnMarker::parse(&header(batch), batch) {
                markers.insert(id, marker.outcome);
                continue;
            }
            let earlier = self.batches[..at]
                .iter()
                .rfind(|it| of(it) == Some(id) && header(it).attributes.is_control());
            let begun = earlier.map_or(Offset::ZERO, |marker| offsets(marker).end)..=base;
            let is_hidden =
                self.aborted.iter().any(|aborted| aborted.producer == id && begun.contains(&aborted.first));
            found = found.or((is_hidden == (markers.get(&id) == Some(&Outcome::Commit))).then_some(base));
        }
        found
    }
}

fn outcome(batch: &[u8]) -> Option<Outcome> {
    TxnMarker::parse(&header(batch), batch).map(|marker| marker.outcome)
}

/// Returns the batches with records that are in no transaction, or that a marker among these commits.
pub fn committed(batches: &[Bytes]) -> Vec<&Bytes> {
    let (mut outcomes, mut found) = (BTreeMap::new(), Vec::new());
    for batch in batches.iter().rev().filter(|batch| header(batch).records > 0) {
        let producer = header(batch).transactional().map(|producer| producer.id);
        match outcome(batch) {
            Some(outcome) => _ = outcomes.insert(producer, outcome),
            None if producer.is_none() || outcomes.get(&producer) == Some(&Outcome::Commit) => {
                found.push(batch)
            }
            None => {}
        }
    }
    found.reverse();
    found
}

/// Returns the keys that have a committed value at the end of these batches.
pub fn table(batches: &[Bytes]) -> BTreeMap<Option<&[u8]>, Option<&[u8]>> {
    let mut table = BTreeMap::new();
    table.extend(
        committed(batches)
            .into_iter()
            .flat_map(|batch| records(batch))
            .map(|record| (record.key, record.value)),
    );
    table.retain(|_, value| value.is_some());
    table
}
