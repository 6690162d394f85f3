//! What the program's handle of a member, the member's task and the writers of transactions share.

#![expect(clippy::disallowed_types, reason = "driver: these run on different threads")]

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::task::AtomicWaker;
use highwater_shards::ids::{PartitionIndex, TopicId};
use highwater_shards::time::Instant;
use tokio::sync::{Notify, watch};

use super::attendance::Attendance;
use super::holdings::{Consumed, Ending, Holdings, Unfit};
use crate::handle::{Error, ErrorKind, Pending, Reason, Result};
use crate::handle_env::HandleEnv;
use crate::link::leadership;
use crate::lock::lock_soon;
use crate::stop::{AcceptedWork, SharedOutcome, Undone};

/// How long a commit is repeated, and a request to leave.
pub(super) const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);
const LEAVE_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause of a task that has found the member's state locked.
const LOCK_RETRY: Duration = Duration::from_micros(100);

/// Commits that go in one request, and have one outcome. Dropping them tells of the engine's stop.
pub(super) struct MergedCommits {
    pub offsets: BTreeMap<u32, u64>,
    /// The deadline of the first of them.
    pub until: Instant,
    pub done: watch::Sender<Option<Result<()>>>,
}

pub(super) struct MemberState {
    pub holdings: Holdings,
    /// The id and the epoch in which the member has `holdings`.
    pub id: String,
    pub epoch: i32,
    /// The commits that the task has not taken yet.
    pub commits: Option<MergedCommits>,
    /// How many [`MergedCommits`] have no outcome, here and in the task.
    pub open_commits: usize,
    /// Until when the member tries to leave, once it is told to.
    pub leaves_until: Option<Instant>,
    /// The error of the first commit that has failed during a stop.
    pub failed_in_stop: Option<Error>,
    pub attendance: Option<Attendance>,
    /// A refusal of the coordinator that the program has not heard of.
    pub failure: Option<Error>,
    /// Why the member's task is over.
    pub end: Option<Error>,
}

pub(crate) struct Member {
    pub(super) env: Arc<HandleEnv>,
    pub group: Arc<str>,
    pub topic: Arc<str>,
    pub(super) topic_id: TopicId,
    state: Mutex<MemberState>,
    /// Wakes the member's task.
    pub(super) work: Notify,
    pub(super) program: AtomicWaker,
    /// Is set when the member's task is over.
    pub(super) left: SharedOutcome,
}

/// Reaches a member's state. It locks for each use, unless it keeps the lock for a call that must not wait.
pub(super) struct StateAccess<'a> {
    member: &'a Member,
    held: Option<MutexGuard<'a, MemberState>>,
}

impl StateAccess<'_> {
    pub fn with<T>(&mut self, work: impl FnOnce(&mut MemberState) -> T) -> T {
        match &mut self.held {
            Some(state) => work(state),
            None => work(&mut self.member.lock()),
        }
    }
}

impl Member {
    pub(super) fn new(
        env: &Arc<HandleEnv>,
        group: &str,
        topic: &Arc<str>,
        topic_id: TopicId,
        attendance: Option<Attendance>,
    ) -> Result<Self> {
        let (id, epoch, commits, leaves_until, failed_in_stop, failure, end) = Default::default();
        let holdings = Holdings::new(env.random()?);
        let state = Mutex::new(MemberState {
            holdings,
            id,
            epoch,
            commits,
            open_commits: 0,
            leaves_until,
            failed_in_stop,
            attendance,
            failure,
            end,
        });
        let (env, topic) = (Arc::clone(env), Arc::clone(topic));
        let (work, program, left) = Default::default();
        Ok(Self { env, group: group.into(), topic, topic_id, state, work, program, left })
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, MemberState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn access(&self) -> StateAccess<'_> {
        StateAccess { member: self, held: None }
    }

