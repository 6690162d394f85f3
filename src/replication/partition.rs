//! One replica, as the tasks that append to it, fetch for it and serve it share it.
//!
//! All calls of the program's log pass through [`LogGuard`], which notices those that fail or hang. Nothing else waits
//! for the log, so a replica changes its role and counts acknowledgements whatever the log does.

use std::cell::RefCell;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use highwater_base::handle::{Error, ErrorKind, Result};
use highwater_base::task::spawn_local;
use highwater_shards::ids::NodeId;
use highwater_shards::time::Instant;
use tokio::sync::{MappedMutexGuard, Mutex, MutexGuard, Notify, oneshot};

use crate::appends::Appends;
use crate::log::{Entry, Log};
use crate::replica_state::{Assignment, Fault, StandaloneReplicaState};

pub(crate) struct ManagedReplica<L> {
    pub id: u64,
    /// `None` once the replica is closed.
    log: Mutex<Option<L>>,
    state: RefCell<StandaloneReplicaState>,
    appends: RefCell<Appends>,
    changed: Notify,
    opened: tokio::time::Instant,
    hangs_after: Duration,
}

pub(crate) fn failed(id: u64, error: &io::Error) -> Error {
    Error::new(ErrorKind::Damaged, format!("the log of partition {id} has failed: {error}"))
}

impl<L: Log> ManagedReplica<L> {
    pub fn new(id: u64, log: L, node: NodeId, lag_max: Duration, assignment: Assignment) -> Self {
        let offsets = log.start()..log.end();
        Self {
            id,
            log: Mutex::new(Some(log)),
            state: RefCell::new(StandaloneReplicaState::new(
                Instant::ZERO,
                node,
                lag_max,
                assignment,
                offsets,
            )),
            appends: RefCell::default(),
            changed: Notify::new(),
            opened: tokio::time::Instant::now(),
            // The leader resigns before its followers count as lagging.
            hangs_after: lag_max / 2,
        }
    }

    /// Waits for the log. The caller's task must not be cancelled while it has the guard.
    pub async fn lock(&self) -> io::Result<LogGuard<'_, L>> {
        let is_open = |state: &StandaloneReplicaState| !state.is_closed;
        let log =
            MutexGuard::try_map(self.log.lock().await, |log| log.as_mut().filter(|_| self.look(is_open)))
                .map_err(|_| io::Error::other("the replica is closed"))?;
        self.state.borrow_mut().start = log.start();
        Ok(LogGuard { replica: self, log })
    }

    /// Runs `work` in a task of its own, so that the log can finish even if the caller gives up.
    pub async fn with_log<T: 'static>(
        self: &Rc<Self>,
        work: impl AsyncFnOnce(&mut LogGuard<'_, L>) -> io::Result<T> + 'static,
    ) -> io::Result<T> {
        let (mut reply, outcome) = oneshot::channel();
        let replica = Rc::clone(self);
        spawn_local(async move {
            let log = tokio::select! {
                biased;
                () = reply.closed() => return,
                log = replica.lock() => log,
            };
            let _ = reply.send(async { work(&mut log?).await }.await);
        });
        outcome.await.unwrap_or_else(|_| Err(io::Error::other("its task has ended")))
    }

    /// Drops the log, once its last method has returned.
    pub async fn release_log(&self) {
        self.log.lock().await.take();
    }

    pub async fn append(self: &Rc<Self>, payloads: Vec<Bytes>) -> Result<u64> {
        let (reply, outcome) = oneshot::channel();
        {
            let mut appends = self.appends.borrow_mut();
            appends.push(payloads, reply);
            appends.answer(self.id, &self.state.borrow());
            if appends.has_queued() && !std::mem::replace(&mut appends.has_writer, true) {
                spawn_local(Rc::clone(self).write_queued());
            }
        }
        outcome.await.unwrap_or_else(|_| Err(Error::stopped().unknown()))
    }

    /// The lock is fair and this is the only writer, so a read waits for one append at most.
    async fn write_queued(self: Rc<Self>) {
        let has_queued = |_: &StandaloneReplicaState| self.appends.borrow().has_queued();
        while self.look(has_queued)
            && let Ok(mut log) = self.lock().await
        {
            let epoch = self.look(StandaloneReplicaState::epoch);
            let entries = self.appends.borrow_mut().begin_write(epoch, log.end());
            let outcome = if entries.is_empty() { Ok(()) } else { log.append(&entries).await };
            let mut appends = self.appends.borrow_mut();
            appends.end_write(outcome.map_err(|error| failed(self.id, &error)));
            appends.answer(self.id, &self.state.borrow());
        }
        self.appends.borrow_mut().has_writer = false;
    }
}

impl<L> ManagedReplica<L> {
    pub fn look<T>(&self, look: impl FnOnce(&StandaloneReplicaState) -> T) -> T {
        look(&self.state.borrow())
    }

    /// Changes the state at the present time, and answers the appends and wakes the tasks that this concerns.
    pub fn change<T>(&self, change: impl FnOnce(&mut StandaloneReplicaState, Instant) -> T) -> T {
        let seen = |of: &StandaloneReplicaState| {
            let progress = &of.progress;
            let fault = progress.fault.as_ref().map(std::mem::discriminant);
            (
                progress.assignment.version,
                progress.high_watermark,
                progress.end,
                fault,
                of.leads(),
                of.is_closed,
            )
        };
        let mut state = self.state.borrow_mut();
        let before = seen(&state);
        let outcome = change(&mut state, Instant::ZERO + self.opened.elapsed());
        self.appends.borrow_mut().answer(self.id, &state);
        if seen(&state) != before {
            self.changed.notify_waiters();
        }
        outcome
    }

