//! Requests from any thread to the application's per-core state (`Resident`), and their responses.

use std::any::Any;
use std::fmt;
use std::sync::Arc;

use highwater_shards::ids::Revision;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};

use super::Resident;
use super::core::Partition;
use super::saves::SaveThread;
use crate::handle::{Error, ErrorKind, Pending, Result};
use crate::handle_env::HandleEnv;

/// Maximum number of calls in a shard's queue. The same limit applies separately to the calls that a shard defers until
/// their partitions are ready. A call that exceeds either limit fails.
pub(super) const CALLS_MAX: usize = 65_536;

/// The reply handle for a call that a thread or task waits on. Dropping the handle fails the call.
#[derive(Debug)]
pub struct Caller<T>(pub(super) oneshot::Sender<Result<T>>);

impl<T> Caller<T> {
    /// Completes the call.
    pub fn answer(self, answer: Result<T>) {
        // The caller may have stopped waiting.
        let _ = self.0.send(answer);
    }
}

/// A call that has not been passed to `Resident::call` yet.
pub(super) struct QueuedResidentCall<R: Resident> {
    pub partition: Partition,
    /// The metadata revision that the caller saw when it made the call. The shard may still be at an older revision.
    pub revision: Revision,
    pub call: R::Call,
    pub caller: Caller<R::Answer>,
}

impl<R: Resident> QueuedResidentCall<R> {
    pub fn refuse_as_overload(self) {
        let why =
            format!("{CALLS_MAX} calls wait for the core of {} already: try again later", self.partition);
        self.caller.answer(Err(Error::new(ErrorKind::Overloaded, why)));
    }
}

/// What the engine keeps in order to reach the application's `Resident` objects, one on each shard.
pub(crate) struct ResidentQueues<R: Resident> {
    /// The queue of calls to each shard.
    pub(super) queues: Arc<[mpsc::Sender<QueuedResidentCall<R>>]>,
    /// Keeps the snapshot writer alive until the shards have stopped. Dropping the writer blocks until the final
    /// snapshots are written.
    pub(super) _saves: Arc<SaveThread>,
}

/// A handle for sending requests from any thread to your application's per-core objects (see [`Resident`]).
pub struct Calls<R: Resident> {
    queues: Arc<[mpsc::Sender<QueuedResidentCall<R>>]>,
    env: Arc<HandleEnv>,
}

impl<R: Resident> Clone for Calls<R> {
    fn clone(&self) -> Self {
        Self { queues: Arc::clone(&self.queues), env: Arc::clone(&self.env) }
    }
}

impl<R: Resident> fmt::Debug for Calls<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Calls").finish_non_exhaustive()
    }
}

impl<R: Resident> Calls<R> {
    #[doc(hidden)]
    pub fn new(env: &Arc<HandleEnv>, residents: &(dyn Any + Send + Sync)) -> Option<Self> {
        let queues = Arc::clone(&residents.downcast_ref::<ResidentQueues<R>>()?.queues);
        Some(Self { queues, env: Arc::clone(env) })
    }

    /// Sends a request to your `Resident` object on the core that owns the partition. One thread's calls to the same
    /// partition arrive in order.
    ///
    /// A call fails if this node does not lead the partition, or if 65,536 calls are already waiting for that core.
    pub fn call(&self, topic: &str, partition: u32, call: R::Call) -> Pending<R::Answer> {
        if self.env.has_stopped() {
            return Pending::ready(Err(Error::stopped()));
        }
        // The metadata stays borrowed until the call is queued. So a shard that learns of a move has all calls that
        // were meant for it.
        let image = self.env.images.borrow();
        let partition = match Partition::led_by(self.env.node, &image, topic, partition) {
            Ok((partition, _)) => partition,
            Err(error) => return Pending::ready(Err(error)),
        };
        let unanswered =
            || Error::new(ErrorKind::NotAvailable, "the call was dropped without an answer").unknown();
        let shard = usize::from(image.local_shard(partition.id).expect("this node leads it").0);
        let (caller, answer) = Pending::channel(unanswered);
        let queued = QueuedResidentCall { partition, revision: image.revision, call, caller: Caller(caller) };
        let sent = self.queues[shard].try_send(queued);
        drop(image);
        match sent {
            Ok(()) => self.env.gates[shard].knock(),
            Err(TrySendError::Full(queued)) => queued.refuse_as_overload(),
            Err(TrySendError::Closed(queued)) => queued.caller.answer(Err(Error::stopped())),
        }
        answer
    }
}
