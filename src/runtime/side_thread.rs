//! What the threads share that work beside the shards: `bucket` and `mirror`.

use std::sync::Arc;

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

/// Starts a thread that yields to the shards, as do the threads that it starts.
pub(super) fn spawn(
    name: &str,
    cores: &[CoreId],
    run: impl FnOnce() + Send + 'static,
) -> std::io::Result<()> {
    let run = move || {
        // Where this is not allowed, the thread only competes with the shards.
        _ = rustix::process::nice(10);
        run();
    };
    CoreMask::of(cores).spawn(name, run).map(drop)
}

struct ShardAnswerSender(usize, mpsc::UnboundedSender<(usize, Token, Answer)>);

// The channel is bounded by the operations that clients have in flight. Without the thread the node is ending.
impl Answers for ShardAnswerSender {
    fn on_answer(&self, token: Token, answer: Answer) {
        _ = self.1.send((self.0, token, answer));
    }

    fn on_end(&self) {}
}
