//! All that the handles need from outside: time, threads, the node's shards and connections. A process has real ones,
//! and the simulator runs the same handles with its own.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::future::BoxFuture;
use highwater_shards::ids::{NodeId, PartitionId, ShardId};
use highwater_shards::mail::{Op, Token};
use highwater_shards::reactor::outside::Answers;
use highwater_shards::time::Instant;

use crate::error::Failure;
use crate::kafka::api::ApiKey;
use crate::metadata::image::Incarnation;

/// What a timer runs. It must not block.
pub type TimerJob = Box<dyn FnOnce() + Send>;

/// A thread that works for the handles.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Helper {
    /// It runs the timers.
    Timers,
    /// It runs the tasks and connections.
    Client,
    /// It compresses and splits batches. Equal numbers mean the same thread.
    Batches(usize),
}

/// No method blocks, and none runs a job, a task or a callback before it returns.
pub trait World: Send + Sync {
    /// Reads the clock of the node's shards.
    fn now(&self) -> Instant;

    /// Returns the time in ms since 1970.
    fn wall_ms(&self) -> i64;

    /// Returns [`Self::wall_ms`], and a time for which that does not change.
    fn lasting_wall_ms(&self) -> (i64, Duration) {
        (self.wall_ms(), Duration::ZERO)
    }

    /// Returns random bits, for ids.
    fn random(&self) -> io::Result<u128>;

    /// Runs `job` at that time, and returns the timer's number.
    fn set_timer(&self, at: Instant, job: TimerJob) -> u64;

    /// Drops a timer's job, unless it has run.
    fn cancel_timer(&self, at: Instant, number: u64);

    /// Runs a task in the background.
    fn spawn(&self, task: BoxFuture<'static, ()>);

    /// Calls `waker` on a helper thread. In a real process, this takes no lock and allocates nothing.
    fn wake_on(&self, _: Helper, waker: Waker) {
        self.spawn(Box::pin(async { waker.wake() }));
    }

    /// Whether the calling thread may wait for a shard or a task.
    fn may_block(&self) -> bool;

    /// Returns the incarnation of the handles' own node, which its metadata shows only once it has registered.
    fn incarnation(&self) -> Option<Incarnation> {
        None
    }

    /// Opens a way to the node's own shards. Their answers go to `answers` until the result is dropped.
    fn enter(&self, answers: Arc<dyn Answers>) -> Box<dyn LocalShards>;

    /// Opens a connection to a Kafka front, and logs in. The result is awaited in a task, and may be dropped.
    fn dial(&self, peer: Peer) -> BoxFuture<'static, Result<Box<dyn Wire>, Failure>>;
}

/// The shards of the handles' own node.
pub trait LocalShards: Send + Sync {
    /// Sends an operation. A shard gets those of one `LocalShards` in order.
    fn submit(&self, shard: ShardId, token: Token, partition: PartitionId, op: Op);

    /// Sends an operation that sees only committed transactions.
    fn submit_committed(&self, shard: ShardId, token: Token, partition: PartitionId, op: Op) {
        self.submit(shard, token, partition, Op::Committed(Box::new(op)));
    }

    /// Like [`Self::submit_committed`], from within an answer of that shard. It may overtake other operations.
    fn repeat_committed(&self, shard: ShardId, token: Token, partition: PartitionId, op: Op) {
        self.submit_committed(shard, token, partition, op);
    }
}

/// The far end of a connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Peer {
    /// A node of the handles' own cluster, possibly their own.
    Node(NodeId),
    /// A Kafka port, as `HOST:PORT`.
    Address(String),
}

/// An open connection. Reads and writes fail with `WouldBlock` instead of waiting, and any thread may write.
pub trait Wire: Read + Write + Send {
    /// Returns the newest version of `api` that both sides have, unless that is below `version_min`.
    fn version(&self, api: ApiKey, version_min: i16) -> Result<i16, Failure>;

    /// Is ready once after each change that may let a read succeed, or with `wants_to_write` a write.
    fn poll_ready(&mut self, cx: &mut Context<'_>, wants_to_write: bool) -> Poll<io::Result<()>>;

    /// Whether the login is about to expire, so that a new connection has to take over.
    fn is_expiring(&self) -> bool;

    /// Says what an error means for this peer.
    fn explain(&self, error: &io::Error) -> String;
}
