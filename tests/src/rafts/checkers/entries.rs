//! Log matching: if two entries have the same term and index, they are the same
//! entry, and the entries before them are the same too. This holds across all logs.

use std::collections::BTreeMap;

use highwater::raft::types::{LogEntry, LogId, Payload};
use xxhash_rust::xxh3::xxh3_64;

use crate::checkers::{CheckResult, broken};

#[derive(Debug, Default)]
pub struct LogMatchingChecker(BTreeMap<(u64, u64), ObservedEntry>);

#[derive(Debug)]
struct ObservedEntry {
    content: u64,
    /// The term of the preceding log entry, or `None` if not yet known.
    before: Option<u64>,
}

impl LogMatchingChecker {
    pub fn on_entry(&mut self, before: Option<LogId>, entry: &LogEntry) -> CheckResult {
        let id = entry.log_id;
        let (term, index) = (id.leader_id.term, id.index);
        let (content, before) = (content(entry), before.map(|before| before.leader_id.term));
        let known = self.0.entry((term, index)).or_insert(ObservedEntry { content, before });
        if known.content != content {
            let what = format!("entry {index} of term {term} is not the same everywhere");
            return Err(broken("log matching", what));
        }
        match (known.before, before) {
            (Some(one), Some(other)) if one != other => {
                let what =
                    format!("entry {index} of term {term} follows one of term {one} and one of term {other}");
                Err(broken("log matching", what))
            }
            (None, Some(_)) => {
                known.before = before;
                Ok(())
            }
            _ => Ok(()),
        }
    }

    pub fn count(&self) -> u64 {
        self.0.len() as u64
    }
}

/// Returns a hash of an entry's content.
pub(super) fn content(entry: &LogEntry) -> u64 {
    match payload(entry) {
        Some(Payload::Entry { tag, body }) => xxh3_64(format!("{tag:?} {body:?}").as_bytes()),
        Some(Payload::Probe(bytes)) => xxh3_64(bytes) ^ 1,
        None => xxh3_64(entry.payload.to_string().as_bytes()),
    }
}

fn payload(entry: &LogEntry) -> Option<&Payload> {
    match &entry.payload {
        highwater::raft::types::EntryPayload::Normal(payload) => Some(payload),
        _ => None,
    }
}
