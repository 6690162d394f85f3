//! Checks that a read returns the batches appended at the requested offsets: whole, in order, and byte for byte.
//! A read must not return a batch that was truncated or deleted before the read was requested.

use std::rc::Rc;

use bytes::Bytes;

use super::compaction;
use crate::checkers::{CheckResult, broken};
use crate::logs::batches;
use crate::logs::model::{ModelBatch, ModelState};
use crate::logs::world::LogWorldPartition;

pub const NAME: &str = "log content";

/// The parameters of a read, and the state of the log when it was requested.
#[derive(Clone, Copy, Debug)]
pub struct IssuedRead {
    pub from: u64,
    pub below: u64,
    pub bytes_max: usize,
    pub first_whole: bool,
    /// Value of [`LogWorldPartition::changes`] when the read was requested.
    pub changes: u64,
}

/// Checks the result of a read.
pub fn check(p: &LogWorldPartition, asked: &IssuedRead, read: &[Bytes], wall_ms: i64) -> CheckResult {
    let fail = |what: String| Err(broken(NAME, format!("{}: {asked:?}: {what}", p.id)));
    let total: usize = read.iter().map(Bytes::len).sum();
    if total > asked.bytes_max && !(read.len() == 1 && asked.first_whole) {
        return fail(format!("{} batches of {total} bytes are more than were asked for", read.len()));
    }
    if p.changes != asked.changes {
        return check_loosely(p, asked, read);
    }
    let state = &p.history.now;
    if p.rules.compacted {
        return match compaction::check(p, asked.from, asked.below, read, false, wall_ms) {
            Ok(()) => Ok(()),
            Err(what) => fail(what),
        };
    }
    let first = state.find(asked.from);
    if read.is_empty() {
        return match state.batches.get(first) {
            Some(b) if b.end <= asked.below && (asked.first_whole || b.bytes.len() <= asked.bytes_max) => {
                fail(format!("nothing was read, though a batch is at {}..{}", b.base, b.end))
            }
            _ => Ok(()),
        };
    }
    match same(state, first, read) {
        Ok(end) if end <= asked.below => Ok(()),
        Ok(end) => fail(format!("it read up to {end}")),
        Err(what) => fail(what),
    }
}

/// Checks that `read` is a prefix of `state.batches[first..]`. Returns the end offset of the last batch in `read`.
pub fn same(state: &ModelState, first: usize, read: &[Bytes]) -> Result<u64, String> {
    let mut end = 0;
    for (i, bytes) in read.iter().enumerate() {
        let Some(b) = state.batches.get(first + i) else {
            return Err(format!("batch {i} of the answer lies behind the log's end: {}", describe(bytes)));
        };
        if b.bytes != *bytes {
            return Err(format!("{}..{} was appended, {} was read", b.base, b.end, describe(bytes)));
        }
        end = b.end;
    }
    Ok(end)
}

/// Checks a read during which the log changed. The batches must be consecutive.
/// Each batch must have been in the log at some time since the read was requested.
fn check_loosely(p: &LogWorldPartition, asked: &IssuedRead, read: &[Bytes]) -> CheckResult {
    let fail = |what: String| Err(broken(NAME, format!("{}: {asked:?}, changed since: {what}", p.id)));
    let mut next = None;
    for bytes in read {
        let header = match batches::parse(bytes) {
            Ok(header) => header,
            Err(what) => return fail(what.to_owned()),
        };
        if next.is_none() && header.end <= asked.from {
            return fail(format!("the first batch ends at {}", header.end));
        }
        if next.is_some_and(|n| header.base < n || !p.rules.compacted && header.base != n) {
            return fail(format!("the batch at {} does not follow the one before", header.base));
        }
        next = Some(header.end);
        if p.rules.compacted {
            continue;
        }
        let is_it = |b: &Rc<ModelBatch>| b.base == header.base && b.bytes == *bytes;
        let live = p.history.now.batches.iter().any(is_it);
        let lately = p.removed.iter().any(|(changes, b)| *changes > asked.changes && is_it(b));
        if !live && !lately {
            return fail(format!("{} was not there since the read was asked for", describe(bytes)));
        }
    }
    Ok(())
}

/// Describes a batch by its header.
pub fn describe(bytes: &[u8]) -> String {
    match batches::parse(bytes) {
        Ok(h) => format!("{}..{} of epoch {} with {} bytes", h.base, h.end, h.epoch, h.len),
        Err(what) => format!("{} bytes, which are no good batch: {what}", bytes.len()),
    }
}

/// Checks the result of a search by timestamp. `found` must be the first batch that has a record at or after
/// `timestamp_ms`. Only batches whose records all lie below offset `asked.below` count.
pub fn check_found(
    p: &LogWorldPartition,
    timestamp_ms: i64,
    asked: &IssuedRead,
    found: Option<&Bytes>,
) -> CheckResult {
    let fail = |what: String| Err(broken(NAME, format!("{}: from {timestamp_ms} ms on: {what}", p.id)));
    if let Some(bytes) = found {
        match batches::parse(bytes) {
            Ok(h) if h.end > asked.below => return fail(format!("{} ends too late", describe(bytes))),
            Ok(h) if h.max_ms < timestamp_ms => return fail(format!("{} is older", describe(bytes))),
            Ok(_) => {}
            Err(what) => return fail(what.to_owned()),
        }
    }
    if p.changes != asked.changes || p.rules.compacted {
        return Ok(());
    }
    let state = &p.history.now;
    let wanted = state.batches.iter().find(|b| b.max_ms >= timestamp_ms && b.end <= asked.below);
    match (wanted, found) {
        (None, None) => Ok(()),
        (Some(b), Some(bytes)) if b.bytes == *bytes => Ok(()),
        (wanted, found) => {
            let wanted = wanted.map(|b| (b.base, b.end, b.max_ms));
            fail(format!("{wanted:?} is the first, found was {:?}", found.map(|b| describe(b))))
        }
    }
}
