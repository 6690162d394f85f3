//! A Raft group for an application's state machine. It uses the same log, snapshot and network code as a Highwater
//! node.
//!
//! This file defines `Store`, a handle to one member of the group. Any thread can use the handle, but the member runs
//! on its own thread. That thread bootstraps or joins the group (`founding`), runs the main loop (`member`), and owns
//! the state machine (`replica`).

mod founding;
mod member;
mod replica;
#[cfg(test)]
mod tests;

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;
use std::net::TcpListener;
use std::path::PathBuf;
use std::time::Duration;

use highwater_base::fork::Owner;
use highwater_shards::ids::NodeId;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{mpsc, watch};

use self::member::{MemberRequest, StoreProgress, StoreProposal};
use super::{ENTRY_BYTES_MAX, Status};
use highwater_base::HostPort;
use highwater_base::handle::{Error, ErrorKind, Pending, Result};
use highwater_net::auth::Secret;

/// Maximum size of an encoded command in bytes. It leaves room for the framing of a log entry.
const COMMAND_BYTES_MAX: usize = ENTRY_BYTES_MAX - 1024;

/// A deterministic state machine: the same commands lead to the same state on every member.
///
/// Commands and state snapshots are stored in postcard's encoding, which identifies fields and variants by position,
/// not by name. The only compatible change to these types is therefore to add variants at the end of an enum. Serde's
/// untagged enums, flattened fields and conditionally skipped fields cannot be stored.
pub trait StateMachine: Default + Serialize + DeserializeOwned + Send + 'static {
    /// A command that modifies the state. An encoded command may take up to 1,023 KiB, which leaves room for framing in
    /// a 1 MiB log entry.
    type Command: Serialize + DeserializeOwned;
    /// The result of a command, returned to its proposer.
    type Answer: Send + 'static;

    /// Applies a committed command. This runs on the member's thread, so heartbeats wait until it returns.
    fn apply(&mut self, command: Self::Command) -> Self::Answer;
}

/// The settings of one member of a [`Store`].
#[non_exhaustive]
pub struct StoreConfig {
    /// The id of this member. The id of a removed member must not be used again.
    pub node: NodeId,
    /// The folder for the log and the snapshot. It is created if it is missing.
    pub data_dir: PathBuf,
    /// The listener for connections from other members.
    pub listener: TcpListener,
    /// The initial members. Each of them must be configured with the same list. They form the group once they have all
    /// reached each other. A member that is not listed waits for [`Store::add_member`].
    pub founders: BTreeMap<NodeId, HostPort>,
    /// Authenticates the members to each other. Each group needs a secret of its own.
    pub secret: Secret,
    /// The shortest election timeout, 300 ms by default. The heartbeat interval is a third of this timeout.
    pub election_timeout: Duration,
    /// Number of log entries after which a snapshot replaces the older part of the log, 10,000 by default.
    pub snapshot_every: u64,
}

impl StoreConfig {
    /// Creates a configuration with default values for `election_timeout` and `snapshot_every`.
    pub fn new(
        node: NodeId,
        data_dir: impl Into<PathBuf>,
        listener: TcpListener,
        founders: BTreeMap<NodeId, HostPort>,
        secret: Secret,
    ) -> Self {
        let (data_dir, election_timeout) = (data_dir.into(), Duration::from_millis(300));
        Self { node, data_dir, listener, founders, secret, election_timeout, snapshot_every: 10_000 }
    }
}

