//! What the jobs of the control core emit: outputs for the driver, and timers. This module is pure.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use highwater_metadata::image::Image;
use highwater_metadata::request::Reply;
use highwater_shards::ids::{ConnId, ShardId};
use highwater_shards::mail::{FromControl, Token};
use highwater_shards::time::{Instant, TimerTable};

use crate::io::{LocalId, Output};

/// Numbers the requests in the order of their arrival.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub(super) struct RequestNo(pub u64);

#[derive(Clone, Copy, Debug)]
pub(super) enum RequestSource {
    Session { shard: ShardId, conn: ConnId, token: Token },
    Local(LocalId),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) enum ControlTimer {
    Request(RequestNo),
    /// This timer ends a reply's wait for leaders to drain.
    Drained(RequestNo),
    /// This timer ends the delay after a failed proposal.
    Retry,
    /// This timer limits how long queued requests wait for others to join their batch. When it fires, they are
    /// proposed.
    Linger,
    /// This timer fires when the metadata log has been without a leader for [`crate::limits::LEADER_WAIT`].
    Leader,
    /// This timer starts the periodic preferred leader election.
    PreferredElection,
    /// This timer has the balancer look at the shards' load.
    BalanceShards,
    /// This timer retries the moves between shards that have had to wait.
    HandoffRetry,
    PersistRetry,
    Leave,
    Stop,
    FenceSelf,
}

#[derive(Debug)]
pub(super) struct Outbox {
    /// Time of the last input.
    now: Instant,
    shards: u16,
    /// The time to add to a wait for one answer of the farthest node.
    pub slack: Duration,
    outputs: VecDeque<Output>,
    timers: TimerTable<ControlTimer>,
}

impl Outbox {
    pub fn new(shards: u16) -> Self {
        Self {
            now: Instant::ZERO,
            shards,
            slack: Duration::ZERO,
            outputs: VecDeque::new(),
            timers: TimerTable::default(),
        }
    }

    pub fn now(&self) -> Instant {
        self.now
    }

    pub fn set_now(&mut self, now: Instant) {
        self.now = now;
    }

    pub fn push(&mut self, output: Output) {
        self.outputs.push_back(output);
    }

    pub fn send(&mut self, shard: ShardId, message: FromControl<Arc<Image>, Reply>) {
        self.push(Output::ToShard { shard, message });
    }

    pub fn broadcast(&mut self, message: impl Fn() -> FromControl<Arc<Image>, Reply>) {
        for shard in 0..self.shards {
            self.send(ShardId(shard), message());
        }
    }

    pub fn reply(&mut self, requester: RequestSource, reply: Reply) {
        match requester {
            RequestSource::Local(id) => self.push(Output::LocalReply { id, reply }),
            RequestSource::Session { shard, conn, token } => {
                self.send(shard, FromControl::Reply { conn, token, reply });
            }
        }
    }

    pub fn set_timer(&mut self, timer: ControlTimer, delay: Duration) {
        self.timers.set(timer, self.now + delay);
    }

    /// Sets the timer, unless it is set to fire earlier.
    pub fn set_timer_at_latest(&mut self, timer: ControlTimer, at: Instant) {
        self.timers.set_at_latest(timer, at);
    }

    pub fn cancel_timer(&mut self, timer: ControlTimer) {
        self.timers.cancel(timer);
    }

    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    pub fn poll_timeout(&self) -> Option<Instant> {
        self.timers.next()
    }

    pub fn pop_due_timer(&mut self) -> Option<ControlTimer> {
        self.timers.pop_due(self.now)
    }
}
