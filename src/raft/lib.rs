//! The Raft group that replicates the metadata log. It takes proposals and delivers committed entries. openraft
//! implements the protocol, and redb stores the log.
//!
//! This driver runs on the control core, in a `LocalSet` of its tokio runtime. A dedicated thread writes and flushes
//! the log, and snapshots use the runtime's blocking threads. Other modules use the group through `Raft` and
//! `Event`, and messages to other nodes go through `highwater::net`.
//!
//! In the data directory, `raft/log.*` holds the votes and log entries. `raft/snapshot` holds the metadata image (the
//! cluster's complete metadata) as of some log index. The current state exists only in memory: the control loop owns
//! the image, and this module owns the rest, such as the membership.
//!
//! [`Store`] runs the same driver outside a Highwater node, to replicate a state machine of your own.

mod adapter;
mod admin;
mod applied_state;
mod candidacy;
mod cold_start;
mod contact;
mod convert;
mod display;
mod diverged;
mod heartbeat;
#[cfg_attr(not(internals), doc(hidden))]
pub mod host;
mod leadership;
mod lease;
mod log;
mod metrics;
mod network;
mod older_copy;
mod owner;
mod peer;
mod propose;
mod runtime;
mod serve;
mod snapshot;
mod state;
mod stop;
mod store;
mod transfer;
#[cfg_attr(not(internals), doc(hidden))]
pub mod types;
mod watch;
#[cfg_attr(not(internals), doc(hidden))]
pub mod wire;

#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use highwater_base::task::spawn_local;
use highwater_shards::ids::{NodeId, Revision};
use highwater_shards::round_trip;
use openraft::async_runtime::WatchReceiver as _;
use openraft::{Config, SnapshotPolicy};
use send_wrapper::SendWrapper;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::task::AbortHandle;

pub use self::admin::AdminError;
pub use self::admin::{Progress, Status};
use self::applied_state::{AppliedState, ApplyEffect};
use self::cold_start::{ElectionWait, VoteGate, VoterPoller};
use self::contact::Contacts;
use self::heartbeat::HeartbeatGate;
use self::host::{Folder, ThreadWorkers, Workers};
pub use self::log::LogBatchCounts;
use self::log::{LogReader, UnstartedLog};
use self::metrics::RaftCounters;
pub use self::metrics::RaftStats;
use self::network::AnyNetwork;
use self::older_copy::ProposalTagger;
pub use self::owner::REPLACED_BY_SNAPSHOT;
use self::owner::{OwnerEvent, RecoverableState, StateOwner};
use self::peer::RaftClientFactory;
use self::propose::{Proposer, QueuedProposal, Retries};
use self::serve::{LeaderContact, RaftServer, SnapshotTransfers};
use self::snapshot::SnapshotFile;
use self::state::RaftShared;
pub use self::store::{StateMachine, Store, StoreConfig};
#[cfg_attr(not(internals), doc(hidden))]
pub use self::types::DiskId;
pub use self::types::Member;
use self::types::{Payload, TypeConfig, raft_id};
use highwater_control::{Input, ProposalId};
use highwater_metadata::command::Entry;
use highwater_metadata::image::{Image, Incarnation};
use highwater_net::{CallError, Class, Incoming, Network};
use highwater_store::error::StoreErrorCause;
use highwater_store::folder::FsFolder;
use highwater_store::{StoreError, write_ahead};

pub use self::wire::{APPEND, PRE_VOTE, PROPOSE, SNAPSHOT_CHUNK, TRANSFER_LEADER, VOTE};

// The name that released versions have for this type.
#[doc(hidden)]
pub use self::NoNetwork as Alone;

// The names that released versions have for these types.
#[doc(hidden)]
pub use self::{LogBatchCounts as Contents, RecoveredRaft as Opened};

type RaftGroup = openraft::Raft<TypeConfig, SendWrapper<state::StateMachineAdapter>>;

/// Name of the Raft folder in the data directory.
#[cfg_attr(not(internals), doc(hidden))]
pub const FOLDER: &str = "raft";
/// Name of the log's database in that folder.
#[doc(hidden)]
pub const LOG_FILE: &str = log::FILE_NAME;

