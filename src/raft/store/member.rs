//! The thread that runs one member of a Raft store. It batches proposals, applies committed entries, and serves the
//! other members.

use std::any::Any;
use std::fmt::Display;
use std::fs::File;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use highwater_base::blocking::BlockingPool;
use highwater_base::core_mask::CoreMask;
use highwater_base::task::spawn_local;
use highwater_metadata::collect::Collect as _;
use highwater_shards::ids::NodeId;
use openraft::async_runtime::WatchReceiver as _;
use tokio::sync::{mpsc, watch};

use super::founding::{self, CALL_TIMEOUT, MEMBERS, MembersById, RETRY};
use super::replica::{COMMANDS, ErasedMachine, ResultCallback, VersionedMachine};
use super::{COMMAND_BYTES_MAX, StoreConfig};
use crate::host::ThreadWorkers;
use crate::owner::{OwnerEvent, RecoverableState as _, StateOwner, ToStore};
use crate::propose::Retries;
use crate::types::node_id;
use crate::{AdminError, DiskId, EVENTS_MAX, REPLACED_BY_SNAPSHOT, Raft, RaftConfig, RaftError, Storage};
use highwater_base::HostPort;
use highwater_base::entropy::entropy;
use highwater_base::handle::{Error, ErrorKind, Result};
use highwater_control::ProposalId;
use highwater_metadata::envelope::{self, Schema};
use highwater_metadata::image::Incarnation;
use highwater_net::Incoming;
use highwater_net::auth::{ClusterId, PeerIdentity, VERSION};
use highwater_net::peers::{self, Peers};
use highwater_store::StoreError;
use highwater_store::folder::{Folder as _, FsFolder};

/// The capacity of each of a member's two queues: one for proposals, and one for other operations. An operation fails
/// if the queue that it needs is full.
const WAITING_MAX: usize = 65_536;
/// How long a new member may take to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(600);
/// The fixed cluster id that the members of an application's Raft group (a `Store`) send in handshakes. Highwater
/// brokers have a different cluster id. A member therefore cannot connect to a broker, even if the two share a secret.
const STORE_CLUSTER_ID: ClusterId = ClusterId(u128::from_be_bytes(*b"highwater stores"));
/// Schema of the `member` file, which stores the member's id and its last incarnation.
const IDENTITY: Schema = Schema { name: "member of a Raft store", kind: 23, schema: 1 };

/// A queued operation: an encoded command, or a linearizable read if `command` is `None`.
pub(super) struct StoreProposal {
    pub command: Option<Bytes>,
    pub done: ResultCallback,
}

pub(super) enum MemberRequest {
    Read(ResultCallback),
    Status(ResultCallback),
    Add(NodeId, HostPort, ResultCallback),
    Remove(NodeId, ResultCallback),
    Stop,
}

/// The status of the local Raft store replica, published on a watch channel. The channel closes once the replica has
/// stopped and released the lock on its data directory.
pub(super) struct StoreProgress {
    pub version: u64,
    pub failure: Option<Error>,
}

impl StoreProgress {
    /// Returns the error for operations on a Raft store that has stopped. This is the failure that stopped the store,
    /// if there was a failure.
    pub fn error(&self) -> Error {
        self.failure.clone().unwrap_or_else(|| Error::new(ErrorKind::Stopped, "the Raft store has stopped"))
    }
}

type MemberChannels =
    (mpsc::Sender<StoreProposal>, mpsc::Sender<MemberRequest>, watch::Receiver<StoreProgress>);

pub(super) fn start(config: StoreConfig, machine: Box<dyn ErasedMachine>) -> Result<MemberChannels> {
    let mut state = VersionedMachine { machine, version: 0 };
    let (lock, storage, incarnation) = open(&config, &mut state)?;
    let raft = RaftConfig {
        heartbeat: config.election_timeout / 3,
        election_min: config.election_timeout,
        election_max: config.election_timeout.saturating_mul(2),
        snapshot_every: config.snapshot_every.clamp(1, u32::MAX.into()),
        keep_entries: config.snapshot_every / 2,
        seed: u64::from_ne_bytes(entropy().map_err(environment)?),
        ..RaftConfig::new(config.node, incarnation)
    };
    raft.openraft().map_err(|error| {
        Error::new(ErrorKind::Invalid, format!("`election_timeout` cannot work: {error}"))
    })?;
    let ((propose, proposals), (request, requests)) =
        (mpsc::channel(WAITING_MAX), mpsc::channel(WAITING_MAX));
    let (progress, watched) = watch::channel(StoreProgress { version: state.version, failure: None });
    let member = StoreMember {
        state,
        proposals,
        requests,
        progress: progress.clone(),
        in_flight: None,
        overflow: None,
    };
    let cores = CoreMask::of_main_thread();
    let run = move || {
        let _lock = lock;
        let pool = BlockingPool::start("raft-store-call", cores).map_err(environment)?;
        pool.enter();
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(environment)?;
        let ended = tokio::task::LocalSet::new().block_on(&runtime, member.run(config, raft, storage));
        drop(runtime);
        pool.join();
        ended
    };
    let run_and_report = move || {
        let panicked =
            |_| Err(Error::new(ErrorKind::Stopped, "the state machine or a read of it has panicked"));
        if let Err(error) =
            std::panic::catch_unwind(std::panic::AssertUnwindSafe(run)).unwrap_or_else(panicked)
        {
            highwater_base::error!(%error, "the Raft store has ended");
            progress.send_modify(|progress| progress.failure = Some(error));
        }
    };
    let thread = cores.run(|| cores.spawn("raft-store", run_and_report)).and_then(|thread| thread);
    thread.map(|_| (propose, request, watched)).map_err(environment)
}

