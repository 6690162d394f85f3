//! What the threads share that work beside the shards: `bucket` and `mirror`.

use std::sync::Arc;

use highwater_shards::mail::{Answer, Token};
use highwater_shards::reactor::outside::{Answers, Gate, Visitor};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use tokio::sync::mpsc;

use crate::config::CorePlan;

/// The shards' answers, each with the number of its shard.
pub(super) type AnswerInbox = mpsc::UnboundedReceiver<(usize, Token, Answer)>;

pub(super) fn enter(gates: &[Gate]) -> (Vec<Visitor>, AnswerInbox) {
    let (answers, inbox) = mpsc::unbounded_channel();
    let enter =
        |(shard, gate): (usize, &Gate)| gate.enter(Arc::new(ShardAnswerSender(shard, answers.clone())));
    (gates.iter().enumerate().map(enter).collect(), inbox)
}

/// Starts a thread that yields to the shards, as do the threads that it starts.
pub(super) fn spawn(name: &str, plan: &CorePlan, run: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    let cores = spare_cores(plan);
    let run = move || {
        // Where either is not allowed, the thread only competes with the shards.
        _ = cores.map(|cores| sched_setaffinity(None, &cores));
        _ = rustix::process::nice(10);
        run();
    };
    std::thread::Builder::new().name(name.into()).spawn(run).map(drop)
}

/// Returns the cores on which no shard is pinned, if there are any.
fn spare_cores(plan: &CorePlan) -> Option<CpuSet> {
    let mut cores = sched_getaffinity(None).ok()?;
    for taken in [plan.shards.clone(), vec![plan.control]] {
        let mut fewer = cores;
        taken.iter().flatten().for_each(|core| fewer.unset(core.0.into()));
        cores = if fewer.count() > 0 { fewer } else { cores };
    }
    Some(cores)
}

struct ShardAnswerSender(usize, mpsc::UnboundedSender<(usize, Token, Answer)>);

// The channel is bounded by the operations that clients have in flight. Without the thread the node is ending.
impl Answers for ShardAnswerSender {
    fn on_answer(&self, token: Token, answer: Answer) {
        _ = self.1.send((self.0, token, answer));
    }

    fn on_end(&self) {}
}