/// Capacity of the control loop's event queue. While the queue is full, Raft waits and applies no committed entries.
const EVENTS_MAX: usize = 1024;
/// Maximum number of proposals that can wait while another is in flight. Further proposals fail. This is only a
/// safeguard, because the node normally makes one proposal at a time.
const PROPOSALS_MAX: usize = 64;
/// Maximum size of a log entry in bytes. A larger entry would hold up votes and heartbeats.
#[cfg_attr(not(internals), doc(hidden))]
pub const ENTRY_BYTES_MAX: usize = 1024 * 1024;
/// The leader is considered lost after no contact for `SILENCE_FACTOR * election_max`.
const SILENCE_FACTOR: u32 = 2;
/// A node tries this many times to take over from a leader that is
/// reported dead. The attempts are one heartbeat interval apart.
const FAILOVER_ATTEMPTS: u32 = 10;
/// Number of distinct election delays after a leader dies. To avoid split votes, the candidates wait 0, 1/4, 2/4 or 3/4
/// of a heartbeat interval, and two round trips for each candidate before them.
const ELECTION_DELAY_SLOTS: u32 = 4;

/// The words by which a stored [`RaftError::Diverged`] is recognized.
#[doc(hidden)]
pub const DIVERGED: &str = "the metadata has two histories";

/// Configuration of the Raft group on this node. The durations must be the same on all nodes.
#[derive(Clone, Debug)]
#[cfg_attr(not(internals), doc(hidden))]
pub struct RaftConfig {
    /// This node's id.
    pub node: NodeId,
    /// The node's current incarnation, which is higher than all earlier ones. The node's proposals are tagged with it.
    pub incarnation: Incarnation,
    /// Interval between the leader's heartbeats.
    pub heartbeat: Duration,
    /// Lower bound of the random delay before a follower starts an election. The delay begins when the leader's lease
    /// expires.
    pub election_min: Duration,
    /// Upper bound of the random delay before a follower starts an election.
    ///
    /// It also serves as the leader's lease time: a follower grants no votes for this long after hearing from the
    /// leader.
    pub election_max: Duration,
    /// Number of log entries after which a new snapshot is built.
    pub snapshot_every: u64,
    /// Number of entries that stay in the log after a snapshot has covered them. With these entries, a node that was
    /// briefly away can catch up without a snapshot.
    pub keep_entries: u64,
    /// Seeds the random election timeouts. Nodes of one group must have different seeds.
    pub seed: u64,
}

impl RaftConfig {
    /// Returns the default configuration, with a seed derived from the node id and the incarnation.
    pub fn new(node: NodeId, incarnation: Incarnation) -> Self {
        Self {
            node,
            incarnation,
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(300),
            election_max: Duration::from_millis(600),
            snapshot_every: 10_000,
            keep_entries: 5_000,
            seed: u64::from(node.0) << 32 ^ incarnation.0,
        }
    }

    fn openraft(&self) -> Result<Config, openraft::ConfigError> {
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let config = Config {
            cluster_name: "highwater".into(),
            heartbeat_interval: ms(self.heartbeat),
            election_timeout_min: ms(self.election_min),
            election_timeout_max: ms(self.election_max),
            // `candidacy::guard` enables elections.
            enable_elect: false,
            enable_pre_vote: Some(true),
            // A leader that restarts has to be elected again. Without a new vote, it could
            // lead with a state that is older than what was read from it before the restart.
            enable_leader_restore: Some(false),
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.snapshot_every.max(1)),
            max_in_snapshot_log_to_keep: self.keep_entries,
            replication_lag_threshold: self.snapshot_every + self.keep_entries,
            purge_batch_size: 256,
            max_payload_entries: 1024,
            // A whole snapshot needs no tight limit, because each of its chunks has a deadline.
            install_snapshot_timeout: 3_600_000,
            backoff: Some("50ms 100ms 200ms ...1s".into()),
            ..Config::default()
        };
        config.validate()
    }
}

/// An event that the Raft group sends to the control loop. Events are delivered in order.
#[derive(Debug)]
#[cfg_attr(not(internals), doc(hidden))]
pub enum Event {
    /// An input for the control core's state machine: [`Input::Committed`],
    /// [`Input::ProposalFailed`], [`Input::Image`] or [`Input::Leadership`].
    Input(Input),
    /// Asks the control loop for a copy of the metadata, to build a snapshot.
    WantImage {
        /// The revision of the last change delivered before this event. The copy must have exactly this revision.
        revision: Revision,
        /// The channel on which the control loop returns the metadata.
        reply: oneshot::Sender<Box<Image>>,
    },
    /// The Raft group has stopped on this node, so the node has to stop.
    Failed(RaftError),
}

