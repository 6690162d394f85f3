//! The clients of one partition, with the answers that they may still ask for again.
//!
//! The limits are the same on every replica, since they decide which calls are applied.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::wire::{CallGroupHeader, CallerSessionId, ServiceResponse};

const SESSIONS_MAX: usize = 4096;
const ANSWER_BYTES_MAX: usize = 16 << 20;
/// A session ends after this much of the log's time without a call.
pub(crate) const IDLE_MS_MAX: i64 = 600_000;
/// The most groups of calls that a client has in flight.
pub(crate) const WINDOW: usize = 8;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct CallerSessions {
    by_id: BTreeMap<CallerSessionId, CallerSession>,
    /// The log's time and the session, by the offset of its last entry.
    by_use: BTreeMap<u64, (i64, CallerSessionId)>,
    answer_bytes: usize,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct CallerSession {
    used_at: u64,
    /// The number of the next group.
    next: u64,
    /// The responses to the groups just before it.
    responses: VecDeque<Bytes>,
}

impl CallerSessions {
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    pub fn is_consistent(&self) -> bool {
        let responses = self.by_id.values().flat_map(|session| &session.responses);
        self.answer_bytes == responses.map(Bytes::len).sum::<usize>()
            && self.by_use.iter().all(|(at, (_, id))| self.by_id.get(id).is_some_and(|of| of.used_at == *at))
    }

    pub fn open(&mut self, id: CallerSessionId, time_ms: i64) {
        self.by_id.insert(id, CallerSession { used_at: id.offset, ..CallerSession::default() });
        self.by_use.insert(id.offset, (time_ms, id));
    }

    /// Returns the response to a group that must not be applied.
    pub fn refusal(&self, calls: &CallGroupHeader) -> Option<Bytes> {
        let Some(session) = self.by_id.get(&calls.session) else {
            return Some(ServiceResponse::Evicted.encode());
        };
        let kept = match session.next.checked_sub(calls.number) {
            Some(0) => return None,
            Some(age) => session.responses.iter().rev().nth(age as usize - 1).cloned(),
            None => None,
        };
        let kept = kept.filter(|response| !response.is_empty());
        Some(kept.unwrap_or_else(|| ServiceResponse::Again("earlier calls have not arrived".into()).encode()))
    }

    /// After a [`ServiceResponse::Part`], the numbers of all groups that may be on their way are used up.
    pub fn on_applied(&mut self, calls: &CallGroupHeader, offset: u64, time_ms: i64, response: Bytes) {
        let session = self.by_id.get_mut(&calls.session).expect("it was not refused");
        self.by_use.remove(&std::mem::replace(&mut session.used_at, offset));
        self.by_use.insert(offset, (time_ms, calls.session));
        let voided = if ServiceResponse::is_part(&response) { WINDOW - 1 } else { 0 };
        session.next += 1 + voided as u64;
        self.answer_bytes += response.len();
        session.responses.push_back(response);
        session.responses.extend(std::iter::repeat_n(Bytes::new(), voided));
        let wanted = session.next.saturating_sub(calls.answered_below).min((WINDOW + voided) as u64) as usize;
        let surplus = session.responses.len().saturating_sub(wanted);
        self.answer_bytes -= session.responses.drain(..surplus).map(|old| old.len()).sum::<usize>();
    }

    /// Ends the sessions that were used longest ago, until all limits hold.
    pub fn evict(&mut self, time_ms: i64) {
        while let Some(oldest) = self.by_use.first_entry()
            && (self.by_id.len() > SESSIONS_MAX
                || self.answer_bytes > ANSWER_BYTES_MAX
                || time_ms.saturating_sub(oldest.get().0) > IDLE_MS_MAX)
        {
            let session = self.by_id.remove(&oldest.remove().1).expect("both maps have each session");
            self.answer_bytes -= session.responses.iter().map(Bytes::len).sum::<usize>();
        }
    }
}
