//! What the threads share that work beside the shards: `bucket` and `mirror`.

use std::sync::Arc;

use highwater_base::blocking::BlockingPool;
use highwater_shards::mail::{Answer, Token};
use highwater_shards::reactor::outside::{Answers, Gate, Visitor};
use tokio::sync::mpsc;

use super::core_mask::CoreMask;
use crate::config::CoreId;

/// The shards' answers, each with the number of its shard.
pub(super) type AnswerInbox = mpsc::UnboundedReceiver<(usize, Token, Answer)>;

pub(super) fn enter(gates: &[Gate]) -> (Vec<Visitor>, AnswerInbox) {
    let (answers, inbox) = mpsc::unbounded_channel();
    let enter =
        |(shard, gate): (usize, &Gate)| gate.enter(Arc::new(ShardAnswerSender(shard, answers.clone())));
    (gates.iter().enumerate().map(enter).collect(), inbox)
}

/// Starts a thread that yields to the shards, as do the threads that it starts. It runs what `prepare` returns, with a
/// pool of the second of the `names` for its blocking calls.
pub(super) fn spawn<F: FnOnce() + Send + 'static>(
    names: [&'static str; 2],
    cores: &[CoreId],
    prepare: impl FnOnce() -> std::io::Result<F> + Send,
) -> std::io::Result<()> {
    let cores = CoreMask::of(cores);
    cores.run(|| {
        // Where this is not allowed, the thread only competes with the shards.
        _ = rustix::process::nice(10);
        let (run, pool) = (prepare()?, BlockingPool::start(names[1], cores)?);
        let run = move || {
            pool.enter();
            run();
        };
        cores.spawn(names[0], run).map(drop)
    })?
}

struct ShardAnswerSender(usize, mpsc::UnboundedSender<(usize, Token, Answer)>);

// The channel is bounded by the operations that clients have in flight. Without the thread the node is ending.
impl Answers for ShardAnswerSender {
    fn on_answer(&self, token: Token, answer: Answer) {
        _ = self.1.send((self.0, token, answer));
    }

    fn on_end(&self) {}
}
