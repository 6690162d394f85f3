//! The node that the clones of an engine share, and its stop: first the sessions, then the handles, then the node.

#![expect(clippy::disallowed_types, reason = "driver: any thread may stop the node")]

use std::io;
use std::sync::{Arc, Mutex, PoisonError, mpsc};

use highwater_base::fork::Owner;
use highwater_handles::farewell::Farewell;
use highwater_handles::handle_env::HandleEnv;
use highwater_handles::stop::SharedOutcome;
use tokio::sync::oneshot;

use crate::boot::Node;
use crate::config::CoreClaims;
use crate::core_mask::CoreMask;
use crate::handle::{Error, ErrorKind, Pending, Reason, block_on, may_block};
use crate::runtime::{Command, NodeError};

/// Stops the node when it is dropped.
#[derive(Debug)]
pub(super) struct Running {
    /// `None` once somebody has begun to stop it.
    node: Mutex<Option<(RunningNode, StopThread)>>,
    owner: Owner,
    outcome: SharedOutcome,
    /// Whether the drop leaves a stop that is under way to itself.
    is_detached: bool,
}

#[derive(Debug)]
pub(super) struct RunningNode {
    pub node: Node,
    pub env: Arc<HandleEnv>,
    pub farewell: Arc<Farewell>,
    pub claims: CoreClaims,
}

/// The thread that will stop the node. It waits from the start on, since no thread may be had later, and a caller's own
/// may be ending.
#[derive(Debug)]
pub(super) struct StopThread(mpsc::Sender<Box<dyn FnOnce() + Send>>);

impl StopThread {
    pub fn start(cores: CoreMask) -> io::Result<Self> {
        let (sender, stops) = mpsc::channel::<Box<dyn FnOnce() + Send>>();
        cores.run(|| cores.spawn("engine-stop", move || stops.iter().for_each(|stop| stop())))??;
        Ok(Self(sender))
    }
}

impl RunningNode {
    fn stop(self, outcome: &SharedOutcome) -> Result<(), NodeError> {
        let Self { node, env, farewell, claims } = self;
        farewell.run(&env.gates);
        let finished = block_on(env.stop.finish(&env.world));
        // A node that has ended takes no commands, so this may fail; `join` returns why the node ended.
        let _ = block_on(node.commands.send(Command::Stop));
        let stopped = node.control.join().unwrap_or(Err(NodeError::ControlPanicked));
        // Whoever hears of the outcome may start the next engine on the same cores.
        drop(claims);
        let stopped = stopped.and(finished.map_err(NodeError::Handles));
        outcome.set(stopped.as_ref().copied().map_err(NodeError::to_handle_error));
        stopped
    }
}

impl Running {
    pub fn new(node: RunningNode, thread: StopThread) -> Arc<Self> {
        let node = Mutex::new(Some((node, thread)));
        Arc::new(Self {
            node,
            owner: Owner::default(),
            outcome: SharedOutcome::default(),
            is_detached: false,
        })
    }

    pub fn stop(&self) -> Result<(), NodeError> {
        if self.owner.is_parent() {
            return Err(NodeError::Handles(Error::stopped()));
        }
        if !may_block() {
            self.begin_stop(log_failure);
            let words = "the node stops, but one of its own threads cannot wait for that: await `Engine::shutdown` there";
            return Err(NodeError::Handles(
                Error::new(ErrorKind::Invalid, words).because(Reason::WouldBlock),
            ));
        }
        self.stop_and_wait().unwrap_or_else(|| block_on(self.outcome.get()).map_err(NodeError::Handles))
    }

    pub fn close(&self) -> Pending<()> {
        if self.owner.is_parent() {
            return Pending::ready(Err(Error::stopped()));
        }
        self.begin_stop(drop);
        Pending::new(self.outcome.get())
    }

    /// Has the drop of `this` not wait for the stop, even if it is the last one.
    pub fn detach(this: Arc<Self>) {
        if let Some(mut last) = Arc::into_inner(this) {
            last.is_detached = true;
        }
    }

    /// Returns `false` if somebody else has begun the stop.
    fn begin_stop(&self, report: impl FnOnce(Result<(), NodeError>) + Send + 'static) -> bool {
        let taken = self.node.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Some((node, thread)) = taken else { return false };
        let outcome = self.outcome.clone();
        thread.0.send(Box::new(move || report(node.stop(&outcome)))).expect("the thread waits for it");
        true
    }

    /// Returns `None` at once if somebody else has begun the stop.
    fn stop_and_wait(&self) -> Option<Result<(), NodeError>> {
        let (report, stopped) = oneshot::channel();
        let has_begun = self.begin_stop(|outcome| _ = report.send(outcome));
        has_begun.then(|| block_on(stopped).unwrap_or(Err(NodeError::ControlPanicked)))
    }
}

fn log_failure(outcome: Result<(), NodeError>) {
    if let Err(error) = outcome {
        highwater_base::error!(%error, "the node did not stop cleanly");
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if self.owner.is_parent() {
            // The node and its threads are the parent's.
            std::mem::forget(self.node.get_mut().unwrap_or_else(PoisonError::into_inner).take());
        } else if !may_block() {
            self.begin_stop(log_failure);
        } else if let Some(outcome) = self.stop_and_wait() {
            log_failure(outcome);
        } else if !self.is_detached {
            // The process may end right after this. Who has begun the stop gets its error.
            let _ = block_on(self.outcome.get());
        }
    }
}