    /// Returns `None` if another thread has the lock.
    pub(super) fn try_access(&self) -> Option<StateAccess<'_>> {
        Some(StateAccess { member: self, held: Some(lock_soon(&self.state)?) })
    }

    /// Locks for a task. A program's thread may lose its core with the lock, and other tasks must go on meanwhile.
    pub(super) async fn lock_async(&self) -> MutexGuard<'_, MemberState> {
        loop {
            if let Some(state) = lock_soon(&self.state) {
                return state;
            }
            self.env.sleep(LOCK_RETRY).await;
        }
    }

    /// Makes a change that may give the program an event.
    pub(super) async fn tell<T>(&self, change: impl FnOnce(&mut MemberState) -> T) -> T {
        let outcome = change(&mut *self.lock_async().await);
        self.program.wake();
        outcome
    }

    /// Like [`Self::tell`], for a destructor.
    pub(super) fn tell_now<T>(&self, change: impl FnOnce(&mut MemberState) -> T) -> T {
        let outcome = change(&mut self.lock());
        self.program.wake();
        outcome
    }

    /// Commits name their topic, so a new topic of that name would get the old one's offsets.
    pub(super) fn check_topic(&self) -> Result<()> {
        self.env.image().topic_by_id(self.topic_id).map(drop).ok_or_else(|| Error::deleted(&self.topic))
    }

    /// Returns a partition's leader epoch in this process's metadata, or -1 if the partition is not there.
    pub fn leader_epoch(&self, partition: u32) -> i32 {
        let known = leadership(&self.env.image(), self.topic_id, PartitionIndex(partition));
        known.map_or(-1, |(_, epoch)| epoch.wire())
    }

    /// Returns the leader epoch that a commit of the offset `next` carries.
    pub fn epoch_before(&self, partition: u32, next: u64) -> i32 {
        self.lock().holdings.epoch_before(partition, next)
    }

    fn refusal(&self, kind: ErrorKind, partition: u32, unfit: Unfit) -> Error {
        let why = match unfit {
            Unfit::NotHeld => {
                "this member no longer has it, and another goes on after the last commit".into()
            }
            Unfit::Outdated => {
                "it is read again from the last commit, after a rebalance, a failed transaction or lost records, so \
                 go on with `Group::next`"
                    .into()
            }
            Unfit::Skips(offset) => format!(
                "the commit would skip the input of a failed transaction, from offset {offset} on, which \
                 `Group::next` returns again"
            ),
        };
        let words = format!("group {:?} cannot commit in {}/{partition}: {why}", self.group, self.topic);
        Error::new(kind, words).because(if unfit == Unfit::NotHeld {
            Reason::PartitionLost
        } else {
            Reason::ReadAgain
        })
    }

    /// Adds a commit to those that wait. Without `consumed`, any offset will do.
    pub(super) fn commit(
        &self,
        partition: u32,
        next: u64,
        consumed: Option<&Consumed>,
    ) -> Result<Pending<()>> {
        if self.env.is_inherited() {
            return Err(Error::stopped());
        }
        self.check_topic()?;
        let mut state = self.lock();
        state.end.clone().or_else(|| self.env.stop.has_begun().then(Error::stopped)).map_or(Ok(()), Err)?;
        let checked = match consumed {
            _ if !state.holdings.holds(partition) => Err(Unfit::NotHeld),
            Some(consumed) => state.holdings.check(partition, consumed),
            None => Ok(()),
        };
        checked.map_err(|unfit| self.refusal(ErrorKind::NotAvailable, partition, unfit))?;
        let next = consumed.map_or(next, |consumed| state.holdings.offset_after(partition, consumed));
        state.holdings.on_commit(partition, next);
        state.open_commits += usize::from(state.commits.is_none());
        let commits = state.commits.get_or_insert_with(|| MergedCommits {
            offsets: BTreeMap::new(),
            until: self.env.now() + COMMIT_TIMEOUT,
            done: watch::Sender::new(None),
        });
        commits.offsets.insert(partition, next);
        let mut outcome = commits.done.subscribe();
        drop(state);
        self.work.notify_one();
        Ok(Pending::new(async move {
            let outcome = outcome.wait_for(Option::is_some).await.ok().and_then(|outcome| outcome.clone());
            outcome.unwrap_or_else(|| Err(Error::stopped().unknown()))
        }))
    }

    fn not_left(&self) -> String {
        format!(
            "a member of the group {:?} has not left, so its partitions wait for its session to expire",
            self.group
        )
    }

    /// Has the member leave its group, once the commits under way have ended. Only the first call counts.
    pub(super) fn leave(&self) -> Pending<()> {
        let mut state = self.lock();
        if state.end.as_ref().is_some_and(|end| end.kind() != ErrorKind::Stopped) {
            return Pending::ready(Ok(()));
        }
        state.leaves_until.get_or_insert(self.env.now() + LEAVE_TIMEOUT);
        drop(state);
        self.work.notify_one();
        Pending::new(self.left.get())
    }
}

