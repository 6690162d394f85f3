//! A client's calls or queries to one partition, from when they are made until they are answered.
//!
//! What is made while earlier groups are in flight forms the next group. After any failure, all groups without an answer
//! are sent again in order, under their numbers.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use highwater_shards::time::Instant;

use crate::sessions::{IDLE_MS_MAX, WINDOW};
use crate::wire::{
    CallGroupHeader, CallerOrigin, CallerSessionId, FULL_BYTES, ITEMS_MAX, ItemIter, NoAnswerReason,
    RequestItems, ServiceRequest, ServiceResponse, TypeSizes, UNKNOWN_REQUEST,
};

// The names that released versions have for these types.
#[doc(hidden)]
pub use self::{
    CallGroupError as Failed, CallGroupErrorKind as Why, CallMode as Mode, PartitionCaller as Caller,
};

/// A group that is not full waits while so many are in flight.
const EAGER_IN_FLIGHT_MAX: usize = 2;
const BACKOFF_MIN: Duration = Duration::from_millis(1);
const BACKOFF_MAX: Duration = Duration::from_millis(50);
/// How long a request may go without any response before it is repeated.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// A client gives its session up well before the partition does. It could not tell an eviction from a lost answer.
const SESSION_IDLE_TIMEOUT: Duration = Duration::from_millis(IDLE_MS_MAX as u64 / 2);
/// Stands for the number of a group in the token of [`ServiceRequest::Open`].
const OPENING: u32 = (1 << 16) - 1;
/// With this, a token has 44 bits.
const ROUNDS: u32 = 1 << 28;

/// What a [`PartitionCaller`] sends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CallMode {
    /// Commands.
    Calls,
    /// Linearizable queries.
    Queries,
    /// Queries that any replica answers.
    Stale,
}

/// Why a group has no answers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CallGroupError {
    /// What has happened.
    pub why: CallGroupErrorKind,
    /// The same in words.
    pub words: String,
    /// Whether its commands may take effect all the same.
    pub is_doubtful: bool,
    /// The answers to its first items, which have not failed.
    pub answered: Bytes,
}

/// The kinds of [`CallGroupError`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[expect(missing_docs, reason = "as in `Response`")]
pub enum CallGroupErrorKind {
    TimedOut,
    Evicted,
    Refused,
    Stopped,
}

impl NoAnswerReason {
    /// Returns the failure of the one command or query that has this in place of an answer.
    pub fn failed(self) -> CallGroupError {
        let (words, is_doubtful) = match self {
            Self::Unreadable => {
                ("the service cannot read this, or has not reached the version that knows it", false)
            }
            Self::Skipped => ("an operator has skipped the command", false),
            Self::Panicked => ("the query panicked; the node's log says where", false),
            Self::TooLarge => (
                "an answer may have 8 MiB, which calls share below feature level 12; this one is left out",
                true,
            ),
        };
        CallGroupError {
            why: CallGroupErrorKind::Refused,
            words: words.into(),
            is_doubtful,
            answered: Bytes::new(),
        }
    }
}

struct CallGroup<T> {
    ticket: T,
    items: Vec<u8>,
    count: usize,
    since: Instant,
    sends: u32,
    /// The answers of this round, and whether they are only a part.
    answers: Option<(Bytes, bool)>,
    /// The answers to what has been taken out of `items`.
    parts: Vec<u8>,
}

impl<T> CallGroup<T> {
    fn is_full(&self) -> bool {
        self.count == ITEMS_MAX || self.items.len() >= FULL_BYTES
    }
}

/// `T` is what the driver needs to tell a group's callers of its end.
pub struct PartitionCaller<T> {
    mode: CallMode,
    sizes: Option<TypeSizes>,
    /// Whether the node of this round has a release without [`ServiceRequest::Typed`].
    is_node_older: bool,
    origin: Option<CallerOrigin>,
    nonce: u64,
    timeout: Duration,
    session: Option<CallerSessionId>,
    is_opening: bool,
    /// The groups without an end, and the number of the first.
    groups: VecDeque<CallGroup<T>>,
    number: u64,
    /// How many of them were sent in this round. Responses to earlier rounds are ignored.
    sent: usize,
    round: u32,
    backoff_until: Option<Instant>,
    backoff: Duration,
    heard: Instant,
    last_error: String,
    bytes: usize,
    /// An earlier group's buffer.
    spare: Vec<u8>,
    ended: VecDeque<(T, Result<Bytes, CallGroupError>)>,
}