/// One member of a Raft group that replicates the state machine `M`. The caller needs neither a Highwater node nor an
/// async runtime.
///
/// Clones are handles to the same member, which stops when the last one is dropped.
///
/// ```
/// use std::collections::BTreeMap;
/// use std::net::TcpListener;
///
/// use highwater::config::NodeId;
/// use highwater::net::auth::Secret;
/// use highwater::raft::{StateMachine, Store, StoreConfig};
///
/// #[derive(Default, serde::Serialize, serde::Deserialize)]
/// struct Counter(u64);
///
/// impl StateMachine for Counter {
///     type Command = u64;
///     type Answer = u64;
///
///     fn apply(&mut self, amount: u64) -> u64 {
///         self.0 += amount;
///         self.0
///     }
/// }
///
/// // Three members, here in one process.
/// # let data = std::env::temp_dir().join(format!("highwater-doc-store-{}", std::process::id()));
/// let (mut listeners, mut founders, mut members) = (Vec::new(), BTreeMap::new(), Vec::new());
/// for node in [1, 2, 3].map(NodeId) {
///     let listener = TcpListener::bind("127.0.0.1:0")?;
///     founders.insert(node, listener.local_addr()?.into());
///     listeners.push((node, listener));
/// }
/// for (node, listener) in listeners {
///     let (folder, secret) = (data.join(node.to_string()), Secret::new(b"16 bytes or more of secret")?);
///     members.push(Store::<Counter>::start(StoreConfig::new(node, folder, listener, founders.clone(), secret))?);
/// }
///
/// // Any member takes commands and reads.
/// assert_eq!(members[0].propose(&5).wait()?, 5);
/// assert_eq!(members[1].propose(&2).wait()?, 7);
/// assert_eq!(members[2].read(|counter| counter.0).wait()?, 7);
/// # members.into_iter().try_for_each(|member| member.shutdown().wait())?;
/// # std::fs::remove_dir_all(data)?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[doc(alias = "RaftNode")]
pub struct Store<M> {
    proposals: mpsc::Sender<StoreProposal>,
    requests: mpsc::Sender<MemberRequest>,
    progress: watch::Receiver<StoreProgress>,
    owner: Owner,
    machine: PhantomData<fn() -> M>,
}

impl<M> Clone for Store<M> {
    fn clone(&self) -> Self {
        let Self { proposals, requests, progress, owner, machine } = self;
        Self {
            proposals: proposals.clone(),
            requests: requests.clone(),
            progress: progress.clone(),
            owner: *owner,
            machine: *machine,
        }
    }
}

impl<M> fmt::Debug for Store<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store").finish_non_exhaustive()
    }
}

impl<M: StateMachine> Store<M> {
    /// Rebuilds the state from the member's folder and starts its thread. Operations wait until the initial members
    /// have formed the group.
    ///
    /// # Errors
    /// When the folder is damaged, is in use or belongs to another member, or when the settings are invalid.
    pub fn start(config: StoreConfig) -> Result<Self> {
        let (proposals, requests, progress) = member::start(config, Box::new(M::default()))?;
        Ok(Self { proposals, requests, progress, owner: Owner::default(), machine: PhantomData })
    }

    /// Replicates a command, and returns its answer once this member has applied it. Commands proposed by the same
    /// thread are applied in order and at most once, whatever happens to the leader. Commands that are queued at the
    /// same time are batched into one log entry.
    ///
    /// A command fails if no leader accepts it within 10 s, or if 65,536 are already queued. A command that a leader
    /// may have accepted stays pending until a majority is available again.
    pub fn propose(&self, command: &M::Command) -> Pending<M::Answer> {
        let invalid = |why| Pending::ready(Err(Error::new(ErrorKind::Invalid, why)));
        // A committed command that cannot be decoded would stop every member.
        let decodes = |bytes: Vec<u8>| postcard::from_bytes::<M::Command>(&bytes).map(|_| bytes);
        let command = match postcard::to_stdvec(command).and_then(decodes) {
            Ok(bytes) if bytes.len() <= COMMAND_BYTES_MAX => Some(bytes.into()),
            Ok(bytes) => {
                return invalid(format!(
                    "a command has {} bytes, above the limit of {COMMAND_BYTES_MAX}: split it",
                    bytes.len()
                ));
            }
            Err(error) => return invalid(format!("postcard cannot encode and decode this command: {error}")),
        };
        let take = |answer: &mut Option<M::Answer>| answer.take().expect("a command is answered once");
        self.send(&self.proposals, take, |done| StoreProposal { command, done })
    }