/// Locks the data directory, restores `state` from it, and increments the start counter stored there. Returns the lock
/// file, the Raft storage and the new count.
fn open(config: &StoreConfig, state: &mut VersionedMachine) -> Result<(File, Storage, Incarnation)> {
    let path = config.data_dir.display();
    let failed = |error| environment(format!("{path}: {error}"));
    let folder =
        Arc::new(FsFolder::make(&std::path::absolute(&config.data_dir).map_err(failed)?).map_err(failed)?);
    let disk = DiskId(u128::from_ne_bytes(entropy().map_err(environment)?));
    // Opening the log writes to it, so the lock comes first.
    let lock = File::create(folder.path().join("lock")).map_err(failed)?;
    lock.try_lock()
        .map_err(|error| environment(format!("{path} is in use by a running member ({error})")))?;
    let storage = crate::recover(Arc::clone(&folder) as _, disk, state).map_err(|error| match error {
        StoreError::Damaged { .. } | StoreError::Undecodable { .. } => {
            damaged(format!("{error}. Remove that member, and add one with a new id"))
        }
        _ => environment(error),
    })?;
    let (node, last): (NodeId, u64) = match std::fs::read(folder.path().join("member")) {
        Ok(bytes) => envelope::open(IDENTITY, &bytes).map_err(|error| damaged(format!("{path}: {error}")))?,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound && storage.is_new() => (config.node, 0),
        Err(error) => return Err(damaged(format!("{path}/member: {error}"))),
    };
    if node != config.node {
        return Err(Error::new(
            ErrorKind::Invalid,
            format!("{path} belongs to member {node}, not to {}", config.node),
        ));
    }
    folder.replace("member", &envelope::seal(IDENTITY, &(node, last + 1))).map_err(failed)?;
    folder.sync_parent().map_err(failed)?;
    Ok((lock, storage, Incarnation(last + 1)))
}

/// The callbacks to run when this member's pending proposal is applied. A member proposes one log entry at a time, as a
/// batch of commands. Linearizable reads wait for the same entry.
#[derive(Default)]
struct InFlightCallbacks {
    commands: Vec<ResultCallback>,
    reads: Vec<ResultCallback>,
}

struct StoreMember {
    state: VersionedMachine,
    proposals: mpsc::Receiver<StoreProposal>,
    requests: mpsc::Receiver<MemberRequest>,
    progress: watch::Sender<StoreProgress>,
    in_flight: Option<InFlightCallbacks>,
    /// A proposal that did not fit into the previous log entry and waits for the next.
    overflow: Option<StoreProposal>,
}

impl StoreMember {
    async fn run(mut self, config: StoreConfig, raft: RaftConfig, storage: Storage) -> Result<()> {
        let StoreConfig { node, listener, founders, secret, .. } = config;
        listener.set_nonblocking(true).map_err(environment)?;
        let listener = tokio::net::TcpListener::from_std(listener).map_err(environment)?;
        let me = PeerIdentity {
            node,
            disk: storage.disk(),
            cluster: Some(STORE_CLUSTER_ID),
            incarnation: raft.incarnation,
            version: VERSION,
        };
        let links = peers::Config { seed: raft.seed, ..peers::Config::default() };
        let (peers, mut calls) =
            Peers::start_with(links, peers::Options::default(), secret, me, Some(listener));
        let (mut found_with, mut early) = (None, Vec::new());
        if storage.is_new() && founders.contains_key(&node) {
            let mut agreed = std::pin::pin!(founding::agree(&peers, &founders));
            found_with = loop {
                tokio::select! {
                    members = &mut agreed => break members?,
                    Some(call) = calls.recv() => match call.kind == MEMBERS.kind {
                        true => founding::answer(call, &MembersById::new()),
                        false => call.refuse("this member has not reached the other founders yet"),
                    },
                    request = self.requests.recv(), if early.len() < WAITING_MAX => match request {
                        None | Some(MemberRequest::Stop) => return Ok(()),
                        Some(request) => early.push(request),
                    },
                }
            };
        }
        founders.iter().for_each(|(node, at)| peers.set_peer(*node, at.into()));
        let (owner, mut reports) = mpsc::channel(EVENTS_MAX);
        let net = Rc::new(peers.clone());
        let raft = Raft::start_for(StateOwner::Store(owner), raft, storage, net, Rc::new(ThreadWorkers));
        let raft = raft.await.map_err(ended)?;
        if let Some(members) = found_with {
            raft.initialize(&members).await.map_err(refused)?;
        }
        spawn_local(follow_members(raft.clone(), peers.clone()));
        early.into_iter().for_each(|request| self.on_request(&raft, &peers, request));
        let served = self.serve(&raft, &peers, &mut calls, &mut reports).await;
        spawn_local(async move { while reports.recv().await.is_some() {} });
        raft.shutdown().await;
        peers.close();
        served
    }