impl AcceptedWork for Member {
    fn finish(self: Arc<Self>) -> BoxFuture<'static, Result<()>> {
        let left = self.leave();
        Box::pin(async move {
            if let Err(error) = left.await {
                highwater_base::warn!("{}: {error}", self.not_left());
            }
            self.lock().failed_in_stop.clone().map_or(Ok(()), Err)
        })
    }

    fn abandon(&self) -> Undone {
        let state = self.lock();
        if state.open_commits == 0 && state.failed_in_stop.is_none() {
            return Undone::Leaving(self.not_left());
        }
        Undone::Work(format!("{}, and its last commits may be lost", self.not_left()))
    }
}

/// The input of a transaction from one member. From [`Self::claim`] until this is dropped, the member neither gives
/// the partitions up nor reads them again.
pub(crate) struct TransactionInput {
    pub member: Arc<Member>,
    partitions: BTreeMap<u32, Consumed>,
    /// A partition of which there are records of two readings.
    mixed: Option<u32>,
    claimed: Vec<u32>,
    /// What the member is told when this is dropped.
    pub ending: Ending,
}

impl TransactionInput {
    pub fn new(member: &Arc<Member>) -> Self {
        let (partitions, mixed, claimed) = Default::default();
        Self { member: Arc::clone(member), partitions, mixed, claimed, ending: Ending::Failed }
    }

    pub fn add(&mut self, partition: u32, consumed: Consumed) {
        let known = self.partitions.entry(partition).or_insert_with(|| consumed.clone());
        if known.reading == consumed.reading {
            known.offsets =
                known.offsets.start.min(consumed.offsets.start)..known.offsets.end.max(consumed.offsets.end);
            return;
        }
        self.mixed = Some(partition);
        // Only the later reading can still have a gap.
        if known.reading < consumed.reading {
            *known = consumed;
        }
    }

    /// Notes that the transaction is under way.
    ///
    /// # Errors
    /// When it is certain that it cannot be committed.
    pub fn claim(&mut self) -> Result<()> {
        let mut state = self.member.lock();
        let mut unfit = self.mixed.map(|partition| (partition, Unfit::Outdated));
        for (partition, consumed) in &self.partitions {
            let checked = match state.holdings.check(*partition, consumed) {
                _ if !state.holdings.holds(*partition) => Err(Unfit::NotHeld),
                // A transaction that is ahead of this one may fill the gap.
                Err(Unfit::Skips(_)) if state.holdings.has_claims() => Ok(()),
                checked => checked,
            };
            unfit = unfit.or(checked.err().map(|why| (*partition, why)));
            self.claimed.extend(state.holdings.claim(*partition, consumed).then_some(*partition));
        }
        let refusal = unfit.map(|(partition, why)| self.member.refusal(ErrorKind::Invalid, partition, why));
        refusal.map_or(Ok(()), |refusal| Err(state.end.clone().unwrap_or(refusal)))
    }

    /// Returns the offset to commit in each partition.
    pub fn offsets(&self) -> Vec<(u32, u64)> {
        let state = self.member.lock();
        self.partitions
            .iter()
            .map(|(partition, of)| (*partition, state.holdings.offset_after(*partition, of)))
            .collect()
    }

    /// Returns the member id and epoch under which the offsets may be committed now.
    pub fn committer(&self) -> Result<(String, i32)> {
        self.member.check_topic()?;
        let state = self.member.lock();
        for (partition, consumed) in &self.partitions {
            let checked = state.holdings.check(*partition, consumed);
            checked.map_err(|unfit| self.member.refusal(ErrorKind::Invalid, *partition, unfit))?;
        }
        Ok((state.id.clone(), state.epoch))
    }
}

impl Drop for TransactionInput {
    fn drop(&mut self) {
        if self.claimed.is_empty() {
            return;
        }
        self.member.tell_now(|state| {
            for partition in &self.claimed {
                state.holdings.settle(*partition, &self.partitions[partition], self.ending);
            }
        });
        self.member.work.notify_one();
    }
}
