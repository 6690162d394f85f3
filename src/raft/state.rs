//! The state machine for openraft: it sends committed entries to the
//! control loop as events, in order, and builds and installs snapshots.
//!
//! This code runs on the control core. The control loop owns the metadata image; this module holds the rest of the
//! replicated state. To build a snapshot, this module requests a clone of the image from the control loop. The request
//! shares a queue with the committed entries, so the clone includes every entry applied before the request.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use futures_util::{Stream, StreamExt as _};
use openraft::storage::{EntryResponder, Snapshot};
use openraft::type_config::alias::{SnapshotMetaOf, SnapshotOf};
use tokio::sync::{Mutex, Notify};

use super::RaftError;
use super::applied_state::{AppliedState, ApplyEffect};
use super::host::{Folder, Workers, retry_while_disk_full};
use super::metrics::{RaftCounters, record};
use super::older_copy::ProposalTagger;
use super::owner::{OwnerEvent, SnapshotState, StateOwner};
use super::snapshot::{self, SnapshotContent, SnapshotFile};
use super::stop::StopFlag;
use super::types::{EntryPayload, LogEntry, LogId, StoredMembership, Tag, TypeConfig};
use highwater_control::ProposalId;

/// A snapshot is due once this many bytes of entries have been applied, regardless of the entry count.
const SNAPSHOT_BYTES: usize = 64 * 1024 * 1024;

pub(super) type WholeSnapshot = SnapshotOf<TypeConfig, SnapshotFile>;

/// State that the state machine shares with the rest of the Raft driver, on the same thread.
pub(super) struct RaftShared {
    pub folder: Arc<dyn Folder>,
    pub workers: Rc<dyn Workers>,
    pub owner: StateOwner,
    pub counters: RaftCounters,
    pub machine: RefCell<AppliedState>,
    pub incarnation: ProposalTagger,
    /// This node's proposal in flight.
    pub in_flight: RefCell<Option<LocalProposal>>,
    /// Signals that the proposal in `in_flight` was applied.
    pub in_flight_applied: Notify,
    /// Signals that a snapshot is due because [`SNAPSHOT_BYTES`] of entries have been applied.
    pub snapshot_due: Notify,
    /// A lock that is held during a leadership transfer, to block new log entries.
    pub transfer: Mutex<()>,
    pub stop: Rc<StopFlag>,
    /// The current snapshot. The lock is held while the snapshot is being replaced.
    current: Mutex<Option<WholeSnapshot>>,
}

/// This node's in-flight proposal.
pub(super) struct LocalProposal {
    pub tag: Tag,
    pub proposal: ProposalId,
    pub since: std::time::Instant,
}

impl RaftShared {
    /// Waits until any leadership transfer has ended. Call this before each log write. An entry written during a
    /// transfer might not reach the intended new leader, which could then lose the election.
    pub(super) async fn wait_for_transfer(&self) {
        if self.transfer.try_lock().is_err() {
            drop(self.transfer.lock().await);
        }
    }

    /// Reports `error` to the control loop, which stops the node. Returns it as an I/O error for openraft.
    pub(super) async fn refuse(&self, error: RaftError) -> io::Error {
        let why = io::Error::other(error.to_string());
        // If the control loop has ended, no node is left to stop.
        let _ = self.owner.tell(OwnerEvent::Failed(error)).await;
        why
    }

    pub fn new(
        (folder, workers): (Arc<dyn Folder>, Rc<dyn Workers>),
        owner: StateOwner,
        counters: RaftCounters,
        machine: AppliedState,
        incarnation: ProposalTagger,
        current: Option<WholeSnapshot>,
    ) -> Self {
        Self {
            folder,
            workers,
            owner,
            counters,
            machine: RefCell::new(machine),
            incarnation,
            in_flight: RefCell::new(None),
            in_flight_applied: Notify::new(),
            snapshot_due: Notify::new(),
            transfer: Mutex::new(()),
            stop: Rc::default(),
            current: Mutex::new(current),
        }
    }

    /// If this node's proposal in flight has the tag `tag`, removes the proposal and returns its id.
    fn take_own(&self, tag: Option<Tag>) -> Option<ProposalId> {
        let in_flight = self.in_flight.borrow_mut().take_if(|in_flight| Some(in_flight.tag) == tag)?;
        self.counters.count(|stats| record(&mut stats.proposal_nanos, in_flight.since.elapsed()));
        self.in_flight_applied.notify_one();
        Some(in_flight.proposal)
    }

    /// Makes the locally built snapshot `built` current, unless the current snapshot is newer.
    async fn install_built_snapshot(&self, built: &WholeSnapshot) -> io::Result<()> {
        let mut current = self.current.lock().await;
        if current.as_ref().is_some_and(|current| current.meta.last_log_id > built.meta.last_log_id) {
            return Ok(());
        }
        let folder = Arc::clone(&self.folder);
        retry_while_disk_full(&self.workers, move || snapshot::put_in_place(&*folder, false)).await?;
        *current = Some(built.clone());
        Ok(())
    }
}