    pub fn close(&self) {
        self.change(|state, _| state.is_closed = true);
    }

    pub fn set_fault(&self, fault: Fault) {
        if self.change(|state, _| state.progress.fault.replace(fault.clone())).as_ref() != Some(&fault) {
            highwater_base::error!("partition {}: {fault}", self.id);
        }
    }

    /// Waits until `holds`, or the replica is closed.
    pub async fn until(&self, holds: impl Fn(&StandaloneReplicaState) -> bool) {
        while !self.look(|state| state.is_closed || holds(state)) {
            self.changed.notified().await;
        }
    }

    /// Runs `work`, but cancels it as soon as `holds` does not, or the replica is closed.
    pub async fn as_long_as<T>(
        &self,
        holds: impl Fn(&StandaloneReplicaState) -> bool,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        tokio::select! {
            biased;
            () = self.until(|state| !holds(state)) => None,
            outcome = work => Some(outcome),
        }
    }

    async fn watch<T>(&self, call: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        let mut call = std::pin::pin!(unless_panicked(call));
        let outcome = match tokio::time::timeout(self.hangs_after, &mut call).await {
            Ok(outcome) => outcome,
            Err(_) => {
                self.set_fault(Fault::Hangs);
                let outcome = call.await;
                self.change(|state, _| state.progress.fault = None);
                outcome
            }
        };
        outcome.inspect_err(|error| self.set_fault(Fault::Failed(error.to_string())))
    }
}

/// The sole access to a replica's log. It keeps the replica's state in step with the log.
pub(crate) struct LogGuard<'a, L> {
    replica: &'a ManagedReplica<L>,
    log: MappedMutexGuard<'a, L>,
}

impl<L: Log> LogGuard<'_, L> {
    pub fn start(&self) -> u64 {
        self.log.start()
    }

    pub fn end(&self) -> u64 {
        self.log.end()
    }

    /// Returns one entry or more, or `None` if the log does not have the offset.
    pub async fn read(&mut self, from: u64, bytes_max: usize) -> io::Result<Option<Vec<Entry>>> {
        let log = &mut *self.log;
        if !(log.start()..log.end()).contains(&from) {
            return Ok(None);
        }
        let read = async {
            let entries = log.read(from, bytes_max).await?;
            match (1..=log.end().saturating_sub(from)).contains(&(entries.len() as u64)) {
                true => Ok(entries),
                false => {
                    Err(io::Error::other(format!("a read at {from} has returned {} entries", entries.len())))
                }
            }
        };
        let entries = self.replica.watch(read).await?;
        self.replica.state.borrow_mut().epochs.learn(from, &entries);
        Ok(Some(entries))
    }

    pub async fn append(&mut self, entries: &[Entry]) -> io::Result<()> {
        self.write(self.end() + entries.len() as u64, entries, async |log| log.append(entries).await).await
    }

    pub async fn truncate(&mut self, end: u64) -> io::Result<()> {
        self.write(end, &[], async |log| log.truncate(end).await).await
    }

    pub async fn start_at(&mut self, offset: u64) -> io::Result<()> {
        self.replica.state.borrow_mut().epochs.truncate(0);
        self.write(offset, &[], async |log| log.start_at(offset).await).await
    }

    /// A log that cannot delete has not failed.
    pub async fn delete_before(&mut self, offset: u64) -> io::Result<()> {
        let deleted = async {
            match self.log.delete_before(offset).await {
                Err(error) if error.kind() != io::ErrorKind::Unsupported => Err(error),
                outcome => Ok(outcome),
            }
        };
        self.replica.watch(deleted).await?
    }

    async fn write(
        &mut self,
        end: u64,
        appended: &[Entry],
        call: impl AsyncFnOnce(&mut L) -> io::Result<()>,
    ) -> io::Result<()> {
        self.replica.state.borrow_mut().is_writing = true;
        let log = &mut *self.log;
        let written = async {
            call(log).await?;
            match log.end() {
                found if found == end => Ok(()),
                found => {
                    Err(io::Error::other(format!("it ends at {found} after a change, and not at {end}")))
                }
            }
        };
        let outcome = self.replica.watch(written).await;
        let appended = if outcome.is_ok() { appended } else { &[] };
        self.replica.change(|state, now| state.on_written(now, self.start()..self.end(), appended));
        outcome
    }

    /// Returns the epoch of the entry before `offset`, if the log has that entry.
    pub async fn epoch_before(&mut self, offset: u64) -> io::Result<Option<u32>> {
        if offset <= self.start() {
            return Ok(None);
        }
        match self.replica.look(|state| state.epochs.epoch_at(offset - 1)) {
            Some(epoch) => Ok(Some(epoch)),
            None => Ok(self.read(offset - 1, 0).await?.map(|entries| entries[0].epoch)),
        }
    }

    /// Returns the offset after the last entry of `epoch` or an earlier one. Epochs never fall along a log.
    pub async fn end_of_epoch(&mut self, epoch: u32) -> io::Result<u64> {
        let (mut low, mut high) = (self.start(), self.end());
        while low < high {
            let middle = low + (high - low) / 2;
            if self.epoch_before(middle + 1).await? <= Some(epoch) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        Ok(low)
    }
}

/// Turns a panic of the program's log into its error.
pub(crate) async fn unless_panicked<T>(call: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let mut call = std::pin::pin!(call);
    let panicked = |_| Poll::Ready(Err(io::Error::other("one of its methods has panicked")));
    std::future::poll_fn(|cx| {
        catch_unwind(AssertUnwindSafe(|| call.as_mut().poll(cx))).unwrap_or_else(panicked)
    })
    .await
}
