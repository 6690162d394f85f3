//! A leader answers its followers' fetches, alone or in a session.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use highwater_base::handle::Result;
use highwater_base::task::spawn_local;
use highwater_net::Incoming;
use highwater_net::body::seal;
use highwater_shards::ids::NodeId;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::task::AbortHandle;
use tokio::time::timeout;

use crate::log::{Log, fitting};
use crate::partition::{LogGuard, ManagedReplica};
use crate::replica_state::StandaloneReplicaState;
use crate::wire::{
    BYTES_MAX, CALL_WAIT_MAX, EntriesRequest, EntriesResponse, FetchAnswer, SESSION, SINGLE, SessionResponse,
};

/// The size of one read for a follower.
const READ_BYTES: usize = 1 << 20;
/// Reads for a follower pause while so many bytes are being read or wait for its call.
const SESSION_BYTES_MAX: usize = 32 << 20;
/// So long a new high watermark waits for entries to travel with.
const LINGER: Duration = Duration::from_millis(1);

/// The leader's end of a session. Dropping it ends its fetches.
pub(crate) struct FollowerSession {
    pub number: u64,
    /// The ticket and the task of each partition's latest fetch.
    fetches: BTreeMap<u64, (u64, AbortHandle)>,
    outbox: Rc<SessionOutbox>,
}

struct SessionOutbox {
    answers: RefCell<VecDeque<(FetchAnswer, Option<OwnedSemaphorePermit>)>>,
    budget: Arc<Semaphore>,
    calls: Cell<u64>,
    changed: Notify,
}

impl Drop for FollowerSession {
    fn drop(&mut self) {
        self.fetches.values().for_each(|(_, task)| task.abort());
    }
}

impl FollowerSession {
    pub fn new(number: u64) -> Self {
        let budget = Arc::new(Semaphore::new(SESSION_BYTES_MAX));
        let outbox = SessionOutbox {
            answers: RefCell::default(),
            budget,
            calls: Cell::new(0),
            changed: Notify::new(),
        };
        Self { number, fetches: BTreeMap::new(), outbox: Rc::new(outbox) }
    }

    pub fn is_continued_by(&self, number: u64, earlier_polls: Option<u64>) -> bool {
        number == self.number && earlier_polls.is_none_or(|polls| polls == self.outbox.calls.get())
    }

    /// Replaces a partition's fetch, unless a later one has overtaken this one.
    pub fn add<L: Log>(
        &mut self,
        follower: NodeId,
        (ticket, fetch): (u64, EntriesRequest),
        replica: Result<Rc<ManagedReplica<L>>>,
    ) {
        let partition = fetch.partition;
        let outbox = Rc::clone(&self.outbox);
        let replica = match replica {
            Ok(replica) => replica,
            Err(error) => {
                return outbox.push(FetchAnswer { partition, ticket, outcome: Err(error.to_string()) }, None);
            }
        };
        match self.fetches.get(&partition) {
            Some((known, _)) if *known > ticket => return,
            Some((_, task)) => task.abort(),
            None => {}
        }
        let task = spawn_local(async move {
            let mut memory = None;
            let outcome = as_leader(&replica, fetch.epoch, async {
                if let Some(mismatch) = acknowledge(&replica, follower, fetch).await? {
                    return Ok(mismatch);
                }
                news(&replica, fetch).await;
                memory = Arc::clone(&outbox.budget).acquire_many_owned(READ_BYTES as u32).await.ok();
                entries(&replica, fetch.end).await
            });
            let answer = FetchAnswer { partition, ticket, outcome: outcome.await };
            let memory = memory.and_then(|mut memory| memory.split(answer.encoded_len().min(READ_BYTES)));
            outbox.push(answer, memory);
        });
        self.fetches.insert(partition, (ticket, task.abort_handle()));
    }

    /// Answers `call` as soon as a fetch has its answer, or the next call has come.
    pub fn poll(&self, call: Incoming) {
        let outbox = Rc::clone(&self.outbox);
        let turn = outbox.calls.get() + 1;
        outbox.calls.set(turn);
        outbox.changed.notify_waiters();
        spawn_local(async move {
            let ready = async {
                while outbox.answers.borrow().is_empty() && outbox.calls.get() == turn {
                    outbox.changed.notified().await;
                }
            };
            let _ = timeout(CALL_WAIT_MAX, ready).await;
            call.answer(seal::<SessionResponse>(SESSION, &Some(outbox.take())).into());
        });
    }
}

impl SessionOutbox {
    fn push(&self, answer: FetchAnswer, memory: Option<OwnedSemaphorePermit>) {
        self.answers.borrow_mut().push_back((answer, memory));
        self.changed.notify_waiters();
    }

