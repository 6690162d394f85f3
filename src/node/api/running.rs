//! The node that the clones of an engine share, and its stop: first the sessions, then the handles, then the node.

#![expect(clippy::disallowed_types, reason = "driver: any thread may stop the node")]

use std::sync::{Arc, Mutex, PoisonError};

use highwater_handles::farewell::Farewell;
use highwater_handles::handle_env::HandleEnv;
use highwater_handles::stop::SharedOutcome;

use crate::boot::Node;
use crate::config::CoreClaims;
use crate::core_mask::CoreMask;
use crate::handle::{Error, ErrorKind, Pending, Reason, block_on, may_block};
use crate::runtime::{Command, NodeError};

/// Stops the node when it is dropped.
#[derive(Debug)]
pub(super) struct Running {
    /// `None` once somebody has begun to stop it.
    node: Mutex<Option<RunningNode>>,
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
    pub helpers: CoreMask,
}

impl RunningNode {
    fn stop(self, outcome: &SharedOutcome) -> Result<(), NodeError> {
        let Self { node, env, farewell, claims, .. } = self;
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
    pub fn new(node: RunningNode) -> Arc<Self> {
        Arc::new(Self { node: Mutex::new(Some(node)), outcome: SharedOutcome::default(), is_detached: false })
    }

    fn take(&self) -> Option<RunningNode> {
        self.node.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    pub fn stop(&self) -> Result<(), NodeError> {
        if !may_block() {
            self.stop_in_background(log_failure);
            let words = "the node stops, but one of its own threads cannot wait for that: await `Engine::shutdown` there";
            return Err(NodeError::Handles(
                Error::new(ErrorKind::Invalid, words).because(Reason::WouldBlock),
            ));
        }
        match self.take() {
            Some(node) => node.stop(&self.outcome),
            None => block_on(self.outcome.get()).map_err(NodeError::Handles),
        }
    }

    pub fn close(&self) -> Pending<()> {
        self.stop_in_background(drop);
        Pending::new(self.outcome.get())
    }

    /// Has the drop of `this` not wait for the stop, even if it is the last one.
    pub fn detach(this: Arc<Self>) {
        if let Some(mut last) = Arc::into_inner(this) {
            last.is_detached = true;
        }
    }

    fn stop_in_background(&self, report: fn(NodeError)) {
        let Some(node) = self.take() else { return };
        let (outcome, (hand_over, handed)) =
            (self.outcome.clone(), std::sync::mpsc::channel::<RunningNode>());
        let stop = move || handed.into_iter().filter_map(|node| node.stop(&outcome).err()).for_each(report);
        match node.helpers.spawn("engine-stop", stop) {
            Ok(_) => hand_over.send(node).expect("the thread waits for it"),
            Err(_) if may_block() => node.stop(&self.outcome).unwrap_or_else(report),
            Err(error) => {
                let _ = node.node.commands.try_send(Command::Stop);
                let error = NodeError::Resources(format!("a thread for an orderly stop: {error}"));
                self.outcome.set(Err(error.to_handle_error()));
                report(error);
            }
        }
    }
}

fn log_failure(error: NodeError) {
    highwater_base::error!(%error, "the node did not stop cleanly");
}

impl Drop for Running {
    fn drop(&mut self) {
        if !may_block() {
            self.stop_in_background(log_failure);
        } else if let Some(node) = self.take() {
            node.stop(&self.outcome).unwrap_or_else(log_failure);
        } else if !self.is_detached {
            // The process may end right after this. Who has begun the stop gets its error.
            let _ = block_on(self.outcome.get());
        }
    }
}