    async fn serve(
        &mut self,
        raft: &Raft,
        peers: &Peers,
        calls: &mut mpsc::Receiver<Incoming>,
        reports: &mut mpsc::Receiver<ToStore>,
    ) -> Result<()> {
        loop {
            if let Some(first) = self.overflow.take_if(|_| self.in_flight.is_none()) {
                self.propose(raft, first);
            }
            tokio::select! {
                Some(first) = self.proposals.recv(), if self.in_flight.is_none() => self.propose(raft, first),
                Some(message) = reports.recv() => match message {
                    ToStore::Report(report) => self.on_report(report)?,
                    // A group that has ended no longer waits for the state.
                    ToStore::RequestState(reply) => drop(reply.send(self.state.save().map_err(damaged)?)),
                },
                Some(call) = calls.recv() => match call.kind == MEMBERS.kind {
                    true => drop(spawn_local(respond_with_members(raft.clone(), call))),
                    false => raft.on_call(call),
                },
                request = self.requests.recv() => match request {
                    None | Some(MemberRequest::Stop) => return Ok(()),
                    Some(request) => self.on_request(raft, peers, request),
                },
            }
        }
    }

    /// Proposes one log entry. It holds the proposal `first`, and as many of the waiting proposals as fit.
    fn propose(&mut self, raft: &Raft, first: StoreProposal) {
        let (mut in_flight, mut commands, mut bytes) = (InFlightCallbacks::default(), Vec::new(), 0);
        for proposal in std::iter::once(first)
            .chain(std::iter::from_fn(|| self.proposals.try_recv().ok()))
            .take(WAITING_MAX)
        {
            // The length of a command takes up to 3 bytes.
            bytes += proposal.command.as_ref().map_or(0, |command| command.len() + 3);
            match proposal.command {
                Some(_) if bytes > COMMAND_BYTES_MAX + 3 => {
                    self.overflow = Some(proposal);
                    break;
                }
                Some(command) => {
                    commands.push(command);
                    in_flight.commands.push(proposal.done);
                }
                None => in_flight.reads.push(proposal.done),
            }
        }
        self.in_flight = Some(in_flight);
        // One entry is in flight at a time, so its id says nothing.
        raft.propose_bytes(ProposalId(0), envelope::seal(COMMANDS, &commands).into(), Retries::Usual);
    }

    fn on_report(&mut self, report: OwnerEvent) -> Result<()> {
        match report {
            OwnerEvent::Committed { revision, proposal, entry } => {
                let in_flight = self.in_flight.take_if(|_| proposal.is_some()).unwrap_or_default();
                self.state.apply(revision, &entry, in_flight.commands).map_err(damaged)?;
                in_flight.reads.into_iter().for_each(|done| self.read(done));
            }
            OwnerEvent::ProposalFailed { reason, .. } => {
                let InFlightCallbacks { commands, reads } =
                    self.in_flight.take().expect("only a proposal in flight fails");
                let error = Error::new(ErrorKind::NotAvailable, reason);
                commands.into_iter().for_each(|done| done(Err(error.clone())));
                reads.into_iter().for_each(|done| done(Err(error.clone())));
            }
            OwnerEvent::ProposalReplaced(_) => {
                let in_flight = self.in_flight.take().expect("only a proposal in flight is replaced");
                let error = Error::new(ErrorKind::NotAvailable, REPLACED_BY_SNAPSHOT).unknown();
                in_flight.commands.into_iter().for_each(|done| done(Err(error.clone())));
                in_flight.reads.into_iter().for_each(|done| self.read(done));
            }
            OwnerEvent::Installed { revision, state } => {
                self.state.restore(revision, state).map_err(damaged)?
            }
            OwnerEvent::Leadership { .. } => {}
            OwnerEvent::Failed(error) => return Err(ended(error)),
        }
        let version = self.state.version;
        self.progress
            .send_if_modified(|progress| std::mem::replace(&mut progress.version, version) != version);
        Ok(())
    }

