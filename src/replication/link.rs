//! The follower's end of a session, which carries the fetches of all partitions that one other node leads.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use highwater_net::body::{Schema, open, seal};
use highwater_net::{CallError, Class, Network};
use highwater_shards::ids::NodeId;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};

use crate::wire::{EntriesRequest, EntriesResponse, KIND, SESSION, SINGLE, SessionRequest, SessionResponse};

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_FIRST: Duration = Duration::from_millis(10);
const RETRY_MAX: Duration = Duration::from_millis(500);
const FETCHES_PER_CALL_MAX: usize = 16_384;
/// Calls pause while so many fetched bytes wait for their logs.
const BACKLOG_BYTES_MAX: usize = 256 << 20;
/// Single fetches leave the program half of the calls that a peer takes by default.
const SINGLE_CALLS_MAX: usize = 512;

/// A response, and the share of the backlog that it holds until it is stored.
type Fetched = (EntriesResponse, Option<OwnedSemaphorePermit>);

pub(crate) struct LeaderLink<N> {
    pub leader: NodeId,
    network: N,
    /// The fetch of each partition that waits for its answer.
    pending: RefCell<BTreeMap<u64, PendingFetch>>,
    /// Those of them that the session does not have yet.
    unsent: RefCell<BTreeSet<u64>>,
    has_unsent: Notify,
    tickets: Cell<u64>,
    /// Whether the leader has refused a session, as an older release does.
    is_single: Cell<bool>,
    backlog: Arc<Semaphore>,
    single_calls: Semaphore,
}

struct PendingFetch {
    ticket: u64,
    fetch: EntriesRequest,
    reply: oneshot::Sender<io::Result<Fetched>>,
}

impl<N: Network> LeaderLink<N> {
    pub fn new(network: N, leader: NodeId) -> Self {
        Self {
            leader,
            network,
            pending: RefCell::default(),
            unsent: RefCell::default(),
            has_unsent: Notify::new(),
            tickets: Cell::new(0),
            is_single: Cell::new(false),
            backlog: Arc::new(Semaphore::new(BACKLOG_BYTES_MAX)),
            single_calls: Semaphore::new(SINGLE_CALLS_MAX),
        }
    }

    /// Waits until the leader has news for `fetch`, through any number of sessions.
    pub async fn fetch(&self, fetch: EntriesRequest) -> io::Result<Fetched> {
        loop {
            if self.is_single.get() {
                let _call = self.single_calls.acquire().await;
                if self.is_single.get() {
                    return Ok((self.call(SINGLE, &fetch).await.map_err(io::Error::other)?, None));
                }
            }
            let (reply, answer) = oneshot::channel();
            let ticket = self.tickets.replace(self.tickets.get() + 1);
            self.pending.borrow_mut().insert(fetch.partition, PendingFetch { ticket, fetch, reply });
            self.unsent.borrow_mut().insert(fetch.partition);
            self.has_unsent.notify_one();
            if let Ok(outcome) = answer.await {
                return outcome;
            }
        }
    }

    /// Keeps a session open for as long as fetches wait.
    pub async fn run(self: Rc<Self>) {
        let mut pause = Duration::ZERO;
        loop {
            self.pending.borrow_mut().retain(|_, pending| !pending.reply.is_closed());
            if self.pending.borrow().is_empty() && !self.is_single.get() {
                self.has_unsent.notified().await;
            }
            let error = match self.call(SESSION, &SessionRequest::Open).await {
                Ok(session) => {
                    self.is_single.set(false);
                    pause = Duration::ZERO;
                    let Err(error) = self.poll(session).await;
                    error
                }
                Err(error) => {
                    self.is_single.set(matches!(error, CallError::Refused(_)));
                    error
                }
            };
            if self.is_single.get() {
                self.pending.take();
            } else if pause < RETRY_MAX && pause * 2 >= RETRY_MAX {
                highwater_base::warn!("cannot fetch from node {}, and keeps trying: {error}", self.leader);
            }
            pause = (pause * 2).clamp(RETRY_FIRST, RETRY_MAX);
            tokio::time::sleep(pause).await;
        }
    }

    /// A second call overtakes the one that the leader holds, so that no acknowledgement waits.
    async fn poll(&self, session: u64) -> Result<Infallible, CallError> {
        self.unsent.replace(self.pending.borrow().keys().copied().collect());
        let mut calls = FuturesUnordered::new();
        let mut polls = 0;
        loop {
            let wants_call = match self.unsent.borrow().is_empty() {
                true => calls.is_empty() && !self.pending.borrow().is_empty(),
                false => calls.len() < 2,
            };
            if wants_call {
                let earlier = calls.is_empty().then_some(polls);
                calls.push(self.exchange(SessionRequest::Poll {
                    number: session,
                    earlier,
                    fetches: self.take_unsent(),
                }));
                polls += 1;
            }
            tokio::select! {
                biased;
                Some(outcome) = calls.next() => {
                    outcome?;
                    if !self.pending.borrow().is_empty() {
                        // Logs that are quick put their next fetches into the next call.
                        tokio::task::yield_now().await;
                    }
                }
                () = self.has_unsent.notified() => {}
            }
        }
    }

    fn take_unsent(&self) -> Vec<(u64, EntriesRequest)> {
        let (mut unsent, pending) = (self.unsent.borrow_mut(), self.pending.borrow());
        let fetches =
            std::iter::from_fn(|| unsent.pop_first()).filter_map(|partition| pending.get(&partition));
        fetches.take(FETCHES_PER_CALL_MAX).map(|pending| (pending.ticket, pending.fetch)).collect()
    }

    async fn exchange(&self, request: SessionRequest) -> Result<(), CallError> {
        let answers = self.call::<SessionResponse>(SESSION, &request).await?;
        let answers = answers.ok_or_else(|| CallError::Unreachable("it has lost the session".into()))?;
        if answers.is_empty()
            && matches!(&request, SessionRequest::Poll { fetches, .. } if fetches.is_empty())
        {
            self.pending.borrow_mut().retain(|_, pending| !pending.reply.is_closed());
        }
        for answer in answers {
            let bytes = answer.encoded_len().min(BACKLOG_BYTES_MAX) as u32;
            let memory = Arc::clone(&self.backlog).acquire_many_owned(bytes).await.ok();
            let mut pending = self.pending.borrow_mut();
            if pending.get(&answer.partition).is_some_and(|pending| pending.ticket == answer.ticket)
                && let Some(PendingFetch { reply, .. }) = pending.remove(&answer.partition)
            {
                let _ =
                    reply.send(answer.outcome.map(|response| (response, memory)).map_err(io::Error::other));
            }
        }
        Ok(())
    }

    async fn call<T: DeserializeOwned>(
        &self,
        schema: Schema,
        request: &impl Serialize,
    ) -> Result<T, CallError> {
        let body = seal(schema, request).into();
        let answer = self.network.call(self.leader, Class::Append, KIND, body, CALL_TIMEOUT).await?;
        open(schema, &answer).map_err(|error| CallError::Refused(error.to_string()))
    }
}
