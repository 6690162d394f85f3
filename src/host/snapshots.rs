//! The work of services that takes too long for a core: saving, storing, loading and freeing states.
//!
//! A [`HostDriver`](crate::HostDriver) runs each job on a thread of its own, so the functions here block on their [`SnapshotLink`].

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use crossbeam_queue::SegQueue;
use highwater_services::replica::SnapshotJobResult;
use highwater_services::snapshot::{SnapshotLoad, SnapshotPartition, SnapshotSave};
use highwater_services::state::ServiceState;
use highwater_shards::ids::{Offset, PartitionId};
use highwater_shards::mail::{Acks, Answer, Op, PartitionError, ReadError, ReadOut};
use highwater_shards::time::Instant;

/// How long the topic of snapshots may be unavailable before a job is given up.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY: Duration = Duration::from_millis(50);
/// A job that stores a snapshot rests this many times as long as each piece took, so that it leaves most of the disk
/// and the network to others, whatever their speed.
const PAUSE_FACTOR: u32 = 3;
const READ_BYTES: u32 = 4 << 20;

pub enum SnapshotWork {
    /// Callers wait for an urgent one, because the partition has no other replica.
    Save {
        save: SnapshotSave,
        is_urgent: bool,
    },
    Load(SnapshotLoad),
    Free(Box<ServiceState>),
}

#[non_exhaustive]
pub struct SnapshotJob {
    pub work: SnapshotWork,
    /// The partition of the service. Its snapshots are in that of the same index of `topic`.
    pub partition: PartitionId,
    pub topic: String,
    /// Send [`HostMail::JobProgress`](crate::HostMail::JobProgress) after each.
    pub results: Arc<SegQueue<SnapshotJobResult>>,
}

/// A job's way to the leader of its partition of snapshots. It displays as that partition.
pub trait SnapshotLink: std::fmt::Display {
    fn now(&self) -> Instant;

    /// Returns whether the job may go on, which it may not once its node has stopped.
    fn sleep(&mut self, time: Duration) -> bool;

    /// Makes one attempt, of at most [`RESPONSE_TIMEOUT`].
    fn run(&mut self, op: Op) -> Result<Answer, String>;
}

/// Repeats and paces the operations of a job.
pub struct SnapshotLog<'a>(&'a mut dyn SnapshotLink);

impl<'a> SnapshotLog<'a> {
    pub fn new(link: &'a mut dyn SnapshotLink) -> Self {
        Self(link)
    }

    fn retry<T>(
        &mut self,
        mut attempt: impl FnMut(&mut dyn SnapshotLink) -> Result<T, String>,
    ) -> io::Result<T> {
        let until = self.0.now() + RETRY_TIMEOUT;
        loop {
            let why = match attempt(self.0) {
                Ok(outcome) => return Ok(outcome),
                Err(why) => why,
            };
            if self.0.now() > until || !self.0.sleep(RETRY) {
                return Err(io::Error::other(format!("{}: {why}", self.0)));
            }
        }
    }
}

impl SnapshotPartition for SnapshotLog<'_> {
    fn append(&mut self, batch: Bytes) -> io::Result<u64> {
        self.retry(|link| {
            let began = link.now();
            match link.run(Op::Append {
                acks: Acks::All,
                deadline: began + RESPONSE_TIMEOUT,
                records: batch.clone(),
            })? {
                Answer::Appended(Ok(at)) => {
                    link.sleep((PAUSE_FACTOR * link.now().since(began)).min(RETRY));
                    Ok(at.base_offset.0)
                }
                Answer::Appended(Err(error)) => Err(error.to_string()),
                _ => unreachable!("an append is answered with its outcome"),
            }
        })
    }

    fn read(&mut self, mut offset: Offset) -> io::Result<ReadOut> {
        self.retry(|link| {
            loop {
                let read = Op::Read {
                    from_follower: false,
                    nearer: Vec::new(),
                    current_epoch: None,
                    offset,
                    bytes_max: READ_BYTES,
                    first_batch_whole: true,
                    watch_below_bytes: 0,
                };
                match link.run(read)? {
                    Answer::Read(Ok(read)) => return Ok(read),
                    Answer::Read(Err(ReadError {
                        error: PartitionError::OffsetOutOfRange,
                        ends: Some(ends),
                    })) if offset < ends.log_start => offset = ends.log_start,
                    Answer::Read(Err(ReadError { error, .. })) => return Err(error.to_string()),
                    _ => unreachable!("a read without a watch has one answer"),
                }
            }
        })
    }
}