    fn read(&mut self, done: ResultCallback) {
        done(Ok(&mut *self.state.machine));
    }

    fn on_request(&mut self, raft: &Raft, peers: &Peers, request: MemberRequest) {
        let (raft, peers) = (raft.clone(), peers.clone());
        match request {
            MemberRequest::Read(done) => self.read(done),
            MemberRequest::Status(done) => done(Ok(&mut raft.status())),
            MemberRequest::Add(node, at, done) => {
                spawn(done, async move { add(&raft, &peers, node, &at).await })
            }
            MemberRequest::Remove(node, done) => {
                spawn(done, async move { raft.remove(node).await.map_err(refused) })
            }
            MemberRequest::Stop => unreachable!("it ends the loop that receives it"),
        }
    }
}

fn spawn(done: ResultCallback, change: impl Future<Output = Result<()>> + 'static) {
    spawn_local(async move {
        done(change.await.as_mut().map(|unit| unit as &mut dyn Any).map_err(|error| error.clone()));
    });
}

async fn add(raft: &Raft, peers: &Peers, node: NodeId, at: &HostPort) -> Result<()> {
    let invalid = |why| Err(Error::new(ErrorKind::Invalid, why));
    if raft.has_applied_of(node) && !raft.status().members.contains_key(&node) {
        return invalid(format!("member {node} was removed: give the new member another id"));
    }
    let peer = peers.probe(&at.into(), CALL_TIMEOUT).await;
    let peer =
        peer.map_err(|error| Error::new(ErrorKind::NotAvailable, format!("member {node}: {error}")))?;
    if peer.node != node {
        return invalid(format!("{at} is member {}, not {node}", peer.node));
    }
    raft.add_learner(node, crate::Member { disk: peer.disk, cluster_addr: at.to_string() })
        .await
        .map_err(refused)?;
    let until = tokio::time::Instant::now() + CATCH_UP_TIMEOUT;
    loop {
        match raft.promote(node).await {
            Err(AdminError::Lags(_)) if tokio::time::Instant::now() < until => {
                tokio::time::sleep(RETRY).await
            }
            promoted => return promoted.map_err(refused),
        }
    }
}

/// Sends the list of members to a peer that asks for it during bootstrap. The list comes directly from Raft's state,
/// because Raft's metrics show no members for a moment after Raft starts.
async fn respond_with_members(raft: Raft, call: Incoming) {
    let members = raft.0.group.with_raft_state(|state| {
        let nodes = state.membership_state.effective().nodes();
        nodes.filter_map(|(id, member)| Some((node_id(*id)?, member.clone()))).collect_tree::<MembersById>()
    });
    match members.await {
        Ok(members) if !members.is_empty() => founding::answer(call, &members),
        _ => call.refuse("this member has not heard the leader yet"),
    }
}

/// Passes each member's address and disk id to `peers` whenever the membership changes.
async fn follow_members(raft: Raft, peers: Peers) {
    let mut metrics = raft.0.group.server_metrics();
    loop {
        let known = metrics.borrow_and_update().membership_config.clone();
        for (id, member) in known.nodes() {
            if let (Some(node), Some(at)) = (node_id(*id), HostPort::parse(&member.cluster_addr)) {
                peers.set_peer(node, (&at).into());
                peers.set_disk(node, member.disk);
            }
        }
        if metrics.wait_until(|now| now.membership_config != known).await.is_err() {
            return;
        }
    }
}

fn environment(error: impl Display) -> Error {
    Error::new(ErrorKind::Environment, error.to_string())
}

fn damaged(error: impl Display) -> Error {
    Error::new(ErrorKind::Damaged, error.to_string())
}

fn ended(error: RaftError) -> Error {
    match error {
        RaftError::OlderCopy { node, evidence } => damaged(format!(
            "the folder of member {node} is an older copy ({evidence}): remove that member, and add one with a new id"
        )),
        RaftError::Diverged { node, leader } => damaged(format!(
            "the leader, member {leader}, lacks entries that member {node} knows as committed: keep this folder, \
             remove the member, and add one with a new id"
        )),
        error => damaged(error),
    }
}

fn refused(error: AdminError) -> Error {
    let kind = match error {
        AdminError::NotLeader { .. } | AdminError::Lags(_) => ErrorKind::NotAvailable,
        AdminError::Ended(_) => ErrorKind::Stopped,
        _ => ErrorKind::Invalid,
    };
    Error::new(kind, error.to_string())
}
