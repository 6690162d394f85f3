//! The actions that the application's `Resident` can request while one of its callbacks runs. An action takes effect
//! when the callback returns.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use highwater_shards::batch::{Attributes, BatchWriter};
use highwater_shards::ids::{LeaderEpoch, NodeId, Offset, PartitionId, PartitionIndex, ShardId};
use highwater_shards::reactor::clock::wall_ms;
use highwater_shards::time::Instant;

use crate::handle::{Error, ErrorKind, Result};
use crate::metadata::image::Image;
use crate::record::Record;

/// Maximum number of unanswered [`Core::read`] calls on one core.
pub(super) const READS_MAX: usize = 64;

/// A partition that this node leads.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Partition {
    pub(super) id: PartitionId,
    pub(super) topic: Arc<str>,
}

impl Partition {
    /// Looks up a partition and its leader epoch. Fails unless `node` leads the partition.
    pub(super) fn led_by(
        node: NodeId,
        image: &Image,
        topic: &str,
        index: u32,
    ) -> Result<(Self, LeaderEpoch)> {
        let found = image.topic(topic).ok_or_else(|| Error::no_topic(topic))?;
        let id = found.partition_id(PartitionIndex(index));
        let unknown = || Error::new(ErrorKind::Unknown, format!("there is no partition {topic}/{index}"));
        let state = found.partition(id.index).ok_or_else(unknown)?;
        let why = match (state.leader, image.local_shard(id)) {
            (Some(leader), Some(_)) if leader == node => {
                return Ok((Self { id, topic: Arc::clone(&found.name) }, state.leader_epoch));
            }
            (Some(leader), _) if leader != node => format!("node {leader} leads {topic}/{index}: ask there"),
            _ => format!("{topic}/{index} has no leader at the moment: try again"),
        };
        Err(Error::new(ErrorKind::NotAvailable, why).led_by(state.leader.filter(|leader| *leader != node)))
    }

    /// Returns the name of the partition's topic.
    pub fn topic(&self) -> &str {
        &self.topic
    }

    /// Returns the index of the partition in its topic.
    pub fn index(&self) -> u32 {
        self.id.index.0
    }
}

impl fmt::Display for Partition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.topic, self.index())
    }
}

/// Identifies one [`Core::append`] on its core. Later appends have higher ids.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct AppendId(pub(super) u64);

/// Identifies one [`Core::read`] on its core.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ReadId(pub(super) u64);

/// The partition and start offset of each unanswered read.
pub(super) type ResidentReads = BTreeMap<ReadId, (Partition, Offset)>;

pub(super) enum ResidentAction {
    Read { id: ReadId },
    Append { id: AppendId, partition: PartitionId, records: Bytes },
    SetTimer { id: u32, at: Instant },
    CancelTimer { id: u32 },
}

/// The context passed to the callbacks of a [`Resident`](super::Resident). It offers appends, reads and timers.
pub struct Core<'a> {
    pub(super) now: Instant,
    pub(super) node: NodeId,
    pub(super) shard: ShardId,
    pub(super) view: &'a Image,
    pub(super) last_op: &'a mut u64,
    pub(super) reads: &'a mut ResidentReads,
    pub(super) actions: &'a mut Vec<ResidentAction>,
}

impl fmt::Debug for Core<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "core of shard {}", self.shard)
    }
}

impl Core<'_> {
    /// Returns the id of the shard that runs on this core.
    pub fn shard(&self) -> u16 {
        self.shard.0
    }

    /// Returns the time at which the shard's current loop iteration began. The clock is monotonic and counts from the
    /// host's boot.
    pub fn now(&self) -> Duration {
        self.now - Instant::ZERO
    }

    /// Returns the wall-clock time in ms since 1970, the unit of record timestamps. This clock may jump backward.
    pub fn wall_ms(&self) -> i64 {
        wall_ms()
    }

    /// Looks up a partition for appending or reading. The partition may belong to another core of this node.
    ///
    /// # Errors
    /// Fails if there is no such partition, or if this node does not lead it.
    pub fn partition(&self, topic: &str, index: u32) -> Result<Partition> {
        Partition::led_by(self.node, self.view, topic, index).map(|(partition, _)| partition)
    }

    /// Appends one or more records atomically, as one batch. [`Resident::appended`](super::Resident::appended) is later
    /// called with the returned id and the outcome.
    pub fn append(&mut self, to: &Partition, records: &[Record<'_>]) -> AppendId {
        let mut batch = BatchWriter::with_capacity(records.iter().map(Record::bytes).sum());
        let now_ms = wall_ms();
        records.iter().for_each(|record| record.write(&mut batch, now_ms));
        *self.last_op += 1;
        let (id, records) = (AppendId(*self.last_op), batch.finish(Attributes::default(), None));
        self.actions.push(ResidentAction::Append { id, partition: to.id, records });
        id
    }

    /// Reads about 1 MiB of committed records, beginning at the offset `from`. It does not wait for new records.
    /// [`Resident::fetched`](super::Resident::fetched) is later called with the returned id and the outcome.
    ///
    /// # Errors
    /// Fails with [`ErrorKind::Overloaded`] if this core already has 64 unanswered reads.
    pub fn read(&mut self, partition: &Partition, from: u64) -> Result<ReadId> {
        if self.reads.len() >= READS_MAX {
            let words = format!("{READS_MAX} reads of this core are unanswered: wait for one of them");
            return Err(Error::new(ErrorKind::Overloaded, words));
        }
        *self.last_op += 1;
        let id = ReadId(*self.last_op);
        self.reads.insert(id, (partition.clone(), Offset(from)));
        self.actions.push(ResidentAction::Read { id });
        Ok(id)
    }

    /// Schedules one call of [`Resident::timer`](super::Resident::timer) after `time`. Replaces any timer with this id.
    pub fn set_timer(&mut self, id: u32, time: Duration) {
        self.actions.push(ResidentAction::SetTimer { id, at: self.now + time });
    }

    /// Cancels the timer with this id, if it is set.
    pub fn cancel_timer(&mut self, id: u32) {
        self.actions.push(ResidentAction::CancelTimer { id });
    }
}