/// Why the Raft group cannot start or cannot continue on this node.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
#[cfg_attr(not(internals), doc(hidden))]
pub enum RaftError {
    /// The Raft group failed to start or has stopped, for the given reason.
    #[error("the metadata log has failed: {0}")]
    Fatal(String),
    /// openraft rejected the configured heartbeat interval or election timeouts.
    #[error("the timeouts in `cluster.raft` do not fit together: {0}")]
    Config(String),
    /// The thread that writes the log could not be started.
    #[error("cannot start the thread of the metadata log: {0}")]
    Thread(String),
    /// The data directory is an older copy, such as a restored backup. This node has acknowledged data that is missing
    /// from the copy.
    #[error(
        "the data directory of node {node} is an older copy, which lacks what the node acknowledged since: \
         {evidence}. The cluster cannot count on such a node. Run `highwater cluster replace {node}` on a \
         running node, then start this one again: it keeps its partition logs. But if the newer data directory still \
         exists, only start the node from that one"
    )]
    OlderCopy {
        /// This node's id.
        node: NodeId,
        /// A human-readable description of how the data directory was found to be outdated.
        evidence: String,
    },
    /// The leader lacks entries that this node knows as committed.
    #[error(
        "{DIVERGED}: the leader, node {leader}, lacks changes that node {node} knows as committed, because a node \
         started from an older copy of its data directory while this one was away. The leader's history goes on. Run \
         `highwater cluster replace {node}` on a running node, then start this one again: it moves all its records \
         to partitions/*.set-aside, and copies the partitions anew"
    )]
    Diverged {
        /// This node's id.
        node: NodeId,
        /// The leader of the other history.
        leader: NodeId,
    },
}

/// The state recovered from a Raft folder.
#[cfg_attr(not(internals), doc(hidden))]
pub struct RecoveredRaft {
    /// The recovered log and snapshot, to pass to [`Raft::start`].
    pub storage: Storage,
    /// The metadata image as of the last entry known to be committed. It does not include the assignment of partitions
    /// to shards. Later entries arrive as events.
    pub image: Image,
}

/// The log and the snapshot, to be given to [`Raft::start`].
#[cfg_attr(not(internals), doc(hidden))]
pub struct Storage {
    folder: Arc<dyn Folder>,
    log: UnstartedLog,
    machine: AppliedState,
    snapshot: Option<SnapshotFile>,
    election_wait: Option<ElectionWait>,
}

impl Storage {
    /// Allows for this storage being an older copy: the member then waits up to `wait` for missing voters before it
    /// votes or follows a leader. `wall` is the time since 1970.
    #[must_use]
    pub fn with_election_wait(self, wait: Duration, wall: Duration) -> Self {
        Self { election_wait: Some(ElectionWait { wait, wall }), ..self }
    }

    /// Returns the id of the disk that the log was created for.
    pub fn disk(&self) -> DiskId {
        self.log.disk()
    }

    /// Returns all entries of the log, for inspection before the group starts.
    ///
    /// # Errors
    /// When an entry is missing or damaged.
    pub fn entries(&self) -> Result<Vec<types::LogEntry>, StoreError> {
        let (mut entries, range) = (Vec::new(), self.log.range());
        let mut next = range.start;
        while next < range.end {
            entries.extend(self.log.read(next..range.end)?);
            next = range.start + entries.len() as u64;
        }
        Ok(entries)
    }

    /// Returns the highest revision that the entries of this log can lead to.
    #[doc(hidden)]
    pub fn revision_max(&self) -> Revision {
        let applied = self.machine.applied.map_or(0, |id| id.index + 1);
        Revision(self.machine.revision.0 + self.log.range().end.saturating_sub(applied))
    }

    /// Whether this node has neither voted nor stored anything yet.
    pub fn is_new(&self) -> bool {
        self.log.is_new() && self.snapshot.is_none()
    }
}

