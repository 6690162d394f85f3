//! What a host needs beyond its shard: clocks, other nodes, and threads.

use highwater_metadata::image::Image;
use highwater_shards::ids::{NodeId, PartitionId};
use highwater_shards::mail::{Answer, Op, Token};
use highwater_shards::time::Instant;

use crate::snapshots::SnapshotJob;

/// A message from another thread, which then wakes the shard.
#[non_exhaustive]
pub enum HostMail {
    /// Answers [`HostDriver::send`].
    Answer(Token, Answer),
    /// A job of the partition has a result. All shards get this, because the partition may have moved.
    JobProgress(PartitionId),
}

/// No method may block.
pub trait HostDriver {
    /// Whether the node has booted. Until then, the host calls no other method.
    fn is_ready(&self) -> bool;

    /// Reads the monotonic clock, which a pause of the process can take far beyond the time of the shard's turn.
    fn now(&self) -> Instant;

    fn wall_ms(&self) -> i64;

    /// Returns the ports of the program's protocols.
    fn ports(&self) -> &[u16];

    /// Sends an operation to another node's replica. Returns whether an answer will come.
    fn send(&mut self, view: &Image, to: (NodeId, PartitionId), token: Token, op: Op) -> bool;

    /// Closes the connections of topics that are deleted.
    fn on_metadata(&mut self, _: &Image) {}

    /// Runs a job on another thread.
    fn spawn(&mut self, job: SnapshotJob);

    /// Returns the number of messages that wait.
    fn mail_len(&self) -> usize;

    fn poll_mail(&mut self) -> Option<HostMail>;
}
