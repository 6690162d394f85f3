//! Checks the logs of a shard after recovery:
//!
//! - Every flushed entry survives.
//! - The surviving entries form a prefix of the journal, which all logs share.
//! - Truncated or deleted data does not reappear.
//! - The checkpoint and the replayed entries together cover each log's whole history, without gaps or duplicates.

use std::collections::BTreeSet;

use highwater_shards::ids::Offset;
use highwater_shards::log::storage::{RecoverySource, Storage};

use crate::checkers::{Violation, broken};
use crate::logs::world::LogWorldPartition;

pub const NAME: &str = "recovery";

/// Returns the positions at which the journal may have ended after the crash.
/// A position qualifies only if the entries up to that position yield every log's recovered start and end offsets.
pub fn cuts(
    partitions: &[LogWorldPartition],
    storage: &Storage,
    start: RecoverySource,
    is_known: bool,
    flushed: u64,
    before: Option<&[u64]>,
) -> Result<Vec<u64>, Violation> {
    let all: BTreeSet<u64> = match before {
        Some(before) => before.iter().copied().collect(),
        None => partitions.iter().flat_map(|p| p.history.markers()).chain([flushed]).collect(),
    };
    let fits = |p: &LogWorldPartition, cut: u64| fit(p, storage, start, is_known, cut);
    let cuts: Vec<u64> =
        all.iter().copied().filter(|&cut| partitions.iter().all(|p| fits(p, cut).is_ok())).collect();
    if !cuts.is_empty() {
        return Ok(cuts);
    }
    for p in partitions {
        if all.iter().all(|&cut| fits(p, cut).is_err()) {
            let why: Vec<String> = all
                .iter()
                .map(|&cut| format!("cut at {cut}: {}", fits(p, cut).expect_err("none fits")))
                .collect();
            return Err(broken(NAME, format!("{} (flushed to {flushed}): {}", p.id, why.join("; "))));
        }
    }
    let each = partitions.iter().map(|p| {
        let fitting: Vec<u64> = all.iter().copied().filter(|&cut| fits(p, cut).is_ok()).collect();
        format!("{}: {fitting:?}", p.id)
    });
    let each: Vec<String> = each.collect();
    Err(broken(NAME, format!("the logs are not cut at one place: {}", each.join(", "))))
}

fn fit(
    p: &LogWorldPartition,
    storage: &Storage,
    start: RecoverySource,
    is_known: bool,
    cut: u64,
) -> Result<(), String> {
    let slot = storage.slot(p.id);
    let o = p.history.outline(cut, slot.is_none());
    let retained = p.history.open_starts(o.drops);
    let starts: Vec<u64> = retained.map(|r| r.max(o.start)).chain([o.start]).collect();
    let most = starts.iter().copied().max().expect("one is there");
    // A crash may have come after the logs were rebuilt, and before they were compared with the model.
    let is_rebuilt = start == RecoverySource::Rebuilt || p.may_start_behind;
    let Some(slot) = slot else {
        // Without a checkpoint, only its files tell that a log exists. A log without files
        // may have lost all its records to retention. The model does not know the journal
        // marker of that, but files are only removed once the new log start is durable.
        let is_empty = o.end == 0 || is_rebuilt && most >= o.end;
        return if is_empty { Ok(()) } else { Err(format!("{o:?} is expected, nothing is there")) };
    };
    let (found, end) = (storage.start(slot), storage.end(slot));
    let (Some(Offset(found)), Some(Offset(end))) = (found, end) else {
        return Err("a log that is listed has no start or no end".into());
    };
    if is_rebuilt && most >= o.end && end == 0 {
        return Ok(());
    }
    if end != o.end {
        return Err(format!("{o:?} is expected, the log is {found}..{end}"));
    }
    // Without a checkpoint, deleted records may come back, since only the journal tells
    // of their deletion. Nor does anything tell of batches that compaction removed as a
    // whole. Whether they may be gone is checked when the log is read.
    let is_right = if is_rebuilt { found <= most || p.rules.compacted } else { starts.contains(&found) };
    if !is_right {
        return Err(format!("{o:?} or a start of {starts:?} is expected, the log is {found}..{end}"));
    }
    let heard = p.heard.known;
    if is_known && heard != o.known {
        return Err(format!("{o:?} is expected, noted and replayed was {heard:?}"));
    }
    let flushed = storage.flushed_end(slot);
    if flushed != Some(Offset(end)) {
        return Err(format!("the log ends at {end}, and after recovery is flushed up to {flushed:?}"));
    }
    Ok(())
}