    /// Performs a linearizable read, which sees every command that completed on any member before this call. It costs
    /// one round of log replication, shared with other reads and commands.
    pub fn read<T: Send + 'static>(&self, read: impl FnOnce(&M) -> T + Send + 'static) -> Pending<T> {
        self.send(&self.proposals, |state: &mut M| read(state), |done| StoreProposal { command: None, done })
    }

    /// Reads this member's state without contacting other members, so the result may lack recent commands.
    pub fn read_local<T: Send + 'static>(&self, read: impl FnOnce(&M) -> T + Send + 'static) -> Pending<T> {
        self.send(&self.requests, |state: &mut M| read(state), MemberRequest::Read)
    }

    /// Waits until this member's state is newer than version `seen`, and returns the new version. The version is 0 for
    /// the empty state, and increases as commands are applied.
    pub fn watch(&self, seen: u64) -> Pending<u64> {
        if self.owner.is_parent() {
            return Pending::ready(Err(Error::stopped()));
        }
        let mut progress = self.progress.clone();
        Pending::new(async move {
            let version = progress.wait_for(|now| now.version > seen).await.map(|now| now.version);
            version.map_err(|_| progress.borrow().error())
        })
    }

    /// Returns the leader, the voters and the positions in the log, as this member sees them.
    pub fn status(&self) -> Pending<Status> {
        self.send(&self.requests, |status: &mut Status| status.clone(), MemberRequest::Status)
    }

    /// Adds a running member, and promotes it to voter once it has caught up. Only the leader can do this.
    pub fn add_member(&self, node: NodeId, at: HostPort) -> Pending<()> {
        self.send(&self.requests, |(): &mut ()| (), |done| MemberRequest::Add(node, at, done))
    }

    /// Removes a member for good. Only the leader can do this.
    pub fn remove_member(&self, node: NodeId) -> Pending<()> {
        self.send(&self.requests, |(): &mut ()| (), |done| MemberRequest::Remove(node, done))
    }

    /// Stops the member and unlocks its folder. If the member had already failed, returns that error.
    pub fn shutdown(self) -> Pending<()> {
        if self.owner.is_parent() {
            return Pending::ready(Err(Error::stopped()));
        }
        let Self { requests, mut progress, .. } = self;
        Pending::begun(async move {
            // A member that has ended takes no requests.
            let _ = requests.send(MemberRequest::Stop).await;
            while progress.changed().await.is_ok() {}
            progress.borrow().failure.clone().map_or(Ok(()), Err)
        })
    }

    /// Queues an operation for the member's thread. That thread completes the operation with a `V`, which `finish` maps
    /// to the caller's result.
    fn send<Q, V: 'static, T: Send + 'static>(
        &self,
        queue: &mpsc::Sender<Q>,
        finish: impl FnOnce(&mut V) -> T + Send + 'static,
        message: impl FnOnce(replica::ResultCallback) -> Q,
    ) -> Pending<T> {
        if self.owner.is_parent() {
            return Pending::ready(Err(Error::stopped()));
        }
        let (sender, outcome) = tokio::sync::oneshot::channel();
        let done = Box::new(move |value: Result<&mut dyn Any>| {
            // The caller may have stopped waiting.
            let _ = sender
                .send(value.map(|value| finish(value.downcast_mut().expect("each message has its type"))));
        });
        if let Err(mpsc::error::TrySendError::Full(_)) = queue.try_send(message(done)) {
            let why = format!(
                "{} operations wait for the Raft store already: try again later",
                queue.max_capacity()
            );
            return Pending::ready(Err(Error::new(ErrorKind::Overloaded, why)));
        }
        let mut progress = self.progress.clone();
        Pending::new(async move {
            if let Ok(outcome) = outcome.await {
                return outcome;
            }
            while progress.changed().await.is_ok() {}
            Err(progress.borrow().error().unknown())
        })
    }
}
