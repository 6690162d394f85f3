//! Feeds a batch of inputs to a shard, as one iteration (a turn) of the shard's event loop does.
//!
//! The caller must then drain the shard's outputs.

use std::collections::VecDeque;

use highwater_shards::front::Front;
use highwater_shards::log::disk::OpNo;
use highwater_shards::shard::{Input, Machine};
use highwater_shards::time::Instant;

use crate::disk::SimDisk;
use crate::rng::Rng;

/// An input that waits for the next turn of the shard's loop.
pub enum TurnInput<F: Front> {
    Input(Input<F>),
    /// The completion of a disk operation whose simulated latency has elapsed.
    ///
    /// The operation takes effect only when this completion is delivered. This catches a shard that uses the effect
    /// without waiting for the completion.
    Disk(OpNo),
}

/// Delivers inputs from `inbox` to `machine`, the shard's state machine: usually all inputs,
/// sometimes only the first few.
///
/// An expired timeout is delivered before the other inputs. `see` is called with each input just before delivery.
pub fn take<M: Machine>(
    machine: &mut M,
    disk: &mut SimDisk,
    inbox: &mut VecDeque<TurnInput<M::Front>>,
    clock: Instant,
    rng: &mut Rng,
    mut see: impl FnMut(&Input<M::Front>),
) {
    let all = inbox.len();
    let batch = if all > 1 && rng.chance(200) { 1 + rng.index(all) } else { all };
    if machine.poll_timeout().is_some_and(|t| t <= clock) {
        see(&Input::Timeout);
        machine.handle(clock, Input::Timeout);
    }
    for item in inbox.drain(..batch) {
        let input = match item {
            TurnInput::Input(input) => input,
            TurnInput::Disk(op) => {
                let (event, checked_len) = disk.complete_and_check(op);
                checked_len.into_iter().for_each(|len| machine.on_read_checked(op, len));
                Input::Disk(event)
            }
        };
        see(&input);
        machine.handle(clock, input);
    }
}