/// Opens the Raft folder, or creates it with the disk id `disk`. An existing folder keeps its original disk id.
///
/// # Errors
/// When the folder is damaged, in use or of another version.
#[cfg_attr(not(internals), doc(hidden))]
pub fn open(folder: &Path, disk: DiskId) -> Result<RecoveredRaft, StoreError> {
    let failed =
        |error: std::io::Error| StoreError::Io { file: folder.to_owned(), reason: error.to_string() };
    let directory = Arc::new(FsFolder::make(folder).map_err(failed)?);
    // The log holds password hashes.
    let mode = std::fs::metadata(folder).map_err(failed)?.permissions().mode();
    if mode & 0o007 != 0
        && let Err(error) = std::fs::set_permissions(folder, Permissions::from_mode(mode & !0o007))
    {
        highwater_base::warn!(%error, "other users of this host can read the password hashes in {}", folder.display());
    }
    let opened = open_in(Arc::clone(&directory) as Arc<dyn Folder>, disk)?;
    directory.sync_parent().map_err(failed)?;
    Ok(opened)
}

/// Opens or creates the Raft log and snapshot in `folder`. Unlike [`open`], this function takes a [`Folder`] trait
/// object instead of a path.
///
/// # Errors
/// Fails if the folder is damaged, is in use, or has another format version.
#[cfg_attr(not(internals), doc(hidden))]
pub fn open_in(folder: Arc<dyn Folder>, disk: DiskId) -> Result<RecoveredRaft, StoreError> {
    let mut image = Image::default();
    let storage = recover(folder, disk, &mut image)?;
    Ok(RecoveredRaft { storage, image })
}

/// Opens or creates the Raft folder, and brings `replica` up to the last entry that is known to be committed.
fn recover(
    folder: Arc<dyn Folder>,
    disk: DiskId,
    replica: &mut dyn RecoverableState,
) -> Result<Storage, StoreError> {
    let file = folder.path().join(log::FILE_NAME);
    let failed = |error: std::io::Error| StoreErrorCause::Redb(redb::Error::Io(error)).at(&file);
    let journal = folder.direct(log::JOURNAL_NAME).map_err(failed)?;
    let mark = folder.backend(log::MARK_NAME).map_err(|error| StoreErrorCause::from(error).at(&file))?;
    let databases = Arc::clone(&folder);
    let opener =
        Box::new(move |builder: &redb::Builder| write_ahead::create(builder, &*databases, log::FILE_NAME));
    let journal_bytes = folder.journal_bytes();
    let place = log::RaftLogFiles { file: file.clone(), opener, journal, mark, journal_bytes };
    let log = UnstartedLog::open(place, disk)?;
    let snapshot = snapshot::open(&*folder)?;
    // New file names survive a crash only once the folder is flushed.
    folder.sync().map_err(failed)?;
    let content = snapshot.as_ref().and_then(|snapshot| snapshot.content.clone());
    let damaged = |reason: String| StoreError::Damaged { file: file.clone(), reason };
    let mut machine = AppliedState::default();
    if let Some(content) = content.map(Arc::unwrap_or_clone) {
        machine = content.machine;
        replica.restore(machine.revision, content.state).map_err(damaged)?;
    }
    if log.purged() > machine.applied {
        return Err(damaged("the snapshot that replaced its first entries is missing".into()));
    }
    let committed = log.committed();
    while machine.applied < committed {
        let first = machine.applied.map_or(0, |id| id.index + 1);
        let end = committed.map_or(0, |id| id.index + 1);
        for entry in log.read(first..end)? {
            if let ApplyEffect::Change { revision, entry, .. } = machine.apply(&entry) {
                replica.replay(revision, &entry).map_err(|cause| cause.at(&file))?;
            }
        }
    }
    Ok(Storage { folder, log, machine, snapshot, election_wait: None })
}

/// A handle to the Raft group on this node. All clones belong to the same group; [`Raft::shutdown`] ends it.
#[derive(Clone)]
#[cfg_attr(not(internals), doc(hidden))]
pub struct Raft(Rc<RaftInner>);

struct RaftInner {
    node: NodeId,
    disk: DiskId,
    heartbeat: Duration,
    /// Timeout of each step of a leadership transfer; equal to the maximum election timeout.
    contact_timeout: Duration,
    request_transfer: transfer::LeaderTransferFn,
    group: RaftGroup,
    log: LogReader,
    shared: Rc<RaftShared>,
    counters: RaftCounters,
    proposal_queue: mpsc::Sender<QueuedProposal>,
    server: Rc<RaftServer>,
    tasks: Vec<AbortHandle>,
}

impl Raft {
    /// Starts the Raft group on this node. Call this within a tokio `LocalSet`.
    ///
    /// # Errors
    /// When the configured timeouts are inconsistent, the log cannot be read or written, or the data directory is an
    /// older copy, such as a restored backup.
    pub async fn start(
        config: RaftConfig,
        storage: Storage,
        net: impl Network,
    ) -> Result<(Self, mpsc::Receiver<Event>), RaftError> {
        Self::start_with(config, storage, net, Rc::new(ThreadWorkers)).await
    }