impl<T> PartitionCaller<T> {
    /// `nonce` must be random. A group fails if it has no answers after `timeout`.
    pub fn new(mode: CallMode, nonce: u64, timeout: Duration) -> Self {
        Self {
            mode,
            sizes: None,
            is_node_older: false,
            origin: None,
            nonce,
            timeout,
            session: None,
            is_opening: false,
            groups: VecDeque::new(),
            number: 0,
            sent: 0,
            round: 0,
            backoff_until: None,
            backoff: BACKOFF_MIN,
            heard: Instant::ZERO,
            last_error: String::new(),
            bytes: 0,
            spare: Vec::new(),
            ended: VecDeque::new(),
        }
    }

    /// Has the service check the caller's types, and answer large groups in parts.
    #[must_use]
    pub fn typed(self, sizes: TypeSizes) -> Self {
        Self { sizes: Some(sizes), ..self }
    }

    /// Has its sessions begin behind the addresses of the node's earlier incarnations. Set this only at
    /// `FeatureLevel::ADDRESS_OWNERS`.
    pub fn set_origin(&mut self, origin: Option<CallerOrigin>) {
        self.origin = origin;
    }

    /// Returns the size of all that is not answered.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether all is answered.
    pub fn is_idle(&self) -> bool {
        self.groups.is_empty()
    }

    /// Adds a command or query. Returns its group's ticket, and its position there. `begin` is called for a new group,
    /// and returns the time and a ticket. [`Self::poll_request`] may have something new if the position is 0.
    pub fn push(&mut self, item: &[u8], begin: impl FnOnce() -> (Instant, T)) -> (&T, usize) {
        self.push_with((item, false), |_| true, begin)
    }

    /// Like [`Self::push`], for an item that may be marked. It joins only a group whose ticket `suits`.
    pub fn push_with(
        &mut self,
        (item, is_marked): (&[u8], bool),
        suits: impl FnOnce(&T) -> bool,
        begin: impl FnOnce() -> (Instant, T),
    ) -> (&T, usize) {
        if self.groups.back().is_none_or(|last| last.sends > 0 || last.is_full() || !suits(&last.ticket)) {
            let (now, ticket) = begin();
            if self.groups.is_empty()
                && now.since(std::mem::replace(&mut self.heard, now)) > SESSION_IDLE_TIMEOUT
            {
                self.forget_session();
            }
            let items = std::mem::take(&mut self.spare);
            self.groups.push_back(CallGroup {
                ticket,
                items,
                count: 0,
                since: now,
                sends: 0,
                answers: None,
                parts: Vec::new(),
            });
        }
        let group = self.groups.back_mut().expect("there is one now");
        let before = group.items.len();
        RequestItems::put(&mut group.items, item, is_marked);
        self.bytes += group.items.len() - before;
        group.count += 1;
        (&group.ticket, group.count - 1)
    }

    /// Returns the ticket of the next group to send, if further calls can still join it.
    pub fn open_group(&self) -> Option<&T> {
        let next = self.groups.get(self.sent)?;
        (next.sends == 0 && !next.is_full()).then_some(&next.ticket)
    }

    /// Returns the ticket of the next group to send.
    pub fn next_group(&self) -> Option<&T> {
        self.groups.get(self.sent).map(|group| &group.ticket)
    }

    /// Returns the ticket of the group that will end last.
    pub fn newest_group(&self) -> Option<&T> {
        self.groups.back().map(|group| &group.ticket)
    }