pub(super) struct StateMachineAdapter {
    shared: Rc<RaftShared>,
    /// Bytes of the entries that were applied since the last snapshot was started.
    bytes: usize,
}

impl StateMachineAdapter {
    pub fn new(shared: Rc<RaftShared>) -> Self {
        Self { shared, bytes: 0 }
    }

    pub fn applied_state(&self) -> (Option<LogId>, StoredMembership) {
        let machine = self.shared.machine.borrow();
        (machine.applied, machine.membership.clone())
    }

    pub async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin,
    {
        let (mut applied, mut duplicates) = (0, 0);
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            let entry = LogEntry::from(entry);
            if let EntryPayload::Normal(payload) = &entry.payload {
                self.bytes += payload.bytes();
            }
            let outcome = self.shared.machine.borrow_mut().apply(&entry);
            match outcome {
                ApplyEffect::Nothing => {}
                ApplyEffect::Duplicate => duplicates += 1,
                ApplyEffect::Change { revision, tag, entry } => {
                    if let Err(error) = self.shared.incarnation.check(tag) {
                        return Err(self.shared.refuse(error).await);
                    }
                    let proposal = self.shared.take_own(tag);
                    self.shared.owner.tell(OwnerEvent::Committed { revision, proposal, entry }).await?;
                }
            }
            applied += 1;
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        self.shared.counters.count(|stats| {
            stats.applied += applied;
            stats.duplicates += duplicates;
        });
        if self.bytes > SNAPSHOT_BYTES {
            self.bytes = 0;
            self.shared.snapshot_due.notify_one();
        }
        Ok(())
    }

    pub async fn snapshot_builder(&mut self) -> SnapshotFileBuilder {
        self.bytes = 0;
        let machine = self.shared.machine.borrow().clone();
        let state = self.shared.owner.request_state(machine.revision).await;
        SnapshotFileBuilder { shared: Rc::clone(&self.shared), machine, state: Some(state) }
    }

    pub async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<TypeConfig>,
        file: SnapshotFile,
    ) -> Result<(), io::Error> {
        let (folder, received) = (Arc::clone(&self.shared.folder), file.clone());
        let mut file = match &file.content {
            Some(_) => file,
            None => {
                retry_while_disk_full(&self.shared.workers, move || received.receive_in(&*folder)).await?
            }
        };
        let content = file.content.take().expect("what was received was read");
        let SnapshotContent { machine, state } = Arc::unwrap_or_clone(content);
        let revision = machine.revision;
        if SnapshotMetaOf::<TypeConfig>::from(machine.meta()) != *meta {
            return Err(io::Error::other("a snapshot covers another part of the log than announced"));
        }
        if let Err(error) = self.shared.incarnation.check_all(&machine) {
            return Err(self.shared.refuse(error).await);
        }
        {
            let mut current = self.shared.current.lock().await;
            let folder = Arc::clone(&self.shared.folder);
            retry_while_disk_full(&self.shared.workers, move || snapshot::put_in_place(&*folder, true))
                .await?;
            *current = Some(Snapshot { meta: meta.clone(), snapshot: file });
        }
        self.bytes = 0;
        let in_flight =
            self.shared.in_flight.borrow_mut().take_if(|in_flight| machine.has_applied(in_flight.tag));
        *self.shared.machine.borrow_mut() = machine;
        self.shared.counters.count(|stats| stats.snapshots_installed += 1);
        self.shared.owner.tell(OwnerEvent::Installed { revision, state }).await?;
        if let Some(in_flight) = in_flight {
            // Leaders refuse proposals of a node that lags this far, so this case hardly ever occurs.
            self.shared.owner.tell(OwnerEvent::ProposalReplaced(in_flight.proposal)).await?;
            self.shared.in_flight_applied.notify_one();
        }
        Ok(())
    }

    pub async fn current_snapshot(&self) -> Option<WholeSnapshot> {
        self.shared.current.lock().await.clone()
    }
}

/// Builds one snapshot of the state as it was when the builder was created.
pub(super) struct SnapshotFileBuilder {
    shared: Rc<RaftShared>,
    machine: AppliedState,
    state: Option<LocalBoxFuture<'static, io::Result<SnapshotState>>>,
}

impl SnapshotFileBuilder {
    pub async fn build(&mut self) -> Result<WholeSnapshot, io::Error> {
        let state = self.state.take().expect("a builder builds once").await?;
        state.check(self.machine.revision).map_err(io::Error::other)?;
        let (folder, machine) = (Arc::clone(&self.shared.folder), self.machine.clone());
        let build = move || snapshot::build(&*folder, &machine, &state);
        let file = retry_while_disk_full(&self.shared.workers, build).await?;
        let built = Snapshot { meta: self.machine.meta().into(), snapshot: file };
        self.shared.install_built_snapshot(&built).await?;
        self.shared.counters.count(|stats| stats.snapshots_built += 1);
        Ok(built)
    }
}
