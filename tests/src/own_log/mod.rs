//! Simulates programs that replicate logs of their own, on the network and the disks of [`crate::rafts`].
//!
//! The managers, their sessions, the coordinators' agents and their decisions are the product's. Raft and gossip have
//! simulations of their own. Here a command commits after a delay if its node reaches a majority, each node hears of it
//! in its own time, and a node is fenced when it is gone, or by mistake.
//!
//! - [`log`] is the program's log, which fails, hangs, is slow, loses its unflushed end or vanishes
//! - [`node`] is a process, with a coordinator or with a manager alone
//! - [`world`] has the network, the clients and the faults
//! - [`laws`] checks I1, I2, I4 and I5, and `world` checks I11

mod laws;
mod log;
mod node;
mod world;

use std::cell::Cell;
use std::sync::Once;
use std::time::Duration;

use crate::checkers::Violation;

crate::counts::counts! {
    appends_acknowledged,
    appends_failed,
    entries_read,
    epochs,
    crashes,
    crashes_of_all,
    acknowledged_entries_unflushed_on_all,
    pauses,
    cuts,
    mistaken_fences,
    logs_failed,
    logs_hung,
    logs_vanished,
    trims,
    truncations,
    new_starts,
    single_fetches,
}

/// The result of a run. `violation` is `None` if every invariant held.
#[derive(Clone, Debug)]
pub struct OwnLogOutcome {
    pub hash: u64,
    pub counts: Counts,
    pub time: Duration,
    pub violation: Option<Violation>,
}

/// Runs one seed. With `print`, every event is printed.
pub fn run(seed: u64, print: bool) -> OwnLogOutcome {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build().expect("it needs nothing of the system");
    // tokio ends only the task that has panicked, and the run would go on without it.
    thread_local!(static PANIC: Cell<Option<String>> = const { Cell::new(None) });
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let usual = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            PANIC.set(Some(panic.to_string()));
            usual(panic);
        }));
    });
    PANIC.take();
    let outcome = tokio::task::LocalSet::new().block_on(&runtime, world::run(seed, print));
    let panic = PANIC.take().map(|what| Violation { checker: "no panic", what });
    OwnLogOutcome { violation: panic.or(outcome.violation), ..outcome }
}