    /// Returns the ticket of the oldest group, and whether it has the only call that is not answered.
    pub fn oldest_group(&self) -> Option<(&T, bool)> {
        self.groups.front().map(|group| (&group.ticket, group.count == 1 && self.groups.len() == 1))
    }

    /// Returns the next request for the partition's leader, with a token of 44 bits for [`Self::on_response`].
    pub fn poll_request(&mut self) -> Option<(u64, Bytes)> {
        let token = |number: u32| u64::from(self.round) << 16 | u64::from(number);
        // A further part would void all that is sent behind its group.
        let is_in_parts = !self.groups.front()?.parts.is_empty();
        if self.backoff_until.is_some() || (is_in_parts && self.sent > 0) {
            return None;
        }
        let sizes = self.sizes.filter(|_| !self.is_node_older);
        let calls = |session| CallGroupHeader {
            session,
            number: self.number + self.sent as u64,
            answered_below: self.number,
        };
        let request = match (self.mode, self.session) {
            (CallMode::Calls, Some(session)) => ServiceRequest::Calls(calls(session)),
            (CallMode::Calls, None) if std::mem::replace(&mut self.is_opening, true) => return None,
            (CallMode::Calls, None) => {
                let open = match self.origin {
                    Some(origin) => ServiceRequest::OpenFrom(self.nonce, origin),
                    None => ServiceRequest::Open(self.nonce),
                };
                return Some((token(OPENING), open.encode_typed(sizes, &[])));
            }
            (mode, _) => ServiceRequest::Queries { is_stale: mode == CallMode::Stale },
        };
        let group = self.groups.get_mut(self.sent)?;
        if self.sent >= if group.is_full() || group.sends > 0 { WINDOW } else { EAGER_IN_FLIGHT_MAX } {
            return None;
        }
        group.sends += 1;
        self.sent += 1;
        let number = (self.number + self.sent as u64 - 1) % u64::from(OPENING);
        Some((token(number as u32), request.encode_typed(sizes, &group.items)))
    }

    /// Handles a response. A driver that cannot deliver a request makes up a [`ServiceResponse::Again`].
    pub fn on_response(&mut self, now: Instant, token: u64, (response, items): (ServiceResponse, Bytes)) {
        if (token >> 16) as u32 != self.round {
            return;
        }
        self.heard = now;
        let opening = u64::from(OPENING);
        let position = ((u64::from(token as u16) + opening - self.number % opening) % opening) as usize;
        match response {
            ServiceResponse::Opened(session) => (self.session, self.is_opening) = (Some(session), false),
            ServiceResponse::Done | ServiceResponse::Part if position < self.sent => {
                self.groups[position].answers = Some((items, response == ServiceResponse::Part));
                while let Some((answers, is_part)) = self.groups.front_mut().and_then(|first| first.answers.take()) {
                    if is_part {
                        self.on_part(&answers);
                        break;
                    }
                    self.end_first(Ok(answers));
                    (self.number, self.sent) = (self.number + 1, self.sent - 1);
                }
                self.backoff = BACKOFF_MIN;
                self.last_error.clear();
            }
            // The first group was not applied, so no later one was.
            ServiceResponse::Evicted if position == 0 && self.groups.front().is_some_and(|first| first.sends == 1) => {
                self.groups.iter_mut().for_each(|group| group.sends = 0);
                self.forget_session();
            }
            ServiceResponse::Evicted if position == 0 => self.fail_sent(
                CallGroupErrorKind::Evicted,
                "the partition has ended this client's session, because it has too many or this one was away too long",
            ),
            ServiceResponse::Refused(words) if words == UNKNOWN_REQUEST && !self.is_node_older => {
                self.begin_round();
                self.is_node_older = true;
            }
            ServiceResponse::Refused(words) => self.fail_sent(CallGroupErrorKind::Refused, &words),
            ServiceResponse::Stopped(words) => self.fail_sent(CallGroupErrorKind::Stopped, &words),
            other => {
                if let ServiceResponse::Again(words) = other {
                    self.last_error = words;
                }
                self.begin_round();
                self.backoff_until = Some(now + self.backoff);
                self.backoff = (2 * self.backoff).min(BACKOFF_MAX);
            }
        }
    }