    fn take(&self) -> Vec<FetchAnswer> {
        let mut answers = self.answers.borrow_mut();
        let mut bytes = 0;
        let fit = answers.iter().take_while(|(answer, _)| {
            bytes += answer.encoded_len();
            bytes <= BYTES_MAX
        });
        let count = fit.count().max(1).min(answers.len());
        answers.drain(..count).map(|(answer, _)| answer).collect()
    }
}

/// Answers a call with one fetch.
pub(crate) async fn serve_single<L: Log>(
    replica: Rc<ManagedReplica<L>>,
    fetch: EntriesRequest,
    call: Incoming,
) {
    if replica.look(|of| !of.leads_in(fetch.epoch)) {
        return call.refuse(&not_leader(fetch.epoch));
    }
    let outcome = as_leader(&replica, fetch.epoch, async {
        if let Some(mismatch) = acknowledge(&replica, call.from, fetch).await? {
            return Ok(mismatch);
        }
        // Without news the response is empty.
        let _ = timeout(CALL_WAIT_MAX, news(&replica, fetch)).await;
        entries(&replica, fetch.end).await
    });
    match outcome.await {
        Ok(response) => call.answer(seal(SINGLE, &response).into()),
        Err(why) => call.refuse(&why),
    }
}

fn not_leader(epoch: u32) -> String {
    format!("this node does not lead in epoch {epoch}")
}

/// Runs `work` only while the replica leads in `epoch`. It waits for that, since the follower may have heard first.
async fn as_leader<L>(
    replica: &ManagedReplica<L>,
    epoch: u32,
    work: impl Future<Output = io::Result<EntriesResponse>>,
) -> Result<EntriesResponse, String> {
    replica.until(|of| of.leads_in(epoch) || of.epoch() > epoch).await;
    let outcome = replica.as_long_as(|of| of.leads_in(epoch), work).await;
    outcome.ok_or_else(|| not_leader(epoch))?.map_err(|error| error.to_string())
}

/// Counts a fetch as an acknowledgement, or returns how the follower's log differs.
async fn acknowledge<L: Log>(
    replica: &Rc<ManagedReplica<L>>,
    follower: NodeId,
    fetch: EntriesRequest,
) -> io::Result<Option<EntriesResponse>> {
    let is_known_to_match = |of: &StandaloneReplicaState| match fetch.last_epoch {
        Some(last) => fetch.end > of.start && of.epochs.epoch_at(fetch.end - 1) == Some(last),
        None => fetch.end == of.start,
    };
    if !replica.look(is_known_to_match)
        && let Some(mismatch) = replica.with_log(async move |log| compare(log, fetch).await).await?
    {
        return Ok(Some(mismatch));
    }
    replica.change(|of, now| of.on_fetch(now, follower, fetch.end));
    Ok(None)
}

async fn compare<L: Log>(
    log: &mut LogGuard<'_, L>,
    fetch: EntriesRequest,
) -> io::Result<Option<EntriesResponse>> {
    let start = log.start();
    match fetch.last_epoch {
        // An empty log has nothing to compare, so it begins where the leader's does.
        None if fetch.end == start => Ok(None),
        Some(last) if fetch.end > start => {
            if log.epoch_before(fetch.end).await? == Some(last) {
                return Ok(None);
            }
            let end = log.end_of_epoch(last).await?;
            Ok(Some(EntriesResponse::Diverged(log.epoch_before(end).await?, end)))
        }
        _ => Ok(Some(EntriesResponse::Behind(start))),
    }
}

async fn news<L>(replica: &ManagedReplica<L>, fetch: EntriesRequest) {
    let has_entries = |of: &StandaloneReplicaState| of.progress.end > fetch.end;
    replica.until(|of| has_entries(of) || of.progress.high_watermark > fetch.high_watermark).await;
    let _ = timeout(LINGER, replica.until(has_entries)).await;
}

async fn entries<L: Log>(replica: &Rc<ManagedReplica<L>>, from: u64) -> io::Result<EntriesResponse> {
    let entries = match replica.look(|of| of.tail(from, READ_BYTES)) {
        Some(entries) => entries,
        None => match replica.with_log(async move |log| log.read(from, READ_BYTES).await).await? {
            Some(mut entries) => {
                entries.truncate(fitting(entries.iter(), BYTES_MAX));
                entries
            }
            None => return Ok(EntriesResponse::Behind(replica.look(|of| of.start))),
        },
    };
    Ok(EntriesResponse::Entries { entries, high_watermark: replica.look(|of| of.progress.high_watermark) })
}