    /// Starts this node's Raft instance like [`Raft::start`], but lets `workers` run the blocking disk operations.
    ///
    /// # Errors
    /// - The configured timeouts are inconsistent.
    /// - The log cannot be read or written.
    /// - The data directory is out of date, for example because it was restored from a backup.
    pub async fn start_with(
        config: RaftConfig,
        storage: Storage,
        net: impl Network,
        workers: Rc<dyn Workers>,
    ) -> Result<(Self, mpsc::Receiver<Event>), RaftError> {
        let (events, inbox) = mpsc::channel(EVENTS_MAX);
        let raft =
            Self::start_for(StateOwner::Control(events), config, storage, Rc::new(net), workers).await?;
        Ok((raft, inbox))
    }

    /// The future is boxed, since each crate that awaits an `async fn` compiles it again, with all that it calls.
    fn start_for(
        owner: StateOwner,
        config: RaftConfig,
        storage: Storage,
        net: AnyNetwork,
        workers: Rc<dyn Workers>,
    ) -> LocalBoxFuture<'static, Result<Self, RaftError>> {
        Box::pin(Self::start_tasks(owner, config, storage, net, workers))
    }

    async fn start_tasks(
        owner: StateOwner,
        config: RaftConfig,
        storage: Storage,
        net: AnyNetwork,
        workers: Rc<dyn Workers>,
    ) -> Result<Self, RaftError> {
        runtime::seed(config.seed);
        let openraft = config.openraft().map_err(|error| RaftError::Config(error.to_string()))?;
        let disk = storage.disk();
        let Storage { folder, log, machine, snapshot, election_wait } = storage;
        let counters = RaftCounters::default();
        let incarnation = ProposalTagger::new(config.node, config.incarnation.0, config.seed);
        incarnation.check_all(&machine)?;
        let log = log
            .start(counters.clone(), |writer| workers.start_log(writer))
            .map_err(|error| RaftError::Thread(error.to_string()))?;
        let reader = log.reader();
        let current = snapshot.map(|mut file| {
            let content = file.content.take().expect("an opened snapshot was read");
            openraft::Snapshot { meta: content.machine.meta().into(), snapshot: file }
        });
        let shared = RaftShared::new(
            (folder, Rc::clone(&workers)),
            owner.clone(),
            counters.clone(),
            machine,
            incarnation,
            current,
        );
        let shared = Rc::new(shared);
        let stop = Rc::clone(&shared.stop);
        let gate = Rc::new(VoteGate::closed(config.election_min));
        let contacts = Rc::new(Contacts::new(&config));
        let peers = RaftClientFactory {
            contacts: Rc::clone(&contacts),
            net: net.clone(),
            counters: counters.clone(),
            workers,
            acknowledged: Rc::default(),
            stop,
            gate: Rc::clone(&gate),
        };
        let machine = state::StateMachineAdapter::new(Rc::clone(&shared));
        let id = raft_id(config.node);
        let (peers, log, machine) =
            (SendWrapper::new(peers), SendWrapper::new(log), SendWrapper::new(machine));
        let group = RaftGroup::new(id, Arc::new(openraft), peers, log, machine).await;
        let group = group.map_err(|error| RaftError::Fatal(error.to_string()))?;
        contacts.metrics.get_or_init(|| group.metrics());
        let heard = Rc::new(Cell::new(LeaderContact::now(None)));
        let silence = SILENCE_FACTOR * config.election_max;
        let poller = VoterPoller {
            me: config.node,
            gate: Rc::clone(&gate),
            group: group.clone(),
            log: reader.clone(),
            net: net.clone(),
            pause: config.heartbeat / 2,
            contact_timeout: silence,
        };
        let asking = poller.clone().begin(election_wait).await.map(spawn_local);
        let flushing = election_wait.map(|_| spawn_local(reader.clone().flush_commits(config.heartbeat / 2)));
        let server = RaftServer {
            gate,
            group: group.clone(),
            log: reader.clone(),
            shared: Rc::clone(&shared),
            counters: counters.clone(),
            contacts: Rc::clone(&contacts),
            calls: Cell::new(0),
            conflicts: Cell::new(0),
            heartbeats: HeartbeatGate::default(),
            heard: Rc::clone(&heard),
            followed: Cell::new(None),
            receiving: Mutex::new(SnapshotTransfers::default()),
            chunk_in_progress: Cell::new(None),
        };
        let (proposal_queue, proposal_receiver) = mpsc::channel(PROPOSALS_MAX);
        let request_transfer = transfer::request_over(net.clone(), config.election_max);
        let proposer = Proposer {
            node: config.node,
            group: group.clone(),
            net,
            shared: Rc::clone(&shared),
            counters: counters.clone(),
        };
        let snapshots = (group.clone(), Rc::clone(&shared));
        let tasks = [
            spawn_local(proposer.run(proposal_receiver)),
            spawn_local(poller.end_stale_lease(config.election_max)),
            spawn_local(candidacy::guard(group.clone(), id, disk)),
            spawn_local(leadership::watch(group.clone(), owner, heard, contacts, silence)),
            spawn_local(async move {
                let (group, shared) = snapshots;
                loop {
                    shared.snapshot_due.notified().await;
                    // This fails only when the group has ended, which needs no snapshot.
                    let _ = group.trigger().snapshot().await;
                }
            }),
        ];
        let tasks = tasks.iter().chain(&asking).chain(&flushing).map(|task| task.abort_handle()).collect();
        let inner = RaftInner {
            node: config.node,
            disk,
            heartbeat: config.heartbeat,
            contact_timeout: config.election_max,
            request_transfer,
            group,
            log: reader,
            shared,
            counters,
            proposal_queue,
            server: Rc::new(server),
            tasks,
        };
        Ok(Self(Rc::new(inner)))
    }

    /// Starts an election to replace the leader `gone`, which is reported dead. The election starts as soon as that
    /// leader's lease expires on this node, without the usual random delay. A pre-vote comes first, so a leader that
    /// still reaches a majority is not disturbed.
    ///
    /// `turn` delays the campaign so that candidates do not split the vote. Each candidate should pass a different
    /// value: 0, 1, 2 and so on.
    pub async fn succeed(&self, gone: NodeId, turn: u32) {
        let distance = round_trip::excess(self.0.server.contacts.round_trip_max().unwrap_or_default());
        let slot = self.0.heartbeat / ELECTION_DELAY_SLOTS + 2 * distance;
        tokio::time::sleep(slot * turn.min(ELECTION_DELAY_SLOTS - 1)).await;
        for _ in 0..FAILOVER_ATTEMPTS {
            if self.check_disk(self.0.node, self.0.disk).is_err() {
                return;
            }
            // An error means that the group has ended, which an event reports.
            if self.status().leader != Some(gone) || self.0.group.trigger().elect(true).await.is_err() {
                return;
            }
            tokio::time::sleep(self.0.heartbeat + distance / 2).await;
        }
    }

    /// Lets this node vote although the lease of the leader `gone` still lasts, because that leader's port is closed.
    ///
    /// The lease only keeps a working leader from being disturbed: no read relies on it. An election still needs a
    /// majority of voters that have each found the port closed.
    #[doc(hidden)]
    pub async fn give_up_on(&self, gone: NodeId) {
        let vote = self.0.group.metrics().borrow_watched().vote;
        if self.status().leader == Some(gone) {
            self.0.server.contacts.given_up.set(Some(vote.into()));
            lease::end(&self.0.group, vote.into()).await;
        }
    }

    /// Returns the leader that has sent to this node within an election timeout.
    #[doc(hidden)]
    pub fn followed(&self) -> Option<highwater_net::auth::PeerIdentity> {
        let (leader, at) = self.0.server.followed.get()?;
        (at.elapsed() < self.0.contact_timeout + self.slack()).then_some(leader)
    }

    /// Tells the round trips to the nodes that gossip takes for alive.
    #[doc(hidden)]
    pub fn set_round_trips(&self, gossiped: Vec<(NodeId, Duration)>) {
        self.0.server.contacts.gossiped.replace(gossiped);
    }

    /// Returns those round trips, after the ones of this leader's heartbeats.
    #[doc(hidden)]
    pub fn round_trips(&self) -> Vec<(NodeId, Duration)> {
        self.0.server.contacts.round_trips()
    }

    /// Returns the time to add to a wait for the farthest node.
    #[doc(hidden)]
    pub fn slack(&self) -> Duration {
        self.0.server.contacts.slack()
    }

    /// Tells which nodes are neither fenced nor stopping, so that a member that starts need not wait for the others.
    /// Call this only once the metadata shows this node's own registration.
    pub fn set_active(&self, nodes: BTreeSet<NodeId>) {
        self.0.server.gate.set_active(nodes);
    }

    /// Ends the members' wait for the voter `node`, because an operator says that its disk is lost.
    #[doc(hidden)]
    pub fn declare_lost(&self, node: NodeId) {
        self.0.server.gate.give_up(BTreeSet::from([node]));
    }

    /// Describes the voters that this node waits for since its start, if it does.
    #[doc(hidden)]
    pub fn waits_for(&self) -> Option<String> {
        self.0.server.gate.waits_for()
    }

    /// Proposes a change. Exactly one event reports its outcome.
    pub fn propose(&self, proposal: ProposalId, entry: &Entry) {
        self.propose_bytes(proposal, entry.encode().into(), Retries::of(entry));
    }

    /// Like [`Self::propose`], but a change that removes a node or gives up its disk succeeds only in a term that this
    /// node leads now.
    #[doc(hidden)]
    pub fn propose_for_control(&self, proposal: ProposalId, entry: &Entry) {
        self.propose_bytes(proposal, entry.encode().into(), Retries::for_control(entry));
    }

    fn propose_bytes(&self, proposal: ProposalId, body: Bytes, retries: Retries) {
        self.0.counters.count(|stats| stats.proposals += 1);
        if body.len() > ENTRY_BYTES_MAX {
            let reason = format!("a metadata change of {} bytes is too large, split the request", body.len());
            return self.fail(proposal, reason);
        }
        if self.is_full() && retries != Retries::Forever {
            return self.fail(proposal, "no space left for the metadata".into());
        }
        let queued = QueuedProposal { proposal, body, retries, since: clock() };
        if self.0.proposal_queue.try_send(queued).is_err() {
            self.fail(
                proposal,
                format!("{PROPOSALS_MAX} metadata changes are waiting already, try again later"),
            );
        }
    }

    fn fail(&self, proposal: ProposalId, reason: String) {
        self.0.counters.count(|stats| stats.proposals_failed += 1);
        let owner = self.0.shared.owner.clone();
        spawn_local(async move {
            // If the control loop has ended, nobody waits for this event.
            let _ = owner.tell(OwnerEvent::ProposalFailed { proposal, reason }).await;
        });
    }

    /// Replicates a log entry with the filler payload `bytes`, to benchmark the log. Applying the entry has no effect.
    /// Several probes may be in flight at once.
    ///
    /// # Errors
    /// Fails if this node is not the leader.
    pub async fn probe(&self, bytes: Bytes) -> Result<(), AdminError> {
        self.0.shared.wait_for_transfer().await;
        let written = self.unless_stopping(self.0.group.client_write(Payload::Probe(bytes))).await?;
        written.map(drop).map_err(AdminError::of_write)
    }

    /// Handles a Raft call (kinds 0x01xx) or a forwarded proposal ([`PROPOSE`]). Refuses any other call.
    pub fn on_call(&self, call: Incoming) {
        self.0.server.on_call(call);
    }

    /// Returns the counters and histograms since the group started on this node.
    pub fn stats(&self) -> RaftStats {
        self.0.counters.stats()
    }

    /// Stops the group on this node. Everything that was written
    /// is durable when this returns, unless the disk was full.
    pub async fn shutdown(&self) {
        self.0.tasks.iter().for_each(AbortHandle::abort);
        self.0.shared.stop.set();
        // openraft stops only between two commands, and the current command may be waiting for disk space.
        self.0.log.stop_waiting_for_space();
        // An error means that openraft's task has panicked. It has ended as well, and the panic was reported.
        let _ = self.0.group.shutdown().await;
    }
}

/// A stub network for a node that has no peers.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(not(internals), doc(hidden))]
pub struct NoNetwork;

impl Network for NoNetwork {
    async fn call(
        &self,
        to: NodeId,
        _class: Class,
        _kind: u16,
        _body: Bytes,
        _deadline: Duration,
    ) -> Result<Bytes, CallError> {
        Err(CallError::Unreachable(format!("node {to}: this node is standalone")))
    }
}

#[expect(clippy::disallowed_methods, reason = "driver: measures how long proposals take")]
fn clock() -> std::time::Instant {
    std::time::Instant::now()
}