    /// Takes the answered items out of the first group. No copy of what is left can take effect any more.
    fn on_part(&mut self, answers: &[u8]) {
        let first = &mut self.groups[0];
        let mut left = RequestItems(&first.items);
        left.by_ref().take(ItemIter(answers).count()).for_each(drop);
        let answered_bytes = first.items.len() - left.0.len();
        first.items.drain(..answered_bytes);
        first.parts.extend_from_slice(answers);
        self.bytes -= answered_bytes;
        self.number += WINDOW as u64;
        self.groups.iter_mut().for_each(|group| group.sends = 0);
        self.begin_round();
    }

    /// Sends all again without a pause, for example because the partition has a new leader.
    pub fn begin_round(&mut self) {
        self.is_node_older = false;
        (self.round, self.sent, self.is_opening, self.backoff_until) =
            ((self.round + 1) % ROUNDS, 0, false, None);
        self.groups.iter_mut().for_each(|group| group.answers = None);
    }

    /// Returns since when no response has come, while one is due.
    pub fn silent_since(&self) -> Option<Instant> {
        (!self.groups.is_empty()).then_some(self.heard)
    }

    /// Returns when [`Self::on_timeout`] is due.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let deadline = self.groups.front()?.since + self.timeout;
        Some(deadline.min(self.backoff_until.unwrap_or(self.heard + RESPONSE_TIMEOUT)))
    }

    /// Repeats and gives up what is due.
    pub fn on_timeout(&mut self, now: Instant) {
        while self.groups.front().is_some_and(|first| first.since + self.timeout <= now) {
            let last_error =
                if self.last_error.is_empty() { "its leader does not answer" } else { &self.last_error };
            self.fail_sent(
                CallGroupErrorKind::TimedOut,
                &format!("no answer within {:?}: {last_error}", self.timeout),
            );
        }
        if self.backoff_until.take_if(|until| *until <= now).is_some() || self.heard + RESPONSE_TIMEOUT <= now
        {
            self.heard = now;
            self.begin_round();
        }
    }

    /// Fails the first group and all that were sent. Nobody knows the session's next number then, so it is given up.
    fn fail_sent(&mut self, why: CallGroupErrorKind, words: &str) {
        let count = self.groups.iter().filter(|group| group.sends > 0).count().max(1).min(self.groups.len());
        for _ in 0..count {
            let sends = self.groups[0].sends;
            let is_doubtful = self.mode == CallMode::Calls
                && sends > u32::from(why == CallGroupErrorKind::Refused && count == 1);
            self.end_first(Err(CallGroupError {
                why,
                words: words.to_owned(),
                is_doubtful,
                answered: Bytes::new(),
            }));
        }
        self.forget_session();
    }

    /// Fails every group.
    pub fn fail_all(&mut self, why: CallGroupErrorKind, words: &str) {
        while !self.groups.is_empty() {
            self.fail_sent(why, words);
        }
    }

    fn forget_session(&mut self) {
        (self.session, self.number, self.nonce) = (None, 0, self.nonce.wrapping_add(1));
        self.begin_round();
    }

    fn end_first(&mut self, outcome: Result<Bytes, CallGroupError>) {
        let Some(CallGroup { ticket, mut items, mut parts, .. }) = self.groups.pop_front() else { return };
        let outcome = match outcome {
            _ if parts.is_empty() => outcome,
            Ok(last) => {
                parts.extend_from_slice(&last);
                Ok(parts.into())
            }
            Err(failed) => Err(CallGroupError { answered: parts.into(), ..failed }),
        };
        self.bytes -= items.len();
        items.clear();
        self.spare = items;
        self.ended.push_back((ticket, outcome));
    }

    /// Returns the next group that has ended, with the items of its answers.
    pub fn poll_ended(&mut self) -> Option<(T, Result<Bytes, CallGroupError>)> {
        self.ended.pop_front()
    }
}
